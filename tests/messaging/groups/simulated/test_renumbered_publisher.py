"""A node that starts with an old disk and an early clock publishes before it raises its incarnation number."""

import asyncio

import pytest

from tests.messaging.groups.simulated.test_interests import Member
from tests.support.directed import directed, knows
from tests.support.real_meshes import near_size


@pytest.fixture(params=["small", "wide"], autouse=True)
def mesh_size(request, monkeypatch):
    if request.param == "wide":
        near_size(monkeypatch, 2)


async def restart_in_the_past(node):
    node.host.restore_disk(node.host.disk.snapshot())
    node.host.clock.step_wall(-3600.0)
    await node.start()
    return await node.call(node.network.register_agent)


@pytest.mark.parametrize("group", ["orders.new", "orders.*"])
@directed
async def test_subscriber_counts_the_earlier_messages_and_gets_the_later_ones(mesh, group):
    depot, robot, _ = [await mesh.node(name) for name in ("depot", "robot", "other")]
    member = await depot.call(Member.join, depot.network, group)
    with mesh.partition("robot"):
        speaker = await restart_in_the_past(robot)
        for _ in range(3):
            await robot.call(speaker.publish, "orders.new", b"before")
        await asyncio.sleep(0.1)
    await mesh.until(lambda: robot.incidents("renumbered"), 5)
    await robot.call(speaker.publish, "orders.new", b"after")
    await mesh.until(lambda: member.payloads, 2)
    assert member.payloads == [b"after"]
    assert sum(missed.count for missed in member.missed) == 3


@pytest.mark.parametrize("group", ["orders.new", "orders.*"])
@directed
async def test_subscriber_of_the_lower_number_holds_up_no_other_and_gets_nothing_twice(mesh, group):
    depot, robot, guest, *_ = [await mesh.node(name) for name in ("depot", "robot", "guest", *"abcd")]
    at_depot = await depot.call(Member.join, depot.network, group)
    mesh.power_off("guest")
    with mesh.partition("robot", "guest"):
        speaker = await restart_in_the_past(robot)
        await guest.start(bootstrap=(await robot.call(robot.network.info)).addresses)
        at_guest = await guest.call(Member.join, guest.network, group)
        await robot.call(speaker.publish, "orders.new", b"received")
        await mesh.until(lambda: at_guest.payloads, 5)
        guest.host.pause()
        await robot.call(speaker.publish, "orders.new", b"unacknowledged")
    await mesh.until(lambda: robot.incidents("renumbered") and knows(robot, depot) and knows(depot, robot), 20)
    await robot.call(speaker.publish, "orders.new", b"after")
    await mesh.until(lambda: at_depot.payloads == [b"after"], 2)
    guest.host.resume()
    await mesh.until(lambda: b"after" in at_guest.payloads, 10)
    assert at_guest.payloads == [b"received", b"unacknowledged", b"after"]
