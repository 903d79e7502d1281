"""``VersionMismatches``: reports the machines that run another version of zmesh, with which this node does not talk."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from zmesh.base.bounded import BoundedTable
from zmesh.base.incidents import MAX_SOURCES, IncidentKind, IncidentLog
from zmesh.base.records import Contact, addresses_of
from zmesh.base.version import describe_mismatch
from zmesh.transport.relay.thread import shown_address

# A mismatch ends if no handshake has shown it for this long. Nodes redial each other several times within that time.
MISMATCH_MEMORY_S: Final = 120.0


class VersionMismatches:
    """Keeps one ``wrong_version`` problem for each machine that runs another version. For the control thread only.

    Either node may dial. The dialler's request always names its machine, but a rejection need not. A problem is then
    listed under the address that was dialled, until a request tells whose address that is.
    """

    def __init__(self, node_id: str, incidents: IncidentLog, clock: Callable[[], float]) -> None:
        self._node_id = node_id
        self._incidents = incidents
        self._clock = clock
        # When each problem was last confirmed, by its source: a machine's name, or an address.
        self._confirmed_at: dict[str, float] = {}
        self._node_by_address: BoundedTable[str, str] = BoundedTable(MAX_SOURCES)

    def refuse(self, contact: Contact, version: int) -> str:
        """Report a node that has dialled this one with another protocol version, and return the explanation."""
        for address in _shown_addresses(contact):
            self._node_by_address.put(address, contact.node_id, as_newest=True)
            self._end(address)
        return self._begin_for_node(contact.node_id, version)

    def was_refused(self, address: str, node_id: str | None, version: int) -> str:
        """Report the node at ``address``, which has rejected this one's version, and return the explanation."""
        node_id = node_id or self._node_by_address.get(address)
        if node_id:
            return self._begin_for_node(node_id, version)
        own = f"machine {_machine_of(self._node_id)}"
        return self._begin(address, describe_mismatch(f"the machine at {address}", version, own))

    def resolve(self, contact: Contact, dialled: Iterable[str] = ()) -> None:
        """End the problem of a node's machine, because a handshake or its membership shows that it is upgraded."""
        if not self._confirmed_at:
            return
        for address in (*_shown_addresses(contact), *dialled):
            self._node_by_address.pop(address, None)
            self._end(address)
        self._end(_machine_of(contact.node_id))

    def reconcile(self) -> None:
        """End the problems of machines that are no longer heard from."""
        long_ago = self._clock() - MISMATCH_MEMORY_S
        for source in [source for source, at in self._confirmed_at.items() if at <= long_ago]:
            self._end(source)

    def _begin_for_node(self, node_id: str, version: int) -> str:
        machine = _machine_of(node_id)
        own_machine = _machine_of(self._node_id)
        if machine == own_machine:
            return self._begin(machine, describe_mismatch(f"node {node_id}", version, f"node {self._node_id}"))
        return self._begin(machine, describe_mismatch(f"machine {machine}", version, f"machine {own_machine}"))

    def _begin(self, source: str, reason: str) -> str:
        if source in self._confirmed_at or len(self._confirmed_at) < MAX_SOURCES:
            self._confirmed_at[source] = self._clock()
            self._incidents.begin(IncidentKind.WRONG_VERSION, source=source, reason=reason)
        return reason

    def _end(self, source: str) -> None:
        self._confirmed_at.pop(source, None)
        self._incidents.end(IncidentKind.WRONG_VERSION, source=source)


def _machine_of(node_id: str) -> str:
    machine, _, _ = node_id.partition("/")
    return machine


def _shown_addresses(contact: Contact) -> list[str]:
    return [shown_address(host, port) for host, port in addresses_of(contact)]
