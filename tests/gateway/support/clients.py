"""Clients of ``/v1/socket``."""

import asyncio
import io
import json
from types import TracebackType
from typing import Any, Self

import msgpack
from websockets.asyncio.client import connect

from tests.gateway.support.simulated import Exchange
from tests.support.real_meshes import PATIENCE_S
from zmesh.gateway.websocket.messages import JSON_PROTOCOL

Op = dict[str, Any]
UNCOUNTED = ("welcome", "bye", "ack")


class SimulatedSocket:
    """The part of the connections of ``websockets`` that ``Client`` uses."""

    def __init__(self, desk, protocol=JSON_PROTOCOL):
        self._exchange = Exchange(desk.application, "websocket", "/v1/socket", {}, subprotocols=[protocol])
        self.transport = self

    async def accepted(self):
        self._exchange.said.put_nowait({"type": "websocket.connect"})
        assert (await self._exchange.heard.get())["type"] == "websocket.accept"
        return self

    async def send(self, content):
        kind = "text" if isinstance(content, str) else "bytes"
        self._exchange.said.put_nowait({"type": "websocket.receive", kind: content})

    async def recv(self):
        message = await self._exchange.heard.get()
        return message.get("text") or message["bytes"]

    async def closed_with(self):
        return (await self._exchange.heard.get())["code"]

    async def close(self):
        self._exchange.said.put_nowait({"type": "websocket.disconnect", "code": 1000})

    def abort(self):
        self._exchange.said.put_nowait({"type": "websocket.disconnect", "code": 1006})


class Client:
    """A client that does the least that the protocol wants. ``gateway`` is a URL, or a simulated ``Desk``."""

    def __init__(self, gateway, protocol: str = JSON_PROTOCOL) -> None:
        self._gateway = gateway
        self._protocol = protocol
        self._ops: list[Op] = []
        self._last_id = 0
        self.received = 0
        self.welcome: Op = {}

    async def begin(self, **hello: Any) -> Self:
        """Connect, and say hello."""
        if isinstance(self._gateway, str):
            url = self._gateway.replace("http", "ws") + "/v1/socket"
            self.socket = await connect(url, subprotocols=[self._protocol], max_size=None)
        else:
            self.socket = await SimulatedSocket(self._gateway, self._protocol).accepted()
        self._ops.clear()
        await self.send(op="hello", **hello)
        self.welcome = await self.next()
        return self

    async def resume(self, **hello: Any) -> Self:
        """Break the connection, and continue with another."""
        self.break_off()
        return await self.come_back(**hello)

    def break_off(self):
        self.socket.transport.abort()

    async def come_back(self, **hello):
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

    def unread(self) -> list[Op]:
        """The ops that came together with the last one."""
        ops, self._ops = self._ops, []
        self.received += sum(op["op"] not in UNCOUNTED for op in ops)
        return ops

    async def so_far(self) -> list[Op]:
        """What has come by now."""
        await self.send(op="ping")
        came = []
        while (op := await self.next())["op"] != "ack":
            came.append(op)
        return came

    async def ask(self, name: str, /, **fields: Any) -> Op:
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
