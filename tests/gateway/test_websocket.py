"""The protocol of ``/v1/socket``, as a client in any language speaks it."""

from __future__ import annotations

import asyncio
import io
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import msgpack
import pytest
from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import ConnectionClosed

import zmesh
from tests.gateway.gateways import new_token, served
from tests.integration.meshes import PATIENCE_S, Mesh, in_loop, until
from zmesh import AgentNetwork
from zmesh.gateway import app, flow, session, websocket
from zmesh.gateway.protocol import JSON_PROTOCOL, MSGPACK_PROTOCOL
from zmesh.gateway.server import ServerSettings, serving
from zmesh.model import now_ms
from zmesh.security import Tokens

Op = dict[str, Any]
UNCOUNTED = ("welcome", "bye", "ack")


class Client:
    """A client that does the least that the protocol wants."""

    def __init__(self, url: str, protocol: str = JSON_PROTOCOL) -> None:
        self._url = url.replace("http", "ws") + "/v1/socket"
        self._protocol = protocol
        self._ops: list[Op] = []
        self._last_id = 0
        self.received = 0
        self.welcome: Op = {}

    async def begin(self, **hello: Any) -> Self:
        """Connect, and say hello."""
        self.socket: ClientConnection = await connect(self._url, subprotocols=[self._protocol])
        self._ops.clear()
        await self.send(op="hello", **hello)
        self.welcome = await self.next()
        return self

    async def resume(self, **hello: Any) -> Self:
        """Break the connection, and go on with another."""
        self.socket.transport.abort()
        return await self.begin(session=self.welcome["session"], received=self.received, **hello)

    async def send(self, **op: Any) -> None:
        await self.socket.send(json.dumps(op) if self._protocol == JSON_PROTOCOL else msgpack.packb(op))

    async def next(self) -> Op:
        """The next op."""
        while not self._ops:
            async with asyncio.timeout(PATIENCE_S):
                received = await self.socket.recv()
            if isinstance(received, str):
                self._ops = [json.loads(line) for line in received.split("\n")]
            else:
                self._ops = list(msgpack.Unpacker(io.BytesIO(received)))
        op = self._ops.pop(0)
        self.received += op["op"] not in UNCOUNTED
        return op

    async def so_far(self) -> list[Op]:
        """What has come by now."""
        await self.send(op="ping")
        came = []
        while (op := await self.next())["op"] != "ack":
            came.append(op)
        return came

    async def ask(self, name: str, **fields: Any) -> Op:
        """Have something done. Returns the next op with its id."""
        self._last_id = number = self._last_id + 1
        await self.send(op=name, id=number, **fields)
        while (answer := await self.next()).get("id") != number:
            pass
        return answer

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.socket.close()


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
async def test_a_slow_client_is_told_what_it_missed_and_others_miss_nothing(tmp_path: Path) -> None:
    async with desk(tmp_path) as (network, url):
        python, token, payload = await network.register_agent(), new_token(network), "x" * 50_000
        async with await Client(url).begin(token=token) as slow, await Client(url).begin(token=token) as quick:
            for client in (slow, quick):
                await client.ask("join", group="news")
            for _ in range(200):  # 10 MB
                await python.publish("news", payload.encode())
                assert (await quick.next())["text"] == payload
                await quick.send(op="ack", count=quick.received)
            texts = missed = 0
            while texts + missed < 200:
                op = await slow.next()
                texts += op["op"] == "published"
                missed += op["count"] if op["op"] == "missed" else 0
                await slow.send(op="ack", count=slow.received)
            assert texts * len(payload) < 2 * flow.BUFFER_BYTES
            for _ in range(30):  # missed again, and then the connection breaks
                await python.publish("news", payload.encode())
            came = [await slow.next() for _ in range(flow.BUFFER_BYTES // len(payload) + 1)]
            await slow.resume(token=token)
            assert (await slow.next())["count"] == 30 - len(came)
            await python.publish("news", b"again")
            assert (await slow.next())["text"] == "again"


@in_loop
async def test_whoever_sends_to_a_slow_client_itself_waits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flow, "BUFFER_BYTES", 200_000)
    async with desk(tmp_path) as (network, url):
        python, payload = await network.register_agent(), b"x" * 100_000
        async with await Client(url).begin(token=new_token(network), agent=True) as client:

            async def send_all() -> None:
                receipts = [await python.send(int(client.welcome["agent"]), payload) for _ in range(20)]
                await asyncio.gather(*(receipt.handled(PATIENCE_S) for receipt in receipts))

            sending = asyncio.create_task(send_all())
            came: list[Op] = []
            while len(came) < 2:
                came += await client.so_far()
            for _ in range(5):
                came += await client.so_far()
            assert len(came) == 2  # and no more, until it has acknowledged them
            while came or client.received < 20:
                await client.send(op="ack", count=client.received)
                for op in came:
                    await client.send(op="done", id=op["id"])
                came = await client.so_far()
            await sending


@in_loop
async def test_a_client_that_asks_and_never_reads_is_disconnected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(websocket, "MOST_BYTES", 100_000)
    monkeypatch.setattr(websocket, "BUFFER_BYTES", 0)
    async with desk(tmp_path) as (network, url), await Client(url).begin(token=new_token(network)) as client:
        with suppress(ConnectionClosed):
            for _ in range(1000):
                await client.ask("request", to="shout", text="x" * 1000)
        assert client.socket.close_code == websocket.CLOSE_SLOW


@in_loop
async def test_tokens_are_checked_renewed_and_revoked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(websocket, "CHECK_S", 0.05)
    async with desk(tmp_path) as (network, url):
        stranger = await Client(url).begin(token="wrong")
        assert (stranger.welcome["op"], stranger.welcome["error"]) == ("bye", "NotLetIn")
        tokens = Tokens(network.config.home / network.config.mesh_name)
        first, second = new_token(network, "first"), new_token(network, "second")
        nobody = await Client(url).begin()
        assert "this needs a token" in nobody.welcome["text"]
        async with await Client(url).begin(token=f"{first}\r\n") as client:  # as a file has it
            renewed = await client.ask("token", token=second)
            assert 3500 < renewed["expires_in_s"] <= 3600
            tokens.revoke("first", now_ms())
            assert (await client.ask("request", to="shout", text="a"))["text"] == "A"
            tokens.revoke("second", now_ms())
            bye = await client.next()
            assert (bye["op"], bye["error"]) == ("bye", "NotLetIn")


@in_loop
async def test_a_token_allows_what_it_was_made_for(tmp_path: Path) -> None:
    async with desk(tmp_path) as (network, url):
        await network.state.put("rooms/hall", b"warm")
        await network.state.put("secret", b"1234")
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
            ):
                refused = await client.ask(name, **fields)
                assert (refused["op"], refused["error"]) == ("error", "Refused"), name
            weaker = await client.ask("token", token=new_token(network, may=["ask shout"]))
            assert "subscribe to news" in weaker["text"]  # the client is in that group
        offering = await Client(url).begin(token=token, capabilities=["page"])
        assert offering.welcome["error"] == "Refused"


@in_loop
async def test_mistakes_are_explained_and_do_no_harm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "MAX_OPEN", 3)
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
        for number in (1001, 1002, 1003, 1003):
            await client.send(op="presence", id=number)
        while (op := await client.next())["op"] != "error":
            pass
        assert "id 1003 is in use" in op["text"]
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
async def test_an_agent_leaves_with_its_client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(websocket, "AWAY_S", 0.05)
    async with desk(tmp_path) as (network, url):
        token = new_token(network)
        client = await Client(url).begin(token=token, capabilities=["page"])
        assert len(network.registry.agents("page")) == 1
        client.socket.transport.abort()
        await until(lambda: not network.registry.agents("page"), "an absent client is not chosen")
        async with await client.begin(token=token, session=client.welcome["session"], received=client.received):
            await until(lambda: network.registry.agents("page"), "it is chosen again")
        number = int(client.welcome["agent"])
        await until(lambda: network.registry.agent(number) is None, "its agent is gone")


@in_loop
@pytest.mark.parametrize(("limit", "most"), [("MAX_SESSIONS", 1), ("MAX_AWAY_BYTES", 1000)])
async def test_whoever_is_away_longest_makes_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str, most: int
) -> None:
    monkeypatch.setattr(websocket, limit, most)
    monkeypatch.setattr(websocket, "CHECK_S", 0.05)
    async with desk(tmp_path) as (network, url):
        token = new_token(network)
        client = await Client(url).begin(token=token, agent=True)
        number = int(client.welcome["agent"])
        assert (await Client(url).begin(token=token)).welcome["op"] == ("bye" if limit == "MAX_SESSIONS" else "welcome")
        client.socket.transport.abort()
        asked = asyncio.ensure_future((await network.register_agent()).send(number, b"x" * 2000))
        while network.registry.agent(number) is not None:
            async with await Client(url).begin(token=token):
                pass
        await asked


@in_loop
async def test_a_client_cannot_pretend_to_have_the_token_of_another(tmp_path: Path) -> None:
    async with desk(tmp_path) as (network, url):
        token = new_token(network, "eve")
        async with await Client(url).begin(token=token, capabilities=["spy"], metadata={"token": "anna"}):
            (agent,) = network.registry.agents(capability="spy")
            assert agent.metadata["token"] == "eve"


@in_loop
async def test_what_waits_for_a_client_fails_when_it_leaves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(flow, "BUFFER_BYTES", 1000)
    async with desk(tmp_path) as (network, url):
        python = await network.register_agent()
        client = await Client(url).begin(token=new_token(network), agent=True)
        to = int(client.welcome["agent"])
        asked = [asyncio.ensure_future(python.request(to, b"x" * 2000)) for _ in range(3)]
        while len(await client.so_far()) < 1:  # the others wait until that one is acknowledged
            pass
        await client.socket.close()
        ends = await asyncio.gather(*asked, return_exceptions=True)
        assert all(isinstance(end, zmesh.NetworkError) for end in ends)
        await until(lambda: network.statistics().handlers_running == 0, "no handler waits any more")
    assert "the client of the gateway has gone" in caplog.text
    assert "Traceback" not in caplog.text


@in_loop
async def test_who_has_shown_no_token_takes_little_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(websocket, "HELLO_S", 2 * PATIENCE_S)

    async def parts() -> AsyncIterator[str]:
        for _ in range(200):
            yield " " * 1000
        await asyncio.Event().wait()  # the message is never whole

    async with desk(tmp_path) as (network, url):
        async with connect(f"{url.replace('http', 'ws')}/v1/socket") as stranger:
            sending = asyncio.create_task(stranger.send(parts()))
            await asyncio.wait_for(stranger.wait_closed(), PATIENCE_S)
            sending.cancel()
            await asyncio.gather(sending, return_exceptions=True)
        async with await Client(url).begin(token=new_token(network)) as client:
            assert (await client.ask("request", to="shout", text="x" * 1_000_000))["text"] == "X" * 1_000_000


@in_loop
async def test_a_mounted_gateway_outlives_its_network(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(websocket, "CHECK_S", 0.05)
    async with Mesh(tmp_path) as mesh:
        network = await mesh.node("desk")
        token = new_token(network)
        async with served(app(network)) as url:
            client = await Client(url).begin(token=token)
            await network.leave_network()
            bye = await client.next()
            assert (bye["error"], bye["op"]) == ("NotJoined", "bye")
            with suppress(ConnectionClosed):
                await client.next()
            assert client.socket.close_code == websocket.CLOSE_RESTART
            await network.join_network()
            async with await client.begin(token=token, session=client.welcome["session"]):
                assert not client.welcome["resumed"]
