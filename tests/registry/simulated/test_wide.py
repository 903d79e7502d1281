"""``AgentNetwork`` in a simulated mesh of more members than a node should be connected to."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable

import pytest

from tests.support.real_meshes import node_of
from zmesh import Agent, AgentMessage, AgentNetwork, Receipt
from zmesh.base.config import PRESETS, MembershipSettings, Preset
from zmesh.messaging.groups.interests.connections import FEW_MEMBERS
from zmesh.testing import GroupsSnapshot, Place, Simulation, direct, inspect_node

NODES = 12


class Mesh:
    """Node ``n1``, ``n2``, ... each with the agent of its number, and what that has heard."""

    def __init__(self, simulation: Simulation, count: int = NODES) -> None:
        self.simulation = simulation
        self.networks: dict[int, AgentNetwork] = {}
        self.agents: dict[int, Agent] = {}
        self.work: dict[int, list[Callable[[Agent], Awaitable[None]]]] = {}
        self.heard: dict[int, list[bytes]] = {}
        self.count = 0
        self.grow(count)

    def grow(self, count: int) -> None:
        """Start more nodes, up to so many."""
        for number in range(self.count + 1, count + 1):
            self.simulation.start(f"n{number}", lambda place, n=number: self.main(place, n))
        self.count = count

    async def main(self, place: Place, number: int, *, client: bool = False) -> None:
        heard: list[bytes] = []
        self.heard[number] = heard
        self.work[number] = []

        def hear(message: AgentMessage) -> None:
            heard.append(message.payload)

        async with AgentNetwork(place.network.config.with_changes(client=client), place.planes) as network:
            self.networks[number] = network
            self.agents[number] = await network.register_agent(number, handler=hear)
            while True:
                await asyncio.sleep(0.01)
                while self.work[number]:
                    await self.work[number].pop(0)(self.agents[number])

    async def do(self, number: int, work: Callable[[Agent], Awaitable[None]]) -> None:
        """Have a node do something, on its own loop; returns when it is done."""
        done: list[bool] = []

        async def works(agent: Agent) -> None:
            await work(agent)
            done.append(True)

        self.work[number].append(works)
        await self.simulation.until(lambda: done, 30.0, f"n{number} has done its work")

    async def complete(self) -> None:
        def is_complete() -> bool:
            networks = self.networks.values()
            return len(networks) == self.count and all(
                network.registry.agent(number) for network in networks for number in range(1, self.count + 1)
            )

        await self.simulation.until(is_complete, 60.0, "all see all")

    def groups(self, number: int) -> GroupsSnapshot:
        groups = inspect_node(self.networks[number]).groups
        assert groups is not None
        return groups

    def lost(self) -> int:
        """Broadcasts that anybody has counted as lost."""
        return sum(network.statistics().lost_topic_gap for network in self.networks.values())

    async def all_have_heard(self, payloads: list[bytes], numbers: Iterable[int], by: int) -> None:
        """All these, but for who has said it, have heard exactly that."""
        others = [number for number in numbers if number != by]
        await self.simulation.until(
            lambda: all(len(self.heard[number]) >= len(payloads) for number in others), 60.0, "all have heard all"
        )
        assert [self.heard[number] for number in others] == [payloads] * len(others)


async def delivered(sending: Awaitable[Receipt]) -> None:
    await (await sending).delivered(10.0)


def run(seed: int, director: Callable[[Simulation], Coroutine[None, None, None]]) -> None:
    simulation = Simulation(seed)
    try:
        direct(simulation.world, director(simulation))
    finally:
        simulation.close()


@pytest.mark.slow
def test_an_idle_node_is_subscribed_to_nobody_and_a_broadcast_comes_over_its_neighbours(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(PRESETS, "lan", Preset(membership=MembershipSettings(near_size=1)))

    async def director(simulation: Simulation) -> None:
        mesh = Mesh(simulation)
        await mesh.complete()
        await asyncio.sleep(20.0)
        assert [mesh.groups(number).subscribed_to for number in range(1, NODES + 1)] == [{}] * NODES
        await mesh.do(5, lambda agent: delivered(agent.broadcast(b"to all")))
        await mesh.all_have_heard([b"to all"], range(1, NODES + 1), 5)
        await mesh.do(5, lambda agent: delivered(agent.publish("nobody is in it", b"to nobody")))
        now = [mesh.groups(number).subscribed_to for number in range(1, NODES + 1)]
        assert now == [{}] * NODES, "who is in no group"

    run(0, director)


async def join(mesh: Mesh, number: int, *, client: bool = False) -> None:
    mesh.simulation.start(f"n{number}", lambda place: mesh.main(place, number, client=client))
    mesh.count = number
    await mesh.complete()


@pytest.mark.usefixtures("single_ring")
def test_trees_are_built_for_the_first_broadcast_which_all_members_get_and_no_later_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(PRESETS, "lan", Preset(membership=MembershipSettings(near_size=1)))

    async def director(simulation: Simulation) -> None:
        mesh = Mesh(simulation, 6)
        await mesh.complete()
        assert not any(inspect_node(network).links for network in mesh.networks.values())
        await join(mesh, 7, client=True)
        await asyncio.sleep(1.0)
        assert sum(bool(mesh.groups(number).tree_neighbours) for number in range(1, 7)) <= 2, "those of the client"
        await mesh.do(5, lambda agent: delivered(agent.broadcast(b"first")))
        await mesh.all_have_heard([b"first"], range(1, 8), 5)
        await join(mesh, 8)
        await simulation.until(lambda: mesh.groups(8).tree_neighbours, 5.0, "it is greeted")
        await mesh.do(5, lambda agent: delivered(agent.broadcast(b"second")))
        await mesh.all_have_heard([b"second"], [8], 5)
        assert mesh.lost() == 0

    run(0, director)


MANY = 40
MOST_NEIGHBOURS = 16  # eight walks, and those whose walks end here


@pytest.mark.slow
def test_forty_nodes_hear_each_other_over_a_few_connections_each() -> None:
    async def director(simulation: Simulation) -> None:
        mesh = Mesh(simulation, MANY)
        await mesh.complete()
        for payload in (b"first", b"second"):
            for number in (1, 20, 40):
                await mesh.do(number, lambda agent, p=payload: delivered(agent.broadcast(p)))
        everybody = range(1, MANY + 1)
        await simulation.until(
            lambda: all(len(mesh.heard[n]) == (4 if n in (1, 20, 40) else 6) for n in everybody), 30.0, "all hear"
        )
        assert max(len(mesh.groups(number).tree_neighbours) for number in everybody) <= MOST_NEIGHBOURS
        assert mesh.lost() == 0

    run(1, director)


@pytest.mark.slow
def test_relays_that_are_killed_lose_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(PRESETS, "lan", Preset(membership=MembershipSettings(near_size=4)))

    async def director(simulation: Simulation) -> None:
        mesh = Mesh(simulation, 16)
        await mesh.complete()
        await mesh.do(1, lambda agent: delivered(agent.broadcast(b"the tree grows")))
        await asyncio.sleep(1.0)
        sent = [b"the tree grows"]
        for number in range(30):
            sent.append(b"%d" % number)
            await mesh.do(1, lambda agent: delivered(agent.broadcast(sent[-1])))
            if number % 10 == 5:
                victim = next(
                    name for name in mesh.groups(1).tree_neighbours if simulation.world.hosts[name].process is not None
                )
                simulation.world.hosts[victim].kill()
        alive = [n for n in range(1, 17) if simulation.world.hosts[f"n{n}"].process is not None]
        assert len(alive) == 13
        await mesh.all_have_heard(sent, alive, 1)
        assert mesh.lost() == 0

    run(0, director)


@pytest.mark.slow
def test_a_mesh_that_grows_past_its_near_size_and_back_loses_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(PRESETS, "lan", Preset(membership=MembershipSettings(near_size=8)))

    async def director(simulation: Simulation) -> None:
        mesh = Mesh(simulation, 8)
        await mesh.complete()
        sent: list[bytes] = []
        is_talking = [True]

        async def talk(agent: Agent) -> None:
            while is_talking[0]:
                sent.append(b"%d" % len(sent))
                await agent.broadcast(sent[-1])
                await asyncio.sleep(0.05)

        talking = asyncio.ensure_future(mesh.do(3, talk))

        def in_trees() -> list[bool]:
            return [bool(mesh.groups(number).tree_neighbours) for number in range(1, 9)]

        await simulation.until(lambda: len(sent) > 10, 10.0, "it talks")
        assert not any(in_trees())
        mesh.grow(9)
        await simulation.until(lambda: all(in_trees()), 30.0, "all see that it is wide")
        so_far = len(sent)
        await simulation.until(lambda: len(sent) > so_far + 40, 30.0, "it talks on")
        simulation.world.hosts["n9"].kill()
        await simulation.until(lambda: not any(in_trees()), 60.0, "all see that it is near")
        so_far = len(sent)
        await simulation.until(lambda: len(sent) > so_far + 40, 30.0, "it still talks")
        is_talking[0] = False
        await talking
        await mesh.all_have_heard(sent, range(1, 9), 3)
        assert mesh.lost() == 0

    run(1, director)


def costs_of_a_join(count: int) -> tuple[float, float]:
    """The control frames and the links of the mean node, until all of so many that start at once know every agent."""
    costs: list[float] = []

    async def director(simulation: Simulation) -> None:
        mesh = Mesh(simulation, count)
        await mesh.complete()
        networks = mesh.networks.values()
        costs.append(sum(node_of(network).control.statistics().frames_sent for network in networks) / count)
        costs.append(sum(len(inspect_node(network).links) for network in networks) / count)
        assert not any(mesh.groups(number).subscribed_to for number in range(2, count + 1))

    run(0, director)
    return costs[0], costs[1]


@pytest.mark.slow
def test_a_join_costs_a_node_no_links_and_its_frames_grow_slower_than_the_mesh(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(PRESETS, "lan", Preset(membership=MembershipSettings(near_size=1)))
    (frames, links) = costs_of_a_join(16)
    (more_frames, more_links) = costs_of_a_join(32)
    assert links == more_links == 0
    assert more_frames < 2 * frames < 260


def test_among_many_only_a_node_that_publishes_is_subscribed_to_and_its_first_message_is_heard() -> None:
    async def director(simulation: Simulation) -> None:
        mesh = Mesh(simulation, FEW_MEMBERS)
        await mesh.complete()
        last = FEW_MEMBERS + 1
        await join(mesh, last)
        await mesh.do(last, lambda agent: agent.join_group("news"))
        assert mesh.groups(last).subscribed_to == {}
        await mesh.do(5, lambda agent: delivered(agent.publish("news", b"first")))
        await mesh.all_have_heard([b"first"], [last], 5)
        assert list(mesh.groups(last).subscribed_to) == ["n5"]

    run(0, director)
