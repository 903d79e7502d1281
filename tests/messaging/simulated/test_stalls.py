"""A full mailbox that is not read while a sender waits for it is reported on both nodes."""

import asyncio
import contextlib

import pytest

from tests.support.directed import directed
from zmesh import Capability, MessagePriority, Overflow
from zmesh.messaging.mailboxes.full_mailboxes import FullMailboxes

PLANNER = 1
WORKER = 2
PICTURE = bytes(50_000)
VIDEO = bytes(1_000_000)


def stalls(node):
    return {problem.source: problem.reason for problem in node.network.problems() if problem.kind == "handlers_stuck"}


async def two_agents(mesh, **options):
    desk = await mesh.node("desk")
    lamp = await mesh.node("lamp")
    planner = await desk.agent(PLANNER)
    worker = await lamp.agent(WORKER, ["sharpen"], **options)
    await desk.call(desk.network.registry.wait_for_agent, WORKER)
    return desk, lamp, planner, worker


async def send_many(agent, to, count=400, payload=PICTURE, **options):
    for _ in range(count):
        await agent.send(to, payload, **options)


async def read_many(agent, count=400):
    for _ in range(count):
        await anext(agent)


async def echo(agent):
    async for task in agent:
        await agent.send(task.from_agent, task.payload)


@directed
async def test_a_node_looks_for_stalls_only_while_a_mailbox_is_full(mesh, monkeypatch):
    checks = []
    awaited = FullMailboxes.awaited
    monkeypatch.setattr(FullMailboxes, "awaited", lambda self: checks.append(self) or awaited(self))
    desk, lamp, planner, worker = await two_agents(mesh)
    await asyncio.sleep(10)
    assert not checks

    sending = desk.call(send_many, planner, WORKER)
    await mesh.until(lambda: checks, 5)
    await asyncio.gather(sending, lamp.call(read_many, worker))
    await asyncio.sleep(10)
    checks.clear()
    await asyncio.sleep(10)
    assert not checks


@directed
async def test_a_planner_that_sends_too_much_before_it_reads_is_reported_and_the_remedy_finishes_it(mesh):
    desk, lamp, planner, worker = await two_agents(mesh)
    lamp.call(echo, worker)
    count = 160
    sending = desk.call(send_many, planner, WORKER, count, VIDEO)
    await asyncio.sleep(9.5)
    assert stalls(desk) == stalls(lamp) == {}

    await mesh.until(lambda: len(stalls(desk)) == len(stalls(lamp)) == 2, 7)
    cause = "the mailbox of agent 1 is full, and has been unread for 10 s while a sender waits"
    remedy = "read from the agent in one task and send from another (asyncio.gather)"
    assert f"{cause}: {remedy}" in desk.incidents("handlers_stuck")
    assert f"sending to agent 1 on node desk is stalled, because {cause}: {remedy}" in lamp.incidents("handlers_stuck")

    await asyncio.gather(sending, desk.call(read_many, planner, count))
    await mesh.until(lambda: not stalls(desk) and not stalls(lamp), 7)


@pytest.mark.parametrize(
    ("to", "priority"),
    [
        (WORKER, MessagePriority.LOW),
        (WORKER, MessagePriority.CRITICAL),
        (Capability("sharpen"), MessagePriority.NORMAL),
    ],
)
@directed
async def test_each_kind_of_send_reports_its_stall_once(mesh, to, priority):
    desk, lamp, planner, _ = await two_agents(mesh)
    desk.call(send_many, planner, to, priority=priority)
    await asyncio.sleep(40)
    assert list(stalls(desk)) == ["agent 2 on node lamp"]
    assert list(stalls(lamp)) == ["the mailbox of agent 2"]
    assert len(desk.incidents("handlers_stuck")) == len(lamp.incidents("handlers_stuck")) == 1


@directed
async def test_a_loop_that_feeds_itself_is_reported_once(mesh):
    desk = await mesh.node("desk")
    agent = await desk.agent(PLANNER)
    desk.call(send_many, agent, PLANNER, 80, VIDEO)
    await asyncio.sleep(14)
    assert list(stalls(desk)) == ["the mailbox of agent 1"]


@pytest.mark.parametrize("is_remedied", [False, True])
@directed
async def test_two_handlers_that_wait_for_each_other_are_reported(mesh, is_remedied):
    nodes = {PLANNER: await mesh.node("desk"), WORKER: await mesh.node("lamp")}
    agents = {}
    tasks = []

    async def answer_with_many(message):
        if message.payload == b"begin":
            sending = send_many(agents[message.to_agent], PLANNER + WORKER - message.to_agent, 80, VIDEO)
            if is_remedied:
                tasks.append(asyncio.create_task(sending))
            else:
                await sending

    for agent_id, node in nodes.items():
        agents[agent_id] = await node.agent(agent_id, handler=answer_with_many, concurrency=1)
    await asyncio.sleep(1)
    for agent_id, node in nodes.items():
        node.call(agents[agent_id].send, agent_id, b"begin")
    await asyncio.sleep(14)
    assert [task.done() for task in tasks] == [True, True] * is_remedied
    for node in nodes.values():
        assert ["asyncio.create_task" in reason for reason in stalls(node).values()] == [True, True] * (not is_remedied)


@directed
async def test_a_loop_over_a_queue_group_that_does_not_read_is_reported(mesh):
    desk, lamp, planner, worker = await two_agents(mesh)
    await lamp.call(worker.join_group, "pictures", queue="workers")
    await asyncio.sleep(1)

    async def publish_many():
        for _ in range(400):
            await planner.publish("pictures", PICTURE)

    desk.call(publish_many)
    await asyncio.sleep(14)
    assert list(stalls(desk)) == ["agent 2 on node lamp"]
    assert list(stalls(lamp)) == ["the mailbox of agent 2"]


@directed
async def test_a_full_mailbox_is_not_reported_while_no_sender_waits(mesh):
    desk, lamp, planner, _ = await two_agents(mesh)
    await desk.call(send_many, planner, WORKER, 30)
    await asyncio.sleep(30)
    assert desk.incidents("handlers_stuck") == lamp.incidents("handlers_stuck") == []

    desk.call(planner.send, WORKER, PICTURE)
    await mesh.until(lambda: stalls(desk) and stalls(lamp), 13)


@pytest.mark.parametrize(
    ("pauses_s", "reports"), [([1] * 30, 0), ([1, 1, 9, 9], 0), ([13] * 4, 1), ([13, 22], 1), ([13, 30], 2)]
)
@directed
async def test_a_reader_that_has_continued_gets_twice_its_pause(mesh, pauses_s, reports):
    desk, lamp, planner, worker = await two_agents(mesh)
    desk.call(send_many, planner, WORKER, 4000, bytes(5000))
    for pause_s in pauses_s:
        await asyncio.sleep(pause_s)
        await lamp.call(anext, worker)
    assert len(desk.incidents("handlers_stuck")) == len(lamp.incidents("handlers_stuck")) == reports


@directed
async def test_urgent_messages_that_still_arrive_do_not_hide_a_stall(mesh):
    desk, lamp, planner, _ = await two_agents(mesh)
    desk.call(send_many, planner, WORKER)
    for _ in range(13):
        await asyncio.sleep(1)
        await desk.call(planner.send, WORKER, b"stop", priority=MessagePriority.CRITICAL)
    assert len(stalls(desk)) == len(stalls(lamp)) == 1


@directed
async def test_a_sender_with_a_timeout_keeps_one_report_open(mesh):
    desk, lamp, planner, _ = await two_agents(mesh)

    async def send_now_and_then():
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(send_many(planner, WORKER), 13)
            await asyncio.sleep(8)

    desk.call(send_now_and_then)
    await asyncio.sleep(50)
    assert len(desk.incidents("handlers_stuck")) == len(lamp.incidents("handlers_stuck")) == 1


@pytest.mark.parametrize("leaving", ["sender", "receiver"])
@directed
async def test_the_report_ends_when_the_other_node_leaves(mesh, leaving):
    desk, lamp, planner, _ = await two_agents(mesh)
    sending = desk.call(send_many, planner, WORKER)
    await mesh.until(lambda: stalls(desk) and stalls(lamp), 14)
    sending.cancel()
    gone, staying = (desk, lamp) if leaving == "sender" else (lamp, desk)
    await gone.leave()
    await mesh.until(lambda: not stalls(staying), 7)


async def publish_before_reading(node, source, target, count):
    async with node.network.topic(source, bytes).subscribe(overflow=Overflow.BLOCK):
        await asyncio.sleep(2)
        for _ in range(count):
            await node.network.topic(target, bytes).publish(PICTURE)
        await asyncio.sleep(60)


@pytest.mark.parametrize(("count_back", "problems"), [(0, 1), (400, 2)])
@directed
async def test_a_blocking_subscriber_that_does_not_read_is_reported_on_both_nodes(mesh, count_back, problems):
    desk = await mesh.node("desk")
    lamp = await mesh.node("lamp")
    desk.call(publish_before_reading, desk, "results", "tasks", 400)
    lamp.call(publish_before_reading, lamp, "tasks", "results", count_back)
    await asyncio.sleep(16)
    assert len(stalls(desk)) == len(stalls(lamp)) == problems
    assert "because the mailbox of the loop over 'tasks' in " in stalls(desk)["topic 'tasks' on node lamp"]


@pytest.mark.parametrize("size", [400_000, 2_000_000])
@directed
async def test_small_messages_fit_into_a_mailbox_that_large_ones_have_filled_before(mesh, size):
    desk, lamp, planner, worker = await two_agents(mesh)
    await desk.call(send_many, planner, WORKER, 3, bytes(size))
    await asyncio.sleep(1)
    await lamp.call(read_many, worker, 3)
    await asyncio.sleep(1)
    async with asyncio.timeout(1):
        await desk.call(send_many, planner, WORKER, 100, b"small")
