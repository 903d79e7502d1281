"""Whom a node takes as neighbours: on each ring, both ways, the nearest that answers."""

from __future__ import annotations

import random

from hypothesis import given
from hypothesis import strategies as st

from zmesh.base.records import Alive, contact_of
from zmesh.messaging.protocol.trees.overlay import RETRY_S, TRY_S, NeighbourChanges, Overlay, Rings
from zmesh.registry.protocol.view import ViewStore
from zmesh.testing.environment.control_plane import make_record

NAMES = [f"n{number}" for number in range(40)]


def alive_of(name: str) -> Alive:
    return Alive(contact_of(make_record(name, 1, "10.0.0.1")), 0, 1, b"", b"")


def answer_all(overlay: Overlay, now: float, dead: frozenset[str] = frozenset()) -> list[str]:
    """Review until nothing changes; whom it has greeted."""
    greeted: list[str] = []
    while changes := overlay.reconcile(now).greet:
        greeted += changes
        for name in changes:
            if name not in dead:
                overlay.heard(now, name)
    return greeted


def test_where_all_answer_they_are_the_neighbours_of_the_membership() -> None:
    view = ViewStore(near_size=1).changed(None, [alive_of(name) for name in NAMES], [])
    for name in NAMES:
        assert sorted(answer_all(Overlay(name, Rings(NAMES)), 0.0)) == sorted(view.neighbours(name))


@given(st.lists(st.tuples(st.booleans(), st.sampled_from(NAMES)), max_size=60))
def test_rings_that_have_changed_equal_new_ones(steps: list[tuple[bool, str]]) -> None:
    rings, names = Rings(), dict.fromkeys(NAMES[:0])
    for is_added, name in steps:
        if is_added:
            rings.add(name)
            names[name] = None
        else:
            rings.discard(name)
            names.pop(name, None)
    assert len(rings) == len(names)
    for name in NAMES:
        assert (name in rings) == (name in names)
        walks = [list(walk) for walk in rings.walks(name, 100)]
        assert walks == [list(walk) for walk in Rings(names).walks(name, 100)]
        assert all(sorted(walk) == sorted(other for other in names if other != name) for walk in walks)
        assert [walk[::-1] for walk in walks[0::2]] == walks[1::2], "one way and the other"


def test_an_overloaded_node_waits_longer_before_it_greets_further_members() -> None:
    overlay = Overlay("n0", Rings(NAMES))
    assert overlay.reconcile(0.0, slowdown=8.0).greet
    assert overlay.reconcile(7 * TRY_S) == NeighbourChanges()
    assert overlay.reconcile(8 * TRY_S).greet


def test_a_member_that_does_not_answer_is_skipped_after_half_a_second_and_tried_again_after_five() -> None:
    overlay = Overlay("n0", Rings(NAMES[:3]))
    first = overlay.reconcile(0.0).greet
    assert len(first) >= 1
    assert overlay.next_deadline() == TRY_S
    silent = first[0]
    for name in first[1:]:
        overlay.heard(0.1, name)
    changes = overlay.reconcile(TRY_S)
    assert changes.drop == changes.leave == [silent]
    overlay.reconcile(RETRY_S - 0.1)
    assert silent in overlay.reconcile(RETRY_S).greet


def test_the_living_find_each_other_where_most_are_dead() -> None:
    dead = frozenset(random.Random(1).sample(NAMES, 32))
    alive = [name for name in NAMES if name not in dead]
    rings = Rings(NAMES)
    for name in alive:
        overlay = Overlay(name, rings)
        greeted: list[str] = []
        for step in range(40):
            greeted += answer_all(overlay, step * TRY_S, dead)
        found = sorted(set(greeted) - dead)
        assert set(found) >= set(answer_all(Overlay(name, Rings(alive)), 0.0)), "those that a mesh of them alone has"


def test_two_are_neighbours_while_one_wants_the_other() -> None:
    overlay = Overlay("n0", Rings(("n0",)))
    assert overlay.greeted(0.0, "n1")
    assert not overlay.greeted(0.0, "n1")
    overlay = Overlay("n0", Rings(("n0", "n1")))
    assert overlay.reconcile(0.0).greet == ["n1"]
    assert not overlay.greeted(0.0, "n1")
    assert not overlay.left(1.0, "n1"), "we want it"
    assert overlay.reconcile(1.0) == NeighbourChanges()


def test_a_guest_that_says_goodbye_is_none_any_more() -> None:
    rings = Rings(("n0",))
    overlay = Overlay("n0", rings)
    overlay.greeted(0.0, "n1")
    assert overlay.left(1.0, "n1")
    assert not overlay.left(1.0, "n1")


def test_a_neighbour_that_is_not_needed_any_more_is_told() -> None:
    near, far = "n0", NAMES[1:]
    rings = Rings((near, *far))
    overlay = Overlay(near, rings)
    nearest = overlay.reconcile(0.0).greet
    for name in nearest:
        overlay.heard(0.0, name)
    for name in nearest:
        overlay.down(1.0, name)
    others = answer_all(overlay, 1.0)
    assert not set(others) & set(nearest)
    for name in nearest:
        assert overlay.heard(2.0, name), "it was given up, and lives after all"
    changes = overlay.reconcile(2.0)
    assert set(changes.leave) == set(changes.drop) == set(others) - set(nearest)


def test_a_neighbour_that_is_no_member_any_more_is_dropped() -> None:
    rings = Rings(("n0", "n1"))
    overlay = Overlay("n0", rings)
    overlay.reconcile(0.0)
    rings.discard("n1")
    overlay.changed(0.0)
    assert overlay.next_deadline() == 0.0
    assert overlay.reconcile(0.0).drop == ["n1"]


def test_some_members_are_nobodys_choice() -> None:
    overlay = Overlay("n0", Rings(NAMES), lambda name: name == "n7")
    assert overlay.reconcile(0.0).greet == ["n7"]


def test_where_answers_are_slow_further_members_are_not_tried_as_soon() -> None:
    overlay = Overlay("n0", Rings(NAMES), first_try_s=4 * TRY_S)
    first, *others = overlay.reconcile(0.0).greet
    overlay.heard(3 * TRY_S, first)
    assert (overlay.reconcile(3 * TRY_S).greet, overlay.try_s) == ([], 9 * TRY_S)
    for name in others:
        overlay.heard(3 * TRY_S, name)
    assert overlay.reconcile(10 * TRY_S) == NeighbourChanges()


def test_a_slow_answer_gives_the_members_that_were_greeted_with_it_more_time() -> None:
    overlay = Overlay("n0", Rings(NAMES), first_try_s=30.0, longest_try_s=100.0)
    first, *others = overlay.reconcile(0.0).greet
    overlay.heard(20.0, first)
    assert overlay.reconcile(59.0) == NeighbourChanges()
    assert overlay.reconcile(60.0).drop == others
