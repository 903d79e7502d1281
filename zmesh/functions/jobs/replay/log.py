"""``AttemptLog``: collects the last log records of one attempt, and stores them while the attempt runs."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from contextvars import ContextVar
from typing import Final

import msgspec

from zmesh.base.interpreter.patches import observe_log_records
from zmesh.base.interpreter.stacks import format_traceback, truncate
from zmesh.functions.jobs.diagnostics.attempts import put_log
from zmesh.functions.jobs.replay.attempt import AttemptContext
from zmesh.functions.jobs.status import JobLogRecord, JobState
from zmesh.state.protocol.kv_store import KIB, Put

# These limits are low because logs live in the replicated Raft store, which keeps up to ten logs per job.
MAX_LOG_RECORDS: Final = 100
MAX_LOG_BYTES: Final = 16 * KIB
MAX_MESSAGE_BYTES: Final = 4 * KIB
# The names of loggers and levels are truncated to this size.
MAX_NAME_BYTES: Final = 200
# Wait at least this long before storing new log records. A short attempt then writes its log only once, at the end.
FLUSH_DELAY_S: Final = 1.0
# This limits the write rate of one log. Each flush rewrites the whole log, so a long log is flushed less often.
FLUSH_BYTES_PER_S: Final = 4 * KIB

CURRENT_LOG: Final[ContextVar[AttemptLog | None]] = ContextVar("zmesh_job_log", default=None)


def _concerns_job(record: logging.LogRecord) -> bool:
    """Whether a log record belongs in the job's log.

    Most records from zmesh and asyncio are excluded. They can come from background tasks that merely inherited the
    job's context. So are the debug records of httpx's lower layers, which have the raw headers with their cookies.
    """
    if record.name == "zmesh.jobs":
        return record.levelno >= logging.WARNING
    return record.name.partition(".")[0] not in ("zmesh", "asyncio", "httpcore", "httpcore2", "hpack")


class AttemptLog:
    """Keeps the most recent log records of one attempt to run a job.

    While the attempt runs, the log is stored separately from the job's steps, on a best-effort basis. Logging therefore
    never delays a step. Only ``add`` is thread-safe.
    """

    __slots__ = ("_added_count", "_attempt", "_is_flush_scheduled", "_records", "_stored_count", "_written_bytes")

    def __init__(self, attempt: AttemptContext) -> None:
        # A cancelled job may run once more to clean up. That run is not listed as an attempt, so it gets no log.
        is_cleanup = attempt.claim.record.state is JobState.CANCELLED
        # None means that the log is closed, and ignores new log records.
        self._attempt = None if is_cleanup else attempt
        self._records: deque[JobLogRecord] = deque(maxlen=MAX_LOG_RECORDS)
        self._added_count = 0
        self._stored_count = 0
        self._written_bytes = 0  # This is the size of the last write.
        self._is_flush_scheduled = False

    @property
    def is_flushed(self) -> bool:
        return self._stored_count == self._added_count

    def capture(self) -> None:
        """Start capturing what the current task logs. This includes tasks and threads that inherit its context."""
        observe_log_records(CURRENT_LOG.get)
        CURRENT_LOG.set(self)

    def add(self, record: logging.LogRecord) -> None:
        attempt = self._attempt
        if attempt is None or not _concerns_job(record):
            return
        message = record.getMessage()
        if record.exc_info and record.exc_info[1] is not None:
            message += "\n" + format_traceback(record.exc_info[1])
        message = truncate(attempt.credentials.mask(message), MAX_MESSAGE_BYTES)
        level = truncate(record.levelname, MAX_NAME_BYTES)
        name = truncate(record.name, MAX_NAME_BYTES)
        self._records.append(JobLogRecord(attempt.runtime.wall_ms(), level, name, message))
        self._added_count += 1
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            attempt.lifecycle.loop.call_soon_threadsafe(self._flush_soon)

    def close(self) -> tuple[Put, ...]:
        """Stop capturing, and return the writes that save the log, for the transaction that ends the attempt."""
        attempt = self._attempt
        self._attempt = None
        return (self._build_write(attempt),) if attempt is not None and self._records else ()

    async def flush(self) -> None:
        attempt = self._attempt
        if attempt is None or self.is_flushed:
            return
        # ``data_bytes`` counts towards the storage limit for finished jobs. Add the log's maximum size before the first
        # write, so that the log is counted even if the job is cancelled midway.
        if not self._written_bytes:
            attempt.claim.update(data_bytes=attempt.claim.record.data_bytes + MAX_LOG_BYTES)
            attempt.journal.flush_soon()
        added = self._added_count
        write = self._build_write(attempt)
        self._written_bytes = len(write.value)
        if await attempt.claim.try_write(write):
            self._stored_count = added

    def _flush_soon(self) -> None:
        if self._attempt is not None and not self._attempt.lifecycle.is_over:
            self._attempt.lifecycle.spawn(self._flush_later, "job log")

    async def _flush_later(self) -> None:
        await asyncio.sleep(max(FLUSH_DELAY_S, self._written_bytes / FLUSH_BYTES_PER_S))
        await self.flush()
        # Clear the flag before reading ``is_flushed``. Otherwise another thread could log in between, and no flush
        # would be scheduled.
        self._is_flush_scheduled = False
        if not self.is_flushed:
            self._is_flush_scheduled = True
            self._flush_soon()

    def _build_write(self, attempt: AttemptContext) -> Put:
        """Return the write that stores the newest records, up to ``MAX_LOG_BYTES``."""
        tail = []
        size = 0
        for record in reversed(self._records.copy()):
            size += len(msgspec.msgpack.encode(record))
            if size > MAX_LOG_BYTES:
                break
            tail.append(record)
        return put_log(attempt.journal.prefix, attempt.claim.record.starts, tail[::-1])
