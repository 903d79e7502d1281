"""A plain message to an id never reaches a later process. One with ``wait_for_ready`` waits for that process."""

import asyncio
import random

import pytest

from tests.support.directed import directed
from tests.support.real_meshes import node_of
from tests.support.stops import stop
from zmesh import AgentMessage, Capability, MessageState, PeerLost, RequestTimeout, UnknownAgent

ROBOT = 2
WORK = Capability("work")


class Scene:
    """A desk that commands a robot. With ``is_connected``, the two have a session before the test begins."""

    async def start(self, mesh, *, is_connected=True):
        self.mesh = mesh
        await mesh.node("hub")
        self.robot = await mesh.node("robot", voter=False)
        await self.register()
        self.desk = await mesh.node("desk", client=True)
        self.sender = await self.desk.agent(1)
        await asyncio.sleep(3)
        if is_connected:
            await self.desk.call(self.sender.request, ROBOT, b"hello")
            await asyncio.sleep(1)
            self.got.clear()
        return self

    async def register(self):
        """Register the robot's agent. ``got`` has only what this process handles."""
        self.got = got = []
        self.agent = await self.robot.agent(ROBOT, [WORK.name], lambda message: got.append(message.payload))

    async def end(self, how):
        if how == "stop":
            await stop(self.robot)
        else:
            getattr(self.mesh, how)(self.robot.name)

    async def restart(self, *, is_elsewhere=False):
        if is_elsewhere:
            self.robot = await self.mesh.node(self.robot.name + "2", voter=False)
        else:
            await self.robot.start()
        await self.register()

    def send(self, payload, way="send", **options):
        if way == "send_message":
            return self.desk.call(self.desk.network.send_message, AgentMessage(1, ROBOT, payload), **options)
        if way == "client":
            return self.desk.call(self.desk.network.send, ROBOT, payload, **options)
        return self.desk.call(getattr(self.sender, way), ROBOT, payload, **options)

    async def deliver(self, payload, way):
        """Send, and wait until the message has arrived or failed."""
        result = await self.send(payload, way)
        if way != "request":
            await self.desk.call(result.delivered)


WAYS = ["send", "send_message", "request"]


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize(
    ("how", "down_s", "is_elsewhere"),
    [("kill", 0, False), ("kill", 0, True), ("kill", 3, False), ("stop", 0, False), ("power_off", 15, False)],
)
@directed
async def test_a_plain_message_never_reaches_a_later_process(mesh, how, down_s, is_elsewhere, is_connected):
    scene = await Scene().start(mesh, is_connected=is_connected)
    await scene.end(how)
    # The large messages exceed the credit, so they and those behind them wait in ``send``.
    sizes = [1, 20_000, 5_000_000, 1]
    sends = [asyncio.ensure_future(scene.deliver(bytes(size), way)) for size in sizes for way in WAYS]
    await asyncio.sleep(down_s + 0.001)
    await scene.restart(is_elsewhere=is_elsewhere)
    errors = await asyncio.gather(*sends, return_exceptions=True)
    assert {type(error) for error in errors} <= {PeerLost, UnknownAgent}
    await scene.send(b"new", "request", wait_for_ready=True)
    assert scene.got == [b"new"]


@pytest.mark.parametrize("how", ["kill", "stop"])
@directed
async def test_a_send_raises_once_the_end_is_known_and_unsent_messages_fail(mesh, how):
    scene = await Scene().start(mesh)
    await scene.end(how)
    await asyncio.sleep(0.001)
    unsent = await scene.send(b"move")
    await asyncio.sleep(3)
    assert (unsent.state, unsent.cause) == (MessageState.FAILED, "peer_lost")
    assert scene.desk.network.statistics().lost_peer_lost == 1
    for way in ["send", "send_message"]:
        with pytest.raises(UnknownAgent, match="agent 2"):
            await scene.send(b"move", way)
    with pytest.raises(RequestTimeout):
        await scene.desk.call(scene.desk.network.registry.wait_for_agent, ROBOT, 1)


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize(
    ("how", "down_s", "is_elsewhere"), [("kill", 0, False), ("kill", 3, True), ("stop", 0, False), ("kill", 20, False)]
)
@directed
async def test_messages_that_wait_for_ready_reach_the_next_process_in_order(
    mesh, how, down_s, is_elsewhere, is_connected
):
    scene = await Scene().start(mesh, is_connected=is_connected)
    dice = random.Random(down_s)
    for _ in range(2):
        await scene.end(how)
        await asyncio.sleep(0.01)
        payloads = [dice.randbytes(dice.choice([1, 20_000, 500_000])) for _ in range(6)]

        async def send_all(payloads=payloads):
            for payload in payloads:
                receipt = await scene.send(payload, dice.choice(WAYS[:2]), wait_for_ready=True)
            await scene.desk.call(receipt.handled)

        sending = asyncio.create_task(send_all())
        await asyncio.sleep(down_s)
        await scene.restart(is_elsewhere=is_elsewhere)
        await sending
        assert scene.got == payloads
    assert scene.desk.network.statistics().lost_peer_lost == 0


@pytest.mark.parametrize("how", ["kill", "power_off"])
@directed
async def test_a_message_that_waits_for_ready_and_for_credit_reaches_the_next_process(mesh, how):
    scene = await Scene().start(mesh)
    mesh.pause("robot")
    sending = scene.send(bytes(9_000_000), wait_for_ready=True)
    await asyncio.sleep(0.1)
    await scene.end(how)
    await asyncio.sleep(1)
    await scene.restart(is_elsewhere=True)
    await scene.desk.call((await sending).handled)
    assert list(map(len, scene.got)) == [9_000_000]


@directed
async def test_a_client_that_waits_for_ready_reaches_the_next_process(mesh):
    scene = await Scene().start(mesh)
    await scene.end("kill")
    await asyncio.sleep(0.01)
    sending = scene.send(b"move", "client", wait_for_ready=True)
    await asyncio.sleep(3)
    await scene.restart()
    await sending
    assert scene.got == [b"move"]


@directed
async def test_wait_for_ready_does_not_wait_for_a_blocked_receiver(mesh):
    scene = await Scene().start(mesh, is_connected=False)
    scene.robot.call(scene.robot.host.spend, 20)
    await asyncio.sleep(0.1)
    began = mesh.now
    receipt = await scene.send(b"move", wait_for_ready=True)
    assert mesh.now - began < 1
    await scene.desk.call(receipt.handled)


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize("outage_s", [2, 25])
@directed
async def test_a_process_that_keeps_running_gets_its_messages_after_an_outage(mesh, outage_s, is_connected):
    scene = await Scene().start(mesh, is_connected=is_connected)
    with mesh.partition("robot"):
        for number in range(outage_s):
            receipt = await scene.send(b"%d" % number)
            await asyncio.sleep(1)
    await scene.desk.call(receipt.handled)
    assert scene.got == [b"%d" % number for number in range(outage_s)]


@directed
async def test_a_node_that_is_only_cut_off_keeps_its_messages_from_a_standby(mesh):
    scene = await Scene().start(mesh)
    await (await mesh.node("standby", voter=False)).agent(ROBOT)
    await asyncio.sleep(3)
    with mesh.partition("robot"):
        receipt = await scene.send(b"kept")
        await mesh.until(lambda: scene.desk.network.registry.agent(ROBOT).node_id == "standby", 25)
    await scene.desk.call(receipt.handled)
    assert scene.got == [b"kept"]


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize("down_s", [0, 3])
@directed
async def test_the_next_process_gets_answers_at_once(mesh, down_s, is_connected):
    scene = await Scene().start(mesh, is_connected=is_connected)

    async def answer(message):
        await scene.sender.send(message.from_agent, b"welcome")
        return b"done"

    await scene.desk.agent(3, handler=answer)
    await scene.end("kill")
    await scene.send(b"stale")
    await asyncio.sleep(down_s)
    await scene.restart()
    assert (await scene.robot.call(scene.agent.request, 3, b"back")).payload == b"done"
    assert scene.got == [b"welcome"]


@directed
async def test_the_next_process_gets_answers_before_the_registry_lists_it(mesh, monkeypatch):
    scene = await Scene().start(mesh, is_connected=False)
    await scene.desk.agent(3, handler=lambda _message: b"done")
    monkeypatch.setattr(node_of(scene.desk.network).member_events, "notify", lambda _notice: None)
    await scene.end("power_off")
    await scene.send(b"stale")
    await asyncio.sleep(10)
    await scene.restart()
    assert (await scene.robot.call(scene.agent.request, 3, b"back")).payload == b"done"
    assert scene.got == []


@directed
async def test_unsent_work_for_a_crashed_worker_goes_to_another(mesh):
    scene = await Scene().start(mesh)
    other = []
    await (await mesh.node("other", voter=False)).agent(5, [WORK.name], other.append)
    await asyncio.sleep(3)
    await scene.end("kill")
    await asyncio.sleep(0.01)
    receipts = [await scene.desk.call(scene.sender.send, WORK, b"task") for _ in range(6)]
    for receipt in receipts:
        await scene.desk.call(receipt.handled)
    assert sorted(message.message_id for message in other) == sorted(receipt.message_id for receipt in receipts)
