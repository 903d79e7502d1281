"""``RequestQueue``: runs the requests of one blocking call, map or stream, on whichever node the client has."""

from __future__ import annotations

from collections import deque
from typing import Protocol

from zmesh.client.connection import MustResend, ResendCounter, TimeLimits
from zmesh.functions.callee import OnProgress
from zmesh.node.clients.messages import Request


class Attempt(Protocol):
    """A request that one node has got. The methods that wait raise its error, or ``MustResend``."""

    @property
    def must_resend(self) -> bool: ...

    def is_ready(self) -> bool:
        """Whether ``result`` would return without waiting."""

    def result(self) -> bytes: ...

    def next_item(self) -> bytes | None:
        """The next item of a stream; None at its end."""


class NodeSession(Protocol):
    """One thread's access to one node: a connection to it, or a portal to its event loop."""

    @property
    def is_usable(self) -> bool:
        """Whether it takes new requests."""

    def start(self, request: Request, limits: TimeLimits, /) -> Attempt: ...

    def close(self) -> None:
        """Cancel the requests that are open."""


class SessionSource(Protocol):
    """A ``BlockingClient``."""

    def _limits_of(self, request: Request) -> TimeLimits: ...

    def _session_for(self, request: Request, limits: TimeLimits, on_progress: OnProgress | None) -> NodeSession: ...


class PendingRequest:
    """A request whose result has not been taken."""

    __slots__ = ("attempt", "limits", "request")

    def __init__(self, request: Request, limits: TimeLimits, attempt: Attempt) -> None:
        self.request = request
        self.limits = limits
        self.attempt = attempt


class RequestQueue:
    """A queue of open requests, whose results are taken in order. One thread uses it at a time, and must close it.

    If a node shuts down or dies, the requests that can safely be sent again go to the node that the client finds next.
    """

    def __init__(self, client: SessionSource, on_progress: OnProgress | None) -> None:
        self.pending: deque[PendingRequest] = deque()
        self._client = client
        self._on_progress = on_progress
        self._sessions: list[NodeSession] = []  # earlier ones finish the calls that their nodes have begun
        self._resends: ResendCounter | None = None

    def start(self, request: Request) -> None:
        limits = self._client._limits_of(request)
        self.pending.append(PendingRequest(request, limits, self._send(request, limits)))

    def is_first_ready(self) -> bool:
        return self.pending[0].attempt.is_ready()

    def take_first(self) -> bytes:
        """Wait for the result of the oldest request."""
        while True:
            try:
                result = self.pending[0].attempt.result()
            except MustResend:
                pass
            else:
                self.pending.popleft()
                return result
            self._resend()

    def next_item(self) -> bytes | None:
        """Wait for an item of the oldest request; None at the end of its stream."""
        while True:
            try:
                return self.pending[0].attempt.next_item()
            except MustResend:
                pass
            self._resend()

    def close(self) -> None:
        while self._sessions:
            self._sessions.pop().close()

    def _send(self, request: Request, limits: TimeLimits) -> Attempt:
        if not (self._sessions and self._sessions[-1].is_usable):
            self._sessions.append(self._client._session_for(request, limits, self._on_progress))
        return self._sessions[-1].start(request, limits)

    def _resend(self) -> None:
        self._resends = self._resends or ResendCounter()
        self._resends.count(self.pending[0].request)
        if len(self.pending) == 1:
            self.close()
        for each in self.pending:
            if each.attempt.must_resend:
                each.attempt = self._send(each.request, each.limits)
