"""A task that the program has not cancelled does not prolong its exit."""

import asyncio
import itertools
from contextlib import suppress
from functools import partial

import pytest

import zmesh
from tests.support.directed import directed, ephemeral
from tests.support.stops import stop
from zmesh.testing import Delay, Rule

DESK = 2
FAR = Rule(delay=Delay.uniform(0.04, 0.042))
EVENTS = ["broadcast", "topic", "newest", "queue group", "retained"]
KINDS = ["send", "request", "stream", *EVENTS, "durable", "durable queue", "state"]


def sender_of(kind, network, agent):
    """Return a function that sends one payload."""

    async def stream(payload):
        async for _ in agent.stream(DESK, payload):
            pass

    return {
        "send": partial(agent.send, DESK),
        "request": partial(agent.request, DESK),
        "stream": stream,
        "broadcast": network.broadcast_message,
        "retained": partial(network.topic("rows", bytes).publish, retain=True),
        "durable": partial(agent.send, DESK, durable=True),
        "durable queue": partial(agent.publish, "rows", durable=True),
        "state": network.state.key("pose").put,
    }.get(kind, partial(agent.publish, "rows"))


@pytest.mark.parametrize(("kind", "is_ephemeral"), [*((kind, False) for kind in KINDS), ("durable", True)])
@directed
async def test_an_exit_waits_only_for_what_was_sent_before_it_began(mesh, kind, is_ephemeral):
    desk = await mesh.node("desk")
    robot = await (ephemeral(mesh, "robot", voter=False) if is_ephemeral else mesh.node("robot", voter=False))
    got = []
    receiver = await desk.agent(DESK, handler=lambda message: got.append(message.payload))
    await desk.call(receiver.join_group, "rows", queue="stores" if "queue" in kind else None, newest=kind == "newest")
    agent = await robot.agent(1)
    await asyncio.sleep(1)
    numbers = itertools.count(1000)
    accepted = []

    async def keep_sending():
        send = sender_of(kind, robot.network, agent)
        with suppress(zmesh.NetworkError):
            while True:
                payload = b"%d" % next(numbers)
                await send(payload)
                accepted.append(payload)
                await asyncio.sleep(0.03)

    with mesh.rules(FAR):
        tasks = []
        for _ in range(3):
            tasks.append(robot.call(keep_sending))
            await asyncio.sleep(0.31)
        last = max(accepted)
        assert await stop(robot) < 1
    await asyncio.gather(*tasks)
    if kind == "state":
        assert await desk.call(desk.network.state.key("pose").get) >= last
    else:
        assert max(payload[-4:] for payload in got) >= last


@directed
async def test_an_event_that_is_published_after_the_handlers_have_ended_has_a_failed_receipt(mesh):
    desk = await mesh.node("desk")
    robot = await mesh.node("robot", voter=False)
    await desk.call((await desk.agent(DESK)).join_group, "rows")
    agent = await robot.agent()
    await robot.call(agent.publish, "rows", b"first")
    with mesh.partition("robot"):
        await robot.call(agent.publish, "rows", b"last")
        leaving = robot.leave()
        await asyncio.sleep(1)
        receipt = await robot.call(agent.publish, "rows", b"late")
    assert receipt.state is zmesh.MessageState.FAILED
    with pytest.raises(zmesh.PeerLost):
        await robot.call(receipt.delivered)
    await leaving
