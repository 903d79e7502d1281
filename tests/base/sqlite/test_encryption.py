"""Encrypted files: nothing of them can be read without the key, and a missing or wrong one is no damage."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path

import pytest

from tests.security.makers import founded
from zmesh import JournalError, UsageError, back_up_state, restore_state
from zmesh.base.sqlite.encryption import KEY, KEY_VARIABLE, find_key
from zmesh.base.sqlite.files import connect
from zmesh.base.sqlite.journal import Journal, wait_for
from zmesh.security import AuditEntry, AuditEvent
from zmesh.security.keystore import Keystore
from zmesh.state.weak.tables import SHARDS_FILE, ShardChange, Shards

pytest.importorskip("sqlcipher3")

SECRET = b"the secret of the house"


def write(path: Path, text: bytes = SECRET) -> None:
    journal = Journal(path, SHARDS_FILE)
    done = threading.Event()
    Shards(journal).store([ShardChange(3, b"context", {"key": text})], lambda _, error: done.set())
    assert done.wait(30)
    journal.close()


def read(path: Path) -> dict[str, bytes]:
    journal = Journal(path, SHARDS_FILE)
    try:
        assert journal.set_aside is None, journal.reason
        return Shards(journal).load_now(3).items
    finally:
        journal.close()


@pytest.fixture
def keystore(tmp_path: Path) -> Keystore:
    return founded(tmp_path / "home")


@pytest.fixture
def file(keystore: Keystore, tmp_path: Path) -> Path:
    """Where a node keeps shared state. Nothing is there yet."""
    directory = tmp_path / "home" / "lab" / "nodes" / "desk"
    directory.mkdir(parents=True)
    return directory / "state.sqlite"


def test_an_encrypted_file_stays_so_when_it_is_scrubbed(keystore: Keystore, file: Path) -> None:
    keystore.encrypt()
    write(file)
    with closing(Journal(file, SHARDS_FILE)) as journal:
        wait_for(lambda done: journal.scrub(done, rewrites=True))
    assert read(file) == {"key": SECRET}
    assert SECRET not in file.read_bytes()


def test_a_new_file_is_encrypted_from_its_first_byte(keystore: Keystore, file: Path) -> None:
    keystore.encrypt()
    write(file)
    assert read(file) == {"key": SECRET}
    data = file.read_bytes()
    assert SECRET not in data
    assert b"CREATE TABLE" not in data
    assert b"SQLite" not in data


def test_the_log_of_a_killed_process_is_encrypted_too(keystore: Keystore, file: Path) -> None:
    keystore.encrypt()
    write(file)
    with closing(connect(file)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("CREATE TABLE later (text BLOB)")
        connection.execute("INSERT INTO later VALUES (?)", (SECRET * 100,))
        log = file.with_name(f"{file.name}-wal").read_bytes()
        assert len(log) > 100 * len(SECRET)
        assert SECRET not in log


def test_what_is_there_is_encrypted_by_the_command_and_again_changes_nothing(keystore: Keystore, file: Path) -> None:
    write(file)
    aside = file.with_name("state.sqlite.replaced-1")
    aside.write_bytes(file.read_bytes())
    assert SECRET in file.read_bytes()
    assert keystore.encrypt().files == (str(file), str(aside))
    assert SECRET not in file.read_bytes() + aside.read_bytes()
    assert read(file) == {"key": SECRET}
    assert keystore.encrypt().files == ()


def test_a_file_that_cannot_be_encrypted_is_named(keystore: Keystore, file: Path) -> None:
    write(file)
    damaged = file.with_name("messages.sqlite.corrupt-1")
    damaged.write_bytes(b"SQLite format 3\0" + b"x" * 20_000)
    (remaining,) = keystore.encrypt().remaining
    assert remaining.startswith(f"{damaged}: ")


def test_a_lost_key_is_said_and_nothing_is_taken_for_damaged(keystore: Keystore, file: Path) -> None:
    keystore.encrypt()
    write(file)
    key = file.parents[2] / KEY
    kept = key.read_bytes()
    key.unlink()
    with pytest.raises(JournalError, match=f"the key is missing: restore {key}, or set"):
        read(file)
    key.write_text("ab" * 32)
    with pytest.raises(JournalError, match="are not encrypted with the key in"):
        read(file)
    key.write_text("secret")
    with pytest.raises(JournalError, match="is not a valid key file: it must contain 64 hexadecimal digits") as results:
        read(file)
    assert "'secret'" not in str(results.value)
    assert sorted(path.name for path in file.parent.iterdir()) == [file.name, f"{file.name}-reserve"]
    key.write_bytes(kept)
    assert read(file) == {"key": SECRET}


def test_the_key_can_be_given_at_the_start(
    keystore: Keystore, file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    given = tmp_path / "given"
    monkeypatch.setenv("HOME", str(given.parent))
    monkeypatch.setenv(KEY_VARIABLE, f"~/{given.name}")  # no shell replaces the ~ in a service's file
    with pytest.raises(UsageError, match="there is no key in"):
        keystore.encrypt()
    given.write_bytes(b"\xef\xbb\xbf" + b"0f" * 32 + b"\r\n")  # as Windows saves it
    assert keystore.encrypt().key_file == str(given)
    write(file)
    assert not (file.parents[2] / KEY).exists()
    monkeypatch.setenv(KEY_VARIABLE, f"{given}-elsewhere")
    with pytest.raises(JournalError, match=f"restore {given}-elsewhere, or set"):
        read(file)
    monkeypatch.delenv(KEY_VARIABLE)
    with pytest.raises(JournalError, match=KEY_VARIABLE):
        read(file)


def test_a_changed_page_is_noticed(keystore: Keystore, file: Path, capfd: pytest.CaptureFixture[str]) -> None:
    keystore.encrypt()
    write(file)
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 1
    file.write_bytes(data)
    journal = Journal(file, SHARDS_FILE)
    journal.close()
    assert journal.set_aside is not None
    assert capfd.readouterr().err == ""  # SQLCipher has a log of its own


def test_errors_are_those_of_sqlite(keystore: Keystore, file: Path) -> None:
    keystore.encrypt()
    with closing(connect(file)) as connection:
        with pytest.raises(sqlite3.OperationalError, match="no such table") as raised:
            connection.execute("SELECT * FROM missing")
        assert raised.value.sqlite_errorcode == sqlite3.SQLITE_ERROR
        connection.execute("CREATE TABLE one (number INTEGER PRIMARY KEY)")
        with pytest.raises(sqlite3.IntegrityError):
            connection.executemany("INSERT INTO one VALUES (?)", [(1,), (1,)])


OPENED = """
import sys
from pathlib import Path
from zmesh.base.sqlite.journal import Journal
from zmesh.state.weak.tables import SHARDS_FILE

journal = Journal(Path(sys.argv[1]), SHARDS_FILE)
print("open", flush=True)
sys.stdin.read()
journal.close()
"""


@pytest.mark.slow
def test_a_file_that_another_process_has_is_not_encrypted_under_it(keystore: Keystore, file: Path) -> None:
    write(file)
    with subprocess.Popen(
        [sys.executable, "-c", OPENED, str(file)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as child:
        assert child.stdout is not None
        assert child.stdout.readline() == "open\n"
        (remaining,) = keystore.encrypt().remaining
        assert "locked" in remaining
        assert SECRET in file.read_bytes()
        child.communicate("")
    assert keystore.encrypt().files == (str(file),)


def test_a_backup_is_encrypted_and_a_plain_one_is_when_it_is_restored(
    keystore: Keystore, file: Path, tmp_path: Path
) -> None:
    write(file)
    plain, sealed = tmp_path / "plain", tmp_path / "sealed"
    back_up_state(file, plain)
    assert SECRET in plain.read_bytes()
    keystore.encrypt()
    back_up_state(file, sealed)
    assert SECRET not in sealed.read_bytes()
    for copy in (sealed, plain):
        write(file, b"something else")
        restore_state(copy, file)
        assert read(file) == {"key": SECRET}
        assert SECRET not in b"".join(path.read_bytes() for path in file.parent.iterdir())


def test_the_audit_log_is_encrypted_and_still_sound(keystore: Keystore) -> None:
    files = keystore.audit()
    files.append([AuditEntry(at_ms=1, event=AuditEvent.INCIDENT, detail=SECRET.decode())])
    keystore.encrypt()
    files.append([AuditEntry(at_ms=2, event=AuditEvent.INCIDENT, detail=SECRET.decode())])
    (path,) = files.segments()
    assert SECRET not in path.read_bytes()
    assert [entry.detail for entry in keystore.audit().entries()][-2:] == [SECRET.decode()] * 2
    assert keystore.check_audit().problem is None
    lines = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(b"".join([*lines[:-1], lines[-1].swapcase()]))
    problem = keystore.check_audit().problem
    assert problem is not None
    assert "cannot be read" in problem.text


def test_a_key_shows_nothing_of_itself(keystore: Keystore, file: Path) -> None:
    keystore.encrypt()
    key = find_key(file)
    assert key is not None
    assert repr(key) == f"StorageKey({key.key_id})"
    assert key.key_id not in key.secret.hex()
