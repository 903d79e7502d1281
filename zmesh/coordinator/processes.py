"""``ProcessDirectory``: which processes of the mesh are alive, for work that must take over from the dead ones."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

from zmesh.base.bounded import BoundedTable
from zmesh.coordinator.partitions import CHECK_INTERVAL_S, Partitions
from zmesh.coordinator.retry import STEADY_BACKOFF, retry_until_available
from zmesh.errors import NetworkError
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.registry.registry import Registry

# At most this many processes revoke a dead one's lease. Several are needed, because user code may block some of them.
MAX_REVOKERS: Final = 16
# This many replaced processes are remembered. Each matters only until its leases have ended.
MAX_REPLACED: Final = 1024


class ProcessDirectory:
    """Answers whether a process is alive. A process is named by the string "NODE INCARNATION".

    Singletons, keyed agents and jobs store the name of their process under a long lease. For a quick failover, other
    nodes revoke that lease as soon as the process seems dead. The answers here may be wrong, which costs time and
    never safety: all such work is fenced.

    - ``is_up``: the registry lists the process, and it seems alive.
    - ``is_gone``: it seems dead, or its node has restarted.
    - ``has_ended``: it is gone, and no recent partition explains that. Its leases may be revoked.
    - ``is_unknown``: the registry has never listed it.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        partitions: Partitions,
        on_verdict: Callable[[], None],
        may_be_busy: Callable[[str], bool],
    ) -> None:
        """Create the directory.

        A verdict may have to wait for the end of a partition, or for a node's answer. ``on_verdict`` is then called
        once it is worth asking again. ``may_be_busy`` returns whether a silent node could merely be stalled by a
        function that it serves.
        """
        self._runtime = plane.runtime
        self._links = plane.links
        self._registry = registry
        self._partitions = partitions
        self._on_verdict = on_verdict
        self._may_be_busy = may_be_busy
        self._is_healing = False
        # The nodes that ``is_gone`` was asked about since their last change.
        self._asked_about: set[str] = set()
        # The processes that ``_probe`` is asking about, and those that it has found replaced by a lower incarnation.
        self._probed: set[str] = set()
        self._replaced: BoundedTable[str, None] = BoundedTable(MAX_REPLACED)

    def note_change(self, node_id: str) -> bool:
        """Note that a node's liveness has changed, and return whether ``is_gone`` was asked about that node.

        If so, the earlier answer may be outdated, and the work that depends on it must ask again.
        """
        was_asked = node_id in self._asked_about
        self._asked_about.discard(node_id)
        return was_asked

    def own(self) -> str:
        """The name of this process."""
        return f"{self._runtime.node_id} {self._runtime.incarnation}"

    def own_busy_limit_s(self) -> float:
        """How long other nodes wait for this process while it is silent. See ``NodeRecord.busy_limit_s``."""
        return self._registry.table.nodes[self._runtime.node_id].record.busy_limit_s

    def is_gone(self, process: str) -> bool:
        """Whether a process counts as dead, or its node has restarted.

        The mesh needs some time to declare a node dead. A node that is suspected, and whose connection to this one has
        closed, has most likely ended, unless it is busy: TCP also closes a connection whose receiver reads nothing.
        """
        name, _, incarnation = process.partition(" ")
        self._asked_about.add(name)
        current = self._registry.incarnation_of(name)
        if not current or str(current) != incarnation:
            # The registry does not list this incarnation. So the process is known only if a later one has replaced it,
            # and then it is gone. Otherwise it may just be too new to be listed.
            if self._is_known(process):
                return True
            if self._is_listed_alive(name) and process not in self._probed:
                self._probed.add(process)
                self._runtime.tasks.spawn(self._probe(process))
            return False
        link = self._links.get(name)
        is_cut = link is not None and link.connection.is_reconnecting and self._registry.table.is_suspected(name)
        return (is_cut and not self._may_be_busy(name)) or not self._registry.is_alive(name)

    def is_up(self, process: str) -> bool:
        """Whether a process is known to be alive. One that this node has never heard of is neither up nor gone."""
        return not self.is_gone(process) and self._is_known(process)

    def are_enough_up(self, processes: Iterable[str]) -> bool:
        """Whether at least ``MAX_REVOKERS`` of the processes are up.

        A worker passes the processes whose names sort before its own. If enough are up, it leaves the revoking to them.
        """
        return len(list(islice(filter(self.is_up, processes), MAX_REVOKERS))) == MAX_REVOKERS

    def is_unknown(self, process: str) -> bool:
        """Whether this node has never heard of a process, and no partition explains that."""
        name, _, _ = process.partition(" ")
        # The registry lists a member only after a handshake, which a busy one has not answered.
        if self._may_be_busy(name):
            return False
        return not self._is_known(process) and self._partitions.is_liveness_reliable()

    def has_ended(self, process: str) -> bool:
        """Whether this node may revoke the leases of a process.

        Just after a partition, living nodes still look dead. Then only a restart of its node proves that a process has
        ended.
        """
        if not self.is_gone(process):
            return False
        name, _, incarnation = process.partition(" ")
        if self._partitions.is_liveness_reliable() or str(self._registry.incarnation_of(name)) != incarnation:
            return True
        if not self._is_healing:
            self._is_healing = True
            self._runtime.tasks.spawn(self._notify_when_healed())
        return False

    def _is_known(self, process: str) -> bool:
        """Whether the registry lists this process, or a later process of its node.

        A new process can appear in the Raft store before the registry knows it.
        """
        if process in self._replaced:
            return True
        name, _, incarnation = process.partition(" ")
        current = self._registry.incarnation_of(name)
        # A name without a valid incarnation counts as an earlier process of its node.
        return bool(current) and (not incarnation.isdecimal() or int(incarnation) <= current)

    async def _probe(self, process: str) -> None:
        """Find out whether a process is gone, although the registry lists its node with a lower incarnation.

        Usually the process is too new to be listed. But a node that loses its disk while its clock is set back restarts
        with a lower incarnation, and keeps that if no running member remembers the higher one. The process existed
        before this call, so it has ended if a lower incarnation answers now.
        """
        try:
            if await retry_until_available(self._is_replaced, process, backoff=STEADY_BACKOFF, retry_on=NetworkError):
                self._replaced.put(process, None)
                self._on_verdict()
        finally:
            self._probed.discard(process)

    async def _is_replaced(self, process: str) -> bool:
        """Whether a lower incarnation of the process's node answers. Raises ``PeerLost``."""
        name, _, incarnation = process.partition(" ")
        if name == self._runtime.node_id:
            return process != self.own()
        if not self._is_listed_alive(name):
            return False
        link = self._links.link_to_node(name)
        await link.flush_control_messages()
        # A process numbers its sessions upwards from its incarnation.
        return link.inbound.number < int(incarnation)

    def _is_listed_alive(self, node_id: str) -> bool:
        return bool(self._registry.incarnation_of(node_id)) and self._registry.is_alive(node_id)

    async def _notify_when_healed(self) -> None:
        while not self._partitions.is_liveness_reliable():  # noqa: ASYNC110  # no event marks the end of the healing
            await asyncio.sleep(CHECK_INTERVAL_S)
        self._is_healing = False
        self._on_verdict()
