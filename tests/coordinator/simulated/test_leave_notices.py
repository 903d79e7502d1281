"""A leaving node first stops getting work, and handles what was already on its way."""

import asyncio
import logging
from contextlib import suppress
from functools import partial

import pytest

import zmesh
from tests.support.directed import directed
from tests.support.real_meshes import node_of
from tests.support.stops import ENDINGS, as_zmesh_node, by_ctrl_c, normally, stop
from zmesh import AgentMessage, Capability
from zmesh.base.process.loop import Termination
from zmesh.testing import Rule
from zmesh.tools.node_events import level_of

ROBOT = 2
WORK = Capability("work")


class Handler:
    def __init__(self, takes_s=0.0):
        self.takes_s = takes_s
        self.begun = []
        self.got = []

    async def __call__(self, message):
        self.begun.append(int(message.payload[-8:]))
        if self.takes_s:
            await asyncio.sleep(self.takes_s)
        self.got.append(int(message.payload[-8:]))


class Traffic:
    """Calls ``send`` with numbered payloads, 100 times per second."""

    def __init__(self, node, send, size=8):
        self.accepted = []
        self._is_on = True
        self._done = node.call(self._run, send, size)

    async def _run(self, send, size):
        while self._is_on:
            await send(b"%*d" % (size, len(self.accepted)))
            self.accepted.append(len(self.accepted))
            await asyncio.sleep(0.01)

    async def end(self):
        await asyncio.sleep(1)
        self._is_on = False
        await self._done
        await asyncio.sleep(1)


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def delay_member_events(program, delay_s, monkeypatch):
    node = node_of(program.network)
    notify_later = partial(node.plane.runtime.loop.call_later, delay_s, node.member_events.notify)
    monkeypatch.setattr(node.member_events, "notify", notify_later)


async def begin_slow_exit(mesh, node):
    """Let a node leave with a message for a machine that is off, which takes 15 s. Returns the future of the exit."""
    absent = await mesh.node("absent")
    await absent.agent(9)
    await node.call(node.network.registry.wait_for_agent, 9)
    sender = await node.agent()
    await node.call(sender.send, 9, b"first")
    await asyncio.sleep(1)
    mesh.power_off("absent")
    await node.call(sender.send, 9, b"last")
    return node.leave()


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("takes_s", [0, 0.3])
@pytest.mark.parametrize("is_third_offline", [False, True])
@pytest.mark.parametrize("method", ["send", "send_message"])
@directed
async def test_a_restart_loses_no_message_that_waits_for_a_ready_agent(
    mesh, method, is_third_offline, takes_s, ending, caplog
):
    desk = await mesh.node("desk")
    robot = await mesh.node("robot")
    await mesh.node("laptop")
    handler = Handler(takes_s)
    await robot.agent(ROBOT, handler=handler)
    controller = await desk.agent(1)

    def send(payload):
        if method == "send":
            return controller.send(ROBOT, payload, wait_for_ready=True)
        return desk.network.send_message(AgentMessage(1, ROBOT, payload), wait_for_ready=True)

    traffic = Traffic(desk, send)
    for _ in range(2):
        await asyncio.sleep(1)
        await robot.call(robot.network.state.key("pose").put, b"dock")
        if is_third_offline:
            mesh.power_off("laptop")
        await stop(robot, ending)
        await robot.start()
        await robot.agent(ROBOT, handler=handler)
    await traffic.end()
    assert handler.got == traffic.accepted
    assert [warning for warning in warnings(caplog) if warning.startswith("lost ")] == []


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("takes_s", [0, 0.3])
@pytest.mark.parametrize("way", ["send", "request", "named machine", "queue group"])
@directed
async def test_other_workers_get_the_share_of_one_that_leaves(mesh, way, takes_s, ending, caplog):
    desk = await mesh.node("desk")
    workers = [await mesh.node("shop/1"), await mesh.node("shop/2")]
    handlers = [Handler(takes_s), Handler(takes_s)]
    for worker, handler in zip(workers, handlers, strict=True):
        agent = await worker.agent(capabilities=[WORK.name], handler=handler)
        await worker.call(agent.join_group, "tasks", queue="workers")
    await asyncio.sleep(1)
    planner = await desk.agent()
    send = {
        "send": partial(planner.send, WORK),
        "request": partial(planner.request, WORK),
        "named machine": partial(planner.send, Capability(WORK.name, node="shop")),
        "queue group": partial(planner.publish, "tasks"),
    }[way]

    traffic = Traffic(desk, send)
    await asyncio.sleep(1)
    await stop(workers[0], ending)
    await traffic.end()
    assert handlers[0].got
    assert sorted(handlers[0].got + handlers[1].got) == traffic.accepted
    assert handlers[0].begun == handlers[0].got
    assert warnings(caplog) == []
    assert not node_of(desk.network).plane.runtime.statistics.queued_moved


@pytest.mark.parametrize("size", [20_000, 300_000])
@directed
async def test_the_answer_follows_the_messages_that_wait_for_a_slow_link(mesh, size):
    desk = await mesh.node("desk")
    robot = await mesh.node("robot")
    handler = Handler()
    await robot.agent(ROBOT, handler=handler)
    controller = await desk.agent()
    with mesh.rules(Rule(bytes_per_s=size * 12)):
        traffic = Traffic(desk, partial(controller.send, ROBOT, wait_for_ready=True), size)
        await asyncio.sleep(5)
        await stop(robot)
    await robot.start()
    await robot.agent(ROBOT, handler=handler)
    await traffic.end()
    assert handler.got == traffic.accepted


@directed
async def test_a_task_that_waits_for_a_slow_link_is_handled_by_the_worker_that_it_chose(mesh):
    desk = await mesh.node("desk")
    worker = await mesh.node("worker", voter=False)
    await worker.agent(capabilities=[WORK.name], handler=(handler := Handler()))
    planner = await desk.agent()
    await desk.call(planner.send, WORK, b"0", wait_for_ready=True)
    await asyncio.sleep(1)
    with mesh.rules(Rule(bytes_per_s=20_000_000)):
        sending = desk.call(planner.send, WORK, b"%4000000d" % 1)
        await asyncio.sleep(0.02)
        assert not sending.done()
        await stop(worker)
    assert handler.got == [0, 1]


@directed
async def test_wait_for_ready_does_not_choose_the_last_agent_while_it_leaves(mesh):
    desk = await mesh.node("desk")
    worker = await mesh.node("worker")
    await worker.agent(capabilities=[WORK.name], handler=(handler := Handler(0.3)))
    planner = await desk.agent()
    traffic = Traffic(desk, partial(planner.send, WORK, wait_for_ready=True))
    await asyncio.sleep(1)
    stopping = asyncio.create_task(stop(worker))
    await asyncio.sleep(0.02)
    # A plain send still chooses the leaving agent, and so caches it as a candidate.
    await desk.call(planner.send, WORK, b"-1")
    late = desk.call(planner.send, WORK, b"-2", wait_for_ready=True)
    await stopping
    await worker.start()
    await worker.agent(capabilities=[WORK.name], handler=handler)
    await late
    await traffic.end()
    assert sorted(handler.got) == [-2, *traffic.accepted]


@directed
async def test_a_peer_that_joins_during_the_stop_gets_a_notice(mesh):
    await mesh.node("desk")
    robot = await mesh.node("robot")
    await robot.agent(ROBOT, handler=Handler())
    await begin_slow_exit(mesh, robot)
    script = await mesh.node("script")
    await asyncio.sleep(4)
    assert "robot" in node_of(script.network).registry.table.leave_notices


@pytest.mark.parametrize("size", [8, 200_000])
@pytest.mark.parametrize("away_s", [2, 0.6])
@pytest.mark.parametrize("after_s", [0.001, 0.02])
@directed
async def test_a_sender_that_got_no_notice_keeps_only_what_waits_for_ready(mesh, after_s, away_s, size):
    desk = await mesh.node("desk", idle_link_s=1)
    robot = await mesh.node("robot", voter=False, idle_link_s=1)
    await robot.agent(ROBOT, handler=(handler := Handler()))
    controller = await desk.agent()
    await asyncio.sleep(10)
    await stop(robot)
    mesh.kill("robot")
    await asyncio.sleep(after_s)
    assert not node_of(desk.network).registry.table.leave_notices
    sends = asyncio.gather(
        *(desk.call(controller.send, ROBOT, b"%*d" % (size, n), wait_for_ready=n % 3 > 0) for n in range(5)),
        return_exceptions=True,
    )
    await asyncio.sleep(away_s)
    await robot.start()
    await robot.agent(ROBOT, handler=handler)
    await sends
    await asyncio.sleep(3)
    assert sorted(handler.got) == [1, 2, 4]


async def stop_unnoticed(mesh, worker_count=2):
    """Stop the first worker, to which the planner has never connected. Returns before the planner learns of that."""
    await mesh.node("hub")
    workers = [await mesh.node(f"worker{index}", voter=False) for index in range(worker_count)]
    handlers = [Handler() for _ in workers]
    for index, (worker, handler) in enumerate(zip(workers, handlers, strict=True)):
        await worker.agent(ROBOT + index, [WORK.name], handler)
    desk = await mesh.node("desk", client=True)
    planner = await desk.agent()
    await asyncio.sleep(3)
    await stop(workers[0])
    assert ROBOT in [agent.agent_id for agent in desk.network.registry.agents(WORK.name)]
    return desk, planner, workers, handlers


async def read_stream(agent, to, payload, **options):
    return [item async for item in agent.stream(to, payload, **options)]


@pytest.mark.parametrize("size", [8, 200_000, 3_000_000])
@pytest.mark.parametrize("way", ["send", "request", "stream"])
@directed
async def test_what_was_never_sent_to_a_worker_that_has_left_goes_to_another(mesh, way, size, caplog):
    desk, planner, _, handlers = await stop_unnoticed(mesh)
    send = {"send": planner.send, "request": planner.request, "stream": partial(read_stream, planner)}[way]
    results = await asyncio.gather(*(desk.call(send, WORK, b"%*d" % (size, number)) for number in range(6)))
    if way == "send":
        await asyncio.gather(*(desk.call(receipt.handled) for receipt in results))
    await asyncio.sleep(2)
    assert sorted(handlers[1].got) == list(range(6))
    assert warnings(caplog) == []


@pytest.mark.parametrize("size", [8, 3_000_000])
@pytest.mark.parametrize("to", [ROBOT, WORK], ids=["id", "capability"])
@pytest.mark.parametrize("way", ["request", "stream"])
@directed
async def test_an_unsent_request_that_no_other_worker_takes_raises_peer_lost(mesh, way, to, size):
    desk, planner, _, _ = await stop_unnoticed(mesh, worker_count=1)
    send = {"request": planner.request, "stream": partial(read_stream, planner)}[way]
    with pytest.raises(zmesh.PeerLost, match="left before the request was sent"):
        await desk.call(send, to, b"%*d" % (size, 1))


@directed
async def test_a_node_that_has_left_accepts_no_connection_while_its_process_ends(mesh, monkeypatch):
    desk, planner, _, handlers = await stop_unnoticed(mesh)
    delay_member_events(desk, 0.4, monkeypatch)
    await asyncio.gather(*(desk.call(planner.request, WORK, b"%d" % number) for number in range(2)))
    assert sorted(handlers[1].got) == [0, 1]


@directed
async def test_a_sender_that_ends_at_once_delivers_to_the_worker_that_stays(mesh):
    desk, planner, _, handlers = await stop_unnoticed(mesh)
    await asyncio.gather(*(desk.call(planner.send, WORK, b"%d" % number) for number in range(6)))
    await stop(desk)
    assert sorted(handlers[1].got) == list(range(6))


@pytest.mark.parametrize("away_s", [0.1, 0.3, 2])
@pytest.mark.parametrize("worker_count", [1, 2])
@directed
async def test_the_next_process_gets_only_the_unsent_requests_that_wait_for_ready(mesh, worker_count, away_s):
    desk, planner, workers, handlers = await stop_unnoticed(mesh, worker_count)
    sends = [desk.call(planner.send, WORK, b"%d" % number) for number in range(2)]
    plain = desk.call(planner.request, ROBOT, b"2")
    waiting = desk.call(planner.request, ROBOT, b"3", wait_for_ready=True)
    await asyncio.sleep(away_s)
    await workers[0].start()
    await workers[0].agent(ROBOT, [WORK.name], handlers[0])
    await asyncio.gather(*sends, waiting)
    with pytest.raises(zmesh.PeerLost, match="left before the request was sent"):
        await plain
    await asyncio.sleep(2)
    assert handlers[0].got == [3]
    assert sorted(number for handler in handlers[1:] for number in handler.got) == [0, 1] * (worker_count - 1)


@pytest.mark.parametrize("does_successor_ask", [False, True])
@directed
async def test_what_went_to_another_worker_does_not_reach_a_quick_successor_too(mesh, does_successor_ask, monkeypatch):
    desk, planner, workers, handlers = await stop_unnoticed(mesh)
    await desk.agent(1, handler=Handler())
    sends = [desk.call(planner.send, WORK, b"%d" % number) for number in range(2)]
    await mesh.until(lambda: desk.network.registry.agent(ROBOT) is None, 1)
    # The planner's node learns of the new process only after it could have connected to it.
    delay_member_events(desk, 0.4, monkeypatch)
    await workers[0].start()
    successor = await workers[0].agent(ROBOT, [WORK.name], handlers[0])
    if does_successor_ask:
        await workers[0].call(successor.request, 1, b"9")
    await asyncio.gather(*sends, asyncio.sleep(2))
    assert handlers[0].got == []
    assert sorted(handlers[1].got) == [0, 1]


@directed
async def test_no_message_is_repeated_if_a_successor_is_heard_before_the_departure(mesh, monkeypatch):
    desk, planner, workers, handlers = await stop_unnoticed(mesh)
    member_events = node_of(desk.network).member_events
    notices = []

    async def send_and_learn_of_restart(_message):
        for number in range(2):
            await planner.send(WORK, b"%d" % number)
        monkeypatch.undo()
        for notice in notices:
            member_events.notify(notice)

    monkeypatch.setattr(member_events, "notify", notices.append)
    await desk.agent(1, handler=send_and_learn_of_restart)
    await workers[0].start()
    successor = await workers[0].agent(ROBOT, [WORK.name], handlers[0])
    await workers[0].call(successor.send, 1, b"")
    await asyncio.sleep(2)
    assert sorted(handlers[0].got + handlers[1].got) == [0, 1]


@directed
async def test_unsent_messages_with_routing_keys_go_to_another_worker_too(mesh):
    desk, planner, _, handlers = await stop_unnoticed(mesh)
    for number in range(20):
        await desk.call(planner.send, Capability(WORK.name, zmesh.Choice.RENDEZVOUS, key=str(number)), b"%d" % number)
    await asyncio.sleep(2)
    assert sorted(handlers[1].got) == list(range(20))


@directed
async def test_a_reassigned_message_does_not_wait_for_the_next_process_of_its_new_agent(mesh):
    desk, planner, workers, handlers = await stop_unnoticed(mesh)
    # The second worker's link has no room, so the messages of the first must wait.
    with mesh.rules(Rule(("desk",), ("worker1",), bytes_per_s=10_000)):
        for number in range(4):
            await desk.call(planner.send, WORK, b"%d" % number)
        filling = desk.call(planner.send, ROBOT + 1, b"%3000000d" % 9)
        await asyncio.sleep(1)
        await stop(workers[1])
    await asyncio.sleep(2)
    await workers[1].start()
    await workers[1].agent(ROBOT + 1, [WORK.name], successor := Handler())
    await asyncio.gather(filling, asyncio.sleep(2), return_exceptions=True)
    assert len(handlers[1].got) < 4
    assert successor.got == []


@directed
async def test_a_stream_resumes_although_the_next_worker_has_left_unnoticed(mesh):
    desk = await mesh.node("desk", idle_link_s=1)
    first, second, third = [await mesh.node(f"worker{index}", voter=False, idle_link_s=1) for index in range(3)]

    @zmesh.resumable
    async def count(message):
        for number in range(message.offset, 8):
            yield b"%d" % number
            await asyncio.sleep(1)

    await first.agent(ROBOT, [WORK.name], count)
    await asyncio.sleep(1)
    planner = await desk.agent()
    reading = desk.call(read_stream, planner, WORK, b"", resume=True)
    await asyncio.sleep(0.5)
    await second.agent(ROBOT + 1, [WORK.name], count)
    await asyncio.sleep(4)
    # The stream's request to the second worker finds no connection.
    with mesh.rules(Rule(("desk",), ("worker1",), cut=True)):
        await stop(first)
        await asyncio.sleep(0.6)
        await stop(second)
    await asyncio.sleep(1)
    await third.agent(ROBOT + 2, [WORK.name], count)
    assert await reading == [b"%d" % number for number in range(8)]


@directed
async def test_a_request_that_a_leaving_worker_may_have_begun_goes_to_no_other(mesh):
    desk = await mesh.node("desk")
    workers = [await mesh.node("worker0", voter=False), await mesh.node("worker1", voter=False)]
    handlers = [Handler(60), Handler()]
    await workers[0].agent(ROBOT, [WORK.name], handlers[0])
    request = desk.call((await desk.agent()).request, WORK, b"1", wait_for_ready=True)
    await mesh.until(lambda: handlers[0].begun, 5)
    await workers[1].agent(ROBOT + 1, [WORK.name], handlers[1])
    await stop(workers[0])
    with pytest.raises(zmesh.PeerLost):
        await request
    assert handlers[1].begun == []


@directed
async def test_a_plain_send_to_a_leaving_node_never_reaches_its_next_process(mesh):
    desk = await mesh.node("desk")
    robot = await mesh.node("robot")
    handler = Handler()
    await robot.agent(ROBOT, handler=handler)
    controller = await desk.agent()
    leaving = await begin_slow_exit(mesh, robot)
    await asyncio.sleep(2)
    await desk.call(controller.send, ROBOT, b"1")
    waiting = desk.call(controller.send, ROBOT, b"2", wait_for_ready=True)
    await leaving
    await robot.start()
    await robot.agent(ROBOT, handler=handler)
    await waiting
    await asyncio.sleep(1)
    assert handler.got == [2]


@pytest.mark.parametrize("to", [ROBOT, WORK, Capability(WORK.name, node="robot")])
@pytest.mark.parametrize("sender", ["was there", "has just joined"])
@directed
async def test_wait_for_ready_names_the_leaving_node(mesh, sender, to):
    desk = await mesh.node("desk")
    robot = await mesh.node("robot")
    await robot.agent(ROBOT, [WORK.name], Handler())
    await begin_slow_exit(mesh, robot)
    await asyncio.sleep(4)
    if sender == "has just joined":
        desk = await mesh.node("script")
        assert node_of(desk.network).registry.table.nodes["robot"].record.is_leaving
    controller = await desk.agent()
    with pytest.raises(zmesh.RequestTimeout, match=r"node robot(, which)? is (leaving the mesh|in maintenance)"):
        await desk.call(controller.send, to, b"1", wait_for_ready=True, ttl_ms=500)


@directed
async def test_a_quick_exit_changes_no_record(mesh):
    await mesh.node("desk")
    worker = await mesh.node("worker", voter=False)
    await worker.agent(ROBOT, [WORK.name], Handler(0.05))
    await asyncio.sleep(1)
    own_record = node_of(worker.network).own_record
    await worker.call((await worker.agent()).send, ROBOT, b"1")
    await asyncio.sleep(0.001)
    assert await stop(worker) < 0.1
    assert not own_record.current.is_leaving


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("takes_s", [0.01, 0.3])
@directed
async def test_a_backlog_is_not_worked_off(mesh, takes_s, ending, caplog):
    desk = await mesh.node("desk")
    robot = await mesh.node("robot", voter=False)
    handler = Handler(takes_s)
    await robot.agent(ROBOT, handler=handler, concurrency=1)
    controller = await desk.agent()
    for number in range(200):
        await desk.call(controller.send, ROBOT, b"%d" % number, wait_for_ready=True)
    await asyncio.sleep(0.505)
    begun = list(handler.begun)
    await stop(robot, ending)
    assert handler.got == begun
    assert "(agent_closed)" in caplog.text


@pytest.mark.parametrize(("blocks_s", "most"), [(0.2, 3), (0.02, 12)])
@directed
async def test_ctrl_c_does_not_work_off_the_backlog_of_a_handler_that_blocks(mesh, blocks_s, most):
    desk = await mesh.node("desk")
    robot = await mesh.node("robot")
    moves = []

    def move(message):
        moves.append(message.payload)
        robot.host.spend(blocks_s)

    @zmesh.function(durable=True)
    async def patrol(context: zmesh.Context) -> None:
        await context.step(asyncio.sleep, 60)

    await robot.agent(ROBOT, handler=move)
    # The job's step delays the later phases of the stop.
    await robot.call(robot.network.serve, patrol)
    await robot.call(robot.network.remote(patrol).spawn)
    await asyncio.sleep(1)
    controller = await desk.agent()
    sending = Traffic(desk, partial(controller.send, ROBOT))
    await asyncio.sleep(0.3)
    robot.host.call(lambda _now: moves.clear())
    await stop(robot, by_ctrl_c)
    assert len(moves) <= most
    await asyncio.gather(sending.end(), return_exceptions=True)


@pytest.mark.parametrize("away_s", [0.05, 0.2])
@directed
async def test_the_end_of_a_process_does_not_end_the_session_of_its_successor(mesh, away_s, monkeypatch):
    await mesh.node("hub")
    server = await mesh.node("server")
    await server.agent(ROBOT, handler=(handler := Handler(1)))
    script = await mesh.node("script", voter=False)
    await script.call((await script.agent()).request, ROBOT, b"1", wait_for_ready=True)
    await stop(script)
    await asyncio.sleep(away_s)
    # The server learns of the new process only after that has sent its request.
    delay_member_events(server, 0.8, monkeypatch)
    await script.start()
    await script.call((await script.agent()).request, ROBOT, b"2", wait_for_ready=True)
    assert handler.got == [1, 2]


@pytest.mark.parametrize("ending", [normally, by_ctrl_c])
@pytest.mark.parametrize("method", ["send", "send_message"])
@directed
async def test_a_sender_that_waits_for_a_full_mailbox_continues_with_the_next_process(mesh, method, ending):
    desk = await mesh.node("desk")
    robot = await mesh.node("robot")
    await robot.agent(ROBOT, handler=Handler(60), concurrency=1, mailbox_limit=1)
    controller = await desk.agent(1)

    def send(payload):
        if method == "send":
            return controller.send(ROBOT, payload, wait_for_ready=True)
        return desk.network.send_message(AgentMessage(1, ROBOT, payload), wait_for_ready=True)

    traffic = Traffic(desk, send)
    await asyncio.sleep(2)
    blocked = len(traffic.accepted)
    await stop(robot, ending)
    await robot.start()
    await robot.agent(ROBOT, handler=(handler := Handler()))
    await traffic.end()
    assert handler.got == traffic.accepted[blocked:]


@pytest.mark.parametrize(
    ("ending", "expected_s"), [(normally, 20), (by_ctrl_c, 1), (partial(as_zmesh_node, is_hurried=True), 0)]
)
@directed
async def test_a_running_handler_gets_the_grace_period_but_one_second_after_ctrl_c(mesh, ending, expected_s):
    robot = await mesh.node("robot")
    agent = await robot.agent(ROBOT, handler=Handler(60))
    await robot.call(agent.send, ROBOT, b"1")
    await asyncio.sleep(0.1)
    assert await stop(robot, ending) == pytest.approx(expected_s, abs=0.05)


@directed
async def test_the_handler_of_a_durable_message_is_not_waited_for(mesh):
    robot = await mesh.node("robot")
    agent = await robot.agent(ROBOT, handler=(handler := Handler(60)))
    await robot.call(agent.send, ROBOT, b"1", durable=True)
    await mesh.until(lambda: handler.begun, 1)
    assert await stop(robot) < 0.1


@pytest.mark.parametrize("takes_s", [0.2, 0.9, 60])
@directed
async def test_steady_traffic_through_the_grace_period_loses_only_what_is_overdue(mesh, takes_s, caplog):
    desk = await mesh.node("desk")
    robot = await mesh.node("robot", grace_period_s=3)
    await robot.agent(ROBOT, handler=(handler := Handler(takes_s)), concurrency=1000)
    traffic = Traffic(desk, partial((await desk.agent()).send, ROBOT, wait_for_ready=True))
    await asyncio.sleep(1)
    await robot.call(node_of(robot.network).finish_running_work)
    took_s = await stop(robot, as_zmesh_node)
    await robot.start()
    await robot.agent(ROBOT, handler=handler)
    await traffic.end()
    if takes_s < 1:
        assert handler.got == traffic.accepted
        assert warnings(caplog) == []
    else:
        assert took_s < 0.5
        assert "the grace period of 3 s has ended" in caplog.text


@pytest.mark.parametrize(("ending", "expected_s"), [(normally, 0.5), (by_ctrl_c, 0.1)])
@directed
async def test_a_peer_that_does_not_answer_delays_the_exit_only_briefly(mesh, ending, expected_s):
    desk = await mesh.node("desk")
    robot = await mesh.node("robot", client=True)
    await robot.agent(ROBOT, handler=Handler())
    await desk.call((await desk.agent()).request, ROBOT, b"1", wait_for_ready=True)
    await asyncio.sleep(1)
    with mesh.paused("desk"):
        assert await stop(robot, ending) == pytest.approx(expected_s, abs=0.05)


@pytest.mark.parametrize("ending", ENDINGS)
@directed
async def test_a_subscriber_does_not_report_the_events_that_follow_its_end(mesh, ending, caplog):
    sensor = await mesh.node("sensor")
    script = await mesh.node("script")
    handler = Handler(0.2)
    await script.call((await script.agent(handler=handler)).join_group, "celsius")
    traffic = Traffic(sensor, partial((await sensor.agent()).publish, "celsius"))
    await asyncio.sleep(1)
    await stop(script, ending)
    await traffic.end()
    assert handler.begun == handler.got
    assert warnings(caplog) == []


@directed
async def test_a_subscriber_reports_the_backlog_that_it_had_at_its_end(mesh, caplog):
    sensor = await mesh.node("sensor")
    script = await mesh.node("script")
    await script.call((await script.agent(handler=Handler(0.2), concurrency=1)).join_group, "celsius")
    traffic = Traffic(sensor, partial((await sensor.agent()).publish, "celsius"))
    await asyncio.sleep(1)
    await stop(script)
    await traffic.end()
    assert "(agent_closed)" in caplog.text


@pytest.mark.parametrize("reader", ["main", "cancelled task", "running task", "busy task", "handler"])
@directed
async def test_after_sigterm_a_sender_waits_for_the_next_process_of_any_reader(mesh, reader):
    desk = await mesh.node("desk")
    robot = await mesh.node("robot")
    controller = await desk.agent(1)
    handler = Handler(0.005 if reader == "busy task" else 0)
    agent = await robot.agent(ROBOT, handler=handler if reader == "handler" else None)

    async def read():
        async for message in agent:
            await handler(message)

    async def main():
        termination = Termination()
        termination.install()
        asyncio.get_running_loop().call_later(1.0023, termination.on_signal, asyncio.current_task())
        task = asyncio.create_task(read()) if reader.endswith("task") else None
        with suppress(asyncio.CancelledError):
            await (read() if reader == "main" else asyncio.sleep(100))
        if reader == "cancelled task":
            task.cancel()
            await asyncio.wait([task])
        await robot.network.leave_network()

    traffic = Traffic(desk, partial(controller.send, ROBOT, wait_for_ready=True))
    await robot.call(main)
    await stop(robot)
    await robot.start()
    await robot.agent(ROBOT, handler=handler)
    await traffic.end()
    assert len(traffic.accepted) - len(handler.got) <= 1


@pytest.mark.parametrize(("fault", "first_level"), [("kill", logging.INFO), ("power_off", logging.WARNING)])
@directed
async def test_zmesh_node_warns_of_a_closed_port_only_once_the_node_has_failed_to_say_goodbye(mesh, fault, first_level):
    desk = await mesh.node("desk")
    await mesh.node("robot")
    await mesh.node("laptop")

    async def levels():
        found = []
        async for event in desk.network.registry.watch():
            if event.kind in (zmesh.RegistryEventKind.NODE_SUSPECTED, zmesh.RegistryEventKind.NODE_DIED):
                found.append(level_of(event, shows_agents=False))
            if event.kind is zmesh.RegistryEventKind.NODE_DIED:
                return found
        return found

    watching = desk.call(levels)
    await asyncio.sleep(2)
    getattr(mesh, fault)("robot")
    assert await watching == [first_level, logging.WARNING]
