"""What counts of a message about shared state, by the policy that is in force."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from zmesh.base.records import AgentRecord
from zmesh.security.policy.enforcer import AccessControl
from zmesh.security.policy.parser import read_policy
from zmesh.state.protocol.anti_entropy_messages import (
    Digest,
    KeyListing,
    Message,
    Observe,
    Push,
    ReadAnswer,
    ReplicaIdTransfer,
    ShardDigest,
    ShardPage,
)
from zmesh.state.protocol.causal_context import CausalContext, Dot
from zmesh.state.protocol.crdt import CrdtItem, ItemKind, KeyDelta, Shard
from zmesh.state.weak.access_check import HAND_OVER_S, WeakAccessCheck

POLICY = read_policy(
    b"""
[hub]
nodes = ["hub"]
may.read = [">"]
may.write = [">"]

[phone]
nodes = ["phone"]
may.write = ["rooms.>"]

[screen]
nodes = ["screen"]
may.read = [">"]

[radio]
nodes = ["radio"]
may.subscribe-to = ["news"]
"""
)
OWN = Dot("phone/2~ab", 1)
OTHERS = Dot("hub~cd", 7)


class Everybody:
    """A ``Directory`` in which each node is known, and has no agent."""

    def home_of(self, agent_id: int) -> str | None:
        return None

    def certificate_of(self, node_id: str) -> bytes | None:
        return b"certificate"

    def agents_of(self, node_id: str) -> Mapping[int, AgentRecord]:
        return {}


@pytest.fixture
def now() -> list[float]:
    return [0.0]


@pytest.fixture
def guard(now: list[float]) -> WeakAccessCheck:
    access = AccessControl("hub", Everybody(), lambda node, certificate: ())
    access.install(POLICY)
    return WeakAccessCheck(access, lambda: now[0], lambda shard, key: [OTHERS] if key == "rooms.hall" else [])


def item(dot: Dot) -> CrdtItem:
    return Shard(dot.replica_id, dot.counter - 1).put("k", ItemKind.REGISTER, b"", b"x", stamp=1)


def push(key: str, added: Dot, *removed: Dot) -> Push:
    return Push(3, (KeyDelta(key, (item(added),), removed),), 0, (9,))


def test_writes_to_its_own_keys_count(guard: WeakAccessCheck) -> None:
    message = push("rooms.hall", OWN, OTHERS)
    assert guard.admit("phone/2", message) == message


def test_other_keys_do_not_and_are_not_acknowledged(guard: WeakAccessCheck) -> None:
    assert guard.admit("phone", push("doors.front", OWN)) == Push(3, (), 0, ())
    assert guard.admit("hub/2", push("doors.front", OWN)) == push("doors.front", OWN)


def test_nobody_writes_in_the_name_of_others(guard: WeakAccessCheck) -> None:
    """Nor says that a write was removed which has not come yet: it would not be taken when it comes."""
    admitted = guard.admit("phone", push("rooms.hall", Dot("hub~cd", 8), Dot("hub~cd", 9)))
    assert admitted == Push(3, (KeyDelta("rooms.hall", (), ()),), 0, ())


def test_what_it_has_seen_of_others_does_not_count(guard: WeakAccessCheck) -> None:
    seen = CausalContext({"hub~cd": 1000, "phone~ab": 2})
    own = CausalContext({"phone~ab": 2})
    assert guard.admit("phone", Digest(0, (ShardDigest(3, seen, 5),), False)) == Digest(
        0, (ShardDigest(3, own, 5),), False
    )
    page = ShardPage(3, 5, seen, (0,), (KeyListing("doors.front", (item(OWN),), (OTHERS,)),), None, None)
    listed = KeyListing("doors.front", (), (OTHERS, OWN))
    assert guard.admit("phone", page) == ShardPage(3, 5, own, (0,), (listed,), None, None)


def test_a_name_to_write_in_is_neither_given_nor_taken(guard: WeakAccessCheck) -> None:
    assert guard.admit("phone", Observe(3, True)) == Observe(3, False)
    assert guard.admit("phone", ReplicaIdTransfer(3, OTHERS)) is None


@pytest.mark.parametrize("message", [Observe(3, False), push("rooms.hall", OWN)])
def test_a_node_that_may_neither_read_nor_write_gets_nothing(guard: WeakAccessCheck, message: Message) -> None:
    assert guard.admit("radio", message) is None
    assert not guard.may_have_copies("radio")


def test_a_former_replica_hands_its_copies_over_first(guard: WeakAccessCheck, now: list[float]) -> None:
    guard.begin_hand_over(["phone"])
    message = push("doors.front", OTHERS)
    assert guard.admit("phone", message) == message
    assert guard.admit("screen", message) != message
    now[0] = HAND_OVER_S
    assert guard.admit("phone", message) != message


def test_a_node_that_only_reads_gets_copies_and_changes_nothing(guard):
    assert (guard.may_have_copies("screen"), guard.may_replicate("screen")) == (True, False)
    assert guard.admit("screen", push("rooms.hall", Dot("screen~ab", 1), OTHERS)) == Push(3, (), 0, ())


def test_a_node_removes_its_own_writes_even_before_they_have_come(guard):
    message = push("rooms.attic", Dot("phone~ab", 2), Dot("phone~ab", 1))
    assert guard.admit("phone", message) == message
    assert guard.admit("phone", push("rooms.attic", Dot("phone2~ab", 1))).delta == (KeyDelta("rooms.attic", (), ()),)


def test_an_answer_to_a_read_counts_only_with_own_writes_to_allowed_keys(guard):
    items = item(OWN), item(OTHERS)
    seen = CausalContext(
        {OWN.replica_id: 1, OTHERS.replica_id: 7}, {OWN.replica_id: [(5, 6)], OTHERS.replica_id: [(9, 9)]}
    )
    own = CausalContext({OWN.replica_id: 1}, {OWN.replica_id: [(5, 6)]})
    allowed, forbidden = (ReadAnswer(1, 0, 3, key, items, seen) for key in ("rooms.hall", "doors.front"))
    assert guard.admit("phone", allowed) == ReadAnswer(1, 0, 3, "rooms.hall", items[:1], own)
    assert guard.admit("phone", forbidden) == ReadAnswer(1, 0, 3, "doors.front", (), CausalContext())


def test_a_page_lists_the_writes_of_others_without_their_values(guard):
    page = ShardPage(
        3, 5, CausalContext(), (0,), (KeyListing("rooms.hall", (item(OWN), item(OTHERS)), ()),), None, None
    )
    assert guard.admit("phone", page).keys == (KeyListing("rooms.hall", (item(OWN),), (OTHERS,)),)


def test_an_observed_policy_takes_nothing_away():
    access = AccessControl("hub", Everybody(), lambda node, certificate: ())
    access.install(None, observed=POLICY)
    guard = WeakAccessCheck(access, lambda: 0.0, lambda shard, key: [])
    message = push("doors.front", OTHERS)
    assert (guard.allows_everything, guard.admit("radio", message)) == (True, message)
