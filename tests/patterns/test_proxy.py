"""Proxies between plain sockets that connect from both sides."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import zmq

from tests.patterns.peers import raw_socket
from zmesh.patterns import (
    PublicationProxy,
    RequestProxy,
    Subscriptions,
)
from zmesh.patterns.machine.protocol import SendMessage
from zmesh.patterns.proxy import CLIENTS, SERVERS, RequestProxyMachine

ANYWHERE = "tcp://127.0.0.1:*"


@contextmanager
def running(service: PublicationProxy | RequestProxy) -> Iterator[None]:
    thread = threading.Thread(target=service.run)
    thread.start()
    try:
        yield
    finally:
        service.stop()
        thread.join()
        service.close()


def test_publishers_and_subscribers_both_connect() -> None:
    proxy = PublicationProxy(ANYWHERE, ANYWHERE)
    with running(proxy), ExitStack() as stack:
        publishers = [stack.enter_context(raw_socket(zmq.XPUB)) for _ in range(2)]
        watched = [Subscriptions(publisher) for publisher in publishers]
        for publisher in publishers:
            publisher.connect(proxy.endpoint("publishers"))
        subscriber = stack.enter_context(raw_socket(zmq.SUB, connect=proxy.endpoint("subscribers")))
        subscriber.subscribe(b"a")
        for subscriptions, publisher in zip(watched, publishers, strict=True):
            subscriptions.wait(b"a")
            publisher.send_multipart([b"a", b"", b"x"])
            assert subscriber.recv_multipart() == [b"a", b"", b"x"]
        assert proxy.statistics() == (2, 1)
        subscriber.unsubscribe(b"a")
        while any(subscriptions.count(b"a") for subscriptions in watched):
            pass


def test_clients_and_servers_both_connect_and_requests_wait_for_a_server() -> None:
    proxy = RequestProxy(ANYWHERE, ANYWHERE)
    with running(proxy), raw_socket(zmq.DEALER, connect=proxy.endpoint("clients")) as client:
        for number in range(3):
            client.send_multipart([b"", b"%d" % number])
        while proxy.statistics().waiting < 3:
            pass
        with raw_socket(zmq.REP, connect=proxy.endpoint("servers")) as server:
            for number in range(3):
                assert server.recv() == b"%d" % number
                server.send(b"done")
                assert client.recv_multipart() == [b"", b"done"]
        assert proxy.statistics() == (0, 3, 3, 0)


def test_requests_wait_in_order_for_so_long_and_so_many() -> None:
    machine = RequestProxyMachine(waiting=2, waiting_s=5.0)
    first, second, third = ([b"C", b"", b"%d" % number] for number in range(3))
    assert machine.receive(0.0, CLIENTS, first) == [SendMessage(SERVERS, first)]
    machine.unsent(0.0, SERVERS, first)
    for frames in (second, third):
        assert machine.receive(1.0, CLIENTS, frames) == []
    assert machine.statistics() == (2, 3, 0, 1)
    assert machine.handle_timeout(1.5) == [SendMessage(SERVERS, first)]
    machine.unsent(1.5, SERVERS, first)
    assert machine.handle_timeout(5.5) == [SendMessage(SERVERS, second)]  # the first has waited too long
    assert machine.handle_timeout(5.5) == []
    assert machine.next_deadline() is None
    assert machine.statistics() == (0, 3, 0, 2)


def test_an_answer_whose_client_has_gone_is_counted() -> None:
    machine = RequestProxyMachine()
    (answer,) = machine.receive(0.0, SERVERS, [b"C", b"", b"x"])
    assert isinstance(answer, SendMessage)
    machine.unsent(0.0, CLIENTS, answer.frames)
    assert machine.statistics() == (0, 0, 1, 1)
