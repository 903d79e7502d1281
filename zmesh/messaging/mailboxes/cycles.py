"""Limits the work that a handler may create for its own agent (docs/design/06-the-life-of-a-message.md).

A *cycle* exists when a handler sends messages that its own agent may have to handle. For example, a crawler's handler
sends each link that it finds to the crawler. Ordinary backpressure would deadlock here: the handler would wait for room
in a mailbox that gets room only when the handler returns.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, Protocol

from msgspec import Struct, field

from zmesh.errors import MailboxFull
from zmesh.messaging.mailboxes.deadlocks import Receivers, WaitGraph
from zmesh.messaging.mailboxes.overfill import overfill_limit_bytes
from zmesh.messaging.mailboxes.table import Mailboxes
from zmesh.messaging.protocol.topic_codec import AgentLocation
from zmesh.messaging.runtime import NodeRuntime

# No event marks every way in which a backlog can shrink, so the first waiting sender checks at this interval.
POLL_S: Final = 0.02
# A handler under ordinary backpressure checks at this interval whether it has become part of a cycle.
CHECK_INTERVAL_S: Final = 0.25


class CycleSender(Protocol):
    """The agent whose handler sends: its ``Mailbox``, or a ``RemoteSender``."""

    @property
    def agent_id(self) -> int: ...

    @property
    def closed(self) -> bool: ...

    @property
    def handler_name(self) -> str: ...


class RemoteSender(Struct):
    """An agent of another node, whose handler sends through a client of this node."""

    node_id: str
    agent_id: int
    closed: bool = False

    @property
    def handler_name(self) -> str:
        return f"a subscriber on node {self.node_id}"


class _FullCycle(Struct):
    """The senders that wait because their cycle has reached the limit."""

    senders: int = 0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    is_deadlocked: bool = False


class CycleLimiter:
    """Replaces backpressure for handlers that send to their own agent, capability, queue group or topic.

    Such a handler must not wait for room in a mailbox, because it may be the one that has to make that room. Its
    messages may therefore exceed the usual limits, up to ``limit_bytes``. At that limit, the sending call waits for the
    backlog to shrink. If ``WaitGraph`` finds that this wait is a deadlock, the call raises ``MailboxFull``.
    """

    def __init__(self, runtime: NodeRuntime, mailboxes: Mailboxes) -> None:
        self._clock = runtime.clock
        self._node_id = runtime.node_id
        self.graph = WaitGraph(runtime.node_id, mailboxes)
        self.limit_bytes = overfill_limit_bytes(runtime.window_bytes)
        # The key is (the sending handler's agent, a description of the destination).
        self._full: dict[tuple[int, str], _FullCycle] = {}

    async def admit(
        self, mailbox: CycleSender, destination: str, backlog_bytes: Callable[[], int], receivers: Receivers
    ) -> None:
        """Wait until a handler of ``mailbox`` may add a message to a cycle. Raises ``MailboxFull`` in a deadlock.

        ``destination`` describes where the message goes, for the error. ``backlog_bytes()`` returns how much is waiting
        there, and ``receivers()`` returns the agents that could make room.

        After a deadlock, calls at the limit fail without waiting, until half of the backlog has been handled.
        """
        key = mailbox.agent_id, destination
        if key not in self._full:
            if backlog_bytes() < self.limit_bytes:
                return
            self._full[key] = _FullCycle()
        cycle = self._full[key]
        cycle.senders += 1
        try:
            with self.graph.waiting(mailbox.agent_id, receivers):
                # Only the lock's holder polls the backlog. The other senders queue up behind it.
                async with cycle.lock:
                    if not cycle.is_deadlocked:
                        cycle.is_deadlocked = not await self._wait_for_room(mailbox, backlog_bytes)
            size = backlog_bytes()
            if cycle.is_deadlocked and size >= self.limit_bytes:
                limit_mib = self.limit_bytes >> 20
                raise cycle_error(mailbox, destination, f"{limit_mib} MiB are already waiting")
            if size < self.limit_bytes // 2:
                cycle.is_deadlocked = False
        finally:
            cycle.senders -= 1
            if not cycle.senders and not cycle.is_deadlocked:
                del self._full[key]

    async def _wait_for_room(self, mailbox: CycleSender, backlog_bytes: Callable[[], int]) -> bool:
        """Wait until the backlog is below the limit, or the agent is closed. Returns False in a deadlock."""
        node_id = mailbox.node_id if isinstance(mailbox, RemoteSender) else self._node_id
        size = backlog_bytes()
        progress_at = self._clock()
        while size >= self.limit_bytes and not mailbox.closed:
            await asyncio.sleep(POLL_S)
            previous_size = size
            size = backlog_bytes()
            if size < previous_size:
                progress_at = self._clock()
            elif self.graph.is_deadlocked(AgentLocation(node_id, mailbox.agent_id), self._clock() - progress_at):
                return False
        return True


def cycle_error(mailbox: CycleSender, destination: str, problem: str) -> MailboxFull:
    return MailboxFull(
        f"{mailbox.handler_name} sends to {destination}, whose messages lead back to it, and {problem}. This cycle "
        "would deadlock, so the call has failed: create fewer messages per handled message, for example by skipping "
        "duplicates, or keep them on disk with durable=True"
    )


async def wait_unless[T](waiting: Awaitable[T], condition: Callable[[], bool]) -> T | None:
    """Return the result of ``waiting``, or cancel it and return None once the condition is true."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        if condition():
            scope.reschedule(loop.time())
        else:
            timer = loop.call_later(CHECK_INTERVAL_S, check)

    timer = loop.call_later(CHECK_INTERVAL_S, check)
    try:
        async with asyncio.timeout(None) as scope:
            return await waiting
    except TimeoutError:
        return None
    finally:
        timer.cancel()
