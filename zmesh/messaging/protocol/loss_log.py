"""A bounded log of the messages that were not delivered or not handled: which, why and when.

An entry describes one message, or consecutive messages of a session that were lost for the same cause. A session is
identified by the *prefix* of its message ids: each id is that prefix, followed by the message's number in hexadecimal.
Old entries are evicted, but the counts per cause include all losses.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Sequence
from heapq import merge
from itertools import chain, islice
from operator import attrgetter
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from zmesh.base.bounded import BoundedTable
from zmesh.base.public import exported_from

# A full log takes about 5 MiB.
MAX_ENTRIES: Final = 10_000
# The log remembers for this many sessions which of their entries were evicted.
MAX_SESSIONS: Final = 1_000
# A message is *superseded* when a newer one replaces it for a ``newest=True`` subscriber. That happens all the time, so
# only this many such entries are listed. More would hide the other losses.
MAX_SUPERSEDED_LISTED: Final = 20
# A detail is cut to this many characters, because a handler's error may be of any length.
MAX_DETAIL: Final = 500


@exported_from("zmesh")
class LossCause(enum.StrEnum):
    """Why a message was not delivered, or not handled."""

    PEER_LOST = "peer_lost"
    """The receiving node was lost or restarted before it acknowledged the message."""
    UNKNOWN_AGENT = "unknown_agent"
    """The receiving node is running, but does not have the agent."""
    EXPIRED = "expired"
    """The message's TTL expired."""
    CANCELLED = "cancelled"
    """The request was cancelled, or its requester was lost, before the handler began."""
    AGENT_CLOSED = "agent_closed"
    """The message was waiting in the mailbox of an agent that was closed."""
    OVERFLOW = "overflow"
    """The agent's mailbox was full."""
    HANDLER_ERROR = "handler_error"
    """The handler raised an exception. A durable message is retried first."""
    DEAD_LETTER = "dead_letter"
    """The handler of a durable message failed too often, and the message is kept as a dead letter."""
    DAMAGED = "damaged"
    """A durable message was corrupted on disk."""
    TOPIC_GAP = "topic_gap"
    """The message was published while this node lagged too far behind."""
    LAGGING_SUBSCRIBER = "lagging_subscriber"
    """This node published the message while a subscriber lagged too far behind."""
    REFUSED = "refused"
    """The access policy does not allow the message, or another node owns its sender's id."""
    SUPERSEDED = "superseded"
    """A newer message replaced the message, for a subscriber with ``newest=True``."""
    TOO_LARGE = "too_large"
    """A published message was larger than a node's settings allow."""


# What a user can do about each cause. The warnings in the log and ``AgentNetwork.why`` show it.
ADVICE: Final[dict[str, str]] = {
    LossCause.PEER_LOST: (
        "the message may have been handled: resend it if the handler is idempotent, or send with durable=True"
    ),
    LossCause.UNKNOWN_AGENT: "check 'zmesh agents'; with durable=True, a message waits until its agent is running",
    LossCause.EXPIRED: (
        "use a longer TTL, or find out what delayed the message. Note that ttl is in milliseconds, and ttl_s in seconds"
    ),
    LossCause.AGENT_CLOSED: "drain a node before you stop it, or send with durable=True",
    LossCause.OVERFLOW: "the agent cannot keep up with its messages: raise its mailbox_limit, or use Overflow.BLOCK",
    LossCause.HANDLER_ERROR: "the handler raised an exception: see the traceback in its node's log",
    LossCause.DEAD_LETTER: (
        "the handler failed on every attempt: 'zmesh dead-letters list' shows the error, and "
        "'zmesh dead-letters replay N' retries the message. On another machine, add --everywhere --node NAME"
    ),
    LossCause.DAMAGED: "the stored message is corrupt: check the disk",
    LossCause.TOPIC_GAP: (
        "the subscriber was too slow, was disconnected for too long, or was denied access to the group by the policy. "
        "If it needs every event, give it overflow=Overflow.BLOCK, or a queue= of its own and durable events"
    ),
    LossCause.LAGGING_SUBSCRIBER: "the subscriber was too slow, or disconnected for too long",
    LossCause.SUPERSEDED: (
        "this is expected for a subscriber with join_group(newest=True), which skips superseded messages; other "
        "subscribers were not affected"
    ),
    LossCause.TOO_LARGE: "give all nodes the same max_message_bytes",
    LossCause.REFUSED: "'zmesh audit search' lists the refusals of each machine",
}


@exported_from("zmesh")
class Loss(Struct, frozen=True):
    """``count`` lost messages, from ``message_id`` on. Nodes and agents are None if unknown or if there is none.

    ``when_ms`` is this node's wall clock, in milliseconds since the epoch.
    """

    cause: LossCause
    """Why the messages were lost."""
    when_ms: int
    """When the messages were lost, in ms since the epoch by this node's clock."""
    message_id: str
    """The id of the first lost message."""
    count: int
    """How many successive messages were lost in the same way."""
    from_node: str | None
    """The sender's node, or None if it is unknown."""
    to_node: str | None
    """The receiver's node, or None if it is unknown."""
    from_agent: int | None
    """The sending agent, or None if it is unknown."""
    to_agent: int | None
    """The receiving agent, or None for a broadcast."""
    detail: str
    """An explanatory sentence, or "" if there is none."""


class _Entry(Struct):
    loss: Loss
    prefix: str
    first: int
    # ``find`` looks the entry up by these ids.
    ids: tuple[str, ...]


class _SessionLosses(Struct):
    """A summary of one session's entries. It exists while the log has any of them."""

    entry_count: int = 0
    end: int = 0  # All their messages are numbered below this.


class LossLog:
    """The last ``limit`` losses, and the number of all losses by cause.

    An entry beyond the limit evicts the oldest one. For the session of the evicted entry, the log keeps the number
    below which entries may be missing. So it can distinguish a message that was not lost from one whose entry is gone.
    Superseded messages are kept in a separate queue with the same limit, so that they do not evict other entries.
    """

    def __init__(self, limit: int = MAX_ENTRIES) -> None:
        self._limit = limit
        self._entries: deque[_Entry] = deque()
        self._by_id: dict[str, _Entry] = {}
        # Maps a session to its entries of more than one message.
        self._ranges: dict[str, deque[_Entry]] = {}
        # Maps a session to the number below which its entries may have been evicted.
        self._evicted_below: BoundedTable[str, int] = BoundedTable(MAX_SESSIONS)
        self._superseded: deque[_Entry] = deque(maxlen=limit)
        self._sessions: dict[str, _SessionLosses] = {}
        self.counts: dict[LossCause, int] = dict.fromkeys(LossCause, 0)

    def add(self, loss: Loss, prefix: str, first: int, ids: Sequence[str] = ()) -> None:
        """Record a loss: the messages from number ``first`` of the session ``prefix``, also found by ``ids``."""
        self.counts[loss.cause] += loss.count
        if loss.cause is LossCause.SUPERSEDED:
            self._add_superseded(_Entry(loss, prefix, first, ()))
            return
        # A single message is indexed by its id. A range of messages is found by a search of its session's ranges.
        keys = tuple(name for name in ids if name)
        if loss.count == 1:
            keys = (f"{prefix}{first:x}", *keys)
        entry = _Entry(loss, prefix, first, keys)
        self._entries.append(entry)
        for key in keys:
            self._by_id[key] = entry
        if loss.count > 1:
            self._ranges.setdefault(prefix, deque()).append(entry)

        session = self._sessions.get(prefix)
        if session is None:
            session = self._sessions[prefix] = _SessionLosses()
        session.entry_count += 1
        session.end = max(session.end, first + loss.count)
        if len(self._entries) > self._limit:
            self._evict_oldest()

    def _add_superseded(self, new: _Entry) -> None:
        """Record superseded messages. If they directly follow those of a recent, similar entry, extend that entry."""
        for entry in islice(reversed(self._superseded), MAX_SUPERSEDED_LISTED):
            old = entry.loss
            loss = new.loss
            is_alike = (old.to_node, old.to_agent, old.from_agent) == (loss.to_node, loss.to_agent, loss.from_agent)
            if is_alike and entry.first + old.count == new.first and entry.prefix == new.prefix:
                entry.loss = replace(old, count=old.count + loss.count, when_ms=loss.when_ms)
                return
        self._superseded.append(new)

    def losses(self) -> list[Loss]:
        """The recorded losses, oldest first; of superseded messages, only the latest."""
        superseded = [entry.loss for entry in islice(reversed(self._superseded), MAX_SUPERSEDED_LISTED)]
        when = attrgetter("when_ms")
        return list(merge((entry.loss for entry in self._entries), sorted(superseded, key=when), key=when))

    def find(self, prefix: str, number: int, given_id: str = "", *, is_published: bool = False) -> Loss | None:
        """Find a message's loss by its session and number, or by the id its user gave it. None if none is recorded."""
        entry = self._by_id.get(f"{prefix}{number:x}") if prefix else None
        if entry is None and given_id:
            entry = self._by_id.get(given_id)
        if entry is not None:
            return entry.loss
        # Only published messages can be superseded, so the search of that queue is skipped for all others.
        superseded = self._superseded if is_published else ()
        for entry in chain(self._ranges.get(prefix, ()), superseded):
            if entry.prefix == prefix and entry.first <= number < entry.first + entry.loss.count:
                return entry.loss
        return None

    def is_clear_from(self, prefix: str, number: int) -> bool:
        """Whether it is sure that no message of the session was lost from this number on."""
        session = self._sessions.get(prefix)
        end = 0 if session is None else session.end
        return number >= end and not self.may_have_forgotten(prefix, number)

    def may_have_forgotten(self, prefix: str, number: int) -> bool:
        """Whether the log may have evicted an entry for this message."""
        return number < self._evicted_below.get(prefix, 0)

    def _evict_oldest(self) -> None:
        entry = self._entries.popleft()
        session = self._sessions[entry.prefix]
        session.entry_count -= 1
        if not session.entry_count:
            del self._sessions[entry.prefix]
        for key in entry.ids:
            if self._by_id.get(key) is entry:
                del self._by_id[key]
        if entry.loss.count > 1:
            ranges = self._ranges[entry.prefix]
            # The ranges are in the same order as the entries, so this one is the first.
            ranges.popleft()
            if not ranges:
                del self._ranges[entry.prefix]
        # Reinserting the session moves it to the end, so the first one has gone longest without an eviction.
        evicted_end = max(self._evicted_below.pop(entry.prefix, 0), entry.first + entry.loss.count)
        self._evicted_below.put(entry.prefix, evicted_end)


def shortened(detail: str) -> str:
    return detail if len(detail) <= MAX_DETAIL else detail[: MAX_DETAIL - 3] + "..."
