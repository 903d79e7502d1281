"""mDNS / DNS-SD: nodes on one network find each other without any configuration (RFC 6762, RFC 6763).

A node announces the service ``_zmesh._tcp.local.`` with its introduction port and addresses, and looks for the same
service of other nodes. Announcements are public and prove nothing: a node at a found address still has to present a
certificate, in a handshake on that *introduction port*.

The TXT record has these keys:

- ``txtvers``: the version of this format, which is 1.
- ``mesh``, ``node`` and ``incarnation``: the mesh id, the node id, and the node's incarnation.
- ``machine``: the machine id, so that loopback addresses are used only on the announcer's own machine.
- ``client``: 1 for a client, which is dialled only by a node that finds no other.
- ``change``: a counter that makes an updated record differ from cached ones.

Three more keys are meant for nodes of other meshes:

- ``name``: the mesh's name.
- ``alone``: 1 if no other machine has joined the mesh.
- ``door``: the pairing port, at which a machine can ask to join. It is 0 while pairing is closed.

A node announces itself when it starts and when its announcement or a network link has changed, but never without a
reason (RFC 6762, section 8.3). Nodes that were cut off at that time are found by queries. A node queries the service
when it starts and when its links change, and then again with exponential backoff, up to an hour (section 5.2). So if a
link was broken for ten minutes, its nodes find each other at most ten minutes after it is back.

A node runs mDNS on the loopback interface too, so that nodes of a machine without a network find each other. Only then
does its announcement have loopback addresses. When its interfaces change, it opens all sockets again with an empty
cache (section 10.3), because a socket's multicast membership ends with the interface, even if the address returns.
"""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from typing import Any

import zeroconf
from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

from zmesh.base.backoff import Backoff
from zmesh.base.process.forks import socket_owners
from zmesh.base.process.tasks import Tasks
from zmesh.base.records import MAX_HOSTS
from zmesh.base.system.network_interfaces import InterfaceAddress, ignore_other_interfaces, list_addresses
from zmesh.registry.discovery.addresses import (
    Announcement,
    AnnouncementTracker,
    DiscoveredNode,
    best_first,
    instance_label,
    is_loopback,
    is_numeric,
    machine_id,
)

__all__ = ["SERVICE_TYPE", "MdnsDiscovery"]

SERVICE_TYPE = "_zmesh._tcp.local."
TXT_VERSION = b"1"
# The pause between this module's queries grows from 8 s to an hour. Before them, Zeroconf's browser sends four queries
# of its own within some seconds.
ASK_AGAIN = Backoff(8.0, 3600.0)
# How often to check whether another machine has joined this mesh.
ALONE_CHECK_S = 10.0
# How long to wait for the rest of an announcement that arrives in parts.
RESOLVE_TIMEOUT_MS = 3000.0
# A number in a TXT record must have fewer digits than this, so that it fits in 64 bits.
MAX_DIGITS = 19

# The first query after a change of the network links waits this long, because they may not work at once.
FIRST_PAUSE_S = 1.0

# The announcement is withdrawn this many times, in case a packet is lost. Zeroconf's own pauses of 125 ms would be most
# of the time that a node needs to leave. If all goodbyes are lost, peers keep the announcement, as after a crash.
GOODBYES = 3
GOODBYE_PAUSE_S = 0.005

# The flags of a query, a record type and a record class (RFC 1035, sections 3.2 and 4.1.1).
QUERY = 0
PTR = 12
INTERNET = 1

# Zeroconf raises ``RuntimeError`` if there is no network interface.
_FAILURES = (OSError, RuntimeError, TimeoutError, zeroconf.Error)


class MdnsDiscovery:
    """Announces this node, and reports others of its mesh.

    ``port`` is the introduction port, and ``hosts`` are the addresses to announce; names cannot be announced.

    - ``found`` is called on the event loop for each node, and again when its addresses, port or incarnation change.
    - ``gone`` is called when a node is no longer announced, with the argument that ``found`` got for it.
    - ``nearby`` is called for each node of another mesh, and again when its announcement changes.
    - ``failed`` gets a message for the user if mDNS does not work here. ``start`` and ``update_hosts`` do not raise.
    """

    def __init__(
        self,
        *,
        mesh_id: str,
        node_id: str,
        incarnation: int,
        port: int,
        hosts: Sequence[str],
        found: Callable[[DiscoveredNode], None],
        failed: Callable[[str], None],
        tasks: Tasks,
        mesh: str = "",
        is_alone: Callable[[], bool] = lambda: False,
        nearby: Callable[[Announcement], None] = lambda _: None,
        gone: Callable[[DiscoveredNode], None] = lambda _: None,
        is_client: bool = False,
        place: bytes = b"",
    ) -> None:
        self._is_client = is_client
        self._place = place
        self._mesh_id = mesh_id
        self._mesh = mesh
        self._is_alone = is_alone
        self._pairing_port = 0
        self._change_count = 0
        self._node_id = node_id
        self._incarnation = incarnation
        self._port = port
        self._hosts = tuple(hosts)
        self._failed = failed
        # The addresses for which the sockets were opened.
        self._interfaces: list[InterfaceAddress] = []
        self._zeroconf: AsyncZeroconf | None = None
        self._browser: AsyncServiceBrowser | None = None
        self._info: AsyncServiceInfo | None = None
        self._other_nodes = AnnouncementTracker(mesh_id, node_id, "mDNS", found, nearby, gone, incarnation)
        self._resolving: set[str] = set()
        self._tasks = tasks
        self._repetitions_task: asyncio.Task[Any] | None = None
        self._query_task: asyncio.Task[Any] | None = None
        # This lock serializes starting, updating and stopping.
        self._lock = asyncio.Lock()
        self._state = "not started"

    @property
    def state(self) -> str:
        """The state in one line, for the user: ``announcing on 10.0.0.5, fd00::2``, ``failed: ...``, ``stopped``."""
        return self._state

    async def start(self) -> None:
        """Open the sockets, announce this node and look for others. If that fails, ``update_hosts`` tries again."""
        async with self._lock:
            await self._run_or_turn_off(self._open)

    async def update_hosts(self, hosts: Sequence[str]) -> None:
        """Announce these addresses on the interfaces that are connected now. Sends nothing if nothing has changed."""
        async with self._lock:
            if self._state != "stopped":
                await self._run_or_turn_off(partial(self._follow_interfaces, tuple(hosts)))

    async def update_pairing_port(self, port: int) -> None:
        """Announce to other meshes the port at which a machine can ask to join this one; 0 for none."""
        async with self._lock:
            self._pairing_port = port
            self._change_count += 1
            await self._run_or_turn_off(self._update_announcement)

    async def stop(self) -> None:
        """Withdraw the announcement and close every socket. Idempotent."""
        async with self._lock:
            await self._close()
            self._state = "stopped"

    async def _run_or_turn_off(self, action: Callable[[], Coroutine[Any, Any, None]]) -> None:
        try:
            await action()
        except _FAILURES as error:
            await self._close()
            self._report_failure(str(error) or type(error).__name__)

    def _report_failure(self, reason: str) -> None:
        state = f"failed: {reason}"
        if state != self._state:
            self._state = state
            self._failed(
                f"mDNS discovery is off ({reason}), so nodes on this network will not be found automatically: give "
                "one of them as a bootstrap address (ZMESH_BOOTSTRAP=tcp://HOST:PORT)"
            )

    async def _follow_interfaces(self, hosts: tuple[str, ...]) -> None:
        have_hosts_changed = hosts != self._hosts
        self._hosts = hosts
        if not self._state.startswith("announcing") or _choose_interfaces(hosts) != self._interfaces:
            await self._open()
        elif have_hosts_changed:
            await self._update_announcement()
        else:
            return
        self._restart_queries(FIRST_PAUSE_S)

    async def _open(self) -> None:
        """Open sockets for the present interfaces, in place of any that are open."""
        if self._zeroconf is not None:
            # This unregisters the node without sending the goodbye, since the node stays.
            self._zeroconf.zeroconf.generate_unregister_all_services()
            await self._close()
        self._other_nodes.clear()
        self._interfaces = _choose_interfaces(self._hosts)
        self._info = self._describe()
        local_hosts = [address.host for address in self._interfaces]
        self._zeroconf = AsyncZeroconf(interfaces=local_hosts, ip_version=_ip_version(local_hosts))
        socket_owners.add(self)
        instance = self._zeroconf.zeroconf
        await instance.async_wait_for_start()
        if not instance.engine.senders:
            raise RuntimeError("no network interface supports multicast")
        if not self._lan_interfaces():
            # Zeroconf would answer queries from the LAN by unicast, and so send loopback addresses there.
            for reader in instance.engine.readers:
                ignore_other_interfaces(reader.sock)
        # ``cooperating_responders`` skips the check whether the name is taken, which takes 0.7 s. The check is
        # unnecessary, because the name contains a hash of the mesh, the node and its home's place.
        self._track_repetitions(await self._zeroconf.async_register_service(self._info, cooperating_responders=True))
        self._browser = AsyncServiceBrowser(instance, SERVICE_TYPE, handlers=[self._on_change])
        self._tasks.supervise("mDNS announcement", self._watch_alone)
        self._restart_queries(ASK_AGAIN.first_s)
        self._set_state_from_sockets(instance)

    def descriptors(self) -> list[int]:
        """The descriptors of the open sockets. A forked child gives them up, or it would take replies to this node."""
        if self._zeroconf is None:
            return []
        readers = self._zeroconf.zeroconf.engine.readers
        return [reader.fileno for reader in readers if not reader.transport.is_closing()]

    def _lan_interfaces(self) -> list[str]:
        return [address.host for address in self._interfaces if not is_loopback(address.host)]

    def _set_state_from_sockets(self, instance: zeroconf.Zeroconf) -> None:
        """Zeroconf skips an interface on which it cannot use multicast, so only its sockets show the state."""
        bound = {_without_zone(sender.sock_name[0]) for sender in instance.engine.senders}
        wanted = self._lan_interfaces() or [address.host for address in self._interfaces]
        working = ", ".join(host for host in wanted if _without_zone(host) in bound)
        missing = ", ".join(host for host in wanted if _without_zone(host) not in bound)
        if not working:
            self._report_failure(f"cannot use multicast on {missing}")
        elif missing:
            self._state = f"announcing on {working}; cannot use multicast on {missing}"
        else:
            self._state = f"announcing on {working}"

    async def _update_announcement(self) -> None:
        if self._zeroconf is not None:
            self._info = self._describe()
            self._track_repetitions(await self._zeroconf.async_update_service(self._info))

    async def _close(self) -> None:
        await self._tasks.close()
        if self._repetitions_task is not None:
            self._repetitions_task.cancel()
            await asyncio.gather(self._repetitions_task, return_exceptions=True)
        browser = self._browser
        self._browser = None
        if browser is not None:
            await browser.async_cancel()
        if self._zeroconf is not None:
            await _withdraw_announcement(self._zeroconf.zeroconf)
            await self._zeroconf.async_close()
            # If this task is cancelled before here, ``stop`` finishes the closing.
            self._zeroconf = None
        self._resolving.clear()

    def _describe(self) -> AsyncServiceInfo:
        addresses = [_without_zone(host) for host in self._hosts if is_numeric(host)]
        if self._lan_interfaces():
            addresses = [host for host in addresses if not is_loopback(host)]
        if not addresses:
            raise RuntimeError(
                f"none of the advertised hosts is an IP address: {', '.join(self._hosts) or 'there are none'}"
            )
        label = instance_label(self._mesh_id, self._node_id, self._place)
        return AsyncServiceInfo(
            SERVICE_TYPE,
            f"{label}.{SERVICE_TYPE}",
            # The machine's own host name is avoided, because another program may announce it.
            server=f"{label}.local.",
            port=self._port,
            parsed_addresses=addresses,
            properties={
                b"txtvers": TXT_VERSION,
                b"mesh": self._mesh_id.encode(),
                b"node": self._node_id.encode(),
                b"incarnation": str(self._incarnation).encode(),
                b"machine": machine_id().encode(),
                b"name": self._mesh.encode(),
                b"alone": b"1" if self._is_alone() else b"0",
                b"door": str(self._pairing_port).encode(),
                b"client": b"1" if self._is_client else b"0",
                # Without this counter, others would miss a return to a state that they still have in their cache.
                b"change": str(self._change_count).encode(),
            },
        )

    async def _watch_alone(self) -> None:
        """Update the announcement when another machine has joined this mesh."""
        while self._info is None or self._info.properties[b"alone"] == b"1":
            await asyncio.sleep(ALONE_CHECK_S)
            if not self._is_alone():
                # The port stays the same, but this rebuilds and sends the whole announcement.
                await self.update_pairing_port(self._pairing_port)

    def _track_repetitions(self, repetitions: Awaitable[Any]) -> None:
        """Track the task that repeats an announcement, and cancel the previous one.

        Zeroconf repeats an announcement for half a second, even if a newer one has replaced it meanwhile.
        """
        if self._repetitions_task is not None:
            self._repetitions_task.cancel()
        # Unsupervised: Zeroconf has already made this a task, so no new one is created.
        self._repetitions_task = asyncio.ensure_future(repetitions)

    def _restart_queries(self, pause_s: float) -> None:
        """Query other nodes, after this pause and then with exponential backoff."""
        if self._query_task is not None:
            self._query_task.cancel()
        self._query_task = self._tasks.supervise("mDNS queries", lambda: self._query_loop(pause_s))

    async def _query_loop(self, pause_s: float) -> None:
        while True:
            await asyncio.sleep(pause_s)
            pause_s = ASK_AGAIN.longer(pause_s)
            if self._zeroconf is not None:
                # The query does not list the known answers, so that nodes that have changed meanwhile answer too.
                question = zeroconf.DNSOutgoing(QUERY)  # type: ignore[attr-defined]  # exported, but not listed
                question.add_question(zeroconf.DNSQuestion(SERVICE_TYPE, PTR, INTERNET))  # type: ignore[attr-defined]  # the same
                self._zeroconf.zeroconf.async_send(question)

    def _on_change(
        self, zeroconf: zeroconf.Zeroconf, service_type: str, name: str, state_change: zeroconf.ServiceStateChange
    ) -> None:
        """Zeroconf calls this on the event loop, with keyword arguments."""
        # The parameter ``zeroconf`` hides the module of that name, so the enum member is compared by its name.
        if state_change.name == "Removed":
            self._other_nodes.forget(name)
        elif name not in self._resolving:
            # If a lookup were running already, it would see this change too.
            self._resolving.add(name)
            self._tasks.spawn(self._resolve(zeroconf, name), "mDNS look-up")

    async def _resolve(self, instance: zeroconf.Zeroconf, name: str) -> None:
        info = AsyncServiceInfo(SERVICE_TYPE, name)
        try:
            complete = await info.async_request(instance, RESOLVE_TIMEOUT_MS)
        finally:
            self._resolving.discard(name)
        if complete:
            self._handle_announcement(info)

    def _handle_announcement(self, info: AsyncServiceInfo) -> None:
        text = {key: (value or b"").decode(errors="replace") for key, value in info.properties.items()}
        announced = [host for host in info.parsed_scoped_addresses()[:MAX_HOSTS] if not _lacks_scope_id(host)]
        seen = Announcement(
            node_id=text.get(b"node", ""),
            mesh=text.get(b"name", ""),
            mesh_id=text.get(b"mesh", ""),
            hosts=tuple(best_first(announced)),
            port=info.port or 0,
            incarnation=_number(text.get(b"incarnation", "")),
            machine=text.get(b"machine", ""),
            is_alone=text.get(b"alone") == "1",
            pairing_port=_number(text.get(b"door", "")),
        )
        self._other_nodes.consider(info.name, seen, is_client=text.get(b"client") == "1")


def _choose_interfaces(hosts: Sequence[str]) -> list[InterfaceAddress]:
    """The local addresses to run mDNS on: one for loopback, and one per family for each interface of ``hosts``."""
    local = {each.host: each for each in list_addresses() if each.is_connected and each.has_multicast}
    # Linux has no IPv6 multicast on loopback, so IPv4 is preferred.
    loopback = [host for host in ("127.0.0.1", "::1") if host in local][:1]
    numeric = [host for host in hosts if is_numeric(host)]
    announced = [host for host in numeric if host in local or is_loopback(host)]
    # If no announced address is local, the node is behind a NAT, and any interface may lead to the other nodes.
    on_lan = [host for host in announced or best_first(local) if not is_loopback(host)]
    # A socket can join a multicast group only once on each interface.
    chosen: dict[tuple[int | str, bool], InterfaceAddress] = {}
    for host in loopback + on_lan:
        address = local[host]
        is_ipv6 = ":" in host
        chosen.setdefault((address.index or address.interface, is_ipv6), address)
    if not chosen:
        raise RuntimeError("this machine has no network interface with an address")
    return list(chosen.values())


async def _withdraw_announcement(instance: zeroconf.Zeroconf) -> None:
    """Send the goodbye packets (RFC 6762, section 10.1), so that closing ``instance`` has none left to wait for."""
    goodbye = instance.generate_unregister_all_services()
    if goodbye is None:
        return
    instance.async_send(goodbye)
    for _ in range(GOODBYES - 1):
        await asyncio.sleep(GOODBYE_PAUSE_S)
        instance.async_send(goodbye)


def _without_zone(host: str) -> str:
    return host.partition("%")[0]


def _number(text: str) -> int:
    return int(text) if text.isascii() and text.isdigit() and len(text) < MAX_DIGITS else 0


def _ip_version(interfaces: Sequence[str]) -> zeroconf.IPVersion:
    """Use IPv6 sockets only if there are IPv6 addresses, because a kernel may not support IPv6 at all."""
    return zeroconf.IPVersion.All if any(":" in address for address in interfaces) else zeroconf.IPVersion.V4Only


def _lacks_scope_id(host: str) -> bool:
    """Whether a link-local IPv6 address is unusable: if it was announced over IPv4, it lacks its "%interface"."""
    address = ipaddress.ip_address(host)
    return isinstance(address, ipaddress.IPv6Address) and address.is_link_local and not address.scope_id
