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

from zmesh.patterns.machine.asynchronous import AsyncDriver, Result, awaited, until_free
from zmesh.patterns.machine.blocking import CATCH_UP_S, MAX_WAIT_S, SHARED_S, SHARED_WAIT_S, BlockingDriver
from zmesh.patterns.machine.codec import Body, FrameCodec, codec_of
from zmesh.patterns.machine.driver import CLOSED, LOG_AGAIN_S, MESSAGES_PER_BATCH, UNDELIVERABLE, Driver, P, logger
from zmesh.patterns.machine.frames import (
    EVENTS,
    MAX_FRAME_BYTES,
    NOBLOCK,
    POLLIN,
    SNDMORE_NOBLOCK,
    check_frames,
)
from zmesh.patterns.machine.handlers import ACCEPTS_ERRORS, ErrorReply, RequestHandler, accepts_errors, error_in
from zmesh.patterns.machine.handles import (
    AsyncHandle,
    BlockingHandle,
    BlockingService,
    Handle,
    Listener,
    NamedListener,
    PollableHandle,
    StoppableHandle,
)
from zmesh.patterns.machine.protocol import (
    BACKLOG_BYTES,
    DeliverItem,
    Effect,
    Event,
    Frames,
    Item,
    PatternMachine,
    Progress,
    ReopenSocket,
    ReportError,
    SendMessage,
    State,
    StateTable,
)
from zmesh.patterns.machine.settings import (
    Pulse,
    Setting,
    check_counts,
    check_times,
    endpoints_of,
    is_number,
    path_of,
    setting,
    text_of,
    topics_of,
)
from zmesh.patterns.machine.sockets import (
    CUT_OFF_FACTOR,
    Context,
    Options,
    Socket,
    SocketConfig,
    SocketConfigs,
    prefers_ipv4,
)

__all__ = [
    "ACCEPTS_ERRORS",
    "BACKLOG_BYTES",
    "CATCH_UP_S",
    "CLOSED",
    "CUT_OFF_FACTOR",
    "EVENTS",
    "LOG_AGAIN_S",
    "MAX_FRAME_BYTES",
    "MAX_WAIT_S",
    "MESSAGES_PER_BATCH",
    "NOBLOCK",
    "POLLIN",
    "SHARED_S",
    "SHARED_WAIT_S",
    "SNDMORE_NOBLOCK",
    "UNDELIVERABLE",
    "AsyncDriver",
    "AsyncHandle",
    "BlockingDriver",
    "BlockingHandle",
    "BlockingService",
    "Body",
    "Context",
    "DeliverItem",
    "Driver",
    "Effect",
    "ErrorReply",
    "Event",
    "FrameCodec",
    "Frames",
    "Handle",
    "Item",
    "Listener",
    "NamedListener",
    "Options",
    "P",
    "PatternMachine",
    "PollableHandle",
    "Progress",
    "Pulse",
    "ReopenSocket",
    "ReportError",
    "RequestHandler",
    "Result",
    "SendMessage",
    "Setting",
    "Socket",
    "SocketConfig",
    "SocketConfigs",
    "State",
    "StateTable",
    "StoppableHandle",
    "accepts_errors",
    "awaited",
    "check_counts",
    "check_frames",
    "check_times",
    "codec_of",
    "endpoints_of",
    "error_in",
    "is_number",
    "logger",
    "path_of",
    "prefers_ipv4",
    "setting",
    "text_of",
    "topics_of",
    "until_free",
]
