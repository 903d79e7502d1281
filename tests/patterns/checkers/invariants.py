"""The invariants of the checkers. Each seed has its own process, which ends at the first violation."""

import enum
import faulthandler
import os
import resource
import sys
import traceback
from typing import NoReturn

MIB = 1024 * 1024
# Only a failing seed waits this long for a condition.
PATIENCE_S = 30.0
# A process may fill a queue and a backlog of about 32 MiB each. The rest allows for the allocator and a busy machine.
MAX_GROWTH_BYTES = 144 * MIB
# With default arguments, a queue may hold this much in addition.
DEFAULT_QUEUE_BYTES = 256 * MIB


class Invariant(enum.Enum):
    RESULTS = "no wrong result"
    ONCE = "healthy work runs once"
    MEMORY = "bounded memory"
    PROGRESS = "progress"
    LOSSES = "each loss is reported"
    SHUTDOWN = "no signal is swallowed, and every object closes"


def fail(invariant: Invariant, reason: str) -> NoReturn:
    """End the process from any thread. Cleaning up could hang, so the parent does that."""
    print(f"VIOLATED ({invariant.value}): {reason}", flush=True)
    if invariant in (Invariant.PROGRESS, Invariant.SHUTDOWN):
        faulthandler.dump_traceback()
    os._exit(1)


def fail_with(error: BaseException) -> NoReturn:
    traceback.print_exception(error)
    fail(Invariant.RESULTS, f"unexpected {error!r:.300}")


def require(condition: object, invariant: Invariant, reason: str) -> None:
    if not condition:
        fail(invariant, reason)


def require_equal(actual: object, expected: object) -> None:
    if actual != expected:
        fail(Invariant.RESULTS, f"got {actual!r:.200} instead of {expected!r:.200}")


def require_bounded(name: str, growth_bytes: int, limit_bytes: int) -> None:
    require(growth_bytes <= limit_bytes, Invariant.MEMORY, f"{name} grew by {growth_bytes // MIB} MiB")


def peak_bytes() -> int:
    """The most memory that this process has used so far."""
    unit_bytes = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes
