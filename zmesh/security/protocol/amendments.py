"""Amendments: further kinds of CA decisions, stored in the format of a ruling (docs/spec/04-trust.md, section 8).

A ``Ruling`` is a signed decision of a certificate authority (CA). A plain ruling revokes a machine, reinstates it, or
gives it a *delegation*: the right to act as a CA too. An *amendment* decides something else, such as a machine's roles.

An amendment is encoded like the reinstatement of a machine that does not exist:

    field of Ruling   in a reinstatement             in an amendment
    standing          MEMBER                         MEMBER
    subject           identifies a machine's keys    a hash of what is amended, which matches no keys
    certificate       empty                          the encoded ``Amendment`` or ``NameRelease``
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Iterable, Mapping
from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct

from zmesh.security.protocol.chains import AUTHORITY_ROLE, EPHEMERAL_MARK, MAX_ROLE_LENGTH, MAX_ROLES
from zmesh.security.protocol.rulings import Ruling, Standing


class AmendmentKind(enum.StrEnum):
    """What an ``Amendment`` does. The release of a name has other fields, and so its own class, ``NameRelease``."""

    ROLES = "roles"
    WITHDRAWAL = "withdrawal"
    POLICY_TERM = "term"


class Amendment(Struct, frozen=True, array_like=True):
    """The content of an amendment, which is encoded in its ruling's field ``certificate``."""

    kind: AmendmentKind
    # This identifies what is amended. The three constructors below show its form for each kind.
    about: bytes
    roles: Annotated[tuple[Annotated[str, Meta(max_length=MAX_ROLE_LENGTH)], ...], Meta(max_length=MAX_ROLES)] = ()

    @classmethod
    def setting_roles(cls, key_hash: bytes, roles: tuple[str, ...]) -> Amendment:
        """New roles for the machine whose public keys have this hash."""
        return cls(AmendmentKind.ROLES, key_hash, roles)

    @classmethod
    def beginning_policy_term(cls, term: int, former_ca: bytes) -> Amendment:
        """The start of a *term*: a new range of numbers for access policies, above all earlier ones.

        When a machine loses its delegation, the root CA begins a term, so that the machine's policies stop counting
        (``policy/terms.py``). ``former_ca`` identifies that machine's keys, or is empty if there is no such machine.
        """
        return cls(AmendmentKind.POLICY_TERM, former_ca + term.to_bytes(4, "big"))

    @classmethod
    def withdrawing(cls, label: str) -> Amendment:
        """The withdrawal of the invitation whose public id is ``label``."""
        return cls(AmendmentKind.WITHDRAWAL, label.encode())

    @property
    def subject(self) -> bytes:
        """The subject of its ruling. Later amendments about the same thing have the same one."""
        return _subject_of(self.kind, self.about)


class NameRelease(Struct, frozen=True, array_like=True):
    """The content of a ruling that takes a name away from the machines that have had it.

    It cancels every certificate for the name that was issued before the ruling's ``number``, which is a time, except
    those of the ``successor``. A later release replaces it, so a name that changes hands often needs only one ruling.
    """

    kind: Literal["release"]
    name: str
    successor: bytes  # the hash of the keys that have the name now; empty if the name is free

    @classmethod
    def of(cls, name: str, successor: bytes = b"") -> NameRelease:
        return cls("release", name, successor)

    @property
    def subject(self) -> bytes:
        """The subject of its ruling."""
        return _subject_of(self.kind, self.name.encode())


def _subject_of(kind: str, about: bytes) -> bytes:
    return hashlib.blake2b(b"zmesh amendment 1\0%s\0%s" % (kind.encode(), about), digest_size=32).digest()


_decode = msgspec.msgpack.Decoder(Amendment).decode
_decode_release = msgspec.msgpack.Decoder(NameRelease).decode


def is_amendment(ruling: Ruling) -> bool:
    """Whether a ruling is an amendment, even one whose content cannot be parsed."""
    return ruling.standing is Standing.MEMBER and bool(ruling.certificate)


def amendment_in(ruling: Ruling) -> Amendment | None:
    """The content of a ruling; None if it is not an amendment that this version knows."""
    if not is_amendment(ruling):
        return None
    try:
        amendment = _decode(ruling.certificate)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None
    return amendment if amendment.subject == ruling.subject else None


def release_in(ruling: Ruling) -> NameRelease | None:
    """The content of a ruling that releases a name; None for any other ruling."""
    if not is_amendment(ruling):
        return None
    try:
        release = _decode_release(ruling.certificate)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None
    return release if release.subject == ruling.subject else None


def without_ephemeral_mark(roles: Iterable[str]) -> tuple[str, ...]:
    """Drop the pseudo-role by which a certificate marks a short-lived machine, such as an autoscaled worker."""
    return tuple(role for role in roles if role != EPHEMERAL_MARK)


class RoleChanges(Struct, frozen=True):
    """The roles that have changed since machines were certified. A machine is identified by the hash of its keys."""

    # These roles replace those in each machine's certificate.
    given: Mapping[bytes, tuple[str, ...]] = {}
    # These machines have no delegation, although their certificates may still have the role ``authority``.
    without_delegation: frozenset[bytes] = frozenset()

    def roles_of(self, holder: bytes, certified: tuple[str, ...]) -> tuple[str, ...]:
        """The roles of the machine with the key hash ``holder``. ``certified`` are those in its certificate."""
        has_delegation = AUTHORITY_ROLE in certified and holder not in self.without_delegation
        others = (role for role in without_ephemeral_mark(self.given.get(holder, certified)) if role != AUTHORITY_ROLE)
        return (AUTHORITY_ROLE, *others) if has_delegation else tuple(others)
