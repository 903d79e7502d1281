"""Checks that one sequential order of a history's operations explains all their results, and respects real time.

A ``Model`` says how the store behaves when operations run one at a time. The history is split into independent parts,
usually one per key. For each part, ``OrderSearch`` looks for an order that the model accepts. If there is none,
``explain`` reduces the part to a small counterexample.

An operation that has returned a result is *required*: it took effect between its start and its end. One whose outcome
is unknown is *optional*. Failed operations are ignored.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import Final

from zmesh.base.public import exported_from
from zmesh.testing.histories.counterexamples import explain
from zmesh.testing.histories.operations import FAILED, UNKNOWN, Answer, Operation, Verdict
from zmesh.testing.histories.order_search import OrderSearch
from zmesh.testing.histories.store_models import Model, RegisterModel

# This many steps of a model take about ten seconds.
SEARCH_LIMIT: Final = 3_000_000


@exported_from("zmesh.testing.histories")
def check_linearizability(
    operations: Iterable[Operation], model: Model | None = None, *, limit: int = SEARCH_LIMIT
) -> Verdict:
    """Check that each operation appears to take effect at one instant between its start and its end.

    ``model`` says what the store does; by default it has a value under each key. After ``limit`` steps of the model the
    answer is undecided, unless another part of the history shows a violation.
    """
    model = model or RegisterModel()
    undecided: list[str] = []
    for part, (required, optional) in _parts(operations, model).items():
        search = OrderSearch(model, required, optional, limit)
        has_order = search.run()  # None means that the search has run out of steps.
        # All parts share one budget of steps.
        limit = search.steps_left
        if has_order is False and search.stuck_at is not None:
            text, conflicting = explain(model, part, required, optional, search.stuck_at)
            return Verdict(Answer.VIOLATED, text, conflicting)
        if has_order is None:
            undecided.append(f"{part!r}")
            limit = 0
    if undecided:
        return Verdict(
            Answer.UNDECIDED, f"there were too many possible orderings to check for {', '.join(undecided[:10])}"
        )
    return Verdict(Answer.HOLDS)


def _parts(operations: Iterable[Operation], model: Model) -> dict[Hashable, tuple[list[Operation], list[Operation]]]:
    """Group the operations by the part of the store. Each part gets those that took effect, and those that may have."""
    parts: dict[Hashable, tuple[list[Operation], list[Operation]]] = {}
    for operation in operations:
        if operation.result is not FAILED:
            required, optional = parts.setdefault(model.part(operation.call), ([], []))
            if operation.result is UNKNOWN:
                optional.append(operation)
            else:
                required.append(operation)
    return parts
