"""The ZeroMQ frontend, with plain sockets as a program in another language has them."""

import asyncio
import functools
import inspect
import json
import math
from collections.abc import AsyncIterator
from dataclasses import dataclass

import msgpack
import pytest
import zmq
import zmq.asyncio

import zmesh
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, until
from zmesh import Encoding
from zmesh.base.model import now_ms
from zmesh.gateway.limits import MIB, Limits
from zmesh.gateway.zeromq import session, workers
from zmesh.gateway.zeromq.server import serving_zeromq
from zmesh.patterns import AsyncMajordomoClient, AsyncMajordomoWorker
from zmesh.security.tokens import Tokens
from zmesh.serialization.encoding import PACKED_MARK
from zmesh.tools.node_agents import echo_definition
from zmesh.tools.node_lifecycle import register

ERROR = b"\xffzmesh-error\xff"


@dataclass
class Reading:
    celsius: float


@zmesh.function(durable=True)
async def greet(name: str) -> str:
    return f"Hello, {name}"


async def count(to: int, padding: int = 0) -> AsyncIterator[str]:
    for number in range(to):
        yield str(number) + " " * padding


class Program:
    """A DEALER socket."""

    def __init__(self, socket):
        self.socket = socket

    async def send(self, *frames):
        await self.socket.send_multipart(
            [each if type(each) is bytes else json.dumps(each).encode() for each in frames]
        )

    async def receive(self):
        while (frames := await self.socket.recv_multipart()) == [b"MDPW02", b"\x05"]:
            pass
        return frames

    async def ask(self, service, *body):
        """Make a request in version 1. Returns the decoded result, or the name and the text of the error."""
        await self.send(b"id", b"", b"MDPC01", service.encode(), *body)
        frames = await self.receive()
        assert frames[:4] == [b"id", b"", b"MDPC01", service.encode()]
        return b": ".join(frames[5:]).decode() if frames[4] == ERROR else json.loads(frames[4])

    async def part(self, decode=json.loads):
        header, command, _, body = await self.receive()
        assert (header, command) == (b"MDPC02", b"\x02")
        return decode(body)

    async def subscribe(self, topic, **options):
        await self.send(b"MDPC02", b"\x01", b"zmesh.subscribe", {"topic": topic, **options})
        assert await self.part() == {"subscribed": topic}
        return self

    async def serve(self, name, **declared):
        await self.send(b"MDPW02", b"\x01", name.encode(), declared)
        assert await self.socket.recv_multipart() == [b"MDPW02", b"\x05"]
        return self

    async def answer(self, *final, parts=()):
        _, command, address, _, arguments = await self.receive()
        assert command == b"\x02"
        for part in parts:
            await self.send(b"MDPW02", b"\x03", address, b"", part)
        await self.send(b"MDPW02", b"\x04", address, b"", *final)
        return arguments


class Front:
    """A node with the frontend."""

    def __init__(self, network, endpoint):
        self.network = network
        self.endpoint = endpoint
        self.tokens = Tokens(network.config.home / network.config.mesh_name)
        self.context = zmq.asyncio.Context()
        self.programs = []

    def keys(self, name=None, **terms):
        secret, token = self.tokens.make_key(name, now_ms(), 3600, **terms)
        server = self.tokens.server_keys()[0]
        return {zmq.CURVE_SERVERKEY: server, zmq.CURVE_PUBLICKEY: token.digest, zmq.CURVE_SECRETKEY: secret.encode()}

    def program(self, options=None):
        socket = self.context.socket(zmq.DEALER)
        for option, value in (options or self.keys()).items():
            socket.setsockopt(option, value)
        socket.connect(self.endpoint)
        self.programs.append(Program(socket))
        return self.programs[-1]


def with_frontend(test, limits=None):
    @functools.wraps(test)
    async def run(tmp_path, **arguments):
        async with Mesh(tmp_path) as mesh:
            network = await mesh.node("desk")
            await network.serve(count)
            async with serving_zeromq(network, "localhost", 0, limits) as endpoint, asyncio.timeout(PATIENCE_S):
                front = Front(network, endpoint)
                try:
                    await test(front, **arguments)
                finally:
                    front.context.destroy(0)

    first, *others = inspect.signature(test).parameters.values()
    run.__signature__ = inspect.Signature([first.replace(name="tmp_path"), *others])
    return in_loop(run)


@with_frontend
async def test_a_program_calls_streams_and_spawns(front):
    await front.network.serve(greet)
    program = front.program()
    assert await program.ask("greet", {"name": "Ada"}) == "Hello, Ada"
    assert (await program.ask("greet", {"name": 7})).startswith("InvalidArguments: greet: argument `name`")
    assert "did you mean 'greet'" in await program.ask("gret")
    assert [await program.ask("mmi.service", name) for name in (b"greet", b"gret")] == [200, 404]
    assert await program.ask("mmi.other") == 501
    await program.send(b"MDPC02", b"\x01", b"greet", msgpack.packb({"name": "Ada"}))
    assert await program.receive() == [b"MDPC02", b"\x03", b"greet", msgpack.packb("Hello, Ada")]
    await program.send(b"MDPC02", b"\x01", b"count", {"to": 2})
    assert [await program.part(bytes), await program.part(bytes)] == [b'"0"', b'"1"']
    assert await program.receive() == [b"MDPC02", b"\x03", b"count", b""]

    job = {"function": "greet", "arguments": {"name": "Bo"}, "id": "first"}
    assert [(await program.ask("zmesh.spawn", job))["is_new"] for _ in range(2)] == [True, False]
    assert await program.ask("zmesh.result", {"id": "first"}) == {"value": "Hello, Bo"}
    await program.ask("zmesh.spawn", job | {"id": "later", "delay_s": 3600})
    assert await program.ask("zmesh.cancel", {"id": "later"}) is True
    assert await program.ask("zmesh.cancel", {"id": "later", "children": False}) is False
    assert (await program.ask("zmesh.status", {"id": "later"}))["state"] == "cancelled"


@with_frontend
async def test_events_are_converted_between_json_messagepack_and_python(front):
    python = await front.network.register_agent()
    await python.join_group("sensors.>")
    in_json = await front.program().subscribe("sensors.*")
    await in_json.send(b"MDPC02", b"\x01", b"zmesh.subscribe", {"topic": "sensors.*"})  # A repetition is ignored.
    packed = front.program()
    await packed.send(b"MDPC02", b"\x01", b"zmesh.subscribe", msgpack.packb({"topic": "sensors.*", "queue": "q"}))
    await packed.part(bytes)
    await front.program().ask("zmesh.publish", {"topic": "sensors.a", "value": 7})
    message = await anext(aiter(python))
    assert (message.payload, message.encoding) == (b"7", Encoding.JSON)
    await python.publish("sensors.a", zmesh.pack(Reading(21.5), Reading), encoding=Encoding.PACKED)
    await python.publish("sensors.a", b"7")
    await python.publish("sensors.a", b"{", encoding=Encoding.JSON)
    for program, decode, opaque in (in_json, json.loads, ["Nw==", "ew=="]), (packed, msgpack.unpackb, [b"7", b"{"]):
        for content in {"value": 7}, {"value": {"celsius": 21.5}}, *({"data": each} for each in opaque):
            assert await program.part(decode) == {"topic": "sensors.a", **content}


@with_frontend
async def test_a_burst_is_published_in_order_although_its_program_has_gone(front):
    python = await front.network.register_agent()
    await python.join_group("news")
    program = front.program()
    for number in range(600):
        await program.send(b"MDPC01", b"zmesh.publish", {"topic": "news", "value": number})
    await program.send(b"MDPW02", b"\x05")  # This is answered on arrival.
    while (await program.receive())[0] != b"MDPW02":
        pass
    program.socket.close(0)
    assert [int((await anext(aiter(python))).payload) for _ in range(600)] == list(range(600))


@with_frontend
async def test_a_worker_is_told_of_its_error_although_its_connection_is_full(front, caplog):
    program = front.program(front.keys() | {zmq.RCVHWM: 1})
    await program.send(b"MDPC02", b"\x01", b"count", {"to": 3000, "padding": 30_000})
    await program.part()
    other = front.program()
    await other.send(b"MDPC02", b"\x01", b"count", {"to": 1500, "padding": 30_000})
    for _ in range(1500):  # Meanwhile, the first stream fills its connection.
        await other.part()
    await program.send(b"MDPW02", b"\x01", b"zmesh.get")
    await until(lambda: "gets no calls" in caplog.text, "the worker is refused")
    while (frames := await program.receive())[:2] == [b"MDPC02", b"\x02"]:
        pass
    assert frames[:4] == [b"MDPW02", b"\x06", ERROR, b"UsageError"]


@with_frontend
async def test_a_program_that_does_not_read_stalls_nobody_and_learns_what_it_missed(front):
    subscriber = await front.program(front.keys() | {zmq.RCVHWM: 1}).subscribe("frames")
    reader = front.program(front.keys() | {zmq.RCVHWM: 1})
    await reader.send(b"MDPC02", b"\x01", b"count", {"to": 600, "padding": 30_000})
    python = await front.network.register_agent()
    for _ in range(72):
        await python.publish("frames", bytes(MIB))
    assert await front.program().ask("count", {"to": 1}) == "0"
    events = []
    while sum(events) < 72:
        events.append((await subscriber.part()).get("missed", 1))
    assert 39 < len(events) < sum(events) == 72
    await python.publish("frames", b"", key="last")
    assert await subscriber.part() == {"topic": "frames", "data": "", "key": "last"}
    assert [int(await reader.part()) for _ in range(600)] == list(range(600))
    agents = len(front.network.registry.agents())
    subscriber.socket.close(0)
    await until(lambda: len(front.network.registry.agents()) < agents, "the subscription has ended")


@with_frontend
async def test_state_has_the_same_values_as_in_python(front):
    program = front.program()
    state = front.network.state
    await program.send(b"MDPC01", b"zmesh.put", msgpack.packb({"key": "doors", "value": 7}))
    await program.receive()
    assert zmesh.unpack((await state.get("doors")).data, int) == 7
    assert (await program.ask("zmesh.get", {"key": "doors"}))["value"] == 7
    await state.put("hall", zmesh.pack([55]))
    assert (await program.ask("zmesh.get", {"key": "hall"}))["value"] == [55]
    assert (await program.ask("zmesh.get", {"key": "hall", "raw": True}))["data"] == "kTc="
    await program.ask("zmesh.delete", {"key": "hall"})
    assert (await program.ask("zmesh.get", {"key": "hall"})).startswith("NoSuchKey")
    assert await program.ask("zmesh.keys") == ["doors"]
    assert [await program.ask("zmesh.add", {"key": "visits", **more}) for more in ({}, {"amount": 0})] == [1, 1]
    strong = {"key": "limit", "consistency": "strong", "value": None}
    seen = await program.ask("zmesh.put", strong)
    assert "seen" in await program.ask("zmesh.put", strong | seen)
    assert (await program.ask("zmesh.put", strong | seen)).startswith("ValueChanged")


@with_frontend
async def test_a_messagepack_value_is_stored_unchanged_or_refused(front):
    program = front.program()

    async def ask(service, **arguments):
        await program.send(b"MDPC01", service.encode(), msgpack.packb({"key": "k", **arguments}))
        frames = await program.receive()
        return frames[-1].decode() if ERROR in frames else msgpack.unpackb(frames[-1], strict_map_key=False)

    for value, in_json in [({7: "a"}, {"7": "a"}), ([math.inf], [None]), (b"\xff", "/w=="), ([1.0], [1.0])]:
        await ask("zmesh.put", value=value)
        assert repr((await ask("zmesh.get"))["value"]) == repr(value)
        assert zmesh.unpack((await front.network.state.get("k")).data) == value
        assert (await program.ask("zmesh.get", {"key": "k"}))["value"] == in_json
    assert (await front.network.state.get("k")).data == b"[1.0]"
    for value in msgpack.ExtType(9, b""), {"$zmesh_class": ["shop.Order"], "total": 1}:
        assert "cannot be stored unchanged" in await ask("zmesh.put", value=value)
    named = msgpack.packb({"$zmesh_class": ["shop.Order"], "total": 1})
    await front.network.state.put("k", PACKED_MARK + named)
    assert (await ask("zmesh.get"))["value"] == {"total": 1}


@with_frontend
async def test_a_program_with_a_routing_id_in_use_is_logged_and_served_once_the_id_is_free(front, caplog):
    first = front.program(front.keys() | {zmq.ROUTING_ID: b"sensor"})
    assert await first.ask("zmesh.keys") == []
    second = front.program(front.keys() | {zmq.ROUTING_ID: b"sensor"})
    await second.send(b"MDPC01", b"zmesh.keys")
    await until(lambda: "at 127.0.0.1 gets no replies, probably because" in caplog.text, "the cause is logged")
    assert await first.ask("zmesh.keys") == []
    with second.socket.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED) as monitor:
        first.socket.close(0)
        await monitor.recv_multipart()
        second.socket.disable_monitor()
    assert await second.ask("zmesh.keys") == []


@with_frontend
async def test_a_key_has_only_the_rights_of_its_token(front):
    keys = front.keys("guest", may=["ask other"])
    guest = front.program(keys)
    for service, arguments in {
        "count": {"to": 1},
        "zmesh.publish": {"topic": "news", "value": 1},
        "zmesh.clear_retained": {"topic": "news"},
        "zmesh.spawn": {"function": "count"},
        "zmesh.put": {"key": "k", "value": 1},
        **{f"zmesh.{name}": {"key": "k"} for name in ("get", "add", "delete")},
    }.items():
        assert (await guest.ask(service, arguments)).startswith("Refused: the token 'guest' does not allow")
    for frames in [b"MDPC02", b"\x01", b"zmesh.subscribe", {"topic": "news"}], [b"MDPW02", b"\x01", b"count"]:
        await guest.send(*frames)
        assert (await guest.receive())[-3:-1] == [ERROR, b"Refused"]
    assert await guest.ask("mmi.service", b"count") == 404
    for service in "zmesh.functions", "zmesh.agents":
        assert "count" not in str(await guest.ask(service))
        assert "count" in str(await front.program().ask(service))
    assert front.network.refusals_by_door() == {("zeromq", "limits"): 10}
    assert not any(front.tokens.find(key.decode(), now_ms()) for key in keys.values())


@pytest.mark.parametrize("terms", [{"may": ["watch news"]}, {"roles": ["screen"]}])
@with_frontend
async def test_a_key_that_may_watch_cannot_join_a_queue_group(front, terms):
    policy = b'[a]\nnodes = ["desk"]\nmay.do = "everything"\n[b]\nroles = ["screen"]\nmay.watch = ["news"]\n'
    await front.network.apply_policy(policy)
    keys = front.keys("wall", **terms)
    member = front.program(keys)
    await member.send(b"MDPC02", b"\x01", b"zmesh.subscribe", {"topic": "news", "queue": "workers"})
    assert (await member.receive())[-3:-1] == [ERROR, b"Refused"]
    screen = await front.program(keys).subscribe("news")
    await front.network.topic("news", int).publish(7)
    assert (await screen.part())["value"] == 7


@with_frontend
async def test_revoking_a_key_ends_only_its_subscriptions_and_functions(front, caplog):
    keys = front.keys("old")
    revoked = await front.program(keys).subscribe("news")
    await front.program(keys).serve("add")
    other = await front.program().subscribe("news")
    front.tokens.revoke("old", now_ms())
    await front.program().ask("zmesh.publish", {"topic": "news", "value": 1})
    assert (await revoked.receive())[-3:-1] == [ERROR, b"NotLetIn"]
    assert (await other.part())["value"] == 1
    await until(
        lambda: "rejected a ZeroMQ client at 127.0.0.1: this token is not valid" in caplog.text, "the key is rejected"
    )
    await until(lambda: not front.network.registry.agents("add"), "the function is gone")


@with_frontend
async def test_a_client_that_closes_during_the_handshake_is_logged(front, caplog):
    _, writer = await asyncio.open_connection("127.0.0.1", int(front.endpoint.rpartition(":")[2]))
    writer.close()
    await writer.wait_closed()
    await until(lambda: "failed the CURVE handshake" in caplog.text, "the failure is logged")


@pytest.mark.parametrize("uses_curve", [False, True])
@with_frontend
async def test_a_failed_handshake_is_logged_once_and_hides_no_rejected_key(front, caplog, uses_curve):
    public, secret = zmq.curve_keypair()
    for _ in range(3):
        front.program(front.keys() | {zmq.CURVE_SERVERKEY: public} if uses_curve else {zmq.LINGER: 0})
    await until(lambda: "failed the CURVE handshake" in caplog.text, "the failure is logged")
    front.program(front.keys() | {zmq.CURVE_PUBLICKEY: public, zmq.CURVE_SECRETKEY: secret})
    await until(lambda: "rejected a ZeroMQ client" in caplog.text, "the key is rejected")
    assert await front.program().ask("count", {"to": 1}) == "0"
    assert caplog.text.count("failed the CURVE handshake") == 1


@with_frontend
async def test_a_client_whose_message_never_ends_is_disconnected(front, caplog):
    other = front.program()
    for _ in range(24):  # Finished messages do not add up to the limit.
        assert "MessageTooLarge" in await other.ask("count", bytes(17 * MIB))
    assert "did not end" not in caplog.text

    # ZeroMQ sends only finished messages, so 4 GiB stand for an endless one. Its frames share their memory.
    endless = front.program().socket
    with endless.get_monitor_socket(zmq.EVENT_DISCONNECTED) as monitor:
        await endless.send_multipart([zmq.Frame(bytes(16 * MIB))] * 256, copy=False)
        await monitor.recv_multipart()
        endless.disable_monitor()
    assert "at 127.0.0.1, whose message did not end" in caplog.text
    assert "there is no service" in await other.ask("zmesh.nothing")


@with_frontend
async def test_a_malformed_or_oversized_request_gets_an_error_and_keeps_its_connection(front):
    program = front.program()
    await program.send(b"", b"hello")
    assert (await program.receive())[:5] == [b"", b"MDPC01", b"", ERROR, b"UsageError"]
    for frames, text in [
        ([b"MDPC01"], "not a Majordomo request"),
        ([b"MDPC01", b"x" * 256], "not a Majordomo request"),
        ([b"MDPC01", b"count", {}, {}, {}], "not a Majordomo request"),
        ([b"MDPC02", b"count", {}], "must be the byte 0x01"),
        ([b"MDPC01", b"count", bytes(16 * MIB + 1)], "the limit is 16777216"),
        ([b"MDPC01", b"count", {}, {"timeout": 1}], "the fields are: timeout_s, idempotent"),
        ([b"MDPC01", b"count", {}, {"timeout_s": -1}], "timeout_s"),
        ([b"MDPC01", b"\xff"], "you can call 'count'"),
        ([b"MDPC01", b"zmesh.nothing"], "there is no service"),
        ([b"MDPC01", b"zmesh.subscribe", {"topic": "a"}], "'MDPC02'"),
        ([b"MDPC01", b"zmesh.publish", b"news", b"7"], "in one frame"),
        ([b"MDPC01", b"zmesh.request", {"sender": 7}], "value, data, from"),
        ([b"MDPC01", b"zmesh.publish", {"topic": "a"}], "give either 'value'"),
        ([b"MDPC01", b"zmesh.publish", b'{"value":' + b"[" * 1_000_000], "nested too deeply"),
        ([b"MDPC01", b"zmesh.publish", b"\x81\xa5top"], "truncated"),
        ([b"MDPC01\0", b"count"], "'MDPC01' (6 bytes)"),
        ([b"MDPC02", b"\x01", b"zmesh.subscribe", {"topic": ""}], "subscribe to '>'"),
        ([b"MDPC01", b"count", {"to": 1, "padding": 2**63}], "count raised OverflowError"),
        ([b"MDPW01", b"\x01", b"add", {"arguments": {"a": {"type": "number"}}}], "a property for each parameter"),
        ([b"MDPW01"], "not a command"),
        ([b"MDPW01", b"\x01"], "READY must be followed"),
        ([b"MDPW01", b"\x01", b"zmesh.get"], "reserved"),
        ([b"", b"MDPW01", b"\x01", b"add", {"stream": True}], "'MDPW02'"),
    ]:
        await program.send(*frames)
        assert text in (await program.receive())[-1].decode()
    assert await program.ask("count", {"to": 1}) == "0"


@functools.partial(with_frontend, limits=Limits(open=2, body_bytes=20_000))
async def test_connections_bytes_and_unanswered_requests_are_limited(front, caplog, monkeypatch):
    await front.program().serve("stuck", concurrency=1000)
    program = front.program()
    for _ in range(3):
        assert await program.ask("count", b'{"to": 1}'.ljust(15_000)) == "0"
    assert (await program.ask("count", bytes(20_001))).startswith("TooMuch")
    for number in range(session.MAX_SUBSCRIPTIONS):
        await program.subscribe(f"t{number}")
    assert "use wildcards" in await program.ask("zmesh.subscribe")
    front.program()
    await until(lambda: "limit of 2 connections" in caplog.text, "a connection is rejected")
    monkeypatch.setattr(session, "MAX_QUEUED", 10)
    for _ in range(session.MAX_RUNNING):
        await program.send(b"MDPC01", b"stuck")
    await until(lambda: "has 10 unanswered requests" in caplog.text, "the client is disconnected")


@functools.partial(with_frontend, limits=Limits(body_bytes=MIB))
async def test_replies_that_wait_for_their_client_count_towards_the_limit(front):
    results = []

    async def large() -> str:
        results.append("x" * 2 * MIB)
        return results[-1]

    await front.network.serve(large)
    program = front.program(front.keys() | {zmq.RCVHWM: 1})
    for _ in range(20):
        await program.send(b"MDPC01", b"large")
    await until(lambda: len(results) == 20, "all calls have run")
    assert b"TooMuch" in [(await program.receive())[-2] for _ in range(20)]


@functools.partial(with_frontend, limits=Limits(body_bytes=25 * MIB))
async def test_replies_that_have_waited_free_their_bytes(front):
    """The limit has room for the replies of one round."""
    results = []

    async def large() -> str:
        results.append("x" * 2 * MIB)
        return results[-1]

    await front.network.serve(large)
    program = front.program(front.keys() | {zmq.RCVHWM: 1})
    for _ in range(2):
        results.clear()
        for _ in range(12):
            await program.send(b"MDPC01", b"large")
        await until(lambda: len(results) == 12, "all calls have run")
        for _ in range(12):
            assert ERROR not in await program.receive()


@with_frontend
async def test_only_the_unread_items_of_a_worker_count_towards_its_limit(front):
    worker = await front.program().serve("parts", stream=True)
    items = aiter(front.network.remote("parts")())
    first = asyncio.ensure_future(anext(items))
    address = (await worker.receive())[2]
    await worker.send(b"MDPW02", b"\x03", address, b"", b"1".ljust(9 * MIB))
    assert await first == 1
    await worker.send(b"MDPW02", b"\x03", address, b"", b"2".ljust(9 * MIB))
    assert await anext(items) == 2
    await worker.send(b"MDPW02", b"\x03", address, b"", b"3".ljust(16 * MIB))
    with pytest.raises(zmesh.HandlerFailed, match="bytes ahead of its caller"):
        await anext(items)


@with_frontend
async def test_a_worker_streams_in_messagepack_and_reports_errors(front):
    worker = await front.program().serve("parts", stream=True, encoding="msgpack")
    parts = front.network.remote("parts")
    outcome = await asyncio.gather(parts(data=b"a"), worker.answer(b"", parts=[b"7", msgpack.packb(b"a")]))
    assert outcome == [[55, b"a"], msgpack.packb({"data": b"a"})]
    assert await asyncio.gather(front.program().ask("parts"), worker.answer(b"7")) == [55, b"\x80"]
    for final, error, text in [
        ([ERROR, b"RangeError", b"too far"], zmesh.HandlerFailed, "RangeError: too far"),
        ([b"two", b"frames"], zmesh.PeerLost, "disconnected"),
    ]:
        with pytest.raises(error, match=text):
            await asyncio.gather(parts(), worker.answer(*final))
    assert b"the result in one frame" in (await worker.receive())[-1]


@with_frontend
async def test_a_busy_worker_gets_no_calls_and_the_call_of_a_killed_one_fails_over(front):
    busy = await front.program().serve("add")
    abandoned = asyncio.ensure_future(front.network.remote("add")())
    address = (await busy.receive())[2]
    abandoned.cancel()
    assert "RequestTimeout" in await front.program().ask("add", {"late": 1}, {"timeout_s": 0.1})
    call = asyncio.ensure_future(front.program().ask("add", {}, {"idempotent": True}))
    await busy.send(b"MDPW02", b"\x04", address, b"", 1)
    assert (await busy.receive())[-1] == b"{}"
    survivor = await front.program().serve("add")
    busy.socket.close(0)
    await survivor.answer(7)
    assert await call == 7
    assert len(front.network.registry.agents("add")) == 1


@with_frontend
async def test_the_built_in_echo_yields_to_a_worker_of_that_name(front):
    await register(front.network, echo_definition(lambda _: None))
    client = front.program()
    assert await client.ask("echo", {"a": 1}) == {"a": 1}
    worker = await front.program().serve("echo")
    for _ in range(4):
        call = asyncio.ensure_future(client.ask("echo", {}))
        await worker.answer(7)
        assert await call == 7
    worker.socket.close(0)
    await until(lambda: len(front.network.registry.agents("echo")) == 1, "the worker is gone")
    assert await client.ask("echo", {}) == {}


@with_frontend
async def test_a_silent_worker_is_dropped_and_can_return(front, monkeypatch):
    monkeypatch.setattr(workers, "HEARTBEAT_S", 0.01)
    worker = front.program()
    for _ in range(2):
        await worker.serve("add")
        assert await worker.receive() == [b"MDPW02", b"\x06"]
        assert not front.network.registry.agents("add")


@pytest.mark.parametrize("version", [1, 2])
@with_frontend
async def test_the_majordomo_pattern_works_unchanged(front, version):
    options = {"version": version, "options": front.keys(), "codec": "json"}
    async with (
        AsyncMajordomoWorker(front.endpoint, "invert", **options) as worker,
        AsyncMajordomoClient(front.endpoint, timeout_s=PATIENCE_S, **options) as client,
        asyncio.TaskGroup() as group,
    ):
        serving = group.create_task(worker.serve(lambda arguments: 1 / arguments["x"]))
        await until(lambda: front.network.registry.agents("invert"), "the worker is registered")
        assert await client.request("invert", {"x": 4}) == 0.25
        with pytest.raises(zmesh.HandlerFailed, match="ZeroDivisionError"):
            await client.request("invert", {"x": 0})
        serving.cancel()


@with_frontend
async def test_a_port_that_is_taken_is_reported(front):
    with pytest.raises(zmesh.AddressInUse, match="choose another"):
        async with serving_zeromq(front.network, "127.0.0.1", int(front.endpoint.rpartition(":")[2])):
            pass
