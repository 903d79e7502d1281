"""Copies that are made while commits continue, and what a restored one must not take for granted."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Any

import pytest

from tests.base.sqlite.kinds import KINDS, Store
from tests.base.sqlite.makers import opened, outgoing, raw, settle
from zmesh.base.model import Encoding
from zmesh.base.sqlite import journal as journals
from zmesh.base.sqlite.files import holds_messages
from zmesh.base.sqlite.journal import Journal
from zmesh.errors import JournalError
from zmesh.messaging.durable.tables import MESSAGES_FILE, OutboxTable
from zmesh.state.backup import back_up, restore
from zmesh.state.strong.tables import RaftLog, StoredEntries
from zmesh.state.weak.tables import Shards

pytestmark = pytest.mark.computes

each_kind = pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
BEFORE = range(1, 201)


class Busy:
    """Stores one number after the other: each commit submits the next, so the journal is never without work."""

    def __init__(self, store: Store, first: int) -> None:
        self.store = store
        self.last = first - 1
        self.is_over = False
        self.ended = threading.Event()

    def __call__(self, value: Any, error: Exception | None) -> None:
        assert error is None
        if self.is_over:
            self.ended.set()
        else:
            self.last += 1
            self.store.put([self.last], self)


@each_kind
def test_a_copy_is_whole_and_commits_continue_meanwhile(
    quick_directory: Path, kind: type[Store], monkeypatch: pytest.MonkeyPatch
) -> None:
    commits = []
    copy = Journal.copy

    def counted(self: Journal, target: Any) -> Exception | None:
        commits.append(self.commits)
        error = copy(self, target)
        commits.append(self.commits)
        return error

    monkeypatch.setattr(Journal, "copy", counted)
    monkeypatch.setattr(journals, "COPIED_PAGES", 1)
    with opened(quick_directory / "j", schema=kind.schema) as journal:
        store = kind(journal)
        store.put(BEFORE)
        busy = Busy(store, BEFORE[-1] + 1)
        busy(None, None)
        back_up(journal, quick_directory / "copy")
        busy.is_over = True
        busy.ended.wait()
        identity = journal.journal_id
    assert commits[1] - commits[0] > 5
    assert sorted(path.name for path in quick_directory.iterdir()) == ["copy", "j", "j-reserve"]
    with opened(quick_directory / "copy", schema=kind.schema) as journal:
        numbers = kind(journal).numbers()
        assert numbers == list(range(1, len(numbers) + 1))
        assert len(BEFORE) + 5 < len(numbers) <= busy.last
        assert (journal.journal_id, journal.losses) == (identity, {})


def test_a_journal_that_is_closed_leaves_no_half_copy(quick_directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journals, "COPIED_PAGES", 1)
    began = threading.Event()
    errors = []
    journal = Journal(quick_directory / "j", MESSAGES_FILE)
    OutboxTable(journal)

    def close_meanwhile(value: object, error: object) -> None:
        """On the journal's thread, between two steps of the copy."""
        began.set()
        while not journal.is_closed:
            threading.Event().wait(0.001)

    def copy(self: Journal, target: Any) -> Exception | None:
        self.submit(lambda connection: None, close_meanwhile)
        return original(self, target)

    original = Journal.copy
    monkeypatch.setattr(Journal, "copy", copy)

    def ask() -> None:
        try:
            back_up(journal, quick_directory / "copy")
        except JournalError as error:
            errors.append(str(error))

    asker = threading.Thread(target=ask)
    asker.start()
    began.wait()
    journal.close()
    asker.join()
    assert "was closed before the copy was complete" in errors[0]
    assert [path.name for path in quick_directory.iterdir()] == ["j"]
    with pytest.raises(JournalError, match="is closed"):
        back_up(journal, quick_directory / "copy")


def test_a_copy_overwrites_nothing(tmp_path: Path) -> None:
    with opened(tmp_path / "j") as journal:
        with pytest.raises(JournalError, match="choose another file name"):
            back_up(journal, tmp_path / "j")
        with pytest.raises(JournalError, match="No such file"):
            back_up(journal, tmp_path / "nowhere" / "copy")


def copied(directory: Path, kind: type[Store]) -> Path:
    """A copy with one number, of a journal that has had another since."""
    with opened(directory / "j", schema=kind.schema) as journal:
        store = kind(journal)
        store.put([1])
        settle(journal)
        back_up(journal, directory / "copy")
        store.put([2])
    return directory / "copy"


@each_kind
def test_what_is_restored_has_another_id_and_the_old_file_is_kept(tmp_path: Path, kind: type[Store]) -> None:
    copy = copied(tmp_path, kind)
    with opened(tmp_path / "j", schema=kind.schema) as journal:
        identity = journal.journal_id
        with pytest.raises(JournalError, match="in use"):
            restore(copy, tmp_path / "j")
    assert restore(copy, tmp_path / "j") == tmp_path / "j.replaced-1"
    with opened(tmp_path / "j", schema=kind.schema) as journal:
        assert journal.journal_id != identity
        assert journal.losses == {}
        store = kind(journal)
        assert store.numbers() == ([] if kind is KINDS["strong"] else [1])
    with opened(tmp_path / "j.replaced-1", schema=kind.schema) as journal:
        assert kind(journal).numbers() == [1, 2]
    assert restore(copy, tmp_path / "elsewhere") is None


def test_a_file_that_cannot_be_read_is_replaced_too(tmp_path: Path) -> None:
    copy = copied(tmp_path, KINDS["weak"])
    (tmp_path / "j").write_bytes(b"hello")
    assert restore(copy, tmp_path / "j") == tmp_path / "j.replaced-1"
    assert (tmp_path / "j.replaced-1").read_bytes() == b"hello"
    with opened(tmp_path / "j", schema=KINDS["weak"].schema) as journal:
        assert KINDS["weak"](journal).numbers() == [1]


def test_a_restored_shard_is_incomplete(tmp_path: Path) -> None:
    restore(copied(tmp_path, KINDS["weak"]), tmp_path / "j")
    with opened(tmp_path / "j", schema=KINDS["weak"].schema) as journal:
        assert Shards(journal).incomplete == dict.fromkeys(range(64), "it was restored from a copy")


def test_a_restored_log_can_be_the_begin_of_a_new_group(tmp_path: Path) -> None:
    restore(copied(tmp_path, KINDS["strong"]), tmp_path / "j")
    with opened(tmp_path / "j", schema=KINDS["strong"].schema) as journal:
        log = RaftLog(journal)
        assert log.damage == "it was restored from a copy"
        log.bootstrap_new_group(b"new group", "me")
        stored = log.load_now()
        assert stored.hard_state == (2, "", 0, b"new group", "me")  # the term after the one that it had
        assert [entry.first for entry in stored.entries] == [1]
        log.write([StoredEntries(2, 2, 0, [b""])])
        assert not log.is_damaged


@each_kind
def test_an_incomplete_copy_changes_nothing(tmp_path: Path, kind: type[Store]) -> None:
    copy = copied(tmp_path, kind)
    whole = copy.read_bytes()
    before = (tmp_path / "j").read_bytes()
    for content in (b"", b"hello", whole[:-8192], whole[:100] + bytes(8000) + whole[8100:]):
        copy.write_bytes(content)
        with pytest.raises(JournalError, match="use another backup"):
            restore(copy, tmp_path / "j")
    with pytest.raises(JournalError, match="No such file"):
        restore(tmp_path / "nowhere", tmp_path / "j")
    copy.write_bytes(whole)
    (tmp_path / "copy-wal").write_bytes(b"log")
    with pytest.raises(JournalError, match="not a complete backup"):
        restore(copy, tmp_path / "j")
    assert (tmp_path / "j").read_bytes() == before
    assert sorted(path.name for path in tmp_path.iterdir()) == ["copy", "copy-wal", "j", "j-reserve"]


@each_kind
def test_a_copy_with_a_damaged_table_of_contents_is_refused(tmp_path: Path, kind: type[Store]) -> None:
    copy = copied(tmp_path, kind)
    whole = copy.read_bytes()
    for table in kind.schema.tables:
        name = table.split()[2].encode()
        at = whole.index(name * 2)  # a row has it twice, and then the statement that made the table
        copy.write_bytes(whole[:at] + b"\xbc" + whole[at + 1 :])
        with pytest.raises(JournalError, match=r"copy.*use another backup"):
            restore(copy, tmp_path / "j")
        assert not holds_messages(copy)


def test_a_copy_with_a_damaged_row_is_refused(tmp_path: Path) -> None:
    for kind, table in (("weak", "items"), ("strong", "entries")):
        directory = tmp_path / kind
        directory.mkdir()
        copy = copied(directory, KINDS[kind])
        raw(copy, f"UPDATE {table} SET {'blob' if kind == 'weak' else 'data'} = x'00'")  # noqa: S608  # names of ours
        with pytest.raises(JournalError, match=r"checksum mismatch.*use another backup"):
            restore(copy, directory / "j")


def test_messages_of_the_version_before_encodings_are_restored_and_converted(quick_directory: Path) -> None:
    path = quick_directory / "j"
    with opened(quick_directory / "copy") as journal:
        OutboxTable(journal).append([outgoing(1)])
    raw(quick_directory / "copy", "PRAGMA user_version = 4")
    restore(quick_directory / "copy", path)
    packed = outgoing(2, 3)
    packed.encoding = Encoding.PACKED
    with opened(path) as journal:
        OutboxTable(journal).append([packed])
    with opened(path) as journal:
        assert [span.encoding for span in OutboxTable(journal).load_now()] == [Encoding.BYTES, Encoding.PACKED]
    assert raw(path, "PRAGMA user_version") == [(5,)], "the file states its format"
