"""The clients of a node's gateway: HTTP and a WebSocket through aiohttp, and the Rust library as a subprocess."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import msgspec

from harness.usage import cpu_s
from zmesh.base.model import now_ms
from zmesh.security.tokens import Tokens

RUST_PROGRAM: Final = Path(__file__).parents[3] / "build/examples/sends_rust"
RUST_BURST: Final = 2000
# The gateway waits for an acknowledgement once its window is full. These are well below that window.
ACK_EVERY: Final = 32
ACK_BYTES: Final = 60_000


class GatewayClient:
    """The gateway serves HTTP on ``port``, and ZeroMQ on the next one."""

    def __init__(self, mesh_home: Path, port: int) -> None:
        self._tokens = Tokens(mesh_home)
        self._port = port
        self._ids = itertools.count()
        self._replies: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self._events_left = 0
        self._rust: asyncio.subprocess.Process | None = None

    async def open(self) -> None:
        import aiohttp  # The other processes do not need it.

        token, _ = self._tokens.make(None, now_ms(), valid_s=86_400)
        headers = {"Authorization": f"Bearer {token}"}
        self._session = aiohttp.ClientSession(f"http://127.0.0.1:{self._port}", headers=headers)
        self._socket = await self._session.ws_connect("/v1/socket", max_msg_size=0)
        await self._socket.send_json({"op": "hello", "token": token})
        self._reader = asyncio.create_task(self._read_socket())

    async def http(self, method: str, path: str, data: str | bytes | None = None) -> None:
        async with self._session.request(method, f"/v1/{path}", data=data) as response:
            body = await response.read()
            assert response.ok, body

    async def ask(self, **request: object) -> None:
        """Send a request over the WebSocket, and wait for its reply."""
        request_id = next(self._ids)
        self._replies[request_id] = asyncio.get_running_loop().create_future()
        await self._socket.send_str(msgspec.json.encode(request | {"id": request_id}).decode())
        reply = await self._replies[request_id]
        del self._replies[request_id]
        assert reply["op"] != "error", reply

    def expect_published(self, count: int) -> Awaitable[None]:
        """Return a future that is done when the WebSocket has received that many more events."""
        self._events_left = count
        self._all_published: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        return self._all_published

    async def _read_socket(self) -> None:
        received = 0
        async for message in self._socket:
            for line in map(msgspec.json.decode, message.data.splitlines()):
                if line["op"] in ("welcome", "ack", "bye"):
                    continue
                if line["op"] == "published":
                    self._events_left -= 1
                    if not self._events_left:
                        self._all_published.set_result(None)
                elif line.get("id") in self._replies:
                    self._replies[line["id"]].set_result(line)
                received += 1
                if received % ACK_EVERY == 0 or len(message.data) > ACK_BYTES:
                    await self._socket.send_json({"op": "ack", "count": received})

    async def start_rust(self) -> Callable[[], Awaitable[None]]:
        """Start the Rust program, and return a function that makes it send one burst."""
        server_key, _ = self._tokens.server_keys()
        secret_key, record = self._tokens.make_key(None, now_ms(), valid_s=86_400)
        keys = (server_key.decode(), record.digest.decode(), secret_key)
        pipe = asyncio.subprocess.PIPE
        arguments = (f"tcp://127.0.0.1:{self._port + 1}", *keys, "send", "200", "50")
        program = await asyncio.create_subprocess_exec(RUST_PROGRAM, *arguments, stdin=pipe, stdout=pipe)
        self._rust = program

        async def send_burst() -> None:
            assert program.stdin is not None
            assert program.stdout is not None
            program.stdin.write(b"%d\n" % RUST_BURST)
            assert await program.stdout.readline(), "the Rust program has ended"

        return send_burst

    def rust_cpu_s(self) -> float:
        return 0.0 if self._rust is None else cpu_s(self._rust.pid)
