"""A cached property is computed once, and no thread or forked child waits for another one's computation."""

import threading
from concurrent.futures import ThreadPoolExecutor

from tests.tools.programs import PATIENCE_S
from zmesh.base.lazy import cached_property


class Lazy:
    def __init__(self, compute):
        self.compute = compute

    @cached_property
    def value(self):
        return self.compute()


def test_a_value_is_computed_once():
    lazy = Lazy(object)
    assert lazy.value is lazy.value
    assert isinstance(Lazy.value, cached_property)


def test_a_computation_holds_no_lock_and_the_first_result_stays():
    has_begun = threading.Event()
    may_end = threading.Event()

    def compute():
        if has_begun.is_set():
            return "first"
        has_begun.set()
        may_end.wait(PATIENCE_S)
        return "second"

    lazy = Lazy(compute)
    with ThreadPoolExecutor(1) as pool:
        slow = pool.submit(lambda: lazy.value)
        has_begun.wait()
        value = lazy.value
        may_end.set()
    assert (value, slow.result()) == ("first", "first")
