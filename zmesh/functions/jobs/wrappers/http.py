"""``step_transport``: records the responses of an httpx client in the job that makes the requests.

A library's own objects have timestamps, random ids and private state, but the bytes from which it builds them do not
change. So a replay gives the library those bytes again, and zmesh needs to know none of its classes.
"""

from __future__ import annotations

import asyncio
import re
import sys
import zlib
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from functools import cache
from typing import Any, Final, NamedTuple, Self, TypeVar, cast

from zmesh.base.process.tasks import is_cancelled
from zmesh.base.public import exported_from
from zmesh.errors import UsageError
from zmesh.functions.context import Invocation
from zmesh.functions.jobs.replay.errors import MAX_VALUE_BYTES
from zmesh.functions.jobs.wrappers.functions import calling_job
from zmesh.functions.jobs.wrappers.requests import RequestStep

# Responses of these types reach the client while they arrive. Any other is recorded first.
STREAMED_TYPES: Final = ("text/event-stream", "application/x-ndjson")
# The body of a failed response is an argument of a recorded exception, and must fit even if it cannot be compressed.
MAX_FAILED_BODY_BYTES: Final = MAX_VALUE_BYTES - 1024
# After this event, OpenAI's client waits only briefly and then cancels its read, which would abandon the step. So the
# event is withheld until the step is recorded. The server gets a moment to end the body, to keep the connection.
LAST_EVENT: Final = re.compile(rb"\ndata: ?\[DONE]")
END_OF_BODY_S: Final = 0.1
T = TypeVar("T")


@exported_from("zmesh")
def step_transport(transport: T, /) -> T:
    """Make each request of an async httpx client a step of the calling job, for example each call of a model.

        http_client = httpx2.AsyncClient(transport=zmesh.step_transport(httpx2.AsyncHTTPTransport()))
        client = openai.AsyncOpenAI(http_client=http_client)

    A replay gets the recorded response, and sends nothing. The step's id is the request's method and host, and the
    request is not stored. Server-sent events are passed on as they arrive. Outside a job, nothing is recorded.

    Args:
        transport: The async transport of ``httpx`` or ``httpx2`` that sends the requests.

    Returns:
        A transport for an ``AsyncClient`` of the same package.

    Raises:
        UsageError: The argument is not an async transport.
    """
    if isinstance(transport, type) or not hasattr(transport, "handle_async_request"):
        raise UsageError(
            f"step_transport() takes an async transport, such as httpx.AsyncHTTPTransport(), not {transport!r:.100}. "
            "With a sync client, make the function that calls it a step"
        )
    return cast("T", _StepTransport(transport))


class _StepTransport:
    def __init__(self, transport: Any) -> None:
        self._transport = transport

    async def __aenter__(self) -> Self:
        await self._transport.__aenter__()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._transport.__aexit__(*error)

    async def aclose(self) -> None:
        await self._transport.aclose()

    async def handle_async_request(self, request: Any) -> Any:
        # The id appears in statuses and logs, so it omits the path and the query, which may contain a secret.
        step_id = f"{request.method} {request.url.host}"
        caller = calling_job(step_id)
        if caller is None:
            return await self._transport.handle_async_request(request)
        await request.aread()
        # Compression would hide the last event.
        request.headers["Accept-Encoding"] = "identity"
        httpx = sys.modules[type(request).__module__.partition(".")[0]]
        body = _stream_class(httpx.AsyncByteStream)(caller.execution, step_id, self._transport, request)
        status, headers = await body.next_part()
        return httpx.Response(status, headers=headers, stream=body)


class RecordedResponse(NamedTuple):
    status: int
    headers: list[tuple[bytes, bytes]]
    compressed_body: bytes

    def __repr__(self) -> str:
        """The job's timeline shows this."""
        return f"HTTP {self.status}: {zlib.decompress(self.compressed_body).decode(errors='replace')}"


class FailedResponse(Exception):
    """An error status or a broken stream. It is recorded as an exception, so that a retry of the job asks again.

    Its arguments are the fields of a ``RecordedResponse``. The name of this class is stored.
    """

    def __str__(self) -> str:
        return f"the request failed, with the HTTP status {self.args[0]}"


class _ResponseStream:
    """Runs one request as a step, and gives the client the response, whether that is live or recorded.

    The step has its own task, because the client reads a stream while the step runs. The stream does not end or close
    until the step is recorded, so the job never acts on a complete reply that a crash could still lose.
    """

    def __init__(self, job: Invocation, step_id: str, transport: Any, request: Any) -> None:
        self._transport = transport
        self._request = request
        # The first part is the status with the headers. Chunks follow, and then None.
        self._parts: asyncio.Queue[Any] = asyncio.Queue()
        self._is_live = False
        self._passed_bytes = 0
        self._reading: asyncio.Timeout | None = None
        self._error: BaseException | None = None
        step = RequestStep(self._send, request, step_id)
        self._task = asyncio.create_task(job.step(step))
        self._task.add_done_callback(self._on_outcome)

    async def _send(self, _digest: bytes) -> RecordedResponse:
        """The argument tells concurrent requests apart on replay."""
        body = bytearray()
        async with aclosing(await self._transport.handle_async_request(self._request)) as response:
            head = response.status_code, [each for each in response.headers.raw if each[0].lower() != b"set-cookie"]
            self._is_live = response.is_success and response.headers.get("content-type", "").startswith(STREAMED_TYPES)
            if self._is_live:
                self._parts.put_nowait(head)
            try:
                async with asyncio.timeout(None) as self._reading:
                    async for chunk in response.stream:
                        body += chunk
                        if self._is_live:
                            self._pass_on(body)
            except Exception as error:
                if self._reading is None or self._reading.when() is None:
                    raise FailedResponse(*head, zlib.compress(body[:MAX_FAILED_BODY_BYTES])) from error
            finally:
                self._reading = None
        if response.is_error:
            raise FailedResponse(*head, zlib.compress(body[:MAX_FAILED_BODY_BYTES]))
        return RecordedResponse(*head, zlib.compress(body))

    def _pass_on(self, body: bytearray) -> None:
        if LAST_EVENT.search(body, self._passed_bytes - len(LAST_EVENT.pattern)):
            self._stop_reading(END_OF_BODY_S)
        else:
            self._parts.put_nowait(bytes(body[self._passed_bytes :]))
            self._passed_bytes = len(body)

    def _stop_reading(self, after_s: float) -> None:
        if self._reading is not None and self._reading.when() is None:
            self._reading.reschedule(asyncio.get_running_loop().time() + after_s)

    def _on_outcome(self, task: asyncio.Task[RecordedResponse]) -> None:
        self._error = asyncio.CancelledError() if task.cancelled() else task.exception()
        recorded = task.result() if self._error is None else None
        if isinstance(self._error, FailedResponse):
            recorded = RecordedResponse(*self._error.args)
            self._error = self._error.__cause__
        if recorded is not None:
            if not self._is_live:
                self._parts.put_nowait((recorded.status, recorded.headers))
            self._parts.put_nowait(zlib.decompress(recorded.compressed_body)[self._passed_bytes :])
        self._parts.put_nowait(None)

    async def next_part(self) -> Any:
        try:
            part = await self._parts.get()
        except asyncio.CancelledError:
            self._task.cancel()
            raise
        if part is None and self._error is not None:
            raise self._error
        return part

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while (chunk := await self.next_part()) is not None:
            yield chunk

    async def aclose(self) -> None:
        """Stop reading, and wait until what has arrived is recorded. A cancelled reader abandons the step instead."""
        if is_cancelled() or self._task.cancelling():
            self._task.cancel()
            return
        self._stop_reading(0)
        with suppress(FailedResponse):
            await self._task


@cache
def _stream_class(base: type) -> Any:
    """httpx checks the base class of a stream, and zmesh imports neither ``httpx`` nor ``httpx2``."""
    return type("ResponseStream", (_ResponseStream, base), {})
