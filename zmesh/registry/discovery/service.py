"""Runs the discovery methods of a node, and dials the nodes that they find."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final, Protocol

from msgspec.structs import replace

from zmesh.base.config import (
    LAST_PORT,
    PORTS_PER_NODE,
    ConsulAddress,
    DnsAddress,
    parse_discovery_address,
    without_secrets,
)
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.lazy import load
from zmesh.base.process.tasks import Tasks
from zmesh.base.process.threads import in_thread
from zmesh.registry.discovery.addresses import (
    Announcement,
    BootstrapDiscovery,
    DiscoveredNode,
    OwnAddresses,
    watch_addresses,
)

if TYPE_CHECKING:
    from zmesh.registry.discovery.mdns import MdnsDiscovery

Addresses = Sequence[tuple[str, int]]


class DiscoveryMethod(Protocol):
    """A discovery method: a Consul, an etcd, or a DNS name."""

    @property
    def state(self) -> str:
        """The state in one line, for the user. It begins with "failed" while the method does not work."""

    async def start(self) -> None:
        """Start looking for nodes."""

    async def stop(self) -> None:
        """Stop, and remove this node's entry."""

    def update(self) -> None:
        """Update this node's entry, because its announcement has changed."""

    async def wait_for_listing(self) -> bool:
        """Wait until the first answer or failure. Returns whether there are other nodes."""


# At most this many nodes are dialled together.
AT_ONCE: Final = 8
# How long the nodes that have answered need to introduce the others.
SETTLE_S: Final = 2.0
# How often to look again for listed nodes that are not members, as after a long partition.
RESCAN_S: Final = 15.0
# The start of mDNS can be delayed by this long if another node runs on this machine, because that node supplies the
# list of members at once. A program that ends within the delay never imports or starts mDNS.
MDNS_DELAY_S: Final = 0.5


class Candidates:
    """Tracks the discovered nodes, and dials a few *strangers*: discovered nodes that are not members yet.

    A few are enough, because any node that answers knows the others. If each node dialled all that it finds, a hundred
    nodes that start together would make ten thousand handshakes.
    """

    def __init__(
        self,
        dial: Callable[[Addresses, bool], None],
        forget: Callable[[Addresses], None],
        members: Callable[[], set[tuple[str, int]]],
    ) -> None:
        """Create an empty list of candidates.

        ``dial(addresses, persistent)`` starts to dial a node, and ``forget(addresses)`` stops that. ``members()``
        returns the addresses of the other members.
        """
        self._dial = dial
        self._forget = forget
        self._members = members
        self._listed: dict[DiscoveredNode, None] = {}
        self._dialled: dict[DiscoveredNode, None] = {}
        self._changed = asyncio.Event()

    def add(self, node: DiscoveredNode) -> None:
        self._listed[node] = None
        self._changed.set()
        # A copy of this machine grants locks until the two have met, so it is dialled without delay.
        if node.may_be_copy and self._is_stranger(node) and sum(each.may_be_copy for each in self._dialled) < AT_ONCE:
            self.dial(node)

    def has_possible_copy(self) -> bool:
        """Whether a node that may run on a copy of this machine is being dialled, and is no member."""
        return any(node.may_be_copy and self._is_stranger(node) for node in self._dialled)

    def _is_stranger(self, node: DiscoveredNode) -> bool:
        return self._members().isdisjoint(_addresses(node))

    def remove(self, node: DiscoveredNode) -> None:
        """Stop dialling a node that is gone, since only a limited number are dialled."""
        self._listed.pop(node, None)
        if node in self._dialled:
            del self._dialled[node]
            still_dialled = {address for other in self._dialled for address in _addresses(other)}
            self._forget([address for address in _addresses(node) if address not in still_dialled])

    def dial(self, node: DiscoveredNode) -> None:
        """Dial a node persistently. A client is dialled only once, because its announcement may have outlived it."""
        self._dialled[node] = None
        self._dial(_addresses(node), not node.is_client)

    async def dial_strangers(self) -> None:
        """Dial nodes that are not members, until this is cancelled."""
        clock = asyncio.get_running_loop().time
        # A node that has just started dials its first few strangers without delay.
        is_new_until = clock() + SETTLE_S
        while True:
            if self._members() and (clock() > is_new_until or len(self._dialled) >= AT_ONCE):
                # A node that has just been announced dials the present members by itself, so give it time.
                await asyncio.sleep(SETTLE_S)
            self._changed.clear()

            strangers = self._undialled_strangers()
            for node in random.sample(strangers, min(AT_ONCE, len(strangers))):
                self.dial(node)

            # Continue soon if strangers are left over. If every listed node has been dialled, wait only for a change.
            wait_s = SETTLE_S if len(strangers) > AT_ONCE else RESCAN_S
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s if len(self._listed) > len(self._dialled) else None):
                    await self._changed.wait()

    def _undialled_strangers(self) -> list[DiscoveredNode]:
        members = self._members()
        strangers = [
            node for node in self._listed if node not in self._dialled and members.isdisjoint(_addresses(node))
        ]
        # Clients are dialled only as a last resort, because they find the same nodes as this one.
        if not members and all(node.is_client for node in self._listed):
            return strangers
        return [node for node in strangers if not node.is_client]


def _addresses(node: DiscoveredNode) -> Addresses:
    return [(host, node.port) for host in node.hosts]


class Discovery:
    """Searches for nodes by all configured methods, and dials those that it finds.

    Each method reports addresses to ``Candidates``, which decides which of them to dial. If one method fails, that is
    reported as an incident, and the others continue. This class also watches the machine's addresses, which change when
    a laptop changes networks, and then updates the node's announcements.
    """

    def __init__(
        self,
        own: Announcement,
        *,
        listening: OwnAddresses,
        addresses: Sequence[str],
        discover: Sequence[str],
        mdns: bool,
        registers: bool,
        dial: Callable[[Addresses, bool], None],
        forget: Callable[[Addresses], None],
        members: Callable[[], set[tuple[str, int]]],
        hosts_changed: Callable[[tuple[str, ...], tuple[tuple[str, int], ...]], None],
        incidents: IncidentLog,
        is_alone: Callable[[], bool],
        nearby: Callable[[Announcement], None],
        least_wait_s: float = 0.0,
        delays_mdns: bool = False,
        is_ephemeral: bool = False,
        place: bytes = b"",
    ) -> None:
        """Create the discovery methods. ``Candidates`` explains ``dial``, ``forget`` and ``members``.

        Args:
            own: What this node publishes about itself. Its *pairing port* accepts requests to join the mesh.
            listening: This node's addresses. ``hosts()`` are the main ones, ``extra_addresses()`` the further ones of
                a node with a port mapping, and ``lan_hosts()`` those for the local network.
            addresses: The bootstrap addresses, all of which are dialled.
            discover: The addresses of DNS names and of *catalogs* (Consul or etcd) that list nodes.
            registers: Whether this node enters itself into those catalogs.
            hosts_changed: Is called with the new ``hosts()`` and ``extra_addresses()``.
            is_alone: Tells whether no other machine has joined this mesh.
            nearby: Is called for each discovered node of another mesh.
            least_wait_s: The minimum for timeouts.
            delays_mdns: Whether mDNS starts only after ``MDNS_DELAY_S``.
            is_ephemeral: If true, mDNS announces the node like a client, so nobody keeps dialling it once it is gone.
            place: Identifies the node's home, so that its copies announce themselves under other mDNS names.
        """
        self._own = own
        self._place = place
        self._is_client = is_ephemeral or not registers
        self._listening = listening
        self._extra_addresses = listening.extra_addresses()
        self._candidates = Candidates(dial, forget, members)
        self._hosts_changed = hosts_changed
        self._incidents = incidents
        self._is_alone = is_alone
        self._nearby = nearby
        self._least_wait_s = least_wait_s
        self._tasks = Tasks(incidents)
        self._bootstrap = BootstrapDiscovery(
            addresses,
            Tasks(incidents),
            found=self._candidates.dial,
            gone=self._candidates.remove,
            failed=lambda reason: self._report_failure("bootstrap", reason),
        )
        self._mdns = self._make_mdns() if mdns and not delays_mdns else None
        self._is_mdns_delayed = mdns and delays_mdns
        self._methods = {without_secrets(address): self._make_method(address, registers) for address in discover}

    def _report_failure(self, method_name: str, reason: str) -> None:
        """Report each new failure of a method. The problem ends when ``states`` no longer shows it."""
        self._incidents.end(IncidentKind.DISCOVERY_FAILED, source=method_name)
        self._incidents.begin(IncidentKind.DISCOVERY_FAILED, source=method_name, reason=reason)

    def _make_mdns(self) -> MdnsDiscovery:
        # The module is slow to import, and not every node needs it. ``load`` imports it faster, with the garbage
        # collector off. The statement after it only binds the name.
        load("zmesh.registry.discovery.mdns")
        from zmesh.registry.discovery.mdns import MdnsDiscovery

        return MdnsDiscovery(
            mesh_id=self._own.mesh_id,
            node_id=self._own.node_id,
            incarnation=self._own.incarnation,
            # mDNS does not cross a router, so no port mapping applies.
            port=self._listening.listen_port,
            hosts=self._listening.lan_hosts(),
            found=self._candidates.add,
            failed=lambda reason: self._report_failure("mdns", reason),
            tasks=Tasks(self._incidents),
            mesh=self._own.mesh,
            is_alone=self._is_alone,
            nearby=self._nearby,
            gone=self._candidates.remove,
            is_client=self._is_client,
            place=self._place,
        )

    def _make_method(self, address: str, registers: bool) -> DiscoveryMethod:
        """Create a method. Its module is imported here, because it needs packages that may be missing."""
        name = without_secrets(address)
        parsed = parse_discovery_address(address)
        tasks = Tasks(self._incidents)

        def failed(reason: str) -> None:
            self._report_failure(name, reason)

        if isinstance(parsed, DnsAddress):
            from zmesh.registry.discovery.dns import DnsDiscovery

            return DnsDiscovery(
                name, parsed, tasks, found=self._candidates.add, gone=self._candidates.remove, failed=failed
            )
        from zmesh.registry.discovery.catalogs import CatalogDiscovery, EtcdCatalog, ServiceCatalog

        catalog: ServiceCatalog
        if isinstance(parsed, ConsulAddress):
            from zmesh.registry.discovery.consul import ConsulCatalog

            catalog = ConsulCatalog(parsed, self._least_wait_s)
        else:
            catalog = EtcdCatalog(parsed, self._least_wait_s)
        return CatalogDiscovery(
            name,
            catalog,
            self._own,
            self._catalog_entry if registers else None,
            tasks,
            found=self._candidates.add,
            gone=self._candidates.remove,
            nearby=self._nearby,
            failed=failed,
            least_wait_s=self._least_wait_s,
        )

    async def start(self) -> None:
        await self._bootstrap.start()
        for method in self._methods.values():
            await method.start()
        if self._mdns is not None:
            await self._mdns.start()
        elif self._is_mdns_delayed:
            self._tasks.spawn(self._start_mdns_later(), "mDNS startup")
        self._tasks.supervise("network interface monitor", self._watch_interfaces)
        self._tasks.supervise("connecting to discovered nodes", self._candidates.dial_strangers)

    async def _start_mdns_later(self) -> None:
        await asyncio.sleep(MDNS_DELAY_S)
        # On a busy machine, the import would block the event loop for seconds.
        await in_thread(load, "zmesh.registry.discovery.mdns")
        self._mdns = self._make_mdns()
        if self._own.pairing_port:
            await self._mdns.update_pairing_port(self._own.pairing_port)
        await self._mdns.start()

    async def stop(self) -> None:
        await self._tasks.close()
        stopping = [self._bootstrap.stop(), *(method.stop() for method in self._methods.values())]
        if self._mdns is not None:
            stopping.append(self._mdns.stop())
        await asyncio.gather(*stopping)

    async def wait_for_listing(self) -> bool:
        """Wait until a method has found other nodes, or all have answered or failed. Returns whether there are any."""
        # Unsupervised: they are awaited below.
        waits = [asyncio.ensure_future(method.wait_for_listing()) for method in self._methods.values()]
        try:
            for found in asyncio.as_completed(waits):
                if await found:
                    return True
            return False
        finally:
            for task in waits:
                task.cancel()

    def has_possible_copy(self) -> bool:
        return self._candidates.has_possible_copy()

    async def update_pairing_port(self, port: int) -> None:
        self._set_announcement(replace(self._own, pairing_port=port))
        if self._mdns is not None:
            await self._mdns.update_pairing_port(port)

    def states(self) -> dict[str, str]:
        without_mdns = "starting shortly" if self._is_mdns_delayed else "disabled"
        return {
            "mdns": self._mdns.state if self._mdns is not None else without_mdns,
            "bootstrap": self._bootstrap.state,
            **{name: method.state for name, method in self._methods.items()},
        }

    def _catalog_entry(self) -> Announcement:
        pairing_port = self._own.pairing_port
        listening = self._listening
        # A port mapping covers the pairing port only if that directly follows the node's other ports.
        if pairing_port == listening.listen_port + PORTS_PER_NODE:
            pairing_port = listening.port + PORTS_PER_NODE
        if pairing_port > LAST_PORT:
            pairing_port = 0
        return replace(self._own, is_alone=self._is_alone(), pairing_port=pairing_port)

    def _set_announcement(self, own: Announcement) -> None:
        self._own = own
        for method in self._methods.values():
            method.update()

    async def _watch_interfaces(self) -> None:
        async with aclosing(watch_addresses()) as changes:
            async for _ in changes:
                hosts = self._listening.hosts()
                more = self._listening.extra_addresses()
                if (hosts, more) != (self._own.hosts, self._extra_addresses):
                    self._extra_addresses = more
                    self._set_announcement(replace(self._own, hosts=hosts))
                    self._hosts_changed(hosts, more)
                if self._mdns is not None:
                    await self._mdns.update_hosts(self._listening.lan_hosts())
