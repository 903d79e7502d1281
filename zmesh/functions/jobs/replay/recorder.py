"""``Recorder``: creates the history entries of one scope (the body of a job, or of a step).

A job's *history* lets a later attempt *replay* the job: run its function again, with the recorded outcomes of its
*operations*, such as steps and sleeps. ``history.py`` defines the entries. The recorder creates these kinds:

    the entry says that                         created by
    an operation has a result or an error       create_entry
    an operation has begun                      note_open, note_open_if_raced
    the code has stopped awaiting an operation  note_abandoned
    timers have expired, or threads finished    note_wakeups
    the scope was cancelled or unblocked        note_marker
    the scope has raised, and may be retried    record_retry_point

Entries are ordered by their *position*: the number of the last round of outcomes that the code has received,
and the time on the scope's clock.

A replay finds an operation's entry by its *name*, a hash of the call. If the job calls a failed step again, that new
*try* has the same name. Of the kinds of operations, the ``LISTED`` ones (steps, inputs and sleeps) appear in
``Job.steps``, and the ``REPEATABLE`` ones (sleeps, and waits for other jobs) have no side effects.
"""

from __future__ import annotations

import asyncio
from inspect import getattr_static
from typing import Final

from msgspec.structs import replace

from zmesh.base.process.tracebacks import causes_of, release_locals
from zmesh.functions.jobs.replay.attempt import AttemptContext
from zmesh.functions.jobs.replay.history import (
    BY_CANCEL,
    LISTED,
    MAX_LABEL_CHARS,
    NEVER,
    REPEATABLE,
    START,
    Entry,
    EntryOutcome,
    OperationKind,
    Position,
    ScopeHistory,
    step_key,
)
from zmesh.functions.jobs.replay.journal import Write
from zmesh.functions.jobs.replay.legacy import LegacyScope
from zmesh.functions.jobs.replay.matching import CallHistory
from zmesh.functions.jobs.replay.mutations.steps import StepChanges
from zmesh.functions.jobs.replay.names import Call, CallIdentity, Names
from zmesh.functions.jobs.replay.timing.tasks import TaskTree
from zmesh.functions.jobs.status import JobState, JobStep
from zmesh.messaging.protocol.frames import encodable

# This is the name of an attribute that ``Recorder`` sets on exceptions. The attribute maps each ``Recorder.id`` to the
# history position at which that job or step first saw the exception.
SEEN_AT: Final = "__zmesh_seen_at__"


class JobOperation:
    """An operation that a job awaits, such as a step or a sleep. Its outcome is recorded in the job's history."""

    kind: OperationKind
    # ``Job.steps`` shows the title, and error messages show the label.
    title: str
    label: str
    call: Call  # This encodes what the job's code has called, such as a function and its arguments.

    # ``Scope`` sets the following attributes while it runs the operation.
    identity: CallIdentity  # This adds the call's name in the history.
    has_started = False
    # This records the iteration order of the sets in the result.
    set_orders = b""
    # This records how a step mutates its arguments, so that a replay can do the same. It is None if none are mutable.
    changes: StepChanges | None = None
    has_preview = False
    preview = ""  # ``Job.steps`` shows this text with the operation.
    # The start of the operation, as a position in the history and as a wall-clock time.
    began = START
    began_ms = 0
    # This entry holds the operation's outcome, once that is known.
    entry: Entry | None = None
    # This entry records that the operation has begun, with the state that is needed to resume it.
    opened: Entry | None = None
    # This stays true if no other operation of the same job or step overlaps with this one.
    is_alone = True
    # This is true while the operation counts toward the job's limit of ``MAX_STEPS``.
    is_counted = False
    # The operation waits on this future until ``driver.py`` delivers the round with its outcome.
    future: asyncio.Future[None]

    # If set, this overrides the end time that ``Job.steps`` shows.
    ended_ms = 0
    # These writes are committed in the same transaction as the result.
    writes: tuple[Write, ...] = ()

    @property
    def scope_id(self) -> str:
        """The id under which this step's nested operations are recorded. Each try of the step has its own id."""
        return f"{self.identity.name.text} {self.identity.name.tries}"


class Recorder:
    """Tracks the position of a job or step in its history, and creates its new history entries.

    Each ``note_*`` method handles one kind of event, such as an operation that begins or is abandoned. The entries are
    queued in the attempt's ``JobJournal``, which stores them. A *barrier* there is a write that must reach the store
    before the job starts its next operation.

    The recorder of a step has that ``step``, and the recorder of the enclosing scope as its ``parent``. The job's own
    recorder has neither, and its ``id`` is empty.
    """

    def __init__(
        self, attempt: AttemptContext, parent: Recorder | None, step: JobOperation | None, tasks: TaskTree
    ) -> None:
        self.id = "" if step is None else step.scope_id
        entries = sorted(attempt.journal.entries_of(self.id), key=lambda entry: entry.ended)
        self.history = ScopeHistory(entries)
        self.clock = tasks.clock
        # The latest round of outcomes that the job's code has received.
        self.round_number = 0
        self.has_entries = self.history.end != START
        self._attempt = attempt
        self._journal = attempt.journal
        self._parent = parent
        self._step = step
        # This is the number of the last round in the history. During a replay, it can exceed ``round_number``.
        self._last_round, _ = self.history.end
        # These are the failures that the job's code has received so far.
        self._failures: list[tuple[Position, EntryOutcome]] = []

        if self.history.cancelled_at is not None and attempt.claim.record.state is not JobState.CANCELLED:
            # A cancelled job was retried, so the replay must not repeat the cancellation.
            rewind = self._marker_entry(EntryOutcome.REWOUND, self.history.cancelled_at)
            self.history = ScopeHistory([*entries, rewind])
            self._journal.add(self._journal.prepare_write(rewind))

        # ``calls`` finds the recorded outcome of each call, including those of the formats 3 and 4.
        legacy = LegacyScope(self.id, entries, self._journal.legacy, self._journal.prefix, self._journal.keys)
        self.calls = CallHistory(Names(self._naming_seed()), entries, self.history, legacy, tasks)
        if step is None:
            # Unlike a step, the job's body runs only once per attempt, so the journal need not keep its entries.
            self._journal.forget(self.id)

    def _naming_seed(self) -> str:
        """Return the string from which the names in this scope are derived, including idempotency keys and child ids.

        Do not change its format: those must stay the same when zmesh is upgraded while a job is running.
        """
        if self._parent is None or self._step is None:
            return self._attempt.claim.record.uid
        identity = self._step.identity
        # Count the tries by the legacy name, if the step has one, so that the seed is the same in all formats.
        tries = (identity.legacy_name or identity.name).tries
        key = self._journal.prefix + step_key(self._parent.id, identity.storage_name)
        return f"{key} {tries}" if tries else key

    def position(self) -> Position:
        return self.round_number, self.clock.now()

    def next_round(self) -> int:
        self._last_round += 1
        return self._last_round

    # -- creating entries ----------------------------------------------------------------------------------------------

    def create_entry(self, operation: JobOperation, outcome: EntryOutcome, data: bytes) -> Entry:
        """Create the entry for an operation's outcome."""
        runtime = self._attempt.runtime
        title = encodable(operation.title[:MAX_LABEL_CHARS])
        ended_ms = operation.ended_ms or runtime.wall_ms()
        step = JobStep(title, str(operation.kind), runtime.node_id, operation.began_ms, ended_ms, operation.preview)
        label = encodable(operation.label[:MAX_LABEL_CHARS])
        identity = operation.identity

        return Entry(
            step,
            data,
            outcome,
            scope=self.id,
            label=label,
            began=operation.began,
            # These fields let a replay recognize the call. They are only copied here: ``matching.py`` uses them.
            name=identity.name.text,
            tries=identity.name.tries,
            digest=identity.name.digest,
            occurrence=identity.name.occurrence if self.calls.has_origins else 0,
            alias=identity.storage_name,
            spelling=identity.fallback_digest,
            origin=identity.origin,
            checksums=identity.checksums,
            # These let it reproduce what ``data`` lacks.
            changes=b"" if operation.changes is None else operation.changes.data,
            set_orders=operation.set_orders if outcome is EntryOutcome.RESULT else b"",
        )

    def _marker_entry(self, outcome: EntryOutcome, began: Position) -> Entry:
        """Create a history entry for an event of the whole job or step, such as a cancellation.

        For a retry or an unblock, ``began`` is the position from which the job may deviate from its history.
        """
        # A marker gets a round of its own, after everything that is in the history.
        _, history_end_us = self.history.end
        ended = self.next_round(), max(history_end_us, self.clock.now()) + 1
        runtime = self._attempt.runtime
        step = JobStep("", OperationKind.SCOPE.value, runtime.node_id, runtime.wall_ms(), runtime.wall_ms())
        # The name is stored in histories, so its wording must stay.
        name = f"{self.id or 'job'} turn {self._last_round}"
        return Entry(step, b"", outcome, name, scope=self.id, began=min(began, ended), ended=ended)

    def prepare_write(self, entry: Entry) -> Write:
        """Queue the entries that must precede ``entry``, and return its write, for the caller to queue."""
        self._record_step_start()
        self.note_wakeups()
        self.has_entries = True
        return self._journal.prepare_write(entry)

    # -- recording events ----------------------------------------------------------------------------------------------

    def note_wakeups(self) -> bool:
        """Queue a history entry for newly expired timers and finished threads. Returns False if there are none."""
        # The scope's clock collects these events until they are taken here.
        log = self.clock.log
        if log is None:
            return False
        self.clock.log = None
        ended = self.position()
        runtime = self._attempt.runtime
        step = JobStep("", OperationKind.WAKEUPS.value, runtime.node_id, runtime.wall_ms(), runtime.wall_ms())
        _, ended_us = ended
        name = f"{self.id or 'job'} wakeups {ended_us}"
        entry = Entry(step, log.encode(), EntryOutcome.OPEN, name, scope=self.id, ended=ended)
        self._journal.add_barrier(self.prepare_write(entry))
        return True

    def store_step_name_soon(self) -> None:
        """If this scope belongs to a step, store the step's name in the job's history without delay.

        Idempotency keys are derived from that name, so later attempts must reuse it even if the job's code has changed.
        """
        if self._record_step_start():
            self._journal.flush_soon(delay_s=0.0)

    def _record_step_start(self) -> bool:
        """Record this step's start, at most once, in the enclosing job or step. Returns whether an entry was added."""
        if self._parent is None or self._step is None:
            return False
        if self._step.opened is not None or self.clock.is_closed:
            return False
        self._parent.note_open(self._step, b"")
        return True

    def note_open(self, operation: JobOperation, data: bytes) -> None:
        """Queue a history entry which says that the operation has begun.

        ``data`` is the state needed to resume the operation. A later attempt finds the entry in ``operation.opened``.
        """
        operation.opened = replace(self.create_entry(operation, EntryOutcome.OPEN, data), ended=self.position())
        self._journal.add(self.prepare_write(operation.opened))

    def note_open_if_raced(self, operation: JobOperation) -> None:
        """Record the start of an operation if timing may have decided that it runs.

        For example, a job may run a step only because a timeout expired. A replay must take the same branch, because
        the step may already have had side effects.
        """
        had_wakeups = self.note_wakeups()
        is_raced = had_wakeups or self.calls.is_shared(operation.identity)
        if is_raced and operation.opened is None and operation.kind not in REPEATABLE:
            self.note_open(operation, b"")
            self._journal.add_barrier()

    def count_toward_limit(self, operation: JobOperation) -> None:
        """Count the operation toward ``MAX_STEPS`` before it runs. Raises ``MessageTooLarge`` at the limit."""
        if operation.kind in LISTED and not operation.is_counted:
            self._journal.check_room(0, is_new_step=True)
            self._journal.steps += 1
            operation.is_counted = True

    def discard(self, operation: JobOperation) -> None:
        """Handle an operation without a result: mark what it has emitted as superseded, and stop counting it."""
        self._attempt.output.supersede_step(operation.scope_id)
        # A sleep stays counted, because ``Job.steps`` lists it from the moment it begins.
        if operation.is_counted and not (operation.opened and operation.opened.is_listed):
            self._journal.steps -= 1
            operation.is_counted = False

    def note_abandoned(self, operation: JobOperation, position: Position) -> None:
        """Record that the job's code has stopped waiting for an operation, for example after a timeout."""
        if operation.entry is not None and operation.entry.outcome is EntryOutcome.RESULT:
            # The result has come too late for this try. Keep it, so that the next try can reuse it.
            self.history.add_late(operation.entry)
        else:
            self.discard(operation)
        if operation.changes is not None:
            operation.changes.record()
        data = BY_CANCEL if self._attempt.claim.is_cancelled else b""
        entry = self.create_entry(operation, EntryOutcome.ABANDONED, data)
        self._journal.add_barrier(self.prepare_write(replace(entry, ended=position)))

    def note_marker(self, outcome: EntryOutcome, began: Position = NEVER) -> None:
        """Add a history entry for an event that affects the whole job or step, such as a cancellation.

        ``position()`` advances to the new entry.
        """
        self.note_wakeups()
        mark = self._marker_entry(outcome, began)
        self.round_number = self._last_round
        _, ended_us = mark.ended
        self.clock.move_to(ended_us)
        self._journal.add_barrier(self.prepare_write(mark))

    # -- choosing where a retry resumes --------------------------------------------------------------------------------

    def note_failure(
        self, operation: JobOperation, error: BaseException, position: Position, outcome: EntryOutcome
    ) -> None:
        """Remember the position at which an operation failed or was abandoned (see ``record_retry_point``)."""
        release_locals(error)
        if operation.kind is OperationKind.STEP:
            # Free the step's name for its next try.
            self.calls.give_back(operation.identity)
        self._failures.append((position, outcome))
        positions_by_scope = vars(error).setdefault(SEEN_AT, {})
        positions_by_scope.setdefault(self.id, position)

    def record_retry_point(self, error: BaseException) -> bool:
        """Record that the job or step has raised ``error``, and choose where in the history a retry resumes.

        The retry resumes at the earliest failed operation that may have caused ``error``. The candidates are:

        - operations whose exception is in the exception chain of ``error``
        - operations that have failed since the last successful operation

        Earlier failures are replayed from the history, so that the retry takes the same branches.

        Returns whether a retry is safe. A retry is unsafe if it would repeat a step that succeeded, but whose result
        could not be stored.
        """
        cause_positions = self._positions_of_causes(error)
        # ``history.progress`` is the position at which the last successful operation with effects began.
        since_last_success = [position for position, _ in self._failures if position > self.history.progress]
        resume_at = min(cause_positions + since_last_success)

        # Discard the timer and thread events that have not been saved yet. A retry would not replay them.
        self.clock.log = None
        if self.has_entries:
            self._journal.add(self.prepare_write(self._marker_entry(EntryOutcome.REWOUND, resume_at)))

        repeated_outcomes = [outcome for position, outcome in self._failures if position >= resume_at]
        return EntryOutcome.UNSTORABLE not in repeated_outcomes

    def _positions_of_causes(self, error: BaseException) -> list[Position]:
        """Return the positions that ``note_failure`` has left in an exception chain, with ``NEVER`` for missing ones.

        An HTTP client raises an exception of its own for a failed response. ``step_transport`` therefore leaves the
        position on the request, to which that exception refers.
        """
        positions: list[Position] = []
        for cause in causes_of(error):
            for marked in (cause, vars(cause).get("request"), vars(cause).get("_request")):
                positions_by_scope = getattr_static(marked, SEEN_AT, {})
                positions.append(positions_by_scope.get(self.id, NEVER))
        return positions
