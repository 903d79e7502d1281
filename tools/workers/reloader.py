"""Finds the user's new code for a restart of the workers.

A deployment often points a symbolic link, such as ``current``, at a new release directory. ``WorkingDirectory`` lets
new workers follow that link. During development, ``changed_files`` watches the source files for ``--reload``.
"""

from __future__ import annotations

import importlib.util
import os
import stat
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from importlib.machinery import PathFinder
from pathlib import Path
from typing import NamedTuple

from zmesh.base.config import user_path
from zmesh.base.extras import install_advice
from zmesh.errors import ConfigurationError


class WorkingDirectory(NamedTuple):
    """The supervisor's working directory. The paths are bytes, because they need not be valid UTF-8."""

    resolved: bytes
    # The path through a link that a deployment may switch. Without such a link, it equals ``resolved``.
    linked: bytes

    @classmethod
    def find(cls) -> WorkingDirectory:
        """Find the working directory, and the link that leads to it.

        A shell keeps the link in ``PWD``. systemd does not, so this also looks for a link named ``current``.
        """
        here = Path.cwd()
        # ``PWD`` is normally absolute, and then replaces ``here`` in this join.
        candidates = [here / os.environ.get("PWD", "")]
        for parent in here.parents:
            with suppress(OSError, ValueError):
                # Skip sticky directories such as /tmp, where anybody can create a link.
                if not parent.stat().st_mode & stat.S_ISVTX:
                    link = parent / "current"
                    release = os.path.realpath(link)
                    # ``relative_to`` raises ``ValueError`` if the working directory is outside the link's target.
                    candidates.append(link / here.relative_to(release))
        links = (path for path in candidates if path != here and os.path.realpath(path) == str(here))
        return cls(resolved=bytes(here), linked=bytes(next(links, here)))

    def enter(self) -> None:
        """Move a worker and its import path to where the link leads now. Raises ``ConfigurationError``."""
        resolved, linked = map(os.fsdecode, self)
        if linked == resolved:
            return
        try:
            os.chdir(linked)
        except OSError as error:
            raise ConfigurationError(f"cannot enter {linked}: {error.strerror}. Point the link at a release") from None
        for index, entry in enumerate(map(Path, sys.path)):
            # Installed packages stay where they are, even if they lie within the old directory.
            if entry.is_relative_to(resolved) and not entry.is_relative_to(sys.prefix):
                sys.path[index] = str(Path.cwd() / entry.relative_to(resolved))


def check_installed() -> None:
    """Raise ``ConfigurationError`` if the package that ``--reload`` needs is missing."""
    if importlib.util.find_spec("watchfiles") is None:
        raise ConfigurationError(f"--reload needs watchfiles: {install_advice('reload')}")


def source_directories(specs: Sequence[str]) -> list[Path]:
    """The working directory, and those of the files and packages that ``--agent`` names. Nothing is imported."""
    found = [Path.cwd()]
    for spec in specs:
        name, _, _ = spec.partition(":")
        if name.endswith(".py") or "/" in name:
            found.append(user_path(name).absolute().parent)
            continue
        package, _, _ = name.partition(".")
        module = PathFinder.find_spec(package)
        if module is not None and module.origin is not None:
            found.append(Path(module.origin).parent)
    existing = [path for path in dict.fromkeys(found) if path.is_dir()]
    # A watch includes subdirectories, so leave out the directories that lie within others.
    return [path for path in existing if not any(other in path.parents for other in existing)]


async def changed_files(directories: Sequence[Path]) -> AsyncIterator[list[str]]:
    """Yield the Python files that have changed, once for each burst of changes. Raises ``ConfigurationError``."""
    import watchfiles

    try:
        only_python = watchfiles.PythonFilter()
        async for changes in watchfiles.awatch(*directories, watch_filter=only_python, ignore_permission_denied=True):
            yield sorted({path for _, path in changes})
    except* (OSError, RuntimeError) as errors:
        # Typical causes are the system's limit on watches, and a loop of links.
        error = errors.exceptions[0]
        raise ConfigurationError(
            f"--reload cannot watch {', '.join(map(str, directories))}: {error}. If that names a file, rename or "
            "remove it. Otherwise, start the node in your project's directory"
        ) from None
