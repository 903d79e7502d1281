"""A mesh of more members than a node should be connected to: an idle node hears nobody, and all still works.

The nodes here state two addresses, of which one answers, so that the route to each must be found.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

import zmesh
from tests.support.real_meshes import (
    PATIENCE_S,
    USUAL_WAITS,
    Ear,
    Mesh,
    in_loop,
    near_size,
    node_of,
    until,
)
from zmesh.base.records import NodeRecord
from zmesh.messaging.groups.broadcast_trees import BroadcastTrees
from zmesh.messaging.groups.groups import Groups
from zmesh.messaging.links.link_table import LinkTable
from zmesh.node import peer_finder
from zmesh.node.control.thread import ControlPlane
from zmesh.registry.protocol import view
from zmesh.testing import inspect_node
from zmesh.transport.interfaces import PeerAddress

NODES = 8
NOBODY = "127.0.0.9"  # no node listens there
STATED = (NOBODY, "127.0.0.1")


@pytest.fixture
def every_mesh_is_wide(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """And has one ring, so that a node watches two others; they find each other by the first alone."""
    near_size(monkeypatch, 1)
    monkeypatch.setattr(peer_finder, "MAX_LOCAL_NODES", 0)
    view.ring_positions.cache_clear()
    with monkeypatch.context() as patch:
        patch.setattr(view, "RINGS", 1)
        yield
    view.ring_positions.cache_clear()


def heard_by(network: zmesh.AgentNetwork) -> list[str]:
    groups = inspect_node(network).groups
    assert groups is not None
    return sorted(groups.subscribed_to)


def linked_to(network: zmesh.AgentNetwork) -> list[str]:
    return sorted(inspect_node(network).links)


def names(nodes: Sequence[zmesh.AgentNetwork], but: zmesh.AgentNetwork) -> list[str]:
    return sorted(node.node_id for node in nodes if node is not but)


class WideMesh(Mesh):
    """Nodes n0, n1, ... that start at once; node ``number`` has the agent ``number``, which is an ``Ear``."""

    def __init__(self, home: Path) -> None:
        super().__init__(home)
        self.ears: list[Ear] = []
        self.agents: list[zmesh.Agent] = []

    async def grow(self, count: int, **settings: object) -> None:
        """Start more nodes, up to ``count``; returns when all see all."""
        first = len(self.nodes)
        for number in range(first, count):
            self.network(f"n{number}", advertise=STATED, **settings)
        if first == 0:
            await self.nodes[0].join_network()
        seed = self.nodes[0].info().addresses
        await asyncio.gather(*(node.join_network(seed) for node in self.nodes[max(first, 1) :]))
        for number, node in enumerate(self.nodes[first:], first):
            self.ears.append(Ear())
            self.agents.append(await node.register_agent(number, ["echo"], handler=self.ears[-1]))
        await self.all_see_all()

    async def all_see_all(self) -> None:
        for node in self.nodes:
            for number in range(len(self.nodes)):
                await node.registry.wait_for_agent(number, PATIENCE_S)

    async def all_hear(self, by: int, *payloads: bytes) -> None:
        """Every agent but that one has heard exactly these."""
        ears = [ear for number, ear in enumerate(self.ears) if number != by]
        await until(lambda: all(len(ear.heard) >= len(payloads) for ear in ears), f"all hear {payloads!r}")
        assert [ear.heard for ear in ears] == [list(payloads)] * len(ears)


@asynccontextmanager
async def wide_mesh(home: Path, count: int = NODES, **settings: object) -> AsyncIterator[WideMesh]:
    async with WideMesh(home) as mesh:
        await mesh.grow(count, **settings)
        yield mesh


# -- idle --------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.usefixtures("every_mesh_is_wide")
@in_loop
async def test_an_idle_node_hears_nobody_and_its_links_to_its_neighbours_sleep(home: Path) -> None:
    async with wide_mesh(home, idle_link_s=0.2) as mesh:
        await mesh.agents[1].broadcast(b"this builds the trees")
        await until(lambda: not any(node_of(node).plane.links.awake() for node in mesh.nodes), "no connection stands")
        assert [heard_by(node) for node in mesh.nodes] == [[]] * NODES

        def all_have_those_beside_them() -> bool:
            found = [sorted(node_of(node).agent_manager.groups.trees.neighbours) for node in mesh.nodes]
            return found == [beside(mesh, node) for node in mesh.nodes]

        await until(all_have_those_beside_them, "each has the two beside it on the one ring", 3 * PATIENCE_S)


def beside(mesh: WideMesh, node: zmesh.AgentNetwork) -> list[str]:
    """The two beside it on the one ring."""
    ring = sorted((view.ring_positions(other.node_id), other.node_id) for other in mesh.nodes)
    at = [name for _, name in ring].index(node.node_id)
    return sorted({ring[at - 1][1], ring[(at + 1) % len(ring)][1]})


@pytest.mark.ablation
@pytest.mark.slow
@pytest.mark.usefixtures("every_mesh_is_wide")
@in_loop
async def test_without_the_rule_an_idle_node_hears_all(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    connect = Groups.connect

    def eagerly(self: Groups, record: NodeRecord, address: PeerAddress | None, *, is_wide: bool) -> None:
        connect(self, record, address, is_wide=False)

    monkeypatch.setattr(Groups, "connect", eagerly)
    async with wide_mesh(home, 4) as mesh:
        for node in mesh.nodes:
            assert heard_by(node) == names(mesh.nodes, node)


# -- messages ----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.usefixtures("every_mesh_is_wide")
@in_loop
async def test_a_first_message_finds_a_route(home: Path, loop: str) -> None:
    async with wide_mesh(home) as mesh:
        senders = [agent for agent in mesh.agents if agent.agent_id not in (0, 5)]
        receipts = await asyncio.gather(*(agent.send(5, b"%d" % agent.agent_id) for agent in senders))
        for receipt in receipts:
            await receipt.delivered(PATIENCE_S)
        assert sorted(mesh.ears[5].heard) == sorted(b"%d" % agent.agent_id for agent in senders)
        for number, node in enumerate(mesh.nodes):
            spoken = names(mesh.nodes[1:], node) if number == 5 else ["n5"] if number else []
            assert set(linked_to(node)) >= set(spoken)
        found = [node.registry.agent(5) for node in mesh.nodes[1:5]]
        assert [agent.address for agent in found if agent is not None] == ["127.0.0.1"] * 4, "the address that answers"


@pytest.mark.usefixtures("every_mesh_is_wide")
@in_loop
async def test_a_request_and_its_answer_find_a_route(home: Path, loop: str) -> None:
    async with wide_mesh(home, 5) as mesh:
        await mesh.nodes[4].register_agent(40, handler=lambda message: message.payload.upper())
        await mesh.nodes[2].registry.wait_for_agent(40, PATIENCE_S)
        assert (await mesh.agents[2].request(40, b"hello", timeout_s=PATIENCE_S)).payload == b"HELLO"


@pytest.mark.usefixtures("every_mesh_is_wide")
@in_loop
async def test_a_message_for_which_no_route_is_found_is_reported(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(BroadcastTrees, "turn_on", lambda self, positions: None)  # no link exists yet
    asked: list[str] = []
    monkeypatch.setattr(ControlPlane, "find", lambda plane, node_id: asked.append(node_id))  # and nothing comes of it
    set_peer = LinkTable.set_peer
    monkeypatch.setattr(
        LinkTable, "set_peer", lambda links, name, start, address, **rest: set_peer(links, name, start, None, **rest)
    )
    async with wide_mesh(home, 3, timings=replace(USUAL_WAITS, resume_window_s=1.0)) as mesh:
        receipt = await mesh.agents[1].send(2, b"lost")
        with pytest.raises(zmesh.RequestTimeout):
            await mesh.agents[1].request(2, b"?", timeout_s=0.2)
        with pytest.raises(zmesh.PeerLost, match="could not connect to it"):
            await receipt.delivered(PATIENCE_S)
        assert mesh.nodes[1].statistics().lost_peer_lost == 2, "the message and the request"
        assert asked.count("n2") > 1, "it was looked for again"


# -- groups: broadcasts are in test_broadcast_trees.py -----------------------------------------------------------------


@pytest.mark.usefixtures("every_mesh_is_wide")
@in_loop
async def test_only_members_of_a_group_hear_the_publishers(home: Path, loop: str) -> None:
    async with wide_mesh(home) as mesh:
        for agent in mesh.agents[:3]:
            await agent.join_group("lab")
        await (await mesh.agents[5].publish("lab", b"first")).delivered(PATIENCE_S)
        await until(lambda: all(ear.heard == [b"first"] for ear in mesh.ears[:3]), "all in the group hear it")
        assert [heard_by(node) for node in mesh.nodes] == [["n5"]] * 3 + [[]] * (NODES - 3)
        await mesh.agents[1].leave_group("lab")
        await mesh.agents[7].join_group("lab")
        await (await mesh.agents[5].publish("lab", b"second")).delivered(PATIENCE_S)
        await until(lambda: mesh.ears[7].heard == [b"second"], "who has joined since hears it")
        assert heard_by(mesh.nodes[7]) == ["n5"]
        assert mesh.ears[1].heard == [b"first"]


@pytest.mark.usefixtures("every_mesh_is_wide")
@in_loop
async def test_the_first_messages_of_two_tasks_both_arrive(home: Path) -> None:
    async with wide_mesh(home, 4) as mesh:
        for agent in mesh.agents[:3]:
            await agent.join_group("lab")
        both = await asyncio.gather(mesh.agents[3].publish("lab", b"1"), mesh.agents[3].publish("lab", b"2"))
        for receipt in both:
            await receipt.delivered(PATIENCE_S)
        await mesh.all_hear(3, b"1", b"2")


@pytest.mark.slow
@pytest.mark.usefixtures("every_mesh_is_wide")
@in_loop
async def test_a_group_hears_the_first_message_of_a_node_that_has_never_published(home: Path, loop: str) -> None:
    async with wide_mesh(home) as mesh:
        for agent in mesh.agents[:4]:
            await asyncio.wait_for(agent.join_group("lab"), PATIENCE_S / 2)  # there is no publisher to wait for
            await agent.join_group("hall")
        await (await mesh.agents[6].publish("lab", b"hello")).delivered(PATIENCE_S)
        await until(lambda: all(ear.heard == [b"hello"] for ear in mesh.ears[:4]), "all in the group hear it")
        await (await mesh.agents[6].publish("hall", b"too")).delivered(PATIENCE_S)
        await until(lambda: all(ear.heard == [b"hello", b"too"] for ear in mesh.ears[:4]), "and the other group")
        assert [ear.heard for ear in mesh.ears[4:]] == [[]] * (NODES - 4)
        await mesh.agents[5].join_group("lab")
        await (await mesh.agents[6].publish("lab", b"again")).delivered(PATIENCE_S)
        await until(lambda: mesh.ears[5].heard == [b"again"], "who has joined since hears it")


@pytest.mark.slow
@pytest.mark.usefixtures("every_mesh_is_wide")
@in_loop
async def test_a_publisher_that_restarts_is_heard_again_from_its_first_message_on(home: Path) -> None:
    async with wide_mesh(home, 5) as mesh:
        for agent in mesh.agents[:4]:
            await agent.join_group("lab")
        await (await mesh.agents[4].publish("lab", b"before")).delivered(PATIENCE_S)
        await mesh.all_hear(4, b"before")
        await mesh.nodes[4].leave_network()
        rest = mesh.nodes[:4]
        await until(lambda: all(heard_by(node) == [] for node in rest), "nobody hears it any more")
        for held in (mesh.nodes, mesh.ears, mesh.agents):
            held.pop()
        await mesh.grow(5)
        assert [heard_by(node) for node in rest] == [[]] * 4
        await (await mesh.agents[4].publish("lab", b"after")).delivered(PATIENCE_S)
        await mesh.all_hear(4, b"before", b"after")
