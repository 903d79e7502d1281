"""A child process of ``whole_nodes.py``. It runs its nodes on one event loop, and executes the script's commands.

Each node is an ``AgentNetwork`` with its own keys and one agent. Node ``n`` runs the agent ``n + 1``.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import json
import mmap
import os
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import zmesh
from harness.fair_clock import real_s
from harness.fleet import Robot
from harness.launcher import Channel, Job
from zmesh.node.real_environment import take_identity
from zmesh.transport.relay.thread import RelayThread

FOREVER_S: Final = 1e6  # The script ends a run that takes too long.
HEARD: Final = b"to all"
FIRST_PORT: Final = 10_000  # This is below the ports of outgoing connections, which would be in a late node's way.
MANY_NODES: Final = 10
PR_SET_PDEATHSIG: Final = 1
M_ARENA_MAX: Final = -8


@dataclass(frozen=True, slots=True)
class Setup:
    """The parameters of one run."""

    nodes: int  # without the node that joins late
    per_process: int
    servers: int  # These first nodes start one by one before the others, each in its own process.
    address: str | None  # in the benchmark's network namespace, or None outside it
    settings: dict[str, Any]
    timeout_s: float
    subscribes_early: bool
    niceness: int = 0  # with which the script was started

    def parts(self) -> list[Sequence[int]]:
        """Return the nodes of each process. The last two have one each: the node to be killed, and the late one."""
        between = range(self.servers, self.nodes - 1)
        shared = [between[at : at + self.per_process] for at in range(0, len(between), self.per_process)]
        return [*([number] for number in range(self.servers)), *shared, [self.nodes - 1], [self.nodes]]


class Gauges:
    """Numbers in shared memory, which the script can read while the nodes are too busy to answer."""

    def __init__(self, nodes: int) -> None:
        # Each is indexed by node: the members that it lists, and whether any node has ever declared it dead. Relays are
        # counted for the first node of the process that opens them.
        self.listed, self.removed, self.relays = (memoryview(mmap.mmap(-1, 4 * nodes)).cast("i") for _ in range(3))


def _config(home: Path, number: int, **settings: Any) -> zmesh.NetworkConfig:
    return zmesh.NetworkConfig(home=home / str(number), node_id=f"node-{number}", mdns=False, **settings)


class Host:
    """The nodes of one process. Each public method is a command, and returns how much was lost."""

    def __init__(self, numbers: Sequence[int], home: Path, setup: Setup, gauges: Gauges) -> None:
        self._numbers = numbers
        self._home = home
        self._setup = setup
        self._gauges = gauges
        self._networks: dict[int, zmesh.AgentNetwork] = {}
        self._agents: dict[int, zmesh.Agent] = {}
        self._robots: dict[int, Robot] = {}
        self._heard = {number: asyncio.Event() for number in numbers}

    async def enrol(self, homes: str) -> int:
        """Create the mesh in ``homes``, and obtain the keys and the certificate of each node without starting it."""
        async with zmesh.AgentNetwork(_config(Path(homes), 0, listen="tcp://127.0.0.1:0")) as founder:
            join = founder.invite(machines=self._setup.nodes)
            for number in range(1, self._setup.nodes + 1):
                home = await asyncio.to_thread(take_identity, _config(Path(homes), number, join=join))
                home.release()
        return 0

    async def start(self) -> int:
        lost = await self._on_each_node(self._start)
        if len(self._robots) < len(self._numbers):
            raise RuntimeError("a node could not join, so the mesh would never converge")
        return lost

    async def _start(self, number: int) -> None:
        def answer(message: zmesh.AgentMessage) -> bytes:
            if message.payload == HEARD:
                self._heard[number].set()
            return message.payload

        def update_gauges(node_id: str) -> None:
            self._gauges.listed[number] = len(members.nodes)
            if members.is_gone(node_id):
                self._gauges.removed[int(node_id.removeprefix("node-"))] = 1

        setup = self._setup
        seed = self._home / "seed"
        settings = setup.settings | ({"bootstrap": seed.read_text()} if number else {})
        if setup.address:
            settings["listen"] = f"tcp://{setup.address}:{FIRST_PORT + 10 * number}"
        network = self._networks[number] = zmesh.AgentNetwork(_config(self._home, number, **settings))
        await network.join_network()
        members = network.registry.table
        members.on_change.append(update_gauges)
        if number == 0:
            seed.write_text(network.info().addresses[0])
        self._agents[number] = await network.register_agent(number + 1, ["echo"], answer)
        self._robots[number] = Robot(network, number, setup.nodes, setup.timeout_s)
        if setup.subscribes_early:
            await self._robots[number].subscribe_at_start()

    async def converge(self, nodes: int) -> int:
        """Wait until each node lists this many nodes as active, and their agents."""

        async def one(number: int) -> None:
            registry = self._networks[number].registry
            for agent_id in range(1, nodes + 1):
                if registry.home_of(agent_id) is None:
                    await registry.wait_for_agent(agent_id, FOREVER_S)
            await registry.wait_for_nodes(nodes, FOREVER_S)

        return await self._on_each_node(one)

    async def run_step(self, step: str) -> int:
        return await self._on_each_node(lambda number: getattr(self._robots[number], step)())

    async def request_each_node(self) -> int:
        """Make each agent send a request to a different node, so that every node answers exactly one."""

        async def one(number: int) -> int:
            question = b"from %d" % number
            to = (number + self._setup.nodes // 2) % self._setup.nodes + 1
            answer = await self._agents[number].request(to, question, timeout_s=self._setup.timeout_s)
            return 0 if answer.payload == question else 1

        return await self._on_each_node(one)

    async def receive_broadcast(self) -> int:
        """Broadcast from node 0, and wait until every other node has received that."""

        async def one(number: int) -> None:
            async with asyncio.timeout(self._setup.timeout_s):
                await (self._heard[number].wait() if number else self._agents[0].broadcast(HEARD))

        return await self._on_each_node(one)

    async def detect_death(self, node_id: str) -> int:
        async def one(number: int) -> None:
            members = self._networks[number].registry.table
            await members.wait(lambda: members.is_gone(node_id), FOREVER_S, f"{node_id} was not declared dead")

        return await self._on_each_node(one)

    async def _on_each_node(self, action: Callable[[int], Awaitable[int | None]]) -> int:
        """Run ``action`` for all nodes at once, and add up their losses. An error counts as a loss."""

        async def one(number: int) -> int:
            try:
                return await action(number) or 0
            except (zmesh.NetworkError, TimeoutError) as error:
                print(f"    node-{number} has failed: {error!r}", flush=True)
                return 1

        return sum(await asyncio.gather(*map(one, self._numbers)))


def run_host(setup: Setup, gauges: Gauges, channel: Channel, job: Job) -> None:
    """The role of a forked child."""
    numbers = setup.parts()[job.number]
    libc = ctypes.CDLL(None)
    libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    # Only the script has a raised priority.
    os.setpriority(os.PRIO_PROCESS, 0, setup.niceness)
    if setup.per_process > 1:
        gc.set_threshold(50_000)
        libc.mallopt(M_ARENA_MAX, 1)
    if len(numbers) > 1:
        # libzmq allocates its table of sockets in advance, so this saves 0.7 MB per node.
        patch("zmesh.node.real_environment.MAX_SOCKETS", 8192).start()
    if len(numbers) > MANY_NODES:
        sys.setswitchinterval(0.2)  # as docs/reference/networking.md recommends
    open_tunnel = RelayThread.open_tunnel

    def count_relay(*arguments: Any, **keywords: Any) -> object:
        gauges.relays[numbers[0]] += 1
        return open_tunnel(*arguments, **keywords)

    patch.object(RelayThread, "open_tunnel", count_relay).start()
    zmesh.run(_serve(Host(numbers, Path(job.home), setup, gauges), channel))


async def _serve(host: Host, channel: Channel) -> None:
    """Execute the script's calls. No thread reads them, because it would wait a whole switch interval for the GIL."""
    asked = asyncio.Event()
    loop = asyncio.get_running_loop()
    while True:
        loop.add_reader(sys.stdin.fileno(), asked.set)
        await asked.wait()
        loop.remove_reader(sys.stdin.fileno())
        asked.clear()
        if not (line := sys.stdin.readline()):
            os._exit(1)  # The script is gone, and a graceful shutdown of many nodes would take long.
        name, arguments = json.loads(line)
        lost = await getattr(host, name)(*arguments)
        channel.tell(lost=lost, at=time.monotonic(), real_at=real_s())
