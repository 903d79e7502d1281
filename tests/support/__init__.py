"""Fixtures, meshes and programs that the tests of several components share."""

import os
from pathlib import Path

PROGRAMS = Path(__file__).with_name("programs")  # what tests start as child processes
CORE_ONLY = Path(__file__).with_name("core_only")


def python_path(source: Path) -> str:
    """The ``PYTHONPATH`` of a child process. Under ``make test-core``, the child too can import only the core."""
    is_core_only = str(CORE_ONLY) in os.environ.get("PYTHONPATH", "")
    return f"{source}{os.pathsep}{CORE_ONLY}" if is_core_only else str(source)
