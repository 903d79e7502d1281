"""Measures how long a mesh takes to recover from several kinds of network partition.

Run: ``python perf/partitions.py``.

By default, 100 simulated members are partitioned for 5, 15 and 40 s, and the result is the time until their membership
views agree again. ``--work 20`` instead simulates 20 nodes that use topics, shared state, durable messages and locks.
``--real`` runs that workload on five real nodes in network namespaces, and needs root.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

from harness.runner import at_least, run_script, script_parser

import zmesh
from tests.registry.protocol.membership.mesh import NEAR, Mesh
from tests.subjects.healing import Work, cut_and_heal, shapes_of
from tests.support.namespaces import Machine, make_machines

POLL_S: Final = 0.05
TIMEOUT_S: Final = 120.0
CUTS_S: Final = (5.0, 15.0, 40.0)
REAL_NODES: Final = 5
PORT: Final = 7650


def simulate_members(count: int, seeds: int, cuts_s: Sequence[float]) -> None:
    """Print the median and the maximum recovery time for each kind of partition."""
    names = [f"n{number:03}" for number in range(count)]
    for shape, rules in shapes_of(names).items():
        times = []
        for seed in range(1, seeds + 1):
            for cut_s in cuts_s:
                mesh = Mesh(count, seed=seed, settings=NEAR)
                mesh.world.network.apply(*rules)
                mesh.world.run_for(cut_s)
                mesh.world.network.lift(*rules)
                times.append(mesh.world.converge(mesh.complaints, TIMEOUT_S, every_s=0.1))
                mesh.world.close()
        times.sort()
        print(f"{count} members, {shape}: median {times[len(times) // 2]:.1f} s, max {times[-1]:.1f} s", flush=True)


def simulate_work(count: int) -> None:
    """Print the recovery time of each feature in a simulated mesh under load."""
    names = [f"n{number}" for number in range(count)]
    work = Work(names, names[:: max(count // 5, 1)], 0.1 if count <= REAL_NODES else 0.5)
    cut_and_heal(
        work, shapes_of(names), within_s=TIMEOUT_S, report=lambda line: print(f"{count} nodes, {line}", flush=True)
    )


# -- real nodes --------------------------------------------------------------------------------------------------------


async def serve(home: str, number: int, join: str) -> None:
    """Run a real node that uses all features continuously, and prints its observations as JSON lines."""
    heard: dict[str, float] = {}
    kept: list[int] = []
    locked_at = 0.0

    def hear(message: zmesh.AgentMessage) -> None:
        if message.group is None:
            kept.append(int(message.payload))
        else:
            heard[str(message.from_agent)] = float(message.payload)

    config = zmesh.NetworkConfig(
        home=Path(home),
        node_id=f"n{number}",
        mdns=False,
        unix_sockets=False,
        listen=f"tcp://*:{PORT}",
        join=join or None,
    )
    async with zmesh.AgentNetwork(config) as network:
        agent = await network.register_agent(number + 1, handler=hear)
        await agent.join_group("all")
        counter = network.state.counter("cuts")
        joins = [network.invite() for _ in range(REAL_NODES - 1)] if not join else []

        async def write_on_command() -> None:
            while line := await asyncio.to_thread(sys.stdin.readline):
                await counter.add()
                await agent.send((number + 2) % REAL_NODES + 1, line.strip().encode(), durable=True)

        async def lock() -> None:
            nonlocal locked_at
            while True:
                began = time.monotonic()
                with suppress(zmesh.NetworkError):
                    async with network.coordinator.lock(f"{number} {began}", timeout_s=10.0):
                        locked_at = began
                await asyncio.sleep(0.2)

        tasks = [asyncio.create_task(write_on_command()), asyncio.create_task(lock())]
        while not tasks[0].done():
            await agent.publish("all", str(time.monotonic()).encode())
            up = len(network.registry.nodes(zmesh.NodeStatus.ACTIVE))
            seen = {"up": up, "heard": heard, "count": await counter.value(), "kept": kept, "locked": locked_at}
            print(json.dumps({"at": time.monotonic(), "joins": joins, **seen}), flush=True)
            await asyncio.sleep(0.1)
        tasks[1].cancel()


class RealNode:
    """A process that runs ``serve`` in a network namespace. ``seen`` holds its latest observations."""

    def __init__(self, machine: Machine, home: Path, number: int, join: str = "") -> None:
        command = [sys.executable, __file__, "--serve", str(home / str(number)), str(number), join]
        self.machine, self.seen = machine, dict[str, Any]()
        self.process = machine.start(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        for line in self.process.stdout or ():
            self.seen = json.loads(line)

    def write(self, line: str) -> None:
        if self.process.stdin is not None:
            self.process.stdin.write(f"{line}\n")
            self.process.stdin.flush()

    def end(self) -> None:
        self.process.kill()
        self.process.wait()


def until(condition: Callable[[], bool]) -> float:
    """Wait for the condition, and return the elapsed seconds."""
    began = time.monotonic()
    while not condition():
        assert time.monotonic() - began < TIMEOUT_S, "the mesh did not converge in time"
        time.sleep(POLL_S)
    return time.monotonic() - began


def recovery_checks(nodes: list[RealNode], cut: int, healed_at: float) -> Mapping[str, Callable[[], bool]]:
    """Map each feature to a function that checks whether it has recovered."""
    return {
        "members": lambda: all(node.seen["up"] == REAL_NODES and node.seen["at"] > healed_at for node in nodes),
        "groups": lambda: all(
            sum(at > healed_at for at in node.seen["heard"].values()) >= REAL_NODES - 1 for node in nodes
        ),
        "shared state": lambda: all(node.seen["count"] == cut * REAL_NODES for node in nodes),
        "durable messages": lambda: all(cut in node.seen["kept"] for node in nodes),
        "locks": lambda: all(node.seen["locked"] > healed_at for node in nodes),
    }


def measure_real(cuts_s: Sequence[float]) -> None:
    """Apply each kind of partition to real nodes, and print the recovery times."""
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        machines = make_machines(stack, REAL_NODES, ipv6=False)
        nodes = [RealNode(machines[0], home, 0)]
        stack.callback(nodes[0].end)
        until(lambda: bool(nodes[0].seen))
        for number, join in enumerate(nodes[0].seen["joins"], 1):
            nodes.append(RealNode(machines[number], home, number, join))
            stack.callback(nodes[-1].end)
        until(lambda: all(node.seen.get("up") == REAL_NODES and node.seen["locked"] for node in nodes))
        # Give the Raft store time to get three voters.
        time.sleep(5.0)
        by_name = dict(zip((f"n{number}" for number in range(REAL_NODES)), machines, strict=True))
        cut = 0
        for shape, rules in shapes_of(list(by_name)).items():
            pairs = [(one, other) for rule in rules for one in rule.sources or () for other in rule.targets or ()]
            for cut_s in cuts_s:
                cut += 1
                for one, other in pairs:
                    by_name[one].deafen(by_name[other])
                time.sleep(cut_s - 1.0)
                for node in nodes:
                    node.write(str(cut))
                time.sleep(1.0)
                for one, other in pairs:
                    by_name[one].reach(by_name[other])
                began, times = time.monotonic(), dict[str, float]()
                for part, has_recovered in recovery_checks(nodes, cut, began).items():
                    until(has_recovered)
                    times[part] = time.monotonic() - began
                shown = ", ".join(f"{part} {took_s:.1f} s" for part, took_s in times.items())
                print(f"{REAL_NODES} real nodes, {shape} for {cut_s:g} s: {shown}", flush=True)


def main(argv: list[str]) -> int:
    parser = script_parser(__doc__)
    parser.add_argument("--members", type=at_least(2), default=100, help="simulated members (default: 100)")
    parser.add_argument("--seeds", type=at_least(1), default=3, help="runs per shape and duration (default: 3)")
    parser.add_argument(
        "--cuts",
        type=at_least(1),
        nargs="+",
        default=CUTS_S,
        help="durations in s, except for --work (default: 5 15 40)",
    )
    parser.add_argument("--work", type=at_least(2), help="simulate this many nodes with a workload")
    parser.add_argument("--real", action="store_true", help="run five real nodes with a workload")
    parser.add_argument("--serve", nargs=3, help=argparse.SUPPRESS)
    arguments = parser.parse_args(argv)
    logging.getLogger("zmesh").setLevel(logging.CRITICAL)
    if arguments.serve:
        home, number, join = arguments.serve
        asyncio.run(serve(home, int(number), join))
    elif arguments.real:
        measure_real(arguments.cuts)
    elif arguments.work:
        simulate_work(arguments.work)
    else:
        simulate_members(arguments.members, arguments.seeds, arguments.cuts)
    return 0


if __name__ == "__main__":
    run_script(main)
