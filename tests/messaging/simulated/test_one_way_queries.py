"""An answer to a one-way message of the type QUERY cannot be delivered, and is reported."""

from __future__ import annotations

import asyncio

import pytest

import zmesh
from tests.messaging.simulated.test_interleaved import AGENTS, connected
from tests.support.meshes import simulated
from tests.support.real_meshes import until

QUERY = zmesh.MessageType.QUERY
WARNING = "to a one-way QUERY is dropped: its sender must use request()"


@pytest.mark.parametrize("is_durable", [False, True])
@pytest.mark.parametrize("answer", [b"42", zmesh.AgentMessage(0, payload=b"42")], ids=["bytes", "message"])
@simulated
async def test_dropped_answers_are_counted_and_logged_once(mesh, caplog, answer, is_durable):
    a, b = await mesh.pair()
    sender = await a.register_agent(1)
    await b.register_agent(2, handler=lambda _: answer)
    await a.registry.wait_for_agent(2)
    for _ in range(3):
        await sender.send(2, b"?", message_type=QUERY, durable=is_durable)
    await until(lambda: b.statistics().unwanted_replies == 3, "all answers are counted")
    assert caplog.text.count(f"agent 2 {WARNING}") == 1


@simulated
async def test_answers_to_queries_that_alternate_between_agents_are_reported(mesh, caplog):
    sender, _ = await connected(mesh, lambda _: b"42")
    for to in [*AGENTS] * 10:
        await sender.send(to, b"?", message_type=QUERY)
    await until(lambda: mesh.nodes[1].statistics().unwanted_replies == 10 * len(AGENTS), "all answers are counted")
    assert caplog.text.count(WARNING) == len(AGENTS)


@simulated
async def test_commands_requests_and_queries_without_an_answer_are_not_reported(mesh, caplog):
    a = await mesh.node("a")
    sender = await a.register_agent(1)
    await a.register_agent(2, handler=lambda message: message.payload)
    await a.register_agent(3, handler=lambda _: sender.send(2, b"a receipt is no answer"))
    for is_durable in (False, True):
        await sender.send(2, b"42", durable=is_durable)
        await sender.send(2, b"", message_type=QUERY, durable=is_durable)
    await sender.send(3, b"?", message_type=QUERY)
    assert (await sender.request(2, b"42")).message_type is zmesh.MessageType.RESPONSE
    await asyncio.sleep(5)
    assert a.statistics().unwanted_replies == 0
    assert WARNING not in caplog.text


@simulated
async def test_reply_to_a_one_way_query_names_the_remedy(mesh):
    a = await mesh.node("a")
    agent = await a.register_agent(1)
    await a.send_message(zmesh.AgentMessage(1, 1, b"?", QUERY))
    with pytest.raises(zmesh.UsageError, match=r"only a message from request\(\)"):
        await agent.reply(await anext(agent), b"42")
