"""Defines the entries of a job's history, and computes their replay order (docs/spec/15-jobs.md)."""

from __future__ import annotations

import enum
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Final, NamedTuple

import msgspec

from zmesh.functions.jobs.replay.names import CallOrigin, Name
from zmesh.functions.jobs.replay.timing.wakeups import WakeupGroup, decode_wakeups
from zmesh.functions.jobs.status import JobStep
from zmesh.state.protocol.kv_store import Put
from zmesh.state.strong.access_check import JOB_STEP, data_name

# History entries such as errors use this key prefix, so that older workers do not mistake them for step results.
JOB_EVENT: Final = "event "
# The titles and labels of operations are truncated to this length in the history.
MAX_LABEL_CHARS: Final = 100
# This is the ``Entry.data`` of an operation that was abandoned after its job was cancelled.
BY_CANCEL: Final = b"cancelled"

# A position in a history is (batch number, time in microseconds). A batch is a set of operation outcomes that are
# stored and delivered together.
Position = tuple[int, int]
START: Final[Position] = 0, 0
NEVER: Final[Position] = 2**62, 0
# One try of an operation is identified by the operation's name and the number of earlier tries.
Try = tuple[str, int]


class OperationKind(enum.StrEnum):
    """The kind of operation that a history entry records."""

    STEP = "step"
    INPUT = "input"
    SLEEP = "sleep"
    SPAWN = "spawn"
    CHILD = "child"  # The job waited for the result of another job.
    # The entry records which of several concurrent tasks took an idempotency key.
    KEY = "key"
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
    # The job or step raised. Its next run ignores the failures that were recorded at or after ``Entry.began``.
    REWOUND = 6
    # The code stopped matching the history at ``Entry.began``, and an operator let it continue with ``Job.unblock``.
    UNBLOCKED = 7


FAILURES: Final = (EntryOutcome.ERROR, EntryOutcome.UNSTORABLE, EntryOutcome.ABANDONED)


class Entry(msgspec.Struct, array_like=True, frozen=True):
    """One record in a job's history. Entries in the older storage formats 3 and 4 have only ``step`` and ``data``."""

    step: JobStep
    data: bytes
    outcome: EntryOutcome = EntryOutcome.RESULT
    # The name is a hash of ``digest`` and ``occurrence``, so it is the same in every attempt.
    name: str = ""
    tries: int = 0
    # This is the operation's name in storage format 4. Results are stored under this name, so that workers with an
    # older zmesh can find them.
    alias: str = ""
    # If the operation runs inside a step, this is that step's ``scope_id``. Otherwise it is empty.
    scope: str = ""
    # Error messages use this label. For a step, it is the function's qualified name.
    label: str = ""
    began: Position = START
    ended: Position = START
    # This is a hash of the explicitly passed arguments, without defaults. A replay falls back on this hash if
    # ``digest`` no longer matches, for example because a deploy has changed a default or renamed a parameter.
    spelling: bytes = b""
    # This hash identifies the operation. For a step, it covers the function and the arguments. Storage format 5 stores
    # this hash only for entries that have a ``spelling``.
    digest: bytes = b""
    # This records the iteration order of the sets in the result.
    set_orders: bytes = b""
    # This records the changes that the step made to its arguments.
    changes: bytes = b""
    # Identical operations are numbered 1, 2, 3 and so on. Entries from before format 6 have 0.
    occurrence: int = 0
    origin: CallOrigin = CallOrigin()
    # These are checksums of the arguments. If a replayed call differs, they show which argument has changed.
    checksums: tuple[int, ...] = ()

    @property
    def is_listed(self) -> bool:
        """Whether ``Job.steps`` lists the entry. A sleep is listed once it begins; other operations need a result."""
        if self.step.kind == OperationKind.SLEEP:
            return self.outcome <= EntryOutcome.OPEN
        return self.outcome is EntryOutcome.RESULT and self.step.kind in LISTED

    @property
    def needs_format_5(self) -> bool:
        """Whether a worker must support storage format 5 to replay this entry."""
        return self.outcome not in (EntryOutcome.RESULT, EntryOutcome.OPEN, EntryOutcome.REWOUND)

    @property
    def needs_format_6(self) -> bool:
        """Whether a worker must support storage format 6 to replay this entry."""
        return bool(self.changes) or self.step.kind in (OperationKind.KEY, OperationKind.WAKEUPS)

    @property
    def key(self) -> str:
        """The entry's store key, relative to the job's data prefix."""
        if self.is_listed:
            return step_key(self.scope, self.alias)
        return f"{JOB_EVENT}{self.name} {self.tries}{' open' if self.outcome is EntryOutcome.OPEN else ''}"

    @property
    def of_try(self) -> Try:
        return self.name, self.tries


encode_entry: Final = msgspec.msgpack.Encoder().encode
decode_entry: Final = msgspec.msgpack.Decoder(Entry).decode


def wrap_reference(write: Put, reference: bytes) -> bytes:
    """Return what to store in place of a large value that was split into chunks. ``reference`` points to the chunks.

    For a history entry, the result also includes the ``JobStep``. Any version of zmesh can then list the job's steps
    without reading chunks.
    """
    if data_name(write.key).startswith((JOB_STEP, JOB_EVENT)):
        return encode_entry((decode_entry(write.value).step, reference))
    return reference


def step_key(scope: str, alias: str) -> str:
    """The relative store key of a step. A dot marks a step that is nested in another step."""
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

    AWAIT_BEGIN = 0
    AWAIT_ABANDON = 1
    DELIVER = 2
    CANCEL = 3
    # The job or step continued here after a retry or ``Job.unblock``, so its timers start again.
    RESTART = 4
    WAKE = 5


class ReplayEvent(NamedTuple):
    position: Position
    action: Action
    entry: Entry
    wakeups: WakeupGroup | None = None


class ScopeHistory:
    """The history entries of one job or step that have not been replayed yet.

    ``events`` gives the order of the replay. An entry without an event is *unordered*: it is delivered whenever the job
    asks for it. A retry or ``Job.unblock`` makes some entries unordered, because the job may now take a different path.

    The job must replay all entries in ``required`` before it starts a new operation. Without this rule, a step that was
    renamed would look new, and would run twice.
    """

    def __init__(self, entries: Iterable[Entry]) -> None:
        self.events: deque[ReplayEvent] = deque()
        self.required: dict[Try, Entry] = {}
        # ``end`` is where the history ends. ``progress`` is where the last successful operation with side effects
        # began.
        self.end = START
        self.progress = START
        # This is where the job was cancelled, if it was. A retry of the job resets this to None.
        self.cancelled_at: Position | None = None
        # This is true if an operator let the job continue with code that does not match its history.
        self.is_unblocked = False
        # This is true if the history says which task made each call. Storage format 5 does not record that.
        self.has_origins = True
        # This maps an ``Entry.digest`` to all recorded calls with that digest, and says which task made each call.
        self.origins: dict[bytes, list[tuple[Name, CallOrigin]]] = {}
        # This maps an operation's name in storage format 4 to its current name. ``_aliases`` is the reverse.
        self.alias_owners: dict[str, str] = {}
        # This maps each ``Entry.spelling`` to the ``Entry.digest`` values of the entries with that spelling.
        self._digests: dict[bytes, set[bytes]] = {}
        self._results: dict[str, Entry] = {}
        self._failures: dict[Try, Entry] = {}
        self._open: dict[Try, Entry] = {}
        self._aliases: dict[str, str] = {}
        self._ordered: set[Try] = set()
        self._late: set[Try] = set()
        entries = sorted(entries, key=lambda entry: entry.ended)
        if entries:
            self._load(entries)

    def _load(self, entries: Sequence[Entry]) -> None:
        """Index the entries, which must be sorted by ``ended``, and build the list of events to replay."""
        self.end = max(entry.ended[0] for entry in entries), max(entry.ended[1] for entry in entries)
        rewinds = _Cuts(entries, EntryOutcome.REWOUND)
        unblocks = _Cuts(entries, EntryOutcome.UNBLOCKED)
        self.is_unblocked = unblocks.after(START) != NEVER
        kept = []
        wakeups = [entry for entry in entries if entry.step.kind == OperationKind.WAKEUPS]
        entries = [entry for entry in entries if entry.step.kind != OperationKind.WAKEUPS]
        self._load_names(entries)
        for entry in entries:
            is_forgotten = entry.ended >= rewinds.after(entry.ended)
            if is_forgotten and entry.outcome in (*FAILURES, EntryOutcome.CANCELLED):
                # The job is being retried, so drop the failed operation's saved state. This resets the operation's
                # deadline and retry count. Sleeps keep their original deadline.
                if entry.step.kind != OperationKind.SLEEP:
                    self._open.pop(entry.of_try, None)
            elif entry.outcome is EntryOutcome.OPEN:
                self._open[entry.of_try] = entry
            else:
                kept.append(entry)
        for entry in kept:
            if entry.outcome in FAILURES:
                self._failures[entry.of_try] = entry
            elif entry.outcome is EntryOutcome.RESULT:
                self._results[entry.name] = entry
        unfinished = [entry for entry in self._open.values() if self.find(entry.of_try) is None]
        events = []
        for entry in kept + unfinished:
            events += self._expect(entry, rewinds.after(entry.ended), unblocks.after(entry.ended))
        abandoned = [event.position for event in events if event.action is Action.AWAIT_ABANDON]
        actions = sorted(abandoned + [entry.began for entry in entries if entry.alias])
        for entry in wakeups:
            events += _wakeup_events(entry, actions, min(rewinds.after(entry.ended), unblocks.after(entry.ended)))
        self.events.extend(sorted(events, key=lambda event: (event.position, event.action)))

    def _load_names(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            self._aliases[entry.name] = entry.alias
            self.alias_owners[entry.alias] = entry.name
            if entry.spelling:
                self._digests.setdefault(entry.spelling, set()).add(entry.digest)
        for entry in sorted(entries, key=lambda entry: (entry.occurrence, entry.tries)):
            if entry.occurrence:
                name = Name(entry.digest, entry.name, entry.tries, entry.occurrence)
                self.origins.setdefault(entry.digest, []).append((name, entry.origin))
            elif entry.alias:
                self.has_origins = False

    def _expect(self, entry: Entry, rewound_to: Position, unblocked_at: Position) -> list[ReplayEvent]:
        """Return the replay events for an entry, and add the entry to ``required`` if the code must repeat it."""
        cut = min(rewound_to, unblocked_at)
        if entry.outcome in (EntryOutcome.REWOUND, EntryOutcome.UNBLOCKED):
            return [ReplayEvent(entry.ended, Action.RESTART, entry)] if entry.ended < cut else []
        is_by_cancel = entry.outcome is EntryOutcome.ABANDONED and entry.data == BY_CANCEL
        if is_by_cancel or entry.outcome is EntryOutcome.CANCELLED:
            self.cancelled_at = min(self.cancelled_at or NEVER, entry.ended)
        if entry.outcome is EntryOutcome.CANCELLED:
            return [ReplayEvent(entry.ended, Action.CANCEL, entry)]
        if entry.outcome is EntryOutcome.RESULT and entry.of_try in self._failures:
            self._late.add(entry.of_try)
            return []
        has_effects = entry.step.kind not in REPEATABLE
        # Do not wait for the job to repeat an unfinished sleep. A deploy may have changed the sleep's duration, and
        # then the new sleep would never match this entry.
        if not has_effects and entry.outcome is EntryOutcome.OPEN:
            return []
        if has_effects and entry.outcome is EntryOutcome.RESULT and entry.began < rewound_to:
            self.progress = max(self.progress, entry.began)
        if entry.began >= cut or (unblocked_at != NEVER and entry.ended >= cut):
            return []
        if has_effects and entry.outcome is not EntryOutcome.ABANDONED and unblocked_at == NEVER:
            self.required[entry.of_try] = entry
        events = [ReplayEvent(entry.began, Action.AWAIT_BEGIN, entry)]
        if entry.ended < cut and entry.outcome is not EntryOutcome.OPEN:
            self._ordered.add(entry.of_try)
            is_abandoned = entry.outcome is EntryOutcome.ABANDONED
            events.append(ReplayEvent(entry.ended, Action.AWAIT_ABANDON if is_abandoned else Action.DELIVER, entry))
        return events

    def find(self, of_try: Try) -> Entry | None:
        """Return the recorded failure of this try. If there is none, return the operation's result, if any."""
        return self._failures.get(of_try) or self._results.get(of_try[0])

    def find_open(self, of_try: Try) -> Entry | None:
        return self._open.get(of_try)

    def digest_for(self, spelling: bytes, digest: bytes) -> bytes:
        """Return the digest to use for looking up a call in the history.

        This is normally ``digest``. If a deploy has changed a default argument, the old digest is found by
        ``spelling``, a hash that ignores defaults.
        """
        recorded = self._digests.get(spelling)
        return digest if recorded is None or digest in recorded else min(recorded)

    def alias_of(self, name: str) -> str | None:
        return self._aliases.get(name)

    @property
    def failures(self) -> Iterable[Entry]:
        """The recorded failures that the replay delivers again."""
        return self._failures.values()

    def is_ordered(self, entry: Entry) -> bool:
        return entry.of_try in self._ordered

    def unorder(self, entry: Entry) -> None:
        self._ordered.discard(entry.of_try)

    def add_late(self, result: Entry) -> None:
        """Keep a step result that arrived after the job had stopped waiting. A retry of the step can reuse it."""
        self._results[result.name] = result
        self._late.add(result.of_try)

    def is_late(self, entry: Entry) -> bool:
        """Whether ``entry`` is a step result that arrived after the job had stopped waiting for the step."""
        return entry.outcome is EntryOutcome.RESULT and entry.of_try in self._late

    def consume(self, entry: Entry) -> None:
        """Mark an entry as replayed."""
        self.required.pop(entry.of_try, None)
        self._ordered.discard(entry.of_try)
        if entry.outcome is EntryOutcome.RESULT:
            self._results.pop(entry.name, None)
        elif entry.outcome in FAILURES:
            self._failures.pop(entry.of_try, None)


def _wakeup_events(entry: Entry, actions: Sequence[Position], cut: Position) -> list[ReplayEvent]:
    """Return the replay events for the wakeups (expired timers and finished threads) that ``entry`` records.

    A retried job must not replay the timeout that made it fail. So a wakeup is kept only if one of the ``actions`` lies
    between the wakeup and ``cut``.

    Args:
        entry: A history entry of kind ``WAKEUPS``.
        actions: The positions at which the job began or abandoned an operation.
        cut: The position at which the replay stops following the history. ``NEVER`` keeps all wakeups.
    """
    events = []
    for group in decode_wakeups(entry.data):
        position = entry.ended[0], group.time_us
        if cut == NEVER or bisect_right(actions, position) < bisect_right(actions, cut):
            events.append(ReplayEvent(position, Action.WAKE, entry, group))
    return events


def settled_children(entries: Sequence[Entry]) -> set[str]:
    """Return the child jobs that a replay will not wait for, each as "FUNCTION/ID".

    A child is included if the parent job has handled the child's failure, or if the step that spawned the child has
    completed.
    """
    by_scope: dict[str, list[Entry]] = {}
    for entry in entries:
        by_scope.setdefault(entry.scope, []).append(entry)
    results = [entry for entry in entries if entry.outcome is EntryOutcome.RESULT]
    finished = {entry.name for entry in results}
    settled = {
        f"{entry.label}/{entry.data.decode()}"[:MAX_LABEL_CHARS]
        for entry in results
        if entry.step.kind == OperationKind.SPAWN and entry.scope.partition(" ")[0] in finished
    }
    for of_scope in by_scope.values():
        errors = (entry for entry in ScopeHistory(of_scope).failures if entry.outcome is EntryOutcome.ERROR)
        settled.update(entry.label for entry in errors if entry.step.kind == OperationKind.CHILD)
    return settled


class _Cuts:
    """An index of a history's *cuts*. A cut is a range of positions that need not be replayed in order.

    Each retry or ``Job.unblock`` writes an entry that defines one cut, from ``Entry.began`` to ``Entry.ended``.
    """

    def __init__(self, entries: Sequence[Entry], outcome: EntryOutcome) -> None:
        cuts = [entry for entry in entries if entry.outcome is outcome]
        self._ends = [cut.ended for cut in cuts]
        self._earliest = [*accumulate((cut.began for cut in reversed(cuts)), min, initial=NEVER)][::-1]

    def after(self, position: Position) -> Position:
        """Return the earliest start of the cuts that end after ``position``, or ``NEVER`` if there are none."""
        return self._earliest[bisect_right(self._ends, position)]


class LegacyResults:
    """Step results in the older storage formats 3 and 4 that have not been replayed yet.

    These formats do not record failures, so a step without an entry may simply have failed. The replay reports a
    mismatch for such a step only if an unreplayed result has the same function name. In that case, the step's arguments
    have probably changed.
    """

    def __init__(self) -> None:
        # This is true once an entry has been added, even after all entries have been replayed.
        self.has_any = False
        self._by_key: dict[str, Entry] = {}
        # This counts the unreplayed steps by title, except for nested steps.
        self._titles: Counter[str] = Counter()

    def add(self, key: str, entry: Entry, revision: int) -> None:
        self.has_any = True
        alias = key.removeprefix(JOB_STEP)
        scope = "." if alias.startswith(".") else ""
        # Make the position negative, so that this entry sorts before all entries of storage format 5 or later.
        position = entry.step.ended_ms - NEVER[0], revision
        self._by_key[key] = msgspec.structs.replace(
            entry, alias=alias.removeprefix("."), scope=scope, label=entry.step.name, ended=position
        )
        if not scope and entry.step.kind == OperationKind.STEP:
            self._titles[entry.step.name] += 1

    def find(self, key: str) -> Entry | None:
        return self._by_key.get(key)

    def consume(self, entry: Entry) -> None:
        if self._by_key.pop(entry.key, None) is not None and not entry.scope and entry.step.kind == OperationKind.STEP:
            self._titles[entry.step.name] -= 1

    def has_step(self, title: str) -> bool:
        return self._titles[title] > 0

    def unreplayed(self) -> list[Entry]:
        """Return the top-level entries that have not been replayed yet, except for sleeps."""
        return [entry for entry in self._by_key.values() if not entry.scope and entry.step.kind != OperationKind.SLEEP]
