"""``PlainSubscriber`` reads publishers that know nothing of zmesh."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy
import pytest
import zmq

from tests.patterns.peers import free_endpoint, raw_socket
from tests.patterns.table import PATIENCE_S
from zmesh.errors import ConfigurationError
from zmesh.patterns import PlainSubscriber
from zmesh.patterns.plain_subscriber import PlainSubscriberMachine


@contextmanager
def subscribed(*messages: list[Any], **settings: Any) -> Iterator[PlainSubscriber]:
    """A subscriber at whose socket the messages have arrived."""
    with (
        zmq.Context() as context,
        raw_socket(zmq.XPUB, bind="inproc://feed", context=context) as publisher,
        PlainSubscriber("inproc://feed", context=context, **settings) as subscriber,
    ):
        publisher.recv()
        for message in messages:
            publisher.send_multipart(message)
        yield subscriber


def waiting(subscriber: PlainSubscriber) -> list[list[Any]]:
    return list(iter(lambda: subscriber.receive(0), None))


def test_messages_of_any_shape_arrive_unchanged() -> None:
    messages = [[b"10001 21"], [b""], [b"\xff", b"", b"body"], [b"10001 21"]]
    with subscribed(*messages) as subscriber:
        assert waiting(subscriber) == messages


def test_newest_keeps_one_message_for_the_longest_matching_prefix() -> None:
    with subscribed([b"a 1"], [b"ab 2"], [b"a 3"], [b"c 4"], topics=[b"a", b"ab"], newest=True) as subscriber:
        assert waiting(subscriber) == [[b"a 3"], [b"ab 2"]]


def test_newest_keeps_one_message_per_publisher_whatever_its_size() -> None:
    machine = PlainSubscriberMachine([b""], newest=True, limit_bytes=1)
    for socket, body in (("one", b"1"), ("two", b"2"), ("one", b"3")):
        machine.receive(0.0, socket, [body])
    assert [machine.take(), machine.take()] == [[b"3"], [b"2"]]


def test_codec_decodes_the_last_frame_and_the_arrays_of_imagezmq(caplog: pytest.LogCaptureFixture) -> None:
    image = numpy.arange(6, dtype="uint8").reshape(2, 3)
    header = json.dumps({"msg": "porch", "dtype": "uint8", "shape": image.shape}).encode()
    with subscribed([b"not JSON"], [b"null"], [b"topic", b"[1]"], [header, image], codec="json") as subscriber:
        assert subscriber.receive(PATIENCE_S) == [None]
        assert subscriber.receive(PATIENCE_S) == [b"topic", [1]]
        numpy.testing.assert_equal(next(iter(subscriber)), [header, image])
    assert "not valid JSON" in caplog.text


def test_full_buffer_drops_the_oldest_messages_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    with subscribed(*([b"%d" % number, bytes(10 * 2**20)] for number in range(4))) as subscriber:
        assert [number for number, _ in waiting(subscriber)] == [b"1", b"2", b"3"]
    assert caplog.text.count("PlainSubscriber dropped the oldest 1 message(s)") == 1


def test_message_above_the_limit_displaces_all_others() -> None:
    machine = PlainSubscriberMachine([b""], newest=False, limit_bytes=200)
    for _ in range(2):
        items = [item for body in (b"1", b"2", bytes(300)) for item in machine.receive(0.0, "feed", [body])]
        assert [machine.take() for _ in items] == [[bytes(300)], ()]
    assert machine.losses.total == 4


def test_subscriber_listens_for_a_publisher_that_connects() -> None:
    endpoint = free_endpoint()
    with PlainSubscriber(endpoint, bind=True) as subscriber, raw_socket(zmq.XPUB, connect=endpoint) as publisher:
        publisher.recv()
        publisher.send(b"first")
        assert subscriber.receive(PATIENCE_S) == [b"first"]


def test_subscriber_needs_an_endpoint() -> None:
    with pytest.raises(ConfigurationError, match="at least one publisher"):
        PlainSubscriber([])
