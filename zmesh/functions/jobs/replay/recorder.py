"""``Recorder``: creates the history entries of one scope (the body of a job, or of a step)."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from inspect import getattr_static
from typing import Final

from msgspec.structs import replace

from zmesh.base.process.tracebacks import causes_of
from zmesh.functions.jobs.replay.attempt import AttemptContext
from zmesh.functions.jobs.replay.history import (
    BY_CANCEL,
    LISTED,
    MAX_LABEL_CHARS,
    NEVER,
    START,
    Entry,
    EntryOutcome,
    OperationKind,
    Position,
    ScopeHistory,
    Try,
)
from zmesh.functions.jobs.replay.journal import Write
from zmesh.functions.jobs.replay.names import CallOrigin, Name, Namesakes
from zmesh.functions.jobs.replay.timing.clock import ScopeClock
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
    identity: bytes
    # Workers of earlier versions identify the operation by these bytes instead of ``identity``.
    legacy_identity: bytes | None = None
    # This encodes only the arguments that the caller passed explicitly. It lets a replay recognize the call even if a
    # parameter's default value has changed.
    spelling: bytes | None = None
    # This encodes the arguments of a step that has an explicit id. It distinguishes calls that use the same id.
    fingerprint = b""
    # These are checksums of the arguments. If a replay passes different arguments, the error can say which ones.
    checksums: Mapping[str, int] = {}

    # ``Scope`` sets the following attributes while it runs the operation.
    has_started = False
    # This names the operation in the job's history. ``name.text`` is empty while a replay is still looking for a
    # matching history entry.
    name: Name
    # This gives distinct names to identical operations. It is None if the history is older than storage format 6.
    namesakes: Namesakes | None = None
    origin = CallOrigin()
    legacy_name: Name | None = None
    spelling_digest = b""
    alias = ""
    # This records the iteration order of the sets in the result.
    set_orders = b""
    # This records the changes that the step made to its arguments.
    changes = b""
    preview = ""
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
    future: asyncio.Future[None]

    # If set, this overrides the end time that ``Job.steps`` shows.
    ended_ms = 0
    # These writes are committed in the same transaction as the result.
    writes: tuple[Write, ...] = ()

    @property
    def is_shared(self) -> bool:
        """Whether another task of the same job or step makes an identical call."""
        return self.namesakes is not None and self.namesakes.is_shared

    @property
    def of_try(self) -> Try:
        return self.name.text, self.name.tries

    @property
    def scope_id(self) -> str:
        """The id under which this step's nested operations are recorded. Each try of the step has its own id."""
        return f"{self.name.text} {self.name.tries}"


class Recorder:
    """Tracks the position of a job or step in its history, and creates its new history entries."""

    def __init__(
        self, attempt: AttemptContext, parent: Recorder | None, step: JobOperation | None, clock: ScopeClock
    ) -> None:
        self.id = "" if step is None else step.scope_id
        self.history = ScopeHistory(attempt.journal.entries_of(self.id))
        self.clock = clock
        # The job's code receives the outcomes of its operations in numbered batches, called turns. This is the number
        # of the latest turn that the code has received.
        self.turn = 0
        self.has_entries = self.history.end != START
        # This becomes true when the job's or step's code has ended.
        self.is_closed = False
        self._attempt = attempt
        self._journal = attempt.journal
        self._parent = parent
        self._step = step
        # This is the number of the last turn in the history. During a replay, it can exceed ``turn``.
        self._last_turn = self.history.end[0]
        # These are the failures that the job's code has received so far.
        self._failures: list[tuple[Position, EntryOutcome]] = []
        if self.history.cancelled_at is not None and attempt.claim.record.state is not JobState.CANCELLED:
            # A cancelled job was retried, so the replay must not repeat the cancellation.
            rewind = self._mark(EntryOutcome.REWOUND, self.history.cancelled_at)
            self.history = ScopeHistory([*self._journal.entries_of(self.id), rewind])
            self._journal.add(self._journal.put(rewind))
        if step is None:
            self._journal.forget(self.id)

    def position(self) -> Position:
        return self.turn, self.clock.now()

    def next_turn(self) -> int:
        self._last_turn += 1
        return self._last_turn

    def entry(self, operation: JobOperation, outcome: EntryOutcome, data: bytes) -> Entry:
        runtime = self._attempt.runtime
        title = encodable(operation.title[:MAX_LABEL_CHARS])
        ended_ms = operation.ended_ms or runtime.wall_ms()
        step = JobStep(title, operation.kind.value, runtime.node_id, operation.began_ms, ended_ms, operation.preview)
        label = encodable(operation.label[:MAX_LABEL_CHARS])
        name = operation.name
        if operation.kind in LISTED and (
            operation.legacy_name is None or operation.legacy_name.text != operation.alias
        ):
            self._attempt.claim.require_format_5()
        # Overlapping operations must be replayed in their recorded order. That needs storage format 5.
        if not operation.is_alone:
            self._attempt.claim.require_format_5()
        if operation.is_shared:
            self._journal.require_format_6()
        return Entry(
            step,
            data,
            outcome,
            name.text,
            name.tries,
            operation.alias,
            self.id,
            label,
            operation.began,
            changes=operation.changes,
            spelling=operation.spelling_digest,
            digest=name.digest,
            occurrence=0 if operation.namesakes is None else name.occurrence,
            origin=operation.origin,
            checksums=tuple(operation.checksums.values()),
            set_orders=operation.set_orders if outcome is EntryOutcome.RESULT else b"",
        )

    def _mark(self, outcome: EntryOutcome, began: Position) -> Entry:
        """Create a history entry for an event of the whole job or step, such as a cancellation."""
        ended = self.next_turn(), max(self.history.end[1], self.clock.now()) + 1
        runtime = self._attempt.runtime
        step = JobStep("", OperationKind.SCOPE.value, runtime.node_id, runtime.wall_ms(), runtime.wall_ms())
        name = f"{self.id or 'job'} turn {self._last_turn}"
        return Entry(step, b"", outcome, name, scope=self.id, began=min(began, ended), ended=ended)

    def put(self, entry: Entry) -> Write:
        self.announce()
        self.note_wakeups()
        self.has_entries = True
        return self._journal.put(entry)

    def note_wakeups(self) -> bool:
        """Queue a history entry for newly expired timers and finished threads. Returns False if there are none."""
        log = self.clock.log
        if log is None:
            return False
        self.clock.log = None
        ended = self.position()
        runtime = self._attempt.runtime
        step = JobStep("", OperationKind.WAKEUPS.value, runtime.node_id, runtime.wall_ms(), runtime.wall_ms())
        name = f"{self.id or 'job'} wakeups {ended[1]}"
        self._journal.add_barrier(
            self.put(Entry(step, log.encode(), EntryOutcome.OPEN, name, scope=self.id, ended=ended))
        )
        return True

    def announce(self) -> bool:
        """Record this step's start, at most once, in the enclosing job or step. Returns whether an entry was added."""
        if self._parent is None or self._step is None or self._step.opened is not None or self.is_closed:
            return False
        self._parent.note_open(self._step, b"")
        return True

    def note_open(self, operation: JobOperation, data: bytes) -> None:
        """Queue a history entry which says that the operation has begun.

        ``data`` is the state needed to resume the operation. A later attempt finds the entry in ``operation.opened``.
        """
        operation.opened = replace(self.entry(operation, EntryOutcome.OPEN, data), ended=self.position())
        self._journal.add(self.put(operation.opened))

    def note_abandoned(self, operation: JobOperation, position: Position) -> None:
        data = BY_CANCEL if self._attempt.claim.is_cancelled else b""
        entry = self.entry(operation, EntryOutcome.ABANDONED, data)
        self._journal.add_barrier(self.put(replace(entry, ended=position)))

    def note_mark(self, outcome: EntryOutcome, began: Position = NEVER) -> None:
        """Add a history entry for an event that affects the whole job or step, such as a cancellation.

        ``position()`` advances to the new entry.
        """
        self.note_wakeups()
        mark = self._mark(outcome, began)
        self.turn = self._last_turn
        self.clock.move_to(mark.ended[1])
        self._journal.add_barrier(self.put(mark))

    def note_failure(self, error: BaseException, position: Position, outcome: EntryOutcome) -> None:
        """Remember the history position at which an operation failed or was abandoned, for use by ``rewind``."""
        self._failures.append((position, outcome))
        vars(error).setdefault(SEEN_AT, {}).setdefault(self.id, position)

    def rewind(self, error: BaseException) -> bool:
        """Record that the job or step has raised ``error``, and choose where in the history a retry resumes.

        The retry resumes at the earliest failed operation that may have caused ``error``. The candidates are:

        - operations whose exception is in the exception chain of ``error``
        - operations that have failed since the last successful operation

        Earlier failures are replayed from the history, so that the retry takes the same branches.

        Returns whether a retry is safe. A retry is unsafe if it would repeat a step that succeeded, but whose result
        could not be stored.
        """
        # An HTTP client raises an exception of its own for a failed response, so ``step_transport`` marks the request.
        chain = [each for cause in causes_of(error) for each in (cause, *map(vars(cause).get, ("request", "_request")))]
        causes = [getattr_static(each, SEEN_AT, {}).get(self.id, NEVER) for each in chain]
        unhandled = [position for position, _ in self._failures if position > self.history.progress]
        point = min(causes + unhandled)
        # Discard the timer and thread events that have not been saved yet. A retry would not replay them.
        self.clock.log = None
        if self.has_entries:
            self._journal.add(self.put(self._mark(EntryOutcome.REWOUND, point)))
        return not any(outcome is EntryOutcome.UNSTORABLE and position >= point for position, outcome in self._failures)
