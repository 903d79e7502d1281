"""The protocol of ``/v1/socket``, as a client in any language speaks it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import aiohttp
import pytest
import uvicorn
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed

import zmesh
from tests.gateway.support.clients import Client, Op
from tests.gateway.support.gateways import new_token, shown
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, until
from zmesh import AgentNetwork
from zmesh.gateway.server import ServerSettings, serving
from zmesh.gateway.websocket import endpoint as websocket
from zmesh.gateway.websocket import flow_control as flow
from zmesh.gateway.websocket import operations
from zmesh.gateway.websocket.messages import JSON_PROTOCOL, MSGPACK_PROTOCOL


@asynccontextmanager
async def desk(home: Path) -> AsyncIterator[tuple[AgentNetwork, str]]:
    """A node with a gateway, and its URL."""
    async with Mesh(home) as mesh:
        network = await mesh.node("desk")
        await network.register_agent(7, ["shout"], handler=lambda message: message.payload.upper())
        async with serving(network, ServerSettings()) as url:
            yield network, url


@in_loop
async def test_a_client_asks_sends_and_shares(tmp_path: Path) -> None:
    async with desk(tmp_path) as (network, url):
        token = new_token(network)
        for protocol in (JSON_PROTOCOL, MSGPACK_PROTOCOL):
            async with await Client(url, protocol).begin(token=token) as client:
                assert client.welcome["node"] == "desk"
                answer = await client.ask("request", to="shout", text="hello")
                assert (answer["op"], answer["from"], answer["text"]) == ("answer", "7", "HELLO")
                data = b"\xff\x00" if protocol == MSGPACK_PROTOCOL else "/wA="
                assert (await client.ask("request", to="7", data=data))["data"] == data
                written = await client.ask("put", key="colour", text="red")
                assert written["seen"]
                assert (await client.ask("get", key="colour"))["text"] == "red"
                assert (await client.ask("keys", prefix="col"))["keys"] == ["colour"]
                assert (await client.ask("add", key="visits", amount=2))["other"]["counter"] in (2, 4)
                assert (await client.ask("delete", key="colour"))["op"] == "done"
                assert "seen" not in await client.ask("get", key="colour")
                assert (await client.ask("publish", group="jobs", text="a"))["op"] == "done"
                nobody = await client.ask("publish", group="jobs", text="a", durable=True)
                assert nobody["error"] == "UnknownAgent"


@in_loop
async def test_a_strong_value_is_replaced_only_where_it_was_seen(tmp_path: Path) -> None:
    async with desk(tmp_path) as (network, url), await Client(url).begin(token=new_token(network)) as client:
        strong = {"key": "leader", "consistency": "strong"}
        first = await client.ask("put", **strong, text="ann", seen={})
        assert (await client.ask("put", **strong, text="bob", seen={}))["error"] == "ValueChanged"
        watch = await client.ask("watch", prefix="leader", consistency="strong")
        assert watch["text"] == "ann"
        assert (await client.ask("put", **strong, text="bob", seen=first["seen"]))["op"] == "value"
        assert (await client.ask("get", **strong))["text"] == "bob"


@in_loop
async def test_a_value_that_cannot_be_read_does_not_hide_the_others(tmp_path: Path) -> None:
    async with desk(tmp_path) as (network, url):
        network.state.set_policy("rooms/", zmesh.Resolution.KEEP_ALL)
        for data in (b"cold", b"warm"):
            await network.state.put("rooms/attic", data, seen=[])
        async with await Client(url).begin(token=new_token(network)) as client:
            assert (await client.ask("get", key="rooms/attic"))["error"] == "ConcurrentWrites"
            await network.state.put("rooms/hall", b"warm")
            seen = await client.ask("watch", prefix="rooms/")
            assert (seen["op"], seen["key"]) == ("value", "rooms/hall")


@in_loop
async def test_a_client_is_an_agent_that_others_ask(tmp_path: Path) -> None:
    async def answering(client: Client) -> None:
        while True:
            op = await client.next()
            if op["op"] != "message":
                continue
            if op["kind"] == "stream":
                for item in range(600):  # more than may be ahead of the reader
                    while item - taken[0] >= 256:
                        told = await client.next()
                        taken[0] = told["count"] if told["op"] == "taken" else taken[0]
                    await client.send(op="item", id=op["id"], text=str(item))
                await client.send(op="end", id=op["id"])
            elif op["text"] == "twice":
                await client.send(op="answer", id=op["id"], text="a", data="YQ==")
            elif op["text"] == "wrong":
                await client.send(op="error", id=op["id"], error="TypeError", text="x is undefined")
            else:
                await client.send(op="answer" if op["kind"] == "request" else "done", id=op["id"])

    async with desk(tmp_path) as (network, url):
        taken = [0]
        python = await network.register_agent()
        async with await Client(url).begin(token=new_token(network), capabilities=["page"]) as client:
            work = asyncio.create_task(answering(client))
            page = zmesh.Capability("page")
            assert (await python.request(page, b"hello")).payload == b""
            with pytest.raises(zmesh.HandlerFailed, match="TypeError: x is undefined"):
                await python.request(page, b"wrong")
            with pytest.raises(zmesh.HandlerFailed, match="not both"):
                await python.request(page, b"twice")
            assert [item async for item in python.stream(page)] == [str(item).encode() for item in range(600)]
            receipt = await python.send(int(client.welcome["agent"]), b"kept", durable=True)
            await receipt.handled(PATIENCE_S)
            work.cancel()
            await asyncio.gather(work, return_exceptions=True)


@in_loop
async def test_nothing_is_lost_or_doubled_when_connections_break(tmp_path: Path) -> None:
    async with desk(tmp_path) as (network, url):
        python = await network.register_agent()
        async with await Client(url).begin(token=new_token(network)) as client:
            await client.ask("join", group="numbers")
            came: list[int] = []
            for number in range(300):
                await python.publish("numbers", str(number).encode())
                if number % 60 == 30:  # with some on their way
                    while len(came) < number - 5:
                        came.append(int((await client.next())["text"]))
                    await client.resume(token=new_token(network))
                    assert client.welcome["resumed"]
            while len(came) < 300:
                came.append(int((await client.next())["text"]))
            assert came == list(range(300))


@in_loop
async def test_a_slow_client_learns_what_it_missed_and_others_miss_nothing(tmp_path: Path) -> None:
    async with desk(tmp_path) as (network, url):
        python, token, payload = await network.register_agent(), new_token(network), "x" * 50_000
        async with await Client(url).begin(token=token) as slow, await Client(url).begin(token=token) as quick:
            for client in (slow, quick):
                await client.ask("join", group="news")
            for _ in range(800):  # 40 MB
                await python.publish("news", payload.encode())
                assert (await quick.next())["text"] == payload
                await quick.send(op="ack", count=quick.received)
            texts = missed = 0
            while texts + missed < 800:
                op = await slow.next()
                texts += op["op"] == "published"
                missed += op["count"] if op["op"] == "missed" else 0
                await slow.send(op="ack", count=slow.received)
            assert 32 * 2**20 < texts * len(payload) < 34 * 2**20
            for _ in range(30):  # The buffer fills again, and then the connection breaks
                await python.publish("news", payload.encode())
            came = [await slow.next() for _ in range(flow.BUFFER_BYTES // len(payload) + 1)]
            await slow.resume(token=token)
            for _ in range(30 - len(came)):
                assert (await slow.next())["text"] == payload
            await python.publish("news", b"again")
            assert (await slow.next())["text"] == "again"


@in_loop
async def test_a_client_that_answers_no_ping_stays_connected_until_it_is_silent(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(uvicorn, "Config", partial(uvicorn.Config, ws_ping_interval=0.1, ws_ping_timeout=3.0))
    async with (
        desk(tmp_path) as (network, url),
        aiohttp.ClientSession(url) as session,
        session.ws_connect("/v1/socket", autoping=False) as socket,
    ):
        await socket.send_json({"op": "hello", "token": new_token(network)})
        kinds = {(await socket.receive(PATIENCE_S)).type for _ in range(2)}
        assert kinds == {aiohttp.WSMsgType.TEXT, aiohttp.WSMsgType.PING}
        for _ in range(20):
            await socket.send_json({"op": "ack", "count": 0})
            with pytest.raises(TimeoutError):
                await socket.receive(0.2)
        assert (await socket.receive(PATIENCE_S)).data == 1011


@in_loop
async def test_a_client_gets_the_newest_picture_when_it_has_acknowledged_the_last(tmp_path: Path) -> None:
    async with desk(tmp_path) as (network, url):
        camera, token = await network.register_agent(), new_token(network)
        async with await Client(url).begin(token=token) as viewer, await Client(url).begin(token=token) as other:
            await viewer.ask("join", group="camera", newest=True)
            await other.ask("join", group="camera")
            await camera.publish("camera", b"x" * 2_000_000)
            assert (await other.next())["op"] == "missed"
            first = await viewer.next()
            assert (len(first["text"]), first["newest"]) == (2_000_000, True)
            for text in ("1", "2", "3"):
                await other.ask("publish", group="camera", text=text)
            await other.ask("publish", group="camera", text="stop", priority=3)
            assert (await viewer.next())["text"] == "stop"
            await viewer.send(op="ack", count=viewer.received)
            assert (await viewer.next())["text"] == "3"


@in_loop
async def test_whoever_sends_to_a_slow_client_itself_waits(tmp_path: Path) -> None:
    async with desk(tmp_path) as (network, url):
        python, payload = await network.register_agent(), b"x" * (flow.BUFFER_BYTES // 2)
        async with await Client(url).begin(token=new_token(network), agent=True) as client:

            async def send_all() -> None:
                receipts = [await python.send(int(client.welcome["agent"]), payload) for _ in range(6)]
                await asyncio.gather(*(receipt.handled(PATIENCE_S) for receipt in receipts))

            sending = asyncio.create_task(send_all())
            came: list[Op] = []
            while len(came) < 2:
                came += await client.so_far()
            for _ in range(5):
                came += await client.so_far()
            assert len(came) == 2  # and no more, until it has acknowledged them
            while came or client.received < 6:
                await client.send(op="ack", count=client.received)
                for op in came:
                    await client.send(op="done", id=op["id"])
                came = await client.so_far()
            await sending


@in_loop
async def test_a_client_that_asks_and_never_reads_is_disconnected(tmp_path: Path) -> None:
    async with desk(tmp_path) as (network, url), await Client(url).begin(token=new_token(network)) as client:
        answers = [await client.ask("request", to="shout", text="x" * 1_000_000) for _ in range(9)]
        assert [answer.get("error") for answer in answers] == [None] * 8 + ["BufferFull"]
        with suppress(ConnectionClosed):
            for _ in range(20):
                await client.ask("keys", **{"x" * 100_000: 1})  # errors wait for it too
        assert client.socket.close_code == websocket.CLOSE_SLOW


@in_loop
async def test_a_token_allows_what_it_was_made_for(tmp_path: Path) -> None:
    async with desk(tmp_path) as (network, url):
        await network.state.put("rooms/hall", b"warm")
        for key in ("attic", "secret"):
            await network.state.put(key, b"1234")
        token = new_token(network, may=["ask shout", "subscribe to news", "read rooms/>"])
        async with await Client(url).begin(token=token) as client:
            assert (await client.ask("request", to="shout", text="a"))["text"] == "A"
            assert (await client.ask("join", group="news"))["op"] == "done"
            assert (await client.ask("keys"))["keys"] == ["rooms/hall"]
            assert (await client.ask("watch"))["key"] == "rooms/hall"
            for name, fields in (
                ("request", {"to": "whisper"}),
                ("send", {"to": "8"}),
                ("publish", {"group": "news"}),
                ("join", {"group": "gossip"}),
                ("get", {"key": "secret"}),
                ("put", {"key": "rooms/hall"}),
                ("delete", {"key": "rooms/hall"}),
                ("add", {"key": "rooms/hall"}),
                ("stream", {"to": "whisper"}),
                ("get", {"key": "secret", "consistency": "strong"}),
                ("watch", {"prefix": "secret", "consistency": "strong"}),
            ):
                refused = await client.ask(name, **fields)
                assert (refused["op"], refused["error"]) == ("error", "Refused"), name
            weaker = await client.ask("token", token=new_token(network, may=["ask shout"]))
            assert "subscribe to news" in weaker["text"]  # the client is in that group
            assert (await client.ask("get", key="rooms/hall"))["text"] == "warm"  # with the token that it had
            await client.ask("leave", group="news")
            assert (await client.ask("token", token=new_token(network, may=["ask shout"])))["op"] == "done"
            assert (await client.ask("get", key="rooms/hall"))["error"] == "Refused"
        offering = await Client(url).begin(token=token, capabilities=["page"])
        assert offering.welcome["error"] == "Refused"


@in_loop
async def test_mistakes_are_explained_and_do_no_harm(tmp_path: Path) -> None:
    async with desk(tmp_path) as (network, url), await Client(url).begin(token=new_token(network)) as client:
        for name, fields, text in (
            ("reqest", {"to": "shout"}, "Invalid value 'reqest'"),
            ("request", {}, "missing required field `to`"),
            ("request", {"to": "shout", "timeout": 3}, "unknown field `timeout`"),
            ("request", {"to": "shout", "text": "a", "data": "YQ=="}, "not both"),
            ("request", {"to": "shout", "text": "x" * 1_100_000}, "this payload has 1100000 bytes"),
            ("request", {"to": "shout", "timeout_s": -1}, "timeout_s"),
            ("publish", {"group": "a.*"}, "a.*"),
            ("request", {"to": "nobody"}, "no active agent has the capability 'nobody'"),
        ):
            wrong = await client.ask(name, **fields)
            assert wrong["op"] == "error"
            assert text in wrong["text"]
        for number in (*range(1001, 1001 + operations.MAX_OPEN), 1003):
            await client.send(op="presence", id=number)
        while (op := await client.next())["op"] != "error":
            pass
        assert "id 1003 is already in use" in op["text"]
        assert (await client.ask("request", to="shout"))["error"] == "TooManyOpen"
        await client.send(op="cancel", id=1003)
        while (answer := await client.ask("request", to="shout", text="a"))["op"] == "error":  # it is being ended
            pass
        assert answer["text"] == "A"
        await client.send(op="ack", count=10_000)
        while (op := await client.next())["op"] != "error":
            pass
        assert "cannot acknowledge 10000 messages" in op["text"]
        await client.socket.send("{bad")
        while (op := await client.next())["op"] != "error":
            pass
        assert ("{bad" in op["text"], "id" in op) == (True, False)
        await client.socket.send(b"\xff")  # JSON is text
        bye = await client.next()
        assert (bye["op"], MSGPACK_PROTOCOL in bye["text"]) == ("bye", True)


@in_loop
async def test_a_client_cannot_pretend_to_have_the_token_of_another(tmp_path: Path) -> None:
    async with desk(tmp_path) as (network, url):
        token = new_token(network, "eve")
        async with await Client(url).begin(token=token, capabilities=["spy"], metadata={"token": "anna"}):
            (agent,) = network.registry.agents(capability="spy")
            assert agent.metadata["token"] == "eve"


@in_loop
async def test_what_waits_for_a_client_fails_when_it_leaves(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with desk(tmp_path) as (network, url):
        python = await network.register_agent()
        client = await Client(url).begin(token=new_token(network), agent=True)
        to = int(client.welcome["agent"])
        asked = [asyncio.ensure_future(python.request(to, b"x" * (flow.BUFFER_BYTES // 2))) for _ in range(3)]
        while client.received < 2:  # the third waits until these are acknowledged
            await client.next()
        await client.socket.close()
        ends = await asyncio.gather(*asked, return_exceptions=True)
        assert all(isinstance(end, zmesh.NetworkError) for end in ends)
        await until(lambda: network.statistics().handlers_running == 0, "no handler waits any more")
    assert "the gateway's client has disconnected" in caplog.text
    assert "Traceback" not in caplog.text


@in_loop
async def test_who_has_shown_no_token_takes_little_memory(tmp_path: Path) -> None:
    async def parts() -> AsyncIterator[str]:
        for _ in range(200):
            yield " " * 1000
        await asyncio.Event().wait()  # the message is never whole

    async with desk(tmp_path) as (network, url):
        async with connect(f"{url.replace('http', 'ws')}/v1/socket") as stranger:
            sending = asyncio.create_task(stranger.send(parts()))
            await asyncio.wait_for(stranger.wait_closed(), PATIENCE_S)
            assert stranger.close_code != websocket.CLOSE_CLIENT_ERROR, "it was only closed for its silence"
            sending.cancel()
            await asyncio.gather(sending, return_exceptions=True)
        async with await Client(url).begin(token=new_token(network)) as client:
            assert (await client.ask("request", to="shout", text="x" * 1_000_000))["text"] == "X" * 1_000_000


@in_loop
async def test_a_gateway_that_stops_ends_its_streams_and_leaves_no_agent_behind(tmp_path):
    async with Mesh(tmp_path) as mesh:
        network = await mesh.node("desk")
        async with aiohttp.ClientSession(headers=shown(new_token(network))) as client:
            async with serving(network, ServerSettings()) as url:
                socket = await client.ws_connect(f"{url}/v1/socket")
                await socket.send_json({"op": "hello", "agent": True})  # the request has the token
                assert (await socket.receive_json())["op"] == "welcome"
                events = await client.get(f"{url}/v1/events")
            assert network.registry.agents() == []
            assert b"event: error" not in await events.read()  # and it was not cut off
