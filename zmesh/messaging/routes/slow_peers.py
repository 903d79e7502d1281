"""Finds the nodes that are late with their acknowledgements, long before the membership suspects them.

``SlowPeerDetector`` checks the links periodically while acknowledgements or replies are outstanding, so it adds no cost
to sending and receiving. ``AckTimer`` in ``messaging/protocol/balancing.py`` decides what is late.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

from zmesh.base.process.timers import ROUTINE_S, TICK_S
from zmesh.messaging.links.link import NO_RECORD, Link
from zmesh.messaging.links.link_table import LinkTable
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.balancing import MIN_LATE_S, AckTimer
from zmesh.messaging.protocol.session import SendSession
from zmesh.messaging.runtime import NodeRuntime

# One check adds at most this much to a peer's measured delay. A longer time between checks means that this node was
# stalled, so the acknowledgements may have arrived without being read.
LONGEST_STEP_S: Final = 2 * TICK_S
# The setting ``least_wait_s`` lengthens timeouts on machines that are known to stall. A peer gets at least that time
# divided by this before it counts as late. For example, the preset "patient" sets 30 s, which gives each peer 1 s.
MIN_WAIT_DIVISOR: Final = 30
# A *watcher* is the callback of a request that could fail over to another node. Each watcher adds this much to the
# interval between notifications, so that thousands of them cannot keep the event loop busy.
WATCHER_S: Final = 1e-4
# An acknowledged request waits this many times as long, because repeating it would waste the work done so far.
ACKNOWLEDGED_FACTOR: Final = 3


class SlowPeerDetector:
    """Tracks which peers are late, and notifies the requests that could fail over to another node."""

    def __init__(self, runtime: NodeRuntime, links: LinkTable) -> None:
        self.nodes: dict[str, None] = {}  # These nodes are late now.
        self.watchers: dict[Callable[[], None], None] = {}  # These are called repeatedly while any node is late.
        self._links = links
        self._node_timers = runtime.timers
        self._min_s = max(MIN_LATE_S, runtime.least_wait_s / MIN_WAIT_DIVISOR)
        # Each *awake* link, which is connected or has pending work, has a timer. A ``Link`` is a kind of ``Outbox``.
        self._timers: dict[Outbox, AckTimer] = {}
        # This is the time of the last check, or infinity while nothing is outstanding.
        self._checked_at = inf
        self._notified_at = runtime.clock()

    def is_late(self, outbox: Outbox, number: int) -> bool:
        """Whether the node that was sent the request with this number is late enough to ask another one."""
        timer = self._timers.get(outbox)
        factor = ACKNOWLEDGED_FACTOR if outbox.is_acknowledged(number) else 1
        return timer is not None and timer.waited_s >= factor * timer.late_after_s

    def check(self, now: float) -> float:
        """Update the set of late nodes, and notify the watchers. Returns when to call this again."""
        was_paused = self._checked_at == inf
        step_s = min(now - self._checked_at, LONGEST_STEP_S)
        self._checked_at = now
        previous_timers = self._timers
        self._timers = {}
        late_nodes: dict[str, None] = {}
        for link in self._links.awake():
            timer = self._timers[link] = previous_timers.get(link) or AckTimer(self._min_s)
            sending = link.sending
            # ``held`` has the unacknowledged frames, oldest first.
            oldest_sent_at = sending.held[0].committed_at if sending.held else None
            if was_paused:
                self._resume(timer, now, sending, oldest_sent_at)
            else:
                timer.advance(now, step_s, sending.acked, oldest_sent_at)
            if timer.waited_s >= timer.late_after_s:
                late_nodes[link.node_id] = None
            elif self.watchers and timer.idle_s >= self._min_s:
                _probe(link)

        has_changed = late_nodes != self.nodes
        self.nodes = late_nodes
        if late_nodes and (has_changed or now - self._notified_at >= WATCHER_S * len(self.watchers)):
            self._notified_at = now
            for watcher in list(self.watchers):
                watcher()

        # Keep checking only while some peer owes an acknowledgement or an answer.
        if any(link.sending.held or _owes_answers(link) for link in self._links.awake()):
            return now  # The node's timer then calls again at its next tick.
        self._checked_at = inf
        return inf

    def _resume(self, timer: AckTimer, now: float, sending: SendSession, oldest_sent_at: float | None) -> None:
        """Count the time before the first check, which follows a send by up to ``ROUTINE_S``."""
        was_stalled = self._node_timers.late_s > LONGEST_STEP_S
        longest_s = TICK_S if was_stalled else ROUTINE_S
        quiet_since = sending.acked_at if oldest_sent_at is None else max(sending.acked_at, oldest_sent_at)
        quiet_s = min(now - quiet_since, longest_s)
        timer.resume(sending.acked, oldest_sent_at, quiet_s, min(sending.ack_took_s, longest_s))


def _owes_answers(link: Link) -> bool:
    return bool(link.requests or link.waiting_senders or link.full_mailboxes)


def _probe(link: Link) -> None:
    """Send a no-op record to a peer that this node is waiting for, to see whether the peer still acknowledges.

    The peer may have stopped after it acknowledged the requests, and would then never count as late.
    """
    if link.closed is None and _owes_answers(link):
        link.request_outcome(NO_RECORD)
