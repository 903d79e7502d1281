"""Stores the authority's rulings on this machine, and puts them into effect.

A ruling is a signed entry of the mesh's revocation list: a revocation, a reinstatement, a change of roles, or a policy.
``zmesh.registry.protocol.ruling_gossip`` spreads them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeVar

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.records import (
    Alive,
)
from zmesh.errors import KeystoreError, ProtocolViolation
from zmesh.node.control.context import ControlContext
from zmesh.registry.control_events import ControlNotice, PolicyNotice, RolesNotice, StandingNotice
from zmesh.security.crypto.certificates import Verifier
from zmesh.security.protocol.rulings import Ruling, Standing
from zmesh.security.rulings_file import Rulings
from zmesh.security.standing import standings_in

T = TypeVar("T")


class MemberRulings:
    """Implements ``RulingStore``: the authority's rulings for the membership protocol."""

    def __init__(self, rulings: Rulings, verifier: Verifier, own: str, incidents: IncidentLog) -> None:
        self._rulings = rulings
        self._node_id = own
        self._incidents = incidents
        # These methods of ``RulingStore`` are only forwarded. ``data()`` returns all rulings, encoded for sending.
        self.revocation_of = verifier.revocation_of
        self.is_forgotten = rulings.is_forgotten
        self.data = rulings.data
        self.role_changes = rulings.role_changes
        self._is_stored = True

    @property
    def digest(self) -> int:
        return self._rulings.digest

    def merge(self, rulings: Iterable[bytes]) -> tuple[bytes, ...]:
        """Merge and store rulings from other nodes. They take effect even if the disk fails."""
        new_rulings = self._rulings.merge(rulings, self._refused)
        if new_rulings:
            self._store()
        return new_rulings

    def _store(self) -> None:
        try:
            self._rulings.store()
        except KeystoreError as error:
            self._is_stored = False
            reason = (
                f"cannot store revocations, roles and the policy, so this node will lose them when it restarts: {error}"
            )
            self._incidents.begin(IncidentKind.RULINGS_NOT_STORED, source=self._node_id, reason=reason)
        else:
            self._is_stored = True
            self._incidents.end(IncidentKind.RULINGS_NOT_STORED, source=self._node_id)

    def standings(self) -> list[Ruling]:
        return standings_in(self._rulings)

    def policy_notice(self) -> PolicyNotice | None:
        """The newest policy that this machine knows, and its signer."""
        # ``policy.order`` is the authority's instruction to put the policy in force, and not a sort order.
        policy = self._rulings.policy
        if policy is None:
            return None
        if policy.signer is None:
            return PolicyNotice(policy.order)
        return PolicyNotice(policy.order, self._rulings.name_of(policy.signer))

    def refresh(self) -> tuple[bytes, ...]:
        """The rulings that other processes of this machine have stored since the last call.

        If an earlier attempt to store rulings has failed, this method also retries it.
        """
        if self._is_stored:
            return self._report_disk_errors(self._rulings.refresh) or ()
        before = set(self.data())
        # Storing reads the file first, and so picks up the rulings of other processes.
        self._store()
        return tuple(data for data in self.data() if data not in before)

    def note_members(self, members: Iterable[Alive]) -> None:
        """Record that these nodes are members now."""
        certificates = {alive.node_id: alive.certificate for alive in members}
        self._report_disk_errors(lambda: self._rulings.note_members(certificates))

    def _refused(self, violation: ProtocolViolation) -> None:
        reason = f"ignored an invalid record from the CA: {violation}"
        self._incidents.report(IncidentKind(violation.reason), source=self._node_id, reason=reason)

    def _report_disk_errors(self, action: Callable[[], T]) -> T | None:
        try:
            return action()
        except KeystoreError as error:
            reason = f"could not store revocations: {error}"
            self._incidents.report(IncidentKind.RULINGS_NOT_STORED, source=self._node_id, reason=reason)
            return None


def _revoked_names(standings: Iterable[Ruling]) -> set[str]:
    # A ruling has an empty name if the machine's name is unknown.
    return {ruling.name for ruling in standings if ruling.standing is Standing.REVOKED} - {""}


class RulingEnforcer:
    """Puts new rulings into effect: expels revoked nodes, and reports reinstatements, roles and the policy.

    It remembers what it has reported, so each change is reported once.
    """

    def __init__(
        self, context: ControlContext, rulings: MemberRulings, notify: Callable[[ControlNotice], None]
    ) -> None:
        # This list has the peers that are admitted to this node's sockets.
        self._allowed = context.allowed
        self._verifier = context.verifier
        self._incidents = context.incidents
        self._rulings = rulings
        self._notify = notify
        self._standings = rulings.standings()
        # The initial policy and roles count as reported, because the node reads them itself when it starts.
        self._reported_policy = rulings.policy_notice()
        self._reported_roles = rulings.role_changes()
        # The digest of the rulings that are in effect. Other threads read it.
        self.applied_digest = rulings.digest

    def apply(self) -> None:
        """Apply the rulings that have arrived since the last call."""
        earlier = self._standings
        self._standings = self._rulings.standings()
        self._report_reinstated(_revoked_names(earlier), _revoked_names(self._standings))
        self._expel_revoked()
        if self._standings != earlier:
            self._notify(StandingNotice())
        self._report_roles()
        self._report_policy()
        self.applied_digest = self._rulings.digest

    def _report_reinstated(self, before: set[str], revoked: set[str]) -> None:
        """Report reinstated machines. ``settle`` lets a later revocation or reinstatement be reported again."""
        for name in sorted(before - revoked):
            self._incidents.report(IncidentKind.REINSTATED, source=name, reason=f"{name} was reinstated")
            self._incidents.settle(IncidentKind.REVOKED, name)
        for name in revoked - before:
            self._incidents.settle(IncidentKind.REINSTATED, name)

    def _expel_revoked(self) -> None:
        for admitted in self._allowed.all():
            if reason := self._verifier.revocation_of(admitted.certificate):
                self._allowed.expel(admitted.node_id, reason)

    def _report_roles(self) -> None:
        changes = self._rulings.role_changes()
        if changes != self._reported_roles:
            self._reported_roles = changes
            self._notify(RolesNotice(changes))

    def _report_policy(self) -> None:
        """Report a new policy, before any node that has sent it is admitted."""
        notice = self._rulings.policy_notice()
        if notice is not None and (self._reported_policy is None or notice.order != self._reported_policy.order):
            self._reported_policy = notice
            self._notify(notice)
