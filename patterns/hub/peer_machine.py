"""The state machine of a hub's peer, which resumes its session after each reconnect.

A *hub* is a ROUTER socket that exchanges messages with named peers. A *session* keeps each sent message until the other
side confirms it. Each side confirms by sending its *counters*: how many messages it has received, and how many bytes
its user has read. The latter gives the sender *credit* to send more. A peer talks only to its hub, so the methods for
sending ignore the receiver's ``name``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from zmesh.errors import Refused
from zmesh.patterns.hub.session import (
    BYE,
    COMMAND_BYTES,
    DATA,
    HELLO,
    ID_BYTES,
    INLINE,
    MESSAGE_OVERHEAD_BYTES,
    PING,
    REFUSE,
    RESET,
    STATUS,
    WELCOME,
    HubGreeting,
    HubSession,
    ReadMark,
)
from zmesh.patterns.hub.two_way import (
    DEFAULT_LIMITS,
    LINGER_ADVICE,
    SOCKET,
    Effects,
    QueueLimits,
    TwoWayMachine,
)
from zmesh.patterns.machine.protocol import Frames, Interruption, Progress, ReceiverFull, ReopenSocket, SendMessage
from zmesh.patterns.machine.settings import Pulse

HUB_NAME: Final = "hub"


class HubPeerMachine(TwoWayMachine):
    """Keeps a session with a hub, across any number of connections.

    The peer sends one HELLO on each new socket, and is connected once the hub answers with WELCOME. Both then resend
    what the other has not confirmed (see ``session.py``). After silence, a failed send, RESET or BYE, the peer starts
    again with a new socket. REFUSE is final. The public ``HubPeer`` calls the methods of ``TwoWayMachine``.
    """

    def __init__(
        self,
        name: bytes,
        pulse: Pulse | None,
        max_frame_bytes: int,
        random_bytes: Callable[[int], bytes],
        limits: QueueLimits = DEFAULT_LIMITS,
    ) -> None:
        super().__init__(pulse, max_frame_bytes, random_bytes, limits)
        self.is_connected = False
        self._name = name
        self._peer_id = b""
        # The session's id is empty until the hub assigns one.
        self._session = HubSession(HUB_NAME, b"")
        self._heard_at = 0.0
        self._refusal: str | None = None

    def start(self, now: float) -> Effects:
        """Begin as a new peer. A forked child must not continue its parent's session."""
        self._peer_id = self._random_bytes(ID_BYTES)
        self._session = HubSession(HUB_NAME, b"")
        self._refusal = None
        return [self._greet(now)]

    def raise_if_refused(self) -> None:
        if self._refusal is not None:
            raise Refused(f"the hub has refused this peer: {self._refusal}")

    def has_unread(self) -> bool:
        return bool(self.inbox) or self._refusal is not None

    def accept(self, name: str, body: Frames, timeout_s: float = 0) -> Frames:
        """Take the user's message. Returns the frames to send now, or none without a connection or without credit."""
        try:
            if self.is_connected:
                return self._session.add(body)
            self.raise_if_refused()
            self._session.add(body)
        except ReceiverFull:
            if not self.may_send(name, timeout_s):
                raise
            self._session.enqueue(body)
        return ()

    def may_send(self, name: str, timeout_s: float = 0) -> bool:
        has_room = self._session.has_credit() or self._may_queue(self._session, timeout_s)
        return has_room or self._refusal is not None

    def describe_full(self, name: str) -> str:
        if self.is_connected:
            return "the hub has not read the earlier ones"
        return "the hub is unreachable, and the queue is full"

    def _session_with(self, name: str) -> HubSession:
        return self._session

    def grant(self, now: float, mark: ReadMark) -> Effects:
        """Give the hub credit for the messages that the user has read, up to ``mark``."""
        mark.session.record_read(mark)
        return [self._status()] if self.is_connected else ()

    def begin_closing(self, now: float) -> Effects:
        self._session.is_closing = True
        return [SendMessage(SOCKET, [PING])] if self.is_connected else ()

    def is_flushed(self) -> bool:
        return not self._session.count_pending() or self._refusal is not None

    def leave(self, now: float) -> Effects:
        reason = self._refusal or f"the peer was closed before the hub confirmed them ({LINGER_ADVICE})"
        self._report_unconfirmed(self._session, reason, is_closing=True)
        self._discard_unread()
        if not self.is_connected:
            # Discard the greeting, or closing would wait for it to be sent.
            return [ReopenSocket(SOCKET)]
        self.is_connected = False
        return [SendMessage(SOCKET, [BYE, self._session.counters()])]

    def receive(self, now: float, socket: str, frames: Frames) -> Effects:
        if not frames or self._refusal is not None:
            return ()
        first = frames[0]
        if self.is_connected:
            self._heard_at = now
            # A small message shares one frame with its command.
            if first[:COMMAND_BYTES] == INLINE:
                frame = first[COMMAND_BYTES:]
                return self._deliver(now, self._session, [frame], len(frame) + MESSAGE_OVERHEAD_BYTES)
        arguments = frames[1:]
        if first == RESET:
            return self._reconnect(now)
        if first == REFUSE and len(arguments) == 1:
            self._refusal = arguments[0].decode(errors="replace")
            self.is_connected = False
            return ()
        if self.is_connected:
            return self._receive_command(now, first, arguments)
        if first == WELCOME and len(arguments) == 2:
            return self._receive_welcome(now, *arguments)
        return self._reject()

    def _receive_command(self, now: float, command: bytes, arguments: Frames) -> Effects:
        if command == DATA and arguments:
            return self._deliver(now, self._session, arguments, sum(map(len, arguments)) + MESSAGE_OVERHEAD_BYTES)
        if command == PING:
            return [self._status()]
        if command not in (STATUS, BYE) or len(arguments) != 1:
            return self._reject()
        are_counters_valid = self._session.confirm(arguments[0])
        if not are_counters_valid:
            return self._reject()
        released = self._session.release()
        if command == BYE:
            return self._reconnect(now)
        return [SendMessage(SOCKET, message) for message in released]

    def _receive_welcome(self, now: float, session_id: bytes, counters: bytes) -> Effects:
        if session_id != self._session.id:
            # The hub has started a new session, so carry the waiting messages over to it.
            earlier = self._session
            self._session = HubSession(HUB_NAME, session_id)
            self._session.adopt(earlier)
        if not self._session.confirm(counters):
            return self._reject()
        self._session.release()
        self.is_connected = True
        self._heard_at = now
        # The PING makes the hub confirm the resent messages at once.
        return [SendMessage(SOCKET, message) for message in (*self._session.unconfirmed, [PING])]

    def unsent(self, now: float, socket: str, frames: Frames) -> Effects:
        """Handle a send that has failed."""
        return self._reconnect(now) if self.is_connected else ()

    def interrupted(self, now: float, damage: Interruption) -> Effects:
        """Resume the session on a new connection, because the counts cannot tell which message is missing."""
        return self._reconnect(now) if self._refusal is None else ()

    def progress(self, now: float, progress: Progress) -> None:
        """Count a large message that is still in transit as a sign of life."""
        self._heard_at = now

    def handle_timeout(self, now: float) -> Effects:
        if self._refusal is not None:
            return ()
        if now >= self._heard_at + self._pulse.silence_s:
            return self._reconnect(now)
        if now < self._heartbeat_at:
            return ()
        self._heartbeat_at = now + self._pulse.heartbeat_s
        # If the greeting was lost with a connection, the hub answers the PING with RESET.
        return [self._status() if self.is_connected else SendMessage(SOCKET, [PING])]

    def next_deadline(self) -> float | None:
        if self._refusal is not None:
            return None
        return min(self._heartbeat_at, self._heard_at + self._pulse.silence_s)

    def _status(self) -> SendMessage:
        return SendMessage(SOCKET, [STATUS, self._session.counters()])

    def _reconnect(self, now: float) -> Effects:
        return [ReopenSocket(SOCKET), self._greet(now)]

    def _greet(self, now: float) -> SendMessage:
        self.is_connected = False
        self._heard_at = now
        self._heartbeat_at = now + self._pulse.heartbeat_s
        hello = HubGreeting(self._peer_id, self._session.id, self._session.counters(), self._frame_limit, self._name)
        return SendMessage(SOCKET, [HELLO, *hello])
