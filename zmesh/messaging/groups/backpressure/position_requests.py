"""Asks subscribers for prompt acknowledgements while a publisher is waiting for them."""

from __future__ import annotations

from math import inf

from zmesh.messaging.links.link_table import LinkTable
from zmesh.messaging.protocol.frames import TopicControl, TopicControlKind
from zmesh.messaging.protocol.session import SHARED_ACK_S
from zmesh.messaging.protocol.subscriber_state import Interest
from zmesh.messaging.protocol.topic_subscriber import PROMPT_POSITIONS_S
from zmesh.messaging.protocol.topics import TopicPublisher
from zmesh.messaging.runtime import NodeRuntime


class PositionRequests:
    """Keeps delayed acknowledgements from slowing down a publisher that waits for a receipt or for credit.

    A subscriber acknowledges messages by reporting its *position*, the number of the next message that it expects.
    During a stream of small frames, it does so only once per ``SHARED_ACK_S``, so that many frames share one
    acknowledgement.

    A waiting publisher sends the control message TAIL. The subscriber then reports without delay for
    ``PROMPT_POSITIONS_S``, in all topics of that publisher. So even a publisher that awaits each receipt has to ask
    only a few times per second.
    """

    def __init__(self, runtime: NodeRuntime, links: LinkTable) -> None:
        self._runtime = runtime
        self._links = links
        self._published_at = -inf
        self._is_streaming = False
        # These subscribers have been asked, and are not asked again before ``_ask_again_at``.
        self._asked: dict[str, None] = {}
        self._ask_again_at = -inf

    def frames_published(self, now: float, count: int = 1) -> None:
        """Record whether frames follow each other so closely that subscribers may delay their acknowledgements."""
        # The factor allows for frames that arrive closer together than they were sent.
        self._is_streaming = count > 1 or now - self._published_at < 2 * SHARED_ACK_S
        self._published_at = now

    def request(self, topic: bytes, publisher_state: TopicPublisher) -> None:
        """Ask the subscribers of a topic for their positions, unless they report those promptly anyway."""
        if not self._is_streaming:
            return
        now = self._runtime.clock()
        if now >= self._ask_again_at:
            self._asked.clear()
            # Ask again halfway, before the effect of this request runs out.
            self._ask_again_at = now + PROMPT_POSITIONS_S / 2
        for node_id, subscriber in publisher_state.subscribers.items():
            if node_id in self._asked:
                continue
            # Skip a node that is only invited and has not subscribed yet, or lags so far that nobody waits for it.
            is_active = not (subscriber.interest is Interest.INVITED or subscriber.delivery.is_lagging)
            if is_active and subscriber.position < publisher_state.next_record:
                self._asked[node_id] = None
                # Send the subscriber's known position. A higher number would make it request frames that are still in
                # transit.
                tail = TopicControl(TopicControlKind.TAIL, topic, self._runtime.incarnation, subscriber.position)
                self._links.link_to_node(node_id).add_topic_control(tail)
