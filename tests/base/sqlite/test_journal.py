"""One file, one thread, commits that many share: ``Journal``."""

from __future__ import annotations

import asyncio
import sqlite3
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from queue import SimpleQueue
from unittest.mock import patch

import pytest

from tests.base.sqlite.makers import Told, in_a_child, numbers_of, opened, outgoing, raw, settle
from zmesh.base.sqlite import files
from zmesh.base.sqlite import journal as journals
from zmesh.base.sqlite.files import JournalLoss
from zmesh.base.sqlite.journal import BulkStatement, Journal, wait_for
from zmesh.base.sqlite.reserve import JournalReserve
from zmesh.errors import JournalError, NetworkError
from zmesh.messaging.durable.tables import MESSAGES_FILE, OutboxTable

CHILD = """
import sys
from pathlib import Path
from zmesh.errors import JournalError
from zmesh.base.sqlite.journal import Journal, wait_for
from zmesh.messaging.durable.tables import MESSAGES_FILE
try:
    Journal(Path(sys.argv[1]), MESSAGES_FILE).close()
    print("opened")
except JournalError as error:
    print(error)
"""


def hold(journal: Journal) -> threading.Event:
    """Keep the journal busy, so that what is submitted meanwhile shares the next commit; set the event to continue."""
    began, go_on = threading.Event(), threading.Event()

    def work(connection: sqlite3.Connection) -> None:
        began.set()
        go_on.wait()

    journal.submit(work)
    began.wait()
    return go_on


def note(name: str) -> Callable[[sqlite3.Connection], str]:
    def work(connection: sqlite3.Connection) -> str:
        connection.execute("INSERT INTO damaged (origin) VALUES (?)", (name,))
        return name

    return work


def fail_after(name: str) -> Callable[[sqlite3.Connection], None]:
    def work(connection: sqlite3.Connection) -> None:
        note(name)(connection)
        raise ValueError(name)

    return work


def notes(journal: Journal) -> list[str]:
    return [
        name.decode()
        for (name,) in journal.run(lambda c: c.execute("SELECT origin FROM damaged ORDER BY id").fetchall())
    ]


def test_the_settings_are_those_of_the_design(tmp_path: Path) -> None:
    names = ("journal_mode", "synchronous", "locking_mode")
    with opened(tmp_path / "j") as journal:
        values = [journal.run(lambda c, name=name: c.execute(f"PRAGMA {name}").fetchone()[0]) for name in names]
        assert values == [b"wal", 2, b"exclusive"]
        assert (tmp_path / "j").stat().st_mode & 0o777 == 0o600
        assert not (tmp_path / "j-shm").exists()


def test_the_id_is_made_with_the_file(tmp_path: Path) -> None:
    with opened(tmp_path / "a") as one, opened(tmp_path / "b") as other:
        assert len(one.journal_id) == 16
        assert one.journal_id != other.journal_id
        first = one.journal_id
    with opened(tmp_path / "a") as again:
        assert again.journal_id == first


def test_works_that_wait_share_one_commit_and_one_call_and_keep_their_order(tmp_path: Path) -> None:
    calls: list[int] = []

    def call(function: Callable[..., object], works: list[object], losses: list[JournalLoss]) -> None:
        calls.append(len(works))
        function(works, losses)

    results = Told()
    with opened(tmp_path / "j", call=call) as journal:
        go_on = hold(journal)
        for name in "abcdef":
            journal.submit(note(name), results)
        commits = journal.commits
        go_on.set()
        settle(journal)
        assert results.values == list("abcdef")
        assert sum(calls) == 7
        assert len(calls) <= 2  # the six at once, and ``settle`` with them or after
        assert journal.commits - commits <= 3  # of that which was held, of the six, and perhaps of ``settle``


def test_callbacks_run_after_the_commit(tmp_path: Path) -> None:
    seen: list[bool] = []
    with opened(tmp_path / "j") as journal:
        # On the journal's own thread, where the state of the transaction may be looked at.
        journal.submit(note("a"), lambda value, error: seen.append(journal.connection.in_transaction))
        settle(journal)
    assert seen == [False]


def undone_works(path: Path) -> tuple[list[str], list[str]]:
    """A group of three works, of which the second fails: what is stored, and what errors were reported."""
    results = Told()
    with opened(path) as journal:
        go_on = hold(journal)
        journal.submit(note("before"), results)
        journal.submit(fail_after("failed"), results)
        journal.submit(note("after"), results)
        go_on.set()
        settle(journal)
        return notes(journal), [str(error) for error in results.errors]


def test_a_work_that_fails_undoes_only_itself(tmp_path: Path) -> None:
    assert undone_works(tmp_path / "j") == (["before", "after"], ["failed"])


def test_a_group_without_failures_needs_no_savepoints_and_an_atomic_task_no_transaction(tmp_path: Path) -> None:
    statements: list[str] = []
    with opened(tmp_path / "j") as journal:
        settle(journal)
        journal.connection.set_trace_callback(lambda text: statements.append(text.split()[0]))
        journal.run(note("a"))
        wait_for(lambda done: journal.submit(note("b"), done, is_atomic=True))
        journal.connection.set_trace_callback(None)
        assert notes(journal) == ["a", "b"]
    assert statements == ["BEGIN", "INSERT", "COMMIT", "INSERT"]


@pytest.mark.parametrize("count", [1, 3, 16, 23, 255])
def test_rows_take_one_statement_whose_padding_has_no_effect(count: int) -> None:
    statements: list[str] = []
    rows = [(number, b"x") for number in range(1, count + 1)]
    insert = BulkStatement("INSERT OR REPLACE INTO t VALUES ", "(?, ?)")
    delete = BulkStatement("DELETE FROM t WHERE n IN (", "?", ")")
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        connection.executescript("CREATE TABLE t (n INTEGER PRIMARY KEY, v); INSERT INTO t VALUES (0, 'kept')")
        connection.set_trace_callback(statements.append)
        assert insert.run(connection, rows) == count
        assert delete.run(connection, [row[:1] for row in rows]) == count
        assert len(statements) == 2
        assert connection.execute("SELECT * FROM t").fetchall() == [(0, "kept")]


def test_rows_that_fail_together_are_stored_one_by_one(tmp_path: Path) -> None:
    results = Told()
    with opened(tmp_path / "j") as journal:
        outbox = OutboxTable(journal)
        go_on = hold(journal)
        outbox.append([outgoing(1)], results)
        outbox.append([outgoing(2)], results)
        outbox.append([outgoing(2), outgoing(3)], results)  # the second 2: none of these is stored
        outbox.append([outgoing(4)], results)
        go_on.set()
        settle(journal)
        assert numbers_of(journal) == [1, 2, 4]
    assert len(results.values) == 3
    (error,) = results.errors
    assert isinstance(error, JournalError)
    assert isinstance(error, NetworkError)


def test_closing_commits_what_was_submitted(tmp_path: Path) -> None:
    results = Told()
    journal = Journal(tmp_path / "j", MESSAGES_FILE)
    outbox = OutboxTable(journal)
    for number in range(1, 10_001):
        outbox.append([outgoing(number, size=16)], results)
    journal.close()
    journal.close()
    assert len(results.values) == 10_000
    with pytest.raises(JournalError, match="is closed"):
        outbox.append([outgoing(10_001)])
    assert not (tmp_path / "j-wal").exists()
    with opened(tmp_path / "j") as again:
        assert numbers_of(again) == list(range(1, 10_001))


def test_a_listener_that_fails_takes_nothing_from_the_others(tmp_path: Path) -> None:
    results = Told()

    def fail(value: object, error: Exception | None) -> None:
        raise ValueError("planted")

    with opened(tmp_path / "j") as journal:
        go_on = hold(journal)
        journal.submit(note("a"), fail)
        journal.submit(note("b"), results)
        go_on.set()
        settle(journal)
        assert results.values == ["b"]


def test_errors_on_the_journal_s_thread_are_raised_where_callbacks_run_and_stop_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    results, raised = Told(), []

    def call(function: Callable[..., object], *arguments: object) -> None:
        try:
            function(*arguments)
        except ValueError as error:
            raised.append(str(error))

    def fail(*_arguments: object) -> None:
        raise ValueError("planted")

    def fill_the_disk(_connection: sqlite3.Connection) -> None:
        monkeypatch.setattr(JournalReserve, "empty_log", fail)
        journal.claim(2**60)

    with opened(tmp_path / "j", call=call) as journal:
        journal.submit(note("a"), results, settled=fail)
        journal.submit(note("b"))
        settle(journal)
        assert (results.values, raised) == (["a"], ["planted"])
        with pytest.raises(JournalError, match="full"):
            journal.run(fill_the_disk)
        monkeypatch.undo()
        journal.run(note("c"))
        assert (notes(journal), raised) == (["a", "b", "c"], ["planted"] * 2)


def test_a_closed_event_loop_stops_nothing(tmp_path: Path) -> None:
    def call(*arguments: object) -> None:
        raise RuntimeError("Event loop is closed")

    with opened(tmp_path / "j", call=call) as journal:
        journal.submit(note("a"), Told())
        journal.scrub(Told(), rewrites=False)
        journal.run(note("b"))  # it may share the commit before the scrub
        assert notes(journal) == ["a", "b"]


def other_process(path: Path) -> str:
    """What another process meets that opens the same file."""
    child = in_a_child(CHILD, path)
    out, err = child.communicate(timeout=60)
    return out.strip() or err


def test_a_second_process_is_refused(tmp_path: Path) -> None:
    with opened(tmp_path / "j") as journal:
        assert "in use by another process" in other_process(tmp_path / "j")
        journal.run(note("still mine"))
    assert other_process(tmp_path / "j") == "opened"
    assert not list(tmp_path.glob("*corrupt*"))


def test_a_second_journal_in_this_process_is_refused(tmp_path: Path) -> None:
    with opened(tmp_path / "j"):
        with pytest.raises(JournalError, match="in use"):
            Journal(tmp_path / "j", MESSAGES_FILE)
        assert "in use" in other_process(tmp_path / "j")  # and the attempt has not lost the lock


@pytest.mark.ablation
def test_without_the_lock_a_second_process_gets_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = tuple(each.replace("EXCLUSIVE", "NORMAL") for each in files.SETTINGS)
    monkeypatch.setattr(files, "SETTINGS", settings)
    program = f"import zmesh.base.sqlite.files\nzmesh.base.sqlite.files.SETTINGS = {settings!r}\n" + CHILD
    with opened(tmp_path / "j"):
        child = in_a_child(program, tmp_path / "j")
        assert child.communicate(timeout=60)[0].strip() == "opened"


def test_a_file_of_a_newer_version_is_refused_and_left_alone(tmp_path: Path) -> None:
    with opened(tmp_path / "j"):
        pass
    raw(tmp_path / "j", f"PRAGMA user_version = {MESSAGES_FILE.version + 1}")
    before = (tmp_path / "j").read_bytes()
    with pytest.raises(JournalError, match=r"newer version of zmesh.*upgrade"):
        Journal(tmp_path / "j", MESSAGES_FILE)
    assert (tmp_path / "j").read_bytes() == before
    assert [path.name for path in tmp_path.iterdir()] == ["j"]


@pytest.mark.parametrize("version", [1, 2])
def test_a_file_of_an_earlier_version_is_opened_and_has_this_one_s_then(tmp_path: Path, version: int) -> None:
    """Version 1 has one message in each row. Version 2 has no groups, work items or traces."""
    with opened(tmp_path / "j") as journal:
        OutboxTable(journal).append([outgoing(1), outgoing(2)])
    raw(tmp_path / "j", f"PRAGMA user_version = {version}")
    with opened(tmp_path / "j") as journal:
        assert numbers_of(journal) == [1, 2]
    assert raw(tmp_path / "j", "PRAGMA user_version") == [(MESSAGES_FILE.version,)]


def test_results_reach_an_event_loop_on_its_own_thread(tmp_path: Path) -> None:
    async def main() -> tuple[int, set[str]]:
        loop = asyncio.get_running_loop()
        threads: set[str] = set()
        journal = await asyncio.to_thread(Journal, tmp_path / "j", MESSAGES_FILE, call=loop.call_soon_threadsafe)
        outbox = await asyncio.to_thread(OutboxTable, journal)

        def stored(number: int) -> asyncio.Future[None]:
            future: asyncio.Future[None] = loop.create_future()

            def done(value: None, error: Exception | None) -> None:
                threads.add(threading.current_thread().name)
                future.set_result(value) if error is None else future.set_exception(error)

            outbox.append([outgoing(number)], done)
            return future

        go_on = hold(journal)
        futures = [stored(number) for number in range(1, 1001)]
        go_on.set()
        await asyncio.gather(*futures)
        await asyncio.to_thread(journal.close)
        return journal.commits, threads

    commits, threads = asyncio.run(main())
    assert commits <= 4  # reading the sequences and their producer ids, what held it up, and the thousand
    assert threads == {threading.current_thread().name}
    with opened(tmp_path / "j") as journal:
        assert numbers_of(journal) == list(range(1, 1001))


def test_a_directory_that_is_missing_is_named(tmp_path: Path) -> None:
    with pytest.raises(JournalError, match="nowhere"):
        Journal(tmp_path / "nowhere" / "j", MESSAGES_FILE)


# -- what may wait -----------------------------------------------------------------------------------------------------


class WatchedQueue(SimpleQueue):
    """A journal's queue that knows whether its reader waits for more."""

    added = taken = taken_before_wait = 0

    def put(self, task):
        self.added += 1
        super().put(task)

    def get(self, timeout=None):
        if timeout != 0:
            self.taken_before_wait = self.taken
        task = super().get(timeout=timeout)
        self.taken += 1
        return task

    def is_awaited(self):
        return self.taken_before_wait == self.added


def commits_for(path: Path, count: int) -> int:
    """How many commits it takes to store messages one after the other, each of which is done when it is stored."""
    results = Told()
    with patch.object(journals, "SimpleQueue", WatchedQueue), opened(path) as journal:
        outbox = OutboxTable(journal)
        settle(journal)
        before = journal.commits
        for number in range(1, count + 1):
            span = outgoing(number)
            outbox.append([span], results)
            until(lambda number=number: len(results.values) == number)
            outbox.delete([span])
            until(journal.queue.is_awaited)
        commits = journal.commits - before
        assert numbers_of(journal) == [], "all are deleted once something else is asked for"
    return commits


def until(condition: Callable[[], bool]) -> None:
    while not condition():
        threading.Event().wait(0.0005)


def test_a_deletion_goes_with_what_is_stored_next(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journals, "IDLE_S", 60.0)
    assert commits_for(tmp_path / "j", 20) == 20


@pytest.mark.ablation
def test_without_waiting_it_takes_a_commit_of_its_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journals, "IDLE_S", -1.0)
    assert commits_for(tmp_path / "j", 20) == 40


def test_a_task_that_may_wait_is_done_when_no_other_comes(tmp_path: Path) -> None:
    results = Told()
    with opened(tmp_path / "j") as journal:
        journal.submit(note("alone"), results, may_wait=True)
        until(lambda: results.values == ["alone"])


def test_a_task_that_may_wait_is_done_before_the_journal_closes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journals, "IDLE_S", 60.0)
    with opened(tmp_path / "j") as journal:
        journal.submit(note("late"), may_wait=True)
    with opened(tmp_path / "j") as journal:
        assert notes(journal) == ["late"]


def fill_and_empty(journal: Journal) -> int:
    """Store 16 MiB, and one message behind them that stays. Returns the file's size right after the deletion."""
    outbox, sizes = OutboxTable(journal), list[int]()
    doomed = [outgoing(number, size=1024 * 1024) for number in range(1, 17)]
    outbox.append([*doomed, outgoing(17)])
    settle(journal)
    outbox.delete(doomed, lambda value, error: sizes.append(journal.path.stat().st_size))
    settle(journal)
    return sizes[0]


def test_the_disk_is_given_back_when_nothing_is_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journals, "RELEASE_AFTER_S", 0.01)
    path = tmp_path / "j"
    with opened(path) as journal:
        assert fill_and_empty(journal) > 16 * 1024 * 1024
        until(lambda: path.stat().st_size < 5 * 1024 * 1024)
        assert numbers_of(journal) == [17]
    with opened(path) as journal:
        assert numbers_of(journal) == [17]


def test_a_file_of_an_earlier_version_gives_the_disk_back_when_it_is_opened(tmp_path: Path) -> None:
    path = tmp_path / "j"
    with opened(path) as journal:
        journal.run(lambda connection: None)
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.executescript("PRAGMA journal_mode = DELETE; PRAGMA auto_vacuum = NONE; VACUUM;")
    with opened(path) as journal:
        fill_and_empty(journal)
    assert path.stat().st_size > 16 * 1024 * 1024
    with opened(path) as journal:
        assert path.stat().st_size < 1024 * 1024
        assert journal.losses == {}
        assert numbers_of(journal) == [17]
