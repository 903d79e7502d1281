"""Responses as server-sent events, for browsers' ``EventSource`` and for ``curl``, that end with their callers."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any, Final, TypeVar

import msgspec
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response, StreamingResponse
from starlette.types import Receive, Scope, Send

from zmesh import NetworkError
from zmesh.gateway.http.context import caller_of, gateway_of, permit_of
from zmesh.gateway.services.functions import problem_of

T = TypeVar("T")
Events = AsyncGenerator[tuple[str, object], None]  # names, and data for JSON

SILENCE_S: Final = 10.0  # then a comment is sent, which keeps proxies connected and detects a lost caller
FIRST_S: Final = 1.0  # errors within this time still get their own HTTP status
EVENTS = "text/event-stream"
LINES = "application/jsonl"


async def while_wanted(request: Request, work: Awaitable[T]) -> T:
    """Await work only while the caller is connected. An unread body is dropped. Raises ``ClientDisconnect``."""
    leaving = asyncio.ensure_future(_until_gone(request))
    has_ended = False
    limit = asyncio.timeout(None)
    try:
        async with limit:

            def stop(_: object) -> None:
                if not has_ended:
                    limit.reschedule(0.0)

            leaving.add_done_callback(stop)
            return await work
    except TimeoutError:
        if not limit.expired():
            raise
        raise ClientDisconnect from None
    finally:
        has_ended = True
        leaving.cancel()


async def _until_gone(request: Request) -> None:
    while (await request.receive())["type"] != "http.disconnect":
        pass


class EventResponse(StreamingResponse):
    """Sends events while the caller is connected. ``end`` is called in any case, even if no event was asked for."""

    def __init__(self, parts: AsyncGenerator[bytes], end: Callable[[], Awaitable[None]], form: str = EVENTS) -> None:
        headers = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}  # for nginx, which would buffer the events
        super().__init__(parts, media_type=form, headers=headers)
        self._parts = parts
        self._end = end

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            with contextlib.suppress(ClientDisconnect, OSError):  # servers tell of a lost caller in either way
                await while_wanted(Request(scope, receive), self.stream_response(send))
        finally:
            await self._parts.aclose()
            await self._end()


async def streamed(
    request: Request, events: Events, written: Callable[[Events], AsyncGenerator[bytes]] | None = None
) -> Response:
    """Send events until they end, the caller disconnects, or it loses a right that the request has checked.

    Errors of ``events`` within the first second are raised; later ones are sent as an event ``error``. A protocol
    with events of its own passes ``written``, which also gets ``end``, ``error``, and comments without a name.
    """
    source = _Source(events)
    try:
        await asyncio.wait({source.following}, timeout=FIRST_S)
        if source.following.done() and not isinstance(source.following.exception(), StopAsyncIteration):
            source.following.result()
    except BaseException:
        await source.end()
        raise
    return EventResponse((written or _in_events)(_followed(request, source)), source.end)


async def streamed_lines(request: Request, events: Events) -> Response:
    """Like ``streamed``, but only the data of each event, as JSON Lines. An error before the first one is raised.

    A later error is the last line. Then the connection is cut, because an item could look like that line.
    """
    source = _Source(events)
    try:
        await while_wanted(request, asyncio.wait({source.following}))
        if not isinstance(source.following.exception(), StopAsyncIteration):
            source.following.result()
    except BaseException:
        await source.end()
        raise
    return EventResponse(_in_lines(_followed(request, source)), source.end, LINES)


class _Source:
    """Events, of which the next one is awaited by a task, so that a silence does not interrupt them."""

    def __init__(self, events: Events) -> None:
        self._events = events
        self.following = asyncio.ensure_future(anext(events))

    def advance(self) -> None:
        self.following = asyncio.ensure_future(anext(self._events))

    async def end(self) -> None:
        self.following.cancel()
        await asyncio.gather(self.following, return_exceptions=True)
        await self._events.aclose()


async def _followed(request: Request, source: _Source) -> Events:
    """The events, and then ``end`` or ``error`` unless the gateway closes. Those without a name are comments."""
    caller, permit, gateway = caller_of(request), permit_of(request), gateway_of(request)
    lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def end_if_lost() -> None:
        if permit.loss is not None and not lost.done():
            source.following.cancel()  # at once, also if the caller does not read
            lost.set_result(None)

    stop = caller.listen(end_if_lost)
    try:
        end_if_lost()
        yield "", " zmesh"
        while request.method != "HEAD":  # a HEAD response has no content, and the connection waits for its end
            waiting: set[asyncio.Future[Any]] = {source.following, gateway.closing, lost}
            done, _ = await asyncio.wait(waiting, timeout=SILENCE_S, return_when=asyncio.FIRST_COMPLETED)
            caller.is_valid()  # the permit learns of it
            if permit.loss is not None:
                raise permit.loss
            if gateway.closing in done:
                break
            if not done:
                yield "", ""
                continue
            try:
                name, data = source.following.result()
            except StopAsyncIteration:
                yield "end", {}
                break
            yield name, data
            if permit.loss is None:
                source.advance()
    except NetworkError as error:
        caller.note(error)
        yield "error", problem_of(error)
    finally:
        stop()
    await source.end()  # before the caller sees the end of the response


async def _in_events(events: Events) -> AsyncGenerator[bytes]:
    async with contextlib.aclosing(events):
        async for name, data in events:
            yield event(name, data) if name else f":{data}\n\n".encode()


async def _in_lines(events: Events) -> AsyncGenerator[bytes]:
    name = ""
    async with contextlib.aclosing(events):
        async for name, data in events:
            if name not in ("", "end"):
                yield _line(data)
    if name != "end":
        raise ClientDisconnect  # ``EventResponse`` then leaves the response unfinished


def event(name: str, data: object) -> bytes:
    """One server-sent event."""
    return b"event: %b\ndata: %b\n" % (name.encode(), _line(data))


def _line(data: object) -> bytes:
    """JSON in one line, also for clients that end lines where Python's ``splitlines`` does."""
    line = msgspec.json.encode(data)
    if not line.isascii():
        for end in "\x85\u2028\u2029":
            line = line.replace(end.encode(), b"\\u%04x" % ord(end))
    return line + b"\n"
