"""Every stop, and the closing of an agent, waits for the work that was accepted before it began, and for no other."""

import asyncio
import logging
from contextlib import suppress
from functools import partial

import pytest

import zmesh
from tests.coordinator.simulated.test_leave_notices import ROBOT, WORK, Handler, Traffic, begin_slow_exit, warnings
from tests.support.directed import directed
from tests.support.stops import by_ctrl_c, by_sigterm, normally, stop
from zmesh.testing import Rule

OTHER = 3


async def by_closing(network):
    await network.unregister_agent(ROBOT)


async def busy_robot(mesh, handler, count=1, **options):
    """Returns the desk, its agent and the robot, whose handler has got ``count`` messages."""
    desk = await mesh.node("desk")
    robot = await mesh.node("robot", voter=False)
    await robot.agent(ROBOT, [WORK.name], handler, **options)
    controller = await desk.agent(1)
    for number in range(count):
        receipt = await desk.call(controller.send, ROBOT, b"%d" % number, wait_for_ready=True)
    await desk.call(receipt.delivered)
    return desk, controller, robot


async def send_until_refused(send):
    with suppress(zmesh.NetworkError):
        while True:
            await send(b"-1")
            await asyncio.sleep(0.1)


@pytest.mark.parametrize("ending", [normally, by_closing, by_sigterm])
@pytest.mark.parametrize("takes_s", [3, 12])
@directed
async def test_running_handlers_finish_and_a_long_wait_is_logged(mesh, takes_s, ending, caplog):
    caplog.set_level(logging.INFO, "zmesh")
    _, _, robot = await busy_robot(mesh, handler := Handler(takes_s), count=20)
    assert await stop(robot, ending) == pytest.approx(takes_s, abs=0.2)
    assert handler.got == list(range(20))
    assert caplog.text.count("for the handlers that still run: Handler()") == (1 if takes_s > 5 else 0)


@pytest.mark.parametrize(("is_interrupted", "expected_s"), [(False, 20), (True, 1)])
@directed
async def test_closing_cancels_a_handler_that_runs_out_of_time(mesh, is_interrupted, expected_s):
    desk, controller, robot = await busy_robot(mesh, Handler(60))
    request = desk.call(controller.request, ROBOT, b"1", timeout_s=30)
    await asyncio.sleep(0.1)
    ending = partial(by_ctrl_c, leave=by_closing) if is_interrupted else by_closing
    assert await stop(robot, ending) == pytest.approx(expected_s, abs=0.05)
    with pytest.raises(zmesh.HandlerFailed, match="did not end in time"):
        await request


@directed
async def test_a_closing_agent_gives_up_its_capability_at_once(mesh):
    desk, controller, robot = await busy_robot(mesh, handler := Handler(3))
    await desk.agent(OTHER, [WORK.name], other := Handler())
    closing = robot.call(by_closing, robot.network)
    await asyncio.sleep(0.5)
    for number in range(4):
        await desk.call(controller.send, WORK, b"%d" % number)
    await closing
    assert (handler.got, other.got) == ([0], [0, 1, 2, 3])


@directed
async def test_a_sender_waits_for_the_replacement_of_a_closing_agent(mesh):
    desk, controller, robot = await busy_robot(mesh, handler := Handler(2))
    traffic = Traffic(desk, partial(controller.send, ROBOT, wait_for_ready=True))
    await stop(robot, by_closing)
    await robot.agent(ROBOT, handler=handler)
    await traffic.end()
    assert handler.begun == [0, *traffic.accepted]


@directed
async def test_a_queue_group_prefers_a_silent_member_to_one_that_is_leaving(mesh):
    desk, controller, robot = await busy_robot(mesh, Handler(10))
    other = await mesh.node("other", voter=False)
    handler = Handler()
    for node in (robot, other):
        await node.call((await node.agent(handler=handler)).join_group, "tasks", queue="workers")
    leaving = robot.leave()
    await asyncio.sleep(0.5)
    with mesh.partition("other"):
        traffic = Traffic(desk, partial(controller.publish, "tasks"))
        await asyncio.sleep(3)
    await traffic.end()
    await leaving
    assert sorted(set(handler.got)) == traffic.accepted


@pytest.mark.parametrize("way", ["close", "close in a task", "leave"])
@directed
async def test_handlers_that_stop_their_own_agent_wait_only_for_the_others(mesh, way):
    robot = await mesh.node("robot")
    returned = []

    async def handle(message):
        if message.payload == b"work":
            await asyncio.sleep(3)
        elif way == "leave":
            await robot.network.leave_network()
        else:
            await (agent.close() if way == "close" else asyncio.gather(agent.close()))
        returned.append(message.payload)

    agent = await robot.agent(ROBOT, handler=handle)
    for payload in (b"work", b"quit", b"quit again"):
        await robot.call(agent.send, ROBOT, payload)
    await mesh.until(lambda: len(returned) == 3, 3.5)
    assert returned == [b"quit again", b"work", b"quit"]


@pytest.mark.parametrize("ending", [normally, by_closing, by_sigterm])
@directed
async def test_later_messages_do_not_begin_unless_they_are_urgent(mesh, ending):
    desk, controller, robot = await busy_robot(mesh, handler := Handler(3))
    sending = desk.call(send_until_refused, partial(controller.send, ROBOT))
    stopping = asyncio.create_task(stop(robot, ending))
    await asyncio.sleep(0.7)
    await desk.call(controller.send, ROBOT, b"9", priority=zmesh.MessagePriority.CRITICAL)
    assert await stopping < 4
    await sending
    await asyncio.sleep(1)
    assert handler.begun == handler.got
    assert handler.got[-1] == 9


@pytest.mark.parametrize("way", ["send", "request", "publish"])
@directed
async def test_the_local_messages_of_a_background_task_are_not_waited_for(mesh, way):
    robot = await mesh.node("robot")
    await robot.call((await robot.agent(ROBOT, handler=Handler(3))).join_group, "rows")
    agent = await robot.agent()
    sending = robot.call(send_until_refused, partial(getattr(agent, way), "rows" if way == "publish" else ROBOT))
    await asyncio.sleep(0.05)
    assert await stop(robot) < 3 + 1.1
    await sending


@pytest.mark.parametrize("way", ["send", "request", "publish"])
@directed
async def test_what_a_waited_for_handler_sends_is_waited_for(mesh, way):
    async def relay(message):
        await asyncio.sleep(2)
        await getattr(sender, way)("rows" if way == "publish" else OTHER, message.payload)

    async def store(message):
        await stored(message)
        await sender.send(4, message.payload)

    desk, _, robot = await busy_robot(mesh, relay, count=3)
    stored = Handler(2)
    await desk.agent(4, handler=(confirmed := Handler()))
    sender = await robot.agent()
    await robot.call((await robot.agent(OTHER, handler=store, concurrency=1)).join_group, "rows")
    await stop(robot)
    assert stored.got == confirmed.got == [0, 1, 2]


@pytest.mark.parametrize("ending", [normally, by_sigterm])
@directed
async def test_a_handler_that_keeps_sending_to_itself_continues_for_five_seconds(mesh, ending):
    async def tick(message):
        await asyncio.sleep(0.1)
        await agent.send(ROBOT, message.payload)

    robot = await mesh.node("robot")
    agent = await robot.agent(ROBOT, handler=tick)
    await robot.call(agent.send, ROBOT, b"")
    assert await stop(robot, ending) == pytest.approx(5, abs=0.3)


@directed
async def test_a_node_that_a_waited_for_handler_asks_can_call_back(mesh):
    async def ask(message):
        if message.from_agent == 1:
            await asyncio.sleep(1)
            answers.append((await sender.request(OTHER, b"")).payload)
        return b"called back"

    async def call_back(_message):
        return (await other.request(ROBOT, b"")).payload

    answers = []
    desk, _, robot = await busy_robot(mesh, ask)
    sender = await robot.agent()
    other = await desk.agent(OTHER, handler=call_back)
    await stop(robot)
    assert answers == [b"called back"]


@pytest.mark.parametrize("ending", [normally, by_closing, by_sigterm])
@pytest.mark.parametrize("takes_s", [1.5, 8])
@directed
async def test_a_waited_for_handler_gets_the_message_that_answers_its_own(mesh, takes_s, ending):
    answer = asyncio.Event()

    async def plan(message):
        if message.from_agent == OTHER:
            answer.set()
            return
        await (await robot.network.register_agent()).send(OTHER, b"task", wait_for_ready=True)
        await answer.wait()

    async def work(_message):
        await asyncio.sleep(takes_s)
        await worker.send(ROBOT, b"result")

    desk, controller, robot = await busy_robot(mesh, lambda message: None if message.payload == b"0" else plan(message))
    worker = await desk.agent(OTHER, handler=work)
    await desk.call(controller.send, ROBOT, b"job")
    await asyncio.sleep(0.2)
    assert await stop(robot, ending) < takes_s + 0.5
    assert answer.is_set()


@pytest.mark.parametrize(("ending", "limit_s"), [(normally, 6.5), (by_sigterm, 7), (by_ctrl_c, 1.5)])
@directed
async def test_possible_answers_begin_only_while_earlier_handlers_run(mesh, ending, limit_s):
    desk, controller, robot = await busy_robot(mesh, handler := Handler(3))
    await robot.call((await robot.agent()).send, 1, b"ready", wait_for_ready=True)
    stopping = asyncio.create_task(stop(robot, ending))
    await asyncio.sleep(0.2)
    sending = desk.call(send_until_refused, partial(controller.send, ROBOT))
    assert await stopping < limit_s
    await sending
    assert handler.begun == ([0] if ending is by_ctrl_c else handler.got)


@pytest.mark.parametrize("delayed_by", ["its own handler", "another agent", "an outage"])
@directed
async def test_a_replacement_gets_the_id_when_the_handlers_have_ended(mesh, delayed_by, caplog):
    takes_s = 3 if delayed_by == "its own handler" else 0
    desk, controller, robot = await busy_robot(mesh, handler := Handler(takes_s))
    await robot.agent(OTHER, handler=Handler(10))
    if delayed_by == "another agent":
        await desk.call(controller.send, OTHER, b"0", wait_for_ready=True)
    leaving = await begin_slow_exit(mesh, robot) if delayed_by == "an outage" else robot.leave()
    await asyncio.sleep(0.1)
    traffic = Traffic(desk, partial(controller.send, ROBOT, wait_for_ready=True))
    await (await mesh.node("new", voter=False)).agent(ROBOT, handler=(replacement := Handler()))
    await mesh.until(lambda: replacement.got, 4)
    assert handler.got == [0]
    assert takes_s or not leaving.done()
    await traffic.end()
    assert replacement.got == traffic.accepted
    assert not [warning for warning in warnings(caplog) if "duplicate" in warning]


@pytest.mark.parametrize("ending", [normally, by_closing])
@directed
async def test_the_last_messages_of_an_agent_arrive_although_a_replacement_has_its_id(mesh, ending):
    desk = await mesh.node("desk")
    robot = await mesh.node("robot", voter=False)
    await desk.agent(1, handler=(handler := Handler()))
    agent = await robot.agent(ROBOT)
    await robot.call(agent.request, 1, b"0", wait_for_ready=True)
    await (await mesh.node("new", voter=False)).agent(ROBOT)
    await asyncio.sleep(1)
    with mesh.rules(Rule(("robot",), ("desk",), cut=True)):
        await robot.call(agent.send, 1, b"1")
        stopping = asyncio.create_task(stop(robot, ending))
        await mesh.until(lambda: desk.network.registry.agent(ROBOT).node_id == "new", 3)
    await stopping
    await mesh.until(lambda: handler.got == [0, 1], 5)


@pytest.mark.parametrize("ending", [normally, by_closing])
@directed
async def test_last_messages_outlast_an_outage_in_which_their_sender_was_replaced(mesh, ending):
    desk = await mesh.node("desk")
    await desk.agent(1, handler=(handler := Handler()))
    await (await mesh.node("crashed", voter=False)).agent(ROBOT)
    robot = await mesh.node("robot", voter=False)
    agent = await robot.agent(ROBOT)
    await asyncio.sleep(1)
    mesh.kill("crashed")
    await robot.call(agent.request, 1, b"0", wait_for_ready=True)
    new = await mesh.node("new", voter=False)
    with mesh.partition("robot"):
        await robot.call(agent.send, 1, b"1")
        stopping = asyncio.create_task(stop(robot, ending))
        await new.agent(ROBOT)
        await asyncio.sleep(8)
    await stopping
    await mesh.until(lambda: handler.got == [0, 1], 10)
