"""The invariants notice each kind of violation, and excuse only what a stop or a cut explains."""

from dataclasses import replace

import pytest

from tests.crashes.restarts.traffic.history import (
    Call,
    Delivery,
    Disturbance,
    History,
    LogLine,
    Message,
    Probe,
    Process,
)
from tests.crashes.restarts.traffic.invariants import check_all
from tests.crashes.restarts.traffic.plan import DURABLE, Kind, Program, Stop, Worker

pytestmark = pytest.mark.computes


class Restart:
    """A robot stops at 10 s, and is back at 12 s. A server sends to it. Both stop at 20 s."""

    def __init__(self):
        robot = Program(2, "lamp", sends=False)
        self.server = Process(Program(1, "desk", receives=False), 0.0, "desk", 0.5, Stop.END, 20.0, 20.1)
        self.old = Process(robot, 0.0, "lamp", 0.5, Stop.CTRL_C, 10.0, 10.5)
        self.new = Process(robot, 11.5, "lamp", 12.0, Stop.END, 20.0, 20.1, predecessor=self.old)
        self.history = History(2.0, 19.0, [self.server, self.old, self.new])

    def send(self, kind, at, *handlers, position=0, is_reported=True):
        deliveries = [Delivery(process, at, position) for process in handlers]
        loss = "agent_closed" if is_reported and not handlers else ""
        self.history.messages.append(Message(kind, self.server, 2, at, at, deliveries=deliveries, loss=loss))

    def call(self, kind, process, began_at, ended_at, *, is_cancelled=False):
        """A message that was sent at 9 s gets a call."""
        self.send(kind, 9.0, *([] if is_cancelled else [process]))
        message = self.history.messages[-1]
        call = Call(message, process, began_at, ended_at, is_cancelled)
        message.calls.append(call)
        process.calls.append(call)

    def make_busy(self, stop, ended_at):
        """Give the old process slow handlers, a backlog, and a grace period of 15 s."""
        self.old.program = replace(self.old.program, worker=Worker(5.0, concurrency=1), grace_period_s=15.0)
        self.old.stop = stop
        self.old.ended_at = ended_at

    def fail(self, kind, at):
        self.history.messages.append(Message(kind, self.server, 2, at, failed_at=at, error="UnknownAgent"))

    def disturb(self, machine, *, is_cut=True):
        self.history.disturbance = Disturbance(machine, is_cut, 9.0, 11.0, 12.0)

    def violations(self):
        return [each.kind for each in check_all(self.history)]


@pytest.fixture
def restart():
    return Restart()


@pytest.mark.parametrize("kind", Kind)
@pytest.mark.parametrize(("copies", "expected"), [(0, ["is lost"]), (1, []), (2, ["is repeated"])])
def test_a_message_is_handled_once(restart, kind, copies, expected):
    restart.send(kind, 5.0, *[restart.old] * copies)
    assert restart.violations() == expected


@pytest.mark.parametrize("kind", Kind)
def test_a_stopping_receiver_may_miss_only_plain_sends_and_events(restart, kind):
    restart.send(kind, 10.2)
    assert restart.violations() == (
        [] if kind in (Kind.COMMAND, Kind.PINNED_WORK, Kind.TOPIC, Kind.BROADCAST) else ["is lost"]
    )


@pytest.mark.parametrize(("machine", "is_cut", "is_excused"), [("lamp", True, True), ("lamp", False, False)])
def test_only_a_cut_can_hide_a_stop(restart, machine, is_cut, is_excused):
    restart.disturb(machine, is_cut=is_cut)
    restart.send(Kind.READY, 10.2)
    assert restart.violations() == ([] if is_excused else ["is lost"])


@pytest.mark.parametrize(("handled_at", "expected"), [(9.4, []), (9.9, ["is lost"])])
def test_an_event_must_cross_a_slow_link_before_its_publisher_ends(restart, handled_at, expected):
    restart.disturb("desk", is_cut=False)
    restart.server.stopped_at = 9.1
    restart.server.ended_at = 9.5
    restart.send(Kind.TOPIC, 9.0)
    restart.history.messages[0].deliveries.append(Delivery(restart.old, handled_at, 0))
    assert restart.violations() == expected


def test_the_cut_of_a_third_machine_excuses_no_loss(restart):
    restart.disturb("shed")
    restart.send(Kind.READY, 10.2)
    assert restart.violations() == ["is lost"]


@pytest.mark.parametrize("kind", [*DURABLE, Kind.ACTOR])
def test_no_cut_excuses_the_loss_of_what_was_stored(restart, kind):
    restart.disturb("lamp")
    restart.send(kind, 10.2)
    assert restart.violations() == ["is lost"]


@pytest.mark.parametrize(
    ("kind", "at", "expected"), [(Kind.COMMAND, 11.0, []), (Kind.COMMAND, 5.0, ["fails"]), (Kind.WORK, 11.0, ["fails"])]
)
def test_only_a_plain_send_to_an_absent_program_may_fail(restart, kind, at, expected):
    restart.fail(kind, at)
    assert restart.violations() == expected


@pytest.mark.parametrize(("kind", "expected"), [(Kind.ACTOR, []), (Kind.REQUEST, ["fails"])])
def test_only_actors_may_fail_between_a_cut_and_the_return_of_the_voters(restart, kind, expected):
    restart.disturb("lamp")
    restart.history.disturbance.recovered_at = 16.0
    restart.fail(kind, 15.0)
    assert restart.violations() == expected


@pytest.mark.parametrize(("kind", "expected"), [(Kind.READY, []), (Kind.COMMAND, ["is stale"])])
def test_a_plain_send_does_not_reach_the_next_process(restart, kind, expected):
    restart.send(kind, 10.2, restart.new)
    assert restart.violations() == expected


@pytest.mark.parametrize(
    ("handled", "expected"), [([0, 1, 0, 2], []), ([0, 2], ["is undelivered"]), ([0, 2, 1], ["is reordered"])]
)
def test_the_messages_of_scripts_all_arrive_in_order(restart, handled, expected):
    restart.history.scripts.stored = ["lamp/2", "lamp/script", "lamp"]
    restart.history.scripts.handled = handled
    assert restart.violations() == expected


def test_messages_keep_their_order_across_a_restart(restart):
    restart.send(Kind.READY, 10.1, restart.new, position=2)
    restart.send(Kind.READY, 10.2, restart.old, position=1)
    assert restart.violations() == ["is reordered"]


@pytest.mark.parametrize(
    ("probes", "expected"),
    [
        ([Probe(6), Probe(10), Probe(15)], []),
        ([Probe(6), Probe(15)], ["is unavailable"]),
        ([Probe(6), Probe(10)], ["is unavailable"]),
        ([Probe(6), Probe(10), Probe(15, is_current=False)], ["goes back"]),
    ],
)
def test_a_store_keeps_working(restart, probes, expected):
    restart.history.probes["QUORUM", 0] = probes
    assert restart.violations() == expected


@pytest.mark.parametrize(
    ("text", "has_lost", "expected"),
    [("lost 1 message(s)", True, []), ("lost 1 message(s)", False, ["is logged"]), ("other", True, ["is logged"])],
)
def test_only_a_real_loss_may_be_logged(restart, text, has_lost, expected):
    if has_lost:
        restart.send(Kind.COMMAND, 10.2)
    restart.history.warnings.append(LogLine(10.5, "lamp", text))
    assert restart.violations() == expected


@pytest.mark.parametrize(("stop", "expected"), [(Stop.CTRL_C, ["is slow"]), (Stop.SIGTERM, [])])
def test_only_sigterm_has_a_grace_period(restart, stop, expected):
    restart.old.stop = stop
    restart.old.ended_at = 13.0
    assert restart.violations() == expected


@pytest.mark.parametrize(("ended_at", "expected"), [(27.0, []), (31.0, ["is slow"])])
def test_nodes_that_stop_together_get_more_time(restart, ended_at, expected):
    restart.new.ended_at = ended_at
    assert restart.violations() == expected


def test_a_sender_must_learn_of_a_dropped_message(restart):
    restart.send(Kind.COMMAND, 10.2, is_reported=False)
    assert restart.violations() == ["is not reported"]


@pytest.mark.parametrize(
    ("stop", "cancelled_at", "expected"),
    [
        (Stop.CTRL_C, 11.0, []),
        (Stop.CTRL_C, 10.5, ["cancels a handler early"]),
        (Stop.CTRL_C, 13.0, ["lets a handler run too long"]),
        (Stop.END, 11.0, ["cancels a handler early"]),
        (Stop.END, 25.0, ["waits in silence"]),
        (Stop.SIGTERM, 25.0, []),
    ],
)
def test_a_running_handler_gets_the_time_of_its_stop(restart, stop, cancelled_at, expected):
    restart.make_busy(stop, ended_at=cancelled_at)
    restart.call(Kind.COMMAND, restart.old, 9.0, cancelled_at, is_cancelled=True)
    assert restart.violations() == expected


@pytest.mark.parametrize(
    ("stop", "kind", "expected"),
    [
        (Stop.END, Kind.COMMAND, ["works off a backlog"]),
        (Stop.SIGTERM, Kind.COMMAND, []),
        (Stop.SIGTERM, Kind.WORK, ["keeps work that another could do"]),
    ],
)
def test_a_stop_begins_only_what_its_kind_allows(restart, stop, kind, expected):
    restart.make_busy(stop, ended_at=13.0)
    restart.call(kind, restart.old, 12.0, 13.0)
    assert restart.violations() == expected


@pytest.mark.parametrize(("began_at", "expected"), [(13.5, []), (12.5, ["is taken early"])])
def test_a_replacement_waits_for_the_old_handlers(restart, began_at, expected):
    restart.make_busy(Stop.END, ended_at=13.0)
    restart.call(Kind.READY, restart.old, 9.0, 13.0)
    restart.call(Kind.READY, restart.new, began_at, 14.0)
    assert restart.violations() == expected


@pytest.mark.parametrize(("accepted_at", "expected"), [(12.5, []), (16.0, ["is handed over late"])])
def test_a_replacement_gets_the_next_message(restart, accepted_at, expected):
    restart.send(Kind.READY, 11.0, restart.new)
    restart.history.messages[0].accepted_at = accepted_at
    assert restart.violations() == expected


def test_a_send_to_an_ended_process_must_raise(restart):
    restart.new.started_at = 15.0
    restart.new.ready_at = 15.5
    restart.send(Kind.COMMAND, 14.0)
    assert restart.violations() == ["is accepted for an ended process"]


@pytest.mark.parametrize(
    ("at", "error", "expected"),
    [
        (8.0, "AgentExists: node lamp has it", []),
        (8.0, "AgentExists: somebody has it", ["does not name the id's owner"]),
        (15.0, "AgentExists: node lamp has it", ["is refused for its own id"]),
    ],
)
def test_a_second_agent_is_refused_until_the_id_is_its_own(restart, at, error, expected):
    restart.new.program = replace(restart.new.program, partner=1)
    restart.new.started_at = 6.0
    restart.new.ready_at = 6.5
    restart.history.messages.append(Message(Kind.COMMAND, restart.new, 1, at, failed_at=at, error=error))
    assert restart.violations() == expected
