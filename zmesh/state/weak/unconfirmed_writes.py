"""Reports the writes that a node without a disk could not hand over before it left."""

from __future__ import annotations

from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.state.protocol.anti_entropy_messages import Digest
from zmesh.state.protocol.causal_context import CausalContext, Dot


class UnconfirmedWrites:
    """The writes of this node that no node with a disk has reported in a digest yet.

    What a peer has reported is otherwise forgotten with its connection, but the writes are still on that peer's disk.
    """

    def __init__(self) -> None:
        # For each shard and replica id, these are the counters of the unconfirmed writes.
        self._counters: dict[int, dict[str, range]] = {}

    def __bool__(self) -> bool:
        return bool(self._counters)

    def add(self, number: int, dot: Dot) -> None:
        """Record a write to a shard."""
        by_replica_id = self._counters.setdefault(number, {})
        earlier = by_replica_id.get(dot.replica_id)
        first = dot.counter if earlier is None else earlier.start
        by_replica_id[dot.replica_id] = range(first, dot.counter + 1)

    def confirm(self, digest: Digest) -> None:
        """Forget the writes that the digest of a node with a disk has."""
        for reported in digest.shards:
            earlier = self._counters.pop(reported.shard, {})
            for replica_id, counters in earlier.items():
                remaining = _remaining(replica_id, counters, reported.context)
                if remaining:
                    self._counters.setdefault(reported.shard, {})[replica_id] = remaining

    def report_as_lost(self, incidents: IncidentLog, node_id: str) -> None:
        count = sum(len(counters) for by_replica_id in self._counters.values() for counters in by_replica_id.values())
        if count:
            reason = (
                f"{node_id} has no disk, and no permanent node has confirmed its last writes to shared state "
                f"({count}), so they may be lost: keep a permanent node running and reachable until this one has left"
            )
            incidents.report(IncidentKind.STATE_WRITES_LOST, source=node_id, reason=reason)


def _remaining(replica_id: str, counters: range, stored: CausalContext) -> range:
    """The counters from the first one on that ``stored`` lacks."""
    first = counters.start
    while first in counters and stored.covers(Dot(replica_id, first)):
        first += 1
    return range(first, counters.stop)
