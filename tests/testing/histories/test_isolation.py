"""The checker of transactions: on stores that keep them apart, and on histories with each of Adya's anomalies."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from zmesh.testing.histories import (
    FAILED,
    UNKNOWN,
    Answer,
    Append,
    Isolation,
    Operation,
    ReadList,
    ReadVersion,
    Transaction,
    WriteVersion,
    check_isolation,
)


def serial_history(seed: int, count: int = 80, snapshots: bool = False) -> list[Operation]:
    """Lists l0 to l2, and keys with versions v0 to v2. With ``snapshots`` all reads are of a state some time ago."""
    random, made = Random(seed), list[Operation]()
    states: list[dict[str, Any]] = [{f"l{n}": () for n in range(3)} | {f"v{n}": 0 for n in range(3)}]
    for at in range(count):
        now = dict(states[-1])
        seen = random.choice(states[-5:]) if snapshots else now
        steps: list[Any] = []
        results: list[Any] = []
        for number in range(random.randint(1, 4)):
            key = random.choice(list(now))
            kinds = [Append, ReadList] if key.startswith("l") else [WriteVersion, ReadVersion]
            kind = random.choice(kinds) if not snapshots else kinds[number % 2]
            steps.append(Append(key, (at, number)) if kind is Append else kind(key))
            if kind is Append:
                now[key] = (*now[key], (at, number))
            elif kind is WriteVersion:
                now[key] = at + 1
            results.append(None if kind is Append else now[key] if kind is WriteVersion else seen[key])
        result: Any = tuple(results)
        if random.random() < 0.1:
            result = random.choice([UNKNOWN, FAILED])
        if result is not FAILED and (result is not UNKNOWN or random.random() < 0.5):
            states.append(now)
        made.append(Operation(f"c{at % 4}", Transaction(tuple(steps)), result, at, at + random.random() / 2))
    return made


def test_transactions_in_one_order_are_found_to_be_so() -> None:
    for seed in range(150):
        verdict = check_isolation(serial_history(seed), Isolation.STRICT_SERIALIZABLE)
        assert verdict, str(verdict)


def test_a_store_that_reads_old_states_is_found_out() -> None:
    found = [check_isolation(serial_history(seed, snapshots=True)).answer for seed in range(40)]
    assert found.count(Answer.VIOLATED) > 35


def one(*steps: tuple[Any, Any]) -> tuple[Transaction, tuple[Any, ...]]:
    return Transaction(tuple(step for step, _ in steps)), tuple(result for _, result in steps)


A, B = Append("A", 1), Append("B", 2)
SEEN, OTHER = ReadList("A"), ReadList("B")
BROKEN: dict[str, tuple[Isolation, str, list[tuple[Any, Any]]]] = {
    "dirty write": (
        Isolation.READ_COMMITTED,
        "G0",
        [
            one((A, None), (B, None)),
            one((Append("A", 3), None), (Append("B", 4), None)),
            one((SEEN, (1, 3)), (OTHER, (4, 2))),
        ],
    ),
    "aborted read": (Isolation.READ_COMMITTED, "G1a", [(Transaction((A,)), FAILED), one((SEEN, (1,)))]),
    "intermediate read": (
        Isolation.READ_COMMITTED,
        "G1b",
        [one((A, None), (Append("A", 2), None)), one((SEEN, (1,))), one((SEEN, (1, 2)))],
    ),
    "each reads the other": (
        Isolation.READ_COMMITTED,
        "G1c",
        [one((A, None), (OTHER, (2,))), one((B, None), (SEEN, (1,)))],
    ),
    "half of a transaction": (
        Isolation.SNAPSHOT,
        "G-single",
        [one((A, None), (B, None)), one((SEEN, (1,)), (OTHER, ()))],
    ),
    "lost update": (
        Isolation.SNAPSHOT,
        "G-single",
        [one((ReadVersion("V"), 0), (WriteVersion("V"), 1)), one((ReadVersion("V"), 0), (WriteVersion("V"), 2))],
    ),
    "write skew": (
        Isolation.SERIALIZABLE,
        "G2",
        [one((SEEN, ()), (B, None)), one((OTHER, ()), (A, None)), one((SEEN, (1,)), (OTHER, (2,)))],
    ),
    "stale read": (Isolation.STRICT_SERIALIZABLE, "G-single", [one((A, None)), one((SEEN, (1,))), one((SEEN, ()))]),
    "two orders": (
        Isolation.READ_COMMITTED,
        "incompatible order",
        [one((A, None)), one((Append("A", 2), None)), one((SEEN, (1, 2))), one((SEEN, (2, 1)))],
    ),
    "thin air": (Isolation.READ_COMMITTED, "thin air", [one((SEEN, (7,)))]),
    "its own write is not there": (Isolation.READ_COMMITTED, "internal", [one((A, None), (SEEN, ()))]),
    "its own version is not there": (
        Isolation.READ_COMMITTED,
        "internal",
        [one((WriteVersion("V"), 3), (ReadVersion("V"), 2))],
    ),
}


@pytest.mark.parametrize("name", BROKEN)
def test_each_anomaly_is_found_by_the_level_that_forbids_it(name: str) -> None:
    level, text, story = BROKEN[name]
    for seed in range(20):
        told = serial_history(seed) + [
            Operation(f"t{at}", *step, 1000 + at, 1000.5 + at) for at, step in enumerate(story)
        ]
        verdict = check_isolation(told, level)
        assert verdict.answer is Answer.VIOLATED
        assert verdict.text.startswith(text)
        assert all(operation.started_at >= 1000 for operation in verdict.operations), "nothing else is to blame"
        if level > Isolation.READ_COMMITTED:
            assert check_isolation(told, Isolation(level - 1))


def test_a_failure_shows_the_circle() -> None:
    _, _, story = BROKEN["half of a transaction"]
    told = [Operation("ab"[at], *step, at, at + 9) for at, step in enumerate(story)]
    assert str(check_isolation(told)) == (
        "violated: G-single, read skew:\n  [1 to 10] b: Transaction((ReadList(key='A'), ReadList(key='B'))) -> ((1,), "
        "())\n  [0 to 9] a: Transaction((Append(key='A', element=1), Append(key='B', element=2))) -> (None, None)    "
        "<- rw: it overwrote 'B', which the transaction above read\n  [1 to 10] b: Transaction((ReadList(key='A'), "
        "ReadList(key='B'))) -> ((1,), ())    <- wr: it read 'A', which the transaction above wrote"
    )
