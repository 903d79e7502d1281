"""Measures remote function calls, and compares them with FastAPI, NATS and gRPC.

Run: ``python perf/functions.py``. The other systems are downloaded into ``build/rivals``, unless you pass
``--rival none``.

- ``async-def/1``, ``async-def/100``, ``plain-def/1``, ``plain-def/100``: calls per second, with 1 or 100 in flight.
- ``cost/1``, ``cost/500``, ``cost/1MiB``: the combined CPU time of the caller and the worker, relative to an untyped
  ``agent.request`` with the same payload. Calls and requests are measured in alternating bursts. The function is an
  ``async def`` that returns at once, so zmesh runs it without creating a task.
- ``actor/1``, ``actor/500``: the CPU time of a read-only call of an actor on one worker, relative to a function call.
- ``map/24``: the duration of a ``map`` of 24 calls, relative to the best possible schedule. Two workers with
  ``concurrency=1`` take 0.1 s and 0.4 s per call.

For each system, one process serves ``shorten(text: str, max_chars: int) -> Summary``, and another calls it for one
second. All systems use TLS on loopback and the same event loop, validate arguments and results, and set deadlines.

- zmesh: ``network.remote(shorten)`` without options. A plain ``def`` has 32 threads.
  It is also measured with CURVE, which is its default between machines, and with Unix sockets.
- FastAPI: pydantic models, and one uvicorn worker with httptools and no access log. A plain ``def`` has 40 threads.
  Each calling task has an httpx client with an open connection, and the results include the time spent in httpx.
- NATS: ``nats.micro`` with msgspec and MessagePack, for ``async def`` only. nats-server is a third process.
- gRPC: unary ``grpc.aio`` calls on one channel, with protobuf. A plain ``def`` uses ``grpc.server`` with 32 threads.
"""

from __future__ import annotations

import argparse
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

from harness import runner
from harness.functions_ours import ACTOR_CASES, BY_ID, BY_NAME_TO_FOUR, COSTS, LARGE, MANY, ONE, READ_ONLY, WITH_ARRAY
from harness.functions_rivals import ASYNC, IN_FLIGHT, PLAIN
from harness.launcher import CURVE, RUN_S, TLS, UNIX, Group, Job, measure_client
from harness.runner import OURS, Contender, Goal, Measured, Results, loop_names, run_script
from harness.servers import install, made_identity, server_of

MAP, MAP_CALLS = "map/24", 24
# Each throughput measurement has a warm-up phase and a measured phase of these lengths.
WARMUP_MS, MEASURED_MS = 250, 1000
# These are the kinds of function that each system supports.
FORMS = {"fastapi": (ASYNC, PLAIN), "nats": (ASYNC,), "grpc": (ASYNC, PLAIN)}
LIBRARIES_OF = {"fastapi": ("fastapi",), "nats": ("nats-py",), "grpc": ("grpcio", "protobuf")}
RATES = [f"{form}/{in_flight}" for form in (ASYNC, PLAIN) for in_flight in IN_FLIGHT]
GOALS = [
    Goal(ONE, "times_by_id", "", at_most=1.15, ours=BY_ID),
    Goal(MANY, "times_by_id", "", at_most=1.5, ours=BY_ID),
    Goal(MANY, "times_by_id", "", at_most=2.5, ours=BY_NAME_TO_FOUR),
    Goal(LARGE, "times_by_id", "", at_most=1.3, ours=WITH_ARRAY),
    *(Goal(case, "times_a_function", "", at_most=1.5, ours=READ_ONLY) for case in ACTOR_CASES),
    Goal(MAP, "times_the_best", "", at_most=1.2),
    *(Goal(case, "requests_per_second", rival, at_least=1) for case in RATES for rival in FORMS),
]


def measure_costs(results: Results, case: str, scale: float, loop: str) -> None:
    """Measure each kind of call that ``COSTS[case]`` lists, with one server process and one calling process."""
    in_flight, count, kinds = COSTS[case]
    job = partial(Job, count=max(in_flight, int(count * scale)), in_flight=in_flight, pattern=case, loop=loop)
    with Group() as group:
        calling = group.start_all(job("functions_ours.serve_costs"), job("functions_ours.call_costs"))
        for kind in kinds:
            results.add(case, Contender(OURS, f"{kind}, {loop}", loop=loop), calling.ask(RUN_S))


def map_contender(scale: float, loop: str) -> Contender:
    """The caller of ``map`` and the two workers each run in their own process."""
    job = partial(Job, count=max(2, int(MAP_CALLS * scale)), loop=loop)
    sides = (job(f"functions_ours.{role}", number=number) for number, role in enumerate(("work", "work", "call_map")))
    return Contender(OURS, loop, partial(measure_client, *sides), loop)


def measure_rates(job: Job, contender: Contender) -> list[Measured]:
    """Measure one system with one kind of function, at each concurrency in ``IN_FLIGHT``."""
    system = contender.system
    prefix = f"functions_{'ours' if system == OURS else 'rivals'}.{system}"
    with server_of("nats-py" if system == "nats" else "", job.server_key) as address:
        job = replace(job, address=address, transport=contender.transport, loop=contender.loop)
        rates = measure_client(replace(job, role=f"{prefix}_server"), replace(job, role=f"{prefix}_client"))
    return [{"requests_per_second": rate} for rate in rates.values()]


def compare(results: Results, options: argparse.Namespace) -> None:
    """Measure the calls per second of zmesh and its rivals."""
    rivals = [rival for rival in dict.fromkeys(options.rival or FORMS) if rival != "none"]
    print("", *(", ".join(map(install, LIBRARIES_OF[rival])) for rival in rivals), sep="\n")
    with made_identity() if rivals else nullcontext("") as identity:
        for form in (ASYNC, PLAIN):
            supported = [(rival, TLS) for rival in rivals if form in FORMS[rival]]
            systems = [(OURS, TLS), (OURS, CURVE), *supported, (OURS, UNIX)]
            contenders = [
                Contender(system, f"{system},{transport},{loop}", loop=loop, transport=transport)
                for system, transport in systems
                for loop in loop_names(options.loop)
            ]
            job = Job("", int(MEASURED_MS * options.scale), 0, int(WARMUP_MS * options.scale), pattern=form)
            measure = partial(measure_rates, replace(job, server_key=identity))
            results.measure_together([f"{form}/{in_flight}" for in_flight in IN_FLIGHT], contenders, measure)


def main(argv: list[str]) -> int:
    parser = runner.benchmark_parser(__doc__)
    runner.add_choices(parser, "--rival", [*FORMS, "none"], "default: all")
    options = parser.parse_args(argv)
    results = Results(GOALS, options)
    for case in filter(results.wants, COSTS):
        for loop in loop_names(options.loop) * options.runs:
            measure_costs(results, case, options.scale, loop)
        results.print_case(case)
    results.measure(MAP, [map_contender(options.scale, loop) for loop in loop_names(options.loop)])
    if any(map(results.wants, RATES)):
        compare(results, options)
    return results.finish()


if __name__ == "__main__":
    run_script(main)
