"""``LoadReports`` tracks how busy agents are. Heartbeats carry the loads between nodes, and the router reads them."""

from __future__ import annotations

from collections.abc import Callable
from heapq import nlargest
from math import inf
from typing import Final, Protocol

from zmesh.base.records import MAX_LOAD, MAX_LOADS
from zmesh.messaging.mailboxes.table import Mailboxes
from zmesh.messaging.runtime import NodeRuntime
from zmesh.transport.interfaces import Loads

LOADS_INTERVAL_S: Final = 0.1  # Heartbeats are never more frequent than this.
# A node with thousands of busy agents reports less often, which bounds the cost per second.
INTERVAL_PER_BUSY_AGENT_S: Final = 5e-4


class LoadChannel(Protocol):
    """The control plane, whose heartbeats carry the reports."""

    def report_loads(self, loads: Loads) -> None:
        """Report how busy agents of this node are."""

    def loads_of(self, node_id: str) -> Loads:
        """Return the loads in the last heartbeat that was received from a node."""


class LoadReports:
    """Reports this node's busiest agents ten times per second while any is busy, and reads other nodes' reports."""

    def __init__(
        self, runtime: NodeRuntime, mailboxes: Mailboxes, control: LoadChannel, is_choosable: Callable[[int], bool]
    ) -> None:
        """``is_choosable`` says whether an agent of this node has a capability."""
        self._node_id = runtime.node_id
        self._mailboxes = mailboxes
        self._control = control
        self._is_choosable = is_choosable
        self._reported: Loads = ()
        self._report_at = 0.0
        runtime.timers.add(self._report, LOADS_INTERVAL_S)

    def _report(self, now: float) -> float:
        if now < self._report_at:
            return self._report_at
        busy = [mailbox.agent_id for mailbox in self._mailboxes.busy()]
        loads = [(agent_id, self.load_of(agent_id, self._node_id)) for agent_id in filter(self._is_choosable, busy)]
        self._report_at = now + len(busy) * INTERVAL_PER_BUSY_AGENT_S
        busiest = nlargest(MAX_LOADS, loads, key=_busiest_then_lowest_id)
        current = tuple((agent_id, min(load, MAX_LOAD)) for agent_id, load in busiest if load)
        if current != self._reported:
            self._reported = current
            self._control.report_loads(current)
        # Tell the timer when to call again. ``now`` means after ``LOADS_INTERVAL_S``, and ``inf`` only when woken.
        return now if current else inf

    def report_of(self, node_id: str) -> Loads:
        """Return the loads in a node's last heartbeat. Each nonempty report is a new object, even if it is equal."""
        return self._control.loads_of(node_id)

    def load_of(self, agent_id: int, node_id: str) -> int:
        """Return an agent's count of waiting messages and running handlers. An unreported agent counts as idle."""
        if node_id != self._node_id:
            return dict(self.report_of(node_id)).get(agent_id, 0)
        if agent_id not in self._mailboxes:
            return 0
        mailbox = self._mailboxes[agent_id]
        return mailbox.running + mailbox.queued


def _busiest_then_lowest_id(entry: tuple[int, int]) -> tuple[int, int]:
    agent_id, load = entry
    return load, -agent_id
