"""The timeouts of operations on shared state, and of watches.

The default timeout is a ``DefaultTimeout``, so that it can be told from an equal number that the user has passed. If a
timeout that the user has chosen expires, the error is marked, and higher layers can respect that choice.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Final, NamedTuple

from zmesh.base.limits import DefaultTimeout
from zmesh.errors import MinorityPartition, RequestTimeout

# A watch waits at least this long for the current value, because the first use of a store creates the store.
FIRST_VALUE_S: Final = 30.0


TIMEOUT_S: Final[float] = DefaultTimeout(5.0)


class _UserTimeoutMarker(AbstractContextManager[object, None]):
    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, MinorityPartition):
            error.has_user_timeout = True
            error.is_outage_timeout = True


# Every read and write enters one of these context managers. They have no state, so all operations share them.
_MARKER: Final = _UserTimeoutMarker()
_NO_MARKER: Final = nullcontext()


def marking_user_timeout(timeout_s: float | None) -> AbstractContextManager[object, None]:
    """Set ``has_user_timeout`` on a ``MinorityPartition`` if the user has chosen this timeout."""
    return _NO_MARKER if timeout_s is None or isinstance(timeout_s, DefaultTimeout) else _MARKER


class WatchTimeout(NamedTuple):
    """How long the reader of a watch waits for each item."""

    key: str = ""
    timeout_s: float | None = None
    starts_with_value: bool = True

    @property
    def first_s(self) -> float | None:
        """The timeout for the first item. If that item is the current value, it gets at least ``FIRST_VALUE_S``."""
        if self.timeout_s is None or not self.starts_with_value:
            return self.timeout_s
        return max(self.timeout_s, FIRST_VALUE_S)

    def error(self) -> RequestTimeout:
        return RequestTimeout(f"the watch of {self.key!r} has ended, as it saw no change for {self.timeout_s:g} s")
