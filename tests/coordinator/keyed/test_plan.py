"""Who is to have which slot of keyed agents."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from zmesh.coordinator.keyed.table import HostEntry, RegisteredHost, plan

SLOTS = 32


def hosts(count: int, resting: set[int]) -> list[RegisteredHost]:
    return [
        RegisteredHost(HostEntry(f"n{number} 1", number, number in resting), 0, number)
        for number in range(1, count + 1)
    ]


@given(
    count=st.integers(1, 6),
    resting=st.sets(st.integers(1, 6)),
    owners=st.lists(st.integers(0, 8), min_size=SLOTS, max_size=SLOTS),
)
def test_all_hosts_have_equally_many_slots_and_as_few_as_possible_move(
    count: int, resting: set[int], owners: list[int]
) -> None:
    there = hosts(count, resting)
    able = [number for number in range(1, count + 1) if number not in resting]
    moves = plan(there, owners)
    after = [moves.get(slot, owner) for slot, owner in enumerate(owners)]
    assert plan(there, after) == {}
    if not able:
        assert not any(after)
        return
    least, more = divmod(SLOTS, len(able))
    assert sorted(Counter(after)[number] for number in able) == [least] * (len(able) - more) + [least + 1] * more
    held = sorted((owners.count(number) for number in able), reverse=True)
    kept = sum(min(has, least + (rank < more)) for rank, has in enumerate(held))
    assert len(moves) == SLOTS - kept


def test_a_node_with_a_second_entry_gets_no_more_than_others() -> None:
    """It was cut off, and its earlier entry has not ended yet."""
    there = hosts(3, set())
    again = RegisteredHost(there[0].entry, 0, 9)
    assert plan([*there, again], [0] * SLOTS) == plan(there, [0] * SLOTS)
