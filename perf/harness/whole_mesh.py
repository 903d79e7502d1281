"""Runs the mesh for the ``whole_nodes.py`` benchmark. Each node is an ``AgentNetwork`` with its own keys and one agent.

The benchmark imports zmesh and then forks child processes. Each child runs its nodes on one event loop, and executes
commands from the parent. A command is a coroutine function that takes the child's ``Host`` object.

Nodes on different machines do not dial each other's loopback addresses. So the benchmark runs in a network namespace
of its own, where all nodes listen on one private address.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import shutil
import signal
import subprocess
import sys
import time
import traceback
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from msgspec.structs import replace

import zmesh
from harness.fleet import Robot
from harness.runner import SideFailed
from zmesh.base.records import NodeRecord
from zmesh.node.real_environment import OpenZmqEnvironment, take_identity
from zmesh.state.lazy_start import load_state

TIMEOUT_S: Final = 600.0  # timeout of one command
# This many processes request certificates for their nodes at the same time.
ENROLLED_AT_ONCE: Final = 4
HEARD: Final = b"to all"
ADDRESS: Final = "10.77.0.1"
# This variable is set inside the benchmark's network namespace.
ISOLATED: Final = "ZMESH_PERF_ISOLATED"

Command = Callable[..., Awaitable[Any]]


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


async def found(host: Host, nodes: int) -> tuple[str, str]:
    """Start node 0. Return its address, and a join string for the other nodes."""
    await host.start(0)
    return host.networks[0].info().addresses[0], host.networks[0].invite(machines=nodes)


async def enrol(host: Host, address: str, join: str) -> None:
    """Obtain each node's keys and certificate, without starting the node."""
    for number, config in host.configs.items():
        take_identity(config.with_changes(join=join)).release()
        host.configs[number] = config.with_changes(bootstrap=(address,))


async def _serve(pipe: Connection, numbers: Sequence[int], home: Path, settings: Mapping[str, Any]) -> None:
    host, asked = Host(numbers, home, settings), asyncio.Event()
    loop = asyncio.get_running_loop()
    while True:
        loop.add_reader(pipe.fileno(), asked.set)
        await asked.wait()
        loop.remove_reader(pipe.fileno())
        asked.clear()
        command, arguments = pipe.recv()
        pipe.send(await command(host, *arguments))


class WholeMesh:
    """The processes of a mesh.

    Node 0 has its own process. So does the last node, so that it can be killed without killing other nodes.
    """

    def __init__(self, nodes: int) -> None:
        self.nodes = nodes
        self.pipes: dict[int, Connection] = {}  # by process id

    def fork(self, numbers: Sequence[int], home: Path, settings: Mapping[str, Any]) -> None:
        ours, theirs = Pipe()
        if pid := os.fork():
            theirs.close()
            self.pipes[pid] = ours
            return
        try:
            for pipe in (ours, *self.pipes.values()):
                pipe.close()
            # docs/reference/networking.md recommends these settings for many nodes in one process.
            if len(numbers) > 1:
                sys.setswitchinterval(0.2)
                gc.set_threshold(100_000)
            zmesh.run(_serve(theirs, numbers, home, settings))
        except EOFError:
            # The parent process has exited.
            pass
        except BaseException:  # noqa: BLE001 - a forked process must not return into the script
            traceback.print_exc()
        finally:
            os._exit(1)

    def ask(self, command: Command, *arguments: object, among: Sequence[int] | None = None) -> list[Any]:
        """Run a command concurrently in all processes, or in those listed in ``among``, and return their results."""
        pipes = [self.pipes[pid] for pid in (self.pipes if among is None else among)]
        until = time.monotonic() + TIMEOUT_S
        try:
            for pipe in pipes:
                pipe.send((command, arguments))
            if not all(pipe.poll(max(0.0, until - time.monotonic())) for pipe in pipes):
                raise SideFailed(f"a process has not finished '{command.__name__}' within {TIMEOUT_S:g} s")
            return [pipe.recv() for pipe in pipes]
        except (EOFError, OSError):
            raise SideFailed(f"a process has ended during '{command.__name__}'") from None

    def kill(self, pid: int) -> None:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        self.pipes.pop(pid).close()

    def cpu_ms(self) -> dict[str, float]:
        """Return the CPU time so far of the event loops, of libzmq's threads, and of all threads."""
        used: dict[str, float] = defaultdict(float)
        for pid in self.pipes:
            # The expression computes the id of the process's CPU clock, as clock_getcpuclockid(3) does on Linux.
            used["all"] += time.clock_gettime_ns(~pid << 3 | 2) / 1e6
            for thread in Path(f"/proc/{pid}/task").iterdir():
                with contextlib.suppress(OSError):  # the thread has ended
                    is_zeromq = (thread / "comm").read_text().startswith("ZMQ")
                    name = "loop" if thread.name == str(pid) else "libzmq" if is_zeromq else "other"
                    used[name] += int((thread / "schedstat").read_text().split()[0]) / 1e6
        return used

    def descriptors(self) -> tuple[int, int, int]:
        """Return the number of open file descriptors of the first node, of the last one, and the mean of all others."""
        first, *shared, last = (sum(1 for _ in Path(f"/proc/{pid}/fd").iterdir()) for pid in self.pipes)
        return first, last, sum(shared) // max(1, self.nodes - 2)

    def pss_mb(self) -> float:
        """Return the total memory of all processes. A shared page is divided among the processes that use it (PSS)."""
        lines = (line for pid in self.pipes for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines())
        return sum(int(line.split()[1]) for line in lines if line.startswith("Pss:")) / 1024


@contextlib.contextmanager
def enrolled(nodes: int, per_process: int, settings: Mapping[str, Any]) -> Iterator[WholeMesh]:
    """Yield a mesh in which node 0 is running, and the other nodes have their keys but have not started."""
    load_state()
    gc.freeze()
    mesh = WholeMesh(nodes)
    between = range(1, nodes - 1)
    shared = [between[at : at + per_process] for at in range(0, len(between), per_process)]
    with TemporaryDirectory() as home:
        try:
            for numbers in ((0,), *shared, (nodes - 1,)):
                mesh.fork(numbers, Path(home), settings)
            founder, *others = mesh.pipes
            (invitation,) = mesh.ask(found, nodes, among=[founder])
            for at in range(0, len(others), ENROLLED_AT_ONCE):
                mesh.ask(enrol, *invitation, among=others[at : at + ENROLLED_AT_ONCE])
            yield mesh
        finally:
            for pid in mesh.pipes:
                # Kill all processes at once, so that none spends time on detecting the others' deaths.
                os.kill(pid, signal.SIGKILL)
            for pid in list(mesh.pipes):
                mesh.kill(pid)
