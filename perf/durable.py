"""Measures the throughput and latency of durable messages.

Run: ``python perf/durable.py --transport unix``. Two nodes run in separate processes. A message has 256 B, and is
delivered once both nodes have fsynced it.

- ``delivered/256``: 1,000 tasks each send a message, wait until it is delivered, and repeat.
- ``handled/256``: the same, but each task waits until the handler has returned.
- ``one-at-a-time/256``: the latency of one delivery, also relative to appending and fsyncing 4 KiB.

``--rival`` adds a single Redis (streams, ``appendfsync always``), NATS JetStream or etcd server to ``delivered/256``,
and downloads it into ``build/rivals``. Their clients write pre-encoded bytes to sockets, except that ``redis-py`` uses
that library's pipelines. None encrypts, so only the ``unix`` transport is compared with them. Set TMPDIR to choose the
disk.

``--soak``, ``--messages`` and ``--queue`` run the crash tests ``durable`` and ``queue`` of ``python -m tests.crashes``.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import itertools
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path

from harness import runner
from harness.launcher import CURVE, STALL_S, TCP, TRANSPORTS, Channel, Job, measure_client
from harness.mesh import LISTENING, Tally, announce, ready_agent, side, timed
from harness.rivals import etcd_cluster
from harness.runner import Contender, Goal, Measured, Results, forward, loop_names, paired, run_script
from harness.servers import JETSTREAM, binary_of, broker, free_port, install, redis_server
from harness.usage import latency_values, only, profiled, time_awaits, time_calls
from throughput import run_one_way

import zmesh
from zmesh.base.sqlite.journal import Journal

# -- the sides ---------------------------------------------------------------------------------------------------------

# The receiver is the same as in ``throughput.py``, because durable messages need no special handler.

# If ``Job.pattern`` has this value, the sender waits until each message is handled, not just delivered.
UNTIL_HANDLED = "handled"
# With these values, the process prints the CPU time of its threads, without and with cProfile.
PROFILES = ("threads", "cProfile")
PAGE_BYTES = 4096
# This many fdatasync calls are timed before the messages, and again after them.
SYNCS = 200


@side
async def send_many(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Send messages from ``job.in_flight`` concurrent tasks. Each task waits for a receipt after every message."""
    agent = await ready_agent(network)
    await _send_all(agent, job, job.warmup, job.size - 1)
    await channel.wait_async()
    async with timed(network, job.transport) as watch:
        with _profiled(job, job.count) if job.pattern in PROFILES else nullcontext():
            report = watch.rate(job.count, await _send_all(agent, job, job.count, job.size))
    await channel.wait_async()
    channel.tell(**report)


async def _send_all(agent: zmesh.Agent, job: Job, count: int, size: int) -> int:
    payload = bytes(size)

    async def send_some(share: int) -> int:
        ended = 0
        for _ in range(share):
            receipt = await agent.send(LISTENING, payload, durable=True)
            try:
                await (receipt.handled(STALL_S) if job.pattern == UNTIL_HANDLED else receipt.delivered())
            except zmesh.RequestTimeout, zmesh.MessageFailed:
                continue  # The message counts as lost.
            ended += 1
        return ended

    return sum(await asyncio.gather(*map(send_some, job.shares(count))))


@side
async def send_one(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Measure the delivery latency of single messages. For comparison, also time fdatasync on the same disk."""

    async def deliver(payload: bytes) -> None:
        receipt = await agent.send(LISTENING, payload, durable=True)
        await receipt.delivered(STALL_S)

    agent = await ready_agent(network)
    await time_awaits(partial(deliver, bytes(job.size - 1)), job.warmup)
    await channel.wait_async()
    syncs_ns = _fdatasyncs(Path(job.home))
    async with timed(network, job.transport) as watch:
        report = watch.latency(await time_awaits(partial(deliver, bytes(job.size)), job.count))
    syncs_ns += _fdatasyncs(Path(job.home))
    await channel.wait_async()
    channel.tell(fdatasync_p50_us=latency_values(syncs_ns)["p50_us"], **report)


def _fdatasyncs(directory: Path) -> list[int]:
    """Repeatedly append a page to a file and sync it, and return the durations in nanoseconds."""
    page = bytes(PAGE_BYTES)

    def append() -> None:
        file.write(page)
        os.fdatasync(file)

    with (directory / "appended").open("ab", buffering=0) as file:
        return time_calls(append, SYNCS)


# -- profiling ---------------------------------------------------------------------------------------------------------


@side
async def profiled_receive(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Run the receiver, and print its profile to standard error. The profile includes the warm-up."""
    tally = Tally(channel, job)
    await network.register_agent(LISTENING, handler=tally.handle)
    announce(network, channel)
    with _profiled(job, job.warmup + job.count):
        await tally.report()
        await channel.until_ended()


@contextmanager
def _profiled(job: Job, messages: int) -> Iterator[None]:
    """Print the profile of the ``with`` block, and the average size of its commits."""
    commits = _commits()
    with profiled(job.role, "message", messages, uses_cprofile=job.pattern == "cProfile"):
        yield
    sys.stderr.write(f"{job.role}: {messages / max(1, _commits() - commits):,.0f} messages per commit\n")


def _commits() -> int:
    return sum(found.commits for found in gc.get_objects() if isinstance(found, Journal))


PAYLOAD_BYTES = 256
IN_FLIGHT = 1000
COUNT = 60_000
WARMUP = 5_000
DELIVERED, HANDLED, ONE = "delivered/256", "handled/256", "one-at-a-time/256"
# This maps each rival to its variant, its messages per run, and the numbers of connections to measure.
RIVALS = {
    "redis": ("redis,streams,appendfsync-always", 160_000, (1, 16)),
    "redis-py": ("redis-py,streams,appendfsync-always", 40_000, (1,)),
    "nats": ("nats,jetstream,sync-always", 20_000, (1,)),
    "etcd": ("etcd,put", 20_000, (1,)),
}
GOALS = (
    Goal(DELIVERED, "messages_per_second", "nats", at_least=5),
    Goal(DELIVERED, "messages_per_second", "etcd", at_least=15),
    Goal(ONE, "p99_us", "", at_most=5000),
    Goal(ONE, "p50_in_fdatasyncs", "", at_most=4),
    Goal(ONE, "p99_in_fdatasyncs", "", at_most=4),
)


def measure_many(receiver: Job, sender: Job) -> Measured:
    """Measure the throughput from the first send to the last receipt."""
    sent, [received] = run_one_way(receiver, sender)
    lost = max(sent["lost"], sender.count - received["received"])
    return _throughput({**sent, "lost": lost}, received["cpu_percent"])


def measure_rival(name: str, job: Job) -> Measured:
    """Measure one run against a new, empty server, whose CPU time is not measured."""
    with ExitStack() as stack:
        if name.startswith("redis"):
            port = free_port()
            stack.enter_context(redis_server(port))
        elif name == "nats":
            port, _ = stack.enter_context(broker("nats", JETSTREAM))
        else:
            port, _ = stack.enter_context(etcd_cluster(1))
        job = replace(job, role=f"rivals.{name.replace('-', '_')}", address=str(port))
        return _throughput(measure_client(job), 0.0)


def _throughput(sent: Measured, cpu_percent_receiver: float) -> Measured:
    measured = {"messages_per_second": sent["requests_per_second"], **only(sent, "lost", "cpu_percent_sender")}
    return measured | {"cpu_percent_receiver": cpu_percent_receiver}


def measure_one(receiver: Job, sender: Job) -> Measured:
    """Measure the latency from a send to its receipt."""
    report, _ = run_one_way(receiver, sender)
    ratios = {f"{name}_in_fdatasyncs": report[f"{name}_us"] / report["fdatasync_p50_us"] for name in ("p50", "p99")}
    return only(report, "p50_us", "p99_us", "fdatasync_p50_us") | ratios | only(report, "cpu_percent_sender")


def many(
    scale: float, loops: list[str], transports: Sequence[str], rivals: list[str], pattern: str
) -> Iterator[Contender]:
    """Yield a zmesh contender for each event loop and transport, and then the other systems."""
    for loop, transport in itertools.product(loops, transports):
        job = many_job(scale, loop, pattern, transport)
        yield paired(measure_many, f"durable,{transport},{loop}", job, "mesh.receive", "send_many")
    for name in rivals:
        variant, rival_count, connection_counts = RIVALS[name]
        for connections in connection_counts:
            job = Job("", max(IN_FLIGHT, int(rival_count * scale)), PAYLOAD_BYTES, IN_FLIGHT, IN_FLIGHT, connections)
            measure = partial(measure_rival, name, job)
            yield Contender(name, f"{variant},{connections}-connections", measure, transport=TCP)


def many_job(scale: float, loop: str, pattern: str, transport: str) -> Job:
    count = max(IN_FLIGHT, int(COUNT * scale))
    return Job("", count, PAYLOAD_BYTES, min(count, WARMUP), IN_FLIGHT, pattern=pattern, transport=transport, loop=loop)


def one_at_a_time(scale: float, loops: list[str], transports: Sequence[str]) -> Iterator[Contender]:
    """Yield a zmesh contender for each event loop and transport."""
    for loop, transport in itertools.product(loops, transports):
        job = Job("", max(200, int(5000 * scale)), PAYLOAD_BYTES, 200, loop=loop, transport=transport)
        yield paired(measure_one, f"durable,{transport},{loop}", job, "mesh.receive", "send_one")


def parse(argv: list[str]) -> argparse.Namespace:
    parser = runner.benchmark_parser(__doc__)
    runner.add_choices(parser, "--transport --way", TRANSPORTS, "default: all")
    runner.add_choices(parser, "--rival", sorted(RIVALS), "also measure this system")
    parser.add_argument("--soak", type=runner.above_zero, metavar="SECONDS", help="run the crash test for this long")
    parser.add_argument(
        "--messages", type=runner.at_least(1), metavar="N", help="run the crash test until N are handled"
    )
    parser.add_argument(
        "--queue", type=runner.at_least(1), metavar="N", help="run the crash test of a queue group with N messages"
    )
    parser.add_argument("--seed", type=int, default=1, help="random seed of the crash tests (default: 1)")
    parser.add_argument("--profile", action="store_true", help="only print a CPU profile of delivered/256")
    return parser.parse_args(argv)


def main(argv: list[str]) -> int:
    options = parse(argv)
    loops, transports = loop_names(options.loop), options.transport or TRANSPORTS
    crash_options = ["--seed", str(options.seed), "--loop", loops[0]]
    if options.soak or options.messages:
        crash_options += ["--seconds", str(options.soak)] if options.soak else []
        crash_options += ["--messages", str(options.messages)] if options.messages else []
        forward("../tests/crashes/__main__.py", "durable", *crash_options)
    if options.queue:
        forward("../tests/crashes/__main__.py", "queue", "--messages", str(options.queue), *crash_options)
    if options.profile:
        for pattern in PROFILES:
            job = many_job(options.scale, loops[0], pattern, CURVE)
            print(f"\n{paired(measure_many, '', job, 'profiled_receive', 'send_many').measure()}", file=sys.stderr)
        return 0
    for name in options.rival:
        (install if name == "redis-py" else binary_of)(name)
    results = Results(GOALS, options)
    results.measure(DELIVERED, many(options.scale, loops, transports, options.rival, "delivered"))
    results.measure(HANDLED, many(options.scale, loops, transports, [], UNTIL_HANDLED))
    results.measure(ONE, one_at_a_time(options.scale, loops, transports))
    return results.finish()


if __name__ == "__main__":
    run_script(main)
