"""Raises this process's limit of open files: each connection needs one."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

try:
    import resource
except ImportError:  # Windows has no such limit, and ``zmesh.patterns`` also runs there
    resource = None  # type: ignore[assignment]  # it is a module elsewhere

UNLIMITED_FILES: Final = 10_240  # OPEN_MAX of macOS, whose hard limit is infinite, and cannot be the soft one


def raise_file_limit() -> None:
    """Raise the limit to the maximum that the system allows. The default is often 1,024, and 256 on macOS."""
    if resource is not None:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        wanted = UNLIMITED_FILES if hard == resource.RLIM_INFINITY else hard
        if 0 <= soft < wanted:
            with suppress(ValueError, OSError):  # a sandbox may forbid it
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def file_limit() -> int:
    """How many files and connections this process may have open."""
    if resource is not None:
        soft = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        if soft >= 0:
            return soft
    return UNLIMITED_FILES
