"""``KnownWorkers``: what a caller knows about a function's workers, with which it explains why a job is waiting."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from zmesh.coordinator.processes import ProcessDirectory
from zmesh.functions.catalog import Catalog
from zmesh.functions.jobs.records import (
    JOB_FORMAT,
    JobKeys,
    page_at,
    stall_reason_of,
)
from zmesh.state.protocol.kv_store import (
    KeyValue,
    Range,
)
from zmesh.state.strong.store import StrongStore

# A new worker has this long to register in the Raft store before it counts as missing. Registering can be slow, because
# the worker may have to create the store first.
REGISTRATION_S: Final = 10.0


class KnownWorkers:
    """The live workers of one function, as of the last time that this node has read their registrations."""

    def __init__(
        self, function: str, strong: StrongStore, processes: ProcessDirectory, catalog: Catalog, timeout_s: float
    ) -> None:
        self._function = function
        self._keys = JobKeys(function)
        self._strong = strong
        self._processes = processes
        self._catalog = catalog
        self._timeout_s = timeout_s
        self.names: frozenset[str] = frozenset()
        # This is true if no worker is running or starting. It is false before the first read.
        self.are_missing = False
        # This is set only if all workers are stalled.
        self.stall_reason = ""
        # This is the newest storage format that any worker supports.
        self.newest_format = JOB_FORMAT
        # This is called when ``are_missing``, ``stall_reason`` or ``newest_format`` has changed.
        self.on_change: Callable[[], None] | None = None

    async def count(self) -> int:
        """Read the registrations again, and return the number of live workers."""
        done = await self._strong.read((Range(self._keys.worker),), self._timeout_s)
        self.update(page_at(done, 0).items)
        return len(self.names)

    def update(self, entries: Sequence[KeyValue]) -> None:
        """Update the cached list of workers. ``entries`` are the workers' registrations in the store.

        A dead worker stays registered until another worker removes it or its lease expires, so this method filters out
        dead workers.
        """
        live: dict[str, bytes] = {}
        for entry in entries:
            name = entry.key.removeprefix(self._keys.worker)
            process, _, _ = name.rpartition(" ")
            if not self._processes.has_ended(process):
                live[name] = entry.value
        self.names = frozenset(live)

        before = self.are_missing, self.stall_reason, self.newest_format
        # The minimum is the empty string unless every worker is stalled.
        self.stall_reason = min(map(stall_reason_of, live.values()), default="")
        # A registration begins with the worker's storage format. In the formats 3 and 4, it is empty.
        self.newest_format = max((value[0] if value else 0 for value in live.values()), default=JOB_FORMAT)
        self.are_missing = not (self.names or self._catalog.has_new_worker(self._function, REGISTRATION_S))
        if before != (self.are_missing, self.stall_reason, self.newest_format) and self.on_change is not None:
            self.on_change()

    @property
    def missing_reason(self) -> str:
        """A message that explains that the function has no worker, or "" if a worker is running or starting."""
        if not self.are_missing:
            return ""
        return (
            f"no worker is accepting jobs of {self._function!r}: start one with 'zmesh-node --agent MODULE'. If one is "
            "running, check that it is not drained or disconnected, that the function has durable=True, and that the "
            "policy allows the worker to serve it"
        )
