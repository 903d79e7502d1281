"""``JobBacklog``: limits the total size of one function's unfinished jobs, without a shared counter.

These jobs are the function's *backlog*, which users know as its job queue.

Job sizes are rounded up to *size classes* (see ``backlog_bytes``):

- The ordinary classes double in size. Class 10 counts as 2**10 bytes, and class 20 (``MAX_SIZE_CLASS``) as 1 MiB.
- Each *oversize* class adds 1 MiB, so class 21 counts as 2 MiB. Such a job is counted twice: in its own class, and in
  class 20.

A *grant* is a node's own allowance to spawn more jobs of one class, before it must check the free space again.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Final

from zmesh.errors import BacklogFull, MinorityPartition
from zmesh.functions.jobs.records import MAX_EXTRA_MIB, MAX_SIZE_CLASS, MIN_SIZE_CLASS, JobKeys, backlog_bytes
from zmesh.state.budget import StoreUsage
from zmesh.state.flow_control import ByteWindow
from zmesh.state.protocol.kv_store import Compare, CompareTarget, KeyValue, Relation

ORDINARY_CLASSES: Final = range(MIN_SIZE_CLASS, MAX_SIZE_CLASS + 1)
OVERSIZE_CLASSES: Final = range(MAX_SIZE_CLASS + 1, MAX_SIZE_CLASS + MAX_EXTRA_MIB + 1)
# One grant covers 1/16 of the free bytes.
GRANT_DIVISOR: Final = 16
# A job above this size renews its grant before its arguments are sent.
LARGE_JOB_BYTES: Final = 32 * 1024


class LargeSpawns:
    """Limits the bytes of large spawns that are in flight at once.

    Otherwise, most spawns of a burst would upload their arguments, only to find that others had used up the grant.
    """

    def __init__(self) -> None:
        self._window = ByteWindow()
        self._failure: MinorityPartition | None = None

    @asynccontextmanager
    async def reserve(self, size: int) -> AsyncIterator[None]:
        """Wait for room. If the store is unavailable, all waiting spawns fail together, after a single timeout."""
        failure_before_wait = self._failure
        async with self._window.reserve(size):
            # A new failure means that another spawn has found the store unavailable while this one was waiting.
            if self._failure is not None and self._failure is not failure_before_wait:
                raise type(self._failure)(str(self._failure))
            try:
                yield
            except MinorityPartition as error:
                self._failure = error
                raise


class JobBacklog:
    """One node's view of the space that a function's unfinished jobs take in the Raft store.

    A shared sum would serialize all spawners. Instead, each spawn writes the key ``count/in/SIZE_CLASS``, and each job
    that ends writes ``count/out/SIZE_CLASS``. The store increments a key's version with each write, so the two versions
    are counters, and their difference is the number of unfinished jobs.

    A spawner reads the counters, and grants itself a part of the free space. For example, if "in" is 100 and 160 more
    jobs would fit, it takes 160 / 16 = 10, and its spawns are conditional on "in" being below 110. When that condition
    fails, the spawner reads the counters again. This class only computes: ``JobStore`` does the I/O.
    """

    def __init__(self, function: str, keys: JobKeys, limit_bytes: int, setting: str = "store_limit_bytes") -> None:
        self._function = function
        self._keys = keys
        # Error messages tell the user to raise the setting with this name.
        self._setting = setting
        self._remedy = f"start more workers, cancel jobs, or raise {setting}"
        self.limit_bytes = limit_bytes
        # The free space as of the last ``update``.
        self.free_bytes = limit_bytes
        # For each size class, a spawn succeeds only while the "in" counter is below this mark.
        self._granted: dict[int, int] = {}

    @property
    def is_half_full(self) -> bool:
        """Whether the queue was at least half full at the last ``update``."""
        return 2 * self.free_bytes <= self.limit_bytes

    @property
    def usage(self) -> StoreUsage:
        """The queue's size and limit at the last ``update``."""
        return StoreUsage(self.limit_bytes - self.free_bytes, self.limit_bytes)

    @property
    def warning(self) -> str:
        """What to tell an operator if the queue was nearly full at the last ``update``; otherwise ""."""
        if not self.usage.is_nearly_full:
            return ""
        return f"the job queue of {self._function} uses {self.usage}, and refuses new jobs at its limit: {self._remedy}"

    @property
    def has_grants(self) -> bool:
        """False until this node's first spawn has read the counters."""
        return bool(self._granted)

    def has_room(self, size_class: int) -> Compare:
        """Return the condition for a spawn's transaction, by which the store checks that the grant is not used up."""
        counter = self._keys.count("in", size_class)
        return Compare(counter, CompareTarget.VERSION, Relation.LESS, self._granted.get(size_class, 0))

    def grant(self, size_class: int, counters: Sequence[KeyValue]) -> None:
        """Allow further jobs of a size class, given the current counters. Raises ``BacklogFull``."""
        spawned, unfinished = self.update(counters)
        if backlog_bytes(size_class) > self.limit_bytes:
            raise BacklogFull(
                f"the job counts as {backlog_bytes(size_class):,} bytes, but the whole queue of {self._function} holds "
                f"only {self.limit_bytes:,}, so the job was not stored: pass less data, or raise {self._setting}"
            )
        fitting = self.free_bytes // backlog_bytes(size_class)
        if fitting <= 0:
            raise BacklogFull(
                f"the job queue of {self._function} is full ({unfinished:,} unfinished jobs, limit "
                f"{self.limit_bytes:,} bytes), so the job was not stored: try again later, {self._remedy}"
            )
        self._granted[size_class] = spawned[size_class] + max(1, fitting // GRANT_DIVISOR)

    def update(self, counters: Sequence[KeyValue]) -> tuple[dict[int, int], int]:
        """Compute ``free_bytes``. Returns the jobs ever spawned, by size class, and the number of unfinished jobs."""
        versions = {counter.key: counter.version for counter in counters}
        spawned = {}
        unfinished_by_class = {}
        for size_class in (*ORDINARY_CLASSES, *OVERSIZE_CLASSES):
            spawned[size_class] = versions.get(self._keys.count("in", size_class), 0)
            ended = versions.get(self._keys.count("out", size_class), 0)
            unfinished_by_class[size_class] = spawned[size_class] - ended

        unfinished = 0
        used_bytes = 0
        for size_class in ORDINARY_CLASSES:
            unfinished += unfinished_by_class[size_class]
            used_bytes += unfinished_by_class[size_class] * 2**size_class

        # The first MiB of each oversize job is included above, so add only the rest.
        for size_class in OVERSIZE_CLASSES:
            # A stored oversize count can be too high, because formats before 6 count an ended job only in class 20.
            count = min(unfinished_by_class[size_class], unfinished_by_class[MAX_SIZE_CLASS])
            used_bytes += count * (backlog_bytes(size_class) - backlog_bytes(MAX_SIZE_CLASS))

        self.free_bytes = self.limit_bytes - used_bytes
        return spawned, unfinished
