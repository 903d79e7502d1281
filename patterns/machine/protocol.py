"""The protocol of a pattern as a state machine without I/O, and the effects that it returns."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, Generic, NamedTuple, TypeVar

from msgspec import Struct

from zmesh.errors import InternalError, NetworkError, check

Frames = Sequence[bytes]  # a ZeroMQ message; on a ROUTER the first frame is the peer's routing id

Item = TypeVar("Item")  # what a machine delivers to its user


# Every message creates a SendMessage or a DeliverItem, and a Struct is much cheaper to create than a NamedTuple.
class SendMessage(Struct, frozen=True):
    """Send this message on the socket with this name."""

    socket: str
    frames: Frames


class ReopenSocket(NamedTuple):
    """Close the socket and open it again. This drops what is on its way to it, and what is queued in it.

    With ``lingers``, what is queued still has ``SocketConfig.linger_ms`` to leave. With ``unless_connected``, a socket
    whose connection is established stays open.
    """

    socket: str
    lingers: bool = False
    unless_connected: bool = False


class DeliverItem(Struct, Generic[Item], frozen=True):
    """Give this to the user: as the result of the call with this ticket, or with ticket 0 as something that arrived."""

    item: Item
    ticket: int = 0


class ReportError(NamedTuple):
    """Raise this in the call with this ticket, or with ticket 0 in the next call that waits for an item."""

    error: NetworkError
    ticket: int = 0


Effect = SendMessage | ReopenSocket | DeliverItem[Item] | ReportError


class Progress(NamedTuple):
    """A large message is in transit on a socket: so many of its bytes have moved since the last report."""

    socket: str
    received_bytes: int
    sent_bytes: int
    peer: bytes = b""  # on a ROUTER, the routing id


BACKLOG_BYTES: Final = 32 * 1024 * 1024  # per socket, of what arrives between two calls of a blocking driver


class PatternMachine(Generic[Item]):
    """The protocol of one side of a pattern. A subclass overrides what it needs; the rest does nothing.

    Machines know their sockets by the names that the pattern's ``SocketConfig``s have. The order of effects counts.
    """

    refused = 0  # messages that were of no use. A peer that sends only such messages has the wrong protocol.
    read_ahead = 1  # how many small messages a blocking driver may pass to ``receive`` before the user takes an item
    skips_messages = False  # whether the user wants only the newest messages, so that an overflow needs no warning

    def start(self, now: float) -> Iterable[Effect[Item]]:
        """The sockets are open."""
        return ()

    def receive(self, now: float, socket: str, frames: Frames) -> Iterable[Effect[Item]]:
        """A message has arrived. It may come from anybody, so this must not raise, whatever the frames are."""
        return ()

    def progress(self, now: float, progress: Progress) -> None:
        """The link is slow, but it works. Postpone the deadlines that wait for this message, or for one behind it."""

    def metered_peers(self, socket: str) -> Mapping[bytes, bool] | None:
        """For a ROUTER that needs ``progress``: its peers by routing id, and whether it needs that for them now."""
        return None

    def has_unread(self) -> bool:
        """Whether the machine holds more for the user than the items that it has delivered."""
        return False

    def backlog_bytes(self, socket: str) -> float:
        """How much may wait for ``receive`` while the user of a blocking driver is busy elsewhere."""
        return BACKLOG_BYTES

    def overflowed(self, now: float, socket: str) -> Iterable[Effect[Item]]:
        """Messages beyond ``backlog_bytes`` were dropped, between the last one received and the next."""
        return ()

    def unsent(self, now: float, socket: str, frames: Frames) -> Iterable[Effect[Item]]:
        """A message was dropped: the ROUTER's peer has gone, or the queue to it is full."""
        return ()

    def cancel(self, now: float, ticket: int) -> Iterable[Effect[Item]]:
        """Nobody waits for the result of this call any more. Ticket 0 is whoever takes what arrives."""
        return ()

    def abandon(self, now: float, item: Item) -> Iterable[Effect[Item]]:
        """The user has taken this item and does not finish it: his handler has failed, or was cancelled."""
        return ()

    def handle_timeout(self, now: float) -> Iterable[Effect[Item]]:
        """Do what is due. All messages that had arrived by ``now`` have been received before."""
        return ()

    def next_deadline(self) -> float | None:
        """When to call ``handle_timeout``."""
        return None


State = TypeVar("State", bound=enum.Enum)
Event = TypeVar("Event", bound=enum.Enum)


class StateTable(Generic[State, Event]):
    """A machine's states: rows of a state, an event and the next state. An event that is in no row cannot happen.

    The machine goes by it, and ``tests/patterns/test_pages.py`` compares it with the diagram in the documentation.
    """

    def __init__(self, first: State, rows: Iterable[tuple[State, Event, State]]) -> None:
        self.first = first
        self.rows = tuple(rows)
        self._next = {(before, event): after for before, event, after in self.rows}
        check(len(self._next) == len(self.rows), "the state table has two transitions for the same state and event")

    def after(self, state: State, event: Event) -> State:
        """The next state."""
        following = self._next.get((state, event))
        if following is None:
            raise InternalError(f"unexpected event {event} in state {state} (this is a bug in zmesh, please report it)")
        return following

    def diagram(self) -> str:
        """The table as a Mermaid state diagram."""

        def name(state: enum.Enum) -> str:
            return str(state.value).replace(" ", "_")

        lines = ["stateDiagram-v2", f"    [*] --> {name(self.first)}"]
        lines += [f"    {name(before)} --> {name(after)}: {event.value}" for before, event, after in self.rows]
        return "\n".join(lines)
