"""A set or a map that is watched: what its reader gets, and what that costs."""

from __future__ import annotations

import random
import sys
from collections.abc import Callable
from typing import Any

import pytest

from tests.state.protocol.crdt.reference import join
from tests.support.census import blocks_kept_by
from zmesh.state.api.codec import decode_value, encode_value
from zmesh.state.protocol import crdt, crdt_values
from zmesh.state.protocol.crdt import ItemKind, Items, Shard
from zmesh.state.values import PartsView

KEY = "key"
VALUES = [1, "two", [3], {"four": 4}]


class Watched:
    """A map on one replica, with its view, and another replica that writes to it."""

    def __init__(self) -> None:
        self.now_ms = 0
        self.here = Shard("a")
        self.there = Shard("b")
        self.view = PartsView(KEY, ItemKind.MAP, self.parts, self.decode, lambda: self.now_ms)

    def parts(self, items: Items, now_ms: int) -> dict[bytes, bytes | int]:
        return {name: item.value for name, item in crdt_values.fields(items, now_ms).items()}

    def decode(self, name: bytes, data: bytes | int) -> tuple[bytes, Any]:
        return name, decode_value(data)

    def change(self, rng: random.Random) -> None:
        shard = rng.choice([self.here, self.there])
        name = b"%d" % rng.randrange(30)
        what = rng.randrange(10)
        if what < 5:
            expires_ms = self.now_ms + rng.randrange(1, 50) if rng.random() < 0.3 else 0
            shard.put(KEY, ItemKind.MAP, name, encode_value(rng.choice(VALUES)), rng.randrange(99), expires_ms)
        elif what < 7:
            shard.discard(KEY, ItemKind.MAP, name)
        elif what < 8:
            self.now_ms += 10
        elif shard.begin_commit() is not None:
            shard.committed()
            join(*((self.here, self.there) if shard is self.there else (self.there, self.here)))
        if rng.random() < 0.05:
            shard.expire(self.now_ms - 20)
        if rng.random() < 0.01:
            self.here.delete(KEY)

    def agrees(self) -> bool:
        parts = self.parts(self.here.items(KEY), self.now_ms)
        return self.view.read(self.here) == [self.decode(*part) for part in parts.items()]


@pytest.mark.computes
@pytest.mark.parametrize("most", [3, 10_000])
def test_a_view_has_what_a_reader_of_everything_finds(most: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(crdt, "MAX_TRACKED_CHANGES", most)
    for seed in range(50):
        watched = Watched()
        rng = random.Random(seed)
        for step in range(200):
            watched.change(rng)
            if rng.random() < 0.5:
                assert watched.agrees(), f"seed {seed}, step {step}"
        watched.view.close()
        assert not watched.here.trackers


def test_a_replaced_field_with_a_ttl_keeps_no_memory_in_the_shard_or_the_view() -> None:
    watched = Watched()

    def replace(number: int) -> None:
        watched.here.put(KEY, ItemKind.MAP, b"field", encode_value(1), number, 10**9 + number)
        watched.here.begin_commit()
        watched.here.committed()
        watched.view.read(watched.here)

    assert blocks_kept_by(replace) < 500
    watched.now_ms = 2 * 10**9
    assert (watched.here.find_expired(watched.now_ms), watched.view.read(watched.here)) == ([KEY], [])


def test_each_reader_may_change_what_it_gets() -> None:
    watched = Watched()
    watched.here.put(KEY, ItemKind.MAP, b"field", encode_value([1]))
    for _ in range(2):
        ((_, value),) = watched.view.read(watched.here)
        assert value == [1]
        value.append(2)


def calls_of(function: Callable[[], Any]) -> int:
    calls = []
    sys.setprofile(lambda frame, event, argument: calls.append(event))
    try:
        function()
    finally:
        sys.setprofile(None)
    return len(calls)


def test_a_change_costs_the_same_whatever_the_size() -> None:
    costs = []
    for size in (50, 1000):
        watched = Watched()
        for number in range(size):
            watched.here.put(KEY, ItemKind.MAP, b"%d" % number, encode_value(number))
        watched.view.read(watched.here)
        watched.here.put(KEY, ItemKind.MAP, b"7", encode_value("new"))
        costs.append(calls_of(lambda watched=watched: watched.view.read(watched.here)))
    assert costs[0] == costs[1]
