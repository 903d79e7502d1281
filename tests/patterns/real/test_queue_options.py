"""Where a default loses messages that bare sockets deliver, a warning names an option, and that option works.

``LINGER``, ``IMMEDIATE``, ``RCVHWM`` and ``SNDHWM`` mean the same in the blocking and the asyncio classes.
"""

from __future__ import annotations

import asyncio
import threading
import time

import pytest
import zmq

from tests.patterns.peers import endpoint_of, free_endpoint, on_event_loop, raw_socket
from tests.patterns.table import ANYWHERE, PATIENCE_S, staged
from tests.support.real_meshes import until
from zmesh.patterns import RequestTimeout
from zmesh.patterns.machine.connections.outages import OUTAGE_CHECK_S

pytestmark = pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "asyncio"])

MIB = 2**20
# A subscriber with these options takes only a few large messages until it is read.
NARROW = {zmq.RCVHWM: 1, zmq.RCVBUF: 65536}
PICTURES = 12


def bare_subscriber(stage, options):
    subscriber = stage.socket(zmq.SUB)
    for option, value in options.items():
        subscriber.set(option, value)
    subscriber.subscribe(b"picture")
    return subscriber


async def subscribe(publisher, subscriber):
    """Return once the subscriber gets the publisher's messages."""
    while not await subscriber.poll(20):
        publisher.publish(b"picture", b"probe")


def publish_pictures(publisher):
    for number in range(PICTURES):
        publisher.publish(b"picture", bytes([number]) * MIB)


async def receive_pictures(subscriber):
    numbers = []
    while len(numbers) < PICTURES:
        frame = (await subscriber.recv_multipart())[-1]
        if len(frame) == MIB:
            numbers.append(frame[0])
    return numbers


async def close(stage, made):
    await (made.__aexit__() if stage.is_async else stage.call(made.close))


# -- LINGER ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "how"),
    [
        ("PlainPublisher", "default"),
        ("PlainPublisher", "shared context"),
        ("PlainPublisher", "connects"),
        ("PlainPublisher", "ipc"),
        ("SnailPublisher", "tcp"),
        ("NumberedPublisher", "tcp"),
    ],
)
@on_event_loop
async def test_closing_warns_of_a_subscriber_that_misses_the_last_messages(is_async, name, how, tmp_path, caplog):
    if how == "ipc" and not zmq.has("ipc"):
        pytest.skip("this system has no ipc transport")
    async with staged(is_async, tmp_path) as stage:
        settings = {} if how == "default" else {"options": {zmq.LINGER: 50}}
        if how == "shared context":
            settings["context"] = stage.stack.enter_context(zmq.Context())
        subscriber = bare_subscriber(stage, NARROW)
        if how == "connects":
            subscriber.bind(ANYWHERE)
            publisher = await stage.open(name, endpoint_of(subscriber), bind=False, **settings)
        else:
            publisher = await stage.open(name, "ipc://*" if how == "ipc" else ANYWHERE, **settings)
            subscriber.connect(publisher.endpoint())
        await subscribe(publisher, subscriber)
        publish_pictures(publisher)
        await close(stage, publisher)
        if how == "shared context":
            await until(lambda: caplog.messages, "the linger period has ended")
        (warning,) = caplog.messages
    assert f"{name} was closed, and 1 subscriber(s) may miss its last messages" in warning
    assert f"within {1 if how == 'default' else 0.05} s: pass options={{zmq.LINGER:" in warning


@pytest.mark.parametrize("linger_ms", [-1, 30_000])
@on_event_loop
async def test_a_longer_linger_period_delivers_everything_without_a_warning(is_async, linger_ms, tmp_path, caplog):
    async with staged(is_async, tmp_path) as stage:
        publisher = await stage.open("PlainPublisher", ANYWHERE, options={zmq.LINGER: linger_ms})
        subscriber = bare_subscriber(stage, {zmq.RCVHWM: PICTURES // 2, zmq.RCVBUF: 65536})
        subscriber.connect(publisher.endpoint())
        await stage.call(publisher.wait, None, 1, PATIENCE_S)
        publish_pictures(publisher)
        _, numbers = await asyncio.gather(close(stage, publisher), receive_pictures(subscriber))
    assert numbers == list(range(PICTURES))
    assert not caplog.messages


@on_event_loop
async def test_nothing_is_watched_on_a_shared_context_once_the_messages_are_sent(is_async, tmp_path, caplog):
    async with staged(is_async, tmp_path) as stage:
        context = stage.stack.enter_context(zmq.Context())
        publisher = await stage.open("PlainPublisher", ANYWHERE, options={zmq.LINGER: 600_000}, context=context)
        subscriber = bare_subscriber(stage, {})
        subscriber.connect(publisher.endpoint())
        await subscribe(publisher, subscriber)
        publish_pictures(publisher)
        await close(stage, publisher)
        await until(lambda: all("linger" not in thread.name for thread in threading.enumerate()), "the watch has ended")
    assert not caplog.messages


@on_event_loop
async def test_no_linger_period_causes_no_warning(is_async, tmp_path, caplog):
    async with staged(is_async, tmp_path) as stage:
        publisher = await stage.open("PlainPublisher", ANYWHERE, options={zmq.LINGER: 0})
        subscriber = bare_subscriber(stage, NARROW)
        subscriber.connect(publisher.endpoint())
        await subscribe(publisher, subscriber)
        publish_pictures(publisher)
        await close(stage, publisher)
    assert not caplog.messages


@on_event_loop
async def test_the_linger_period_applies_to_the_buffered_parts_of_a_reply(is_async, tmp_path):
    parts = [b"%d" % number for number in range(2500)]  # Over inproc, ZeroMQ holds 2,000.
    handled = []

    def handle(frames):
        for part in parts:
            worker.send_part(part)
        handled.append(frames)
        return b"end"

    def read_parts():
        bodies = iter(lambda: broker.recv_multipart()[-1], b"end")
        return [body for body in bodies if body.isdigit()]

    async with staged(is_async, tmp_path) as stage:
        context = stage.stack.enter_context(zmq.Context())
        broker = stage.stack.enter_context(raw_socket(zmq.ROUTER, bind="inproc://broker", context=context))
        async with staged(is_async, tmp_path) as worker_stage:
            settings = {"version": 2, "options": {zmq.LINGER: 30_000}, "context": context}
            worker = await worker_stage.open("MajordomoWorker", "inproc://broker", "s", **settings)
            broker.send_multipart([broker.recv_multipart()[0], b"MDPW02", b"\x02", b"client", b"", b"x"])
            worker_stage.serve(worker, handle)
            await until(lambda: handled, "the parts are buffered")
            # The broker begins to read after the default period. With asyncio, the event loop must run meanwhile.
            reading = stage.background(after(1.2, read_parts))
            if not is_async:
                worker.stop()
                await asyncio.gather(*worker_stage.serving)
                await close(stage, worker)
        assert await reading == parts


async def after(delay_s, function):
    await asyncio.sleep(delay_s)
    return await asyncio.to_thread(function)


# -- IMMEDIATE ---------------------------------------------------------------------------------------------------------


async def subscriber_at(stage, endpoint):
    subscriber = bare_subscriber(stage, {})
    subscriber.bind(endpoint)
    # A bound SUB socket sends its subscriptions only while it is called.
    return subscriber, stage.background(subscriber.recv_multipart())


@pytest.mark.parametrize("options", [{}, {zmq.IMMEDIATE: 0}, {zmq.IMMEDIATE: 1}], ids=["default", "queues", "drops"])
@on_event_loop
async def test_publishing_while_a_subscriber_restarts_warns_or_queues(is_async, options, tmp_path, caplog):
    endpoint = free_endpoint()
    is_queued = options == {zmq.IMMEDIATE: 0}
    async with staged(is_async, tmp_path) as stage:
        publisher = await stage.open("PlainPublisher", endpoint, bind=False, options=options)
        # A PUB socket drops this message too.
        publisher.publish(b"picture", b"before the first connection")
        async with staged(is_async, tmp_path) as first_run:
            _, receiving = await subscriber_at(first_run, endpoint)
            await stage.call(publisher.wait, None, 1, PATIENCE_S)
            publisher.publish(b"picture", b"first")
            assert await receiving == [b"picture", b"first"]
        while not await has_lost_its_connection(stage, publisher):
            pass
        assert not caplog.messages
        for number in range(3):
            await asyncio.sleep(2 * OUTAGE_CHECK_S)
            publisher.publish(b"picture", b"%d" % number)
        subscriber, receiving = await subscriber_at(stage, endpoint)
        if is_queued:
            received = [await receiving, await subscriber.recv_multipart(), await subscriber.recv_multipart()]
            assert [number for _, number in received] == [b"0", b"1", b"2"]
    assert len(caplog.messages) == (0 if options else 1)
    assert all(f"to {endpoint}" in line and "options={zmq.IMMEDIATE: 0}" in line for line in caplog.messages)


async def has_lost_its_connection(stage, publisher):
    with pytest.raises(RequestTimeout) as caught:
        await stage.call(publisher.wait, b"news", 1, 0.01)
    return "Last connection error" in str(caught.value)


@on_event_loop
async def test_a_publisher_that_blocks_its_event_loop_still_notices_an_outage(is_async, tmp_path, caplog):
    endpoint = free_endpoint()
    async with staged(is_async, tmp_path) as stage:
        publisher = await stage.open("PlainPublisher", endpoint, bind=False)
        subscriber, _ = await subscriber_at(stage, endpoint)
        await stage.call(publisher.wait, None, 1, PATIENCE_S)
        subscriber.close()
        give_up_at = time.monotonic() + PATIENCE_S
        while not caplog.messages and time.monotonic() < give_up_at:
            publisher.publish(b"news")
    assert "options={zmq.IMMEDIATE: 0}" in caplog.text


@on_event_loop
async def test_a_publisher_that_waits_for_its_restarted_subscriber_does_not_warn(is_async, tmp_path, caplog):
    endpoint = free_endpoint()
    async with staged(is_async, tmp_path) as stage:
        publisher = await stage.open("PlainPublisher", endpoint, bind=False)
        for _ in range(3):
            async with staged(is_async, tmp_path) as run:
                _, receiving = await subscriber_at(run, endpoint)
                await stage.call(publisher.wait, None, 1, PATIENCE_S)
                publisher.publish(b"picture")
                await receiving
            await until(lambda: not publisher.subscriptions(), "the subscriber has gone")
    assert not caplog.messages


# -- RCVHWM and SNDHWM -------------------------------------------------------------------------------------------------


async def paused_subscriber(stage, count, **settings):
    """A subscriber, and its inproc publishers, which raise ``zmq.Again`` when their queue is full."""
    context = stage.stack.enter_context(zmq.Context())
    endpoints = [f"inproc://feed{number}" for number in range(count)]
    publishers = [stage.stack.enter_context(raw_socket(zmq.XPUB, context=context)) for _ in endpoints]
    for publisher, endpoint in zip(publishers, endpoints, strict=True):
        publisher.set(zmq.XPUB_NODROP, 1)
        publisher.set(zmq.SNDHWM, 25)
        publisher.bind(endpoint)
    subscriber = await stage.open("PlainSubscriber", endpoints, context=context, **settings)
    for publisher in publishers:
        publisher.recv()
    return subscriber, *publishers


@pytest.mark.parametrize("options", [{}, {zmq.RCVHWM: 0}], ids=["default", "unlimited"])
@pytest.mark.parametrize("size_bytes", [2 * MIB, 1920 * 1080 * 3])
@on_event_loop
async def test_a_paused_subscriber_of_pictures_warns_or_keeps_all(is_async, options, size_bytes, tmp_path, caplog):
    picture = bytes(size_bytes)
    async with staged(is_async, tmp_path) as stage:
        subscriber, publisher = await paused_subscriber(stage, 1, options=options)
        for number in range(24):
            last = publisher.send_multipart([bytes([number]), picture], copy=False, track=True)
        if not options:
            await until(lambda: last.done, "the subscriber has taken everything from ZeroMQ")
        numbers = []
        while 23 not in numbers:
            numbers += (await stage.call(subscriber.receive))[0]
            # Both forms read ahead after a pause: one whenever the event loop runs, and the other during a call.
            await asyncio.sleep(0.06 if len(numbers) == 1 else 0)
    if options:
        assert numbers == list(range(24))
        assert not caplog.messages
    else:
        assert len(numbers) < 24
        assert caplog.messages
        assert all("{zmq.RCVHWM: 0}" in line for line in caplog.messages)


@pytest.mark.parametrize("limit", [1, 5, 100])
@on_event_loop
async def test_a_lagging_subscriber_with_a_bounded_queue_behaves_as_released(is_async, limit, tmp_path, caplog):
    picture = bytes(4 * MIB)
    async with staged(is_async, tmp_path) as stage:
        subscriber, publisher = await paused_subscriber(stage, 1, options={zmq.RCVHWM: limit})
        for number in range(24):
            last = publisher.send_multipart([bytes([number]), picture], copy=False, track=True)
        if is_async:
            await until(lambda: last.done, "the subscriber has taken everything from ZeroMQ")
        numbers = []
        while 23 not in numbers:
            numbers += (await stage.call(subscriber.receive))[0]
    # The asyncio form keeps the newest 32 MiB. The blocking form leaves the messages in ZeroMQ's queue.
    assert numbers == list(range(17 if is_async else 0, 24))
    assert ("dropped the oldest 17 message(s)" in caplog.text) == is_async


@on_event_loop
async def test_a_full_subscriber_idles_and_still_reads_other_publishers(is_async, tmp_path):
    picture = bytes(4 * MIB)
    async with staged(is_async, tmp_path) as stage:
        subscriber, flooding, quiet = await paused_subscriber(stage, 2, options={zmq.RCVHWM: 0})
        sent = 40
        for _ in range(sent):
            flooding.send_multipart([b"flood", picture], copy=False)
        await asyncio.sleep(0.1)
        flooding.close()  # ZeroMQ signals this to the full socket.
        began = time.thread_time()
        await asyncio.sleep(0.3)
        assert time.thread_time() - began < 0.1
        quiet.send(b"alarm")
        await asyncio.sleep(0.1)
        topics = [(await stage.call(subscriber.receive))[0] for _ in range(sent + 1)]
    assert topics.index(b"alarm") < 20


@pytest.mark.parametrize("limit", [0, 3, 1500])
@on_event_loop
async def test_sndhwm_is_the_length_of_a_subscribers_queue(is_async, limit, tmp_path):
    async with staged(is_async, tmp_path) as stage:
        context = stage.stack.enter_context(zmq.Context())
        publisher = await stage.open("PlainPublisher", "inproc://feed", options={zmq.SNDHWM: limit}, context=context)
        subscriber = stage.stack.enter_context(raw_socket(zmq.SUB, context=context))
        subscriber.set(zmq.RCVHWM, 1)
        subscriber.subscribe(b"")
        subscriber.connect("inproc://feed")
        await stage.call(publisher.wait, None, 1, PATIENCE_S)
        for _ in range(2000):
            publisher.publish(b"news")
        received = 0
        while subscriber.poll(0):
            received += len(subscriber.recv_multipart())
    assert received == (limit + 1 if limit else 2000)
