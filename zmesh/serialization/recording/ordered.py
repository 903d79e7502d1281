"""The sorted encoding that identifies steps and spawned jobs."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Mapping
from typing import Final

import msgspec

from zmesh.serialization import wire
from zmesh.serialization.wire import UNWRITABLE


def write_in_order(value: object) -> bytes:
    """Encode a value with its keys and set members sorted. Raises ``Mismatch``.

    These bytes identify a job's step in the storage formats 3 and 4, so they must never change.
    """
    try:
        return _encode_sorted(value)
    except UNWRITABLE:
        # msgspec sorts only keys that are strings, and members that can be compared. The rest is sorted below.
        # Writing the whole value first raises ``Mismatch`` if the cause is instead that it cannot be serialized.
        unsorted = _write_unsorted(value)
    if isinstance(value, Mapping):
        return wire.write(sorted(map(write_in_order, value.items())))
    if isinstance(value, set | frozenset):
        return wire.write(sorted(map(write_in_order, value)))
    if isinstance(value, list | tuple | deque):
        return wire.write(list(map(write_in_order, value)))
    if isinstance(value, msgspec.Struct):
        return write_in_order(msgspec.structs.asdict(value))
    if dataclasses.is_dataclass(value):
        return write_in_order({field.name: getattr(value, field.name) for field in dataclasses.fields(value)})
    if wire.is_model(type(value)):
        return write_in_order(wire.dump_model(value))
    return unsorted


def _write_unsorted(value: object) -> bytes:
    try:
        return wire.write_in_utc(value)
    except UNWRITABLE:
        # This call raises a ``Mismatch`` that says what is wrong.
        return wire.write(value)


_encode_sorted: Final = msgspec.msgpack.Encoder(enc_hook=wire.plain, order="deterministic").encode
