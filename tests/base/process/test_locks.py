"""``call_locked`` holds its lock during the call, and releases it wherever Ctrl-C strikes."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from tests.patterns.interruptions import at_each_point
from zmesh.base import process
from zmesh.base.process.locks import call_locked, call_locked_within


def is_free(lock):
    def try_it():
        is_acquired = lock.acquire(blocking=False)
        if is_acquired:
            lock.release()
        return is_acquired

    with ThreadPoolExecutor(1) as other_thread:
        return other_thread.submit(try_it).result()


def call_within_a_minute(lock, function):
    return call_locked_within(lock, 60, function)


def fail():
    raise LookupError


both_kinds = pytest.mark.parametrize("call", [call_locked, call_within_a_minute])


@both_kinds
def test_the_lock_is_held_during_the_call(call):
    lock = threading.RLock()
    assert call(lock, lambda: is_free(lock)) is False
    assert is_free(lock)


def test_a_call_gives_up_if_another_thread_keeps_the_lock():
    lock = threading.RLock()
    with lock, ThreadPoolExecutor(1) as other_thread:
        assert other_thread.submit(call_locked_within, lock, 0, fail).result() is None


@both_kinds
@pytest.mark.parametrize("function", [list, fail])
def test_no_interruption_leaves_the_lock_held(call, function):
    lock = threading.RLock()

    def use():
        with suppress(LookupError):
            call(lock, function)

    outcomes = [is_free(lock) for _ in at_each_point(use, package=process, per_caller=True)]
    assert len(outcomes) > 20
    assert all(outcomes)


@both_kinds
def test_no_interruption_of_a_nested_call_releases_the_lock(call):
    lock = threading.RLock()
    with lock:
        outcomes = [is_free(lock) for _ in at_each_point(lambda: call(lock, list), package=process)]
    assert outcomes
    assert not any(outcomes)
    assert is_free(lock)
