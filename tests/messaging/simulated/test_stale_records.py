"""Messages reach the right agents while a node still has the record of a process that has ended."""

import asyncio

from tests.support.meshes import simulated
from tests.support.real_meshes import node_of
from zmesh import Capability


async def name_of_capability(capability):
    yield capability.encode()


def handler_for(capability):
    return lambda message: name_of_capability(capability) if message.is_stream else capability.encode()


@simulated
async def test_a_stream_or_request_does_not_reach_another_agent_with_the_chosen_id(mesh):
    desk = await mesh.node("desk")
    ledger = await mesh.node("ledger")
    for agent_id in 2, 3:
        await ledger.register_agent(agent_id, ["billing"], handler_for("billing"))
    await desk.registry.wait_for_agent(3)
    await desk.register_agent(2, ["display"], handler_for("display"))
    caller = await desk.register_agent(1)
    for _ in range(4):
        assert [item async for item in caller.stream(Capability("billing"))] == [b"billing"]
    for idempotent in False, False, True, True:
        assert (await caller.request(Capability("billing"), idempotent=idempotent)).payload == b"billing"


@simulated
async def test_a_request_reaches_the_local_successor_of_an_agent_that_is_still_listed(mesh):
    desk = await mesh.node("desk")
    await (await mesh.node("ledger")).register_agent(2, ["billing"], handler_for("billing"))
    await desk.registry.wait_for_agent(2)
    await desk.register_agent(2, ["billing"], handler_for("local"))
    assert (await desk.request(Capability("billing"))).payload == b"local"


@simulated
async def test_a_durable_event_reaches_a_subscriber_whose_restart_became_known_after_its_subscription(mesh):
    desk = await mesh.node("desk")
    phone = await mesh.node("phone")
    await desk.registry.wait_for_nodes(2)
    heard = []
    subscriber = await phone.register_agent(2, handler=lambda message: heard.append(message.payload))
    await subscriber.join_group("news")
    await asyncio.sleep(1.0)
    node_of(desk).agent_manager.groups.publisher.forget_peer("phone", incarnation=0)
    receipt = await (await desk.register_agent(1)).publish("news", b"event", durable=True)
    await receipt.handled(timeout_s=10)
    assert heard == [b"event"]
