"""Measures the throughput and latency of durable messages, or tests them with crashes.

Run: ``python perf/durable.py --transport unix``. Two nodes run in separate processes. A message has 256 B, and is
delivered once both nodes have fsynced it.

- ``delivered/256``: 1,000 tasks each send a message, wait until it is delivered, and repeat.
- ``handled/256``: the same, but each task waits until the handler has returned.
- ``one-at-a-time/256``: the latency of one delivery, also relative to appending and fsyncing 4 KiB.

``--rival`` adds a single Redis (streams, ``appendfsync always``), NATS JetStream or etcd server to ``delivered/256``,
and downloads it into ``build/rivals``. Their clients write pre-encoded bytes to unencrypted TCP sockets, so only the
``unix`` transport is compared with them. All data is in temporary directories. Set TMPDIR to measure another disk.

In the crash tests, handlers commit each message to a database with ``zmesh.once``. None may be lost or applied twice.

- ``--soak SECONDS`` and ``--messages N`` kill the sender and the receiver, or suspend them for up to a minute, at
  random intervals of 0.2 to 30 s. They also check the order of the messages. SIGTERM ends the faults early.
- ``--queue N`` makes five nodes publish to a queue group and consume from it. They are killed in turn, and restarted
  after 0.5 s or 14 s.
"""

from __future__ import annotations

import argparse
import asyncio
import cProfile
import dataclasses
import gc
import io
import itertools
import math
import os
import pstats
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from harness import durable_soak, mesh, queue_soak
from harness import rivals as rivals_module
from harness.mesh import CONNECTING, LISTENING, Tally, announce, side, timed
from harness.rivals import RIVALS, Rival, RivalMissing, measure_rival
from harness.runner import (
    CURVE,
    STALL_S,
    START_S,
    TCP,
    TRANSPORTS,
    Channel,
    Contender,
    Goal,
    Job,
    Measured,
    Results,
    Role,
    above_zero,
    at_least,
    benchmark_parser,
    latency_values,
    loop_names,
    play_role,
    run_interleaved,
    run_script,
)
from throughput import run_one_way

import zmesh
from zmesh.base.sqlite.journal import Journal

# -- the sides ---------------------------------------------------------------------------------------------------------

# The receiver is the same as in ``throughput.py``, because durable messages need no special handler.

# If ``Job.pattern`` has this value, the sender waits until each message is handled, not just delivered.
UNTIL_HANDLED = "handled"
PAGE_BYTES = 4096
# This many fdatasync calls are timed before the messages, and again after them.
SYNCS = 200
PROFILE_LINES = 25


@side
async def send_many(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Send messages from ``job.in_flight`` concurrent tasks. Each task waits for a receipt after every message."""
    agent = await _ready(network)
    await _send_all(agent, job, job.warmup, job.size - 1)
    await channel.wait_async()
    async with timed(network, job.transport) as watch:
        ended = await _send_all(agent, job, job.count, job.size)
        elapsed_s = (time.monotonic_ns() - watch.started_ns) / 1e9
        values = watch.values()
    await channel.wait_async()
    channel.tell(sent=job.count, received=ended, elapsed_s=elapsed_s, **values)


async def _ready(network: zmesh.AgentNetwork) -> zmesh.Agent:
    agent = await network.register_agent(CONNECTING)
    await network.registry.wait_for_agent(LISTENING, timeout_s=START_S)
    return agent


async def _send_all(agent: zmesh.Agent, job: Job, count: int, size: int) -> int:
    payload = bytes(size)
    tasks = (_send_some(agent, payload, share, job.pattern) for share in job.shares(count))
    return sum(await asyncio.gather(*tasks))


async def _send_some(agent: zmesh.Agent, payload: bytes, count: int, pattern: str) -> int:
    ended = 0
    for _ in range(count):
        receipt = await agent.send(LISTENING, payload, durable=True)
        try:
            await (receipt.handled(STALL_S) if pattern == UNTIL_HANDLED else receipt.delivered())
        except (zmesh.RequestTimeout, zmesh.MessageFailed):
            # The benchmark counts this message as lost.
            continue
        ended += 1
    return ended


@side
async def send_one(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Measure the delivery latency of single messages. For comparison, also time fdatasync on the same disk."""
    agent = await _ready(network)
    await _one_by_one(agent, job.warmup, job.size - 1)
    await channel.wait_async()
    syncs_ns = _fdatasyncs(Path(job.home))
    async with timed(network, job.transport) as watch:
        samples_ns = await _one_by_one(agent, job.count, job.size)
        values = watch.values()
    syncs_ns += _fdatasyncs(Path(job.home))
    await channel.wait_async()
    fdatasync_us = latency_values(syncs_ns)["p50_us"]
    channel.tell(fdatasync_p50_us=fdatasync_us, **latency_values(samples_ns), **values)


async def _one_by_one(agent: zmesh.Agent, count: int, size: int) -> list[int]:
    payload, samples_ns = bytes(size), []
    for _ in range(count):
        started = time.monotonic_ns()
        receipt = await agent.send(LISTENING, payload, durable=True)
        await receipt.delivered(STALL_S)
        samples_ns.append(time.monotonic_ns() - started)
    return samples_ns


def _fdatasyncs(directory: Path) -> list[int]:
    """Repeatedly append a page to a file and sync it, and return the durations in nanoseconds."""
    file = os.open(directory / "appended", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    page, samples_ns = bytes(PAGE_BYTES), []
    try:
        for _ in range(SYNCS):
            started = time.monotonic_ns()
            os.write(file, page)
            os.fdatasync(file)
            samples_ns.append(time.monotonic_ns() - started)
    finally:
        os.close(file)
    return samples_ns


# -- profiling ---------------------------------------------------------------------------------------------------------


@side
async def profiled_receive(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Run the receiver, and print its profile to standard error. The profile includes the warm-up."""
    tally = Tally(channel, job)
    await network.register_agent(LISTENING, handler=tally.handle)
    announce(network, channel)
    with _reported(job, job.warmup + job.count):
        await tally.report()
        await channel.until_ended()


@side
async def profiled_send(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Run the sender, and print its profile to standard error."""
    agent = await _ready(network)
    await _send_all(agent, job, job.warmup, job.size - 1)
    await channel.wait_async()
    async with timed(network, job.transport) as watch:
        with _reported(job, job.count):
            ended = await _send_all(agent, job, job.count, job.size)
        elapsed_s = (time.monotonic_ns() - watch.started_ns) / 1e9
    await channel.wait_async()
    channel.tell(sent=job.count, received=ended, elapsed_s=elapsed_s, **watch.values())


@contextmanager
def _reported(job: Job, messages: int) -> Iterator[None]:
    """Measure the ``with`` block, and print each thread's CPU time per message and the average commit size.

    If ``job.subscribers`` is nonzero, also print a cProfile report. That field is only a flag here.
    """
    profile = cProfile.Profile() if job.subscribers else None
    commits, before, process = _commits(), thread_ns(), time.process_time_ns()
    if profile is not None:
        profile.enable()
    yield
    if profile is not None:
        profile.disable()
    used = {name: ns - before.get(name, 0) for name, ns in thread_ns().items()}
    used["ZeroMQ and others"] = time.process_time_ns() - process - sum(used.values())
    report = io.StringIO()
    print(f"\n{job.role}{', under cProfile' if profile else ''}: CPU us per message", file=report)
    for name, ns in used.items():
        print(f"  {name:20} {ns / 1000 / messages:8.2f}", file=report)
    print(f"  messages per commit {messages / max(1, _commits() - commits):,.0f}", file=report)
    if profile is not None:
        pstats.Stats(profile, stream=report).strip_dirs().sort_stats("tottime").print_stats(PROFILE_LINES)
    # A single write keeps this report from interleaving with that of the other process.
    sys.stderr.write(report.getvalue())


def thread_ns() -> dict[str, int]:
    """Return the CPU time of each Python thread, by name."""
    return {
        thread.name: time.clock_gettime_ns(time.pthread_getcpuclockid(thread.ident))
        for thread in threading.enumerate()
        if thread.ident is not None
    }


def _commits() -> int:
    return sum(found.commits for found in gc.get_objects() if isinstance(found, Journal))


ROLES: dict[str, Role] = {
    "durable.send_many": send_many,
    "durable.send_one": send_one,
    "durable.profiled_receive": profiled_receive,
    "durable.profiled_send": profiled_send,
}


PAYLOAD_BYTES = 256
IN_FLIGHT = 1000
COUNT = 60_000
WARMUP = 5_000
DELIVERED, HANDLED, ONE = "delivered/256", "handled/256", "one-at-a-time/256"
GOALS = (
    Goal(DELIVERED, "messages_per_second", "redis,streams,appendfsync-always,1-", at_least=0.7),
    Goal(DELIVERED, "messages_per_second", "nats", at_least=5),
    Goal(DELIVERED, "messages_per_second", "etcd", at_least=15),
    Goal(ONE, "p99_us", "", at_most=5000),
    Goal(ONE, "p50_in_fdatasyncs", "", at_most=4),
    Goal(ONE, "p99_in_fdatasyncs", "", at_most=4),
)


def measure_many(receiver: Job, sender: Job) -> Measured:
    """Measure the throughput from the first send to the last receipt."""
    sent, received = run_one_way(receiver, sender)
    ended = float(sent["received"])
    return {
        "messages_per_second": ended / float(sent["elapsed_s"]),
        "lost": float(sent["sent"]) - min(ended, float(received["received"])),
        "cpu_percent_sender": float(sent["cpu_percent"]),
        "cpu_percent_receiver": float(received["cpu_percent"]),
    }


def measure_one(receiver: Job, sender: Job) -> Measured:
    """Measure the latency from a send to its receipt."""
    report, _ = run_one_way(receiver, sender)
    p50, p99, fdatasync = (float(report[name]) for name in ("p50_us", "p99_us", "fdatasync_p50_us"))
    return {
        "p50_us": p50,
        "p99_us": p99,
        "fdatasync_p50_us": fdatasync,
        "p50_in_fdatasyncs": p50 / fdatasync,
        "p99_in_fdatasyncs": p99 / fdatasync,
        "cpu_percent_sender": float(report["cpu_percent"]),
    }


def measure_server(rival: Rival, job: Job) -> Measured:
    with tempfile.TemporaryDirectory(prefix="zmesh-perf-") as home:
        return measure_rival(rival, job, Path(home))


def many(
    scale: float, loops: list[str], transports: Sequence[str], rivals: list[str], pattern: str
) -> Iterator[Contender]:
    """Yield a zmesh contender for each event loop and transport, and then the other systems."""
    count = max(IN_FLIGHT, int(COUNT * scale))
    for loop, transport in itertools.product(loops, transports):
        receiver, sender = many_sides(count, loop, pattern, transport)
        yield Contender(
            "zmesh", f"durable,{transport},{loop}", partial(measure_many, receiver, sender), loop, transport
        )
    for rival in (RIVALS[name] for name in rivals):
        most = max(IN_FLIGHT, int(rival.count * scale))
        for connections in rival.connections:
            job = Job(rival.role, most, PAYLOAD_BYTES, IN_FLIGHT, IN_FLIGHT, subscribers=connections)
            variant = f"{rival.variant},{connections}-connections"
            yield Contender(rival.name, variant, partial(measure_server, rival, job), transport=TCP)


def many_sides(count: int, loop: str, pattern: str, transport: str) -> tuple[Job, Job]:
    """Return the parameters of the receiver and the sender for a throughput case."""
    receiver = Job("zmesh.receive", count, PAYLOAD_BYTES, min(count, WARMUP), loop=loop, transport=transport)
    return receiver, dataclasses.replace(receiver, role="durable.send_many", in_flight=IN_FLIGHT, pattern=pattern)


def one_at_a_time(scale: float, loops: list[str], transports: Sequence[str]) -> Iterator[Contender]:
    """Yield a zmesh contender for each event loop and transport."""
    for loop, transport in itertools.product(loops, transports):
        count = max(200, int(5000 * scale))
        receiver = Job("zmesh.receive", count, PAYLOAD_BYTES, 200, loop=loop, transport=transport)
        sender = dataclasses.replace(receiver, role="durable.send_one")
        yield Contender("zmesh", f"durable,{transport},{loop}", partial(measure_one, receiver, sender), loop, transport)


def profile(scale: float, loop: str) -> None:
    """Print the CPU time of both processes to standard error, first without cProfile and then with it."""
    count = max(IN_FLIGHT, int(COUNT * scale))
    for is_profiled in (0, 1):
        receiver, sender = many_sides(count, loop, DELIVERED, CURVE)
        change = partial(dataclasses.replace, subscribers=is_profiled)
        sides = (change(receiver, role="durable.profiled_receive"), change(sender, role="durable.profiled_send"))
        print(f"\n{measure_many(*sides)}", file=sys.stderr)


def parse(argv: list[str]) -> argparse.Namespace:
    parser = benchmark_parser(__doc__)
    parser.add_argument(
        "--transport", "--way", action="append", choices=TRANSPORTS, help="default: all; may be repeated"
    )
    parser.add_argument(
        "--rival", action="append", default=[], choices=sorted(RIVALS), help="also measure this system; may be repeated"
    )
    parser.add_argument("--soak", type=above_zero, metavar="SECONDS", help="run the crash test for this long")
    parser.add_argument("--messages", type=at_least(1), metavar="N", help="run the crash test until N are handled")
    parser.add_argument(
        "--queue", type=at_least(1), metavar="N", help="run the crash test of a queue group with N messages"
    )
    parser.add_argument("--seed", type=int, default=1, help="random seed of the crash tests (default: 1)")
    parser.add_argument("--profile", action="store_true", help="only print a CPU profile of delivered/256")
    return parser.parse_args(argv)


def main(argv: list[str]) -> int:
    if play_role(argv, ROLES | rivals_module.ROLES | durable_soak.ROLES | queue_soak.ROLES | mesh.ROLES):
        return 0
    options = parse(argv)
    loops, transports = loop_names(options.loop), options.transport or TRANSPORTS
    if options.soak or options.messages:
        limits = (options.soak or math.inf, options.messages or math.inf)
        return durable_soak.run(*limits, options.seed, loops[0])
    if options.queue:
        return queue_soak.run(options.queue, options.seed, loops[0])
    if options.profile:
        profile(options.scale, loops[0])
        return 0
    try:
        for name in options.rival:
            RIVALS[name].install()
        results = Results(GOALS, options)
        cases = {
            DELIVERED: partial(many, options.scale, loops, transports, options.rival, "delivered"),
            HANDLED: partial(many, options.scale, loops, transports, [], "handled"),
            ONE: partial(one_at_a_time, options.scale, loops, transports),
        }
        for case in (case for case in cases if results.wants(case)):
            run_interleaved(results, case, list(cases[case]()), options.runs)
    except RivalMissing as error:
        sys.exit(f"{sys.argv[0]}: {error}")
    return results.finish()


if __name__ == "__main__":
    run_script(main)
