"""Nodes whose name is remembered with a later start than theirs: what has ended makes room, what lives does not."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from typing import ClassVar

import pytest
from msgspec.structs import replace

from tests.registry.protocol.membership.mesh import NEAR, WIDE, Mesh
from tests.subjects.membership import MembershipSubject, WideMembershipSubject
from zmesh.base.config import MembershipSettings
from zmesh.base.records import Alive, Contact, Departure, Left, MemberEventKind, Removal
from zmesh.errors import InternalError
from zmesh.registry.protocol.membership import Membership
from zmesh.registry.protocol.messages import BumpIncarnation, MembershipEffect, ViewUpdate, signed
from zmesh.registry.protocol.self_state import MAX_INCARNATION, MAX_UNPROVED, IncarnationBumper, SelfState
from zmesh.registry.protocol.view import MembershipState, ViewStore
from zmesh.testing.environment.control_plane import SimulatedSignatures, SimulatedSigner
from zmesh.testing.scenario import Begin, Draw, Fault, Settings, draw_scenario, run_trial
from zmesh.testing.world import World

DAY_S = 86_400.0


def _end(mesh: Mesh, name: str, *, goodbye: bool) -> None:
    """The node leaves, or is killed, and the mesh notices."""
    host = mesh.world.hosts[name]
    if goodbye:
        host.call(mesh.node(name).leave)
        mesh.world.run_for(0.5)
    host.kill()
    mesh.world.converge(mesh.complaints, 20.0)


def _lose_directory(mesh: Mesh, name: str) -> None:
    """Its number is forgotten, and its clock a day back."""
    host = mesh.world.hosts[name]
    host.incarnation = 0
    host.clock.step_wall(-DAY_S)


def _add_newcomers(mesh: Mesh) -> None:
    """Two that meet each other before they meet the mesh: they learn of no ends, since they are no newcomers then."""
    mesh.start("x1")
    mesh.start("x2", ["x1"])
    mesh.world.run_for(3.0)
    newcomer = mesh.node("x1")
    contact = mesh.node("n000").machine.own.contact
    mesh.world.hosts["x1"].call(lambda now: newcomer.perform_all(newcomer.machine.meet(now, contact)))
    mesh.world.converge(mesh.complaints, 10.0)


def _suspicions_by(mesh: Mesh, name: str) -> int:
    return sum(1 for _, who, told in mesh.told if who == name and told.kind is MemberEventKind.SUSPECTED)


# -- scenarios: each gets the machine, and says what went wrong --------------------------------------------------------


def _comes_back(mesh: Mesh, seeds: list[str], *, goodbye: bool) -> str:
    name = mesh.names[-1]
    _end(mesh, name, goodbye=goodbye)
    if seeds == ["x1"]:
        _add_newcomers(mesh)
    _lose_directory(mesh, name)
    mesh.add_seeds(name, seeds)
    mesh.world.hosts[name].start()
    mesh.world.run_for(15.0)
    complaints = mesh.complaints()
    suspicions = _suspicions_by(mesh, name)
    return f"{complaints[:1]}, {suspicions} suspicions" if complaints or suspicions else ""


def met_by_one_that_remembers(machine: type[Membership], settings: MembershipSettings) -> str:
    """The handshake is refused, with the number to be exceeded."""
    return _comes_back(Mesh(7, settings=settings, machine=machine), ["n000"], goodbye=False)


def left_and_met_by_one_that_remembers(machine: type[Membership], settings: MembershipSettings) -> str:
    """The same after a leave."""
    return _comes_back(Mesh(7, settings=settings, machine=machine), ["n000"], goodbye=True)


def met_by_one_that_does_not_remember(machine: type[Membership], settings: MembershipSettings) -> str:
    """It is introduced, and others refute that it lives: nobody is half a member."""
    return _comes_back(Mesh(7, settings=settings, machine=machine), ["x1"], goodbye=False)


def left_and_met_by_one_that_does_not_remember(machine: type[Membership], settings: MembershipSettings) -> str:
    """The same after a leave."""
    return _comes_back(Mesh(7, settings=settings, machine=machine), ["x1"], goodbye=True)


def an_earlier_copy_waits_until_the_node_has_ended(machine: type[Membership], settings: MembershipSettings) -> str:
    """The node that runs is stalled for so long that it cannot say that it lives, when the copy asks to be admitted."""
    mesh = Mesh(7, settings=settings, machine=machine)
    name = mesh.names[-1]
    incarnation = mesh.node(name).incarnation
    copy = mesh.add("copy", ["n000"], identity=name)
    copy.clock.step_wall(-DAY_S)
    mesh.world.hosts[name].pause_for(3.0)
    copy.start()
    mesh.world.run_for(10.0)
    members = [node.machine.view.members for node in mesh.nodes() if node.host is not copy]
    if any(name not in view or view[name].incarnation != incarnation for view in members):
        return "the copy has taken its place"
    if len(mesh.node("copy").machine.view) != 1:
        return "the copy is half a member"
    mesh.world.hosts[name].kill()
    mesh.world.run_for(10.0)
    return "; ".join(mesh.complaints()[:1])


def ends_are_forgotten_though_many_join(machine: type[Membership], settings: MembershipSettings) -> str:
    """A newcomer every few seconds, which learns of the departures, and passes them to the next; those before it go."""
    mesh = Mesh(3, settings=replace(settings, forget_after_s=20.0), machine=machine)
    _end(mesh, "n002", goodbye=True)
    names = ["n001", "n000"]
    for number in range(8):
        names.append(f"x{number}")
        mesh.start(names[-1], [names[-2]])
        mesh.world.run_for(3.0)
        mesh.world.hosts[names[number]].kill()
        mesh.world.run_for(4.0)
    remembering = [node.node_id for node in mesh.nodes() if "n002" in node.machine.state.gone]
    return f"{remembering} remember it" if remembering else ""


Scenario = Callable[[type[Membership], MembershipSettings], str]
SCENARIOS: dict[str, Scenario] = {
    scenario.__name__: scenario
    for scenario in (
        met_by_one_that_remembers,
        left_and_met_by_one_that_remembers,
        met_by_one_that_does_not_remember,
        left_and_met_by_one_that_does_not_remember,
        an_earlier_copy_waits_until_the_node_has_ended,
        ends_are_forgotten_though_many_join,
    )
}


@pytest.mark.parametrize("settings", [NEAR, WIDE], ids=["near", "wide"])
@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(name: str, settings: MembershipSettings) -> None:
    assert SCENARIOS[name](Membership, settings) == ""


# -- ablations ---------------------------------------------------------------------------------------------------------


class _NeverRenumbered(IncarnationBumper):
    def request_incarnation(self, above: int) -> bool:
        return False


class _StaysAsItIs(SelfState):
    bumper_type = _NeverRenumbered


class StaysAsItIs(Membership):
    self_state_type = _StaysAsItIs


class _ReportsTheLiving(MembershipState):
    def ended_in(self, contact: Contact) -> int:
        member = self.member(contact.node_id)
        return member.incarnation if member is not None else super().ended_in(contact)


class ReportsTheLiving(Membership):
    state_type = _ReportsTheLiving


class _PassesHearsayOn(MembershipState):
    def record_unverified(self, gone: Departure) -> None:
        self.record_departures([gone])


class PassesHearsayOn(Membership):
    state_type = _PassesHearsayOn


@pytest.mark.parametrize(
    ("name", "machine"),
    [
        ("met_by_one_that_remembers", StaysAsItIs),
        ("left_and_met_by_one_that_remembers", StaysAsItIs),
        ("met_by_one_that_does_not_remember", StaysAsItIs),
        ("left_and_met_by_one_that_does_not_remember", StaysAsItIs),
        ("an_earlier_copy_waits_until_the_node_has_ended", ReportsTheLiving),
        ("ends_are_forgotten_though_many_join", PassesHearsayOn),
    ],
)
def test_each_rule_matters(name: str, machine: type[Membership]) -> None:
    assert SCENARIOS[name](machine, NEAR) != ""


# -- among other faults ------------------------------------------------------------------------------------------------


def _lose(world: World, fault: Fault) -> Callable[[], None]:
    host = world.hosts[fault.hosts[0]]
    host.kill()
    host.incarnation = 0
    host.clock.step_wall(-DAY_S)
    return host.start_again


class LosingSubject(MembershipSubject):
    """Small meshes in which directories are lost."""

    kinds: ClassVar[Mapping[str, Begin]] = {**MembershipSubject.kinds, "lose": _lose}
    settings: ClassVar[Settings] = replace(
        MembershipSubject.settings, draws=(*MembershipSubject.settings.draws, Draw("lose", 4, (0.1, 20.0)))
    )


class WideLosingSubject(WideMembershipSubject):
    """The same in wide ones."""

    kinds: ClassVar[Mapping[str, Begin]] = LosingSubject.kinds
    settings: ClassVar[Settings] = replace(
        WideMembershipSubject.settings, draws=(*WideMembershipSubject.settings.draws, Draw("lose", 4, (0.1, 20.0)))
    )


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(15))
def test_small_meshes_agree_though_directories_are_lost(seed: int) -> None:
    assert run_trial(draw_scenario(LosingSubject.settings, seed), LosingSubject).failure == ""


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(3))
def test_wide_meshes_agree_though_directories_are_lost(seed: int) -> None:
    assert run_trial(draw_scenario(WideLosingSubject.settings, seed), WideLosingSubject).failure == ""


class Unrepaired(LosingSubject):
    """Where nobody takes another number."""

    machine_class = StaysAsItIs


@pytest.mark.ablation
def test_without_new_incarnations_they_do_not_agree() -> None:
    scenarios = (draw_scenario(Unrepaired.settings, seed) for seed in range(15))
    assert any(run_trial(scenario, Unrepaired).failure for scenario in scenarios)


# -- the rules by themselves -------------------------------------------------------------------------------------------

SEALS = SimulatedSignatures()


def alive(name: str, incarnation: int) -> Alive:
    return signed(Alive(Contact(name, incarnation, (name,), 7650, ""), 0, 1, b"", b""), SimulatedSigner(SEALS, name))


def _machine(others: int, kind: type[Membership] = Membership) -> Membership:
    """The node n0, in incarnation 10, in a view with so many others."""
    store = ViewStore(NEAR.near_size)
    machine = kind(alive("n0", 10), NEAR, SimulatedSigner(SEALS, "n0"), random.Random(1), store)
    machine.handle_timeout(0.0)
    machine.start_in(store.changed(None, [machine.own, *(alive(f"n{n}", 10) for n in range(1, others + 1))], []))
    return machine


def _asked(effects: object) -> list[int]:
    assert isinstance(effects, list)
    return [effect.above for effect in effects if isinstance(effect, BumpIncarnation)]


def left(incarnation: int, signer: str = "n0") -> Left:
    return signed(Left("n0", incarnation), SimulatedSigner(SEALS, signer))


def _told(machine: Membership, gone: Departure) -> list[int]:
    return _asked(machine.receive(1.0, "n1", ViewUpdate(0, 0, (), (gone,))))


def test_a_leave_of_a_later_incarnation_is_believed_for_the_nodes_own_signature() -> None:
    assert _told(_machine(2), left(11)) == [11]
    assert _told(_machine(2), left(10)) == [10]
    assert _told(_machine(2), left(9)) == []
    assert _told(_machine(2), left(11, signer="n1")) == []


def test_a_removal_that_nobody_signed_is_not_believed_by_a_member() -> None:
    assert _told(_machine(2), Removal("n0", 11, 0, ())) == []


class _BelievesAll(MembershipState):
    def is_proved(self, gone: Departure) -> bool:
        return True


class BelievesAll(Membership):
    state_type = _BelievesAll


@pytest.mark.ablation
def test_without_proofs_a_liar_would_make_a_member_bump_its_incarnation() -> None:
    assert _told(_machine(2, BelievesAll), Removal("n0", 11, 0, ())) == [11]


def test_a_node_that_is_alone_believes_a_limited_number_of_refusals() -> None:
    machine = _machine(0)
    asked = [number for above in range(20, 40) for number in _asked(machine.refused(1.0, above))]
    assert asked == list(range(20, 20 + MAX_UNPROVED))
    assert machine.has_asked_above(asked[-1])
    assert not machine.has_asked_above(asked[-1] + 1)


def test_a_refusal_is_acted_on_once_and_not_where_it_is_old_or_absurd() -> None:
    machine = _machine(0)
    assert _asked(machine.refused(1.0, 9)) == []
    assert _asked(machine.refused(1.0, MAX_INCARNATION + 1)) == []
    assert _asked(machine.refused(1.0, 11)) == [11]
    assert _asked(machine.refused(1.0, 11)) == []


def test_a_member_does_not_heed_a_refusal() -> None:
    assert _asked(_machine(2).refused(1.0, 11)) == []


def test_a_greater_incarnation_is_taken_and_a_lower_one_never() -> None:
    machine = _machine(0)
    contact = replace(machine.own.contact, incarnation=12)
    effects: list[MembershipEffect] = list(machine.restate(1.0, contact=contact))
    assert effects == []
    assert machine.own.incarnation == 12
    assert machine.refuses(contact) == "self"
    with pytest.raises(InternalError, match="must not decrease"):
        machine.restate(1.0, contact=replace(contact, incarnation=11))


def test_only_a_name_that_has_ended_gets_its_last_incarnation() -> None:
    machine = _machine(2)
    n2 = alive("n2", 5)
    assert machine.refuses(n2.contact) == "superseded"
    assert machine.ended_in(n2.contact) == 0
    gone = signed(Left("n2", 10), SimulatedSigner(SEALS, "n2"))
    machine.receive(1.0, "n1", ViewUpdate(0, 1, (), (gone,)))
    assert machine.refuses(n2.contact) == "superseded"
    assert machine.ended_in(n2.contact) == 10
