"""AI assistants at the gateway: the official client is satisfied, and no message is lost on the way."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import httpx2
import mcp
import pytest
from mcp.client.streamable_http import streamable_http_client

import zmesh
from tests.gateway.support.gateways import gateway, new_token, shown
from tests.gateway.support.simulated import at_desk
from tests.support.real_meshes import PATIENCE_S, in_loop, until
from zmesh.frontend.authorization import ClientRights, Frontend
from zmesh.gateway.mcp.assistant import MAX_LISTED, Assistant
from zmesh.gateway.mcp.inbox import CLIENT_TIMEOUT_S, MAX_HELD, MAX_HELD_BYTES, MAX_MESSAGES
from zmesh.gateway.mcp.jsonrpc import (
    CAPABILITIES_KEY,
    CURRENT_VERSION,
    MAX_BATCH_MESSAGES,
    SUPPORTED_VERSIONS,
    VERSION_KEY,
)
from zmesh.gateway.mcp.tool_parameters import MAX_WAIT_S
from zmesh.gateway.services.gateway import TOKEN_CHECK_S
from zmesh.tools.commands.mcp import StdioServer

ACCEPT = {"Accept": "application/json, text/event-stream"}


@asynccontextmanager
async def assistant(client: aiohttp.ClientSession, token: str, mode: str = "auto") -> AsyncIterator[mcp.Client]:
    """The official client, with this token."""
    async with client.get("/openapi.json") as answer:
        url = str(answer.url.with_path("/mcp"))
    async with (
        httpx2.AsyncClient(headers=shown(token), timeout=PATIENCE_S) as http,
        mcp.Client(streamable_http_client(url, http_client=http), mode=mode) as made,
    ):
        yield made


async def use(client: mcp.Client, tool: str, **arguments: Any) -> Any:
    """What a tool says."""
    result = await client.call_tool(tool, arguments)
    assert not result.is_error, result
    return json.loads(result.content[0].text)["result"]


@pytest.mark.parametrize("mode", ["legacy", "auto", "2026-07-28"])
@in_loop
async def test_the_official_client_is_satisfied(tmp_path: Path, mode: str) -> None:
    async with gateway(tmp_path) as (network, client):
        await network.register_agent(7, ["echo"], handler=lambda message: message.payload)
        async with assistant(client, new_token(network, "ada"), mode) as ada:
            assert (ada.protocol_version == "2026-07-28") is (mode != "legacy")
            assert {"who", "ask", "send", "read"} <= {tool.name for tool in (await ada.list_tools()).tools}
            assert await use(ada, "ask", to="echo", text="grüße") == "grüße"
            refused = await ada.call_tool("ask", {"to": "nobody", "text": "hi", "timeout_s": 1})
            assert (refused.is_error, "nobody" in refused.content[0].text) == (True, True)


@pytest.mark.parametrize(
    ("tool", "arguments", "expected"),
    [
        ("ask", {"to": 7, "text": "hi"}, '"result": "hi"'),  # as 'who' writes an id
        ("ask", {"to": "7", "text": "hi", "timeout_s": "5"}, '"result": "hi"'),
        ("read", {"wait_s": None, "seen": None}, '"result": []'),
        ("read", {"wait_s": -1}, "'wait_s' of read must be a non-negative number, not -1"),
        ("ask", {"to": "7", "text": 5}, "'text' of ask must be a string, not 5"),
        ("ask", {"to": "7", "text": None}, "ask needs 'text'; it takes to, text, timeout_s"),
        ("ask", {"to": "7", "text": "", "timeout": 5}, "ask has no 'timeout'"),
        ("send", {"to": "8", "text": "hi"}, "for the agent 8, which is offline"),
        ("send", {"to": "8", "text": "hi"}, "only when that agent and the gateway's node are running at the same time"),
        ("send", {"to": "7", "text": "hi"}, "stored, and being delivered"),
    ],
)
@in_loop
async def test_a_tool_takes_what_can_be_meant_and_explains_the_rest(
    tmp_path: Path, tool: str, arguments: dict[str, object], expected: str
) -> None:
    async with gateway(tmp_path) as (network, client):
        await network.register_agent(7, handler=lambda message: message.payload)
        async with assistant(client, new_token(network, "ada")) as ada:
            assert expected in (await ada.call_tool(tool, arguments)).content[0].text


@in_loop
async def test_an_assistant_hears_how_far_an_agent_is(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):

        async def work(message: zmesh.AgentMessage) -> bytes:
            await message.progress(0.5, "half")
            await message.progress(0.75)
            return b"done"

        await network.register_agent(7, ["work"], handler=work)
        reports: list[tuple[float, str | None]] = []

        async def on_progress(progress: float, total: float | None, text: str | None) -> None:
            reports.append((progress, text))

        async with assistant(client, new_token(network)) as ada:
            await ada.call_tool("ask", {"to": "work", "text": ""}, progress_callback=on_progress)
        assert reports == [(1, "half"), (2, "75%")]


@in_loop
async def test_two_assistants_talk(tmp_path: Path) -> None:
    async with (
        gateway(tmp_path) as (network, client),
        assistant(client, new_token(network, "ada")) as ada,
        assistant(client, new_token(network, "bob"), "legacy") as bob,
    ):
        assert await use(bob, "read") == []  # from now on others find it
        question = asyncio.create_task(use(ada, "ask", to="bob", text="what is 6 * 7?"))
        (message,) = await use(bob, "read", wait_s=PATIENCE_S)
        assert message["text"] == "what is 6 * 7?"
        await use(bob, "answer", message=message["message"], text="42")
        assert await question == "42"


async def read_by_hand(client: aiohttp.ClientSession, bob: dict[str, str], **arguments: object) -> list[dict[str, Any]]:
    """The messages that come with one call of ``read``."""
    call = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": {"name": "read", "arguments": arguments}}
    async with client.post("/mcp", json=call, headers=bob) as answer:
        messages: list[dict[str, Any]] = json.loads((await answer.json())["result"]["content"][0]["text"])["result"]
    return messages


@in_loop
async def test_what_an_assistant_did_not_get_comes_again(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):
        bob = shown(new_token(network, "bob"))
        assert await read_by_hand(client, bob) == []
        speaker = await network.register_agent(7)
        first = await speaker.send(zmesh.Capability("bob"), b"first")
        assert [each["text"] for each in await read_by_hand(client, bob, wait_s=60, seen=0)] == ["first"]
        # The laptop went to sleep, and its connection did not show it: it has seen nothing.
        (message,) = await read_by_hand(client, bob, wait_s=60, seen=0)
        assert message["text"] == "first"
        await speaker.send(zmesh.Capability("bob"), b"second")
        assert [each["text"] for each in await read_by_hand(client, bob, wait_s=60, seen=message["message"])] == [
            "second"
        ]
        await first.handled(PATIENCE_S)


@in_loop
async def test_a_message_is_not_read_by_a_connection_that_has_closed(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):
        bob = shown(new_token(network, "bob"))
        call = {"name": "read", "arguments": {"wait_s": 60}}
        async with client.post(
            "/mcp", json={"id": 1, "method": "tools/call", "params": call}, headers=bob | ACCEPT
        ) as answer:
            answer.close()  # the answer has begun: the assistant waits for a message
        assert await read_by_hand(client, bob) == []  # on a later connection: the gateway has noticed
        speaker = await network.register_agent(7)
        await speaker.send(zmesh.Capability("bob"), b"hi")
        assert [each["text"] for each in await read_by_hand(client, bob, wait_s=60)] == ["hi"]


@in_loop
async def test_a_request_that_is_given_up_is_cancelled(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):
        begun, cancelled = 0, 0

        async def wait(_: zmesh.AgentMessage) -> None:
            nonlocal begun, cancelled
            begun += 1
            try:
                await asyncio.Event().wait()
            finally:
                cancelled += 1

        await network.register_agent(7, ["slow"], handler=wait)
        for number, mode in enumerate(("legacy", "auto"), 1):
            async with assistant(client, new_token(network), mode) as ada:
                asking = asyncio.create_task(use(ada, "ask", to="slow", text=""))
                await until(lambda number=number: begun == number, "the handler runs")
                asking.cancel()
                await until(lambda number=number: cancelled == number, "it is cancelled")


@in_loop
async def test_a_token_limits_an_assistant_too(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):
        await network.register_agent(7, ["map"], handler=lambda message: message.payload)
        await network.register_agent(8, ["lock"], handler=lambda message: message.payload)
        await network.state.put("door", b"1234")
        async with assistant(client, new_token(network, "map2", may=["ask map", "read rooms/>"])) as ada:
            assert await use(ada, "ask", to="map", text="hi") == "hi"
            assert await use(ada, "keys") == []
            for tool, arguments in (
                ("ask", {"to": "lock", "text": ""}),
                ("ask", {"to": "8", "text": ""}),
                ("send", {"to": "lock", "text": ""}),
                ("publish", {"group": "lab", "text": ""}),
                ("get", {"key": "door"}),
                ("put", {"key": "rooms/hall", "text": ""}),
            ):
                result = await ada.call_tool(tool, arguments)
                assert (result.is_error, "does not allow" in result.content[0].text) == (True, True), tool
        assert network.registry.agents(capability="map2") == []  # nor may it offer anything


@in_loop
async def test_an_assistant_hears_the_groups_that_each_request_names(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):
        headers = shown(new_token(network, "ada", may=["subscribe to lab", "subscribe to hall"]))
        read = {"id": 1, "method": "tools/call", "params": {"name": "read", "arguments": {}}}
        for groups, status in (("?group=secret", 403), ("?group=lab", 200), ("?group=lab&group=hall", 200), ("", 200)):
            async with client.post(f"/mcp{groups}", json=read, headers=headers) as answer:
                assert answer.status == status, await answer.text()
        for group in ("lab", "hall", "secret"):
            await (await network.register_agent()).publish(group, group.encode())
        async with client.post("/mcp", json=read, headers=headers) as answer:
            text = (await answer.json())["result"]["content"][0]["text"]
        assert [message["group"] for message in json.loads(text)["result"]] == ["lab", "hall"]


@pytest.mark.parametrize(
    ("body", "headers", "status", "code"),
    [
        (b"{", {}, 400, -32700),
        (b"[]", {}, 400, -32600),
        (b'{"id": [1], "method": "ping"}', {}, 400, -32600),
        (b'{"id": 1, "method": "tools/call", "params": {"name": "who", "arguments": [1]}}', {}, 200, -32602),
        (b'{"id": 1, "method": "ping", "params": {"_meta": {"%b": "1999"}}}' % VERSION_KEY.encode(), {}, 200, -32022),
        (b'{"id": 1, "method": "shout"}', {}, 200, -32601),
        (b'{"id": 1, "method": "ping"}', {"MCP-Protocol-Version": "1999-01-01"}, 400, -32022),
        (b'{"id": 1, "method": "ping"}', {"MCP-Protocol-Version": "2026-07-28", "Mcp-Method": "x"}, 400, -32020),
    ],
)
@in_loop
async def test_what_is_no_request_of_the_protocol_gets_its_error(
    tmp_path: Path, body: bytes, headers: dict[str, str], status: int, code: int
) -> None:
    async with gateway(tmp_path) as (_, client), client.post("/mcp", data=body, headers=headers) as answer:
        assert (answer.status, (await answer.json())["error"]["code"]) == (status, code)


@in_loop
async def test_an_assistant_without_a_token_is_refused_and_finds_no_login_page(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (_, client):
        for path, status in (("/mcp", 401), ("/.well-known/oauth-protected-resource/mcp", 404)):
            async with client.request(
                "POST" if status == 401 else "GET", path, headers={"Authorization": ""}
            ) as answer:
                assert answer.status == status


@in_loop
async def test_only_a_request_that_was_read_can_be_answered(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client), assistant(client, new_token(network, "bob")) as bob:
        await use(bob, "keys")
        speaker = await network.register_agent(7)
        await speaker.send(zmesh.Capability("bob"), b"hello")
        (first,) = await use(bob, "read", wait_s=PATIENCE_S)
        await use(bob, "read")
        asking = asyncio.create_task(speaker.request(zmesh.Capability("bob"), b"delete all?", timeout_s=PATIENCE_S))
        while "unread_messages" not in (await bob.call_tool("keys", {})).content[0].text:
            pass
        guessed = await bob.call_tool("answer", {"message": first["message"] + 1, "text": "yes"})
        assert (guessed.is_error, "you have not read message" in guessed.content[0].text) == (True, True)
        (second,) = await use(bob, "read")
        await use(bob, "answer", message=second["message"], text="no")
        assert (await asking).payload == b"no"


# -- in simulated time -------------------------------------------------------------------------------------------------


META = {VERSION_KEY: CURRENT_VERSION, CAPABILITIES_KEY: {}}


def call_of(tool, **arguments):
    params = {"name": tool, "arguments": arguments, "_meta": META}
    return json.dumps({"id": 1, "method": "tools/call", "params": params}).encode()


async def use_tool(desk, token, tool, **arguments):
    """What a tool says; a text if it has failed."""
    result = json.loads((await desk.call("POST", "/mcp", token, call_of(tool, **arguments)))[1])["result"]
    return result["content"][0]["text"] if result["isError"] else json.loads(result["content"][0]["text"])


def texts(answer, field="result"):
    return [message["text"] for message in answer.get(field, ())]


@at_desk
async def test_an_assistant_leaves_the_mesh_when_its_token_is_revoked(desk):
    for _ in range(2):
        await use_tool(desk, desk.token("bob"), "read")
        assert desk.network.registry.agents(capability="bob") != []
        desk.revoke("bob")
        await asyncio.sleep(TOKEN_CHECK_S + 1)
        assert desk.network.registry.agents(capability="bob") == []


@at_desk
async def test_an_assistant_with_a_new_token_has_only_the_rights_of_that_token(desk):
    assert await use_tool(desk, desk.token("bob"), "put", key="door", text="1234") == {"result": "written"}
    desk.revoke("bob")
    bob = desk.token("bob", may=["ask shout"])
    assert "does not allow you to read door" in await use_tool(desk, bob, "get", key="door")
    await asyncio.sleep(TOKEN_CHECK_S + 1)
    assert await use_tool(desk, bob, "ask", to="shout", text="a") == {"result": "A"}


@pytest.mark.parametrize("more", [{}, {"not_listed": 1}])
@at_desk
async def test_a_list_that_is_cut_says_so(desk, more):
    keys = [f"{number:03}" for number in range(MAX_LISTED + len(more))]
    for key in keys:
        await desk.network.state.put(key, b"")
    assert await use_tool(desk, desk.token(), "keys") == {"result": keys[:MAX_LISTED], **more}


@pytest.mark.slow
@at_desk
async def test_an_assistant_reads_only_so_many_messages_at_once_and_waits_only_so_long(desk):
    bob, loop = desk.token("bob"), asyncio.get_running_loop()
    began = loop.time()
    assert await use_tool(desk, bob, "read", wait_s=MAX_WAIT_S + 10) == {"result": []}
    assert loop.time() - began == pytest.approx(MAX_WAIT_S, abs=1)
    for _ in range(MAX_MESSAGES + 1):
        await (await desk.network.register_agent()).send(zmesh.Capability("bob"), b"hi")
    await asyncio.sleep(1.0)
    first = await use_tool(desk, bob, "read")
    assert (len(first["result"]), first["unread_messages"]) == (MAX_MESSAGES, 1)
    assert len((await use_tool(desk, bob, "read"))["result"]) == 1


@at_desk
async def test_a_request_waits_for_its_one_answer_however_often_the_assistant_reads(desk):
    bob = desk.token("bob")
    await use_tool(desk, bob, "read")
    asking = asyncio.ensure_future((await desk.network.register_agent()).request(zmesh.Capability("bob"), b"well?"))
    (message,) = (await use_tool(desk, bob, "read", wait_s=1))["result"]
    number = message["message"]
    assert await use_tool(desk, bob, "read") == {"result": []}
    assert "there is no message" in await use_tool(desk, bob, "answer", message=number + 1, text="")
    assert await use_tool(desk, bob, "answer", message=number, text="yes") == {"result": "answered"}
    assert "is not waiting for an answer" in await use_tool(desk, bob, "answer", message=number, text="no")
    assert (await asking).payload == b"yes"


@at_desk
async def test_messages_whose_answer_could_not_be_sent_come_again(desk):
    bob = desk.token("bob")
    await use_tool(desk, bob, "read")
    await (await desk.network.register_agent()).send(zmesh.Capability("bob"), b"hi")
    reading = desk.begin("POST", "/mcp", bob, call_of("read"), **ACCEPT)
    await asyncio.sleep(0.1)
    assert "unread_messages" not in await use_tool(desk, bob, "keys")
    reading.said.put_nowait({"type": "http.disconnect"})  # while that event is written
    await reading.task
    assert texts(await use_tool(desk, bob, "read")) == ["hi"]


@at_desk
async def test_a_request_is_cancelled_only_with_its_own_token_and_session(desk):
    ada, bob = desk.token("ada"), desk.token("bob")
    reading = desk.begin("POST", "/mcp", bob, call_of("read", wait_s=60), **{"Mcp-Session-Id": "one"})
    cancel = json.dumps({"method": "notifications/cancelled", "params": {"requestId": 1}}).encode()
    for token, session, has_ended in ((ada, "one", False), (bob, "other", False), (bob, "one", True)):
        await asyncio.sleep(1.0)
        assert (await desk.call("POST", "/mcp", token, cancel, **{"Mcp-Session-Id": session}))[0] == 202
        await asyncio.sleep(1.0)
        assert reading.heard.full() is has_ended


@pytest.mark.parametrize(
    ("changed", "status"),
    [
        ({}, 200),
        ({"Mcp-Name": "=?base64?a2V5cw==?="}, 200),
        ({"Mcp-Name": "put"}, 400),
        ({"Mcp-Name": "=?base64?!?="}, 400),
        ({"Mcp-Method": "ping"}, 400),
    ],
)
@at_desk
async def test_the_headers_by_which_a_proxy_decides_must_match_the_message(desk, changed, status):
    headers = {"MCP-Protocol-Version": CURRENT_VERSION, "Mcp-Method": "tools/call", "Mcp-Name": "keys"} | changed
    assert (await desk.call("POST", "/mcp", desk.token(), call_of("keys"), **headers))[0] == status


@at_desk
async def test_an_assistant_finds_agents_publishes_and_reads_shared_values(desk):
    bob, member = desk.token("bob"), await desk.network.register_agent(8)
    await member.join_group("news")
    agents = (await use_tool(desk, bob, "who"))["result"]
    assert [(each["can"], "you" in each) for each in agents] == [(["shout"], False), ([], False), (["bob"], True)]
    assert await use_tool(desk, bob, "publish", group="news", text="hi") == {"result": "published"}
    assert (await anext(member)).payload == b"hi"
    await use_tool(desk, bob, "put", key="door", text="1234")
    assert await use_tool(desk, bob, "get", key="door") == {"result": {"versioned": "1234"}}
    assert "no agent currently has the capability 'fly'" in await use_tool(desk, bob, "send", to="fly", text="")


@at_desk
async def test_a_tool_is_cancelled_when_its_caller_disconnects(desk):
    bob = desk.token("bob")
    reading = desk.begin("POST", "/mcp", bob, call_of("read", wait_s=60))
    await asyncio.sleep(1.0)
    reading.said.put_nowait({"type": "http.disconnect"})
    await asyncio.sleep(1.0)
    assert (await use_tool(desk, desk.token("ada"), "send", to="bob", text="hi"))["result"].startswith(
        "stored, and being delivered"
    )
    (message,) = (await use_tool(desk, bob, "read", wait_s=5))["result"]
    assert "is not waiting for an answer" in await use_tool(desk, bob, "answer", message=message["message"], text="")


# -- callers that have gone --------------------------------------------------------------------------------------------


@at_desk
async def test_only_the_latest_read_gets_a_message(desk):
    bob, speaker = desk.token("bob"), await desk.network.register_agent()
    first = asyncio.ensure_future(use_tool(desk, bob, "read", wait_s=600))
    await asyncio.sleep(1.0)
    given_up = desk.begin("POST", "/mcp", bob, call_of("read", wait_s=600), **ACCEPT)
    assert await asyncio.wait_for(first, 1.0) == {"result": []}
    reading = asyncio.ensure_future(use_tool(desk, bob, "read", wait_s=5))
    await asyncio.sleep(0.1)
    await speaker.send(zmesh.Capability("bob"), b"hi")
    assert texts(await reading) == ["hi"]
    given_up.said.put_nowait({"type": "http.disconnect"})  # which says nothing about the later call
    await given_up.task
    assert await use_tool(desk, bob, "read") == {"result": []}


@pytest.mark.parametrize("how", ["sent", "published", "asked"])
@at_desk
async def test_messages_that_went_to_a_read_after_a_wait_are_repeated_once(desk, how):
    bob, speaker = desk.token("bob"), await desk.network.register_agent()
    given_up = asyncio.ensure_future(desk.call("POST", "/mcp?group=team", bob, call_of("read", wait_s=600)))
    await asyncio.sleep(2 * CLIENT_TIMEOUT_S)
    say = {"sent": speaker.send, "published": speaker.publish, "asked": speaker.request}[how]
    saying = asyncio.ensure_future(say("team" if how == "published" else zmesh.Capability("bob"), b"hi"))
    await given_up
    again = await asyncio.wait_for(use_tool(desk, bob, "read", wait_s=600), CLIENT_TIMEOUT_S)
    assert (texts(again), texts(again, "repeated")) == ([], ["hi"])
    assert await use_tool(desk, bob, "read") == {"result": []}
    await use_tool(desk, bob, "answer", message=again["repeated"][0]["message"], text="")
    await saying


@at_desk
async def test_a_message_that_the_assistant_has_seen_is_not_repeated(desk):
    bob = desk.token("bob")
    reading = asyncio.ensure_future(use_tool(desk, bob, "read", wait_s=600))
    await asyncio.sleep(2 * CLIENT_TIMEOUT_S)
    await (await desk.network.register_agent()).send(zmesh.Capability("bob"), b"hi")
    assert await use_tool(desk, bob, "read", seen=(await reading)["result"][0]["message"]) == {"result": []}


@pytest.mark.parametrize(("kept", "size"), [(1000, 4), (8, 1024 * 1024)])
@at_desk
async def test_a_closed_assistant_holds_up_no_group_and_learns_what_it_has_missed(desk, kept, size):
    bob, speaker = desk.token("bob"), await desk.network.register_agent()
    await desk.call("POST", "/mcp?group=team", bob, call_of("keys"))
    for number in range(kept + 30):
        await speaker.publish("team", (b"%d" % number).ljust(size))
    await asyncio.sleep(1.0)
    first = await use_tool(desk, bob, "read")
    assert (int(texts(first)[0]), first["missed_messages"]) == (30, 30)


@pytest.mark.parametrize(("held", "size"), [(MAX_HELD, 1), (4, MAX_HELD_BYTES // 4)])
@at_desk
async def test_senders_do_not_wait_for_a_closed_assistant_and_durable_messages_do(desk, held, size):
    bob, speaker = desk.token("bob"), await desk.network.register_agent()
    await use_tool(desk, bob, "read")
    async with asyncio.timeout(5.0):
        for _ in range(held + 40):
            await speaker.send(zmesh.Capability("bob"), bytes(size))
    with pytest.raises(zmesh.HandlerFailed, match=f"this assistant has reached its limit of {held} unread messages"):
        await speaker.request(zmesh.Capability("bob"), bytes(size))
    await speaker.send(zmesh.Capability("bob"), bytes(size), durable=True)
    await asyncio.sleep(1.0)
    assert (await use_tool(desk, bob, "keys"))["unread_messages"] == held + 1


# -- the protocol ------------------------------------------------------------------------------------------------------


async def exchange(desk, message, version=None):
    """The status and the content of the answer to a message, which has the headers that its version wants."""
    headers = {} if version is None else {"MCP-Protocol-Version": version}
    if isinstance(message, dict):
        headers |= {"Mcp-Method": message["method"], "Mcp-Name": message.get("params", {}).get("name", "")}
    body = message if isinstance(message, bytes) else json.dumps(message).encode()
    status, content = await desk.call("POST", "/mcp", desk.token(), body, **headers)
    return status, json.loads(content or "null")


@at_desk
async def test_each_version_gets_its_own_fields_and_methods(desk):
    assert (await exchange(desk, {"id": 1, "method": "ping"}, "2025-11-25"))[1]["result"] == {}
    assert list((await exchange(desk, {"id": 1, "method": "tools/list"}))[1]["result"]) == ["tools"]
    _, found = await exchange(desk, {"id": 1, "method": "server/discover", "params": {"_meta": META}}, CURRENT_VERSION)
    assert (found["result"]["resultType"], found["result"]["supportedVersions"]) == (
        "complete",
        list(SUPPORTED_VERSIONS),
    )
    for method, params, version, status, code in (
        ("ping", {"_meta": META}, CURRENT_VERSION, 404, -32601),
        ("initialize", {"_meta": META}, CURRENT_VERSION, 404, -32601),
        ("shout", {"_meta": META}, CURRENT_VERSION, 404, -32601),
        ("tools/list", {}, CURRENT_VERSION, 400, -32602),
        ("tools/list", {"_meta": {VERSION_KEY: CURRENT_VERSION}}, CURRENT_VERSION, 400, -32602),
        ("tools/list", {"_meta": META | {VERSION_KEY: "1999"}}, CURRENT_VERSION, 400, -32020),
        ("tools/call", {"_meta": META, "name": "fly"}, CURRENT_VERSION, 200, -32602),
        ("tools/list", {"_meta": META | {VERSION_KEY: "1999"}}, "1999", 400, -32022),
    ):
        came, refusal = await exchange(desk, {"id": 5, "method": method, "params": params}, version)
        assert (came, refusal["id"], refusal["error"]["code"]) == (status, 5, code)
    assert refusal["error"]["data"]["supported"] == list(SUPPORTED_VERSIONS)


BATCH = [
    {"id": 1, "method": "ping"},
    {"method": "notifications/initialized"},
    5,
    json.loads(call_of("keys")) | {"id": 2},
]


@at_desk
async def test_a_batch_is_answered_in_the_versions_that_have_batches(desk):
    status, answers = await exchange(desk, BATCH, "2025-03-26")
    assert (status, [each.get("id", "none") for each in answers]) == (200, ["none", 1, 2])
    assert await exchange(desk, BATCH[1:2]) == (202, None)
    assert (await exchange(desk, BATCH, "2025-06-18"))[0] == 400
    assert (await exchange(desk, BATCH[:1] * (MAX_BATCH_MESSAGES + 1)))[0] == 400
    bob, written = Assistant("bob"), []
    await bob.register(desk.network)
    requests = StdioServer(bob, written.append)
    requests.receive(json.dumps(BATCH).encode())
    await requests.finish()
    assert written == [answers]


@pytest.mark.parametrize(
    "value", [b"[" * 100_000 + b"]" * 100_000, b"1e999", b"9" * 5000], ids=["deep", "large", "long"]
)
@at_desk
async def test_a_request_that_cannot_be_decoded_is_answered_with_its_id(desk, value):
    status, refusal = await exchange(desk, b'{"params": {"text": "]}\\"", "more": %b}, "id": 5}' % value)
    assert (status, refusal["id"], refusal["error"]["code"]) == (400, 5, -32700)


@at_desk
async def test_a_tool_continues_the_trace_that_its_request_names(desk):
    heard, trace = [], {"traceparent": f"00-{'a' * 32}-{'b' * 16}-01", "tracestate": "own=1"}
    await desk.network.register_agent(8, handler=lambda message: heard.append(message.trace_headers))
    call = json.loads(call_of("ask", to="8", text=""))
    call["params"]["_meta"] |= trace
    await desk.call("POST", "/mcp", desk.token(), json.dumps(call).encode(), traceparent=f"00-{'c' * 32}-{'d' * 16}-01")
    assert heard == [trace]


@at_desk
async def test_a_tool_that_fails_unexpectedly_is_answered_and_reported(desk):
    class BrokenRights(ClientRights):
        def check(self, act, target):
            raise asyncio.CancelledError

    bob, written = Assistant("bob"), []
    await bob.register(desk.network, BrokenRights(desk.network, Frontend.MCP))
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)
    requests = StdioServer(bob, written.append)
    requests.receive(call_of("get", key="door"))
    await requests.finish()
    assert [each["error"]["code"] for each in written] == [-32603]
    assert [each.kind for each in desk.network.past_incidents()] == ["internal_error"]
