"""With default arguments, a queue that drops messages at some length also drops them at about 256 MiB.

The peers are bare pyzmq sockets. A stalled peer reads nothing until the end, so it then receives what was queued.
"""

from __future__ import annotations

import asyncio

import pytest
import zmq

from tests.patterns.peers import endpoint_of, on_event_loop, raw_socket
from tests.patterns.table import ANYWHERE, PATIENCE_S, staged
from tests.support.real_meshes import until
from zmesh.patterns import AsyncSnailSubscriber, PlainPublisher, SnailPublisher, TooSlow

MIB = 2**20
TOPIC = b"picture"
FRAME_INTERVAL_S = 0.002
SLOW = pytest.mark.slow
both_forms = pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "asyncio"])
# Without this option, Linux would disconnect a peer that stays stalled on a busy machine.
PATIENT = {zmq.TCP_MAXRT: 0}


def narrow(stage, kind):
    """Return a socket that holds next to nothing itself."""
    socket = stage.socket(kind)
    socket.set(zmq.RCVHWM, 1)
    socket.set(zmq.RCVBUF, 65536)
    return socket


async def subscribe(publish, endpoint, *subscribers):
    for subscriber in subscribers:
        subscriber.subscribe(TOPIC)
        subscriber.connect(endpoint)
        while not await subscriber.poll(20):
            await publish(b"probe")
    await publish(b"start")
    for subscriber in subscribers:
        await receive_until(subscriber, b"start")


async def receive_until(socket, body):
    while (await socket.recv_multipart(copy=False))[-1].buffer != body:
        pass


async def count_queued_bytes(socket, send):
    """Read a stalled socket's queue. The end marker is repeated, because a full queue would drop it."""
    queued_bytes = 0
    while True:
        while not await socket.poll(20):
            await send(b"end")
        frame = (await socket.recv_multipart(copy=False))[-1]
        if len(frame) == 3 and frame.bytes == b"end":
            return queued_bytes
        queued_bytes += len(frame)


async def open_publisher(stage, name, options=PATIENT):
    """Return the object under test, its subscribers' endpoint, and a function that publishes through it."""
    if name.endswith("Publisher"):
        made = await stage.open(name, ANYWHERE, options=options)

        async def publish(body):
            made.publish(TOPIC, body)

        return made, made.endpoint(), publish

    source = stage.socket(zmq.PUB)
    source.bind(ANYWHERE)
    if name == "LastValueCache":
        made = await stage.open(name, endpoint_of(source), ANYWHERE, options=options)
        endpoint = made.endpoint()
    else:
        made = await stage.open(name, endpoint_of(source), ANYWHERE, ANYWHERE, options=options)
        endpoint = made.endpoint("subscribers")
    return made, endpoint, lambda body: source.send_multipart([TOPIC, body], copy=False)


@pytest.mark.parametrize(
    ("name", "is_async", "size_bytes"),
    [
        ("PlainPublisher", False, 4 * MIB),
        ("NumberedPublisher", True, MIB),
        pytest.param("PlainPublisher", True, 16 * MIB, marks=SLOW),
        pytest.param("SnailPublisher", False, 30_000, marks=SLOW),
        pytest.param("NumberedPublisher", False, 200_000, marks=SLOW),
        pytest.param("EspressoProxy", False, 2 * MIB, marks=SLOW),
        pytest.param("LastValueCache", True, 2 * MIB, marks=SLOW),
    ],
)
@on_event_loop
async def test_a_stalled_subscriber_has_a_bounded_queue_and_costs_a_fast_one_nothing(
    name, is_async, size_bytes, tmp_path, caplog
):
    body = bytes(size_bytes)
    async with staged(is_async, tmp_path) as stage:
        made, endpoint, publish = await open_publisher(stage, name)
        fast, stalled = stage.socket(zmq.SUB), narrow(stage, zmq.SUB)
        await subscribe(publish, endpoint, fast, stalled)
        for _ in range(400 * MIB // size_bytes):
            await publish(body)
            while len((await fast.recv_multipart(copy=False))[-1]) != size_bytes:
                pass
        assert made.dropped()
        # The end marker also shows that the subscriber gets new messages once it has caught up.
        assert 190 * MIB < await count_queued_bytes(stalled, publish) < 320 * MIB
    assert "about 256 MiB were queued" in caplog.text


@pytest.mark.parametrize("burst_bytes", [10, 2000])
@on_event_loop
async def test_the_large_messages_of_a_stalled_subscriber_cost_a_fast_one_no_small_ones(burst_bytes, tmp_path):
    picture = bytes(8 * MIB)
    async with staged(False, tmp_path) as stage:
        made, endpoint, publish = await open_publisher(stage, "PlainPublisher")
        fast, stalled = stage.socket(zmq.SUB), narrow(stage, zmq.SUB)
        await subscribe(publish, endpoint, fast, stalled)
        while not made.dropped():
            await publish(picture)
            await fast.recv_multipart(copy=False)
        burst = [b"%d " % number + bytes(burst_bytes) for number in range(400)]
        for _ in range(3):
            for body in burst:
                await publish(body)
            assert [(await fast.recv_multipart())[-1] for _ in burst] == burst


@pytest.mark.parametrize("count", [10, 400])
@on_event_loop
async def test_large_messages_after_small_ones_are_bounded_and_never_silence_a_subscriber(count, tmp_path):
    body = bytes(4 * MIB)
    async with staged(False, tmp_path) as stage:
        made, endpoint, publish = await open_publisher(stage, "PlainPublisher")
        subscriber = narrow(stage, zmq.SUB)
        await subscribe(publish, endpoint, subscriber)
        # The second round finds a high-water mark that the large messages have limited.
        for _ in range(2):
            dropped = made.dropped()
            for number in range(count):
                await publish(b"%d" % number)
            for number in range(count):
                assert await subscriber.recv_multipart() == [TOPIC, b"%d" % number]
            assert made.dropped() == dropped
            for _ in range(100):
                await publish(body)
                await asyncio.sleep(FRAME_INTERVAL_S)
            assert made.dropped() > dropped
            # Up to half of the high-water mark may be taken by messages that ZeroMQ has sent, but still counts.
            assert 100 * MIB < await count_queued_bytes(subscriber, publish) < 320 * MIB
            await publish(b"start")
            await receive_until(subscriber, b"start")


@on_event_loop
async def test_a_subscriber_that_joins_later_has_the_whole_queue_of_small_messages(tmp_path):
    async with staged(False, tmp_path) as stage:
        made, endpoint, publish = await open_publisher(stage, "PlainPublisher")
        for _ in range(2):
            subscriber = narrow(stage, zmq.SUB)
            await subscribe(publish, endpoint, subscriber)
            for _ in range(400):
                await publish(bytes(50_000))
            assert await count_queued_bytes(subscriber, publish) == 400 * 50_000
            subscriber.close()
        assert not made.dropped()


@SLOW
def test_subscribers_that_leave_while_the_high_water_mark_rises_do_not_crash_zeromq():
    for _ in range(30):
        with PlainPublisher(ANYWHERE, options={zmq.LINGER: 0}) as publisher, raw_socket(zmq.SUB) as staying:
            with raw_socket(zmq.SUB) as leaving:
                for subscriber in (staying, leaving):
                    subscriber.subscribe(b"")
                    subscriber.connect(publisher.endpoint())
                publisher.wait(count=2, timeout_s=PATIENCE_S)
            for _ in range(400):
                publisher.publish(b"news")
            assert [staying.recv() for _ in range(400)] == [b"news"] * 400


@SLOW
@on_event_loop
async def test_a_high_water_mark_of_0_removes_the_limit(tmp_path):
    async with staged(False, tmp_path) as stage:
        made, endpoint, publish = await open_publisher(stage, "PlainPublisher", PATIENT | {zmq.SNDHWM: 0})
        stalled = narrow(stage, zmq.SUB)
        await subscribe(publish, endpoint, stalled)
        body = bytes(4 * MIB)
        for _ in range(100):
            await publish(body)
        assert (await count_queued_bytes(stalled, publish), made.dropped()) == (400 * MIB, 0)


@both_forms
@on_event_loop
async def test_a_server_queues_256_mib_of_replies_for_each_client(is_async, tmp_path, caplog):
    body = bytes(4 * MIB)
    async with staged(is_async, tmp_path) as stage:
        server = await stage.open("FreelanceServer", ANYWHERE, options=PATIENT)
        stage.serve(server, lambda frames: body)
        stalled, other = narrow(stage, zmq.DEALER), stage.socket(zmq.DEALER)
        stalled.connect(server.endpoint())
        for number in range(80):
            await stalled.send_multipart([b"%d" % number, b"export"])
        await until(server.dropped, "the stalled client's queue is full")
        other.connect(server.endpoint())
        await other.send_multipart([b"1", b"export"])
        assert (await other.recv_multipart())[-1] == body
        assert server.dropped() <= 80 - 64
    assert "a receiver was too slow" in caplog.text


@pytest.mark.parametrize(("size_mib", "admitted"), [(1, 256), (2, 100 + 64)])
@on_event_loop
async def test_running_requests_use_up_to_half_of_an_asyncio_servers_queue(size_mib, admitted, tmp_path):
    async with staged(True, tmp_path) as stage:
        server = await stage.open("FreelanceServer", ANYWHERE)
        stage.background(server.serve(lambda frames: asyncio.Event().wait()))
        client = stage.socket(zmq.DEALER)
        client.connect(server.endpoint())
        for number in range(admitted + 10):
            await client.send_multipart([b"%d" % number, bytes(size_mib * MIB)])
            await client.send(b"PING")
            await client.recv()
        assert server.dropped() == 10


@SLOW
@on_event_loop
async def test_a_black_box_queues_256_mib_for_a_worker(tmp_path):
    body = bytes(4 * MIB)
    async with staged(True, tmp_path) as stage:
        source = stage.socket(zmq.XPUB)
        source.bind(ANYWHERE)
        reader = await stage.open("BlackBoxReader", endpoint_of(source), [ANYWHERE])
        worker = narrow(stage, zmq.PULL)
        worker.connect(reader.endpoint("worker 0"))
        await source.recv()
        while not await worker.poll(20):
            await source.send(b"probe")
        dropped = reader.dropped()["worker 0"]
        while reader.dropped()["worker 0"] == dropped:
            await source.send(body, copy=False)
            await asyncio.sleep(10 * FRAME_INTERVAL_S)
        assert 250 * MIB < await count_queued_bytes(worker, source.send) < 300 * MIB


@on_event_loop
async def test_an_asyncio_snail_gives_up_at_the_same_size_as_a_blocking_one():
    with SnailPublisher(ANYWHERE, options={zmq.LINGER: 0}) as publisher:
        async with AsyncSnailSubscriber(publisher.endpoint(), waiting=1000, max_delay_s=10 * PATIENCE_S) as snail:
            first = asyncio.create_task(snail.next())
            while not first.done():
                publisher.publish(TOPIC, b"probe")
                await asyncio.wait([first], timeout=0.02)

            async def read_every_other_message():
                for _ in range(100):
                    publisher.publish(TOPIC, bytes(4 * MIB))
                    publisher.publish(TOPIC, bytes(4 * MIB))
                    await asyncio.sleep(5 * FRAME_INTERVAL_S)
                    await snail.next()

            with pytest.raises(TooSlow, match="more than 32 MiB were queued"):
                await read_every_other_message()
