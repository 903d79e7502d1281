"""The weak store on machines that run several nodes each."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

import zmesh
from tests.subjects.strong import MachinesStrongSubject
from tests.support.directed import DirectedMesh, DirectedNode, directed
from zmesh.node.network import node_of
from zmesh.testing import Fault, draw_scenario, run_trial

QUORUM = zmesh.ConsistencyLevel.QUORUM
EVENTUAL = zmesh.ConsistencyLevel.EVENTUAL
KEYS = [f"key/{number}" for number in range(24)]

directed_for_long = partial(directed, longest_s=120.0)


async def start(mesh: DirectedMesh, names: str) -> list[DirectedNode]:
    nodes = [await mesh.node(name, voter="/" not in name or None) for name in names.split()]
    await asyncio.sleep(1.0)
    return nodes


async def write(node: DirectedNode, value: bytes, level: zmesh.ConsistencyLevel = QUORUM) -> None:
    await asyncio.gather(*(node.call(node.network.state.put, key, value, consistency=level) for key in KEYS))


async def read(node: DirectedNode, level: zmesh.ConsistencyLevel = QUORUM) -> set[bytes | None]:
    values = await asyncio.gather(*(node.call(node.network.state.get, key, consistency=level) for key in KEYS))
    return {value and value.data for value in values}


async def wait_for_replicas(mesh: DirectedMesh, node: DirectedNode, *names: str) -> int:
    """Wait until all shards have moved to these nodes, and return the number of that epoch."""
    shards = (await node.call(node_of, node.network)).state_host.weak.shard_map
    await mesh.until(lambda: not shards.epoch.before and {each.node for each in shards.epoch.nodes} == {*names}, 40.0)
    return shards.epoch.number


@pytest.mark.sweep
@pytest.mark.parametrize("lost", ["c", "a"])
@directed_for_long
async def test_quorum_keys_stay_available_when_one_of_three_machines_fails(mesh: DirectedMesh, lost: str) -> None:
    *_, worker = await start(mesh, "a a/store c c/store c/2 b b/2")
    await write(worker, b"first")
    await asyncio.sleep(6.0)  # until all machines vote
    mesh.power_off(lost)
    assert not mesh.host(f"{lost}/store").is_up
    assert await read(worker) == {b"first"}
    await write(worker, b"second")
    await wait_for_replicas(mesh, worker, *"abc".replace(lost, ""))
    assert await read(worker) == {b"second"}


@directed
async def test_values_survive_a_machine_in_a_mesh_that_has_never_used_quorum(mesh: DirectedMesh) -> None:
    a, *_, worker = await start(mesh, "a b b/2 b/3 b/4 b/5")
    await write(worker, b"kept", EVENTUAL)
    await asyncio.sleep(1.0)
    mesh.power_off("b")
    assert await read(a, EVENTUAL) == {b"kept"}


@pytest.mark.parametrize("level", [EVENTUAL, QUORUM])
@directed
async def test_new_nodes_read_all_values_while_they_move_to_a_second_machine(mesh: DirectedMesh, level) -> None:
    *_, worker = await start(mesh, "a a/2 a/3 a/4 a/5")
    await write(worker, b"kept", level)
    await asyncio.sleep(1.0)
    joined = await asyncio.gather(mesh.node("b"), mesh.node("b/2"))
    assert await asyncio.gather(*(read(node, EVENTUAL) for node in joined)) == [{b"kept"}] * 2


@directed
async def test_workers_that_start_together_read_all_values_and_move_nothing(mesh: DirectedMesh) -> None:
    a, _ = await start(mesh, "a b")
    await write(a, b"kept")
    workers = await start(mesh, "b/2 b/3 b/4 b/5")
    store = (await workers[0].call(node_of, workers[0].network)).state_host.weak
    await workers[0].call(store.open)
    assert not store.copies, "a worker must not act as a replica before it has read the epoch"
    assert await asyncio.gather(*(read(node, EVENTUAL) for node in workers)) == [{b"kept"}] * 4
    await asyncio.sleep(4.0)
    assert await wait_for_replicas(mesh, a, "a", "b") == 1


@pytest.mark.sweep
@pytest.mark.parametrize("delay_s", [0.0, 0.2, 0.5, 0.9])
@directed
async def test_workers_read_all_values_right_after_the_whole_mesh_restarts(mesh: DirectedMesh, delay_s: float) -> None:
    servers = await start(mesh, "a b c")
    await write(servers[0], b"kept")
    await asyncio.sleep(5.0)  # until all machines vote
    for server in servers:
        server.host.kill()
    await asyncio.gather(*(server.start() for server in servers))
    await asyncio.sleep(delay_s)
    workers = await asyncio.gather(*(mesh.node(f"{server.name}/2") for server in servers))
    began = mesh.now
    assert await asyncio.gather(*(read(worker, EVENTUAL) for worker in workers)) == [{b"kept"}] * 3
    assert mesh.now - began < 5.0, "a reader must not wait until its time limit"


@directed
async def test_the_first_read_of_a_single_node_does_not_wait(mesh: DirectedMesh) -> None:
    (a,) = await start(mesh, "a")
    began = mesh.now
    assert await read(a, EVENTUAL) == {None}
    assert mesh.now - began < 5.0


@directed_for_long
async def test_a_move_that_waits_for_stopped_workers_is_a_problem_until_one_returns(mesh: DirectedMesh) -> None:
    a, *workers = await start(mesh, "a a/2 a/3")
    await write(a, b"kept")
    await asyncio.sleep(2.0)

    def reasons() -> list[str]:
        return [problem.reason for problem in a.network.problems() if problem.kind == "state_move_stalled"]

    for worker in workers:
        worker.host.kill()
    await mesh.until(reasons, 40.0)
    assert "start a/2, a/3 until" in reasons()[0]
    await workers[0].start()
    await mesh.until(lambda: not reasons(), 5.0)
    assert await read(a) == {b"kept"}


@directed
async def test_a_write_needs_both_of_two_machines_until_one_is_removed(mesh: DirectedMesh) -> None:
    a, *_ = await start(mesh, "a a/2 a/3 b b/2")
    await write(a, b"first")
    await asyncio.sleep(1.0)
    mesh.power_off("b")
    with pytest.raises(zmesh.MinorityPartition, match="restart b,"):
        await a.call(a.network.state.put, "other", b"", consistency=QUORUM)
    await wait_for_replicas(mesh, a, "a", "a/2", "a/3")
    assert await read(a) == {b"first"}


@pytest.mark.parametrize("is_graceful", [False, True])
@pytest.mark.parametrize(("names", "stopped"), [("a a/2 a/3", 1), ("a b b/2 a/2", 1), ("a b b/2 a/2", 0)])
@directed
async def test_fewer_than_three_machines_tolerate_the_end_of_a_process(
    mesh: DirectedMesh, names: str, stopped: int, is_graceful: bool
) -> None:
    nodes = await start(mesh, names)
    await write(nodes[-1], b"kept")
    await asyncio.sleep(4.0)
    if is_graceful:
        await nodes[stopped].leave()
    nodes[stopped].host.kill()
    assert await read(nodes[-1]) == {b"kept"}


@pytest.mark.parametrize(
    ("names", "killed", "expected"),
    [("a a/2 b b/2", "b", ["b"]), ("a a/2 b", "b", []), ("a b b/2 c", "b", []), ("a b b/2 a/2", "a/2", [])],
)
@directed
async def test_only_one_of_two_replicas_is_replaced_at_once_and_only_on_its_machine(
    mesh: DirectedMesh, names: str, killed: str, expected: list[str]
) -> None:
    a, *_ = await start(mesh, names)
    await write(a, b"kept")
    shards = (await a.call(node_of, a.network)).state_host.weak.shard_map
    mesh.kill(killed)
    await mesh.until(lambda: not shards.nodes.is_up(killed), 5.0)
    assert shards.replaceable_replicas() == expected


@directed
async def test_machines_with_one_node_each_have_no_extra_replicas_to_ask(mesh: DirectedMesh) -> None:
    a, _ = await start(mesh, "a b")
    await write(a, b"kept", EVENTUAL)
    shards = (await a.call(node_of, a.network)).state_host.weak.shard_map
    assert not shards.extra_replicas
    assert not shards.nodes.has_spare_nodes()


@pytest.mark.slow
@directed
async def test_quorum_continues_while_whole_machines_shut_down_in_turn(mesh: DirectedMesh) -> None:
    a, _, *others = await start(mesh, "a a/2 b b/2 c c/2")
    await write(a, b"kept")
    await asyncio.sleep(6.0)
    for machine in (others[:2], others[2:]):
        await asyncio.gather(*(node.leave() for node in machine))
        assert await read(a) == {b"kept"}


@pytest.mark.slow
def test_histories_stay_linearizable_while_machines_fail() -> None:
    scenario = draw_scenario(MachinesStrongSubject.settings, 1)
    assert any(fault.kind == "power_off" for fault in scenario.faults)
    assert run_trial(scenario, MachinesStrongSubject).failure == ""


@pytest.mark.parametrize("kind", ["power_off", "partition"])
@directed
async def test_a_drawn_fault_affects_all_processes_of_a_machine(mesh: DirectedMesh, kind: str) -> None:
    a, *_ = await start(mesh, "a b b/2")
    assert len({record.machine for record in a.network.registry.records_up()}) == 2
    mesh.injector.schedule((Fault(kind, mesh.now, 60.0, ("b",)),))
    await mesh.until(lambda: len(a.network.registry.records_up()) == 1, 10.0)
