"""The messages between the supervisor and one worker: JSON lines on a socket pair.

A worker starts in two steps. It imports the user's code and sends ``Loaded``; after ``Join`` it becomes a node, runs
the startup code, and sends ``Ready``. So new code can be checked while the old worker still has the node's name.

A worker refuses a supervisor of another version, so ``Forked``, ``FatalError``, ``Exited`` and the field
``Load.protocol_version`` must keep their shapes between versions.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Final

import msgspec

from zmesh.base.system.restrictions import describe_restriction
from zmesh.base.version import PROTOCOL_VERSION
from zmesh.tools.framework.options import NodeSettings
from zmesh.tools.workers.reloader import WorkingDirectory
from zmesh.topics.backend import SubscribeOptions
from zmesh.topics.handover import HandoverStep, Remainder

# The limit is high, because one line has all events that a worker hands over. Flow control bounds their size.
MAX_LINE_BYTES: Final = 2**32
# An error or a traceback is cut to this length.
MAX_TEXT_CHARS: Final = 100_000


class _Message(msgspec.Struct, frozen=True, tag=True):
    pass


# -- to the worker -----------------------------------------------------------------------------------------------------


class Load(_Message, frozen=True):
    """The first message: import the user's code."""

    # The settings of the worker's own node.
    settings: NodeSettings
    # The worker's short name in the log.
    label: str
    # Whether the supervisor shows a prompt on the same terminal.
    shares_prompt: bool
    directory: WorkingDirectory
    protocol_version: int = PROTOCOL_VERSION


class Join(_Message, frozen=True):
    """Join the mesh, and run the startup code."""

    # The supervisor's node is being drained, so the worker starts in maintenance mode.
    is_drained: bool
    # Another worker stops when this one is ready, so all callers must know this one by then.
    is_replacement: bool
    # These subscribers replace those of an old worker, and handle no events until ``HandOver`` tells them to.
    successors: tuple[str, ...] = ()
    # The previous pattern of each durable subscriber whose pattern has changed.
    former_patterns: dict[str, str] = {}


class HandOver(_Message, frozen=True):
    """Perform one step of moving subscriptions between workers (``handover.py``), and answer with ``HandedOver``."""

    step: HandoverStep
    # The keys name the subscribers that take part. Each value carries what a predecessor has left unhandled.
    remainders: dict[str, Remainder]
    timeout_s: float


class Drain(_Message, frozen=True):
    """Enter or leave maintenance mode. After entering it, send ``Drained`` when the running work has finished."""

    is_on: bool


class Retire(_Message, frozen=True):
    """Finish the running work, and then send ``Retired``. A later order replaces this one."""

    leaves_service: bool  # Take no new work, because another worker serves.
    # Nothing waits for this worker's exit, so it also waits for the threads of calls that timed out or were cancelled.
    has_successor: bool


class Stop(_Message, frozen=True):
    """Shut down. With ``only_if_idle``, a worker that has unfinished work ignores this order."""

    skips_grace_period: bool
    only_if_idle: bool = False


# -- to the supervisor -------------------------------------------------------------------------------------------------


class Forked(_Message, frozen=True):
    pid: int


class Loaded(_Message, frozen=True):
    # Two workers whose agents have fixed ids cannot run at the same time.
    has_fixed_ids: bool
    # The ids of message handlers derive from the worker's name, and others may send to these ids.
    has_message_handlers: bool
    # The options of each subscriber, by its name.
    subscriptions: dict[str, SubscribeOptions] = {}


class HandedOver(_Message, frozen=True):
    step: HandoverStep
    remainders: dict[str, Remainder]


class Ready(_Message, frozen=True):
    # The incarnation of the worker's node.
    incarnation: int
    agent_ids: tuple[int, ...]
    # The names of what the worker serves.
    served: tuple[str, ...]


class Drained(_Message, frozen=True):
    pass


class Retired(_Message, frozen=True):
    pass


class ShutdownCode(_Message, frozen=True):
    """The user's shutdown code has begun or ended."""

    is_running: bool


class Unhealthy(_Message, frozen=True):
    """The worker still serves, but should be replaced. ``stack`` is that of the code that hangs, if any."""

    reason: str
    stack: str = ""
    may_finish_work: bool = False  # The fault does not endanger the running work, which therefore has no time limit.


class FatalError(_Message, frozen=True):
    """The worker is about to exit with an error."""

    error: str
    traceback: str

    @classmethod
    def of_start(cls, error: OSError) -> FatalError:
        return cls(f"a worker process could not be started: {describe_restriction(error) or error}", "")


class Exited(_Message, frozen=True):
    """The worker has exited. Its parent, the fork server, sends this message. A negative code is a signal."""

    code: int


_Order = Load | Join | HandOver | Drain | Retire | Stop
_Report = Forked | Loaded | Ready | HandedOver | Drained | Retired | ShutdownCode | Unhealthy | FatalError | Exited
Message = _Order | _Report

# This hook and that of ``encode`` convert between paths and strings.
_decoder: msgspec.json.Decoder[Message] = msgspec.json.Decoder(Message, dec_hook=lambda kind, value: kind(value))


def encode(message: Message) -> bytes:
    return msgspec.json.encode(message, enc_hook=str) + b"\n"


def decode(line: bytes) -> Message:
    return _decoder.decode(line)


class _Versioned(msgspec.Struct):
    protocol_version: int = 0


def version_of(load: bytes) -> int:
    """The protocol version of an encoded ``Load``, whose other fields may be those of another version."""
    return msgspec.json.decode(load, type=_Versioned).protocol_version


async def messages(reader: asyncio.StreamReader) -> AsyncIterator[Message]:
    """Yield the messages until the other side is gone."""
    with contextlib.suppress(ConnectionError):
        async for line in reader:
            try:
                message = decode(line)
            except msgspec.DecodeError:
                # A worker was killed in the middle of a line.
                continue
            yield message
