"""A few messages per second need few timers, and nothing that depends on those timers happens later."""

import asyncio

import pytest

import zmesh
from tests.messaging.simulated.test_steady_streams import HOP_S, PROMPT_S, WAYS, pair_of
from tests.support.meshes import simulated
from tests.support.real_meshes import node_of
from zmesh.base.process.timers import TICK_S
from zmesh.testing import Rule

# These pauses put an event at every distance from the firing that an earlier message has asked for.
PAUSES_S = (0.05, 0.09, 0.13, 0.17, 0.19, 0.5, 3.0)


@zmesh.function
async def double(number: int) -> int:
    return 2 * number


async def read_forever(agent):
    async for _ in agent:
        pass


async def operation_of(pair, way, tasks):
    sensor = pair.sensor
    if way in WAYS:
        return lambda: WAYS[way](sensor, 0)
    if way == "function":
        await pair.receiving.serve(double)
        return lambda: pair.sending.remote(double)(1)
    if way == "request":
        return lambda: sensor.request(2)
    reader = await pair.receiving.register_agent(3)
    await reader.join_group("news")
    tasks.append(asyncio.ensure_future(read_forever(reader)))
    return (lambda: sensor.send(3, b"")) if way == "reader" else lambda: sensor.publish("news", b"")


@pytest.mark.parametrize("way", ["send", "capability", "topic", "request", "function", "reader", "topic reader"])
@simulated
async def test_ten_messages_per_second_wake_the_timers_rarely(mesh, way):
    # A subscriber's backlog is also measured four times per second. A wake for each message causes about 300 firings.
    limit = 120 if way == "topic reader" else 90
    tasks = []
    async with pair_of(mesh) as pair:
        operation = await operation_of(pair, way, tasks)
        await asyncio.sleep(2)
        await operation()
        await asyncio.sleep(0.1)
        nodes = pair.sending, pair.receiving
        before = [node.statistics().loop_delays.count for node in nodes]
        for _ in range(100):
            await operation()
            await asyncio.sleep(0.1)
        for node, earlier in zip(nodes, before, strict=True):
            assert node.statistics().loop_delays.count - earlier < limit
    for task in tasks:
        task.cancel()


@pytest.mark.parametrize("way", ["send", "capability", "topic", "broadcast"])
@simulated
async def test_a_lone_message_is_acknowledged_at_once(mesh, way):
    async with pair_of(mesh) as pair:
        for pause_s in PAUSES_S:
            await asyncio.sleep(pause_s)
            receipt = await WAYS[way](pair.sensor, 0)
            await asyncio.sleep(PROMPT_S)
            assert receipt.is_delivered


@simulated
async def test_the_answer_of_a_reader_carries_the_acknowledgement_of_a_lone_message(mesh):
    async def answer(reader):
        async for message in reader:
            await reader.send(message.from_agent, b"")

    async with pair_of(mesh) as pair:
        answering = asyncio.ensure_future(answer(await pair.receiving.register_agent(3)))
        await asyncio.sleep(2)
        before = pair.sending.statistics().frames_received
        for _ in range(5):
            await pair.sensor.send(3, b"")
            await asyncio.sleep(0.1)
        assert pair.sending.statistics().frames_received - before == 5
        answering.cancel()


@simulated
async def test_a_silent_peer_is_probed_after_200_ms_after_any_pause(mesh):
    async with pair_of(mesh) as pair:
        for pause_s in PAUSES_S:
            await pair.stream("send", 1, pause_s)
            before = pair.sending.statistics().probes_sent
            with mesh.simulation.rules(Rule(clog=True)):
                await pair.stream("send", 1, 0.2 + TICK_S)
                assert pair.sending.statistics().probes_sent == before + 1
            await asyncio.sleep(2)


@simulated
async def test_a_lost_event_is_repaired_as_soon_after_any_pause(mesh):
    async with pair_of(mesh) as pair:
        for pause_s in PAUSES_S:
            await pair.stream("topic", 1, pause_s)
            arrived = len(pair.arrivals)
            with mesh.simulation.rules(Rule(("sensor",), ("display",), loss=1.0)):
                await pair.stream("topic", 1, 2 * HOP_S)
            # The publisher asks after 0.2 s, and the subscriber waits up to 0.1 s for the missing frame.
            await asyncio.sleep(0.3 + TICK_S)
            assert len(pair.arrivals) == arrived + 1
            await asyncio.sleep(2)


@pytest.mark.parametrize("load", ["a handler", "an unread message", "two messages for a slow reader"])
@simulated
async def test_a_busy_agent_is_reported_within_a_tick(mesh, monkeypatch, load):
    async def work(_message):
        await asyncio.sleep(1)

    async def read_slowly(agent):
        async for message in agent:
            await work(message)

    async with pair_of(mesh) as pair:
        worker = await pair.receiving.register_agent(3, ["work"], work if load == "a handler" else None)
        is_read = load.startswith("two")
        reading = asyncio.ensure_future(read_slowly(worker) if is_read else asyncio.sleep(0))
        await asyncio.sleep(2.5)
        control = node_of(pair.receiving).control
        reports = []
        monkeypatch.setattr(type(control), "report_loads", lambda _control, loads: reports.append(loads))
        for _ in range(2 if is_read else 1):
            await pair.sensor.send(3, b"")
        await asyncio.sleep(TICK_S + 0.002)
        assert reports == [((3, 1),)]
        reading.cancel()


@simulated
async def test_a_short_timeout_is_kept_to_a_tick_after_any_pause(mesh):
    async with pair_of(mesh) as pair:
        for pause_s in PAUSES_S:
            await pair.sensor.request(2, timeout_s=30)
            await asyncio.sleep(pause_s)
            began = mesh.now
            with mesh.simulation.rules(Rule(clog=True)), pytest.raises(zmesh.RequestTimeout):
                await pair.sensor.request(2, timeout_s=0.03)
            assert mesh.now - began <= 0.03 + 2 * TICK_S
            await asyncio.sleep(1)
