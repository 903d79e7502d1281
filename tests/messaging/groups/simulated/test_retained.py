"""Late joiners over the simulated network: what is retained first, then what is live, without a gap, under faults."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from itertools import count, pairwise

import pytest

from zmesh import AgentMessage, MissedMessages, Retention
from zmesh.messaging.groups.peer_subscription import RetainedReplay
from zmesh.testing import Draw, Place, Simulation, direct

NAMES = ("rooms.hall", "rooms.roof")
FOR_EVER_S = 1e6
STORM_S = 40.0
STORM = (  # shorter than 10 s, after which a publisher that does not answer is taken to retain nothing
    Draw("pause", 1, (0.1, 2.0)),
    Draw("partition", 1, (0.1, 2.0)),
    Draw("disconnect", 2),
    Draw("clog", 1, (0.1, 2.0)),
)


class Ear:
    """One run of a joiner: what it has heard of each name, of each run of the publisher."""

    def __init__(self) -> None:
        self.heard: dict[tuple[str | None, int], list[tuple[int, bool]]] = {}  # numbers, and whether they were retained
        self.missed = 0

    def hear(self, message: AgentMessage) -> None:
        run, number = (int(part) for part in message.payload.split())
        self.heard.setdefault((message.group, run), []).append((number, message.retained))

    def miss(self, missed: MissedMessages) -> None:
        self.missed += missed.count

    def wrongs(self) -> Iterator[str]:
        """What must not be."""
        holes = 0
        for source, heard in self.heard.items():
            numbers, kinds = [number for number, _ in heard], [is_retained for _, is_retained in heard]
            holes += numbers[-1] - numbers[0] + 1 - len(numbers)
            if any(after <= before for before, after in pairwise(numbers)):
                yield f"{source}: twice, or out of order: {heard[:20]}"
            if kinds != sorted(kinds, reverse=True):
                yield f"{source}: what is retained does not come first: {heard[:20]}"
            if numbers[0] and not kinds[0]:
                yield f"{source}: it begins with number {numbers[0]}, live, and nothing retained"
        if holes != self.missed:
            yield f"{holes} are missing, and it was told of {self.missed}"


async def publish(place: Place, pause_s: float, retention: Retention | None) -> None:
    run = int(place.random("run").random() * 1e9)
    async with place.network as network:
        network.retain("rooms.>", retention)
        agent = await network.register_agent(1)
        for number in count():
            for name in NAMES:
                await agent.publish(name, b"%d %d" % (run, number))
            await asyncio.sleep(pause_s)


async def join(place: Place, group: str, ears: list[Ear]) -> None:
    ear = Ear()
    ears.append(ear)
    async with place.network as network:
        agent = await network.register_agent(ord(place.name), handler=ear.hear)
        agent.on_missed(ear.miss)
        await agent.join_group(group, last_values=True)  # which it does before it has found the publisher
        await asyncio.sleep(FOR_EVER_S)


def meet(
    seed: int, pause_s: float, retention: Retention | None, *, for_s: float = 3.0, storm_s: float = 0.0
) -> list[Ear]:
    """What the joiners of a name and of a pattern have heard, who come at a time that the seed decides."""
    ears: list[Ear] = []

    async def scenario(simulation: Simulation) -> None:
        simulation.start("p", partial(publish, pause_s=pause_s, retention=retention))
        await asyncio.sleep(3.0 + simulation.world.random("joining").random())
        for name, group in (("a", NAMES[0]), ("b", "rooms.*")):
            simulation.start(name, partial(join, group=group, ears=ears))
        if storm_s:
            simulation.chaos(STORM, storm_s, faults_per_minute=10.0)
            await asyncio.sleep(storm_s / 2)
            simulation.restart("p")
            await asyncio.sleep(storm_s / 2 + 5.0)
            simulation.heal()
        await asyncio.sleep(for_s)

    simulation = Simulation(seed)
    try:
        direct(simulation.world, scenario(simulation))
    finally:
        simulation.close()
    assert all(ear.heard for ear in ears[-2:])
    return ears


def wrongs_of(ears: list[Ear]) -> list[str]:
    return [wrong for ear in ears for wrong in ear.wrongs()]


@pytest.mark.parametrize("pause_s", [0.01, 0.5])
def test_who_finds_its_publisher_later_has_what_is_retained_first(pause_s: float) -> None:
    for seed in range(2):
        ears = meet(seed, pause_s, Retention(last=1))
        assert wrongs_of(ears) == [], f"seed {seed}"
        assert all(heard[0][1] for ear in ears for heard in ear.heard.values()), f"seed {seed}"


def test_what_took_the_place_of_what_was_retained_would_come_as_if_it_were_new(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(RetainedReplay, "retained_until", 0)
    assert any("nothing retained" in wrong for seed in range(10) for wrong in wrongs_of(meet(seed, 0.5, Retention())))


def test_of_a_publisher_that_retains_nothing_all_is_live() -> None:
    for ear in meet(0, 0.05, None):
        assert not any(is_retained for heard in ear.heard.values() for _, is_retained in heard)


@pytest.mark.slow
def test_under_faults_too_each_comes_once_and_in_order_or_is_told_as_missed() -> None:
    for seed in range(2):
        assert wrongs_of(meet(seed, 0.1, Retention(last=3), storm_s=STORM_S)) == [], f"seed {seed}"
