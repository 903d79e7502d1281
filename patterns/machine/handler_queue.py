"""``HandlerQueue``: the requests of a server that runs its handler itself, as in Freelance and Binary Star."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Final, Generic

from zmesh.patterns.machine.asynchronous import AsyncDriver
from zmesh.patterns.machine.blocking import BlockingDriver
from zmesh.patterns.machine.driver import Driver
from zmesh.patterns.machine.handlers import ErrorReply, accepts_errors
from zmesh.patterns.machine.loss_reporter import LossReporter
from zmesh.patterns.machine.overload import OverloadOptions, OverloadPolicy, Request, RequestQueue
from zmesh.patterns.machine.protocol import DeliverItem, Effect, Frames, SendMessage

# This is the name of the socket on which a server talks to its clients.
CLIENTS: Final = "clients"

TOO_MANY: Final = "%(owner)s dropped %(count)d request(s), because %(limit)d were unanswered: raise waiting="
ABANDONED: Final = (
    "%(owner)s dropped %(count)d request(s), because serve() ended before they were answered: stop its clients first"
)


class HandlerQueue(Generic[Request]):
    """Limits a server's unanswered requests, and passes them to the handler. Part of a state machine, without I/O.

    By default, a request is delivered when it arrives, and waits in the driver. With an overload option, it waits here,
    because the next request can be chosen only when the handler is free. The driver then gets one ``placeholder`` for
    each request, which ``requests_in_turn`` and ``next_in_turn`` exchange for the request whose turn it is.
    """

    def __init__(self, limit: int, options: OverloadOptions | None, losses: LossReporter, placeholder: Request) -> None:
        # A request counts from ``admit`` until ``answer``, ``abandon`` or ``discard``.
        self.unanswered = 0
        self._limit = limit
        self._losses = losses
        self._policy = OverloadPolicy(options, losses)
        self.chooses_requests = self._policy.groups_by_client
        self._waiting: RequestQueue[Request] = self._policy.new_queue()
        self._placeholder = placeholder
        self._unread_placeholders = 0
        self._reply_count = 0
        self._reported_at_close = 0

    def admit(self, client: bytes) -> bool:
        """Count a new request, or return False if it must be dropped."""
        if self.unanswered < self._limit:
            self.unanswered += 1
            return True
        self._losses.add(TOO_MANY, limit=self._limit)
        return self._waiting.make_room(client)

    def deliver(self, request: Request) -> list[Effect[Request]]:
        """Queue an admitted request for the handler."""
        if not self.chooses_requests:
            return [DeliverItem(request)]
        self._waiting.append(request)
        return self.deliver_placeholders(self._unread_placeholders)

    def deliver_placeholders(self, unread: int) -> list[Effect[Request]]:
        """Give the driver, which has ``unread`` placeholders, enough for all waiting requests."""
        self._unread_placeholders = max(unread, len(self._waiting))
        return [DeliverItem(self._placeholder) for _ in range(unread, len(self._waiting))]

    def take(self) -> Request | None:
        """Remove and return the request whose turn it is. Returns None if all were skipped."""
        return self._waiting.popleft() if self._waiting else None

    def answer(self, request: Request, body: Frames) -> list[Effect[Request]]:
        """Send a reply. An error reply is sent only to a client that understands it."""
        self.unanswered -= 1
        if type(body) is ErrorReply and not accepts_errors(request.address):
            return []
        self._reply_count += 1
        return [SendMessage(CLIENTS, [*request.address, *body])]

    def abandon(self, item: Request) -> None:
        """Forget a delivered item that will never be answered."""
        if item is self._placeholder:
            self._unread_placeholders = 0
            if self.take() is None:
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
        self._waiting = self._policy.new_queue(self._waiting)
        self.unanswered = len(self._waiting) if self.chooses_requests else unread
        return self.deliver_placeholders(unread) if self.chooses_requests else []

    def disconnected(self, client: bytes) -> None:
        self.unanswered -= self._policy.disconnected(client, [self._waiting])

    def reply_unsent(self, client: bytes) -> None:
        self._policy.reply_unsent(client, self._reply_count)


def requests_in_turn(
    driver: BlockingDriver[Request], queue: HandlerQueue[Request], for_s: float | None
) -> Iterator[Request]:
    """Replace ``driver.items(for_s)`` for a queue that chooses its requests."""
    for _ in driver.items(for_s):
        request = driver.locked(_take_in_turn, driver, queue)
        if request is not None:
            yield request


def recount_requests(driver: BlockingDriver[Request], queue: HandlerQueue[Request]) -> None:
    """Keep a request that Ctrl-C has lost from counting against the limit forever."""
    if driver.is_open:
        driver.act(lambda now: queue.recount(driver.count_unread()))


async def next_in_turn(driver: AsyncDriver[Request], queue: HandlerQueue[Request]) -> Request:
    """Replace ``driver.next()`` for a queue that chooses its requests."""
    while True:
        # In an overload, ``next`` never has to wait, and a handler that does not either would starve the event loop.
        await asyncio.sleep(0)
        await driver.next()
        request = _take_in_turn(driver, queue)
        if request is not None:
            return request


def _take_in_turn(driver: Driver[Request], queue: HandlerQueue[Request]) -> Request | None:
    """Choose the next request, given all that has happened while the last handler was running."""
    driver.receive_all()
    driver.report_departures()
    request = queue.take()
    # Ask the driver for its count, because Ctrl-C can lose a placeholder.
    driver.perform(queue.deliver_placeholders(driver.count_unread()))
    return request
