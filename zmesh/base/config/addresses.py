"""Parses the addresses of nodes, gateways and discovery services.

A node's address is ``tcp://HOST:PORT``, with an optional scheme and port (default 7650). Two forms are refused because
they are ambiguous:
- A single word such as "desk", which might not be meant as a host name.
- An IPv6 address without brackets, whose last part could be a port. Brackets are optional if the address names an
  interface, as in ``fe80::1%eth0:7650``.
"""

from __future__ import annotations

import ipaddress
import os
import re
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import unquote

from zmesh.errors import ConfigurationError

# A node listens on four consecutive ports: for handshakes, the control plane, data and publishing.
DEFAULT_PORT = 7650
PORTS_PER_NODE = 4
LAST_PORT = 65_535  # TCP has no higher port.
# A node's first port can be at most this, so that its other ports exist too.
MAX_FIRST_PORT = LAST_PORT - (PORTS_PER_NODE - 1)
MAX_NAME_LENGTH = 253  # DNS allows no longer host name.

_SCHEME = "tcp://"
# The host is an IPv6 address in brackets, an IPv6 address with an interface, or anything without a colon.
_HOST_AND_PORT = re.compile(r"(?P<host>\[[^\[\]/\s]+\]|[\da-fA-F:.]+%[^\[\]:/\s]+|[^\[\]:/\s]+)(?::(?P<port>\d{1,5}))?")
# DNS allows 63 characters between dots. That limit also keeps a join string from being logged as a host name.
_NAME = re.compile(r"\w([\w-]{0,61}\w)?(\.\w([\w-]{0,61}\w)?)*\.?")
_EXAMPLES = f"tcp://10.0.0.5:{DEFAULT_PORT}, tcp://[fd00::2]:{DEFAULT_PORT} or tcp://desk.local:{DEFAULT_PORT}"
_WILDCARD_HOSTS = ("*", "0.0.0.0", "::")

# An etcd or Consul URL may end with a query string.
_QUERY = r"/?(?:\?(?P<query>.*))?"
# These query parameters configure TLS in an etcd or Consul URL. The names match the options of curl and etcdctl.
_TLS_OPTIONS = ("cacert", "cert", "key")

# Each discovery service has a pattern for its URLs, a default port, and examples for error messages.
_ETCD = re.compile(r"(?P<scheme>etcds?)://(?:(?P<user>[^:@/]+):(?P<password>[^@/]*)@)?(?P<hosts>[^@/?]+)" + _QUERY)
_ETCD_PORT = 2379
_ETCD_FORM = "etcd://10.0.0.5:2379,10.0.0.6:2379, etcds:// for TLS, or etcd://USER:PASSWORD@HOST"

_CONSUL = re.compile(r"(?P<scheme>consuls?)://(?:(?P<token>[^:@/]+)@)?(?P<host>[^@/,?]+)" + _QUERY)
_CONSUL_PORT = 8500
_CONSUL_FORM = "consul://10.0.0.5:8500, consuls:// for TLS, or consul://TOKEN@HOST"

_DNS = re.compile(r"dns://(?:(?P<server>[^@/,]+)/)?(?P<name>[^@/,:]+)(?::(?P<port>\d{1,5}))?/?")
_DNS_PORT = 53
_DNS_FORM = "dns://mesh.example.com, or dns://10.0.0.2:53/mesh.example.com to query a specific server"


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The PEM files for TLS connections to etcd or Consul."""

    cacert: Path | None = None  # None selects the system's certificate authorities.
    cert: Path | None = None  # None means that the client presents no certificate.
    key: Path | None = None  # None means that the key is in ``cert``.

    def named(self) -> dict[str, Path]:
        """Return a dict of the fields that are not None."""
        paths = {option: getattr(self, option) for option in _TLS_OPTIONS}
        return {option: path for option, path in paths.items() if path is not None}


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


DiscoveryAddress = ConsulAddress | EtcdAddress | DnsAddress


# -- nodes -------------------------------------------------------------------------------------------------------------


def parse_address(address: str) -> tuple[str, int]:
    """Parse a listening address into ``(host, port)``. Raises ``ConfigurationError``.

    The host ``*`` means all interfaces. Port 0 means any free port, and no port means ``DEFAULT_PORT``.
    """
    host, port = _split(address)
    return host, _parse_port(port, address)


def parse_listen(address: str | None) -> tuple[str, int | None]:
    """Parse a node's listening address into ``(host, port)``. Raises ``ConfigurationError``.

    If the address has no port, ``port`` is None, and the node looks for a free one.
    """
    if address is None:
        return "*", None
    host, port = _split(address)
    if port is None:
        return host, None
    return host, _parse_port(port, address)


def parse_peer_address(address: str) -> tuple[str, int]:
    """Parse the address of another node into ``(host, port)``. Raises ``ConfigurationError``."""
    host, port = parse_address(address)
    if host in _WILDCARD_HOSTS or port == 0:
        raise ConfigurationError(
            f"address {address!r} can be listened on, but not connected to: use an address such as {_EXAMPLES}"
        )
    return host, port


def endpoint_of(host: str, port: int) -> str:
    """The ZeroMQ endpoint, with brackets around an IPv6 host."""
    return f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"


def _split(address: str) -> tuple[str, str | None]:
    """Split a node's address into its validated host and the text of its port, if it has one."""
    if not isinstance(address, str):
        raise ConfigurationError(f"an address must be a string, such as {_EXAMPLES}, not {address!r:.80}")
    scheme, _, location = address.strip().rpartition("://")
    if scheme.lower() not in ("", "tcp"):
        raise ConfigurationError(f"address {address!r}: only tcp:// is supported, as in {_EXAMPLES}")
    match = _HOST_AND_PORT.fullmatch(location.removesuffix("/"))
    if match is None:
        raise _invalid_address(address, location)
    host, port = match.groups()
    if not scheme and port is None and not _looks_like_host(host):
        raise _invalid_address(address, host)
    if "%" in host and not host.startswith("["):
        host = f"[{host}]"
    _check_host(host, f"address {address!r}")
    return host.strip("[]"), port


def _looks_like_host(host: str) -> bool:
    """Whether ``host`` is clearly a host name or an IP address, rather than an arbitrary word."""
    return host in ("*", "localhost") or host.startswith("[") or "%" in host or "." in host.rstrip(".")


def _invalid_address(address: str, host: str) -> ConfigurationError:
    """Create the error for a malformed address of a node, with a guess at what the user meant by ``host``."""
    if _is_ipv6(host):
        # In "fd00::2:7650", the last part may belong to the address or be a port, so suggest both readings.
        shorter, _, port = host.rpartition(":")
        or_with_port = f", or tcp://[{shorter}]:{port}" if port.isdigit() and _is_ipv6(shorter) else ""
        return ConfigurationError(
            f"address {address!r} is not valid: an IPv6 address needs brackets, as in "
            f"tcp://[{host}]:{DEFAULT_PORT}{or_with_port}"
        )
    is_number = host.isascii() and host.isdigit()
    if not is_number and _NAME.fullmatch(host):
        return ConfigurationError(
            f"address {address!r} is not tcp://HOST:PORT: write {_SCHEME}{host}:{DEFAULT_PORT} if {host} is a host name"
        )
    return ConfigurationError(f"address {address!r} is not tcp://HOST:PORT, as in {_EXAMPLES}")


# -- advertised addresses ----------------------------------------------------------------------------------------------


def parse_advertised(text: str) -> tuple[str, int | None]:
    """Parse an ``advertise`` address into ``(host, port)``. Raises ``ConfigurationError``.

    ``port`` is the external port that is forwarded to the node's first port, or None if the address has no port. An
    IPv6 host is returned without brackets.
    """
    written_host, port = _split_advertised(text)
    host = written_host.strip("[]")
    if host in _WILDCARD_HOSTS or port == 0:
        raise ConfigurationError(f"address {text!r} is not an address that other nodes can connect to")
    return host, port


def _split_advertised(text: str) -> tuple[str, int | None]:
    """Split an ``advertise`` address into its validated host, with any brackets, and its port."""
    location = re.sub(r"^tcp://|/$", "", text.strip(), flags=re.IGNORECASE)
    # Unlike in other addresses, an IPv6 host without a port needs no brackets here: "fd00::2", "fe80::1%eth0".
    _, _, interface = location.partition("%")
    if _is_ipv6(location) and ":" not in interface:
        return location, None
    match = _HOST_AND_PORT.fullmatch(location)
    if match is None:
        raise _invalid_advertised(text, location)
    host = match["host"]
    port = None if match["port"] is None else _parse_port(match["port"], text)
    # The host of "fe80::1%eth0:7650" is valid, but ``_check_host`` accepts IPv6 only in brackets.
    if not _is_ipv6(host):
        _check_host(host, f"address {text!r}")
    return host, port


def normalize_advertised(text: str) -> str:
    """Validate an ``advertise`` address, and return it as HOST or HOST:PORT."""
    host, port = parse_advertised(text)
    if port is None:
        return host
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _invalid_advertised(address: str, location: str) -> ConfigurationError:
    """Create the error for a malformed ``advertise`` address. ``location`` is that address without its scheme."""
    host, _, port = location.rpartition(":")
    if _is_ipv6(host) and port.isdigit():
        return ConfigurationError(
            f"address {address!r} is not valid: an IPv6 address with a port needs brackets, as in [{host}]:{port}"
        )
    port_range = re.fullmatch(r"(\[.+\]|[^:]+):(\d{1,5})[-:][-:\d]+", location)
    if port_range:
        host, port = port_range.groups()
        return ConfigurationError(
            f"address {address!r} is not HOST:PORT: give only the first external port, as in {host}:{port}; the node "
            "uses the ports that follow it too"
        )
    return ConfigurationError(
        f"address {address!r} is not HOST or HOST:PORT, as in 203.0.113.5, home.example.org:17650 or "
        "[2001:db8::5]:17650"
    )


# -- gateways ----------------------------------------------------------------------------------------------------------


def parse_http_address(address: str) -> tuple[str, int, bool]:
    """Parse the gateway's listening address into ``(host, port, has_tls)``. The default host is 127.0.0.1.

    Raises ``ConfigurationError``.
    """
    scheme, _, location = address.strip().removesuffix("/").rpartition("://")
    scheme = scheme.lower()
    if location.isdecimal():
        location = f"127.0.0.1:{location}"
    match = _HOST_AND_PORT.fullmatch(location)
    if scheme not in ("", "http", "https") or match is None or match["port"] is None or int(match["port"]) > LAST_PORT:
        raise ConfigurationError(f"address {address!r} must be HOST:PORT or https://HOST:PORT, as in 127.0.0.1:8080")
    host = match["host"].strip("[]")
    if host == "*":
        host = "0.0.0.0"
    return host, int(match["port"]), scheme == "https"


def parse_zmq_address(address: str) -> tuple[str, int]:
    """Parse the address of the ZeroMQ frontend. The default host is 127.0.0.1. Raises ``ConfigurationError``."""
    try:
        host, port, _has_tls = parse_http_address(f"http://{address.removeprefix('tcp://')}")
    except ConfigurationError:
        raise ConfigurationError(f"address {address!r} must be PORT or HOST:PORT, as in 0.0.0.0:5555") from None
    return host, port


# -- discovery services ------------------------------------------------------------------------------------------------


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
        "to --bootstrap or NetworkConfig(bootstrap=...) instead"
    )


def parse_etcd_address(address: str) -> EtcdAddress:
    """Parse ``etcd://HOST:PORT,HOST:PORT``. Raises ``ConfigurationError``.

    The address may contain a password, so error messages do not quote it.
    """
    match = _ETCD.fullmatch(address)
    if match is None:
        raise ConfigurationError(f"an etcd address must have the form {_ETCD_FORM}; write '@' in a password as %40")
    scheme = "https" if match["scheme"] == "etcds" else "http"
    members = [
        _parse_server(member, _ETCD_PORT, "each etcd endpoint", _ETCD_FORM) for member in match["hosts"].split(",")
    ]
    endpoints = tuple(f"{scheme}://{host}:{port}" for host, port in members)
    return EtcdAddress(endpoints, unquote(match["user"] or ""), unquote(match["password"] or ""), _tls_files(match))


def _parse_consul_address(address: str) -> ConsulAddress:
    match = _CONSUL.fullmatch(address)
    if match is None:
        raise ConfigurationError(f"a Consul address must have the form {_CONSUL_FORM}")
    host, port = _parse_server(match["host"], _CONSUL_PORT, "a Consul address", _CONSUL_FORM)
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
        return DnsAddress(match["name"], _parse_port(match["port"], address))
    host, port = _parse_server(match["server"], _DNS_PORT, "a DNS server", _DNS_FORM)
    return DnsAddress(match["name"], _parse_port(match["port"], address), (host.strip("[]"), port))


def without_secrets(address: str) -> str:
    """Return the address without its credentials, for use in messages and logs."""
    return re.sub("://[^@/]*@", "://", address)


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


def _parse_server(text: str, default_port: int, what: str, form: str) -> tuple[str, int]:
    """Parse the host and port of a server that is not a zmesh node. An IPv6 address stays in brackets."""
    match = _HOST_AND_PORT.fullmatch(text.strip())
    if match is not None:
        host = match["host"]
        port = int(match["port"] or default_port)
        if host not in _WILDCARD_HOSTS and 0 < port <= LAST_PORT:
            _check_host(host, f"{what}, {text.strip()!r}")
            return host, port
    raise ConfigurationError(f"{what} must be HOST or HOST:PORT, as in {form}")


# -- hosts and ports ---------------------------------------------------------------------------------------------------


def _check_host(host: str, what: str) -> None:
    if host.startswith("["):
        if not _is_ipv6(host[1:-1]):
            raise ConfigurationError(f"{what}: {host} is not a valid IPv6 address, such as [fd00::2]")
    elif re.fullmatch(r"[\d.]+", host):
        if not _is_ipv4(host):
            raise ConfigurationError(f"{what}: {host} is not a valid IPv4 address, such as 10.0.0.5")
    elif host != "*" and (len(host) > MAX_NAME_LENGTH or not _NAME.fullmatch(host)):
        raise ConfigurationError(f"{what}: {host!r} is neither an IP address nor a host name")


def _parse_port(text: str | None, address: str) -> int:
    port = int(text) if text is not None else DEFAULT_PORT
    if port > MAX_FIRST_PORT:
        raise ConfigurationError(
            f"address {address!r}: the port must be at most {MAX_FIRST_PORT}, because a node uses {PORTS_PER_NODE} "
            "consecutive ports"
        )
    return port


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
