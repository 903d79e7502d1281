"""Whole nodes that know nothing but the address of a Consul, an etcd or a DNS server find each other."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

import zmesh
from perf.harness.servers import free_port
from tests.registry.discovery.servers import CatalogServer, ConsulServer, Dnsmasq, EtcdServer
from tests.support.etcds import administer
from tests.support.real_meshes import PATIENCE_S, config, in_loop, until
from zmesh.registry.discovery.addresses import Announcement, machine_id

pytestmark = pytest.mark.system


async def _enrol(home: Path) -> None:
    """Make two machines members of one mesh. At their next start both have other ports."""
    async with (
        zmesh.AgentNetwork(config(home / "a", "a")) as a,
        zmesh.AgentNetwork(config(home / "b", "b", join=a.invite())) as b,
    ):
        await b.registry.wait_for_nodes(2, PATIENCE_S)


@in_loop
@pytest.mark.parametrize("make", [ConsulServer, EtcdServer], ids=["consul", "etcd"])
async def test_two_nodes_that_know_a_catalog_find_each_other(
    make: Callable[[Path], CatalogServer], tmp_path: Path
) -> None:
    await _enrol(tmp_path)
    with make(tmp_path) as server:
        async with zmesh.AgentNetwork(config(tmp_path / "a", "a", discover=server.address)) as a:
            await a.register_agent(7, ["echo"], lambda message: message.payload)
            await until(lambda: a.info().discovery[server.address].startswith("registered"), "a is listed")
            # A method that does not answer disturbs no other.
            both = (f"dns://127.0.0.1:{free_port()}/silent.test", server.address)
            async with zmesh.AgentNetwork(config(tmp_path / "b", "b", discover=both)) as b:
                agent = await b.register_agent()
                # Nothing waits for the other node here: joining did.
                assert (await agent.request(zmesh.Capability("echo"), b"hi")).payload == b"hi"
                await until(
                    lambda: b.info().discovery[server.address] == "registered, 1 other node listed", "b is listed too"
                )
        async with zmesh.AgentNetwork(config(tmp_path / "b", "b", discover=server.address)) as b:
            assert b.info().discovery[server.address].endswith("0 other nodes listed"), "a left no entry behind"


@in_loop
async def test_an_entry_makes_nobody_a_member(tmp_path: Path) -> None:
    """Whoever can write to the etcd says that a node of another mesh is one of this one."""
    with EtcdServer(tmp_path) as server:
        async with (
            zmesh.AgentNetwork(config(tmp_path / "stranger", "stranger")) as stranger,
            zmesh.AgentNetwork(config(tmp_path / "a", "a", discover=server.address)) as a,
        ):
            _, _, port = stranger.info().addresses[0].rpartition(":")
            said = Announcement(
                node_id="b", mesh_id=a.info().mesh_id, hosts=("127.0.0.1",), port=int(port), machine=machine_id()
            )
            entry = {"key": b"zmesh/nodes/false", "value": msgspec.json.encode(said)}
            await administer(server, "kv/put", entry)
            async with asyncio.timeout(PATIENCE_S):
                async for incident in a.incidents():
                    if incident.kind == "foreign_mesh":
                        break
            assert [node.node_id for node in a.registry.nodes()] == ["a"]


@in_loop
async def test_two_nodes_that_know_a_name_find_each_other(tmp_path: Path) -> None:
    await _enrol(tmp_path)
    async with zmesh.AgentNetwork(config(tmp_path / "a", "a")) as a:
        port = a.info().addresses[0].rpartition(":")[2]
        records = (f"--srv-host=_zmesh._tcp.mesh.test,a.mesh.test,{port}", "--host-record=a.mesh.test,127.0.0.1")
        with Dnsmasq(tmp_path, *records) as server:
            async with zmesh.AgentNetwork(config(tmp_path / "b", "b", discover=server.address("mesh.test"))) as b:
                await b.registry.wait_for_nodes(2, PATIENCE_S)
