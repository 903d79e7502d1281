"""Amendments: rulings that change a machine's roles, or withdraw an invitation (docs/spec/04-trust.md, section 8).

An amendment has the form of a ruling that reinstates keys which nobody has. So nodes of earlier versions store it and
pass it on, and their digests stay equal to those of the others, although it means nothing to them.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Mapping
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from zmesh.security.protocol.chains import AUTHORITY_ROLE, MAX_ROLE_LENGTH, MAX_ROLES
from zmesh.security.protocol.rulings import Ruling, Standing


class AmendmentKind(enum.StrEnum):
    """What an amendment does."""

    ROLES = "roles"
    WITHDRAWAL = "withdrawal"


class Amendment(Struct, frozen=True, array_like=True):
    """The content of such a ruling."""

    kind: AmendmentKind
    about: bytes  # the hash of a machine's keys, or the label of an invitation
    roles: Annotated[tuple[Annotated[str, Meta(max_length=MAX_ROLE_LENGTH)], ...], Meta(max_length=MAX_ROLES)] = ()

    @classmethod
    def withdrawing(cls, label: str) -> Amendment:
        """The withdrawal of an invitation."""
        return cls(AmendmentKind.WITHDRAWAL, label.encode())

    @property
    def subject(self) -> bytes:
        """The subject of its ruling. Later amendments about the same thing have the same one."""
        return hashlib.blake2b(b"zmesh amendment 1\0%s\0%s" % (self.kind.encode(), self.about), digest_size=32).digest()


_decode = msgspec.msgpack.Decoder(Amendment).decode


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


class RoleChanges(Struct, frozen=True):
    """Where the roles of machines differ from those in their certificates. Keys are the hashes of their keys."""

    given: Mapping[bytes, tuple[str, ...]] = {}
    without_share: frozenset[bytes] = frozenset()  # their certificates may still have the role ``authority``

    def roles_of(self, holder: bytes, certified: tuple[str, ...]) -> tuple[str, ...]:
        """The roles that count for a machine."""
        has_share = AUTHORITY_ROLE in certified and holder not in self.without_share
        others = (role for role in self.given.get(holder, certified) if role != AUTHORITY_ROLE)
        return (AUTHORITY_ROLE, *others) if has_share else tuple(others)
