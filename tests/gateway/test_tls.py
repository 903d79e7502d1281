"""TLS at the gateway: which versions it speaks, and whose certificate it shows."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

import zmesh
from tests.gateway.support.gateways import new_token, shown
from tests.gateway.support.simulated import at_desk
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, until
from zmesh.gateway.server import BACKLOG, CertificateFiles, ServerSettings, WebCertificateRenewal, serving
from zmesh.security.crypto.tls_certificates import WebAuthority
from zmesh.security.keystore import Keystore

OTHER = WebAuthority(b"another mesh", "other", "0" * 32)


def trusting(authority: bytes) -> ssl.SSLContext:
    """What a browser does that has this certificate of an authority."""
    return ssl.create_default_context(cadata=authority.decode())


@asynccontextmanager
async def desk(home: Path, entrance: ServerSettings) -> AsyncIterator[tuple[zmesh.AgentNetwork, str]]:
    async with Mesh(home) as mesh:
        network = await mesh.node("desk")
        async with serving(network, entrance) as url:
            yield network, url


@in_loop
async def test_the_mesh_issues_a_certificate_that_browsers_can_trust(tmp_path: Path) -> None:
    async with desk(tmp_path, ServerSettings(has_tls=True)) as (network, url):
        authority = Keystore(tmp_path, network.config.mesh_name).authority().web_authority().certificate()
        async with aiohttp.ClientSession(headers=shown(new_token(network))) as client:
            for host in ("127.0.0.1", "localhost"):
                async with client.get(f"{url.replace('127.0.0.1', host)}/v1/nodes", ssl=trusting(authority)) as answer:
                    assert answer.status == 200
            with pytest.raises(aiohttp.ClientConnectorCertificateError):
                await client.get(f"{url}/v1/nodes", ssl=trusting(OTHER.certificate()))
        old = trusting(authority)
        old.maximum_version = ssl.TLSVersion.TLSv1_2
        with pytest.raises(ssl.SSLError):
            await asyncio.to_thread(shake_hands, int(url.rpartition(":")[2]), old)


@in_loop
async def test_a_name_with_two_addresses_is_served_at_both(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As ``localhost`` is on many machines."""
    addresses_of = socket.getaddrinfo

    def both(host: str, *wanted: Any, **options: Any) -> list[Any]:
        hosts = ("::1", "127.0.0.1") if host == "both.test" else (host,)
        return [found for each in hosts for found in addresses_of(each, *wanted, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", both)
    async with desk(tmp_path, ServerSettings(host="both.test")) as (_, url), aiohttp.ClientSession() as client:
        for address in ("[::1]", "127.0.0.1"):
            async with client.get(f"http://{address}:{url.rpartition(':')[2]}/health") as answer:
                assert answer.status == 200
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        with pytest.raises(zmesh.errors.AddressInUse, match=f"port {port} of both.test is already in use"):
            async with desk(tmp_path, ServerSettings(host="both.test", port=port)):
                pass


@in_loop
async def test_any_port_is_one_that_is_free_at_both_addresses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    addresses_of, create_server, taken = socket.getaddrinfo, socket.create_server, list[socket.socket]()

    def both(host: str, *wanted: Any, **options: Any) -> list[Any]:
        hosts = ("::1", "127.0.0.1") if host == "both.test" else (host,)
        return [found for each in hosts for found in addresses_of(each, *wanted, **options)]

    def taken_once(address: tuple[str, int], **options: Any) -> socket.socket:
        if address[0] == "127.0.0.1" and options.get("backlog") == BACKLOG and not taken:
            taken.append(create_server(address))
        return create_server(address, **options)

    monkeypatch.setattr(socket, "getaddrinfo", both)
    monkeypatch.setattr(socket, "create_server", taken_once)
    async with desk(tmp_path, ServerSettings(host="both.test")) as (_, url):
        with taken[0] as other:
            assert int(url.rpartition(":")[2]) != other.getsockname()[1]


def shake_hands(port: int, context: ssl.SSLContext) -> None:
    with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as connection:
        context.wrap_socket(connection, server_hostname="127.0.0.1").close()


@in_loop
async def test_a_new_certificate_is_taken_over_without_a_failed_request(tmp_path: Path) -> None:
    certificate, key = tmp_path / "cert.pem", tmp_path / "key.pem"

    def write(authority: WebAuthority) -> None:
        secret, mark, public = authority.issue(["127.0.0.1"]).partition(b"-----BEGIN CERTIFICATE-----")
        certificate.write_bytes(mark + public)  # one after the other, as certbot does
        key.write_bytes(secret)

    first, second = WebAuthority(b"first", "a", "1" * 32), WebAuthority(b"second", "b", "2" * 32)
    write(first)
    async with desk(tmp_path, ServerSettings(has_tls=True, certificate=certificate, key=key)) as (network, url):
        both, only_second = trusting(first.certificate() + second.certificate()), trusting(second.certificate())
        headers, asked, is_over = shown(new_token(network)), 0, False

        async def ask() -> None:
            nonlocal asked
            while not is_over:
                async with (
                    aiohttp.ClientSession(headers=headers) as client,  # a new connection each time
                    client.get(f"{url}/v1/nodes", ssl=both) as answer,
                ):
                    assert answer.status == 200
                asked += 1

        asking = [asyncio.create_task(ask()) for _ in range(3)]
        for authority in (second, first, second):
            await asyncio.to_thread(write, authority)
            wanted = asked + 5
            await until(lambda wanted=wanted: asked >= wanted or any(task.done() for task in asking), "it is in use")
        is_over = True
        await asyncio.gather(*asking)
        async with (
            aiohttp.ClientSession(headers=headers) as client,
            client.get(f"{url}/v1/nodes", ssl=only_second) as answer,
        ):
            assert answer.status == 200


@in_loop
async def test_a_broken_certificate_is_reported_once_and_the_one_before_stays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zmesh.gateway.server.REPLACEMENT_GRACE_S", 0.01)
    certificate = tmp_path / "desk.pem"
    certificate.write_bytes(OTHER.issue(["127.0.0.1"]))
    async with desk(tmp_path, ServerSettings(has_tls=True, certificate=certificate)) as (network, url):

        async def ask() -> None:
            async with (
                aiohttp.ClientSession() as client,
                client.get(f"{url}/health", ssl=trusting(OTHER.certificate())) as answer,
            ):
                assert answer.status == 200

        certificate.write_text("garbage")
        await ask()
        await until(network.past_incidents, "it is reported")
        await ask()
        await ask()
        (incident,) = network.past_incidents()
        assert (incident.kind, "desk.pem" in incident.reason) == ("unusable_certificate", True)


@in_loop
async def test_a_handshake_that_stalls_is_not_waited_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmesh.gateway.server.HEADER_TIMEOUT_S", 0.05)
    async with desk(tmp_path, ServerSettings(has_tls=True)) as (_, url):
        reader, writer = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]))
        with suppress(ConnectionResetError):
            assert await asyncio.wait_for(reader.read(), PATIENCE_S) == b""
        writer.close()


@in_loop
async def test_only_so_many_handshakes_run_at_a_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmesh.gateway.server.MAX_HANDSHAKES", 1)
    monkeypatch.setattr("zmesh.gateway.server.HEADER_TIMEOUT_S", 2 * PATIENCE_S)
    async with desk(tmp_path, ServerSettings(has_tls=True)) as (network, url), aiohttp.ClientSession() as client:
        trust = trusting(Keystore(tmp_path, network.config.mesh_name).authority().web_authority().certificate())
        _, silent = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]))
        asking = asyncio.ensure_future(client.get(f"{url}/health", ssl=trust))
        assert not (await asyncio.wait((asking,), timeout=0.2))[0]
        silent.close()
        assert (await asyncio.wait_for(asking, PATIENCE_S)).status == 200


@in_loop
async def test_a_machine_that_cannot_issue_certificates_says_where_to_get_one(tmp_path: Path) -> None:
    async with Mesh(tmp_path) as mesh:
        network = await mesh.node("desk")
        (tmp_path / network.config.mesh_name / "authority" / "key.msgpack").unlink()
        with pytest.raises(zmesh.ConfigurationError, match=r"zmesh certificate .*\.local > gateway.pem' there"):
            async with serving(network, ServerSettings(has_tls=True)):
                pass


def test_a_certificate_that_cannot_be_used_is_an_error_at_the_start(tmp_path: Path) -> None:
    whole = OTHER.issue(["127.0.0.1"])
    key, begin, rest = whole.partition(b"-----BEGIN CERTIFICATE-----")
    certificate = begin + rest
    secret = serialization.load_pem_private_key(key, None).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"secret")
    )
    another = ec.generate_private_key(ec.SECP256R1()).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    contents = {"empty": b"", "whole": whole, "certificate": certificate, "secret": secret, "another": another}
    files = {name: tmp_path / f"{name}.pem" for name in contents}
    for name, content in contents.items():
        files[name].write_bytes(content)
    CertificateFiles(files["whole"])
    for names, told in {
        ("empty",): "empty.pem contains no PEM certificate",
        ("certificate",): "certificate.pem has no private key: pass the key file with --http-key",
        ("certificate", "empty"): "empty.pem has no private key",
        ("certificate", "another"): "does not match the key",
        ("certificate", "secret"): "openssl pkey -in .*secret.pem",
    }.items():
        with pytest.raises(zmesh.ConfigurationError, match=told):
            CertificateFiles(*(files[name] for name in names))
    with pytest.raises(zmesh.ConfigurationError, match=r"cannot read .*none.pem: No such file"):
        CertificateFiles(files["whole"], tmp_path / "none.pem")


@pytest.mark.system
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_a_certificate_that_only_root_may_read_is_named(tmp_path: Path) -> None:
    """As those in /etc/letsencrypt/live."""
    (tmp_path / "live").mkdir(mode=0o700)
    os.seteuid(65534)
    try:
        with pytest.raises(zmesh.ConfigurationError, match=r"cannot read .*desk.pem: Permission denied"):
            CertificateFiles(tmp_path / "live" / "desk.pem")
    finally:
        os.seteuid(0)


def test_browsers_keep_trusting_a_mesh_whichever_version_it_runs() -> None:
    """The authority's key is made from the root CA key, as docs/spec/04-trust.md says."""
    authority = x509.load_pem_x509_certificate(WebAuthority(bytes(range(32)), "home", "0" * 32).certificate())
    key_id = authority.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value.digest
    assert key_id.hex() == "bb2894f6dcbf88bb1f2024a2bbee3f7b2188680b"


def test_whoever_trusts_a_mesh_does_so_for_local_names_alone() -> None:
    """Else a stolen root CA key could pass off any site as real."""
    with pytest.raises(zmesh.UsageError, match=r"bank\.example"):
        OTHER.issue(["desk.local", "bank.example"])
    with pytest.raises(zmesh.UsageError, match=r"8\.8\.8\.8"):
        OTHER.issue(["8.8.8.8"])


@at_desk
async def test_a_certificate_that_could_not_be_renewed_is_tried_again_soon(desk, monkeypatch):
    attempts, tasks = [], desk.application.state.gateway.tasks

    async def in_place(issue):  # a simulation has no threads
        attempts.append(asyncio.get_running_loop().time())
        issue()

    monkeypatch.setattr("asyncio.to_thread", in_place)
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)
    tasks.supervise("renewing", WebCertificateRenewal(lambda: 1 // (len(attempts) - 1), every_s=10.0).run)
    await asyncio.sleep(15.0)
    await tasks.close()
    assert [round(each - attempts[0]) for each in attempts] == [0, 0]
    assert [each.source for each in desk.network.past_incidents()] == ["renewing"]
