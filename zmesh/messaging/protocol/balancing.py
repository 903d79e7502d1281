"""Load balancing and failover among the agents that share a capability (docs/design/05-routing.md).

- ``Chooser`` implements the load-balancing strategies.
- ``Breaker`` is a circuit breaker for agents that keep failing.
- ``AckTimer`` detects overdue acknowledgements.
- ``RequestPlan`` decides when to send a request to another agent.
"""

from __future__ import annotations

import enum
from bisect import bisect_right
from collections.abc import Callable, Sequence
from hashlib import blake2b
from itertools import accumulate
from typing import TYPE_CHECKING, Final, Generic, TypeVar

from msgspec import Struct

from zmesh.base.backoff import Backoff
from zmesh.base.bounded import BoundedCache, BoundedTable
from zmesh.base.model import Choice
from zmesh.errors import check

if TYPE_CHECKING:
    import random


FAILURES_IN_A_ROW: Final = 5
WINDOW_S: Final = 10.0
# A circuit breaker ignores the failure rate until its window has this many requests.
MIN_OUTCOMES: Final = 20
MAX_FAILURE_RATE: Final = 0.5
COOL_DOWN: Final = Backoff(1.0, 30.0)
# A cool-down is extended by up to this fraction, so that breakers that opened together do not retry together.
JITTER: Final = 0.1


class BreakerState(enum.Enum):
    """The state of a circuit breaker: CLOSED allows all requests, OPEN none, and HALF_OPEN one trial at a time."""

    CLOSED = "closed"
    OPEN = "open"
    HALF_OPEN = "half-open"


# These aliases avoid enum lookups on the hot path.
CLOSED, OPEN, HALF_OPEN = BreakerState


class Breaker:
    """The circuit breaker of one agent (M. Nygard, Release It!): an agent that keeps failing gets no work for a while.

    The breaker opens after five failures in a row. It also opens if half of the requests within 10 s fail, given at
    least 20 requests. While the breaker is open, its agent is skipped.

    After a cool-down, the breaker allows one trial request, called a probe. A successful probe closes the breaker. A
    failed probe doubles the cool-down.
    """

    __slots__ = ("_consecutive_failures", "_cool_down_s", "_is_open", "_is_probing", "_retry_at", "_window")

    def __init__(self) -> None:
        self._is_open = False
        self._is_probing = False
        self._consecutive_failures = 0
        self._cool_down_s = COOL_DOWN.first_s
        self._retry_at = 0.0
        self._window = _Window()

    @property
    def is_closed(self) -> bool:
        """Whether the agent gets work as usual."""
        return not self._is_open

    @property
    def retry_at(self) -> float:
        """The time at which an open breaker allows a probe request."""
        return self._retry_at

    def state(self, now: float) -> BreakerState:
        if not self._is_open:
            return CLOSED
        return OPEN if now < self._retry_at else HALF_OPEN

    def admits(self, now: float) -> bool:
        """Whether the breaker allows a request now: it is closed, or half-open with no trial request running."""
        return not self._is_open or (now >= self._retry_at and not self._is_probing)

    def begin(self) -> bool:
        """Record the start of a request. The caller must report the outcome with ``ended``.

        Returns whether the request is a probe: a trial whose success closes the open breaker.
        """
        if not self._is_open or self._is_probing:
            return False
        self._is_probing = True
        return True

    def ended(self, now: float, has_failed: bool | None, *, was_probe: bool, jitter: float = 0.0) -> bool:
        """Record the outcome of a request. Returns whether the breaker has opened or closed as a result.

        ``has_failed`` is None if the outcome is unknown. ``jitter`` is a random number from 0 to 1 that lengthens the
        cool-down.
        """
        if was_probe:
            return self._probe_ended(now, has_failed, jitter)
        if self._is_open or has_failed is None:
            # An open breaker ignores requests that began before it opened, because their outcomes are stale.
            return False
        self._consecutive_failures = self._consecutive_failures + 1 if has_failed else 0
        is_rate_too_high = self._window.record(now, has_failed)
        if not is_rate_too_high and self._consecutive_failures < FAILURES_IN_A_ROW:
            return False
        self._open(now, COOL_DOWN.first_s, jitter)
        return True

    def _probe_ended(self, now: float, has_failed: bool | None, jitter: float) -> bool:
        self._is_probing = False
        if has_failed is None:
            return False
        if has_failed:
            # If no other agent is available, probes are sent even during the cool-down. Ignore the failures of those
            # early probes, or the cool-down would quickly grow to its maximum.
            if now >= self._retry_at:
                self._open(now, COOL_DOWN.longer(self._cool_down_s), jitter)
            return False
        self._is_open = False
        self._consecutive_failures = 0
        self._window = _Window()
        return True

    def _open(self, now: float, cool_down_s: float, jitter: float) -> None:
        self._is_open = True
        self._cool_down_s = cool_down_s
        self._retry_at = now + cool_down_s * (1.0 + JITTER * jitter)


class _Window:
    """A sliding window over the outcomes of the last 5 to 10 s, kept as a current and a previous bucket."""

    __slots__ = ("_ends_at", "_failed", "_previous_failed", "_previous_total", "_total")

    def __init__(self) -> None:
        self._ends_at = 0.0
        self._total = 0
        self._failed = 0
        self._previous_total = 0
        self._previous_failed = 0

    def record(self, now: float, has_failed: bool) -> bool:
        """Count an outcome. Returns whether the failure rate is too high."""
        if now >= self._ends_at:
            is_previous_recent = now < self._ends_at + WINDOW_S / 2
            self._previous_total = self._total if is_previous_recent else 0
            self._previous_failed = self._failed if is_previous_recent else 0
            self._total = 0
            self._failed = 0
            self._ends_at = now + WINDOW_S / 2
        self._total += 1
        if has_failed:
            self._failed += 1
        total = self._total + self._previous_total
        failed = self._failed + self._previous_failed
        return total >= MIN_OUTCOMES and failed >= MAX_FAILURE_RATE * total


class Target:
    """An agent that the load balancer can choose. Targets are compared by identity."""

    __slots__ = ("agent_id", "breaker", "distance", "load", "node_id", "outstanding", "weight")

    def __init__(self, agent_id: int, node_id: str, weight: int = 1, distance: int = 0) -> None:
        self.agent_id = agent_id
        self.node_id = node_id
        # With ``Choice.WEIGHTED``, the agent gets this share of the work.
        self.weight = weight
        # The distance is 0 on this node, 1 on this machine, 2 in this zone, and 3 elsewhere.
        self.distance = distance
        # This counts the messages from this node that the agent has yet to answer, acknowledge or begin.
        self.outstanding = 0
        # The agent last reported this many waiting messages and running handlers.
        self.load = 0
        self.breaker = Breaker()

    def __repr__(self) -> str:
        return f"Target({self.agent_id} on {self.node_id})"


# The weighted strategy uses multiples of the golden ratio (modulo 1) instead of random numbers, because the multiples
# are spread more evenly.
GOLDEN: Final = 0.6180339887498949
MAX_SESSIONS: Final = 10_000  # Each capability keeps this many sticky sessions, and evicts the least recently used.
MAX_CACHED_RENDEZVOUS_KEYS: Final = 4096

T = TypeVar("T", bound=Target)


def rendezvous_hashes(targets: Sequence[Target], key: str) -> list[bytes]:
    """Return each agent's hash for a key. The highest wins (Thaler and Ravishankar, 1996)."""
    encoded = key.encode("utf-8", "surrogatepass")
    return [blake2b(b"%d\0%b" % (target.agent_id, encoded), digest_size=8).digest() for target in targets]


class Rendezvous(Generic[T]):
    """Rendezvous hashing that remembers the winner of each recent key, also when agents come and go.

    A winner has beaten all agents of its time. So while it remains, only the agents that have arrived since can take
    its key, and no other agent is hashed again.
    """

    def __init__(self) -> None:
        self._candidates: dict[T, None] = {}
        self._arrivals: list[T] = []
        # Each key has its winner, and the length that ``_arrivals`` had when it won.
        self._winners: BoundedCache[str, tuple[T, int]] = BoundedCache(MAX_CACHED_RENDEZVOUS_KEYS)

    def set_candidates(self, candidates: dict[T, None]) -> None:
        if self._winners:
            self._arrivals += [target for target in candidates if target not in self._candidates]
        self._candidates = candidates
        if len(self._arrivals) > len(candidates):
            # Hashing all candidates is now cheaper than catching up.
            self._arrivals.clear()
            self._winners.clear()

    def choose(self, key: str) -> T:
        winner, arrivals_seen = self._winners.get(key, (None, 0))
        if winner is None or winner not in self._candidates:
            contenders = list(self._candidates)
        elif arrivals_seen < len(self._arrivals):
            contenders = [winner, *filter(self._candidates.__contains__, self._arrivals[arrivals_seen:])]
        else:
            return winner
        hashes = rendezvous_hashes(contenders, key)
        winner = contenders[hashes.index(max(hashes))]
        self._winners.put(key, (winner, len(self._arrivals)))
        return winner


class Chooser(Generic[T]):
    """Chooses an agent for each message to one capability, using a load-balancing strategy.

    The list of candidates must be non-empty and sorted by agent id. Pass the same list object until the candidates
    change, because a new list invalidates the caches.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._next_index = 0
        self._fraction = 0.0
        self._sessions: BoundedTable[str, T] = BoundedTable(MAX_SESSIONS)
        self._hashed_keys: Rendezvous[T] = Rendezvous()

        # The caches below are derived from this list of candidates, and are rebuilt when ``choose`` gets a different
        # list object.
        self._indexed_candidates: Sequence[T] | None = None
        self._cumulative_weights: list[int] = []
        self._near: list[T] = []
        # This lists the candidates twice, so that a slice can wrap around.
        self._ring: list[T] = []
        self._candidate_set: dict[T, None] = {}

        self._strategies: dict[Choice, Callable[[Sequence[T], str], T]] = {
            Choice.ROUND_ROBIN: self._round_robin,
            Choice.RANDOM: self._random,
            Choice.LEAST_OUTSTANDING: self._least_outstanding,
            Choice.POWER_OF_TWO: self._power_of_two,
            Choice.WEIGHTED: self._weighted,
            Choice.RENDEZVOUS: self._rendezvous,
            Choice.STICKY: self._sticky,
            Choice.NEAREST: self._nearest,
        }

    def choose(self, candidates: Sequence[T], choice: Choice, key: str = "") -> T:
        if candidates is not self._indexed_candidates:
            self._index_candidates(candidates)
        return self._strategies[choice](candidates, key)

    def _index_candidates(self, candidates: Sequence[T]) -> None:
        self._indexed_candidates = candidates
        self._cumulative_weights = list(accumulate(target.weight for target in candidates))
        lowest = min(target.distance for target in candidates)
        self._near = [target for target in candidates if target.distance == lowest]
        self._candidate_set = dict.fromkeys(candidates)
        self._ring = [*candidates, *candidates]
        self._hashed_keys.set_candidates(self._candidate_set)

    def _round_robin(self, candidates: Sequence[T], _key: str) -> T:
        index = self._next_index
        self._next_index = index + 1
        return candidates[index % len(candidates)]

    def _random(self, candidates: Sequence[T], _key: str) -> T:
        return candidates[int(self._rng.random() * len(candidates))]

    def _least_outstanding(self, candidates: Sequence[T], _key: str) -> T:
        """Choose the agent with the fewest outstanding messages. Ties are broken in round-robin order."""
        start = self._next_index % len(candidates)
        self._next_index += 1
        best = candidates[start]
        lowest = best.outstanding
        # No agent can beat an idle one, so search only if the first is busy.
        if lowest:
            for target in self._ring[start + 1 : start + len(candidates)]:
                if target.outstanding < lowest:
                    best = target
                    lowest = target.outstanding
        return best

    def _power_of_two(self, candidates: Sequence[T], _key: str) -> T:
        """Choose the less loaded of two random agents (Mitzenmacher, The Power of Two Choices, 2001)."""
        random = self._rng.random
        count = len(candidates)
        if count == 1:
            return candidates[0]
        first = int(random() * count)
        second = int(random() * (count - 1))
        one = candidates[first]
        if second >= first:
            # Skip the first choice, so that the two agents differ.
            second += 1
        other = candidates[second]
        return one if one.load + one.outstanding <= other.load + other.outstanding else other

    def _weighted(self, candidates: Sequence[T], _key: str) -> T:
        """Choose in proportion to weight. With weights 1 and 3, point 0 is the first agent, and 1 to 3 the second."""
        self._fraction = (self._fraction + GOLDEN) % 1.0
        total_weight = self._cumulative_weights[-1]
        point = int(self._fraction * total_weight)
        return candidates[bisect_right(self._cumulative_weights, point)]

    def _rendezvous(self, _candidates: Sequence[T], key: str) -> T:
        return self._hashed_keys.choose(key)

    def _sticky(self, candidates: Sequence[T], key: str) -> T:
        sessions = self._sessions
        target = sessions.get(key)
        if target is None or target not in self._candidate_set:
            target = self._least_outstanding(candidates, key)
            sessions.put(key, target)
        sessions.move_to_end(key)
        return target

    def _nearest(self, _candidates: Sequence[T], key: str) -> T:
        return self._round_robin(self._near, key)


# A node counts as late only after at least this long without an acknowledgement. This is long enough to tolerate a busy
# event loop, and short enough for a request to try three nodes within a second.
MIN_LATE_S: Final = 0.2
LATE_ROUND_TRIPS: Final = 3
# A new sample has this weight in the smoothed round-trip time, as in TCP (RFC 6298).
SMOOTHING_GAIN: Final = 1 / 8


class AckTimer:
    """Detects that a peer's acknowledgements are late, compared with the usual round-trip time of its link.

    Each acknowledgement restarts the timer, so a saturated link that still makes progress does not count as late. The
    caller polls the link, passes what it finds to ``advance``, and compares ``waited_s`` with ``late_after_s``.
    """

    __slots__ = ("_acked", "_min_s", "_oldest_at", "_round_trip_s", "idle_s", "late_after_s", "waited_s")

    def __init__(self, min_s: float = MIN_LATE_S) -> None:
        self.late_after_s = self._min_s = min_s
        # ``waited_s`` grows while an acknowledgement is outstanding, and ``idle_s`` while none is.
        self.waited_s = 0.0
        self.idle_s = 0.0
        self._round_trip_s = 0.0
        # The peer has acknowledged every record below this number. Records are numbered from 1.
        self._acked = 1
        self._oldest_at: float | None = None

    def advance(self, now: float, step_s: float, acked: int, oldest_at: float | None) -> None:
        """Advance the timer by ``step_s``.

        A change in ``acked`` means that an acknowledgement has arrived. ``oldest_at`` is the send time of the oldest
        unacknowledged frame, if any.
        """
        if acked != self._acked:
            self._acked = acked
            self.waited_s = 0.0
            self.idle_s = 0.0
            # If nothing was unacknowledged at the previous call, the round trip was too short to measure.
            round_trip_s = 0.0 if self._oldest_at is None else now - self._oldest_at
            self._add_sample(round_trip_s)
        elif oldest_at is None:
            self.idle_s += step_s
        else:
            self.waited_s += step_s
            self.idle_s = 0.0
        self._oldest_at = oldest_at

    def resume(self, acked: int, oldest_at: float | None, quiet_s: float, round_trip_s: float) -> None:
        """Replace the first ``advance`` after a pause in the polling, in which frames may have been sent.

        For ``quiet_s``, no acknowledgement has arrived and no wait for one has begun. ``round_trip_s`` is the time that
        the last acknowledgement took.
        """
        if acked != self._acked:
            self._acked = acked
            self._add_sample(round_trip_s)
        self.waited_s = 0.0 if oldest_at is None else quiet_s
        self.idle_s = quiet_s if oldest_at is None else 0.0
        self._oldest_at = oldest_at

    def _add_sample(self, round_trip_s: float) -> None:
        # Cap the sample, so that one outage does not inflate the estimate.
        capped_s = min(round_trip_s, 2 * self.late_after_s)
        self._round_trip_s += SMOOTHING_GAIN * (capped_s - self._round_trip_s)
        self.late_after_s = max(self._min_s, LATE_ROUND_TRIPS * self._round_trip_s)


# One request is sent to at most this many agents, including the first.
MAX_ATTEMPTS: Final = 16
# A slow request can be hedged: a copy is sent to another agent. Hedging stops at this many concurrent attempts, because
# more copies would add load when the agents are already busy.
MAX_AT_ONCE: Final = 2
# If a node is slow to acknowledge a request, a copy is sent to another agent, up to this many concurrent attempts.
# Without a limit, a request whose handler blocks the event loop would stall one node after another.
MAX_WHILE_LATE: Final = 4


class AttemptOutcome(enum.Enum):
    """The outcome of sending a request to one agent.

    The values are ordered from least to most informative. If all attempts fail, the caller gets the most informative
    failure.
    """

    LOST = "lost"  # The node or the agent is gone, so another agent may be asked.
    TIMED_OUT = "timed_out"
    FAILED = "failed"  # The handler raised an error, or the request was refused.
    ANSWERED = "answered"


_INFORMATIVENESS: Final = {outcome: rank for rank, outcome in enumerate(AttemptOutcome)}


class AskAgent(Struct, frozen=True):
    """An effect: send the request to an untried agent, or call ``RequestPlan.nobody_left`` if there is none."""

    attempt: int


class FinishRequest(Struct, frozen=True):
    """The final effect: complete the request with this attempt's outcome, and cancel the other attempts."""

    attempt: int


PlanEffect = AskAgent | FinishRequest


class RequestPlan:
    """Decides when to send an idempotent request to another agent, because the first agent is gone or slow.

    Each agent that is asked is an *attempt*, numbered from 0. After ``begin``, three events start another attempt:

    - ``handle_timeout``: no reply has come within ``hedge_after_s``. Up to ``MAX_AT_ONCE`` attempts may be open.
    - ``all_late``: the acknowledgements of all open attempts are late. Up to ``MAX_WHILE_LATE`` may be open.
    - ``ended``: the last open attempt was LOST.

    Once an attempt has FAILED, or no untried agent was found, only ``all_late`` still starts one. The request finishes
    with the first reply, or else when no attempt is open any more.
    """

    def __init__(self, hedge_after_s: float | None = None) -> None:
        """Create a plan. If no reply arrives within ``hedge_after_s``, the request is also sent to a second agent."""
        self._hedge_after_s = hedge_after_s
        self._hedge_at: float | None = None
        self._asked = 0  # This many attempts have been started.
        self._open: dict[int, None] = {}  # These attempts have no outcome yet.
        self._ended: dict[int, AttemptOutcome] = {}
        self._is_exhausted = False  # The last search has found no untried agent.

    def begin(self, now: float) -> Sequence[PlanEffect]:
        return self._ask(now)

    def next_deadline(self) -> float | None:
        return self._hedge_at

    def handle_timeout(self, now: float) -> Sequence[PlanEffect]:
        """Ask a second agent if the answer is late."""
        if self._hedge_at is None or now < self._hedge_at:
            return ()
        self._hedge_at = None
        if self._may_ask() and len(self._open) < MAX_AT_ONCE:
            return self._ask(now)
        return ()

    def all_late(self, now: float) -> Sequence[PlanEffect]:
        """Ask one more agent, because the acknowledgements of all open attempts are late. Those attempts continue."""
        if len(self._open) >= MAX_WHILE_LATE or self._asked >= MAX_ATTEMPTS:
            return ()
        # Search again even if no agent was left before, because one may have become available.
        self._is_exhausted = False
        return self._ask(now)

    def ended(self, now: float, attempt: int, outcome: AttemptOutcome) -> Sequence[PlanEffect]:
        check(attempt in self._open, "a load-balanced request was reported as finished twice, or was never started")
        del self._open[attempt]
        self._ended[attempt] = outcome
        if outcome is AttemptOutcome.ANSWERED:
            self._hedge_at = None
            return [FinishRequest(attempt)]
        if self._open:
            return ()
        if outcome is AttemptOutcome.LOST and self._may_ask():
            return self._ask(now)
        return self._finish()

    def nobody_left(self, attempt: int) -> Sequence[PlanEffect]:
        """Record that there is no agent left to ask for this attempt."""
        del self._open[attempt]
        # Nothing was sent, so do not count this attempt towards ``MAX_ATTEMPTS``.
        self._asked -= 1
        self._is_exhausted = True
        self._hedge_at = None
        return () if self._open else self._finish()

    def _may_ask(self) -> bool:
        has_failed = AttemptOutcome.FAILED in self._ended.values()
        return not has_failed and not self._is_exhausted and self._asked < MAX_ATTEMPTS

    def _ask(self, now: float) -> Sequence[PlanEffect]:
        attempt = self._asked
        self._asked += 1
        self._open[attempt] = None
        if self._hedge_after_s is not None:
            self._hedge_at = now + self._hedge_after_s if len(self._open) < MAX_AT_ONCE else None
        return [AskAgent(attempt)]

    def _finish(self) -> Sequence[PlanEffect]:
        """Finish the request with the most informative outcome. If no agent was asked, the attempt number is 0."""
        self._hedge_at = None
        ended = self._ended
        best = max(ended, key=lambda attempt: (_INFORMATIVENESS[ended[attempt]], attempt), default=0)
        return [FinishRequest(best)]
