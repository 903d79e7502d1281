"""Runs the mesh for the ``whole_nodes.py`` benchmark. Each node is an ``AgentNetwork`` with its own keys and one agent.

The benchmark imports zmesh and then forks child processes. Each child runs its nodes on one event loop, and executes
commands from the parent. A command is a method of the child's ``Host`` object.

Nodes on different machines do not dial each other's loopback addresses. So the benchmark runs in a network namespace
of its own, where all nodes listen on one private address.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import json
import os
import shutil
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

import zmesh
from harness.fleet import Robot
from harness.launcher import Channel, Group, Job, forking
from harness.usage import memory_kib
from zmesh.base.records import NodeRecord
from zmesh.node.real_environment import OpenZmqEnvironment, take_identity
from zmesh.state.lazy_start import load_state

TIMEOUT_S: Final = 600.0  # timeout of one command
# This many processes request certificates for their nodes at the same time.
ENROLLED_AT_ONCE: Final = 4
HEARD: Final = b"to all"
GONE: Final = zmesh.NodeStatus.DISCONNECTED
ADDRESS: Final = "10.77.0.1"
# This variable is set inside the benchmark's network namespace.
ISOLATED: Final = "ZMESH_PERF_ISOLATED"


def separate_machines() -> str | None:
    """Restart the script in a network namespace, and give each node its own machine id. Return the nodes' address.

    Return None if this system offers no namespace.
    """
    if ISOLATED not in os.environ:
        ip = shutil.which("ip", path=f"{os.environ['PATH']}:/usr/sbin:/sbin")
        setup = f'{ip} link set lo up && {ip} address add {ADDRESS}/32 dev lo && exec "$@"'
        unshare = ["unshare", "--map-root-user", "--net", "sh", "-c", setup, "sh"]
        if not ip or not shutil.which("unshare") or subprocess.run([*unshare, "true"], timeout=30).returncode:
            return None
        os.execvpe("unshare", [*unshare, sys.executable, *sys.argv], os.environ | {ISOLATED: "1"})
    make_record = OpenZmqEnvironment.make_record

    def on_own_machine(self: OpenZmqEnvironment) -> NodeRecord:
        record = make_record(self)
        return replace(record, machine=record.node_id)

    OpenZmqEnvironment.make_record = on_own_machine  # type: ignore[method-assign]  # no setting changes a machine's id
    return ADDRESS


def connections_opened() -> int:
    """Return how many TCP connections have been opened in this network namespace."""
    lines = Path("/proc/net/snmp").read_text().splitlines()
    names, values = (line.split() for line in lines if line.startswith("Tcp:"))
    return int(values[names.index("ActiveOpens")])


class Host:
    """The nodes that run in one process, keyed by node number. Node ``n`` runs one agent, whose id is ``n + 1``."""

    def __init__(self, numbers: Sequence[int], home: Path, settings: Mapping[str, Any]) -> None:
        self.configs = {
            number: zmesh.NetworkConfig(home=home / str(number), node_id=f"node-{number}", mdns=False, **settings)
            for number in numbers
        }
        self.networks: dict[int, zmesh.AgentNetwork] = {}
        self.agents: dict[int, zmesh.Agent] = {}
        self.robots: dict[int, Robot] = {}
        self.heard = {number: asyncio.Event() for number in numbers}

    async def start(self, number: int) -> None:
        def answer(message: zmesh.AgentMessage) -> bytes:
            if message.payload == HEARD:
                self.heard[number].set()
            return message.payload

        network = self.networks[number] = zmesh.AgentNetwork(self.configs[number])
        await network.join_network()
        self.agents[number] = await network.register_agent(number + 1, ["echo"], answer)

    async def found(self, nodes: int) -> tuple[str, str]:
        """Start node 0. Return its address, and a join string for the other nodes."""
        await self.start(0)
        return self.networks[0].info().addresses[0], self.networks[0].invite(machines=nodes)

    async def enrol(self, address: str, join: str) -> None:
        """Obtain each node's keys and certificate, without starting the node."""
        for number, config in self.configs.items():
            take_identity(config.with_changes(join=join)).release()
            self.configs[number] = config.with_changes(bootstrap=(address,))

    async def converge(self, nodes: int) -> float:
        """Start this process's nodes, and wait until each has discovered the whole mesh. Return the finishing time."""

        async def one(number: int) -> None:
            if number not in self.networks:
                await self.start(number)
            registry = self.networks[number].registry
            for agent_id in range(1, nodes + 1):
                await registry.wait_for_agent(agent_id, TIMEOUT_S)
            await registry.wait_for_nodes(nodes, TIMEOUT_S)

        await asyncio.gather(*map(one, self.configs))
        return time.monotonic()

    async def run_step(self, step: str, nodes: int) -> int:
        """Run the named method of this process's robots. Return how much they have lost. An error counts as a loss."""

        async def one(robot: Robot) -> int:
            try:
                lost: int = await getattr(robot, step)()
            except zmesh.NetworkError as error:
                print(f"  {step} has failed: {error}", flush=True)
                return 1
            return lost

        for number, network in self.networks.items():
            if number not in self.robots:
                self.robots[number] = Robot(network, number, nodes, TIMEOUT_S / 2)
        return sum(await asyncio.gather(*map(one, self.robots.values())))

    async def request_each_node(self, nodes: int) -> float:
        """Make each agent send a request to a different node, so that every node answers exactly one."""

        async def one(number: int) -> None:
            question = b"from %d" % number
            answer = await self.agents[number].request((number + nodes // 2) % nodes + 1, question, timeout_s=TIMEOUT_S)
            if answer.payload != question:
                raise ValueError(f"node {number} got the answer {answer.payload!r}")

        await asyncio.gather(*map(one, self.agents))
        return time.monotonic()

    async def receive_broadcast(self) -> float:
        """Broadcast from node 0. In the other processes, wait until every node has received the broadcast."""
        if 0 in self.agents:
            await self.agents[0].broadcast(HEARD)
        else:
            await asyncio.gather(*(heard.wait() for heard in self.heard.values()))
        return time.monotonic()

    async def detect_death(self, agent_id: int) -> float:
        """Wait until every node in this process has detected the death of the node that hosts ``agent_id``."""
        for network in self.networks.values():
            while (agent := network.registry.agent(agent_id)) and agent.status is not GONE:  # noqa: ASYNC110 - a watch would begin with an event for each member
                await asyncio.sleep(0.1)
        return time.monotonic()

    async def dead_nodes(self) -> list[str]:
        """Return the nodes that any node in this process lists as dead."""
        return list({node.node_id for each in self.networks.values() for node in each.registry.nodes(GONE)})


def _host(parts: Sequence[Sequence[int]], settings: Mapping[str, Any], channel: Channel, job: Job) -> None:
    numbers = parts[job.number]
    # docs/reference/networking.md recommends these settings for many nodes in one process.
    if len(numbers) > 1:
        sys.setswitchinterval(0.2)
        gc.set_threshold(100_000)
    zmesh.run(_serve(Host(numbers, Path(job.home), settings), channel))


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
        channel.tell(result=await getattr(host, name)(*arguments))


class WholeMesh(Group):
    """The processes of a mesh.

    Node 0 has its own process. So does the last node, so that it can be killed without killing other nodes.
    """

    def __init__(self, nodes: int) -> None:
        super().__init__(ends_by_kill=True, call_timeout_s=TIMEOUT_S)
        self.nodes = nodes

    def cpu_ms(self) -> dict[str, float]:
        """Return the CPU time so far of the event loops, of libzmq's threads, and of all threads."""
        used: dict[str, float] = defaultdict(float, all=1000 * self.cpu_s())
        for pid in (process.pid for process in self.processes):
            for thread in Path(f"/proc/{pid}/task").iterdir():
                with contextlib.suppress(OSError):  # the thread has ended
                    is_zeromq = (thread / "comm").read_text().startswith("ZMQ")
                    name = "loop" if thread.name == str(pid) else "libzmq" if is_zeromq else "other"
                    used[name] += int((thread / "schedstat").read_text().split()[0]) / 1e6
        return used

    def descriptors(self) -> tuple[int, int, int]:
        """Return the number of open file descriptors of the first node, of the last one, and the mean of all others."""
        first, *shared, last = (len(os.listdir(f"/proc/{process.pid}/fd")) for process in self.processes)
        return first, last, sum(shared) // max(1, self.nodes - 2)

    def pss_mb(self) -> float:
        """Return the total memory of all processes. A shared page is divided among the processes that use it (PSS)."""
        return sum(memory_kib(process.pid, "Pss") for process in self.processes) / 1024


@contextlib.contextmanager
def enrolled(nodes: int, per_process: int, settings: Mapping[str, Any]) -> Iterator[WholeMesh]:
    """Yield a mesh in which node 0 is running, and the other nodes have their keys but have not started."""
    load_state()
    between = range(1, nodes - 1)
    parts = [(0,), *(between[at : at + per_process] for at in range(0, len(between), per_process)), (nodes - 1,)]
    with forking(role=partial(_host, parts, settings)), WholeMesh(nodes) as mesh:
        founder, *others = (mesh.launch(Job("host", number=number)) for number in range(len(parts)))
        (invitation,) = mesh.call(Host.found, nodes, among=[founder])
        for at in range(0, len(others), ENROLLED_AT_ONCE):
            mesh.call(Host.enrol, *invitation, among=others[at : at + ENROLLED_AT_ONCE])
        yield mesh
