"""Checks a history for causal consistency.

A history is causally consistent if no client sees an effect without its cause (Ahamad and others, "Causal memory",
1995). Operation A is a cause of B if the same client performed A before B, if B read the value that A wrote, or if B
received the message that A sent. The relation is transitive.

If all written values are unique, it is enough to look for the bad patterns of Bouajjani, Enea, Guerraoui and Hamza ("On
verifying causal consistency", 2017). A read must not return a value that it has itself caused, that nobody wrote, or
that one of the read's causes has overwritten. Nor may it find nothing when a write is among its causes. If all replicas
of the store converge, readers must also agree on the order of writes.

Below, an operation is identified by its *number*, its index in ``CausalGraph.operations``. The graph has two kinds of
edges: "cause" leads from a cause to its effect, and "order" from a write to one that a reader saw win over it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from typing import Any

from zmesh.base.public import exported_from
from zmesh.testing.histories.graph import Edge, Graph
from zmesh.testing.histories.operations import (
    FAILED,
    UNKNOWN,
    Answer,
    Delete,
    Get,
    Operation,
    Put,
    Receive,
    Send,
    Verdict,
)


@exported_from("zmesh.testing.histories")
def check_causality(operations: Iterable[Operation], *, converges: bool = True) -> Verdict:
    """Check that a history is causally consistent: no client sees an effect without its cause.

    The calls may be ``Put``, ``Get``, ``Delete``, ``Send`` and ``Receive``. All written values and sent messages must
    be unique, and one client's operations must not overlap. With ``converges``, all clients must also see concurrent
    writes in the same order, as in a store where the last writer wins.
    """
    causes = CausalGraph(operations)
    if causes.unexplained is not None:
        return causes.unexplained
    cycle = causes.graph.cycle(("cause",))
    if cycle is not None:
        return _violation(causes, cycle, "the history has a causal cycle: an operation depends on a later one")
    reads = [n for n, operation in enumerate(causes.operations) if isinstance(operation.call, Get)]
    for read in reads:
        verdict = _check_read(causes, read)
        if verdict is not None:
            return verdict
    if converges:
        for read in reads:
            _order_writes(causes, read)
        cycle = causes.graph.cycle(("cause", "order"))
        if cycle is not None:
            return _violation(causes, cycle, "no ordering of the writes is consistent with all reads")
    return Verdict(Answer.HOLDS)


def _check_read(causes: CausalGraph, read: int) -> Verdict | None:
    """Return a violation if the read's value had been overwritten by a write that the read must have seen."""
    source = causes.source_of(read)
    key = causes.operations[read].call.key
    if source is None:
        return _check_empty_read(causes, read, key)
    for write in causes.known_writes(read, key):
        if write != source and causes.is_before(source, write):
            path = [*causes.path(source, write), *causes.path(write, read)]
            return _violation(
                causes,
                path,
                "a read returned a value that had been overwritten by a write that causally precedes the read",
            )
    return None


def _check_empty_read(causes: CausalGraph, read: int, key: Any) -> Verdict | None:
    """A violation if the read found nothing, though it must have seen a write and no deletion explains it."""
    known = causes.known_writes(read, key)
    puts = [write for write in known if isinstance(causes.operations[write].call, Put)]
    for put in puts:
        if not any(_may_explain(causes, candidate, put, read, known) for candidate in causes.writes_of(key)):
            return _violation(
                causes, causes.path(put, read), "a read returned nothing, although a write causally precedes it"
            )
    return None


def _may_explain(causes: CausalGraph, candidate: int, put: int, read: int, known: list[int]) -> bool:
    """Whether the write ``candidate`` is a deletion, and may be the last change that the read has seen."""
    if not isinstance(causes.operations[candidate].call, Delete) or causes.is_before(read, candidate):
        return False
    return not any(write != candidate and causes.is_before(candidate, write) for write in (put, *known))


def _order_writes(causes: CausalGraph, read: int) -> None:
    """Order the writes that the read had seen before the one that it returned."""
    source = causes.source_of(read)
    if source is not None:
        why = f"the client of {causes.operations[read]} had seen the newer write, but read the older one"
        for write in causes.known_writes(read, causes.operations[read].call.key):
            causes.graph.add(write, source, "order", why)


def _violation(causes: CausalGraph, path: list[Edge], what: str) -> Verdict:
    """A violation with one line for each operation on the path."""
    numbers = [path[0].source, *(edge.target for edge in path)]
    lines = [f"{what}:", f"  {causes.operations[path[0].source]}"]
    lines += [f"  {causes.operations[edge.target]}    <- {edge.why}" for edge in path]
    return Verdict(Answer.VIOLATED, "\n".join(lines), tuple(causes.operations[n] for n in dict.fromkeys(numbers)))


class CausalGraph:
    """The graph of causes, with a vector clock for each operation.

    A *timeline* is the sequence of one client's operations. An operation's vector clock has the position of its latest
    cause on each timeline.

    A write whose outcome is unknown may never have happened, so it is a cause only for operations that have read it.
    Such a write gets a timeline of its own.
    """

    def __init__(self, operations: Iterable[Operation]) -> None:
        everything = sorted(operations, key=lambda operation: operation.started_at)
        self.operations = [
            operation
            for operation in everything
            if operation.result is not FAILED and not _is_unanswered_read(operation)
        ]
        self.graph = Graph(len(self.operations))
        # This is set if an operation has seen a value or message that nobody has written or sent.
        self.unexplained: Verdict | None = None
        # These two lists have each operation's timeline, and its position on that timeline.
        self._timelines: list[int] = []
        self._positions: list[int] = []
        # The writes are indexed by key, and then by timeline.
        self._writes: dict[Any, dict[int, list[int]]] = {}
        # This maps each read to the write that it returned, and each receive to its send.
        self._sources: dict[int, int] = {}
        self._assign_timelines()
        self._find_sources([operation for operation in everything if operation.result is FAILED])
        self._clocks = self._compute_clocks()

    def source_of(self, read: int) -> int | None:
        """The write that a read returned; None if it found nothing."""
        return self._sources.get(read)

    def writes_of(self, key: Any) -> list[int]:
        """All writes and deletions of a key."""
        return [write for writes in self._writes.get(key, {}).values() for write in writes]

    def known_writes(self, reader: int, key: Any) -> list[int]:
        """Of this key's writes that are causes of ``reader``, return the last one on each timeline."""
        clock = self._clocks[reader]
        known = []
        for timeline, writes in self._writes.get(key, {}).items():
            last_seen_position = clock.get(timeline, -1)
            count = bisect_right(writes, last_seen_position, key=self._positions.__getitem__)
            if count and writes[count - 1] != reader:
                known.append(writes[count - 1])
        return known

    def is_before(self, one: int, other: int) -> bool:
        """Whether ``one`` is a cause of ``other``."""
        return one != other and self._clocks[other].get(self._timelines[one], -1) >= self._positions[one]

    def path(self, one: int, other: int) -> list[Edge]:
        """The edges by which ``one`` is a cause of ``other``."""
        return self.graph.path(one, other, ("cause",)) or []

    def _assign_timelines(self) -> None:
        """Put each operation on a timeline, link it to its client's previous operation, and index the writes."""
        timeline_by_client: dict[str, int] = {}
        latest: dict[str, int] = {}
        for number, operation in enumerate(self.operations):
            client = operation.client
            before = latest.get(operation.client)
            if before is not None:
                self.graph.add(before, number, "cause", "later, by the same client")
            if operation.result is UNKNOWN:
                # A unique negative number gives the operation a timeline of its own.
                self._timelines.append(-1 - number)
                self._positions.append(0)
            else:
                self._timelines.append(timeline_by_client.setdefault(client, len(timeline_by_client)))
                self._positions.append(number)
                latest[client] = number
            is_write = not isinstance(operation.call, Get | Send | Receive)
            if is_write:
                self._writes.setdefault(operation.call.key, {}).setdefault(self._timelines[number], []).append(number)

    def _find_sources(self, failed: list[Operation]) -> None:
        """Link each read to its write, and each receive to its send. Sets ``unexplained`` if one has no source."""
        producers = {
            _item_produced_by(other): n for n, other in enumerate(self.operations) if isinstance(other.call, Put | Send)
        }
        for number, operation in enumerate(self.operations):
            item = _item_observed_by(operation)
            if item is None:
                continue
            source = producers.get(item)
            if source is None:
                self.unexplained = _unexplained_observation(operation, item, failed)
                return
            self._sources[number] = source
            why = "it received that message" if isinstance(operation.call, Receive) else "it read that write"
            self.graph.add(source, number, "cause", why)

    def _compute_clocks(self) -> list[dict[int, int]]:
        """Compute the vector clocks in topological order. Operations on a cycle get no valid clock."""
        clocks: list[dict[int, int]] = [{} for _ in self.operations]
        pending_causes = [0] * len(self.operations)
        for edges in self.graph.edges:
            for edge in edges:
                pending_causes[edge.target] += 1
        ready = [number for number, count in enumerate(pending_causes) if not count]
        while ready:
            number = ready.pop()
            clock = clocks[number]
            clock[self._timelines[number]] = self._positions[number]
            for edge in self.graph.edges[number]:
                later = clocks[edge.target]
                for timeline, position in clock.items():
                    if later.get(timeline, -1) < position:
                        later[timeline] = position
                pending_causes[edge.target] -= 1
                if not pending_causes[edge.target]:
                    ready.append(edge.target)
        return clocks


def _unexplained_observation(operation: Operation, item: tuple[Any, ...], failed: list[Operation]) -> Verdict:
    """Return the violation for an operation that observed ``item``, which no successful operation produced."""
    failed_producers = [other for other in failed if isinstance(other.call, Put | Send)]
    refused = [other for other in failed_producers if _item_produced_by(other) == item]
    what = "the result of a failed operation" if refused else "a value that was never written or sent"
    evidence = (*refused, operation)
    listing = "\n".join(f"  {other}" for other in evidence)
    return Verdict(Answer.VIOLATED, f"a client observed {what}:\n{listing}", evidence)


def _is_unanswered_read(operation: Operation) -> bool:
    return operation.result is UNKNOWN and isinstance(operation.call, Get | Receive)


def _item_produced_by(operation: Operation) -> tuple[Any, ...]:
    """Identify the value that a ``Put`` wrote, or the message that a ``Send`` sent."""
    call = operation.call
    if isinstance(call, Put):
        return ("value", call.key, call.value)
    return ("message", call.message)


def _item_observed_by(operation: Operation) -> tuple[Any, ...] | None:
    """Identify the value or message that an operation observed, in the form of ``_item_produced_by``."""
    call = operation.call
    if isinstance(call, Receive):
        return ("message", call.message)
    if isinstance(call, Get) and operation.result is not None:
        return ("value", call.key, operation.result)
    return None
