"""The state machine of a hub, which admits peers, watches their heartbeats and routes messages by name.

There are two kinds of peers. A ``HubPeer`` opens a *session* with HELLO, which gives it flow control and survives a
reconnect (see ``session.py``). A *bare DEALER* is any plain ZeroMQ socket: it joins with its first message, and its
frames pass unchanged.

The heartbeats of a session carry two *counters*: the messages received, and the bytes that the user has read. The first
*confirms* messages, so that their sender can forget them. The second gives the sender credit for more.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Final

from zmesh.errors import PeerLost, UsageError
from zmesh.patterns.hub.events import PeerJoined, PeerLeft, PeerSilent
from zmesh.patterns.hub.session import (
    BARE_HEARTBEAT,
    BYE,
    COMMAND_BYTES,
    DATA,
    HELLO,
    ID_BYTES,
    INLINE,
    MARKER,
    MAX_NAME_BYTES,
    MESSAGE_OVERHEAD_BYTES,
    PING,
    REFUSE,
    RESET,
    STATUS,
    WELCOME,
    ZERO_COUNTERS,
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
    format_names,
)
from zmesh.patterns.machine.callers import name_of_caller
from zmesh.patterns.machine.connections.stalls import MAX_OUTAGE_S
from zmesh.patterns.machine.protocol import Effect, Frames, Interruption, Progress, ReceiverFull, SendMessage
from zmesh.patterns.machine.settings import Pulse, text_of

# Each frame from a bare DEALER counts this much toward the limit on unread data, in addition to its size.
BARE_OVERHEAD_BYTES: Final = 192
# A ROUTER cannot be polled for room in one peer's queue, so the hub retries a full bare DEALER at this interval.
RETRY_S: Final = 0.01
# This much is queued for a peer that is full and silent, instead of making a sender without a timeout wait. That lets
# the sender's loop finish its round, serve the other peers, and read ``PeerSilent``.
MAX_SILENT_QUEUE_BYTES: Final = 16 * 1024 * 1024

NEEDS_AUTHENTICATOR: Final = (
    "a hub with keys gets its peers' names from an IronhouseDoor: create one, and pass its context to the hub as "
    "context="
)


class HubMember:
    """What a hub knows about one peer.

    The user addresses a peer by its name, ``session.name``. ``routing_id`` identifies its current connection.
    ``peer_id`` stays the same across reconnects, which tells a returning peer from a new one with the same name.

    A bare DEALER has no ``peer_id``, and confirms nothing. Its session queues the messages that ZeroMQ has no room for.
    """

    def __init__(self, now: float, session: HubSession, routing_id: bytes, peer_id: bytes | None) -> None:
        self.session = session
        self.routing_id = routing_id
        self.peer_id = peer_id
        self.is_bare = peer_id is None
        # A bare peer is sent heartbeats only once it has sent one, because it would take them for messages.
        self.has_heartbeats = not self.is_bare
        # These frames precede each message to a bare peer. A REQ socket needs an empty one.
        self.envelope: Frames = ()
        self.heard_at = now
        self.is_silent = False
        # Once its connection has closed, the peer is removed at this time, unless it reconnects. Its last messages are
        # still read until then. The value is None while the peer is connected.
        self.leaves_at: float | None = None

    def transmit(self, *messages: Frames) -> list[Effect[None]]:
        """Send these messages, unless the connection is closed."""
        if self.leaves_at is not None:
            return []
        return [SendMessage(SOCKET, (self.routing_id, *message)) for message in messages]

    def welcome(self) -> list[Effect[None]]:
        """Answer HELLO, resend the unconfirmed messages, and ask the peer to confirm them."""
        session = self.session
        session.release()
        return self.transmit([WELCOME, session.id, session.counters()], *session.unconfirmed, [PING])

    def heartbeat(self) -> list[Effect[None]]:
        if not self.has_heartbeats:
            return []
        if self.is_bare:
            return self.transmit([BARE_HEARTBEAT])
        return self.transmit([STATUS, self.session.counters()])


class HubMachine(TwoWayMachine):
    """Tracks the peers of a ROUTER socket.

    Silence is only reported, and discards nothing, because a short outage looks like a power loss. A peer is removed
    when its connection has ended, which the driver reports, at the latest when ZeroMQ cannot route a message.

    With ``bare_heartbeats`` false, a bare peer that has never sent a heartbeat is silent only while its host does not
    answer TCP. With ``hides_envelopes``, the hub removes the empty first frame of a REQ socket's messages, and adds it
    to the replies.

    For example, a peer's cable is pulled. After ``silence_s``, the user gets ``PeerSilent``. When the connection ends,
    ``unroutable`` sets ``leaves_at``. A HELLO before that time resumes the session, and the user gets ``PeerJoined``.
    Otherwise, the user gets ``PeerLeft``.
    """

    def __init__(
        self,
        pulse: Pulse | None,
        max_frame_bytes: int,
        random_bytes: Callable[[int], bytes],
        limits: QueueLimits = DEFAULT_LIMITS,
        *,
        authenticates: bool,
        bare_heartbeats: bool = True,
        hides_envelopes: bool = False,
        fair_queuing: bool = False,
    ) -> None:
        super().__init__(pulse, max_frame_bytes, random_bytes, limits)
        self.inbox.takes_turns = fair_queuing
        self._bare_heartbeats = bare_heartbeats
        self._hides_envelopes = hides_envelopes
        self._authenticates = authenticates
        self._by_name: dict[str, HubMember] = {}
        self._by_routing_id: dict[bytes, HubMember] = {}
        # Each of these bare DEALERs has queued messages, the first of which ZeroMQ has refused.
        self._blocked: dict[HubMember, None] = {}
        # The members are checked with each heartbeat, or earlier if one is due to fall silent or to leave.
        self._check_at = math.inf
        self._retry_at = math.inf

    def start(self, now: float) -> Effects:
        self._heartbeat_at = self._check_at = now + self._pulse.heartbeat_s
        return ()

    # -- the user's calls, most of which ``TwoWayMachine`` documents ---------------------------------------------------

    def present(self) -> list[str]:
        """Return the names of the peers that are not silent. Any thread may call this."""
        return sorted(name for name, member in self._by_name.copy().items() if not member.is_silent)

    def has_all(self, names: Iterable[str]) -> bool:
        return all(name in self._by_name and not self._by_name[name].is_silent for name in names)

    def accept(self, name: str, body: Frames, timeout_s: float = 0) -> Frames:
        """Take the user's message to a peer. Returns the frames to send, or none if it is disconnected or full."""
        if not isinstance(name, str):
            raise UsageError(f"the first argument must be the peer's name as a string, not {type(name).__name__}")
        member = self._by_name.get(name)
        if member is None:
            raise PeerLost(
                f"the peer {name!r} has not joined, or has left. The peers are: {format_names(self._by_name)}"
            )
        if member.is_bare:
            if member.envelope:
                body = (*member.envelope, *body)
            if len(body) == 1 and not body[0] and member.has_heartbeats:
                raise UsageError(
                    f"{name!r} is a bare DEALER, for which an empty message is a heartbeat: send some data"
                )
            if not self.may_send(name, timeout_s):
                raise ReceiverFull
            if member in self._blocked:
                member.session.enqueue(body)
                return ()
            return (member.routing_id, *body)

        # The session keeps the message until it is confirmed, so a disconnected peer gets it after its next HELLO.
        try:
            message = member.session.add(body)
        except ReceiverFull:
            if not self._may_queue_for(member, timeout_s):
                raise
            member.session.enqueue(body)
            return ()
        is_connected = member.leaves_at is None
        return (member.routing_id, *message) if is_connected else ()

    def may_send(self, name: str, timeout_s: float = 0) -> bool:
        member = self._by_name.get(name)
        if member is None:
            return True
        if member.is_bare:
            if member.leaves_at is not None:
                # Within a heartbeat, the peer has either reconnected or left.
                return len(member.session.queued) < self._limits.queued
            return member not in self._blocked or self._may_queue_for(member, timeout_s)
        return member.session.has_credit() or self._may_queue_for(member, timeout_s)

    def _may_queue_for(self, member: HubMember, timeout_s: float) -> bool:
        """Whether to accept a message for a peer that is full."""
        if self._may_queue(member.session, timeout_s):
            return True
        has_room = member.session.queued_bytes(MESSAGE_OVERHEAD_BYTES) < MAX_SILENT_QUEUE_BYTES
        return member.is_silent and timeout_s == math.inf and has_room

    def describe_full(self, name: str) -> str:
        return f"{name!r} has not read the earlier ones"

    def _session_with(self, name: str) -> HubSession | None:
        member = self._by_name.get(name)
        return None if member is None else member.session

    def grant(self, now: float, mark: ReadMark) -> Effects:
        """Give a peer credit for the messages that the user has read, up to ``mark``."""
        mark.session.record_read(mark)
        member = self._by_name.get(mark.session.name)
        return () if member is None or member.is_bare else member.heartbeat()

    def begin_closing(self, now: float) -> Effects:
        effects: list[Effect[None]] = []
        for member in self._by_name.values():
            if not member.is_bare:
                member.session.is_closing = True
                effects += member.transmit([PING])
        return effects

    def is_flushed(self) -> bool:
        return not any(member.session.count_pending() for member in self._by_name.values())

    def leave(self, now: float) -> Effects:
        effects: list[Effect[None]] = []
        for member in list(self._by_name.values()):
            if not member.is_bare:
                effects += member.transmit([BYE, member.session.counters()])
            self._remove(member, f"the hub was closed ({LINGER_ADVICE})", is_closing=True)
        self._discard_unread()
        return effects

    # -- messages from peers -------------------------------------------------------------------------------------------

    def receive(self, now: float, socket: str, frames: Frames) -> Effects:
        if len(frames) < 2:
            return self._reject()
        member = self._by_routing_id.get(frames[0])
        if member is None:
            return self._receive_first(now, frames)
        session = member.session
        # ``name_of_caller`` returns the name of the key that the sender has authenticated with. If this routing id now
        # belongs to another key, the message is from a new connection.
        if self._authenticates and name_of_caller(frames[0]) != session.name:
            self._remove(member, "its connection has ended")
            return self._receive_first(now, frames)
        member.heard_at = now
        if member.is_silent:
            self._revive(member)
        if member.is_bare:
            return self._receive_bare(now, member, frames[1:])
        first = frames[1]
        # An INLINE command has the user's only frame appended to it, whereas DATA is followed by separate frames.
        if first[:COMMAND_BYTES] == INLINE:
            frame = first[COMMAND_BYTES:]
            return self._deliver(now, session, [frame], len(frame) + MESSAGE_OVERHEAD_BYTES)
        return self._receive_command(now, member, first, frames[2:])

    def _receive_bare(self, now: float, member: HubMember, body: Frames) -> Effects:
        # The peer may have reconnected with the same routing id. If it has not, the next heartbeat fails again.
        member.leaves_at = None
        if len(body) == 1 and body[0] == BARE_HEARTBEAT:
            member.has_heartbeats = True
            return ()
        if self._hides_envelopes:
            # No codec begins a message with an empty frame.
            member.envelope = () if body[0] else body[:1]
            body = body[len(member.envelope) :]
        return self._deliver(now, member.session, body, sum(map(len, body)) + BARE_OVERHEAD_BYTES * len(body))

    def _receive_command(self, now: float, member: HubMember, command: bytes, arguments: Frames) -> Effects:
        if command == DATA and arguments:
            return self._deliver(now, member.session, arguments, sum(map(len, arguments)) + MESSAGE_OVERHEAD_BYTES)
        if command == PING:
            return member.heartbeat()
        if command not in (STATUS, BYE) or len(arguments) != 1:
            return self._reject()
        are_counters_valid = member.session.confirm(arguments[0])
        if not are_counters_valid:
            return self._reject()
        if command == BYE:
            self._remove(member, "it was closed")
            return ()
        return member.transmit(*member.session.release())

    # -- joining and leaving -------------------------------------------------------------------------------------------

    def _receive_first(self, now: float, frames: Frames) -> Effects:
        """Handle a message from a connection that belongs to no peer."""
        routing_id, first, *arguments = frames
        key_name = name_of_caller(routing_id)
        # A routing id that ZeroMQ has generated consists of a zero byte and four more bytes.
        is_generated = len(routing_id) == 5 and routing_id[0] == 0
        if self._authenticates and key_name is None:
            return self.drop(now, routing_id.hex(), NEEDS_AUTHENTICATOR)
        if key_name is not None and not is_generated:
            # After a disconnect, any other key could claim this routing id, and receive the peer's messages.
            return self.drop(now, key_name, "a DEALER with a key is named by that key: do not set its routing id")
        if first == HELLO and len(arguments) == len(HubGreeting._fields):
            return self._receive_hello(now, routing_id, HubGreeting(*arguments))
        if first.startswith(MARKER):
            # A ``HubPeer`` is continuing its session on a new connection, so it must send HELLO again.
            return [SendMessage(SOCKET, [routing_id, RESET])]
        # Any other message comes from a bare DEALER, which joins now.
        name = key_name or _name_in(routing_id)
        newcomer = HubMember(now, HubSession(name, session_id=b""), routing_id, peer_id=None)
        return [*self._admit(newcomer), *self.receive(now, SOCKET, frames)]

    def _receive_hello(self, now: float, routing_id: bytes, hello: HubGreeting) -> Effects:
        """Check a greeting, and start or resume its session."""
        claimed = _name_in(hello.name)
        name = name_of_caller(routing_id) or claimed
        if not name or len(hello.name) > MAX_NAME_BYTES or len(hello.peer_id) != ID_BYTES:
            return self._reject()
        if claimed and claimed != name:
            return [_refusal(routing_id, f"its key has the name {name!r}, not {claimed!r}: use that name, or omit it")]
        if hello.frame_limit != self._frame_limit:
            return [_refusal(routing_id, f"pass max_frame_bytes={self._frame_limit.decode()}, as the hub does")]

        member = self._by_name.get(name)
        if member is not None and member.peer_id == hello.peer_id:
            return self._resume(now, member, routing_id, hello)
        newcomer = HubMember(now, HubSession(name, self._random_bytes(ID_BYTES)), routing_id, hello.peer_id)
        return [*self._admit(newcomer), *newcomer.welcome()]

    def _resume(self, now: float, member: HubMember, routing_id: bytes, hello: HubGreeting) -> Effects:
        """Move a session to a new connection, unless the greeting is outdated."""
        # A peer that has missed its WELCOME still has the counters of an earlier session.
        counters = hello.counters if hello.session_id == member.session.id else ZERO_COUNTERS
        are_counters_valid = member.session.confirm(counters)
        if not are_counters_valid:
            return self._reject()
        self._by_routing_id.pop(member.routing_id, None)
        self._by_routing_id[routing_id] = member
        member.routing_id = routing_id
        member.heard_at = now
        member.leaves_at = None
        if member.is_silent:
            self._revive(member)
        return member.welcome()

    def _admit(self, member: HubMember) -> Effects:
        """Add a peer. It replaces one with the same name, whose connection may have outlived a power loss."""
        name = member.session.name
        effects = []
        previous = self._by_name.get(name)
        if previous is not None:
            self._remove(previous, "a new peer has its name")
            if not previous.is_bare:
                effects.append(_refusal(previous.routing_id, f"a newer peer is named {name!r}: use unique names"))
        self._by_name[name] = self._by_routing_id[member.routing_id] = member
        self.inbox.append(name, PeerJoined(name))
        return effects

    def _mark_silent(self, member: HubMember) -> None:
        member.is_silent = True
        self.inbox.append(member.session.name, PeerSilent(member.session.name))

    def _revive(self, member: HubMember) -> None:
        member.is_silent = False
        self.inbox.append(member.session.name, PeerJoined(member.session.name))

    def _remove(self, member: HubMember, reason: str, *, is_closing: bool = False) -> None:
        session = member.session
        del self._by_name[session.name]
        self._by_routing_id.pop(member.routing_id, None)
        self._blocked.pop(member, None)
        self._report_unconfirmed(session, reason, is_closing=is_closing)
        self.inbox.append(session.name, PeerLeft(session.name, session.count_pending()))

    # -- the driver's reports about connections ------------------------------------------------------------------------

    def unroutable(self, now: float, socket: str, routing_id: bytes) -> None:
        """Schedule the removal of a peer whose connection has closed. It may reconnect until then."""
        member = self._by_routing_id.get(routing_id)
        if member is None or member.leaves_at is not None:
            return
        if member.is_bare:
            member.leaves_at = now + self._pulse.heartbeat_s
        elif member.is_silent:
            # In an outage, the old connection can end long before a new one succeeds.
            member.leaves_at = max(now + self._pulse.silence_s, member.heard_at + MAX_OUTAGE_S)
        else:
            member.leaves_at = now + self._pulse.silence_s

    def unsent(self, now: float, socket: str, frames: Frames) -> Effects:
        """Handle a message that ZeroMQ has refused, because the peer is disconnected or its queue is full."""
        routing_id, *body = frames
        member = self._by_routing_id.get(routing_id)
        if member is None:
            return ()
        if not member.is_bare:
            # A connection must have no gap, so the session can continue only on a new one.
            self.unroutable(now, socket, routing_id)
        elif body != [BARE_HEARTBEAT] or not member.has_heartbeats:
            member.session.enqueue(body, is_next=True)
            self._blocked[member] = None
            self._retry_at = min(self._retry_at, now + RETRY_S)
        return ()

    def interrupted(self, now: float, damage: Interruption) -> Effects:
        """Make all sessions resume on new connections, because the counts cannot tell which message is missing."""
        effects: list[Effect[None]] = []
        for member in self._by_name.values():
            self._by_routing_id[member.routing_id] = member
            if not member.is_bare:
                effects += member.transmit([RESET])
                self.unroutable(now, SOCKET, member.routing_id)
        # Until its HELLO, a peer's messages are not counted, so it sends them again.
        self._by_routing_id = {member.routing_id: member for member in self._by_name.values() if member.is_bare}
        return effects

    def update_unanswered(self, now: float, routing_id: bytes, unanswered_s: float) -> None:
        """Use TCP's acknowledgements to detect the silence of a peer that sends no heartbeats."""
        member = self._by_routing_id.get(routing_id)
        if member is None or self._expects_messages_from(member) or member.leaves_at is not None:
            return
        # The peer's last message may be newer than the measurement.
        is_silent = min(unanswered_s, now - member.heard_at) >= self._pulse.silence_s
        if is_silent and not member.is_silent:
            self._mark_silent(member)
        elif member.is_silent and not unanswered_s:
            self._revive(member)

    def _expects_messages_from(self, member: HubMember) -> bool:
        """Whether the peer is silent when it sends nothing."""
        return member.has_heartbeats or self._bare_heartbeats

    def metered_peers(self, socket: str) -> dict[bytes, bool]:
        """Ask the driver to call ``progress`` for any peer that has a large message in transit."""
        return dict.fromkeys(self._by_routing_id, True)

    def progress(self, now: float, progress: Progress) -> None:
        """Count a large message that is still in transit as a sign of life."""
        member = self._by_routing_id.get(progress.peer)
        if member is not None:
            member.heard_at = now

    # -- timers --------------------------------------------------------------------------------------------------------

    def handle_timeout(self, now: float) -> Iterable[Effect[None]]:
        effects: list[Effect[None]] = []
        is_heartbeat_due = now >= self._heartbeat_at
        if is_heartbeat_due:
            self._heartbeat_at = now + self._pulse.heartbeat_s
        if now >= self._check_at:
            self._check_members(now)
        if is_heartbeat_due:
            for member in self._by_name.values():
                effects += member.heartbeat()
        if now >= self._retry_at:
            return chain(self._retry_blocked(now), effects)
        return effects

    def _check_members(self, now: float) -> None:
        """Report the peers that have fallen silent, and remove those that have not reconnected in time."""
        self._check_at = self._heartbeat_at
        for member in list(self._by_name.values()):
            if member.leaves_at is not None:
                if now < member.leaves_at:
                    self._check_at = min(self._check_at, member.leaves_at)
                else:
                    self._remove(member, "its connection has ended")
            elif self._expects_messages_from(member) and not member.is_silent:
                silent_at = member.heard_at + self._pulse.silence_s
                if now < silent_at:
                    self._check_at = min(self._check_at, silent_at)
                else:
                    self._mark_silent(member)

    def _retry_blocked(self, now: float) -> Iterator[SendMessage]:
        """Send each bare DEALER's queued messages, until ZeroMQ refuses one.

        The driver returns a refused message to the queue through ``unsent``, before it takes the next effect.
        """
        self._retry_at = now + RETRY_S
        for member in list(self._blocked):
            session = member.session
            while session.queued:
                count = len(session.queued)
                yield SendMessage(SOCKET, (member.routing_id, *session.dequeue()))
                is_refused = len(session.queued) == count
                if is_refused:
                    break
            if not session.queued:
                del self._blocked[member]
        if not self._blocked:
            self._retry_at = math.inf

    def next_deadline(self) -> float:
        return min(self._check_at, self._retry_at)


def _name_in(frame: bytes) -> str:
    """Return the frame as a string if it is printable, and otherwise in hexadecimal."""
    try:
        return text_of("name", frame)
    except UsageError:
        return frame.hex()


def _refusal(routing_id: bytes, reason: str) -> SendMessage:
    return SendMessage(SOCKET, [routing_id, REFUSE, reason.encode()])
