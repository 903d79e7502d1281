"""A graph that says which operation comes before which, and why. A cycle in it proves a violation."""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

# The search for a short cycle starts from at most this many operations.
MAX_STARTS: Final = 200


class Edge(NamedTuple):
    """Operation ``source`` comes before ``target``, for the reason ``why``. Operations are given by their indexes."""

    source: int
    target: int
    kind: str  # Each checker names its own kinds, such as "cause". A search follows only the kinds that it is given.
    why: str


class Graph:
    """Edges between operations. Two operations may have several, of different kinds."""

    def __init__(self, size: int) -> None:
        self.edges: list[list[Edge]] = [[] for _ in range(size)]

    def add(self, source: int, target: int, kind: str, why: str) -> None:
        """Add an edge, unless both ends are the same."""
        if source != target:
            self.edges[source].append(Edge(source, target, kind, why))

    def path(self, start: int, end: int, kinds: tuple[str, ...]) -> list[Edge] | None:
        """Return the shortest non-empty path along edges of these kinds, or None. The search is breadth-first."""
        # Each visited operation maps to the edge that first led to it.
        reached_by: dict[int, Edge] = {}
        waiting = deque([start])
        while waiting:
            for edge in self.edges[waiting.popleft()]:
                if edge.kind in kinds and edge.target not in reached_by:
                    reached_by[edge.target] = edge
                    if edge.target == end:
                        return _path_back(reached_by, start, end)
                    waiting.append(edge.target)
        return None

    def cycle(self, kinds: tuple[str, ...], once: str | None = None) -> list[Edge] | None:
        """Return a short cycle of edges of these kinds, or None if none is found.

        If ``once`` is given, the cycle must also have exactly one edge of that kind.
        """
        if once is not None:
            return self._cycle_with_one_edge_of(once, kinds)
        candidates = self._cycle_candidates(kinds)
        if not candidates:
            return None
        # The first start is certain to be on a cycle. The others may be on shorter ones.
        starts = [self._on_a_cycle(candidates, kinds), *list(candidates)[:MAX_STARTS]]
        cycles = [self.path(start, start, kinds) for start in starts]
        found = [cycle for cycle in cycles if cycle is not None]
        return min(found, key=len)

    def _cycle_with_one_edge_of(self, kind: str, other_kinds: tuple[str, ...]) -> list[Edge] | None:
        """Return a short cycle that begins with an edge of ``kind``, and returns by edges of ``other_kinds``."""
        candidates = self._cycle_candidates((*other_kinds, kind))
        first_edges = [edge for node in candidates for edge in self.edges[node] if edge.kind == kind]
        cycles = []
        for edge in first_edges[:MAX_STARTS]:
            way_back = self.path(edge.target, edge.source, other_kinds)
            if way_back:
                cycles.append([edge, *way_back])
        return min(cycles, key=len, default=None)

    def _cycle_candidates(self, kinds: tuple[str, ...]) -> dict[int, None]:
        """The operations on cycles and on paths between cycles, found by removing all others (Kahn, 1962)."""
        following = [[edge.target for edge in edges if edge.kind in kinds] for edges in self.edges]
        preceding: list[list[int]] = [[] for _ in self.edges]
        for node, targets in enumerate(following):
            for target in targets:
                preceding[target].append(node)
        candidates = dict.fromkeys(range(len(self.edges)))
        # The first pass repeatedly removes operations without predecessors, and the second those without successors.
        for into, out_of in ((preceding, following), (following, preceding)):
            edges_left = [len(nodes) for nodes in into]
            removable = [node for node in candidates if not edges_left[node]]
            while removable:
                node = removable.pop()
                candidates.pop(node, None)
                for other in out_of[node]:
                    edges_left[other] -= 1
                    if not edges_left[other]:
                        removable.append(other)
        return candidates

    def _on_a_cycle(self, candidates: dict[int, None], kinds: tuple[str, ...]) -> int:
        """Return an operation that is on a cycle.

        Each operation in ``candidates`` has an edge to another one, so a walk along those edges must visit one twice.
        """
        node = next(iter(candidates))
        visited: dict[int, None] = {}
        while node not in visited:
            visited[node] = None
            node = next(edge.target for edge in self.edges[node] if edge.kind in kinds and edge.target in candidates)
        return node


def _path_back(reached_by: dict[int, Edge], start: int, end: int) -> list[Edge]:
    path = [reached_by[end]]
    while path[-1].source != start:
        path.append(reached_by[path[-1].source])
    return path[::-1]
