"""The encoding of the authority's rulings, and the file with all rulings and the policy that this machine knows.

A *ruling* is a CA's signed decision, such as a revocation or a delegation. Every node stores all rulings, and passes
them on to its peers.

``zmesh/security/protocol/rulings.py`` decides which rulings are in force. All nodes and ``zmesh`` commands of a home
directory share the file, so each of them knows within a second what another one has learnt or decided.

These terms are used throughout:

- The *book* (``RulingBook``) holds the rulings in memory.
- A *delegation* lets a machine act as a CA beside the root CA.
- A *chain* is a node's certificate, followed by those of its issuers.
- A *holder* is the hash of a node's public keys. A ruling's *subject* says what it is about, usually a holder.
- An *amendment* is a ruling that decides something else, such as a machine's roles. A *release* is an amendment that
  takes a name away from a machine, which then counts as *forgotten*.

A second file, ``MembersFile``, has the certificates of the machines that this one has been in contact with.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final

import msgspec

from zmesh.errors import KeystoreError, ProtocolViolation
from zmesh.security.crypto.certificates import decode_chain, encode_chain, is_ephemeral, is_genuine, prove
from zmesh.security.crypto.keys import FileLock, StoredRecord, explained, is_there, load, save, show_fingerprint
from zmesh.security.inventory_file import LOCK_TIMEOUT_S
from zmesh.security.policy import terms
from zmesh.security.policy.history import PolicyHistory
from zmesh.security.policy.signed import POLICY_HEADER, SignedPolicy, read_signed_policy
from zmesh.security.protocol.amendments import (
    Amendment,
    AmendmentKind,
    NameRelease,
    RoleChanges,
    amendment_in,
    is_amendment,
    release_in,
)
from zmesh.security.protocol.chains import AUTHORITY_ROLE, CertificateRefused
from zmesh.security.protocol.rulings import (
    DIGEST_MASK,
    CertifiedKeys,
    KeyNames,
    Ruling,
    RulingBook,
    SignedRuling,
    Standing,
    check_ruling,
)

# This prefix is signed too, so that a signature for another purpose is not valid here.
CONTEXT: Final = b"zmesh ruling 1\0"
MAX_CACHED_RULINGS: Final = 8192
# After this many invalid rulings, the rest of a message is ignored.
MAX_REFUSED: Final = 16
# The certificates of this many machines are stored, at about 300 bytes each.
MAX_MEMBERS: Final = 4096
# This limits the size of one ruling. One with two certificates has about 800 bytes.
MAX_BYTES: Final = 4096


class _SignedBody(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    body: bytes
    signature: bytes
    certificate: bytes  # the signer's certificate; empty for the root CA key


_decode_signed = msgspec.msgpack.Decoder(_SignedBody).decode
_decode_ruling = msgspec.msgpack.Decoder(Ruling).decode


def encode_ruling(ruling: Ruling, signature: bytes, certificate: bytes) -> bytes:
    """Encode a signed ruling, to be sent and stored."""
    return msgspec.msgpack.encode(_SignedBody(msgspec.msgpack.encode(ruling), signature, certificate))


def signed_part(ruling: Ruling) -> bytes:
    """The bytes that the signature covers."""
    return CONTEXT + msgspec.msgpack.encode(ruling)


# The result is cached, because nodes whose rulings differ send each other all of them, including the known ones.
@lru_cache(maxsize=MAX_CACHED_RULINGS)
def read_ruling(data: bytes, mesh_id: str, authority_public: bytes) -> SignedRuling:
    """Decode a ruling, and check that the authority of this mesh has signed it. Raises ``ProtocolViolation``.

    Like a certificate, it has a single encoding, so that every changed bit is noticed.
    """
    if len(data) > MAX_BYTES:
        raise ProtocolViolation(
            "malformed_ruling", f"a CA record of {len(data)} bytes exceeds the limit of {MAX_BYTES}"
        )
    try:
        outer = _decode_signed(data)
        ruling = _decode_ruling(outer.body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolViolation("malformed_ruling", str(error)) from None
    if encode_ruling(ruling, outer.signature, outer.certificate) != data:
        raise ProtocolViolation("malformed_ruling", "the CA record is not canonically encoded")
    check_ruling(ruling, mesh_id)
    signing_public, signer = signer_of(outer.certificate, mesh_id, authority_public)
    if signer is not None and ruling.standing is Standing.AUTHORITY:
        raise ProtocolViolation("forged_ruling", f"{ruling.by} is a delegated CA, and cannot delegate further")
    if not is_genuine(signing_public, signed_part(ruling), outer.signature):
        raise ProtocolViolation(
            "forged_ruling", f"the CA record about {ruling.name or 'a key'} has an invalid signature"
        )
    return SignedRuling(ruling, signer, data)


def signer_of(certificate: bytes, mesh_id: str, authority_public: bytes) -> tuple[bytes, KeyNames | None]:
    """The signing key that belongs to this certificate, and the signer's keys, or None for the root CA key.

    Raises ``ProtocolViolation`` if the certificate gives no delegation.
    """
    if not certificate:
        return authority_public, None
    try:
        _, verified, keys = prove(certificate, mesh_id, authority_public)
    except CertificateRefused as refusal:
        raise ProtocolViolation("forged_ruling", f"the signer's certificate is invalid: {refusal}") from None
    # Only the root CA can delegate, and the certificates that it signs have an empty ``issuer``.
    if verified.issuer or AUTHORITY_ROLE not in verified.roles:
        raise ProtocolViolation("forged_ruling", f"{verified.name} is not a CA of the mesh")
    return verified.signing_public, keys.public_keys[0]


class RulingsFile(StoredRecord):
    """``HOME/MESH/rulings.msgpack``: the signed rulings, as they are sent."""

    file_kind = "rulings"

    rulings: tuple[bytes, ...] = ()


def _raise_corrupt_file(violation: ProtocolViolation) -> None:
    raise KeystoreError(
        "the file of CA records (revocations and delegations) is corrupt: move it away, and other nodes will send "
        f"them again ({violation})"
    )


class Rulings:
    """The signed decisions of the mesh's CAs that this machine knows: all rulings, and the newest policy. Thread-safe.

    The object is an in-memory copy of a file that all processes of the machine share. ``merge`` verifies and adds what
    a peer has sent, ``store`` writes the copy to the file, and ``refresh`` reads what other processes have written.
    Without a path, nothing is stored.
    """

    def __init__(self, mesh_id: str, authority_public: bytes, path: Path | None = None) -> None:
        """Read the file. Raises ``KeystoreError``."""
        self._mesh_id = mesh_id
        self._authority_public = authority_public
        self._path = path
        self._lock = threading.Lock()
        self._book = RulingBook()
        self.policy: SignedPolicy | None = None
        """The newest access policy, if there is one."""
        self.history = PolicyHistory(path.with_name("policies") if path is not None else None)
        """The policies that this machine has accepted."""
        self._machines = _KnownMachines(path.with_name("members.msgpack")) if path is not None else None
        self._last_stamp: tuple[int, int, int] | None = None  # inode, size and time of the file that was read last
        self.refresh()

    def __reduce__(self) -> tuple[type[Rulings], tuple[str, bytes, Path | None]]:
        return type(self), (self._mesh_id, self._authority_public, self._path)

    def reopened(self) -> Rulings:
        """Another object for the same file. What is stored through it is new to this one at the next ``refresh``."""
        return Rulings(self._mesh_id, self._authority_public, self._path)

    # -- reading -------------------------------------------------------------------------------------------------------

    @property
    def digest(self) -> int:
        """A digest of the rulings and the policy, by which nodes compare their copies. It is never 0."""
        policy = self.policy
        if policy is None:
            return self._book.digest
        digest = (self._book.digest + policy.digest_term()) & DIGEST_MASK
        return digest or 1

    @property
    def mesh(self) -> tuple[str, bytes]:
        """The id of the mesh, and the public key of its authority."""
        return self._mesh_id, self._authority_public

    def role_changes(self) -> RoleChanges:
        """The roles that the authority has changed since it certified them."""
        roles_by_holder = {}
        without_delegation = set()
        with self._lock:
            for signed in self._book:
                ruling = signed.ruling
                amendment = amendment_in(signed.ruling)
                if amendment is not None and amendment.kind is AmendmentKind.ROLES:
                    if self._book.in_force_for(ruling.subject, amendment.about) is ruling:
                        roles_by_holder[amendment.about] = amendment.roles
                elif signed.signer is None and ruling.standing is Standing.MEMBER and not is_amendment(ruling):
                    # The root CA has declared this machine a plain member.
                    without_delegation.add(ruling.subject)
        return RoleChanges(roles_by_holder, frozenset(without_delegation))

    def is_withdrawn(self, label: str) -> bool:
        """Whether the invitation with this label was withdrawn."""
        with self._lock:
            return self._book.in_force(Amendment.withdrawing(label).subject) is not None

    def data(self) -> tuple[bytes, ...]:
        """All rulings and the policy, encoded to be sent."""
        with self._lock:
            rulings = tuple(signed.data for signed in self._book)
            return rulings if self.policy is None else (*rulings, self.policy.data)

    def objection(self, chain: CertifiedKeys) -> tuple[str, Ruling] | None:
        """If a ruling makes this chain invalid, return the name that it excludes, and that ruling.

        This extends ``RulingBook.objection`` to forgotten machines.
        """
        if not len(self._book):
            return None
        with self._lock:
            found = self._book.objection(chain)
        if found is not None:
            return found
        # The chain of ``desk/2`` has the machine's certificate in second place.
        machine_index = 1 if "/" in chain.names[0] else 0
        ruling = self.release_of(chain.names[machine_index], chain.public_keys[machine_index].holder, chain.issued_ms)
        return None if ruling is None else (chain.names[machine_index], ruling)

    def release_of(self, name: str, holder: bytes, issued_ms: int) -> Ruling | None:
        """The ruling that has taken the name away from these keys, which were certified for it at ``issued_ms``."""
        with self._lock:
            ruling = self._book.in_force_for(NameRelease.of(name).subject, holder)
        # The number of a release is a time. It does not affect certificates that were issued since.
        if ruling is None or issued_ms >= ruling.number:
            return None
        release = release_in(ruling)
        if release is None or release.successor == holder:
            return None
        return ruling

    def is_forgotten(self, certificate: bytes) -> bool:
        """Whether this chain is refused because its machine was forgotten, and not revoked."""
        with suppress(CertificateRefused):
            _, _, chain = prove(certificate, self._mesh_id, self._authority_public)
            found = self.objection(chain)
            if found is not None:
                _, ruling = found
                return release_in(ruling) is not None
        return False

    def evidence_against(self, certificate: bytes) -> tuple[bytes, ...]:
        """Return the signed ruling that makes this chain invalid, to be sent to the chain's owner.

        A refused node is shown only this ruling, and none of the others.
        """
        try:
            _, _, chain = prove(certificate, self._mesh_id, self._authority_public)
        except CertificateRefused:
            return ()
        found = self.objection(chain)
        if found is None:
            return ()
        _, ruling = found
        with self._lock:
            return tuple(signed.data for signed in self._book if signed.ruling is ruling)

    def in_force(self) -> list[Ruling]:
        """For each key with rulings, the one that is in force, the oldest first."""
        with self._lock:
            keys = dict.fromkeys(signed.ruling.subject for signed in self._book)
            rulings = [self._book.in_force(subject) for subject in keys]
        found = [ruling for ruling in rulings if ruling is not None]
        return sorted(found, key=lambda ruling: (ruling.at_ms, ruling.subject))

    def signed(self) -> list[SignedRuling]:
        """All rulings, with their signers."""
        with self._lock:
            return list(self._book)

    def ruling_on(self, names: KeyNames) -> Ruling | None:
        """Return the ruling that is in force for these keys, if any."""
        with self._lock:
            return self._book.ruling_on(names)

    def next_number(self, keys: bytes) -> int:
        """Return the number that a new ruling about these keys needs to replace the earlier ones."""
        with self._lock:
            return self._book.next_number(keys)

    def book(self) -> RulingBook:
        """A copy of the rulings, for ``policy/terms.py``, which ranks and validates policies."""
        with self._lock:
            return self._book.copy()

    def name_of(self, delegate: KeyNames) -> str:
        """The name under which the root CA knows a signer. A record's own ``by`` is the signer's claim."""
        with self._lock:
            ruling = self._book.in_force(delegate.holder, root_only=True)
        return ruling.name if ruling is not None and ruling.name else show_fingerprint(delegate.fingerprint)

    def past_policies(self) -> list[SignedPolicy]:
        """The policies in this machine's history. Blocks."""
        found = []
        for number in self.history.numbers():
            with suppress(ProtocolViolation):  # the file is damaged or gone
                found.append(self.read_policy(self.history.signed(number)))
        return found

    # -- changes -----------------------------------------------------------------------------------------------------

    def merge(self, rulings: Iterable[bytes], refused: Callable[[ProtocolViolation], None]) -> tuple[bytes, ...]:
        """Add signed rulings. Returns those that are new; ``store`` writes them to the disk.

        ``refused`` is called with the reason for each one that is invalid. After ``MAX_REFUSED`` of them, the rest is
        ignored: checking a signature takes 0.1 ms, and a member could send thousands of false ones.
        """
        added = []
        refusals_left = MAX_REFUSED
        for data in rulings:
            if not refusals_left:
                break
            try:
                if self._add(data):
                    added.append(data)
            except ProtocolViolation as violation:
                refusals_left -= 1
                refused(violation)
        return tuple(added)

    def _add(self, data: bytes) -> bool:
        if data[:1] == POLICY_HEADER:
            return self._add_policy(data)
        signed = read_ruling(data, self._mesh_id, self._authority_public)
        with self._lock:
            return self._book.add(signed)

    def _add_policy(self, data: bytes) -> bool:
        """Add a policy if it replaces the current one, and return whether it does."""
        if self.policy is not None and data == self.policy.data:
            return False
        policy = self.read_policy(data)
        with self._lock:
            if self.policy is not None and not terms.outranks(policy, self.policy, self._book):
                return False
            if not terms.is_valid(policy, self._book):
                return False
            self.policy = policy
            self.history.record(policy)
            return True

    def read_policy(self, data: bytes) -> SignedPolicy:
        """Decode a signed policy of this mesh, however old. Raises ``ProtocolViolation``."""
        return read_signed_policy(
            data, self._mesh_id, lambda certificate: signer_of(certificate, self._mesh_id, self._authority_public)
        )

    def is_authority(self, signer: KeyNames | None) -> bool:
        """Whether what this signer signs counts now. None is the root CA key."""
        with self._lock:
            return signer is None or self._book.is_authority(signer)

    def refresh(self) -> tuple[bytes, ...]:
        """Read what another process has stored. Returns the new rulings. Costs a ``stat`` if nothing has changed.

        Raises ``KeystoreError``.
        """
        if self._path is None:
            return ()
        try:
            status = os.stat(self._path)
        except FileNotFoundError:
            return ()
        except OSError:
            with explained("access", self._path):  # entered only here, because each sealed message calls this method
                raise
        return () if self._last_stamp == _stamp(status) else self._merge_file()

    def _merge_file(self) -> tuple[bytes, ...]:
        if self._path is None or not is_there(self._path):
            return ()
        seen = _stamp(self._path.stat())  # taken before reading, since the file may be replaced meanwhile
        stored = load(self._path, RulingsFile)
        records = stored.rulings if stored is not None else ()
        added = self.merge(records, _raise_corrupt_file) + self._restore_policy(records)
        self._last_stamp = seen
        return added

    def _restore_policy(self, records: Iterable[bytes]) -> tuple[bytes, ...]:
        """Adopt the stored policy if there is no other, even if its signer's delegation has ended.

        This machine accepted the policy while it was valid. Dropping it at a restart would allow everything.
        """
        data = next((record for record in records if record[:1] == POLICY_HEADER), None)
        with self._lock:
            if data is None or self.policy is not None:
                return ()
            self.policy = self.read_policy(data)
            self.history.record(self.policy)
            return (data,)

    def store(self) -> None:
        """Write all rulings to the disk, merged with those of other processes. Raises ``KeystoreError``."""
        if self._path is None:
            return
        lock = FileLock(self._path.with_suffix(".lock"))
        lock.acquire(LOCK_TIMEOUT_S)
        try:
            self._merge_file()  # changes that another process has stored meanwhile
            save(self._path, RulingsFile(self.data()))
            self._last_stamp = _stamp(self._path.stat())
            # A failure is retried with the next ruling, and other machines have the history too.
            with suppress(KeystoreError):
                self.history.store()
        finally:
            lock.release()

    # -- known members -------------------------------------------------------------------------------------------------

    def note_members(self, certificates: Mapping[str, bytes]) -> None:
        """Record that this machine is in contact with these members, and so knows the mesh's rulings."""
        if self._machines is not None:
            self._machines.record_contact(certificates)

    def members(self) -> dict[str, bytes]:
        """The certificates of the last 4,096 known machines, by name. Raises ``KeystoreError``."""
        return self._machines.read() if self._machines is not None else {}

    def away_s(self) -> float:
        """Seconds since a node of this home directory last was in contact with others; infinite if it never was."""
        return self._machines.away_s() if self._machines is not None else 0.0


def _stamp(status: os.stat_result) -> tuple[int, int, int]:
    """A value that differs for each content of a file, if the file is always replaced as a whole."""
    return status.st_ino, status.st_size, status.st_mtime_ns


class MembersFile(StoredRecord):
    """``HOME/MESH/members.msgpack``: the certificates of known machines, the latest last."""

    file_kind = "members"

    certificates: dict[str, bytes] = msgspec.field(default_factory=dict)


class _KnownMachines:
    """Maintains the ``MembersFile``. The file's modification time is the time of the last contact with any member."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = threading.Lock()
        # This maps each machine to the certificate that was last recorded for it.
        self._recorded: dict[str, bytes] = {}

    def record_contact(self, certificates: Mapping[str, bytes]) -> None:
        """Rewrite the file if a permanent machine's certificate is new, and otherwise only touch it."""
        permanent = {name: chain for name, chain in certificates.items() if not is_ephemeral(chain)}
        machines = dict(map(machine_certificate, permanent.items()))
        with self._lock:
            are_all_known = self._recorded.items() >= machines.items()
            self._recorded |= machines
        if not are_all_known or not is_there(self._path):
            self._recorded = {**self.read(), **self._recorded}
            for name in list(self._recorded)[:-MAX_MEMBERS]:
                del self._recorded[name]
            save(self._path, MembersFile(self._recorded))
        else:
            with explained("write", self._path):
                self._path.touch()

    def read(self) -> dict[str, bytes]:
        stored = load(self._path, MembersFile)
        return stored.certificates if stored is not None else {}

    def away_s(self) -> float:
        try:
            return max(0.0, time.time() - self._path.stat().st_mtime)
        except OSError:
            return float("inf")


def machine_certificate(member: tuple[str, bytes]) -> tuple[str, bytes]:
    """The name of a member's machine, and its certificate: that of ``desk`` for ``desk/2``."""
    name, certificate = member
    machine, _, process = name.partition("/")
    if process:
        certificate = encode_chain(decode_chain(certificate)[1:])
    return machine, certificate
