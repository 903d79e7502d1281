"""The table of all settings, and how they are read from flags, environment variables and files.

A setting called ``log_level`` has the flag ``--log-level``, the variable ``ZMESH_LOG_LEVEL``, and the key
``log_level`` in a TOML file. ``NetworkConfig`` reads only the settings that match its fields. The commands ``zmesh``
and ``zmesh-node`` have additional settings, which can be in the same file.
"""

from __future__ import annotations

import enum
import math
import os
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Any, cast

from msgspec import Struct

from zmesh.base.config.addresses import (
    normalize_advertised,
    parse_address,
    parse_discovery_address,
    parse_etcd_address,
    parse_http_address,
    parse_peer_address,
    parse_zmq_address,
)
from zmesh.base.config.timings import (
    PRESETS,
)
from zmesh.base.text_files import InvalidToml, describe_decode_error, parse_toml, read_text
from zmesh.errors import ConfigurationError

# The optional part after the slash distinguishes the nodes of one machine, as in "desk/2".
NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}(/[A-Za-z0-9][A-Za-z0-9._-]{0,30})?")
NAME_FORM = "1-63 of the letters A-Z and a-z, digits, '.', '_' and '-', and begin with a letter or digit"

MAX_ZONE_CHARACTERS = 256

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
    # By default, any string is accepted.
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
                # Show the expected form if it has parts, as HOST:PORT does.
                form = f" ({self.metavar})" if ":" in self.metavar else ""
                # Do not show the value: it may be a join string, which is a secret.
                raise ConfigurationError(f"{source} must be {self.kind.value}{form}, not {describe_type(value)}")
        try:
            return _SCALAR_PARSERS[self.kind](value)
        except KeyError, OverflowError, TypeError, ValueError:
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
    number = _whole_number(value)
    if number == 0:
        raise ValueError(value)
    return number


def _whole_number(value: Any) -> int:
    """Convert a number or a string of digits to a whole number of at least 0. Booleans and fractions are refused."""
    if isinstance(value, str) and not (value.isascii() and value.isdigit() and len(value) <= MAX_DIGITS):
        raise ValueError(value)
    number = int(value)
    # A number that ``int`` has changed was a fraction, such as 1.5.
    if isinstance(value, bool) or number < 0 or (number != value and not isinstance(value, str)):
        raise ValueError(value)
    return number


def _size_with_unit(value: Any) -> int:
    """Parse a size. MB is decimal and MiB is binary. M alone is binary too, as it is for Docker and systemd."""
    match = re.fullmatch(r"(\d{1,9}(?:\.\d+)?) ?([kmgt])(i?b?)", str(value).lower())
    if match is None:
        return _whole_number(value)
    number, prefix, suffix = match.groups()
    base = 1000 if suffix == "b" else 1024
    exponent = {"k": 1, "m": 2, "g": 3, "t": 4}[prefix]
    return int(float(number) * base**exponent)


_SCALAR_PARSERS: Mapping[ValueKind, Callable[[object], Value]] = {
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


def describe_type(value: object) -> str:
    """Name the type of a value for an error message, without showing the value."""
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
        parse=normalize_advertised,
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
        "how long running calls and jobs may take to finish at a stop (default: 20)",
        ValueKind.SECONDS,
        metavar="SECONDS",
    ),
    Setting(
        "hang_timeout_s",
        # With the default, code may block for longer while its call or job has time left. A chosen value is strict.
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
        "durable_dead_letter_limit_bytes",
        "bytes of one agent's dead letters at which its durable messages wait (default: 256 MiB)",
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
# The keys are the field names of ``NetworkConfig``. Only ``node_id`` differs from the key of its setting.
SETTINGS_BY_FIELD = {
    ("node_id" if setting.key == "name" else setting.key): setting for setting in (*ALL_SETTINGS, *_PROGRAM_ONLY)
}


def parse_peer_addresses(addresses: object, source: str) -> tuple[str, ...]:
    """Parse a list or a comma-separated string of node addresses. ``source`` names the setting in error messages."""
    return cast("tuple[str, ...]", SETTINGS_BY_FIELD["bootstrap"].read(addresses, source))


def chosen_elsewhere(
    settings: Iterable[Setting], flags: Mapping[str, object] = {}, environment: Mapping[str, str] | None = None
) -> dict[str, Value]:
    """Read the ``settings`` that were chosen outside the program's code: by flags, variables or the settings file.

    Returns the values by key. A flag overrides a variable, which overrides the file. Raises ``ConfigurationError``.
    """
    environment = os.environ if environment is None else environment
    wanted = {setting.key: setting for setting in settings}
    if _TLS.key in wanted:
        wanted[_TRANSPORT.key] = _TRANSPORT

    in_variables: dict[str, Value] = {}
    for key, setting in (wanted | {_FILE.key: _FILE}).items():
        # Treat a blank variable as unset, because some service managers cannot unset a variable. ``strip`` also
        # removes the "\r" that an environment file with Windows line endings leaves in the value.
        text = environment.get(setting.variable, "").strip()
        if text:
            in_variables[key] = setting.read(text, setting.variable)
    in_flags = {key: setting.read(flags[key], setting.flag) for key, setting in wanted.items() if key in flags}
    chosen = _transport_as_tls(in_variables, f"{_TRANSPORT.variable} and {_TLS.variable}")
    chosen |= _transport_as_tls(in_flags, "--transport and --tls or --no-tls")

    path = chosen.pop(_FILE.key, None)
    if path is None or not wanted:
        return chosen
    in_file = _transport_as_tls(read_settings_file(str(path)), f"{path}: transport and tls")
    return {key: value for key, value in in_file.items() if key in wanted} | chosen


def _transport_as_tls(values: dict[str, Value], names: str) -> dict[str, Value]:
    """Convert the ``transport`` setting in ``values`` to the equivalent ``tls`` setting.

    ``names`` spells the two settings as the user wrote them, for the error if they conflict.
    """
    if _TRANSPORT.key in values:
        is_tls = values.pop(_TRANSPORT.key) == "tls"
        if values.setdefault(_TLS.key, is_tls) != is_tls:
            raise ConfigurationError(f"{names} choose different transports: remove one of them")
    return values


def read_settings_file(path: str) -> dict[str, Value]:
    """Return the settings in a TOML file. Raises ``ConfigurationError`` if the file is unreadable or invalid."""
    try:
        found = parse_toml(read_text(user_path(path)))
    except OSError as error:
        raise ConfigurationError(f"cannot read the configuration file {path}: {error.strerror}") from None
    except UnicodeDecodeError as error:
        raise ConfigurationError(f"{path}: {describe_decode_error(error)}") from None
    except InvalidToml as error:
        place = f"{path}, line {error.line}" if error.line else path
        raise ConfigurationError(f"{place}: not valid TOML: {error}") from None
    known = {setting.key: setting for setting in ALL_SETTINGS if setting.in_file}
    for key in found:
        # Reject unknown keys, so that a misspelt setting is not silently ignored.
        if key not in known:
            raise ConfigurationError(f"{path}: unknown key {key!r}{nearest(key, known)}")
    return {key: known[key].read(value, f"{path}: {key}") for key, value in found.items()}


def nearest(word: str, known: Collection[str], similarity: float = 0.6) -> str:
    """Return a hint for an error message: the known word closest to ``word``, or all known words if none is close.

    A word is close if it has at least this ``similarity``, as ``difflib`` measures it.
    """
    # The import is deferred, because only error messages need it.
    import difflib

    close = difflib.get_close_matches(str(word), list(known), n=1, cutoff=similarity)
    return f"; did you mean {close[0]!r}?" if close else f" (known: {', '.join(sorted(known))})"
