"""The crash test of shared state detects lost and duplicate writes, stale reads, and locks with two holders."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.crashes.shared_state import HistoryChecker, verdicts
from tests.crashes.state_clients import GUARDED, CallLog, FencedCounter


@pytest.fixture
def records(tmp_path: Path) -> Iterator[CallLog]:
    records = CallLog(tmp_path, "0-0")
    yield records
    records.close()


def call(records: CallLog, name: str, *arguments: Any, result: Any = None) -> None:
    records.ended(records.began("a", name, *arguments), result)


def is_consistent(home: Path) -> bool:
    return verdicts(HistoryChecker(home))[1]


def test_correct_history_passes(records: CallLog, tmp_path: Path) -> None:
    call(records, "put", "r1.0", "x")
    call(records, "compare_and_set", "r1.0", "x", "y", result=True)
    records.began("b", "put", "r1.0", "z")  # This call never ends, as if its process were killed.
    call(records, "get", "r1.0", result="y")
    call(records, "put", "q1.0", "x")
    call(records, "transact", ["t1.0", "t1.1"], "e", result=["", ""])
    call(records, "all", result={"r1.0": "z", "t1.0": "e", "t1.1": "e"})
    call(records, "get", "q1.0", result="x")
    assert is_consistent(tmp_path)
    assert HistoryChecker(tmp_path).quorum_keys() == ["q1.0"]
    assert HistoryChecker(tmp_path).answered == len(HistoryChecker(tmp_path).calls) - 1


@pytest.mark.parametrize("last", [{}, {"r1.0": "x"}])
def test_lost_acknowledged_write_is_detected(records: CallLog, tmp_path: Path, last: dict[str, str]) -> None:
    call(records, "put", "r1.0", "x")
    call(records, "put", "r1.0", "y")
    call(records, "all", result=last)
    assert not is_consistent(tmp_path)


def test_stale_quorum_read_is_detected(records: CallLog, tmp_path: Path) -> None:
    call(records, "put", "q1.0", "x")
    call(records, "put", "q1.0", "y")
    call(records, "get", "q1.0", result="x")
    assert not is_consistent(tmp_path)


@pytest.mark.parametrize("there", ["", "e e"])
def test_lost_or_repeated_transaction_is_detected(records: CallLog, tmp_path: Path, there: str) -> None:
    call(records, "transact", ["t1.0", "t1.1"], "e", result=["", ""])
    call(records, "all", result={"t1.0": "e", "t1.1": there})
    assert not is_consistent(tmp_path)


@pytest.mark.parametrize(("second", "is_twice"), [(5, True), (6, True), (None, False)])
def test_lock_with_two_holders_is_detected(
    records: CallLog, tmp_path: Path, second: int | None, is_twice: bool
) -> None:
    """The second holder has the same token, or acquires the lock while the first still relies on it."""
    first = records.began("a", "hold", "door", 5)
    if second is not None:
        records.began("b", "hold", "door", second)
    at = max(call.started_at for call in HistoryChecker(tmp_path).calls) + 1
    records.seen(first, at)
    assert HistoryChecker(tmp_path).holdings()[1] == is_twice
    assert is_consistent(tmp_path) is not is_twice


def test_stale_token_is_rejected_and_lost_update_is_detected(tmp_path: Path) -> None:
    async def use() -> None:
        assert await guarded.read(1) == 0
        assert await guarded.read(2) == 0
        assert await guarded.write(1, 1) is None
        assert await guarded.write(2, 1) == 1

    guarded = FencedCounter(tmp_path / GUARDED)
    asyncio.run(use())
    assert HistoryChecker(tmp_path).guarded() == (1, 0)
    # Write the same value again, as a second holder would without fencing.
    asyncio.run(guarded.write(2, 1))
    guarded.close()
    assert HistoryChecker(tmp_path).guarded() == (2, 1)
    assert not is_consistent(tmp_path)
