"""Durable messages at their sender: numbered, committed to the journal, and then given to the ``Shipper``.

The path of a message is ``DurableOutbox.submit``, ``_store`` at the end of the tick, ``_committed`` after the fsync,
and then ``shipping.py``. The receiver's answers come back through ``DurableOutbox.receive_ack``.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Final

import msgspec

from zmesh.base.incidents import IncidentKind
from zmesh.base.model import MessageState, message_sources
from zmesh.base.process.loop import wait_for_callback
from zmesh.base.process.timers import earliest
from zmesh.base.sqlite.journal import Done
from zmesh.errors import JournalError, NetworkError, ProtocolViolation, UsageError
from zmesh.messaging.durable.acks import DurableBatchAcks
from zmesh.messaging.durable.groups.backlogs import PAGE_ROWS, QueueBacklog, QueueBacklogs
from zmesh.messaging.durable.locator import HELD, AgentLocator, address_of, is_in_backlog, is_queue
from zmesh.messaging.durable.receipts import STORED, OnSpanOutcome, SpanProgress
from zmesh.messaging.durable.sender_epochs import UNKNOWN
from zmesh.messaging.durable.shipping import Shipper
from zmesh.messaging.durable.spans import RETRY_S, OutboxSpans, expiry_of, read_payloads, sent_span
from zmesh.messaging.durable.tables import MAX_NUMBER, MessageJournal, OutboxTable, StoredSpan
from zmesh.messaging.durable.work_queue import MAX_QUEUE_SPAN, MOVED_AT_ONCE, Reassignment, WorkQueue
from zmesh.messaging.links.receipts import Receipt
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.durable import RECORD_BYTES, SPAN_BYTES, OutboxKey, SentSpan
from zmesh.messaging.protocol.frames import (
    SEALED,
    DurableBatch,
    DurableBatchAck,
    DurableOutcome,
    ForwardedBatch,
    GroupState,
)
from zmesh.messaging.protocol.work_queue import Reachability
from zmesh.messaging.runtime import NodeRuntime
from zmesh.messaging.validation import EventId, SendOptions

ARRIVAL_S: Final = 2.0  # how long a hand-over waits for the acks of messages that were sent directly
MAX_CONFLICT: Final = MAX_NUMBER - (1 << 40)  # A conflict at a higher number would leave a sequence too few numbers.
# New events wait at most this long for a short backlog to be assigned. A busy publisher's backlog would otherwise never
# end, and each event would be written twice.
CATCH_UP_S: Final = 0.05


def new_producer_id() -> int:
    """48 random bits, with which the ids of this process's messages begin."""
    _, new_id = message_sources.get()
    return int(new_id()[-12:], 16) or 1


class SubmittedSpan:
    """Messages that will share a row, and the futures of their receipts, until the row is committed."""

    __slots__ = ("futures", "is_adopted", "on_outcome", "options", "part", "prefix", "replaces", "room", "stored")

    def __init__(
        self, stored: StoredSpan, options: SendOptions | None = None, replaces: SentSpan | None = None
    ) -> None:
        self.stored = stored
        self.options = options  # Further messages with these options may be added.
        self.replaces = replaces  # For reassigned work items, this is their span at the previous agent.
        # This is the part of the replaced span that is being reassigned.
        self.part = None if replaces is None else replaces._replace(first=stored.first, last=stored.last)
        self.futures: list[asyncio.Future[Receipt]] = []
        self.room = SPAN_BYTES
        self.prefix = ""  # the common prefix of the messages' ids
        self.is_adopted = False
        self.on_outcome: OnSpanOutcome | None = None


class DurableOutbox:
    """The durable messages that this node has promised to send.

    This is a transactional outbox with group commit. Messages that are submitted in one tick of the event loop are
    numbered and committed together, and only then do their senders get receipts. From there on the ``Shipper`` sends
    them, also after a restart, until the receiving node has committed them too.

    Everything that adds rows to the outbox goes through this class: new messages, replayed dead letters, and work items
    that the ``WorkQueue`` has decided to reassign. Used on the loop's thread.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        journal: MessageJournal,
        acks: DurableBatchAcks,
        limit_bytes: int,
        *,
        locator: AgentLocator,
        takeover_s: float,
        link_to: Callable[[str], Outbox],
        loopback: Callable[[DurableBatch], None],
    ) -> None:
        """Reads the journal, which blocks.

        ``takeover_s`` is how long a silent node keeps the work that it has stored. ``loopback`` takes the place of a
        link for the batches to this node itself.
        """
        self._runtime = runtime
        self._locator = locator
        self._limit_bytes = limit_bytes
        self._journal_id = journal.journal_id
        self._producer_id = new_producer_id()
        self.table = OutboxTable(journal, runtime.wall_ms())
        self._spans = OutboxSpans(runtime.loop, self.table)
        self._shipper = Shipper(runtime, self._spans, locator, self._producer_id, link_to, loopback)
        self.machine = self._shipper.machine
        self._backlog = self._shipper.backlog
        self._receipts = self.receipts = self._shipper.receipts
        self.acks = acks
        # On an ephemeral machine, this is offered each new span, and returns whether it will store the span elsewhere.
        self.divert: Callable[[SubmittedSpan], bool] | None = None
        self._removal = asyncio.Lock()  # While it is held, no work is assigned.
        self._work = WorkQueue(runtime, self._spans, self._shipper, locator, acks, takeover_s)
        self._renumberer = Renumberer(runtime, self._spans, self._shipper, self._producer_id)
        self._submitted: list[SubmittedSpan] = []  # the spans that were submitted in this tick
        self._open: dict[OutboxKey, SubmittedSpan] = {}  # each sequence's last span in ``_submitted``
        self._extendable: dict[int, SubmittedSpan] = {}  # by agent: the span that ``append`` may extend
        self._published_ms = 0  # the timestamp of the publications in ``_submitted``
        self._ack_arrived = asyncio.Event()
        self.backlogs = QueueBacklogs(self._spans, self._shipper, locator)
        self._is_closed = False
        self._is_assigning = False  # whether ``_assign`` runs
        self._is_assignment_due = False
        self._has_mesh_changed = False  # since ``_assign`` has last looked at all backlogs
        self._restored = []
        for stored in self.table.scan_now():
            self._spans.held_bytes += stored.payload_bytes
            if is_in_backlog(stored):
                self.backlogs.add(stored)
            else:
                self._restored.append(stored)

    def start(self) -> None:
        """Begin to send the messages that an earlier process has left in the journal."""
        now = self._runtime.clock()
        wall_ms = self._runtime.wall_ms()
        spans = []
        for stored in self._restored:
            span = self._shipper.add(stored)
            spans.append((span, stored.payload_bytes, expiry_of(stored, now, wall_ms)))
        self._restored = []
        self._shipper.apply(self.machine.restore(now, spans, self.table.last_numbers))
        self.mesh_changed()

    async def drain_and_transfer(self) -> None:
        """Before this node leaves, wait until every reachable queue member has acknowledged its waiting work."""
        self._backlog.is_draining = True
        self._assign_soon()
        while self._is_assigning or any(
            not (self._is_away(agent_id) or self.machine.is_all_acked(agent_id))
            for agent_id, _, target in self._backlog.spans
            if is_queue(target)
        ):
            self._ack_arrived.clear()
            await self._ack_arrived.wait()

    def close(self, error: NetworkError) -> None:
        """End the receipts, because the node leaves. Its next process sends what is in the journal."""
        self._is_closed = True
        self._receipts.close(error)

    def flush(self) -> None:
        """Submit all waiting deletions, because the journal will be closed."""
        self._spans.flush()

    # -- storing -------------------------------------------------------------------------------------------------------

    def submit(
        self, from_agent: int, to_agent: int, payload: bytes, options: SendOptions, target: str, group: str = ""
    ) -> asyncio.Future[Receipt]:
        """Store a message. The future is done once it is on the disk. Raises ``JournalError``.

        ``target`` is a result of ``encode_target``, or "" for a message to this agent alone. ``group`` is where the
        message was published.
        """
        size = len(payload)
        tracing = self._runtime.tracing
        trace = tracing.event_headers(options.classes) if options.classes or tracing.is_on else None
        priority = int(options.priority)
        spans = self._spans
        if spans.held_bytes + size > self._limit_bytes:
            self.check_room(size)
        spans.held_bytes += size
        span = self._open.get((to_agent, priority))
        if (
            span is None
            or span.room < size
            or span.options != options
            or span.stored.target != target
            or trace is not None  # a traced message has a span of its own
            or span.stored.trace is not None
            or span.stored.group != group
            or (group and target and len(span.futures) >= MAX_QUEUE_SPAN)
            or (options.is_sealed and span.stored.senders[0] != from_agent)  # the sender's id is needed to decrypt
        ):
            wall_ms = self._runtime.wall_ms()
            expires_ms = wall_ms + options.ttl_ms if options.ttl_ms else 0
            if group:
                # All copies of a publication get one timestamp, by which a subscriber's successor recognizes repeats.
                wall_ms = self._published_ms = self._published_ms or wall_ms
            stored = StoredSpan(
                to_agent,
                priority,
                first=0,
                last=0,
                senders=[],
                message_type=options.message_type + (SEALED if options.is_sealed else 0),
                message_id="",
                timestamp_ms=wall_ms,
                expires_ms=expires_ms,
                payloads=[],
                payload_bytes=0,
                target=target,
                group=group,
                trace=trace,
                encoding=options.encoding,
            )
            if (given := options.event_id) is not None:
                # Another member of a queue may get the event when it is sent again, so the id names the queue.
                receiver = address_of(target) if target and to_agent != HELD else to_agent
                stored.message_id = f"{given.producer_id:012x}:{receiver:x}:{priority}:{given.number:x}"
            span = self._open[to_agent, priority] = SubmittedSpan(stored, options)
            self._submit(span)
            if target or group or trace is not None or options.is_sealed:
                self._extendable.pop(to_agent, None)
            else:
                self._extendable[to_agent] = span
        if (given := options.event_id) is not None:  # The ids within a span are consecutive.
            span.options = msgspec.structs.replace(options, event_id=EventId(given.producer_id, given.number + 1))
        if target:
            self._backlog.reserve(to_agent, 1)
        span.room -= size + RECORD_BYTES
        span.stored.senders.append(from_agent)
        span.stored.payloads.append(payload)  # type: ignore[union-attr]  # a span has its payloads until it is stored
        future: asyncio.Future[Receipt] = self._runtime.loop.create_future()
        span.futures.append(future)
        return future

    def append(
        self, from_agent: int, to: object, payload: object, options: SendOptions
    ) -> asyncio.Future[Receipt] | None:
        """Add an untraced message to the last span for its agent. Returns None if the message needs ``submit``.

        This fast path takes an unchecked destination and payload, and saves seven calls per message.
        """
        if type(to) is not int or type(payload) is not bytes or to not in self._extendable:
            return None
        span = self._extendable[to]
        size = len(payload)
        held_bytes = self._spans.held_bytes + size
        if size > span.room or held_bytes > self._limit_bytes or span.options != options:
            return None
        self._spans.held_bytes = held_bytes
        span.room -= size + RECORD_BYTES
        span.stored.senders.append(from_agent)
        span.stored.payloads.append(payload)  # type: ignore[union-attr]  # as in ``submit``
        future: asyncio.Future[Receipt] = self._runtime.loop.create_future()
        span.futures.append(future)
        return future

    def check_room(self, size: int) -> None:
        """Raises ``JournalError`` if the limit leaves no room for ``size`` more bytes."""
        if self.held_bytes + size > self._limit_bytes:
            raise JournalError(
                f"the durable outbox is full ({self.held_bytes} bytes undelivered, durable_limit_bytes is "
                f"{self._limit_bytes}): start the receiving agents, give messages a TTL, or raise the limit"
            )

    def has_spare_room(self, size: int, share: int) -> bool:
        """Whether the outbox, with ``size`` more bytes, stays below the fraction 1 / ``share`` of its limit."""
        return (self.held_bytes + size) * share <= self._limit_bytes

    def resend_dead_letter(self, letter: StoredSpan, to_agent: int, target: str) -> asyncio.Future[Receipt]:
        """Store a dead letter for another agent, as a message from the agent that has failed. It keeps its id."""
        return self._submit_whole(resent_span(letter, to_agent, self._runtime.wall_ms(), target))

    def send_unsent(self, letter: StoredSpan) -> asyncio.Future[Receipt]:
        """Store a dead letter of ``InboxTable.dead_letter_unsent`` for the agent that it was meant for."""
        return self._submit_whole(unsent_span(letter))

    def take_over(self, received: StoredSpan, to_agent: int) -> asyncio.Future[Receipt]:
        """Store work items from this node's inbox for another agent, on behalf of their sender. They keep their ids."""
        stored = msgspec.structs.replace(
            received, to_agent=to_agent, origin=received.sender_node, from_node="", is_reassignable=False
        )
        return self._submit_whole(stored)

    def adopt(
        self, span: StoredSpan, *, has_receipts: bool = False, on_outcome: OnSpanOutcome | None = None
    ) -> asyncio.Future[Receipt]:
        """Store messages that were numbered earlier, or elsewhere (``forwarding/``). They keep their ids."""
        stored = msgspec.structs.replace(span, from_node="", is_reassignable=False)
        if is_queue(stored.target) and stored.to_agent != HELD:
            members = self._locator.allowed(stored, self._locator.workers(stored))
            stored.to_agent = min(members, key=self.work_of, default=address_of(stored.target))
        submitted = SubmittedSpan(stored, SendOptions())
        submitted.is_adopted = True
        submitted.on_outcome = on_outcome
        submitted.part = sent_span(span) if has_receipts else None
        return self._submit_whole(stored, submitted)

    def _submit_whole(self, stored: StoredSpan, submitted: SubmittedSpan | None = None) -> asyncio.Future[Receipt]:
        future = self._submit_complete(submitted or SubmittedSpan(stored))
        if stored.target:
            self._backlog.reserve(stored.to_agent, len(stored.senders))
        return future

    def _submit_complete(self, span: SubmittedSpan) -> asyncio.Future[Receipt]:
        """Submit a span to which no messages are added. It has one future for all of them."""
        self._spans.held_bytes += span.stored.payload_bytes
        span.futures.append(self._runtime.loop.create_future())
        self._submit(span)
        return span.futures[0]

    def _submit(self, span: SubmittedSpan) -> None:
        if not self._submitted:
            self._runtime.loop.call_soon(self._store)
        self._submitted.append(span)

    def _store(self, *, may_wait: bool = True) -> None:
        """Number what was submitted in this tick, and commit it in one transaction."""
        if not self._submitted:
            return
        if self._renumberer.is_running:  # nothing else may get numbers meanwhile
            self._renumberer.call_when_done(partial(self._store, may_wait=False))
            return
        submitted = self._submitted
        events = [each.stored for each in submitted if each.options and is_queue(each.stored.target)]
        if may_wait and any(map(self.backlogs.is_catching_up, events)):
            self._runtime.loop.call_later(CATCH_UP_S, partial(self._store, may_wait=False))
            return
        self._submitted = []
        self._open.clear()
        self._extendable.clear()
        self._published_ms = 0
        if (divert := self.divert) is not None:
            submitted = [each for each in submitted if each.is_adopted or each.replaces or not divert(each)]
        if submitted:
            self._commit(submitted)

    def _commit(self, submitted: list[SubmittedSpan]) -> None:
        events = [each.stored for each in submitted if each.options and is_queue(each.stored.target)]
        for stored in events:
            self._backlog.unreserve(stored.to_agent, len(stored.senders))
        for stored in events:
            if stored.to_agent != HELD and self.backlogs.must_wait(stored):
                stored.to_agent = address_of(stored.target)
            self._backlog.reserve(stored.to_agent, len(stored.senders))
        for span in submitted:
            span.prefix = self._number(span.stored)
        try:
            self.table.append([span.stored for span in submitted], lambda _, error: self._committed(submitted, error))
        except JournalError as error:  # the node has left meanwhile, or there were too many sequences
            self._committed(submitted, error)

    def _number(self, stored: StoredSpan) -> str:
        """Give messages the next numbers of their sequence, and ids if they have none. Returns new ids' prefix."""
        payloads = stored.payloads or []
        sequence = stored.to_agent, stored.priority
        stored.first = self.table.last_numbers[sequence] + 1
        stored.last = stored.first + len(payloads) - 1
        self.table.last_numbers[sequence] = stored.last
        stored.payload_bytes = sum(map(len, payloads))
        stored.producer_id = self._producer_id
        stored.oldest = self._shipper.oldest(*sequence) or stored.first
        if stored.target:
            stored.node = self._locator.home_of(stored.to_agent) or ""
        if self._locator.lacks_producer_ids(stored.to_agent):
            source = self._journal_id[:6].hex()  # Earlier versions look up a message by this prefix.
        else:
            source = f"{self._producer_id:012x}"
        prefix = f"{source}:{stored.to_agent:x}:{stored.priority}:"
        stored.message_id = stored.message_id or f"{prefix}{stored.first:x}"
        return prefix

    def _committed(self, submitted: list[SubmittedSpan], error: Exception | None) -> None:
        """Ship the spans of a transaction, and wake their senders."""
        work = [each for each in submitted if each.stored.target]
        for each in work:
            if each.replaces is None:  # For reassigned spans, ``WorkQueue.end_reassignment`` does this.
                self._backlog.unreserve(each.stored.to_agent, len(each.stored.senders))
        if error is not None:
            self._fail(submitted, error)
            return
        now = self._runtime.clock()
        new, accepted = self._track(submitted, now)
        self._shipper.locate_new(span.to_agent for span, _, _ in new)
        self._shipper.apply(self.machine.append(now, new), sends_now=True)
        # Give out the receipts last, so that the batches leave before the senders continue.
        for each, progress in accepted:
            progress.give_receipts(each.futures)
        # The receiver is a queue's address, or an agent that may have been lost since it was chosen.
        if any(map(self._is_away, dict.fromkeys(each.stored.to_agent for each in work))):
            self._assign_soon()

    def _track(
        self, committed: list[SubmittedSpan], now: float
    ) -> tuple[list[tuple[SentSpan, int, float | None]], list[tuple[SubmittedSpan, SpanProgress]]]:
        """Keep committed spans in memory. Returns the state machine's input, and the spans that need new receipts."""
        wall_ms = self._runtime.wall_ms()
        new = []
        accepted = []
        replaced: dict[SentSpan, list[SentSpan]] = {}  # spans, and their parts that are stored for other agents now
        for each in committed:
            stored = each.stored
            span = sent_span(stored)
            if each.part is None:
                progress = self._receipts.add(span, each.prefix)
                accepted.append((each, progress))
                if each.on_outcome is not None:
                    progress.on_outcome = each.on_outcome
                    each.on_outcome(progress, span.first, span.last, STORED, "")
            elif each.replaces is None:
                self._receipts.move(each.part, span)
                self._receipts.forget(each.part)
                each.futures[0].set_result(Receipt(SpanProgress(self._receipts, span, each.prefix), span.first))
            else:
                each.futures[0].cancel()  # nobody waits for a receipt
                if each.replaces not in self._spans.stored:  # the work has ended meanwhile
                    self._spans.held_bytes -= stored.payload_bytes
                    self._spans.delete_soon(stored)
                    continue
                self._receipts.move(each.part, span)
                replaced.setdefault(each.replaces, []).append(each.part)
            if is_in_backlog(stored):
                self.backlogs.add(stored)
            else:
                self._shipper.add(stored)
                new.append((span, stored.payload_bytes, expiry_of(stored, now, wall_ms)))
            self._runtime.statistics.durable_stored += span.length
        for before, parts in replaced.items():
            self._work.reassigned(before, parts)
        return new, accepted

    def _fail(self, submitted: Iterable[SubmittedSpan], error: Exception) -> None:
        for span in submitted:
            self._spans.held_bytes -= span.stored.payload_bytes
            for future in span.futures:
                if not future.done():
                    future.set_exception(type(error)(*error.args))

    # -- messages that another node delivers (``forwarding/``) ---------------------------------------------------------

    def hand_out(self, submitted: SubmittedSpan) -> SpanProgress:
        """Give a diverted span its numbers and ids. Its payloads count against the limit until ``count_bytes``."""
        stored = submitted.stored
        if stored.target:
            self._backlog.unreserve(stored.to_agent, len(stored.senders))
        prefix = self._number(stored)
        return self._receipts.add(sent_span(stored), prefix)

    def count_bytes(self, change: int) -> None:
        self._spans.held_bytes += change

    def forwarded_batch(self, recalled: list[str]) -> ForwardedBatch:
        return ForwardedBatch(self._journal_id, [], self._producer_id, [], [], False, recalled)

    @asynccontextmanager
    async def removing(self, is_wanted: Callable[[StoredSpan], bool]) -> AsyncIterator[list[StoredSpan]]:
        """Yield the wanted rows that no present agent is getting, oldest first. Delete them unless the block raises."""
        async with self._removal:
            try:
                await read_payloads(self.table, [])  # After this barrier, every message with a number is committed.
                await self._wait_for_present_agents()
                spans = [
                    span
                    for span, stored in self._spans.stored.items()
                    if self._gets_nothing(span.to_agent) and is_wanted(stored)
                ]
                waiting = [
                    (backlog, row)
                    for backlog in list(self.backlogs.all.values())
                    async for row in self.backlogs.rows(backlog)
                    if is_wanted(row)
                ]
                yield [*filter(None, map(self._spans.stored.get, spans)), *(row for _, row in waiting)]
                for span in spans:
                    self._work.remove(span)
                await self.backlogs.delete(waiting)
            finally:
                self._runtime.loop.call_soon(self._assign_soon)

    async def _wait_for_present_agents(self) -> None:
        """Messages that are on their way must arrive before later ones that take another path."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self._runtime.with_min_wait(ARRIVAL_S)):
                while not all(self._gets_nothing(one) or self.machine.is_all_acked(one) for one in self.machine.agents):
                    self._ack_arrived.clear()
                    await self._ack_arrived.wait()
        while self._is_assigning:
            self._ack_arrived.clear()
            await self._ack_arrived.wait()

    def _gets_nothing(self, agent_id: int) -> bool:
        return self._is_away(agent_id) or self._locator.home_of(agent_id) in self._shipper.withheld

    # -- storing work items again, for other agents --------------------------------------------------------------------

    def _assign_soon(self) -> None:
        self._is_assignment_due = True
        if not self._is_assigning and (self._backlog.spans or self.backlogs.all):
            self._is_assigning = True
            self._runtime.tasks.spawn(self._assign())

    async def _assign(self) -> None:
        """Give agents the work of lost agents, and then that of backlogs, in steps of limited size."""
        try:
            while self._is_assignment_due and not (self._is_closed or self._removal.locked()):
                self._backlog.awaited.clear()
                count = len(self._spans.stored)
                plan = self._work.plan_for_lost_agents()
                self._is_assignment_due = len(self._spans.stored) < count  # Those of an ended group were dropped.
                if plan is not None:
                    await self._store_again(plan)
                    self._is_assignment_due |= any(span not in self._spans.stored for span, _ in plan.moves)
                everywhere = self._has_mesh_changed
                self._has_mesh_changed = False
                for backlog in self.backlogs.find_heirs(everywhere=everywhere):
                    try:
                        await self._assign_from(backlog)
                    except JournalError:  # The next check tries again.
                        self.backlogs.retry(backlog)
                self._store()
                await asyncio.sleep(0)
        finally:
            self._is_assigning = False
            self._ack_arrived.set()

    async def _assign_from(self, backlog: QueueBacklog) -> None:
        progress = backlog.progress
        if backlog.ending is not None:
            await self.backlogs.drop(backlog, await self.backlogs.heads(backlog, 0, PAGE_ROWS), backlog.ending)
        for heir in () if backlog.ending else backlog.heirs:
            if moves := await self.backlogs.choose(backlog, heir):
                await self._move(backlog, moves)
        if backlog.count and (backlog.ending or backlog.progress != progress):
            self._store()
            await self.backlogs.find_oldest(backlog)
        self._is_assignment_due = self._is_assignment_due or backlog.progress != progress

    async def _move(self, backlog: QueueBacklog, moves: list[tuple[StoredSpan, StoredSpan]]) -> None:
        """Replace rows of a backlog by their copies for members in one transaction, and ship those."""

        def committed(done: Done[None], _: None, error: Exception | None) -> None:
            if error is None:  # This must not wait for the task, because later commits have higher numbers.
                for stored, copy in moves:
                    self._spans.held_bytes += copy.payload_bytes
                    self._receipts.move(sent_span(stored), self._shipper.add(copy))
                    self._receipts.forget(sent_span(stored))
                    self.backlogs.remove(backlog, stored)
                self._shipper.locate_new(copy.to_agent for copy in copies)
                new = [(sent_span(copy), copy.payload_bytes, None) for copy in copies]
                self._shipper.apply(self.machine.append(self._runtime.clock(), new), sends_now=True)
            done(None, error)

        copies = [copy for _, copy in moves]
        try:
            if self._renumberer.is_running:
                raise JournalError("no message can be assigned while others are renumbered")
            for copy in copies:
                self._number(copy)
            rows = [stored.row for stored, _ in moves]
            await wait_for_callback(lambda done: self.table.move(rows, copies, partial(committed, done)))
        finally:
            for copy in copies:
                self._backlog.unreserve(copy.to_agent, len(copy.senders))

    async def _store_again(self, plan: Reassignment) -> None:
        """Store work items in the sequences of their new agents. ``_committed`` then deletes the old spans."""
        try:
            for start in range(0, len(plan.moves), MOVED_AT_ONCE):
                moves = plan.moves[start : start + MOVED_AT_ONCE]
                payloads = await self._spans.read(span for span, _ in moves)
                commits = []
                for span, new_agent in moves:
                    stored = self._spans.stored.get(span)
                    if span not in payloads or stored is None:
                        continue
                    for part in self._work.unfinished_parts(span, plan.after):
                        moved = stored.part(part.first, part.last, payloads[span])
                        moved.to_agent = new_agent
                        commits.append(self._submit_complete(SubmittedSpan(moved, replaces=span)))
                self._store(may_wait=False)
                await asyncio.gather(*commits, return_exceptions=True)
        finally:
            self._work.end_reassignment(plan)

    async def distribute_held(self, targets_of: Callable[[StoredSpan], list[str]]) -> None:
        """Store the held events for the queues that ``targets_of`` names, and delete them. Raises ``JournalError``."""
        for backlog in [each for (address, _), each in self.backlogs.all.items() if address == HELD]:
            while rows := await self.backlogs.heads(backlog, 0, MOVED_AT_ONCE):
                payloads = await read_payloads(self.table, [stored.row for stored in rows])
                commits = []
                for stored in rows:
                    for target in targets_of(stored) if stored.row in payloads else ():
                        copy = stored.part(stored.first, stored.last, payloads[stored.row])
                        copy.to_agent = address_of(target)
                        copy.target = target
                        # Each group's copy has an id of its own, which is the same if a crash makes this run again.
                        copy.message_id = copy.message_id.replace(f":{HELD:x}:", f":{copy.to_agent:x}:")
                        commits.append(self._submit_whole(copy))
                await asyncio.gather(*commits)
                await self.backlogs.drop(backlog, rows, GroupState.REPLACED)
            await self.backlogs.find_oldest(backlog)

    # -- events --------------------------------------------------------------------------------------------------------

    def mesh_changed(self) -> None:
        """React to agents that have moved or gone, and to connections that are lost."""
        self._shipper.mesh_changed()
        self._has_mesh_changed = True
        self._assign_soon()
        self._work.report_moved_away()

    def handle_timeout(self, now: float) -> float:
        """Expire messages, check the links, and reassign work if that is due. Returns when to call this again."""
        due = self.machine.next_deadline()
        if due is not None and due <= now:
            self._shipper.apply(self.machine.handle_timeout(now))
        self._shipper.check_links()
        has_work = bool(self.backlogs.all) or self._work.has_work
        if has_work and self._work.begin_check(now):
            self._work.reclaim()
            self._backlog.update_prefetch()
            self._work.poll_assigned_work(now)
            self._has_mesh_changed = True  # The directory and the members' reports change without notice.
            self._assign_soon()
        return earliest(self.machine.next_deadline(), self._work.check_at if has_work else None)

    def receive_ack(self, node_id: str, ack: DurableBatchAck) -> None:
        """Process the answers and questions of a receiving node. Raises ``ProtocolViolation``."""
        self._receive_positions(node_id, ack)
        # Only messages of this process have receipts. Others under the same numbers are from before a rollback.
        for span, outcome, error in _joined(ack.handled, (self._producer_id, UNKNOWN)):
            self._receipts.ended(span, outcome, error)
        self._work.receive_progress(node_id, ack)
        for released in ack.released:
            if self._locator.home_of(released.to_agent) == node_id and (plan := self._work.plan_for_released(released)):
                self._runtime.tasks.spawn(self._store_again(plan))
        if ack.asked:
            self._work.receive_questions(node_id, ack.asked)
        if self._backlog.awaited:
            self._assign_soon()
        self._ack_arrived.set()

    def _receive_positions(self, node_id: str, ack: DurableBatchAck) -> None:
        """Process up to which numbers a node has stored its sequences."""
        now = self._runtime.clock()
        assignee = node_id if self._locator.supports_reassignment(node_id) else ""
        for each in ack.acked:
            # An ack for an unsent number reveals a conflict. That happens if the receiver has no producer ids, or if
            # this process's memory was restored from a snapshot.
            if not self._was_sent(node_id, each.to_agent, each.priority, each.last):
                self._renumberer.resolve_conflict(node_id, each.to_agent, each.priority, 0, each.last)
        if ack.acked or ack.duplicates:
            positions = [(each.to_agent, each.priority, each.last) for each in (*ack.duplicates, *ack.acked)]
            possible = (position for position in positions if self._was_sent(node_id, *position))
            self._shipper.apply(self.machine.acked(now, node_id, possible), assignee)
            latest = {(each.to_agent, each.priority): each for each in ack.acked}
            for each in latest.values():
                self._work.resend_lost(node_id, each)
        for conflict in ack.conflicts:
            if self.machine.max_sent_to(node_id, conflict.to_agent, conflict.priority) is not None:
                self._renumberer.resolve_conflict(
                    node_id, conflict.to_agent, conflict.priority, conflict.first, conflict.last
                )
        for gap in ack.gaps:
            if not self._work.resend_lost(node_id, gap):
                self._shipper.apply(self.machine.gap(now, node_id, gap.to_agent, gap.priority, gap.last), assignee)

    def _was_sent(self, node_id: str, to_agent: int, priority: int, number: int) -> bool:
        """Return False only if the sequence goes to ``node_id``, and has not been sent up to this number."""
        max_sent = self.machine.max_sent_to(node_id, to_agent, priority)
        return max_sent is None or number <= max_sent

    # -- queries -------------------------------------------------------------------------------------------------------

    @property
    def held_bytes(self) -> int:
        """The size of the payloads that count against ``durable_limit_bytes``."""
        return self._spans.held_bytes

    def work_of(self, agent_id: int) -> int:
        """How many unfinished work items an agent has from this node."""
        return self._backlog.work_of(agent_id)

    def all_stored(self) -> Collection[StoredSpan]:
        return self._spans.stored.values()

    def unfinished(self) -> Iterator[tuple[str, int, int]]:
        """Yield (target, unfinished messages, time of the oldest in ms) for each backlog, and each agent's work."""
        for backlog in self.backlogs.all.values():
            yield backlog.oldest[0].target, backlog.count, backlog.oldest[0].timestamp_ms
        for (_, _, target), spans in self._backlog.spans.items():
            if is_queue(target):
                count = sum(part.length for span in spans for part in self._work.unfinished_parts(span))
                yield target, count, min(self._spans.stored[span].timestamp_ms for span in spans)

    def count_unstored(self) -> int:
        """How many messages no other node that is up has stored."""
        spans = self._spans.stored
        alone = (span for span in spans if span not in self._backlog.assigned or not self._is_elsewhere(span.to_agent))
        waiting = (backlog.count for (address, _), backlog in self.backlogs.all.items() if address != HELD)
        return sum(span.length for span in alone) + sum(waiting)

    def _is_elsewhere(self, agent_id: int) -> bool:
        return not self._is_away(agent_id) and self._locator.home_of(agent_id) != self._runtime.node_id

    def absent_receivers(self) -> list[int]:
        """The agents that are not present, and for which messages wait, and the addresses of stalled backlogs."""
        waited_for = [agent_id for agent_id in self.machine.agents if not self.machine.is_all_acked(agent_id)]
        stalled = [address for (address, _), backlog in self.backlogs.all.items() if backlog.is_stalled]
        return list(filter(self._is_away, dict.fromkeys((*waited_for, *self._backlog.unfinished, *stalled))))

    def _is_away(self, agent_id: int) -> bool:
        return self._locator.reachability(agent_id) is not Reachability.PRESENT

    def state_of(self, message_id: str) -> MessageState | None:
        """How far a message has come; None if it is in a backlog, or not here. Searches all messages."""
        for span, stored in self._spans.stored.items():
            if message_id in stored.ids():
                if span in self._backlog.assigned:
                    return MessageState.DELIVERED
                is_out = self.machine.is_out(span.to_agent, span.priority, span.first)
                return MessageState.SENT if is_out else MessageState.QUEUED
        return None


def _joined(outcomes: Iterable[DurableOutcome], producer_ids: tuple[int, ...]) -> Iterator[tuple[SentSpan, str, str]]:
    """The outcomes and errors of these producers' messages, with consecutive messages joined into spans."""
    for (to_agent, priority, outcome, error, producer_id), same in groupby(outcomes, _ALL_BUT_NUMBER):
        if producer_id in producer_ids:
            first = end = 0
            for each in same:
                if each.number != end:
                    if end:
                        yield SentSpan(to_agent, priority, first, end - 1), outcome, error
                    first = each.number
                end = each.number + each.count
            yield SentSpan(to_agent, priority, first, end - 1), outcome, error


_ALL_BUT_NUMBER: Final = attrgetter("to_agent", "priority", "outcome", "error", "producer_id")


def resent_span(letter: StoredSpan, to_agent: int, wall_ms: int, target: str = "") -> StoredSpan:
    """Convert a dead letter into a span for another agent. Raises ``UsageError`` if the message is sealed."""
    if letter.message_type >= SEALED:
        raise UsageError(
            f"message {letter.message_id} is sealed (end-to-end encrypted), so only agent {letter.to_agent} can read it"
        )
    return StoredSpan(
        to_agent,
        letter.priority,
        first=0,
        last=0,
        senders=[letter.to_agent],  # other nodes accept messages from this node only if they are from its own agents
        message_type=letter.message_type,
        message_id=letter.message_id,
        timestamp_ms=wall_ms,
        expires_ms=0,
        payloads=letter.payloads,
        payload_bytes=letter.payload_bytes,
        target=target,
        trace=letter.trace,
        encoding=letter.encoding,
    )


def unsent_span(letter: StoredSpan) -> StoredSpan:
    """Convert a dead letter from ``InboxTable.dead_letter_unsent`` into a span for the outbox."""
    return msgspec.structs.replace(letter, from_node="", node="")


# -- new numbers, after this node's disk was rolled back ---------------------------------------------------------------


class Renumberer:
    """Gives messages new numbers when their receiver has other messages under the present ones.

    That happens after this node's disk was rolled back, to a backup for example: the journal has forgotten numbers that
    it had used. The receiver reports the conflict. The sequence is then paused, its spans move behind the receiver's
    last number in one transaction, and it is sent again. The messages keep their ids and their order.
    """

    def __init__(self, runtime: NodeRuntime, spans: OutboxSpans, shipper: Shipper, producer_id: int) -> None:
        self._runtime = runtime
        self._spans = spans
        self._table = spans.table
        self._shipper = shipper
        self._machine = shipper.machine
        self._producer_id = producer_id
        self._conflicts: dict[OutboxKey, tuple[int, int]] = {}  # the first and the last number that the receiver has
        self.is_running = False  # While this is set, no other messages may be numbered.
        self._waiter: Callable[[], None] | None = None

    def call_when_done(self, waiter: Callable[[], None]) -> None:
        """Call ``waiter`` in the tick after the running transaction has ended."""
        self._waiter = waiter

    def resolve_conflict(self, node_id: str, to_agent: int, priority: int, first: int, last: int) -> None:
        """Renumber a sequence whose numbers ``first`` to ``last`` are taken at a node. Raises ``ProtocolViolation``."""
        if last > MAX_CONFLICT:
            raise ProtocolViolation(
                "impossible_kept",
                f"the receiver acknowledged durable messages up to sequence number {last}, which this node has not "
                "sent",
            )
        sequence = to_agent, priority
        if sequence in self._conflicts:
            return
        span = next((span for span in self._machine.spans_of(*sequence) if span.last >= first), None)
        if span is None or span.first > last:
            # The conflicting spans are gone. Resend the later spans, which the node has ignored.
            self._set_paused(sequence, is_paused=False)
            return
        reason = (
            f"this node's disk appears to have been rolled back: node {node_id} has received durable messages that "
            "are missing from this node's journal. Messages stored since the rollback will be renumbered and delivered"
        )
        self._runtime.incidents.report(IncidentKind.DISK_SET_BACK, source=node_id, reason=reason)
        if not self._conflicts:
            self._runtime.tasks.supervise("new numbers for durable messages", self._renumber_all)
        self._conflicts[sequence] = first, last
        self._set_paused(sequence, is_paused=True)

    def _set_paused(self, sequence: OutboxKey, *, is_paused: bool) -> None:
        self._shipper.apply(self._machine.set_paused(self._runtime.clock(), *sequence, is_paused=is_paused))

    async def _renumber_all(self) -> None:
        while self._conflicts:
            sequence = next(iter(self._conflicts))
            try:
                await self._renumber(sequence)
            except JournalError as error:
                reason = f"durable messages are on hold until their new sequence numbers can be stored: {error}"
                self._runtime.incidents.begin(IncidentKind.JOURNAL_FAILED, source="new numbers", reason=reason)
                await asyncio.sleep(RETRY_S)
        self._runtime.incidents.end(IncidentKind.JOURNAL_FAILED, source="new numbers")

    async def _renumber(self, sequence: OutboxKey) -> None:
        self.is_running = True
        try:
            # An empty read is a barrier: when it returns, every message that has a number is committed.
            await read_payloads(self._table, [])
            moved = self._with_new_numbers(sequence)
            rows = {self._spans.stored[span].row: stored for span, stored in moved.items()}

            def committed(done: Done[None], _: None, error: Exception | None) -> None:
                if error is None:
                    # Update the memory immediately, or a reader would miss the old rows and report them as damaged.
                    self._replace(sequence, moved)
                done(None, error)

            await wait_for_callback(lambda done: self._table.renumber(rows, partial(committed, done)))
        finally:
            self.is_running = False
            if self._waiter is not None:
                self._runtime.loop.call_soon(self._waiter)
                self._waiter = None
        del self._conflicts[sequence]
        self._set_paused(sequence, is_paused=False)

    def _with_new_numbers(self, sequence: OutboxKey) -> dict[SentSpan, StoredSpan]:
        """The spans from the conflict on, each with a copy that has unused numbers."""
        first, last = self._conflicts[sequence]
        number = max(last, self._table.last_numbers[sequence])
        moved = {}
        for span in self._machine.spans_of(*sequence):
            if span.last >= first:
                stored = msgspec.structs.replace(self._spans.stored[span], first=number + 1, last=number + span.length)
                stored.producer_id = self._producer_id
                stored.oldest = self._shipper.oldest(*sequence)
                shift = stored.first - span.first
                stored.attempts = {at + shift: count for at, count in stored.attempts.items()}
                moved[span] = stored
                number = stored.last
        self._table.last_numbers[sequence] = number
        return moved

    def _replace(self, sequence: OutboxKey, moved: dict[SentSpan, StoredSpan]) -> None:
        """Bring the spans in memory into line with the committed rows."""
        now = self._runtime.clock()
        wall_ms = self._runtime.wall_ms()
        shipper = self._shipper
        self._set_paused(sequence, is_paused=True)
        for before, stored in moved.items():
            if before not in self._spans.stored:
                self._spans.delete_soon(stored)  # it has expired meanwhile
                continue
            shipper.receipts.move(before, sent_span(stored))
            shipper.receipts.forget(before)
            removed = shipper.remove(before)
            self._spans.held_bytes += removed.payload_bytes  # the same payloads stay, under their new numbers
            shipper.apply(self._machine.withdraw(now, before))
            span = shipper.add(stored)
            shipper.apply(self._machine.append(now, [(span, stored.payload_bytes, expiry_of(stored, now, wall_ms))]))
