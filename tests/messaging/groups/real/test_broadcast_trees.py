"""Broadcasts in a mesh of more members than a node should be connected to go along trees."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from pathlib import Path

import pytest

import zmesh
from tests.registry.real.test_wide_meshes import WideMesh, heard_by, wide_mesh
from tests.support.real_meshes import PATIENCE_S, Ear, in_loop, link_of, near_size, node_of, until
from zmesh.base.version import PROTOCOL_VERSION
from zmesh.messaging.groups.broadcast_trees import BroadcastTrees, NeighbourLink
from zmesh.messaging.protocol.frames import TopicFrame, TopicRecordGroup, encode
from zmesh.messaging.protocol.trees.codec import TREE_TOPIC, SignedFrame, encode_tree
from zmesh.messaging.protocol.trees.plumtree import BroadcastFrame, Gossip
from zmesh.testing import inspect_node

NODES = 10


@pytest.fixture
def every_mesh_is_wide(monkeypatch: pytest.MonkeyPatch) -> None:
    near_size(monkeypatch, 1)


def trees_of(network: zmesh.AgentNetwork) -> BroadcastTrees:
    return node_of(network).agent_manager.groups.trees


async def broadcast(agent: zmesh.Agent, payloads: Iterable[bytes]) -> None:
    """One after the other, each in its neighbours' hands before the next."""
    for payload in payloads:
        await (await agent.broadcast(payload)).delivered(PATIENCE_S)


# -- reach -------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.usefixtures("every_mesh_is_wide")
@in_loop
async def test_a_broadcast_reaches_all_along_the_tree(home: Path, loop: str) -> None:
    async with wide_mesh(home, NODES) as mesh:
        payloads = [b"first", b"second", b"x" * 200_000, b"y" * 1_000_000, b"last"]
        await broadcast(mesh.agents[3], payloads)
        await mesh.all_hear(3, *payloads)
        assert [heard_by(node) for node in mesh.nodes] == [[]] * NODES, "nobody subscribes to anybody"


def _incarnation(mesh: WideMesh, number: int) -> int:
    return node_of(mesh.nodes[number]).record.incarnation


# -- near and wide -----------------------------------------------------------------------------------------------------


@in_loop
async def test_a_mesh_that_becomes_wide_and_near_again_loses_no_broadcast_uncounted(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    near_size(monkeypatch, 4)
    async with wide_mesh(home, 4) as mesh:
        sent: list[bytes] = []
        stop = asyncio.Event()

        async def talk() -> None:
            while not stop.is_set():
                sent.append(b"%d" % len(sent))
                await mesh.agents[1].broadcast(sent[-1])
                await asyncio.sleep(0.01)

        talking = asyncio.create_task(talk())
        await until(lambda: len(sent) > 20, "it talks")
        await mesh.grow(6)
        await until(lambda: all(trees_of(node).is_on for node in mesh.nodes), "all see that the mesh is wide")
        so_far = len(sent)
        await until(lambda: len(sent) > so_far + 20, "it talks on")
        assert set(heard_by(mesh.nodes[0])) == set(), "nobody is subscribed to"
        for node in mesh.nodes[:3:-1]:
            await node.leave_network()
        await until(lambda: not any(trees_of(node).is_on for node in mesh.nodes[:4]), "all see that it is near")
        so_far = len(sent)
        await until(lambda: len(sent) > so_far + 20, "it still talks")
        stop.set()
        await talking
        for number in (0, 2, 3):
            await until(lambda: mesh.ears[number].heard[-1:] == sent[-1:], "it hears all")  # noqa: B023 - waited for here
            heard = mesh.ears[number].heard
            assert heard == [payload for payload in sent if payload in heard], "in order, each once"
            assert len(heard) + node_of(mesh.nodes[number]).plane.runtime.statistics.lost_topic_gap == len(sent), (
                "or counted"
            )


# -- who may say what --------------------------------------------------------------------------------------------------


async def _pass_on_a_forgery(mesh: WideMesh) -> tuple[Ear, zmesh.AgentNetwork]:
    """n1 tells a neighbour that n3 has broadcast something; that neighbour's ear, and the neighbour."""
    liar = trees_of(mesh.nodes[1])
    await broadcast(mesh.agents[1], [b"this builds the trees"])
    await mesh.all_hear(1, b"this builds the trees")
    for ear in mesh.ears:
        ear.heard.clear()
    victim = next(name for name in liar.neighbours if name != "n3")
    incarnation = _incarnation(mesh, 3)
    topic_frame = TopicFrame(PROTOCOL_VERSION, incarnation, 1, 0, [TopicRecordGroup(3, [b"send money"])])
    published = TREE_TOPIC + encode(topic_frame)
    data = SignedFrame(published, liar.signer.sign(published), topic_frame)
    frame = BroadcastFrame("n3", incarnation, 1, 1, len(published), data)
    way = NeighbourLink(node_of(mesh.nodes[1]).plane.runtime, link_of(mesh.nodes[1], victim))
    way.push(encode_tree(Gossip(frame, 1)), None, None)
    number = int(victim[1:])
    return mesh.ears[number], mesh.nodes[number]


@pytest.mark.usefixtures("every_mesh_is_wide")
@in_loop
async def test_a_relay_cannot_speak_in_anothers_name(home: Path) -> None:
    async with wide_mesh(home, 5) as mesh:
        ear, victim = await _pass_on_a_forgery(mesh)
        await until(lambda: victim.statistics().dropped_malformed == 1, "it is refused")
        assert [i.kind for i in inspect_node(victim).incidents if i.source == "n1"] == ["forged_broadcast"]
        await broadcast(mesh.agents[3], [b"the truth"])
        await mesh.all_hear(3, b"the truth")
        assert ear.heard == [b"the truth"]


@pytest.mark.ablation
@pytest.mark.slow
@pytest.mark.usefixtures("every_mesh_is_wide")
@in_loop
async def test_without_the_check_it_can(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(BroadcastTrees, "is_genuine", lambda self, frame, certificate, sender: True)
    async with wide_mesh(home, 5) as mesh:
        ear, _ = await _pass_on_a_forgery(mesh)
        await until(lambda: ear.heard == [b"send money"], "it is believed")
