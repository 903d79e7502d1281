"""Request latency and request rate of zmesh and of bare pyzmq. Run: ``python perf/latency.py``.

Two processes on one machine exchange 64-byte payloads. zmesh over a Unix socket is compared with DEALER/ROUTER over
``ipc://``, and its encrypted transports with DEALER/ROUTER with CURVE. pyzmq runs with blocking calls, and on the same
event loop as zmesh, through ``add_reader``.

``request-reply/1`` sends one request at a time. ``request-reply/1000`` has 1,000 tasks that each await their own
request. The pyzmq variant ``futures`` does the same work. The variants ``window`` and ``blocking`` only count replies.

``docs/guides/performance.md`` explains the output, and how to measure between two machines.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from itertools import product

from harness import baselines, mesh, summary, two_machines
from harness.runner import (
    CURVE,
    RUN_S,
    UNIX,
    WAYS,
    Contender,
    Goal,
    Job,
    Measured,
    Process,
    Values,
    benchmark_parser,
    forking,
    loop_names,
    play_role,
    run_script,
)
from harness.summary import Summary, Table, Workload, size_label
from harness.two_machines import RemoteCase

PAYLOAD_BYTES = 64
IN_FLIGHT = 1000
DURATION_S = 0.7  # of a run with --scale 1, so that all runs and their processes take less than 30 s
ONE_AT_A_TIME = "request-reply/1"
MANY_IN_FLIGHT = f"request-reply/{IN_FLIGHT}"
RAW_WAYS = (UNIX, CURVE)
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
    """One run: the server announces itself, the client warms up, measures and says what it saw."""
    with tempfile.TemporaryDirectory(prefix="zmesh-perf-") as home, ExitStack() as stack:
        serving = stack.enter_context(Process(server.at_home(home)))
        asking = stack.enter_context(Process(client.at_home(home).towards(serving.ask())))
        said = asking.ask(RUN_S)
        serving.tell()
        return latency_of(said) if client.in_flight == 1 else rate_of(said)


def latency_of(said: Values) -> Measured:
    """The metrics of round trips made one at a time."""
    names = {"p50_us": "p50_us", "p99_us": "p99_us", "p999_us": "p999_us", "cpu_percent": "cpu_percent_sender"}
    return {metric: float(said[name]) for name, metric in names.items()}


def rate_of(said: Values) -> Measured:
    """The metrics of many requests in flight."""
    answered = float(said["received"])
    return {
        "requests_per_second": answered / float(said["elapsed_s"]),
        "lost": float(said["sent"]) - answered,
        "cpu_percent_sender": float(said["cpu_percent"]),
    }


def one_at_a_time(scale: float, loops: list[str]) -> Iterator[Contender]:
    """zmesh on each loop, then bare DEALER/ROUTER: blocking, and on each loop."""
    count = max(100, int(20_000 * scale))
    job = partial(Job, count=count, size=PAYLOAD_BYTES, warmup=min(count, 1_000), duration_s=DURATION_S * scale)
    for loop, way in product(loops, WAYS):
        ours = partial(job, loop=loop, way=way)
        sides = (ours("zmesh.echo"), ours("zmesh.request_one"))
        yield Contender("zmesh", f"{way},acked,{loop}", partial(measure, *sides), loop, way)
    for way in RAW_WAYS:
        sides = (job("pyzmq.echo_blocking", way=way), job("pyzmq.request_blocking", way=way))
        yield Contender("pyzmq", f"dealer-router,{way},blocking", partial(measure, *sides), way=way)
        for loop in loops:
            raw = partial(job, loop=loop, way=way)
            sides = (raw("pyzmq.echo_add_reader"), raw("pyzmq.request_on_loop"))
            yield Contender("pyzmq", f"add-reader,dealer-router,{way},{loop}", partial(measure, *sides), loop, way)


def many_in_flight(scale: float, loops: list[str]) -> Iterator[Contender]:
    """zmesh and bare DEALER/ROUTER on each loop, then blocking DEALER/ROUTER."""
    count = max(IN_FLIGHT, int(600_000 * scale))
    job = partial(
        Job, count=count, size=PAYLOAD_BYTES, warmup=5_000, in_flight=IN_FLIGHT, duration_s=DURATION_S * scale
    )
    for loop in loops:
        for way in WAYS:
            ours = partial(job, loop=loop, way=way)
            sides = (ours("zmesh.echo"), ours("zmesh.request_many"))
            yield Contender("zmesh", f"{way},acked,{loop}", partial(measure, *sides), loop, way)
        for way, kind in product(RAW_WAYS, ("futures", "window")):
            raw = partial(job, loop=loop, way=way)
            sides = (raw("pyzmq.echo_add_reader"), raw(f"pyzmq.request_{kind}"))
            variant = f"dealer-router,{way},{kind},{loop}"
            yield Contender("pyzmq", variant, partial(measure, *sides), loop, way, is_detail=kind == "window")
    for way in RAW_WAYS:
        sides = (job("pyzmq.echo_blocking", way=way), job("pyzmq.request_pipelined", way=way))
        yield Contender("pyzmq", f"dealer-router,{way},blocking", partial(measure, *sides), way=way)


def main(argv: list[str]) -> int:
    """Run the cases asked for and show them."""
    if play_role(argv, baselines.ROLES | mesh.ROLES | two_machines.ROLES):
        return 0
    parser = benchmark_parser(
        "Request latency of zmesh: beside bare pyzmq on this machine, or between two machines.", runs=1
    )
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
    with forking(baselines.ROLES | mesh.ROLES, mesh.NODE_MODULES):
        return Summary(GOALS, options).run(workloads)


if __name__ == "__main__":
    run_script(main)
