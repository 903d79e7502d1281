"""``DependentWrites``: a write that fails takes the writes queued behind it along. The disk is full for one commit."""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.base.sqlite.makers import Told
from zmesh.base.sqlite.files import Schema
from zmesh.base.sqlite.journal import DependentWrites, Journal
from zmesh.errors import JournalError
from zmesh.state.strong.tables import RAFT_FILE, RaftLog, StoredEntries
from zmesh.state.weak.tables import SHARDS_FILE, ShardChange, Shards

LARGE = bytes(400_000)


class Busy:
    """A journal whose results wait, as for an event loop that is busy, until ``tell``."""

    def __init__(self, path: Path, schema: Schema) -> None:
        self._calls: list[tuple[Callable[..., object], tuple[object, ...]]] = []
        self.journal = Journal(path, schema, call=lambda function, *group: self._calls.append((function, group)))

    def commit(self) -> None:
        """Return when all that was submitted has been committed, or has failed: nobody is told of it yet."""
        ended = threading.Event()
        self.journal.submit(lambda connection: None, settled=lambda error: ended.set())
        ended.wait()

    def tell(self) -> None:
        self.commit()
        self.journal.run(lambda connection: None)  # a group's results are handed over after it has been settled
        calls, self._calls = self._calls, []
        for function, group in calls:
            function(*group)

    def leave(self, pages: int) -> None:
        """Leave room for so many pages."""

        def work(connection: sqlite3.Connection) -> None:
            ((count,),) = connection.execute("PRAGMA page_count").fetchall()
            connection.execute(f"PRAGMA max_page_count = {count + pages}")

        self.journal.run(work)


@pytest.fixture
def unchained(monkeypatch: pytest.MonkeyPatch) -> None:
    """The stores write to the journal itself."""
    for store in ("weak", "strong"):
        monkeypatch.setattr(f"zmesh.state.{store}.tables.DependentWrites", lambda journal: journal)


def weak_store(path: Path) -> tuple[bytes, list[str], int]:
    """A write that fails, one behind it, and then one that is begun when they were told: all of the same shard."""
    busy, results = Busy(path, SHARDS_FILE), Told()
    try:
        shards = Shards(busy.journal)
        busy.leave(8)
        shards.store([ShardChange(7, b"saw 1", {"1": LARGE})], results)
        busy.commit()
        shards.store([ShardChange(7, b"saw 1 and 2", {"2": b"two"})], results)
        busy.commit()
        context, items = shards.load_now(7)
        busy.tell()
        errors = len(results.errors)
        assert all(isinstance(error, JournalError) for error in results.errors)
        busy.leave(1000)
        shards.store([ShardChange(7, b"saw 1 and 2", {"1": LARGE, "2": b"two"})], results)
        busy.tell()
        assert shards.load_now(7) == (b"saw 1 and 2", {"1": LARGE, "2": b"two"})
        return context, list(items), errors
    finally:
        busy.journal.close()


def test_no_context_covers_an_item_that_could_not_be_stored(tmp_path: Path) -> None:
    assert weak_store(tmp_path / "j") == (b"", [], 2)


@pytest.mark.ablation
@pytest.mark.usefixtures("unchained")
def test_without_the_chain_one_does(tmp_path: Path) -> None:
    assert weak_store(tmp_path / "j") == (b"saw 1 and 2", ["2"], 1)


def strong_store(path: Path) -> list[int]:
    """A follower's log is overwritten by a leader of term 2, which fails, and then from entry 5 by one of term 3."""
    busy = Busy(path, RAFT_FILE)
    try:
        log = RaftLog(busy.journal)
        log.write([StoredEntries(1, 1, 0, [b"old"] * 6)])
        busy.leave(8)
        log.write([StoredEntries(3, 2, 0, [LARGE, b"new"])], truncate_from=3)
        busy.commit()
        log.write([StoredEntries(5, 3, 0, [b"newer"])], truncate_from=5)
        busy.commit()
        return [stretch.term for stretch in log.load_now().entries for _ in stretch.payloads]
    finally:
        busy.journal.close()


def test_no_entry_stands_behind_others_than_its_leader_had(tmp_path: Path) -> None:
    assert strong_store(tmp_path / "j") == [1, 1, 1, 1, 1, 1]


@pytest.mark.ablation
@pytest.mark.usefixtures("unchained")
def test_without_the_chain_it_would(tmp_path: Path) -> None:
    assert strong_store(tmp_path / "j") == [1, 1, 1, 1, 3]


def test_what_is_submitted_before_all_have_been_notified_fails_too(tmp_path: Path) -> None:
    """Who tries the first again while the second has not been told of would store it without the second."""
    busy, results = Busy(tmp_path / "j", RAFT_FILE), Told()
    try:
        chain = DependentWrites(busy.journal)

        def fail(connection: sqlite3.Connection) -> None:
            raise ValueError("planted")

        chain.submit(fail, results)
        busy.commit()
        chain.submit(lambda connection: None, results)
        busy.tell()
        assert [type(error) for error in results.errors] == [ValueError, JournalError]
        chain.submit(lambda connection: None, results)
        busy.tell()
        assert (len(results.errors), results.values) == (2, [None])
    finally:
        busy.journal.close()
