"""The timeouts of operations on shared state, and of watches.

An operation that cannot reach the store in time raises ``MinorityPartition``. A job normally retries such a call
automatically. But if the user has passed ``timeout_s``, the job's code must see the error, so the error is marked.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Final, NamedTuple

from zmesh.base.limits import DefaultTimeout
from zmesh.errors import MinorityPartition, RequestTimeout

# A watch waits at least this long for the current value, because the first use of a store creates the store.
FIRST_VALUE_S: Final = 30.0
# The default of ``timeout_s`` has its own subclass of float, to tell it from a 5.0 that the user has passed.
TIMEOUT_S: Final[float] = DefaultTimeout(5.0)


class _UserTimeoutMarker(AbstractContextManager[object, None]):
    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, MinorityPartition):
            error.has_user_timeout = True
            # If the job does not catch the error, it waits and runs again, without counting a failed attempt.
            error.is_outage_timeout = True


# Every read and write enters one of these context managers. They have no state, so all operations share them.
_MARKER: Final = _UserTimeoutMarker()
_NO_MARKER: Final = nullcontext()


def marking_user_timeout(timeout_s: float | None) -> AbstractContextManager[object, None]:
    """Return a context manager that marks an escaping ``MinorityPartition``, if the user has chosen this timeout."""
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
