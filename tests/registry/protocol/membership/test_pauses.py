"""In a wide mesh, neighbours take turns at getting heartbeats, and failures are noticed as if each got them all."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.registry.protocol.membership.test_monitoring import Machines, nodes
from tests.subjects.membership import MembershipMesh, ResizingMembershipSubject
from zmesh.base.config import MembershipSettings
from zmesh.base.records import Accusation, AccusationReason, MemberEventKind
from zmesh.registry.protocol.messages import (
    Heartbeat,
    MembershipMessage,
    Proposal,
    Refutation,
    SendToNode,
    SuspectQuery,
)
from zmesh.testing.conditions import EVERYONE, Rule, between
from zmesh.testing.scenario import draw_scenario, run_trial
from zmesh.testing.world import World

WIDE = MembershipSettings(near_size=4)
SIZE = 24


def wide_mesh() -> Machines:
    """Machines with one node each."""
    mesh = Machines(nodes(SIZE, 1), settings=WIDE)
    mesh.world.run_for(5.0)
    mesh.sent.clear()
    return mesh


def observers_of(mesh: Machines, name: str) -> tuple[str, ...]:
    return mesh.node(name).machine.view.neighbours(name)


def is_accusation_as_lossy(message: MembershipMessage) -> bool:
    statements = message.statements if isinstance(message, Proposal) else ()
    return any(isinstance(each, Accusation) and each.reason is AccusationReason.LOSSY for each in statements)


def test_idle_node_sends_two_heartbeats_per_second_and_nothing_else() -> None:
    mesh = wide_mesh()
    mesh.world.run_for(20.0)
    assert all(isinstance(message, Heartbeat) and not message.wants_answer for _, _, message in mesh.sent)
    assert max(Counter(sender for sender, _, _ in mesh.sent).values()) / 20.0 < 2.2
    pairs = {(name, observer) for name in mesh.names for observer in observers_of(mesh, name)}
    assert {(sender, to) for sender, to, _ in mesh.sent} == pairs


def test_dead_machine_is_known_to_all_within_3_5_s() -> None:
    mesh = wide_mesh()
    mesh.power_off(mesh.names[10:11])
    assert mesh.time_until_all_report(MemberEventKind.DIED, mesh.names[10:11]) < 3.5


def test_data_from_a_node_does_not_delay_the_detection_of_its_failure() -> None:
    mesh = wide_mesh()
    victim = mesh.names[10]
    for observer in map(mesh.node, observers_of(mesh, victim)):
        observer.perform_all(observer.machine.heard(observer.host.now, [victim]))
    mesh.power_off([victim])
    assert mesh.time_until_all_report(MemberEventKind.DIED, [victim]) < 3.5


def test_neighbours_that_die_together_are_known_to_all_within_4_5_s() -> None:
    mesh = wide_mesh()
    rack = [mesh.names[10], *observers_of(mesh, mesh.names[10])[:4]]
    mesh.power_off(rack)
    assert mesh.time_until_all_report(MemberEventKind.DIED, rack) < 4.5


def test_frozen_process_is_kept_for_7_s_and_removed_within_9() -> None:
    mesh = wide_mesh()
    mesh.world.hosts[mesh.names[4]].pause_for(6.9)
    mesh.world.run_for(20.0)
    assert mesh.reported(MemberEventKind.SUSPECTED) == set()
    mesh.world.hosts[mesh.names[5]].pause_for(60.0)
    assert mesh.time_until_all_report(MemberEventKind.DIED, [mesh.names[5]]) < 9.0


def test_node_that_loses_most_heartbeats_is_removed_and_nobody_else() -> None:
    mesh = wide_mesh()
    mesh.world.network.apply(Rule((mesh.names[10],), EVERYONE, loss=0.7))
    mesh.world.run_for(30.0)
    assert mesh.reported(MemberEventKind.DIED) == {mesh.names[10]}


def test_neighbour_that_polls_gets_ten_heartbeats_without_a_pause() -> None:
    mesh = wide_mesh()
    node = mesh.node(mesh.names[10])
    observer = mesh.node(observers_of(mesh, node.node_id)[0])
    poll = Heartbeat(observer.incarnation, -1, node.machine.view.digest, True)
    node.receive(node.host.now, observer.node_id, poll)
    mesh.world.run_for(20.0)
    beats = [beat for sender, to, beat in mesh.sent if (sender, to) == (node.node_id, observer.node_id)]
    pauses = [beat.pause for beat in beats if isinstance(beat, Heartbeat)]
    assert pauses[:10] == [0] * 10
    assert pauses[-1] == 3


def test_queried_observers_wait_for_an_answer_and_refute() -> None:
    mesh = wide_mesh()
    accused = mesh.node(mesh.names[10]).machine.own
    observers = observers_of(mesh, accused.node_id)
    leader = next(name for name in mesh.names if name not in (accused.node_id, *observers))
    query = SuspectQuery(accused.node_id, accused.incarnation, accused.life, AccusationReason.SILENT)
    for observer in map(mesh.node, observers):
        observer.receive(observer.host.now, leader, query)
        observer.host.arm()
    mesh.world.run_for(0.1)
    assert {sender for sender, to, message in mesh.sent if to == leader and not isinstance(message, Heartbeat)} == set(
        observers
    )
    assert mesh.reported(MemberEventKind.SUSPECTED) == set()


def test_new_neighbour_does_not_vouch_for_a_node_that_it_has_never_heard() -> None:
    mesh = MembershipMesh(World(1), WIDE)
    mesh.start_joined(["accused", "leader", "observer"])
    accused = mesh.node("accused").machine.own
    observer = mesh.node("observer")
    query = SuspectQuery(accused.node_id, accused.incarnation, accused.life, AccusationReason.SILENT)
    mesh.world.network.apply(Rule(("accused",), EVERYONE, cut=True))
    mesh.world.run_for(0.1)
    effects = observer.machine.receive(observer.host.now, "leader", query)
    assert not any(isinstance(each, SendToNode) and isinstance(each.message, Refutation) for each in effects)


def test_node_that_is_cut_off_for_a_moment_accuses_nobody() -> None:
    """It polls the neighbours that are pausing, finds most of them silent, and so doubts its own network."""
    mesh = wide_mesh()
    rules = between(tuple(mesh.names[:1]), tuple(mesh.names[1:]))
    mesh.world.network.apply(*rules)
    node = mesh.node(mesh.names[0])
    while not node.machine.suspects():
        mesh.world.run_for(0.05)
    mesh.world.run_for(0.5)
    assert set(node.machine.suspects()) == set(observers_of(mesh, node.node_id))
    mesh.world.run_for(1.0)
    assert mesh.reported(MemberEventKind.SUSPECTED) <= {mesh.names[0]}


def test_node_that_joins_a_wide_mesh_and_changes_its_record_talks_to_twelve_nodes_at_most() -> None:
    mesh = wide_mesh()
    mesh.place(nodes(SIZE + 1, 1))
    name = f"m{SIZE}/server0"
    host = mesh.start(name, [mesh.world.hosts[mesh.names[0]].address])
    mesh.world.run_for(5.0)
    host.call(mesh.node(name).update, mesh.record_of(name))
    mesh.world.run_for(10.0)
    assert mesh.complaints() == []
    assert len({to for sender, to, _ in mesh.sent if sender == name}) <= 12


def test_neighbours_that_joined_in_a_burst_have_time_to_connect() -> None:
    """Each has 0.1 s for every other newcomer. Until then it is neither suspected, nor is its path tested."""
    mesh = Machines(nodes(1, 1), settings=WIDE)
    layout = nodes(41, 1)
    mesh.place(layout)
    for name in list(layout)[1:]:
        mesh.start(name, [mesh.world.hosts[mesh.names[0]].address])
    seed = mesh.node(mesh.names[0])
    while len(seed.machine.view) < len(layout):
        mesh.world.run_for(0.0005)
    mesh.world.network.apply(Rule(EVERYONE, (seed.node_id,), cut=True))
    mesh.world.run_for(5.0)
    assert seed.machine.suspects() == []
    assert seed.machine.silent_for(1.5) == []
    mesh.world.run_for(1.0)
    assert seed.machine.suspects() != []


def test_path_to_a_neighbour_that_falls_silent_is_tested_only_if_it_stays_a_member() -> None:
    mesh = wide_mesh()
    node = mesh.node(mesh.names[10])
    silent = observers_of(mesh, node.node_id)[0]
    mesh.world.network.apply(Rule((silent,), (node.node_id,), cut=True))
    while not node.machine.suspects():
        mesh.world.run_for(0.1)
    mesh.world.run_for(1.0)
    assert node.machine.silent_for(1.5) == []
    mesh.world.run_for(2.5)
    assert [contact.node_id for contact in node.machine.silent_for(1.5)] == [silent]


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(4))
def test_mesh_that_grows_and_shrinks_agrees_and_removes_nobody_healthy(seed: int) -> None:
    assert run_trial(draw_scenario(ResizingMembershipSubject.settings, seed), ResizingMembershipSubject).failure == ""


def test_an_accusation_as_lossy_removes_nobody_once_the_view_is_small() -> None:
    """One node finds a healthy neighbour lossy, and then the view becomes small, where one accuser is a quorum."""
    mesh = Machines(nodes(5, 1), settings=WIDE)
    healthy = mesh.names[0]
    accuser = observers_of(mesh, healthy)[0]
    loss = Rule((healthy,), (accuser,), loss=0.7)
    mesh.world.network.apply(loss)
    while not any(is_accusation_as_lossy(message) for _, _, message in mesh.sent):
        assert mesh.world.now < 200.0
        mesh.world.run_for(0.1)
    mesh.world.network.lift(loss)
    leaving = mesh.node([name for name in mesh.names if name not in (healthy, accuser)][-1])
    leaving.host.call(leaving.leave)
    leaving.host.kill()
    mesh.world.run_for(30.0)
    assert mesh.reported(MemberEventKind.DIED) == set()
    assert mesh.complaints() == []
