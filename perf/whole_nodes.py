"""Measures the convergence, idle cost, topics and shared state of up to 1,000 real nodes on one machine.

Run: ``python perf/whole_nodes.py --case join/60 --runs 1``. Set ``ZMESH_TRANSPORT=tls`` to measure TLS.

Each node is an ``AgentNetwork`` with its own keys, its own machine id and one agent. The ids need ``unshare`` and
``ip``. The first node is the seed, and the others start at once. The mesh has converged when every node lists all
nodes and agents as active. The measured time excludes enrolling the nodes and importing zmesh.

- ``rest/60``: the CPU time and the memory of an idle node, with one node per process.
- ``join/60``, ``join/200``: the time to converge, with 1 and with 50 nodes per process.
- ``fleet/40``, ``fleet/200``, ``fleet/400``: five servers start first, each in its own process. The nodes converge,
  rest, and go through the phases of ``harness/fleet.py``. Then every node answers a request, receives a broadcast,
  meets one more node that joins late, and detects a killed process. The descriptors are counted after the commands:
  for the hub, for the robot with its own process, and as the mean of the others.
- ``thousand``: the same for 1,000 nodes, with a heartbeat every 10 s.
- ``fleet/1000``, only with ``--clock fair``: the same with default timings. It needs about 16 GB.

The fair clock slows down while threads wait for a CPU, and errs in the nodes' favour (docs/reference/benchmarks.md).
It needs ``gcc`` and an otherwise idle machine. Its results end in ``_fair_s``, and all others are in real time.

To overload the mesh, give it fewer cores: on a machine with two, ``taskset -c 0 python perf/whole_nodes.py ...`` halves
its CPU time. The phases then take longer, but must lose nothing.

A phase lasts until its slowest node has finished. The exit code is 1 if anything is lost or unfinished, or if a healthy
node is declared dead.
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import os
import signal
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

from harness.fair_clock import real_s, start_fair_clock
from harness.fleet import PHASES
from harness.launcher import SideFailed
from harness.runner import (
    OURS,
    Contender,
    Goal,
    Measured,
    Results,
    add_number,
    at_least,
    benchmark_parser,
    file_to_write,
    run_script,
)
from harness.whole_host import Host, Setup
from harness.whole_mesh import WholeMesh, enrolled, separate_machines

import zmesh

GOALS: Final = (
    Goal("rest/60", "cpu_ms_per_second_per_node", "", at_most=3),
    Goal("join/60", "agreed_s", "", at_most=10),
    Goal("join/200", "agreed_s", "", at_most=60),
    Goal("fleet/40", "descriptors_of_a_robot", "", at_most=150),
    Goal("fleet/400", "told_s", "", at_most=4),
    Goal("fleet/1000", "told_fair_s", "", at_most=5),
    Goal("fleet/1000", "total_s", "", at_most=1200),
    Goal("fleet/1000", "peak_megabytes", "", at_most=16_000),
    Goal("thousand", "agreed_s", "", at_most=360),
    Goal("thousand", "connections_per_node", "", at_most=25),
    Goal("thousand", "relays_per_node", "", at_most=0),
    Goal("thousand", "descriptors_of_a_robot", "", at_most=200),
    Goal("thousand", "lost", "", at_most=0),
)
SERVERS: Final = 5
SETTLE_S: Final = 5.0
REST_S: Final = 10.0
# docs/reference/networking.md recommends these timings for a thousand nodes on two cores.
SLOW: Final = zmesh.Timings(heartbeat_interval_s=10.0, suspect_after_s=60.0, dead_after_s=120.0, resume_window_s=300.0)


def start_servers(mesh: WholeMesh) -> None:
    for process in mesh.processes[: mesh.setup.servers]:
        mesh.start_nodes([process])
    mesh.run(Host.converge, mesh.setup.servers)


def start_robots(mesh: WholeMesh) -> None:
    mesh.start_nodes(mesh.processes[mesh.setup.servers : -1])
    mesh.run(Host.converge, mesh.setup.nodes)


def run_steps(phase: str, mesh: WholeMesh) -> None:
    for step in PHASES[phase]:
        mesh.run(Host.run_step, step.__name__)


def join_late(mesh: WholeMesh) -> None:
    mesh.start_nodes(mesh.processes[-1:])
    mesh.run(Host.converge, mesh.setup.nodes + 1)


def kill_last_robot(mesh: WholeMesh) -> None:
    victim = mesh.processes[-2]
    # If the victim has been declared dead before, that still counts as a healthy node's removal.
    mesh.expected_deaths = 1 - mesh.gauges.removed[mesh.setup.nodes - 1]
    mesh.started.remove(victim)
    mesh.remove(victim)
    mesh.run(Host.detect_death, f"node-{mesh.setup.nodes - 1}")


# This maps each phase of a fleet to (the name of its metric, its function).
FLEET_PHASES: Final[dict[str, tuple[str, Callable[[WholeMesh], None]]]] = {
    "rest": ("rest", lambda mesh: mesh.rest(SETTLE_S)),
    **{phase: (phase, partial(run_steps, phase)) for phase in PHASES},
    "request": ("answered", lambda mesh: mesh.run(Host.request_each_node)),
    "broadcast": ("to_the_last_max", lambda mesh: mesh.run(Host.receive_broadcast)),
    "late": ("late", join_late),
    "kill": ("told", kill_last_robot),
}


def _used_since(mesh: WholeMesh, before: Mapping[str, float]) -> dict[str, float]:
    return {name: (used_ms - before[name]) / mesh.setup.nodes for name, used_ms in mesh.cpu_ms().items()}


def join(mesh: WholeMesh, _: argparse.Namespace) -> dict[str, float]:
    mesh.measure("servers", "servers", start_servers)
    before = mesh.cpu_ms()
    times = mesh.measure("join", "agreed", start_robots)
    used = _used_since(mesh, before)
    return times | {
        "connections_per_node": mesh.connections_per_node(),
        "cpu_ms_per_node": used["all"],
        "of_the_loop_ms": used["loop"],
        "of_libzmq_ms": used["libzmq"],
    }


def rest(mesh: WholeMesh, options: argparse.Namespace) -> dict[str, float]:
    join(mesh, options)
    mesh.rest(SETTLE_S)
    before, began = mesh.cpu_ms(), time.monotonic()
    mesh.rest(REST_S)
    used, took_s = _used_since(mesh, before), time.monotonic() - began
    per_second = "cpu_ms_per_second_fair" if options.clock == "fair" else "cpu_ms_per_second"
    return {f"{per_second}_per_node": used["all"] / took_s, "pss_mb_per_node": mesh.pss_mb() / mesh.setup.nodes}


def fleet(mesh: WholeMesh, options: argparse.Namespace) -> dict[str, float]:
    began = real_s()
    measured = join(mesh, options)
    for phase, (metric, action) in FLEET_PHASES.items():
        if phase in options.phases:
            measured |= mesh.measure(phase, metric, action)
        if phase == "commands":
            hub, robot, mean = mesh.descriptors()
            measured |= {"descriptors_of_the_hub": hub, "descriptors_of_a_robot": robot, "descriptors_mean": mean}
    return measured | {
        "total_s": real_s() - began,
        "relays_per_node": mesh.relays_per_node(),
        "pss_mb_per_node": mesh.pss_mb() / mesh.setup.nodes,
        "peak_megabytes": mesh.peak_mb,
    }


Case = Callable[[WholeMesh, argparse.Namespace], dict[str, float]]
# This maps each case to (benchmark function, number of nodes, nodes per process).
CASES: Final[dict[str, tuple[Case, int, int]]] = {
    "rest/60": (rest, 60, 1),
    "join/60": (join, 60, 1),
    "join/200": (join, 200, 50),
    "fleet/40": (fleet, 40, 10),
    "fleet/200": (fleet, 200, 16),
    "fleet/400": (fleet, 400, 16),
    "fleet/1000": (fleet, 1000, 16),
    "thousand": (fleet, 1000, 16),
}


def parse(argv: list[str]) -> argparse.Namespace:
    parser = benchmark_parser(__doc__)
    add = parser.add_argument
    add("--nodes", type=at_least(2), help="override the case's number of nodes")
    add("--per-process", type=at_least(1), help="override the case's nodes per process")
    add("--ordinary", action="store_true", help="run all nodes as one machine, with Unix sockets")
    add("--clock", choices=["real", "fair"], default="real", help="the clock of the nodes (default: real)")
    add("--phases", nargs="*", choices=list(FLEET_PHASES), default=FLEET_PHASES, help="run only these after the join")
    add("--early", action="store_true", help="nodes subscribe and publish at their start, and the hub creates its key")
    add("--homes", type=Path, metavar="DIR", help="keep the enrolled home directories here for later runs")
    add("--log", type=file_to_write, metavar="FILE", help="write the nodes' warnings to FILE")
    add("--memory-mb", type=at_least(1), help="stop a run that needs more (default: 3/4 of the available memory)")
    add_number(parser, "--limit-s", 3600.0, "stop a run after this many real seconds")
    add_number(parser, "--timeout-s", 120.0, "the timeout of a node's operations, by its clock")
    options = parser.parse_args(argv)
    if "fleet/1000" in options.case and options.clock != "fair":
        parser.error("fleet/1000 needs --clock fair. For real time, use --case thousand")
    if options.homes and options.homes.is_file():
        parser.error(f"--homes needs a directory, and {options.homes} is a file")
    return options


def main(argv: list[str]) -> int:
    options = parse(argv)
    address = None if options.ordinary else separate_machines()
    if options.clock == "fair":
        start_fair_clock()
    niceness = os.nice(0)
    # The script must keep its limits and steer the clock, however busy the nodes are.
    with contextlib.suppress(PermissionError):
        os.nice(-20)
    settings: dict[str, Any] = {"listen": "tcp://*:0"}
    if not options.ordinary:
        if address is None:
            print("This system offers no network namespace, so all nodes have the same machine id.")
        settings = {"listen": "tcp://127.0.0.1:0", "unix_sockets": False}
    if options.log:
        logging.basicConfig(filename=options.log, format="%(asctime)s [%(process)d] %(name)s: %(message)s")
    else:
        logging.getLogger("zmesh").setLevel(logging.ERROR)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    faults = {"lost": 0, "healthy_removed": 0}

    def measure(case: Case, setup: Setup) -> Measured:
        with enrolled(setup, options) as mesh:
            measured = case(mesh, options)
            found = {"lost": mesh.lost, "healthy_removed": sum(mesh.gauges.removed) - mesh.expected_deaths}
        faults.update({name: faults[name] + count for name, count in found.items()})
        return measured | found

    results = Results(() if options.nodes else GOALS, options)
    for case, (function, nodes, per_process) in CASES.items():
        if case == "fleet/1000" and options.clock != "fair":
            continue
        count = options.nodes or nodes
        setup = Setup(
            nodes=count,
            per_process=options.per_process or per_process,
            servers=min(SERVERS, count - 1) if function is fleet else 1,
            address=address,
            settings=settings | ({"timings": SLOW} if case == "thousand" else {}),
            timeout_s=options.timeout_s,
            subscribes_early=options.early,
            niceness=niceness,
        )
        variant = f"{count} nodes, {setup.per_process} a process" + (", fair clock" if options.clock == "fair" else "")
        results.measure(case, [Contender(OURS, variant, partial(measure, function, setup))])
    exit_code = results.finish()
    if any(faults.values()):
        raise SideFailed(f"{faults['lost']} were lost, and {faults['healthy_removed']} healthy nodes declared dead")
    return exit_code


if __name__ == "__main__":
    run_script(main)
