"""The protocol of a pattern as a state machine without I/O, and the effects that it returns.

A *driver* owns the sockets. It tells the machine of each event, such as a message or a timeout, and carries out the
*effects* that the machine returns, such as sending a message.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, Generic, NamedTuple, Self, TypeVar

from msgspec import Struct

from zmesh.errors import InternalError, NetworkError, check
from zmesh.patterns.machine.loss_reporter import LossReporter

# A multipart ZeroMQ message. On a ROUTER socket, the first frame is the peer's routing id.
Frames = Sequence[bytes]

# The messages that the machine has not received yet, each with the name of its socket.
Unread = Iterable[tuple[str, Frames]]

# Call ids start at 1. Items that belong to no waiting call have ``NO_CALL_ID``, and the user gets them from the
# driver's ``next`` method.
NO_CALL_ID: Final = 0

# The type of the values that a machine delivers to its user, such as replies or requests.
Item = TypeVar("Item")


# SendMessage and DeliverItem are created for every message, so they use Struct, which is faster than NamedTuple.
class SendMessage(Struct, frozen=True):
    """An effect that tells the driver to send ``frames`` on the socket named ``socket``."""

    socket: str
    frames: Frames


class ReopenSocket(NamedTuple):
    """Close the socket and open it again, which drops queued messages and messages in transit.

    With ``lingers``, outgoing messages are flushed for up to ``SocketConfig.linger_ms``. With ``unless_connected``, a
    socket with an established connection stays open.
    """

    socket: str
    lingers: bool = False
    unless_connected: bool = False


class DeliverItem(Struct, Generic[Item], frozen=True):
    """An effect that returns ``item`` from the waiting call with this id.

    With ``NO_CALL_ID``, the item is queued for the driver's ``next`` method instead.
    """

    item: Item
    call_id: int = NO_CALL_ID


class ReportError(NamedTuple):
    """An effect that raises ``error`` in the waiting call with this id.

    With ``NO_CALL_ID``, the driver's ``next`` method raises the error instead.
    """

    error: NetworkError
    call_id: int = NO_CALL_ID


Effect = SendMessage | ReopenSocket | DeliverItem[Item] | ReportError


class Interruption(NamedTuple):
    """The state of a driver after an exception has interrupted its work."""

    # These sockets were reopened to discard an unfinished message, so their peers must reconnect.
    reopened: Sequence[str]
    # These delivered items still wait for the driver's ``next`` method.
    unread: Sequence[Any]
    # Other threads still wait for the results of these calls.
    waiting_call_ids: Sequence[int] = ()


class ReceiverFull(Exception):
    """Tells a sender to wait. Users never see this exception."""


class Progress(NamedTuple):
    """Reports how many bytes of a large message in transit have moved since the last report."""

    socket: str
    received_bytes: int
    sent_bytes: int
    # On a ROUTER socket, this is the peer's routing id.
    peer: bytes = b""


class ConnectionHealth(NamedTuple):
    """The state of a client's connection, which tells a busy server from a failed one."""

    is_established: bool
    # A connection was last lost at or before this time.
    ended_at: float
    # If true, the server's host does not acknowledge what the client sends.
    is_unreachable: bool = False
    # If true, the server's host has not acknowledged the latest message yet. It is false where that cannot be read.
    has_unacknowledged: bool = False


# In the blocking API, each socket buffers at most this many incoming bytes while the user's own code runs.
BACKLOG_BYTES: Final = 32 * 1024 * 1024
# A queue that drops messages at some length also drops them at about this size, and so does a proxy's backlog.
MAX_QUEUE_BYTES: Final = 256 * 1024 * 1024


class PatternMachine(Generic[Item]):
    """The protocol of one side of a pattern. Subclasses override the event methods, which do nothing by default.

    A machine refers to its sockets by their names in ``SocketConfigs``. Effects are performed in order.
    """

    # The machine and its driver add every message that a limit or a close drops.
    losses: LossReporter
    # This counts invalid or unexpected messages. If a peer sends only such messages, the driver reports that the peer
    # uses the wrong protocol.
    refused = 0
    # A blocking driver may receive this many small messages in one batch, before it returns an item to the user.
    read_ahead = 1
    # If true, the user wants only the newest messages, so dropping messages from a full buffer logs no warning.
    skips_messages = False
    # If true, ``update_health`` is called for each socket before ``handle_timeout``, and when a connection is lost.
    wants_health = False
    # If true, a blocking driver also runs the machine between the user's calls. Such a machine limits its unread
    # messages itself.
    is_two_way = False
    # If true, the driver reads a socket only while ``is_full`` is false. The user must have set ``zmq.RCVHWM`` to 0.
    applies_backpressure = False
    # If true, the pattern has a file, so a forked child cannot take it over with connections of its own.
    has_file = False
    # The warning about messages that exceed ``backlog_bytes`` gives this advice.
    backlog_advice = "remove the limit with the socket option {zmq.RCVHWM: 0}"

    def __new__(cls, *arguments: object, **keywords: object) -> Self:
        """Create ``losses`` here, so that subclasses need not call a constructor of this class."""
        machine = super().__new__(cls)
        machine.losses = LossReporter()
        return machine

    def start(self, now: float) -> Iterable[Effect[Item]]:
        """Start the protocol. The driver calls this after it has opened the sockets."""
        return ()

    def receive(self, now: float, socket: str, frames: Frames) -> Iterable[Effect[Item]]:
        """Handle a message. The frames are untrusted, and must never cause an exception."""
        return ()

    def meet_peer(self, socket: str, routing_id: bytes | None) -> None:
        """Record the routing id from the handshake of a DEALER's peer. It is None for a peer in this process."""

    def progress(self, now: float, progress: Progress) -> None:
        """Handle a report that a large message is still in transit. Override this to postpone timeouts."""

    def update_health(self, socket: str, health: ConnectionHealth) -> None:
        """Record the current state of a socket's connection."""

    def update_unanswered(self, now: float, routing_id: bytes, unanswered_s: float) -> None:
        """Record for how long a ROUTER's peer has not answered TCP's retransmissions or probes. 0 means that it does.

        The driver calls this periodically if the socket has ``reports_departures``, and only on Linux.
        """

    def count_lost(self, socket: str, messages: int) -> None:
        """Record messages that a PUSH socket has lost with a connection, or that exceeded ``max_backlog_bytes``."""

    def metered_peers(self, socket: str) -> Mapping[bytes, bool] | None:
        """Tell the driver which peers of a ROUTER socket to watch for large messages in transit.

        The result maps routing ids to flags. The driver calls ``progress`` only for peers whose flag is true. Return
        None if this socket's peers never need to be watched.
        """
        return None

    def has_unread(self) -> bool:
        """Whether the machine's own buffers hold data that the user has not read."""
        return False

    def is_full(self, socket: str) -> bool:
        """Whether further messages must wait in this socket's queue, until the user has read some."""
        return False

    def backlog_bytes(self, socket: str) -> float:
        """Return how many incoming bytes the blocking API may buffer for this socket while the user's code runs."""
        return BACKLOG_BYTES

    def max_behind_bytes(self) -> float:
        """Return how many bytes a socket with ``limits_subscriber_queues`` may queue for one subscriber."""
        return BACKLOG_BYTES

    def reloads_when_disconnected(self, topic: bytes) -> bool:
        """Whether a subscription shows that its subscriber recovers what it has missed. Only those are cut off."""
        return True

    def overflowed(self, now: float, socket: str) -> Iterable[Effect[Item]]:
        """Handle the loss of incoming messages, which were dropped because the buffer exceeded ``backlog_bytes``.

        The driver calls this just before it delivers the first message after the gap.
        """
        return ()

    def dropped_from_backlog(self, socket: str, frames: Frames) -> None:
        """Record which message a socket with ``has_workers`` has dropped because of ``backlog_bytes``."""

    def dropped_oversized(self, socket: str, sender: bytes) -> None:
        """Record that an incoming message had too large a frame. ``sender`` is a metered peer's id, or else empty."""

    def unsent(self, now: float, socket: str, frames: Frames) -> Iterable[Effect[Item]]:
        """Handle a message that could not be sent, because the peer has disconnected or its send queue is full."""
        return ()

    def unroutable(self, now: float, socket: str, routing_id: bytes) -> None:
        """Record that a ROUTER socket has no connection with this id. The driver then calls ``unsent``."""

    def interrupted(self, now: float, damage: Interruption) -> Iterable[Effect[Item]]:
        """Recover after an exception, such as Ctrl-C, has ended a method of this machine or the work on its effects.

        An incoming message, some effects or a delivered item may be lost.
        """
        return ()

    def cancel(self, now: float, call_id: int) -> Iterable[Effect[Item]]:
        """Handle the cancellation of a call. The driver's ``next`` has ``NO_CALL_ID``."""
        return ()

    def abandon(self, now: float, item: Item) -> Iterable[Effect[Item]]:
        """Handle a delivered item that will never be finished, because its handler failed or was cancelled."""
        return ()

    def count_unfinished(self, unread: Unread) -> int:
        """Return how many requests or messages closing drops: those in the machine, and those among ``unread``.

        By default, none count. A subscriber that closes wants no more messages, and a client's calls raise an error.
        """
        return 0

    def handle_timeout(self, now: float) -> Iterable[Effect[Item]]:
        """Handle expired deadlines. The driver first calls ``receive`` for the messages that arrived before ``now``."""
        return ()

    def next_deadline(self) -> float | None:
        """Return the time at which the driver must call ``handle_timeout``, or None if no timer is pending."""
        return None


State = TypeVar("State", bound=enum.Enum)
Event = TypeVar("Event", bound=enum.Enum)


class StateTable(Generic[State, Event]):
    """A transition table with rows of (state, event, next state). Any other transition is a bug.

    ``tests/patterns/test_pages.py`` compares each table with its diagram in the documentation.
    """

    def __init__(self, first: State, rows: Iterable[tuple[State, Event, State]]) -> None:
        self.first = first
        self.rows = tuple(rows)
        # The keys are names, because hashing a member of an enum calls a Python function.
        self._next = {(before._name_, event._name_): after for before, event, after in self.rows}
        check(len(self._next) == len(self.rows), "the state table has two transitions for the same state and event")

    def after(self, state: State, event: Event) -> State:
        """Return the state that follows ``state`` on ``event``. Raises ``InternalError`` if no row matches."""
        following = self._next.get((state._name_, event._name_))
        if following is None:
            raise InternalError(f"unexpected event {event} in state {state} (this is a bug in zmesh, please report it)")
        return following

    def diagram(self) -> str:
        """Render the table as a Mermaid state diagram."""

        def name(state: enum.Enum) -> str:
            return str(state.value).replace(" ", "_")

        lines = ["stateDiagram-v2", f"    [*] --> {name(self.first)}"]
        lines += [f"    {name(before)} --> {name(after)}: {event.value}" for before, event, after in self.rows]
        return "\n".join(lines)
