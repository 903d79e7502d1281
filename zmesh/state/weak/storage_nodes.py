"""Which live nodes may store the weak store's shards.

A node is *eligible* if it is up, is neither a client nor revived, and the access policy lets it store every key. The
*candidates* are the eligible nodes, normally without those on ephemeral machines, such as short-lived containers.

From the candidates, the mesh agrees on an *epoch*: a numbered list of the nodes that do store shards. An epoch with at
least ``MAX_NODES`` nodes is *full*, and leaves out further machines. ``shard_map.py`` applies the epoch.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from operator import attrgetter
from typing import Final

from zmesh.base.model import NodeStatus
from zmesh.base.records import NodeRecord
from zmesh.registry.registry import Registry
from zmesh.security.crypto.certificates import is_ephemeral
from zmesh.security.policy.enforcer import machine_of
from zmesh.state.home_names import HomeNames
from zmesh.state.protocol.placement import (
    MAX_NODES,
    MachineIds,
    PlacementCandidate,
    nodes_with_shards,
    one_per_machine,
)
from zmesh.state.weak.access_check import WeakAccessCheck

# The placement depends only on these fields of a record. Others, such as its subscriptions, may change all the time.
# ``is_in_full_epoch`` must stay last, because ``_member_changed`` slices it off.
_placement_fields: Final = attrgetter("node_id", "incarnation", "zone", "machine", "certificate", "is_in_full_epoch")


class StorageNodes:
    """A cached view of the registry, for placing shards.

    Periodic checks must not scan all members. So an event that might matter only raises ``_change_count``. The next
    query then scans the members once, and raises ``version`` if the eligible nodes really differ.
    """

    def __init__(self, own: str, registry: Registry, access_check: WeakAccessCheck, home_names: HomeNames) -> None:
        self._own = own
        self._registry = registry
        self._access_check = access_check
        self._home_names = home_names
        # ``ShardMap`` sets this when it gets its first epoch.
        self.is_epoch_known = False

        self._change_count = 0
        self._cache_key: Hashable = None
        self._eligible: list[NodeRecord] = []
        self._live_candidates: list[PlacementCandidate] = []
        self._fields_by_node: Mapping[str, tuple[Hashable, ...]] = {}
        self._version = 0
        registry.table.on_change.append(self._member_changed)

    # -- all members ---------------------------------------------------------------------------------------------------

    @property
    def members_version(self) -> int:
        """Grows whenever a member changes."""
        return self._registry.table.version

    def is_up(self, node_id: str) -> bool:
        """Whether the registry lists a node as up. An unresponsive node counts as down."""
        node = self._registry.table.nodes.get(node_id)
        return node is not None and node.liveness is NodeStatus.ACTIVE

    def is_revived(self, node_id: str) -> bool:
        """Whether a node runs, or last ran, only to hand its data over."""
        node = self._registry.table.nodes.get(node_id)
        return node is not None and node.record.is_revived

    def has_reviver(self, node_id: str) -> bool:
        """Whether another node is up that would revive this one, if a shard needed it."""
        table = self._registry.table
        siblings = (name for name in table.nodes_named(machine_of(node_id)) if name != node_id and self.is_up(name))
        return any(table.nodes[name].record.revives_siblings for name in siblings)

    def is_revivable(self, node_id: str) -> bool:
        """Whether a node's program has stopped, and a node of its home can run it."""
        table = self._registry.table
        has_stopped = node_id not in table.nodes or table.is_gone(node_id) or self.is_revived(node_id)
        return has_stopped and (self.has_reviver(node_id) or self._home_names.has_reviver(node_id))

    def has_disk(self, node_id: str) -> bool:
        """Whether a node keeps its copies on a disk, even if it is leaving or revived."""
        member = self._registry.table.nodes.get(node_id)
        return member is not None and not member.record.client and not is_ephemeral(member.record.certificate)

    def is_any_silent(self) -> bool:
        """Whether any node is unresponsive but still a member of the mesh. Clients are ignored."""
        return any(not node.is_client for node in self._registry.nodes(NodeStatus.INACTIVE))

    def machine_ids(self) -> MachineIds:
        return {record.node_id: record.machine for record in self._registry.records_up()}

    def excluded_nodes(self) -> list[str]:
        """Return the live nodes that lack permission to store shards."""
        records = self._registry.records_up()
        return [record.node_id for record in records if not self._access_check.may_replicate(record.node_id)]

    # -- eligible nodes and candidates ---------------------------------------------------------------------------------

    def find_candidates(self) -> list[PlacementCandidate]:
        """Return the live nodes that may store shards, sorted by name. Callers must not modify the list.

        Nodes on ephemeral machines could all vanish at once, so they are used only if no other eligible node is up.
        """
        self._refresh_member_cache()
        return self._live_candidates

    def leaving_candidates(self) -> list[str]:
        """The candidates whose record says that they are leaving."""
        nodes = self._registry.table.nodes
        return [name for name, _ in self.find_candidates() if nodes[name].record.is_leaving]

    def eligible_records(self) -> list[NodeRecord]:
        self._refresh_member_cache()
        return self._eligible

    def has_permanent_node(self) -> bool:
        """Whether any live node on a permanent (not ephemeral) machine is allowed to store shards."""
        return not all(is_ephemeral(record.certificate) for record in self.eligible_records())

    def has_other_machine(self) -> bool:
        """Whether a node on another machine is up, and may store shards."""
        own_machine = machine_of(self._own)
        return any(machine_of(record.node_id) != own_machine for record in self.eligible_records())

    def has_spare_nodes(self) -> bool:
        """Whether some eligible nodes would get no shards, because they share a machine, or because they are many."""
        candidates = self.find_candidates()
        return len(candidates) > MAX_NODES or len(one_per_machine(candidates, self.machine_ids())) < len(candidates)

    # -- placement before there is an epoch ----------------------------------------------------------------------------

    def choose_without_epoch(self, candidates: Sequence[PlacementCandidate]) -> tuple[PlacementCandidate, ...]:
        """Choose the nodes that store shards when no agreed placement applies, normally one candidate per machine."""
        return one_per_machine(candidates, self.machine_ids())

    def first_epoch_nodes(self) -> tuple[PlacementCandidate, ...]:
        """Return the nodes of the first epoch, which leaves all shards where they are."""
        chosen = self.choose_without_epoch(self.find_candidates())
        return nodes_with_shards(chosen) if len(chosen) > MAX_NODES else chosen

    def may_be_unaware_replica(self) -> bool:
        """Whether a large mesh's first epoch may have made this node a replica, although it has heard of no epoch."""
        # Nodes that have just left still count for the size, because the epoch may have been written before.
        members = [node for node in self._registry.table.nodes.values() if not node.record.client]
        return len(members) >= MAX_NODES and any(node == self._own for node, _ in self.first_epoch_nodes())

    # -- the cache -----------------------------------------------------------------------------------------------------

    @property
    def version(self) -> int:
        """Grows whenever the nodes that may store shards change."""
        self._refresh_member_cache()
        return self._version

    def rights_changed(self) -> None:
        """Record that a policy or a role has changed."""
        self._change_count += 1

    def _member_changed(self, node_id: str) -> None:
        """Invalidate the cached members, unless the change of this member cannot affect the map."""
        record = self._registry.table.nodes[node_id].record if self.is_up(node_id) else None
        fields = None if record is None or record.client else _placement_fields(record)
        known = self._fields_by_node.get(node_id)
        is_same = fields == known
        if self.is_epoch_known and fields and known:
            # The last field, ``is_in_full_epoch``, matters only to a node that cannot read the epoch.
            is_same = fields[:-1] == known[:-1]
        # Under an access policy, any change may matter, because a node's rights can depend on its agents.
        if not is_same or not self._access_check.allows_everything:
            self._change_count += 1

    def _refresh_member_cache(self) -> None:
        """Recompute the eligible nodes and the candidates, if they may have changed."""
        # This node's rights also depend on its own agents, whose changes ``_change_count`` may miss.
        inputs = (self._change_count, self._access_check.may_replicate(self._own))
        if inputs == self._cache_key:
            return
        self._cache_key = inputs
        eligible = [record for record in self._registry.records_up() if not (record.client or record.is_revived)]
        if not self._access_check.allows_everything:
            eligible = [record for record in eligible if self._access_check.may_replicate(record.node_id)]
        fields = {record.node_id: _placement_fields(record) for record in eligible}
        if fields == self._fields_by_node:
            return
        self._fields_by_node = fields
        self._version += 1
        self._eligible = sorted(eligible, key=attrgetter("node_id"))
        permanent = [record for record in self._eligible if not is_ephemeral(record.certificate)]
        preferred = permanent or self._eligible
        self._live_candidates = [PlacementCandidate(record.node_id, record.zone) for record in preferred]
