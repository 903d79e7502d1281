"""Encrypts the files of a mesh on this machine: durable messages, dead letters, shared state, and the audit log.

``encrypt_mesh`` first writes a *mark file*, which declares the directory encrypted and identifies the key. From then
on, any process that opens an unencrypted file encrypts it first. So if this process is killed half-way, all files can
still be read. ``zmesh/base/sqlite/encryption.py`` finds the key.

Within the mesh's directory, ``MARK`` names the mark file, ``KEY`` the default key file, and ``DIRECTORY`` the folder of
the audit log. The *driver* is SQLCipher, which encrypts SQLite files and may not be installed.
"""

from __future__ import annotations

import json
import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from msgspec import Struct

from zmesh.base.sqlite.encryption import (
    KEY,
    KEY_BYTES,
    KEY_VARIABLE,
    MARK,
    VERSION,
    StorageKey,
    check_driver,
    check_mark,
    encrypted_line,
    find_key,
    is_plain,
    key_file,
    read_key,
)
from zmesh.base.sqlite.files import connect
from zmesh.errors import JournalError, KeystoreError, UsageError
from zmesh.security.auditing.log import DIRECTORY, AuditFiles, LineBox
from zmesh.security.crypto.keys import explained, write_private
from zmesh.security.redo_files import NAMES, RecordCodec


class EncryptedFiles(Struct, frozen=True):
    """The files that were encrypted. ``remaining`` has those that could not be, each with the reason."""

    key_file: str
    """The path of the file with the key."""
    key_id: str
    """Identifies the key without revealing it."""
    files: tuple[str, ...]
    """The files that were encrypted."""
    remaining: tuple[str, ...] = ()
    """The files that are still unencrypted, each with the reason."""


def encrypt_mesh(directory: Path) -> EncryptedFiles:
    """Encrypt the files in a mesh's directory. No node may be running. Another call encrypts the remaining files.

    The key is the existing one, the one that ``ZMESH_STORAGE_KEY_FILE`` names, or a new one. Raises ``KeystoreError``,
    ``JournalError``, ``UsageError``.
    """
    check_driver()
    key = _load_or_create_key(directory)
    if not (directory / MARK).exists():
        mark = {"version": VERSION, "key_id": key.key_id}
        write_private(directory / MARK, json.dumps(mark).encode())
    check_key(directory)
    done = []
    remaining = []
    for path in _plain_files(directory):
        try:
            # Opening the file encrypts it, now that the mark file exists.
            with closing(connect(path)):
                done.append(str(path))
        except (JournalError, OSError, sqlite3.Error) as error:
            remaining.append(f"{path}: {error}")
    for path in sorted(directory.glob(f"nodes/*/{NAMES}")):
        if _encrypt_redo_file(path, key):
            done.append(str(path))
    AuditFiles(directory).encrypt()
    return EncryptedFiles(str(key_file(directory)), key.key_id, tuple(done), tuple(remaining))


def _encrypt_redo_file(path: Path, key: StorageKey) -> bool:
    """Encrypt the last writes of a killed node. Returns whether the file has any."""
    codec = RecordCodec(key)
    with explained("read", path):
        content = path.read_bytes()
    if content:
        write_private(path, b"".join(map(codec.encode, codec.decode(content).bodies)))
    return bool(content)


def _load_or_create_key(directory: Path) -> StorageKey:
    """Return the key to encrypt with. A new key is created only if nothing is encrypted yet."""
    key = read_key(directory)
    file = key_file(directory)
    # If the environment variable names another key file, the user must provide that file.
    if key is None and file != directory / KEY:
        raise UsageError(
            f"there is no key in {file} ({KEY_VARIABLE}): generate one with `openssl rand -hex {KEY_BYTES}`"
        )
    # An encrypted line of the audit log shows that a key is already in use, even if the mark file was lost. The present
    # key must be able to decrypt that line.
    line = encrypted_line(directory)
    if key is not None:
        # ``open`` returns b"" for a line that it cannot decrypt.
        is_wrong_key = line and LineBox(key).open([line]) == [b""]
        # If the mark file exists, ``check_key`` reports a wrong key.
        if is_wrong_key and not (directory / MARK).exists():
            raise KeystoreError(
                f"the files in {directory} are not encrypted with the key in {file}: restore the correct key"
            )
        return key

    if line or (directory / MARK).exists():
        raise KeystoreError(f"the files in {directory} are encrypted, but the key is missing: restore it")
    write_private(directory / KEY, f"{os.urandom(KEY_BYTES).hex()}\n".encode())
    key = read_key(directory)
    if key is None:
        raise KeystoreError(f"the key {directory / KEY} has just been removed: restore it")
    return key


def check_key(directory: Path) -> None:
    """Raise ``KeystoreError`` if a mesh's files are encrypted, and this process lacks the right key or the driver."""
    try:
        # ``find_key`` takes any path inside the mesh's directory, and returns None if there is no mark file.
        if find_key(directory / DIRECTORY) is not None:
            check_driver()
        check_mark(directory)
    except JournalError as error:
        raise KeystoreError(str(error)) from None


def _plain_files(directory: Path) -> Iterator[Path]:
    """All files that are not encrypted yet, including unreadable ones that were renamed and replaced."""
    return (path for path in sorted((directory / "nodes").glob("*/*.sqlite*")) if is_plain(path))
