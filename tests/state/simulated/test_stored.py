"""When a write is on the disk, though that is slow, or fails at first: real nodes on simulated disks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import aclosing
from functools import partial
from typing import Any

import pytest

import zmesh
from zmesh.errors import JournalError
from zmesh.state.protocol.anti_entropy.copies import AntiEntropySettings
from zmesh.state.protocol.anti_entropy.machine import AntiEntropy
from zmesh.state.protocol.crdt import shard_of
from zmesh.state.protocol.placement import EpochPlanner
from zmesh.state.weak import store as weak_store
from zmesh.testing import Place, Simulation, direct, inspect_node
from zmesh.testing.storage.shards import SimulatedShardsDisk

HERE = "a"
ELSEWHERE = next(key for key in "bcdefgh" if shard_of(key) != shard_of("a"))  # two shards
FOR_EVER_S = 1e6


def run(scenario: Callable[[Simulation], Coroutine[Any, Any, object]], seed: int = 0) -> None:
    simulation = Simulation(seed)
    try:
        direct(simulation.world, scenario(simulation))
    finally:
        simulation.close()


async def counted(network: zmesh.AgentNetwork) -> tuple[int, int]:
    return await network.state.counter(HERE).value(), await network.state.counter(ELSEWHERE).value()


def test_flushed_waits_for_what_was_written_while_the_disk_was_busy() -> None:
    for seed in range(20):
        found: list[tuple[int, int]] = []

        async def main(place: Place, found: list[tuple[int, int]] = found) -> None:
            async with place.network as network:
                if found:
                    found.append(await counted(network))
                    return
                await network.state.counter(HERE).add()
                await asyncio.sleep(0.003)  # its commit has begun
                await network.state.counter(HERE).add()
                await network.state.counter(ELSEWHERE).add()
                await network.state.flushed()
                found.append((2, 1))
                await asyncio.sleep(FOR_EVER_S)

        async def scenario(simulation: Simulation, main: Any = main, found: Any = found) -> None:
            simulation.start("n0", main)
            await simulation.until(lambda: found, 20.0, "it is flushed")
            simulation.host("n0").power_off()
            simulation.host("n0").start_again()
            await simulation.until(lambda: len(found) > 1, 20.0, "it is there again")

        run(scenario, seed)
        assert found == [(2, 1), (2, 1)], f"seed {seed}"


def test_a_commit_that_failed_is_tried_again_without_another_write() -> None:
    events: list[str] = []

    async def main(place: Place) -> None:
        async with place.network as network:
            await network.state.counter(HERE).add()
            await network.state.flushed()
            events.append("disk fails")
            await asyncio.sleep(0.1)
            await network.state.counter(HERE).add()
            await network.state.flushed()
            events.append("flushed")
            await asyncio.sleep(FOR_EVER_S)

    async def scenario(simulation: Simulation) -> None:
        disk = simulation.start("n0", main).disk
        await simulation.until(lambda: events, 20.0, "the first write")
        disk.conditions.sync_error = 1.0
        await asyncio.sleep(0.2)
        assert events == ["disk fails"]
        disk.conditions.sync_error = 0.0
        await simulation.until(lambda: events[-1] == "flushed", 20.0, "the second write")

    run(scenario)


def test_a_node_can_leave_though_its_disk_takes_nothing() -> None:
    events: list[str] = []

    async def main(place: Place) -> None:
        async with place.network as network:
            await network.state.counter(HERE).add()
            await network.state.flushed()
            events.append("disk fails")
            await asyncio.sleep(0.1)
            await network.state.counter(HERE).add()
            flushing = asyncio.create_task(network.state.flushed())
        events.append("left")
        with pytest.raises(zmesh.NetworkError):
            await flushing
        events.append("told")

    async def scenario(simulation: Simulation) -> None:
        disk = simulation.start("n0", main).disk
        await simulation.until(lambda: events, 20.0, "the first write")
        disk.conditions.sync_error = 1.0
        await simulation.until(lambda: events[-1] == "told", 20.0, "it has left")

    run(scenario)


def test_what_a_client_has_flushed_outlives_it_and_the_node_that_was_to_hold_it() -> None:
    """The epoch names n0 alone, which falls silent while the client waits; then the client dies."""
    events: list[str] = []
    found: list[int] = []

    async def hold(place: Place) -> None:
        async with place.network as network:
            await network.state.put("agreed", b"", consistency=zmesh.ConsistencyLevel.QUORUM, timeout_s=20.0)
            events.append("agreed")
            await asyncio.sleep(FOR_EVER_S)

    async def stay(place: Place) -> None:
        async with place.network as network:
            await is_dead.wait()
            found.append(await network.state.counter(HERE).value())
            await asyncio.sleep(FOR_EVER_S)

    async def write(place: Place) -> None:
        settings: Any = {"mesh": "simulated", "node_id": place.name, "home": "/simulated", "client": True}
        async with zmesh.AgentNetwork(zmesh.NetworkConfig(**settings), place.planes) as network:
            await network.registry.wait_for_nodes(3, 20.0)
            await network.state.counter(HERE).add()
            await network.state.flushed()
            events.append("first")
            await is_silent.wait()
            await network.state.counter(HERE).add()
            await network.state.flushed()
            events.append("second")
            await asyncio.sleep(FOR_EVER_S)

    async def scenario(simulation: Simulation) -> None:
        simulation.start("n0", hold)
        await simulation.until(lambda: "agreed" in events, 20.0, "there is an epoch")
        simulation.start("n1", stay)
        simulation.start("n2", write)
        await simulation.until(lambda: "first" in events, 20.0, "the first write")
        simulation.cut("n0")
        simulation.host("n2").call(lambda now: is_silent.set())
        await simulation.until(lambda: "second" in events, 20.0, "the second write")
        simulation.kill("n2")
        simulation.host("n1").call(lambda now: is_dead.set())
        await simulation.until(lambda: found, 20.0, "what is left")

    for seed in range(5):
        events.clear()
        found.clear()
        is_silent = asyncio.Event()
        is_dead = asyncio.Event()
        run(scenario, seed)
        assert found == [2], f"seed {seed}"


@pytest.mark.parametrize("is_leaving", [False, True])
def test_what_a_client_writes_is_not_lost_where_the_only_node_is_silent_for_a_moment(is_leaving: bool) -> None:
    events: list[str] = []
    found: list[int] = []
    is_silent = asyncio.Event()
    is_over = asyncio.Event()

    async def stay(place: Place) -> None:
        async with place.network as network:
            await is_over.wait()
            found.append(await network.state.counter(HERE).value())
            await asyncio.sleep(FOR_EVER_S)

    async def is_suspected(network: zmesh.AgentNetwork) -> None:
        async for event in network.registry.watch():
            if event.kind is zmesh.RegistryEventKind.NODE_SUSPECTED:
                return

    async def write(place: Place) -> None:
        settings: Any = {"mesh": "simulated", "node_id": place.name, "home": "/simulated", "client": True}
        async with zmesh.AgentNetwork(zmesh.NetworkConfig(**settings), place.planes) as network:
            await network.registry.wait_for_nodes(2, 20.0)
            await network.state.counter(HERE).add()
            events.append("written")
            await is_silent.wait()
            await is_suspected(network)
            await asyncio.sleep(0.2)  # nothing is sent to it any more
            await network.state.counter(HERE).add()
            events.append("suspected")
            if not is_leaving:
                await network.state.flushed()
        events.append("left")

    async def scenario(simulation: Simulation) -> None:
        simulation.start("n0", stay)
        simulation.start("n1", write)
        await simulation.until(lambda: events, 20.0, "the first write")
        simulation.pause("n0")
        simulation.host("n1").call(lambda now: is_silent.set())
        await simulation.until(lambda: "suspected" in events, 20.0, "the silence")
        await asyncio.sleep(0.1)
        simulation.resume("n0")
        await simulation.until(lambda: "left" in events, 20.0, "the end")
        simulation.host("n0").call(lambda now: is_over.set())
        await simulation.until(lambda: found, 20.0, "what is there")

    run(scenario)
    assert found == [2]


@pytest.mark.parametrize("watch", [lambda state: state.counter(HERE).watch(), lambda state: state.watch()])
def test_a_copy_that_nobody_watches_any_more_is_dropped_for_good(
    watch: Callable[[Any], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """All have agreed that n0 holds it. The disk of n1 fails once, when the copy is to be deleted."""
    monkeypatch.setattr(EpochPlanner, "next_epoch", lambda *_: None)  # which would have n1 hold everything too
    monkeypatch.setattr(weak_store, "IDLE_S", 1.0)
    monkeypatch.setattr(weak_store, "AntiEntropy", partial(AntiEntropy, settings=AntiEntropySettings(linger_s=1.0)))
    store = SimulatedShardsDisk.store
    failures = []

    def fail_once(disk: SimulatedShardsDisk, commits: Any, dropped: Any, told: Any) -> None:
        if dropped and not failures:
            failures.append(dropped)
            told(JournalError("once"))
        else:
            store(disk, commits, dropped, told)

    monkeypatch.setattr(SimulatedShardsDisk, "store", fail_once)
    restore = AntiEntropy.restore
    restored = list[tuple[int, ...]]()

    def note(machine: AntiEntropy, shards: Any, last_counters: Any) -> None:
        restored.append(tuple(shards))
        restore(machine, shards, last_counters)

    monkeypatch.setattr(AntiEntropy, "restore", note)
    events: list[str] = []
    copies: list[tuple[int, ...]] = []
    networks: list[zmesh.AgentNetwork] = []  # that is not watched any more

    def shards_of(network: zmesh.AgentNetwork) -> tuple[int, ...]:
        state = inspect_node(network).state
        assert state is not None
        return state.shards

    async def hold(place: Place) -> None:
        async with place.network as network:
            await network.state.put(HERE, b"", consistency=zmesh.ConsistencyLevel.QUORUM, timeout_s=20.0)
            events.append("agreed")
            await asyncio.sleep(FOR_EVER_S)

    async def look(place: Place) -> None:
        async with place.network as network:
            if not copies:
                async with aclosing(watch(network.state)) as values:
                    await anext(values)
                    await asyncio.sleep(10.0)
                    copies.append(shards_of(network))
                networks.append(network)
                await asyncio.sleep(FOR_EVER_S)
            await network.state.flushed()
            copies.append(restored[-1])

    async def scenario(simulation: Simulation) -> None:
        simulation.start("n0", hold)
        await simulation.until(lambda: "agreed" in events, 20.0, "there is an epoch")
        simulation.start("n1", look)
        await simulation.until(lambda: networks and not shards_of(networks[0]), 60.0, "nobody needs it")
        await asyncio.sleep(1.0)
        simulation.host("n1").power_off()
        simulation.host("n1").start_again()
        await simulation.until(lambda: len(copies) > 1, 20.0, "it is there again")

    run(scenario)
    watched, stored = copies
    assert shard_of(HERE) in watched
    assert failures
    assert stored == ()
