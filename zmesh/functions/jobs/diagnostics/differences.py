"""Finds the arguments and fields in which a call differs from a recorded one.

When a replayed job calls a step with other arguments than before, the job's status names the *paths* that differ, such
as ``order.total``. For this, the history stores one checksum per path. More people may read a job's status than its
data, so a path contains only the names of parameters and fields, and never a value or the key of a dict.
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any, Final

from zmesh.serialization.encoding import Mismatch
from zmesh.serialization.recording.canonical import canonical
from zmesh.serialization.wire import ATOMS, fields_of

MAX_PATHS: Final = 64
"""The most checksums that are stored for one call. Beyond that, fields share the checksum of their parent."""


def checksums_of(arguments: Iterable[tuple[str, Any]]) -> dict[str, int]:
    """A checksum for each path, such as ``messages.parts.timestamp``. All items of a list or dict share one path."""
    checksums: dict[str, int] = {}
    pending = deque(arguments)
    while pending and len(checksums) < MAX_PATHS:
        path, value = pending.popleft()
        if type(value) not in ATOMS:
            # Split the value in two. Each *column* has all values of one field, and gets a path of its own. The
            # *skeleton* is what remains without the fields.
            columns: dict[str, list[Any]] = {}
            try:
                skeleton = _without_instances(value, columns)
            except RecursionError:
                # A value that is nested too deeply gets no checksum.
                continue
            has_room_for_fields = len(checksums) + len(pending) + len(columns) < MAX_PATHS
            if has_room_for_fields:
                pending += [(f"{path}.{name}", column) for name, column in columns.items()]
                value = skeleton
        try:
            checksums[path] = zlib.crc32(canonical((path, value)))
        except Mismatch:
            # A value that cannot be serialized gets no checksum.
            continue
    return checksums


def _without_instances(value: Any, columns: dict[str, list[Any]]) -> Any:
    """Return ``value`` with each dataclass, struct or model replaced by its class name.

    The fields go into ``columns``. For example, ``[Point(x=1), Point(x=2)]`` becomes ``["Point", "Point"]``, and
    ``columns`` becomes ``{"x": [1, 2]}``.
    """
    if isinstance(value, list | tuple):
        return [item if type(item) in ATOMS else _without_instances(item, columns) for item in value]
    if isinstance(value, Mapping):
        return {key: _without_instances(item, columns) for key, item in value.items()}
    fields = fields_of(value)
    # The names of a pydantic model's extra fields are user data, so they must not appear in a path.
    if fields is None or getattr(value, "__pydantic_extra__", None):
        return value
    for name, part in fields.items():
        columns.setdefault(name, []).append(part)
    # Drop the type arguments from the name of a generic model, such as "Box[int]".
    return type(value).__name__.partition("[")[0]
