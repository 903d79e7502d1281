"""Jobs in the simulator: every node spawns, answers, cancels and runs them, under every fault.

A step draws a new number whenever it runs. So a result shows which executions have counted. Families of
jobs never finish, so each must end as cancelled, although only its root is ever told to.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import Any, ClassVar, Final

from msgspec.structs import replace

import zmesh
from tests.subjects.work import LEAVE_S, Leaver, WorkSubject
from zmesh import JobState
from zmesh.functions.jobs.execution import current_scope
from zmesh.testing.scenario import Draw, Fault, Settings, names_of
from zmesh.testing.simulation import Place
from zmesh.testing.world import Host, World

STEPS: Final = 6
# These two steps are a remote call without ``context.step``, and the answer to a question.
CALL: Final = 4
QUESTION: Final = 5
FAMILIES: Final = 4  # Each process spawns this many.
PAUSE_S: Final = 0.3


class Book:
    """What has happened to the jobs of one simulation."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.numbers = count()
        self.accepted: dict[str, None] = {}
        self.recorded: dict[tuple[str, int], tuple[int, int]] = {}  # the result of a step, and the claim that got it
        self.last_claims: dict[tuple[str, int], int] = {}  # the latest under which a step has run
        self.ends: dict[str, tuple[object, ...]] = {}
        self.checked: dict[str, int] = {}  # how many jobs each node has read in the calm
        # The unfinished members of families that each node has last listed in the calm.
        self.unfinished: dict[str, list[str]] = {}
        self.is_calm = self.all_vote = False

    def runs(self, host: Host, step: tuple[str, int], claim: int) -> None:
        self.last_claims[step] = max(claim, self.last_claims.get(step, 0))
        self._check(host, step)

    def returns(self, host: Host, step: tuple[str, int], claim: int, result: int) -> None:
        first, first_claim = self.recorded.setdefault(step, (result, claim))
        if first != result:
            self.world.fail(host, f"the step {step} has two results")
        self.recorded[step] = first, min(claim, first_claim)
        self._check(host, step)

    def _check(self, host: Host, step: tuple[str, int]) -> None:
        if step in self.recorded and self.last_claims.get(step, 0) > self.recorded[step][1]:
            self.world.fail(host, f"the step {step} runs again under a claim after the one that has recorded it")

    def ended(self, host: Host, status: zmesh.JobStatus, result: list[int]) -> None:
        if result != [self.recorded[status.id, number][0] for number in range(STEPS)]:
            self.world.fail(host, f"the result of {status.id} is not that of its recorded steps")
        end = status.node, status.changed_ms, status.starts
        if self.ends.setdefault(status.id, end) != end:
            self.world.fail(host, f"{status.id} has ended twice")


class JobsProcess(Leaver):
    def __init__(self, host: Host, book: Book) -> None:
        super().__init__(host, self._work_on_jobs)
        self._book, self._chance = book, host.random("jobs")

    async def _work_on_jobs(self, place: Place) -> None:
        self.place = place
        network = place.network
        await network.join_network()
        for function in self.order, self.number, self.family:
            await network.serve(function)
        self._orders = network.remote(self.order)
        async with asyncio.TaskGroup() as group:
            work = self._spawn(), self._attend(network), self._check(), self._cancel_families(network)
            tasks = [group.create_task(each) for each in work]
            await self.leaving.wait()
            for task in tasks:
                task.cancel()
        async with asyncio.timeout(LEAVE_S):
            await network.leave_network()

    @zmesh.function(durable=True, concurrency=3, retries=1000)
    async def order(self, context: zmesh.Context) -> list[int]:
        job_id, scope = context.job_id, current_scope()
        assert job_id is not None
        assert scope is not None

        async def draw(number: int) -> int:
            self._book.runs(self.host, (job_id, number), scope.execution.claim.revision)
            context.progress(number / STEPS)
            await asyncio.sleep(self._chance.uniform(0.0, PAUSE_S))
            if self._chance.random() < 0.02:
                raise zmesh.UsageError("bad luck")
            return next(self._book.numbers)

        async def noted(number: int) -> int:
            if number == CALL:
                result = await context.network.remote(self.number)()
            elif number == QUESTION:
                result = await context.input("Which?", int)
            else:
                result = await context.step(draw, number)
            self._book.returns(self.host, (job_id, number), scope.execution.claim.revision, result)
            return result

        first = await noted(0)
        others = await asyncio.gather(noted(1), noted(2))
        await context.sleep(PAUSE_S)
        return [first, *others, await noted(3), await noted(CALL), await noted(QUESTION)]

    @zmesh.function
    async def number(self) -> int:
        return next(self._book.numbers)

    @zmesh.function(durable=True, retries=1000)
    async def family(self, context: zmesh.Context, generations: int) -> None:
        """Spawn two children, one after the other, so that a cancellation can come in between."""
        for _ in range(2 if generations else 0):
            await context.network.remote(self.family).spawn(generations - 1)
            await context.sleep(PAUSE_S)
        await context.input("Never answered")

    async def _cancel_families(self, network: zmesh.AgentNetwork) -> None:
        """Spawn families, and cancel their roots. A root that has ended is not cancelled again."""
        for spawned in count():
            await asyncio.sleep(self._chance.uniform(1.0, 4.0))
            with suppress(zmesh.MinorityPartition):
                is_calm = self._book.is_calm
                if spawned < FAMILIES and not is_calm:
                    await network.remote(self.family).spawn(2)
                    await asyncio.sleep(self._chance.uniform(0.0, 1.0))
                unfinished = [
                    status for status in await network.jobs.list("family", limit=1000) if not status.has_ended
                ]
                if is_calm:
                    self._book.unfinished[self.host.name] = [status.id for status in unfinished]
                for status in unfinished:
                    if not status.parent:
                        await network.jobs.get("family", status.id).cancel()

    async def _spawn(self) -> None:
        while not self._book.is_calm:
            job_id = f"job-{next(self._book.numbers)}"
            await _until_answered(lambda job_id=job_id: self._orders.spawn_as(job_id))
            self._book.accepted[job_id] = None
            await asyncio.sleep(self._chance.uniform(0.5, 2.5))

    async def _attend(self, network: zmesh.AgentNetwork) -> None:
        """Answer questions, also wrongly. Cancel a job now and then, and continue those that are cancelled."""
        while True:
            await asyncio.sleep(self._chance.uniform(0.5, 1.5))
            with suppress(zmesh.MinorityPartition, zmesh.WrongJobState, zmesh.InvalidArguments):
                if not self._book.all_vote:
                    self._book.all_vote = len((await network.state.strong_status()).voters) == 3
                for status in await network.jobs.list("order"):
                    job, luck = self._orders.job(status.id), self._chance.random()
                    if status.state is JobState.CANCELLED:
                        await job.retry()
                    elif status.state is JobState.ASKING:
                        await job.answer("any" if luck < 0.1 else next(self._book.numbers))
                    elif luck < 0.02 and not self._book.is_calm:
                        await job.cancel()

    async def _check(self) -> None:
        """Each process follows each accepted job to its end."""
        for number in count():
            self._book.checked[self.host.name] = number
            while number >= len(self._book.accepted):  # noqa: ASYNC110  # simulated time
                await asyncio.sleep(PAUSE_S)
            job = self._orders.job(list(self._book.accepted)[number])
            result = await _until_answered(job.result)
            self._book.ended(self.host, await _until_answered(job.status), result)


async def _until_answered(call: Callable[[], Awaitable[Any]]) -> Any:
    while True:
        with suppress(zmesh.MinorityPartition, zmesh.JobCancelled):
            return await call()
        await asyncio.sleep(PAUSE_S)


class JobsSubject(WorkSubject):
    """Four nodes, of which three have a vote. One disk may be lost."""

    settings: ClassVar[Settings] = replace(
        WorkSubject.settings,
        subject="jobs",
        settle_s=90.0,  # a job waits for the lease of a worker that nobody can declare dead
        draws=(*WorkSubject.settings.draws, Draw("empty_disk", 1, (0.1, 4.0)), Draw("pause", 1, (8.0, 14.0))),
    )

    def build(self) -> None:
        self.jobs, self._has_lost_disk = Book(self.world), False
        for name in names_of(self.scenario.nodes):
            self.world.add(name, lambda host: JobsProcess(host, self.jobs)).start()

    def endures(self, fault: Fault) -> bool:
        if fault.kind != "empty_disk":
            return True
        is_endured, self._has_lost_disk = self.jobs.all_vote and not self._has_lost_disk, self.jobs.all_vote
        return is_endured

    def complaints(self) -> list[str]:
        book = self.jobs
        book.is_calm = bool(book.accepted)
        accepted = [*book.accepted, "the first job"]
        waiting = {name: book.checked.get(name, 0) for name in self.world.hosts}
        complaints = [
            f"{name} waits for {accepted[at]}" for name, at in waiting.items() if at < max(1, len(book.accepted))
        ]
        for name in self.world.hosts:
            complaints += [f"{name} waits for the end of {job}" for job in book.unfinished.get(name, ["all families"])]
        return complaints
