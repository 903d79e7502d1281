"""The invariants notice each kind of violation, and excuse only what a stop or a cut explains."""

import pytest

from tests.crashes.restarts.traffic.history import Delivery, Disturbance, History, LogLine, Message, Probe, Process
from tests.crashes.restarts.traffic.invariants import check_all
from tests.crashes.restarts.traffic.plan import DURABLE, Kind, Program, Stop

pytestmark = pytest.mark.computes


class Restart:
    """A robot stops at 10 s, and is back at 12 s. A server sends to it. Both stop at 20 s."""

    def __init__(self):
        robot = Program(2, "lamp", sends=False)
        self.server = Process(Program(1, "desk", receives=False), 0.0, "desk", 0.5, Stop.END, 20.0, 20.1)
        self.old = Process(robot, 0.0, "lamp", 0.5, Stop.CTRL_C, 10.0, 10.5)
        self.new = Process(robot, 11.5, "lamp", 12.0, Stop.END, 20.0, 20.1)
        self.history = History(2.0, 19.0, [self.server, self.old, self.new])

    def send(self, kind, at, *handlers, position=0):
        deliveries = [Delivery(process, at, position) for process in handlers]
        self.history.messages.append(Message(kind, self.server, 2, at, at, deliveries=deliveries))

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
    assert restart.violations() == ([] if kind in (Kind.COMMAND, Kind.TOPIC, Kind.BROADCAST) else ["is lost"])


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
