"""A simple reference: a replica is the set of all writes that it has heard of, each with those that its writer had."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from zmesh.state.protocol import crdt_values
from zmesh.state.protocol.causal_context import CausalContext, Dot
from zmesh.state.protocol.crdt import CrdtItem, Delta, ItemKind, Shard
from zmesh.state.protocol.crdt_values import put_versioned, siblings

KEYS = {kind: kind.name.lower() for kind in ItemKind if kind not in (ItemKind.DOCUMENT, ItemKind.MARKER)}
NAMED = (ItemKind.SET, ItemKind.MAP)
Value = object


@dataclass(frozen=True)
class Write:
    """``is_removal``: of whatever of that kind and name had been heard of."""

    number: int
    kind: ItemKind
    name: bytes
    amount: int
    is_removal: bool
    history: frozenset[Write] = field(repr=False, hash=False, compare=False)


class Replica:
    """A shard, and beside it what it must be equal to."""

    def __init__(self, name: str) -> None:
        self.shard = Shard(name)
        self.heard: frozenset[Write] = frozenset()

    def write(self, number: int, kind: ItemKind, name: bytes, is_removal: bool) -> None:
        """The number is the value, the amount and the stamp."""
        key = KEYS[kind]
        shard = self.shard
        name = name if kind in NAMED else b""
        is_removal = is_removal and kind != ItemKind.COUNTER
        written = Write(number, kind, name, number, is_removal, self.heard)
        if is_removal:
            shard.discard(key, kind, name)
        elif kind == ItemKind.COUNTER:
            shard.increment(key, number)
        elif kind == ItemKind.VERSIONED:
            put_versioned(shard, key, b"%d" % number, number)
        else:
            shard.put(key, kind, name, b"%d" % number, number)
        self.heard |= {written}

    def commit(self) -> Delta:
        """What may be sent."""
        return self.shard.committed().delta if self.shard.begin_commit() is not None else ()

    def join(self, other: Replica) -> None:
        """All that the other one has committed."""
        join(self.shard, other.shard)
        self.heard |= other.heard

    def read(self) -> dict[ItemKind, Value]:
        """What users see."""
        return {kind: VIEWS[kind](self.shard, key) for kind, key in KEYS.items()}

    def expected(self) -> dict[ItemKind, Value]:
        """What they must see."""
        return {kind: _expected(kind, [write for write in self.heard if write.kind == kind]) for kind in KEYS}


def join(shard: Shard, other: Shard) -> None:
    """The whole state at once: (s and s') + (s minus c') + (s' minus c)."""
    for key in dict.fromkeys([*shard.all_keys(), *other.all_keys()]):
        shard.join_key(key, other.committed_items(key).values(), other.committed_context)
    shard.join_context(other.committed_context)


def state(shard: Shard) -> tuple[dict[str, dict[Dot, CrdtItem]], CausalContext]:
    """All there is, to be compared."""
    return {key: dict(shard.items(key)) for key in sorted(shard.all_keys())}, shard.context


VIEWS: dict[ItemKind, Callable[[Shard, str], Value]] = {
    ItemKind.COUNTER: lambda shard, key: shard.total(key),
    ItemKind.FLAG: lambda shard, key: crdt_values.is_enabled(shard.items(key), 0),
    ItemKind.REGISTER: lambda shard, key: getattr(crdt_values.latest(shard.items(key), 0), "value", None),
    ItemKind.MULTI_REGISTER: lambda shard, key: [item.value for item in crdt_values.concurrent(shard.items(key), 0)],
    ItemKind.SET: lambda shard, key: crdt_values.elements(shard.items(key), 0),
    ItemKind.MAP: lambda shard, key: {
        name: item.value for name, item in crdt_values.fields(shard.items(key), 0).items()
    },
    ItemKind.VERSIONED: lambda shard, key: [item.value for item in siblings(shard.items(key), 0)],
}


def _expected(kind: ItemKind, heard: list[Write]) -> Value:
    if kind == ItemKind.COUNTER:
        return sum(write.amount for write in heard)
    live = {name: _live(write for write in heard if write.name == name) for name in sorted({w.name for w in heard})}
    live = {name: writes for name, writes in live.items() if writes}
    if kind == ItemKind.FLAG:
        return bool(live)
    if kind == ItemKind.SET:
        return list(live)
    if kind == ItemKind.MAP:
        return {name: writes[-1] for name, writes in live.items()}
    values = live.get(b"", [])
    if kind != ItemKind.REGISTER:
        return values
    return values[-1] if values else None


def _live(writes: Iterable[Write]) -> list[bytes]:
    """The values that nobody had heard of who wrote or removed, oldest first."""
    heard = list(writes)
    numbers = [w.number for w in heard if not w.is_removal and not any(w in other.history for other in heard)]
    return [b"%d" % number for number in sorted(numbers)]
