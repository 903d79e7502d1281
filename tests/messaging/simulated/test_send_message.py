"""``send_message`` takes a ``Capability`` as the message's ``to_agent``, and then balances load and fails over."""

import ast
import asyncio
import inspect
from collections import Counter

import pytest

import zmesh
from tests.support.directed import DirectedNode, directed
from zmesh.base import model
from zmesh.base.limits import INLINE_BYTES

WORK = zmesh.Capability("work")
WORKERS = {"north": 2, "south": 3}
each_way = pytest.mark.parametrize(
    "options", [{}, {"durable": True}, {"wait_for_ready": True}, {"durable": True, "wait_for_ready": True}], ids=str
)


async def start(mesh, **settings):
    """Start two workers, and then a planner. Returns the planner, and each handled message with its worker's id."""
    handled = []
    for name, agent_id in WORKERS.items():

        async def handle(message, agent_id=agent_id):
            await asyncio.sleep(0.01)
            handled.append((agent_id, message))

        await (await mesh.node(name, **settings)).agent(agent_id, ["work"], handle)
    planner = await mesh.node("planner", **settings)
    await mesh.until(lambda: len(planner.network.registry.agents("work")) == 2, 5)
    return planner, handled


def send(planner, message, **options):
    return planner.call(planner.network.send_message, message, **options)


@each_way
@directed
async def test_workers_share_the_messages_and_see_their_own_ids(mesh, options):
    planner, handled = await start(mesh)
    message = zmesh.AgentMessage(1, WORK, b"task")
    for _ in range(10):
        await send(planner, message, **options)
    await mesh.until(lambda: len(handled) == 10, 5)
    assert Counter((agent_id, got.to_agent) for agent_id, got in handled) == {(2, 2): 5, (3, 3): 5}
    assert {got.is_durable for _, got in handled} == {"durable" in options}
    assert message.to_agent == WORK


@pytest.mark.parametrize("ttl", [0, 20_000])
@pytest.mark.parametrize("size", [1, 8_000, INLINE_BYTES + 1])
@directed
async def test_messages_keep_their_fields_under_backpressure(mesh, size, ttl):
    planner, handled = await start(mesh, window_bytes=65_536)
    messages = [
        zmesh.AgentMessage(1, WORK, bytes(size), zmesh.MessageType.QUERY, number, ttl, message_id=f"task-{number}")
        for number in range(40)
    ]
    receipts = await asyncio.gather(*(send(planner, message) for message in messages))
    await mesh.until(lambda: len(handled) == 40, 10)

    def fields(message):
        return message.timestamp, message.message_id, message.from_agent, message.message_type, message.payload

    assert [receipt.message_id for receipt in receipts] == [message.message_id for message in messages]
    assert sorted(fields(got) for _, got in handled) == [fields(message) for message in messages]


@directed
async def test_messages_between_full_workers_keep_their_ids(mesh):
    """Each task creates three more, up to a depth of five."""
    seen = []

    def handler_on(node):
        async def handle(message):
            seen.append((message.message_id, message.payload.decode()))
            await asyncio.sleep(0.01)
            if len(message.payload) < 6:
                for name in (message.payload + branch for branch in (b"a", b"b", b"c")):
                    to = zmesh.Capability("work", zmesh.Choice.RENDEZVOUS, key=name.decode())
                    await node.network.send_message(zmesh.AgentMessage(1, to, name, message_id=name.decode()))

        return handle

    for name, agent_id in WORKERS.items():
        node = await mesh.node(name)
        await node.agent(agent_id, ["work"], handler_on(node), concurrency=1, mailbox_limit=2)
    await mesh.until(lambda: len(node.network.registry.agents("work")) == 2, 5)
    await send(node, zmesh.AgentMessage(1, WORK, b"a", message_id="a"))
    await mesh.until(lambda: len(seen) == sum(3**depth for depth in range(6)), 60)
    assert [message_id for message_id, _ in seen] == [name for _, name in seen]


@each_way
@directed
async def test_the_first_message_of_a_new_node_finds_its_capability(mesh, options):
    _, handled = await start(mesh)
    newcomer = DirectedNode(mesh, "newcomer")
    await newcomer.start()
    await send(newcomer, zmesh.AgentMessage(1, WORK), **options)
    await mesh.until(lambda: handled, 5)


@each_way
@directed
async def test_a_named_node_gets_all_messages(mesh, options):
    planner, handled = await start(mesh)
    for _ in range(4):
        await send(planner, zmesh.AgentMessage(1, zmesh.Capability("work", node="south")), **options)
    await mesh.until(lambda: len(handled) == 4, 5)
    assert {agent_id for agent_id, _ in handled} == {3}


@directed
async def test_the_other_worker_takes_over_the_durable_messages_of_a_lost_one(mesh):
    planner, handled = await start(mesh)
    mesh.power_off("north")
    for _ in range(6):
        await send(planner, zmesh.AgentMessage(1, WORK), durable=True)
    await mesh.until(lambda: len(handled) == 6, 60)
    assert {agent_id for agent_id, _ in handled} == {3}


@each_way
@pytest.mark.parametrize("to", [zmesh.Capability(""), zmesh.Capability("work", node=""), "work"], ids=repr)
@directed
async def test_an_invalid_destination_is_refused_at_once(mesh, to, options):
    planner, _ = await start(mesh)
    with pytest.raises((zmesh.UsageError, zmesh.UnknownAgent), match=r"must|write zmesh\.Capability"):
        await asyncio.wait_for(send(planner, zmesh.AgentMessage(1, to), **options), 1)


def test_type_checkers_see_a_constructor_with_all_fields():
    tree = ast.parse(inspect.getsource(model))
    [declared] = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef) and node.name == "__init__"]
    assert [argument.arg for argument in declared.args.args] == ["self", *zmesh.AgentMessage.__struct_fields__]
