"""Finds the nodes that are late with their acknowledgements, long before the membership suspects them.

``SlowPeerDetector`` checks the links periodically while something is open, so sending and receiving cost nothing more.
``AckTimer`` in ``messaging/protocol/balancing.py`` decides what is late.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

from zmesh.base.process.timers import TICK_S
from zmesh.messaging.links.link import Link
from zmesh.messaging.links.link_table import LinkTable
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.balancing import MIN_LATE_S, AckTimer
from zmesh.messaging.runtime import NodeRuntime

LONGEST_STEP_S: Final = 2 * TICK_S  # if this node was stalled, acknowledgements may wait unread in its sockets
MIN_WAIT_DIVISOR: Final = 30  # of ``least_wait_s``: machines that are known to stall get a second
WATCHER_S: Final = 1e-4  # between two rounds of the watchers, for each: thousands must not keep the loop busy
ACKNOWLEDGED_FACTOR: Final = 3  # for a request that the node has acknowledged: repeating it wastes the work done so far


class SlowPeerDetector:
    """The links whose peers are late, and the requests that would rather ask another node then."""

    def __init__(self, runtime: NodeRuntime, links: LinkTable) -> None:
        self.nodes: dict[str, None] = {}  # that are late now; others may read it
        self.watchers: dict[Callable[[], None], None] = {}  # called again and again while some node is late
        self._links = links
        self._min_s = max(MIN_LATE_S, runtime.least_wait_s / MIN_WAIT_DIVISOR)
        self._timers: dict[Outbox, AckTimer] = {}
        # inf while nothing is open
        self._checked_at = inf
        self._watched_at = runtime.clock()

    def is_late(self, outbox: Outbox, number: int) -> bool:
        """Whether the node that was sent the request with this number is late enough to ask another one."""
        timer = self._timers.get(outbox)
        factor = ACKNOWLEDGED_FACTOR if outbox.is_acknowledged(number) else 1
        return timer is not None and timer.waited_s >= factor * timer.late_after_s

    def check(self, now: float) -> float:
        """Returns when to call this again."""
        step_s = TICK_S if self._checked_at == inf else min(now - self._checked_at, LONGEST_STEP_S)
        self._checked_at = now
        before = self._timers
        self._timers = {}
        nodes: dict[str, None] = {}
        for link in self._links.awake():
            timer = self._timers[link] = before.get(link) or AckTimer(self._min_s)
            sending = link.sending
            timer.advance(now, step_s, sending.acked, sending.held[0].committed_at if sending.held else None)
            if timer.waited_s >= timer.late_after_s:
                nodes[link.node_id] = None
            elif self.watchers and timer.idle_s >= self._min_s:
                _ask_for_a_sign(link)
        has_changed = nodes != self.nodes
        self.nodes = nodes
        if nodes and (has_changed or now - self._watched_at >= WATCHER_S * len(self.watchers)):
            self._watched_at = now
            for watcher in list(self.watchers):
                watcher()
        if any(link.sending.held or _owes_answers(link) for link in self._links.awake()):
            return now
        self._checked_at = inf
        return inf


def _owes_answers(link: Link) -> bool:
    return bool(link.requests or link.waiting_senders or link.full_mailboxes)


def _ask_for_a_sign(link: Link) -> None:
    """Give a node that owes answers something to acknowledge: it may have stopped after it got the requests."""
    if link.closed is None and _owes_answers(link):
        link.request_outcome(0)  # no record has this number
