"""Both ends of a stream, over sessions that end: every item once and in order, and no more held than was granted."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import Phase, find, given, settings
from hypothesis import strategies as st
from hypothesis.errors import NoSuchExample

from zmesh.errors import InternalError, ProtocolViolation
from zmesh.messaging.protocol.streams import StreamCredit, StreamSink, StreamSource

STEPS = st.lists(st.sampled_from(["produce", "arrive", "grant", "take", "lose"]), max_size=120)
SIZES = st.lists(st.integers(0, 50), max_size=40)
WINDOWS = st.tuples(st.integers(1, 8), st.integers(1, 100))


class IgnoresCredit(StreamSource):
    """Sends whatever it has."""

    @property
    def may_send(self) -> bool:
        return True


class Believing(StreamSink):
    """Takes what it has not granted."""

    def receive(self, size: int) -> None:
        with suppress(ProtocolViolation):
            super().receive(size)


class GrantsNothingMore(StreamSink):
    def take(self, size: int) -> StreamCredit | None:
        super().take(size)
        return None


class BeginsAtTheBeginning(StreamSink):
    """Forgets what it has when it asks again."""

    def begin(self) -> StreamCredit:
        self.offset = 0
        return super().begin()


class ForgetsWhatItHolds(Believing):
    """Grants a new attempt a whole window, though one is held."""

    def __init__(self, *window: int) -> None:
        super().__init__(*window)
        self.window = StreamCredit(*window)

    def begin(self) -> StreamCredit:
        super().begin()
        return self.window


@dataclass
class Bench:
    """A producer of numbered items, a consumer, and what is under way between them in one session."""

    windows: tuple[int, int]
    sizes: list[int]
    source_class: type[StreamSource] = StreamSource
    sink_class: type[StreamSink] = StreamSink
    items: deque[tuple[int, int]] = field(default_factory=deque)  # under way: number, size
    grants: deque[StreamCredit] = field(default_factory=deque)
    held: deque[tuple[int, int]] = field(default_factory=deque)
    taken: list[int] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.sink = self.sink_class(*self.windows)
        self.begin()

    def begin(self) -> None:
        """A STREAM request, and the handler that it starts."""
        self.items.clear()
        self.grants.clear()
        self.grants.append(self.sink.begin())
        self.source, self.next_item = self.source_class(), self.sink.offset

    def produce(self) -> None:
        if self.next_item < len(self.sizes) and self.source.may_send:
            size = self.sizes[self.next_item]
            self.source.sent(size)
            self.items.append((self.next_item, size))
            self.next_item += 1

    def arrive(self) -> None:
        if self.items:
            number, size = self.items.popleft()
            self.sink.receive(size)
            self.held.append((number, size))

    def grant(self) -> None:
        if self.grants:
            granted = self.grants.popleft()
            self.source.granted(granted.items, granted.size)

    def take(self) -> None:
        if self.held:
            number, size = self.held.popleft()
            self.taken.append(number)
            granted = self.sink.take(size)
            if granted is not None:
                self.grants.append(granted)

    def lose(self) -> None:
        self.begin()

    def complaint(self) -> str:
        """What does not hold."""
        most_items, max_bytes = self.windows
        if len(self.held) > most_items or sum(size for _, size in self.held) >= max_bytes + 51:
            return "more is held than there is room for"
        return "" if self.taken == list(range(len(self.taken))) else "not once and in order"

    def run(self, steps: list[str]) -> str:
        """Go through the steps, then release everything; the first complaint."""
        for step in steps + ["grant", "produce", "arrive", "take"] * (3 * len(self.sizes) + 3):
            try:
                getattr(self, step)()
            except (ProtocolViolation, InternalError) as error:
                return str(error)
            if complaint := self.complaint():
                return complaint
        return "" if len(self.taken) == len(self.sizes) else "it is stalled"


@settings(max_examples=133)
@given(STEPS, SIZES, WINDOWS)
def test_every_item_comes_once_and_in_order_and_no_more_is_held_than_was_granted(
    steps: list[str], sizes: list[int], windows: tuple[int, int]
) -> None:
    assert Bench(windows, sizes).run(steps) == ""


# What is found is not made smaller: that would take most of the time.
SEARCH = settings(max_examples=1666, database=None, phases=(Phase.generate,))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "sink", "complaint"),
    [
        pytest.param(IgnoresCredit, StreamSink, "overdrawn_stream", id="credit is obeyed, and what is not is refused"),
        pytest.param(IgnoresCredit, Believing, "more is held than there is room for", id="nobody minds credit"),
        pytest.param(StreamSource, GrantsNothingMore, "it is stalled", id="credit is given again"),
        pytest.param(StreamSource, BeginsAtTheBeginning, "not once and in order", id="the offset"),
        pytest.param(StreamSource, ForgetsWhatItHolds, "more is held than there is room for", id="what is held counts"),
    ],
)
def test_each_rule_is_missed_when_it_is_taken_away(source: Any, sink: Any, complaint: str) -> None:
    def fails(case: tuple[list[str], list[int], tuple[int, int]]) -> bool:
        steps, sizes, windows = case
        return complaint in Bench(windows, sizes, source, sink).run(steps)

    try:
        find(st.tuples(STEPS, SIZES, WINDOWS), fails, settings=SEARCH)
    except NoSuchExample:
        pytest.fail(f"no example shows that {complaint}")


def test_a_grant_is_absolute_and_an_old_one_changes_nothing() -> None:
    source = StreamSource()
    assert not source.may_send
    assert source.granted(2, 100)
    assert source.granted(1, 50)
    source.sent(10)
    source.sent(10)
    assert not source.may_send
    assert not source.granted(2, 1000)
    assert source.granted(3, 100)


def test_an_item_of_any_size_may_be_begun_within_the_limit() -> None:
    sink, source = StreamSink(10, 100), StreamSource()
    granted = sink.begin()
    source.granted(granted.items, granted.size)
    source.sent(5000)
    sink.receive(5000)
    assert not source.may_send
    with pytest.raises(ProtocolViolation, match="overdrawn_stream"):
        sink.receive(1)
    again = sink.take(5000)
    assert again is not None
    assert source.granted(again.items, again.size)


def test_what_is_sent_without_credit_is_a_bug_of_ours() -> None:
    with pytest.raises(InternalError, match="without flow-control credit"):
        StreamSource().sent(1)


def test_credit_is_told_when_half_a_window_has_been_taken() -> None:
    sink = StreamSink(10, 1000)
    assert sink.begin() == StreamCredit(10, 1000)
    for _ in range(10):
        sink.receive(10)
    assert [sink.take(10) for _ in range(5)] == [None, None, None, None, StreamCredit(15, 1050)]
