"""The gateway's WebSocket, ``/v1/socket``: its connections, and the sessions that they belong to.

A session is a client's agent with its open operations (``session.py``). When its connection breaks, it waits for
``WINDOW_S`` for a new one, whose ``hello`` names the session (``messages.py``).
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
from zmesh.frontend.authorization import Frontend
from zmesh.frontend.errors import Overloaded, Unauthenticated, api_name_of
from zmesh.gateway.http.context import address_of
from zmesh.gateway.limits import MIB
from zmesh.gateway.services.gateway import Gateway
from zmesh.gateway.websocket.flow_control import BUFFER_BYTES, PublishedOpCache
from zmesh.gateway.websocket.messages import (
    CODECS,
    JSON_PROTOCOL,
    MAX_PAYLOAD_BYTES,
    VERSION,
    ByeOp,
    Codec,
    HelloOp,
    Line,
    SessionLimits,
    WelcomeOp,
)
from zmesh.gateway.websocket.operations import MAX_OPEN
from zmesh.gateway.websocket.session import UNACKNOWLEDGED, ClientSession

logger = logging.getLogger("zmesh.gateway")

STATIC: Final = Path(__file__).parents[1] / "static"
# A session waits this long for its client to reconnect.
WINDOW_S: Final = 300.0
# After this long, a disconnected client's agent is no longer chosen by capability or in a queue group.
AWAY_S: Final = 5.0
# The client's functions get no more calls after this shorter time, because it may have been killed.
FUNCTIONS_AWAY_S: Final = 1.0
# These close codes end the session: the program has exited, or the user has left the page.
FINAL_CLOSE_CODES: Final = (1000, 1001)
# Telling a client why it is disconnected may take this long.
CLOSE_TIMEOUT_S: Final = 1.0
# A new connection must send ``hello`` within this time.
HELLO_TIMEOUT_S: Final = 10.0
# Each session can have an agent, and a node allows 10,000 agents.
MAX_SESSIONS: Final = 8000
# At most this many bytes wait for all disconnected clients together.
MAX_AWAY_BYTES: Final = 1024 * MIB
# At this interval, the gateway checks that limit, and whether its node has left the mesh.
CHECK_S: Final = 5.0

# The gateway closes a connection with one of these codes.
# The node has left the mesh, and may return.
CLOSE_RESTART: Final = 1012
# The client has done something wrong, such as violating the protocol. This is the default code.
CLOSE_CLIENT_ERROR: Final = 4400
# The client's token is invalid, expired or revoked.
CLOSE_TOKEN: Final = 4401
# The session continues over another connection.
CLOSE_ELSEWHERE: Final = 4409
# The client does not read what it is sent.
CLOSE_SLOW: Final = 4408
# The gateway has too many clients.
CLOSE_FULL: Final = 4429


class ConnectionClosing(Exception):
    """Closes a connection, with the reason for the client."""

    def __init__(self, code: int, error: str, text: str) -> None:
        super().__init__(text)
        self.code = code
        self.error = error
        self.text = text

    @classmethod
    def from_error(cls, error: NetworkError) -> ConnectionClosing:
        """The close code and the reason for an error after which the connection cannot continue."""
        codes = {Unauthenticated: CLOSE_TOKEN, Overloaded: CLOSE_FULL, NotJoined: CLOSE_RESTART}
        return cls(codes.get(type(error), CLOSE_CLIENT_ERROR), api_name_of(error), str(error))


class SessionEntry:
    """A session in the table, with its secret name and its current connection."""

    def __init__(self, name: str, session: ClientSession) -> None:
        self.name = name
        self.session = session
        self.connection: WebSocketConnection | None = None
        # While the client is disconnected, this timer starts the next step towards the session's end.
        self.expiry_timer: asyncio.TimerHandle | None = None


class SessionTable:
    """The sessions of a gateway, connected or not.

    A session whose connection breaks keeps its agent and its unacknowledged ops. After ``AWAY_S`` its agent gets no new
    work, and after ``window_s`` the session ends. If there are too many sessions, or too many bytes wait for
    disconnected clients, the session that has waited longest ends first.
    """

    def __init__(self, gateway: Gateway, window_s: float = WINDOW_S) -> None:
        self.window_s = window_s
        self._network = gateway.network
        self._gateway = gateway
        self._sessions: dict[str, SessionEntry] = {}
        # These sessions have no connection. The one that has waited longest comes first.
        self._disconnected: dict[str, SessionEntry] = {}
        self._published = PublishedOpCache()
        self._closing_sessions: set[asyncio.Task[None]] = set()
        self._check_timer: asyncio.TimerHandle | None = None

    @property
    def node_id(self) -> str:
        """The name of the gateway's node."""
        return self._network.node_id

    async def open(self, hello: HelloOp, connection: WebSocketConnection) -> tuple[SessionEntry, bool]:
        """Resume a client's session, or start one. Returns it, and whether it was resumed.

        Raises ``ConnectionClosing``.
        """
        entry = self._sessions.get(hello.session)
        is_resumed = entry is not None and entry.session.codec is connection.codec
        if entry is None or not is_resumed:
            entry = await self._create_session(hello, connection)
        else:
            self._resume(entry, hello, connection)
        entry.connection = connection
        if self._check_timer is None:
            self._check_later()
        return entry, is_resumed

    def _resume(self, entry: SessionEntry, hello: HelloOp, connection: WebSocketConnection) -> None:
        try:
            entry.session.use_token(hello.token, connection.address)
            entry.session.resume(hello.received)
        except NetworkError as error:
            raise ConnectionClosing.from_error(error) from None
        if entry.connection is not None:
            entry.connection.close_soon(
                ConnectionClosing(CLOSE_ELSEWHERE, "Elsewhere", "the session was resumed on a new connection")
            )
        if entry.expiry_timer is not None:
            entry.expiry_timer.cancel()
        self._disconnected.pop(entry.name, None)

    async def _create_session(self, hello: HelloOp, connection: WebSocketConnection) -> SessionEntry:
        session = None
        try:
            caller = self._gateway.caller(hello.token, Frontend.WEBSOCKET, connection.address)
            # A new session counts as one request against the token's rate limit.
            self._gateway.load.count(caller.name)
            self._make_room()
            sender = await self._gateway.agent_of(caller)
            session = ClientSession(
                self._gateway, caller, connection.address, sender, connection.codec, self._published
            )
            session.receiver.wants_details = hello.details
            if hello.agent_id is not None:
                await self._free_agent_id(str(hello.agent_id), session.caller.name)
            wants_agent = hello.agent or hello.capabilities or hello.agent_id is not None
            if wants_agent:
                await session.receiver.register_agent(hello.agent_id, hello.capabilities, hello.metadata)
        except NetworkError as error:
            if session is not None:
                await session.close()
            raise ConnectionClosing.from_error(error) from None
        entry = SessionEntry(secrets.token_urlsafe(18), session)
        self._sessions[entry.name] = entry
        return entry

    async def _free_agent_id(self, agent_id: str, token_name: str) -> None:
        """End the disconnected session that has this agent id, because its program has restarted."""
        for entry in list(self._disconnected.values()):
            if entry.session.receiver.agent_id == agent_id and entry.session.caller.name == token_name:
                await asyncio.wait([self._end(entry)])

    def _make_room(self) -> None:
        if len(self._sessions) >= MAX_SESSIONS:
            if not self._disconnected:
                text = f"this gateway is at its limit of {MAX_SESSIONS} clients: use another node's gateway"
                raise ConnectionClosing(CLOSE_FULL, "TooManyClients", text)
            self._end(next(iter(self._disconnected.values())))

    def connection_ended(self, entry: SessionEntry, connection: WebSocketConnection, *, ends_session: bool) -> None:
        """Handle the end of a connection. The session waits for the next one, unless the client has left."""
        if entry.connection is not connection:
            return
        entry.connection = None
        if ends_session:
            self._end(entry)
        else:
            self._disconnected[entry.name] = entry
            entry.expiry_timer = asyncio.get_running_loop().call_later(
                FUNCTIONS_AWAY_S, self._withdraw_functions, entry
            )

    def _withdraw_functions(self, entry: SessionEntry) -> None:
        entry.session.works.withdraw_functions()
        entry.expiry_timer = asyncio.get_running_loop().call_later(AWAY_S - FUNCTIONS_AWAY_S, self._mark_away, entry)

    def _mark_away(self, entry: SessionEntry) -> None:
        """Handle a client that is disconnected for longer than a short break."""
        entry.session.receiver.set_away(is_away=True)
        entry.expiry_timer = asyncio.get_running_loop().call_later(self.window_s - AWAY_S, self._end, entry)

    def _end(self, entry: SessionEntry) -> asyncio.Task[None]:
        if entry.expiry_timer is not None:
            entry.expiry_timer.cancel()
        entry.connection = None
        self._disconnected.pop(entry.name, None)
        del self._sessions[entry.name]
        closing = self._gateway.tasks.spawn(entry.session.close())
        self._closing_sessions.add(closing)
        closing.add_done_callback(self._closing_sessions.discard)
        return closing

    async def close(self) -> None:
        """End all sessions, because the gateway stops."""
        if self._check_timer is not None:
            self._check_timer.cancel()
        for entry in list(self._sessions.values()):
            self._end(entry)
        await asyncio.gather(*self._closing_sessions, return_exceptions=True)

    def _check_later(self) -> None:
        self._check_timer = asyncio.get_running_loop().call_later(CHECK_S, self._begin_check)

    def _begin_check(self) -> None:
        """Schedule the next check first, so that a failure does not end the checks."""
        self._check_timer = None
        if self._sessions:
            self._check_later()
            self._gateway.tasks.spawn(self._check(), "checking the sessions")

    async def _check(self) -> None:
        """End all sessions if the node has left the mesh, and enforce the memory limit of disconnected sessions."""
        if not self._network.is_joined:
            for entry in list(self._sessions.values()):
                if entry.connection is not None:
                    entry.connection.close_soon(
                        ConnectionClosing.from_error(NotJoined("the gateway's node has left the mesh"))
                    )
                self._end(entry)
        waiting = sum(entry.session.buffer.size for entry in self._disconnected.values())
        while waiting > MAX_AWAY_BYTES:
            longest = next(iter(self._disconnected.values()))
            waiting -= longest.session.buffer.size
            self._end(longest)


class WebSocketConnection:
    """One WebSocket connection. It reads ``hello``, opens or resumes a session, and feeds it the client's ops."""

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
        self._close_reason: ConnectionClosing | None = None
        self._ends_session = False

    def close_soon(self, closing: ConnectionClosing) -> None:
        """Close this connection, and send the client the reason."""
        self._close_reason = closing
        if self._reading is not None:
            self._reading.cancel()

    async def run(self) -> None:
        """Serve until one side closes the connection."""
        try:
            hello = await self._read_hello()
            if hello is not None:
                entry, is_resumed = await self._table.open(hello, self)
                await self._serve(entry, is_resumed=is_resumed)
        except ConnectionClosing as closing:
            self._close_reason = closing
        # The client has disconnected.
        except OSError:
            return
        if self._close_reason is not None:
            # Do not wait long to send the reason, because the client may not be reading.
            with suppress(TimeoutError, OSError):
                async with asyncio.timeout(CLOSE_TIMEOUT_S):
                    await self._send_bye(self._close_reason)

    async def _read_hello(self) -> HelloOp | None:
        """Read the first op. None if the client has disconnected. Raises ``ConnectionClosing``."""
        try:
            async with asyncio.timeout(HELLO_TIMEOUT_S):
                event = await self._receive()
        except TimeoutError:
            raise ConnectionClosing(
                CLOSE_CLIENT_ERROR,
                "Silence",
                f"the client sent no 'hello' message within {HELLO_TIMEOUT_S:g} s of connecting",
            ) from None
        if event["type"] != "websocket.receive":
            return None
        try:
            hello = self.codec.decode(_content(event))
        except msgspec.DecodeError as error:
            raise ConnectionClosing(
                CLOSE_CLIENT_ERROR, "UsageError", f"the first message must be a 'hello': {error}"
            ) from None
        if not isinstance(hello, HelloOp):
            raise ConnectionClosing(
                CLOSE_CLIENT_ERROR, "UsageError", 'the first message must be a \'hello\', as in {"op": "hello"}'
            )
        hello.token = hello.token or self._token
        return hello

    def _check_token(self, session: ClientSession) -> None:
        """Close the connection if its token has ended. The session waits for a new one."""
        try:
            session.caller.check_valid()
        except Unauthenticated as error:
            self.close_soon(ConnectionClosing.from_error(error))

    async def _serve(self, entry: SessionEntry, *, is_resumed: bool) -> None:
        """Welcome the client, and serve it. Raises ``ConnectionClosing``, or ``OSError`` if it has disconnected."""
        session = entry.session
        welcome = WelcomeOp(
            VERSION,
            entry.name,
            is_resumed,
            session.received,
            self._table.node_id,
            session.receiver.agent_id,
            SessionLimits(MAX_OPEN, MAX_PAYLOAD_BYTES, UNACKNOWLEDGED, self._table.window_s, BUFFER_BYTES),
            session.expires_in_s,
        )
        stop_listening = session.caller.listen(partial(self._check_token, session))
        try:
            await self._send(self.codec.message([self.codec.encode(welcome)]))
            session.buffer.connect(self._send, session.caller.is_valid)
            # Unsupervised: its result is read below.
            self._reading = asyncio.ensure_future(self._read(session))
            # The connection may have been closed while the welcome was being sent.
            if self._close_reason is None:
                await asyncio.wait((self._reading,))
        finally:
            stop_listening()
            session.buffer.disconnect(self._send)
            if self._reading is not None:
                self._reading.cancel()
            self._table.connection_ended(entry, self, ends_session=self._ends_session)
        if self._reading.done() and not self._reading.cancelled():
            # Raise the error that has ended the reading, if there was one.
            self._reading.result()

    async def _read(self, session: ClientSession) -> None:
        """Pass on the client's messages. A protocol error ends the session, an invalid token only the connection."""
        while True:
            event = await self._receive()
            if event["type"] != "websocket.receive":
                break
            try:
                session.receive(_content(event))
                if session.is_overflowing:
                    text = "the client keeps sending requests without reading or acknowledging the responses"
                    raise ConnectionClosing(CLOSE_SLOW, "BufferFull", text)
            except Unauthenticated as error:
                raise ConnectionClosing.from_error(error) from None
            except UsageError as error:
                self._ends_session = True
                raise ConnectionClosing.from_error(error) from None
            except ConnectionClosing:
                self._ends_session = True
                raise
        self._ends_session = event.get("code") in FINAL_CLOSE_CODES

    async def _send_bye(self, closing: ConnectionClosing) -> None:
        logger.info("disconnected a WebSocket client: %s", closing.text)
        await self._send(self.codec.message([self.codec.encode(ByeOp(closing.error, closing.text))]))
        await self._send({"type": "websocket.close", "code": closing.code, "reason": closing.error})


def _content(event: Message) -> Line:
    """The text or the bytes of a WebSocket message."""
    text: str | None = event.get("text")
    content: Line = event["bytes"] if text is None else text
    return content


class WebSocketEndpoint:
    """Serves ``/v1/socket`` as a plain ASGI application, which is faster per message than Starlette's ``WebSocket``."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        connection = HTTPConnection(scope)
        sessions: SessionTable = connection.app.state.sessions
        # The first ASGI event is always ``websocket.connect``.
        await receive()
        subprotocol = next((name for name in scope["subprotocols"] if name in CODECS), None)
        codec = CODECS[subprotocol or JSON_PROTOCOL]
        token = connection.headers.get("authorization", "").partition(" ")[2].strip()
        await send({"type": "websocket.accept", "subprotocol": subprotocol})
        await WebSocketConnection(sessions, codec, token, address_of(connection), receive, send).run()


def _static(name: str, media_type: str) -> Route:
    """The route of a static file of this package."""

    async def send_file(_: Request) -> Response:
        return FileResponse(STATIC / name, media_type=media_type, headers={"Cache-Control": "no-cache"})

    return Route(f"/{name}", send_file)


# These routes need no token in the HTTP request. A WebSocket client can send its token in ``hello``.
open_routes: Final = [
    WebSocketRoute("/v1/socket", WebSocketEndpoint()),
    _static("zmesh.js", "text/javascript"),
    _static("zmesh.d.ts", "text/plain"),
]
