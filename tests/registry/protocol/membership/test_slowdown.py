"""A node whose clock is slowed down by overload must not look silent to its neighbours."""

from __future__ import annotations

import random
from itertools import pairwise

import pytest
from msgspec.structs import replace

from tests.registry.protocol.membership.test_monitoring import Machines, nodes
from tests.registry.protocol.membership.test_pauses import WIDE, observers_of, wide_mesh
from tests.registry.protocol.membership.test_records import SEALS, alive
from zmesh.base.config import HeartbeatTimings, MembershipSettings
from zmesh.base.records import MemberEventKind
from zmesh.registry.protocol.membership import Membership
from zmesh.registry.protocol.messages import MAX_PAUSE, Heartbeat, SendToAll
from zmesh.registry.protocol.view import ViewStore
from zmesh.testing.environment.control_plane import SimulatedSigner

SETTINGS = MembershipSettings(HeartbeatTimings(0.25, 1000.0, 2000.0), HeartbeatTimings(1.0, 1000.0, 2000.0))


@pytest.mark.parametrize(("peer_machine", "interval_s"), [("there", 0.25), ("here", 1.0)])
def test_heartbeats_keep_their_real_rate_while_the_clock_changes_speed(peer_machine: str, interval_s: float) -> None:
    own, peer = (
        replace(each, contact=replace(each.contact, machine=machine))
        for each, machine in ((alive("a", b""), "here"), (alive("b", b""), peer_machine))
    )
    node = Membership(own, SETTINGS, SimulatedSigner(SEALS, "a"), random.Random(1))
    node.handle_timeout(0.0)
    node.start_in(ViewStore(SETTINGS.near_size).changed(None, [node.own, peer], []))
    now = real_now = 0.0
    sent_at = []
    for slowdown in (1, 10, 3, 10, 1):
        node.set_slowdown(now, slowdown)
        for _ in range(333):
            real_now += 0.01
            now += 0.01 / slowdown
            sent_at += [real_now for effect in node.handle_timeout(now) if isinstance(effect, SendToAll)]
    assert len(sent_at) > 15 / interval_s
    assert all(later - earlier == pytest.approx(interval_s, rel=0.15) for earlier, later in pairwise(sent_at))


def slow_down(mesh, slowdown, names):
    """The simulated time is that of the dilated clocks, so each of its seconds stands for ``slowdown`` real ones."""
    for name in names:
        mesh.node(name).machine.set_slowdown(mesh.world.now, slowdown)
    mesh.world.run_for(10.0)
    mesh.sent.clear()
    mesh.world.run_for(20.0)


def real_interval_s(mesh, name, slowdown):
    numbers = {each.number for sender, _, each in mesh.sent if sender == name and isinstance(each, Heartbeat)}
    return 20.0 * slowdown / len(numbers)


@pytest.mark.parametrize(("slowdown", "interval_s"), [(1, 1.0), (2, 1.0), (4.9, 2.0), (10, 5.0)])
def test_overloaded_neighbours_send_each_other_fewer_heartbeats_and_miss_none(slowdown, interval_s):
    mesh = wide_mesh()
    slow_down(mesh, slowdown, mesh.names)
    assert all(real_interval_s(mesh, name, slowdown) == pytest.approx(interval_s, rel=0.15) for name in mesh.names)
    assert not any(message.wants_answer for _, _, message in mesh.sent)
    mesh.power_off(mesh.names[10:11])
    longest_s = MAX_PAUSE * WIDE.wide.interval_s + WIDE.wide.accuse_after_s
    assert mesh.time_until_all_report(MemberEventKind.DIED, mesh.names[10:11]) < longest_s


def test_a_healthy_observer_gets_heartbeats_at_the_full_rate():
    mesh = wide_mesh()
    healthy, *overloaded = mesh.names
    slow_down(mesh, 10, overloaded)
    for name in overloaded:
        interval_s = 1.0 if name in observers_of(mesh, healthy) else 5.0
        assert real_interval_s(mesh, name, 10) == pytest.approx(interval_s, rel=0.15)


def test_a_small_mesh_keeps_its_heartbeats_under_overload():
    mesh = Machines(nodes(3, 1))
    slow_down(mesh, 10, mesh.names)
    assert real_interval_s(mesh, mesh.names[0], 10) == pytest.approx(0.25, rel=0.15)


def test_a_poll_of_an_observer_that_has_recovered_restores_the_full_rate():
    mesh = wide_mesh()
    slow_down(mesh, 10, mesh.names)
    observer = mesh.names[0]
    for name in observers_of(mesh, observer):
        machine = mesh.node(name).machine
        poll = Heartbeat(mesh.node(observer).machine.own.incarnation, -1, machine.view.digest, wants_answer=True)
        machine.receive(mesh.world.now, observer, poll)
        assert machine.next_deadline() <= mesh.world.now + WIDE.wide.interval_s / 10
