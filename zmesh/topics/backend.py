"""The interface between typed topics and a node, which may be in another process (docs/spec/17-clients.md).

``Topic`` and ``Subscription`` serialize values, and leave the rest to a ``TopicBackend``, which deals only in bytes.
The backend is either the node in this process, or a client's connection to a node. The structs below are what such a
client and its node exchange.

A subscription is a stream of ``EventBatch`` items, which the subscriber pulls one at a time. On the node, each
subscription is an agent. The subscriber is either a ``@zmesh.subscriber`` function, or a *loop*: code that iterates
over ``topic.subscribe()``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final, Protocol, Self

from msgspec import Struct

from zmesh.base.model import Overflow
from zmesh.base.wildcards import mqtt_hint
from zmesh.errors import UsageError
from zmesh.messaging.validation import EventId, check_seconds, check_subscriber_overflow, checked_group, checked_queue

# A warning about missed events gives this reason if ``EventBatch.was_forbidden`` is set.
FORBIDDEN_GAP: Final = "because the mesh policy did not allow this node to subscribe at the time"
# A longer ttl is shortened to a century, so that the store's times cannot overflow.
MAX_TTL_S: Final = 100 * 365 * 86_400
# An encoded event is (topic, payload, encoding, key, whether it was retained, its id if it is durable).
EncodedEvent = tuple[str, bytes, int, str, bool, str]


class PublishOptions(Struct, frozen=True, omit_defaults=True):
    """The options of ``Topic.publish``, except the key."""

    retain: bool = False
    durable: bool = False
    sealed: bool = False
    ttl_s: float | None = None
    clear: bool = False
    """Instead of publishing the events, clear the retained values of their keys."""
    classes: str = ""
    """The names of the classes in the topic's type (``class_names.py``)."""
    reader: int = 0
    """The agent id of the publishing subscriber, if it reads this topic or is in a queue group, and otherwise 0.

    The node needs it to keep the subscriber from waiting for itself.
    """
    wait: bool = True
    """Whether publishing waits for slow subscribers. It is true for a durable event, which is never dropped."""


PLAIN: Final = PublishOptions()
RETAIN: Final = PublishOptions(retain=True)
CLEAR: Final = PublishOptions(clear=True)


def publish_options(
    *, retain: bool, ttl_s: float | None, durable: bool, sealed: bool = False, classes: str = "", wait: bool = True
) -> PublishOptions:
    """Check the options of a publication. Raises ``UsageError``."""
    has_other_options = classes or durable or sealed or ttl_s is not None or not wait
    if not has_other_options:
        # The two usual cases share constants, so that they create no object.
        return RETAIN if retain else PLAIN
    if retain and (durable or sealed):
        raise UsageError("retain=True cannot be combined with durable=True or sealed=True")
    if ttl_s is not None:
        check_seconds(ttl_s=ttl_s)
        if not retain:
            raise UsageError("ttl_s limits how long a value is retained, so it has no effect without retain=True")
        ttl_s = float(min(ttl_s, MAX_TTL_S))
    # A header is not encrypted, so it would reveal the class of a sealed event.
    classes = "" if sealed else classes
    return PublishOptions(bool(retain), bool(durable), bool(sealed), ttl_s, classes=classes, wait=wait or bool(durable))


class PackedEvent(Struct, array_like=True, gc=False):
    """A serialized value and its key."""

    payload: bytes
    key: str


class BurstEvent(Struct, array_like=True, omit_defaults=True, eq=False, gc=False):
    """An event in a batch of a client's burst, which has the events of all its topics.

    Events are compared by identity, because the same value may be sent twice.
    """

    topic: str
    payload: bytes
    key: str = ""
    options: PublishOptions = PLAIN


class PublishBatch(Struct, omit_defaults=True):
    """The payload of a client's request to publish."""

    topic: str
    events: list[PackedEvent]
    options: PublishOptions
    event_id: EventId | None = None
    """The client's id for a single durable event, which stays the same if the request is sent again."""


class SubscribeOptions(Struct, frozen=True, omit_defaults=True):
    """A topic or pattern, and the options of ``Topic.subscribe``."""

    topic: str
    queue: str | None = None
    newest: bool = False
    last_values: bool = False
    durable: bool = False
    program: str = ""
    """The name under which ``zmesh topics`` shows a client's subscription."""
    command: str = ""
    """Identifies the program of a durable loop, by a hash of its script's path and arguments.

    If a later run of the same command subscribes with another pattern, its queue group can replace this one.
    """
    last: int = 0
    """How many retained messages to receive first. Only code in the node's own process sets this."""
    overflow: Overflow | None = None

    def checked(self) -> Self:
        """Raise ``UsageError`` if the options are invalid for a typed or a durable subscription."""
        # Refuse MQTT's wildcards, which would be taken for ordinary characters here.
        hint = mqtt_hint(checked_group(self.topic))
        if hint:
            raise UsageError(hint)
        for name in ("newest", "last_values", "durable"):
            if type(getattr(self, name)) is not bool:
                raise UsageError(f"{name}={getattr(self, name)!r:.60} must be True or False")
        if self.queue is not None:
            checked_queue(self.queue)
            if self.newest or self.last_values or self.last:
                raise UsageError("queue= cannot be combined with newest or last_values: a queue gets each new event")
        elif self.durable:
            raise UsageError("durable=True needs a name under which the events are kept: add queue='NAME'")
        check_subscriber_overflow(self.overflow, self.queue, newest=self.newest)
        return self

    @property
    def drops(self) -> bool:
        """Whether the subscriber has chosen to miss events when it is slow, so that a gap needs no warning."""
        return self.overflow in (Overflow.DROP_OLDEST, Overflow.DROP_NEWEST)

    @property
    def is_on_demand(self) -> bool:
        """Whether the node sends each event only when the subscriber asks for it.

        With ``newest``, an event that was sent ahead could become stale. In a queue group, it would wait here although
        another member may be idle.
        """
        return self.newest or self.queue is not None


class EventBatch(Struct, omit_defaults=True):
    """One item of a subscription's stream.

    The node learns only that the subscriber has *taken* a batch, and then prepares the next. Sometimes it must also
    know that the subscriber has *finished* an event. It then sends an empty batch after the event, because the
    subscriber takes that batch only when it is ready for more.

    A client that is attached to a node in another process saves these round trips. It reports a batch as taken only
    when it asks for the next one, by which time the batch is also finished.
    """

    events: list[EncodedEvent] = []
    is_first: bool = False
    """Marks the batch that confirms the subscription. It comes again if the client resubscribes on another node."""
    missed: int = 0
    """How many events were dropped just before this batch."""
    is_on_own_node: bool = False
    """In the first batch: whether the node runs in the client's own process. It is never true over a socket."""
    agent_id: int = 0
    """In the first batch: the id of the subscription's agent."""
    sources: list[tuple[int, str, int, str]] = []
    """Where the events came from, in their order.

    Each entry describes a run of consecutive events, as (count, publisher, time of publication, class names).
    """
    was_forbidden: bool = False
    """Whether the access policy caused the ``missed`` events."""
    attempt: int = 1
    """Which delivery of the batch's durable event this is. A durable event is always alone in its batch."""


class EventRejection(Struct):
    """Tells the node that a subscriber does not accept its current durable event, which then becomes a dead letter."""

    agent_id: int
    durable_id: str
    reason: str
    is_decoded: bool = False
    """Whether the subscriber has raised ``InvalidArguments`` for the event. Otherwise it could not decode it."""


# This many empty batches follow each durable event:
# 1. By taking the first, the subscriber acknowledges the event.
# 2. The second tells the subscriber that the node has received the acknowledgement.
# 3. By taking the third, the subscriber asks for another event. A subscriber that is closing does not take it.
ACKNOWLEDGEMENT_BATCHES: Final = 3


class BatchStream(Protocol):
    """An open subscription. It never reads ahead, because taking a batch can acknowledge an event."""

    clock: Callable[[], float]
    """Returns the monotonic time in seconds, which is virtual in a simulation."""

    async def receive(self, timeout_s: float | None) -> EventBatch | None:
        """Return the next batch, or None once the stream has ended.

        The stream stays open after a ``TimeoutError``, a cancellation or Ctrl-C.
        """

    def keep_empty_batches(self) -> None:
        """Make ``receive`` return the empty batches too. Only a stream that normally skips them overrides this.

        A closing subscriber needs them, to acknowledge its last event without asking for another.
        """
        return

    async def aclose(self) -> None: ...


class TopicBackend(Protocol):
    """Publishes packed values and opens subscriptions."""

    progress_interval_s: float
    """A subscription that needs longer than this for a batch calls ``report_progress``, at this interval."""

    def publish(self, topic: str, payload: bytes, key: str, options: PublishOptions) -> Awaitable[object]: ...

    async def flush(self, topic: str) -> None:
        """Wait until the node has all events that were published to the topic."""

    async def reject(self, rejection: EventRejection) -> None: ...

    async def report_progress(self, agent_id: int, events_left: int) -> EventBatch | None:
        """Tell the node that a reader is still working through its batch. May return urgent events to handle first."""

    def subscribe(self, options: SubscribeOptions) -> BatchStream: ...
