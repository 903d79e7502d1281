"""Idempotent requests and streams go to another agent when a node is late with its acknowledgements."""

import asyncio

import pytest

import zmesh
from tests.support.directed import directed
from zmesh.testing import Delay, Rule

ECHO = zmesh.Capability("echo")


async def served(mesh, handler, count=3):
    """An agent on the node ``client``, which has asked each of the servers once; and who gets what from then on."""
    client, got = await mesh.node("client"), []
    for number in range(1, count + 1):

        def noting(message, name=f"s{number}"):
            got.append(name)
            return handler(message)

        server = await mesh.node(f"s{number}")
        await server.agent(number, ["echo"], handler=zmesh.resumable(noting) if handler is counting else noting)
    agent = await client.agent()
    for number in range(1, count + 1):
        await client.call(client.network.registry.wait_for_agent, number)
        await client.call(agent.request, number, b"0")
    got.clear()
    return client, agent, got


def echo(message):
    return message.payload


async def sleeping(message):
    await asyncio.sleep(float(message.payload))


async def counting(message):
    for number in range(message.offset, int(message.payload)):
        await asyncio.sleep(0.05)
        yield b"%d" % number


FAULTS = {
    "two frozen": lambda mesh: mesh.pause("s1", "s2"),
    "two without power": lambda mesh: mesh.power_off("s1", "s3"),
    "two killed": lambda mesh: mesh.kill("s2", "s3"),
    "cut off": lambda mesh: mesh.cut("s1"),
    "deaf": lambda mesh: mesh.world.network.apply(Rule(None, ("s1",), cut=True)),
    "unheard": lambda mesh: mesh.world.network.apply(Rule(("s1",), None, cut=True)),
    "lossy": lambda mesh: mesh.lose(0.05),
}


@pytest.mark.sweep
@pytest.mark.parametrize("fault", FAULTS)
@directed
async def test_idempotent_requests_are_answered_within_a_second(mesh, fault):
    client, agent, _ = await served(mesh, echo)

    async def ask(after_s):
        await asyncio.sleep(after_s)
        began = mesh.now
        await agent.request(ECHO, b"", timeout_s=10, idempotent=True)
        assert not asyncio.current_task().cancelling()
        return mesh.now - began

    FAULTS[fault](mesh)
    waits = await asyncio.gather(*(client.call(ask, number / 20) for number in range(30)))
    assert max(waits) < 1
    assert fault == "lossy" or max(waits[8:]) < 0.006, "new requests avoid a node that is late"


@directed
async def test_a_slow_handler_is_asked_once_until_its_node_freezes(mesh):
    client, agent, got = await served(mesh, sleeping, 2)
    await client.call(agent.request, ECHO, b"1", idempotent=True)
    assert got == ["s1"]
    asking = client.call(agent.request, ECHO, b"0.5", idempotent=True)
    await asyncio.sleep(0.1)
    mesh.pause("s2")
    assert (await asyncio.wait_for(asking, 1.5)).sender_node == "s1"


@directed
async def test_a_late_node_may_still_answer_and_other_requests_run_once(mesh):
    client, agent, got = await served(mesh, sleeping, 2)
    with mesh.paused("s1"):
        twice = client.call(agent.request, ECHO, b"0.5", idempotent=True)
        once = client.call(agent.request, 1, b"0")
        await asyncio.sleep(0.4)
        mesh.pause("s2")
    assert [answer.sender_node for answer in await asyncio.gather(twice, once)] == ["s1", "s1"]
    assert got == ["s2", "s1", "s1"]


@pytest.mark.slow
@directed
async def test_a_far_node_is_not_late(mesh):
    client, agent, got = await served(mesh, echo, 2)
    mesh.world.network.apply(Rule(delay=Delay.fixed(0.15)))
    for count in (12, 4):  # the first ones measure the lines
        got.clear()
        for _ in range(count):
            await client.call(agent.request, ECHO, idempotent=True)
    assert len(got) == 4


@pytest.mark.parametrize("pause_s", [0.05, 0.11, 0.17, 0.6])
@pytest.mark.parametrize(("freezes_after_s", "late_after_s"), [(0.0, 0.2), (0.02, 0.8)], ids=["silent", "acknowledged"])
@directed
async def test_a_node_is_late_as_soon_after_any_pause(mesh, pause_s, freezes_after_s, late_after_s):
    """A node that has acknowledged the request is probed after 0.2 s, and then gets three times as long."""
    client, agent, got = await served(mesh, sleeping, 2)
    await asyncio.sleep(1.5)
    await client.call(agent.request, 2, b"0")
    await asyncio.sleep(pause_s)
    got.clear()
    if not freezes_after_s:
        mesh.pause("s1")
    asking = client.call(agent.request, ECHO, b"0.1", idempotent=True)
    await asyncio.sleep(freezes_after_s)
    mesh.pause("s1")
    await asyncio.sleep(late_after_s - freezes_after_s - 0.01)
    assert "s2" not in got
    await asyncio.sleep(0.06)
    assert "s2" in got
    await asking


@directed
async def test_sparse_requests_measure_a_long_round_trip(mesh):
    client, agent, got = await served(mesh, echo, 2)
    for round_trip_s, count in [(0.15, 30), (0.3, 2)]:
        got.clear()
        with mesh.rules(Rule(delay=Delay.fixed(round_trip_s / 2))):
            for _ in range(count):
                await client.call(agent.request, ECHO, idempotent=True)
                await asyncio.sleep(0.3)
    assert len(got) == 2


@pytest.mark.parametrize("stall_s", [0.3, 1.0])
@directed
async def test_a_stall_of_the_sender_makes_no_node_late(mesh, stall_s):
    client, agent, got = await served(mesh, echo, 2)
    await asyncio.sleep(1.5)
    got.clear()
    with mesh.paused("s1"):
        asking = client.call(agent.request, ECHO, idempotent=True)
        await asyncio.sleep(0.01)
        with mesh.paused("client"):
            await asyncio.sleep(stall_s)
        await asyncio.sleep(0.1)
    await asking
    await asyncio.sleep(0.1)
    assert len(got) == 1


async def read(stream):
    return [int(item) async for item in stream]


@directed
async def test_a_stream_resumes_elsewhere_when_its_node_freezes(mesh):
    client, agent, got = await served(mesh, counting, 2)
    reading = client.call(lambda: read(agent.stream(ECHO, b"6", resume=True)))
    await asyncio.sleep(0.12)
    mesh.pause("s1")
    assert await asyncio.wait_for(reading, 1.5) == list(range(6))
    assert got == ["s1", "s2"]


@directed
async def test_a_stream_that_nobody_can_resume_waits_for_its_late_node(mesh):
    client, agent, _ = await served(mesh, lambda message: counting(message), 2)  # not resumable
    reading = client.call(lambda: read(agent.stream(ECHO, b"6", resume=True)))
    await asyncio.sleep(0.12)
    with mesh.paused("s1"):
        await asyncio.sleep(1.2)
    assert await reading == list(range(6))


@directed
async def test_a_resumable_stream_whose_only_node_stays_away_ends_as_lost(mesh):
    client, agent, _ = await served(mesh, counting, 1)
    reading = client.call(lambda: read(agent.stream(ECHO, b"60", resume=True)))
    await asyncio.sleep(0.12)
    mesh.pause("s1")
    with pytest.raises(zmesh.PeerLost, match="items received: 2"):
        await reading


@directed
async def test_a_stream_whose_own_process_was_stalled_does_not_blame_the_agent(mesh):
    client, agent, _ = await served(mesh, counting, 1)
    reading = client.call(lambda: read(agent.stream(ECHO, b"60", idle_timeout_s=1.0)))
    await asyncio.sleep(0.12)
    with mesh.paused("client"):
        await asyncio.sleep(2.0)
    with pytest.raises(zmesh.RequestTimeout, match="this process was stalled for 2"):
        await reading


@directed
async def test_a_stream_ends_at_its_deadline_although_items_wait(mesh):
    async def many(_message):
        for _ in range(100):
            yield b""

    async def read_slowly():
        async for _ in agent.stream(7, timeout_s=0.5):
            await asyncio.sleep(0.1)

    node = await mesh.node("a")
    agent, _ = await node.agent(), await node.agent(7, handler=many)
    with pytest.raises(zmesh.RequestTimeout):
        await asyncio.wait_for(node.call(read_slowly), 0.7)


@directed
async def test_a_hedge_tries_an_agent_whose_circuit_breaker_is_still_open(mesh):
    async def handle(message):
        if message.to_agent == 1 and message.payload == b"first fails":
            raise ConnectionError
        if message.to_agent == 2 and message.payload == b"second hangs":
            await asyncio.Event().wait()

    client, agent, _ = await served(mesh, handle, count=2)
    await asyncio.gather(*(client.call(agent.request, ECHO, b"first fails") for _ in range(12)), return_exceptions=True)
    assert [route.breaker for route in await client.call(client.network.routes, "echo")] == ["open", "closed"]
    reply = await client.call(agent.request, ECHO, b"second hangs", idempotent=True, hedge_after_s=0.1)
    assert reply.from_agent == 1
