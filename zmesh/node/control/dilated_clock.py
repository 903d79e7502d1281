"""The control plane's clock, which runs slower while the CPUs are overloaded (docs/design/03-membership.md).

On an overloaded machine, timeouts expire although no peer has failed. ``DilatedClock`` therefore stretches all
timeouts. ``Lateness`` notices late timers, and defers the repair of *paths*, the network routes to peers.
``OverloadReporter`` tells the operator.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final, Literal, TypeVar

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.process.timers import LATE_S, MAX_SLOWDOWN

# -- limits of ``DilatedClock`` ----------------------------------------------------------------------------------------

# The clock runs at normal speed up to this scheduling latency. The limit is low because the control plane's shortest
# timeouts are about a second, and must cover a handshake with dozens of wake-ups.
TOLERATED_LATENCY_S: Final = 0.01
# The CPUs count as contended from this fraction of the tolerated latency. Below it, they do not explain late timers.
CONTENDED_SHARE: Final = 0.1
# The latency is sampled at most once per interval.
SAMPLE_INTERVAL_S: Final = 0.5
# The average latency follows higher samples with this half-life.
RISE_HALF_LIFE_S: Final = 1.0
# The average falls more slowly than it rises, because other nodes on the machine may take longer to catch up.
FALL_HALF_LIFE_S: Final = 3.0
# A node backs off when on average this many threads compete for each CPU. A few busy programs stay below that.
CROWDED_THREADS: Final = 6.0
# That average has this half-life. A sample counts as twice the limit at most, so a shorter burst has no effect.
CROWD_HALF_LIFE_S: Final = 3.0
# The idle nodes of a smaller mesh cannot fill a CPU, so backing off would only slow them down.
MIN_NODES_TO_BACK_OFF: Final = 100
# A backoff falls with this half-life. That is so slow that a neighbour's last heartbeat still predicts its timeouts.
BACKOFF_HALF_LIFE_S: Final = 30.0

# -- limits of ``OverloadReporter`` ------------------------------------------------------------------------------------

# The node counts as overloaded from this slowdown on.
OVERLOADED_SLOWDOWN: Final = 2.0
# The threshold for recovery is lower, so that a load near the upper threshold causes only one incident.
RECOVERED_SLOWDOWN: Final = 1.5
# An overload is reported after this time. Shorter bursts are normal, for example when many workers start.
MIN_OVERLOAD_S: Final = 5.0
# An overload still explains lateness for this long after its end, while the timeouts that it caused are resolved.
AFTERMATH_S: Final = 15.0

# -- limits of ``Lateness`` --------------------------------------------------------------------------------------------

# The thread counts as on time again after this long without a delay of more than ``LATE_S``.
CALM_S: Final = 5.0
# A step is deferred for at most this long, so that a node that is always late still gets the relay that it needs.
DEFER_S: Final = 30.0

T = TypeVar("T")
# ``Lateness`` can defer these steps: to check a path, to retry a direct address, to ask for a dial-back, to answer that
# a dial-back has failed, and to take a relay. In a *dial-back*, a peer tests whether it can connect to a node.
RepairStep = Literal["check", "retry", "ask", "answer", "relay"]


class DilatedClock:
    """A monotonic clock in seconds that slows down in proportion to the scheduling latency of the control thread.

    Every timeout that expires causes work, such as probing a peer, suspecting it or reconnecting to it. If it has
    expired only because the CPUs are overloaded, that work makes further timeouts expire, and the mesh never recovers.
    Measuring all timeouts by this clock breaks those feedback loops together.

    The *scheduling latency* is the mean time for which the thread waits for a CPU when it is ready to run. It omits
    the time for which the process is suspended. It also omits waits for the interpreter lock, which can be a hundred
    times longer if the lock's holder gets no CPU. So while CPUs are contended, the clock also follows the repeated
    delays that ``Lateness`` measures.

    In proportion alone, hundreds of nodes on one CPU would settle where their polling and heartbeats just fill it. A
    node with real work would then get a few percent. Their turns are so short that the mean latency hardly shows it.
    So a node also *backs off* when the run queue is long: its slowdown jumps to the limit, and then falls slowly.

    ``now``, ``slowdown`` and ``backoff`` are safe in any thread.
    """

    def __init__(
        self, real_clock: Callable[[], float], cpu_waits: Callable[[], tuple[float, int]], timeout_scale: float = 1.0
    ) -> None:
        """Create a clock that starts at normal speed.

        ``cpu_waits`` returns for how many seconds, and how often, the calling thread has waited for a CPU. A greater
        ``timeout_scale`` tolerates more latency.
        """
        self._real_clock = real_clock
        self._cpu_waits = cpu_waits
        self._tolerated_s = TOLERATED_LATENCY_S * timeout_scale
        self._sample_interval_s = SAMPLE_INTERVAL_S * timeout_scale
        # The anchor holds the real time of the last change of speed, this clock's time then, and the slowdown. It is
        # replaced as a whole, because other threads read it.
        self._anchor = (0.0, 0.0, 1.0)  # (real_at, own_at, slowdown)
        self._sampled_at = real_clock()
        self._waited_s = 0.0
        self._waits = 0
        # The latency is an exponentially weighted moving average of the samples.
        self._latency_s = 0.0
        # The slowdown is at least this.
        self.backoff = 1.0
        # A node with slow timings is quiet already.
        self._max_backoff = max(1.0, MAX_SLOWDOWN / timeout_scale)
        self._mean_competitors = 0.0

    @property
    def slowdown(self) -> float:
        """Real seconds per second of this clock."""
        _, _, slowdown = self._anchor
        return slowdown

    def now(self) -> float:
        real_at, own_at, slowdown = self._anchor
        return own_at + (self._real_clock() - real_at) / slowdown

    def real_time_of(self, at: float) -> float:
        """The real time at which this clock reaches ``at``, at its present speed."""
        real_at, own_at, slowdown = self._anchor
        return real_at + (at - own_at) * slowdown

    def adjust(
        self, take_delay_s: Callable[[], float] = lambda: 0.0, competitors: Callable[[], float] = lambda: 0.0
    ) -> bool:
        """Sample the latency if that is due, and adapt the speed. Returns whether ``slowdown`` has changed.

        ``take_delay_s`` is ``Lateness.take_delay_s``, which returns how late the thread's timers have recently been.
        ``competitors`` returns the number of runnable threads per CPU. Always call this on the same thread, because the
        system counts the waits per thread.
        """
        elapsed_s = self._real_clock() - self._sampled_at
        if elapsed_s < self._sample_interval_s:
            return False
        self._sampled_at += elapsed_s
        sample_s = self._sample_latency_s()
        delay_s = take_delay_s()
        # Under contention, late timers count too: a delay of ``LATE_S`` is equivalent to the tolerated latency. The
        # sample misses the waits of whichever thread holds the GIL, so it can stay low while timers are seconds late.
        is_contended = sample_s >= CONTENDED_SHARE * TOLERATED_LATENCY_S
        self._update_backoff(elapsed_s, competitors() if is_contended else 0.0)
        if is_contended:
            sample_s = max(sample_s, TOLERATED_LATENCY_S * delay_s / LATE_S)
        sample_s = min(sample_s, MAX_SLOWDOWN * self._tolerated_s)
        half_life_s = RISE_HALF_LIFE_S if sample_s > self._latency_s else FALL_HALF_LIFE_S
        # Move the average towards the sample, halving the distance once per half-life.
        self._latency_s = sample_s + (self._latency_s - sample_s) * 0.5 ** (elapsed_s / half_life_s)
        slowdown = max(self._latency_s / self._tolerated_s, self.backoff)
        if slowdown == self.slowdown:
            return False
        own_now = self.now()
        self._anchor = (self._real_clock(), own_now, slowdown)
        return True

    def _update_backoff(self, elapsed_s: float, competitors: float) -> None:
        sample = min(competitors, 2 * CROWDED_THREADS)
        self._mean_competitors = sample + (self._mean_competitors - sample) * 0.5 ** (elapsed_s / CROWD_HALF_LIFE_S)
        if self._mean_competitors >= CROWDED_THREADS:
            self.backoff = self._max_backoff
        else:
            self.backoff = max(1.0, self.backoff * 0.5 ** (elapsed_s / BACKOFF_HALF_LIFE_S))

    def _sample_latency_s(self) -> float:
        waited_s, waits = self._cpu_waits()
        if waits <= self._waits:
            # The thread has not waited, or the system does not report its waits.
            return 0.0
        latency_s = (waited_s - self._waited_s) / (waits - self._waits)
        self._waited_s = waited_s
        self._waits = waits
        return latency_s


class Lateness:
    """Defers tests of paths, and their consequences, while the control thread's timers are late for any reason.

    When a node's own timers are late, working paths look broken to it. Testing those paths or setting up relays would
    then delay the node even more. The ``DilatedClock`` prevents that only if CPUs are scarce. This class also covers a
    thread that waits for the interpreter lock, or that has a backlog of its own.
    """

    def __init__(self, real_clock: Callable[[], float], timeout_scale: float = 1.0) -> None:
        # The owner keeps this equal to ``DilatedClock.slowdown``, which stretches ``CALM_S`` and ``DEFER_S`` too.
        self.slowdown = 1.0
        self._clock = real_clock
        self._scale = timeout_scale
        # When the last wait ended, or should have ended if it overran. It is ``inf`` before the first wait.
        self._woke_at = inf
        # When the last delay of more than ``LATE_S`` was noticed.
        self._delayed_at = -inf
        # When the delays began to repeat, or ``inf`` if they do not.
        self._late_since = inf
        self._longest_s = 0.0
        # When each step was last allowed in spite of the delays.
        self._allowed_at: dict[RepairStep, float] = {}

    def measure(self, wait: Callable[[float], T], until: float) -> T:
        """Call ``wait(timeout_s)`` with the time that is left ``until`` a deadline, and record any delay.

        The delay is the time since the previous wait ended, or should have ended. It therefore includes both a late
        wake-up and the work between the two waits.
        """
        now = self._clock()
        if now - self._woke_at > LATE_S:
            # A single delay, such as a suspension, is no overload.
            is_repeated = self._woke_at - self._delayed_at < CALM_S * self._scale * self.slowdown
            if is_repeated:
                self._late_since = min(self._late_since, now)
                self._longest_s = max(self._longest_s, now - self._woke_at)
            else:
                self._late_since = inf
                self._longest_s = 0.0
            self._delayed_at = now
        result = wait(max(0.0, until - now))
        self._woke_at = min(self._clock(), max(now, until))
        return result

    def take_delay_s(self) -> float:
        """The longest repeated delay since the last call, or 0."""
        longest_s = self._longest_s
        self._longest_s = 0.0
        return longest_s

    def defers(self, step: RepairStep) -> bool:
        """Return whether to skip this step now. While the thread is late, a step is allowed once per ``DEFER_S``."""
        now = self._clock()
        have_delays_repeated = self._late_since <= now
        is_calm_again = now - self._delayed_at > CALM_S * self._scale * self.slowdown
        if not have_delays_repeated or is_calm_again:
            return False
        deferred_since = max(self._late_since, self._allowed_at.get(step, -inf))
        if now - deferred_since < DEFER_S * self._scale * self.slowdown:
            return True
        self._allowed_at[step] = now
        return False


class OverloadReporter:
    """Keeps the incident ``overloaded`` open while a ``DilatedClock`` delays failure detection considerably.

    For example, with the default limits, the slowdown rises to 3 at 0 s, and falls to 1 at 20 s:

    - At 0 s, ``explains_lateness`` becomes true.
    - At 5 s, the incident begins, and ``is_lasting`` becomes true.
    - At 20 s, the incident ends.
    - At 35 s, the aftermath is over, and both flags become false.
    """

    def __init__(self, incidents: IncidentLog, node_id: str, least_wait_s: float) -> None:
        """Create a reporter. ``least_wait_s`` delays the incident on a machine that is known to stall."""
        self._incidents = incidents
        self._node_id = node_id
        self._min_overload_s = max(MIN_OVERLOAD_S, least_wait_s)
        self._overloaded_since: float | None = None
        self._explains_until = -inf
        # ``ShortageMonitor`` reads the next two flags. The first says that a lack of CPU time is the likely cause of
        # any timeouts. It is true during an overload, and for ``AFTERMATH_S`` afterwards.
        self.explains_lateness = False
        # The second says that this overload has lasted long enough to be reported.
        self.is_lasting = False

    def check(self, now: float, slowdown: float) -> None:
        """Begin or end the incident according to ``slowdown``. Call this regularly, with the real time."""
        threshold = RECOVERED_SLOWDOWN if self.explains_lateness else OVERLOADED_SLOWDOWN
        if slowdown >= threshold:
            self._explains_until = now + AFTERMATH_S
        self.explains_lateness = now < self._explains_until
        self.is_lasting = self.is_lasting and self.explains_lateness

        if slowdown < RECOVERED_SLOWDOWN:
            self._incidents.end(IncidentKind.OVERLOADED, source=self._node_id)
        if slowdown < OVERLOADED_SLOWDOWN:
            self._overloaded_since = None
        elif self._overloaded_since is None:
            self._overloaded_since = now
        elif now - self._overloaded_since >= self._min_overload_s:
            reason = (
                f"the CPUs are overloaded, so this node takes {slowdown:.0f} times as long to detect failed nodes: run "
                "fewer workers or other processes on this machine, or raise its CPU limit"
            )
            self.is_lasting = True
            self._incidents.begin(IncidentKind.OVERLOADED, source=self._node_id, reason=reason)
