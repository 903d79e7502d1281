"""Back up the files of shared state, and restore them if a node has lost its own.

A backup is always older than what other nodes remember. After it was made, the node has used more sequence numbers,
acknowledged more writes and cast more votes. A restore makes up for that in three ways:

- The file gets a new id, so the node numbers its writes afresh, and uses no number twice.
- Each *part* of the file is marked as damaged. In the weak store, a part is a shard, which then counts for no quorum
  until other replicas have brought it up to date. A Raft file is a single part, whose member then does not vote until
  its group has admitted it again.
- A Raft store that continues from the backup alone makes a *leap*: it raises its revision and its lease numbers far
  above the stored ones. Revisions serve as the fencing tokens of locks, and no token may be issued twice.

A *journal* is one of a node's SQLite files, and its ``Schema`` says which kind of data it holds.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from zmesh.base.model import now_ms
from zmesh.base.public import exported_from
from zmesh.base.sqlite.encryption import KEY_VARIABLE, encrypt_file, find_key, is_plain, looks_encrypted
from zmesh.base.sqlite.files import (
    PAGE_BYTES,
    JournalLoss,
    Schema,
    Unreadable,
    connect,
    connect_to_read,
    explain,
    has_tables_of,
    is_of_another_process,
    is_of_contents,
    mark_damaged,
    read_id,
    renew_id,
    set_aside,
    verify,
    with_suffix_added,
    written_atomically,
)
from zmesh.base.sqlite.journal import Journal, wait_for
from zmesh.base.system import rename
from zmesh.errors import JournalError
from zmesh.messaging.durable.tables import MESSAGES_FILE
from zmesh.security.auditing.log import AuditEvent, record_file_change
from zmesh.security.redo_files import redo_files_of
from zmesh.state.protocol.raft.messages import Configuration, EntryKind
from zmesh.state.protocol.recovery import replay, with_counters_advanced
from zmesh.state.strong.disk import load_contents
from zmesh.state.strong.tables import RAFT_FILE, RaftLog, StoredLog
from zmesh.state.value_references import SnapshotPacker
from zmesh.state.weak.disk import commit_redo_log
from zmesh.state.weak.tables import RESTORED, SHARDS_FILE

_SCHEMAS: Final = (MESSAGES_FILE, SHARDS_FILE, RAFT_FILE)
GROUP_ID_BYTES: Final = 16


@exported_from("zmesh")
def back_up_state(path: Path | str, copy: Path | str) -> list[JournalLoss]:
    """Copy the shared state of a stopped node, ``HOME/MESH/nodes/NAME/state.sqlite``, to a new file.

    Damaged parts are not copied. Returns them, each with ``cause``, ``detail`` and ``count``. Blocks on the disk.
    Raises ``JournalError``, also if the node is running.
    """
    return _back_up_file(Path(path), Path(copy), SHARDS_FILE)


@exported_from("zmesh")
def back_up_strong_state(path: Path | str, copy: Path | str) -> list[JournalLoss]:
    """Copy the Raft store of a stopped node, ``HOME/MESH/nodes/NAME/strong.sqlite``. Every voter has all keys.

    Returns and raises the same as ``back_up_state``.
    """
    return _back_up_file(Path(path), Path(copy), RAFT_FILE)


def _back_up_file(path: Path, copy: Path, kind: Schema) -> list[JournalLoss]:
    if not path.exists():
        raise JournalError(
            f"the file {path} does not exist: the node has not stored anything, or uses another home directory"
        )
    losses: list[JournalLoss] = []
    if kind is SHARDS_FILE:
        commit_redo_log(path, losses.append)
    journal = Journal(path, kind, on_loss=losses.append)
    try:
        purge = partial(purge_raft_copy, starts_new_group=True) if kind is RAFT_FILE else None
        back_up(journal, copy, purge)
    finally:
        journal.close()
    record_file_change(path, AuditEvent.BACKUP_MADE, str(copy))
    return losses


@exported_from("zmesh")
def restore_state(copy: Path | str, path: Path | str) -> Path | None:
    """Replace a stopped node's shared state with a copy. Returns the old file's new name, or None if there was none.

    When the node starts, it gets all later writes and removals from the other nodes. So the copy only adds values that
    no other node has. Blocks on the disk. Raises ``JournalError``, and then nothing has changed.
    """
    return restore(Path(copy), Path(path), SHARDS_FILE)


@exported_from("zmesh")
def restore_strong_state(copy: Path | str, path: Path | str, node_id: str) -> Path | None:
    """Restart the Raft store from a copy. This stopped node is its only voter, until others join.

    Use this only if most voters are lost for good: all writes since the backup are lost. Delete ``strong.sqlite`` on
    the other nodes before they start. Returns and raises the same as ``restore_state``. If it fails after the old file
    was renamed, call it again.
    """
    replaced = restore(Path(copy), Path(path), RAFT_FILE)
    _create_new_group(Path(path), node_id)
    return replaced


# -- making a backup ---------------------------------------------------------------------------------------------------


def back_up(journal: Journal, target: Path, purge: Callable[[Path], None] | None = None) -> None:
    """Copy an open journal to a new file. Blocks, but commits continue meanwhile. Raises ``JournalError``.

    The new file is complete, or is not created at all. It has everything that was committed before this call.
    ``purge`` may change it before it appears.
    """
    if target.exists():
        raise JournalError(f"{target} already exists: choose another file name for the backup")
    try:
        with written_atomically(target) as new:
            with closing(connect(new, like=journal.path)) as connection:
                # The file is synced once, when it gets its name, so that the journal's thread need not wait for that.
                connection.execute("PRAGMA synchronous = OFF")
                journal.copy_into(connection)
            if purge is not None:
                purge(new)
    except OSError as error:
        raise JournalError(f"cannot write the backup {target} ({error.strerror}): check {error.filename}") from error


def purge_raft_copy(copy: Path, *, starts_new_group: bool = False) -> None:
    """Remove deleted values, such as the arguments of finished jobs, from an unencrypted copy of a Raft replica.

    Deleted values remain in two places: in the Raft log, and in SQLite's free pages. ``starts_new_group`` says that the
    copy will be restored as a new group. Raises ``JournalError``.
    """
    if not is_plain(copy):  # The file is encrypted.
        return
    # The work happens in a directory of its own, because a journal creates further files beside itself.
    with scratch_directory(copy.parent) as directory:
        working_copy = copy.rename(directory / "copy")
        with closing(Journal(working_copy, RAFT_FILE)) as journal:
            log = RaftLog(journal)
            _shorten_log(log, starts_new_group=starts_new_group)
            _delete_unused_values(log)
        _copy_without_free_pages(working_copy, copy)


def _shorten_log(log: RaftLog, *, starts_new_group: bool) -> None:
    """Replace the whole log with a snapshot if that is safe. Otherwise drop what the present snapshot covers.

    A snapshot turns all entries into committed ones. That is safe only if no other member can overrule them, because
    the replica is the only member of its group, or will start a new group.
    """
    stored = log.load_now()
    members = _members_of(stored)
    is_alone = stored.hard_state is not None and members == Configuration((stored.hard_state.node,)).to_bytes()
    if stored.entries and (is_alone or starts_new_group):
        _replace_log_with_snapshot(log, stored, members, with_leap=False)
    elif stored.snapshot is not None:
        wait_for(partial(log.compact, stored.snapshot.last_index))


def _delete_unused_values(log: RaftLog) -> None:
    """Delete the large values that the snapshot no longer refers to."""
    contents = load_contents(log, log.load_now().snapshot)
    if not log.is_damaged:
        for value_numbers in contents.values.take_unused():
            wait_for(partial(log.values.delete, value_numbers))


def _copy_without_free_pages(source: Path, target: Path) -> None:
    """Copy a database with ``VACUUM INTO``. A plain ``VACUUM`` would build the whole new file in memory."""
    target.touch(0o600)
    try:
        with closing(connect(source)) as connection:
            # In this mode SQLite needs no shared memory, which network disks lack.
            connection.execute("PRAGMA locking_mode = EXCLUSIVE")
            connection.execute("VACUUM INTO CAST(? AS TEXT)", (os.fsencode(target.absolute()),))
    except sqlite3.Error as error:
        raise explain(error, target) from error


# -- restoring a file --------------------------------------------------------------------------------------------------


def restore(copy: Path, path: Path, kind: Schema | None = None) -> Path | None:
    """Replace a journal, which no process may have open, with a copy. Returns the old file's new name, or None.

    The copy is checked first, and must be of this ``kind``, if one is given. It stays where it is. Raises
    ``JournalError``, and then nothing has changed.
    """
    try:
        schema = _verified_schema(copy, path)
        if kind not in (None, schema):
            raise Unreadable(f"it contains {schema.name}")
        _check_not_in_use(path)
        with written_atomically(path) as new:
            _copy_file(copy, new)
            with closing(connect(new)) as connection:
                _prepare_restored_file(connection, schema)
            replaced = set_aside(path, "replaced")
            if replaced is not None:
                _move_redo_log(path, replaced)
        record_file_change(path, AuditEvent.BACKUP_RESTORED, str(copy))
        return replaced
    except (Unreadable, UnicodeDecodeError, sqlite3.Error) as error:
        # ``is_of_contents`` is true if the file is corrupt. Other errors, such as a full disk or a locked file, are not
        # the fault of the backup, so another backup would not help.
        if isinstance(error, sqlite3.Error) and not is_of_contents(error):
            raise explain(error, path) from error
        raise JournalError(f"cannot restore the backup {copy} ({error}): use another backup") from error
    except OSError as error:
        raise JournalError(f"cannot restore {copy} ({error.strerror}): check {error.filename}") from error


def _move_redo_log(database: Path, renamed: Path) -> None:
    """Keep a redo log with the database that it belongs to."""
    for old, new in zip(redo_files_of(database), redo_files_of(renamed), strict=True):
        with suppress(FileNotFoundError):
            rename(old, new)


def _copy_file(copy: Path, new: Path) -> None:
    """Copy a backup. If the destination is encrypted, no plain file appears there, not even for a moment."""
    # The import is deferred, because it is slow, and every program loads this module.
    import shutil

    key = find_key(new)
    if key is None or not is_plain(copy):
        shutil.copyfile(copy, new)
        return
    # SQLite writes to the file that it encrypts, so it gets a temporary copy.
    with scratch_directory() as directory:
        encrypt_file(Path(shutil.copyfile(copy, directory / "copy")), new, key, PAGE_BYTES)


@contextmanager
def scratch_directory(parent: Path | None = None, prefix: str | None = None) -> Iterator[Path]:
    """A temporary directory. Unlike that of ``TemporaryDirectory``, it survives the exit of a forked child."""
    import shutil
    import tempfile

    directory = Path(tempfile.mkdtemp(prefix=prefix, dir=parent))
    try:
        yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def _verified_schema(copy: Path, path: Path) -> Schema:
    """Check a whole copy, and return its schema. An encrypted copy must have the same key as ``path``.

    Raises ``Unreadable``, ``sqlite3.Error`` or ``OSError``.
    """
    # This raises a clear error if there is no such file, or if it is a directory.
    copy.open("rb").close()
    logs = (with_suffix_added(copy, "-wal"), *redo_files_of(copy))
    if any(log.exists() and log.stat().st_size > 0 for log in logs):
        raise Unreadable("the file has a write-ahead log next to it, so it is not a complete backup")
    _check_key(copy, path)
    with closing(connect_to_read(copy, like=path)) as connection:
        connection.text_factory = bytes
        schema = next((kind for kind in _SCHEMAS if has_tables_of(connection, kind)), None)
        if schema is None:
            raise Unreadable("the file is not a journal that this version of zmesh can read")
        verify(connection, schema)
        (version,) = connection.execute("PRAGMA user_version").fetchone()
        if not schema.oldest <= version <= max(schema.version, schema.newest):
            raise Unreadable("the file has an unknown schema version")
    return schema


def _check_key(copy: Path, path: Path) -> None:
    """Raise ``JournalError`` if the copy needs another encryption key, or is the backup of a whole machine."""
    with copy.open("rb") as file:
        first_page = file.read(PAGE_BYTES)
    if first_page.startswith(b"zmesh backup "):
        raise JournalError(f"{copy} is the backup of a whole machine: restore it with 'zmesh restore'")
    if not looks_encrypted(first_page):
        return
    if find_key(path) is None:
        raise JournalError(
            f"the backup {copy} is encrypted, but this machine's files are not: set {KEY_VARIABLE} to its key file, "
            "run 'zmesh encrypt', and restore it again"
        )
    with closing(connect_to_read(copy, like=path)) as connection:
        try:
            connection.execute("PRAGMA user_version").fetchone()
        except sqlite3.DatabaseError:
            raise JournalError(
                f"the backup {copy} is not encrypted with this machine's key, or its first page is corrupt: restore "
                "it on a machine that uses its key"
            ) from None


def _prepare_restored_file(connection: sqlite3.Connection, schema: Schema) -> None:
    """Check the rows, give the file a new id, and mark all its parts as damaged, so that the node fetches newer data.

    Raises ``Unreadable``.
    """
    connection.execute("BEGIN IMMEDIATE")
    read_id(connection)  # This raises if the id is corrupt.
    damage = [loss.detail for loss in schema.check(connection) if loss.cause.startswith("corrupt")]
    if damage:
        raise Unreadable(damage[0])
    mark_restored(connection, schema)
    connection.execute("COMMIT")


def mark_restored(connection: sqlite3.Connection, schema: Schema) -> None:
    """Give a file a new id, and mark all its parts as damaged, in the caller's transaction."""
    renew_id(connection)
    mark_damaged(connection, range(schema.parts), RESTORED)


def _check_not_in_use(path: Path) -> None:
    """Raise ``JournalError`` if a process has the journal open. It may be damaged, since it is replaced anyway."""
    if not path.exists():
        return
    with closing(connect(path)) as connection:
        try:
            connection.execute("BEGIN IMMEDIATE")
            connection.execute("ROLLBACK")
        except sqlite3.Error as error:
            if is_of_another_process(error):
                raise explain(error, path) from error


# -- continuing a Raft store from one restored replica -----------------------------------------------------------------


def _create_new_group(path: Path, node_id: str) -> None:
    """Create a new group for the Raft store from a restored file, with this node as its only voter.

    The old group has issued more revisions and leases since the backup. The new group continues far above those in the
    file, so that it never issues a fencing token that an old holder still has.
    """
    journal = Journal(path, RAFT_FILE)
    try:
        log = RaftLog(journal)
        wait_for(partial(log.bootstrap_new_group, os.urandom(GROUP_ID_BYTES), node_id))
        _replace_log_with_snapshot(log, log.load_now(), Configuration((node_id,)).to_bytes(), with_leap=True)
    finally:
        journal.close()


def leap_if_alone(path: Path, node_id: str) -> bool:
    """Raise the fencing tokens of a restored Raft store, if this node is its only member. Returns whether it is.

    The leap keeps the store from issuing a token again that it issued after the backup. A store with several members
    is left unchanged: either the others have the later tokens, or all members must compute the same ones.
    """
    with closing(Journal(path, RAFT_FILE)) as journal:
        log = RaftLog(journal)
        stored = log.load_now()
        is_alone = not log.damage and _members_of(stored) == Configuration((node_id,)).to_bytes()
        if is_alone:
            _replace_log_with_snapshot(log, stored, _members_of(stored), with_leap=True)
    return is_alone


def _members_of(stored: StoredLog) -> bytes:
    """The latest configuration of the group, encoded."""
    changes = [batch.payloads[-1] for batch in stored.entries if batch.kind == EntryKind.CONFIGURATION]
    if changes:
        return changes[-1]
    return b"" if stored.snapshot is None else stored.snapshot.configuration


def _replace_log_with_snapshot(log: RaftLog, stored: StoredLog, configuration: bytes, *, with_leap: bool) -> None:
    """Apply all entries of the log, and replace them with a snapshot. ``with_leap`` adds the leap.

    The last entries may not have been committed, so the snapshot may contain changes that were never acknowledged.
    """
    contents = load_contents(log, stored.snapshot)
    index = 0
    term = 0
    if stored.snapshot is not None:
        index = stored.snapshot.last_index
        term = stored.snapshot.last_term
    for batch in stored.entries:
        term = batch.term
        replay(contents.store, batch.first, [(batch.term, batch.kind, batch.payloads)], index)
        index = batch.end - 1

    snapshot = contents.store.freeze()
    wait_for(log.snapshots.begin)
    if with_leap:
        snapshot = with_counters_advanced(snapshot, now_ms())
    for pieces, values in SnapshotPacker(contents.values).batches(snapshot):
        wait_for(partial(log.snapshots.extend, pieces, values))
    wait_for(partial(log.snapshots.finish, index, term, configuration))
    wait_for(partial(log.compact, index))
