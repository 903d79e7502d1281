"""A value is the same in Python, over HTTP, over the WebSocket, over MCP and in zmesh.js."""

import asyncio
import datetime
import json
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import numpy as np
import pytest

import zmesh
from tests.gateway.support.clients import Client
from tests.gateway.support.gateways import gateway, new_token
from tests.gateway.support.simulated import at_desk
from tests.gateway.websocket.test_zmesh_js import LIBRARY, node
from tests.serialization.test_subclasses import ADA, User
from tests.support.real_meshes import PATIENCE_S, in_loop
from zmesh import Encoding
from zmesh.gateway.services.values import MAX_VALUE_BYTES
from zmesh.gateway.websocket.messages import MSGPACK_PROTOCOL
from zmesh.serialization.encoding import Mismatch, decode_payload, reader_of

BYTES, JSON, PACKED = Encoding


@dataclass
class Reading:
    celsius: float
    at: datetime.datetime
    raw: bytes


READING = Reading(21.5, datetime.datetime.fromisoformat("2026-01-02T03:04:05+02:00"), b"\xff")
VALUES = [
    (50, int),
    ("50", str),
    (None, int | None),
    (b"\xff", bytes),
    (READING, Reading),
    ({1: Decimal("1.10")}, dict[int, Decimal]),
    ([ADA], list[User]),
    (np.arange(4.0).reshape(2, 2), np.ndarray),
]


def as_result(value, kind):
    """What a function with this result type returns over HTTP."""
    return json.loads(reader_of(kind).writer.write(value, as_json=True))


def fifty(_message):
    return zmesh.AgentMessage(0, payload=zmesh.pack(50), encoding=PACKED)


@at_desk
async def test_published_values_arrive_as_the_json_of_a_function(desk):
    token = desk.token()
    events = desk.begin("GET", "/v1/listen/news", token)
    assert await events.status() == 200
    agent = await desk.network.register_agent()
    async with await Client(desk).begin(token=token) as socket:
        await socket.ask("join", group="news")

        async def publish(payload, encoding):
            await agent.publish("news", payload, encoding=encoding)
            return (await events.event())[1], await socket.next()

        for value, kind in VALUES:
            for received in await publish(zmesh.pack(value, kind), PACKED):
                assert (received["format"], received["value"]) == ("packed", as_result(value, kind))
        for received in await publish(b"\xc1", PACKED):
            assert "malformed" in received["value_error"]
        for received in await publish(zmesh.pack(np.zeros((100_000, *[1] * 30), np.uint8)), PACKED):
            assert "too many axes of length 1" in received["value_error"]
        event, op = await publish(b"[\n2]", JSON)
        assert (event["format"], event["value"], op["format"], op["text"]) == ("json", [2], "json", "[\n2]")
        event, op = await publish(b"2", BYTES)
        assert event["payload"] == op["text"] == "2"
        assert not {"format", "value", "value_error"} & {*event, *op}
        event, _ = await publish(zmesh.pack("x" * MAX_VALUE_BYTES), PACKED)
        assert "above 1,048,576 bytes are not converted" in event["value_error"]


@at_desk
async def test_the_content_type_gives_a_body_its_encoding(desk):
    received = []
    agent = await desk.network.register_agent(8, handler=received.append)
    await agent.join_group("news")
    token = desk.token()
    for content_type, body, encoding in [
        ("Application/JSON; charset=utf-8", b"{malformed", JSON),
        ("application/json", b"", BYTES),
        ("application/vnd.msgpack", b"7", PACKED),
        ("application/octet-stream", b"7", BYTES),
        ("application/x-www-form-urlencoded", b"7", JSON),
        ("text/plain", b"hello", BYTES),
    ]:
        for route in ("publish/news", "send/8", "request/8", "stream/8"):
            exchange = desk.begin("POST", f"/v1/{route}", token, body, **{"Content-Type": content_type})
            assert await exchange.status() in (200, 202)
            await asyncio.sleep(1)
            message = received.pop()
            assert (message.payload, message.encoding) == (body, encoding)


@at_desk
async def test_the_format_of_an_op_gives_its_payload_an_encoding(desk):
    received = []
    agent = await desk.network.register_agent(8, handler=received.append)
    await agent.join_group("news")
    async with await Client(desk, MSGPACK_PROTOCOL).begin(token=desk.token(), agent=True) as socket:
        for fields, encoding in [
            ({"text": "7"}, JSON),
            ({"text": "7", "format": "bytes"}, BYTES),
            ({"data": b"7"}, BYTES),
            ({"data": b"7", "format": "packed"}, PACKED),
        ]:
            await socket.ask("publish", group="news", **fields)
            for name in ("send", "request", "stream"):
                await socket.ask(name, to=8, **fields)
            asking = asyncio.create_task(agent.request(int(socket.welcome["agent"]), b"2", encoding=JSON))
            question = await socket.next()
            assert question["format"] == "json"
            await socket.send(op="answer", id=question["id"], **fields)
            assert [(each.payload, each.encoding) for each in [*received, await asking]] == [(b"7", encoding)] * 5
            received.clear()
        assert "format" in (await socket.ask("send", to=8, format="xml"))["text"]


@in_loop
async def test_a_packed_reply_is_json_unless_the_request_was_packed(tmp_path):
    async with gateway(tmp_path) as (network, http):
        await network.register_agent(8, handler=fifty)
        await network.register_agent(9, handler=lambda message: message)
        for to, content_type, body in [
            (8, "application/json", b"50"),
            (8, "application/vnd.msgpack", b"2"),
            (9, "application/json", b"7"),
        ]:
            async with http.post(f"/v1/request/{to}", data=b"7", headers={"Content-Type": content_type}) as response:
                assert (response.content_type, await response.read()) == (content_type, body)


@pytest.mark.parametrize("length", [0, 1, 15, 16])
@at_desk
async def test_a_client_selects_no_subclass_at_a_typed_subscriber(desk, length):
    value, kind = ([ADA] * length, list[User]) if length else (ADA, User)
    headers = {"Content-Type": "application/vnd.msgpack"}
    async with desk.network.topic("users", kind).subscribe() as events:
        await desk.call("POST", "/v1/publish/users", desk.token(), zmesh.pack(value, kind), **headers)
        assert (await events.receive(1)).value == ([User("ada")] * length or User("ada"))


@at_desk
async def test_an_assistant_exchanges_values(desk):
    token = desk.token("helper")

    async def use(name, **arguments):
        call = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": {"name": name, "arguments": arguments}}
        _, body = await desk.call("POST", "/mcp", token, json.dumps(call).encode())
        return json.loads(json.loads(body)["result"]["content"][0]["text"])["result"]

    agent = await desk.network.register_agent(8, handler=fifty)
    assert await use("ask", to="8", text="how many?") == 50
    async with desk.network.topic("doors", int).subscribe() as events:
        await use("publish", group="doors", text="7")
        assert (await events.receive(1)).value == 7
    asking = asyncio.create_task(agent.request(zmesh.Capability("helper"), zmesh.pack(READING), encoding=PACKED))
    (message,) = await use("read", wait_s=0.5)
    assert message["value"] == as_result(READING, Reading)
    await use("answer", message=message["message"], text="7")
    assert (await asking).encoding is JSON


@pytest.mark.system
@in_loop
async def test_values_return_unchanged_from_javascript(tmp_path):
    async with gateway(tmp_path) as (network, http), http.get("/health") as response:
        await network.register_agent(8, handler=fifty)
        program = f"""
            import {{ connect }} from {json.dumps(str(LIBRARY))};
            const mesh = await connect({{ url: "{response.url.origin()}", token: "{new_token(network)}" }});
            const values = [(await mesh.request("8")).json()];
            await mesh.topic("out").subscribe(async (message) => {{
                const count = values.push(message.value);
                await mesh.topic("back").publish(message.value);
                if (count <= {len(VALUES)}) return;
                console.log(JSON.stringify(values));
                mesh.close();
            }});
            await mesh.publish("ready", "42");
        """
        async with network.topic("ready", str).subscribe() as ready:
            running = asyncio.create_task(node(program))
            assert (await ready.receive(PATIENCE_S)).value == "42"
        for value, kind in VALUES:
            async with network.topic("back", kind).subscribe() as back:
                await network.topic("out", kind).publish(value)
                returned = (await back.receive(PATIENCE_S)).value
                assert (type(returned), as_result(returned, kind)) == (type(value), as_result(value, kind))
        assert await running == [50, *(as_result(*each) for each in VALUES)]


@pytest.mark.system
@in_loop
async def test_maps_and_sets_from_javascript_keep_their_contents(tmp_path):
    def total(groups: dict[str, set[int]]) -> int:
        return sum(map(sum, groups.values()))

    async with gateway(tmp_path) as (network, http), http.get("/health") as response:
        await network.serve(total)
        program = f"""
            import {{ connect }} from {json.dumps(str(LIBRARY))};
            const mesh = await connect({{ url: "{response.url.origin()}", token: "{new_token(network)}" }});
            const groups = new Map([["a", new Set([1, 2])]]);
            await mesh.put("groups", groups);
            console.log((await mesh.request("total", {{ groups }})).text);
            mesh.close();
        """
        assert await node(program) == 3
        assert await network.state.key("groups", dict[str, set[int]]).get() == {"a": {1, 2}}


@pytest.mark.parametrize(
    ("payload", "kind", "value"),
    [
        (b"2", Any, b"2"),
        (b"2", bytes, b"2"),
        (b"2", int, 50),
        (b"21", int, 21),
        (b"", str, ""),
        (b'"quoted"', str, '"quoted"'),
        (zmesh.pack("packed"), str, "packed"),
        (b"2026-01-02", datetime.date | None, datetime.date(2026, 1, 2)),
    ],
)
def test_opaque_bytes_are_read_as_the_declared_type(payload, kind, value):
    assert decode_payload(payload, BYTES, reader_of(kind)) == value


@pytest.mark.parametrize(("payload", "encoding"), [(b"\xc1\xff", BYTES), (b"7", JSON), (b'"text"', PACKED)])
def test_a_payload_that_is_not_of_the_declared_type_is_refused(payload, encoding):
    with pytest.raises(Mismatch):
        decode_payload(payload, encoding, reader_of(str))
