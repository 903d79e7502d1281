"""``OutputWriter``: appends what one attempt emits to the job's output.

Stored output is never changed. To withdraw earlier items, the writer *supersedes* them: it appends an item that lists
their positions, and readers then discard them.

For example, a step emits two values, at positions 1 and 2, and its node dies. The next attempt runs the step again. It
first appends item 3, which supersedes 1 and 2, so that readers do not keep the step's output twice.

Each value belongs to a *scope*: the job's body, or one try of a step. A step's scope has the id "NAME TRIES", where
NAME is the hash under which the history records the step. The step's *title* is only shown to readers.
"""

from __future__ import annotations

import asyncio
import threading
from collections import OrderedDict, defaultdict, deque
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

# The job's body has this scope id.
JOB_BODY: Final = ""
FLUSH_INTERVAL_S: Final = 0.1
# A batch ends with the item that reaches this size.
BATCH_BYTES: Final = 64 * 1024
# One item supersedes at most this many positions, so that it fits into a batch.
MAX_SUPERSEDED: Final = 10_000
_encode: Final = msgspec.msgpack.Encoder().encode


class _Emitted(NamedTuple):
    """What is needed to recognize a value when it is emitted again, or to supersede it."""

    title: str
    task: bytes  # The *path* of the emitting asyncio task: an id that is the same in every attempt.
    digest: int  # The hash of the value's JSON.


class _ExpectedValues:
    """The values that earlier runs of a scope have emitted, and that its current run has not repeated yet.

    Each position in ``by_position`` is also listed under its task and under its digest, and no other position is.
    """

    def __init__(self, earlier: Mapping[int, _Emitted], is_replaying: Callable[[], bool]) -> None:
        self.by_position = dict(earlier)
        self._is_replaying = is_replaying
        # Unlike a plain dict, an ``OrderedDict`` still finds its first key quickly after many deletions.
        self._by_task: dict[bytes, OrderedDict[int, None]] = defaultdict(OrderedDict)
        # A digest stays here after its last position has been removed.
        self._by_digest: dict[int, OrderedDict[int, None]] = defaultdict(OrderedDict)
        for position, emitted in earlier.items():
            self._by_task[emitted.task][position] = None
            self._by_digest[emitted.digest][position] = None

    def take_if_repeated(self, task: bytes, digest: int) -> bool:
        """Return whether the value that ``task`` now emits repeats an earlier one. If so, stop expecting that one."""
        next_of_task = next(iter(self._by_task[task]), None)
        if next_of_task is None:
            return False
        if self.by_position[next_of_task].digest == digest:
            self._remove(next_of_task)
            return True
        if not self._is_replaying():
            return False

        # The history proves that the code has passed this point before, so even an unexpected value is a repeat.
        # Suppose that the task has earlier emitted "a" and then "b", and that "a" is expected next.
        if digest not in self._by_digest:
            # It now emits "c". That stands for "a", which may have contained a timestamp.
            self._remove(next_of_task)
        elif self._by_digest[digest]:
            # It now emits "b", because a deploy has changed the order. A second "b" would remove nothing.
            self._remove(next(iter(self._by_digest[digest])))
        return True

    def take_all_of(self, task: bytes) -> list[int]:
        """Stop expecting the values of one task, and return their positions."""
        positions = list(self._by_task[task])
        for position in positions:
            self._remove(position)
        return positions

    def _remove(self, position: int) -> None:
        emitted = self.by_position.pop(position)
        del self._by_task[emitted.task][position]
        del self._by_digest[emitted.digest][position]


class ScopeRun:
    """One run of the job's body or of a step."""

    def __init__(self, writer: OutputWriter, scope: str, title: str, depth: int) -> None:
        self.writer = writer
        self.scope = scope
        self.title = title
        # The job's body has depth 0, its steps have depth 1, and so on.
        self.depth = depth
        self.has_failed = False
        self.expected: _ExpectedValues | None = None


class OutputWriter:
    """Keeps a job's output equal to what one uninterrupted run would emit, although it can only append.

    What happens to a scope's output after a crash or an exception depends on how the scope continues:

        the scope                                         continues by    its earlier values are
        a step with a recorded result                     being skipped   final
        the job's body, or a step with nested operations  being replayed  superseded unless the next run repeats them
        any other step                                    starting over   superseded at once

    A repeated value is not appended again. If the job gives up on a step, all of the step's values are superseded.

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
        self._last_position = 0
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
        steps_with_result = self._journal.recorded_names()
        for name in names:
            self.size_bytes += len(values[name]) + BATCH_OVERHEAD_BYTES
            self._journal.data_bytes += BATCH_OVERHEAD_BYTES
            for position, item in read_batch(name, values[name]):
                self._last_position = position
                step_name, _, _ = item.scope.partition(" ")
                if step_name not in steps_with_result:
                    self._update_provisional(item)
        for scope in list(self._provisional):
            if self._starts_over(scope):
                self.supersede_step(scope)

    def _starts_over(self, scope: str) -> bool:
        """Whether the scope is a step that has recorded no nested operations, and so has nothing to replay."""
        return scope != JOB_BODY and not self._journal.entries_of(scope)

    def begin_run(self, scope: str, title: str, is_replaying: Callable[[], bool]) -> ScopeRun:
        """Begin a run of a scope. Call ``end_run`` later.

        The caller puts the result into the context variable ``OUTPUT_SOURCE``, where ``emit`` finds it.
        ``is_replaying`` tells whether the scope has recorded operations that this run has not reached yet.
        """
        outer = OUTPUT_SOURCE.get()
        depth = outer.depth + 1 if scope != JOB_BODY and isinstance(outer, ScopeRun) else 0
        run = ScopeRun(self, scope, encodable(title[:MAX_LABEL_CHARS]), depth)
        with self._lock:
            earlier = self._provisional.get(scope)
            if earlier:
                run.expected = _ExpectedValues(earlier, is_replaying)
            self._runs[run] = None
        return run

    def end_run(self, run: ScopeRun, *, has_failed: bool) -> None:
        """End a run, and supersede the values of its scope that no longer belong in the output."""
        with self._lock:
            if has_failed:
                run.has_failed = True
                # A retry may follow, so a scope that it would replay keeps its values.
                if self._starts_over(run.scope):
                    self.supersede_step(run.scope)
            elif run.expected is not None:
                # The run has succeeded without repeating these values.
                self._supersede(run.scope, list(run.expected.by_position))
                run.expected = None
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
            expected = run.expected
            if expected is not None and expected.by_position:
                is_repeat = expected.take_if_repeated(path, hash(json))
                if is_repeat:
                    return
                # The task now emits other values than before, so the rest of its earlier output is wrong.
                self._supersede(run.scope, expected.take_all_of(path))
            if self.size_bytes + len(json) > MAX_OUTPUT_BYTES:
                raise MessageTooLarge(
                    f"the output of a job can take at most {MAX_OUTPUT_BYTES:,} bytes in the store: emit less, or "
                    "spawn another job for the remaining work"
                )
            self._journal.check_room(len(json), is_new_step=False)
            self._append(OutputItem(run.scope, run.title, path, json))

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
        """Supersede all values of a step that has no result. A cancelled job keeps its partial output instead."""
        if not self._claim.is_cancelled:
            with self._lock:
                self._supersede(scope, list(self._provisional.get(scope, ())))
            self.queue_batches()

    def supersede_running_steps(self) -> None:
        """Give up on all running steps, even those with nested operations, because the job has returned or failed."""
        for run in self._runs:
            if run.scope != JOB_BODY:
                run.has_failed = True
                run.expected = None
                self.supersede_step(run.scope)
        self.queue_batches()

    def _supersede(self, scope: str, positions: list[int]) -> None:
        for first in range(0, len(positions), MAX_SUPERSEDED):
            title = self._provisional[scope][positions[first]].title
            self._append(OutputItem(scope, title, supersedes=tuple(positions[first : first + MAX_SUPERSEDED])))

    def _append(self, item: OutputItem) -> None:
        self._last_position += 1
        self._update_provisional(item)
        self._pending.append(_encode(item))
        self.size_bytes += len(self._pending[-1])
        if not (self._is_flush_scheduled or self._lifecycle.is_over):
            self._is_flush_scheduled = True
            self._lifecycle.loop.call_soon_threadsafe(self._flush_soon)

    def _update_provisional(self, item: OutputItem) -> None:
        provisional = self._provisional.setdefault(item.scope, {})
        for position in item.supersedes:
            del provisional[position]
        if not item.supersedes:
            provisional[self._last_position] = _Emitted(item.step, item.task, hash(item.json))

    def make_final(self, scope: str) -> None:
        """Keep the output of a step for good, because the step has its result."""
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
                batch_end = self._last_position - len(self._pending)
                journal.add(journal.prepare_value_write(batch_name(batch_end), _encode(batch)))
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
