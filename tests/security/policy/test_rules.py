"""Decisions about policies: what grants cover, who belongs to a party, and what a decision costs."""

from __future__ import annotations

import pytest

from tests.security.policy.reference import compare
from zmesh.security.policy.parser import read_policy
from zmesh.security.policy.rules import EVERYONE, MAX_REMEMBERED, Act, Actor, Grant, Policy, covers, overlaps, words_of

HOME = """
[robots]
nodes = ["vacuum", "mower"]
may.offer = ["clean"]
may.publish-to = ["sensors.*.dust"]
may.lock = ["dock"]

[family]
roles = ["family"]
may.ask = ["clean"]

[planners]
capabilities = ["plan"]
may.send-to = ["robots"]

[hub]
nodes = ["hub"]
may.offer = ["plan"]
may.do = "everything"
"""


def test_what_no_line_grants_is_refused() -> None:
    policy = read_policy(HOME.encode())
    anna = policy.actor("phone", ("family",))
    assert str(policy.find(anna, Act.ASK, "clean")) == "family may ask clean"
    assert policy.find(anna, Act.ASK, "plan") is None
    assert policy.find(anna, Act.PUBLISH, "sensors.hall.dust") is None
    assert policy.find(policy.actor("stranger", ()), Act.ASK, "clean") is None
    assert policy.find(policy.actor("hub", ()), Act.ADMINISTER) is not None


def test_a_machine_speaks_for_its_further_processes_and_for_no_longer_name() -> None:
    policy = read_policy(HOME.encode())
    assert policy.find(policy.actor("vacuum/2", ()), Act.LOCK, "dock")
    assert not policy.find(policy.actor("vacuum2", ()), Act.LOCK, "dock")


def test_a_capability_counts_only_where_the_node_may_offer_it() -> None:
    policy = read_policy(HOME.encode())
    robot = policy.actor("vacuum", (), ["clean"])
    assert policy.find_for_message(policy.actor("hub/2", (), ["plan"]), robot)
    impostor = policy.actor("stranger", (), ["plan", "clean"])
    assert impostor.capabilities == ()
    assert policy.find_for_message(impostor, robot) is None


@pytest.mark.parametrize(
    ("pattern", "wanted", "is_covered", "is_touched"),
    [
        ("sensors.*", "sensors.hall", True, True),
        ("sensors.*", "sensors.hall.temp", False, False),
        ("sensors.>", "sensors", False, False),
        ("sensors.>", "sensors.*.temp", True, True),
        ("sensors.*.temp", "sensors.>", False, True),
        ("*", ">", False, True),
        (">", "a.b", True, True),
        ("a", "a.b", False, False),
    ],
)
def test_patterns(pattern: str, wanted: str, is_covered: bool, is_touched: bool) -> None:
    mine, other = words_of(Act.PUBLISH, pattern), words_of(Act.PUBLISH, wanted)
    assert covers(mine, other) is is_covered
    assert overlaps(mine, other) is overlaps(other, mine) is is_touched


def test_words_of_keys_stand_between_slashes_too() -> None:
    assert covers(words_of(Act.READ, "plan/*"), words_of(Act.READ, "plan/b"))
    assert not covers(words_of(Act.READ, "plan/*"), words_of(Act.READ, "plan.b"))
    assert not covers(words_of(Act.READ, "plan.*"), words_of(Act.READ, "plan.b/c"))
    assert covers(words_of(Act.PUBLISH, "plan.*"), words_of(Act.PUBLISH, "plan.b/c"))  # as groups have it


@pytest.mark.parametrize(
    ("target", "prefix", "is_allowed"),
    [
        ("rooms.*.light", "", True),
        ("rooms.*.light", "ro", True),
        ("rooms.*.light", "rooms.hall.", True),
        ("rooms.*.light", "doors", False),
        ("door", "do", True),
        ("door", "doors", False),
        (">", "doors", True),
    ],
)
def test_what_begins_so(target: str, prefix: str, is_allowed: bool) -> None:
    policy = Policy((), [Grant(EVERYONE, Act.READ, target)])
    assert policy.allows_below(Actor("phone"), Act.READ, prefix) is is_allowed
    assert not policy.allows_below(Actor("phone"), Act.WRITE, prefix)


@pytest.mark.parametrize("seed", range(30))
def test_it_agrees_with_the_slow_evaluator(seed: int) -> None:
    assert next(compare(seed, 100), None) is None


def test_memory_of_decisions_is_bounded() -> None:
    policy = read_policy(HOME.encode())
    for number in range(MAX_REMEMBERED + 10):
        actor = policy.actor(f"n{number}", ())
        assert policy.find(actor, Act.ASK, f"c{number}") is None
        assert policy.find_for_message(actor, Actor("vacuum")) is None
    assert policy.remembered < MAX_REMEMBERED  # actors, decisions and messages have each been forgotten
