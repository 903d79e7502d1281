"""One checker for each property of a stopping process, and of the replacement that takes over its id."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf

from tests.crashes.restarts.model import Violation
from tests.crashes.restarts.traffic.application import AFTER_CLOSE_S
from tests.crashes.restarts.traffic.history import NEWS_S, PRESUMED_DEAD_S, TRANSIT_S, Call, History, Message, Process
from tests.crashes.restarts.traffic.plan import MOVABLE, PUBLISHED, Kind, Stop

# Running handlers get this long after Ctrl-C.
CTRL_C_S = 1.0
# What was on its way to a stopping agent has begun or has been given back within this time.
ARRIVALS_S = 0.5 + TRANSIT_S
# A send waits up to 0.25 s for a new connection.
CONNECT_S = 0.25 + TRANSIT_S
# A stop that waits this long for handlers says so.
LONG_WAIT_S = 10.0
# A new agent's sends wait this long for its id, because the registry still lists an agent that has just crashed.
ID_PATIENCE_S = 5.0
STOP_S = 2.0
STOP_BESIDE_CUT_S = 6.0
# An exit with messages waits out an outage of this length.
OUTAGE_S = 15.0
# Nodes that stop together can wait in vain for each other's votes. Docker kills a container after this time.
JOINT_STOP_S = 10.0


# -- handlers ----------------------------------------------------------------------------------------------------------


def check_grace_periods(history: History) -> Iterator[Violation]:
    """A running handler gets the grace period, or 1 s after Ctrl-C, and not much more. A long wait is logged."""
    for process in _graceful_stops(history):
        worker = process.program.worker
        if worker is None or worker.is_loop:
            continue
        allowed_s = _handler_limit_s(process)
        for call in process.calls:
            # A request is also cancelled when its sender stops, or is cut off.
            is_awaited = call.message.kind is not Kind.REQUEST or call.ended_at < _given_up_at(history, call.message)
            got_s = call.ended_at - process.stopped_at
            detail = f"{process} gave a call {got_s:.2f} s of {allowed_s:g} s"
            if call.is_cancelled and is_awaited and got_s < allowed_s - TRANSIT_S:
                yield Violation("cancels a handler early", process.stop, detail)
            if got_s > allowed_s + ARRIVALS_S:
                yield Violation("lets a handler run too long", process.stop, detail)
        lines = [line for line in history.warnings if line.node_name == process.node_name]
        is_logged = any(process.stopped_at <= line.at < process.stopped_at + LONG_WAIT_S for line in lines)
        # The history has only warnings, and a supervisor's grace period is no reason for one.
        must_warn = process.stop is not Stop.SIGTERM and process.handlers_ended_at > process.stopped_at + LONG_WAIT_S
        if must_warn and not is_logged:
            yield Violation("waits in silence", process.stop, f"{process}, from {process.stopped_at:.2f} s on")


def check_late_calls(history: History) -> Iterator[Violation]:
    """A stopping agent begins no work that another could take. Only SIGTERM and a drain let it work off a backlog."""
    for process in _graceful_stops(history):
        if process.program.worker is None:
            continue
        began_at = min(process.drain_began_at, process.stopped_at)
        for call in process.calls:
            message = call.message
            detail = f"{process} began what was {message} at {call.began_at:.2f} s"
            is_movable = message.kind in MOVABLE and call.began_at < message.sender.stopped_at
            is_cut = history.is_cut_between(history.processes, began_at, call.began_at)
            if is_movable and not is_cut and call.began_at > began_at + NEWS_S:
                yield Violation("keeps work that another could do", process.stop, detail)
            is_late = call.began_at > process.stopped_at + ARRIVALS_S
            if is_late and process.stop is not Stop.SIGTERM and not _may_be_answer(history, process, call):
                yield Violation("works off a backlog", process.stop, detail)


def _may_be_answer(history: History, process: Process, call: Call) -> bool:
    """Whether a new one-way message began while an earlier handler of a process that sends messages ran."""
    message = call.message
    is_direct = message.kind in (Kind.COMMAND, Kind.PINNED_WORK, Kind.RESULT)
    if process.stop is Stop.CTRL_C or not is_direct or message.sent_at < process.stopped_at:
        return False
    has_sent = any(each.sender is process and each.sent_at < call.began_at for each in history.messages)
    earlier = [each for each in process.calls if each.began_at <= process.stopped_at + ARRIVALS_S]
    return has_sent and any(call.began_at < each.ended_at + TRANSIT_S for each in earlier)


def _graceful_stops(history: History) -> list[Process]:
    return [each for each in history.processes if each.stop not in (None, Stop.CRASH)]


def _handler_limit_s(process: Process) -> float:
    return CTRL_C_S if process.stop is Stop.CTRL_C else process.program.grace_period_s


def _given_up_at(history: History, request: Message) -> float:
    sender = request.sender
    cut_at = inf if history.disturbance is None else history.disturbance.began_at
    return min(sender.drain_began_at, sender.stopped_at, cut_at)


# -- the exit ----------------------------------------------------------------------------------------------------------


def check_stop_times(history: History) -> Iterator[Violation]:
    """A stop is quick once its handlers have ended. It waits for nothing that a background task sends from then on."""
    for process in _graceful_stops(history):
        limit_s = STOP_S
        if history.disturbed_s(process.stopped_at, process.ended_at):
            limit_s = inf if _has_messages_to_deliver(history, process) else STOP_BESIDE_CUT_S
        elif _has_messages_to_deliver(history, process) and _has_peer_vanished(history, process):
            limit_s += OUTAGE_S
        if process.stop is Stop.CLOSE:
            limit_s += AFTER_CLOSE_S
        if process.program.worker is not None:
            limit_s += process.handlers_ended_at - process.stopped_at
        elif process.stop is Stop.SIGTERM:
            limit_s += process.program.grace_period_s
        if any(_stop_together(process, other) for other in history.processes):
            limit_s = max(limit_s, JOINT_STOP_S)
        duration_s = process.ended_at - process.stopped_at
        if duration_s > limit_s:
            detail = f"{process} needed {duration_s:.2f} s from {process.stopped_at:.2f} s on"
            yield Violation("is slow", process.stop, detail)


def _has_messages_to_deliver(history: History, process: Process) -> bool:
    """Whether it has sent or answered anything that its exit must wait for."""
    if any(call.message.kind is Kind.REQUEST for call in process.calls):
        return True
    sent = [each for each in history.messages if each.sender is process]
    # After ``close``, the exit begins later than the background task.
    if process.stop is Stop.CLOSE:
        return bool(sent)
    # What a background task sends to another node is awaited too, until the handlers have ended.
    return any(not each.is_background or each.sent_at < process.handlers_ended_at for each in sent)


def _has_peer_vanished(history: History, process: Process) -> bool:
    """Whether a peer has recently ended behind a cut, and has not been restarted there. That looks like an outage."""
    for peer in history.processes:
        is_recent = process.stopped_at - OUTAGE_S - PRESUMED_DEAD_S < peer.ended_at < process.stopped_at
        is_unnoticed = is_recent and history.is_cut_between([process, peer], peer.ended_at, peer.ended_at)
        later = [each for each in history.processes if peer.ended_at < each.ready_at < process.stopped_at]
        if is_unnoticed and all(each.node_name != peer.node_name for each in later):
            return True
    return False


def _stop_together(one: Process, other: Process) -> bool:
    if one is other or one.program.is_client or other.program.is_client:
        return False
    return one.stopped_at <= other.ended_at and other.stopped_at <= one.ended_at


# -- the id ------------------------------------------------------------------------------------------------------------


def check_handover(history: History) -> Iterator[Violation]:
    """An id passes to its replacement when the old handlers have ended: not before, and not only after the exit."""
    for new in history.processes:
        old = new.predecessor
        if old is None:
            continue
        for call in new.calls:
            is_by_id = call.message.kind in (Kind.COMMAND, Kind.READY)
            is_cut = history.is_cut_between([old, new, call.message.sender], new.started_at, call.began_at)
            if is_by_id and not is_cut and call.began_at < old.handlers_ended_at:
                yield Violation("is taken early", "id", f"{new} began a call at {call.began_at:.2f} s beside {old}")
        for message in history.messages:
            if message.kind is not Kind.READY or message.to != new.program.number or not message.is_accepted:
                continue
            due_at = max(message.sent_at + CONNECT_S, new.id_known_own_at)
            is_cut = history.is_cut_between([old, new, message.sender], old.stopped_at, message.accepted_at)
            if not is_cut and due_at < message.accepted_at and due_at < new.stopped_at and new.program.worker is None:
                detail = f"what was {message} waited for {new} until {message.accepted_at:.2f} s"
                yield Violation("is handed over late", "id", detail)


def check_sends_to_ended_processes(history: History) -> Iterator[Violation]:
    """A plain send raises once its receiver is known to have ended, until another has the id."""
    for new in history.processes:
        old = new.predecessor
        if old is None:
            continue
        known_at = max(old.id_known_free_at, old.ended_at + NEWS_S)
        for message in history.messages:
            is_plain = message.kind is Kind.COMMAND and message.to == new.program.number
            is_cut = history.is_cut_between([old, message.sender], old.stopped_at, message.sent_at)
            if is_plain and not is_cut and known_at < message.sent_at <= message.accepted_at < new.started_at:
                yield Violation("is accepted for an ended process", message.kind, str(message))


def check_duplicate_ids(history: History) -> Iterator[Violation]:
    """A send waits, or raises ``AgentExists`` and names the owner, while its id is another's, and only then."""
    for message in history.messages:
        new = message.sender
        old = new.predecessor
        is_refused = message.error.startswith("AgentExists")
        if message.is_background or history.is_cut_between(history.processes, new.started_at, message.sent_at):
            continue
        if old is None or new.program.partner is None or old.id_known_free_at < message.sent_at:
            if is_refused:
                yield Violation("is refused for its own id", message.kind, f"{message}: {message.error}")
        elif message.kind not in PUBLISHED and not (is_refused and old.node_name in message.error):
            due_at = max(message.sent_at, new.ready_at + ID_PATIENCE_S) + TRANSIT_S
            # The send waits for an owner that is stopping.
            if min(old.drain_began_at, old.stopped_at) < due_at:
                due_at = inf
            if min(message.returned_at, due_at) < min(old.handlers_ended_at, new.stopped_at):
                yield Violation(
                    "does not name the id's owner", message.kind, f"{message}: {message.error or 'no error'}"
                )


CHECKERS = (
    check_grace_periods,
    check_late_calls,
    check_stop_times,
    check_handover,
    check_sends_to_ended_processes,
    check_duplicate_ids,
)
