"""What locks, elections and singletons cost in long queues and large meshes, and what their users are told."""

import asyncio
import sys

import pytest
from msgspec.structs import replace

import zmesh
from tests.support.directed import directed
from zmesh.base.records import MemberEvent, MemberEventKind, StrongPart, VoterPreference
from zmesh.coordinator.processes import MAX_REVOKERS
from zmesh.node.network import node_of
from zmesh.state.strong.client.held_leases import HeldLeases
from zmesh.state.strong.locks import LONG_WAIT_S, lease_in


async def settled_pair(mesh):
    """A voter and a learner, so that each write costs the same during the whole test."""
    voter = await mesh.node("voter")
    robot = await mesh.node("robot", voter=False)
    await robot.call(robot.network.state.strong("created").put, b"")
    await asyncio.sleep(5)
    return voter, robot


def bytes_sent(mesh):
    return sum(node.statistics.bytes_sent for node in mesh.nodes)


@pytest.mark.parametrize("kind", ["lock", "election"])
@directed
async def test_a_turn_costs_the_same_in_a_long_queue_also_if_waiters_give_up(mesh, kind):
    _, robot = await settled_pair(mesh)
    holders = []

    async def hold_once(timeout_s):
        coordinator = robot.coordinator
        take = coordinator.leader("door").lead if kind == "election" else lambda **how: coordinator.lock("door", **how)
        try:
            async with take(timeout_s=timeout_s) as lock:
                holders.append(lock.fencing_token)
                await asyncio.sleep(0.01)
                assert holders[-1] == lock.fencing_token
        except zmesh.RequestTimeout:
            assert timeout_s is not None

    async def bytes_per_holder(waiters):
        before = bytes_sent(mesh)
        await asyncio.gather(*(robot.call(hold_once, 0.1 if at % 4 == 3 else None) for at in range(waiters)))
        return (bytes_sent(mesh) - before) / waiters

    few = await bytes_per_holder(20)
    many = await bytes_per_holder(400 if kind == "lock" else 100)
    assert many < min(1.5 * few, 3000)
    assert holders == sorted(holders)


@directed
async def test_a_waiter_whose_predecessor_has_expired_still_waits_for_the_holder(mesh):
    voter, robot = await settled_pair(mesh)
    doomed = await mesh.node("doomed", voter=False)
    held = await voter.call(voter.coordinator.lock("door").acquire)
    doomed.call(doomed.coordinator.lock("door", ttl_s=1).acquire)
    await asyncio.sleep(1)
    waiting = robot.call(robot.coordinator.lock("door").acquire)
    await asyncio.sleep(1)
    mesh.power_off("doomed")
    await asyncio.sleep(3)
    assert [holder.waiting for holder in await voter.call(voter.coordinator.holders)] == [1]
    assert not waiting.done()
    await voter.call(held.release)
    assert (await waiting).is_held


@directed
async def test_asking_for_the_leader_does_not_download_the_candidates(mesh):
    voter, robot = await settled_pair(mesh)
    for number in range(100):
        voter.call(voter.coordinator.leader("fleet").lead(b"%d" % number, ttl_s=600).acquire)
    await asyncio.sleep(1)
    before = bytes_sent(mesh)
    assert (await robot.call(robot.coordinator.leader("fleet").leader)).value == b"0"
    assert bytes_sent(mesh) - before < 500


def list_members(node, names, kind=MemberEventKind.JOINED):
    """Apply events of nodes that exist only in this node's member table."""
    table = node_of(node.network).registry.table
    plain = replace(table.own.record, replicas=(), voters=(), strong=StrongPart.NONE, strong_group=b"")
    for name in names:
        record = replace(
            plain,
            node_id=name,
            machine=name,
            voter_preference=VoterPreference.NO_VOTE,
            incarnation=plain.incarnation + 10**6,
        )
        table.apply(MemberEvent(kind, record), "", "")
    node_of(node.network).plane.runtime.timers.wake()


async def steps_during(work):
    """Count the lines that the store and the coordinator execute, so that inline loops count too."""
    steps = 0

    def count(_frame, _event, _argument):
        nonlocal steps
        steps += 1
        return count

    def enter(frame, _event, _argument):
        return count if any(part in frame.f_code.co_filename for part in ("/strong/", "zmesh/coordinator/")) else None

    before = sys.gettrace()
    sys.settrace(enter)
    try:
        await work
    finally:
        sys.settrace(before)
    return steps


async def use_a_lock(node):
    for _ in range(8):
        await node.call((await node.call(node.coordinator.lock("door").acquire)).release)
        await asyncio.sleep(0.25)


@directed
async def test_periodic_checks_of_the_leader_and_its_clients_do_not_grow_with_the_mesh(mesh):
    nodes = [*await settled_pair(mesh), await mesh.node("learner", voter=False), await mesh.node("user", voter=False)]
    steps = []
    for size in (100, 1000):
        for node in nodes:
            await node.call(list_members, node, [f"far{number}" for number in range(size)])
        await asyncio.sleep(4)
        steps.append(await steps_during(use_a_lock(nodes[-1])))
    assert steps[1] < 1.1 * steps[0]


@directed
async def test_the_leader_of_a_large_mesh_does_not_rank_all_nodes_at_each_join(mesh):
    voter, _ = await settled_pair(mesh)
    await voter.call(list_members, voter, [f"far{number}" for number in range(1000)])
    await asyncio.sleep(4)

    async def join(count):
        for number in range(8):
            await voter.call(list_members, voter, [f"new{count}-{number}"] if number < count else [])
            await asyncio.sleep(0.25)

    one = await steps_during(join(1))
    await asyncio.sleep(4)
    assert await steps_during(join(8)) < 2.5 * one


@directed
async def test_joins_and_departures_cost_a_candidate_neither_scans_nor_requests(mesh):
    voter, _ = await settled_pair(mesh)
    await mesh.node("learner", voter=False)
    await asyncio.sleep(3)
    candidate = await mesh.node("candidate", voter=False)
    for node in (voter, candidate):
        await node.call(node.coordinator.singleton, "planner", asyncio.Event().wait, ttl_s=600)

    async def churn():
        for kind in 4 * (MemberEventKind.JOINED, MemberEventKind.LEFT):
            await candidate.call(list_members, candidate, ["passing"], kind)
            await asyncio.sleep(0.25)

    steps = []
    for size in (100, 1000):
        await candidate.call(list_members, candidate, [f"far{number}" for number in range(size)])
        await asyncio.sleep(1)
        before = candidate.statistics.bytes_sent
        steps.append(await steps_during(churn()))
        assert candidate.statistics.bytes_sent - before < 300
    assert steps[1] < 1.1 * steps[0]


@directed
async def test_a_candidate_removes_several_dead_ones_before_it(mesh):
    await settled_pair(mesh)
    for name in ("first", "second", "last"):
        node = await mesh.node(name, voter=False)
        singleton = await node.call(node.coordinator.singleton, "planner", asyncio.Event().wait, ttl_s=600)
    mesh.power_off("first")
    mesh.power_off("second")
    await mesh.until(lambda: singleton.is_running, 20.0, "the last candidate has taken over")


@directed
async def test_a_wait_names_the_lock_and_its_holder(mesh, caplog):
    voter, robot = await settled_pair(mesh)
    await voter.call(voter.coordinator.lock("door").acquire)
    await voter.call(voter.coordinator.leader("fleet").lead(b"address").acquire)
    holder = "is held by the process 1 on the machine voter"
    robot.call(robot.coordinator.lock("door").acquire)
    robot.call(robot.coordinator.leader("fleet").lead().acquire)
    with pytest.raises(zmesh.RequestTimeout, match=f"within 1 s: the lock 'door' {holder}"):
        await robot.call(robot.coordinator.lock("door", timeout_s=1).acquire)
    with pytest.raises(zmesh.RequestTimeout, match=f"the leadership of 'fleet' {holder}"):
        await robot.call(robot.coordinator.leader("fleet").lead(timeout_s=1).acquire)
    assert (await robot.call(robot.coordinator.leader("fleet").leader)).value == b"address"
    assert "still waiting" not in caplog.text
    await asyncio.sleep(LONG_WAIT_S)
    logged = [message for message in caplog.messages if "still waiting" in message]
    assert logged == [f"still waiting for a lock after 30 s: the lock 'door' {holder}"]


@directed
async def test_the_end_of_a_block_reports_that_its_lock_was_lost(mesh, caplog):
    _, robot = await settled_pair(mesh)

    async def stall(lock):
        async with lock:
            node_of(robot.network).state_host.strong.client.held_leases.stop_renewing(lease_in(lock.fence))
            await asyncio.sleep(2)

    await robot.call(stall, robot.coordinator.lock("door", ttl_s=5, raise_if_lost=True))
    await robot.call(stall, robot.coordinator.lock("door", ttl_s=1))
    with pytest.raises(zmesh.LockLost, match="the lock 'door' was lost"):
        await robot.call(stall, robot.coordinator.lock("door", ttl_s=1, raise_if_lost=True))
    with pytest.raises(zmesh.LockLost, match="the leadership of 'fleet' was lost"):
        await robot.call(stall, robot.coordinator.leader("fleet").lead(ttl_s=1, raise_if_lost=True))
    assert [record.levelname for record in caplog.records if "was lost" in record.message] == ["ERROR"]


@pytest.mark.slow
@directed
async def test_only_some_workers_revoke_the_lease_of_a_dead_one(mesh, monkeypatch):
    revokers = set()
    end_soon = HeldLeases.end_soon
    monkeypatch.setattr(HeldLeases, "end_soon", lambda leases, lease: (revokers.add(leases), end_soon(leases, lease)))

    @zmesh.function(durable=True)
    async def work() -> None: ...

    first = await mesh.node("first")
    for number in range(MAX_REVOKERS + 3):
        worker = await mesh.node(f"worker{number}", voter=False)
        await worker.call(worker.network.serve, work)
    await asyncio.sleep(2)
    mesh.power_off("worker0")
    await asyncio.sleep(5)
    assert len(revokers) == MAX_REVOKERS
    assert [each.workers for each in await first.call(lambda: first.network.jobs.counts())] == [MAX_REVOKERS + 2]
