"""A program that blocks its event loop between sends, or leaves right after them, loses no time and no message."""

from __future__ import annotations

import asyncio
import threading
import time
from contextlib import asynccontextmanager
from queue import SimpleQueue
from types import SimpleNamespace

import pytest

import zmesh
from tests.support.meshes import SimulatedMesh, simulated
from tests.support.real_meshes import PATIENCE_S, Mesh, config, in_loop, node_of, statistics, until
from zmesh.messaging.groups.local_members import topic_of
from zmesh.messaging.groups.topics import MANY_TOPICS
from zmesh.messaging.pacing import MAX_TOKENS, MAX_WAIT_S, YIELD_AFTER_S, SendPacer
from zmesh.messaging.protocol.topics import LAG_LIMIT_S

TRANSPORTS = {"unix": {}, "tls": {"unix_sockets": False}, "zeromq": {"unix_sockets": False, "tls": False}}
WAYS = {
    "send": lambda _, agent, payload: agent.send(2, payload),
    "capability": lambda _, agent, payload: agent.send(zmesh.Capability("display"), payload),
    "publish": lambda _, agent, payload: agent.publish("news", payload),
    "key": lambda _, agent, payload: agent.publish("news", payload, key="hall"),
    "pattern": lambda _, agent, payload: agent.publish("sensors.hall", payload),
    "queue": lambda _, agent, payload: agent.publish("work", payload),
    "newest": lambda _, agent, payload: agent.publish("camera", payload),
    "broadcast": lambda _, agent, payload: agent.broadcast(payload),
    "send_message": lambda network, _, payload: network.send_message(zmesh.AgentMessage(1, 2, payload)),
    "broadcast_message": lambda network, _, payload: network.broadcast_message(payload),
}
LOSSLESS = [way for way in WAYS if way != "newest"]


async def add_display(network: zmesh.AgentNetwork, on_payload) -> None:
    agent = await network.register_agent(2, ["display"], handler=lambda message: on_payload(message.payload))
    await agent.join_group("work", queue="workers")
    await agent.join_group("news")
    await agent.join_group("sensors.*")
    await agent.join_group("camera", newest=True)


@asynccontextmanager
async def sensor_and_display(home, transport="unix", on_payload=None):
    """A new node on this loop, its agent, and a queue of what a node in another thread receives."""
    received = SimpleQueue()
    is_done = threading.Event()

    async def display():
        async with zmesh.AgentNetwork(config(home, "display", **TRANSPORTS[transport])) as network:
            await add_display(network, on_payload or received.put)
            received.put(network.info().addresses)
            await asyncio.to_thread(is_done.wait)

    running = asyncio.get_running_loop().run_in_executor(None, asyncio.run, display())
    network = zmesh.AgentNetwork(config(home, "sensor", **TRANSPORTS[transport]))
    try:
        await network.join_network(received.get(timeout=PATIENCE_S))
        await until(lambda: network.registry.queues_of("work"), "the display is known")
        yield network, await network.register_agent(1, handler=lambda _: None), received
    finally:
        await network.leave_network()
        is_done.set()
        await running


def read_sensor(duration_s: float = YIELD_AFTER_S) -> None:
    time.sleep(duration_s)


@pytest.mark.parametrize("transport", TRANSPORTS)
@in_loop
async def test_each_message_arrives_while_the_loop_is_blocked(tmp_path, transport):
    async with sensor_and_display(tmp_path, transport) as (network, agent, received):
        for way in LOSSLESS:
            await (await WAYS[way](network, agent, b"ready")).delivered()
            assert received.get(timeout=PATIENCE_S) == b"ready"
            read_sensor()
            for payload in (b"temperature", b"humidity", b"pressure"):
                await WAYS[way](network, agent, payload)
                assert received.get(timeout=PATIENCE_S) == payload, way


@pytest.mark.parametrize("transport", TRANSPORTS)
@pytest.mark.parametrize("way", ["send", "publish", "pattern", "queue", "newest", "broadcast"])
@in_loop
async def test_the_first_message_arrives_while_the_loop_is_blocked(tmp_path, way, transport):
    async with sensor_and_display(tmp_path, transport) as (network, agent, received):
        began = time.monotonic()
        await WAYS[way](network, agent, b"first")
        if time.monotonic() - began > 0.9 * MAX_WAIT_S:  # On a busy machine, the send may give up on its connection.
            await until(received.qsize, "the connection is made")
        assert received.get(timeout=PATIENCE_S) == b"first"


@in_loop
async def test_a_tight_loop_is_batched_and_a_slow_one_after_it_is_not(tmp_path):
    async with sensor_and_display(tmp_path) as (network, agent, received):
        await (await agent.publish("news", b"fast")).delivered()
        frames = statistics(network)["frames_sent"]
        for _ in range(9_999):
            await agent.publish("news", b"fast")
        assert statistics(network)["frames_sent"] - frames < 2_000
        read_sensor()
        while node_of(network).agent_manager.pacer.batching_thread:
            read_sensor()
        await agent.publish("news", b"slow")
        assert [received.get(timeout=PATIENCE_S) for _ in range(10_001)] == [b"fast"] * 10_000 + [b"slow"]
        read_sensor()
        receipts = [await agent.publish("news", b"one of many sensors") for _ in range(3 * MAX_TOKENS)]
        assert receipts[-1].state is not zmesh.MessageState.QUEUED
    assert "zmesh-pacer" not in [thread.name for thread in threading.enumerate()]


@simulated
async def test_a_topic_that_was_flushed_alone_is_batched_again_and_keeps_its_messages_for_a_joiner(mesh: SimulatedMesh):
    remote, local = [], []
    await add_display(await mesh.node("display"), remote.append)
    network = await mesh.node("sensor")
    agent, joiner = await network.register_agent(1), await network.register_agent(3, handler=local.append)
    names = [f"sensors.{number}" for number in range(MANY_TOPICS)]
    for name in names:
        await (await agent.publish(name, b"ready")).delivered()
    joining = asyncio.ensure_future(joiner.join_group(names[0]))
    await asyncio.sleep(0)  # The subscription now begins before the loop flushes the topics.
    flush = node_of(network).agent_manager.groups.publisher.flush
    await (await agent.publish(names[0], b"alone")).sent()
    frames = network.statistics().frames_sent
    for name in names:
        await agent.publish(name, b"together")
    flush()
    assert network.statistics().frames_sent == frames, "no topic has sent a frame of its own"
    await joining
    assert [message.payload for message in local] == [b"alone", b"together"]
    await until(lambda: remote.count(b"together") == len(names), "the display has the batch")


@in_loop
async def test_a_large_message_gets_a_tenth_of_the_pause_to_leave(tmp_path):
    may_continue = threading.Event()
    async with sensor_and_display(tmp_path, on_payload=lambda _: may_continue.wait()) as (_, agent, _):
        try:
            await (await agent.send(2, b"blocks the display, which then acknowledges nothing")).sent()
            read_sensor()
            await agent.send(2, b"small")
            read_sensor(0.3)
            began = time.monotonic()
            async with asyncio.timeout(PATIENCE_S):
                await agent.send(2, bytes(100_000))
            assert time.monotonic() - began > 0.025
        finally:
            may_continue.set()


@in_loop
async def test_a_blocking_sender_lets_the_agents_of_its_own_node_run(tmp_path):
    async with Mesh(tmp_path) as mesh:
        network = await mesh.node("a")
        received = []
        await add_display(network, received.append)
        agent = await network.register_agent(1)
        await agent.send(2, b"first")
        for way, send in WAYS.items():
            read_sensor()
            await send(network, agent, way.encode())
            assert way.encode() in received


@in_loop
async def test_blocking_handlers_that_send_do_not_overlap(tmp_path):
    async with Mesh(tmp_path) as mesh:
        network = await mesh.node("a")
        steps = []

        async def forward(message):
            steps.append(message.payload)
            read_sensor()
            await forwarder.send(1, message.payload)
            steps.append(message.payload)

        agent = await network.register_agent(1)
        forwarder = await network.register_agent(2, handler=forward)
        for payload in (b"a", b"b", b"c"):
            receipt = await agent.send(2, payload)
        await receipt.handled()
        assert b"".join(steps) == b"aabbcc"


@pytest.mark.parametrize("way", WAYS)
@simulated
async def test_a_node_that_sends_and_leaves_loses_nothing(mesh: SimulatedMesh, way):
    received = []
    await add_display(await mesh.node("display"), received.append)
    await asyncio.sleep(5)
    network = await mesh.node("script")
    await WAYS[way](network, await network.register_agent(1), b"only")
    await network.leave_network()
    await until(lambda: received == [b"only"], "the message has arrived")


@simulated
async def test_leaving_waits_for_a_subscriber_that_never_connects_only_until_it_counts_as_stalled(mesh: SimulatedMesh):
    network = await mesh.node("script")
    node_of(network).agent_manager.groups.publisher.subscribed("unreachable", topic_of("news"))
    await (await network.register_agent(1)).publish("news", b"only")
    began = asyncio.get_running_loop().time()
    await network.leave_network()
    assert asyncio.get_running_loop().time() - began == pytest.approx(LAG_LIMIT_S, abs=0.1)


@pytest.mark.parametrize("transport", TRANSPORTS)
@pytest.mark.parametrize("way", ["send", "publish", "pattern"])
@in_loop
async def test_a_node_that_leaves_after_a_burst_loses_nothing(tmp_path, way, transport):
    async with sensor_and_display(tmp_path, transport) as (network, agent, received):
        payloads = [b"%3000d" % number for number in range(1000)]
        for payload in payloads:
            await WAYS[way](network, agent, payload)
        await network.leave_network()
        assert [received.get(timeout=PATIENCE_S) for _ in payloads] == payloads


@pytest.mark.parametrize(
    ("pause_s", "sends", "does_yield"), [(0.003, 5, False), (0.003, 10, True), (0.0005, 100, False)]
)
@in_loop
async def test_a_sender_yields_early_only_after_20_ms_of_blocking_between_sends(pause_s, sends, does_yield):
    now = 0.0
    loop = asyncio.get_running_loop()
    runtime = SimpleNamespace(loop=loop, clock=lambda: now, on_close=[])
    idle_links = SimpleNamespace(flush=lambda: None, is_connecting=lambda *_: False, is_transmitting=lambda: False)
    pacer = SendPacer(runtime, idle_links)
    has_loop_run = asyncio.Event()
    loop.call_soon(has_loop_run.set)
    for _ in range(sends):
        now += pause_s
        assert pacer.take_token()
        await pacer.flush(None)
    assert has_loop_run.is_set() is does_yield
