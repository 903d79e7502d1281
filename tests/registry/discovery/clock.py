"""Runs a test on a virtual clock, so that discovery keeps its real pauses and the test does not wait for them."""

import functools

from zmesh.testing.loop import VirtualLoop

LIMIT_S = 300.0


def run_virtually(main, getaddrinfo=None):
    """Run a coroutine. ``getaddrinfo`` is the resolver of its loop."""
    now = 0.0
    failures = []
    loop = VirtualLoop(lambda: now, lambda message, error: failures.append((message, error)))
    loop.getaddrinfo = getaddrinfo
    task = loop.create_task(main)
    while not task.done():
        now = loop.next_deadline()
        assert now is not None, "the test waits for something that cannot happen"
        assert now < LIMIT_S, f"the test has not ended after {LIMIT_S:g} s of its clock"
        loop.run_ready()
    task.result()
    assert (failures, loop.tasks()) == ([], [])


def on_virtual_clock(test):
    """Make a test of a coroutine function."""

    @functools.wraps(test)
    def runs(**arguments):
        run_virtually(test(**arguments))

    return runs
