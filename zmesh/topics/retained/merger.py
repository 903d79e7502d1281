"""``RetainedMerger``: gives one agent the stored values of its topics, whenever they are newer than its events.

A *register* holds the last retained value of one topic and key. The merger reads registers from *servers*, the nodes
that access the weak store for it. For each shard it keeps a *cursor*, the position up to which it has read the server's
changes. The agent is *behind* in a register if the stored value is newer than the last event it has received.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Final, TypeVar

from msgspec import Struct

from zmesh.base.backoff import Backoff
from zmesh.base.model import Encoding
from zmesh.base.wildcards import is_pattern, matches
from zmesh.messaging.groups.local_members import id_prefix_of, opened_record, topic_of
from zmesh.messaging.mailboxes.batches import Batch
from zmesh.messaging.mailboxes.mailbox import Mailbox
from zmesh.messaging.outbox import Origin, ReceivedMessage
from zmesh.messaging.protocol.frames import RetainedMessage
from zmesh.messaging.received import retained_messages
from zmesh.node_interface import NodeParts
from zmesh.security.policy.rules import Act
from zmesh.state.protocol.crdt import SHARDS
from zmesh.topics.retained.channel import RetainedChannel
from zmesh.topics.retained.messages import (
    CORRECTION_MS,
    PAGE_BYTES,
    ReadValues,
    RegisterId,
    RetainedValue,
    shard_of_topic,
)

T = TypeVar("T")
POLL_S: Final = 2.0
# After this many polls without a sign of a missed value, the merger skips all but one of every ``IDLE_POLLS``.
ALERT_POLLS: Final = 5
IDLE_POLLS: Final = 15
# A subscription begins after this long, even if the store has not answered. The stored values then arrive later.
FIRST_READ_S: Final = 2.0
# If a server fails during the first read, the next one is asked at once instead of at the next poll.
FIRST_READ_ATTEMPTS: Final = 3
# If all those attempts fail, as while the only server is leaving, the first read is repeated with this backoff.
FIRST_READ_RETRY: Final = Backoff(0.05, POLL_S)
# Beyond this many keys without a stored value, the merger forgets which of their events the agent has received.
MAX_UNSTORED_KEYS: Final = 100_000


class EventVersion(Struct, frozen=True, gc=False):
    """Identifies an event, and orders it like ``RetainedValue.supersedes``."""

    id_prefix: str  # This identifies the publishing process and the topic.
    number: int
    ordered_at_us: int  # This time is by the server's clock.

    def is_same(self, other: EventVersion) -> bool:
        return self.number == other.number and self.id_prefix == other.id_prefix

    def follows(self, other: EventVersion) -> bool:
        if self.id_prefix == other.id_prefix:
            return self.number > other.number
        return (self.ordered_at_us, self.id_prefix) > (other.ordered_at_us, other.id_prefix)


class _Stored(Struct, frozen=True, gc=False):
    version: EventVersion
    value: RetainedValue


class RetainedMerger:
    """Makes the last event that an agent receives for each topic and key at least as new as the stored value.

    An agent gets values in three ways: live, from a publisher's memory, and from the store. All of them pass through
    the mailbox's filter, ``_RegisterTracker.admit``, which drops repeated events and outdated retained ones. A new live
    event is always delivered, even if it was overtaken by another publisher's.

    The merger also polls the store, which repairs outages and lost events without having to detect them:

    1. The agent has received event 7 of a key, and a poll reads event 8 from the store. The agent is behind, but
       nothing is delivered yet, because the live event may still be on its way.
    2. At the next poll, the agent's last event is still 7. The value is *overdue*, and goes into the mailbox.
    3. If the live event 8 arrives next after all, the filter drops it as a repetition.

    Polls become rare while nothing happens, and frequent again after an event, a failed read, or a change of the
    members or the policy.
    """

    def __init__(self, node: NodeParts, channel: RetainedChannel, mailbox: Mailbox) -> None:
        self._node = node
        self._runtime = node.plane.runtime
        self._channel = channel
        self.mailbox = mailbox
        # For each followed pattern, this maps a shard to the server that was last read, and that server's cursor.
        self._cursors: dict[str, dict[int, tuple[str, int]]] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._registers = _RegisterTracker(node)
        # The mailbox holds this many bytes of stored values that the agent has not taken yet.
        self._unread_bytes = 0

    async def follow(self, pattern: str, joined: asyncio.Event, *, is_observer: bool) -> None:
        """Read the stored values, before the agent subscribes. They are delivered once ``joined`` is set.

        An observer, such as ``zmesh listen``, gets its messages through ``filter_observed`` instead.
        """
        self.unfollow(pattern)
        if not is_observer:
            self.mailbox.filter_batch = self._filter_batch
            self.mailbox.on_dropped = self._registers.record_dropped
        self._registers.follow(pattern)
        shards = range(SHARDS) if is_pattern(pattern) else [shard_of_topic(pattern)]
        # No server has been read yet, so each shard is read from its beginning.
        self._cursors[pattern] = dict.fromkeys(shards, ("", 0))
        was_read = asyncio.Event()
        self._tasks[pattern] = self._runtime.tasks.supervise(
            "merger of retained values", partial(self._run, pattern, was_read, joined)
        )
        with suppress(TimeoutError):
            async with asyncio.timeout(self._runtime.with_min_wait(FIRST_READ_S)):
                await was_read.wait()

    def unfollow(self, pattern: str) -> None:
        if pattern in self._cursors:
            del self._cursors[pattern]
            self._tasks.pop(pattern).cancel()
            self._registers.unfollow(pattern)
        if not self._cursors:
            self.mailbox.filter_batch = None
            self.mailbox.on_dropped = None

    async def _run(self, pattern: str, was_read: asyncio.Event, joined: asyncio.Event) -> None:
        """Read and deliver a pattern's stored values, and then poll for changes until the agent unsubscribes."""
        await self._node.initial_sync.wait_until_complete()
        if not self._node.config.client:
            await self._node.state_host.weak.wait_until_machine_has_shared()
        has_succeeded = False
        for _ in range(FIRST_READ_ATTEMPTS):
            has_succeeded = await self._read(pattern)
            if has_succeeded:
                break
        was_read.set()
        await joined.wait()
        registers = [(topic, key) for topic, key in self._registers.stored if matches(pattern, topic)]
        # A mailbox starts its handlers at once, which it cannot do from within a task.
        self._runtime.loop.call_soon(self._deliver, registers)
        if not has_succeeded:
            await self._repeat_first_read(pattern)
        await self._poll(pattern)

    async def _repeat_first_read(self, pattern: str) -> None:
        """Deliver the first values as soon as a server answers. Polls would need two rounds for that."""
        pause_s = FIRST_READ_RETRY.first_s
        has_succeeded = False
        while not has_succeeded and pause_s < POLL_S:
            await asyncio.sleep(pause_s)
            pause_s = FIRST_READ_RETRY.longer(pause_s)
            has_succeeded = await self._read(pattern)
            self._runtime.loop.call_soon(self._deliver_unseen, pattern)

    async def _poll(self, pattern: str) -> None:
        """Read and deliver changes until the agent unsubscribes. Most reads are skipped while nothing happens."""
        last_activity = None
        quiet_polls = 0
        while True:
            await asyncio.sleep(POLL_S)
            if self.mailbox.closed or not self._is_member(pattern):
                self.unfollow(pattern)
                return

            activity = self._node.registry.table.version, self._runtime.access.enforced, self.mailbox.delivered
            is_quiet = activity == last_activity and not self._registers.behind_at_last_poll
            quiet_polls = quiet_polls + 1 if is_quiet else 0
            last_activity = activity
            if quiet_polls < ALERT_POLLS or quiet_polls % IDLE_POLLS == 0:
                has_succeeded = await self._read(pattern)
                if not has_succeeded:
                    # A failure counts as activity, so that the next poll reads again.
                    last_activity = None

            # One of the tasks is enough to deliver the values of all patterns.
            if pattern == next(iter(self._tasks)):
                self._runtime.loop.call_soon(self._deliver_overdue)

    def _is_member(self, topic: str) -> bool:
        return self._node.agent_manager.groups.memberships.is_member(self.mailbox.agent_id, topic)

    def _may_subscribe(self, topic: str) -> bool:
        return self._runtime.access.allows(Act.WATCH, topic, self.mailbox.agent_id)

    # -- reading the store ---------------------------------------------------------------------------------------------

    async def _read(self, pattern: str) -> bool:
        """Read what has changed in the store for a pattern. Returns False if a server has failed."""
        if not self._may_subscribe(pattern):
            return True
        by_server: dict[str, dict[int, int]] = {}
        for shard, (last_server, cursor) in self._cursors[pattern].items():
            server = self._channel.server_of(shard)
            if server:
                # A cursor is valid only at the server that has issued it.
                by_server.setdefault(server, {})[shard] = cursor if server == last_server else 0
        reads = (self._read_from(pattern, server, cursors) for server, cursors in by_server.items())
        return all(await asyncio.gather(*reads))

    async def _read_from(self, pattern: str, server: str, cursors: dict[int, int]) -> bool:
        """Read one server's changes, page by page. Returns False if the server has failed."""
        while True:
            reply = await self._channel.request(server, partial(ReadValues, pattern=pattern, cursors=cursors))
            if reply is None:
                return False
            self._registers.server_offset_ms = self._channel.offset_ms(server)
            for value in reply.values:
                self._registers.record_stored(value)
            cursors = {shard: reply.cursors.get(shard, cursor) for shard, cursor in cursors.items()}
            self._cursors[pattern].update({shard: (server, cursor) for shard, cursor in cursors.items()})
            if not reply.has_more:
                return True

    # -- filtering what the agent receives -----------------------------------------------------------------------------

    def _filter_batch(self, batch: Batch) -> None:
        """Remove outdated and repeated events from a batch that the agent's mailbox is about to deliver."""
        # Only a batch of published messages has neither field. Each of its messages has an origin of its own.
        if batch.origin is None and batch.reply_to is None:
            messages = self._registers.admit(batch.messages)
            batch.messages = iter(messages)
            batch.left = len(messages)

    async def filter_observed(self, items: AsyncIterator[T]) -> AsyncIterator[T]:
        """Pass on an observer's items, except for outdated and repeated events."""
        async for item in items:
            if not isinstance(item, ReceivedMessage) or self._registers.admit([item]):
                yield item

    # -- delivering stored values --------------------------------------------------------------------------------------

    def _deliver_overdue(self) -> None:
        """Deliver the values that the agent has lacked since the last poll. Newer ones may still be on their way."""
        # A subscriber that has stopped reading gets no more values, so that its mailbox stays bounded.
        if not self._unread_bytes:
            received_now = self._registers.last_received
            overdue = [
                register
                for register, received_then in self._registers.behind_at_last_poll.items()
                if received_now.get(register) == received_then
            ]
            self._deliver(overdue)
        self._registers.end_poll()

    def _deliver_unseen(self, pattern: str) -> None:
        """Deliver the values of the keys without any event so far. Other keys may have live events on their way."""
        unseen = (register for register in self._registers.stored if register not in self._registers.last_received)
        self._deliver([(topic, key) for topic, key in unseen if matches(pattern, topic)])

    def _deliver(self, registers: list[RegisterId]) -> None:
        """Deliver the stored values that the agent lacks in these registers, oldest first and in pages."""
        due = [self._registers.stored[register] for register in registers if self._registers.is_behind(register)]
        due.sort(key=lambda stored: (stored.version.ordered_at_us, stored.version.number))
        patterns = [pattern for pattern in self._cursors if self._is_member(pattern) and self._may_subscribe(pattern)]
        messages: list[ReceivedMessage] = []
        size = 0
        for stored in due:
            value = stored.value
            if any(matches(pattern, value.topic) for pattern in patterns):
                messages += self._decrypt_or_give_up(stored.version, value)
                size += value.size
            if size >= PAGE_BYTES:
                self._put(messages, size)
                messages = []
                size = 0
        if messages:
            self._put(messages, size)

    def _decrypt_or_give_up(self, version: EventVersion, value: RetainedValue) -> Iterable[ReceivedMessage]:
        origin = Origin(value.node_id, version.id_prefix, value.topic, is_retained=True)
        message = RetainedMessage(
            value.number,
            value.published_at_ms,
            value.from_agent,
            value.key,
            value.payload,
            value.encoding,
            value.classes,
        )
        # The result is None if decryption fails, or if the payload lacks encryption that the policy requires.
        opened = opened_record(self._runtime, origin, message)
        if opened is None:
            # Another attempt would fail in the same way, so the value counts as received.
            self._registers.last_received[value.topic, value.key] = version
            return ()
        return retained_messages([opened], origin)

    def _put(self, messages: list[ReceivedMessage], size: int) -> None:
        if messages and not self.mailbox.closed:
            # The merger acts as the batch's credit window: it gets ``credit_bytes`` back for each unread message that
            # the agent takes.
            credit_bytes = size // len(messages)
            batch = Batch(iter(messages), len(messages), self, None, credit_bytes, None)
            # Keep these two statements apart, because ``deliver`` may run handlers that call ``release``.
            unread = self.mailbox.deliver(batch)
            self._unread_bytes += unread * credit_bytes

    def release(self, size: int) -> None:
        """The mailbox calls this when the agent has taken stored values."""
        self._unread_bytes -= size


class _RegisterTracker:
    """Compares each register's stored value with the last event that the agent has received. It does no I/O.

    Events of one publisher are ordered by their numbers, and those of different publishers by a server's clock. A
    stored value has that time, but a live event has only its publisher's timestamp. So the tracker converts it: if a
    publisher's last value was stamped 10:00 and stored at 10:05, its live event of 10:01 counts as one of 10:06.
    """

    def __init__(self, node: NodeParts) -> None:
        self._node = node
        self._runtime = node.plane.runtime
        self._patterns: list[str] = []
        self._last_matched_topic = ""

        self.stored: dict[RegisterId, _Stored] = {}
        self.last_received: dict[RegisterId, EventVersion] = {}
        # Each of these registers maps to the last event that the agent had received by that poll.
        self.behind_at_last_poll: dict[RegisterId, EventVersion | None] = {}
        self._changed_since_poll: dict[RegisterId, None] = {}
        self._max_entries = MAX_UNSTORED_KEYS

        # The clock of the server that was read last is this far ahead of this node's.
        self.server_offset_ms = 0
        # Each publishing node maps to (time of its newest stored value in us, how many ms its clock was behind then).
        self._publisher_lags: dict[str, tuple[int, int]] = {}

    def follow(self, pattern: str) -> None:
        """Track a pattern's topics. Their earlier events are forgotten, so that the agent gets the values again."""
        self._patterns.append(pattern)
        self.last_received = {
            (topic, key): last for (topic, key), last in self.last_received.items() if not matches(pattern, topic)
        }

    def unfollow(self, pattern: str) -> None:
        self._patterns.remove(pattern)
        self._last_matched_topic = ""
        self.stored = {
            register: stored for register, stored in self.stored.items() if self._is_followed(stored.value.topic)
        }

    def _is_followed(self, topic: str) -> bool:
        """Whether a followed pattern matches. The last match is cached, as messages nearly always repeat its topic."""
        if topic != self._last_matched_topic and any(matches(pattern, topic) for pattern in self._patterns):
            self._last_matched_topic = topic
        return topic == self._last_matched_topic

    def record_stored(self, value: RetainedValue) -> None:
        register = value.topic, value.key
        # Each value shows how far its publisher's clock was behind the server's. Keep the newest such sample.
        lag_ms = value.ordered_at_us // 1000 - value.published_at_ms
        sample = value.ordered_at_us, lag_ms
        self._publisher_lags[value.node_id] = max(sample, self._publisher_lags.get(value.node_id, sample))

        if register in self.stored and self.stored[register].value.supersedes(value):
            return
        id_prefix = id_prefix_of(value.node_id, value.incarnation, topic_of(value.topic))
        version = EventVersion(id_prefix, value.number, value.ordered_at_us)
        self.stored[register] = _Stored(version, value)
        self._changed_since_poll[register] = None
        # If the agent has already received this event live, replace its estimated time with the stored one.
        if register in self.last_received and self.last_received[register].is_same(version):
            self.last_received[register] = version

    def admit(self, messages: Iterable[ReceivedMessage]) -> list[ReceivedMessage]:
        """Return the messages that the agent should receive, and record them as received."""
        now_ms = self._runtime.wall_ms() + self.server_offset_ms
        admitted = []
        for message in messages:
            origin = message._origin
            if origin is None or origin.group is None:
                admitted.append(message)
                continue
            register = origin.group, message._key
            stored = self.stored.get(register)
            if stored is None and not self._is_followed(origin.group):
                admitted.append(message)
                continue

            # Estimate the event's time by the server's clock. It cannot be in the future, whatever its publisher says.
            _, lag_ms = self._publisher_lags.get(origin.node_id, (0, 0))
            published_ms = message.timestamp + lag_ms
            version = EventVersion(origin.id_prefix, message._number, min(published_ms, now_ms) * 1000)
            if stored is not None and stored.version.is_same(version):
                version = stored.version

            last = self.last_received.get(register)
            if last is not None and last.is_same(version):
                continue
            # Raw bytes without a stored value come from the byte-level API, which retains values per publisher.
            is_typed = stored is not None or message.encoding is Encoding.PACKED
            if origin.is_retained and is_typed and _is_outdated(version, last, stored):
                continue

            self.last_received[register] = version
            if stored is not None:
                self._changed_since_poll[register] = None
            admitted.append(message)
        return admitted

    def record_dropped(self, messages: Iterable[ReceivedMessage]) -> None:
        """Record that admitted messages will not reach the agent, so that it gets their stored values instead."""
        for message in messages:
            origin = message._origin
            if origin is None or origin.group is None:
                continue
            register = origin.group, message._key
            last = self.last_received.get(register)
            if last is not None and last.number == message._number and last.id_prefix == origin.id_prefix:
                # Step back by only one event, because the agent may have received any earlier one.
                self.last_received[register] = EventVersion(last.id_prefix, last.number - 1, last.ordered_at_us)
                if register in self.stored:
                    self._changed_since_poll[register] = None

    def is_behind(self, register: RegisterId) -> bool:
        """Whether the register has a stored value that the agent should still receive."""
        if register not in self.stored:
            return False
        version = self.stored[register].version
        value = self.stored[register].value
        if self._node.is_revoked(value.node_id, value.incarnation, value.ordered_at_us // 1000):
            return False
        last = self.last_received.get(register)
        now_ms = self._runtime.wall_ms() + self.server_offset_ms
        if last is None:
            return value.is_alive(now_ms)
        # A value with a short ttl may expire between two polls. It is still delivered for ``CORRECTION_MS`` after that,
        # so that the agent is not left with the older event that the value has replaced.
        return version.follows(last) and value.is_alive(now_ms - CORRECTION_MS)

    def end_poll(self) -> None:
        """Record where the agent is behind now. Only registers that were behind or have changed need a check."""
        behind = filter(self.is_behind, chain(self.behind_at_last_poll, self._changed_since_poll))
        self.behind_at_last_poll = {register: self.last_received.get(register) for register in behind}
        self._changed_since_poll = {}
        if max(len(self.last_received), len(self.stored), len(self._publisher_lags)) > self._max_entries:
            self._prune()

    def _prune(self) -> None:
        """To bound the memory, forget expired values, and the events of keys that have no stored value."""
        since_ms = self._runtime.wall_ms() + self.server_offset_ms - CORRECTION_MS
        self.stored = {register: stored for register, stored in self.stored.items() if stored.value.is_alive(since_ms)}
        self.last_received = {
            register: last for register, last in self.last_received.items() if register in self.stored
        }
        self._publisher_lags = {}
        self._max_entries = len(self.stored) + MAX_UNSTORED_KEYS


def _is_outdated(version: EventVersion, last: EventVersion | None, stored: _Stored | None) -> bool:
    """Whether a retained message is older than the last received event, or than another publisher's stored value.

    Earlier messages of the stored value's own publisher are a history that its ``Retention`` keeps on purpose.
    """
    if last is not None and not version.follows(last):
        return True
    return stored is not None and stored.version.id_prefix != version.id_prefix and stored.version.follows(version)
