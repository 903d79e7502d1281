"""The input and the output of the consistency checkers.

A *call*, such as ``Put("x", 1)``, says what a client has asked a store to do. An ``Operation`` adds the client, the
result, and the times of the start and the end. A test records its operations in a ``History``, and passes them to a
checker, which returns a ``Verdict``.
"""

from __future__ import annotations

import enum
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from itertools import count
from math import inf
from typing import Any, Final

from msgspec import Struct

from zmesh.base.public import exported_from
from zmesh.errors import UsageError


class NoResult(enum.Enum):
    """Stands for the result where there was none."""

    FAILED = "failed"  # The call had no effect, and never will.
    UNKNOWN = "unknown"  # No answer came, so the call may take effect at any later time, or never.


FAILED: Final = NoResult.FAILED
UNKNOWN: Final = NoResult.UNKNOWN


@exported_from("zmesh.testing.histories")
class Operation(Struct, frozen=True):
    """What one client asked, what the answer was, and when. Calls and results are hashable.

    All times must come from one clock, or be event numbers. If one operation ends exactly when another starts, the two
    count as concurrent. If the outcome is unknown, ``ended_at`` is ignored.
    """

    client: str
    # The built-in models expect one of the call classes below.
    call: Any
    result: Any
    started_at: float
    ended_at: float = inf

    def __post_init__(self) -> None:
        if self.ended_at < self.started_at:
            raise UsageError(f"an operation ends before it starts: {self}")

    def __str__(self) -> str:
        result = self.result.value if isinstance(self.result, NoResult) else repr(self.result)
        end = "..." if self.ended_at == inf else f"{self.ended_at:g}"
        return f"[{self.started_at:g} to {end}] {self.client}: {self.call} -> {result}"


@exported_from("zmesh.testing.histories")
class Recorded:
    """A call that is in progress. Set ``result`` if it has one."""

    def __init__(self) -> None:
        self.result: Any = None

    def fail(self) -> None:
        """Say that the call was refused: it had no effect, and never will."""
        self.result = FAILED


@exported_from("zmesh.testing.histories")
class History:
    """Records the calls of the clients in one process or one simulation. Events are numbered, so no two coincide."""

    def __init__(self) -> None:
        self._event_numbers = count(1)
        self._operations: list[Operation] = []
        # This maps the start of each call in progress to (client, call).
        self._open: dict[int, tuple[str, Any]] = {}

    @contextmanager
    def call(self, client: str, call: Any) -> Iterator[Recorded]:
        """Record the call that the block makes. If the block raises or never ends, the outcome is unknown.

        If the call certainly had no effect, call ``fail`` on the ``Recorded`` object that the block receives.
        """
        recorded = Recorded()
        started_at = next(self._event_numbers)
        self._open[started_at] = client, call
        try:
            yield recorded
        except BaseException:
            if recorded.result is not FAILED:
                recorded.result = UNKNOWN
            raise
        finally:
            del self._open[started_at]
            self._operations.append(Operation(client, call, recorded.result, started_at, next(self._event_numbers)))

    @property
    def operations(self) -> list[Operation]:
        """All calls so far, in the order in which they started."""
        unended = [Operation(client, call, UNKNOWN, at) for at, (client, call) in self._open.items()]
        return sorted(self._operations + unended, key=lambda operation: operation.started_at)


@exported_from("zmesh.testing.histories")
class Answer(enum.Enum):
    """The answer of a checker."""

    HOLDS = "holds"
    VIOLATED = "violated"
    UNDECIDED = "undecided"  # The search has reached its limit.


@exported_from("zmesh.testing.histories")
class Verdict(Struct, frozen=True):
    """The result of a check. It is true only if the history holds, so a test can ``assert verdict, str(verdict)``.

    ``operations`` are the fewest found that contradict each other. The text lists them too.
    """

    answer: Answer
    text: str = ""
    operations: tuple[Operation, ...] = ()

    def __bool__(self) -> bool:
        return self.answer is Answer.HOLDS

    def __str__(self) -> str:
        return f"{self.answer.value}: {self.text}" if self.text else self.answer.value

    def __repr__(self) -> str:
        # pytest shows this text when ``assert check_linearizability(...)`` fails.
        return str(self)


# -- the calls that the checkers know ----------------------------------------------------------------------------------

# Keys, values and messages are anything hashable.


class PrintableCall:
    """A mixin that prints a call without its field names, as in ``Put('x', 1)``."""

    __slots__: tuple[str, ...] = ()

    def __str__(self) -> str:
        values = [repr(getattr(self, name)) for name in self.__slots__]
        return f"{type(self).__name__}({', '.join(values)})"


@exported_from("zmesh.testing.histories")
class Put(Struct, PrintableCall, frozen=True):
    """Write a value. The result does not matter."""

    key: Hashable
    value: Hashable


@exported_from("zmesh.testing.histories")
class Get(Struct, PrintableCall, frozen=True):
    """Read a value. The result is None for an absent key."""

    key: Hashable


@exported_from("zmesh.testing.histories")
class Delete(Struct, PrintableCall, frozen=True):
    """Delete a key. The result is whether it was there, or None if the store does not say."""

    key: Hashable


@exported_from("zmesh.testing.histories")
class CompareAndSet(Struct, PrintableCall, frozen=True):
    """Write ``value`` if the present value is ``expected``.

    None stands for an absent key. The result is whether the value was written.
    """

    key: Hashable
    expected: Hashable
    value: Hashable


@exported_from("zmesh.testing.histories")
class Acquire(Struct, PrintableCall, frozen=True):
    """Take the lock. The result is a fencing token, a number, or None if another client has the lock."""

    key: Hashable


@exported_from("zmesh.testing.histories")
class Release(Struct, PrintableCall, frozen=True):
    """Give the lock back. The result is whether this client had it.

    A lock with a lease may end by itself. Record that as a ``Release`` by its holder with an unknown outcome, which
    started when the holder stopped relying on the lock.
    """

    key: Hashable


@exported_from("zmesh.testing.histories")
class Send(Struct, PrintableCall, frozen=True):
    """Send a message to other clients.

    Whatever the sender has seen so far causally precedes whatever they do after receiving the message.
    """

    message: Hashable


@exported_from("zmesh.testing.histories")
class Receive(Struct, PrintableCall, frozen=True):
    """Receive the message of a ``Send``."""

    message: Hashable


@exported_from("zmesh.testing.histories")
class Append(Struct, PrintableCall, frozen=True):
    """Append a unique element to a list. The result does not matter."""

    key: Hashable
    element: Hashable


@exported_from("zmesh.testing.histories")
class ReadList(Struct, PrintableCall, frozen=True):
    """Read a list. The result is a tuple."""

    key: Hashable


@exported_from("zmesh.testing.histories")
class WriteVersion(Struct, PrintableCall, frozen=True):
    """Write a key. The result is the new version, such as a revision: a number greater than all before."""

    key: Hashable


@exported_from("zmesh.testing.histories")
class ReadVersion(Struct, PrintableCall, frozen=True):
    """Read a key. The result is its version, 0 if it is absent. Keys with versions are never deleted."""

    key: Hashable


@exported_from("zmesh.testing.histories")
class Transaction(Struct, PrintableCall, frozen=True):
    """Run several steps atomically. The result is a tuple with the result of each step.

    Use each key either as a list or with versions, never in both ways.
    """

    steps: tuple[Append | ReadList | WriteVersion | ReadVersion, ...]
