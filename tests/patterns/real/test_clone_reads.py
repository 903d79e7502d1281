"""A Clone client's ``get`` and ``items`` after a pause, in which updates have arrived or were lost."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager, suppress

import pytest
import zmq

from tests.patterns.peers import PATIENCE_MS, free_endpoint_of_four, on_event_loop, raw_socket
from zmesh.errors import RequestTimeout
from zmesh.patterns import AsyncCloneClient, CloneClient, Pulse
from zmesh.patterns.clone.messages import (
    KTHXBAI,
    Update,
    encode_update,
)
from zmesh.patterns.machine.blocking import CATCH_UP_S

MIB = 2**20
PATIENCE_S = PATIENCE_MS / 1000
PATIENT = Pulse(heartbeat_s=1.0, silence_s=3 * PATIENCE_S)


class ScriptedServer:
    """A server of plain sockets. It has no heartbeats, and sends snapshots only while ``snapshot`` is not None."""

    def __init__(self, snapshots: zmq.Socket[bytes], updates: zmq.Socket[bytes]) -> None:
        self.snapshot: dict[bytes, bytes] | None = {b"valve": b"open"}
        self.is_stopped = False
        self._snapshots = snapshots
        self._updates = updates
        self._number = 0

    def serve(self) -> None:
        while not self.is_stopped:
            if self._snapshots.poll(10):
                client, *_ = self._snapshots.recv_multipart()
                snapshot = self.snapshot
                if snapshot is not None:
                    for key, value in (*snapshot.items(), (KTHXBAI, b"")):
                        self._snapshots.send_multipart([client, *encode_update(Update(key, self._number, value=value))])

    def publish(self, *changes: tuple[bytes, bytes], lost: int = 0) -> None:
        """Publish the changes after ``lost`` missing ones, and close the socket once the client's host has them all."""
        while self._updates.recv() != b"\1":
            pass
        self._number += lost
        for key, value in changes:
            self._number += 1
            self._updates.send_multipart(encode_update(Update(key, self._number, value=value)))
        with self._updates.get_monitor_socket(zmq.EVENT_DISCONNECTED) as monitor:
            # A frame above the client's hard limit makes its ZeroMQ disconnect, after it has read all that came before.
            self._updates.send(bytes(MIB))
            assert monitor.poll(PATIENCE_MS)
            self._updates.disable_monitor()
        time.sleep(CATCH_UP_S)  # The manual allows ``get`` to be this much out of date.


@contextmanager
def scripted_server() -> Iterator[tuple[str, ScriptedServer]]:
    endpoint = free_endpoint_of_four()
    with raw_socket(zmq.ROUTER, bind=endpoint) as snapshots, raw_socket(zmq.XPUB) as updates:
        updates.set(zmq.SNDHWM, 0)
        host, _, port = endpoint.rpartition(":")
        updates.bind(f"{host}:{int(port) + 1}")
        server = ScriptedServer(snapshots, updates)
        thread = threading.Thread(target=server.serve)
        thread.start()
        try:
            yield endpoint, server
        finally:
            server.is_stopped = True
            thread.join()


def many_changes(count: int) -> list[tuple[bytes, bytes]]:
    return [*((b"sensor", b"%d" % number) for number in range(count)), (b"valve", b"closed")]


@pytest.mark.parametrize("count", [5000, pytest.param(80_000, marks=pytest.mark.slow)])
def test_get_applies_all_updates_that_have_arrived(count: int) -> None:
    with scripted_server() as (endpoint, server), CloneClient(endpoint, pulse=PATIENT, max_frame_bytes=100) as client:
        assert client.get(b"valve") == b"open"
        server.publish(*many_changes(count))
        client.receive(0)  # This reads only some of the updates.
        assert client.get(b"valve") == b"closed"


@on_event_loop
async def test_items_applies_the_updates_that_have_arrived_while_the_event_loop_was_blocked() -> None:
    with scripted_server() as (endpoint, server):
        async with AsyncCloneClient(endpoint, pulse=PATIENT, max_frame_bytes=100) as client:
            assert await client.get(b"valve") == b"open"
            server.publish(*many_changes(2000))
            assert await client.items() == {b"sensor": b"1999", b"valve": b"closed"}
        assert await client.get(b"valve") == b"closed"


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("is_alive", [True, False])
@on_event_loop
async def test_items_waits_for_a_snapshot_after_a_loss_but_only_for_timeout_s(is_alive, is_async, caplog) -> None:
    async def read_items(client) -> dict[bytes, bytes]:
        return await client.items() if is_async else client.items()

    timeout_s = PATIENCE_S if is_alive else 0.2
    settings = {"pulse": Pulse(0.05, PATIENCE_S), "timeout_s": timeout_s, "max_frame_bytes": 100}
    async with AsyncExitStack() as stack:
        endpoint, server = stack.enter_context(scripted_server())
        if is_async:
            client = await stack.enter_async_context(AsyncCloneClient(endpoint, **settings))
        else:
            client = stack.enter_context(CloneClient(endpoint, **settings))
        items = {}
        while not items:
            # On a busy machine, the first snapshot may need more than the short timeout.
            with suppress(RequestTimeout):
                items = await read_items(client)
        server.snapshot = {b"valve": b"closed", b"sensor": b"1"} if is_alive else None
        server.publish((b"sensor", b"1"), lost=1)
        items = await read_items(client)
    assert items == {b"valve": b"closed" if is_alive else b"open", b"sensor": b"1"}
    assert ("may be out of date" in caplog.text) is not is_alive
