"""The name by which operators know this process."""

from __future__ import annotations

import os
import sys
from typing import Final

from zmesh.base.model import clean

MAX_PROGRAM_CHARS: Final = 60
_NO_SCRIPT: Final = ("", "-", "-c", "-m")


def program_name() -> str:
    """The running script, command or module, such as "report.py". Arguments are left out, as they can hold secrets."""
    name = os.path.basename(sys.argv[0]) if sys.argv else ""
    spec = getattr(sys.modules.get("__main__"), "__spec__", None)
    # ``python -m`` puts the module's path into ``sys.argv``, and every package's ends with "__main__.py".
    if spec is not None and spec.name != "__main__" and name == os.path.basename(spec.origin or ""):
        name = spec.name.removesuffix(".__main__")
    if name in _NO_SCRIPT:
        return "python"
    return clean(name)[:MAX_PROGRAM_CHARS]
