"""Histories of client operations, and consistency checkers for them (docs/reference/testing.md).

``History`` records calls. ``check_linearizability``, ``check_causality`` and ``check_isolation`` check them. Each
returns a ``Verdict``, which names the few operations that contradict each other.

- ``operations``: calls, the history that records them, and verdicts
- ``linearizability``, ``causality`` and ``isolation``: one checker each
- ``graph``: the search for cycles, which the last two share
- ``store_models``, ``order_search`` and ``counterexamples``: the parts of the linearizability checker
"""

from zmesh.testing.histories.causality import check_causality
from zmesh.testing.histories.isolation import Isolation, check_isolation
from zmesh.testing.histories.linearizability import check_linearizability
from zmesh.testing.histories.operations import (
    FAILED,
    UNKNOWN,
    Acquire,
    Answer,
    Append,
    CompareAndSet,
    Delete,
    Get,
    History,
    Operation,
    Put,
    ReadList,
    ReadVersion,
    Receive,
    Recorded,
    Release,
    Send,
    Transaction,
    Verdict,
    WriteVersion,
)
from zmesh.testing.histories.store_models import IMPOSSIBLE, Effect, LockModel, Model, RegisterModel

__all__ = [
    "FAILED",
    "IMPOSSIBLE",
    "UNKNOWN",
    "Acquire",
    "Answer",
    "Append",
    "CompareAndSet",
    "Delete",
    "Effect",
    "Get",
    "History",
    "Isolation",
    "LockModel",
    "Model",
    "Operation",
    "Put",
    "ReadList",
    "ReadVersion",
    "Receive",
    "Recorded",
    "RegisterModel",
    "Release",
    "Send",
    "Transaction",
    "Verdict",
    "WriteVersion",
    "check_causality",
    "check_isolation",
    "check_linearizability",
]
