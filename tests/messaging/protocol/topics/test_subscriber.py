"""The subscribing half of a topic (docs/spec/05-broadcast.md, section 5)."""

from __future__ import annotations

from itertools import pairwise

import pytest

from zmesh.messaging.protocol.topic_subscriber import (
    MAX_BUFFERED_FRAMES,
    Deliver,
    Lost,
    ReportPosition,
    TopicSubscriber,
)

WINDOW = 1600
SIXTEENTH = WINDOW // 16


@pytest.fixture
def subscriber() -> TopicSubscriber[str]:
    return TopicSubscriber(WINDOW)


@pytest.fixture
def started() -> TopicSubscriber[str]:
    """Has had record 1, and said so."""
    subscriber: TopicSubscriber[str] = TopicSubscriber(WINDOW)
    subscriber.receive_subscribed(0.0, 1)
    subscriber.receive(0.0, 1, 1, 1, "one")
    subscriber.handle_timeout(1.0)
    return subscriber


def test_it_starts_where_the_publisher_says(subscriber: TopicSubscriber[str]) -> None:
    assert subscriber.receive_subscribed(0.0, 7) == []
    assert subscriber.expected == 7
    assert subscriber.receive(0.0, 7, 2, 1, "seven") == [Deliver("seven")]
    assert subscriber.expected == 9


def test_frames_that_come_first_wait_for_that(subscriber: TopicSubscriber[str]) -> None:
    assert subscriber.receive(0.0, 5, 1, 1, "five") == []
    assert subscriber.receive_subscribed(0.0, 5) == [Deliver("five")]
    assert subscriber.expected == 6


def test_frames_right_before_the_start_are_delivered_unless_a_gap_follows(
    subscriber: TopicSubscriber[str],
) -> None:
    for first, count in ((1, 1), (3, 2), (5, 1), (6, 1)):
        subscriber.receive(0.0, first, count, 1, str(first))
    assert subscriber.receive_subscribed(0.0, 6) == [Deliver("3"), Deliver("5"), Deliver("6")]
    assert subscriber.expected == 7


def test_a_tail_or_a_frame_of_a_subscription_before_does_not_say_where_to_begin(
    subscriber: TopicSubscriber[str],
) -> None:
    subscriber.receive_position(0.0, 4)
    subscriber.receive(0.0, 2, 1, 1, "two")
    assert subscriber.expected is None
    assert subscriber.next_deadline() is None
    assert subscriber.receive_subscribed(1.0, 9) == []
    assert subscriber.expected == 9


def test_a_frame_behind_a_gap_waits_for_what_is_missing(started: TopicSubscriber[str]) -> None:
    assert started.receive(1.0, 4, 1, 1, "four") == []
    assert started.receive(1.0, 3, 1, 1, "three") == []
    assert started.receive(1.0, 2, 1, 1, "two") == [Deliver("two"), Deliver("three"), Deliver("four")]
    assert started.expected == 5


def test_a_frame_received_twice_is_dropped(started: TopicSubscriber[str]) -> None:
    assert started.receive(1.0, 1, 1, 1, "again") == []
    assert started.expected == 2


def test_only_so_many_frames_are_buffered(started: TopicSubscriber[str]) -> None:
    for first in range(3, 3 + MAX_BUFFERED_FRAMES + 5):
        started.receive(1.0, first, 1, 1, str(first))
    assert len(started.receive(1.0, 2, 1, 1, "two")) == 1 + MAX_BUFFERED_FRAMES
    assert started.expected == 3 + MAX_BUFFERED_FRAMES


def test_only_a_window_and_one_frame_are_buffered(started: TopicSubscriber[str]) -> None:
    for first in range(3, 9):
        started.receive(1.0, first, 1, WINDOW // 3, str(first))
    assert [effect for effect in started.receive(1.0, 2, 1, 1, "two") if isinstance(effect, Deliver)] == [
        Deliver(name) for name in ("two", "3", "4", "5", "6")
    ]
    started.receive(1.0, 8, 1, 2 * WINDOW, "8")
    assert started.receive(1.0, 7, 1, 1, "7") == [Deliver("7"), Deliver("8")]


def test_a_frame_buffered_twice_counts_once(started: TopicSubscriber[str]) -> None:
    for _ in range(5):
        started.receive(1.0, 3, 1, WINDOW // 2, "three")
    started.receive(1.0, 4, 1, WINDOW // 2, "four")
    assert len(started.receive(1.0, 2, 1, 1, "two")) == 3


def test_a_buffered_frame_that_overlaps_is_dropped(started: TopicSubscriber[str]) -> None:
    started.receive(1.0, 4, 1, 1, "inside")
    assert started.receive(1.0, 2, 5, 1, "two to six") == [Deliver("two to six")]
    assert started.expected == 7
    assert started.receive_gone(1.0, 9) == [Lost(7, 2)]


def test_a_gap_that_lasts_50_ms_is_asked_for_and_again_after_500(started: TopicSubscriber[str]) -> None:
    started.receive(10.0, 4, 1, 1, "four")
    asked = []
    while len(asked) < 3:
        at = started.next_deadline()
        assert at is not None
        asked += [(round(at, 3), effect) for effect in started.handle_timeout(at)]
    repair = ReportPosition(2, repair=True)
    assert asked == [(10.05, repair), (10.55, repair), (11.55, repair)]


def test_a_gap_that_closes_by_itself_is_not_asked_for(started: TopicSubscriber[str]) -> None:
    started.receive(10.0, 3, 1, 1, "three")
    started.receive(10.04, 2, 1, 1, "two")
    assert started.handle_timeout(10.06) == [ReportPosition(4, repair=False)]
    assert started.next_deadline() is None


def test_a_repair_is_not_asked_for_again_while_its_frames_keep_arriving(started: TopicSubscriber[str]) -> None:
    started.receive_position(2.0, 30)
    assert started.handle_timeout(2.1) == [ReportPosition(2, repair=True)]
    for number in range(2, 20):
        now = 2.0 + 0.2 * number
        started.receive(now, number, 1, 1, "frame")
        assert started.handle_timeout(now + 0.1) == [ReportPosition(number + 1, repair=False)]
    assert started.handle_timeout(now + 0.6) == [ReportPosition(20, repair=True)]


def test_the_tail_shows_a_gap_at_the_end(started: TopicSubscriber[str]) -> None:
    started.receive_position(10.0, 3)
    assert started.handle_timeout(10.0) == [ReportPosition(2, repair=False)]
    assert started.next_deadline() == pytest.approx(10.05)
    assert started.handle_timeout(10.05) == [ReportPosition(2, repair=True)]


def test_messages_that_are_gone_are_counted(started: TopicSubscriber[str]) -> None:
    assert started.receive_gone(1.0, 6) == [Lost(2, 4)]
    assert started.expected == 6


def test_buffered_frames_are_not_lost(started: TopicSubscriber[str]) -> None:
    started.receive(1.0, 4, 2, 1, "four")
    started.receive(1.0, 8, 1, 1, "eight")
    started.receive(1.0, 10, 1, 1, "ten")
    assert started.receive_gone(1.0, 8) == [Lost(2, 2), Deliver("four"), Lost(6, 2), Deliver("eight")]
    assert started.expected == 9
    assert started.receive_gone(1.0, 10) == [Lost(9, 1), Deliver("ten")]


def test_a_gone_control_message_about_received_messages_changes_nothing(started: TopicSubscriber[str]) -> None:
    assert started.receive_gone(1.0, 2) == []
    assert started.expected == 2


def test_before_it_knows_where_it_is_nothing_can_be_gone(subscriber: TopicSubscriber[str]) -> None:
    assert subscriber.receive_gone(1.0, 10) == []
    assert subscriber.handle_timeout(1.0) == []
    assert subscriber.next_deadline() is None


def test_a_position_is_told_2_ms_after_progress(started: TopicSubscriber[str]) -> None:
    started.receive(10.0, 2, 1, 1, "two")
    started.receive(10.001, 3, 1, 1, "three")
    assert started.handle_timeout(10.001) == []
    assert started.next_deadline() == pytest.approx(10.002)
    assert started.handle_timeout(10.002) == [ReportPosition(4, repair=False)]
    assert started.next_deadline() is None


def test_a_position_is_told_at_once_after_a_sixteenth_of_the_window(started: TopicSubscriber[str]) -> None:
    started.receive(10.0, 2, 1, SIXTEENTH - 1, "two")
    assert started.handle_timeout(10.0) == []
    started.receive(10.0, 3, 1, 1, "three")
    assert started.handle_timeout(10.0) == [ReportPosition(4, repair=False)]


def test_a_position_is_told_at_once_when_the_publisher_asks(started: TopicSubscriber[str]) -> None:
    started.receive_position(10.0, 2)
    assert started.handle_timeout(10.0) == [ReportPosition(2, repair=False)]


def test_while_handlers_hold_half_of_the_window_no_position_is_told(started: TopicSubscriber[str]) -> None:
    started.receive(10.0, 2, 1, WINDOW // 2, "two")
    started.held_bytes += WINDOW // 2
    assert started.handle_timeout(20.0) == []
    assert started.next_deadline() is None
    started.receive_position(20.0, 3)
    assert started.handle_timeout(21.0) == []
    started.released(30.0, 1)
    assert started.handle_timeout(30.0) == [ReportPosition(3, repair=False)]


def test_letting_go_is_a_reason_to_tell(started: TopicSubscriber[str]) -> None:
    started.held_bytes = 10
    started.released(30.0, 10)
    assert started.handle_timeout(30.0) == [ReportPosition(2, repair=False)]


def test_a_repair_is_asked_for_even_while_handlers_hold_half_of_the_window(started: TopicSubscriber[str]) -> None:
    started.held_bytes = WINDOW
    started.receive(10.0, 3, 1, 1, "three")
    assert started.handle_timeout(10.05) == [ReportPosition(2, repair=True)]


def test_beyond_two_windows_in_flight_nothing_is_taken(started: TopicSubscriber[str]) -> None:
    started.held_bytes = 2 * WINDOW
    assert started.receive(2.0, 2, 1, 1, "two") == []
    assert started.next_deadline() is None, "and nothing is asked for"
    assert started.handle_timeout(9.0) == []
    started.released(9.0, 1)
    assert started.next_deadline() == 2.05
    assert started.handle_timeout(9.0) == [ReportPosition(2, repair=True)]
    assert started.receive(9.0, 2, 1, 1, "two") == [Deliver("two")]


def test_bytes_held_by_many_handlers_count_once(started: TopicSubscriber[str]) -> None:
    started.held_bytes = 2 * WINDOW
    started.handlers = 3
    assert started.receive(2.0, 2, 1, 1, "two") == [Deliver("two")]


def test_a_repair_that_is_slow_to_arrive_is_asked_for_less_and_less_often() -> None:
    """Each request makes the publisher send all frames again, which keeps a busy one from catching up."""
    subscriber: TopicSubscriber[str] = TopicSubscriber(1000)
    subscriber.receive_subscribed(0.0, 1)

    def requests_after(now: float, end: int) -> list[float]:
        subscriber.receive_position(now, end)
        asked: list[float] = []
        while len(asked) < 5 and (at := subscriber.next_deadline()) is not None:
            asked += [at for effect in subscriber.handle_timeout(at) if effect.repair]
        return [later - earlier for earlier, later in pairwise(asked)]

    assert requests_after(0.0, 3) == pytest.approx([0.5, 1.0, 2.0, 2.0])
    subscriber.receive(10.0, 1, 2, 10, "frame")
    assert requests_after(10.0, 5)[0] == pytest.approx(0.5)
