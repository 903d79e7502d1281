"""A client that runs its own node leaves the machine's ports alone, and connects only to what it uses."""

from __future__ import annotations

from pathlib import Path

import pytest

import zmesh
from perf.harness.servers import node_port
from tests.support.real_meshes import LOOPBACK, PATIENCE_S, Mesh, config, in_loop, node_of, until
from zmesh.transport.port_block import FREE_PORTS


@in_loop
async def test_client_takes_no_port_from_7650(home: Path) -> None:
    async with Mesh(home) as mesh:
        await mesh.node("a")
        client = await mesh.node(None, client=True, listen="tcp://127.0.0.1")
        assert node_of(client).record.introduction_port in FREE_PORTS


@in_loop
async def test_client_leaves_the_port_in_the_variable_to_a_node_that_restarts(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = f"tcp://127.0.0.1:{node_port()}"
    async with zmesh.AgentNetwork(config(home, "a", listen=LOOPBACK)):
        pass
    monkeypatch.setenv("ZMESH_LISTEN", address)
    settings = zmesh.NetworkConfig(home=home, mdns=False, preset="patient").with_changes(client=True)
    async with zmesh.AgentNetwork(settings) as client, zmesh.AgentNetwork(config(home, "a", listen=address)) as node:
        assert node.info().addresses == (address,)
        await client.registry.wait_for_nodes(2, PATIENCE_S)


@in_loop
async def test_client_takes_the_port_that_its_program_names(home: Path) -> None:
    address = f"tcp://127.0.0.1:{node_port()}"
    async with Mesh(home) as mesh:
        await mesh.node("a")
        client = await mesh.node(None, client=True, listen=address)
        assert client.info().addresses == (address,)


@in_loop
async def test_clients_neither_connect_nor_subscribe_to_each_other(home: Path) -> None:
    async with Mesh(home) as mesh:
        await mesh.node("a")
        clients = [await mesh.node(None, client=True) for _ in range(4)]
        await until(lambda: all(len(each.registry.nodes()) == 5 for each in clients), "all know each other")
        for client in clients:
            await client.ping("a", PATIENCE_S)
            node = node_of(client)
            assert list(node.control.loop.links.open_links) == ["a"]
            assert not node.agent_manager.groups.subscriptions.peers
