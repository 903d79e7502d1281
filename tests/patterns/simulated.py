"""Runs the patterns' machines on simulated hosts, with sockets that behave like ZeroMQ's.

A socket that connects is a DEALER, one that does not a ROUTER. As with the real ones, a connection that is made again
has another routing id, what is for an old one cannot be sent, and a message keeps its place among those of its
connection. What is sent on a published socket goes to each of its subscribers. Unlike there, messages can get lost and
come twice: worse than TCP, as full queues and retries are.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import pytest

from zmesh.patterns.machine.protocol import DeliverItem, PatternMachine, ReopenSocket, ReportError, SendMessage
from zmesh.testing import Host, Process


def seeds(count: int, quick: int) -> list[Any]:
    """The first seeds, of which all but ``quick`` are marked ``slow``."""
    return [pytest.param(seed, marks=pytest.mark.slow if seed >= quick else ()) for seed in range(count)]


@dataclass(frozen=True, slots=True)
class Packet:
    """A message between two sockets. ``identity`` is always the DEALER's, and empty for a SUB."""

    to_socket: str
    identity: bytes
    frames: tuple[bytes, ...]


class PatternProcess(Process):
    """Runs one machine. ``connected`` has, for each DEALER, the host and the ROUTER there that it is connected to.

    ``published`` has, for each PUB, the hosts and the SUBs there that are connected to it; for an XSUB, the XPUBs.
    """

    def __init__(
        self,
        host: Host,
        machine: PatternMachine[Any],
        connected: Mapping[str, tuple[str, str]],
        published: Mapping[str, Sequence[tuple[str, str]]] | None = None,
    ) -> None:
        super().__init__(host)
        self.machine = machine
        self.published = published or {}
        self.connected = connected
        self._openings = dict.fromkeys(connected, 0)
        self._known: dict[bytes, None] = {}  # who a ROUTER here can send to
        self._last_call_id = 0
        self._callers: dict[int, Callable[[Any], None]] = {}

    # -- for the user ----------------------------------------------------------------------------------------------

    def ask(self, begin: Callable[[float, int], Iterable[Any]], settled: Callable[[Any], None]) -> None:
        """Begin a call of the machine. ``settled`` gets its outcome."""
        self._last_call_id += 1
        self._callers[self._last_call_id] = settled
        self.perform(begin(self.host.now, self._last_call_id))

    def arrived(self, outcome: DeliverItem[Any] | ReportError) -> None:
        """The machine has delivered an item that is not the outcome of a call."""

    # -- inputs ----------------------------------------------------------------------------------------------------

    def start(self, now: float) -> None:
        self.perform(self.machine.start(now))

    def receive(self, now: float, sender: str, message: Packet) -> None:
        name = message.to_socket
        if not message.identity:
            self.perform(self.machine.receive(now, name, list(message.frames)))
        elif name not in self.connected:
            self._known[message.identity] = None
            self.perform(self.machine.receive(now, name, [message.identity, *message.frames]))
        elif message.identity == self.routing_id_of(name):
            self.perform(self.machine.receive(now, name, list(message.frames)))

    def handle_timeout(self, now: float) -> None:
        self.perform(self.machine.handle_timeout(now))

    def next_deadline(self) -> float | None:
        return self.machine.next_deadline()

    def disconnected(self, now: float, peer: str) -> None:
        for name, (host, _) in self.connected.items():
            self._openings[name] += host == peer
        self._known = {identity: None for identity in self._known if _host_of(identity) != peer}

    # -- effects ---------------------------------------------------------------------------------------------------

    def perform(self, effects: Iterable[Any]) -> None:
        for effect in effects:
            if isinstance(effect, SendMessage):
                self._send(effect)
            elif isinstance(effect, ReopenSocket):
                if effect.socket in self.connected:
                    self._openings[effect.socket] += 1
            elif effect.call_id:
                self._callers.pop(effect.call_id)(effect)
            else:
                self.arrived(effect)

    def _send(self, effect: SendMessage) -> None:
        if effect.socket in self.published:
            for address, socket in self.published[effect.socket]:
                self.host.send(address, Packet(socket, b"", tuple(effect.frames)))
            return
        if effect.socket in self.connected:
            address, socket = self.connected[effect.socket]
            self.host.send(address, Packet(socket, self.routing_id_of(effect.socket), tuple(effect.frames)))
            return
        identity, *frames = effect.frames
        if identity in self._known:
            self.host.send(_host_of(identity), Packet(identity.decode().split("/")[1], identity, tuple(frames)))
        else:
            self.perform(self.machine.unsent(self.host.now, effect.socket, effect.frames))

    def routing_id_of(self, name: str) -> bytes:
        return f"{self.host.name}/{name}/{self.host.run}/{self._openings[name]}".encode()


def _host_of(identity: bytes) -> str:
    return identity.decode().partition("/")[0]
