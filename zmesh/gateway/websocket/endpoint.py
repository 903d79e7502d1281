"""The gateway's WebSocket, ``/v1/socket``: its connections, and the sessions that they belong to.

A session is a client's agent with its open operations (``session.py``). When its connection breaks, it waits for
``WINDOW_S`` for a new one, whose ``hello`` names the session (``protocol.py``).
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
from starlette.requests import HTTPConnection, Request
from starlette.responses import FileResponse, Response
from starlette.routing import Route, WebSocketRoute
from starlette.types import Message, Receive, Scope, Send

from zmesh import NetworkError, NotJoined, UsageError
from zmesh.gateway.http.context import Gateway, address_of
from zmesh.gateway.limits import MIB, TooMuch
from zmesh.gateway.services.authorization import Frontend, NotLetIn
from zmesh.gateway.websocket.flow_control import BUFFER_BYTES, PublishedLines
from zmesh.gateway.websocket.messages import (
    CODECS,
    JSON_PROTOCOL,
    MAX_PAYLOAD_BYTES,
    VERSION,
    ByeOp,
    Codec,
    HelloOp,
    Limits,
    Line,
    WelcomeOp,
)
from zmesh.gateway.websocket.session import MAX_OPEN, MOST_BYTES, UNACKNOWLEDGED, Session

logger = logging.getLogger("zmesh.gateway")

STATIC: Final = Path(__file__).parents[1] / "static"
WINDOW_S: Final = 300.0  # how long a session waits for its client
AWAY_S: Final = 5.0  # after so long, the disconnected client's agent is not chosen by capability, or in a queue
GONE: Final = (1000, 1001)  # the close codes of a program that ends, and of a page that the user leaves
CLOSE_S: Final = 1.0  # for telling a client why it is disconnected
HELLO_S: Final = 10.0  # how long a new connection may take to send ``hello``
MAX_SESSIONS: Final = 8000  # each can be an agent, and a node can have 10,000
MAX_AWAY_BYTES: Final = 1024 * MIB  # waiting for disconnected clients
CHECK_S: Final = 5.0  # between checks whether the node has left, and how much waits for disconnected clients
CLOSE_RESTART: Final = 1012  # the node has left the mesh, and may return
CLOSE_WRONG: Final = 4400  # the client violated the protocol
CLOSE_TOKEN: Final = 4401  # its token is invalid, expired or revoked
CLOSE_ELSEWHERE: Final = 4409  # the session continues over another connection
CLOSE_SLOW: Final = 4408  # the client does not read
CLOSE_FULL: Final = 4429  # there are too many clients


class Closing(Exception):
    """Closes a connection, with the reason for the client."""

    def __init__(self, code: int, error: str, text: str) -> None:
        super().__init__(text)
        self.code = code
        self.error = error
        self.text = text

    @classmethod
    def because(cls, error: NetworkError) -> Closing:
        """The close code and the reason for an error after which the connection cannot continue."""
        codes = {NotLetIn: CLOSE_TOKEN, TooMuch: CLOSE_FULL, NotJoined: CLOSE_RESTART}
        return cls(codes.get(type(error), CLOSE_WRONG), type(error).__name__, str(error))


class HeldSession:
    """A session with its name and its present connection."""

    def __init__(self, name: str, session: Session) -> None:
        self.name = name
        self.session = session
        self.connection: Connection | None = None
        self.ending: asyncio.TimerHandle | None = None


class SessionTable:
    """The sessions of a gateway."""

    def __init__(self, gateway: Gateway, window_s: float = WINDOW_S) -> None:
        self.window_s = window_s
        self._network = gateway.network
        self._gateway = gateway
        self._held: dict[str, HeldSession] = {}
        self._away: dict[str, HeldSession] = {}  # sessions without a connection, the longest waiting first
        self._published = PublishedLines()
        self._endings: set[asyncio.Task[None]] = set()
        self._checking: asyncio.TimerHandle | None = None

    @property
    def node_id(self) -> str:
        """The name of the gateway's node."""
        return self._network.node_id

    async def open(self, hello: HelloOp, connection: Connection) -> tuple[HeldSession, bool]:
        """Continue a client's session, or start one. Returns it, and whether it was resumed. Raises ``Closing``."""
        held = self._held.get(hello.session)
        is_resumed = held is not None and held.session.codec is connection.codec
        if held is None or not is_resumed:
            held = await self._begin(hello, connection)
        else:
            try:
                held.session.show(hello.token, connection.address)
                held.session.resume(hello.received)
            except NetworkError as error:
                raise Closing.because(error) from None
            if held.connection is not None:
                held.connection.close_soon(Closing(CLOSE_ELSEWHERE, "Elsewhere", "the session has a new connection"))
            if held.ending is not None:
                held.ending.cancel()
            self._away.pop(held.name, None)
        held.connection = connection
        if self._checking is None:
            self._check_later()
        return held, is_resumed

    async def _begin(self, hello: HelloOp, connection: Connection) -> HeldSession:
        session = None
        try:
            caller = self._gateway.caller(hello.token, Frontend.WEBSOCKET, connection.address)
            self._gateway.load.count(caller.name)
            self._make_room()
            speaker = await self._gateway.agent_of(caller)
            session = Session(self._gateway, caller, connection.address, speaker, connection.codec, self._published)
            if hello.agent or hello.capabilities:
                await session.be_agent(hello.capabilities, hello.metadata)
        except NetworkError as error:
            if session is not None:
                await session.close()
            raise Closing.because(error) from None
        held = HeldSession(secrets.token_urlsafe(18), session)
        self._held[held.name] = held
        return held

    def _make_room(self) -> None:
        if len(self._held) >= MAX_SESSIONS:
            if not self._away:
                text = f"this gateway has {MAX_SESSIONS} clients: use another node's"
                raise Closing(CLOSE_FULL, "TooManyClients", text)
            self._end(next(iter(self._away.values())))

    def leave(self, held: HeldSession, connection: Connection, *, is_final: bool) -> None:
        """Handle the end of a connection. The session waits for the next one, unless the client has left."""
        if held.connection is not connection:
            return
        held.connection = None
        if is_final:
            self._end(held)
        else:
            self._away[held.name] = held
            held.ending = asyncio.get_running_loop().call_later(AWAY_S, self._miss, held)

    def _miss(self, held: HeldSession) -> None:
        """Handle a client that is disconnected for longer than a short break."""
        held.session.withdraw()
        held.ending = asyncio.get_running_loop().call_later(self.window_s - AWAY_S, self._end, held)

    def _end(self, held: HeldSession) -> None:
        if held.ending is not None:
            held.ending.cancel()
        held.connection = None
        self._away.pop(held.name, None)
        del self._held[held.name]
        ending = self._gateway.tasks.spawn(held.session.close())
        self._endings.add(ending)
        ending.add_done_callback(self._endings.discard)

    async def close(self) -> None:
        """End all sessions, because the gateway stops."""
        if self._checking is not None:
            self._checking.cancel()
        for held in list(self._held.values()):
            self._end(held)
        await asyncio.gather(*self._endings, return_exceptions=True)

    def _check_later(self) -> None:
        self._checking = asyncio.get_running_loop().call_later(CHECK_S, self._begin_check)

    def _begin_check(self) -> None:
        """The next check is planned first, so that a failure does not end the checks."""
        self._checking = None
        if self._held:
            self._check_later()
            self._gateway.tasks.spawn(self._check(), "checking the sessions")

    async def _check(self) -> None:
        if not self._network.is_joined:
            for held in list(self._held.values()):
                if held.connection is not None:
                    held.connection.close_soon(Closing.because(NotJoined("the gateway's node has left the mesh")))
                self._end(held)
        waiting = sum(held.session.buffer.size for held in self._away.values())
        while waiting > MAX_AWAY_BYTES:
            longest = next(iter(self._away.values()))
            waiting -= longest.session.buffer.size
            self._end(longest)


class Connection:
    """One WebSocket connection."""

    def __init__(
        self, table: SessionTable, codec: Codec, token: str, address: str, receive: Receive, send: Send
    ) -> None:
        """``token`` is that of the HTTP request, if it had one."""
        self.codec = codec
        self.address = address
        self._token = token
        self._table = table
        self._receive = receive
        self._send = send
        self._reading: asyncio.Task[None] | None = None
        self._closing: Closing | None = None
        self._is_final = False  # whether the session ends with this connection

    def close_soon(self, closing: Closing) -> None:
        """Close this connection, and tell the client why."""
        self._closing = closing
        if self._reading is not None:
            self._reading.cancel()

    async def run(self) -> None:
        """Serve until one side closes the connection."""
        try:
            hello = await self._hear_hello()
            if hello is not None:
                held, is_resumed = await self._table.open(hello, self)
                await self._serve(held, is_resumed=is_resumed)
        except Closing as closing:
            self._closing = closing
        except OSError:  # the client has disconnected
            return
        if self._closing is not None:
            with suppress(TimeoutError, OSError):  # a client that does not read is not told
                async with asyncio.timeout(CLOSE_S):
                    await self._say_goodbye(self._closing)

    async def _hear_hello(self) -> HelloOp | None:
        """Read the first op. None if the client has disconnected. Raises ``Closing``."""
        try:
            async with asyncio.timeout(HELLO_S):
                event = await self._receive()
        except TimeoutError:
            raise Closing(CLOSE_WRONG, "Silence", f"no 'hello' came within {HELLO_S:g} s") from None
        if event["type"] != "websocket.receive":
            return None
        try:
            hello = self.codec.decode(_content(event))
        except msgspec.DecodeError as error:
            raise Closing(CLOSE_WRONG, "UsageError", f"the first message is a 'hello': {error}") from None
        if not isinstance(hello, HelloOp):
            raise Closing(CLOSE_WRONG, "UsageError", 'the first message is a \'hello\', as in {"op": "hello"}')
        hello.token = hello.token or self._token
        return hello

    def _check_token(self, session: Session) -> None:
        """Close the connection if its token has ended. The session waits for a new one."""
        try:
            session.caller.check_valid()
        except NotLetIn as error:
            self.close_soon(Closing.because(error))

    async def _serve(self, held: HeldSession, *, is_resumed: bool) -> None:
        """Welcome the client, and serve it. Raises ``Closing``, and ``OSError`` if the client has disconnected."""
        session = held.session
        welcome = WelcomeOp(
            VERSION,
            held.name,
            is_resumed,
            session.received,
            self._table.node_id,
            session.agent_id,
            Limits(MAX_OPEN, MAX_PAYLOAD_BYTES, UNACKNOWLEDGED, self._table.window_s, BUFFER_BYTES),
            session.expires_in_s,
        )
        stop_listening = session.caller.listen(partial(self._check_token, session))
        try:
            await self._send(self.codec.message([self.codec.encode(welcome)]))
            session.buffer.connect(self._send, session.caller.is_valid)
            self._reading = asyncio.ensure_future(self._read(session))
            if self._closing is None:  # it may have been closed during the welcome
                await asyncio.wait((self._reading,))
        finally:
            stop_listening()
            session.buffer.disconnect(self._send)
            if self._reading is not None:
                self._reading.cancel()
            self._table.leave(held, self, is_final=self._is_final)
        if self._reading.done() and not self._reading.cancelled():
            self._reading.result()

    async def _read(self, session: Session) -> None:
        while (event := await self._receive())["type"] == "websocket.receive":
            try:
                session.receive(_content(event))
                if session.buffer.size > MOST_BYTES + BUFFER_BYTES:
                    text = "this client sends requests, but does not read or acknowledge the answers"
                    raise Closing(CLOSE_SLOW, "BufferFull", text)
            except NotLetIn as error:
                raise Closing.because(error) from None
            except (UsageError, Closing) as error:
                self._is_final = True
                raise error if isinstance(error, Closing) else Closing.because(error) from None
        self._is_final = event.get("code") in GONE

    async def _say_goodbye(self, closing: Closing) -> None:
        logger.info("a client was disconnected: %s", closing.text)
        await self._send(self.codec.message([self.codec.encode(ByeOp(closing.error, closing.text))]))
        await self._send({"type": "websocket.close", "code": closing.code, "reason": closing.error})


def _content(event: Message) -> Line:
    """The text or the bytes of a WebSocket message."""
    text: str | None = event.get("text")
    content: Line = event["bytes"] if text is None else text
    return content


class Endpoint:
    """Serves ``/v1/socket`` as a plain ASGI application, which is faster per message than Starlette's ``WebSocket``."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        connection = HTTPConnection(scope)
        sessions: SessionTable = connection.app.state.sessions
        await receive()  # websocket.connect
        offered = [name for name in scope["subprotocols"] if name in CODECS]
        codec = CODECS[offered[0] if offered else JSON_PROTOCOL]
        token = connection.headers.get("authorization", "").partition(" ")[2].strip()
        await send({"type": "websocket.accept", "subprotocol": offered[0] if offered else None})
        await Connection(sessions, codec, token, address_of(connection), receive, send).run()


def _static(name: str, media_type: str) -> Route:
    """The route of a static file of this package."""

    async def send_file(_: Request) -> Response:
        return FileResponse(STATIC / name, media_type=media_type, headers={"Cache-Control": "no-cache"})

    return Route(f"/{name}", send_file)


open_routes: Final = [
    WebSocketRoute("/v1/socket", Endpoint()),
    _static("zmesh.js", "text/javascript"),
    _static("zmesh.d.ts", "text/plain"),
]
