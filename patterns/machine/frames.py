"""Messages as lists of frames: their limits, and how they are sent and received."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from typing import Final

import zmq

from zmesh.errors import MessageTooLarge, UsageError
from zmesh.patterns.machine.protocol import Frames

MAX_FRAME_BYTES: Final = 1024 * 1024  # a message with a longer frame is dropped, with a line in the log

# Plain integers: pyzmq's enumerations cost 4,000 ns in an expression such as ``events & POLLIN``.
EVENTS: Final = int(zmq.EVENTS)
POLLIN: Final = int(zmq.POLLIN)
NOBLOCK: Final = int(zmq.NOBLOCK)
SNDMORE_NOBLOCK: Final = int(zmq.SNDMORE) | NOBLOCK


def check_frames(frames: Sequence[bytes], max_frame_bytes: int = MAX_FRAME_BYTES) -> None:
    """Raise ``UsageError`` for a message that cannot be sent: the peer would disconnect when a frame is too long."""
    if not frames:
        raise UsageError("a message must have at least one frame: pass b'' for an empty one")
    for frame in frames:
        if not isinstance(frame, bytes):
            raise UsageError(f"a frame must be bytes, not {type(frame).__name__}: encode it first")
        if 0 <= max_frame_bytes < len(frame):
            raise MessageTooLarge(_too_long(len(frame), max_frame_bytes))


def _too_long(size: int, max_frame_bytes: float) -> str:
    return (
        f"a frame of {size} bytes exceeds max_frame_bytes={max_frame_bytes}: send it in pieces, "
        "or raise the limit on both sides"
    )


Reply = bytes | Sequence[bytes]  # what a user's handler returns: one frame, or several


def reply_frames(reply: Reply, max_frame_bytes: int) -> Frames:
    """The frames of a handler's reply. Raises ``UsageError`` if they cannot be sent."""
    frames = [reply] if isinstance(reply, bytes) else reply
    _check_returned(frames)
    check_frames(frames, max_frame_bytes)
    return frames


def _check_returned(reply: object) -> None:
    if inspect.iscoroutine(reply):
        reply.close()
        raise UsageError("the handler is a coroutine function: use the asyncio class, whose name starts with Async")
    if not isinstance(reply, Sequence) or isinstance(reply, str):
        raise UsageError(f"a handler must return bytes or a list of bytes, not {type(reply).__name__}")


# The methods that ``zmq.Socket`` wraps. The wrappers take two thirds of the time and add nothing that is needed here.


def sender_of(socket: zmq.Socket[bytes]) -> Callable[[Frames], None]:
    """Sends a whole message without waiting, or raises ``ZMQError`` for its first frame."""
    send = super(zmq.Socket, socket).send

    def send_message(frames: Frames) -> None:
        for frame in frames[:-1]:
            send(frame, SNDMORE_NOBLOCK)
        send(frames[-1], NOBLOCK)

    return send_message


def receiver_of(socket: zmq.Socket[bytes], longest_frame: float) -> Callable[[int], list[bytes]]:
    """Receives a whole message. The flags matter for its first frame; the others have arrived with it.

    Raises ``MessageTooLarge`` for one with too long a frame, which is gone then.
    """
    receive = super(zmq.Socket, socket).recv

    def receive_message(flags: int) -> list[bytes]:
        frame = receive(flags, False)
        data = frame.bytes
        frames = [data]
        too_long = len(data) if len(data) > longest_frame else 0
        while frame.more:
            frame = receive(flags, False)
            data = frame.bytes
            if len(data) > longest_frame:
                too_long = len(data)
            frames.append(data)
        if too_long:
            raise MessageTooLarge(_too_long(too_long, longest_frame))
        return frames

    return receive_message
