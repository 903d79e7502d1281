"""A plain publisher, with bare SUB sockets and with a subscriber that grows while it runs."""

from __future__ import annotations

import asyncio

import pytest
import zmq

from tests.patterns.peers import free_endpoint, on_event_loop
from tests.patterns.table import ANYWHERE, PATIENCE_S, staged
from tests.support.real_meshes import until
from zmesh.patterns import Certificate, ConfigurationError, RequestTimeout

pytestmark = pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "asyncio"])


@pytest.mark.parametrize("bind", [True, False], ids=["binds", "connects"])
@on_event_loop
async def test_bare_subscribers_get_the_first_message_without_an_added_frame(is_async, bind, tmp_path):
    endpoints = [free_endpoint(), free_endpoint()]
    async with staged(is_async, tmp_path) as stage:
        publisher = await stage.open("PlainPublisher", endpoints, bind=bind, codec="json")
        subscribers = [stage.socket(zmq.SUB) for _ in endpoints]
        for subscriber, endpoint in zip(subscribers, endpoints, strict=True):
            subscriber.subscribe(b"weather/")
            (subscriber.connect if bind else subscriber.bind)(endpoint)
        receiving = asyncio.gather(*(subscriber.recv_multipart() for subscriber in subscribers))
        await stage.call(publisher.wait, None, 2, PATIENCE_S)
        publisher.publish(b"weather/Oslo", [-3])
        assert await receiving == [[b"weather/Oslo", b"[-3]"]] * 2
        with pytest.raises(RequestTimeout, match="only 0 of 1 subscriptions for b'news'"):
            await stage.call(publisher.wait, b"news", 1, 0)
        subscribers[0].close()
        await until(lambda: publisher.subscriptions(b"weather/Oslo") == 1, "one subscriber is left")


@on_event_loop
async def test_an_encrypted_subscriber_adds_endpoints_and_topics_while_it_receives(is_async, tmp_path):
    own = Certificate.generate()
    ann = Certificate.generate()
    async with staged(is_async, tmp_path) as stage:
        context = stage.stack.enter_context(zmq.Context())
        await stage.open("IronhouseDoor", context, {ann.public: "ann"})
        first = await stage.open("PlainPublisher", ANYWHERE, options=own.ironhouse_options(), context=context)
        second = await stage.open("PlainPublisher", ANYWHERE, options=own.ironhouse_options(), context=context)
        subscriber = await stage.open("PlainSubscriber", first.endpoint(), b"a", options=ann.client_options(own.public))
        receiving = stage.background(stage.call(subscriber.receive))
        await stage.call(subscriber.subscribe, b"b")
        with pytest.raises(ConfigurationError):
            await stage.call(subscriber.add_endpoint, "no endpoint")
        for _ in range(2):
            await stage.call(subscriber.add_endpoint, second.endpoint())
        await stage.call(subscriber.subscribe, [b"b", b"c"])
        for publisher in (second, first):
            for topic in (b"a", b"b", b"c"):
                await stage.call(publisher.wait, topic, 1, PATIENCE_S)
                publisher.publish(topic)
                assert await receiving == [topic]
                receiving = stage.background(stage.call(subscriber.receive))
            assert publisher.subscriptions() == 3
