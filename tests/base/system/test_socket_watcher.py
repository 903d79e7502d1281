"""The thread that gives ``add_reader`` to the default event loop of Windows, with a ``select`` that works on Linux."""

import asyncio
import os
import select
import socket
import threading

import pytest

from tests.base.system.running import on_asyncio
from zmesh.base.system.windows.socket_watcher import SocketWatcher


def select_like_winsock(readers, writers, timeout_s):
    poll = select.poll()
    for descriptors, event in ((readers, select.POLLIN), (writers, select.POLLOUT)):
        for descriptor in descriptors:
            os.fstat(descriptor)  # One closed socket fails the whole call.
            poll.register(descriptor, event)
    ready = dict(poll.poll(timeout_s))
    return [reader for reader in readers if reader in ready], [writer for writer in writers if writer in ready]


def new_watcher():
    return SocketWatcher(asyncio.get_running_loop(), select_like_winsock)


@pytest.fixture
def pair():
    """Two connected sockets. Afterwards, the watcher's thread must end."""
    one, other = socket.socketpair()
    with one, other:
        yield one, other
        for thread in threading.enumerate():
            if thread.name == "zmesh-sockets":
                thread.join(60)
                assert not thread.is_alive()


@on_asyncio
async def test_reader_runs_until_it_has_read_everything_and_can_be_added_again(pair):
    one, other = pair
    watcher = new_watcher()
    received = asyncio.Queue()
    for _ in range(2):
        watcher.add_reader(one, lambda: received.put_nowait(one.recv(1)))
        other.sendall(b"ab")
        assert [await received.get(), await received.get()] == [b"a", b"b"]
        assert watcher.remove_reader(one.fileno())
        assert not watcher.remove_reader(one)


@on_asyncio
async def test_callback_does_not_run_after_its_removal(pair):
    watcher = new_watcher()
    calls = asyncio.Queue()

    def remove_both():
        calls.put_nowait([watcher.remove_writer(end) for end in pair])

    for end in pair:
        watcher.add_writer(end, calls.put_nowait, "replaced")
        watcher.add_writer(end, remove_both)
    assert await calls.get() == [True, True]
    assert calls.empty()


@on_asyncio
async def test_closed_socket_does_not_stop_the_others(pair):
    one, _ = pair
    watcher = new_watcher()
    is_writable = asyncio.Event()
    closed_descriptor = 2**30
    watcher.add_reader(closed_descriptor, pytest.fail, "this socket is closed")
    watcher.add_writer(one, is_writable.set)
    await is_writable.wait()
    assert not watcher.remove_reader(closed_descriptor)
    watcher.remove_writer(one)
