"""The nodes of ``perf/state.py``: each a process with the default settings, all with one directory of keys.

Three of them vote on the Raft store. When all know that, they agree on which of them is measured: the leader, a
follower, or a fourth process that has no part in the store.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import os
import tempfile
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import aclosing
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import zmesh
from harness.mesh import config_of, timed
from harness.runner import RUN_S, START_S, Channel, Job, Process, Role, Stopwatch, latency_values, run_on_loop
from zmesh.state.api.strong_keys import Transaction
from zmesh.state.protocol.raft.messages import RaftStatus
from zmesh.state.strong.replica import RaftReplica

VOTERS = 3
PLACES = LEADER, FOLLOWER, OUTSIDE = "leader", "follower", "outside"  # where clients are: a job's pattern
POLL_S = 0.02
BEHIND = 100  # entries that are under way
TICK_NS = 1_000_000_000 // os.sysconf("SC_CLK_TCK")

Side = Callable[[zmesh.AgentNetwork, Channel, Job], Coroutine[Any, Any, None]]


def node(main: Side) -> Role:
    """Make a role of a coroutine that is given a joined network."""

    @functools.wraps(main)
    def play(channel: Channel, job: Job) -> None:
        run_on_loop(job.loop, _joined(main, channel, job))

    return play


async def _joined(main: Side, channel: Channel, job: Job) -> None:
    config = config_of(job, f"node-{job.number}").with_changes(client=job.number >= VOTERS)
    async with zmesh.AgentNetwork(config) as network:
        channel.tell(joined=1)
        await main(network, channel, job)


# -- what a node knows of the group ------------------------------------------------------------------------------------


def own_member() -> RaftReplica | None:
    """This process's part in the Raft store."""
    return next((found for found in gc.get_objects() if isinstance(found, RaftReplica)), None)


async def until(condition: Callable[[], object]) -> None:
    """Wait for something that nobody tells of."""
    async with asyncio.timeout(START_S):
        while not condition():  # noqa: ASYNC110  # as it says
            await asyncio.sleep(POLL_S)


async def voting() -> RaftReplica:
    """Wait until this process is one of three voters that have a leader, and knows nearly all that they have."""
    await until(own_member)
    member = own_member()
    assert member is not None  # it stays
    await until(lambda: _is_complete(member.status()))
    return member


def _is_complete(status: RaftStatus) -> bool:
    configuration, behind = status.configuration, status.last_index - status.commit
    is_whole = len(configuration.voters) == VOTERS and not configuration.is_joint
    return is_whole and status.leader != "" and behind < BEHIND


async def asks(network: zmesh.AgentNetwork, job: Job) -> bool:
    """Whether the clients are on this node. Returns when the store is ready for them, as far as this node knows."""
    if job.number in (0, VOTERS):
        await network.state.strong("wanted", timeout_s=START_S).put(b"")  # else nobody begins it
    if job.number == VOTERS:
        return True
    status = (await voting()).status()
    followers = sorted(name for name in status.configuration.voters if name != status.leader)
    return network.node_id == {LEADER: status.leader, FOLLOWER: followers[0]}.get(job.pattern)


# -- the script's end --------------------------------------------------------------------------------------------------


@dataclass
class Group:
    """Three processes, or four where the clients are outside; ``home`` is theirs alone."""

    job: Job
    processes: list[Process]

    @classmethod
    @contextlib.contextmanager
    def of(cls, job: Job, size: int = 0) -> Iterator[Group]:
        """Start them, and kill them at the end: nothing of them is wanted any more."""
        with tempfile.TemporaryDirectory(prefix="zmesh-perf-") as home, contextlib.ExitStack() as stack:
            group = cls(job.at_home(home), [])
            stack.callback(group.kill)
            for _ in range(size or (VOTERS + (job.pattern == OUTSIDE))):
                group.processes.append(group.start(len(group.processes)))
            yield group

    def start(self, number: int, role: str = "") -> Process:
        """One process, which has joined."""
        process = Process(replace(self.job.numbered(number), role=role or self.job.role))
        try:
            process.ask()
        except BaseException:
            process.kill()
            raise
        return process

    def restart(self, number: int) -> None:
        """One that has been killed, with the files that it had."""
        _end(self.processes[number])
        self.processes[number] = self.start(number)

    def kill(self) -> None:
        """All that run."""
        for process in self.processes:
            _end(process)

    def asking(self) -> Process:
        """Who has the clients, when all are ready."""
        asked = [process.ask() for process in self.processes]
        return next(process for process, said in zip(self.processes, asked, strict=True) if said["asks"])

    def run(self) -> dict[str, float]:
        """Let the clients begin; what they say at the end, with the CPU time that all have used for it."""
        asking = self.asking()
        before_ns = cpu_ns(process.pid for process in self.processes)
        asking.tell()
        said = asking.ask(RUN_S)
        used_ns = cpu_ns(process.pid for process in self.processes) - before_ns
        return {**said, "all_cpu_us": used_ns / 1000}


def _end(process: Process) -> None:
    process.kill()
    process.__exit__(None, None, None)


def cpu_ns(pids: Iterable[int]) -> int:
    """What processes have used up to now, to some hundredths of a second."""
    return sum(_cpu_ticks(pid) for pid in pids) * TICK_NS


def _cpu_ticks(pid: int) -> int:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return int(fields[11]) + int(fields[12])


# -- strong values: write, read, be killed -----------------------------------------------------------------------------

KEY = "log"  # as the rivals: one key

Operation = Callable[[], Awaitable[object]]


async def _repeat(operation: Operation, count: int) -> int:
    """So often; how often it was answered."""
    done = 0
    for _ in range(count):
        try:
            await operation()
        except zmesh.MinorityPartition:
            continue
        done += 1
    return done


async def crowd(operation: Operation, job: Job, count: int) -> tuple[int, float]:
    """``in_flight`` tasks share the work; how many were answered, and in how many seconds."""
    started = time.monotonic()
    done = sum(await asyncio.gather(*(_repeat(operation, share) for share in job.shares(count))))
    return done, time.monotonic() - started


def writing(network: zmesh.AgentNetwork, job: Job) -> Operation:
    """A write, to be made again and again."""
    value, data = network.state.strong(KEY), bytes(job.size)
    return lambda: value.put(data)


async def _takes_part(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> bool:
    """Whether this node is to go on and ask; the others serve until they are killed."""
    is_asking = await asks(network, job)
    channel.tell(asks=is_asking)
    await channel.wait_async()
    return is_asking


@node
async def write(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Many writes at a time."""
    if await _takes_part(network, channel, job):
        put = writing(network, job)
        await crowd(put, job, job.warmup)
        async with timed(network, job.way) as watch:
            done, elapsed_s = await crowd(put, job, job.count)
        channel.tell(done=done, elapsed_s=elapsed_s, **watch.values())
        await channel.wait_async()


@node
async def read(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Many reads at a time, and a fifth as many writes before them."""
    if await _takes_part(network, channel, job):
        put, value = writing(network, job), network.state.strong(KEY)
        await crowd(put, job, job.warmup)
        written, writing_s = await crowd(put, job, max(job.in_flight, job.count // 5))
        await crowd(value.get, job, job.warmup)
        async with timed(network, job.way) as watch:
            done, elapsed_s = await crowd(value.get, job, job.count)
        writes_per_second = written / writing_s
        channel.tell(done=done, elapsed_s=elapsed_s, writes_per_second=writes_per_second, **watch.values())
        await channel.wait_async()


@node
async def write_one(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """One write at a time."""
    if await _takes_part(network, channel, job):
        put = writing(network, job)
        await _repeat(put, job.warmup)
        samples_ns = []
        async with timed(network, job.way):
            for _ in range(job.count):
                started = time.monotonic_ns()
                await put()
                samples_ns.append(time.monotonic_ns() - started)
        channel.tell(**latency_values(samples_ns))
        await channel.wait_async()


# -- leaders that are killed -------------------------------------------------------------------------------------------


@node
async def mortal(network: zmesh.AgentNetwork, channel: Channel, _job: Job) -> None:
    """Says when asked, once all three are well, whether it leads."""
    while True:
        await channel.wait_async()
        status = (await voting()).status()
        channel.tell(leads=status.leader == network.node_id, term=status.term)


@node
async def persistent(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Writes one after the other. When asked: the longest time without a success, up to one that begins from now on."""
    value = network.state.strong(KEY, timeout_s=START_S)
    await value.put(b"")
    successes = [time.monotonic_ns()]
    go = asyncio.ensure_future(channel.wait_async())
    asked_ns = 0
    while True:
        began = time.monotonic_ns()
        await value.put(bytes(job.size))
        successes.append(time.monotonic_ns())
        if go.done() and not asked_ns:
            asked_ns = successes[-1]
        elif asked_ns and began >= asked_ns:
            longest = max(after - before for before, after in pairwise(successes))
            channel.tell(longest_s=longest / 1e9)
            successes, asked_ns = successes[-1:], 0
            go = asyncio.ensure_future(channel.wait_async())


# -- counters, registers and other values that converge ----------------------------------------------------------------

SHARED_KEY, KEYS, LATER = "shared", "key/", "later/"
BETWEEN_S = 0.005  # two changes of a key: so that each is seen
DIFFERING = 10  # keys that one side lacks
BATCH = 1000  # writes between two looks at what else there is to do
PUTS = 10  # in a transaction, where many strong keys are wanted
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


async def _until_there(network: zmesh.AgentNetwork, prefix: str, count: int) -> None:
    """Wait until this node has so many keys."""
    seen: dict[str, None] = {}
    async with aclosing(network.state.watch(prefix)) as keys:
        async for key in keys:
            seen[key] = None
            if len(seen) >= count:
                return


async def _until_nodes(network: zmesh.AgentNetwork, count: int) -> None:
    """Wait until the registry has so many that are there."""
    await until(lambda: len(network.registry.nodes(zmesh.NodeStatus.ACTIVE)) == count)


@node
async def count(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """The first node counts, the others hold copies of it."""
    counter = network.state.counter(SHARED_KEY)
    await _until_nodes(network, VOTERS)
    await counter.value()
    channel.tell(asks=job.number == 0)
    await channel.wait_async()
    for _ in range(job.warmup):
        await counter.add()
    watch = Stopwatch()
    for _ in range(job.count):
        await counter.add()
    elapsed_s = (time.monotonic_ns() - watch.started_ns) / 1e9
    assert await counter.value() == job.count + job.warmup
    channel.tell(done=job.count, elapsed_s=elapsed_s, **watch.values())
    await channel.wait_async()


@node
async def spread(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """The first node changes a key again and again; the others say when they had each change."""
    register = network.state.register(SHARED_KEY)
    await _until_nodes(network, VOTERS)
    await register.value()
    channel.tell(asks=job.number == 0)
    if job.number == 0:
        await channel.wait_async()
        changed_ns = []
        for number in range(job.count):
            changed_ns.append(time.monotonic_ns())
            await register.set(number)
            await asyncio.sleep(BETWEEN_S)
        channel.tell(changed=_as_text(changed_ns))
    else:
        seen_ns = [0] * job.count
        async for value in register.watch():
            if value is not None:
                seen_ns[value] = time.monotonic_ns()
            if value == job.count - 1:
                break
        channel.tell(seen=_as_text(seen_ns))
    await channel.wait_async()


def _as_text(times_ns: list[int]) -> str:
    return " ".join(map(str, times_ns))


# -- two copies that were apart ----------------------------------------------------------------------------------------


@node
async def write_apart(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Writes many keys, and more when the other node is taken for dead; says how many bytes go to and fro then."""
    await _until_nodes(network, 2)
    for number in range(job.count):
        await network.state.register(f"{KEYS}{number}").set(number)
        if not number % BATCH:
            await network.state.flushed()
    await network.state.flushed()
    channel.tell(written=1)
    await channel.wait_async()
    await _until_nodes(network, 1)
    for number in range(DIFFERING):
        await network.state.register(f"{LATER}{number}").set(number)
    await network.state.flushed()
    channel.tell(apart=1, bytes=_bytes(network))
    await _until_nodes(network, 2)
    channel.tell(together_ns=time.monotonic_ns())
    await channel.wait_async()
    channel.tell(bytes=_bytes(network))
    await channel.wait_async()


def _bytes(network: zmesh.AgentNetwork) -> int:
    statistics = network.statistics()
    return statistics.bytes_sent + statistics.bytes_received


@node
async def be_apart(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Has a copy of all; is stopped; says when it has the rest."""
    await _until_there(network, KEYS, job.count)
    channel.tell(has=1)
    await _until_there(network, LATER, DIFFERING)
    channel.tell(has_ns=time.monotonic_ns())
    await channel.wait_async()


# -- memory ------------------------------------------------------------------------------------------------------------


@node
async def fill(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """How much greater the process is with so many keys in one of the stores."""
    write = _fill_strong if job.pattern == "strong" else _fill_weak
    await write(network, job, 0, BATCH)
    before = _resident_bytes()
    await write(network, job, BATCH, BATCH + job.count)
    channel.tell(bytes_per_key=(_resident_bytes() - before) / job.count)
    await channel.wait_async()


async def _fill_weak(network: zmesh.AgentNetwork, job: Job, first: int, end: int) -> None:
    for number in range(first, end):
        await network.state.register(f"{KEYS}{number}").set(os.urandom(job.size))
        if not number % BATCH:
            await network.state.flushed()
    await network.state.flushed()


async def _fill_strong(network: zmesh.AgentNetwork, job: Job, first: int, end: int) -> None:
    async def put(at: int) -> None:
        async def write(transaction: Transaction) -> None:
            for number in range(at, min(end, at + PUTS)):
                transaction.put(f"{KEYS}{number}", os.urandom(job.size))

        await network.state.transact(write, timeout_s=START_S)

    for crowd in range(first, end, BATCH):
        await asyncio.gather(*(put(at) for at in range(crowd, min(end, crowd + BATCH), PUTS)))


def _resident_bytes() -> int:
    gc.collect()
    return int(Path("/proc/self/statm").read_text().split()[1]) * PAGE_BYTES


ROLES: dict[str, Role] = {
    "state.write": write,
    "state.read": read,
    "state.write_one": write_one,
    "state.mortal": mortal,
    "state.persistent": persistent,
    "state.count": count,
    "state.spread": spread,
    "state.write_apart": write_apart,
    "state.be_apart": be_apart,
    "state.fill": fill,
}
