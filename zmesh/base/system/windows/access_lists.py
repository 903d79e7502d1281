"""Decides whether a file's access control list (ACL) lets other users in.

Windows identifies each user and group by a security identifier (SID). An ACL is a list of entries, each of which allows
or denies some rights to one SID. The layouts are those of ``ACL``, ``ACCESS_ALLOWED_ACE`` and ``SID`` in winnt.h.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from typing import Final

from zmesh.base.system.common import FileAccess

EVERYONE: Final = "S-1-1-0"
# SYSTEM and the administrators can read every file anyway, like root. An elevated program's files belong to the latter.
_PRIVILEGED: Final = ("S-1-5-18", "S-1-5-32-544")
# CREATOR OWNER and OWNER RIGHTS stand for the owner, who is checked separately.
_OWNER_ALIASES: Final = ("S-1-3-0", "S-1-3-4")

_ALL_RIGHTS: Final = 0xFFFF_FFFF
# SYNCHRONIZE, READ_CONTROL and FILE_READ_ATTRIBUTES reveal no contents.
_METADATA_RIGHTS: Final = 0x10_0000 | 0x2_0000 | 0x80
# These are GENERIC_READ, GENERIC_EXECUTE, FILE_EXECUTE, FILE_READ_EA and FILE_READ_DATA.
_READ_RIGHTS: Final = 0x8000_0000 | 0x2000_0000 | 0x20 | 0x8 | 0x1

ACL_HEADER: Final = struct.Struct("<2xHH2x")  # the size in bytes, and the number of entries
_ENTRY_HEADER: Final = struct.Struct("<BxHI")  # the type, the size in bytes, and the rights
_ALLOWING_TYPES: Final = (0x0, 0x9)  # ACCESS_ALLOWED, and its CALLBACK variant
_DENYING_TYPES: Final = (0x1, 0x6, 0xA, 0xC)  # ACCESS_DENIED, and its OBJECT, CALLBACK and CALLBACK_OBJECT variants


def owner_only(user: str, *, is_directory: bool) -> str:
    """A security descriptor, as SDDL text, that gives all rights to one SID, and inherits none from its parent."""
    # "O:" names the owner, and "D:P" begins an ACL that inherits nothing. Its entry allows ("A") full access ("FA").
    # With "OICI", a directory's files and subdirectories inherit that entry.
    inheritance = "OICI" if is_directory else ""
    return f"O:{user}D:P(A;{inheritance};FA;;;{user})"


def evaluate_access(user: str, owner: str, acl: bytes | None, name_of: Callable[[str], str]) -> FileAccess:
    """Find out who besides ``user`` may use a file. ``name_of`` translates a SID for messages.

    The result errs on the side of caution. Entries that deny are ignored, and entries that only apply to a directory's
    future files count for the directory itself.
    """
    trusted = (user, *_PRIVILEGED)
    others = set()
    can_others_write = False
    for sid, rights in _grants(acl):
        if sid in trusted or sid in _OWNER_ALIASES:
            continue
        if rights & ~_METADATA_RIGHTS:
            others.add(sid)
        if rights & ~(_METADATA_RIGHTS | _READ_RIGHTS):
            can_others_write = True
    return FileAccess(
        other_owner="" if owner in trusted else name_of(owner),
        is_private=not others,
        can_others_write=can_others_write,
        permissions=", ".join(sorted(map(name_of, others))),
    )


def _grants(acl: bytes | None) -> Iterator[tuple[str, int]]:
    """Yield the SID and the rights of each entry that allows something."""
    if acl is None:  # A file without an ACL is unprotected, as on a FAT drive.
        yield EVERYONE, _ALL_RIGHTS
        return
    _, count = ACL_HEADER.unpack_from(acl)
    offset = ACL_HEADER.size
    for _ in range(count):
        entry_type, size, rights = _ENTRY_HEADER.unpack_from(acl, offset)
        if entry_type in _ALLOWING_TYPES:
            yield format_sid(acl[offset + _ENTRY_HEADER.size :]), rights
        elif entry_type not in _DENYING_TYPES:  # An entry of an unknown type could apply to anybody.
            yield EVERYONE, rights
        offset += size


def format_sid(data: bytes) -> str:
    """The usual notation of the binary SID at the beginning of ``data``."""
    revision, count, authority = struct.unpack_from("BB6s", data)
    subauthorities = struct.unpack_from(f"<8x{count}I", data)
    return "-".join(map(str, ("S", revision, int.from_bytes(authority), *subauthorities)))
