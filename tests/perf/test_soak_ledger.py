"""That a soak would notice: what is lost, doubled or out of order shows in its ledger."""

from __future__ import annotations

import sqlite3
import sys
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[2] / "perf"))

from harness.durable_soak import CROWD, NUMBER_BYTES, PROCESS_BITS, Ledger, Numbers

SECOND = 1 << PROCESS_BITS  # the first number of the second process


@pytest.fixture
def ledger(tmp_path: Path) -> Ledger:
    with closing(sqlite3.connect(tmp_path / "db")) as connection, connection:
        connection.execute("CREATE TABLE handled (number INTEGER)")
        connection.execute("CREATE TABLE again (number INTEGER)")
    return Ledger(tmp_path / "accepted", tmp_path / "db")


def accept(ledger: Ledger, *firsts: int) -> None:
    with ledger._accepted_file.open("ab") as file:
        for first in firsts:
            file.write(first.to_bytes(NUMBER_BYTES, "big"))


def handle(ledger: Ledger, numbers: Iterable[int], table: str = "handled") -> None:
    with closing(sqlite3.connect(ledger._database)) as connection, connection:
        connection.executemany(f"INSERT INTO {table} VALUES (?)", ((number,) for number in numbers))  # noqa: S608  # one of two names


def found(ledger: Ledger) -> tuple[int, int, int, int]:
    ledger.read()
    return ledger.missing, ledger.unasked, ledger.doubled, ledger.out_of_order


def test_nothing_is_found_where_all_came_once_in_order(ledger: Ledger) -> None:
    accept(ledger, 0, CROWD, SECOND)
    handle(ledger, range(CROWD))
    assert found(ledger) == (2 * CROWD, 0, 0, 0), "not yet"
    handle(ledger, [*range(CROWD, 2 * CROWD), *range(SECOND, SECOND + CROWD)])
    handle(ledger, range(3), "again")
    assert found(ledger) == (0, 0, 0, 0)
    assert (ledger.accepted.count, ledger.handled.count, ledger.again) == (3 * CROWD, 3 * CROWD, 3)


def test_what_is_lost_doubled_unasked_and_out_of_order_is_found(ledger: Ledger) -> None:
    accept(ledger, 0)
    handle(ledger, range(CROWD - 1))
    assert found(ledger) == (1, 0, 0, 0)
    handle(ledger, [5])
    assert found(ledger) == (1, 0, 1, 1)
    handle(ledger, [SECOND + 1, SECOND])
    assert found(ledger) == (1, 2, 1, 2)


def test_crowds_that_are_sent_at_the_same_time_are_in_no_order(ledger: Ledger) -> None:
    first, second = range(SECOND, SECOND + CROWD), range(SECOND + CROWD, SECOND + 2 * CROWD)
    accept(ledger, first[0], second[0])
    handle(ledger, [*second, *first])
    assert found(ledger) == (0, 0, 0, 0)


def test_a_note_that_was_cut_off_is_read_when_it_is_whole(ledger: Ledger) -> None:
    accept(ledger, 0)
    with ledger._accepted_file.open("ab") as file:
        file.write(b"\0\0\0")
    ledger.read()
    assert ledger.accepted.count == CROWD


def test_numbers_are_those_of_a_set() -> None:
    numbers, reference = Numbers(), set[int]()
    for number in (3, 3, 0, 70_000, SECOND, SECOND + 9, 70_000, 1 << 20):
        assert numbers.add(number) == (number not in reference)
        reference.add(number)
    others = Numbers()
    for number in (0, SECOND, 5):
        others.add(number)
    assert (numbers.count, numbers.without(others), others.without(numbers)) == (6, 4, 1)
