"""The journal of durable messages, on a simulated disk. ``base/sqlite/journal.py`` has the real one.

A *journal* is an SQLite database with group commit. Callers submit *tasks*, which are functions that take the
connection. All waiting tasks run in one transaction, and each caller is called back once that is on the disk.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from typing import Any, Final, TypeVar

from zmesh.base.sqlite.files import JOURNAL_ID_BYTES, JournalLoss
from zmesh.base.sqlite.journal import IDLE_S, Done, JournalTask, Row, Sink
from zmesh.errors import JournalError
from zmesh.messaging.durable.tables import MESSAGES_FILE
from zmesh.testing.storage.commit_log import DISK_FULL_MESSAGE, CommitLog, Record
from zmesh.testing.world import Host

T = TypeVar("T")

MESSAGES_NAME: Final = "messages"


class RecordingConnection(sqlite3.Connection):
    """An in-memory database that records its writing statements in ``changes``, so that they can be replayed."""

    def __init__(self) -> None:
        # The connection of a killed program is closed by whichever thread collects it as garbage.
        super().__init__(":memory:", isolation_level=None, check_same_thread=False)
        # Real journals read text as bytes too.
        self.text_factory = bytes
        self.changes: list[Record] = []

    def execute(self, sql: str, parameters: Any = ()) -> sqlite3.Cursor:
        """Execute a statement, and record it if it changes a row."""
        if sql.startswith(("INSERT", "UPDATE", "DELETE")):
            self.changes.append([sql, parameters])
        return super().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Iterable[Any], /) -> sqlite3.Cursor:
        """Execute a statement for all rows, and record that."""
        rows = list(parameters)
        self.changes += ([sql, row] for row in rows)
        return super().executemany(sql, rows)

    def __del__(self) -> None:
        # A killed program does not close its connection.
        self.close()


def _replayed(changes: Iterable[Record]) -> RecordingConnection:
    connection = RecordingConnection()
    for statement in MESSAGES_FILE.tables:
        connection.execute(statement)
    for sql, parameters in changes:
        connection.execute(sql, parameters)
    connection.changes.clear()
    return connection


class SimulatedJournal:
    """The ``MessageJournal`` of a simulated node. Raises ``JournalError`` if the disk is full, or fails.

    The journal has the same SQLite tables as a real node's, but in memory. The SQL statements that change them are
    logged on the simulated disk, and replayed at the next start.
    """

    def __init__(self, host: Host, call: Callable[..., object], on_loss: Callable[[JournalLoss], None]) -> None:
        self._host = host
        self._call_on_loop = call
        self._on_loss = on_loss
        self._is_closed = False
        self._queue: list[JournalTask[Any]] = []
        # These tasks are being committed, and have found these losses.
        self._committing: list[JournalTask[Any]] = []
        self._losses: list[JournalLoss] = []
        self._log = CommitLog(host, MESSAGES_NAME)
        if not self._log.records:
            self._log.records.append([host.random("journal").randbytes(JOURNAL_ID_BYTES)])
            self._log.submit(self._log.records, self._check_created)
            self._log.flush()
        # The first record has the journal's id, and each later one has an SQL statement.
        id_record, *changes = self._log.records
        (self.journal_id,) = id_record
        self._connection = _replayed(changes)

    def _check_created(self, is_committed: bool) -> None:
        if not is_committed:
            raise JournalError(DISK_FULL_MESSAGE)

    def submit(
        self, work: Callable[[sqlite3.Connection], T], done: Done[T] | None = None, *, may_wait: bool = False
    ) -> None:
        if self._is_closed:
            raise JournalError("the simulated journal is closed: nothing can be stored until it is reopened")
        self._queue.append(JournalTask(work, done))
        if not self._committing:
            # A task that ``may_wait`` is delayed, so that it can share the commit of a later one.
            self._host.after(IDLE_S if may_wait else 0.0, self._begin_transaction)

    def store(
        self, sink: Sink, rows: Sequence[Row], done: Done[None] | None = None, *, is_atomic: bool = False
    ) -> None:
        self.submit(lambda connection: sink(connection, rows), done)

    def remove(
        self,
        work: Callable[[sqlite3.Connection, Sequence[int]], int],
        items: Sequence[int],
        done: Done[int] | None = None,
        *,
        may_wait: bool = False,
    ) -> None:
        self.submit(lambda connection: work(connection, items), done, may_wait=may_wait)

    def run(self, work: Callable[[sqlite3.Connection], T]) -> T:
        task = JournalTask(work, None)
        self._queue.append(task)
        self._flush()
        if task.error is not None:
            raise task.error
        return task.value  # type: ignore[return-value]  # it has no error, so this is what the work returned

    def report_loss(self, loss: JournalLoss) -> None:
        """Report data that a task has dropped or found damaged. ``on_loss`` is called after the commit."""
        self._losses.append(loss)

    def close(self) -> None:
        self._flush()
        self._is_closed = True
        self._connection.close()

    def _flush(self) -> None:
        while self._committing or self._queue:
            self._begin_transaction()
            self._log.flush()

    def _begin_transaction(self) -> None:
        """Do all that is queued in one transaction, which ends when the disk has it."""
        if self._committing or not self._queue:
            return
        self._committing = self._queue
        self._queue = []
        self._connection.execute("BEGIN")
        for task in self._committing:
            self._run_task(task)
        changes = self._connection.changes
        self._connection.changes = []
        if changes:
            self._log.submit(changes, self._end_transaction)
        else:
            self._end_transaction(True)

    def _run_task(self, task: JournalTask[Any]) -> None:
        """Do a task. If it fails, undo what it has done."""
        before = len(self._connection.changes)
        self._connection.execute("SAVEPOINT work")
        try:
            task.value = task.function(self._connection)
        except Exception as error:  # noqa: BLE001  # handed to whoever submitted it
            task.error = error
            self._connection.execute("ROLLBACK TO work")
            del self._connection.changes[before:]
        self._connection.execute("RELEASE work")

    def _end_transaction(self, is_committed: bool) -> None:
        self._connection.execute("COMMIT" if is_committed else "ROLLBACK")
        group = self._committing
        self._committing = []
        losses = self._losses
        self._losses = []
        for task in group:
            if not is_committed:
                task.value = None
                task.error = JournalError(DISK_FULL_MESSAGE)
            if task.done is not None:
                self._call_on_loop(task.done, task.value, task.error)
        if is_committed:
            for loss in losses:
                self._call_on_loop(self._on_loss, loss)
        if self._queue:
            self._host.after(0.0, self._begin_transaction)


class SimulatedMessages:
    """The ``MessageStorage`` of a host."""

    def __init__(self, host: Host) -> None:
        self._host = host

    def __str__(self) -> str:
        return f"the simulated disk of {self._host.name}"

    def exists(self) -> bool:
        return MESSAGES_NAME in self._host.disk.names()

    def open(self, call: Callable[..., object], on_loss: Callable[[JournalLoss], None]) -> SimulatedJournal:
        return SimulatedJournal(self._host, call, on_loss)

    def read[Result](self, read: Callable[[sqlite3.Connection], Result]) -> Result:
        """Read the journal while its node is stopped. Raises ``JournalError``."""
        records = CommitLog(self._host, MESSAGES_NAME).records if self.exists() else []
        with closing(_replayed(records[1:])) as connection:
            return read(connection)
