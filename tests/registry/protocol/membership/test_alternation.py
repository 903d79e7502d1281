"""In a small mesh, ring neighbours get every second heartbeat, and extra polls make up for the skipped ones."""

from __future__ import annotations

from itertools import permutations

import pytest

from tests.registry.protocol.membership.test_monitoring import Machines, nodes
from zmesh.base.config import MembershipSettings, Timings
from zmesh.base.config.timings import PRESETS, membership_settings
from zmesh.base.records import AccusationReason, MemberEventKind
from zmesh.registry.protocol.failure_detector import FailureDetector, Neighbour
from zmesh.registry.protocol.membership import Membership
from zmesh.registry.protocol.messages import Heartbeat, Refutation, SuspectQuery
from zmesh.registry.protocol.view import NodeKind
from zmesh.testing.conditions import EVERYONE, Rule


def heartbeats(mesh: Machines, sender: str, receiver: str) -> list[Heartbeat]:
    sent = [message for source, to, message in mesh.sent if (source, to) == (sender, receiver)]
    return [message for message in sent if isinstance(message, Heartbeat)]


def pauses_at_rest(mesh: Machines) -> dict[tuple[str, str], set[int]]:
    """The pauses that each node announces to each other node. Nothing but regular heartbeats may be sent."""
    mesh.world.run_for(12 * mesh.settings.near.interval_s)
    mesh.sent.clear()
    mesh.world.run_for(5.0)
    pauses: dict[tuple[str, str], set[int]] = {}
    for sender, to, message in mesh.sent:
        assert isinstance(message, Heartbeat)
        assert not message.wants_answer
        pauses.setdefault((sender, to), set()).add(message.pause)
    return pauses


def run_until_pause(mesh: Machines, sender: str, receiver: str) -> None:
    """Run until a heartbeat that announces a pause has just arrived."""
    mesh.sent.clear()
    while not any(beat.pause for beat in heartbeats(mesh, sender, receiver)):
        mesh.world.run_for(0.005)
    mesh.world.run_for(0.005)
    mesh.sent.clear()


@pytest.mark.parametrize("preset", PRESETS)
def test_each_heartbeat_goes_to_one_of_the_two_ring_neighbours(preset: str) -> None:
    mesh = Machines(nodes(4, 1), settings=membership_settings(PRESETS[preset].timings))
    assert list(pauses_at_rest(mesh).values()) == [{1}] * 8
    numbers = [beat.number for sender, _, beat in mesh.sent if sender == mesh.names[0] and isinstance(beat, Heartbeat)]
    assert numbers == list(range(numbers[0], numbers[-1] + 1))


@pytest.mark.parametrize(("machines", "each"), [(2, 1), (1, 4), (2, 3)])
def test_only_ring_neighbour_and_nodes_of_one_machine_get_every_heartbeat(machines: int, each: int) -> None:
    assert set().union(*pauses_at_rest(Machines(nodes(machines, each))).values()) == {0}


def test_clients_on_other_machines_skip_only_one_heartbeat_at_a_time() -> None:
    clients = {f"m{number}/client": (f"m{number}", NodeKind.CLIENT) for number in range(1, 7)}
    pauses = pauses_at_rest(Machines(nodes(1, 1) | clients))
    assert [pauses["m0/server0", client] for client in clients] == [{1}] * 6


def test_heartbeats_do_not_alternate_if_the_timeout_leaves_no_time_for_extra_polls() -> None:
    mesh = Machines(nodes(3, 1), settings=membership_settings(Timings(suspect_after_s=0.99)))
    assert list(pauses_at_rest(mesh).values()) == [{0}] * 6


def test_lost_heartbeat_restores_the_full_rate_and_alarms_nobody_else() -> None:
    mesh = Machines(nodes(8, 1))
    sender = mesh.names[3]
    receiver = mesh.node(sender).machine.state.heartbeat_partners[0]
    run_until_pause(mesh, sender, receiver)
    loss = Rule((sender,), (receiver,), cut=True)
    mesh.world.network.apply(loss)
    mesh.world.run_for(0.55)
    mesh.world.network.lift(loss)
    mesh.world.run_for(5.0)
    polls = [(source, to) for source, to, beat in mesh.sent if isinstance(beat, Heartbeat) and beat.wants_answer]
    assert polls == [(receiver, sender)]
    pauses = [beat.pause for beat in heartbeats(mesh, sender, receiver)]
    assert pauses[1:11] == [0] * 10
    assert pauses[-1] == 1


@pytest.mark.parametrize(("sender", "receiver"), list(permutations(nodes(3, 1), 2)))
def test_silent_neighbour_gets_three_extra_polls_and_is_suspected_a_pause_later(sender: str, receiver: str) -> None:
    mesh = Machines(nodes(3, 1))
    run_until_pause(mesh, sender, receiver)
    mesh.world.network.apply(Rule((sender,), (receiver,), cut=True))
    began = mesh.world.now
    polled_after_s = []
    while not mesh.node(receiver).machine.suspects():
        mesh.sent.clear()
        mesh.world.run_for(0.005)
        polled_after_s += [mesh.world.now - began for beat in heartbeats(mesh, receiver, sender) if beat.wants_answer]
    # The pause lasts 0.25 s. The neighbour is overdue at the third poll, and a suspect at the last one.
    assert polled_after_s == pytest.approx([0.625, 0.75, 0.875, 1.125, 1.2, 1.25], abs=0.011)


def test_nodes_outside_the_ring_are_checked_only_once_a_neighbour_is_overdue() -> None:
    mesh = Machines(nodes(8, 1))
    sender = mesh.names[3]
    receiver = mesh.node(sender).machine.state.heartbeat_partners[0]
    run_until_pause(mesh, sender, receiver)
    mesh.world.network.apply(Rule((sender,), (receiver,), cut=True))
    for wait_s, receivers in [(0.85, 2), (0.05, 7)]:
        mesh.world.run_for(wait_s)
        assert len({to for source, to, _ in mesh.sent if source == receiver}) == receivers


@pytest.mark.parametrize(
    ("pause", "silent_s", "vouches"), [(1, 0.5, True), (1, 0.6, False), (0, 0.3, True), (0, 0.35, False)]
)
def test_observer_vouches_until_the_next_heartbeat_is_late(pause: int, silent_s: float, vouches: bool) -> None:
    mesh = Machines(nodes(3, 1))
    sender, receiver, leader = mesh.names
    run_until_pause(mesh, sender, receiver)
    mesh.world.network.apply(Rule((sender,), (receiver,), cut=True))
    accused = mesh.node(sender).machine.own
    observer = mesh.node(receiver)
    last = Heartbeat(accused.incarnation, number=10_000, digest=observer.machine.view.digest, pause=pause)
    observer.receive(observer.host.now, sender, last)
    mesh.world.run_for(silent_s)
    query = SuspectQuery(sender, accused.incarnation, accused.life, AccusationReason.SILENT)
    observer.receive(observer.host.now, leader, query)
    assert any(isinstance(message, Refutation) for _, _, message in mesh.sent) == vouches


@pytest.mark.parametrize(
    ("size", "change"), [(5, -1), (9, -1), (8, 1)], ids=["small", "wide to small", "small to wide"]
)
def test_first_three_heartbeats_of_a_new_view_reach_both_ring_neighbours(size: int, change: int) -> None:
    mesh = Machines(nodes(size, 1), settings=MembershipSettings(near_size=8))
    mesh.world.run_for(15.0)
    node = mesh.node(mesh.names[1])
    partners = node.machine.state.heartbeat_partners
    if change > 0:
        mesh.place(nodes(size + 1, 1))
        mesh.start(f"m{size}/server0", [node.host.address])
    else:
        leaving = mesh.node(mesh.names[-1])
        leaving.host.call(leaving.leave)
        leaving.host.kill()
    while len(node.machine.view) == size:
        mesh.world.run_for(0.001)
    mesh.sent.clear()
    mesh.world.run_for(4.0)

    first = min(beat.number for name in mesh.names for beat in heartbeats(mesh, node.node_id, name) if beat.number > 0)
    kept = set(partners) & set(node.machine.state.heartbeat_partners)
    assert kept
    for partner in kept:
        assert {first, first + 1, first + 2} <= {beat.number for beat in heartbeats(mesh, node.node_id, partner)}


class _NeverAlternates(FailureDetector):
    def _plan_alternation(self, neighbour: Neighbour) -> None:
        neighbour.accepts_pauses = False


class SendsEveryHeartbeat(Membership):
    detector_type = _NeverAlternates


def suspicions_under_loss(machines: int, loss: float, machine: type[Membership]) -> int:
    mesh = Machines(nodes(machines, 1), machine=machine)
    mesh.world.network.apply(Rule(EVERYONE, EVERYONE, loss=loss))
    mesh.world.run_for(1500.0 / machines)
    assert mesh.reported(MemberEventKind.DIED) == set()
    return sum(told.kind is MemberEventKind.SUSPECTED for _, _, told in mesh.told)


@pytest.mark.parametrize(
    ("machines", "loss"),
    [(8, 0.2), *(pytest.param(*case, marks=pytest.mark.slow) for case in [(3, 0.3), (4, 0.2), (8, 0.1), (32, 0.1)])],
)
def test_loss_causes_fewer_suspicions_than_with_every_heartbeat(machines: int, loss: float) -> None:
    with_every_heartbeat = suspicions_under_loss(machines, loss, SendsEveryHeartbeat)
    assert suspicions_under_loss(machines, loss, Membership) < with_every_heartbeat
