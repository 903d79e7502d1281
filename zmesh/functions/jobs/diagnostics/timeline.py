"""Stores summaries of a job's latest steps, so that ``Job.steps`` need not read the job's whole history.

The store cannot read a key without its value, so listing steps would also fetch their results. That is fine for a job
with little data. Once a job exceeds ``MAX_UNINDEXED_BYTES``, the transaction that stores a step also writes a short
summary of it. The summaries go into a *ring* of keys, "recent 0" to "recent 99", which are reused in rotation.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

import msgspec

from zmesh.functions.jobs.status import JobStep
from zmesh.state.protocol.kv_store import KIB, KeyValue, Put

# ``Job.steps`` lists this many of a job's latest steps.
TIMELINE_STEPS: Final = 100
# A job needs no ring while all its steps together are this small, because reading them is just as fast.
MAX_UNINDEXED_BYTES: Final = 64 * KIB
# A preview must be short, because the previews of all listed steps share one transaction with the job's result.
PREVIEW_BYTES: Final = 300
# The ``repr`` of a larger result would block the event loop.
MAX_REPR_INPUT_BYTES: Final = 64 * KIB
# The ring's keys are below a job's data: this prefix, followed by a position.
JOB_RECENT: Final = "recent "

_NumberedStep = tuple[int, JobStep]
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(list[_NumberedStep]).decode


class Timeline:
    """Writes the ring for one attempt. The first write has all the latest steps, and later writes only new steps.

    Each write goes to the position ``number of steps % TIMELINE_STEPS``. So by the time a key is overwritten, its steps
    are too old to be listed.
    """

    def __init__(self, data_prefix: str) -> None:
        self._prefix = data_prefix + JOB_RECENT
        self._step_keys: set[str] = set()
        self._unwritten: deque[_NumberedStep] = deque(maxlen=TIMELINE_STEPS)
        self._bytes = 0

    def add(self, key: str, step: JobStep, size: int) -> None:
        """Count a step that is stored under this key, or is about to be."""
        if key not in self._step_keys:
            self._unwritten.append((len(self._step_keys), step))
            self._step_keys.add(key)
            self._bytes += size

    def next_write(self) -> Put | None:
        """Return the write to add to the job's next transaction, if any. Call ``mark_written`` after the commit."""
        if self._bytes <= MAX_UNINDEXED_BYTES or not self._unwritten:
            return None
        return Put(f"{self._prefix}{len(self._step_keys) % TIMELINE_STEPS}", _encode(list(self._unwritten)))

    def mark_written(self) -> None:
        if self._bytes > MAX_UNINDEXED_BYTES:
            self._unwritten.clear()


def preview_of(result: object, size: int) -> str:
    """Return the text for ``JobStep.result``. ``size`` is the size of the stored result in bytes.

    The text is made from the ``repr``, in which a class can mask its secrets. The stored form would reveal them.
    """
    is_complete = size <= MAX_REPR_INPUT_BYTES
    text = f"<{type(result).__name__}>"
    try:
        if is_complete:
            text = repr(result)
        elif type(result) is str:
            text = repr(result[:PREVIEW_BYTES])
    except Exception:  # noqa: BLE001  # A user's ``__repr__`` can raise anything.
        is_complete = False
    data = text.encode(errors="replace")
    if is_complete and len(data) <= PREVIEW_BYTES:
        return data.decode()
    return f"{data[:PREVIEW_BYTES].decode(errors='ignore')}... ({size:,} bytes)"


def latest_steps(ring: Iterable[KeyValue]) -> list[JobStep]:
    """The steps in the keys that a ``Timeline`` has written."""
    steps: dict[int, JobStep] = {}
    for entry in sorted(ring, key=lambda entry: entry.mod_revision):
        steps.update(_decode(entry.value))
    return [steps[number] for number in sorted(steps)[-TIMELINE_STEPS:]]
