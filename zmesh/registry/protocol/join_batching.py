"""Holds back requests to join while more newcomers are arriving, so that one view admits them all.

Each new *view* (list of members) causes work for every member. The members that issue views batch joins too, but they
see only the joins that have been proposed to them. The node that the newcomers dial also knows about those that it has
not answered yet.

Without batching here, a slow node would let them into the mesh a few at a time, and on a shared machine the
resulting views would slow it down further (docs/design/03-membership.md).

``DialOrder`` decides which of two new neighbours connects first.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from math import inf
from typing import Final

from zmesh.base.records import Alive
from zmesh.registry.protocol.messages import MembershipMessage
from zmesh.registry.protocol.view import MAX_MEMBERS
from zmesh.registry.protocol.view_change import BURST_SIZE

# A batch is released after a quiet period, in which no newcomer arrives. The batcher checks for that at this interval.
CHECK_INTERVAL_S: Final = 0.1
# Each waiting request adds this much to the quiet period, because a larger burst is more likely to have a straggler.
QUIET_EACH_S: Final = 0.005
MAX_QUIET_S: Final = 2.0
# The quiet period is at least this long while a few nodes are missing. It is short, because they may never come.
FEW_MISSING_S: Final = 1.0
# The quiet period is this long while more than ``BURST_SIZE`` nodes are missing.
MANY_MISSING_S: Final = 8.0
# A batch is released after this time, even if newcomers keep arriving.
MAX_WAIT_S: Final = 30.0
# This many requests within ``STREAM_WINDOW_S`` also count as a burst, even if each was admitted at once.
STREAM_SIZE: Final = 8
STREAM_WINDOW_S: Final = 1.0
# The quiet period is at least this long after such a stream of requests.
STREAM_QUIET_S: Final = 0.25


class JoinBatcher:
    """Collects the requests to join that arrive at this node in a burst, and releases them as one batch.

    A node is *expected* from its handshake until it asks to join. Requests are held in two cases:

    - More than ``BURST_SIZE`` nodes are expected.
    - There has been a *stream* of single requests in quick succession. Nodes that share a CPU start one after the
      other, and a view for each would slow the rest down.

    Requests are released when no new one has arrived for a quiet period, and after ``MAX_WAIT_S`` at the latest. That
    period is longer while nodes are *missing*: expected, or still in progress. Times are in seconds.
    """

    def __init__(self, in_progress: Callable[[], int], timeout_scale: float = 1.0) -> None:
        """Create an empty batcher.

        ``in_progress`` counts the nodes whose records are being fetched, and the open handshake connections. Anybody
        can open such a connection, so this count can only prolong a batch. Only nodes with certificates can start a
        batch.
        """
        self._in_progress = in_progress
        self._timeout_scale = timeout_scale
        # This holds the time since which each node has been expected, the oldest first.
        self._expected: dict[str, float] = {}
        # Only the latest request of each node is kept.
        self._held: dict[str, MembershipMessage] = {}
        # The batch began at ``_first_at``, and the latest newcomer arrived at ``_last_at``.
        self._first_at = -inf
        self._last_at = -inf
        # This holds the arrival times of the last requests that were not held.
        self._unheld_arrivals = deque([-inf] * STREAM_SIZE, maxlen=STREAM_SIZE)
        # The owner must call ``release`` at this time.
        self.due = inf

    @property
    def is_active(self) -> bool:
        """Whether more than a few nodes are joining here."""
        return bool(self._held) or len(self._expected) > BURST_SIZE

    def is_in_burst(self, node_id: str) -> bool:
        """Whether this node is one of the many that are joining here."""
        return self.is_active and (node_id in self._expected or node_id in self._held)

    def held(self) -> list[str]:
        """Return the nodes whose requests are held. This method is thread-safe."""
        return list(self._held)

    def introduced(self, now: float, node_id: str) -> None:
        """Expect a request to join from a node that is not a member yet."""
        self._forget_late(now)
        if node_id not in self._held and len(self._expected) < MAX_MEMBERS:
            self._expected.setdefault(node_id, now)
            self._last_at = now

    def try_hold(self, now: float, node_id: str, request: MembershipMessage) -> bool:
        """Hold a request to join until ``release``, if it is part of a burst. Returns whether it is held."""
        self._forget_late(now)
        is_batching = (self.is_active or self._is_stream(now)) and len(self._held) < MAX_MEMBERS
        is_first_request = self._expected.pop(node_id, None) is not None
        if not is_batching:
            if is_first_request:
                self._unheld_arrivals.append(now)
            return False
        if is_first_request:
            self._last_at = now
        elif node_id not in self._held:
            # The node is asking again, and must not wait for a second batch.
            return False

        if not self._held:
            self._first_at = now
            self.due = now + CHECK_INTERVAL_S
        self._held[node_id] = request
        return True

    def _is_stream(self, at: float) -> bool:
        """Whether the last ``STREAM_SIZE`` requests that were not held all arrived shortly before ``at``."""
        return at - self._unheld_arrivals[0] < STREAM_WINDOW_S * self._timeout_scale

    def forget(self, node_id: str) -> None:
        """Forget a node that is a member now, or has given up."""
        self._expected.pop(node_id, None)
        self._held.pop(node_id, None)

    def release(self, now: float) -> dict[str, MembershipMessage]:
        """Remove and return the held requests by sender, if their wait is over. Call this at ``due``."""
        quiet_s = self._quiet_period_s()
        release_at = min(self._last_at + quiet_s, self._first_at + MAX_WAIT_S * self._timeout_scale)
        if self._held and now < release_at:
            self.due = now + CHECK_INTERVAL_S
            return {}
        waiting = self._held
        self._held = {}
        self.due = inf
        self._expected.clear()
        return waiting

    def _quiet_period_s(self) -> float:
        """Return how long to wait for another newcomer: the longest of the periods that apply."""
        missing = len(self._expected) + self._in_progress()
        quiet_s = min(QUIET_EACH_S * len(self._held), MAX_QUIET_S)
        if self._is_stream(self._first_at):
            quiet_s = max(quiet_s, STREAM_QUIET_S)
        if missing:
            missing_s = MANY_MISSING_S if missing > BURST_SIZE else FEW_MISSING_S
            quiet_s = max(quiet_s, missing_s)
        return quiet_s * self._timeout_scale

    def _forget_late(self, now: float) -> None:
        """Forget nodes that never ask, such as those of another part of the mesh."""
        before = now - MAX_WAIT_S * self._timeout_scale
        while self._expected and next(iter(self._expected.values())) < before:
            del self._expected[next(iter(self._expected))]


# A new member may refuse this node's connections for this long, because it has no view yet.
NEWCOMER_S: Final = 10.0
# Nodes that started within this time of each other may join in the same view.
TOGETHER_MS: Final = 60_000
# This much time is allowed for each of those nodes to receive the view.
VIEW_DELIVERY_S: Final = 0.02


class DialOrder:
    """Decides how long this node waits for a new member to connect first, since the member may have no view yet.

    The node that has just joined connects first. If their views grew in steps, each of two nodes may regard the other
    as the newcomer. So the node that started later never waits for the other to connect.
    """

    def __init__(self) -> None:
        # ``Alive`` is a member's entry in the view, with its name and incarnation.
        self._members: Mapping[str, Alive] = {}
        self._is_newcomer = False
        # This caches the number of other members that started within ``TOGETHER_MS`` of this node.
        self._started_together: int | None = None

    def follow(self, members: Mapping[str, Alive]) -> None:
        """Process the current view. If the view has at least doubled in size, this node counts as newly joined."""
        if members is not self._members:
            # When two groups merge, only the view of the smaller one doubles, or both if they are equal.
            self._is_newcomer = len(members) >= 2 * len(self._members)
            self._members = members
            self._started_together = None

    def wait_s(self, own: Alive, new: Alive) -> float:
        """Return how long to wait before connecting to a new member.

        Even the node that connects first waits, because the nodes that started with it need time to receive the view.
        """
        # An incarnation is a start time in milliseconds.
        started_first = (own.incarnation, own.node_id) < (new.incarnation, new.node_id)
        if started_first and not self._is_newcomer:
            return NEWCOMER_S
        if self._started_together is None:
            started = (alive.incarnation for alive in self._members.values())
            # Subtract this node itself.
            self._started_together = sum(1 for at_ms in started if abs(at_ms - own.incarnation) < TOGETHER_MS) - 1
        return min(VIEW_DELIVERY_S * self._started_together, NEWCOMER_S)
