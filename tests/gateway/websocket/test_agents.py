"""A WebSocket client with its own agent id, broadcasts, and the details of messages and values."""

import asyncio

import pytest

import zmesh
from tests.gateway.support.clients import Client
from tests.gateway.support.simulated import at_desk
from zmesh import AgentMessage, MessageType


@at_desk
async def test_a_client_broadcasts_and_gets_details_only_if_it_asks(desk):
    python = await desk.network.register_agent(1)
    async with (
        await Client(desk).begin(token=desk.token(), agent_id="3", details=True) as client,
        await Client(desk).begin(token=desk.token(), agent=True) as plain,
    ):
        assert client.welcome["agent"] == "3"
        await client.ask("broadcast", text="hello", message_id="mine", timestamp=7)
        got = await anext(python)
        assert (got.from_agent, got.to_agent, got.message_id, got.timestamp) == (3, None, "mine", 7)
        assert await plain.next() == {"op": "published", "from": "3", "node": "desk", "text": "hello"}

        details = {"message_id": "m", "message_type": 0, "priority": 1, "timestamp": 9, "ttl_ms": 0}
        for to in None, 3:
            await desk.network.send_message(AgentMessage(1, to, b"x", MessageType.STATE_SYNC, 9, message_id="m"))
            assert (await client.next())["details"] == details
        assert "details" not in await plain.next()

        first = await client.ask("put", key="k", text="first")
        await desk.network.state.put("k", b"\xff", agent_id=1)
        await client.ask("put", key="k", text="mine", seen=first["seen"])
        conflicts = [{"data": "/w==", "version": 2, "agent": "1"}]
        for op in await client.ask("get", key="k"), await client.ask("watch", prefix="k"):
            assert (op["text"], op["details"]["agent"], op["details"]["conflicts"]) == ("mine", "3", conflicts)
        assert "details" not in await plain.ask("get", key="k")
        await plain.ask("put", key="k", text="both", seen=op["seen"])
        assert [(each.data, each.agent_id) for each in await desk.network.state.siblings("k")] == [(b"both", 0)]


@at_desk
async def test_a_restarted_client_gets_its_id_back_but_takes_nobody_elses(desk):
    token = desk.token("anna")
    crashed = await Client(desk).begin(token=token, agent_id=3)
    assert (await Client(desk).begin(token=token, agent_id=3)).welcome["error"] == "AgentExists"
    crashed.break_off()
    await asyncio.sleep(0.1)
    assert (await Client(desk).begin(token=desk.token("bert"), agent_id=3)).welcome["error"] == "AgentExists"
    async with await Client(desk).begin(token=token, agent_id=3) as client:
        assert client.welcome["agent"] == "3"
        await client.ask("token", token=desk.token("weaker", may=["ask shout"]))
        with pytest.raises(zmesh.HandlerFailed, match="offer the agent id 3"):
            await (await desk.network.register_agent()).request(3)
