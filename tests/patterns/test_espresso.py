"""Espresso between plain sockets: messages pass unchanged, and the tap gets a copy of all."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest
import zmq

from tests.patterns.peers import endpoint_of, raw_socket
from zmesh.patterns import EspressoProxy, NumberedPublisher
from zmesh.patterns.espresso import PUBLISHERS, SUBSCRIBERS, TAP, EspressoMachine
from zmesh.patterns.machine.protocol import SendMessage


@contextmanager
def _running(service: EspressoProxy | NumberedPublisher) -> Iterator[None]:
    thread = threading.Thread(target=service.run)
    thread.start()
    try:
        yield
    finally:
        service.stop()
        thread.join()


def test_the_tap_gets_publications_and_subscriptions() -> None:
    machine = EspressoMachine()
    publication, wanted = [b"topic", b"a"], [b"\1topic"]
    assert machine.receive(0.0, PUBLISHERS, publication) == [
        SendMessage(SUBSCRIBERS, publication),
        SendMessage(TAP, publication),
    ]
    assert machine.receive(0.0, SUBSCRIBERS, wanted) == [SendMessage(PUBLISHERS, wanted), SendMessage(TAP, wanted)]


@pytest.mark.parametrize("garbage", [[b""], [b"\2topic"], [b"\1topic", b"more"]])
def test_other_messages_of_subscribers_are_dropped(garbage: list[bytes]) -> None:
    machine = EspressoMachine()
    assert machine.receive(0.0, SUBSCRIBERS, garbage) == []
    assert machine.refused == 1


def test_the_proxy_works_between_plain_sockets() -> None:
    with ExitStack() as stack:
        publisher = stack.enter_context(raw_socket(zmq.XPUB, bind="tcp://127.0.0.1:*"))
        proxy = stack.enter_context(EspressoProxy(endpoint_of(publisher), "tcp://127.0.0.1:*", "tcp://127.0.0.1:*"))
        stack.enter_context(_running(proxy))
        watcher = stack.enter_context(raw_socket(zmq.SUB, connect=proxy.endpoint(TAP)))
        subscriber = stack.enter_context(raw_socket(zmq.SUB, connect=proxy.endpoint(SUBSCRIBERS)))
        watcher.subscribe(b"")
        subscriber.subscribe(b"first")
        assert publisher.recv() == b"\1first"
        while not watcher.poll(10):
            publisher.send_multipart([b"first", b"until the watcher is connected"])
        subscriber.subscribe(b"topic")
        assert publisher.recv() == b"\1topic"
        publisher.send_multipart([b"topic", b"", b"a"])
        assert _next_about(b"topic", subscriber) == [b"topic", b"", b"a"]
        assert [_next_about(b"topic", watcher) for _ in range(2)] == [[b"\1topic"], [b"topic", b"", b"a"]]
        subscriber.unsubscribe(b"topic")
        assert publisher.recv() == b"\0topic"


def test_each_late_subscriber_gets_the_last_value_of_a_cache_behind_the_proxy() -> None:
    with ExitStack() as stack:
        publisher = stack.enter_context(NumberedPublisher("tcp://127.0.0.1:*", keeps_last=True))
        publisher.publish(b"cod", b"12")
        proxy = stack.enter_context(EspressoProxy(publisher.endpoint(), "tcp://127.0.0.1:*", "tcp://127.0.0.1:*"))
        stack.enter_context(_running(proxy))
        stack.enter_context(_running(publisher))
        for _ in range(2):
            late = stack.enter_context(raw_socket(zmq.SUB, connect=proxy.endpoint(SUBSCRIBERS)))
            late.subscribe(b"cod")
            while (frames := late.recv_multipart())[1][:1] != b"M":
                pass
            assert frames[2] == b"12"


def _next_about(topic: bytes, socket: zmq.Socket[bytes]) -> list[bytes]:
    while topic not in (frames := socket.recv_multipart())[0]:
        pass
    return frames
