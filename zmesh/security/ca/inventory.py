"""The inventory: the machines that were admitted and not forgotten, and the invitations, as one machine knows them.

No single file has the whole inventory. ``Inventory`` merges four sources: the inventory file, the *ledger* (this
machine's record of what it has issued as a CA), the certificates of known members, and the *rulings* (the CAs' signed
decisions). A directory that has no inventory file is listed from the other three.

A *forgotten* machine is removed from the inventory, and its name is *released* for other machines to use. A *revoked*
machine stays listed. An entry's ``holder`` is the hash of the machine's public keys.

An invitation's ``label`` is its public id. A machine with a CA may have further names beside its *main name*.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from zmesh.base.config import nearest
from zmesh.base.public import exported_from
from zmesh.errors import KeystoreError, ProtocolViolation, UsageError
from zmesh.security.ca.authority import Authority, AuthorityStore, check_roles
from zmesh.security.crypto.certificates import is_ephemeral, is_genuine, prove
from zmesh.security.crypto.keys import show_fingerprint
from zmesh.security.inventory_file import InventoryFile, InventoryRecords, InvitationEntry, MachineEntry, combined
from zmesh.security.policy.dry_run import texts_of
from zmesh.security.policy.parser import PolicyError, read_policy
from zmesh.security.policy.rules import Party
from zmesh.security.policy.signed import SignedPolicy
from zmesh.security.propagation import Reach, Unreached, some_of
from zmesh.security.protocol.amendments import RoleChanges, without_ephemeral_mark
from zmesh.security.protocol.chains import AUTHORITY_ROLE, EPHEMERAL_MARK, CertificateRefused
from zmesh.security.protocol.rulings import FINGERPRINT_BYTES, KeyNames, Standing
from zmesh.security.rulings_file import Rulings, machine_certificate, signer_of

# This prefix is signed too, so that a signature for another purpose is not valid here.
CONTEXT: Final = b"zmesh inventory 1\0"
# This placeholder is shown if the root CA's name is unknown. No ruling has that name until the root CA has delegated
# its authority to another machine.
UNNAMED_ROOT_CA: Final = "the machine that founded the mesh"
# A page of this size still fits into one record, together with its signature and certificate.
PAGE_BYTES: Final = 12_000
# This many departed ephemeral machines are remembered, so that they can be revoked by name.
MAX_DEPARTED: Final = 128
# The second remedy for an invitation whose role is refused.
OMIT_ROLE: Final = "omit the role to admit a machine that may do everything"


@exported_from("zmesh.security")
class Machine(Struct, frozen=True, kw_only=True):
    """A machine that was admitted to the mesh. Times are in ms since the epoch; 0 and "" mean that it is not known."""

    name: str
    """The machine's name, or "" if only a revoked fingerprint is known."""
    fingerprint: str = ""
    """The fingerprint of the machine's key, which distinguishes two machines with the same name."""
    roles: tuple[str, ...] | None = None
    """The machine's current roles, or None if they are unknown."""
    version: str = ""
    """The version of zmesh that the machine ran at its last contact."""
    last_contact_ms: int = 0
    """When the machine was last in contact with the local machine or a CA, in milliseconds since the epoch."""
    expires_ms: int = 0
    """When the machine's certificate expires, in milliseconds since the epoch."""
    admitted_ms: int = 0
    """When the machine got its first certificate, in milliseconds since the epoch."""
    certified_by: str = ""
    """The delegated CA that signed the machine's certificate, or "" for the root CA."""
    invitations: tuple[str, ...] = ()
    """The ids of the invitations that the machine has used."""
    is_revoked: bool = False
    """Whether the machine was revoked, or was admitted by a delegation that is now withdrawn."""
    is_there: bool = False
    """Whether one of the machine's nodes is running and reachable."""
    has_authority: bool = False
    """Whether the machine can invite and revoke other machines."""
    home: str = ""
    """If this entry is only an additional name of a machine with a CA, the main name of that machine."""
    warnings: tuple[str, ...] = ()
    """Warnings about roles that no enforced policy restricts, or that the policy does not mention."""
    is_ephemeral: bool = False
    """Whether the machine is ephemeral: it never votes, and is forgotten after it has gone."""


@exported_from("zmesh.security")
class InvitationStatus(Struct, frozen=True, kw_only=True):
    """An invitation, without its secret. It is listed until a week after its end."""

    id: str
    """The invitation's id, as it appears in the audit log."""
    by: str
    """The machine that created the invitation. No other machine accepts it."""
    made_ms: int
    """When the invitation was created, in milliseconds since the epoch, or 0 if that was not recorded."""
    expires_ms: int
    """When the invitation expires, in milliseconds since the epoch."""
    roles: tuple[str, ...]
    """The roles that a machine gets when it joins with the invitation."""
    left: int
    """How many more machines can use the invitation."""
    used_by: tuple[str, ...]
    """The machines that have joined with the invitation."""
    has_unknown_users: bool
    """Whether ``used_by`` may be incomplete, because not every use of the invitation was recorded."""
    is_withdrawn: bool
    """Whether the invitation was withdrawn.

    This also happens when a machine that knew it is revoked, or when its creator loses its delegation.
    """
    is_open: bool
    """Whether a machine can join with the invitation now."""
    is_ephemeral: bool = False
    """Whether the invitation admits ephemeral machines. ``used_by`` lists them only until they are forgotten."""


@exported_from("zmesh.security")
class InventoryListing(Struct, frozen=True):
    """The result of ``AgentNetwork.inventory``."""

    machines: tuple[Machine, ...]
    """The machines, sorted by name."""
    invitations: tuple[InvitationStatus, ...]
    """The invitations, oldest first."""
    reach: Reach = Reach()
    """Which of the other CAs have responded. Each CA knows the machines that it has admitted."""

    def expected(self, now_ms: int) -> list[Machine]:
        """The machines that are expected to return if they are off: not revoked, expired or ephemeral."""
        return [
            machine
            for machine in self.machines
            if not (machine.is_revoked or machine.is_ephemeral or 0 < machine.expires_ms < now_ms)
        ]


class _SignedPage(Struct, frozen=True, array_like=True):
    body: bytes
    signature: bytes
    certificate: bytes  # the signer's certificate; empty for the root CA key


class Inventory:
    """Lists the machines and invitations of the mesh, as far as this machine knows them.

    Membership shows only the nodes that are running. The inventory also lists machines that are off, expired or
    revoked. Each CA knows the machines that it has admitted, and the CAs exchange their entries in signed pages
    (``page`` and ``add_pages``). The methods block on the disk, and raise ``KeystoreError``.
    """

    def __init__(
        self, directory: Path, rulings: Rulings, own: Callable[[], Mapping[str, bytes]], *, is_founding: bool
    ) -> None:
        self.rulings = rulings
        """The rulings that this machine had stored when this object was created."""
        self._read_own = own
        self._file = InventoryFile(directory)
        self._ledger = AuthorityStore(directory / "authority")
        self._has_ledger = (directory / "authority").is_dir()
        # The machine that founded the mesh is the root CA. All other CAs have a delegation.
        self._has_root_key = is_founding

    @cached_property
    def own(self) -> Mapping[str, bytes]:
        """This machine's certificates by name, with its main name first."""
        return self._read_own()

    @cached_property
    def _former_cas(self) -> set[str]:
        """The machines that a ruling names and that are not CAs now. Any invitations that they created are void."""
        rulings = self.rulings.in_force()
        present_cas = {ruling.name for ruling in rulings if ruling.standing is Standing.AUTHORITY}
        if self._has_root_key:
            present_cas.update(self.own)
        return {ruling.name for ruling in rulings if ruling.name} - present_cas

    def _records(self, now_ms: int) -> InventoryRecords:
        """All that this machine knows, without the machines that a ruling has forgotten."""
        records = self._all_records(now_ms)
        return replace(records, machines=tuple(entry for entry in records.machines if not self._is_forgotten(entry)))

    def _is_forgotten(self, entry: MachineEntry) -> bool:
        """Whether a ruling has forgotten this machine.

        A revoked machine stays listed, because its entry says which invitations it has used. Those count as withdrawn,
        and could become valid again without the entry.
        """
        is_released = self.rulings.release_of(entry.name, entry.holder, entry.issued_ms) is not None
        return is_released and not is_revoked(entry, self.rulings)

    def _all_records(self, now_ms: int) -> InventoryRecords:
        """Merge the inventory file, the ledger and the known certificates. Forgotten machines are included."""
        main_name = next(iter(self.own), "")
        # ``prune`` may run meanwhile, and deletes from the ledger before the file. Read in the opposite order.
        # Otherwise, an ephemeral machine could be found only in the ledger, where it looks permanent.
        stored = self._file.read()
        issued = self._ledger.read().entries()
        invitations = tuple(replace(invitation, by=main_name) for invitation in issued.invitations)
        members = self._entries_of(self.rulings.members())
        own = [
            replace(entry, home=main_name) if entry.name != main_name else entry for entry in self._entries_of(self.own)
        ]
        return combined((stored, InventoryRecords((*issued.machines, *members, *own), invitations)), now_ms)

    def note_contacts(self, heard: Iterable[tuple[str, bytes, str, int]], now_ms: int, slack_ms: int = 0) -> None:
        """Record when these nodes were last in contact.

        Each item of ``heard`` is ``(node_id, certificate, software, contact_ms)``. The file is not rewritten if only
        contact times would change, and by at most ``slack_ms``.
        """
        entries = [
            replace(entry, software=software, contact_ms=at_ms)
            for name, certificate, software, at_ms in heard
            for entry in self._entries_of({name: certificate})
        ]
        self._file.add(InventoryRecords(tuple(entries)), now_ms, slack_ms)

    def prune(self, present: Container[str], gone_before_ms: int, now_ms: int) -> None:
        """Delete the entries of forgotten machines, and free their names.

        An ephemeral machine is forgotten if it is not ``present``, and its last sign of life was before
        ``gone_before_ms``, or ``MAX_DEPARTED`` others have gone after it.
        """
        entries = self._file.read().machines
        ephemeral = self._ephemeral_to_forget(entries, present, gone_before_ms)
        released = [entry for entry in entries if self._is_forgotten(entry)]
        forgotten = released + ephemeral
        if not forgotten:
            return
        # Prune the ledger first, because only the inventory knows which machines are ephemeral.
        if self._has_ledger:
            self._ledger.forget(forgotten, now_ms)
        self._file.remove({(entry.name, entry.holder) for entry in forgotten})

    def _ephemeral_to_forget(
        self, entries: Iterable[MachineEntry], present: Container[str], gone_before_ms: int
    ) -> list[MachineEntry]:
        """Return the absent ephemeral machines that exceed ``MAX_DEPARTED``, or have been gone for too long."""
        absent = [
            entry
            for entry in entries
            if is_ephemeral(entry.certificate) and entry.name not in present and entry.name not in self.own
            if not is_revoked(entry, self.rulings)
        ]
        # A machine that was never in contact may still be starting, so it does not count as departed.
        departed = sorted((entry for entry in absent if entry.contact_ms), key=lambda entry: entry.contact_ms)
        surplus = departed[:-MAX_DEPARTED]
        long_gone = [entry for entry in absent if max(entry.contact_ms, entry.issued_ms) < gone_before_ms]
        return surplus + long_gone

    def _entries_of(self, certificates: Mapping[str, bytes]) -> Iterator[MachineEntry]:
        """Yield an entry for the machine of each node. Invalid certificates are skipped."""
        for member in certificates.items():
            with suppress(CertificateRefused):
                name, chain = machine_certificate(member)
                # ``prove`` verifies the chain against ``mesh``: the mesh's id and root key. The machine's own
                # certificate is the ``leaf``, and its keys come first in ``public_keys``.
                leaf, _, keys = prove(chain, *self.rulings.mesh)
                if leaf.name == name:
                    yield MachineEntry(name, keys.public_keys[0].holder, leaf.not_before_ms, leaf.not_after_ms, chain)

    # -- for people ----------------------------------------------------------------------------------------------------

    def listing(self, now_ms: int, *, warns: bool = True) -> InventoryListing:
        """List all machines and invitations.

        Pass ``warns=False`` to omit the warnings about roles, so that the policy need not be parsed.
        """
        records = self._records(now_ms)
        changes = self.rulings.role_changes()
        machines = [self._describe_machine(entry, changes) for entry in records.machines]
        if warns and any(machine.roles for machine in machines):
            machines = [
                machine
                if machine.is_revoked
                else replace(machine, warnings=role_warnings(machine.roles or (), self.rulings))
                for machine in machines
            ]
        machines += self._known_only_by_revocation(records, machines)
        admitted = machines_by_invitation(records)
        invitations = tuple(
            self._status_of(invitation, admitted.get(invitation.label, []), now_ms)
            for invitation in records.invitations
        )
        return InventoryListing(tuple(sorted(machines, key=lambda machine: machine.name)), invitations)

    def alone(self, now_ms: int, why: str) -> InventoryListing:
        """List the inventory from local files only, when the other CAs cannot be asked.

        The result reports those CAs as unreached, with ``why`` as the explanation.
        """
        listing = self.listing(now_ms)
        other_cas = [
            machine.name
            for machine in listing.expected(now_ms)
            if machine.has_authority and not machine.home and machine.name not in self.own
        ]
        if not (other_cas or self._has_root_key):
            other_cas = [UNNAMED_ROOT_CA]
        return replace(listing, reach=Reach((), tuple(Unreached(name, "not_asked", why) for name in other_cas)))

    def untold(self, concerns: Callable[[str], bool], now_ms: int, why: str) -> Reach:
        """Report which machines have not received a change, because it was only stored on this machine.

        Each other machine for which ``concerns(name)`` is true is reported as unreached, with ``why`` as the
        explanation.
        """
        names: dict[str, None] = {}
        # The decision is already stored, so damaged files must not fail it. The members serve as a fallback if the full
        # listing cannot be read.
        with suppress(KeystoreError):
            names = dict.fromkeys(self.rulings.members())
            names = dict.fromkeys(machine.name for machine in self.listing(now_ms, warns=False).expected(now_ms))
        others = [name for name in names if name not in self.own and concerns(name)]
        reached = tuple(self.own)[:1]  # This machine is listed once, under its main name.
        return Reach(reached, tuple(Unreached(name, "not_asked", why) for name in others))

    def roles_of(self, holder: bytes, now_ms: int) -> tuple[str, ...]:
        """Return the current roles of the machine with this key hash, as far as they are known."""
        for entry in self._records(now_ms).machines:
            if entry.holder == holder:
                return self._describe_machine(entry, self.rulings.role_changes()).roles or ()
        return ()

    def _describe_machine(self, entry: MachineEntry, changes: RoleChanges) -> Machine:
        """Build the public description of a machine from its entry, its certificate and the rulings about it."""
        # A ruling names a key by its hash or its fingerprint. Without a certificate, the hash stands in for both.
        names = KeyNames(entry.holder, entry.holder)
        roles = changes.given.get(entry.holder)
        fingerprint = ""
        issuer = ""
        has_revoked_chain = False
        # An entry that comes only from the ledger has no certificate, and keeps the defaults above.
        with suppress(CertificateRefused):
            _, verified, keys = prove(entry.certificate, *self.rulings.mesh)
            names = keys.public_keys[0]
            fingerprint = verified.fingerprint
            issuer = verified.issuer
            roles = tuple(role for role in changes.roles_of(entry.holder, verified.roles) if role != AUTHORITY_ROLE)
            # A ruling against any certificate of the chain, such as that of its CA, excludes the machine.
            has_revoked_chain = self.rulings.objection(keys) is not None
        ruling = self.rulings.ruling_on(names)
        standing = ruling.standing if ruling is not None else Standing.MEMBER
        return Machine(
            name=entry.name,
            fingerprint=fingerprint,
            roles=roles,
            version=entry.software.removeprefix("zmesh-agents "),
            last_contact_ms=entry.contact_ms,
            expires_ms=entry.not_after_ms,
            admitted_ms=entry.admitted_ms,
            certified_by=issuer,
            invitations=entry.invitations,
            is_revoked=has_revoked_chain or standing is Standing.REVOKED,
            has_authority=standing is Standing.AUTHORITY or (self._has_root_key and entry.name in self.own),
            home=entry.home,
            is_ephemeral=is_ephemeral(entry.certificate),
        )

    def _known_only_by_revocation(self, records: InventoryRecords, machines: list[Machine]) -> Iterator[Machine]:
        """Machines that this one knows only by their revocation."""
        holders = {entry.holder for entry in records.machines}
        fingerprints = {machine.fingerprint for machine in machines}
        for ruling in self.rulings.in_force():
            # The subject is a fingerprint or a ``holder`` hash, which differ in length.
            if len(ruling.subject) == FINGERPRINT_BYTES:
                fingerprint = show_fingerprint(ruling.subject)
                is_listed = fingerprint in fingerprints
            else:
                fingerprint = ""
                is_listed = ruling.subject in holders
            if ruling.standing is Standing.REVOKED and not is_listed:
                yield Machine(name=ruling.name, fingerprint=fingerprint, is_revoked=True)

    def _status_of(self, entry: InvitationEntry, admitted: list[MachineEntry], now_ms: int) -> InvitationStatus:
        """Build the public description of an invitation. ``admitted`` are the machines that have joined with it."""
        is_withdrawn = (
            self.rulings.is_withdrawn(entry.label)
            or any(is_revoked(machine, self.rulings) for machine in admitted)
            or entry.by in self._former_cas
        )
        return InvitationStatus(
            id=entry.label,
            by=entry.by,
            made_ms=entry.made_ms,
            expires_ms=entry.expires_ms,
            roles=without_ephemeral_mark(entry.roles),
            left=entry.left,
            used_by=tuple(machine.name for machine in admitted),
            has_unknown_users=_has_unknown_users(entry, known_users=len(admitted)),
            is_withdrawn=is_withdrawn,
            is_open=not is_withdrawn and entry.left > 0 and now_ms <= entry.expires_ms,
            is_ephemeral=EPHEMERAL_MARK in entry.roles,
        )

    # -- for other machines --------------------------------------------------------------------------------------------

    def page(self, authority: Authority, first: int, now_ms: int) -> tuple[bytes, int]:
        """Sign one page of entries for another machine, starting at the index ``first``.

        Returns the page, and the index at which the next page starts, or 0 if there is none.
        """
        records = self._records(now_ms)
        entries: list[MachineEntry | InvitationEntry] = [*records.machines, *records.invitations]
        end = first
        free_bytes = PAGE_BYTES
        while end < len(entries):
            free_bytes -= len(msgspec.msgpack.encode(entries[end]))
            if free_bytes < 0:
                break
            end += 1
        machines = tuple(entry for entry in entries[first:end] if isinstance(entry, MachineEntry))
        invitations = tuple(entry for entry in entries[first:end] if isinstance(entry, InvitationEntry))
        body = msgspec.msgpack.encode(InventoryRecords(machines, invitations))
        signed = msgspec.msgpack.encode(_SignedPage(body, *authority.sign_ruling(CONTEXT + body)))
        has_more = first < end < len(entries)
        next_index = end if has_more else 0
        return signed, next_index

    def add_pages(self, pages: Iterable[bytes], now_ms: int) -> None:
        """Merge the pages from another CA into the file. Raises ``ProtocolViolation`` unless a CA has signed them."""
        self._file.add(combined(map(self._read_page, pages), now_ms), now_ms)

    def _read_page(self, data: bytes) -> InventoryRecords:
        try:
            page = msgspec.msgpack.decode(data, type=_SignedPage)
            signing_public, signer = signer_of(page.certificate, *self.rulings.mesh)
            is_authority = self.rulings.is_authority(signer)
            if not is_authority or not is_genuine(signing_public, CONTEXT + page.body, page.signature):
                raise ProtocolViolation(
                    "malformed_note", "a peer answered, but its inventory was not signed by a CA of the mesh"
                )
            return msgspec.msgpack.decode(page.body, type=InventoryRecords)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise ProtocolViolation("malformed_note", str(error)) from None


def _has_unknown_users(invitation: InvitationEntry, known_users: int) -> bool:
    allowed_uses = invitation.machines
    if not allowed_uses:
        # An entry that comes only from the ledger lacks that number, so any use may have gone unrecorded.
        return invitation.is_used
    return known_users < allowed_uses - invitation.left


def machines_by_invitation(records: InventoryRecords) -> dict[str, list[MachineEntry]]:
    """The machines that have joined with each invitation."""
    admitted: dict[str, list[MachineEntry]] = {}
    for machine in records.machines:
        for label in machine.invitations:
            admitted.setdefault(label, []).append(machine)
    return admitted


def key_names_of(entry: MachineEntry, rulings: Rulings) -> KeyNames:
    """Return the hash and the fingerprint of a machine's keys. Without a certificate, the hash stands in for both."""
    with suppress(CertificateRefused):
        _, _, keys = prove(entry.certificate, *rulings.mesh)
        return keys.public_keys[0]
    return KeyNames(entry.holder, entry.holder)


def is_revoked(entry: MachineEntry, rulings: Rulings) -> bool:
    ruling = rulings.ruling_on(key_names_of(entry, rulings))
    return ruling is not None and ruling.standing is Standing.REVOKED


def is_withdrawn(label: str, records: InventoryRecords, rulings: Rulings) -> bool:
    """Whether an invitation of this machine must be refused.

    An invitation also counts as withdrawn if a machine that joined with it was revoked. The revoking CA may not have
    known which invitation that machine used, and then has signed no withdrawal.
    """
    admitted = machines_by_invitation(records).get(label, [])
    return rulings.is_withdrawn(label) or any(is_revoked(machine, rulings) for machine in admitted)


def has_policy(rulings: Rulings) -> bool:
    """Whether a policy is enforced or observed."""
    return rulings.policy is not None and any(texts_of(rulings.policy.order))


def is_policy_enforced(rulings: Rulings) -> bool:
    """Whether a policy is enforced, and not only observed."""
    if rulings.policy is None:
        return False
    enforced, _ = texts_of(rulings.policy.order)
    return bool(enforced)


def check_new_roles(roles: Sequence[str], rulings: Rulings, otherwise: str) -> None:
    """Raise ``UsageError`` if a role is invalid, or if no policy restricts it. ``otherwise`` is a second remedy."""
    check_roles(roles)
    if roles and not has_policy(rulings):
        raise UsageError(
            f"the role {roles[0]!r} needs an access policy that says what it may do, and this mesh has none: run "
            f"'zmesh policy apply FILE' first, or {otherwise}"
        )


def named_machines(rulings: Rulings) -> frozenset[str]:
    """The machines that the policy in force or an observed one names."""
    return frozenset(name for party in _parties_of(rulings.policy) for name in party.nodes)


@lru_cache(maxsize=1)
def _parties_of(signed: SignedPolicy | None) -> tuple[Party, ...]:
    """Return the parties of the enforced and the observed policy.

    The result is cached, because parsing a large policy at each enrolment would delay heartbeats.
    """
    texts = texts_of(signed.order) if signed is not None else ()
    parties: list[Party] = []
    for text in filter(None, texts):
        # A signed policy that cannot be parsed is reported where it is installed.
        with suppress(PolicyError):
            parties += read_policy(text, is_signed=True).parties.values()
    return tuple(parties)


def role_warnings(roles: Sequence[str], rulings: Rulings) -> tuple[str, ...]:
    """A sentence for each role of a machine that no policy restricts, and for each that no policy names."""
    if not roles:
        return ()
    warnings = []
    if not is_policy_enforced(rulings):
        warnings += [f"no policy is enforced, so a machine with the role {role!r} may do everything" for role in roles]
    return (*warnings, *_unnamed_role_warnings(roles, rulings))


def token_role_warnings(roles: Sequence[str], rulings: Rulings) -> tuple[str, ...]:
    """Like ``role_warnings``, for the roles of a token."""
    if not roles:
        return ()
    warnings = []
    if not is_policy_enforced(rulings):
        warnings.append("the policy is only observed, so this token may do nothing until you run 'zmesh policy apply'")
    return (*warnings, *_unnamed_role_warnings(roles, rulings))


def _unnamed_role_warnings(roles: Sequence[str], rulings: Rulings) -> list[str]:
    """A sentence for each role that the policy does not name. That is no error, because a later policy may."""
    parties = _parties_of(rulings.policy)
    if not parties:
        return []
    named = frozenset(role for party in parties for role in party.roles)
    return [
        f"the policy grants nothing to the role {role!r}{nearest(role, named) if named else ', or to any other'}"
        for role in roles
        if role not in named
    ]


def warnings_about(machines: Iterable[Machine]) -> list[str]:
    """Group the warnings of these machines. Returns one line per warning, which names the affected machines."""
    names: dict[str, list[str]] = {}
    for machine in machines:
        for warning in machine.warnings:
            names.setdefault(warning, []).append(machine.name)
    return [f"{some_of(found)}: {warning}" for warning, found in names.items()]
