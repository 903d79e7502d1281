"""Waiting for the peers of plain sockets: connections, and subscriptions at an XPUB."""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack

import pytest
import zmq
import zmq.asyncio

from tests.patterns.peers import endpoint_of, free_endpoint, raw_socket
from zmesh.errors import RequestTimeout, UsageError
from zmesh.patterns import AsyncConnectedPeers, AsyncSubscriptions, Certificate, ConnectedPeers, Subscriptions


def _until(is_so: object) -> None:
    while not is_so():
        pass


def test_a_socket_that_listens_waits_for_so_many_peers_and_notices_when_they_go() -> None:
    with raw_socket(zmq.PUSH) as server, ConnectedPeers(server) as peers:
        server.bind("tcp://127.0.0.1:*")
        with pytest.raises(RequestTimeout, match="0 of 1 peers are connected"):
            peers.wait(timeout_s=0.01)
        with ExitStack() as stack:
            for _ in range(3):
                stack.enter_context(raw_socket(zmq.PULL, connect=endpoint_of(server)))
            peers.wait(3)
            assert peers.count() == 3
        _until(lambda: peers.count() == 0)


def test_a_socket_that_connects_waits_for_a_server_that_comes_later() -> None:
    endpoint = free_endpoint()
    with raw_socket(zmq.REQ) as client, ConnectedPeers(client) as peers:
        client.connect(endpoint)
        assert peers.count() == 0
        with raw_socket(zmq.REP, bind=endpoint):
            peers.wait()


def test_a_peer_that_is_refused_is_not_connected() -> None:
    server_key, wrong_key = Certificate.generate(), Certificate.generate()
    with raw_socket(zmq.PULL) as server, raw_socket(zmq.PUSH) as client, ConnectedPeers(server) as peers:
        for option, value in server_key.stonehouse_options().items():
            server.set(option, value)
        server.bind("tcp://127.0.0.1:*")
        for option, value in wrong_key.client_options(wrong_key.public).items():
            client.set(option, value)
        client.connect(endpoint_of(server))
        with pytest.raises(RequestTimeout):
            peers.wait(timeout_s=0.5)
        with raw_socket(zmq.PUSH) as honest:
            for option, value in wrong_key.client_options(server_key.public).items():
                honest.set(option, value)
            honest.connect(endpoint_of(server))
            peers.wait()


def test_a_publisher_waits_for_the_subscribers_of_a_topic() -> None:
    with raw_socket(zmq.XPUB) as publisher, ExitStack() as stack:
        subscriptions = Subscriptions(publisher)
        publisher.bind("tcp://127.0.0.1:*")
        subscribers = [stack.enter_context(raw_socket(zmq.SUB, connect=endpoint_of(publisher))) for _ in range(3)]
        for subscriber, prefix in zip(subscribers, (b"price.cod", b"price.", b"news"), strict=True):
            subscriber.subscribe(prefix)
        subscriptions.wait(b"price.cod", count=2)
        subscriptions.wait(b"news")
        assert subscriptions.count(b"price.eel") == 1
        publisher.send_multipart([b"price.cod", b"12"])
        assert subscribers[0].recv_multipart() == subscribers[1].recv_multipart() == [b"price.cod", b"12"]
        subscribers[0].close()
        _until(lambda: subscriptions.count(b"price.cod") == 1)
        with pytest.raises(RequestTimeout, match="1 of 2 subscribers of"):
            subscriptions.wait(b"price.cod", count=2, timeout_s=0.01)


def test_a_subscriber_that_came_and_went_before_anybody_looked_is_not_missed() -> None:
    with raw_socket(zmq.XPUB) as publisher, raw_socket(zmq.SUB) as hasty:
        subscriptions = Subscriptions(publisher)
        publisher.bind("tcp://127.0.0.1:*")
        hasty.connect(endpoint_of(publisher))
        hasty.subscribe(b"price")
        hasty.unsubscribe(b"price")
        hasty.subscribe(b"end")
        _until(lambda: publisher.send(b"end") or hasty.poll(10))  # by then all three have come
        subscriptions.wait(b"price", timeout_s=5.0)
        with pytest.raises(RequestTimeout, match="0 of 1 subscribers"):
            subscriptions.wait(b"price", timeout_s=0.01)


def test_a_pub_socket_does_not_tell_who_subscribes() -> None:
    with raw_socket(zmq.PUB) as publisher, pytest.raises(UsageError, match="XPUB"):
        Subscriptions(publisher)


def test_sockets_of_asyncio_wait_without_blocking_the_loop() -> None:
    async def main() -> None:
        with zmq.asyncio.Context() as context, context.socket(zmq.XPUB) as publisher, context.socket(zmq.SUB) as late:
            subscriptions = AsyncSubscriptions(publisher)
            publisher.bind("tcp://127.0.0.1:*")
            waiting = asyncio.create_task(subscriptions.wait(b"a"))
            async with AsyncConnectedPeers(late) as peers:
                late.connect(endpoint_of(publisher))
                await peers.wait()
            assert not waiting.done()
            late.subscribe(b"a")
            await waiting
            await publisher.send(b"a")
            assert await late.recv() == b"a"

    asyncio.run(main())


def _greeted(server: zmq.Socket) -> socket.socket:
    """Open a TCP connection whose handshake the server has begun."""
    connection = socket.create_connection(("127.0.0.1", int(endpoint_of(server).rpartition(":")[2])), timeout=10)
    assert connection.recv(1)
    return connection


def _handshake_and_leave(server: zmq.Socket, socket_type: bytes, peers: ConnectedPeers, count: int) -> None:
    """Introduce a peer, and disconnect once there are ``count`` peers. Returns when the server has noticed."""
    with _greeted(server) as connection:
        greeting = (b"\xff" + bytes(8) + b"\x7f\x03\x00NULL").ljust(64, b"\0")
        ready = b"\x05READY\x0bSocket-Type" + len(socket_type).to_bytes(4) + socket_type
        connection.sendall(greeting + bytes((4, len(ready))) + ready)
        peers.wait(count, timeout_s=2.0)
        connection.shutdown(socket.SHUT_WR)
        while connection.recv(1024):
            pass


def test_a_peer_of_the_wrong_socket_type_does_not_lower_the_count() -> None:
    with raw_socket(zmq.PULL) as server, ConnectedPeers(server) as peers:
        server.bind("tcp://127.0.0.1:*")
        with raw_socket(zmq.PUSH, connect=endpoint_of(server)):
            peers.wait()
            _handshake_and_leave(server, b"PUB", peers, 1)
            with pytest.raises(RequestTimeout, match=r"only 1 of 2 .* socket type"):
                peers.wait(2, timeout_s=0.01)
            assert peers.count() == 1


def test_an_unfinished_handshake_does_not_hide_that_peers_have_left() -> None:
    with raw_socket(zmq.PULL) as server, ConnectedPeers(server) as peers:
        server.bind("tcp://127.0.0.1:*")
        with raw_socket(zmq.PUSH, connect=endpoint_of(server)) as early:
            peers.wait()
            with _greeted(server):
                early.close()
                _until(lambda: peers.count() == 0)
                for _ in range(4):
                    _handshake_and_leave(server, b"PUSH", peers, 1)
                assert peers.count() <= 1
        _until(lambda: peers.count() == 0)


def test_unread_events_do_not_block_new_connections() -> None:
    with raw_socket(zmq.PULL) as server, ConnectedPeers(server) as peers:
        server.bind("tcp://127.0.0.1:*")
        for _ in range(1500):
            _greeted(server).close()
        assert peers.count() == 0
