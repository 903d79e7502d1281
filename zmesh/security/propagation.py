"""``Reach``: the machines on which something has taken effect, and those on which it has not.

An administrative change, such as a revocation or a new policy, cannot reach a machine that is off. Its result therefore
includes a ``Reach``, which tells the operator which machines are missing, and why.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, Literal

from msgspec import Struct

from zmesh.base.public import exported_from

Cause = Literal["off", "silent", "not_stored", "refused", "not_asked"]
# A message lists at most this many machines by name.
MAX_NAMED: Final = 10


@exported_from("zmesh.security")
class Unreached(Struct, frozen=True):
    """A node or a machine that was not reached, or did not do its part."""

    node_id: str
    """The node's name."""
    cause: Cause
    """Why the node was not reached. "off" includes partitions. With "not_asked", ``detail`` has the reason."""
    detail: str
    """An explanation of the cause, and what to do."""


@exported_from("zmesh.security")
class Reach(Struct, frozen=True):
    """Which nodes have responded to an administrative change or query, and which have not."""

    reached: tuple[str, ...] = ()
    """The nodes that have confirmed the change or answered the query."""
    unreached: tuple[Unreached, ...] = ()
    """The nodes that should have responded, but did not."""

    @property
    def is_complete(self) -> bool:
        """Whether it has taken effect on all machines that it concerns."""
        # The change or query is complete once every node that should respond has done so.
        return not self.unreached

    def without(self, names: Collection[str], cause: Cause, detail: str) -> Reach:
        """Return a copy in which these nodes have moved from ``reached`` to ``unreached``, for the given cause."""
        failed = (Unreached(name, cause, detail) for name in self.reached if name in names)
        return Reach(tuple(name for name in self.reached if name not in names), (*self.unreached, *failed))

    def shortfall(self) -> str:
        """A sentence that names the machines that were not reached, with the reasons; "" if there are none."""
        by_detail: dict[str, list[str]] = {}
        for node in self.unreached:
            by_detail.setdefault(node.detail, []).append(node.node_id)
        return "; ".join(f"{some_of(node_ids)} ({detail})" for detail, node_ids in by_detail.items())


def some_of(names: list[str] | tuple[str, ...]) -> str:
    """Join names for a message. A long list is cut short, and ends with "and 5 more", for example."""
    more = f" and {len(names) - MAX_NAMED:,} more" if len(names) > MAX_NAMED else ""
    return ", ".join(names[:MAX_NAMED]) + more
