"""An unread mailbox grows to 64 MiB while its own agent waits to send."""

import asyncio

import pytest

from tests.support.directed import directed
from zmesh import AgentMessage, Capability, MessageType, Overflow

PLANNER = 1
WORKER = 2
MIB = 1024 * 1024
WAYS = ["id", "capability", "send_message", "publish", "queue group"]


class Party:
    """An agent that sends to the other of two agents, in one of the ``WAYS``."""

    def __init__(self, node, agent, way):
        self.node = node
        self.agent = agent
        self.way = way
        self.other = PLANNER + WORKER - agent.agent_id
        self.sent = 0

    async def send(self, payload):
        name = f"agent-{self.other}"
        if self.way == "id":
            await self.agent.send(self.other, payload)
        elif self.way == "capability":
            await self.agent.send(Capability(name), payload)
        elif self.way == "send_message":
            message = AgentMessage(self.agent.agent_id, self.other, payload, MessageType.COMMAND)
            await self.node.network.send_message(message)
        else:
            await self.agent.publish(name, payload)
        self.sent += 1

    async def send_all(self, count, size):
        for number in range(count):
            await self.send(number.to_bytes(4).ljust(size))

    async def read_all(self, count):
        return [int.from_bytes((await anext(self.agent)).payload[:4]) for _ in range(count)]

    async def echo(self):
        async for task in self.agent:
            await self.send(task.payload)


async def planner_and_worker(mesh, way="id", is_local=False, **options):
    desk = await mesh.node("desk")
    lamp = desk if is_local else await mesh.node("lamp")
    parties = []
    for node, agent_id in [(desk, PLANNER), (lamp, WORKER)]:
        name = f"agent-{agent_id}"
        agent = await node.agent(agent_id, [name], **options)
        if way == "publish":
            await node.call(agent.join_group, name, overflow=Overflow.BLOCK)
        elif way == "queue group":
            await node.call(agent.join_group, name, queue="workers")
        parties.append(Party(node, agent, way))
    await asyncio.sleep(2)
    return parties


async def check_all_results_arrive(planner, worker, count, size):
    worker.node.call(worker.echo)
    async with asyncio.timeout(9):
        await planner.node.call(planner.send_all, count, size)
        assert await planner.node.call(planner.read_all, count) == list(range(count))


@pytest.mark.parametrize("is_local", [False, True])
@pytest.mark.parametrize("way", WAYS)
@directed
async def test_a_planner_can_send_all_tasks_before_it_reads_the_results(mesh, way, is_local):
    await check_all_results_arrive(*await planner_and_worker(mesh, way, is_local), count=500, size=50_000)


@pytest.mark.parametrize("is_local", [False, True])
@pytest.mark.parametrize(("count", "size", "limit"), [(40_000, 100, 10), (4000, 5000, 10_000), (6, 10 * MIB, 10_000)])
@directed
async def test_neither_the_number_nor_the_size_of_the_results_stops_a_planner(mesh, count, size, limit, is_local):
    await check_all_results_arrive(*await planner_and_worker(mesh, "id", is_local, mailbox_limit=limit), count, size)


@pytest.mark.parametrize("is_local", [False, True])
@directed
async def test_senders_wait_beyond_64_mib_and_the_stall_is_reported(mesh, is_local):
    planner, worker = await planner_and_worker(mesh, is_local=is_local)
    worker.node.call(worker.echo)
    sending = planner.node.call(planner.send_all, 200, MIB)
    await mesh.until(lambda: any("agent 1" in problem.source for problem in planner.node.network.problems()), 20)
    assert 63 <= worker.sent <= 72
    assert not sending.done()

    assert await planner.node.call(planner.read_all, 200) == list(range(200))
    await sending


@directed
async def test_a_mailbox_has_its_usual_limit_again_once_its_agent_stops_sending(mesh):
    planner, worker = await planner_and_worker(mesh)
    await worker.node.call(worker.send_all, 1, 100)
    with pytest.raises(TimeoutError):
        await planner.node.call(lambda: asyncio.wait_for(planner.send_all(100, MIB), 3))
    await asyncio.sleep(1)
    worker.node.call(worker.send_all, 100, MIB)
    await asyncio.sleep(3)
    assert worker.sent < 10


@directed
async def test_a_stage_that_keeps_reading_keeps_its_backpressure(mesh):
    source, stage = await planner_and_worker(mesh)
    sink = await stage.node.agent(3, handler=lambda message: asyncio.sleep(0.02), concurrency=1)
    stage.other = sink.agent_id
    stage.node.call(stage.echo)
    source.node.call(source.send_all, 1000, 50_000)
    await asyncio.sleep(5)
    assert 0 < source.sent - stage.sent < 150


@directed
async def test_overfilling_does_not_use_up_the_limit_of_a_cycle(mesh):
    source, sink = await planner_and_worker(mesh)
    follow_ups = []

    async def crawl(message):
        if message.payload == b"begin":
            for _ in range(10):
                await crawler.send(WORKER, bytes(MIB))
            await crawler.send(3, b"follow-up")
        elif message.payload == b"follow-up":
            follow_ups.append(message)

    crawler = await sink.node.agent(3, handler=crawl, concurrency=1)
    await asyncio.sleep(1)
    source.other = crawler.agent_id
    await source.node.call(source.send, b"begin")
    source.node.call(source.send_all, 80, MIB)
    await mesh.until(lambda: source.sent > 64, 5)
    await sink.node.call(sink.read_all, 10)
    await mesh.until(lambda: follow_ups, 5)
