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
    kind: str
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
        """The shortest path by edges of these kinds, with at least one edge."""
        reached: dict[int, Edge] = {}
        waiting = deque([start])
        while waiting:
            for edge in self.edges[waiting.popleft()]:
                if edge.kind in kinds and edge.target not in reached:
                    reached[edge.target] = edge
                    if edge.target == end:
                        return _path_back(reached, start, end)
                    waiting.append(edge.target)
        return None

    def cycle(self, kinds: tuple[str, ...], once: str | None = None) -> list[Edge] | None:
        """A short cycle of edges of these kinds, and exactly one of the kind ``once`` if that is given."""
        if once is not None:
            inside = self._inside((*kinds, once))
            edges = [edge for node in inside for edge in self.edges[node] if edge.kind == once][:MAX_STARTS]
            found = [[edge, *back] for edge in edges if (back := self.path(edge.target, edge.source, kinds))]
            return min(found, key=len, default=None)
        inside = self._inside(kinds)
        if not inside:
            return None
        nodes = [self._on_a_cycle(inside, kinds), *list(inside)[:MAX_STARTS]]
        cycles = [cycle for node in nodes if (cycle := self.path(node, node, kinds)) is not None]
        return min(cycles, key=len)

    def _inside(self, kinds: tuple[str, ...]) -> dict[int, None]:
        """The operations on cycles and on paths between cycles, found by removing all others (Kahn, 1962)."""
        following = [[edge.target for edge in edges if edge.kind in kinds] for edges in self.edges]
        preceding: list[list[int]] = [[] for _ in self.edges]
        for node, targets in enumerate(following):
            for target in targets:
                preceding[target].append(node)
        inside = dict.fromkeys(range(len(self.edges)))
        # The first pass repeatedly removes operations without predecessors, and the second those without successors.
        for into, out_of in ((preceding, following), (following, preceding)):
            edges_left = [len(nodes) for nodes in into]
            removable = [node for node in inside if not edges_left[node]]
            while removable:
                node = removable.pop()
                inside.pop(node, None)
                for other in out_of[node]:
                    edges_left[other] -= 1
                    if not edges_left[other]:
                        removable.append(other)
        return inside

    def _on_a_cycle(self, inside: dict[int, None], kinds: tuple[str, ...]) -> int:
        """Return an operation that is on a cycle.

        Each operation in ``inside`` has an edge to another one, so a walk along those edges must visit one twice.
        """
        node = next(iter(inside))
        passed = dict[int, None]()
        while node not in passed:
            passed[node] = None
            node = next(edge.target for edge in self.edges[node] if edge.kind in kinds and edge.target in inside)
        return node


def _path_back(reached: dict[int, Edge], start: int, end: int) -> list[Edge]:
    path = [reached[end]]
    while path[-1].source != start:
        path.append(reached[path[-1].source])
    return path[::-1]
