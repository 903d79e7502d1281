"""Runs the benchmarks of ``perf/functions.py``, which compare zmesh's function calls with FastAPI, NATS and gRPC."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial

from harness.compare_run import NO_RIVAL, made_identity, serving
from harness.functions_ours import ACTOR_CASES, BY_ID, BY_NAME_TO_FOUR, COSTS, LARGE, MANY, ONE, READ_ONLY, WITH_ARRAY
from harness.functions_rivals import ASYNC, IN_FLIGHT, PLAIN
from harness.launcher import RUN_S, TLS, UNIX, Group, Job, Process
from harness.runner import OURS, Contender, Goal, Results, add_choices, benchmark_parser, loop_names, rounds
from harness.servers import install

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


@contextmanager
def _calling(*jobs: Job) -> Iterator[Process]:
    """Start the serving processes, and yield the last process, which calls them."""
    with Group() as group:
        for job in jobs[:-1]:
            group.start(job)
        yield group.launch(jobs[-1])


def measure_costs(results: Results, case: str, scale: float, loop: str) -> None:
    """Measure each kind of call that ``COSTS[case]`` lists, with one server process and one calling process."""
    in_flight, count, kinds = COSTS[case]
    job = partial(Job, count=max(in_flight, int(count * scale)), pattern=case, loop=loop)
    with _calling(job("functions_ours.serve_costs"), job("functions_ours.call_costs", in_flight=in_flight)) as calling:
        for kind in kinds:
            results.add(case, Contender(OURS, f"{kind}, {loop}", dict, loop), calling.ask(RUN_S))


def measure_map(results: Results, case: str, scale: float, loop: str) -> None:
    """Measure one call of ``map``. The caller and the two workers each run in their own process."""
    job = partial(Job, count=max(2, int(MAP_CALLS * scale)), loop=loop)
    with _calling(
        job("functions_ours.work"), job("functions_ours.work", number=1), job("functions_ours.call_map", number=2)
    ) as calling:
        results.add(case, Contender(OURS, loop, dict, loop), calling.ask(RUN_S))


def measure_rates(results: Results, system: str, job: Job) -> None:
    """Measure one system with one kind of function, at each concurrency in ``IN_FLIGHT``."""
    contender = Contender(system, f"{system},{job.transport},{job.loop}", dict, job.loop, job.transport)
    with ExitStack() as stack:
        job = replace(job, address=stack.enter_context(serving("nats-py", job)) if system == "nats" else "")
        prefix = f"functions_{'ours' if system == OURS else 'rivals'}.{system}"
        calling = stack.enter_context(_calling(*(replace(job, role=prefix + end) for end in ("_server", "_client"))))
        for in_flight in IN_FLIGHT:
            results.add(f"{job.pattern}/{in_flight}", contender, calling.ask(RUN_S))
        if system == OURS:
            # Check that the calls used the intended transport. If they did not, the calling process exits, and ``ask``
            # raises an error.
            calling.ask()


def compare(results: Results, options: argparse.Namespace) -> None:
    """Measure the calls per second of zmesh and its rivals. Their order rotates with each repetition."""
    wanted = [case for case in RATES if results.wants(case)]
    if not wanted:
        return
    rivals = [rival for rival in dict.fromkeys(options.rival or FORMS) if rival != NO_RIVAL]
    print("", *(", ".join(map(install, LIBRARIES_OF[rival])) for rival in rivals), sep="\n")
    with ExitStack() as stack:
        identity = stack.enter_context(made_identity()) if rivals else ""
        base = Job("", int(MEASURED_MS * options.scale), 0, int(WARMUP_MS * options.scale), server_key=identity)
        for form in dict.fromkeys(case.partition("/")[0] for case in wanted):
            systems = [(OURS, TLS), *((rival, TLS) for rival in rivals if form in FORMS[rival]), (OURS, UNIX)]
            for systems_in_turn in rounds(systems, options.runs):
                for system, transport in systems_in_turn:
                    for loop in loop_names(options.loop):
                        measure_rates(results, system, replace(base, pattern=form, transport=transport, loop=loop))
            for case in wanted:
                if case.startswith(form):
                    results.print_case(case)


def run(argv: list[str], description: str) -> int:
    """Run the selected cases, and return the exit code. ``description`` is the text for ``--help``."""
    parser = benchmark_parser(description)
    add_choices(parser, "--rival", [*FORMS, NO_RIVAL], "default: all")
    options = parser.parse_args(argv)
    results = Results(GOALS, options)
    for case, measure in (dict.fromkeys(COSTS, measure_costs) | {MAP: measure_map}).items():
        if results.wants(case):
            for loop in loop_names(options.loop) * options.runs:
                measure(results, case, options.scale, loop)
            results.print_case(case)
    compare(results, options)
    return results.finish()
