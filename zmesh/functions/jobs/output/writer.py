"""``OutputWriter``: appends what one attempt emits to the job's output.

Stored output is never changed. To withdraw earlier items, the writer *supersedes* them: it appends an item that lists
their positions, and readers then discard them. A *scope* is the job's body, whose id is "", or one of its steps.

For example, a step emits two values, at positions 1 and 2, and its node dies. The next attempt runs the step again. It
first appends item 3, which supersedes 1 and 2, so that readers do not keep the step's output twice.
"""

from __future__ import annotations

import asyncio
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

import msgspec

from zmesh.errors import MessageTooLarge, UsageError
from zmesh.functions.jobs.output.batches import (
    BATCH_OVERHEAD_BYTES,
    JOB_OUTPUT,
    MAX_OUTPUT_BYTES,
    OutputItem,
    batch_name,
    read_batch,
)
from zmesh.functions.jobs.replay.history import MAX_LABEL_CHARS
from zmesh.functions.jobs.replay.journal import DATA_BYTES_TOLERANCE, JobJournal
from zmesh.functions.jobs.replay.running.claim import Claim
from zmesh.functions.jobs.replay.running.lifecycle import Lifecycle
from zmesh.functions.jobs.replay.timing.tasks import JOB_TASK, OUTPUT_SOURCE
from zmesh.messaging.protocol.frames import encodable

FLUSH_INTERVAL_S: Final = 0.1
# A batch ends with the item that reaches this size.
BATCH_BYTES: Final = 64 * 1024
# One item supersedes at most this many positions, so that it fits into a batch.
MAX_SUPERSEDED: Final = 10_000
_encode: Final = msgspec.msgpack.Encoder().encode


class _Emitted(NamedTuple):
    """What is needed to recognize a value when it is emitted again, or to supersede it."""

    step: str  # The step's title, or "" for the job's body.
    task: bytes  # The *path* of the emitting asyncio task: an id that is the same in every attempt.
    digest: int  # The hash of the value's JSON.


class ScopeRun:
    """One run of the job's body or of a step, with the values of earlier runs that it has yet to repeat."""

    def __init__(
        self, writer: OutputWriter, scope: str, step: str, is_replaying: Callable[[], bool], depth: int
    ) -> None:
        self.writer = writer
        self.scope = scope
        self.step = step
        # The job's body has depth 0, its steps have depth 1, and so on.
        self.depth = depth
        self.has_failed = False
        # These are the values that have not been repeated yet, by their positions in the output.
        self.expected: dict[int, _Emitted] = {}
        self._is_replaying = is_replaying
        # These two index the positions in ``expected``. Positions that have left it are removed lazily.
        self._by_task: dict[bytes, deque[int]] = defaultdict(deque)
        self._by_digest: dict[int, deque[int]] = defaultdict(deque)

    def expect(self, position: int, emitted: _Emitted) -> None:
        self.expected[position] = emitted
        self._by_task[emitted.task].append(position)
        self._by_digest[emitted.digest].append(position)

    def match(self, emitted: _Emitted) -> bool:
        """Return whether an earlier run has already emitted this value. If so, remove it from ``expected``.

        Normally, the value must equal the next one that the same task emitted earlier. But during a replay, the history
        proves that the code has passed this point before. So the value also counts as a repeat if it is out of order,
        as after a deploy, or if it differs, as a timestamp would.
        """
        positions = self._by_task[emitted.task]
        if not self._skip_to_expected(positions):
            return False
        if self.expected[positions[0]].digest != emitted.digest:
            if not self._is_replaying():
                return False
            # If an equal value was emitted at another position, match that one, unless it is matched already. A value
            # that was never emitted stands for the task's next one.
            positions = self._by_digest.get(emitted.digest, positions)
        if self._skip_to_expected(positions):
            del self.expected[positions.popleft()]
        return True

    def _skip_to_expected(self, positions: deque[int]) -> bool:
        """Drop the leading positions that are no longer expected. Returns whether any position is left."""
        while positions and positions[0] not in self.expected:
            positions.popleft()
        return bool(positions)

    def take_expected(self, task: bytes) -> list[int]:
        """Stop expecting the values of one task, and return their positions."""
        positions = [position for position in self._by_task.pop(task, ()) if position in self.expected]
        for position in positions:
            del self.expected[position]
        return positions


class OutputWriter:
    """Keeps a job's output equal to what one uninterrupted run would emit, although it can only append.

    A recorded step does not run again, so its output stays. A step without a result starts over, so its output is
    superseded. The job's body, and a step that has steps of its own, are replayed: values that they repeat are
    dropped, and earlier values that they do not repeat are superseded.

    Items are stored in batches. The ``JobJournal`` writes them to the Raft store in order, and only while this worker
    still holds its ``Claim`` on the job. A step queues its last batch before its result.

    Any thread may call ``emit``; the other methods belong to the event loop.
    """

    def __init__(self, claim: Claim, journal: JobJournal, lifecycle: Lifecycle) -> None:
        self.size_bytes = 0
        self._claim = claim
        self._journal = journal
        self._lifecycle = lifecycle  # It runs the attempt's tasks, and knows when the attempt is over.
        self._lock = threading.RLock()
        # This is the position of the last item in the output.
        self._position = 0
        # These encoded items have not been passed to the journal yet.
        self._pending: deque[bytes] = deque()
        self._is_flush_scheduled = False
        self._runs: dict[ScopeRun, None] = {}
        # These values may still be superseded. They are listed by scope and position.
        self._provisional: dict[str, dict[int, _Emitted]] = {}

    @property
    def is_flushed(self) -> bool:
        return not self._pending

    def load(self, values: Mapping[str, bytes]) -> None:
        """Read the output of earlier attempts from the job's data, and supersede that of the interrupted steps."""
        names = sorted(name for name in values if name.startswith(JOB_OUTPUT))
        if not names:
            return
        recorded = self._journal.recorded_names()
        for name in names:
            self.size_bytes += len(values[name]) + BATCH_OVERHEAD_BYTES
            self._journal.data_bytes += BATCH_OVERHEAD_BYTES
            for position, item in read_batch(name, values[name]):
                self._position = position
                # The output of a step with a recorded result is final. A scope's id begins with the step's name.
                step_name, _, _ = item.scope.partition(" ")
                if step_name not in recorded:
                    self._remember(item)
        for scope in list(self._provisional):
            if not self._is_replayed(scope):
                self.supersede_step(scope)

    def _is_replayed(self, scope: str) -> bool:
        """Whether a scope is replayed when it runs again: it is the job's body, or has recorded operations."""
        return not scope or bool(self._journal.entries_of(scope))

    def begin_run(self, scope: str, step: str, is_replaying: Callable[[], bool]) -> ScopeRun:
        """Begin a run of the scope with the id ``scope`` and the title ``step``. Call ``end_run`` later.

        The caller puts the result into the context variable ``OUTPUT_SOURCE``, where ``emit`` finds it.
        """
        outer = OUTPUT_SOURCE.get()
        depth = outer.depth + 1 if scope and isinstance(outer, ScopeRun) else 0
        run = ScopeRun(self, scope, encodable(step[:MAX_LABEL_CHARS]), is_replaying, depth)
        with self._lock:
            for position, emitted in self._provisional.get(scope, {}).items():
                run.expect(position, emitted)
            self._runs[run] = None
        return run

    def end_run(self, run: ScopeRun, *, has_failed: bool) -> None:
        """End a run, and supersede the values of its scope that no longer belong in the output."""
        with self._lock:
            if has_failed:
                run.has_failed = True
                if not self._is_replayed(run.scope):
                    self.supersede_step(run.scope)
            elif run.expected:
                self._supersede(run.scope, list(run.expected))
                run.expected.clear()
            del self._runs[run]
            if self._pending:
                self.queue_batches()

    def emit(self, json: bytes) -> None:
        """Append a value, unless it repeats the output of an earlier run. Raises ``MessageTooLarge``."""
        task = JOB_TASK.get()
        path = b"" if task is None else task.path
        with self._lock:
            run = self._current_run()
            if run is None or run.has_failed or self._lifecycle.is_over:
                return
            if run.expected:
                if run.match(_Emitted(run.step, path, hash(json))):
                    return
                # The task now emits other values than before, so the rest of its earlier output is withdrawn.
                self._supersede(run.scope, run.take_expected(path))
            if self.size_bytes + len(json) > MAX_OUTPUT_BYTES:
                raise MessageTooLarge(
                    f"the output of a job can take at most {MAX_OUTPUT_BYTES:,} bytes in the store: emit less, or "
                    "spawn another job for the remaining work"
                )
            self._journal.check_room(len(json), is_new_step=False)
            self._append(OutputItem(run.scope, run.step, path, json))

    def _current_run(self) -> ScopeRun | None:
        """Return the run that the calling code belongs to.

        A thread that has not inherited the job's context is attributed to the innermost running step. If several steps
        run side by side, that is ambiguous, and this raises ``UsageError``.
        """
        run = OUTPUT_SOURCE.get()
        if isinstance(run, ScopeRun) and run.writer is self:
            return run
        run = next(reversed(self._runs), None)
        # The newest run and those that enclose it are ``depth + 1`` runs. Any further one runs beside them.
        if run is not None and len(self._runs) > run.depth + 1:
            raise UsageError(
                "context.emit() cannot tell to which of the running steps this thread belongs: start it with "
                "asyncio.to_thread(...), or run its function with contextvars.copy_context().run()"
            )
        return run

    def supersede_step(self, scope: str) -> None:
        """Withdraw the output of a step that has no result. Does nothing if the job has been cancelled."""
        if not self._claim.is_cancelled:
            with self._lock:
                self._supersede(scope, list(self._provisional.get(scope, ())))
            self.queue_batches()

    def supersede_running_steps(self) -> None:
        """Withdraw the output of all running steps, because the attempt is ending before they have a result."""
        for run in self._runs:
            if run.scope:
                run.has_failed = True
                run.expected = {}
                self.supersede_step(run.scope)
        self.queue_batches()

    def _supersede(self, scope: str, positions: list[int]) -> None:
        for first in range(0, len(positions), MAX_SUPERSEDED):
            step = self._provisional[scope][positions[first]].step
            self._append(OutputItem(scope, step, supersedes=tuple(positions[first : first + MAX_SUPERSEDED])))

    def _append(self, item: OutputItem) -> None:
        self._position += 1
        self._remember(item)
        self._pending.append(_encode(item))
        self.size_bytes += len(self._pending[-1])
        if not (self._is_flush_scheduled or self._lifecycle.is_over):
            self._is_flush_scheduled = True
            self._lifecycle.loop.call_soon_threadsafe(self._flush_soon)

    def _remember(self, item: OutputItem) -> None:
        provisional = self._provisional.setdefault(item.scope, {})
        for position in item.supersedes:
            del provisional[position]
        if not item.supersedes:
            provisional[self._position] = _Emitted(item.step, item.task, hash(item.json))

    def forget(self, scope: str) -> None:
        """A step has its result, so its output is final."""
        self._provisional.pop(scope, None)

    def queue_batches(self) -> None:
        """Pass the pending items to the journal, whose next write stores them."""
        journal = self._journal
        with self._lock:
            while self._pending:
                batch = []
                size = 0
                while self._pending and size < BATCH_BYTES:
                    batch.append(msgspec.Raw(self._pending.popleft()))
                    size += len(batch[-1])
                # Output needs storage format 6, so older workers must no longer run this job.
                journal.require_format_6()
                last_position = self._position - len(self._pending)
                journal.add(journal.prepare_value_write(batch_name(last_position), _encode(batch)))
                journal.data_bytes += BATCH_OVERHEAD_BYTES
                self.size_bytes += BATCH_OVERHEAD_BYTES
                # The job's status shows the size of its data. To save writes, small changes are not stored.
                if journal.data_bytes - self._claim.record.data_bytes > DATA_BYTES_TOLERANCE:
                    self._claim.update(data_bytes=journal.data_bytes)

    def _flush_soon(self) -> None:
        if not self._lifecycle.is_over:
            self._lifecycle.spawn(self._flush_periodically, "job output")

    async def _flush_periodically(self) -> None:
        """Write the pending output at intervals, until there is none.

        All jobs of a node write at the same instants, so that their transactions share a message and an fsync.
        """
        while True:
            await asyncio.sleep(FLUSH_INTERVAL_S - self._lifecycle.loop.time() % FLUSH_INTERVAL_S)
            with self._lock:
                if self.is_flushed and self._journal.is_flushed:
                    self._is_flush_scheduled = False
                    return
            self._lifecycle.note_progress()
            self.queue_batches()
            await self._journal.flush()
