"""Notices that another version of zmesh was installed while this node runs, as by ``pip install --upgrade``.

A node must not start a worker or a store node after that. The child would import the installed files, and so would run
the other version. A worker that is forked from the fork server would even mix the modules of both versions.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from zmesh.base import version
from zmesh.base.version import PROTOCOL_VERSION, describe_mismatch

# The file is read instead of imported, because the import system would return the module that is loaded.
_DEFINITION: Final = re.compile(rb"^PROTOCOL_VERSION\b[^=]*= (\d+)", re.MULTILINE)


def describe_installed_mismatch(child: str, node_id: str) -> str:
    """Explain why the node ``node_id`` cannot start ``child``, such as "a new worker". Returns "" if it can."""
    try:
        source = Path(version.__file__).read_bytes()
    except OSError:
        # The package may be in a zip file. A child of another version still refuses its parent.
        return ""
    definition = _DEFINITION.search(source)
    installed = int(definition[1]) if definition else 0
    if installed == PROTOCOL_VERSION:
        return ""
    return describe_mismatch(child, installed, f"the node {node_id!r}")
