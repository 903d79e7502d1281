"""Moves a subscription from one process to its successor, so that no event is lost, repeated or reordered.

When a worker is reloaded, its old process is the *predecessor*, and its new process the *successor*. Both are
subscribed for a moment, but only one of them handles events. Their supervisor tells them to perform each
``HandoverStep``, and carries the predecessor's unhandled events to the successor (docs/design/24-workers.md).

An event that is published during the overlap can reach both processes. So the predecessor also passes on the
*fingerprints* of its events, and the successor skips its own copies of them. For example:

1. PAUSE: the predecessor stops handling events. Event A arrives, and waits in its mailbox.
2. SUBSCRIBE: the successor subscribes, with a paused mailbox. Event B arrives in both mailboxes.
3. RELEASE: the predecessor unsubscribes, and returns A and B with their fingerprints. C reaches only the successor.
4. RESUME: the successor handles the returned A and B, skips its own B, and handles C.

``_SubscriberKind`` describes how other kinds of subscribers depart from this.
"""

from __future__ import annotations

import asyncio
import enum
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final
from zlib import crc32

from msgspec import Struct

from zmesh.base.model import Encoding, MessagePriority, MessageType
from zmesh.base.wildcards import matches
from zmesh.errors import NetworkError
from zmesh.messaging.agent import Agent
from zmesh.messaging.outbox import DurableMessage, Origin, ReceivedMessage
from zmesh.messaging.tracing import CLASSES_HEADER
from zmesh.node_interface import NodeParts
from zmesh.topics.backend import SubscribeOptions
from zmesh.topics.local import join_when_allowed

logger = logging.getLogger("zmesh.topics")

# Publishers send only a few durable events ahead, so more may be waiting even if the mailbox is empty. A subscriber
# counts as finished once it has been idle for this long.
IDLE_S: Final = 0.25
# A backlog of durable events delays a reload by at most this long.
MAX_DURABLE_S: Final = 20.0
POLL_S: Final = 0.02
# A ``TemporarySubscriber`` unsubscribes when its events need this much memory, as its successor may never start.
MAX_KEPT_BYTES: Final = 64 * 1024 * 1024
EVENT_OVERHEAD_BYTES: Final = 512
# The copies of a durable event are stored one after the other, so their timestamps can differ by up to this much.
COPY_SKEW_MS: Final = 50
# A subscriber that follows state continues after this long, because its successor may have failed or stay unhealthy.
MAX_PAUSE_S: Final = 10.0

# A fingerprint holds what all subscribers' copies of an event have in common, and the timestamp of one copy.
Fingerprint = tuple[str, int]


class HandoverStep(enum.Enum):
    """The steps of a handover, in their order."""

    PAUSE = "pause"
    """The predecessor begins no more events, and asks publishers to prefer other members of its queue group."""
    SUBSCRIBE = "subscribe"
    """The successor subscribes, but handles nothing yet."""
    RELEASE = "release"
    """The predecessor unsubscribes, finishes its running and its durable events, and returns the others."""
    RESUME = "resume"
    """The successor handles the returned events, and then its own. If it has died, the predecessor does."""


class _SubscriberKind(enum.Enum):
    """Decides what a predecessor does at ``PAUSE`` and at ``RELEASE``."""

    ORDINARY = enum.auto()
    """It pauses its mailbox. At RELEASE, it unsubscribes, and returns the waiting events with their fingerprints."""
    QUEUE_MEMBER = enum.auto()
    """It asks publishers to prefer other members. At RELEASE, it returns the waiting events.

    It needs no fingerprints, because each event goes to only one member.
    """
    STATE_FOLLOWER = enum.auto()
    """It has ``last_values`` or ``newest``, so its successor needs the current values, and subscribes as it starts.

    The predecessor therefore returns its events at PAUSE already, and only unsubscribes at RELEASE.
    """


class _ReturnedOrigin(Origin):
    """Marks a message as one that the predecessor has returned."""


class WaitingEvent(Struct, array_like=True):
    """An event that its subscriber has not begun."""

    topic: str
    key: str
    payload: bytes
    encoding: Encoding
    message_id: str
    is_durable: bool
    node_id: str
    from_agent: int
    timestamp: int
    trace: dict[str, str]

    @classmethod
    def of(cls, message: ReceivedMessage) -> WaitingEvent:
        headers = message.trace_headers
        # The names of the payload's classes travel among the trace headers.
        if message.classes:
            headers[CLASSES_HEADER] = message.classes
        return cls(
            topic=message.group or "",
            key=message.key,
            payload=bytes(message.payload),
            encoding=message.encoding,
            message_id=message.message_id,
            is_durable=message.is_durable,
            node_id=message.sender_node or "",
            from_agent=message.from_agent,
            timestamp=message.timestamp,
            trace=headers,
        )

    def message(self) -> ReceivedMessage:
        origin = _ReturnedOrigin(self.node_id, "", self.topic)
        build: Callable[..., ReceivedMessage] = ReceivedMessage
        if self.is_durable:
            # An event has no other id than its durable id.
            build = partial(DurableMessage, _durable_id=self.message_id)
            # A message counts as durable if its origin has this callback.
            origin.on_progress = lambda _number: None
        return build(
            from_agent=self.from_agent,
            to_agent=None,
            payload=self.payload,
            message_type=MessageType.BROADCAST,
            timestamp=self.timestamp,
            ttl=0,
            priority=MessagePriority.NORMAL,
            message_id=self.message_id,
            encoding=self.encoding,
            _origin=origin,
            _key=self.key,
            _trace=self.trace or None,
        )


class Remainder(Struct):
    """What a subscriber leaves to its successor."""

    events: list[WaitingEvent] = []
    # These are the fingerprints of events that the successor may receive too. It skips its own copies.
    repeats: list[Fingerprint] = []


def follows_state(subscription: SubscribeOptions) -> bool:
    """Whether a subscriber needs the current values as soon as it starts, so that its handover cannot wait."""
    return subscription.last_values or subscription.newest


def _kind_of(subscription: SubscribeOptions) -> _SubscriberKind:
    if follows_state(subscription):
        return _SubscriberKind.STATE_FOLLOWER
    return _SubscriberKind.ORDINARY if subscription.queue is None else _SubscriberKind.QUEUE_MEMBER


def _fingerprint(message: ReceivedMessage) -> Fingerprint:
    if message.is_durable:  # Each copy has its own id.
        return f"{message.sender_node} {message.group} {crc32(message.payload)}", message.timestamp
    return message.message_id, message.timestamp


class Handover:
    """One subscriber's part in handovers, as the predecessor or as the successor.

    The supervisor's steps arrive at ``perform``. The subscriber itself calls ``take_repeat``, ``set_aside`` and
    ``record_handled`` for its events. ``subscription.queue`` names its queue group, and is None if it has none.
    """

    def __init__(self, subscription: SubscribeOptions) -> None:
        self.subscription = subscription
        self.has_predecessor = False
        # If this subscriber's durable queue group replaces another, that group had this pattern.
        self.former_pattern: str | None = None
        self._is_subscribed = False
        # The fingerprints of the events to skip, as a map from their content to their timestamps.
        self._repeats: dict[str, list[int]] = {}
        # The next two fields are None in normal operation. ``PAUSE`` begins at most one of these collections.
        # An ordinary subscriber collects the fingerprints of the durable events that it still handles.
        self.handled_since_pause: list[Fingerprint] | None = None
        # A subscriber that follows state collects its events, instead of handling them.
        self.set_aside_events: dict[object, WaitingEvent] | None = None
        self._pause_timer: asyncio.TimerHandle | None = None

    async def start(self, node: NodeParts, agent: Agent, function: str = "") -> None:
        """Subscribe the agent, unless it has to wait for its predecessor.

        Call this before any step. ``function`` is the qualified name of the subscriber's decorated function.
        """
        self._node = node
        self._agent = agent
        self._function = function
        self._mailbox = node.plane.mailboxes[agent.agent_id]
        if self.has_predecessor:
            self._mailbox.pause()
        if not self.has_predecessor or follows_state(self.subscription):
            await self._subscribe()

    # -- what the subscriber calls for its events ----------------------------------------------------------------------

    def take_repeat(self, message: ReceivedMessage) -> bool:
        """Whether the predecessor has handled or returned another copy of this event. If so, forget that copy."""
        if not self._repeats:
            return False
        content, timestamp = _fingerprint(message)
        timestamps = self._repeats.get(content)
        if not timestamps or isinstance(message._origin, _ReturnedOrigin):
            return False
        nearest = min(timestamps, key=lambda other: abs(other - timestamp))
        if abs(nearest - timestamp) > COPY_SKEW_MS:
            return False
        timestamps.remove(nearest)
        return True

    def record_handled(self, message: ReceivedMessage) -> None:
        """Remember a durable event that was handled during a handover, so that the successor skips its own copy."""
        if self.handled_since_pause is not None and message.is_durable:
            self.handled_since_pause.append(_fingerprint(message))

    def set_aside(self, message: ReceivedMessage) -> bool:
        """Keep an event for the successor. Returns False for a durable one, which is handled where it is stored."""
        if self.set_aside_events is None or message.is_durable:
            return False
        key: object
        if self.subscription.newest:
            # The event replaces the previous one with the same topic, publisher and key.
            key = message.group, message.sender_node, message.key
            self.set_aside_events.pop(key, None)
        else:
            # Every event is kept, under a serial number.
            key = len(self.set_aside_events)
        self.set_aside_events[key] = WaitingEvent.of(message)
        return True

    # -- the steps -----------------------------------------------------------------------------------------------------

    async def perform(self, step: HandoverStep, remainder: Remainder, timeout_s: float) -> Remainder:
        """Carry out one step.

        ``RELEASE`` waits up to ``timeout_s`` for running events, and returns the remainder that ``RESUME`` takes. For a
        subscriber that follows state, ``PAUSE`` does that instead. All other steps return an empty remainder.
        """
        if self._mailbox.closed:  # The user's code has closed the agent.
            return Remainder()
        match step:
            case HandoverStep.PAUSE:
                return await self._pause(timeout_s)
            case HandoverStep.SUBSCRIBE:
                await self._subscribe()
            case HandoverStep.RELEASE:
                return await self._release(timeout_s)
            case HandoverStep.RESUME:
                # A predecessor whose successor has died may have unsubscribed already.
                await self._subscribe()
                self._take_over(remainder)
        return Remainder()

    async def _subscribe(self) -> None:
        if not self._is_subscribed:
            self._is_subscribed = True
            await join_when_allowed(self._node, self._agent, self.subscription, self._function, self.former_pattern)

    async def _unsubscribe(self) -> None:
        self._is_subscribed = False
        with suppress(NetworkError):
            await self._agent.leave_group(self.subscription.topic)

    async def _pause(self, timeout_s: float) -> Remainder:
        match _kind_of(self.subscription):
            case _SubscriberKind.ORDINARY:
                self.handled_since_pause = []
                self._mailbox.pause()
            case _SubscriberKind.QUEUE_MEMBER:
                self._set_leaving(is_on=True)
            case _SubscriberKind.STATE_FOLLOWER:
                return await self._pause_state_follower(timeout_s)
        return Remainder()

    async def _pause_state_follower(self, timeout_s: float) -> Remainder:
        """Perform ``PAUSE`` for a subscriber that follows state: finish the running events, and return the others.

        The mailbox keeps running, and ``set_aside`` collects its events. If it were paused, publishers would hold some
        events back.
        """
        runtime = self._node.plane.runtime
        if self._pause_timer is not None:
            self._pause_timer.cancel()
        self.set_aside_events = self.set_aside_events or {}
        kept = self.set_aside_events
        deadline = runtime.clock() + timeout_s
        mailbox = self._mailbox
        while (mailbox.running or mailbox.backlog) and runtime.clock() < deadline:  # noqa: ASYNC110 - no event marks that
            await asyncio.sleep(POLL_S)
        if self.subscription.newest:  # A publisher sends its newest event only when the subscriber has become idle.
            await asyncio.sleep(IDLE_S)
        # Resume after a while, in case no successor takes over.
        self._pause_timer = runtime.loop.call_later(MAX_PAUSE_S, self.resume, [])
        return Remainder(list(kept.values()))

    def _set_leaving(self, *, is_on: bool) -> None:
        """Tell the publishers of a queue group whether to avoid this member."""
        if self.subscription.queue is not None:
            self._mailbox.is_handing_over = is_on
            self._node.agent_manager.health.set_leaving(self._agent.agent_id, is_on=is_on)
            self._node.agent_manager.announce(self._agent.agent_id)

    async def _release(self, timeout_s: float) -> Remainder:
        if self.subscription.queue is None:
            await self._unsubscribe()
        if follows_state(self.subscription):
            # The successor has all events that were set aside, so drop them. Any late ones are set aside too.
            self.set_aside_events = {}
            return Remainder()
        return await self._empty_mailbox(timeout_s)

    async def _empty_mailbox(self, timeout_s: float) -> Remainder:
        """Take the waiting events from the mailbox, and let the running and durable ones end."""
        waiting = [
            message for message in self._mailbox.take_waiting() if message.group and not self.take_repeat(message)
        ]
        events = list(map(WaitingEvent.of, waiting))
        # Durable events cannot be returned, because they are in this node's journal. Let the mailbox handle them.
        self.resume(events=[])
        try:
            await self._wait_until_idle(timeout_s)
        except asyncio.CancelledError:
            # The handover was abandoned, so this subscriber handles the events after all.
            self.resume(events)
            raise
        if self.handled_since_pause is None:
            # A member of a queue group collects no fingerprints, because its successor gets no copies of its events.
            return Remainder(events)
        return Remainder(events, [*self.handled_since_pause, *map(_fingerprint, waiting)])

    async def _wait_until_idle(self, timeout_s: float) -> None:
        """Wait until the subscriber has been idle for ``IDLE_S``, or until ``timeout_s`` has passed.

        Outside a queue group, no other member can take the durable events. So each one that is handled restarts the
        timeout, up to a total of ``MAX_DURABLE_S``.
        """
        clock = self._node.plane.runtime.clock
        began_at = clock()
        idle_at = began_at + IDLE_S
        timeout_at = began_at + timeout_s
        latest_timeout_at = began_at + max(timeout_s, MAX_DURABLE_S)
        while clock() < min(idle_at, timeout_at):
            delivered_before = self._mailbox.delivered
            handled_before = len(self.handled_since_pause or ())
            await asyncio.sleep(POLL_S)
            if self._has_work() or self._mailbox.delivered != delivered_before:
                idle_at = clock() + IDLE_S
            if len(self.handled_since_pause or ()) > handled_before:
                timeout_at = min(clock() + timeout_s, latest_timeout_at)

    def _has_work(self) -> bool:
        """Whether an event is being stored for this subscriber, is being handled, or waits in its mailbox."""
        inbox = self._node.agent_manager.durable.inbox
        is_arriving = inbox is not None and inbox.is_storing_for(self._agent.agent_id)
        return bool(is_arriving or self._mailbox.running or self._mailbox.backlog)

    def _take_over(self, remainder: Remainder) -> None:
        """Become the active subscriber, beginning with the returned events that match this subscription."""
        self.handled_since_pause = None
        self._set_leaving(is_on=False)
        self._repeats = {}
        for content, timestamp in remainder.repeats:
            self._repeats.setdefault(content, []).append(timestamp)
        self.resume([event for event in remainder.events if matches(self.subscription.topic, event.topic)])

    def resume(self, events: list[WaitingEvent]) -> None:
        """Handle these events, and then those that wait in the mailbox.

        If a subscriber that follows state is paused and still subscribed, the events that it has set aside take the
        place of ``events``.
        """
        if self.set_aside_events is not None and self._is_subscribed:
            # This subscriber has paused, but no successor has taken over. It handles the events that it has set aside.
            own_events = list(self.set_aside_events.values())
            self.set_aside_events = None
            self._resume_mailbox(own_events)
        else:
            self._resume_mailbox(events)

    def _resume_mailbox(self, events: list[WaitingEvent]) -> None:
        messages = [event.message() for event in events]
        if messages and follows_state(self.subscription):
            # If both processes have received an event, keep this subscriber's copy, because that is ordered after the
            # retained values.
            own = self._mailbox.take_waiting()
            received = set(map(_fingerprint, own))
            messages = [*(message for message in messages if _fingerprint(message) not in received), *own]
        self._mailbox.resume(messages)


class TemporarySubscriber(Handover):
    """Keeps a subscriber's events between the exit of its process and the start of the next one.

    It takes part in two handovers: as the successor of the old process, and then as the predecessor of the new one.
    """

    def __init__(self, subscription: SubscribeOptions) -> None:
        super().__init__(subscription)
        self.has_predecessor = True
        self._buffered: list[ReceivedMessage] = []
        self._buffered_bytes = 0

    async def _subscribe(self) -> None:
        # A durable subscription needs no stand-in, because its events wait in journals until the new process starts.
        if not self.subscription.durable:
            with suppress(NetworkError):  # The worker's own subscription then fails too, and reports why.
                await super()._subscribe()

    async def keep(self, message: Any) -> None:
        """The handler of the temporary subscriber's agent."""
        if message.group is None or self.take_repeat(message):
            return
        self._buffered.append(message)
        self._buffered_bytes += len(message.payload) + EVENT_OVERHEAD_BYTES
        if self._buffered_bytes > MAX_KEPT_BYTES and self._is_subscribed:
            logger.warning("no more events of %r are kept until a worker has started", self.subscription.topic)
            await self._unsubscribe()

    async def _release(self, timeout_s: float) -> Remainder:
        remainder = await super()._release(timeout_s)
        events = [*map(WaitingEvent.of, self._buffered), *remainder.events]
        repeats = [*remainder.repeats, *map(_fingerprint, self._buffered)] if self.subscription.queue is None else []
        self._buffered = []
        self._buffered_bytes = 0
        return Remainder(events, repeats)
