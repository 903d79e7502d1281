"""Schedules, start times and mesh-wide limits in the simulator, with crashes, partitions and clock steps."""

import asyncio
from collections import defaultdict
from contextlib import suppress
from functools import partial
from itertools import count, pairwise
from typing import ClassVar

from msgspec.structs import replace

import zmesh
from tests.subjects.work import LEAVE_S, Leaver, WorkSubject
from zmesh.functions.jobs.execution import current_scope
from zmesh.functions.jobs.records import JobKeys
from zmesh.node.network import node_of
from zmesh.testing.scenario import KINDS, Draw, names_of

INTERVAL_S = 2
RATE = 3  # in that interval
PER_KEY = 2
CALM_RUNS = 3
LARGE_BYTES = 600_000  # A value of this size is stored in chunks.
DISPATCHER_FAULTS = {
    "kill_dispatcher": KINDS["kill"],
    "cut_dispatcher": KINDS["partition"],
    "block_dispatcher": KINDS["pause"],
    "drain_dispatcher": WorkSubject.kinds["maintain"],
}


class ConcurrencyChecker:
    """A job is in progress from its first recorded step to its last, across all its attempts."""

    def __init__(self, limit):
        self._limit = limit
        self._in_progress = defaultdict(dict)
        self.finished = {}

    def enter(self, host, key, job_id):
        if job_id not in self.finished:  # else this is a replay, or a worker that was fenced off
            self._in_progress[key][job_id] = None
        if len(self._in_progress[key]) > self._limit:
            host.world.fail(host, f"{', '.join(self._in_progress[key])} are all in progress for {key}")

    def leave(self, key, job_id):
        self._in_progress[key].pop(job_id, None)
        self.finished[job_id] = None


class SchedulingChecker:
    def __init__(self):
        self.numbers = count()
        self.accepted = []
        self.keys = ConcurrencyChecker(PER_KEY)
        self.overlap = ConcurrencyChecker(1)
        self.is_calm = False
        self._starts = []
        self._uids = {}  # by the time of an occurrence
        self._calm_occurrences = []
        self._checked_occurrences = 0

    def attempt_started(self, host):
        self._starts.append(host.world.now)
        if len(self._starts) > RATE and self._starts[-1] - self._starts[-1 - RATE] < INTERVAL_S:
            host.world.fail(host, f"more than {RATE} attempts have started in {INTERVAL_S} s")

    def occurrence_started(self, host, job_id, record):
        due = record.start_ms // 1000
        if self.is_calm and due not in self._uids:
            self._calm_occurrences.append(due)
        if self._uids.setdefault(due, record.uid) != record.uid or due % INTERVAL_S:
            host.world.fail(host, f"{job_id} has started twice, or is no occurrence")

    async def check_skipped(self, host, network):
        """Every occurrence between two that have run has run too, or is counted as skipped."""
        started = sorted(self._uids)
        missing = sum((later - earlier) // INTERVAL_S - 1 for earlier, later in pairwise(started))
        for schedule in await network.jobs.schedules():
            if missing > schedule.skipped:
                host.world.fail(host, f"{missing} occurrences are missing, but {schedule.skipped} count as skipped")
            self._checked_occurrences = len(started)

    def complaints(self):
        found = [f"{job_id} has not finished" for job_id in self.accepted if job_id not in self.keys.finished]
        intervals = [later - earlier for earlier, later in pairwise(self._calm_occurrences[-CALM_RUNS:])]
        if intervals != [INTERVAL_S] * (CALM_RUNS - 1) or self._checked_occurrences < len(self._uids):
            found.append("the schedule does not start every occurrence")
        return found if self.accepted else ["no job was accepted"]


class SchedulingProcess(Leaver):
    def __init__(self, host, checker):
        super().__init__(host, self._work)
        self._checker = checker
        self.election = 0, ""  # the revision and the node of the latest dispatcher that this process has read
        self._random = host.random("scheduling")

    async def _work(self, place):
        self.place = place
        network = place.network
        await network.join_network()
        await network.serve(self.tick)
        await network.serve(self.sync)
        async with asyncio.TaskGroup() as group:
            client = group.create_task(self._use(network))
            await self.leaving.wait()
            client.cancel()
        async with asyncio.timeout(LEAVE_S):
            await network.leave_network()

    @zmesh.function(durable=True, schedule=f"*/{INTERVAL_S} * * * * *")
    async def tick(self, context: zmesh.Context) -> None:
        self._checker.occurrence_started(self.host, context.job_id, current_scope().execution.record)
        self._checker.overlap.enter(self.host, "the schedule", context.job_id)
        if not self._checker.is_calm:
            await asyncio.sleep(self._random.choice((0.0, 0.0, 1.5 * INTERVAL_S)))
        self._checker.overlap.leave("the schedule", context.job_id)

    @zmesh.function(
        durable=True,
        retries=100,
        time_limit_s=4,
        rate_limit=f"{RATE}/{INTERVAL_S}s",
        concurrency_key="customer",
        concurrency_per_key=PER_KEY,
    )
    async def sync(self, context: zmesh.Context, customer: str, document: bytes) -> bytes:
        async def pause(longest_s: float) -> None:
            is_hung = not self._checker.is_calm and self._random.random() < 0.05
            await asyncio.sleep(1e6 if is_hung else self._random.uniform(0.0, longest_s))

        self._checker.attempt_started(self.host)
        await context.step(pause, 0.0)
        self._checker.keys.enter(self.host, customer, context.job_id)
        await context.step(pause, 3.0)
        self._checker.keys.leave(customer, context.job_id)
        if document not in (b"", customer.encode() * LARGE_BYTES):
            self.host.world.fail(self.host, f"the arguments of {context.job_id} are damaged")
        return document

    async def _use(self, network):
        checker = self._checker
        while True:
            with suppress(zmesh.MinorityPartition):
                if checker.is_calm and checker.accepted:
                    await checker.check_skipped(self.host, network)
                else:
                    priority = self._random.choice(list(zmesh.MessagePriority))
                    remote = network.remote(self.sync, priority=priority, delay_s=self._random.choice((0, 0, 1.5)))
                    customer = self._random.choice("aab")
                    document = customer.encode() * LARGE_BYTES if self._random.random() < 0.1 else b""
                    job = await remote.spawn_as(f"job-{next(checker.numbers)}", customer, document)
                    checker.accepted.append(job.id)
                    entries, _ = await node_of(network).state_host.strong.client.items(JobKeys("sync").dispatcher, 1.0)
                    for entry in entries:
                        self.election = entry.mod_revision, entry.value.decode().split()[0]
            await asyncio.sleep(self._random.uniform(0.5, 3.5))


def at_dispatcher(begin, world, fault):
    """Begin a fault at the dispatcher, or at the host that was drawn if no dispatcher is known."""
    elections = [host.process.election for host in world.hosts.values() if host.process is not None]
    _, name = max(elections, default=(0, ""))
    return begin(world, replace(fault, hosts=(name,)) if name else fault)


class SchedulingSubject(WorkSubject):
    """Three voters, which all serve and spawn."""

    settings = replace(
        WorkSubject.settings,
        subject="scheduling",
        nodes=3,
        settle_s=150.0,  # a lease that nobody can revoke, and a clock that was stepped back several times
        draws=(
            *WorkSubject.settings.draws,
            Draw("pause", 1, (8.0, 14.0)),
            *(Draw(kind, 1, (0.5, 8.0)) for kind in DISPATCHER_FAULTS),
        ),
    )
    kinds: ClassVar = {
        **WorkSubject.kinds,
        **{kind: partial(at_dispatcher, begin) for kind, begin in DISPATCHER_FAULTS.items()},
    }

    def build(self):
        self.checker = SchedulingChecker()
        for name in names_of(self.scenario.nodes):
            self.world.add(name, lambda host: SchedulingProcess(host, self.checker)).start()

    def complaints(self):
        self.checker.is_calm = True
        return self.checker.complaints()
