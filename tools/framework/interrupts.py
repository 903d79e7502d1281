"""Lets Ctrl-C end a program quietly while it is still importing modules. Python would print a traceback."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Iterator


@contextlib.contextmanager
def loading() -> Iterator[None]:
    """While modules are imported, an interrupt ends the process at once: nothing has to be cleaned up yet."""
    before = signal.getsignal(signal.SIGINT)
    # Replace only the default handler. A shell makes background programs ignore SIGINT, and that must remain so.
    if before is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)
