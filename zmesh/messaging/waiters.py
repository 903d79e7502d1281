"""Tasks that wait on an outbox or a topic: for credit, for a full mailbox, for a lock or for an acknowledgement.

*Credit* is the number of bytes that a receiver still accepts. ``SendQueue``, the base class of outboxes and topics,
makes senders wait when it runs out. ``AckWaiters`` wakes the tasks whose messages have arrived, and ``PriorityLock``
lets one large message at a time be sent in chunks.
"""

from __future__ import annotations

import asyncio
import heapq
from abc import ABC, abstractmethod
from collections.abc import Iterable
from itertools import count
from typing import Any, ClassVar

from zmesh.base.limits import FRAME_BYTES, RESERVE_BYTES
from zmesh.base.model import MessagePriority
from zmesh.base.process.loop import LoopThread
from zmesh.errors import NetworkError
from zmesh.messaging.protocol.backpressure import FullMailbox, PriorityQueue, TicketQueue

NORMAL = MessagePriority.NORMAL
HIGH = MessagePriority.HIGH
CRITICAL = MessagePriority.CRITICAL


class WaitingSender:
    """A sender that waits: for credit, for the lock on large messages, or for a full mailbox.

    A sender can change queues while it sleeps. For example, it waits for the ``PriorityLock``, and its receiver's
    mailbox becomes full. ``take_waiting`` removes it from the lock's queue, and ``held_by`` is set to that mailbox.
    When the sender wakes, ``held_by`` tells it what it was given: room in the mailbox, and not the lock.
    """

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


def fail_all(futures: Iterable[asyncio.Future[Any]], error: NetworkError) -> None:
    """Fail the futures that are not done. Each gets a copy of the error, so that their tracebacks stay separate."""
    for future in futures:
        if not future.done():
            future.set_exception(type(error)(*error.args))


class SendQueue(ABC):
    """An outbox or a topic: senders append records to it, and wait when its credit is used up.

    ``budget`` is how many bytes may be appended before the next flush: the credit left, or the size of a frame,
    whichever is less. One number for both keeps the hot path to one comparison. If the budget is not positive, a
    sender calls ``wait_for_room``, which flushes, and waits if there is no credit. ``budget_base`` is the budget before
    subtracting pending records. Once nothing more can be sent, ``closed`` holds the error, and the budget is 0.

    A parameter named ``room`` is the credit left. For example, a flush with a ``room`` of 1000 sets ``budget`` and
    ``budget_base`` to 1000. After 300 bytes are appended, ``budget`` is 700, and ``pending_bytes`` is 300.

    Waiting senders continue by priority (``PriorityQueue``). HIGH and CRITICAL may overdraw the credit by
    ``RESERVE_BYTES``, so that urgent messages pass a window that others have filled.
    """

    __slots__ = ("_ticket", "budget", "budget_base", "closed", "frame_bytes", "waiters")
    # A received message can refer to its outbox. This makes msgspec treat the outbox as a dataclass without fields, so
    # that the message can still be encoded.
    __dataclass_fields__: ClassVar[dict[str, Any]] = {}

    def __init__(self, room: int) -> None:
        self.frame_bytes = FRAME_BYTES  # A link raises this limit in a burst.
        self.budget_base = self.budget = min(room, FRAME_BYTES)
        self.closed: NetworkError | None = None
        self.waiters: TicketQueue[WaitingSender] = TicketQueue()
        # A sender that has to wait draws a *ticket*, its number in the queue. This holds the latest one.
        self._ticket = 0

    @property
    def pending_bytes(self) -> int:
        """Bytes appended since the last flush, as estimated for the budget."""
        return self.budget_base - self.budget

    @property
    def waiting_senders(self) -> int:
        """How many sends wait for credit."""
        return len(self.waiters)

    def refill(self, room: int) -> None:
        """Set the budget after a flush: ``room`` bytes of credit are left, and nothing is pending."""
        if self.closed is None:
            self.budget_base = self.budget = room if room < self.frame_bytes else self.frame_bytes

    def update_credit(self, room: int) -> None:
        """Set the credit to ``room`` bytes, and wake the senders that now have room.

        ``room`` must ignore the records that were appended since the last flush. This method subtracts them.
        """
        if self.closed is None:
            pending = self.budget_base - self.budget
            self.budget_base = room if room < self.frame_bytes else self.frame_bytes
            self.budget = self.budget_base - pending
            if self.waiters.length:  # The attribute saves a call of ``__len__``.
                self.wake_waiters(room - pending)

    async def wait_for_room(self, size: int, priority: int = NORMAL, mailbox: int | None = None) -> None:
        """Wait until the caller may send ``size`` bytes. Raises the error of ``close`` if that comes first.

        ``mailbox`` is the id of the receiving agent, or None if the record goes to no mailbox. If that agent's mailbox
        becomes full meanwhile, the caller waits for the mailbox instead, and leaves the credit to other senders.
        """
        if self.budget <= 0:
            await self.wait_with_ticket(size, priority, mailbox, ticket=0)

    async def wait_with_ticket(self, size: int, priority: int, mailbox: int | None, ticket: int) -> None:
        """``wait_for_room``, at the position in the queue that ``ticket`` gives, or at its end if that is 0."""
        while self.budget <= 0:
            self.check_open()
            self.flush()
            if self.budget > 0 or self._take_reserve(priority, size) or self.may_pass(mailbox, is_woken=ticket > 0):
                return
            ticket = ticket or self.new_ticket()
            # A sender may be woken, and find that others have used up the credit. Then it keeps its position in the
            # queue.
            await self._wait_for_credit(WaitingSender(priority, mailbox, size, ticket))

    def new_ticket(self) -> int:
        self._ticket += 1
        return self._ticket

    def _take_reserve(self, priority: int, size: int) -> bool:
        """Whether ``size`` bytes of this priority may be appended after a flush that has left no budget.

        ``Link`` overrides this and ``_reserve_left``, because it keeps a separate reserve, and takes ``size`` from it.
        """
        return priority >= HIGH and self.budget > -RESERVE_BYTES

    def _reserve_left(self, priority: int, room: int) -> int:
        """How many bytes senders of this urgent priority may append, if other senders leave ``room`` bytes."""
        return room + RESERVE_BYTES

    def may_pass(self, mailbox: int | None, *, is_woken: bool) -> bool:
        """Whether a message for this agent may be appended without credit.

        Only the outbox for local agents (``links/loopback.py``) allows that, for a lightly loaded agent. ``is_woken``
        says that the sender has already waited for its turn.
        """
        return False

    async def _wait_for_credit(self, waiter: WaitingSender) -> None:
        size = waiter.size
        self.waiters.put(waiter.priority, waiter)
        self.credit_wanted()
        try:
            await waiter.wait()
        except asyncio.CancelledError:
            self.wake_waiters(size)  # The next sender gets the room that this one was given.
            raise

    def take_waiting(self, mailbox: int, above: int) -> list[WaitingSender]:
        """Remove and return, in order, the senders that wait for ``mailbox`` with a priority higher than ``above``."""
        return take_waiting_senders(self.waiters, mailbox, above)

    def wake_waiters(self, room: int) -> None:
        """Wake as many senders as ``room`` bytes are enough for, and urgent ones as far as the reserve allows."""
        waiters = self.waiters
        # ``choose`` returns the priority to serve next. The first sender to wake may use up all the room in a loop, so
        # ``choose_first`` sometimes gives that place to a lower priority, which would otherwise starve.
        if waiters.length and room > 0:
            room -= self._wake_sender(waiters.choose_first())
        while waiters and room > 0:
            room -= self._wake_sender(waiters.choose())
        for priority in (CRITICAL, HIGH):
            left = self._reserve_left(priority, room)
            while left > 0 and waiters.first(priority) is not None:
                size = self._wake_sender(priority)
                left -= size
                room -= size

    def _wake_sender(self, priority: int) -> int:
        """Wake the first sender of a priority. Returns how many bytes it will send."""
        waiter = self.waiters.take_from(priority)
        if waiter.future.done():
            return 0
        waiter.future.set_result(None)
        return waiter.size

    def check_open(self) -> None:
        """Raise the error that this was closed with, if it was: a new exception each time, with its own traceback."""
        if self.closed is not None:
            raise type(self.closed)(*self.closed.args)

    def close(self, error: NetworkError) -> None:
        """Stop sending. All senders that wait, and all later ones, get ``error``."""
        self.closed = error
        self.budget_base = self.budget = 0
        fail_all([waiter.future for waiter in self.waiters.clear()], error)

    @abstractmethod
    def flush(self) -> None:
        """Send everything appended so far, and ``refill``."""

    @abstractmethod
    def credit_wanted(self) -> None:
        """Ask for credit for a waiting sender, if nothing else will bring it."""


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
        """Fail all tasks, because no more acknowledgements will come."""
        fail_all([future for _, _, future in self.waiting], error)
        self.waiting.clear()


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
