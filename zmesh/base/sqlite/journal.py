"""``Journal``: an SQLite file with one writing thread, which commits many tasks at once.

A *task* is one piece of work on the file. An fsync costs as much as thousands of rows, so all tasks that are submitted
during an fsync share the next transaction (group commit). A single task is committed at once. Tasks whose result is not
urgent, such as deleting handled messages, are delayed briefly to share the fsync of the next task.

After each SQL statement, the thread must wait to get the GIL back, so it uses as few statements as possible.
Consecutive tasks that store rows in the same table are executed as one. A single task that writes with one statement
needs no BEGIN and COMMIT. Savepoints are used only if a task fails: the group is then repeated with a savepoint for
each task, so that a failure undoes only that task's own writes.

After a time without writes, the thread returns the file's free pages to the disk. Between transactions, it also makes
*copies* (online backups, see ``JournalCopy``) and runs *scrubs*, which erase the remains of deleted rows.

On a full disk, a group is tried again in smaller parts (``_commit_on_full_disk``). So a task may be executed again
after its effect was undone.

Tasks are reported as done after the COMMIT, and so after the fsync, in the order of submission. There is one call for
the whole group: if ``call`` is an event loop's ``call_soon_threadsafe``, the loop wakes up once.

The module ends with two helpers for a journal's users: ``DependentWrites`` and ``BulkStatement``.
"""

from __future__ import annotations

import logging
import sqlite3
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from itertools import chain
from math import inf
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, Final, Generic, Literal, TypeVar
from weakref import WeakValueDictionary

from zmesh.base.process.forks import OwningProcess
from zmesh.base.sqlite.files import JournalLoss, Schema, explain, is_of_full_disk, open_file, spare_pages
from zmesh.base.sqlite.reserve import JournalReserve
from zmesh.errors import JournalError

logger = logging.getLogger("zmesh.storage.journal")

T = TypeVar("T")
Item = TypeVar("Item")
# A row is ``(number, head, payload)``. The head is the payload's encoded metadata.
Row = tuple[int, bytes, bytes]
# This callback gets the task's result, or the error because of which nothing of the task was stored.
Done = Callable[[T | None, Exception | None], None]
# This callback gets only the task's error, or None. Unlike ``Done``, it always runs on the journal's thread.
Settled = Callable[[Exception | None], None]
# A *sink* is a function that inserts rows into one table.
Sink = Callable[[sqlite3.Connection, Sequence[Row]], None]
# A transaction ends in one of these ways. Unless it has committed, all its tasks have an error, and nothing is stored.
TransactionOutcome = Literal["committed", "disk_full", "failed"]

# A group has a limited size, so that the first of many tasks need not wait for all of them.
MAX_GROUP_TASKS: Final = 4096
# A copy advances by this many pages between two commits, which takes half a millisecond.
COPIED_PAGES: Final = 64
# A backup of several journals pauses the commits of each until all are copied, but at most for this long.
MAX_COPY_PAUSE_S: Final = 1.0
# A task that may wait for others is delayed by at most this time.
IDLE_S: Final = 0.03
# Free pages are returned to the disk after this long without tasks.
RELEASE_AFTER_S: Final = 1.0
# This many pages of 8 KiB are returned at once. A task that arrives meanwhile waits for some milliseconds.
RETURNED_PAGES: Final = 256
# On a full disk, fewer pages are returned at once, because the pages that move pass through the write-ahead log.
FEW_PAGES: Final = 8
# The write-ahead log restarts after this many commits, however short it is. Syncing a file that grows takes twice as
# long as overwriting it.
COMMITS_PER_CHECKPOINT: Final = 128
# A write up to this size may use the disk's headroom (see ``Journal.claim``). Even a deletion can need a small write,
# such as an entry in the Raft log.
SMALL_BYTES: Final = 4096
# These errors fail the whole transaction, whichever statement caused them.
_TRANSACTION_ERRORS: Final = {sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR, sqlite3.SQLITE_NOMEM, sqlite3.SQLITE_READONLY}
_open_journals: WeakValueDictionary[Path, Journal] = WeakValueDictionary()


class JournalTask(Generic[T]):
    """Work for a transaction: a function of the connection, or rows for a sink.

    ``settled`` is called on the journal's own thread, before any later task begins; ``done`` is called where the
    journal runs callbacks.
    """

    __slots__ = ("done", "error", "function", "is_atomic", "may_wait", "rows", "settled", "sink", "value")

    def __init__(
        self,
        function: Callable[[sqlite3.Connection], T],
        done: Done[T] | None,
        *,
        sink: Sink | None = None,
        rows: Sequence[Row] = (),
        settled: Settled | None = None,
        may_wait: bool = False,
        is_atomic: bool = False,
    ) -> None:
        self.function = function
        self.is_atomic = is_atomic
        self.may_wait = may_wait
        self.sink = sink
        self.rows = rows
        self.done = done
        self.settled = settled
        self.value: T | None = None
        self.error: Exception | None = None


class RemovalTask(JournalTask[int], Generic[Item]):
    """A task that deletes items, and can be done in parts."""

    __slots__ = ("items", "work")

    def __init__(
        self,
        work: Callable[[sqlite3.Connection, Sequence[Item]], int],
        items: Sequence[Item],
        done: Done[int] | None,
        *,
        may_wait: bool = False,
    ) -> None:
        super().__init__(lambda connection: work(connection, items), done, may_wait=may_wait)
        self.work = work
        self.items = items


class _SpaceClaims:
    """Decides whether a task may add data. New data must leave the reserve (``reserve.py``) free for deletions."""

    def __init__(self, reserve: JournalReserve) -> None:
        self._reserve = reserve
        # A task of the current transaction has asked the reserve for room, with or without success.
        self.transaction_adds_data = False
        # Once a task's data has not fitted even alone, the rest of its group gets that error without a check of the
        # disk. Claims that may use the headroom are still checked.
        self.refusal: Exception | None = None

    def claim(self, size: int, *, may_use_headroom: bool) -> None:
        if self.refusal is not None and not may_use_headroom:
            raise self.refusal.with_traceback(None)
        self.transaction_adds_data = True
        if not self._reserve.covers(size, may_use_headroom=may_use_headroom):
            error = sqlite3.OperationalError("the write would use up the reserved disk space")
            error.sqlite_errorcode = sqlite3.SQLITE_FULL
            raise error


class Journal:
    """An SQLite file with one writing thread, which commits many tasks at once.

    A task is a function of the connection, or rows to insert. Any thread may submit one, and gets its result through a
    ``done`` callback after the fsync. Tasks that arrive during a commit share the next one (group commit), so the
    number of fsyncs does not grow with the load.

    Opening reads the whole file, which blocks. It raises ``JournalError``, whose text says what to do.

    ``call(function, *arguments)`` runs the callbacks; by default they run on the journal's thread. An unexpected error
    of that thread or of a callback is raised again through ``call``, so that the owner sees it. The journal continues.

    ``on_loss`` is called with each ``JournalLoss`` (damaged data), and ``losses`` counts them by cause. If the file was
    unreadable, it was replaced: ``set_aside`` is the old file's new name, and ``reason`` says why.
    """

    def __init__(
        self,
        path: Path,
        schema: Schema,
        *,
        call: Callable[..., object] | None = None,
        on_loss: Callable[[JournalLoss], None] | None = None,
    ) -> None:
        self.path = path
        self.owner = OwningProcess()
        self.losses: Counter[str] = Counter()
        self.commits = 0
        self.commits_failed = 0
        opened = open_file(path, schema)
        self.journal_id = opened.journal_id
        self.set_aside = opened.set_aside
        self.reason = opened.reason
        self.connection = opened.connection
        self._reserve = JournalReserve(path, opened.connection)
        self._claims = _SpaceClaims(self._reserve)
        self._call = call or _at_once
        self._on_loss = on_loss
        self.queue: SimpleQueue[JournalTask[Any] | None] = SimpleQueue()
        # The lock ensures that no task is queued behind the None with which ``close`` ends the queue.
        self._lock = threading.Lock()
        self.is_closed = False
        # The journal's thread has reached that None. No other thread uses this flag.
        self._has_queue_ended = False
        # The thread waits this long for a task before it releases pages. None means that there is nothing to release.
        self._release_after_s: float | None = RELEASE_AFTER_S
        self._checkpoint_at = COMMITS_PER_CHECKPOINT
        # Copies and scrubs wait here, because they must run outside a transaction. A scrub is (rewrites, callback).
        self._copies: deque[JournalCopy] = deque()
        self._scrubs: deque[tuple[bool, Done[None]]] = deque()
        # The tasks of the current transaction have found these losses.
        self._new_losses: list[JournalLoss] = []
        self._report_opening(opened.losses)
        self._thread = threading.Thread(target=self._run, name="zmesh-journal", daemon=True)
        try:
            self._thread.start()
        except RuntimeError:
            # Release the file's lock, so that a later attempt can open it.
            self.connection.close()
            raise
        _open_journals[path] = self

    @staticmethod
    def open_at(path: Path) -> Journal | None:
        """The journal that this process has open there, if any."""
        journal = _open_journals.get(path)
        if journal is None or journal.is_closed or not journal.owner.is_current:
            return None
        return journal

    # -- submitting tasks ----------------------------------------------------------------------------------------------

    def submit(
        self,
        work: Callable[[sqlite3.Connection], T],
        done: Done[T] | None = None,
        *,
        settled: Settled | None = None,
        may_wait: bool = False,
        is_atomic: bool = False,
    ) -> None:
        """Execute ``work`` in the next transaction. Raises ``JournalError`` once the journal is closed.

        With ``may_wait`` the task waits up to ``IDLE_S`` for another one, to share its transaction. ``settled`` is
        called on the journal's own thread, before any later task begins. ``is_atomic`` promises that at most one
        statement of ``work`` changes anything, and that nothing fails after it.
        """
        self._put(JournalTask(work, done, settled=settled, may_wait=may_wait, is_atomic=is_atomic))

    def store(
        self, sink: Sink, rows: Sequence[Row], done: Done[None] | None = None, *, is_atomic: bool = False
    ) -> None:
        """Call ``sink`` with ``rows`` in the next transaction, together with the rows of other calls for the same sink.

        The sink may be called twice for a row, after the effect of the first call was undone. With ``is_atomic`` it
        may be called outside a transaction, with these rows alone, and must then write with only one, final statement.
        """
        self._put(JournalTask(_do_nothing, done, sink=sink, rows=rows, is_atomic=is_atomic))

    def remove(
        self,
        work: Callable[[sqlite3.Connection, Sequence[Item]], int],
        items: Sequence[Item],
        done: Done[int] | None = None,
        *,
        may_wait: bool = False,
    ) -> None:
        """Like ``submit``, for ``work`` that deletes items and returns their number.

        On a full disk, ``work`` is called with a few items at a time, each time in a separate transaction, because the
        write-ahead log needs room for all pages that a transaction changes.
        """
        self._put(RemovalTask(work, items, done, may_wait=may_wait))

    def claim(self, size: int, *, may_use_headroom: bool = False) -> None:
        """Call this in a task before it adds ``size`` bytes. Raises SQLite's "disk full" error if there is no room.

        The headroom is the disk space that normally stays free for the node's other files (``reserve.py``).
        """
        self._claims.claim(size, may_use_headroom=may_use_headroom or size <= SMALL_BYTES)

    def run(self, work: Callable[[sqlite3.Connection], T]) -> T:
        """Execute ``work``, and block until its commit. Raises the error of ``work``, or ``JournalError``."""
        finished = threading.Event()
        task: JournalTask[T] = JournalTask(work, None, settled=lambda error: finished.set())
        self._put(task)
        finished.wait()
        if task.error is not None:
            raise task.error
        return task.value  # type: ignore[return-value]  # without an error this is the result of the work

    # -- copying, scrubbing and closing --------------------------------------------------------------------------------

    def copy_into(self, target: sqlite3.Connection) -> None:
        """Copy everything into an empty database. Blocks until that is done; commits continue meanwhile."""
        copy = self.begin_copy(target)
        try:
            copy.wait_until_ready()
            copy.finish(holds=False)
            copy.wait_until_whole()
        finally:
            copy.release()

    def begin_copy(self, target: sqlite3.Connection) -> JournalCopy:
        """Begin to copy everything into an empty database, which the journal's thread uses until the copy has ended."""
        copy = JournalCopy(target, self)

        def enqueue(error: Exception | None) -> None:
            if error is None:
                self._copies.append(copy)
            else:
                copy.end(error)

        try:
            self.submit(_do_nothing, settled=enqueue)
        except JournalError as error:
            copy.end(error)
        return copy

    def scrub(self, done: Done[None], *, rewrites: bool) -> None:
        """Remove the remains of deleted rows from the file and its log, after all earlier tasks.

        From the first call on, SQLite overwrites the rows that it deletes. Rows that were deleted before that call are
        erased only with ``rewrites``, which rewrites the whole file.
        """
        self.submit(_do_nothing, settled=lambda _error: self._scrubs.append((rewrites, done)))

    def report_loss(self, loss: JournalLoss) -> None:
        """Report damage found by a task. Call it in the task; the loss is reported and counted after the commit."""
        self._new_losses.append(loss)

    def close(self) -> None:
        """Commit all submitted tasks, and close the file. A second call does nothing."""
        with self._lock:
            if not self.is_closed:
                self.is_closed = True
                self.queue.put(None)
        self._thread.join()

    def _put(self, task: JournalTask[Any]) -> None:
        with self._lock:
            if self.is_closed:
                raise JournalError(f"the journal {self.path} is closed: nothing can be stored until it is reopened")
            self.queue.put(task)

    # -- the journal's thread ------------------------------------------------------------------------------------------

    def _run(self) -> None:
        """Commit groups of tasks until the journal is closed. Copies and scrubs run between transactions."""
        while not self._has_queue_ended:
            try:
                self._commit_or_shrink()
            except Exception as error:  # noqa: BLE001  # without this thread, all later tasks would wait forever
                # The error may have come from ``_release_pages``, which must not be repeated in a loop.
                self._release_after_s = None
                self._report_unexpected(error)
            while self._copies:
                self._run_next_copy()
            while self._scrubs:
                self._run_next_scrub()
        try:
            self.connection.close()
        except sqlite3.Error:
            # The final checkpoint has failed. The log has all data, and the next start reads it.
            self.commits_failed += 1

    def _commit_or_shrink(self) -> None:
        """Wait for a group of tasks and commit it. If none arrives in time, return free pages to the disk instead."""
        group, self._has_queue_ended = self._collect_group()
        if group:
            self.commit(group)
            self._release_after_s = RELEASE_AFTER_S
            if self.commits >= self._checkpoint_at:
                self._checkpoint_at = self.commits + COMMITS_PER_CHECKPOINT
                # If this fails, for example on a full disk, the log keeps its pages.
                with suppress(sqlite3.Error):
                    self.connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        elif not self._has_queue_ended:
            has_more_pages = self._release_pages()
            self._release_after_s = 0 if has_more_pages else None

    # -- committing a group of tasks -----------------------------------------------------------------------------------

    def _collect_group(self) -> tuple[list[JournalTask[Any]], bool]:
        """The next group of tasks, and whether it is the last one."""
        group: list[JournalTask[Any]] = []
        queue = self.queue
        until = 0.0
        # Wait for the first task. While all tasks so far may wait, also wait for others, up to ``IDLE_S`` in total.
        while not group or group[-1].may_wait:
            timeout_s = self._release_after_s
            if group:
                timeout_s = max(0.0, until - time.monotonic())
            try:
                task = queue.get(timeout=timeout_s)
            except Empty:
                return group, False
            if task is None:
                return group, True
            if not group:
                until = time.monotonic() + IDLE_S
            group.append(task)

        # Add the tasks that are already queued.
        for _ in range(min(queue.qsize(), MAX_GROUP_TASKS)):
            task = queue.get()
            if task is None:
                return group, True
            group.append(task)
        return group, False

    def commit(self, group: list[JournalTask[Any]]) -> None:
        """Commit a group in one transaction, or in parts if the disk is full, and report its results."""
        outcome = self._transact(group)
        if outcome == "disk_full":
            self._commit_on_full_disk(group)
        else:
            self.report_results(group)

    def _transact(self, group: list[JournalTask[Any]]) -> TransactionOutcome:
        """Execute a group in one transaction, and give each task its value or its error."""
        self._new_losses = []
        self._claims.transaction_adds_data = False
        try:
            if len(group) == 1 and group[0].is_atomic:
                group[0].value = self._execute(group[0])
                group[0].error = None
            else:
                self.connection.execute("BEGIN IMMEDIATE")
                self._execute_all(group)
                self.connection.execute("COMMIT")
            self.commits += 1
        except Exception as error:  # noqa: BLE001  # handed to all submitters; the thread continues
            self.commits_failed += 1
            self._abort(group, error)
            return "disk_full" if is_of_full_disk(error) else "failed"
        return "committed"

    def _abort(self, group: list[JournalTask[Any]], error: Exception) -> None:
        """Fail all tasks of a group, of which nothing was stored. The next group is tried normally."""
        failed = self._explained(error)
        for task in group:
            task.value = None
            task.error = failed
        self._new_losses = []
        try:
            if self.connection.in_transaction:
                self.connection.execute("ROLLBACK")
        except sqlite3.Error:
            # The next BEGIN fails too, which leads to another rollback here.
            self.commits_failed += 1

    def _execute_all(self, group: list[JournalTask[Any]]) -> None:
        """Execute tasks without savepoints, those of one sink together. If one fails, start over with savepoints."""
        # After an exception, this loop variable still has the tasks that were being executed together.
        running: list[JournalTask[Any]] = []
        try:
            for running in _by_sink(group):
                value = self._execute(*running)
                for task in running:
                    task.value = value
                    task.error = None
        except Exception as error:  # noqa: BLE001  # handed to the submitter
            failure = self._task_error_or_raise(error)
        else:
            return
        self._repeat_with_savepoints(group, failed_tasks=running, failure=failure)

    def _repeat_with_savepoints(
        self, group: list[JournalTask[Any]], failed_tasks: list[JournalTask[Any]], failure: Exception
    ) -> None:
        """Restart the transaction, and execute each task separately, so that a failure undoes only its own writes."""
        self.connection.execute("ROLLBACK")
        self.connection.execute("BEGIN IMMEDIATE")
        self._new_losses = []
        for task in group:
            if failed_tasks == [task]:
                # This task alone has caused the failure, so it need not run again.
                task.value = None
                task.error = failure
            else:
                task.value, task.error = self._execute_in_savepoint(task)

    def _execute(self, task: JournalTask[T], *of_same_sink: JournalTask[Any]) -> T | None:
        if task.sink is None:
            return task.function(self.connection)
        rows = [row for part in (task, *of_same_sink) for row in part.rows]
        self._claims.claim(sum([len(head) + len(payload) for _, head, payload in rows]), may_use_headroom=False)
        task.sink(self.connection, rows)
        return None

    def _execute_in_savepoint(self, task: JournalTask[T]) -> tuple[T | None, Exception | None]:
        """Execute a task within a savepoint. Returns its result, or its error after undoing its work."""
        earlier_losses = len(self._new_losses)
        self.connection.execute("SAVEPOINT work")
        try:
            value = self._execute(task)
        except Exception as error:  # noqa: BLE001  # handed to the submitter
            failure = self._task_error_or_raise(error)
            self.connection.execute("ROLLBACK TO work")
            self.connection.execute("RELEASE work")
            del self._new_losses[earlier_losses:]
            return None, failure
        self.connection.execute("RELEASE work")
        return value, None

    def _task_error_or_raise(self, error: Exception) -> Exception:
        """The error for the submitter of a task that has failed. Raises errors that end the whole transaction."""
        if not self.connection.in_transaction or _primary_error_code(error) in _TRANSACTION_ERRORS:
            raise error
        return self._explained(error)

    def _explained(self, error: Exception) -> Exception:
        """Turn an error of SQLite into one that says what to do. Any other error is returned unchanged."""
        if isinstance(error, sqlite3.Error):
            return explain(error, self.path)
        return error

    # -- a full disk ---------------------------------------------------------------------------------------------------

    def _commit_on_full_disk(self, group: list[JournalTask[Any]]) -> None:
        """Commit and report a group in parts, in order, so that only the tasks that do not fit fail.

        Even deleting needs disk space, so each part may use the space of the reserve, a file beside the journal. A part
        that still does not fit is halved. If B is too large in the group ABCD, the attempts are ABCD, AB,
        A (committed), B (failed) and CD (committed, if they only delete).
        """
        unreported_parts = [group]
        try:
            self._reserve.empty_log()
            while unreported_parts:
                part = unreported_parts[0]
                outcome = self._transact_with_reserve(part)
                if outcome == "disk_full" and len(part) > 1:
                    middle = len(part) // 2
                    unreported_parts[:1] = [part[:middle], part[middle:]]
                    continue
                if outcome == "disk_full":
                    self._handle_oversized_task(part[0])
                del unreported_parts[0]
                self.report_results(part)
        finally:
            self._claims.refusal = None
            # Parts are left only after an exception. Their tasks get the outcome of their last attempt.
            self.report_results([task for part in unreported_parts for task in part])

    def _handle_oversized_task(self, task: JournalTask[Any]) -> None:
        """Handle a task that does not fit even alone. A removal is split, and any other task keeps its error."""
        if isinstance(task, RemovalTask):
            self._remove_in_parts(task)
        elif self._claims.transaction_adds_data:
            self._claims.refusal = task.error

    def _remove_in_parts(self, removal: RemovalTask[Any]) -> None:
        """Delete a task's items in parts, halving the size until a part fits. A failure undoes no earlier part."""
        removed = 0
        start = 0
        part_size = len(removal.items) // 2
        losses: list[JournalLoss] = []
        # If not even one item fits, the loop ends, and the task keeps its "disk full" error.
        while part_size > 0:
            if start >= len(removal.items):
                removal.value = removed
                removal.error = None
                break
            part = RemovalTask(removal.work, removal.items[start : start + part_size], None)
            outcome = self._transact_with_reserve([part])
            if outcome == "disk_full":
                part_size //= 2
                continue
            if part.error is not None:
                removal.error = part.error
                break
            removed += part.value or 0
            start += part_size
            losses += self._new_losses
        self._new_losses = losses

    def _transact_with_reserve(self, group: list[JournalTask[Any]]) -> TransactionOutcome:
        with self._reserve.lent():
            return self._transact(group)

    # -- reporting results ---------------------------------------------------------------------------------------------

    def report_results(self, group: list[JournalTask[Any]]) -> None:
        """Report the outcome of each task of a group, and the losses that these tasks have found."""
        losses = self._new_losses
        self._new_losses = []
        for loss in losses:
            self.losses[loss.cause] += loss.count
        for task in group:
            if task.settled is not None:
                try:
                    task.settled(task.error)
                except Exception as error:  # noqa: BLE001  # the other tasks of the group must get their results
                    self._report_unexpected(error)
        finished = [task for task in group if task.done is not None]
        reports = losses if self._on_loss is not None else []
        if finished or reports:
            self._schedule_callbacks(finished, reports)

    def _schedule_callbacks(self, finished: list[JournalTask[Any]], reports: list[JournalLoss]) -> None:
        try:
            self._call(self._run_callbacks, finished, reports)
        except RuntimeError as error:  # The event loop is closed, so no caller is waiting any more.
            logger.warning(
                "%d write results of the journal %s could not be reported to their callers: %s",
                len(finished),
                self.path,
                error,
            )

    def _run_callbacks(self, finished: list[JournalTask[Any]], reports: list[JournalLoss]) -> None:
        for task in finished:
            try:
                task.done(task.value, task.error)  # type: ignore[misc]  # tasks without ``done`` were left out
            except Exception as error:  # noqa: BLE001  # the other tasks of the group must get their results
                self._report_unexpected(error)
        for loss in reports:
            try:
                self._on_loss(loss)  # type: ignore[misc]  # there are reports only if it is set
            except Exception as error:  # noqa: BLE001  # as above
                self._report_unexpected(error)

    def _report_opening(self, losses: list[JournalLoss]) -> None:
        if self.set_aside is not None:
            losses = [JournalLoss("corrupt_journal", f"{self.reason}; the file was moved to {self.set_aside}"), *losses]
        self._new_losses = losses
        self.report_results([])

    def _report_unexpected(self, error: Exception) -> None:
        try:
            self._call(_raise, error)
        except Exception:  # There is no event loop, or it is closed.
            logger.error(
                "unexpected error in the writer thread of the journal %s; it keeps running", self.path, exc_info=error
            )

    # -- between transactions: shrinking, scrubbing and copying --------------------------------------------------------

    def _release_pages(self) -> bool:
        """Return some free pages to the disk. Returns whether there are more."""
        try:
            before = spare_pages(self.connection)
            if before <= 0:
                return False
            self._vacuum_pages(min(before, RETURNED_PAGES))
            left = spare_pages(self.connection)
            if 0 < left < before:
                return True
        except sqlite3.Error as error:
            logger.warning("could not shrink the journal %s: %s", self.path, explain(error, self.path))
        # The file shrinks only when the log is checkpointed.
        self._reserve.empty_log()
        return False

    def _vacuum_pages(self, count: int) -> None:
        # Run as a script, because ``execute`` ends this statement after its first page.
        try:
            self.connection.executescript(f"PRAGMA incremental_vacuum({count})")
        except sqlite3.Error as error:
            if not is_of_full_disk(error):
                raise
            self._reserve.empty_log()
            with self._reserve.lent():
                self.connection.executescript(f"PRAGMA incremental_vacuum({min(count, FEW_PAGES)})")

    def _run_next_scrub(self) -> None:
        rewrites, done = self._scrubs.popleft()
        # This task is never executed. It only carries the outcome to ``done``.
        scrub = JournalTask(_do_nothing, done)
        scrub.error = self._scrub(rewrites=rewrites)
        self._schedule_callbacks([scrub], [])

    def _scrub(self, *, rewrites: bool) -> Exception | None:
        try:
            self.connection.execute("PRAGMA secure_delete = ON")
            if rewrites:
                with self._reserve.lent():
                    self.connection.execute("VACUUM")
            self.connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        except Exception as error:  # noqa: BLE001  # handed to the caller; the thread continues
            return self._explained(error)
        return None

    def _run_next_copy(self) -> None:
        requested = self._copies.popleft()
        error = self.copy(requested)
        requested.end(error)
        requested.pause_until_released()

    def copy(self, copy: JournalCopy) -> Exception | None:
        """Copy the file in steps of ``COPIED_PAGES``, and return the error if that fails.

        SQLite's ``backup`` occupies the journal's thread until the copy is whole, so its callback stands in for the
        loop of ``_run``, and commits the queued tasks. No transaction is open between two steps, and SQLite puts these
        commits into the copy too, because they use the same connection.

        With 150 pages, for example: copy 64, commit a group, copy 64, keep committing until ``copy.finish`` is called,
        and copy the last 22.
        """
        pages_left_at_last_commit = inf

        def between_steps(status: int, pages_left: int, total_pages: int) -> None:
            nonlocal pages_left_at_last_commit
            if status == sqlite3.SQLITE_DONE:
                return
            # A commit can grow the file. The copy must catch up with that before the next one, or it might never end.
            if pages_left < pages_left_at_last_commit:
                self._check_not_abandoned(copy)
                if not copy.may_finish and not self.queue.empty():
                    pages_left_at_last_commit = pages_left
                    self._commit_or_shrink()
            self._delay_last_step(copy, copied_pages=total_pages - pages_left)

        try:
            # SQLite calls back only after a step. In a small file, the first step is also the last, and must wait too.
            between_steps(sqlite3.SQLITE_OK, self._page_count(), self._page_count())
            self.connection.backup(copy.target, pages=COPIED_PAGES, progress=between_steps)
        except Exception as error:  # noqa: BLE001  # handed to the caller; the thread continues
            if is_of_full_disk(error):
                return JournalError(f"cannot copy {self.path}, because the disk is full: free some space")
            return self._explained(error)
        return None

    def _delay_last_step(self, copy: JournalCopy, copied_pages: int) -> None:
        """While only one step of a copy is left, keep committing tasks until ``copy.finish`` is called."""
        while True:
            self._check_not_abandoned(copy)
            if copy.may_finish or self._page_count() - copied_pages > COPIED_PAGES:
                return
            copy.ready.set()
            self._commit_or_shrink()

    def _check_not_abandoned(self, copy: JournalCopy) -> None:
        if self._has_queue_ended or copy.is_released:
            raise JournalError(f"the journal {self.path} was closed before the copy was complete: copy it again")

    def _page_count(self) -> int:
        (count,) = self.connection.execute("PRAGMA page_count").fetchone()
        return int(count)


class JournalCopy:
    """A copy of a journal that is made while the journal keeps committing. Any thread may use this object.

    The copy includes all commits until ``finish``. The journal then commits nothing until ``release``. To copy several
    journals as of one moment, finish all the copies and wait until they are whole, before releasing the first.
    """

    def __init__(self, target: sqlite3.Connection, journal: Journal) -> None:
        self.target = target
        # ``finish`` has been called, so the last step may run.
        self.may_finish = False
        # This event is set once only one short step is left, or the copy has failed.
        self.ready = threading.Event()
        self._journal = journal
        self._ended = threading.Event()
        self._released = threading.Event()
        self._error: Exception | None = None
        self._pauses_commits = False

    @property
    def is_released(self) -> bool:
        return self._released.is_set()

    def wait_until_ready(self) -> None:
        """Block until only the last step is left. Raises ``JournalError`` if the copy has failed."""
        self.ready.wait()
        if self._error is not None:
            raise self._error

    def finish(self, *, holds: bool = True) -> None:
        """Let the last step run. With ``holds``, the journal then commits nothing until ``release``."""
        self._pauses_commits = holds
        self.may_finish = True
        self._wake()

    def wait_until_whole(self) -> None:
        """Block until the copy is complete. Raises ``JournalError`` if it has failed."""
        self._ended.wait()
        if self._error is not None:
            raise self._error

    def release(self) -> bool:
        """Let commits continue, and abandon the copy if it is unfinished.

        Returns whether commits stayed paused until now. They resume by themselves after ``MAX_COPY_PAUSE_S``.
        """
        self._released.set()
        self._wake()
        return self._pauses_commits

    def end(self, error: Exception | None) -> None:
        self._error = error
        self.ready.set()
        self._ended.set()

    def pause_until_released(self) -> None:
        """Block the journal's thread until ``release``, but at most for ``MAX_COPY_PAUSE_S``."""
        if self._pauses_commits and self._error is None:
            was_released = self._released.wait(MAX_COPY_PAUSE_S)
            if not was_released:
                self._pauses_commits = False

    def _wake(self) -> None:
        if not self._ended.is_set():
            # If the journal is closed, that has woken its thread already.
            with suppress(JournalError):
                self._journal.submit(_do_nothing)


def wait_for[T](ask: Callable[[Done[T]], object]) -> T:
    """Call ``ask(done)``, and block until ``done`` is called. Returns its value, or raises its error."""
    future: Future[T] = Future()

    def done(value: T | None, error: Exception | None) -> None:
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(value)  # type: ignore[arg-type]  # without an error this is the requested value

    ask(done)
    return future.result()


def _at_once(function: Callable[..., object], *arguments: object) -> None:
    function(*arguments)


def _raise(error: Exception) -> None:
    raise error


def _do_nothing(connection: sqlite3.Connection) -> None:
    """The function of a task that has rows instead, or that only wakes the journal's thread or runs a callback."""


def _by_sink(group: list[JournalTask[Any]]) -> list[list[JournalTask[Any]]]:
    """The tasks one by one, except that consecutive ones of the same sink are together."""
    parts: list[list[JournalTask[Any]]] = []
    for task in group:
        if parts and task.sink is not None and task.sink == parts[-1][0].sink:
            parts[-1].append(task)
        else:
            parts.append([task])
    return parts


def _primary_error_code(error: Exception) -> int:
    # SQLite's extended codes, such as SQLITE_IOERR_WRITE, have the general code in their lowest byte.
    return getattr(error, "sqlite_errorcode", 0) & 0xFF


class DependentWrites:
    """Submits tasks that depend on earlier ones: after a failure, all later tasks fail too.

    If a transaction fails, on a full disk for example, only its own tasks are undone. Later tasks in the queue would be
    stored although they depend on the missing ones: a log would have a gap, or items would seem to be removed. So all
    tasks fail until the submitter knows of every failure. After that it can continue.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        # The lock guards ``_waiting``, because tasks may be submitted on one thread and reported on another.
        self._lock = threading.Lock()
        self._waiting = 0
        self._last_number = 0
        # The task with this number has raised an error. Later tasks are skipped. Earlier ones are not, because the
        # journal undoes their transaction and executes them again.
        self._skip_after: int | None = None
        # A task's failure is final. All earlier tasks have ended by then, so every remaining task is skipped.
        self._skips_all = False

    def submit(
        self, work: Callable[[sqlite3.Connection], T], done: Done[T] | None = None, *, is_atomic: bool = False
    ) -> None:
        """Like ``Journal.submit``."""
        with self._lock:
            # With no task queued, the journal's thread does not read these fields, so they are safe to reset.
            if self._waiting == 0:
                self._skip_after = None
                self._skips_all = False
            self._waiting += 1
            self._last_number += 1
            number = self._last_number

        def on_done(value: T | None, error: Exception | None) -> None:
            with self._lock:
                self._waiting -= 1
            if done is not None:
                done(value, error)

        self._journal.submit(
            partial(self._execute, number, work), on_done, settled=self._record_outcome, is_atomic=is_atomic
        )

    def _execute(self, number: int, work: Callable[[sqlite3.Connection], T], connection: sqlite3.Connection) -> T:
        if self._skips_all or (self._skip_after is not None and number > self._skip_after):
            raise JournalError(
                "this journal write was skipped, because it depends on an earlier write that failed: retry both"
            )
        try:
            return work(connection)
        except Exception as error:
            # Later tasks of the same transaction must fail too. A disk error instead ends the whole transaction, which
            # may be retried.
            if _primary_error_code(error) not in _TRANSACTION_ERRORS:
                self._skip_after = number
            raise

    def _record_outcome(self, error: Exception | None) -> None:
        if error is not None:
            self._skips_all = True


# Statements exist only for these numbers of rows, so that SQLite can keep all of them prepared.
STATEMENT_SIZES: Final = (256, 64, 16, 4, 1)


class BulkStatement:
    """One statement for up to 256 rows. ``row`` is the part that is repeated for each row, with a ? for each value.

    ``executemany`` releases the interpreter's lock for each row, and must wait for the event loop to get it back. A
    statement for each number of rows would waste memory, since a prepared statement keeps its last values. So the rows
    are padded to one of a few sizes, and a LIMIT drops the padding. ``begin`` must end with "VALUES " or "IN (".

    For example, ``BulkStatement("INSERT INTO t VALUES ", "(?, ?)")`` inserts three rows with this statement:

        INSERT INTO t SELECT * FROM (VALUES (?, ?), (?, ?), (?, ?), (?, ?)) LIMIT ?
    """

    def __init__(self, begin: str, row: str, end: str = "") -> None:
        self._padding = [0] * row.count("?")
        self._exact: dict[int, str] = {}
        self._padded: dict[int, str] = {}
        for size in STATEMENT_SIZES:
            self._exact[size] = begin + ", ".join([row] * size) + end
            table = ", ".join([f"({row.strip('()')})"] * size)
            self._padded[size] = f"{begin.removesuffix('VALUES ')}SELECT * FROM (VALUES {table}) LIMIT ?{end}"  # noqa: S608  # only constants

    def run(self, connection: sqlite3.Connection, rows: Sequence[tuple[Any, ...]]) -> int:
        """Execute it for all rows, in order. Returns the number of changed rows."""
        changed = 0
        max_rows = max(STATEMENT_SIZES)
        for first in range(0, len(rows), max_rows):
            part = rows[first : first + max_rows]
            count = len(part)
            values = list(chain.from_iterable(part))
            statement = self._exact.get(count)
            if statement is None:
                size = min(size for size in STATEMENT_SIZES if size > count)
                statement = self._padded[size]
                values += self._padding * (size - count)
                values.append(count)
            changed += connection.execute(statement, values).rowcount
        return changed
