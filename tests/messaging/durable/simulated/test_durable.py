"""Durable messages over the simulated network: journals on disks that fail, programs killed, machines without power."""

from __future__ import annotations

import asyncio

import pytest

import zmesh
from zmesh.testing import DiskFile, Draw, LivenessFailure, Place, Simulation, direct, program

STORM_S = 10.0
STORM = (
    Draw("kill", 1, (0.1, 2.0)),
    Draw("power_off", 1, (0.1, 2.0)),
    Draw("partition", 1, (0.1, 2.0)),
    Draw("disk_full", 1, (0.1, 2.0), (0.0, 1000.0)),
    Draw("disk_errors", 1, (0.1, 2.0), (0.05, 0.3)),
)


class Work:
    """Work items that one agent gives to another."""

    def __init__(self) -> None:
        self.given = 0
        self.stored: list[int] = []
        self.done: list[int] = []
        self.errors: list[zmesh.NetworkError] = []

    async def give(self, place: Place) -> None:
        async with place.network as network:
            agent = await network.register_agent(1)
            while True:
                self.given += 1
                number = self.given
                try:
                    await agent.send(2, b"%d" % number, durable=True)
                    self.stored.append(number)
                except zmesh.JournalError as error:
                    self.errors.append(error)
                await asyncio.sleep(0.05)

    async def do(self, place: Place) -> None:
        async with place.network as network:
            await network.register_agent(2, handler=lambda message: self.done.append(int(message.payload)))
            await asyncio.Event().wait()


async def storm(simulation: Simulation, work: Work) -> None:
    simulation.start("giver", work.give)
    simulation.start("doer", work.do)
    simulation.chaos(STORM, STORM_S, faults_per_minute=60.0)
    await asyncio.sleep(STORM_S)
    simulation.heal()
    stored = set(work.stored)
    await simulation.until(lambda: stored <= set(work.done), 60.0, "all that was stored is done")


def run(seed: int) -> tuple[Work, str]:
    """What became of the work in a storm, and the trace."""
    simulation, work = Simulation(seed), Work()
    try:
        direct(simulation.world, storm(simulation, work))
        return work, simulation.world.trace.digest()
    finally:
        simulation.close()


@pytest.mark.slow
def test_what_was_stored_is_done_whatever_fails() -> None:
    works = [run(seed)[0] for seed in range(3)]
    assert all(work.stored for work in works)
    assert any("simulated disk" in str(error) for work in works for error in work.errors)


@pytest.mark.ablation
@pytest.mark.slow
def test_without_syncs_a_power_off_loses_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DiskFile, "sync", lambda file: None)
    with pytest.raises(LivenessFailure, match="all that was stored is done"):
        run(0)


@pytest.mark.slow
def test_the_seed_decides_it_all() -> None:
    (first, trace), (second, again) = run(3), run(3)
    assert (first.stored, first.done, trace) == (second.stored, second.done, again)


def test_dead_letters_are_kept_without_power_and_can_be_replayed() -> None:
    done: list[bytes] = []
    found: list[zmesh.DeadLetter] = []

    def fail(message: zmesh.AgentMessage) -> None:
        raise ValueError("not today")

    async def try_once(place: Place) -> None:
        config = zmesh.NetworkConfig(mesh="simulated", durable_attempts=1)
        async with zmesh.AgentNetwork(config, place.planes) as network:
            agent = await network.register_agent(1, handler=fail)
            await agent.send(1, b"x", durable=True)
            await asyncio.Event().wait()

    async def try_again(place: Place) -> None:
        async with place.network as network:
            found.extend(await network.dead_letters())
            await network.register_agent(1, handler=lambda message: done.append(message.payload))
            await network.replay_dead_letters([letter.letter for letter in found])
            await asyncio.Event().wait()

    async def scenario(simulation: Simulation) -> None:
        host = simulation.start("node", try_once)
        await asyncio.sleep(2.0)
        simulation.power_off("node")
        host.program = program(try_again)
        simulation.restart("node")
        await simulation.until(lambda: done, 10.0)

    simulation = Simulation(0)
    try:
        direct(simulation.world, scenario(simulation))
    finally:
        simulation.close()
    assert (done, ["not today" in letter.error for letter in found]) == ([b"x"], [True])


def test_a_client_has_no_disk() -> None:
    async def send(place: Place) -> None:
        config = zmesh.NetworkConfig(mesh="simulated", client=True)
        async with zmesh.AgentNetwork(config, place.planes) as network:
            agent = await network.register_agent(1)
            with pytest.raises(zmesh.JournalError, match="need a data directory"):
                await agent.send(2, b"x", durable=True)

    simulation = Simulation(0)
    simulation.start("client", send)
    simulation.world.run_for(5.0)
    simulation.close()
