"""The format of the two files of a redo log (``state/weak/redo_log.py``), which lie beside their database.

A file is a sequence of records. Each has a head, and a body that is encrypted if the machine's files are.
"""

from __future__ import annotations

import struct
from pathlib import Path
from typing import Final, NamedTuple
from zlib import crc32

from nacl.exceptions import CryptoError
from nacl.secret import SecretBox

from zmesh.base.sqlite.encryption import StorageKey
from zmesh.base.sqlite.files import with_suffix_added

SUFFIXES: Final = ("-redo0", "-redo1")
# This pattern matches the names of those files.
NAMES: Final = "*-redo[01]"
# The head has the length of the body, its CRC-32, and whether it is encrypted.
_HEAD: Final = struct.Struct(">II?")


def redo_files_of(database: Path) -> list[Path]:
    """The paths of a database's redo log. The files need not exist."""
    return [with_suffix_added(database, suffix) for suffix in SUFFIXES]


class IntactRecords(NamedTuple):
    """The beginning of a file, up to the first record that is incomplete or corrupt."""

    bodies: list[bytes]
    size_bytes: int
    # Whether a corrupt record follows. An incomplete one is normal after a crash during a write.
    is_rest_corrupt: bool


class RecordCodec:
    """Adds and checks the heads of records. With a key, it encrypts their bodies, and still reads plain ones."""

    def __init__(self, key: StorageKey | None) -> None:
        self._box = SecretBox(key.derive("redo log")) if key is not None else None

    def encode(self, body: bytes) -> bytes:
        is_encrypted = False
        if self._box is not None:
            body = self._box.encrypt(body)
            is_encrypted = True
        return _HEAD.pack(len(body), crc32(body, is_encrypted), is_encrypted) + body

    def decode(self, content: bytes) -> IntactRecords:
        bodies: list[bytes] = []
        offset = 0
        while offset + _HEAD.size <= len(content):
            length, checksum, is_encrypted = _HEAD.unpack_from(content, offset)
            start = offset + _HEAD.size
            # A power cut can leave zeros in place of the last records.
            if not length or start + length > len(content):
                break
            body = self._checked_body(content[start : start + length], checksum, is_encrypted=is_encrypted)
            if body is None:
                return IntactRecords(bodies, offset, is_rest_corrupt=True)
            bodies.append(body)
            offset = start + length
        return IntactRecords(bodies, offset, is_rest_corrupt=False)

    def _checked_body(self, stored: bytes, checksum: int, *, is_encrypted: bool) -> bytes | None:
        if crc32(stored, is_encrypted) != checksum:
            return None
        if not is_encrypted:
            return stored
        if self._box is None:
            return None
        try:
            return self._box.decrypt(stored)
        except CryptoError:
            return None
