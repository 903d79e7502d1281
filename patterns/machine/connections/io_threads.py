"""Waits until ZeroMQ's I/O threads have done the work that they have been given so far."""

from __future__ import annotations

import itertools
from typing import Final

import zmq

from zmesh.patterns.machine.sockets import Context

# Only the I/O thread parses the port. It rejects this one without opening a connection, and reports a retry.
NOWHERE: Final = "tcp://127.0.0.1:0invalid"
TIMEOUT_MS: Final = 5000

_monitor_ids = itertools.count()


def wait_for_io_threads(context: Context) -> bool:
    """Return False if an I/O thread does not respond, or no socket is free. Ctrl-C must not interrupt this.

    An I/O thread executes its commands in order. So once it reports an attempt to connect, it has executed all earlier
    ones.
    """
    try:
        return all(_wait_for(context, thread) for thread in range(int(context.get(zmq.IO_THREADS))))
    except zmq.ZMQError:
        return False


def _wait_for(context: Context, thread: int) -> bool:
    address = f"inproc://zmesh-io-thread-{next(_monitor_ids)}"
    # Ask for blocking sockets explicitly, because the context may be a ``zmq.asyncio`` context.
    with (
        context.socket(zmq.PULL, socket_class=zmq.Socket) as probe,
        context.socket(zmq.PAIR, socket_class=zmq.Socket) as events,
    ):
        probe.set(zmq.LINGER, 0)
        probe.set(zmq.AFFINITY, 1 << thread)
        probe.monitor(address, zmq.Event.CONNECT_RETRIED)
        try:
            events.connect(address)
            probe.connect(NOWHERE)
            return bool(events.poll(TIMEOUT_MS))
        finally:
            # An event that has no receiver would block the I/O thread.
            probe.monitor(None, 0)
