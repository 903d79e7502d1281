"""One wait at the exit serves every kind of message. ``groups/simulated/test_linger.py`` has more cases of events."""

import asyncio
import logging
from functools import partial

import pytest

from tests.support import directed as support
from tests.support.real_meshes import node_of
from tests.support.stops import ENDINGS, as_zmesh_node, by_ctrl_c, normally, stop
from zmesh import AgentMessage, Capability
from zmesh.testing import Rule

directed = partial(support.directed, longest_s=200)
KINDS = ["id", "capability", "send_message", "broadcast", "topic", "queue group"]
EVENTS = ["broadcast", "topic", "queue group"]
SLOW = Rule(bytes_per_s=100_000)


class Pair:
    """A script that sends messages of one kind to a server."""

    async def start(self, mesh, kind, capabilities=(), concurrency=None, takes_s=0, **settings):
        async def handle(message):
            self.got.append(int(message.payload[-8:]))
            await asyncio.sleep(takes_s)

        self.got = []
        self.server = await mesh.node("server")
        self.script = await mesh.node("script", voter=False, **settings)
        receiver = await self.server.agent(2, ["store"], handle, concurrency=concurrency)
        if kind in ("topic", "queue group"):
            await self.server.call(receiver.join_group, "rows", queue="stores" if kind == "queue group" else None)
        agent = await self.script.agent(1, capabilities)
        network = self.script.network
        self._send = {
            "id": partial(agent.send, 2),
            "capability": partial(agent.send, Capability("store")),
            "send_message": lambda payload, ttl_ms=0: network.send_message(AgentMessage(1, 2, payload, ttl=ttl_ms)),
            "broadcast": lambda payload, ttl_ms=0: network.send_message(AgentMessage(1, None, payload, ttl=ttl_ms)),
            "topic": partial(agent.publish, "rows"),
            "queue group": partial(agent.publish, "rows"),
        }[kind]
        await asyncio.sleep(1)
        return self

    async def send(self, numbers, size=8, **options):
        for number in numbers:
            await self.script.call(self._send, b"%*d" % (size, number), **options)

    async def connect(self):
        await self.send([0])
        await asyncio.sleep(1)
        self.got.clear()
        return self


async def connected(mesh, kind, *arguments, **options):
    return await (await Pair().start(mesh, kind, *arguments, **options)).connect()


def losses(caplog):
    warnings = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    return [warning for warning in warnings if warning.startswith(("lost ", "up to "))]


@pytest.mark.parametrize("capabilities", [["plan"], []])
@pytest.mark.parametrize("outage_s", [4, 1, 13])
@pytest.mark.parametrize("kind", KINDS)
@directed
async def test_a_normal_exit_bridges_a_short_outage(mesh, kind, outage_s, capabilities, caplog):
    pair = await connected(mesh, kind, capabilities)
    with mesh.partition("script"):
        await pair.send(range(10))
        leaving = pair.script.leave()
        await asyncio.sleep(outage_s)
    await asyncio.wait_for(leaving, 6)
    assert pair.got == list(range(10))
    assert losses(caplog) == []


@pytest.mark.slow
@pytest.mark.parametrize("outage_s", [8, 3, 0.5, 30])
@directed
async def test_a_broadcast_in_a_wide_mesh_outlasts_a_short_outage_or_is_reported(mesh, outage_s, caplog):
    for number in range(32):
        await mesh.node(f"n{number}")
    pair = await connected(mesh, "broadcast")
    await asyncio.sleep(5)
    assert node_of(pair.script.network).agent_manager.groups.trees.is_on
    with mesh.partition("script"):
        await pair.send(range(10))
        leaving = pair.script.leave()
        await asyncio.sleep(outage_s)
    await leaving
    await asyncio.sleep(2)
    assert pair.got == (list(range(10)) if outage_s < 15 else [])
    assert ("up to 10 broadcasts are lost" in caplog.text) is (outage_s > 15)


@pytest.mark.parametrize("is_client", [False, True])
@directed
async def test_an_outage_before_the_first_message_is_bridged_too(mesh, is_client):
    pair = await Pair().start(mesh, "id", client=is_client, idle_link_s=1)
    await asyncio.sleep(5)
    with mesh.partition("script"):
        await pair.send([1])
        leaving = pair.script.leave()
        await asyncio.sleep(6)
    await leaving
    assert pair.got == [1]


@pytest.mark.parametrize("kind", KINDS)
@directed
async def test_a_long_outage_ends_the_wait_after_15_seconds_with_a_warning(mesh, kind, caplog):
    pair = await connected(mesh, kind, client=True)
    mesh.power_off("server")
    await pair.send(range(3))
    assert await stop(pair.script) == pytest.approx(15, abs=0.6)
    assert len(losses(caplog)) == 1


@pytest.mark.parametrize(
    ("ending", "kind", "capabilities", "is_bridged"),
    [
        *((by_ctrl_c, kind, [], kind in EVENTS) for kind in KINDS),
        *((by_ctrl_c, kind, ["plan"], False) for kind in KINDS),
        *((as_zmesh_node, kind, [], False) for kind in KINDS),
    ],
)
@directed
async def test_after_a_signal_only_the_events_of_a_script_outlast_an_outage(
    mesh, ending, kind, capabilities, is_bridged
):
    pair = await connected(mesh, kind, capabilities, client=True)
    mesh.power_off("server")
    await pair.send(range(3))
    took_s = await stop(pair.script, ending)
    assert took_s > 14 if is_bridged else took_s < 5.5


@pytest.mark.parametrize("ttl_ms", [500, 8000])
@pytest.mark.parametrize("kind", ["id", "capability", "send_message", "broadcast"])
@directed
async def test_an_outage_is_not_waited_out_for_expired_messages(mesh, kind, ttl_ms):
    pair = await connected(mesh, kind, client=True)
    mesh.power_off("server")
    await pair.send(range(3), ttl_ms=ttl_ms)
    assert ttl_ms / 1000 - 0.1 < await stop(pair.script) < max(ttl_ms / 1000, 5) + 0.5


@pytest.mark.parametrize("end", ["has left", "was killed"])
@pytest.mark.parametrize("kind", KINDS)
@directed
async def test_a_peer_that_has_ended_is_not_waited_for(mesh, kind, end):
    pair = await connected(mesh, kind, client=True)
    if end == "has left":
        leaving = pair.server.leave()
        await pair.send(range(3))
        await leaving
    else:
        mesh.kill("server")
        await pair.send(range(3))
    assert await stop(pair.script) < 2


@pytest.mark.parametrize("kind", KINDS)
@directed
async def test_the_exit_waits_for_no_handler(mesh, kind):
    pair = await connected(mesh, kind, concurrency=1, takes_s=100)
    await pair.send(range(20))
    assert await stop(pair.script) < (5.5 if kind in ("topic", "broadcast") else 0.1)


@pytest.mark.parametrize("ending", [normally, as_zmesh_node])
@pytest.mark.parametrize("kind", KINDS)
@directed
async def test_the_exit_lasts_while_messages_arrive_over_a_slow_link(mesh, kind, ending, caplog):
    pair = await connected(mesh, kind, ["plan"], grace_period_s=60)
    with mesh.rules(SLOW):
        await pair.send(range(150), size=10_000)
        await stop(pair.script, ending)
    assert pair.got == list(range(150))
    assert losses(caplog) == []


@pytest.mark.parametrize("size", [100_000, 2_000_000])
@directed
async def test_the_exit_lasts_while_replies_arrive_over_a_slow_link(mesh, size):
    server = await mesh.node("server")
    caller = await mesh.node("caller")
    count = 2_000_000 // size
    agent = await caller.agent()
    await server.agent(2, handler=lambda _: bytes(size))
    await caller.call(caller.network.registry.wait_for_agent, 2)
    with mesh.rules(SLOW):
        replies = [caller.call(agent.request, 2, b"", timeout_s=100) for _ in range(count)]
        await asyncio.sleep(0.5)
        await stop(server)
        assert [len((await reply).payload) for reply in replies] == [size] * count


@pytest.mark.parametrize(
    ("ending", "expected_s"), [(by_ctrl_c, 5), (partial(as_zmesh_node, is_hurried=True), 5), (as_zmesh_node, 12)]
)
@directed
async def test_ctrl_c_or_the_end_of_the_grace_period_ends_the_sending(mesh, ending, expected_s, caplog):
    pair = await connected(mesh, "topic", ["plan"], client=True, grace_period_s=12)
    with mesh.rules(SLOW):
        await pair.send(range(300), size=10_000)
        assert await stop(pair.script, ending) == pytest.approx(expected_s, abs=0.6)
    assert len(losses(caplog)) == 1


@pytest.mark.parametrize("ending", ENDINGS)
@directed
async def test_a_task_that_keeps_sending_does_not_keep_the_node_from_leaving(mesh, ending):
    pair = await connected(mesh, "id")

    async def flood():
        while True:
            await pair.send([1], size=10_000)

    with mesh.rules(SLOW):
        flooding = asyncio.create_task(flood())
        await asyncio.sleep(3)
        assert await stop(pair.script, ending) < 5
    await asyncio.gather(flooding, return_exceptions=True)


@directed
async def test_a_frozen_peer_gets_five_seconds(mesh):
    pair = await connected(mesh, "id", client=True)
    with mesh.paused("server"):
        await pair.send([1])
        assert await stop(pair.script) == pytest.approx(5, abs=0.6)


@directed
async def test_a_reply_that_waits_for_the_callers_handlers_does_not_prolong_the_exit(mesh):
    server = await mesh.node("server")
    caller = await mesh.node("caller")
    asked = asyncio.Queue()

    async def reply(_message):
        return await asked.get()

    agent = await server.agent(2, handler=reply)
    unread = await caller.agent(1)
    request = caller.call(unread.request, 2, b"", timeout_s=100, wait_for_ready=True)
    await asyncio.sleep(1)
    link = node_of(server.network).plane.links.get("caller")

    async def ping():
        while True:
            await link.flush_control_messages()
            await asyncio.sleep(0.5)

    # The caller reads none of these messages, which use up the link's credit.
    readers = [await caller.agent() for _ in range(20)]
    await asyncio.sleep(1)
    sends = [server.call(agent.send, reader.agent_id, bytes(1_000_000)) for reader in readers * 2]
    await asyncio.sleep(1)
    await server.call(asked.put_nowait, bytes(8_000_000))
    pinging = server.call(ping)
    await asyncio.sleep(1)
    assert link.answers.deferred
    assert await stop(server) < 7
    await asyncio.gather(request, pinging, *sends, return_exceptions=True)
