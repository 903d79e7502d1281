"""What every decoder must do where a message ends too early, or continues."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgpack
import pytest

from zmesh.errors import ProtocolViolation


def check_ends(decode: Callable[[bytes], Any], data: bytes, meaning: Sequence[Any]) -> None:
    """A message that is cut, or followed by another byte, is refused. Surplus elements are skipped."""
    for end in range(len(data)):
        with pytest.raises(ProtocolViolation):
            decode(data[:end])
    with pytest.raises(ProtocolViolation):
        decode(data + b"\0")
    assert decode(msgpack.packb([*meaning, "later"])) == decode(data)
