"""Messages that survive restarts (docs/design/04-durable-messages.md).

``DurableSender`` decides when each message in a sender's journal is sent, and to which node. ``DurableReceiver``
decides which messages in a receiver's journal are handed to handlers. Both hold only numbers, sizes and times: the
journals hold the messages.

Messages that are sent together are processed together, as a **run**: successive numbers of one stream that share one
row in each journal and one place in a Post, and are handed out and deleted as one. Every operation here costs the same
for a run as for a single message.
"""

from __future__ import annotations

import enum
from collections import OrderedDict, deque
from collections.abc import Callable, Container, Iterable, Iterator, KeysView, Mapping, Sequence
from heapq import heapify, heappop, heappush
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec import Struct

from zmesh.base.backoff import Backoff
from zmesh.errors import InternalError, ProtocolViolation, check

if TYPE_CHECKING:
    import random

__all__ = [
    "ENDED",
    "AckStored",
    "DeleteMessages",
    "DeliverSpan",
    "DurableReceiver",
    "DurableSender",
    "ForgetMessages",
    "Gap",
    "MakeDeadLetter",
    "ReceivedSpan",
    "ReceiverEffect",
    "RemovalCause",
    "SendDurableBatch",
    "SenderEffect",
    "SentSpan",
    "SequenceKey",
    "parts_by_attempts",
    "parts_in",
]


class RemovalCause(enum.Enum):
    """Why a message leaves a journal."""

    KEPT = "kept"  # stored in the receiver's journal
    EXPIRED = "expired"
    HANDLED = "handled"
    REFUSED = "refused"  # by the policy of the mesh
    MOVED = "moved"  # the sender has given it to another agent


SPARE: Final = 64  # finished entries allowed in a queue or heap before it is cleaned up


# -- messages and effects of the sender --------------------------------------------------------------------------------


class SentSpan(NamedTuple):
    """Successive messages in their sender's journal. Each stream (agent and priority) numbers its messages from 1."""

    to_agent: int
    priority: int
    first: int
    last: int


class SendDurableBatch(Struct, frozen=True):
    """Post these runs to the node, in order. ``afters`` has for each run the number before it that is still stored."""

    node_id: str
    runs: tuple[SentSpan, ...]
    afters: tuple[int, ...]


class ForgetMessages(Struct, frozen=True):
    """Delete these messages from the journal, and update their receipts. No later effect names them again."""

    runs: tuple[SentSpan, ...]
    cause: RemovalCause  # KEPT or EXPIRED


SenderEffect = SendDurableBatch | ForgetMessages


# -- messages and effects of the receiver ------------------------------------------------------------------------------


class SequenceKey(NamedTuple):
    """Identifies a stream: messages that are delivered in order."""

    journal_id: bytes  # of the sender
    to_agent: int
    priority: int


class ReceivedSpan(NamedTuple):
    """Successive messages in their receiver's journal."""

    stream: SequenceKey
    first: int
    last: int
    row: int = 0  # its row in the journal
    expires_at: float | None = None  # on the machine's clock
    attempts: int = 0  # as read from the journal; a message that has been attempted is a run by itself
    is_shared: bool = False  # its sender keeps it too, and may give it to another agent
    is_suspect: bool = False  # another node was lost while it had these messages


ENDED: Final = -1  # in place of its attempts: the message has ended, although an earlier one of its run has not


def parts_by_attempts(run: ReceivedSpan, attempts: Mapping[int, int]) -> list[ReceivedSpan]:
    """Split a run for ``restore``: each message with attempts is a run by itself. ``attempts`` are by number."""
    parts = []
    first = run.first
    for number in range(run.first, run.last + 1):
        if number in attempts:
            if first < number:
                parts.append(run._replace(first=first, last=number - 1))
            parts.append(run._replace(first=number, last=number, attempts=attempts[number]))
            first = number + 1
    if first <= run.last:
        parts.append(run._replace(first=first))
    return parts


def parts_in(first: int, last: int, ranges: Iterable[tuple[int, int]]) -> Iterator[tuple[int, int, bool]]:
    """Split the numbers from ``first`` to ``last`` at the ranges' borders. True marks a part that is inside a range."""
    for begin, end in ranges:
        if end < first or begin > last:
            continue
        if first < begin:
            yield first, begin - 1, False
        yield max(first, begin), min(last, end), True
        first = end + 1
    if first <= last:
        yield first, last, False


class AckStored(Struct, frozen=True):
    """Tell the sender that all messages of the stream up to ``last`` are stored here."""

    stream: SequenceKey
    last: int


class Gap(Struct, frozen=True):
    """Tell the sender that messages of the stream are missing after ``last``, so that it sends again from there."""

    stream: SequenceKey
    last: int


class DeliverSpan(Struct, frozen=True):
    """Give these messages to their agent's handler, each as soon as the handler has returned from the previous one.

    If the handler waits instead, call ``handled``, and give it no more messages of this run. Attempts are counted in
    the journal.

    With ``must_count_first`` the count must be committed before the handler starts, so that a message that kills its
    process becomes a dead letter in the end. Messages that were never handed out need not wait for that, as long as
    fewer than ``COUNTED_AT_START`` messages of a stream have ended without their deletion being committed: after a
    restart, the next process counts the attempts for that many messages before it hands them out.
    """

    run: ReceivedSpan
    attempt: int  # from 1
    must_count_first: bool


class DeleteMessages(Struct, frozen=True):
    """Delete these messages from the journal, and tell their senders the cause."""

    runs: tuple[ReceivedSpan, ...]
    cause: RemovalCause  # HANDLED, EXPIRED, REFUSED or MOVED


class MakeDeadLetter(Struct, frozen=True):
    """Move this one message to the dead letters, with the error of its last attempt."""

    run: ReceivedSpan
    error: str
    attempts: int


ReceiverEffect = AckStored | Gap | DeliverSpan | DeleteMessages | MakeDeadLetter


# -- the sender --------------------------------------------------------------------------------------------------------

RECORD_BYTES: Final = 64  # overhead of a message beside its payload; so a Post has at most 1024 messages
RUN_BYTES: Final = 16 * 1024  # limit for messages that share a row; a larger message has a row of its own
POST_BYTES: Final = 64 * 1024
WINDOW_BYTES: Final = 1024 * 1024  # sent to one node and not answered; a single larger message may exceed it
TURN_BYTES: Final = POST_BYTES // 8  # a stream's part of a Post while others of its priority wait
SHARE: Final = 8  # every eighth Post begins with a lower priority
ANY_NUMBER: Final = 1 << 62


class OutboxState(enum.Enum):
    """Whether a run waits, has been posted to a node, or has ended."""

    WAITING = "waiting"
    OUT = "out"
    GONE = "gone"


# Looked up once: reading an attribute of an enumeration costs 100 ns in CPython 3.11.
WAITING = OutboxState.WAITING
OUT = OutboxState.OUT
GONE = OutboxState.GONE


class OutboxEntry:
    """A run in the sender's journal."""

    __slots__ = ("cost", "expires_at", "run", "state")

    def __init__(self, run: SentSpan, cost: int, expires_at: float | None) -> None:
        self.run = run
        self.cost = cost
        self.expires_at = expires_at
        self.state = WAITING


class OutboundSequence:
    """The messages to one agent with one priority. Those in ``out`` have lower numbers than those in ``waiting``."""

    __slots__ = (
        "claimable",
        "gone",
        "is_held",
        "newest",
        "node",
        "out",
        "out_count",
        "priority",
        "to_agent",
        "waiting",
        "wants",
    )

    def __init__(self, to_agent: int, priority: int) -> None:
        self.to_agent = to_agent
        self.priority = priority
        self.waiting: deque[OutboxEntry] = deque()
        self.out: deque[OutboxEntry] = deque()
        self.out_count = 0  # messages
        self.gone = 0  # runs in ``waiting`` that have expired and are not removed yet
        self.newest = 0  # the last number given
        self.is_held = False  # its messages get new numbers: nothing is posted, and no answer counts
        self.claimable = 0  # a node may acknowledge messages up to this number: they were posted to some node
        self.node: ReceivingNode | None = None  # the node it was last posted to
        self.wants: ReceivingNode | None = None  # the node to post it to next

    def has_waiting(self) -> bool:
        """Whether a run waits that has not expired. If so, it is now the first in ``waiting``."""
        waiting = self.waiting
        while waiting and waiting[0].state is GONE:
            waiting.popleft()
            self.gone -= 1
        return bool(waiting)

    def drop(self, spare: int) -> None:
        """Count a waiting run as expired. Cleans up the queue when half of it has expired."""
        self.gone += 1
        if self.gone > spare and self.gone * 2 > len(self.waiting):
            self.waiting = deque(entry for entry in self.waiting if entry.state is not GONE)
            self.gone = 0


class ReceivingNode:
    """The runs posted to one node, and the streams with more for it: they take turns, higher priorities first."""

    __slots__ = ("_last_shared", "_posts", "_queues", "_room", "node_id", "out", "out_bytes")

    def __init__(self, node_id: str, room: Mapping[int, int], last_shared: Callable[[int, int], int]) -> None:
        """Both are those of the ``DurableSender``. ``room`` has the limits of messages out, by agent."""
        self._last_shared = last_shared
        self.node_id = node_id
        self._room = room
        self.out: dict[OutboundSequence, None] = {}
        self.out_bytes = 0
        self._queues: dict[int, OrderedDict[OutboundSequence, None]] = {}  # by priority
        self._posts = 0

    def enqueue(self, stream: OutboundSequence) -> None:
        """Note that the stream has messages for this node."""
        queue = self._queues.get(stream.priority)
        if queue is None:
            queue = self._queues[stream.priority] = OrderedDict()
        queue[stream] = None

    def posts(self) -> Iterator[SendDurableBatch]:
        """The Posts that can leave now."""
        while True:
            runs: list[SentSpan] = []
            afters: list[int] = []
            self._fill(runs, afters)
            if not runs:
                return
            self._posts += 1
            yield SendDurableBatch(self.node_id, tuple(runs), tuple(afters))

    def _order(self) -> list[int]:
        """The priorities that have messages, highest first; but every eighth Post begins with a lower one."""
        order = sorted((priority for priority, queue in self._queues.items() if queue), reverse=True)
        if len(order) > 1 and self._posts % SHARE == SHARE - 1:
            lower = order.pop(1 + self._posts // SHARE % (len(order) - 1))
            order.insert(0, lower)
        return order

    def _fill(self, runs: list[SentSpan], afters: list[int]) -> None:
        left = min(POST_BYTES, WINDOW_BYTES - self.out_bytes)
        for priority in self._order():
            queue = self._queues[priority]
            while queue:
                stream = next(iter(queue))
                if stream.wants is not self or not stream.has_waiting() or not self._has_room(stream):
                    del queue[stream]
                    continue
                cost = stream.waiting[0].cost
                if cost > left:
                    # The rest is for the next Post. A run that is larger than a Post gets a Post of its own.
                    if runs or (self.out_bytes and self.out_bytes + cost > WINDOW_BYTES):
                        return
                    left = cost
                turn = left if len(queue) == 1 else max(cost, min(left, TURN_BYTES))
                left -= self._take(stream, turn, runs, afters)
                if stream.waiting and self._has_room(stream):
                    queue.move_to_end(stream)
                else:
                    del queue[stream]
                if left < RECORD_BYTES:
                    return

    def _has_room(self, stream: OutboundSequence) -> bool:
        return stream.out_count < self._room.get(stream.to_agent, ANY_NUMBER)

    def _take(self, stream: OutboundSequence, budget: int, runs: list[SentSpan], afters: list[int]) -> int:
        """Move waiting runs of a stream into the Post, as far as they fit. Returns their size in bytes."""
        waiting = stream.waiting
        out = stream.out
        used = 0
        after = out[-1].run.last if out else self._last_shared(stream.to_agent, stream.priority)
        while waiting:
            entry = waiting[0]
            if entry.state is GONE:
                waiting.popleft()
                stream.gone -= 1
                continue
            if used + entry.cost > budget or not self._has_room(stream):
                break
            used += entry.cost
            stream.out_count += 1 + entry.run.last - entry.run.first
            entry.state = OUT
            out.append(waiting.popleft())
            runs.append(entry.run)
            afters.append(after)
            after = entry.run.last
        stream.node = self
        stream.claimable = max(stream.claimable, after)
        self.out[stream] = None
        self.out_bytes += used
        return used


class DurableSender:
    """The sender's protocol: which messages of the journal to post to which node. Inputs return effects, in order.

    Each stream (receiving agent, priority) is a queue. Its messages are posted to the node that has the agent, and are
    deleted when that node has acknowledged that it stores them. A link loses nothing while it lives. So messages are
    posted again only after the link was lost, or when the node reports a gap.

    A message is posted with ``after``, the number before it in the stream that is still stored. It tells the receiver
    that nothing between is missing. It is determined at the time of posting: a stored value would be wrong once the
    message before has expired. The first message that is still stored has 0.
    """

    def __init__(self, last_shared: Callable[[int, int], int] = lambda _agent, _priority: 0) -> None:
        """``last_shared`` returns the last number of a stream that was acknowledged and is still stored, or 0."""
        self._last_shared = last_shared
        self.unplaced = 0  # answers about streams that were not posted to the answering node
        self.streams: dict[tuple[int, int], OutboundSequence] = {}
        self._of_agent: dict[int, list[OutboundSequence]] = {}
        self._places: dict[int, str] = {}
        self._room: dict[int, int] = {}  # by agent: how many messages of a stream may be out; no entry means no limit
        self._nodes: dict[str, ReceivingNode] = {}
        self.expiries: list[tuple[float, int, OutboxEntry]] = []
        self._serial = 0  # breaks ties in the heap, so that it compares no entries
        self._expiring = 0  # live entries that have an expiry

    # -- inputs --------------------------------------------------------------------------------------------------------

    def restore(
        self,
        now: float,
        runs: Iterable[tuple[SentSpan, int, float | None]],
        newest: Mapping[tuple[int, int], int],
    ) -> tuple[SenderEffect, ...]:
        """Load the journal's contents at the start. ``newest`` has the last number of each stream."""
        effects = self.append(now, runs)
        for key, stream in self.streams.items():
            stream.newest = stream.claimable = max(stream.newest, newest.get(key, 0))
        return effects

    def append(self, now: float, runs: Iterable[tuple[SentSpan, int, float | None]]) -> tuple[SenderEffect, ...]:
        """Add runs committed to the journal, each with the size of its payloads and its expiry. Numbers must ascend."""
        touched: dict[OutboundSequence, None] = {}
        for run, size, expires_at in runs:
            stream = self._stream(run.to_agent, run.priority)
            if run.first <= stream.newest:
                check(False, f"{run} comes after number {stream.newest} of its stream")
            stream.newest = run.last
            entry = OutboxEntry(run, size + RECORD_BYTES * (1 + run.last - run.first), expires_at)
            stream.waiting.append(entry)
            if expires_at is not None:
                self._watch(entry, expires_at)
            touched[stream] = None
        return self.go_on(now, touched)

    def place(self, now: float, agent: int, node_id: str | None) -> tuple[SenderEffect, ...]:
        """Set the node that an agent is on, or None. Messages already out stay out until they are answered or lost."""
        if self._places.get(agent) == node_id:
            return ()
        if node_id is None:
            self._places.pop(agent, None)
        else:
            self._places[agent] = node_id
        return self.go_on(now, self._of_agent.get(agent, ()))

    def limit(self, now: float, agent: int, room: int | None) -> tuple[SenderEffect, ...]:
        """Limit how many messages of each stream to this agent may be out, give or take a run. None: no limit."""
        if room is None:
            self._room.pop(agent, None)
        else:
            self._room[agent] = room
        return self.go_on(now, self._of_agent.get(agent, ()))

    @property
    def agents(self) -> KeysView[int]:
        """The agents with streams here, until ``forget_idle``. The driver reports their nodes with ``place``."""
        return self._of_agent.keys()

    def forget_idle(self) -> None:
        """Forget all agents without messages. A later answer about one of them counts as a stray."""
        for agent, streams in list(self._of_agent.items()):
            if not any(stream.out or stream.has_waiting() for stream in streams):
                del self._of_agent[agent]
                self._places.pop(agent, None)
                for stream in streams:
                    del self.streams[agent, stream.priority]

    def kept(self, now: float, node_id: str, notes: Iterable[tuple[int, int, int]]) -> tuple[SenderEffect, ...]:
        """Process a node's acknowledgement: each stream (agent, priority, last) is committed there up to ``last``.

        Raises ``ProtocolViolation``.
        """
        runs: list[SentSpan] = []
        touched: list[OutboundSequence] = []
        for to_agent, priority, last in notes:
            stream = self._answered(node_id, to_agent, priority, last)
            if stream is not None:
                self._end_acknowledged(stream, last, runs)
                touched.append(stream)
        return (*_forget(runs, RemovalCause.KEPT), *self.go_on(now, touched))

    def gap(self, now: float, node_id: str, to_agent: int, priority: int, last: int) -> tuple[SenderEffect, ...]:
        """Post a stream again after ``last``: the node has it up to there, and misses messages after that.

        Raises ``ProtocolViolation``.
        """
        stream = self._answered(node_id, to_agent, priority, last)
        if stream is None:
            return ()
        runs: list[SentSpan] = []
        self._end_acknowledged(stream, last, runs)
        expired = self._take_back(stream, now)
        return (*_forget(runs, RemovalCause.KEPT), *_forget(expired, RemovalCause.EXPIRED), *self.go_on(now, (stream,)))

    def lost(self, now: float, node_id: str) -> tuple[SenderEffect, ...]:
        """Post again what was out to this node: the session with it has ended, so the messages may not have arrived."""
        node = self._nodes.get(node_id)
        if node is None:
            return ()
        streams = list(node.out)
        expired = list[SentSpan]()
        for stream in streams:
            expired += self._take_back(stream, now)
        return (*_forget(expired, RemovalCause.EXPIRED), *self.go_on(now, streams))

    def put_back(self, now: float, runs: Sequence[tuple[SentSpan, int, float | None]]) -> tuple[SenderEffect, ...]:
        """Post runs of one stream again, before all others: their node has acknowledged them, and then lost them."""
        stream = self._stream(runs[0][0].to_agent, runs[0][0].priority)
        expired = self._take_back(stream, now)
        for run, size, expires_at in reversed(runs):
            entry = OutboxEntry(run, size + RECORD_BYTES * (1 + run.last - run.first), expires_at)
            stream.waiting.appendleft(entry)
            stream.newest = max(stream.newest, run.last)
            stream.claimable = max(stream.claimable, run.last)
            if expires_at is not None:
                self._watch(entry, expires_at)
        return (*_forget(expired, RemovalCause.EXPIRED), *self.go_on(now, (stream,)))

    def hold(self, now: float, to_agent: int, priority: int, *, is_held: bool) -> tuple[SenderEffect, ...]:
        """Stop a stream while its messages get new numbers, or post it again from its beginning."""
        stream = self._stream(to_agent, priority)
        stream.is_held = is_held
        return (*_forget(self._take_back(stream, now), RemovalCause.EXPIRED), *self.go_on(now, (stream,)))

    def runs_of(self, to_agent: int, priority: int) -> Iterator[SentSpan]:
        """The runs of a stream that no node has acknowledged, in order."""
        if (stream := self.streams.get((to_agent, priority))) is not None:
            yield from (entry.run for entry in chain(stream.out, stream.waiting) if entry.state is not GONE)

    def claimable_by(self, node_id: str, to_agent: int, priority: int) -> int | None:
        """The last number that a node can have got of a stream; None if the stream was not last posted to it."""
        stream = self.streams.get((to_agent, priority))
        if stream is None or stream.is_held or stream.node is None or stream.node.node_id != node_id:
            return None
        return stream.claimable

    def withdraw(self, now: float, run: SentSpan) -> tuple[SenderEffect, ...]:
        """Drop a run that is damaged, or was given to another agent. No ``ForgetMessages`` follows."""
        stream = self.streams[run.to_agent, run.priority]
        for queue in (stream.out, stream.waiting):
            entry = next((entry for entry in queue if entry.run == run and entry.state is not GONE), None)
            if entry is None:
                continue
            queue.remove(entry)
            self._end(entry)
            if queue is stream.out and stream.node is not None:
                stream.out_count -= 1 + run.last - run.first
                stream.node.out_bytes -= entry.cost
                if not queue:
                    stream.node.out.pop(stream, None)
        return self.go_on(now, (stream,))

    def handle_timeout(self, now: float) -> tuple[SenderEffect, ...]:
        return self._expire(now)

    def next_deadline(self) -> float | None:
        return self.expiries[0][0] if self.expiries else None

    def is_out(self, to_agent: int, priority: int, number: int) -> bool:
        stream = self.streams.get((to_agent, priority))
        return stream is not None and bool(stream.out) and stream.out[0].run.first <= number <= stream.out[-1].run.last

    def has_left(self, agent: int) -> bool:
        """Whether the agent's node has acknowledged all messages for the agent."""
        return not any(stream.out or stream.has_waiting() for stream in self._of_agent.get(agent, ()))

    def is_fresh(self, run: SentSpan) -> bool:
        """Whether the run was never posted, so that no node can have stored it."""
        stream = self.streams.get((run.to_agent, run.priority))
        return stream is not None and run.first > stream.claimable

    @property
    def waiting(self) -> int:
        """The number of waiting runs."""
        return sum(len(stream.waiting) - stream.gone for stream in self.streams.values())

    def out_bytes(self, node_id: str) -> int:
        """The size of the messages that are out to a node, with ``RECORD_BYTES`` for each."""
        node = self._nodes.get(node_id)
        return node.out_bytes if node is not None else 0

    # -- steps ---------------------------------------------------------------------------------------------------------

    def _stream(self, to_agent: int, priority: int) -> OutboundSequence:
        stream = self.streams.get((to_agent, priority))
        if stream is None:
            stream = self.streams[to_agent, priority] = OutboundSequence(to_agent, priority)
            self._of_agent.setdefault(to_agent, []).append(stream)
        return stream

    def _answered(self, node_id: str, to_agent: int, priority: int, last: int) -> OutboundSequence | None:
        """Find the stream that a node answers about; None if it was not last posted to that node."""
        stream = self.streams.get((to_agent, priority))
        if stream is None or stream.is_held or stream.node is None or stream.node.node_id != node_id:
            self.unplaced += 1
            return None
        if last > stream.claimable:
            raise ProtocolViolation("impossible_kept", f"keeps {last}, posted up to {stream.claimable}")
        return stream

    def _end_acknowledged(self, stream: OutboundSequence, last: int, runs: list[SentSpan]) -> None:
        """End the runs that the node has acknowledged, and append them to ``runs``."""
        out = stream.out
        node = stream.node
        while out and out[0].run.last <= last:
            entry = out.popleft()
            stream.out_count -= 1 + entry.run.last - entry.run.first
            if node is not None:
                node.out_bytes -= entry.cost
            self._end(entry)
            runs.append(entry.run)
        if not out and node is not None:
            node.out.pop(stream, None)
            waiting = stream.waiting  # the answer may arrive after the session was lost
            while waiting and waiting[0].run.last <= last:
                entry = waiting.popleft()
                if entry.state is GONE:
                    stream.gone -= 1
                    continue
                self._end(entry)
                runs.append(entry.run)

    def _take_back(self, stream: OutboundSequence, now: float) -> list[SentSpan]:
        """Let the stream's posted runs wait again. Returns those that have expired meanwhile."""
        expired = []
        node = stream.node
        while stream.out:
            entry = stream.out.pop()
            if node is not None:
                node.out_bytes -= entry.cost
            if entry.expires_at is not None and entry.expires_at <= now:
                self._end(entry)
                expired.append(entry.run)
            else:
                entry.state = WAITING
                stream.waiting.appendleft(entry)
        stream.out_count = 0
        if node is not None:
            node.out.pop(stream, None)
        expired.reverse()
        return expired

    def go_on(self, now: float, streams: Iterable[OutboundSequence]) -> tuple[SenderEffect, ...]:
        """Continue after a change of these streams: drop expired runs, and post as much as possible."""
        effects = list(self._expire(now))
        nodes: dict[ReceivingNode, None] = {}
        for stream in streams:
            if stream.node is not None:
                nodes[stream.node] = None  # there may be room again
            place = None if stream.is_held else self._places.get(stream.to_agent)
            if place is None or (stream.out and stream.node is not None and stream.node.node_id != place):
                stream.wants = None
                continue
            node = self._nodes.get(place)
            if node is None:
                node = self._nodes[place] = ReceivingNode(place, self._room, self._last_shared)
            nodes[node] = None
            stream.wants = node
            if stream.waiting:
                node.enqueue(stream)
        for node in nodes:
            effects += node.posts()
        return tuple(effects)

    # -- expiry --------------------------------------------------------------------------------------------------------

    def _watch(self, entry: OutboxEntry, expires_at: float) -> None:
        self._serial += 1
        self._expiring += 1
        heappush(self.expiries, (expires_at, self._serial, entry))
        if len(self.expiries) > 2 * self._expiring + SPARE:
            self.expiries = [item for item in self.expiries if item[2].state is not GONE]
            heapify(self.expiries)

    def _end(self, entry: OutboxEntry) -> None:
        entry.state = GONE
        if entry.expires_at is not None:
            self._expiring -= 1

    def _expire(self, now: float) -> tuple[SenderEffect, ...]:
        """Drop waiting runs that have expired. A run that is out may be stored already: ``_take_back`` checks it."""
        expiries = self.expiries
        runs = list[SentSpan]()
        while expiries and expiries[0][0] <= now:
            entry = heappop(expiries)[2]
            if entry.state is WAITING:
                self._end(entry)
                self.streams[entry.run.to_agent, entry.run.priority].drop(SPARE)
                runs.append(entry.run)
        return _forget(runs, RemovalCause.EXPIRED)


def _forget(runs: list[SentSpan], cause: RemovalCause) -> tuple[SenderEffect, ...]:
    return (ForgetMessages(tuple(runs), cause),) if runs else ()


# -- the receiver ------------------------------------------------------------------------------------------------------


class PendingSpan:
    """Messages in the receiver's journal that have not ended yet."""

    __slots__ = ("attempts", "is_gone", "is_out", "is_suspect", "may_begin", "run")

    def __init__(self, run: ReceivedSpan, *, may_begin: bool) -> None:
        self.run = run
        self.attempts = run.attempts
        self.may_begin = may_begin  # the first attempt may begin before it is counted in the journal
        self.is_suspect = not may_begin  # it may have killed a process
        self.is_out = False
        self.is_gone = False


class InboundSequence:
    """The receiver's state of one stream."""

    __slots__ = (
        "accepted",
        "agent",
        "cut",
        "gap_at",
        "gone",
        "in_flight",
        "is_gap_reported",
        "key",
        "last",
        "out",
        "queue",
        "retry_at",
        "suspended_until",
        "undone_at",
        "waiting",
    )

    def __init__(self, key: SequenceKey, last: int, agent: ReceivingAgent) -> None:
        self.key = key
        self.agent = agent
        self.queue = agent.queue_of(key.priority)  # the stream is in this queue while its first run may be handed out
        self.last = last  # the last number committed
        self.accepted = last  # the last number judged to be new; equals ``last`` if no commit is running
        self.in_flight: deque[int] = deque()  # the last numbers of runs that are being committed
        self.is_gap_reported = False  # of the present gap; once is enough, as the sender then sends all after it again
        self.gap_at = 0  # the last message that came behind the present gap
        self.undone_at = -1  # ``last`` when a commit failed
        self.waiting: deque[PendingSpan] = deque()
        self.gone = 0  # runs in ``waiting`` that have expired and are not removed yet
        self.out: PendingSpan | None = None  # handed out
        self.retry_at: float | None = None  # the first message is not handed out again before this time
        # the arguments of a ``share`` that must be applied to ``out`` when it comes back
        self.cut: tuple[int, Sequence[tuple[int, int]], Callable[[ReceivedSpan], bool]] | None = None
        # the sender may have given waiting messages to another agent, and is being asked until then
        self.suspended_until: float | None = None

    def head(self) -> PendingSpan | None:
        waiting = self.waiting
        while waiting and waiting[0].is_gone:
            waiting.popleft()
            self.gone -= 1
        return waiting[0] if waiting else None

    def drop(self, held: PendingSpan) -> None:
        """Count a waiting run as expired. Cleans up the queue when half of it has expired."""
        self.gone += 1
        if self.waiting and self.waiting[0] is held:
            self.retry_at = None
        if self.gone > SPARE and self.gone * 2 > len(self.waiting):
            self.waiting = deque(held for held in self.waiting if not held.is_gone)
            self.gone = 0


class ReceivingAgent:
    """How many runs an agent can take at once, and its streams that have messages: higher priorities first."""

    __slots__ = ("_by_priority", "_queues", "in_hand", "slots")

    def __init__(self) -> None:
        self.slots = 0
        self.in_hand = 0
        self._by_priority: dict[int, OrderedDict[InboundSequence, None]] = {}
        self._queues: list[OrderedDict[InboundSequence, None]] = []  # the same queues, highest priority first

    def queue_of(self, priority: int) -> OrderedDict[InboundSequence, None]:
        """The queue in which streams of this priority wait for their turn."""
        queue = self._by_priority.get(priority)
        if queue is None:
            queue = self._by_priority[priority] = OrderedDict()
            self._queues = [self._by_priority[each] for each in sorted(self._by_priority, reverse=True)]
        return queue

    def has_messages(self) -> bool:
        return self.in_hand > 0 or any(stream.head() is not None for queue in self._queues for stream in queue)

    def next(self) -> InboundSequence | None:
        """Take the next stream of the highest priority that has one; None if there is none or the agent is busy."""
        if self.in_hand >= self.slots:
            return None
        for queue in self._queues:
            if queue:
                return queue.popitem(last=False)[0]
        return None


def ended_text(attempts: int, allowed: int) -> str:
    """Explain why a message that was read from the journal gets no further attempt."""
    if attempts > allowed:
        return f"it had {attempts} attempts before this process began, which allows {allowed} (durable_attempts)"
    return f"the process ended during attempt {attempts}"


ATTEMPTS: Final = 10
RETRY: Final = Backoff(0.1, 60.0)  # doubled with each failed attempt; half of the pause is random
UNDO_WAIT_S: Final = 1.0  # after a failed commit, until its messages are requested again: the disk may be full
ALONE_S: Final = 5.0  # how long a last attempt holds up suspects that have no attempt counted: it may take hours
COUNTED_AT_START: Final = 4096  # messages of each stream; more than a process can have handed out without deleting them


class DurableReceiver:
    """The receiver's protocol: which messages are new, which a handler gets next, and which have failed too often.

    Inputs return effects, which must be carried out in order.

    A message is judged on arrival. One that is new counts as known before it is committed, but is acknowledged and
    handed out only after its commit. The driver commits a stream's messages in the order in which they were judged, and
    none after one whose commit has failed: ``stored`` checks that.

    Only the first run of each stream is handed out, until all its messages have succeeded or failed for good. A message
    that has failed becomes a run by itself. So order is kept even when attempts fail, and a stream whose first message
    waits for its next attempt does not delay other streams.

    When a process dies, all messages that it was handling are **suspects**. A suspect has its last attempt while no
    other suspect runs, so that it becomes a dead letter only if it has killed the process itself.
    """

    def __init__(self, random: random.Random, attempts: int = ATTEMPTS) -> None:
        self.duplicates = 0
        self.gaps = 0
        self._random = random
        self._attempts = attempts
        self.streams: dict[SequenceKey, InboundSequence] = {}
        self._agents: dict[int, ReceivingAgent] = {}
        self.timers: list[tuple[float, int, Callable[[float, Any], Iterable[ReceiverEffect]], Any]] = []
        self._touched: dict[ReceivingAgent, None] = {}  # agents that may be able to take a run now
        self._serial = 0
        self._expiring = 0  # live runs that have an expiry
        self._suspects: dict[InboundSequence, bool] = {}  # those handed out, and whether for their last attempt
        self._parked: dict[InboundSequence, None] = {}  # streams that wait for them
        self._alone_until = 0.0

    # -- arriving messages ---------------------------------------------------------------------------------------------

    def restore(
        self, now: float, lasts: Mapping[SequenceKey, int], runs: Iterable[ReceivedSpan]
    ) -> tuple[ReceiverEffect, ...]:
        """Load the journal's contents at the start: the last number of each stream, and the messages in order.

        The last process may have handed out the first messages of each stream without counting the attempt. So their
        next attempt is counted before it begins.
        """
        for key, last in lasts.items():
            self.streams[key] = InboundSequence(key, last, self._agent(key.to_agent))
        effects: list[ReceiverEffect] = []
        before: dict[SequenceKey, int] = {}  # messages of each stream restored so far
        for run in runs:
            stream = self.streams.get(run.stream)
            if stream is None or run.last > stream.last:
                raise InternalError(f"{run} is beyond the last of its stream")
            if run.attempts >= self._attempts and not run.is_shared:  # else another node may have the dead letter
                effects.append(MakeDeadLetter(run, ended_text(run.attempts, self._attempts), run.attempts))
                continue
            if 0 < run.attempts < self._attempts and not stream.waiting:
                self._retry_later(now, stream, run.attempts)
            count = before.get(run.stream, 0)
            before[run.stream] = count + 1 + run.last - run.first
            self._keep(stream, PendingSpan(run, may_begin=count >= COUNTED_AT_START and not run.attempts))
        return self.settle(now, effects)

    def readmit(self, now: float, runs: Iterable[ReceivedSpan]) -> tuple[ReceiverEffect, ...]:
        """Add dead letters that are back in the journal. They come after the messages that their streams have now."""
        for run in runs:
            self._keep(self.streams[run.stream], PendingSpan(run, may_begin=False))
        return self.settle(now, [])

    def upcoming(self, stream: SequenceKey, most: int) -> list[ReceivedSpan]:
        """The next runs of a stream, at most ``most``."""
        return [held.run for held in islice(self.streams[stream].waiting, most) if not held.is_gone]

    def accepted(self, stream: SequenceKey) -> int:
        """The last number of the stream that is stored or being stored."""
        state = self.streams.get(stream)
        return state.accepted if state is not None else 0

    def last(self, stream: SequenceKey) -> int:
        """The last number of the stream that is stored."""
        state = self.streams.get(stream)
        return state.last if state is not None else 0

    def first_new(self, stream: SequenceKey, first: int, last: int, after: int) -> int | None:
        """Return the first new number among these successive messages, or ``last + 1`` if all are duplicates.

        None means that there is a gap before them, so none of them may be stored. After the commit of the new messages,
        the driver must call ``stored``, or ``undo`` if it failed.
        """
        state = self.streams.get(stream)
        judged = state.accepted if state is not None else 0
        if first > judged and after > judged:
            self.gaps += 1
            if state is not None:
                if first <= state.gap_at:  # the sender has begun again, so it has not heard of the gap
                    state.is_gap_reported = False
                state.gap_at = first
            return None
        new = first if first > judged else min(judged, last) + 1
        self.duplicates += new - first
        if new <= last:
            if state is None:
                state = self.streams[stream] = InboundSequence(stream, 0, self._agent(stream.to_agent))
            state.accepted = last
            state.in_flight.append(last)
        if state is not None:
            state.is_gap_reported = False
            state.gap_at = 0
        return new

    def answers(self, judged: Iterable[tuple[SequenceKey, int | None]]) -> tuple[AckStored | Gap, ...]:
        """The answers to a Post, from the results of ``first_new``. Call it after the new messages are committed."""
        kept: dict[SequenceKey, None] = {}
        gaps: dict[SequenceKey, None] = {}
        for key, new in judged:
            (gaps if new is None else kept)[key] = None
        said: list[AckStored | Gap] = [AckStored(key, self.streams[key].last) for key in kept]
        for key in gaps:
            state = self.streams.get(key)
            if state is None:
                said.append(Gap(key, 0))
            elif not state.is_gap_reported:
                said.append(Gap(key, state.last))
                state.is_gap_reported = True
        return tuple(said)

    def stored(self, now: float, runs: Iterable[ReceivedSpan]) -> tuple[ReceiverEffect, ...]:
        """Accept messages that were judged to be new and are now committed."""
        for run in runs:
            state = self.streams[run.stream]
            if not state.in_flight or state.in_flight[0] != run.last:
                check(False, f"{run} was committed, and what was judged before it in its stream was not")
            state.in_flight.popleft()
            state.last = run.last
            self._keep(state, PendingSpan(run, may_begin=not (run.attempts or run.is_suspect)))
        return self.settle(now, [])

    def undo(self, now: float, runs: Iterable[ReceivedSpan]) -> None:
        """Take back messages whose commit has failed. Those judged after them must not be stored either.

        After ``UNDO_WAIT_S``, ``handle_timeout`` asks their senders to send them again.
        """
        for run in runs:
            state = self.streams[run.stream]
            if run.last not in state.in_flight:
                continue  # undone together with an earlier one
            while state.in_flight and state.in_flight[-1] >= run.last:
                state.in_flight.pop()
            state.accepted = state.in_flight[-1] if state.in_flight else state.last
            state.is_gap_reported, state.undone_at = True, state.last
            self._at(now + UNDO_WAIT_S, self.ask_again, state)

    # -- handlers ------------------------------------------------------------------------------------------------------

    def serve(self, now: float, agent: int, slots: int) -> tuple[ReceiverEffect, ...]:
        """Set how many runs the agent takes at once; 0 if it has no handler. Runs handed out before stay with it."""
        found = self._agent(agent)
        found.slots = slots
        self._touched[found] = None
        return self.settle(now, [])

    def handled(
        self,
        now: float,
        run: ReceivedSpan,
        last: int,
        *,
        goes_on: bool = False,
        cause: RemovalCause = RemovalCause.HANDLED,
    ) -> tuple[ReceiverEffect, ...]:
        """End a run's messages up to number ``last``: the handler has returned from them, or ``cause`` says why.

        ``goes_on``: the handler has begun the next message. Otherwise the rest of the run waits for its next turn.
        """
        stream, held = self._delivered(run)
        effects: list[ReceiverEffect] = [DeleteMessages((held.run._replace(last=last),), cause)]
        if last == held.run.last:
            self._end(held)
            self._take_back(stream)
        else:
            held.run = held.run._replace(first=last + 1)
            held.attempts = int(goes_on)
            if not goes_on:
                self._take_back(stream, held)
                if held.run.expires_at is not None and held.run.expires_at <= now:
                    effects += self._expire(now, (stream, held))
        if stream.out is None:
            effects += self._cut_rest(stream)
        return self.settle(now, effects)

    def lost(self, now: float, run: ReceivedSpan) -> tuple[ReceiverEffect, ...]:
        """Drop a run that was to be handed out but is damaged, and no longer in the journal. Its stream continues."""
        stream, held = self._delivered(run)
        self._end(held)
        self._take_back(stream)
        return self.settle(now, [])

    def failed(self, now: float, run: ReceivedSpan, error: str) -> tuple[ReceiverEffect, ...]:
        """Process a handler's error: it was raised at the run's first message that is not ``handled``."""
        stream, held = self._delivered(run)
        first = held.run.first
        last = held.run.last
        expires_at = held.run.expires_at
        if first < last:
            rest = PendingSpan(held.run._replace(first=first + 1), may_begin=True)
            held.run = held.run._replace(last=first)
            stream.waiting.appendleft(rest)
            self._watch(stream, rest)
        effects: list[ReceiverEffect] = []
        if held.attempts >= self._attempts:
            effects.append(MakeDeadLetter(held.run, error, held.attempts))
        elif expires_at is not None and expires_at <= now:
            effects.append(DeleteMessages((held.run,), RemovalCause.EXPIRED))
        if effects:
            self._end(held)
            self._take_back(stream)
        else:
            held.may_begin = held.is_suspect = False
            self._take_back(stream, held)
            self._retry_later(now, stream, held.attempts)
        effects += self._cut_rest(stream)
        return self.settle(now, effects)

    # -- messages that their sender may have given to another agent ----------------------------------------------------

    def suspend(self, now: float, stream: SequenceKey, wait_s: float) -> bool:
        """Hand out no more messages of a stream until ``share`` is called, or ``wait_s`` have passed.

        Returns False if the stream has no messages.
        """
        state = self.streams.get(stream)
        if state is None or (state.head() is None and state.out is None):
            return False
        state.suspended_until = now + wait_s
        self._at(state.suspended_until, self._end_suspension, state)
        return True

    def share(
        self,
        now: float,
        stream: SequenceKey,
        last: int,
        left: Sequence[tuple[int, int]],
        is_shared: Callable[[ReceivedSpan], bool],
    ) -> tuple[ReceiverEffect, ...]:
        """Keep, of the shared messages up to ``last``, only those in the ranges ``left``: other agents handle the rest.

        A message that a handler has already begun is finished here.
        """
        state = self.streams.get(stream)
        if state is None:
            return ()
        effects = self._cut(state, last, left, is_shared)
        if state.out is not None:  # the rest of its run is cut when the handler gives it back
            state.cut = last, left, is_shared
        state.suspended_until = None
        self.wake(state)
        return self.settle(now, effects)

    def waiting_runs(self, stream: SequenceKey) -> Iterator[ReceivedSpan]:
        """The runs of a stream that are not handed out, in order."""
        if (state := self.streams.get(stream)) is not None:
            yield from (held.run for held in state.waiting if not held.is_gone)

    def unended_runs(self, stream: SequenceKey) -> list[ReceivedSpan]:
        """All runs of a stream that have not ended, in order."""
        state = self.streams.get(stream)
        return [*([state.out.run] if state is not None and state.out is not None else []), *self.waiting_runs(stream)]

    def blocked_after(self, now: float, stream: SequenceKey, for_s: float) -> int | None:
        """The number behind which a stream waits for a suspect, or ``for_s`` for its next attempt; else None."""
        state = self.streams.get(stream)
        if state is None or state.out is not None or (head := state.head()) is None:
            return None
        if state in self._parked:
            return head.run.first - 1
        return head.run.last if state.retry_at is not None and state.retry_at >= now + for_s else None

    def shorten(self, run: ReceivedSpan, last: int) -> None:
        """Let the messages after ``last`` of a run that is handed out wait again. Suspend its stream first."""
        stream, held = self._delivered(run)
        if last < held.run.first:
            held.attempts -= 1
            held.may_begin = not (held.attempts or held.is_suspect)
            self._take_back(stream, held)
        elif last < held.run.last:
            rest = PendingSpan(held.run._replace(first=last + 1), may_begin=True)
            held.run = held.run._replace(last=last)
            stream.waiting.appendleft(rest)
            self._watch(stream, rest)

    def give_away(self, now: float, stream: SequenceKey, runs: Container[ReceivedSpan]) -> tuple[ReceiverEffect, ...]:
        """End waiting runs that this node has stored for other agents, and continue their suspended stream."""
        state = self.streams[stream]
        effects = self._cut(state, ANY_NUMBER, (), runs.__contains__)
        state.suspended_until = None
        self.wake(state)
        return self.settle(now, effects)

    def unserved(self) -> list[int]:
        """The agents that are not here, and for which messages wait."""
        return [agent_id for agent_id, agent in self._agents.items() if not agent.slots and agent.has_messages()]

    def is_served(self, agent_id: int) -> bool:
        return agent_id in self._agents and self._agents[agent_id].slots > 0

    def _cut_rest(self, stream: InboundSequence) -> list[ReceiverEffect]:
        """Apply a ``share`` that was called while the stream's run was handed out."""
        cut = stream.cut
        stream.cut = None
        return self._cut(stream, *cut) if cut is not None else []

    def _cut(
        self,
        state: InboundSequence,
        last: int,
        left: Sequence[tuple[int, int]],
        is_shared: Callable[[ReceivedSpan], bool],
    ) -> list[ReceiverEffect]:
        effects: list[ReceiverEffect] = []
        head = state.head()
        waiting = state.waiting
        state.waiting = deque()
        state.gone = 0
        for held in waiting:
            if held.is_gone:
                continue
            if held.run.first > last or not is_shared(held.run):
                state.waiting.append(held)
                continue
            parts = list(parts_in(held.run.first, held.run.last, left))
            if len(parts) == 1 and parts[0][2]:
                state.waiting.append(held)
                continue
            self._end(held)
            for begin, end, is_left in parts:
                part = held.run._replace(first=begin, last=end)
                if is_left:
                    state.waiting.append(PendingSpan(part, may_begin=held.may_begin))
                    self._watch(state, state.waiting[-1])
                else:
                    effects.append(DeleteMessages((part,), RemovalCause.MOVED))
        if head is not None and head.is_gone:
            state.retry_at = None
        return effects

    def last_ended(self, stream: SequenceKey) -> int:
        """The number up to which all stored messages of a stream have ended."""
        state = self.streams.get(stream)
        if state is None:
            return 0
        first = state.out if state.out is not None else state.head()
        return state.last if first is None else min(state.last, first.run.first - 1)

    def _end_suspension(self, now: float, stream: InboundSequence) -> Iterable[ReceiverEffect]:
        if stream.suspended_until is not None and stream.suspended_until <= now:
            stream.suspended_until = None
            self.wake(stream)
        return ()

    # -- time ----------------------------------------------------------------------------------------------------------

    def handle_timeout(self, now: float) -> tuple[ReceiverEffect, ...]:
        """Drop expired messages, start due retries, and request again the messages that could not be stored."""
        return self.settle(now, [])

    def next_deadline(self) -> float | None:
        return self.timers[0][0] if self.timers else None

    def _at(self, when: float, action: Callable[[float, Any], Iterable[ReceiverEffect]], argument: object) -> None:
        self._serial += 1
        heappush(self.timers, (when, self._serial, action, argument))
        if len(self.timers) > 2 * (self._expiring + len(self.streams)) + SPARE:
            self.timers[:] = [timer for timer in self.timers if not _is_over(timer[3])]
            heapify(self.timers)

    def _expire(self, now: float, expired: tuple[InboundSequence, PendingSpan]) -> Iterable[ReceiverEffect]:
        stream, held = expired
        if held.is_gone or held.is_out:
            return ()  # a run that is out is checked when it comes back
        self._end(held)
        stream.drop(held)
        self.wake(stream)
        return (DeleteMessages((held.run,), RemovalCause.EXPIRED),)

    def _retry(self, now: float, stream: InboundSequence) -> Iterable[ReceiverEffect]:
        if stream.retry_at is not None and stream.retry_at <= now:
            stream.retry_at = None
            self.wake(stream)
        return ()

    def ask_again(self, now: float, stream: InboundSequence) -> Iterable[ReceiverEffect]:
        return (Gap(stream.key, stream.last),) if stream.undone_at == stream.last == stream.accepted else ()

    def _retry_later(self, now: float, stream: InboundSequence, attempts: int) -> None:
        stream.retry_at = now + RETRY.pause_s(attempts + 1) * (1.0 + self._random.random()) / 2
        self._at(stream.retry_at, self._retry, stream)

    # -- steps ---------------------------------------------------------------------------------------------------------

    def settle(self, now: float, effects: list[ReceiverEffect]) -> tuple[ReceiverEffect, ...]:
        """Finish an input: run the timers that are due, then hand out messages."""
        timers = self.timers
        while timers and timers[0][0] <= now:
            _, _, action, argument = heappop(timers)
            effects += action(now, argument)
        for agent in self._touched:
            effects += self._deliver(now, agent)
        self._touched.clear()
        return tuple(effects)

    def _deliver(self, now: float, agent: ReceivingAgent) -> Iterator[DeliverSpan | MakeDeadLetter]:
        while (stream := agent.next()) is not None:
            held = stream.head()
            if held is None or not self.can_deliver(stream):
                continue  # ``wake`` is called when that changes
            if held.attempts >= self._attempts:
                self._end(stream.waiting.popleft())
                self.wake(stream)
                yield MakeDeadLetter(held.run, ended_text(held.attempts, self._attempts), held.attempts)
                continue
            if held.is_suspect and not self._admit_suspect(now, stream, held):
                continue
            stream.waiting.popleft()
            stream.out = held
            agent.in_hand += 1
            held.is_out = True
            held.attempts += 1
            # its next attempts are counted from now on
            may_begin = held.may_begin
            held.may_begin = True
            yield DeliverSpan(held.run, held.attempts, must_count_first=not may_begin)

    def _admit_suspect(self, now: float, stream: InboundSequence, held: PendingSpan) -> bool:
        is_last = 0 < held.attempts == self._attempts - 1
        has_last = next(iter(self._suspects.values()), False)  # such a one began alone, so it is the first
        if (is_last and self._suspects) or (has_last and (held.attempts or now < self._alone_until)):
            self._parked[stream] = None
            return False
        self._suspects[stream] = is_last
        if is_last:
            self._alone_until = now + ALONE_S
            self._at(self._alone_until, self._wake_parked, None)
        return True

    def _wake_parked(self, _now: float = 0.0, _: None = None) -> Iterable[ReceiverEffect]:
        parked = self._parked
        self._parked = {}
        for stream in parked:
            self.wake(stream)
        return ()

    def can_deliver(self, stream: InboundSequence) -> bool:
        return stream.out is None and stream.retry_at is None and stream.suspended_until is None

    def _agent(self, agent: int) -> ReceivingAgent:
        found = self._agents.get(agent)
        if found is None:
            found = self._agents[agent] = ReceivingAgent()
        return found

    def wake(self, stream: InboundSequence) -> None:
        """Note that the stream may have a message for its agent."""
        if stream.waiting:
            stream.queue[stream] = None
        self._touched[stream.agent] = None

    def _keep(self, stream: InboundSequence, held: PendingSpan) -> None:
        stream.waiting.append(held)
        self._watch(stream, held)
        self.wake(stream)

    def _watch(self, stream: InboundSequence, held: PendingSpan) -> None:
        if held.run.expires_at is not None:
            self._expiring += 1
            self._at(held.run.expires_at, self._expire, (stream, held))

    def _end(self, held: PendingSpan) -> None:
        held.is_gone = True
        if held.run.expires_at is not None:
            self._expiring -= 1

    def _delivered(self, run: ReceivedSpan) -> tuple[InboundSequence, PendingSpan]:
        """Find the stream of a run that was handed out, and the rest of the run."""
        stream = self.streams.get(run.stream)
        held = stream.out if stream is not None else None
        if stream is None or held is None or held.run.last != run.last:
            raise InternalError(f"{run} has ended, and was not handed out")
        return stream, held

    def _take_back(self, stream: InboundSequence, held: PendingSpan | None = None) -> None:
        """Mark the stream's run as no longer handed out. ``held``: the rest of the run, which waits again."""
        if stream.out is not None:
            stream.out.is_out = False
            stream.out = None
        stream.agent.in_hand -= 1
        if (was_last := self._suspects.pop(stream, None)) is not None and (was_last or not self._suspects):
            self._wake_parked()
        if held is not None:
            stream.waiting.appendleft(held)
        self.wake(stream)


def _is_over(argument: object) -> bool:
    return isinstance(argument, tuple) and argument[1].is_gone
