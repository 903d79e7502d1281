"""What ``perf/functions.py`` does: fetch the other systems, start the sides, and judge the goals."""

from __future__ import annotations

import argparse
import importlib.metadata
import sys
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from tempfile import TemporaryDirectory

from harness.compare_run import NO_RIVAL, install, made_identity, serving, versions
from harness.functions_ours import ACTOR_CASES, BY_ID, BY_NAME_TO_FOUR, COSTS, LARGE, MANY, ONE, READ_ONLY, WITH_ARRAY
from harness.functions_rivals import ASYNC, IN_FLIGHT, PLAIN
from harness.rivals import RivalMissing
from harness.runner import OURS, RUN_S, TLS, UNIX, Contender, Goal, Job, Process, Results, benchmark_parser, loop_names
from harness.servers import SERVERS, ServerMissing, fetched, from_pypi

MAP, MAP_CALLS = "map/24", 24
WARMUP_MS, MEASURED_MS = 250, 1000  # of each figure of calls a second
FORMS = {"fastapi": (ASYNC, PLAIN), "nats": (ASYNC,), "grpc": (ASYNC, PLAIN)}  # of each rival
WEB = ("fastapi", "httpx", "uvicorn", "httptools", "sniffio")  # without the last, httpx searches for it at every call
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


def fetch(rival: str) -> str:
    """Fetch a rival if it is not there yet. Returns its versions, in words."""
    if rival == "nats":
        install("nats-py")
        return versions("nats-py")
    if rival == "grpc":
        install("grpcio")
        fetched("protobuf", "google/protobuf/__init__.py", from_pypi("protobuf"))
        return f"{versions('grpcio')}, {_versions_in('protobuf', 'protobuf')}"
    fetched("fastapi", "fastapi/__init__.py", from_pypi(*WEB, with_dependencies=True))
    return _versions_in("fastapi", *WEB[:-1], "pydantic")


def _versions_in(directory: str, *names: str) -> str:
    found = {each.name: each.version for each in importlib.metadata.distributions(path=[str(SERVERS / directory)])}
    return ", ".join(f"{name} {found[name]}" for name in names)


def _start(stack: ExitStack, first: Job, *others: Job) -> Process:
    """Start sides that share a directory of keys, each when the one before is ready. Returns the last."""
    home = stack.enter_context(TemporaryDirectory(prefix="zmesh-perf-"))
    last = stack.enter_context(Process(first.at_home(home)))
    for job in others:
        last = stack.enter_context(Process(job.at_home(home).towards(last.ask())))
    return last


def measure_costs(results: Results, case: str, scale: float, loop: str) -> None:
    """One run of every kind of call in a case, with one pair of processes."""
    in_flight, count, kinds = COSTS[case]
    job = partial(Job, count=max(in_flight, int(count * scale)), size=0, warmup=0, pattern=case, loop=loop)
    with ExitStack() as stack:
        calling = _start(stack, job("costs.serve"), job("costs.call", in_flight=in_flight))
        for kind in kinds:
            results.add(case, Contender(OURS, f"{kind}, {loop}", dict, loop), calling.ask(RUN_S))


def measure_map(results: Results, case: str, scale: float, loop: str) -> None:
    """One run, with a process for each worker and one for the caller."""
    job = partial(Job, count=max(2, int(MAP_CALLS * scale)), size=0, warmup=0, loop=loop)
    with ExitStack() as stack:
        calling = _start(stack, job("map.work"), job("map.work", number=1), job("map.call", number=2))
        results.add(case, Contender(OURS, loop, dict, loop), calling.ask(RUN_S))


def measure_rates(results: Results, system: str, job: Job) -> None:
    """One run of one system with one form of the function, for each of ``IN_FLIGHT``."""
    contender = Contender(system, f"{system},{job.way},{job.loop}", dict, job.loop, job.way)
    with ExitStack() as stack:
        job = replace(job, address=stack.enter_context(serving("nats-py", job)) if system == "nats" else "")
        calling = _start(stack, replace(job, role=f"{system}.serve"), replace(job, role=f"{system}.call"))
        for in_flight in IN_FLIGHT:
            results.add(f"{job.pattern}/{in_flight}", contender, calling.ask(RUN_S))
        if system == OURS:
            calling.ask()  # it fails here if its bytes took another way


def compare(results: Results, options: argparse.Namespace) -> None:
    """Calls a second, in rounds that each begin with another system."""
    wanted = [case for case in RATES if results.wants(case)]
    if not wanted:
        return
    rivals = [rival for rival in dict.fromkeys(options.rival or FORMS) if rival != NO_RIVAL]
    print("", *map(fetch, rivals), sep="\n")
    with ExitStack() as stack:
        identity = stack.enter_context(made_identity()) if rivals else ""
        base = Job("", int(MEASURED_MS * options.scale), 0, int(WARMUP_MS * options.scale), server_key=identity)
        for form in dict.fromkeys(case.partition("/")[0] for case in wanted):
            systems = [(OURS, TLS), *((rival, TLS) for rival in rivals if form in FORMS[rival]), (OURS, UNIX)]
            for number in range(options.runs):
                first = number % len(systems)
                for system, way in (*systems[first:], *systems[:first]):
                    for loop in loop_names(options.loop):
                        measure_rates(results, system, replace(base, pattern=form, way=way, loop=loop))
            for case in wanted:
                if case.startswith(form):
                    results.print_case(case)


def run(argv: list[str]) -> int:
    """Run the cases asked for, and show them."""
    parser = benchmark_parser("Typed functions beside bytes, and beside FastAPI, NATS services and gRPC.")
    parser.add_argument("--rival", action="append", choices=[*FORMS, NO_RIVAL], help="only these (default: all)")
    options = parser.parse_args(argv)
    results = Results(GOALS, options)
    for case, measure in (dict.fromkeys(COSTS, measure_costs) | {MAP: measure_map}).items():
        if results.wants(case):
            for loop in loop_names(options.loop) * options.runs:
                measure(results, case, options.scale, loop)
            results.print_case(case)
    try:
        compare(results, options)
    except (RivalMissing, ServerMissing) as error:
        sys.exit(f"{sys.argv[0]}: {error}. Name the others with --rival, or say --rival {NO_RIVAL}")
    return results.finish()
