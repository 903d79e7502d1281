"""Counts function calls, which measure a cost whatever the load of the machine."""

import sys
from collections import Counter
from contextlib import contextmanager


@contextmanager
def counting_calls():
    """Count this thread's calls of Python functions and of built-in ones, by their qualified names."""
    calls = Counter()

    def count(frame, event, function):
        if event == "call":
            calls[frame.f_code.co_qualname] += 1
        elif event == "c_call":
            calls[function.__qualname__] += 1

    previous = sys.getprofile()
    sys.setprofile(count)
    try:
        yield calls
    finally:
        sys.setprofile(previous)
