"""Reduces a history that is not linearizable to a few operations that contradict each other.

An operation cannot simply be left out of a history, because others may have read what it wrote. Instead it is made
*optional*: it may take effect at any time after its start, or never. If the remaining, *chosen* operations have no
valid order even then, they are a counterexample, whatever the others did.

1. Choose ``stuck_at``, the operation whose result ``OrderSearch`` could not explain.
2. While some order explains the chosen operations, choose more: one that this order has at a wrong time, or else the
   latest ones. This is refinement by counterexamples (Clarke and others, 2000).
3. Drop each chosen operation that the contradiction does not need.
4. Add the writes whose values the chosen operations have read, so that a person can follow the report.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from math import inf
from typing import Final

from zmesh.testing.histories.operations import UNKNOWN, Operation
from zmesh.testing.histories.order_search import OrderSearch
from zmesh.testing.histories.store_models import Effect, Model

# An explanation may take this many steps of the model, which is some seconds. Each search gets ``ATTEMPT_LIMIT``.
EXPLANATION_LIMIT: Final = 2_000_000
ATTEMPT_LIMIT: Final = 300_000


def explain(
    model: Model, part: Hashable, required: list[Operation], optional: list[Operation], stuck_at: Operation
) -> tuple[str, tuple[Operation, ...]]:
    """Describe why no order got past the end of ``stuck_at``. Returns the text, and the operations that it lists.

    ``part`` is the part of the store that the operations use, such as a key. The ``required`` operations have taken
    effect, whereas the outcome of the ``optional`` ones is unknown.
    """
    finder = _CounterexampleSearch(model, required, optional, stuck_at)
    chosen = finder.find()
    if chosen is None:
        text = f"the operations on {part!r} are not linearizable; no smaller counterexample was found:"
        return f"{text}\n  {stuck_at}", (stuck_at,)
    sources, _ = finder.find_sources(chosen)
    # Add the writes that were read, and minimize again, because a write often explains more than its readers do.
    chosen = finder.minimize([*chosen, *finder.only_ended(sources)])
    sources, failed_search = finder.find_sources(chosen)
    operations = sorted([*chosen, *sources], key=lambda operation: operation.started_at)
    omitted = len(required) + len(optional) - len(operations)
    lines = [f"these operations on {part!r} are not linearizable, regardless of the other {omitted}:"]
    for operation in operations:
        line = f"  {operation}"
        if operation is failed_search.stuck_at and failed_search.furthest_states:
            line += f"    <- the state was {' or '.join(map(repr, failed_search.furthest_states))}"
        lines.append(line)
    return "\n".join(lines), tuple(operations)


class _CounterexampleSearch:
    """Reduces a history that is not linearizable to a small counterexample.

    In all methods, ``chosen`` is the list of operations that have been chosen for the counterexample so far.
    """

    def __init__(self, model: Model, required: list[Operation], optional: list[Operation], stuck_at: Operation) -> None:
        self._model = model
        self._steps_left = EXPLANATION_LIMIT
        self._stuck_at = stuck_at
        # Only the history up to the end of ``stuck_at`` matters. By then, an operation has ended or is unfinished.
        until = stuck_at.ended_at
        self._ended = sorted(
            (operation for operation in required if operation.ended_at <= until),
            key=lambda operation: operation.ended_at,
        )
        self._unfinished = [
            *optional,
            *(operation for operation in required if operation.started_at <= until < operation.ended_at),
        ]

    def find(self) -> list[Operation] | None:
        """Return a small counterexample, or None if the limit was reached.

        Operations are added to ``chosen`` until no order explains them.
        """
        chosen = [self._stuck_at]
        batch_size = 1
        while True:
            found, search = self._search_with_others_optional(chosen)
            if found is False:
                break

            # Rule out the order that was found. If no single operation does that, add ever larger batches.
            misplaced = _first_misplaced(search.order, chosen) if found else None
            if misplaced is not None:
                additions = [misplaced]
            else:
                additions = self._latest_unchosen(chosen, batch_size)
                batch_size *= 2
            if self._steps_left <= 0 or not additions:
                return None
            chosen += additions
        return self.minimize(chosen)

    def minimize(self, chosen: list[Operation]) -> list[Operation]:
        """Drop the operations that the counterexample does not need. Reads go first, as writes explain more."""
        return minimized(sorted(chosen, key=lambda operation: not self._is_read(operation)), self._is_counterexample)

    def only_ended(self, operations: list[Operation]) -> list[Operation]:
        """Return those of the operations that had returned a result by the end of ``stuck_at``."""
        return [operation for operation in operations if _is_among(operation, self._ended)]

    def _latest_unchosen(self, chosen: list[Operation], batch_size: int) -> list[Operation]:
        """Return the latest ``batch_size`` writes and ``batch_size`` reads that are not in ``chosen``.

        Operations that ended before ``stuck_at`` began are preferred.
        """
        others = _excluding(self._ended[::-1], chosen)
        others.sort(key=lambda operation: operation.ended_at >= self._stuck_at.started_at)
        writes = [operation for operation in others if not self._is_read(operation)]
        reads = [operation for operation in others if self._is_read(operation)]
        return writes[:batch_size] + reads[:batch_size]

    def _is_read(self, operation: Operation) -> bool:
        return self._model.effect(operation) is Effect.NONE

    def _is_counterexample(self, chosen: list[Operation]) -> bool:
        if self._steps_left <= 0:
            return False
        has_order, _ = self._search_with_others_optional(chosen)
        return has_order is False

    def _search_with_others_optional(self, chosen: list[Operation]) -> tuple[bool | None, OrderSearch]:
        """Look for an order while all others may take effect late or never.

        The first result says whether an order exists. It is None if the search has reached its limit.
        """
        others = _excluding(self._ended, chosen)
        search = OrderSearch(self._model, chosen, [*self._unfinished, *others], ATTEMPT_LIMIT)
        found = search.run()
        steps_used = ATTEMPT_LIMIT - search.steps_left
        # Preparing the search counts as one step for each of the other operations.
        self._steps_left -= steps_used + len(others)
        return found, search

    def find_sources(self, chosen: list[Operation]) -> tuple[list[Operation], OrderSearch]:
        """Find the *sources*: the writes whose values ``chosen`` has read.

        A write counts as a source if the search gets further with it than without it. Returns the sources, and the
        failed search that includes them all.
        """
        sources: list[Operation] = []
        failed_search = self._search(chosen, sources)
        candidates = [
            operation
            for operation in _excluding([*self._unfinished, *self._ended], chosen)
            if not self._is_read(operation)
        ]
        while True:
            for source in candidates:
                search = self._search(chosen, [*sources, source])
                if search.furthest_position > failed_search.furthest_position:
                    break
            else:
                # No further write helps.
                return sources, failed_search
            sources.append(source)
            candidates.remove(source)
            failed_search = search

    def _search(self, chosen: list[Operation], sources: list[Operation]) -> OrderSearch:
        search = OrderSearch(self._model, chosen, sources, ATTEMPT_LIMIT)
        search.run()
        return search


def _first_misplaced(order: list[Operation], chosen: list[Operation]) -> Operation | None:
    """Return the first operation outside ``chosen`` that violates real time in ``order``.

    Such an operation is placed after another one, although it had ended before the other one started.
    """
    latest_start = -inf
    for operation in order:
        is_too_late = operation.ended_at < latest_start and operation.result is not UNKNOWN
        if is_too_late and not _is_among(operation, chosen):
            return operation
        latest_start = max(latest_start, operation.started_at)
    return None


def _excluding(operations: list[Operation], chosen: list[Operation]) -> list[Operation]:
    return [operation for operation in operations if not _is_among(operation, chosen)]


def _is_among(operation: Operation, others: list[Operation]) -> bool:
    """Like ``in``, but compare by identity, because two different operations may be equal."""
    return any(operation is other for other in others)


def minimized[T](items: list[T], still_fails: Callable[[list[T]], bool]) -> list[T]:
    """Reduce ``items`` to a list for which ``still_fails`` is still true, and from which no single item can be removed.

    ``still_fails(items)`` must be true. Large pieces are removed first (delta debugging: Zeller, Hildebrandt, 2002).
    """
    size = len(items)
    while size > 1:
        size = (size + 1) // 2
        items = _without_pieces(items, size, still_fails)
    while True:
        fewer = _without_pieces(items, 1, still_fails)
        if len(fewer) == len(items):
            return items
        items = fewer


def _without_pieces[T](items: list[T], size: int, still_fails: Callable[[list[T]], bool]) -> list[T]:
    start = 0
    while start < len(items):
        fewer = items[:start] + items[start + size :]
        if still_fails(fewer):
            items = fewer
        else:
            start += size
    return items
