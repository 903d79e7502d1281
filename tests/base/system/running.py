"""Runs a test that is a coroutine."""

import asyncio
import functools

TIMEOUT_S = 60


def on_asyncio(test):
    """Use asyncio's own loop, as Windows does. uvloop would bypass the methods of a socket's subclass."""

    @functools.wraps(test)
    def run(**fixtures):
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
            runner.run(asyncio.wait_for(test(**fixtures), TIMEOUT_S))

    return run
