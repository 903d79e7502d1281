"""A subscription moves between two simulated nodes, as between the old and the new worker of a deploy."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import pytest

import zmesh
from tests.support.meshes import simulated
from tests.support.real_meshes import node_of
from zmesh.frontend.durable_groups import list_durable_groups
from zmesh.node.network import serve_subscriber
from zmesh.testing import Delay, Rule
from zmesh.tools.workers.handover import TemporarySubscribers, former_patterns, hand_over, hand_over_state, perform
from zmesh.topics.backend import SubscribeOptions
from zmesh.topics.decorator import subscriber_options_of
from zmesh.topics.handover import MAX_PAUSE_S, Handover

SETTLING_S = 0.5
GRACE_S = 20.0


class Worker:
    """The subscriber of one worker. ``handled`` gets the worker's name with each number."""

    is_serving = True

    async def start(self, network, handled, name="check", topic="numbers", *, has_predecessor, beside=(), **options):
        @zmesh.subscriber(topic, **options)
        async def check(number: int) -> None:
            await asyncio.sleep(0.2)
            handled.append((network.node_id, number))

        return await self.serve(network, check, name, has_predecessor=has_predecessor, beside=beside)

    async def serve(self, network, check, name="check", *, has_predecessor, beside=()):
        self.network = network
        self.subscriptions = {name: subscriber_options_of(check).subscription}
        self._handovers = {name: Handover(self.subscriptions[name])}
        self._handovers[name].has_predecessor = has_predecessor
        running = (each.subscriptions for each in beside)
        self._handovers[name].former_pattern = former_patterns(running, self.subscriptions).get(name)
        await serve_subscriber(network, check, None, None, (), name, handover=self._handovers[name])
        return self

    async def perform(self, order):
        return await perform(self._handovers, order) if self.is_serving else {}


async def publish(network, backlog, *, is_durable=False):
    """Publish a backlog, and then 40 more events in 10 s."""
    await asyncio.sleep(1)
    for number in range(backlog + 40):
        await network.topic("numbers", int).publish(number, durable=is_durable)
        if number >= backlog:
            await asyncio.sleep(0.25)


def numbers(handled):
    return [number for _, number in handled]


@pytest.mark.parametrize(
    ("options", "is_durable", "backlog"),
    [
        ({}, False, 150),
        ({}, True, 20),
        ({"queue": "q"}, False, 150),
        ({"queue": "q", "durable": True}, True, 150),
        ({"queue": "q", "durable": True}, True, 0),
    ],
)
@simulated
async def test_two_switches_keep_the_order_of_a_backlog(mesh, options, is_durable, backlog):
    sensor, first = await mesh.pair()
    handled = []
    old = await Worker().start(first, handled, has_predecessor=False, **options)
    publishing = asyncio.create_task(publish(sensor, backlog, is_durable=is_durable))
    await asyncio.sleep(2)
    for name in ("spare", "last"):
        new = await Worker().start(await mesh.node(name), handled, name, has_predecessor=True, **options)
        await hand_over(old, new, SETTLING_S, GRACE_S)
        await old.network.leave_network()
        old = new
    await publishing
    await asyncio.sleep(backlog / 5 + 3)
    assert numbers(handled) == list(range(backlog + 40))
    assert handled[-1][0] == "last"


@dataclass
class Animal:
    name: str


@dataclass
class Dog(Animal):
    tricks: int


@simulated
async def test_events_that_are_handed_over_keep_their_class(mesh):
    handled = []

    @zmesh.subscriber("pets")
    async def greet(animal: Animal) -> None:
        await asyncio.sleep(0.2)
        handled.append(animal)

    owner, first = await mesh.pair()
    old = await Worker().serve(first, greet, has_predecessor=False)
    await asyncio.sleep(1)
    dogs = [Dog("Rex", tricks) for tricks in range(50)]
    for dog in dogs:
        await owner.topic("pets", Dog).publish(dog)
    new = await Worker().serve(await mesh.node("new"), greet, has_predecessor=True)
    await hand_over(old, new, SETTLING_S, GRACE_S)
    await asyncio.sleep(15)
    assert handled == dogs


@simulated
async def test_predecessor_waits_for_the_durable_events_that_its_slow_disk_is_storing(mesh):
    sensor, first = await mesh.pair()
    handled = []
    old = await Worker().start(first, handled, has_predecessor=False)
    publishing = asyncio.create_task(publish(sensor, 0, is_durable=True))
    await asyncio.sleep(2)
    new = await Worker().start(await mesh.node("new"), handled, has_predecessor=True)
    # A simulated sync would block the whole process, but a real one blocks only the journal's thread.
    table = node_of(first).durable.inbox.table
    store = table.store
    loop = node_of(first).plane.runtime.loop
    table.store = lambda spans, done: store(spans, lambda *result: loop.call_later(2, done, *result))
    await hand_over(old, new, SETTLING_S, GRACE_S)
    await publishing
    await asyncio.sleep(10)
    assert numbers(handled) == list(range(40))


@pytest.mark.parametrize("queue", [None, "q"])
@simulated
async def test_temporary_subscriber_keeps_the_events_while_no_worker_runs(mesh, queue):
    supervisor, first = await mesh.pair()
    handled = []
    old = await Worker().start(first, handled, has_predecessor=False, queue=queue)
    publishing = asyncio.create_task(publish(supervisor, 20))
    await asyncio.sleep(2)
    temporary = TemporarySubscribers(supervisor, old.subscriptions)
    await temporary.start()
    await hand_over(old, temporary, SETTLING_S, 0.3)
    await first.leave_network()
    await asyncio.sleep(2)
    topic = "*" if queue is None else "numbers"
    new = await Worker().start(await mesh.node("new"), handled, topic=topic, has_predecessor=True, queue=queue)
    await hand_over(temporary, new, SETTLING_S, 0.3)
    await temporary.close()
    await publishing
    await asyncio.sleep(8)
    assert numbers(handled) == list(range(60))


@pytest.mark.parametrize(("queue", "dies_after_s"), [(None, 0.2), (None, 0.7), ("q", 0.2)])
@simulated
async def test_predecessor_continues_if_its_successor_dies(mesh, queue, dies_after_s):
    sensor, first = await mesh.pair()
    handled = []
    old = await Worker().start(first, handled, has_predecessor=False, queue=queue)
    new = await Worker().start(await mesh.node("new"), handled, has_predecessor=True, queue=queue)
    publishing = asyncio.create_task(publish(sensor, 20))
    await asyncio.sleep(2)
    handing_over = asyncio.create_task(hand_over(old, new, SETTLING_S, GRACE_S))
    await asyncio.sleep(dies_after_s)
    new.is_serving = False
    await handing_over
    await new.network.leave_network()
    await publishing
    await asyncio.sleep(8)
    # After the predecessor has unsubscribed, the events of a moment reach only the successor.
    missing = set(range(60)) - set(numbers(handled))
    assert numbers(handled) == sorted(set(numbers(handled)))
    assert len(missing) <= (2 if dies_after_s > SETTLING_S else 0)
    assert all(agent.healthy for agent in first.registry.agents())


@simulated
async def test_successor_with_a_wider_pattern_continues_a_durable_backlog_in_order(mesh):
    sensor, first = await mesh.pair()
    handled = []
    options = {"queue": "q", "durable": True}
    old = await Worker().start(first, handled, has_predecessor=False, **options)
    publishing = asyncio.create_task(publish(sensor, 150, is_durable=True))
    await asyncio.sleep(2)
    new = await Worker().start(await mesh.node("new"), handled, topic="*", has_predecessor=True, **options)
    began = mesh.now
    await hand_over(old, new, SETTLING_S, GRACE_S)
    assert mesh.now - began < GRACE_S / 2
    await first.leave_network()
    await publishing
    await asyncio.sleep(35)
    assert numbers(handled) == list(range(190))


@pytest.mark.parametrize(
    "steps",
    [
        [("v2", "*"), ("v2", "*")],
        [("v2", "*"), ("v1", "numbers"), ("v1", "numbers")],
        [("v2", "*"), ("v3", ">"), ("v3", ">")],
    ],
    ids=["complete", "rolled back halfway", "overtaken halfway"],
)
@simulated
async def test_two_workers_with_a_new_name_and_pattern_handle_each_durable_event_once(mesh, steps):
    sensor, first = await mesh.pair()
    handled = []
    options = {"has_predecessor": False, "queue": "q", "durable": True}
    workers = [await Worker().start(each, handled, "v1", **options) for each in (first, await mesh.node("second"))]
    publishing = asyncio.create_task(publish(sensor, 0, is_durable=True))
    await asyncio.sleep(2)
    for number, (name, topic) in enumerate(steps):
        node = await mesh.node(f"new-{number}")
        workers.append(await Worker().start(node, handled, name, topic, beside=workers, **options))
        await asyncio.sleep(1)
        await workers.pop(0).network.leave_network()
    await publishing
    await asyncio.sleep(3)
    assert sorted(numbers(handled)) == list(range(40))
    assert [(each.pattern, each.backlog) for each in await list_durable_groups(sensor, 2)] == [(topic, 0)]


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ({"a": "x.*", "b": "*.y"}, {"c": "x.>", "d": "*.y"}, {"c": "x.*"}),
        ({"a": "x.*"}, {"a": "x.>", "b": "*.y"}, {"a": "x.*"}),
        ({"a": "x.*"}, {"a": "x.*", "b": "*.y"}, {}),
        ({"a": "x.*"}, {"a": "x.>", "b": "x.*"}, {}),
        ({"a": "x.*"}, {"b": "x.y", "c": "x.z"}, {}),
        ({"a": "x.*"}, {"b": "y.*"}, {}),
    ],
)
def test_group_is_replaced_only_if_it_is_dropped_and_has_one_successor(old, new, expected):
    def durable(topics):
        return {name: SubscribeOptions(topic, "q", durable=True) for name, topic in topics.items()}

    assert former_patterns([durable(old)], durable(new)) == expected


async def start_following(mesh, handled, option, *, retain):
    """Begin to replace a subscriber that follows state, and has a backlog of the numbers below 20."""
    sensor, first = await mesh.pair()
    second = await mesh.node("new")
    old = await Worker().start(first, handled, has_predecessor=False, **{option: True})
    await asyncio.sleep(1)
    topic = sensor.topic("numbers", int)
    for number in range(20):
        await topic.publish(number, retain=retain)
        await asyncio.sleep(0.005)
    new = await Worker().start(second, handled, has_predecessor=True, **{option: True})
    await hand_over_state(old, new, GRACE_S)
    return topic, old, new


@pytest.mark.parametrize(("option", "retain"), [("last_values", True), ("last_values", False), ("newest", False)])
@simulated
async def test_subscriber_that_follows_state_stops_before_its_successor_starts(mesh, option, retain):
    topic, old, new = await start_following(mesh, handled := [], option, retain=retain)
    await asyncio.sleep(0.5)
    await topic.publish(20, retain=retain)
    await hand_over(old, new, SETTLING_S, GRACE_S)
    await asyncio.sleep(MAX_PAUSE_S + 5)
    assert numbers(handled) == ([0, 19, 20] if option == "newest" else list(range(21)))
    assert {name for name, _ in handled[2:]} == {"new"}


@simulated
async def test_successor_gets_the_newest_event_that_was_still_at_a_distant_publisher(mesh):
    sensor, first = await mesh.pair()
    handled = []
    old = await Worker().start(first, handled, has_predecessor=False, newest=True)
    second = await mesh.node("new")
    await asyncio.sleep(1)
    with mesh.simulation.rules(Rule((sensor.node_id,), (first.node_id,), delay=Delay.uniform(0.08, 0.08))):
        for number in range(2):
            await sensor.topic("numbers", int).publish(number)
            await asyncio.sleep(0.1)
        new = await Worker().start(second, handled, has_predecessor=True, newest=True)
        await hand_over_state(old, new, GRACE_S)
    await asyncio.sleep(1)
    assert handled == [(first.node_id, 0), ("new", 1)]


@simulated
async def test_subscriber_that_follows_state_continues_if_the_deploy_does_not(mesh):
    topic, old, new = await start_following(mesh, handled := [], "last_values", retain=True)
    await new.network.leave_network()
    await topic.publish(20, retain=True)
    await asyncio.sleep(MAX_PAUSE_S + 5)
    assert [number for name, number in handled if name == old.network.node_id] == list(range(21))
