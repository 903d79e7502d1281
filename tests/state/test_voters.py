"""Who takes the place of a member that has gone, and when."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from zmesh.core.raft import Configuration
from zmesh.state.strong.voters import AvailableNode, PlannedMembers, VoterPlanner, VoterSettings

GROUP = Configuration(("a", "b", "c"))
READY = {"a": True, "b": True, "d": True}


def plan_after(gone_s: float, there: str) -> PlannedMembers | None:
    """What ``a``, which leads, plans when ``c`` has been gone for so long."""
    planner = VoterPlanner(VoterSettings())
    nodes = [AvailableNode(name, "", number, name) for number, name in enumerate(there)]
    assert planner.review(0.0, GROUP, "a", nodes, READY) is None
    return planner.review(gone_s, GROUP, "a", nodes, READY)


@pytest.mark.parametrize(
    ("gone_s", "there", "plan"),
    [
        (9.0, "abd", None),
        (10.0, "abd", PlannedMembers(("a", "b", "c"), ("d",))),
        (59.0, "ab", None),
        (60.0, "ab", PlannedMembers(("a",), ("b",))),
    ],
)
def test_a_spare_node_takes_the_place_soon_and_nobody_late(
    gone_s: float, there: str, plan: PlannedMembers | None
) -> None:
    assert plan_after(gone_s, there) == plan


def settle(present: Configuration, there: Sequence[str], machines: dict[str, str], own: str = "a") -> Configuration:
    """The group after all changes that its leader plans. A node gets the whole log at once."""
    planner = VoterPlanner(VoterSettings())
    nodes = [AvailableNode(name, "", number, machines[name]) for number, name in enumerate(there)]
    planner.review(0.0, present, own, nodes, {})
    for _ in range(10):
        plan = planner.review(10.0, present, own, nodes, dict.fromkeys(present.learners, True))
        if plan is None:
            return present
        present = Configuration(plan.voters, plan.learners)
    raise AssertionError(f"the members never settle: {present}")


MACHINES = {"a": "A", "a2": "A", "b": "B", "b2": "B", "c": "C", "c2": "C"}


def test_votes_move_together_while_a_machine_is_gone_and_apart_when_it_is_back() -> None:
    doubled = settle(GROUP, ("a", "b", "b2"), MACHINES)
    assert sorted(doubled.voters) == ["a", "b", "b2"]
    for leader in doubled.voters:
        spread = settle(doubled, ("a", "b", "b2", "c"), MACHINES, leader)
        assert {MACHINES[name] for name in spread.voters} == {"A", "B", "C"}
        assert leader in spread.voters
        assert settle(spread, ("a", "b", "b2", "c"), MACHINES, "c") == spread, "another leader changes nothing"


def test_a_new_group_takes_one_node_of_each_machine() -> None:
    assert sorted(settle(Configuration(("a",)), tuple(MACHINES), MACHINES).voters) == ["a", "b", "c"]


def test_a_vote_is_taken_away_only_when_another_node_can_have_it() -> None:
    planner = VoterPlanner(VoterSettings())
    nodes = [AvailableNode(name, "", number, name) for number, name in enumerate("abd")]
    group = Configuration(("a", "b", "c"), ("d",))
    planner.review(0.0, group, "a", nodes, {})
    assert planner.review(20.0, group, "a", nodes, {"d": False}) is None
    assert planner.review(20.0, group, "a", nodes, {"d": True}) == PlannedMembers(("a", "b", "d"), ())


def test_a_leader_that_leaves_gives_its_vote_to_a_node_that_is_up() -> None:
    planner = VoterPlanner(VoterSettings(settle_s=0.0))
    plan = planner.review(0.0, GROUP, "a", [AvailableNode(name, "", 0, name) for name in "ac"], {}, damaged=["a"])
    assert plan == PlannedMembers(("c",), ("b",))


@pytest.mark.parametrize(
    ("machines", "before_s", "there_s", "has_votes"),
    [
        ("AA", 99.0, 59.0, False),
        ("AA", 99.0, 60.0, True),
        ("AA", 5.0, 4.0, False),
        ("AA", 5.0, 5.0, True),
        ("BB", 99.0, 59.0, False),
        ("BC", 99.0, 2.0, True),
    ],
)
def test_nodes_that_share_a_machine_get_votes_only_if_they_stay(
    machines: str, before_s: float, there_s: float, has_votes: bool
) -> None:
    """Two programs that are killed after some seconds would be two of three votes, and nobody could write any more."""
    planner, group = VoterPlanner(VoterSettings()), Configuration(("a",), ("b", "c"))
    nodes = [AvailableNode(name, "", ord(name), on) for name, on in zip("abc", "A" + machines, strict=True)]
    ready = dict.fromkeys("bc", True)
    planner.review(0.0, group, "a", nodes[:1], ready)
    planner.review(before_s, group, "a", nodes, ready)
    plan = planner.review(before_s + there_s, group, "a", nodes, ready)
    assert plan == (PlannedMembers(("a", "b", "c"), ()) if has_votes else None)
