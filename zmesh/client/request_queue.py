"""``RequestQueue``: runs the requests of one blocking call, map or stream, on whichever node the client has."""

from __future__ import annotations

from collections import deque
from math import inf
from typing import Protocol

from zmesh.client.connection import MustResend, ResendCounter, TimeLimits
from zmesh.errors import UnknownFunction
from zmesh.functions.callee import OnProgress
from zmesh.node.clients.messages import Op, Request, encode


class Attempt(Protocol):
    """A request that one node has got. The methods that wait raise its error, or ``MustResend``."""

    @property
    def must_resend(self) -> bool: ...

    def is_ready(self) -> bool:
        """Whether ``result`` would return without waiting."""

    def result(self) -> bytes: ...

    def next_item(self, until: float | None = None) -> bytes | None:
        """The next item of a stream; None at its end. Raises ``TimeoutError`` at the monotonic time ``until``."""


class NodeSession(Protocol):
    """One thread's access to one node: a connection to it, or a portal to its event loop."""

    is_attached: bool

    @property
    def is_usable(self) -> bool:
        """Whether it takes new requests."""

    def start(self, request: Request, limits: TimeLimits, /) -> Attempt: ...

    def close(self) -> None:
        """Cancel the requests that are open."""


class SessionSource(Protocol):
    """A ``BlockingClient``."""

    def _limits_of(self, request: Request) -> TimeLimits: ...

    def _idle_session(self, on_progress: OnProgress | None) -> NodeSession | None: ...

    def _session_for(
        self, request: Request, limits: TimeLimits, on_progress: OnProgress | None, until: float = inf
    ) -> NodeSession: ...

    def _session_after_miss(
        self, request: Request, limits: TimeLimits, on_progress: OnProgress | None
    ) -> NodeSession | None: ...


class PendingRequest:
    """A request whose result has not been taken."""

    __slots__ = ("attempt", "limits", "may_have_missed", "request", "resends")

    def __init__(self, request: Request, limits: TimeLimits, session: NodeSession) -> None:
        self.request = request
        self.limits = limits
        self.resends: ResendCounter | None = None
        self.send(session)

    def send(self, session: NodeSession) -> None:
        self.attempt = session.start(self.request, self.limits)
        self.may_have_missed = not session.is_attached  # if this attempt finds no worker, the machine's node may


class RequestQueue:
    """A queue of open requests, whose results are taken in order. One thread uses it at a time, and must close it.

    If a node shuts down or dies, the requests that can safely be sent again go to the node that the client finds next.
    A request for which the client's own node finds no worker goes to the machine's node, if that is starting.
    """

    def __init__(self, client: SessionSource, on_progress: OnProgress | None) -> None:
        self.pending: deque[PendingRequest] = deque()
        self._client = client
        self._on_progress = on_progress
        self._sessions: list[NodeSession] = []  # earlier ones finish the calls that their nodes have begun

    def start(self, request: Request, limits: TimeLimits | None = None) -> None:
        limits = limits or self._client._limits_of(request)
        self.pending.append(PendingRequest(request, limits, self._session(request, limits)))

    def is_first_ready(self) -> bool:
        return self.pending[0].attempt.is_ready()

    def take_first(self) -> bytes:
        """Wait for the result of the oldest request."""
        first = self.pending[0]
        while True:
            try:
                result = first.attempt.result()
            except MustResend:
                pass
            except UnknownFunction:
                if not self._retry_attached(first):
                    raise
                continue
            else:
                if first.may_have_missed and _is_miss(first.request, result) and self._retry_attached(first):
                    continue
                self.pending.popleft()
                return result
            self._resend()

    def next_item(self, until: float | None = None) -> bytes | None:
        """Wait for an item of the oldest request; None at the end of its stream. See ``Attempt.next_item``."""
        first = self.pending[0]
        while True:
            try:
                item = first.attempt.next_item(until)
            except MustResend:
                pass
            except UnknownFunction:
                if not self._retry_attached(first):
                    raise
                continue
            else:
                first.may_have_missed = False
                return item
            self._resend(inf if until is None else until)

    def close(self) -> None:
        while self._sessions:
            self._sessions.pop().close()

    def _session(self, request: Request, limits: TimeLimits, until: float = inf) -> NodeSession:
        if not (self._sessions and self._sessions[-1].is_usable):
            self._sessions.append(self._client._session_for(request, limits, self._on_progress, until))
        return self._sessions[-1]

    def _resend(self, until: float = inf) -> None:
        if len(self.pending) == 1:
            self.close()
        for each in self.pending:
            if each.attempt.must_resend:
                session = self._session(each.request, each.limits, until)
                each.resends = each.resends or ResendCounter()
                each.resends.count(each.request)
                each.send(session)

    def _retry_attached(self, missed: PendingRequest) -> bool:
        """Send a request that has found no worker to the machine's node. Returns False if there is no such node."""
        if not missed.may_have_missed:
            return False
        if not (self._sessions[-1].is_attached and self._sessions[-1].is_usable):
            session = self._client._session_after_miss(missed.request, missed.limits, self._on_progress)
            if session is None:
                return False
            self._sessions.append(session)
        missed.send(self._sessions[-1])
        return True


def result_of(client: SessionSource, request: Request, on_progress: OnProgress | None = None) -> bytes:
    """Make one request. Whatever ends the waiting cancels it."""
    limits = client._limits_of(request)
    session = client._idle_session(on_progress)
    if session is not None:  # the fast path of an attached client, which saves about a tenth of its CPU time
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


def _is_miss(request: Request, result: bytes) -> bool:
    """Whether the result says that nobody serves the function. Other operations raise ``UnknownFunction``."""
    return request.op is Op.DESCRIBE and result == encode([])
