"""Measures the Raft store and CRDTs, and compares the Raft store with etcd and PySyncObj.

Run: ``python perf/state.py --case strong-writes/64``.

Three nodes run in separate processes, with default settings and Unix sockets. A write to the Raft store has 100 bytes,
and is acknowledged when two nodes have fsynced it. Set TMPDIR to measure another disk.

- ``strong-writes/64``, ``strong-reads/64``: linearizable operations per second, with 64 concurrent clients.
  For writes, ``--against`` adds ``times_the_other``: the CPU time relative to another checkout.
- ``strong-write/1``: the latency of one write at a time.
- ``leader-killed``: the write outage after the leader is killed, over 200 kills.
- ``counter``: increments of a CRDT counter per second.
- ``burst/add``, ``burst/put``, ``burst/keys``, ``burst/fields``: the CPU time of all nodes per write, in bursts of
  1,000 additions to a counter, puts of one key, puts of different keys, or fields of a map. ``burst/large-put`` and
  ``burst/large-keys`` write 1 MiB, in bursts of 20. ``--against`` compares these cases too.
- ``change``: the time until a change to a CRDT reaches all three nodes.
- ``apart``: the traffic and the time to resynchronize two nodes when 10 of 100,000 keys differ.
- ``memory/strong``, ``memory/weak``: one node's memory per 100-byte key, in the Raft store and outside it.

``--rival`` adds a three-server cluster of etcd or PySyncObj on unencrypted TCP, and downloads it into ``build/rivals``.
etcd's clients run in a separate process, like ``--clients outside``. PySyncObj's clients run in the leader's process,
like ``--clients leader``. PySyncObj has three variants: ``defaults`` replicates every 100 ms without fsync, ``quick``
replicates every 10 ms, and ``synced`` also fsyncs each entry.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Any

from harness import runner, state_nodes
from harness.launcher import RUN_S, TCP, Channel, Group, Job, measure_client
from harness.rivals import etcd_cluster
from harness.runner import Contender, Goal, Measured, Results, loop_names, measure_against, run_script
from harness.servers import binary_of, free_port, install, library
from harness.state_nodes import LEADER, OUTSIDE, PLACES, VOTERS, clients_of, node, run_clients, started, writing
from harness.usage import Stopwatch, cpu_s, duration_values, latency_values, only, profiled

import zmesh

# -- the other stores: three servers each, on loopback -----------------------------------------------------------------

# The etcd benchmark writes to the Raft leader from a separate process, with the client in ``harness.rivals``. PySyncObj
# has no separate client, so its Raft leader makes the writes itself.

KINDS = DEFAULTS, QUICK, SYNCED = "defaults", "quick", "synced"  # PySyncObj's variants
TICK_S = 0.05  # PySyncObj's default poll timeout
# These are PySyncObj's poll timeout and replication interval, tuned for the highest write throughput.
QUICK_TICK_S, QUICK_APPEND_S = 0.001, 0.01


def measure_etcd(job: Job) -> Measured:
    """Run the client against a new etcd cluster, and return its report with the CPU time of all processes."""
    with etcd_cluster(VOTERS) as (port, pids):
        before_s = sum(map(cpu_s, pids))
        report = measure_client(replace(job, address=str(port)))
        used_us = (sum(map(cpu_s, pids)) - before_s) * 1e6 + report.get("cpu_ns", 0) / 1000
        return report | {"cpu_us_per_request": used_us / (job.count + job.warmup)}


# -- PySyncObj ---------------------------------------------------------------------------------------------------------


def measure_pysyncobj(job: Job) -> dict[str, Any]:
    """Run three PySyncObj processes, and return the leader's report with the CPU time of all three."""
    addresses = ",".join(f"127.0.0.1:{free_port()}" for _ in range(VOTERS))
    with Group(ends_by_kill=True) as group:
        for number in range(VOTERS):
            group.launch(replace(job, number=number, address=addresses))
        return run_clients(group)


def pysyncobj(channel: Channel, job: Job) -> None:
    """Run one PySyncObj node. Calling ``doTick`` directly is faster than using PySyncObj's background thread."""
    log, tick_s = _log_of(job), TICK_S if job.pattern == DEFAULTS else QUICK_TICK_S
    while not log.isReady() or log._getLeader() is None:
        log.doTick(tick_s)
    leads = log._getLeader() == log.selfNode
    channel.tell(hosts_clients=leads)
    while not (leads and channel.told_within(0)):
        log.doTick(tick_s)
    _put_all(log, tick_s, job, job.warmup)
    watch = Stopwatch()
    channel.tell(**watch.rate(job.count, _put_all(log, tick_s, job, job.count)))
    while True:
        log.doTick(tick_s)


def _log_of(job: Job) -> Any:
    module = library("pysyncobj")
    settings = {} if job.pattern == DEFAULTS else {"appendEntriesPeriod": QUICK_APPEND_S}
    if job.pattern == SYNCED:
        _sync_each(library("pysyncobj", "pysyncobj.journal").FileJournal)

    class Table(module.SyncObj):  # type: ignore[misc, name-defined]  # PySyncObj is untyped.
        def __init__(self) -> None:
            others = job.address.split(",")
            own = others.pop(job.number)
            journal = os.path.join(job.home, f"journal-{job.number}")
            super().__init__(own, others, module.SyncObjConf(autoTick=False, journalFile=journal, **settings))
            self.values: dict[str, bytes] = {}

        @module.replicated  # type: ignore[untyped-decorator]  # PySyncObj is untyped.
        def put(self, key: str, value: bytes) -> None:
            self.values[key] = value

    return Table()


def _sync_each(journal: Any) -> None:
    add = journal.add

    def synced(self: Any, *entry: object) -> None:
        add(self, *entry)
        self.flush()

    journal.add = synced


def _put_all(log: Any, tick_s: float, job: Job, count: int) -> int:
    """Make ``count`` writes, ``job.in_flight`` at a time, and return how many succeeded."""
    value, ended, succeeded, begun = bytes(job.size), 0, 0, 0

    def told(_result: object, error: int) -> None:
        nonlocal ended, succeeded
        ended += 1
        succeeded += not error

    while ended < count:
        while begun < min(count, ended + job.in_flight):
            log.put("log", value, callback=told)
            begun += 1
        log.doTick(tick_s)
    return succeeded


# -- profiling writes to the Raft store --------------------------------------------------------------------------------


def profile_writes(job: Job) -> None:
    """Run the writes without cProfile and then with it, and print each process's CPU time to standard error."""
    for is_profiled in (0, 1):
        with started(replace(job, pattern=OUTSIDE, subscribers=is_profiled)) as group:
            asking = clients_of(group)
            for process in group.processes:
                process.tell()
            print(f"\n{asking.ask()['requests_per_second']:,.0f} writes per second", file=sys.stderr)
            for process in group.processes:
                if process is not asking:
                    process.order()


@node
async def write_profiled(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Profile one node during the write benchmark. The node is either the writing client or a Raft voter."""
    is_asking = await state_nodes.hosts_clients(network, job)
    if is_asking:
        await state_nodes.run_concurrently(writing(network, job), job, job.warmup)
    channel.tell(hosts_clients=is_asking)
    await channel.wait_async()
    member = state_nodes.own_replica()
    name = "client" if member is None else "leader" if member.is_leader else "follower"
    report = {}
    with profiled(name, "write", job.count, uses_cprofile=bool(job.subscribers)):
        if is_asking:
            report = await state_nodes.run_concurrently(writing(network, job), job, job.count)
        else:
            await channel.wait_async()
    channel.tell(**report)


PAYLOAD_BYTES = 100
IN_FLIGHT = 64
WRITES, READS, ONE = "strong-writes/64", "strong-reads/64", "strong-write/1"
KILLED, COUNTER, CHANGE, APART = "leader-killed", "counter", "change", "apart"
GOALS = (
    Goal(WRITES, "requests_per_second", "etcd", at_least=1.5),
    Goal(WRITES, "requests_per_second", "pysyncobj", at_least=10),
    Goal(READS, "times_the_writes", "", at_least=5),
    Goal(ONE, "p50_us", "etcd", at_most=1),
    Goal(KILLED, "p50_s", "", at_most=0.3),
    Goal(KILLED, "p99_s", "", at_most=0.8),
    Goal(COUNTER, "requests_per_second", "", at_least=200_000),
    Goal("burst/add", "times_the_other", "", at_most=2.5),
    Goal("burst/put", "times_the_other", "", at_most=1.5),
    Goal(CHANGE, "p99_us", "", at_most=20_000),
    Goal(APART, "kib_exchanged", "", at_most=64),
    Goal(APART, "synchronised_s", "", at_most=1),
)

Measure = Callable[[Job], Measured]


RATE = ("requests_per_second", "lost", "cpu_us_per_request")


def measure_zmesh(job: Job) -> Measured:
    with started(job) as group:
        return run_clients(group)


def selected(metrics: Sequence[str], measure: Measure, job: Job) -> Measured:
    return only(measure(job), *metrics)


def measure_killed(job: Job) -> Measured:
    """Repeatedly kill the Raft leader while a separate client process writes, and measure each outage."""
    outages_s = []
    with started(job) as group:
        client = group.start(replace(job, role="state_nodes.write_continuously", number=VOTERS))
        for _ in range(job.count):
            leader = _leader(group)
            # The client reports its longest gap between writes since its previous report. Discard one report now, so
            # that the next covers only the kill.
            client.order()
            group.processes[leader].signal(signal.SIGKILL)
            outages_s.append(client.order()["longest_s"])
            group.restart(leader).ask()
    return duration_values(outages_s) | {"kills": len(outages_s)}


def _leader(group: Group) -> int:
    """Wait until the three voters agree on a leader, and return its index."""
    while True:
        members = group.processes[:-1]
        for process in members:
            process.tell()
        report = [process.ask(RUN_S) for process in members]
        leading = [number for number, one in enumerate(report) if one["leads"]]
        if len(leading) == 1 and len({one["term"] for one in report}) == 1:
            return leading[0]
        time.sleep(0.1)


def measure_change(job: Job) -> Measured:
    """Measure how long a change takes to reach the last of three replicas."""
    with started(job) as group:
        writer = clients_of(group)
        changed = writer.order()["changed"]
        seen = [other.ask(RUN_S)["seen"] for other in group.processes if other is not writer]
    last = [max(times) for times in zip(*map(_with_merged, seen), strict=True)]
    delays_ns = [after - before for before, after in zip(changed, last, strict=True)]
    return only(latency_values(delays_ns), "p50_us", "p99_us")


def _with_merged(seen_ns: list[int]) -> list[int]:
    """Fill in the arrival times of the changes that a watcher never saw, which are 0 in ``seen_ns``.

    Such a change was overwritten by a later change, so it gets the arrival time of that later change.
    """
    for number in reversed(range(len(seen_ns) - 1)):
        seen_ns[number] = seen_ns[number] or seen_ns[number + 1]
    return seen_ns


def measure_apart(job: Job) -> Measured:
    """Suspend a node until it is declared dead, write more keys, resume it, and measure how it catches up."""
    with started(job, 1) as group:
        writer, other = group.processes[0], group.start(replace(job, role="state_nodes.be_apart", number=1))
        writer.ask(RUN_S)
        other.ask(RUN_S)
        other.signal(signal.SIGSTOP)
        before = writer.order()["bytes"]
        goes_on_ns = time.monotonic_ns()
        other.signal(signal.SIGCONT)
        has_ns, together_ns = other.ask(RUN_S)["has_ns"], writer.ask(RUN_S)["together_ns"]
        exchanged = writer.order()["bytes"] - before
    return {
        "kib_exchanged": exchanged / 1024,
        "synchronised_s": max(0.0, (has_ns - together_ns) / 1e9),
        "since_it_goes_on_s": (has_ns - goes_on_ns) / 1e9,
    }


# -- cases -------------------------------------------------------------------------------------------------------------


def strong(case: str, options: argparse.Namespace, loops: list[str]) -> Iterator[Contender]:
    """Yield the configurations to compare in a Raft benchmark: first those of zmesh, then etcd and PySyncObj."""
    role, count, in_flight, metrics = {
        WRITES: ("write", 20_000, IN_FLIGHT, RATE),
        # The CPU time of the reads is omitted, because it includes the writes that they are compared with.
        READS: ("read", 50_000, IN_FLIGHT, ("requests_per_second", "lost", "times_the_writes")),
        ONE: ("write_one", 1000, 1, ("p50_us", "p99_us")),
    }[case]
    job = scaled(Job(f"state_nodes.{role}", count, PAYLOAD_BYTES, count // 10, in_flight), options.scale)
    measure = partial(selected, metrics)
    own_measure = partial(measure_against, options.against if case == WRITES else None, "cpu_us_per_request", measure)
    for loop, place in product(loops, options.clients or ([LEADER, OUTSIDE] if "etcd" in options.rival else [LEADER])):
        run = partial(own_measure, measure_zmesh, replace(job, loop=loop, pattern=place))
        yield Contender("zmesh", f"clients:{place},{job.transport},{loop}", run, loop, job.transport)
    if "etcd" in options.rival and case != READS:
        run = partial(measure, measure_etcd, replace(job, role="rivals.etcd", subscribers=1))
        yield Contender("etcd", "etcd,3-servers,tcp", run, transport=TCP)
    for kind in KINDS if "pysyncobj" in options.rival and case == WRITES else ():
        # PySyncObj is slow, so it gets a fifth of the writes.
        run = partial(measure, measure_pysyncobj, scaled(replace(job, role="pysyncobj", pattern=kind), 0.2))
        yield Contender("pysyncobj", f"pysyncobj,{kind},tcp", run, transport=TCP)


def measure_memory(job: Job) -> Measured:
    with started(job, 1) as group:
        return group.processes[0].ask(RUN_S)


ZMESH_ONLY: dict[str, tuple[Measure, Job]] = {
    KILLED: (measure_killed, Job("state_nodes.report_leadership", 200, PAYLOAD_BYTES, 0)),
    COUNTER: (partial(selected, RATE, measure_zmesh), Job("state_nodes.count", 1_000_000, 0, 100_000)),
    CHANGE: (measure_change, Job("state_nodes.spread", 1000, 0, 0)),
    APART: (measure_apart, Job("state_nodes.write_apart", 100_000, 0, 0)),
    "memory/weak": (measure_memory, Job("state_nodes.fill", 100_000, PAYLOAD_BYTES, 0, pattern="weak")),
    "memory/strong": (measure_memory, Job("state_nodes.fill", 100_000, PAYLOAD_BYTES, 0, pattern="strong")),
}


# Each job's ``in_flight`` is the number of writes in a burst.
BURSTS = {
    "burst/add": Job("state_nodes.write_bursts", 100_000, 0, 0, 1000, pattern="add"),
    "burst/put": Job("state_nodes.write_bursts", 10_000, PAYLOAD_BYTES, 0, 1000, pattern="put"),
    "burst/keys": Job("state_nodes.write_bursts", 5000, PAYLOAD_BYTES, 0, 1000, pattern="keys"),
    "burst/fields": Job("state_nodes.write_bursts", 10_000, PAYLOAD_BYTES, 0, 1000, pattern="fields"),
    "burst/large-put": Job("state_nodes.write_bursts", 200, 1 << 20, 0, 20, pattern="put"),
    "burst/large-keys": Job("state_nodes.write_bursts", 60, 1 << 20, 0, 20, pattern="keys"),
}


def scaled(job: Job, scale: float) -> Job:
    """Return a copy of ``job`` with its operation counts multiplied by ``scale``."""
    least = job.in_flight
    return replace(job, count=max(least, int(job.count * scale)), warmup=max(least, int(job.warmup * scale)))


def parse(argv: list[str]) -> argparse.Namespace:
    parser = runner.benchmark_parser(__doc__)
    runner.add_choices(parser, "--rival", ["etcd", "pysyncobj"], "also measure this system")
    runner.add_choices(
        parser,
        "--clients",
        PLACES,
        "where the Raft store's clients run (default: leader, and also outside with --rival etcd)",
    )
    parser.add_argument(
        "--against", type=runner.checkout, metavar="DIRECTORY", help="compare the CPU time of writes with this checkout"
    )
    parser.add_argument("--profile", action="store_true", help="only print a CPU profile of Raft writes")
    return parser.parse_args(argv)


def main(argv: list[str]) -> int:
    options = parse(argv)
    loops = loop_names(options.loop)
    if options.profile:
        job = scaled(Job("write_profiled", 20_000, PAYLOAD_BYTES, 2000, IN_FLIGHT, loop=loops[0]), options.scale)
        profile_writes(job)
        return 0
    results = Results(GOALS, options)
    for name in options.rival:
        (install if name == "pysyncobj" else binary_of)(name)
    for case in (WRITES, READS, ONE):
        results.measure(case, strong(case, options, loops))
    for case, (measure, job) in ZMESH_ONLY.items():
        runs = {loop: partial(measure, scaled(replace(job, loop=loop), options.scale)) for loop in loops}
        results.measure(case, [Contender("zmesh", f"{job.pattern or 'defaults'},{each}", runs[each]) for each in loops])
    for case, job in BURSTS.items():
        measure = partial(measure_against, options.against, "cpu_us_per_request", measure_zmesh)
        runs = {loop: partial(measure, scaled(replace(job, loop=loop), options.scale)) for loop in loops}
        results.measure(case, [Contender("zmesh", each, runs[each]) for each in loops])
    return results.finish()


if __name__ == "__main__":
    run_script(main)
