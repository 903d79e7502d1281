"""``step_transport``: records the responses of an httpx client in the job that makes the requests.

The objects that a library such as an LLM client returns are hard to record, because they have timestamps, random ids
and private state. So zmesh records the raw HTTP response instead. A replay gives the library the same bytes again, and
zmesh needs to know none of the library's classes.
"""

from __future__ import annotations

import asyncio
import json
import re
import sys
import zlib
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from functools import cache
from typing import Any, Final, NamedTuple, Self, cast

from msgspec import msgpack

from zmesh.base.process.tasks import is_cancelled
from zmesh.base.public import exported_from
from zmesh.errors import Refused, UsageError
from zmesh.functions.jobs.execution import JobScope
from zmesh.functions.jobs.replay.errors import LargeError, UnrecordedValue
from zmesh.functions.jobs.replay.recorder import SEEN_AT
from zmesh.functions.jobs.wrappers.functions import calling_job
from zmesh.functions.jobs.wrappers.requests import RequestStep
from zmesh.security.crypto.sealing import Sealer

# Responses of these types reach the client while they arrive. Any other is recorded first.
STREAMED_TYPE: Final = re.compile(r"text/event-stream|application/(x-ndjson|vnd\.amazon\.eventstream)", re.IGNORECASE)
# After this event, OpenAI's client waits only briefly and then cancels its read, which would abandon the step. So the
# event is withheld until the step is recorded. The server gets a moment to end the body, to keep the connection.
LAST_EVENT: Final = re.compile(rb"\ndata: ?\[DONE]")
END_OF_BODY_S: Final = 0.1
Headers = list[tuple[bytes, bytes]]


@exported_from("zmesh")
def step_transport[T](transport: T, /) -> T:
    """Make each request of an async httpx client a step of the calling job, for example each call of a model.

        client = openai.AsyncOpenAI(http_client=zmesh.step_transport(httpx2.AsyncClient()))

    A replay gets the recorded response, and sends nothing. The request is not stored, and a response's cookies and
    tokens are stored encrypted. Event streams are passed on as they arrive. Outside a job, nothing is recorded.

    Args:
        transport: An ``AsyncClient`` of ``httpx`` or ``httpx2``, or one async transport. Prefer the client, because
            httpx ignores ``HTTPS_PROXY`` if it is given a ``transport``, and bypasses that transport for a ``proxy``.

    Returns:
        The same client with all of its transports wrapped, or a transport for an ``AsyncClient``.

    Raises:
        UsageError: The argument is neither an async client nor an async transport.
    """
    client: Any = transport
    if hasattr(client, "_mounts") and hasattr(client, "aclose"):
        # httpx has no public way to reach the transports that it creates for proxies.
        client._transport = step_transport(client._transport)
        # A mount is None for the URLs that use no proxy.
        client._mounts = {pattern: mount and step_transport(mount) for pattern, mount in client._mounts.items()}
        return transport
    if isinstance(transport, type) or not hasattr(transport, "handle_async_request"):
        raise UsageError(
            f"step_transport() takes an async transport or client, such as httpx.AsyncClient(), not {transport!r:.100}."
            " With a sync client, make the function that calls it a step"
        )
    return transport if isinstance(transport, _StepTransport) else cast("T", _StepTransport(transport))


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
        # The job's attempt collects the credentials that it sees, so that it can mask them in logs and errors.
        caller.scope.attempt.credentials.note_request(request)

        # The response must come from the same library as the request: httpx or httpx2.
        package, _, _ = type(request).__module__.partition(".")
        httpx = sys.modules[package]
        stream_class = _stream_class(httpx.AsyncByteStream)
        body = stream_class(caller, step_id, self._transport, request)
        status, headers = await body.next_part()
        return httpx.Response(status, headers=headers, stream=body)


class _ResponseStream:
    """Runs one request as a step, and gives the client the response, whether that is live or recorded.

    The step has its own task, because the client reads a stream while the step runs. The stream does not end or close
    until the step is recorded, so the job never acts on a complete reply that a crash could still lose.

    The step and the client communicate through a queue, which is filled in one of three ways:

    - An ordinary response: ``_send`` reads all of it, the job records it, and then ``_on_outcome`` queues it.
    - A *live* stream of events: ``_receive`` queues each chunk at once, and ``_on_outcome`` queues only the rest.
    - A replay: ``_send`` never runs, and ``_on_outcome`` queues the recorded response.

    For example, a server streams "Hel", "lo" and ``LAST_EVENT``. The client gets the first two chunks at once. The
    third is withheld, and gives the server ``END_OF_BODY_S`` to end the body. ``_send`` then returns all three, the job
    records them, and ``_on_outcome`` queues the third.
    """

    def __init__(self, caller: JobScope, step_id: str, transport: Any, request: Any) -> None:
        self._attempt = caller.scope.attempt
        self._sealer: Sealer = self._attempt.runtime.sealer  # type: ignore[assignment]  # A node has one.
        self._transport = transport
        self._request = request
        # The first part is the status with the headers. Chunks follow, and then None.
        self._for_client: asyncio.Queue[Any] = asyncio.Queue()
        # This is true if the client gets the chunks as they arrive, before the step is recorded.
        self._is_live = False
        # The client and the history get the body as it was sent. A decoded copy is searched for events and credentials.
        self._raw_body = bytearray()
        self._decoded_body = bytearray()
        # The client has already been given this much of ``_raw_body``.
        self._passed_raw_bytes = 0
        # This timeout serves as a cancel scope around the reading of the body. It has no deadline until
        # ``_stop_reading`` sets one, which ends the read without cancelling the step.
        self._read_timeout: asyncio.Timeout | None = None
        # The client gets this error after the last chunk.
        self._final_error: BaseException | None = None
        step = RequestStep(self._send, request, step_id)
        # Unsupervised: ``_on_outcome`` passes its error to the client.
        self._task = asyncio.create_task(caller.execution.step(step))
        self._task.add_done_callback(self._on_outcome)

    # -- the step's side -----------------------------------------------------------------------------------------------

    async def _send(self, _digest: bytes) -> RecordedResponse:
        """Send the request, and return the response to record. This method is the step's function.

        ``_digest`` is unused here. As the step's argument, it lets a replay tell concurrent requests apart.
        """
        # Mask credentials in errors, because a transport's error message may quote a header that it rejects.
        with self._attempt.credentials:
            response = await self._transport.handle_async_request(self._request)
        async with aclosing(response):
            self._is_live = response.is_success and bool(STREAMED_TYPE.match(response.headers.get("content-type", "")))
            if self._is_live:
                self._for_client.put_nowait((response.status_code, response.headers.raw))

            # A second response object lets httpx undo the ``Content-Encoding``, while ``_receive`` keeps the raw bytes.
            decoder = type(response)(200, headers=response.headers, content=self._receive(response))
            try:
                async with asyncio.timeout(None) as self._read_timeout:
                    async for data in decoder.aiter_bytes():
                        self._decoded_body += data
            except Exception as error:
                was_stopped_on_purpose = self._read_timeout is not None and self._read_timeout.when() is not None
                if not was_stopped_on_purpose:
                    raise self._failure(response) from error
            finally:
                self._read_timeout = None
        if response.is_error or (self._is_live and _reports_error(self._decoded_body)):
            raise self._failure(response)
        return self._recordable(response)

    async def _receive(self, response: Any) -> AsyncIterator[bytes]:
        """Yield the chunks for decoding. Those of a live stream then go to the client, except for the last event."""
        passed_decoded_bytes = 0
        async for chunk in response.stream:
            self._raw_body += chunk
            yield chunk
            if not self._is_live:
                continue
            # During the ``yield``, ``_send`` has appended the decoded chunk to ``_decoded_body``.
            overlap = len(LAST_EVENT.pattern)  # The event may span two chunks.
            if LAST_EVENT.search(self._decoded_body, passed_decoded_bytes - overlap):
                # The search does not advance any more, so all later chunks are withheld too.
                self._stop_reading(END_OF_BODY_S)
            else:
                self._for_client.put_nowait(chunk)
                self._passed_raw_bytes = len(self._raw_body)
                passed_decoded_bytes = len(self._decoded_body)

    def _recordable(self, response: Any) -> RecordedResponse:
        is_secret = self._attempt.credentials.may_be_in_response(
            self._request, response.headers.raw, self._decoded_body
        )
        recorded = RecordedResponse(response.status_code, response.headers.raw, zlib.compress(self._raw_body))
        return recorded.encrypted(self._sealer, only_cookies=not is_secret)

    def _failure(self, response: Any) -> FailedResponse:
        recorded = self._recordable(response)
        is_fully_encrypted = not recorded.compressed_body
        return EncryptedFailure(*recorded) if is_fully_encrypted else FailedResponse(*recorded)

    def _stop_reading(self, after_s: float) -> None:
        if self._read_timeout is not None and self._read_timeout.when() is None:
            self._read_timeout.reschedule(asyncio.get_running_loop().time() + after_s)

    def _on_outcome(self, task: asyncio.Task[RecordedResponse]) -> None:
        """Pass the step's response or error to the client, and end the stream."""
        step_error = asyncio.CancelledError() if task.cancelled() else task.exception()
        if step_error is None:
            self._queue_recorded(task.result())
        elif isinstance(step_error, FailedResponse):
            # The client gets a failed response like any other, followed by the error of a broken stream, if any.
            self._final_error = step_error.__cause__
            self._queue_recorded(RecordedResponse(*step_error.args))
        else:
            self._final_error = step_error
        self._for_client.put_nowait(None)

    def _queue_recorded(self, recorded: RecordedResponse) -> None:
        """Queue what the client still lacks of a response. If that cannot be read, the client gets an error instead."""
        try:
            headers, body = recorded.decrypted(self._sealer)
            # Note the credentials in the response, so that they are masked in the job's logs and errors.
            is_fully_encrypted = not recorded.compressed_body
            secret_body = body if is_fully_encrypted else b""
            self._attempt.credentials.note_response(self._request, headers, secret_body)
            if not self._is_live:
                self._for_client.put_nowait((recorded.status, headers))
            self._for_client.put_nowait(body[self._passed_raw_bytes :])
        except UnrecordedValue as error:
            # The replayed ``FailedResponse`` lacks a part, such as a body that was too large to record.
            self._final_error = error
        except Refused as error:
            # The replay cannot continue. Blocking the attempt cancels the job's function, so the client's read ends as
            # cancelled too.
            self._attempt.lifecycle.block(f"cannot decrypt the response of {self._request.url.host}: {error}")
            self._final_error = asyncio.CancelledError()

    # -- the client's side ---------------------------------------------------------------------------------------------

    async def next_part(self) -> Any:
        """Return ``(status, headers)`` at first, then each chunk of the body, and finally None."""
        try:
            part = await self._for_client.get()
        except asyncio.CancelledError:
            self._task.cancel()
            raise
        if part is None and self._final_error is not None:
            raise self._final_error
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
        # The client raises its own exception for a failed response. The attribute ``SEEN_AT`` of the step's failure
        # holds its position in the job's history. Copy it to the client's exception and to the request, so that a retry
        # of the job knows which step to repeat (``Recorder.record_retry_point``).
        reader_error = sys.exception()
        try:
            await self._task
        except FailedResponse as failure:
            for carrier in filter(None, (reader_error, self._request)):
                vars(carrier).setdefault(SEEN_AT, vars(failure).get(SEEN_AT, {}))


@cache
def _stream_class(base: type) -> Any:
    """Create a ``_ResponseStream`` subclass with the base class that httpx requires, without importing httpx."""
    return type("ResponseStream", (_ResponseStream, base), {})


# -- what the history stores -------------------------------------------------------------------------------------------

# The first form is a server-sent event, and the second is a header of a message in Amazon's binary event stream.
ERROR_EVENT: Final = re.compile(rb"\nevent: ?error\r?\n|:message-type\x07\x00(\x09exception|\x05error)")
# This recorded header has the encrypted parts of a response. The client never sees it.
ENCRYPTED_HEADER: Final = b"zmesh-encrypted"
# Cookies may be credentials. A server could also send ``ENCRYPTED_HEADER`` itself, and a replay would then try to
# decrypt the server's value. So both headers are always moved into the encrypted part.
ALWAYS_ENCRYPTED: Final = (b"set-cookie", ENCRYPTED_HEADER)


class RecordedResponse(NamedTuple):
    """A response as the server has sent it, including its ``Content-Encoding``."""

    status: int
    headers: Headers
    # This is None if the whole response is encrypted.
    compressed_body: bytes | None

    def __repr__(self) -> str:
        """The job's timeline shows this."""
        if self.compressed_body is None:
            return f"HTTP {self.status} (not shown, because it may contain a credential)"
        httpx = sys.modules.get("httpx2") or sys.modules["httpx"]
        response = httpx.Response(self.status, headers=self.headers, content=zlib.decompress(self.compressed_body))
        return f"HTTP {self.status}: {response.text}"

    def encrypted(self, sealer: Sealer, *, only_cookies: bool) -> RecordedResponse:
        """Move either the cookies, or all headers and the body, into one encrypted header."""
        if not only_cookies:
            data = sealer.encrypt_for_members(msgpack.encode((self.headers, self.compressed_body)))
            return RecordedResponse(self.status, [(ENCRYPTED_HEADER, data)], compressed_body=None)

        hidden = [(name, value) for name, value in self.headers if name.lower() in ALWAYS_ENCRYPTED]
        if not hidden:
            return self
        visible = [(name, value) for name, value in self.headers if name.lower() not in ALWAYS_ENCRYPTED]
        data = sealer.encrypt_for_members(msgpack.encode((hidden, None)))
        return RecordedResponse(self.status, [*visible, (ENCRYPTED_HEADER, data)], self.compressed_body)

    def decrypted(self, sealer: Sealer) -> tuple[Headers, bytes]:
        """Return the headers and the body. Raises ``Refused``."""
        headers = [(name, value) for name, value in self.headers if name != ENCRYPTED_HEADER]
        data = dict(self.headers).get(ENCRYPTED_HEADER)
        compressed_body = self.compressed_body
        if data is not None:
            hidden_headers, hidden_body = msgpack.decode(sealer.decrypt_as_member(data))
            headers += hidden_headers
            if hidden_body:
                compressed_body = hidden_body
        return headers, zlib.decompress(compressed_body or b"")


class FailedResponse(LargeError):
    """Records a response that has an error status, an error event or a broken stream.

    It is an exception so that the step counts as failed, and a retry of the job sends the request again.

    Its arguments are the fields of a ``RecordedResponse``. Job histories store this class's name, so keep it.
    """

    def __str__(self) -> str:
        return f"the request failed, with the HTTP status {self.args[0]}"


class EncryptedFailure(FailedResponse):
    """A failed response that is encrypted as a whole. Histories store the name of this class."""


def _reports_error(stream: bytearray) -> bool:
    """Whether a stream reports that it has failed, although its status was sent as a success."""
    lines = stream.rstrip().split(b"\n")
    server_sent_events = [line.removeprefix(b"data:") for line in lines if line.startswith(b"data:")]
    # In JSON Lines, only the last line counts. An error in an earlier line concerns just one item.
    for event in (*server_sent_events, lines[-1]):
        with suppress(ValueError, AttributeError, RecursionError):
            fields = json.loads(event) if b'"error"' in event else {}
            if fields.get("error") or fields.get("type") in ("error", "response.failed"):
                return True
    return ERROR_EVENT.search(b"\n" + stream) is not None
