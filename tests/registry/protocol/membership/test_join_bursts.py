"""Many starts at once on slow machines: late nodes, strangers, newcomers. Rules of docs/spec/06-membership.md.

Each rule has its ablation beside it: the same check, with the rule switched off, must fail.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from itertools import pairwise

import pytest

from tests.registry.protocol.membership.test_parts import (
    SEALS,
    SETTINGS,
    accusation,
    accusations,
    alive,
    machine_in,
    sent,
    view_of,
)
from tests.registry.protocol.membership.test_records import NEW, Pair
from tests.registry.protocol.membership.test_records import alive as stating
from tests.registry.protocol.membership.test_records import told as told_records
from zmesh.base.records import Alive, Left
from zmesh.registry.protocol import record_store
from zmesh.registry.protocol import view_change as leaders
from zmesh.registry.protocol.membership import Membership
from zmesh.registry.protocol.messages import (
    Heartbeat,
    Hello,
    MembershipEffect,
    MembershipMessage,
    Proposal,
    RecordRequest,
    Records,
    SendToNode,
    SuspectQuery,
    ViewNotice,
    ViewRequest,
    ViewUpdate,
    signed,
)
from zmesh.registry.protocol.record_store import MissingRecord, RecordStore, record_hash_of
from zmesh.registry.protocol.view import View, ViewStore
from zmesh.registry.protocol.view_change import LAST_RANK, Proposals, ViewLeader
from zmesh.testing.environment.control_plane import SimulatedSigner

FOREVER = float("inf")
LATE_AT = 5.0  # when a machine that was called at 0 is called again


def late_machine(kind: type[Membership] = Membership, members: int = 20) -> Membership:
    """A machine n0 in a view that was called at 0 for the last time."""
    store = ViewStore(SETTINGS.near_size)
    machine = kind(alive("n0"), SETTINGS, SimulatedSigner(SEALS, "n0"), random.Random(1), store)
    machine.handle_timeout(0.0)
    machine.start_in(store.changed(view_of(members, store), [machine.own], []))
    return machine


def targets(effects: Sequence[MembershipEffect], kind: type[MembershipMessage]) -> list[str]:
    """To whom messages of that kind go."""
    return [e.to.node_id for e in effects if isinstance(e, SendToNode) and isinstance(e.message, kind)]


def run(machine: Membership, start: float, end: float) -> list[tuple[float, MembershipEffect]]:
    """All effects of a time in which the machine is called as often as it asks for, and hears nothing."""
    effects = list[tuple[float, MembershipEffect]]()
    now = start
    while (due := machine.next_deadline()) is not None and due <= end:
        now = max(now, due)
        effects += [(now, effect) for effect in machine.handle_timeout(now)]
    return effects


# -- a delay of one's own (section 4, rule 4) --------------------------------------------------------------------------


class ForgivesWithEachMessage(Membership):
    """The ablation: it does not remember that it has forgiven the delay."""

    def begin(self, now: float) -> None:
        self.own_pause_detected_at = -FOREVER
        super().begin(now)


def first_accused_at(machine: Membership, messages: int) -> float:
    """When a late machine, handed so many messages of one neighbour at first, accuses somebody."""
    sender = machine.view.neighbours("n0")[0]
    for number in range(messages):
        machine.receive(LATE_AT + number / 1000, sender, Proposal(0, ()))
    said = run(machine, LATE_AT + messages / 1000, 60.0)
    return next(at for at, effect in said if accusations([effect]))


def test_a_delay_is_forgiven_once_and_not_with_each_message_that_was_waiting() -> None:
    """Else whoever wakes up to a full queue trusts everybody, and doubts itself, for as long as the queue is."""
    assert first_accused_at(late_machine(), 10) == first_accused_at(late_machine(), 1)
    ablated = [first_accused_at(late_machine(ForgivesWithEachMessage), messages) for messages in (1, 10)]
    assert ablated[1] > ablated[0] + 1.0


def has_removed_after_delay(kind: type[Membership], heard_at: float) -> bool:
    """Whether a leader that does not run from 0 till 5 removes one whose accusers it hears then."""
    machine = late_machine(kind, members=40)
    view = machine.view
    name = next(n for n in view.members if n != "n0" and "n0" not in view.neighbours(n))
    for number, observer in enumerate(view.neighbours(name)):
        accused = Proposal(0, (accusation(observer, view.members[name]),))
        machine.receive(heard_at + number / 1000, observer, accused)
    machine.receive(max(heard_at, LATE_AT) + 0.1, "n1", Proposal(0, ()))
    run(machine, LATE_AT + 0.1, LATE_AT + 1.0)
    return name not in machine.view.members


def test_accusations_that_were_waiting_are_heard_all() -> None:
    assert has_removed_after_delay(Membership, LATE_AT)
    assert not has_removed_after_delay(ForgivesWithEachMessage, LATE_AT), "each message voids those before"


class _KeepsAll(ViewLeader):
    def restart(self) -> None:
        pass


class KeepsAll(Membership):
    """The ablation: what it has heard of others' silence before the delay still counts."""

    leader_type = _KeepsAll


def test_accusations_from_before_a_delay_are_forgotten() -> None:
    """The answers to what was asked may have come and gone meanwhile, or wait in the queue."""
    assert not has_removed_after_delay(Membership, 0.01)
    assert has_removed_after_delay(KeepsAll, 0.01)


class _ForgetsAll(ViewLeader):
    def restart(self) -> None:
        self.alive.clear()
        self.left.clear()
        super().restart()


class ForgetsAll(Membership):
    """The ablation: a delay voids joins and leaves too, as it did once."""

    leader_type = _ForgetsAll


def after_delay(kind: type[Membership], statement: Alive | Left) -> Membership:
    """A leader that got this before it fell asleep, some time after it woke up."""
    machine = late_machine(kind)
    machine.receive(0.01, "n1", Proposal(0, (statement,)))
    run(machine, LATE_AT, LATE_AT + 1.0)
    return machine


def test_a_late_leader_keeps_joins_and_leaves() -> None:
    """One that is always late would else never let anybody in."""
    left = signed(Left("n5", 1), SimulatedSigner(SEALS, "n5"))
    assert "new" in after_delay(Membership, alive("new")).view.members
    assert "n5" not in after_delay(Membership, left).view.members
    assert "new" not in after_delay(ForgetsAll, alive("new")).view.members
    assert "n5" in after_delay(ForgetsAll, left).view.members


class _KeepsRivals(ViewLeader):
    def restart(self) -> None:
        self.conflicts.clear()
        super().restart()


class KeepsRivals(Membership):
    """The ablation: a later start whose predecessor was asked before the delay counts as a join like others."""

    leader_type = _KeepsRivals


def test_a_late_leader_asks_again_whether_a_name_is_taken() -> None:
    """The running node of that name may have answered while nobody listened: two would have one name."""
    later = alive("n5", 2)
    machine = after_delay(Membership, later)
    assert machine.view.members["n5"].incarnation == 1
    assert targets(machine.receive(LATE_AT + 1.0, "n1", Proposal(0, (later,))), SuspectQuery) == ["n5"]
    assert after_delay(KeepsRivals, later).view.members["n5"].incarnation == 2


# -- heartbeats of strangers (section 3, rule 2) -----------------------------------------------------------------------


def in_view_of_two() -> tuple[Membership, Membership]:
    """A machine n0 that knows n1 alone, and n7 of a mesh of 20, which has them both and has greeted it in vain."""
    newcomer = late_machine(members=2)
    store = ViewStore(SETTINGS.near_size)
    other = machine_in(view_of(20, store), store, "n7")
    hello = Hello(other.own, other.view.digest, 20)
    assert targets(newcomer.receive(0.1, "n7", hello), ViewRequest) == ["n7"], "the answer is lost"
    return newcomer, other


def beat_of(machine: Membership, number: int = 1) -> Heartbeat:
    return Heartbeat(machine.own.incarnation, number, machine.view.digest)


def test_a_strangers_heartbeat_leads_out_of_a_view_of_two() -> None:
    newcomer, other = in_view_of_two()
    for pull in sent(newcomer.receive(1.5, "n7", beat_of(other))):
        for body in sent(other.receive(1.5, "n0", pull)):
            newcomer.receive(1.5, "n7", body)
    assert newcomer.view.digest == other.view.digest


def test_a_view_of_two_lasts_where_strangers_are_not_heeded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The ablation: a node that is no member is sent its departure, if it has one, and not asked for its view."""

    def heed_members_alone(self: Membership, sender: str, message: Heartbeat) -> None:
        if sender in self.state.view.members:
            self.on_heartbeat(sender, message)

    monkeypatch.setitem(Membership.HANDLERS, Heartbeat, heed_members_alone)
    newcomer, other = in_view_of_two()
    assert sent(newcomer.receive(1.5, "n7", beat_of(other))) == []


def test_the_view_of_one_that_was_only_introduced_is_pulled_too() -> None:
    """Whoever ZAP admits was introduced, or was a member: so it is known where each stranger is.

    Seen to fail where ``Presence.meet`` does not remember the contact.
    """
    newcomer = late_machine(members=2)
    newcomer.meet(0.1, alive("n7").contact)
    assert targets(newcomer.receive(0.2, "n7", Heartbeat(1, 1, 77)), ViewRequest) == ["n7"]


def test_a_node_that_cannot_be_asked_does_not_delay_asking_others() -> None:
    """A pull that goes nowhere would make the node wait for its answer. Seen to fail without the lookup."""
    newcomer = late_machine(members=2)
    assert sent(newcomer.receive(0.1, "a stranger", Heartbeat(1, 1, 77))) == []
    assert targets(newcomer.receive(0.11, "n1", Heartbeat(1, 1, 77)), ViewRequest) == ["n1"]


# -- the member that proposed a newcomer (section 3, rule 3) -----------------------------------------------------------


class Admission:
    """A newcomer, and n0 of a view of 20 that has asked for it and does not watch it."""

    def __init__(self) -> None:
        self.newcomer = Membership(alive("joiner"), SETTINGS, SimulatedSigner(SEALS, "joiner"), random.Random(1))
        self.newcomer.handle_timeout(0.0)
        self.member = late_machine()
        self.asked = self.member.receive(0.1, "joiner", Hello(self.newcomer.own, 0, 0))
        self.told = self.member.receive(0.2, "n1", ViewUpdate(self.member.view.digest, 77, (self.newcomer.own,)))
        assert {"joiner", "n0"} <= self.member.view.members.keys()
        assert "joiner" not in self.member.view.neighbours("n0"), "else it would be told anyway: another name, please"


def test_the_member_that_proposed_a_newcomer_brings_it_into_the_view() -> None:
    admission = Admission()
    assert set(targets(admission.asked, Proposal)) == set(late_machine().view.registrars()) - {"n0"}
    (hello,) = [e.message for e in admission.told if isinstance(e, SendToNode) and e.to.node_id == "joiner"]
    for pull in sent(admission.newcomer.receive(0.2, "n0", hello)):
        for body in sent(admission.member.receive(0.2, "joiner", pull)):
            admission.newcomer.receive(0.2, "n0", body)
    assert admission.newcomer.view.digest == admission.member.view.digest


def test_a_newcomer_learns_nothing_if_the_member_that_proposed_it_keeps_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    """The ablation. Its neighbours are strangers to it, whose hellos the runtime does not send at first."""
    monkeypatch.setattr(Proposals, "welcome", lambda self, node_id: None)
    assert "joiner" not in targets(Admission().told, Hello)


# -- whom to ask for a record (section 7, rules 2 and 4) ---------------------------------------------------------------


class _WaitsForAnybody(RecordStore):
    @staticmethod
    def may_wait(sender: str, want: MissingRecord) -> bool:
        return True


class WaitsForAnybody(Membership):
    """The ablation: whoever asks for what is wanted here waits for it, though it may wait for that one."""

    records_type = _WaitsForAnybody


def told_each_other(kind: type[Membership]) -> list[MembershipMessage]:
    """What n0 answers to n1, whom it has asked for the record that n1 asks it for: each heard of it from the other."""
    pair = Pair(machine=kind)
    asked = pair.tell(stating("n2", NEW, 2))
    assert targets(asked, RecordRequest) == ["n1"]
    return sent(pair.take("n1", RecordRequest((("n2", record_hash_of(NEW)),))))


def test_two_do_not_wait_for_each_others_record() -> None:
    assert told_each_other(Membership) == [Records((("n2", b""),))]
    assert told_each_other(WaitsForAnybody) == [], "and n1 waits till its patience ends, as n0 does"


class _AsksTheOwnerNext(RecordStore):
    def choose_source(self, node_id: str, want: MissingRecord) -> str:
        return node_id if want.attempt == 1 else super().choose_source(node_id, want)


class AsksTheOwnerNext(Membership):
    """The ablation: in a wide view, too, the node itself is asked after the node that sent the hash."""

    records_type = _AsksTheOwnerNext


def asked_in_turn(kind: type[Membership], others: int) -> list[str]:
    """Whom n0 asks for the record of a node that it does not watch, while all say that they have not got it."""
    pair = Pair(others, machine=kind)
    view = pair.machine.view
    owner = next(
        n for n in view.members if n not in ("n0", "n1") and (view.is_small_mesh or n not in view.neighbours("n0"))
    )
    asked = targets(pair.tell(stating(owner, NEW, 2)), RecordRequest)
    for _ in range(2):
        asked += targets(pair.take(asked[-1], Records(((owner, b""),))), RecordRequest)
    return ["owner" if name == owner else "neighbour" if name in view.neighbours("n0") else name for name in asked[1:]]


def test_a_wide_view_asks_a_neighbour_before_the_owner() -> None:
    """Else a node whose record has changed would be dialled by all that got the hash from a node without the record."""
    assert asked_in_turn(Membership, 60) == ["neighbour", "neighbour"]
    assert asked_in_turn(AsksTheOwnerNext, 60)[0] == "owner"
    assert asked_in_turn(Membership, 5)[0] == "owner", "in a near view the node itself has it for certain"


# -- a burst of joins needs few views (section 3, rules 2 and 4) -------------------------------------------------------


def lone(name: str) -> Membership:
    """A machine in no view but its own."""
    machine = Membership(alive(name), SETTINGS, SimulatedSigner(SEALS, name), random.Random(1))
    machine.handle_timeout(0.0)
    return machine


def test_a_newcomer_asks_a_silent_seed_with_backoff() -> None:
    newcomer = lone("joiner")
    newcomer.meet(0.0, alive("seed").contact)
    times = [at for at, effect in run(newcomer, 0.0, 100.0) if targets([effect], Hello)]
    pauses = [later - earlier for earlier, later in pairwise(times)]
    assert (pauses[:3], pauses[-1]) == ([1.0] * 3, 16.0)


def test_a_newcomer_that_has_changed_while_it_waits_makes_no_view_of_its_own() -> None:
    member = late_machine()
    newcomer = lone("joiner")
    newcomer.restate(0.05, record=b"with an agent")
    (pull,) = sent(newcomer.receive(0.1, "n0", Hello(member.own, member.view.digest, len(member.view))))
    assert targets(member.receive(0.1, "joiner", pull), ViewUpdate) == []


def test_a_node_that_is_alone_asks_no_node_of_a_burst_for_admission() -> None:
    """Each would make a view of two, and this node would have to merge them one by one."""
    seed = lone("seed")
    early = lone("early")
    seed.meet(0.1, alive("early").contact)
    seed.meet(0.1, alive("host").contact)
    seed.meet(0.1, alive("late").contact, is_in_burst=True)
    seed.expect(0.1, early.own)
    assert set(targets([effect for _, effect in run(seed, 0.1, 3.0)], Hello)) == {"host"}


def test_a_batch_that_was_held_back_is_proposed_at_once() -> None:
    member = late_machine()
    names = ("a", "b", "c")
    requests = {name: Hello(alive(name), alive(name).token, 0) for name in names}
    proposals = [each for each in sent(member.admit(0.1, requests)) if isinstance(each, Proposal)]
    assert {tuple(statement.node_id for statement in each.statements) for each in proposals} == {names}


def test_a_member_in_a_smaller_view_of_its_own_is_notified_of_the_whole_one() -> None:
    member = late_machine()
    (pull,) = [each for each in sent(member.receive(9.0, "n1", ViewNotice(77, 2))) if isinstance(each, ViewRequest)]
    assert pull.digest == member.view.digest
    assert targets(member.receive(9.1, "n1", ViewUpdate(0, 77, (member.own,), ())), ViewNotice) == ["n1"]


def test_a_node_in_no_view_that_pulls_is_admitted_by_the_leaders() -> None:
    """A view was announced to it by a member that met it; it must not make a view of its own out of that."""
    member = late_machine()
    newcomer = lone("joiner")
    (pull,) = sent(newcomer.receive(0.1, "n0", Hello(member.own, member.view.digest, len(member.view))))
    answer = member.receive(0.1, "joiner", pull)
    assert targets(answer, ViewUpdate) == []
    assert set(targets(answer, Proposal)) == set(member.view.registrars()) - {"n0"}


def test_a_node_in_no_view_that_is_given_one_makes_another(monkeypatch: pytest.MonkeyPatch) -> None:
    """The ablation: the Body goes to it, and there is a third view, which all others will have to learn."""
    monkeypatch.setattr(Membership, "is_alone", lambda self, alive, digest: False)
    member = late_machine()
    newcomer = lone("joiner")
    (pull,) = sent(newcomer.receive(0.1, "n0", Hello(member.own, member.view.digest, len(member.view))))
    (body,) = sent(member.receive(0.1, "joiner", pull))
    newcomer.receive(0.2, "n0", body)
    assert len(newcomer.view) == len(member.view) + 1


def test_the_pull_of_a_member_that_has_not_got_its_view_is_answered() -> None:
    member = late_machine()
    assert targets(member.receive(0.1, "n1", ViewRequest(alive("n1").token, alive("n1"))), ViewUpdate) == ["n1"]


def decided_at(leader: Membership, sender: str) -> float:
    """When a lone leader admits a node that this member proposes."""
    leader.receive(0.1, sender, Proposal(0, (alive("joiner"),)))
    now = 0.1
    while "joiner" not in leader.view.members:
        due = leader.next_deadline()
        assert due is not None
        now = max(now, due)
        leader.handle_timeout(now)
    return now


def test_a_leader_waits_for_the_view_of_the_proposing_member() -> None:
    """A newcomer may be a leader of a view before it has it; alone, it would let others into a view of its own."""
    assert decided_at(lone("n0"), "n0") < SETTINGS.takeover_s
    assert decided_at(lone("n0"), "a member of the view to come") > LAST_RANK * SETTINGS.takeover_s


def test_a_leader_that_does_not_wait_admits_them_to_a_view_of_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    """The ablation."""
    monkeypatch.setattr(leaders, "LAST_RANK", 0)
    assert decided_at(lone("n0"), "a member of the view to come") < SETTINGS.takeover_s


def test_the_leader_continues_as_soon_as_that_view_arrives() -> None:
    member = late_machine()
    leader = lone("n7")
    leader.receive(0.1, "n0", Proposal(0, (alive("joiner"),)))
    leader.receive(0.2, "n0", ViewUpdate(0, member.view.digest, tuple(member.view.members.values())))
    due = leader.next_deadline()
    assert due is not None
    assert due < SETTINGS.takeover_s or "n7" not in leader.view.leaders()


def test_a_batch_does_not_wait_for_repeated_statements() -> None:
    """After a cut everybody states new lives for seconds; meanwhile those who come back would be left out."""
    leader = late_machine(members=40)
    newcomers = [f"joiner{number}" for number in range(6)]
    leader.receive(0.1, "n1", Proposal(0, tuple(map(alive, newcomers))))
    for number, name in enumerate(("n1", "n2", "n3", newcomers[0])):
        leader.receive(0.3 + number / 20, "n1", Proposal(0, (alive(name, life=1),)))
    leader.handle_timeout(0.11 + leader.state.settings.join_quiet_s)
    assert set(newcomers) <= set(leader.view.members)


def test_a_join_to_a_small_mesh_does_not_wait_for_other_changes() -> None:
    """Short programs come one after the other, and each would be admitted a third of a second later."""
    leader = lone("n0")
    leader.state.installed_at.extend([0.0] * 8)
    assert decided_at(leader, "n0") - 0.1 <= leaders.NEWCOMER_WAIT_S


def test_an_admitted_node_asks_for_the_view_at_once() -> None:
    """Though it has just asked the same member to let it in."""
    newcomer = lone("joiner")
    view = late_machine().view
    for now, digest in ((0.1, view.digest), (0.11, view.digest + 1)):
        answer = newcomer.receive(now, "n0", Hello(alive("n0"), digest, len(view)))
        assert targets(answer, ViewRequest) == ["n0"]


def test_a_node_that_is_alone_does_not_greet_those_that_have_left() -> None:
    machine = lone("n0")
    for name in ("n1", "n2"):
        machine.meet(0.1, alive(name).contact)
    machine.receive(0.1, "n1", Proposal(0, (alive("n1"),)))
    machine.receive(0.1, "n1", Proposal(0, (signed(Left("n1", 1), SimulatedSigner(SEALS, "n1")),)))
    assert targets(machine.handle_timeout(0.2), Hello) == ["n2"]


def test_changes_wait_for_each_other_longer_in_a_larger_mesh() -> None:
    waits = []
    for members in (40, 500, 2000):
        state = late_machine(members=members).state
        state.installed_at.extend([0.0] * 8)
        waits.append(state.batch_wait_s())
    assert waits == pytest.approx([0.3, 1.5, 3.0])


def told_of_a_near_view(source: str) -> set[str]:
    """The nodes to which n0 of a small view sends a change that it got from ``source``, or has made."""
    store = ViewStore(32)
    member = machine_in(view_of(32, store), store)
    state = member.state
    state.effects = []
    member.exchange.announce(ViewUpdate(1, state.view.digest, (alive("n5", life=1),)), state.view, source)
    return set(targets(state.effects, ViewUpdate))


def test_a_received_small_view_is_forwarded_only_along_the_rings() -> None:
    assert len(told_of_a_near_view("")) == 31
    passed_on = told_of_a_near_view("n1")
    assert 2 <= len(passed_on) <= 8
    assert "n1" not in passed_on


@pytest.mark.ablation
def test_without_the_rule_everyone_would_forward_to_all(monkeypatch: pytest.MonkeyPatch) -> None:
    """The ablation: 32 times 31 messages for each of the first views of a burst of joins."""
    monkeypatch.setattr(View, "ring_neighbours", View.neighbours)
    assert len(told_of_a_near_view("n1")) == 30


# -- records of newcomers (section 7, rule 3) --------------------------------------------------------------------------


def test_the_admitting_node_fetches_a_newcomers_record_before_a_view_has_it() -> None:
    pair = Pair(20)
    newcomer = stating("joiner", NEW)
    asked = pair.take("joiner", Hello(newcomer, 0, 0))
    assert targets(asked, RecordRequest) == ["joiner"]
    early = pair.take("joiner", Records((("joiner", NEW),)))
    assert told_records(early) == [], "it is no member yet"
    assert told_records(pair.tell(newcomer)) == [("joiner", NEW)]


@pytest.mark.ablation
def test_without_the_rule_it_is_fetched_when_everybody_asks_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """The ablation."""
    monkeypatch.setattr(RecordStore, "expect", lambda self, alive, source: None)
    pair = Pair(20)
    assert targets(pair.take("joiner", Hello(stating("joiner", NEW), 0, 0)), RecordRequest) == []
    assert told_records(pair.tell(stating("joiner", NEW))) == []


def test_a_leader_fetches_a_record_from_the_proposing_member_and_gives_up_if_nobody_has_it() -> None:
    pair = Pair(20)
    assert targets(pair.take("n3", Proposal(0, (stating("joiner", NEW),))), RecordRequest) == ["n3"]
    pair.take("n3", Records((("joiner", b""),)))
    assert "joiner" not in targets(pair.take("n3", Records((("joiner", b""),))), RecordRequest)
    assert not pair.machine.records.wants.keys() & {"joiner"}


def test_the_number_of_newcomers_records_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(record_store, "MAX_EXPECTED", 3)
    pair = Pair(20)
    for number in range(6):
        pair.take(f"joiner-{number}", Hello(stating(f"joiner-{number}", NEW), 0, 0))
    assert list(pair.machine.records.expected) == ["joiner-3", "joiner-4", "joiner-5"]
