"""``SendOrder``: keeps a node's messages behind those that ended programs of its machine have stored before them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from math import inf
from typing import Final

from zmesh.base.bounded import BoundedTable
from zmesh.base.incidents import IncidentKind
from zmesh.messaging.durable.expiry import wait_deadline
from zmesh.messaging.durable.outbox.shipping import Shipper
from zmesh.messaging.durable.siblings.unsent import MachineOutboxes, Unsent, receiver_id
from zmesh.messaging.durable.spans import OutboxSpans
from zmesh.messaging.protocol.durable.effects import OutboxKey, SentSpan
from zmesh.messaging.runtime import NodeRuntime

# While messages wait, the siblings' files are read at this interval.
POLL_S: Final = 0.05
# A reading is used for this long, so that a burst to many agents needs only one.
FRESH_S: Final = 0.25
# A wait is abandoned after this long without progress, so that a suspended program cannot block another one.
STALL_S: Final = 15.0
# A leaving node takes a sibling for stalled after this time, which is longer than the heartbeats in its index.
QUIET_S: Final = 4.0
# Even a hurried exit waits this long for a reading, on which its own messages depend.
LAST_READING_S: Final = 1.0
MAX_OVERTAKING: Final = 1000  # This many sequences are remembered whose TTLs have ended a wait.
STUCK: Final = "check whether that node's program is suspended, or whether 'zmesh doctor' reports its files"
SHORT_TTL: Final = "their TTL allows no longer wait, so use a longer one if the order matters"

# Each sibling's unsent messages, or None while those are not known.
Outboxes = Mapping[str, list[Unsent] | None]


class HeldSequence:
    """A sequence whose next span is held back."""

    def __init__(self, now: float) -> None:
        self.progress_at = now
        # The siblings that it waits for, each with its last known messages for the same receiver.
        self.blockers: dict[str, list[Unsent] | None] = {}
        # The TTLs of the messages up to ``checked_up_to`` end the wait at this time.
        self.ttl_deadline = inf
        self.checked_up_to = 0

    def update(self, now: float, blockers: Outboxes) -> None:
        """Record what the span waits for now. A sibling that only starts and fails again makes no progress."""
        known = {name: self.blockers.get(name) if unsent is None else unsent for name, unsent in blockers.items()}
        if known != self.blockers:
            self.progress_at = now
        self.blockers = known


class SendOrder:
    """Holds a span back while a sibling has unsent messages for its receiver, from a run that ended before it.

    Each node name has its own journal, so a program's runs can leave their messages in several. Every node applies
    this rule, also a revived one. The journals therefore take turns, in the order of the runs, and the receiver's
    ``PathOrder`` keeps that order. Programs that ran at the same time do not wait for each other.

    A wait is always for strictly older messages. Journals can still block each other if their sequences mix several
    addresses, which ends like any stall: after ``STALL_S``, with an incident.

    The files are read before the first message to a receiver, and again when its node has changed. In
    between, ``may_send`` is one lookup.
    """

    def __init__(self, runtime: NodeRuntime, spans: OutboxSpans, shipper: Shipper, machine: MachineOutboxes) -> None:
        self._runtime = runtime
        self._clock = runtime.clock
        self._spans = spans
        self._shipper = shipper
        self._machine = machine
        self._outboxes: Outboxes = {}
        self._read_at = -inf
        # Maps (receiver, priority) to the siblings' entries for it.
        self._by_receiver: dict[OutboxKey, list[tuple[str, Unsent]]] = {}
        self._unknown: list[str] = []
        # Maps a receiving node to each (agent, priority, ``receiver_id``) for which no sibling has messages.
        self._clear: dict[str, set[tuple[int, int, int]]] = {}
        # These siblings have stalled, and are not awaited for as long as they have these messages.
        self._abandoned: dict[str, list[Unsent] | None] = {}
        # The messages of these sequences up to the given number have waited for as long as their TTLs allow.
        self._overtaking: BoundedTable[OutboxKey, int] = BoundedTable(MAX_OVERTAKING)
        self._waits: dict[OutboxKey, HeldSequence] = {}
        # ``may_send`` has refused these sequences since they were last offered.
        self._held: set[OutboxKey] = set()
        self._polling: asyncio.Task[None] | None = None
        self._reading: asyncio.Task[None] | None = None
        self._has_offered = asyncio.Event()
        self._leave_at = inf
        self._is_closed = False
        shipper.machine.may_send = self.may_send

    def node_changed(self, node_id: str) -> None:
        """Read the files again before the next message to a node, because its agents may have been absent."""
        self._clear.pop(node_id, None)

    @property
    def is_waiting_for_siblings(self) -> bool:
        return any(wait.blockers for wait in self._waits.values())

    async def finish(self, timeout_s: float, *, outlasts_stalls: bool = False) -> None:
        """Before this node leaves, wait for its held spans. Those that remain are sent when the machine next runs.

        The first call's ``timeout_s`` limits all waits for siblings. With ``outlasts_stalls``, it applies only while
        they make progress. Otherwise a program whose runs are all short would wait for a stalled sibling for ever.
        """
        self._leave_at = min(self._leave_at, self._clock() + timeout_s)
        read_by = self._clock() + self._runtime.with_min_wait(LAST_READING_S)
        while self._waits:
            now = self._clock()
            is_reading = now < read_by and not all(wait.blockers for wait in self._waits.values())
            is_stalled = any(now > wait.progress_at + QUIET_S for wait in self._waits.values())
            if now >= self._leave_at and not is_reading and not (outlasts_stalls and is_stalled):
                return
            self._has_offered.clear()
            await self._has_offered.wait()

    def close(self) -> None:
        self._is_closed = True
        self._waits = {}
        self._has_offered.set()
        for task in (self._polling, self._reading):
            if task is not None:
                task.cancel()

    # -- the decision --------------------------------------------------------------------------------------------------

    def may_send(self, node_id: str, span: SentSpan) -> bool:
        """Whether a span may leave for a node now. If not, its sequence is offered again later."""
        stored = self._spans.stored.get(span)
        if stored is None:
            return True
        key = span.to_agent, span.priority, receiver_id(stored) if stored.target or stored.pin else span.to_agent
        if key in self._clear.get(node_id, ()) or span.first <= self._overtaking.get(span.sequence, 0):
            return True
        now = self._clock()
        if now > self._read_at + FRESH_S:
            self._hold(span.sequence)
            return False
        entries = list(self._entries_for(*key))
        if not (entries or self._unknown):
            self._clear.setdefault(node_id, set()).add(key)
            return True
        older: dict[str, list[Unsent]] = {}
        for name, unsent in entries:
            if unsent.run_end_ms < stored.timestamp_ms:
                older.setdefault(name, []).append(unsent)
        if not (older or self._unknown):
            return True
        self._hold(span.sequence).update(now, {**older, **dict.fromkeys(self._unknown)})
        return False

    def _entries_for(self, to_agent: int, priority: int, addressed: int) -> Iterator[tuple[str, Unsent]]:
        for receiver in dict.fromkeys((to_agent, addressed)):
            yield from self._by_receiver.get((receiver, priority), ())

    def _hold(self, sequence: OutboxKey) -> HeldSequence:
        self._held.add(sequence)
        if sequence not in self._waits:
            self._waits[sequence] = HeldSequence(self._clock())
        if not self._is_closed and (self._polling is None or self._polling.done()):
            self._polling = self._runtime.tasks.spawn(self._poll())
        return self._waits[sequence]

    # -- waiting -------------------------------------------------------------------------------------------------------

    async def _poll(self) -> None:
        while self._waits:
            # The reading has its own task, because a suspended sibling may have locked the directories.
            if self._reading is None or self._reading.done():
                self._reading = self._runtime.tasks.spawn(self._read())
            await asyncio.wait([self._reading], timeout=POLL_S)
            self._end_overdue_waits()
            self._offer_again()
            if self._waits and self._reading.done():
                await asyncio.sleep(POLL_S)

    async def _read(self) -> None:
        try:
            self._outboxes = await self._machine.read()
        finally:
            self._read_at = self._clock()  # An unexpected error is reported, and must not block the messages.
        self._index()

    def _index(self) -> None:
        self._by_receiver = {}
        self._unknown = []
        for name, outbox in self._outboxes.items():
            if name in self._abandoned and outbox in (None, self._abandoned[name]):
                continue
            self._abandoned.pop(name, None)
            if outbox is None:
                self._unknown.append(name)
            for unsent in outbox or ():
                for receiver in unsent.receivers:
                    self._by_receiver.setdefault((receiver, unsent.priority), []).append((name, unsent))

    def _offer_again(self) -> None:
        machine = self._shipper.machine
        sequences = [machine.sequences[key] for key in self._waits if key in machine.sequences]
        self._held.clear()
        self._shipper.apply(machine.advance(self._clock(), sequences), sends_now=True)
        self._waits = {key: wait for key, wait in self._waits.items() if key in self._held}
        self._has_offered.set()

    def _end_overdue_waits(self) -> None:
        now = self._clock()
        stall_s = self._runtime.with_min_wait(STALL_S)
        machine = self._shipper.machine
        for sequence, wait in self._waits.items():
            if sequence not in machine.sequences:
                continue
            expiries = machine.expiries_after(*sequence, wait.checked_up_to)
            wait.ttl_deadline = min(wait.ttl_deadline, wait_deadline(now, expiries))
            wait.checked_up_to = machine.sequences[sequence].newest
            if now >= wait.ttl_deadline:
                self._overtaking.put(sequence, wait.checked_up_to, as_newest=True)
                self._report(sequence, wait, SHORT_TTL)
            elif wait.blockers and now >= wait.progress_at + stall_s:
                self._abandoned |= {name: self._outboxes.get(name) for name in wait.blockers}
                self._index()
                self._report(sequence, wait, STUCK)

    def _report(self, sequence: OutboxKey, wait: HeldSequence, advice: str) -> None:
        to_agent, _ = sequence
        for name in wait.blockers:
            reason = (
                f"node {name} may have earlier durable messages for {self._runtime.agent_names.of(to_agent)}, but has "
                f"not sent them, so the agent gets newer ones first: {advice}"
            )
            self._runtime.incidents.report(IncidentKind.MESSAGES_ELSEWHERE, source=name, reason=reason)
