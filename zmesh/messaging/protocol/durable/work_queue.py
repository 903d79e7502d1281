"""The sender's bookkeeping of work items: durable messages that any of several agents may handle.

The sender keeps a work item in its journal until it is handled, although the chosen agent's node has stored it too. So
the item survives the loss of either node. ``WorkBacklog`` counts the unfinished items of each agent, and
``AssignedWork`` tracks those that other nodes have stored. ``AbsenceTracker`` decides when an agent has been
unreachable for so long that its work goes to another agent. ``zmesh.messaging.durable.work_queue`` acts on all three.

An item's *target* is the capability or queue group that it was sent to. A *sequence* is the numbered stream of messages
to one agent at one priority, and a *span* is a range of consecutive messages in it. A message has *ended* once it needs
no further delivery. It is *committed* once the sender's journal has written it to disk.
"""

from __future__ import annotations

import enum
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator
from itertools import takewhile
from typing import Final

from zmesh.messaging.protocol.durable.effects import OutboxKey, SentSpan
from zmesh.messaging.protocol.durable.receiver import MAX_MESSAGE_NUMBER

# A member of a queue group gets twice as many messages in advance as it has finished in one measuring period. The lower
# limit is for each of its concurrency slots. Further messages wait on the sender, from where they can go to any member.
MIN_PREFETCH: Final = 2
MAX_PREFETCH: Final = 4096
UNLIMITED_PREFETCH: Final = 1 << 62


class WorkTotals:
    """Sums up the spans of one agent, priority and target, so that a report need not visit them all."""

    __slots__ = ("last_sent_ms", "messages", "older_spans")

    def __init__(self) -> None:
        self.messages = 0
        self.last_sent_ms = 0
        # These spans were sent before the span that is ahead of them, as happens when work is reassigned.
        self.older_spans: dict[SentSpan, None] = {}


class WorkBacklog:
    """The unfinished work items of each agent, from their submission until they have ended.

    The counts decide which agent is the least busy, and how many items a member of a queue gets in advance: its
    *prefetch*, as in AMQP, except that it follows the member's speed.

    An item is counted in two stages, and ``work_of`` is the sum of both:

    1. From ``reserve`` to ``unreserve``, it is only a count. It awaits its commit, or a member of its queue with room.
    2. From ``add`` to ``remove``, it is committed for one agent, and its span is in ``spans``.
    """

    def __init__(self, concurrency_of: Callable[[int], int]) -> None:
        self._concurrency_of = concurrency_of
        # Maps (agent, priority, target) to its committed spans, and each span to its number of unfinished messages.
        self.spans: dict[tuple[int, int, str], dict[SentSpan, int]] = {}
        self.totals: dict[tuple[int, int, str], WorkTotals] = {}  # It has the keys of ``spans``.
        self.assigned = AssignedWork()  # The agents' nodes have stored these spans too.
        self.unfinished: Counter[int] = Counter()  # Sums each agent's counts in ``spans``.
        self.finished: Counter[int] = Counter()  # Counts those that have ended since ``update_prefetch``.
        self.is_draining = False  # While the node leaves, the prefetch is unlimited.
        # Older messages are waiting for these members to have room, so newer messages must not take that room.
        self.claimed_members: set[int] = set()
        self._reserved_items: Counter[int] = Counter()
        self._finished_last_period: Counter[int] = Counter()

    def work_of(self, agent_id: int) -> int:
        """How many unfinished work items an agent has, with those that are not committed yet."""
        return self.unfinished[agent_id] + self._reserved_items[agent_id]

    def reserve(self, agent_id: int, count: int) -> None:
        """Count items for an agent until their commit, so that the next choice of an agent sees them."""
        self._reserved_items[agent_id] += count

    def unreserve(self, agent_id: int, count: int) -> None:
        _subtract(self._reserved_items, agent_id, count)

    def add(self, span: SentSpan, target: str, sent_ms: int = 0) -> None:
        key = span.to_agent, span.priority, target
        length = span.length
        totals = self.totals.get(key)
        if totals is None:
            totals = self.totals[key] = WorkTotals()
            self.spans[key] = {}
        self.spans[key][span] = length
        self.unfinished[span.to_agent] += length
        totals.messages += length
        if sent_ms < totals.last_sent_ms:
            totals.older_spans[span] = None
        totals.last_sent_ms = sent_ms

    def set_unfinished(self, span: SentSpan, target: str, count: int) -> None:
        """Record that only ``count`` messages of a span are left, but at least one."""
        spans = self.spans[span.to_agent, span.priority, target]
        self.unfinished[span.to_agent] -= spans[span] - count
        self.totals[span.to_agent, span.priority, target].messages -= spans[span] - count
        spans[span] = count

    def remove(self, span: SentSpan, target: str) -> None:
        key = span.to_agent, span.priority, target
        spans = self.spans[key]
        count = spans.pop(span)
        _subtract(self.unfinished, span.to_agent, count)
        if spans:
            totals = self.totals[key]
            totals.messages -= count
            totals.older_spans.pop(span, None)
        else:
            del self.spans[key]
            del self.totals[key]

    def spans_of(self, to_agent: int, priority: int, last: int = MAX_MESSAGE_NUMBER) -> list[SentSpan]:
        """The spans of one sequence for all targets, without those that begin after ``last``, if that is given."""
        found: list[SentSpan] = []
        for (its_agent, its_priority, _), spans in self.spans.items():
            if (its_agent, its_priority) == (to_agent, priority):
                found += takewhile(lambda span: span.first <= last, spans)
        return found

    def room(self, agent_id: int) -> int:
        """How many more messages a member of a queue may get now. It can be negative."""
        if self.is_draining:
            return UNLIMITED_PREFETCH
        # The current period may have only just begun, so take the better of this period and the previous one.
        finished = max(self.finished[agent_id], self._finished_last_period[agent_id])
        prefetch = min(max(2 * finished, MIN_PREFETCH * self._concurrency_of(agent_id)), MAX_PREFETCH)
        return prefetch - self.work_of(agent_id)

    def least_busy(self, members: Iterable[int]) -> int | None:
        """The member with the least work, among those that have room."""
        return min((member for member in members if self.room(member) > 0), key=self.work_of, default=None)

    def update_prefetch(self) -> None:
        """Begin the next period in which the members' speed is measured."""
        self._finished_last_period = self.finished
        self.finished = Counter()


def _subtract(counts: Counter[int], agent_id: int, count: int) -> None:
    """Lower a count, and drop it at zero."""
    counts[agent_id] -= count
    if not counts[agent_id]:
        del counts[agent_id]


class AssignedWork:
    """The spans that receiving nodes have stored and not finished, by sequence and in the order of their numbers."""

    def __init__(self) -> None:
        # For each sequence, this maps a span to the node that stores it.
        self._stored: dict[OutboxKey, OrderedDict[SentSpan, str]] = {}
        self._ended_up_to: dict[OutboxKey, int] = {}

    def __contains__(self, span: SentSpan) -> bool:
        return span in self._stored.get(span.sequence, ())

    def sequences(self) -> list[tuple[int, int, int]]:
        """Return (agent, priority, last stored number) for each sequence that has unfinished spans."""
        return [(*key, next(reversed(spans)).last) for key, spans in self._stored.items()]

    def mark_stored(self, span: SentSpan, node_id: str) -> None:
        """Record that the agent's node has stored the span."""
        self._stored.setdefault(span.sequence, OrderedDict())[span] = node_id

    def pop_ended(self, to_agent: int, priority: int, last: int) -> list[SentSpan]:
        """Record that a sequence has ended up to number ``last``. Remove and return the spans that this finishes."""
        key = to_agent, priority
        spans = self._stored.get(key)
        if spans is None:
            return []
        self._ended_up_to[key] = max(last, self._ended_up_to.get(key, 0))
        finished = []
        while spans and next(iter(spans)).last <= last:
            span, _ = spans.popitem(last=False)
            finished.append(span)
        self._forget_if_empty(key)
        return finished

    def spans_after(self, to_agent: int, priority: int, last: int) -> list[SentSpan]:
        """The sequence's spans that have a message with a number above ``last``."""
        return [span for span in self._stored.get((to_agent, priority), ()) if span.last > last]

    def spans_overlapping(self, to_agent: int, priority: int, first: int, last: int) -> Iterator[SentSpan]:
        """Yield the sequence's spans that overlap the numbers ``first`` to ``last``."""
        spans = takewhile(lambda span: span.first <= last, self._stored.get((to_agent, priority), ()))
        return (span for span in spans if span.last >= first)

    def first_stored(self, to_agent: int, priority: int) -> int:
        """The first number of the sequence's spans; 0 if it has none."""
        spans = self._stored.get((to_agent, priority))
        return next(iter(spans)).first if spans else 0

    def first_node(self, to_agent: int, priority: int) -> str:
        """The node that stores the sequence's oldest span."""
        return next(iter(self._stored[to_agent, priority].values()))

    def last_stored(self, to_agent: int, priority: int) -> int:
        """The last number of the sequence's spans; 0 if it has none."""
        spans = self._stored.get((to_agent, priority))
        return next(reversed(spans)).last if spans else 0

    def first_unfinished(self, span: SentSpan) -> int:
        """The number of the span's first message that is not known to have ended."""
        return max(span.first, self._ended_up_to.get(span.sequence, 0) + 1)

    def remove(self, span: SentSpan) -> str:
        """Remove a span that another agent has taken over. Returns the node that still stores it."""
        node_id = self._stored[span.sequence].pop(span)
        self._forget_if_empty(span.sequence)
        return node_id

    def _forget_if_empty(self, key: OutboxKey) -> None:
        if not self._stored[key]:
            del self._stored[key]
            self._ended_up_to.pop(key, None)


class Reachability(enum.Enum):
    """Whether an agent can be reached."""

    PRESENT = "present"
    ABSENT = "absent"  # The agent was closed, or its node has left, has restarted, or was never known.
    # The agent's node is presumed dead, but may still be running behind a network failure.
    SILENT = "silent"


# An absent agent keeps its work for this long. A node that restarts has registered its agents again by then.
ABSENT_S: Final = 2.0


class AbsenceTracker:
    """Tracks how long agents have been absent or silent, to decide when their work goes to other agents."""

    def __init__(self, silent_s: float) -> None:
        """Create the tracker. The work of an agent on a silent node is reassigned after ``silent_s``."""
        self._silent_s = silent_s
        self._since: dict[int, float] = {}

    def must_reassign(self, now: float, agent: int, reachability: Reachability) -> bool:
        """Whether the agent's stored work must go to another one. Call it repeatedly while the agent is away."""
        if reachability is Reachability.PRESENT:
            self._since.pop(agent, None)
            return False
        timeout_s = self._silent_s if reachability is Reachability.SILENT else min(ABSENT_S, self._silent_s)
        return now - self._since.setdefault(agent, now) >= timeout_s

    def restart_timeout(self, agent: int) -> None:
        """Restart the timeout, because the agent's node is about to continue its work."""
        self._since.pop(agent, None)

    def keep_only(self, agents: Iterable[int]) -> None:
        """Keep tracking only ``agents``, because the others have no work left."""
        self._since = {agent: self._since[agent] for agent in agents if agent in self._since}


def ranges_of(spans: Iterable[SentSpan]) -> list[tuple[int, int]]:
    """The numbers of one sequence's spans as ranges; adjacent ranges are joined."""
    found: list[tuple[int, int]] = []
    for span in sorted(spans):
        if found:
            first, last = found[-1]
            if span.first <= last + 1:
                found[-1] = first, max(last, span.last)
                continue
        found.append((span.first, span.last))
    return found
