"""The key of a mesh's encrypted files on this machine, and connections to encrypted SQLite files.

    HOME/MESH/encryption.json    marks the files as encrypted, and names their key: { "version", "key_id" }
    HOME/MESH/storage.key        the key, 64 hexadecimal digits; absent if ZMESH_STORAGE_KEY_FILE names another file

SQLCipher encrypts whole pages, including the names of tables, and detects changed ones. ``EncryptedConnection`` can be
used like any ``sqlite3.Connection``, and raises the errors of ``sqlite3``.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import sqlite3
import zlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeVar, cast

from msgspec import Struct

from zmesh.base.config import user_path
from zmesh.base.extras import install_advice
from zmesh.base.sqlite.connections import open_connection
from zmesh.base.text_files import read_text
from zmesh.errors import JournalError

if TYPE_CHECKING:
    from types import ModuleType

P = ParamSpec("P")
T = TypeVar("T")

# These two files are in the mesh's directory. The *mark* is the file that says that the other files are encrypted.
MARK: Final = "encryption.json"
KEY: Final = "storage.key"
KEY_VARIABLE: Final = "ZMESH_STORAGE_KEY_FILE"
VERSION: Final = 1
KEY_BYTES: Final = 32
# The mark is searched this many directories above a file, such as HOME/MESH/nodes/NAME/state.sqlite.
MARK_SEARCH_LEVELS: Final = 4
PLAIN_HEADER: Final = b"SQLite format 3\0"
# The first line of an audit log has at most this size.
MAX_HEADER_BYTES: Final = 1024
BYTE_VALUES: Final = 256
# Encrypting a file waits this long for another process to close it.
ENCRYPTION_LOCK_WAIT_S: Final = 5.0


class StorageKey(Struct, frozen=True):
    """The key of a mesh's files on this machine. ``repr`` does not show it."""

    secret: bytes

    def __repr__(self) -> str:
        return f"StorageKey({self.key_id})"

    def __reduce__(self) -> str:
        raise TypeError("StorageKey is a secret and cannot be pickled")

    @property
    def key_id(self) -> str:
        """Identifies the key without revealing anything about it."""
        return self.derive("id").hex()[:16]

    def derive(self, purpose: str) -> bytes:
        """Derive a 32-byte key for one purpose."""
        return hashlib.blake2b(purpose.encode(), key=self.secret, digest_size=KEY_BYTES).digest()


def find_key(path: Path) -> StorageKey | None:
    """The key of a file below a mesh's directory; None if it must not be encrypted. Raises ``JournalError``."""
    # The file's own directory is tried first as the caller wrote it, and then the absolute paths from there upwards.
    for directory in (path.parent, *path.absolute().parents[:MARK_SEARCH_LEVELS]):
        try:
            mark_json = (directory / MARK).read_bytes()
        except FileNotFoundError, NotADirectoryError:
            continue
        except OSError as error:
            raise JournalError(f"cannot read {directory / MARK}: {error.strerror}") from None
        return _checked_key(directory, mark_json)
    return None


def _checked_key(directory: Path, mark_json: bytes) -> StorageKey:
    try:
        mark = json.loads(mark_json)
        version = int(mark["version"])
        key_id = str(mark["key_id"])
    except ValueError, KeyError, TypeError:
        raise JournalError(f"{directory / MARK} is corrupt: restore it from a backup") from None
    if version > VERSION:
        raise JournalError(f"the files in {directory} were encrypted by a newer version of zmesh: upgrade zmesh")
    key = read_key(directory)
    if key is None:
        raise JournalError(
            f"the files in {directory} are encrypted, but the key is missing: restore {key_file(directory)}, or set "
            f"{KEY_VARIABLE} to the path of the key file"
        )
    if key.key_id != key_id:
        raise JournalError(
            f"the files in {directory} are not encrypted with the key in {key_file(directory)} (its id is "
            f"{key.key_id}, but they need {key_id}): restore the correct key"
        )
    return key


def check_mark(directory: Path) -> None:
    """Raise ``JournalError`` if a mesh's files are encrypted and their mark is lost: they would seem damaged."""
    if not (directory / MARK).exists() and encrypted_line(directory):
        raise JournalError(
            f"the files in {directory} are encrypted, but {MARK} is missing: run 'zmesh encrypt' to recreate it"
        )


def encrypted_line(directory: Path) -> bytes:
    """Return the first line of the mesh's latest audit log if it is encrypted, or else empty bytes.

    The line shows that the mesh's files are encrypted. A journal would show that too, but SQLite may have it open
    in this process, and on POSIX, closing any descriptor of a file releases all of the process's locks on it.
    """
    logs = sorted(directory.glob("audit/*.jsonl"))
    if not logs:
        return b""
    with suppress(OSError), logs[-1].open("rb") as file:
        line = file.readline(MAX_HEADER_BYTES)
        # An encrypted line is base64, whereas a plain one is JSON.
        if re.fullmatch(rb"[A-Za-z0-9+/]{100,}=*\n", line):
            return line.strip()
    return b""


def key_file(directory: Path) -> Path:
    """The path of the key for a mesh's directory."""
    given = os.environ.get(KEY_VARIABLE, "").strip()
    return user_path(given) if given else directory / KEY


def read_key(directory: Path) -> StorageKey | None:
    """Read the key of a mesh's directory; None if there is no file. Raises ``JournalError``."""
    return read_key_file(key_file(directory))


def read_key_file(path: Path) -> StorageKey | None:
    try:
        text = read_text(path).strip()
        if len(text) == 2 * KEY_BYTES:
            return StorageKey(bytes.fromhex(text))
    except FileNotFoundError:
        return None
    except OSError as error:
        raise JournalError(
            f"cannot read the key file {path} ({error.strerror}): check the file and its permissions"
        ) from None
    except ValueError:
        pass  # The error below reports this, without quoting a secret.
    raise JournalError(
        f"{path} is not a valid key file: it must contain {2 * KEY_BYTES} hexadecimal digits (`openssl rand -hex 32`)"
    )


# -- connections -------------------------------------------------------------------------------------------------------


def is_plain(path: Path) -> bool:
    """Whether there is an SQLite file that is not encrypted."""
    try:
        with path.open("rb") as file:
            return file.read(len(PLAIN_HEADER)) == PLAIN_HEADER
    except FileNotFoundError:
        return False


def looks_encrypted(page: bytes) -> bool:
    """Whether the first page of a file is as random as an encrypted one, which has no header."""
    if page.startswith(PLAIN_HEADER):
        return False
    # Random data has every byte value, and cannot be compressed.
    return len(set(page)) == BYTE_VALUES and len(zlib.compress(page)) > len(page)


def connect_encrypted(path: Path, key: StorageKey, page_bytes: int, **options: Any) -> sqlite3.Connection:
    """Like ``open_connection``, for a file that is encrypted or new. Raises ``JournalError``."""
    connection = open_connection(path, _connection_class(), **options)
    # SQLCipher would otherwise also write each raised error to standard error.
    connection.execute("PRAGMA cipher_log_level = NONE")
    connection.execute(f"PRAGMA key = \"x'{key.derive('sqlite').hex()}'\"")
    connection.execute(f"PRAGMA cipher_page_size = {page_bytes}")
    return connection


def encrypt_file(path: Path, new: Path, key: StorageKey, page_bytes: int) -> None:
    """Copy a plain file into the empty file ``new``, encrypted. Raises ``sqlite3.Error``."""
    source = open_connection(path, _connection_class(), lock_wait_s=ENCRYPTION_LOCK_WAIT_S)
    try:
        source.execute("PRAGMA locking_mode = EXCLUSIVE")
        # This fails if another process has the file open.
        source.execute("BEGIN IMMEDIATE")
        source.execute("COMMIT")
        source.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        source.execute(f"ATTACH DATABASE ? AS encrypted KEY \"x'{key.derive('sqlite').hex()}'\"", (str(new),))
        source.execute(f"PRAGMA encrypted.cipher_page_size = {page_bytes}")
        source.execute("PRAGMA encrypted.auto_vacuum = INCREMENTAL")
        source.execute("SELECT sqlcipher_export('encrypted')").fetchone()
        (version,) = source.execute("PRAGMA main.user_version").fetchone()
        source.execute(f"PRAGMA encrypted.user_version = {int(version)}")
        source.execute("DETACH DATABASE encrypted")
    finally:
        source.close()


def check_driver() -> None:
    """Raise ``JournalError`` if SQLCipher is not installed."""
    _driver()


def _driver() -> ModuleType:
    try:
        from sqlcipher3 import dbapi2
    except ImportError:
        raise JournalError(f"encrypted files need the package sqlcipher3; {install_advice('encryption')}") from None
    return cast("ModuleType", dbapi2)


@cache
def _connection_class() -> type:
    """Derive a connection class from SQLCipher's, whose methods and cursors raise the errors of ``sqlite3``.

    The class is built at run time, because its base class is in an optional package.
    """
    driver = _driver()

    def translated(method: Callable[P, T]) -> Callable[P, T]:
        def call(*arguments: P.args, **named: P.kwargs) -> T:
            try:
                return method(*arguments, **named)
            except driver.Error as error:
                raise _translate(error) from error

        return call

    def subclass(name: str, base: type, methods: Iterable[str], overrides: dict[str, object]) -> type:
        wrapped = {method: translated(getattr(base, method)) for method in methods}
        return type(name, (base,), wrapped | overrides)

    cursor_methods = ("execute", "executemany", "executescript", "fetchone", "fetchmany", "fetchall", "__next__")
    cursor = subclass("EncryptedCursor", driver.Cursor, cursor_methods, {})
    open_cursor = driver.Connection.cursor
    connection_methods = ("execute", "executemany", "executescript", "commit", "rollback", "backup", "close")
    return subclass(
        "EncryptedConnection",
        driver.Connection,
        connection_methods,
        {"cursor": lambda self, factory=cursor: open_cursor(self, factory)},
    )


def _translate(error: Exception) -> sqlite3.Error:
    kind = getattr(sqlite3, type(error).__name__, sqlite3.OperationalError)
    translated: sqlite3.Error = kind(*error.args)
    translated.sqlite_errorcode = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR)
    translated.sqlite_errorname = getattr(error, "sqlite_errorname", "SQLITE_ERROR")
    return translated
