"""``max_message_bytes`` limits users' messages, not the batches in which zmesh sends many small ones."""

import asyncio

from tests.support.meshes import simulated

LIMIT = 20_000


@simulated
async def test_a_burst_of_durable_messages_may_exceed_the_limit(mesh):
    received = []
    receiver = await mesh.node("receiver", max_message_bytes=LIMIT)
    await receiver.register_agent(1, handler=lambda message: received.append(message.payload))
    sender = await mesh.node("sender", max_message_bytes=LIMIT)
    await sender.registry.wait_for_agent(1)
    agent = await sender.register_agent()
    payloads = [b"%1000d" % number for number in range(600)]
    receipts = await asyncio.gather(*(agent.send(1, payload, durable=True) for payload in payloads))
    await receipts[-1].handled(2.0)
    assert received == payloads


@simulated
async def test_a_read_of_many_strong_keys_may_exceed_the_limit(mesh):
    nodes = [await mesh.node(name, max_message_bytes=LIMIT) for name in "ab"]
    items = {f"key/{number}": bytes(1000) for number in range(100)}
    for key, value in items.items():
        await nodes[0].state.strong(key).put(value)
    for node in nodes:
        assert await node.state.strong_items("key/") == items
