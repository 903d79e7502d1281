"""In a wide mesh, a subscription may reach its publisher before the news that its node's earlier ones have ended."""

import asyncio
from functools import partial

import pytest

from tests.messaging.groups.simulated.test_interests import Member
from tests.support.directed import directed, holding_back
from tests.support.real_meshes import near_size, node_of
from zmesh.testing.environment.control_plane import is_control
from zmesh.testing.environment.data_plane import DataFrame


@pytest.fixture(autouse=True)
def wide_above_two(monkeypatch):
    near_size(monkeypatch, 2)


async def fleet(mesh):
    """Start a wide mesh. Returns the depot, a function that publishes from there, and the robot."""
    *_, depot, robot = [await mesh.node(name) for name in ("seed", "idle", "depot", "robot")]
    await asyncio.sleep(2)
    speaker = await depot.agent()
    return depot, partial(depot.call, speaker.publish), robot


def join(node, group, **options):
    return node.call(Member.join, node.network, group, **options)


@pytest.mark.parametrize("group", ["orders.new", "orders.*"])
@directed
async def test_a_subscription_gets_nothing_that_was_held_for_an_earlier_one(mesh, group):
    depot, publish, robot = await fleet(mesh)
    earlier = await join(robot, group)
    await robot.call(earlier.agent.close)
    await asyncio.sleep(1)
    # The robot's record still lists the group, so the depot invites it. Its next subscription overtakes its answer.
    with holding_back(depot, lambda sender, message: sender == "robot" and isinstance(message, DataFrame)):
        await publish("orders.new", b"before")
        await asyncio.sleep(1)
        joining = join(robot, group)
        await asyncio.sleep(0.1)
    member = await joining
    await publish("orders.new", b"after")
    await mesh.until(lambda: b"after" in member.payloads, 10)
    assert (member.payloads, member.missed) == ([b"after"], [])


@pytest.mark.parametrize("is_given_up", [False, True])
@pytest.mark.parametrize("newest", [False, True])
@pytest.mark.parametrize(("group", "next_name"), [("orders.new", "orders.new"), ("orders.*", "orders.paid")])
@directed
async def test_a_subscription_outlasts_the_late_news_of_its_nodes_restart(mesh, group, next_name, newest, is_given_up):
    depot, publish, robot = await fleet(mesh)
    await join(robot, group, newest=newest)
    await publish("orders.new", b"earlier")
    await asyncio.sleep(1)
    known = depot.network.registry.incarnation_of("robot")
    with holding_back(depot, lambda _sender, message: is_control(message)):
        await robot.start()
        member = await join(robot, group, newest=newest)
        await publish("orders.new", b"first")
        await mesh.until(lambda: member.payloads, 4)
        assert depot.network.registry.incarnation_of("robot") == known
        if is_given_up:  # The end of the earlier process may become known before the start of the next.
            await depot.call(node_of(depot.network).agent_manager.groups.forget_peer, "robot", may_return=False)
    with holding_back(depot, lambda sender, message: sender == "robot" and not is_control(message)):
        await mesh.until(lambda: depot.network.registry.incarnation_of("robot") != known, 2)
        await publish(next_name, b"second")
        await asyncio.sleep(0.1)
    await mesh.until(lambda: len(member.payloads) == 2, 10)
    await asyncio.sleep(1)
    assert (member.payloads, member.missed) == ([b"first", b"second"], [])
