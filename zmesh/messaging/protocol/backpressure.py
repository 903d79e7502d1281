"""Priority queues, and backpressure for one full mailbox (docs/design/06-the-life-of-a-message.md).

In a ``PriorityQueue`` higher priorities overtake lower ones. A full mailbox makes its senders wait:
``MailboxBackpressure`` is the receiver's half of that, ``FullMailbox`` the sender's.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Hashable, Iterator
from typing import Final, Generic, Protocol, TypeVar

from msgspec import Struct

from zmesh.errors import check

# Priorities are the numbers of ``MessagePriority``, from 0 to 3.
PRIORITIES: Final = 4
NORMAL: Final = 1
CRITICAL: Final = 3
# Every eighth choice goes to a lower priority, as for durable batches.
FAIRNESS_INTERVAL: Final = 8

T = TypeVar("T")


class PriorityQueue(Generic[T]):
    """A queue in which higher priorities overtake lower ones, without starving them. Within a priority the order holds.

    The highest priority goes first, except for every eighth choice, which goes to the lower priority that was served
    least recently.
    """

    __slots__ = ("_contested_choices", "_last_served", "_queues", "_sole_priority", "length")

    def __init__(self) -> None:
        self._queues: tuple[deque[T], ...] = tuple(deque[T]() for _ in range(PRIORITIES))
        self.length = 0  # Hot paths read this, because ``bool`` and ``len`` would call a method.
        self._sole_priority = 0  # ``choose`` last found only items of this priority.
        self._contested_choices = 0  # Counts the choices between several priorities.
        # For each priority, this holds that count from when it was last served ahead of a higher priority.
        self._last_served = [0] * PRIORITIES

    def __len__(self) -> int:
        return self.length

    def __bool__(self) -> bool:
        return self.length > 0

    def __iter__(self) -> Iterator[T]:
        """All items, higher priorities first, each in order."""
        for queue in reversed(self._queues):
            yield from queue

    def put(self, priority: int, item: T) -> None:
        """Add an item behind those of its priority."""
        self._queues[priority].append(item)
        self.length += 1

    def put_back(self, priority: int, item: T) -> None:
        """Return an item that was taken, as the first of its priority."""
        self._queues[priority].appendleft(item)
        self.length += 1

    def choose(self) -> int:
        """Return the priority to serve now, and count it as served. The queue must not be empty."""
        if len(self._queues[self._sole_priority]) == self.length:
            # Usually, all items have the same priority.
            return self._sole_priority
        waiting = [priority for priority, queue in enumerate(self._queues) if queue]
        if len(waiting) == 1:
            self._sole_priority = waiting[0]
            return self._sole_priority
        highest = waiting.pop()
        self._contested_choices += 1
        if self._contested_choices % FAIRNESS_INTERVAL:
            return highest
        lower = min(waiting, key=self._last_served.__getitem__)
        self._last_served[lower] = self._contested_choices
        return lower

    def first(self, priority: int) -> T | None:
        queue = self._queues[priority]
        return queue[0] if queue else None

    def peek_if_uniform(self) -> T | None:
        """Return the next item if all items are known to have the same priority, and otherwise None.

        For speed, this checks only the priority that ``choose`` has last found to be the only one.
        """
        queue = self._queues[self._sole_priority]
        return queue[0] if queue and len(queue) == self.length else None

    def of(self, priority: int) -> Iterator[T]:
        """The items of one priority, in order."""
        return iter(self._queues[priority])

    def next(self) -> T:
        """The item to serve now. It stays in the queue, but counts as served. Raises ``IndexError``."""
        return self._queues[self.choose()][0]

    def take_from(self, priority: int) -> T:
        """Take the first item of a priority. Raises ``IndexError``."""
        item = self._queues[priority].popleft()
        self.length -= 1
        return item

    def take(self) -> T:
        """Take the item to serve now. Raises ``IndexError`` if the queue is empty."""
        return self.take_from(self.choose())

    def discard(self, priority: int, item: T) -> None:
        """Remove an item of a priority, wherever it stands. Raises ``ValueError`` if it is not there."""
        queue = self._queues[priority]
        # A full mailbox may drop its newest item for each message, so that case needs no search.
        if queue and queue[-1] is item:
            queue.pop()
        else:
            queue.remove(item)
        self.length -= 1

    def lowest_first(self, *, newest: bool) -> Iterator[T]:
        """All items, lower priorities first, each from its newest or its oldest."""
        for queue in self._queues:
            yield from reversed(queue) if newest else queue

    def clear(self) -> list[T]:
        """Remove and return all items, in the order of iteration."""
        items = list(self)
        for queue in self._queues:
            queue.clear()
        self.length = 0
        return items


class Waiting(Protocol):
    """A waiting sender. Its ticket number shows the order of arrival."""

    ticket: int

    def is_over(self) -> bool:
        """Whether the sender has stopped waiting, for whatever reason."""


Waiter = TypeVar("Waiter", bound=Waiting)


class TicketQueue(PriorityQueue[Waiter]):
    """A priority queue that orders each priority by ticket, so that an item that is put back regains its position."""

    __slots__ = ("_contested_rounds",)

    def __init__(self) -> None:
        super().__init__()
        self._contested_rounds = 0

    def choose_first(self) -> int:
        """The priority that begins a round, in which several senders are woken together.

        The items are senders that wait for room. The first one to wake may send in a loop, and use up all the room
        before the others run. If the highest priority began every round, the others could starve.
        The lower priorities therefore take turns to begin every eighth round.
        """
        if len(self._queues[self._sole_priority]) == self.length:
            return self._sole_priority
        *lower, highest = [priority for priority, queue in enumerate(self._queues) if queue]
        if not lower:
            self._sole_priority = highest
            return highest
        self._contested_rounds += 1
        promotions, remainder = divmod(self._contested_rounds, FAIRNESS_INTERVAL)
        if remainder:
            return highest
        return lower[promotions % len(lower)]

    def put(self, priority: int, item: Waiter) -> None:
        """Insert an item before all of its priority that have later tickets."""
        queue = self._queues[priority]
        index = len(queue)
        if queue and queue[-1].ticket > item.ticket:
            index = bisect_right(queue, item.ticket, key=lambda other: other.ticket)
        queue.insert(index, item)
        self.length += 1


class FullMailbox(Generic[Waiter]):
    """The sender's half of backpressure: messages from one node to an agent whose mailbox is full wait here.

    The receiver sends a priority ``level`` and an *allowance*. A message above that level is *exempt*, and passes
    freely. Each other message uses up one unit of the allowance, or waits until the receiver sends more.
    """

    def __init__(self) -> None:
        self.level = -1  # Every priority is exempt until the first allowance arrives.
        self._allowance = 0  # The receiver still allows this many messages.
        self._waiting: PriorityQueue[Waiter] = PriorityQueue()

    def update_allowance(self, priority: int, allowance: int) -> list[Waiter]:
        """Process the receiver's new allowance. Returns the senders that may continue, in order."""
        self.level = priority
        self._allowance += allowance
        return self._release_senders()

    @property
    def waiters(self) -> Iterator[Waiter]:
        """The senders that are held back, including those that have given up."""
        return iter(self._waiting)

    @property
    def has_allowance(self) -> bool:
        return self._allowance > 0 and not self._waiting

    def may_send(self, priority: int) -> bool:
        """Whether a message may be sent at once. If so, it counts against the allowance."""
        if priority > self.level:
            return True
        if self._waiting.length or not self._allowance:
            return False
        self._allowance -= 1
        return True

    def wait(self, priority: int, who: Waiter) -> None:
        self._waiting.put(priority, who)

    def give_back(self) -> list[Waiter]:
        """Return the allowance of a sender that sent nothing. Returns the senders that may continue instead."""
        self._allowance += 1
        return self._release_senders()

    def free(self) -> list[Waiter]:
        """Release all senders: the mailbox is no longer full. Returns them."""
        return self._waiting.clear()

    def _release_senders(self) -> list[Waiter]:
        released = []
        while self._waiting:
            priority = self._waiting.choose() if self._allowance else self._highest_exempt_priority()
            if priority is None:
                break
            waiter = self._waiting.take_from(priority)
            if waiter.is_over():
                continue
            if priority <= self.level:
                self._allowance -= 1
            released.append(waiter)
        return released

    def _highest_exempt_priority(self) -> int | None:
        """The highest waiting priority that the receiver no longer holds back."""
        urgent = (priority for priority in range(CRITICAL, self.level, -1) if self._waiting.first(priority) is not None)
        return next(urgent, None)


S = TypeVar("S", bound=Hashable)


class SenderAllowance(Struct, Generic[S], frozen=True):
    """An instruction to a sender: send ``allowance`` more messages of up to ``priority``, and then hold them back.

    An allowance of None releases the sender, which then need not hold back any messages.
    """

    source: S
    priority: int
    allowance: int | None


class _HeldSource(Struct):
    level: int  # The sender holds back messages up to this priority.
    allowance: int  # The sender may still send this many, as far as this node knows.


class MailboxBackpressure(Generic[S]):
    """The receiver's half of backpressure: tells the senders of one full mailbox to wait, and when to continue.

    A link's flow control window limits what a whole node takes in. With only that limit, the messages for one slow
    agent would fill the window, and block those for all other agents. So the senders to a full mailbox are *held*: they
    are told to keep their messages for that agent. Messages already on their way are still accepted.

    Once the mailbox is half empty, each held sender gets an equal share of the room as its *allowance*. When the
    mailbox is empty, a sender that has not used half of its share is released. Releasing all senders as soon as the
    mailbox is half empty would let each send a whole window, and the mailbox would swing between empty and full.

    For example, with a limit of 100 and two senders that send nothing more once they are held:

        queued  share  instruction to each sender
        100            hold back, with an allowance of 0
        50      25     25 more
        0       50     25 more, because its 25 are no more than half of the share

    If one of them then sends a single message, the mailbox empties again with 49 and 50 unused, and both are released.

    HIGH and CRITICAL messages are held back only if they alone fill a quarter of the mailbox, and until they have left.

    The methods return the instructions that the caller must send to the senders, in order.
    """

    def __init__(self, limit: int, limit_bytes: int) -> None:
        self._limit = limit
        self._limit_bytes = limit_bytes
        self.queued = 0
        self.queued_bytes = 0
        # These count only the waiting messages with a priority above NORMAL.
        self._urgent_count = self._urgent_bytes = 0
        # The waiting messages had this average size when the last one arrived.
        self._average_bytes = 1
        self._allot_threshold = limit // 2  # While more messages wait than this, ``allot_room`` has nothing to do.
        # These senders have been told to wait. Other classes may read the dictionary, but must not change it.
        self.held: dict[S, _HeldSource] = {}

    @property
    def is_full(self) -> bool:
        return self.queued >= self._limit or self.queued_bytes >= self._limit_bytes

    def arrived(
        self, source: S | None, count: int, size: int, priority: int = NORMAL, *, is_crowded: bool = False
    ) -> list[SenderAllowance[S]]:
        """Add ``count`` messages of ``size`` bytes in total. ``source`` is None if there is no sender to notify.

        The sender is told to wait if the mailbox is full, or if ``is_crowded`` says that the buffer of its link is
        filling up. It is told again only if higher priorities must now wait too.
        """
        self.queued += count
        self.queued_bytes += size
        if size:
            self._average_bytes = max(1, self.queued_bytes // self.queued)
        if priority > NORMAL:
            self._urgent_count += count
            self._urgent_bytes += size
        if source is None:
            return []

        # The messages use up allowance, so a threshold that ``allot_room`` has computed no longer holds.
        self._allot_threshold = self._limit // 2
        held = self.held.get(source)
        if held is not None:
            held.allowance = max(0, held.allowance - count)

        if not self.is_full and not is_crowded:
            # An allowance that was meant for large messages may be used up by small ones, and no departure need follow.
            if held is not None and not held.allowance and size and not self._is_half_full:
                return self.allot_room()
            return []
        level = CRITICAL if self._is_full_of_urgent else NORMAL
        if held is None:
            held = self.held[source] = _HeldSource(level, allowance=0)
        elif held.level >= level:
            return []
        held.level = level
        return [SenderAllowance(source, level, allowance=0)]

    def departed(self, count: int, size: int, priority: int = NORMAL) -> list[SenderAllowance[S]]:
        """Remove messages that no longer wait here."""
        self.queued -= count
        self.queued_bytes -= size
        if priority > NORMAL:
            self._urgent_count -= count
            self._urgent_bytes -= size
            if not self._urgent_count and self._is_half_full:
                return self._let_urgent_pass()
        if self.queued > self._allot_threshold:
            return []
        if self.queued < 0 or self.queued_bytes < 0:
            check(False, "flow control released more messages than were received")
        if not self.held or self.queued_bytes > self._limit_bytes // 2:
            return []
        return self.allot_room()

    def _let_urgent_pass(self) -> list[SenderAllowance[S]]:
        """Stop holding back urgent messages, which would otherwise wait for the backlog of lower priorities."""
        sources = [source for source, held in self.held.items() if held.level > NORMAL]
        for source in sources:
            self.held[source].level = NORMAL
        return [SenderAllowance(source, NORMAL, allowance=0) for source in sources]

    def allot_room(self) -> list[SenderAllowance[S]]:
        """Top up the held senders that run low to an equal share of the room. An empty mailbox releases the others."""
        room = min(self._limit - self.queued, (self._limit_bytes - self.queued_bytes) // self._average_bytes)
        share = max(1, room // len(self.held))
        updates: list[SenderAllowance[S]] = []
        for source, held in list(self.held.items()):
            is_running_low = held.allowance * 2 <= share
            holds_back_urgent = held.level > NORMAL
            if not self.queued and not is_running_low:
                del self.held[source]
                updates.append(SenderAllowance(source, CRITICAL, allowance=None))
            elif is_running_low or holds_back_urgent:
                top_up = max(0, share - held.allowance)
                held.allowance += top_up
                held.level = NORMAL
                updates.append(SenderAllowance(source, NORMAL, top_up))

        # Let ``departed`` skip this method until a sender runs low, or the mailbox is empty. Without further arrivals,
        # a sender runs low only when the shares have grown to twice its allowance.
        least_allowance = min((held.allowance for held in self.held.values()), default=0)
        room_needed = 2 * least_allowance * len(self.held)
        self._allot_threshold = max(0, min(self._limit // 2, self._limit - room_needed))
        return updates

    def passed(self, source: S, count: int) -> list[SenderAllowance[S]]:
        """Count ``count`` messages that went straight to a handler, without waiting in the mailbox.

        They use up their sender's allowance like any others, so the sender may now get more, or be released.
        """
        if source not in self.held:
            return []
        return self.arrived(source, count, size=0) + self.departed(count, size=0)

    def free(self) -> list[SenderAllowance[S]]:
        """Release all senders: the mailbox is closed."""
        updates = [SenderAllowance(source, CRITICAL, allowance=None) for source in self.held]
        self.held.clear()
        return updates

    def forget(self, source: S) -> None:
        self.held.pop(source, None)
        self._allot_threshold = self._limit // 2

    @property
    def _is_half_full(self) -> bool:
        return self.queued > self._limit // 2 or self.queued_bytes > self._limit_bytes // 2

    @property
    def _is_full_of_urgent(self) -> bool:
        return self._urgent_count * 4 >= self._limit or self._urgent_bytes * 4 >= self._limit_bytes
