"""What simulated nodes store: all of a commit or nothing, also where the disk has failed for a moment."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator

import pytest

from zmesh.base.sqlite.files import JournalLoss
from zmesh.errors import JournalError
from zmesh.testing import Host, Process, World
from zmesh.testing.storage.commit_log import CommitLog
from zmesh.testing.storage.message_journal import SimulatedJournal


@pytest.fixture
def host() -> Iterator[Host]:
    world = World(1)
    found = world.add("a", Process)
    found.start()
    yield found
    world.close()


def commit(log: CommitLog, host: Host, *names: str) -> dict[str, bool]:
    """Submit a record for each name at once. Returns which are committed."""
    told: dict[str, bool] = {}
    for name in names:
        log.submit([[name]], lambda is_committed, name=name: told.update({name: is_committed}))
    host.world.run_for(1.0)
    return told


def test_what_is_queued_behind_a_failed_commit_fails_too(host: Host) -> None:
    log = CommitLog(host, "log")
    host.disk.conditions.capacity_bytes = 0
    log.submit([["room"]], lambda _: setattr(host.disk.conditions, "capacity_bytes", None))
    assert commit(log, host, "a", "b") == {"a": False, "b": False}
    assert commit(log, host, "c") == {"c": True}
    host.power_off()
    host.start()
    assert CommitLog(host, "log").records == [["c"]]


def test_after_a_failed_sync_the_next_commit_replaces_it(host: Host) -> None:
    log = CommitLog(host, "log")
    host.disk.conditions.sync_error = 1.0
    assert commit(log, host, "a") == {"a": False}
    host.disk.conditions.sync_error = 0.0
    assert commit(log, host, "b") == {"b": True}
    host.power_off()
    host.start()
    assert CommitLog(host, "log").records == [["b"]]


def test_what_follows_a_flush_at_the_same_instant_is_written_once(host: Host) -> None:
    log = CommitLog(host, "log")
    log.submit([["a"]], lambda _: None)
    log.flush()
    assert commit(log, host, "b") == {"b": True}
    assert CommitLog(host, "log").records == [["a"], ["b"]]


def test_a_disk_that_cannot_be_read_is_an_error_of_the_journal(host: Host) -> None:
    host.disk.conditions.read_error = 1.0
    with pytest.raises(JournalError, match="could not be read: log on a"):
        CommitLog(host, "log")


def count(connection: sqlite3.Connection) -> int:
    return len(connection.execute("SELECT * FROM outbox").fetchall())


def insert(connection: sqlite3.Connection) -> None:
    connection.execute("INSERT INTO outbox VALUES (?, ?, ?)", (count(connection) + 1, b"", b""))


def insert_and_fail(connection: sqlite3.Connection) -> None:
    insert(connection)
    raise ValueError("no")


def test_what_a_journal_has_lost_is_reported_with_the_commit(host: Host) -> None:
    told: list[JournalLoss] = []
    journal = SimulatedJournal(host, lambda function, *arguments: function(*arguments), told.append)
    loss = JournalLoss("corrupt_message", "a wrong checksum")
    journal.submit(lambda _: journal.report_loss(loss))
    assert told == []
    host.world.run_for(1.0)
    assert told == [loss]
    journal.close()


def test_a_journal_commits_what_comes_during_a_commit(host: Host) -> None:
    told: list[str] = []
    journal = SimulatedJournal(host, lambda function, *arguments: function(*arguments), print)
    journal.submit(insert, lambda *_: told.append("first"))
    host.world.run_for(0.00005)  # a sync takes longer
    journal.submit(insert, lambda *_: told.append("second"))
    assert told == []
    host.world.run_for(1.0)
    assert told == ["first", "second"]
    journal.close()


def test_a_task_of_a_journal_is_undone_if_it_fails_and_all_are_if_the_disk_does(host: Host) -> None:
    journal = SimulatedJournal(host, lambda function, *arguments: function(*arguments), print)
    errors: list[Exception | None] = []

    def submit() -> list[Exception | None]:
        errors.clear()
        for work in (insert, insert_and_fail, insert):
            journal.submit(work, lambda _, error: errors.append(error))
        host.world.run_for(1.0)
        return errors

    assert [type(error) for error in submit()] == [type(None), ValueError, type(None)]
    host.disk.conditions.capacity_bytes = 0
    assert [type(error) for error in submit()] == [JournalError] * 3
    host.disk.conditions.capacity_bytes = None
    assert journal.run(count) == 2
    journal.submit(insert)
    journal.close()
    again = SimulatedJournal(host, print, print)
    assert (again.run(count), again.journal_id) == (3, journal.journal_id)
    again.close()
