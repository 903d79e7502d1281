"""Gap detection: what late, slow and disconnected subscribers get, and what they get when the publisher restarts."""

from __future__ import annotations

import asyncio
import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, ClassVar

import pytest
import zmq

from tests.patterns.peers import end, free_endpoint, raw_socket, start
from tests.patterns.simulated import PatternProcess
from zmesh.errors import UsageError
from zmesh.patterns import (
    AsyncNumberedPublisher,
    AsyncNumberedSubscriber,
    Missed,
    NumberedPublisher,
    NumberedSubscriber,
    Published,
    Pulse,
)
from zmesh.patterns.gap_detection.messages import PUBLISHER, SUBSCRIBERS, decode_header, decode_query, encode_header
from zmesh.patterns.gap_detection.publisher_machine import NumberedPublisherMachine
from zmesh.patterns.gap_detection.subscriber_machine import NumberedSubscriberMachine, NumberedSubscriberState
from zmesh.patterns.machine.protocol import DeliverItem, Effect, ReportError, SendMessage
from zmesh.testing import Host, World, between

RUN = 258
ME = b"0123456789abcdef"
FAST = Pulse(heartbeat_s=0.1, silence_s=2.0)
Item = Published | Missed


class Line:
    """A publisher and a subscriber on a connection that can lose the publisher's messages."""

    def __init__(self, publisher: NumberedPublisherMachine | None = None) -> None:
        self.publisher = publisher or NumberedPublisherMachine(RUN)
        self.subscriber = NumberedSubscriberMachine([b"a"], ME)
        self.now = 0.0
        self.got: list[Item] = []
        self.is_cut = False
        self.is_subscribed = False
        self.takes = True
        self.publisher.start(0.0)

    def join(self) -> None:
        self.is_subscribed = True
        self.down(self.subscriber.start(self.now))

    def down(self, effects: list[Effect[Item]]) -> None:
        """Carry out the subscriber's effects."""
        for effect in effects:
            if isinstance(effect, SendMessage):
                self.up(self.publisher.receive(self.now, SUBSCRIBERS, effect.frames))
            elif isinstance(effect, DeliverItem):
                self.got.append(effect.item)
                if self.takes:
                    self.subscriber.take(effect.item)

    def up(self, effects: list[Effect[None]]) -> None:
        for effect in effects:
            if isinstance(effect, SendMessage) and self.is_subscribed and not self.is_cut:
                self.down(self.subscriber.receive(self.now, PUBLISHER, effect.frames))

    def publish(self, topic: bytes, *bodies: bytes) -> None:
        for body in bodies:
            self.up(self.publisher.publish(self.now, topic, [body]))

    def wait(self, seconds: float) -> None:
        until = self.now + seconds
        while self.now < until:
            self.now += 0.01
            self.up(self.publisher.handle_timeout(self.now))
            if self.subscriber.next_deadline() <= self.now:
                self.down(self.subscriber.handle_timeout(self.now))

    def take(self) -> list[tuple[bytes, bytes | int | None]]:
        got, self.got = self.got, []
        return [(one.topic, one.frames[0] if isinstance(one, Published) else one.messages) for one in got]


# -- the machines ------------------------------------------------------------------------------------------------------


def test_the_frames_of_publisher_and_subscriber() -> None:
    publisher, subscriber = NumberedPublisherMachine(RUN), NumberedSubscriberMachine([b"ab"], ME)
    run = b"\0\0\0\0\0\0\1\2"
    assert subscriber.start(0.0) == [
        SendMessage(PUBLISHER, [b"\1" + topic]) for topic in (b"ab", b"\xfe", b"\xff" + ME)
    ]
    hello = [b"\xff" + ME, b"H" + run + b"\0" * 8]
    assert publisher.receive(0.0, SUBSCRIBERS, [b"\1\xff" + ME]) == [SendMessage(SUBSCRIBERS, hello)]
    topics = b"T" + ME + b"\0" * 8 + b"ab"
    assert subscriber.receive(0.0, PUBLISHER, hello) == [SendMessage(PUBLISHER, [topics])]
    message = [b"abc", b"M" + run + b"\0\0\0\0\0\0\0\1", b"x", b"y"]
    assert publisher.publish(0.0, b"abc", [b"x", b"y"]) == [SendMessage(SUBSCRIBERS, message)]
    begin = [b"\xff" + ME, b"B" + run + b"\0\0\0\0\0\0\0\2", b"abc"]
    told = [b"\xff" + ME, b"E" + run + b"\0" * 8, b"ab", b"1"]
    assert publisher.receive(0.0, SUBSCRIBERS, [topics]) == [
        SendMessage(SUBSCRIBERS, begin),
        SendMessage(SUBSCRIBERS, told),
    ]


def test_a_subscriber_gets_everything_after_it_has_joined() -> None:
    line = Line()
    line.publish(b"a1", b"before")
    line.join()
    assert line.subscriber.state is NumberedSubscriberState.LISTENING
    line.publish(b"a1", b"after")
    line.publish(b"a2", b"new topic")
    assert line.take() == [(b"a1", b"after"), (b"a2", b"new topic")]


def test_with_keeps_last_a_late_subscriber_gets_the_last_values_first() -> None:
    line = Line(NumberedPublisherMachine(RUN, keeps_last=True, kept_bytes=0))
    line.publish(b"a1", b"1", b"2")
    line.publish(b"a2", b"3")
    line.publish(b"b", b"4")
    line.join()
    line.publish(b"a1", b"5")
    assert line.take() == [(b"a1", b"2"), (b"a2", b"3"), (b"a1", b"5")]


def test_a_late_plain_subscriber_gets_the_last_values_and_others_do_not_notice() -> None:
    line = Line(NumberedPublisherMachine(RUN, keeps_last=True))
    line.join()
    line.publish(b"a1", b"1", b"2")
    line.publish(b"b", b"3")
    assert line.take() == [(b"a1", b"1"), (b"a1", b"2"), (b"b", b"3")]
    line.publisher.handle_timeout(0.0)  # its heartbeat
    for subscription in (b"\1a", b"\1a", b"\1b"):
        assert line.publisher.receive(line.now, SUBSCRIBERS, [subscription]) == []
    due = line.publisher.next_deadline()
    sent = [effect for effect in line.publisher.handle_timeout(due) if isinstance(effect, SendMessage)]
    assert [effect.frames[::2] for effect in sent] == [[b"a1", b"2"], [b"b", b"3"]]
    line.up(sent)
    assert line.take() == []


def test_numbered_subscribers_do_not_have_the_last_values_sent_to_all() -> None:
    line = Line(NumberedPublisherMachine(RUN, keeps_last=True))
    line.publish(b"a", b"1")
    line.publisher.handle_timeout(0.0)
    line.join()
    assert line.take() == [(b"a", b"1")]
    assert line.publisher.handle_timeout(0.9) == []


def test_a_plain_subscriber_gets_the_last_values_of_more_topics_than_its_queue_holds() -> None:
    publisher = NumberedPublisherMachine(RUN, keeps_last=True)
    publisher.start(0.0)
    for number in range(10_000):
        publisher.publish(0.0, b"%d" % number, [b"x"])
    publisher.handle_timeout(0.0)
    publisher.receive(0.0, SUBSCRIBERS, [b"\1"])
    pages: list[set[bytes]] = []
    while (due := publisher.next_deadline()) < 1.0:
        pages.append({effect.frames[0] for effect in publisher.handle_timeout(due) if isinstance(effect, SendMessage)})
    assert [len(page) for page in pages] == [4000, 4000, 2000]
    assert len(set.union(*pages)) == 10_000


def test_dropped_messages_are_sent_again_even_the_last_one() -> None:
    line = Line()
    line.join()
    line.publish(b"a", b"1")
    line.is_cut = True
    line.publish(b"a", b"2", b"3")
    line.is_cut = False
    line.publish(b"a", b"4")
    assert line.take() == [(b"a", b"1")]
    line.wait(0.2)
    assert line.take() == [(b"a", b"2"), (b"a", b"3"), (b"a", b"4")]
    line.is_cut = True
    line.publish(b"a", b"5")
    line.is_cut = False
    line.wait(1.5)
    assert line.take() == [(b"a", b"5")]


def test_messages_that_are_no_longer_kept_count_as_lost() -> None:
    line = Line(NumberedPublisherMachine(RUN, kept_bytes=250))
    line.join()
    line.publish(b"a", b"1")
    line.is_cut = True
    line.publish(b"a", b"2", b"3", b"4", b"5")
    line.is_cut = False
    line.wait(1.5)
    assert line.take() == [(b"a", b"1"), (b"a", 2), (b"a", b"4"), (b"a", b"5")]


def test_a_subscriber_that_was_disconnected_misses_nothing() -> None:
    line = Line()
    line.join()
    line.publish(b"a", b"1")
    line.is_cut = True
    line.publish(b"a", b"2")
    line.wait(4.0)
    assert line.subscriber.state is NumberedSubscriberState.ABSENT
    line.publish(b"a", b"3")
    line.publish(b"a new topic", b"4", b"5")
    line.is_cut = False
    line.wait(4.0)
    assert line.take() == [
        (b"a", b"1"),
        (b"a", b"2"),
        (b"a", b"3"),
        (b"a new topic", b"4"),
        (b"a new topic", b"5"),
    ]


def test_what_a_closed_subscriber_has_not_taken_counts_as_lost_when_it_comes_back() -> None:
    line = Line()
    line.join()
    line.publish(b"a", b"1")
    line.subscriber.abandon(line.now, line.got.pop())
    line.join()
    line.publish(b"a", b"2")
    assert line.take() == [(b"a", None), (b"a", b"2")]


def test_after_a_restart_of_the_publisher_all_its_new_messages_arrive() -> None:
    line = Line()
    line.join()
    line.publish(b"a", b"1")
    line.publisher = NumberedPublisherMachine(RUN + 1)
    line.publish(b"a", b"2")
    line.wait(4.0)
    assert line.take() == [(b"a", b"1"), (b"a", None), (b"a", b"2")]


def test_a_subscriber_holds_no_more_than_a_window_for_a_slow_user() -> None:
    publisher, subscriber = NumberedPublisherMachine(RUN), NumberedSubscriberMachine([b"a"], ME, window_bytes=1000)
    subscriber.start(0.0)
    (hello,) = publisher.receive(0.0, SUBSCRIBERS, [b"\1\xff" + ME])
    (want,) = subscriber.receive(0.0, PUBLISHER, hello.frames)
    (told,) = publisher.receive(0.0, SUBSCRIBERS, want.frames)
    assert subscriber.receive(0.0, PUBLISHER, told.frames) == []
    held = 0
    for _ in range(100):
        (message,) = publisher.publish(0.0, b"a", [b"x" * 100])
        held += len(subscriber.receive(0.0, PUBLISHER, message.frames))
    assert held == 10


def test_a_slow_user_gets_the_rest_when_he_goes_on() -> None:
    line = Line()
    line.subscriber = NumberedSubscriberMachine([b"a"], ME, window_bytes=1000)
    line.takes = False
    line.join()
    line.publish(b"a", *(b"%d" % number for number in range(100)))
    line.wait(5.0)
    assert len(line.got) < 100
    line.takes = True
    for item in list(line.got):
        line.subscriber.take(item)
    line.wait(0.9)
    assert line.take() == [(b"a", b"%d" % number) for number in range(100)]


def test_topics_of_the_protocol_and_other_types_are_refused() -> None:
    with pytest.raises(UsageError, match="0xFE"):
        NumberedPublisherMachine(RUN).publish(0.0, b"\xffx", [b""])
    with pytest.raises(UsageError, match="not str"):
        NumberedSubscriberMachine(["text"], ME)


# -- on sockets --------------------------------------------------------------------------------------------------------


@contextmanager
def serving(publisher: NumberedPublisher) -> Iterator[None]:
    thread = threading.Thread(target=publisher.run)
    thread.start()
    try:
        yield
    finally:
        publisher.stop()
        thread.join()


def test_plain_sub_sockets_and_late_subscribers_are_served() -> None:
    with NumberedPublisher("tcp://127.0.0.1:*", keeps_last=True, heartbeat_s=0.1) as publisher:
        publisher.publish(b"a", b"1")
        publisher.publish(b"a", b"2")
        with serving(publisher), NumberedSubscriber(publisher.endpoint(), [b"a"]) as late:
            assert late.receive(20.0) == Published(b"a", [b"2"])
            assert late.receive(0.01) is None
        with raw_socket(zmq.SUB, connect=publisher.endpoint()) as plain:
            plain.subscribe(b"b")
            heard: list[bytes] = []
            while not heard or heard[1][:1] == b"T":  # a heartbeat's tail may come before the first message
                publisher.publish(b"b", b"3", b"4")
                heard = plain.recv_multipart() if plain.poll(10) else []
            topic, header, *frames = heard
            assert (topic, header[:1], frames) == (b"b", b"M", [b"3", b"4"])


@pytest.mark.slow
def test_a_slow_subscriber_gets_a_flood_in_order_and_without_gaps() -> None:
    count = 30_000  # three times the queue's limit

    async def main() -> None:
        async with (
            AsyncNumberedPublisher("tcp://127.0.0.1:*", heartbeat_s=0.1) as publisher,
            AsyncNumberedSubscriber(publisher.endpoint(), [b"a"], pulse=FAST, from_first=True) as subscriber,
        ):
            publisher.publish(b"a", b"first")
            assert await subscriber.receive() == Published(b"a", [b"first"])
            for number in range(count):
                publisher.publish(b"a", b"%d" % number)
            for number in range(count):
                assert await subscriber.receive() == Published(b"a", [b"%d" % number])

    asyncio.run(main())


PUBLISHER_PROGRAM = """
import sys
from zmesh.patterns import NumberedPublisher
with NumberedPublisher(sys.argv[1], heartbeat_s=0.1) as publisher:
    for number in range(100):
        publisher.publish(b"a", sys.argv[2].encode(), b"%d" % number)
    publisher.run()
"""


def _until(subscriber: NumberedSubscriber, is_wanted: Callable[[Item], bool]) -> list[Item]:
    got: list[Item] = []
    while not got or not is_wanted(got[-1]):
        item = subscriber.receive(20.0)
        assert item is not None
        got.append(item)
    return got


@pytest.mark.slow
def test_all_messages_arrive_after_the_publisher_was_killed_and_restarted() -> None:
    endpoint = free_endpoint()
    with NumberedSubscriber(endpoint, [b"a"], pulse=FAST, from_first=True) as subscriber:
        for life in range(3):
            process = start(PUBLISHER_PROGRAM, endpoint, str(life))
            try:
                last = Published(b"a", [str(life).encode(), b"99"])
                got = [item for item in _until(subscriber, last.__eq__) if isinstance(item, Published)]
                assert [item.frames[1] for item in got] == [b"%d" % number for number in range(100)]
            finally:
                end(process)


# -- in the simulator --------------------------------------------------------------------------------------------------


TOPICS = (b"a", b"b")
SEEDS = 15  # the simulation must notice a missing rule within so many


class PublisherProcess(PatternProcess):
    """Publishes numbers. The first frame is its run."""

    def __init__(self, host: Host) -> None:
        machine = NumberedPublisherMachine(host.run, kept_bytes=10_000)
        super().__init__(host, machine, {}, {SUBSCRIBERS: [("n1", PUBLISHER)]})
        self.counts = dict.fromkeys(TOPICS, 0)

    def start(self, now: float) -> None:
        super().start(now)
        self._publish(self.host.random("publisher"))

    def _publish(self, chance: random.Random) -> None:
        topic = chance.choice(TOPICS)
        self.counts[topic] += 1
        frames = [b"%d" % self.host.run, b"%d" % self.counts[topic]]
        self.perform(self.machine.publish(self.host.now, topic, frames))
        self.host.after(chance.choice((0.001, 0.05, 2.0)), self._publish, chance)


class SubscriberProcess(PatternProcess):
    """Checks that no message is missing, repeated or out of order."""

    machine_class: ClassVar[type[NumberedSubscriberMachine]] = NumberedSubscriberMachine

    def __init__(self, host: Host) -> None:
        machine = self.machine_class(TOPICS, b"%016d" % host.run, from_first=True)
        super().__init__(host, machine, {}, {PUBLISHER: [("n0", SUBSCRIBERS)]})
        self.run = dict.fromkeys(TOPICS, 0)
        self.counts = dict.fromkeys(TOPICS, 0)

    def arrived(self, outcome: DeliverItem[Any] | ReportError) -> None:
        assert isinstance(outcome, DeliverItem)
        item = outcome.item
        self.machine.take(item)
        if isinstance(item, Missed):
            self.counts[item.topic] = 0 if item.messages is None else self.counts[item.topic] + item.messages
            return
        self._check(item)

    def _check(self, item: Published) -> None:
        run, number = map(int, item.frames)
        if run != self.run[item.topic] and number != 1 + self.counts[item.topic]:
            self.host.world.fail(self.host, f"{item} is the first of its run")
        if run == self.run[item.topic] and number != self.counts[item.topic] + 1:
            self.host.world.fail(self.host, f"{item} came after {self.counts[item.topic]}")
        self.run[item.topic], self.counts[item.topic] = run, number


def simulate(seed: int, machine: type[NumberedSubscriberMachine] = NumberedSubscriberMachine) -> None:
    world = World(seed)
    chance = world.random("faults")
    publisher = world.add("n0", PublisherProcess)
    subscriber = world.add("n1", type("Subscriber", (SubscriberProcess,), {"machine_class": machine}))
    for host in (publisher, subscriber):
        host.start()
    for _ in range(15):
        world.run_for(chance.uniform(0.1, 5.0))
        host = chance.choice((publisher, subscriber))
        if chance.random() < 0.3:
            host.kill()
            world.run_for(chance.uniform(0.1, 4.0))
            host.start()
        else:
            cut = between(("n0",), ("n1",))
            world.network.apply(*cut)
            world.run_for(chance.uniform(0.1, 5.0))
            world.network.lift(*cut)
    world.run_for(10.0)
    published = dict(publisher.process.counts)
    world.run_for(5.0)
    got, heard_of = subscriber.process.counts, subscriber.process.run
    world.close()
    for topic in TOPICS:
        is_there = got[topic] >= published[topic] and heard_of[topic] == publisher.run
        assert is_there or not published[topic], "messages are neither there nor missed"


@pytest.mark.parametrize("seed", range(SEEDS))
def test_every_message_is_delivered_or_counted_as_lost(seed: int) -> None:
    simulate(seed)


class NeverAsksForMore(NumberedSubscriberMachine):
    """Never asks for lost messages."""

    def receive(self, now: float, socket: str, frames: Any) -> list[Effect[Any]]:
        return [effect for effect in super().receive(now, socket, frames) if not _asks_for_messages(effect)]

    def handle_timeout(self, now: float) -> list[Effect[Any]]:
        return [effect for effect in super().handle_timeout(now) if not _asks_for_messages(effect)]


def _asks_for_messages(effect: Effect[Any]) -> bool:
    query = decode_query(effect.frames[0]) if isinstance(effect, SendMessage) else None
    return query is not None and query.kind == b"R"


class StaysWithTheOldRun(NumberedSubscriberMachine):
    """Does not notice that the publisher has restarted."""

    first_run: int | None = None

    def receive(self, now: float, socket: str, frames: Any) -> list[Effect[Any]]:
        header = decode_header(frames[1])
        assert header is not None
        self.first_run = header.run if self.first_run is None else self.first_run
        same = encode_header(header._replace(run=self.first_run))
        return super().receive(now, socket, [frames[0], same, *frames[2:]])


@pytest.mark.ablation
@pytest.mark.parametrize("machine", [NeverAsksForMore, StaysWithTheOldRun])
def test_the_simulation_notices_when_a_rule_is_missing(machine: type[NumberedSubscriberMachine]) -> None:
    def fails(seed: int) -> bool:
        try:
            simulate(seed, machine)
        except Exception as failure:  # noqa: BLE001 - whatever the simulation finds
            return "neither there nor missed" in str(failure) or "Published" in str(failure)
        return False

    assert any(fails(seed) for seed in range(SEEDS))
