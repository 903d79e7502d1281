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

from zmesh.base.process.interruptions import call_uninterrupted
from zmesh.base.system import clock_with_sleep
from zmesh.client.sender import BlockingSender, ReplyStream, RequestSender, run_blocking
from zmesh.errors import LockLost, NetworkError, PeerLost, Refused, RequestTimeout, UsageError
from zmesh.node.clients.messages import Op, Options, decode
from zmesh.node.clients.state_messages import LeaseReport, state_request
from zmesh.state.api.locks import IN_USE, Locks, LockSettings
from zmesh.state.api.strong_keys import Fence
from zmesh.state.api.timeouts import FIRST_VALUE_S

logger = logging.getLogger("zmesh.clients")

# The node applies a lock's timeout. The client waits this much longer, in case that node is stalled or has restarted.
LATE_S: Final = 5.0
# A held lock is checked at this interval. So if a release does not reach the node, the lock's request is still
# cancelled within this time.
CHECK_S: Final = 0.25
# If its node stops, the client asks the next node to renew the lease. That request's timeout is the remaining lease
# times this factor. A client waits half of a timeout for its node to restart, and then starts a node of its own. With
# 8 s of the lease left, for example, the timeout is 12 s: the client waits 6 s, and has 2 s to renew the lease itself.
RESUME_TIMEOUT_FACTOR: Final = 1.5
NOT_RENEWED: Final = "no node could renew its lease in time"
# This process has lost the locks with these fences. It refuses writes with them, even before their leases expire.
lost_fences: Final[set[Fence]] = set()


def attached_locks(sender: RequestSender) -> Locks:
    return Locks(AttachedLocks(sender))


class AttachedLocks:
    """A client's ``LockProvider``."""

    def __init__(self, sender: RequestSender) -> None:
        self._sender = sender

    def lock_backend(self, settings: LockSettings) -> AttachedLock:
        return AttachedLock(self._sender, settings)


class _Lease(Struct):
    """One acquisition of a lock, which its holder and the tracker share."""

    fence: Fence
    ends_at: float
    pid: int
    # The lock was released or lost. This is final, so it is a separate flag that no late renewal can overwrite.
    is_over: bool = False
    # The node has stopped, and the next node has not confirmed a renewal yet.
    is_resuming: bool = False

    async def read_renewals(self, stream: ReplyStream, clock: Callable[[], float]) -> bool:
        """Extend the lease with each report of one node.

        Returns True if the stream ends while the lease is valid, so that another node can take over. Returns False if
        the lease is over.
        """
        while not self.is_over:
            # Read once more after the expiry, because a renewal may have arrived while this process was busy.
            is_last_read = clock() >= self.ends_at
            try:
                item = await stream.receive(CHECK_S)
            except TimeoutError:
                if is_last_read:
                    return False
                continue
            except PeerLost:
                item = None
            if item is None:
                return clock() < self.ends_at
            report = decode(item, type=LeaseReport)
            if report.fence != self.fence:
                return False
            self.ends_at = report.ends_at
            self.is_resuming = False
        return False


class AttachedLock:
    """A client's ``LockBackend``.

    The node renews the lease, and reports each new expiry time by a clock that both processes share. A background
    thread or task, the *tracker*, reads those reports. An acquired lock is in one of three states:

    - Held: the reports arrive in time.
    - Resuming: the node has stopped, and the tracker has asked the next node to renew the same lease. The lock stays
      held until the last reported time.
    - Lost: that time has passed, or a renewal was refused. So the holder stops relying on the lock in time, even if the
      node is frozen.
    """

    def __init__(self, sender: RequestSender, settings: LockSettings) -> None:
        self.clock = clock_with_sleep()
        self.fence: Fence | None = None
        self.fencing_token = 0
        self.mesh_id = ""
        self._sender = sender
        self._settings = settings
        # The prefix of the lock's keys has the form "KIND/NAME/".
        self._name = settings.prefix.split("/")[1]
        # If the lock was lost because its renewal was refused, this is the reason.
        self._denial = ""
        # From ``acquire`` to ``release``, the lock's name maps to that use, so that the object cannot be entered twice.
        # Unlike a thread's lock, it tells whether a call that Ctrl-C has interrupted had got its turn.
        self._uses: dict[str, object] = {}
        # This is set from the grant until ``release``, even if the lock is lost in between.
        self._lease: _Lease | None = None
        # This function waits until the tracker has ended, for ``CHECK_S`` at most.
        self._wait_for_tracker: Callable[[], Awaitable[object]] | None = None

    @property
    def held_until(self) -> float:
        """The time at which the lease ends, by ``clock``, or 0 if this process does not hold the lock."""
        lease = self._lease
        if lease is None:
            return 0.0
        if lease.is_resuming and self.clock() >= lease.ends_at:
            lease.is_over = True  # ``_track_lease`` cannot notice this while it waits for a node.
        # A forked child inherits this object, but not the lock.
        if lease.is_over or lease.pid != os.getpid():
            return 0.0
        return lease.ends_at

    @property
    def is_held(self) -> bool:
        return self.clock() < self.held_until

    @property
    def is_lost(self) -> bool:
        return not self.held_until

    @property
    def is_closed(self) -> bool:
        return self._sender.is_closed

    def why_denied(self) -> str:
        return self._denial

    async def lost(self) -> None:
        while self._wait_for_tracker is not None and not self.is_lost:
            await self._wait_for_tracker()

    # -- acquiring -----------------------------------------------------------------------------------------------------

    async def acquire(self) -> None:
        use = object()
        try:
            await self._acquire(use)
        except BaseException:
            self._end_use(use)
            raise

    def _end_use(self, use: object) -> None:
        """Stop the tracker, which cancels the lock's request, and make this object reusable. This is idempotent."""
        if use is not None and self._uses.get(self._name) is use:
            lease = self._lease
            if lease is not None:
                self._lease = None
                lease.is_over = True
            del self._uses[self._name]

    async def _acquire(self, use: object) -> None:
        if self._uses.setdefault(self._name, use) is not use:
            raise UsageError(IN_USE)
        settings = self._settings
        request = state_request(Op.LOCK_ACQUIRE, self._name, settings.timeout_s, ttl_s=settings.ttl_s, pid=os.getpid())
        stream = None
        try:
            # A node that has to wait adds a key to the lock's queue, and names that key in a progress report. Store
            # it in the request: if the node dies and the request is sent again, the next node deletes the stale key.
            stream = self._sender.open(request, lambda queued: request.arguments.update(replaces=queued.text))
            grant = await self._wait_for_grant(stream)
            fence = grant.fence
            lost_fences.discard(fence)
            self._denial = ""
            self.fence = fence
            self.fencing_token = fence.revision
            self.mesh_id = grant.mesh_id
            self._lease = _Lease(fence, grant.ends_at, os.getpid())

            tracker = self._track_lease(stream, self._lease)
            if isinstance(self._sender, BlockingSender):
                self._wait_for_tracker = _start_thread(tracker)
            else:
                self._wait_for_tracker = _start_task(tracker)
        except BaseException:
            self._end_use(use)
            if stream is not None:
                await stream.aclose()
            raise

    async def _wait_for_grant(self, stream: ReplyStream) -> LeaseReport:
        """Wait until the node has the lock."""
        timeout_s = self._settings.timeout_s
        wait_s = None
        if timeout_s is not None:
            # Even with a timeout of 0, the node needs time for one attempt. ``FIRST_VALUE_S`` is long enough for an
            # attempt that must first create the Raft store.
            wait_s = (timeout_s or FIRST_VALUE_S) + LATE_S
        try:
            item = await stream.receive(wait_s)
        except TimeoutError:
            raise RequestTimeout(f"the lock {self._name!r} was not acquired within {timeout_s:g} s") from None
        if item is None:
            raise LockLost(f"the lock {self._name!r} was lost while it was being acquired: try again")
        return decode(item, type=LeaseReport)

    # -- the tracker ---------------------------------------------------------------------------------------------------

    async def _track_lease(self, stream: ReplyStream, lease: _Lease) -> None:
        """Read the renewals until the lock is released or lost."""
        try:
            try:
                while True:
                    can_resume = await lease.read_renewals(stream, self.clock)
                    is_released = self._lease is not lease
                    if not can_resume or is_released:
                        break
                    # The node has stopped, but the lease is still valid. Continue with the next node.
                    lease.is_resuming = True
                    await stream.aclose()
                    stream = self._resume(lease)
            except NetworkError as error:
                self._denial = str(error) if isinstance(error, Refused) else ""

            # No further renewal will come. Unless the holder has released the lock, it is lost.
            if self._lease is lease:
                lost_fences.add(lease.fence)
                logger.warning("the lock %r is lost: %s", self._name, self._denial or NOT_RENEWED)
        finally:
            lease.is_over = True
            await stream.aclose()

    def _resume(self, lease: _Lease) -> ReplyStream:
        """Ask the next node to continue renewing this lease."""
        request = state_request(Op.LOCK_ACQUIRE, self._name, ttl_s=self._settings.ttl_s, fence=lease.fence)
        request.options = Options(timeout_s=max(CHECK_S, RESUME_TIMEOUT_FACTOR * (lease.ends_at - self.clock())))
        return self._sender.open(request)

    # -- releasing -----------------------------------------------------------------------------------------------------

    async def release(self) -> bool:
        """Release the lock. Returns False if the lock had been lost, or may have expired, before the release."""
        lease = self._lease
        if lease is None:
            return True
        use = self._uses.get(self._name)
        try:
            return await self._release(lease, use)
        except BaseException:
            self._end_use(use)
            lease.is_over = True
            raise

    async def _release(self, lease: _Lease, use: object) -> bool:
        is_lost = self.is_lost
        self._lease = None
        is_unexpired = not is_lost and self.clock() < lease.ends_at
        try:
            # A forked child must not release its parent's lock.
            if lease.pid != os.getpid():
                return True
            with suppress(NetworkError):
                arguments = {"fence": lease.fence, "pid": lease.pid, "is_lost": is_lost}
                answer = await self._sender.perform(state_request(Op.LOCK_RELEASE, self._name, LATE_S, **arguments))
                # A lease may seem expired only because this process was too busy to read the renewals, so the node's
                # answer decides.
                seems_expired = not is_lost and not is_unexpired
                if seems_expired:
                    return decode(answer, type=bool)
            return is_unexpired
        finally:
            lease.is_over = True
            self._end_use(use)


def _start_thread(work: Coroutine[Any, Any, None]) -> Callable[[], Awaitable[object]]:
    """Run ``work`` in the background. Returns a function that waits for its end, at most for ``CHECK_S``."""
    thread = threading.Thread(target=run_blocking, args=(work,), name="zmesh-lock", daemon=True)

    async def wait() -> None:
        # Blocking is safe here, because a blocking client runs its coroutines without an event loop.
        thread.join(CHECK_S)

    call_uninterrupted(thread.start)
    return wait


def _start_task(work: Coroutine[Any, Any, None]) -> Callable[[], Awaitable[object]]:
    """Like ``_start_thread``, but run ``work`` as an asyncio task."""
    import asyncio  # A blocking client must not import it.

    # Unsupervised: a client has no ``Tasks``, and the returned function waits for the end.
    task = asyncio.create_task(work)
    return lambda: asyncio.wait([task], timeout=CHECK_S)
