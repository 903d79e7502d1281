"""Nodes found by a name, on a real DNS server."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
from dns.asyncresolver import Resolver
from dns.nameserver import Do53Nameserver
from dns.rdatatype import RdataType

from tests.registry.discovery.members import Member
from tests.registry.discovery.servers import ConsulServer, Dnsmasq
from tests.support.real_meshes import PATIENCE_S, in_loop, until
from zmesh.registry.discovery.dns import ask_servers

pytestmark = pytest.mark.system

PLAIN = ("--host-record=mesh.test,127.0.0.2", "--host-record=mesh.test,127.0.0.3,::1")
SERVICES = (
    "--srv-host=_zmesh._tcp.mesh.test,a.mesh.test,7700",
    "--srv-host=_zmesh._tcp.mesh.test,b.mesh.test,7710",
    "--host-record=a.mesh.test,127.0.0.2",
    "--host-record=b.mesh.test,127.0.0.3",
)


@pytest.fixture
def dns(tmp_path: Path) -> Iterator[Dnsmasq]:
    with Dnsmasq(tmp_path, *PLAIN) as server:
        yield server


@in_loop
async def test_plain_addresses_are_dialled_at_the_usual_port_or_the_one_given(dns: Dnsmasq) -> None:
    async with Member("a", dns.address("mesh.test")) as a, Member("b", dns.address("mesh.test:7700")) as b:
        await a.sees_at([("127.0.0.2", 7650), ("127.0.0.3", 7650), ("::1", 7650)])
        await b.sees_at([("127.0.0.2", 7700), ("127.0.0.3", 7700), ("::1", 7700)])
        assert a.state == "3 addresses"


@in_loop
async def test_service_records_have_ports_and_come_first(dns: Dnsmasq) -> None:
    dns.change(*SERVICES, "--srv-host=_zmesh._tcp.mesh.test,gone.mesh.test,7720", *PLAIN)
    there = [("127.0.0.2", 7700), ("127.0.0.3", 7710)]
    async with Member("a", dns.address("mesh.test")) as a, Member("b", dns.address("_zmesh._tcp.mesh.test")) as b:
        await a.sees_at(there)
        await b.sees_at(there)


@in_loop
async def test_containers_come_and_go_and_no_answer_means_no_change(dns: Dnsmasq) -> None:
    async with Member("a", dns.address("mesh.test")) as a:
        await until(lambda: len(a.dialled) == 3, "all are dialled")
        dns.change("--host-record=mesh.test,127.0.0.4")
        await a.sees_at([("127.0.0.4", 7650)])
        a.failed.clear()  # the server was away for a moment
        dns.stop()
        await until(lambda: a.failed, "the silence is reported")
        assert a.state.startswith("failed: ")
        await a.sees_at([("127.0.0.4", 7650)])
        dns.start_empty()
        await until(lambda: a.state == "1 address", "it is there again")
        assert len(a.failed) == 1


@in_loop
async def test_a_misspelt_name_is_reported(dns: Dnsmasq) -> None:
    async with Member("a", dns.address("mehs.test")) as a:
        assert not await a.discovery.wait_for_listing()
        assert "mehs.test: no such name in DNS: check its spelling" in a.failed[0]


@in_loop
async def test_the_dns_of_a_consul_has_the_nodes_that_registered_there(tmp_path: Path) -> None:
    with ConsulServer(tmp_path) as server:
        async with Member("a", server.address) as a, Member("b", server.address) as b:
            await a.sees(b)
            async with Member("c", server.dns_address) as c:
                await c.sees(a, b)


@in_loop
async def test_the_second_name_server_is_asked_while_the_first_is_silent(dns: Dnsmasq) -> None:
    dns.change(*SERVICES)
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        resolver = Resolver(configure=False)
        resolver.nameservers = [Do53Nameserver("127.0.0.1", port) for port in (silent.getsockname()[1], dns.port)]
        resolver.timeout = 2 * PATIENCE_S  # as long as the whole lookup, or longer
        answer = await ask_servers(resolver, "_zmesh._tcp.mesh.test", RdataType.SRV, PATIENCE_S)
    assert sorted(record.port for record in answer) == [7700, 7710]
