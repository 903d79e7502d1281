"""Amendments: rulings that change a machine's roles, withdraw an invitation, release a name, or begin a term.

A *ruling* is a CA's signed decision. Normally its ``subject`` is the hash of a machine's keys, which it revokes,
reinstates or makes a CA. An amendment reuses that format for other decisions: its subject is a hash of what it is
about, and its content is in the field ``certificate``. A *term* is a range of policy numbers (``policy/terms.py``).

Nodes of earlier versions do not know amendments, but must store them and pass them on, so that all nodes have the same
rulings. An amendment therefore has ``Standing.MEMBER``, like a ruling that undoes a revocation. Its subject matches no
machine's keys, so it has no effect on such a node (docs/spec/04-trust.md, section 8).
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
    TERM = "term"


class Amendment(Struct, frozen=True, array_like=True):
    """The content of an amendment, which is encoded in its ruling's field ``certificate``."""

    kind: AmendmentKind
    # For ROLES, ``about`` is the hash of a machine's keys. For WITHDRAWAL, it is the label of an invitation. For TERM,
    # it identifies the former delegated CA's keys and the term.
    about: bytes
    roles: Annotated[tuple[Annotated[str, Meta(max_length=MAX_ROLE_LENGTH)], ...], Meta(max_length=MAX_ROLES)] = ()

    @classmethod
    def withdrawing(cls, label: str) -> Amendment:
        """The withdrawal of an invitation."""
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
    """Whether a ruling is an amendment, perhaps of a kind that only a later version knows."""
    return ruling.standing is Standing.MEMBER and bool(ruling.certificate)


def amendment_in(ruling: Ruling) -> Amendment | None:
    """The content of a ruling; None if it is not an amendment that this version knows."""
    if not is_amendment(ruling):
        return None
    try:
        amendment = _decode(ruling.certificate)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None
    return amendment if amendment.subject == ruling.subject else None


def release_in(ruling: Ruling) -> NameRelease | None:
    """The content of a ruling that releases a name; None for any other ruling."""
    if not is_amendment(ruling):
        return None
    try:
        release = _decode_release(ruling.certificate)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None
    return release if release.subject == ruling.subject else None


def without_mark(roles: Iterable[str]) -> tuple[str, ...]:
    """The roles that users have given: the mark of an ephemeral machine is stored among them, but is no role."""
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
        others = (role for role in without_mark(self.given.get(holder, certified)) if role != AUTHORITY_ROLE)
        return (AUTHORITY_ROLE, *others) if has_delegation else tuple(others)
