"""Compares the request latency and request rate of zmesh and bare pyzmq. Run: ``python perf/latency.py``.

Two processes on one machine exchange 64-byte payloads. zmesh over a Unix socket is compared with DEALER/ROUTER over
``ipc://``, and encrypted zmesh is compared with DEALER/ROUTER over CURVE. pyzmq is measured in two ways: with blocking
calls, and with ``add_reader`` on the same event loop as zmesh.

``request-reply/1`` sends one request at a time. ``request-reply/1000`` has 1,000 tasks that each await their own
request. It is compared with three pyzmq variants. ``futures`` matches each reply to its request, as zmesh does.
``window`` and ``blocking`` do less work: they only count the replies.

``--rate N`` instead sends N evenly paced one-way messages per second, and counts each latency from when the message was
due. Its cases are ``N/send``, ``N/agents`` (eight to eight), ``N/topic`` and ``N/1000-topics``.

``docs/guides/performance.md`` explains the output, and how to measure between two machines.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from itertools import product

from harness import mesh, paced, summary, two_machines
from harness.launcher import TLS, TRANSPORTS, TRANSPORTS_WITHOUT_TLS, Job, forking, measure_client
from harness.runner import OURS, Contender, Goal, Measured, at_least, benchmark_parser, loop_names, paired, run_script
from harness.summary import Summary, Table, Workload
from harness.two_machines import RemoteCase

PAYLOAD_BYTES = 64
IN_FLIGHT = 1000
# A run lasts this long with ``--scale 1``, which keeps the whole script under 30 s.
DURATION_S = 0.7
ONE_AT_A_TIME = "request-reply/1"
MANY_IN_FLIGHT = f"request-reply/{IN_FLIGHT}"
PYZMQ = ("baselines.echo", "baselines.request")
ROUND_TRIP_TABLE = Table("Round trip of one request at a time", ("p50_us", "p99_us"), lower_is_better=True)
RATE_TABLE = Table(f"{IN_FLIGHT:,} concurrent requests", ("requests_per_second",))
REMOTE_CASES = (
    RemoteCase(ONE_AT_A_TIME, PAYLOAD_BYTES, ROUND_TRIP_TABLE, two_machines.round_trips),
    RemoteCase(MANY_IN_FLIGHT, PAYLOAD_BYTES, RATE_TABLE, partial(two_machines.concurrent_requests, IN_FLIGHT)),
)
GOALS = (
    Goal(ONE_AT_A_TIME, "p50_us", "dealer-router,unix", at_most=0.6),
    Goal(ONE_AT_A_TIME, "p50_us", "dealer-router,curve", at_most=1.6, ours=TLS),
    Goal(ONE_AT_A_TIME, "p99_us", "dealer-router,curve", at_most=1.7, ours=TLS),
    Goal(ONE_AT_A_TIME, "p50_us", "add-reader,dealer-router,curve", at_most=1.25, ours=TLS),
    Goal(MANY_IN_FLIGHT, "requests_per_second", "dealer-router,curve,futures", at_least=2.5),
)
PACED_METRICS = ("p99_us", "p50_us", "cpu_us_total")
PACED_NOTE = "A latency counts from when the message was due. CPU is the time per message in both processes."
CLOCK_NOTE = "+/- is the most that the estimated offset of the clocks can shift the latencies."


def _ours(job: Job, loops: list[str]) -> Iterator[Contender]:
    for loop, transport in product(loops, TRANSPORTS):
        ours = replace(job, loop=loop, transport=transport)
        yield paired(measure_client, f"{transport},acked,{loop}", ours, "mesh.echo", "mesh.request")


def one_at_a_time(scale: float, loops: list[str]) -> Iterator[Contender]:
    """Yield the zmesh and pyzmq variants to benchmark with one request at a time."""
    count = max(100, int(20_000 * scale))
    job = Job("", count, PAYLOAD_BYTES, min(count, 1_000), duration_s=DURATION_S * scale)
    yield from _ours(job, loops)
    for transport, loop in product(TRANSPORTS_WITHOUT_TLS, ["", *loops]):
        variant = f"add-reader,dealer-router,{transport},{loop}" if loop else f"dealer-router,{transport},blocking"
        yield paired(measure_client, variant, replace(job, loop=loop, transport=transport), *PYZMQ)


def many_in_flight(scale: float, loops: list[str]) -> Iterator[Contender]:
    """Yield the zmesh and pyzmq variants to benchmark with concurrent requests."""
    job = Job("", max(IN_FLIGHT, int(600_000 * scale)), PAYLOAD_BYTES, 5_000, IN_FLIGHT, duration_s=DURATION_S * scale)
    yield from _ours(job, loops)
    for loop, transport, kind in product(loops, TRANSPORTS_WITHOUT_TLS, ("futures", "window")):
        raw = replace(job, loop=loop, transport=transport, pattern=kind)
        yield paired(
            measure_client, f"dealer-router,{transport},{kind},{loop}", raw, *PYZMQ, is_detail=kind == "window"
        )
    for transport in TRANSPORTS_WITHOUT_TLS:
        yield paired(measure_client, f"dealer-router,{transport},blocking", replace(job, transport=transport), *PYZMQ)


def _paced_table(traffic: paced.Traffic, rate: int, *more_metrics: str) -> Table:
    title = f"Latency at {rate:,} per second {traffic.title}"
    return Table(title, (*PACED_METRICS, *more_metrics), lower_is_better=True)


def _measure_paced(system: str, job: Job, rate: int) -> Measured:
    (measured,) = paced.measure_locally(system, job, [rate])
    return measured


def paced_workloads(rate: int, scale: float, loops: list[str]) -> Iterator[Workload]:
    """Yield the cases of ``--rate`` on one machine."""
    for name, traffic in paced.TRAFFIC.items():
        contenders = []
        for transport, loop in product(TRANSPORTS_WITHOUT_TLS, [*loops, ""]):
            system = OURS if loop else "pyzmq"
            job = Job("", pattern=name, transport=transport, loop=loop, duration_s=paced.DURATION_S * scale)
            measure = partial(_measure_paced, system, job, rate)
            contenders.append(Contender(system, f"{transport},{loop or 'blocking'}", measure, loop, transport))
        yield Workload(f"{rate}/{name}", PAYLOAD_BYTES, _paced_table(traffic, rate), contenders)


def paced_remote_cases(rate: int) -> Iterator[RemoteCase]:
    for name, traffic in paced.TRAFFIC.items():
        table = _paced_table(traffic, rate, "clock_error_us")
        measure = partial(two_machines.steady_rate, traffic, rate)
        yield RemoteCase(f"{rate}/{name}", PAYLOAD_BYTES, table, measure, is_broadcast=traffic.uses_topics)


def main(argv: list[str]) -> int:
    parser = benchmark_parser(__doc__, runs=1)
    parser.add_argument("--rate", type=at_least(1), metavar="N", help="send N one-way messages per second instead")
    summary.add_options(parser)
    two_machines.add_options(parser)
    options = parser.parse_args(argv)
    if two_machines.is_requested(parser, options):
        if options.rate:
            return two_machines.run(options, list(paced_remote_cases(options.rate)), note=f"{PACED_NOTE} {CLOCK_NOTE}")
        return two_machines.run(options, REMOTE_CASES)
    loops = loop_names(options.loop)
    if options.rate:
        workloads = list(paced_workloads(options.rate, options.scale, loops))
        return Summary((), options).run(workloads, f"{PACED_NOTE} {summary.ONE_MACHINE}")
    workloads = [
        Workload(ONE_AT_A_TIME, PAYLOAD_BYTES, ROUND_TRIP_TABLE, list(one_at_a_time(options.scale, loops))),
        Workload(MANY_IN_FLIGHT, PAYLOAD_BYTES, RATE_TABLE, list(many_in_flight(options.scale, loops))),
    ]
    with forking("harness.baselines", *mesh.NODE_MODULES):
        return Summary(GOALS, options).run(workloads)


if __name__ == "__main__":
    run_script(main)
