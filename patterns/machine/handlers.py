"""Users' request handlers, and how their failures reach the client (docs/patterns/errors.md).

The ZeroMQ Guide's protocols have no error message. An error is therefore sent as an ordinary reply with a marker, which
every queue, broker and proxy forwards.

A client that does not know the marker would mistake the error for a result, so clients must opt in. They do so with a
prefix in their return address, because all of these protocols pass that address to the worker unchanged.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from zmesh.base.process.tasks import is_cancelled
from zmesh.errors import HandlerFailed, InvalidArguments, PeerError, UsageError
from zmesh.patterns.machine.codec import FrameCodec
from zmesh.patterns.machine.protocol import Frames

logger = logging.getLogger("zmesh.patterns")

# A client that understands ``ErrorReply`` starts a frame of its return address with this prefix.
ACCEPTS_ERRORS: Final = b"zmesh1:"
# The routing ids of zmesh's own clients have one of these prefixes. The second is that of a streaming Majordomo client.
# Such a client keeps its connection open for as long as it wants a reply, and never uses its random id again.
OWN_CLIENT: Final = ACCEPTS_ERRORS + b"!"
OWN_STREAMING_CLIENT: Final = ACCEPTS_ERRORS + b"#!"
ERROR_MARKER: Final = b"\xffzmesh-error\xff"
# An exception's text is truncated to this size, which matches the limit for error replies in a mesh.
MAX_ERROR_BYTES: Final = 4096
# If a handler raises one of these exceptions, a blocking ``serve`` fails the request and keeps serving.
# ``CancelledError`` is included because a blocking call cannot be cancelled, so the error must come from asyncio code
# inside the handler.
BLOCKING_FAILURES: Final = (Exception, asyncio.CancelledError)


class ErrorReply(NamedTuple):
    """The body of the reply to a request whose handler has failed."""

    marker: bytes
    error_type: bytes
    error_text: bytes

    @classmethod
    def of(cls, error_type: str, error_text: str, limit_bytes: float = MAX_ERROR_BYTES) -> ErrorReply:
        # ``limit_bytes`` is the size limit of a frame. It is a float because it may be infinite.
        max_bytes = int(min(MAX_ERROR_BYTES, limit_bytes))
        return cls(ERROR_MARKER, *(text.encode(errors="replace")[:max_bytes] for text in (error_type, error_text)))


def accepts_errors(address: Frames) -> bool:
    """Whether the client with this return address may be sent an ``ErrorReply``."""
    return any(frame.startswith(ACCEPTS_ERRORS) for frame in address)


def is_own_client(routing_id: bytes) -> bool:
    return routing_id.startswith((OWN_CLIENT, OWN_STREAMING_CLIENT))


def error_in(body: Frames) -> HandlerFailed | None:
    """Return the exception that an error reply describes, or None for a normal reply."""
    if not body or body[0] != ERROR_MARKER or len(body) != len(ErrorReply._fields):
        return None
    error_type, error_text = (str(frame[:MAX_ERROR_BYTES], "utf-8", "replace") for frame in body[1:])
    return HandlerFailed(error_type, error_text)


def is_failure(error: BaseException) -> bool:
    """Whether the error fails only one request. Ctrl-C, ``sys.exit`` and cancellation end ``serve`` instead."""
    if isinstance(error, asyncio.CancelledError):
        # If the current task was not cancelled, the error comes from a cancelled task that the handler awaited.
        return not is_cancelled()
    return isinstance(error, Exception)


def check_blocking(handle: object, result: object) -> None:
    """Raise ``UsageError`` if the handler returned a coroutine, which a blocking ``serve`` cannot run."""
    if inspect.iscoroutine(result):
        result.close()
        raise UsageError(
            f"the handler {name_of(handle)} is a coroutine function: use the asyncio class, whose name starts with "
            "Async"
        )


def check_handler(handle: object) -> None:
    """Raise ``UsageError`` unless ``handle``, the user's handler, can be called."""
    if not callable(handle):
        raise UsageError(f"the handler must be a function, not {type(handle).__name__}")


def name_of(handle: object) -> str:
    return str(getattr(handle, "__qualname__", type(handle).__name__))


class RequestHandler:
    """Runs a user's function on the frames of a request, and returns the frames of its reply.

    If the function raises or its result cannot be sent, the error is logged and returned as an ``ErrorReply``. With
    ``raise_errors`` the exception propagates instead. A request that cannot be decoded never reaches the function, and
    always gets an ``ErrorReply``.
    """

    def __init__(self, handle: Callable[..., Any], codec: FrameCodec, raise_errors: bool) -> None:
        check_handler(handle)
        self._function = handle
        self._codec = codec
        self._raise_errors = raise_errors

    def call(self, frames: Frames, *arguments: object) -> Frames:
        """Run a blocking handler. It gets the decoded request, followed by any ``arguments`` that the pattern adds."""
        try:
            request = self._codec.decode(frames)
        except PeerError as error:
            return self._reject(error)
        result = None
        try:
            result = self._function(request, *arguments)
            return self._codec.encode_body(result)
        except BLOCKING_FAILURES as error:
            # An async handler ends up here too, because its coroutine cannot be encoded as a reply.
            check_blocking(self._function, result)
            if self._raise_errors:
                raise
            return self._fail(error)

    async def call_async(self, frames: Frames, *arguments: object) -> Frames:
        try:
            request = self._codec.decode(frames)
        except PeerError as error:
            return self._reject(error)
        try:
            result = self._function(request, *arguments)
            return self._codec.encode_body(await result if inspect.isawaitable(result) else result)
        except BaseException as error:
            if self._raise_errors or not is_failure(error):
                raise
            return self._fail(error)

    def _reject(self, error: PeerError) -> ErrorReply:
        logger.warning("a request for the handler %s was rejected: %r", name_of(self._function), str(error))
        return self._reply_with(InvalidArguments(str(error)))

    def _fail(self, error: BaseException) -> ErrorReply:
        logger.error("the handler %s failed, and so did its request", name_of(self._function), exc_info=error)
        return self._reply_with(error)

    def _reply_with(self, error: BaseException) -> ErrorReply:
        try:
            text = str(error)
        except Exception:  # noqa: BLE001  # The exception's own ``__str__`` may raise.
            text = ""
        return ErrorReply.of(type(error).__name__, text, self._codec.limit_bytes)
