"""The commands between a queue and its workers, and their frames in Paranoid Pirate."""

from __future__ import annotations

import enum
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from zmesh.patterns.machine.handlers import ACCEPTS_ERRORS, ErrorReply
from zmesh.patterns.machine.protocol import (
    Frames,
)
from zmesh.patterns.machine.settings import Pulse

# These are socket names. The queue has the sockets CLIENTS and WORKERS, and a worker has the socket QUEUE.
CLIENTS: Final = "clients"
WORKERS: Final = "workers"
QUEUE: Final = "queue"


class WorkerCommand(enum.Enum):
    """The commands between a queue and its workers, in Paranoid Pirate (6/PPP) and Majordomo (7/MDP and 18/MDP).

    A worker registers with READY. It answers a REQUEST with any number of PARTIAL messages, and then one REPLY.

    LEAVE is zmesh's own. A worker that stops sends it to say that it has begun no request since its last reply.
    """

    READY = "ready"
    REQUEST = "request"
    PARTIAL = "partial"
    REPLY = "reply"
    HEARTBEAT = "heartbeat"
    DISCONNECT = "disconnect"
    LEAVE = "leave"

    # An enum's own hash is a Python function, and Majordomo looks up a command for every message.
    __hash__ = object.__hash__


class WorkerMessage(Struct, frozen=True):
    """A command with its arguments."""

    command: WorkerCommand
    # The return envelope, which routes the reply to its client.
    address: Sequence[bytes] = ()
    # The frames of the request or the reply. In READY, this is the service name.
    body: Sequence[bytes] = ()


# This return address belongs to no client. A worker can reply to this address to show that it is idle again. The real
# client then gets no answer.
NOBODY: Final = (b"zmesh-nobody",)

# The routing id of a queue that understands LEAVE has this prefix. No other queue gets that command, because the ZeroMQ
# Guide's queue would take it for a sign that the worker is idle, and lose another request.
ACCEPTS_LEAVE: Final = b"zmesh-queue1:"
LEAVE_CODE: Final = b"\x80"

# Neither protocol numbers the parts of a streamed reply. A client whose routing id has this prefix gets their number
# with the last part, as a first frame that begins with ``PART_COUNT``.
COUNTS_PARTS: Final = ACCEPTS_ERRORS + b"#"
PART_COUNT: Final = b"\xffzmesh-parts\xff"


def parts_lost(reason: str) -> ErrorReply:
    """Return the error that replaces the last part of an incomplete reply."""
    return ErrorReply.of("PartsLost", f"parts of the streamed reply were lost, because {reason}")


class WorkerCodec(ABC):
    """Converts between worker messages and frames, excluding a ROUTER's routing id."""

    pulse = Pulse()  # These are the protocol's default heartbeat settings.
    # If true, the protocol allows a worker to repeat READY on the same connection.
    may_register_again = False

    @abstractmethod
    def encode(self, message: WorkerMessage) -> list[bytes]:
        """Encode a message. Returns an empty list if the protocol lacks the command."""

    @abstractmethod
    def decode(self, frames: Frames) -> WorkerMessage | None:
        """Decode a message, or return None if the frames are invalid."""


class ParanoidPirateCodec(WorkerCodec):
    """The wire format of Paranoid Pirate (6/PPP).

    Requests and replies have the same format. ``incoming`` says how to decode them: as REQUEST in a worker, or as REPLY
    in a queue.
    """

    READY: Final = b"\x01"
    HEARTBEAT: Final = b"\x02"
    _COMMANDS: Final = {READY: WorkerCommand.READY, HEARTBEAT: WorkerCommand.HEARTBEAT, LEAVE_CODE: WorkerCommand.LEAVE}

    may_register_again = True

    def __init__(self, incoming: WorkerCommand) -> None:
        self._incoming = incoming

    def encode(self, message: WorkerMessage) -> list[bytes]:
        if message.command is WorkerCommand.READY:
            return [self.READY]
        if message.command is WorkerCommand.HEARTBEAT:
            return [self.HEARTBEAT]
        if message.command in (WorkerCommand.REQUEST, WorkerCommand.REPLY):
            return [*message.address, b"", *message.body] if message.address else list(message.body)
        return [LEAVE_CODE] if message.command is WorkerCommand.LEAVE else []

    def decode(self, frames: Frames) -> WorkerMessage | None:
        if len(frames) == 1:
            command = self._COMMANDS.get(frames[0])
            return WorkerMessage(command) if command is not None else None
        if b"" not in frames[:-1]:
            # Without an empty delimiter frame, the message has no return address.
            return WorkerMessage(self._incoming, (), frames) if frames else None
        end = frames.index(b"")
        return WorkerMessage(self._incoming, frames[:end], frames[end + 1 :])
