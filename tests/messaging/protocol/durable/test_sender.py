"""The sender's machine: docs/design/04-durable-messages.md, and docs/spec/07-durable.md, section 2."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zmesh.errors import InternalError, ProtocolViolation
from zmesh.messaging.protocol.durable.effects import (
    ForgetMessages,
    RemovalCause,
    SendDurableBatch,
    SenderEffect,
    SentSpan,
)
from zmesh.messaging.protocol.durable.sender import (
    BATCH_BYTES,
    LOW_PRIORITY_EVERY,
    RECORD_BYTES,
    WINDOW_BYTES,
    DurableSender,
)

AGENT, PRIORITY = 7, 1
HALF = BATCH_BYTES // 2 - RECORD_BYTES  # two of these fill a batch


def span(number: int, agent: int = AGENT, priority: int = PRIORITY) -> SentSpan:
    return SentSpan(agent, priority, number, number)


def numbers(effects: Iterable[SenderEffect]) -> list[int]:
    return [
        number for effect in effects if isinstance(effect, SendDurableBatch) for number in _numbers_of(effect.spans)
    ]


def _numbers_of(spans: Iterable[SentSpan]) -> Iterator[int]:
    for each in spans:
        yield from range(each.first, each.last + 1)


def afters(effects: Iterable[SenderEffect]) -> list[int]:
    return [after for effect in effects if isinstance(effect, SendDurableBatch) for after in effect.afters]


def forgotten(effects: Iterable[SenderEffect], cause: RemovalCause) -> list[int]:
    return [n for e in effects if isinstance(e, ForgetMessages) and e.cause is cause for n in _numbers_of(e.spans)]


def append(machine: DurableSender, *some: int, expires_at: float | None = None, now: float = 0.0) -> list[SenderEffect]:
    return list(machine.append(now, [(span(number), 10, expires_at) for number in some]))


@pytest.fixture
def machine() -> DurableSender:
    machine = DurableSender()
    machine.set_location(0.0, AGENT, "b")
    return machine


# -- what goes out -----------------------------------------------------------------------------------------------------


def test_messages_are_sent_in_order_to_the_node_of_their_agent(machine: DurableSender) -> None:
    (batch,) = append(machine, 1, 2, 3)
    assert batch == SendDurableBatch("b", (span(1), span(2), span(3)), (0, 1, 2))


def test_messages_wait_for_an_agent_that_is_nowhere() -> None:
    machine = DurableSender()
    assert append(machine, 1, 2) == []
    assert machine.waiting == 2
    assert numbers(machine.set_location(0.0, AGENT, "b")) == [1, 2]
    assert machine.waiting == 0


def test_an_agent_that_goes_away_gets_nothing_more(machine: DurableSender) -> None:
    append(machine, 1)
    assert machine.set_location(0.0, AGENT, None) == ()
    assert append(machine, 2) == []
    assert numbers(machine.acked(0.0, "b", [(AGENT, PRIORITY, 1)])) == []
    assert numbers(machine.set_location(0.0, AGENT, "b")) == [2]


def test_nothing_goes_to_another_node_while_something_is_out_to_one(machine: DurableSender) -> None:
    append(machine, 1)
    assert machine.set_location(0.0, AGENT, "c") == ()
    assert append(machine, 2) == []
    assert machine.acked(0.0, "b", [(AGENT, PRIORITY, 1)]) == (
        ForgetMessages((span(1),), RemovalCause.ACKED),
        SendDurableBatch("c", (span(2),), (0,)),
    )


def test_agents_for_which_nothing_is_left_are_forgotten(machine: DurableSender) -> None:
    append(machine, 1)
    machine.append(0.0, [(span(1, agent=8), 10, 5.0)])
    machine.append(0.0, [(span(1, agent=9), 10, None)])
    machine.acked(0.0, "b", [(AGENT, PRIORITY, 1)])
    machine.handle_timeout(5.0)
    machine.forget_idle()
    assert list(machine.agents) == [9], "whose message waits"
    assert machine.acked(0.0, "b", [(AGENT, PRIORITY, 1)]) == ()
    assert machine.stray_answers == 1
    machine.set_location(0.0, AGENT, "c")
    assert numbers(append(machine, 2)) == [2], "its sequence continues"
    assert forgotten(machine.acked(0.0, "c", [(AGENT, PRIORITY, 2)]), RemovalCause.ACKED) == [2]


def test_messages_out_to_a_lost_node_go_where_the_agent_is_now(machine: DurableSender) -> None:
    append(machine, 1, 2)
    machine.set_location(0.0, AGENT, "c")
    assert machine.lost(0.0, "b") == (SendDurableBatch("c", (span(1), span(2)), (0, 1)),)


def test_an_agent_that_comes_and_goes_leaves_nothing_queued_twice(machine: DurableSender) -> None:
    for _ in range(5):
        machine.set_location(0.0, AGENT, None)
        append_to = machine.set_location(0.0, AGENT, "c")
        assert append_to == ()
        machine.set_location(0.0, AGENT, "b")
    assert numbers(append(machine, 1)) == [1]


def test_a_batch_has_at_most_64_kib(machine: DurableSender) -> None:
    effects = machine.append(0.0, [(span(number), HALF, None) for number in range(1, 6)])
    assert [len(effect.spans) for effect in effects if isinstance(effect, SendDurableBatch)] == [2, 2, 1]


def test_small_messages_count_too(machine: DurableSender) -> None:
    effects = machine.append(0.0, [(span(number), 0, None) for number in range(1, 2000)])
    sizes = [len(effect.spans) for effect in effects if isinstance(effect, SendDurableBatch)]
    assert sizes == [BATCH_BYTES // RECORD_BYTES, 1999 - BATCH_BYTES // RECORD_BYTES]


def test_a_large_message_goes_in_a_batch_of_its_own(machine: DurableSender) -> None:
    effects = machine.append(0.0, [(span(1), 10, None), (span(2), 200_000, None), (span(3), 10, None)])
    assert [len(effect.spans) for effect in effects if isinstance(effect, SendDurableBatch)] == [1, 1, 1]
    assert afters(effects) == [0, 1, 2]


def test_at_most_1_mib_is_out_to_a_node(machine: DurableSender) -> None:
    sent = numbers(machine.append(0.0, [(span(number), HALF, None) for number in range(1, 100)]))
    assert len(sent) == 2 * WINDOW_BYTES // BATCH_BYTES
    assert machine.unacked_bytes("b") == WINDOW_BYTES
    assert numbers(machine.acked(0.0, "b", [(AGENT, PRIORITY, 2)])) == [sent[-1] + 1, sent[-1] + 2]
    assert machine.unacked_bytes("b") == WINDOW_BYTES


def test_a_message_of_1_mib_goes_when_nothing_else_is_out(machine: DurableSender) -> None:
    assert numbers(machine.append(0.0, [(span(1), 10, None), (span(2), WINDOW_BYTES, None)])) == [1]
    assert numbers(machine.acked(0.0, "b", [(AGENT, PRIORITY, 1)])) == [2]
    assert numbers(machine.acked(0.0, "b", [(AGENT, PRIORITY, 2)])) == []
    assert machine.unacked_bytes("b") == 0


def waiting_for_b(sequences: Iterable[tuple[int, int]], count: int, size: int) -> DurableSender:
    """A machine with so much for each sequence (agent, priority) that waits for the node."""
    machine = DurableSender()
    for agent, priority in sequences:
        machine.append(0.0, [(span(n, agent, priority), size, None) for n in range(1, count + 1)])
    return machine


def send_all(machine: DurableSender, agents: Iterable[int], batches: int) -> list[SendDurableBatch]:
    """Locate the agents; then answer batch after batch."""
    waiting = [e for agent in agents for e in machine.set_location(0.0, agent, "b") if isinstance(e, SendDurableBatch)]
    done = []
    while waiting and len(done) < batches:
        batch = waiting.pop(0)
        done.append(batch)
        lasts = {(k.to_agent, k.priority): k.last for k in batch.spans}
        positions = [(agent, priority, last) for (agent, priority), last in lasts.items()]
        waiting += [e for e in machine.acked(0.0, "b", positions) if isinstance(e, SendDurableBatch)]
    return done


def test_sequences_are_served_round_robin() -> None:
    machine = waiting_for_b([(1, 1), (2, 1)], 3000, 1000)
    batches = send_all(machine, (1, 2), 60)[-20:]
    for batch in batches:
        assert {k.to_agent for k in batch.spans} == {1, 2}


def test_higher_priorities_go_first_and_lower_ones_have_their_share() -> None:
    machine = waiting_for_b([(1, 0), (1, 1), (1, 2)], 20_000, 1000)
    batches = send_all(machine, (1,), 160)
    assert {k.priority for k in batches[0].spans} == {2}
    by_priority = [sum(k.priority == priority for batch in batches for k in batch.spans) for priority in (0, 1, 2)]
    total = sum(by_priority)
    assert by_priority[2] / total == pytest.approx(1 - 1 / LOW_PRIORITY_EVERY, abs=0.02)
    assert by_priority[0] == pytest.approx(by_priority[1], rel=0.2)


@pytest.mark.ablation
def test_without_a_share_the_lower_ones_starve(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmesh.messaging.protocol.durable.sender.LOW_PRIORITY_EVERY", 1 << 60)
    machine = waiting_for_b([(1, 0), (1, 2)], 20_000, 1000)
    assert {k.priority for batch in send_all(machine, (1,), 160) for k in batch.spans} == {2}


# -- what comes back ---------------------------------------------------------------------------------------------------


def test_acknowledged_messages_are_forgotten_once(machine: DurableSender) -> None:
    append(machine, 1, 2, 3)
    assert machine.acked(0.0, "b", [(AGENT, PRIORITY, 2)]) == (ForgetMessages((span(1), span(2)), RemovalCause.ACKED),)
    assert machine.acked(0.0, "b", [(AGENT, PRIORITY, 2)]) == ()
    assert machine.acked(0.0, "b", [(AGENT, PRIORITY, 1)]) == ()


def test_while_the_link_lives_nothing_is_sent_again(machine: DurableSender) -> None:
    append(machine, 1, 2)
    assert machine.next_deadline() is None
    assert machine.handle_timeout(1e9) == ()


def test_lost_messages_are_sent_again_from_the_last_that_was_acknowledged(machine: DurableSender) -> None:
    append(machine, 1, 2, 3)
    machine.acked(0.0, "b", [(AGENT, PRIORITY, 1)])
    effects = machine.lost(0.0, "b")
    assert (numbers(effects), afters(effects)) == ([2, 3], [0, 2])
    assert machine.lost(0.0, "nobody") == ()


def test_an_answer_that_comes_after_the_loss_counts(machine: DurableSender) -> None:
    append(machine, 1, 2)
    machine.set_location(0.0, AGENT, None)
    machine.lost(0.0, "b")
    assert forgotten(machine.acked(0.0, "b", [(AGENT, PRIORITY, 2)]), RemovalCause.ACKED) == [1, 2]
    assert machine.waiting == 0


def test_after_a_gap_it_continues_behind_what_the_node_has(machine: DurableSender) -> None:
    append(machine, 1, 2, 3, 4)
    effects = machine.gap(0.0, "b", AGENT, PRIORITY, 2)
    assert forgotten(effects, RemovalCause.ACKED) == [1, 2]
    assert (numbers(effects), afters(effects)) == ([3, 4], [0, 3])


def test_a_gap_before_all_that_is_here_is_no_gap_any_more(machine: DurableSender) -> None:
    """The agent is on a node that has not got the first messages: another has."""
    append(machine, 1, 2)
    machine.acked(0.0, "b", [(AGENT, PRIORITY, 2)])
    machine.set_location(0.0, AGENT, "c")
    append(machine, 3)
    effects = machine.gap(0.0, "c", AGENT, PRIORITY, 0)
    assert (numbers(effects), afters(effects)) == ([3], [0])


def test_a_node_to_which_nothing_was_sent_has_no_say(machine: DurableSender) -> None:
    append(machine, 1)
    assert machine.acked(0.0, "stranger", [(AGENT, PRIORITY, 1)]) == ()
    assert machine.gap(0.0, "stranger", AGENT, PRIORITY, 1) == ()
    assert machine.acked(0.0, "b", [(99, PRIORITY, 1)]) == ()
    assert machine.stray_answers == 3
    assert machine.lost(0.0, "b")


@pytest.mark.parametrize(
    "answer",
    [
        lambda machine: machine.acked(0.0, "b", [(AGENT, PRIORITY, 2)]),
        lambda machine: machine.gap(0.0, "b", AGENT, PRIORITY, 2),
    ],
    ids=["kept", "gap"],
)
def test_a_node_cannot_acknowledge_what_was_never_sent(
    machine: DurableSender, answer: Callable[[DurableSender], object]
) -> None:
    append(machine, 1)
    machine.set_location(0.0, AGENT, None)
    append(machine, 2)
    with pytest.raises(ProtocolViolation, match="impossible_kept"):
        answer(machine)
    assert forgotten(machine.acked(0.0, "b", [(AGENT, PRIORITY, 1)]), RemovalCause.ACKED) == [1]


def test_numbers_go_up(machine: DurableSender) -> None:
    append(machine, 1, 2)
    with pytest.raises(InternalError, match="is out of order"):
        append(machine, 2)


# -- expiry ------------------------------------------------------------------------------------------------------------


def test_a_waiting_message_expires_and_does_not_stop_the_next() -> None:
    machine = DurableSender()
    append(machine, 1)
    append(machine, 2, expires_at=5.0)
    append(machine, 3)
    assert machine.next_deadline() == 5.0
    assert machine.handle_timeout(4.9) == ()
    assert machine.handle_timeout(5.0) == (ForgetMessages((span(2),), RemovalCause.EXPIRED),)
    assert machine.set_location(6.0, AGENT, "b") == (SendDurableBatch("b", (span(1), span(3)), (0, 1)),)


def test_nothing_is_sent_after_its_expiry_though_the_timeout_is_late() -> None:
    machine = DurableSender()
    append(machine, 1, expires_at=5.0)
    assert machine.set_location(5.0, AGENT, "b") == (ForgetMessages((span(1),), RemovalCause.EXPIRED),)


def test_a_message_that_is_out_does_not_expire(machine: DurableSender) -> None:
    append(machine, 1, expires_at=5.0)
    assert machine.handle_timeout(6.0) == ()
    assert forgotten(machine.acked(7.0, "b", [(AGENT, PRIORITY, 1)]), RemovalCause.ACKED) == [1]


@pytest.mark.parametrize("answer", ["lost", "gap"])
def test_a_message_that_comes_back_after_its_expiry_expires(machine: DurableSender, answer: str) -> None:
    append(machine, 1, expires_at=5.0)
    append(machine, 2)
    machine.handle_timeout(6.0)
    effects = machine.lost(7.0, "b") if answer == "lost" else machine.gap(7.0, "b", AGENT, PRIORITY, 0)
    assert effects == (ForgetMessages((span(1),), RemovalCause.EXPIRED), SendDurableBatch("b", (span(2),), (0,)))


def test_what_has_expired_takes_no_memory_behind_what_has_not() -> None:
    machine = DurableSender()
    append(machine, 1)
    for number in range(2, 5000):
        append(machine, number, expires_at=float(number), now=float(number))
    machine.handle_timeout(5000.0)
    (sequence,) = machine.sequences.values()
    assert machine.waiting == 1
    assert len(sequence.waiting) < 200


def test_what_is_acknowledged_takes_no_memory_until_it_would_have_expired(machine: DurableSender) -> None:
    for number in range(1, 5000):
        append(machine, number, expires_at=1e6)
        machine.acked(0.0, "b", [(AGENT, PRIORITY, number)])
    assert len(machine.expiries) < 200


# -- restarts ----------------------------------------------------------------------------------------------------------


def test_messages_in_the_journal_are_sent_after_a_restart() -> None:
    machine = DurableSender()
    machine.set_location(0.0, AGENT, "b")
    effects = machine.restore(0.0, [(span(4), 10, None), (span(6), 10, 1.0)], {(AGENT, PRIORITY): 7})
    assert effects == (SendDurableBatch("b", (span(4), span(6)), (0, 4)),)


def test_a_node_may_acknowledge_more_than_was_sent_again_after_a_restart() -> None:
    """What it answered to the process before was lost, and what that process gave up is deleted here."""
    machine = DurableSender()
    machine.set_location(0.0, AGENT, "b")
    machine.restore(0.0, [(span(4), 10, None)], {(AGENT, PRIORITY): 7})
    assert forgotten(machine.acked(0.0, "b", [(AGENT, PRIORITY, 7)]), RemovalCause.ACKED) == [4]
    append(machine, 8)
    with pytest.raises(ProtocolViolation):
        machine.acked(0.0, "b", [(AGENT, PRIORITY, 9)])


# -- what cannot be read -----------------------------------------------------------------------------------------------


def test_a_damaged_message_takes_no_room_at_the_end_of_its_sequence(machine: DurableSender) -> None:
    append(machine, 1, 2, 3)
    assert machine.withdraw(0.0, span(3)) == ()
    assert machine.unacked_bytes("b") == 2 * (10 + RECORD_BYTES)
    assert forgotten(machine.acked(0.0, "b", [(AGENT, PRIORITY, 2)]), RemovalCause.ACKED) == [1, 2]
    assert machine.unacked_bytes("b") == 0
    assert numbers(machine.set_location(0.0, AGENT, "c")) == []
    assert numbers(append(machine, 4)) == [4], "nothing is out to the node before"


def test_a_damaged_message_is_not_sent_again(machine: DurableSender) -> None:
    append(machine, 1, 2, 3)
    machine.withdraw(0.0, span(2))
    again = machine.lost(0.0, "b")
    assert (numbers(again), afters(again)) == ([1, 3], [0, 1])
    machine.set_location(0.0, AGENT, None)
    machine.lost(0.0, "b")
    machine.withdraw(0.0, span(3))
    assert numbers(machine.set_location(0.0, AGENT, "b")) == [1]
    assert machine.withdraw(0.0, span(2)) == ()


# -- The sender's machine under any sequence of inputs: each message ends once, and each node is sent them in order ----


ACTIONS = st.tuples(st.sampled_from(["append", "brief", "keep", "gap", "lose", "move", "tick"]), st.integers(0, 9))


class TwoNodes:
    """Two nodes, of which the agent is on one or on none; a clock; and a journal that deletes what it is told to."""

    def __init__(self) -> None:
        self.machine = DurableSender()
        self.now = 0.0
        self.number = 0
        self.ended: list[int] = []
        self.out: dict[str, list[int]] = {"b": [], "c": []}
        self.last = {"b": 0, "c": 0}

    def take(self, effects: Iterable[SenderEffect]) -> None:
        for effect in effects:
            if isinstance(effect, ForgetMessages):
                self.ended.extend(_numbers_of(effect.spans))
                continue
            held = self.out[effect.node_id]
            for span, after in zip(effect.spans, effect.afters, strict=True):
                assert after == (held[-1] if held else 0)
                assert span.first > after
                held.extend(_numbers_of([span]))
            assert not (self.out["b"] and self.out["c"])

    def append(self, amount: int) -> None:
        self._append(amount, None)

    def brief(self, amount: int) -> None:
        self._append(amount, self.now + 2.0)

    def _append(self, amount: int, expires_at: float | None) -> None:
        """One message, or up to four that stay together."""
        span = SentSpan(AGENT, PRIORITY, self.number + 1, self.number + 1 + amount % 4)
        self.number = span.last
        self.take(self.machine.append(self.now, [(span, 10, expires_at)]))

    def keep(self, amount: int) -> None:
        for node, held in self.out.items():
            if stored := held[:amount]:
                self.last[node] = max(self.last[node], stored[-1])
                self.out[node] = held[amount:]
                self.take(self.machine.acked(self.now, node, [(AGENT, PRIORITY, self.last[node])]))

    def gap(self, amount: int) -> None:
        for node, held in self.out.items():
            if held:
                self.last[node] = max([self.last[node], *held[:amount]])
                self.out[node] = []
                self.take(self.machine.gap(self.now, node, AGENT, PRIORITY, self.last[node]))

    def lose(self, amount: int) -> None:
        node = ("b", "c")[amount % 2]
        self.out[node] = []
        self.take(self.machine.lost(self.now, node))

    def move(self, amount: int) -> None:
        self.take(self.machine.set_location(self.now, AGENT, (None, "b", "c")[amount % 3]))

    def tick(self, amount: int) -> None:
        self.now += 1.0
        self.take(self.machine.handle_timeout(self.now))


@settings(max_examples=100)
@given(st.lists(ACTIONS))
def test_every_message_ends_once_and_the_nodes_see_them_in_order(actions: list[tuple[str, int]]) -> None:
    around = TwoNodes()
    around.move(1)
    for what, amount in actions:
        getattr(around, what)(amount)
    for location in (1, 2):
        around.move(location)
        while any(around.out.values()):
            around.keep(3)
    assert sorted(around.ended) == list(range(1, around.number + 1))
    machine = around.machine
    assert machine.waiting == machine.unacked_bytes("b") == machine.unacked_bytes("c") == 0


# -- several things at once --------------------------------------------------------------------------------------------


def test_an_agent_is_kept_while_any_of_its_sequences_has_messages_out(machine: DurableSender) -> None:
    machine.append(0.0, [(span(1), 10, None), (span(1, priority=2), 10, None)])
    machine.acked(0.0, "b", [(AGENT, 2, 1)])
    machine.forget_idle()
    assert (list(machine.agents), machine.is_all_acked(AGENT)) == ([AGENT], False)
    assert forgotten(machine.acked(0.0, "b", [(AGENT, PRIORITY, 1)]), RemovalCause.ACKED) == [1]
    machine.forget_idle()
    assert append(machine, 2) == [], "its node is forgotten with it"


def test_a_message_that_comes_back_before_its_expiry_waits_until_then(machine: DurableSender) -> None:
    append(machine, 1, expires_at=5.0)
    machine.set_location(0.0, AGENT, None)
    assert machine.lost(1.0, "b") == ()
    assert forgotten(machine.handle_timeout(5.0), RemovalCause.EXPIRED) == [1]


def test_a_late_answer_ends_what_waits_again_and_has_not_expired(machine: DurableSender) -> None:
    append(machine, 1, expires_at=5.0)
    append(machine, 2, expires_at=2.0)
    append(machine, 3, expires_at=5.0)
    machine.set_location(0.0, AGENT, None)
    machine.lost(1.0, "b")
    assert forgotten(machine.handle_timeout(2.0), RemovalCause.EXPIRED) == [2]
    assert forgotten(machine.acked(3.0, "b", [(AGENT, PRIORITY, 3)]), RemovalCause.ACKED) == [1, 3]
    assert (machine.handle_timeout(5.0), machine.waiting) == ((), 0)


def test_a_waiting_message_that_is_withdrawn_neither_expires_nor_makes_room(machine: DurableSender) -> None:
    machine.append(0.0, [(span(1), WINDOW_BYTES, 5.0)])
    append(machine, 2, 3, expires_at=5.0)
    before = machine.unacked_bytes("b")
    assert (machine.withdraw(0.0, span(2)), machine.unacked_bytes("b")) == ((), before)
    assert forgotten(machine.handle_timeout(5.0), RemovalCause.EXPIRED) == [3]


def test_what_waits_for_the_window_is_not_sent_to_a_node_that_its_agent_has_left(machine: DurableSender) -> None:
    machine.set_location(0.0, AGENT + 1, "b")
    machine.append(0.0, [(span(1, AGENT + 1), WINDOW_BYTES, None)])
    assert append(machine, 1) == []
    machine.set_location(0.0, AGENT, None)
    assert numbers(machine.acked(0.0, "b", [(AGENT + 1, PRIORITY, 1)])) == []


def test_an_answer_for_an_agent_that_has_gone_makes_room_for_others(machine: DurableSender) -> None:
    machine.set_location(0.0, AGENT + 1, "b")
    machine.append(0.0, [(span(5, AGENT + 1), WINDOW_BYTES, None)])
    append(machine, 1)
    machine.set_location(0.0, AGENT + 1, None)
    assert numbers(machine.acked(0.0, "b", [(AGENT + 1, PRIORITY, 5)])) == [1]


def test_messages_that_have_expired_while_they_waited_for_the_window_are_passed_over(machine: DurableSender) -> None:
    machine.append(0.0, [(span(1), WINDOW_BYTES, None)])
    append(machine, 2, expires_at=1.0)
    machine.handle_timeout(1.0)
    assert numbers(machine.acked(2.0, "b", [(AGENT, PRIORITY, 1)])) == []
    assert (numbers(append(machine, 3, now=2.0)), machine.waiting) == ([3], 0)
