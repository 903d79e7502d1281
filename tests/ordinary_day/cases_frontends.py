"""The ways to send through the frontends. The program is on one machine, and its gateway's node on the other."""

import itertools
import json
from functools import partial

import aiohttp
import zmq
from msgspec import msgpack

from tests.ordinary_day import cases_mesh as mesh
from tests.ordinary_day.cases_bare import PUB_SUB, PUSH_PULL, REQ_REP, new_socket
from tests.ordinary_day.cases_mesh import name_of
from tests.ordinary_day.harness import MEDIUM_BURST, SMALL_BURST, Case
from tests.ordinary_day.nodes import node_of, remote_gateway

ACK_BYTES = 64 * 1024
ACK_OPS = 64


class ZeromqProgram:
    async def connect(self, end):
        gateway = await remote_gateway(end)
        socket = self.socket = new_socket(zmq.DEALER)
        socket.curve_serverkey, socket.curve_publickey, socket.curve_secretkey = map(bytes.fromhex, gateway["keys"])
        socket.connect(gateway["endpoint"])
        return self

    async def post(self, service, **arguments):
        await self.socket.send_multipart([b"MDPC02", b"\x01", service.encode(), msgpack.encode(arguments)])

    async def receive(self):
        _, _, _, body, *error = await self.socket.recv_multipart()
        assert not error, error
        return msgpack.decode(body)

    async def perform(self, operation, target, payload):
        address = {"topic" if operation == "publish" else "to": target}
        await self.post(f"zmesh.{operation}", data=payload, **address)
        await self.receive()


class HttpProgram:
    async def connect(self, end):
        gateway = await remote_gateway(end)
        self.session = aiohttp.ClientSession(
            gateway["url"], headers={"Authorization": f"Bearer {gateway['token']}"}, raise_for_status=True
        )
        return self

    async def perform(self, operation, target, payload):
        async with self.session.post(f"/v1/{operation}/{target}", data=payload) as response:
            await response.read()


class WebSocketProgram:
    async def connect(self, end, **hello):
        gateway = await remote_gateway(end)
        self.session = aiohttp.ClientSession(gateway["url"])
        self.socket = await self.session.ws_connect("/v1/socket")
        self.ids = itertools.count(1)
        self.ops = self._read_ops()
        await self.post("hello", token=gateway["token"], **hello)
        assert (await self.socket.receive_json())["op"] == "welcome"
        return self

    async def post(self, name, **fields):
        await self.socket.send_json({"op": name, **fields})

    async def _read_ops(self):
        """Yield the ops, and acknowledge them as rarely as the protocol allows."""
        count = 0
        size_bytes = 0
        while True:
            for line in (await self.socket.receive_str()).splitlines():
                op = json.loads(line)
                assert op["op"] not in ("error", "bye"), op
                if op["op"] == "ack":
                    continue
                yield op
                count += 1
                size_bytes += len(line)
                if size_bytes >= ACK_BYTES or count % ACK_OPS == 0:
                    size_bytes = 0
                    await self.post("ack", count=count)

    async def perform(self, operation, target, payload):
        address = {"group" if operation == "publish" else "to": target}
        await self.post(operation, id=next(self.ids), text=payload.decode(), **address)
        await anext(self.ops)


async def send_through(kind, operation, end):
    """A program that sends needs a running gateway, and a receiver that the gateway knows."""
    await node_of(end)  # The receiver's node joins this one.
    end.is_ready = True
    await end.board.wait_for("start")  # An idle WebSocket would have to answer pings.
    await end.board.wait_for(f"{end.name} is ready")
    program = await kind().connect(end)
    await end.send_all(partial(program.perform, operation, name_of(end)))


async def receive_over_zeromq(end, service, **arguments):
    gaps = end.new_gap_list()
    program = await ZeromqProgram().connect(end)
    await program.post(service, **arguments)
    await program.receive()
    end.ready()
    while True:
        item = await program.receive()
        gaps.append(item.get("missed", 0))
        if "data" in item:
            await end.handle(item["data"])
        if "id" in item:
            await program.post("zmesh.ack", id=item["id"], reply=False)


async def zeromq_subscriber(end):
    await receive_over_zeromq(end, "zmesh.subscribe", topic=name_of(end))


async def zeromq_agent(end):
    await receive_over_zeromq(end, "zmesh.register", id=end.port, capabilities=[name_of(end)])


async def websocket_agent(end):
    """The agent also subscribes to the case's topic."""
    gaps = end.new_gap_list()
    program = await WebSocketProgram().connect(end, agent=True, agent_id=str(end.port), capabilities=[name_of(end)])
    await program.post("join", id=1, group=name_of(end))
    async for op in program.ops:
        if op["op"] == "done":
            end.ready()
        elif op["op"] == "missed":
            gaps.append(op["count"])
        else:
            await end.handle(op["text"])
            if op["op"] == "message":
                await program.post("done", id=op["id"])


async def sse_subscriber(end):
    gaps = end.new_gap_list()
    program = await HttpProgram().connect(end)
    async with program.session.get(f"/v1/listen/{name_of(end)}") as response:
        end.ready()
        async for line in response.content:
            if line.startswith(b"data: "):
                data = json.loads(line.removeprefix(b"data: "))
                if "payload" in data:
                    await end.handle(data["payload"])
                else:
                    gaps.append(data["count"])


CASES = [
    Case("ZeroMQ subscriber", mesh.publish_bytes, zeromq_subscriber, PUB_SUB),
    Case("ZeroMQ agent", mesh.send, zeromq_agent, PUSH_PULL, MEDIUM_BURST),
    Case("broadcast to a ZeroMQ agent", mesh.broadcast, zeromq_agent, PUB_SUB),
    Case("WebSocket subscriber", mesh.publish_bytes, websocket_agent, PUB_SUB),
    Case("WebSocket agent", mesh.send, websocket_agent, PUSH_PULL, MEDIUM_BURST),
    Case("SSE subscriber", mesh.publish_bytes, sse_subscriber, PUB_SUB),
]
for name, kind in {"ZeroMQ": ZeromqProgram, "WebSocket": WebSocketProgram, "HTTP": HttpProgram}.items():
    CASES += [
        Case(f"{name} send", partial(send_through, kind, "send"), mesh.handle, PUSH_PULL, MEDIUM_BURST),
        Case(f"{name} publish", partial(send_through, kind, "publish"), mesh.join_group, PUB_SUB, MEDIUM_BURST),
        Case(f"{name} request", partial(send_through, kind, "request"), mesh.handle, REQ_REP, SMALL_BURST),
    ]
