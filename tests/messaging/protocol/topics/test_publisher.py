"""The publishing half of a topic (docs/spec/05-broadcast.md, section 4)."""

from __future__ import annotations

import pytest

from zmesh.messaging.protocol.frames import TopicControlKind
from zmesh.messaging.protocol.kept_frames import HeldFrame
from zmesh.messaging.protocol.topic_effects import NotifySubscriber, SendRepair, SubscriberLagging
from zmesh.messaging.protocol.topics import LAG_LIMIT_S, MAX_HELD_FRAMES, TopicPublisher

WINDOW = 1000


@pytest.fixture
def publisher() -> TopicPublisher:
    return TopicPublisher(WINDOW)


def publish(publisher: TopicPublisher, count: int = 1, data: bytes = b"frame", now: float = 0.0) -> None:
    publisher.published(now, count, data)


def told(publisher: TopicPublisher, until: float) -> list[tuple[float, object]]:
    """What a driver sends that calls exactly when it is told to."""
    effects = []
    while (at := publisher.next_deadline()) is not None and at <= until:
        effects += [(round(at, 3), effect) for effect in publisher.handle_timeout(at)]
    return effects


def test_messages_are_numbered_from_1_even_without_subscribers(publisher: TopicPublisher) -> None:
    publish(publisher, 3)
    assert publisher.next_record == 4
    assert publisher.held_bytes == 0
    assert not publisher.has_subscribers


def test_a_subscription_is_answered_with_the_next_number(publisher: TopicPublisher) -> None:
    publish(publisher, 3)
    assert publisher.subscribe(0.0, "a") == (NotifySubscriber("a", TopicControlKind.SUBSCRIBED, 4),)
    assert publisher.has_subscribers
    publish(publisher, 2)
    assert publisher.subscribe(0.0, "a") == (NotifySubscriber("a", TopicControlKind.SUBSCRIBED, 6),)


def test_a_new_subscriber_begins_at_its_position(publisher: TopicPublisher) -> None:
    publish(publisher, 3)
    publisher.subscribe(0.0, "a")
    assert publisher.acked == 4
    assert publisher.next_deadline() is None


def test_a_frame_is_held_until_the_slowest_has_it(publisher: TopicPublisher) -> None:
    publisher.subscribe(0.0, "a")
    publisher.subscribe(0.0, "b")
    publish(publisher, 2, b"12345")
    publish(publisher, 1, b"123")
    publisher.receive_position(0.0, "a", 4)
    assert (publisher.held_bytes, publisher.acked) == (8, 1)
    publisher.receive_position(0.0, "b", 3)
    assert (publisher.held_bytes, publisher.acked) == (3, 3)
    publisher.receive_position(0.0, "b", 4)
    assert (publisher.held_bytes, publisher.acked) == (0, 4)


def test_a_position_inside_a_frame_holds_the_frame(publisher: TopicPublisher) -> None:
    publisher.subscribe(0.0, "a")
    publish(publisher, 3)
    publisher.receive_position(0.0, "a", 2)
    assert publisher.held_bytes == 5


def test_there_is_room_for_a_window(publisher: TopicPublisher) -> None:
    publisher.subscribe(0.0, "a")
    publish(publisher, data=bytes(WINDOW - 1))
    assert publisher.room_bytes == 1
    publish(publisher, data=bytes(10))
    assert publisher.room_bytes == -9
    publisher.receive_position(0.0, "a", 2)
    assert publisher.room_bytes == WINDOW - 10


def test_there_is_room_for_so_many_frames(publisher: TopicPublisher) -> None:
    publisher.subscribe(0.0, "a")
    for _ in range(MAX_HELD_FRAMES - 1):
        publish(publisher, data=b"")
    assert publisher.room_bytes == WINDOW
    publish(publisher, data=b"")
    assert publisher.room_bytes == 0


@pytest.mark.parametrize("position", [0, 1, 2, 5, 1 << 62])
def test_a_position_that_is_old_or_beyond_what_is_published_is_ignored(
    publisher: TopicPublisher, position: int
) -> None:
    publisher.subscribe(0.0, "a")
    publish(publisher, 1)
    publisher.receive_position(0.0, "a", 2)
    publish(publisher, 2)
    publisher.receive_position(0.0, "a", position)
    assert publisher.acked == 2


def test_a_repair_is_every_held_frame_from_there_on(publisher: TopicPublisher) -> None:
    publisher.subscribe(0.0, "a")
    for data in (b"1", b"2", b"3"):
        publish(publisher, 2, data)
    assert publisher.receive_repair_request(0.0, "a", 3) == (SendRepair("a", (b"2", b"3")),)
    assert publisher.receive_repair_request(0.0, "a", 1) == (SendRepair("a", (b"1", b"2", b"3")),)


def test_a_repair_of_what_was_never_published_is_nothing(publisher: TopicPublisher) -> None:
    publisher.subscribe(0.0, "a")
    publish(publisher, 2)
    assert publisher.receive_repair_request(0.0, "a", 3) == ()
    assert publisher.receive_repair_request(0.0, "a", 1 << 62) == ()


def test_frames_that_are_not_held_any_more_are_reported_as_gone(publisher: TopicPublisher) -> None:
    publisher.subscribe(0.0, "a")
    publish(publisher, 2, b"1")
    publish(publisher, 2, b"2")
    publisher.receive_position(0.0, "a", 3)
    gone = NotifySubscriber("a", TopicControlKind.GONE, 3)
    assert publisher.receive_repair_request(0.0, "a", 1) == (gone, SendRepair("a", (b"2",)))


@pytest.mark.parametrize(
    ("frames", "size", "kept", "is_repaired"),
    [(32, 1, 32, True), (33, 1, 33, False), (2, 32, 2, False), (3, 1, 2, False)],
)
def test_a_subscriber_that_keeps_lagging_gets_only_a_small_gap(publisher, frames, size, kept, is_repaired) -> None:
    publisher.subscribe(0.0, "a")
    publish(publisher)
    history = [HeldFrame(2 + number, 1, bytes([number]) * size, 0.0) for number in range(frames)]
    for frame in history:
        publish(publisher, 1, frame.data)
    # The frames have arrived, but the node's handlers are full. It first lags, and is then skipped.
    publisher.receive_arrival(0.0, "a", publisher.next_record)
    assert SubscriberLagging("a") in [effect for _, effect in told(publisher, 10.0)]
    whole = (SendRepair("a", tuple(frame.data for frame in history)),)
    first_answer = (NotifySubscriber("a", TopicControlKind.GONE, 2), *whole)
    assert publisher.receive_repair_request(20.0, "a", 1, history) == first_answer
    # The answer was lost, so the same request gets the same answer.
    assert publisher.receive_repair_request(20.5, "a", 1, history) == first_answer
    gone = (NotifySubscriber("a", TopicControlKind.GONE, 2 + frames), SendRepair("a", ()))
    assert publisher.receive_repair_request(21.0, "a", 2, history[-kept:]) == (whole if is_repaired else gone)


def test_a_subscriber_in_an_outage_gets_the_history_again_if_only_the_gone_signal_has_arrived() -> None:
    publisher = TopicPublisher(WINDOW, away=["a"])
    publisher.subscribe(0.0, "a")
    publish(publisher)
    history = [HeldFrame(2 + number, 1, bytes([number]), 0.0) for number in range(100)]
    for frame in history:
        publish(publisher, 1, frame.data)
    publisher.handle_timeout(LAG_LIMIT_S)
    assert publisher.subscribers["a"].delivery.is_lagging
    publisher.drop_frames()
    whole = SendRepair("a", tuple(frame.data for frame in history))
    gone = NotifySubscriber("a", TopicControlKind.GONE, 2)
    assert publisher.receive_repair_request(20.0, "a", 1, history) == (gone, whole)
    assert publisher.receive_repair_request(21.0, "a", 2, history) == (whole,)


def test_a_subscriber_that_lags_in_silence_gets_the_kept_frames_in_pages(publisher: TopicPublisher) -> None:
    publisher.subscribe(0.0, "a")
    frames = [bytes([number]) * (WINDOW // 2) for number in range(4)]
    publish(publisher, 1, frames[0])
    told(publisher, 10.0)
    for data in frames[1:]:
        publish(publisher, 1, data, now=10.0)
    assert publisher.receive_repair_request(20.0, "a", 1) == (SendRepair("a", tuple(frames[:2])),)
    for position in (2, 3):
        assert not publisher.receive_position(20.0, "a", position)
        assert publisher.next_page(20.0, "a") == (SendRepair("a", (frames[position],)),)
    assert publisher.receive_position(20.0, "a", 5)
    assert publisher.active() == ["a"]


def test_where_nothing_is_held_everything_is_gone(publisher: TopicPublisher) -> None:
    publish(publisher, 4)
    publisher.subscribe(0.0, "a")
    assert publisher.receive_repair_request(0.0, "a", 2) == (
        NotifySubscriber("a", TopicControlKind.GONE, 5),
        SendRepair("a", ()),
    )


def test_a_slow_subscriber_is_reminded_and_in_the_end_not_waited_for(publisher: TopicPublisher) -> None:
    publisher.subscribe(0.0, "a")
    publish(publisher, 3)
    tail = NotifySubscriber("a", TopicControlKind.TAIL, 4)
    assert told(publisher, 10.0) == [
        (0.2, tail),
        (0.6, tail),
        (1.4, tail),
        (3.0, tail),
        (5.0, SubscriberLagging("a")),
        (5.0, tail),
        (7.0, tail),
        (9.0, tail),
    ]


def test_progress_restarts_the_timer(publisher: TopicPublisher) -> None:
    publisher.subscribe(0.0, "a")
    publish(publisher, 3)
    told(publisher, 4.0)
    publisher.receive_position(4.0, "a", 2)
    assert [at for at, effect in told(publisher, 9.5) if isinstance(effect, SubscriberLagging)] == [9.0]


def test_a_time_of_silence_is_nobodys_fault(publisher: TopicPublisher) -> None:
    publisher.subscribe(0.0, "a")
    publish(publisher, 1, now=100.0)
    assert told(publisher, 100.0 + LAG_LIMIT_S - 0.1)[0][0] == 100.2
    assert publisher.acked == 1


def test_a_subscriber_that_had_everything_gets_its_time_even_while_another_is_behind(publisher: TopicPublisher) -> None:
    publisher.subscribe(0.0, "a")
    publisher.subscribe(0.0, "b")
    publish(publisher, 10)
    publisher.receive_position(0.0, "a", 11)
    for second in range(1, 9):
        publisher.receive_position(float(second), "b", 1 + second)
        told(publisher, float(second))
    publish(publisher, 1, now=8.0)
    assert SubscriberLagging("a") not in publisher.handle_timeout(8.1)


def test_a_lagging_subscriber_does_not_stop_publishing(publisher: TopicPublisher) -> None:
    publisher.subscribe(0.0, "stopped")
    publisher.subscribe(0.0, "well")
    publish(publisher, 1, bytes(WINDOW))
    publisher.receive_position(0.1, "well", 2)
    assert publisher.room_bytes == 0
    told(publisher, LAG_LIMIT_S)
    assert (publisher.room_bytes, publisher.acked) == (WINDOW, 2)
    publish(publisher, 1, b"next", now=6.0)
    publisher.receive_position(6.1, "well", 3)
    assert publisher.held_bytes == 0


def test_a_subscriber_is_not_waited_for_once_it_is_away() -> None:
    away: list[str] = []
    publisher = TopicPublisher(WINDOW, away=away)
    publisher.subscribe(0.0, "dead")
    publish(publisher, 1, bytes(WINDOW))
    assert (publisher.room_bytes, publisher.acked) == (0, 1)
    away.append("dead")
    publisher.release()
    assert (publisher.room_bytes, publisher.acked) == (WINDOW, 2)


def test_frames_are_not_held_when_all_subscribers_lag(publisher: TopicPublisher) -> None:
    publisher.subscribe(0.0, "stopped")
    publish(publisher, 1, bytes(WINDOW))
    told(publisher, LAG_LIMIT_S)
    for _ in range(5):
        publish(publisher, 1, bytes(WINDOW), now=6.0)
    assert publisher.room_bytes == WINDOW


def test_a_lagging_subscriber_that_makes_progress_is_waited_for_again(publisher: TopicPublisher) -> None:
    publisher.subscribe(0.0, "a")
    publish(publisher, 3, b"abc")
    told(publisher, LAG_LIMIT_S)
    publisher.receive_position(8.0, "a", 3)
    assert publisher.acked == 3
    publish(publisher, 1, b"next", now=8.0)
    assert publisher.held_bytes == 4


def test_a_subscriber_that_has_left_is_not_waited_for(publisher: TopicPublisher) -> None:
    publisher.subscribe(0.0, "a")
    publisher.subscribe(0.0, "b")
    publish(publisher, 1)
    publisher.receive_position(0.0, "a", 2)
    publisher.remove("b")
    assert publisher.held_bytes == 0
    publisher.remove("a")
    assert not publisher.has_subscribers
    publisher.remove("a")


def test_a_broken_connection_changes_nothing(publisher: TopicPublisher) -> None:
    publisher.subscribe(0.0, "a")
    publish(publisher, 2)
    publisher.subscribe(1.0, "a")
    assert (publisher.acked, publisher.held_bytes) == (1, 5)


@pytest.mark.parametrize("speak", ["position", "repair"])
def test_a_node_that_reports_a_position_is_a_subscriber(publisher: TopicPublisher, speak: str) -> None:
    publisher.subscribe(0.0, "b")
    publish(publisher, 3, b"abc")
    if speak == "position":
        publisher.receive_position(1.0, "a", 2)
    else:
        assert publisher.receive_repair_request(1.0, "a", 2) == (SendRepair("a", ()),)
    publisher.remove("b")
    assert publisher.acked == 2
    assert publisher.held_bytes == 3


def test_a_stranger_cannot_be_ahead_of_what_is_published(publisher: TopicPublisher) -> None:
    publisher.receive_position(1.0, "a", 1 << 62)
    assert publisher.acked == 1


# -- who hears it by a pattern (section 8) -----------------------------------------------------------------------------


def test_an_enlisted_subscriber_is_told_its_position_and_gets_each_frame(publisher: TopicPublisher) -> None:
    publish(publisher, 3)
    assert publisher.enlist(0.0, "a") == (NotifySubscriber("a", TopicControlKind.SUBSCRIBED, 4),)
    assert publisher.published(0.0, 1, b"four") == (SendRepair("a", (b"four",)),)
    publisher.subscribe(0.0, "b")
    assert publisher.published(0.0, 1, b"five") == (SendRepair("a", (b"five",)),)
    publisher.subscribe(0.0, "a")
    assert publisher.published(0.0, 1, b"six") == ()


def test_where_it_begins_is_said_again_with_each_reminder(publisher: TopicPublisher) -> None:
    publisher.enlist(0.0, "a")
    publish(publisher, 3)
    assert told(publisher, 0.5) == [
        (0.2, NotifySubscriber("a", TopicControlKind.SUBSCRIBED, 1)),
        (0.2, NotifySubscriber("a", TopicControlKind.TAIL, 4)),
    ]
    assert publisher.subscribe(0.5, "a") == (NotifySubscriber("a", TopicControlKind.SUBSCRIBED, 1),), (
        "whatever is published since"
    )
    publisher.receive_position(0.5, "a", 3)
    assert publisher.subscribe(0.5, "a") == (NotifySubscriber("a", TopicControlKind.SUBSCRIBED, 3),)


def test_a_lagging_subscriber_does_not_get_each_frame(publisher: TopicPublisher) -> None:
    publisher.enlist(0.0, "a")
    publish(publisher)
    told(publisher, LAG_LIMIT_S)
    assert publisher.published(LAG_LIMIT_S, 1, b"frame") == ()


def test_enlisting_a_subscriber_keeps_its_position(publisher: TopicPublisher) -> None:
    publisher.subscribe(0.0, "a")
    publish(publisher, 3)
    publisher.receive_position(0.0, "a", 2)
    assert publisher.enlist(0.0, "a") == (NotifySubscriber("a", TopicControlKind.SUBSCRIBED, 2),)
    assert publisher.published(0.0, 1, b"frame") == (), "it listens"


def test_a_topic_that_was_forgotten_continues_where_it_ended(publisher: TopicPublisher) -> None:
    publisher.enlist(0.0, "a")
    assert not publisher.is_settled, "its subscription to the name has not come"
    publisher.subscribe(0.0, "a")
    publish(publisher, 3)
    assert not publisher.is_settled
    publisher.receive_position(0.0, "a", 4)
    assert publisher.is_settled
    again = TopicPublisher(WINDOW, publisher.past())
    assert not again.was_published_to
    assert again.enlist(0.0, "a") == (NotifySubscriber("a", TopicControlKind.SUBSCRIBED, 4),)
    assert again.published(0.0, 1, b"frame") == (), "it listens still, and needs no copy of its own"
    assert again.was_published_to


def test_a_topic_is_not_settled_while_somebody_hears_it_by_its_name(publisher: TopicPublisher) -> None:
    assert publisher.is_settled
    publisher.subscribe(0.0, "a")
    assert not publisher.is_settled
    publisher.remove("a")
    assert publisher.is_settled
