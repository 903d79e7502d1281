"""Keeps an object from ever being finalized, which a forked child needs for objects that act on its parent's files."""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from typing import Final

# This adds a reference that nothing releases. A global variable would not do, because the interpreter clears those when
# it exits. The function has a prototype of its own, because those of ``ctypes.pythonapi`` are shared with the program.
make_immortal: Final[Callable[[object], None]] = ctypes.PYFUNCTYPE(None, ctypes.py_object)(
    ("Py_IncRef", ctypes.pythonapi)
)
