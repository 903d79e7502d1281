"""A message arrives with the encoding that its sender gave it, on every path, and with unchanged bytes."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

import zmesh
from tests.support.meshes import SimulatedMesh, simulated
from tests.support.real_meshes import Mesh, in_loop, link_of, statistics, until
from zmesh import Encoding

BYTES, JSON, PACKED = Encoding
HIGH = zmesh.MessagePriority.HIGH
# Each encoding follows each other one, and itself.
ENCODINGS = [PACKED, PACKED, JSON, JSON, BYTES, BYTES, PACKED, BYTES, JSON, PACKED]


class Inbox(list):
    def __call__(self, message: zmesh.AgentMessage) -> zmesh.AgentMessage:
        self.append((message.payload, message.encoding))
        return message

    async def expect(self, sent: list) -> None:
        await until(lambda: len(self) >= len(sent), "all messages")
        assert self == sent
        assert all(type(encoding) is Encoding for _, encoding in self)
        self.clear()

    async def check(self, send, size: int = 1, encodings=ENCODINGS) -> None:
        """Send all messages in one iteration of the event loop, so that they are batched."""
        sent = [(bytes([index]) * size, encoding) for index, encoding in enumerate(encodings)]
        await asyncio.gather(*(send(payload, encoding=encoding) for payload, encoding in sent))
        await self.expect(sent)


async def agents(mesh: SimulatedMesh, *, is_local: bool = False, **settings):
    a, b = await mesh.pair(**settings)
    inbox = Inbox()
    sender = await a.register_agent(1)
    receiver = await (a if is_local else b).register_agent(2, ["inbox"], handler=inbox)
    await receiver.join_group("news")
    await receiver.join_group("work", queue="workers")
    await asyncio.sleep(5)
    return a, b, sender, receiver, inbox


def ways_to_send(network: zmesh.AgentNetwork, sender: zmesh.Agent) -> list:
    def send_message(to, payload, encoding):
        return network.send_message(zmesh.AgentMessage(1, to, payload, encoding=encoding))

    async def stream(payload, encoding):
        assert [item async for item in sender.stream(2, payload, encoding=encoding)] == [payload]

    async def request(to, payload, encoding):
        reply = await sender.request(to, payload, encoding=encoding)
        assert (reply.payload, reply.encoding) == (payload, encoding)

    anyone = zmesh.Capability("inbox")
    options = [{}, {"priority": HIGH}, {"durable": True}]
    return [
        *(partial(sender.send, to, **each) for to in (2, anyone) for each in [*options, {"ttl_ms": 60_000}]),
        *(partial(sender.publish, "news", **each) for each in [*options, {"key": "hall"}]),
        *(partial(sender.publish, "work", durable=durable) for durable in (False, True)),
        *(partial(request, to) for to in (2, anyone)),
        *(partial(send_message, to) for to in (2, None)),
        sender.broadcast,
        stream,
    ]


@pytest.mark.parametrize(("is_local", "size"), [(False, 1), (True, 1), (False, 70_000)])
@simulated
async def test_every_way_to_send_keeps_the_encoding(mesh: SimulatedMesh, is_local, size):
    a, _, sender, _, inbox = await agents(mesh, is_local=is_local)
    for send in ways_to_send(a, sender):
        await inbox.check(send, size, [JSON])
        await inbox.check(send, size)


@simulated
async def test_messages_in_chunks_keep_the_encoding(mesh: SimulatedMesh):
    _, _, sender, _, inbox = await agents(mesh)
    for send in (partial(sender.send, 2), partial(sender.publish, "news"), partial(sender.publish, "work")):
        await inbox.check(send, 1_500_000, [PACKED])


@simulated
async def test_traced_messages_keep_the_encoding(mesh: SimulatedMesh):
    a, _, sender, _, inbox = await agents(mesh)
    with a.continue_trace({"traceparent": f"00-{1:032x}-{1:016x}-01"}):
        for send in ways_to_send(a, sender):
            await inbox.check(send, 1, [PACKED])


@simulated
async def test_every_way_to_send_refuses_what_is_no_encoding(mesh: SimulatedMesh):
    a, _, sender, _, inbox = await agents(mesh)
    for send in [*ways_to_send(a, sender), a.broadcast_message]:
        await send(b"2", encoding=PACKED)
        for wrong in (2, "json", None):
            with pytest.raises(zmesh.UsageError, match=r"must be zmesh\.Encoding\.BYTES, JSON or PACKED"):
                await send(b"2", encoding=wrong)
        await inbox.expect([(b"2", PACKED)])


@pytest.mark.parametrize("is_local", [False, True])
@pytest.mark.parametrize("newest", [False, True])
@simulated
async def test_retained_and_newest_messages_keep_the_encoding(mesh: SimulatedMesh, is_local, newest):
    a, _, sender, receiver, inbox = await agents(mesh, is_local=is_local)
    a.retain("sensors.*")
    for encoding in Encoding:
        await (await sender.publish("sensors.hall", b"2", key=encoding.name, encoding=encoding)).delivered()
    await receiver.join_group("sensors.*", last_values=True, newest=newest)
    await inbox.expect([(b"2", encoding) for encoding in Encoding])
    for size in (1, 70_000):
        await inbox.check(partial(sender.publish, "sensors.hall"), size, [PACKED])


@simulated
async def test_an_iterating_agent_replies_with_an_encoding(mesh: SimulatedMesh):
    _, _, sender, receiver, _ = await agents(mesh)
    asking = asyncio.gather(*(receiver.request(1, b"1", encoding=PACKED) for _ in range(3)))
    message = await anext(sender)
    with pytest.raises(zmesh.UsageError, match="encoding='json' must be"):
        await sender.reply(message, b"2", encoding="json")
    await sender.reply(message, b"2", encoding=JSON)
    await sender.reply(await anext(sender), b"3")
    await sender.reply(await anext(sender), message)
    assert [(each.payload, each.encoding) for each in await asking] == [(b"2", JSON), (b"3", BYTES), (b"1", PACKED)]


@simulated
async def test_messages_with_an_encoding_are_batched(mesh: SimulatedMesh):
    a, b, sender, _, inbox = await agents(mesh)
    await b.register_agent(3, handler=inbox)
    await a.registry.wait_for_agent(3)
    await (await sender.send(3)).delivered()
    await inbox.expect([(b"", BYTES)])
    for encoding in Encoding:
        for to in [2, 3] * 10 + [3, 3]:
            await sender.send(to, b"2", encoding=encoding)
    assert [len(each.payloads) for each in link_of(a, "b").record_groups] == [22, 22, 22]
    await inbox.expect([(b"2", encoding) for encoding in Encoding for _ in range(22)])
    before = statistics(a)["bytes_sent"]
    await inbox.check(partial(sender.publish, "news"), 1, [PACKED] * 200)
    assert statistics(a)["bytes_sent"] - before < 4 * 200


@simulated
async def test_a_dead_letter_keeps_the_encoding(mesh: SimulatedMesh):
    a, b, sender, _, inbox = await agents(mesh, durable_attempts=1)
    await b.register_agent(3, handler=lambda _: 1 / 0)
    await a.registry.wait_for_agent(3)
    for encoding in Encoding:
        with pytest.raises(zmesh.MessageFailed):
            await (await sender.send(3, b"2", durable=True, encoding=encoding)).handled()
    letters = await b.dead_letters()
    assert [each.encoding for each in letters] == list(Encoding)
    await b.replay_dead_letters([each.letter for each in letters], to=2)
    await inbox.expect([(b"2", encoding) for encoding in Encoding])


@in_loop
async def test_sealed_messages_and_those_in_shared_memory_keep_the_encoding(tmp_path):
    async with Mesh(tmp_path) as mesh:
        a, b = await mesh.pair()
        inbox = Inbox()
        sender = await a.register_agent(1)
        receiver = await b.register_agent(2, handler=inbox)
        await receiver.join_group("news")
        await receiver.join_group("newest", newest=True)
        await a.registry.wait_for_agent(2)
        for send in (partial(sender.send, 2), partial(sender.publish, "news")):
            for durable in (False, True):
                await inbox.check(partial(send, sealed=True, durable=durable), 1, [JSON])
                await inbox.check(partial(send, sealed=True, durable=durable))
            await inbox.check(send, 200_000)
        await inbox.check(partial(sender.publish, "newest", sealed=True), 1, [PACKED])
