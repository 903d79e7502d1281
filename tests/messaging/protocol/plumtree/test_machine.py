"""The tree of an origin (docs/spec/08-broadcast-trees.md, section 5)."""

from __future__ import annotations

from collections import deque
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zmesh.messaging.protocol.trees.plumtree import (
    BroadcastFrame,
    DeliverBroadcast,
    Gone,
    Gossip,
    Graft,
    LostBroadcasts,
    OriginPosition,
    Plumtree,
    Positions,
    PositionsKind,
    Prune,
    SendTo,
    TreeEffect,
    TreeMessage,
    TreeSettings,
)

SETTINGS = TreeSettings(origin_hold_frames=4, hold_bytes=100, max_origins=3)


def frame(first: int, count: int = 1, origin: str = "o", incarnation: int = 7) -> BroadcastFrame:
    return BroadcastFrame(origin, incarnation, first, count, 10, first)


def told(position: int, hops: int = 1, origin: str = "o", kind: PositionsKind = PositionsKind.UPDATE) -> Positions:
    return Positions(kind, (OriginPosition(origin, 7, position, hops),))


def node(*neighbours: str, settings: TreeSettings = SETTINGS) -> Plumtree:
    """A node that is new no more, with these neighbours."""
    machine = Plumtree("me", 5, settings)
    for name in neighbours:
        machine.add(0.0, name)
    machine.is_new = False
    return machine


def push(machine: Plumtree, sender: str, first: int, hops: int = 1, now: float = 1.0) -> list[TreeEffect]:
    return machine.receive(now, sender, Gossip(frame(first), hops))


def run(machine: Plumtree, until: float) -> list[tuple[float, TreeEffect]]:
    """What a driver does that calls exactly when it is told to."""
    done = []
    while (at := machine.next_deadline()) is not None and at <= until:
        done += [(round(at, 3), effect) for effect in machine.handle_timeout(at)]
    return done


def asks(done: list[tuple[float, TreeEffect]]) -> list[tuple[float, str, int]]:
    sent = [(at, e.neighbour, e.message) for at, e in done if isinstance(e, SendTo)]
    return [(at, name, message.position) for at, name, message in sent if isinstance(message, Graft)]


# -- pushing -----------------------------------------------------------------------------------------------------------


def test_the_first_frame_of_an_origin_is_delivered_and_pushed_to_all_but_its_sender() -> None:
    machine = node("a", "b", "c")
    on = Gossip(frame(1), 3)
    assert push(machine, "a", 1, hops=2) == [DeliverBroadcast(frame(1)), SendTo("b", on), SendTo("c", on)]


def test_a_copy_is_answered_with_prune_once_and_not_pushed_on() -> None:
    machine = node("a", "b", "c")
    push(machine, "a", 1)
    assert push(machine, "b", 1) == [SendTo("b", Prune("o", 7))]
    assert push(machine, "b", 1) == [], "it may not have read that yet"
    assert push(machine, "a", 2) == [DeliverBroadcast(frame(2)), SendTo("c", Gossip(frame(2), 2))]
    assert machine.dropped_duplicates == 2


def test_a_copy_from_the_parent_is_no_reason_to_prune() -> None:
    machine = node("a", "b")
    push(machine, "a", 1)
    assert push(machine, "a", 1) == []


def test_a_neighbour_that_prunes_gets_no_more_frames() -> None:
    machine = node("a", "b", "c")
    push(machine, "a", 1)
    machine.receive(1.0, "b", Prune("o", 7))
    assert push(machine, "a", 2) == [DeliverBroadcast(frame(2)), SendTo("c", Gossip(frame(2), 2))]


def test_a_neighbour_that_has_reported_a_frame_does_not_get_it() -> None:
    machine = node("a", "b")
    push(machine, "a", 1)
    machine.receive(1.0, "b", told(3))
    assert push(machine, "a", 2) == [DeliverBroadcast(frame(2))]


def test_own_messages_are_numbered_from_1_and_pushed_to_all() -> None:
    machine = node("a")
    assert machine.publish(1.0, 2, 10, "x") == [SendTo("a", Gossip(BroadcastFrame("me", 5, 1, 2, 10, "x"), 1))]
    assert machine.publish(1.0, 1, 10, "y") == [SendTo("a", Gossip(BroadcastFrame("me", 5, 3, 1, 10, "y"), 1))]


def test_own_messages_are_not_accepted_from_others() -> None:
    machine = node("a")
    assert machine.receive(1.0, "a", Gossip(frame(1, origin="me", incarnation=5), 1)) == []
    assert machine.receive(1.0, "a", Gossip(frame(1, origin="me", incarnation=6), 1)) == []


def test_nobody_but_neighbours_is_listened_to() -> None:
    assert push(node("a"), "x", 1) == []


def test_hops_end_at_255() -> None:
    machine = node("a", "b")
    assert push(machine, "a", 1, hops=10**9)[1] == SendTo("b", Gossip(frame(1), 256))


# -- announcing --------------------------------------------------------------------------------------------------------


def test_other_neighbours_are_told_after_100_ms_unless_they_have_the_frame() -> None:
    machine = node("a", "b", "c", "d")
    push(machine, "a", 1)
    for name in ("b", "c"):
        machine.receive(1.0, name, Prune("o", 7))
    push(machine, "a", 2, now=1.05)
    machine.receive(1.06, "c", told(3))
    assert run(machine, 2.0) == [(1.1, SendTo("b", told(3)))], "d is pushed to, a and c have it"


def test_an_announced_frame_is_asked_for_after_200_ms_and_500_ms_later_from_another_neighbour() -> None:
    machine = node("a", "b", "c")
    push(machine, "a", 1)
    assert machine.receive(2.0, "b", told(3, hops=4)) == []
    assert machine.receive(2.1, "c", told(3, hops=5)) == []
    assert asks(run(machine, 3.5)) == [(2.2, "b", 2), (2.7, "c", 2), (3.2, "b", 2)], "the nearest to the origin first"


def test_a_frame_that_comes_in_time_is_not_asked_for() -> None:
    machine = node("a", "b")
    push(machine, "a", 1)
    machine.receive(2.0, "b", told(3))
    push(machine, "a", 2, now=2.1)
    assert asks(run(machine, 9.0)) == []


def test_without_a_parent_it_is_asked_for_at_once() -> None:
    machine = node("a", "b")
    assert machine.receive(1.0, "b", told(3)) == [SendTo("b", Graft("o", 7, 1))]


def test_a_frame_beyond_the_next_is_dropped_and_the_gap_asked_for_once() -> None:
    machine = node("a", "b")
    push(machine, "a", 1)
    assert push(machine, "a", 3) == [SendTo("a", Graft("o", 7, 2))]
    assert push(machine, "a", 4) == []
    assert push(machine, "a", 2) == [DeliverBroadcast(frame(2)), SendTo("b", Gossip(frame(2), 2))]


def test_a_neighbour_that_grafts_gets_the_held_frames_and_those_that_follow() -> None:
    machine = node("a", "b")
    for first in (1, 2, 3):
        push(machine, "a", first)
    machine.receive(1.0, "b", Prune("o", 7))
    sent = [SendTo("b", Gossip(frame(2), 2)), SendTo("b", Gossip(frame(3), 2))]
    assert machine.receive(1.0, "b", Graft("o", 7, 2)) == sent
    assert SendTo("b", Gossip(frame(4), 2)) in push(machine, "a", 4)


def test_a_graft_of_what_is_not_known_is_ignored() -> None:
    machine = node("a")
    assert machine.receive(1.0, "a", Graft("o", 7, 1)) == []
    push(machine, "a", 1)
    assert machine.receive(1.0, "a", Graft("o", 6, 1)) == []


# -- the shape of the tree ---------------------------------------------------------------------------------------------


def test_a_way_that_is_three_hops_shorter_is_taken() -> None:
    machine = node("a", "b")
    push(machine, "a", 1, hops=6)
    assert machine.receive(1.0, "b", told(2, hops=4)) == [], "one hop would be gained"
    assert machine.receive(1.0, "b", told(2, hops=3)) == [SendTo("a", Prune("o", 7)), SendTo("b", Graft("o", 7, 2))]
    assert push(machine, "a", 2, hops=6) == [DeliverBroadcast(frame(2))], (
        "what was under way is taken, and not pushed to b"
    )
    assert push(machine, "b", 2, hops=4) == [], "b is the parent now"


def test_a_parent_that_is_gone_is_replaced_at_once_by_somebody_no_further_from_the_origin() -> None:
    machine = node("a", "b", "c")
    push(machine, "a", 1, hops=3)
    machine.receive(1.0, "b", told(2, hops=4))
    machine.receive(1.0, "c", told(2, hops=3))
    assert machine.remove(2.0, "a") == [SendTo("c", Graft("o", 7, 2))]


def test_a_descendant_is_not_asked_unless_it_has_more() -> None:
    machine = node("a", "b")
    push(machine, "a", 1, hops=3)
    machine.receive(1.0, "b", told(2, hops=4))
    assert machine.remove(2.0, "a") == []
    assert machine.receive(2.1, "b", told(3, hops=4)) == [SendTo("b", Graft("o", 7, 2))]


def test_two_are_not_each_others_parent() -> None:
    machine = node("a", "b")
    push(machine, "a", 1)
    machine.receive(1.0, "a", Graft("o", 7, 1))
    assert machine.receive(2.0, "b", told(3)) == [SendTo("b", Graft("o", 7, 2))], "without a parent, at once"


# -- neighbours --------------------------------------------------------------------------------------------------------


def test_a_new_neighbour_is_told_all_and_answers_with_what_the_other_lacks() -> None:
    machine = node("a")
    push(machine, "a", 1)
    assert machine.add(2.0, "b") == [SendTo("b", told(2, kind=PositionsKind.HELLO))]
    assert machine.receive(2.0, "b", Positions(PositionsKind.HELLO, ())) == [
        SendTo("b", told(2, kind=PositionsKind.ANSWER))
    ]
    assert machine.receive(2.0, "b", told(2, kind=PositionsKind.HELLO)) == [
        SendTo("b", Positions(PositionsKind.ANSWER, ()))
    ]


def test_a_hello_ends_what_was_between_the_two() -> None:
    machine = node("a", "b")
    push(machine, "a", 1)
    machine.receive(2.0, "b", Positions(PositionsKind.HELLO, ()))
    assert push(machine, "a", 2) == [DeliverBroadcast(frame(2))], "nobody pushes before it is grafted"
    effects = machine.receive(2.0, "a", told(5, kind=PositionsKind.HELLO))
    assert SendTo("a", Graft("o", 7, 3)) in effects, "the parent restarts, so it pushes no more"


def test_a_new_node_begins_at_the_position_of_an_older_one_and_misses_nothing_after() -> None:
    machine = Plumtree("me", 5, SETTINGS)
    machine.add(0.0, "a")
    assert machine.is_new
    machine.receive(0.0, "a", told(9, kind=PositionsKind.ANSWER))
    assert not machine.is_new
    assert push(machine, "a", 9) == [DeliverBroadcast(frame(9))]
    assert machine.receive(1.0, "a", told(4, origin="p")) == [SendTo("a", Graft("p", 7, 1))]


def test_a_new_node_gets_everything_that_other_new_nodes_have() -> None:
    machine = Plumtree("me", 5, SETTINGS)
    assert machine.add(0.0, "a") == [SendTo("a", Positions(PositionsKind.STRANGER, ()))]
    assert machine.receive(0.0, "a", told(3, kind=PositionsKind.STRANGER)) == [
        SendTo("a", Graft("o", 7, 1)),
        SendTo("a", Positions(PositionsKind.UPDATE, ())),
    ]
    assert machine.is_new


def test_a_node_that_meets_only_new_nodes_for_2_s_is_not_new_any_more() -> None:
    machine = Plumtree("me", 5, SETTINGS)
    machine.add(0.0, "a")
    run(machine, 60.0)
    assert machine.is_new, "it has heard of nobody"
    machine.receive(60.0, "a", Positions(PositionsKind.STRANGER, ()))
    run(machine, 61.9)
    assert machine.is_new
    run(machine, 62.0)
    assert not machine.is_new


def test_a_neighbour_that_is_held_back_gets_nothing_and_then_all_positions() -> None:
    machine = node("a", "b")
    push(machine, "a", 1)
    machine.pause("b")
    assert push(machine, "a", 2) == [DeliverBroadcast(frame(2))]
    assert machine.receive(1.0, "b", Graft("o", 7, 1)) == []
    assert run(machine, 5.0) == []
    assert machine.resume("b") == [SendTo("b", told(3))]
    assert machine.receive(6.0, "b", Graft("o", 7, 2)) == [SendTo("b", Gossip(frame(2), 2))]


# -- what is lost ------------------------------------------------------------------------------------------------------


def test_held_frames_are_limited_in_number_bytes_and_time() -> None:
    machine = node("a", settings=TreeSettings(origin_hold_frames=4, origin_hold_bytes=35, hold_bytes=45))
    for first in (1, 2, 3, 4):
        push(machine, "a", first)
    assert machine.held_bytes == 30, "of one origin"
    for first in (1, 2):
        machine.receive(2.0, "a", Gossip(frame(first, origin="p"), 1))
    assert machine.held_bytes == 40, "the oldest of all goes"
    run(machine, 61.0)
    assert machine.held_bytes == 20
    run(machine, 62.0)
    assert machine.held_bytes == 0


def test_a_graft_for_frames_that_are_not_held_is_answered_with_gone() -> None:
    machine = node("a", "b")
    for first in range(1, 7):
        push(machine, "a", first)
    assert machine.receive(1.0, "b", Graft("o", 7, 2)) == [SendTo("b", Gone("o", 7, 3))]
    assert SendTo("b", Gossip(frame(7), 2)) not in push(machine, "a", 7), "it is not pushed to before it asks again"


def test_gone_frames_are_asked_from_others_and_counted_when_none_has_them() -> None:
    machine = node("a", "b", "c")
    push(machine, "a", 1)
    machine.receive(2.0, "b", told(9))
    machine.receive(2.0, "c", told(9))
    assert machine.receive(3.0, "b", Gone("o", 7, 6)) == [SendTo("c", Graft("o", 7, 2))]
    assert machine.receive(3.0, "c", Gone("o", 7, 5)) == [LostBroadcasts("o", 7, 2, 3), SendTo("c", Graft("o", 7, 5))]
    assert DeliverBroadcast(frame(5)) in push(machine, "c", 5)


def test_of_an_origin_that_restarts_what_is_missing_is_counted() -> None:
    machine = node("a", "b")
    push(machine, "a", 1)
    machine.receive(2.0, "b", told(4))
    later = frame(1, incarnation=8)
    assert machine.receive(2.0, "a", Gossip(later, 1))[:2] == [LostBroadcasts("o", 7, 2, 2), DeliverBroadcast(later)]
    assert push(machine, "a", 2) == []


def test_an_origin_that_is_gone_for_good_is_forgotten_and_what_is_missing_counted() -> None:
    machine = node("a", "b")
    push(machine, "a", 1)
    machine.receive(2.0, "b", told(4))
    assert machine.forget("o") == [LostBroadcasts("o", 7, 2, 2)]
    assert machine.forget("o") == machine.forget("me") == []
    assert (machine.held_bytes, run(machine, 1e9)) == (0, [])


def test_there_are_so_many_origins() -> None:
    machine = node("a")
    for origin in ("p", "q", "r"):
        machine.receive(1.0, "a", Gossip(frame(1, origin=origin), 1))
    assert [tree.origin for tree in machine.trees] == ["me", "p", "q"]


@pytest.mark.parametrize(("known", "taken"), [(0, 5), (3, 5), (9, 9)])
def test_positions_reached_by_pub_sub_are_adopted(known: int, taken: int) -> None:
    machine = node("a")
    if known:
        machine.adopt("o", 7, known)
    machine.adopt("o", 7, 5)
    assert machine.position_of("o", 7) == taken
    assert machine.position_of("o", 6) == machine.position_of("p", 7) == 0


# -- Any graph, any order in which links bring what they carry, any link that restarts: everybody has everything -------


NODES = tuple("abcdef")
PAIRS = [(one, other) for one in NODES for other in NODES if one < other]
SPINE = list(pairwise(NODES))  # always there, so that all are connected


class Mesh:
    """Machines, and first-in first-out links between them."""

    def __init__(self, links: list[tuple[str, str]]) -> None:
        self.now = 0.0
        self.nodes = {name: Plumtree(name, 1) for name in NODES}
        for node in self.nodes.values():
            node.is_new = False  # all have a claim to everything
        self.links: dict[tuple[str, str], deque[TreeMessage]] = {}
        self.heard: dict[str, list[tuple[str, int]]] = {name: [] for name in NODES}
        self.lost = 0
        for one, other in dict.fromkeys((*SPINE, *links)):
            self.join(one, other)

    def join(self, one: str, other: str) -> None:
        """The link stands, or restarts: what it carried is lost."""
        for source, target in ((one, other), (other, one)):
            self.links[source, target] = deque()
            self.do(source, self.nodes[source].add(self.now, target))

    def do(self, name: str, effects: list[TreeEffect]) -> None:
        for effect in effects:
            if isinstance(effect, SendTo):
                self.links[name, effect.neighbour].append(effect.message)
            elif isinstance(effect, DeliverBroadcast):
                self.heard[name] += ((effect.frame.origin, n) for n in range(effect.frame.first, effect.frame.end))
            elif isinstance(effect, LostBroadcasts):
                self.lost += effect.count

    def publish(self, name: str, count: int) -> None:
        self.do(name, self.nodes[name].publish(self.now, count, 10, None))

    def carry(self, number: int) -> None:
        """One of the links that have something brings it."""
        busy = [key for key, link in self.links.items() if link]
        if busy:
            source, target = busy[number % len(busy)]
            self.do(target, self.nodes[target].receive(self.now, source, self.links[source, target].popleft()))

    def pass_time(self, seconds: float) -> None:
        self.now += seconds
        for name, node in self.nodes.items():
            self.do(name, node.handle_timeout(self.now))

    def settle(self) -> None:
        for _ in range(60):
            while any(self.links.values()):
                self.carry(0)
            self.pass_time(0.1)


steps = st.lists(
    st.one_of(
        st.tuples(st.just("publish"), st.sampled_from(NODES), st.integers(1, 3)),
        st.tuples(st.just("carry"), st.integers(0, 1000)),
        st.tuples(st.just("pass_time"), st.sampled_from((0.01, 0.1, 0.3, 1.0))),
        st.tuples(st.just("join"), st.sampled_from(PAIRS)),
    ),
    max_size=60,
)


@settings(max_examples=50)
@given(st.lists(st.sampled_from(PAIRS), max_size=8), steps)
def test_everybody_has_everything_once_and_in_order(
    links: list[tuple[str, str]], done: list[tuple[object, ...]]
) -> None:
    mesh = Mesh(links)
    for what, *arguments in done:
        flat = arguments[0] if isinstance(arguments[0], tuple) else arguments
        getattr(mesh, str(what))(*flat)
    mesh.settle()
    for name in NODES:
        for origin, node in mesh.nodes.items():
            heard = [number for of, number in mesh.heard[name] if of == origin]
            assert heard == ([] if origin == name else list(range(1, node.own.expected)))
    assert mesh.lost == 0
