"""``add_reader`` and ``add_writer`` for the default event loop of Windows, which lacks them. ZeroMQ needs them."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Collection
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import TYPE_CHECKING, Final

from zmesh.base.system.common import set_no_delay

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

# ``select(readers, writers, timeout_s)`` returns the readable and the writable sockets.
Select = Callable[[Collection[int], Collection[int], float | None], tuple[list[int], list[int]]]
_Callbacks = dict[int, Callable[[], object]]
_WAKEUP_READ_BYTES: Final = 4096


class SocketWatcher:
    """Runs callbacks on an event loop whenever their sockets are ready. Call its methods on the loop's thread.

    The loop and a thread take turns. The thread waits until some sockets are ready, the loop runs their callbacks, and
    only then does the thread wait again. Otherwise it would report the same unread data over and over. The thread
    exists only while there are sockets to watch.
    """

    def __init__(self, loop: AbstractEventLoop, select: Select) -> None:
        self._loop = loop
        self._select = select
        self._readers: _Callbacks = {}
        self._writers: _Callbacks = {}
        # Each item asks the thread to wait for these readers and writers. None ends the thread. Each new thread gets
        # a new queue, so the argument ``polls`` of a method tells which thread has scheduled the call.
        self._polls: SimpleQueue[tuple[_Callbacks, _Callbacks] | None] = SimpleQueue()
        # Writing to this socket interrupts the thread's ``select``. It is None while there is no thread.
        self._wakeup: socket.socket | None = None
        self._is_thread_waiting = False

    def add_reader(self, watched: int | socket.socket, callback: Callable[..., object], *args: object) -> None:
        self._readers[_descriptor_of(watched)] = partial(copy_context().run, callback, *args)
        self._update_thread()

    def add_writer(self, watched: int | socket.socket, callback: Callable[..., object], *args: object) -> None:
        self._writers[_descriptor_of(watched)] = partial(copy_context().run, callback, *args)
        self._update_thread()

    def remove_reader(self, watched: int | socket.socket) -> bool:
        return self._remove(self._readers, _descriptor_of(watched))

    def remove_writer(self, watched: int | socket.socket) -> bool:
        return self._remove(self._writers, _descriptor_of(watched))

    def _remove(self, callbacks: _Callbacks, descriptor: int) -> bool:
        if callbacks.pop(descriptor, None) is None:
            return False
        self._update_thread()
        return True

    def _update_thread(self) -> None:
        """Start, stop or interrupt the thread, because the set of sockets has changed."""
        if self._wakeup is None:
            # The first socket was added: start a thread.
            self._wakeup, wakeup_reader = socket.socketpair()
            set_no_delay(self._wakeup)
            self._polls = SimpleQueue()
            threading.Thread(
                target=self._run, args=(wakeup_reader, self._polls), name="zmesh-sockets", daemon=True
            ).start()
            self._begin_poll(self._polls)
        elif not (self._readers or self._writers):
            # The last socket was removed: end the thread, whether it waits for the loop or in ``select``.
            self._polls.put(None)
            self._wakeup.close()
            self._wakeup = None
        elif self._is_thread_waiting:
            # The thread waits for an outdated set of sockets. Its next poll will have the current one.
            self._is_thread_waiting = False
            with suppress(OSError):  # The thread has ended with the loop.
                self._wakeup.send(b"\0")

    def _begin_poll(self, polls: object) -> None:
        """Let the thread wait again. ``polls`` is the queue of the last poll's thread, and only identifies it."""
        if polls is self._polls:  # Otherwise, the last poll belonged to a thread that has ended.
            self._is_thread_waiting = True
            self._polls.put((dict(self._readers), dict(self._writers)))

    def _run(self, wakeup_reader: socket.socket, polls: SimpleQueue[tuple[_Callbacks, _Callbacks] | None]) -> None:
        """The thread's main function: wait for the sockets of each poll, and pass the ready ones to the loop."""
        with wakeup_reader, suppress(RuntimeError):  # A closed loop raises this error.
            while poll := polls.get():
                readers, writers = poll
                try:
                    readable, writable = self._select([wakeup_reader.fileno(), *readers], writers, None)
                    if wakeup_reader.fileno() in readable:
                        readable.remove(wakeup_reader.fileno())
                        wakeup_reader.recv(_WAKEUP_READ_BYTES)
                except OSError:
                    self._loop.call_soon_threadsafe(self._forget_closed_sockets, polls)
                    continue
                ready_readers = {descriptor: readers[descriptor] for descriptor in readable}
                ready_writers = {descriptor: writers[descriptor] for descriptor in writable}
                self._loop.call_soon_threadsafe(self._run_callbacks, polls, ready_readers, ready_writers)

    def _run_callbacks(self, polls: object, readers: _Callbacks, writers: _Callbacks) -> None:
        if polls is not self._polls:
            return
        self._is_thread_waiting = False
        for registered, ready in ((self._readers, readers), (self._writers, writers)):
            for descriptor, callback in ready.items():
                self._loop.call_soon(_run_if_registered, registered, descriptor, callback)
        self._loop.call_soon(self._begin_poll, polls)

    def _forget_closed_sockets(self, polls: object) -> None:
        """Drop closed sockets, as epoll does. A single one would make every further ``select`` fail."""
        for descriptor in {*self._readers, *self._writers}:
            try:
                self._select([descriptor], [], 0)
            except OSError:
                self.remove_reader(descriptor)
                self.remove_writer(descriptor)
        self._begin_poll(polls)


def _descriptor_of(watched: int | socket.socket) -> int:
    return watched if isinstance(watched, int) else watched.fileno()


def _run_if_registered(registered: _Callbacks, descriptor: int, callback: Callable[[], object]) -> None:
    # Since the socket became ready, it may have been removed, and a new socket may have got its descriptor.
    if registered.get(descriptor) is callback:
        callback()
