"""Holds a thread's lock in code that Ctrl-C can interrupt."""

from __future__ import annotations

from _thread import RLock
from collections.abc import Callable


def call_locked[*Arguments, Result](
    lock: RLock, function: Callable[[*Arguments], Result], *arguments: *Arguments
) -> Result:
    """Call ``function`` while holding ``lock``. No exception of a signal handler can leave the lock held.

    ``with lock:`` lacks that guarantee in Python 3.14, which can run a handler between the acquisition and the block
    (python/cpython#148874). The lock is reentrant, because only such a lock refuses a release by another thread.
    """
    try:
        lock.acquire()
        return function(*arguments)
    finally:
        try:  # noqa: SIM105  # Ctrl-C could interrupt ``suppress``.
            lock.release()
        except RuntimeError:  # Ctrl-C has ended the wait for the lock.
            pass
