"""Writes and watches that survive an outage of the Raft store or a full disk.

They extend ``zmesh.coordinator.retry``. A job must not fail only because its step cannot be stored right now.

The store raises ``MinorityPartition`` for both problems, and sets its ``lacks_room`` for a full disk. The subclass
``LeaseGone`` means that the writer's lease has expired, which no retry can repair.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing
from typing import Final, NoReturn, TypeVar

from zmesh.base.backoff import Backoff
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.coordinator.retry import QUICK_BACKOFF, retry_until_available
from zmesh.errors import LeaseGone, MinorityPartition, NetworkError, NotJoined, PeerLost, Refused
from zmesh.state.api.timeouts import TIMEOUT_S
from zmesh.state.protocol.chunks import reference_in
from zmesh.state.protocol.kv_store import Delete, Get, KeyValue, Txn
from zmesh.state.strong.store import StrongStore

logger = logging.getLogger("zmesh.jobs")
# The timeout of one request to the Raft store.
STORE_TIMEOUT_S: Final = TIMEOUT_S
# A mesh can use etcd in place of its own Raft store, and etcd accepts somewhat fewer operations per transaction.
MAX_TXN_OPERATIONS: Final = 112
# This backoff is long, because each write that hits a full disk disturbs all users of the store.
FULL_DISK_BACKOFF: Final = Backoff(5.0, 30.0)
# A write may fail for this long without an incident, as it does during an election.
STALLED_S: Final = 5.0
T = TypeVar("T")

OnFullDisk = Callable[[MinorityPartition], Awaitable[None]]


class StalledWrites:
    """The writes of this node's jobs that have failed, and are retried until they succeed.

    The incident ``JOBS_STALLED`` of a function stays open until the last of its writes has succeeded. Writes that
    failed because the store's disks are full share one backoff and are retried one at a time, since each such attempt
    costs the store its leader for a moment.
    """

    def __init__(self, incidents: IncidentLog) -> None:
        self._incidents = incidents
        # The number of stalled writes of each function.
        self._counts = Counter[str]()
        self._full_disk_lock = asyncio.Lock()
        self._full_disk_pause_s = 0.0
        # When the writes that did not fit may be retried.
        self._next_attempt_at = 0.0

    async def retry_write(
        self,
        function: str,
        job_id: str,
        error: MinorityPartition,
        write: Callable[[], Awaitable[T]],
        on_full_disk: OnFullDisk | None = None,
    ) -> T:
        """Repeat a write that has raised ``error``. ``on_full_disk`` is awaited whenever the write did not fit."""
        clock = asyncio.get_running_loop().time
        began_at = clock()
        pause_s = 0.0
        self._counts[function] += 1
        try:
            while not isinstance(error, LeaseGone):
                if error.lacks_room or clock() - began_at >= STALLED_S:
                    self._report(function, job_id, error)
                try:
                    if error.lacks_room:
                        return await self._retry_on_full_disk(error, write, on_full_disk)
                    pause_s = QUICK_BACKOFF.longer(pause_s)
                    await asyncio.sleep(pause_s)
                    return await write()
                except MinorityPartition as next_error:
                    error = next_error
            raise error
        finally:
            self._counts[function] -= 1
            if not self._counts[function]:
                self._incidents.end(IncidentKind.JOBS_STALLED, source=function)
            if not self._counts.total():
                self._full_disk_pause_s = 0.0
                self._next_attempt_at = 0.0

    async def _retry_on_full_disk(
        self, error: MinorityPartition, write: Callable[[], Awaitable[T]], on_full_disk: OnFullDisk | None
    ) -> T:
        clock = asyncio.get_running_loop().time
        # Begin a longer pause, unless one is still running.
        if self._next_attempt_at <= clock():
            self._full_disk_pause_s = FULL_DISK_BACKOFF.longer(self._full_disk_pause_s)
            self._next_attempt_at = clock() + self._full_disk_pause_s
        if on_full_disk is not None:
            await on_full_disk(error)
        async with self._full_disk_lock:
            await asyncio.sleep(self._next_attempt_at - clock())
            return await write()

    def _report(self, function: str, job_id: str, error: MinorityPartition) -> None:
        reason = f"jobs of {function}, such as {job_id!r}, are blocked because their state cannot be stored: {error}"
        self._incidents.begin(IncidentKind.JOBS_STALLED, source=function, reason=reason)


def slices[T](items: Sequence[T], size: int) -> list[Sequence[T]]:
    return [items[first : first + size] for first in range(0, len(items), size)]


async def for_each[T, R](action: Callable[[T], Awaitable[R]], items: Sequence[T], concurrency: int) -> list[R]:
    """Run ``action`` on the items, in batches of ``concurrency``. After an error, finish the batch and raise."""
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
    """Return the items with their full values. A large value is stored in chunks, and its key has only a reference.

    An item that has been deleted meanwhile is returned unchanged, with its reference.
    """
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
            # This read only finds the store's current revision, after which the watch begins.
            current_state = await retry_until_available(store.read, (Get(prefix),), STORE_TIMEOUT_S)
            async with aclosing(store.watch_promptly(prefix, current_state.revision + 1)) as batches:
                # A generator starts only when it is read, so request its first batch before the reload.
                # Unsupervised: it is awaited below.
                first_batch = asyncio.ensure_future(anext(batches))
                try:
                    await reload()
                    apply(await first_batch)
                finally:
                    first_batch.cancel()
                    await asyncio.gather(first_batch, return_exceptions=True)
                async for changes in batches:
                    apply(changes)
        except Refused, PeerLost, NotJoined:
            raise
        except NetworkError as error:
            logger.debug("could not read the job records under %s, retrying: %s", prefix, error)
        await asyncio.sleep(QUICK_BACKOFF.first_s)
