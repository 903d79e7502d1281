"""The HTTP API as its users call it. Each answer is what its description in OpenAPI says."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path
from typing import Any

import aiohttp
import jsonschema
import pytest

import zmesh
from tests.gateway.support.gateways import gateway
from tests.gateway.support.simulated import at_desk
from tests.support.real_meshes import PATIENCE_S, in_loop, until
from zmesh.base.config import JOINED_LAST
from zmesh.base.model import now_ms
from zmesh.gateway.http.sse import KEEPALIVE_S
from zmesh.security.keystore import Keystore
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.node_prompt import run_line


async def described(client: aiohttp.ClientSession) -> dict[str, Any]:
    async with client.get("/openapi.json") as answer:
        description: dict[str, Any] = await answer.json()
    return description


def check(description: dict[str, Any], operation: str, status: int, media_type: str, data: object) -> None:
    """Fail where an answer is not what the description says."""
    named = [each for path in description["paths"].values() for each in path.values()]
    (found,) = [each for each in named if each["operationId"] == operation]
    said = found["responses"].get(str(status), found["responses"]["default"])["content"]
    schema = said.get(media_type)
    assert schema is not None, f"{operation} answers {media_type}, and may answer {list(said)}"
    schema = {"oneOf": list(schema["x-events"].values())} if "x-events" in schema else schema["schema"]
    data = data.decode("latin-1") if isinstance(data, bytes) else data
    jsonschema.validate(data, {**schema, "components": description["components"]})


async def events(answer: aiohttp.ClientResponse) -> AsyncIterator[tuple[str, Any]]:
    """Names and data of server-sent events."""
    name = ""
    async for line in answer.content:
        field, _, value = line.decode().rstrip("\n").partition(": ")
        if field == "event":
            name = value
        elif field == "data":
            yield name, json.loads(value)


@in_loop
async def test_an_agent_is_asked_by_its_id_or_its_capability(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):
        await network.register_agent(7, ["shout", "text/loud"], handler=lambda message: message.payload.upper())
        for to in ("7", "shout", "text/loud", "shout?choice=sticky&key=me&timeout_s=5"):
            async with client.post(f"/v1/request/{to}", data=b"hello") as answer:
                assert (answer.status, await answer.read()) == (200, b"HELLO")
                assert answer.headers["Zmesh-Agent"] == "7"


@in_loop
async def test_what_a_request_sends_belongs_to_its_trace(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):
        heard: list[dict[str, str]] = []
        await network.register_agent(7, handler=lambda message: heard.append(message.trace_headers))
        trace = {"traceparent": "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"}
        for headers in ({}, trace, {}):
            async with client.post("/v1/request/7", headers=headers) as answer:
                assert answer.status == 200
        assert heard == [{}, trace, {}]
        lines = [("TraceParent", trace["traceparent"]), ("tracestate", "a=1"), ("TraceState", "b=2")]
        async with client.post("/v1/request/7", headers=[(name.lower(), text) for name, text in lines]):
            pass
        with network.continue_trace(dict(lines)):
            await (await network.register_agent()).request(7, b"")
        assert heard[3:] == [trace | {"tracestate": "a=1,b=2"}] * 2


@pytest.mark.parametrize(
    ("payload", "media_type"),
    [
        (b'{"a": 1}', "application/json"),
        (b"[not json", "text/plain"),
        (b"<script>alert(1)</script>", "text/plain"),  # never as a page
        (b"\xff\x00", "application/octet-stream"),
    ],
)
@in_loop
async def test_an_answer_is_the_bytes_of_the_agent(tmp_path: Path, payload: bytes, media_type: str) -> None:
    async with gateway(tmp_path) as (network, client):
        await network.register_agent(7, handler=lambda message: message.payload)
        async with client.post("/v1/request/7", data=payload) as answer:
            assert (await answer.read(), answer.content_type) == (payload, media_type)
            assert answer.headers["X-Content-Type-Options"] == "nosniff"
            assert "default-src 'none'" in answer.headers["Content-Security-Policy"]
            assert answer.headers["Cache-Control"] == "no-store"


@in_loop
async def test_every_operation_answers_as_it_is_described(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):
        await network.register_agent(7, ["echo"], handler=lambda message: message.payload)
        description = await described(client)
        calls = [
            ("nodes", "GET", "/v1/nodes", None),
            ("agents", "GET", "/v1/agents?capability=echo", None),
            ("functions", "GET", "/v1/functions", None),
            ("request", "POST", "/v1/request/echo", b"hi"),
            ("send", "POST", "/v1/send/echo?until=handled&priority=high&ttl_ms=9000", b"hi"),
            ("send", "POST", "/v1/send/7?durable=true&until=handled", b"hi"),
            ("publish", "POST", "/v1/publish/lab.news?key=a", b"hi"),
            ("clear_retained", "POST", "/v1/clear_retained/lab.news?key=a", None),
            ("backlogs", "GET", "/v1/backlogs", None),
            ("topics", "GET", "/v1/topics", None),
            ("put", "PUT", "/v1/state/rooms/hall", b"\xff"),
            ("put", "PUT", "/v1/state/door?strong=true", b"1234"),
            ("state_text", "PUT", "/v1/state-text?key=door&strong=true", b"1234"),
            ("state_rows", "GET", "/v1/state-rows", None),
            ("value", "GET", "/v1/state/rooms/hall", None),
            ("value", "GET", "/v1/state/door?strong=true", None),
            ("counter", "POST", "/v1/counter/visits?add=3", None),
            ("value", "GET", "/v1/state/visits", None),
            ("state", "GET", "/v1/state", None),
            ("state", "GET", "/v1/state?strong=true&prefix=d", None),
            ("leaders", "GET", "/v1/leaders", None),
            ("function_history", "GET", "/v1/function-history", None),
            ("dead_letters", "GET", "/v1/dead-letters", None),
            ("dead_letter", "GET", "/v1/dead-letters/show/1/desk", None),  # 400, since there is none
            ("dead_letter_payload", "GET", "/v1/dead-letters/payload/1/desk", None),
            ("replay_dead_letters", "POST", "/v1/dead-letters/replay", b'[{"node_id": "desk", "until_ms": 1}]'),
            ("purge_dead_letters", "POST", "/v1/dead-letters/purge", b'[{"node_id": "desk", "until_ms": 1}]'),
            ("losses", "GET", "/v1/losses?count=5", None),
            ("incidents", "GET", "/v1/incidents", None),
            ("audit", "GET", "/v1/audit", None),
            ("why", "GET", "/v1/why/nobody:knows:it", None),
            ("delete", "DELETE", "/v1/state/rooms/hall", None),
            ("delete", "DELETE", "/v1/state/door?strong=true", None),
            ("value", "GET", "/v1/state/rooms/hall", None),  # 404 now
            ("request", "POST", "/v1/request/nobody", b"hi"),
            ("request", "POST", "/v1/request/7?timeout=3", b"hi"),
        ]
        answers = {}
        for operation, method, url, body in calls:
            async with client.request(method, url, data=body) as answer:
                is_json = answer.content_type == "application/json"
                data = await answer.json() if is_json else await answer.read()
                check(description, operation, answer.status, answer.content_type, data)
                answers[method, url] = answer.status, data
        others = [path for name, path in description["paths"].items() if "job" not in name]  # see test_job*.py
        assert {operation for operation, *_ in calls} | {"events", "live", "stream", "listen", "watch", "tail"} == {
            each["operationId"] for path in others for each in path.values()
        }
        assert answers["GET", "/v1/state/door?strong=true"] == (200, b"1234")
        assert answers["POST", "/v1/counter/visits?add=3"] == (200, 3)
        assert answers["GET", "/v1/state"][1] == [
            {"key": "door", "kind": "versioned", "payload": "1234", "encoding": "utf-8"},
            {"key": "rooms/hall", "kind": "versioned", "payload": "/w==", "encoding": "base64"},
            {"key": "visits", "kind": "counter", "value": 3},
        ]
        assert answers["GET", "/v1/state/rooms/hall"][0] == 404
        assert answers["POST", "/v1/request/nobody"][0] == 404


@pytest.mark.parametrize(
    ("parameters", "complaint"),
    [
        ("request/7?timeout=3", "unknown parameter 'timeout'; did you mean 'timeout_s'?"),
        ("request/7?timeout_s=0", "timeout_s must be a number above 0, not '0'"),
        ("request/7?choice=best", "choice must be one of least-outstanding, nearest, power-of-two"),
        ("send/7?until=never", "until must be one of delivered, handled, sent, not 'never'"),
        ("send/7?durable=maybe", "durable must be true or false, not 'maybe'"),
    ],
)
@in_loop
async def test_a_wrong_parameter_is_explained(tmp_path: Path, parameters: str, complaint: str) -> None:
    async with gateway(tmp_path) as (_, client), client.post(f"/v1/{parameters}", data=b"") as answer:
        assert answer.status == 400
        assert complaint in (await answer.json())["text"]


@in_loop
async def test_a_strong_key_is_written_only_if_nobody_has_changed_it(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (_, client):
        url = "/v1/state/leader?strong=true"

        async def put(text: str, name: str, value: str) -> int:
            async with client.put(url, data=text, headers={name: value}) as answer:
                return answer.status

        assert [await put("a", "If-None-Match", "*"), await put("b", "If-None-Match", "*")] == [200, 412]
        async with client.get(url) as answer:
            assert await answer.text() == "a"
            seen = answer.headers["ETag"]
        assert [await put("c", "If-Match", seen), await put("d", "If-Match", seen)] == [200, 412]
        async with client.get(url) as answer:
            assert await answer.text() == "c"
        assert await put("e", "If-Match", "yesterday") == 400
        assert await put("e", "If-None-Match", seen) == 400
        async with client.delete(url, headers={"If-Match": seen}) as answer:
            assert answer.status == 412
        async with client.get(url) as answer:
            seen = f"W/{answer.headers['ETag']}"  # as a proxy that compresses passes it on
        async with client.delete(url, headers={"If-Match": seen}) as answer:
            assert (answer.status, (await answer.json())["was_there"]) == (200, True)
        async with client.put("/v1/state/leader", data="f", headers={"If-Match": seen}) as answer:
            assert (answer.status, "strong" in (await answer.json())["text"]) == (400, True)


@in_loop
async def test_a_node_shows_the_log_of_its_own_mesh(tmp_path: Path) -> None:
    """Also once its home holds another one, which was joined since."""
    async with gateway(tmp_path) as (network, client):
        Keystore(tmp_path, "another").found(now_ms())
        (tmp_path / JOINED_LAST).write_text("another")
        async with client.get("/v1/audit") as answer:
            assert "node.started" in [entry["event"] for entry in await answer.json()]
        context = CommandContext(network, PATIENCE_S, lambda report: None, agent=await network.register_agent())
        found = await run_line(context, "audit search node.started")
        assert found is not None
        assert "desk" in found.lines[0]


@in_loop
async def test_an_answer_in_items_comes_as_events(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):

        async def count(message: zmesh.AgentMessage) -> AsyncIterator[bytes]:
            yield message.payload
            yield b"two\r\nlines"
            yield b"\xff"
            raise ValueError("no more")

        await network.register_agent(7, ["count"], handler=count)
        description = await described(client)
        async with client.post("/v1/stream/count", data=b"one") as answer:
            found = [event async for event in events(answer)]
        for _, data in found[:3]:
            check(description, "stream", 200, "text/event-stream", data)
        assert found[:3] == [
            ("item", {"payload": "one", "encoding": "utf-8"}),
            ("item", {"payload": "two\r\nlines", "encoding": "utf-8"}),
            ("item", {"payload": "/w==", "encoding": "base64"}),
        ]
        assert (found[3][0], found[3][1]["error"]) == ("error", "HandlerFailed")
        async with client.post("/v1/stream/nobody", data=b"one") as answer:
            assert answer.status == 404


@in_loop
async def test_a_handler_is_cancelled_when_its_caller_has_gone(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):
        begun, ended = asyncio.Event(), asyncio.Event()

        async def wait(_: zmesh.AgentMessage) -> None:
            begun.set()
            try:
                await asyncio.Event().wait()
            finally:
                ended.set()

        await network.register_agent(7, handler=wait)
        for path in ("/v1/request/7", "/v1/stream/7"):
            begun.clear(), ended.clear()
            asking = asyncio.create_task(client.post(path, data=b"hi"))
            await begun.wait()
            asking.cancel()
            await asyncio.wait_for(ended.wait(), PATIENCE_S)


@in_loop
async def test_mqtt_filter_gets_a_hint_in_a_comment(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (_, client), client.get("/v1/listen/lab.+") as answer:
        assert b"\n: 'lab.+' looks like" in await answer.content.readuntil(b"MQTT")


@in_loop
async def test_a_group_is_heard_until_the_listener_goes(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):
        description, speaker = await described(client), await network.register_agent(7)
        async with client.get("/v1/listen/lab.*") as answer, aclosing(events(answer)) as heard:
            await speaker.publish("lab.news", b"first", key="k")
            name, data = await anext(heard)
            check(description, "listen", 200, "text/event-stream", data)
            assert (name, data["group"], data["key"], data["payload"]) == ("message", "lab.news", "k", "first")
        listeners = [agent for agent in network.registry.agents() if agent.metadata.get("kind") == "gateway"]
        await until(
            lambda: not {each.agent_id for each in listeners} & {each.agent_id for each in network.registry.agents()},
            "the listener's agent is gone",
        )


@pytest.mark.parametrize(("kept", "size"), [(1000, 4), (8, 1024 * 1024)])
@at_desk
async def test_a_slow_listener_gets_the_newest_messages_and_learns_what_it_has_missed(desk, kept, size):
    desk.application.state.gateway.burst_pool.free_bytes = 0  # Other clients have borrowed all of it.
    token, speaker = desk.token(), await desk.network.register_agent()
    description = json.loads((await desk.call("GET", "/openapi.json", token))[1])
    listener = desk.begin("GET", "/v1/listen/news", token)
    assert await listener.status() == 200
    await speaker.publish("news", b"first")
    await asyncio.sleep(1.0)  # the gateway waits until this one is read
    for number in range(kept + 3):
        await speaker.publish("news", (b"%d" % number).ljust(size))
    await asyncio.sleep(1.0)
    _, missed, *messages = [await listener.event() for _ in range(2 + kept)]
    check(description, "listen", 200, "text/event-stream", missed[1])
    assert missed == ("missed", {"count": 3})
    assert [int(data["payload"]) for _, data in messages] == list(range(3, kept + 3))


@at_desk
async def test_a_listener_that_wants_the_newest_skips_to_it_and_urgent_messages_come_first(desk):
    token, speaker = desk.token(), await desk.network.register_agent()
    listener = desk.begin("GET", "/v1/listen/news?newest=true", token)
    assert await listener.status() == 200
    for number in range(5):
        await speaker.publish("news", b"%d" % number)
        await asyncio.sleep(0.1)
    await desk.call("POST", "/v1/publish/news?priority=critical", token, b"stop")
    assert [(await listener.event())[1]["payload"] for _ in range(3)] == ["0", "stop", "4"]


@at_desk
async def test_a_caller_waits_as_long_as_it_says_and_for_what_it_says(desk):
    async def slow(_):
        await asyncio.sleep(3.0)

    await desk.network.register_agent(8, handler=slow)
    await desk.network.register_agent(9, handler=lambda message: 1 // 0)
    token = desk.token()
    for target, status in (
        ("request/8", 200),
        ("request/8?timeout_s=1", 504),
        ("request/9", 502),
        ("send/9", 202),
        ("send/9?until=handled", 502),
    ):
        assert (await desk.call("POST", f"/v1/{target}", token))[0] == status, target


@at_desk
async def test_strong_keys_and_others_are_listed_and_removed_apart(desk):
    token = desk.token()
    await desk.network.state.put("false", b"")
    await desk.network.state.strong("true").put(b"")
    for strong in ("false", "true"):
        _, listed = await desk.call("GET", f"/v1/state?strong={strong}", token)
        assert [value["key"] for value in json.loads(listed)] == [strong]
        assert json.loads((await desk.call("DELETE", f"/v1/state/{strong}?strong={strong}", token))[1])["was_there"]


@at_desk
async def test_a_stream_without_items_says_that_it_has_ended(desk):
    async def nothing(_):
        for item in ():
            yield item

    await desk.network.register_agent(8, handler=nothing)
    stream = desk.begin("POST", "/v1/stream/8", desk.token())
    assert (await stream.status(), await stream.event()) == (200, ("end", {}))


@pytest.mark.parametrize("strong", ["false", "true"])
@at_desk
async def test_a_key_is_removed_when_its_time_is_over(desk, strong):
    token, key = desk.token(), f"/v1/state/door?strong={strong}"
    await desk.call("PUT", f"{key}&ttl_s=5", token, b"1234")
    assert await desk.call("GET", key, token) == (200, b"1234")
    await asyncio.sleep(10.0)
    assert (await desk.call("GET", key, token))[0] == 404
    assert json.loads((await desk.call("DELETE", key, token))[1])["was_there"] is False


@in_loop
async def test_what_was_written_or_sealed_for_this_node_is_read(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):
        await network.state.counter("visits").add(2)
        async with client.put("/v1/state/visits", data=b"many") as answer:
            assert answer.status == 200
        await network.state.put("door", b"1234", readers=["desk"])
        await network.state.put("elsewhere", network.seal(b"5678", ["desk"]))
        for key, value in (("visits", b"many"), ("door", b"1234")):
            async with client.get(f"/v1/state/{key}") as answer:
                assert await answer.read() == value
        async with client.get("/v1/state/elsewhere") as answer:  # what the program has sealed itself
            assert b"5678" not in await answer.read()


@in_loop
async def test_a_group_gets_durable_messages(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):
        heard: list[bytes] = []
        async with client.post("/v1/publish/jobs?durable=true", data=b"0") as answer:
            assert answer.status == 404  # nobody would get it
        member = await network.register_agent(7, handler=lambda message: heard.append(message.payload))
        await member.join_group("jobs")
        async with client.post("/v1/publish/jobs?durable=true", data=b"1") as answer:
            assert answer.status == 202
        await until(lambda: heard == [b"1"], "it has come")


@in_loop
async def test_values_and_agents_are_watched(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):
        description = await described(client)
        await network.state.put("rooms/hall", b"warm")
        async with client.get("/v1/watch?prefix=rooms/") as answer, aclosing(events(answer)) as changes:
            assert (await anext(changes))[1]["payload"] == "warm"
            await network.state.counter("rooms/visits").add(2)
            name, data = await anext(changes)
            check(description, "watch", 200, "text/event-stream", data)
            assert (name, data) == ("value", {"key": "rooms/visits", "kind": "counter", "value": 2})
            await network.state.set("rooms/occupied").add("hall", ttl_s=1)
            assert (await anext(changes))[1]["value"] == ["hall"]
            _, expired = await asyncio.wait_for(anext(changes), 15)
            assert expired["key"] == "rooms/occupied"
            assert not expired.get("value")
        async with client.get("/v1/events") as answer, aclosing(events(answer)) as changes:
            await network.register_agent(99)
            while True:
                _, data = await asyncio.wait_for(anext(changes), PATIENCE_S)
                check(description, "events", 200, "text/event-stream", data)
                if data.get("agent", {}).get("agent_id") == 99:
                    break


@in_loop
async def test_to_ask_for_the_head_of_a_stream_leaves_the_connection_free(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (_, client), client.get("/openapi.json") as answer:
        reader, writer = await asyncio.open_connection("127.0.0.1", answer.url.port)
        token = client.headers["Authorization"]
        for line in ("HEAD /v1/events", "GET /health"):
            writer.write(f"{line} HTTP/1.1\r\nHost: desk\r\nAuthorization: {token}\r\n\r\n".encode())
            head = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), PATIENCE_S)
            assert head.startswith(b"HTTP/1.1 200")
        writer.close()


@at_desk
async def test_a_token_that_is_revoked_ends_what_it_has_begun(desk):
    guest = desk.token("guest")
    listener = desk.begin("GET", "/v1/listen/news", guest)
    assert (await listener.status(), await listener.part()) == (200, b": zmesh\n\n")
    assert await listener.part() == b":\n\n"  # which keeps proxies connected
    desk.revoke("guest")
    async with asyncio.timeout(KEEPALIVE_S + 1):
        assert (await listener.event())[1]["error"] == "NotLetIn"
    assert (await desk.call("GET", "/v1/nodes", guest))[0] == 401


@in_loop
async def test_a_wrong_method_is_answered_with_all_that_the_path_takes(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (_, client):
        for method, path, allowed in (("POST", "/v1/state/a/b", "DELETE, GET, HEAD, PUT"), ("GET", "/mcp", "POST")):
            async with client.request(method, path) as answer:
                assert (answer.status, answer.headers["Allow"]) == (405, allowed)
                assert (await answer.json())["text"] == f"{path} takes {allowed}, not {method}"


@at_desk
async def test_the_description_has_nothing_that_generators_of_clients_cannot_use(desk):
    text = (await desk.call("GET", "/openapi.json", ""))[1]
    assert b'"items":false' not in text
    assert b"*/*" not in text
    for path in json.loads(text)["paths"].values():
        for described in path.values():
            for part in (described.get("requestBody"), *described["responses"].values()):
                media_type, content = next(iter(part["content"].items())) if part else ("application/json", {})
                assert media_type == "application/json" or content["schema"]["type"] == "string"


@at_desk
async def test_a_payload_that_is_nested_deeply_is_passed_on_unchanged(desk):
    token, deep = desk.token(), b"[" * 100_000 + b"]" * 100_000
    assert (await desk.call("PUT", "/v1/state/tree", token, deep))[0] == 200
    assert await desk.call("GET", "/v1/state/tree", token) == (200, deep)
    assert await desk.call("POST", "/v1/request/shout", token, deep) == (200, deep)


@pytest.mark.parametrize("has_begun", [False, True])
@at_desk
async def test_a_listener_leaves_its_group_as_soon_as_its_caller_has_gone(desk, has_begun):
    listener = desk.begin("GET", "/v1/listen/news", desk.token())
    await asyncio.sleep(2.0 if has_begun else 0.5)  # it reads nothing, so the gateway waits for it
    assert len(desk.network.registry.agents()) == 2
    listener.said.put_nowait({"type": "http.disconnect"})
    await asyncio.wait_for(listener.task, 1.0)
    assert len(desk.network.registry.agents()) == 1


@at_desk
async def test_a_sender_that_has_gone_does_not_wait_for_the_handler(desk):
    await desk.network.register_agent(8, handler=lambda _: asyncio.Event().wait())
    sender = desk.begin("POST", "/v1/send/8?until=handled&timeout_s=1000", desk.token())
    await asyncio.sleep(1.0)
    sender.said.put_nowait({"type": "http.disconnect"})
    async with asyncio.timeout(1.0):
        assert (await sender.status(), await sender.part()) == (499, b"")


@at_desk
async def test_a_shared_value_that_is_nested_deeply_hides_no_other_values(desk):
    token, deep = desk.token(), []
    for _ in range(1000):
        deep = [deep]
    while True:  # the deepest one that can be written here
        try:
            await desk.network.state.register("deep").set(deep)
            break
        except zmesh.UsageError:
            (deep,) = deep
    status, listed = await desk.call("GET", "/v1/state", token)
    assert (status, b"nested too deeply to be shown" in listed) == (200, True)


@at_desk
async def test_a_huge_timeout_is_no_internal_error(desk):
    token = desk.token()
    assert (await desk.call("POST", "/v1/request/7?timeout_s=1e308", token, b"a"))[0] in (200, 400)
    stream = desk.begin("POST", "/v1/stream/7?idle_timeout_s=1e308", token, b"a")
    assert (await stream.status(), (await stream.event())[0], (await stream.event())[0]) == (200, "item", "end")
    await stream.part()
