"""The context variable with the mesh-wide locks of the current task. ``zmesh.state.api.held_locks`` explains them.

It is defined below the state package, because the code that starts handlers and background tasks must clear it.
"""

from __future__ import annotations

from contextvars import Context, ContextVar, copy_context
from typing import Any, Final

# The elements are ``Hold`` objects, with the innermost lock last.
HELD_LOCKS: Final[ContextVar[tuple[Any, ...]]] = ContextVar("zmesh_held_locks", default=())


def context_without_locks() -> Context:
    """Copy the current context for work that merely happens to start under a lock, and is no part of its holder."""
    context = copy_context()
    if HELD_LOCKS.get():
        context.run(HELD_LOCKS.set, ())
    return context
