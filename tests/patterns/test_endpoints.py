"""Everything that listens tells its address, in a form that a default pyzmq socket can reach."""

from __future__ import annotations

import pytest
import zmq
import zmq.asyncio

from tests.patterns.peers import endpoint_of, free_endpoint, free_endpoint_of_four, on_event_loop, raw_socket
from tests.patterns.table import ANYWHERE, PATIENCE_S, staged
from zmesh.patterns import PlainPublisher, PlainSubscriber, UsageError

both_forms = pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "asyncio"])


@both_forms
@on_event_loop
async def test_servers_of_a_pair_and_of_a_map_tell_the_address_for_their_clients(is_async, tmp_path):
    async with staged(is_async, tmp_path) as stage:
        clients = free_endpoint()
        settings = {"is_primary": True, "peer_options": {zmq.LINGER: 0}}
        star = await stage.open("BinaryStarServer", clients, ANYWHERE, free_endpoint(), **settings)
        assert star.endpoint() == clients
        first_port = free_endpoint_of_four()
        assert (await stage.open("CloneServer", first_port)).endpoint() == first_port


@both_forms
@on_event_loop
async def test_a_subscriber_that_listens_tells_its_latest_address(is_async, tmp_path):
    async with staged(is_async, tmp_path) as stage:
        subscriber = await stage.open("PlainSubscriber", [free_endpoint(), ANYWHERE], bind=True)
        publisher = await stage.open("PlainPublisher", subscriber.endpoint(), bind=False)
        await stage.call(publisher.wait, None, 1, PATIENCE_S)
        added = free_endpoint()
        await stage.call(subscriber.add_endpoint, added)
        assert subscriber.endpoint() == added


def test_a_default_socket_reaches_a_wildcard_address_by_its_host():
    with (
        PlainPublisher("tcp://*:*") as publisher,
        raw_socket(zmq.SUB, connect=publisher.endpoint(host="127.0.0.1")) as subscriber,
    ):
        subscriber.subscribe(b"")
        publisher.wait(timeout_s=PATIENCE_S)


@pytest.mark.parametrize(
    ("host", "shown"), [("robot-1.local", "robot-1.local"), ("fd00::1", "[fd00::1]"), ("[::1]", "[::1]")]
)
@on_event_loop
async def test_each_socket_of_a_queue_takes_a_host(host, shown, tmp_path):
    async with staged(True, tmp_path) as stage:
        queue = await stage.open("ParanoidPirateQueue", ANYWHERE, ANYWHERE)
        for name in ("clients", "workers"):
            assert queue.endpoint(name, host=host) == queue.endpoint(name).replace("127.0.0.1", shown)


@pytest.mark.parametrize("host", ["", "*", "robot:5555", "tcp://robot:5555", b"robot"])
def test_an_invalid_host_is_refused(host):
    with PlainPublisher(ANYWHERE) as publisher, pytest.raises(UsageError, match="must be a host name"):
        publisher.endpoint(host=host)


def test_only_a_tcp_address_has_a_host():
    with PlainPublisher("inproc://feed") as publisher, pytest.raises(UsageError, match="has no host"):
        publisher.endpoint(host="127.0.0.1")


def test_a_blocking_object_works_with_an_asyncio_context():
    with (
        zmq.asyncio.Context() as context,
        raw_socket(zmq.XPUB, bind=ANYWHERE) as publisher,
        PlainSubscriber(endpoint_of(publisher), context=context) as subscriber,
    ):
        publisher.recv()
        publisher.send(b"news")
        assert subscriber.receive(PATIENCE_S) == [b"news"]
