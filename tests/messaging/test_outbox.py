"""Senders that wait in a queue: what one of them is given and does not use, the next one gets."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.real_meshes import until
from zmesh.base.process.timers import Timers
from zmesh.messaging.mailboxes.full_mailboxes import FullMailboxes
from zmesh.messaging.protocol.backpressure import PriorityQueue
from zmesh.messaging.protocol.control_codec import AllowanceUpdate
from zmesh.messaging.waiters import PriorityLock, SendQueue


class Window(SendQueue):
    """Credit that the test grants."""

    __slots__ = ()

    def flush(self) -> None:
        """Nothing is pending."""

    def credit_wanted(self) -> None:
        """The test knows."""


Wait = Callable[[], Awaitable[None]]


def credit() -> tuple[Wait, Callable[[], None]]:
    window = Window(0)
    return lambda: window.wait_for_room(100), lambda: window.update_credit(100)


class Link(SimpleNamespace):
    __hash__ = object.__hash__


def room_in_a_mailbox(take_waiting: Any = lambda mailbox, above: []) -> tuple[Wait, Callable[[], None]]:
    mailboxes = FullMailboxes(Timers(asyncio.get_running_loop(), time.monotonic, failed=lambda name, error: None))
    link: Any = Link(full_mailboxes={}, end_record_group=list, take_waiting=take_waiting)
    mailboxes.receive_control(link, AllowanceUpdate(9, 1, 0))
    return lambda: mailboxes.enter(link, 9, 1), lambda: mailboxes.receive_control(link, AllowanceUpdate(9, 1, 1))


def lock_for_chunks() -> tuple[Wait, Callable[[], None]]:
    lock = PriorityLock()
    lock.is_taken = True  # by somebody else
    return lambda: lock.enter(1), lock.leave


def credit_and_then_room_in_a_mailbox() -> tuple[Wait, Callable[[], None]]:
    window = Window(0)

    def grant() -> None:
        _, grant_room = room_in_a_mailbox(window.take_waiting)
        assert not window.waiting_senders, "others may have the credit"
        window.update_credit(200)
        grant_room()

    return lambda: window.wait_for_room(100, 1, 9), grant


def lock_for_chunks_and_then_room_in_a_mailbox() -> tuple[Wait, Callable[[], None]]:
    lock = PriorityLock()
    lock.is_taken = True

    def grant() -> None:
        _, grant_room = room_in_a_mailbox(lock.take_waiting)
        lock.leave()
        assert not lock.is_taken, "others may send"
        grant_room()

    return lambda: lock.enter(1, 9), grant


def test_a_lock_is_given_by_priority_and_nobody_starves() -> None:
    """In the order in which a queue gives out what has these priorities."""
    priorities = [1, 3, 0, 2, 3, 3, 1, 3, 2, 3, 3, 0, 3, 3] * 3
    expected = PriorityQueue[int]()
    for number, priority in enumerate(priorities):
        expected.put(priority, number)

    async def order() -> list[int]:
        lock, got = PriorityLock(), list[int]()

        async def use(number: int, priority: int) -> None:
            await lock.enter(priority)
            got.append(number)
            lock.leave()

        await lock.enter(1)
        async with asyncio.TaskGroup() as users:
            for number, priority in enumerate(priorities):
                users.create_task(use(number, priority))
            await asyncio.sleep(0)
            lock.leave()
        return got

    assert asyncio.run(order()) == [expected.take() for _ in priorities]


@pytest.mark.parametrize(
    "make",
    [
        credit,
        room_in_a_mailbox,
        lock_for_chunks,
        credit_and_then_room_in_a_mailbox,
        lock_for_chunks_and_then_room_in_a_mailbox,
    ],
)
def test_the_room_of_a_sender_that_is_cancelled_goes_to_the_next(
    make: Callable[[], tuple[Wait, Callable[[], None]]],
) -> None:
    async def steps() -> None:
        wait, grant = make()
        first, second = asyncio.ensure_future(wait()), asyncio.ensure_future(wait())
        await asyncio.sleep(0)
        grant()  # enough for one of them
        first.cancel()  # before it could continue
        await until(second.done, "the other sender continues")
        assert first.cancelled()
        await second

    asyncio.run(steps())
