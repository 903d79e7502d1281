"""The addresses of this machine, which it announces to others, and the bootstrap addresses from the configuration.

A machine's addresses have an order, in which users see them and peers try them: routable IPv4, routable IPv6 (global or
unique local), self-assigned IPv4, link-local IPv6, loopback. A link-local IPv6 address is only used if there is nothing
better, because the peer must know on which of its own interfaces to use it.

The module also has the types that the discovery methods share. A node publishes an ``Announcement``, and an
``AnnouncementTracker`` turns those of other nodes into ``DiscoveredNode`` objects to dial.

A node listens on four consecutive ports. Others dial the first, the *introduction port*, for their handshake.
"""

from __future__ import annotations

import asyncio
import hashlib
import ipaddress
import os
import re
import socket
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from contextlib import closing
from functools import lru_cache, partial
from typing import Annotated

from msgspec import Meta, Struct, field
from msgspec.structs import replace

from zmesh.base.backoff import Backoff
from zmesh.base.config import parse_peer_address
from zmesh.base.process.tasks import Tasks
from zmesh.base.process.threads import look_up
from zmesh.base.records import MAX_HOSTS
from zmesh.base.system import boot_identity
from zmesh.base.system.network_interfaces import InterfaceAddress, InterfaceChanges, list_addresses
from zmesh.errors import ConfigurationError

IPV4_WILDCARDS = frozenset({"0.0.0.0"})
WILDCARDS = IPV4_WILDCARDS | {"*", "::", ""}
ROUTABLE_IPV4, ROUTABLE_IPV6, SELF_ASSIGNED_IPV4, LINK_LOCAL_IPV6, LOOPBACK = range(5)

# The addresses are read at most once per interval. It is short, because a laptop that has changed its network is
# unreachable until the next reading, and a reading takes only about 0.5 ms.
_WATCH_INTERVAL_S = 1.0
# A reading follows a notification after this fraction of the interval, because a link and its addresses change one
# after the other.
_SETTLE_SHARE = 0.1
# After this many intervals without a notification, the addresses are read anyway. A sandbox may accept the
# subscription, but never send a notification.
_QUIET_INTERVALS = 120
# A tracker stores at most this many announcements of this mesh, and as many of other meshes.
MAX_KNOWN = 1024
# Interfaces whose names have these prefixes belong to containers or virtual machines.
CONTAINER_INTERFACE_PREFIXES = ("docker", "br-", "veth", "virbr", "cni", "cali", "podman", "lxc", "kube-")
MAX_HOST_LENGTH = 255
# DNS limits each label of a name to this length.
_LABEL_BYTES = 63
# These two patterns match words that users may put into the setting ``advertise`` by mistake, instead of a host.
_LIKE_AN_INTERFACE = re.compile(r"(eth|en|eno|ens|wlan|tun|utun|wg|tailscale)\d|(en|wl)p\d+s\d+")
_LIKE_A_KEYWORD = re.compile(r"auto|any|all|default|public|external|none|off|no|false|on|yes|true", re.IGNORECASE)
_NOT_IN_LABEL = re.compile(r"[^A-Za-z0-9-]")


# -- this machine's addresses ------------------------------------------------------------------------------------------


def usable_addresses() -> list[str]:
    """This machine's addresses, best first. Link-local IPv6 addresses have their zone (``fe80::1%eth0``)."""
    return best_first(_interface_addresses())


def _interface_addresses() -> dict[str, str]:
    """Map each address of this machine to the name of its interface.

    This includes disconnected interfaces, because they are an alternative if another link fails.
    """
    return {address.host: address.interface for address in list_addresses()}


def best_first(addresses: Iterable[str]) -> list[str]:
    """Addresses in the order that the module's docstring describes, each once."""
    # The sort is stable, so addresses of the same rank keep their order.
    ranked = sorted(dict.fromkeys(addresses), key=_rank)
    if any(_rank(address) < LINK_LOCAL_IPV6 for address in ranked):
        return [address for address in ranked if _rank(address) != LINK_LOCAL_IPV6]
    return ranked


def _rank(host: str) -> int:
    address = ipaddress.ip_address(host)
    if address.is_loopback:
        return LOOPBACK
    if address.version == 4:
        return SELF_ASSIGNED_IPV4 if address.is_link_local else ROUTABLE_IPV4
    return LINK_LOCAL_IPV6 if address.is_link_local else ROUTABLE_IPV6


@lru_cache(maxsize=4096)
def is_numeric(host: str) -> bool:
    """Whether ``host`` is an IPv4 or IPv6 address, with or without a zone, and needs no lookup."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def is_loopback(host: str) -> bool:
    """Whether ``host`` is an address of the loopback interface, or its usual name."""
    return host == "localhost" or (is_numeric(host) and ipaddress.ip_address(host).is_loopback)


def resolve_interface(host: str) -> str:
    """If ``host`` names an interface of this machine, such as ``eth0``, return its best address, and else ``host``."""
    if host in WILDCARDS or is_numeric(host):
        return host
    found = best_first(address for address, name in _interface_addresses().items() if name == host)
    return found[0] if found else host


async def watch_addresses(interval_s: float = _WATCH_INTERVAL_S) -> AsyncGenerator[None]:
    """Yield each time an address or its interface changes, at most once within ``interval_s``.

    This also yields after the first interval, because the caller has read the addresses before the watch began. Where
    the system announces no changes, this polls.
    """
    with closing(InterfaceChanges()) as changes:
        known: list[InterfaceAddress] | None = None
        while True:
            # The two sleeps add up to one interval. Between them, wait for the system's notification of a change.
            await asyncio.sleep(interval_s * (1 - _SETTLE_SHARE))
            if known is not None:
                await changes.wait(interval_s * _QUIET_INTERVALS)
            await asyncio.sleep(interval_s * _SETTLE_SHARE)
            current = list_addresses()
            if current != known:
                yield
                # If the addresses have changed again meanwhile, the caller may have seen either state.
                known = current if list_addresses() == current else None


# -- which addresses a node announces ----------------------------------------------------------------------------------


def advertised_hosts(listen_host: str, advertise: Sequence[str] = ()) -> tuple[str, ...]:
    """The hosts to announce to others, best first.

    These are the hosts in ``advertise``, if the user has configured any. Otherwise it is the listening address, or, if
    that is a wildcard, the usable addresses of its family, as many as an announcement holds.
    """
    given = tuple(dict.fromkeys(advertise))
    if len(given) > MAX_HOSTS:
        raise ConfigurationError(
            f"the setting advertise has {len(given)} hosts, but a node can advertise at most {MAX_HOSTS}"
        )
    if given:
        return given
    if listen_host not in WILDCARDS:
        return (listen_host,)
    usable = usable_addresses()
    if listen_host in IPV4_WILDCARDS:
        usable = [address for address in usable if ":" not in address]
    return tuple(usable if len(usable) <= MAX_HOSTS else most_useful(usable, _interface_addresses()))


def most_useful(addresses: Sequence[str], interfaces: Mapping[str, str]) -> list[str]:
    """Choose up to ``MAX_HOSTS`` addresses, keeping their order. ``interfaces`` maps each to its interface.

    Addresses of container networks are dropped first. Apart from that, every interface keeps one address of each kind,
    such as routable IPv4, before any interface keeps a second.
    """
    counts: Counter[tuple[str, int]] = Counter()
    sort_keys: dict[str, tuple[bool, int]] = {}
    for address in addresses:
        interface = interfaces.get(address, "")
        is_container = interface.startswith(CONTAINER_INTERFACE_PREFIXES)
        group = (interface, _rank(address))
        position_in_group = counts[group]
        counts[group] += 1
        sort_keys[address] = (is_container, position_in_group)
    chosen = sorted(addresses, key=lambda address: sort_keys[address])[:MAX_HOSTS]
    return [address for address in addresses if address in chosen]


class OwnAddresses(Struct, frozen=True):
    """Where a node listens, and the addresses that it therefore announces.

    An advertised address with a port is *mapped*: a router or a container's host forwards that port to the node's first
    port, and the next ports to the node's other ports. For example, with ``advertise`` set to example.com:9000 and a
    ``listen_port`` of 7650, port 9000 leads to 7650, port 9001 to 7651, and so on.

    A node's description has one list of hosts that share a port, and a second list for all other addresses. If the
    machine in the example listens on 10.0.0.5, the results are:

        hosts(), port       example.com, 9000   the main addresses
        extra_addresses()   10.0.0.5:7650       the other addresses
        lan_hosts()         10.0.0.5            the hosts for machines on the local network
    """

    listen_host: str
    listen_port: int
    advertise: tuple[tuple[str, int | None], ...] = ()

    @property
    def port(self) -> int:
        """The port that is announced with ``hosts()``: the first mapped port, or else the listening port."""
        return next((port for _, port in self.advertise if port is not None), self.listen_port)

    @property
    def local_address(self) -> tuple[str, int]:
        """Where other programs of this machine reach the node."""
        host = "127.0.0.1" if self.listen_host in WILDCARDS else self.listen_host
        return host, self.listen_port

    def hosts(self) -> tuple[str, ...]:
        """The hosts at which the node is reached on ``port``, best first."""
        if not self._has_mapping():
            return self.lan_hosts()
        with_main_port = [host for host, port in self.advertise if (port or self.listen_port) == self.port]
        return advertised_hosts(self.listen_host, with_main_port)

    def extra_addresses(self) -> tuple[tuple[str, int], ...]:
        """Return the (host, first port) pairs that are announced besides ``hosts()``. Empty if no address is mapped.

        They include the machine's own addresses, because many routers do not forward connections from their own
        network.
        """
        if not self._has_mapping():
            return ()
        given = [(host, port or self.listen_port) for host, port in self.advertise]
        on_local_network = [(host, self.listen_port) for host in self.lan_hosts() if not is_loopback(host)]
        main_addresses = {(host, self.port) for host in self.hosts()}
        unique = dict.fromkeys((self.local_address, *given, *on_local_network))
        return tuple(address for address in unique if address not in main_addresses)[:MAX_HOSTS]

    def lan_hosts(self) -> tuple[str, ...]:
        """The hosts at which machines of the same network reach the ``listen_port``.

        If the advertised hosts may lead through a router, the machine's own addresses follow those without a port.
        """
        unmapped = [host for host, port in self.advertise if port is None]
        given = advertised_hosts(self.listen_host, unmapped)
        if self._has_mapping() or self._is_behind_router(unmapped):
            own = advertised_hosts(self.listen_host)
            return tuple(dict.fromkeys((*given, *own)))[:MAX_HOSTS]
        return given

    def _has_mapping(self) -> bool:
        return any(port is not None for _, port in self.advertise)

    def _is_behind_router(self, hosts: Sequence[str]) -> bool:
        """Whether these advertised hosts may be a router's, so that the machine's own addresses should be added.

        The result is False if the user has chosen among the machine's own addresses, either by listening at one of them
        or by advertising only some of them.
        """
        if not hosts or self.listen_host not in WILDCARDS:
            return False
        own = _interface_addresses()
        return any(host not in own and not is_loopback(host) for host in hosts)


def why_unusable(listen_host: str, advertise: Sequence[tuple[str, int | None]]) -> str:
    """Explain why ``advertise`` looks like a mistake, and how to fix it. Returns "" if it looks right.

    This raises no error, because even an unlikely name may be that of a real host.
    """
    interfaces = _interface_addresses() if any(not is_numeric(host) for host, _ in advertise) else {}
    leave_out = "or omit the setting to advertise this machine's own addresses"
    for host, _ in advertise:
        if host in interfaces.values() or _LIKE_AN_INTERFACE.fullmatch(host):
            found = best_first(address for address, name in interfaces.items() if name == host)
            address = f"its address, {found[0]}" if found else "an address"
            return (
                f"the setting advertise takes a host, but {host!r} is a network interface: give {address}, {leave_out}"
            )
        if _LIKE_A_KEYWORD.fullmatch(host):
            return (
                f"the setting advertise would treat {host!r} as a host name: give the address that other nodes "
                f"connect to, {leave_out}"
            )
    is_only_local = all(is_loopback(host.lower()) and port is None for host, port in advertise)
    if advertise and is_only_local and not is_loopback(listen_host):
        return (
            f"the setting advertise has only {advertise[0][0]!r}, which other machines cannot reach: give an address "
            f"that they can reach, {leave_out}. To accept only local connections, use --listen tcp://127.0.0.1:7650"
        )
    return ""


# -- whether a peer is on this machine ---------------------------------------------------------------------------------


def reachable_hosts(hosts: Iterable[str], machine: str) -> tuple[str, ...]:
    """The hosts of a peer that this machine can reach: no loopback addresses, unless the peer is on this machine."""
    same_machine = machine == machine_id()
    return tuple(host for host in hosts if same_machine or not is_loopback(host))


def machine_id() -> str:
    """16 hexadecimal digits, equal for processes that share a loopback interface, and for no others.

    It is a hash of the kernel's boot id and the network namespace. So containers have different ones, it changes at
    reboot, and tells nothing about the machine. Where these cannot be read, the host's name and its best address
    are used instead.
    """
    return _MACHINE_ID


def read_machine_id() -> str:
    """Compute the value of ``machine_id``."""
    try:
        seed = boot_identity() or os.fsencode(f"{socket.gethostname()} {usable_addresses()[:1]}")
    except OSError:
        seed = os.urandom(16)
    return hashlib.blake2b(seed, digest_size=8, person=b"zmesh machine").hexdigest()


_MACHINE_ID = read_machine_id()


# -- announcements -----------------------------------------------------------------------------------------------------


class DiscoveredNode(Struct, frozen=True):
    """Addresses at which a node may answer on its introduction port: ``hosts``, best first, IPv6 without brackets.

    ``source`` is for the log, as in ``"mDNS: desk"``. It contains a name that the announcer has chosen, so do not trust
    it.
    """

    hosts: tuple[str, ...]
    port: int
    source: str
    is_client: bool = False
    # Whether the node may run on a copy of this machine, which only a handshake can prove.
    may_be_copy: bool = False


HostName = Annotated[str, Meta(min_length=1, max_length=MAX_HOST_LENGTH)]
Port = Annotated[int, Meta(ge=0, le=65_535)]


class Announcement(Struct, frozen=True, kw_only=True):
    """The data that a node publishes about itself for discovery. It is not verified."""

    node_id: str
    # ``mesh`` is the name that users see, and ``mesh_id`` identifies the mesh.
    mesh: str = ""
    mesh_id: str
    # The node's introduction port is ``port`` on each of these hosts, which are listed best first.
    hosts: Annotated[tuple[HostName, ...], Meta(max_length=MAX_HOSTS)]
    port: Port
    incarnation: int = 0
    # This holds the node's ``machine_id``.
    machine: str = ""
    # A node is alone if no other machine has joined its mesh.
    is_alone: bool = False
    # The node accepts requests to join on this port. It is 0 while pairing is closed. Its name on the wire
    # is "door".
    pairing_port: Port = field(default=0, name="door")


class _AnnouncedNode(Struct, frozen=True):
    """A reported node. The incarnation distinguishes a restart at the same addresses."""

    node: DiscoveredNode
    incarnation: int


class AnnouncementTracker:
    """Reports each announced node once, and again whenever its announcement changes.

    Nodes of this mesh are passed to ``found``, and nodes of other meshes to ``nearby``. The number of stored
    announcements is limited, because anyone can announce nodes that do not exist.
    """

    def __init__(
        self,
        mesh_id: str,
        node_id: str,
        method: str,
        found: Callable[[DiscoveredNode], None],
        nearby: Callable[[Announcement], None],
        gone: Callable[[DiscoveredNode], None] = lambda _: None,
        incarnation: int = 0,
    ) -> None:
        """Create a tracker for one discovery method, which the log calls ``method``.

        A node that was passed to ``found`` is passed to ``gone`` when its announcement ends or changes.
        """
        self._mesh_id = mesh_id
        self._own = (node_id, incarnation, machine_id())
        self._method = method
        self._found = found
        self._nearby = nearby
        self._gone = gone
        # The nodes of this mesh are indexed by the name of their announcement.
        self._known: dict[str, _AnnouncedNode] = {}
        # Nodes of other meshes are stored separately, so that they cannot displace nodes of this mesh.
        self._of_other_meshes: dict[str, Announcement] = {}

    def __len__(self) -> int:
        """The number of other nodes of this mesh that are announced."""
        return len(self._known)

    def consider(self, name: str, seen: Announcement, *, is_client: bool = False) -> None:
        """Handle a current announcement. Only mDNS announces clients."""
        hosts = reachable_hosts(seen.hosts, seen.machine)
        # Another process with this node's name is reported too, because it may run on a copy of this machine.
        is_self = seen.mesh_id == self._mesh_id and (seen.node_id, seen.incarnation, seen.machine) == self._own
        if is_self or not hosts or not seen.port:
            return
        if seen.mesh_id == self._mesh_id:
            source = f"{self._method}: {seen.node_id}"
            node = DiscoveredNode(hosts, seen.port, source, is_client, self._may_be_copy(seen))
            self._consider_member(name, _AnnouncedNode(node, seen.incarnation))
        else:
            self._consider_stranger(name, seen, hosts)

    def _may_be_copy(self, seen: Announcement) -> bool:
        """Whether a node runs elsewhere under a name of this machine."""
        node_id, _, machine = self._own
        return seen.machine != machine and seen.node_id.partition("/")[0] == node_id.partition("/")[0]

    def _consider_member(self, name: str, announced: _AnnouncedNode) -> None:
        before = self._known.get(name)
        if _store_if_new(self._known, name, announced):
            if before is not None:
                self._gone(before.node)
            self._found(announced.node)

    def _consider_stranger(self, name: str, seen: Announcement, hosts: tuple[str, ...]) -> None:
        # Users are shown the first address, so sort last any that this machine has too. For example, every Docker host
        # has 172.17.0.1, which identifies no machine.
        own_addresses = _interface_addresses()
        stranger = replace(seen, hosts=tuple(sorted(hosts, key=lambda host: host in own_addresses)))
        if _store_if_new(self._of_other_meshes, name, stranger):
            self._nearby(stranger)

    def forget(self, name: str) -> None:
        """Handle the end of an announcement."""
        self._of_other_meshes.pop(name, None)
        known = self._known.pop(name, None)
        # After a power cut, a node's announcement from before may expire while its new one has the same addresses.
        if known is not None and all(other.node != known.node for other in self._known.values()):
            self._gone(known.node)

    def clear(self) -> None:
        """Treat all announcements as ended, so that those that still exist are reported again."""
        for name in list(self._known):
            self.forget(name)
        self._of_other_meshes.clear()


def _store_if_new[T](known: dict[str, T], name: str, report: T) -> bool:
    """Store ``report`` unless it is unchanged or ``known`` is full. Returns whether it was stored."""
    if known.get(name) == report or (name not in known and len(known) >= MAX_KNOWN):
        return False
    known[name] = report
    return True


def instance_label(mesh_id: str, node_id: str, place: bytes = b"") -> str:
    """A unique DNS label for a node, which begins with its name. ``place`` tells the copies of a home apart."""
    unique = hashlib.blake2b(f"{mesh_id}/{node_id}".encode() + place, digest_size=6).hexdigest()
    name = _NOT_IN_LABEL.sub("-", node_id)[: _LABEL_BYTES - len(unique) - 1]
    return f"{name}-{unique}"


# -- bootstrap addresses -----------------------------------------------------------------------------------------------

RESOLVE_TIMEOUT_S = 10.0
# A failed lookup is retried with this backoff.
RETRY = Backoff(2.0, 30.0)
# A successful lookup is repeated only after this time, because the addresses of a name rarely change.
REFRESH_S = 60.0


class BootstrapDiscovery:
    """Resolves the names in the configured ``tcp://HOST:PORT`` addresses, for as long as it runs.

    So a laptop that was started without a network finds its mesh later. ``found`` is called once for each address. When
    its name resolves to something else, ``gone`` is called with the old result, and ``found`` with the new one.
    ``failed`` is called once when a name stops resolving. All are called on the event loop. A slow lookup does not
    delay other addresses. Raises ``ConfigurationError`` for a string that is not an address.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        tasks: Tasks,
        *,
        found: Callable[[DiscoveredNode], None],
        failed: Callable[[str], None],
        gone: Callable[[DiscoveredNode], None] = lambda _: None,
    ) -> None:
        self._addresses = {address: parse_peer_address(address) for address in addresses}
        self._found = found
        self._gone = gone
        self._failed = failed
        self._tasks = tasks
        self._unresolved: set[str] = set()
        self._stopped = False

    @property
    def state(self) -> str:
        """The state in one line, for the user."""
        if self._stopped:
            return "stopped"
        if not self._addresses:
            return "no addresses given"
        text = f"connecting to {', '.join(self._addresses)}"
        return f"{text} (cannot resolve {', '.join(sorted(self._unresolved))})" if self._unresolved else text

    async def start(self) -> None:
        """Report the numeric addresses at once, and start to resolve the names."""
        for address, (host, port) in self._addresses.items():
            if is_numeric(host):
                self._found(DiscoveredNode((host,), port, f"bootstrap: {address}"))
            else:
                self._tasks.supervise(f"look-ups of {host}", partial(self._keep_resolving, address, host, port))

    async def stop(self) -> None:
        """Stop resolving. Idempotent."""
        self._stopped = True
        await self._tasks.close()

    async def _keep_resolving(self, address: str, host: str, port: int) -> None:
        known: DiscoveredNode | None = None
        failures = 0
        while True:
            hosts = await self._resolve(address, host)
            if hosts and (known is None or set(hosts) != set(known.hosts)):
                if known is not None:
                    self._gone(known)
                known = DiscoveredNode(hosts, port, f"bootstrap: {address}")
                self._found(known)
            failures = 0 if hosts else failures + 1
            await asyncio.sleep(RETRY.pause_s(failures) if failures else REFRESH_S)

    async def _resolve(self, address: str, host: str) -> tuple[str, ...]:
        """The addresses of ``host``. If there are none, this reports the reason and returns ()."""
        try:
            async with asyncio.timeout(RESOLVE_TIMEOUT_S):
                answers = await look_up(host, None, type=socket.SOCK_STREAM)
        except TimeoutError:
            self._report(address, f"cannot resolve {host!r}: no answer within {RESOLVE_TIMEOUT_S:.0f} s")
        except (OSError, UnicodeError) as error:
            reason = error.strerror if isinstance(error, OSError) else "invalid host name"
            self._report(address, f"cannot resolve {host!r}: {reason}")
        else:
            self._unresolved.discard(address)
            return tuple(dict.fromkeys(str(socket_address[0]) for *_, socket_address in answers))
        return ()

    def _report(self, address: str, reason: str) -> None:
        if address not in self._unresolved:
            self._unresolved.add(address)
            self._failed(f"bootstrap address {address}: {reason}; check its spelling, or use an IP address")
