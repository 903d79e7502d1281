"""Starts the processes of each system in the survey, and measures their CPU time."""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

from harness.launcher import Group, Job, Process, SideFailed
from harness.operations.case import Case
from harness.operations.side import MACHINES, Side
from harness.runner import Measured
from harness.servers import JETSTREAM, broker, free_port, redis_server
from harness.usage import cpu_s

CLIENT: Final = "harness.operations.side.client"
NODE: Final = "harness.operations.side.node"
# A run starts no operation after this time, unless its case pauses.
RUN_LIMIT_S: Final = 1.0
# A system is quiet when it uses less than ``QUIET_CPU_S`` in ``QUIET_S``.
QUIET_S: Final = 0.05
QUIET_CPU_S: Final = 0.004
MAX_QUIET_WAITS: Final = 60
# Each mesh has its own ports in the survey's network namespace. They are below those of outgoing connections.
_first_ports = itertools.count(10_000, 100)


class System:
    """The processes of zmesh or of a rival. ``client`` performs the operations, and ``peer`` is their other end."""

    def __init__(self, group: Group, client: Process, peer: Process, servers: Sequence[int] = ()) -> None:
        self._group = group
        self._client = client
        self._peer = peer
        self._pids = [*(process.pid for process in group.processes), *servers]

    def measure(self, case: Case, interface: str, count: int, profile: str = "") -> Measured:
        """Return the cost per item. With ``profile``, each Python process saves a profile with that prefix."""
        caller = self._group.processes[0] if interface in ("node", "library") else self._client
        handled = self._call(self._peer, Side.set_up, case.name)
        self._call(caller, Side.prepare, case.name, interface)
        self._wait_until_quiet()
        if profile:
            self._group.call(Side.start_profile)
        before_s = self._call(caller, Side.subprocess_cpu_s) + self._cpu_s()
        started = time.perf_counter()
        limit_s = math.inf if case.pause_s else RUN_LIMIT_S
        items = case.items * self._call(caller, Side.run, case.name, count, limit_s)
        if case.is_one_way:
            self._call(self._peer, Side.wait_until_handled, handled + items)
        elapsed_s = time.perf_counter() - started
        used_s = self._wait_until_quiet() + self._call(caller, Side.subprocess_cpu_s) - before_s
        if profile:
            self._group.call(Side.save_profile, f"{profile}.{items}-items")
        return {"cpu_us_total": 1e6 * used_s / items, "elapsed_us": 1e6 * elapsed_s / items}

    def _call(self, process: Process, command: Any, *arguments: object) -> Any:
        (answer,) = self._group.call(command, *arguments, among=[process])
        return answer

    def _cpu_s(self) -> float:
        return sum(map(cpu_s, self._pids))

    def _wait_until_quiet(self) -> float:
        """Return the CPU time at the start of the first quiet period, so that a run includes its replication."""
        for _ in range(MAX_QUIET_WAITS):
            before_s = self._cpu_s()
            time.sleep(QUIET_S)
            if self._cpu_s() - before_s < QUIET_CPU_S and not any(map(_has_work, self._pids)):
                return before_s
        return self._cpu_s()


def _has_work(pid: int) -> bool:
    """Whether a thread of the process is running, or waits for a CPU or for the disk."""
    for status in Path(f"/proc/{pid}/task").glob("*/stat"):
        with suppress(OSError):
            _, _, fields = status.read_text().rpartition(") ")
            if fields.startswith(("R", "D")):
                return True
    return False


def start_zmesh(stack: ExitStack, checkout: Path, loop: str) -> System:
    group = stack.enter_context(Group(ends_by_kill=True))
    port = str(next(_first_ports))

    def launch(role: str, pattern: str, machine: int, *variables: str) -> Process:
        home = str(group.home / str(machine))
        environment = [f"PYTHONPATH={checkout}", f"ZMESH_HOME={home}", "ZMESH_MDNS=0", "PYTHONHASHSEED=0", *variables]
        job = Job(role, number=machine, pattern=pattern, home=home, address=port, loop=loop)
        process = group.launch(job, ["env", *environment])
        if not Path(process.ask()["package"]).is_relative_to(checkout):
            raise SideFailed(f"Python has not imported zmesh from {checkout}")
        return process

    launch(NODE, "node", 0)
    (join,) = group.call(Side.invite)
    peer, _ = (launch(NODE, "node", machine, f"ZMESH_JOIN={join}") for machine in range(1, MACHINES))
    group.call(Side.converge)
    return System(group, launch(CLIENT, "client", 0), peer)


def _start_clients(stack: ExitStack, rival: str, port: int, loop: str) -> Group:
    group = stack.enter_context(Group(ends_by_kill=True))
    for number in range(2):
        group.start(Job(CLIENT, number=number, pattern=rival, address=f"127.0.0.1:{port}", loop=loop))
    return group


def start_nats(stack: ExitStack, loop: str) -> System:
    """Start three servers that fsync each write."""
    cluster_ports = [free_port() for _ in range(MACHINES)]
    routes = ", ".join(f"nats://127.0.0.1:{port}" for port in cluster_ports)
    servers = {}
    for number, cluster_port in enumerate(cluster_ports):
        cluster = f'cluster {{ name: survey, listen: "127.0.0.1:{cluster_port}", routes: [{routes}] }}'
        settings = f'server_name: server-{number}\nserver_tags: ["{number}"]\n{JETSTREAM}\n{cluster}'
        port, pid = stack.enter_context(broker("nats", settings))
        servers[port] = pid
    group = _start_clients(stack, "nats", next(iter(servers)), loop)
    group.call(Side.connect_to_nats)
    client, peer = group.processes
    return System(group, client, peer, list(servers.values()))


def start_redis(stack: ExitStack, loop: str) -> System:
    """Start one server that fsyncs each write."""
    port = free_port()
    stack.enter_context(redis_server(port))
    group = _start_clients(stack, "redis", port, loop)
    pid, _ = group.call(Side.connect_to_redis)
    client, peer = group.processes
    return System(group, client, peer, [pid])
