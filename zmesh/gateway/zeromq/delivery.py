"""Delivers the events of a subscription to a ZeroMQ client, and learns which of them the client has handled.

A client confirms events in one of two ways. With the option ``ack``, it sends ``zmesh.ack`` for them. Otherwise, it
repeats its ``zmesh.subscribe`` request whenever it has received nothing for a second, which shows that it has read all
earlier events.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from math import inf
from typing import TYPE_CHECKING, Final, NoReturn

from zmesh import AgentMessage, Encoding, Overflow
from zmesh.frontend.topics import ClientFeed, is_event
from zmesh.gateway.services.agents import durable_fields
from zmesh.gateway.zeromq.messages import SendPart, SubscribeArguments, content_fields
from zmesh.serialization.encoding import write
from zmesh.topics.backend import SubscribeOptions

if TYPE_CHECKING:
    from zmesh.frontend.authorization import Caller
    from zmesh.frontend.events import BurstPool

# When the window is full, a subscriber that has never repeated its request gets this long to do so.
REPEAT_TIMEOUT_S: Final = 5.0
# A subscriber that has repeated its request before gets this long, because it is probably only busy.
BUSY_TIMEOUT_S: Final = 30.0
# A repetition counts as a reaction to silence only if the subscription was quiet for at least this long.
MIN_SILENCE_S: Final = 0.5
# A window that is confirmed in time grows by this factor.
WINDOW_GROWTH: Final = 4
# An event that waits for a full window checks it at this interval.
WINDOW_POLL_S: Final = 0.05


class ConfirmationWindow:
    """Limits the durable events in flight to a member of a queue group that sends no acknowledgements.

    The client's ZeroMQ buffers events without telling the node whether the program has read them. So the node sends
    only a *window* of events, and then pauses. When the client has read them all, it notices the silence and repeats
    its request, which confirms the window.

    The window begins with one event. It grows whenever a full window is confirmed within ``REPEAT_TIMEOUT_S``. Some
    clients never repeat their request. They must not stall, so the first timeout removes the limit for good.
    """

    def __init__(self, is_needed: Callable[[], bool]) -> None:
        """``is_needed`` returns whether the limit applies now, because other members could take the events."""
        self._is_needed = is_needed
        self._clock = asyncio.get_running_loop().time
        # The size is a float, because it becomes infinite when the limit is removed.
        self._size = 1.0
        self._unconfirmed = 0
        self._timeout_s = REPEAT_TIMEOUT_S
        # The time of the latest event or confirmation.
        self._active_at = self._clock()
        # When the first of the unconfirmed events was sent.
        self._first_sent_at = self._active_at

    async def enter(self) -> None:
        """Wait until one more event may be sent."""
        deadline = self._clock() + self._timeout_s
        while self._unconfirmed >= self._size and self._is_needed():
            await asyncio.sleep(WINDOW_POLL_S)
            if self._clock() >= deadline and self._unconfirmed >= self._size:
                self._size = inf
        self._active_at = self._clock()
        if not self._unconfirmed:
            self._first_sent_at = self._active_at
        self._unconfirmed += 1

    def confirm(self) -> None:
        """Empty the window, because the client has repeated its request. Grow it if it was full and read quickly."""
        now = self._clock()
        has_reacted_to_silence = MIN_SILENCE_S <= now - self._active_at < REPEAT_TIMEOUT_S
        if has_reacted_to_silence:
            self._timeout_s = BUSY_TIMEOUT_S
        was_full = self._unconfirmed >= self._size
        if was_full and now - self._first_sent_at < REPEAT_TIMEOUT_S:
            self._size *= WINDOW_GROWTH
        self._unconfirmed = 0
        self._active_at = now


class ZeromqSubscription:
    """Serves one ``zmesh.subscribe`` request, by sending each event of the topic as a partial reply to it.

    With the option ``ack``, an event whose publisher tracks its outcome counts as handled only after the client's
    ``zmesh.ack``.
    """

    def __init__(self, caller: Caller, arguments: SubscribeArguments, numbers: Iterator[int], pool: BurstPool) -> None:
        self._caller = caller
        self._arguments = arguments
        # The feed has the subscription's agent and buffer. It takes the ids of events from ``numbers``, and borrows
        # memory from ``pool``, which all clients share, when its buffer is full.
        self._feed = ClientFeed(caller, Overflow.DROP_NEWEST, numbers, pool)
        self.buffer = self._feed.buffer
        self._window = ConfirmationWindow(self._has_other_members)

    async def run(self, encoding: Encoding, send_part: SendPart) -> NoReturn:
        arguments = self._arguments
        as_json = encoding is Encoding.JSON
        # With one event at a time, a busy member leaves the other events to the rest of its queue group.
        concurrency = 1 if arguments.ack and arguments.queue is not None else None
        options = SubscribeOptions(
            arguments.topic, arguments.queue, last_values=arguments.last_values, durable=arguments.durable
        )
        async with self._feed.subscribed(options, self._handle, {"token": self._caller.name}, concurrency):
            await send_part(write({"subscribed": arguments.topic}, as_json))
            while True:
                entry = await self.buffer.take()
                # An integer is a number of events that were dropped.
                if isinstance(entry, int):
                    await send_part(write({"missed": entry}, as_json))
                    continue
                message = entry.message
                event = {"topic": message.group, **content_fields(message.payload, message.encoding, encoding)}
                if message.key:
                    event["key"] = message.key
                if arguments.ack and entry.outcome is not None:
                    event |= {"id": entry.number, "message_id": message.message_id}
                event |= durable_fields(message)
                await send_part(write(event, as_json))
                if not arguments.ack:
                    # The event counts as handled now. The feed remembers a durable one until the client confirms it.
                    self._feed.mark_sent(entry)

    def set_away(self, *, is_away: bool) -> None:
        """While its client is unreachable, the member of a queue group gets events only if there is no other."""
        if self._arguments.queue is not None:
            self._feed.set_away(is_away=is_away)

    def must_end(self) -> bool:
        """Whether to close the subscription, so that other members get the durable events of an unreachable client.

        It stays open while it has buffered events that are not durable, because those would be lost.
        """
        is_lossless = all(entry.message.is_durable for entry in self.buffer.entries.values())
        return self._feed.is_away and is_lossless and self._has_other_members()

    def confirm(self) -> None:
        """Handle a repetition of the request, which shows that the client has read all earlier events."""
        self._feed.confirm()
        self._window.confirm()

    def _handle(self, message: AgentMessage) -> Awaitable[AgentMessage | None] | None:
        """Buffer an event. If its outcome is tracked, return an awaitable that completes once it counts as handled."""
        if not is_event(message, self._arguments.topic):
            return None
        uses_window = self._arguments.queue is not None and not self._arguments.ack
        if uses_window and message.is_durable:
            return self._add_within_window(message)
        return self.buffer.add(message)

    async def _add_within_window(self, message: AgentMessage) -> None:
        await self._window.enter()
        outcome = self.buffer.add(message)
        if outcome is not None:
            await outcome

    def _has_other_members(self) -> bool:
        queue = self._arguments.topic, self._arguments.queue or ""
        members = self._caller.network.registry.members(queue)
        return not self.buffer.is_closed and any(agent_id != self._feed.agent_id for agent_id, *_ in members)
