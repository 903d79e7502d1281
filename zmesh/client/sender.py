"""``RequestSender``: how a client sends requests to its node, from asyncio and from blocking code alike.

Backends and public classes are written once, as coroutines. The sender of a blocking client blocks where that of an
``AsyncClient`` suspends, so the same coroutines finish in one step, and ``run_blocking`` needs no event loop.

In a blocking client, a thread opens a ``NodeSession`` with one node, and each sending of a request is an ``Attempt``.
If a request must be sent again, for example because the node has restarted, ``RequestQueue`` makes a new attempt.

A client prefers to be *attached*: connected to the ``zmesh-node`` of its machine. Otherwise it runs its *own node*
within its process. A *miss* is a call for which that own node finds no worker. The worker may be the machine's node,
in the middle of a restart, so the client then tries once more to attach.
"""

from __future__ import annotations

import sys
import time
from collections import deque
from collections.abc import AsyncGenerator, Coroutine, Generator
from math import inf
from typing import Any, Protocol

from zmesh.base.model import Capability, Choice, MessagePriority, in_utc
from zmesh.base.process.tracebacks import keep_user_frames
from zmesh.client.attachment import Attachment, PendingRequest
from zmesh.client.connection import MustResend, TimeLimits
from zmesh.errors import InternalError, NetworkError, UsageError
from zmesh.messaging.protocol.progress import OnProgress
from zmesh.node.clients.messages import Options, Request

_OPTIONS_IN_SECONDS = ("timeout_s", "idle_timeout_s", "hedge_after_s", "delay_s", "time_limit_s")


class ReplyStream(Protocol):
    """An open request that is answered with items. It has one reader at a time."""

    async def receive(self, timeout_s: float | None = None) -> bytes | None:
        """Return the next item, or None once the stream has ended or is closed.

        Raises the request's error once, or ``TimeoutError``. A timeout, cancellation and Ctrl-C leave the stream open.
        """

    async def aclose(self) -> None:
        """Cancel the request, without waiting for the node. Dropping the stream does the same."""


class RequestSender(Protocol):
    """Sends requests to the client's current node, and again to the next node if their ``ResendRule`` allows."""

    @property
    def is_closed(self) -> bool:
        """Whether the program has closed the client."""

    async def perform(self, request: Request, on_progress: OnProgress | None = None) -> bytes:
        """Return the encoded result of a request."""

    def open(self, request: Request, on_progress: OnProgress | None = None) -> ReplyStream:
        """Start a request that is answered with items. Only its first item shows that the node has received it."""

    async def try_attach(self, request: Request) -> bool:
        """Return whether the request would now go to the machine's node, and not to the client's own node."""


class Attempt(Protocol):
    """One sending of a request to one node. The methods that wait raise the request's error, or ``MustResend``."""

    @property
    def must_resend(self) -> bool: ...

    def is_ready(self) -> bool:
        """Whether ``result`` would return without waiting."""

    def result(self) -> bytes: ...

    def next_item(self, until: float | None = None) -> bytes | None:
        """The next item of a stream; None at its end. Raises ``TimeoutError`` at the monotonic time ``until``."""


class NodeSession(Protocol):
    """One thread's access to one node: a connection to it, or calls into its event loop if it is in this process."""

    is_attached: bool

    @property
    def is_usable(self) -> bool:
        """Whether it takes new requests."""

    def start(self, request: Request, limits: TimeLimits, /) -> Attempt: ...

    def close(self) -> None:
        """Cancel the requests that are open."""


class SessionSource(Protocol):
    """The methods of ``BlockingClient`` through which this module gets its sessions."""

    @property
    def _attachment(self) -> Attachment: ...

    @property
    def _is_closed(self) -> bool: ...

    def _idle_session(self, on_progress: OnProgress | None) -> NodeSession | None:
        """Open a session on an idle connection to the machine's node, or return None if that is not possible."""

    def _session_for(self, pending: PendingRequest, on_progress: OnProgress | None, until: float = inf) -> NodeSession:
        """Choose the node for a request, which may need a search, and open a session with it."""


class QueuedRequest(PendingRequest):
    """A request in a ``RequestQueue``, with its latest attempt.

    The inherited ``prepare_resend`` asks for another attempt after ``MustResend``, and after a miss, which arrives as a
    ``UsageError`` and is kept in ``miss``.
    """

    attempt: Attempt


class RequestQueue:
    """The open requests of one blocking call, map or stream. One thread takes their results in order, and closes it."""

    def __init__(self, client: SessionSource, on_progress: OnProgress | None) -> None:
        self.pending: deque[QueuedRequest] = deque()
        self._client = client
        self._on_progress = on_progress
        # New requests use the last session. Earlier sessions stay open, to finish the calls that they have begun.
        self._sessions: list[NodeSession] = []

    def start(self, request: Request, limits: TimeLimits | None = None) -> None:
        queued = QueuedRequest(request, self._client._attachment)
        queued.limits = limits or queued.limits
        self._send(queued)
        self.pending.append(queued)

    def is_first_ready(self) -> bool:
        return self.pending[0].attempt.is_ready()

    def take_first(self) -> bytes:
        """Wait for the result of the oldest request."""
        first = self.pending[0]
        while True:
            try:
                result = first.attempt.result()
            except (MustResend, UsageError) as error:
                if not first.prepare_resend(error):
                    raise
            else:
                self.pending.popleft()
                return result
            self._resend()

    def next_item(self, until: float | None = None) -> bytes | None:
        """Wait for an item of the oldest request; None at the end of its stream. See ``Attempt.next_item``."""
        first = self.pending[0]
        while True:
            try:
                item = first.attempt.next_item(until)
            except (MustResend, UsageError) as error:
                if not first.prepare_resend(error):
                    raise
            else:
                # A worker has answered, so no later error of this stream is a miss.
                first.may_miss = False
                return item
            self._resend(inf if until is None else until)

    def close(self) -> None:
        while self._sessions:
            self._sessions.pop().close()

    def _send(self, queued: QueuedRequest, until: float = inf) -> None:
        """Start a new attempt at a request, in the latest session if possible.

        A new session is needed if the latest one is unusable, or if it leads to the client's own node and that node
        could not serve the request (``queued.miss``).
        """
        session = self._sessions[-1] if self._sessions else None
        if session is None or not session.is_usable or (queued.miss is not None and not session.is_attached):
            session = self._client._session_for(queued, self._on_progress, until)
            self._sessions.append(session)
        queued.begin_attempt(is_attached=session.is_attached)
        queued.attempt = session.start(queued.request, queued.limits)

    def _resend(self, until: float = inf) -> None:
        """Start a new attempt at each request that needs one."""
        if len(self.pending) == 1:
            # No other request is running in the old sessions.
            self.close()
        for queued in self.pending:
            if queued.miss is not None or queued.attempt.must_resend:
                self._send(queued, until)


def result_of(client: SessionSource, request: Request, on_progress: OnProgress | None = None) -> bytes:
    """Send one request and return its result. If the wait is interrupted, the request is cancelled."""
    limits = TimeLimits.of(request, client._attachment.config.request_timeout_s)
    session = client._idle_session(on_progress)
    # This fast path for an attached client saves about a tenth of its CPU time.
    if session is not None:
        try:
            return session.start(request, limits).result()
        except MustResend:
            pass
        finally:
            session.close()
    requests = RequestQueue(client, on_progress)
    try:
        requests.start(request, limits)
        return requests.take_first()
    finally:
        requests.close()


class BlockingSender:
    """The ``RequestSender`` of a ``BlockingClient``. Its coroutines never suspend, and any thread may use it."""

    def __init__(self, client: SessionSource) -> None:
        self.client = client

    @property
    def is_closed(self) -> bool:
        return self.client._is_closed

    async def perform(self, request: Request, on_progress: OnProgress | None = None) -> bytes:
        return result_of(self.client, request, on_progress)

    def open(self, request: Request, on_progress: OnProgress | None = None) -> ReplyStream:
        return BlockingReplyStream(self.client, request, on_progress)

    async def try_attach(self, request: Request) -> bool:
        session = self.client._session_for(PendingRequest(request, self.client._attachment), None)
        session.close()
        return session.is_attached


class BlockingReplyStream:
    """A ``ReplyStream`` with a connection of its own, which is read only during ``receive``."""

    def __init__(self, client: SessionSource, request: Request, on_progress: OnProgress | None) -> None:
        self._requests = RequestQueue(client, on_progress)
        self._is_closed = False
        try:
            self._requests.start(request)
        except BaseException:
            self._close()
            raise

    async def receive(self, timeout_s: float | None = None) -> bytes | None:
        if self._is_closed:
            return None
        try:
            item = self._requests.next_item(inf if timeout_s is None else time.monotonic() + timeout_s)
        except TimeoutError:
            raise  # This is an ``OSError`` too, but must leave the stream open.
        except NetworkError, OSError:
            was_open = self._close()
            if was_open:
                raise
            return None  # Another thread has closed the stream.
        if item is None:
            self._close()
        return item

    async def aclose(self) -> None:
        self._close()

    def _close(self) -> bool:
        """Close the stream, and return whether it was open."""
        was_open = not self._is_closed
        self._is_closed = True
        self._requests.close()
        return was_open

    def __del__(self) -> None:
        self._close()


def run_blocking[T](work: Coroutine[Any, Any, T], *expected: type[BaseException]) -> T:
    """Run a coroutine that awaits only a ``BlockingSender``. ``expected`` is passed to ``shorten``."""
    try:
        work.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    except BaseException as error:
        shorten(error, *expected)
        raise
    work.close()
    raise InternalError(f"{work!r} needs an event loop, so a blocking client cannot run it")


def iterate_blocking[T](items: AsyncGenerator[T]) -> Generator[T]:
    """Like ``run_blocking``, for an async generator."""
    try:
        while True:
            yield _next_blocking(items)
    except StopAsyncIteration:
        return
    finally:
        run_blocking(items.aclose())


def _next_blocking[T](items: AsyncGenerator[T]) -> T:
    """Return the next item of an async generator, without an event loop.

    The async generator hooks are disabled meanwhile. Otherwise, an event loop that runs in this thread would register
    the generator, and close it when that loop ends.
    """
    hooks = sys.get_asyncgen_hooks()
    try:
        sys.set_asyncgen_hooks(None, None)
        return run_blocking(items.asend(None))
    finally:
        sys.set_asyncgen_hooks(*hooks)


def shorten(error: BaseException, *expected: type[BaseException]) -> None:
    """Remove zmesh's frames from the traceback of a ``NetworkError``, a Ctrl-C, or one of the ``expected`` errors.

    An ``InternalError`` keeps its whole traceback. The caller should re-raise with a bare ``raise``, which adds no
    frame.
    """
    if isinstance(error, (NetworkError, KeyboardInterrupt, *expected)) and not isinstance(error, InternalError):
        error.__traceback__ = keep_user_frames(error.__traceback__)


def plain_options(given: dict[str, Any]) -> Options:
    """Convert the options to the exact types that the node decodes. Any other type makes it close the connection."""
    priority = given.get("priority", MessagePriority.NORMAL)
    if type(priority) is not MessagePriority:
        raise UsageError(f"priority={priority!r} must be a zmesh.MessagePriority")
    to = given.get("to")
    if isinstance(to, Capability) and not (type(to.choice) is Choice and type(to.key) is str):
        raise UsageError(f"a Capability's choice must be a zmesh.Choice, and its key must be a string, not {to!r:.200}")
    converted: dict[str, Any] = {name: float(given[name]) for name in _OPTIONS_IN_SECONDS if name in given}
    if "start_at" in given:
        converted["start_at"] = in_utc("start_at", given["start_at"])
    if "resume" in given:
        converted["resume"] = bool(given["resume"])
    if to is not None and not isinstance(to, Capability):
        converted["to"] = int(to)
    return Options(**(given | converted))
