"""The budget of the Raft store or etcd: how full it is, when to warn, and when to refuse new work.

The *budget* is the store's size limit, ``store_limit_bytes``. Each node keeps a recent measurement of the store's size,
and checks its own writes against it. At 80% of the limit, a node warns and deletes old finished jobs. At the limit, it
refuses new jobs, strong keys and actors.

A default must not make a working store refuse its work. So while ``store_limit_bytes`` is not set, two more rules
apply:

- The default limit is at least twice the store's *first size*: its size when a leader first found it above
  ``LARGE_STORE_BYTES``. A store that is first measured at 3 GiB gets a limit of 6 GiB, instead of the usual 2 GiB.
- If a program has changed ``durable_limit_bytes``, the *durable limit*, that setting limits each function's jobs. The
  store's default limit is also at least twice the durable limit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from math import inf
from typing import Final, Protocol

from msgspec import Struct

from zmesh.base.config import DURABLE_LIMIT_BYTES, KIB, MIB, NetworkConfig
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.model import show_size
from zmesh.base.process.tasks import Tasks
from zmesh.base.public import exported_from
from zmesh.errors import MinorityPartition, NetworkError
from zmesh.messaging.job_work import is_job_work
from zmesh.state.api.timeouts import TIMEOUT_S
from zmesh.state.protocol.kv_store import Get, KeyValueStore, Put, ReadResult

DEFAULT_LIMIT_BYTES: Final = 2048 * MIB
# The first size is stored under this key. If each new leader measured it again, the limit would keep rising.
FIRST_SIZE_KEY: Final = "~first-size"
# The first size is stored in this many bytes, so that twice any value fits into a 64-bit integer.
FIRST_SIZE_LENGTH: Final = 7
LARGE_STORE_BYTES: Final = DEFAULT_LIMIT_BYTES // 4
# The overhead of each key: a replica needs this much memory for it, in addition to its name and value.
KEY_BYTES: Final = 400
# A function's queue may use a quarter of the budget, and so may its finished jobs.
FUNCTION_DIVISOR: Final = 4
WARNING_RATIO: Final = 0.8
# While a warning lasts, the usage is measured at this interval.
CHECK_INTERVAL_S: Final = 2.0
# A measurement is valid for this long. The Raft leader's replies to a node's keepalives bring a new one sooner.
MAX_AGE_S: Final = 15.0
# Between two measurements, a node admits at most the budget divided by this number.
UNMEASURED_DIVISOR: Final = 32
# etcd's size includes a write only after its next flush, which is due every 0.1 s.
ETCD_FLUSH_S: Final = 0.15
# Even in a full store, an existing value such as a counter may grow up to this size.
SMALL_VALUE_BYTES: Final = KIB
# A store below this size is not worth a warning about ``durable_limit_bytes``.
SMALL_STORE_BYTES: Final = 16 * MIB
RAFT_REMEDY: Final = (
    "finish or cancel jobs (their data stays for at least five minutes), delete strong keys or actors, or raise "
    "store_limit_bytes on all nodes"
)
ETCD_REMEDY: Final = (
    "run etcdctl compact, etcdctl defrag and etcdctl alarm disarm, or raise etcd's --quota-backend-bytes, and "
    "store_limit_bytes if it is set"
)


@exported_from("zmesh")
class StoreUsage(Struct, frozen=True, gc=False):
    """How full the Raft store or etcd is. ``str(usage)`` gives a string such as "1.5 GiB of 2.0 GiB (75%)"."""

    used_bytes: int = 0
    """The size of all keys and values. For etcd, this includes old revisions and the data of other programs."""
    limit_bytes: int = 0
    """The size at which new work is refused; 0 if there is no store yet, or it does not report its size."""

    @property
    def is_nearly_full(self) -> bool:
        """Whether at least 80% of the limit is used."""
        return 0 < WARNING_RATIO * self.limit_bytes <= self.used_bytes

    def __str__(self) -> str:
        if not self.limit_bytes:
            return "an unknown part of its limit"
        percent = 100 * self.used_bytes // self.limit_bytes
        return f"{show_size(self.used_bytes)} of {show_size(self.limit_bytes)} ({percent}%)"


class UsageWarning:
    """Reports an incident while a store or a queue is nearly full.

    It polls the usage meanwhile, so that the incident ends even on a node that writes nothing.
    """

    def __init__(
        self,
        kind: IncidentKind,
        source: str,
        measure: Callable[[], Awaitable[object]],
        incidents: IncidentLog,
        tasks: Tasks,
    ) -> None:
        """``measure`` must fetch the current usage, and cause ``update`` to be called."""
        self._kind = kind
        self._source = source
        self._measure = measure
        self._incidents = incidents
        self._tasks = tasks
        self._reason = ""
        self._polling: asyncio.Task[None] | None = None

    def update(self, reason: str) -> None:
        """Begin or renew the problem. An empty reason ends it at the next poll, so that it cannot flood the log."""
        self._reason = reason
        if reason:
            self._incidents.begin(self._kind, source=self._source, reason=reason)
            if self._polling is None or self._polling.done():
                self._polling = self._tasks.spawn(self._poll(), "checking for free space")

    async def _poll(self) -> None:
        # Polling continues while the store has no majority. Any other error, such as a new policy that denies this node
        # access to the store, ends the incident.
        with suppress(NetworkError):
            while self._reason:
                await asyncio.sleep(CHECK_INTERVAL_S)
                with suppress(MinorityPartition):
                    await self._measure()
        self._incidents.end(self._kind, source=self._source)


class BudgetedJobs(Protocol):
    """What the budget needs from the job service, which is in a higher layer."""

    async def make_room(self) -> None:
        """Delete the oldest finished jobs."""


class StoreBudget:
    """One node's admission control for the store.

    The Raft leader attaches the store's usage to its replies, and etcd is asked for it. A node checks new work against
    that before it sends anything. Replicas apply every command regardless, so they cannot diverge, whatever their
    settings. Work that was admitted can exceed the limit, since it has to finish to free its space.
    """

    def __init__(
        self, measure: Callable[[float], Awaitable[None]], clock: Callable[[], float], incidents: IncidentLog
    ) -> None:
        """``measure(timeout_s)`` must fetch the store's usage, and cause ``update`` to be called with it."""
        self.usage = StoreUsage()
        # The setting ``store_limit_bytes`` is None unless the user has chosen a limit.
        self.configured_bytes: int | None = None
        self._jobs: BudgetedJobs | None = None
        self._making_room: asyncio.Task[None] | None = None
        # The durable limit keeps its default value if ``store_limit_bytes`` is set.
        self._durable_limit_bytes = DURABLE_LIMIT_BYTES
        self._is_etcd = False
        self._measure = measure
        self._clock = clock
        self._tasks = Tasks(incidents)
        self._warning = UsageWarning(IncidentKind.STORE_FULL, "store", self.measure, incidents, self._tasks)
        # Each running measurement, by its timeout, has an event that is set when it ends.
        self._measurements: dict[float, asyncio.Event] = {}
        self._measured_at = -inf
        # This node has written so many bytes since the last measurement.
        self._unmeasured_bytes = 0
        # These bytes were admitted, and are still being written.
        self._in_flight_bytes = 0

    def configure(self, config: NetworkConfig) -> None:
        self.configured_bytes = config.store_limit_bytes
        # The setting ``strong`` is the URL of an etcd cluster that replaces the Raft store.
        self._is_etcd = config.strong is not None
        if config.store_limit_bytes is None:
            self._durable_limit_bytes = config.durable_limit_bytes

    def register_jobs(self, jobs: BudgetedJobs) -> None:
        self._jobs = jobs

    # -- limits --------------------------------------------------------------------------------------------------------

    def assess(self, store: KeyValueStore) -> tuple[StoreUsage, Put | None]:
        """Compute the usage that this node, as the Raft leader, attaches to its replies.

        If the store is large and has no first size yet, the second result is a write that records it. The caller
        should propose that write.
        """
        used_bytes = store.used_bytes + KEY_BYTES * len(store)
        first_size = used_bytes
        first_size_write = None
        if used_bytes > LARGE_STORE_BYTES:
            (found,) = store.read((Get(FIRST_SIZE_KEY),)).answers
            if isinstance(found, ReadResult) and found.items:
                first_size = int.from_bytes(bytes(found.items[0].value)[:FIRST_SIZE_LENGTH])
            else:
                first_size_write = Put(FIRST_SIZE_KEY, used_bytes.to_bytes(FIRST_SIZE_LENGTH))
        default_bytes = max(DEFAULT_LIMIT_BYTES, 2 * self._durable_limit_bytes, 2 * first_size)
        return StoreUsage(used_bytes, self.configured_bytes or default_bytes), first_size_write

    @property
    def function_limit_bytes(self) -> int:
        """The limit of one function's queue, and also that of its finished jobs."""
        is_durable_limit_set = self._durable_limit_bytes != DURABLE_LIMIT_BYTES
        if is_durable_limit_set:
            return self._durable_limit_bytes // FUNCTION_DIVISOR
        # Only a Raft leader announces a limit. With etcd, ``usage`` may have etcd's quota, which is not used here.
        announced_limit = 0 if self._is_etcd else self.usage.limit_bytes
        store_limit = self.configured_bytes or announced_limit or DEFAULT_LIMIT_BYTES
        return store_limit // FUNCTION_DIVISOR

    @property
    def guaranteed_retention_bytes(self) -> int:
        """The size of one function's finished jobs that even a full store keeps.

        Finished jobs within this size are deleted to make room only if the user has set ``store_limit_bytes``.
        """
        return 0 if self.configured_bytes else self._durable_limit_bytes // FUNCTION_DIVISOR

    @property
    def function_limit_setting(self) -> str:
        """The setting from which ``function_limit_bytes`` is derived."""
        is_durable_limit_set = self._durable_limit_bytes != DURABLE_LIMIT_BYTES
        return "durable_limit_bytes" if is_durable_limit_set else "store_limit_bytes"

    # -- measurements --------------------------------------------------------------------------------------------------

    def update(self, usage: StoreUsage) -> None:
        """Record a measurement, and begin or end the warning."""
        self.usage = usage
        self._measured_at = self._clock()
        self._unmeasured_bytes = 0

        reason = ""
        is_durable_limit_lowered = self._durable_limit_bytes < DURABLE_LIMIT_BYTES
        if usage.is_nearly_full:
            reason = self._explain("and refuses new jobs, strong keys and actors at its limit")
            if self._jobs is not None and (self._making_room is None or self._making_room.done()):
                self._making_room = self._tasks.supervise("making room in the store", self._jobs.make_room)
        elif is_durable_limit_lowered and usage.used_bytes > max(self._durable_limit_bytes, SMALL_STORE_BYTES):
            # The user has probably lowered that setting in order to limit the whole store.
            reason = (
                f"the store uses {usage}, which exceeds this node's durable_limit_bytes. That setting does not limit "
                "step results, strong keys or actors: set store_limit_bytes on all nodes"
            )
        self._warning.update(reason)

    def _explain(self, consequence: str) -> str:
        """Build the message "the store uses X of Y, CONSEQUENCE: REMEDY"."""
        if self._is_etcd:
            return f"the etcd store uses {self.usage}, {consequence}: {ETCD_REMEDY}"
        return f"the Raft store uses {self.usage}, {consequence}: {RAFT_REMEDY}"

    async def measure(self, timeout_s: float = TIMEOUT_S) -> StoreUsage:
        """Ask the store. Raises ``MinorityPartition``. Concurrent calls with the same timeout share one request."""
        running = self._measurements.get(timeout_s)
        if running is not None:
            await running.wait()
            return self.usage
        self._measurements[timeout_s] = asyncio.Event()
        try:
            await self._measure(timeout_s)
        finally:
            self._measurements.pop(timeout_s).set()
        return self.usage

    # -- admitting writes ----------------------------------------------------------------------------------------------

    async def admit(self, size: int, timeout_s: float) -> AbstractContextManager[str]:
        """Check that new work of ``size`` bytes fits into the store, and reserve that space while it is written.

            with await budget.admit(size, timeout_s) as refusal:
                if refusal:
                    raise StoreFull(refusal)
                ...

        ``refusal`` is "" if the bytes fit, and otherwise names the cause and the remedy. The writes of a running job,
        and of the handlers that it waits for, always fit. Raises ``MinorityPartition``.
        """
        # Every write passes here, and ``asynccontextmanager`` would slow it measurably.
        if not size or is_job_work():
            return nullcontext("")
        size += KEY_BYTES
        # The measurement is outdated once this node has written 1/32 of the limit since. A limit of 0 is unknown.
        is_outdated = 0 < self.usage.limit_bytes < self._unmeasured_bytes * UNMEASURED_DIVISOR
        if is_outdated and self._is_etcd:
            await asyncio.sleep(min(ETCD_FLUSH_S, timeout_s / 4))
        # A write is refused only on the basis of a new measurement.
        if is_outdated or self._clock() - self._measured_at > MAX_AGE_S or self._would_exceed_limit(size):
            await self.measure(timeout_s)
            if self._would_exceed_limit(size):
                return nullcontext(self._explain(f"and is too full for {show_size(self._in_flight_bytes + size)} more"))
        self._in_flight_bytes += size
        return _Reservation(self, size)

    def release(self, size: int) -> None:
        """End a reservation, whose bytes may now be in the store."""
        self._in_flight_bytes -= size
        self._unmeasured_bytes += size

    def is_growth(self, before: bytes | None, after: bytes) -> bool:
        """Whether a full store refuses to replace a value with another. ``before`` is None for a new key.

        etcd keeps the replaced value until its next compaction, so every write makes it grow.
        """
        if self._is_etcd or before is None:
            return True
        return len(after) > max(len(before), SMALL_VALUE_BYTES)

    def _would_exceed_limit(self, size: int) -> bool:
        """Whether ``size`` more bytes would overfill the store. False while the limit is 0, which means unknown."""
        return 0 < self.usage.limit_bytes < self.usage.used_bytes + self._in_flight_bytes + size

    async def close(self) -> None:
        await self._tasks.close()


class _Reservation(Struct):
    """Releases the bytes that ``StoreBudget.admit`` has reserved at the end of a ``with`` block."""

    budget: StoreBudget
    size: int

    def __enter__(self) -> str:
        """Return the ``refusal`` that ``admit`` describes. It is empty, because the bytes fit."""
        return ""

    def __exit__(self, *_exception: object) -> None:
        self.budget.release(self.size)
