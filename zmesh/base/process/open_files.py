"""This process's limit of open files: raising it, and recognising that it is near."""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from typing import Final

try:
    import resource
except ImportError:  # Windows has no such limit, and ``zmesh.patterns`` also runs there
    resource = None  # type: ignore[assignment]  # it is a module elsewhere

UNLIMITED_FILES: Final = 10_240  # OPEN_MAX of macOS, whose hard limit is infinite, and cannot be the soft one
SPARE_FILES: Final = 8  # a connection of ZeroMQ with its monitor needs several
SAMPLED_FILES: Final = 20  # descriptor numbers, from which the share in use is estimated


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


def too_many_files() -> str:
    """The cause and the remedy of every error that comes from the limit."""
    return f"this process has reached its limit of {file_limit()} open files: close some, or raise it with `ulimit -n`"


def is_caused_by_file_limit(error: BaseException | None) -> bool:
    """Whether the error, or one that it was raised from, says that no more files can be opened."""
    while error is not None:
        if getattr(error, "errno", None) in (errno.EMFILE, errno.ENFILE):
            return True
        error = error.__cause__
    return False


def is_near_file_limit(spare: int = SPARE_FILES) -> bool:
    """Whether a connection could fail now for lack of file descriptors. ZeroMQ does not report that cause."""
    opened: list[int] = []
    try:
        while len(opened) < spare:
            opened.append(os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC))
    except OSError as error:
        return is_caused_by_file_limit(error)
    finally:
        for descriptor in opened:
            os.close(descriptor)
    return False


def uses_share_of_files(share: float) -> bool:
    """Whether about this share of the limit is in use, or more. It tests a few descriptors, whatever the limit."""
    limit = file_limit()
    may_be_free = round((1 - share) * SAMPLED_FILES)
    for sample in range(SAMPLED_FILES, 0, -1):  # the system uses the highest numbers last
        try:
            os.get_inheritable(limit * sample // SAMPLED_FILES - 1)
        except OSError:
            may_be_free -= 1
            if may_be_free < 0:
                return False
    return True
