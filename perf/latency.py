"""Compares the request latency and request rate of zmesh and bare pyzmq. Run: ``python perf/latency.py``.

Two processes on one machine exchange 64-byte payloads. zmesh over a Unix socket is compared with DEALER/ROUTER over
``ipc://``, and encrypted zmesh is compared with DEALER/ROUTER over CURVE. pyzmq is measured in two ways: with blocking
calls, and with ``add_reader`` on the same event loop as zmesh.

``request-reply/1`` sends one request at a time. ``request-reply/1000`` has 1,000 tasks that each await their own
request. It is compared with three pyzmq variants. ``futures`` matches each reply to its request, as zmesh does.
``window`` and ``blocking`` do less work: they only count the replies.

``docs/guides/performance.md`` explains the output, and how to measure between two machines.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import product

from harness import mesh, summary, two_machines
from harness.launcher import CURVE, RUN_S, TRANSPORTS, UNIX, Group, Job, Values, forking
from harness.runner import Contender, Goal, Measured, benchmark_parser, loop_names, paired, run_script
from harness.summary import Summary, Table, Workload, size_label
from harness.two_machines import RemoteCase

PAYLOAD_BYTES = 64
IN_FLIGHT = 1000
# A run lasts this long with ``--scale 1``, which keeps the whole script under 30 s.
DURATION_S = 0.7
ONE_AT_A_TIME = "request-reply/1"
MANY_IN_FLIGHT = f"request-reply/{IN_FLIGHT}"
PYZMQ_TRANSPORTS = (UNIX, CURVE)
BLOCKING = "baselines.echo_blocking"
ON_LOOP = "baselines.echo_add_reader"
ROUND_TRIP_TABLE = Table("Round trip of one request at a time", ("p50_us", "p99_us"), lower_is_better=True)
RATE_TABLE = Table(f"{IN_FLIGHT:,} concurrent requests", ("requests_per_second",))
REMOTE_CASES = (
    RemoteCase(ONE_AT_A_TIME, PAYLOAD_BYTES, ROUND_TRIP_TABLE, two_machines.round_trips),
    RemoteCase(MANY_IN_FLIGHT, PAYLOAD_BYTES, RATE_TABLE, partial(two_machines.concurrent_requests, IN_FLIGHT)),
)
GOALS = (
    Goal(ONE_AT_A_TIME, "p50_us", "dealer-router,unix", at_most=0.6),
    Goal(ONE_AT_A_TIME, "p50_us", "dealer-router,curve", at_most=1.6),
    Goal(ONE_AT_A_TIME, "p99_us", "dealer-router,curve", at_most=1.7),
    Goal(ONE_AT_A_TIME, "p50_us", "add-reader,dealer-router,curve", at_most=1.25),
    Goal(MANY_IN_FLIGHT, "requests_per_second", "dealer-router,curve,futures", at_least=2.5),
)


def measure(server: Job, client: Job) -> Measured:
    report = run_requests(server, client)
    return latency_of(report) if client.in_flight == 1 else rate_of(report)


def run_requests(server: Job, client: Job) -> Values:
    """Run a server and a client once, and return the client's report."""
    with Group() as group:
        serving = group.start(server)
        report = group.launch(client).ask(RUN_S)
        serving.tell()
        return report


def latency_of(report: Values) -> Measured:
    """Extract the latency metrics from a client's report."""
    names = {"p50_us": "p50_us", "p99_us": "p99_us", "p999_us": "p999_us", "cpu_percent": "cpu_percent_sender"}
    return {metric: float(report[name]) for name, metric in names.items()}


def rate_of(report: Values) -> Measured:
    """Compute the throughput metrics from a client's report."""
    answered = float(report["received"])
    return {
        "requests_per_second": answered / float(report["elapsed_s"]),
        "lost": float(report["sent"]) - answered,
        "cpu_percent_sender": float(report["cpu_percent"]),
    }


def one_at_a_time(scale: float, loops: list[str]) -> Iterator[Contender]:
    """Yield the zmesh and pyzmq variants to benchmark with one request at a time."""
    count = max(100, int(20_000 * scale))
    job = partial(Job, "", count, PAYLOAD_BYTES, min(count, 1_000), duration_s=DURATION_S * scale)
    for loop, transport in product(loops, TRANSPORTS):
        ours = job(loop=loop, transport=transport)
        yield paired(measure, f"{transport},acked,{loop}", ours, "mesh.echo", "mesh.request_one")
    for transport in PYZMQ_TRANSPORTS:
        variant = f"dealer-router,{transport}"
        yield paired(measure, f"{variant},blocking", job(transport=transport), BLOCKING, "baselines.request_blocking")
        for loop in loops:
            raw = job(loop=loop, transport=transport)
            yield paired(measure, f"add-reader,{variant},{loop}", raw, ON_LOOP, "baselines.request_on_loop")


def many_in_flight(scale: float, loops: list[str]) -> Iterator[Contender]:
    """Yield the zmesh and pyzmq variants to benchmark with concurrent requests."""
    count = max(IN_FLIGHT, int(600_000 * scale))
    job = partial(Job, "", count, PAYLOAD_BYTES, 5_000, IN_FLIGHT, duration_s=DURATION_S * scale)
    for loop in loops:
        for transport in TRANSPORTS:
            ours = job(loop=loop, transport=transport)
            yield paired(measure, f"{transport},acked,{loop}", ours, "mesh.echo", "mesh.request_many")
        for transport, kind in product(PYZMQ_TRANSPORTS, ("futures", "window")):
            raw = job(loop=loop, transport=transport, pattern=kind)
            variant = f"dealer-router,{transport},{kind},{loop}"
            yield paired(measure, variant, raw, ON_LOOP, "baselines.request_many", is_detail=kind == "window")
    for transport in PYZMQ_TRANSPORTS:
        raw = job(transport=transport)
        yield paired(measure, f"dealer-router,{transport},blocking", raw, BLOCKING, "baselines.request_pipelined")


def main(argv: list[str]) -> int:
    parser = benchmark_parser(__doc__, runs=1)
    summary.add_options(parser)
    two_machines.add_options(parser)
    options = parser.parse_args(argv)
    if two_machines.is_requested(parser, options):
        return two_machines.run(options, REMOTE_CASES)
    loops = loop_names(options.loop)
    label = size_label(PAYLOAD_BYTES)
    workloads = [
        Workload(ONE_AT_A_TIME, label, ROUND_TRIP_TABLE, list(one_at_a_time(options.scale, loops))),
        Workload(MANY_IN_FLIGHT, label, RATE_TABLE, list(many_in_flight(options.scale, loops))),
    ]
    with forking("harness.baselines", *mesh.NODE_MODULES):
        return Summary(GOALS, options).run(workloads)


if __name__ == "__main__":
    run_script(main)
