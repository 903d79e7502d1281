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

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from harness.fleet import PHASES, Robot, Step
from harness.runner import (
    OURS,
    Contender,
    Goal,
    Measured,
    Results,
    at_least,
    benchmark_parser,
    run_interleaved,
    run_script,
)
from harness.whole_mesh import HEARD, TIMEOUT_S, Host, WholeMesh, connections_opened, enrolled, separate_machines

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
GONE: Final = zmesh.NodeStatus.DISCONNECTED
SETTLE_S: Final = 5.0
REST_S: Final = 10.0
# docs/reference/networking.md recommends these timings for a thousand nodes on two cores.
SLOW: Final = zmesh.Timings(heartbeat_interval_s=10.0, suspect_after_s=60.0, dead_after_s=120.0, resume_window_s=300.0)

Settings = Mapping[str, Any]


# -- commands that run in the nodes' processes -------------------------------------------------------------------------


async def converge(host: Host, nodes: int) -> float:
    """Start this process's nodes, and wait until each has discovered the whole mesh. Return the finishing time."""

    async def one(number: int) -> None:
        if number not in host.networks:
            await host.start(number)
        registry = host.networks[number].registry
        for agent_id in range(1, nodes + 1):
            await registry.wait_for_agent(agent_id, TIMEOUT_S)
        await registry.wait_for_nodes(nodes, TIMEOUT_S)

    await asyncio.gather(*map(one, host.configs))
    return time.monotonic()


async def run_step(host: Host, step: Step, nodes: int) -> int:
    """Run one step of a phase on this process's robots. Return how much they have lost. An error counts as a loss."""

    async def one(robot: Robot) -> int:
        try:
            return await step(robot)
        except zmesh.NetworkError as error:
            print(f"  {step.__name__} has failed: {error}", flush=True)
            return 1

    for number, network in host.networks.items():
        if number not in host.robots:
            host.robots[number] = Robot(network, number, nodes, TIMEOUT_S / 2)
    return sum(await asyncio.gather(*map(one, host.robots.values())))


async def request_each_node(host: Host, nodes: int) -> float:
    """Make each agent send a request to a different node, so that every node answers exactly one."""

    async def one(number: int) -> None:
        question = b"from %d" % number
        answer = await host.agents[number].request((number + nodes // 2) % nodes + 1, question, timeout_s=TIMEOUT_S)
        if answer.payload != question:
            raise ValueError(f"node {number} got the answer {answer.payload!r}")

    await asyncio.gather(*map(one, host.agents))
    return time.monotonic()


async def receive_broadcast(host: Host) -> float:
    """Broadcast from node 0. In the other processes, wait until every node has received the broadcast."""
    if 0 in host.agents:
        await host.agents[0].broadcast(HEARD)
    else:
        await asyncio.gather(*(heard.wait() for heard in host.heard.values()))
    return time.monotonic()


async def detect_death(host: Host, agent_id: int) -> float:
    """Wait until every node in this process has detected the death of the node that hosts ``agent_id``."""
    for network in host.networks.values():
        while (agent := network.registry.agent(agent_id)) and agent.status is not GONE:  # noqa: ASYNC110 - a watch would begin with an event for each member
            await asyncio.sleep(0.1)
    return time.monotonic()


async def dead_nodes(host: Host) -> set[str]:
    """Return the nodes that any node in this process lists as dead."""
    return {node.node_id for network in host.networks.values() for node in network.registry.nodes(GONE)}


# -- cases -------------------------------------------------------------------------------------------------------------


def _timed(mesh: WholeMesh, command: Callable[..., Any], *arguments: object) -> float:
    began = time.monotonic()
    took_s: float = max(mesh.ask(command, *arguments)) - began
    print(f"  {mesh.nodes} nodes, {command.__name__}: {took_s:.1f} s", flush=True)
    return took_s


def _used_since(mesh: WholeMesh, before: Mapping[str, float]) -> dict[str, float]:
    return {name: (used_ms - before[name]) / mesh.nodes for name, used_ms in mesh.cpu_ms().items()}


def _joined(mesh: WholeMesh) -> dict[str, float]:
    before = mesh.cpu_ms()
    opened_before = connections_opened()
    agreed_s = _timed(mesh, converge, mesh.nodes)
    used = _used_since(mesh, before)
    return {
        "agreed_s": agreed_s,
        "connections_per_node": (connections_opened() - opened_before) / mesh.nodes,
        "cpu_ms_per_node": used["all"],
        "of_the_loop_ms": used["loop"],
        "of_libzmq_ms": used["libzmq"],
    }


def _at_rest(mesh: WholeMesh) -> dict[str, float]:
    time.sleep(SETTLE_S)
    before, began = mesh.cpu_ms(), time.monotonic()
    time.sleep(REST_S)
    used, took_s = _used_since(mesh, before), time.monotonic() - began
    return {"cpu_ms_per_second_per_node": used["all"] / took_s, "pss_mb_per_node": mesh.pss_mb() / mesh.nodes}


def run_phases(mesh: WholeMesh) -> dict[str, float]:
    """Measure the duration of each phase, what was lost, and the descriptors that the topics need."""
    measured = {"lost": 0.0}
    for phase, steps in PHASES.items():
        began = time.monotonic()
        lost = sum(sum(mesh.ask(run_step, step, mesh.nodes)) for step in steps)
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
        "answered_s": _timed(mesh, request_each_node, mesh.nodes),
        "to_the_last_max_s": _timed(mesh, receive_broadcast),
    }
    mesh.kill(list(mesh.pipes)[-1])
    times["told_s"] = _timed(mesh, detect_death, mesh.nodes)
    return times | {"healthy_removed": len(set().union(*mesh.ask(dead_nodes)) - {f"node-{mesh.nodes - 1}"})}


def rest(nodes: int, per_process: int, settings: Settings) -> Measured:
    with enrolled(nodes, per_process, settings) as mesh:
        _joined(mesh)
        return _at_rest(mesh)


def join(nodes: int, per_process: int, settings: Settings) -> Measured:
    with enrolled(nodes, per_process, settings) as mesh:
        return _joined(mesh)


def fleet(nodes: int, per_process: int, settings: Settings) -> Measured:
    with enrolled(nodes, per_process, settings) as mesh:
        return _joined(mesh) | run_phases(mesh) | use(mesh) | {"pss_mb_per_node": mesh.pss_mb() / mesh.nodes}


def thousand(nodes: int, per_process: int, settings: Settings) -> Measured:
    return fleet(nodes, per_process, {**settings, "timings": SLOW})


# This maps each case to (benchmark function, number of nodes, nodes per process).
CASES: Final = {
    "rest/60": (rest, 60, 1),
    "join/60": (join, 60, 1),
    "join/200": (join, 200, 50),
    "fleet/40": (fleet, 40, 10),
    "fleet/400": (fleet, 400, 25),
    "thousand": (thousand, 1000, 50),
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
    for case, (measure, nodes, per_process) in CASES.items():
        if results.wants(case):
            count, sharing = options.nodes or nodes, options.per_process or per_process
            contender = Contender(
                OURS, f"{count} nodes, {sharing} a process", partial(measure, count, sharing, settings)
            )
            run_interleaved(results, case, [contender], options.runs)
    return results.finish()


if __name__ == "__main__":
    run_script(main)
