"""Work for a capability that has not begun goes to another agent when its agent stops."""

import asyncio
from functools import partial

import pytest

from tests.support.directed import DirectedNode, directed
from tests.support.real_meshes import node_of
from tests.support.stops import ENDINGS, as_zmesh_node, by_ctrl_c, normally
from zmesh import AgentMessage, Capability, Choice, MessageFailed, MessagePriority, MessageType
from zmesh.messaging.kept_work import ASK_AFTER_BYTES
from zmesh.messaging.protocol.control_codec import ReturnedWork, ReturnReason
from zmesh.testing.blocking_loops import BlockingProcess

PLANNER = 1
WORK = Capability("work")
POLICY = """
[trusted]
nodes = ["hub", "desk"]
may.do = "everything"

[workers]
nodes = ["worker0", "worker2"]
may.offer = ["work"]
"""
STYLES = ["handler", "loop", "blocking"]


class Worker:
    """An agent that needs ``task_s`` for each task, and notes the tasks that it begins."""

    def __init__(self, node, style, task_s):
        self.node = node
        self.style = style
        self.task_s = task_s
        self.messages = []

    @property
    def got(self):
        return [int(message.payload[:8]) for message in self.messages]

    async def register(self, agent_id, **limits):
        options = {"handler": {"handler": self.handle, "concurrency": 1}, "blocking": {"handler": self.block}}
        self.agent = await self.node.agent(agent_id, [WORK.name], **options.get(self.style, {}), **limits)
        if self.style == "loop":
            self.node.call(self.read)
        return self

    async def handle(self, message):
        self.messages.append(message)
        await asyncio.sleep(self.task_s)

    def block(self, message):
        self.messages.append(message)
        self.node.host.process.block(self.task_s)

    async def read(self):
        async for message in self.agent:
            await self.handle(message)
            if message.message_type is MessageType.QUERY:
                await self.agent.reply(message, b"")

    def stop(self, how):
        if how == "close":
            return self.node.call(self.agent.close)
        if how == "drain":
            return self.node.call(self.node.network.drain)
        return self.node.call(how, self.node.network)


class Scene:
    async def start(self, mesh, **settings):
        self.mesh = mesh
        self.workers = []
        self.hub = await mesh.node("hub")
        self.desk = await self.node("desk", **settings)
        self.planner = await self.desk.agent(PLANNER)
        return self

    async def node(self, name, **settings):
        node = DirectedNode(self.mesh, name)
        self.mesh.world.add(name, partial(BlockingProcess, main=node.main))
        await node.start(voter=False, **settings)
        self.mesh.nodes.append(node)
        return node

    async def worker(self, style="handler", task_s=0.1, node=None, agent_id=None, **limits):
        node = node or await self.node(f"worker{len(self.workers)}")
        worker = await Worker(node, style, task_s).register(agent_id or 10 + len(self.workers), **limits)
        self.workers.append(worker)
        await asyncio.sleep(2)
        return worker

    def send(self, numbers, to=WORK, size=8, gap_s=0.0, **options):
        async def send_all():
            receipts = []
            for number in numbers:
                receipts.append(await self.planner.send(to, (b"%8d" % number).ljust(size), **options))
                if gap_s:
                    await asyncio.sleep(gap_s)
            return receipts

        return self.desk.call(send_all)

    @property
    def done(self):
        return sorted(number for worker in self.workers for number in worker.got)


def count_lost(node):
    return sum(loss.count for loss in node.network.losses())


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize("how", [*ENDINGS, "close", "drain"])
@directed
async def test_the_backlog_goes_to_another_worker_at_every_kind_of_stop(mesh, caplog, how, style):
    scene = await Scene().start(mesh)
    stopped = await scene.worker(style)
    await scene.worker(task_s=0)
    receipts = await scene.send(range(100))
    handled = [scene.desk.call(receipt.handled) for receipt in receipts[::3]]
    await asyncio.sleep(0.25)
    await stopped.stop(how)
    await asyncio.gather(*handled, scene.desk.call(receipts[-2].handled), scene.desk.call(receipts[-1].handled))
    await asyncio.sleep(1)
    assert scene.done == list(range(100))
    assert len(stopped.got) < 20
    assert (count_lost(scene.desk), caplog.messages) == (0, [])


@pytest.mark.parametrize(
    ("how", "style", "kind"),
    [
        *[(how, "handler", "request") for how in (*ENDINGS, "close", "drain")],
        *[("drain", "handler", kind) for kind in ("idempotent", "stream", "large", "local")],
        ("drain", "loop", "request"),
        ("close", "blocking", "request"),
    ],
)
@directed
async def test_waiting_requests_go_to_another_worker(mesh, caplog, how, style, kind):
    scene = await Scene().start(mesh)
    stopped = await scene.worker(style, task_s=0.5, node=scene.desk if kind == "local" else None)
    await scene.worker(task_s=0)

    async def ask(number):
        payload = (b"%8d" % number).ljust(100_000 if kind == "large" else 8)
        if kind == "stream":
            return [item async for item in scene.planner.stream(WORK, payload)]
        return await scene.planner.request(WORK, payload, idempotent=kind == "idempotent")

    answers = [scene.desk.call(ask, number) for number in range(60)]
    await asyncio.sleep(0.25)
    await stopped.stop(how)
    await asyncio.gather(*answers)
    assert scene.done == list(range(60))
    assert len(stopped.got) < 8
    assert caplog.messages == []


@pytest.mark.parametrize("method", ["request", "send"])
@directed
async def test_all_senders_that_wait_for_room_turn_to_another_worker(mesh, method):
    scene = await Scene().start(mesh)
    stopped = await scene.worker(task_s=1, mailbox_limit=2)
    answers = []
    for number in range(20):
        answers.append(scene.desk.call(getattr(scene.planner, method), WORK, b"%d" % number))
        await asyncio.sleep(0.01)
    await scene.worker(task_s=0)
    await asyncio.gather(stopped.stop("drain"), *answers)
    await asyncio.sleep(1)
    assert scene.done == list(range(20))
    assert len(stopped.got) < 8


@pytest.mark.parametrize("why", ["alone", "names a node", "names an id", "second copy"])
@directed
async def test_a_drain_answers_the_requests_that_cannot_move(mesh, why):
    scene = await Scene().start(mesh)
    stopped = await scene.worker(task_s=0.3)
    to = {"names a node": Capability(WORK.name, node=stopped.node.name), "names an id": 10}.get(why, WORK)
    answers = [scene.desk.call(scene.planner.request, to, b"%d" % number) for number in range(20)]
    if why != "alone":
        await scene.worker(agent_id=10 if why == "second copy" else None)
    await asyncio.gather(stopped.stop("drain"), *answers)
    assert stopped.got == scene.done == list(range(20))


@directed
async def test_only_wanted_requests_to_a_capability_leave_a_mixed_backlog(mesh):
    scene = await Scene().start(mesh)
    stopped = await scene.worker(task_s=0.5)

    async def ask_all():
        asking = [scene.planner.request(WORK if number % 2 else 10, b"%d" % number) for number in range(20)]
        answers = list(map(asyncio.create_task, asking))
        await asyncio.sleep(0.1)
        answers.pop(17).cancel()
        await asyncio.gather(*answers)

    asking = scene.desk.call(ask_all)
    other = await scene.worker(task_s=0)
    await asyncio.gather(stopped.stop("drain"), asking)
    assert scene.done == [number for number in range(20) if number != 17]
    assert other.got[-4:] == [11, 13, 15, 19]
    assert all(number % 2 for number in other.got)


@pytest.mark.parametrize("pause", ["stall", "suspend"])
@directed
async def test_an_exit_waits_to_return_its_backlog_to_a_paused_sender(mesh, caplog, pause):
    scene = await Scene().start(mesh)
    stopped = await scene.worker(task_s=0.1)
    await scene.send(range(50))
    await scene.worker(task_s=0)
    getattr(scene.desk.host.process, pause)(3)
    await stopped.stop(normally)
    await asyncio.sleep(4)
    assert scene.done == list(range(50))
    assert not any("agent_closed" in line for line in caplog.messages)


@directed
async def test_moved_work_keeps_its_trace(mesh):
    scene = await Scene().start(mesh)
    stopped = await scene.worker(task_s=10)

    async def send_traced():
        for number in range(1, 7):
            is_sampled = number > 4
            with scene.desk.network.continue_trace({"traceparent": f"00-{number:032x}-{number:016x}-{is_sampled:02x}"}):
                await scene.planner.send(WORK, b"%d" % number)

    await scene.desk.call(send_traced)
    other = await scene.worker(task_s=0)
    await stopped.stop("drain")
    trace_ids = [int(message.trace_headers["traceparent"].split("-")[1], 16) for message in other.messages]
    assert trace_ids == other.got == [2, 3, 4, 5, 6]


@pytest.mark.parametrize("how", ["close", "drain", normally])
@pytest.mark.parametrize("size", [8, 40_000, 3_000_000])
@directed
async def test_a_moved_message_keeps_its_id_and_options(mesh, how, size):
    scene = await Scene().start(mesh, client=True)
    stopped = await scene.worker(task_s=10)
    count = min(20, 6_000_000 // size)
    receipts = await scene.send(range(count), size=size, priority=MessagePriority.HIGH, ttl_ms=30_000)
    other = await scene.worker(task_s=0)
    await stopped.stop(how)
    await mesh.until(lambda: len(other.got) == count - 1, 10)
    assert other.got == list(range(1, count))
    assert [message.message_id for message in other.messages] == [receipt.message_id for receipt in receipts[1:]]
    for message in other.messages:
        assert (len(message.payload), message.priority) == (size, MessagePriority.HIGH)
        assert (message.from_agent, message.sender_node) == (PLANNER, "desk")
        assert 20_000 < message.ttl <= 28_000
        assert abs(message.timestamp - stopped.messages[0].timestamp) < 1000


@directed
async def test_a_ready_made_message_keeps_its_label(mesh):
    scene = await Scene().start(mesh)
    stopped = await scene.worker(task_s=10)
    await scene.send([0])
    await scene.desk.call(
        scene.desk.network.send_message, AgentMessage(PLANNER, WORK, b"1", timestamp=7, message_id="x")
    )
    other = await scene.worker()
    await stopped.stop("close")
    assert [(message.message_id, message.timestamp) for message in other.messages] == [("x", 7)]


@pytest.mark.parametrize("gap_s", [0, 0.002, 0.5])
@pytest.mark.parametrize("how", [normally, as_zmesh_node, "close"])
@directed
async def test_work_survives_the_stops_of_two_workers(mesh, how, gap_s):
    scene = await Scene().start(mesh)
    first = await scene.worker()
    second = await scene.worker()
    await scene.worker(task_s=0.01)
    sending = scene.send(range(200), gap_s=0.003)
    await asyncio.sleep(0.3)
    stopping = first.stop(how)
    await asyncio.sleep(gap_s)
    await asyncio.gather(stopping, second.stop(how))
    await sending
    await asyncio.sleep(3)
    assert (scene.done, count_lost(scene.desk)) == (list(range(200)), 0)


@pytest.mark.parametrize("gap_s", [0, 0.001, 0.5])
@directed
async def test_the_last_two_workers_finish_their_work_when_they_drain(mesh, gap_s):
    scene = await Scene().start(mesh)
    first = await scene.worker()
    second = await scene.worker()
    await scene.send(range(60))
    stopping = first.stop("drain")
    await asyncio.sleep(gap_s)
    await asyncio.gather(stopping, second.stop("drain"))
    await asyncio.sleep(5)
    assert scene.done == list(range(60))


@pytest.mark.parametrize("how", [*ENDINGS, "close", "drain"])
@directed
async def test_work_from_the_same_node_moves_too(mesh, caplog, how):
    scene = await Scene().start(mesh)
    stopped = await scene.worker(node=scene.desk)
    await scene.worker(task_s=0)
    await scene.send(range(100))
    await stopped.stop(how)
    await asyncio.sleep(1)
    assert (scene.done, caplog.messages) == (list(range(100)), [])
    assert len(stopped.got) < 20


@pytest.mark.parametrize("why", ["alone", "names a node", "names an id", "sender gone"])
@directed
async def test_a_drain_finishes_the_work_that_cannot_move(mesh, why):
    scene = await Scene().start(mesh)
    stopped = await scene.worker(task_s=0.3)
    to = {"names a node": Capability(WORK.name, node=stopped.node.name), "names an id": 10}.get(why, WORK)
    await scene.send(range(20), to)
    if why != "alone":
        await scene.worker()
    if why == "sender gone":
        mesh.power_off("desk")
    await stopped.stop("drain")
    assert stopped.got == scene.done == list(range(20))


@directed
async def test_only_the_work_for_a_capability_leaves_a_mixed_backlog(mesh):
    scene = await Scene().start(mesh)
    stopped = await scene.worker(task_s=0.5)

    async def alternate():
        for number in range(20):
            await scene.planner.send(WORK if number % 2 else 10, b"%d" % number)

    await scene.desk.call(alternate)
    other = await scene.worker(task_s=0)
    await stopped.stop("drain")
    assert scene.done == list(range(20))
    assert other.got == list(range(other.got[0], 20, 2))


@pytest.mark.parametrize("how", [normally, by_ctrl_c, "close"])
@pytest.mark.parametrize("to", [WORK, 10])
@directed
async def test_a_sender_counts_and_logs_what_a_stop_drops(mesh, caplog, how, to):
    scene = await Scene().start(mesh)
    stopped = await scene.worker()
    receipts = await scene.send(range(50), to)
    await asyncio.sleep(0.25)
    await stopped.stop(how)
    await asyncio.sleep(1)
    assert scene.desk.statistics.lost_agent_closed == 50 - len(stopped.got) > 40
    assert any("to node worker0 (agent_closed)" in line for line in caplog.messages)
    assert any("from node desk for agent 10 (agent_closed)" in line for line in caplog.messages)
    with pytest.raises(MessageFailed, match="agent_closed"):
        await scene.desk.call(receipts[-1].handled)


@directed
async def test_moved_work_goes_only_where_the_policy_allows(mesh):
    scene = await Scene().start(mesh)
    stopped = await scene.worker(task_s=1)
    nodes = [await scene.node(name) for name in ("worker1", "worker2")]
    await asyncio.sleep(1)
    await scene.hub.call(scene.hub.network.apply_policy, POLICY)
    await asyncio.sleep(1)
    await scene.send(range(10))
    allowed = await scene.worker(node=nodes[1])
    forbidden = await scene.worker(node=nodes[0])
    await stopped.stop("drain")
    await asyncio.sleep(2)
    assert (forbidden.got, stopped.got + allowed.got) == ([], list(range(10)))
    assert allowed.got


@directed
async def test_a_cancelled_task_is_reported_and_not_repeated(mesh):
    scene = await Scene().start(mesh)
    stopped = await scene.worker(task_s=30)
    await scene.send(range(3))
    other = await scene.worker()
    await stopped.stop(by_ctrl_c)
    await asyncio.sleep(1)
    assert (stopped.got, other.got, scene.desk.statistics.lost_agent_closed) == ([0], [1, 2], 1)


@directed
async def test_the_worker_logs_the_loss_if_the_sender_dies_while_it_recalls(mesh):
    scene = await Scene().start(mesh)
    stopped = await scene.worker("blocking", task_s=3)
    await scene.send(range(8))
    await scene.worker()
    closing = stopped.stop("close")
    await asyncio.sleep(2)
    mesh.kill("desk")
    await closing
    await mesh.until(lambda: count_lost(stopped.node) + len(scene.done) == 8, 40)
    assert count_lost(stopped.node) > 0


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize("how", [normally, as_zmesh_node, "close", "drain"])
@directed
async def test_the_messages_of_a_routing_key_stay_in_order(mesh, caplog, how, style):
    scene = await Scene().start(mesh)
    stopped = await scene.worker(style, task_s=0.02)
    to = Capability(WORK.name, Choice.STICKY, key="order-7")
    await scene.send([0], to)
    other = await scene.worker(task_s=0)
    sending = scene.send(range(1, 400), to, gap_s=0.001)
    await asyncio.sleep(0.1)
    await stopped.stop(how)
    await sending
    await asyncio.sleep(1)
    assert (stopped.got + other.got, caplog.messages) == (list(range(400)), [])


@directed
async def test_a_sender_waits_only_briefly_for_keyed_work_and_warns_if_it_is_overtaken(mesh, caplog):
    scene = await Scene().start(mesh)
    stopped = await scene.worker("blocking", task_s=3)
    to = Capability(WORK.name, Choice.STICKY, key="order-7")
    await scene.send(range(5), to)
    other = await scene.worker(task_s=0)
    sending = scene.send(range(5, 50), to, gap_s=0.2)
    await stopped.stop("close")
    await sending
    assert scene.done == list(range(50))
    assert other.got != sorted(other.got)
    assert sum("arrive out of order" in line for line in caplog.messages) == 1


@directed
async def test_a_receiver_can_return_only_what_it_was_sent_and_only_once(mesh):
    scene = await Scene().start(mesh)
    greedy = await scene.worker(task_s=30)
    await scene.send(range(2))
    await scene.send([2], to=10)
    other = await scene.worker(task_s=0)
    link = node_of(greedy.node.network).plane.links.get("desk")

    async def give_back(agent_id, prefix):
        await greedy.node.call(link.send_control, ReturnedWork(agent_id, 0, 2**60, 99, ReturnReason.CLOSED, prefix))
        await asyncio.sleep(1)

    await give_back(10, "an earlier session")
    await give_back(11, link.origin.id_prefix)
    assert other.got == []
    await give_back(10, link.origin.id_prefix)
    await give_back(10, link.origin.id_prefix)
    assert [(message.from_agent, int(message.payload)) for message in other.messages] == [(PLANNER, 0), (PLANNER, 1)]


@pytest.mark.parametrize("is_local", [False, True])
@directed
async def test_a_sender_keeps_only_the_work_that_waits(mesh, is_local):
    scene = await Scene().start(mesh)
    worker = await scene.worker(task_s=0.001, node=scene.desk if is_local else None)
    await scene.send(range(1000), size=10_000)
    await mesh.until(lambda: len(worker.got) == 1000, 10)
    await asyncio.sleep(2)
    plane = node_of(scene.desk.network).plane
    kept = [run for outbox in (plane.local, *plane.links.all()) for run in outbox.kept.by_agent.get(10, ())]
    assert sum(run.size for run in kept) <= ASK_AFTER_BYTES


@pytest.mark.parametrize("choice", [Choice.LEAST_OUTSTANDING, Choice.POWER_OF_TWO])
@pytest.mark.parametrize("style", STYLES)
@directed
async def test_the_balancer_counts_the_messages_that_wait_in_a_mailbox(mesh, style, choice):
    scene = await Scene().start(mesh)
    await scene.worker(style, task_s=0.05)
    await scene.worker(task_s=0.002)
    await scene.send(range(400), Capability(WORK.name, choice), gap_s=0.01)
    await asyncio.sleep(0.5)
    assert scene.done == list(range(400))
    await asyncio.sleep(2)
    assert sum(route.outstanding for route in scene.desk.network.routes(WORK.name)) == 0
