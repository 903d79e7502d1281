"""Administration of a mesh: revocations, roles, invitations, delegations, and policies.

Each decision is signed on this machine, and stored beside its keys. The nodes that run here send it to all others.

- A *ruling* is a signed decision about a machine's keys: they are revoked, belong to a plain member, or belong to a CA.
  The *book* is the collection of rulings that this machine knows.
- An *amendment* is a ruling that carries another kind of decision, such as new roles or a withdrawn invitation.
- A *delegate* is a machine that the root CA has made a CA too. ``Authority.share`` holds its delegation, and is None on
  the root CA.
- A *holder* is the hash of a machine's public keys, which identifies the machine.
- A policy's number is ``term * TERM_SIZE + position``. The *position* orders the policies within a *term*. The root CA
  begins a new term when it ends a delegation, so that the former delegate's policies become void.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import astuple, replace

from zmesh.base.config import nearest
from zmesh.base.public import exported_from
from zmesh.errors import KeystoreError, ProtocolViolation, UsageError
from zmesh.security.ca.authority import (
    DELEGATION_LIFE_MS,
    NODE_LIFE_MS,
    PREFIX,
    Authority,
    check_roles,
    parse_join_string,
    with_mark,
)
from zmesh.security.ca.former_names import EPHEMERAL_LIFE_MS
from zmesh.security.ca.inventory import (
    Inventory,
    InvitationStatus,
    is_revoked,
    named_machines,
    named_roles,
    names_of,
    role_warnings,
    users_by_label,
)
from zmesh.security.crypto.certificates import VerifiedCertificate, is_ephemeral, prove, show_time
from zmesh.security.crypto.keys import parse_fingerprint, show_fingerprint
from zmesh.security.inventory_file import LABEL_DIGITS, InventoryRecords
from zmesh.security.policy.dry_run import join_texts, split_text, texts_of
from zmesh.security.policy.history import changes_among
from zmesh.security.policy.parser import MAX_PROBLEMS, PolicyError, PolicyProblem, comment_out_new_rules, read_policy
from zmesh.security.policy.rules import Policy
from zmesh.security.policy.signed import MAX_NUMBER, PolicyOrder, sign_policy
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
    Standing,
)
from zmesh.security.rulings_file import Rulings, encode_ruling, signed_part, signer_of

# An error message lists at most this many names.
MAX_NAMED: Final = 10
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
    """The enforced policy that the root CA has signed again to void a delegate's policies, as it was signed before."""

    def concerns(self, machine: str) -> bool:
        """Whether the decision is incomplete until that machine has it."""
        first = self.rulings[0]
        if (release := release_in(first)) is not None:
            return machine != release.name
        amendment = amendment_in(self.rulings[0])
        if amendment is not None:
            return amendment.kind is AmendmentKind.ROLES or machine == self.withdrawn[0].by
        # Do not wait for a machine that the ruling makes a plain member, because it may never be notified.
        return first.standing is not Standing.MEMBER or machine != first.name

    def ignored(self) -> str:
        """What nodes of earlier versions do in place of following the decision; "" if they follow it."""
        if release_in(self.rulings[0]) is not None:
            return "still lists the machine, and accepts its certificate"
        amendment = amendment_in(self.rulings[0])
        if amendment is None:
            return ""
        is_roles = amendment.kind is AmendmentKind.ROLES
        return "uses the roles in the machine's certificate" if is_roles else "still accepts the invitation"


class _Member(Struct, frozen=True):
    """A present member, with the certificate that it shows."""

    verified: VerifiedCertificate
    chain: CertifiedKeys

    @property
    def machine(self) -> KeyNames:
        """The keys of its machine, which signs for the names below its own."""
        return self.chain.public_keys[machine_index(self.verified.name)]


@exported_from("zmesh.security")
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
        voters: Callable[[], Sequence[str]] = tuple,
    ) -> None:
        """``own`` has the names of this machine's nodes. The first one is the machine's own.

        ``voters`` returns the last known voters of the Raft store.
        """
        self._voters = voters
        self._authority = authority
        self._rulings = rulings
        self._own = own
        self._name = own[0] if own else ""
        self._inventory = inventory

    # -- revoking nodes ------------------------------------------------------------------------------------------------

    def revoke(self, who: str, certificates: Mapping[str, bytes], now_ms: int) -> Outcome:
        """Revoke a machine, by its name or by the fingerprint of its key.

        ``certificates`` are those of the present members, by name. The invitations that the machine knows are
        withdrawn, because whoever has it could join with them again under new keys.
        """
        members = self._verified_members(certificates)
        name, keys = self._find(who, members, now_ms)
        if name.partition("/")[0] in [own.partition("/")[0] for own in self._own]:
            raise UsageError(
                f"{name} is this machine, and cannot revoke itself: run the command on another CA machine (see `zmesh "
                "authority list`)"
            )
        known = self._rulings.ruling_on(_key_names(keys))
        if known is not None and known.standing is Standing.REVOKED:
            # The name may also belong to another machine, which was reinstated. If so, revoke that one.
            reinstated = self._reinstated(name)
            if reinstated is not None:
                keys = reinstated.subject
                known = reinstated
        names = _key_names(keys)
        if known is not None and known.standing is Standing.REVOKED:
            raise UsageError(f"{name or who} is already revoked: `zmesh reinstate {name or who}` undoes that")
        if known is not None and known.standing is Standing.AUTHORITY and self._authority.share is not None:
            raise UsageError(f"{name} is a CA machine, so {ROOT_CA_ONLY}")
        policy = self._void_policies(names, now_ms) if self._may_have_signed(names) else None
        confirmed = self._confirm(names)
        ruling = self._rule(keys, Standing.REVOKED, name, now_ms)
        outcome = Outcome((ruling, *confirmed), self._orphans(names, members), policy=policy)
        try:
            return self._withdraw_known_to(keys, outcome, now_ms)
        except KeystoreError as error:
            warning = f"the machine's invitations could not be checked, so review 'zmesh invite --list': {error}"
            return replace(outcome, warnings=(warning,))

    def reinstate(self, who: str, now_ms: int) -> Outcome:
        """Take back a revocation, by the name or fingerprint that ``revoked`` lists."""
        digest = parse_fingerprint(who)
        found = [each for each in self.revoked() if who in (each.name, key_label(each)) or digest == each.subject]
        if not found:
            present = ", ".join(each.name or key_label(each) for each in self.revoked()[:MAX_NAMED]) or "nobody"
            raise UsageError(f"{who!r} is not revoked (revoked: {present})")
        if len(found) > 1:
            # Names can be reused, for example by the replacement of a stolen machine.
            each_one = ", ".join(f"`zmesh reinstate {key_label(each)}` ({show_time(each.at_ms)})" for each in found)
            raise UsageError(f"{len(found)} revoked machines are named {who}: choose which to reinstate: {each_one}")
        return Outcome((self._rule(found[0].subject, Standing.MEMBER, found[0].name, now_ms),))

    def _reinstated(self, name: str) -> Ruling | None:
        members = (each for each in self._rulings.in_force() if each.standing is Standing.MEMBER)
        return next((each for each in members if name and each.name == name), None)

    def revoked(self) -> list[Ruling]:
        """The revocations in force."""
        return revocations(self._rulings)

    # -- forgetting machines -------------------------------------------------------------------------------------------

    def forget(self, who: str, certificates: Mapping[str, bytes], now_ms: int) -> Outcome:
        """Forget a machine that is gone for good, by its name or fingerprint: cancel its certificate and free its name.

        Unlike a revocation, this leaves its invitation open, so the machine can join again.
        """
        if "/" in who:
            machine = who.partition("/")[0]
            raise UsageError(
                f"{who} is a node, and only a whole machine can be removed from the mesh: its machine is {machine}"
            )
        name = self._name_to_forget(who, certificates, now_ms)
        if name in [own.partition("/")[0] for own in self._own]:
            raise UsageError(
                f"{name} is this machine, and a machine cannot forget itself: run the command on another CA machine"
            )
        if name in [each.name for each in holders(self._rulings)]:
            raise UsageError(f"{name} is a CA machine: run `zmesh authority take {name}` first, or revoke it")
        entries = [each for each in self._records(now_ms).machines if each.name == name]
        if entries and all(is_revoked(each, self._rulings) for each in entries):
            raise UsageError(
                f"{name} is revoked, and stays on the revocation list: to reuse its name, run `zmesh invite --name "
                f"{name}`"
            )
        # The release must be later than all certificates, even those from a CA whose clock is ahead.
        latest_ms = max((each.issued_ms for each in entries), default=0)
        ruling = self.release_name(name, b"", max(now_ms, latest_ms + 1))
        if self._inventory is not None:
            # The ruling takes effect even if pruning fails, and a running node prunes again later.
            with suppress(KeystoreError):
                self._inventory.prune((), 0, now_ms)
        return Outcome((ruling,), warnings=(*self._warnings_about_name(name), *self._warnings_about_vote(name)))

    def _name_to_forget(self, who: str, certificates: Mapping[str, bytes], now_ms: int) -> str:
        known = {*self._authority.names(), *(each.name for each in self._records(now_ms).machines)}
        if who in known or (NAME_PATTERN.fullmatch(who) and self._authority.was_ephemeral(who)):
            return who
        name, _ = self._find(who, self._verified_members(certificates), now_ms)
        if not name:
            raise UnknownNode(f"no known machine has the key {who}: see 'zmesh machines'")
        return name

    def release_name(self, name: str, successor: bytes, now_ms: int) -> Ruling:
        """Cancel the certificates that were issued for a name so far, except those for the keys ``successor``."""
        release = NameRelease.of(name, successor)
        # A full book drops the rulings that end first. Those for the reused names of ephemeral machines can be many,
        # and must displace neither a revocation nor the release of a permanent machine's name.
        until_ms = now_ms + (EPHEMERAL_LIFE_MS if successor else NODE_LIFE_MS)
        earlier = self._rulings.release_of(name, successor, 0) if successor else None
        ruling = Ruling(
            mesh_id=self._authority.mesh_id,
            subject=release.subject,
            number=max(now_ms, self._rulings.next_number(release.subject)),
            standing=Standing.MEMBER,
            name=f"{name}/released",
            by=self._name,
            at_ms=now_ms,
            until_ms=until_ms if earlier is None else max(until_ms, earlier.until_ms),
            certificate=msgspec.msgpack.encode(release),
        )
        return self._sign(ruling)

    def _warnings_about_vote(self, name: str) -> tuple[str, ...]:
        # The ruling is already stored, so a failure to read the voters must not fail the command.
        with suppress(KeystoreError):
            if any(voter.partition("/")[0] == name for voter in self._voters()):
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
        label = parse_join_string(which).label if PREFIX in which else which.strip().lower()
        listed = self._invitations(self._records(now_ms), now_ms)
        found = next((each for each in listed if each.id == label), None)
        if found is None:
            present = ", ".join([each.id for each in listed if each.is_open][-MAX_NAMED:]) or "none"
            # Truncate the input, because it may contain part of a secret.
            shown = label[: 2 * LABEL_DIGITS]
            raise UnknownNode(f"unknown invitation {shown!r} (open invitations: {present})")
        return self._withdraw([found], Outcome(()), now_ms)

    def _withdraw(self, invitations: Sequence[InvitationStatus], outcome: Outcome, now_ms: int) -> Outcome:
        rulings = [self._amend(Amendment.withdrawing(each.id), f"invitation/{each.id}", now_ms) for each in invitations]
        for each in invitations:
            self._authority.end_invitation(each.id, now_ms)
        withdrawn = tuple(replace(each, is_withdrawn=True, is_open=False) for each in invitations)
        return replace(outcome, rulings=(*outcome.rulings, *rulings), withdrawn=withdrawn)

    def _withdraw_known_to(self, keys: bytes, outcome: Outcome, now_ms: int) -> Outcome:
        """Withdraw the invitations that a machine has used, or may have used, unless they admit nobody anyway."""
        records = self._records(now_ms)
        entries = [each for each in records.machines if keys in astuple(names_of(each, self._rulings))]
        used = {label for entry in entries for label in entry.invitations}
        known = [
            each
            for each in self._invitations(records, now_ms)
            if each.left and now_ms <= each.expires_ms and not self._rulings.is_withdrawn(each.id)
            if each.id in used or (each.has_unknown_users and not used)
        ]
        others = [each.name for each in holders(self._rulings) if each.name not in self._own]
        if others and not used:
            warning = (
                f"the invitation that the revoked machine joined with is not known here. If {' or '.join(others)} "
                "issued a multi-use invitation and runs an older version of zmesh, that invitation still admits "
                "machines until it expires"
            )
            outcome = replace(outcome, warnings=(warning,))
        return self._withdraw(known, outcome, now_ms)

    def _records(self, now_ms: int) -> InventoryRecords:
        return self._inventory._records(now_ms) if self._inventory is not None else InventoryRecords()

    def _invitations(self, records: InventoryRecords, now_ms: int) -> list[InvitationStatus]:
        if self._inventory is None:
            return []
        users = users_by_label(records)
        return [self._inventory._status_of(each, users.get(each.label, []), now_ms) for each in records.invitations]

    # -- roles ---------------------------------------------------------------------------------------------------------

    def set_roles(self, who: str, roles: Sequence[str], certificates: Mapping[str, bytes], now_ms: int) -> Outcome:
        """Replace the roles of a machine, by its name or fingerprint, whatever certificate it shows from now on."""
        check_roles(roles)
        name, keys = self._find(who, self._verified_members(certificates), now_ms)
        if not name or len(keys) == FINGERPRINT_BYTES:
            raise UnknownNode(f"no known machine has the key {who}: see 'zmesh machines'")
        known = self._rulings.ruling_on(_key_names(keys))
        if known is not None and known.standing is Standing.REVOKED:
            raise UsageError(f"{name} is revoked, so it has no roles: run `zmesh reinstate {name}` first")
        if known is not None and known.standing is Standing.AUTHORITY and self._authority.share is not None:
            raise UsageError(f"{name} is a CA machine, so {ROOT_CA_ONLY}")
        records = self._records(now_ms)
        used = {label for entry in records.machines if entry.holder == keys for label in entry.invitations}
        warnings = [
            f"{name} still has the invitation {each.id}, so it can rejoin with new keys and get "
            f"{' and '.join(each.roles) or 'no role'}: prevent that with 'zmesh invite --withdraw {each.id}'"
            for each in self._invitations(records, now_ms)
            if each.is_open and each.id in used and set(each.roles) != set(roles)
        ]
        # An issuer of an earlier version copies these roles into the next certificate, which must keep the mark.
        is_marked = any(entry.holder == keys and is_ephemeral(entry.certificate) for entry in records.machines)
        stored = with_mark(roles) if is_marked else tuple(roles)
        ruling = self._amend(Amendment(AmendmentKind.ROLES, keys, stored), f"{name}/roles", now_ms)
        return Outcome((ruling,), warnings=(*role_warnings(roles, named_roles(self._rulings)), *warnings))

    def _amend(self, amendment: Amendment, name: str, now_ms: int) -> Ruling:
        """Sign an amendment, and store it as a ruling.

        Its number is a timestamp, so that the later decision wins if two CAs decide during a partition.
        """
        content = msgspec.msgpack.encode(amendment)
        number = max(now_ms, self._rulings.next_number(amendment.subject))
        return self._rule(amendment.subject, Standing.MEMBER, name, now_ms, content, number)

    # -- sharing the authority -----------------------------------------------------------------------------------------

    def give_authority(self, name: str, certificates: Mapping[str, bytes], now_ms: int) -> Outcome:
        """Make a member a delegated CA, so that it can certify, invite and revoke others too."""
        if self._authority.share is not None:
            raise UsageError(ROOT_CA_ONLY)
        members = self._verified_members(certificates)
        member = members.get(name)
        if member is None:
            raise UnknownNode(f"there is no node named {name!r} ({_list_names(members)})")
        if "/" in name:
            raise UsageError(
                f"{name} is a node, not a machine: delegate the CA to its machine, {name.partition('/')[0]}"
            )
        if name in self._own:
            raise UsageError(f"{name} is this machine, which has the root CA key and needs no delegation")
        verified = member.verified
        if EPHEMERAL_MARK in verified.roles:
            raise UsageError(f"{name} is an ephemeral machine: delegate the CA to a permanent machine")
        roles = self._rulings.role_changes().given.get(member.machine.holder)
        certificate = self._authority.give_share(
            name, verified.curve_public, verified.signing_public, now_ms, verified.roles if roles is None else roles
        )
        protected = self._protect_own(members, now_ms)
        if roles is not None:
            # Sign the roles again, because only the root CA may set the roles of a CA machine.
            protected.append(
                self._amend(Amendment(AmendmentKind.ROLES, member.machine.holder, roles), f"{name}/roles", now_ms)
            )
        # An earlier version may have ended this machine's last delegation, without voiding its policies.
        is_former = not self._rulings.is_authority(member.machine) and self._may_have_signed(member.machine)
        policy = self._void_policies(member.machine, now_ms) if is_former else None
        ruling = self._rule(member.machine.holder, Standing.AUTHORITY, name, now_ms, certificate)
        return Outcome((ruling, *protected), policy=policy)

    def _protect_own(self, members: Mapping[str, _Member], now_ms: int) -> list[Ruling]:
        """Rule that this machine's nodes hold the authority, so that no delegated CA can revoke them."""
        own = [members[name] for name in self._own if name in members and "/" not in name]
        return [
            self._rule(member.machine.holder, Standing.AUTHORITY, member.verified.name, now_ms)
            for member in own
            if self._rulings.ruling_on(member.machine) is None
        ]

    def take_authority(self, name: str, certificates: Mapping[str, bytes], now_ms: int) -> Outcome:
        """Withdraw a member's CA delegation. It stays a member."""
        if self._authority.share is not None:
            raise UsageError(ROOT_CA_ONLY)
        if name in self._own:
            raise UsageError(f"{name} is this machine, which has the root CA key: it cannot be removed as a CA")
        found = next((each for each in holders(self._rulings) if each.name == name), None)
        if found is None:
            present = ", ".join(each.name for each in holders(self._rulings)) or "only this machine"
            raise UsageError(f"{name!r} is not a delegated CA (delegated CAs: {present})")
        members = self._verified_members(certificates)
        names = _key_names(found.subject)
        policy = self._void_policies(names, now_ms)
        confirmed = self._confirm(names)
        ruling = self._rule(found.subject, Standing.MEMBER, name, now_ms)
        return Outcome((ruling, *confirmed), self._orphans(names, members), policy=policy)

    def _confirm(self, signer: KeyNames) -> list[Ruling]:
        """Sign a delegate's rulings again with the root CA key, so that they stay valid when its delegation ends."""
        if self._authority.share is not None:
            return []
        theirs = [each for each in self._rulings.signed() if each.signer is not None and _is_same(each.signer, signer)]
        in_force = self._rulings.in_force()
        return [
            self._sign(each.ruling)
            for each in theirs
            if each.ruling in in_force and self._is_allowed_for_delegate(each.ruling)
        ]

    def _may_have_signed(self, keys: KeyNames) -> bool:
        """Whether ``keys`` may have signed a policy that no later term has voided. Always False on a delegate."""
        if self._authority.share is not None:
            return False
        policy = self._rulings.policy
        if policy is not None and policy.signer is not None and _is_same(policy.signer, keys):
            return True
        ruling = self._rulings.ruling_on(keys)
        if ruling is None:
            return False
        return ruling.standing is Standing.AUTHORITY or not term_starts(self._rulings.book(), keys)

    def _void_policies(self, delegate: KeyNames, now_ms: int) -> PolicyOrder | None:
        """Begin a new term, which voids a delegate's policies, and sign the current policy again with the root CA key.

        Returns the enforced policy as it was signed before, or None if there is none to carry over.
        """
        known = self._rulings.policy
        number = known.order.number if known is not None else 0
        term = max(current_term(self._rulings.book()), term_of(number) if number < MAX_DELEGATE_NUMBER else 0)
        start = (term + 1) * TERM_SIZE + position_of(number)
        self._begin_term(start, delegate.holder, now_ms)
        if known is None or number == MAX_NUMBER:
            return None
        # An order that enforces nothing (a removed policy, or a dry run) stays in its old term. In the new term it
        # would outrank, and so lift, restrictions that this machine has not heard of.
        enforced, _ = texts_of(known.order)
        number = max(start, number + 1) if enforced else number + 1
        self._sign_policy(replace(known.order, number=number, by=self._name, at_ms=now_ms))
        by = known.order.by if known.signer is None else self._rulings.name_of(known.signer)
        return replace(known.order, text=enforced, by=by) if enforced else None

    def _begin_term(self, start: int, delegate: bytes, now_ms: int) -> None:
        amendment = Amendment(AmendmentKind.TERM, delegate + term_of(start).to_bytes(4, "big"))
        content = msgspec.msgpack.encode(amendment)
        self._rule(amendment.subject, Standing.MEMBER, "policy/term", now_ms, content, number=start)

    def _is_allowed_for_delegate(self, ruling: Ruling) -> bool:
        """Whether a delegated CA may make this ruling. It may neither begin a term, nor set the roles of a CA."""
        amendment = amendment_in(ruling)
        if amendment is not None and amendment.kind is AmendmentKind.TERM:
            return False
        known = self._rulings.ruling_on(_key_names(amendment.about)) if amendment is not None else None
        return known is None or known.standing is not Standing.AUTHORITY

    def _orphans(self, names: KeyNames, members: Mapping[str, _Member]) -> tuple[str, ...]:
        """The members whose only certificate depends on this delegated CA."""
        certified = self._authority.certified()
        admitted = [
            (name, member)
            for name, member in members.items()
            if member.chain.is_by_delegation and _is_same(member.chain.public_keys[-1], names) and "/" not in name
        ]
        return tuple(
            name
            for name, member in admitted
            if name not in certified or certified[name].holder != member.machine.holder
        )

    # -- policies ------------------------------------------------------------------------------------------------------

    def put_policy(self, text: bytes | str, present: Collection[str], now_ms: int, *, is_observed: bool) -> PolicyOrder:
        """Put a policy in force, or none if the text is empty. ``present`` has the names of the nodes that are up.

        With ``is_observed``, the policy in force stays, and this one is observed beside it, or none if the text is
        empty. Raises ``PolicyError``.

        The position in a new policy's number is the current time, so that a machine that was offline cannot give a
        later policy a lower number. A dry run increases the number by only 1. It repeats the enforced policy, and must
        not bring that back if another machine has replaced it.
        """
        if isinstance(text, str):
            # Keep invalid characters, so that the parser reports them.
            text = text.encode(errors="surrogatepass")
        if not isinstance(text, bytes | bytearray):
            raise UsageError(f"a policy must be the content of its file, as bytes or str, not {type(text).__name__}")
        # Drop an embedded dry run, because earlier versions show the observed policy as part of the file.
        text, _ = split_text(text)
        if text:
            self._check_nodes(read_policy(text), present, now_ms)
            text = comment_out_new_rules(text)
        known = self._rulings.policy
        book = self._rulings.book()
        number = known.order.number + 1 if known is not None else 1
        if not is_observed:
            # The numbers wrap around. ``terms.outranks`` says when a lower number can replace a higher one.
            number %= MAX_NUMBER + 1
            term = max(current_term(book), term_of(number))
            number = term * TERM_SIZE + max(now_ms, position_of(number))
            if term > current_term(book) and self._authority.share is None:
                # Without a ruling that begins this term, no delegate could sign the next policy.
                self._begin_term(number, b"", now_ms)
        elif known is not None:
            enforced, _ = texts_of(known.order)
            in_force = comment_out_new_rules(enforced)
            if in_force and known.signer is not None and not is_valid(known, book):
                raise UsageError(
                    f"the policy on this machine was signed by {self._rulings.name_of(known.signer)}, whose delegation "
                    "has ended, and a dry run would spread it to all nodes: run 'zmesh policy apply' first"
                )
            if in_force:
                text = join_texts(in_force, text) if text else in_force
                is_observed = False
        order = PolicyOrder(self._authority.mesh_id, number, text, is_observed and bool(text), self._name, now_ms)
        return self._sign_policy(order)

    def carry_over_policy(self) -> PolicyOrder | None:
        """Internal. Sign this machine's last policy again if the root CA had missed it when it began a new term.

        The policy keeps its position, so it replaces only what it would have replaced in the earlier term.
        """
        current = self._rulings.policy
        if current is None:
            return None
        share = self._authority.share
        _, signer = signer_of(share.certificate if share is not None else b"", *self._rulings.mesh)
        book = self._rulings.book()
        past = self._rulings.past_policies()
        own = {each.order.number for each in past if each.signer == signer and is_valid(each, book)}
        term, position = divmod(current.order.number, TERM_SIZE)
        for order in changes_among(each.order for each in past):
            if order.number in own and term_of(order.number) < term and position_of(order.number) > position:
                number = term * TERM_SIZE + position_of(order.number)
                return self._sign_policy(replace(order, number=number, text=comment_out_new_rules(order.text)))
        return None

    def _check_nodes(self, policy: Policy, present: Collection[str], now_ms: int) -> None:
        """Raise ``PolicyError`` if the policy names a machine that never joined.

        Machines choose their names when they join, so another one could take that name to get its rights.
        """
        self._check_no_ephemeral(policy, now_ms)
        if self._authority.share is not None:
            # A delegated CA cannot check this, because it does not know all machines that other CAs have admitted.
            return
        known = self._authority.names() | self._verified_members({}).keys() | set(present)
        unknown = [(party, node) for party in policy.parties.values() for node in party.nodes if node not in known]
        problems = [
            PolicyProblem(
                party.line,
                f"[{party.name}] refers to the machine {node!r}, which has never joined{nearest(node, known)} (admit "
                "the machine first: until then, any new machine could take that name and get these permissions)",
            )
            for party, node in unknown[:MAX_PROBLEMS]
        ]
        if problems:
            raise PolicyError("policy.toml", problems)

    def _check_no_ephemeral(self, policy: Policy, now_ms: int) -> None:
        ephemeral = {each.name for each in self._records(now_ms).machines if is_ephemeral(each.certificate)}
        problems = [
            PolicyProblem(
                party.line,
                f"[{party.name}] refers to the ephemeral machine {node!r}, whose name any machine can take once it "
                "has stopped: use a role instead",
            )
            for party in policy.parties.values()
            for node in party.nodes
            if node in ephemeral
        ]
        if problems:
            raise PolicyError("policy.toml", problems[:MAX_PROBLEMS])

    def _sign_policy(self, order: PolicyOrder) -> PolicyOrder:
        self._store(sign_policy(order, self._authority.sign_ruling))
        return order

    # -- rulings -------------------------------------------------------------------------------------------------------

    def _rule(
        self, keys: bytes, standing: Standing, name: str, now_ms: int, certificate: bytes = b"", number: int = 0
    ) -> Ruling:
        return self._sign(
            Ruling(
                mesh_id=self._authority.mesh_id,
                subject=keys,
                number=number or self._rulings.next_number(keys),
                standing=standing,
                name=name,
                by=self._name,
                at_ms=now_ms,
                until_ms=now_ms + DELEGATION_LIFE_MS + NODE_LIFE_MS,
                certificate=certificate,
            )
        )

    def _sign(self, ruling: Ruling) -> Ruling:
        self._store(encode_ruling(ruling, *self._authority.sign_ruling(signed_part(ruling))))
        return ruling

    def _store(self, signed: bytes) -> None:
        if not self._rulings.merge([signed], _refused):
            raise UsageError("this machine is no longer a delegated CA, so other nodes would reject this change")
        try:
            self._rulings.store()
        except KeystoreError as error:
            raise KeystoreError(f"the change was not made, because it cannot be stored: {error}") from None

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

    def _find(self, who: str, members: Mapping[str, _Member], now_ms: int) -> tuple[str, bytes]:
        """The name and keys of the machine with this name or fingerprint."""
        certified = self._authority.certified()
        digest = parse_fingerprint(who)
        if who not in members and who not in certified and digest is not None:
            return self._find_key(digest, members, now_ms)
        if "/" in who:
            machine = who.partition("/")[0]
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
        listed = self._records(now_ms).machines
        if named := [each for each in listed if each.name == who]:
            return who, max(named, key=lambda each: each.issued_ms).holder
        names = {*certified, *members, *(each.name for each in listed)}
        raise UnknownNode(f"there is no machine or node named {who!r} ({_list_names(names)})")

    def _find_key(self, digest: bytes, members: Mapping[str, _Member], now_ms: int) -> tuple[str, bytes]:
        for name, member in members.items():
            if digest in [keys.fingerprint for keys in member.chain.public_keys[: machine_index(name) + 1]]:
                return name.partition("/")[0], member.machine.holder
        for ruling in self._rulings.in_force():
            # Also accept the label by which ``reinstate`` lists a machine.
            if key_label(ruling) == show_fingerprint(digest):
                return ruling.name, ruling.subject
        # A damaged inventory must not prevent a revocation.
        with suppress(KeystoreError):
            for entry in self._records(now_ms).machines:
                if names_of(entry, self._rulings).fingerprint == digest:
                    return entry.name, entry.holder
        # An unknown key has no name, but can still be revoked.
        return "", digest


@exported_from("zmesh.security")
def revocations(rulings: Rulings) -> list[Ruling]:
    """The revocations in force, the oldest first."""
    return [ruling for ruling in rulings.in_force() if ruling.standing is Standing.REVOKED]


def holders(rulings: Rulings) -> list[Ruling]:
    """The rulings by which nodes hold the authority, beside the root CA key."""
    return [ruling for ruling in rulings.in_force() if ruling.standing is Standing.AUTHORITY]


@exported_from("zmesh.security")
def key_label(ruling: Ruling) -> str:
    """The fingerprint of a ruling's keys, which is shown if they have no name."""
    return show_fingerprint(ruling.subject[:FINGERPRINT_BYTES])


def _refused(violation: ProtocolViolation) -> None:
    raise violation


def _key_names(keys: bytes) -> KeyNames:
    """Wrap a ruling's subject, which may be either the holder hash or the fingerprint of a node's keys."""
    return KeyNames(keys, keys)


def _is_same(one: KeyNames, other: KeyNames) -> bool:
    return one.holder == other.holder or one.fingerprint == other.fingerprint


def _list_names(names: Iterable[str]) -> str:
    present = sorted(name for name in names if "/" not in name)
    more = f" and {len(present) - MAX_NAMED} more" if len(present) > MAX_NAMED else ""
    return f"known: {', '.join(present[:MAX_NAMED]) or 'none'}{more}"
