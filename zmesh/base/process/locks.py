"""Holds a thread's lock in code that Ctrl-C can interrupt.

A signal handler's exception may come at any instruction, so neither ``with lock:`` nor ``finally`` is sure to release a
lock: the exception can come just before the release. The functions below rely on three rules instead:

- Only a thread's outermost call acquires the lock. A reentrant lock knows its owner, so a repeated release is refused,
  and cannot take the lock from an outer call or from another thread.
- A second exception handler repeats the release, in case the first was interrupted. It calls nothing else first.
- No ``try`` block begins and no loop runs in the frame that holds the lock. Python leaves some of their instructions
  out of the enclosing ``try`` block.
"""

from __future__ import annotations

from _thread import RLock
from collections.abc import Callable


def call_locked[*Arguments, Result](
    lock: RLock, function: Callable[[*Arguments], Result], *arguments: *Arguments
) -> Result:
    """Call ``function`` while holding ``lock``. No exception of a signal handler can leave the lock held."""
    if lock._is_owned():  # type: ignore[attr-defined]  # ``threading.Condition`` relies on it too.
        return function(*arguments)
    try:
        try:
            lock.acquire()
            result = function(*arguments)
            lock.release()
        except BaseException:
            release_if_held(lock)
            raise
    except BaseException:
        try:  # noqa: SIM105  # A further signal could interrupt a function before the release.
            lock.release()
        except RuntimeError:
            pass
        raise
    return result


def call_locked_within[Result](lock: RLock, timeout_s: float, function: Callable[[], Result]) -> Result | None:
    """Like ``call_locked``, but return None if another thread keeps the lock for ``timeout_s``."""

    def call() -> Result | None:
        if not lock.acquire(timeout=timeout_s):
            return None
        return function()

    if lock._is_owned():  # type: ignore[attr-defined]  # as above
        return function()
    try:
        try:
            result = call()
        finally:
            release_if_held(lock)
    except BaseException:
        try:  # noqa: SIM105  # as above
            lock.release()
        except RuntimeError:
            pass
        raise
    return result


def release_if_held(lock: RLock) -> None:
    if lock._is_owned():  # type: ignore[attr-defined]  # as above
        lock.release()
