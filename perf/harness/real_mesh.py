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
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import zmq
from msgspec.structs import replace

from harness.launcher import Channel, Group, Job, SideFailed, forking
from harness.runner import Measured
from harness.usage import duration_values, loopback_bytes, memory_kib
from zmesh.base.config import PRESETS, Timings
from zmesh.base.model import now_ms
from zmesh.base.records import AgentRecord, MemberEventKind, NodeRecord
from zmesh.base.system import raise_file_limit
from zmesh.node.control.thread import ControlPlane
from zmesh.registry.control_events import ControlNotice, PeerNotice
from zmesh.security.crypto.certificates import Identity, Verifier
from zmesh.security.crypto.keys import NodeKeys
from zmesh.security.keystore import Keystore
from zmesh.transport.port_block import bind_port_block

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
        # The four ports are for introductions, control, data and publishing.
        ports = (self.port, self.port + 1, self.port + 2, self.port + 3)
        record = NodeRecord(identity.node_id, now_ms(), 1, identity.certificate, "", (HOST,), *ports)
        agent = AgentRecord(self.port, ("echo",), {"of": identity.node_id})
        self.plane.start(self._sockets, replace(record, agents=(agent,)))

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

    def start(self, count: int, seed_ports: list[int]) -> list[int]:
        """Start up to ``count`` more nodes, which connect to the seed nodes on these ports. Return all nodes' ports."""
        for number, identity in itertools.islice(self._identities, count):
            self._nodes.append(HostedNode(identity, self._timings, number))
            self._nodes[-1].plane.dial([(HOST, port) for port in seed_ports], True)
            self._look()
        return [node.port for node in self._nodes]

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
# A call is aborted after ``LIMIT_S``. The last ``SPARE_S`` of that time are reserved for reporting the timeout.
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
        own = {field: getattr(keys, field) for field in ("curve_public", "curve_secret", "signing_seed")}
        made.append(replace(claim.identity, node_id=name, certificate=certificate, **own))
    claim.release()
    return made


class RealMesh(Group):
    """All processes of the mesh, each with ``job.count`` nodes. The first node is the seed of the others."""

    def __init__(self, nodes: int) -> None:
        super().__init__(ends_by_kill=True, call_timeout_s=LIMIT_S)
        self.nodes = nodes

    def start_nodes(self, at_once: int) -> tuple[float, float]:
        """Start the nodes in ``at_once`` processes at a time, each batch after the one before has joined.

        Returns the times at which the first node began to start, and at which the last had started.
        """
        first, *others = self.processes
        began_at = time.monotonic()
        (seeds,) = self.call(Hosting.start, 1, [], among=[first])
        self.call(Hosting.start, self.nodes, seeds, among=[first])
        known = first.job.count
        for at in range(0, len(others), at_once):
            some = others[at : at + at_once]
            self.call(Hosting.start, self.nodes, seeds, among=some)
            known += sum(process.job.count for process in some)
            if known < self.nodes:
                self.call(Hosting.agree, known, GROUP_S, among=[first])
        return began_at, time.monotonic()

    def agree(self) -> list[dict[str, Any]]:
        """Wait until all nodes have the same membership view, and know every member. Return each process's report."""
        answers = self.call(Hosting.agree, self.nodes, LIMIT_S - SPARE_S)
        views = {tuple(view) for answer in answers for view in answer["views"]}
        if len(views) != 1 or any(answer["known"] != [self.nodes] for answer in answers):
            raise SideFailed(f"no agreement: views {views}, known {[answer['known'] for answer in answers]}")
        return answers

    def settle(self) -> None:
        self.start_nodes(GROUP)
        self.agree()
        time.sleep(SETTLE_S)

    def usage(self) -> dict[str, Any]:
        """Return the total resource usage of all processes."""
        answers = self.call(Hosting.usage)
        sums = {key: sum(answer[key] for answer in answers) for key in ("cpu_s", "pss_kib", "frames_sent")}
        dead = {name for answer in answers for name in answer["dead"]}
        return {**sums, "at": time.monotonic(), "dead": dead, "lo_bytes": loopback_bytes()}


@contextmanager
def mesh(nodes: int, preset: str, *, alone: int = 0) -> Iterator[RealMesh]:
    """Fork the processes of a mesh. Each of the last ``alone`` nodes gets its own process."""
    with RealMesh(nodes) as real:
        made = list(enumerate(identities(real.home, [_name(number) for number in range(nodes)])))
        shared = nodes - alone
        each = math.ceil(shared / PROCESSES)
        parts = [made[at : min(at + each, shared)] for at in range(0, shared, each)]
        parts += [[identity] for identity in made[shared:]]
        with forking(role=partial(host, parts, preset)):
            for number, part in enumerate(parts):
                real.launch(Job("host", len(part), number=number))
            yield real


def _name(number: int) -> str:
    return f"node-{number:05}"


def _connections() -> int:
    """How many TCP connections are open to servers of this machine."""
    rows = Path("/proc/net/tcp").read_text().splitlines() + Path("/proc/net/tcp6").read_text().splitlines()
    return len([row for row in map(str.split, rows) if row[3] == ESTABLISHED and int(row[1][-4:], 16) < LAST_EPHEMERAL])


def real_join(nodes: int, preset: str) -> Measured:
    """Measure convergence when all nodes start at once with one seed node."""
    with mesh(nodes, preset) as real:
        before = real.usage()
        began_at, started_at = real.start_nodes(len(real.processes))
        answers = real.agree()
        after = real.usage()
        return {
            "started_s": started_at - began_at,
            "agreed_s": max(answer["viewed_at"] for answer in answers) - began_at,
            "told_s": max(answer["told_at"] for answer in answers) - began_at,
            "cpu_s": after["cpu_s"] - before["cpu_s"],
            "distinct_sizes": float(len({size for answer in answers for size in answer["sizes"]} - {1})),
            "megabytes_per_node": (after["lo_bytes"] - before["lo_bytes"]) / nodes / 1e6,
            "false_deaths": float(len(after["dead"])),
        }


def real_idle(nodes: int, preset: str) -> Measured:
    """Measure the CPU time, traffic and memory of a converged, idle mesh."""
    with mesh(nodes, preset) as real:
        real.settle()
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
        real.settle()
        times: list[float] = []
        victims = {_name(nodes - at): real.processes[-at] for at in range(VICTIMS, 0, -1)}
        for name, victim in victims.items():
            since = time.monotonic()
            real.remove(victim)
            times += [at - since for answer in real.call(Hosting.deaths, name, DEATH_S) for at in answer]
        return duration_values(times) | {"false_deaths": float(len(real.usage()["dead"] - victims.keys()))}
