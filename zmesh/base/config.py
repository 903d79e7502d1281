"""``NetworkConfig``, the settings of one node.

This module also defines the timeout presets, parses addresses, and reads settings from environment variables and files.
"""

from __future__ import annotations

import codecs
import contextlib
import enum
import importlib.util
import ipaddress
import math
import os
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Literal, TypeVar, cast
from urllib.parse import unquote

from msgspec import Struct, structs

from zmesh.base.extras import install_advice
from zmesh.base.public import exported_from
from zmesh.errors import ConfigurationError

REQUEST_TIMEOUT_S = 30.0
DEFAULT_MESH = "default"
DEFAULT_HOME = Path("~/.zmesh")
# This file in the home directory names the mesh that was joined last.
JOINED_LAST = ".joined"
# When a new mesh replaces one of the same name, the old mesh's directory is renamed to include this marker.
ASIDE = ".aside-"
KIB = 1024
MIB = 1024 * KIB
DURABLE_LIMIT_BYTES = 1024 * MIB
NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}(/[A-Za-z0-9][A-Za-z0-9._-]{0,30})?")
NAME_FORM = "1-63 of the letters A-Z and a-z, digits, '.', '_' and '-', and begin with a letter or digit"

MAX_ZONE_CHARACTERS = 256
VOTER_COUNTS = (1, 3, 5, 7, 9)

PresetName = Literal["local", "lan", "wan", "patient"]


T = TypeVar("T")


class _Default(Struct, frozen=True):
    """A placeholder for an omitted setting, until ``NetworkConfig`` has read the environment and the settings file."""

    value: Any

    def __repr__(self) -> str:
        return repr(self.value)


def _unless_set(value: T) -> T:
    """Mark a field's default as one that an environment variable or the settings file can override."""
    return cast("T", _Default(value))


@exported_from("zmesh")
class Timings(Struct, frozen=True):
    """Custom timeouts for ``NetworkConfig.timings``, in seconds. The defaults are those of the preset ``lan``.

    In a mesh of more than 32 nodes, these minimums apply: 1 s for ``heartbeat_interval_s``, 1.7 s for
    ``suspect_after_s``, and 2.4 s for ``dead_after_s``. Custom timings use these minimums even with preset="wan".

    A frozen process gets more time if its port still accepts connections. It is declared dead after 8 s or
    ``dead_after_s``, whichever is longer.

    A ``heartbeat_interval_s`` above 1 s also scales all timeouts of the control plane: an interval of 3 s triples them.
    This helps when many nodes share few CPUs (docs/reference/networking.md).
    """

    heartbeat_interval_s: float = 0.25
    """The interval between heartbeats. Each heartbeat costs 100 bytes per peer."""
    suspect_after_s: float = 1.0
    """After this much silence, a node is asked for a heartbeat, and its port is probed with a TCP connection."""
    dead_after_s: float = 2.0
    """After this much silence, a node is declared dead, unless its port still accepts connections."""
    forget_after_s: float = 600.0
    """How long dead nodes stay listed as DISCONNECTED."""
    resume_window_s: float = 30.0
    """How long a silent peer's session is kept. After that, messages for the peer are reported as lost."""
    redial_interval_s: float = 2.0
    """The initial delay between connection attempts to an address that does not answer."""
    redial_interval_max_s: float = 30.0
    """The maximum of the exponential backoff between connection attempts."""
    least_wait_s: float = 0.0
    """A lower bound on the timeouts that zmesh uses when it waits for a peer or server.

    0 leaves those timeouts at their defaults, which are mostly 1 to 5 s.
    """


@exported_from("zmesh")
@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkConfig:
    """The settings of one node or client. An invalid value raises ``ConfigurationError`` at once.

        config = zmesh.NetworkConfig(node_id="desk", bootstrap=("tcp://10.0.0.5:7650",), preset="wan")
        network = zmesh.AgentNetwork(config)

    An omitted setting that ``zmesh-node`` has too is read from its ``ZMESH_*`` environment variable, or else from the
    file named by ``ZMESH_CONFIG``. Otherwise the default applies. Paths and numbers may be given as strings. A list may
    be given as one comma-separated string.

    Most programs need only the settings below. Each field has a docstring, and ``zmesh-node --help`` describes most.

    Args:
        node_id: The node's name. The default is the host name.
        home: The directory for keys, certificates and data.
        join: A join string from ``zmesh invite``, which admits this machine to a mesh.
        bootstrap: The addresses of nodes to connect to, where mDNS cannot find them.
        listen: The address to listen on, as "tcp://HOST:PORT". The default is all interfaces, from port 7650.
        preset: The failure detection timeouts: "local", "lan", "wan" or "patient". Use the same on all nodes.
        request_timeout_s: The timeout of requests and calls that have no ``timeout_s``.
    """

    mesh: str | None = _unless_set(None)
    """The name of the mesh to use. None selects the most recently joined mesh, or the only mesh in ``home``."""
    node_id: str | None = _unless_set(None)
    """The node's name. None selects the host name, with a number appended if that name is taken.

    On a machine that has joined the mesh under another name, the node's full name is ``MACHINE/NAME``.
    """
    home: Path = field(default=_unless_set(DEFAULT_HOME))
    """The directory for keys, certificates and data."""
    listen: str | None = _unless_set(None)
    """The address to listen on, as "tcp://HOST:PORT". The node uses up to ten consecutive ports from PORT.

    HOST is an IP address, or an interface such as ``eth0``. None means all interfaces, and the first free ports
    from 7650.
    """
    advertise: tuple[str, ...] = _unless_set(())
    """The addresses to announce to other nodes instead of the machine's own, each as "HOST" or "HOST:PORT".

    PORT is an external port that is forwarded to the port in ``listen``.
    """
    bootstrap: tuple[str, ...] = _unless_set(())
    """The addresses of nodes to connect to, each as "tcp://HOST:PORT"."""
    discover: tuple[str, ...] = field(default=_unless_set(()), repr=False)
    """Services through which nodes find each other: "consul://HOST", "etcd://HOST,HOST" or "dns://NAME"."""
    join: str | None = field(default=_unless_set(None), repr=False)
    """A secret join string from ``zmesh invite``, which admits this machine to a mesh."""
    mdns: bool = _unless_set(True)
    """Whether to discover nodes on the local network with mDNS, and to announce this node there."""
    unix_sockets: bool = _unless_set(True)
    """Whether nodes of the same machine and user communicate over unencrypted Unix sockets instead of TCP.

    Without them, a client cannot attach to ``zmesh-node``. It runs its own node, which cannot store durable messages.
    """
    tls: bool = _unless_set(False)
    """Whether to use TLS 1.3 with nodes that also choose it. Otherwise, the transport is ZeroMQ with CURVE."""
    zone: str = _unless_set("")
    """The availability zone or site. Nodes in the same zone count as close to each other."""
    client: bool = False
    """Whether the node is short-lived. Such a node stores nothing for other nodes, and they do not rely on it."""
    preset: PresetName = field(default=_unless_set("lan"))
    """The failure detection timeouts: "local", "lan", "wan" for slow links, or "patient" for machines that stall."""
    timings: Timings | None = None
    """Custom timeouts, which replace those of the preset."""
    window_bytes: int = 4 * MIB
    """How many unhandled bytes each peer may send to this node before backpressure makes the peer wait."""
    max_message_bytes: int = 64 * MIB
    """The size limit of a message.

    Use the same value on all nodes. A node that receives a larger message ends its session with the sender.
    """
    request_timeout_s: float = REQUEST_TIMEOUT_S
    """The timeout of requests and calls that have no ``timeout_s``."""
    handler_concurrency: int = 1024
    """How many handlers of one agent may run at a time. Further messages wait in the mailbox."""
    durable_limit_bytes: int = _unless_set(DURABLE_LIMIT_BYTES)
    """The size of the outbox for durable messages. Durable sends fail while it is full."""
    durable_inbox_limit_bytes: int = _unless_set(1024 * MIB)
    """The size of the inbox for durable messages. Senders wait while it is full."""
    durable_attempts: int = _unless_set(10)
    """The number of delivery attempts before a durable message becomes a dead letter."""
    durable_silence_s: float = _unless_set(86_400.0)
    """How long the handler of a durable message may run without reporting progress before the attempt fails."""
    durable_takeover_s: float = _unless_set(10.0)
    """How long a node may be unresponsive before its durable messages are redelivered to other nodes."""
    durable_absence_s: float = _unless_set(7 * 86_400.0)
    """How long durable messages are kept for an offline subscriber."""
    strong: str | None = field(default=_unless_set(None), repr=False)
    """An etcd cluster that replaces the Raft store, as "etcd://HOST:PORT,HOST:PORT". All nodes need the same one."""
    voter: bool | None = _unless_set(None)
    """Whether this node may become a Raft voter.

    True allows it immediately. None allows it once the node has been running for a while.
    """
    voter_count: int | None = _unless_set(None)
    """The maximum number of Raft voters. It must be odd. None means 5, or 3 if the mesh has only one machine.

    If nodes have different values, the largest applies.
    """
    relay: bool = _unless_set(True)
    """Whether to relay encrypted traffic for nodes that cannot be reached directly, such as those behind a NAT."""
    idle_link_s: float = 300.0
    """An unused connection is closed after this time. The next message reopens it."""
    grace_period_s: float = _unless_set(20.0)
    """How long to wait for running calls and jobs to finish after SIGTERM."""
    hang_timeout_s: float = _unless_set(25.0)
    """``zmesh-node`` may consider a process hung once its event loop is blocked for this long. 0 means no limit."""
    store_limit_bytes: int | None = _unless_set(None)
    """The size at which the Raft store or etcd refuses new work. Use the same value on all nodes.

    None means 2 GiB for the Raft store, and 90% of the quota for etcd.
    """
    found_elsewhere: frozenset[str] = field(default=frozenset(), init=False, repr=False, compare=False)
    """Internal. The names of the fields that came from environment variables or the settings file.

    Several nodes on one machine may read the same values. So if a node name or port from these sources is already in
    use, the node picks another one instead of failing.
    """

    def __post_init__(self) -> None:
        left_out = [each.name for each in fields(self) if isinstance(getattr(self, each.name), _Default)]
        elsewhere = chosen_elsewhere([_SETTINGS_OF_FIELDS[name] for name in left_out])
        found = frozenset(name for name in left_out if _SETTINGS_OF_FIELDS[name].key in elsewhere)
        object.__setattr__(self, "found_elsewhere", found)
        for each in fields(self):
            if not each.init:
                continue
            value = getattr(self, each.name)
            default = each.default
            if isinstance(default, _Default):
                default = default.value
            if each.name in left_out:
                value = elsewhere.get(_SETTINGS_OF_FIELDS[each.name].key, default)
            object.__setattr__(self, each.name, _value_of_field(each.name, value, default))
        self._check_sizes()
        _check_timings(self.effective_timings)
        if self.strong is not None and importlib.util.find_spec("aiohttp") is None:
            raise ConfigurationError(f"strong: etcd support needs aiohttp; {install_advice('etcd')}")
        for address in self.discover:
            package = "dns" if isinstance(parse_discovery_address(address), DnsAddress) else "aiohttp"
            if importlib.util.find_spec(package) is None:
                raise ConfigurationError(
                    f"discover: {without_secrets(address)} needs more packages; {install_advice('discovery')}"
                )

    @property
    def mesh_name(self) -> str:
        """The name of the mesh to use.

        This is the ``mesh`` field if it is set, or else the most recently joined mesh. The next choices are the only
        mesh in ``home``, and then "default". Raises ``ConfigurationError`` if ``home`` has several meshes to choose
        from, and none of them is named "default".
        """
        if self.mesh is not None:
            return self.mesh
        # Skip hidden directories: a mesh that another process is creating has a hidden name until it is complete.
        present = []
        with contextlib.suppress(OSError):  # The keystore explains why ``home`` cannot be read.
            present = sorted(key.parent.name for key in self.home.glob("[!.]*/mesh.msgpack") if ASIDE not in str(key))
            joined = (self.home / JOINED_LAST).read_text(encoding="utf-8").strip()
            if joined in present:
                return joined
        if len(present) > 1 and DEFAULT_MESH not in present:
            raise ConfigurationError(
                f"{self.home} contains several meshes ({', '.join(present)}): choose one with mesh= or --mesh"
            )
        return present[0] if len(present) == 1 else DEFAULT_MESH

    @property
    def effective_timings(self) -> Timings:
        """The timeouts that apply: ``timings`` if that field is set, or else the timeouts of the preset."""
        return self.timings if self.timings is not None else PRESETS[self.preset].timings

    def with_changes(self, **changes: object) -> NetworkConfig:
        """Return a validated copy with the given fields changed."""
        changed = replace(self, **changes)  # type: ignore[arg-type]  # dataclasses.replace has no typed form for this
        object.__setattr__(changed, "found_elsewhere", self.found_elsewhere.difference(changes))
        return changed

    def _check_sizes(self) -> None:
        if self.voter_count is not None and self.voter_count not in VOTER_COUNTS:
            raise ConfigurationError(
                f"voter_count={self.voter_count} must be 1, 3, 5, 7 or 9: an even number tolerates no more failures "
                "than the odd number below it, and each voter slows down writes"
            )
        if not 64 * KIB <= self.window_bytes <= 1024 * MIB:
            raise ConfigurationError(f"window_bytes={self.window_bytes} must be between 64 KiB and 1 GiB")
        if not 1 <= self.max_message_bytes <= 1024 * MIB:
            raise ConfigurationError(f"max_message_bytes={self.max_message_bytes} must be between 1 byte and 1 GiB")


# To load old pickles, these strings list the fields that ``NetworkConfig`` had in zmesh's first three releases.
_FIRST_FIELDS = (
    "mesh node_id home listen advertise bootstrap join mdns zone client preset timings window_bytes max_message_bytes "
    "request_timeout_s handler_concurrency durable_limit_bytes durable_inbox_limit_bytes durable_attempts strong "
    "idle_link_s"
)
_SECOND_FIELDS = (
    "mesh node_id home listen advertise bootstrap discover join mdns unix_sockets tls zone client preset timings "
    "window_bytes max_message_bytes request_timeout_s handler_concurrency durable_limit_bytes "
    "durable_inbox_limit_bytes durable_attempts durable_silence_s durable_takeover_s durable_absence_s strong "
    "idle_link_s found_elsewhere"
)
_THIRD_FIELDS = _SECOND_FIELDS.replace(" strong ", " strong voter voter_count relay ")


def _unpickle(config: NetworkConfig, state: list[object]) -> None:
    """Restore a pickled config, which may come from an older release.

    ``state`` has values but no field names. Its length identifies the release, and therefore the fields.
    """
    values = {each.name: getattr(each.default, "value", each.default) for each in fields(config)}
    released = (_FIRST_FIELDS.split(), _SECOND_FIELDS.split(), _THIRD_FIELDS.split())
    version_0_5 = [name for name in values if name not in ("hang_timeout_s", "store_limit_bytes")]
    layouts = {len(names): names for names in (*released, version_0_5, list(values))}
    names = layouts[len(state)]
    for name, value in (values | dict(zip(names, state, strict=True))).items():
        object.__setattr__(config, name, value)


NetworkConfig.__setstate__ = _unpickle  # type: ignore[attr-defined]  # Before 3.11.4, dataclass overwrites it.


def _value_of_field(name: str, value: object, default: object) -> object:
    """Convert the value given for a field of ``NetworkConfig`` to the type that zmesh uses."""
    if name == "timings":
        if value is not None and not isinstance(value, Timings):
            raise ConfigurationError(f"timings must be a zmesh.Timings, not {_type_name(value)}")
        return value
    setting = _SETTINGS_OF_FIELDS[name]
    if value is None and setting.kind in (ValueKind.TEXT, ValueKind.LIST, ValueKind.DIRECTORY):
        # None selects the default, so that ``home=os.environ.get("DATA")`` works.
        value = default
    return None if value is None and default is None else setting.read(value, name)


# -- timings -----------------------------------------------------------------------------------------------------------
#
# A node takes its timeouts from the preset that its configuration names, or from the user's own ``Timings``.
# The membership protocol gets its timeouts from ``membership_settings``.


class HeartbeatTimings(Struct, frozen=True):
    """How often heartbeats are sent, and how long a node may stay silent."""

    interval_s: float
    # After this much silence, a node is asked for a heartbeat, and its port is probed with a TCP connection.
    suspect_after_s: float
    # After this much silence, the node is reported to the view leaders: the nodes that decide membership changes.
    accuse_after_s: float

    def __post_init__(self) -> None:
        if not 0 < self.interval_s < self.suspect_after_s < self.accuse_after_s:
            raise ConfigurationError(f"heartbeats need interval_s < suspect_after_s < accuse_after_s, not {self}")


def timeout_scale_of(timings: Timings) -> float:
    """The factor by which control-plane timeouts are scaled when the heartbeat interval exceeds 1 s."""
    return max(1.0, timings.heartbeat_interval_s)


def _check_timings(timings: Timings) -> None:
    for name in timings.__struct_fields__:
        seconds = getattr(timings, name)
        if name == "least_wait_s" and seconds == 0:
            continue
        if not isinstance(seconds, int | float) or not 0 < seconds < math.inf:
            zero = "0 or " if name == "least_wait_s" else ""
            raise ConfigurationError(f"timings: {name} is {seconds!r}, but must be {zero}{ValueKind.SECONDS.value}")
    if not timings.heartbeat_interval_s * 2 <= timings.suspect_after_s < timings.dead_after_s:
        raise ConfigurationError(
            "timings must satisfy 2 * heartbeat_interval_s <= suspect_after_s < dead_after_s, not "
            f"{timings.heartbeat_interval_s}, {timings.suspect_after_s}, {timings.dead_after_s}"
        )


def _heartbeats(timings: Timings) -> HeartbeatTimings:
    return HeartbeatTimings(timings.heartbeat_interval_s, timings.suspect_after_s, timings.dead_after_s)


class MembershipSettings(Struct, frozen=True):
    """The parameters of the membership protocol (docs/design/03-membership.md). All nodes should use the same values.

    ``membership_settings`` derives them from a node's ``Timings``. The defaults are those of the preset ``lan``.
    """

    # These timings apply in meshes of up to ``near_size`` members, where every node watches all others.
    near: HeartbeatTimings = _heartbeats(Timings())
    # These timings apply in larger meshes, where each node watches about eight others.
    wide: HeartbeatTimings = HeartbeatTimings(1.0, 1.7, 2.4)
    near_size: int = 32
    # In a large mesh, a member is removed only if this many of the nodes that monitor it agree. Two faulty nodes alone
    # therefore cannot remove a healthy member.
    quorum: int = 3
    # A member is removed only if this fraction of its monitors agree. Monitors that do not answer are not counted.
    agreement: float = 0.75
    # This timeout replaces ``accuse_after_s`` for a silent node whose port still accepts connections.
    frozen_after_s: float = 8.0
    # A machine has this long to answer a probe of its port.
    probe_wait_s: float = 0.6
    # The view leader is the node that decides membership changes. Before removing a silent node, it queries that node
    # and the node's monitors. It waits this long for their answers.
    ask_wait_s: float = 0.8
    # The view leader delays a removal for up to this long, so that it can decide on several suspects together.
    hold_s: float = 2.5
    # Removing a node that only loses some packets is not urgent. So the view leader waits this long, and then removes
    # all such nodes in one batch.
    lossy_hold_s: float = 5.0
    # Backup view leaders are ranked. Each waits this much longer than the one ahead of it before deciding a change.
    takeover_s: float = 1.0
    # Joins, leaves and updates are collected for this long, so that one membership change contains several of them.
    batch_s: float = 0.05
    # ``batch_s`` grows up to this limit while the membership of a large mesh changes rapidly.
    batch_max_s: float = 3.0
    # Nodes that join in a burst are admitted together. The burst ends when no node has arrived for this long.
    join_quiet_s: float = 0.5
    # Timeouts that have no field in this class are multiplied by this factor (see ``timeout_scale_of``).
    timeout_scale: float = 1.0
    proposal_retry_s: float = 2.0
    # A joining node repeats its hello message at this interval until a member admits it.
    hello_interval_s: float = 1.0
    # A node tries to reconnect to removed members at this interval. Large meshes use half the interval.
    reunion_interval_s: float = 4.0
    # In a large mesh, an unstable node waits at least this long to rejoin. A node is unstable if it was removed for
    # packet loss, or was removed several times.
    steady_s: float = 30.0
    forget_after_s: float = 600.0


class Preset(Struct, frozen=True):
    """The timeouts that a preset's name stands for."""

    timings: Timings = Timings()
    membership: MembershipSettings = MembershipSettings()


PRESETS: dict[str, Preset] = {
    "local": Preset(
        Timings(heartbeat_interval_s=0.1, suspect_after_s=0.5, dead_after_s=1.0, redial_interval_s=0.5),
        MembershipSettings(wide=HeartbeatTimings(0.5, 0.9, 1.3), frozen_after_s=6.0, probe_wait_s=0.3, ask_wait_s=0.4),
    ),
    "lan": Preset(),
    "wan": Preset(
        Timings(heartbeat_interval_s=1.0, suspect_after_s=4.0, dead_after_s=8.0, resume_window_s=120.0),
        MembershipSettings(
            wide=HeartbeatTimings(2.0, 4.5, 8.0),
            frozen_after_s=20.0,
            probe_wait_s=2.0,
            ask_wait_s=2.0,
            hold_s=6.0,
            lossy_hold_s=10.0,
            takeover_s=3.0,
            proposal_retry_s=5.0,
            reunion_interval_s=8.0,
        ),
    ),
    # This preset suits machines that stall, such as CI runners, overloaded hosts and processes in a debugger.
    "patient": Preset(
        Timings(suspect_after_s=20.0, dead_after_s=30.0, least_wait_s=30.0),
        MembershipSettings(wide=HeartbeatTimings(1.0, 20.0, 30.0), frozen_after_s=30.0),
    ),
}


def membership_settings(timings: Timings) -> MembershipSettings:
    """Return the membership protocol's settings for a node with these timings."""
    preset = next((preset for preset in PRESETS.values() if preset.timings == timings), None)
    settings = preset.membership if preset is not None else _adapted(PRESETS["lan"].membership, timings)
    return structs.replace(settings, near=_heartbeats(timings), forget_after_s=timings.forget_after_s)


_SCALED_FIELDS = (
    "probe_wait_s ask_wait_s hold_s lossy_hold_s takeover_s batch_max_s join_quiet_s timeout_scale "
    "proposal_retry_s "
    "hello_interval_s reunion_interval_s"
)


def _adapted(settings: MembershipSettings, timings: Timings) -> MembershipSettings:
    """Return a copy of ``settings`` that is adjusted to the user's custom ``timings``.

    Each heartbeat timing for large meshes (``wide``) is raised to at least the user's value.
    """
    wide = HeartbeatTimings(
        interval_s=max(settings.wide.interval_s, timings.heartbeat_interval_s),
        suspect_after_s=max(settings.wide.suspect_after_s, timings.suspect_after_s),
        accuse_after_s=max(settings.wide.accuse_after_s, timings.dead_after_s),
    )
    scaled = {name: getattr(settings, name) * timeout_scale_of(timings) for name in _SCALED_FIELDS.split()}
    return structs.replace(settings, wide=wide, **scaled)


# -- addresses ---------------------------------------------------------------------------------------------------------
#
# The full form is ``tcp://HOST:PORT``. The scheme and the port (default 7650) are optional. Two forms are refused
# because they are ambiguous:
# - A single word such as "desk", which might not be meant as a host name.
# - An IPv6 address without brackets, whose last part could be a port. Brackets are optional if the address names an
#   interface, as in ``fe80::1%eth0:7650``.

# A node listens on four consecutive ports: for handshakes, the control plane, data and publishing.
DEFAULT_PORT = 7650
PORTS_PER_NODE = 4
MAX_PORT = 65_535 - (PORTS_PER_NODE - 1)
MAX_NAME_LENGTH = 253

_SCHEME = "tcp://"
_HOST_AND_PORT = re.compile(r"(\[[^\[\]/\s]+\]|[\da-fA-F:.]+%[^\[\]:/\s]+|[^\[\]:/\s]+)(?::(\d{1,5}))?")
_NAME = re.compile(r"\w([\w-]*\w)?(\.\w([\w-]*\w)?)*\.?")
_EXAMPLES = f"tcp://10.0.0.5:{DEFAULT_PORT}, tcp://[fd00::2]:{DEFAULT_PORT} or tcp://desk.local:{DEFAULT_PORT}"
LAST_PORT = 65_535
_EVERYWHERE = ("*", "0.0.0.0", "::")
_QUERY = r"/?(?:\?(?P<query>.*))?"
# These query parameters configure TLS in an etcd or Consul URL. The names match the options of curl and etcdctl.
_TLS_OPTIONS = ("cacert", "cert", "key")
_ETCD = re.compile(r"(?P<scheme>etcds?)://(?:(?P<user>[^:@/]+):(?P<password>[^@/]*)@)?(?P<hosts>[^@/?]+)" + _QUERY)
_ETCD_PORT = 2379
_CONSUL = re.compile(r"(?P<scheme>consuls?)://(?:(?P<token>[^:@/]+)@)?(?P<host>[^@/,?]+)" + _QUERY)
_CONSUL_PORT = 8500
_CONSUL_FORM = "consul://10.0.0.5:8500, consuls:// for TLS, or consul://TOKEN@HOST"
_DNS = re.compile(r"dns://(?:(?P<server>[^@/,]+)/)?(?P<name>[^@/,:]+)(?::(?P<port>\d{1,5}))?/?")
_DNS_PORT = 53
_DNS_FORM = "dns://mesh.example.com, or dns://10.0.0.2:53/mesh.example.com to query a specific server"
_ETCD_FORM = "etcd://10.0.0.5:2379,10.0.0.6:2379, etcds:// for TLS, or etcd://USER:PASSWORD@HOST"


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The PEM files for TLS connections to etcd or Consul."""

    cacert: Path | None = None  # None selects the system's certificate authorities.
    cert: Path | None = None  # This is the client certificate.
    key: Path | None = None  # None means that the key is in ``cert``.

    def named(self) -> dict[str, Path]:
        """Return a dict of the fields that are not None."""
        return {option: path for option in _TLS_OPTIONS if (path := getattr(self, option)) is not None}


@dataclass(frozen=True, slots=True)
class EtcdAddress:
    """The URLs at which the members of an etcd cluster serve clients, and the user to log in as."""

    endpoints: tuple[str, ...]
    user: str = ""
    password: str = field(default="", repr=False)
    tls: TlsFiles = TlsFiles()


@dataclass(frozen=True, slots=True)
class ConsulAddress:
    """The URL at which a Consul agent serves its HTTP API, and the access token."""

    url: str
    token: str = field(default="", repr=False)
    tls: TlsFiles = TlsFiles()


@dataclass(frozen=True, slots=True)
class DnsAddress:
    """A DNS name that resolves to the addresses of nodes."""

    name: str
    # This port is used when a DNS record does not specify one.
    port: int
    server: tuple[str, int] | None = None  # None selects the system's DNS server.


def parse_address(address: str) -> tuple[str, int]:
    """Parse a listening address into ``(host, port)``. Raises ``ConfigurationError``.

    The host ``*`` means all interfaces. Port 0 means any free port.
    """
    host, port = _split(address)
    return host, _port(port, address)


def parse_listen(address: str | None) -> tuple[str, int | None]:
    """Parse a node's listening address into ``(host, port)``. Raises ``ConfigurationError``.

    If the address has no port, ``port`` is None, and the node looks for a free one.
    """
    host, port = _split("*" if address is None else address)
    return host, None if port is None else _port(port, str(address))


def _split(address: str) -> tuple[str, str | None]:
    if not isinstance(address, str):
        raise ConfigurationError(f"an address must be a string, such as {_EXAMPLES}, not {address!r:.80}")
    scheme, _, rest = address.strip().rpartition("://")
    if scheme.lower() not in ("", "tcp"):
        raise ConfigurationError(f"address {address!r}: only tcp:// is supported, as in {_EXAMPLES}")
    match = _HOST_AND_PORT.fullmatch(rest.removesuffix("/"))
    if match is None:
        raise ConfigurationError(f"address {address!r} is not {_form(rest)}")
    host = match[1]
    port = match[2]
    if not scheme and port is None and not _is_clear(host):
        raise ConfigurationError(f"address {address!r} is not {_form(host)}")
    if "%" in host and not host.startswith("["):
        host = f"[{host}]"
    _check_host(host, f"address {address!r}")
    return host.strip("[]"), port


def parse_peer_address(address: str) -> tuple[str, int]:
    """Parse the address of another node into ``(host, port)``. Raises ``ConfigurationError``."""
    host, port = parse_address(address)
    if host in _EVERYWHERE or port == 0:
        raise ConfigurationError(
            f"address {address!r} can be listened on, but not connected to: use an address such as {_EXAMPLES}"
        )
    return host, port


def parse_peer_addresses(addresses: object, source: str) -> tuple[str, ...]:
    """Parse a list or a comma-separated string of node addresses. ``source`` names the setting in error messages."""
    return cast("tuple[str, ...]", _SETTINGS_OF_FIELDS["bootstrap"].read(addresses, source))


def parse_http_address(address: str) -> tuple[str, int, bool]:
    """Parse the gateway's listening address into ``(host, port, has_tls)``. The default host is 127.0.0.1.

    Raises ``ConfigurationError``.
    """
    scheme, _, rest = address.strip().removesuffix("/").rpartition("://")
    match = _HOST_AND_PORT.fullmatch(f"127.0.0.1:{rest}" if rest.isdecimal() else rest)
    if scheme.lower() not in ("", "http", "https") or match is None or match[2] is None or int(match[2]) > LAST_PORT:
        raise ConfigurationError(f"address {address!r} must be HOST:PORT or https://HOST:PORT, as in 127.0.0.1:8080")
    host = match[1].strip("[]")
    return "0.0.0.0" if host == "*" else host, int(match[2]), scheme.lower() == "https"


def parse_zmq_address(address: str) -> tuple[str, int]:
    """Parse the address of the ZeroMQ frontend. The default host is 127.0.0.1. Raises ``ConfigurationError``."""
    try:
        return parse_http_address(f"http://{address.removeprefix('tcp://')}")[:2]
    except ConfigurationError:
        raise ConfigurationError(f"address {address!r} must be PORT or HOST:PORT, as in 0.0.0.0:5555") from None


def parse_etcd_address(address: str) -> EtcdAddress:
    """Parse ``etcd://HOST:PORT,HOST:PORT``. Raises ``ConfigurationError``.

    The address may contain a password, so error messages do not quote it.
    """
    match = _ETCD.fullmatch(address)
    if match is None:
        raise ConfigurationError(f"an etcd address must have the form {_ETCD_FORM}; write '@' in a password as %40")
    scheme = "https" if match["scheme"] == "etcds" else "http"
    members = [_server(member, _ETCD_PORT, "each etcd endpoint", _ETCD_FORM) for member in match["hosts"].split(",")]
    endpoints = tuple(f"{scheme}://{host}:{port}" for host, port in members)
    return EtcdAddress(endpoints, unquote(match["user"] or ""), unquote(match["password"] or ""), _tls_files(match))


def _tls_files(address: re.Match[str]) -> TlsFiles:
    """Parse the TLS options in an address's query string: ``?cacert=FILE&cert=FILE&key=FILE``."""
    scheme = address["scheme"]
    files: dict[str, Path] = {}
    for item in filter(None, (address["query"] or "").split("&")):
        option, _, path = item.partition("=")
        if option not in _TLS_OPTIONS or not path or option in files:
            raise ConfigurationError(
                f"the options of {scheme}:// are ?cacert=FILE&cert=FILE&key=FILE, each at most once"
            )
        files[option] = Path(os.path.expanduser(unquote(path)))
    if files and not scheme.endswith("s"):
        raise ConfigurationError(f"certificates need TLS: write {scheme}s:// instead of {scheme}://")
    if "key" in files and "cert" not in files:
        raise ConfigurationError(f"key=FILE needs its certificate: add &cert=FILE to the {scheme}:// address")
    return TlsFiles(**files)


def _server(text: str, default_port: int, what: str, form: str) -> tuple[str, int]:
    """Parse the host and port of a server that is not a zmesh node. An IPv6 address stays in brackets."""
    match = _HOST_AND_PORT.fullmatch(text.strip())
    port = int(match[2] or default_port) if match is not None else 0
    if match is None or match[1] in _EVERYWHERE or not 0 < port <= 65_535:
        raise ConfigurationError(f"{what} must be HOST or HOST:PORT, as in {form}")
    _check_host(match[1], f"{what}, {text.strip()!r}")
    return match[1], port


DiscoveryAddress = ConsulAddress | EtcdAddress | DnsAddress


def parse_discovery_address(address: str) -> DiscoveryAddress:
    """Parse the address of a discovery service. Raises ``ConfigurationError``.

    The address may contain a password, so error messages do not quote it.
    """
    scheme = address.partition("://")[0]
    if scheme in ("etcd", "etcds"):
        return parse_etcd_address(address)
    if scheme in ("consul", "consuls"):
        return _parse_consul_address(address)
    if scheme == "dns":
        return _parse_dns_address(address)
    raise ConfigurationError(
        "a discovery address must be consul://HOST:8500, etcd://HOST:2379 or dns://NAME; pass the address of a node "
        "to --bootstrap instead"
    )


def _parse_consul_address(address: str) -> ConsulAddress:
    match = _CONSUL.fullmatch(address)
    if match is None:
        raise ConfigurationError(f"a Consul address must have the form {_CONSUL_FORM}")
    host, port = _server(match["host"], _CONSUL_PORT, "a Consul", _CONSUL_FORM)
    scheme = "https" if match["scheme"] == "consuls" else "http"
    return ConsulAddress(f"{scheme}://{host}:{port}", unquote(match["token"] or ""), _tls_files(match))


def _parse_dns_address(address: str) -> DnsAddress:
    match = _DNS.fullmatch(address)
    if match is None or _is_ipv4(match["name"]) or not _NAME.fullmatch(match["name"]):
        raise ConfigurationError(
            f"a DNS discovery address must have the form {_DNS_FORM}; add :PORT if the nodes do not use the default "
            "port"
        )
    if match["server"] is None:
        return DnsAddress(match["name"], _port(match["port"], address))
    host, port = _server(match["server"], _DNS_PORT, "a DNS server", _DNS_FORM)
    return DnsAddress(match["name"], _port(match["port"], address), (host.strip("[]"), port))


def without_secrets(address: str) -> str:
    """Return the address without its credentials, for use in messages and logs."""
    return re.sub("://[^@/]*@", "://", address)


def parse_advertised(text: str) -> tuple[str, int | None]:
    """Parse an ``advertise`` address into ``(host, port)``. Raises ``ConfigurationError``.

    ``port`` is the external port that is forwarded to the node's first port, or None if the address has no port. An
    IPv6 host is returned without brackets.
    """
    host = re.sub(r"^tcp://|/$", "", text.strip(), flags=re.IGNORECASE)
    port = None
    if not _is_ipv6(host) or ":" in host.partition("%")[2]:
        if (match := _HOST_AND_PORT.fullmatch(host)) is None:
            raise ConfigurationError(f"address {text!r} is not {_advertised_form(host)}")
        host = match[1]
        port = None if match[2] is None else _port(match[2], text)
        if not _is_ipv6(host):
            _check_host(host, f"address {text!r}")
    if host.strip("[]") in _EVERYWHERE or port == 0:
        raise ConfigurationError(f"address {text!r} is not an address that other nodes can connect to")
    return host.strip("[]"), port


def _advertised_form(text: str) -> str:
    """Suggest a valid form for an advertised address. The result follows the words "is not" in an error message."""
    host, _, port = text.rpartition(":")
    if _is_ipv6(host) and port.isdigit():
        return f"valid: an IPv6 address with a port needs brackets, as in [{host}]:{port}"
    if ports := re.fullmatch(r"(\[.+\]|[^:]+):(\d{1,5})[-:][-:\d]+", text):
        return (
            f"HOST:PORT: give only the first external port, as in {ports[1]}:{ports[2]}; the node uses the ports that "
            "follow it too"
        )
    return "HOST or HOST:PORT, as in 203.0.113.5, home.example.org:17650 or [2001:db8::5]:17650"


def endpoint_of(host: str, port: int) -> str:
    """The ZeroMQ endpoint, with brackets around an IPv6 host."""
    return f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"


def _advertised(text: str) -> str:
    host, port = parse_advertised(text)
    if port is None:
        return host
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _check_host(host: str, what: str) -> None:
    if host.startswith("["):
        if not _is_ipv6(host[1:-1]):
            raise ConfigurationError(f"{what}: {host} is not a valid IPv6 address, such as [fd00::2]")
    elif re.fullmatch(r"[\d.]+", host):
        if not _is_ipv4(host):
            raise ConfigurationError(f"{what}: {host} is not a valid IPv4 address, such as 10.0.0.5")
    elif host != "*" and (len(host) > MAX_NAME_LENGTH or not _NAME.fullmatch(host)):
        raise ConfigurationError(f"{what}: {host!r} is neither an IP address nor a host name")


def _port(text: str | None, address: str) -> int:
    port = int(text) if text is not None else DEFAULT_PORT
    if port > MAX_PORT:
        raise ConfigurationError(
            f"address {address!r}: the port must be at most {MAX_PORT}, because a node uses {PORTS_PER_NODE} "
            "consecutive ports"
        )
    return port


def _is_clear(host: str) -> bool:
    """Whether ``host`` is clearly a host name or an IP address, rather than an arbitrary word."""
    return host in ("*", "localhost") or host.startswith("[") or "%" in host or "." in host.rstrip(".")


def _form(host: str) -> str:
    """Suggest a valid form for an address. The result follows the words "is not" in an error message."""
    if _is_ipv6(host):
        shorter, _, port = host.rpartition(":")
        or_with_port = f", or tcp://[{shorter}]:{port}" if port.isdigit() and _is_ipv6(shorter) else ""
        return f"valid: an IPv6 address needs brackets, as in tcp://[{host}]:{DEFAULT_PORT}{or_with_port}"
    if host.isascii() and host.isdigit():
        return f"tcp://HOST:PORT, as in {_EXAMPLES}"
    if _NAME.fullmatch(host):
        return f"tcp://HOST:PORT: write {_SCHEME}{host}:{DEFAULT_PORT} if {host} is a host name"
    return f"tcp://HOST:PORT, as in {_EXAMPLES}"


def _is_ipv6(host: str) -> bool:
    try:
        ipaddress.IPv6Address(host)
    except ValueError:
        return False
    return True


def _is_ipv4(host: str) -> bool:
    try:
        ipaddress.IPv4Address(host)
    except ValueError:
        return False
    return True


# -- settings in variables and files -----------------------------------------------------------------------------------
#
# A setting called ``log_level`` has the flag ``--log-level``, the variable ``ZMESH_LOG_LEVEL``, and the key
# ``log_level`` in a TOML file. ``NetworkConfig`` reads only the settings that match its fields. The commands ``zmesh``
# and ``zmesh-node`` have additional settings, which can be in the same file.

# Integer settings are limited to this many digits, because SQLite and MessagePack store signed 64-bit integers.
MAX_DIGITS = 18
SWITCH_WORDS = {"1": True, "true": True, "yes": True, "on": True, "0": False, "false": False, "no": False, "off": False}
LOG_LEVELS = ("debug", "info", "warning", "error")


class ValueKind(enum.Enum):
    """The kinds of values that a setting can have."""

    TEXT = "a string"
    DIRECTORY = "the path of a directory"
    LIST = "a list of strings"
    SWITCH = "true or false"
    SECONDS = "a positive number of seconds"
    COUNT = "a positive integer"
    SIZE = "a whole number of bytes, or a size such as 500MB or 2GiB"
    LIMIT_SECONDS = "a positive number of seconds, or 0 for no limit"


Value = str | Path | bool | int | float | tuple[str, ...]


class Setting(Struct, frozen=True):
    """One setting, which can be given as a command-line flag, an environment variable or a key in the settings file."""

    key: str
    help: str = ""
    kind: ValueKind = ValueKind.TEXT
    metavar: str = ""
    choices: tuple[str, ...] = ()
    in_file: bool = True
    # This regular expression splits a list that is given as one string.
    separator: str = ","
    # This validates and normalizes a string value, or each item of a list value. It may raise ``ConfigurationError``.
    parse: Callable[[str], str] = str

    @property
    def flag(self) -> str:
        """The command-line flag, such as ``--log-level``."""
        return "--" + self.key.replace("_", "-")

    @property
    def variable(self) -> str:
        """The name of the environment variable, such as ``ZMESH_LOG_LEVEL``."""
        return "ZMESH_" + self.key.upper()

    def read(self, value: object, source: str) -> Value:
        """Convert ``value`` to this setting's type. ``source`` says where the value came from, for error messages."""
        items = _items(value, self.separator) if self.kind is ValueKind.LIST else None
        match self.kind:
            case ValueKind.TEXT if isinstance(value, str):
                return self._parsed(value, source)
            case ValueKind.DIRECTORY if isinstance(value, str | os.PathLike):
                return _directory(os.fspath(value), source)
            case ValueKind.LIST if items is not None:
                return tuple(self._parsed(item, source) for item in items)
            case ValueKind.TEXT | ValueKind.DIRECTORY | ValueKind.LIST:
                # Do not show the value: it may be a join string, which is a secret.
                form = f" ({self.metavar})" if ":" in self.metavar else ""
                raise ConfigurationError(f"{source} must be {self.kind.value}{form}, not {_type_name(value)}")
        try:
            return _NUMBERS[self.kind](value)
        except (KeyError, OverflowError, TypeError, ValueError):
            raise ConfigurationError(f"{source} is {value!r:.100}, but must be {self.kind.value}") from None

    def _parsed(self, text: str, source: str) -> str:
        if self.choices and text not in self.choices:
            raise ConfigurationError(f"{source} is {text!r}, but must be one of {', '.join(self.choices)}")
        try:
            return self.parse(text)
        except ConfigurationError as error:
            raise ConfigurationError(f"{source}: {error}") from None


def _directory(path: str | bytes, source: str) -> Path:
    text = os.fsdecode(path)
    if not text.strip():  # An empty path would mean the current directory.
        raise ConfigurationError(f"{source}: the directory name must not be empty")
    try:
        return Path(text).expanduser()
    except RuntimeError:
        raise ConfigurationError(
            f"cannot expand {text}, because the user has no home directory: choose a directory for keys and "
            "certificates with --home, ZMESH_HOME or NetworkConfig(home=)"
        ) from None


def user_path(text: str) -> Path:
    """Expand ``~`` in a path that has not passed through a shell, such as the value of an environment variable."""
    try:
        return Path(text).expanduser()
    except RuntimeError:  # No such user exists, so treat the ~ as part of the file name.
        return Path(text)


def _items(value: object, separator: str) -> list[str] | None:
    """Split a string, or each string of a list, at ``separator``. Returns None if ``value`` has another type."""
    texts = [value] if isinstance(value, str) else value
    if not isinstance(texts, Iterable) or isinstance(texts, bytes | Mapping):
        return None
    texts = list(texts)
    if not all(isinstance(text, str) for text in texts):
        return None
    return [part.strip() for text in texts for part in re.split(separator, text) if part.strip()]


def positive(value: Any) -> float:
    """Convert a number or string to a finite number above zero. Raises ``ValueError`` or ``TypeError``."""
    number = float(value)
    if isinstance(value, bool) or not 0 < number < math.inf:
        raise ValueError(value)
    return number


def count(value: Any) -> int:
    """Convert a number or string to a whole number above zero. Raises ``ValueError`` or ``TypeError``."""
    if (number := _size(value)) == 0:
        raise ValueError(value)
    return number


def _size(value: Any) -> int:
    if isinstance(value, str) and not (value.isascii() and value.isdigit() and len(value) <= MAX_DIGITS):
        raise ValueError(value)
    number = int(value)
    if isinstance(value, bool) or number < 0 or (number != value and not isinstance(value, str)):
        raise ValueError(value)
    return number


def _size_with_unit(value: Any) -> int:
    """Parse a size. MB is decimal and MiB is binary. M alone is binary too, as it is for Docker and systemd."""
    match = re.fullmatch(r"(\d{1,9}(?:\.\d+)?) ?([kmgt])(i?b?)", str(value).lower())
    if match is None:
        return _size(value)
    base = 1000 if match[3] == "b" else 1024
    return int(float(match[1]) * base ** " kmgt".index(match[2]))


_NUMBERS: Mapping[ValueKind, Callable[[object], Value]] = {
    ValueKind.SWITCH: lambda value: SWITCH_WORDS[str(value).strip().lower()],
    ValueKind.SECONDS: positive,
    ValueKind.COUNT: count,
    ValueKind.SIZE: _size_with_unit,
    ValueKind.LIMIT_SECONDS: lambda value: 0.0 if str(value) in ("0", "0.0") else positive(value),
}
_TYPE_NAMES: Mapping[type, str] = {
    bool: "true or false",
    int: "a number",
    float: "a number",
    str: "a string",
    list: "a list with other types of items",
    tuple: "a list with other types of items",
    dict: "a table",
}


def _type_name(value: object) -> str:
    return _TYPE_NAMES.get(type(value), f"a {type(value).__name__}")


def _mesh_name(name: str) -> str:
    if not NAME_PATTERN.fullmatch(name) or "/" in name:
        raise ConfigurationError(f"{name!r} must be {NAME_FORM}")
    return name


def _node_name(name: str) -> str:
    if not NAME_PATTERN.fullmatch(name):
        raise ConfigurationError(f"{name!r} must be {NAME_FORM}")
    return name


def _zone(zone: str) -> str:
    if len(zone) > MAX_ZONE_CHARACTERS or not zone.isprintable():
        raise ConfigurationError(f"{zone!r:.300} must be printable, and have at most {MAX_ZONE_CHARACTERS} characters")
    return zone


def _origin(text: str) -> str:
    """Normalise an origin as browsers write it: lower case, no path. Raises ``ConfigurationError``."""
    origin = text.lower().removesuffix("/")
    if not re.fullmatch(r"https?://[^\s/]+", origin):
        raise ConfigurationError(f"{text!r} must be a web origin, such as https://HOST")
    return origin


def _validated_by(parse: Callable[[str], object]) -> Callable[[str], str]:
    """Return a function that strips a string, validates it with ``parse``, and returns the stripped string."""

    def validate(text: str) -> str:
        parse(text.strip())
        return text.strip()

    return validate


_FILE = Setting("config", "read settings from this TOML file", metavar="FILE.toml", in_file=False)
LISTEN = Setting(
    "listen",
    "address to listen on; the node uses up to ten consecutive ports (default: all interfaces, from port 7650)",
    metavar="tcp://HOST:PORT",
    parse=_validated_by(parse_address),
)
_TRANSPORT = Setting(
    "transport",
    "how messages travel between machines: ZeroMQ with CURVE, or TLS 1.3 where both nodes choose it (default: zeromq)",
    metavar="zeromq|tls",
    choices=("zeromq", "tls"),
)
_TLS = Setting("tls", "the same as --transport tls, or with --no-tls as --transport zeromq", ValueKind.SWITCH)
COMMON_SETTINGS = (
    Setting(
        "mesh",
        "which mesh in the home directory to use (default: the one joined last, or the only one)",
        metavar="NAME",
        parse=_mesh_name,
    ),
    Setting(
        "home",
        "directory for keys, certificates and data (default: ~/.zmesh)",
        ValueKind.DIRECTORY,
        metavar="DIRECTORY",
    ),
    Setting(
        "bootstrap",
        "address of a node to connect to; may be repeated",
        ValueKind.LIST,
        metavar="tcp://HOST:PORT",
        parse=_validated_by(parse_peer_address),
    ),
    Setting(
        "discover",
        "discovery service: consul://HOST, etcd://HOST,HOST or dns://NAME; may be repeated",
        ValueKind.LIST,
        metavar="URL",
        # Split only before a URL scheme, because the hosts within an etcd URL are separated by commas too.
        separator=r",(?=\s*[A-Za-z]+://)",
        parse=_validated_by(parse_discovery_address),
    ),
    Setting(
        "mdns", "discover nodes on the local network with mDNS, and announce this one (default: yes)", ValueKind.SWITCH
    ),
    Setting(
        "unix_sockets",
        "use Unix sockets instead of TCP between nodes of the same user on this machine; without them, clients cannot "
        "attach to zmesh-node, and so cannot use durable messages (default: yes)",
        ValueKind.SWITCH,
    ),
    _TRANSPORT,
    _TLS,
    Setting(
        "strong",
        "use an external etcd cluster instead of the built-in Raft store for jobs, locks and strongly consistent "
        "keys; must be the same on all nodes",
        metavar="etcd://HOST:PORT,...",
        parse=_validated_by(parse_etcd_address),
    ),
    Setting(
        "preset",
        "failure detection timeouts: choose wan for slow links, or patient for machines that stall; must "
        "be the same on all nodes (default: lan)",
        choices=tuple(PRESETS),
    ),
    Setting("json", "print one JSON object per line", ValueKind.SWITCH),
    Setting(
        "log_level",
        "the lowest level to log (default: warning and its own events for zmesh-node, error for zmesh)",
        choices=LOG_LEVELS,
    ),
    _FILE,
)

_NODE_ONLY = (
    Setting(
        "name",
        "this node's name (default: the host name, with a number appended if that name is taken)",
        parse=_node_name,
    ),
    LISTEN,
    Setting(
        "advertise",
        "the host name or address at which other nodes reach this machine; with port forwarding, add the external "
        "port that maps to the node's first port; may be repeated",
        ValueKind.LIST,
        metavar="HOST[:PORT]",
        parse=_advertised,
    ),
    Setting(
        "zone",
        "availability zone or site, as a free-form label: nodes in the same zone count as close to each other "
        "(default: none)",
        parse=_zone,
    ),
    Setting(
        "voter",
        "allow this node to be a Raft voter; turn this off on machines that are often offline, such as laptops "
        "(default: yes)",
        ValueKind.SWITCH,
    ),
    Setting(
        "voter_count",
        "maximum number of Raft voters: 1, 3, 5, 7 or 9 (default: 5, or 3 if the mesh is a single machine)",
        ValueKind.COUNT,
        metavar="N",
    ),
    Setting(
        "relay",
        "relay connections for nodes that cannot be reached directly, such as those behind a NAT (default: yes)",
        ValueKind.SWITCH,
    ),
    Setting(
        "http",
        "serve the HTTP gateway and dashboard on this address; use https:// for TLS. Clients need a token from 'zmesh "
        "token'",
        metavar="HOST:PORT",
        parse=_validated_by(parse_http_address),
    ),
    Setting(
        "http_certificate",
        "TLS certificate file for https://, reloaded when it changes (default: one issued by the mesh CA)",
        metavar="FILE.pem",
    ),
    Setting("http_key", "private key file of the TLS certificate, if it is separate", metavar="FILE.pem"),
    Setting(
        "http_origin",
        "allow cross-origin (CORS) requests to the gateway from this origin; may be repeated",
        ValueKind.LIST,
        metavar="https://HOST",
        parse=_origin,
    ),
    Setting(
        "zmq",
        "accept ZeroMQ programs in any language on this address (default host: 127.0.0.1). They need keys from 'zmesh "
        "token --curve'",
        metavar="[HOST:]PORT",
        parse=_validated_by(parse_zmq_address),
    ),
    Setting("join", "join a mesh with this join string from 'zmesh invite'", metavar="STRING"),
    Setting(
        "agent",
        "serve the functions of this Python module, or one agent from it (MODULE:OBJECT); may be repeated",
        ValueKind.LIST,
        "MODULE[:OBJECT]",
    ),
    Setting(
        "workers",
        "run --agent in N supervised worker processes; SIGHUP then replaces them one at a time (default: no workers)",
        ValueKind.COUNT,
        metavar="N",
    ),
    Setting("reload", "restart the workers when a Python file changes, for development", ValueKind.SWITCH),
    Setting(
        "grace_period_s",
        "how long running calls and jobs may take to finish after SIGTERM (default: 20)",
        ValueKind.SECONDS,
        metavar="SECONDS",
    ),
    Setting(
        "hang_timeout_s",
        "interrupt code that blocks the event loop for this long, or never if 0 (default: 25, if its work has failed)",
        ValueKind.LIMIT_SECONDS,
        metavar="SECONDS",
    ),
    Setting("worker_memory_limit", "replace a worker that uses more memory, such as 2GiB", ValueKind.SIZE, "SIZE"),
    Setting(
        "store_limit_bytes",
        "refuse new jobs, strong keys and actors when the store has this size (default: 2 GiB, or by etcd's quota)",
        ValueKind.SIZE,
        metavar="BYTES",
    ),
    Setting(
        "durable_limit_bytes",
        "maximum bytes of outgoing durable messages stored on this node (default: 1 GiB)",
        ValueKind.SIZE,
        metavar="BYTES",
    ),
    Setting(
        "durable_inbox_limit_bytes",
        "maximum bytes of incoming durable messages stored on this node (default: 1 GiB)",
        ValueKind.SIZE,
        metavar="BYTES",
    ),
    Setting(
        "durable_attempts",
        "delivery attempts before a durable message is dead-lettered (default: 10)",
        ValueKind.COUNT,
        metavar="N",
    ),
    Setting(
        "durable_silence_s",
        "how long the handler of a durable message may run without calling message.progress (default: a day)",
        ValueKind.SECONDS,
        metavar="SECONDS",
    ),
    Setting(
        "durable_takeover_s",
        "how long a node may be unresponsive before its durable messages are redelivered to other nodes, where "
        "possible (default: 10)",
        ValueKind.SECONDS,
        metavar="SECONDS",
    ),
    Setting(
        "durable_absence_s",
        "how long durable messages are kept for an offline subscriber (default: a week)",
        ValueKind.SECONDS,
        metavar="SECONDS",
    ),
)

_CLIENT_ONLY = (Setting("timeout", "timeout in seconds (default: 10)", ValueKind.SECONDS, "SECONDS"),)

NODE_SETTINGS = _NODE_ONLY + COMMON_SETTINGS
CLIENT_SETTINGS = COMMON_SETTINGS + _CLIENT_ONLY
ALL_SETTINGS = _NODE_ONLY + COMMON_SETTINGS + _CLIENT_ONLY

# These settings exist only in ``NetworkConfig``, and have no flag or environment variable.
_PROGRAM_ONLY = (
    Setting("client", kind=ValueKind.SWITCH),
    Setting("window_bytes", kind=ValueKind.SIZE),
    Setting("max_message_bytes", kind=ValueKind.SIZE),
    Setting("request_timeout_s", kind=ValueKind.SECONDS),
    Setting("handler_concurrency", kind=ValueKind.COUNT),
    Setting("idle_link_s", kind=ValueKind.SECONDS),
)
_SETTINGS_OF_FIELDS = {
    {"name": "node_id"}.get(setting.key, setting.key): setting for setting in (*ALL_SETTINGS, *_PROGRAM_ONLY)
}

# Passing these defaults to ``NetworkConfig`` makes it ignore environment variables and the settings file.
PLAIN_SETTINGS: dict[str, Any] = {
    each.name: each.default.value for each in fields(NetworkConfig) if isinstance(each.default, _Default)
}


def chosen_elsewhere(
    settings: Iterable[Setting], flags: Mapping[str, object] = {}, environment: Mapping[str, str] | None = None
) -> dict[str, Value]:
    """Read ``settings`` from the command-line flags, the environment variables and the settings file.

    Returns the values by key. A flag overrides a variable, which overrides the file. Raises ``ConfigurationError``.
    """
    environment = os.environ if environment is None else environment
    wanted = {setting.key: setting for setting in settings}
    if _TLS.key in wanted:
        wanted[_TRANSPORT.key] = _TRANSPORT
    in_variables = {
        key: setting.read(text, setting.variable)
        for key, setting in (wanted | {_FILE.key: _FILE}).items()
        # Treat a blank variable as unset, because some service managers cannot unset a variable. ``strip`` also
        # removes the "\r" that an environment file with Windows line endings leaves in the value.
        if (text := environment.get(setting.variable, "").strip())
    }
    in_flags = {key: setting.read(flags[key], setting.flag) for key, setting in wanted.items() if key in flags}
    chosen = _transport_as_tls(in_variables, f"{_TRANSPORT.variable} and {_TLS.variable}")
    chosen |= _transport_as_tls(in_flags, "--transport and --tls or --no-tls")
    path = chosen.pop(_FILE.key, None)
    if path is None or not wanted:
        return chosen
    in_file = _transport_as_tls(read_settings_file(str(path)), f"{path}: transport and tls")
    return {key: value for key, value in in_file.items() if key in wanted} | chosen


def _transport_as_tls(values: dict[str, Value], names: str) -> dict[str, Value]:
    """Convert the ``transport`` setting in ``values`` to the equivalent ``tls`` setting."""
    if _TRANSPORT.key in values:
        is_tls = values.pop(_TRANSPORT.key) == "tls"
        if values.setdefault(_TLS.key, is_tls) != is_tls:
            raise ConfigurationError(f"{names} choose different transports: remove one of them")
    return values


def read_settings_file(path: str) -> dict[str, Value]:
    """Return the settings in a TOML file. Raises ``ConfigurationError`` if the file is unreadable or invalid."""
    # The import is deferred, because few programs have a settings file.
    import tomllib

    text = _text_of(path)
    try:
        found = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        what, line = _split_toml_error(str(error), text)
        typeset = re.search("[\N{NO-BREAK SPACE}\u2018-\u201f]", text.splitlines()[line - 1] if text else "")
        advice = (
            f" (the line contains {typeset[0]!a}, a non-breaking space or a curly quote: replace it with a plain one)"
            if typeset
            else ""
        )
        raise ConfigurationError(f"{path}, line {line}: not valid TOML: {what}{advice}") from None
    known = {setting.key: setting for setting in ALL_SETTINGS if setting.in_file}
    for key in found:
        # Reject unknown keys, so that a misspelt setting is not silently ignored.
        if key not in known:
            raise ConfigurationError(f"{path}: unknown key {key!r}{nearest(key, known)}")
    return {key: known[key].read(value, f"{path}: {key}") for key, value in found.items()}


def _text_of(path: str) -> str:
    """Read a text file, and normalize its line endings. It must be UTF-8, or UTF-16 with a byte order mark."""
    try:
        data = user_path(path).read_bytes()
    except OSError as error:
        raise ConfigurationError(f"cannot read the configuration file {path}: {error.strerror}") from None
    is_utf_16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))  # PowerShell writes UTF-16.
    try:
        return re.sub("\r\n?", "\n", data.decode("utf-16" if is_utf_16 else "utf-8-sig"))
    except UnicodeDecodeError as error:
        raise ConfigurationError(
            f"{path}: invalid UTF-8 at byte {error.start}: save the file as UTF-8, which TOML requires"
        ) from None


def _split_toml_error(message: str, text: str) -> tuple[str, int]:
    """Split a tomllib error message into ``(description, line number)``. ``text`` is the TOML document."""
    match = re.fullmatch(r"(.*) \(at (?:line (\d+), column \d+|end of document)\)", message, re.DOTALL)
    if match is None:
        return message, 1
    return match[1], int(match[2]) if match[2] else max(1, len(text.splitlines()))


def nearest(word: str, known: Collection[str]) -> str:
    """Return a hint for an error message: the known word closest to ``word``, or all known words if none is close."""
    # The import is deferred, because only error messages need it.
    import difflib

    close = difflib.get_close_matches(str(word), list(known), n=1)
    return f"; did you mean {close[0]!r}?" if close else f" (known: {', '.join(sorted(known))})"
