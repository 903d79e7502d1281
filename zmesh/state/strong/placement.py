"""Tracks which node runs each Raft replica, and ranks the nodes that could (docs/design/10-shared-state.md).

A replica (``member`` in the code) is a set of files, named after the node in whose directory they were created: its
*owner*. Any node of that home directory can run the replica. That node is its *host*, and lists the replica in its
membership record.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence

from msgspec.structs import replace

from zmesh.base.model import is_store_node
from zmesh.base.records import NodeRecord, StrongPart, VoterPreference
from zmesh.registry.registry import Registry
from zmesh.security.crypto.certificates import is_ephemeral
from zmesh.security.policy.enforcer import AccessControl, machine_of
from zmesh.state.protocol.recovery import is_recovered, supersedes
from zmesh.state.strong.voters import VoterPlan


class ReplicaPlacement:
    """The hosts of all replicas, according to the membership records of the nodes that are up."""

    def __init__(self, records: list[NodeRecord], access: AccessControl) -> None:
        self.records = records
        self.nodes = {record.node_id: record for record in records if not record.client}
        # These nodes report a Raft group that an operator has recovered after a loss of quorum. Reports from nodes that
        # may not hold a replica are ignored.
        self.recovered = [
            record
            for record in self.nodes.values()
            if is_recovered(record.strong_group) and may_hold_store(record, access)
        ]
        self.has_earlier_versions = any(record.replicas is None for record in self.nodes.values())
        # This maps each Raft replica to the node that runs it. After a move, the old host may briefly be listed too.
        self.hosts: dict[str, tuple[str, ...]] = {}
        for record in self.nodes.values():
            for member in _replicas_of(record):
                if _may_list(record, member, access):
                    self.hosts[member] = (*self.hosts.get(member, ()), record.node_id)
        listed = map(self._record_as, self.hosts)
        self._members = [each for each in listed if each.strong is StrongPart.MEMBER and not self._is_superseded(each)]

    def hosts_of(self, member: str) -> tuple[str, ...]:
        """Return the nodes that run a Raft replica. If none does, return the node that the replica is named after."""
        return self.hosts.get(member) or (member,)

    def host_of(self, member: str) -> str:
        return self.hosts_of(member)[-1]

    def members_on(self, node_id: str) -> list[str]:
        """Return the Raft replicas that a node runs.

        The replica that is named after the node is included too, unless it runs elsewhere.
        """
        listed = [member for member, hosts in self.hosts.items() if node_id in hosts]
        return listed if node_id in self.hosts else [*listed, node_id]

    def supports_hosting(self, node_id: str) -> bool:
        return node_id in self.nodes and self.nodes[node_id].replicas is not None

    def member_records(self) -> Sequence[NodeRecord]:
        """Return the membership record of each running replica's host, with the replica's name as its ``node_id``.

        If an operator has recovered the store, replicas of the old Raft group are left out as stale.
        """
        return self._members

    def _is_superseded(self, record: NodeRecord) -> bool:
        """Whether a replica belongs to an old Raft group, which an operator has replaced by recovering the store.

        Older zmesh releases announce no group id, so after any recovery their replicas count as replaced. Restoring a
        backup creates an unrelated group, which a recovery of the original group does not replace.
        """
        group_id = record.strong_group
        return any(not group_id or supersedes(each.strong_group, group_id) for each in self.recovered)

    def _record_as(self, member: str) -> NodeRecord:
        record = self.nodes[self.host_of(member)]
        return record if record.node_id == member else replace(record, node_id=member)

    def has_heir(self, member: str) -> bool:
        """Whether a node is up that will take over the replica ``member``, if nobody runs it."""
        machine = machine_of(member)
        return any(machine_of(name) == machine and may_take_over(record, member) for name, record in self.nodes.items())

    def rank(self, record: NodeRecord, member: str) -> tuple[int, ...]:
        """Rank a node as the host of a replica; lower is better. A replica does not move between equal ranks."""
        is_dedicated = is_store_node(record.node_id)
        return (
            # While an older zmesh release is in the mesh, prefer the node that the replica is named after. Those
            # releases cannot reach the replica on any other node.
            self.has_earlier_versions and record.node_id != member,
            machine_of(record.node_id) != machine_of(member),
            # Avoid a dedicated store process that is reachable only through a relay. The firewall may still allow
            # direct connections to the machine's main node.
            is_dedicated and bool(record.via),
            not is_dedicated,
            record.voter_preference,
        )

    def possible_members(self) -> list[NodeRecord]:
        """Return a membership record for each running replica, and each node that could start its own replica."""
        return [
            *map(self._record_as, self.hosts),
            *(each for name, each in self.nodes.items() if name not in self.hosts),
        ]

    def candidates(
        self, voters: Container[str], members: Container[str], voter_plan: VoterPlan, may_hold: Callable[[str], bool]
    ) -> list[NodeRecord]:
        """Choose one candidate for the Raft group per machine: a second replica on the same disk adds no safety.

        Nodes of earlier versions cannot take over replicas, so all of them are candidates, as are the nodes that an
        operator has added. ``may_hold`` says whether the policy lets a node hold the store.
        """

        def order(record: NodeRecord) -> tuple[bool | int | str, ...]:
            name = record.node_id
            return (
                not may_hold(self.host_of(name)),
                voter_plan.is_removed(name),
                name not in self.hosts,
                name not in voters,
                name not in members,
                name not in self.nodes,
                record.voter_preference,
                record.incarnation,
                name,
            )

        chosen = []
        machines: dict[str, list[NodeRecord]] = {}
        for record in self.possible_members():
            if record.replicas is None or voter_plan.is_added(record.node_id):
                chosen.append(record)
            if record.replicas is not None:
                machines.setdefault(machine_of(self.host_of(record.node_id)), []).append(record)
        for records in machines.values():
            if not any(voter_plan.is_added(record.node_id) for record in records):
                chosen.append(_with_count_of(min(records, key=order), records))
        return chosen


class PlacementCache:
    """Caches the ``ReplicaPlacement``, which every message needs, until a membership record or the policy changes."""

    def __init__(self, registry: Registry, access: AccessControl) -> None:
        self._registry = registry
        self._access = access
        self._placement = ReplicaPlacement([], access)
        access.on_policy.append(self._forget)

    def _forget(self) -> None:
        self._placement = ReplicaPlacement([], self._access)

    @property
    def current(self) -> ReplicaPlacement:
        records = self._registry.records_up()
        if records != self._placement.records:
            self._placement = ReplicaPlacement(records, self._access)
        return self._placement


def may_hold_store(record: NodeRecord, access: AccessControl) -> bool:
    """Whether a node may hold a Raft replica. Only then are its claims about the Raft group and log trusted."""
    return access.may_replicate_state(record.node_id) and not is_ephemeral(record.certificate)


def _replicas_of(record: NodeRecord) -> tuple[str, ...]:
    if record.replicas is not None:
        return record.replicas
    return (record.node_id,) if record.strong is StrongPart.MEMBER else ()


def _may_list(record: NodeRecord, member: str, access: AccessControl) -> bool:
    """Whether to trust a node's claim to run a replica. That node gets the Raft log, and speaks for the replica."""
    if machine_of(record.node_id) == machine_of(member):
        return True
    # The machine names differ, but the claim may still be true. In the home directory that created the mesh, nodes with
    # different machine names share replica files. So accept the claim, unless a policy is enforced or the node's
    # machine is ephemeral.
    return access.enforced is None and not is_ephemeral(record.certificate)


def _with_count_of(record: NodeRecord, machine: Sequence[NodeRecord]) -> NodeRecord:
    """Return ``record`` with the highest voter count that any node of its machine requests."""
    count = max(each.voter_count for each in machine)
    return record if count == record.voter_count else replace(record, voter_count=count)


def may_take_over(record: NodeRecord, member: str) -> bool:
    """Whether the node of ``record`` may run the replica ``member``, which another node of its home directory created.

    Nodes with different machine names can share the home directory that created the mesh. If a program has chosen its
    own node name (``NAMED``), it takes over only replicas with the same machine name.
    """
    if record.replicas is None or record.voter_preference == VoterPreference.NO_VOTE:
        return False
    return machine_of(record.node_id) == machine_of(member) or record.voter_preference != VoterPreference.NAMED
