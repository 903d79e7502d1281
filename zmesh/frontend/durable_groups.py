"""Listing and deleting durable queue groups, for ``zmesh topics`` and ``zmesh doctor``.

The members of a queue group share a topic's events, so that each event goes to one of them. A *durable* group also
keeps its events while no member is running. A group is identified by its topic pattern and its queue name.
"""

from __future__ import annotations

from msgspec import Struct

from zmesh import AgentNetwork
from zmesh.base.model import now_ms
from zmesh.frontend.authorization import SUBSCRIBE, ClientRights
from zmesh.node.network import node_of


class DurableGroupSummary(Struct, frozen=True):
    """A durable queue group. ``backlog`` counts its unhandled events, the oldest of which has waited ``oldest_s``."""

    pattern: str
    queue: str
    is_served: bool  # The group has a running member.
    age_s: float  # The group has existed for this long.
    backlog: int
    oldest_s: float


async def list_durable_groups(network: AgentNetwork, timeout_s: float) -> list[DurableGroupSummary]:
    """All durable queue groups, in the order of their patterns."""
    listed = await node_of(network).group_listing.collect(timeout_s)
    at_ms = now_ms()

    def age_s(since_ms: int) -> float:
        return max(0, at_ms - since_ms) / 1000 if since_ms else 0.0

    return [
        DurableGroupSummary(*record.key, is_served, age_s(record.since_ms), backlog, age_s(oldest_ms))
        for record, is_served, backlog, oldest_ms in listed
    ]


async def delete_durable_group(rights: ClientRights, pattern: str, queue: str) -> None:
    """Delete a group with its backlog. Raises ``Refused``, and ``UsageError`` if it is unknown or has a member."""
    rights.check(SUBSCRIBE, pattern)
    await node_of(rights.network).group_directory.delete((pattern, queue))
