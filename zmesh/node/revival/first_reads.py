"""``FirstReads``: holds back a node's first reads until it can know the state of the machine's other nodes."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from zmesh.base.process.tasks import Tasks, race
from zmesh.messaging.runtime import NodeRuntime
from zmesh.node.revival.merger import StateMerger
from zmesh.node.revival.siblings import Attempts, Sibling, Siblings
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.registry import Registry
from zmesh.security.node_identities import NameUse

if TYPE_CHECKING:
    from zmesh.node.own_record import OwnRecord
    from zmesh.state.protocol.anti_entropy.machine import AntiEntropy
    from zmesh.state.weak.store import WeakStore

# The directories are read at this interval while a reader may be waiting.
POLL_S: Final = 0.05
# First reads wait this long for a node that is starting or ending, and a start for the replicas. Any may be suspended.
PEER_WAIT_S: Final = 3.0
# First reads wait this long for a file that another process is reading, because the file may be large.
BORROWED_WAIT_S: Final = 10.0
# A hand-over gives up on replicas that take nothing for this long. It is repeated if a file remains unmarked.
STALL_S: Final = 1.0


class FirstReads:
    """Decides when stopped siblings are merged, and keeps readers from old values until then.

    The weak store merges them while it opens, before it serves anybody. A program that uses no state opens its store
    only when it has a peer, which might read. Until the replicas have a node's stored and merged writes, its record has
    ``has_unshared_writes``.

    A sibling that is starting or ending cannot be merged. So first reads also wait briefly for such a node: after the
    start, after the opening, and whenever a sibling ends. Only the first read of each shard waits, so a running
    program does not stall.
    """

    def __init__(
        self,
        siblings: Siblings,
        merger: StateMerger,
        own_record: OwnRecord,
        runtime: NodeRuntime,
        registry: Registry,
        initial_sync: InitialSync,
        weak: WeakStore,
    ) -> None:
        self._siblings = siblings
        self._merger = merger
        self._own_record = own_record
        self._runtime = runtime
        self._clock = runtime.clock
        self._table = registry.table
        self._initial_sync = initial_sync
        self._weak = weak
        self._tasks = Tasks(runtime.incidents)
        self._is_closed = False
        # Each cause for holding the reads has a task, and the last task that ends releases them.
        self._holds = 0
        self._sharing: asyncio.Task[None] | None = None
        self._hand_overs = Attempts()
        weak.hold_first_reads(also_of_clients=True)
        weak.before_serving.append(self._store_opens)

    async def close(self) -> None:
        """Hold no more reads. A store that opens later, for the program's last handlers, still merges."""
        self._is_closed = True
        await self._tasks.close()
        self._weak.release_first_reads()

    # -- merging and sharing -------------------------------------------------------------------------------------------

    async def update(self) -> None:
        """Act on the last scan: merge what is due, or open the store for that if a peer may need it."""
        weak = self._weak
        self._merger.update()
        if not weak.is_in_use:
            is_due = bool(self._merger.due())
            self._announce(has_unshared_writes=is_due or weak.is_stored)
            if is_due and self.has_peer():
                weak.open_soon()
        elif not weak.is_opening:
            await self._merger.merge(await weak.open())
            if self._merger.unmarked and self._sharing is None and self._clock() >= self._hand_overs.retry_at:
                self._sharing = self._tasks.spawn(self._share(), "hand-over of merged state")

    async def wait_until_shared(self, *, expects_peers: bool = False) -> None:
        """Wait briefly until the replicas have the state of stopped siblings, if a peer may read it."""

        async def share() -> None:
            await self._initial_sync.wait_until_complete()
            if expects_peers or self.has_peer():
                self._weak.open_soon()
                await self._weak.wait_until_machine_has_shared()

        if self._merger.due() or self._merger.unmarked:
            await race(share(), asyncio.sleep(self._runtime.with_min_wait(PEER_WAIT_S)))

    def has_peer(self) -> bool:
        return len(self._table.records_up()) > 1

    def _announce(self, *, has_unshared_writes: bool) -> None:
        record = self._own_record.current
        # Nodes hold the messages of clients while they wait, so they must not wait for a client.
        if has_unshared_writes != record.has_unshared_writes and not record.client:
            self._own_record.change(has_unshared_writes=has_unshared_writes)

    async def _store_opens(self, protocol: AntiEntropy) -> None:
        await self._siblings.scan(includes_running=True)
        await self._merger.merge(protocol)
        if self._is_closed:
            return
        self.hold()
        if self._merger.unmarked or self._own_record.current.has_unshared_writes:
            self._announce(has_unshared_writes=True)
            self._weak.has_shared_writes.clear()
            self._sharing = self._tasks.spawn(self._share(), "hand-over of stored state")

    async def _share(self) -> None:
        try:
            # The nodes that start together with this one may become replicas.
            await self._initial_sync.wait_until_complete()
            deadline = self._clock() + PEER_WAIT_S
            while self._holds and self._unlisted() and self._clock() < deadline:  # noqa: ASYNC110 - scans find them
                await asyncio.sleep(POLL_S)
            await self._merger.mark_if_shared(STALL_S)
        finally:
            self._sharing = None
            self._weak.has_shared_writes.set()
        self._announce(has_unshared_writes=False)
        if self._merger.unmarked:
            self._hand_overs.add(self._clock())
        else:
            self._hand_overs = Attempts()

    # -- holding reads -------------------------------------------------------------------------------------------------

    def hold(self, *, must_scan: bool = False) -> None:
        """Let first reads wait until the nodes that are starting or ending have passed their state on."""
        if not self._is_closed:
            self._holds += 1
            self._weak.hold_first_reads(also_of_clients=False)
            self._tasks.spawn(self._hold(must_scan=must_scan), "wait for the state of other nodes")

    async def _hold(self, *, must_scan: bool) -> None:
        try:
            if must_scan:
                await self._siblings.scan()
            await self._wait_for_others()
        finally:
            self._holds -= 1
            if not self._holds:
                self._weak.release_first_reads()

    async def _wait_for_others(self) -> None:
        must_refresh = self._is_any_sharing() or bool(self._unlisted())
        await self.update()
        if self._weak.is_in_use:
            # The others need as long as this node to find the replicas.
            await self._weak.open()
            await self._initial_sync.wait_until_complete()
            await self.update()
        began_at = self._clock()
        while self._clock() < began_at + self._wait_limit_s():
            must_refresh = True
            await asyncio.sleep(POLL_S)
            if self._merger.unmerged():
                await self._siblings.scan()
                await self.update()
        if must_refresh:
            await self._weak.refresh_observed_copies()

    def _wait_limit_s(self) -> float:
        """How long to wait in all for the nodes that are awaited now."""
        unlisted = self._unlisted()
        if any(sibling.directory.use is NameUse.BORROWED for sibling in unlisted):
            return BORROWED_WAIT_S
        if unlisted or self._is_any_sharing():
            return PEER_WAIT_S
        return 0.0

    def _is_any_sharing(self) -> bool:
        own = self._runtime.node_id
        return any(record.has_unshared_writes and record.node_id != own for record in self._table.records_up())

    def _unlisted(self) -> list[Sibling]:
        """The unmerged siblings whose names a process has, although the registry does not list that process."""
        unlisted = []
        for sibling in self._merger.unmerged():
            node = self._table.nodes.get(sibling.directory.name)
            use = sibling.directory.use
            is_recalled = node is not None and node.record.is_revived and use is NameUse.RUNNING
            is_being_read = use is NameUse.BORROWED and self._table.is_gone(sibling.directory.name)
            if use is not NameUse.FREE and (node is None or node.has_left or is_recalled or is_being_read):
                unlisted.append(sibling)
        return unlisted
