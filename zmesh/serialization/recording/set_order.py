"""Keeps the iteration order of the sets in a job's arguments and in the results of its operations.

Python orders a set by its members' hashes, and those of strings differ in each process. So the order that the job
first saw is recorded. A replay in which a set has another order gets a subclass that iterates in the recorded one.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final

import msgspec

from zmesh.serialization.mismatch import Mismatch
from zmesh.serialization.recording.canonical import canonical
from zmesh.serialization.wire import ATOMS, fields_of

# Orders are recorded for at most this many set members per value. A job that loops over more members could not record a
# step for each of them anyway.
MAX_MEMBERS: Final = 10_000
# The orders must be small, because they are stored beside a value that may be as large as the store allows.
MAX_ORDERS_BYTES: Final = 64 * 1024

# An order is a set's digest, and for each member in iteration order, its index after sorting by canonical form.
# For example, a set that iterates as "b", "c", "a" has the indexes [1, 2, 0].
Order = tuple[bytes, list[int]]


class _InRecordedOrder:
    """A mixin for sets that iterate in the order of ``ranks``. Members that were added later come last."""

    ranks: dict[Any, int]  # This maps each member to its position in the recorded iteration.

    def __iter__(self) -> Iterator[Any]:
        members = super().__iter__()  # type: ignore[misc]  # The other base class is a set.
        return iter(sorted(members, key=lambda member: self.ranks.get(member, len(self.ranks))))


class ReplayedSet(_InRecordedOrder, set[Any]):
    def pop(self) -> Any:
        if not self:
            return super().pop()
        first = next(iter(self))
        self.remove(first)
        return first

    def __repr__(self) -> str:
        if not self:
            return "set()"
        return "{" + ", ".join(map(repr, self)) + "}"


class ReplayedFrozenSet(_InRecordedOrder, frozenset[Any]):
    def __repr__(self) -> str:
        return "frozenset({" + ", ".join(map(repr, self)) + "})"


def record_set_orders(value: object) -> bytes:
    """Encode the orders of the sets in a value. The result is empty if no order depends on the process."""
    if type(value) in ATOMS:
        return b""
    orders: list[Order] = []
    room = MAX_MEMBERS

    def note(members: Any) -> Any:
        nonlocal room
        if len(members) <= room:
            room -= len(members)
            digest, sorted_members = _digest_and_sort(members)
            index_of = {member: index for index, member in enumerate(sorted_members)}
            orders.append((digest, [index_of[member] for member in members]))
        return members

    with suppress(Mismatch, RecursionError):
        _convert_sets(value, note)
    data = msgspec.msgpack.encode(orders) if orders else b""
    return data if len(data) <= MAX_ORDERS_BYTES else b""


def restore_set_orders(value: Any, data: bytes) -> Any:
    """The value with its sets in their recorded orders. Its mutable parts are changed in place."""
    if not data:
        return value
    # Each digest has a queue of orders, because equal sets may have had different ones.
    orders = defaultdict[bytes, deque[list[int]]](deque)
    for digest, indexes in msgspec.msgpack.decode(data, type=list[Order]):
        orders[digest].append(indexes)

    def reorder(members: Any) -> Any:
        digest, sorted_members = _digest_and_sort(members)
        if not orders[digest]:
            return members
        recorded = [sorted_members[index] for index in orders[digest].popleft()]
        if recorded == list(members):
            return members
        replayed = ReplayedSet(members) if type(members) is set else ReplayedFrozenSet(members)
        replayed.ranks = {member: rank for rank, member in enumerate(recorded)}
        return replayed

    with suppress(Mismatch, RecursionError):
        return _convert_sets(value, reorder)
    return value


def _digest_and_sort(members: Any) -> tuple[bytes, list[Any]]:
    """A digest of a set, and its members in an order that is the same in any process."""
    forms = {member: canonical(member) for member in members}
    digest = hashlib.blake2b(b"".join(sorted(forms.values())), digest_size=8).digest()
    return digest, sorted(members, key=forms.__getitem__)


def _convert_sets(value: Any, convert: Callable[[Any], Any]) -> Any:
    """Convert each set that may have another order in another process. Numbers have the same hashes everywhere."""
    if type(value) in (set, frozenset):
        is_stable = len(value) < 2 or all(type(member) in (int, float) for member in value)
        return value if is_stable else convert(value)
    if type(value) is list and ATOMS.issuperset(map(type, value)):
        return value
    parts: Any
    if isinstance(value, list | tuple | deque):
        parts = enumerate(value)
    elif isinstance(value, dict):
        parts = value.items()
    else:
        parts = (fields_of(value) or {}).items()
    changed = {}
    for key, part in parts:
        if type(part) in ATOMS:
            continue
        converted = _convert_sets(part, convert)
        if converted is not part:
            changed[key] = converted
    if not changed:
        return value
    return _replace_parts(value, changed)


def _replace_parts(value: Any, changed: dict[Any, Any]) -> Any:
    """Replace parts in place, even in a frozen instance. Only a tuple is copied."""
    if isinstance(value, tuple):
        return tuple.__new__(type(value), [changed.get(index, part) for index, part in enumerate(value)])
    for key, part in changed.items():
        if isinstance(value, list | deque | dict):
            value[key] = part
        elif isinstance(value, msgspec.Struct):
            msgspec.structs.force_setattr(value, key, part)
        else:
            object.__setattr__(value, key, part)
    return value
