"""File names that Windows reserves or cannot tell apart. The names of nodes and meshes become directory names."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

# The name of a device is also reserved with any extension.
_DEVICE: Final = re.compile(r"(con|conin\$|conout\$|prn|aux|nul|(com|lpt)[0-9¹²³]) *(\..*)?", re.IGNORECASE)
_RESERVED_CHARACTER: Final = re.compile(r'[<>:"/\\|?*\x00-\x1f]')


def why_name_is_unusable(directory: Path, name: str) -> str:
    """Explain why ``directory`` cannot have an entry with this name. Returns "" if it can."""
    if _DEVICE.fullmatch(name):
        return "Windows reserves it for a device"
    if name.endswith((".", " ")):
        return "Windows drops a dot or a space at the end of a file name"
    if reserved := _RESERVED_CHARACTER.search(name):
        return f"Windows does not allow {reserved.group()!r} in a file name"
    with suppress(OSError):  # The directory may not exist yet.
        for existing in os.listdir(directory):
            if existing != name and existing.lower() == name.lower():
                return f"Windows ignores case in file names, and {directory / existing} exists"
    return ""
