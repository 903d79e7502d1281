"""Measures how long a mesh takes to recover from several kinds of network partition.

Run: ``python perf/partitions.py``.

By default, 100 simulated members are partitioned for 5, 15 and 40 s, and the result is the time until their membership
views agree again. ``--work 20`` instead simulates 20 nodes that use topics, shared state, durable messages and locks.
``--real`` runs that workload on five real nodes in network namespaces, and needs root.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from harness.launcher import Channel, Group, Job, Process
from harness.mesh import local_config, side_with
from harness.runner import add_number, add_numbers, at_least, run_script, script_parser

import zmesh
from tests.registry.protocol.membership.mesh import NEAR, Mesh
from tests.subjects.healing import Work, cut_and_heal, shapes_of
from tests.support.namespaces import make_machines

POLL_S: Final = 0.05
TIMEOUT_S: Final = 120.0
CUTS_S: Final = (5, 15, 40)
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


def _config(job: Job) -> zmesh.NetworkConfig:
    """Each node has its own home directory. ``job.server_key`` is its join string, unless it founds the mesh."""
    home = Path(job.home, str(job.number))
    return local_config(job, f"n{job.number}", home=home, unix_sockets=False, join=job.server_key or None)


@side_with(_config)
async def serve(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Publish and take locks continuously, and reply to each command with this node's observations.

    A command that is a number also increments a counter, and sends that number in a durable message.
    """
    heard: dict[int, float] = {}
    kept: list[int] = []
    locked_at = 0.0

    def hear(message: zmesh.AgentMessage) -> None:
        if message.group is None:
            kept.append(int(message.payload))
        else:
            heard[message.from_agent] = float(message.payload)

    async def publish() -> None:
        while True:
            await agent.publish("all", str(time.monotonic()).encode())
            await asyncio.sleep(0.1)

    async def lock() -> None:
        nonlocal locked_at
        while True:
            began = time.monotonic()
            with suppress(zmesh.NetworkError):
                async with network.coordinator.lock(f"{job.number} {began}", timeout_s=10.0):
                    locked_at = began
            await asyncio.sleep(0.2)

    async def write(payload: bytes) -> None:
        await counter.add()
        await agent.send((job.number + 2) % REAL_NODES + 1, payload, durable=True)

    agent = await network.register_agent(job.number + 1, handler=hear)
    await agent.join_group("all")
    counter = network.state.counter("cuts")
    channel.tell(joins=[] if job.server_key else [network.invite() for _ in range(REAL_NODES - 1)])
    tasks = [asyncio.create_task(publish()), asyncio.create_task(lock())]
    while command := (await channel.next_command()).strip():
        if command.isdigit():
            tasks.append(asyncio.create_task(write(command.encode())))
        up = len(network.registry.nodes(zmesh.NodeStatus.ACTIVE))
        channel.tell(up=up, heard=heard, count=await counter.value(), kept=kept, locked=locked_at)


Check = Callable[[dict[str, Any]], bool]


def until(nodes: Sequence[Process], checks: Mapping[str, Check]) -> dict[str, float]:
    """Wait until all nodes pass each check in turn. Return the seconds from this call until each was passed."""
    began = time.monotonic()
    seen: list[dict[str, Any]] = []
    times = {}
    for name, check in checks.items():
        while not (seen and all(map(check, seen))):
            assert time.monotonic() - began < TIMEOUT_S, "the mesh did not converge in time"
            time.sleep(POLL_S)
            for node in nodes:
                node.tell()
            seen = [node.ask() for node in nodes]
        times[name] = time.monotonic() - began
    return times


def recovery_checks(cut: int, healed_at: float) -> Mapping[str, Check]:
    """Map each feature to a function that checks whether it has recovered on one node."""
    return {
        "members": lambda seen: seen["up"] == REAL_NODES,
        "groups": lambda seen: sum(at > healed_at for at in seen["heard"].values()) >= REAL_NODES - 1,
        "shared state": lambda seen: seen["count"] == cut * REAL_NODES,
        "durable messages": lambda seen: cut in seen["kept"],
        "locks": lambda seen: seen["locked"] > healed_at,
    }


def measure_real(cuts_s: Sequence[float]) -> None:
    """Apply each kind of partition to real nodes, and print the recovery times."""
    with ExitStack() as stack:
        machines = make_machines(stack, REAL_NODES, ipv6=False)
        group = stack.enter_context(Group(ends_by_kill=True))
        job = Job("serve", loop="asyncio", listen=f"tcp://*:{PORT}")
        for number, join in enumerate(group.launch(job, machines[0].inside([])).ask()["joins"], 1):
            group.start(replace(job, number=number, server_key=join), machines[number].inside([]))
        nodes = group.processes
        until(nodes, {"started": lambda seen: seen["up"] == REAL_NODES and seen["locked"] > 0})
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
                    node.order(str(cut))
                time.sleep(1.0)
                for one, other in pairs:
                    by_name[one].reach(by_name[other])
                times = until(nodes, recovery_checks(cut, time.monotonic()))
                shown = ", ".join(f"{part} {took_s:.1f} s" for part, took_s in times.items())
                print(f"{REAL_NODES} real nodes, {shape} for {cut_s:g} s: {shown}", flush=True)


def main(argv: list[str]) -> int:
    parser = script_parser(__doc__)
    add_number(parser, "--members", 100, "simulated members", least=2)
    add_number(parser, "--seeds", 3, "runs per shape and duration")
    add_numbers(parser, "--cuts", CUTS_S, "durations in s, except for --work")
    parser.add_argument("--work", type=at_least(2), help="simulate this many nodes with a workload")
    parser.add_argument("--real", action="store_true", help="run five real nodes with a workload")
    arguments = parser.parse_args(argv)
    if arguments.real:
        measure_real(arguments.cuts)
    elif arguments.work:
        simulate_work(arguments.work)
    else:
        simulate_members(arguments.members, arguments.seeds, arguments.cuts)
    return 0


if __name__ == "__main__":
    logging.getLogger("zmesh").setLevel(logging.CRITICAL)
    run_script(main)
