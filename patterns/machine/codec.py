"""Converts the user's messages to and from frames. A message is raw bytes by default, or a value with ``codec=``."""

from __future__ import annotations

import importlib
import json
import logging
import math
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeAlias, TypeVar

from zmesh.base.public import exported_from
from zmesh.errors import ConfigurationError, PeerError, UsageError
from zmesh.patterns.machine.frames import as_frame, is_buffer
from zmesh.patterns.machine.generics import StaticGeneric
from zmesh.patterns.machine.loss_reporter import LossReporter
from zmesh.patterns.machine.protocol import Frames

logger = logging.getLogger("zmesh.patterns")

Body = Any  # The user sees a message as a list of frames or, with a codec, as one value.

# The type of what an object receives.
Value = TypeVar("Value", default=Any)

UNDECODABLE: Final = "a message on the topic %(topic).200r was dropped: %(reason)r"
# These are the numpy ``dtype.kind`` codes of arrays that can be rebuilt from a dtype name, a shape and raw bytes.
PLAIN_DTYPE_KINDS: Final = "biufcmMSU"


@exported_from("zmesh.patterns")
@dataclass(frozen=True, slots=True)
class Json(StaticGeneric[Value]):
    """A ``codec`` for typed values as JSON: ``codec=Json(Order)``."""

    kind: type[Value] | object = Any
    """The type that received values are validated against."""


# The argument ``codec``. ``object`` stands for None, the names of formats, and annotations such as ``int | None``.
CodecChoice: TypeAlias = type[Value] | Json[Value] | object


class FrameCodec(Generic[Value]):
    """The default codec, which sends buffers and receives lists of ``bytes``."""

    # If true, a message is one value, and ``decode`` accepts a memoryview as the last frame.
    encodes_values = False

    def __init__(self, max_frame_bytes: int) -> None:
        if not isinstance(max_frame_bytes, int):
            raise ConfigurationError(f"max_frame_bytes={max_frame_bytes!r} must be a whole number")
        self.limit_bytes = max_frame_bytes if max_frame_bytes >= 0 else math.inf

    def encode(self, arguments: Sequence[Any], copy: bool = False) -> Frames:
        """Convert a call's arguments to frames. Raises ``UsageError`` if they cannot be sent.

        With ``copy``, writable buffers are copied, so the caller may change them afterwards.
        """
        limit_bytes = self.limit_bytes
        # Usually all arguments are valid ``bytes``, and are returned as they are.
        for frame in arguments:
            if type(frame) is not bytes or len(frame) > limit_bytes:
                return [as_frame(argument, limit_bytes, copy) for argument in arguments]
        if not arguments:
            raise UsageError("a message must have at least one frame: pass b'' for an empty one")
        return arguments

    def encode_body(self, body: Body) -> Frames:
        """Convert a handler's reply or a pipeline's task to frames. Raises ``UsageError`` if it cannot be sent."""
        if type(body) is list:
            return self.encode(body)
        if type(body) is bytes or is_buffer(body):
            return self.encode((body,))
        if not isinstance(body, Sequence) or isinstance(body, str):
            raise UsageError(
                f"a reply or task must be bytes or a list of bytes, not {type(body).__name__}: encode it first, "
                "or pass codec='json' to both sides"
            )
        return self.encode(body)

    def decode(self, frames: Frames) -> Value:
        """Convert frames to the user's message. Raises ``PeerError`` if the frames are invalid for this codec."""
        return frames  # type: ignore[return-value]  # Without a codec, ``Value`` is ``Any``.

    def decode_published(self, topic: bytes, frames: Frames, losses: LossReporter) -> list[Any]:
        """Decode a published message, and return ``[value]``.

        For an invalid message, report the loss and return ``[]``.
        """
        try:
            return [self.decode(frames)]
        except PeerError as error:
            losses.add(UNDECODABLE, topic=topic, reason=str(error))
            losses.report(time.monotonic())
            return []

    def encode_frame(self, value: Any) -> bytes:
        """Encode a value as one frame that shares no memory with the value. Raises ``UsageError``."""
        return bytes(as_frame(value, self.limit_bytes, copy=True))

    def decode_frame(self, frame: bytes) -> Any:
        return frame


class ValueCodec(FrameCodec[Any]):
    """A codec that sends one value per message, and validates each received value.

    Values are serialized like the arguments of zmesh functions. A numpy array is sent as two frames instead: a JSON
    header with the dtype and shape, followed by the raw data.
    """

    encodes_values = True

    def __init__(self, max_frame_bytes: int, kind: object, *, as_json: bool) -> None:
        from zmesh.serialization import encoding  # The lazy import speeds up programs that send only bytes.

        super().__init__(max_frame_bytes)
        self._encoding = encoding
        self._kind = kind
        self._as_json = as_json
        try:
            self._reader = encoding.reader_of(kind)
        except encoding.Mismatch as error:
            raise ConfigurationError(f"codec={encoding.name_of(kind)} cannot be used: {error}") from None
        self._write = encoding.message_writer(self._reader, as_json=as_json)

    def encode(self, arguments: Sequence[Any], copy: bool = False) -> Frames:
        if len(arguments) != 1:
            raise UsageError(f"with a codec, a message is one value, not {len(arguments)}: put them into a list")
        (value,) = arguments
        numpy = sys.modules.get("numpy")
        if numpy is not None and type(value) is numpy.ndarray and value.dtype.kind in PLAIN_DTYPE_KINDS:
            header = json.dumps({"dtype": value.dtype.str, "shape": value.shape}).encode()
            return super().encode((header, value), copy)
        return [self.encode_frame(value)]

    def encode_body(self, body: Body) -> Frames:
        return self.encode((body,))

    def decode(self, frames: Frames) -> Body:
        if len(frames) == 2:
            return self._validate_array(_array_of(*frames))
        if len(frames) != 1:
            raise PeerError(f"expected one value, but the message has {len(frames)} frames: {_SAME_CODEC}")
        return self.decode_frame(frames[0])

    def encode_frame(self, value: Any) -> bytes:
        try:
            return as_frame(self._write(value), self.limit_bytes, copy=False)
        except self._encoding.Mismatch as error:
            raise UsageError(f"cannot serialize this value: {error}") from None

    def decode_frame(self, frame: bytes) -> Any:
        try:
            return self._reader.read(frame, as_json=self._as_json)
        except self._encoding.Mismatch as error:
            expected = "JSON" if self._as_json else "MessagePack"
            is_typed = self._kind is not Any
            wanted = f"a valid {self._encoding.name_of(self._kind)} as {expected}" if is_typed else f"valid {expected}"
            is_json = not self._as_json and frame[:1] in (b"{", b"[")
            advice = f"; it looks like JSON, so {_SAME_CODEC}" if is_json else ""
            raise PeerError(f"the message is not {wanted}: {error}{advice}") from None

    def _validate_array(self, array: Any) -> Any:
        """Convert the array to the expected type.

        Converting copies the data, so first convert only an empty slice. If that leaves the dtype unchanged, the array
        already has the expected type, and is returned as it is.
        """
        if self._kind is Any:
            return array
        if self._reader.reads_array and array.ndim > 0:
            with suppress(self._encoding.Mismatch):
                if self._reader.read(self._encoding.write(array[:0])).dtype == array.dtype:
                    return array
        try:
            return self._reader.read(self._encoding.write(array))
        except self._encoding.Mismatch as error:
            raise PeerError(f"the array is not a valid {self._encoding.name_of(self._kind)}: {error}") from None


_SAME_CODEC: Final = "give both sides the same codec"


def _array_of(header: bytes, data: bytes) -> Any:
    """Return a read-only numpy array that shares the memory of ``data``. Raises ``PeerError`` for invalid input."""
    try:
        described = json.loads(header)
        numpy = importlib.import_module("numpy")  # numpy is an optional dependency.

        dtype = numpy.dtype(described["dtype"])
        if dtype.kind not in PLAIN_DTYPE_KINDS:
            raise ValueError(dtype)
        return numpy.frombuffer(data, dtype).reshape(described["shape"])
    except ImportError:
        raise PeerError("the message is a numpy array: install numpy to receive it") from None
    except ValueError, TypeError, LookupError, OverflowError, RecursionError, SyntaxError:
        raise PeerError(f"expected one value, but the message has 2 frames that are no array: {_SAME_CODEC}") from None


def codec_of(given: object, max_frame_bytes: int) -> FrameCodec[Any]:
    """Create the codec that a ``codec=`` argument selects. Raises ``ConfigurationError`` if it is invalid."""
    if given is None:
        return FrameCodec(max_frame_bytes)
    if isinstance(given, Json):
        return ValueCodec(max_frame_bytes, given.kind, as_json=True)
    if given is Json or (isinstance(given, str) and given in ("json", "msgpack")):
        return ValueCodec(max_frame_bytes, Any, as_json=given != "msgpack")
    # Annotations such as ``list[int]`` and ``int | None`` are no classes, but instances from these modules.
    is_annotation = isinstance(given, type) or type(given).__module__ in ("types", "typing", "typing_extensions")
    if not is_annotation:
        raise ConfigurationError(f"codec={given!r} must be 'json', 'msgpack', a type such as Order, or Json(Order)")
    return ValueCodec(max_frame_bytes, given, as_json=False)
