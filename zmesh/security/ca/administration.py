"""Administration of a mesh: revocations, roles, invitations, delegations, and policies.

Each decision is signed on this machine, and stored beside its keys. The nodes that run here send it to all others.

- A *ruling* is a signed decision about a machine's keys: they are revoked, belong to a plain member, or belong to a CA.
  The *book* is the collection of rulings that this machine knows.
- An *amendment* is a ruling that carries another kind of decision, such as new roles or a withdrawn invitation.
- A *delegate* is a machine that the root CA has made a CA too. ``Authority.share`` holds its delegation, and is None on
  the root CA.
- A ruling's *subject* identifies the machine's keys, either by their hash (the *holder*) or by the shorter
  *fingerprint* that users see. ``KeyNames`` holds both.

``Administration`` checks each request, and decides which rulings it needs. ``_PolicySequence`` numbers the policies,
and ``_DecisionWriter`` signs and stores both. The ``Inventory`` lists the mesh's machines and invitations.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from zmesh.base.config import nearest
from zmesh.base.public import exported_from
from zmesh.errors import KeystoreError, ProtocolViolation, UsageError
from zmesh.security.ca.authority import DELEGATION_LIFE_MS, NODE_LIFE_MS, Authority, check_roles, with_ephemeral_mark
from zmesh.security.ca.enrolment import JOIN_STRING_PREFIX, parse_join_string
from zmesh.security.ca.former_names import EPHEMERAL_LIFE_MS
from zmesh.security.ca.inventory import (
    Inventory,
    InvitationStatus,
    check_new_roles,
    is_revoked,
    key_names_of,
    machines_by_invitation,
    named_machines,
    role_warnings,
)
from zmesh.security.crypto.certificates import VerifiedCertificate, is_ephemeral, prove, show_time
from zmesh.security.crypto.keys import parse_fingerprint, show_fingerprint
from zmesh.security.inventory_file import LABEL_DIGITS, InventoryRecords
from zmesh.security.policy.dry_run import join_texts, split_text, texts_of
from zmesh.security.policy.history import changes_among
from zmesh.security.policy.parser import MAX_PROBLEMS, PolicyError, PolicyProblem, read_policy
from zmesh.security.policy.rules import Policy
from zmesh.security.policy.signed import MAX_NUMBER, PolicyOrder, SignedPolicy, sign_policy
from zmesh.security.policy.terms import TERM_SIZE, current_term, is_valid, position_of, term_of, term_starts
from zmesh.security.propagation import Reach
from zmesh.security.protocol.amendments import Amendment, AmendmentKind, NameRelease, amendment_in, release_in
from zmesh.security.protocol.chains import EPHEMERAL_MARK, NAME_PATTERN, CertificateRefused, machine_index
from zmesh.security.protocol.rulings import (
    FINGERPRINT_BYTES,
    MAX_DELEGATE_NUMBER,
    CertifiedKeys,
    KeyNames,
    Ruling,
    RulingBook,
    Standing,
)
from zmesh.security.rulings_file import Rulings, encode_ruling, signed_part, signer_of

# A ruling must outlast any certificate for its keys, even one from the last day of a delegation.
_RULING_LIFE_MS: Final = DELEGATION_LIFE_MS + NODE_LIFE_MS
MAX_NAMES_IN_ERROR: Final = 10
ROOT_CA_ONLY: Final = (
    "this needs the root CA key: run the command on the machine that created the mesh, or on one where the key was "
    "restored with `zmesh authority restore`"
)


@exported_from("zmesh.security")
class UnknownNode(UsageError):
    """No machine of this name is known on this one. Others may know it."""


@exported_from("zmesh.security")
class Outcome(Struct, frozen=True):
    """The result of an administrative change, such as revoking a machine or changing its roles."""

    rulings: tuple[Ruling, ...]
    """The new rulings, starting with the ruling about the given node."""
    must_join_again: tuple[str, ...] = ()
    """The members whose only certificate came from a delegation that is now withdrawn."""
    withdrawn: tuple[InvitationStatus, ...] = ()
    """The invitations that the change has withdrawn."""
    warnings: tuple[str, ...] = ()
    """What else the administrator should know."""
    reach: Reach = Reach()
    """The nodes on which the change has taken effect. Only a running node can report this."""
    policy: PolicyOrder | None = None
    """Ending a delegation makes the root CA sign the enforced policy again. This is that policy before the change."""

    # The first ruling is the change that was asked for, and any others are its consequences. It is one of these:
    #
    #     a release of a name     from ``forget``
    #     an amendment            from ``set_roles`` or ``withdraw``
    #     a change of standing    from ``revoke``, ``reinstate``, ``give_authority`` or ``take_authority``

    def concerns(self, machine: str) -> bool:
        """Return whether this machine must receive the change before the change counts as complete."""
        first = self.rulings[0]
        release = release_in(first)
        if release is not None:
            return machine != release.name
        amendment = amendment_in(first)
        if amendment is not None:
            # All machines apply roles, but only the creator of an invitation could still accept it.
            return amendment.kind is AmendmentKind.ROLES or machine == self.withdrawn[0].by
        # Do not wait for a machine that the ruling makes a plain member, because it may never be notified.
        return first.standing is not Standing.MEMBER or machine != first.name


class _Member(Struct, frozen=True):
    """A present member, with the certificate that it shows."""

    verified: VerifiedCertificate
    chain: CertifiedKeys

    @property
    def machine(self) -> KeyNames:
        """The keys of its machine, which signs for the names below its own."""
        return self.chain.public_keys[machine_index(self.verified.name)]


class Administration:
    """Revokes machines, changes their roles, delegates the CA and signs policies, on a machine that has a CA.

    Each method that changes the mesh signs one or more rulings, and stores them in the key directory. It needs no
    running node: the nodes of this machine notice the changed file, and send the rulings to all others. The methods
    block on disk I/O. They raise ``UsageError`` for an invalid request, and ``KeystoreError`` for an unusable file.
    """

    def __init__(
        self,
        authority: Authority,
        rulings: Rulings,
        own: Sequence[str],
        inventory: Inventory | None = None,
        voters: Callable[[], Sequence[str]] = lambda: (),
    ) -> None:
        """``own`` has the names of this machine's nodes. The first one is the machine's own.

        ``voters`` returns the last known voters of the Raft store.
        """
        self._voters = voters
        self._authority = authority
        self._rulings = rulings
        self._own_names = own
        self._inventory = inventory
        self._writer = _DecisionWriter(authority, rulings, own_name=own[0] if own else "")
        self._policies = _PolicySequence(authority, rulings, self._writer)

    @property
    def _is_delegate(self) -> bool:
        """Whether this machine is a delegated CA, and not the root CA."""
        return self._authority.share is not None

    def _is_this_machine(self, machine: str) -> bool:
        return any(_machine_of(name) == machine for name in self._own_names)

    def _standing_of(self, subject: bytes) -> Standing:
        """Return whether keys are revoked, a plain member's or a CA's. Without a ruling, they are a plain member's."""
        ruling = self._rulings.ruling_on(_keys_of_subject(subject))
        return Standing.MEMBER if ruling is None else ruling.standing

    # -- revoking nodes ------------------------------------------------------------------------------------------------

    def revoke(self, who: str, certificates: Mapping[str, bytes], now_ms: int) -> Outcome:
        """Revoke a machine, by its name or by the fingerprint of its key.

        ``certificates`` are those of the present members, by name. The invitations that the machine knows are
        withdrawn, because whoever has it could join with them again under new keys.
        """
        members = self._verified_members(certificates)
        name, subject = self._machine_to_revoke(who, members, now_ms)

        # If the machine was a delegate, void its policies, but keep its other decisions in force.
        signer = _keys_of_subject(subject)
        policy = None
        if self._policies.may_have_live_policies(signer):
            policy = self._policies.void_policies_of(signer, now_ms)
        reissued = self._reissue_rulings_of(signer)
        ruling = self._writer.issue_standing(subject, Standing.REVOKED, name, now_ms)
        outcome = Outcome((ruling, *reissued), self._members_certified_only_by(signer, members), policy=policy)
        try:
            withdrawal = self._withdraw_invitations_known_to(subject, now_ms)
        except KeystoreError as error:
            warning = f"the machine's invitations could not be checked, so review 'zmesh invite --list': {error}"
            return replace(outcome, warnings=(warning,))
        rulings = outcome.rulings + withdrawal.rulings
        return replace(outcome, rulings=rulings, withdrawn=withdrawal.withdrawn, warnings=withdrawal.warnings)

    def _machine_to_revoke(self, who: str, members: Mapping[str, _Member], now_ms: int) -> tuple[str, bytes]:
        """Return the machine's name and subject. Raises ``UsageError`` unless this CA may revoke it."""
        name, subject = self._find_machine(who, members, now_ms)
        if self._is_this_machine(_machine_of(name)):
            raise UsageError(
                f"{name} is this machine, and cannot revoke itself: run the command on another CA machine (see `zmesh "
                "authority list`)"
            )
        standing = self._standing_of(subject)
        if standing is Standing.REVOKED:
            # The name may also belong to another machine, which was reinstated. If so, revoke that one.
            reinstated = self._find_reinstatement(name)
            if reinstated is None:
                raise UsageError(f"{name or who} is already revoked: `zmesh reinstate {name or who}` undoes that")
            return name, reinstated.subject
        if standing is Standing.AUTHORITY and self._is_delegate:
            raise UsageError(f"{name} is a CA machine, so {ROOT_CA_ONLY}")
        return name, subject

    def _find_reinstatement(self, name: str) -> Ruling | None:
        """Return a ruling in force that makes a machine of this name a plain member, if there is one."""
        members = (ruling for ruling in self._rulings.in_force() if ruling.standing is Standing.MEMBER)
        return next((ruling for ruling in members if name and ruling.name == name), None)

    def reinstate(self, who: str, now_ms: int) -> Outcome:
        """Take back a revocation, by the name or fingerprint that ``revoked`` lists."""
        digest = parse_fingerprint(who)
        found = [
            ruling for ruling in self.revoked() if who in (ruling.name, key_label(ruling)) or digest == ruling.subject
        ]
        if not found:
            present = (
                ", ".join(ruling.name or key_label(ruling) for ruling in self.revoked()[:MAX_NAMES_IN_ERROR])
                or "nobody"
            )
            raise UsageError(f"{who!r} is not revoked (revoked: {present})")
        if len(found) > 1:
            # Names can be reused, for example by the replacement of a stolen machine.
            choices = ", ".join(
                f"`zmesh reinstate {key_label(ruling)}` ({show_time(ruling.at_ms)})" for ruling in found
            )
            raise UsageError(f"{len(found)} revoked machines are named {who}: choose which to reinstate: {choices}")
        return Outcome((self._writer.issue_standing(found[0].subject, Standing.MEMBER, found[0].name, now_ms),))

    def revoked(self) -> list[Ruling]:
        """The revocations in force."""
        return revocations(self._rulings)

    # -- forgetting machines -------------------------------------------------------------------------------------------

    def forget(self, who: str, certificates: Mapping[str, bytes], now_ms: int) -> Outcome:
        """Forget a machine that is gone for good, by its name or fingerprint: cancel its certificate and free its name.

        Unlike a revocation, this leaves its invitation open, so the machine can join again.
        """
        if not _is_machine_name(who):
            machine = _machine_of(who)
            raise UsageError(
                f"{who} is a node, and only a whole machine can be removed from the mesh: its machine is {machine}"
            )
        name = self._name_to_forget(who, certificates, now_ms)
        if self._is_this_machine(name):
            raise UsageError(
                f"{name} is this machine, and a machine cannot forget itself: run the command on another CA machine"
            )
        if name in [delegation.name for delegation in ca_rulings(self._rulings)]:
            raise UsageError(f"{name} is a CA machine: run `zmesh authority take {name}` first, or revoke it")
        entries = [entry for entry in self._inventory_records(now_ms).machines if entry.name == name]
        if entries and all(is_revoked(entry, self._rulings) for entry in entries):
            raise UsageError(
                f"{name} is revoked, and stays on the revocation list: to reuse its name, run `zmesh invite --name "
                f"{name}`"
            )
        # The release must be later than all certificates, even those from a CA whose clock is ahead.
        latest_ms = max((entry.issued_ms for entry in entries), default=0)
        ruling = self.release_name(name, successor=b"", now_ms=max(now_ms, latest_ms + 1))
        if self._inventory is not None:
            # The ruling takes effect even if pruning fails, and a running node prunes again later.
            with suppress(KeystoreError):
                # With ``gone_before_ms=0``, no other machine is forgotten for having been away too long.
                self._inventory.prune(present=(), gone_before_ms=0, now_ms=now_ms)
        return Outcome((ruling,), warnings=(*self._warnings_about_name(name), *self._warnings_about_vote(name)))

    def _name_to_forget(self, who: str, certificates: Mapping[str, bytes], now_ms: int) -> str:
        known = {*self._authority.names(), *(entry.name for entry in self._inventory_records(now_ms).machines)}
        if who in known or (NAME_PATTERN.fullmatch(who) and self._authority.was_ephemeral(who)):
            return who
        name, _ = self._find_machine(who, self._verified_members(certificates), now_ms)
        if not name:
            raise UnknownNode(f"no known machine has the key {who}: see 'zmesh machines'")
        return name

    def release_name(self, name: str, successor: bytes, now_ms: int) -> Ruling:
        """Cancel the certificates that were issued for a name so far, except those for the keys ``successor``.

        ``successor`` is the key hash of the machine that gets the name, or b"" if the name becomes free.
        """
        release = NameRelease.of(name, successor)
        # A full book drops the rulings that end first. Those for the reused names of ephemeral machines can be many,
        # and must displace neither a revocation nor the release of a permanent machine's name.
        if successor:
            until_ms = now_ms + EPHEMERAL_LIFE_MS
            earlier = self._rulings.release_of(name, successor, issued_ms=0)
            if earlier is not None:
                until_ms = max(until_ms, earlier.until_ms)
        else:
            until_ms = now_ms + NODE_LIFE_MS
        return self._writer.issue_release(release, f"{name}/released", now_ms, until_ms)

    def _warnings_about_vote(self, name: str) -> tuple[str, ...]:
        # The ruling is already stored, so a failure to read the voters must not fail the command.
        with suppress(KeystoreError):
            if any(_machine_of(voter) == name for voter in self._voters()):
                warning = (
                    f"{name} is a voter of the Raft store. It is replaced automatically if a majority of the voters is "
                    "running. If a majority is gone for good, run 'zmesh raft recover'"
                )
                return (warning,)
        return ()

    def _warnings_about_name(self, name: str) -> tuple[str, ...]:
        if name in named_machines(self._rulings):
            return (f"the policy names {name}, so the next permanent machine with that name gets its rights",)
        return ()

    # -- invitations ---------------------------------------------------------------------------------------------------

    def withdraw(self, which: str, now_ms: int) -> Outcome:
        """Withdraw an invitation of any holder of the authority, by its id or its join string."""
        label = parse_join_string(which).label if JOIN_STRING_PREFIX in which else which.strip().lower()
        listed = self._invitations(self._inventory_records(now_ms), now_ms)
        found = next((invitation for invitation in listed if invitation.id == label), None)
        if found is None:
            present = (
                ", ".join([invitation.id for invitation in listed if invitation.is_open][-MAX_NAMES_IN_ERROR:])
                or "none"
            )
            # Truncate the input, because it may contain part of a secret.
            shown = label[: 2 * LABEL_DIGITS]
            raise UnknownNode(f"unknown invitation {shown!r} (open invitations: {present})")
        return self._withdraw([found], now_ms)

    def _withdraw(self, invitations: Sequence[InvitationStatus], now_ms: int) -> Outcome:
        rulings = [
            self._writer.issue_amendment(Amendment.withdrawing(invitation.id), f"invitation/{invitation.id}", now_ms)
            for invitation in invitations
        ]
        for invitation in invitations:
            self._authority.end_invitation(invitation.id, now_ms)
        withdrawn = tuple(replace(invitation, is_withdrawn=True, is_open=False) for invitation in invitations)
        return Outcome(tuple(rulings), withdrawn=withdrawn)

    def _withdraw_invitations_known_to(self, subject: bytes, now_ms: int) -> Outcome:
        """Withdraw the open invitations that a machine has used.

        If it is unknown how the machine has joined, withdraw every invitation whose list of users is incomplete.
        """
        records = self._inventory_records(now_ms)
        entries = [
            entry
            for entry in records.machines
            if _are_same_keys(key_names_of(entry, self._rulings), _keys_of_subject(subject))
        ]
        used = {label for entry in entries for label in entry.invitations}
        known = []
        for invitation in self._invitations(records, now_ms):
            is_usable = invitation.left and now_ms <= invitation.expires_ms
            if not is_usable or self._rulings.is_withdrawn(invitation.id):
                continue
            may_have_used = invitation.has_unknown_users and not used
            if invitation.id in used or may_have_used:
                known.append(invitation)

        return self._withdraw(known, now_ms)

    def _inventory_records(self, now_ms: int) -> InventoryRecords:
        return self._inventory._records(now_ms) if self._inventory is not None else InventoryRecords()

    def _invitations(self, records: InventoryRecords, now_ms: int) -> list[InvitationStatus]:
        if self._inventory is None:
            return []
        users = machines_by_invitation(records)
        return [
            self._inventory._status_of(invitation, users.get(invitation.label, []), now_ms)
            for invitation in records.invitations
        ]

    # -- roles ---------------------------------------------------------------------------------------------------------

    def set_roles(self, who: str, roles: Sequence[str], certificates: Mapping[str, bytes], now_ms: int) -> Outcome:
        """Replace the roles of a machine, by its name or fingerprint, whatever certificate it shows from now on."""
        check_roles(roles)
        name, subject = self._find_machine(who, self._verified_members(certificates), now_ms)
        # Roles are stored by the key hash, so a machine that is known only by its fingerprint cannot get any.
        if not name or len(subject) == FINGERPRINT_BYTES:
            raise UnknownNode(f"no known machine has the key {who}: see 'zmesh machines'")
        standing = self._standing_of(subject)
        if standing is Standing.REVOKED:
            raise UsageError(f"{name} is revoked, so it has no roles: run `zmesh reinstate {name}` first")
        if standing is Standing.AUTHORITY and self._is_delegate:
            raise UsageError(f"{name} is a CA machine, so {ROOT_CA_ONLY}")
        # Roles can always be taken away, so only those that the machine lacks need a policy.
        current = () if self._inventory is None else self._inventory.roles_of(subject, now_ms)
        added = [role for role in roles if role not in current]
        check_new_roles(added, self._rulings, otherwise="leave the machine without it")
        records = self._inventory_records(now_ms)
        warnings = self._warnings_about_rejoining(name, subject, roles, records, now_ms)

        # The stored roles replace those of the certificate, so they include the mark of an ephemeral machine too.
        is_marked = any(entry.holder == subject and is_ephemeral(entry.certificate) for entry in records.machines)
        stored = with_ephemeral_mark(roles) if is_marked else tuple(roles)
        ruling = self._writer.issue_amendment(Amendment.setting_roles(subject, stored), f"{name}/roles", now_ms)
        return Outcome((ruling,), warnings=(*role_warnings(roles, self._rulings), *warnings))

    def _warnings_about_rejoining(
        self, name: str, subject: bytes, roles: Sequence[str], records: InventoryRecords, now_ms: int
    ) -> list[str]:
        """Warn of each open invitation with which the machine could join again, and so get other roles."""
        used = {label for entry in records.machines if entry.holder == subject for label in entry.invitations}
        return [
            f"{name} still has the invitation {invitation.id}, so it can rejoin with new keys and get "
            f"{' and '.join(invitation.roles) or 'no role'}: prevent that with "
            f"'zmesh invite --withdraw {invitation.id}'"
            for invitation in self._invitations(records, now_ms)
            if invitation.is_open and invitation.id in used and set(invitation.roles) != set(roles)
        ]

    # -- delegating the authority --------------------------------------------------------------------------------------

    def give_authority(self, name: str, certificates: Mapping[str, bytes], now_ms: int) -> Outcome:
        """Make a member a delegated CA, so that it can certify, invite and revoke others too."""
        if self._is_delegate:
            raise UsageError(ROOT_CA_ONLY)
        members = self._verified_members(certificates)
        member = self._eligible_delegate(name, members)
        verified = member.verified
        roles = self._rulings.role_changes().given.get(member.machine.holder)
        certificate = self._authority.give_share(
            name, verified.curve_public, verified.signing_public, now_ms, verified.roles if roles is None else roles
        )
        protected = self._protect_from_delegates(members, now_ms)
        if roles is not None:
            # Sign the roles again, because only the root CA may set the roles of a CA machine.
            protected.append(
                self._writer.issue_amendment(
                    Amendment.setting_roles(member.machine.holder, roles), f"{name}/roles", now_ms
                )
            )
        # A stored ruling may have ended this machine's last delegation without a term that voids its policies.
        policy = None
        if not self._rulings.is_authority(member.machine) and self._policies.may_have_live_policies(member.machine):
            policy = self._policies.void_policies_of(member.machine, now_ms)
        ruling = self._writer.issue_standing(member.machine.holder, Standing.AUTHORITY, name, now_ms, certificate)
        return Outcome((ruling, *protected), policy=policy)

    def _eligible_delegate(self, name: str, members: Mapping[str, _Member]) -> _Member:
        """Return the member with this name. Raises ``UsageError`` unless it is another, permanent machine."""
        member = members.get(name)
        if member is None:
            raise UnknownNode(f"there is no node named {name!r} ({_list_names(members)})")
        if not _is_machine_name(name):
            raise UsageError(f"{name} is a node, not a machine: delegate the CA to its machine, {_machine_of(name)}")
        if name in self._own_names:
            raise UsageError(f"{name} is this machine, which has the root CA key and needs no delegation")
        if EPHEMERAL_MARK in member.verified.roles:
            raise UsageError(f"{name} is an ephemeral machine: delegate the CA to a permanent machine")
        return member

    def _protect_from_delegates(self, members: Mapping[str, _Member], now_ms: int) -> list[Ruling]:
        """Rule that this machine's nodes hold the authority, so that no delegated CA can revoke them."""
        own = [members[name] for name in self._own_names if name in members and _is_machine_name(name)]
        return [
            self._writer.issue_standing(member.machine.holder, Standing.AUTHORITY, member.verified.name, now_ms)
            for member in own
            if self._rulings.ruling_on(member.machine) is None
        ]

    def take_authority(self, name: str, certificates: Mapping[str, bytes], now_ms: int) -> Outcome:
        """Withdraw a member's CA delegation. It stays a member."""
        if self._is_delegate:
            raise UsageError(ROOT_CA_ONLY)
        if name in self._own_names:
            raise UsageError(f"{name} is this machine, which has the root CA key: it cannot be removed as a CA")
        found = next((delegation for delegation in ca_rulings(self._rulings) if delegation.name == name), None)
        if found is None:
            present = ", ".join(delegation.name for delegation in ca_rulings(self._rulings)) or "only this machine"
            raise UsageError(f"{name!r} is not a delegated CA (delegated CAs: {present})")
        members = self._verified_members(certificates)
        signer = _keys_of_subject(found.subject)
        policy = self._policies.void_policies_of(signer, now_ms)
        reissued = self._reissue_rulings_of(signer)
        ruling = self._writer.issue_standing(found.subject, Standing.MEMBER, name, now_ms)
        return Outcome((ruling, *reissued), self._members_certified_only_by(signer, members), policy=policy)

    # -- cleaning up after a delegation --------------------------------------------------------------------------------

    def _reissue_rulings_of(self, signer: KeyNames) -> list[Ruling]:
        """Sign a delegate's rulings again with the root CA key, so that they stay valid when its delegation ends."""
        if self._is_delegate:
            return []
        theirs = [
            signed
            for signed in self._rulings.signed()
            if signed.signer is not None and _are_same_keys(signed.signer, signer)
        ]
        in_force = self._rulings.in_force()
        return [
            self._writer.write_ruling(signed.ruling)
            for signed in theirs
            if signed.ruling in in_force and self._is_allowed_for_delegate(signed.ruling)
        ]

    def _is_allowed_for_delegate(self, ruling: Ruling) -> bool:
        """Whether a delegated CA may make this ruling. It may neither begin a term, nor set the roles of a CA."""
        amendment = amendment_in(ruling)
        if amendment is None:
            return True
        if amendment.kind is AmendmentKind.POLICY_TERM:
            return False
        return self._standing_of(amendment.about) is not Standing.AUTHORITY

    def _members_certified_only_by(self, signer: KeyNames, members: Mapping[str, _Member]) -> tuple[str, ...]:
        """The members whose only certificate depends on this delegated CA."""
        certified = self._authority.certified()
        # A chain begins with the member's own keys. If a delegate has certified it, the delegate's keys come last.
        admitted = [
            (name, member)
            for name, member in members.items()
            if member.chain.is_by_delegation
            and _are_same_keys(member.chain.public_keys[-1], signer)
            and _is_machine_name(name)
        ]
        return tuple(
            name
            for name, member in admitted
            if name not in certified or certified[name].holder != member.machine.holder
        )

    # -- policies ------------------------------------------------------------------------------------------------------

    def put_policy(self, text: bytes | str, present: Collection[str], now_ms: int, *, is_observed: bool) -> PolicyOrder:
        """Sign and store a new policy. An empty text removes the policy. Raises ``PolicyError``.

        With ``is_observed``, this starts a dry run instead: the present policy stays in force, and nodes only count
        what the new one would decide differently. An empty text then ends the dry run. ``present`` has the names of the
        nodes that are up.
        """
        checked_text = self._text_to_sign(text, present, now_ms)
        if is_observed:
            return self._policies.observe(checked_text, now_ms)
        return self._policies.enforce(checked_text, now_ms)

    def _text_to_sign(self, text: bytes | str, present: Collection[str], now_ms: int) -> bytes:
        """Validate a user's policy, and return its bytes."""
        # Keep invalid characters, so that the parser reports them.
        data = text.encode(errors="surrogatepass") if isinstance(text, str) else text
        if not isinstance(data, bytes | bytearray):
            raise UsageError(f"a policy must be the content of its file, as bytes or str, not {type(data).__name__}")
        # A text that was copied from an order may end with the comment that would start a dry run.
        main_text, _ = split_text(data)
        if main_text:
            self._check_named_machines(read_policy(main_text), present, now_ms)
        return main_text

    def carry_over_policy(self) -> PolicyOrder | None:
        """Sign this machine's last policy again if the root CA had missed it when it began a new term.

        The policy keeps its position, so it replaces only what it would have replaced in the earlier term.
        """
        return self._policies.carry_over()

    def _check_named_machines(self, policy: Policy, present: Collection[str], now_ms: int) -> None:
        """Raise ``PolicyError`` if the policy names a machine that never joined.

        Machines choose their names when they join, so another one could take that name to get its rights.
        """
        self._check_no_ephemeral(policy, now_ms)
        if self._is_delegate:
            # A delegated CA cannot check this, because it does not know all machines that other CAs have admitted.
            return
        known = self._authority.names() | self._verified_members(certificates={}).keys() | set(present)
        unknown = [(party, node) for party in policy.parties.values() for node in party.nodes if node not in known]
        problems = [
            PolicyProblem(
                0,
                f"[{party.name}] refers to the machine {node!r}, which has never joined{nearest(node, known)} (admit "
                "the machine first: until then, any new machine could take that name and get these permissions)",
                f"{party.name}.nodes",
            )
            for party, node in unknown[:MAX_PROBLEMS]
        ]
        if problems:
            raise PolicyError("policy.toml", problems)

    def _check_no_ephemeral(self, policy: Policy, now_ms: int) -> None:
        ephemeral = {
            entry.name for entry in self._inventory_records(now_ms).machines if is_ephemeral(entry.certificate)
        }
        problems = [
            PolicyProblem(
                0,
                f"[{party.name}] refers to the ephemeral machine {node!r}, whose name any machine can take once it "
                "has stopped: use a role instead",
                f"{party.name}.nodes",
            )
            for party in policy.parties.values()
            for node in party.nodes
            if node in ephemeral
        ]
        if problems:
            raise PolicyError("policy.toml", problems[:MAX_PROBLEMS])

    # -- finding a machine ---------------------------------------------------------------------------------------------

    def _verified_members(self, certificates: Mapping[str, bytes]) -> dict[str, _Member]:
        """Verify these certificates and the stored ones. Returns the members by name, without forgotten machines."""
        found = {}
        for name, data in {**self._rulings.members(), **certificates}.items():
            try:
                _, verified, chain = prove(data, self._authority.mesh_id, self._authority.public)
            except CertificateRefused:
                continue
            if not self._rulings.is_forgotten(data):
                found[name] = _Member(verified, chain)
        return found

    def _find_machine(self, who: str, members: Mapping[str, _Member], now_ms: int) -> tuple[str, bytes]:
        """Look a machine up by its name or fingerprint. Returns its name, and the subject for a ruling about it."""
        certified = self._authority.certified()
        digest = parse_fingerprint(who)
        if who not in members and who not in certified and digest is not None:
            return self._find_by_fingerprint(digest, members, now_ms)
        if not _is_machine_name(who):
            machine = _machine_of(who)
            raise UsageError(
                f"{who} is only one node of the machine {machine}, which could start more nodes: revoke {machine} "
                "instead"
            )
        present = members.get(who)
        issued = certified.get(who)
        if present is not None and issued is not None and issued.holder != present.machine.holder:
            raise UsageError(
                f"two machines have had the name {who}: specify one by its fingerprint. The one seen most recently "
                f"has {present.verified.fingerprint}"
            )
        if present is not None:
            return who, present.machine.holder
        if issued is not None:
            return who, issued.holder
        # Another CA may have admitted the machine, so search the inventory too.
        listed = self._inventory_records(now_ms).machines
        if named := [entry for entry in listed if entry.name == who]:
            return who, max(named, key=lambda entry: entry.issued_ms).holder
        names = {*certified, *members, *(entry.name for entry in listed)}
        raise UnknownNode(f"there is no machine or node named {who!r} ({_list_names(names)})")

    def _find_by_fingerprint(self, digest: bytes, members: Mapping[str, _Member], now_ms: int) -> tuple[str, bytes]:
        for name, member in members.items():
            node_and_machine_keys = member.chain.public_keys[: machine_index(name) + 1]
            if any(keys.fingerprint == digest for keys in node_and_machine_keys):
                return _machine_of(name), member.machine.holder
        for ruling in self._rulings.in_force():
            # Also accept the label by which ``reinstate`` lists a machine.
            if key_label(ruling) == show_fingerprint(digest):
                return ruling.name, ruling.subject
        # A damaged inventory must not prevent a revocation.
        with suppress(KeystoreError):
            for entry in self._inventory_records(now_ms).machines:
                if key_names_of(entry, self._rulings).fingerprint == digest:
                    return entry.name, entry.holder
        # An unknown key has no name, but can still be revoked.
        return "", digest


class _PolicySequence:
    """Numbers the policies that this CA signs.

    An *order* (``PolicyOrder``) is a policy's text with a number, and nodes obey the order with the highest number.
    That number is ``term * TERM_SIZE + position``, so a later *term* outranks every *position* (see ``terms.py``).

    Suppose that the enforced policy is at position 700 of term 2, and the time is 900:

        method            term  position
        enforce           2     900       the time, so that the latest policy of any CA wins
        observe           2     701       the smallest step, so that a dry run displaces no policy of another CA
        void_policies_of  3     700       the same text in a new term, above all that a former delegate has signed

    Another CA may have signed a policy at position 800 of term 2, unknown to the root CA. The new term outranks that
    policy too, so its signer calls ``carry_over``, which signs it again at position 800 of term 3.
    """

    def __init__(self, authority: Authority, rulings: Rulings, writer: _DecisionWriter) -> None:
        self._authority = authority
        self._rulings = rulings
        self._writer = writer

    @property
    def _is_root_ca(self) -> bool:
        return self._authority.share is None

    def enforce(self, text: bytes, now_ms: int) -> PolicyOrder:
        """Replace the enforced policy. An empty text removes it."""
        # Normally, ``lowest`` is in the begun term. But a stored policy that was signed without terms may have any
        # number: one in a later term, or even ``MAX_NUMBER``, after which the numbers wrap (see ``terms.outranks``).
        lowest = _number_after(self._rulings.policy) % (MAX_NUMBER + 1)
        begun_term = current_term(self._rulings.book())
        term = max(begun_term, term_of(lowest))
        number = term * TERM_SIZE + max(now_ms, position_of(lowest))
        if term > begun_term and self._is_root_ca:
            # Without a ruling that begins this term, no delegate could sign the next policy.
            self._writer.begin_term(number, delegate=b"", now_ms=now_ms)
        return self._writer.issue_policy(number, text, now_ms, is_observed=False)

    def observe(self, text: bytes, now_ms: int) -> PolicyOrder:
        """Start a dry run beside the enforced policy. An empty text ends the dry run."""
        current = self._rulings.policy
        book = self._rulings.book()
        number = _number_after(current)
        in_force = self._text_to_keep_enforcing(current, book) if current is not None else b""
        if not in_force:
            return self._writer.issue_policy(number, text, now_ms, is_observed=bool(text))
        # One order must hold both policies. Its text is the present policy, with the observed one as a comment
        # (``dry_run.py``). Nodes must enforce that text, so the order itself is not marked as observed.
        combined = join_texts(in_force, text) if text else in_force
        return self._writer.issue_policy(number, combined, now_ms, is_observed=False)

    def _text_to_keep_enforcing(self, current: SignedPolicy, book: RulingBook) -> bytes:
        """Return the text that stays in force during a dry run, or b"" if there is none. Raises ``UsageError``."""
        in_force, _ = texts_of(current.order)
        if in_force and current.signer is not None and not is_valid(current, book):
            raise UsageError(
                f"the policy on this machine was signed by {self._rulings.name_of(current.signer)}, whose delegation "
                "has ended, and a dry run would spread it to all nodes: run 'zmesh policy apply' first"
            )
        return in_force

    def may_have_live_policies(self, keys: KeyNames) -> bool:
        """Whether ``keys`` may have signed a policy that no later term has voided. Always False on a delegate."""
        if not self._is_root_ca:
            return False
        policy = self._rulings.policy
        if policy is not None and policy.signer is not None and _are_same_keys(policy.signer, keys):
            return True
        ruling = self._rulings.ruling_on(keys)
        if ruling is None:
            return False
        if ruling.standing is Standing.AUTHORITY:
            return True
        # The ruling may have ended a delegation. Its policies are void only if a new term was begun for that reason.
        voiding_terms = term_starts(self._rulings.book(), delegate=keys)
        return not voiding_terms

    def void_policies_of(self, delegate: KeyNames, now_ms: int) -> PolicyOrder | None:
        """Begin a new term, which voids a delegate's policies, and sign the current policy again with the root CA key.

        Returns the enforced policy as it was signed before, or None if there is none to carry over.
        """
        current = self._rulings.policy
        current_number = current.order.number if current is not None else 0
        term_start = self._start_of_next_term(current_number)
        self._writer.begin_term(term_start, delegate.holder, now_ms)
        # A policy with the highest possible number cannot be signed again with a higher one.
        if current is None or current_number == MAX_NUMBER:
            return None

        enforced, _ = texts_of(current.order)
        if not enforced:
            # A removed policy or a dry run stays in its old term. In the new term it would outrank, and so lift,
            # restrictions that this machine has not heard of.
            self._sign_again(current.order, current_number + 1, now_ms)
            return None

        self._sign_again(current.order, max(term_start, current_number + 1), now_ms)
        signed_by = current.order.by if current.signer is None else self._rulings.name_of(current.signer)
        return replace(current.order, text=enforced, by=signed_by)

    def _sign_again(self, order: PolicyOrder, number: int, now_ms: int) -> None:
        self._writer.write_policy(replace(order, number=number, by=self._writer.own_name, at_ms=now_ms))

    def _start_of_next_term(self, policy_number: int) -> int:
        """Return the number at which the next term begins, given the number of the current policy.

        The position is kept: after a policy at position 700 of term 2, term 3 begins at position 700. This records
        which policies the root CA knew when it began the term.
        """
        term = current_term(self._rulings.book())
        # A number at the very top of the range is ignored, because delegates could not sign in the term after it.
        if policy_number < MAX_DELEGATE_NUMBER:
            term = max(term, term_of(policy_number))
        return (term + 1) * TERM_SIZE + position_of(policy_number)

    def carry_over(self) -> PolicyOrder | None:
        """Move this CA's last policy into the current term, if the root CA had missed it when it began that term."""
        current = self._rulings.policy
        if current is None:
            return None
        term, position = divmod(current.order.number, TERM_SIZE)
        for order in self._own_changes():
            was_missed = term_of(order.number) < term and position_of(order.number) > position
            if was_missed:
                number = term * TERM_SIZE + position_of(order.number)
                return self._writer.write_policy(replace(order, number=number))
        return None

    def _own_changes(self) -> list[PolicyOrder]:
        """Return the valid orders with which this CA has changed the enforced policy, the newest first."""
        share = self._authority.share
        own_certificate = share.certificate if share is not None else b""
        _, signer = signer_of(own_certificate, *self._rulings.mesh)
        book = self._rulings.book()
        past = self._rulings.past_policies()
        own_numbers = {policy.order.number for policy in past if policy.signer == signer and is_valid(policy, book)}
        return [order for order in changes_among(policy.order for policy in past) if order.number in own_numbers]


def _number_after(current: SignedPolicy | None) -> int:
    return current.order.number + 1 if current is not None else 1


class _DecisionWriter:
    """Signs rulings and policies in this CA's name. Each is on the disk when its method returns.

    Of two rulings with the same subject, the one with the higher number wins. A change of standing takes the next free
    number. Amendments and releases take the time, so that the later decision wins if two CAs decide during a partition.
    """

    def __init__(self, authority: Authority, rulings: Rulings, own_name: str) -> None:
        self._authority = authority
        self._rulings = rulings
        self.own_name = own_name

    def issue_standing(
        self, subject: bytes, standing: Standing, name: str, now_ms: int, certificate: bytes = b""
    ) -> Ruling:
        """Rule that keys are revoked, a plain member's or a CA's. ``certificate`` is the delegation of a new CA."""
        ruling = Ruling(
            mesh_id=self._authority.mesh_id,
            subject=subject,
            number=self._rulings.next_number(subject),
            standing=standing,
            name=name,
            by=self.own_name,
            at_ms=now_ms,
            until_ms=now_ms + _RULING_LIFE_MS,
            certificate=certificate,
        )
        return self.write_ruling(ruling)

    def issue_amendment(self, amendment: Amendment, name: str, now_ms: int) -> Ruling:
        number = max(now_ms, self._rulings.next_number(amendment.subject))
        return self._write_as_ruling(amendment, name, number, now_ms, until_ms=now_ms + _RULING_LIFE_MS)

    def issue_release(self, release: NameRelease, name: str, now_ms: int, until_ms: int) -> Ruling:
        number = max(now_ms, self._rulings.next_number(release.subject))
        return self._write_as_ruling(release, name, number, now_ms, until_ms)

    def begin_term(self, start: int, delegate: bytes, now_ms: int) -> None:
        """Begin a term of policies at the policy number ``start``, which the ruling carries as its own number.

        ``delegate`` is the key hash of the machine whose policies become void, or b"" if there is none.
        """
        amendment = Amendment.beginning_policy_term(term_of(start), former_ca=delegate)
        self._write_as_ruling(amendment, "policy/term", start, now_ms, until_ms=now_ms + _RULING_LIFE_MS)

    def issue_policy(self, number: int, text: bytes, now_ms: int, *, is_observed: bool) -> PolicyOrder:
        return self.write_policy(PolicyOrder(self._authority.mesh_id, number, text, is_observed, self.own_name, now_ms))

    def _write_as_ruling(
        self, content: Amendment | NameRelease, name: str, number: int, now_ms: int, until_ms: int
    ) -> Ruling:
        # A ruling has no field for such content, so it goes into ``certificate``. The standing is only a placeholder.
        ruling = Ruling(
            mesh_id=self._authority.mesh_id,
            subject=content.subject,
            number=number,
            standing=Standing.MEMBER,
            name=name,
            by=self.own_name,
            at_ms=now_ms,
            until_ms=until_ms,
            certificate=msgspec.msgpack.encode(content),
        )
        return self.write_ruling(ruling)

    def write_ruling(self, ruling: Ruling) -> Ruling:
        self._store(encode_ruling(ruling, *self._authority.sign_ruling(signed_part(ruling))))
        return ruling

    def write_policy(self, order: PolicyOrder) -> PolicyOrder:
        self._store(sign_policy(order, self._authority.sign_ruling))
        return order

    def _store(self, signed: bytes) -> None:
        added = self._rulings.merge([signed], _raise_violation)
        if not added:
            raise UsageError("this machine is no longer a delegated CA, so other nodes would reject this change")
        try:
            self._rulings.store()
        except KeystoreError as error:
            raise KeystoreError(f"the change was not made, because it cannot be stored: {error}") from None


def revocations(rulings: Rulings) -> list[Ruling]:
    """The revocations in force, the oldest first."""
    return [ruling for ruling in rulings.in_force() if ruling.standing is Standing.REVOKED]


def ca_rulings(rulings: Rulings) -> list[Ruling]:
    """Return the rulings in force that declare a machine to be a CA."""
    return [ruling for ruling in rulings.in_force() if ruling.standing is Standing.AUTHORITY]


def key_label(ruling: Ruling) -> str:
    """The fingerprint of a ruling's keys, which is shown if they have no name."""
    return show_fingerprint(ruling.subject[:FINGERPRINT_BYTES])


def _raise_violation(violation: ProtocolViolation) -> None:
    raise violation


def _machine_of(node_id: str) -> str:
    """Return ``desk`` for the nodes ``desk`` and ``desk/2``."""
    return node_id.partition("/")[0]


def _is_machine_name(name: str) -> bool:
    """Whether this is the name of a machine, such as ``desk``, and not of a further node, such as ``desk/2``."""
    return "/" not in name


def _keys_of_subject(subject: bytes) -> KeyNames:
    """Wrap a ruling's subject, which may be either the holder hash or the fingerprint of a node's keys."""
    return KeyNames(subject, subject)


def _are_same_keys(one: KeyNames, other: KeyNames) -> bool:
    return one.holder == other.holder or one.fingerprint == other.fingerprint


def _list_names(names: Iterable[str]) -> str:
    present = sorted(name for name in names if _is_machine_name(name))
    more = f" and {len(present) - MAX_NAMES_IN_ERROR} more" if len(present) > MAX_NAMES_IN_ERROR else ""
    return f"known: {', '.join(present[:MAX_NAMES_IN_ERROR]) or 'none'}{more}"
