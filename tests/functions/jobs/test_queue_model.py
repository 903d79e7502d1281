"""Priorities, delays, concurrency keys, rate limits, retries and cancellation hold together, also when workers crash.

The model is a list of jobs. Each attempt runs until the test ends it, so the model knows at every moment which jobs
may start, which must start, and which must start first.
"""

import asyncio
from dataclasses import dataclass
from functools import partial
from itertools import count, cycle, product
from math import inf

import pytest

import zmesh
from tests.support.directed import directed
from tests.support.stateful import Steps
from tests.tools.programs import slow

pytestmark = pytest.mark.computes

WORKERS = 3
RETRIES = 2
BACKOFF_S = 1.1
DELAYS_S = (0, 1.33, 7.77)
TICK_S = 0.1
# The dispatcher has reacted to a change after this time.
REACTION_S = 0.3
# Another worker has taken over the jobs and the dispatcher's role this long after a crash.
FAILOVER_S = 4.0


@dataclass(eq=False)
class ExpectedJob:
    key: str
    priority: zmesh.MessagePriority
    position: int
    # The job's delay or backoff ends between these two times.
    not_before: float
    due_by: float
    handle: zmesh.Job | None = None
    state: str = "queued"
    worker: str = ""
    holds_key: bool = False
    failures: int = 0
    # The test ends the running attempt by setting this to "return" or "raise".
    outcome: str = ""
    cancelled_at: float = -inf
    # Since this time, the job has lacked only a free worker or its turn under the rate limit.
    ready_since: float = inf
    overtaken_at: float = inf


class QueueModel:
    def __init__(self, mesh, steps, per_key, interval_s):
        self.mesh = mesh
        self.steps = steps
        self.per_key = per_key
        self.interval_s = interval_s
        self.jobs = []
        self.positions = count()
        self.violations = []
        self.last_start = -inf
        self.last_busy = 0.0
        self.recovered_by = 0.0

        @zmesh.function(
            durable=True,
            concurrency=1,
            retries=RETRIES,
            backoff_s=BACKOFF_S,
            concurrency_key="key" if per_key else None,
            concurrency_per_key=per_key,
            rate_limit=f"1/{interval_s}s" if interval_s else None,
        )
        async def work(context: zmesh.Context, number: int, key: str) -> None:
            steps.note(f"job {number} starts on {context.network.node_id} at {mesh.now:.2f} s")
            await self.run_attempt(self.jobs[number], context.network.node_id)

        self.work = work

    async def start(self):
        self.caller = await self.mesh.node("caller")
        self.workers = [await self.mesh.node(f"worker-{number}", voter=False) for number in range(WORKERS)]
        self.next_victim = cycle(self.workers)
        self.all_jobs = await self.caller.call(lambda: self.caller.network.jobs)
        for worker in self.workers:
            await worker.call(worker.network.serve, self.work)
        await self.pass_time(1)

    # -- the rules -----------------------------------------------------------------------------------------------------

    def in_state(self, *states):
        return [job for job in self.jobs if job.state in states]

    def room_of(self, key):
        holders = [job for job in self.jobs if job.holds_key and job.key == key]
        return (self.per_key or inf) - len(holders)

    def key_has_room(self, job):
        return job.holds_key or self.room_of(job.key) > 0

    def must_precede(self, waiting, starting):
        now = self.mesh.now
        if waiting.due_by + REACTION_S > now:
            return False
        need_same_key = waiting.key == starting.key and not (waiting.holds_key or starting.holds_key)
        if need_same_key and self.room_of(waiting.key) == 1:
            return (-waiting.priority, waiting.position) < (-starting.priority, starting.position)
        # A new dispatcher offers the jobs that hold a key while it is still reading the keys of the others.
        if self.per_key and starting.holds_key and now < self.recovered_by:
            return False
        return waiting.priority > starting.priority and waiting.ready_since + REACTION_S < now

    def check_start(self, job, worker):
        now = self.mesh.now
        is_broken = {
            f"although it is {job.state}": job.state != "queued",
            "before its time": now < job.not_before,
            "beyond the limit of its key": not self.key_has_room(job),
            "beyond the rate limit": now < self.last_start + self.interval_s,
            "on a busy worker": any(other.worker == worker for other in self.in_state("running")),
        }
        self.violations += [f"job {self.jobs.index(job)} started {rule}" for rule in is_broken if is_broken[rule]]
        for other in self.in_state("queued"):
            if self.must_precede(other, job):
                other.overtaken_at = min(other.overtaken_at, now)

    def check_waiting_jobs(self):
        now = self.mesh.now
        assert self.violations == []
        if len(self.in_state("running")) == WORKERS:
            self.last_busy = now
        # The sustained rate is a few percent below the limit.
        next_start = max(self.last_start, self.recovered_by) + 1.1 * self.interval_s
        for number, job in enumerate(self.jobs):
            is_ready = job.state == "queued" and job.due_by <= now and self.key_has_room(job)
            job.ready_since = min(job.ready_since, now) if is_ready else inf
            assert now < max(job.ready_since, self.last_busy, next_start) + REACTION_S, f"job {number} does not start"
            # Jobs that are offered to several workers at once can start in any order.
            assert now < job.overtaken_at + TICK_S, f"job {number} was overtaken"

    async def check_stored_states(self):
        listed = await self.caller.call(self.all_jobs.list)
        ended = {status.id: status.state for status in listed if status.state not in ("queued", "running")}
        assert ended == {job.handle.id: job.state for job in self.in_state("done", "failed", "cancelled")}

    async def run_attempt(self, job, worker):
        # A job can start while its cancellation is on the way.
        if job.state != "cancelled" or self.mesh.now > job.cancelled_at + TICK_S:
            self.check_start(job, worker)
            job.state = "running"
            job.holds_key = True
        self.last_start = self.mesh.now
        job.worker = worker
        job.outcome = ""
        job.not_before = 0.0
        job.overtaken_at = inf
        while not job.outcome:  # noqa: ASYNC110  # The test runs on another event loop.
            await asyncio.sleep(TICK_S)
        if job.outcome == "return":
            self.end(job, "done")
            return
        if job.failures == RETRIES:
            self.end(job, "failed")
        else:
            # Jitter shortens the backoff by up to a quarter.
            backoff_s = BACKOFF_S * 2**job.failures
            job.not_before = self.mesh.now + 0.74 * backoff_s
            job.due_by = self.mesh.now + backoff_s
            job.state = "queued"
            job.failures += 1
        raise OSError("the test has failed this attempt")

    def end(self, job, state):
        job.state = state
        job.holds_key = False
        job.overtaken_at = inf

    # -- the events ----------------------------------------------------------------------------------------------------

    async def pass_time(self, seconds=2 * TICK_S):
        for _ in range(round(seconds / TICK_S)):
            await asyncio.sleep(TICK_S)
            self.check_waiting_jobs()

    async def pick(self, state):
        """Return a random job in this state. Spawn jobs until there is one."""
        while not self.in_state(state):
            if not self.in_state("queued"):
                await self.spawn()
            await self.pass_time()
        job = self.steps.random.choice(self.in_state(state))
        self.steps.note(f"job {self.jobs.index(job)} at {self.mesh.now:.2f} s")
        return job

    async def spawn(self):
        for _ in range(3):
            priority, delay_s = self.steps.choose("options", [*product(zmesh.MessagePriority, DELAYS_S)])
            await self.spawn_one(self.steps.choose("key", "aaaabbcd"), priority, delay_s)

    async def spawn_one(self, key, priority, delay_s):
        number = len(self.jobs)
        self.steps.note(f"job {number} at {self.mesh.now:.2f} s")
        due = self.mesh.now + delay_s
        # Start times are stored in whole milliseconds.
        job = ExpectedJob(key, priority, next(self.positions), due - 0.002, due)
        self.jobs.append(job)
        remote = await self.caller.call(self.caller.network.remote, self.work, priority=priority, delay_s=delay_s)
        job.handle = await self.caller.call(remote.spawn, number, key)
        return job

    async def finish(self):
        (await self.pick("running")).outcome = "return"

    async def fail(self):
        (await self.pick("running")).outcome = "raise"

    async def exhaust_retries(self):
        """Fail one job for good, retry it by hand, and fail it once more."""
        job = await self.pick("running")
        while job.state != "failed":
            await self.fail_next_attempt(job)
        await self.check_stored_states()
        await self.retry(job)
        await self.fail_next_attempt(job)

    async def fail_next_attempt(self, job):
        while job.state != "running":
            if job.due_by + self.interval_s + REACTION_S < self.mesh.now and self.in_state("running"):
                await self.finish()
            await self.pass_time()
        job.outcome = "raise"
        await self.pass_time()

    async def cancel(self):
        phases = "delayed", "queued", "running", "backing off"
        phase, is_retried = self.steps.choose("phase and retry", [*product(phases, (False, True))])
        if phase == "delayed":
            # Nothing but its delay keeps this job from the next free worker.
            job = await self.spawn_one("unused", zmesh.MessagePriority.CRITICAL, max(DELAYS_S))
        else:
            job = await self.pick("queued" if phase == "queued" else "running")
        if phase == "backing off" and job.failures < RETRIES:
            await self.fail_next_attempt(job)
        self.end(job, "cancelled")
        job.cancelled_at = self.mesh.now
        assert await self.caller.call(job.handle.cancel)
        if is_retried:
            await self.pass_time()
            await self.retry(job)
            await self.finish()

    async def retry(self, job):
        """A manual retry ends a backoff, but keeps the start time of a job that has never run."""
        if job.failures:
            job.not_before = 0.0
        job.due_by = max(self.mesh.now, job.not_before)
        job.state = "queued"
        job.failures = 0
        job.position = next(self.positions)
        await self.caller.call(job.handle.retry)

    async def crash_one_worker(self):
        await self.crash(next(self.next_victim))

    async def crash_all_workers(self):
        """One of them is the dispatcher, whose successor must rebuild the queue from the store."""
        await self.spawn()
        await self.pass_time()
        await self.crash(*self.workers)

    async def crash(self, *workers):
        names = [worker.name for worker in workers]
        self.steps.note(f"{names} at {self.mesh.now:.2f} s")
        self.mesh.kill(*names)
        self.recovered_by = self.mesh.now + FAILOVER_S
        for job in self.in_state("running"):
            if job.worker in names:
                job.state = "queued"
                job.due_by = self.recovered_by
        await self.pass_time(self.steps.choose("downtime", [0, 1]))
        for worker in workers:
            await worker.start()
            await worker.call(worker.network.serve, self.work)
        await self.pass_time(self.steps.choose("time to recover", [1, FAILOVER_S]))


@pytest.mark.parametrize(
    ("per_key", "interval_s", "seed"),
    [(1, 0, 0), (2, 1, 1), *slow((None, 0, 32), (None, 1, 3))],
    ids=["keys", "keys-and-rate", "no-limit", "rate"],
)
@partial(directed, longest_s=1000)
async def test_jobs_start_when_and_in_the_order_that_the_model_says(mesh, per_key, interval_s, seed):
    with Steps(seed) as steps:
        model = QueueModel(mesh, steps, per_key, interval_s)
        await model.start()
        for _ in range(4):
            await model.spawn()
        frequent = [model.spawn, model.finish, model.fail, model.cancel] * 4
        rare = [model.exhaust_retries, model.crash_one_worker, model.crash_all_workers]
        for event in steps.shuffled(*frequent, *rare, times=2):
            await event()
            await model.pass_time()
            await model.check_stored_states()
        while model.in_state("queued", "running"):
            await model.finish()
            await model.pass_time()
        await model.check_stored_states()
