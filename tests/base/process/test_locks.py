"""``call_locked`` holds its lock during the call, and releases it wherever Ctrl-C strikes."""

import threading
from concurrent.futures import ThreadPoolExecutor

from tests.patterns.interruptions import at_each_point
from zmesh.base import process
from zmesh.base.process.locks import call_locked


def is_free(lock):
    def try_it():
        is_acquired = lock.acquire(blocking=False)
        if is_acquired:
            lock.release()
        return is_acquired

    with ThreadPoolExecutor(1) as other_thread:
        return other_thread.submit(try_it).result()


def test_the_lock_is_held_during_the_call():
    lock = threading.RLock()
    assert call_locked(lock, is_free, lock) is False
    assert is_free(lock)


def test_no_interruption_leaves_the_lock_held():
    lock = threading.RLock()
    points = at_each_point(lambda: call_locked(lock, len, "ab"), package=process)
    outcomes = [is_free(lock) for _ in points]
    assert len(outcomes) > 2
    assert all(outcomes)
