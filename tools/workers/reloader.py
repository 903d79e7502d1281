"""Watches the user's source files for ``zmesh-node --reload``, with watchfiles."""

from __future__ import annotations

import importlib.util
from collections.abc import AsyncIterator, Sequence
from importlib.machinery import PathFinder
from pathlib import Path

from zmesh.base.config import user_path
from zmesh.base.extras import install_advice
from zmesh.errors import ConfigurationError


def check_installed() -> None:
    """Raises ``ConfigurationError``."""
    if importlib.util.find_spec("watchfiles") is None:
        raise ConfigurationError(f"--reload needs watchfiles: {install_advice('reload')}")


def source_directories(specs: Sequence[str]) -> list[Path]:
    """The working directory, and those of the files and packages that ``--agent`` names. Nothing is imported."""
    found = [Path.cwd()]
    for spec in specs:
        name = spec.partition(":")[0]
        if name.endswith(".py") or "/" in name:
            found.append(user_path(name).absolute().parent)
            continue
        module = PathFinder.find_spec(name.partition(".")[0])
        if module is not None and module.origin is not None:
            found.append(Path(module.origin).parent)
    existing = [path for path in dict.fromkeys(found) if path.is_dir()]
    return [path for path in existing if not any(other in path.parents for other in existing)]


async def changed_files(directories: Sequence[Path]) -> AsyncIterator[list[str]]:
    """Yield the Python files that have changed, once for each burst of changes. Raises ``ConfigurationError``."""
    import watchfiles

    try:
        only_python = watchfiles.PythonFilter()
        async for changes in watchfiles.awatch(*directories, watch_filter=only_python, ignore_permission_denied=True):
            yield sorted({path for _, path in changes})
    except* (OSError, RuntimeError) as errors:  # such as the system's limit of watches, or a loop of links
        error = errors.exceptions[0]
        raise ConfigurationError(
            f"--reload cannot watch {', '.join(map(str, directories))}: {error}. If that names a file, rename or "
            "remove it. Otherwise, start the node in your project's directory"
        ) from None
