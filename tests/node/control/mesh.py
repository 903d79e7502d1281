"""Real control planes in one process: each has its own context, sockets and thread, as in a process of its own."""

from __future__ import annotations

import os
import resource
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Self

import zmq
from msgspec.structs import replace

from perf.harness.servers import node_port
from zmesh.base.config import PRESETS, Timings
from zmesh.base.incidents import Incident
from zmesh.base.model import now_ms
from zmesh.base.records import AgentRecord, MemberEventKind, NodeRecord
from zmesh.node.control.thread import ControlPlane
from zmesh.registry.control_events import ControlNotice, IncarnationNotice, PeerNotice
from zmesh.security.ca.authority import Authority
from zmesh.security.crypto.certificates import Identity, Verifier
from zmesh.security.crypto.keys import NodeKeys
from zmesh.security.keystore import Keystore
from zmesh.transport.port_block import bind_port_block

if TYPE_CHECKING:
    import pytest  # the child process would take longer

PATIENCE_S = 60.0  # only a test that has failed waits this long
PATIENT = PRESETS["patient"].timings
EAGER = replace(PATIENT, redial_interval_s=0.05)  # for tests in which a node has to dial again
# For tests in which a stopped process is given up. A node that is stalled for a moment is not suspected.
GIVING_UP = replace(PRESETS["lan"].timings, suspect_after_s=5.0, dead_after_s=6.0)
UNKNOWN_NAME = "no.such.host.invalid"
ROOT = Path(__file__).parents[3]


def wait_for(
    condition: Callable[[], object],
    what: str,
    timeout_s: float = PATIENCE_S,
    pause_s: float = 0.005,
    seen: Callable[[], object] = str,
) -> None:
    """``seen`` is what there is instead, for the message."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline, f"waited {timeout_s:g} s in vain until {what} {seen()}"
        time.sleep(pause_s)


@contextmanager
def no_more_files() -> Iterator[None]:
    """Meanwhile this process can open nothing."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    highest = max(int(number) for number in os.listdir("/proc/self/fd"))
    resource.setrlimit(resource.RLIMIT_NOFILE, (highest + 1, limits[1]))
    taken = []
    with suppress(OSError):
        while True:
            taken.append(os.open(os.devnull, os.O_RDONLY))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        for descriptor in taken:
            os.close(descriptor)


@contextmanager
def deaf_port(host: str = "127.0.0.1", port: int = 0) -> Iterator[tuple[str, int]]:
    """A port whose queue is full, so that nothing there answers, as where a firewall drops what comes."""
    with closing(socket.socket()) as server, ExitStack() as stack:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # earlier connections may linger there
        server.bind((host, port))
        server.listen(0)
        for _ in range(2):
            filler = stack.enter_context(closing(socket.socket()))
            filler.setblocking(False)
            filler.connect_ex(server.getsockname())
        yield server.getsockname()


def without_name_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """Looking up ``UNKNOWN_NAME`` fails, and asks no server."""
    look_up = socket.getaddrinfo

    def knowing(host: str, *arguments: object, **options: object) -> object:
        if host == UNKNOWN_NAME:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return look_up(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", knowing)


def make_meshes_wide(monkeypatch: pytest.MonkeyPatch, near_size: int) -> None:
    """Patient nodes watch only some of the others as soon as there are more than so many."""
    preset = PRESETS["patient"]
    monkeypatch.setitem(PRESETS, "patient", replace(preset, membership=replace(preset.membership, near_size=near_size)))


@contextmanager
def child_of(home: Path, node: Node) -> Iterator[subprocess.Popen[bytes]]:
    """Node "b" of the mesh "lab" in a process of its own, which has joined by this node (``child.py``)."""
    ports = (str(node_port()), str(node.port))
    command = [sys.executable, "-m", "tests.node.control.child", str(home), "lab", "b", *ports]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        try:
            wait_for(lambda: node.kinds("b")[-1:] == ["joined"], "b has joined", seen=child.poll)
            yield child
        finally:
            child.kill()


class Mesh:
    """A mesh authority in a directory, and identities by it."""

    def __init__(self, home: Path, name: str) -> None:
        keystore = Keystore(home, name)
        keystore.found(now_ms())
        self.authority: Authority = keystore.authority()
        claim = keystore.claim("founder", client=False, now_ms=now_ms())
        self._founder = claim.identity
        claim.release()

    def identity(self, name: str, issued_ms: int | None = None) -> Identity:
        keys = NodeKeys.generate()
        issued_ms = now_ms() if issued_ms is None else issued_ms
        certificate = self.authority.issue(name, keys.curve_public, keys.signing_public, issued_ms)
        return replace(
            self._founder,
            node_id=name,
            curve_public=keys.curve_public,
            curve_secret=keys.curve_secret,
            signing_seed=keys.signing_seed,
            certificate=certificate,
        )


class Node:
    """A control plane with its context, and the notices that it has sent.

    Its ports stay the test's after it has stopped, because others keep dialling them.
    """

    def __init__(
        self,
        identity: Identity,
        *,
        host: str = "127.0.0.1",
        port: int = 0,
        hosts: tuple[str, ...] = ("127.0.0.1",),
        timings: Timings = PATIENT,
        authority: Authority | None = None,
        incarnation: int | None = None,
        machine: str = "",
        offers_relay: bool = True,
    ) -> None:
        self.identity = identity
        self.name = identity.node_id
        self.notices: list[ControlNotice] = []
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.plane = ControlPlane(
            context=self.context,
            identity=identity,
            verifier=Verifier(identity.mesh_id, identity.authority_public),
            timings=timings,
            authority=lambda: authority,
            notify=self._take,
            seed=1,
        )
        if not port and host == "127.0.0.1":
            port = node_port()
        try:
            self.sockets = bind_port_block(self.context, identity, host, port)
        except BaseException:
            self.plane.stop(goodbye=False)
            self.context.term()
            raise
        self.port = self.sockets.base_port
        self.record = NodeRecord(
            node_id=self.name,
            incarnation=incarnation if incarnation is not None else now_ms(),
            version=1,
            certificate=identity.certificate,
            machine=machine,
            hosts=hosts,
            introduction_port=self.port,
            control_port=self.port + 1,
            data_port=self.port + 2,
            publish_port=self.port + 3,
            agents=(AgentRecord(7, ("echo",), {"of": self.name}),),
            offers_relay=offers_relay,
        )
        self._is_open = True
        self.plane.start(self.sockets, self.record)

    def _take(self, notice: ControlNotice) -> None:
        self.notices.append(notice)
        if isinstance(notice, IncarnationNotice):
            self.plane.update_record(incarnation=notice.above + 1)  # a whole node stores it first

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: object, trace: TracebackType | None) -> None:
        self.stop(goodbye=False)

    def stop(self, *, goodbye: bool) -> None:
        if self._is_open:
            self._is_open = False
            self.plane.stop(goodbye=goodbye)
            self.sockets.data.close(linger=0)
            self.sockets.publish.close(linger=0)
            self.context.term()
            self.plane.relays.stop()

    def dial(self, *others: Node, persistent: bool = True) -> None:
        self.plane.dial([("127.0.0.1", other.port) for other in others], persistent)

    def kinds(self, name: str) -> list[str]:
        return [n.event.kind.value for n in self._peer_notices(name)]

    def last(self, name: str) -> PeerNotice:
        return self._peer_notices(name)[-1]

    def _peer_notices(self, name: str) -> list[PeerNotice]:
        return [n for n in list(self.notices) if isinstance(n, PeerNotice) and n.event.record.node_id == name]

    def incidents(self, kind: str | None = None) -> list[Incident]:
        return [n for n in list(self.notices) if isinstance(n, Incident) and kind in (None, n.kind)]

    def sees(self, *others: Node) -> bool:
        return all(
            (found := self._peer_notices(other.name))
            and found[-1].event.kind in (MemberEventKind.JOINED, MemberEventKind.CHANGED, MemberEventKind.RECOVERED)
            for other in others
        )


def wait_until_all_see_all(*nodes: Node) -> None:
    for node in nodes:
        others = [other for other in nodes if other is not node]
        wait_for(lambda n=node, o=others: n.sees(*o), f"{node.name} sees all others")


def wait_until_heard(node: Node, *others: Node) -> None:
    """Wait for the next sign of life of each of the others."""
    before = {other.name: node.plane.last_heard_ms(other.name) or 0 for other in others}
    for name, at_ms in before.items():
        wait_for(lambda n=name, at=at_ms: (node.plane.last_heard_ms(n) or 0) > at, f"{node.name} hears {name}")


def wait_until_connected(node: Node, *others: Node) -> None:
    """Wait until each of the others has a connection to the node, and so would notice its end at once."""
    for other in others:
        wait_for(lambda o=other: o.plane.loop.links.connected_route(node.name), f"{other.name} is connected")


def has_reported_all(node: Node) -> bool:
    """Whether the node has no pending report about a client that it has refused."""
    loop = node.plane.loop
    assert loop is not None
    is_quiet = not any(listener.deferred_reports for listener in loop.listeners)
    return is_quiet and all(node.plane.allowed.by_key(key) for key in list(loop.zap.strangers))
