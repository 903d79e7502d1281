"""Blocking patterns in the user's own event loop, through ``fileno``."""

from __future__ import annotations

import asyncio
import gc
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import zmq

from tests.patterns.peers import PATIENCE_MS, endpoint_of, free_endpoint_of_four, raw_socket
from tests.patterns.table import ANYWHERE, PATIENCE_S, PATTERNS, Pattern, staged
from zmesh.errors import UsageError
from zmesh.patterns import FreelanceServer, NumberedSubscriber, PlainSubscriber, Pulse, SharedClient
from zmesh.patterns.machine.wakeup import WakeupDescriptor


def is_readable(source: Any, timeout_ms: int = PATIENCE_MS) -> bool:
    poller = zmq.Poller()
    poller.register(source, zmq.POLLIN)
    return bool(poller.poll(timeout_ms))


def poll_until(source: Any, call: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + PATIENCE_S
    while is_readable(source) and time.monotonic() < deadline:
        if result := call():
            return result
    pytest.fail("nothing arrived")


@pytest.mark.parametrize("pattern", PATTERNS, ids=lambda pattern: pattern.name)
def test_one_event_loop_drives_all_servers_of_a_pattern(pattern: Pattern, tmp_path: Path) -> None:
    async def main() -> None:
        async with staged(False, tmp_path, is_polled=True) as stage:
            exchange = await pattern.start(stage)
            for body in (b"first", b"second"):
                assert await exchange(body) == [body]

    asyncio.run(main())


def test_descriptor_is_readable_until_every_message_is_taken() -> None:
    with raw_socket(zmq.XPUB, bind=ANYWHERE) as publisher, PlainSubscriber(endpoint_of(publisher)) as subscriber:
        publisher.recv()
        for _ in range(2):
            for body in (b"1", b"2", b"3"):
                publisher.send(body)
            assert [poll_until(subscriber, lambda: subscriber.receive(0)) for _ in range(3)] == [[b"1"], [b"2"], [b"3"]]
            assert any(subscriber.receive(0) is None and not is_readable(subscriber, 10) for _ in range(10))
    with pytest.raises(UsageError, match="is closed"):
        subscriber.fileno()


def test_timers_run_and_the_descriptor_survives_reconnects() -> None:
    with (
        raw_socket(zmq.XPUB, bind=ANYWHERE) as silent,
        NumberedSubscriber(endpoint_of(silent), b"a", from_first=True, pulse=Pulse(0.05, 0.2)) as subscriber,
    ):
        descriptor = subscriber.fileno()
        silent.set(zmq.XPUB_VERBOSE, 1)
        for _ in range(3):
            poll_until(descriptor, lambda: subscriber.receive(0) or (silent.poll(0) and silent.recv() == b"\1a"))


def test_clone_client_is_readable_while_it_has_changes(tmp_path: Path) -> None:
    async def main() -> None:
        async with staged(False, tmp_path) as stage:
            endpoint = free_endpoint_of_four()
            await stage.open("CloneServer", endpoint)
            client = await stage.open("CloneClient", endpoint, timeout_s=PATIENCE_S)
            await asyncio.to_thread(client.items)
            for key in (b"a", b"b"):
                await asyncio.to_thread(client.set, key, b"value")
            for key in (b"a", b"b"):
                assert is_readable(client, 0)
                assert client.receive(0).key == key
            client.set(b"c", b"value")
            client.stop()
            assert not all(is_readable(client, 0) for _ in range(10))

    asyncio.run(main())


def test_one_thread_submits_requests_and_serves_one_per_call() -> None:
    with FreelanceServer(ANYWHERE) as server, SharedClient(server.endpoint(), timeout_s=PATIENCE_S) as client:
        server.serve(pytest.fail, for_s=0.01)
        replies = [client.submit(b"%d" % number) for number in range(3)]
        handled: list[Any] = []
        for reply in replies:
            poll_until(server, lambda: server.serve(lambda body: handled.append(body) or body, for_s=0) or handled)
            assert [frames[-1:] for frames in handled] == [reply.result(PATIENCE_S)]
            handled.clear()


def test_wakeup_follows_its_deadline_and_its_descriptors() -> None:
    source = WakeupDescriptor()
    wakeup = WakeupDescriptor()
    for _ in range(2):
        deadline = time.monotonic() + 0.05
        source.clear_until((), deadline)
        wakeup.clear_until((source.fileno(),), deadline + 1000)
        assert is_readable(wakeup)
        assert time.monotonic() >= deadline
    wakeup.close()
    source.close()


def test_forgotten_object_ends_its_wakeup_thread() -> None:
    def forget() -> None:
        FreelanceServer(ANYWHERE).fileno()
        gc.collect()
        for thread in threading.enumerate():
            if thread.name.startswith("zmesh-patterns"):
                thread.join(PATIENCE_S)
                assert not thread.is_alive()

    with pytest.warns(ResourceWarning, match="never closed"):
        forget()
