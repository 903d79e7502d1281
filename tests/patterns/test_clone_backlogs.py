"""Clone clients that fall behind: they read current values, and the server's queues for them are bounded in bytes."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing
from random import Random

import pytest
import zmq

from tests.patterns.cable import cable
from tests.patterns.peers import PATIENCE_MS, free_endpoint_of_four, on_event_loop, raw_socket
from zmesh.patterns import AsyncCloneClient, AsyncCloneServer, Pulse
from zmesh.patterns.clone.client_machine import CloneClientMachine, CloneClientState
from zmesh.patterns.clone.messages import (
    CHANGES,
    HUGZ,
    KTHXBAI,
    PRIVATE,
    Update,
    encode_update,
    snapshot_socket,
    update_socket,
)
from zmesh.patterns.clone.server_machine import CloneServerMachine
from zmesh.patterns.machine.blocking import BlockingDriver
from zmesh.patterns.machine.connections import traffic
from zmesh.patterns.machine.protocol import Frames, PatternMachine, Progress, ReopenSocket, SendMessage
from zmesh.patterns.machine.sockets import SocketConfig

MIB = 2**20
PATIENCE_S = PATIENCE_MS / 1000
PATIENT = Pulse(heartbeat_s=1.0, silence_s=3 * PATIENCE_S)
IDENTITY = bytes(16)
SUBSCRIBED = Update(PRIVATE + IDENTITY)


def port_of(endpoint: str) -> int:
    return int(endpoint.rpartition(":")[2])


# -- the client's machine ----------------------------------------------------------------------------------------------


def load(client: CloneClientMachine, now: float, number: int, *updates: Update, server: int = 0) -> None:
    for update in (*updates, Update(KTHXBAI, number)):
        client.receive(now, snapshot_socket(server), encode_update(update))


def publish(client: CloneClientMachine, now: float, update: Update, server: int = 0) -> list:
    return client.receive(now, update_socket(server), encode_update(update))


def following_client(servers: int = 1, refresh_s: float = 600.0) -> CloneClientMachine:
    client = CloneClientMachine(servers, IDENTITY, random=Random(1), refresh_s=refresh_s)
    client.start(0.0)
    load(client, 0.0, 5, Update(b"valve", 5, value=b"open"))
    client.take_changed()
    return client


def test_updates_are_applied_during_a_refresh_and_reported_once() -> None:
    client = following_client(refresh_s=1.0)
    client.handle_timeout(1.0)
    publish(client, 1.0, Update(b"valve", 4, value=b"older"))
    assert client.values == {b"valve": b"open"}
    publish(client, 1.0, Update(b"valve", 6, value=b"closed"))
    assert client.state is CloneClientState.LOADING
    assert client.is_up_to_date()
    assert client.take_changed() == (b"valve", b"closed")
    load(client, 1.0, 5, Update(b"valve", 5, value=b"open"))
    assert client.values == {b"valve": b"closed"}
    assert not client.changed


def test_each_key_is_reported_once_when_an_update_overtakes_the_snapshot() -> None:
    client = following_client()
    publish(client, 2.0, SUBSCRIBED)
    publish(client, 2.0, Update(b"live", 7, value=b"2"))
    assert client.take_changed() == (b"live", b"2")
    load(client, 2.0, 6, Update(b"valve", 6, value=b"open"), Update(b"missed", 6, value=b"1"))
    assert client.take_changed() == (b"missed", b"1")
    assert not client.has_unread()


@pytest.mark.parametrize("now", [0.5, 2.0])
@pytest.mark.parametrize("loss", ["overflow", "gap", "reconnect"])
def test_a_client_that_has_lost_updates_needs_a_snapshot(loss: str, now: float) -> None:
    client = following_client()
    if loss == "overflow":
        client.overflowed(now, update_socket(0))
    else:
        publish(client, now, Update(b"other", 9, value=b"1") if loss == "gap" else SUBSCRIBED)
    client.handle_timeout(2.0)
    assert not client.is_up_to_date()
    load(client, 2.0, 9, Update(b"valve", 9, value=b"closed"))
    assert client.is_up_to_date()


def test_nobody_waits_for_a_silent_server_until_it_answers_again() -> None:
    client = following_client()
    client.overflowed(10.0, update_socket(0))
    client.handle_timeout(13.0)
    assert client.is_up_to_date()
    publish(client, 14.0, Update(HUGZ))
    assert not client.is_up_to_date()


def test_old_heartbeats_do_not_hide_a_failover() -> None:
    client = following_client(servers=2)
    publish(client, 900.0, Update(HUGZ))
    for now in (900.0, 901.0, 902.0):
        publish(client, now, Update(HUGZ), server=1)
    client.handle_timeout(903.0)
    assert not client.is_up_to_date()
    load(client, 903.0, 9, Update(b"valve", 9, value=b"closed"), server=1)
    assert client.is_up_to_date()
    assert client.values == {b"valve": b"closed"}


def test_a_second_active_server_causes_one_reload_and_barely_delays_a_failover() -> None:
    client = following_client(servers=2)
    publish(client, 0.5, Update(HUGZ), server=1)
    load(client, 0.5, 5)
    assert publish(client, 1.5, Update(HUGZ), server=1) == []
    assert client.is_up_to_date()

    client = following_client(servers=2)
    publish(client, 2.9, Update(HUGZ), server=1)
    assert ReopenSocket(update_socket(0)) in client.handle_timeout(3.9)


def interrupted_client() -> CloneClientMachine:
    """Return a client whose connection for updates was closed at 3 s, while a snapshot was arriving."""
    client = following_client()
    publish(client, 1.0, SUBSCRIBED)
    client.receive(2.0, snapshot_socket(0), encode_update(Update(b"valve", 9, value=b"closed")))
    assert publish(client, 3.0, SUBSCRIBED) == []
    return client


def test_a_slow_snapshot_is_finished_before_the_next_is_requested() -> None:
    client = interrupted_client()
    load(client, 4.0, 9)
    assert client.values == {b"valve": b"closed"}
    assert not client.is_up_to_date()
    assert ReopenSocket(snapshot_socket(0)) in client.handle_timeout(4.0)


def test_a_snapshot_that_a_restart_has_cut_off_is_given_up() -> None:
    client = interrupted_client()
    client.progress(4.0, Progress(update_socket(0), MIB, 0))
    assert ReopenSocket(snapshot_socket(0)) in client.handle_timeout(5.0)


# -- the server's queues -----------------------------------------------------------------------------------------------


def test_a_client_may_be_behind_by_the_whole_map_and_64_mib() -> None:
    server = CloneServerMachine()
    server.take_over({b"a": bytes(99)}, {}, 0)
    for key, size in ((b"b", 500), (b"c", 7), (b"b", 199), (b"c", 0)):
        server.receive(0.0, CHANGES, encode_update(Update(key, value=bytes(size))))
    assert server.max_behind_bytes() == 64 * MIB + 300


@pytest.mark.parametrize(
    ("value_bytes", "has_counters"),
    [
        (2 * MIB, True),
        pytest.param(2 * MIB, False, marks=pytest.mark.slow),
        pytest.param(200_000, True, marks=pytest.mark.slow),
        pytest.param(20_000, True, marks=pytest.mark.slow),
    ],
)
@on_event_loop
async def test_only_a_client_that_is_too_far_behind_reloads(value_bytes, has_counters, monkeypatch, caplog) -> None:
    if not has_counters:
        monkeypatch.setattr(traffic, "tcp_counters", lambda _: None)  # This is how Windows behaves.
    endpoint = free_endpoint_of_four()
    far = free_endpoint_of_four()
    async with (
        asyncio.timeout(3 * PATIENCE_S),
        AsyncCloneServer(endpoint) as server,
        cable((port_of(far) + step, port_of(endpoint) + step) for step in range(3)) as link,
        AsyncCloneClient(endpoint, pulse=PATIENT, timeout_s=PATIENCE_S) as writer,
        AsyncCloneClient(far, b"/busy/", pulse=PATIENT, timeout_s=PATIENCE_S) as behind,
        AsyncCloneClient(far, b"/quiet/", pulse=PATIENT, timeout_s=PATIENCE_S) as quiet,
    ):
        await behind.set(b"/busy/state", b"old")
        await quiet.set(b"/quiet/state", b"old")
        link.cut()
        if has_counters:
            # The quiet client's connection is full too, but the updates of the other subtree do not wait for it.
            await writer.set(b"/quiet/picture", bytes(15 * MIB))
        written_bytes = 0
        while not server.dropped():
            await writer.set(b"/busy/picture", bytes(value_bytes))
            written_bytes += value_bytes
            assert written_bytes < 150 * MIB
            if written_bytes > 60 * MIB:
                # This update is lost with the queue, so only a snapshot can bring its value.
                await writer.set(b"/busy/state", b"new")
        assert written_bytes > 64 * MIB
        link.repair()
        while await behind.receive() != (b"/busy/state", b"new"):
            pass
        assert server.dropped() == 1
    assert "options={zmq.SNDHWM: 0}" in caplog.text


@pytest.mark.slow
@on_event_loop
async def test_a_high_water_mark_of_the_user_replaces_the_limit_in_bytes() -> None:
    endpoint = free_endpoint_of_four()
    far = free_endpoint_of_four()
    async with (
        AsyncCloneServer(endpoint, options={zmq.SNDHWM: 0}) as server,
        cable((port_of(far) + step, port_of(endpoint) + step) for step in range(3)) as link,
        AsyncCloneClient(endpoint, pulse=PATIENT, timeout_s=PATIENCE_S) as writer,
        AsyncCloneClient(far, pulse=PATIENT, timeout_s=PATIENCE_S) as behind,
    ):
        await behind.set(b"state", b"old")
        link.cut()
        for _ in range(60):
            await writer.set(b"picture", bytes(2 * MIB))
        assert server.dropped() == 0
        link.repair()


@on_event_loop
async def test_a_subscriber_that_would_not_reload_stays_connected() -> None:
    endpoint = free_endpoint_of_four()
    async with (
        AsyncCloneServer(endpoint) as server,
        AsyncCloneClient(endpoint, b"/other/", pulse=PATIENT, timeout_s=PATIENCE_S) as writer,
    ):
        with raw_socket(zmq.SUB) as subscriber:
            subscriber.set(zmq.RCVHWM, 1)
            subscriber.subscribe(b"/other/")
            subscriber.connect(f"tcp://127.0.0.1:{port_of(endpoint) + 1}")
            while not subscriber.poll(0):
                await writer.set(b"/other/state", b"old")
            for _ in range(50):
                await writer.set(b"/other/picture", bytes(2 * MIB))
            assert server.dropped() == 0


class StrictPublisher(PatternMachine[None]):
    """Counts subscriptions, and lets a subscriber be 1 MiB behind."""

    subscriptions = 0

    def receive(self, now: float, socket: str, frames: Frames) -> list:
        self.subscriptions += 1
        return []

    def max_behind_bytes(self) -> float:
        return MIB


@pytest.mark.parametrize("is_encrypted", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_subscriber_that_keeps_up_is_never_disconnected_whatever_its_topics(is_encrypted: bool) -> None:
    public, secret = zmq.curve_keypair()
    options = {zmq.CURVE_SERVER: 1, zmq.CURVE_SECRETKEY: secret} if is_encrypted else {}
    keys = {zmq.CURVE_SERVERKEY: public, zmq.CURVE_PUBLICKEY: public, zmq.CURVE_SECRETKEY: secret}
    machine = StrictPublisher()
    config = SocketConfig(zmq.XPUB, bind="tcp://127.0.0.1:*", options=options, limits_subscriber_queues=True)
    with closing(BlockingDriver(machine, {"out": config})) as driver, raw_socket(zmq.SUB) as subscriber:
        for option, key in keys.items() if is_encrypted else ():
            subscriber.set(option, key)
        subscriber.connect(driver.endpoint("out"))
        for count, topic in enumerate((b"pic", b"pi", b"pict", b"other"), 1):
            subscriber.subscribe(topic)
            assert driver.wait_until(lambda count=count: machine.subscriptions == count, time.monotonic() + PATIENCE_S)
        for topic in [b"pi", b"picture", b"p"] * 16:
            driver.act(lambda _, topic=topic: [SendMessage("out", [topic, bytes(MIB // 4)])])
            if topic != b"p":
                assert subscriber.recv_multipart()[0] == topic
        assert machine.losses.total == 0
