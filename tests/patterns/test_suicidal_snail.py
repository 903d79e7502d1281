"""Suicidal Snail: subscribers never deliver old messages, whatever the clocks say, and report that they are slow."""

from __future__ import annotations

import asyncio
import copy
from typing import Any, ClassVar

import pytest
import zmq
from msgspec import structs

from tests.patterns.peers import end, endpoint_of, raw_socket, start
from tests.patterns.simulated import PatternProcess
from zmesh.errors import ConfigurationError
from zmesh.patterns import AsyncSnailPublisher, AsyncSnailSubscriber, SnailPublisher, SnailSubscriber, TooSlow
from zmesh.patterns.machine.protocol import DeliverItem, SendMessage
from zmesh.patterns.suicidal_snail import (
    FEED,
    PublisherClock,
    SnailPublisherMachine,
    SnailState,
    SnailSubscriberMachine,
    TimedMessage,
)
from zmesh.testing import Draw, Host, Settings, Subject, assert_holds, draw_scenario, run_trial

RUN = b"run-0001"
SEEDS = 20  # the simulation must notice a missing rule within so many
MAX_DELAY_S = 1.0
UPTIME_S = 3600.0  # how much longer the publisher's host has run than the subscriber's


def _stamped(seconds: int) -> list[bytes]:
    return [b"a", RUN + (seconds * 10**6).to_bytes(8, "big"), b"%d" % seconds]


def _delivered(snail: SnailSubscriberMachine, now: float, frames: list[bytes]) -> TimedMessage:
    (news,) = [effect.item for effect in snail.receive(now, FEED, frames) if isinstance(effect, DeliverItem)]
    assert isinstance(news, TimedMessage)
    return news


# -- the machines ------------------------------------------------------------------------------------------------------


def test_the_bytes_of_a_time_stamp() -> None:
    (sent,) = SnailPublisherMachine(RUN).publish(1.5, b"topic", [b"a", b"b"])
    assert sent == SendMessage(FEED, (b"topic", RUN + bytes.fromhex("000000000016e360"), b"a", b"b"))


def test_delays_are_measured_although_the_clocks_differ() -> None:
    clock = PublisherClock()
    clock.learn(5000.10, 7.0)
    assert clock.delay_s(5000.10, 7.0) == 0.0
    clock.learn(5001.05, 8.0)  # the quickest so far
    clock.learn(5003.05, 9.0)
    assert clock.delay_s(5000.10, 7.0) == pytest.approx(0.05, abs=0.001)
    assert clock.delay_s(5003.05, 9.0) == pytest.approx(1.0, abs=0.001)


def test_a_slowly_growing_queue_is_noticed_and_clock_drift_is_tolerated() -> None:
    slow, drifting = PublisherClock(), PublisherClock()
    for second in range(10_000):
        slow.learn(second * 1.001, second)
        drifting.learn(second * 1.0001, second)
        assert drifting.delay_s(second * 1.0001, second) < 0.01
    assert slow.delay_s(10_010.0, 10_000.0) > 7.0


def test_the_delay_counts_until_a_message_is_taken() -> None:
    snail = SnailSubscriberMachine(max_delay_s=1.0)
    news = _delivered(snail, 102.0, _stamped(2))
    assert news.frames == [b"a", b"2"]
    snail.take(102.9, news)
    with pytest.raises(TooSlow, match=r"1\.1 s late"):
        snail.take(103.1, news)


def test_too_many_waiting_messages_end_the_subscriber() -> None:
    snail = SnailSubscriberMachine(waiting=2)
    news = _delivered(snail, 1.0, _stamped(1))
    assert [len(snail.receive(1.0, FEED, _stamped(1))) for _ in range(2)] == [1, 0]
    assert snail.state is SnailState.DEAD
    with pytest.raises(TooSlow, match="2 messages are queued"):
        snail.take(1.0, news)


def test_a_message_that_is_dropped_does_not_wait_any_more() -> None:
    snail = SnailSubscriberMachine(waiting=1)
    for number in range(3):
        snail.abandon(1.0, _delivered(snail, 1.0, _stamped(number)))
    assert snail.state is SnailState.KEEPING_UP


def test_settings_that_cannot_work_are_refused() -> None:
    with pytest.raises(ConfigurationError, match="max_delay_s=0"):
        SnailSubscriberMachine(max_delay_s=0)


# -- in the simulator --------------------------------------------------------------------------------------------------


class Publishing(PatternProcess):
    """Publishes the true time."""

    def __init__(self, host: Host) -> None:
        super().__init__(host, SnailPublisherMachine(f"{host.run:08}".encode()), {}, {FEED: [("n1", FEED)]})

    def start(self, now: float) -> None:
        super().start(now)
        self._publish()

    def _publish(self) -> None:
        true_time = repr(self.host.world.now).encode()
        clock = self.host.now + UPTIME_S
        self.perform(self.machine.publish(clock, b"time", [true_time, b"%d" % self.host.run]))
        self.host.after(0.05, self._publish)


class Acting(PatternProcess):
    """Takes one message after the other, and is sometimes too slow. When it has given up it restarts."""

    machine_class: ClassVar[type[SnailSubscriberMachine]] = SnailSubscriberMachine

    def __init__(self, host: Host) -> None:
        super().__init__(host, self.machine_class(max_delay_s=MAX_DELAY_S), {})
        self._chance = host.random("work")
        self._begin()

    def _begin(self) -> None:
        self.machine = self.machine_class(max_delay_s=MAX_DELAY_S)
        self._news: list[Any] = []
        self._least_s: dict[bytes, float] = {}
        self.in_a_row = 0

    def start(self, now: float) -> None:
        super().start(now)
        self._act()

    def arrived(self, outcome: Any) -> None:
        self._news.append(outcome.item)
        self._note(outcome.item)

    def _note(self, news: TimedMessage) -> float:
        age_s = self.host.world.now - float(news.frames[1])
        run = news.frames[2]
        self._least_s[run] = min(self._least_s.get(run, age_s), age_s)
        return age_s - self._least_s[run]

    def _act(self) -> None:
        if self._news:
            news = self._news.pop(0)
            try:
                self.machine.take(self.host.now, news)
            except TooSlow:
                self.host.observe("died")
                self._begin()
            else:
                self.in_a_row += 1
                late_s = self._note(news)
                if late_s > MAX_DELAY_S + 0.1:
                    self.host.world.fail(self.host, f"acted on news {late_s:.1f} s late")
        is_slow = self.host.world.now % 20.0 < 5.0
        self.host.after(self._chance.uniform(0.1, 0.2) if is_slow else 0.01, self._act)


class SnailSubject(Subject):
    """One publisher, one subscriber."""

    acting_class: ClassVar[type[Acting]] = Acting
    settings: ClassVar[Settings] = Settings(
        "suicidal-snail",
        nodes=2,
        fault_s=60.0,
        settle_s=14.0,
        max_drift=0.0001,
        draws=(Draw("kill", 1, (0.1, 5.0)), Draw("clog", 1, (0.1, 3.0)), Draw("pause", 1, (0.1, 5.0))),
    )

    def build(self) -> None:
        self.world.add("n0", Publishing).start()
        self.world.add("n1", self.acting_class).start()

    def complaints(self) -> list[str]:
        acting = self.world.hosts["n1"].process
        return [] if isinstance(acting, Acting) and acting.in_a_row >= 10 else ["it hears no news"]


@pytest.mark.parametrize("seed", range(8))
def test_the_subscriber_never_delivers_old_messages(seed: int) -> None:
    assert_holds(SnailSubject, seed)


class NeverDies(SnailSubscriberMachine):
    def check_alive(self) -> None:
        return


class SameClock(PublisherClock):
    """Believes that the publisher's clock is its own."""

    def delay_s(self, now: float, sent_at: float) -> float:
        return now - sent_at


class TrustsClocks(SnailSubscriberMachine):
    """Compares the publisher's clock with its own, as in the Guide."""

    def receive(self, now: float, socket: str, frames: Any) -> list[Any]:
        delivered = [effect.item for effect in super().receive(now, socket, frames) if isinstance(effect, DeliverItem)]
        return [DeliverItem(structs.replace(news, clock=SameClock())) for news in delivered]


class JudgesAtOnce(SnailSubscriberMachine):
    """Measures by the quickest message so far, although a quicker one may arrive before this one is taken."""

    def receive(self, now: float, socket: str, frames: Any) -> list[Any]:
        delivered = [effect.item for effect in super().receive(now, socket, frames) if isinstance(effect, DeliverItem)]
        return [DeliverItem(structs.replace(news, clock=copy.copy(news.clock))) for news in delivered]


@pytest.mark.ablation
@pytest.mark.parametrize("machine", [NeverDies, TrustsClocks, JudgesAtOnce])
def test_the_simulation_notices_when_a_rule_is_missing(machine: type[SnailSubscriberMachine]) -> None:
    acting = type("AblatedActing", (Acting,), {"machine_class": machine})
    subject = type("Ablated", (SnailSubject,), {"acting_class": acting})
    failures = (run_trial(draw_scenario(SnailSubject.settings, seed), subject).failure for seed in range(SEEDS))
    assert any("s late" in failure or "no news" in failure for failure in failures)


# -- on real sockets ---------------------------------------------------------------------------------------------------


def test_messages_of_a_plain_publisher_are_accepted_and_garbage_is_not() -> None:
    with (
        raw_socket(zmq.XPUB, bind="tcp://127.0.0.1:*") as publisher,
        SnailSubscriber(endpoint_of(publisher), topics=[b"a"], max_delay_s=60.0) as subscriber,
    ):
        assert publisher.recv() == b"\x01a"
        for frames in ([b"a"], [b"a", b"short"], [b"b", *_stamped(1)[1:]], _stamped(2)):
            publisher.send_multipart(frames)
        assert subscriber.next(20.0) == [b"a", b"2"]
        assert subscriber.next(0.0) is None


def test_a_slow_subscriber_raises_too_slow_each_time() -> None:
    with (
        raw_socket(zmq.XPUB, bind="tcp://127.0.0.1:*") as publisher,
        SnailSubscriber(endpoint_of(publisher), max_delay_s=20.0) as subscriber,
    ):
        assert publisher.recv() == b"\x01"
        publisher.send_multipart(_stamped(100))
        publisher.send_multipart(_stamped(50))
        assert subscriber.next(20.0) == [b"a", b"100"]
        for _ in range(2):
            with pytest.raises(TooSlow, match="late"):
                subscriber.next(20.0)


def test_publisher_and_subscriber_on_an_event_loop() -> None:
    async def main() -> None:
        async with (
            AsyncSnailPublisher("tcp://127.0.0.1:*") as publisher,
            AsyncSnailSubscriber(publisher.endpoint(), max_delay_s=60.0) as subscriber,
        ):
            first = asyncio.create_task(subscriber.next())
            while not first.done():
                publisher.publish(b"a", b"1")
                await asyncio.wait([first], timeout=0.01)
            assert await first == [b"a", b"1"]

    asyncio.run(main())


def test_a_slow_process_ends_and_others_go_on() -> None:
    slow = """
import sys, time
from zmesh.patterns import SnailSubscriber, TooSlow
with SnailSubscriber(sys.argv[1], max_delay_s=0.2) as subscriber:
    try:
        while subscriber.next():
            time.sleep(0.05)
    except TooSlow:
        print("too slow", flush=True)
"""
    with SnailPublisher("tcp://127.0.0.1:*") as publisher:
        process = start(slow, publisher.endpoint())
        try:
            with SnailSubscriber(publisher.endpoint(), max_delay_s=60.0) as subscriber:
                heard = 0
                while process.poll() is None:
                    publisher.publish(b"a", b"x")
                    heard += subscriber.next(0.005) is not None
            assert heard
            assert process.stdout is not None
            assert process.stdout.read() == "too slow\n"
        finally:
            end(process)
