"""The crash test of durable messages detects lost, duplicate and reordered messages."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

import pytest

from tests.crashes.durable_messages import BATCH_SIZE, NUMBER_BYTES, PROCESS_BITS, DeliveryChecker, Numbers

SECOND = 1 << PROCESS_BITS  # the first number of the second process


@pytest.fixture
def checker(tmp_path: Path) -> DeliveryChecker:
    with closing(sqlite3.connect(tmp_path / "db")) as connection, connection:
        connection.execute("CREATE TABLE handled (number INTEGER)")
        connection.execute("CREATE TABLE again (number INTEGER)")
    return DeliveryChecker(tmp_path / "accepted", tmp_path / "db")


def accept(checker: DeliveryChecker, *firsts: int) -> None:
    with checker._accepted_file.open("ab") as file:
        for first in firsts:
            file.write(first.to_bytes(NUMBER_BYTES, "big"))


def handle(checker: DeliveryChecker, numbers: Iterable[int], table: str = "handled") -> None:
    with closing(sqlite3.connect(checker._database)) as connection, connection:
        connection.executemany(f"INSERT INTO {table} VALUES (?)", ((number,) for number in numbers))  # noqa: S608  # one of two names


def found(checker: DeliveryChecker) -> tuple[int, int, int, int]:
    checker.read()
    return checker.missing, checker.unlogged, checker.doubled, checker.out_of_order


def test_messages_handled_once_and_in_order_pass(checker: DeliveryChecker) -> None:
    accept(checker, 0, BATCH_SIZE, SECOND)
    handle(checker, range(BATCH_SIZE))
    assert found(checker) == (2 * BATCH_SIZE, 0, 0, 0), "not yet"
    handle(checker, [*range(BATCH_SIZE, 2 * BATCH_SIZE), *range(SECOND, SECOND + BATCH_SIZE)])
    handle(checker, range(3), "again")
    assert found(checker) == (0, 0, 0, 0)
    assert (checker.accepted.count, checker.handled.count, checker.again) == (3 * BATCH_SIZE, 3 * BATCH_SIZE, 3)


def test_lost_duplicate_unlogged_and_reordered_messages_are_counted(checker: DeliveryChecker) -> None:
    accept(checker, 0)
    handle(checker, range(BATCH_SIZE - 1))
    assert found(checker) == (1, 0, 0, 0)
    handle(checker, [5])
    assert found(checker) == (1, 0, 1, 1)
    handle(checker, [SECOND + 1, SECOND])
    assert found(checker) == (1, 2, 1, 2)


def test_concurrent_batches_may_arrive_in_any_order(checker: DeliveryChecker) -> None:
    first, second = range(SECOND, SECOND + BATCH_SIZE), range(SECOND + BATCH_SIZE, SECOND + 2 * BATCH_SIZE)
    accept(checker, first[0], second[0])
    handle(checker, [*second, *first])
    assert found(checker) == (0, 0, 0, 0)


def test_truncated_log_entry_is_ignored(checker: DeliveryChecker) -> None:
    accept(checker, 0)
    with checker._accepted_file.open("ab") as file:
        file.write(b"\0\0\0")
    checker.read()
    assert checker.accepted.count == BATCH_SIZE


def test_numbers_behaves_like_a_set() -> None:
    numbers, reference = Numbers(), set[int]()
    for number in (3, 3, 0, 70_000, SECOND, SECOND + 9, 70_000, 1 << 20):
        assert numbers.add(number) == (number not in reference)
        reference.add(number)
    others = Numbers()
    for number in (0, SECOND, 5):
        others.add(number)
    assert (numbers.count, numbers.without(others), others.without(numbers)) == (6, 4, 1)
