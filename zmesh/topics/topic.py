"""``Topic``, ``Subscription`` and ``Event``. Blocking clients run the same coroutines, without an event loop."""

from __future__ import annotations

import os
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Generator, Iterator
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from math import inf
from typing import Any, Final, Generic, Self, TypeVar
from zlib import crc32

from msgspec import Struct
from msgspec.structs import replace

from zmesh.base.model import Overflow
from zmesh.base.public import exported_from
from zmesh.base.wildcards import is_pattern, matches
from zmesh.errors import JournalError, NetworkError, RequestTimeout, UsageError, is_rejection
from zmesh.messaging.validation import check_seconds, check_wait, checked_group, checked_group_name, checked_key
from zmesh.serialization import graph
from zmesh.serialization.encoding import UNREADABLE, UNWRITABLE, Mismatch, Reader, name_of, reader_of
from zmesh.serialization.mismatch import warn_once
from zmesh.topics.backend import (
    ACKNOWLEDGEMENT_BATCHES,
    CLEAR,
    FORBIDDEN_GAP,
    PLAIN,
    RETAIN,
    BatchStream,
    EncodedEvent,
    EventBatch,
    EventRejection,
    PublishOptions,
    SubscribeOptions,
    TopicBackend,
    publish_options,
)
from zmesh.topics.class_names import OWN_CLASS, decode_event, header_of

T = TypeVar("T")
# The end of a ``with`` block waits this long for the node. Without an acknowledgement, the event is delivered again.
ACKNOWLEDGE_TIMEOUT_S: Final = 5.0


class _Reading(Struct, frozen=True):
    """The topic or pattern of a subscription, its agent, and its queue group."""

    topic: str
    agent_id: int
    queue: str | None


# This is the subscription from which a task or thread has last received events. Its child tasks inherit it.
_READING: Final[ContextVar[_Reading | None]] = ContextVar("zmesh_reading", default=None)


@exported_from("zmesh")
class Event(Struct, Generic[T], frozen=True):
    """A value that was published to a topic, as a subscriber receives it.

    Comparisons ignore ``publisher``, ``published_at_ms`` and ``attempt``, so a test can compare an event with the one
    it expects.
    """

    topic: str
    """The name that the value was published to. It has no wildcards."""
    value: T
    """The value, checked against the subscriber's type."""
    key: str = ""
    """The key that the value was published with, or an empty string."""
    retained: bool = False
    """Whether the value was published before the subscription began."""
    durable_id: str = ""
    """The id of a durable event, which is the same in each redelivery. It is empty for other events."""
    after_gap: bool = False
    """Whether events before this one may be missing, because of slow reading, a network outage or a restart."""
    publisher: str = ""
    """The name of the node that has published the event. For an attached client, that is the client's node."""
    published_at_ms: int = 0
    """When the event was published, in ms since the epoch by the publisher's clock."""
    attempt: int = 1
    """Which delivery of a durable event this is, from 1 to ``durable_attempts``. It is 1 for other events."""

    def _compared(self) -> tuple[object, ...]:
        return self.topic, self.value, self.key, self.retained, self.durable_id, self.after_gap

    def __eq__(self, other: object) -> bool:
        return self._compared() == other._compared() if isinstance(other, Event) else NotImplemented

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(self._compared())


@exported_from("zmesh")
class Topic(Generic[T]):
    """A named stream of typed events, which ``AgentNetwork.topic`` and ``AsyncClient.topic`` return.

        await mesh.topic("sensors.hall", Reading).publish(Reading(21.5))

        async with mesh.topic("sensors.*", Reading).subscribe() as events:
            async for event in events:
                print(event.topic, event.value.celsius)

    Topics need no declaration, and this object holds no resources. In the byte-level API, a topic is called a group.
    """

    def __init__(self, backend: TopicBackend, name: str, kind: object, *, wait: bool = True) -> None:
        self.name = checked_group(name)
        """The topic's name, or a pattern with wildcards."""
        check_wait(wait)
        self._wait = wait
        self._backend = backend
        self._is_pattern = is_pattern(name)
        # The header lists the classes of the topic's type (``class_names.py``). It is computed at the first
        # publication, when the program has defined its classes.
        self._header: str | None = None
        # The options of an event that is published without any. None means that they must be built for the event.
        self._default_options: PublishOptions | None = None
        try:
            self._reader = reader_of(kind)
        except Mismatch as error:
            raise UsageError(f"topic {name!r}: the type {name_of(kind)} cannot be serialized: {error}") from None

    async def publish(
        self,
        value: T,
        *,
        key: str = "",
        retain: bool = False,
        ttl_s: float | None = None,
        durable: bool = False,
        sealed: bool = False,
    ) -> None:
        """Send a value to every subscriber of the topic, and to one member of each queue group.

        This waits while the client's node restarts, and if subscribers fall behind, unless the topic has
        ``wait=False``. The program may exit afterwards.

        Args:
            value: A value of the topic's type.
            key: What the value is about. Retained values and ``newest=True`` keep the last value of each key.
            retain: Keep the value in the mesh for subscribers with ``last_values=True``, until a newer one replaces it.
                The node then also retains the topic's later values.
            ttl_s: With ``retain``, how long to keep this value. By default, it never expires.
            durable: Store the event on disk before returning, and deliver it until it is handled. The limit is 1 MiB.
            sealed: Encrypt the event end to end for the nodes that subscribe now.

        Raises:
            UsageError: The value has the wrong type, or the topic's name has a wildcard.
            Refused: The mesh's policy does not allow publishing to the topic.
            UnknownAgent: The event is durable, and the topic has no subscriber.
            JournalError: The event is durable, and the machine has no ``zmesh-node`` or no disk space.
            MessageTooLarge: The serialized value exceeds ``max_message_bytes``.
        """
        if self._is_pattern:
            checked_group_name(self.name)  # This raises the error for a name with wildcards.
        # Only the default skips the check. Other false values, such as None, must be validated.
        if key != "":
            checked_key(key)
        options = self._default_options
        if options is None or durable or sealed or ttl_s is not None or (retain and options is not PLAIN):
            options = self._options(value, retain, durable, sealed, ttl_s)
        elif retain:
            options = RETAIN
        # A publisher waits for slow subscribers. If the caller also reads this topic, it could wait for itself forever,
        # so tell the node which subscription is its own. A queue group's member can do so by way of any topic.
        reading = _READING.get()
        if reading is not None and not durable and (reading.queue or matches(reading.topic, self.name)):
            options = replace(options, reader=reading.agent_id)
        await self._backend.publish(self.name, self._pack(value), key, options)

    async def clear_retained(self, *, key: str = "") -> None:
        """Remove the retained value of a key, whichever machine has published it. Subscribers get no event for this.

        Args:
            key: The key that the value was published with.

        Raises:
            UsageError: The topic's name has a wildcard.
            Refused: The mesh's policy does not allow publishing to the topic.
        """
        checked_group_name(self.name)
        if key != "":
            checked_key(key)
        await self._backend.publish(self.name, b"", key, CLEAR)

    def _options(self, value: T, retain: bool, durable: bool, sealed: bool, ttl_s: float | None) -> PublishOptions:
        """Build the options for publishing ``value``, including the header that names its classes."""
        # ``header_of`` caches its results. An import may add a class that changes the header, so the number of loaded
        # modules is passed as part of the cache key.
        cls: type = type(value)
        if self._reader.type.annotation is Any:
            # The topic has no type, so each event names its own class.
            header = "" if cls.__module__ == "builtins" else header_of(cls, len(sys.modules))
        elif self._header is not None:
            header = self._header
        else:
            header = self._header = header_of(self._reader.type, len(sys.modules))
            if "," not in header:
                self._default_options = publish_options(
                    retain=False, ttl_s=None, durable=False, classes=header, wait=self._wait
                )

        has_several_classes = "," in header
        if has_several_classes:
            # In a union such as ``Cat | Dog``, both classes may be encoded alike. The header then marks the class of
            # this event with ``OWN_CLASS``. No import affects that, so the number of modules is given as 0.
            header = header_of(self._reader.type, 0, cls) or header
            if sealed and OWN_CLASS in header:
                warn_once(f"a subscriber may take a sealed `{cls.__name__}` for another class: tag the classes")
        return publish_options(
            retain=retain, ttl_s=ttl_s, durable=durable, sealed=sealed, classes=header, wait=self._wait
        )

    def _pack(self, value: T) -> bytes:
        """Serialize a value. That checks no types, so the payload is also decoded, as a subscriber would decode it."""
        reader = self._reader
        try:
            # ``quickly`` is the fast path of a writer or reader, which gives no helpful errors.
            payload = reader.writer.quickly(value)
            if type(reader.quickly(payload)) is type(value):
                return payload
        except (*UNWRITABLE, *UNREADABLE):
            pass  # The slower serializer below either succeeds, or explains the mismatch.
        try:
            payload = reader.writer.write(value)
            _check_class(reader.type, value, reader.read(payload))
        except Mismatch as error:
            kind = name_of(reader.type.annotation)
            raise UsageError(f"cannot publish this value to {self.name!r}, whose type is {kind}: {error}") from None
        return payload

    async def flush(self) -> None:
        """Wait until the node has every event that this client has published to the topic.

        A client sends a burst of events in the background. Closing the client and a normal exit both wait for that, so
        a program needs this only before ``os._exit``, or before an action that must not overtake the events.

        Raises:
            NetworkError: Events of a burst could not be published, for example because the policy has changed.
        """
        await self._backend.flush(self.name)

    def subscribe(
        self,
        *,
        queue: str | None = None,
        newest: bool = False,
        last_values: bool = False,
        durable: bool = False,
        overflow: Overflow | None = None,
    ) -> Subscription[T]:
        """Receive the topic's events: ``async with topic.subscribe() as events``.

        Args:
            queue: The name of a queue group. Each event goes to only one of the subscribers with this name.
            newest: Skip to the newest event of each topic and key. Publishers never wait for this subscriber.
            last_values: Receive the retained values first.
            durable: Keep durable events for the ``queue`` while none of its subscribers is running.
            overflow: What happens when the subscriber falls behind. With ``Overflow.BLOCK``, publishers wait for as
                long as its node lives. With ``DROP_OLDEST`` or ``DROP_NEWEST``, they never wait, and it misses what
                does not fit. By default, they wait unless it stalls for 30 s, or holds back another subscriber.

        Returns:
            A subscription, which begins when it is entered, awaited or first read.

        Raises:
            UsageError: The options cannot be combined, or the name has MQTT's wildcards.
        """
        # A digest of the command line lets the mesh recognize this program's durable groups after a deploy.
        script = getattr(sys.modules.get("__main__"), "__file__", None) or os.getpid()
        command = f"{crc32(ascii((script, sys.argv[1:])).encode()):08x}" if durable else ""
        options = SubscribeOptions(self.name, queue, newest, last_values, durable, command=command, overflow=overflow)
        return Subscription(self._backend, options.checked(), self._reader)

    def __repr__(self) -> str:
        return f"<Topic {self.name!r} of {name_of(self._reader.type.annotation)}>"


def prepare_event[T](
    topic: Topic[T], value: T, key: str, *, retain: bool, durable: bool, sealed: bool
) -> tuple[bytes, Callable[[], Awaitable[object]]]:
    """Check and serialize an event. Return its payload, and the function that publishes it later."""
    checked_group_name(topic.name)
    if key != "":
        checked_key(key)
    options = topic._options(value, retain, durable, sealed, None)
    payload = topic._pack(value)
    return payload, partial(topic._backend.publish, topic.name, payload, key, options)


def _check_class(kind: graph.Type, value: object, decoded: object) -> None:
    """Refuse an instance of an unrelated class whose fields happen to fit. As in a call, a dict is accepted."""
    if isinstance(value, (type(decoded), dict, list, tuple)):
        return
    members = kind.core.leaves if isinstance(kind.core, graph.Alternatives) else [kind]
    if any(isinstance(member.core, graph.Record) and member.is_class_of(decoded) for member in members):
        raise Mismatch("", f"got `{type(value).__name__}`")


def _with_sources(batch: EventBatch) -> Iterator[tuple[EncodedEvent, tuple[int, str, int, str]]]:
    """Pair each event with its source. A source describes a run of events, and begins with their count."""
    sources = []
    for source in batch.sources:
        event_count, *_ = source
        sources += [source] * event_count
    return zip(batch.events, sources, strict=True)


@exported_from("zmesh")
class Subscription(Generic[T]):
    """The events of a topic, which ``Topic.subscribe`` returns. One task at a time can read it.

        async with topic.subscribe() as events:
            async for event in events:
                ...

    A durable event is acknowledged when the next event is requested, or when the block ends without an exception.
    If the node of a client restarts, the subscription resumes, and the next event has ``after_gap`` set.
    """

    def __init__(self, backend: TopicBackend, options: SubscribeOptions, reader: Reader) -> None:
        self.missed = 0
        """How many events were dropped while this subscriber was slow or cut off, not counting losses in a restart."""
        self.undecodable = 0
        """How many events were skipped because they did not have the topic's type. Durable ones are dead letters."""
        self._backend = backend
        self._options = options
        self._reader = reader
        self._stream: BatchStream | None = None
        # Each event is paired with its *source*, which it shares with a run of consecutive events: (length of the run,
        # publishing node, time of publication in ms, header with the class names).
        self._events: deque[tuple[EncodedEvent, tuple[int, str, int, str]]] = deque()
        # The subscription's agent on the node. It is 0 until the node has named it.
        self._agent_id = 0
        # If the current batch is not finished by this time, the node gets a progress report.
        self._report_at = inf
        # If a durable event cannot be decoded, this holds the report that makes it a dead letter. ``_fetch`` sends the
        # report first, because asking for the next batch would acknowledge the event.
        self._rejection: EventRejection | None = None
        # This exceeds 1 once the subscription has resumed after a restart or change of its node.
        self._times_subscribed = 0
        # The next event gets ``after_gap``.
        self._has_gap = False
        # The id of the last returned event if it was durable, and the node does not know yet that it is finished.
        self._unacknowledged_id = ""
        self._attempt = 1
        self._is_fetching = False
        self._is_closed = False

    async def receive(self, timeout_s: float | None = None) -> Event[T]:
        """Wait for the next event. A timeout or a cancellation loses no event, and leaves the subscription open.

        Args:
            timeout_s: How long to wait, or None for no limit.

        Raises:
            RequestTimeout: No event arrived in time.
            Refused: The mesh's policy does not allow subscribing to the topic.
            UsageError: The subscription or its client is closed.
        """
        check_seconds(timeout_s=timeout_s)
        try:
            event = self._take() or await self._wait(timeout_s)
        except TimeoutError:
            raise RequestTimeout(f"no event arrived on {self._options.topic!r} within {timeout_s:g} s") from None
        if event is None:
            raise UsageError(f"the subscription to {self._options.topic!r} is closed: subscribe again")
        return event

    async def close(self) -> None:
        """Unsubscribe, without acknowledging the last durable event. A loop in another task ends."""
        self._is_closed = True
        self._events.clear()
        if _READING.get() == _Reading(self._options.topic, self._agent_id, self._options.queue):
            _READING.set(None)
        if self._stream is not None:
            await self._stream.aclose()

    async def __aenter__(self) -> Self:
        try:
            while not (self._times_subscribed or self._is_closed):
                await self._fetch(inf)
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, error_type: object, error: object = None, *_: object) -> None:
        try:
            if self._unacknowledged_id and error_type is None:
                await self._acknowledge_last_event()
            elif self._unacknowledged_id and is_rejection(error):
                await self._reject_last_event(str(error))
        finally:
            await self.close()

    async def _reject_last_event(self, reason: str) -> None:
        """Make a dead letter of a durable event. If the node does not answer, the event is delivered again."""
        # A file name in the reason may have half of a surrogate pair.
        reason = reason.encode(errors="backslashreplace").decode()
        rejection = EventRejection(self._agent_id, self._unacknowledged_id, reason, is_decoded=True)
        with suppress(TimeoutError, NetworkError):
            await self._backend.reject(rejection)

    async def _acknowledge_last_event(self) -> None:
        """Acknowledge a durable event without asking for another one.

        Three empty batches follow a durable event. Taking the first acknowledges the event, and the second confirms
        that the node knows. Taking the third would ask for another event.
        """
        self._ensure_stream().keep_empty_batches()
        with suppress(TimeoutError, NetworkError):
            for _ in range(ACKNOWLEDGEMENT_BATCHES - 1):
                await self._ensure_stream().receive(ACKNOWLEDGE_TIMEOUT_S)

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event[T]:
        event = self._take() or await self._wait(None)
        if event is None:
            raise StopAsyncIteration
        return event

    # -- reading -------------------------------------------------------------------------------------------------------
    #
    # The node sends events in batches. ``_fetch`` buffers one batch, and ``_take`` returns its events one by one. The
    # node hears nothing meanwhile, and might take a slow reader for a stalled one. So at intervals, ``_take`` returns
    # None although events remain, and ``_wait`` reports progress before it takes the next one.

    def _take(self) -> Event[T] | None:
        """Return the next event that has arrived and can be decoded, unless a progress report must come first."""
        if self._stream is not None and self._stream.clock() >= self._report_at:
            return None
        while self._events:
            encoded, source = self._events.popleft()
            topic, payload, encoding, key, retained, durable_id = encoded
            _, node_id, at_ms, header = source
            try:
                value = decode_event(payload, encoding, header, self._reader)
            except Exception as error:  # noqa: BLE001 - the validators of the user's type may raise anything
                self._record_undecodable(topic, durable_id, error)
                continue
            event = Event(topic, value, key, retained, durable_id, self._has_gap, node_id, at_ms, self._attempt)
            self._has_gap = False
            self._unacknowledged_id = durable_id
            return event
        return None

    async def _wait(self, timeout_s: float | None) -> Event[T] | None:
        """Wait for the next event. Returns None if the subscription is closed. Raises ``TimeoutError``."""
        deadline = inf
        if timeout_s is not None and not self._is_closed:
            deadline = self._ensure_stream().clock() + timeout_s
        while not self._is_closed:
            if self._events:
                await self._report_progress()
            else:
                await self._fetch(deadline)
            event = self._take()
            if event is not None:
                return event
        return None

    async def _report_progress(self) -> None:
        """Tell the node that the reader is still working through a batch, so that it does not count as stalled.

        The node may answer with urgent events, which overtake the rest of the batch.
        """
        try:
            urgent = await self._backend.report_progress(self._agent_id, len(self._events))
            if urgent is not None and not self._is_closed:
                self._events.extendleft(reversed(list(_with_sources(urgent))))
        finally:
            self._report_at = self._ensure_stream().clock() + self._backend.progress_interval_s

    def _ensure_stream(self) -> BatchStream:
        if self._stream is None:
            self._stream = self._backend.subscribe(self._options)
        return self._stream

    async def _fetch(self, deadline: float) -> None:
        """Receive the next batch and buffer its events. Asking for it acknowledges the previous durable event."""
        if self._is_fetching:
            raise UsageError(
                f"another task or thread is reading this subscription to {self._options.topic!r}: give each its own "
                "subscription, with the same queue= if they share the events"
            )
        stream = self._ensure_stream()
        self._unacknowledged_id = ""
        try:
            self._is_fetching = True
            if self._rejection is not None:
                await self._backend.reject(self._rejection)
                self._rejection = None
            timeout_s = None if deadline == inf else max(0.0, deadline - stream.clock())
            batch = await stream.receive(timeout_s)
        except JournalError as error:
            if not self._times_subscribed or error.case != "no_journal":
                raise
            # The client has fallen back on a node of its own, so the subscription keeps waiting for the zmesh-node.
            self._stream = None
            return
        finally:
            self._is_fetching = False
        if batch is None:
            self._is_closed = True
            return
        self._report_at = stream.clock() + self._backend.progress_interval_s
        self._accept_batch(batch)

    def _accept_batch(self, batch: EventBatch) -> None:
        """Queue each event of a batch with its source, and note what the batch says about the subscription."""
        self._events.extend(_with_sources(batch))
        self._attempt = batch.attempt

        if batch.is_first:
            self._agent_id = batch.agent_id
            self._times_subscribed += 1
            if self._times_subscribed > 1:
                self._has_gap = True
                self._warn("has resumed after its node restarted or changed: events published meanwhile may be missing")
        # See ``Topic.publish``. Publishers never wait for a ``newest`` subscriber, so that one cannot block itself.
        if batch.events and not self._options.newest:
            _READING.set(_Reading(self._options.topic, self._agent_id, self._options.queue))
        if batch.missed:
            self._record_gap(batch)

    def _record_gap(self, batch: EventBatch) -> None:
        self.missed += batch.missed
        self._has_gap = True
        if self._options.drops and not batch.was_forbidden:
            return
        too_slow = (
            "because it was read too slowly or the network was interrupted: subscribe with overflow=Overflow.BLOCK to "
            "get every event, or with newest=True to skip old ones, and publish with durable=True for outages"
        )
        reason = FORBIDDEN_GAP if batch.was_forbidden else too_slow
        self._warn(f"has missed {batch.missed:,} events, {reason}")

    def _record_undecodable(self, topic: str, durable_id: str, error: Exception) -> None:
        self.undecodable += 1
        kind = name_of(self._reader.type.annotation)
        if durable_id:
            reason = f"cannot decode an event of {topic!r} as {kind}: {error}"
            self._rejection = EventRejection(self._agent_id, durable_id, reason)
        # Logging at powers of two keeps a wrong publisher from flooding the log.
        if durable_id or self.undecodable.bit_count() == 1:
            self._warn(f"cannot decode an event of {topic!r} as {kind} ({self.undecodable} skipped): {error}")

    def _warn(self, text: str) -> None:
        import logging  # Clients start faster without it.

        logging.getLogger("zmesh.topics").warning("the subscription to %r %s", self._options.topic, text)
