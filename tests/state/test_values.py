"""A set or a map that is watched: what its reader gets, and what that costs."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from tests.state.protocol.crdt.reference import join
from tests.support.census import blocks_kept_by, counted_calls
from zmesh.errors import UsageError
from zmesh.state.api.codec import UNTYPED, decode_value, encode_value
from zmesh.state.api.watched_parts import PartsDelta, WatchedMap, WatchedSet
from zmesh.state.protocol import crdt, crdt_values
from zmesh.state.protocol.crdt import ItemKind, Shard
from zmesh.state.values import PartsView

KEY = "key"
VALUES = [1, "two", [3], {"four": 4}]


class Watched:
    """A set or a map on one replica, with its watch, and another replica that writes to it."""

    def __init__(self, kind: ItemKind = ItemKind.MAP, from_plain: Callable[[Any], Any] = UNTYPED.from_plain) -> None:
        self.kind = kind
        self.now_ms = 0
        self.here = Shard("a")
        self.there = Shard("b")
        self.view = PartsView(KEY, kind, lambda: self.now_ms)
        self.reader = WatchedMap(from_plain) if kind is ItemKind.MAP else WatchedSet()
        self.delta = None
        self.value = None

    def read(self) -> Any:
        delta = self.view.read(self.here)
        if delta != self.delta:
            self.delta = delta
            self.value = self.reader.apply(delta)
        return self.value

    def change(self, rng: random.Random) -> None:
        shard = rng.choice([self.here, self.there])
        name = b"%d" % rng.randrange(30)
        if self.kind is ItemKind.SET:
            name = encode_value(rng.choice([*VALUES, *range(30)]))
        what = rng.randrange(10)
        if what < 5:
            expires_ms = self.now_ms + rng.randrange(1, 50) if rng.random() < 0.3 else 0
            shard.put(KEY, self.kind, name, encode_value(rng.choice(VALUES)), rng.randrange(99), expires_ms)
        elif what < 7:
            shard.discard(KEY, self.kind, name)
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
        items = self.here.items(KEY)
        if self.kind is ItemKind.SET:
            return self.read() == list(map(decode_value, crdt_values.elements(items, self.now_ms)))
        fields = crdt_values.fields(items, self.now_ms)
        return list(self.read().items()) == [(name.decode(), decode_value(item.value)) for name, item in fields.items()]


@pytest.mark.computes
@pytest.mark.parametrize("most", [3, 10_000])
@pytest.mark.parametrize("kind", [ItemKind.MAP, ItemKind.SET])
def test_a_view_has_what_a_reader_of_everything_finds(
    most: int, kind: ItemKind, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(crdt, "MAX_TRACKED_CHANGES", most)
    for seed in range(50):
        watched = Watched(kind)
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
        watched.read()

    assert blocks_kept_by(replace) < 500
    watched.now_ms = 2 * 10**9
    assert (watched.here.find_expired(watched.now_ms), watched.read()) == ([KEY], {})


@dataclass(frozen=True)
class Box:
    content: Any


def test_each_reader_may_change_what_it_gets() -> None:
    watched = Watched(from_plain=Box)
    watched.here.put(KEY, ItemKind.MAP, b"list", encode_value([1]))
    watched.here.put(KEY, ItemKind.MAP, b"text", encode_value("a"))
    for number in range(2):
        watched.here.put(KEY, ItemKind.MAP, b"number", encode_value(number))
        value = watched.read()
        assert value == {"list": Box([1]), "number": Box(number), "text": Box("a")}
        value["list"].content.append(2)
        value.clear()


def test_a_map_is_invalid_until_its_invalid_field_is_replaced() -> None:
    def checked(plain: Any) -> Any:
        if plain is None:
            raise UsageError("not a number")
        return plain

    reader = WatchedMap(checked)
    for parts in {b"a": encode_value(None), b"b": encode_value(1)}, {b"c": encode_value(2)}:
        with pytest.raises(UsageError):
            reader.apply(PartsDelta(parts))
    assert reader.apply(PartsDelta({b"a": encode_value(0)})) == {"a": 0, "b": 1, "c": 2}


def test_a_resumed_watch_forgets_the_parts_that_were_removed_meanwhile() -> None:
    fields = WatchedMap(UNTYPED.from_plain)
    elements = WatchedSet()
    for name in "ab":
        assert fields.apply(PartsDelta({name.encode(): encode_value([])}, is_complete=True)) == {name: []}
        assert elements.apply(PartsDelta({encode_value([name]): b""}, is_complete=True)) == [[name]]


@pytest.mark.parametrize("from_plain", [UNTYPED.from_plain, Box])
@pytest.mark.parametrize("field", [b"7", b"7 is new"])
def test_a_change_costs_the_same_whatever_the_size(from_plain: Callable[[Any], Any], field: bytes) -> None:
    costs = []
    for size in (50, 1000):
        watched = Watched(from_plain=from_plain)
        for number in range(size):
            watched.here.put(KEY, ItemKind.MAP, b"%d" % number, encode_value(number))
        watched.read()
        watched.here.put(KEY, ItemKind.MAP, field, encode_value("new"))
        with counted_calls() as calls:
            watched.read()
        costs.append(len(calls))
        assert watched.delta.parts == {field: encode_value("new")}
    assert costs[1] <= costs[0]
