"""Durable messages to groups, their queues and capabilities, over the simulated network: whoever is killed or away."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable

import pytest

import zmesh
from zmesh.messaging.durable.outbox.shipping import Shipper
from zmesh.messaging.durable.storage.members import MemberTable
from zmesh.messaging.protocol.durable.receiver import DurableReceiver
from zmesh.testing import Draw, LivenessFailure, Place, Simulation, direct

GROUP, QUEUE = "jobs", "workers"
WORKERS = ("w11", "w12", "w13")
PUBLISHER = 1
Join = Callable[[zmesh.Agent], Awaitable[None]]


async def join_queue(agent: zmesh.Agent) -> None:
    await agent.join_group(GROUP, queue=QUEUE)


async def join_plainly(agent: zmesh.Agent) -> None:
    await agent.join_group(GROUP)


async def join_nothing(agent: zmesh.Agent) -> None:
    """It has a capability."""


class Work:
    """A publisher and three workers, each with an agent: what they were given, and what they have done."""

    def __init__(self, seed: int, join: Join = join_queue, pause_s: float = 0.0) -> None:
        self.simulation = Simulation(seed)
        self.join = join
        self.pause_s = pause_s  # that a handler takes
        self.stored: list[int] = []
        self.done: Counter[tuple[str, int]] = Counter()  # by worker and work item: effects
        self.wanted = self.given = 0  # how many work items the publisher shall give, and has begun with
        self.to: zmesh.Capability | None = None  # in place of the group
        self.handled = 0  # the receipts that said so
        self.is_publishing = False
        self.ids: set[str] | None = None  # of messages that have had their effect
        self.joined: dict[str, None] = {}

    async def work(self, place: Place) -> None:
        number = int(place.name[1:])

        async def handle(message: zmesh.AgentMessage) -> None:
            if self.pause_s:
                await asyncio.sleep(self.pause_s)
            if self.ids is None or message.message_id not in self.ids:
                self.done[place.name, int(message.payload)] += 1
            if self.ids is not None:
                self.ids.add(message.message_id)

        async with place.network as network:
            agent = await network.register_agent(number, ["work"], handler=handle)
            await self.join(agent)
            self.joined[place.name] = None
            await asyncio.Event().wait()

    async def publish(self, place: Place) -> None:
        async with place.network as network:
            agent = await network.register_agent(PUBLISHER)
            self.is_publishing = True
            while True:
                first = self.given
                self.given = self.wanted
                giving = (self.give_one(agent, job) for job in range(first, self.given))
                for receipt in await asyncio.gather(*giving, return_exceptions=True):
                    if isinstance(receipt, zmesh.Receipt):  # else the disk is full, or nobody is known
                        await receipt.handled()
                        self.handled += 1
                await asyncio.sleep(0.01)

    async def give_one(self, agent: zmesh.Agent, job: int) -> zmesh.Receipt:
        payload = b"%d" % job
        if self.to is not None:
            receipt = await agent.send(self.to, payload, durable=True)
        else:
            receipt = await agent.publish(GROUP, payload, durable=True)
        self.stored.append(job)
        return receipt

    async def begin(self) -> None:
        self.simulation.start("publisher", self.publish)
        for name in WORKERS:
            self.simulation.start(name, self.work)
        await self.simulation.until(lambda: self.is_publishing and len(self.joined) == 3, 20.0)
        await asyncio.sleep(2.0)  # heartbeats announce the queue

    async def give(self, count: int) -> None:
        self.wanted += count
        await self.simulation.until(lambda: len(self.stored) == self.wanted, 30.0)

    def times(self, number: int) -> int:
        """How often a work item was done, by whomever."""
        return sum(self.done[worker, number] for worker in WORKERS)

    @property
    def all_done(self) -> bool:
        return all(self.times(number) for number in self.stored)


def run(work: Work, scenario: Callable[[Work], Awaitable[None]]) -> Work:
    async def whole() -> None:
        await work.begin()
        await scenario(work)

    try:
        direct(work.simulation.world, whole())
    finally:
        work.simulation.close()
    return work


def test_each_member_and_one_of_each_queue_handles_what_is_published() -> None:
    async def scenario(work: Work) -> None:
        await work.give(600)
        await work.simulation.until(lambda: work.handled == 600, 10.0)
        await asyncio.sleep(5.0)

    plain = run(Work(1, join_plainly), scenario)
    assert plain.done == {(name, job): 1 for name in WORKERS for job in range(600)}
    queued = run(Work(1), scenario)
    assert [queued.times(job) for job in range(600)] == [1] * 600
    assert min(Counter(name for name, _ in queued.done).values()) > 150, "each has its share"


async def publish_without_a_member(work: Work) -> None:
    await work.give(1)
    await asyncio.sleep(0.5)
    work.simulation.kill("w11")
    await asyncio.sleep(60.0)  # the others have forgotten its agents by then
    work.simulation.kill("publisher")
    work.simulation.restart("publisher")
    await work.give(3)
    work.simulation.restart("w11")
    await work.simulation.until(lambda: all(work.done["w11", job] for job in range(4)), 20.0, "it gets its copies")


def test_members_that_are_away_get_their_copies_when_they_are_back() -> None:
    work = run(Work(2, join_plainly), publish_without_a_member)
    assert set(work.done.values()) == {1}


@pytest.mark.ablation
@pytest.mark.slow
def test_without_the_members_in_the_journal_they_would_be_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MemberTable, "store", lambda *_: None)
    with pytest.raises(LivenessFailure):
        run(Work(2, join_plainly), publish_without_a_member)


async def lose_a_worker_for_a_while(work: Work) -> None:
    await work.give(30)
    await asyncio.sleep(0.5)
    work.simulation.kill("w11")
    await work.simulation.until(lambda: work.all_done, 60.0, "others do what it had stored")
    work.simulation.cut("w11")  # at first nobody can tell it what was done meanwhile
    work.simulation.restart("w11")
    await asyncio.sleep(2.0)
    work.simulation.heal()
    await asyncio.sleep(30.0)


def with_slow_handlers(to: zmesh.Capability | None) -> Work:
    work = Work(3, join_queue if to is None else join_nothing, pause_s=0.2)
    work.to = to
    return work


@pytest.mark.slow
@pytest.mark.parametrize("to", [None, zmesh.Capability("work")], ids=["queue", "capability"])
def test_what_a_dead_node_has_stored_is_done_by_others_and_not_again(to: zmesh.Capability | None) -> None:
    work = run(with_slow_handlers(to), lose_a_worker_for_a_while)
    assert [work.times(job) for job in range(30)] == [1] * 30


@pytest.mark.slow
def test_it_would_wait_for_the_dead_node_if_its_sender_did_not_keep_it(monkeypatch: pytest.MonkeyPatch) -> None:
    apply = Shipper.apply
    monkeypatch.setattr(Shipper, "apply", lambda self, effects, assignee="", **options: apply(self, effects, **options))
    with pytest.raises(LivenessFailure, match="others do what it had stored"):
        run(with_slow_handlers(None), lose_a_worker_for_a_while)


@pytest.mark.slow
def test_it_would_be_done_again_if_a_node_that_is_back_did_not_ask(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DurableReceiver, "suspend", lambda *_: False)
    work = run(with_slow_handlers(None), lose_a_worker_for_a_while)
    assert max(work.times(job) for job in range(30)) == 2


@pytest.mark.slow
def test_who_is_cut_off_does_little_that_others_do_too() -> None:
    """It has no more in advance than it does in a second."""

    async def scenario(work: Work) -> None:
        await work.give(300)
        await asyncio.sleep(1.0)
        work.simulation.cut("w11")
        await asyncio.sleep(14.0)
        work.simulation.heal()
        await work.simulation.until(lambda: work.all_done, 120.0)
        await asyncio.sleep(20.0)

    work = run(with_slow_handlers(None), scenario)
    assert sum(work.times(job) - 1 for job in range(300)) < 20


@pytest.mark.parametrize("is_done", [pytest.param(True, marks=pytest.mark.slow), False])
def test_what_was_taken_from_a_node_that_was_cut_off_is_reported_as_it_ended(is_done: bool) -> None:
    """A work item at which every handler has failed is a dead letter, whatever the node believes that had it first."""
    receipts: list[zmesh.Receipt] = []
    said: list[zmesh.Explanation] = []
    ended: list[str] = []

    async def work(place: Place) -> None:
        async def handle(message: zmesh.AgentMessage) -> None:
            await asyncio.sleep(30.0 if place.name == "w11" else 0.2)
            ended.append(message.message_id)
            if not is_done:
                raise ValueError("not today")

        async with zmesh.AgentNetwork(zmesh.NetworkConfig(mesh="simulated", durable_attempts=2), place.planes) as node:
            await join_queue(await node.register_agent(int(place.name[1:]), handler=handle))
            await asyncio.Event().wait()

    async def publish(place: Place) -> None:
        async with place.network as network:
            agent = await network.register_agent(PUBLISHER)
            await asyncio.sleep(5.0)  # heartbeats announce the queue
            receipts.extend([await agent.publish(GROUP, b"%d" % job, durable=True) for job in range(20)])
            await asyncio.sleep(60.0)
            said.extend([await network.why(receipt.message_id) for receipt in receipts])
            await asyncio.Event().wait()

    async def scenario(simulation: Simulation) -> None:
        simulation.start("publisher", publish)
        for name in WORKERS[:2]:
            simulation.start(name, work)
        await simulation.until(lambda: len(receipts) == 20, 20.0)
        await asyncio.sleep(0.3)
        simulation.cut("w11")
        await simulation.until(lambda: len(set(ended)) == 20, 30.0, "the other one has had them")
        simulation.heal()
        await simulation.until(lambda: len(said) == 20, 70.0)

    simulation = Simulation(5)
    try:
        direct(simulation.world, scenario(simulation))
    finally:
        simulation.close()
    states = {(each.state, each.cause) for each in said}
    assert states == {("handled", "") if is_done else ("failed", "dead_letter")}
    accounts = [account for each in said for account in each.accounts]
    assert any("then reassigned to another agent" in account.detail for account in accounts)
    assert is_done or all(account.state != "handled" for account in accounts)


@pytest.mark.slow
def test_a_member_that_comes_late_takes_its_part_of_what_waits() -> None:
    async def scenario(work: Work) -> None:
        work.simulation.kill("w12", "w13")
        await asyncio.sleep(15.0)
        await work.give(2000)
        await asyncio.sleep(5.0)
        work.simulation.restart("w12", "w13")
        await work.simulation.until(lambda: work.all_done, 120.0)

    work = run(Work(4, pause_s=0.01), scenario)
    assert min(Counter(name for name, _ in work.done).values()) > 200
    assert {work.times(job) for job in range(2000)} == {1}


STORM_S = 20.0
STORM = (
    Draw("kill", 2, (0.1, 15.0)),
    Draw("power_off", 1, (0.1, 3.0)),
    Draw("partition", 1, (0.1, 15.0)),
    Draw("disk_full", 1, (0.1, 2.0), (0.0, 1000.0)),
)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_every_work_item_takes_effect_once_in_a_storm(seed: int) -> None:
    """Handlers share what ``zmesh.once`` would have written down: a set that outlives their processes."""

    async def storm(work: Work) -> None:
        await work.give(1)  # from then on the publisher knows the members
        work.simulation.chaos(STORM, STORM_S, faults_per_minute=60.0)
        for _ in range(int(STORM_S)):
            work.wanted += 5
            await asyncio.sleep(1.0)
        work.simulation.heal()
        await work.simulation.until(lambda: work.all_done, 120.0, "every job is done")
        await asyncio.sleep(30.0)

    work = Work(seed, pause_s=0.05)
    work.ids = set()
    run(work, storm)
    assert work.stored
    assert {work.times(job) for job in work.stored} == {1}
