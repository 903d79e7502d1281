"""Who is chosen, strategy by strategy."""

from __future__ import annotations

import pickle
import random
from collections import Counter
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.calls import counting_calls
from zmesh.base.model import Choice
from zmesh.messaging.protocol.balancing import (
    MAX_CACHED_RENDEZVOUS_KEYS,
    MAX_SESSIONS,
    Chooser,
    Target,
    rendezvous_hashes,
)

KEYS = [f"user-{number}" for number in range(2000)]


def targets(count: int, weights: Sequence[int] = (), distances: Sequence[int] = ()) -> list[Target]:
    return [
        Target(
            number,
            f"node-{number}",
            weights[number] if weights else 1,
            distances[number] if distances else 0,
        )
        for number in range(count)
    ]


def chooser(seed: int = 1) -> Chooser[Target]:
    return Chooser(random.Random(seed))


def test_each_is_chosen_round_robin() -> None:
    three, one = targets(3), chooser()
    assert [one.choose(three, Choice.ROUND_ROBIN).agent_id for _ in range(7)] == [0, 1, 2, 0, 1, 2, 0]


def test_at_random_all_get_about_as_much() -> None:
    ten, one = targets(10), chooser()
    counts = Counter(one.choose(ten, Choice.RANDOM).agent_id for _ in range(10_000))
    assert len(counts) == 10
    assert max(counts.values()) < 1.2 * min(counts.values())


@given(st.lists(st.integers(0, 5), min_size=1, max_size=20), st.integers(0, 40))
def test_least_outstanding_has_the_least_whatever_was_chosen_before(outstanding: list[int], choice_count: int) -> None:
    some, one = targets(len(outstanding)), chooser()
    for _ in range(choice_count):
        one.choose(some, Choice.ROUND_ROBIN)
    for target, count in zip(some, outstanding, strict=True):
        target.outstanding = count
    assert one.choose(some, Choice.LEAST_OUTSTANDING).outstanding == min(outstanding)


def test_least_outstanding_rotates_among_equals() -> None:
    four, one = targets(4), chooser()
    assert {one.choose(four, Choice.LEAST_OUTSTANDING).agent_id for _ in range(4)} == {0, 1, 2, 3}


def test_least_outstanding_levels_what_is_unequal() -> None:
    three, one = targets(3), chooser()
    three[0].outstanding = 30
    for _ in range(60):
        one.choose(three, Choice.LEAST_OUTSTANDING).outstanding += 1
    assert [target.outstanding for target in three] == [30, 30, 30]


def thrown(choice: Choice, bins: int, balls: int) -> int:
    """The fullest of the bins after so many balls, each of which stays."""
    some, one = targets(bins), chooser(7)
    for _ in range(balls):
        one.choose(some, choice).load += 1
    return max(target.load for target in some)


def test_the_power_of_two_choices() -> None:
    """n balls in n bins: about ln n / ln ln n in the fullest at random, ln ln n / ln 2 with two choices."""
    assert thrown(Choice.POWER_OF_TWO, 1000, 1000) <= 4
    assert thrown(Choice.RANDOM, 1000, 1000) >= 5
    assert thrown(Choice.POWER_OF_TWO, 100, 100_000) <= 1003
    assert thrown(Choice.RANDOM, 100, 100_000) > 1050


def test_a_loaded_agent_is_never_preferred_to_an_idle_one() -> None:
    two, one = targets(2), chooser()
    two[0].load = 3
    assert {one.choose(two, Choice.POWER_OF_TWO).agent_id for _ in range(50)} == {1}
    two[1].outstanding = 4
    assert {one.choose(two, Choice.POWER_OF_TWO).agent_id for _ in range(50)} == {0}


def test_one_candidate_is_the_choice_of_every_strategy() -> None:
    single, one = targets(1), chooser()
    assert {one.choose(single, choice, "key") for choice in Choice} == {single[0]}


@given(st.lists(st.integers(1, 100), min_size=1, max_size=12), st.integers(1, 400))
def test_weights_are_kept_to_at_every_moment(weights: list[int], choice_count: int) -> None:
    """Never more than a few away from the share that is due, however long it continues."""
    some, one = targets(len(weights), weights), chooser()
    counts = Counter(one.choose(some, Choice.WEIGHTED).agent_id for _ in range(choice_count))
    for number, weight in enumerate(weights):
        assert abs(counts[number] - choice_count * weight / sum(weights)) < 4


@given(st.integers(2, 12), st.integers(0, 11))
def test_rendezvous_moves_the_keys_of_the_one_that_left_and_no_others(count: int, gone: int) -> None:
    everybody, one = targets(count), chooser()
    gone %= count
    rest = [target for target in everybody if target.agent_id != gone]
    before = {key: one.choose(everybody, Choice.RENDEZVOUS, key) for key in KEYS[:200]}
    after = {key: one.choose(rest, Choice.RENDEZVOUS, key) for key in KEYS[:200]}
    moved = {key for key in before if before[key] is not after[key]}
    assert moved == {key for key in before if before[key].agent_id == gone}


def test_rendezvous_gives_everybody_about_as_many_keys_and_moves_one_in_n() -> None:
    nine, one = targets(9), chooser()
    with_nine = {key: one.choose(nine, Choice.RENDEZVOUS, key).agent_id for key in KEYS}
    with_ten = {key: one.choose(targets(10), Choice.RENDEZVOUS, key).agent_id for key in KEYS}
    counts = Counter(with_ten.values())
    assert max(counts.values()) < 1.4 * min(counts.values())
    moved = [key for key in KEYS if with_nine[key] != with_ten[key]]
    assert len(moved) == counts[9]  # every one that moved went to the newcomer
    assert abs(len(moved) - len(KEYS) / 10) < len(KEYS) / 50


def test_every_node_gives_a_key_to_the_same_agent() -> None:
    """What docs/design/05-routing.md fixes for other implementations."""
    assert int.from_bytes(rendezvous_hashes(targets(8), "user-1")[7]) == 16881776043623041585
    assert chooser().choose(targets(8), Choice.RENDEZVOUS, "user-1").agent_id == 7


@given(st.lists(st.tuples(st.sets(st.integers(0, 11), min_size=1), st.sets(st.sampled_from(KEYS[:6])))))
def test_a_remembered_key_goes_where_a_new_sender_sends_it(history: list[tuple[set[int], set[str]]]) -> None:
    everyone, one = targets(12), chooser()
    for agent_ids, keys in history:
        present = [everyone[agent_id] for agent_id in sorted(agent_ids)]
        one.choose(present, Choice.ROUND_ROBIN)
        for key in sorted(keys):
            assert one.choose(present, Choice.RENDEZVOUS, key) is chooser().choose(present, Choice.RENDEZVOUS, key)


def test_a_known_key_is_hashed_only_for_the_agents_that_have_arrived() -> None:
    *crowd, newcomer = targets(1000)
    one = chooser()
    winners = [one.choose(crowd, Choice.RENDEZVOUS, key) for key in KEYS[:10]]
    leaver = next(target for target in crowd if target not in winners)
    changed = [target for target in (*crowd, newcomer) if target is not leaver]
    with counting_calls() as calls:
        for key in KEYS[:10] * 3:
            one.choose(changed, Choice.RENDEZVOUS, key)
    assert calls["blake2b.digest"] == 10 * 2


def test_remembered_keys_are_bounded() -> None:
    three, one = targets(3), chooser()
    empty = len(pickle.dumps(one))
    for number in range(MAX_CACHED_RENDEZVOUS_KEYS):
        one.choose(three, Choice.RENDEZVOUS, f"{number:9}")
    full = len(pickle.dumps(one)) - empty
    one.choose(three, Choice.RENDEZVOUS, "one more")
    assert len(pickle.dumps(one)) - empty < full


def test_a_session_stays_while_its_agent_is_there() -> None:
    three, one = targets(3), chooser()
    first = one.choose(three, Choice.STICKY, "user-1")
    first.outstanding = 100
    assert one.choose(three, Choice.STICKY, "user-1") is first
    four = [*three, Target(9, "node-9")]
    assert one.choose(four, Choice.STICKY, "user-1") is first, "newcomers take no sessions away"
    rest = [target for target in four if target is not first]
    second = one.choose(rest, Choice.STICKY, "user-1")
    assert second is not first
    assert one.choose(four, Choice.STICKY, "user-1") is second, "it does not go back"


def test_sessions_are_spread_by_what_is_outstanding() -> None:
    three, one = targets(3), chooser()
    three[0].outstanding = three[1].outstanding = 1
    assert one.choose(three, Choice.STICKY, "a") is three[2]


def test_the_session_unused_for_longest_is_forgotten() -> None:
    two, one = targets(2), chooser()
    two[1].outstanding = 1
    for number in range(MAX_SESSIONS):
        assert one.choose(two, Choice.STICKY, f"{number}") is two[0]
    one.choose(two, Choice.STICKY, "0")  # used again
    one.choose(two, Choice.STICKY, "one more")
    two[0].outstanding = 2  # whoever is new gets the other one
    assert [one.choose(two, Choice.STICKY, key) for key in ("0", "2", "1")] == [two[0], two[0], two[1]]


@pytest.mark.parametrize(
    ("distances", "expected"),
    [([3, 0, 2, 0], {1, 3}), ([3, 1, 2], {1}), ([3, 2, 2], {1, 2}), ([3, 3], {0, 1})],
)
def test_the_nearest_are_chosen_round_robin(distances: list[int], expected: set[int]) -> None:
    some, one = targets(len(distances), distances=distances), chooser()
    assert {one.choose(some, Choice.NEAREST).agent_id for _ in range(8)} == expected
