"""What the subject ``mailboxes`` promises, with one checker for each property.

A checker reads the ``History`` of a finished run, and yields a sentence for each violation. It uses what no node knows:
the true time, and when a frame has reached the receiver's machine.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from math import ceil, inf
from typing import Final

from tests.subjects.mailbox_history import History, Record
from tests.subjects.mailbox_plans import MAX_DRIFT, RECEIVER, UNREAD_BYTES, Kind, Style
from tests.subjects.topic_plans import Trouble
from zmesh import Choice, LossCause, MailboxFull, MessageFailed, MessagePriority, Overflow, PeerLost, RequestTimeout

# After the running call, an urgent message waits for at most this many others.
MAX_CALLS_AHEAD: Final = 2
# A steady stream is acknowledged this late. Until then, a task counts as outstanding even at an idle agent.
ACK_DELAY_S: Final = 0.04
# A sender can be one window ahead of what the receiver has admitted, and fill its own send buffer with another.
IN_TRANSIT_BYTES: Final = 2 * 4 * 2**20
STUCK: Final = "handlers_stuck"
# Ttls, ages and timestamps are whole milliseconds, so each of two clock readings may be rounded by one.
ROUNDING_S: Final = 0.002
# So that nothing expires early, a receiver allows for this much jitter, and for clocks that drift apart at this rate.
ASSUMED_JITTER_S: Final = 0.01
ASSUMED_DRIFT: Final = 0.001
# The timers of an idle node are a second apart, and may be 25 ms late without a stall.
IDLE_TIMER_S: Final = 1.025
# A session survives an absence of 30 s. The nodes need a part of that time to find each other again.
BRIDGED_S: Final = 25.0
# A request fails as soon as its receiver is presumed dead: 2 s after a heartbeat, which may precede the absence.
PRESUMED_DEAD_S: Final = 1.5


def handled_or_reported(history: History) -> Iterator[str]:
    """A message is handled once, or its sender gets an exception, or a loss log names it. No sender waits forever."""
    yield from history.unexplained()
    for record in history.records:
        copies = len(record.calls) + len(record.spare_calls_at)
        allowed = len({call.agent for call in record.calls}) if record.flow.is_for_all else 1
        if copies > allowed:
            yield f"an agent got {record} twice"


def none_starts_expired(history: History) -> Iterator[str]:
    """No handler starts a message that has certainly expired: it has waited for its ttl, apart from its transit."""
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
    # Outside a handler, a node notices a stall only by a timer that is late. That includes the first slow body of each
    # loop, which may only have awaited something.
    if plan.style is Style.LOOP:
        stalls_s += [plan.call_s] * plan.agents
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


def urgent_overtakes(history: History) -> Iterator[str]:
    """An urgent message waits for its agent's running call, and for at most two more slow calls of lower priority.

    The count begins anew when another message that is at least as urgent starts, because lower priorities never starve.
    """
    for record in history.records:
        if record.flow.priority < MessagePriority.HIGH:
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
    if plan.overflow is Overflow.BLOCK:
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
        # ``stop_loses_only_the_backlog`` judges the messages of a receiver that stops.
        if not is_excused and plan.stop is None:
            yield f"agent {agent} did not get {record}: {record.error or ', '.join(causes)}"


def balancer_sees_the_backlog(history: History) -> Iterator[str]:
    """With ``LEAST_OUTSTANDING``, no backlog grows at the receiver while the spare agent is idle."""
    plan = history.plan
    if plan.choice is not Choice.LEAST_OUTSTANDING:
        return
    # The receiver gets a task only if it has no more than the spare agent, and one may have just begun.
    unacknowledged = ceil((ACK_DELAY_S + 2 * history.max_delay_s) / plan.flows[0].interval_s)
    for index, running in enumerate(history.calls):
        waiting = Counter(
            call.record.flow.node for call in history.calls[index + 1 :] if call.record.sent_at < running.at
        )
        for node, count in waiting.items():
            if count > unacknowledged + 1:
                yield f"{count} tasks from {node} were waiting when the receiver started {running.record}"


def unread_mailbox_grows(history: History) -> Iterator[str]:
    """A planner can leave 64 MiB of results unread while it waits in ``send``. Beyond that, ``doctor`` reports it."""
    stall = history.stall
    size = history.plan.result_size
    if size is None:
        return
    if history.most_unread_bytes > UNREAD_BYTES + IN_TRANSIT_BYTES + size:
        yield f"{history.most_unread_bytes:,} bytes of results were unread"
    if stall is None:
        return
    if stall.unread_bytes < UNREAD_BYTES - size:
        yield f"the planner stalled with only {stall.unread_bytes:,} bytes of unread results"
    if STUCK not in stall.problems:
        yield f"the planner stalled, and the nodes list only these problems: {stall.problems}"


CHECKERS: Final = (
    handled_or_reported,
    no_needless_loss,
    none_expires_early,
    none_starts_expired,
    urgent_overtakes,
    overflow_applies,
    balancer_sees_the_backlog,
    unread_mailbox_grows,
)
