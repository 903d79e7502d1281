"""Finds the stopped nodes whose shared state no running node has.

A node that stops records its holders: for each shard, the nodes that have all its data. A holder keeps that data, and
names further holders when it stops itself. So if A has handed over to B, and B to C, then C alone has the state of all.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from zmesh.state.storage import Holders


def stranded_nodes(stopped: Mapping[str, Holders | None], is_running: Callable[[str], bool]) -> list[str]:
    """Return enough of the ``stopped`` nodes that, with them, running nodes have the state of all."""
    # Prefer the nodes that have state for which they know no holder, because those must run in any case.
    remaining = sorted(stopped, key=lambda name: _is_held(stopped[name], lambda _holder: True))
    stranded: list[str] = []

    def is_available(name: str) -> bool:
        return name not in remaining if name in stopped else is_running(name)

    while remaining:
        covered = [name for name in remaining if _is_held(stopped[name], is_available)]
        if not covered:
            stranded.append(remaining.pop(0))
        for name in covered:
            remaining.remove(name)
    return stranded


def _is_held(holders: Holders | None, is_available: Callable[[str], bool]) -> bool:
    return holders is not None and all(any(map(is_available, nodes)) for nodes in holders)
