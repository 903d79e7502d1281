"""The stored form of a job's output (docs/spec/15-jobs.md), and its limits.

The *output* is the sequence of values that a job passes to ``Context.emit``. Its items have positions that count from
1, and are stored in batches. Each batch is one key below the job's data, and never changes. The key is named after the
batch's last position, as in "output 000000000042". So a reader that has seen position N gets exactly the batches with
later items by reading the keys after ``batch_name(N)``.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from zmesh.errors import MessageTooLarge
from zmesh.serialization.encoding import Mismatch, write

JOB_OUTPUT: Final = "output "
# This limit on one emitted value ensures that its batch fits into one value of the store.
MAX_EMITTED_BYTES: Final = 256 * 1024
# The total is limited because a job that resumes reads all of its output.
MAX_OUTPUT_BYTES: Final = 32 * 1024 * 1024
# Batches are often tiny, so the limits also count the memory that a replica needs for a key.
BATCH_OVERHEAD_BYTES: Final = 512


class OutputItem(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One item of the output: an emitted value, or a notice that earlier items are withdrawn.

    ``scope``, ``step`` and ``task`` identify the code that has emitted the value. A notice lists the withdrawn
    positions in ``supersedes``, for example when a failed step starts over.
    """

    scope: str
    step: str
    task: bytes = b""
    json: bytes = b"null"
    supersedes: tuple[int, ...] = ()


_decode: Final = msgspec.msgpack.Decoder(list[OutputItem]).decode


def batch_name(last_position: int) -> str:
    return f"{JOB_OUTPUT}{last_position:012d}"


def read_batch(key: str, value: bytes) -> Iterator[tuple[int, OutputItem]]:
    """The items of a batch, with their positions."""
    items = _decode(value)
    _, _, last_position = key.rpartition(" ")
    return enumerate(items, start=int(last_position) - len(items) + 1)


def encode_emitted(value: object) -> bytes:
    """Encode a value of ``Context.emit`` as JSON. Raises ``TypeError`` and ``MessageTooLarge``."""
    try:
        json = write(value, as_json=True)
    except Mismatch as error:
        raise TypeError(f"context.emit() needs a value that can be serialized as JSON: {error}") from None
    if len(json) > MAX_EMITTED_BYTES:
        raise MessageTooLarge(
            f"the emitted value has {len(json):,} bytes as JSON, but can have at most {MAX_EMITTED_BYTES:,}: emit it "
            "in parts, or return it as a result"
        )
    return json
