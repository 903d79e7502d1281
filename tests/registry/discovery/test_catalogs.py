"""Nodes that find each other in a Consul or an etcd, on real servers; and how a failing Consul answers."""

from __future__ import annotations

import asyncio
import json
import logging
import re
import ssl
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Self

import msgspec
import pytest
from aiohttp import web
from msgspec.structs import replace

from perf.harness.servers import free_port
from tests.registry.discovery.members import MESH, Member
from tests.registry.discovery.servers import CatalogServer, ConsulServer, EtcdServer, administer_consul
from tests.security.makers import founded
from tests.support.etcds import SecureEtcd, add_users, administer, need_etcd
from tests.support.real_meshes import PATIENCE_S, in_loop, until
from zmesh.base.config import ConsulAddress, TlsFiles
from zmesh.base.http.etcd_client import EtcdClient
from zmesh.base.http.session import tls_context
from zmesh.errors import PeerError
from zmesh.registry.discovery import consul
from zmesh.registry.discovery.addresses import Announcement
from zmesh.registry.discovery.consul import ConsulCatalog, entries_in, meta_of

SERVERS: dict[str, Callable[[Path], CatalogServer]] = {"consul": ConsulServer, "etcd": EtcdServer}


@pytest.fixture(scope="module", params=list(SERVERS))
def server(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[CatalogServer]:
    """One for all tests of a kind: each test has nodes of its own."""
    with SERVERS[request.param](tmp_path_factory.mktemp(request.param)) as running:
        yield running


@pytest.mark.system
@in_loop
async def test_nodes_find_each_other_and_leave_nothing_behind(server: CatalogServer) -> None:
    async with Member("a", server.address) as a:
        async with Member("b", server.address) as b:
            await a.sees(b)
            await b.sees(a)
            await until(lambda: a.state == "registered, 1 other node listed", "the state says so")
        await a.sees()
    async with Member("c", server.address) as c:
        assert not await c.discovery.wait_for_listing()
        assert c.failed == []


@pytest.mark.system
@in_loop
async def test_a_changed_announcement_is_read_by_others(server: CatalogServer) -> None:
    async with Member("a", server.address) as a, Member("b", server.address, mesh_id="0f" * 16) as b:
        await until(lambda: b.nearby, "the node of another mesh is seen")
        await a.sees()
        await b.sees()
        await a.discovery.update_pairing_port(7654)
        await until(lambda: b.nearby[-1].pairing_port == 7654, "its pairing port is open")
        seen = b.nearby[-1]
        assert (seen.node_id, seen.mesh_id, seen.hosts, seen.is_alone) == ("a", MESH, ("127.0.0.1",), True)


@pytest.mark.system
@in_loop
@pytest.mark.parametrize("kind", SERVERS)
async def test_nodes_come_back_after_the_server_was_away_and_has_lost_its_data(kind: str, tmp_path: Path) -> None:
    with SERVERS[kind](tmp_path) as server:
        await _lose_data(server)


async def _lose_data(server: CatalogServer) -> None:
    async with Member("a", server.address, least_wait_s=0.0) as a, Member("b", server.address, least_wait_s=0.0) as b:
        await a.sees(b)
        await asyncio.to_thread(server.stop)
        await until(lambda: a.failed, "the trouble is reported")
        assert a.state.startswith("failed: ")
        assert a.dialled == {b.address}, "an address is not forgotten because the server is away"
        await asyncio.to_thread(server.start_empty)
        async with Member("c", server.address) as c:
            await c.sees(a, b)
            await a.sees(b, c)
            await until(lambda: a.state == "registered, 2 other nodes listed", "all is well again")
        assert len(a.failed) == 1, "an outage is told once"


@pytest.mark.system
@in_loop
async def test_a_node_that_was_killed_is_not_listed_for_long(server: CatalogServer) -> None:
    async with Member("a", server.address) as a, Member("b", server.address) as b:
        await a.sees(b)
        b.stand_still()
        await a.sees()


@pytest.mark.system
@in_loop
async def test_a_server_that_starts_later_is_found(tmp_path: Path) -> None:
    server = EtcdServer(tmp_path)
    async with Member("a", server.address.replace("://", "://mesh:secret@"), least_wait_s=0.0) as a:
        await until(lambda: a.failed, "the trouble is reported")
        assert "secret" not in a.failed[0] + str(a.discovery.states())
        assert server.address in a.failed[0]
        with server:
            await until(lambda: a.state == "registered, 0 other nodes listed", "it is registered")
            assert len(a.failed) == 1


@pytest.mark.system
@in_loop
async def test_a_node_that_does_not_register_is_not_listed(server: CatalogServer) -> None:
    async with Member("a", server.address) as a, Member("client", server.address, registers=False) as client:
        await client.sees(a)
        async with Member("b", server.address) as b:
            await b.sees(a)


# -- etcd --------------------------------------------------------------------------------------------------------------


@pytest.mark.system
@in_loop
async def test_an_etcd_with_users_and_one_with_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    need_etcd()
    with EtcdServer(tmp_path) as etcd:
        await add_users(etcd, b"zmesh/")
        await administer(etcd, "auth/enable", {})
        known = etcd.address.replace("://", "://mesh:p%40ss@")
        async with Member("a", known) as a, Member("b", known) as b, Member("c", etcd.address) as stranger:
            await a.sees(b)
            await until(lambda: stranger.failed, "it is refused")
            assert "USER:PASSWORD" in stranger.failed[0]
    with SecureEtcd(tmp_path / "tls") as secure:
        monkeypatch.setenv("SSL_CERT_FILE", str(secure.certificate))
        async with Member("a", secure.address) as a, Member("b", secure.address) as b:
            await a.sees(b)


@pytest.mark.system
@in_loop
async def test_a_node_that_leaves_while_it_registers_leaves_no_entry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_written = asyncio.Event()
    ask_for_bytes = EtcdClient.ask_for_bytes

    async def ask_slowly(self: EtcdClient, path: str, question: bytes, timeout_s: float) -> bytes:
        data = await ask_for_bytes(self, path, question, timeout_s)
        if path == "/v3/kv/put":
            is_written.set()
            for _ in range(10):  # etcd has done it, and the answer is in transit
                await asyncio.sleep(0)
        return data

    monkeypatch.setattr(EtcdClient, "ask_for_bytes", ask_slowly)
    with EtcdServer(tmp_path) as etcd:
        async with Member("a", etcd.address):
            await is_written.wait()
        assert "kvs" not in await administer(etcd, "kv/range", {"key": b"zmesh/", "range_end": b"zmesh0"})


@pytest.mark.system
@in_loop
async def test_a_deleted_entry_is_written_again(tmp_path: Path) -> None:
    with EtcdServer(tmp_path) as etcd:
        async with Member("a", etcd.address) as a, Member("b", etcd.address) as b:
            await a.sees(b)
            await administer(etcd, "kv/deleterange", {"key": b"zmesh/nodes/", "range_end": b"zmesh/nodes0"})
            async with Member("c", etcd.address) as c:
                await c.sees(a, b)


def test_entries_of_earlier_and_later_versions_are_read() -> None:
    """This is what version 0.3.0 writes. Only fields that have defaults may come, and none may go."""
    written = (
        b'{"node_id":"a","mesh":"lab","mesh_id":"5e","hosts":["10.0.0.5"],"port":7650,"incarnation":7,"machine":"m",'
        b'"is_alone":false,"door":7654'
    )
    own = Announcement(
        node_id="a",
        mesh="lab",
        mesh_id="5e",
        hosts=("10.0.0.5",),
        port=7650,
        incarnation=7,
        machine="m",
        pairing_port=7654,
    )
    assert msgspec.json.encode(own) == written + b"}"
    assert msgspec.json.decode(written + b',"later":1}', type=Announcement) == own


@pytest.mark.system
@in_loop
async def test_keys_that_describe_no_node_are_passed_over(tmp_path: Path) -> None:
    with EtcdServer(tmp_path) as etcd:
        for number, value in enumerate((b"", b"{}", b"[1]", b'{"node_id": "x", "port": 99999}', b"\xff")):
            key = {"key": f"zmesh/nodes/{number}".encode(), "value": value}
            await administer(etcd, "kv/put", key)
        async with Member("a", etcd.address) as a, Member("b", etcd.address) as b:
            await a.sees(b)
            await administer(etcd, "kv/put", {"key": b"zmesh/nodes/later", "value": b"nonsense"})
            async with Member("c", etcd.address) as c:
                await a.sees(b, c)
            assert a.failed == []


# -- Consul ------------------------------------------------------------------------------------------------------------

TOKEN = "5ec2e7aa-0000-4000-8000-000000000000"
RULES = """acl { enabled = true, default_policy = "deny", tokens { master = "root", agent = "root" } }"""


@pytest.mark.system
@in_loop
async def test_a_consul_that_wants_a_token_gets_it_and_nobody_else_sees_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    with ConsulServer(tmp_path, "-hcl", RULES) as server:
        rules = " ".join(re.findall(r'\w+ "[^"]*" {[^}]*}', consul.PERMISSION))
        await administer_consul(server, "acl/policy", {"Name": "zmesh", "Rules": rules})
        await administer_consul(server, "acl/token", {"SecretID": TOKEN, "Policies": [{"Name": "zmesh"}]})
        known = server.address.replace("://", f"://{TOKEN}@")
        async with Member("a", known) as a, Member("stranger", server.address) as stranger:
            monkeypatch.setenv("CONSUL_HTTP_TOKEN", f"{TOKEN}\n")
            async with Member("b", server.address) as b:
                await a.sees(b)
                await b.sees(a)
            await until(lambda: stranger.failed, "it is refused")
            assert 'service "zmesh" { policy = "write" }' in stranger.failed[0]
            assert TOKEN not in f"{a.discovery.states()} {caplog.text}"


@pytest.mark.system
@in_loop
async def test_a_consul_with_tls_has_to_be_trusted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    authority = founded(tmp_path / "keys").authority().web_authority()
    port = free_port()
    both = tmp_path / "consul.pem"
    both.write_bytes(authority.issue(["127.0.0.1"]))
    (tmp_path / "authority.pem").write_bytes(authority.certificate())
    options = f'ports {{ https = {port} }}, cert_file = "{both}", key_file = "{both}"'
    with ConsulServer(tmp_path, "-hcl", options):
        async with Member("stranger", f"consuls://127.0.0.1:{port}") as stranger:
            await until(lambda: stranger.failed, "it does not trust the server")
            assert "SSL_CERT_FILE" in stranger.failed[0]
        async with Member("stranger", f"consul://127.0.0.1:{port}") as stranger:
            await until(lambda: stranger.failed, "it does not speak TLS")
            assert "HTTPS" in stranger.failed[0]
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "authority.pem"))
        async with Member("a", f"consuls://127.0.0.1:{port}") as a:
            await until(lambda: a.state == "registered, 0 other nodes listed", "it is registered")


class FakeConsul:
    """Not a Consul: it answers as one does that is not well, which a real one cannot be made to do."""

    def __init__(self) -> None:
        self.indexes: list[str] = []  # that each blocking query had
        self.renewal = (200, "")
        self.answer: Callable[[], Awaitable[web.Response]] = self.nothing
        self._runner = web.AppRunner(self._application())
        self.address = ""
        self._is_closing = asyncio.Event()

    def _application(self) -> web.Application:
        application = web.Application()
        application.router.add_get("/v1/health/service/zmesh", self._listing)
        application.router.add_put("/{path:.*}", self._accept)
        return application

    async def _accept(self, request: web.Request) -> web.Response:
        status, text = self.renewal if "/check/pass/" in request.path else (200, "")
        return web.Response(status=status, text=text)

    async def _listing(self, request: web.Request) -> web.Response:
        self.indexes.append(request.query["index"])
        return await self.answer()

    async def silence(self) -> web.Response:
        """No answer, for as long as this runs."""
        await self._is_closing.wait()
        return web.Response()

    async def nothing(self) -> web.Response:
        return web.json_response([], headers={"X-Consul-Index": "1"})

    async def __aenter__(self) -> Self:
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", 0).start()
        self.address = f"consul://127.0.0.1:{self._runner.addresses[0][1]}"
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_closing.set()
        await self._runner.cleanup()


@in_loop
async def test_indexes_that_restart_are_followed(monkeypatch: pytest.MonkeyPatch) -> None:
    """https://developer.hashicorp.com/consul/api-docs/features/blocking says what a client has to do."""
    monkeypatch.setattr(consul, "PAUSE_S", 0.0)
    told = iter(["7", "9", "3", "4", "", "5", "6" * 5000])

    async with FakeConsul() as fake:

        async def answer() -> web.Response:
            index = next(told, None)
            if index is None:
                return await fake.silence()
            return web.json_response([], headers={"X-Consul-Index": index})

        fake.answer = answer
        async with Member("a", fake.address):
            await until(lambda: len(fake.indexes) == 8, "all answers were read")
        assert fake.indexes == ["0", "7", "9", "0", "4", "0", "5", "0"]


@in_loop
async def test_each_version_of_consul_says_in_its_own_words_that_it_has_lost_an_entry() -> None:
    own = Announcement(node_id="a", mesh_id=MESH, hosts=("127.0.0.1",), port=7650)
    async with FakeConsul() as fake:
        catalog = ConsulCatalog(ConsulAddress(fake.address.replace("consul:", "http:")))
        await catalog.register(own)
        assert await catalog.renew()
        for fake.renewal in (
            (500, 'CheckID "service:a" does not have associated TTL'),
            (404, 'Unknown check ID "service:a". Ensure that the check ID is passed, not the check name.'),
        ):
            assert not await catalog.renew()
        fake.renewal = (500, "No cluster leader")
        with pytest.raises(PeerError, match="No cluster leader"):
            await catalog.renew()
        await catalog.close()


@pytest.mark.parametrize(
    ("status", "text", "told"),
    [
        (500, "No cluster leader", "says: 500 No cluster leader"),
        (429, "Your IP is issuing too many concurrent connections", "says: 429 Your IP"),
        (403, "ACL not found", "says: ACL not found: give its token"),
        (200, "<html>", "is not a Consul"),
        (200, "{}", "is not a Consul"),
        pytest.param(200, "endless", f"more than {consul.MAX_ANSWER_BYTES} bytes", marks=pytest.mark.slow),
        pytest.param(0, "", "is not responding", marks=pytest.mark.slow),
    ],
)
@in_loop
async def test_a_failing_consul_is_reported_and_asked_again(status: int, text: str, told: str) -> None:
    async def answer() -> web.Response:
        return web.Response(status=status, text=" " * (consul.MAX_ANSWER_BYTES + 1) if text == "endless" else text)

    async with FakeConsul() as fake:
        well = fake.answer
        fake.answer = answer if status else fake.silence
        async with Member("a", fake.address, least_wait_s=PATIENCE_S if status else 0.0) as a:
            await until(lambda: a.failed, "the trouble is reported")
            assert told in a.failed[0]
            fake.answer = well
            await until(lambda: a.state == "registered, 0 other nodes listed", "it is well again")


@in_loop
async def test_a_consul_that_says_that_it_hides_all_nodes_gets_the_missing_rule_named() -> None:
    async def hidden() -> web.Response:
        return web.json_response([], headers={"X-Consul-Index": "1", "X-Consul-Results-Filtered-By-ACLs": "true"})

    async with FakeConsul() as fake:
        fake.answer = hidden
        async with Member("a", fake.address, registers=False) as a:
            await until(lambda: a.failed, "the trouble is reported")
            assert "node_prefix" in a.failed[0]


@in_loop
async def test_a_node_that_never_sees_its_own_entry_says_so() -> None:
    async def renewed_until_told() -> None:
        while not a.failed:
            await a.discovery.update_pairing_port(0)  # instead of waiting for the next renewal
            await asyncio.sleep(0)

    async with FakeConsul() as fake, Member("a", fake.address) as a:
        await asyncio.wait_for(renewed_until_told(), PATIENCE_S)
        assert "does not list it" in a.failed[0]
        assert "node_prefix" in a.state


def test_a_plain_authority_is_accepted_where_python_is_strict(monkeypatch: pytest.MonkeyPatch) -> None:
    strict = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    strict.verify_flags |= ssl.VERIFY_X509_STRICT
    monkeypatch.setattr(ssl, "create_default_context", lambda cafile: strict)
    context = tls_context(TlsFiles())
    assert not context.verify_flags & ssl.VERIFY_X509_STRICT
    assert (context.check_hostname, context.verify_mode) == (True, ssl.CERT_REQUIRED)


def test_what_a_node_says_fits_into_the_limits_of_consul() -> None:
    hosts = tuple(f"a-long-name-of-a-machine-{number}.example.com" for number in range(16))
    own = Announcement(node_id="a", mesh_id=MESH, mesh="lab", hosts=hosts, port=7650, pairing_port=7654, is_alone=True)
    meta = meta_of(own)
    assert all(len(value) <= 512 and re.fullmatch("[A-Za-z0-9_-]+", key) for key, value in meta.items())
    data = json.dumps([{"Service": {"ID": "x", "Port": 7650, "Meta": meta}}, {"Service": {"ID": "y", "Meta": None}}])
    assert entries_in("", data.encode()) == {"x": replace(own, hosts=hosts[:13])}
