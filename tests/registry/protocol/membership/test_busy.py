"""A silent node with a busy limit stays a member, while failures are detected as quickly as without a limit."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.registry.protocol.membership.test_monitoring import Machines, nodes
from zmesh.base.records import MemberEventKind
from zmesh.registry.protocol.codec import decode_record, encode_record

LIMIT_S = 20
WIDE = pytest.param(11, 3, marks=pytest.mark.slow)


def make_busy(mesh: Machines, names: list[str], for_s: float) -> None:
    """Announce a busy limit for these nodes, pause them, and check that they are still members after ``for_s``."""
    for name in names:
        record = replace(decode_record(mesh.record_of(name)), busy_limit_s=LIMIT_S, serves_functions=True)
        mesh.world.hosts[name].call(mesh.node(name).update, encode_record(record))
    mesh.world.run_for(3.0)
    for name in names:
        mesh.world.hosts[name].pause()
    mesh.world.run_for(for_s)
    assert mesh.reported(MemberEventKind.DIED) == set()


@pytest.mark.parametrize(("machines", "each"), [(1, 5), (5, 1), (3, 3), WIDE])
def test_busy_node_is_removed_at_its_limit(machines: int, each: int) -> None:
    mesh = Machines(nodes(machines, each))
    make_busy(mesh, [mesh.names[4]], LIMIT_S - 3)
    assert mesh.node(mesh.names[0]).machine.may_be_busy(mesh.names[4])
    assert not mesh.node(mesh.names[0]).machine.may_be_busy(mesh.names[3])
    assert mesh.time_until_all_report(MemberEventKind.DIED, [mesh.names[4]]) < 6.0
    assert not mesh.node(mesh.names[0]).machine.may_be_busy(mesh.names[4])


@pytest.mark.parametrize(("machines", "each"), [(1, 5), (3, 3), WIDE])
def test_busy_node_that_is_killed_is_removed_at_once(machines: int, each: int) -> None:
    mesh = Machines(nodes(machines, each))
    make_busy(mesh, [mesh.names[4]], 10.0)
    mesh.world.hosts[mesh.names[4]].kill()
    mesh.world.run_for(0.05)
    observer = mesh.node(mesh.names[0]).machine.view.neighbours(mesh.names[4])[0]
    assert not mesh.node(observer).machine.may_be_busy(mesh.names[4])
    assert mesh.time_until_all_report(MemberEventKind.DIED, [mesh.names[4]]) < 0.25


@pytest.mark.parametrize("first_busy", [0, 1], ids=["all processes", "all but the supervisor"])
@pytest.mark.parametrize(("machines", "each"), [(2, 3), (5, 2), WIDE])
def test_machine_that_fails_while_it_is_busy_is_removed_in_time(machines: int, each: int, first_busy: int) -> None:
    mesh = Machines(nodes(machines, each))
    make_busy(mesh, mesh.on("m1")[first_busy:], 10.0)
    mesh.power_off(mesh.on("m1"))
    assert mesh.time_until_all_report(MemberEventKind.DIED, mesh.on("m1")) < 3.5


def test_busy_majority_does_not_delay_the_removal_of_a_failed_machine() -> None:
    mesh = Machines(nodes(2, 1) | nodes(1, 5))
    make_busy(mesh, mesh.on("m0")[1:], 10.0)
    mesh.power_off(mesh.on("m1"))
    mesh.world.run_for(3.0)
    assert mesh.reported(MemberEventKind.DIED) == set(mesh.on("m1"))


@pytest.mark.parametrize(("machines", "each"), [(1, 4), (4, 1)])
def test_observer_refutes_nodes_that_do_not_know_busy_limits(machines: int, each: int) -> None:
    mesh = Machines(nodes(machines, each))
    for name in mesh.names[:2]:
        mesh.node(name).machine.state.busy_limit_of = lambda _node_id: 0.0
    make_busy(mesh, [mesh.names[3]], LIMIT_S - 2)


@pytest.mark.parametrize("is_incoming", [False, True])
def test_open_port_does_not_excuse_a_node_that_has_closed_its_own_connection(is_incoming: bool) -> None:
    mesh = Machines(nodes(2, 1))
    observer, busy = mesh.names
    make_busy(mesh, [busy], 3.0)
    node = mesh.node(observer)
    node.host.call(lambda now: node.perform_all(node.machine.disconnected(now, busy, is_incoming=is_incoming)))
    mesh.world.run_for(0.1)
    assert node.machine.may_be_busy(busy) is not is_incoming
    mesh.world.run_for(6.0)
    assert mesh.reported(MemberEventKind.DIED) == ({busy} if is_incoming else set())
