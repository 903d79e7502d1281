"""In a wide mesh, a publisher connects only to its subscribers, and still reaches those that it learns of late."""

from __future__ import annotations

import asyncio

import pytest

from tests.messaging.groups.simulated.test_observers import Watcher
from tests.subjects.subscriptions import SubscriptionsSubject
from tests.support.meshes import simulated
from tests.support.real_meshes import near_size, node_of
from zmesh import Timings
from zmesh.base.records import MAX_LISTED_GROUPS
from zmesh.messaging.groups.interests.connections import TIDY_INTERVAL_S
from zmesh.messaging.groups.interests.history import SEGMENT_S
from zmesh.testing import Delay, Rule, assert_holds, inspect_node

MIB = 1024 * 1024
SLOW_HEARTBEATS = {"timings": Timings(heartbeat_interval_s=10.0, suspect_after_s=30.0, dead_after_s=60.0)}


@pytest.fixture(autouse=True)
def wide_above_two(monkeypatch):
    near_size(monkeypatch, 2)


class Member:
    """An agent that keeps what it receives, and what it is told to have missed."""

    @classmethod
    async def join(cls, network, group, **options):
        self = cls()
        self.payloads = []
        self.missed = []
        self.agent = await network.register_agent(handler=lambda message: self.payloads.append(message.payload))
        self.agent.on_missed(self.missed.append)
        await self.agent.join_group(group, **options)
        return self


async def fleet(mesh, *names, **settings):
    """Start a seed and these nodes. Returns an agent on the first of them, followed by all of them."""
    await mesh.node("seed", **settings)
    networks = [await mesh.node(name, **settings) for name in names]
    await asyncio.sleep(2)
    return await networks[0].register_agent(), *networks


async def soon(mesh, condition, within_s=10):
    await mesh.simulation.until(condition, within_s)


def publishers_of(network):
    return sorted(inspect_node(network).groups.subscribed_to)


def record_of(network):
    return node_of(network).own_record.current


# -- connections -------------------------------------------------------------------------------------------------------


@simulated
async def test_robots_are_connected_only_to_their_collector_and_their_depot(mesh):
    commander, depot, collector, *robots = await fleet(mesh, "depot", "collector", *(f"robot{n}" for n in range(6)))
    readings = await Member.join(collector, "telemetry.*")
    members = [await Member.join(robot, f"commands.{robot.node_id}") for robot in robots]
    for robot, member in zip(robots, members, strict=True):
        await member.agent.publish(f"telemetry.{robot.node_id}", b"21.5")
        await commander.publish(f"commands.{robot.node_id}", b"stop")
    await soon(mesh, lambda: len(readings.payloads) == 6 and all(member.payloads == [b"stop"] for member in members))
    assert publishers_of(collector) == [robot.node_id for robot in robots]
    assert publishers_of(depot) == []
    for robot in robots:
        assert publishers_of(robot) == ["depot"]
        assert set(inspect_node(robot).links) <= {"collector", "depot", "seed"}
        assert not record_of(robot).publishes


@simulated
async def test_a_node_that_has_left_its_groups_disconnects_and_is_invited_again_later(mesh):
    speaker, _, robot = await fleet(mesh, "depot", "robot")
    member = await Member.join(robot, "orders")
    await speaker.publish("orders", b"1")
    await soon(mesh, lambda: member.payloads)
    await member.agent.leave_group("orders")
    await soon(mesh, lambda: not publishers_of(robot), 3 * TIDY_INTERVAL_S + 1)
    assert record_of(robot).subscriptions == ()
    await speaker.publish("orders", b"unheard")
    await asyncio.sleep(0.1)
    await member.agent.join_group("orders")
    await speaker.publish("orders", b"2")
    await soon(mesh, lambda: member.payloads == [b"1", b"2"])


@simulated
async def test_subscriptions_that_keep_changing_become_a_wildcard_and_all_get_their_messages(mesh):
    speaker, _, robot = await fleet(mesh, "depot", "robot")
    member = await Member.join(robot, "commands.robot")
    version = record_of(robot).version
    for number in range(100):
        await member.agent.join_group(f"reply.{number}")
        await speaker.publish(f"reply.{number}", b"%d" % number)
        await soon(mesh, lambda number=number: len(member.payloads) > number)
        await member.agent.leave_group(f"reply.{number}")
    assert record_of(robot).subscriptions == ("commands.robot", "reply.*")
    assert record_of(robot).version - version <= 5
    await soon(mesh, lambda: record_of(robot).subscriptions == ("commands.robot",), 2 * TIDY_INTERVAL_S)


@simulated
async def test_hundreds_of_late_subscriptions_fit_into_the_record_and_all_catch_up(mesh):
    speaker, _, robot = await fleet(mesh, "depot", "robot")
    member = await Member.join(robot, "sensor.0.value")
    for number in range(300):
        await member.agent.join_group(f"sensor.{number}.value")
    for number in range(300):
        await speaker.publish(f"sensor.{number}.value", b"")
    await soon(mesh, lambda: len(member.payloads) == 300)
    assert len(record_of(robot).subscriptions) <= MAX_LISTED_GROUPS


# -- subscriptions that the publisher learns of late -------------------------------------------------------------------


@pytest.mark.parametrize("group", ["orders.new", "orders.*"])
@pytest.mark.parametrize("kind", ["member", "newest", "observer"])
@simulated
async def test_a_subscription_gets_what_follows_it_at_once_and_nothing_from_before(mesh, kind, group):
    speaker, _, robot = await fleet(mesh, "depot", "robot")
    await speaker.publish("orders.new", b"before")
    await asyncio.sleep(0.01)
    began = mesh.now
    if kind == "observer":
        member = await Watcher.start(robot, group)
    else:
        member = await Member.join(robot, group, newest=kind == "newest")
    assert mesh.now == began
    await speaker.publish("orders.new", b"after")
    await asyncio.sleep(3)
    assert (member.payloads, member.missed) == ([b"after"], [])


@simulated
async def test_a_burst_beyond_the_history_waits_for_a_subscription_that_is_on_its_way(mesh):
    speaker, depot, robot, later = await fleet(mesh, "depot", "robot", "later")
    member = await Member.join(robot, "camera")
    for _ in range(24):
        await speaker.publish("camera", bytes(MIB))
    await soon(mesh, lambda: len(member.payloads) == 24)
    assert record_of(depot).publications == ("camera",)
    await Member.join(later, "camera")
    assert publishers_of(later) == ["depot"], "it has connected by itself"


@simulated
async def test_a_receipt_waits_for_an_invited_node_that_is_slow_to_connect(mesh):
    speaker, depot, robot = await fleet(mesh, "depot", "robot")
    member = await Member.join(robot, "orders")
    await asyncio.sleep(1)
    with mesh.simulation.rules(Rule(("robot",), ("depot",), delay=Delay.uniform(0.5, 0.6))):
        await (await speaker.publish("orders", b"stop")).delivered()
    assert (member.payloads, depot.losses()) == ([b"stop"], [])


@simulated
async def test_an_invited_node_that_cannot_answer_does_not_stall_a_running_publisher(mesh):
    speaker, _, _ = await fleet(mesh, "depot", "other")
    await speaker.publish("camera", b"")
    robot = await mesh.node("robot")
    with mesh.simulation.rules(Rule(("robot",), ("depot",), clog=True)):
        await Member.join(robot, "camera")
        await asyncio.sleep(0.5)
        began = mesh.now
        await (await speaker.publish("camera", b"")).delivered()
        assert mesh.now == began


@simulated
async def test_a_durable_message_reaches_a_new_subscription(mesh):
    speaker, _, first, second = await fleet(mesh, "depot", "first", "second")
    members = [await Member.join(first, "orders")]
    await speaker.publish("orders", b"1", durable=True)
    members.append(await Member.join(second, "orders"))
    await speaker.publish("orders", b"2", durable=True)
    await soon(mesh, lambda: [member.payloads for member in members] == [[b"1", b"2"], [b"2"]])


@simulated
async def test_joining_returns_with_the_retained_messages_of_a_silent_publisher(mesh):
    speaker, depot, robot = await fleet(mesh, "depot", "robot")
    depot.retain("door")
    await speaker.publish("door", b"open")
    await asyncio.sleep(5)
    assert (await Member.join(robot, "*", last_values=True)).payloads == [b"open"]


@simulated
async def test_messages_that_the_history_has_dropped_are_counted_and_the_retained_one_arrives(mesh):
    speaker, depot, _ = await fleet(mesh, "depot", "other")
    depot.retain("orders")
    await speaker.publish("orders", b"before")
    robot = mesh.network("robot")
    with mesh.simulation.partition("robot"):
        await robot.join_network(depot.info().addresses)
        member = await Member.join(robot, "orders", last_values=True)
        for number in range(3):
            await (await speaker.publish("orders", b"%d" % number)).sent()
        await asyncio.sleep(2 * SEGMENT_S)
    await soon(mesh, lambda: member.payloads == [b"2"], 40)
    assert [missed.count for missed in member.missed] == [3]
    (loss,) = robot.losses()
    assert (loss.cause, loss.detail) == ("topic_gap", "the publisher learned of the subscription too late")


@pytest.mark.parametrize(("settings", "outage_s"), [({}, 0), (SLOW_HEARTBEATS, 3 * SEGMENT_S)], ids=["lan", "slow"])
@simulated
async def test_a_node_that_starts_in_an_outage_gets_what_follows_its_subscription(mesh, settings, outage_s):
    speaker, depot, _ = await fleet(mesh, "depot", "other", **settings)
    robot = mesh.network("robot", **settings)
    with mesh.simulation.partition("robot"):
        await robot.join_network(depot.info().addresses)
        member = await Member.join(robot, "orders")
        await speaker.publish("orders", b"stop")
        await asyncio.sleep(outage_s)
    await soon(mesh, lambda: member.payloads or member.missed, 10 + outage_s)
    assert (member.payloads, member.missed) == ([b"stop"], [])


@pytest.mark.parametrize(("settings", "delay_s"), [({}, 0), (SLOW_HEARTBEATS, 3)], ids=["lan", "slow"])
@simulated
async def test_a_publisher_that_leaves_at_once_still_reaches_a_new_subscription(mesh, settings, delay_s):
    speaker, depot, robot, _ = await fleet(mesh, "depot", "robot", "other", **settings)
    await asyncio.sleep(10 * delay_s)
    with mesh.simulation.rules(Rule(("robot",), clog=True)):
        member = await Member.join(robot, "orders")
        await speaker.publish("orders", b"last")
        leaving = asyncio.create_task(depot.leave_network())
        await asyncio.sleep(delay_s)
    await leaving
    assert member.payloads == [b"last"]


def give_each_other_up(first, second):
    for network, other in ((first, second), (second, first)):
        node_of(network).plane.links.close(other.node_id, "as after a long partition")
        node_of(network).agent_manager.groups.forget_peer(other.node_id)


async def return_to_each_other(*networks):
    await asyncio.sleep(1)
    for network in networks:
        await network.register_agent()  # The new record stands for the node's return.


@simulated
async def test_nothing_arrives_twice_after_both_nodes_have_given_each_other_up(mesh):
    speaker, depot, robot = await fleet(mesh, "depot", "robot")
    member = await Member.join(robot, "orders")
    watcher = await Watcher.start(robot, "orders")
    await speaker.publish("orders", b"1")
    await soon(mesh, lambda: member.payloads and watcher.payloads)
    give_each_other_up(robot, depot)
    await speaker.publish("orders", b"2")
    await return_to_each_other(robot, depot)
    await soon(mesh, lambda: member.payloads == watcher.payloads == [b"1", b"2"])


@simulated
async def test_newest_members_get_nothing_old_after_both_nodes_have_given_each_other_up(mesh):
    speaker, depot, robot = await fleet(mesh, "depot", "robot")
    member = await Member.join(robot, "doors", newest=True)
    await speaker.publish("doors", b"1", key="front")
    await soon(mesh, lambda: member.payloads)
    later = await Member.join(robot, "doors", newest=True)
    give_each_other_up(robot, depot)
    await speaker.publish("doors", b"2", key="back")
    await return_to_each_other(robot, depot)
    await soon(mesh, lambda: b"2" in member.payloads and b"2" in later.payloads)
    assert (member.payloads, later.payloads) == ([b"1", b"2"], [b"2"])


@simulated
async def test_a_conflating_member_continues_after_asking_a_publisher_that_had_dropped_its_subscription(mesh):
    speaker, depot, robot = await fleet(mesh, "depot", "robot")
    member = await Member.join(robot, "camera", newest=True)
    await speaker.publish("camera", b"1")
    await soon(mesh, lambda: member.payloads)
    publisher = node_of(depot).agent_manager.groups.publisher.conflating_publisher
    with mesh.simulation.rules(Rule(("depot",), ("robot",), delay=Delay.uniform(0.3, 0.3))):
        await asyncio.sleep(0.1)
        await speaker.publish("camera", b"stale when it arrives")
        await asyncio.sleep(0.1)
        publisher.unsubscribe("robot", b"ncamera\0")  # as by a late message about an earlier subscription
        await asyncio.sleep(1)
    publisher.subscribe("robot", b"ncamera\0")
    for payload in (b"2", b"3"):
        await speaker.publish("camera", payload)
        await soon(mesh, lambda payload=payload: payload in member.payloads)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", [3, 4, 6])
def test_subscriptions_get_every_message_while_the_mesh_grows_and_shrinks(monkeypatch, seed):
    near_size(monkeypatch, 5)
    assert_holds(SubscriptionsSubject, seed)
