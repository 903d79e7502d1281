"""The recipe for locks: keys that wait for their turn."""

from __future__ import annotations

from random import Random

import pytest

from zmesh.state.protocol.kv_codec import decode_command, decode_reads, encode_command
from zmesh.state.protocol.kv_store import (
    AgeRange,
    Delete,
    GrantLease,
    KeyValue,
    KeyValueStore,
    Put,
    Range,
    ReadResult,
    RevokeLease,
    Txn,
    TxnDone,
)
from zmesh.state.strong import locks

PREFIX = "lock/printer/"


class Contenders:
    """Leases that want one lock."""

    def __init__(self, count: int) -> None:
        self.store = KeyValueStore()
        for _ in range(count):
            self.store.apply(self.store.applied + 1, GrantLease(1000))

    def enter(self, lease: int) -> int:
        done = self.store.apply(self.store.applied + 1, locks.enter(PREFIX, lease))
        assert isinstance(done, TxnDone)
        return done.revision

    def leave(self, lease: int) -> None:
        self.store.apply(self.store.applied + 1, RevokeLease(lease))

    def waiting(self) -> tuple[KeyValue, ...]:
        (found,) = self.store.read((Range(PREFIX),)).answers
        assert isinstance(found, ReadResult)
        return found.items

    @property
    def holder(self) -> int:
        held = locks.holder(self.waiting())
        return held.lease if held is not None else 0


def test_they_hold_it_in_the_order_in_which_they_came() -> None:
    some = Contenders(3)
    tokens = {lease: some.enter(lease) for lease in (2, 3, 1)}
    assert some.holder == 2
    ahead = locks.ahead_of(some.waiting(), tokens[1])
    assert ahead is not None
    assert ahead.lease == 3
    assert locks.ahead_of(some.waiting(), tokens[2]) is None
    some.leave(2)
    assert some.holder == 3
    some.leave(3)
    assert some.holder == 1
    some.leave(1)
    assert some.holder == 0


def test_a_range_by_age_is_a_plain_range_in_the_log() -> None:
    """A stored log must always be applied with the same result."""
    read = AgeRange(PREFIX, count=2, created_by=7)
    data = encode_command(Txn((), (read,)))
    assert decode_command(data) == Txn((), (Range(PREFIX),))
    assert decode_reads(data) == (read,)


def tokens_of_holders(seed: int) -> list[int]:
    """The token of each who comes to hold the lock, while some come, and some go."""
    some = Contenders(40)
    random = Random(seed)
    tokens = dict[int, int]()
    held = list[int]()
    for _ in range(200):
        lease = random.choice([random.randint(1, 40), some.holder])
        if random.random() < 0.7 and lease in some.store.leases:
            tokens[lease] = tokens.get(lease) or some.enter(lease)
        else:
            some.leave(lease)
        holder = some.holder
        if holder and (not held or held[-1] != tokens[holder]):
            held.append(tokens[holder])
    return held


def test_tokens_grow_with_each_holder(monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in range(20):
        held = tokens_of_holders(seed)
        assert len(held) > 5
        assert held == sorted(held)
    monkeypatch.setattr(locks, "queue_position", lambda item: item.key)
    assert any(held != sorted(held) for held in map(tokens_of_holders, range(20))), "in another order they do not"


def test_reads_by_age_equal_a_scan_while_queues_grow_and_shrink() -> None:
    random = Random(1)
    keys = KeyValueStore()
    for index in range(1, 1200):
        is_growing = index // 200 % 2 == 0
        names = [f"{random.choice(['a/', 'a/b/', 'c/'])}{number}" for number in random.sample(range(40), 3)]
        keys.apply(index, Txn((), tuple(Put(name, b"") if is_growing else Delete(name) for name in names)))
        prefix = random.choice(["a/", "a/b/", "c/"])
        after = random.choice(["", "", f"{prefix}2"])
        created_by = random.choice([0, random.randint(1, keys.revision)])
        read = AgeRange(prefix, after, count=random.randint(1, 3), created_by=created_by)
        found, scanned = keys.read((read, Range(prefix, after))).answers
        assert list(found.items) == read.select(scanned.items)
