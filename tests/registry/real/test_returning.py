"""Nodes that come back: with a directory that was lost or restored, and without anybody who dials them."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import zmesh
from perf.harness.servers import node_port
from tests.support.real_meshes import (
    LOOPBACK,
    PATIENCE_S,
    USUAL_WAITS,
    Mesh,
    agents,
    config,
    in_loop,
    node_of,
    read,
    until,
)
from zmesh.errors import KeystoreError
from zmesh.node.real_environment import KeystoreHome
from zmesh.testing import inspect_node

DAY_MS = 86_400_000


def _file(home: Path, name: str) -> Path:
    """Where that node keeps the number of its last start."""
    return home / "default" / "nodes" / name / "incarnation"


def _incidents(node: zmesh.AgentNetwork, kind: str) -> list[str]:
    return [incident.reason for incident in inspect_node(node).incidents if incident.kind == kind]


async def _is_whole(a: zmesh.AgentNetwork, b: zmesh.AgentNetwork) -> None:
    """Agents of both reach each other, by their ids and by broadcast."""
    seven, nine = await agents(a, b)
    for sender, receiver, name in ((seven, nine, 9), (nine, seven, 7)):
        await (await sender.send(name, b"by id")).delivered(PATIENCE_S)
        assert [message.payload for message in await read(receiver, 1)] == [b"by id"]
        await sender.broadcast(b"to all")
        assert [message.payload for message in await read(receiver, 1)] == [b"to all"]
    await a.unregister_agent(7)
    await b.unregister_agent(9)


# -- a lost directory --------------------------------------------------------------------------------------------------


async def _remembered_with_a_later_start(mesh: Mesh) -> zmesh.AgentNetwork:
    """A node that has met b as one whose clock was a day ahead; b has left, and lost its number."""
    a, b = await mesh.pair()
    await b.leave_network()
    number = _file(mesh.home, "b")
    number.write_text(str(int(number.read_text()) + DAY_MS))
    b = await mesh.node("b", by=a)
    await b.leave_network()
    number.unlink()
    return a


@in_loop
async def test_a_node_with_a_lost_incarnation_is_admitted_at_once_and_works(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await _remembered_with_a_later_start(mesh)
        b = await mesh.node("b", by=a)
        assert "clock may have been set back" in _incidents(b, "renumbered")[0]
        incarnation = b.info().incarnation
        assert int(_file(home, "b").read_text()) == incarnation
        assert {info.node_id: info.incarnation for info in a.registry.nodes()}["b"] == incarnation
        await _is_whole(a, b)


@in_loop
async def test_a_node_that_cannot_store_its_incarnation_stays_out_and_reports_it(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(credentials: KeystoreHome, above: int) -> int:
        raise KeystoreError("the disk is full; make room")

    async with Mesh(home) as mesh:
        await _remembered_with_a_later_start(mesh)
        monkeypatch.setattr(KeystoreHome, "bump_incarnation", full)
        b = zmesh.AgentNetwork(config(home, "b"))
        async with b:
            await until(lambda: _incidents(b, "renumbering_failed"), "it says so")
            assert "the disk is full; make room" in _incidents(b, "renumbering_failed")[0]
            assert [info.node_id for info in b.registry.nodes()] == ["b"]


@pytest.mark.slow
@in_loop
async def test_a_member_that_bumps_its_incarnation_keeps_working(home: Path) -> None:
    """As one that was half a member does."""
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(timings=USUAL_WAITS)  # a waits in vain for b to subscribe again, before it broadcasts
        await _is_whole(a, b)
        node = node_of(b)
        before = b.info().incarnation
        node.bump_incarnation(before + DAY_MS)
        node.bump_incarnation(before)  # an answer that was in flight, and is outdated
        incarnation = b.info().incarnation
        assert incarnation > before + DAY_MS
        await until(lambda: a.registry.incarnation_of("b") == incarnation, "a knows the later start")
        await until(lambda: not a.registry.agents() and not b.registry.agents(), "the closed agents are not listed")
        await _is_whole(a, b)
        assert len(_incidents(b, "renumbered")) == 1


# -- nobody dials it ---------------------------------------------------------------------------------------------------


async def _on_two_machines(
    mesh: Mesh, other_home: Path, listen: str = LOOPBACK
) -> tuple[zmesh.AgentNetwork, zmesh.NetworkConfig]:
    """Node a, and how b is started on a machine of its own, where it has been a member: no multicast, no addresses."""
    a = await mesh.node("a", listen=listen)
    settings = config(other_home, "b")
    async with zmesh.AgentNetwork(settings.with_changes(join=a.invite())) as b:
        await asyncio.gather(*(node.registry.wait_for_nodes(2, PATIENCE_S) for node in (a, b)))
    await until(lambda: a.registry.is_alone, "a knows that b has left")
    return a, settings


@in_loop
async def test_a_node_that_has_left_finds_the_mesh_again_by_its_peer_cache(home: Path, tmp_path: Path) -> None:
    async with Mesh(home) as mesh:
        a, settings = await _on_two_machines(mesh, tmp_path / "other")
        async with zmesh.AgentNetwork(settings) as b:
            await asyncio.gather(*(node.registry.wait_for_nodes(2, PATIENCE_S) for node in (a, b)))
            await _is_whole(a, b)
            assert not inspect_node(b).incidents


@pytest.mark.ablation
@pytest.mark.slow
@in_loop
async def test_without_the_peer_cache_a_node_is_alone_and_reports_it(
    home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zmesh.node.peer_cache.DIALLED_AT_ONCE", 0)
    async with Mesh(home) as mesh:
        _, settings = await _on_two_machines(mesh, tmp_path / "other")
        async with zmesh.AgentNetwork(settings) as b:
            await until(lambda: _incidents(b, "nobody_found"), "it says so")
            assert b.registry.is_alone
            assert "--bootstrap" in _incidents(b, "nobody_found")[0]


@in_loop
async def test_the_node_that_is_up_first_is_found_by_the_later_one(home: Path, tmp_path: Path) -> None:
    """Both have left; b, alone at first, asks again and again where a was, until a is up."""
    async with Mesh(home) as mesh:
        listen = f"tcp://127.0.0.1:{node_port()}"
        a, settings = await _on_two_machines(mesh, tmp_path / "other", listen)
        await a.leave_network()
        async with zmesh.AgentNetwork(settings) as b, zmesh.AgentNetwork(config(home, "a", listen=listen)) as a:
            await asyncio.gather(*(node.registry.wait_for_nodes(2, PATIENCE_S) for node in (a, b)))
