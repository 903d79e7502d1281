"""uvicorn's protocol for the fast parser httptools, with the limits and the cases that it lacks."""

from __future__ import annotations

import logging
from functools import partial
from typing import Any, Final

import httptools
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle

logger = logging.getLogger("zmesh.gateway")

# The request line and the headers may have this size together, and so may the trailers of a chunked body.
MAX_HEADER_BYTES: Final = 64 * 1024
# The parser gets this much at once, and reads all requests in it. That bounds the pipelined requests in memory.
SLICE_BYTES: Final = 4096


async def _run_without_chunks(
    cycle: RequestResponseCycle, app: ASGIApp, scope: Scope, receive: Receive, send: Send
) -> None:
    """Answer an HTTP/1.0 client, which would take uvicorn's chunked encoding for a part of the body.

    A response without a length ends when the connection closes, which it does after each HTTP/1.0 request.
    """
    has_length = False

    async def send_without_chunks(message: Message) -> None:
        nonlocal has_length
        if message["type"] == "http.response.start":
            has_length = any(name.lower() == b"content-length" for name, _ in message.get("headers", ()))
            if not has_length:
                cycle.chunked_encoding = False
        elif not has_length:
            cycle.expected_content_length = len(message.get("body", b""))
        await send(message)

    await app(scope, receive, send_without_chunks)


class BoundedHttp(HttpToolsProtocol):
    """An HTTP/1.1 connection whose memory is bounded, whatever the client sends.

    httptools parses all that it is given, and uvicorn keeps it: headers of any size, and any number of *pipelined*
    requests, which a client sends without waiting for an answer. So this class feeds the parser in slices, counts them,
    and stops reading while a request waits for its turn.

    uvicorn calls a request with its response a *cycle*. ``cycle`` is the latest one that the parser has reached.
    """

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**arguments)
        # The application has got this cycle last. It is an earlier one than ``cycle`` while requests are pipelined.
        self.answering: RequestResponseCycle | None = None
        # Whether a request has begun to arrive, and has not ended.
        self.is_in_request = False
        self._unparsed = bytearray()
        # The parser has got this much since the slice in which it last produced a request or a part of a body.
        self._header_bytes = 0
        self._is_upgrade = False

    def data_received(self, data: bytes | memoryview) -> None:
        self._unset_keepalive_if_required()
        self._unparsed += data
        self._parse()

    def _parse(self) -> None:
        while self._unparsed and not self.transport.is_closing():
            if self.pipeline:
                self.flow.pause_reading()
                return
            piece = self._unparsed[:SLICE_BYTES]
            del self._unparsed[:SLICE_BYTES]
            self._header_bytes += len(piece)
            try:
                self.parser.feed_data(piece)
            except httptools.HttpParserUpgrade as upgrade:
                (end_of_headers,) = upgrade.args
                self._unparsed[:0] = piece[end_of_headers:]
                self._upgrade_or_decline()
            except httptools.HttpParserError:
                self._refuse("The request is not valid HTTP/1.1.")
            else:
                if self._header_bytes > MAX_HEADER_BYTES:
                    self._refuse(f"The headers exceed the limit of {MAX_HEADER_BYTES:,} bytes.")

    def _upgrade_or_decline(self) -> None:
        """Switch to a WebSocket, or else parse the request again without its offer of another protocol.

        httptools skips the body of such a request. Java's client and ``curl --http2`` offer HTTP/2 with any request.
        """
        method = self.parser.get_method()
        if method == b"CONNECT":
            self._refuse("The gateway is not a proxy.")
        elif not self._should_upgrade():
            lines = [b"%b %b HTTP/%b" % (method, self.url, self.parser.get_http_version().encode())]
            lines += [b"%b: %b" % (name, value) for name, value in self.headers if name != b"upgrade"]
            self._unparsed[:0] = b"\r\n".join(lines) + b"\r\n\r\n"
            self.parser = httptools.HttpRequestParser(self)
            self.parser.set_dangerous_leniencies(lenient_data_after_close=True)
        elif self.answering is not None and not self.answering.response_complete:
            self._refuse("A WebSocket cannot be opened while a request is unanswered.")
        else:
            self._unparsed.clear()
            self.scope["method"] = method.decode()
            self.handle_websocket_upgrade()

    def _refuse(self, reason: str) -> None:
        logger.debug("the gateway has refused a request from %s: %s", self.client, reason)
        # The refusal must not land inside another response, or pass for the answer to an earlier request.
        answering = self.answering
        if answering is None or answering.response_complete or (answering.more_body and not answering.response_started):
            self.send_400_response(reason)
        else:
            self.transport.close()

    # -- the parser's callbacks ----------------------------------------------------------------------------------------

    def on_message_begin(self) -> None:
        self.is_in_request = True
        super().on_message_begin()

    def on_headers_complete(self) -> None:
        self._header_bytes = 0
        self._is_upgrade = self.parser.should_upgrade()
        if not self._is_upgrade:
            super().on_headers_complete()
            # uvicorn would add the trailers of a chunked body to the request's headers.
            self.headers = []

    def on_body(self, body: bytes) -> None:
        self._header_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        self.is_in_request = False
        if not self._is_upgrade:
            super().on_message_complete()

    # -- the cycles ----------------------------------------------------------------------------------------------------

    def _start_asgi_task(self, cycle: RequestResponseCycle, app: Any) -> None:
        self.answering = cycle
        if cycle.scope["http_version"] == "1.0":
            app = partial(_run_without_chunks, cycle, app)
        super()._start_asgi_task(cycle, app)

    def on_response_complete(self) -> None:
        super().on_response_complete()
        if self._unparsed:
            self._unset_keepalive_if_required()
            self._parse()

    def connection_lost(self, exc: Exception | None) -> None:
        # uvicorn tells only the latest cycle, so a stream before a pipelined request would never end.
        if self.answering is not None and not self.answering.response_complete:
            self.answering.disconnected = True
            self.answering.message_event.set()
        super().connection_lost(exc)
