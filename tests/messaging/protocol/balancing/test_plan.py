"""Who is asked for one request, and when; and that each rule of it matters."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zmesh.errors import InternalError
from zmesh.messaging.protocol.balancing import (
    MAX_AT_ONCE,
    MAX_ATTEMPTS,
    AskAgent,
    AttemptOutcome,
    FinishRequest,
    PlanEffect,
    RequestPlan,
)

ANSWERED, FAILED, LOST, TIMED_OUT = (
    AttemptOutcome.ANSWERED,
    AttemptOutcome.FAILED,
    AttemptOutcome.LOST,
    AttemptOutcome.TIMED_OUT,
)


def begun(*, hedge_after_s: float | None = None) -> RequestPlan:
    plan = RequestPlan(hedge_after_s)
    assert list(plan.begin(0.0)) == [AskAgent(0)]
    return plan


def test_the_first_answer_is_the_answer() -> None:
    assert list(begun().ended(1.0, 0, ANSWERED)) == [FinishRequest(0)]


def test_an_agent_that_is_lost_is_followed_by_another() -> None:
    plan = begun()
    assert list(plan.ended(1.0, 0, LOST)) == [AskAgent(1)]
    assert list(plan.ended(2.0, 1, LOST)) == [AskAgent(2)]
    assert list(plan.ended(3.0, 2, ANSWERED)) == [FinishRequest(2)]


@pytest.mark.parametrize("outcome", [FAILED, TIMED_OUT])
def test_what_a_handler_raised_and_the_deadline_are_final(outcome: AttemptOutcome) -> None:
    assert list(begun().ended(1.0, 0, outcome)) == [FinishRequest(0)]


def test_where_nobody_is_left_the_last_one_tells() -> None:
    plan = begun()
    plan.ended(1.0, 0, LOST)
    assert list(plan.nobody_left(1)) == [FinishRequest(0)]


def test_where_nobody_was_there_at_all() -> None:
    assert list(begun().nobody_left(0)) == [FinishRequest(0)]


def test_a_slow_one_is_hedged_and_the_slower_is_cancelled() -> None:
    plan = begun(hedge_after_s=0.5)
    assert plan.next_deadline() == 0.5
    assert list(plan.handle_timeout(0.4)) == []
    assert list(plan.handle_timeout(0.5)) == [AskAgent(1)]
    assert plan.next_deadline() is None, "one hedge"
    assert list(plan.ended(0.6, 1, ANSWERED)) == [FinishRequest(1)]


def test_while_another_is_at_work_a_failure_is_not_the_end() -> None:
    plan = begun(hedge_after_s=0.5)
    plan.handle_timeout(0.5)
    assert list(plan.ended(0.6, 0, FAILED)) == []
    assert list(plan.ended(0.7, 1, ANSWERED)) == [FinishRequest(1)]


def test_what_tells_most_is_told() -> None:
    plan = begun(hedge_after_s=0.5)
    plan.handle_timeout(0.5)
    assert list(plan.ended(0.6, 0, FAILED)) == []
    assert list(plan.ended(0.7, 1, LOST)) == [FinishRequest(0)], (
        "and nobody else is asked: a handler has run, and raised"
    )


def test_a_hedge_that_has_nobody_to_ask_changes_nothing() -> None:
    plan = begun(hedge_after_s=0.5)
    assert list(plan.handle_timeout(0.5)) == [AskAgent(1)]
    assert list(plan.nobody_left(1)) == []
    assert plan.next_deadline() is None
    assert list(plan.ended(0.9, 0, ANSWERED)) == [FinishRequest(0)]


def test_after_a_failover_the_hedge_is_timed_again() -> None:
    plan = begun(hedge_after_s=0.5)
    assert list(plan.ended(0.2, 0, LOST)) == [AskAgent(1)]
    assert plan.next_deadline() == 0.7


def test_an_attempt_ends_once() -> None:
    plan = begun(hedge_after_s=0.5)
    plan.handle_timeout(0.5)
    plan.ended(0.6, 0, LOST)
    with pytest.raises(InternalError):
        plan.ended(0.6, 0, ANSWERED)


class Driver:
    """Does what a plan says, with so many agents, and checks what must hold of every plan."""

    def __init__(self, plan: RequestPlan, agents: int) -> None:
        self.plan, self.agents = plan, agents
        self.asked: list[int] = []
        self.open: list[int] = []
        self.outcomes: dict[int, AttemptOutcome] = {}
        self.finished: int | None = None

    def perform(self, effects: Sequence[PlanEffect]) -> None:
        pending = list(effects)
        while pending:
            assert self.finished is None, "nothing comes after the end"
            match pending.pop(0):
                case AskAgent(attempt):
                    assert attempt not in self.asked
                    if len(self.asked) == self.agents:
                        pending += self.plan.nobody_left(attempt)
                        continue
                    self.asked.append(attempt)
                    self.open.append(attempt)
                case FinishRequest(attempt):
                    self.finished = attempt
                    if self.outcomes.get(attempt) is ANSWERED:
                        self.open.clear()
        assert len(self.open) <= MAX_AT_ONCE
        assert len(self.asked) <= MAX_ATTEMPTS
        assert (self.finished is None) is bool(self.open), "it ends when nobody is at work, and not before"
        best = [attempt for attempt, outcome in self.outcomes.items() if outcome is ANSWERED]
        assert not best or self.finished == best[0]


@given(
    st.sampled_from([None, 0.1, 1.0]),
    st.integers(1, 20),
    st.lists(
        st.tuples(st.floats(0.0, 1.0), st.sampled_from([*AttemptOutcome, None, LOST]), st.integers(0, 1)), max_size=60
    ),
)
def test_whatever_happens_it_ends_once_and_asks_nobody_twice(
    hedge_after_s: float | None, agents: int, steps: list[tuple[float, AttemptOutcome | None, int]]
) -> None:
    plan = RequestPlan(hedge_after_s)
    driver, now = Driver(plan, agents), 0.0
    driver.perform(plan.begin(now))
    for seconds, outcome, which in steps:
        if driver.finished is not None:
            break
        now += seconds
        due = plan.next_deadline()
        if due is not None and due <= now:
            driver.perform(plan.handle_timeout(now))
        if outcome is not None and driver.finished is None:
            attempt = driver.open.pop(which % len(driver.open))
            driver.outcomes[attempt] = outcome
            driver.perform(plan.ended(now, attempt, outcome))
