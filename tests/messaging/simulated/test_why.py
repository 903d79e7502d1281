"""``why`` finds a message wherever it is, however it was sent, and when asked on a machine that has no part in it."""

import asyncio

import pytest

import zmesh
from tests.support.directed import DirectedNode, directed, ephemeral
from tests.support.meshes import simulated
from zmesh.testing.environment.machine import SimulatedMachine

WORK = zmesh.Capability("work")
# Each takes the sending node and its agent.
PLAIN_SENDS = {
    "send": lambda _, agent: agent.send(2, b"x"),
    "send to a capability": lambda _, agent: agent.send(WORK, b"x"),
    "send_message": lambda node, _: node.send_message(zmesh.AgentMessage(1, 2, b"x")),
    "a large send_message": lambda node, _: node.send_message(zmesh.AgentMessage(1, 2, bytes(40_000))),
    "send_message to a capability": lambda node, _: node.send_message(zmesh.AgentMessage(1, WORK, b"x")),
    "broadcast": lambda _, agent: agent.broadcast(b"x"),
    "send_message to all": lambda node, _: node.send_message(zmesh.AgentMessage(1, None, b"x")),
    "publish": lambda _, agent: agent.publish("news", b"x"),
}
DURABLE_SENDS = {
    "durable send": lambda _, agent: agent.send(2, b"x", durable=True),
    "durable send to a capability": lambda _, agent: agent.send(WORK, b"x", durable=True),
    "durable send_message": lambda node, _: node.send_message(zmesh.AgentMessage(1, 2, b"x"), durable=True),
    "durable send_message to a capability": lambda node, _: node.send_message(
        zmesh.AgentMessage(1, WORK, b"x"), durable=True
    ),
    "durable publish": lambda _, agent: agent.publish("tasks", b"x", durable=True),
}
SENDS = PLAIN_SENDS | DURABLE_SENDS | {"publish to a queue group": lambda _, agent: agent.publish("tasks", b"x")}


async def hang(_message):
    await asyncio.Event().wait()


async def fail(_message):
    raise OSError("no route")


async def serve(network, handler=hang, agent_id=2):
    agent = await network.register_agent(agent_id, ["work"], handler, concurrency=1)
    await agent.join_group("news")
    await agent.join_group("tasks", queue="crew")
    return agent


async def three_nodes(mesh):
    operator, sender, worker = [await mesh.node(name, grace_period_s=1) for name in ("operator", "sender", "worker")]
    agent = await sender.register_agent(1)
    await serve(worker)
    await asyncio.sleep(3)
    return operator, sender, agent


def places(explanation):
    return {account.node_id: account.detail for account in explanation.accounts if account.state != "unknown"}


@pytest.mark.parametrize("way", SENDS)
@simulated
async def test_message_is_found_in_a_handler_in_a_mailbox_and_at_its_sender(mesh, way):
    operator, sender, agent = await three_nodes(mesh)
    running = await SENDS[way](sender, agent)
    await asyncio.sleep(0.1)
    waiting = await SENDS[way](sender, agent)
    await asyncio.sleep(1)
    found = [await operator.why(receipt.message_id) for receipt in (running, waiting)]
    assert found[0].state == "delivered"
    assert found[1].state in ("delivered", "queued")
    if way in PLAIN_SENDS:
        assert places(found[0])["worker"] == "being handled by agent 2"
        assert places(found[1])["worker"].startswith("in the mailbox of agent 2")
    elif way not in DURABLE_SENDS:
        assert places(found[1])["sender"] == "given to agent 2 on node worker, which has not finished it"

    with mesh.simulation.partition("worker"):
        unsent = await SENDS[way](sender, agent)
        assert "sender" in places(await operator.why(unsent.message_id))


@simulated
async def test_request_is_found_by_the_id_that_its_handler_sees(mesh):
    operator, _, agent = await three_nodes(mesh)
    seen = asyncio.Queue()

    async def work(message):
        seen.put_nowait(message.message_id)
        await asyncio.sleep(2)
        return b""

    await mesh.nodes[2].register_agent(3, handler=work)
    asking = asyncio.ensure_future(agent.request(3, b"x", wait_for_ready=True))
    assert places(await operator.why(await seen.get()))["worker"] == "being handled by agent 3"
    await asking


@simulated
async def test_every_event_of_a_burst_is_said_to_wait_for_its_queue_group(mesh):
    operator, _, agent = await three_nodes(mesh)
    receipts = [await agent.publish("tasks", b"x") for _ in range(20)]
    await asyncio.sleep(1)
    for receipt in receipts:
        assert "finished it" in str(found := await operator.why(receipt.message_id)) or "'crew'" in str(found)


@pytest.mark.parametrize("way", ["send to a capability", "send_message to a capability"])
@simulated
async def test_message_is_followed_to_the_agent_that_has_taken_it_over(mesh, way):
    operator, sender, agent = await three_nodes(mesh)
    receipts = [await SENDS[way](sender, agent) for _ in range(3)]
    await serve(await mesh.node("spare", grace_period_s=1), agent_id=4)
    await asyncio.sleep(3)
    await mesh.nodes[2].unregister_agent(2)
    await asyncio.sleep(3)
    assert places(await operator.why(receipts[-1].message_id))["spare"].startswith("in the mailbox of agent 4")


@simulated
async def test_lost_message_is_found_by_the_id_of_send_message(mesh):
    operator, sender, _ = await three_nodes(mesh)
    with mesh.simulation.partition("worker"):
        receipt = await sender.send_message(zmesh.AgentMessage(1, 2, b"x"))
        await asyncio.sleep(60)
        assert (await operator.why(receipt.message_id)).cause == "peer_lost"


async def programs(mesh, **settings):
    """An operator's machine, and two others that each have a node that stays, and a program."""
    nodes = [await DirectedNode(mesh, "").start_on(SimulatedMachine(mesh, "operator"), **settings)]
    for name in ("sender", "worker"):
        machine = SimulatedMachine(mesh, name)
        await DirectedNode(mesh, "").start_on(machine, **settings)
        nodes.append(await DirectedNode(mesh, "").start_on(machine, **settings))
    return nodes


async def stop(node):
    await node.leave()
    node.host.kill()


@pytest.mark.parametrize("way", DURABLE_SENDS)
@directed
async def test_message_is_found_in_the_journal_of_a_stopped_sender(mesh, way):
    operator, sender, worker = await programs(mesh)
    receiver = await worker.call(serve, worker.network)
    agent = await sender.call(sender.network.register_agent, 1)
    await asyncio.sleep(3)
    await sender.call(DURABLE_SENDS[way], sender.network, agent)  # A first publication waits for its subscribers.
    await asyncio.sleep(3)
    with mesh.partition("worker", "worker/2"):
        receipt = await sender.call(DURABLE_SENDS[way], sender.network, agent)
        await worker.call(receiver.close)
        sender.host.kill()
        await asyncio.sleep(20)
        for message_id in (receipt.message_id, receipt.durable_id):
            found = await operator.call(operator.network.why, message_id)
            assert (found.state, list(places(found))) == ("queued", ["sender/2"])
            assert "is not running" in str(found)


@pytest.mark.parametrize("way", ["durable send", "durable send_message"])
@directed
async def test_dead_letter_is_found_in_the_journal_of_a_stopped_receiver(mesh, way):
    operator, sender, worker = await programs(mesh, durable_attempts=1)
    await worker.call(serve, worker.network, fail)
    agent = await sender.call(sender.network.register_agent, 1)
    await asyncio.sleep(3)
    receipt = await sender.call(DURABLE_SENDS[way], sender.network, agent)
    await asyncio.sleep(3)
    await stop(worker)
    found = await operator.call(operator.network.why, receipt.message_id)
    assert found.cause == "dead_letter"
    assert "OSError: no route" in places(found)["worker/2"]


@directed
async def test_message_is_found_at_every_moment_of_its_senders_revival(mesh):
    operator, sender, worker = await programs(mesh)
    agent = await sender.call(sender.network.register_agent, 1)
    receipts = [await sender.call(agent.send, WORK, b"x", durable=True) for _ in range(20)]
    await stop(sender)
    await worker.call(serve, worker.network)
    for _ in range(40):
        found = await operator.call(operator.network.why, receipts[-1].message_id)
        assert (found.state, list(places(found))) == ("queued", ["sender/2"])
        await asyncio.sleep(0.13)
    assert "worker/2" in places(await operator.call(operator.network.why, receipts[0].message_id))


@pytest.mark.parametrize("way", ["durable send to a capability", "durable send_message"])
@directed
async def test_forwarded_message_is_found_after_its_ephemeral_sender_has_vanished(mesh, way):
    await mesh.node("server")
    operator, web = await ephemeral(mesh, "operator"), await ephemeral(mesh, "web")
    agent = await web.agent(1)
    await asyncio.sleep(1)
    receipt = await web.call(DURABLE_SENDS[way], web.network, agent)
    mesh.power_off("web")
    found = await operator.call(operator.network.why, receipt.message_id)
    assert (found.state, list(places(found))) == ("queued", ["server"])


@simulated
async def test_message_is_found_in_a_client_that_cannot_deliver_it(mesh):
    operator, _, _ = await three_nodes(mesh)
    client = await mesh.node("laptop", client=True)
    await client.register_agent(5)
    await (await client.send_message(zmesh.AgentMessage(5, 2, b"x"), wait_for_ready=True)).delivered()
    with mesh.simulation.partition("worker"):
        receipt = await client.send_message(zmesh.AgentMessage(5, 2, b"x"))
        assert list(places(await operator.why(receipt.message_id))) == ["laptop"]
