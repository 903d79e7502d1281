"""What the subject ``mailboxes`` promises, with one checker for each property.

A checker reads the ``History`` of a finished run, and yields a sentence for each violation. It uses what no node knows:
the true time, and when a frame has reached the receiver's machine.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Final

from tests.subjects.mailbox_plans import MAX_DRIFT, RECEIVER, Flow, Kind, Plan, Style
from tests.subjects.topic_plans import Trouble
from zmesh import Loss, LossCause, MailboxFull, MessageFailed, MessagePriority, Overflow, PeerLost, RequestTimeout

# After the running call, an urgent message waits for at most this many others.
MAX_CALLS_AHEAD: Final = 2
# Ttls, ages and timestamps are whole milliseconds, so each of two clock readings may be rounded by one.
ROUNDING_S: Final = 0.002
# So that nothing expires early, a receiver allows for this much jitter, and for clocks that drift apart at this rate.
ASSUMED_JITTER_S: Final = 0.01
ASSUMED_DRIFT: Final = 0.001
# The timers of an idle node are a second apart, and may be 25 ms late without a stall.
IDLE_TIMER_S: Final = 1.025
# The numbered id of a broadcast contains this.
BROADCASTS: Final = ":*:"
# A session survives an absence of 30 s. The nodes need a part of that time to find each other again.
BRIDGED_S: Final = 25.0
# A request fails as soon as its receiver is presumed dead: 2 s after a heartbeat, which may precede the absence.
PRESUMED_DEAD_S: Final = 1.5


@dataclass
class Record:
    """What has happened to one message. ``wall_ms`` has the wall clock of each node at ``sent_at``."""

    number: int
    flow: Flow
    sender: int
    receivers: tuple[int, ...]
    # The sender has made its call, and the call has returned or raised ``error``.
    sent_at: float
    wall_ms: dict[str, int]
    returned_at: float = inf
    error: Exception | None = None
    # A request has no receipt, so its id is unknown.
    message_id: str = ""
    # The last byte has reached the receiver's machine.
    arrived_at: float = inf
    calls: list[Call] = field(default_factory=list)
    # Each entry of a loss log that names the message is paired with the node that has it.
    losses: list[tuple[str, Loss]] = field(default_factory=list)

    @property
    def ttl_s(self) -> float:
        return self.flow.ttl_ms / 1000 or inf

    def started_at(self, agent: int) -> float:
        return min((call.at for call in self.calls if call.agent == agent), default=inf)

    def causes(self, agent: int) -> list[LossCause]:
        """Why, according to the loss logs, this agent did not get the message."""
        return [loss.cause for _, loss in self.losses if loss.to_agent in (agent, None)]

    def __str__(self) -> str:
        return f"number {self.number} of the {self.flow.priority.name} {self.flow.kind} from {self.flow.node}"


@dataclass
class Call:
    """An agent has started to handle a message, and needs ``for_s``."""

    record: Record
    agent: int
    at: float
    for_s: float


class History:
    """What has happened in a run. ``delays_s`` are the times that a packet may take on an idle link."""

    def __init__(self, plan: Plan, delays_s: Sequence[float]) -> None:
        self.plan = plan
        self.max_delay_s = max(delays_s)
        self.jitter_s = max(delays_s) - min(delays_s)
        self.began_at = 0.0
        self.records: list[Record] = []
        self.calls: list[Call] = []
        self.losses: list[tuple[str, Loss]] = []

    def set_losses(self, by_node: dict[str, list[Loss]]) -> None:
        """Take the loss logs of all nodes, and attach their entries to the messages that they name."""
        self.losses = [(node, loss) for node, losses in by_node.items() for loss in losses]
        by_id = defaultdict(list)
        for node, loss in self.losses:
            # A publisher that stops waiting for a subscriber does not know whether that will miss anything.
            if loss.cause is LossCause.LAGGING_SUBSCRIBER:
                continue
            # A broadcast that expires before it leaves is lost for all nodes, and its sender names itself.
            if loss.to_node == RECEIVER or (loss.to_node == loss.from_node and loss.to_agent is None):
                for message_id in _ids_of(loss):
                    by_id[message_id].append((node, loss))
        for record in self.records:
            record.losses = by_id.pop(record.message_id, [])
        # A node that never saw a broadcast cannot know the id that ``send_message`` gave it, and reports its number.
        for message_id, entries in by_id.items():
            if BROADCASTS in message_id:
                self._attach_to_oldest_unreported(message_id.partition(":")[0], entries)

    def _attach_to_oldest_unreported(self, node: str, entries: list[tuple[str, Loss]]) -> None:
        for record, agent in self.missing():
            has_given_id = record.flow.kind is Kind.BROADCAST and BROADCASTS not in record.message_id
            if has_given_id and record.flow.node == node and not record.causes(agent):
                record.losses = record.losses + entries
                return

    def due_at(self, record: Record) -> float:
        """When the message has arrived, or would have if its sender had not held it back on an idle link."""
        if self.plan.link_bytes_per_s or any(fault.trouble is Trouble.OUTAGE for fault in self.plan.faults):
            return record.arrived_at
        return min(record.arrived_at, record.sent_at + self.max_delay_s)

    def absent_s(self, record: Record) -> float:
        """For how long the message's sender and receiver cannot hear each other. A blocked node sends heartbeats."""
        absences = [fault for fault in self.plan.faults if fault.trouble is not Trouble.BLOCKED]
        return sum(fault.for_s for fault in absences if fault.node in (RECEIVER, record.flow.node))

    def missing(self) -> Iterator[tuple[Record, int]]:
        """Yield each message with each agent that should have handled it, and has not."""
        for record in self.records:
            yield from ((record, agent) for agent in record.receivers if record.started_at(agent) == inf)

    def unexplained(self) -> Iterator[str]:
        for record in self.records:
            if record.returned_at == inf:
                yield f"the call that sends {record} never returns"
        for record, agent in self.missing():
            if record.error is None and not record.causes(agent):
                yield f"agent {agent} did not get {record}, and no node reports that"


def _ids_of(loss: Loss) -> list[str]:
    """The ids of consecutive messages share a prefix, and end with a hexadecimal number."""
    if loss.count == 1:
        return [loss.message_id]
    first = loss.message_id.rpartition(":")[2]
    prefix = loss.message_id.removesuffix(first)
    return [f"{prefix}{int(first, 16) + index:x}" for index in range(loss.count)]


def handled_or_reported(history: History) -> Iterator[str]:
    """A message is handled once, or its sender gets an exception, or a loss log names it. No sender waits forever."""
    yield from history.unexplained()
    for record in history.records:
        if len(record.calls) > len({call.agent for call in record.calls}):
            yield f"an agent got {record} twice"


def none_starts_expired(history: History) -> Iterator[str]:
    """No handler starts a message that has certainly expired: it has waited for its ttl, apart from its transit."""
    if not _takes_turns(history.plan):
        return
    for call in history.calls:
        record = call.record
        waited_s = call.at - history.due_at(record)
        # The ttl of a request is rounded up on the wire.
        ttl_s = record.ttl_s * 17 / 16 if record.flow.kind is Kind.REQUEST else record.ttl_s
        late_s = waited_s - ttl_s - _clock_error_s(waited_s)
        if late_s > 0 and late_s > _unmeasurable_s(history, record):
            yield f"agent {call.agent} started {record} {waited_s - record.ttl_s:.3f} s too late"


def _unmeasurable_s(history: History, record: Record) -> float:
    """The part of a wait in the socket that the receiver cannot know of."""
    if record.flow.node == RECEIVER:
        return 0.0
    plan = history.plan
    faults = [fault for fault in plan.faults if history.began_at + fault.at_s <= record.arrived_at + plan.call_s]
    stalls_s = [fault.for_s for fault in faults if fault.node == RECEIVER and fault.trouble is not Trouble.OUTAGE]
    # A wait shows as a delay beyond that of an earlier frame. If that one was slow, it hides a part of one stall.
    delays_s = [fault.for_s for fault in faults if fault.trouble is Trouble.OUTAGE]
    if plan.link_bytes_per_s or delays_s:
        earlier = [other for other in history.records if other.arrived_at <= record.arrived_at]
        delays_s += [other.arrived_at - other.sent_at for other in earlier if other.flow.node == record.flow.node]
    hidden_s = min(max(delays_s, default=0.0), plan.call_s + sum(stalls_s))
    # Outside a handler, a node notices a stall only by a timer that is late.
    unnoticed_s = sum(stall_s for stall_s in stalls_s if stall_s < IDLE_TIMER_S)
    # The nodes have compared their clocks when they met, at the latest.
    drift_s = ASSUMED_DRIFT * record.sent_at
    return history.jitter_s + ASSUMED_JITTER_S + drift_s + hidden_s + unnoticed_s


def none_expires_early(history: History) -> Iterator[str]:
    """No node drops a message as expired, and no call times out, before the ttl has passed since the call began."""
    for record, age_s in _expiries(history):
        if age_s < record.ttl_s - _clock_error_s(age_s):
            yield f"{record} expired {record.ttl_s - age_s:.3f} s too early"


def _expiries(history: History) -> Iterator[tuple[Record, float]]:
    """Yield each message that was declared expired, with its age then."""
    # The loss of a request names only its flow. So it is paired with the oldest request that it can stand for.
    unhandled = defaultdict(list)
    for record in history.records:
        has_expired = isinstance(record.error, MessageFailed) and record.error.cause == LossCause.EXPIRED
        if has_expired or isinstance(record.error, RequestTimeout):
            yield record, record.returned_at - record.sent_at
        for node, loss in record.losses:
            if loss.cause is LossCause.EXPIRED:
                yield record, (loss.when_ms - record.wall_ms[node]) / 1000
        if record.flow.kind is Kind.REQUEST and not record.calls and not isinstance(record.error, MailboxFull):
            unhandled[record.sender, record.receivers[0]].append(record)
    for node, loss in history.losses:
        if node == RECEIVER and loss.cause is LossCause.EXPIRED:
            candidates = unhandled[loss.from_agent, loss.to_agent]
            for record in candidates[: loss.count]:
                yield record, (loss.when_ms - record.wall_ms[node]) / 1000
            del candidates[: loss.count]


def _clock_error_s(duration_s: float) -> float:
    return ROUNDING_S + 2 * MAX_DRIFT * duration_s


def _takes_turns(plan: Plan) -> bool:
    """Whether the sockets are read between two calls. The manual promises that for handlers, but not for loops."""
    return plan.style is not Style.LOOP or not plan.call_s


def urgent_overtakes(history: History) -> Iterator[str]:
    """An urgent message waits for its agent's running call, and for at most two more slow calls of lower priority.

    The count begins anew when another message that is at least as urgent starts, because lower priorities never starve.
    """
    for record in history.records:
        if record.flow.priority < MessagePriority.HIGH or not _takes_turns(history.plan):
            continue
        for agent in record.receivers:
            # A message that is never started has waited until it expired, unless it was dropped.
            has_waited = record.started_at(agent) < inf or record.ttl_s < inf
            waited_until = min(record.started_at(agent), record.sent_at + record.ttl_s)
            was_dropped = isinstance(record.error, MailboxFull | PeerLost) or LossCause.OVERFLOW in record.causes(agent)
            # After a long absence, a published message waits until the receiver has subscribed again.
            is_resubscribing = record.flow.is_for_all and history.absent_s(record) > BRIDGED_S
            if was_dropped or is_resubscribing or not has_waited:
                continue
            ahead = 0
            for call in history.calls:
                if call.agent != agent or not history.due_at(record) < call.at < waited_until:
                    continue
                if call.record.flow.priority >= record.flow.priority:
                    ahead = 0
                elif call.for_s:
                    ahead += 1
                if ahead > MAX_CALLS_AHEAD:
                    yield f"{record} still waited when agent {agent} started a third slow call of a lower priority"


def overflow_applies(history: History) -> Iterator[str]:
    """A mailbox that drops messages also counts those in the socket, after the same two further calls."""
    plan = history.plan
    if plan.overflow is Overflow.BLOCK or not _takes_turns(plan):
        return
    for agent in range(1, plan.agents + 1):
        calls = [call for call in history.calls if call.agent == agent and call.for_s]
        for index, running in enumerate(calls):
            backlog = sum(call.record.arrived_at < running.at for call in calls[index + 1 :])
            if backlog > plan.mailbox_limit + MAX_CALLS_AHEAD:
                yield f"agent {agent} later handled {backlog} messages that were waiting when it got {running.record}"


def no_needless_loss(history: History) -> Iterator[str]:
    """Without a ttl, a message is lost only in a long absence, or by a slow agent that has chosen to drop messages."""
    plan = history.plan
    is_quick = not plan.call_s and plan.style in (Style.PLAIN, Style.COMPUTES)
    may_drop = plan.overflow is not Overflow.BLOCK and not is_quick
    for record, agent in history.missing():
        causes = record.causes(agent)
        is_overflow = isinstance(record.error, MailboxFull) or LossCause.OVERFLOW in causes
        bridged_s = PRESUMED_DEAD_S if record.flow.kind is Kind.REQUEST else BRIDGED_S
        is_excused = may_drop if is_overflow else record.flow.ttl_ms or history.absent_s(record) > bridged_s
        if not is_excused:
            yield f"agent {agent} did not get {record}: {record.error or ', '.join(causes)}"


CHECKERS: Final = (
    handled_or_reported,
    no_needless_loss,
    none_expires_early,
    none_starts_expired,
    urgent_overtakes,
    overflow_applies,
)
