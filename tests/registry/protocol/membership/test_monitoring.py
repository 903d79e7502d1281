"""Few neighbours exchange heartbeats, and failures are noticed as soon as if all did."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

import pytest

from tests.subjects.membership import MachinesMembershipSubject, MembershipMesh, MembershipProcess
from zmesh.base.config import MembershipSettings
from zmesh.base.records import MemberEventKind
from zmesh.registry.protocol.membership import Membership
from zmesh.registry.protocol.messages import Heartbeat, MembershipEffect, MembershipMessage, SendToAll, SendToNode
from zmesh.registry.protocol.view import NodeKind
from zmesh.testing.conditions import LAN, Rule
from zmesh.testing.scenario import draw_scenario, run_trial
from zmesh.testing.world import World

Layout = Mapping[str, tuple[str, NodeKind]]


def nodes(machines: int, each: int, kind: NodeKind = NodeKind.SERVER) -> dict[str, tuple[str, NodeKind]]:
    """``each`` nodes on each machine, with names like m2/server0."""
    return {f"m{m}/{kind.name.lower()}{n}": (f"m{m}", kind) for m in range(machines) for n in range(each)}


class RecordingProcess(MembershipProcess):
    mesh: Machines

    def perform(self, effect: MembershipEffect) -> None:
        if isinstance(effect, SendToAll | SendToNode):
            contacts = effect.to if isinstance(effect, SendToAll) else [effect.to]
            self.mesh.sent += [(self.node_id, contact.node_id, effect.message) for contact in contacts]
        super().perform(effect)


class Machines(MembershipMesh):
    """Nodes that have joined through the first one, with the preset ``lan``, and are at rest."""

    process_class = RecordingProcess

    def __init__(
        self,
        layout: Layout,
        seed: int = 1,
        settings: MembershipSettings | None = None,
        machine: type[Membership] = Membership,
    ) -> None:
        super().__init__(World(seed, conditions=LAN), settings or MembershipSettings(), machine_class=machine)
        self.sent: list[tuple[str, str, MembershipMessage]] = []
        self.names = list(layout)
        self.place(layout)
        for name in self.names:
            self.start(name, [self.world.hosts[self.names[0]].address] if self.world.hosts else [])
            self.world.run_for(0.2)
        self.world.run_for(10.0)
        assert self.complaints() == []

    def on(self, machine: str) -> list[str]:
        return [name for name in self.names if self.machine_of(name) == machine]

    def power_off(self, names: Iterable[str]) -> None:
        for name in names:
            self.world.hosts[name].power_off()
            self.dark.add(name)

    def reported(self, kind: MemberEventKind) -> set[str]:
        return {told.alive.node_id for _, _, told in self.told if told.kind is kind}

    def time_until_all_report(self, kind: MemberEventKind, failed: list[str]) -> float:
        """Until every other node has reported all of ``failed``. No other node may be reported."""
        began = self.world.now
        self.world.run_for(15.0)
        first: dict[tuple[str, str], float] = {}
        for at, observer, told in self.told:
            if told.kind is kind and observer not in failed:
                first.setdefault((observer, told.alive.node_id), at - began)
        assert set(first) == {(observer, name) for observer in self.names if observer not in failed for name in failed}
        return max(first.values())

    def most_received_per_second(self) -> float:
        self.sent.clear()
        self.world.run_for(30.0)
        return max(Counter(to for _, to, _ in self.sent).values()) / 30.0


@pytest.mark.parametrize(
    ("machines", "each", "limit"),
    [(1, 3, 2.5), (1, 20, 2.5), (1, 32, 2.5), (1, 48, 2.0), (3, 1, 4.5), (32, 1, 4.5), (5, 6, 7.0)],
)
def test_idle_cost_does_not_grow_with_machines_or_their_nodes(machines: int, each: int, limit: float) -> None:
    mesh = Machines(nodes(machines, each))
    assert mesh.most_received_per_second() <= limit
    assert mesh.reported(MemberEventKind.SUSPECTED) == set()


@pytest.mark.parametrize(("machines", "each"), [(1, 12), (12, 1), (4, 3), (1, 40)])
def test_killed_process_is_known_to_all_at_once(machines: int, each: int) -> None:
    mesh = Machines(nodes(machines, each))
    mesh.world.hosts[mesh.names[5]].kill()
    assert mesh.time_until_all_report(MemberEventKind.DIED, [mesh.names[5]]) < 0.3


@pytest.mark.parametrize(("machines", "each"), [(12, 1), (6, 4), (3, 3)])
def test_all_nodes_of_a_dead_machine_are_known_to_all_within_3_s(machines: int, each: int) -> None:
    mesh = Machines(nodes(machines, each))
    mesh.power_off(mesh.on("m1"))
    assert mesh.time_until_all_report(MemberEventKind.DIED, mesh.on("m1")) < 3.0


def test_machines_that_die_together_with_their_observers_are_known_to_all_within_3_s() -> None:
    mesh = Machines(nodes(16, 1))
    mesh.power_off(mesh.names[:7])
    assert mesh.time_until_all_report(MemberEventKind.DIED, mesh.names[:7]) < 3.0


def test_client_of_a_dead_machine_is_removed_with_it() -> None:
    mesh = Machines(nodes(6, 1) | nodes(2, 2, NodeKind.CLIENT))
    mesh.power_off(mesh.on("m1"))
    assert mesh.time_until_all_report(MemberEventKind.DIED, mesh.on("m1")) < 3.0


@pytest.mark.parametrize(("machines", "each"), [(1, 12), (12, 1), (4, 3), (1, 40)])
def test_frozen_process_is_kept_for_5_s_and_removed_within_10(machines: int, each: int) -> None:
    mesh = Machines(nodes(machines, each))
    mesh.world.hosts[mesh.names[4]].pause_for(4.9)
    mesh.world.run_for(15.0)
    assert mesh.reported(MemberEventKind.DIED) == set()
    mesh.world.hosts[mesh.names[5]].pause_for(60.0)
    assert mesh.time_until_all_report(MemberEventKind.DIED, [mesh.names[5]]) < 10.0


@pytest.mark.parametrize(("machines", "each", "limit_s"), [(12, 1, 1.5), (1, 12, 2.2)])
def test_frozen_process_is_suspected_by_all(machines: int, each: int, limit_s: float) -> None:
    mesh = Machines(nodes(machines, each))
    mesh.world.hosts[mesh.names[5]].pause_for(4.0)
    assert mesh.time_until_all_report(MemberEventKind.SUSPECTED, [mesh.names[5]]) < limit_s
    assert all(node.machine.suspects() == [] for node in mesh.nodes())


def test_client_suspects_a_frozen_server_that_it_does_not_monitor() -> None:
    mesh = Machines(nodes(1, 6) | nodes(1, 1, NodeKind.CLIENT))
    frozen = next(name for name in mesh.names if name not in mesh.node("m0/client0").machine.state.heartbeat_partners)
    mesh.world.hosts[frozen].pause_for(4.0)
    assert mesh.time_until_all_report(MemberEventKind.SUSPECTED, [frozen]) < 2.6


def test_new_client_polls_a_server_at_once_when_asked_to_check_it() -> None:
    """A command that joins as a client waits until it has heard each server."""
    mesh = Machines(nodes(1, 6))
    name = "m0/client0"
    mesh.place(nodes(1, 6) | nodes(1, 1, NodeKind.CLIENT))
    mesh.start(name, [mesh.world.hosts[mesh.names[0]].address])
    client = mesh.node(name)
    mesh.world.run_for(0.2)
    server = max(client.machine.state.unconnected)
    assert (server, name) not in {(sender, to) for sender, to, _ in mesh.sent}
    client.host.call(lambda now: client.perform_all(client.machine.check(now, server)))
    mesh.world.run_for(0.05)
    assert (server, name) in {(sender, to) for sender, to, _ in mesh.sent}


def test_node_that_returns_from_a_partition_removes_nobody_else() -> None:
    mesh = Machines(nodes(12, 1))
    laptop, *others = reversed(mesh.names)
    rules = [Rule((laptop,), tuple(others), cut=True), Rule(tuple(others), (laptop,), cut=True)]
    mesh.world.network.apply(*rules)
    mesh.world.run_for(12.0)
    assert len(mesh.node(laptop).machine.view) == 1
    mesh.world.network.lift(*rules)
    mesh.world.run_for(20.0)
    assert mesh.complaints() == []
    died = {told.alive.node_id for _, at, told in mesh.told if told.kind is MemberEventKind.DIED and at != laptop}
    assert died == {laptop}


def test_observers_without_heartbeats_refute_an_accusation() -> None:
    mesh = Machines(nodes(12, 1))
    victim = mesh.names[5]
    beside = mesh.node(victim).machine.state.heartbeat_partners
    mesh.world.network.apply(Rule((victim,), beside, cut=True))
    mesh.world.run_for(20.0)
    assert mesh.reported(MemberEventKind.SUSPECTED) == {victim}
    assert mesh.reported(MemberEventKind.DIED) == set()


def test_node_suspects_one_that_it_uses_and_can_no_longer_hear() -> None:
    mesh = Machines(nodes(12, 1))
    caller = mesh.node(mesh.names[0])
    worker = next(name for name in mesh.names[1:] if name not in caller.machine.state.heartbeat_partners)
    for pause_s in (5.0, 0.25, 0.0):
        mesh.sent.clear()
        caller.host.call(lambda now: caller.perform_all(caller.machine.heard(now, [worker])))
        mesh.world.run_for(pause_s)
        assert not [to for sender, to, _ in mesh.sent if (sender, to) == (caller.node_id, worker)]
    mesh.world.network.apply(Rule((worker,), (caller.node_id,), cut=True))
    mesh.world.run_for(1.1)
    assert caller.machine.suspects() == [worker]


def test_clients_send_nothing_to_each_other_while_they_join_leave_and_die() -> None:
    mesh = Machines(nodes(1, 3) | nodes(2, 4, NodeKind.CLIENT))
    clients = mesh.names[3:]
    mesh.world.hosts[clients[0]].kill()
    mesh.world.run_for(0.3)
    leaving = mesh.node(clients[1])
    leaving.host.call(leaving.leave)
    leaving.host.kill()
    mesh.world.run_for(0.3)
    assert mesh.complaints() == []
    mesh.world.run_for(20.0)
    assert {(sender, to) for sender, to, _ in mesh.sent if sender in clients and to in clients} == set()


def test_idle_client_talks_to_one_node() -> None:
    mesh = Machines(nodes(1, 12) | nodes(1, 1, NodeKind.CLIENT))
    mesh.most_received_per_second()
    assert len({to for sender, to, _ in mesh.sent if sender == "m0/client0"}) == 1


def test_clients_without_a_server_notice_each_other() -> None:
    mesh = Machines(nodes(3, 1, NodeKind.CLIENT))
    mesh.power_off(mesh.on("m1"))
    assert mesh.time_until_all_report(MemberEventKind.DIED, mesh.on("m1")) < 3.0


def test_loads_reach_all_servers_until_they_are_over() -> None:
    mesh = Machines(nodes(1, 12))
    busy = mesh.node(mesh.names[0])

    def last_loads() -> set[tuple[tuple[int, int], ...]]:
        beats = {to: message for sender, to, message in mesh.sent if sender == busy.node_id}
        assert len(beats) == 11
        return {beat.loads for beat in beats.values() if isinstance(beat, Heartbeat)}

    mesh.sent.clear()
    busy.machine.report(((7, 3),))
    busy.host.call(lambda now: busy.perform_all(busy.machine.hurry(now)))
    mesh.world.run_for(0.26)
    assert last_loads() == {((7, 3),)}
    busy.machine.report(())
    mesh.world.run_for(0.26)
    assert last_loads() == {()}
    assert mesh.most_received_per_second() <= 2.5


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(8))
def test_machines_agree_after_faults_and_remove_nobody_healthy(seed: int) -> None:
    assert run_trial(draw_scenario(MachinesMembershipSubject.settings, seed), MachinesMembershipSubject).failure == ""
