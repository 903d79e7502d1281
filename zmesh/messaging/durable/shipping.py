"""Carries durable messages over the links: ``DurableBatchQueues`` the Posts, ``DurableBatchAcks`` the answers to them."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import islice, repeat
from typing import Final

from msgspec.structs import astuple

from zmesh.base.limits import INLINE_BYTES
from zmesh.errors import NetworkError, PeerLost
from zmesh.messaging.context import NodeContext
from zmesh.messaging.outbox import Outbox, Route
from zmesh.messaging.protocol.durable import AckStored, Gap, ReceivedSpan, SendDurableBatch, SentSpan, SequenceKey
from zmesh.messaging.protocol.frames import (
    MAX_DURABLE_BATCH,
    MAX_ERROR_CHARS,
    DurableBatch,
    DurableBatchAck,
    DurableOutcome,
    Kind,
    SequencePosition,
    SequenceSpan,
    encode_durable,
)

TELLING_S: Final = 1.0  # for a sender to hear of an attempt, before a handler begins that may kill this process
OUTCOMES_S: Final = 0.002  # for more outcomes to share a note, while further messages wait for the same handler

Payloads = dict[SentSpan, list[bytes]]


# -- Posts on their way over the links ---------------------------------------------------------------------------------


class _PostQueue:
    """The Posts for one node that have not left yet."""

    def __init__(self) -> None:
        self.waiting: deque[SendDurableBatch] = deque()
        self.unsent: tuple[Route, bytes] | None = None  # the one before them, which is encoded already
        self.link: Outbox | None = None  # the one that the last Post was sent over
        self.times_forgotten = 0  # of that link, at that time
        self.is_busy = False

    @property
    def is_lost(self) -> bool:
        """Whether either side has given up the session of the last Post, so that no answer may come."""
        link = self.link
        return link is not None and (link.closed is not None or link.times_forgotten != self.times_forgotten)


class DurableBatchQueues:
    """Sends Posts to each node in order, and detects when the connection that carried them is lost."""

    def __init__(
        self,
        runtime: NodeContext,
        link_to: Callable[[str], Outbox],
        deliver_here: Callable[[DurableBatch], None],
        in_memory: Callable[[SendDurableBatch], Payloads | None],
        read: Callable[[Iterable[SentSpan], Iterable[SentSpan]], Awaitable[Payloads]],
        make: Callable[[SendDurableBatch, Payloads], DurableBatch | None],
        connection_lost: Callable[[str], None],
    ) -> None:
        """``read`` gets the runs of a Post whose payloads are not all ``in_memory``, and those of the next ones.

        ``connection_lost`` gets the node: Posts that were sent to it, and not answered, must be sent again.
        """
        self._runtime = runtime
        self._link_to = link_to
        self._deliver_here = deliver_here
        self._in_memory = in_memory
        self._read = read
        self._make = make
        self._connection_lost = connection_lost
        self._queues: dict[str, _PostQueue] = {}

    def add(self, post: SendDurableBatch) -> None:
        """Send a Post, after the earlier ones."""
        queue = self._queues.get(post.node_id) or self._queues.setdefault(post.node_id, _PostQueue())
        queue.waiting.append(post)
        if not queue.is_busy:
            queue.is_busy = True
            self._runtime.loop.call_soon(self._begin, post.node_id, queue)

    def review(self) -> None:
        """Find the connections that are over."""
        for node_id, queue in list(self._queues.items()):
            if queue.is_lost:
                self._lost(node_id, queue)

    def _lost(self, node_id: str, queue: _PostQueue) -> None:
        queue.link = queue.unsent = None
        queue.waiting.clear()
        self._connection_lost(node_id)

    def _begin(self, node_id: str, queue: _PostQueue) -> None:
        """Send the Posts that need not wait for the journal or the link. A task, which costs more, sends the others."""
        unsent = None
        try:
            while queue.waiting and unsent is None and (payloads := self._in_memory(queue.waiting[0])) is not None:
                unsent = self._send_next(node_id, queue, payloads)
        finally:
            queue.unsent, queue.is_busy = unsent, bool(queue.waiting or unsent)
            if queue.is_busy:
                self._runtime.tasks.supervise("posting durable messages", partial(self._send_queue, node_id, queue))

    async def _send_queue(self, node_id: str, queue: _PostQueue) -> None:
        while queue.waiting or queue.unsent:
            if queue.unsent is not None:
                (route, payload) = queue.unsent
                queue.unsent = None
                await self._send_slowly(node_id, queue, route, payload)
                continue
            wanted = queue.waiting[0]
            payloads = await self._read(
                wanted.runs, (run for post in islice(queue.waiting, 1, None) for run in post.runs)
            )
            if queue.waiting and queue.waiting[0] is wanted:  # else the connection was lost meanwhile
                queue.unsent = self._send_next(node_id, queue, payloads)
        queue.is_busy = False

    def _send_next(self, node_id: str, queue: _PostQueue, payloads: Payloads) -> tuple[Route, bytes] | None:
        """Send the first Post. If it is large, or the link has no room, return it with its route instead."""
        post = self._make(queue.waiting.popleft(), payloads)
        if post is None:
            return None
        if node_id == self._runtime.node_id:
            self._deliver_here(post)
            return None
        link = self._link_to(node_id)
        if queue.is_lost or (queue.link is not None and queue.link is not link):
            self._lost(node_id, queue)  # all that left over the old link is sent again, this Post too
            return None
        queue.link = link
        queue.times_forgotten = link.times_forgotten
        route = Route(link, Kind.DURABLE_BATCH, 0, 0, 0, 0, 0)
        payload = encode_durable(post)
        if len(payload) > INLINE_BYTES or link.budget <= 0 or link.closed is not None:
            return route, payload
        link.append(route, payload)
        if not queue.waiting:
            link.flush_soonest()
        return None

    async def _send_slowly(self, node_id: str, queue: _PostQueue, route: Route, payload: bytes) -> None:
        link = route.outbox
        try:
            if len(payload) > INLINE_BYTES:
                await link.send_large(route, payload)
            else:
                await link.wait_for_room(len(payload))
                link.append(route, payload)
        except PeerLost:
            if queue.link is link:
                self._lost(node_id, queue)


# -- answers to senders ------------------------------------------------------------------------------------------------


class DurableBatchAcks:
    """Tells senders which messages are kept, missing or handled, with one note to each in a turn of the loop.

    A note that is lost with its connection is repeated when its Post arrives again.
    """

    def __init__(
        self, runtime: NodeContext, link_to: Callable[[str], Outbox], note_here: Callable[[DurableBatchAck], None]
    ) -> None:
        """``note_here`` gets the notes to this node itself."""
        self._runtime = runtime
        self._link_to = link_to
        self._note_here = note_here
        self.senders: dict[bytes, str] = {}  # by journal: the node that has used it last
        self._open: dict[bytes, DurableBatchAck] = {}
        self._ended: dict[SequenceKey, int] = {}
        self._is_scheduled = False  # for the next turn of the loop

    def kept(self, effect: AckStored) -> None:
        key = effect.stream
        self._note(key.journal_id).acked.append(SequencePosition(key.to_agent, key.priority, effect.last))

    def gap(self, effect: Gap) -> None:
        key = effect.stream
        self._note(key.journal_id).gaps.append(SequencePosition(key.to_agent, key.priority, effect.last))

    def ended(self, stream: SequenceKey, last: int) -> None:
        """Report that all messages of the stream up to ``last`` have ended."""
        self._note(stream.journal_id)
        self._ended[stream] = last

    def had(self, stream: SequenceKey, last: int) -> None:
        self._note(stream.journal_id).duplicates.append(SequencePosition(stream.to_agent, stream.priority, last))

    def released(self, stream: SequenceKey, last: int) -> None:
        self._note(stream.journal_id).released.append(SequencePosition(stream.to_agent, stream.priority, last))

    def taken(self, stream: SequenceKey, epoch: int, first: int, last: int) -> None:
        self._note(stream.journal_id).conflicts.append(
            SequenceSpan(stream.to_agent, stream.priority, epoch, first, last)
        )

    def gone(self, stream: SequenceKey, epoch: int, first: int, last: int) -> None:
        self._note(stream.journal_id).gone.append(SequenceSpan(stream.to_agent, stream.priority, epoch, first, last))

    def tried(self, stream: SequenceKey, epoch: int, first: int, last: int, attempts: int) -> None:
        span = SequenceSpan(stream.to_agent, stream.priority, epoch, first, last, attempts)
        self._note(stream.journal_id).attempts.append(span)

    def handled(self, run: ReceivedSpan, outcome: str, error: str, epoch: int, *, may_wait: bool) -> None:
        """Report the outcome of messages."""
        key = run.stream
        handled = self._note(run.stream.journal_id, may_wait=may_wait).handled
        numbers = range(run.first, run.last + 1)
        rest = map(repeat, (outcome, error[:MAX_ERROR_CHARS], epoch))
        handled += map(DurableOutcome, repeat(key.to_agent), repeat(key.priority), numbers, *rest)

    async def heard_by(self, node_id: str) -> None:
        """Wait until a node has the notes of earlier turns of the loop, for at most ``TELLING_S``."""
        if node_id != self._runtime.node_id:
            link = self._link_to(node_id)
            with suppress(TimeoutError, NetworkError):
                async with asyncio.timeout(TELLING_S):
                    await link.acknowledged(link.next_record - 1)

    def _note(self, journal_id: bytes, *, may_wait: bool = False) -> DurableBatchAck:
        if may_wait and not self._open:
            self._runtime.loop.call_later(OUTCOMES_S, self._send_all)
        elif not may_wait and not self._is_scheduled:
            self._is_scheduled = True
            self._runtime.loop.call_soon(self._send_all)
        note = self._open.get(journal_id)
        if note is None:
            note = self._open[journal_id] = DurableBatchAck(journal_id)
        return note

    def hurry(self) -> None:
        """Send the notes that may wait in the next turn of the loop."""
        for journal_id in self._open:
            self._note(journal_id)

    def send_open(self) -> None:
        """Do not wait for the end of this turn of the loop, unless a note is for this node itself."""
        if self._runtime.node_id not in map(self.senders.get, self._open):
            self._send_all()

    def _send_all(self) -> None:
        notes = self._open
        self._open = {}
        self._is_scheduled = False
        ended = self._ended
        self._ended = {}
        for stream, last in ended.items():
            notes[stream.journal_id].ended.append(SequencePosition(stream.to_agent, stream.priority, last))
        for note in notes.values():
            node_id = self.senders.get(note.journal_id)
            if node_id is not None:
                self.send(node_id, note)

    def send(self, node_id: str, note: DurableBatchAck) -> None:
        """Send a note now."""
        if node_id == self._runtime.node_id:
            self._note_here(note)
            return
        link = self._link_to(node_id)
        route = Route(link, Kind.DURABLE_ACK, 0, 0, 0, 0, 0)
        for part in _parts(note):
            payload = encode_durable(part)
            if len(payload) > INLINE_BYTES:
                self._runtime.tasks.spawn(_send_large(route, payload))
            elif link.closed is None:
                link.append(route, payload)  # even without credit: it is small, and makes room at the sender
        if note.acked:
            link.flush_soonest()  # else it would wait for the handlers of its messages


async def _send_large(route: Route, payload: bytes) -> None:
    try:
        await route.outbox.send_large(route, payload)
    except PeerLost:
        return  # the Post is sent again, and answered again


def _parts(note: DurableBatchAck) -> list[DurableBatchAck]:
    """The note, in several parts if it would exceed ``MAX_DURABLE_BATCH``."""
    journal_id, *lists = astuple(note)
    most = max(map(len, lists))
    if most <= MAX_DURABLE_BATCH:
        return [note]
    return [
        DurableBatchAck(journal_id, *(each[at : at + MAX_DURABLE_BATCH] for each in lists))
        for at in range(0, most, MAX_DURABLE_BATCH)
    ]
