"""A context against a plain set of dots, and hybrid logical clocks."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from zmesh.state.protocol.causal_context import CausalContext, Dot
from zmesh.state.protocol.crdt_values import MAX_SKEW_MS, HybridClock, milliseconds_of

DOTS = st.builds(Dot, st.sampled_from("ab"), st.integers(1, 12))
SETS = st.lists(DOTS, max_size=24)


def context_of(dots: list[Dot]) -> CausalContext:
    context = CausalContext()
    for dot in dots:
        context.add(dot)
    return context


@given(SETS, SETS)
def test_without_some_dots_it_is_the_context_of_the_others(dots: list[Dot], holes: list[Dot]) -> None:
    assert context_of(dots).without(holes) == context_of([dot for dot in dots if dot not in holes])


@given(SETS)
def test_it_covers_what_was_added_in_one_form_alone(dots: list[Dot]) -> None:
    context = context_of(dots)
    everything = [Dot(replica, counter) for replica in "ab" for counter in range(14)]
    assert [dot for dot in everything if dot.counter and context.covers(dot)] == sorted(set(dots))
    assert context == context_of(sorted(dots)) == context.copy()
    for replica, spans in context.cloud.items():
        assert spans[0][0] > context.vector.get(replica, 0) + 1
        assert all(last + 1 < first for (_, last), (first, _) in pairwise(spans))


@given(SETS, SETS)
def test_join_and_includes_are_those_of_sets(some: list[Dot], others: list[Dot]) -> None:
    one = context_of(some)
    other = context_of(others)
    assert one.includes(other) == (set(others) <= set(some))
    one.join(other)
    assert one == context_of([*some, *others])
    assert other == context_of(others)


@given(SETS)
def test_it_is_made_from_what_it_consists_of(dots: list[Dot]) -> None:
    context = context_of(dots)
    assert CausalContext(context.vector, context.cloud) == context


def test_a_hole_costs_two_numbers() -> None:
    context = CausalContext({"a": 3}, {"a": [(1_000_000, 2_000_000)]})
    assert context.covers(Dot("a", 1_500_000))
    context.join(CausalContext({"a": 999_999}))
    assert context == CausalContext({"a": 2_000_000})


# -- clocks ------------------------------------------------------------------------------------------------------------


def test_stamps_grow_whatever_the_wall_clock_does() -> None:
    clock = HybridClock()
    stamps = [clock.tick(wall_ms) for wall_ms in (1000, 1000, 1001, 5, 5, 2000)]
    assert stamps == sorted(set(stamps))
    assert [milliseconds_of(stamp) for stamp in stamps] == [1000, 1000, 1001, 1001, 1001, 2000]


def test_a_write_is_later_than_what_its_writer_has_seen() -> None:
    clock = HybridClock()
    ahead = HybridClock()
    stamp = ahead.tick(9000)
    assert clock.observe(stamp, 1000)
    assert clock.tick(1000) > stamp


def test_a_clock_that_is_far_ahead_is_not_followed() -> None:
    clock = HybridClock()
    wrong = HybridClock()
    assert not clock.observe(wrong.tick(1000 + MAX_SKEW_MS + 1), 1000)
    assert clock.observe(wrong.tick(1000 + MAX_SKEW_MS - 1) - (2 << 16), 1000)
    assert milliseconds_of(clock.tick(1000)) == 1000 + MAX_SKEW_MS - 1
