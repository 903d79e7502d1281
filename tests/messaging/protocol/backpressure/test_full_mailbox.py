"""A full mailbox holds its senders back: it stays bounded, nobody is held for ever, and each gets its share."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zmesh.messaging.protocol.backpressure import FullMailbox, MailboxBackpressure, SenderAllowance

LIMIT = 20
WINDOW = 15  # messages that one sender can have under way
BIG = 1 << 40


@dataclass
class One:
    over: bool = False

    def is_over(self) -> bool:
        return self.over


@dataclass
class Sender:
    """Sends as fast as it may, over a link that delays what is said in both directions."""

    full_mailbox: FullMailbox[One] | None = None
    under_way: int = 0
    updates: deque[SenderAllowance[int]] = field(default_factory=deque)
    sent: int = 0
    waits: One | None = None

    def hear(self) -> None:
        update = self.updates.popleft()
        if update.allowance is None:
            self._go(self.full_mailbox.free() if self.full_mailbox else [])
            self.full_mailbox = None
        else:
            self.full_mailbox = self.full_mailbox or FullMailbox()
            self._go(self.full_mailbox.update_allowance(update.priority, update.allowance))

    def _go(self, gone: list[One]) -> None:
        for one in gone:
            assert one is self.waits
            self.waits = None
            self._send()

    def _send(self) -> None:
        self.under_way += 1
        self.sent += 1

    def send(self) -> None:
        if self.waits is not None or self.under_way >= WINDOW:
            return
        if self.full_mailbox is None or self.full_mailbox.may_send(1):
            self._send()
        else:
            self.waits = One()
            self.full_mailbox.wait(1, self.waits)


class World:
    def __init__(self, senders: int, seed: int) -> None:
        self.pressure: MailboxBackpressure[int] = MailboxBackpressure(LIMIT, BIG)
        self.senders = [Sender() for _ in range(senders)]
        self.random = random.Random(seed)
        self.most = 0
        self.handled = 0

    def tell(self, allowances: list[SenderAllowance[int]]) -> None:
        for update in allowances:
            self.senders[update.source].updates.append(update)

    def step(self, handles: float) -> None:
        number = self.random.randrange(len(self.senders))
        sender = self.senders[number]
        what = self.random.random()
        if what < handles:
            if self.pressure.queued:
                self.handled += 1
                self.tell(self.pressure.departed(1, 1))
        elif what < handles + (1 - handles) / 3:
            sender.send()
        elif what < handles + (1 - handles) * 2 / 3 and sender.under_way:
            sender.under_way -= 1
            self.tell(self.pressure.arrived(number, 1, 1))
        elif sender.updates:
            sender.hear()
        self.most = max(self.most, self.pressure.queued)


SEEDS = st.integers(0, 1 << 30)


@settings(max_examples=40)
@given(SEEDS, st.integers(1, 8))
def test_a_mailbox_never_holds_more_than_its_limit_and_what_was_under_way(seed: int, senders: int) -> None:
    world = World(senders, seed)
    for _ in range(3000):
        world.step(0.05)
    assert world.most <= LIMIT + senders * (WINDOW + 1)


@settings(max_examples=40)
@given(SEEDS, st.integers(1, 8))
def test_while_its_senders_have_something_it_holds_no_more_than_its_limit(seed: int, senders: int) -> None:
    world = World(senders, seed)
    for _ in range(2000):
        world.step(0.05)
    while world.pressure.queued > LIMIT // 2:
        world.step(0.5)
    world.most = 0
    for _ in range(4000):
        world.step(0.05)
    assert world.most <= LIMIT + senders


@pytest.mark.slow
@settings(max_examples=40)
@given(SEEDS, st.integers(1, 8))
def test_whoever_was_held_continues_and_all_get_their_share(seed: int, senders: int) -> None:
    world = World(senders, seed)
    for _ in range(2000):
        world.step(0.05)
    before = [sender.sent for sender in world.senders]
    for _ in range(6000 * senders):
        world.step(0.3)
    gained = [sender.sent - sent for sender, sent in zip(world.senders, before, strict=True)]
    assert min(gained) > 0
    assert min(gained) * 4 > max(gained)


def bound_broken(world: World) -> bool:
    for _ in range(5000):
        world.step(0.02)
    return world.most > LIMIT + len(world.senders) * (WINDOW + 1)


def runs_dry(world: World) -> bool:
    """Whether handlers often wait though senders that are held have something for them."""
    return dry_rounds(world) > 100


def _takes_all(
    self: MailboxBackpressure[int], source: int | None, count: int, size: int, priority: int = 1
) -> list[SenderAllowance[int]]:
    self.queued += count
    self.queued_bytes += size
    return []


def _never(*_arguments: object) -> list[SenderAllowance[int]]:
    return []


@pytest.mark.parametrize(
    ("rule", "without", "notices"),
    [
        pytest.param("arrived", _takes_all, bound_broken, id="hold"),
        pytest.param("allot_room", _never, runs_dry, id="release at the half"),
    ],
)
def test_each_rule_is_needed(
    monkeypatch: pytest.MonkeyPatch, rule: str, without: object, notices: Callable[[World], bool]
) -> None:
    assert not notices(World(3, 1))
    monkeypatch.setattr(MailboxBackpressure, rule, without)
    assert notices(World(3, 1))


def dry_rounds(world: World) -> int:
    """How often the mailbox is empty while a sender is held back."""
    dry = 0
    for _ in range(3000):
        world.step(0.05)
    for _ in range(20_000):
        world.step(0.15)
        dry += not world.pressure.queued and any(sender.waits for sender in world.senders)
    return dry


def test_urgent_messages_are_held_only_where_they_fill_the_mailbox_themselves() -> None:
    pressure: MailboxBackpressure[str] = MailboxBackpressure(8, BIG)
    assert pressure.arrived("a", 7, 7) == []
    assert pressure.arrived("a", 1, 1) == [SenderAllowance("a", 1, 0)]
    assert pressure.arrived("a", 20, 20) == []
    assert pressure.arrived("a", 1, 1, 2) == []
    assert pressure.arrived("a", 1, 1, 3) == [SenderAllowance("a", 3, 0)]
    assert pressure.departed(1, 1, 3) == []
    assert pressure.departed(1, 1, 2) == [SenderAllowance("a", 1, 0)], "no urgent message is left"
    assert pressure.departed(23, 23) == []
    assert pressure.departed(1, 1) == [SenderAllowance("a", 1, 4)]
    assert pressure.departed(4, 4) == [SenderAllowance("a", 1, 4)]
    assert "a" in pressure.held
    assert pressure.arrived("a", 1, 1) == []
    assert pressure.departed(1, 1) == [SenderAllowance("a", 3, None)], "it has not used half of its share"
    assert "a" not in pressure.held


def test_bytes_fill_a_mailbox_as_well() -> None:
    pressure: MailboxBackpressure[str] = MailboxBackpressure(1000, 100)
    assert pressure.arrived("a", 2, 100) == [SenderAllowance("a", 1, 0)]
    assert pressure.arrived("b", 1, 50) == [SenderAllowance("b", 1, 0)]
    assert pressure.departed(2, 100) == [SenderAllowance("a", 1, 1), SenderAllowance("b", 1, 1)]
    pressure.forget("a")
    assert pressure.departed(1, 50) == [SenderAllowance("b", 1, 1)]
    assert pressure.free() == [SenderAllowance("b", 3, None)]


def test_an_emptied_mailbox_allows_only_as_many_messages_as_it_has_room_for() -> None:
    pressure: MailboxBackpressure[str] = MailboxBackpressure(1000, 100)
    pressure.arrived("a", 2, 100)
    assert pressure.departed(2, 100) == [SenderAllowance("a", 1, 2)]


def test_who_passes_a_hold_and_who_takes_the_place_of_one_that_has_gone() -> None:
    full_mailbox: FullMailbox[One] = FullMailbox()
    assert full_mailbox.update_allowance(1, 1) == []
    assert full_mailbox.may_send(3)
    assert full_mailbox.may_send(1)
    assert not full_mailbox.may_send(1)
    first, gone, urgent, last = (One() for _ in range(4))
    for priority, one in ((1, first), (1, gone), (2, urgent), (1, last)):
        full_mailbox.wait(priority, one)
    gone.over = True
    assert full_mailbox.update_allowance(3, 1) == [urgent]
    assert full_mailbox.give_back() == [first]
    assert full_mailbox.update_allowance(1, 1) == [last]
    assert full_mailbox.free() == []


def test_who_is_held_is_told_more_where_its_messages_do_not_wait() -> None:
    pressure: MailboxBackpressure[str] = MailboxBackpressure(4, BIG)
    for _ in range(4):
        pressure.arrived("a", 1, 1)
    updates = [update for _ in range(4) for update in pressure.departed(1, 1)]
    left = sum(update.allowance or 0 for update in updates)
    assert "a" in pressure.held
    for _ in range(20):
        assert left > 0, "it would wait for ever"
        left -= 1
        for update in pressure.passed("a", 1):
            left = 1000 if update.allowance is None else left + update.allowance
    assert pressure.passed("b", 1) == []
    assert pressure.queued == 0


@pytest.mark.parametrize("seed", range(5))
def test_no_departure_leaves_room_unallotted(seed: int) -> None:
    rng = random.Random(seed)
    pressure = MailboxBackpressure(40, 4000)
    for _ in range(3000):
        if not pressure.queued or rng.random() < 0.04:
            count = rng.randrange(1, 45)
            pressure.arrived(rng.choice("abc"), count, count)
        elif rng.random() < 0.02:
            pressure.forget(rng.choice("abc"))
        else:
            pressure.departed(1, 1)
            if pressure.held and 0 < pressure.queued <= 20:
                assert all(
                    2 * held.allowance > (40 - pressure.queued) // len(pressure.held) for held in pressure.held.values()
                )
