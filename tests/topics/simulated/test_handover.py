"""A subscription moves between two simulated nodes, as between the old and the new worker of a deploy."""

from __future__ import annotations

import asyncio

import pytest

import zmesh
from tests.support.meshes import simulated
from zmesh.node.network import serve_subscriber
from zmesh.tools.workers.handover import StandIns, hand_over, perform
from zmesh.topics.decorator import subscriber_options_of
from zmesh.topics.handover import Handover

SETTLING_S = 0.5
GRACE_S = 20.0


class Worker:
    """The subscriber of one worker. ``handled`` gets the worker's name with each number."""

    is_serving = True

    async def start(self, network, handled, name="check", topic="numbers", *, has_predecessor, **options):
        @zmesh.subscriber(topic, **options)
        async def check(number: int) -> None:
            await asyncio.sleep(0.2)
            handled.append((network.node_id, number))

        self.network = network
        self.subscriptions = {name: subscriber_options_of(check).subscription}
        self._handovers = {name: Handover(self.subscriptions[name])}
        self._handovers[name].has_predecessor = has_predecessor
        await serve_subscriber(network, check, None, None, (), handover=self._handovers[name])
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


@pytest.mark.parametrize("queue", [None, "q"])
@simulated
async def test_stand_in_keeps_the_events_while_no_worker_runs(mesh, queue):
    supervisor, first = await mesh.pair()
    handled = []
    old = await Worker().start(first, handled, has_predecessor=False, queue=queue)
    publishing = asyncio.create_task(publish(supervisor, 20))
    await asyncio.sleep(2)
    stand_ins = StandIns(supervisor, old.subscriptions)
    await stand_ins.start()
    await hand_over(old, stand_ins, SETTLING_S, 0.3)
    await first.leave_network()
    await asyncio.sleep(2)
    topic = "*" if queue is None else "numbers"
    new = await Worker().start(await mesh.node("new"), handled, topic=topic, has_predecessor=True, queue=queue)
    await hand_over(stand_ins, new, SETTLING_S, 0.3)
    await stand_ins.close()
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
