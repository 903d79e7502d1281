"""What was lost is found with its cause; what was forgotten is known to be; counts forget nothing."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from zmesh.messaging.protocol.loss_log import Loss, LossCause, LossLog


def loss(message_id: str, count: int = 1, cause: LossCause = LossCause.EXPIRED) -> Loss:
    return Loss(cause, 1, message_id, count, "a", "b", 7, 9, "")


def test_one_message_is_found_by_its_number_and_by_the_id_its_user_gave_it() -> None:
    log = LossLog()
    lost = loss("order-17")
    log.add(lost, "a:1:b:", 0x2A, ["order-17"])
    assert log.find("a:1:b:", 0x2A) is lost
    assert log.find("", 0, "order-17") is lost
    assert log.find("a:1:b:", 0x2B) is None
    assert log.find("a:2:b:", 0x2A) is None


def test_each_message_of_a_range_is_found_and_its_neighbours_are_not() -> None:
    log = LossLog()
    lost = loss("a:1:b:a", 5)
    log.add(lost, "a:1:b:", 10)
    assert [number for number in range(20) if log.find("a:1:b:", number)] == [10, 11, 12, 13, 14]
    assert log.counts[LossCause.EXPIRED] == 5


@given(
    st.lists(st.tuples(st.sampled_from("pq"), st.integers(1, 30), st.integers(1, 4)), max_size=60), st.integers(1, 8)
)
def test_it_finds_what_a_list_of_the_last_ones_finds_and_knows_what_it_has_forgotten(
    added: list[tuple[str, int, int]], limit: int
) -> None:
    log = LossLog(limit)
    for prefix, first, count in added:
        log.add(loss(f"{prefix}{first}", count), prefix, first)
    kept, gone = added[-limit:], added[:-limit]
    assert [lost.count for lost in log.losses()] == [count for _, _, count in kept]
    assert sum(log.counts.values()) == sum(count for _, _, count in added)
    for prefix in "pq":
        for number in range(40):
            there = any(p == prefix and first <= number < first + count for p, first, count in kept)
            assert (log.find(prefix, number) is not None) is there
            if any(p == prefix and first <= number < first + count for p, first, count in gone):
                assert there or log.may_have_forgotten(prefix, number)
    if not gone:
        assert not any(log.may_have_forgotten(prefix, number) for prefix in "pq" for number in range(40))
