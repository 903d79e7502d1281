"""Raises this process's limit of open files: each connection needs one."""

from __future__ import annotations

try:
    import resource
except ImportError:  # Windows has no such limit, and ``zmesh.patterns`` also runs there
    resource = None  # type: ignore[assignment]  # it is a module elsewhere


def raise_file_limit() -> None:
    """Raise the limit to the maximum that the system allows. The default is often 1,024."""
    if resource is not None:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if soft < hard:
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
