"""Per-minute statistics of functions: what one node records, and the sums for a mesh.

Nothing here does I/O or sets a timer. ``node/admin/history.py`` collects each node's records for ``HistoryTotals``.

A *series* has the statistics of one function's calls, or of its jobs. On each node, a ``SeriesRecorder`` fills one
``MinuteRecord`` per minute, and the ``HistoryRecorder`` holds all series. ``HistoryTotals`` adds up the records of all
nodes, and produces the ``FunctionHistory`` that users see.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Mapping
from itertools import count
from math import inf
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from zmesh.base.public import exported_from

MINUTE_MS: Final = 60_000
KEPT_MINUTES: Final = 60
# At most this many time series are kept. A function has one series for its calls, and one for its jobs.
MAX_SERIES: Final = 1000
# While a function is busy, the length of its queue is sampled at this interval.
QUEUE_SAMPLE_S: Final = 1.0
# The histogram's buckets cover 10 us to two days. A bucket's midpoint is within 10 % of every duration in it.
BUCKET_RATIO: Final = 2**0.25
_BUCKET_COUNT: Final = 137
BUCKET_BOUNDS_S: Final = tuple(1e-5 * BUCKET_RATIO**index for index in range(_BUCKET_COUNT))

WorkKind = Literal["calls", "jobs"]
SeriesKey = tuple[str, WorkKind]  # (function name, kind of work)
_Count = Annotated[int, Meta(ge=0, le=2**48)]
_Bucket = Annotated[int, Meta(ge=0, le=len(BUCKET_BOUNDS_S))]


@exported_from("zmesh")
class FunctionHistory(Struct, frozen=True, kw_only=True):
    """Statistics for one function over the last hour, from all nodes. They cover either calls or job attempts.

    Each list of numbers has 60 entries, one per minute. The last is the current minute, which is incomplete.
    """

    function: str
    """The function's name."""
    kind: str
    """Whether the numbers are for "calls" or "jobs"."""
    start_ms: int
    """The start of the first minute, in ms since the epoch."""
    finished: list[int]
    """How many calls or attempts ended in each minute, including failures."""
    errors: list[int]
    """How many calls or attempts failed or timed out in each minute."""
    queued: list[int]
    """The peak length of the queue in each minute."""
    p50_ms: list[float | None]
    """The median duration on the worker in each minute, or None if nothing finished."""
    p95_ms: list[float | None]
    """The 95th percentile of the duration in each minute."""
    hour_p50_ms: float | None
    """The median duration over the whole hour."""
    hour_p95_ms: float | None
    """The 95th percentile of the duration over the whole hour."""
    missing_nodes: list[str]
    """The nodes whose statistics may be missing, because they are unreachable."""


class MinuteRecord(Struct, array_like=True):
    """One node's statistics for one function and minute. This is part of the wire format (docs/spec/03, section 11)."""

    function: Annotated[str, Meta(max_length=500)]
    kind: WorkKind
    # The timestamp is in minutes since the Unix epoch, according to the node's own clock.
    minute: _Count
    # The histogram maps an index into ``BUCKET_BOUNDS_S`` to the number of calls or attempts that took that long.
    durations: dict[_Bucket, _Count]
    errors: _Count = 0
    # These are the queue's greatest and latest lengths in this minute.
    queue_peak: _Count = 0
    queue_last: _Count = 0
    # A changed record gets the node's next revision number, so that readers can ask for only the newer records.
    revision: _Count = 0


# -- one node ----------------------------------------------------------------------------------------------------------


class SeriesRecorder:
    """Records statistics about one function's calls or job attempts on one node.

    ``record`` is on the hot path, so it usually just increments a histogram bucket. About once per second, it calls
    ``_refresh`` for the slower work, such as starting a new minute or sampling the queue's length. The first change
    after a read also calls ``_refresh``, so that the record gets a new revision number.
    """

    def __init__(self, key: SeriesKey, owner: HistoryRecorder) -> None:
        self._key = key
        self._owner = owner
        self.clock = owner.clock
        self.records: deque[MinuteRecord] = deque(maxlen=KEPT_MINUTES)
        # This is a shortcut to ``self.records[-1].durations``.
        self._durations: dict[int, int] = {}
        self._refresh_at = -inf
        self._queued = 0
        self._sampled_queues: dict[object, Callable[[], int]] = {}  # The keys are the queues' owners.

    def record(self, began: float, deadline: float | None = None) -> None:
        """Record the duration of a call or attempt that has just ended. Count it as an error if it missed ``deadline``.

        Both arguments are times on ``self.clock``.
        """
        now = self.clock()
        if now >= self._refresh_at:
            self._refresh()
        self._durations[bisect_left(BUCKET_BOUNDS_S, now - began)] += 1
        if deadline is not None and now > deadline:
            self.records[-1].errors += 1

    def record_error(self, began: float) -> None:
        self.record(began)
        self.records[-1].errors += 1

    def set_queued(self, length: int) -> None:
        if length == self._queued and self.records:
            return
        if self.clock() >= self._refresh_at:
            self._refresh()
        self._queued = length
        self._note_queue(length)

    def add_queued(self, change: int) -> None:
        self.set_queued(self._queued + change)

    def add_sampled_queue(self, owner: object, length: Callable[[], int]) -> None:
        """Track a queue by calling ``length()`` periodically. For a busy queue, this is cheaper than ``set_queued``."""
        self._sampled_queues[owner] = length

    def remove_sampled_queue(self, owner: object) -> None:
        self._sampled_queues.pop(owner, None)

    def _queue_length(self) -> int:
        return self._queued + sum(length() for length in self._sampled_queues.values())

    def mark_read(self) -> None:
        """Record that the statistics have been read, so that the next change gets a new revision number."""
        self._refresh_at = -inf

    def sample_queue(self) -> None:
        """Record how many calls are waiting, if any. This keeps the statistics current even when no call finishes."""
        _, kind = self._key
        # A job queue needs no samples, because ``_queue_peaks`` carries its last length forward.
        if kind == "calls" and self._queue_length():
            self._refresh()

    def _refresh(self) -> None:
        minute, elapsed_ms = divmod(self._owner.wall_ms(), MINUTE_MS)
        if not self.records or self.records[-1].minute != minute:
            self._durations = defaultdict(int)
            self.records.append(MinuteRecord(*self._key, minute, self._durations))
        self._refresh_at = self.clock() + min(QUEUE_SAMPLE_S, (MINUTE_MS - elapsed_ms) / 1000)
        self._note_queue(self._queue_length())
        self.records[-1].revision = self._owner.note_change()

    def _note_queue(self, length: int) -> None:
        record = self.records[-1]
        record.queue_last = length
        record.queue_peak = max(record.queue_peak, length)


class HistoryRecorder:
    """Holds the statistics of all functions on one node. Readers ask for the changes since their last revision."""

    def __init__(self, clock: Callable[[], float], wall_ms: Callable[[], int]) -> None:
        self.clock = clock
        self.wall_ms = wall_ms
        # These callbacks are called when a record is about to change. They must not read the records synchronously.
        self.on_change: list[Callable[[], None]] = []
        self._revisions = count(1)
        self._series: dict[SeriesKey, SeriesRecorder] = {}

    def series(self, function: str, kind: WorkKind) -> SeriesRecorder:
        """Return the recorder for a function's calls or jobs, creating it if necessary.

        Once ``MAX_SERIES`` recorders exist, the data of any further recorder is discarded.
        """
        key = function, kind
        series = self._series.get(key)
        if series is None:
            series = SeriesRecorder(key, self)
            if len(self._series) < MAX_SERIES:
                self._series[key] = series
        return series

    def note_change(self) -> int:
        """Notify the ``on_change`` callbacks, and return the revision for the change."""
        for callback in self.on_change:
            callback()
        return next(self._revisions)

    def changes(self, after: int) -> list[MinuteRecord]:
        """Return the records that have changed since revision ``after``.

        The records keep changing in place, so copy or encode them at once. Then call ``mark_read``.
        """
        changed = [record for series in self._series.values() for record in series.records if record.revision > after]
        return sorted(changed, key=lambda record: record.revision)

    def mark_read(self) -> None:
        for series in self._series.values():
            series.mark_read()

    def sample_queues(self) -> None:
        for series in self._series.values():
            series.sample_queue()


# -- the mesh ----------------------------------------------------------------------------------------------------------


class _MinuteTotal:
    __slots__ = ("durations", "errors", "queue_last", "queue_peak")

    def __init__(self) -> None:
        self.durations: Counter[int] = Counter()
        self.errors = 0
        self.queue_peak = 0
        # Only jobs use this field: the last queue length reported in this minute. Later minutes without data reuse it.
        self.queue_last = 0


class HistoryTotals:
    """Adds up the per-minute statistics of all nodes. Its memory use does not depend on the number of nodes."""

    def __init__(self) -> None:
        self._series: dict[SeriesKey, dict[int, _MinuteTotal]] = {}  # The inner keys are minutes.

    def add(self, minute: int, record: MinuteRecord, previous: MinuteRecord | None) -> None:
        """Add ``record`` to the totals for ``minute``, which is ``record.minute`` corrected for its node's clock skew.

        ``previous`` is the node's preceding record for this function. If both records cover the same minute, only their
        difference is added.
        """
        key = record.function, record.kind
        if key not in self._series and len(self._series) >= MAX_SERIES:
            return
        if previous is None or previous.minute != record.minute:
            previous = MinuteRecord(*key, record.minute, {})
        minutes = self._series.setdefault(key, {})
        total = minutes.setdefault(minute, _MinuteTotal())
        total.durations.update(Counter(record.durations) - Counter(previous.durations))
        total.errors += max(0, record.errors - previous.errors)
        if record.kind == "jobs":
            # All workers report the same job queue, so take the maximum instead of the sum.
            total.queue_peak = max(total.queue_peak, record.queue_peak)
            total.queue_last = record.queue_last
        else:
            total.queue_peak += max(0, record.queue_peak - previous.queue_peak)
        if len(minutes) > KEPT_MINUTES + 1:  # The extra minute gives the queue's length at the start of the hour.
            del minutes[min(minutes)]

    def prune(self, now_minute: int, served: Collection[str]) -> None:
        """Forget each function that has had no activity for an hour, unless it is in ``served``."""
        for key, minutes in list(self._series.items()):
            function, _ = key
            if function not in served and max(minutes) <= now_minute - KEPT_MINUTES:
                del self._series[key]

    def keys(self) -> list[SeriesKey]:
        return list(self._series)

    def history(self, key: SeriesKey, now_minute: int, missing_nodes: list[str]) -> FunctionHistory:
        """Return the statistics of one series for the hour that ends with ``now_minute``."""
        function, kind = key
        minutes = self._series.get(key, {})
        first = now_minute - KEPT_MINUTES + 1
        empty = _MinuteTotal()
        totals = [minutes.get(minute, empty) for minute in range(first, now_minute + 1)]
        hour: Counter[int] = Counter()
        for total in totals:
            if total.durations:
                hour.update(total.durations)
        return FunctionHistory(
            function=function,
            kind=kind,
            start_ms=first * MINUTE_MS,
            finished=[total.durations.total() for total in totals],
            errors=[total.errors for total in totals],
            queued=_queue_peaks(minutes, first),
            p50_ms=[_percentile_ms(total.durations, 0.5) for total in totals],
            p95_ms=[_percentile_ms(total.durations, 0.95) for total in totals],
            hour_p50_ms=_percentile_ms(hour, 0.5),
            hour_p95_ms=_percentile_ms(hour, 0.95),
            missing_nodes=missing_nodes,
        )


def _queue_peaks(minutes: Mapping[int, _MinuteTotal], first: int) -> list[int]:
    """The queue's greatest length in each minute of the hour that begins with ``first``.

    A job queue is recorded only when something happens, so each minute begins with the last known length. If 5 jobs
    are queued at 10:00 and run at 10:03, the peak is 5 in all four minutes. For calls, ``queue_last`` is always 0.
    """
    earlier = [minute for minute in minutes if minute < first]
    last_length = minutes[max(earlier)].queue_last if earlier else 0
    peaks = []
    for minute in range(first, first + KEPT_MINUTES):
        total = minutes.get(minute)
        if total is None:
            peaks.append(last_length)
        else:
            peaks.append(max(last_length, total.queue_peak))
            last_length = total.queue_last
    return peaks


def _percentile_ms(durations: Mapping[int, int], quantile: float) -> float | None:
    """Estimate a quantile from a histogram that maps bucket numbers to counts. Returns None if it is empty."""
    remaining = quantile * sum(durations.values())
    for bucket in sorted(durations):
        remaining -= durations[bucket]
        if remaining <= 0:
            midpoint_s: float = BUCKET_BOUNDS_S[0] * BUCKET_RATIO ** (bucket - 0.5)
            return round(1000 * midpoint_s, 3)
    return None
