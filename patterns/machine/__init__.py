"""What every pattern is made of: a protocol machine, and the drivers that run it on ZeroMQ sockets.

A pattern's protocol is a ``PatternMachine``. It does no input or output and reads no clock: it is told the time, which
message has arrived or which deadline has passed, and returns effects. A driver carries them out, in their order.
``BlockingDriver`` is for programs without an event loop, ``AsyncDriver`` for asyncio; the tests' simulator is a third.

The classes that users hold are ``Handle``s: one on each driver, with a common base class for what both share.

    protocol.py      ``PatternMachine``, its effects, and ``StateTable``
    settings.py      ``Pulse``, and the checks of users' arguments
    frames.py        the limits of a message, and how its frames are sent and received
    codec.py         users' buffers and values as frames
    handlers.py      users' request handlers, and error replies
    listeners.py     ipc addresses that are in use, and the connections of revoked clients
    sockets.py       ``SocketConfig``: options and endpoints
    connections/     messages in transit, faults of connections, and bounded backlogs
    driver.py        what both drivers share
    blocking.py      ``BlockingDriver``
    wakeup.py        the descriptor by which other event loops wait for a ``BlockingDriver``
    asynchronous.py  ``AsyncDriver``
    handles.py       the base classes of the objects that users hold
"""

# Pickles of the releases 380d5272 and 24b7f1a7 look for this class here.
from zmesh.patterns.machine.settings import Pulse as Pulse
