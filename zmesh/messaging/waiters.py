"""Tasks that wait on an outbox or a topic: for credit, for a full mailbox, for a lock or for an acknowledgement."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Iterable
from itertools import count

from zmesh.base.process.loop import LoopThread
from zmesh.errors import NetworkError
from zmesh.messaging.protocol.backpressure import FullMailbox, PriorityQueue


class WaitingSender:
    """A sender that waits: for credit, for the lock on large messages, or for a full mailbox."""

    __slots__ = ("future", "held_by", "mailbox", "priority", "size", "ticket")

    def __init__(self, priority: int, mailbox: int | None, size: int = 0, ticket: int = 0) -> None:
        self.future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.priority = priority
        # The message is for this agent's mailbox. Answers have none.
        self.mailbox = mailbox
        self.size = size
        # Within a priority, the sender with the lowest ticket number goes first.
        self.ticket = ticket
        # The sender waits, or has waited, for this full mailbox.
        self.held_by: FullMailbox[WaitingSender] | None = None

    async def wait(self) -> None:
        """Wait until the sender may continue."""
        try:
            await self.future
        except asyncio.CancelledError:
            if self.held_by is not None and not self.future.cancelled():
                # The full mailbox had just allowed this sender's message. Let another sender use that allowance.
                wake_all(self.held_by.give_back())
            raise

    def is_over(self) -> bool:
        """Whether the sender was cancelled, or its link was closed."""
        return self.future.done()


def take_waiting_senders(waiters: PriorityQueue[WaitingSender], mailbox: int, above: int) -> list[WaitingSender]:
    """Remove and return, in order, the senders that wait for ``mailbox`` with a priority higher than ``above``."""
    taken = []
    for waiter in waiters.clear():
        if waiter.mailbox == mailbox and waiter.priority > above:
            taken.append(waiter)
        else:
            waiters.put(waiter.priority, waiter)
    return taken


def wake_all(waiters: Iterable[WaitingSender]) -> None:
    for waiter in waiters:
        if not waiter.future.done():
            waiter.future.set_result(None)


class AckWaiters:
    """Tasks that wait for the acknowledgement of a record, by its number."""

    __slots__ = ("_loop", "_thread", "_tie", "waiting")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._thread = LoopThread(loop)
        # This heap has (record number, tie breaker, future). The tie breaker keeps futures from being compared.
        self.waiting: list[tuple[int, int, asyncio.Future[None]]] = []
        self._tie = count()

    async def wait(self, number: int) -> None:
        """Wait until the record is acknowledged. Raises the error that ``fail`` is given."""
        self._thread.check()
        future: asyncio.Future[None] = self._loop.create_future()
        heapq.heappush(self.waiting, (number, next(self._tie), future))
        await future

    def acknowledge(self, below: int) -> None:
        """Wake the tasks that wait for records below this number, which have all arrived."""
        heap = self.waiting
        while heap:
            number, _, future = heap[0]
            if number >= below:
                break
            heapq.heappop(heap)
            if not future.done():
                future.set_result(None)

    def fail(self, error: NetworkError) -> None:
        """Fail all tasks, because no more acknowledgements will come. Each gets its own exception and traceback."""
        heap = self.waiting
        self.waiting = []
        for _, _, future in heap:
            if not future.done():
                future.set_exception(type(error)(*error.args))


class PriorityLock:
    """A lock that waiting tasks get in the order of their priority."""

    __slots__ = ("_waiters", "is_taken")

    def __init__(self) -> None:
        self.is_taken = False
        self._waiters: PriorityQueue[WaitingSender] = PriorityQueue()

    async def enter(self, priority: int, mailbox: int | None = None) -> None:
        """Acquire the lock. The caller must release it with ``leave``.

        If the mailbox of the agent ``mailbox`` becomes full meanwhile, the caller is moved to that mailbox's queue (see
        ``take_waiting``). Once it is woken there, it waits for the lock again.
        """
        while self.is_taken:
            waiter = WaitingSender(priority, mailbox)
            self._waiters.put(priority, waiter)
            try:
                await waiter.wait()
            except asyncio.CancelledError:
                if waiter.held_by is None and not waiter.future.cancelled():
                    # This task was given the lock but does not use it, so pass the lock on.
                    self.leave()
                raise
            if waiter.held_by is None:
                # The previous holder has handed the lock directly to this task.
                return
        self.is_taken = True

    def take_waiting(self, mailbox: int, above: int) -> list[WaitingSender]:
        """Remove and return the tasks that wait to send to ``mailbox`` with a priority higher than ``above``."""
        return take_waiting_senders(self._waiters, mailbox, above)

    def leave(self) -> None:
        while self._waiters:
            waiter = self._waiters.take()
            if not waiter.is_over():
                waiter.future.set_result(None)
                # The lock stays taken, so that no newcomer can overtake the waiter.
                return
        self.is_taken = False
