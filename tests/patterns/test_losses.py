"""Every limit and every ``close`` that drops messages counts them, and logs a warning that says what to do.

Each row of ``LOSSES`` causes one kind of loss, and returns its count. On inproc sockets, a message arrives at once.
An object handles messages only during ``Scene.run_until``.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import zmq

import zmesh.patterns
from tests.patterns.peers import on_event_loop, raw_socket
from tests.patterns.table import ANYWHERE, CALM, PATIENCE_S, echo
from tests.support.real_meshes import until
from zmesh.patterns import ConfigurationError, Limits
from zmesh.patterns.binary_star import BinaryStarMachine
from zmesh.patterns.machine.connections.backlog import Backlog, BacklogOverflow, drain_thread, held_bytes
from zmesh.patterns.machine.connections.read_ahead import ReadAhead
from zmesh.patterns.machine.overload import OverloadOptions
from zmesh.patterns.proxy import RequestProxyMachine

both_forms = pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "asyncio"])

MIB = 2**20
FRONT = "inproc://front"
BACK = "inproc://back"
OTHER = "inproc://other"
REQUEST = [b"", b"request"]
MAJORDOMO_REQUEST = [b"", b"MDPC01", b"echo", b"request"]
NEWS = [b"topic", b"news"]
SHORT_QUEUE = {zmq.SNDHWM: 1}
# The count depends on ZeroMQ, which does not tell how many messages a subscriber misses, for example.
UNKNOWN = None


class Scene:
    """One pattern object, ``subject``, among plain sockets."""

    def __init__(self, is_async, stack):
        self.is_async = is_async
        self.subject = None
        # With 0, a blocking service only polls. Otherwise, it takes the path of ``run()``.
        self.run_for_s = 0
        self._is_closed = False
        self._stack = stack
        self._context = stack.enter_context(zmq.Context())

    async def open(self, name, *arguments, **settings):
        cls = getattr(zmesh.patterns, f"Async{name}" if self.is_async else name)
        self.subject = cls(*arguments, context=self._context, **settings)
        if self.is_async:
            await self.subject.__aenter__()
        self._stack.push_async_callback(self.close)

    async def close(self):
        if self._is_closed:
            return
        self._is_closed = True
        if self.is_async:
            await self.subject.__aexit__()
        else:
            self.subject.close()

    def socket(self, kind, endpoint, *, binds=False, capacity=0):
        socket = self._stack.enter_context(raw_socket(kind, context=self._context))
        socket.sndhwm = 0
        socket.rcvhwm = capacity
        if kind == zmq.SUB:
            socket.subscribe(b"")
        (socket.bind if binds else socket.connect)(endpoint)
        return socket

    def dropped(self):
        counts = self.subject.dropped()
        return sum(counts.values()) if isinstance(counts, dict) else counts

    async def run_until(self, condition, handle=echo):
        def run_and_check():
            if not self.is_async and hasattr(self.subject, "serve"):
                self.subject.serve(handle, for_s=0)
            elif not self.is_async and hasattr(self.subject, "run"):
                self.subject.run(self.run_for_s)
            return condition()

        await until(run_and_check, "the object has handled its messages")

    def serve_in_background(self, handle):
        serving = asyncio.create_task(self.subject.serve(handle))
        self._stack.push_async_callback(asyncio.gather, serving, return_exceptions=True)
        self._stack.callback(serving.cancel)
        return serving


@asynccontextmanager
async def scene_of(is_async):
    async with AsyncExitStack() as stack, asyncio.timeout(2 * PATIENCE_S):
        yield Scene(is_async, stack)


def send(socket, *messages):
    for message in messages:
        socket.send_multipart(message, copy=False)


FORWARDERS = {
    "PublicationProxy": (FRONT, BACK),
    "RequestProxy": (FRONT, BACK),
    "EspressoProxy": (FRONT, BACK, OTHER),
    "LastValueCache": (FRONT, BACK),
    "BlackBoxReader": (FRONT, [BACK]),
}


async def open_forwarder(scene, name, capacity=0, **settings):
    """Open a proxy or cache, and return a sender and a receiver that are connected through it."""
    await scene.open(name, *FORWARDERS[name], **settings)
    kind = {"RequestProxy": zmq.DEALER, "BlackBoxReader": zmq.PULL}.get(name, zmq.SUB)
    receiver = scene.socket(kind, BACK, capacity=capacity)
    if name == "RequestProxy":
        sender = scene.socket(zmq.DEALER, FRONT)
    else:
        sender = scene.socket(zmq.XPUB, FRONT, binds=name != "PublicationProxy")
        await scene.run_until(lambda: sender.poll(0))
    send(sender, NEWS)
    await scene.run_until(lambda: NEWS[-1] in received(receiver))
    return sender, receiver


def received(socket):
    """Return the last frame of each waiting message."""
    frames = []
    while socket.poll(0):
        frames.append(socket.recv_multipart()[-1])
    return frames


# -- the table ---------------------------------------------------------------------------------------------------------

SERVERS = {
    "FreelanceServer": ((FRONT,), REQUEST),
    "ParanoidPirateQueue": ((FRONT, BACK), REQUEST),
    "MajordomoBroker": ((FRONT,), MAJORDOMO_REQUEST),
    "RequestProxy": ((FRONT, BACK), REQUEST),
}


async def open_server(scene, name, count, **settings):
    """Open a server or a broker without workers, and send it ``count`` requests."""
    arguments, request = SERVERS[name]
    await scene.open(name, *arguments, **settings)
    client = scene.socket(zmq.DEALER, FRONT, capacity=1)
    send(client, *[request] * count)
    return client


async def too_many_requests(scene, name):
    await open_server(scene, name, 5, **({"waiting": 2} if name == "RequestProxy" else {"limits": Limits(waiting=2)}))
    await scene.run_until(lambda: scene.dropped() == 3)
    # The other two are dropped by closing.
    return 5


async def expired_requests(scene, name):
    settings = {"waiting_s": 0.001} if name == "RequestProxy" else {"limits": Limits(waiting_s=0.001)}
    if name != "RequestProxy":
        settings["pulse"] = zmesh.patterns.Pulse(0.01, PATIENCE_S)
    await open_server(scene, name, 3, **settings)
    await scene.run_until(lambda: scene.dropped() == 3)
    return 3


async def oversized_request(scene, name):
    client = await open_server(scene, name, 0, max_frame_bytes=1000)
    send(client, [b"", bytes(1001)], [b"", bytes(1001)])
    await scene.run_until(lambda: scene.dropped() == 2)
    return 2


async def client_that_reads_no_replies(scene, name):
    await open_server(scene, name, 5, options=SHORT_QUEUE)
    if scene.is_async:
        scene.serve_in_background(echo)
    await scene.run_until(lambda: scene.dropped() == 3)
    return 3


async def closing_with_unread_requests(scene, name):
    client = await open_server(scene, name, 3)
    if name == "FreelanceServer":
        send(client, [b"PING"])
    if name == "MajordomoBroker":
        send(client, [b"", b"MDPC01", b"mmi.service", b"echo"])
    return 3


async def closing_with_a_busy_worker(scene, name):
    await open_server(scene, name, 1)
    worker = scene.socket(zmq.DEALER, BACK)
    send(worker, [b"\x01"])
    await scene.run_until(lambda: REQUEST[-1] in received(worker))
    return 1


async def closing_with_unread_messages(scene, name):
    sender, _ = await open_forwarder(scene, name)
    send(sender, NEWS, NEWS, NEWS)
    # A Black Box counts only for its workers.
    return 0 if name == "BlackBoxReader" else 3


async def slow_subscriber_of_a_proxy(scene, name):
    sender, _ = await open_forwarder(scene, name, capacity=1, options=SHORT_QUEUE)
    fast = scene.socket(zmq.SUB, BACK)
    await scene.run_until(lambda: send(sender, NEWS) or scene.dropped())
    # The other subscribers still get every message.
    send(sender, [b"topic", b"last"])
    await scene.run_until(lambda: b"last" in received(fast))
    return UNKNOWN


async def slow_subscriber(scene, name):
    await scene.open(name, BACK, waiting=1)
    slow = scene.socket(zmq.SUB, BACK, capacity=1)
    fast = scene.socket(zmq.SUB, BACK)
    await scene.run_until(lambda: scene.subject.publish(*NEWS) or (slow.poll(0) and fast.poll(0)))
    for number in range(5):
        scene.subject.publish(b"topic", b"%d" % number)
    assert received(fast)[-5:] == [b"0", b"1", b"2", b"3", b"4"]
    return UNKNOWN


async def too_many_topics(scene, name):
    sender, _ = await open_forwarder(scene, name, max_topics=1)
    send(sender, [b"second", b"news"], [b"third", b"news"])
    await scene.run_until(lambda: scene.dropped() == 2)
    return 2


async def absent_worker(scene, name):
    await scene.open(name, FRONT, [BACK])
    publisher = scene.socket(zmq.XPUB, FRONT, binds=True)
    await scene.run_until(lambda: publisher.poll(0))
    send(publisher, NEWS, NEWS)
    await scene.run_until(lambda: scene.dropped() == 2)
    return 2


async def undecodable_messages(scene, name):
    publisher = scene.socket(zmq.XPUB, FRONT, binds=True)
    await scene.open(name, FRONT, codec="json")
    publisher.recv()
    send(publisher, [b"{"], [b"{"], [b"1"])
    message = scene.subject.receive()
    assert (await message if scene.is_async else message) == [1]
    return 2


async def closing_with_unconfirmed_messages(scene, name):
    await scene.open(name, FRONT, "rover", options={zmq.LINGER: 0})
    for _ in range(2):
        sending = scene.subject.send(b"status")
        if scene.is_async:
            await sending
    return 2


async def closing_with_buffered_parts(scene, name):
    broker = scene.socket(zmq.ROUTER, FRONT, binds=True, capacity=1)
    await scene.open(name, FRONT, "service", version=2, pulse=CALM, options={zmq.LINGER: 1})
    send(broker, [broker.recv_multipart()[0], b"MDPW02", b"\x02", b"client", b"", b"request"])
    handled = []

    def stream(frames):
        for _ in range(1500):
            scene.subject.send_part(b"part")
        handled.append(frames)
        return b"end"

    if scene.is_async:
        scene.serve_in_background(stream)
    await scene.run_until(lambda: handled, stream)
    return UNKNOWN


QUEUES = ["ParanoidPirateQueue", "MajordomoBroker", "RequestProxy"]
LOSSES = [
    (too_many_requests, QUEUES, "waiting="),
    (expired_requests, QUEUES, "waiting_s="),
    (oversized_request, SERVERS, "max_frame_bytes="),
    (client_that_reads_no_replies, ["FreelanceServer"], "zmq.SNDHWM"),
    (slow_subscriber_of_a_proxy, ["PublicationProxy", "EspressoProxy"], "zmq.SNDHWM"),
    (slow_subscriber, ["PlainPublisher", "SnailPublisher"], "waiting="),
    (too_many_topics, ["LastValueCache"], "max_topics="),
    (absent_worker, ["BlackBoxReader"], "waiting="),
    (undecodable_messages, ["PlainSubscriber"], "not valid JSON"),
    (closing_with_unread_requests, SERVERS, "dropped 3 message(s) that it had not answered"),
    (closing_with_a_busy_worker, ["ParanoidPirateQueue"], "stop its senders first"),
    (closing_with_unread_messages, FORWARDERS, "dropped 3 message(s) that it had not answered or forwarded"),
    (closing_with_buffered_parts, ["MajordomoWorker"], "zmq.LINGER"),
    (closing_with_unconfirmed_messages, ["HubPeer"], "zmq.LINGER"),
]


@both_forms
@pytest.mark.parametrize(
    ("cause", "name", "advice"),
    [
        pytest.param(cause, name, advice, id=f"{cause.__name__}-{name}")
        for cause, names, advice in LOSSES
        for name in names
    ],
)
@on_event_loop
async def test_every_loss_is_counted_and_logged(is_async, cause, name, advice, caplog):
    async with scene_of(is_async) as scene:
        count = await cause(scene, name)
        await scene.close()
    assert scene.dropped() > 0 if count is UNKNOWN else scene.dropped() == count
    assert advice in caplog.text


@both_forms
@pytest.mark.parametrize("name", FORWARDERS)
@on_event_loop
async def test_an_idle_proxy_closes_without_a_warning(is_async, name, caplog):
    async with scene_of(is_async) as scene:
        await open_forwarder(scene, name)
        await scene.close()
    assert (scene.dropped(), caplog.messages) == (0, [])


@on_event_loop
async def test_a_blocking_publisher_warns_between_calls_and_counts_each_time_that_a_queue_fills(caplog):
    async with scene_of(False) as scene:
        await scene.open("PlainPublisher", BACK, waiting=1)
        subscriber = scene.socket(zmq.SUB, BACK, capacity=1)
        for count in (1, 2):
            await until(lambda count=count: scene.subject.publish(*NEWS) or scene.dropped() == count, "it is full")
            await until(lambda: "raise waiting=" in caplog.text, "the background thread has logged the loss")
            received(subscriber)


@both_forms
@on_event_loop
async def test_a_log_handler_can_publish_the_warnings_of_its_closing_publisher(is_async, caplog):
    async with scene_of(is_async) as scene:
        await slow_subscriber(scene, "PlainPublisher")
        with caplog.filtering(lambda record: scene.subject.publish(b"log", record.getMessage().encode()) or True):
            await scene.close()
    assert "raise waiting=" in caplog.text


def test_closing_drops_requests_only_on_the_active_binary_star_server():
    server = BinaryStarMachine(is_primary=True, started_at_ms=1)
    server.start(0.0)
    unread = [("clients", [b"client", *REQUEST]), ("peer", [b"status"])]
    assert server.count_unfinished(unread) == 0
    for now in range(1, 10):
        server.handle_timeout(now)
    # The peer has been silent, so this request makes the server active.
    server.receive(9.0, *unread[0])
    assert server.count_unfinished(unread) == 2


@pytest.mark.parametrize("closes_at_once", [False, True])
@on_event_loop
async def test_cancelling_a_server_reports_the_requests_of_its_handlers_once(closes_at_once, caplog):
    started = []

    async def hang(frames):
        started.append(frames)
        await asyncio.Event().wait()

    async with scene_of(True) as scene:
        await open_server(scene, "FreelanceServer", 2)
        serving = scene.serve_in_background(hang)
        await scene.run_until(lambda: len(started) == 2)
        serving.cancel()
        if closes_at_once:
            await scene.close()
        else:
            # Nothing but the driver's timer logs this warning.
            await scene.run_until(lambda: "dropped 2 request(s), because serve() ended" in caplog.text)
    assert (scene.dropped(), len(caplog.messages)) == (2, 1)


@both_forms
@pytest.mark.parametrize("endpoint", [ANYWHERE, "ipc://*"], ids=["tcp", "ipc"])
@pytest.mark.parametrize("name", ["FreelanceServer", "ParanoidPirateWorker"])
@on_event_loop
async def test_closing_reports_a_reply_that_was_not_sent_in_time(is_async, name, endpoint, caplog):
    if endpoint.startswith("ipc") and not zmq.has("ipc"):
        pytest.skip("this system has no ipc transport")
    handled = []
    options = {zmq.LINGER: 50, zmq.SNDBUF: 65536}
    async with scene_of(is_async) as scene:
        if name == "FreelanceServer":
            await scene.open(name, endpoint, options=options)
            peer = scene.socket(zmq.DEALER, scene.subject.endpoint(), capacity=1)
            envelope = []
        else:
            peer = scene.socket(zmq.ROUTER, endpoint, binds=True, capacity=1)
            await scene.open(name, peer.last_endpoint.decode(), options=options, pulse=CALM)
            envelope = [peer.recv_multipart()[0], b"client"]

        def export(frames):
            handled.append(frames)
            return bytes(8 * MIB)

        if is_async:
            scene.serve_in_background(export)
        for number in range(1, 6):
            send(peer, [*envelope, *REQUEST])
            await scene.run_until(lambda number=number: len(handled) == number, export)
        await scene.close()
        await until(lambda: caplog.messages, "the linger period has ended")
    assert f"{name} was closed, and 1 peer(s) may miss its last messages" in caplog.text
    assert scene.dropped() == 1


# -- options without effect --------------------------------------------------------------------------------------------


@both_forms
@pytest.mark.parametrize(
    ("name", "option", "value", "warns"),
    [
        ("PlainPublisher", zmq.XPUB_NODROP, 1, True),
        ("PlainPublisher", zmq.XPUB_NODROP, 0, False),
        ("NumberedPublisher", zmq.XPUB_NODROP, 1, True),
        ("LazyPirateClient", zmq.RCVTIMEO, 1000, True),
        ("LazyPirateClient", zmq.RCVTIMEO, -1, False),
        ("FreelanceServer", zmq.SNDTIMEO, 0, True),
        ("FreelanceServer", zmq.CONFLATE, 1, True),
        ("PlainSubscriber", zmq.CONFLATE, 1, False),
    ],
)
@on_event_loop
async def test_an_option_that_cannot_work_causes_a_warning(is_async, name, option, value, warns, caplog):
    async with scene_of(is_async) as scene:
        if name in ("LazyPirateClient", "PlainSubscriber"):
            scene.socket(zmq.ROUTER if name == "LazyPirateClient" else zmq.PUB, FRONT, binds=True)
        await scene.open(name, FRONT, options={option: value})
    assert [f"zmq.{option.name} does not work on" in line for line in caplog.messages] == ([True] if warns else [])


@on_event_loop
async def test_a_publisher_with_xpub_nodrop_counts_each_message_that_it_drops():
    async with scene_of(False) as scene:
        await scene.open("PlainPublisher", BACK, waiting=1, options={zmq.XPUB_NODROP: 1})
        subscriber = scene.socket(zmq.SUB, BACK, capacity=1)
        scene.subject.wait()
        for _ in range(10):
            scene.subject.publish(*NEWS)
        assert (len(received(subscriber)), scene.dropped()) == (2, 8)


# -- proxies that fall behind ------------------------------------------------------------------------------------------


def numbered(count, size_bytes):
    payload = bytes(size_bytes)
    return [[b"topic", payload, b"%06d" % number] for number in range(count)]


async def forward(scene, sender, receiver, messages):
    """Send the messages at once, and return the numbers of those that arrive."""
    numbers = []
    is_cache = type(scene.subject).__name__.endswith("LastValueCache")

    def is_done():
        # A cache sends heartbeats too, and repeats its latest message 0.1 s after a plain socket has subscribed.
        for frame in received(receiver):
            is_number = len(frame) == 6 and frame.isdigit()
            if is_number and not (is_cache and numbers[-1:] == [int(frame)]):
                numbers.append(int(frame))
        return len(numbers) + scene.dropped() == len(messages)

    # Otherwise the background thread could read the first messages before all are sent.
    drain_thread.stop()
    send(sender, *messages)
    await scene.run_until(is_done)
    return numbers


@both_forms
@pytest.mark.parametrize("name", FORWARDERS)
@pytest.mark.parametrize(
    ("count", "is_limited"),
    [(36, True), pytest.param(300, True, marks=pytest.mark.slow), pytest.param(300, False, marks=pytest.mark.slow)],
)
@on_event_loop
async def test_by_default_a_proxy_drops_what_is_more_than_256_mib_behind(is_async, name, count, is_limited, caplog):
    option = {"EspressoProxy": "publisher_options", "LastValueCache": "source_options"}.get(name, "options")
    settings = {} if is_limited else {option: {zmq.RCVHWM: 0}}
    if name == "BlackBoxReader":
        settings["waiting"] = 0
    async with scene_of(is_async) as scene:
        ends = await open_forwarder(scene, name, **settings)
        numbers = await forward(scene, *ends, numbered(count, MIB))
        await scene.close()
    assert numbers == sorted(numbers)
    if is_limited and count > 256:
        assert 255 <= len(numbers) < 270
        assert "max_backlog_bytes=" in caplog.text
    else:
        assert (len(numbers), caplog.messages) == (count, [])


@both_forms
@pytest.mark.parametrize("name", FORWARDERS)
@pytest.mark.parametrize(("size_bytes", "count", "kept"), [(10, 2000, 300), (200_000, 30, 5)])
@on_event_loop
async def test_max_backlog_bytes_keeps_only_the_newest_messages(is_async, name, size_bytes, count, kept, caplog):
    messages = numbered(count, size_bytes)
    limit_bytes = kept * held_bytes([b"12345", *messages[0]] if name == "RequestProxy" else messages[0])
    async with scene_of(is_async) as scene:
        ends = await open_forwarder(scene, name, max_backlog_bytes=limit_bytes)
        numbers = await forward(scene, *ends, messages)
        await scene.close()
    forwarded_at_once = len(numbers) - kept
    assert numbers == [*range(forwarded_at_once), *range(count - kept, count)]
    assert forwarded_at_once < count / 3
    (warning,) = caplog.messages
    assert f"dropped {count - len(numbers)} message(s)" in warning
    assert "max_backlog_bytes=" in warning


@both_forms
@on_event_loop
async def test_large_messages_behind_small_ones_do_not_escape_max_backlog_bytes(is_async):
    messages = [*numbered(3, 0), *numbered(14, MIB)[3:]]
    async with scene_of(is_async) as scene:
        ends = await open_forwarder(scene, "PublicationProxy", max_backlog_bytes=4 * MIB + 4000)
        assert await forward(scene, *ends, messages) == [0, 1, 2, 3, 10, 11, 12, 13]


@both_forms
@on_event_loop
async def test_a_flood_is_discarded_unread_and_in_whole_messages(is_async):
    # A read gives up after it has dropped 8 MiB. The small messages have more frames than are discarded at once.
    messages = [*numbered(40, MIB), *numbered(70_000, 0)[40:]]
    async with scene_of(is_async) as scene:
        ends = await open_forwarder(scene, "PublicationProxy", max_backlog_bytes=4 * MIB + 4000)
        numbers = await forward(scene, *ends, messages)
    assert numbers[-4:] == list(range(numbers[-1] - 3, numbers[-1] + 1))
    assert numbers[-1] < 40


@both_forms
@on_event_loop
async def test_a_proxy_continues_with_its_backlog_although_its_socket_is_empty(is_async):
    async with scene_of(is_async) as scene:
        client, server = await open_forwarder(scene, "RequestProxy")
        drain_thread.stop()
        send(client, *numbered(3000, 300))
        # Each reply makes the proxy look at the clients' socket.
        send(server, *[[b"absent client", b"reply"]] * 2)
        if not is_async:
            scene.subject.run(0)
            running = asyncio.create_task(asyncio.to_thread(scene.subject.run))
        try:
            await until(lambda: scene.subject.statistics().requests == 3001, "all requests are forwarded")
        finally:
            if not is_async:
                scene.subject.stop()
                await running


def test_each_step_forwards_a_message_even_after_a_drop():
    with zmq.Context() as context, context.socket(zmq.SUB) as socket:
        read_ahead = ReadAhead(socket, socket.recv_multipart, Backlog(MIB), list, is_throttled=False)
        assert [read_ahead.count_per_step(first) for first in ([bytes(MIB)], (), NEWS)] == [1, 2, 33]


def test_by_default_small_messages_are_read_ahead_only_after_two_seconds_or_at_the_limit():
    waiting = [[bytes(MIB)]] * 5

    def receive(flags):
        if not waiting:
            raise zmq.Again
        return waiting.pop()

    with zmq.Context() as context, context.socket(zmq.SUB) as socket:
        backlog = Backlog(4 * held_bytes(waiting[0]))
        read_ahead = ReadAhead(socket, receive, backlog, list, is_throttled=True)
        read_ahead.count_per_step(NEWS)
        # This time is in the future, so a busy machine does not use up the two seconds.
        read_ahead.behind_since = time.monotonic() + PATIENCE_S
        read_ahead.read()
        assert not backlog
        read_ahead.behind_since = time.monotonic() - 2
        read_ahead.read()
        assert (backlog.size_bytes // MIB, waiting, read_ahead.is_throttled) == (4, [], False)
        with pytest.raises(BacklogOverflow):
            backlog.pop()
        while backlog:
            backlog.pop()
        read_ahead.read()
        assert read_ahead.is_throttled


class Flood:
    """Stands for a socket and its connection, on which four messages arrive while one is read."""

    received_bytes = 0

    def meters(self):
        return [self]

    def read(self):
        return self

    def receive(self, flags):
        self.received_bytes += 4 * 10_000
        return [bytes(10_000)]


def test_what_arrives_during_a_long_read_counts_against_the_limit():
    flood = Flood()
    with zmq.Context() as context, context.socket(zmq.SUB) as socket:
        read_ahead = ReadAhead(socket, flood.receive, Backlog(64 * MIB), flood.meters, is_throttled=False)
        read_ahead.read()
    assert 64 * MIB < flood.received_bytes < 80 * MIB


@pytest.mark.parametrize("leaves_by", ["forwarding", "expiry"])
@pytest.mark.parametrize(("settings", "kept"), [({}, 255), ({"limit_bytes": 3 * MIB + 4000}, 3)])
def test_the_requests_that_wait_for_a_server_count_as_backlog(settings, kept, leaves_by, caplog):
    proxy = RequestProxyMachine(**settings)
    for now in (0.0, 100.0):
        for message in numbered(300, MIB):
            for effect in proxy.receive(now, "clients", message):
                proxy.unsent(now, effect.socket, effect.frames)
        assert proxy.statistics().waiting == kept
        while proxy.handle_timeout(now + 60 if leaves_by == "expiry" else now):
            pass
    assert proxy.statistics().dropped == proxy.losses.total == (600 if leaves_by == "expiry" else 600 - 2 * kept)
    proxy.losses.flush()
    assert "max_backlog_bytes=" in caplog.text


def test_with_fair_queuing_the_largest_client_makes_room_in_the_backlog():
    proxy = RequestProxyMachine(overload=OverloadOptions(fair_queuing=True), limit_bytes=10 * MIB + 4000)
    for client, size_bytes in [(b"batch", MIB)] * 12 + [(b"single", 2 * MIB)]:
        for effect in proxy.receive(0.0, "clients", [client, bytes(size_bytes)]):
            proxy.unsent(0.0, effect.socket, effect.frames)
    forwarded = [effect.frames[0] for _ in range(12) for effect in proxy.handle_timeout(0.0)]
    assert forwarded == [b"batch", b"single", *[b"batch"] * 7]
    assert proxy.statistics().dropped == proxy.losses.total == 4


@pytest.mark.parametrize("name", FORWARDERS)
@pytest.mark.parametrize("value", [0, 1.5, "32 MiB"])
def test_max_backlog_bytes_must_be_a_positive_integer(name, value):
    with pytest.raises(ConfigurationError, match="max_backlog_bytes="):
        getattr(zmesh.patterns, name)(*FORWARDERS[name], max_backlog_bytes=value)
