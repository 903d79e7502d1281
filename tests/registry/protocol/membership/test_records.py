"""Records by hash: docs/spec/06-membership.md, section 7."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence
from typing import Any

import pytest
from msgspec.structs import replace

from tests.registry.protocol.membership.mesh import WIDE, Mesh
from zmesh.base.config import HeartbeatTimings, MembershipSettings
from zmesh.base.records import MAX_RECORD_BYTES, Alive, Contact, Left
from zmesh.errors import InternalError
from zmesh.registry.protocol.codec import encode_membership
from zmesh.registry.protocol.membership import Membership
from zmesh.registry.protocol.messages import (
    Hello,
    MembershipEffect,
    NotifyRecord,
    RecordRequest,
    Records,
    SendToNode,
    ViewUpdate,
    signed,
)
from zmesh.registry.protocol.record_store import MAX_ASKED, MAX_ASKED_OWNERS, MAX_WAITING, RecordStore, record_hash_of
from zmesh.testing.conditions import LAN, Conditions
from zmesh.testing.environment.control_plane import SimulatedSignatures, SimulatedSigner

SEALS = SimulatedSignatures()
PATIENT = HeartbeatTimings(500.0, 1000.0, 2000.0)  # nobody is missed while a test looks at records
NEW = b"the new record"


def alive(name: str, record: bytes, version: int = 1) -> Alive:
    contact = Contact(name, 1, (name,), 7650, "")
    return signed(Alive(contact, 0, version, record_hash_of(record), b""), SimulatedSigner(SEALS, name))


class Pair:
    """A machine n0 in a view with some others, whose records it has, and what n1 sends to it."""

    def __init__(self, others: int = 5, machine: type[Membership] = Membership) -> None:
        signer = SimulatedSigner(SEALS, "n0")
        self.machine = machine(
            alive("n0", b"own"), MembershipSettings(PATIENT, PATIENT), signer, random.Random(1), record=b"own"
        )
        self.machine.handle_timeout(0.0)
        self.now = 0.0
        self.digest = 1
        self.told = self.tell(*(alive(f"n{number}", b"") for number in range(1, others + 1)))

    def tell(self, *news: Alive) -> Sequence[MembershipEffect]:
        self.digest += 1
        return self.take("n1", ViewUpdate(self.machine.view.digest, self.digest, news))

    def take(self, sender: str, message: Any) -> Sequence[MembershipEffect]:
        self.now += 0.001
        return self.machine.receive(self.now, sender, message)

    def wait(self, seconds: float) -> list[MembershipEffect]:
        """Let time pass, deadline by deadline."""
        end = self.now + seconds
        effects = list[MembershipEffect]()
        while (due := self.machine.next_deadline()) is not None and due <= end:
            self.now = max(self.now, due)
            effects += self.machine.handle_timeout(self.now)
        return effects


def fetches(effects: Sequence[MembershipEffect]) -> list[tuple[str, RecordRequest]]:
    return [
        (e.to.node_id, e.message) for e in effects if isinstance(e, SendToNode) and isinstance(e.message, RecordRequest)
    ]


def answers(effects: Sequence[MembershipEffect]) -> list[tuple[str, Records]]:
    return [(e.to.node_id, e.message) for e in effects if isinstance(e, SendToNode) and isinstance(e.message, Records)]


def told(effects: Sequence[MembershipEffect]) -> list[tuple[str, bytes]]:
    return [(e.alive.node_id, e.record) for e in effects if isinstance(e, NotifyRecord)]


def test_a_record_is_fetched_from_the_node_that_sent_its_hash() -> None:
    pair = Pair()
    assert fetches(pair.told) == []
    asked = pair.tell(alive("n2", NEW, 2))
    assert fetches(asked) == [("n1", RecordRequest((("n2", record_hash_of(NEW)),)))]
    assert pair.machine.record_of("n2") is None
    assert told(pair.take("n1", Records((("n2", NEW),)))) == [("n2", NEW)]
    assert pair.machine.record_of("n2") == NEW
    assert fetches(pair.wait(60.0)) == []


def test_records_announced_together_are_requested_together_up_to_a_limit() -> None:
    pair = Pair(others=31)
    asked = fetches(pair.tell(*(alive(f"n{number}", NEW, 2) for number in range(2, 32))))
    assert [(target, len(fetch.requested)) for target, fetch in asked] == [("n1", 30)]
    many = Pair(others=200)
    asked = fetches(many.tell(*(alive(f"n{number}", NEW, 2) for number in range(2, 201))))
    assert [len(fetch.requested) for _, fetch in asked] == [MAX_ASKED]
    more = fetches(many.take("n1", Records(tuple((f"n{number}", NEW) for number in range(2, 12)))))
    assert [len(fetch.requested) for _, fetch in more] == [10]


def test_a_node_that_lacks_the_record_is_not_waited_for() -> None:
    pair = Pair()
    pair.tell(alive("n2", NEW, 2))
    assert fetches(pair.take("n1", Records((("n2", b""),)))) == [("n2", RecordRequest((("n2", record_hash_of(NEW)),)))]
    third = fetches(pair.take("n2", Records((("n2", b""),))))
    assert len(third) == 1
    assert fetches(pair.take(third[0][0], Records((("n2", b""),)))) == [], "from then on, only time makes us ask"
    assert len(fetches(pair.wait(10.0))) == 1


def test_without_an_answer_others_are_asked_with_backoff() -> None:
    pair = Pair()
    pair.tell(alive("n2", NEW, 2))
    first = fetches(pair.wait(100.0))
    assert 3 <= len(first) <= 6
    assert [target for target, _ in first][::2] == ["n2"] * len(first[::2])


def test_in_a_wide_view_few_owners_are_asked_at_once() -> None:
    pair = Pair(others=200)
    pair.tell(*(alive(f"n{number}", NEW, 2) for number in range(2, 60)))
    neighbours = pair.machine.view.neighbours("n0")
    asked = [target for target, _ in fetches(pair.wait(20.0))]
    assert 0 < len(set(asked) - set(neighbours)) <= MAX_ASKED_OWNERS


def test_what_is_not_what_its_node_signed_is_dropped() -> None:
    pair = Pair()
    pair.tell(alive("n2", NEW, 2))
    assert told(pair.take("n1", Records((("n2", b"forged"),)))) == []
    assert pair.machine.record_of("n2") is None
    assert told(pair.take("n2", Records((("n2", NEW), ("n3", b"not wanted"))))) == [("n2", NEW)]


def test_a_liar_plants_a_record_where_hashes_are_not_checked() -> None:
    """The ablation of the check: with it off, the test before must fail."""

    class Credulous(RecordStore):
        def is_sound(self, record_hash: bytes, record: bytes) -> bool:
            return True

    class Ablated(Membership):
        records_type = Credulous

    pair = Pair(machine=Ablated)
    pair.tell(alive("n2", NEW, 2))
    assert told(pair.take("n1", Records((("n2", b"forged"),)))) == [("n2", b"forged")]


def test_a_newer_hash_replaces_the_requested_one() -> None:
    pair = Pair()
    pair.tell(alive("n2", NEW, 2))
    newest = alive("n2", b"newest", 3)
    assert fetches(pair.tell(newest)) == [("n1", RecordRequest((("n2", newest.record_hash),)))]
    assert told(pair.take("n1", Records((("n2", NEW),)))) == []
    assert told(pair.take("n2", Records((("n2", b"newest"),)))) == [("n2", b"newest")]


def test_what_is_wanted_here_too_is_passed_on_when_it_comes() -> None:
    pair = Pair(others=30)
    pair.tell(alive("n2", NEW, 2))
    wanted = RecordRequest((("n2", record_hash_of(NEW)),))
    for number in range(3, 3 + MAX_WAITING):
        assert answers(pair.take(f"n{number}", wanted)) == []
    assert answers(pair.take("n30", wanted)) == [("n30", Records((("n2", b""),)))]
    passed = answers(pair.take("n1", Records((("n2", NEW),))))
    assert passed == [(f"n{number}", Records((("n2", NEW),))) for number in range(3, 3 + MAX_WAITING)]


def test_a_request_gets_the_present_records_and_empty_ones_for_the_rest() -> None:
    pair = Pair()
    own = ("n0", record_hash_of(b"own"))
    given = answers(pair.take("n1", RecordRequest((own, ("n2", b"h" * 16), ("nobody", b"h" * 16)))))
    assert given == [("n1", Records((("n0", b"own"), ("n2", b""), ("nobody", b""))))]
    assert answers(pair.take("n1", RecordRequest((("n0", b"h" * 16),)))) == [("n1", Records((("n0", b""),)))]


def test_large_answers_are_split() -> None:
    pair = Pair()
    large = [bytes([number]) * 700_000 for number in range(3)]
    for number, record in enumerate(large, start=2):
        pair.tell(alive(f"n{number}", record, 2))
        pair.take("n1", Records(((f"n{number}", record),)))
    wanted = tuple((f"n{number}", record_hash_of(record)) for number, record in enumerate(large, start=2))
    assert [len(a.records) for _, a in answers(pair.take("n5", RecordRequest(wanted)))] == [2, 1]


def test_a_record_that_nobody_would_take_is_refused_here() -> None:
    with pytest.raises(InternalError, match="exceeds"):
        Pair().machine.restate(1.0, record=bytes(MAX_RECORD_BYTES + 1))


def test_a_member_that_is_gone_is_not_asked_for() -> None:
    pair = Pair()
    pair.tell(alive("n2", NEW, 2))
    left = signed(Left("n2", 1), SimulatedSigner(SEALS, "n2"))
    pair.take("n1", ViewUpdate(pair.machine.view.digest, 99, (), (left,)))
    assert "n2" not in pair.machine.view.members
    assert told(pair.take("n1", Records((("n2", NEW),)))) == []
    assert fetches(pair.wait(60.0)) == []


@pytest.mark.sweep
@pytest.mark.parametrize("loss", [0.0, 0.2])
def test_a_change_comes_to_all_even_where_messages_are_lost(loss: float) -> None:
    mesh = Mesh(40, conditions=replace(LAN, loss=loss) if loss else LAN)
    mesh.world.hosts["n003"].call(mesh.node("n003").update, NEW)
    # It is asked for again after 2, 6, 14, 30, 62 and 94 s without an answer. An attempt fails with 0.36 (one of two
    # messages is lost), so all five of the first minute fail at one of 39 nodes in about one run of five.
    mesh.world.run_for(2.0 if not loss else 120.0)
    assert [n.node_id for n in mesh.nodes() if n.records.get("n003") != NEW and n.node_id != "n003"] == []


# -- what records cost gossip ------------------------------------------------------------------------------------------


class Counted(Mesh):
    """40 nodes of which each, 3 s later, states a record of so many bytes; what they send is counted by kind."""

    def __init__(self, size: int) -> None:
        self.by_kind: Counter[str] = Counter()
        self._known: dict[int, tuple[Any, int]] = {}
        super().__init__(40, settings=WIDE, conditions=Conditions(LAN.delay))
        self.size_of = self.count
        for number, name in enumerate(self.names):
            self.world.hosts[name].call(self.node(name).update, number.to_bytes(2, "big") * (size // 2))
        self.world.run_for(6.0)

    def count(self, message: Any) -> int:
        known = self._known.get(id(message))
        if known is None or known[0] is not message:
            known = self._known[id(message)] = (message, len(encode_membership(message)))
        self.by_kind[type(message).__name__] += known[1]
        return known[1]

    @property
    def gossip(self) -> int:
        return sum(count for kind, count in self.by_kind.items() if kind not in ("Fetch", "Records"))


@pytest.mark.slow
def test_records_cost_gossip_no_more_than_their_hashes() -> None:
    """10,000 agents with 4 KiB of metadata each, 250 a node, cost gossip what records of 16 bytes cost."""
    agents = 10_000
    metadata = 4096
    small = Counted(16)
    large = Counted(agents // 40 * metadata)
    for mesh in (small, large):
        assert all(len(node.records) == 39 for node in mesh.nodes())
    records = agents * metadata
    assert all(sum(map(len, node.records.values())) == records // 40 * 39 for node in large.nodes())
    assert large.gossip == pytest.approx(small.gossip, rel=0.02)
    assert large.gossip < records / 20
    assert large.by_kind["Records"] < 1.01 * 39 * records, "each record comes to each node once"


def test_the_first_view_of_a_node_that_was_alone_names_its_present_record() -> None:
    pair = Pair(others=0)
    newcomer = alive("n1", b"")
    pair.machine.restate(pair.now, record=NEW)
    pair.take("n1", Hello(newcomer, newcomer.token, 0))
    pair.wait(0.02)
    assert list(pair.machine.view.members) == ["n0", "n1"]
    assert pair.machine.record_of("n0") == NEW


def waiting_for_changes(names: Sequence[str]) -> Pair:
    """A wide view, in which n0 fetches the new records of these members, and n40 waits for them there."""
    pair = Pair(others=40)
    pair.tell(*(alive(name, NEW, 2) for name in names))
    assert answers(pair.take("n40", RecordRequest(tuple((name, record_hash_of(NEW)) for name in names)))) == []
    return pair


def test_records_that_arrive_one_by_one_are_forwarded_together_in_a_wide_view() -> None:
    names = [f"n{number}" for number in range(2, 32)]
    pair = waiting_for_changes(names)
    sent = [message for name in names for _, message in answers(pair.take("n1", Records(((name, NEW),))))]
    assert [[name for name, _ in message.records] for message in sent] == [names[:1], names[1:]]


def test_a_missing_record_delays_the_others_by_a_fifth_of_a_second() -> None:
    pair = waiting_for_changes(["n2", "n3", "n4"])
    pair.take("n1", Records((("n2", NEW),)))
    assert answers([*pair.take("n1", Records((("n3", NEW),))), *pair.wait(0.19)]) == []
    assert answers(pair.wait(0.2)) == [("n40", Records((("n3", NEW),)))]
