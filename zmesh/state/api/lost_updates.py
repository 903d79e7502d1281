"""Warns when ``sync_state`` overwrites a STRONG value that its writer has not read."""

from __future__ import annotations

from typing import Any, Final

from zmesh.base.model import DistributedState

# The only entry that zmesh sets in the vector clock of a STRONG value: the revision of its last write.
REVISION: Final = "strong"
# No further key is reported after this many, which limits both the memory and the log.
MAX_REPORTED_KEYS: Final = 1024


class StrongClock(dict[str, int]):
    """The ``vector_clock`` of a STRONG value that zmesh has returned.

    A writer may read once and write many times, which loses nothing. Two readers get equal states, so only their own
    clock objects tell that case from a lost update.
    """

    # The latest version that this reader has read or written.
    known_version = 0

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


def track_reader(state: DistributedState) -> None:
    """Give a STRONG state that is returned to the user its own ``StrongClock``."""
    clock = StrongClock(state.vector_clock)
    clock.known_version = state.version
    state.vector_clock = clock


class LostUpdates:
    """Logs the first lost update of each key, for one node or client."""

    def __init__(self) -> None:
        self._reported: set[str] = set()

    def check(self, given: DistributedState, written: DistributedState) -> None:
        """Warn if ``given`` comes from a read, and the version of ``written`` shows another write since then."""
        clock = given.vector_clock
        if isinstance(clock, StrongClock):
            known_version = clock.known_version
            clock.known_version = written.version
        elif clock and given.version and REVISION in clock:
            known_version = given.version  # The state has been serialized since it was read.
        else:
            return
        key = given.state_id
        if written.version <= known_version + 1 or key in self._reported or len(self._reported) >= MAX_REPORTED_KEYS:
            return
        self._reported.add(key)
        # A blocking client starts faster without this module.
        import logging

        logging.getLogger("zmesh.state").warning(
            "an update of the STRONG key %r was lost: a write that is based on version %d has replaced version %d; "
            "pass check_version=True, and read the key again after ConcurrentWrites",
            key,
            known_version,
            written.version - 1,
        )
