"""The file format of ``zmesh backup``: an archive of one mesh's directory, with a checksum over everything.

    zmesh backup 1          the format's number, and a line break
    FRAME                   ``BackupHeader`` as JSON
    FRAME FRAME...          for each file: its ``BackupEntry`` as JSON, then its contents in pieces
    an empty FRAME
    32 bytes                BLAKE2b of all before
    32 bytes                BLAKE2b of those 32, keyed if the machine's files are encrypted

A frame is a four-byte big-endian length, followed by that many bytes. If the machine's files are encrypted, so is each
frame after the header, because those frames contain private keys that would let a thief join the mesh.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import os
import re
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final, TypeVar

import msgspec
from msgspec import Struct
from nacl.exceptions import CryptoError
from nacl.secret import SecretBox

from zmesh.base.sqlite.encryption import StorageKey
from zmesh.errors import JournalError

T = TypeVar("T")

FORMAT: Final = 1
PIECE_BYTES: Final = 1024 * 1024
# Encryption adds a nonce and a tag to each piece.
MAX_FRAME_BYTES: Final = PIECE_BYTES + 64
# A path has at most this many parts. The limit also ends a cycle of symbolic links.
MAX_DEPTH: Final = 16
HASH_BYTES: Final = 32
_LENGTH: Final = struct.Struct("!I")
_FIRST_LINE: Final = re.compile(rb"zmesh backup (\d{1,6})\n")


class BackupHeader(Struct, frozen=True, kw_only=True):
    """The description of a backup. It is never encrypted."""

    # The name of the mesh's directory.
    mesh: str
    mesh_id: str
    # The machine's name. On the machine with the root CA key, it is the default name of a node.
    machine: str
    made_ms: int  # The backup was created at this time, in ms since the epoch.
    software: str
    # This identifies the ``StorageKey``. It is empty if the backup is not encrypted.
    key_id: str = ""


class BackupEntry(Struct, frozen=True):
    """The description of one file in a backup."""

    # The path is relative to the mesh's directory.
    path: str
    size: int
    changed_ms: int  # The file was last modified at this time.


class _Cipher:
    """The keys that encrypt a backup's frames and authenticate its checksum. Without a storage key, there are none."""

    def __init__(self, key: StorageKey | None) -> None:
        self.box = SecretBox(key.derive("backup")) if key is not None else None
        self._hash_key = key.derive("backup end") if key is not None else b""

    def keyed_hash(self, digest: bytes) -> bytes:
        return hashlib.blake2b(digest, key=self._hash_key, digest_size=HASH_BYTES).digest()


def _json(value: Struct) -> bytes:
    # Unlike msgspec, ``json`` accepts file names that are not valid UTF-8.
    return json.dumps(msgspec.structs.asdict(value)).encode()


class BackupWriter:
    """Writes a backup: the header at once, then ``add`` for each file, then ``end``. Raises ``OSError``."""

    def __init__(self, file: BinaryIO, header: BackupHeader, key: StorageKey | None) -> None:
        self._file = file
        self._cipher = _Cipher(key)
        self._hash = hashlib.blake2b(digest_size=HASH_BYTES)
        self._write(b"zmesh backup %d\n" % FORMAT)
        self._write_frame(_json(header))

    def add(self, entry: BackupEntry, source: BinaryIO) -> None:
        self._write_encrypted(_json(entry))
        for begin in range(0, entry.size, PIECE_BYTES):
            self._write_encrypted(source.read(min(PIECE_BYTES, entry.size - begin)))

    def end(self) -> None:
        self._write_frame(b"")
        self._file.write(self._hash.digest() + self._cipher.keyed_hash(self._hash.digest()))

    def _write_encrypted(self, data: bytes) -> None:
        self._write_frame(data if self._cipher.box is None else self._cipher.box.encrypt(data))

    def _write_frame(self, data: bytes) -> None:
        self._write(_LENGTH.pack(len(data)))
        self._write(data)

    def _write(self, data: bytes) -> None:
        self._hash.update(data)
        self._file.write(data)


class BackupReader:
    """Checks a backup, and reads its files.

    Raises ``JournalError`` for a file that is no backup or is incomplete, and ``OSError``.
    """

    def __init__(self, file: BinaryIO, name: Path) -> None:
        """Verify the checksum of the whole file first, so that damage is never mistaken for a wrong key."""
        self._file = file
        self._path = name
        self._check_format(file.readline(32))
        begin = file.tell()
        self._digest, self._keyed_hash = self._verify_checksum()
        file.seek(begin)
        self.header = self._parsed(self._read_frame(), BackupHeader)

    def _check_format(self, line: bytes) -> None:
        found = _FIRST_LINE.fullmatch(line)
        if found is None:
            raise JournalError(
                f"{self._path} was not created by 'zmesh backup', or its header is corrupt. If it was created by "
                "'zmesh state backup', restore it with 'zmesh state restore'"
            )
        if int(found[1]) > FORMAT:
            raise JournalError(
                f"the backup {self._path} has format {int(found[1])}, from a newer version of zmesh: upgrade zmesh"
            )

    def _verify_checksum(self) -> tuple[bytes, bytes]:
        """Verify the checksum, and return it together with the keyed hash that follows it."""
        remaining_bytes = self._file.seek(0, os.SEEK_END) - 2 * HASH_BYTES
        digest = hashlib.blake2b(digest_size=HASH_BYTES)
        self._file.seek(0)
        while remaining_bytes > 0:
            piece = self._file.read(min(remaining_bytes, PIECE_BYTES))
            if not piece:
                break
            digest.update(piece)
            remaining_bytes -= len(piece)
        if self._file.read(HASH_BYTES) != digest.digest():
            raise self.damaged("checksum mismatch")
        return digest.digest(), self._file.read(HASH_BYTES)

    def files(self, key: StorageKey | None) -> Iterator[tuple[BackupEntry, Iterator[bytes]]]:
        """Yield each file's entry and an iterator over its contents, which must be consumed before the next file.

        A path that would lead outside the mesh's directory is refused.
        """
        cipher = _Cipher(key)
        if not hmac.compare_digest(cipher.keyed_hash(self._digest), self._keyed_hash):
            raise self.damaged("its trailer does not match its contents")
        while frame := self._read_frame():
            entry = self._parsed(self._decrypt(frame, cipher), BackupEntry)
            parts = entry.path.split("/")
            if len(parts) > MAX_DEPTH or "\0" in entry.path or {"", ".", ".."} & set(parts):
                raise JournalError(
                    f"the backup {self._path} contains the path {entry.path!r:.200}, which is outside the home "
                    "directory: zmesh did not create this file, so do not trust it"
                )
            yield entry, self._pieces(entry.size, cipher)

    def _pieces(self, remaining_bytes: int, cipher: _Cipher) -> Iterator[bytes]:
        while remaining_bytes:
            piece = self._decrypt(self._read_frame(), cipher)
            if not 0 < len(piece) <= remaining_bytes:
                raise self.damaged("a file in it has the wrong size")
            remaining_bytes -= len(piece)
            yield piece

    def _read_frame(self) -> bytes:
        head = self._file.read(_LENGTH.size)
        size = _LENGTH.unpack(head)[0] if len(head) == _LENGTH.size else None
        if size is None or size > MAX_FRAME_BYTES:
            raise self.damaged("a block has an invalid length")
        return self._file.read(size)

    def _decrypt(self, frame: bytes, cipher: _Cipher) -> bytes:
        try:
            return frame if cipher.box is None else cipher.box.decrypt(frame)
        except CryptoError, ValueError:
            raise self.damaged("a block cannot be decrypted") from None

    def _parsed(self, data: bytes, kind: type[T]) -> T:
        try:
            return msgspec.convert(json.loads(data), kind)
        except ValueError, msgspec.MsgspecError, RecursionError:
            raise self.damaged("a block cannot be read") from None

    def damaged(self, why: str) -> JournalError:
        return JournalError(
            f"the backup {self._path} is corrupt or truncated ({why}): copy it again, or use another backup"
        )
