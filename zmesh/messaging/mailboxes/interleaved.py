"""A fast path for frames whose messages alternate between agents.

Such a frame has a record group for each message. The general path gives each record group its own ``Batch`` and its own
eager start, which cost more than the message. Here, consecutive messages share both until a handler suspends. The order
of messages, and what their handlers observe, are those of the general path. ``perf/cliffs.py`` measures the gain.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextvars import copy_context
from typing import Final

from zmesh.messaging.context import NodeContext
from zmesh.messaging.mailboxes.batches import Batch, CreditWindow
from zmesh.messaging.mailboxes.mailbox import Mailbox, Mailboxes, RunningHandler
from zmesh.messaging.outbox import MESSAGE_TYPES, PRIORITIES, Origin, ReceivedMessage
from zmesh.messaging.protocol.frames import SEALED, Kind, MultiTraceRecordGroup

MESSAGE: Final = Kind.MESSAGE  # looked up once: it is on the hot path
MIN_RECORD_GROUPS: Final = 8  # in a frame; with fewer, the setup costs about as much as it saves
MIN_MESSAGES_PER_START: Final = 3  # on average; with fewer, the general path is faster

NumberedGroup = tuple[MultiTraceRecordGroup, int]  # with the number of its first record


class InterleavedDelivery:
    """Delivers the single, plain messages of one frame from a peer, and leaves all other records to its caller."""

    def __init__(
        self,
        runtime: NodeContext,
        mailboxes: Mailboxes,
        origin: Origin,
        timestamp: int,
        credit_bytes: int,
        credit_window: CreditWindow,
    ) -> None:
        self._runtime = runtime
        self._mailboxes = mailboxes
        self._origin = origin
        self._timestamp = timestamp
        self._credit_bytes = credit_bytes
        self._credit_window = credit_window
        self._started = 0
        self._mailbox: Mailbox  # of the last handler that was started
        self._declined: NumberedGroup | None = None
        self._is_done = False
        self.held = 0  # messages whose suspended handlers still hold credit

    def deliver(self, record_groups: Iterable[NumberedGroup]) -> Iterator[NumberedGroup]:
        """Yields the record groups that need the general path. The caller must deliver each before it continues."""
        remaining = iter(record_groups)
        starter = self._mailboxes.handlers.starter
        starts = 0
        while not self._is_done and (starts - 1) * MIN_MESSAGES_PER_START <= self._started:
            starts += 1
            batch = Batch(
                iter(()), 0, self._credit_window, None, self._credit_bytes, None, origin=self._origin, is_of_link=True
            )
            work = RunningHandler(None)
            work.task = starter.step(self._call_handlers(remaining, batch, work))
            if work.task is not None:
                self.held += self._mailbox.end_single(batch, work)
            elif self._declined is not None:
                yield self._declined
                self._declined = None
        yield from remaining

    async def _call_handlers(self, remaining: Iterator[NumberedGroup], batch: Batch, work: RunningHandler) -> None:
        """If a handler suspends, this coroutine becomes its task, and keeps ``batch`` and ``work``."""
        origin = self._origin
        admitted = self._runtime.access.admitted
        find_mailbox = self._mailboxes.get
        context = copy_context()
        task = asyncio.current_task()
        for group, number in remaining:
            mailbox = find_mailbox(group.to_agent)
            if (
                group.kind is not MESSAGE
                or len(group.payloads) != 1
                or group.message_type >= SEALED
                or group.ttl_ms
                or group.trace is not None
                or group.ids is not None
                or group.timestamps is not None
                or (origin.node_id, group.from_agent, group.to_agent) not in admitted
                or mailbox is None
                or (handling := mailbox.begin_single(batch, work)) is None
            ):
                self._declined = (group, number)
                return
            message = ReceivedMessage(
                group.from_agent,
                group.to_agent,
                group.payloads[0],
                MESSAGE_TYPES[group.message_type],
                self._timestamp,
                0,
                PRIORITIES[group.priority],
                f"{origin.id_prefix}{number:x}",
                origin,
                number,
            )
            batch.messages = iter((message,))
            batch.first = number
            batch.end = number + 1
            self._mailbox = mailbox
            self._started += 1
            await handling
            if work.task is not None:
                return
            mailbox.end_single(batch, work)
            if task is None or task.cancelling() or copy_context() != context:
                return  # the next agent must not inherit a cancellation or a context variable
        self._is_done = True
