"""``StateMerger``: joins the weak stores of the machine's stopped nodes into this node's store."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from zmesh.base.incidents import IncidentKind
from zmesh.base.process.threads import in_thread
from zmesh.errors import KeystoreError
from zmesh.messaging.runtime import NodeRuntime
from zmesh.node.revival.machine_home import MachineHome
from zmesh.node.revival.siblings import Attempts, Sibling, Siblings
from zmesh.security.node_identities import NameUse
from zmesh.security.policy.enforcer import machine_of
from zmesh.security.policy.rules import Act

if TYPE_CHECKING:
    from zmesh.state.protocol.anti_entropy.machine import AntiEntropy
    from zmesh.state.weak.store import WeakStore


class StateMerger:
    """Merges the shared state in the files of stopped siblings. Used on the event loop's thread.

    Shards are CRDTs, so a file can be joined at any time, by any number of nodes, and more than once. It stays as it
    is, and its node continues with it at its next start. Each file passes through these steps:

    1. ``merge`` reads it while its name is borrowed, and joins it into this node's copies.
    2. The weak store commits those copies, and anti-entropy passes them to their replicas.
    3. ``mark_if_shared`` then stores a *mark* beside the file, which spares all later nodes the work.

    If this node is killed before step 3, the next one repeats the merge.
    """

    def __init__(self, machine: MachineHome, siblings: Siblings, runtime: NodeRuntime, weak: WeakStore) -> None:
        self._machine = machine
        self._siblings = siblings
        self._own = runtime.node_id
        self._clock = runtime.clock
        self._access = runtime.access
        self._incidents = runtime.incidents
        self._weak = weak
        # Marks that name this node are void if it has started without its file.
        self._has_kept_file = weak.is_stored
        self._merging = asyncio.Lock()
        self._is_finished = False
        # The incarnations of the siblings whose files this node has merged, but not marked yet.
        self.unmarked: dict[str, int] = {}

    # -- which files ---------------------------------------------------------------------------------------------------

    def unmerged(self) -> list[Sibling]:
        """The siblings whose state this node should merge. Some of their names may be in use."""
        return [each for each in self._siblings.absent.values() if self._may_merge(each) and not self._is_merged(each)]

    def due(self) -> list[Sibling]:
        """The unmerged siblings whose files can be read now."""
        free = (each for each in self.unmerged() if each.directory.use is NameUse.FREE)
        return [each for each in free if self._clock() >= each.merges.retry_at]

    def _may_merge(self, sibling: Sibling) -> bool:
        """The replicas accept the writes of another machine name only from a node that may replicate every key."""
        if not sibling.directory.has_state or sibling.is_on_machine:
            return sibling.directory.has_state
        # Otherwise the scan has found it only for its durable messages, and it counts as a machine of its own.
        is_wanted = self._siblings.includes_whole_home or sibling.directory.name in self._siblings.needed_other_names
        return is_wanted and self._access.may_replicate_state(self._own)

    def _is_merged(self, sibling: Sibling) -> bool:
        """Whether this node has a sibling's state, or gets it from the node that the sibling's mark names."""
        directory = sibling.directory
        merged_by = directory.merged_by
        if sibling.merged_incarnation == directory.incarnation:
            return True
        if merged_by is None:
            return False
        if not self._weak.has_disk:
            return True
        if merged_by == self._own:
            return self._has_kept_file
        if merged_by in self._siblings.absent:
            return self._may_merge(self._siblings.absent[merged_by])
        return merged_by in self._siblings.skipped

    def update(self) -> None:
        """After a scan, tell the store which siblings are merged. Other machine names are scanned until they are."""
        siblings = self._siblings
        for name, sibling in siblings.absent.items():
            if sibling.directory.use is NameUse.FREE and self._is_merged(sibling):
                self._weak.merged_nodes.add(name)
            else:
                self._weak.merged_nodes.discard(name)
        self._weak.merged_nodes -= siblings.running
        if all(sibling.is_on_machine for sibling in self.unmerged()):
            siblings.includes_whole_home = False

    # -- merging and marking -------------------------------------------------------------------------------------------

    async def merge(self, protocol: AntiEntropy) -> None:
        """Join all files that are due into the copies of ``protocol``."""
        async with self._merging:
            for sibling in self.due():
                if self._is_finished:
                    return
                try:
                    await self._merge_file(protocol, sibling)
                except Exception as error:  # noqa: BLE001 - damaged files can cause any error, and it is reported
                    sibling.merges.add_error(self._clock(), error)
                    self._siblings.check_soon()
            self.update()

    async def _merge_file(self, protocol: AntiEntropy, sibling: Sibling) -> None:
        name = sibling.directory.name
        stored = await self._siblings.read_state(sibling)
        if stored is None:
            return
        for loss in stored.losses:
            reason = f"on the stopped node {name}: {loss.detail}"
            self._incidents.report(IncidentKind(loss.cause), source=name, reason=reason)
        may_write = None if sibling.is_on_machine else await self._right_to_write(name)
        await self._weak.merge(protocol, name, stored.shards, may_write)
        sibling.merges = Attempts()
        sibling.merged_incarnation = stored.incarnation
        self.unmarked[name] = stored.incarnation

    async def _right_to_write(self, name: str) -> Callable[[str], bool] | None:
        """Return a predicate for the keys that a stopped node may write, or None if it may replicate every key."""
        policy = self._access.enforced
        if policy is None:
            return None
        identity = await in_thread(self._machine.identity_of, machine_of(name))
        actor = self._access.certified_actor(policy, machine_of(name), identity.certificate if identity else b"")
        if policy.keeps_state(actor):
            return None
        return lambda key: policy.find(actor, Act.WRITE, key) is not None

    async def finish(self) -> None:
        """After the weak store's last hand-over, mark the files that a short program has had no time to mark."""
        self._is_finished = True
        if self.unmarked and not self._weak.is_opening:
            await self.mark_if_shared(stall_s=0.0)

    async def mark_if_shared(self, stall_s: float) -> None:
        """Pass this node's copies to their replicas, and mark the merged files unless that stalls for ``stall_s``."""
        merged = dict(self.unmarked)
        is_shared = await self._weak.hand_over_to_all(stall_s)
        if not is_shared:
            return
        for name, incarnation in merged.items():
            # A missing mark only costs another merge.
            with suppress(KeystoreError):
                await in_thread(self._machine.mark_as_merged, name, incarnation)
            if self.unmarked.get(name) == incarnation:
                del self.unmarked[name]
