"""Durable messages at their receiver: stored in the journal, then answered, then given to handlers until one succeeds.

``DurableInbox.receive`` stores a Post: messages that were sent together share a row. ``messaging/protocol/durable.py``
decides which messages a handler gets next, and which have failed too often: these become dead letters.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from math import inf
from operator import attrgetter
from typing import Any, Final

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.process.loop import wait_for_callback
from zmesh.base.process.timers import earliest
from zmesh.errors import JournalError, ProtocolViolation, Refused
from zmesh.messaging.context import NodeContext, unsealed
from zmesh.messaging.durable.sender import CACHED_BYTES, GATHER_S, RETRY_S, AgentLocator, on_clock, read_payloads
from zmesh.messaging.durable.sender_epochs import UNKNOWN
from zmesh.messaging.durable.shipping import DurableBatchAcks
from zmesh.messaging.durable.tables import (
    DeadLetter,
    FailedAttempts,
    InboxTable,
    MessageJournal,
    NewDeadLetter,
    StoredSpan,
    part_of,
)
from zmesh.messaging.mailboxes.batches import Batch, NoCredit
from zmesh.messaging.mailboxes.handlers import CANCEL_GRACE_S
from zmesh.messaging.mailboxes.mailbox import Mailboxes
from zmesh.messaging.outbox import MESSAGE_TYPES, PRIORITIES, Origin, ReceivedMessage, Route
from zmesh.messaging.protocol.durable import (
    COUNTED_AT_START,
    ENDED,
    RECORD_BYTES,
    RUN_BYTES,
    AckStored,
    DeleteMessages,
    DeliverSpan,
    DurableReceiver,
    Gap,
    MakeDeadLetter,
    ReceivedSpan,
    ReceiverEffect,
    RemovalCause,
    SequenceKey,
    parts_by_attempts,
    parts_in,
)
from zmesh.messaging.protocol.frames import (
    MAX_DURABLE_BATCH,
    SEALED,
    AssignmentUpdate,
    DurableBatch,
    DurableBatchAck,
    DurableBatchOptions,
    Kind,
    SequencePosition,
    decode_failure,
    trace_of,
)
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.security.crypto.sealing import purpose_of_message
from zmesh.security.policy.enforcer import NOBODY

MESSAGE_BYTES: Final = 64  # what each message takes of an inbox's limit beside its payload
MAX_UNCOMMITTED: Final = COUNTED_AT_START // 2  # deletions; beyond it, each attempt is first written behind them
GATHERED: Final = MAX_UNCOMMITTED // 8  # so many deletions do not wait for more
READ_AHEAD: Final = 128  # runs of a stream that are read together, of up to 1 MiB
READ_AHEAD_BYTES: Final = 1024 * 1024
SENDER_UNKNOWN: Final = "its sender's node is not known now, and the policy of the mesh depends on it"
SLOTS: Final = 256  # streams that one agent's handlers may work on at once

ASK_S: Final = 0.5  # between two questions to a sender about what is still to be done here
MOST_OUTCOMES: Final = 10_000  # messages that were moved or replayed, and whose outcome is remembered
SUSPENSION_S: Final = 10.0  # then they are handled without an answer: the sender may be gone for good
STALLED_S: Final = 1.0  # a job that takes longer holds up those behind it, so other agents may have them
NO_TERMS: Final = DurableBatchOptions(0, UNKNOWN, 0)
_PAYLOAD: Final = attrgetter("payload")

MaySend = Callable[[str, int, int, str, bool], bool | None]  # as ``AgentLocator.may_reach``


def size_of(post: DurableBatch) -> int:
    """How much of the inbox's limit a Post takes, if all of its messages are new."""
    return sum(map(len, map(_PAYLOAD, post.messages))) + MESSAGE_BYTES * len(post.messages)


def runs_of(
    post: DurableBatch, node_id: str, wall_ms: int, may_send: MaySend, *, is_own: bool = False
) -> Iterator[tuple[StoredSpan, int]]:
    """Divide a Post into runs as they are stored, each with the number before it that the sender still has.

    Messages that were sent together differ only in their numbers, senders, ids and payloads. The policy of the mesh
    decides the same for all messages of a run, so that those which it refuses become dead letters at once.
    """
    run: StoredSpan | None = None
    before = room = ttl_ms = sender = 0
    is_refused = False
    ids: list[str] = []
    terms, changes = NO_TERMS, {terms.at: terms for terms in post.options}
    for at, message in enumerate(post.messages):
        number = message.number
        after = message.after
        payload = message.payload
        if (
            run is not None
            and at not in changes
            and after == run.last == number - 1
            and room >= len(payload)
            and message.to_agent == run.to_agent
            and message.timestamp == run.timestamp_ms
            and message.ttl_ms == ttl_ms
            and message.priority == run.priority
            and message.message_type == run.message_type
            and trace_of(message) is None
            and run.trace is None
            and message.group == run.group
            and message.is_reassignable == run.is_shared
            and (
                message.from_agent == sender
                or (
                    run.message_type < SEALED
                    and not run.origin
                    and (may_send(node_id, message.from_agent, run.to_agent, run.group, False) is False) == is_refused
                )
            )
        ):
            run.last = number
            run.senders.append(message.from_agent)
            run.payloads.append(payload)  # type: ignore[union-attr]  # it has them
        else:
            if run is not None:
                yield from _with_ids(run, ids, before)
            before = after
            ttl_ms = message.ttl_ms
            room = RUN_BYTES
            ids = []
            is_sealed = message.message_type >= SEALED
            terms = changes.get(at, terms)
            origin = terms.origin and (terms.origin if is_own else node_id)  # no peer speaks for another node
            is_refused = (
                may_send(origin or node_id, message.from_agent, message.to_agent, message.group, is_sealed) is False
            )
            run = StoredSpan(
                message.to_agent,
                message.priority,
                number,
                number,
                [message.from_agent],
                message.message_type,
                message.message_id,
                message.timestamp,
                wall_ms + ttl_ms if ttl_ms else 0,
                [payload],
                0,
                second_text=node_id,
                journal_id=post.journal_id,
                trace=trace_of(message),
                group=message.group,
                is_shared=message.is_reassignable,
                epoch=terms.producer_id,
                oldest=terms.oldest,
                wanted=terms.target,
                earlier_attempts=terms.attempts,
                is_suspect=terms.is_poison_candidate,
                origin=origin,
            )
        sender = message.from_agent
        ids.append(message.message_id)
        room -= len(payload) + RECORD_BYTES
    if run is not None:
        yield from _with_ids(run, ids, before)


def _with_ids(run: StoredSpan, ids: list[str], before: int) -> Iterator[tuple[StoredSpan, int]]:
    """The run, if its messages have successive ids.

    Messages that were moved from another agent may not have them: then each gets a run.
    """
    payloads = run.payloads or []
    run.payload_bytes = sum(map(len, payloads))
    if len(ids) == 1 or (not run.earlier_attempts and run.has_ids(ids)):
        yield run, before
        return
    for number, message_id in enumerate(ids, run.first):
        run.message_id = message_id
        yield part_of(run, number, message_id), before
        before = number


class DurableInbox:
    """The durable messages that this node keeps for its agents. Used on the loop's thread."""

    def __init__(
        self,
        runtime: NodeContext,
        mailboxes: Mailboxes,
        journal: MessageJournal,
        notes: DurableBatchAcks,
        attempts: int,
        silence_s: float,
        *,
        mesh: AgentLocator,
        room_made: Callable[[], object],
    ) -> None:
        """Reads the journal, which blocks. ``room_made`` is called when ``held_bytes`` has decreased."""
        self._runtime = runtime
        self._mesh = mesh
        self._notes = notes
        self._incidents = runtime.incidents
        self._room_made = room_made
        self.table = InboxTable(journal)
        # Seeded: each start draws other numbers, and a simulation that is repeated draws the same.
        chance = random.Random(f"{runtime.node_id} {runtime.incarnation}")
        self.machine = DurableReceiver(chance, attempts)
        self._attempts = attempts
        self._has_ended_at_last_attempt = False  # a message has, and its deletion may not be submitted yet
        self._runs: dict[int, StoredSpan] = {}  # by row
        self._cached_bytes = 0
        self.held_bytes = 0  # of messages that have not ended, or are being stored
        self._storing = 0  # Posts that the journal has not committed yet
        self.obstacle = ""  # why the last messages could not be stored; empty if they were
        self._is_leaving = False
        self._shared: dict[int, dict[SequenceKey, None]] = {}  # streams with messages that their senders keep, by agent
        self._suspended: dict[SequenceKey, float] = {}  # streams whose senders are asked what is left, and until when
        self._ask_at = 0.0
        self.recalled_at: dict[SequenceKey, float] = {}  # when senders last asked for streams of shared messages
        self._taken: dict[SequenceKey, int] = {}  # streams whose senders must give new numbers, and from which one on
        self._away: dict[str, None] = {}  # senders that are away
        # By id: the agent that has done a message whose number does not tell that; 0 if another agent got the message.
        self.outcomes: dict[str, int] = {}
        self._unsaved_dead_letters: dict[tuple[int, int], SequenceKey] = {}  # not committed yet, by row and number
        self._refused_on_arrival: dict[int, None] = {}  # rows, until they have ended in the same turn of the loop
        self._dispatcher = InboxDispatcher(runtime, mailboxes, self._go_on, silence_s)
        self._updates = InboxUpdates(
            runtime.loop, self.table, self._incidents, lambda: self._is_leaving, self._on_dead_letters
        )
        self._restored = self.table.load_now()

    def start(self) -> None:
        now = self._runtime.clock()
        wall_ms = self._runtime.wall_ms()
        restored = [part for stored in self._restored for part in self._restore(stored, now, wall_ms)]
        self._restored = []
        lasts = {SequenceKey(*key): last for key, last in self.table.last_numbers.items()}
        self._do(self.machine.restore(now, lasts, restored))

    def _restore(self, stored: StoredSpan, now: float, wall_ms: int) -> list[ReceivedSpan]:
        self._runs[stored.row] = stored
        self._notes.senders[stored.journal_id] = stored.second_text
        self._note_shared(stored)
        parts = parts_by_attempts(run_of(stored, now, wall_ms), stored.attempts)
        stored.ended_behind = sum(part.attempts == ENDED for part in parts)
        self.held_bytes += stored.payload_bytes + MESSAGE_BYTES * (len(stored.senders) - stored.ended_behind)
        return [part for part in parts if part.attempts != ENDED]

    def _note_shared(self, stored: StoredSpan) -> None:
        if stored.is_shared:
            stream = SequenceKey(stored.journal_id, stored.to_agent, stored.priority)
            self._shared.setdefault(stored.to_agent, {})[stream] = None

    def leave(self) -> None:
        """Give no more messages to handlers."""
        self._is_leaving = True
        self._notes.hurry()
        for stored, number, attempt in self._interrupted():
            self._tell_tried(stored, number, number, attempt - 1)

    def flush(self) -> None:
        """Write everything, because the node leaves. Attempts that this has interrupted do not count."""
        for stored, number, attempt in self._interrupted():
            self._updates.count(stored, number, attempt - 1)
        self._updates.flush()

    def _interrupted(self) -> Iterator[tuple[StoredSpan, int, int]]:
        """The messages that mailboxes or handlers have: run, number and the attempt that was counted."""
        for dispatched in self._dispatcher.unfinished():
            for number in range(dispatched.next, dispatched.last + 1):
                if (attempt := dispatched.stored.attempts.get(number, 0)) > 0:
                    yield dispatched.stored, number, attempt

    # -- storing Posts -------------------------------------------------------------------------------------------------

    def receive(self, node_id: str, post: DurableBatch, release: Callable[[], None]) -> None:
        """Store a Post, then answer it. ``release`` is called when it is stored, or will not be."""
        self._notes.senders[post.journal_id] = node_id
        judged, fresh = self._judge(node_id, post)
        size = sum(stored.payload_bytes + MESSAGE_BYTES * (1 + stored.last - stored.first) for stored in fresh)
        self.held_bytes += size
        self._storing += 1

        def done(_: None, error: Exception | None) -> None:
            self._storing -= 1
            release()
            if fresh:
                self.obstacle = "" if error is None else str(error)
            if error is None:
                if fresh:
                    self._incidents.end(IncidentKind.JOURNAL_FAILED, source="new messages")
                self._stored(judged, fresh)
                return
            reason = f"durable messages cannot be stored, and are sent again: {error}"
            self._incidents.begin(IncidentKind.JOURNAL_FAILED, source="new messages", reason=reason)
            now = self._runtime.clock()
            wall_ms = self._runtime.wall_ms()
            self.machine.undo(now, [run_of(stored, now, wall_ms) for stored in fresh])
            self.held_bytes -= size
            self._room_made()

        if not fresh:
            done(None, None)
            return
        try:
            self.table.store(fresh, done)
        except JournalError as error:  # it is closed, or has had too many streams
            done(None, error)

    def _judge(self, node_id: str, post: DurableBatch) -> tuple[list[tuple[SequenceKey, int | None]], list[StoredSpan]]:
        """The results of ``first_new`` that are to be answered, and the messages that are new."""
        judged: list[tuple[SequenceKey, int | None]] = []
        fresh: list[StoredSpan] = []
        is_own = node_id == self._runtime.node_id
        for stored, after in runs_of(post, node_id, self._runtime.wall_ms(), self._mesh.may_reach, is_own=is_own):
            stream = SequenceKey(post.journal_id, stored.to_agent, stored.priority)
            stored.follows = self.machine.accepted(stream)
            if (self._taken or stored.first <= stored.follows) and self._are_numbers_taken(stream, stored, after):
                continue
            new = self.machine.first_new(stream, stored.first, stored.last, after)
            if new is not None and new > stored.last and self._is_of_earlier_epoch(stream, stored, post):
                self._notes.had(stream, min(stored.last, self.machine.last(stream)))
            else:
                judged.append((stream, new))
            if new is not None:
                if stored.is_shared and new > stored.first:
                    self._tell_ended(stream)
                self._runtime.statistics.durable_duplicates += new - stored.first
                stored.drop_before(new)
                if new <= stored.last:
                    fresh.append(stored)
        return judged, fresh

    def _are_numbers_taken(self, stream: SequenceKey, stored: StoredSpan, after: int) -> bool:
        """Whether a run must wait for new numbers, because its sender has forgotten that it has used these."""
        if after >= self._taken.get(stream, after + 1):
            return True  # it follows such a run
        self._taken.pop(stream, None)
        last = stored.follows
        if stored.first > last or not self.table.epochs_of(*stream).has_others(
            stored.epoch, stored.first, min(stored.last, last)
        ):
            return False
        self._taken[stream] = stored.first
        self._notes.taken(stream, stored.epoch, stored.first, last)
        return True

    def _is_of_earlier_epoch(self, stream: SequenceKey, stored: StoredSpan, post: DurableBatch) -> bool:
        """Whether a duplicate is from an earlier process of its sender, who may have forgotten what came after it."""
        return post.producer_id not in (UNKNOWN, stored.epoch) and stored.epoch in (
            UNKNOWN,
            self.table.epochs_of(*stream).at(stored.last),
        )

    def _stored(self, judged: list[tuple[SequenceKey, int | None]], fresh: list[StoredSpan]) -> None:
        now = self._runtime.clock()
        wall_ms = self._runtime.wall_ms()
        for stored in fresh:
            self._runs[stored.row] = stored
            self._note_shared(stored)
            if stored.earlier_attempts:
                stored.attempts[stored.first] = stored.earlier_attempts
            self._runtime.statistics.durable_kept += 1 + stored.last - stored.first
            if self._cached_bytes + stored.payload_bytes <= CACHED_BYTES:
                self._cached_bytes += stored.payload_bytes
            else:
                stored.payloads = None
        handing_out = self.machine.stored(now, [self._admit(run_of(stored, now, wall_ms), now) for stored in fresh])
        self._do(self.machine.answers(judged))  # first: the sender waits for it, and handlers may take long
        if fresh and not self._storing:
            self._notes.send_open()
        self._do(handing_out)

    def _admit(self, run: ReceivedSpan, now: float) -> ReceivedSpan:
        """Let a run that is refused end at once, as if it expired: it must not wait for an agent, and take room."""
        if self._runtime.access.enforced is not None and self._permitted(run) == (run, False):
            self._refused_on_arrival[run.row] = None
            return run._replace(expires_at=now)
        return run

    # -- handlers ------------------------------------------------------------------------------------------------------

    def serve(self, agent_id: int, *, is_present: bool) -> None:
        if is_present:
            self._suspend(self._shared.get(agent_id, ()))
        self._do(self.machine.serve(self._runtime.clock(), agent_id, SLOTS if is_present else 0))

    # -- messages that their senders keep too, and may have moved while their agent was away ---------------------------

    def _suspend(self, streams: Iterable[SequenceKey]) -> None:
        """Ask what is still to be done of streams whose agent or sender is back, before they continue."""
        now = self._runtime.clock()
        for stream in streams:
            if self.machine.suspend(now, stream, SUSPENSION_S):
                self._suspended[stream] = now + SUSPENSION_S
                self._ask_at = now
                self._runtime.timers.wake()

    def mesh_changed(self) -> None:
        """Find senders that are back after an absence: they may have moved messages that are stored here."""
        streams = [stream for streams in self._shared.values() for stream in streams]
        for node_id in dict.fromkeys(self._notes.senders[stream.journal_id] for stream in streams):
            if not self._mesh.is_there(node_id):
                self._away[node_id] = None
            elif node_id in self._away:
                del self._away[node_id]
                self._suspend(stream for stream in streams if self._notes.senders[stream.journal_id] == node_id)

    def _ask(self, now: float) -> None:
        self._ask_at = now + ASK_S
        asked: dict[bytes, list[SequencePosition]] = {}
        for stream, until in list(self._suspended.items()):
            if until <= now:
                del self._suspended[stream]
            elif self._mesh.is_there(self._notes.senders[stream.journal_id]):
                last = self.machine.accepted(stream)
                asked.setdefault(stream.journal_id, []).append(SequencePosition(stream.to_agent, stream.priority, last))
        for journal_id, streams in asked.items():
            for at in range(0, len(streams), MAX_DURABLE_BATCH):
                note = DurableBatchAck(journal_id, asked=streams[at : at + MAX_DURABLE_BATCH])
                self._notes.send(self._notes.senders[journal_id], note)

    def receive_note(self, node_id: str, note: DurableBatchAck) -> None:
        """Process a sender's note: what is still to be done here, or a question about progress."""
        if self._notes.senders.setdefault(note.journal_id, node_id) != node_id:
            return
        now = self._runtime.clock()
        for share in note.assignments:
            stream = SequenceKey(note.journal_id, share.to_agent, share.priority)
            self._suspended.pop(stream, None)
            self._do(self.machine.share(now, stream, share.last, share.left, partial(self._is_known, share)))
        for each in note.asked:
            stream = SequenceKey(note.journal_id, each.to_agent, each.priority)
            if (last := self.machine.last(stream)) < each.last:  # this journal is older than the one that had them
                self._notes.kept(AckStored(stream, last))
            self._tell_ended(stream)
        for each in note.reclaimed:
            self._answer_recall(now, SequenceKey(note.journal_id, each.to_agent, each.priority))

    def _is_known(self, share: AssignmentUpdate, run: ReceivedSpan) -> bool:
        """Whether the sender speaks of a run. If its disk was set back, it has not moved the run, but forgotten it."""
        epoch = self._runs[run.row].epoch
        return run.is_shared and (
            epoch == UNKNOWN or any(known == epoch and run.last <= last for known, last in share.known)
        )

    def _answer_recall(self, now: float, stream: SequenceKey) -> None:
        """Tell a sender what is gone and what was tried, and release the jobs that a long one holds up."""
        unended = self.machine.unended_runs(stream)
        if unended:
            self.recalled_at[stream] = now
        here = [(run.first, run.last) for run in unended]
        here += [(number, number) for (_, number), key in self._unsaved_dead_letters.items() if key == stream]
        here.sort()
        for epoch, first, last in self.table.epochs_of(*stream).spans(self.machine.last(stream)):
            for begin, end, is_here in parts_in(first, last, here):
                if not is_here:
                    self._notes.gone(stream, epoch, begin, end)
        for run in unended:
            stored = self._runs[run.row]
            if (attempts := stored.attempts.get(run.first, 0)) > 0:
                self._tell_tried(stored, run.first, run.first, attempts)
        if self.machine.is_served(stream.to_agent) and (busy := self.release(now, stream)) is not None:
            self._suspend([stream])
            self._notes.released(stream, busy)

    def release(self, now: float, stream: SequenceKey) -> int | None:
        """Suspend a stream that makes no progress. Returns the number behind which no message has begun."""
        if stream in self._suspended or self._is_leaving:
            return None
        dispatched = self._dispatcher.stalled(now, stream)
        if dispatched is None:
            busy = self.machine.blocked_after(now, stream, STALLED_S / 2)
            return busy if busy is not None and self.machine.suspend(now, stream, SUSPENSION_S) else None
        self.machine.suspend(now, stream, SUSPENSION_S)
        stored = dispatched.stored
        last = dispatched.next - (not dispatched.is_busy)
        for number in range(last + 1, dispatched.last + 1):
            if (attempt := stored.attempts.get(number, 0)) > 0:  # counted in advance
                self._updates.count(stored, number, attempt - 1)
                self._tell_tried(stored, number, number, attempt - 1)
        self.machine.shorten(dispatched.run, last)
        self._dispatcher.shorten(dispatched, last)
        return last

    def _tell_tried(self, stored: StoredSpan, first: int, last: int, attempts: int) -> None:
        """Report attempts to the sender of shared messages. It passes them on if this node is lost."""
        if stored.is_shared:
            stream = SequenceKey(stored.journal_id, stored.to_agent, stored.priority)
            self._notes.tried(stream, stored.epoch, first, last, attempts)

    # -- jobs that this node takes over from their senders (``takeover.py``) -------------------------------------------

    def shared_streams(self) -> dict[SequenceKey, str]:
        """The streams with shared messages, each with its sender's node. Those that have none left are forgotten."""
        found = {}
        for agent_id, streams in list(self._shared.items()):
            for stream in list(streams):
                if self.machine.last_ended(stream) < self.machine.last(stream):
                    found[stream] = self._notes.senders[stream.journal_id]
                else:
                    del streams[stream]
                    self.recalled_at.pop(stream, None)
            if not streams:
                del self._shared[agent_id]
        return found

    def ask(self, stream: SequenceKey) -> None:
        """Ask the sender of a stream which messages it has given to other agents."""
        self._suspend([stream])

    def stored_of(self, run: ReceivedSpan) -> StoredSpan:
        return self._runs[run.row]

    def all_stored(self) -> Iterable[StoredSpan]:
        return self._runs.values()

    def held_up(self, now: float, for_s: float) -> Iterator[tuple[int, str, float]]:
        """Where messages wait for an agent that shows no sign of work: the agent, its message's id, and how long."""
        for dispatched in self._dispatcher.unfinished():
            silent_s = now - max(dispatched.began_at, dispatched.seen_at)
            run = dispatched.run
            if silent_s < for_s or dispatched.next > run.last:
                continue
            if not dispatched.is_busy or dispatched.next < run.last or any(self.machine.waiting_runs(run.stream)):
                yield run.stream.to_agent, dispatched.stored.ids()[dispatched.next - dispatched.stored.first], silent_s

    async def copy_of(self, run: ReceivedSpan) -> StoredSpan | None:
        """The messages of a run with their payloads; None if they are damaged, or have ended meanwhile."""
        stored = self._runs.get(run.row)
        if stored is None or not await self._load(run, stored) or stored.payloads is None or run.first < stored.first:
            return None
        return stored.part(run.first, run.last, stored.payloads)

    def give_away(self, stream: SequenceKey, runs: Iterable[ReceivedSpan]) -> None:
        """Delete runs that are in this node's outbox now, and continue their stream."""
        self._do(self.machine.give_away(self._runtime.clock(), stream, frozenset(runs)))

    # -- giving messages to handlers -----------------------------------------------------------------------------------

    def _go_on(self, dispatched: DispatchedSpan) -> None:
        """Process the progress of messages that were given to a handler."""
        now = self._runtime.clock()
        run = dispatched.run
        if dispatched.next > dispatched.reported:
            dispatched.reported = dispatched.next
            has_begun_next = not dispatched.is_over or dispatched.error is not None
            self._do(self.machine.handled(now, run, dispatched.next - 1, goes_on=has_begun_next))
        if dispatched.error is not None:
            if not self._is_leaving:  # else the node stops its handlers, which is no fault of the message
                self._do(self.machine.failed(now, run, dispatched.error))
        elif not dispatched.is_over and dispatched.next > dispatched.counted:
            dispatched.counted = dispatched.next
            attempt = dispatched.attempt if dispatched.next == run.first else 1
            self._updates.count(dispatched.stored, dispatched.next, attempt, may_wait=attempt == 1)
            self._tell_tried(dispatched.stored, dispatched.next, dispatched.next, attempt)

    def _do(self, effects: Iterable[ReceiverEffect]) -> None:
        self._runtime.timers.wake()
        for effect in effects:
            if isinstance(effect, DeliverSpan):
                if not self._is_leaving:
                    self._deliver(effect)
            elif isinstance(effect, DeleteMessages):
                self._delete(effect)
            elif isinstance(effect, AckStored):
                self._notes.kept(effect)
            elif isinstance(effect, Gap):
                self._notes.gap(effect)
            else:
                self._make_dead_letter(effect)

    def _delete(self, effect: DeleteMessages) -> None:
        for run in effect.runs:
            if effect.cause is RemovalCause.HANDLED:
                self._runtime.statistics.durable_handled += 1 + run.last - run.first
                self._tell_outcome(run, effect.cause.value, "")
                if self._has_moved(self._runs[run.row]):
                    self.note_outcome(self._ids_of(run), run.stream.to_agent)
            elif effect.cause is RemovalCause.MOVED:
                self.note_outcome(self._ids_of(run), 0)
            elif effect.cause is RemovalCause.REFUSED or run.row in self._refused_on_arrival:
                self._refuse(run)
                continue
            else:
                self._note_lost(LossCause.EXPIRED, run, "its ttl ran out before it was handled")
                self._tell_outcome(run, RemovalCause.EXPIRED.value, "")
            self._end(run)

    def _tell_outcome(self, run: ReceivedSpan, outcome: str, error: str) -> None:
        may_wait = run.last < self.machine.last(run.stream) and not self._is_leaving
        self._notes.handled(run, outcome, error, self._runs[run.row].epoch, may_wait=may_wait)

    def _has_moved(self, stored: StoredSpan) -> bool:
        """Whether messages had other numbers first, which their ids name, or were replayed."""
        if stored.message_id in self.outcomes:
            return True
        own = f":{stored.to_agent:x}:{stored.priority}:{stored.first:x}"
        return not stored.message_id.endswith(own)

    def note_outcome(self, ids: Iterable[str], done_by: int) -> None:
        """Remember which agent has done messages; 0 if another agent has them now."""
        for message_id in ids:
            self.outcomes[message_id] = done_by or self.outcomes.get(message_id, 0)
            if len(self.outcomes) > MOST_OUTCOMES:
                del self.outcomes[next(iter(self.outcomes))]

    def _tell_ended(self, stream: SequenceKey) -> None:
        """Report the progress to the sender of messages that it keeps too."""
        before_letters = [number - 1 for (_, number), key in self._unsaved_dead_letters.items() if key == stream]
        self._notes.ended(stream, min([self.machine.last_ended(stream), *before_letters]))

    def _on_dead_letters(self, letters: Iterable[NewDeadLetter]) -> None:
        """Report dead letters that are on the disk, because their senders need not keep them any more."""
        for letter in letters:
            stream = self._unsaved_dead_letters.pop((letter.row, letter.number), None)
            if stream is not None:
                self._tell_ended(stream)

    def _permitted(self, run: ReceivedSpan) -> tuple[ReceivedSpan, bool | None]:
        """The first messages of a run for which the policy decides the same, and that decision."""
        stored = self._runs[run.row]
        if stored.origin:  # its senders are agents of a node that is away, and no node may use another's agent ids
            stored.senders = [
                sender if self._mesh.home_of(sender) in (None, stored.origin) else NOBODY for sender in stored.senders
            ]
        senders = stored.senders[run.first - stored.first : 1 + run.last - stored.first]
        node_id = stored.sender_node
        is_sealed = stored.message_type >= SEALED
        may_send = {
            sender: self._mesh.may_reach(node_id, sender, stored.to_agent, stored.group, is_sealed)
            for sender in dict.fromkeys(senders)
        }
        first = may_send[senders[0]]
        if all(each is first for each in may_send.values()):
            return run, first
        differs = next(at for at, sender in enumerate(senders) if may_send[sender] is not first)
        return run._replace(last=run.first + differs - 1), first

    def _refuse(self, run: ReceivedSpan) -> None:
        """Make dead letters of messages that the policy refuses, so that they can be replayed once it allows them."""
        self._refused_on_arrival.pop(run.row, None)
        stored = self._runs[run.row]
        sender = stored.senders[run.first - stored.first]
        text = self._runtime.access.explain_message(stored.sender_node, sender, stored.to_agent, stored.group)
        self._note_lost(LossCause.REFUSED, run, text)
        self._tell_outcome(run, LossCause.REFUSED, text)
        self._report_dead_letter(self._ids_of(run)[0], stored.to_agent, text)
        self._end(run, FailedAttempts(text, self._runtime.wall_ms(), 0))

    async def withhold(self, message: StoredSpan, text: str) -> None:
        """Keep a message of this node as a dead letter, since its agent may not get it. Raises ``JournalError``."""
        await wait_for_callback(partial(self.table.withhold, message, FailedAttempts(text, message.timestamp_ms, 0)))
        self._runtime.losses.record_durable(
            LossCause.REFUSED, message.message_id, from_agent=message.senders[0], to_agent=message.to_agent, detail=text
        )
        self._report_dead_letter(message.message_id, message.to_agent, text)

    def _not_admitted(self, run: ReceivedSpan, part: ReceivedSpan, may_send: bool | None) -> None:
        """End messages that are forbidden. If their sender is not known now, try again later."""
        now = self._runtime.clock()
        if may_send is None:
            self._do(self.machine.failed(now, run, SENDER_UNKNOWN))
        else:
            self._do(self.machine.handled(now, run, part.last, cause=RemovalCause.REFUSED))

    def _deliver(self, effect: DeliverSpan) -> None:
        stored = self._runs[effect.run.row]
        part, may_send = self._permitted(effect.run)
        if not may_send:  # the policy may have changed while they waited
            self._runtime.loop.call_soon(self._not_admitted, effect.run, part, may_send)
        elif effect.must_count_first or stored.payloads is None or self._updates.uncommitted >= MAX_UNCOMMITTED:
            self._runtime.tasks.spawn(self._count_and_deliver(effect, part, stored))
        else:
            self._give(DispatchedSpan(effect.run, part.last, stored, effect.attempt, 0))

    async def _count_and_deliver(self, effect: DeliverSpan, counted: ReceivedSpan, stored: StoredSpan) -> None:
        run = effect.run
        if self._has_ended_at_last_attempt:
            await self._updates.written()  # else that message would be a dead letter if this one kills the process
            self._has_ended_at_last_attempt = False
        self._tell_tried(stored, counted.first, counted.last, effect.attempt)
        counting = self._updates.count_first(stored, counted, effect.attempt)
        _, is_there = await asyncio.gather(counting, self._load(run, stored))
        if effect.must_count_first and stored.is_shared and self._mesh.is_there(stored.second_text):
            await self._notes.heard_by(stored.second_text)
        part, may_send = self._permitted(counted)
        if not may_send:  # the policy has changed meanwhile
            self._not_admitted(run, part, may_send)
        elif is_there:
            self._give(DispatchedSpan(run, part.last, stored, effect.attempt, part.last))
        else:
            self._drop(run, LossCause.DAMAGED, "its row in the receiver's journal fails its checksum")

    def _give(self, dispatched: DispatchedSpan) -> None:
        """Give messages to their agent. Sealed ones, which share one sender, stay sealed in the journal."""
        stored = dispatched.stored
        if stored.message_type >= SEALED:
            node_id = stored.second_text or self._runtime.node_id
            payloads = stored.payloads or ()
            try:
                purpose = purpose_of_message(stored.senders[0], stored.to_agent)
                dispatched.opened = unsealed(self._runtime, node_id, payloads, purpose)
            except Refused as error:
                text = f"a sealed message cannot be opened: {error}"
                self._runtime.loop.call_soon(self._drop, dispatched.run, LossCause.REFUSED, text)
                return
        self._dispatcher.give(dispatched)

    def _drop(self, run: ReceivedSpan, cause: LossCause, text: str) -> None:
        """Report the messages of a run as lost, because they cannot be given to a handler."""
        self._note_lost(cause, run, text)
        self._tell_outcome(run, cause, text)
        self._end(run)
        self._do(self.machine.lost(self._runtime.clock(), run))

    async def _load(self, run: ReceivedSpan, stored: StoredSpan) -> bool:
        """Read the payloads of a run, and of the next ones of its stream. Returns False if they are damaged."""
        if stored.payloads is not None:
            return True
        wanted = {stored.row: stored}
        size = stored.payload_bytes
        for upcoming in self.machine.upcoming(run.stream, READ_AHEAD):
            ahead = self._runs[upcoming.row]
            size += ahead.payload_bytes
            if size > READ_AHEAD_BYTES:
                break
            if ahead.payloads is None:
                wanted[ahead.row] = ahead
        found = await read_payloads(self.table, list(wanted))
        for row, payloads in found.items():
            ahead = wanted[row]
            if (
                ahead.payloads is None
                and row in self._runs
                and (ahead is stored or self._cached_bytes + ahead.payload_bytes <= CACHED_BYTES)
            ):
                ahead.payloads = payloads[-(1 + ahead.last - ahead.first) :]  # the journal may still have ended ones
                self._cached_bytes += ahead.payload_bytes
        return stored.row in found

    def _make_dead_letter(self, effect: MakeDeadLetter) -> None:
        run = effect.run
        stored = self._runs[run.row]
        (message_id,) = self._ids_of(run)
        self._note_lost(LossCause.DEAD_LETTER, run, effect.error)
        self._tell_outcome(run, "handler_error", effect.error)
        self._report_dead_letter(message_id, stored.to_agent, effect.error)
        self._end(run, FailedAttempts(effect.error, self._runtime.wall_ms(), effect.attempts))

    def _report_dead_letter(self, message_id: str, to_agent: int, error: str) -> None:
        reason = (
            f"message {message_id} to agent {to_agent} is a dead letter ({error[:200]!r}): "
            "'zmesh dead-letters list' and network.dead_letters() list them; replay or purge them"
        )
        self._incidents.report(IncidentKind.DEAD_LETTER, source=str(to_agent), reason=reason)

    def _ids_of(self, run: ReceivedSpan) -> list[str]:
        stored = self._runs[run.row]
        return stored.ids()[run.first - stored.first :][: 1 + run.last - run.first]

    def _note_lost(self, cause: LossCause, run: ReceivedSpan, detail: str) -> None:
        stored = self._runs[run.row]
        senders = stored.senders[run.first - stored.first :]
        for message_id, from_agent in zip(self._ids_of(run), senders, strict=False):
            self._runtime.losses.record_durable(
                cause,
                message_id,
                from_agent=from_agent,
                to_agent=stored.to_agent,
                from_node=stored.second_text,
                detail=detail,
            )

    def _end(self, run: ReceivedSpan, failure: FailedAttempts | None = None) -> None:
        """Remove messages that have ended. With a ``failure``, they become dead letters."""
        stored = self._runs[run.row]
        if failure is None and stored.attempts.get(run.first, 0) >= self._attempts:
            self._has_ended_at_last_attempt = True
        is_over = stored.end(run.first, run.last)
        self.held_bytes -= MESSAGE_BYTES * (1 + run.last - run.first)
        if is_over:
            del self._runs[run.row]
            self.held_bytes -= stored.payload_bytes
            if stored.payloads is not None:
                self._cached_bytes -= stored.payload_bytes
            self._room_made()
        self._updates.ended(stored, run, failure, is_over=is_over)
        if stored.is_shared:
            if failure is not None:
                self._unsaved_dead_letters[run.row, run.first] = run.stream
            self._tell_ended(run.stream)

    def handle_timeout(self, now: float) -> float:
        """Returns when to call this again."""
        due = self.machine.next_deadline()
        if due is not None and due <= now:
            self._do(self.machine.handle_timeout(now))
        if self._suspended and now >= self._ask_at:
            self._ask(now)
        due = self._dispatcher.handle_timeout(now)
        return earliest(due, self.machine.next_deadline(), self._ask_at if self._suspended else None)

    @property
    def has_unfinished(self) -> bool:
        """Whether agents have been given messages that they have not finished."""
        return any(self._dispatcher.unfinished())

    # -- dead letters --------------------------------------------------------------------------------------------------

    async def dead_letters(self) -> list[DeadLetter]:
        """All dead letters, the oldest first. Raises ``JournalError``."""
        await self._updates.written()
        return await self.written_dead_letters()

    async def written_dead_letters(self) -> list[DeadLetter]:
        """The dead letters that are on the disk already. Raises ``JournalError``."""
        return await wait_for_callback(self.table.dead_letters)

    async def replay(self, letters: list[int]) -> int:
        """Give dead letters to handlers again, with no attempt counted. Returns how many there were."""
        await self._updates.written()
        found: list[StoredSpan] = await wait_for_callback(lambda done: self.table.replay(letters, done))
        now = self._runtime.clock()
        wall_ms = self._runtime.wall_ms()
        runs = [run for stored in found for run in self._restore(stored, now, wall_ms)]
        self.note_outcome([stored.message_id for stored in found], 0)
        self._do(self.machine.readmit(now, runs))
        return len(found)

    async def letters(self, letters: list[int]) -> list[StoredSpan]:
        """These dead letters with their payloads, except those that are gone."""
        await self._updates.written()
        return await wait_for_callback(lambda done: self.table.letters(letters, done))

    async def purge(self, letters: list[int] | None) -> int:
        """Delete these dead letters, or all. Returns how many there were."""
        await self._updates.written()
        return await wait_for_callback(lambda done: self.table.purge(letters, done))

    # -- reports on messages -------------------------------------------------------------------------------------------

    def find(self, message_id: str) -> tuple[int, int] | None:
        """The agent of a message that has not ended, and the attempts so far. Searches all messages here."""
        for stored in self._runs.values():
            if message_id in (ids := stored.ids()):
                return stored.to_agent, stored.attempts.get(stored.first + ids.index(message_id), 0)
        return None

    def last_numbers(self, prefix: str, to_agent: int, priority: int, number: int) -> tuple[int, int]:
        """The last stored number of a message's stream, at this process's start and now.

        ``prefix`` is the first part of its id: its epoch, or with earlier versions the beginning of its journal's id.
        """
        began = self.table.last_numbers
        for journal_id in dict.fromkeys((*self._notes.senders, *(key[0] for key in began))):
            key = SequenceKey(journal_id, to_agent, priority)
            epoch = self.table.epochs_of(*key).at(number)
            if self.machine.accepted(key) and prefix in (journal_id[:6].hex(), f"{epoch:012x}"):
                return began.get(key, 0), self.machine.last(key)
        return 0, 0


def run_of(stored: StoredSpan, now: float, wall_ms: int) -> ReceivedSpan:
    stream = SequenceKey(stored.journal_id, stored.to_agent, stored.priority)
    expires_at = on_clock(stored.expires_ms, now, wall_ms)
    attempts = stored.attempts.get(stored.first, 0) if stored.first == stored.last else 0
    return ReceivedSpan(
        stream, stored.first, stored.last, stored.row, expires_at, attempts, stored.is_shared, stored.is_suspect
    )


# -- attempts and ends, written to the journal after the fact ----------------------------------------------------------


class EndedMessages:
    """Messages that have ended, and are written together."""

    def __init__(self) -> None:
        self.runs: list[StoredSpan] = []  # whose messages have all ended
        self.begun: dict[int, StoredSpan] = {}  # by row: those with some messages left
        self.counted: list[int] = []  # rows whose attempts were counted
        self.new_dead_letters: list[NewDeadLetter] = []
        self.count = 0


class InboxUpdates:
    """Collects updates during a turn of the loop, and writes them at its end.

    Messages that have ended are written in one transaction at a time: the next one has all that ended meanwhile. A
    transaction that fails is repeated before the next, which could otherwise delete a message that is not a dead letter
    yet.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        table: InboxTable,
        incidents: IncidentLog,
        is_leaving: Callable[[], bool],
        on_dead_letters: Callable[[Iterable[NewDeadLetter]], None],
    ) -> None:
        """``on_dead_letters`` gets the dead letters that are committed."""
        self._loop = loop
        self.table = table
        self._incidents = incidents
        self._is_leaving = is_leaving
        self._on_dead_letters = on_dead_letters
        self._ended = EndedMessages()
        self._attempts: dict[int, int] = {}  # by row
        self._writing: EndedMessages | None = None
        self._is_idle = asyncio.Event()  # nothing is being written
        self._is_idle.set()
        self._is_scheduled = False
        self._is_gathering = False  # for ``GATHER_S`` after a write was submitted
        self.uncommitted = 0  # messages that have ended

    def ended(self, stored: StoredSpan, run: ReceivedSpan, failure: FailedAttempts | None, *, is_over: bool) -> None:
        """Add messages of a row that have ended, or become a dead letter. ``is_over``: the row has no others."""
        count = 1 + run.last - run.first
        self.uncommitted += count
        self._ended.count += count
        if not is_over and run.first > stored.first:  # their row stays, and the next process must skip them
            for number in range(run.first, run.last + 1):
                self.count(stored, number, ENDED)
        else:
            for number in [number for number in stored.attempts if is_over or run.first <= number <= run.last]:
                del stored.attempts[number]
                self._attempts.pop(stored.row_of(number), None)
                self._ended.counted.append(stored.row_of(number))
        if failure is not None:
            self._ended.new_dead_letters.append(NewDeadLetter(stored.row, run.first, failure, count - 1))
        if not is_over:
            self._ended.begun[stored.row] = stored
        elif failure is None or run.last < stored.last:  # else the row goes with the dead letter, which may be replayed
            self._ended.runs.append(stored)
        if self._is_due:
            self._write_soon()

    @property
    def _is_due(self) -> bool:
        return not self._is_gathering or self._ended.count >= GATHERED or bool(self._ended.new_dead_letters)

    def _gathered(self) -> None:
        self._is_gathering = False
        self.write()

    def count(self, stored: StoredSpan, number: int, attempt: int, *, may_wait: bool = False) -> None:
        """Count an attempt: a handler is given the message for the ``attempt``-th time.

        With ``may_wait`` a busy node gathers the counts, and writes none for a message that ends meanwhile.
        """
        stored.attempts[number] = self._attempts[stored.row_of(number)] = attempt
        if not (may_wait and self._is_gathering):
            self._write_soon()

    async def count_first(self, stored: StoredSpan, run: ReceivedSpan, attempt: int) -> None:
        """Like ``count``, for a run, and wait until it is on the disk. Retries while the disk fails."""
        stored.attempts |= dict.fromkeys(range(run.first, run.last + 1), attempt)
        attempts = {stored.row_of(number): attempt for number in range(run.first, run.last + 1)}
        for row in attempts:
            self._attempts.pop(row, None)  # an earlier count must not be written after this one
        while True:
            try:
                await wait_for_callback(lambda done: self.table.note_attempts(attempts, done))
            except JournalError as error:
                reason = f"a durable message cannot be handed out: {error}"
                self._incidents.begin(IncidentKind.JOURNAL_FAILED, source="attempts", reason=reason)
            else:
                return self._incidents.end(IncidentKind.JOURNAL_FAILED, source="attempts")
            await asyncio.sleep(RETRY_S)

    def _write_soon(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self.write)

    async def written(self) -> None:
        """Return when all ended messages are submitted to the journal, ahead of whatever is submitted next."""
        await self._is_idle.wait()
        self.write(is_urgent=True)

    def write(self, *, is_urgent: bool = False) -> None:
        """Write what was collected."""
        self._is_scheduled = False
        attempts = self._attempts
        self._attempts = {}
        deletes = self._writing is None and self._ended.count > 0 and (is_urgent or self._is_due)
        if (attempts or deletes) and not self._is_gathering:
            self._is_gathering = True
            self._loop.call_later(GATHER_S, self._gathered)
        if attempts:
            self.table.note_attempts(attempts)
        if deletes:
            self._is_idle.clear()
            self._writing, self._ended = self._ended, EndedMessages()
            self._delete(self._writing)

    def flush(self) -> None:
        """Write everything at once, because the journal will be closed."""
        if self._writing is not None:
            self._delete(self._writing)  # again, before what depends on it: it may fail
            self._writing = None
        self.write(is_urgent=True)

    def _delete(self, ended: EndedMessages) -> None:
        self.table.delete(
            ended.runs,
            begun=ended.begun.values(),
            counted=ended.counted,
            new_dead_letters=ended.new_dead_letters,
            done=lambda _, error: self.deleted(ended, error),
        )

    def deleted(self, ended: EndedMessages, error: Exception | None) -> None:
        """Finish a transaction. A failed one is repeated: else the next process would hand out the messages again."""
        if error is not None and not self._is_leaving():
            reason = f"messages that are handled cannot be deleted yet: {error}"
            self._incidents.begin(IncidentKind.JOURNAL_FAILED, source="handled messages", reason=reason)
            self._loop.call_later(RETRY_S, self._delete_again, ended)
        elif ended is self._writing:
            self._incidents.end(IncidentKind.JOURNAL_FAILED, source="handled messages")
            self.uncommitted -= ended.count
            self._on_dead_letters(ended.new_dead_letters)
            self._writing = None
            self._is_idle.set()
            self.write()

    def _delete_again(self, ended: EndedMessages) -> None:
        if not self._is_leaving():
            self._delete(ended)


# -- giving messages to handlers ---------------------------------------------------------------------------------------

LOOKS: Final = 10  # checks of a handler while it may be silent, but at least one each ``LOOK_S``
LOOK_S: Final = 10.0
MAX_ORIGINS: Final = 4096
STEPS_PER_TURN: Final = 64  # runs that are given, or have ended; then sockets and timers get their turn


class DispatchedSpan:
    """Messages of a run on their way through their agent's handler, one after the other."""

    __slots__ = (
        "attempt",
        "began_at",
        "counted",
        "error",
        "is_busy",
        "is_over",
        "last",
        "next",
        "opened",
        "origin",
        "reported",
        "run",
        "seen_at",
        "stored",
    )

    def __init__(self, run: ReceivedSpan, last: int, stored: StoredSpan, attempt: int, counted: int) -> None:
        self.run = run
        self.last = last  # of the messages that the handler may have now
        self.stored = stored
        self.opened: list[bytes] | None = None  # the payloads of sealed messages
        self.attempt = attempt  # of the first one
        self.counted = counted  # the last message whose attempt is counted
        self.next = run.first  # the first one that has not ended
        self.reported = run.first  # like ``next``, as far as the journal's machine knows
        self.error: str | None = None  # what the handler raised at ``next``
        self.is_busy = False  # the handler works on ``next``
        self.origin: Origin | None = None  # of its messages
        self.began_at = 0.0  # when the mailbox got the run, or the handler began with ``next``
        self.seen_at = 0.0  # when it began with ``next``, or last showed a sign of work
        self.is_over = False  # the handler gets no more of it

    def messages(self, origin: Origin, token: int, clock: Callable[[], float]) -> Iterator[ReceivedMessage]:
        """Yield the messages, as long as the handler returns from each. The others get their turn later."""
        run = self.run
        stored = self.stored
        message_type = MESSAGE_TYPES[stored.message_type]
        priority = PRIORITIES[stored.priority]
        skipped = run.first - stored.first
        ids = stored.ids_from(run.first)
        senders = stored.senders
        payloads = self.opened or stored.payloads or []
        for at in range(skipped, skipped + 1 + self.last - run.first):
            if self.is_busy or self.is_over or self.error is not None:
                return
            if run.expires_at is not None and at > skipped and run.expires_at <= clock():
                return
            self.is_busy = True
            self.began_at = self.seen_at = clock()
            yield ReceivedMessage(
                senders[at],
                stored.to_agent,
                payloads[at],
                message_type,
                stored.timestamp_ms,
                0,
                priority,
                next(ids),
                origin,
                token,
                _trace=stored.trace,
            )


class InboxDispatcher:
    """Gives messages to mailboxes in the way of requests, so that each has an outcome."""

    def __init__(
        self, runtime: NodeContext, mailboxes: Mailboxes, go_on: Callable[[DispatchedSpan], None], silence_s: float
    ) -> None:
        """``go_on`` gets the runs that were given to a mailbox, and those of which messages have ended.

        A handler that shows no sign of work for ``silence_s`` is cancelled.
        """
        self._runtime = runtime
        self._mailboxes = mailboxes
        self._go_on = go_on
        self._given: dict[int, DispatchedSpan] = {}
        self._next = 1
        self._credit = NoCredit()
        self._origins: dict[tuple[str, str], Origin] = {}  # by node and group
        self._to_give: deque[DispatchedSpan] = deque()
        self._moved: dict[int, DispatchedSpan] = {}  # runs to report to ``go_on``
        self._is_scheduled = False
        self._silence_s = silence_s
        self._look_at = 0.0  # when to check for silent handlers
        self.closed = None  # like an open outbox, because handlers answer to this object

    def give(self, dispatched: DispatchedSpan) -> None:
        """Give messages to their agent, in a callback of the loop: it may start a task, which no other task can."""
        self._to_give.append(dispatched)
        self._schedule()

    def _give(self, dispatched: DispatchedSpan) -> None:
        stored = dispatched.stored
        if stored.trace is not None:
            self._runtime.tracing.follow()
        mailbox = self._mailboxes.get(stored.to_agent)
        if mailbox is None:
            dispatched.error = "its agent was closed before it got to the message"
            dispatched.is_over = True
            self._go_on(dispatched)
            return
        token = self._next
        self._next = self._next + 1
        self._given[token] = dispatched
        origin = self._origins.get((stored.sender_node, stored.group))
        if origin is None:
            if len(self._origins) >= MAX_ORIGINS:
                self._origins.clear()  # most are probably names of groups
            origin = self._origins[stored.sender_node, stored.group] = Origin(
                stored.sender_node, "", stored.group or None, on_progress=self._seen
            )
        dispatched.origin, dispatched.began_at = origin, self._runtime.clock()
        messages = dispatched.messages(origin, token, self._runtime.clock)
        # At least one: the messages behind it follow only if the handler returns from it at once.
        answers_to: Any = self
        mailbox.deliver(Batch(messages, 1, self._credit, answers_to, 0, None, is_durable=True))
        self._moved[token] = dispatched

    def unfinished(self) -> list[DispatchedSpan]:
        """The messages that mailboxes or handlers have."""
        return [dispatched for dispatched in self._given.values() if dispatched.error is None]

    def stalled(self, now: float, stream: SequenceKey) -> DispatchedSpan | None:
        """The run of a stream, if its handler has had one message for ``STALLED_S``, or has not begun for so long."""
        for token, dispatched in self._given.items():
            if dispatched.run.stream == stream and token not in self._moved:
                return dispatched if now - dispatched.began_at >= STALLED_S else None
        return None

    def shorten(self, dispatched: DispatchedSpan, last: int) -> None:
        """Give the handler no message after ``last``."""
        dispatched.run = dispatched.run._replace(last=last)
        dispatched.last = last
        if last < dispatched.next:
            dispatched.is_over = True
            self._given = {token: each for token, each in self._given.items() if each is not dispatched}

    def append_reply(self, route: Route, correlation: int, payload: bytes) -> None:
        """Process an answer: a handler has returned or raised, or an iterating agent has replied."""
        dispatched = self._given.get(correlation)
        if dispatched is None:
            return
        dispatched.is_busy = False
        if route.kind is Kind.FAILURE:
            try:
                dispatched.error = ": ".join(decode_failure(payload))
            except ProtocolViolation as violation:
                dispatched.error = str(violation)
        else:
            dispatched.next += 1
        self._moved[correlation] = dispatched
        if not self._is_scheduled:
            self._schedule()

    def _seen(self, token: int) -> None:
        """Note a sign of work of a handler."""
        if (dispatched := self._given.get(token)) is not None:
            dispatched.seen_at = self._runtime.clock()

    def handle_timeout(self, now: float) -> float:
        """Stop the handlers that have been silent for too long. Returns when to call this again.

        The task of an agent that iterates is not cancelled. Its attempt fails all the same, as does that of a handler
        which ignores its cancellation.
        """
        if now < self._look_at:
            return self._look_at if self._given else inf
        self._look_at = now + min(self._silence_s / LOOKS, LOOK_S)
        for token, dispatched in self._given.items():
            silent_s = now - dispatched.seen_at
            if not dispatched.is_busy or silent_s < self._silence_s:
                continue
            text = f"its handler showed no sign of work for {self._silence_s:g} s: let it await message.progress()"
            self._mailboxes.handlers.stop(dispatched.origin, token, text)
            if silent_s > self._silence_s + CANCEL_GRACE_S:
                dispatched.error = text
                dispatched.is_busy = False
                self._moved[token] = dispatched
                self._schedule()
        return self._look_at if self._given else inf

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._runtime.loop.call_soon(self._turn)

    def _turn(self) -> None:
        """Give messages, and report their ends. Handlers that do not wait end at once, so one turn may process many."""
        try:
            for _ in range(STEPS_PER_TURN):
                if self._moved:
                    token = next(iter(self._moved))
                    dispatched = self._moved.pop(token)
                    if not dispatched.is_busy and (
                        dispatched.next > dispatched.reported or dispatched.error is not None
                    ):
                        dispatched.is_over = True
                        del self._given[token]
                        self._runtime.statistics.messages_delivered += max(
                            0, dispatched.next - dispatched.run.first - 1
                        )
                    self._go_on(dispatched)
                elif self._to_give:
                    self._give(self._to_give.popleft())
                else:
                    break
        finally:
            self._is_scheduled = False
            if self._moved or self._to_give:
                self._schedule()
