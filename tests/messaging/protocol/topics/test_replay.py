"""Late joiners: what is retained, within which limits, and that it and what comes live fit together."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from zmesh.messaging.protocol.frames import RETAINED_OVERHEAD_BYTES, RetainedMessage
from zmesh.messaging.protocol.replay import (
    GIVE_UP_S,
    PAGE_BYTES,
    ReplayMachine,
    ReplayPage,
    ReplayRequest,
    RetainedStore,
)

MIB = 1024 * 1024


def record(number: int, key: str = "", size: int = 1) -> RetainedMessage:
    return RetainedMessage(number, 1_700_000_000_000, 7, key, bytes(size))


def numbers(page: ReplayPage) -> list[int]:
    return [r.number for r in page.records]


def retained(last: int, count: int, keys: Sequence[str] = ("",), **limits: int) -> RetainedStore:
    records = RetainedStore(last, **{"limit_bytes": MIB, "max_keys": 100} | limits)
    for number in range(1, count + 1):
        records.add(record(number, keys[number % len(keys)]))
    return records


# -- what is retained --------------------------------------------------------------------------------------------------


def test_the_last_of_each_key_are_kept_in_the_order_of_publishing() -> None:
    records = retained(2, 10, ["a", "b", "c"])
    assert numbers(records.page_from(1, 11)) == [5, 6, 7, 8, 9, 10]
    assert records.size == 6 * (RETAINED_OVERHEAD_BYTES + 2)
    assert records.evicted == 0


def test_over_the_limit_of_bytes_the_oldest_go_and_are_counted() -> None:
    records = retained(100, 20, limit_bytes=5 * (RETAINED_OVERHEAD_BYTES + 1))
    assert numbers(records.page_from(1, 21)) == [16, 17, 18, 19, 20]
    assert records.evicted == 15
    records.add(record(21, size=2000))
    assert (len(records), records.size, records.evicted) == (0, 0, 21), "one that is too large has no room at all"


def test_over_the_limit_of_keys_the_oldest_go_and_are_counted() -> None:
    records = RetainedStore(2, MIB, max_keys=2)
    for number, key in enumerate("aabcc", 1):
        records.add(record(number, key))
    assert numbers(records.page_from(1, 6)) == [3, 4, 5]
    assert records.evicted == 2


def test_the_last_of_all_are_asked_for_by_their_count() -> None:
    records = retained(100, 10)
    assert records.page_of_last(3, 11) == ReplayPage(8, 11, [record(8), record(9), record(10)])
    assert numbers(records.page_of_last(50, 11)) == list(range(1, 11))
    assert RetainedStore(1, MIB, 1).page_of_last(3, 11) == ReplayPage(11, 11, [])
    assert [r.number for r in records.last_records(4)] == [7, 8, 9, 10]


def test_a_page_ends_before_it_is_too_large_and_the_next_continues_there() -> None:
    records = RetainedStore(100, 4 * MIB, 1)
    for number in range(1, 6):
        records.add(record(number, size=PAGE_BYTES // 2))
    first = records.page_of_last(5, 6)
    assert (first.first, first.until, numbers(first)) == (1, 2, [1])
    assert numbers(records.page_from(2, 6)) == [2]
    records.add(record(6, size=2 * PAGE_BYTES))
    assert numbers(records.page_from(6, 7)) == [6], "one that is larger than a page has one to itself"


# -- one replay --------------------------------------------------------------------------------------------------------


def test_it_asks_at_once_and_again_later_each_time_and_gives_up() -> None:
    replay = ReplayMachine(5)
    assert replay.handle_timeout(0.0) is None
    assert replay.next_deadline() is None
    replay.begin(0.0, 9)
    asked = []
    while (at := replay.next_deadline()) is not None and not replay.is_done:
        if replay.handle_timeout(at) == ReplayRequest(5, 0):
            asked.append(at)
    assert asked == [0.0, 0.5, 1.5, 3.5, 5.5, 7.5, 9.5]
    assert (replay.is_done, replay.has_failed) == (True, True)
    assert at >= GIVE_UP_S


def test_nothing_is_asked_for_where_live_ones_begin_with_the_first() -> None:
    replay = ReplayMachine(5)
    replay.begin(0.0, 1)
    assert (replay.is_done, replay.has_failed, replay.next_deadline()) == (True, False, None)


def test_a_page_is_taken_once_and_only_in_order() -> None:
    replay = ReplayMachine(5)
    replay.begin(0.0, 9)
    assert replay.receive(0.0, 7, ReplayPage(1, 9, [record(1)])) == (), "of another's asking"
    assert replay.receive(0.0, 0, ReplayPage(1, 9, [record(1)])) == (), "nobody has said where to begin"
    assert replay.receive(0.0, 5, ReplayPage(2, 5, [record(2), record(4)])) == [record(2), record(4)]
    assert replay.receive(0.0, 5, ReplayPage(2, 5, [record(2), record(4)])) == ()
    assert replay.receive(0.0, 0, ReplayPage(6, 9, [record(6)])) == ()
    assert replay.handle_timeout(0.0) == ReplayRequest(0, 5)
    assert replay.receive(0.0, 0, ReplayPage(5, 12, [record(8), record(9), record(11)])) == [record(8)], (
        "9 and 11 come live"
    )
    assert replay.is_done
    assert not replay.has_failed


def test_it_says_up_to_where_all_was_published_before_the_answer() -> None:
    first = {
        "replaced": ReplayPage(11, 12, [record(11)]),
        "none": ReplayPage(12, 12, []),
        "many": ReplayPage(2, 5, [record(2)]),
    }
    told = {}
    for what, page in first.items():
        replay = ReplayMachine(5)
        replay.begin(0.0, 9)
        replay.receive(0.0, 5, page)
        replay.receive(0.0, 0, ReplayPage(5, 14, [record(13)]))
        told[what] = (replay.is_done, replay.retained_until)
    assert told == {"replaced": (True, 12), "none": (True, 0), "many": (True, 5)}


def test_the_next_page_waits_for_the_handler() -> None:
    replay = ReplayMachine(5)
    replay.begin(0.0, 9)
    replay.receive(0.0, 5, ReplayPage(2, 5, [record(2)]))
    replay.held_bytes = PAGE_BYTES
    assert replay.next_deadline() is None
    assert replay.handle_timeout(2 * GIVE_UP_S) is None
    replay.released(PAGE_BYTES // 2)
    assert replay.handle_timeout(3 * GIVE_UP_S) == ReplayRequest(0, 5), (
        "and that it took its time is not held against it"
    )
    assert not replay.has_failed


# -- what is retained and what comes live, together --------------------------------------------------------------------


class Meeting:
    """A publisher that retains, and a joiner; asks and pages get lost, come late, twice and in any order."""

    def __init__(self, replay: ReplayMachine, last: int, per_key: int) -> None:
        self.retained = RetainedStore(per_key, MIB, 100)
        self.replay = replay
        self.last = last
        self.end = 1
        self.values: dict[str, int] = {}  # the last number of each key, as published
        self.got: list[int] = []
        self.waiting: list[int] = []  # live ones, until the replay is done
        self.pages: list[tuple[int, ReplayPage]] = []
        self.now = 0.0
        self.has_joined = self.is_ending = False

    def publish(self, key: str) -> None:
        self.retained.add(record(self.end, key, 100_000))
        self.values[key] = self.end
        if self.has_joined:
            (self.got if self.replay.is_done else self.waiting).append(self.end)
        self.end += 1

    def join(self) -> None:
        if not self.has_joined:
            self.has_joined = True
            self.replay.begin(self.now, self.end)
            self.settle()

    def ask(self, is_lost: bool) -> None:
        at = max(self.now, self.replay.next_deadline() or 0.0)
        if not self.is_ending and at > (self.replay.give_up_at or at + 2.0) - 1.0:
            return  # the last that is asked before it gives up is answered
        self.now = at
        wanted = self.replay.handle_timeout(self.now)
        if wanted is not None and not is_lost:
            page = self.retained.page_of_last(wanted.last, self.end)
            if not wanted.last:
                page = self.retained.page_from(wanted.first, self.end)
            self.pages.append((wanted.last, page))

    def answer(self, index: int, is_kept: bool) -> None:
        if self.pages:
            index %= len(self.pages)
            last, page = self.pages[index] if is_kept else self.pages.pop(index)
            self.got += [r.number for r in self.replay.receive(self.now, last, page)]
            self.settle()

    def settle(self) -> None:
        if self.replay.is_done:
            self.got += self.waiting
            self.waiting.clear()

    def check(self, key_of: dict[int, str]) -> None:
        self.join()
        self.is_ending = True
        while not self.replay.is_done:
            self.pages.clear()
            self.ask(is_lost=False)
            self.answer(0, is_kept=False)
        assert self.got == sorted(set(self.got)), "in order, each once"
        live = [n for n in self.got if n >= (self.replay.live_from or 0)]
        assert live == list(range(self.replay.live_from or 0, self.end)), "all that is live"
        if self.last >= 1000:
            assert {key_of[n]: n for n in self.got} == self.values, "the last value of each key"
        assert len(self.got) >= min(self.last, len(self.retained)), "as many as were wanted"


STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("publish"), st.sampled_from("abc")),
        st.tuples(st.just("join"), st.none()),
        st.tuples(st.just("ask"), st.booleans()),
        st.tuples(st.just("answer"), st.tuples(st.integers(0, 9), st.booleans())),
    ),
    max_size=60,
)


def meet(replay: ReplayMachine, last: int, per_key: int, steps: list[tuple[str, Any]]) -> None:
    meeting = Meeting(replay, last, per_key)
    key_of: dict[int, str] = {}
    for what, argument in steps:
        if what == "publish":
            key_of[meeting.end] = argument
            meeting.publish(argument)
        elif what == "join":
            meeting.join()
        elif what == "ask":
            meeting.ask(argument)
        else:
            meeting.answer(*argument)
    meeting.check(key_of)


@settings(max_examples=100, suppress_health_check=[HealthCheck.too_slow])
@given(st.sampled_from([1, 3, 1000]), st.integers(1, 3), STEPS)
def test_no_gap_and_nothing_twice_between_what_is_retained_and_what_is_live(
    last: int, per_key: int, steps: list[tuple[str, Any]]
) -> None:
    meet(ReplayMachine(last), last, per_key, steps)


class TakesWhatComesLive(ReplayMachine):
    def receive(self, now: float, last: int, page: ReplayPage) -> Sequence[RetainedMessage]:
        return page.records if super().receive(now, last, page) or self.is_done else ()


class TakesAnyPage(ReplayMachine):
    def receive(self, now: float, last: int, page: ReplayPage) -> Sequence[RetainedMessage]:
        self.next_first, last = page.first, 0
        return super().receive(now, last, page)


class IsDoneAfterOnePage(ReplayMachine):
    def receive(self, now: float, last: int, page: ReplayPage) -> Sequence[RetainedMessage]:
        records = super().receive(now, last, page)
        self.is_done |= bool(records)
        return records


PUBLISH = [("publish", key) for key in "abcabc"]
ASKED = [("ask", False), ("answer", (0, True))]


@pytest.mark.ablation
@pytest.mark.parametrize(
    ("replay", "steps", "complaint"),
    [
        (TakesWhatComesLive, [*PUBLISH, ("join", None), ("publish", "a"), *ASKED], "each once"),
        (TakesAnyPage, [*PUBLISH, ("join", None), *ASKED, ("answer", (0, True))], "each once"),
        (IsDoneAfterOnePage, [*PUBLISH, ("join", None), *ASKED], "the last value of each key"),
    ],
)
def test_it_notices_when_a_rule_is_missing(
    replay: type[ReplayMachine], steps: list[tuple[str, Any]], complaint: str
) -> None:
    meet(ReplayMachine(1000), 1000, 2, steps)
    with pytest.raises(AssertionError, match=complaint):
        meet(replay(1000), 1000, 2, steps)
