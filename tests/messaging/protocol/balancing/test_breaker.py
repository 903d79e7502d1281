"""The circuit breaker: when it opens, whom it lets try, when it closes."""

from __future__ import annotations

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from zmesh.messaging.protocol.balancing import (
    COOL_DOWN,
    FAILURES_IN_A_ROW,
    JITTER,
    MIN_OUTCOMES,
    WINDOW_S,
    Breaker,
    BreakerState,
)


def opened(now: float = 0.0) -> Breaker:
    breaker = Breaker()
    changes = [breaker.ended(now, True, was_probe=False) for _ in range(FAILURES_IN_A_ROW)]
    assert changes == [*[False] * (FAILURES_IN_A_ROW - 1), True]
    return breaker


def probe(breaker: Breaker, now: float, has_failed: bool | None) -> bool:
    assert breaker.admits(now)
    assert breaker.begin()
    return breaker.ended(now, has_failed, was_probe=True)


def test_failures_in_a_row_open_it() -> None:
    breaker = opened()
    assert breaker.state(0.5) is BreakerState.OPEN
    assert not breaker.admits(0.5)


def test_one_success_between_resets_the_failure_count() -> None:
    breaker = Breaker()
    for outcome in (True, True, True, True, False, True, True, True, True):
        assert not breaker.ended(0.0, outcome, was_probe=False)
    assert breaker.is_closed


def test_half_of_many_open_it_though_never_in_a_row() -> None:
    breaker = Breaker()
    changes = [breaker.ended(0.1 * n, n % 2 == 1, was_probe=False) for n in range(MIN_OUTCOMES)]
    assert changes == [*[False] * (MIN_OUTCOMES - 1), True]


def test_what_is_long_ago_does_not_count() -> None:
    breaker = Breaker()
    for n in range(10 * MIN_OUTCOMES):
        assert not breaker.ended(n * WINDOW_S / (MIN_OUTCOMES - 2), n % 2 == 1, was_probe=False)


def test_after_the_cool_down_one_may_try() -> None:
    breaker = opened()
    assert breaker.state(COOL_DOWN.first_s) is BreakerState.HALF_OPEN
    assert breaker.admits(COOL_DOWN.first_s)
    assert breaker.begin()
    assert not breaker.admits(COOL_DOWN.first_s), "one at a time"
    assert not breaker.begin()


def test_a_try_that_succeeds_closes_it() -> None:
    breaker = opened()
    assert probe(breaker, COOL_DOWN.first_s, has_failed=False)
    assert breaker.is_closed
    assert not breaker.ended(COOL_DOWN.first_s, True, was_probe=False), "the count restarts"


def test_a_try_that_fails_doubles_the_cool_down_to_its_limit() -> None:
    breaker, now, waits = opened(), 0.0, []
    for _ in range(8):
        waits.append(breaker.retry_at - now)
        now = breaker.retry_at
        assert not probe(breaker, now, has_failed=True)
    assert waits == [1.0, 2.0, 4.0, 8.0, 16.0, 30.0, 30.0, 30.0]
    assert probe(breaker, breaker.retry_at, has_failed=False)
    for _ in range(FAILURES_IN_A_ROW):
        breaker.ended(100.0, True, was_probe=False)
    assert breaker.retry_at == 100.0 + COOL_DOWN.first_s, "it has worked in between"


def test_a_try_that_nobody_waited_for_says_nothing() -> None:
    breaker = opened()
    assert not probe(breaker, COOL_DOWN.first_s, has_failed=None)
    assert breaker.state(COOL_DOWN.first_s) is BreakerState.HALF_OPEN
    assert breaker.admits(COOL_DOWN.first_s)


def test_what_was_under_way_before_does_not_close_it() -> None:
    breaker = opened()
    assert not breaker.ended(0.5, False, was_probe=False)
    assert not breaker.ended(0.5, True, was_probe=False)
    assert breaker.retry_at == COOL_DOWN.first_s


def test_one_asked_for_want_of_any_other_may_close_it_and_does_not_open_it_longer() -> None:
    breaker = opened()
    assert breaker.begin()
    assert not breaker.ended(0.5, True, was_probe=True)
    assert breaker.retry_at == COOL_DOWN.first_s
    assert breaker.begin()
    assert breaker.ended(0.6, False, was_probe=True)
    assert breaker.is_closed


def test_jitter_lengthens_the_cool_down() -> None:
    breaker = Breaker()
    for _ in range(FAILURES_IN_A_ROW):
        breaker.ended(0.0, True, was_probe=False, jitter=1.0)
    assert breaker.retry_at == COOL_DOWN.first_s * (1 + JITTER)


class Anyhow(RuleBasedStateMachine):
    """Whatever requests do, an open breaker is patient, and a closed one has not seen too many failures."""

    def __init__(self) -> None:
        super().__init__()
        self.breaker = Breaker()
        self.now = 0.0
        self.probes = 0
        self.in_a_row = 0
        self.opened_at = 0.0

    @rule(seconds=st.floats(0.0, 40.0))
    def time_passes(self, seconds: float) -> None:
        self.now += seconds

    @rule(has_failed=st.sampled_from([True, True, False, None]), jitter=st.floats(0.0, 1.0))
    def an_ordinary_one_ends(self, has_failed: bool | None, jitter: float) -> None:
        was_closed = self.breaker.is_closed
        changed = self.breaker.ended(self.now, has_failed, was_probe=False, jitter=jitter)
        if was_closed and has_failed is not None:
            self.in_a_row = self.in_a_row + 1 if has_failed else 0
        assert changed is (was_closed and not self.breaker.is_closed)

    @rule()
    def one_is_given(self) -> None:
        if self.breaker.begin():
            self.probes += 1

    @rule(has_failed=st.sampled_from([True, False, None]), jitter=st.floats(0.0, 1.0))
    def a_try_ends(self, has_failed: bool | None, jitter: float) -> None:
        if self.probes:
            self.probes -= 1
            changed = self.breaker.ended(self.now, has_failed, was_probe=True, jitter=jitter)
            assert changed is (has_failed is False)
            if changed:
                self.in_a_row = 0

    @invariant()
    def one_try_at_a_time(self) -> None:
        assert self.probes <= 1
        assert not (self.probes and self.breaker.admits(self.now))

    @invariant()
    def an_open_one_waits_and_not_for_ever(self) -> None:
        breaker = self.breaker
        assert breaker.is_closed or breaker.retry_at - self.now <= COOL_DOWN.longest_s * (1 + JITTER)
        if not breaker.is_closed and self.now < breaker.retry_at:
            assert not breaker.admits(self.now)

    @invariant()
    def a_closed_one_has_seen_few_failures(self) -> None:
        assert not self.breaker.is_closed or self.in_a_row < FAILURES_IN_A_ROW


TestAnyhow = Anyhow.TestCase
TestAnyhow.settings = settings(max_examples=40, stateful_step_count=40)
