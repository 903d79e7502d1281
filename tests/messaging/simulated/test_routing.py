"""Requests by capability and queues of groups over the simulated network, under faults that a seed draws."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterator
from typing import Any

import pytest

from zmesh import AgentMessage, AgentNetwork, Capability, Choice, MessageFailed, NetworkError, PeerLost
from zmesh.messaging.groups.queues.sender import QueueSender
from zmesh.messaging.rpc.requester import Requester, RequestSettings
from zmesh.testing import Draw, Place, Simulation, direct
from zmesh.testing.scenario import draw_faults

WORKERS = ("w0", "w1", "w2")
WORK = Capability("work", Choice.LEAST_OUTSTANDING)
STORM = (
    Draw("pause", 1, (0.1, 5.0)),
    Draw("partition", 1, (0.1, 6.0)),
    Draw("disconnect", 2),
    Draw("clog", 1, (0.1, 2.0)),
    Draw("kill", 2, (0.1, 3.0)),
)
FOR_EVER_S = 1e6
STORM_S, CALM_S = 30.0, 45.0  # after which a session that was held for a node is given up


class World:
    """Three workers, one host that asks and publishes, and what has become of everything."""

    def __init__(self) -> None:
        self.ran: dict[bytes, list[str]] = {}  # on which hosts, by payload
        self.answered: list[bytes] = []
        self.handled: list[bytes] = []
        self.given_up: list[bytes] = []  # by a queue, of which nobody was left
        self.asked = 0
        self.failed_over = self.moved = 0

    async def work(self, place: Place) -> None:
        async def handle(message: AgentMessage) -> bytes:
            self.ran.setdefault(message.payload, []).append(place.name)
            await asyncio.sleep(0.1)
            return message.payload

        async with place.network as network:
            agent = await network.register_agent(1 + WORKERS.index(place.name), [WORK.name], handler=handle)
            await agent.join_group("jobs", queue="workers")
            await asyncio.sleep(FOR_EVER_S)

    async def ask(self, place: Place) -> None:
        async with place.network as network, asyncio.TaskGroup() as group:
            agent = await network.register_agent(9)
            while True:
                await asyncio.sleep(0.1)
                if len(network.registry.agents(WORK.name)) < 2:
                    continue  # the mesh has not met yet, or is cut to pieces
                self.asked += 1
                number = b"%d" % self.asked
                group.create_task(self.request(agent, b"once " + number, idempotent=False))
                group.create_task(self.request(agent, b"again " + number, idempotent=True))
                group.create_task(self.publish(agent, b"job " + number))
                self.take_statistics(network)

    async def request(self, agent: Any, payload: bytes, *, idempotent: bool) -> None:
        try:
            await agent.request(WORK, payload, idempotent=idempotent, timeout_s=10.0)
        except NetworkError:
            return
        self.answered.append(payload)

    async def publish(self, agent: Any, payload: bytes) -> None:
        try:
            await (await agent.publish("jobs", payload)).handled()
        except PeerLost, MessageFailed:
            self.given_up.append(payload)
        else:
            self.handled.append(payload)

    def take_statistics(self, network: AgentNetwork) -> None:
        statistics = network.statistics()
        self.failed_over = statistics.requests_failed_over + statistics.requests_hedged  # a lost node is late first
        self.moved = statistics.queued_moved

    def wrongs(self) -> Iterator[str]:
        """What must not be."""
        for payload, hosts in self.ran.items():
            if payload.startswith(b"once") and len(dict.fromkeys(hosts)) > 1:
                yield f"{payload!r} may run once and was given to {hosts}"
        if missing := [payload for payload in self.answered + self.handled if payload not in self.ran]:
            yield f"answered, and run by nobody: {missing[:5]}"
        if f"again {self.asked - 100}".encode() not in self.answered:
            yield "what was asked in the calm has no answer"
        jobs = [b"job %d" % number for number in range(1, self.asked - 100)]
        if lost := [job for job in jobs if job not in self.handled and job not in self.given_up]:
            yield f"of {len(lost)} jobs nobody knows what has become: {lost[:5]}"


async def storm(simulation: Simulation, world: World) -> None:
    for name in WORKERS:
        simulation.start(name, world.work)
    simulation.start("b", world.ask)
    await simulation.until(lambda: world.asked > 10, 30.0, "the mesh to meet")
    chance = simulation.world.random("workers")
    simulation.injector.schedule(draw_faults(STORM, WORKERS, simulation.world.now, STORM_S, 30.0, chance))
    await asyncio.sleep(STORM_S)
    simulation.heal()
    await asyncio.sleep(CALM_S)


def storms(seeds: int) -> Iterator[World]:
    for seed in range(seeds):
        world, simulation = World(), Simulation(seed)
        try:
            direct(simulation.world, storm(simulation, world))
        finally:
            simulation.close()
        yield world


@pytest.mark.slow
def test_what_may_run_once_is_given_to_one_and_the_rest_continues_elsewhere() -> None:
    worlds = list(storms(2))
    assert [wrong for world in worlds for wrong in world.wrongs()] == []
    assert sum(world.failed_over for world in worlds) > 0
    assert sum(world.moved for world in worlds) > 0


@pytest.mark.slow
def test_the_storm_finds_it_where_every_request_is_given_to_another(monkeypatch: pytest.MonkeyPatch) -> None:
    ask_any = Requester.ask_any

    def forgetful(
        self: Requester, to: Capability, data: bytes, _: RequestSettings, *rest: Any
    ) -> Awaitable[AgentMessage]:
        return ask_any(self, to, data, RequestSettings(idempotent=True), *rest)

    monkeypatch.setattr(Requester, "ask_any", forgetful)
    assert any("may run once" in wrong for world in storms(4) for wrong in world.wrongs())


@pytest.mark.slow
def test_the_storm_finds_it_where_a_queue_does_not_continue_with_another(monkeypatch: pytest.MonkeyPatch) -> None:
    def forgetful(self: QueueSender, node_id: str) -> None:
        return None

    monkeypatch.setattr(QueueSender, "node_died", forgetful)
    monkeypatch.setattr(QueueSender, "failed", lambda *_: None)
    monkeypatch.setattr(QueueSender, "on_outcomes", lambda *_: None)
    assert any("nobody knows" in wrong for world in storms(2) for wrong in world.wrongs())
