"""Sends the answers (replies and failures) that are large, or that find no room in a link's next frame.

Such an answer may have to wait for three things. The *congestion window* limits the bytes in flight on the network
path. The *chunk lock* lets only one payload at a time be sent in pieces (see ``large_payloads.py``). *Credit* limits
the receiver's memory. Only the largest answers wait for credit.
"""

from __future__ import annotations

import asyncio
import enum
import logging
import weakref
from collections import deque

from msgspec import Struct

from zmesh.base.limits import LAST_CHUNK_BYTES
from zmesh.errors import PeerLost
from zmesh.messaging.links.large_payloads import LargePayloadSender
from zmesh.messaging.links.reserve import UrgentReserve
from zmesh.messaging.outbox import Outbox, Route
from zmesh.messaging.protocol.session import PROBE_WAIT, SendSession
from zmesh.messaging.runtime import NodeRuntime

logger = logging.getLogger("zmesh.data")


class _DeferredAnswer(Struct):
    route: Route
    payload: bytes
    # The answer is for the request with this record number, which arrived in this session of the peer.
    correlation: int
    request_session: int


class _AnswerSize(enum.Enum):
    """Each size class has its own queue, because the classes wait for different resources."""

    # An answer in one piece waits for the congestion window.
    WHOLE = "whole"
    # An answer in chunks also waits for the chunk lock.
    CHUNKED = "chunked"
    # A large answer also waits for credit.
    LARGE = "large"


class AnswerSender:
    """Sends the answers of one link without making their handlers wait.

    An answer that cannot be sent at once is *deferred*: it joins the queue for its priority and size class. Each queue
    has a background task, and both exist only while there are answers to send.
    """

    def __init__(
        self,
        outbox: Outbox,
        sending: SendSession,
        large: LargePayloadSender,
        reserve: UrgentReserve,
        runtime: NodeRuntime,
    ) -> None:
        self._outbox = outbox
        self._sending = sending
        self._large = large
        self._reserve = reserve
        self._runtime = runtime
        self.peer_session = 0  # The link sets this to the number of the session whose requests it receives.
        self.queues: dict[tuple[int, _AnswerSize], deque[_DeferredAnswer]] = {}
        self._path_waiters: list[asyncio.Future[None]] = []

    def send(self, route: Route, payload: bytes, correlation: int, priority: int) -> None:
        """Send an answer now, even without credit, or defer the answer until the congestion window has room."""
        size = len(payload)
        if self._outbox.reject_if_too_large(route, size, correlation, self._runtime.max_message_bytes):
            return
        if size > LAST_CHUNK_BYTES:
            size_class = _AnswerSize.LARGE
        elif not self._large.fits_one_piece(size, priority):
            size_class = _AnswerSize.CHUNKED
        else:
            size_class = _AnswerSize.WHOLE
            has_room = self._sending.path_room_bytes > self._outbox.pending_bytes
            # HIGH and CRITICAL answers may exceed the window by a small amount, their priority's *reserve*.
            if has_room or self._reserve.take_ignoring_credit(priority, size):
                self._large.send_now(route, payload, correlation)
                return

        if (priority, size_class) not in self.queues:
            self.queues[priority, size_class] = deque()
            self._runtime.tasks.spawn(self._send_deferred(priority, size_class))
        self.queues[priority, size_class].append(_DeferredAnswer(route, payload, correlation, self.peer_session))

    async def _send_deferred(self, priority: int, size_class: _AnswerSize) -> None:
        answers = self.queues[priority, size_class]
        try:
            while answers:
                answer = answers[0]
                if size_class is not _AnswerSize.LARGE:
                    await self._send_without_credit(answer, priority)
                elif self._is_awaited(answer):
                    await self._large.send_chunks(answer.route, answer.payload, answer.correlation, None, priority)
                answers.popleft()
        except PeerLost as error:
            logger.info("%d replies could not be delivered: %s", len(answers), error)
        finally:
            del self.queues[priority, size_class]

    def _is_awaited(self, answer: _DeferredAnswer) -> bool:
        """Whether the request's session is still current. In a new session, the same number means another request."""
        return answer.request_session == self.peer_session

    async def _send_without_credit(self, answer: _DeferredAnswer, priority: int) -> None:
        """Send an answer as fast as the congestion window allows.

        This never waits for credit, because the requester may be holding all of it.
        """
        total = len(answer.payload)
        await self._wait_for_path()
        has_lock = False
        if not self._large.fits_one_piece(total, priority):
            has_lock = await self._lock_chunks_while_there_is_credit(priority)
        if not has_lock:
            # Either the answer needs no chunks, or waiting for the lock could mean waiting for credit.
            if self._is_awaited(answer):
                self._large.send_now(answer.route, answer.payload, answer.correlation)
            return
        try:
            view = memoryview(answer.payload)
            offset = 0
            while offset < total and self._is_awaited(answer):
                end = self._large.end_of_chunk(total, offset)
                self._large.send_chunk(answer.route, view, offset, end, answer.correlation, None)
                offset = end
                if offset < total:
                    await self._wait_for_path()
        finally:
            self._large.chunk_lock.leave()

    async def _lock_chunks_while_there_is_credit(self, priority: int) -> bool:
        """Acquire the chunk lock and return True, or return False once the lock's holder may be waiting for credit."""
        while self._sending.room_bytes > 0 or not self._large.chunk_lock.is_taken:
            try:
                # The credit may run out during the wait, so wake up regularly to check the loop's condition.
                async with asyncio.timeout(PROBE_WAIT.first_s):
                    await self._large.chunk_lock.enter(priority)
            except TimeoutError:
                continue
            if self._outbox.closed is None:
                return True
            self._large.chunk_lock.leave()
            break
        self._outbox.check_open()
        return False

    async def _wait_for_path(self) -> None:
        """Wait until the congestion window has room, or has had some since this call. Raises ``PeerLost``.

        Waiting senders are woken at the same time. The caller continues even if those senders use up the room, so that
        they cannot starve answers.
        """
        if self._outbox.closed is None and self._sending.path_room_bytes <= self._outbox.pending_bytes:
            self._outbox.flush()
            if self._sending.path_room_bytes <= 0:
                woken = self._runtime.loop.create_future()
                self._path_waiters.append(woken)
                await woken
        self._outbox.check_open()

    def wake(self) -> None:
        """Wake the answers that wait for the congestion window."""
        waiters = self._path_waiters
        self._path_waiters = []
        for woken in waiters:
            if not woken.done():
                woken.set_result(None)

    @property
    def deferred(self) -> int:
        """How many answers wait for room, and have no number yet."""
        return sum(map(len, self.queues.values()))

    def close(self) -> None:
        """Let deferred answers fail, and break the reference cycle with the link. Their routes keep the link alive."""
        self.wake()
        self._outbox = weakref.proxy(self._outbox)
