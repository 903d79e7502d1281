"""``PeerClocks`` reports peers whose clocks differ from this machine's. ``OwnClock`` tells peers that it was set."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from math import inf
from typing import Final

from zmesh.base.incidents import IncidentKind
from zmesh.base.system import CLOCK_TICK_S
from zmesh.messaging.links.link import NO_RECORD, Link
from zmesh.messaging.protocol.frames import ReceivedFrame
from zmesh.messaging.runtime import NodeRuntime
from zmesh.messaging.socket_waits import JITTER_S
from zmesh.security.protocol.chains import show_span

# A problem is reported if a peer's clock differs from the local clock by more than this. The limit is generous,
# because the difference is estimated from a frame's timestamp, and a delayed frame looks like a slow clock.
MAX_CLOCK_SKEW_MS: Final = 300_000
# A peer whose clock differs is made to send a frame at this interval, so that a corrected clock is noticed even on an
# idle link.
PROBE_S: Final = 5.0
# Peers are told if this machine's clock is set by this much. They take a smaller step for jitter, which is never
# charged. On Windows, the clocks tick only every 16 ms, and their difference varies accordingly.
MIN_STEP_S: Final = max(JITTER_S / 2, 3 * CLOCK_TICK_S)


class OwnClock:
    """Sends a record over every link when this machine's clock has been set.

    A peer compares timestamps to find out how long a frame has waited in its socket (``socket_waits.py``). Over a quiet
    link, it would otherwise first see the step in a frame that has waited, and take it for a part of that wait.
    """

    def __init__(self, runtime: NodeRuntime, links: Mapping[str, Link], dead: Container[str]) -> None:
        self._runtime = runtime
        self._links = links
        self._dead = dead
        self._offset_s = runtime.wall_ns() / 1e9 - runtime.clock()

    def check(self, now: float) -> float:
        """Look for a step since the last call. Returns the time of the next idle check."""
        offset_s = self._runtime.wall_ns() / 1e9 - self._runtime.clock()
        if abs(offset_s - self._offset_s) >= MIN_STEP_S:
            for node_id, link in self._links.items():
                if link.knows_peer_session and node_id not in self._dead:
                    link.request_outcome(NO_RECORD)
        self._offset_s = offset_s
        return self._runtime.timers.next_idle_check(now)


class PeerClocks:
    """Compares clocks at the first frame of a session, and at every frame for as long as they differ."""

    def __init__(self, runtime: NodeRuntime, link_of: Callable[[str], Link | None]) -> None:
        self._runtime = runtime
        self._link_of = link_of
        # This maps each peer whose clock differs to its *skew*: how far that clock is ahead of the local one.
        self.skews_ms: dict[str, int] = {}

    def compare(self, node_id: str, frame: ReceivedFrame) -> None:
        """Estimate a peer's skew from a frame's timestamp, and begin or end the incident about it."""
        # A frame may be sent well after it was stamped. Its age must not count as a difference between the clocks.
        ahead_ms = frame.timestamp + frame.age_ms - self._runtime.wall_ms()
        if abs(ahead_ms) <= MAX_CLOCK_SKEW_MS:
            self.forget(node_id)
        elif node_id not in self.skews_ms:
            if not self.skews_ms:
                self._runtime.timers.add(self._probe, PROBE_S)
            self.skews_ms[node_id] = ahead_ms
            self._report()

    def forget(self, node_id: str) -> None:
        if self.skews_ms.pop(node_id, None) is not None:
            self._report()

    def _probe(self, now: float) -> float:
        """Send a no-op record to each idle peer with a skew. The acknowledgement brings a new timestamp.

        Returns ``now`` to keep the timer calling this every ``PROBE_S``, or infinity once no skew is left.
        """
        for node_id in list(self.skews_ms):
            link = self._link_of(node_id)
            if link is None:
                self.forget(node_id)
            elif link.is_idle():
                link.request_outcome(NO_RECORD)
        return now if self.skews_ms else inf

    def _report(self) -> None:
        """Update the incidents about wrong clocks, so that they match ``skews_ms``.

        Among peers with about the same skew, only the first gets an incident. If there is a second such peer, this
        machine's clock is probably the wrong one, so this node gets an incident too.
        """
        reasons: dict[str, str] = {}
        reported_skews_ms: dict[str, int] = {}
        for node_id, ahead_ms in self.skews_ms.items():
            similar = [
                name for name, other_ms in reported_skews_ms.items() if abs(other_ms - ahead_ms) <= MAX_CLOCK_SKEW_MS
            ]
            where = "ahead of" if ahead_ms > 0 else "behind"
            difference = f"{show_span(abs(ahead_ms))} {where} this machine's clock"
            if similar:
                text = f"the clocks of {similar[0]} and {node_id} are {difference}, which is probably wrong: correct it"
                reasons.setdefault(self._runtime.node_id, text)
            else:
                reported_skews_ms[node_id] = ahead_ms
                advice = "correct the wrong clock, or certificates will expire too early or too late"
                reasons[node_id] = f"the clock of {node_id} is {difference}: {advice}"
        incidents = self._runtime.incidents
        for source in incidents.sources(IncidentKind.WRONG_CLOCK):
            if source not in reasons:
                incidents.end(IncidentKind.WRONG_CLOCK, source=source)
        for source, reason in reasons.items():
            incidents.begin(IncidentKind.WRONG_CLOCK, source=source, reason=reason)
