"""``CopyLoader``: brings this node's copy of a shard up to date before its use. ``store.py`` defines the terms."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from zmesh.errors import MinorityPartition
from zmesh.registry.initial_sync import InitialSync
from zmesh.state.protocol.crdt import Shard
from zmesh.state.protocol.interests import Need
from zmesh.state.weak.replicator import Replicator
from zmesh.state.weak.shard_map import ShardMap
from zmesh.state.weak.usage import WHOLE_SHARD, ShardUse

# The first reader of a shard waits this long for another node's copy, if a node with one is up.
FIRST_COPY_WAIT_S: Final = 10.0
# A writer waits this long for the values that it replaces, if its copy has not followed them.
WRITER_WAIT_S: Final = 1.0
# A node that waits for a copy checks at this interval whether it has become the shard's only replica.
RECHECK_S: Final = 0.2


class CopyLoader:
    """Waits until a copy has the earlier writes of other nodes. ``open_copy`` returns a copy, or creates it."""

    def __init__(
        self,
        open_copy: Callable[[ShardUse], Shard],
        replicator: Replicator,
        shard_map: ShardMap,
        initial_sync: InitialSync,
        clock: Callable[[], float],
        *,
        is_client: bool,
    ) -> None:
        self.open_copy = open_copy
        self._replicator = replicator
        self._shard_map = shard_map
        self._initial_sync = initial_sync
        self._clock = clock
        self._is_client = is_client
        # While a write waits for a shard to load, later writes wait for that shard's event.
        self.loads_for_writes: dict[int, asyncio.Event] = {}
        # A write has waited in vain for these shards to load, so further writes do not wait, except for removals.
        self._timed_out_loads: set[int] = set()
        # This event is clear while a stopped node of this machine may have state that the mesh lacks.
        self.has_machine_state = asyncio.Event()
        self.has_machine_state.set()

    async def load_for_write(self, use: ShardUse, *, is_removal: bool) -> None:
        """Load a shard before a write. Later writes wait behind this one, to keep their order.

        A removal from an empty copy would do nothing, so it waits as long as a read. Any other write takes effect even
        without the copy, and waits only briefly.
        """
        if use.number in self._timed_out_loads and not is_removal:
            return
        self.loads_for_writes[use.number] = asyncio.Event()
        # Close the fast path, on which a later write would overtake this one.
        use.writable = None
        try:
            async with asyncio.timeout(None if is_removal else WRITER_WAIT_S):
                await self.load(use)
        except TimeoutError:
            self._timed_out_loads.add(use.number)
        finally:
            self.loads_for_writes.pop(use.number).set()

    async def load(self, use: ShardUse, client_read_timeout_s: float | None = None) -> None:
        """Wait until a shard's copy has the earlier writes of other nodes, as far as those nodes are up.

        Two independent flags spare later users these waits. ``is_loaded`` says that the steps below have run.
        ``is_synchronised`` says that the wait for a first copy is over: one was merged, or this node has given up.

        For example, a node that starts alone has nobody to wait for, so its shard is loaded but not synchronised. Once
        another replica is up, the next read waits for that replica's copy, and skips the other steps.
        """
        if use.is_loaded:
            await self._synchronise_or_give_up(use, client_read_timeout_s)
            return

        # A new node that lists only some members could take the empty copy of another new node for a replica's.
        await self._initial_sync.wait_until_complete()
        await self.has_machine_state.wait()
        self._replicator.update_placement()
        self.open_copy(use)  # This creates the copy into which the others are merged.
        if self._shard_map.extra_replicas:
            # The data may be on either the old or the new replicas.
            await self._replicator.merge_all_replicas(use.number, FIRST_COPY_WAIT_S)
        await self._synchronise_or_give_up(use, client_read_timeout_s)
        await self._merge_older_copies(use.number)
        await self.has_machine_state.wait()  # A sibling may have stopped instead of answering.
        # A client that has got no copy must try again at its next read.
        use.is_loaded = use.is_synchronised or not self._is_client
        self._timed_out_loads.discard(use.number)

    async def _synchronise_or_give_up(self, use: ShardUse, client_read_timeout_s: float | None) -> None:
        """Wait for the copy of any other node. If none arrives, only a client's read raises ``MinorityPartition``."""
        if client_read_timeout_s and not use.is_synchronised:
            # A client has no data of its own to read, so it waits even while no replica is up.
            has_answer = await use.wait_until_synchronised(client_read_timeout_s)
            if not has_answer:
                raise MinorityPartition(
                    f"no replica of this key responded within {client_read_timeout_s:g} s: start a node that stores "
                    "it, or try again"
                )
        if use.is_synchronised or self._shard_map.is_alone(use.number):
            return

        # A write, or an ordinary node's read, continues even if no replica answers.
        await self.wait_for_any_copy(use)
        if not self._is_client:
            # From now on, make do with this node's own copy. A client's is empty, so its next read must wait again.
            use.is_synchronised = True

    async def wait_for_any_copy(self, use: ShardUse) -> None:
        """Wait until another node's copy has been merged, as long as a node is up that may have one."""
        deadline = self._clock() + FIRST_COPY_WAIT_S
        while not use.is_synchronised and not self._shard_map.is_alone(use.number) and self._clock() < deadline:
            # Wait in short steps, because each check of the placement may find that this node is now alone.
            await use.wait_until_synchronised(RECHECK_S)

    async def _merge_older_copies(self, number: int) -> None:
        """Merge the copies of nodes that have had a shard for longer, because the first copy may have been empty.

        For example, A has the data, and B, C and D join and become the shard's replicas. B is synchronised as soon as
        it has C's empty copy, but must not answer a read before it has asked A.
        """
        await self._replicator.merge_earlier_replicas(number, FIRST_COPY_WAIT_S)
        candidates_before = self._shard_map.candidates
        await self._replicator.merge_one_replica(number, FIRST_COPY_WAIT_S)
        # Nodes that start together may meet each other first, and the older nodes only during that wait.
        if self._shard_map.candidates != candidates_before:
            await self._replicator.merge_earlier_replicas(number, FIRST_COPY_WAIT_S)

    async def follow(self, use: ShardUse, need: Need, timeout_s: float) -> None:
        """Ask for the changes that a user needs. If a merged copy has missed some of them, wait until it has them."""
        requested_need = use.add_need(need)
        self.open_copy(use)  # This creates the copy if there is none.
        self._replicator.follow(use)
        if self._replicator.copies[use.number].is_behind and use.is_synchronised:
            # Have the shard loaded again, because during a move the home may not have the missed changes itself.
            use.is_loaded = False
            # Count this wait as a watcher, because the store keeps all needs of a watched shard.
            use.watchers += 1
            try:
                await self._replicator.wait_until_caught_up(use.number, timeout_s)
            finally:
                use.watchers -= 1
        copy = self._replicator.copies[use.number]
        if copy.is_behind or (copy.home_filter is not None and not copy.home):
            use.is_fetched = False  # The copy has left the need out, and no replica has sent it.
        # So far, the need was only requested. From here on, ``use.is_following`` holds, and other users skip the wait.
        use.needs.add(requested_need)

    async def complete_copy(self, number: int, stored: Shard) -> None:
        """Fetch all of a filtered copy before a merge. It would otherwise take long removed items for new ones."""
        copy = self._replicator.copies.get(number)
        if copy is not None and copy.home_filter is not None and not copy.shard.context.includes(stored.context):
            await self.follow(self._replicator.uses[number], WHOLE_SHARD, FIRST_COPY_WAIT_S)

    def forget(self, number: int) -> None:
        """Let the next write to a released shard wait for its copy again."""
        self._timed_out_loads.discard(number)
