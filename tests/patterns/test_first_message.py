"""A waiting subscriber gets the first message whenever a plain SUB socket would get it."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
import zmq

from tests.patterns.peers import endpoint_of, raw_socket
from tests.patterns.table import ANYWHERE, CALM, PATIENCE_S
from zmesh.patterns import (
    AsyncNumberedPublisher,
    Missed,
    NumberedPublisher,
    NumberedSubscriber,
    Published,
    Pulse,
)
from zmesh.patterns.gap_detection.messages import PRIVATE, PUBLISHER
from zmesh.patterns.gap_detection.publisher_machine import NumberedPublisherMachine
from zmesh.patterns.gap_detection.subscriber_machine import NumberedSubscriberMachine
from zmesh.patterns.machine.protocol import DeliverItem
from zmesh.patterns.machine.sockets import SocketConfig

DOOR = "inproc://door"
OPENED = Published(b"door", [b"opened"])


@pytest.mark.parametrize("settings", [{}, {"newest": True}, {"from_first": True}], ids=str)
@pytest.mark.parametrize("keeps_last", [False, True])
def test_message_arrives_once_although_the_publisher_is_idle(keeps_last: bool, settings: dict[str, Any]) -> None:
    with (
        zmq.Context() as context,
        NumberedPublisher(DOOR, keeps_last=keeps_last, context=context) as publisher,
        NumberedSubscriber(DOOR, pulse=CALM, context=context, **settings) as subscriber,
    ):
        for body in (b"opened", b"closed", b"locked"):
            publisher.publish(b"door", body)
            assert subscriber.receive(PATIENCE_S) == Published(b"door", [body])
            publisher.run(0)


def test_message_arrives_from_a_publisher_whose_event_loop_is_blocked() -> None:
    async def main() -> None:
        with zmq.Context() as context, NumberedSubscriber(DOOR, pulse=CALM, context=context) as subscriber:
            async with AsyncNumberedPublisher(DOOR, context=context) as publisher:
                publisher.publish(b"door", b"opened")
                assert subscriber.receive(PATIENCE_S) == OPENED

    asyncio.run(main())


def test_topic_begins_with_the_first_message_that_arrives_and_a_restart_is_reported() -> None:
    subscriber = NumberedSubscriberMachine(b"", bytes(16))
    publisher = NumberedPublisherMachine(1)
    publisher.publish(0.0, b"door", [b"before the subscription"])
    delivered: list[Any] = []
    for each in (publisher, NumberedPublisherMachine(2)):
        (sent,) = each.publish(0.0, *OPENED)
        delivered += subscriber.receive(0.0, PUBLISHER, sent.frames)
    assert delivered == [DeliverItem(item) for item in (OPENED, Missed(b"door", None), OPENED)]


def test_subscriber_keeps_its_connection_to_a_publisher_that_has_not_answered_yet() -> None:
    with raw_socket(zmq.XPUB) as idle:
        idle.set(zmq.XPUB_VERBOSER, 1)
        idle.bind(ANYWHERE)
        with NumberedSubscriber(endpoint_of(idle), pulse=Pulse(0.01, 0.05)) as subscriber:
            for _ in range(3):
                while not (subscription := idle.recv()).startswith(b"\1" + PRIVATE):
                    assert subscription.startswith(b"\1")
                while not idle.poll(0):
                    subscriber.receive(0.05)


@pytest.mark.parametrize(("kind", "backoff_ms"), [(zmq.SUB, 0), (zmq.XSUB, 0), (zmq.DEALER, 3000)])
def test_only_subscribers_reconnect_without_backoff(kind: int, backoff_ms: int) -> None:
    with zmq.Context() as context, SocketConfig(kind).open(context) as socket:
        assert socket.get(zmq.RECONNECT_IVL_MAX) == backoff_ms


def test_several_messages_before_the_answer_are_no_restart() -> None:
    subscriber = NumberedSubscriberMachine(b"", bytes(16))
    publisher = NumberedPublisherMachine(1)
    for _ in range(2):
        (sent,) = publisher.publish(0.0, *OPENED)
        assert subscriber.receive(0.0, PUBLISHER, sent.frames) == [DeliverItem(OPENED)]
