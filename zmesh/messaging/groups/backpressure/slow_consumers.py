"""Detects slow subscribers, so that one stalled agent does not stop its whole group.

A publisher may have one *window* of bytes outstanding. Each message uses *credit* from that window, which returns when
the message is handled. To *waive* credit is to return it before then. An agent's *backlog* is what it has received but
not handled.

Four words describe a *slow consumer*, an agent that does not keep up:

    word     the agent                                        what follows
    behind   has had a backlog for ``BEHIND_S``               publishers that it keeps waiting are asked to slow down
    stalled  has kept a publisher waiting for                 it is skipped at once if that holds back another
             ``STALL_LIMIT_S``, and so stalls it too          subscriber, and otherwise after ``PAUSE_LIMIT_S``
    skipped  is not waited for, until it has handled most     it misses the messages that do not fit into its buffer,
             of its backlog                                   and is told which
    full     has reached its limit of memory                  all its publishers wait, so it may become stalled

The limit of memory is needed because a backlog that is spread over many topics or publishers fills none of their
windows. ``throttle_requests.py`` asks publishers to slow down.

A subscription with ``Overflow.BLOCK`` *blocks*: it is never skipped, although the agent's other subscriptions may be.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import inf
from typing import Final, Protocol

from msgspec import Struct

from zmesh.base.incidents import IncidentKind
from zmesh.base.process.timers import TimerGroup
from zmesh.base.wildcards import covers
from zmesh.messaging.mailboxes.mailbox import Mailbox
from zmesh.messaging.outbox import Origin
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.protocol.topic_subscriber import ROOM_WINDOWS, URGENT_BYTES
from zmesh.messaging.protocol.topics import LAG_LIMIT_S
from zmesh.messaging.runtime import NodeRuntime

# One agent may keep a publisher waiting for this long. After ``LAG_LIMIT_S``, the publisher would stop waiting for
# this node, and even the node's healthy agents could miss messages.
STALL_LIMIT_S: Final = LAG_LIMIT_S - 1.0
# Skipping protects other subscribers. If there are none to protect, an agent may make no progress for this long, which
# outlasts the usual stall of a database, but does not let a hung subscriber stop its publishers for good.
PAUSE_LIMIT_S: Final = 30.0
# A publisher's refusal of such a pause holds for this time. The node asks again at each check.
REFUSAL_LIFETIME_S: Final = 1.0
# An agent counts as "behind" once it has had a backlog for this many seconds.
BEHIND_S: Final = 2.0
CHECK_INTERVAL_S: Final = 0.25
# At most this many gaps are stored for a skipped agent. A gap is a range of messages that the agent missed from one
# publisher in one group. Stored gaps are reported when the agent recovers. Any further gaps are reported at once.
MAX_GAPS: Final = 1000
# An agent is *full* once its backlog takes this many windows of memory, on all topics and from all publishers together.
# It stays so until it has freed a window.
MAX_MEMORY_WINDOWS: Final = 32
# Each waiting message and each batch of them needs about this much memory, beyond its size on the wire. A batch of
# several messages also has the iterators that create them.
MESSAGE_MEMORY_BYTES: Final = 40
BATCH_MEMORY_BYTES: Final = 540
ITERATORS_MEMORY_BYTES: Final = 1100
# Some handlers are always slow. So an agent counts as working until a message takes this many times as long as its
# slowest recent one.
PACE_TOLERANCE: Final = 2
# That allowance has a limit, because one long pause, such as at a breakpoint, looks like a slow message.
MAX_MESSAGE_S: Final = 300.0
REMEDIES: Final = (
    "give it overflow=Overflow.BLOCK or a queue= of its own if it needs every event, newest=True if it needs only the "
    "latest, or overflow=Overflow.DROP_OLDEST if it may miss some; or publish with topic(..., wait=False)"
)


class GroupSource(Protocol):
    """A source of published messages: a peer's topic, a local topic, or a neighbour in a broadcast tree."""

    origin: Origin

    def release(self, size: int) -> None:
        """Return ``size`` bytes of flow control credit to this source."""

    def needs_throttle(self, credit: ConsumerCredit, now: float) -> bool:
        """Whether the agent that holds ``credit`` is behind, and keeps this source's sender waiting."""

    def is_stalled_by(self, credit: ConsumerCredit, now: float, wait_s: float) -> bool:
        """Whether the agent that holds ``credit`` has kept this source's sender waiting for ``wait_s`` seconds."""

    @property
    def serves_other_nodes(self) -> bool:
        """Whether stalling this source also stalls other nodes."""


class ConsumerCredit(Struct, eq=False):
    """Counts the bytes that one agent has received from one source, but has not handled yet."""

    consumer: Consumer
    # The source gets its credit back as the agent handles messages. This is None for a skipped agent, because sources
    # do not wait for it.
    source: GroupSource | None
    topic: bytes
    size: int = 0
    # ``size`` last rose above zero at this time.
    since: float = 0.0
    # The source already has the credit for this part of ``size``.
    waived_bytes: int = 0
    # The source's publisher has last said at this time that waiting holds back another subscriber.
    refused_at: float = -inf

    def release(self, size: int) -> None:
        """Record that the agent has handled ``size`` bytes, and return their credit unless it was waived before.

        The waived bytes count as handled last, so that they never delay other credit. For example, with a backlog of
        100 bytes of which 60 are waived, handling 50 returns a credit of 40, and leaves 50 waived bytes.
        """
        consumer = self.consumer
        source = self.source
        self.size -= size
        consumer.held_bytes -= size
        consumer.released_bytes += size
        if source is not None:
            if not self.size:
                consumer.credits_held.pop(source, None)
            credit_bytes = size
            if self.waived_bytes and self.waived_bytes > self.size:
                remaining_bytes = max(self.size, 0)
                already_returned_bytes = self.waived_bytes - remaining_bytes
                credit_bytes -= already_returned_bytes
                self.waived_bytes = remaining_bytes
            source.release(credit_bytes)

    def waive(self) -> None:
        """Return all credit to the source, although the agent has yet to handle the messages."""
        size = self.size - self.waived_bytes
        self.waived_bytes = self.size
        if self.source is not None:
            self.source.release(size)


class _BacklogTimer:
    """Estimates how long messages wait: takes the backlog as a sample, times it, and then takes the next sample.

    The caller may count in bytes or in messages.
    """

    def __init__(self) -> None:
        self._delay_s = 0.0
        self._sample_began_at = 0.0
        # The sample is handled once the agent has handled this much in all.
        self._sample_end = 0

    def measure_delay_s(self, now: float, handled: int, backlog: int) -> float:
        sample_age_s = now - self._sample_began_at
        if handled < self._sample_end:
            # The age of an unfinished sample is a lower bound, and that of a finished one is an upper bound.
            self._delay_s = max(self._delay_s, sample_age_s)
        else:
            self._delay_s = min(self._delay_s, sample_age_s) if backlog else 0.0
            self._sample_began_at = now
            self._sample_end = handled + backlog
        return self._delay_s


class Consumer:
    """Tracks how many bytes of published messages one agent has received but not handled yet.

    Delivery only updates the byte counts. A periodic check calls ``measure``, which derives from them whether the agent
    is working, how fast, and how long its messages wait.
    """

    def __init__(self, agent_id: int, window_bytes: int) -> None:
        self.agent_id = agent_id
        self._window_bytes = window_bytes
        self.credits_held: dict[GroupSource, ConsumerCredit] = {}
        self.may_stall_publishers = True
        # The agent has joined these groups or patterns with ``Overflow.BLOCK``.
        self.blocking_groups: dict[str, None] = {}
        self.held_bytes = 0
        # ``released_bytes`` counts all bytes that the agent has handled. ``checked_bytes`` is its value at the last
        # periodic check. If the two differ, the agent has made progress.
        self.released_bytes = self.checked_bytes = 0

        # -- whether the agent is working
        # Three times are needed, because a loop over a topic finishes many messages before it releases their credit.
        # ``progress_at`` gives the pace in bytes: the agent last released credit then, or began to have a backlog.
        self.progress_at = 0.0
        # ``worked_at`` is the last sign of life: the agent finished a message, or was within its usual time for one.
        self.worked_at = -inf
        # ``message_began_at`` times the current message: the previous one ended then, or the backlog began.
        self.message_began_at = 0.0
        # The slowest message took this long. That is forgotten after a window of fast messages.
        self._slowest_s = 0.0
        self._forget_slowest_at_bytes = 0

        # -- how far behind it is
        # This many measurements in a row have shown a pace at which the backlog takes longer than publishers wait.
        self.slow_measurements = 0
        # A message waits about this long in the backlog.
        self.delay_s = 0.0
        self._backlog_timer = _BacklogTimer()
        # The first entry of ``credits_held`` has been the same since this time.
        self.oldest_credit_since = 0.0
        self._oldest_credit: ConsumerCredit | None = None

        # The agent has been full since this time, not counting excused time. The value is infinity if it is not full.
        self.full_since = inf

        # -- while it is skipped
        self.is_skipped = False
        # Recovery is measured against the backlog that the agent had when the skipping began.
        self.initial_backlog_bytes = 0
        # A skipped agent still gets some urgent messages when its buffer is full. This counts their bytes.
        self.urgent_bytes = 0
        # These missed messages have not been reported to the agent yet. Each value is (first sequence number, count).
        self.gaps: dict[Origin, tuple[int, int]] = {}

    def blocks(self, group: str | None) -> bool:
        """Whether the agent must never be skipped on a group, or on any that a pattern matches."""
        if group is None:
            return False
        return group in self.blocking_groups or any(covers(pattern, group) for pattern in self.blocking_groups)

    def may_pause(self, group: str | None, now: float) -> bool:
        """Whether ``PAUSE_LIMIT_S`` still protects the agent. Broadcasts also reach agents that never read."""
        return group is not None and not self.blocks(group) and now < self.message_began_at + PAUSE_LIMIT_S

    @property
    def is_full(self) -> bool:
        return self.full_since != inf

    def excuse_until(self, at: float) -> None:
        """Do not count the time before ``at`` as a stall of a full agent."""
        self.full_since = max(self.full_since, at)

    def record_work(self, now: float) -> None:
        """Record that the agent, which had a backlog, has finished a message."""
        took_s = now - self.message_began_at
        self.message_began_at = self.worked_at = now
        if took_s >= BEHIND_S:
            self._slowest_s = max(self._slowest_s, took_s)
            self._forget_slowest_at_bytes = self.checked_bytes + self._window_bytes
        elif self.checked_bytes >= self._forget_slowest_at_bytes:
            self._slowest_s = 0.0

    def measure(self, now: float) -> None:
        """Update all measurements. Doing that periodically saves reading the clock for each message."""
        handled_bytes = self.released_bytes - self.checked_bytes
        if handled_bytes:
            self._record_progress(now, handled_bytes)
        else:
            self._allow_for_slow_message(now)
        self.delay_s = self._backlog_timer.measure_delay_s(now, self.released_bytes, self.held_bytes)
        oldest_credit = next(iter(self.credits_held.values()), None)
        if oldest_credit is not self._oldest_credit:
            self._oldest_credit = oldest_credit
            self.oldest_credit_since = now

    def _record_progress(self, now: float, handled_bytes: int) -> None:
        # Estimate how long the backlog will take at the pace since the last progress.
        backlog_s = (now - self.progress_at) * self.held_bytes / handled_bytes
        if backlog_s > LAG_LIMIT_S:
            self.slow_measurements += 1
        else:
            self.slow_measurements = 0
        self.record_work(now)
        self.checked_bytes = self.released_bytes
        self.progress_at = now

    def _allow_for_slow_message(self, now: float) -> None:
        """Count an agent without progress as working, if its recent messages have taken long too.

        For example, after a message of 10 s, the next may take 20 s. Publishers wait for ``LAG_LIMIT_S`` (5 s) after
        ``worked_at``, so that time advances during the first 15 s.
        """
        allowed_s = min(PACE_TOLERANCE * self._slowest_s, MAX_MESSAGE_S)
        if now + LAG_LIMIT_S < self.message_began_at + allowed_s:
            self.worked_at = now


class SlowConsumers:
    """Keeps one stalled agent from stopping the delivery of published messages to other agents.

    A publisher gets its credit back only as this node's agents handle its messages, so one agent can keep it waiting.
    If that delays other agents for ``STALL_LIMIT_S``, the agent is skipped.

    Publishers do not wait for a skipped agent. It gets the messages that fit into its buffer, and is told which
    messages it has missed. An agent that makes progress avoids this by throttling its publishers
    (``ThrottleRequests``), unless that would hold back a faster subscriber.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        mailboxes: Mapping[int, Mailbox],
        receivers: Callable[[bytes], int],
        missed: Callable[[int, Origin, int, int], None],
    ) -> None:
        """Begin without any consumers.

        ``receivers(topic)`` returns the number of local agents that receive a topic.
        ``missed(agent_id, origin, first, count)`` tells an agent that it has missed ``count`` messages, starting at
        sequence number ``first``.
        """
        self._runtime = runtime
        self._mailboxes = mailboxes
        self._receivers = receivers
        self._missed = missed
        # By default, this equals ``STALL_LIMIT_S``. If the configuration makes publishers wait longer than
        # ``LAG_LIMIT_S``, it grows too, and still ends a second before they give up.
        self._wait_s = runtime.with_min_wait(LAG_LIMIT_S) - (LAG_LIMIT_S - STALL_LIMIT_S)
        self._buffer_bytes = ROOM_WINDOWS * runtime.window_bytes
        self._window_bytes = runtime.window_bytes
        self._consumers: dict[int, Consumer] = {}
        # The messages of queue groups use no credit of a topic, so their members' mailboxes are timed instead.
        self._mailbox_timers: dict[int, _BacklogTimer] = {}
        # This ordered set has the consumers that are holding unhandled messages, or were at the last check.
        self.holding: dict[Consumer, None] = {}
        self._check_at = 0.0
        # These are called with the time, after each periodic check, and when an agent has become full.
        self.on_checked: list[Callable[[float], None]] = []

    # -- delivering messages -------------------------------------------------------------------------------------------

    def credit_for(
        self, agent_id: int, source: GroupSource, topic: bytes, urgent_bytes: int = 0
    ) -> ConsumerCredit | None:
        """Return the counter of an agent's unhandled bytes from ``source``, or None if the agent's buffer is full.

        Call this before delivering messages to the agent. Then pass the counter to ``hold``, or call ``skip`` if the
        result is None.

        For urgent messages, pass their size as ``urgent_bytes``. A full buffer still accepts some urgent messages.
        """
        consumer = self._consumers.get(agent_id)
        if consumer is None:
            consumer = self._consumers[agent_id] = Consumer(agent_id, self._runtime.window_bytes)
        if not consumer.is_skipped or consumer.blocks(source.origin.group):
            return consumer.credits_held.get(source) or ConsumerCredit(consumer, source, topic)
        # Once a skipped agent has missed messages, its buffer counts as full until the gaps have been reported.
        if consumer.gaps or consumer.held_bytes >= self._buffer_bytes or consumer.is_full:
            if not urgent_bytes or consumer.urgent_bytes >= URGENT_BYTES:
                return None
            consumer.urgent_bytes += urgent_bytes
        return ConsumerCredit(consumer, None, topic)

    def hold(self, credit: ConsumerCredit, size: int) -> int:
        """Add ``size`` bytes to an agent's backlog, and return how much of the publisher's credit they use.

        The result is normally ``size``. It is 0 for a skipped agent, because publishers do not wait for it.
        """
        consumer = credit.consumer
        source = credit.source
        if consumer not in self.holding:
            self.holding[consumer] = None
            self._runtime.timers.wake_later(TimerGroup.TOPICS)
            consumer.progress_at = consumer.message_began_at = self._runtime.clock()
        credit.size += size
        consumer.held_bytes += size
        # A flood can exceed the limit many times over before the next periodic check.
        if consumer.held_bytes >= self._window_bytes and not consumer.is_full:
            self._check_memory(consumer)
        if source is None:
            return 0
        if credit.size and source not in consumer.credits_held:
            credit.since = self._runtime.clock()
            consumer.credits_held[source] = credit
        return size

    def _check_memory(self, consumer: Consumer) -> None:
        """Update whether an agent is full."""
        memory_bytes = consumer.held_bytes
        mailbox = self._mailboxes.get(consumer.agent_id)
        if mailbox is not None and memory_bytes:
            messages = mailbox.backlog.load
            batches = len(mailbox.backlog)
            memory_bytes += messages * MESSAGE_MEMORY_BYTES + batches * BATCH_MEMORY_BYTES
            memory_bytes += min(batches, messages - batches) * ITERATORS_MEMORY_BYTES
        if memory_bytes < (MAX_MEMORY_WINDOWS - 1) * self._window_bytes:
            consumer.full_since = inf
        elif memory_bytes >= MAX_MEMORY_WINDOWS * self._window_bytes and not consumer.is_full:
            consumer.full_since = self._runtime.clock()
            self._runtime.loop.call_soon(self._notify_checked, consumer.full_since)

    def skip(self, agent_id: int, origin: Origin, first: int, count: int) -> None:
        """Record that a skipped agent has missed ``count`` messages, starting at sequence number ``first``."""
        name = self._runtime.agent_names.of(agent_id)
        detail = f"{name} is a slow consumer: its mailbox was still full of earlier messages"
        self._runtime.losses.record(
            LossCause.TOPIC_GAP,
            origin.id_prefix,
            first,
            count,
            detail=detail,
            from_node=origin.node_id,
            to_agent=agent_id,
            group=origin.group,
        )
        gaps = self._consumers[agent_id].gaps
        if origin in gaps or len(gaps) < MAX_GAPS:
            gap_first, gap_count = gaps.get(origin, (first, 0))
            gaps[origin] = gap_first, gap_count + count
        else:
            self._missed(agent_id, origin, first, count)

    # -- single agents -------------------------------------------------------------------------------------------------

    def never_stall_for(self, agent_id: int) -> None:
        """Allow this agent to be skipped even if it delays no other agent.

        By default, a publisher keeps waiting for an agent that is its only receiver.
        """
        consumer = self._consumers.setdefault(agent_id, Consumer(agent_id, self._runtime.window_bytes))
        consumer.may_stall_publishers = False

    def set_blocking(self, agent_id: int, group: str, *, is_on: bool) -> None:
        """Record whether an agent subscribes to a group or pattern with ``Overflow.BLOCK``."""
        if is_on:
            consumer = self._consumers.setdefault(agent_id, Consumer(agent_id, self._runtime.window_bytes))
            consumer.blocking_groups[group] = None
        elif agent_id in self._consumers:
            self._consumers[agent_id].blocking_groups.pop(group, None)

    def get(self, agent_id: int) -> Consumer | None:
        return self._consumers.get(agent_id)

    def largest_backlog_from(self, source: GroupSource) -> int:
        """Return the most bytes of a source that any one agent has yet to handle."""
        return max(
            (consumer.credits_held[source].size for consumer in self.holding if source in consumer.credits_held),
            default=0,
        )

    def record_work(self, agent_id: int) -> None:
        """Record that a reader has finished one of the messages that it has taken from the agent's mailbox."""
        consumer = self._consumers.get(agent_id)
        if consumer is not None and consumer in self.holding:
            consumer.record_work(self._runtime.clock())

    def measure_mailbox_delay_s(self, mailbox: Mailbox) -> float:
        """Estimate how long messages wait in a mailbox. The estimate needs a call about twice per second."""
        timer = self._mailbox_timers.setdefault(mailbox.agent_id, _BacklogTimer())
        waiting = mailbox.backlog.queued
        return timer.measure_delay_s(self._runtime.clock(), mailbox.delivered - waiting, waiting)

    def describe(self, agent_id: int) -> str:
        """Name an agent for a warning, by its function or loop if it is the subscriber of a typed topic."""
        mailbox = self._mailboxes.get(agent_id)
        if mailbox is not None and mailbox.subscriber:
            return mailbox.subscriber
        return self._runtime.agent_names.of(agent_id)

    def describe_slowest(self, agent_ids: list[int]) -> str:
        """Name the agent with the largest backlog among those that publishers wait for. Returns "" if there is none."""
        consumers = (self._consumers.get(agent_id) for agent_id in agent_ids)
        awaited = [consumer for consumer in consumers if consumer is not None and consumer.credits_held]
        slowest = max(awaited, key=lambda consumer: consumer.held_bytes, default=None)
        return "" if slowest is None else self.describe(slowest.agent_id)

    def slowest_blocker(self, group: str) -> int | None:
        """Return the agent with the largest backlog among those that have chosen ``Overflow.BLOCK`` for a group."""
        blockers = [consumer for consumer in self.holding if consumer.blocks(group)]
        slowest = max(blockers, key=lambda consumer: consumer.held_bytes, default=None)
        return None if slowest is None else slowest.agent_id

    def is_behind(self, agent_id: int) -> bool:
        """Whether an agent is skipped, or has had a backlog from one publisher for at least ``BEHIND_S``."""
        consumer = self._consumers.get(agent_id)
        if consumer is None:
            return False
        limit = self._runtime.clock() - BEHIND_S
        return consumer.is_skipped or any(credit.since <= limit for credit in consumer.credits_held.values())

    def forget(self, agent_id: int) -> None:
        """Forget an agent that was closed."""
        self._mailbox_timers.pop(agent_id, None)
        consumer = self._consumers.pop(agent_id, None)
        if consumer is not None:
            self.holding.pop(consumer, None)
            self._runtime.incidents.end(IncidentKind.LAGGING_AGENT, source=self._runtime.agent_names.of(agent_id))

    # -- the periodic check --------------------------------------------------------------------------------------------

    def tick(self, now: float) -> float:
        """Measure the agents that have a backlog, and begin or end their skipping. Returns when to call this again."""
        if now < self._check_at:
            return self._check_at if self.holding else inf
        self._check_at = now + CHECK_INTERVAL_S
        for consumer in list(self.holding):
            consumer.measure(now)
            self._check_memory(consumer)
            if consumer.is_skipped:
                self._check_recovery(consumer)
            # The consumer may have just recovered.
            if not consumer.is_skipped:
                self._check_for_stall(consumer, now)
        self._notify_checked(now)
        return self._check_at if self.holding else inf

    def _notify_checked(self, now: float) -> None:
        for callback in self.on_checked:
            callback(now)

    def _check_for_stall(self, consumer: Consumer, now: float) -> None:
        """Deal with an agent that is stalled, or end its incident if it has recovered."""
        stalls_all = now - consumer.full_since >= self._wait_s
        stalled_sources = [
            (source, credit)
            for source, credit in consumer.credits_held.items()
            if (stalls_all or source.is_stalled_by(credit, now, self._wait_s))
            and not self._is_excused(source, credit, now)
        ]
        if not consumer.held_bytes:
            self.holding.pop(consumer, None)
        if stalled_sources:
            self._handle_stall(consumer, stalled_sources, now)
        elif not consumer.held_bytes or self._has_worked_recently(consumer, now):
            self._runtime.incidents.end(
                IncidentKind.LAGGING_AGENT, source=self._runtime.agent_names.of(consumer.agent_id)
            )

    def _is_excused(self, source: GroupSource, credit: ConsumerCredit, now: float) -> bool:
        """Whether a source keeps waiting for a stalled agent, because that holds back no other subscriber."""
        consumer = credit.consumer
        if source.origin.node_id == self._runtime.node_id and not self.may_skip(consumer, source, credit.topic):
            # The agent loses nothing anyway, so its publisher need not wait.
            return False
        return consumer.may_pause(source.origin.group, now) and now >= credit.refused_at + REFUSAL_LIFETIME_S

    def _has_worked_recently(self, consumer: Consumer, now: float) -> bool:
        return now - max(consumer.progress_at, consumer.worked_at) < self._wait_s

    def _handle_stall(
        self, consumer: Consumer, stalled_sources: list[tuple[GroupSource, ConsumerCredit]], now: float
    ) -> None:
        """Report the agent, and let its publishers continue if possible."""
        first_source, _ = stalled_sources[0]
        reason = self._explain(consumer, first_source.origin.group, now)
        self._runtime.incidents.begin(
            IncidentKind.LAGGING_AGENT, source=self._runtime.agent_names.of(consumer.agent_id), reason=reason
        )
        stalled_sources = [pair for pair in stalled_sources if not consumer.blocks(pair[0].origin.group)]
        if any(self.may_skip(consumer, source, credit.topic) for source, credit in stalled_sources):
            self._begin_skipping(consumer)
        elif not consumer.is_full:
            # The agent is the only receiver, so let its backlog grow instead of skipping it. Only local publishers need
            # this, because those on other nodes stop waiting by themselves.
            for source, credit in stalled_sources:
                if source.origin.node_id == self._runtime.node_id:
                    credit.waive()

    def may_skip(self, consumer: Consumer, source: GroupSource, topic: bytes) -> bool:
        """Whether an agent is skipped if it stalls this source."""
        if consumer.blocks(source.origin.group):
            return False
        if consumer.is_full and source.origin.node_id != self._runtime.node_id:
            return True
        delays_others = source.serves_other_nodes or self._receivers(topic) > 1
        return delays_others or not consumer.may_stall_publishers

    def _begin_skipping(self, consumer: Consumer) -> None:
        """Stop waiting for an agent, and return the credit that it holds, except where it blocks."""
        credits_held = consumer.credits_held
        consumer.credits_held = {}
        consumer.is_skipped = consumer.held_bytes != 0
        consumer.initial_backlog_bytes = consumer.held_bytes
        for source, credit in credits_held.items():
            if consumer.blocks(source.origin.group):
                consumer.credits_held[source] = credit
            else:
                credit.waive()
                credit.source = None

    def resume_waiting(self, consumer: Consumer) -> None:
        """Stop skipping an agent, because its publishers have agreed to slow down."""
        consumer.is_skipped = False
        self._report_gaps(consumer)

    def _check_recovery(self, consumer: Consumer) -> None:
        """Handle the recovery of a skipped agent.

        Nothing happens until the agent's buffer is half empty. The agent is then told which messages it has missed. If
        its backlog has also shrunk to a quarter of its initial size, the agent is no longer skipped.
        """
        if consumer.held_bytes > self._buffer_bytes // 2:
            return
        self._report_gaps(consumer)
        if consumer.held_bytes <= consumer.initial_backlog_bytes // 4:
            consumer.is_skipped = False

    def _report_gaps(self, consumer: Consumer) -> None:
        gaps = consumer.gaps
        consumer.gaps = {}
        consumer.urgent_bytes = 0
        for origin, (first, count) in gaps.items():
            self._missed(consumer.agent_id, origin, first, count)

    def _explain(self, consumer: Consumer, group: str | None, now: float) -> str:
        name = "the broadcast" if group is None else f"group {group!r}"
        if consumer.blocks(group):
            return (
                f"{self.describe(consumer.agent_id)} is stalled, and blocks the publishers of {name} (Overflow.BLOCK)"
            )
        problem = f"{self.describe(consumer.agent_id)} is a slow consumer of {name}, and may miss messages"
        mailbox = self._mailboxes.get(consumer.agent_id)
        is_typed = mailbox is not None and bool(mailbox.subscriber)
        # ``REMEDIES`` suits a typed subscriber, or an agent that is working. Any other agent may never be read at all.
        if group is not None and (is_typed or now - consumer.worked_at < self._wait_s):
            return f"{problem}: {REMEDIES}"
        return f"{problem}: read from the agent, give it a handler, register it with Overflow.DROP_OLDEST, or close it"
