"""The last-value cache between plain PUB sockets and late subscribers, and its limits."""

from __future__ import annotations

import asyncio
import itertools
import threading

import pytest
import zmq

from tests.patterns.peers import end, endpoint_of, free_endpoint, raw_socket, start
from zmesh.patterns import (
    AsyncLastValueCache,
    AsyncNumberedSubscriber,
    LastValueCache,
    NumberedSubscriber,
    Published,
    Pulse,
)
from zmesh.patterns.gap_detection.messages import SUBSCRIBERS
from zmesh.patterns.gap_detection.publisher_machine import NumberedPublisherMachine
from zmesh.patterns.last_value import SOURCES, LastValueMachine
from zmesh.patterns.machine.protocol import SendMessage

ME = b"0123456789abcdef"


def test_only_late_subscribers_get_the_last_values() -> None:
    machine = LastValueMachine(NumberedPublisherMachine(1, keeps_last=True, kept_bytes=0))
    for body in (b"1", b"2"):
        (sent,) = machine.receive(0.0, SOURCES, [b"a", body])
        assert isinstance(sent, SendMessage)
        assert (sent.socket, sent.frames[0], sent.frames[2:]) == (SUBSCRIBERS, b"a", [body])
    told = machine.receive(0.0, SUBSCRIBERS, [b"T" + ME + b"\0" * 8 + b"a"])
    assert {effect.frames[0] for effect in told if isinstance(effect, SendMessage)} == {b"\xff" + ME}
    assert [list(effect.frames[2:]) for effect in told if isinstance(effect, SendMessage)] == [
        [b"a"],
        [b"a", b"2"],
        [b"a", b"1"],
    ]


@pytest.mark.parametrize("garbage", [[], [b"a"], [b"\xfe", b"x"], [b"\xffabc", b"x"]])
def test_messages_that_cannot_be_published_are_counted(garbage: list[bytes]) -> None:
    machine = LastValueMachine(NumberedPublisherMachine(1, keeps_last=True))
    assert machine.receive(0.0, SOURCES, garbage) == []
    assert machine.refused == 1


def test_topics_beyond_the_limit_are_dropped() -> None:
    machine = LastValueMachine(NumberedPublisherMachine(1, keeps_last=True), max_topics=1)
    assert len(machine.receive(0.0, SOURCES, [b"a", b"1"])) == 1
    assert machine.receive(0.0, SOURCES, [b"b", b"1"]) == []
    assert len(machine.receive(0.0, SOURCES, [b"a", b"2"])) == 1
    assert machine.losses.total == 1


def test_late_subscribers_of_a_plain_publisher_are_served() -> None:
    async def main() -> None:
        with raw_socket(zmq.XPUB, bind="tcp://127.0.0.1:*") as source:
            async with AsyncLastValueCache([endpoint_of(source)], "tcp://127.0.0.1:*") as cache:
                assert await asyncio.to_thread(source.recv) == b"\1"  # the cache has subscribed
                source.send_multipart([b"price", b"1"])
                source.send_multipart([b"price", b"2"])
                source.send_multipart([b"done", b""])
                async with AsyncNumberedSubscriber(cache.endpoint(), [b"done"]) as subscriber:
                    assert await subscriber.receive() == Published(b"done", [b""])
                async with AsyncNumberedSubscriber(cache.endpoint(), [b"price"]) as subscriber:
                    assert await subscriber.receive() == Published(b"price", [b"2"])

    asyncio.run(main())


def test_a_plain_subscriber_that_comes_late_gets_the_last_value() -> None:
    with (
        raw_socket(zmq.XPUB, bind="tcp://127.0.0.1:*") as source,
        LastValueCache([endpoint_of(source)], "tcp://127.0.0.1:*") as cache,
    ):
        thread = threading.Thread(target=cache.run)
        thread.start()
        try:
            assert source.recv() == b"\1"  # the cache has subscribed
            source.send_multipart([b"price", b"1"])
            for _ in range(2):
                with raw_socket(zmq.SUB, connect=cache.endpoint()) as late:
                    late.subscribe(b"price")
                    while (frames := late.recv_multipart())[1][:1] != b"M":
                        pass
                    assert frames[::2] == [b"price", b"1"]
        finally:
            cache.stop()
            thread.join()


CACHE = """
import sys
from zmesh.patterns import LastValueCache
with LastValueCache([sys.argv[1]], sys.argv[2], heartbeat_s=0.1) as cache:
    cache.run()
"""


@pytest.mark.slow
def test_subscribers_go_on_after_the_cache_was_killed() -> None:
    endpoint = free_endpoint()
    with (
        raw_socket(zmq.PUB, bind="tcp://127.0.0.1:*") as source,
        NumberedSubscriber(endpoint, [b"a"], pulse=Pulse(0.1, 2.0)) as subscriber,
    ):
        numbers = itertools.count()
        for _ in range(3):
            process = start(CACHE, endpoint_of(source), endpoint)
            try:
                first = next(numbers)
                heard = -1
                while heard < first:
                    source.send_multipart([b"a", b"%d" % next(numbers)])
                    item = subscriber.receive(0.05)
                    heard = int(item.frames[0]) if isinstance(item, Published) else heard
            finally:
                end(process)


def test_a_blocking_cache_runs_until_it_is_stopped() -> None:
    with LastValueCache([free_endpoint()], "tcp://127.0.0.1:*") as cache:
        threading.Timer(0.01, cache.stop).start()
        cache.run()
