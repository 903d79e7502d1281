"""Streams over the simulated network, under faults: each item once and in order, whoever tells the rest."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

import zmesh
from zmesh.messaging.protocol.streams import StreamSink
from zmesh.testing import Draw, Place, Simulation, direct

TELLERS = ("t0", "t1")
TELL = zmesh.Capability("tell")
COUNT = 100  # items of a stream, which take a second
FOR_EVER_S = 1e6
STORM_S = 30.0
STORM = (
    Draw("pause", 1, (0.1, 3.0)),
    Draw("partition", 1, (0.1, 4.0)),
    Draw("disconnect", 2),
    Draw("clog", 1, (0.1, 2.0)),
)


@zmesh.resumable
async def count(message: zmesh.AgentMessage) -> AsyncIterator[bytes]:
    for number in range(message.offset, COUNT):
        await asyncio.sleep(0.01)
        yield b"%d" % number


async def tell(place: Place) -> None:
    async with place.network as network:
        await network.register_agent(1 + TELLERS.index(place.name), [TELL.name], handler=count)
        await asyncio.sleep(FOR_EVER_S)


async def listen(place: Place, heard: list[list[int]]) -> None:
    """One stream after the other."""
    async with place.network as network:
        agent = await network.register_agent(9)
        await network.registry.wait_for_agent(1, 30.0)
        while True:
            items: list[int] = []
            heard.append(items)
            async for item in agent.stream(TELL, resume=True, idle_timeout_s=60.0):
                items.append(int(item))


def streams_of(seed: int) -> list[list[int]]:
    """What is heard while one teller after the other is killed, and other things go wrong; the last may continue."""
    heard: list[list[int]] = []

    async def scenario(simulation: Simulation) -> None:
        for name in TELLERS:
            simulation.start(name, tell)
        simulation.start("l", lambda place: listen(place, heard))
        await simulation.until(lambda: heard and heard[0], 30.0, "the first item")
        simulation.chaos(STORM, STORM_S, faults_per_minute=10.0)
        for number in range(6):
            await asyncio.sleep(STORM_S / 6)
            simulation.restart(TELLERS[number % 2])
        simulation.heal()
        ended = len(heard)
        await simulation.until(lambda: len(heard) > ended + 1, 90.0, "two ends of streams in the calm")

    simulation = Simulation(seed)
    try:
        direct(simulation.world, scenario(simulation))
    finally:
        simulation.close()
    return heard


@pytest.mark.slow
def test_each_item_comes_once_and_in_order_whoever_is_killed() -> None:
    for seed in range(3):
        *ended, last = streams_of(seed)
        assert all(items == list(range(COUNT)) for items in ended), f"seed {seed}"
        assert last == list(range(len(last)))


@pytest.mark.ablation
@pytest.mark.slow
def test_without_the_offset_items_would_come_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StreamSink, "offset", property(lambda self: 0, lambda self, value: None), raising=False)
    assert any(items != list(range(len(items))) for items in streams_of(0))
