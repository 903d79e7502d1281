"""``Progress``: what a handler reports to its caller while it works on a request.

The class has its own module because client processes import it. They must start quickly, so they avoid ``frames.py``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated

from msgspec import Meta, Struct

from zmesh.base.limits import MAX_PROGRESS_CHARS
from zmesh.base.public import exported_from


@exported_from("zmesh")
class Progress(Struct, array_like=True, frozen=True):
    """A handler's report of how far it has got with a request."""

    fraction: Annotated[float, Meta(ge=0, le=1)] | None
    """The completed fraction from 0 to 1, or None if it is unknown."""
    text: Annotated[str, Meta(max_length=MAX_PROGRESS_CHARS)] = ""
    """A description of the progress, of up to 1,024 characters."""


OnProgress = Callable[[Progress], object]
