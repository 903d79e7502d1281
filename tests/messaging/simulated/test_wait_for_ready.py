"""With ``wait_for_ready=True``, each way of sending waits for a receiver, and repeats nothing that may have run."""

import asyncio
from functools import partial

import pytest

import zmesh
from tests.support.directed import directed

WORK = zmesh.Capability("work")
TARGETS = {"id": 7, "capability": WORK, "named node": zmesh.Capability("work", node="worker")}
for_minutes = partial(directed, longest_s=1000)


async def request(network, agent, to, limit_s, **options):
    await agent.request(to, b"x", timeout_s=limit_s, wait_for_ready=True, **options)


async def idle_request(network, agent, to, limit_s, **options):
    await agent.request(to, b"x", idle_timeout_s=limit_s, wait_for_ready=True, **options)


async def stream(network, agent, to, limit_s, **options):
    items = agent.stream(to, b"x", idle_timeout_s=limit_s, wait_for_ready=True, **options)
    assert [item async for item in items] == [b"done"]


async def send(network, agent, to, limit_s, **options):
    await (await agent.send(to, b"x", ttl_ms=int(limit_s * 1000), wait_for_ready=True, **options)).handled()


async def send_without_agent(network, agent, to, limit_s):
    await network.send(to, b"x", timeout_s=limit_s, wait_for_ready=True)


async def send_message(network, agent, to, limit_s, **options):
    message = zmesh.AgentMessage(agent.agent_id, to, b"x", ttl=int(limit_s * 1000))
    await (await network.send_message(message, wait_for_ready=True, **options)).handled()


ASKING = [request, idle_request, stream]
WAYS = [*ASKING, send, send_without_agent, send_message]


class Scene:
    """A caller and a worker. ``got`` has the messages whose handler has started."""

    @classmethod
    async def start(cls, mesh):
        scene = cls()
        scene.caller = await mesh.node("caller")
        scene.worker = await mesh.node("worker")
        scene.agent = await scene.caller.agent()
        scene.got = []
        return scene

    def serve(self, duration_s=0.0):
        async def handle(message):
            self.got.append(message)
            await asyncio.sleep(duration_s)
            return b"done"

        return self.worker.agent(7, ["work"], handle)

    def use(self, way, to=WORK, limit_s=300, **options):
        return self.caller.call(way, self.caller.network, self.agent, to, limit_s, **options)

    def use_all(self, ways, **options):
        uses = [self.use(way, to, **options) for way in ways for to in TARGETS.values()]
        return asyncio.gather(*uses, return_exceptions=True)


@pytest.mark.parametrize("delay_s", [0.5, 200])
@for_minutes
async def test_all_ways_wait_for_a_receiver_that_starts_late(mesh, delay_s):
    scene = await Scene.start(mesh)
    ways = [*WAYS, partial(send, durable=True), partial(send_message, durable=True)]
    waiting = scene.use_all(ways)
    await asyncio.sleep(delay_s)
    await scene.serve()
    assert set(await asyncio.wait_for(waiting, 2)) == {None}
    assert len(scene.got) == len(ways) * len(TARGETS)
    assert sum(message.is_durable for message in scene.got) == 2 * len(TARGETS)


@pytest.mark.parametrize(("after_s", "outage_s"), [(0, 0.3), (0, 3), (1, 3), (2.9, 3), (0, 12), (8, 12), (8, 100)])
@for_minutes
async def test_all_ways_outlast_an_outage(mesh, after_s, outage_s):
    scene = await Scene.start(mesh)
    await scene.serve()
    await scene.use_all(WAYS)
    scene.got.clear()
    with mesh.partition("worker"):
        await asyncio.sleep(after_s)
        waiting = scene.use_all(WAYS)
        await asyncio.sleep(outage_s - after_s)
    assert set(await waiting) == {None}
    assert len(scene.got) == len(WAYS) * len(TARGETS)


@pytest.mark.parametrize("end", ["kill", "power_off", "leave"])
@pytest.mark.parametrize(("after_s", "down_s"), [(0, 0.1), (0, 10), (8, 1)])
@for_minutes
async def test_all_ways_outlast_restarts(mesh, end, after_s, down_s):
    scene = await Scene.start(mesh)
    await scene.serve()
    await scene.use_all(WAYS)
    # A one-way message does not ping, so it leaves while the registry still lists the old process.
    ways = WAYS if after_s else ASKING
    for _ in range(2):
        scene.got.clear()
        if end == "leave":
            await scene.worker.leave()
        else:
            getattr(mesh, end)("worker")
        await asyncio.sleep(after_s)
        waiting = scene.use_all(ways)
        await asyncio.sleep(down_s)
        await scene.worker.start()
        await asyncio.sleep(1)
        await scene.serve()
        assert set(await waiting) == {None}
        assert len(scene.got) == len(ways) * len(TARGETS)


@pytest.mark.parametrize("idempotent", [False, True])
@for_minutes
async def test_what_may_have_run_is_repeated_only_if_it_is_idempotent(mesh, idempotent):
    scene = await Scene.start(mesh)
    await scene.serve(duration_s=100)
    waiting = scene.use_all(ASKING, idempotent=idempotent)
    await mesh.until(lambda: len(scene.got) == 9, 5)
    await scene.worker.start()
    await scene.serve()
    assert {type(outcome) for outcome in await waiting} == {type(None) if idempotent else zmesh.PeerLost}
    assert len(scene.got) == (18 if idempotent else 9)


@directed
async def test_an_idle_timeout_begins_again_when_the_receiver_is_lost(mesh):
    scene = await Scene.start(mesh)
    await scene.serve(duration_s=100)
    waiting = scene.use(idle_request, limit_s=5, idempotent=True)
    await asyncio.sleep(20)
    await scene.worker.start()
    await asyncio.sleep(2)
    await scene.serve()
    await waiting


@pytest.mark.parametrize("way", WAYS)
@directed
async def test_the_wait_ends_at_the_limit_and_nothing_is_sent_later(mesh, way):
    scene = await Scene.start(mesh)
    began = mesh.now
    with pytest.raises(zmesh.RequestTimeout, match="no receiver was ready within 4 s: agent 7 was not found"):
        await scene.use(way, 7, 4)
    assert mesh.now - began == pytest.approx(4, abs=0.05)
    await scene.serve()
    await scene.caller.call(scene.caller.network.registry.wait_for_agent, 7)
    with mesh.partition("worker"):
        await asyncio.sleep(8)
        with pytest.raises(zmesh.RequestTimeout, match=r"within 2 s: .*agent 7 is on node worker, which is gone"):
            await scene.use(way, WORK, 2)
    await scene.use(request)
    assert len(scene.got) == 1


@directed
async def test_a_request_whose_ping_times_out_is_never_sent(mesh):
    scene = await Scene.start(mesh)
    await scene.serve()
    await scene.use(request)
    with mesh.paused("worker"), pytest.raises(zmesh.RequestTimeout, match="the node of agent 7 is not responding"):
        await scene.use(request, limit_s=0.2)
    await scene.use(request)
    assert len(scene.got) == 2


@directed
async def test_the_wait_counts_towards_the_timeout_and_the_ttl(mesh):
    scene = await Scene.start(mesh)
    sending = scene.caller.call(scene.caller.network.send, 7, ttl_ms=10_000, wait_for_ready=True)
    waiting = scene.use_all([request, send, send_message], limit_s=10)
    await asyncio.sleep(6)
    await scene.serve()
    await asyncio.gather(sending, waiting)
    assert [round(message.ttl / 1000) for message in scene.got] == [4] * 10


@directed
async def test_a_message_without_a_ttl_waits_for_the_default_timeout(mesh):
    scene = await Scene.start(mesh)
    for error in await scene.use_all([send, send_message], limit_s=0):
        assert "no receiver was ready within 30 s" in str(error)


@directed
async def test_the_wait_ends_with_its_sender(mesh):
    scene = await Scene.start(mesh)
    of_agent = scene.use_all([*ASKING, send])
    of_node = scene.use_all([send_without_agent, send_message])
    await asyncio.sleep(1)
    await scene.caller.call(scene.agent.close)
    assert all("is closed" in str(error) for error in await of_agent)
    await scene.caller.leave()
    assert {type(error) for error in await of_node} == {zmesh.NotJoined}


@directed
async def test_invalid_arguments_fail_without_a_wait(mesh):
    scene = await Scene.start(mesh)
    network = scene.caller.network
    for method in scene.agent.send, scene.agent.request, network.send, network.request:
        with pytest.raises(zmesh.UsageError, match="must be True or False"):
            await scene.caller.call(method, 7, wait_for_ready=60)
        with pytest.raises(zmesh.UnknownAgent, match=r"write zmesh\.Capability"):
            await scene.caller.call(method, "work", wait_for_ready=True)
    for option in "durable", "wait_for_ready":
        with pytest.raises(zmesh.UsageError, match=f"{option}=True does not apply to a broadcast"):
            await scene.caller.call(network.send_message, zmesh.AgentMessage(1), **{option: True})


@directed
async def test_a_durable_send_message_outlasts_its_sender(mesh):
    scene = await Scene.start(mesh)
    fields = {
        "from_agent": 3,
        "payload": b"1",
        "message_type": zmesh.MessageType.STATE_SYNC,
        "priority": zmesh.MessagePriority.HIGH,
        "encoding": zmesh.Encoding.JSON,
    }
    store = partial(scene.caller.call, scene.caller.network.send_message, durable=True)
    await store(zmesh.AgentMessage(to_agent=7, ttl=500, **fields))
    receipt = await store(zmesh.AgentMessage(to_agent=7, **fields))
    await asyncio.sleep(2)
    await scene.caller.start()
    await scene.serve()
    await mesh.until(lambda: scene.got, 20)
    assert scene.got[0].message_id == receipt.message_id
    assert {name: getattr(scene.got[0], name) for name in fields} == fields


@directed
async def test_send_message_is_durable_in_a_burst_of_plain_ones(mesh):
    scene = await Scene.start(mesh)
    await scene.serve()
    await scene.use(request)

    async def burst():
        for number in range(100):
            await scene.caller.network.send_message(zmesh.AgentMessage(3, 7), durable=number == 99)

    await scene.caller.call(burst)
    await mesh.until(lambda: any(message.is_durable for message in scene.got), 5)


@directed
async def test_a_stream_that_is_closed_during_its_wait_is_never_sent(mesh):
    scene = await Scene.start(mesh)
    items = await scene.caller.call(scene.agent.stream, WORK, wait_for_ready=True)
    reading = scene.caller.call(anext, items, None)
    await asyncio.sleep(1)
    await scene.caller.call(items.aclose)
    await scene.serve()
    assert await reading is None
    assert scene.got == []
