"""Writes and watches that survive an outage of the Raft store or a full disk.

They are built on ``zmesh.coordinator.retry``. A job must not fail only because its step cannot be stored right now.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing
from typing import Final, NoReturn, TypeVar

from zmesh.base.backoff import Backoff
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.coordinator.retry import QUICK_BACKOFF, StoreRetry, retry_until_available
from zmesh.errors import LeaseGone, MinorityPartition, NetworkError, NotJoined, PeerLost, Refused
from zmesh.state.api.timeouts import TIMEOUT_S
from zmesh.state.protocol.chunks import reference_in
from zmesh.state.protocol.kv_store import Delete, Get, KeyValue, Txn
from zmesh.state.strong.store import StrongStore

logger = logging.getLogger("zmesh.jobs")
STORE_TIMEOUT_S: Final = TIMEOUT_S  # for one request to the Raft store
MAX_TXN_OPERATIONS: Final = 112  # etcd accepts somewhat fewer than the mesh's own store
FULL_DISK_BACKOFF: Final = Backoff(5.0, 30.0)  # each write that does not fit disturbs all users of the store
STALLED_S: Final = 5.0  # for how long a write may fail without an incident, as during an election
T = TypeVar("T")
R = TypeVar("R")

OnFullDisk = Callable[[MinorityPartition], Awaitable[None]]


class StalledWrites:
    """The writes of this node's jobs that have failed, and are retried until they succeed.

    The incident ``JOBS_STALLED`` of a function stays open until the last of its writes has succeeded. Writes that
    failed because the store's disks are full share one backoff and are retried one at a time, since each such attempt
    costs the store its leader for a moment.
    """

    def __init__(self, incidents: IncidentLog) -> None:
        self._incidents = incidents
        self._job_ids: dict[str, list[str]] = {}  # by function: the job of each stalled write
        self._throttle = _FullDiskThrottle()

    async def retry_write(
        self,
        function: str,
        job_id: str,
        error: MinorityPartition,
        write: Callable[[], Awaitable[T]],
        on_full_disk: OnFullDisk | None = None,
    ) -> T:
        """Repeat a write that has raised ``error``. ``on_full_disk`` is awaited whenever the write did not fit."""
        job_ids = self._job_ids.setdefault(function, [])
        job_ids.append(job_id)
        retry = _WriteRetry(function, job_id, self._incidents, self._throttle, on_full_disk)
        try:
            return await retry.repeat(write, error)
        finally:
            job_ids.remove(job_id)
            if not job_ids:
                del self._job_ids[function]
                self._incidents.end(IncidentKind.JOBS_STALLED, source=function)
            if not self._job_ids:
                self._throttle = _FullDiskThrottle()


class _FullDiskThrottle:
    """Spaces out the attempts of all writes of this node that did not fit on the store's disks."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._pause_s = 0.0
        self._next_attempt_at = 0.0

    def back_off(self) -> None:
        """Begin a longer pause, unless one is still running."""
        now = asyncio.get_running_loop().time()
        if self._next_attempt_at <= now:
            self._pause_s = FULL_DISK_BACKOFF.longer(self._pause_s)
            self._next_attempt_at = now + self._pause_s

    async def attempt(self, write: Callable[[], Awaitable[T]]) -> T:
        async with self._lock:
            await asyncio.sleep(self._next_attempt_at - asyncio.get_running_loop().time())
            return await write()


class _WriteRetry(StoreRetry):
    """The retry loop of one stalled write."""

    def __init__(
        self,
        function: str,
        job_id: str,
        incidents: IncidentLog,
        throttle: _FullDiskThrottle,
        on_full_disk: OnFullDisk | None,
    ) -> None:
        super().__init__(QUICK_BACKOFF, except_on=(LeaseGone,))
        self._function = function
        self._job_id = job_id
        self._incidents = incidents
        self._throttle = throttle
        self._on_full_disk = on_full_disk
        self._began_at = asyncio.get_running_loop().time()

    async def try_again(self, request: Callable[[], Awaitable[T]], error: NetworkError) -> T:
        if isinstance(error, MinorityPartition) and error.lacks_room:
            self._report(error)
            self._throttle.back_off()
            if self._on_full_disk is not None:
                await self._on_full_disk(error)
            return await self._throttle.attempt(request)
        if asyncio.get_running_loop().time() - self._began_at >= STALLED_S:
            self._report(error)
        return await super().try_again(request, error)

    def _report(self, error: NetworkError) -> None:
        reason = (
            f"jobs of {self._function}, such as {self._job_id!r}, are blocked because their state cannot be stored: "
            f"{error}"
        )
        self._incidents.begin(IncidentKind.JOBS_STALLED, source=self._function, reason=reason)


def slices(items: Sequence[T], size: int) -> list[Sequence[T]]:
    return [items[first : first + size] for first in range(0, len(items), size)]


async def for_each(action: Callable[[T], Awaitable[R]], items: Sequence[T], concurrency: int) -> list[R]:
    """Run the action for some items at a time. After an error, the running actions finish, and no other begins."""
    results = []
    for batch in slices(items, concurrency):
        for outcome in await asyncio.gather(*map(action, batch), return_exceptions=True):
            if isinstance(outcome, BaseException):
                raise outcome
            results.append(outcome)
    return results


async def delete_all(store: StrongStore, keys: Sequence[str]) -> None:
    """Delete any number of keys, in as many transactions as that takes."""
    for batch in slices(keys, MAX_TXN_OPERATIONS):
        await retry_until_available(store.transact, Txn((), tuple(map(Delete, batch))), STORE_TIMEOUT_S)


async def load_all(store: StrongStore, items: Sequence[KeyValue]) -> list[KeyValue]:
    """The items with their whole values. One that has been deleted meanwhile keeps its undecodable reference."""
    loaded = list(items)
    for index, item in enumerate(items):
        if reference_in(item.value) is not None:
            whole = await retry_until_available(store.load, item, STORE_TIMEOUT_S)
            if whole is not None:
                loaded[index] = whole
    return loaded


async def watch_forever(
    store: StrongStore,
    prefix: str,
    reload: Callable[[], Awaitable[None]],
    apply: Callable[[Sequence[KeyValue]], None],
) -> NoReturn:
    """Pass all changes below a prefix to ``apply``. Raises ``Refused``, and ``PeerLost`` when the node leaves.

    ``reload`` reads the keys that the caller needs: at the start, and whenever changes were missed. The watch already
    runs meanwhile, since the store keeps too few past changes for a long read. So ``apply`` may get changes that
    ``reload`` has seen.
    """
    while True:
        try:
            done = await retry_until_available(store.read, (Get(prefix),), STORE_TIMEOUT_S)
            async with aclosing(store.watch_promptly(prefix, done.revision + 1)) as batches:
                first_batch = asyncio.ensure_future(anext(batches))
                try:
                    await reload()
                    apply(await first_batch)
                finally:
                    first_batch.cancel()
                    await asyncio.gather(first_batch, return_exceptions=True)
                async for changes in batches:
                    apply(changes)
        except (Refused, PeerLost, NotJoined):
            raise
        except NetworkError as error:
            logger.debug("could not read the job records under %s, retrying: %s", prefix, error)
        await asyncio.sleep(QUICK_BACKOFF.first_s)
