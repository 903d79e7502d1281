"""A hub with too little CPU time for its fleet becomes slow, but retries do not keep it from finishing its work.

A dozen robots around a hub that needs 100 ms for a frame stand for 400 robots around one that needs 3 ms.
"""

import asyncio

import pytest

import zmesh
from perf.harness.fleet import PHASES, Robot
from tests.support.directed import directed, status_at, three_voters
from tests.support.real_meshes import near_size
from zmesh.node.network import node_of
from zmesh.testing import between

pytestmark = pytest.mark.computes
ROBOTS = 12
TIMEOUT_S = 240.0
# Rare heartbeats save the test's CPU time, and a paused node stays a member.
TIMINGS = zmesh.Timings(heartbeat_interval_s=1.0, suspect_after_s=60.0, dead_after_s=90.0)


def directed_for_long(test):
    return directed(test, longest_s=10 * TIMEOUT_S)


async def overload(node, slowdown):
    """Simulated nodes have no scheduler to ask for their slowdown."""
    (await node.call(node_of, node.network)).plane.runtime.timers.set_slowdown(slowdown)


@pytest.mark.parametrize("frame_cost_s", [0.02, 0.1])
@directed_for_long
async def test_starved_hub_exchanges_all_events_and_then_comes_to_rest(mesh, monkeypatch, frame_cost_s):
    near_size(monkeypatch, 2)
    nodes = [await mesh.node(f"robot-{number}", timings=TIMINGS) for number in range(ROBOTS + 1)]
    robots = {node: Robot(node.network, number, len(nodes), TIMEOUT_S) for number, node in enumerate(nodes)}
    hub = nodes[0].host
    hub.message_cost_s = frame_cost_s
    for step in PHASES["telemetry"] + PHASES["commands"]:
        lost = await asyncio.gather(*(node.call(step, robot) for node, robot in robots.items()))
        assert sum(lost) == 0, step.__name__
    await asyncio.sleep(90)
    busy_s = hub.message_time_s
    await asyncio.sleep(5)
    assert hub.message_time_s == busy_s


@pytest.mark.parametrize(("slowdown", "leader_stays"), [(1, False), (10, True)])
@directed_for_long
async def test_overloaded_voters_keep_a_leader_that_stalls(mesh, slowdown, leader_stays):
    nodes = await three_voters(mesh)
    for node in nodes:
        await overload(node, slowdown)
    await nodes[0].call(nodes[0].network.state.strong("key").put, b"before")
    await asyncio.sleep(2)
    term = (await status_at(nodes[1])).term
    with mesh.paused("hub"):
        await asyncio.sleep(4)
    await nodes[1].call(nodes[1].network.state.strong("key").put, b"after")
    assert ((await status_at(nodes[1])).term == term) is leader_stays


@pytest.mark.parametrize(("slowdown", "gives_up"), [(1, True), (10, False)])
@directed_for_long
async def test_overloaded_node_waits_longer_for_an_election(mesh, slowdown, gives_up):
    await three_voters(mesh)
    robot = await mesh.node("robot", voter=False)
    key = await robot.call(robot.network.state.strong, "key", timeout_s=60.0)
    await robot.call(key.put, b"before")
    await overload(robot, slowdown)
    with mesh.rules(*between(("hub",), ("b", "c")), *between(("b",), ("c",))):
        await asyncio.sleep(2)
        patient = robot.call(key.put, b"after")
        with pytest.raises(zmesh.MinorityPartition):
            await robot.call(lambda: robot.network.state.strong("other", timeout_s=5.0).get())
        await asyncio.sleep(2)
    (outcome,) = await asyncio.gather(patient, return_exceptions=True)
    assert isinstance(outcome, zmesh.MinorityPartition) is gives_up


@directed_for_long
async def test_voters_treat_each_other_as_urgent_senders(mesh):
    voters = await three_voters(mesh)
    robot = await mesh.node("robot", voter=False)
    await robot.call(robot.network.state.strong("key").put, b"")
    await asyncio.sleep(2)
    for node, expected in [*((voter, {"hub", "b", "c"}) for voter in voters), (robot, set())]:
        assert set((await node.call(node_of, node.network)).plane.links.urgent_senders) == expected


async def starved_voters_and_robots(mesh, frame_cost_s):
    voters = [await mesh.node(f"voter-{number}", timings=TIMINGS) for number in range(3)]
    await voters[0].call(voters[0].network.state.strong("key").put, b"")
    robots = [await mesh.node(f"robot-{number}", timings=TIMINGS, voter=False) for number in range(2 * ROBOTS)]
    await asyncio.sleep(10)
    assert len((await status_at(voters[0])).voters) == 3
    for voter in voters:
        voter.host.message_cost_s = frame_cost_s
    return voters, robots


@pytest.mark.parametrize("frame_cost_s", [0.008, 0.01])
@directed_for_long
async def test_default_timeouts_of_idle_robots_allow_for_starved_voters(mesh, frame_cost_s):
    voters, robots = await starved_voters_and_robots(mesh, frame_cost_s)

    async def write_and_read(robot):
        key = robot.network.state.strong(f"of/{robot.name}", int)
        for number in range(3):
            await key.put(number)
        return await key.get()

    assert await asyncio.gather(*(robot.call(write_and_read, robot) for robot in robots)) == [2] * len(robots)
    for voter in voters:
        voter.host.message_cost_s = 0.0


@directed_for_long
async def test_every_waiter_gets_a_lock_from_starved_voters(mesh):
    voters, robots = await starved_voters_and_robots(mesh, 0.01)

    async def take_turn(robot):
        async with robot.network.coordinator.lock("door", timeout_s=TIMEOUT_S * 2) as lock:
            return lock.fencing_token

    tokens = await asyncio.gather(*(robot.call(take_turn, robot) for robot in robots))
    assert len(set(tokens)) == len(robots)
    for voter in voters:
        voter.host.message_cost_s = 0.0
