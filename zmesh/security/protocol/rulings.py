"""Rulings: the standing of a node's keys in the mesh (docs/spec/04-trust.md, section 8).

A certificate binds keys to a name for a year. A ruling revokes those keys, or gives them a delegation. The
authority signs rulings, and every node stores all of them. ``RulingBook`` decides which ones are in force. Two books
with the same rulings agree, whatever the order of arrival, so nodes only need to exchange their rulings.

A *delegation* lets a machine act as a CA beside the root CA. A ruling's *subject* identifies the keys that it is about,
either by their hash or by their fingerprint (``KeyNames``).
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Iterator
from typing import Annotated, Final

from msgspec import Meta, Struct

from zmesh.base.public import exported_from
from zmesh.errors import ProtocolViolation
from zmesh.security.protocol.chains import KEY_BYTES, NAME_PATTERN

# These 80 bits are few enough to read aloud, and too many to find another key with the same fingerprint.
FINGERPRINT_BYTES: Final = 10
# A node keeps this many rulings of the root CA, and as many of all delegated CAs. Each kind takes at most 3 MB.
MAX_RULINGS: Final = 4096
MAX_NUMBER: Final = (1 << 63) - 1
# Higher numbers are reserved for the root CA, so that it can always replace a delegate's ruling or policy.
MAX_DELEGATE_NUMBER: Final = 1 << 62
# This stands for the root CA where rulings are indexed by their signer.
_ROOT: Final = b""
DIGEST_MASK: Final = (1 << 64) - 1

_Time = Annotated[int, Meta(ge=0, le=MAX_NUMBER)]


@exported_from("zmesh.security")
class Standing(enum.IntEnum):
    """The status that a ``Ruling`` gives to a machine's keys: revoked, ordinary member or delegated CA."""

    REVOKED = 0
    """The keys have no rights, so no node communicates with their holder."""
    MEMBER = 1
    """The keys have the rights in their certificate. This undoes an earlier ruling."""
    AUTHORITY = 2
    """The keys may certify and revoke other nodes."""


@exported_from("zmesh.security")
class Ruling(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The authority's decision about one node's keys. A higher ``number`` replaces lower ones for the same keys."""

    mesh_id: str
    """The id of the mesh: a hash of the root CA's public key, as 32 hexadecimal digits."""
    subject: bytes
    """A hash of both public keys of a node (32 bytes), or the fingerprint of its CURVE key (10 bytes)."""
    number: Annotated[int, Meta(ge=1, le=MAX_NUMBER)]
    """The ruling's position among the rulings about the same keys."""
    standing: Standing
    """The rights that the keys have from now on."""
    name: Annotated[str, Meta(max_length=95)]
    """The node's name at that time, for users; "" if only its fingerprint is known."""
    by: Annotated[str, Meta(max_length=95)]
    """The node on which the ruling was made, for users."""
    at_ms: _Time
    """When it was made, in ms since the epoch."""
    until_ms: _Time
    """The time after which no certificate for these keys can be valid."""
    certificate: Annotated[bytes, Meta(max_length=2048)] = b""
    """The delegation, in an AUTHORITY ruling."""

    def rank(self) -> tuple[int, bool]:
        """Sort key. Of two rulings with the same number, made on two sides of a partition, the revocation counts."""
        return self.number, self.standing is Standing.REVOKED


def check_ruling(ruling: Ruling, mesh_id: str) -> None:
    """Raises ``ProtocolViolation`` for a malformed ruling, or one of another mesh."""
    if ruling.mesh_id != mesh_id:
        raise ProtocolViolation(
            "other_mesh", "the signed CA record (a revocation, delegation or role change) belongs to another mesh"
        )
    if len(ruling.subject) not in (KEY_BYTES, FINGERPRINT_BYTES):
        raise ProtocolViolation(
            "malformed_ruling",
            f"invalid CA record: its subject has {len(ruling.subject)} bytes, so it is neither a key nor a fingerprint",
        )
    if any(name and not NAME_PATTERN.fullmatch(name) for name in (ruling.name, ruling.by)):
        raise ProtocolViolation("malformed_ruling", "the CA record has an invalid node name")


class KeyNames(Struct, frozen=True):
    """The two ways in which rulings may name the keys of one node."""

    holder: bytes  # the hash of both public keys
    fingerprint: bytes


class CertifiedKeys(Struct, frozen=True):
    """The keys in a chain of certificates, beginning with the leaf."""

    # Both tuples have one entry per certificate: its node's name, and the names of that node's keys.
    names: tuple[str, ...]
    public_keys: tuple[KeyNames, ...]
    # If this is true, the last node is a delegated CA, and has certified the one before it.
    is_by_delegation: bool
    issued_ms: int = 0  # the start of the machine's certificate


class SignedRuling(Struct, frozen=True):
    """A ruling whose signature has been verified."""

    ruling: Ruling
    signer: KeyNames | None  # the node that signed it; None for the root CA key
    # These are the signed bytes that nodes send and store.
    data: bytes


class RulingBook:
    """Holds all rulings that a node knows, and decides which of them are in force.

    The caller verifies their signatures first. A ruling of the root CA always counts. A ruling of a delegated CA counts
    only while the delegation lasts, and never if it is about another CA. So a stolen delegation cannot revoke the other
    CAs, and all its rulings are void once the root CA revokes it.
    """

    def __init__(self) -> None:
        # This maps a subject, and then a signer, to the signer's latest ruling about that subject.
        self._about: dict[bytes, dict[bytes, SignedRuling]] = {}
        self._root_count = 0  # rulings by the root CA key
        self._delegated_count = 0  # rulings by delegated CAs
        # The digest is a sum of the rulings' hashes, so their order does not matter. It starts at 1, because 0 stands
        # for a message without a digest, such as a poll.
        self.digest = 1

    def __len__(self) -> int:
        return self._root_count + self._delegated_count

    def __iter__(self) -> Iterator[SignedRuling]:
        return iter([signed for about in self._about.values() for signed in about.values()])

    def copy(self) -> RulingBook:
        book = RulingBook()
        for signed in self:
            book._put(signed)
        return book

    # -- queries -----------------------------------------------------------------------------------------------------

    def objection(self, chain: CertifiedKeys) -> tuple[str, Ruling] | None:
        """The reason to refuse this chain: the name of the node in it that a ruling excludes, and the ruling.

        One revoked node anywhere in the chain is enough. A node is also refused if it was certified by a CA that has
        lost its delegation, unless the root CA key has certified it since.
        """
        if not self._about:
            return None
        for name, keys in zip(chain.names, chain.public_keys, strict=True):
            ruling = self.ruling_on(keys)
            if ruling is not None and ruling.standing is Standing.REVOKED:
                return name, ruling
        if chain.is_by_delegation and not self.is_authority(chain.public_keys[-1]):
            ruling = self.in_force(chain.public_keys[-1].holder, root_only=True)
            return (chain.names[-1], ruling) if ruling is not None else None
        return None

    def ruling_on(self, names: KeyNames) -> Ruling | None:
        """The ruling in force for these keys: a revocation, if there is one for their hash or their fingerprint."""
        is_ca = self._has_root_ruling(names.holder, Standing.AUTHORITY)
        by_holder = self.in_force(names.holder, root_only=is_ca)
        by_fingerprint = self.in_force(names.fingerprint, root_only=is_ca)
        for ruling in (by_holder, by_fingerprint):
            if ruling is not None and ruling.standing is Standing.REVOKED:
                return ruling
        return by_holder

    def in_force(self, subject: bytes, *, root_only: bool = False) -> Ruling | None:
        """Return the ruling in force about a subject. With ``root_only``, ignore delegated CAs."""
        root_only = root_only or self._has_root_ruling(subject, Standing.AUTHORITY)
        counted = [
            signed.ruling
            for signed in self._about.get(subject, {}).values()
            if signed.signer is None or (not root_only and self.is_authority(signed.signer))
        ]
        # Ties are broken by the certificate's bytes, so that all nodes choose the same certificate.
        return max(counted, key=lambda ruling: (ruling.rank(), ruling.certificate), default=None)

    def in_force_for(self, subject: bytes, holder: bytes) -> Ruling | None:
        """Like ``in_force``, for an amendment that affects the keys ``holder``.

        An *amendment* is a ruling that decides something else, such as a machine's roles, and has a subject of its own.
        If the affected keys belong to a delegated CA, only the root CA's rulings count.
        """
        return self.in_force(subject, root_only=self._has_root_ruling(holder, Standing.AUTHORITY))

    def is_authority(self, names: KeyNames) -> bool:
        """Whether a node still holds the authority that its certificate gives it, as far as this node knows."""
        return self.delegation_ended_ms(names) is None

    def delegation_ended_ms(self, names: KeyNames) -> int | None:
        """Return the time of the root CA's ruling that ends this node's delegation, or None if there is none."""
        by_root = self._about.get(names.holder, {}).get(_ROOT)
        if by_root is not None and by_root.ruling.standing is not Standing.AUTHORITY:
            return by_root.ruling.at_ms
        if self._has_root_ruling(names.fingerprint, Standing.REVOKED):
            return self._about[names.fingerprint][_ROOT].ruling.at_ms
        return None

    def _has_root_ruling(self, subject: bytes, standing: Standing) -> bool:
        by_root = self._about.get(subject, {}).get(_ROOT)
        return by_root is not None and by_root.ruling.standing is standing

    def next_number(self, subject: bytes) -> int:
        """The number for a new ruling about this subject."""
        return 1 + max((signed.ruling.number for signed in self._about.get(subject, {}).values()), default=0)

    # -- changes -----------------------------------------------------------------------------------------------------

    def add(self, signed: SignedRuling) -> bool:
        """Add a ruling. Returns whether it is new."""
        if signed.signer is not None and not self.is_authority(signed.signer):
            return False
        if signed.signer is not None and signed.ruling.number > MAX_DELEGATE_NUMBER:
            return False
        known = self._about.get(signed.ruling.subject, {}).get(_signer(signed))
        if known is not None and _order(known) >= _order(signed):
            return False
        if known is not None:
            self._drop(known)
        self._put(signed)
        may_end_delegation = signed.signer is None and signed.ruling.standing is not Standing.AUTHORITY
        if may_end_delegation and self._delegated_count:
            self._drop_void()
        return self._make_room(signed)

    def _drop_void(self) -> None:
        """Drop the rulings of CAs that have lost their delegation."""
        for signed in self:
            if signed.signer is not None and not self.is_authority(signed.signer):
                self._drop(signed)

    def _make_room(self, added: SignedRuling) -> bool:
        """Drop the ruling that expires first if there are too many. Returns whether ``added`` is kept.

        Every node drops the same ruling. The clock is not used, because a clock that is years ahead for an hour would
        cancel all revocations.
        """
        is_delegated = added.signer is not None
        count = self._delegated_count if is_delegated else self._root_count
        if count <= MAX_RULINGS:
            return True
        of_same_kind = [signed for signed in self if (signed.signer is not None) is is_delegated]
        first_to_expire = min(of_same_kind, key=lambda signed: (signed.ruling.until_ms, signed.data))
        self._drop(first_to_expire)
        return first_to_expire is not added

    def _put(self, signed: SignedRuling) -> None:
        self._about.setdefault(signed.ruling.subject, {})[_signer(signed)] = signed
        self._count(signed, 1)
        self.digest = (self.digest + _digest_term(signed)) & DIGEST_MASK

    def _drop(self, signed: SignedRuling) -> None:
        about = self._about[signed.ruling.subject]
        del about[_signer(signed)]
        if not about:
            del self._about[signed.ruling.subject]
        self._count(signed, -1)
        self.digest = (self.digest - _digest_term(signed)) & DIGEST_MASK

    def _count(self, signed: SignedRuling, change: int) -> None:
        if signed.signer is None:
            self._root_count += change
        else:
            self._delegated_count += change


def _signer(signed: SignedRuling) -> bytes:
    return signed.signer.holder if signed.signer is not None else _ROOT


def _order(signed: SignedRuling) -> tuple[int, bool, bytes]:
    return (*signed.ruling.rank(), signed.data)


def _digest_term(signed: SignedRuling) -> int:
    return int.from_bytes(hashlib.blake2b(signed.data, digest_size=8).digest(), "big")
