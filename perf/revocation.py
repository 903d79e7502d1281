"""Measures how long all nodes take to disconnect from a revoked machine.

Run: ``python perf/revocation.py --rounds 5``.

Each machine is a real node with its own home directory. All nodes run in one process, on loopback. Each round revokes
one machine, and then reinstates it. The result is the time that each other node takes to list the machine as gone and
disconnect. Both ``network.revoke`` and the equivalent of ``zmesh revoke`` are measured.

``--simulated N`` uses N nodes in the simulator instead, with delays of 0.2 to 2 ms and 1% packet loss.
"""

from __future__ import annotations

import asyncio
import logging
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from harness.launcher import Job
from harness.mesh import local_config
from harness.runner import add_number, at_least, run_script, script_parser
from harness.usage import duration_values

import zmesh
from tests.subjects.revocation import RevocationMesh
from zmesh.base.config import MembershipSettings
from zmesh.security.keystore import Keystore
from zmesh.testing.conditions import Conditions, Delay
from zmesh.testing.world import World

POLL_S = 0.001
TIMEOUT_S = 60.0


def is_active(node: zmesh.AgentNetwork, name: str) -> bool:
    """Return whether ``node`` lists the named node as an active member."""
    return any(each.node_id == name for each in node.registry.nodes(zmesh.NodeStatus.ACTIVE))


def is_gone(node: zmesh.AgentNetwork, name: str) -> bool:
    return not is_active(node, name)


async def times_until(nodes: list[zmesh.AgentNetwork], condition: Callable[[zmesh.AgentNetwork], bool]) -> list[float]:
    """Return the seconds that each node took to meet the condition."""
    began, waiting, times = time.monotonic(), list(nodes), list[float]()
    while waiting:
        now = time.monotonic() - began
        assert now < TIMEOUT_S, f"{[node.node_id for node in waiting]} did not see the change in time"
        done = [node for node in waiting if condition(node)]
        times += [now] * len(done)
        waiting = [node for node in waiting if node not in done]
        await asyncio.sleep(POLL_S)
    return times


async def start(home: Path, name: str, join: str | None, address: str) -> zmesh.AgentNetwork:
    """Start a node with its own home directory. zmesh treats each home directory as a separate machine."""
    network = zmesh.AgentNetwork(local_config(Job("", home=str(home / name)), name, join=join, mesh="measured"))
    await network.join_network([address] if address else [])
    return network


async def measure(machines: int, rounds: int, *, by_command: bool) -> list[float]:
    """Revoke the machines in turn, and return how long each other node took to notice each revocation."""
    times: list[float] = []
    with tempfile.TemporaryDirectory() as directory:
        home = Path(directory)
        founder = await start(home, "m0", None, "")
        nodes = [founder]
        for number in range(1, machines):
            nodes.append(await start(home, f"m{number}", founder.invite(), founder.info().addresses[0]))
        await asyncio.gather(*(node.registry.wait_for_nodes(machines, TIMEOUT_S) for node in nodes))
        for round_number in range(rounds):
            name = f"m{1 + round_number % (machines - 1)}"
            others = [node for node in nodes if node.node_id != name]
            gone = asyncio.create_task(times_until(others, partial(is_gone, name=name)))
            await asyncio.sleep(0)
            if by_command:
                desk = Keystore(home / "m0", "measured").administration()
                await asyncio.to_thread(desk.revoke, name, {}, time.time_ns() // 1_000_000)
            else:
                await founder.revoke(name)
            times += await gone
            await founder.reinstate(name)
            await times_until(others, partial(is_active, name=name))
        await asyncio.gather(*(node.leave_network() for node in nodes))
    return times


def simulate(machines: int, rounds: int) -> list[float]:
    """Revoke one machine per round in the simulator, and return the simulated times until each node notices."""
    times: list[float] = []
    for seed in range(rounds):
        world = World(seed, conditions=Conditions(Delay.exponential(0.0002, 0.002), loss=0.01))
        mesh = RevocationMesh(world, MembershipSettings())
        names = [f"n{number}" for number in range(machines)]
        mesh.start_joined(names)
        world.run_for(5.0)
        mesh.rule(names[0], names[1])
        began, waiting = world.now, mesh.good()
        while waiting:
            assert world.now - began < TIMEOUT_S, f"{len(waiting)} nodes did not see the revocation in time"
            world.run_for(POLL_S)
            left = [node for node in waiting if names[1] in node.machine.view.members]
            times += [world.now - began] * (len(waiting) - len(left))
            waiting = left
        world.close()
    return times


def show(case: str, times: list[float]) -> None:
    """Print the median, the 99th percentile and the maximum."""
    p50, p99, most = (f"{1000 * value:,.0f} ms" for value in duration_values(times).values())
    print(f"{case}: p50 {p50}, p99 {p99}, max {most} ({len(times):,} samples)", flush=True)


def main(argv: list[str]) -> int:
    parser = script_parser(__doc__)
    add_number(parser, "--machines", 8, "number of real nodes", least=2)
    add_number(parser, "--rounds", 20, "number of revocations")
    parser.add_argument("--simulated", type=at_least(2), help="simulate this many nodes instead")
    arguments = parser.parse_args(argv)
    # Silence the log, in which every node would report every revocation.
    logging.getLogger("zmesh").setLevel(logging.CRITICAL)
    if arguments.simulated:
        show(f"{arguments.simulated} simulated nodes", simulate(arguments.simulated, arguments.rounds))
        return 0
    for by_command, case in ((False, "network.revoke()"), (True, "zmesh revoke")):
        times = asyncio.run(measure(arguments.machines, arguments.rounds, by_command=by_command))
        show(f"{arguments.machines} machines, {case}", times)
    return 0


if __name__ == "__main__":
    run_script(main)
