"""Runs the ``real-*`` benchmarks of ``perf/membership.py``, in which nodes use real sockets on loopback.

Each node runs only its control plane. In large meshes, each process hosts several nodes to save memory. The measured
times do not include creating the keys, certificates and processes.
"""

from __future__ import annotations

import itertools
import json
import math
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import zmq
from msgspec.structs import replace

from harness.launcher import Channel, Group, Job, Process, SideFailed, forking
from harness.runner import Measured
from harness.usage import duration_values, loopback_bytes, memory_kib
from zmesh.base.config import PRESETS, Timings
from zmesh.base.model import now_ms
from zmesh.base.process.open_files import raise_file_limit
from zmesh.base.records import AgentRecord, MemberEventKind, NodeRecord
from zmesh.node.control.thread import ControlPlane
from zmesh.registry.control_events import ControlNotice, PeerNotice
from zmesh.security import Identity, Keystore, NodeKeys, Verifier
from zmesh.transport.zeromq import bind_port_block

# -- a process that hosts control planes -------------------------------------------------------------------------------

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
    """The nodes of this process. Each identity comes with the node's number, which is its random seed."""

    def __init__(self, identities: Sequence[tuple[int, Identity]], timings: Timings) -> None:
        self._identities = iter(identities)
        self._timings = timings
        self._nodes: list[HostedNode] = []
        self._sizes: set[int] = set()

    def start(self, count: int, seed_ports: list[int]) -> dict[str, Any]:
        """Start up to ``count`` more nodes, which connect to the seed nodes on these ports."""
        began = time.monotonic()
        ports = []
        for number, identity in itertools.islice(self._identities, count):
            node = HostedNode(identity, self._timings, number)
            node.plane.dial([(HOST, port) for port in seed_ports], True)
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

    def deaths(self, name: str, timeout_s: float) -> list[float]:
        """Wait until every node has learned of the named node's death, and return the times at which they did."""
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline and not all(name in node.deaths for node in self._nodes):
            time.sleep(POLL_S)
        return [node.deaths.get(name, math.inf) for node in self._nodes]

    def usage(self) -> dict[str, Any]:
        """Return this process's resource usage, and the nodes that were reported dead."""
        statistics = [node.plane.statistics() for node in self._nodes]
        return {
            "cpu_s": time.process_time(),
            "pss_kib": memory_kib(os.getpid(), "Pss"),
            "frames_sent": sum(one.frames_sent for one in statistics),
            "dead": sorted({name for node in self._nodes for name in node.deaths}),
        }

    def _look(self) -> list[tuple[int, int]]:
        views = [(one.members, one.view_digest) for one in (node.plane.statistics() for node in self._nodes)]
        self._sizes.update(size for size, _ in views)
        return views


def host(parts: Sequence[Sequence[tuple[int, Identity]]], preset: str, channel: Channel, job: Job) -> None:
    """Host the nodes of ``parts[job.number]``, and execute the script's calls."""
    raise_file_limit()
    hosting = Hosting(parts[job.number], PRESETS[preset].timings)
    for line in sys.stdin:
        name, arguments = json.loads(line)
        channel.tell(result=getattr(hosting, name)(*arguments))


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


class RealMesh:
    """All processes of the mesh, each with ``job.count`` nodes. The first node is the seed of the others."""

    def __init__(self, group: Group, nodes: int) -> None:
        self.group = group
        self.nodes = nodes
        self._deadline = time.monotonic() + LIMIT_S
        self.began_at = self.started_at = 0.0

    def call(self, method: Callable[..., object], *arguments: object, among: Sequence[Process] = ()) -> list[Any]:
        return self.group.call(method, *arguments, among=among, timeout_s=self._deadline - time.monotonic())

    def start(self, at_once: int) -> None:
        """Start the nodes in ``at_once`` processes at a time. Wait for each batch to join before starting the next."""
        first, *others = self.group.processes
        (seed,) = self.call(Hosting.start, 1, [], among=[first])
        self.began_at = seed["began_at"]
        self.call(Hosting.start, self.nodes, seed["ports"], among=[first])
        known = first.job.count
        for at in range(0, len(others), at_once):
            some = others[at : at + at_once]
            answers = self.call(Hosting.start, self.nodes, seed["ports"], among=some)
            self.started_at = max(answer["started_at"] for answer in answers)
            known += sum(process.job.count for process in some)
            if known < self.nodes:
                self.call(Hosting.agree, known, GROUP_S, among=[first])

    def agree(self) -> dict[str, Any]:
        """Wait until all nodes have the same membership view, and know every member."""
        answers = self.call(Hosting.agree, self.nodes, self._deadline - time.monotonic() - SPARE_S)
        views = {tuple(view) for answer in answers for view in answer["views"]}
        if len(views) != 1 or any(answer["known"] != [self.nodes] for answer in answers):
            raise SideFailed(f"no agreement: views {views}, known {[answer['known'] for answer in answers]}")
        return {
            "viewed_at": max(answer["viewed_at"] for answer in answers),
            "told_at": max(answer["told_at"] for answer in answers),
            "sizes": sorted({size for answer in answers for size in answer["sizes"]}),
        }

    def usage(self) -> dict[str, Any]:
        """Return the total resource usage of all processes."""
        answers = self.call(Hosting.usage)
        sums = {key: sum(answer[key] for answer in answers) for key in ("cpu_s", "pss_kib", "frames_sent")}
        dead = {name for answer in answers for name in answer["dead"]}
        return {**sums, "at": time.monotonic(), "dead": dead, "lo_bytes": loopback_bytes()}


@contextmanager
def mesh(nodes: int, preset: str, *, alone: int = 0) -> Iterator[RealMesh]:
    """Fork the processes of a mesh. Each of the last ``alone`` nodes gets its own process."""
    with Group(ends_by_kill=True) as group:
        made = list(enumerate(identities(group.home, [_name(number) for number in range(nodes)])))
        shared = nodes - alone
        each = math.ceil(shared / PROCESSES)
        parts = [made[at : min(at + each, shared)] for at in range(0, shared, each)]
        parts += [[identity] for identity in made[shared:]]
        with forking(role=partial(host, parts, preset)):
            for number, part in enumerate(parts):
                group.launch(Job("host", len(part), number=number))
            yield RealMesh(group, nodes)


def _name(number: int) -> str:
    return f"node-{number:05}"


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
        real.start(len(real.group.processes))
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
        victims = {_name(nodes - at): real.group.processes[-at] for at in range(VICTIMS, 0, -1)}
        for name, victim in victims.items():
            since = time.monotonic()
            real.group.remove(victim)
            times += [at - since for answer in real.call(Hosting.deaths, name, DEATH_S) for at in answer]
        return duration_values(times) | {"false_deaths": float(len(real.usage()["dead"] - victims.keys()))}
