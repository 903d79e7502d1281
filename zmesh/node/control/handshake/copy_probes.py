"""``CopyProbes``: the handshakes with which ``CopyGuard`` checks whether a copy of this machine runs."""

from __future__ import annotations

import itertools
from collections.abc import Callable

from msgspec import Struct

from zmesh.base.records import Contact, addresses_of
from zmesh.errors import ProtocolViolation
from zmesh.node.control.context import ControlContext
from zmesh.node.control.copies import CopyGuard
from zmesh.node.control.handshake.sockets import HandshakeSockets
from zmesh.registry.discovery.addresses import is_loopback
from zmesh.registry.protocol.codec import decode_answer
from zmesh.registry.protocol.handshake import DIAL_TIMEOUT_S, HandshakeRequest, Rejection, Welcome
from zmesh.transport.relay.thread import RelayThread, relayed_address


class _Probe(Struct, frozen=True):
    contact: Contact
    deadline: float


class CopyProbes:
    """Dials a node at all its addresses and relays. For the control thread only.

    ``HandshakeClient`` cannot do this, because it knows a node by its name, which a copy shares with this node.
    """

    def __init__(
        self, context: ControlContext, request: Callable[[], HandshakeRequest], guard: CopyGuard, relays: RelayThread
    ) -> None:
        self._clock = context.clock
        self._timeout_s = DIAL_TIMEOUT_S * context.settings.timeout_scale
        self._request = request
        self._guard = guard
        self._relays = relays
        self._sockets = HandshakeSockets(context, request, self._on_answer, _ignore, _ignore)
        self._numbers = itertools.count(1)
        self._open: dict[int, _Probe] = {}

    def probe(self, contact: Contact) -> None:
        """Dial a node, unless it may still answer an earlier dial."""
        self.reconcile()
        if any(probe.contact == contact for probe in self._open.values()):
            return
        is_local = contact.machine == self._request().contact.machine
        addresses = [(host, port) for host, port in addresses_of(contact) if is_local or not is_loopback(host)]
        addresses += [relayed_address(contact, via) for via in contact.via]
        for host, port in addresses:
            dial = next(self._numbers)
            self._open[dial] = _Probe(contact, self._clock() + self._timeout_s)
            self._sockets.open(dial, host, port, self._relays.path_to(host))

    def reconcile(self) -> None:
        """Close the dials that have timed out."""
        now = self._clock()
        self._close([dial for dial, probe in self._open.items() if probe.deadline <= now])

    def close(self) -> None:
        self._close(list(self._open))

    def _on_answer(self, dial: int, _address: tuple[str, int], frame: bytes) -> None:
        contact = self._open[dial].contact
        self._close([dial])
        try:
            answer = decode_answer(frame)
        except ProtocolViolation:
            return
        if not isinstance(answer, Welcome | Rejection):
            return
        # Any other answer may be from this node itself, at an address that both machines have.
        if answer.home is not None:
            self._close([number for number, probe in self._open.items() if probe.contact == contact])
        self._guard.handle_answer(answer.home, answer.namesake)

    def _close(self, dials: list[int]) -> None:
        for dial in dials:
            del self._open[dial]
            self._sockets.close(dial)


def _ignore(*_failure: object) -> None:
    """Let a failed dial time out."""
