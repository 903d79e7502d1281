"""A node as far as its transports go: ``End`` has its sockets and ZAP handler, and records what it receives.

The sockets are real, but the event loop's clock is stopped until the test moves it. So no deadline passes because the
machine is busy, and a test about a deadline uses the real constant and does not wait.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import os
import select
import socket
import time
from collections.abc import AsyncIterator, Callable, Sized
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import zmq

from perf.harness.servers import free_port
from tests.node.control.mesh import Mesh
from zmesh.base.incidents import Incident, IncidentLog
from zmesh.base.model import now_ms
from zmesh.base.process.forks import direct_descriptors
from zmesh.base.process.tasks import Tasks
from zmesh.base.statistics import Counters
from zmesh.errors import ProtocolViolation
from zmesh.node.control.admission import HOLD_S, AllowList, ZapHandler
from zmesh.security.crypto.certificates import Identity, Verifier
from zmesh.transport import zeromq
from zmesh.transport.connections import RETRY, NodeTransports
from zmesh.transport.interfaces import PeerAddress, SharedPlaneState, Transport
from zmesh.transport.port_block import bind_port_block
from zmesh.transport.tls import TlsConnection, tls_socket
from zmesh.transport.unix_sockets import UnixConnection
from zmesh.transport.zeromq import BLOCK_STEP, DealerTransport

MIB = 1024 * 1024
PATIENCE_S = 30.0  # only a test that has failed waits this long
ITERATIONS = 40  # of the event loop; a handshake over a Unix socket takes about ten
MOMENT_S = 0.001
Frame = tuple[str, bytes, bytes | None]
# Only asyncio's own loop says whether it has watched a descriptor. ``ends`` checks that there.
on_asyncio = pytest.mark.parametrize("loop", ["asyncio"])


async def spin_loop() -> None:
    """Let the event loop finish all that needs no other thread. That includes Unix sockets and the ZAP handler."""
    for _ in range(ITERATIONS):
        await asyncio.sleep(0)


async def until(condition: Callable[[], object], what: str) -> None:
    """Wait for the kernel and for other threads, while the event loop's clock is stopped."""
    deadline = time.monotonic() + PATIENCE_S
    for iteration in itertools.count(1):
        if condition():
            return
        assert time.monotonic() < deadline, f"waited {PATIENCE_S:g} s in vain until {what}"
        if iteration % ITERATIONS == 0:
            time.sleep(2 * MOMENT_S)  # noqa: ASYNC251  # the loop's timers are stopped
        await asyncio.sleep(0)


class _Timer:
    def __init__(self, call: Callable[[], object]) -> None:
        self.call = call

    def cancel(self) -> None:
        self.call = lambda: None


class StoppedClock:
    """Takes over the time and the timers of the running event loop, until ``close``."""

    def __init__(self) -> None:
        self.now = 1000.0
        self._timers: list[tuple[float, int, _Timer]] = []
        self._numbers = itertools.count()
        self._loop = loop = asyncio.get_running_loop()
        loop.time, loop.call_at, loop.call_later = lambda: self.now, self._call_at, self._call_later

    def _call_at(self, when: float, callback: Callable[..., object], *args: object, context: object = None) -> _Timer:
        timer = _Timer(partial(callback, *args))
        heapq.heappush(self._timers, (when, next(self._numbers), timer))
        return timer

    def _call_later(self, delay: float, callback: Callable[..., object], *args: object) -> _Timer:
        return self._call_at(self.now + delay, callback, *args)

    @property
    def has_timers(self) -> bool:
        return bool(self._timers)

    async def advance(self, seconds: float) -> None:
        """Run the timers of that time in their order, and after each what follows from it in the event loop."""
        end = self.now + seconds
        await spin_loop()
        while self._timers and self._timers[0][0] <= end:
            self.now, _, timer = heapq.heappop(self._timers)
            timer.call()
            await spin_loop()
        self.now = end

    def close(self) -> None:
        del self._loop.time, self._loop.call_at, self._loop.call_later


def time_reading(monkeypatch: pytest.MonkeyPatch, frames: Sized = (), seconds_each: float = 0.0) -> None:
    """For the time limit of reading, only these frames take time, however busy the machine is."""
    monkeypatch.setattr(zeromq, "time", SimpleNamespace(monotonic=lambda: len(frames) * seconds_each))


class Received:
    """Takes the place of the data plane. The frame "bad" is forbidden, and the frame "bug" makes it fail."""

    def __init__(self) -> None:
        self.statistics = Counters()
        self.urgent_senders = ()
        self.frames: list[Frame] = []
        self.violations: list[str] = []
        self.kept: list[memoryview] = []
        self.keeps_views = False
        self.expects_more = False

    @property
    def data(self) -> list[bytes]:
        return [data for _, data, _ in self.frames]

    def receive_frame(self, node_id: str, data: bytes, attachment: bytes | memoryview | None) -> bool:
        if bytes(data) == b"bad":
            raise ProtocolViolation("malformed_frame", "bad")
        if bytes(data) == b"bug":
            raise ZeroDivisionError
        if self.keeps_views and isinstance(attachment, memoryview):
            self.kept.append(attachment)
        self.frames.append((node_id, bytes(data), None if attachment is None else bytes(attachment)))
        return self.expects_more

    def refuse(self, node_id: str, violation: ProtocolViolation) -> None:
        self.violations.append(f"{node_id}: {violation}")


class End:
    """``ways`` are those of "unix" and "tls" that it uses besides ZeroMQ. Its ZAP handler runs on the test's loop."""

    def __init__(self, mesh: Mesh, identity: Identity, clock: StoppedClock, *ways: str) -> None:
        self.identity, self.mesh, self.clock, self.way = identity, mesh, clock, ways[0]
        self.keys = identity.curve_public, identity.curve_secret
        self.loop = asyncio.get_running_loop()
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.incidents: list[Incident] = []
        log = IncidentLog(self.incidents.append)
        self.allowed = AllowList()
        self.zap = ZapHandler(self.context, self.allowed, log, now_ms, self.loop.time)
        self.bound = bind_port_block(self.context, identity, "127.0.0.1", free_port(BLOCK_STEP))
        self.tls_socket = tls_socket(self.bound.data, self.bound.base_port) if "tls" in ways else None
        self.tls_port = self.tls_socket.getsockname()[1] if self.tls_socket is not None else 0
        self.dialled_at = 0  # where others are told that the TLS port is, if not at that port
        self.received = Received()
        self.plane_state = SharedPlaneState()
        self.transports = NodeTransports(
            self.loop,
            self.context,
            self.keys,
            self.bound.data,
            self.bound.publish,
            self.plane_state,
            log,
            uses_unix="unix" in ways,
            uses_tls="tls" in ways,
            tls_socket=self.tls_socket,
        )
        self.inbound = self.transports.new_inbound(self.received)
        self._opened = ExitStack()
        self.loop.add_reader(self.zap.socket.getsockopt(zmq.FD), self.zap.handle)
        self.zap.handle()
        self._review()

    def _review(self) -> None:
        self.zap.reconcile()
        self._reviewing = self.loop.call_later(HOLD_S, self._review)

    def owning(self, opened):
        """Close this with the end."""
        return self._opened.enter_context(closing(opened))

    def admit(self, *others: End) -> None:
        for other in others:
            self.admit_certificate(other.identity.certificate)

    def admit_certificate(self, certificate: bytes) -> None:
        verifier = Verifier(self.identity.mesh_id, self.identity.authority_public)
        self.allowed.admit(verifier.verify(certificate, now_ms()), certificate)

    def open_to(self, other: End) -> tuple[Transport, list[str]]:
        """A transport to another end, and what it tells."""
        told: list[str] = []
        transport = self.owning(self.transports.new_transport(*_telling(told, "connected", "disconnected")))
        transport.open(other.address)
        return transport, told

    async def connect(self, other: End) -> tuple[Transport, list[str]]:
        """The same, once it is connected by this end's first way."""
        transport, told = self.open_to(other)
        await until(lambda: told, "it is connected")
        assert (told, self.connection_to(other)) == (["connected"], self.way)
        return transport, told

    def dial(self, other: End) -> tuple[UnixConnection | TlsConnection, list[str]]:
        """A direct connection without a transport above it, and what it tells."""
        told: list[str] = []
        callbacks = _telling(told, "welcomed", "caught up", "ended")
        key, tls = other.identity.curve_public, other.address.tls
        if self.way == "tls":
            return self.owning(
                TlsConnection(self.loop, Tasks(IncidentLog(print)), self.keys, key, tls, *callbacks)
            ), told
        return self.owning(UnixConnection(self.loop, self.keys, key, *callbacks)), told

    async def direct_to(self, other: End) -> tuple[UnixConnection | TlsConnection, list[str]]:
        """The same, once it is welcome."""
        connection, told = self.dial(other)
        await until(lambda: told, "it is answered")
        assert told.pop() == "welcomed"
        return connection, told

    async def dealer_to(self, other: End) -> tuple[DealerTransport, list[str]]:
        """A connection over ZeroMQ without a transport above it, and what it tells from now on."""
        told: list[str] = []
        callbacks = _telling(told, "connected", "disconnected")
        dealer = self.owning(DealerTransport(self.context, self.loop, self.keys, *callbacks))
        dealer.open(other.address.endpoint, other.identity.curve_public)
        await until(lambda: dealer.is_connected, "ZeroMQ is connected")
        told.clear()
        return dealer, told

    async def send_unread(self, other: End, data: bytes) -> None:
        """Send over ZeroMQ, and return when the other end's event loop is about to find the frame."""
        dealer, _ = await self.dealer_to(other)
        dealer.send((b"first",))  # after this, the descriptor has nothing else to report
        await until(lambda: other.received.frames, "the first has come")
        await spin_loop()
        other.received.frames.clear()
        dealer.send((data,))
        assert select.select([other.bound.data.getsockopt(zmq.FD)], [], [], PATIENCE_S)[0]

    @property
    def address(self) -> PeerAddress:
        tls = ("127.0.0.1", self.dialled_at or self.tls_port) if self.tls_port else None
        return PeerAddress(f"tcp://127.0.0.1:{self.bound.base_port + 2}", self.identity.curve_public, tls)

    @property
    def publish_address(self) -> PeerAddress:
        return PeerAddress(f"tcp://127.0.0.1:{self.bound.base_port + 3}", self.identity.curve_public)

    def connection_to(self, other: End) -> str:
        return self.transports.connection_to(other.identity.fingerprint)

    def incidents_of(self, kind: str) -> list[str]:
        return [notice.reason for notice in self.incidents if notice.kind == kind]

    def close(self) -> None:
        if self.context.closed:
            return
        self._opened.close()
        self.inbound.close()
        self._reviewing.cancel()
        self.loop.remove_reader(self.zap.socket.getsockopt(zmq.FD))
        self.zap.socket.close(0)
        self.bound.close()
        self.context.destroy(0)


def _telling(told: list[str], *words: str) -> list[Callable[[], None]]:
    return [partial(told.append, word) for word in words]


@asynccontextmanager
async def ends(home: Path, *names: str, way: str = "unix", listening: bool = True) -> AsyncIterator[list[End]]:
    """Ends that have admitted each other. ``way`` is "unix", "tls", "tcp" for ZeroMQ alone, or "unix tls"."""
    mesh = Mesh(home, "lab")
    with closing(StoppedClock()) as clock:
        with ExitStack() as stack:
            made = [stack.enter_context(closing(End(mesh, mesh.identity(name), clock, *way.split()))) for name in names]
            for end in made:
                end.admit(*(other for other in made if other is not end))
                if listening:
                    end.inbound.start()
            yield made
            descriptors = _open_descriptors()
        await spin_loop()  # for the tasks that were cancelled
        loop, closed = asyncio.get_running_loop(), descriptors - _open_descriptors()
        assert not [each for each in closed if loop.remove_reader(each) or loop.remove_writer(each)], "still watched"
        await clock.advance(RETRY.longest_s)
        assert not clock.has_timers, "something continues after its end was closed"


def _open_descriptors() -> set[int]:
    """Without /proc, as on macOS, this finds none."""
    return {int(path.name) for path in Path("/proc/self/fd").glob("*")}


def cut_all() -> int:
    """Break every connection of this process over Unix sockets and TLS. Returns the number of their ends."""
    cut = 0
    for descriptor in list(direct_descriptors):
        with suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as connection:
            connection.getpeername()  # the listening ones have no peer
            connection.shutdown(socket.SHUT_RDWR)
            cut += 1
    return cut
