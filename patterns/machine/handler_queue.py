"""``HandlerQueue``: the requests of a server that runs its handler itself, as in Freelance and Binary Star."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from typing import Final, Generic

from zmesh.patterns.machine.asynchronous import AsyncDriver
from zmesh.patterns.machine.blocking import BlockingDriver
from zmesh.patterns.machine.driver import Driver
from zmesh.patterns.machine.handlers import ErrorReply, accepts_errors
from zmesh.patterns.machine.loss_reporter import LossReporter
from zmesh.patterns.machine.overload import TOO_LARGE, OverloadOptions, OverloadPolicy, Request, RequestQueue
from zmesh.patterns.machine.protocol import DeliverItem, Effect, Frames, SendMessage

# This is the name of the socket on which a server talks to its clients.
CLIENTS: Final = "clients"
# Between two requests, a server looks for new and departed clients, but at most this often. Looking costs as much as
# a quick request.
REFRESH_S: Final = 0.01

TOO_MANY: Final = "%(owner)s dropped %(count)d request(s), because %(limit)d were unanswered: raise waiting="
ABANDONED: Final = (
    "%(owner)s dropped %(count)d request(s), because serve() ended before they were answered: stop its clients first"
)


class HandlerQueue(Generic[Request]):
    """Limits a server's unanswered requests, and passes them to the handler. Part of a state machine, without I/O.

    Requests wait here, because the next one can be chosen only when the handler is free. The driver gets one
    ``placeholder`` for each, which ``requests_in_turn`` and ``next_in_turn`` exchange for the request whose turn it is.
    """

    def __init__(
        self, limit: int | None, options: OverloadOptions | None, losses: LossReporter, placeholder: Request
    ) -> None:
        # A request counts from ``admit`` until ``answer``, ``abandon`` or ``discard``.
        self.unanswered = 0
        # The queue's knowledge of the clients is too old from this time on.
        self.refresh_at = 0.0
        # The size of the requests that concurrent handlers hold. A server with one handler leaves it at 0.
        self.running_bytes = 0
        self._limit = math.inf if limit is None else limit
        self._losses = losses
        self._policy = OverloadPolicy(options, losses)
        self._limit_bytes = self._policy.options.limit_bytes
        self._waiting: RequestQueue[Request] = RequestQueue(self._policy)
        # A request that waits alone stays here, and ``_waiting`` is empty. perf/patterns.py measures this fast path.
        self._only: Request | None = None
        self._placeholder = DeliverItem(placeholder)
        # The driver still has this many placeholders of requests that were skipped or dropped.
        self._spare_placeholders = 0
        self._reply_count = 0
        self._reported_at_close = 0

    def admit(self, client: bytes) -> bool:
        """Count a new request, or return False if it must be dropped."""
        limit_bytes = self._limit_bytes
        if self.running_bytes:
            # Half of the limit stays with the waiting requests, because only those can make room for another client.
            limit_bytes -= min(self.running_bytes, limit_bytes / 2)
        while self.unanswered >= self._limit or self._waiting.size_bytes >= limit_bytes:
            if self.unanswered >= self._limit:
                self._losses.add(TOO_MANY, limit=self._limit)
            else:
                self._losses.add(TOO_LARGE, service="")
            if not self._waiting.make_room(client):
                return False
            self._forget_removed(1)
        self.unanswered += 1
        return True

    def deliver(self, request: Request) -> list[Effect[Request]]:
        """Queue an admitted request for the handler."""
        if self._only is None and not self._policy.waiting_count:
            self._only = request
        else:
            waiting = self._all_waiting()
            self._forget_removed(self._policy.skip_abandoned(request, waiting))
            if not waiting.append(request):
                self._forget_removed(1)
        if self._spare_placeholders:
            self._spare_placeholders -= 1
            return []
        return [self._placeholder]

    def take(self) -> Request | None:
        """Exchange a placeholder for the request whose turn it is. Returns None if all were skipped."""
        request = self._only
        if request is not None:
            self._only = None
            return request
        if self._policy.waiting_count:
            return self._waiting.popleft()
        self._spare_placeholders = max(self._spare_placeholders - 1, 0)
        return None

    def replace_placeholders(self, unread: int) -> list[Effect[Request]]:
        """Give the driver, which has ``unread`` placeholders, enough for all waiting requests. Ctrl-C can lose one."""
        self._spare_placeholders = 0
        return [self._placeholder] * (len(self._all_waiting()) - unread)

    def answer(self, request: Request, body: Frames) -> list[Effect[Request]]:
        """Send a reply. An error reply is sent only to a client that understands it."""
        self.unanswered -= 1
        if type(body) is ErrorReply and not accepts_errors(request.address):
            return []
        self._reply_count += 1
        return [SendMessage(CLIENTS, [*request.address, *body])]

    def abandon(self, item: Request) -> None:
        """Forget a delivered item that will never be answered."""
        if item is self._placeholder.item and self.take() is None:
            return
        self.unanswered -= 1
        if self._reported_at_close:
            self._reported_at_close -= 1
        else:
            self._losses.add(ABANDONED)

    def count_at_close(self) -> int:
        """Return how many requests closing drops. They do not count again when their handlers are cancelled."""
        self._reported_at_close = self.unanswered
        return self.unanswered

    def discard(self, count: int) -> None:
        """Forget admitted requests that the caller holds."""
        self.unanswered -= count

    def recount(self, unread: int) -> list[Effect[Request]]:
        """Correct the count after an exception has ended ``serve``, perhaps with a request that nobody holds now."""
        self._policy.repair([self._waiting])
        self.unanswered = len(self._all_waiting())
        return self.replace_placeholders(unread)

    def disconnected(self, client: bytes) -> None:
        self._forget_removed(self._policy.disconnected(client, [self._all_waiting()]))

    def reply_unsent(self, client: bytes) -> None:
        self._policy.reply_unsent(client, self._reply_count)

    def _all_waiting(self) -> RequestQueue[Request]:
        """Leave the fast path, and return the queue."""
        request = self._only
        if request is not None:
            self._only = None
            self._waiting.append(request)
        return self._waiting

    def _forget_removed(self, count: int) -> None:
        self.unanswered -= count
        self._spare_placeholders += count


def requests_in_turn(
    driver: BlockingDriver[Request], queue: HandlerQueue[Request], for_s: float | None
) -> Iterator[Request]:
    """Yield requests for ``for_s`` seconds, or until ``stop``. ``for_s=0`` yields at most one, without waiting."""
    request: Request | None = None

    def take(_placeholder: Request) -> None:
        nonlocal request
        request = queue.take()

    until = driver.deadline_after(for_s)
    remaining_s = for_s
    while True:
        if time.monotonic() >= queue.refresh_at and not driver.is_stopped:
            driver.locked(_refresh, driver, queue)
        if driver.next(remaining_s, take) is None:
            return
        if request is not None:
            yield request
        if for_s is not None:
            remaining_s = max(until - time.monotonic(), 0.0)
            if request is not None and not remaining_s:
                return


def recount_requests(driver: BlockingDriver[Request], queue: HandlerQueue[Request]) -> None:
    """Keep a request that Ctrl-C has lost from counting against the limit forever."""
    if driver.is_open:
        driver.act(lambda now: queue.recount(driver.count_unread()))


async def next_in_turn(driver: AsyncDriver[Request], queue: HandlerQueue[Request]) -> Request:
    """Wait for a request, and return the one whose turn it is."""
    while True:
        # In an overload, ``next`` never has to wait, and a handler that does not either would starve the event loop.
        await driver.give_way()
        await driver.next()
        if time.monotonic() >= queue.refresh_at:
            _refresh(driver, queue)
        request = queue.take()
        if request is not None:
            return request


def _refresh(driver: Driver[Request], queue: HandlerQueue[Request]) -> None:
    """Tell the queue all that has happened while the last handlers were running."""
    began_at = time.monotonic()
    driver.receive_all()
    driver.report_departures()
    driver.perform(queue.replace_placeholders(driver.count_unread()))
    now = time.monotonic()
    # Reading a flood must leave half of the time to the handler.
    queue.refresh_at = now + max(REFRESH_S, now - began_at)
