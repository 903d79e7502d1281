"""Subscribers that follow several publishers, keep only the newest message, or decode values."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
import zmq

from tests.patterns.peers import free_endpoint
from tests.patterns.table import ANYWHERE, PATIENCE_S, Stage, staged
from zmesh.errors import ConfigurationError
from zmesh.patterns import Missed, NumberedPublisher, NumberedSubscriber, Published, SnailPublisher, SnailSubscriber
from zmesh.patterns.gap_detection.messages import PUBLISHER, SUBSCRIBERS
from zmesh.patterns.gap_detection.publisher_machine import NumberedPublisherMachine
from zmesh.patterns.gap_detection.subscriber_machine import (
    NewestSubscriberMachine,
    NumberedSubscriberMachine,
    SeveralPublishersMachine,
)
from zmesh.patterns.machine.protocol import DeliverItem, ReopenSocket, SendMessage
from zmesh.patterns.suicidal_snail import FEED, SnailPublisherMachine, SnailSubscriberMachine

BOTH_FORMS = pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "asyncio"])


class Wire:
    """A publisher and a subscriber of the newest messages, with nothing in between."""

    def __init__(self, publisher: NumberedPublisherMachine, **settings: Any) -> None:
        self.publisher = publisher
        self.subscriber = NewestSubscriberMachine(b"", bytes(16), **settings)
        self.delivered: list[Any] = []
        self.connect()

    def connect(self) -> None:
        self.carry(self.subscriber.start(0.0))

    def carry(self, effects: Iterable[Any]) -> None:
        for effect in effects:
            if isinstance(effect, DeliverItem):
                self.delivered.append(effect.item)
            elif effect.socket == PUBLISHER:
                self.carry(self.publisher.receive(0.0, SUBSCRIBERS, effect.frames))
            else:
                self.carry(self.subscriber.receive(0.0, PUBLISHER, list(effect.frames)))

    def publish(self, topic: bytes, *bodies: bytes, is_lost: bool = False) -> None:
        for body in bodies:
            effects = self.publisher.publish(0.0, topic, [body])
            self.carry([] if is_lost else effects)

    def take_all(self) -> list[tuple[bytes, bytes]]:
        taken = [self.subscriber.take_newest(item) for item in self.delivered]
        self.delivered.clear()
        return [(item.topic, item.value) for item in taken]


def test_only_the_newest_message_of_each_topic_is_held() -> None:
    wire = Wire(NumberedPublisherMachine(1))
    wire.publish(b"a", b"1", b"2")
    wire.publish(b"b", b"3")
    wire.publish(b"a", b"lost", is_lost=True)
    wire.publish(b"a", b"4")
    assert wire.take_all() == [(b"a", b"4"), (b"b", b"3")]
    wire.publish(b"a", b"5")
    wire.carry(wire.publisher.handle_timeout(1.0))
    assert wire.take_all() == [(b"a", b"5")]


@pytest.mark.parametrize("then", ["a heartbeat", "a new connection"])
def test_a_lost_newest_message_is_recovered(then: str) -> None:
    wire = Wire(NumberedPublisherMachine(1))
    wire.publish(b"a", b"1", b"2", is_lost=True)
    wire.carry(wire.publisher.handle_timeout(1.0) if then == "a heartbeat" else wire.subscriber.start(1.0))
    assert wire.take_all() == [(b"a", b"2")]


@pytest.mark.parametrize(
    ("keeps_last", "from_first", "first"), [(False, False, []), (True, False, [b"2"]), (False, True, [b"2"])]
)
def test_where_a_late_subscriber_of_the_newest_begins(keeps_last: bool, from_first: bool, first: list[bytes]) -> None:
    publisher = NumberedPublisherMachine(1, keeps_last=keeps_last)
    for body in (b"1", b"2"):
        publisher.publish(0.0, b"a", [body])
    assert [body for _, body in Wire(publisher, from_first=from_first).take_all()] == first


def test_a_restarted_publisher_is_newer_despite_its_lower_numbers() -> None:
    wire = Wire(NumberedPublisherMachine(1))
    wire.publish(b"a", b"1", b"2")
    wire.publisher = NumberedPublisherMachine(2)
    wire.connect()
    wire.publish(b"a", b"again")
    assert wire.take_all() == [(b"a", b"again")]


def test_a_snail_that_keeps_the_newest_is_never_too_slow_for_a_busy_topic() -> None:
    publisher = SnailPublisherMachine(bytes(8))
    subscriber = SnailSubscriberMachine(max_delay_s=1.0, waiting=2, newest=True)
    delivered = []
    for now in range(10):
        (sent,) = publisher.publish(now, b"a", [b"%d" % now])
        delivered += subscriber.receive(now, FEED, sent.frames)
    (first,) = delivered
    assert subscriber.take(9.5, first.item) == [b"a", b"9"]


def test_only_the_silent_one_of_several_publishers_is_reconnected() -> None:
    machine = SeveralPublishersMachine({name: NumberedSubscriberMachine(b"", bytes(16)) for name in ("live", "silent")})
    *_, private = (effect for effect in machine.start(0.0) if effect.socket == "live")
    (hello,) = NumberedPublisherMachine(1).receive(2.9, SUBSCRIBERS, private.frames)
    assert [type(effect) for effect in machine.receive(2.9, "live", hello.frames)] == [SendMessage]
    assert machine.next_deadline() == 3.0
    effects = machine.handle_timeout(3.0)
    assert effects[0] == ReopenSocket("silent", unless_connected=True)
    assert {effect.socket for effect in effects} == {"silent"}


# -- on real sockets ---------------------------------------------------------------------------------------------------


@BOTH_FORMS
def test_a_subscriber_gets_every_message_of_several_publishers(is_async: bool, tmp_path: Path) -> None:
    async def main() -> None:
        async with staged(is_async, tmp_path) as stage:
            publishers = [await stage.open("NumberedPublisher", ANYWHERE, codec="json") for _ in range(2)]
            endpoints = [*(each.endpoint() for each in publishers), free_endpoint()]
            settings = {"from_first": True, "codec": "json", "window_bytes": 2000, "options": {zmq.LINGER: 0}}
            subscriber = await stage.open("NumberedSubscriber", endpoints, **settings)
            for number in range(40):
                for at, publisher in enumerate(publishers):
                    await stage.call(publisher.publish, b"same topic", [at, number])
            values = [(await stage.call(subscriber.receive)).value for _ in range(80)]
            for at in range(2):
                assert [number for origin, number in values if origin == at] == list(range(40))

    asyncio.run(main())


@BOTH_FORMS
@pytest.mark.parametrize("kind", ["Numbered", "Snail"])
def test_a_slow_subscriber_skips_to_the_newest_message(kind: str, is_async: bool, tmp_path: Path) -> None:
    async def main() -> None:
        async with staged(is_async, tmp_path) as stage:
            publisher, receive = await inproc_feed(stage, kind, newest=True)
            for number in range(1, 501):
                publisher.publish(b"count", number)
            assert await receive() == 500

    asyncio.run(main())


@BOTH_FORMS
@pytest.mark.parametrize("kind", ["Numbered", "Snail"])
def test_an_invalid_value_does_not_end_a_subscriber(
    kind: str, is_async: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with staged(is_async, tmp_path) as stage:
            publisher, receive = await inproc_feed(stage, kind)
            for value in ("text", "text", 7):
                publisher.publish(b"count", value)
            for expected in [Missed(b"count", 1)] * 2 if kind == "Numbered" else []:
                assert await receive() == expected
            assert await receive() == 7

    asyncio.run(main())
    assert caplog.text.count("a message on the topic b'count' was dropped") == 1


async def inproc_feed(stage: Stage, kind: str, **settings: Any) -> tuple[Any, Any]:
    """A publisher, and a function that receives an ``int``. Over inproc, a message has arrived once it is sent."""
    settings |= {"max_delay_s": PATIENCE_S} if kind == "Snail" else {}
    shared = {"context": stage.stack.enter_context(zmq.Context()), "codec": int}
    publisher = await stage.open(f"{kind}Publisher", "inproc://feed", **shared)
    subscriber = await stage.open(f"{kind}Subscriber", "inproc://feed", **shared, **settings)

    async def receive_any() -> Any:
        item = await stage.call(subscriber.next if kind == "Snail" else subscriber.receive)
        return item if isinstance(item, Missed) else item.value if isinstance(item, Published) else item[1]

    async def receive() -> Any:
        while (value := await receive_any()) == 0:
            pass
        return value

    first = asyncio.ensure_future(receive_any())
    while not first.done():
        publisher.publish(b"count", 0)
        await asyncio.wait([first], timeout=0.01)
    return publisher, receive


def test_a_timeout_of_zero_returns_what_has_arrived() -> None:
    with (
        zmq.Context() as context,
        SnailPublisher("inproc://feed", context=context) as publisher,
        SnailSubscriber("inproc://feed", context=context, max_delay_s=PATIENCE_S) as subscriber,
    ):
        assert subscriber.next(0) is None
        while subscriber.next(0.01) is None:
            publisher.publish(b"first")
        while subscriber.next(0.01) is not None:
            pass
        publisher.publish(b"topic", b"body")
        assert subscriber.next(0) == [b"topic", b"body"]
        subscriber.stop()
        assert list(subscriber) == []


def test_settings_that_cannot_work_are_refused() -> None:
    with pytest.raises(ConfigurationError, match="at least one publisher"):
        NumberedSubscriber([])
    with pytest.raises(ConfigurationError, match="window_bytes has no effect"):
        NumberedSubscriber(free_endpoint(), newest=True, window_bytes=1000)
    with pytest.raises(ConfigurationError, match="must be 'json'"):
        NumberedPublisher(ANYWHERE, codec="xml")
