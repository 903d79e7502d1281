"""Higher priorities overtake, each keeps its order, and none waits for ever."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zmesh.messaging.protocol.backpressure import FAIRNESS_INTERVAL, PriorityQueue, TicketQueue

PRIORITY = st.integers(0, 3)


def test_higher_priorities_go_first_and_lower_ones_have_every_eighth_choice() -> None:
    queue: PriorityQueue[tuple[int, int]] = PriorityQueue()
    for number in range(100):
        for priority in (0, 1, 2):
            queue.put(priority, (priority, number))
    taken = [queue.take() for _ in range(80)]
    assert [priority for priority, _ in taken].count(2) == 70
    assert [item for item in taken if item[0] != 2] == [
        (lower, round_number // 2) for round_number in range(10) for lower in (round_number % 2,)
    ]


def test_a_single_priority_is_a_plain_queue() -> None:
    queue: PriorityQueue[int] = PriorityQueue()
    for number in range(50):
        queue.put(1, number)
    assert [queue.take() for _ in range(50)] == list(range(50))
    assert not queue
    with pytest.raises(IndexError):
        queue.take()


def test_what_is_put_back_is_the_next_of_its_priority() -> None:
    queue: PriorityQueue[str] = PriorityQueue()
    queue.put(1, "a")
    queue.put(1, "b")
    queue.put_back(1, queue.take())
    assert (queue.first(1), queue.first(0), queue.take()) == ("a", None, "a")


def test_one_may_be_taken_out_and_all_be_looked_at_from_the_lowest() -> None:
    queue: PriorityQueue[str] = PriorityQueue()
    for priority, item in ((1, "a"), (3, "b"), (1, "c"), (0, "d")):
        queue.put(priority, item)
    assert list(queue.lowest_first(newest=False)) == ["d", "a", "c", "b"]
    assert list(queue.lowest_first(newest=True)) == ["d", "c", "a", "b"]
    queue.discard(1, "a")
    assert (len(queue), list(queue)) == (3, ["b", "c", "d"])


@given(st.lists(st.one_of(PRIORITY, st.none()), max_size=200))
def test_within_a_priority_the_order_holds_and_nothing_is_lost(steps: list[int | None]) -> None:
    queue: PriorityQueue[tuple[int, int]] = PriorityQueue()
    put: list[tuple[int, int]] = []
    taken: list[tuple[int, int]] = []
    for number, step in enumerate(steps):
        if step is not None:
            queue.put(step, (step, number))
            put.append((step, number))
        elif queue:
            taken.append(queue.take())
        assert len(queue) == len(put) - len(taken)
    taken += queue.clear()
    for priority in range(4):
        assert [item for item in taken if item[0] == priority] == [item for item in put if item[0] == priority]


def choices_until_taken(waiting: int, rivals: list[int]) -> int:
    """How long one waits behind none of its own, while others of the given priorities come in each round."""
    queue: PriorityQueue[int] = PriorityQueue()
    queue.put(waiting, -1)
    for round_number in range(10_000):
        for rival in rivals:
            queue.put(rival, round_number)
        if queue.take() == -1:
            return round_number
    return 10_000


RIVALS = st.lists(PRIORITY, max_size=5)


@given(PRIORITY, RIVALS)
def test_nobody_waits_for_ever_whatever_comes(waiting: int, rivals: list[int]) -> None:
    assert choices_until_taken(waiting, rivals) <= 3 * FAIRNESS_INTERVAL


def _without_shares(queue: PriorityQueue[int]) -> int:
    return max(priority for priority in range(4) if queue.first(priority) is not None)


def _without_priorities(queue: PriorityQueue[int]) -> int:
    return min(priority for priority in range(4) if queue.first(priority) is not None)


class Passenger(NamedTuple):
    ticket: int


@given(st.lists(st.integers(0, 20), unique=True))
def test_who_comes_back_is_where_its_ticket_says(tickets: list[int]) -> None:
    queue: TicketQueue[Passenger] = TicketQueue()
    for ticket in tickets:
        queue.put(1, Passenger(ticket))
    assert [queue.take().ticket for _ in tickets] == sorted(tickets)


@pytest.mark.ablation
@pytest.mark.parametrize(("rule", "loser"), [(_without_shares, 0), (_without_priorities, 3)])
def test_without_a_rule_somebody_starves(
    monkeypatch: pytest.MonkeyPatch, rule: Callable[[PriorityQueue[int]], int], loser: int
) -> None:
    monkeypatch.setattr(PriorityQueue, "choose", rule)
    assert choices_until_taken(loser, [0, 1, 2, 3]) == 10_000
