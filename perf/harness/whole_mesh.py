"""Controls the processes of ``whole_nodes.py``: forks them, measures their phases, and limits their time and memory.

Nodes on different machines do not dial each other's loopback addresses. So the benchmark runs in a network namespace
of its own, where all nodes listen on one private address.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import pkgutil
import re
import select
import shutil
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

import zmesh
from harness.fair_clock import real_s, sleep_real
from harness.launcher import Group, Job, Process, SideFailed, forking
from harness.usage import cpu_s, memory_kib
from harness.whole_host import Gauges, Host, Setup, run_host
from zmesh.base.records import NodeRecord
from zmesh.node.real_environment import OpenZmqEnvironment

POLL_S: Final = 0.02
PROGRESS_S: Final = 10.0
# Reading the PSS of 1,000 nodes takes up to a second of CPU time, so it is done this rarely, and after each phase.
SAMPLE_S: Final = 60.0
ADDRESS: Final = "10.77.0.1"
# This variable is set inside the benchmark's network namespace.
ISOLATED: Final = "ZMESH_PERF_ISOLATED"
# The script imports these modules before it forks, so that all processes share their memory.
SHARED_MODULES: Final = (
    r"zmesh\.(base|security|serialization|transport|registry|messaging|state|topics|node|coordinator)\."
    r"(?!.*(windows|mdns|etcd|consul|pairing_code))"
)


def separate_machines() -> str | None:
    """Restart the script in a network namespace, and give each node its own machine id. Return the nodes' address.

    Return None if this system offers no namespace.
    """
    if ISOLATED not in os.environ:
        ip = shutil.which("ip", path=f"{os.environ['PATH']}:/usr/sbin:/sbin")
        setup = f'{ip} link set lo up && {ip} address add {ADDRESS}/32 dev lo && exec "$@"'
        # In a user namespace, root could not raise the script's priority.
        unshare = ["unshare", *(["--map-root-user"] if os.geteuid() else []), "--net", "sh", "-c", setup, "sh"]
        if not ip or not shutil.which("unshare") or subprocess.run([*unshare, "true"], timeout=30).returncode:
            return None
        os.execvpe("unshare", [*unshare, sys.executable, *sys.argv], os.environ | {ISOLATED: "1"})
    make_record = OpenZmqEnvironment.make_record

    def on_own_machine(self: OpenZmqEnvironment) -> NodeRecord:
        record = make_record(self)
        return replace(record, machine=record.node_id)

    OpenZmqEnvironment.make_record = on_own_machine  # type: ignore[method-assign]  # no setting changes a machine's id
    return ADDRESS


def _tcp_counter(name: str) -> int:
    lines = Path("/proc/net/snmp").read_text().splitlines()
    names, values = (line.split() for line in lines if line.startswith("Tcp:"))
    return int(values[names.index(name)])


def _available_mb() -> int:
    return int(Path("/proc/meminfo").read_text().split("MemAvailable:")[1].split()[0]) // 1024


class WholeMesh(Group):
    """The processes of a mesh. While it waits for them, it prints their progress, and checks the limits of the run."""

    def __init__(self, setup: Setup, options: argparse.Namespace) -> None:
        super().__init__(ends_by_kill=True)
        self.setup = setup
        self.gauges = Gauges(setup.nodes + 1)
        self.started: list[Process] = []
        self.lost = 0
        self.expected_deaths = 0
        self.peak_mb = 0.0
        self._is_fair = options.clock == "fair"
        self._ends_at = real_s() + options.limit_s
        self._memory_mb = options.memory_mb or _available_mb() * 3 // 4
        self._reserve_mb = _available_mb() - self._memory_mb
        self._opened_before = _tcp_counter("ActiveOpens")
        self._used_s: dict[int, float] = defaultdict(float)
        # A phase's beginning and its end so far are each (real time, time of the nodes' clock).
        self._began = self._ended = (0.0, 0.0)
        self._begin("enrolment")

    def enrol(self, kept: Path | None) -> None:
        """Give each node a home directory with its keys. ``kept`` has them for later runs, which use copies."""
        homes = kept or self.home
        count = homes / "enrolled"
        if not count.exists() or int(count.read_text()) < self.setup.nodes:
            enroller = self.launch(Job("host"))
            self.run(Host.enrol, str(homes), among=[enroller])
            self.remove(enroller)
            count.write_text(str(self.setup.nodes))
        for number in range(self.setup.nodes + 1) if kept else ():
            shutil.copytree(homes / str(number), self.home / str(number))
        self._opened_before = _tcp_counter("ActiveOpens")

    def start_nodes(self, processes: Sequence[Process]) -> None:
        self.started += processes
        self.run(Host.start, among=processes)

    def run(self, command: Callable[..., object], *arguments: object, among: Sequence[Process] = ()) -> None:
        """Execute a command of ``Host`` in all processes whose nodes have started, or in those of ``among``."""
        waiting = {process.fileno(): process for process in among or self.started}
        readable = select.poll()
        for process in waiting.values():
            process.tell(json.dumps([command.__name__, arguments]))
            readable.register(process, select.POLLIN)
        while waiting:
            self._supervise(" ".join([command.__name__, *map(str, arguments)]), list(waiting.values()))
            for descriptor, _ in readable.poll(0):
                readable.unregister(descriptor)
                report = waiting.pop(descriptor).ask()
                self.lost += report["lost"]
                self._ended = max(self._ended, (report["real_at"], report["at"]))

    def rest(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            self._supervise("rest", ())
        self._ended = (real_s(), time.monotonic())

    def measure(self, phase: str, metric: str, action: Callable[[WholeMesh], None]) -> dict[str, float]:
        """Run a phase, print its results, and return the time until its slowest process had finished."""
        lost_before = self.lost
        self._begin(phase)
        action(self)
        took_s, fair_s = (ended - began for began, ended in zip(self._began, self._ended, strict=True))
        hub, robot, _ = self.descriptors()
        self._sample_memory()
        outcome = f"{self.lost - lost_before} lost; {self._state()}; descriptors: hub {hub}, last robot {robot}"
        print(f"  {phase}: {self._duration(took_s, fair_s)}, {outcome}", flush=True)
        return {f"{metric}_s": took_s} | ({f"{metric}_fair_s": fair_s} if self._is_fair else {})

    def _begin(self, phase: str) -> None:
        self._phase = phase
        self._began = self._ended = (real_s(), time.monotonic())
        self._shown_at = self._sampled_at = real_s()

    def _duration(self, took_s: float, fair_s: float) -> str:
        return f"{took_s:.1f} real s" + (f", {fair_s:.1f} fair s" if self._is_fair else "")

    def _supervise(self, command: str, waiting: Sequence[Process]) -> None:
        """Wait a moment, and print the progress if that is due. Raises ``SideFailed`` if a limit is reached."""
        sleep_real(POLL_S)
        failure = ""
        if _available_mb() < self._reserve_mb or self.peak_mb > self._memory_mb:
            failure = f"more than {self._memory_mb} MB were needed: raise --memory-mb if the machine has more"
        elif real_s() > self._ends_at:
            failure = "the time is up: raise --limit-s"
        if failure:
            raise SideFailed(f"{self._phase} is unfinished ({command}, in {len(waiting)} processes), because {failure}")
        if real_s() > self._sampled_at + SAMPLE_S:
            self._sample_memory()
        if real_s() > self._shown_at + PROGRESS_S:
            self._check_processes()
            used_s = {process.pid: cpu_s(process.pid) for process in self.processes}
            busiest = max(used_s, key=lambda pid: used_s[pid] - self._used_s[pid])
            duration = self._duration(real_s() - self._began[0], time.monotonic() - self._began[1])
            print(
                f"    {self._phase} after {duration}: {command} waits for {len(waiting)} processes "
                f"{[process.pid for process in waiting[:3]]}; the busiest is {busiest}, with "
                f"{used_s[busiest] - self._used_s[busiest]:.1f} s of CPU time; {self._state()}",
                flush=True,
            )
            self._used_s.update(used_s)
            self._shown_at = real_s()

    def _sample_memory(self) -> None:
        self.peak_mb = max(self.peak_mb, self.pss_mb())
        self._sampled_at = real_s()

    def _state(self) -> str:
        nodes = self.setup.nodes
        return (
            f"per node: {sum(self.gauges.listed[:nodes]) / nodes:.0f} members, {self.connections_per_node():.1f} "
            f"connections opened, {_tcp_counter('CurrEstab') / 2 / nodes:.1f} open, {self.relays_per_node():g} relays; "
            f"{sum(self.gauges.removed)} declared dead; peak PSS {self.peak_mb:.0f} MB"
        )

    def connections_per_node(self) -> float:
        """Return how many TCP connections a node has opened so far, on average."""
        return (_tcp_counter("ActiveOpens") - self._opened_before) / self.setup.nodes

    def relays_per_node(self) -> float:
        """Return how many tunnels to relays a node has opened so far, on average."""
        return sum(self.gauges.relays) / self.setup.nodes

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
        counts = [len(os.listdir(f"/proc/{process.pid}/fd")) for process in self.started]
        return counts[0], counts[-1], sum(counts[1:-1]) // max(1, self.setup.nodes - 2)

    def pss_mb(self) -> float:
        """Return the total memory of all processes. A shared page is divided among the processes that use it (PSS)."""
        self._check_processes()
        return sum(memory_kib(process.pid, "Pss") for process in self.processes) / 1024

    def _check_processes(self) -> None:
        if ended := [process.pid for process in self.processes if not process.is_running]:
            raise SideFailed(f"{self._phase} is unfinished, because the processes {ended} have ended")


@contextlib.contextmanager
def enrolled(setup: Setup, options: argparse.Namespace) -> Iterator[WholeMesh]:
    """Yield a mesh whose nodes have their keys and their processes, but have not started."""
    names = [module.name for module in pkgutil.walk_packages(zmesh.__path__, "zmesh.")]
    modules = [*filter(re.compile(SHARED_MODULES).match, names), "uvloop", "concurrent.futures.thread", "sqlite3"]
    with WholeMesh(setup, options) as mesh, forking(*modules, role=partial(run_host, setup, mesh.gauges)):
        mesh.enrol(options.homes)
        pids = [f"{part[0]}={mesh.launch(Job('host', number=at)).pid}" for at, part in enumerate(setup.parts())]
        print(f"  {setup.nodes} nodes; the first node and the pid of each process:", *pids, flush=True)
        yield mesh
