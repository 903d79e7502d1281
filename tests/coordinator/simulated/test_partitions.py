"""Partitions, as ``network.coordinator`` reports them: who is missing, since when, and who has the majority."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Coroutine

import pytest

import zmesh
from zmesh.node import peer_cache
from zmesh.node.peer_cache import SAVE_INTERVAL_S
from zmesh.testing import Place, Simulation, direct
from zmesh.testing.environment import node as planes
from zmesh.testing.simulation import program
from zmesh.testing.world import LivenessFailure

NODES = 5


class Mesh:
    """Nodes n0, n1 ..., and the partitions that each has reported."""

    def __init__(self, simulation: Simulation, count: int = NODES) -> None:
        self.simulation = simulation
        self.names = [f"n{number}" for number in range(count)]
        self.networks: dict[str, zmesh.AgentNetwork] = {}
        self.told: dict[str, list[zmesh.MeshStatus]] = {name: [] for name in self.names}
        self.leaving: dict[str, asyncio.Event] = {}
        for name in self.names:
            simulation.start(name, self._main)

    async def _main(self, place: Place) -> None:
        async with place.network as network:
            self.networks[place.name] = network
            leaving = self.leaving[place.name] = asyncio.Event()
            watching = asyncio.create_task(self._watch(place.name, network))
            if place.name == "n0":
                await network.state.strong("key").put(b"")
            await leaving.wait()
            watching.cancel()

    async def _watch(self, name: str, network: zmesh.AgentNetwork) -> None:
        async for status in network.coordinator.watch():
            self.told[name].append(status)

    async def settled(self) -> None:
        """Wait until three nodes hold the strong keys."""
        await asyncio.sleep(8.0)
        assert [self.missing(name) for name in self.names] == [[]] * len(self.names)
        assert all(self.status(name).has_majority for name in self.names)

    def status(self, name: str) -> zmesh.MeshStatus:
        return self.networks[name].coordinator.status()

    def missing(self, name: str) -> list[str]:
        return [node.node_id for node in self.status(name).missing]

    async def until_missing(self, expected: dict[str, list[str]], within_s: float = 10.0) -> None:
        await self.simulation.until(
            lambda: {name: self.missing(name) for name in expected} == expected, within_s, f"missing: {expected}"
        )


def run(scenario: Coroutine[None, None, None], simulation: Simulation) -> None:
    try:
        direct(simulation.world, scenario)
    finally:
        simulation.close()


def test_both_sides_of_a_partition_report_it_and_which_one_has_the_majority() -> None:
    simulation = Simulation(1)
    mesh = Mesh(simulation)

    async def scenario() -> None:
        await mesh.settled()
        few, many = ["n0", "n4"], ["n1", "n2", "n3"]
        cut_ms = simulation.host("n0").wall_ms
        simulation.cut(*few)
        await mesh.until_missing(dict.fromkeys(few, many) | dict.fromkeys(many, few))
        await asyncio.sleep(2.0)
        assert {name: mesh.status(name).has_majority for name in mesh.names} == {
            name: name in many for name in mesh.names
        }
        for name in mesh.names:
            status = mesh.status(name)
            assert not status.is_whole
            assert all(abs(node.since_ms - cut_ms) < 1000 for node in status.missing)
        assert [mesh.networks[name].statistics().is_in_minority for name in ("n0", "n1")] == [True, False]
        simulation.heal()
        await mesh.until_missing({name: [] for name in mesh.names})
        await simulation.until(lambda: all(mesh.status(name).has_majority for name in mesh.names), 5.0, "all agree")
        for name in mesh.names:
            cuts = [status.is_whole for status in mesh.told[name]]
            assert (cuts[0], False in cuts, cuts[-1]) == (True, True, True)

    run(scenario(), simulation)


def test_nodes_that_leave_or_end_or_lose_their_power_one_by_one_are_no_cut() -> None:
    simulation = Simulation(2)
    mesh = Mesh(simulation, 6)

    async def scenario() -> None:
        await mesh.settled()
        simulation.host("n5").call(lambda now: mesh.leaving["n5"].set())
        await asyncio.sleep(1.0)
        simulation.kill("n4")
        simulation.kill("n3")
        await asyncio.sleep(8.0)
        simulation.power_off("n2")
        await asyncio.sleep(20.0)
        assert [status.is_whole for name in ("n0", "n1") for status in mesh.told[name] if not status.is_whole] == []
        simulation.power_off("n1")
        await mesh.until_missing({"n0": ["n1"]})  # it hears nobody any more: its own link may be the one that is cut

    run(scenario(), simulation)


def test_a_machine_that_does_not_come_back_after_a_cut_is_dead() -> None:
    simulation = Simulation(3)
    mesh = Mesh(simulation)

    async def scenario() -> None:
        await mesh.settled()
        with simulation.partition("n3", "n4"):
            await mesh.until_missing({"n0": ["n3", "n4"]})
            simulation.power_off("n4")
        await mesh.until_missing({"n0": ["n4"]})
        await mesh.until_missing({"n0": []}, 20.0)

    run(scenario(), simulation)


# -- strong calls in a minority ----------------------------------------------------------------------------------------


def refused_after_s() -> float:
    """How long a strong write waits on a node that has started again in a minority."""
    simulation, refused = Simulation(4), list[float]()
    mesh = Mesh(simulation)

    async def write(place: Place) -> None:
        async with place.network as network:
            await network.registry.wait_for_nodes(2)
            began = simulation.world.now
            with pytest.raises(zmesh.MinorityPartition):
                await network.state.strong("key").put(b"")
            refused.append(simulation.world.now - began)

    async def scenario() -> None:
        await mesh.settled()
        simulation.cut("n3", "n4")
        await mesh.until_missing({"n4": ["n0", "n1", "n2"]})
        simulation.kill("n3")
        simulation.host("n3").program = program(write)
        simulation.start("n3")
        await simulation.until(lambda: refused, 20.0, "an answer")

    run(scenario(), simulation)
    return refused[0]


def test_a_node_that_starts_in_a_minority_is_refused_soon() -> None:
    assert refused_after_s() < 2.0


# -- cuts that last ----------------------------------------------------------------------------------------------------


def whole_again_after_s(monkeypatch: pytest.MonkeyPatch) -> float:
    """How long the halves of a mesh need to find each other, after they have forgotten each other.

    There is no multicast, and nobody was given an address.
    """
    monkeypatch.setattr(planes, "SEARCH_INTERVAL_S", 1e6)
    simulation, networks = Simulation(5), dict[str, zmesh.AgentNetwork]()
    names = ("n0", "n1", "n2", "n3")

    async def stay(place: Place) -> None:
        config = zmesh.NetworkConfig(mesh="simulated", timings=zmesh.Timings(forget_after_s=10.0))
        async with zmesh.AgentNetwork(config, place.planes) as network:
            networks[place.name] = network
            await asyncio.sleep(1e6)

    def are_seen(count: int) -> bool:
        return all(len(network.registry.records_up()) == count for network in networks.values())

    async def scenario() -> float:
        for name in names:
            simulation.start(name, stay)
        await asyncio.sleep(12.0)  # in which each remembers where the others are
        assert are_seen(4)
        with simulation.partition("n0", "n1"):
            await asyncio.sleep(45.0)
            assert are_seen(2)
            assert all(network.coordinator.status().is_whole for network in networks.values())
            for one, other in itertools.product(names[:2], names[2:]):  # as TCP gives them up after some seconds
                simulation.world.network.close(simulation.host(one), simulation.host(other))
        return await simulation.until(lambda: are_seen(4), 2 * SAVE_INTERVAL_S, "all see all")

    try:
        return direct(simulation.world, scenario())
    finally:
        simulation.close()


def test_halves_that_have_forgotten_each_other_find_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    assert whole_again_after_s(monkeypatch) < 2 * SAVE_INTERVAL_S


@pytest.mark.ablation
@pytest.mark.slow
def test_without_cached_addresses_the_halves_never_find_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_cache, "MAX_REMEMBERED", 0)
    with pytest.raises(LivenessFailure):
        whole_again_after_s(monkeypatch)
