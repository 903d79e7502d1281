"""The sessions of WebSocket clients in simulated time: how long they last, and who may continue them."""

import asyncio
import json
from functools import partial

import pytest

from tests.gateway.support.clients import Client, SimulatedSocket
from tests.gateway.support.simulated import at_desk
from zmesh import HandlerFailed, RequestTimeout
from zmesh.gateway.limits import Limits
from zmesh.gateway.services.gateway import TOKEN_CHECK_S
from zmesh.gateway.websocket import endpoint as websocket
from zmesh.gateway.websocket.endpoint import AWAY_S, CHECK_S, HELLO_TIMEOUT_S, WINDOW_S
from zmesh.gateway.websocket.flow_control import BUFFER_BYTES, STREAM_AHEAD
from zmesh.gateway.websocket.messages import MAX_PAYLOAD_BYTES, MSGPACK_PROTOCOL
from zmesh.gateway.websocket.session import UNACKNOWLEDGED

MOMENT_S = 0.1


def now():
    return asyncio.get_running_loop().time()


def has_agent(desk, client):
    return desk.network.registry.agent(int(client.welcome["agent"])) is not None


async def end_of(client, op=None):
    """The error and the code with which the gateway closes a connection."""
    op = op or await client.next()
    assert op["op"] == "bye"
    return op["error"], await client.socket.closed_with()


# -- tokens ------------------------------------------------------------------------------------------------------------


@at_desk
async def test_tokens_are_checked_renewed_and_revoked(desk):
    stranger, nobody = await Client(desk).begin(token="wrong"), await Client(desk).begin()
    assert await end_of(stranger, stranger.welcome) == ("NotLetIn", websocket.CLOSE_TOKEN)
    assert "a token is required" in nobody.welcome["text"]
    client = await Client(desk).begin(token=desk.token("first") + "\r\n")  # as a file has it
    renewed = await client.ask("token", token=desk.token("second"))
    assert 3500 < renewed["expires_in_s"] <= 3600
    desk.revoke("first")
    await asyncio.sleep(2 * TOKEN_CHECK_S + MOMENT_S)
    assert (await client.ask("request", to="shout", text="a"))["text"] == "A"
    desk.revoke("second")
    async with asyncio.timeout(CHECK_S):
        assert await end_of(client) == ("NotLetIn", websocket.CLOSE_TOKEN)


@at_desk
async def test_a_client_with_a_new_token_sends_under_its_name_and_earlier_requests_continue(desk):
    async def name(message):
        await asyncio.sleep(int(message.payload))
        return desk.network.registry.agent(message.from_agent).metadata["token"].encode()

    await desk.network.register_agent(8, handler=name)
    for hello, new in (({}, "bert"), ({"agent": True}, "cleo")):
        client = await Client(desk).begin(token=desk.token("anna"), **hello)
        await client.send(op="request", id=100, to="8", text="25", timeout_s=60)
        await client.ask("token", token=desk.token(new))
        desk.revoke("anna")
        assert (await client.ask("request", to="8", text="0"))["text"] == new
        await asyncio.sleep(25)
        assert (await client.next())["op"] == "answer"
        await asyncio.sleep(TOKEN_CHECK_S + MOMENT_S)
        assert "anna" not in desk.sender_names()


@pytest.mark.parametrize("may", [None, ["subscribe to news"], ["offer page"]])
@at_desk
async def test_a_session_is_resumed_only_with_a_token_that_allows_all_that_it_has_open(desk, may):
    token = desk.token()
    client = await Client(desk).begin(token=token, capabilities=["page"])
    await client.ask("join", group="news")
    other = await Client(desk).begin(token=desk.token(may=may) if may else "", session=client.welcome["session"])
    assert other.welcome["error"] == ("Refused" if may else "NotLetIn")
    assert (await client.ask("request", to="shout", text="a"))["text"] == "A"


@at_desk
async def test_each_new_session_counts_as_a_request_of_its_token(desk):
    desk.limit(Limits(requests_per_s=0.001, burst=1))
    token = desk.token()
    first, second = [await Client(desk).begin(token=token) for _ in range(2)]
    assert first.welcome["op"] == "welcome"
    assert await end_of(second, second.welcome) == ("TooMuch", websocket.CLOSE_FULL)


# -- connections that begin, break and end -----------------------------------------------------------------------------


@at_desk
async def test_a_connection_without_a_hello_is_closed(desk):
    for said, error, after_s in (
        (None, "Silence", HELLO_TIMEOUT_S),
        ('{"op": "ping"}', "UsageError", 0),
        ("{", "UsageError", 0),
    ):
        socket, began = await SimulatedSocket(desk).accepted(), now()
        if said:
            await socket.send(said)
        assert (json.loads(await socket.recv())["error"], await socket.closed_with()) == (
            error,
            websocket.CLOSE_CLIENT_ERROR,
        )
        assert now() - began == pytest.approx(after_s, abs=MOMENT_S)


@at_desk
async def test_an_agent_leaves_with_its_client(desk):
    token = desk.token()
    leaving, breaking = [await Client(desk).begin(token=token, capabilities=["page"]) for _ in range(2)]
    await leaving.socket.close()
    await breaking.send(op="hello")  # against the protocol
    await asyncio.sleep(MOMENT_S)
    assert await end_of(breaking) == ("UsageError", websocket.CLOSE_CLIENT_ERROR)
    assert desk.network.registry.agents("page") == []
    assert desk.sender_names() == ["token-1"]  # the one that all callers with this token share


@at_desk
async def test_a_session_waits_for_an_absent_client_whose_agent_is_not_chosen_meanwhile(desk):
    client = await Client(desk).begin(token=desk.token(), capabilities=["page"])
    client.break_off()
    began, seen = now(), []
    for at_s in (AWAY_S - MOMENT_S, AWAY_S + MOMENT_S, WINDOW_S - MOMENT_S, WINDOW_S + MOMENT_S):
        await asyncio.sleep(began + at_s - now())
        seen.append((bool(desk.network.registry.agents("page")), has_agent(desk, client)))
    assert seen == [(True, True), (False, True), (False, True), (False, False)]
    assert not (await client.come_back(token=desk.token())).welcome["resumed"]


@at_desk
async def test_a_resumed_session_lasts_and_its_agent_is_chosen_again(desk):
    client = await Client(desk).begin(token=desk.token(), capabilities=["page"])
    client.break_off()
    await asyncio.sleep(AWAY_S + MOMENT_S)
    assert (await client.come_back(token=desk.token())).welcome["resumed"]
    await asyncio.sleep(WINDOW_S)
    assert len(desk.network.registry.agents("page")) == 1


@at_desk
async def test_a_new_connection_replaces_the_old_one(desk):
    token = desk.token()
    old = await Client(desk).begin(token=token, capabilities=["page"])
    name = old.welcome["session"]
    assert not (await Client(desk, MSGPACK_PROTOCOL).begin(token=token, session=name)).welcome["resumed"]
    new = await Client(desk).begin(token=token, session=name)
    assert await end_of(old) == ("Elsewhere", websocket.CLOSE_ELSEWHERE)
    await asyncio.sleep(AWAY_S + MOMENT_S)
    assert len(desk.network.registry.agents("page")) == 1
    assert (await new.ask("request", to="shout", text="a"))["text"] == "A"


@pytest.mark.parametrize(("limit", "most"), [("MAX_SESSIONS", 3), ("MAX_AWAY_BYTES", 3000)])
@at_desk
async def test_whoever_is_away_longest_makes_room(desk, monkeypatch, limit, most):
    monkeypatch.setattr(websocket, limit, most)
    token, sender = desk.token(), await desk.network.register_agent()
    back, longest, later = clients = [await Client(desk).begin(token=token, agent=True) for _ in range(3)]
    assert (await Client(desk).begin(token=token)).welcome["op"] == ("bye" if limit == "MAX_SESSIONS" else "welcome")
    for client in clients:
        client.break_off()
        await asyncio.sleep(MOMENT_S)
        await sender.send(int(client.welcome["agent"]), b"x" * 2000)
    await back.come_back(token=token)
    assert (await Client(desk).begin(token=token)).welcome["op"] == "welcome"
    await asyncio.sleep(CHECK_S)
    assert [has_agent(desk, client) for client in (back, longest, later)] == [True, False, True]


@at_desk
async def test_a_mounted_gateway_outlives_its_network(desk):
    token = desk.token()
    client = await Client(desk).begin(token=token)
    await desk.network.leave_network()
    assert await end_of(client) == ("NotJoined", websocket.CLOSE_RESTART)
    await desk.network.join_network()
    await desk.network.register_agent(8, handler=lambda message: b"back")
    assert not (await client.begin(token=token, session=client.welcome["session"])).welcome["resumed"]
    assert (await client.ask("request", to="8"))["text"] == "back"


# -- counting ops ------------------------------------------------------------------------------------------------------


@at_desk
async def test_the_gateway_counts_all_ops_but_acks_and_pings_and_acknowledges_them_unasked(desk):
    client = await Client(desk).begin(token=desk.token())
    await client.send(op="ack", count=0)
    await client.send(op="nonsense")
    assert [op["op"] for op in [await client.next(), *await client.so_far()]] == ["error"]
    for _ in range(UNACKNOWLEDGED):
        await client.send(op="cancel", id=1)
    assert await client.next() == {"op": "ack", "count": UNACKNOWLEDGED + 1}
    assert (await client.resume(token=desk.token())).welcome["received"] == UNACKNOWLEDGED + 1


# -- requests and streams ----------------------------------------------------------------------------------------------


@at_desk
async def test_a_request_ends_at_its_time_limit_when_it_is_cancelled_and_with_its_session(desk):
    running = []

    async def never(message):
        running.append(message)
        try:
            await asyncio.Event().wait()
        finally:
            running.remove(message)

    await desk.network.register_agent(8, handler=never)
    client = await Client(desk).begin(token=desk.token())
    for terms, after_s in (({"timeout_s": 2}, 2), ({}, desk.network.config.request_timeout_s)):
        began = now()
        assert (await client.ask("request", to="8", **terms))["error"] == "RequestTimeout"
        assert now() - began == pytest.approx(after_s, abs=0.5)
    for number in (10, 11):
        await client.send(op="request", id=number, to="8", text=str(number))
    await asyncio.sleep(MOMENT_S)
    await client.send(op="cancel", id=10)
    await asyncio.sleep(MOMENT_S)
    assert [message.payload for message in running] == [b"11"]
    await client.socket.close()
    await asyncio.sleep(MOMENT_S)
    assert running == []


@at_desk
async def test_a_client_hears_how_far_an_agent_is_and_gets_no_answer_that_is_too_large(desk):
    async def work(message):
        await message.progress(0.5, "half")
        return bytes(MAX_PAYLOAD_BYTES + 1)

    await desk.network.register_agent(8, handler=work)
    client = await Client(desk).begin(token=desk.token())
    assert (await client.ask("request", to="8", progress=True))["text"] == "half"
    assert (await client.next())["error"] == "MessageTooLarge"


@at_desk
async def test_no_item_and_no_message_that_is_too_large_reaches_a_client(desk):
    async def items(_):
        yield bytes(MAX_PAYLOAD_BYTES + 1)

    python = await desk.network.register_agent(8, handler=items)
    client = await Client(desk).begin(token=desk.token(), agent=True)
    assert (await client.ask("stream", to="8"))["error"] == "MessageTooLarge"
    with pytest.raises(HandlerFailed, match="the WebSocket limit is"):
        await python.request(int(client.welcome["agent"]), bytes(MAX_PAYLOAD_BYTES + 1))


@pytest.mark.parametrize("is_stream", [False, True])
@at_desk
async def test_a_client_is_notified_when_the_requester_has_given_up(desk, is_stream):
    client, python = await Client(desk).begin(token=desk.token(), agent=True), await desk.network.register_agent()
    asking = (python.stream if is_stream else python.request)(int(client.welcome["agent"]), b"hi", timeout_s=1.0)
    with pytest.raises(RequestTimeout):
        await (anext(asking) if is_stream else asking)
    asked = await client.next()
    assert await client.next() == {"op": "cancel", "id": asked["id"]}
    await client.send(op="answer", id=asked["id"], text="too late")
    assert await client.so_far() == []


@at_desk
async def test_a_requester_hears_how_far_a_client_is(desk):
    client, heard = await Client(desk).begin(token=desk.token(), agent=True), []
    python = await desk.network.register_agent()
    asking = asyncio.ensure_future(python.request(int(client.welcome["agent"]), b"", on_progress=heard.append))
    number = (await client.next())["id"]
    await client.send(op="progress", id=number, fraction=0.5, text="half")
    await asyncio.sleep(1.0)
    await client.send(op="answer", id=number, text="done")
    assert ((await asking).payload, [(each.fraction, each.text) for each in heard]) == (b"done", [(0.5, "half")])


@at_desk
async def test_a_client_sends_to_an_agent_and_leaves_a_group(desk):
    client, reader = await Client(desk).begin(token=desk.token()), await desk.network.register_agent(8)
    sent = await client.ask("send", to="8", text="hi")
    message = await anext(reader)
    assert (message.payload, message.message_id) == (b"hi", sent["message_id"])
    for op, count in (("join", 1), ("leave", 0)):
        await client.ask(op, group="news")
        await reader.publish("news", b"")
        await asyncio.sleep(MOMENT_S)
        assert len(await client.so_far()) == count


@at_desk
async def test_a_stream_to_a_client_waits_until_it_has_taken_the_items(desk):
    async def count(_):
        for number in range(3):
            yield b"%d" % number

    await desk.network.register_agent(8, handler=count)
    client = await Client(desk).begin(token=desk.token())
    await client.send(op="stream", id=1, to="8", ahead=2)
    await asyncio.sleep(1.0)
    assert [op["text"] for op in await client.so_far()] == ["0", "1"]
    await client.send(op="taken", id=1, count=1)
    assert [await client.next(), await client.next()] == [{"op": "item", "id": 1, "text": "2"}, {"op": "end", "id": 1}]


@pytest.mark.parametrize(("count", "size"), [(STREAM_AHEAD, 1), (2, 500_000)])
@at_desk
async def test_a_stream_of_a_client_fails_if_it_does_not_wait_for_its_reader(desk, count, size):
    async def read():
        async for item in python.stream(int(client.welcome["agent"])):
            items.append(item)

    client, items = await Client(desk).begin(token=desk.token(), agent=True), []
    python = await desk.network.register_agent()
    reading = asyncio.ensure_future(read())
    item = json.dumps({"op": "item", "id": (await client.next())["id"], "text": "x" * size})
    await client.socket.send("\n".join([item] * (count + 1)))
    with pytest.raises(HandlerFailed, match="wait for a 'taken' message"):
        await asyncio.wait_for(reading, 1.0)
    assert len(items) == count


# -- subscriptions and shared state ------------------------------------------------------------------------------------


@pytest.mark.parametrize(("name", "told"), [("presence", "change"), ("watch", "value"), ("join", "published")])
@at_desk
async def test_changes_wait_while_a_client_has_not_acknowledged_a_full_buffer(desk, name, told):
    client = await Client(desk).begin(token=desk.token())
    await client.send(op=name, id=100, **({"group": "news"} if name == "join" else {}))
    await asyncio.sleep(MOMENT_S)
    await client.so_far()
    await client.send(op="ack", count=client.received)
    await client.ask("request", to="shout", text="x" * BUFFER_BYTES)
    await (await desk.network.register_agent()).publish("news", b"")
    await desk.network.state.put("door", b"")
    await asyncio.sleep(1.0)
    await client.send(op="ack", count=client.received - 1)  # which makes no room
    assert await client.so_far() == []
    await client.send(op="ack", count=client.received)
    assert (await client.next())["op"] == told


@at_desk
async def test_a_client_gets_all_that_a_key_holds(desk):
    await desk.network.state.put("visits", b"many")
    await desk.network.state.counter("visits").add(2)
    found = await (await Client(desk).begin(token=desk.token())).ask("get", key="visits")
    assert (found["text"], found["other"]) == ("many", {"counter": 2})


@at_desk
async def test_a_write_is_answered_only_once_it_is_on_the_disk(desk):
    token = desk.token()
    client, put = await Client(desk).begin(token=token), {"name": "put", "arguments": {"key": "door", "text": ""}}
    for write in (
        *(partial(client.ask, name, key="door") for name in ("put", "add", "delete")),
        partial(desk.call, "PUT", "/v1/state/door", token),
        partial(desk.call, "POST", "/v1/counter/door", token),
        partial(desk.call, "DELETE", "/v1/state/door", token),
        partial(
            desk.call, "POST", "/mcp", token, json.dumps({"id": 1, "method": "tools/call", "params": put}).encode()
        ),
    ):
        began = now()
        await write()
        answered = now()
        await desk.network.state.flushed()
        assert began < answered == now(), write


@at_desk
async def test_a_client_that_is_away_leaves_its_queue_to_the_other_members(desk):
    client, done = await Client(desk).begin(token=desk.token()), []
    await client.ask("join", group="jobs", queue="workers")
    other = await desk.network.register_agent(handler=done.append)
    await other.join_group("jobs", queue="workers")
    client.break_off()
    await asyncio.sleep(AWAY_S + 1)
    publisher = await desk.network.register_agent()
    for _ in range(4):
        await publisher.publish("jobs", b"")
    await asyncio.sleep(1.0)
    assert len(done) == 4
    await other.close()
    await client.come_back(token=desk.token())
    await asyncio.sleep(1.0)
    client.break_off()
    await asyncio.sleep(AWAY_S + 1)
    await publisher.publish("jobs", b"next")  # waits for the only member
    await client.come_back(token=desk.token())
    assert (await client.next())["text"] == "next"


@at_desk
async def test_an_op_that_is_nested_too_deeply_gets_its_error_and_the_session_continues(desk):
    client = await Client(desk).begin(token=desk.token())

    async def refusal_at(levels):
        await client.socket.send('{"more": DEEP, "op": "get", "id": 9}'.replace("DEEP", "[" * levels + "]" * levels))
        return await client.next()

    refusal = await refusal_at(5000)
    assert (refusal["id"], refusal["error"]) == (9, "UsageError")
    assert "nested too deeply" in (await refusal_at(400_000))["text"]
    assert (await client.ask("request", to="shout", text="a"))["text"] == "A"


@at_desk
async def test_tokens_are_checked_again_after_a_check_has_failed(desk, monkeypatch):
    client = await Client(desk).begin(token=desk.token("bob"), agent=True)
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)
    with monkeypatch.context() as patch:
        patch.setattr("zmesh.security.tokens.Tokens.known", lambda *_: 1 // 0)
        await asyncio.sleep(TOKEN_CHECK_S + 1)
    assert {each.kind for each in desk.network.past_incidents()} == {"internal_error"}
    desk.revoke("bob")
    assert (await end_of(client))[0] == "NotLetIn"
    await asyncio.sleep(TOKEN_CHECK_S + 1)
    assert desk.sender_names() == ["bob"]  # only the client's own agent, which waits for a new token
