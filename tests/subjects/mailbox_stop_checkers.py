"""What the subject ``mailboxes`` promises about a receiver that stops. These checkers apply to plans with a stop."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from typing import Final

from tests.subjects.mailbox_checkers import MAX_CALLS_AHEAD
from tests.subjects.mailbox_history import History, Record
from tests.subjects.mailbox_plans import Kind, Stop, Style

# At a normal exit or ``close``, a blocking handler continues its backlog for this long.
BACKLOG_S: Final = 5.0
# Handlers get this long after Ctrl-C, and otherwise the grace period.
CTRL_C_S: Final = 1.0
GRACE_PERIOD_S: Final = 20.0
DRAIN_S: Final = 10.0
# What was on its way to a stopping agent has begun or has been given back within this time.
ARRIVALS_S: Final = 0.6
# All members know of a change within this time, unless an event loop is blocked.
NEWS_S: Final = 1.0
# An exit takes this long after its handlers have ended.
EXIT_S: Final = 2.0
# These handlers block from their first step to their last.
BLOCKING: Final = (Style.PLAIN, Style.COMPUTES)


def backlog_has_one_limit(history: History) -> Iterator[str]:
    """No call starts after the limit of its kind of stop, however long the backlog is, and however many agents run."""
    plan = history.plan
    limit_s = BACKLOG_S
    if plan.stop.how is Stop.SIGTERM:
        limit_s = GRACE_PERIOD_S + ARRIVALS_S
    elif plan.stop.how is Stop.CTRL_C:
        limit_s = CTRL_C_S
    elif plan.style is Style.SLEEPS:
        limit_s = ARRIVALS_S
    began_at = history.exit_began_at if plan.stop.how is Stop.DRAIN else history.stopped_at
    for call in history.calls:
        if call.at > began_at + limit_s:
            yield f"agent {call.agent} started {call.record} {call.at - began_at:.2f} s after the stop began"


def stop_loses_only_the_backlog(history: History) -> Iterator[str]:
    """Tasks go to the spare agent. Other messages are lost only if the stop had no time for them."""
    for record, agent in history.missing():
        if record.flow.kind is Kind.WORK or _must_finish(history, record):
            yield f"agent {agent} did not get {record}: {record.error or ', '.join(record.causes(agent))}"


def _must_finish(history: History, record: Record) -> bool:
    """Whether the message was waiting at a stop that works off backlogs, and that has not used up its time."""
    plan = history.plan
    how = plan.stop.how
    if not record.arrived_at < history.stopped_at - history.max_delay_s:
        return False
    if history.is_drained:
        return True
    # A loop belongs to the program, which ends it.
    if plan.style is Style.LOOP or how is Stop.CTRL_C:
        return False
    if how is Stop.SIGTERM:
        return history.handlers_ended_at < history.stopped_at + GRACE_PERIOD_S - NEWS_S
    return plan.style in BLOCKING and history.handlers_ended_at < history.stopped_at + BACKLOG_S


def tasks_move_at_once(history: History) -> Iterator[str]:
    """Once its stop is known, the receiver starts no task that the spare agent could take."""
    late = [
        call for call in history.calls if call.record.flow.kind is Kind.WORK and call.at > history.stopped_at + NEWS_S
    ]
    if len(late) > MAX_CALLS_AHEAD * history.plan.agents:
        yield f"the receiver started {len(late)} tasks during its stop, the last at {late[-1].at:.2f} s"


def sender_learns_of_drops(history: History) -> Iterator[str]:
    """The sender's own node reports each message that the stop has dropped."""
    for record, agent in history.missing():
        if record.error is None and all(node != record.flow.node for node, _ in record.losses):
            yield f"agent {agent} did not get {record}, and its sender was not told"


def exit_ends(history: History) -> Iterator[str]:
    """The exit ends soon after the handlers, whatever a background task publishes meanwhile."""
    waited_s = history.ended_at - max(history.handlers_ended_at, history.exit_began_at)
    if waited_s > EXIT_S:
        yield f"the exit took {waited_s:.2f} s after the last call"


def replacement_takes_over(history: History) -> Iterator[str]:
    """A replacement gets the messages for an id once the old handlers have ended, and none that was sent before."""
    if history.replaced_at == inf:
        return
    # A drain does not give up an id.
    freed_at = history.handlers_ended_at
    if history.plan.stop.how is Stop.DRAIN:
        freed_at = max(freed_at, history.exit_began_at)
    for record in history.records:
        if record.flow.kind is Kind.WORK:
            continue
        if record.sent_at > max(freed_at, history.replaced_at) + NEWS_S and not record.spare_calls_at:
            yield f"the replacement did not get {record}: {record.error}"
        if record.spare_calls_at and record.returned_at < max(history.stopped_at, history.replaced_at):
            yield f"the replacement got {record}, which was for the process before it"


STOP_CHECKERS: Final = (
    backlog_has_one_limit,
    stop_loses_only_the_backlog,
    tasks_move_at_once,
    sender_learns_of_drops,
    exit_ends,
    replacement_takes_over,
)
