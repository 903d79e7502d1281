"""The backend of a client's locks. The node that the client is attached to holds each lock on the client's behalf.

The client opens a streaming request, on which the node reports the grant and then each renewal of the lock's lease. The
request stays open while the lock is held, so the lock ends with the client's connection.

A *lease* is a time limit that must be renewed for the lock to stay held. A *fence* identifies one acquisition of the
lock, and its revision is the fencing token.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, Final

from msgspec import Struct

from zmesh.base.system import clock_with_sleep
from zmesh.client.sender import BlockingSender, ReplyStream, RequestSender, run_blocking
from zmesh.errors import LockLost, NetworkError, PeerLost, Refused, RequestTimeout, UsageError
from zmesh.node.clients.messages import Op, Options, decode
from zmesh.node.clients.state_messages import state_request
from zmesh.state.api.locks import IN_USE, Locks, LockSettings
from zmesh.state.api.strong_keys import Fence
from zmesh.state.api.timeouts import FIRST_VALUE_S

logger = logging.getLogger("zmesh.clients")

# The node applies a lock's timeout. The client waits so much longer, in case that node is stalled or has restarted.
LATE_S: Final = 5.0
# If a release does not reach the node, the lock's request is cancelled within this time.
CHECK_S: Final = 0.25
# If its node stops, the client asks the next node to renew the lease, with this multiple of the remaining lease as the
# timeout. A client starts its own node after half of a timeout. So a restarting node gets three quarters of the
# remaining lease, and the client's own node can save the lock in the last quarter.
RESUME_TIMEOUT: Final = 1.5
# The locks that this process has lost. Their leases may not have expired yet.
lost_fences: Final[set[Fence]] = set()


def attached_locks(sender: RequestSender) -> Locks:
    return Locks(AttachedLocks(sender))


class AttachedLocks:
    """A client's ``LockProvider``."""

    def __init__(self, sender: RequestSender) -> None:
        self._sender = sender

    def lock_backend(self, settings: LockSettings) -> AttachedLock:
        return AttachedLock(self._sender, settings)


NOT_RENEWED: Final = "no node could renew its lease in time"


class AttachedLock:
    """A client's ``LockBackend``.

    The node renews the lease, and reports each new expiry time by the clock that both processes share. A background
    thread or task (``_follow``) reads those reports. The holder therefore stops relying on the lock in time, even if
    the node is frozen. If the node stops, ``_follow`` asks the next node to renew the same lease.
    """

    def __init__(self, sender: RequestSender, settings: LockSettings) -> None:
        self.clock = clock_with_sleep()
        self.fence: Fence | None = None
        self.fencing_token = 0
        self._sender = sender
        self._settings = settings
        self._name = settings.prefix.split("/")[1]
        # If the lock was lost because its renewal was refused, this is the reason.
        self._denial = ""
        self._in_use = threading.Lock()
        self._lease: _Lease | None = None
        self._wait_for_stream: Callable[[], Awaitable[object]] | None = None

    @property
    def held_until(self) -> float:
        """The time at which the lease ends, by ``clock``, or 0 if this process does not hold the lock."""
        lease = self._lease
        if lease is None:
            return 0.0
        if lease.is_resuming and self.clock() >= lease.ends_at:
            lease.is_lost = True  # ``_follow`` cannot notice this while it waits for a node.
        if lease.is_lost or lease.pid != os.getpid():
            return 0.0
        return lease.ends_at

    @property
    def is_lost(self) -> bool:
        return not self.held_until

    def why_denied(self) -> str:
        return self._denial

    async def lost(self) -> None:
        while self._wait_for_stream is not None and not self.is_lost:
            await self._wait_for_stream()

    async def acquire(self) -> None:
        if not self._in_use.acquire(blocking=False):
            raise UsageError(IN_USE)
        settings = self._settings
        request = state_request(Op.LOCK_ACQUIRE, self._name, settings.timeout_s, ttl_s=settings.ttl_s, pid=os.getpid())
        stream = None
        try:
            # While the node waits for the lock, it reports its key in the lock's queue as progress. If the request is
            # sent again, the next node deletes that key.
            stream = self._sender.open(request, lambda queued: request.arguments.update(replaces=queued.text))
            fence, ends_at = await self._wait_for_grant(stream)
            lost_fences.discard(fence)
            self._denial = ""
            self.fence = fence
            self.fencing_token = fence.revision
            self._lease = _Lease(fence, ends_at, os.getpid())
            start = _start_thread if isinstance(self._sender, BlockingSender) else _start_task
            self._wait_for_stream = start(self._follow(stream, self._lease))
        except BaseException:
            self._lease = None
            self._in_use.release()
            if stream is not None:
                await stream.aclose()
            raise

    async def _wait_for_grant(self, stream: ReplyStream) -> tuple[Fence, float]:
        timeout_s = self._settings.timeout_s
        wait_s = None
        if timeout_s is not None:
            # Even with a timeout of 0, the node needs time for one attempt.
            wait_s = (timeout_s or FIRST_VALUE_S) + LATE_S
        try:
            item = await stream.receive(wait_s)
        except TimeoutError:
            raise RequestTimeout(f"the lock {self._name!r} was not acquired within {timeout_s:g} s") from None
        if item is None:
            raise LockLost(f"the lock {self._name!r} was lost while it was being acquired: try again")
        return decode(item, type=tuple[Fence, float])

    async def _follow(self, stream: ReplyStream, lease: _Lease) -> None:
        """Read the renewals until the lock is released or lost."""
        try:
            try:
                while True:
                    can_resume = await self._read_renewals(stream, lease)
                    if not can_resume or self._lease is not lease:
                        break
                    lease.is_resuming = True
                    await stream.aclose()
                    stream = self._resume(lease)
            except NetworkError as error:
                self._denial = str(error) if isinstance(error, Refused) else ""
            if self._lease is lease:
                lost_fences.add(lease.fence)
                logger.warning("the lock %r is lost: %s", self._name, self._denial or NOT_RENEWED)
        finally:
            lease.is_lost = True
            await stream.aclose()

    async def _read_renewals(self, stream: ReplyStream, lease: _Lease) -> bool:
        """Extend the lease with each report. Returns True if the reports end while the lease is still valid."""
        while not lease.is_lost:
            # A renewal that has already arrived counts, even if this process was too busy to read it.
            has_expired = self.clock() >= lease.ends_at
            try:
                item = await stream.receive(CHECK_S)
            except TimeoutError:
                if has_expired:
                    break
                continue
            except PeerLost:
                item = None
            if item is None:
                return self.clock() < lease.ends_at
            fence, ends_at = decode(item, type=tuple[Fence, float])
            if fence != lease.fence:
                break
            lease.ends_at = ends_at
            lease.is_resuming = False
        return False

    def _resume(self, lease: _Lease) -> ReplyStream:
        """Ask the next node to continue renewing this lease.

        A node before version 0.7 treats the request as a new attempt to take the lock without waiting. That attempt
        fails or yields another fence, and the lock then counts as lost.
        """
        request = state_request(Op.LOCK_ACQUIRE, self._name, 0, ttl_s=self._settings.ttl_s, fence=lease.fence)
        request.options = Options(timeout_s=max(CHECK_S, RESUME_TIMEOUT * (lease.ends_at - self.clock())))
        return self._sender.open(request)

    async def release(self) -> bool:
        """Release the lock. Returns False if the lock had been lost, or may have expired, before the release."""
        lease = self._lease
        if lease is None:
            return True
        is_lost = self.is_lost
        self._lease = None
        is_intact = not is_lost and self.clock() < lease.ends_at
        try:
            # A forked child must not release its parent's lock.
            if lease.pid != os.getpid():
                return True
            with suppress(NetworkError):
                arguments = {"fence": lease.fence, "pid": lease.pid, "is_lost": is_lost}
                answer = await self._sender.perform(state_request(Op.LOCK_RELEASE, self._name, LATE_S, **arguments))
                # A lease may seem expired only because this process was too busy to read the renewals, so the node's
                # answer counts too. A node of version 0.6 sends an empty answer.
                if answer and not is_lost:
                    is_intact = is_intact or decode(answer, type=bool)
        finally:
            lease.is_lost = True
            self._in_use.release()
        return is_intact


class _Lease(Struct):
    """One acquisition of a lock."""

    fence: Fence
    ends_at: float
    pid: int
    is_lost: bool = False
    # The node has stopped, and the next node has not confirmed a renewal yet.
    is_resuming: bool = False


def _start_thread(work: Coroutine[Any, Any, None]) -> Callable[[], Awaitable[object]]:
    """Run ``work`` in the background. Returns a function that waits for its end, at most for ``CHECK_S``."""
    has_ended = threading.Event()

    def run() -> None:
        try:
            run_blocking(work)
        finally:
            has_ended.set()

    async def wait() -> None:
        has_ended.wait(CHECK_S)

    threading.Thread(target=run, name="zmesh-lock", daemon=True).start()
    return wait


def _start_task(work: Coroutine[Any, Any, None]) -> Callable[[], Awaitable[object]]:
    """Like ``_start_thread``, but run ``work`` as an asyncio task."""
    import asyncio  # A blocking client must not import it.

    task = asyncio.create_task(work)
    return lambda: asyncio.wait([task], timeout=CHECK_S)
