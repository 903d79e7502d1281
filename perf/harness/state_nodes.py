"""The nodes of ``perf/state.py``, which are processes with default settings and a shared home directory.

Three nodes are Raft voters. The measured clients run on the leader, on a follower, or in a fourth process that has no
replica.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import os
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import aclosing
from itertools import pairwise

import zmesh
from harness.launcher import START_S, Channel, Group, Job, Process, Role
from harness.mesh import Side, config_of, side_with, timed, warm_up_and_report
from harness.usage import Stopwatch, latency_values, memory_kib, time_awaits
from zmesh.state.strong.replica import RaftReplica

VOTERS = 3
# The benchmark's clients run on the Raft leader, on a follower, or outside the Raft group. ``Job.pattern`` says which.
PLACES = LEADER, FOLLOWER, OUTSIDE = "leader", "follower", "outside"
POLL_S = 0.02
# The nodes get this long to agree on the replicas, so that a measurement of writes does not include that work.
SETTLE_S = 3.0
# A voter counts as ready if it has fewer uncommitted Raft log entries than this.
MAX_UNCOMMITTED = 100


def node(main: Side) -> Role:
    """Make a role of ``main``. The role starts a node, and reports that it has joined before it runs ``main``."""

    @side_with(lambda job: config_of(job, f"node-{job.number}", client=job.number >= VOTERS))
    @functools.wraps(main)
    async def joined(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
        channel.tell(joined=1)
        await main(network, channel, job)

    return joined


# -- waiting for the Raft group ----------------------------------------------------------------------------------------


def own_replica() -> RaftReplica | None:
    """Return this process's Raft replica, if it has one."""
    return next((found for found in gc.get_objects() if isinstance(found, RaftReplica)), None)


async def until[T](find: Callable[[], T | None]) -> T:
    """Poll until ``find()`` returns a true value, and return that."""
    async with asyncio.timeout(START_S):
        while not (found := find()):  # noqa: ASYNC110  # no event to await
            await asyncio.sleep(POLL_S)
    return found


async def voting() -> RaftReplica:
    """Return this process's Raft replica once it sees three voters and a leader, and has committed most of its log."""

    def is_ready() -> bool:
        status = member.status()
        is_whole = len(status.configuration.voters) == VOTERS and not status.configuration.is_joint
        return is_whole and status.leader != "" and status.last_index - status.commit < MAX_UNCOMMITTED

    member = await until(own_replica)
    await until(is_ready)
    return member


async def hosts_clients(network: zmesh.AgentNetwork, job: Job) -> bool:
    """Wait until the Raft store is ready, and return whether the clients should run on this node."""
    if job.number in (0, VOTERS):
        # Write a dummy key, because the Raft store starts only when it is first used.
        await network.state.strong("wanted", timeout_s=START_S).put(b"")
    if job.number == VOTERS:
        return True
    status = (await voting()).status()
    followers = sorted(name for name in status.configuration.voters if name != status.leader)
    return network.node_id == {LEADER: status.leader, FOLLOWER: followers[0]}.get(job.pattern)


# -- controlling the nodes from the script -----------------------------------------------------------------------------


@contextlib.contextmanager
def started(job: Job, size: int = 0) -> Iterator[Group]:
    """Start numbered nodes in turn: by default three Raft voters, and a fourth if the clients run outside."""
    with Group(ends_by_kill=True) as group:
        for number in range(size or (VOTERS + (job.pattern == OUTSIDE))):
            group.start(job.numbered(number))
        yield group


def clients_of(group: Group) -> Process:
    """Wait until all nodes are ready, and return the process that runs the clients."""
    (process,) = [process for process in group.processes if process.ask()["hosts_clients"]]
    return process


def run_clients(group: Group) -> dict[str, float]:
    """Run the clients, and return their report together with the CPU time of all processes."""
    clients = clients_of(group)
    before_s = group.cpu_s()
    report = clients.order()
    return report | {"cpu_us_per_request": (group.cpu_s() - before_s) * 1e6 / (clients.job.count + clients.job.warmup)}


# -- reading and writing the Raft store --------------------------------------------------------------------------------

# All reads and writes use this one key.
KEY = "log"

Operation = Callable[[], Awaitable[object]]


async def run_concurrently(operation: Operation, job: Job, count: int) -> dict[str, float]:
    """Run ``count`` operations in ``job.in_flight`` tasks, and return their rate."""
    watch = Stopwatch()
    return watch.rate(count, await job.repeat(operation, count, zmesh.MinorityPartition))


def writing(network: zmesh.AgentNetwork, job: Job) -> Operation:
    """Return an operation that writes ``job.size`` bytes to the Raft store."""
    value, data = network.state.strong(KEY), bytes(job.size)
    return lambda: value.put(data)


def measuring(main: Side) -> Role:
    """Make a role that runs ``main`` only on the clients' node, after the script's start signal."""

    @node
    async def take_part(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
        is_asking = await hosts_clients(network, job)
        channel.tell(hosts_clients=is_asking)
        if is_asking:
            await channel.wait_async()
            await main(network, channel, job)

    return take_part


@measuring
async def write(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Measure concurrent writes."""
    await warm_up_and_report(network, channel, job, functools.partial(run_concurrently, writing(network, job), job))


@measuring
async def read(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Measure concurrent reads. For comparison, first measure writes, with a fifth as many operations."""
    await run_concurrently(writing(network, job), job, job.warmup)
    writes = await run_concurrently(writing(network, job), job, max(job.in_flight, job.count // 5))
    value = network.state.strong(KEY)

    async def read_all(count: int) -> dict[str, float]:
        reads = await run_concurrently(value.get, job, count)
        return reads | {"times_the_writes": reads["requests_per_second"] / writes["requests_per_second"]}

    await warm_up_and_report(network, channel, job, read_all)


@measuring
async def write_one(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Measure the latency of one write at a time."""
    put = writing(network, job)
    await run_concurrently(put, job, job.warmup)
    async with timed(network, job.transport):
        samples_ns = await time_awaits(put, job.count)
    channel.tell(**latency_values(samples_ns))


# -- leader failover ---------------------------------------------------------------------------------------------------


@node
async def report_leadership(network: zmesh.AgentNetwork, channel: Channel, _job: Job) -> None:
    """Each time the parent process asks, wait for a healthy Raft group, and report whether this node is the leader."""
    while True:
        await channel.wait_async()
        status = (await voting()).status()
        channel.tell(leads=status.leader == network.node_id, term=status.term)


@node
async def write_continuously(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Write continuously. When the parent process asks, report the longest recent gap between successful writes.

    A report covers the time since the previous report. It is sent only after a new write has succeeded, so that it
    includes the whole of an outage that is in progress.
    """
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


# -- CRDTs -------------------------------------------------------------------------------------------------------------

SHARED_KEY, KEYS, LATER = "shared", "key/", "later/"
# The pause between changes lets watchers see each change separately.
BETWEEN_S = 0.005
# The outage benchmark writes this many keys while one node is suspended.
DIFFERING = 10
# The benchmarks wait for a flush to disk after this many writes.
BATCH = 1000
PUTS = 10  # writes per transaction when filling the Raft store


async def _until_there(network: zmesh.AgentNetwork, prefix: str, count: int) -> None:
    """Wait until this node has ``count`` keys with the prefix."""
    seen: dict[str, None] = {}
    async with aclosing(network.state.watch(prefix)) as keys:
        async for key in keys:
            seen[key] = None
            if len(seen) >= count:
                return


async def _write_registers(network: zmesh.AgentNetwork, numbers: range, value_of: Callable[[int], object]) -> None:
    for number in numbers:
        await network.state.register(f"{KEYS}{number}").set(value_of(number))
        if not number % BATCH:
            await network.state.flushed()
    await network.state.flushed()


async def _until_nodes(network: zmesh.AgentNetwork, count: int) -> None:
    """Wait until exactly ``count`` nodes are active."""
    await until(lambda: len(network.registry.nodes(zmesh.NodeStatus.ACTIVE)) == count)


@node
async def count(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Increment a counter on the first node, while the other nodes replicate it."""
    counter = network.state.counter(SHARED_KEY)
    await _until_nodes(network, VOTERS)
    await counter.value()
    channel.tell(hosts_clients=job.number == 0)
    await channel.wait_async()
    for _ in range(job.warmup):
        await counter.add()
    watch = Stopwatch()
    for _ in range(job.count):
        await counter.add()
    report = watch.rate(job.count, job.count)
    assert await counter.value() == job.count + job.warmup
    channel.tell(**report)


@node
async def spread(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Change a register repeatedly on the first node. The other nodes report when they saw each change."""
    register = network.state.register(SHARED_KEY)
    await _until_nodes(network, VOTERS)
    await register.value()
    channel.tell(hosts_clients=job.number == 0)
    if job.number == 0:
        await channel.wait_async()
        changed_ns = []
        for number in range(job.count):
            changed_ns.append(time.monotonic_ns())
            await register.set(number)
            await asyncio.sleep(BETWEEN_S)
        channel.tell(changed=changed_ns)
    else:
        seen_ns = [0] * job.count
        async for value in register.watch():
            if value is not None:
                seen_ns[value] = time.monotonic_ns()
            if value == job.count - 1:
                break
        channel.tell(seen=seen_ns)


# -- resynchronization after an outage ---------------------------------------------------------------------------------


@node
async def write_apart(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Write many keys, and then a few more while the peer is suspended and considered dead.

    Report this node's byte counters before and after the peer catches up.
    """
    await _until_nodes(network, 2)
    await _write_registers(network, range(job.count), lambda number: number)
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


def _bytes(network: zmesh.AgentNetwork) -> int:
    statistics = network.statistics()
    return statistics.bytes_sent + statistics.bytes_received


@node
async def be_apart(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Receive the keys from ``write_apart``, and report when each of its two batches has arrived.

    The benchmark suspends this process between the batches, to simulate an outage.
    """
    await _until_there(network, KEYS, job.count)
    channel.tell(has=1)
    await _until_there(network, LATER, DIFFERING)
    channel.tell(has_ns=time.monotonic_ns())


# -- memory ------------------------------------------------------------------------------------------------------------


@node
async def write_bursts(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Make bursts of the writes that ``job.pattern`` names on the first node, while the other nodes replicate them."""
    state = network.state
    value = os.urandom(job.size)
    counter = state.counter(SHARED_KEY)
    fields = state.map(SHARED_KEY)
    writes: dict[str, Callable[[int], Awaitable[object]]] = {
        "add": lambda _number: counter.add(),
        "put": lambda _number: state.put(SHARED_KEY, value),
        "keys": lambda number: state.put(f"{KEYS}{number}", value),
        "fields": lambda number: fields.set(str(number), value),
    }
    write = writes[job.pattern]
    await _until_nodes(network, VOTERS)
    if job.number == 0:
        for number in range(job.in_flight):
            await write(number)
        await asyncio.sleep(SETTLE_S)
    channel.tell(hosts_clients=job.number == 0)
    await channel.wait_async()
    for _ in range((job.count + job.warmup) // job.in_flight):
        for number in range(job.in_flight):
            await write(number)
        await state.flushed()
        await asyncio.sleep(POLL_S)
    channel.tell()


@node
async def fill(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Write ``job.count`` keys to the store that ``job.pattern`` names, and report the memory growth per key."""
    write = _fill_strong if job.pattern == "strong" else _fill_weak
    await write(network, job, 0, BATCH)
    before = _resident_bytes()
    await write(network, job, BATCH, BATCH + job.count)
    channel.tell(bytes_per_key=(_resident_bytes() - before) / job.count)


async def _fill_weak(network: zmesh.AgentNetwork, job: Job, first: int, end: int) -> None:
    await _write_registers(network, range(first, end), lambda _: os.urandom(job.size))


async def _fill_strong(network: zmesh.AgentNetwork, job: Job, first: int, end: int) -> None:
    async def put(at: int) -> None:
        async def write(transaction: zmesh.Transaction) -> None:
            for number in range(at, min(end, at + PUTS)):
                transaction.put(f"{KEYS}{number}", os.urandom(job.size))

        await network.state.transact(write, timeout_s=START_S)

    for batch in range(first, end, BATCH):
        await asyncio.gather(*(put(at) for at in range(batch, min(end, batch + BATCH), PUTS)))


def _resident_bytes() -> int:
    gc.collect()
    return memory_kib(os.getpid(), "VmRSS") * 1024
