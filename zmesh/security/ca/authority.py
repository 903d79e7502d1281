"""The certificate authority (CA), which issues invitations and certificates (docs/spec/04-trust.md).

The ``Authority`` creates an invitation, and certifies the machine that redeems it (``enrolment.py`` has the messages).
``AuthorityStore`` records the names and invitations on disk, in the *ledger*, so that neither can be used twice.

A machine is identified by a hash of its public keys, which the code calls ``holder``. An invitation's *label* is the
short, public form of its id.

The machine that created the mesh has the root CA key. It can make another machine a CA with a *delegation*, a
certificate with the role ``authority``. The public names ``share`` and ``give_share`` refer to a delegation. Each CA
has its own ledger. It also writes its changes to the *inventory* (``inventory_file.py``), a list of machines and
invitations that has no secrets, and that machines exchange.
"""

from __future__ import annotations

import hmac
import logging
import os
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from itertools import chain, count, islice
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace
from nacl.signing import SigningKey

from zmesh.errors import InvitationError, KeystoreError, UsageError
from zmesh.security.auditing.log import AuditEntry, AuditEvent, acting_user, note_at_once
from zmesh.security.ca.enrolment import (
    INVITATION_ID_BYTES,
    MAX_ADDRESSES,
    MAX_JOIN_STRING,
    SECRET_BYTES,
    EnrolAnswer,
    EnrolRequest,
    Invitation,
    make_join_string,
    proof_for,
    seal_answer,
)
from zmesh.security.ca.former_names import EPHEMERAL_LIFE_MS, FormerNames
from zmesh.security.crypto.certificates import (
    VerifiedCertificate,
    decode_chain,
    encode_chain,
    is_ephemeral,
    show_time,
    sign,
)
from zmesh.security.crypto.keys import (
    AuthorityFile,
    FileLock,
    HoldsSecrets,
    MeshFile,
    StoredRecord,
    curve_public_of,
    holder_of,
    key_names,
    load,
    mesh_id_of,
    save,
    show_fingerprint,
    z85_decode,
)
from zmesh.security.crypto.tls_certificates import WebAuthority
from zmesh.security.inventory_file import (
    LOCK_TIMEOUT_S,
    REMEMBER_MS,
    InventoryFile,
    InventoryRecords,
    InvitationEntry,
    MachineEntry,
    combined,
    label_of,
)
from zmesh.security.protocol.amendments import without_ephemeral_mark
from zmesh.security.protocol.chains import (
    AUTHORITY,
    AUTHORITY_ROLE,
    EPHEMERAL_MARK,
    KEY_BYTES,
    MAX_ROLE_LENGTH,
    MAX_ROLES,
    NAME_PATTERN,
    Certificate,
    show_span,
)
from zmesh.security.protocol.rulings import KeyNames

logger = logging.getLogger("zmesh")


# -- the ledger --------------------------------------------------------------------------------------------------------

DAY_MS = 86_400_000


class IssuedCertificate(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    """The keys for which a name was last certified. The name belongs to them."""

    serial: int
    """The certificate's number."""
    holder: bytes
    """A hash of both public keys of the certificate's holder."""
    not_after_ms: int
    """When the certificate expires, in milliseconds since the epoch."""


# This entry marks a freed name, which goes to the next machine that asks for it.
FREED: Final = IssuedCertificate(serial=0, holder=b"", not_after_ms=0)


class IssuedInvitation(HoldsSecrets, msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """An invitation in the ledger. It admits one machine while ``used_by`` is empty, and then ``further`` more."""

    secret: bytes
    expires_ms: int
    # This holds the key hash of the machine that redeemed the invitation last.
    used_by: bytes = b""
    # Each admitted machine gets these roles. They include ``EPHEMERAL_MARK`` if the machines are ephemeral.
    roles: tuple[str, ...] = ()
    further: int = 0

    def count_use(self, holder: bytes) -> None:
        """Admit a machine. The last machine may ask again without being counted twice.

        For an invitation for three machines, ``(used_by, further)`` goes from (b"", 2) to (A, 2), (B, 1) and (C, 0).
        """
        if self.used_by not in (b"", holder):
            self.further -= 1
        self.used_by = holder

    def entry(self, invitation_id: bytes) -> InvitationEntry:
        """The invitation without its secret."""
        left = self.further if self.used_by else self.further + 1
        return InvitationEntry(label_of(invitation_id), self.expires_ms, self.roles, left, bool(self.used_by))


class AuthorityRecords(StoredRecord, dict=True):
    """``HOME/MESH/authority/ledger.msgpack``: the certificates and invitations that the authority has issued."""

    file_kind = "ledger"

    next_serial: int = 1
    # Certificates are indexed by the machine's name, and invitations by their id.
    certificates: dict[str, IssuedCertificate] = msgspec.field(default_factory=dict)
    invitations: dict[bytes, IssuedInvitation] = msgspec.field(default_factory=dict)
    # The id of the Raft store's group is empty until its founder is chosen.
    strong_group: bytes = b""
    strong_founder: str = ""

    # The next two are mutable notes of one transaction. They are cached properties, because a field would be saved.

    @cached_property
    def new_fingerprints(self) -> dict[str, bytes]:
        """The fingerprints of the keys that were certified since the file was read, by name. They are not stored."""
        return {}

    @cached_property
    def inventory_changes(self) -> list[InventoryRecords]:
        """The changes since the file was read, which are stored in the inventory.

        The format of the ledger has no fields for them.
        """
        return []

    def entries(self) -> InventoryRecords:
        """The names and the invitations, as entries of the inventory."""
        labels_by_holder: dict[bytes, tuple[str, ...]] = {}
        for invitation_id, invitation in self.invitations.items():
            labels_by_holder[invitation.used_by] = (
                *labels_by_holder.get(invitation.used_by, ()),
                label_of(invitation_id),
            )
        machines = [
            MachineEntry(
                name,
                issued.holder,
                not_after_ms=issued.not_after_ms,
                invitations=labels_by_holder.get(issued.holder, ()),
            )
            for name, issued in self.certified().items()
        ]
        return InventoryRecords(
            tuple(machines),
            tuple(invitation.entry(invitation_id) for invitation_id, invitation in self.invitations.items()),
        )

    def may_have(self, name: str, holder: bytes) -> bool:
        """Whether the name is free, or belongs to ``holder``."""
        return self.certificates.get(name, FREED).holder in (b"", holder)

    def certified(self) -> dict[str, IssuedCertificate]:
        """The keys for which each name was last certified."""
        return {name: issued for name, issued in self.certificates.items() if issued != FREED}

    def record(self, name: str, keys: KeyNames, not_after_ms: int) -> int:
        """Record a new certificate. Returns its serial."""
        serial = self.next_serial
        self.next_serial = self.next_serial + 1
        self.certificates[name] = IssuedCertificate(serial, keys.holder, not_after_ms)
        self.new_fingerprints[name] = keys.fingerprint
        return serial

    def forget_invitations(self, now_ms: int) -> None:
        """Drop invitations that expired long ago, so that the file stays small.

        Names are kept even if their certificates have expired. If the clock were set years ahead by mistake, all
        certificates would seem expired, and every name would be freed.
        """
        self.invitations = {
            invitation_id: invitation
            for invitation_id, invitation in self.invitations.items()
            if invitation.expires_ms + REMEMBER_MS > now_ms
        }


class AuthorityStore:
    """The file with the authority's records. Blocks on the disk; several threads and processes may use it.

    `zmesh invite` changes it in one process while the node redeems invitations in another. So every change is a
    transaction under a file lock: read, change, write, and only then answer.

    A transaction writes three files, in this order. Only a failure of the first one fails the transaction.

    1. The ledger gets the changed ``AuthorityRecords``.
    2. The inventory gets what the caller has appended to their ``inventory_changes``.
    3. The audit log gets the differences from a snapshot that was taken at the start.
    """

    def __init__(self, directory: Path, lock_timeout_s: float = LOCK_TIMEOUT_S) -> None:
        self._path = directory / "ledger.msgpack"
        self._lock_path = directory / "ledger.lock"
        self._lock_timeout_s = lock_timeout_s
        self.inventory = InventoryFile(directory.parent)
        # This file remembers the names of forgotten ephemeral machines, whose certificates may still be valid.
        self.former_names = FormerNames(directory)

    def read(self) -> AuthorityRecords:
        """The records as they are now. Raises ``KeystoreError``."""
        return load(self._path, AuthorityRecords) or AuthorityRecords()

    @contextmanager
    def transaction(self, now_ms: int) -> Iterator[AuthorityRecords]:
        """The records, to read and change. They are saved at the end of the block, unless it raises an error.

        Raises ``KeystoreError``.
        """
        lock = FileLock(self._lock_path)
        lock.acquire(self._lock_timeout_s)
        try:
            records = self.read()
            records.forget_invitations(now_ms)
            before = _LedgerSnapshot.of(records)
            # Take the entries now, because the transaction may overwrite a freed name or an invitation's ``used_by``.
            entries = records.entries()
            yield records
            save(self._path, records)
            if records.inventory_changes:
                self._add_to_inventory(combined((entries, *records.inventory_changes), now_ms), now_ms)
            # Append the changes to the audit log in the mesh's directory.
            note_at_once(self._path.parent.parent, before.audit_entries(records, now_ms))
        finally:
            lock.release()

    def _add_to_inventory(self, changes: InventoryRecords, now_ms: int) -> None:
        try:
            self.inventory.add(changes, now_ms)
        except KeystoreError as error:
            # It is safe to continue, because ``revoke`` withdraws every invitation whose machines are unknown.
            logger.error("could not record a certificate or an invitation in the machine inventory: %s", error)

    def forget(self, machines: Collection[MachineEntry], now_ms: int) -> None:
        """Free the names of forgotten machines. Raises ``KeystoreError``."""
        with self.transaction(now_ms) as records:
            if names := [machine.name for machine in machines if is_ephemeral(machine.certificate)]:
                self.former_names.add(names, now_ms)
            for machine in machines:
                if records.certificates.get(machine.name, FREED).holder == machine.holder:
                    del records.certificates[machine.name]

    def stamp(self) -> tuple[int, int]:
        """A value that changes with the records."""
        with suppress(OSError):
            status = self._path.stat()
            return status.st_ino, status.st_mtime_ns
        return 0, 0


class _LedgerSnapshot(Struct, frozen=True):
    """A snapshot of the authority's records before a transaction, used to find its changes for the audit log."""

    names: frozenset[str]
    # This maps each invitation's id to the key hash of the machine that redeemed it last.
    used_by: dict[bytes, bytes]

    @classmethod
    def of(cls, records: AuthorityRecords) -> _LedgerSnapshot:
        used_by = {invitation_id: invitation.used_by for invitation_id, invitation in records.invitations.items()}
        return cls(frozenset(records.certified()), used_by)

    def audit_entries(self, records: AuthorityRecords, now_ms: int) -> Iterator[AuditEntry]:
        """Yield the audit entries for all changes since this snapshot."""
        # This maps the key hash of each newly admitted machine to the invitation that it used.
        admitted_by = {}
        for invitation_id, invitation in records.invitations.items():
            label = f"invitation {label_of(invitation_id)}"
            if invitation_id not in self.used_by:
                detail = _describe_invitation(invitation)
                freed = ", ".join(sorted(self.names - records.certified().keys()))
                if freed:
                    detail += f"; a new machine may take the name {freed}"
                yield _audit_entry(AuditEvent.INVITATION_MADE, now_ms, acting_user(), label, detail=detail)
            elif invitation.used_by != self.used_by[invitation_id]:
                admitted_by[invitation.used_by] = label
        for name, fingerprint in records.new_fingerprints.items():
            issued = records.certificates[name]
            key = show_fingerprint(fingerprint)
            label = admitted_by.get(issued.holder, "")
            if label:
                yield _audit_entry(AuditEvent.INVITATION_USED, now_ms, name, label, key=key, rule=label)
            detail = f"serial {issued.serial}"
            yield _audit_entry(AuditEvent.CERTIFICATE_ISSUED, now_ms, name, "", key=key, rule=label, detail=detail)


def _describe_invitation(invitation: IssuedInvitation) -> str:
    """Describe an unused invitation for the audit log, as in "for 3 machines with the role guest, until ..."."""
    text = f"for {invitation.further + 1} machines" if invitation.further else "for one machine"
    roles = without_ephemeral_mark(invitation.roles)
    if roles:
        text += f" with the role {' and '.join(roles)}"
    if EPHEMERAL_MARK in invitation.roles:
        text += ", ephemeral"
    return f"{text}, until {show_time(invitation.expires_ms)}"


def _audit_entry(
    event: AuditEvent, now_ms: int, who: str, target: str, *, key: str = "", rule: str = "", detail: str = ""
) -> AuditEntry:
    return AuditEntry(
        at_ms=now_ms, event=event, who=who, key=key, target=target, outcome="allowed", rule=rule, detail=detail
    )


# -- the authority -----------------------------------------------------------------------------------------------------

NODE_LIFE_MS = 365 * DAY_MS
# A delegation's lifetime determines how long the mesh works without the root CA key.
DELEGATION_LIFE_MS = 5 * NODE_LIFE_MS
# The ledger holds at most this many invitations at once.
MAX_INVITATIONS = 1000
# An invitation's lifetime is limited, because anyone who finds it can join.
MAX_VALID_MS = 30 * DAY_MS
# One invitation admits at most this many machines.
MAX_MACHINES = 1000
# Ephemeral machines have higher limits, because an autoscaler uses the same join string for all that it ever starts.
MAX_EPHEMERAL_VALID_MS = 365 * DAY_MS
MAX_EPHEMERAL_MACHINES = 1_000_000
MAX_NAMES_TRIED = 1000
GROUP_ID_BYTES = 16
MAX_NAME_LENGTH = 63
# The CA's refusals end with this advice.
_CREATE_INVITATION = "create a new one with `zmesh invite`"


class NameTaken(KeystoreError):
    """The name belongs to another machine."""


class NameRules:
    """What the node that enrols a machine knows about names, beyond the ledger. This base class knows nothing."""

    def is_vacant(self, name: str, holder: bytes) -> bool:
        """Whether the machine that has this name in the ledger, with these keys, has lost its claim to it."""
        return False

    def named_by_policy(self) -> frozenset[str]:
        """The names of machines that the policy mentions. No ephemeral machine gets one of them."""
        return frozenset()

    def assign(self, name: str, holder: bytes, now_ms: int) -> None:
        """Prepare to certify the name for these keys. An override may raise ``KeystoreError`` to prevent that."""


class Delegation(HoldsSecrets, Struct, frozen=True):
    """A node's delegation: its signing key, and the root CA key's certificate for it."""

    name: str
    signing_seed: bytes
    certificate: bytes


class Authority(HoldsSecrets):
    """Issues certificates and invitations. Each invitation is for a number of machines.

    A CA has the root CA key or a delegation. With a delegation, the certificate that grants it accompanies everything
    that the authority signs. A name belongs to the keys for which it was first certified, so no invitation can take a
    member's name. Every call blocks on the disk for some milliseconds, and raises ``KeystoreError`` if the disk fails.
    Several threads and processes may use an authority.
    """

    def __init__(self, directory: Path, mesh: MeshFile, key: AuthorityFile | Delegation) -> None:
        self._mesh = mesh
        self._signing_seed = key.signing_seed
        self._store = AuthorityStore(directory)
        self.share = key if isinstance(key, Delegation) else None
        """This CA's delegation, or None if it has the root CA key."""
        self.public = mesh.authority_public
        """The root CA's public Ed25519 key (32 bytes)."""
        self.mesh_id = mesh_id_of(self.public)
        """The id of the mesh: a hash of the root CA's public key, as 32 hexadecimal digits."""

    def __repr__(self) -> str:
        return f"Authority(mesh={self._mesh.name!r}, mesh_id={self.mesh_id!r})"

    # -- admitting machines --------------------------------------------------------------------------------------------

    def create_invitation(
        self,
        now_ms: int,
        valid_ms: int,
        addresses: Sequence[str],
        *,
        free_name: str | None = None,
        roles: Sequence[str] = (),
        machines: int = 1,
        ephemeral: bool = False,
    ) -> str:
        """Create a join string, with which ``machines`` new machines can join within ``valid_ms``. Keep it secret.

        ``addresses`` ("tcp://HOST:PORT", at most 16, best first) are those of this machine's nodes. ``free_name`` is
        the name of a machine that has lost its keys: the next one that joins may have it. The new machines get
        ``roles``; a policy says what each role may do. ``ephemeral`` machines never vote, and are forgotten after they
        have gone. Raises ``UsageError``.
        """
        _check_validity_and_addresses(valid_ms, MAX_EPHEMERAL_VALID_MS if ephemeral else MAX_VALID_MS, addresses)
        check_roles(roles)
        stored_roles = with_ephemeral_mark(roles) if ephemeral else tuple(roles)
        max_machines = MAX_EPHEMERAL_MACHINES if ephemeral else MAX_MACHINES
        if not 1 <= machines <= max_machines:
            raise UsageError(f"an invitation can admit 1 to {max_machines} machines, not {machines}")
        invitation = Invitation(
            addresses=tuple(addresses),
            gate_public=curve_public_of(self._mesh.gate_secret),
            authority_public=self.public,
            mesh=self._mesh.name,
            mesh_id=self.mesh_id,
            invitation_id=os.urandom(INVITATION_ID_BYTES),
            secret=os.urandom(SECRET_BYTES),
            expires_ms=now_ms + valid_ms,
        )
        join_string = make_join_string(invitation)
        if len(join_string) > MAX_JOIN_STRING:
            raise UsageError("the addresses do not fit in one invitation: give fewer")
        with self._store.transaction(now_ms) as records:
            if len(records.invitations) >= MAX_INVITATIONS:
                raise UsageError(
                    f"there are already {MAX_INVITATIONS} invitations, which is the limit: wait until some expire"
                )
            if free_name is not None:
                self._free_name(records, free_name)
            issued = records.invitations[invitation.invitation_id] = IssuedInvitation(
                invitation.secret, invitation.expires_ms, roles=stored_roles, further=machines - 1
            )
            entry = replace(issued.entry(invitation.invitation_id), machines=machines, made_ms=now_ms)
            records.inventory_changes.append(InventoryRecords(invitations=(entry,)))
        return join_string

    def _free_name(self, records: AuthorityRecords, name: str) -> None:
        """Let the next machine that asks for this name have it. Raises ``UsageError`` for an unknown name."""
        # A delegated CA does not know all names.
        if name not in records.certificates and self.share is None:
            known = ", ".join(sorted(records.certified())) or "none"
            raise UsageError(f"no machine in the mesh is named {name!r} (known names: {known})")
        records.certificates[name] = FREED

    def enrol(
        self,
        request: EnrolRequest,
        now_ms: int,
        is_taken: Callable[[str, bytes], bool] = lambda name, holder: False,
        is_withdrawn: Callable[[str], bool] = lambda label: False,
        *,
        needs_name: bool = False,
        names: NameRules | None = None,
        has_policy: Callable[[], bool] = lambda: True,
    ) -> EnrolAnswer:
        """Redeem an invitation, and return the answer for the joining machine. Raises ``InvitationError``.

        The invitation is marked as used on the disk before this returns. Only the same machine may ask again, in case
        the answer was lost. The caller must check that the connection was authenticated with ``request.curve_public``.
        ``is_taken(name, holder)`` returns whether the name was certified elsewhere, for other keys, and
        ``is_withdrawn(label)`` whether rulings forbid the invitation. Unless ``has_policy()``, an invitation with a
        role admits no new machine.

        If another machine has the requested name, the new one gets a numbered form of it. With ``needs_name`` it is
        refused with ``NameTaken`` instead, unless it is ephemeral, and the invitation stays unused.
        """
        holder = _check_request(request)
        name_rules = names or NameRules()
        with self._store.transaction(now_ms) as records:
            invitation = self._redeem(records, request, holder, is_withdrawn, has_policy, now_ms)
            if EPHEMERAL_MARK in invitation.roles:
                reserved = name_rules.named_by_policy()
                name = _find_free_name(records, request.name, holder, is_taken, name_rules, reserved)
            else:
                name = _find_free_name(records, request.name, holder, is_taken, name_rules, reserved=frozenset())
                if needs_name and name != request.name:
                    # An error abandons the transaction, so the use of the invitation is not saved.
                    raise NameTaken(
                        f"another machine in the mesh is named {request.name!r}: choose another name with --name, or "
                        f"omit that option. If that machine is gone, run `zmesh forget {request.name}` on a CA "
                        "machine. The join string is still valid"
                    )
            name_rules.assign(name, holder, now_ms)

            certificate = self._certify(
                records,
                name,
                request.curve_public,
                request.signing_public,
                now_ms,
                roles=invitation.roles,
                is_joining=True,
            )
            machine = MachineEntry(name, holder, invitations=(label_of(request.invitation_id),))
            records.inventory_changes.append(InventoryRecords((machine,), (invitation.entry(request.invitation_id),)))
            return seal_answer(certificate, self._mesh.gate_secret, request.curve_public)

    def _redeem(
        self,
        records: AuthorityRecords,
        request: EnrolRequest,
        holder: bytes,
        is_withdrawn: Callable[[str], bool],
        has_policy: Callable[[], bool],
        now_ms: int,
    ) -> IssuedInvitation:
        """Check the request's invitation, and count one use of it in ``records``. Raises ``InvitationError``."""
        invitation = records.invitations.get(request.invitation_id)
        if invitation is None:
            raise InvitationError(f"the invitation is unknown to this CA, or expired long ago: {_CREATE_INVITATION}")
        check_proof(request, invitation)
        label = label_of(request.invitation_id)
        if is_withdrawn(label):
            raise InvitationError(f"the invitation was withdrawn: {_CREATE_INVITATION}")
        is_new_machine = not self._has_redeemed(records, label, request.name, holder)
        if is_new_machine:
            check_unused(invitation, holder)
            invitation.count_use(holder)
        check_unexpired(invitation, now_ms)
        roles = without_ephemeral_mark(invitation.roles)
        # The policy may have been removed since the invitation was created. The error also undoes the use.
        if is_new_machine and roles and not has_policy():
            raise InvitationError(
                f"the invitation gives the role {roles[0]!r}, but the mesh has no access policy that restricts it: run "
                "`zmesh policy apply FILE` on a CA machine, and try again. The join string is still valid"
            )
        return invitation

    def _has_redeemed(self, records: AuthorityRecords, label: str, wanted: str, holder: bytes) -> bool:
        """Whether these keys got the wanted name, or a numbered form of it, with this invitation, and still have it.

        The ledger records only an invitation's last machine, so the inventory is consulted. If the inventory cannot be
        read, an earlier machine that asks again is counted as a new use.
        """
        held = {name for name, issued in records.certificates.items() if issued.holder == holder}
        if not held or held.isdisjoint(numbered(wanted)):
            return False
        try:
            machines = self.inventory_records().machines
        except KeystoreError:
            return False
        return any(machine.holder == holder and label in machine.invitations for machine in machines)

    def end_invitation(self, label: str, now_ms: int) -> None:
        """Let an invitation of this machine expire now, so that it stays void if its withdrawal is evicted."""
        with self._store.transaction(now_ms) as records:
            for invitation_id, invitation in records.invitations.items():
                if label_of(invitation_id) == label:
                    invitation.expires_ms = min(invitation.expires_ms, now_ms - 1)

    # -- signing -------------------------------------------------------------------------------------------------------

    def issue(self, name: str, curve_public: bytes, signing_public: bytes, now_ms: int) -> bytes:
        """Issue a certificate that is valid for a year. Returns its encoded chain. ``curve_public`` is Z85.

        Raises ``NameTaken`` (a ``KeystoreError``) if the name belongs to other keys, and ``KeystoreError`` for a name
        with a slash, which only a node may certify.
        """
        _check_name(name)
        with self._store.transaction(now_ms) as records:
            if not records.may_have(name, holder_of(curve_public, signing_public)):
                raise NameTaken(f"the name {name!r} belongs to another machine of the mesh: choose another with --name")
            return self._certify(records, name, curve_public, signing_public, now_ms, is_joining=True)

    def renew(
        self,
        verified: VerifiedCertificate,
        now_ms: int,
        *,
        is_revoked: Callable[[bytes], bool],
        roles: Sequence[str] | None = None,
    ) -> bytes:
        """Issue a new chain for a member that has proved that it has the keys of this valid certificate.

        ``roles`` replace those of the certificate. If two CAs have certified the same name, it may belong to other keys
        here. This method then raises ``NameTaken``, unless ``is_revoked(holder)`` is true for those keys.
        """
        name = verified.name
        holder = holder_of(verified.curve_public, verified.signing_public)
        new_roles = _roles_after_renewal(verified, verified.roles if roles is None else roles)
        with self._store.transaction(now_ms) as records:
            if not records.may_have(name, holder) and not is_revoked(records.certificates[name].holder):
                raise NameTaken(f"the name {name!r} belongs to another machine of the mesh")
            return self._certify(
                records, name, verified.curve_public, verified.signing_public, now_ms, NODE_LIFE_MS, new_roles
            )

    def give_share(
        self, name: str, curve_public: bytes, signing_public: bytes, now_ms: int, roles: Sequence[str] = ()
    ) -> bytes:
        """Issue a certificate that makes a node a delegated CA, for five years. Needs the root CA key.

        ``roles`` are the node's present roles, which it keeps.
        """
        kept = [role for role in roles if role != AUTHORITY_ROLE]
        if len(kept) == MAX_ROLES:
            raise UsageError(
                f"{name} already has the maximum of {MAX_ROLES} roles, so {AUTHORITY_ROLE!r} cannot be added"
            )
        with self._store.transaction(now_ms) as records:
            if not records.may_have(name, holder_of(curve_public, signing_public)):
                raise NameTaken(f"the name {name!r} belongs to another machine of the mesh")
            given = (AUTHORITY_ROLE, *kept)
            return self._certify(records, name, curve_public, signing_public, now_ms, DELEGATION_LIFE_MS, given)

    def _certify(
        self,
        records: AuthorityRecords,
        name: str,
        curve_public: bytes,
        signing_public: bytes,
        now_ms: int,
        life_ms: int = NODE_LIFE_MS,
        roles: tuple[str, ...] = (),
        *,
        is_joining: bool = False,
    ) -> bytes:
        """Sign and record a certificate, and return its chain. It never outlasts this CA's own delegation."""
        issuer_chain = decode_chain(self.share.certificate) if self.share is not None else []
        not_before_ms = now_ms
        not_after_ms = now_ms + (EPHEMERAL_LIFE_MS if EPHEMERAL_MARK in roles else life_ms)
        if issuer_chain:
            delegation = issuer_chain[0].certificate
            not_before_ms = max(now_ms, delegation.not_before_ms)
            not_after_ms = min(not_after_ms, delegation.not_after_ms)
        keys = key_names(curve_public, signing_public)
        # A machine that only renews its certificate here was admitted earlier, perhaps by another CA.
        is_admission = is_joining and records.certificates.get(name, FREED).holder != keys.holder
        admitted_ms = now_ms if is_admission else 0
        serial = records.record(name, keys, not_after_ms)
        certificate = Certificate(
            mesh_id=self.mesh_id,
            name=name,
            serial=serial,
            curve_key=z85_decode(curve_public),
            signing_key=signing_public,
            issuer=self.share.name if self.share is not None else AUTHORITY,
            not_before_ms=not_before_ms,
            not_after_ms=not_after_ms,
            roles=roles,
        )
        signed = encode_chain([sign(certificate, self._signing_seed), *issuer_chain])
        entry = MachineEntry(name, keys.holder, not_before_ms, not_after_ms, signed, admitted_ms)
        records.inventory_changes.append(InventoryRecords((entry,)))
        return signed

    def sign_ruling(self, signed_part: bytes) -> tuple[bytes, bytes]:
        """Sign a ruling. Returns the signature, and the certificate that goes with it."""
        signature = SigningKey(self._signing_seed).sign(signed_part).signature
        return signature, self.share.certificate if self.share is not None else b""

    def web_authority(self) -> WebAuthority:
        """The authority that certifies gateways for browsers. Raises ``KeystoreError`` without the root CA key."""
        if self.share is not None:
            raise KeystoreError(
                f"only the machine that created the mesh {self._mesh.name!r} can issue browser certificates: run "
                "'zmesh certificate' there"
            )
        return WebAuthority(self._signing_seed, self._mesh.name, self.mesh_id)

    # -- the records ---------------------------------------------------------------------------------------------------

    def names(self) -> set[str]:
        """The names that this machine has certified, for itself and others."""
        return set(self.certified())

    def certified(self) -> dict[str, IssuedCertificate]:
        """The keys for which this machine has last certified each name."""
        return self._store.read().certified()

    def stamp(self) -> tuple[int, int]:
        """A value that changes whenever this machine issues a certificate or an invitation."""
        return self._store.stamp()

    def inventory_records(self) -> InventoryRecords:
        """The entries that this machine has stored in its inventory."""
        return self._store.inventory.read()

    def was_ephemeral(self, name: str, holder: bytes = b"") -> bool:
        """Whether an ephemeral machine with other keys than these may still have a valid certificate for the name."""
        listed = (
            machine
            for machine in self.inventory_records().machines
            if machine.name == name and machine.holder != holder
        )
        is_in_inventory = any(is_ephemeral(machine.certificate) for machine in listed)
        return is_in_inventory or self._store.former_names.may_contain(name)

    def strong_founder(self, node_id: str, now_ms: int) -> tuple[bytes, str]:
        """The id of the Raft group of the mesh's Raft store, and the node of this machine that founds it.

        The first node that asks becomes the founder, so that two nodes cannot found two groups.
        """
        with self._store.transaction(now_ms) as records:
            if not records.strong_founder:
                records.strong_group = os.urandom(GROUP_ID_BYTES)
                records.strong_founder = node_id
            return records.strong_group, records.strong_founder


def numbered(name: str, first: int = 2) -> Iterator[str]:
    """Yield ``name``, ``name-2``, ``name-3`` and so on, up to ``MAX_NAMES_TRIED`` names of legal length."""
    suffixes = chain([""], (f"-{number}" for number in count(first)))
    for suffix in islice(suffixes, MAX_NAMES_TRIED):
        yield name[: MAX_NAME_LENGTH - len(suffix)] + suffix


def _check_name(name: str) -> None:
    if not NAME_PATTERN.fullmatch(name) or "/" in name:
        raise KeystoreError(f"invalid machine name {name!r}: use only letters, digits, '.', '_' and '-'")


def _check_validity_and_addresses(valid_ms: int, max_valid_ms: int, addresses: Sequence[str]) -> None:
    if not 0 < valid_ms <= max_valid_ms:
        raise UsageError(f"an invitation's lifetime must be positive, and at most {max_valid_ms // DAY_MS} days")
    if not 1 <= len(addresses) <= MAX_ADDRESSES:
        raise UsageError(
            f"an invitation needs 1 to {MAX_ADDRESSES} addresses at which this machine can be reached, "
            f"not {len(addresses)}: start zmesh-node first"
        )


def check_roles(roles: Sequence[str]) -> None:
    if isinstance(roles, str):
        raise UsageError(f"roles must be a list of names, such as ['guest'], not {roles!r:.80}")
    if len(roles) > MAX_ROLES or len(set(roles)) < len(roles):
        raise UsageError(f"a machine can have at most {MAX_ROLES} roles, without duplicates")
    for role in roles:
        if role == AUTHORITY_ROLE:
            raise UsageError(
                f"the role {role!r} cannot be set by an invitation: grant it with 'zmesh authority' after the machine "
                "has joined"
            )
        if not NAME_PATTERN.fullmatch(role) or len(role) > MAX_ROLE_LENGTH:
            raise UsageError(f"invalid role name {role!r}: use only letters, digits, '.', '_' and '-', as in 'guest'")


def with_ephemeral_mark(roles: Sequence[str]) -> tuple[str, ...]:
    """The roles for the certificate of an ephemeral machine. Raises ``UsageError``."""
    if len(roles) >= MAX_ROLES:
        raise UsageError(f"an ephemeral machine can have at most {MAX_ROLES - 1} roles")
    return (*roles, EPHEMERAL_MARK)


def _roles_after_renewal(old: VerifiedCertificate, wanted: Sequence[str]) -> tuple[str, ...]:
    """A renewal never grants the authority, and never changes whether a machine is ephemeral."""
    roles = without_ephemeral_mark(role for role in wanted if role != AUTHORITY_ROLE)
    return (*roles, EPHEMERAL_MARK) if EPHEMERAL_MARK in old.roles else roles


def _check_request(request: EnrolRequest) -> bytes:
    """Validate a request's name and keys, and return the hash of the keys. Raises ``InvitationError``."""
    if not NAME_PATTERN.fullmatch(request.name) or "/" in request.name:
        raise InvitationError("the requested machine name is invalid: choose another with --name")
    if len(request.signing_public) != KEY_BYTES:
        raise InvitationError("the join request has a signing key of the wrong size")
    try:
        return holder_of(request.curve_public, request.signing_public)
    except ValueError:
        raise InvitationError("the join request has no valid CURVE key") from None


def check_proof(request: EnrolRequest, invitation: IssuedInvitation) -> None:
    expected = proof_for(
        invitation.secret, request.invitation_id, request.name, request.curve_public, request.signing_public
    )
    if not hmac.compare_digest(expected, request.proof):
        raise InvitationError(f"the machine could not prove that it holds the invitation: {_CREATE_INVITATION}")


def check_unused(invitation: IssuedInvitation, holder: bytes) -> None:
    if invitation.used_by not in (b"", holder) and not invitation.further:
        raise InvitationError(f"the invitation was already used by another machine: {_CREATE_INVITATION}")


def check_unexpired(invitation: IssuedInvitation, now_ms: int) -> None:
    if now_ms > invitation.expires_ms:
        raise InvitationError(
            f"the invitation expired {show_span(now_ms - invitation.expires_ms)} ago: {_CREATE_INVITATION}"
        )


def _find_free_name(
    records: AuthorityRecords,
    wanted: str,
    holder: bytes,
    is_taken: Callable[[str, bytes], bool],
    name_rules: NameRules,
    reserved: frozenset[str],
) -> str:
    """Return ``wanted``, or its first numbered variant that ``holder`` may have. Raises ``InvitationError``."""
    for name in numbered(wanted):
        if name in reserved:
            continue
        # An operator has freed this name, so its former machine's certificate must not block it through ``is_taken``.
        if records.certificates.get(name) == FREED:
            return name
        is_free = records.may_have(name, holder) or name_rules.is_vacant(name, records.certificates[name].holder)
        if is_free and not is_taken(name, holder):
            return name
    raise InvitationError(f"the name {wanted!r} and all its numbered variants are taken: choose another with --name")
