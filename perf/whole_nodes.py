"""Measures the convergence, idle cost, topics and shared state of up to 1,000 real nodes on one machine.

Run: ``python perf/whole_nodes.py --case join/60 --runs 1``. Set ``ZMESH_TRANSPORT=tls`` to measure TLS.

Each node is an ``AgentNetwork`` with its own keys, its own machine id and one agent. The ids need ``unshare`` and
``ip``. All nodes start at once, with the first node as their seed. The mesh has converged when every node lists all
nodes and agents as active. The measured time excludes enrolling the nodes and importing zmesh.

- ``rest/60``: the CPU time and the memory of an idle node, with one node per process.
- ``join/60``, ``join/200``: the time to converge, with 1 and with 50 nodes per process.
- ``fleet/40``, ``fleet/400``: the nodes converge, and go through the phases telemetry, commands, counter, watch, lock
  and quorum of ``harness/fleet.py``. Then every node answers a request, receives a broadcast, and detects a killed
  process. The descriptors are counted after the commands: for the hub, for the robot with its own process, and as the
  mean of the others.
- ``thousand``: the same for 1,000 nodes, with a heartbeat every 10 s.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from harness.fleet import PHASES
from harness.runner import OURS, Contender, Goal, Measured, Results, at_least, benchmark_parser, run_script
from harness.whole_mesh import Host, WholeMesh, connections_opened, enrolled, separate_machines

import zmesh

GOALS: Final = (
    Goal("rest/60", "cpu_ms_per_second_per_node", "", at_most=3),
    Goal("join/60", "agreed_s", "", at_most=10),
    Goal("join/200", "agreed_s", "", at_most=60),
    Goal("fleet/40", "descriptors_of_a_robot", "", at_most=150),
    Goal("fleet/400", "told_s", "", at_most=4),
    Goal("thousand", "descriptors_of_a_robot", "", at_most=200),
    Goal("thousand", "lost", "", at_most=0),
)
SETTLE_S: Final = 5.0
REST_S: Final = 10.0
# docs/reference/networking.md recommends these timings for a thousand nodes on two cores.
SLOW: Final = zmesh.Timings(heartbeat_interval_s=10.0, suspect_after_s=60.0, dead_after_s=120.0, resume_window_s=300.0)

Settings = Mapping[str, Any]


def _timed(mesh: WholeMesh, command: Callable[..., Any], *arguments: object) -> float:
    began = time.monotonic()
    took_s: float = max(mesh.call(command, *arguments)) - began
    print(f"  {mesh.nodes} nodes, {command.__name__}: {took_s:.1f} s", flush=True)
    return took_s


def _used_since(mesh: WholeMesh, before: Mapping[str, float]) -> dict[str, float]:
    return {name: (used_ms - before[name]) / mesh.nodes for name, used_ms in mesh.cpu_ms().items()}


def _joined(mesh: WholeMesh) -> dict[str, float]:
    before = mesh.cpu_ms()
    opened_before = connections_opened()
    agreed_s = _timed(mesh, Host.converge, mesh.nodes)
    used = _used_since(mesh, before)
    return {
        "agreed_s": agreed_s,
        "connections_per_node": (connections_opened() - opened_before) / mesh.nodes,
        "cpu_ms_per_node": used["all"],
        "of_the_loop_ms": used["loop"],
        "of_libzmq_ms": used["libzmq"],
    }


def run_phases(mesh: WholeMesh) -> dict[str, float]:
    """Measure the duration of each phase, what was lost, and the descriptors that the topics need."""
    measured = {"lost": 0.0}
    for phase, steps in PHASES.items():
        began = time.monotonic()
        lost = sum(sum(mesh.call(Host.run_step, step.__name__, mesh.nodes)) for step in steps)
        measured[f"{phase}_s"] = time.monotonic() - began
        measured["lost"] += lost
        hub, robot, mean = mesh.descriptors()
        if phase == "commands":
            measured |= {"descriptors_of_the_hub": hub, "descriptors_of_a_robot": robot, "descriptors_mean": mean}
        outcome = f"{lost} lost; the hub has {hub} descriptors, the last robot {robot}, and the others {mean}"
        print(f"  {mesh.nodes} nodes, {phase}: {measured[f'{phase}_s']:.1f} s, {outcome}", flush=True)
    return measured


def use(mesh: WholeMesh) -> dict[str, float]:
    """Measure how long the nodes take to answer one request each, receive a broadcast, and detect a killed process."""
    times = {
        "answered_s": _timed(mesh, Host.request_each_node, mesh.nodes),
        "to_the_last_max_s": _timed(mesh, Host.receive_broadcast),
    }
    mesh.remove(mesh.processes[-1])
    times["told_s"] = _timed(mesh, Host.detect_death, mesh.nodes)
    return times | {"healthy_removed": len(set().union(*mesh.call(Host.dead_nodes)) - {f"node-{mesh.nodes - 1}"})}


def rest(mesh: WholeMesh) -> Measured:
    _joined(mesh)
    time.sleep(SETTLE_S)
    before, began = mesh.cpu_ms(), time.monotonic()
    time.sleep(REST_S)
    used, took_s = _used_since(mesh, before), time.monotonic() - began
    return {"cpu_ms_per_second_per_node": used["all"] / took_s, "pss_mb_per_node": mesh.pss_mb() / mesh.nodes}


def fleet(mesh: WholeMesh) -> Measured:
    return _joined(mesh) | run_phases(mesh) | use(mesh) | {"pss_mb_per_node": mesh.pss_mb() / mesh.nodes}


def measure(case: Callable[[WholeMesh], Measured], nodes: int, per_process: int, settings: Settings) -> Measured:
    with enrolled(nodes, per_process, settings) as mesh:
        return case(mesh)


# This maps each case to (benchmark function, number of nodes, nodes per process).
CASES: Final[dict[str, tuple[Callable[[WholeMesh], Measured], int, int]]] = {
    "rest/60": (rest, 60, 1),
    "join/60": (_joined, 60, 1),
    "join/200": (_joined, 200, 50),
    "fleet/40": (fleet, 40, 10),
    "fleet/400": (fleet, 400, 25),
    "thousand": (fleet, 1000, 50),
}


def main(argv: list[str]) -> int:
    parser = benchmark_parser(__doc__)
    parser.add_argument("--nodes", type=at_least(2), help="override the case's number of nodes")
    parser.add_argument("--per-process", type=at_least(1), help="override the case's nodes per process")
    parser.add_argument("--ordinary", action="store_true", help="run all nodes as one machine, with Unix sockets")
    options = parser.parse_args(argv)
    logging.getLogger("zmesh").setLevel(logging.ERROR)
    settings: Settings = {"listen": "tcp://*:0"}
    if not options.ordinary:
        address = separate_machines()
        if address is None:
            print("This system offers no network namespace, so all nodes have the same machine id.")
        settings = {"listen": f"tcp://{address or '127.0.0.1'}:0", "unix_sockets": False}
    results = Results(() if options.nodes else GOALS, options)
    for case, (function, nodes, per_process) in CASES.items():
        count, sharing = options.nodes or nodes, options.per_process or per_process
        variant = f"{count} nodes, {sharing} a process"
        in_force = {**settings, "timings": SLOW} if case == "thousand" else settings
        results.measure(case, [Contender(OURS, variant, partial(measure, function, count, sharing, in_force))])
    return results.finish()


if __name__ == "__main__":
    run_script(main)
