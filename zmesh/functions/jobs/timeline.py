"""The latest steps of a job without their results, so that listing them does not read the whole history.

The store cannot read a key without its value. A job with little data needs nothing here: its steps are simply read.
Once it has more, each step also writes its name and times into a ring of keys, in the step's own transaction.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

import msgspec

from zmesh.functions.jobs.status import JobStep
from zmesh.state.protocol.kv_store import KIB, KeyValue, Put

TIMELINE_STEPS: Final = 100  # the latest steps of a job that ``Job.steps`` lists
MAX_UNINDEXED_BYTES: Final = (
    64 * KIB
)  # of all its results; reading so many is as fast as reading the ring
JOB_RECENT: Final = "recent "  # below a job's data, followed by a position in the ring

_NumberedStep = tuple[int, JobStep]
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(list[_NumberedStep]).decode


class Timeline:
    """Writes the ring of one attempt. Its first write has all the latest steps, and each further one a single step."""

    def __init__(self, data_prefix: str) -> None:
        self._prefix = data_prefix + JOB_RECENT
        self._unwritten: deque[_NumberedStep] = deque(maxlen=TIMELINE_STEPS)
        self._count = 0
        self._result_bytes = 0

    def load(self, step: JobStep, result_bytes: int) -> None:
        """Count a step of an earlier attempt."""
        self._unwritten.append((self._count, step))
        self._count += 1
        self._result_bytes += result_bytes

    def add(self, step: JobStep, result_bytes: int) -> Put | None:
        """Count a new step. Returns the write that belongs in its transaction, if any."""
        self.load(step, result_bytes)
        if self._result_bytes <= MAX_UNINDEXED_BYTES:
            return None
        put = Put(f"{self._prefix}{self._count % TIMELINE_STEPS}", _encode(list(self._unwritten)))
        self._unwritten.clear()
        return put


def latest_steps(ring: Iterable[KeyValue]) -> list[JobStep]:
    """The steps in the keys that a ``Timeline`` has written."""
    steps: dict[int, JobStep] = {}
    for entry in sorted(ring, key=lambda entry: entry.mod_revision):
        steps.update(_decode(entry.value))
    return [steps[number] for number in sorted(steps)[-TIMELINE_STEPS:]]
