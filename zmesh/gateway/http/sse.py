"""Streamed responses: server-sent events, for browsers' ``EventSource`` and for ``curl``, and JSON Lines.

A handler supplies an async generator of events. This module adds keep-alive comments, and ends the generator when the
client disconnects, loses a right, or the gateway stops.

It also adds a last event: "end" after a complete stream, or "error" with the JSON description from ``problem_of``.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any, Final

import msgspec
from starlette.datastructures import Headers
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response, StreamingResponse
from starlette.types import Receive, Scope, Send

from zmesh import NetworkError
from zmesh.gateway.http.context import authorized_request_of, caller_of, gateway_of
from zmesh.gateway.services.functions import problem_of

# An event is a name and data that can be encoded as JSON. An event with an empty name is a comment.
Events = AsyncGenerator[tuple[str, object]]

# After this long without an event, a comment is sent. That keeps proxies connected, and detects a lost caller.
KEEPALIVE_S: Final = 10.0
# The response waits this long for the first event, so that an early error still gets its own HTTP status.
FIRST_EVENT_S: Final = 1.0
EVENTS = "text/event-stream"
LINES = "application/jsonl"
# These statuses report an outage or an overload, after which the same request can succeed.
TEMPORARY_STATUSES: Final = (502, 503, 504)


async def while_connected[T](request: Request, work: Awaitable[T]) -> T:
    """Await work only while the caller is connected. An unread body is dropped. Raises ``ClientDisconnect``."""
    # Unsupervised: its end, for whatever reason, stops the work.
    disconnect = asyncio.ensure_future(_wait_for_disconnect(request))
    has_ended = False
    # A disconnect makes this timeout expire, which cancels the work.
    limit = asyncio.timeout(None)
    try:
        async with limit:

            def stop(_: object) -> None:
                if not has_ended:
                    limit.reschedule(0.0)

            disconnect.add_done_callback(stop)
            return await work
    except TimeoutError:
        if not limit.expired():
            raise
        raise ClientDisconnect from None
    finally:
        has_ended = True
        disconnect.cancel()


async def _wait_for_disconnect(request: Request) -> None:
    while (await request.receive())["type"] != "http.disconnect":
        pass


class EventResponse(StreamingResponse):
    """Sends events while the caller is connected.

    The callback ``end`` releases their source. It runs in any case, even if the generator ``parts`` never starts.
    """

    def __init__(
        self, parts: AsyncGenerator[bytes], end: Callable[[], Awaitable[None]], content_type: str = EVENTS
    ) -> None:
        # Without the second header, nginx would buffer the events.
        headers = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
        super().__init__(parts, media_type=content_type, headers=headers)
        self._parts = parts
        self._end = end

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            # ASGI servers report a lost client with either of these errors.
            with contextlib.suppress(ClientDisconnect, OSError):
                await while_connected(Request(scope, receive), self.stream_response(send))
        finally:
            await self._parts.aclose()
            await self._end()


async def event_stream(
    request: Request, events: Events, encode: Callable[[Events], AsyncGenerator[bytes]] | None = None
) -> Response:
    """Send events until they end, the caller disconnects, or it loses a right that the request has checked.

    Errors of ``events`` within the first second are raised; later ones are sent as an event ``error``.

    ``encode`` replaces the standard encoding. It must also handle what this module adds: the events "end" and "error",
    and comments, whose name is empty.
    """
    source = _Source(events)
    try:
        await asyncio.wait({source.next_event}, timeout=FIRST_EVENT_S)
        # If the generator has already failed, ``result`` raises its error. An empty stream is no error.
        if source.next_event.done() and not isinstance(source.next_event.exception(), StopAsyncIteration):
            source.next_event.result()
    except BaseException:
        await source.end()
        raise
    encode = encode or _encode_events
    return EventResponse(encode(_authorized_events(request, source)), source.end)


def is_event_source(scope: Scope) -> bool:
    """Whether a request looks like that of a browser's ``EventSource``, or of a server that forwards one."""
    if scope.get("method") != "GET":
        return False
    headers = Headers(scope=scope)
    return headers.get("accept") == EVENTS or "last-event-id" in headers


def reconnect_later(error: NetworkError) -> Response:
    """Report a temporary error as a stream with only the event ``error``.

    An ``EventSource`` reconnects after the end of a stream, but gives up for good after any status other than 200
    (HTML standard, section 9.2.3).
    """
    return Response(event("error", problem_of(error)), media_type=EVENTS, headers={"Cache-Control": "no-store"})


async def json_lines_stream(request: Request, events: Events) -> Response:
    """Like ``event_stream``, but only the data of each event, as JSON Lines. An error before the first one is raised.

    A later error is sent as the last line. The response is then left unfinished, because the client could not otherwise
    tell that line from an ordinary item.
    """
    source = _Source(events)
    try:
        await while_connected(request, asyncio.wait({source.next_event}))
        # As in ``event_stream``, ``result`` raises the generator's error, and an empty stream is no error.
        if not isinstance(source.next_event.exception(), StopAsyncIteration):
            source.next_event.result()
    except BaseException:
        await source.end()
        raise
    return EventResponse(_encode_lines(_authorized_events(request, source)), source.end, LINES)


class _Source:
    """A generator of events whose next event is awaited by a task, so that a keep-alive timeout does not cancel it."""

    def __init__(self, events: Events) -> None:
        self._events = events
        # Unsupervised: the response reads its result.
        self.next_event = asyncio.ensure_future(anext(events))

    def advance(self) -> None:
        # Unsupervised: the response reads its result.
        self.next_event = asyncio.ensure_future(anext(self._events))

    async def end(self) -> None:
        self.next_event.cancel()
        await asyncio.gather(self.next_event, return_exceptions=True)
        await self._events.aclose()


async def _authorized_events(request: Request, source: _Source) -> Events:
    """Yield the events while the caller may read them, and then "end" or "error", unless the gateway closes."""
    caller = caller_of(request)
    authorized = authorized_request_of(request)
    gateway = gateway_of(request)
    refused: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def end_if_refused() -> None:
        if authorized.refusal is not None and not refused.done():
            # Stop the source now, even if the caller is not reading.
            source.next_event.cancel()
            refused.set_result(None)

    stop_listening = caller.listen(end_if_refused)
    try:
        end_if_refused()
        # Begin with a comment, so that the client sees at once that the stream is open.
        yield "", " zmesh"
        # A HEAD response has no content, so it must end at once, or it would block the connection.
        while request.method != "HEAD":
            waiting: set[asyncio.Future[Any]] = {source.next_event, gateway.closing, refused}
            done, _ = await asyncio.wait(waiting, timeout=KEEPALIVE_S, return_when=asyncio.FIRST_COMPLETED)
            # If the token is no longer valid, this check sets ``authorized.refusal``.
            caller.is_valid()
            if authorized.refusal is not None:
                raise authorized.refusal
            if gateway.closing in done:
                break
            if not done:
                # Nothing has happened, so send an empty comment as a keep-alive.
                yield "", ""
                continue
            try:
                name, data = source.next_event.result()
            except StopAsyncIteration:
                yield "end", {}
                break
            yield name, data
            # A right may have been lost during the yield. The next round then raises the refusal.
            if authorized.refusal is None:
                source.advance()
    except NetworkError as error:
        caller.record_refusal(error)
        yield "error", problem_of(error, caller)
    finally:
        stop_listening()
    # Release the source before the caller sees the end of the response.
    await source.end()


async def _encode_events(events: Events) -> AsyncGenerator[bytes]:
    async with contextlib.aclosing(events):
        async for name, data in events:
            yield event(name, data)


async def _encode_lines(events: Events) -> AsyncGenerator[bytes]:
    name = ""
    async with contextlib.aclosing(events):
        async for name, data in events:
            if name not in ("", "end"):
                yield _line(data)
    if name != "end":
        # This makes ``EventResponse`` leave the response unfinished, which tells the client that it has failed.
        raise ClientDisconnect


def event(name: str, data: object) -> bytes:
    """One server-sent event, or a comment if it has no name."""
    if not name:
        return f":{data}\n\n".encode()
    return b"event: %b\ndata: %b\n" % (name.encode(), _line(data))


def _line(data: object) -> bytes:
    """Encode data as one line of JSON. Unicode line separators are escaped, since some clients split lines there."""
    line = msgspec.json.encode(data)
    if not line.isascii():
        for separator in "\x85\u2028\u2029":
            line = line.replace(separator.encode(), b"\\u%04x" % ord(separator))
    return line + b"\n"
