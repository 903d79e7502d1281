"""Durable messages a second, beside what other servers keep on the disk. Run: ``python perf/durable.py``.

Two processes, each a node, on this machine: ``unix`` over Unix sockets, as nodes of one machine talk; ``tls`` and
``curve`` encrypted, as machines do. A message is one ``await agent.send(..., durable=True)`` and one wait for its
receipt: ``delivered`` is after an fsync at both ends, ``handled`` when the handler has returned. ``--rival redis``
(nats, etcd; again for each) runs a server in the same rounds, and installs it first into ``build/rivals``. Servers
talk over TCP without encryption, so only ``unix`` is divided by them.

``--soak SECONDS`` and ``--messages N`` kill and stop both processes at random moments instead, until one of the two is
reached, or SIGTERM comes. ``--queue N`` publishes N messages to a queue over five nodes that are killed in turn.
``--profile`` says where the time goes. Journals and servers' data are in temporary directories: set TMPDIR to measure
another disk.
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
    WAYS,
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

# The receiving side is that of the one-way benchmark: a durable message comes to the same handler.

UNTIL_HANDLED = "handled"  # the pattern of a job that waits for the handler's return; any other: for ``delivered``
PAGE_BYTES = 4096
SYNCS = 200  # before, and again after, what they are compared with
PROFILE_LINES = 25


@side
async def send_many(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """``in_flight`` tasks, each sending a message and waiting for its receipt."""
    agent = await _ready(network)
    await _send_all(agent, job, job.warmup, job.size - 1)
    await channel.wait_async()
    async with timed(network, job.way) as watch:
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
            continue  # counted: it is missing from the ended
        ended += 1
    return ended


@side
async def send_one(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """One message at a time, to its receipt; and what one fdatasync takes beside the journals."""
    agent = await _ready(network)
    await _one_by_one(agent, job.warmup, job.size - 1)
    await channel.wait_async()
    syncs_ns = _fdatasyncs(Path(job.home))
    async with timed(network, job.way) as watch:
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
    """What an append of a page and its fdatasync take, some times over."""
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


# -- where the time goes -----------------------------------------------------------------------------------------------


@side
async def profiled_receive(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """The receiver, with a report on standard error: of the warm-up too."""
    tally = Tally(channel, job)
    await network.register_agent(LISTENING, handler=tally.handle)
    announce(network, channel)
    with _reported(job, job.warmup + job.count):
        await tally.report()
        await channel.until_ended()


@side
async def profiled_send(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """The sender, with a report on standard error."""
    agent = await _ready(network)
    await _send_all(agent, job, job.warmup, job.size - 1)
    await channel.wait_async()
    async with timed(network, job.way) as watch:
        with _reported(job, job.count):
            ended = await _send_all(agent, job, job.count, job.size)
        elapsed_s = (time.monotonic_ns() - watch.started_ns) / 1e9
    await channel.wait_async()
    channel.tell(sent=job.count, received=ended, elapsed_s=elapsed_s, **watch.values())


@contextmanager
def _reported(job: Job, messages: int) -> Iterator[None]:
    """CPU time by thread, and messages a commit; with ``subscribers`` set, the profile of the event loop's thread."""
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
    print(f"\n{job.role}{', under cProfile' if profile else ''}: CPU us a message", file=report)
    for name, ns in used.items():
        print(f"  {name:20} {ns / 1000 / messages:8.2f}", file=report)
    print(f"  messages a commit {messages / max(1, _commits() - commits):,.0f}", file=report)
    if profile is not None:
        pstats.Stats(profile, stream=report).strip_dirs().sort_stats("tottime").print_stats(PROFILE_LINES)
    sys.stderr.write(report.getvalue())  # at once: the other side writes there too


def thread_ns() -> dict[str, int]:
    """CPU time of each thread that Python knows."""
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
    """Many in flight: from the first send to the last receipt."""
    sent, received = run_one_way(receiver, sender)
    ended = float(sent["received"])
    return {
        "messages_per_second": ended / float(sent["elapsed_s"]),
        "lost": float(sent["sent"]) - min(ended, float(received["received"])),
        "cpu_percent_sender": float(sent["cpu_percent"]),
        "cpu_percent_receiver": float(received["cpu_percent"]),
    }


def measure_one(receiver: Job, sender: Job) -> Measured:
    """One at a time: from the send to its receipt."""
    said, _ = run_one_way(receiver, sender)
    p50, p99, fdatasync = (float(said[name]) for name in ("p50_us", "p99_us", "fdatasync_p50_us"))
    return {
        "p50_us": p50,
        "p99_us": p99,
        "fdatasync_p50_us": fdatasync,
        "p50_in_fdatasyncs": p50 / fdatasync,
        "p99_in_fdatasyncs": p99 / fdatasync,
        "cpu_percent_sender": float(said["cpu_percent"]),
    }


def measure_server(rival: Rival, job: Job) -> Measured:
    """One run of a rival."""
    with tempfile.TemporaryDirectory(prefix="zmesh-perf-") as home:
        return measure_rival(rival, job, Path(home))


def many(scale: float, loops: list[str], ways: Sequence[str], rivals: list[str], pattern: str) -> Iterator[Contender]:
    """zmesh on each loop and way, then the rivals."""
    count = max(IN_FLIGHT, int(COUNT * scale))
    for loop, way in itertools.product(loops, ways):
        receiver, sender = many_sides(count, loop, pattern, way)
        yield Contender("zmesh", f"durable,{way},{loop}", partial(measure_many, receiver, sender), loop, way)
    for rival in (RIVALS[name] for name in rivals):
        most = max(IN_FLIGHT, int(rival.count * scale))
        for connections in rival.connections:
            job = Job(rival.role, most, PAYLOAD_BYTES, IN_FLIGHT, IN_FLIGHT, subscribers=connections)
            variant = f"{rival.variant},{connections}-connections"
            yield Contender(rival.name, variant, partial(measure_server, rival, job), way=TCP)


def many_sides(count: int, loop: str, pattern: str, way: str) -> tuple[Job, Job]:
    """Both sides of zmesh."""
    receiver = Job("zmesh.receive", count, PAYLOAD_BYTES, min(count, WARMUP), loop=loop, way=way)
    return receiver, dataclasses.replace(receiver, role="durable.send_many", in_flight=IN_FLIGHT, pattern=pattern)


def one_at_a_time(scale: float, loops: list[str], ways: Sequence[str]) -> Iterator[Contender]:
    """zmesh on each loop and way."""
    for loop, way in itertools.product(loops, ways):
        count = max(200, int(5000 * scale))
        receiver = Job("zmesh.receive", count, PAYLOAD_BYTES, 200, loop=loop, way=way)
        sender = dataclasses.replace(receiver, role="durable.send_one")
        yield Contender("zmesh", f"durable,{way},{loop}", partial(measure_one, receiver, sender), loop, way)


def profile(scale: float, loop: str) -> None:
    """Both sides' threads, without a profiler and then with one; on standard error."""
    count = max(IN_FLIGHT, int(COUNT * scale))
    for is_profiled in (0, 1):
        receiver, sender = many_sides(count, loop, DELIVERED, CURVE)
        change = partial(dataclasses.replace, subscribers=is_profiled)
        sides = (change(receiver, role="durable.profiled_receive"), change(sender, role="durable.profiled_send"))
        print(f"\n{measure_many(*sides)}", file=sys.stderr)


def parse(argv: list[str]) -> argparse.Namespace:
    """The command line."""
    parser = benchmark_parser("Durable messages: two nodes on this machine, a journal each.")
    parser.add_argument("--way", action="append", choices=WAYS, help="zmesh on this way alone; may be repeated")
    parser.add_argument(
        "--rival", action="append", default=[], choices=sorted(RIVALS), help="run it in the same rounds"
    )
    parser.add_argument(
        "--soak", type=above_zero, metavar="SECONDS", help="kill both processes at random moments instead"
    )
    parser.add_argument("--messages", type=at_least(1), metavar="N", help="the same until so many are handled")
    parser.add_argument(
        "--queue", type=at_least(1), metavar="N", help="publish N to a queue, and kill its nodes in turn"
    )
    parser.add_argument("--seed", type=int, default=1, help="of the moments of --soak (default: 1)")
    parser.add_argument("--profile", action="store_true", help="say where the time of delivered/256 goes instead")
    return parser.parse_args(argv)


def main(argv: list[str]) -> int:
    """Run the cases asked for and show them."""
    if play_role(argv, ROLES | rivals_module.ROLES | durable_soak.ROLES | queue_soak.ROLES | mesh.ROLES):
        return 0
    options = parse(argv)
    loops, ways = loop_names(options.loop), options.way or WAYS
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
            DELIVERED: partial(many, options.scale, loops, ways, options.rival, "delivered"),
            HANDLED: partial(many, options.scale, loops, ways, [], "handled"),
            ONE: partial(one_at_a_time, options.scale, loops, ways),
        }
        for case in (case for case in cases if results.wants(case)):
            run_interleaved(results, case, list(cases[case]()), options.runs)
    except RivalMissing as error:
        sys.exit(f"{sys.argv[0]}: {error}")
    return results.finish()


if __name__ == "__main__":
    run_script(main)
