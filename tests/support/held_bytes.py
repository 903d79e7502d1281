"""Measures how much data an object keeps alive, without knowing where it keeps it."""

from __future__ import annotations

import gc
import logging
from collections.abc import Iterable
from types import CodeType, FunctionType, ModuleType

# These lead to everything in the process.
SHARED = (type, ModuleType, CodeType, logging.Logger)


def held_bytes(roots: Iterable[object], boundary: tuple[type, ...]) -> int:
    """Add up the byte strings that are reachable from ``roots`` without passing an instance of ``boundary``."""
    total = 0
    seen = set()
    waiting = list(roots)
    stops = SHARED + boundary
    while waiting:
        found = waiting.pop()
        kind = type(found)
        if kind in (int, str, float) or id(found) in seen:
            continue
        seen.add(id(found))
        if kind in (bytes, bytearray):
            total += len(found)
        elif kind is FunctionType:
            waiting += found.__closure__ or ()
        elif not issubclass(kind, stops):
            waiting += gc.get_referents(found)
            # The garbage collector does not list the fields of a msgspec struct with ``gc=False``.
            if not gc.is_tracked(found):
                waiting += [getattr(found, name) for name in getattr(kind, "__struct_fields__", ())]
    return total
