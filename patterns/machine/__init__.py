"""The building blocks of every pattern: a state machine, and the drivers that run it on ZeroMQ sockets.

A pattern's protocol is a ``PatternMachine``, which does no I/O and reads no clock. A driver passes messages, timeouts
and the current time to the machine, and performs the effects that the machine returns, in order. ``BlockingDriver`` is
for programs without an event loop, and ``AsyncDriver`` is for asyncio. The tests' simulator is a third driver.

Users hold a ``Handle``, which wraps a driver.

    protocol.py      ``PatternMachine``, its effects, and ``StateTable``
    loss_reporter.py counts dropped messages, and warns of them
    settings.py      ``Pulse``, and the checks of users' arguments
    frames.py        the limits of a message, and how its frames are sent and received
    generics.py      type parameters that only type checkers see
    codec.py         converts users' buffers and values to and from frames
    handlers.py      users' request handlers, and error replies
    request_ids.py   the id frame, with which a client also gives up earlier requests
    overload.py      request queues, which are fair and skip the clients that have given up
    handler_queue.py the requests of a server that runs its handler itself
    callers.py       the name of the authenticated client that has sent a message
    mismatches.py    tells a client that its server belongs to another pattern
    attempts.py      how long a client waits for a reply before it sends its request again
    multiplexing.py  retry bookkeeping for clients with many requests in flight
    listeners.py     detects ipc addresses that are in use, and disconnects revoked clients
    sockets.py       ``SocketConfig``: options and endpoints
    rights.py        checks that a sandbox allows what contexts and endpoints need
    ineffective_options.py  warns of socket options that do not work in a pattern
    connections/     messages in transit, faults of connections, and bounded backlogs
    interruptions.py how the drivers survive Ctrl-C and the exceptions of other signal handlers
    driver.py        what both drivers share
    blocking.py      ``BlockingDriver``
    socket_lock.py   how the threads that call a ``BlockingDriver`` take turns and sleep
    wakeup.py        the descriptor by which other event loops wait for a ``BlockingDriver``
    asynchronous.py  ``AsyncDriver``
    handles.py       the base classes of the objects that users hold
"""

# ``Pulse`` must stay importable from here, because pickles written by releases 0.3 and 0.4 use this path.
from zmesh.patterns.machine.settings import Pulse as Pulse
