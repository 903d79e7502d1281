"""Builds and starts the fair clock of ``fair_clock.c``, which slows down while threads wait for a CPU."""

from __future__ import annotations

import ctypes
import os
import select
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Final
from unittest.mock import patch

SOURCE: Final = Path(__file__).resolve().with_suffix(".c")
LIBRARY: Final = SOURCE.parents[2] / "build" / "fair_clock.so"


def start_fair_clock() -> None:
    """Restart the script with the library, unless it is loaded. Start the clock for this process and its forks."""
    if os.environ.get("LD_PRELOAD") != str(LIBRARY):
        if not LIBRARY.exists() or LIBRARY.stat().st_mtime < SOURCE.stat().st_mtime:
            if not shutil.which("gcc"):
                sys.exit("the fair clock is compiled with gcc, which was not found: install it, or use --clock real")
            LIBRARY.parent.mkdir(exist_ok=True)
            flags = ["-O2", "-shared", "-fPIC", "-pthread", "-lm", "-ldl"]
            subprocess.run(["gcc", "-o", LIBRARY, SOURCE, *flags], check=True)
        os.execve(sys.executable, [sys.executable, *sys.argv], os.environ | {"LD_PRELOAD": str(LIBRARY)})
    if error := ctypes.CDLL(None).fair_start():
        raise OSError(error, os.strerror(error))
    # A thread with a core of its own never waits for it, so nodes must not stretch their timeouts as well.
    patch("zmesh.node.control.thread.run_queue_waits", lambda: (0.0, 0)).start()


def real_s() -> float:
    """Return the real time, whichever clock ``time.monotonic`` follows."""
    return time.clock_gettime(time.CLOCK_MONOTONIC_RAW)


def sleep_real(seconds: float) -> None:
    select.select([], [], [], seconds)
