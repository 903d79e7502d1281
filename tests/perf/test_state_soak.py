"""That a soak of shared state would notice: what is lost, stale, doubled or held twice shows in its verdict."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

sys.path.insert(0, str(Path(__file__).parents[2] / "perf"))

from harness.soak_clients import GUARDED, Guarded, Records
from state_soak import Judge, verdicts


@pytest.fixture
def records(tmp_path: Path) -> Iterator[Records]:
    records = Records(tmp_path, "0-0")
    yield records
    records.close()


def call(records: Records, name: str, *arguments: Any, result: Any = None) -> None:
    records.ended(records.began("a", name, *arguments), result)


def is_well(home: Path) -> bool:
    return verdicts(Judge(home))[1]


def test_a_history_without_a_fault(records: Records, tmp_path: Path) -> None:
    call(records, "put", "r1.0", "x")
    call(records, "compare_and_set", "r1.0", "x", "y", result=True)
    records.began("b", "put", "r1.0", "z")  # its process was killed
    call(records, "get", "r1.0", result="y")
    call(records, "put", "q1.0", "x")
    call(records, "transact", ["t1.0", "t1.1"], "e", result=["", ""])
    call(records, "all", result={"r1.0": "z", "t1.0": "e", "t1.1": "e"})
    call(records, "get", "q1.0", result="x")
    assert is_well(tmp_path)
    assert Judge(tmp_path).quorum_keys() == ["q1.0"]
    assert Judge(tmp_path).answered == len(Judge(tmp_path).calls) - 1


@pytest.mark.parametrize("last", [{}, {"r1.0": "x"}])
def test_an_acknowledged_write_that_is_lost(records: Records, tmp_path: Path, last: dict[str, str]) -> None:
    call(records, "put", "r1.0", "x")
    call(records, "put", "r1.0", "y")
    call(records, "all", result=last)
    assert not is_well(tmp_path)


def test_a_stale_read_of_a_quorum(records: Records, tmp_path: Path) -> None:
    call(records, "put", "q1.0", "x")
    call(records, "put", "q1.0", "y")
    call(records, "get", "q1.0", result="x")
    assert not is_well(tmp_path)


@pytest.mark.parametrize("there", ["", "e e"])
def test_a_transaction_that_is_lost_or_doubled(records: Records, tmp_path: Path, there: str) -> None:
    call(records, "transact", ["t1.0", "t1.1"], "e", result=["", ""])
    call(records, "all", result={"t1.0": "e", "t1.1": there})
    assert not is_well(tmp_path)


@pytest.mark.parametrize(("second", "is_twice"), [(5, True), (6, True), (None, False)])
def test_a_lock_that_is_held_twice(records: Records, tmp_path: Path, second: int | None, is_twice: bool) -> None:
    """The same token, or a time at which the first holder still relies on it."""
    first = records.began("a", "hold", "door", 5)
    if second is not None:
        records.began("b", "hold", "door", second)
    at = max(call.started_at for call in Judge(tmp_path).calls) + 1
    records.seen(first, at)
    assert Judge(tmp_path).holdings()[1] == is_twice
    assert is_well(tmp_path) is not is_twice


def test_the_resource_behind_the_lock_refuses_who_is_late(tmp_path: Path) -> None:
    async def use() -> None:
        assert await guarded.read(1) == 0
        assert await guarded.read(2) == 0
        assert await guarded.write(1, 1) is None
        assert await guarded.write(2, 1) == 1

    guarded = Guarded(tmp_path / GUARDED)
    asyncio.run(use())
    assert Judge(tmp_path).guarded() == (1, 0)
    asyncio.run(guarded.write(2, 1))  # as if it had not refused a second holder
    guarded.close()
    assert Judge(tmp_path).guarded() == (2, 1)
    assert not is_well(tmp_path)
