"""``HomeNames``: which nodes may take over from a program of the same home that had another machine name.

On the machine that created the mesh, ``node_id="planner"`` gives a certified name without the machine's prefix. While
"planner" and "reporter" run, the mesh treats them as separate machines. Once one has ended, its vote and its shards
must not be missing for the other (docs/design/25-restarts.md).
"""

from __future__ import annotations

from contextlib import suppress

from zmesh.base.records import AuthorityPart
from zmesh.errors import KeystoreError
from zmesh.registry.member_table import MeshMemberTable
from zmesh.security.policy.enforcer import AccessControl, machine_of
from zmesh.security.policy.rules import have_equal_rights
from zmesh.state.storage import NodeFiles


class HomeNames:
    """The machine names of this node's home. Used on the event loop's thread.

    A node takes over from another name by running that name's Raft replica, or by reviving it for a quorum. Only the
    home directory shows which names belong together, so the nodes of other machines never get a positive answer.

    Callers ask only about nodes that a store misses, so a small file is read when a name is first asked about.
    """

    def __init__(self, files: NodeFiles | None, table: MeshMemberTable, access: AccessControl) -> None:
        """``files`` is None unless this machine has the root CA key."""
        self._files = files
        self._table = table
        self._access = access
        # A machine name that belongs to another home has None.
        self._certificates: dict[str, bytes | None] = {}
        # The keys are pairs of certificates.
        self._equal_rights: dict[tuple[bytes, bytes], bool] = {}
        if files is not None:
            table.on_change.append(self._member_changed)
            access.on_policy.append(self._equal_rights.clear)

    def may_take_over_from(self, node_id: str, name: str) -> bool:
        """Whether the program ``name`` has ended, and the node ``node_id`` is its equal under another machine name."""
        return self._has_ended(name) and self.are_equals(node_id, name)

    def are_equals(self, node_id: str, name: str) -> bool:
        """Whether two nodes have different machine names of this home, with the same rights."""
        machine = machine_of(node_id)
        other = machine_of(name)
        if machine == other:
            return False
        other_certificate = self._certificate_of(other)
        certificate = None if other_certificate is None else self._certificate_of(machine)
        if certificate is None or other_certificate is None:
            return False
        if self._access.revocation_of(certificate) or self._access.revocation_of(other_certificate):
            return False
        policy = self._access.enforced
        if policy is None:
            return True
        if (certificate, other_certificate) not in self._equal_rights:
            actor = self._access.certified_actor(policy, machine, certificate)
            other_actor = self._access.certified_actor(policy, other, other_certificate)
            self._equal_rights[certificate, other_certificate] = have_equal_rights(policy, actor, other_actor)
        return self._equal_rights[certificate, other_certificate]

    def has_reviver(self, name: str) -> bool:
        """Whether a node with another machine name is up that would revive the node ``name`` for a quorum."""
        if not self._has_ended(name) or self._certificate_of(machine_of(name)) is None:
            return False
        local = (record for record in self._table.records_up() if record.authority is AuthorityPart.FOUNDING)
        return any(record.revives_siblings and self.are_equals(record.node_id, name) for record in local)

    def _has_ended(self, name: str) -> bool:
        """Whether a node's program is over. One that the mesh has seen crash counts as a failed machine instead."""
        if self._files is None:
            return False
        node = self._table.nodes.get(name)
        if node is None or node.has_left or node.record.is_revived:
            return True
        if self._table.is_present(name) or self._certificate_of(machine_of(name)) is None:
            return False
        # A machine that has missed the node's departure reports it as dead.
        with suppress(KeystoreError):
            return self._files.has_released_name(name)
        return False

    def _certificate_of(self, machine: str) -> bytes | None:
        if self._files is not None and machine not in self._certificates:
            # The node that owns a damaged file reports it. The next question reads the file again.
            with suppress(KeystoreError):
                identity = self._files.identity_of(machine)
                self._certificates[machine] = None if identity is None else identity.certificate
        return self._certificates.get(machine)

    def _member_changed(self, node_id: str) -> None:
        """Forget the certificate, which a starting node may have created or renewed."""
        self._certificates.pop(machine_of(node_id), None)
