"""One checker for each property of the messages, stores and logs. Each reads a history, and yields its violations.

On an undisturbed network, a graceful stop loses only what it cannot move: plain sends to the id of a program that is
stopping or away, the backlog of that id, and calls that exceed their time. What a crash, a cut or a slow link excuses
is stated beside each rule. ``stop_invariants.py`` has the properties of the stopping process and its replacement.
"""

from __future__ import annotations

import itertools
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from math import inf

from tests.crashes.restarts.model import Violation
from tests.crashes.restarts.traffic import stop_invariants
from tests.crashes.restarts.traffic.history import (
    NEWS_S,
    RECONNECT_S,
    TRANSIT_S,
    UNCONFIRMED_S,
    Delivery,
    History,
    Message,
    Process,
)
from tests.crashes.restarts.traffic.plan import (
    DURABLE,
    MOVABLE,
    PINNED_MACHINE,
    PUBLISHED,
    TO_ALL,
    TO_AN_ID,
    Kind,
    Stop,
)

# These kinds go to another receiver if the first is unreachable, although that one may have handled them.
REASSIGNED = (Kind.QUEUE, Kind.DURABLE_WORK, Kind.DURABLE_QUEUE)
# These kinds reach the agent with a program's id, which can have a backlog.
FOR_THE_WORKER = (Kind.COMMAND, Kind.READY, Kind.PINNED_WORK, Kind.BROADCAST, *MOVABLE)
# A send of these kinds raises if no suitable agent runs.
NEED_A_RECEIVER = (Kind.COMMAND, Kind.PINNED_WORK)
# A normal exit waits for 15 s of an outage, and the nodes need a part of that time to reconnect.
BRIDGED_S = 15.0 - RECONNECT_S
# A publisher keeps at least this much for a subscriber that it has not heard of yet.
LATE_SUBSCRIBER_BYTES = 2 * 2**20
STORE_GAP_S = 5.0


def check_all(history: History) -> Iterator[Violation]:
    checkers = (
        check_calls,
        check_delivery,
        check_loss_reports,
        check_repeats,
        check_order,
        check_scripts,
        check_stale_commands,
        check_stores,
        check_warnings,
        *stop_invariants.CHECKERS,
    )
    for check in checkers:
        yield from check(history)


# -- messages ----------------------------------------------------------------------------------------------------------


def check_calls(history: History) -> Iterator[Violation]:
    """No call fails, because the server can always take the message, or the call waits for its receiver."""
    for message in history.messages:
        # ``check_duplicate_ids`` judges the calls of an agent whose id is another's.
        if not message.error or message.is_background or message.error.startswith("AgentExists"):
            continue
        if message.kind in NEED_A_RECEIVER and not _due_receivers(history, message):
            continue
        if message.kind is Kind.REQUEST and _is_lost_by_a_stop(history, message):
            continue
        # Voters that have stopped behind a cut could not give up their votes, so the Raft store needs their return.
        if message.kind is Kind.ACTOR and history.disturbed_s(message.sent_at, message.sent_at + TRANSIT_S):
            continue
        must_outlast_cut = message.kind in (Kind.READY, Kind.DURABLE_COMMAND)
        is_disturbed = history.is_disturbed(message.sent_at) or history.is_disturbed(message.failed_at)
        if must_outlast_cut or not is_disturbed:
            yield Violation("fails", message.kind, f"{message}: {message.error}")


def check_delivery(history: History) -> Iterator[Violation]:
    """An accepted message is handled, by one receiver or by all that it is due to."""
    for message in history.messages:
        if not message.is_accepted or message.is_background or _has_crashed_with(message):
            continue
        handlers = [each.process for each in message.deliveries if not _was_unsent_at_exit(history, message, each)]
        if message.kind in TO_ALL:
            for process in _due_receivers(history, message):
                if process not in handlers and not _may_be_lost(history, message, [process]):
                    yield Violation("is lost", message.kind, f"{message} to {process}")
        elif not handlers:
            is_due = message.kind not in NEED_A_RECEIVER or _due_receivers(history, message)
            if is_due and not _may_be_lost(history, message, _receivers(history, message)):
                yield Violation("is lost", message.kind, str(message))


def check_loss_reports(history: History) -> Iterator[Violation]:
    """A sender that still runs learns of each direct message that was dropped, if the receiver can tell it."""
    for message in history.messages:
        is_direct = message.kind not in (*TO_ALL, *DURABLE, Kind.QUEUE, Kind.ACTOR)
        is_dropped = is_direct and message.is_accepted and not message.calls and not message.deliveries
        if not is_dropped or message.loss or message.sender.stopped_at < history.traffic_ended_at:
            continue
        if not any(_has_taken_along(history, each, message) for each in _receivers(history, message)):
            yield Violation("is not reported", message.kind, str(message))


def _has_taken_along(history: History, process: Process, message: Message) -> bool:
    """Whether a process may have acknowledged a message, and has then crashed, or has ended behind a cut."""
    if not process.started_at < message.accepted_at < process.ended_at:
        return False
    if process.stop is Stop.CRASH:
        return True
    is_cut_off = history.is_cut_between([process, message.sender], process.ended_at, process.ended_at)
    return is_cut_off and message.accepted_at < history.disturbance.began_at


def check_repeats(history: History) -> Iterator[Violation]:
    """No message is handled twice."""
    for message in history.messages:
        handlers = Counter(delivery.process for delivery in message.deliveries)
        handlers.update(call.process for call in message.calls if call.is_cancelled)
        copies = max(handlers.values(), default=0) if message.kind in TO_ALL else handlers.total()
        is_unconfirmed = any(history.is_cut(delivery.at) for delivery in message.deliveries)
        is_unconfirmed |= any(each.stop is Stop.CRASH for each in handlers)
        if copies > 1 and not (message.kind in REASSIGNED and is_unconfirmed):
            names = " and ".join(map(str, handlers))
            yield Violation("is repeated", message.kind, f"{message}, handled by {names}")


def check_order(history: History) -> Iterator[Violation]:
    """A program handles the messages of one kind from one process in order, also across its own restarts."""
    latest: dict[tuple[Kind, Process, Process], int] = {}
    for message in history.messages:
        # Handlers and background tasks send at the same time as others.
        if message.kind not in (*TO_AN_ID, *TO_ALL) or message.kind is Kind.RESULT or message.is_background:
            continue
        for process, _, position in message.deliveries:
            stream = (message.kind, message.sender, _first_in_sequence(process))
            if position < latest.get(stream, position):
                yield Violation("is reordered", message.kind, f"{message} to {process}")
            latest[stream] = position


def _first_in_sequence(process: Process) -> Process:
    """The first of the processes that have run one after another. Two that run side by side have no common order."""
    while process.predecessor is not None and not process.overlaps_predecessor:
        process = process.predecessor
    return process


def check_scripts(history: History) -> Iterator[Violation]:
    """The scripts' durable messages are all handled, in order, under whichever names the scripts have run."""
    scripts = history.scripts
    for number in scripts.undelivered():
        yield Violation("is undelivered", "script", f"{number} from {scripts.stored[number]}")
    for first, second in itertools.pairwise(dict.fromkeys(scripts.handled)):
        if second < first:
            detail = f"{second} from {scripts.stored[second]} came after {first} from {scripts.stored[first]}"
            yield Violation("is reordered", "script", detail)


def check_stale_commands(history: History) -> Iterator[Violation]:
    """A plain send does not reach a later process, not even after a crash or behind a cut."""
    for message in history.messages:
        if message.kind is not Kind.COMMAND:
            continue
        if any(message.accepted_at < each.process.started_at for each in (*message.calls, *message.deliveries)):
            yield Violation("is stale", message.kind, str(message))


def _receivers(history: History, message: Message) -> list[Process]:
    """All processes, at any time, that have an agent for the message."""
    if message.kind in TO_AN_ID:
        return [each for each in history.processes if each.program.number == message.to]
    if message.kind is Kind.PINNED_WORK:
        return [each for each in history.processes if each.program.machine == PINNED_MACHINE]
    includes_clients = message.kind is Kind.TOPIC
    return [
        each for each in history.processes if each.program.receives or (includes_clients and each.program.is_client)
    ]


def _due_receivers(history: History, message: Message) -> list[Process]:
    """The receivers that were running from before the message was sent until it must have arrived."""
    arrived_at = message.returned_at + TRANSIT_S
    receivers = _receivers(history, message)
    return [
        each
        for each in receivers
        if _due_from(each, message) < message.sent_at and arrived_at < _due_until(history, each, message)
    ]


def _due_from(process: Process, message: Message) -> float:
    # Only a subscription is complete as soon as its call has returned.
    if message.kind is Kind.TOPIC:
        return process.ready_at
    if message.kind in NEED_A_RECEIVER:
        return process.id_known_own_at
    return process.ready_at + NEWS_S


def _due_until(history: History, process: Process, message: Message) -> float:
    if message.kind is not Kind.PINNED_WORK:
        return process.stopped_at
    # A replacement can get the machine's own name for its node. The work then names that node, which lacks the id.
    namesakes = [each for each in history.processes if each.predecessor is process and each.node_name == PINNED_MACHINE]
    return min(process.drain_began_at, process.stopped_at, *(each.started_at for each in namesakes))


def _has_crashed_with(message: Message) -> bool:
    return message.sender.stop is Stop.CRASH and message.sender.ended_at < message.accepted_at + TRANSIT_S


def _is_lost_by_a_stop(history: History, message: Message) -> bool:
    return any(_may_drop(each, message) for each in _receivers(history, message))


def _may_drop(process: Process, message: Message) -> bool:
    """Whether the stop of a process may have ended a message's call, or have dropped it from the backlog."""
    if process.stop is None or message.returned_at < process.started_at:
        return False
    # A request returns only with its answer.
    queued_at = message.sent_at if message.kind is Kind.REQUEST else message.accepted_at
    if process.stop is Stop.CRASH:
        return queued_at < process.ended_at + TRANSIT_S
    # ``check_grace_periods`` judges the cancellation.
    if any(call.process is process and call.is_cancelled for call in message.calls):
        return True
    worker = process.program.worker
    if worker is None or message.kind not in FOR_THE_WORKER or process.id_known_free_at < queued_at:
        return False
    if message.kind in MOVABLE:
        # The server is always available, so only the sender can be missing.
        return worker.has_backlog and message.sender.stopped_at < process.ended_at
    if process.stopped_at < queued_at + TRANSIT_S:
        # A send with ``wait_for_ready`` waits for the next process, once it knows of the stop. An exit tells it
        # at once, but ``close`` only by the node's record.
        if process.stop is Stop.CLOSE:
            return queued_at < process.stopped_at + NEWS_S or message.kind is not Kind.READY
        return message.kind is not Kind.READY or (worker.has_backlog and queued_at < process.stopped_at + TRANSIT_S)
    return worker.has_backlog and not _must_finish(process, message)


def _must_finish(process: Process, message: Message) -> bool:
    """Whether the message was waiting during a drain or a grace period that has not used up its time."""
    if process.drained_at < inf:
        return message.accepted_at + TRANSIT_S < process.drained_at
    has_time_left = process.handlers_ended_at + TRANSIT_S < process.stopped_at + process.program.grace_period_s
    return process.stop is Stop.SIGTERM and has_time_left and not process.program.worker.is_loop


def _may_be_lost(history: History, message: Message, receivers: Sequence[Process]) -> bool:
    for process in receivers:
        has_backlog = process.program.worker is not None and process.program.worker.has_backlog
        is_stranded = has_backlog and message.kind in FOR_THE_WORKER and _has_taken_along(history, process, message)
        if is_stranded or _may_drop(process, message):
            return True
    return _is_lost_by_a_cut(history, message, receivers)


def _is_lost_by_a_cut(history: History, message: Message, receivers: Sequence[Process]) -> bool:
    """Whether a cut has hidden a receiver's stop, has outlasted a signal, or has left only receivers that stop."""
    if message.kind in (*DURABLE, Kind.ACTOR) or not history.is_cut(message.accepted_at):
        return False
    sender = message.sender
    beyond = [each for each in receivers if history.are_separated(sender, each)]
    if any(history.is_cut(each.stopped_at) for each in beyond):
        return True
    # A cut can keep a new process from meeting the others. A broadcast goes only to the members that its sender knows.
    have_not_met = bool(beyond) and any(history.is_cut(each.ready_at) for each in (sender, *beyond))
    if have_not_met and (message.kind is Kind.BROADCAST or _is_too_old_for_late_subscribers(history, message)):
        return True
    if beyond and history.is_cut(sender.stopped_at):
        is_too_long = history.disturbance.ended_at - history.disturbance.began_at > BRIDGED_S
        if is_too_long or sender.stop in (Stop.CTRL_C, Stop.SIGTERM, Stop.CRASH):
            return True
    # While a member is unreachable, a departure stays unknown until the next view.
    listed = [each for each in receivers if each.ready_at < message.accepted_at < each.ended_at + NEWS_S + TRANSIT_S]
    near = [each for each in listed if each not in beyond]
    return message.kind is Kind.WORK and bool(near) and all(history.is_cut(each.stopped_at) for each in near)


def _is_too_old_for_late_subscribers(history: History, message: Message) -> bool:
    events = [each for each in history.messages if each.sender is message.sender and each.kind in PUBLISHED]
    later = [each for each in events if message.sent_at <= each.sent_at and history.is_cut(each.sent_at)]
    return message.kind is Kind.TOPIC and sum(each.payload_bytes for each in later) > LATE_SUBSCRIBER_BYTES


def _was_unsent_at_exit(history: History, message: Message, delivery: Delivery) -> bool:
    """A simulated connection empties its queue even after its process has ended. A real socket loses those events."""
    ended_at = message.sender.ended_at
    is_on_slow_link = history.is_disturbed(ended_at) and not history.is_cut(ended_at)
    return message.kind in TO_ALL and is_on_slow_link and delivery.at > ended_at + UNCONFIRMED_S


# -- stores and logs ---------------------------------------------------------------------------------------------------


def check_stores(history: History) -> Iterator[Violation]:
    """QUORUM and STRONG keep their values and keep working on the server, whichever programs and machines stop."""
    began_at = history.traffic_began_at
    ended_at = history.traffic_ended_at
    for (store, _), probes in history.probes.items():
        for probe in probes:
            if not probe.is_current:
                yield Violation("goes back", store, f"a read before {probe.at:.2f} s missed a confirmed write")
        times = [began_at, *(probe.at for probe in probes if began_at < probe.at < ended_at), ended_at]
        for before, after in itertools.pairwise(times):
            if after - before - history.disturbed_s(before, after) > STORE_GAP_S:
                yield Violation("is unavailable", store, f"from {before:.2f} s to {after:.2f} s")


def check_warnings(history: History) -> Iterator[Violation]:
    """An ordinary day logs nothing. A message that is really lost may be reported."""
    disturbed_at = min(_unusual_events(history), default=inf)
    lost = [each for each in history.messages if each.is_accepted and not each.deliveries and each.kind not in TO_ALL]
    first_loss_at = min((each.sent_at for each in lost), default=inf)
    for line in history.warnings:
        reports_loss = line.text.startswith("lost ")
        if line.at < disturbed_at and not (reports_loss and first_loss_at <= line.at):
            # The first words tell the kinds of warning apart.
            subject = " ".join(re.findall(r"[a-z_]{2,}", line.text)[:3])
            yield Violation("is logged", f'"{subject}"', f"at {line.at:.3f} s by {line.node_name}: {line.text}")


def _unusual_events(history: History) -> Iterator[float]:
    """Yield the times of what ends an ordinary day: a disturbance, a crash, a shared id, or a handler that is slow."""
    # Scripts crash, and their messages wait for an absent receiver.
    yield history.scripts.began_at
    if history.disturbance is not None:
        yield history.disturbance.began_at
    for process in history.processes:
        if process.stop is Stop.CRASH:
            yield process.stopped_at
        if process.predecessor is not None and process.started_at < process.predecessor.handlers_ended_at:
            yield process.started_at
        worker = process.program.worker
        if worker is not None and (worker.has_backlog or worker.handler_s > stop_invariants.CTRL_C_S):
            yield min(process.drain_began_at, process.stopped_at)
