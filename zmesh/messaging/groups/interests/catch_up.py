"""Asks a publisher for the messages that it has published since a subscription of this node began.

A publisher may learn of a subscription only after ``join_group`` has returned. To *catch up* on the messages in
between, the subscribing node starts an *exchange* of requests and replies. It reads the publisher's clock, and then
says when each subscription began. The publisher (``invitations.py``) replies with the message number at which each
group starts for this node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from math import inf
from typing import Final

from msgspec import Struct

from zmesh.base.backoff import Backoff
from zmesh.base.bounded import BoundedTable
from zmesh.base.pending_replies import PendingReplies
from zmesh.base.wildcards import matches
from zmesh.messaging.groups.local_members import CONFLATED, GROUP, PATTERN, group_of, topic_of
from zmesh.messaging.groups.observers import Observers
from zmesh.messaging.groups.peer_subscription import PeerSubscription
from zmesh.messaging.groups.subscriber import Subscriptions
from zmesh.messaging.groups.unicast import UnicastChannel
from zmesh.messaging.protocol.topic_codec import (
    MAX_CATCH_UP_ENTRIES,
    CatchUpReply,
    CatchUpRequest,
    SubscriptionsDropped,
)
from zmesh.messaging.runtime import NodeRuntime

# An unanswered request is repeated with this backoff, because the session may have been lost.
ASK_AGAIN: Final = Backoff(2.0, 30.0)
# If reading the publisher's clock takes longer than this, the clock is read once more. The first reading often includes
# the time to connect, and that error would make the subscription start too early.
SLOW_READING_S: Final = 0.002
# A node remembers when it disconnected from this many publishers, which is one per member of the largest mesh.
MAX_DISCONNECTED: Final = 16_384
# It remembers its positions in this many of their topics, in all.
MAX_POSITIONS: Final = 100_000


class _Interruption(Struct):
    """Where this node's subscriptions to a publisher stood when it gave up that publisher."""

    at: float
    # The next expected message number in each topic.
    positions: dict[bytes, int]
    # If no position is missing, the publisher can be asked for everything since the subscriptions began. Otherwise they
    # start again no earlier than ``at``, so that no message is delivered twice.
    has_all_positions: bool


class CatchUp:
    """Starts late subscriptions at the time when ``join_group`` returned.

    A subscription is *late* at a publisher that had not confirmed it by then. The two nodes' clocks need not agree:
    this node first reads the publisher's clock, and states the time by that clock. The reading is a little old when it
    arrives, so a subscription may start early by one network delay, but never late.
    """

    def __init__(
        self, runtime: NodeRuntime, unicast: UnicastChannel, subscriptions: Subscriptions, observers: Observers
    ) -> None:
        # This maps each topic that agents have joined to the time at which the first of those calls returned.
        self.joined_at: dict[bytes, float] = {}
        self._runtime = runtime
        self._unicast = unicast
        self._subscriptions = subscriptions
        self._observers = observers
        self._replies: PendingReplies[CatchUpReply, None] = PendingReplies(runtime.loop)
        # These peers need an exchange, or a further one after the current one.
        self._due: dict[PeerSubscription, None] = {}
        # The keys are (node id, incarnation) of publishers that may return.
        self._interruptions: BoundedTable[tuple[str, int], _Interruption] = BoundedTable(MAX_DISCONNECTED)
        unicast.register(CatchUpReply, self._receive_reply)
        unicast.register(SubscriptionsDropped, self._subscribe_again)

    def start(self, peer: PeerSubscription, *, is_new: bool = False) -> None:
        """Catch up on all late subscriptions at a peer. Until then, the peer's confirmations are postponed.

        ``is_new`` means that this node has just connected to the peer. Only in that case must this node's observers,
        such as ``zmesh listen``, catch up as well.
        """
        self._due[peer] = None
        if peer.catching_up is None:
            peer.catching_up = self._runtime.tasks.spawn(self._run(peer, is_new), "catching up with a publisher")

    def _subscribe_again(self, node_id: str, _notice: SubscriptionsDropped, _body: bytes | None) -> None:
        """Repeat the subscriptions that a publisher has dropped, and fetch what it has published meanwhile.

        The feed of a group sees such a gap in its numbers. Patterns and conflating subscriptions have no numbers, so
        they become late again. Messages that they already have are dropped as duplicates.
        """
        peer = self._subscriptions.peers.get(node_id)
        if peer is None:
            return
        peer.postponed.clear()
        for topic, feed in peer.feeds.items():
            # An evicted feed can no longer recognize duplicates.
            if topic[0] == CONFLATED or (topic[0] == PATTERN and not peer.idle_scan.has_evicted):
                feed.is_confirmed = False
        self._subscriptions.renew(node_id)
        self.start(peer)

    def disconnected(self, peer: PeerSubscription, *, may_return: bool) -> None:
        self._due.pop(peer, None)
        if not may_return:
            return
        interruption = _Interruption(self._runtime.clock(), {}, has_all_positions=not peer.idle_scan.has_evicted)
        earlier = self._interruptions.get((peer.node_id, peer.incarnation))
        if earlier is not None and peer.catching_up is not None:
            # The subscriptions have not resumed since the earlier interruption.
            interruption.positions = earlier.positions
            interruption.has_all_positions = interruption.has_all_positions and earlier.has_all_positions
        for topic, feed in peer.feeds.items():
            if topic[0] == GROUP and feed.subscriber.expected is not None:
                interruption.positions[topic] = feed.subscriber.expected
        self._interruptions.put((peer.node_id, peer.incarnation), interruption, as_newest=True)
        self._forget_oldest_positions()

    def _forget_oldest_positions(self) -> None:
        excess = sum(len(interruption.positions) for interruption in self._interruptions.values()) - MAX_POSITIONS
        for interruption in self._interruptions.values():
            if excess <= 0:
                return
            excess -= len(interruption.positions)
            interruption.positions = {}
            interruption.has_all_positions = False

    def _interruption_of(self, peer: PeerSubscription) -> _Interruption:
        return self._interruptions.get((peer.node_id, peer.incarnation)) or _Interruption(-inf, {}, False)

    async def _run(self, peer: PeerSubscription, is_new: bool) -> None:
        while peer in self._due:
            del self._due[peer]
            await self._exchange(peer, has_observers=is_new and self._observers.members.is_in_groups)
        # Finishing confirms the subscriptions, which may deliver messages. A handler starts by making its own task the
        # current one, which asyncio forbids while this task runs. So finish in a plain callback.
        self._runtime.loop.call_soon(self._finish, peer)

    def _finish(self, peer: PeerSubscription) -> None:
        if self._subscriptions.peers.get(peer.node_id) is peer:
            peer.catching_up = None
            if peer in self._due:
                self.start(peer)
            else:
                self._subscriptions.caught_up(peer)

    async def _exchange(self, peer: PeerSubscription, *, has_observers: bool) -> None:
        """Tell a publisher when each late subscription began, and wait for its replies."""
        # Each entry is (topic, start of the subscription in microseconds on the publisher's clock).
        entries: list[tuple[bytes, int]] = []
        if has_observers or self._late_subscriptions(peer):
            ahead_s = await self._read_clock(peer)
            interruption = self._interruption_of(peer)
            # List the subscriptions again, because they may have changed while the clock was read. The oldest goes
            # first, because the first start that arrives for a group counts.
            for topic, joined_at in self._late_subscriptions(peer):
                is_exact = interruption.has_all_positions and topic[0] != CONFLATED
                start_s = joined_at if is_exact else max(joined_at, interruption.at)
                entries.append((topic, int((start_s + ahead_s) * 1e6)))
            if has_observers:
                self._observers.catch_up(peer.node_id, interruption.at, ahead_s)

        # A request holds a limited number of entries. The last request ends the catch-up, so it is sent even if empty.
        parts = [entries[at : at + MAX_CATCH_UP_ENTRIES] for at in range(0, len(entries), MAX_CATCH_UP_ENTRIES)]
        last = parts.pop() if parts else []
        await asyncio.gather(*(self._ask(peer, part) for part in parts), self._ask(peer, last, is_last=True))

    def _late_subscriptions(self, peer: PeerSubscription) -> list[tuple[bytes, float]]:
        """Return (topic, time of joining) for each subscription that the peer has not confirmed."""
        feeds = peer.feeds
        return [(topic, at) for topic, at in self.joined_at.items() if topic in feeds and not feeds[topic].is_confirmed]

    async def _read_clock(self, peer: PeerSubscription) -> float:
        """Return a lower bound on how far the publisher's clock is ahead of this node's."""
        asked_at = self._runtime.clock()
        reply = await self._ask(peer, [])
        if self._runtime.clock() - asked_at > SLOW_READING_S:
            reply = await self._ask(peer, [])
        return reply.clock_us / 1e6 - self._runtime.clock()

    async def _ask(
        self, peer: PeerSubscription, entries: Sequence[tuple[bytes, int]], *, is_last: bool = False
    ) -> CatchUpReply:
        """Send a request, and return its reply. Every reply has the publisher's time, even without ``entries``."""
        with self._replies.expect(peer.node_id) as pending:
            request = CatchUpRequest(pending.request_id, list(entries), is_last)
            self._unicast.send_control(peer.node_id, request)
            wait_s = ASK_AGAIN.first_s
            while True:
                await asyncio.wait([pending.future], timeout=wait_s)
                if pending.future.done():
                    return pending.future.result()
                # The reply to any copy counts, so the exchange finishes however slow the two nodes are.
                self._unicast.repeat_control(peer.node_id, request, key=(CatchUpRequest, pending.request_id))
                wait_s = ASK_AGAIN.longer(wait_s)

    def _receive_reply(self, node_id: str, reply: CatchUpReply, _body: bytes | None) -> None:
        peer = self._subscriptions.peers.get(node_id)
        if peer is None or peer.incarnation != reply.incarnation:
            return
        interruption = self._interruption_of(peer)
        # These subscriptions already existed when this node last disconnected from the publisher. They resume after the
        # last message that they received.
        interrupted = [group_of(topic) or "" for topic, at in self.joined_at.items() if at <= interruption.at]
        for start in reply.starts:
            first = start.first
            is_resumed = any(matches(pattern, start.group) for pattern in interrupted)
            if is_resumed:
                first = interruption.positions.get(topic_of(start.group), first)
            self._subscriptions.start_at(peer, start, first, is_resumed=is_resumed)
        self._replies.resolve(node_id, reply.request_id, reply)
