"""Everything that listens tells its address, in a form that a default pyzmq socket can reach.

A subscriber can have options for each of its endpoints.
"""

from __future__ import annotations

import asyncio

import pytest
import zmq
import zmq.asyncio

from tests.patterns.peers import endpoint_of, free_endpoint, free_endpoint_of_four, on_event_loop, raw_socket
from tests.patterns.table import ANYWHERE, PATIENCE_S, staged
from zmesh.patterns import Certificate, ConfigurationError, PlainPublisher, PlainSubscriber, UsageError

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


@both_forms
@pytest.mark.parametrize("pattern", ["Plain", "Numbered", "Snail"])
@on_event_loop
async def test_each_publisher_has_its_own_key(is_async, pattern, tmp_path):
    own = Certificate.generate()
    first = Certificate.generate()
    second = Certificate.generate()
    async with staged(is_async, tmp_path) as stage:
        publishers = {
            topic: await stage.open(f"{pattern}Publisher", ANYWHERE, options=key.stonehouse_options())
            for topic, key in ((b"first", first), (b"second", second))
        }
        endpoints = [publisher.endpoint() for publisher in publishers.values()]
        subscriber = await stage.open(
            f"{pattern}Subscriber",
            endpoints,
            options=own.client_options(first.public),
            endpoint_options={endpoints[1]: {zmq.CURVE_SERVERKEY: second.public}},
            **({"max_delay_s": PATIENCE_S} if pattern == "Snail" else {}),
        )
        receive = subscriber.next if pattern == "Snail" else subscriber.receive
        heard = set()
        while heard != set(publishers):
            receiving = stage.background(stage.call(receive))
            while not receiving.done():
                for topic in set(publishers) - heard:
                    publishers[topic].publish(topic, b"news")
                await asyncio.wait([receiving], timeout=0.05)
            heard.add(receiving.result()[0])


@both_forms
@on_event_loop
async def test_an_added_endpoint_has_its_own_key(is_async, tmp_path):
    server = Certificate.generate()
    options = Certificate.generate().client_options(server.public)
    async with staged(is_async, tmp_path) as stage:
        plain = await stage.open("PlainPublisher", ANYWHERE)
        encrypted = await stage.open("PlainPublisher", ANYWHERE, options=server.stonehouse_options())
        subscriber = await stage.open("PlainSubscriber", plain.endpoint())
        for _ in range(2):
            await stage.call(lambda: subscriber.add_endpoint(encrypted.endpoint(), options=options))
        for publisher in (encrypted, plain):
            await stage.call(publisher.wait, None, 1, PATIENCE_S)
        with pytest.raises(ConfigurationError, match="already been added with other options"):
            await stage.call(lambda: subscriber.add_endpoint(plain.endpoint(), options=options))


@pytest.mark.parametrize(
    ("endpoint_options", "message"),
    [
        ({"ipc://other": {}}, "not among the endpoints"),
        ({zmq.LINGER: 0}, "not among the endpoints"),
        ([{zmq.LINGER: 0}], "must be a dictionary"),
        ({"ipc://feed": b"key"}, "must be a dictionary"),
        ({"ipc://feed": {zmq.RCVHWM: 0}}, "applies to all endpoints"),
    ],
)
def test_options_that_would_have_no_effect_are_refused(endpoint_options, message):
    with pytest.raises(ConfigurationError, match=message):
        PlainSubscriber("ipc://feed", endpoint_options=endpoint_options)
