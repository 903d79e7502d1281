"""The zmesh processes of ``perf/jobs.py``: a blocking client, and nodes that execute the script's commands."""

from __future__ import annotations

import asyncio
import os
import resource
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import zmesh
from harness import jobs_rivals
from harness.jobs_loads import SLOW_RATE, log_ends_in, record_end, spawn_load
from harness.launcher import RUN_S, UNIX, Channel, Group, Job, Process
from harness.mesh import announce, config_of, side_with
from harness.usage import latency_values, memory_kib
from zmesh.functions.jobs.workers.claim_request import ClaimRequest

# This many jobs run concurrently while the CPU time per step is measured.
AT_ONCE = 50
SPAWNS = 200  # concurrent spawn calls
POLL_S = 0.05
TOKENS_PER_SECOND = 50
began_ns = zmesh.function(durable=True)(jobs_rivals.began_ns)


async def same(number: int) -> int:
    return number


@zmesh.function(durable=True)
async def nothing(number: int) -> int:
    return number


@zmesh.function(durable=True, concurrency_key="key")
async def keyed(key: int) -> int:
    return key


@zmesh.function(durable=True, concurrency=AT_ONCE)
async def steps(context: zmesh.Context, count: int) -> int:
    return sum([await context.step(same, number) for number in range(count)])


@zmesh.function(durable=True)
async def gathers(context: zmesh.Context, count: int) -> int:
    return sum(await asyncio.gather(*(context.step(same, number) for number in range(count))))


@zmesh.function(durable=True)
async def waits(context: zmesh.Context) -> int:
    return await context.input("Which number?", int)


@zmesh.function(durable=True)
async def victim(context: zmesh.Context) -> int:
    """Block forever on the first worker, which the benchmark kills. On the next worker, return the current time."""
    if await context.step(os.getpid) == os.getpid():
        context.progress(text="waiting")
        await asyncio.Event().wait()
    return time.monotonic_ns()


@zmesh.function(durable=True, concurrency=1000)
async def emits(context: zmesh.Context, tokens: int) -> None:
    """Emit tokens at a steady rate from a step, like a streaming language model.

    Each token's value is the time at which it should be emitted, so that the reader can compute its delay.
    """

    async def generate() -> None:
        started_ns = time.monotonic_ns()
        for number in range(tokens):
            due_ns = started_ns + number * 10**9 // TOKENS_PER_SECOND
            await asyncio.sleep((due_ns - time.monotonic_ns()) / 1e9)
            context.emit(due_ns)

    await context.step(generate)


def define_task(name: str, **options: Any) -> Any:
    """Define a durable function that sleeps, and then records its end time."""

    async def task(duration_s: float, data: bytes = b"") -> int:
        await asyncio.sleep(duration_s)
        record_end()
        return len(data)

    return zmesh.function(durable=True, name=name, **options)(task)


unlimited = define_task("unlimited")
one_slot = define_task("one_slot", concurrency=1)
rate_limited = define_task("rate_limited", rate_limit=f"{SLOW_RATE}/second")


class Commands:
    """The commands that ``perf/jobs.py`` can send to a node. Each method takes strings, and returns the reply."""

    def __init__(self, network: zmesh.AgentNetwork) -> None:
        self._network = network
        self._held: list[Callable[[], bool]] = []
        self._victim: zmesh.Job[int] | None = None
        self._failed_claims = 0

    async def serve(self, name: str) -> None:
        self._served = await self._network.serve(globals()[name])

    async def rest(self) -> None:
        """Stop serving the function from the most recent ``serve`` command."""
        await self._served.close()

    async def voters(self, count: str) -> dict[str, str]:
        await self._network.state.strong("perf").put(b"")
        while len((status := await self._network.state.strong_status()).voters) != int(count):  # noqa: ASYNC110  # no event to await
            await asyncio.sleep(POLL_S)
        return {"leader": status.leader}

    async def usage(self) -> dict[str, float]:
        return {
            "megabytes": memory_kib(os.getpid(), "VmRSS") * 1024 / 1e6,
            "peak_megabytes": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6,
            "failed_claims": self._failed_claims,
        }

    async def count_failed_claims(self) -> None:
        """Patch ``ClaimRequest`` to count failed attempts to claim a job. The public API has no such counter."""
        write = ClaimRequest.write

        async def write_and_count(request: ClaimRequest) -> Any:
            record = await write(request)
            if record is None:
                self._failed_claims += 1
            return record

        ClaimRequest.write = write_and_count  # type: ignore[method-assign, assignment]

    async def load(self, name: str, jobs: str, workers: str) -> None:
        remotes = {each: self._network.remote(globals()[each]) for each in ("unlimited", "one_slot", "rate_limited")}
        await spawn_load(lambda each, duration_s: remotes[each].spawn(duration_s), name, int(jobs), int(workers))

    async def queue_tasks(self, name: str, count: str, duration_s: str, size: str) -> None:
        remote = self._network.remote(define_task(name))
        data = os.urandom(int(size))
        await _many(lambda _: remote.spawn(float(duration_s), data), int(count))

    async def read_output(self, jobs: str, tokens: str) -> dict[str, float]:
        """Spawn jobs that stream output like a language model. Return the latency percentiles of the output tokens."""

        async def read(_: int) -> list[int]:
            job = await self._network.remote(emits).spawn(int(tokens))
            return [time.monotonic_ns() - item.value async for item in job.stream()]

        delays_ns = [delay_ns for each in await _many(read, int(jobs)) for delay_ns in each]
        assert len(delays_ns) == int(jobs) * int(tokens)
        return latency_values(delays_ns)

    async def take_steps(self, count: str) -> None:
        jobs = await _many(lambda _: self._network.remote(steps).spawn(int(count)), AT_ONCE)
        assert set(await asyncio.gather(*(job.result() for job in jobs))) == {sum(range(int(count)))}

    async def run_one(self, name: str, count: str) -> None:
        job = await self._network.remote(globals()[name]).spawn(int(count))
        assert await job.result() == sum(range(int(count)))

    async def begin_victim(self) -> None:
        self._victim = await self._network.remote(victim).spawn()
        async for status in self._victim.watch():
            if status.text:
                return

    async def has_workers(self, count: str) -> None:
        while sum(each.workers for each in await self._network.jobs.counts()) < int(count):  # noqa: ASYNC110  # no event to await
            await asyncio.sleep(POLL_S)

    async def end_victim(self) -> dict[str, float]:
        assert self._victim is not None
        return {"at_ns": await self._victim.result()}

    async def hold(self, name: str) -> None:
        """Acquire a lock and start a singleton. The command ``lost`` later checks that this node has kept both."""
        lock, terms = self._network.coordinator.lock(name), asyncio.Queue[zmesh.Lock]()
        await lock.acquire()

        async def work(term: zmesh.Lock) -> None:
            terms.put_nowait(term)
            await asyncio.Event().wait()

        await self._network.coordinator.singleton(name, work)
        term = await terms.get()
        self._held = [lambda: lock.is_held, lambda: term.is_held and terms.empty()]

    async def lost(self) -> dict[str, float]:
        return {"lost": sum(not is_held() for is_held in self._held)}

    async def ask(self, count: str) -> None:
        """Spawn jobs, and return when all of them are waiting for input."""

        async def one(_: int) -> None:
            async for status in (await self._network.remote(waits).spawn()).watch():
                if status.question:
                    return

        await _many(one, int(count))

    async def queue(self, count: str, delay_s: str = "") -> None:
        remote = self._network.remote(nothing, delay_s=float(delay_s)) if delay_s else self._network.remote(nothing)
        self._last = (await _many(remote.spawn, int(count)))[-1]

    async def queue_keyed(self, keys: str) -> None:
        """Queue two jobs per concurrency key, so that the second has to wait for the first."""
        remote = self._network.remote(keyed)
        self._last = (await _many(lambda number: remote.spawn(number // 2), 2 * int(keys)))[-1]

    async def drain(self) -> None:
        """Wait for the last queued job. A single worker takes jobs in order, so the queue is then empty."""
        # Poll instead of watching the store, because a watch would also receive the updates of all other jobs.
        while not (await self._last.status()).has_ended:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)


async def _many(call: Callable[[int], Awaitable[Any]], count: int) -> list[Any]:
    numbers, results = iter(range(count)), []

    async def keep_calling() -> None:
        for number in numbers:
            results.append(await call(number))  # in order of completion

    await asyncio.gather(*(keep_calling() for _ in range(SPAWNS)))
    return results


@side_with(lambda job: config_of(job, f"side-{job.number}", voter=job.pattern == "voter"))
async def node(network: zmesh.AgentNetwork, channel: Channel, _job: Job) -> None:
    commands = Commands(network)
    announce(network, channel)
    while words := (await channel.next_command()).split():
        channel.tell(**await getattr(commands, words[0])(*words[1:]) or {})


def spawn(channel: Channel, job: Job) -> None:
    with zmesh.connect(config_of(job, "spawner")) as mesh:
        remote = mesh.remote(began_ns)
        jobs_rivals.report_rate_and_latency(lambda: remote.spawn().result, channel, job)


# -- controlling the nodes from the script -----------------------------------------------------------------------------


class Nodes(Group):
    """Nodes of one machine, each in its own process."""

    def __init__(self, loop: str, transport: str) -> None:
        super().__init__(ends_by_kill=True)
        self.job = Job("jobs_ours.node", loop=loop, transport=transport)
        self.leader: Process
        log_ends_in(self.home)

    def add(self, *, is_voter: bool = False) -> Process:
        return self.start(replace(self.job, number=len(self.processes), pattern="voter" if is_voter else ""))

    def run(self, *commands: str) -> float:
        """Run the commands in the last node. Return the CPU time that all nodes used meanwhile, in microseconds."""
        before_s = self.cpu_s()
        for words in commands:
            order(self.processes[-1], words)
        return (self.cpu_s() - before_s) * 1e6


@contextmanager
def started(loop: str, voters: int, others: int, transport: str = UNIX) -> Iterator[Nodes]:
    """Start Raft voters and then other nodes, and wait until the Raft group is complete."""
    with Nodes(loop, transport) as nodes:
        for number in range(voters + others):
            nodes.add(is_voter=number < voters)
        leader = order(nodes.processes[-1], f"voters {voters}")["leader"]
        nodes.leader = nodes.processes[int(leader.rpartition("-")[2])]
        yield nodes


def order(node: Process, words: str) -> dict[str, Any]:
    """Run a command in the node's process, and return the result.

    ``words`` is the name of a method of ``Commands``, followed by its arguments.
    """
    return node.order(words, 5 * RUN_S)
