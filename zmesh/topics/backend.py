"""The interface between typed topics and a node, which may be in another process (docs/spec/17-clients.md)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final, Protocol, Self

from msgspec import Struct

from zmesh.base.wildcards import mqtt_hint
from zmesh.errors import UsageError
from zmesh.messaging.validation import EventId, check_seconds, checked_group, checked_queue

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
    """The header that lists the classes of the topic's type. A node of version 0.6 ignores it."""
    reader: int = 0
    """The agent of the loop or subscriber that publishes to its own topic. A node before version 0.9 ignores it."""


PLAIN: Final = PublishOptions()
RETAIN: Final = PublishOptions(retain=True)
CLEAR: Final = PublishOptions(clear=True)


def publish_options(
    *, retain: bool, ttl_s: float | None, durable: bool, sealed: bool = False, classes: str = ""
) -> PublishOptions:
    """Check the options of a publication. Raises ``UsageError``."""
    if not (classes or durable or sealed or ttl_s is not None):
        return RETAIN if retain else PLAIN
    if retain and (durable or sealed):
        raise UsageError("retain=True cannot be combined with durable=True or sealed=True")
    if ttl_s is not None:
        check_seconds(ttl_s=ttl_s)
        if not retain:
            raise UsageError("ttl_s limits how long a value is retained, so it has no effect without retain=True")
        ttl_s = float(min(ttl_s, MAX_TTL_S))
    # A header is not encrypted, so it would reveal the class of a sealed event.
    return PublishOptions(bool(retain), bool(durable), bool(sealed), ttl_s, classes="" if sealed else classes)


class PackedEvent(Struct, array_like=True, eq=False, gc=False):
    """A serialized value and its key. Two events with the same value are different events."""

    payload: bytes
    key: str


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
    """For a durable loop, a hash of its script's path and arguments. Only that command's next version replaces it."""
    last: int = 0
    """How many retained messages to receive first. Only frontends offer this, so it is never sent over a socket."""

    def checked(self) -> Self:
        """Raise ``UsageError`` if the options are invalid for a typed or a durable subscription."""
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
        return self

    @property
    def is_on_demand(self) -> bool:
        """Whether the node sends each event only when the subscriber asks for it.

        With ``newest``, an event that was sent ahead could become stale. In a queue group, it would wait here although
        another member may be idle.
        """
        return self.newest or self.queue is not None


class EventBatch(Struct, omit_defaults=True):
    """One item of a subscription's stream.

    The node prepares the next batch as soon as the subscriber has taken the previous one. Where the node must know that
    the subscriber has *finished* an event, it sends an empty batch next, which the subscriber takes only afterwards.
    An attached client saves these round trips by confirming a batch only when it asks for the next one.
    """

    events: list[EncodedEvent] = []
    is_first: bool = False
    """The node has subscribed. A second such batch means that the client has subscribed again, on another node."""
    missed: int = 0
    """How many events were dropped just before this batch."""
    is_on_own_node: bool = False
    """The first batch has this if it comes from the client's own node, so the field is never sent over a socket."""
    agent_id: int = 0
    """The first batch names the subscription's agent, unless the node runs version 0.6."""
    sources: list[tuple[int, str, int, str]] = []
    """Runs of consecutive events: their count, publisher, time and classes. A node of version 0.6 sends none."""
    was_forbidden: bool = False
    """The policy is why events were missed. A node of version 0.6 does not say so."""


class EventRejection(Struct):
    """Makes a dead letter of the durable event that a subscription has just received, and cannot decode."""

    agent_id: int
    durable_id: str
    reason: str


# This many empty batches follow a durable event. By taking the first, the subscriber acknowledges the event. The second
# tells the subscriber that the node has the acknowledgement. A subscriber that is closing leaves the third untaken,
# which keeps the node from giving it another event.
ACKNOWLEDGEMENT_BATCHES: Final = 3


class BatchStream(Protocol):
    """An open subscription. It never reads ahead, because taking a batch can acknowledge an event."""

    clock: Callable[[], float]
    """Returns the monotonic time in seconds, which is virtual in a simulation."""

    async def receive(self, timeout_s: float | None) -> EventBatch | None:
        """Return None once the stream has ended. ``TimeoutError``, cancellation and Ctrl-C leave it open."""

    def keep_empty_batches(self) -> None:
        """Skip no empty batch from now on, so that the subscriber can acknowledge an event without getting another."""
        return

    async def aclose(self) -> None: ...


class TopicBackend(Protocol):
    """Publishes packed values and opens subscriptions."""

    def publish(self, topic: str, payload: bytes, key: str, options: PublishOptions) -> Awaitable[object]: ...

    async def flush(self, topic: str) -> None:
        """Wait until the node has all events that were published to the topic."""

    async def reject(self, rejection: EventRejection) -> None: ...

    async def report_progress(self, agent_id: int) -> None:
        """Tell the node that a subscription's reader is still working through its batch."""

    def subscribe(self, options: SubscribeOptions) -> BatchStream: ...
