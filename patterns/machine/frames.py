"""Messages as lists of frames: their limits, and how they are sent and received."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, Protocol, cast

import zmq

from zmesh.errors import MessageTooLarge, UsageError
from zmesh.patterns.machine.callers import named_routing_id
from zmesh.patterns.machine.interruptions import uninterrupted
from zmesh.patterns.machine.protocol import Frames

# This is the default size limit of a frame. A received message with a larger frame is logged and dropped. For
# comparison, an uncompressed 1080p image takes 6 MB.
MAX_FRAME_BYTES: Final = 16 * 1024 * 1024
# Up to this size, copying a frame is faster than sharing its memory with ZeroMQ.
MAX_COPIED_BYTES: Final = 64 * 1024

# These flags are plain integers, because an expression such as ``events & POLLIN`` takes 4,000 ns with pyzmq's enums.
EVENTS: Final = int(zmq.EVENTS)
POLLIN: Final = int(zmq.POLLIN)
RCVMORE: Final = int(zmq.RCVMORE)
SRCFD: Final = int(zmq.SRCFD)
NOBLOCK: Final = int(zmq.NOBLOCK)
SNDMORE_NOBLOCK: Final = int(zmq.SNDMORE) | NOBLOCK


class OversizedMessage(MessageTooLarge):
    """A ROUTER has dropped a message from ``sender``. Users never see this exception."""

    def __init__(self, reason: str, sender: bytes) -> None:
        super().__init__(reason)
        self.sender = sender


def check_frames(frames: Sequence[bytes], max_frame_bytes: float = MAX_FRAME_BYTES) -> None:
    """Raise ``UsageError`` unless every frame is a ``bytes`` object of at most ``max_frame_bytes``.

    Use this for keys and names. A message's body may also contain other kinds of buffer.
    """
    for frame in frames:
        if not isinstance(frame, bytes):
            raise UsageError(f"a key or name must be bytes, not {type(frame).__name__}: encode it first")
        if len(frame) > max_frame_bytes:
            raise MessageTooLarge(_too_long(len(frame), max_frame_bytes))


def is_buffer(given: Any) -> bool:
    try:
        memoryview(given).release()
    except TypeError:
        return False
    except ValueError:  # A datetime array is a buffer, although memoryview rejects it.
        return True
    return True


def as_frame(given: Any, limit_bytes: float, copy: bool) -> bytes:
    """Convert a buffer to a frame, in C order. Raises ``UsageError`` for an invalid or oversized buffer.

    For a large array or memoryview, the result is a flat view of the same memory, which state machines treat like
    bytes. If ``copy`` is true, writable memory is copied instead.

    Other buffers, such as a bytearray, are always copied. A view would stop the user from resizing or closing them.
    """
    if type(given) is bytes and len(given) <= limit_bytes:
        return given
    numpy = sys.modules.get("numpy")
    is_array = numpy is not None and isinstance(given, numpy.ndarray)
    view = _view_of_array(given) if is_array else _view_of(given)
    if view.nbytes > limit_bytes:
        raise MessageTooLarge(_too_long(view.nbytes, limit_bytes))
    is_shareable_type = is_array or isinstance(given, memoryview | zmq.Frame)
    may_share = is_shareable_type and (not copy or _is_read_only(given))
    if may_share and view.nbytes > MAX_COPIED_BYTES and view.c_contiguous:
        return cast("bytes", view.cast("B"))
    return view.tobytes()


def _view_of(given: Any) -> memoryview:
    try:
        return memoryview(given)
    except TypeError, ValueError:
        raise UsageError(
            f"a frame must be bytes or another buffer, not {type(given).__name__}: encode it first, or pass "
            "codec='json' to both sides"
        ) from None


def _view_of_array(array: Any) -> memoryview:
    if array.dtype.hasobject or hasattr(array, "mask"):
        raise UsageError("an array of objects or a masked array cannot be a frame: its memory is not all of its data")
    flat = sys.modules["numpy"].ascontiguousarray(array).reshape(-1)
    return memoryview(flat.view("u1"))


def _is_read_only(given: Any) -> bool:
    """Whether the underlying memory is immutable. A read-only view of a writable buffer does not count."""
    while given is not None and not isinstance(given, bytes | zmq.Frame):
        if isinstance(given, memoryview):
            given = given.obj
        elif not hasattr(given, "flags") or given.flags.writeable:
            return False
        else:
            given = given.base
    return True


def _too_long(size: int, max_frame_bytes: float) -> str:
    return (
        f"a frame of {size} bytes exceeds max_frame_bytes={max_frame_bytes}: send it in pieces, "
        "or raise the limit on both sides"
    )


# The functions below bypass the Python wrappers of ``zmq.Socket``, which take two thirds of the time of a call.
# They pass all arguments by position: ``send(data, flags, copy)`` and ``recv(flags, copy)``. With ``copy`` false,
# ``recv`` returns a ``zmq.Frame``, which tells whether more frames follow.
#
# That is the fastest way to receive. But pyzmq runs signal handlers when it frees a ``zmq.Frame``, and discards their
# exceptions. So the main thread receives bytes, and passes the few frames whose metadata it needs to ``_retire``.


class TornFlag:
    """Records that an exception has interrupted the sending of a multipart message.

    The message cannot be finished, because pyzmq does not tell whether it has sent the current frame. ZeroMQ would
    append the next message to it, so the socket must be closed.
    """

    is_torn = False


class ByteLimit(Protocol):
    """What a sender needs of connections/send_queues.py."""

    large_bytes: int
    may_be_full: bool

    def admits(self, frames: Frames) -> bool: ...

    def send_last_frame(self, frames: Frames, message_bytes: int) -> None: ...


def sender_of(socket: zmq.Socket[bytes], flag: TornFlag, limit: ByteLimit | None = None) -> Callable[[Frames], None]:
    """Return a function that sends a multipart message without blocking.

    If the message cannot be queued, the function raises ``ZMQError`` before it has sent any frame.
    """
    send: Callable[..., object] = super(zmq.Socket, socket).send

    def send_message(frames: Frames) -> None:
        if limit is not None and limit.may_be_full and not limit.admits(frames):
            return
        message_bytes = 0
        try:
            for frame in frames[:-1]:
                frame_bytes = len(frame)
                message_bytes += frame_bytes
                send(frame, SNDMORE_NOBLOCK, frame_bytes <= MAX_COPIED_BYTES)
            frame = frames[-1]
            frame_bytes = len(frame)
            if limit is None or message_bytes + frame_bytes <= limit.large_bytes:
                send(frame, NOBLOCK, frame_bytes <= MAX_COPIED_BYTES)
            else:
                limit.send_last_frame(frames, message_bytes + frame_bytes)
        except zmq.ZMQError:
            raise
        except BaseException:
            if frames[1:]:
                flag.is_torn = True
            raise

    return send_message


def receiver_of(
    socket: zmq.Socket[bytes],
    max_frame_bytes: float,
    zero_copy_receive: bool = False,
    note_peer_id: Callable[[bytes | None], None] | None = None,
) -> Callable[[int], list[bytes]]:
    """Return a function that takes ``recv`` flags and receives a multipart message.

    If any frame exceeds ``max_frame_bytes``, the function drops the message and raises ``MessageTooLarge``. If
    ``zero_copy_receive`` is true, a large final frame is returned as a read-only view instead of a copy. Single-frame
    messages are always copied. If given, ``note_peer_id`` gets the routing id of each frame's sender, which is slow.
    """
    receive: Callable[..., Any] = super(zmq.Socket, socket).recv
    if note_peer_id is not None:
        receive = partial(_receive_noting_peer_id, receive, note_peer_id)
    if zero_copy_receive:
        return _view_receiver_of(receive, max_frame_bytes)
    get = super(zmq.Socket, socket).get
    get_ident = threading.get_ident
    # Only a ``zmq.Frame`` has the peer's id.
    main_thread = threading.main_thread().ident if note_peer_id is None else None

    def receive_message(flags: int) -> list[bytes]:
        if get_ident() == main_thread:
            data = receive(flags)
            frames = [data]
            longest = len(data)
            while get(RCVMORE):
                data = receive(flags)
                if len(data) > longest:
                    longest = len(data)
                frames.append(data)
        else:
            frame = receive(flags, False)
            data = frame.bytes
            frames = [data]
            longest = len(data)
            while frame.more:
                frame = receive(flags, False)
                data = frame.bytes
                if len(data) > longest:
                    longest = len(data)
                frames.append(data)
        # All frames of an oversized message are read too, to reach the next message.
        if longest > max_frame_bytes:
            raise MessageTooLarge(_too_long(longest, max_frame_bytes))
        return frames

    return receive_message


def _view_receiver_of(receive: Callable[..., Any], max_frame_bytes: float) -> Callable[[int], list[bytes]]:
    main_thread = threading.main_thread().ident

    def receive_with_view(flags: int) -> list[bytes]:
        received = [receive(flags, False)]
        while received[-1].more:
            received.append(receive(flags, False))
        *others, last = received
        is_shared = others and len(last) > MAX_COPIED_BYTES
        if threading.get_ident() == main_thread:
            _retire(others if is_shared else received)
        longest = max(map(len, received))
        if longest > max_frame_bytes:
            raise MessageTooLarge(_too_long(longest, max_frame_bytes))
        return [
            *(frame.bytes for frame in others),
            cast("bytes", last.buffer.toreadonly()) if is_shared else last.bytes,
        ]

    return receive_with_view


def router_receiver_of(
    router: zmq.Socket[bytes], max_frame_bytes: float, seen: dict[bytes, int]
) -> Callable[[int], list[bytes]]:
    """Like ``receiver_of``, but record the file descriptor of each sender whose routing id is not in ``seen``.

    The driver uses those descriptors to measure the progress of large messages on each peer's connection.
    """
    receive = super(zmq.Socket, router).recv
    get = super(zmq.Socket, router).get
    get_ident = threading.get_ident
    main_thread = threading.main_thread().ident

    def receive_message(flags: int) -> list[bytes]:
        # A routing id is never the last frame.
        routing_id = receive(flags)
        if get_ident() == main_thread:
            if routing_id in seen:
                data = receive(flags)
            else:
                frame = receive(flags, False)
                _retire([frame])
                seen[routing_id] = descriptor_of(frame)
                data = frame.bytes
            frames = [routing_id, data]
            longest = len(data)
            while get(RCVMORE):
                data = receive(flags)
                if len(data) > longest:
                    longest = len(data)
                frames.append(data)
        else:
            frame = receive(flags, False)
            if routing_id not in seen:
                seen[routing_id] = descriptor_of(frame)
            data = frame.bytes
            frames = [routing_id, data]
            longest = len(data)
            while frame.more:
                frame = receive(flags, False)
                data = frame.bytes
                if len(data) > longest:
                    longest = len(data)
                frames.append(data)
        if longest > max_frame_bytes:
            raise OversizedMessage(_too_long(longest, max_frame_bytes), routing_id)
        return frames

    return receive_message


def with_routing_id(
    router: zmq.Socket[bytes],
    receive_body: Callable[[int], list[bytes]],
    seen: dict[bytes, int] | None,
    *,
    is_named: bool,
) -> Callable[[int], list[bytes]]:
    """The general form of ``router_receiver_of``, which calls ``receive_body`` for the frames after the routing id.

    With ``is_named``, the routing id carries the sender's authenticated name.
    """
    receive = super(zmq.Socket, router).recv
    main_thread = threading.main_thread().ident

    def receive_message(flags: int) -> list[bytes]:
        frame = receive(flags, False)
        if threading.get_ident() == main_thread:
            _retire([frame])
        routing_id = named_routing_id(frame) if is_named else frame.bytes
        try:
            frames = receive_body(flags)
        except MessageTooLarge as error:
            raise OversizedMessage(str(error), routing_id) from None
        frames.insert(0, routing_id)
        if seen is not None and routing_id not in seen:
            seen[routing_id] = descriptor_of(frame)
        return frames

    return receive_message


def only_if_readable(socket: zmq.Socket[bytes], receive: Callable[[int], list[bytes]]) -> Callable[[int], list[bytes]]:
    """Keep the main thread from receiving a ``zmq.Frame`` from an empty socket, which would free that frame."""
    get: Callable[[int], Any] = super(zmq.Socket, socket).get
    main_thread = threading.main_thread().ident

    def receive_message(flags: int) -> list[bytes]:
        if flags and threading.get_ident() == main_thread and not get(EVENTS) & POLLIN:
            raise zmq.Again
        return receive(flags)

    return receive_message


def _receive_noting_peer_id(
    receive: Callable[..., zmq.Frame], note_peer_id: Callable[[bytes | None], None], *arguments: object
) -> zmq.Frame:
    frame = receive(*arguments)
    if threading.current_thread() is threading.main_thread():
        _retire([frame])
    try:
        note_peer_id(str(frame.get("Identity")).encode())
    except UnicodeDecodeError:  # pyzmq can return only an id that is text.
        note_peer_id(b"")
    except zmq.ZMQError:
        is_inproc = descriptor_of(frame) < 0
        note_peer_id(None if is_inproc else b"")
    return frame


def descriptor_of(frame: zmq.Frame) -> int:
    """Return the file descriptor of the connection on which a frame has arrived, or -1."""
    try:
        return int(frame.get(SRCFD))
    except zmq.ZMQError:  # An inproc connection has no descriptor.
        return -1


# Retired frames are freed once they take this much memory, or else at a driver's next periodic check.
_MAX_RETIRED_BYTES: Final = 4 * 1024 * 1024
_RETIRED_OVERHEAD_BYTES: Final = 4096  # This also limits a batch to about a thousand frames.
_retired_frames: list[zmq.Frame] = []
_retired_bytes = 0


def _retire(frames: list[zmq.Frame]) -> None:
    """Keep the main thread's frames alive, so that another thread frees them."""
    global _retired_bytes  # A process has one main thread.
    if _retired_bytes > _MAX_RETIRED_BYTES:
        free_retired_frames()
    for frame in frames:
        _retired_frames.append(frame)
        _retired_bytes += len(frame) + _RETIRED_OVERHEAD_BYTES


def free_retired_frames() -> None:
    """Free the frames that the main thread has received. Any thread may call this."""
    global _retired_bytes  # A process has one main thread.
    if _retired_frames:
        _retired_bytes = 0
        uninterrupted(_retired_frames.clear)
