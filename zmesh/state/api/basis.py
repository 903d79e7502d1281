"""What a write is based on, which tells an update from an overwrite (docs/reference/state.md#updates)."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final

from msgspec import Struct, ValidationError, convert

from zmesh.base.model import ConsistencyLevel, DistributedState
from zmesh.errors import UsageError
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.crdt import VectorClock

# The only entry that zmesh sets in the vector clock of a STRONG value: the revision of its last write.
REVISION: Final = "strong"


class WriteKind(enum.IntEnum):
    """How a write treats the values that its writer has not seen. The numbers are part of the client protocol.

    Below STRONG, a key's conflict policy takes precedence: every write then leaves those values to the policy.
    """

    # The write replaces them.
    OVERWRITE = 0
    # The write raises ``ConcurrentWrites``. An update is the first write that is based on a read.
    UPDATE = 1
    # The write keeps them as siblings. Its clock comes from no read: the program has built it, or passed ``seen=[]``.
    KEEP_UNSEEN = 2


class Basis(Struct, frozen=True, omit_defaults=True):
    """What a write is based on."""

    kind: WriteKind = WriteKind.OVERWRITE
    # The joined vector clocks of the states that the writer has seen, or None for a blind write.
    seen: dict[str, int] | None = None

    @property
    def revision(self) -> int | None:
        """The revision that a STRONG key must still have, where 0 stands for absent. None if any will do."""
        if self.seen is None:
            return None
        has_seen_no_value = not self.seen
        if self.kind is WriteKind.UPDATE or has_seen_no_value:
            return self.seen.get(REVISION, 0)
        return None


BLIND: Final = Basis()


class TrackedClock(dict[str, int]):
    """The ``vector_clock`` of a state that zmesh has returned. It remembers the writes that were based on the state.

    Two readers of a value get equal states, which even have the same ``agent_id``: that of the last writer. Only the
    identity of the clock tells a second reader, who must be refused, from a reader who writes for the second time.
    Shallow copies of a state share its clock, and so count as one reader.
    """

    # The key that the state was returned for. A program may change ``state_id`` to copy the value to another key.
    key = ""
    # Whether the next write is an update: the state is the result of a read or an update, and has not been written.
    is_unwritten = True
    # Whether the clock is a deserialized or deep copy, whose ``written`` lacks the writes of the original.
    is_copy = False

    def __init__(self, *counters: Any) -> None:
        super().__init__(*counters)
        # The last write on this basis for each (node, agent id). The node records it, so a client's stays empty.
        self.written: dict[tuple[str, int], Dot] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        return TrackedClock, (dict(self),), {"key": self.key, "is_unwritten": self.is_unwritten, "is_copy": True}


def track(state: DistributedState) -> TrackedClock:
    """Return the clock of a state that comes from zmesh. If it was serialized, the state gets a new tracked clock."""
    clock = state.vector_clock
    if not isinstance(clock, TrackedClock):
        clock = state.vector_clock = TrackedClock(clock)
        clock.key = state.state_id
        clock.is_copy = True
    return clock


@contextmanager
def based_on(seen: Sequence[DistributedState] | None) -> Iterator[Basis]:
    """Yield the basis of a write that follows the states ``seen``. They count as written unless the block raises."""
    if seen is None:
        yield BLIND
        return
    returned = [state for state in seen if _comes_from_zmesh(state)]
    if not returned:
        yield Basis(WriteKind.KEEP_UNSEEN, joined_clocks(seen))
        return

    unwritten = []
    for state in returned:
        clock = track(state)
        if clock.is_unwritten and clock.key == state.state_id:
            # This is noted before the write, because the reader may begin its next write without waiting for this one.
            clock.is_unwritten = False
            unwritten.append(clock)
    kind = WriteKind.UPDATE if unwritten else WriteKind.OVERWRITE
    try:
        yield Basis(kind, joined_clocks(seen))
    except BaseException:
        # Otherwise, a refused update would overwrite the key when it is repeated.
        for clock in unwritten:
            clock.is_unwritten = True
        raise


def _comes_from_zmesh(state: DistributedState) -> bool:
    """Whether zmesh has returned a state's clock, which may have been copied or serialized since."""
    clock = state.vector_clock
    has_revision = state.consistency_level is ConsistencyLevel.STRONG and REVISION in clock
    return isinstance(clock, TrackedClock) or has_revision or any(map(is_replica_id, clock))


def is_replica_id(name: str) -> bool:
    """Whether an entry of a vector clock has the form ``NODE~SUFFIX``, which zmesh uses below STRONG."""
    return "~" in name


def checked_clock(clock: Mapping[str, int]) -> dict[str, int]:
    """Validate a clock that a program has passed, because it is stored and sent with a write. Raises ``UsageError``."""
    try:
        return convert(clock, VectorClock)
    except ValidationError as error:
        raise UsageError(
            "vector_clock must come from a value that was read, or map strings to positive integers, not "
            f"{clock!r:.80} ({error})"
        ) from None


def joined_clocks(states: Iterable[DistributedState]) -> dict[str, int]:
    """Return the vector clock that covers those of all ``states``."""
    clock: dict[str, int] = {}
    for state in states:
        for replica_id, counter in state.vector_clock.items():
            clock[replica_id] = max(counter, clock.get(replica_id, 0))
    return clock
