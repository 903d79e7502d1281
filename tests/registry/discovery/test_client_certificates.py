"""Client certificates for a real Consul and a real etcd, in discovery and in the Raft store."""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path

import pytest
from cryptography.x509.oid import ExtendedKeyUsageOID

from perf.harness.servers import free_port
from tests.registry.discovery.members import Member
from tests.registry.discovery.servers import ConsulServer
from tests.support.certificates import DAY, CertificateAuthority
from tests.support.etcds import SecureEtcd, add_users, administer, need_etcd
from tests.support.real_meshes import PATIENCE_S, in_loop, until
from zmesh import AgentNetwork, ConsistencyLevel, NetworkConfig
from zmesh.base.config import TlsFiles, parse_discovery_address
from zmesh.base.http.session import tls_context
from zmesh.errors import ConfigurationError, Refused


@pytest.fixture(scope="module")
def ca(tmp_path_factory):
    return CertificateAuthority(tmp_path_factory.mktemp("ca"))


def etcd_that_verifies_clients(home, ca, **server):
    need_etcd()
    cert, key = ca.issue(home.name, **server)
    options = (f"--cert-file={cert}", f"--key-file={key}", f"--trusted-ca-file={ca.path}", "--client-cert-auth")
    return SecureEtcd(home / "etcd", *options)


@pytest.fixture(scope="module")
def etcd(ca, tmp_path_factory):
    with etcd_that_verifies_clients(tmp_path_factory.mktemp("etcd"), ca) as running:
        yield running.address


@pytest.fixture(scope="module")
def consul(ca, tmp_path_factory):
    cert, key = ca.issue("consul")
    port = free_port()
    files = f'cert_file = "{cert}", key_file = "{key}", ca_file = "{ca.path}"'
    with ConsulServer(
        tmp_path_factory.mktemp("consul"), "-hcl", f"ports {{ https = {port} }}, {files}, verify_incoming_https = true"
    ):
        yield f"consuls://127.0.0.1:{port}"


@pytest.fixture(params=["consul", "etcd"])
def server(request, consul, etcd):
    return consul if request.param == "consul" else etcd


def with_files(address, ca, cert, key):
    return f"{address}?cacert={ca.path}&cert={cert}&key={key}"


def network(home, **settings):
    return AgentNetwork(NetworkConfig(home=home, listen="tcp://127.0.0.1:0", mdns=False, **settings))


@pytest.mark.system
@in_loop
async def test_nodes_with_client_certificates_find_each_other(server, ca, tmp_path):
    cert, key = ca.issue("b")
    combined = tmp_path / "cert and key.pem"
    combined.write_bytes((key.read_bytes() + cert.read_bytes()).replace(b"\n", b"\r\n"))
    async with (
        Member("a", with_files(server, ca, *ca.issue("a"))) as a,
        Member("b", f"{server}/?cert={combined}&cacert={ca.path}") as b,
    ):
        await a.sees(b)
        await b.sees(a)


@pytest.mark.system
@in_loop
async def test_a_missing_client_certificate_is_named(server, ca):
    async with Member("a", f"{server}?cacert={ca.path}") as a:
        await until(lambda: "requires a client certificate: add ?cert=FILE" in a.state, "the state names the cause")


@pytest.mark.system
@in_loop
@pytest.mark.parametrize("fault", ["other CA", "expired", "only for servers"])
async def test_a_rejected_client_certificate_is_named(server, ca, tmp_path, fault):
    cert, key = {
        "other CA": lambda: CertificateAuthority(tmp_path, "other").issue("a"),
        "expired": lambda: ca.issue("expired", valid_for=-DAY),
        "only for servers": lambda: ca.issue("server", usages=[ExtendedKeyUsageOID.SERVER_AUTH]),
    }[fault]()
    async with Member("a", with_files(server, ca, cert, key)) as a:
        await until(lambda: f"rejected the client certificate {cert} (" in a.state, "the state names the cause")


@pytest.mark.system
@in_loop
async def test_a_renewed_certificate_is_used_without_a_restart(server, ca):
    async with Member("a", with_files(server, ca, *ca.issue("renewed", valid_for=-DAY))) as a:
        await until(lambda: a.failed, "the expired certificate is rejected")
        ca.issue("renewed")
        await until(lambda: a.state.startswith("registered"), "the new certificate is accepted")


@pytest.mark.system
@in_loop
async def test_the_strong_store_uses_the_certificate_and_keeps_it_while_its_files_are_replaced(etcd, ca, tmp_path):
    cert, key = ca.issue("store")
    async with network(tmp_path, strong=with_files(etcd, ca, cert, key)) as node:
        await node.state.put("k", b"1", consistency=ConsistencyLevel.STRONG, timeout_s=PATIENCE_S)
        key.unlink()
        found = await node.state.get("k", consistency=ConsistencyLevel.STRONG, timeout_s=PATIENCE_S)
        assert found.data == b"1"


@pytest.mark.system
@in_loop
async def test_the_strong_store_fails_without_waiting_for_its_timeout(etcd, ca, tmp_path):
    async with network(tmp_path, strong=f"{etcd}?cacert={ca.path}") as node, asyncio.timeout(PATIENCE_S):
        with pytest.raises(Refused, match="requires a client certificate"):
            await node.state.get("k", consistency=ConsistencyLevel.STRONG, timeout_s=3600)


@pytest.mark.system
@in_loop
async def test_etcd_with_users_needs_a_certificate_without_a_common_name(ca, tmp_path):
    plain = ca.issue("plain")
    with etcd_that_verifies_clients(tmp_path, ca) as etcd:
        etcd.tls = tls_context(TlsFiles(ca.path, *plain))
        await add_users(etcd, b"zmesh/")
        await administer(etcd, "auth/enable", {})
        address = etcd.address.replace("://", "://mesh:p%40ss@")
        async with Member("a", with_files(address, ca, *ca.issue("named", common_name="mesh"))) as a:
            await until(lambda: "without a common name" in a.state, "the state names the remedy")
        async with Member("b", with_files(address, ca, *plain)) as b:
            await until(lambda: b.state.startswith("registered"), "it is registered")


@pytest.mark.system
@in_loop
async def test_etcd_whose_gateway_cannot_authenticate_to_it_is_explained(ca, tmp_path):
    with etcd_that_verifies_clients(tmp_path, ca, usages=[ExtendedKeyUsageOID.SERVER_AUTH]) as etcd:
        async with Member("a", with_files(etcd.address, ca, *ca.issue("a")), least_wait_s=0) as a:
            await until(lambda: "must also allow client authentication" in a.state, "the state names the remedy")


def test_a_named_ca_replaces_those_of_the_system(ca, tmp_path, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", str(CertificateAuthority(tmp_path, "system").path))
    context = tls_context(TlsFiles(ca.path))
    assert [trusted["subject"] for trusted in context.get_ca_certs()] == [((("commonName", "CA"),),)]
    assert (context.check_hostname, context.verify_mode) == (True, ssl.CERT_REQUIRED)


def test_unusable_files_are_named(ca, tmp_path):
    cert, key = ca.issue("one")
    for files, message in [
        (TlsFiles(tmp_path / "none.pem"), r"cannot read cacert=.*none.pem: No such file"),
        (TlsFiles(None, cert, tmp_path), r"cannot read key=.*: Is a directory"),
        (TlsFiles(key), r"cacert=.* contains no certificate"),
        (TlsFiles(None, cert), r"or add &key=FILE"),
        (TlsFiles(None, key, cert), r"must contain a certificate, and key=.* its private key"),
        (TlsFiles(None, cert, ca.issue("two")[1]), r"two-key.pem is not the key of cert=.*one.pem"),
        (TlsFiles(None, *ca.issue("locked", passphrase=b"secret")), r"locked-key.pem is encrypted"),
    ]:
        with pytest.raises(ConfigurationError, match=message):
            tls_context(files)


@in_loop
@pytest.mark.parametrize(("setting", "scheme"), [("strong", "etcds"), ("discover", "etcds"), ("discover", "consuls")])
async def test_a_node_with_an_unusable_file_does_not_start(tmp_path, setting, scheme):
    with pytest.raises(ConfigurationError, match="cannot read cert="):
        async with network(tmp_path, **{setting: f"{scheme}://127.0.0.1:{free_port()}?cert={tmp_path}/none.pem"}):
            pass


@pytest.mark.parametrize("scheme", ["etcds", "consuls"])
def test_the_files_are_options_of_the_address(scheme):
    parsed = parse_discovery_address(f"{scheme}://a:1?key=~/k.pem&cert=/etc/a%26b@c.pem&cacert=ca.pem")
    assert parsed.tls == TlsFiles(Path("ca.pem"), Path("/etc/a&b@c.pem"), Path.home() / "k.pem")


def test_a_password_may_contain_a_question_mark():
    assert parse_discovery_address("etcds://user:a?b@host?cert=c.pem").password == "a?b"


@pytest.mark.parametrize(
    ("address", "message"),
    [
        ("etcd://a?cert=c.pem", "write etcds:// instead"),
        ("consul://a?cacert=c.pem", "write consuls:// instead"),
        ("etcds://a?key=k.pem", "add &cert=FILE"),
        ("etcds://a?ca=c.pem", r"are \?cacert=FILE&cert=FILE&key=FILE"),
        ("etcds://a?cert=", "the options of"),
        ("consuls://a?cert=a.pem&cert=b.pem", "at most once"),
    ],
)
def test_an_option_that_would_have_no_effect_is_an_error(address, message):
    with pytest.raises(ConfigurationError, match=message):
        parse_discovery_address(address)


@pytest.mark.parametrize("scheme", ["consuls", "etcds"])
@in_loop
async def test_an_unreachable_server_is_reported_in_plain_words(scheme):
    async with Member("a", f"{scheme}://127.0.0.1:{free_port()}", least_wait_s=0) as a:
        await until(lambda: "Connection refused" in a.state, "the state names the cause")
        assert "SSLContext" not in a.state
