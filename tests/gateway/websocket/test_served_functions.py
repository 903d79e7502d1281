"""Functions that a WebSocket client serves, in simulated time."""

import asyncio
import json

import pytest

import zmesh
from tests.gateway.support.clients import Client
from tests.gateway.support.simulated import at_desk

NUMBER = {"type": "number"}
ADD = {"arguments": {"properties": {"a": NUMBER, "b": NUMBER}, "required": ["a", "b"]}, "result": NUMBER}


@zmesh.function(raises=(OverflowError,))
def add(a: int, b: int) -> int: ...


async def serving(desk, name="add", **declared):
    client = await Client(desk).begin(token=desk.token(may=[f"offer {name}"]))
    assert (await client.ask("serve", name=name, function=declared))["op"] == "serving"
    return client


async def next_call(client):
    while (op := await client.next())["op"] != "message":
        pass
    return op


async def answered(client, call, *replies):
    """Make a call, and reply to it. Returns the arguments that the client got, and the result."""
    task = asyncio.ensure_future(call)
    message = await next_call(client)
    for reply in replies:
        await client.send(id=message["id"], **{"op": "answer"} | reply)
    return message["value"] if "value" in message else json.loads(message["text"]), await task


async def collected(items):
    return [item async for item in items]


@at_desk
async def test_a_served_function_is_listed_and_called_from_python_and_http(desk):
    client = await serving(desk, description="Add.", **ADD)
    [info] = await desk.network.functions()
    assert (info.name, info.description, info.result) == ("add", "Add.", NUMBER)
    await (await desk.network.register_agent()).broadcast(b'{"a":0,"b":0}')
    for target in add, "add":
        assert await answered(client, desk.network.remote(target)(3, 4), {"text": "7"}) == ({"a": 3, "b": 4}, 7)
    by_http = desk.call("POST", "/v1/request/add", desk.token(), b'{"a": 3, "b": 4}')
    assert await answered(client, by_http, {"text": "7"}) == ({"a": 3, "b": 4}, (200, b"7"))
    await client.send(op="cancel", id=1)
    await asyncio.sleep(0.1)
    assert await desk.network.functions() == []


@at_desk
async def test_arguments_results_and_errors_follow_the_declaration(desk):
    client = await serving(desk, raises=["OverflowError"], concurrency=1, **ADD)
    with pytest.raises(zmesh.InvalidArguments, match="expected number, got 'four'") as refused:
        await desk.network.remote("add")(3, "four")
    assert refused.value.path == "b"
    with pytest.raises(zmesh.InvalidArguments, match="send them in parts"):
        await desk.network.remote("add")(3, 4, padding="x" * 2**20)
    for reply, error, text in [
        ({"text": '"7"'}, zmesh.HandlerFailed, "the result of add is invalid: expected number"),
        ({"text": "seven"}, zmesh.HandlerFailed, "the result of add is invalid"),
        ({"op": "error", "error": "OverflowError", "text": "too large"}, OverflowError, "^too large$"),
        ({"op": "error", "error": "InvalidArguments", "text": "odd"}, zmesh.InvalidArguments, "add: odd"),
        ({"op": "error", "error": "TypeError", "text": "a bug"}, zmesh.HandlerFailed, "TypeError: a bug"),
    ]:
        with pytest.raises(error, match=text):
            await answered(client, desk.network.remote(add)(3, 4), reply)


@at_desk
async def test_a_stream_is_read_item_by_item_or_whole(desk):
    client = await serving(desk, "parts", stream=True, result={"contentEncoding": "base64"})
    replies = {"op": "item", "text": '"YQ=="'}, {"op": "item", "text": "7"}, {"op": "end"}
    parts = desk.network.remote("parts")
    assert await answered(client, collected(parts(data=b"a")), *replies) == ({"data": "YQ=="}, [b"a", 7])
    assert await answered(client, parts(), *replies) == ({}, [b"a", 7])
    _, lines = await answered(
        client, (await desk.network.register_agent()).request(zmesh.Capability("parts"), b""), *replies
    )
    assert lines.payload == b'"YQ=="\n7\n'


@at_desk
async def test_a_killed_client_gets_no_calls_after_two_seconds_and_its_call_fails_over(desk):
    killed = await serving(desk, **ADD)
    call = asyncio.ensure_future(desk.network.remote(add, idempotent=True)(3, 4))
    await next_call(killed)
    survivor = await serving(desk, **ADD)
    killed.break_off()
    async with asyncio.timeout(2):
        await answered(survivor, call, {"text": "7"})
        for _ in range(4):
            await answered(survivor, desk.network.remote(add)(3, 4), {"text": "7"})
    await survivor.socket.close()
    await killed.come_back(token=desk.token())
    await asyncio.sleep(10)
    await answered(killed, desk.network.remote(add)(3, 4), {"text": "7"})


@at_desk
async def test_calls_wait_for_the_first_free_worker(desk):
    slow = await serving(desk, concurrency=1)
    fast = await serving(desk, concurrency=1)
    calls = [asyncio.ensure_future(desk.network.remote(add)(3, 4)) for _ in range(6)]
    for client in [fast] * 5 + [slow]:
        await client.send(op="answer", id=(await next_call(client))["id"], text="7")
    assert await asyncio.gather(*calls) == [7] * 6


@at_desk
async def test_serving_needs_the_permission_and_a_valid_declaration(desk):
    client = await Client(desk).begin(token=desk.token(may=["offer add"]))
    assert (await client.ask("serve", name="subtract"))["error"] == "Refused"
    for declared in {"arguments": NUMBER}, {"durable": True}, {"concurrency": 0}, {"description": "x" * 2**20}:
        assert (await client.ask("serve", name="add", function=declared))["error"] == "UsageError"
    assert await desk.network.functions() == []


@at_desk
async def test_a_plain_handler_exchanges_values_with_a_python_call_and_bytes_with_others(desk):
    call = desk.network.remote("add")
    function = await serving(desk)
    await answered(function, call(), {"text": "7"})
    await function.socket.close()
    await asyncio.sleep(1)
    client = await Client(desk).begin(token=desk.token(), capabilities=["add"])
    for reply, result in [
        ({"text": "7"}, 7),
        ({"text": "7", "format": "bytes"}, "7"),
        ({"text": "y"}, "y"),
        ({"data": "Nw=="}, 55),
        ({}, None),
    ]:
        assert await answered(client, call(a=3), reply) == ({"a": 3}, result)
    items = {"op": "item", "text": "7"}, {"op": "item", "text": "y"}, {"op": "item", "data": "Nw=="}, {"op": "end"}
    assert await answered(client, collected(call()), *items) == ({}, [7, "y", 55])

    by_http = desk.call("POST", "/v1/request/add", desk.token(), b"\x80", **{"Content-Type": "application/msgpack"})
    assert await answered(client, by_http, {"text": "7"}) == ({}, (200, b"7"))
    request = asyncio.ensure_future((await desk.network.register_agent()).request(zmesh.Capability("add"), b"\x80"))
    await client.send(op="answer", id=(await next_call(client))["id"], text="7")
    assert (await request).payload == b"7"


@pytest.mark.parametrize("party", ["desk", "the role guest"])
@at_desk
async def test_function_that_the_policy_forbids_is_paused_and_everybody_is_told_the_missing_line(desk, party):
    def paused():
        return [each.reason for each in desk.network.problems() if each.kind == "paused_by_policy"]

    desks = b'[desks]\nnodes = ["desk"]\nmay.ask = [">"]\nmay.offer = ["shout", "%b"]\n'
    guests = b'[guests]\nroles = ["guest"]\nmay.offer = ["%b"]\n'
    if party == "desk":
        await desk.network.apply_policy(desks % b"other" + guests % b"add")
    else:
        await desk.network.apply_policy(desks % b"add" + guests % b"add")
    client = await Client(desk).begin(token=desk.token(roles=["guest"]))
    assert (await client.ask("serve", name="add"))["op"] == "serving"
    if party != "desk":
        await desk.network.apply_policy(desks % b"add" + guests % b"other")
    await asyncio.sleep(0.1)
    reason = f'does not allow {party} to offer add: it needs the line may.offer = ["add"]'
    assert [reason in each for each in paused()] == [True]
    with pytest.raises(zmesh.UnknownFunction) as caught:
        await desk.network.remote(add)(3, 4)
    assert reason in str(caught.value)
    status, body = await desk.call("POST", "/v1/request/add", desk.token(), b"{}")
    assert (status, json.dumps(reason)[1:-1] in body.decode()) == (404, True)
    await desk.network.apply_policy(desks % b"add" + guests % b"add")
    await asyncio.sleep(0.1)
    assert paused() == []
    await answered(client, desk.network.remote(add)(3, 4), {"text": "7"})
