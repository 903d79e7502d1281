"""``Mismatch``: a value does not fit its type, or cannot be sent."""

from __future__ import annotations

from functools import lru_cache
from typing import Final

# An error shows at most this much of a wrong value or key, and this many choices of an enum.
SHOWN_CHARS: Final = 60
SHOWN_CHOICES: Final = 20
REMEMBERED_WARNINGS: Final = 1024
# These values of ``Mismatch.problem`` mean that a required field is absent, or that the type has no such field.
MISSING: Final = "missing"
UNKNOWN: Final = "unknown"
SERIALIZABLE_TYPES: Final = (
    "use plain values, lists, dicts, dataclasses, msgspec Structs, pydantic models or numpy arrays"
)

# One step of a path: a field's name, an index, or a dict's key. The key is wrapped in a tuple to tell it apart.
Step = str | int | tuple[object]


class Mismatch(Exception):
    """A value does not fit its type, or cannot be sent. ``path`` is like ``order.items[2]``, or "" for the whole."""

    def __init__(self, path: str, problem: str) -> None:
        super().__init__(f"{path}: {problem}" if path else problem)
        self.path = path
        self.problem = problem

    def inside(self, step: Step) -> Mismatch:
        """Return this error with ``step`` put before its path: ``items[2]`` inside "order" is ``order.items[2]``."""
        if isinstance(step, str):
            start = step[:SHOWN_CHARS]
        elif isinstance(step, int):
            start = f"[{step}]"
        else:
            (key,) = step
            start = f"[{shown(key)}]"
        dot = "." if self.path and not self.path.startswith("[") else ""
        return Mismatch(start + dot + self.path, self.problem)


@lru_cache(REMEMBERED_WARNINGS)
def warn_once(text: str) -> None:
    """Log that a value arrives changed. It is not a Python warning, which a filter could turn into a failed call."""
    # The import is deferred, so that clients start faster.
    import logging

    logging.getLogger("zmesh.functions").warning("%s", text)


def shown(value: object) -> str:
    """A value for an error message. The time that this takes does not depend on the value's size."""
    # The import is deferred, because only errors need it.
    import reprlib

    if isinstance(value, dict | list) and len(value) > SHOWN_CHARS:
        return f"{len(value):,} items"
    if isinstance(value, dict | list | tuple):
        short = reprlib.Repr()
        short.maxlevel = 3
        text = short.repr(value)
    elif isinstance(value, str | bytes):
        text = repr(value[: SHOWN_CHARS + 1])
    else:
        text = repr(value)
    return text if len(text) <= SHOWN_CHARS else f"{text[:SHOWN_CHARS]}..."


def not_among(choices: list[str], value: object) -> Mismatch:
    more = ", ..." if len(choices) > SHOWN_CHOICES else ""
    return Mismatch("", f"expected one of {', '.join(choices[:SHOWN_CHOICES])}{more}, got {shown(value)}")


def name_of(kind: object) -> str:
    return kind.__name__ if isinstance(kind, type) else str(kind).replace("typing.", "")
