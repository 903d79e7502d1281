"""One checker for each property of a graceful stop. Each reads a history, and yields its violations.

On an undisturbed network, the only messages that may fail or be lost are plain sends to the id of a program that is
stopping or away. What a cut or a slow link excuses is stated beside each rule.
"""

from __future__ import annotations

import itertools
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from math import inf

from tests.crashes.restarts.model import Violation
from tests.crashes.restarts.traffic.application import GRACE_PERIOD_S
from tests.crashes.restarts.traffic.history import Delivery, History, Message, Process
from tests.crashes.restarts.traffic.plan import DURABLE, Kind, Stop

TO_AN_ID = (Kind.COMMAND, Kind.READY, Kind.DURABLE_COMMAND)
TO_ALL = (Kind.TOPIC, Kind.BROADCAST)
# These kinds go to another receiver if the first is unreachable, although that one may have handled them.
REASSIGNED = (Kind.QUEUE, Kind.DURABLE_WORK, Kind.DURABLE_QUEUE)
# A message that was accepted this long ago has arrived.
TRANSIT_S = 0.1
# A message that was sent or handled this long before a cut may be unconfirmed. The slowest handler takes 0.2 s.
UNCONFIRMED_S = 0.3
# All members know of a start or a departure within this time.
NEWS_S = 1.0
# Nodes reconnect within this time after a cut.
RECONNECT_S = 2.0
STORE_GAP_S = 5.0
STOP_S = 2.0
STOP_BESIDE_CUT_S = 6.0
# Nodes that stop together can wait in vain for each other's votes. Docker kills a container after this time.
JOINT_STOP_S = 10.0


def check_all(history: History) -> Iterator[Violation]:
    checkers = (
        check_calls,
        check_delivery,
        check_repeats,
        check_order,
        check_stale_commands,
        check_stores,
        check_warnings,
        check_stop_times,
    )
    for check in checkers:
        yield from check(history)


# -- messages ----------------------------------------------------------------------------------------------------------


def check_calls(history: History) -> Iterator[Violation]:
    """No call fails, because the server can always take the message, or the call waits for its receiver."""
    for message in history.messages:
        if not message.error:
            continue
        if message.kind is Kind.COMMAND and not _due_receivers(history, message):
            continue
        # Voters that have stopped behind a cut could not give up their votes, so the Raft store needs their return.
        if message.kind is Kind.ACTOR and _disturbed_s(history, message.sent_at, message.sent_at + TRANSIT_S):
            continue
        must_outlast_cut = message.kind in (Kind.READY, Kind.DURABLE_COMMAND)
        is_disturbed = _is_disturbed(history, message.sent_at) or _is_disturbed(history, message.failed_at)
        if must_outlast_cut or not is_disturbed:
            yield Violation("fails", message.kind, f"{_describe(message)}: {message.error}")


def check_delivery(history: History) -> Iterator[Violation]:
    """An accepted message is handled, by one receiver or by all that it is due to."""
    for message in history.messages:
        if not message.is_accepted:
            continue
        handlers = [each.process for each in message.deliveries if not _was_unsent_at_exit(history, message, each)]
        if message.kind in (*TO_ALL, Kind.COMMAND):
            for process in _due_receivers(history, message):
                if process not in handlers and not _may_be_lost(history, message, [process]):
                    yield Violation("is lost", message.kind, f"{_describe(message)} to {process}")
        elif not handlers and not _may_be_lost(history, message, _receivers(history, message)):
            yield Violation("is lost", message.kind, _describe(message))


def check_repeats(history: History) -> Iterator[Violation]:
    """No message is handled twice."""
    for message in history.messages:
        handlers = Counter(delivery.process for delivery in message.deliveries)
        copies = max(handlers.values(), default=0) if message.kind in TO_ALL else handlers.total()
        is_unconfirmed = any(_is_cut(history, delivery.at) for delivery in message.deliveries)
        if copies > 1 and not (message.kind in REASSIGNED and is_unconfirmed):
            names = " and ".join(map(str, handlers))
            yield Violation("is repeated", message.kind, f"{_describe(message)}, handled by {names}")


def check_order(history: History) -> Iterator[Violation]:
    """A program handles the messages of one kind from one process in order, also across its own restarts."""
    latest: dict[tuple[Kind, Process, int], int] = {}
    for message in history.messages:
        if message.kind not in (*TO_AN_ID, *TO_ALL):
            continue
        for process, _, position in message.deliveries:
            stream = (message.kind, message.sender, process.program.number)
            if position < latest.get(stream, position):
                yield Violation("is reordered", message.kind, f"{_describe(message)} to {process}")
            latest[stream] = position


def check_stale_commands(history: History) -> Iterator[Violation]:
    """A plain send does not reach a later process, unless a cut has made the stop look like a crash."""
    for message in history.messages:
        if message.kind is not Kind.COMMAND:
            continue
        is_stale = any(message.accepted_at < delivery.process.started_at for delivery in message.deliveries)
        if is_stale and not _hides_a_stop(history, message.sender, _receivers(history, message)):
            yield Violation("is stale", message.kind, _describe(message))


def _receivers(history: History, message: Message) -> list[Process]:
    """All processes, at any time, that have an agent for the message."""
    if message.kind in TO_AN_ID:
        return [each for each in history.processes if each.program.number == message.to]
    includes_clients = message.kind is Kind.TOPIC
    return [
        each for each in history.processes if each.program.receives or (includes_clients and each.program.is_client)
    ]


def _due_receivers(history: History, message: Message) -> list[Process]:
    """The receivers that were running from before the message was sent until it must have arrived."""
    # Only a subscription is complete as soon as its call has returned.
    news_s = 0.0 if message.kind is Kind.TOPIC else NEWS_S
    arrived_at = (message.accepted_at if message.is_accepted else message.sent_at) + TRANSIT_S
    receivers = _receivers(history, message)
    return [each for each in receivers if each.ready_at + news_s < message.sent_at and arrived_at < each.stopped_at]


def _may_be_lost(history: History, message: Message, receivers: Sequence[Process]) -> bool:
    """Whether a cut has hidden a receiver's stop, has outlasted a signal, or has left only receivers that stop."""
    if message.kind in (*DURABLE, Kind.ACTOR) or not _is_cut(history, message.accepted_at):
        return False
    sender = message.sender
    if _hides_a_stop(history, sender, receivers):
        return True
    beyond = [each for each in receivers if _are_separated(history, sender, each)]
    # A broadcast goes to the members that its sender knows, and a cut can keep a new process from meeting them.
    if message.kind is Kind.BROADCAST and beyond and any(_is_cut(history, each.ready_at) for each in (sender, *beyond)):
        return True
    if beyond and sender.stop is not Stop.END and _is_cut(history, sender.stopped_at):
        return True
    # While a member is unreachable, a departure stays unknown until the next view.
    listed = [each for each in receivers if each.ready_at < message.accepted_at < each.ended_at + NEWS_S + TRANSIT_S]
    near = [each for each in listed if each not in beyond]
    return message.kind is Kind.WORK and bool(near) and all(_is_cut(history, each.stopped_at) for each in near)


def _was_unsent_at_exit(history: History, message: Message, delivery: Delivery) -> bool:
    """A simulated connection empties its queue even after its process has ended. A real socket loses those events."""
    ended_at = message.sender.ended_at
    is_on_slow_link = _is_disturbed(history, ended_at) and not _is_cut(history, ended_at)
    return message.kind in TO_ALL and is_on_slow_link and delivery.at > ended_at + UNCONFIRMED_S


def _describe(message: Message) -> str:
    return f"sent at {message.sent_at:.3f} s by {message.sender}"


# -- stores, logs and stops --------------------------------------------------------------------------------------------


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
            if after - before - _disturbed_s(history, before, after) > STORE_GAP_S:
                yield Violation("is unavailable", store, f"from {before:.2f} s to {after:.2f} s")


def check_warnings(history: History) -> Iterator[Violation]:
    """An ordinary day logs nothing. It ends with a disturbance, and a message that is really lost may be reported."""
    disturbed_at = inf if history.disturbance is None else history.disturbance.began_at
    lost = [each for each in history.messages if each.is_accepted and not each.deliveries and each.kind not in TO_ALL]
    first_loss_at = min((each.sent_at for each in lost), default=inf)
    for line in history.warnings:
        reports_loss = line.text.startswith("lost ")
        if line.at < disturbed_at and not (reports_loss and first_loss_at <= line.at):
            # The first words tell the kinds of warning apart.
            subject = " ".join(re.findall(r"[a-z_]{2,}", line.text)[:3])
            yield Violation("is logged", f'"{subject}"', f"at {line.at:.3f} s by {line.node_name}: {line.text}")


def check_stop_times(history: History) -> Iterator[Violation]:
    """A stop is quick. In a disturbance, only a process that has messages to deliver may wait for long."""
    for process in history.processes:
        limit_s = STOP_S
        if _disturbed_s(history, process.stopped_at, process.ended_at):
            limit_s = inf if process.program.sends else STOP_BESIDE_CUT_S
        if process.stop is Stop.SIGTERM:
            limit_s += GRACE_PERIOD_S
        if any(_stop_together(process, other) for other in history.processes):
            limit_s = max(limit_s, JOINT_STOP_S)
        duration_s = process.ended_at - process.stopped_at
        if duration_s > limit_s:
            detail = f"{process} needed {duration_s:.2f} s from {process.stopped_at:.2f} s on"
            yield Violation("is slow", str(process.stop), detail)


def _stop_together(one: Process, other: Process) -> bool:
    if one is other or one.program.is_client or other.program.is_client:
        return False
    return one.stopped_at <= other.ended_at and other.stopped_at <= one.ended_at


# -- disturbances ------------------------------------------------------------------------------------------------------


def _is_disturbed(history: History, at: float) -> bool:
    disturbance = history.disturbance
    return disturbance is not None and disturbance.began_at - UNCONFIRMED_S <= at <= disturbance.ended_at + RECONNECT_S


def _is_cut(history: History, at: float) -> bool:
    return _is_disturbed(history, at) and history.disturbance.is_cut


def _are_separated(history: History, one: Process, other: Process) -> bool:
    machine = history.disturbance.machine
    return (one.program.machine == machine) != (other.program.machine == machine)


def _hides_a_stop(history: History, sender: Process, receivers: Sequence[Process]) -> bool:
    """Whether one of the receivers has stopped while a cut separated it from the sender."""
    return any(_is_cut(history, each.stopped_at) and _are_separated(history, sender, each) for each in receivers)


def _disturbed_s(history: History, start: float, end: float) -> float:
    """How much of a period lies between the start of the disturbance and the return of all programs."""
    disturbance = history.disturbance
    if disturbance is None:
        return 0.0
    return max(0.0, min(end, disturbance.recovered_at) - max(start, disturbance.began_at))
