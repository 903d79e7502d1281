"""The files of a killed node: every program that opens or copies them finds the writes in the redo log."""

from __future__ import annotations

import operator
from contextlib import closing
from pathlib import Path

import pytest

import zmesh
from zmesh.base.model import now_ms
from zmesh.node.files.backup import back_up_machine
from zmesh.node.files.redaction import StoppedFiles
from zmesh.node.files.restore import restore_machine
from zmesh.security.keystore import Keystore
from zmesh.security.redo_files import redo_files_of
from zmesh.state.protocol.causal_context import CausalContext, Dot
from zmesh.state.protocol.crdt import DOTS_SKIPPED_AFTER_ROLLBACK, ItemKind, Shard
from zmesh.state.weak.disk import FileDisk
from zmesh.state.weak.redo_log import LoggedWrite


@pytest.fixture
def keystore(tmp_path: Path) -> Keystore:
    keystore = Keystore(tmp_path / "home", "default")
    keystore.found(now_ms())
    return keystore


@pytest.fixture
def database(keystore: Keystore) -> Path:
    claim = keystore.claim("desk", client=False, now_ms=now_ms())
    path = claim.state.weak
    claim.release()
    return path


def opened(database: Path, on_loss=print) -> closing[FileDisk]:
    return closing(FileDisk(database, "desk", operator.call, on_loss))


def write_without_commit(database: Path, *keys: str) -> Dot:
    """Leave the files as a kill does. Returns the last dot."""
    with opened(database) as disk:
        shard = disk.shards.get(0) or Shard(disk.replica_id)
        shard.before_write = lambda *write: disk.redo.append(LoggedWrite(0, *write))
        items = [shard.put(key, ItemKind.REGISTER, b"", f"VALUE {key}".encode()) for key in keys]
    return items[-1].dot


def keys_in(database: Path, on_loss=print) -> list[str]:
    with opened(database, on_loss) as disk:
        return [key for shard in disk.shards.values() for key in sorted(shard.all_keys()) if shard.committed_items(key)]


def log_of(database: Path) -> Path:
    (file,) = filter(Path.exists, redo_files_of(database))
    return file


def files_with(text: bytes, database: Path) -> list[str]:
    return [file.name for file in database.parent.iterdir() if text in file.read_bytes()]


@pytest.mark.parametrize("cut_bytes", [1, 20, 60])
def test_torn_record_hides_no_later_write(database: Path, cut_bytes: int) -> None:
    write_without_commit(database, "a", "b")
    log_of(database).write_bytes(log_of(database).read_bytes()[:-cut_bytes])
    write_without_commit(database, "c")
    assert keys_in(database, pytest.fail) == ["a", "c"]


def test_corrupt_record_is_reported(database: Path) -> None:
    write_without_commit(database, "a", "b")
    log_of(database).write_bytes(log_of(database).read_bytes().replace(b"VALUE b", b"VALUE x"))
    losses: list[zmesh.JournalLoss] = []
    assert keys_in(database, losses.append) == ["a"]
    assert [loss.cause for loss in losses] == ["corrupt_journal"]


def test_log_outlives_a_corrupt_database_but_not_a_deleted_one(database: Path) -> None:
    write_without_commit(database, "a")
    database.write_bytes(b"corrupt")
    assert keys_in(database) == ["a"]
    write_without_commit(database, "b")
    database.unlink()
    assert keys_in(database) == []


def test_committed_record_is_not_repeated(database: Path) -> None:
    write_without_commit(database, "a")
    file = log_of(database)
    records = file.read_bytes()
    with opened(database) as disk:
        disk.store({}, {0: disk.shards[0].last_counter}, print)  # The shard moves to other nodes.
    file.write_bytes(records)
    assert keys_in(database) == []


@pytest.mark.parametrize(("gap", "is_closed"), [(1, True), (1000, True), (DOTS_SKIPPED_AFTER_ROLLBACK, False)])
def test_replay_closes_the_gap_of_a_power_cut_but_not_of_a_rollback(database: Path, gap: int, is_closed: bool) -> None:
    with opened(database) as disk:
        disk.redo.append(LoggedWrite(0, "a", Dot(disk.replica_id, gap + 1), None, ()))
    with opened(database) as disk:
        assert disk.shards[0].context.covers(Dot(disk.replica_id, 1)) == is_closed
        assert disk.shards[0].last_counter == gap + 1


def test_backup_of_the_store_has_the_log_and_its_restore_replaces_the_log(database: Path, tmp_path: Path) -> None:
    write_without_commit(database, "a")
    zmesh.back_up_state(database, tmp_path / "copy")
    write_without_commit(database, "b")
    replaced = zmesh.restore_state(tmp_path / "copy", database)
    assert keys_in(database) == ["a"]
    with pytest.raises(zmesh.JournalError, match="not a complete backup"):
        zmesh.restore_state(replaced, database)
    assert keys_in(replaced) == ["a", "b"]


def test_backup_of_the_machine_has_the_log(database: Path, tmp_path: Path) -> None:
    write_without_commit(database, "a")
    back_up_machine(tmp_path / "home", "default", tmp_path / "backup", timeout_s=10)
    restore_machine(tmp_path / "backup", tmp_path / "new", None, None)
    assert keys_in(tmp_path / "new" / database.relative_to(tmp_path / "home")) == ["a"]


def test_forbidden_value_leaves_the_log_of_a_stopped_node(database: Path) -> None:
    only_here = write_without_commit(database, "copied", "open", "only here")
    files = StoppedFiles(database.parent.parent, print)
    (node,) = files.stopped("other")
    remaining = files.clean(node, lambda key: key == "open", {0: CausalContext({only_here.replica_id: 2})})
    assert remaining.dots == {0: [only_here]}
    assert files_with(b"VALUE copied", database) == []
    assert keys_in(database) == ["only here", "open"]


def test_log_is_encrypted_at_rest(keystore: Keystore, database: Path) -> None:
    pytest.importorskip("sqlcipher3")
    write_without_commit(database, "before")
    assert files_with(b"VALUE", database) == [log_of(database).name]
    keystore.encrypt()
    assert files_with(b"VALUE", database) == []
    write_without_commit(database, "after")
    assert files_with(b"VALUE", database) == []
    assert keys_in(database) == ["after", "before"]
