"""Finds the stopped nodes whose shared state no running node has.

A node that stops records its holders: for each shard, the nodes that have all its data. A holder keeps that data, and
names further holders when it stops itself. So if A has handed over to B, and B to C, then C alone has the state of all.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from collections.abc import Set as AbstractSet
from itertools import chain

from zmesh.state.storage import Holders


def stranded_nodes(stopped: Mapping[str, Holders | None], is_running: Callable[[str], bool]) -> list[str]:
    """Return enough of the ``stopped`` nodes that, with them, running nodes have the state of all."""
    held_by: dict[str, list[str]] = {}
    for name, holders in stopped.items():
        for holder in chain.from_iterable(holders or ()):
            held_by.setdefault(holder, []).append(name)
    available = {holder for holder in held_by if holder not in stopped and is_running(holder)}

    def cover(candidates: list[str]) -> None:
        """Find the nodes that have become available. A node is checked again only if one of its holders has."""
        while candidates:
            name = candidates.pop()
            if name not in available and _is_held(stopped[name], available):
                available.add(name)
                candidates += held_by.get(name, ())

    cover(list(stopped))
    stranded = []
    # Prefer the nodes that have state for which they know no holder, because those must run in any case.
    remaining = [name for name in stopped if name not in available]
    for name in sorted(remaining, key=lambda name: _is_held(stopped[name], held_by.keys())):
        if name not in available:
            stranded.append(name)
            available.add(name)
            cover(list(held_by.get(name, ())))
    return stranded


def _is_held(holders: Holders | None, available: AbstractSet[str]) -> bool:
    return holders is not None and not any(map(available.isdisjoint, holders))
