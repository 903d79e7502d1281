"""Requests without a reply, acknowledgements of many messages, and what a fast ZeroMQ client can still rely on."""

import asyncio

import pytest

import zmesh
from tests.gateway.zeromq.test_agents import registered
from tests.gateway.zeromq.test_frontend import with_frontend


@with_frontend
async def test_a_send_without_a_reply_reports_only_its_error(front):
    python = await front.network.register_agent(1)
    agent = await registered(front)
    await agent.post("send", to=1, value=0, reply=False)
    await agent.post("broadcast", value=1, reply=False)
    await agent.post("send", to="nobody", value=2, reply=False)
    await agent.post("send", to=1, value=3, reply=False)
    await agent.post("send", to=1, value=4, message_id="last")
    assert (await agent.item()).startswith("UnknownAgent")
    assert await agent.item() == {"message_id": "last"}
    assert sorted([int((await anext(python)).payload) for _ in range(4)]) == [0, 1, 3, 4]


@with_frontend
async def test_one_acknowledgement_covers_the_messages_that_it_lists(front):
    python = await front.network.register_agent()
    agent = await registered(front, concurrency=5)
    asking = [asyncio.ensure_future(python.request(3, b"?")) for _ in range(5)]
    ids = [(await agent.item())["id"] for _ in asking]
    await agent.post("ack", id=ids[:2], value="yes", reply=False)
    assert await agent.call("ack", id=[ids[0], ids[2], ids[3]], error="no") is False
    assert [(await each).payload for each in asking[:2]] == [b'"yes"'] * 2
    for each in asking[2:4]:
        with pytest.raises(zmesh.HandlerFailed, match="no"):
            await each
    assert await agent.call("ack", id=ids[4:]) is True
    assert (await asking[4]).payload == b""
    assert "InvalidArguments" in await agent.call("ack", id=[0] * 10_001, reply=False)
