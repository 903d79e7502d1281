"""Closing lasts while data moves, and is quick if nothing moves or the program is ending abnormally."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
import threading
import time
from contextlib import contextmanager, suppress

import pytest
import zmq

from tests.patterns.peers import free_endpoint, on_event_loop, raw_socket
from tests.patterns.table import ANYWHERE, CALM, PATIENCE_S, staged
from zmesh.base.system import reports_unanswered_probes
from zmesh.patterns import Hub, PlainPublisher
from zmesh.patterns.machine.connections.closing import ClosingPeriod

pytestmark = pytest.mark.skipif(not reports_unanswered_probes(), reason="the tests need the TCP counters of Linux")
both_forms = pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "asyncio"])

LINK_BYTES_PER_S = 1_000_000
# The link needs twice the linger period for this, and the kernel's buffers hold only a small part.
TOTAL_BYTES = 2_400_000
SMALL_BUFFER = {zmq.SNDBUF: 65536}
# The link would need a minute for this many messages of ``PICTURE``.
ENDLESS = 600
PICTURE = bytes(100_000)
QUICK_S = 10.0


@contextmanager
def slow_link(endpoint):
    """Yield an address from which one connection leads to ``endpoint``, at ``LINK_BYTES_PER_S`` in each direction."""
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as near:
        for end in (listener, near):
            end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        listener.settimeout(PATIENCE_S)

        def carry(source, target):
            with suppress(OSError):
                while data := source.recv(20_000):
                    target.sendall(data)
                    time.sleep(len(data) / LINK_BYTES_PER_S)

        def connect():
            far, _ = listener.accept()
            with far:
                near.connect(("127.0.0.1", int(endpoint.rpartition(":")[2])))
                back = threading.Thread(target=carry, args=(near, far))
                back.start()
                carry(far, near)
                back.join()

        thread = threading.Thread(target=connect)
        thread.start()
        try:
            yield f"tcp://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            with suppress(OSError):
                near.shutdown(socket.SHUT_RDWR)
            thread.join()


@contextmanager
def slow_subscriber(endpoint):
    with slow_link(endpoint) as far, raw_socket(zmq.SUB) as subscriber:
        subscriber.subscribe(b"")
        subscriber.connect(far)
        yield subscriber


def receive(subscriber, count):
    for _ in range(count):
        assert subscriber.poll(QUICK_S * 1000)
        subscriber.recv()


@pytest.mark.parametrize(
    ("is_async", "size_bytes", "has_context"),
    [
        (False, 50_000, False),
        pytest.param(True, 3_000, True, marks=pytest.mark.slow),
        pytest.param(True, TOTAL_BYTES, False, marks=pytest.mark.slow),
    ],
)
@on_event_loop
async def test_a_publisher_delivers_its_last_messages_over_a_slow_link(
    is_async, size_bytes, has_context, tmp_path, caplog
):
    count = TOTAL_BYTES // size_bytes
    async with staged(is_async, tmp_path) as stage:
        context = stage.stack.enter_context(zmq.Context()) if has_context else None
        publisher = await stage.open("PlainPublisher", ANYWHERE, options=SMALL_BUFFER, context=context)
        subscriber = stage.stack.enter_context(slow_subscriber(publisher.endpoint()))
        await stage.call(publisher.wait, None, 1, PATIENCE_S)
        for _ in range(count):
            publisher.publish(bytes(size_bytes))
        await stage.call(publisher.__aexit__ if is_async else publisher.close)
        receive(subscriber, count)
    assert not caplog.messages


@pytest.mark.slow
@both_forms
@on_event_loop
async def test_a_hub_peer_delivers_its_last_messages_over_a_slow_link(is_async, tmp_path, caplog):
    count = TOTAL_BYTES // len(PICTURE)
    with Hub(ANYWHERE, pulse=CALM) as hub, slow_link(hub.endpoint()) as far:
        async with staged(is_async, tmp_path) as stage:
            peer = await stage.open("HubPeer", far, "camera", options=SMALL_BUFFER)
            await asyncio.to_thread(hub.wait, "camera", timeout_s=PATIENCE_S)
            for _ in range(count):
                await stage.call(peer.send, PICTURE)
        events = [hub.receive(PATIENCE_S) for _ in range(1 + count)]
        assert events[-1].body == [PICTURE]
        assert not caplog.messages


PROGRAM = """
import sys, zmq
from zmesh.patterns import PlainPublisher

publisher = PlainPublisher(sys.argv[1], options={{zmq.SNDBUF: 65536}})
print(flush=True)
publisher.wait(timeout_s=60)
for _ in range({count}):
    publisher.publish(bytes(100_000))
print(flush=True)
{ending}
"""


@pytest.mark.slow
@pytest.mark.parametrize(("ending", "delivers"), [("", True), ("sys.exit()", True), ("raise KeyError", False)])
def test_a_program_that_ends_normally_delivers_without_closing(ending, delivers):
    endpoint = free_endpoint()
    count = TOTAL_BYTES // len(PICTURE) if delivers else ENDLESS
    command = [sys.executable, "-c", PROGRAM.format(count=count, ending=ending), endpoint]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as program:
        program.stdout.readline()
        with slow_subscriber(endpoint) as subscriber:
            program.stdout.readline()
            receive(subscriber, count if delivers else 1)
            assert program.wait(QUICK_S) == (0 if delivers else 1)


PEER_PROGRAM = """
import sys, zmq
from zmesh.patterns import HubPeer

peer = HubPeer(sys.argv[1], "camera", options={zmq.SNDBUF: 65536})
for number in range(24):
    peer.send(bytes([number]) * 100_000)
"""


@pytest.mark.slow
def test_a_hub_peer_that_is_left_open_delivers_at_exit():
    with Hub(ANYWHERE, pulse=CALM) as hub, slow_link(hub.endpoint()) as far:
        subprocess.run([sys.executable, "-c", PEER_PROGRAM, far], check=True, timeout=PATIENCE_S)
        _joined, *messages = [hub.receive(QUICK_S) for _ in range(25)]
    assert [message.body for message in messages] == [[bytes([number]) * 100_000] for number in range(24)]


@pytest.mark.parametrize(
    ("error", "options"),
    [
        pytest.param(KeyboardInterrupt, {}, marks=pytest.mark.slow),
        pytest.param(KeyError, {}, marks=pytest.mark.slow),
        (None, {zmq.LINGER: 50}),
    ],
)
def test_an_exception_or_the_users_linger_period_keeps_closing_short(error, options, caplog):
    publisher = PlainPublisher(ANYWHERE, options=options)
    with slow_subscriber(publisher.endpoint()), suppress(KeyboardInterrupt, KeyError), publisher:
        publisher.wait(timeout_s=PATIENCE_S)
        for _ in range(ENDLESS):
            publisher.publish(PICTURE)
        began_at = time.monotonic()
        if error is not None:
            raise error
    assert time.monotonic() < began_at + QUICK_S
    assert "1 subscriber(s) may miss its last messages" in caplog.text


@pytest.mark.slow
@on_event_loop
async def test_cancelling_ends_the_wait_of_an_asyncio_object(tmp_path, caplog):
    async with staged(True, tmp_path) as stage:
        publisher = await stage.open("PlainPublisher", ANYWHERE)
        stage.stack.enter_context(slow_subscriber(publisher.endpoint()))
        await publisher.wait(timeout_s=PATIENCE_S)
        for _ in range(ENDLESS):
            publisher.publish(PICTURE)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(publisher.__aexit__(), 0.2)
        await asyncio.wait_for(asyncio.get_running_loop().shutdown_default_executor(), QUICK_S)
    assert "1 subscriber(s) may miss its last messages" in caplog.text


class EverSending:
    """Stands for a socket whose peer takes a MiB whenever it is measured."""

    position = 0

    def send_positions(self):
        self.position += 2**20
        return {self: self.position}


def test_progress_extends_closing_to_at_most_30_seconds(monkeypatch):
    now = 0.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    period = ClosingPeriod()
    sockets = [EverSending()]
    while now < period.deadline(sockets):
        now += 0.5
    # The socket then lingers for one more second.
    assert now == 29
