"""``FirstReads``: holds back a node's first reads until the mesh has the state of the machine's other nodes."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Container
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from zmesh.base.process.tasks import race
from zmesh.messaging.runtime import NodeRuntime
from zmesh.node.revival.siblings import Sibling, Siblings
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.registry import Registry
from zmesh.security.node_identities import NameUse

if TYPE_CHECKING:
    from zmesh.node.own_record import OwnRecord
    from zmesh.state.weak.store import WeakStore

logger = logging.getLogger("zmesh.node")

# The directories are read at this interval while a reader may be waiting.
RECOVERY_POLL_S: Final = 0.05
# A start waits at most this long for the state of stopped nodes. First reads wait this long for each next hand-over.
RECOVERY_S: Final = 30.0
# A start stops waiting if silent peers keep the revivals from beginning for this long. First reads continue to wait.
SILENT_PEERS_S: Final = 3.0
# First reads wait this long for a sibling that is starting or ending. It may be blocked, or suspended.
SIBLING_WAIT_S: Final = 3.0
# The log names at most this many of the nodes that have missed the deadline.
MAX_WARNINGS: Final = 10


class ReadState(Enum):
    # Reads wait until the siblings' directories have been checked.
    CHECKING = auto()
    # A stopped node has state, but nobody needs it yet. The program runs, and no deadline applies.
    DEFERRED = auto()
    # Reads wait while a sibling hands its state over, and then until this node's copies are refreshed.
    RECOVERING = auto()
    RELEASED = auto()


class FirstReads:
    """Keeps readers from old values while a sibling may have state that the replicas lack.

    Such a sibling has stopped and must be revived, or is starting or ending right now. Reads are held at the start,
    and again whenever a sibling leaves. Only the first read of each shard waits, so a running program never stalls.

    A program that uses no state, and has no peer, *defers* the recovery until either changes. Its record says so, and
    all first reads in the mesh then wait as that program's start would have waited.
    """

    def __init__(
        self,
        siblings: Siblings,
        revived: Container[str],
        own_record: OwnRecord,
        runtime: NodeRuntime,
        registry: Registry,
        initial_sync: InitialSync,
        weak: WeakStore,
    ) -> None:
        """``revived`` has the names of the nodes that this process is running for their data."""
        self._siblings = siblings
        self._revived = revived
        self._own_record = own_record
        self._runtime = runtime
        self._clock = runtime.clock
        self._table = registry.table
        self._initial_sync = initial_sync
        self._weak = weak
        self.state = ReadState.CHECKING
        self._may_defer = True
        self.program_may_start = asyncio.Event()
        now = self._clock()
        self._peers_due_at = now + runtime.with_min_wait(SILENT_PEERS_S)
        self._start_ends_at = now + runtime.with_min_wait(RECOVERY_S)
        self._recovery_ends_at = self._start_ends_at
        # The stranded nodes of this recovery, and those of them that are no longer awaited.
        self._stranded: set[str] = set()
        self._finished: set[str] = set()
        self._sibling_wait_ends_at = now + SIBLING_WAIT_S
        weak.hold_first_reads(also_of_clients=True)

    @property
    def is_state_needed(self) -> bool:
        """Whether anybody may read the state of the stopped nodes."""
        return not self._may_defer or self._weak.is_in_use or len(self._table.records_up()) > 1

    async def recover_now(self) -> None:
        """Defer nothing from now on, and wait for the deferred state for as long as a start would."""
        self._may_defer = False
        if self.state is ReadState.DEFERRED:
            await race(self._weak.wait_for_deferred_state(), asyncio.sleep(self._runtime.with_min_wait(RECOVERY_S)))

    def hold(self) -> None:
        if self.state in (ReadState.RELEASED, ReadState.DEFERRED):
            self.state = ReadState.CHECKING
            self._stranded.clear()
            self._finished.clear()
            self._extend_recovery()
        self._sibling_wait_ends_at = self._clock() + SIBLING_WAIT_S
        self._weak.hold_first_reads(also_of_clients=False)

    def _extend_recovery(self) -> None:
        self._recovery_ends_at = self._clock() + self._runtime.with_min_wait(RECOVERY_S)

    def release(self) -> None:
        self._announce(has_deferred_state=False)
        self._end_start()
        self.state = ReadState.RELEASED
        self._weak.release_first_reads()

    async def update(self, stranded: list[str]) -> None:
        """Release the reads if nothing is left to wait for. Only the ``stranded`` nodes have their state."""
        if stranded and not self.is_state_needed and self._initial_sync.is_complete():
            self._defer()
        elif self.state is ReadState.DEFERRED:
            self.hold()
            self._siblings.scan_soon()
        elif self.state is not ReadState.RELEASED:
            await self._recover(stranded)

    def _defer(self) -> None:
        self.state = ReadState.DEFERRED
        self._weak.hold_first_reads(also_of_clients=False)
        self._announce(has_deferred_state=True)
        self.program_may_start.set()

    def _announce(self, *, has_deferred_state: bool) -> None:
        if has_deferred_state != self._own_record.current.has_deferred_state:
            self._own_record.change(has_deferred_state=has_deferred_state)
            self._weak.set_deferred(has_deferred_state)

    async def _recover(self, stranded: list[str]) -> None:
        awaits_peers = bool(self._siblings.absent) and not self._initial_sync.is_complete()
        if self._clock() >= self._start_ends_at or (awaits_peers and self._clock() >= self._peers_due_at):
            self.program_may_start.set()
        awaited = [name for name in stranded if self._is_worth_waiting_for(self._siblings.absent[name])]
        self._note_progress(awaited)
        if self._clock() >= self._recovery_ends_at:
            for name in awaited[:MAX_WARNINGS]:
                logger.warning("the stopped node %s has not handed over its state yet, so reads may miss that", name)
            self.release()
        elif awaited:
            self.state = ReadState.RECOVERING
        else:
            await self._finish_recovery()

    def _note_progress(self, awaited: list[str]) -> None:
        """Each node extends the recovery only once, so a sibling that keeps crashing cannot hold the reads for ever."""
        finished = self._stranded.difference(awaited, self._finished)
        if finished:
            self._finished |= finished
            self._extend_recovery()
        self._stranded.update(awaited)

    async def meet_siblings(self) -> None:
        """Wait for the nodes that start together with this one, because they may become replicas."""
        await self._initial_sync.wait_until_complete()
        while self._clock() < self._sibling_wait_ends_at and self._is_any_unlisted():  # noqa: ASYNC110 - scans find it
            await asyncio.sleep(RECOVERY_POLL_S)

    def _is_worth_waiting_for(self, stranded: Sibling) -> bool:
        has_receiver = not self._initial_sync.is_complete() or bool(self._weak.shard_map.nodes.find_candidates())
        return has_receiver and not stranded.revivals.count

    async def _finish_recovery(self) -> None:
        self._announce(has_deferred_state=False)
        must_refresh = self.state is ReadState.RECOVERING
        # A store that is still opening has no copies to refresh yet.
        if self._awaits_running_sibling() or (must_refresh and self._weak.is_opening):
            self.state = ReadState.RECOVERING
            self._end_start()
            return
        if must_refresh:
            await self._weak.refresh_observed_copies()
        if self._siblings.is_scan_due:
            self.state = ReadState.CHECKING
            self._end_start()
        else:
            self.release()

    def _awaits_running_sibling(self) -> bool:
        """Whether a sibling that is starting or ending may have state that the replicas lack."""
        if self._weak.is_opening:
            # The siblings need as long as this node to find the replicas.
            self._sibling_wait_ends_at = self._clock() + SIBLING_WAIT_S
        running = filter(None, map(self._table.nodes.get, self._siblings.running))
        is_any_sharing = any(node.record.has_unshared_writes for node in running)
        return self._clock() < self._sibling_wait_ends_at and (is_any_sharing or self._is_any_unlisted())

    def _is_any_unlisted(self) -> bool:
        """Whether a process has the name of a sibling with state, although the registry does not list that process."""
        for name, sibling in self._siblings.absent.items():
            node = self._table.nodes.get(name)
            use = sibling.directory.use
            is_unlisted = node is None or node.has_left or (node.record.is_revived and self._is_recalled(sibling))
            if is_unlisted and use is not NameUse.FREE and sibling.directory.has_state:
                return True
        return False

    def _is_recalled(self, revived: Sibling) -> bool:
        """Whether a program has taken a revived node's name, or may be taking it before the state is handed over."""
        directory = revived.directory
        has_holders = directory.holders is not None and all(directory.holders)
        return directory.use is NameUse.RUNNING or not (has_holders or directory.name in self._revived)

    def _end_start(self) -> None:
        self._siblings.includes_whole_home = False
        self.program_may_start.set()
