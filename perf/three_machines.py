"""Measures the idle cost of a node, and ``sync_state``, in a mesh of three machines with default settings.

Run: ``python perf/three_machines.py --runs 1``, which takes a little over two minutes.

Each node has its own process, keys and machine id, so the nodes connect with CURVE, and each stores a replica. They run
in a network namespace of their own, which needs Linux, ``unshare`` and ``ip``. Set TMPDIR to measure another disk.

- ``fresh/idle``, ``used-state/idle``, ``used-lock/idle``, ``holds-lock/idle``: the CPU time and the wake-ups of one
  idle node, in all its threads. The mesh goes through these phases in order: each node writes a key, takes and
  releases a lock, and holds a lock. Each phase settles for 15 s, and is then measured for 10 s.
- ``eventual/sync-state``, ``causal/sync-state``, ``quorum/sync-state``, ``strong/sync-state``: each machine in turn
  writes 100 values of 100 bytes, 20 ms apart, while the other two watch the key at the same consistency level.
  ``p50_us`` and ``p99_us`` are the duration of the call. ``seen_p50_us`` and ``seen_p99_us`` count from the start of
  the call until another machine's watch yields the value. At ``STRONG``, one of the three writers is the Raft leader.
"""

from __future__ import annotations

import asyncio
import json
import resource
import sys
import time
from bisect import bisect_left
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, aclosing, contextmanager
from functools import partial
from pathlib import Path
from statistics import mean

from harness import runner
from harness.launcher import CURVE, START_S, Channel, Group, Job
from harness.mesh import timed
from harness.runner import OURS, Contender, Measured, Results, loop_names, run_script
from harness.state_nodes import until, voting
from harness.usage import latency_values, only
from harness.whole_mesh import separate_machines

import zmesh

MACHINES = 3
SETTLE_S = 15.0
IDLE_S = 10.0
WRITES = 100  # of each machine, at each level
VALUE_BYTES = 100
PAUSE_S = 0.02  # A write does not queue behind the previous one.

# A watcher reports the number of each value that it saw, and the time.
Sighting = tuple[int, int]


class Machine:
    """The node of one child process. Each public method is a command of the script."""

    def __init__(self, network: zmesh.AgentNetworkManager, stack: AsyncExitStack) -> None:
        self._network = network
        self._stack = stack
        self._watch: AsyncIterator[bytes | None]
        self._state: zmesh.DistributedState

    async def converge(self) -> None:
        await until(lambda: len(self._network.registry.nodes(zmesh.NodeStatus.ACTIVE)) == MACHINES)

    async def use_state(self) -> None:
        await self._network.state.put(self._network.node_id, bytes(VALUE_BYTES))

    async def use_lock(self) -> None:
        async with self._network.coordinator.lock(self._network.node_id):
            await voting()

    async def hold_lock(self) -> None:
        await self._stack.enter_async_context(self._network.coordinator.lock(self._network.node_id))

    async def idle(self, seconds: float) -> Measured:
        """Do nothing, and return the cost. A thread wakes up once for each of its voluntary context switches."""
        switches = resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw
        cpu_s = time.process_time()
        await asyncio.sleep(seconds)
        return {
            "cpu_ms_per_second": 1000 * (time.process_time() - cpu_s) / seconds,
            "wakeups_per_second": (resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw - switches) / seconds,
        }

    async def create(self, key: str, level: str) -> None:
        """Write the value number 0, until all machines store the key."""
        consistency = zmesh.ConsistencyLevel(level)
        self._state = zmesh.DistributedState(state_id=key, agent_id=1, consistency_level=consistency)
        async with asyncio.timeout(START_S):
            while len(self._state.replicas) < MACHINES:
                await self._write(0)
        if consistency is zmesh.ConsistencyLevel.STRONG:
            await voting()

    async def write(self, count: int) -> list[tuple[int, int]]:
        """Write the values from number 1 to ``count``, and return when each call started and ended."""
        async with timed(self._network, CURVE):
            return [await self._write(number) for number in range(1, count + 1)]

    async def _write(self, number: int) -> tuple[int, int]:
        await asyncio.sleep(PAUSE_S)
        self._state.data = number.to_bytes(VALUE_BYTES)
        started_ns = time.monotonic_ns()
        self._state = await self._network.sync_state(self._state)
        return started_ns, time.monotonic_ns()

    async def start_watch(self, key: str, level: str) -> None:
        """Watch a key until it has its first value."""
        watch = self._network.state.key(key, consistency=zmesh.ConsistencyLevel(level)).watch()
        self._watch = await self._stack.enter_async_context(aclosing(watch))
        while await anext(self._watch) is None:
            pass

    async def watch_until(self, last: int) -> list[Sighting]:
        sightings = []
        async for data in self._watch:
            number = int.from_bytes(data or b"")
            sightings.append((number, time.monotonic_ns()))
            if number == last:
                break
        return sightings


async def run_machine(channel: Channel, job: Job) -> None:
    """Run a node and the script's commands. The first node invites the others through ``Job.server_key``."""
    network = zmesh.AgentNetworkManager(
        node_id=f"machine-{job.number}",
        home=Path(job.home, str(job.number)),
        listen=f"tcp://{separate_machines()}:0",
        join=job.server_key or None,
        # Real machines cannot reach each other's Unix sockets, but these nodes could.
        unix_sockets=False,
    )
    async with network, AsyncExitStack() as stack:
        machine = Machine(network, stack)
        channel.tell(address="", server_key=job.server_key or network.invite(machines=MACHINES - 1))
        while command := await channel.next_command():
            name, arguments = json.loads(command)
            channel.tell(result=await getattr(machine, name)(*arguments))


@contextmanager
def started(loop: str) -> Iterator[Group]:
    with Group(ends_by_kill=True) as group:
        for number in range(MACHINES):
            group.start(Job("run_machine", number=number, loop=loop))
        group.call(Machine.converge)
        yield group


# This maps each idle case to the command that begins its phase.
PHASES = {
    "fresh/idle": Machine.converge,
    "used-state/idle": Machine.use_state,
    "used-lock/idle": Machine.use_lock,
    "holds-lock/idle": Machine.hold_lock,
}
LEVELS = {f"{level.value}/sync-state": level.value for level in zmesh.ConsistencyLevel}


def measure_idle(cases: Sequence[str], scale: float, contender: Contender) -> list[Measured]:
    results: list[Measured] = []
    with started(contender.loop) as group:
        for case, begin in PHASES.items():
            group.call(begin)
            if case in cases:
                time.sleep(SETTLE_S * scale)
                costs = group.call(Machine.idle, IDLE_S * scale)
                results.append({metric: mean(cost[metric] for cost in costs) for metric in costs[0]})
    return results


def delays_until_seen(started_ns: Sequence[int], sightings: Sequence[Sighting]) -> Iterator[int]:
    """Yield the delay of each write. A watch can skip a value, which then counts as seen with the next one."""
    numbers = [number for number, _ in sightings]
    for number, at_ns in enumerate(started_ns, 1):
        _, seen_ns = sightings[bisect_left(numbers, number)]
        yield seen_ns - at_ns


def measure_level(group: Group, level: str, count: int) -> Measured:
    calls_ns: list[int] = []
    delays_ns: list[int] = []
    for writer in group.processes:
        key = f"{level}/{writer.job.number}"
        watchers = [process for process in group.processes if process is not writer]
        group.call(Machine.create, key, level, among=[writer])
        group.call(Machine.start_watch, key, level, among=watchers)
        for watcher in watchers:
            watcher.tell(json.dumps([Machine.watch_until.__name__, [count]]))
        (calls,) = group.call(Machine.write, count, among=[writer])
        calls_ns += [ended_ns - started_ns for started_ns, ended_ns in calls]
        for watcher in watchers:
            delays_ns += delays_until_seen([started_ns for started_ns, _ in calls], watcher.ask()["result"])
    metrics = ("p50_us", "p99_us")
    seen = latency_values(delays_ns)
    return only(latency_values(calls_ns), *metrics) | {f"seen_{metric}": seen[metric] for metric in metrics}


def measure_levels(cases: Sequence[str], scale: float, contender: Contender) -> list[Measured]:
    with started(contender.loop) as group:
        return [measure_level(group, LEVELS[case], max(1, round(WRITES * scale))) for case in cases]


def main(argv: list[str]) -> int:
    options = runner.benchmark_parser(__doc__).parse_args(argv)
    if separate_machines() is None:
        sys.exit(f"{sys.argv[0]}: cannot create a network namespace; install 'unshare' and 'ip', or run as root")
    results = Results((), options)
    contenders = [Contender(OURS, f"{CURVE},{loop}", loop=loop) for loop in loop_names(options.loop)]
    for offered, measure in ((PHASES, measure_idle), (LEVELS, measure_levels)):
        cases = list(filter(results.wants, offered))
        results.measure_together(cases, contenders, partial(measure, cases, options.scale))
    return results.finish()


if __name__ == "__main__":
    run_script(main)
