"""Runs the ``real-*`` benchmarks of ``perf/membership.py``, in which nodes use real sockets on loopback.

Each node runs only its control plane. In large meshes, each process hosts several nodes to save memory. The measured
times do not include creating the keys, certificates and processes.
"""

from __future__ import annotations

import gc
import json
import math
import os
import resource
import select
import signal
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NoReturn

import zmq
from msgspec.structs import replace

from harness.runner import Measured
from zmesh.base.config import PRESETS, Timings
from zmesh.base.model import now_ms
from zmesh.base.records import AgentRecord, MemberEventKind, NodeRecord
from zmesh.node.control.thread import ControlPlane
from zmesh.registry.control_events import ControlNotice, PeerNotice
from zmesh.security import Identity, Keystore, NodeKeys, Verifier
from zmesh.transport.zeromq import bind_port_block

# -- a process that hosts control planes, and takes commands as JSON lines ---------------------------------------------

# Each node has the same control plane as an ``AgentNetwork``: a context, four CURVE sockets, a thread, and its own
# membership state. There is no data plane. Times come from ``time.monotonic``, which all processes of a machine share.

HOST = "127.0.0.1"
POLL_S = 0.1
ENDS = (MemberEventKind.DIED, MemberEventKind.LEFT)


class HostedNode:
    """A control plane, and the membership events that it has reported."""

    def __init__(self, identity: Identity, timings: Timings, seed: int) -> None:
        self.known: set[str] = set()  # the members whose membership records have arrived
        self.told_at = 0.0  # when the latest membership record arrived
        self.deaths: dict[str, float] = {}
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.plane = ControlPlane(
            context=self._context,
            identity=identity,
            verifier=Verifier(identity.mesh_id, identity.authority_public),
            timings=timings,
            authority=lambda: None,
            notify=self._notice,
            seed=seed,
        )
        self._sockets = bind_port_block(self._context, identity, HOST, 0)
        self.port = self._sockets.base_port
        self.plane.start(self._sockets, self._record(identity))

    def stop(self) -> None:
        """Stop without notifying the other nodes."""
        self.plane.stop(goodbye=False)
        self._sockets.data.close(linger=0)
        self._sockets.publish.close(linger=0)
        self._context.term()

    def _record(self, identity: Identity) -> NodeRecord:
        return NodeRecord(
            node_id=identity.node_id,
            incarnation=now_ms(),
            version=1,
            certificate=identity.certificate,
            machine="",
            hosts=(HOST,),
            introduction_port=self.port,
            control_port=self.port + 1,
            data_port=self.port + 2,
            publish_port=self.port + 3,
            agents=(AgentRecord(self.port, ("echo",), {"of": identity.node_id}),),
        )

    def _notice(self, notice: ControlNotice) -> None:
        if not isinstance(notice, PeerNotice):
            return
        name, now = notice.event.record.node_id, time.monotonic()
        if notice.event.kind in ENDS:
            self.known.discard(name)
            self.deaths[name] = now
        elif notice.event.kind is not MemberEventKind.SUSPECTED and name not in self.known:
            self.known.add(name)
            self.told_at = now


class Hosting:
    """The nodes of this process."""

    def __init__(self, identities: Sequence[Identity], timings: Timings) -> None:
        self._identities = iter(identities)
        self._timings = timings
        self._nodes: list[HostedNode] = []
        self._sizes: set[int] = set()

    def start(self, count: int, seeds: list[tuple[str, int]], seed: int) -> dict[str, Any]:
        """Start up to ``count`` more nodes, which connect to the addresses in ``seeds``. ``seed`` is a random seed."""
        began = time.monotonic()
        ports = []
        for number, identity in zip(range(count), self._identities, strict=False):
            node = HostedNode(identity, self._timings, seed * 1000 + number)
            node.plane.dial(seeds, True)
            self._nodes.append(node)
            ports.append(node.port)
            self._look()
        return {"began_at": began, "started_at": time.monotonic(), "ports": ports}

    def agree(self, count: int, timeout_s: float) -> dict[str, Any]:
        """Wait until every node has ``count`` members in its view, and has received their membership records."""
        deadline = time.monotonic() + timeout_s
        viewed_at = None
        while time.monotonic() < deadline:
            views = self._look()
            if viewed_at is None and all(size == count for size, _ in views):
                viewed_at = time.monotonic()
            if viewed_at is not None and all(len(node.known) == count - 1 for node in self._nodes):
                break
            time.sleep(POLL_S)
        return {
            "viewed_at": viewed_at,
            "told_at": max(node.told_at for node in self._nodes),
            "views": sorted(set(self._look())),
            "known": sorted({len(node.known) + 1 for node in self._nodes}),
            "sizes": sorted(self._sizes),
        }

    def deaths(self, name: str, timeout_s: float) -> dict[str, Any]:
        """Wait until every node has learned of the named node's death, and return the times at which they did."""
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline and not all(name in node.deaths for node in self._nodes):
            time.sleep(POLL_S)
        return {"at": [node.deaths.get(name) for node in self._nodes]}

    def usage(self) -> dict[str, Any]:
        """Return this process's resource usage, and the nodes that were reported dead."""
        spent = resource.getrusage(resource.RUSAGE_SELF)
        statistics = [node.plane.statistics() for node in self._nodes]
        return {
            "at": time.monotonic(),
            "cpu_s": spent.ru_utime + spent.ru_stime,
            "pss_kib": _pss_kib(),
            "frames_sent": sum(one.frames_sent for one in statistics),
            "dead": sorted({name for node in self._nodes for name in node.deaths}),
        }

    def stop(self) -> None:
        for node in self._nodes:
            node.stop()

    def _look(self) -> list[tuple[int, int]]:
        views = [(one.members, one.view_digest) for one in (node.plane.statistics() for node in self._nodes)]
        self._sizes.update(size for size, _ in views)
        return views


def _pss_kib() -> int:
    """Return this process's proportional set size, which divides shared pages among their users."""
    for line in Path("/proc/self/smaps_rollup").read_text().splitlines():
        if line.startswith("Pss:"):
            return int(line.split()[1])
    return 0


def serve(identities: Sequence[Identity], preset: str, commands: int, answers: int) -> None:
    """Execute JSON commands from the pipe ``commands`` until it closes. Write each reply to the pipe ``answers``."""
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    hosting = Hosting(identities, PRESETS[preset].timings)
    known: dict[str, Callable[..., dict[str, Any]]] = {
        "start": hosting.start,
        "agree": hosting.agree,
        "deaths": hosting.deaths,
        "usage": hosting.usage,
    }
    with os.fdopen(commands) as lines, os.fdopen(answers, "w", buffering=1) as out:
        for line in lines:
            command = json.loads(line)
            out.write(json.dumps(known[command.pop("do")](**command)) + "\n")
    hosting.stop()


# This is the maximum number of processes to divide the nodes among. Nodes in the same process contend for the GIL.
PROCESSES = 200
VICTIMS = 10
# A run is aborted after ``LIMIT_S``. The last ``SPARE_S`` of that time are reserved for reporting the timeout.
LIMIT_S = 150.0
SPARE_S = 5.0
SETTLE_S = 5.0
IDLE_S = 30.0
DEATH_S = 20.0
GROUP_S = 10.0
GROUP = 8  # processes that start together
ESTABLISHED = "01"
# Linux's ephemeral ports start here. Nodes listen on lower ports.
LAST_EPHEMERAL = 32_768


class OutOfTime(Exception):
    """The run took too long, or a process ended early."""


def identities(directory: Path, names: Sequence[str]) -> list[Identity]:
    """Create a mesh, and return an identity in it for each name."""
    keystore = Keystore(directory, "perf")
    keystore.found(now_ms())
    authority = keystore.authority()
    claim = keystore.claim("founder", client=False, now_ms=now_ms())
    made = []
    for name in names:
        keys = NodeKeys.generate()
        certificate = authority.issue(name, keys.curve_public, keys.signing_public, now_ms())
        made.append(
            replace(
                claim.identity,
                node_id=name,
                curve_public=keys.curve_public,
                curve_secret=keys.curve_secret,
                signing_seed=keys.signing_seed,
                certificate=certificate,
            )
        )
    claim.release()
    return made


class HostProcess:
    """The script's handle to a process that hosts nodes. The process is forked, to save Python's start time."""

    def __init__(self, nodes: Sequence[Identity], preset: str) -> None:
        self.names = [identity.node_id for identity in nodes]
        self._buffer = b""
        commands, self._commands = os.pipe()
        self._answers, answers = os.pipe()
        self._pid = os.fork()
        if self._pid == 0:
            _be_host(nodes, preset, commands, answers)
        os.close(commands)
        os.close(answers)

    def tell(self, do: str, **values: object) -> None:
        """Send a command. ``hear`` returns its reply."""
        os.write(self._commands, json.dumps({"do": do, **values}).encode() + b"\n")

    def hear(self, deadline: float) -> dict[str, Any]:
        """Return the next reply. Raises ``OutOfTime`` at the deadline, or if the process has exited."""
        while b"\n" not in self._buffer:
            left_s = max(0.0, deadline - time.monotonic())
            chunk = os.read(self._answers, 1 << 16) if select.select([self._answers], [], [], left_s)[0] else b""
            if not chunk:
                raise OutOfTime(f"the process of {self.names[0]} ended early, or the run took too long")
            self._buffer += chunk
        line, _, self._buffer = self._buffer.partition(b"\n")
        answer: dict[str, Any] = json.loads(line)
        return answer

    def kill(self) -> None:
        if self._pid:
            os.kill(self._pid, signal.SIGKILL)
            os.waitpid(self._pid, 0)
            self._pid = 0

    def close(self) -> None:
        """Kill the process, and close its pipes."""
        self.kill()
        os.close(self._commands)
        os.close(self._answers)


def _be_host(nodes: Sequence[Identity], preset: str, commands: int, answers: int) -> NoReturn:
    """Serve commands in the forked child, and then exit, so that the child never continues the parent's code."""
    status = 1
    try:
        for descriptor in range(3, max(commands, answers) + 1):
            if descriptor not in (commands, answers):
                with suppress(OSError):
                    os.close(descriptor)
        serve(nodes, preset, commands, answers)
        status = 0
    finally:
        os._exit(status)


class RealMesh:
    """All processes of the mesh. The first node is the seed of the others."""

    def __init__(self, hosts: list[HostProcess]) -> None:
        self.hosts = hosts
        self._deadline = time.monotonic() + LIMIT_S
        self.nodes = sum(len(host.names) for host in hosts)
        self.began_at = self.started_at = 0.0

    def all(self, do: str, hosts: Sequence[HostProcess] | None = None, **values: object) -> list[dict[str, Any]]:
        """Run a command concurrently in the given processes, or in all, and return their replies."""
        hosts = self.hosts if hosts is None else hosts
        for host in hosts:
            host.tell(do, **values)
        return [host.hear(self._deadline) for host in hosts]

    def start(self, group: int) -> None:
        """Start the nodes, in ``group`` processes at a time. Wait for each batch to join before starting the next."""
        first, *others = self.hosts
        answer = self.all("start", [first], count=1, seeds=[], seed=0)[0]
        self.began_at = answer["began_at"]
        seeds = [(HOST, answer["ports"][0])]
        self.all("start", [first], count=len(first.names), seeds=seeds, seed=1)
        known = len(first.names)
        for at in range(0, len(others), group):
            some = others[at : at + group]
            for number, host in enumerate(some):
                host.tell("start", count=len(host.names), seeds=seeds, seed=2 + at + number)
            self.started_at = max(host.hear(self._deadline)["started_at"] for host in some)
            known += sum(len(host.names) for host in some)
            if known < self.nodes:
                self.all("agree", [first], count=known, timeout_s=GROUP_S)

    def agree(self) -> dict[str, Any]:
        """Wait until all nodes have the same membership view, and know every member."""
        answers = self.all("agree", count=self.nodes, timeout_s=self._deadline - time.monotonic() - SPARE_S)
        views = {tuple(view) for answer in answers for view in answer["views"]}
        if len(views) != 1 or any(answer["known"] != [self.nodes] for answer in answers):
            raise OutOfTime(f"no agreement: views {views}, known {[answer['known'] for answer in answers]}")
        return {
            "viewed_at": max(answer["viewed_at"] for answer in answers),
            "told_at": max(answer["told_at"] for answer in answers),
            "sizes": sorted({size for answer in answers for size in answer["sizes"]}),
        }

    def usage(self) -> dict[str, Any]:
        """Return the total resource usage of all processes."""
        answers = self.all("usage")
        sums = {key: sum(answer[key] for answer in answers) for key in ("cpu_s", "pss_kib", "frames_sent")}
        dead = {name for answer in answers for name in answer["dead"]}
        return {**sums, "at": time.monotonic(), "dead": dead, "lo_bytes": _loopback_bytes()}


@contextmanager
def mesh(nodes: int, preset: str, *, alone: int = 0) -> Iterator[RealMesh]:
    """Fork the processes of a mesh. Each of the last ``alone`` nodes gets its own process."""
    with ExitStack() as stack:
        names = [f"node-{number:05}" for number in range(nodes)]
        made = identities(Path(stack.enter_context(tempfile.TemporaryDirectory())), names)
        shared = nodes - alone
        each = math.ceil(shared / PROCESSES)
        parts = [made[at : min(at + each, shared)] for at in range(0, shared, each)]
        parts += [[identity] for identity in made[shared:]]
        hosts: list[HostProcess] = []
        # Exclude the existing objects from garbage collection. Otherwise, each forked child's collector would write to
        # them, and the kernel would have to copy the shared memory pages.
        gc.freeze()
        for part in parts:
            hosts.append(HostProcess(part, preset))
            stack.callback(hosts[-1].close)
        yield RealMesh(hosts)


def _loopback_bytes() -> int:
    """Return the bytes sent over the loopback interface, including headers."""
    for line in Path("/proc/net/dev").read_text().splitlines():
        name, _, rest = line.partition(":")
        if name.strip() == "lo":
            return int(rest.split()[8])
    return 0


def _connections() -> int:
    """How many TCP connections are open to servers of this machine."""
    rows = Path("/proc/net/tcp").read_text().splitlines() + Path("/proc/net/tcp6").read_text().splitlines()
    fields = [row.split() for row in rows]
    accepted = [row for row in fields if row[3] == ESTABLISHED and int(row[1].rpartition(":")[2], 16) < LAST_EPHEMERAL]
    return len(accepted)


def real_join(nodes: int, preset: str) -> Measured:
    """Measure convergence when all nodes start at once with one seed node."""
    with mesh(nodes, preset) as real:
        before = real.usage()
        real.start(len(real.hosts))
        agreed = real.agree()
        after = real.usage()
        return {
            "started_s": real.started_at - real.began_at,
            "agreed_s": agreed["viewed_at"] - real.began_at,
            "told_s": agreed["told_at"] - real.began_at,
            "cpu_s": after["cpu_s"] - before["cpu_s"],
            "distinct_sizes": float(len(set(agreed["sizes"]) - {1})),
            "megabytes_per_node": (after["lo_bytes"] - before["lo_bytes"]) / nodes / 1e6,
            "false_deaths": float(len(after["dead"])),
        }


def real_idle(nodes: int, preset: str) -> Measured:
    """Measure the CPU time, traffic and memory of a converged, idle mesh."""
    with mesh(nodes, preset) as real:
        real.start(GROUP)
        real.agree()
        time.sleep(SETTLE_S)
        before = real.usage()
        time.sleep(IDLE_S)
        after = real.usage()
        seconds = (after["at"] - before["at"]) * nodes
        return {
            "cpu_ms_per_second_per_node": (after["cpu_s"] - before["cpu_s"]) / seconds * 1e3,
            "with_tcp_ip_bytes_per_second_per_node": (after["lo_bytes"] - before["lo_bytes"]) / seconds,
            "frames_per_second_per_node": (after["frames_sent"] - before["frames_sent"]) / seconds,
            "pss_mb_per_node": after["pss_kib"] / 1024 / nodes,
            "connections_per_node": _connections() / nodes,
            "false_deaths": float(len(after["dead"])),
        }


def real_kill(nodes: int, preset: str) -> Measured:
    """Kill ten processes in turn, and measure how long each survivor takes to detect each death."""
    with mesh(nodes, preset, alone=VICTIMS) as real:
        real.start(GROUP)
        real.agree()
        time.sleep(SETTLE_S)
        times: list[float] = []
        victims = real.hosts[-VICTIMS:]
        for victim in victims:
            real.hosts.remove(victim)
            since = time.monotonic()
            victim.kill()
            answers = real.all("deaths", name=victim.names[0], timeout_s=DEATH_S)
            times += [at - since if at is not None else float("inf") for answer in answers for at in answer["at"]]
        false = real.usage()["dead"] - {victim.names[0] for victim in victims}
        times.sort()
        return {
            "p50_s": times[len(times) // 2],
            "p99_s": times[int(len(times) * 0.99)],
            "max_s": times[-1],
            "false_deaths": float(len(false)),
        }
