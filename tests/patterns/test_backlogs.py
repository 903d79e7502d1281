"""What arrives between two calls of a blocking object is bounded, and no loss goes unnoticed."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections import deque
from contextlib import nullcontext

import pytest
import zmq

from tests.patterns.peers import ROOT, free_endpoint, raw_socket
from tests.patterns.test_progress import following_clone_client, listening_subscriber
from zmesh import MessageTooLarge, UsageError
from zmesh.patterns import FreelanceServer, LazyPirateClient, SnailSubscriber, TooSlow
from zmesh.patterns.clone.client_machine import CloneClientState
from zmesh.patterns.clone.messages import snapshot_socket, update_socket
from zmesh.patterns.machine.blocking import BlockingDriver
from zmesh.patterns.machine.connections.backlog import FRAME_OVERHEAD_BYTES, Backlog, BacklogOverflow
from zmesh.patterns.machine.connections.pattern_socket import PatternSocket
from zmesh.patterns.machine.protocol import BACKLOG_BYTES, PatternMachine, ReopenSocket
from zmesh.patterns.machine.sockets import SocketConfig
from zmesh.patterns.majordomo import MajordomoClientMachine
from zmesh.patterns.suicidal_snail import SnailPublisherMachine, SnailSubscriberMachine

MIB = 1024 * 1024


def filled(limit_bytes: int, *arriving: list[bytes] | Exception) -> Backlog:
    waiting = deque([*arriving, zmq.Again()])

    def receive(flags: int) -> list[bytes]:
        if isinstance(waiting[0], Exception):
            raise waiting.popleft()
        return waiting.popleft()

    backlog = Backlog(limit_bytes)
    assert backlog.fill(receive)
    return backlog


def test_a_full_backlog_drops_its_oldest_messages_and_says_so_once() -> None:
    backlog = filled(2 * (1 + FRAME_OVERHEAD_BYTES), [b"1"], [b"2"], [b"3"], [b"4"])
    with pytest.raises(BacklogOverflow) as overflow:
        backlog.pop()
    assert overflow.value.messages == 2
    assert [backlog.pop(), backlog.pop()] == [[b"3"], [b"4"]]
    assert not backlog


def test_a_message_beyond_the_limit_is_kept_if_it_is_the_only_one() -> None:
    assert filled(10, [bytes(100)]).pop() == [bytes(100)]


def test_a_message_with_too_long_a_frame_is_reported_in_its_place() -> None:
    backlog = filled(MIB, MessageTooLarge("too long"), [b"next"])
    with pytest.raises(MessageTooLarge, match="too long"):
        backlog.pop()
    assert backlog.pop() == [b"next"]


# After each burst the sender waits until ZeroMQ has released it, so the result does not depend on speed.
FLOOD = """
import re, sys, zmq
from zmesh.patterns import *

def peak_kib():
    with open("/proc/self/status") as status:
        return int(re.search(r"VmHWM:(.*)kB", status.read())[1])

kind, make, head = eval(sys.argv[1])
context = zmq.Context()
with context.socket(kind) as sender:
    sender.bind("inproc://flood")
    with make("inproc://flood", context=context) as receiver:
        if kind == zmq.XPUB:
            sender.recv()
        before = peak_kib()
        for _ in range(8):
            for _ in range(16):
                sender.send_multipart([*head, b"x" * 1_000_000])
            sender.send_multipart([*head, bytes(100_000)], copy=False, track=True).wait(30)
        print((peak_kib() - before) // 1024)
context.term()
"""
FLOODED = {
    "NumberedSubscriber": "zmq.XPUB, NumberedSubscriber, [b'topic', bytes(17)]",
    "SnailSubscriber": "zmq.XPUB, SnailSubscriber, [b'topic', bytes(16)]",
    "ParanoidPirateWorker": "zmq.DEALER, ParanoidPirateWorker, [b'client', b'']",
}


@pytest.mark.parametrize("name", FLOODED)
def test_an_object_that_is_not_called_holds_32_mib(name: str) -> None:
    command = [sys.executable, "-c", FLOOD, FLOODED[name]]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=120, cwd=ROOT)
    assert int(done.stdout) < 100  # of 128 MB. Up to 16 wait for the drain thread, and the allocator keeps some.


def flood(sender: zmq.Socket[bytes], head: list[bytes], megabytes: int) -> None:
    """Returns when the receiver's process has taken all of it from ZeroMQ. The transport must be inproc."""
    for number in range(megabytes):
        sender.send_multipart([*head, b"%d" % number, bytes(MIB)])
    sender.send_multipart([*head, b"last", bytes(100_000)], copy=False, track=True).wait(30)


def test_a_busy_server_drops_the_oldest_requests_and_logs_it(caplog: pytest.LogCaptureFixture) -> None:
    handled = []

    def handle(frames: list[bytes]) -> bytes:
        handled.append(frames[0])
        if frames[0] == b"last":
            server.stop()
        return b""

    with (
        zmq.Context() as context,
        FreelanceServer("inproc://server", context=context) as server,
        raw_socket(zmq.DEALER, connect="inproc://server", context=context) as client,
    ):
        flood(client, [b"request"], 40)
        server.serve(handle)
    assert handled == [*(b"%d" % number for number in range(9, 40)), b"last"]
    (line,) = caplog.messages
    assert line.startswith(
        "FreelanceServer dropped the oldest 9 message(s) on inproc://server, because more than 32 MiB"
    )


@pytest.mark.parametrize("newest", [False, True])
def test_a_snail_fails_after_an_overflow_unless_it_wants_only_the_newest(
    newest: bool, caplog: pytest.LogCaptureFixture
) -> None:
    with (
        zmq.Context() as context,
        raw_socket(zmq.XPUB, bind="inproc://feed", context=context) as publisher,
        SnailSubscriber("inproc://feed", newest=newest, max_delay_s=1000.0, context=context) as subscriber,
    ):
        publisher.recv()
        flood(publisher, [b"topic", bytes(16)], 40)
        if newest:
            assert subscriber.next(30)[1] == b"last"
            assert not caplog.messages
        else:
            with pytest.raises(TooSlow, match="more than 32 MiB"):
                subscriber.next(30)


@pytest.mark.parametrize(
    ("settings", "is_dropped"),
    [({}, True), ({"max_frame_bytes": 21 * MIB}, False), ({"options": {zmq.RCVHWM: 0}}, False)],
)
def test_the_limit_can_be_raised_or_removed(settings: dict[str, object], is_dropped: bool) -> None:
    receiver = PatternSocket("in", SocketConfig(zmq.PULL, bind="inproc://in", **settings), PatternMachine(), "a test")
    with zmq.Context() as context, raw_socket(zmq.PUSH, connect="inproc://in", context=context) as sender:
        receiver.open(context)
        try:
            for _ in range(40):
                sender.send(bytes(MIB))
            for _ in range(40):  # on a busy machine, one call may not take all
                receiver.socket.poll(0)
                receiver.drain()
            with pytest.raises(BacklogOverflow) if is_dropped else nullcontext():
                receiver.receive(0)
        finally:
            receiver.close(0)


def test_a_snail_holds_no_more_messages_once_the_oldest_is_late() -> None:
    publisher = SnailPublisherMachine(bytes(8))
    subscriber = SnailSubscriberMachine(max_delay_s=1.0)
    delivered = [
        len(subscriber.receive(now, "feed", publisher.publish(now, b"topic", [b""])[0].frames))
        for now in (10.0, 11.0, 11.1, 11.2)
    ]
    assert delivered == [1, 1, 0, 0]
    with pytest.raises(TooSlow, match=r"1\.1 s late"):
        subscriber.check_alive()


def test_a_snail_that_may_queue_more_messages_may_queue_more_bytes() -> None:
    assert SnailSubscriberMachine().backlog_bytes("feed") == BACKLOG_BYTES
    assert SnailSubscriberMachine(waiting=1_000_000).backlog_bytes("feed") > 9 * BACKLOG_BYTES


def test_a_numbered_subscriber_finds_the_message_of_a_quiet_topic_that_was_dropped() -> None:
    publisher, subscriber, exchange = listening_subscriber()
    publisher.publish(1.0, b"quiet", [b"dropped"])
    assert exchange(1.0, subscriber.overflowed(1.0, "publisher")) == []
    assert [item.value for item in exchange(1.5, subscriber.handle_timeout(1.5))] == [b"dropped"]


def test_a_clone_client_loads_a_snapshot_after_updates_were_dropped() -> None:
    client = following_clone_client()
    assert ReopenSocket(snapshot_socket(0)) in client.overflowed(1.0, update_socket(0))
    assert client.state is CloneClientState.LOADING
    assert client.backlog_bytes(snapshot_socket(0)) == float("inf")


def test_a_stream_fails_instead_of_skipping_parts() -> None:
    client = MajordomoClientMachine(2, timeout_s=1.0, tries=1)
    client.ask(0.0, b"service", [b"request"])
    assert client.backlog_bytes("server") == 256 * MIB
    reopen, report = client.overflowed(0.5, "server")
    assert reopen == ReopenSocket("server")
    assert isinstance(report.error, UsageError)


def test_zeromq_queues_without_a_limit_so_that_no_peer_can_abort_the_process() -> None:
    driver = BlockingDriver(PatternMachine(), {"in": SocketConfig(zmq.SUB, [free_endpoint()])})
    try:
        get = driver.sockets["in"].get
        assert driver.locked(get, zmq.RCVHWM) == driver.locked(get, zmq.HEARTBEAT_IVL) == 0
    finally:
        driver.close()


def test_the_drain_thread_ends_with_the_last_blocking_object() -> None:
    def drain_threads() -> int:
        return sum(thread.name == "zmesh-patterns-drain" for thread in threading.enumerate())

    with LazyPirateClient(free_endpoint()):
        with LazyPirateClient(free_endpoint()):
            assert drain_threads() == 1
        assert drain_threads() == 1
    assert drain_threads() == 0
