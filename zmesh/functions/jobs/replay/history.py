"""Defines the entries of a job's history, and computes their replay order (docs/spec/15-jobs.md).

A job's *history* records the outcome of each of its operations, such as steps and sleeps. A later attempt *replays* the
job: it runs the function from the top, and gets the recorded outcomes instead of repeating the operations. A step can
have operations of its own. The job or step that has started an operation is that operation's *scope*.

Each record is an ``Entry``, with the positions at which its operation began and ended. ``ScopeHistory`` turns the
entries of one job or step into a sorted list of ``ReplayEvent`` objects, which ``driver.py`` follows. For example, a
job that gathers the steps A and B, of which B finished first, gives these events:

    AWAIT_BEGIN A, AWAIT_BEGIN B, DELIVER B, DELIVER A

When a job is retried or unblocked, it may take another path from some position on. A marker entry records that range
of positions, called a *cut*. Results within a cut can still be reused, but their order is no longer enforced.

For example, step A succeeds at position 1, step B fails at 2, and the job raises B's error at 3. A ``REWOUND`` marker
then records the cut from 2 to 3. The retry replays A, but B's failure lies within the cut, so B runs again.
"""

from __future__ import annotations

import enum
from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from zmesh.functions.jobs.replay.names import CallOrigin
from zmesh.functions.jobs.replay.timing.wakeups import WakeupGroup, decode_wakeups
from zmesh.functions.jobs.status import JobStep
from zmesh.state.protocol.kv_store import Put
from zmesh.state.strong.access_check import JOB_STEP, data_name

# History entries such as errors use this key prefix, which sets them apart from step results.
JOB_EVENT: Final = "event "
# The titles and labels of operations are truncated to this length in the history.
MAX_LABEL_CHARS: Final = 100
# ``Entry.data`` has this value if the job was cancelled, and then stopped waiting for the operation.
BY_CANCEL: Final = b"cancelled"

# A position in a history is (number of the last round, time in microseconds). The outcomes of one round
# are stored and delivered together.
Position = tuple[int, int]
START: Final[Position] = 0, 0
NEVER: Final[Position] = 2**62, 0
# One try of an operation is identified by the operation's name and the number of earlier tries.
Try = tuple[str, int]


class OperationKind(enum.StrEnum):
    STEP = "step"
    INPUT = "input"
    SLEEP = "sleep"
    SPAWN = "spawn"
    CHILD = "child"  # The job waited for the result of another job.
    # A task asked for an idempotency key. This is recorded so that a replay gives the same key to the same task.
    KEY = "key"
    # The entry records when timers expired and threads finished, so that a replay sees them in the same order.
    WAKEUPS = "wakeups"
    # The entry records an event of the whole job or step, such as its cancellation.
    SCOPE = "scope"


# ``Job.steps`` shows these kinds of operations.
LISTED: Final = (OperationKind.STEP, OperationKind.INPUT, OperationKind.SLEEP)
# These kinds have no external effects, so they are safe to repeat or omit.
REPEATABLE: Final = (OperationKind.SLEEP, OperationKind.CHILD)


class EntryOutcome(enum.IntEnum):
    RESULT = 0
    # The operation has begun. ``Entry.data`` has the state that is needed to resume it, such as its deadline.
    OPEN = 1
    ERROR = 2
    # The operation succeeded, but its result could not be stored. The entry has the error that says why.
    UNSTORABLE = 3
    # The job's code stopped waiting for the operation, for example after a timeout.
    ABANDONED = 4
    # The remaining outcomes apply to a whole job or step.
    CANCELLED = 5  # The job's function got ``CancelledError``.
    # The job or step raised an exception. A retry reruns the operations that failed from ``Entry.began`` onwards.
    REWOUND = 6
    # The code stopped matching the history at ``Entry.began``, and an operator let it continue with ``Job.unblock``.
    UNBLOCKED = 7


# A marker is an entry about a whole job or step, and not about one of its operations.
MARKERS: Final = (EntryOutcome.CANCELLED, EntryOutcome.REWOUND, EntryOutcome.UNBLOCKED)
FAILURES: Final = (EntryOutcome.ERROR, EntryOutcome.UNSTORABLE, EntryOutcome.ABANDONED)


class Entry(msgspec.Struct, array_like=True, frozen=True):
    """One record in a job's history. Entries in the older storage formats 3 and 4 have only ``step`` and ``data``."""

    # ``step`` describes an operation of any kind, and not only a step. ``step.kind`` is an ``OperationKind``.
    step: JobStep
    # The content depends on ``outcome``. Usually it is the encoded result or error.
    data: bytes
    outcome: EntryOutcome = EntryOutcome.RESULT
    # This identifies the operation across all attempts of the job. It is a hash of ``digest`` and ``occurrence``.
    name: str = ""
    # This counts the earlier tries of the operation, which failed or were abandoned.
    tries: int = 0
    # A result is stored under this name, by which the formats 3 and 4 identify the operation (see ``legacy.py``).
    alias: str = ""
    # This identifies the step that started the operation. It is empty if the job itself started the operation.
    scope: str = ""
    # Error messages use this label. For a step, it is the function's qualified name.
    label: str = ""
    began: Position = START
    ended: Position = START
    # This is a hash of the explicitly passed arguments, without defaults. A replay falls back on this hash if
    # ``digest`` no longer matches, for example because a deploy has changed a default or renamed a parameter.
    spelling: bytes = b""
    # This is a hash of the call: for a step, of its function and arguments. It can be empty before storage format 6.
    digest: bytes = b""
    # If the result contains sets, this stores their iteration order, so that a replay sees the same order.
    set_orders: bytes = b""
    # This records the changes that the step made to its arguments.
    changes: bytes = b""
    # This tells identical calls apart: the first has 1, the second 2, and so on. It is 0 before storage format 6.
    occurrence: int = 0
    # This identifies the asyncio task that made the call, so that identical calls of different tasks are not mixed up.
    origin: CallOrigin = CallOrigin()
    # These are checksums of the arguments (``Step.checksums``). A step with an id may have none.
    # Formats 6 to 8 lack the hashes of plain arguments, so tools and requests match by task and order.
    checksums: tuple[int, ...] = ()

    @property
    def is_listed(self) -> bool:
        """Whether ``Job.steps`` lists the entry. It lists started sleeps, and steps and questions with a result."""
        if self.step.kind == OperationKind.SLEEP:
            return self.outcome in (EntryOutcome.RESULT, EntryOutcome.OPEN)
        return self.outcome is EntryOutcome.RESULT and self.step.kind in LISTED

    @property
    def key(self) -> str:
        """The entry's store key, relative to the job's data prefix."""
        if self.is_listed:
            return step_key(self.scope, self.alias)
        suffix = " open" if self.outcome is EntryOutcome.OPEN else ""
        return f"{JOB_EVENT}{self.name} {self.tries}{suffix}"

    @property
    def try_id(self) -> Try:
        """The try that this entry belongs to. Its ``OPEN`` entry and its outcome have the same value here."""
        return self.name, self.tries


encode_entry: Final = msgspec.msgpack.Encoder().encode
decode_entry: Final = msgspec.msgpack.Decoder(Entry).decode


def wrap_reference(write: Put, reference: bytes) -> bytes:
    """Return the value to store for ``write``, whose large value was split into chunks.

    The stored value is normally just ``reference``, which points to the chunks. A history entry also keeps its
    ``JobStep`` there, so that the job's steps can be listed without reading any chunks.
    """
    if data_name(write.key).startswith((JOB_STEP, JOB_EVENT)):
        return encode_entry((decode_entry(write.value).step, reference))
    return reference


def step_key(scope: str, alias: str) -> str:
    """Return a step's store key, without the job's prefix. ``scope`` is non-empty for a step inside another step."""
    # A leading dot marks a nested step. The key does not name the enclosing step.
    return f"{JOB_STEP}.{alias}" if scope else JOB_STEP + alias


def describe(kind: str, label: str) -> str:
    """Describe an operation for an error message."""
    if kind == OperationKind.INPUT:
        return f"the question {label!r}"
    nouns = {
        OperationKind.SLEEP: "the sleep of",
        OperationKind.KEY: "the idempotency key",
        OperationKind.SPAWN: "the spawn of",
        OperationKind.CHILD: "the wait for job",
    }
    return f"{nouns.get(OperationKind(kind), 'the step')} {label}"


class Action(enum.IntEnum):
    """What a replay does at a point of the history."""

    # Wait until the job's code starts the operation.
    AWAIT_BEGIN = 0
    # Wait until the job's code stops awaiting the operation, for example because of a timeout.
    AWAIT_ABANDON = 1
    # Give the recorded result or error to the job's code.
    DELIVER = 2
    # Raise ``CancelledError`` in the job's code.
    CANCEL = 3
    # Restart all timers, because the history shows a retry or a ``Job.unblock`` at this point.
    RESTART = 4
    # Let the job's code see expired timers and finished threads.
    WAKE = 5


class ReplayEvent(NamedTuple):
    position: Position
    action: Action
    entry: Entry
    wakeups: WakeupGroup | None = None


class _Cuts:
    """An index of a history's *cuts*. A cut is a range of positions that need not be replayed in order.

    Each retry or ``Job.unblock`` writes an entry that defines one cut, from ``Entry.began`` to ``Entry.ended``.
    """

    def __init__(self, entries: Sequence[Entry], *outcomes: EntryOutcome) -> None:
        cuts = [entry for entry in entries if entry.outcome in outcomes]
        self._ends = [cut.ended for cut in cuts]
        # Item i is the earliest start among ``cuts[i:]``. The extra last item is ``NEVER``.
        self._earliest = [NEVER]
        for cut in reversed(cuts):
            self._earliest.append(min(self._earliest[-1], cut.began))
        self._earliest.reverse()

    def earliest_start(self, position: Position) -> Position:
        """Return the earliest start among the cuts that end after ``position``, or ``NEVER`` if there is none.

        If the result is not greater than ``position``, that position lies within a cut. For example, with one cut
        from 5 to 8, the result is 5 for the positions 2 and 6, and ``NEVER`` for 9.
        """
        return self._earliest[bisect_right(self._ends, position)]


class ScopeHistory:
    """Holds the history entries of one job or step until they are replayed.

    Most entries are replayed in their original order, which ``events`` lists. After a retry or ``Job.unblock``, the job
    may take a different path. The affected entries are then *unordered*: the job gets them whenever it asks.

    The job cannot start a new operation until it has replayed all entries in ``required``. Otherwise, renaming a
    completed step would make that step run a second time.
    """

    def __init__(self, entries: Sequence[Entry]) -> None:
        self.events: deque[ReplayEvent] = deque()
        self.required: dict[Try, Entry] = {}
        # Both are positions in the history. ``end`` is the last position. ``progress`` is the start of the last
        # successful operation, not counting sleeps and waits for other jobs. A retry reruns the failures after it.
        self.end = START
        self.progress = START
        # This is the position of the job's cancellation in the history, or None. A retry resets it to None.
        self.cancelled_at: Position | None = None
        # This is true if an operator let the job continue with code that does not match its history.
        self.is_unblocked = False
        # These are the recorded failures that the replay delivers again, and the operations that have begun.
        self.failures: dict[Try, Entry] = {}
        self.opened: dict[Try, Entry] = {}
        # These operations must end at their recorded place in ``events``.
        self.ordered: set[Try] = set()
        # The results are keyed by ``Entry.name``, so all tries of an operation share one result.
        self._results: dict[str, Entry] = {}
        # The results of these tries arrived after the job had stopped waiting for them.
        self._late_tries: set[Try] = set()
        if entries:
            self._load(sorted(entries, key=lambda entry: entry.ended))

    def _load(self, entries: Sequence[Entry]) -> None:
        """Index the entries, which must be sorted by ``ended``, and build the list of events to replay."""
        ends = [entry.ended for entry in entries]
        # The last round and the latest time may come from different entries.
        self.end = max(round_number for round_number, _ in ends), max(time_us for _, time_us in ends)
        rewinds = _Cuts(entries, EntryOutcome.REWOUND)
        unblocks = _Cuts(entries, EntryOutcome.UNBLOCKED)
        first_unblocked_at = unblocks.earliest_start(START)
        self.is_unblocked = first_unblocked_at != NEVER

        wakeups = [entry for entry in entries if entry.step.kind == OperationKind.WAKEUPS]
        others = [entry for entry in entries if entry.step.kind != OperationKind.WAKEUPS]
        current = self._index(others, rewinds)
        self.cancelled_at = _first_cancellation(current)
        markers = [entry for entry in current if entry.outcome in MARKERS]
        operations = self._set_aside_late_results([entry for entry in current if entry.outcome not in MARKERS])
        self.progress = _last_progress(operations, rewinds)

        events = self._expect_operations(operations, rewinds, unblocks)
        cuts = _Cuts(entries, EntryOutcome.REWOUND, EntryOutcome.UNBLOCKED)
        events += _marker_events(markers, cuts)
        reactions = _reactions(others, events)
        for entry in wakeups:
            events += _wakeup_events(entry, reactions, cuts.earliest_start(entry.ended))
        self.events.extend(sorted(events, key=lambda event: (event.position, event.action)))

    def _index(self, entries: Sequence[Entry], rewinds: _Cuts) -> list[Entry]:
        """Fill ``opened``, ``failures`` and ``_results``. Returns the entries that still matter to a replay."""
        kept = []
        for entry in entries:
            rewound_to = rewinds.earliest_start(entry.ended)
            is_within_cut = entry.ended >= rewound_to
            if is_within_cut and entry.outcome in (*FAILURES, EntryOutcome.CANCELLED):
                # The job was retried after this failure, so the operation starts afresh: forget its deadline and retry
                # count. A sleep is the exception, and keeps its deadline.
                if entry.step.kind != OperationKind.SLEEP:
                    self.opened.pop(entry.try_id, None)
            elif entry.outcome is EntryOutcome.OPEN:
                self.opened[entry.try_id] = entry
            else:
                kept.append(entry)

        for entry in kept:
            if entry.outcome in FAILURES:
                self.failures[entry.try_id] = entry
            elif entry.outcome is EntryOutcome.RESULT:
                self._results[entry.name] = entry

        # An ``OPEN`` entry needs a replay event only if its operation has no outcome.
        unfinished = [entry for entry in self.opened.values() if self.find(entry.try_id) is None]
        return kept + unfinished

    def _set_aside_late_results(self, operations: Sequence[Entry]) -> list[Entry]:
        """Fill ``_late_tries``, and return the other entries.

        A try has both a failure and a result if it finished after the job had stopped waiting for it. The replay
        repeats the failure, and keeps the result for the step's next try.
        """
        others = []
        for entry in operations:
            if entry.outcome is EntryOutcome.RESULT and entry.try_id in self.failures:
                self._late_tries.add(entry.try_id)
            else:
                others.append(entry)
        return others

    def _expect_operations(self, operations: Sequence[Entry], rewinds: _Cuts, unblocks: _Cuts) -> list[ReplayEvent]:
        """Fill ``required`` and ``ordered``, and return the events at which the operations begin and end.

        Only what happened before a cut gets an event. For example, a retry has cut the history from position 5 on. A
        step that ran from 1 to 2 must begin and end in order. One from 3 to 6 must only begin in order. One from 6 to 7
        is not expected at all.
        """
        events = []
        for entry in operations:
            unblocked_at = unblocks.earliest_start(entry.ended)
            cut_start = min(rewinds.earliest_start(entry.ended), unblocked_at)
            has_code_changed = unblocked_at != NEVER
            is_repeatable = entry.step.kind in REPEATABLE
            is_unfinished = entry.outcome is EntryOutcome.OPEN
            is_abandoned = entry.outcome is EntryOutcome.ABANDONED

            if entry.began >= cut_start:
                continue
            # Changed code need not even begin an operation that was still running at the cut.
            if has_code_changed and entry.ended >= cut_start:
                continue
            # A deploy may have changed the duration of an unfinished sleep. The replay would then wait for a sleep that
            # the new code never starts.
            if is_repeatable and is_unfinished:
                continue

            events.append(ReplayEvent(entry.began, Action.AWAIT_BEGIN, entry))
            may_be_skipped = is_repeatable or is_abandoned or has_code_changed
            if not may_be_skipped:
                self.required[entry.try_id] = entry
            if entry.ended < cut_start and not is_unfinished:
                self.ordered.add(entry.try_id)
                action = Action.AWAIT_ABANDON if is_abandoned else Action.DELIVER
                events.append(ReplayEvent(entry.ended, action, entry))
        return events

    # -- during the replay ---------------------------------------------------------------------------------------------

    def find(self, try_id: Try) -> Entry | None:
        """Return the recorded failure of one try of an operation. Fall back on the operation's result, or None."""
        name, _ = try_id
        return self.failures.get(try_id) or self._results.get(name)

    def add_late(self, result: Entry) -> None:
        """Keep a step result that arrived after the job had stopped waiting. A retry of the step can reuse it."""
        self._results[result.name] = result
        self._late_tries.add(result.try_id)

    def is_late(self, entry: Entry) -> bool:
        """Whether ``entry`` is a step result that arrived after the job had stopped waiting for the step."""
        return entry.outcome is EntryOutcome.RESULT and entry.try_id in self._late_tries

    def consume(self, entry: Entry) -> None:
        """Mark an entry as replayed."""
        self.required.pop(entry.try_id, None)
        self.ordered.discard(entry.try_id)
        if entry.outcome is EntryOutcome.RESULT:
            self._results.pop(entry.name, None)
        elif entry.outcome in FAILURES:
            self.failures.pop(entry.try_id, None)


def _first_cancellation(entries: Sequence[Entry]) -> Position | None:
    """Return where the job's cancellation first shows: in its marker, or in an operation that it has interrupted."""
    positions = []
    for entry in entries:
        was_interrupted = entry.outcome is EntryOutcome.ABANDONED and entry.data == BY_CANCEL
        if was_interrupted or entry.outcome is EntryOutcome.CANCELLED:
            positions.append(entry.ended)
    return min(positions, default=None)


def _last_progress(operations: Sequence[Entry], rewinds: _Cuts) -> Position:
    """Return where the last successful operation with effects began, apart from those that a retry has cut."""
    progress = START
    for entry in operations:
        is_progress = entry.outcome is EntryOutcome.RESULT and entry.step.kind not in REPEATABLE
        if is_progress and entry.began < rewinds.earliest_start(entry.ended):
            progress = max(progress, entry.began)
    return progress


def _marker_events(markers: Sequence[Entry], cuts: _Cuts) -> list[ReplayEvent]:
    """Return an event for each cancellation, and for each retry or ``Job.unblock`` that no later cut covers."""
    events = []
    for marker in markers:
        if marker.outcome is EntryOutcome.CANCELLED:
            events.append(ReplayEvent(marker.ended, Action.CANCEL, marker))
        elif marker.ended < cuts.earliest_start(marker.ended):
            events.append(ReplayEvent(marker.ended, Action.RESTART, marker))
    return events


def _reactions(entries: Sequence[Entry], events: Sequence[ReplayEvent]) -> list[Position]:
    """Return the sorted positions at which the job's code started an operation, or stopped waiting for one."""
    abandoned_at = [event.position for event in events if event.action is Action.AWAIT_ABANDON]
    # Only operations that the code awaits have an alias. Markers and idempotency keys have none.
    started_at = [entry.began for entry in entries if entry.alias]
    return sorted(abandoned_at + started_at)


def _wakeup_events(entry: Entry, reactions: Sequence[Position], cut_start: Position) -> list[ReplayEvent]:
    """Return the replay events for the wakeups (expired timers and finished threads) that ``entry`` records.

    The last wakeups before a failure are left out. One of them may be the timeout that made the job fail, and replaying
    that timeout would make the retry fail too.

    Args:
        entry: A history entry of kind ``WAKEUPS``.
        reactions: The sorted positions at which the job started an operation, or stopped waiting for one. A wakeup is
            kept only if one of them lies between the wakeup and ``cut_start``.
        cut_start: The position at which the replay stops following the history. ``NEVER`` keeps all wakeups.
    """
    events = []
    round_number, _ = entry.ended
    for group in decode_wakeups(entry.data):
        position = round_number, group.time_us
        if cut_start != NEVER:
            reactions_in_between = bisect_right(reactions, cut_start) - bisect_right(reactions, position)
            if reactions_in_between <= 0:
                continue
        events.append(ReplayEvent(position, Action.WAKE, entry, group))
    return events


def settled_children(entries: Sequence[Entry]) -> set[str]:
    """Return the child jobs that the parent job no longer needs to wait for, each as "FUNCTION/ID".

    ``entries`` is the parent's history. A child is included in two cases:

    - The child failed, and the parent has handled the error.
    - The child was spawned by a step that has completed. A replay does not run that step again.
    """
    by_scope: dict[str, list[Entry]] = {}
    for entry in entries:
        by_scope.setdefault(entry.scope, []).append(entry)
    results = [entry for entry in entries if entry.outcome is EntryOutcome.RESULT]
    finished = {entry.name for entry in results}

    settled = set()
    for entry in results:
        # A scope's id is the step's name, followed by the number of its try.
        enclosing_step, _, _ = entry.scope.partition(" ")
        if entry.step.kind == OperationKind.SPAWN and enclosing_step in finished:
            child_id = entry.data.decode()
            settled.add(f"{entry.label}/{child_id}"[:MAX_LABEL_CHARS])
    for scope_entries in by_scope.values():
        for entry in ScopeHistory(scope_entries).failures.values():
            if entry.outcome is EntryOutcome.ERROR and entry.step.kind == OperationKind.CHILD:
                settled.add(entry.label)
    return settled
