"""Fixtures, meshes and programs that the tests of several components share."""

import os
from pathlib import Path

PROGRAMS = Path(__file__).with_name("programs")  # what tests start as child processes
CORE_ONLY = Path(__file__).with_name("core_only")
SHIFTED_CLOCK = Path(__file__).with_name("shifted_clock")


def python_path(source: Path) -> str:
    """The ``PYTHONPATH`` of a child process. The child inherits a shifted clock, or the limit to the core."""
    own = os.environ.get("PYTHONPATH", "")
    inherited = [str(folder) for folder in (CORE_ONLY, SHIFTED_CLOCK) if str(folder) in own]
    return os.pathsep.join([str(source), *inherited])
