"""A node as far as the carrier of its data plane goes: ``End`` has its sockets and ZAP handler, and says what came."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import zmq

from tests.control.mesh import Mesh
from zmesh.control.admission import AllowList, ZapHandler
from zmesh.errors import ProtocolViolation
from zmesh.incidents import Incident, IncidentLog
from zmesh.interfaces import PeerAddress, SharedPlaneState, Transport
from zmesh.model import now_ms
from zmesh.security import Identity, Verifier
from zmesh.statistics import Counters
from zmesh.transport.carrier import NodeCarrier
from zmesh.transport.tls import tls_socket
from zmesh.transport.zeromq import bind_port_block

Frame = tuple[str, bytes, bytes | None]


class Received:
    """Takes the place of the data plane."""

    def __init__(self) -> None:
        self.statistics = Counters()
        self.frames: list[Frame] = []
        self.violations: list[str] = []
        self.kept: list[memoryview] = []
        self.keeps_views = False

    def receive_frame(self, node_id: str, data: bytes, attachment: bytes | memoryview | None) -> None:
        if bytes(data) == b"bad":
            raise ProtocolViolation("malformed_frame", "bad")
        if self.keeps_views and isinstance(attachment, memoryview):
            self.kept.append(attachment)
        self.frames.append((node_id, bytes(data), None if attachment is None else bytes(attachment)))

    def refuse(self, node_id: str, violation: ProtocolViolation) -> None:
        self.violations.append(f"{node_id}: {violation}")


class End:
    """A node as far as the data plane's carrier is concerned. Its ZAP handler runs on the test's loop."""

    def __init__(self, mesh: Mesh, identity: Identity, *, unix_sockets: bool = True, tls: bool = False) -> None:
        self.identity, self.mesh = identity, mesh
        self.loop = asyncio.get_running_loop()
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.incidents: list[Incident] = []
        log = IncidentLog(self.incidents.append)
        self.allowed = AllowList()
        self.zap = ZapHandler(self.context, self.allowed, log, now_ms)
        self.bound = bind_port_block(self.context, identity, "127.0.0.1", 0)
        self.tls_socket = tls_socket(self.bound.data, self.bound.base_port) if tls else None
        self.dialled_at = 0  # where others are told that the TLS port is, if not at that port
        self.received = Received()
        self.plane_state = SharedPlaneState()
        self.carrier = NodeCarrier(
            self.loop,
            self.context,
            (identity.curve_public, identity.curve_secret),
            self.bound.data,
            self.bound.publish,
            self.plane_state,
            log,
            uses_unix=unix_sockets,
            uses_tls=tls,
            tls_socket=self.tls_socket,
        )
        self.inbound = self.carrier.new_inbound(self.received)
        self._transports: list[Transport] = []
        self._answer()

    def _answer(self) -> None:
        self.zap.handle()
        self.zap.review()
        self._answering = self.loop.call_later(0.001, self._answer)

    def admit(self, *others: End) -> None:
        verifier = Verifier(self.identity.mesh_id, self.identity.authority_public)
        for other in others:
            certificate = other.identity.certificate
            self.allowed.admit(verifier.verify(certificate, now_ms()), certificate)

    def open_to(self, other: End) -> tuple[Transport, list[str]]:
        """A way to another end, and what is told of it."""
        told: list[str] = []
        transport = self.carrier.new_transport(lambda: told.append("connected"), lambda: told.append("disconnected"))
        self._transports.append(transport)
        transport.open(other.address)
        return transport, told

    @property
    def address(self) -> PeerAddress:
        tls = ("127.0.0.1", self.dialled_at or self.tls_port) if self.tls_socket is not None else None
        return PeerAddress(f"tcp://127.0.0.1:{self.bound.base_port + 2}", self.identity.curve_public, tls)

    @property
    def tls_port(self) -> int:
        assert self.tls_socket is not None
        return int(self.tls_socket.getsockname()[1])

    def connection_to(self, other: End) -> str:
        return self.carrier.connection_to(other.identity.fingerprint)

    def incidents_of(self, kind: str) -> list[str]:
        return [notice.reason for notice in self.incidents if notice.kind == kind]

    def close(self) -> None:
        for transport in self._transports:
            transport.close()
        self.inbound.close()
        self._answering.cancel()
        self.zap.socket.close(0)
        self.bound.close()
        self.context.term()


@asynccontextmanager
async def ends(home: Path, *names: str, **settings: bool) -> AsyncIterator[list[End]]:
    """Ends that listen, and have admitted each other."""
    mesh = Mesh(home, "lab")
    made = [End(mesh, mesh.identity(name), **settings) for name in names]
    for end in made:
        end.admit(*(other for other in made if other is not end))
        end.inbound.start()
    try:
        yield made
    finally:
        for end in made:
            end.close()
