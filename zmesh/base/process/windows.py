"""On Windows only ``zmesh.patterns`` and the errors can be imported. Every other module says what to do instead."""

from __future__ import annotations

import sys
from importlib import import_module
from typing import Final

from zmesh import errors

USE_WSL: Final = (
    "zmesh runs on Windows only inside WSL2 (`wsl --install`, then install zmesh there), except for zmesh.patterns"
)
# What the patterns and the entry points of the programs need. A name that ends with a dot stands for a whole package.
PORTABLE: Final = (
    "base",
    "base.backoff",
    "base.clock_steps",
    "base.incidents",
    "base.lazy",
    "base.model",
    "base.process",
    "base.process.hidden_conflicts",
    "base.process.memory",
    "base.process.open_files",
    "base.process.portability",
    "base.process.tasks",
    "base.process.threads",
    "base.public",
    "errors",
    "messaging",
    "messaging.protocol",
    "messaging.protocol.streams",
    "messaging.protocol.topics",
    "patterns.",
    "serialization.",
    "tools",
    "tools.framework",
    "tools.framework.interrupts",
    "tools.start",
)
_PORTABLE_PACKAGES: Final = tuple(name for name in PORTABLE if name.endswith("."))
USAGE_EXIT: Final = 2


class NeedsWsl(errors.ConfigurationError, ImportError):
    """Also an ``ImportError``, which programs catch where zmesh is optional."""


class _Refusal:
    """A finder for ``sys.meta_path``. Without it, an import would fail at the first name that Windows lacks."""

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> None:
        package, _, rest = name.partition(".")
        if package != "zmesh" or not rest or rest in PORTABLE or f"{rest}.".startswith(_PORTABLE_PACKAGES):
            return
        program = sys.orig_argv[-len(sys.argv)] if sys.argv[:1] == ["-m"] else ""  # Python is looking for it
        if program.removeprefix("-m").startswith("zmesh."):
            print(USE_WSL, file=sys.stderr)
            raise SystemExit(USAGE_EXIT)
        raise NeedsWsl(USE_WSL, name=name)


def refuse_other_modules() -> None:
    sys.meta_path.insert(0, _Refusal())


def public_name(name: str) -> object:
    """A name of the package ``zmesh``. The patterns raise its errors, so those are there."""
    if name in errors.__all__:
        return getattr(errors, name)
    if name == "patterns":
        return import_module("zmesh.patterns")
    if name.startswith("_") and name != "__all__":  # tools ask every module for such names
        raise AttributeError(f"module 'zmesh' has no attribute {name!r}")
    raise NeedsWsl(USE_WSL, name="zmesh")
