"""Checks the isolation level of a history of transactions.

The method is from Adya, "Weak consistency", 1999. Transaction B must come after A if B overwrote what A wrote (a *ww*
edge), read what A wrote (*wr*), or overwrote what A read (*rw*). If these edges form a cycle, no serial order explains
the history.

The kinds of edges in the cycle determine the anomaly. G0 has only ww edges, and G1c also has wr edges. G-single has
exactly one rw edge, and G2 may have more.

The edges depend on the order of each key's *versions*. Either the store reports version numbers (``WriteVersion``,
``ReadVersion``), or the key is a list that only grows (``Append``, ``ReadList``), whose length is its version.
"""

from __future__ import annotations

import enum
from collections.abc import Hashable, Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Any, Final

from msgspec import Struct, field

from zmesh.base.public import exported_from
from zmesh.testing.histories.graph import Edge, Graph
from zmesh.testing.histories.operations import (
    FAILED,
    UNKNOWN,
    Answer,
    Append,
    Operation,
    ReadList,
    ReadVersion,
    Verdict,
    WriteVersion,
)


@exported_from("zmesh.testing.histories")
class Isolation(enum.IntEnum):
    """What a store promises. Each level includes those before it."""

    READ_COMMITTED = 1  # Nobody sees partial or aborted transactions. This excludes G0 and G1.
    SNAPSHOT = 2  # All reads of a transaction see one state. This excludes G-single.
    SERIALIZABLE = 3  # One order of the transactions explains all results. This excludes G2.
    STRICT_SERIALIZABLE = 4  # That order also respects real time.


class _Anomaly(Struct, frozen=True):
    """A kind of cycle, and the lowest isolation level that forbids it."""

    name: str
    forbidden_from: Isolation
    # The cycle has any number of edges of ``edge_kinds``, and exactly one of ``single_edge_kind`` if that is given.
    edge_kinds: tuple[str, ...]
    single_edge_kind: str | None = None


_ANOMALIES: Final = (
    _Anomaly("G0, a cycle of writes", Isolation.READ_COMMITTED, ("ww",)),
    _Anomaly("G1c, circular information flow", Isolation.READ_COMMITTED, ("ww", "wr")),
    _Anomaly("G-single, read skew", Isolation.SNAPSHOT, ("ww", "wr"), single_edge_kind="rw"),
    _Anomaly("G2, an anti-dependency cycle", Isolation.SERIALIZABLE, ("ww", "wr", "rw")),
)


@exported_from("zmesh.testing.histories")
def check_isolation(operations: Iterable[Operation], level: Isolation = Isolation.SERIALIZABLE) -> Verdict:
    """Check that a history satisfies the isolation ``level``. Each call must be a ``Transaction``."""
    transactions = list(operations)
    try:
        keys = versions_of(transactions)
    except Contradiction as contradiction:
        evidence = tuple(transactions[number] for number in contradiction.transactions)
        lines = [f"{contradiction}:", *(f"  {transaction}" for transaction in evidence)]
        return Verdict(Answer.VIOLATED, "\n".join(lines), evidence)

    graph = Graph(len(transactions))
    for key, versions in keys.items():
        _add_edges(graph, f"{key!r}", versions)
    real_time_kinds: tuple[str, ...] = ()
    if level is Isolation.STRICT_SERIALIZABLE:
        real_time_kinds = ("time",)
        _add_real_time_edges(graph, transactions)

    for anomaly in _ANOMALIES:
        if level >= anomaly.forbidden_from:
            cycle = graph.cycle((*anomaly.edge_kinds, *real_time_kinds), anomaly.single_edge_kind)
            if cycle is not None:
                return _cycle_violation(transactions, anomaly.name, cycle)
    return Verdict(Answer.HOLDS)


def _add_edges(graph: Graph, key: str, versions: Versions) -> None:
    """Add the ww, wr and rw edges of one key. Version 0 is the key's state before any write."""
    order = sorted(versions.writers)
    next_version = dict(zip([0, *order], order, strict=False))
    last_version = order[-1] if order else 0

    why = f"ww: it overwrote {key}, which the transaction above wrote"
    for before, after in pairwise(order):
        graph.add(versions.writers[before], versions.writers[after], "ww", why)
    if last_version:
        for unread_writer in versions.unread:
            graph.add(versions.writers[last_version], unread_writer, "ww", why)

    for reader, version in versions.readers:
        if version in versions.writers:
            graph.add(versions.writers[version], reader, "wr", f"wr: it read {key}, which the transaction above wrote")
        why = f"rw: it overwrote {key}, which the transaction above read"
        if version in next_version:
            graph.add(reader, versions.writers[next_version[version]], "rw", why)
        if version == last_version:
            for unread_writer in versions.unread:
                graph.add(reader, unread_writer, "rw", why)


def _add_real_time_edges(graph: Graph, transactions: list[Operation]) -> None:
    """Order each transaction after those that had ended when it started, without edges that follow from others."""
    committed = [
        number for number, transaction in enumerate(transactions) if transaction.result not in (FAILED, UNKNOWN)
    ]
    # Each event is (time, is_end, transaction), so starts sort before the ends at the same time.
    starts = [
        (transaction.started_at, False, number)
        for number, transaction in enumerate(transactions)
        if transaction.result is not FAILED
    ]
    ends = [(transactions[number].ended_at, True, number) for number in committed]
    # These transactions have ended, and none of them precedes another that has ended.
    latest: dict[int, None] = {}
    # Maps a transaction to ``latest`` at its start. When it ends, it replaces those, because it comes after them.
    before: dict[int, list[int]] = {}
    for _, is_end, number in sorted(starts + ends):
        if not is_end:
            before[number] = list(latest)
            for earlier in latest:
                graph.add(earlier, number, "time", "it started after the transaction above had ended")
            continue
        for earlier in before[number]:
            latest.pop(earlier, None)
        latest[number] = None


def _cycle_violation(transactions: list[Operation], name: str, cycle: list[Edge]) -> Verdict:
    lines = [f"{name}:", f"  {transactions[cycle[0].source]}"]
    lines += [f"  {transactions[edge.target]}    <- {edge.why}" for edge in cycle]
    return Verdict(Answer.VIOLATED, "\n".join(lines), tuple(transactions[edge.source] for edge in cycle))


# -- which transaction wrote and read which version of a key -----------------------------------------------------------

# The longest list that was read shows in which order its elements came (Kingsbury, Alvaro, "Elle: inferring isolation
# anomalies from experimental observations", 2020). Where a store reports its versions, their numbers show it.


class Contradiction(Exception):
    """No order explains what was read. It has the transactions that show this."""

    def __init__(self, what: str, *transactions: int) -> None:
        super().__init__(what)
        self.transactions = transactions


class Versions(Struct):
    """The versions of one key. Transactions are given by their number."""

    # This maps each version, counted from 1, to the transaction that wrote it.
    writers: dict[int, int] = field(default_factory=dict)
    # Each read is listed as ``(transaction, version)``.
    readers: list[tuple[int, int]] = field(default_factory=list)
    # Nobody has read the writes of these transactions, so they come last.
    unread: list[int] = field(default_factory=list)
    # If the key is a list, this is its longest value that was read.
    elements: tuple[Any, ...] = ()
    # This maps each element of the list to the transaction that appended it.
    appended: dict[Any, int] = field(default_factory=dict)


def versions_of(transactions: Sequence[Operation]) -> dict[Hashable, Versions]:
    """Find out who wrote and who read each version of each key. Raises ``Contradiction``."""
    keys: dict[Hashable, Versions] = {}
    for number, operation in enumerate(transactions):
        for step in operation.call.steps:
            versions = keys.setdefault(step.key, Versions())
            if isinstance(step, Append):
                versions.appended[step.element] = number
    for number, operation in enumerate(transactions):
        if operation.result not in (FAILED, UNKNOWN):
            for key, version, is_write in _version_accesses(number, operation, keys):
                if is_write:
                    keys[key].writers[version] = number
                else:
                    keys[key].readers.append((number, version))
    for versions in keys.values():
        _assign_list_versions(versions, transactions)
    return keys


def _version_accesses(
    number: int, operation: Operation, keys: dict[Hashable, Versions]
) -> Iterator[tuple[Hashable, int, bool]]:
    """Yield (key, version, is_write) for the versions that a transaction has written or read.

    A list's version is its length. The transaction's own writes do not count for its reads, but must be visible to
    them, or this raises ``Contradiction``.
    """
    own: dict[Hashable, list[Any]] = {}
    for step, result in zip(operation.call.steps, operation.result, strict=True):
        own_writes = own.setdefault(step.key, [])
        match step:
            case Append():
                own_writes.append(step.element)
            case WriteVersion():
                own_writes.append(result)
                yield step.key, result, True
            case ReadVersion() if own_writes:
                if result != own_writes[-1]:
                    raise Contradiction("internal: a transaction does not see its own writes", number)
            case ReadVersion():
                yield step.key, result, False
            case ReadList():
                length_before = len(result) - len(own_writes)
                if list(result[max(length_before, 0) :]) != own_writes:
                    raise Contradiction("internal: a transaction does not see its own writes", number)
                _record_list_read(keys[step.key], result, number)
                yield step.key, length_before, False


def _record_list_read(versions: Versions, elements: tuple[Any, ...], reader: int) -> None:
    """Check that of two reads of a list, one is a prefix of the other. Remember the longer one."""
    shorter, longer = sorted((versions.elements, elements), key=len)
    if longer[: len(shorter)] != shorter:
        raise Contradiction(f"incompatible order: one transaction read {shorter}, another {longer}", reader)
    versions.elements = longer


def _assign_list_versions(versions: Versions, transactions: Sequence[Operation]) -> None:
    """Record who wrote each element of a list, and check those who have read it."""
    for version, element in enumerate(versions.elements, 1):
        writer = versions.appended.get(element)
        # One reader of the element is enough as evidence.
        readers = [reader for reader, seen in versions.readers if seen >= version][:1]
        if writer is None:
            raise Contradiction(f"thin air: {element!r} was never written", *readers)
        if transactions[writer].result is FAILED:
            raise Contradiction(f"G1a, aborted read: {element!r} was written by a failed transaction", writer, *readers)
        versions.writers[version] = writer

    for reader, seen in versions.readers:
        if not seen or seen + 1 not in versions.writers:
            continue
        # If one transaction wrote both this version and the next, the reader saw only a part of its writes.
        if versions.writers.get(seen) == versions.writers[seen + 1]:
            raise Contradiction(
                "G1b, intermediate read: only part of a transaction was visible", versions.writers[seen], reader
            )

    read = dict.fromkeys(versions.elements)
    unread = [number for element, number in versions.appended.items() if element not in read]
    versions.unread = [number for number in unread if transactions[number].result not in (FAILED, UNKNOWN)]
