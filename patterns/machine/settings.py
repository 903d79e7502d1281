"""Settings that several patterns have, and the checks of users' arguments."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import UnionType
from typing import Any

from zmesh.base.public import exported_from
from zmesh.errors import ConfigurationError, UsageError


@exported_from("zmesh.patterns")
@dataclass(frozen=True, slots=True)
class Pulse:
    """The heartbeat interval, and the timeout after which a silent peer is dead. Give both sides the same values."""

    heartbeat_s: float = 1.0
    """The interval between two heartbeats, in seconds."""
    silence_s: float = 3.0
    """A peer is considered dead after this many seconds without a message."""

    def __post_init__(self) -> None:
        check_times(heartbeat_s=self.heartbeat_s, silence_s=self.silence_s)
        if self.heartbeat_s >= self.silence_s:
            raise ConfigurationError(
                f"heartbeat_s={self.heartbeat_s} must be less than silence_s={self.silence_s}, ideally a third of it"
            )


def check_times(**given: float) -> None:
    """Raise ``ConfigurationError`` unless each argument is a positive number. Infinity is allowed."""
    for name, value in given.items():
        if not _is_above_zero(value, int | float):
            raise ConfigurationError(f"{name}={value!r} must be a number above 0")


def check_counts(**given: int) -> None:
    """Raise ``ConfigurationError`` unless each argument is a positive integer."""
    for name, value in given.items():
        if not _is_above_zero(value, int):
            raise ConfigurationError(f"{name}={value!r} must be a whole number above 0")


def backlog_limit_of(max_backlog_bytes: int | None) -> float:
    """Check a proxy's argument ``max_backlog_bytes``, and return it. Infinity stands for the default."""
    if max_backlog_bytes is None:
        return math.inf
    check_counts(max_backlog_bytes=max_backlog_bytes)
    return max_backlog_bytes


def is_number(value: object, below: float) -> bool:
    """Whether ``value`` is valid as a count or an index: an integer, never a float, with ``0 <= value < below``."""
    return isinstance(value, int) and 0 <= value < below


def _is_above_zero(value: object, kind: type | UnionType) -> bool:
    return isinstance(value, kind) and value > 0  # type: ignore[operator]  # ``kind`` is always numeric.


def setting[Setting](name: str, given: Setting | None, default: Setting) -> Setting:
    """Return ``given``, or ``default`` for None. Raises ``ConfigurationError`` if the type is wrong."""
    if given is None:
        return default
    if not isinstance(given, type(default)):
        raise ConfigurationError(f"{name}={given!r} must be a {type(default).__name__}, for example {default!r}")
    return given


def endpoints_of(given: object) -> list[str]:
    """Convert one or several endpoints to a list. Raises ``ConfigurationError`` unless they are strings."""
    if isinstance(given, str):
        return [given]
    endpoints: list[Any] = list(given) if isinstance(given, Iterable) and not isinstance(given, bytes) else [given]
    for endpoint in endpoints:
        if not isinstance(endpoint, str):
            raise ConfigurationError(
                f"invalid endpoint {endpoint!r}: it must be a string, such as 'tcp://127.0.0.1:5555'"
            )
    return endpoints


def options_by_endpoint(endpoints: list[str], options: object, endpoint_options: object) -> dict[str, dict[Any, Any]]:
    """Return the socket options of each endpoint: ``options``, overridden by its entry in ``endpoint_options``.

    Raises ``ConfigurationError`` for a wrong type, or for an entry of an unknown endpoint.
    """
    overrides = endpoint_options or {}
    if not isinstance(overrides, Mapping):
        raise ConfigurationError("endpoint_options must be a dictionary from endpoints to their options")
    for endpoint in overrides:
        if endpoint not in endpoints:
            raise ConfigurationError(
                f"endpoint_options has the key {endpoint!r}, which is not among the endpoints {endpoints}"
            )
    return {endpoint: {**options_of(options), **options_of(overrides.get(endpoint))} for endpoint in endpoints}


def options_of(given: object) -> Mapping[Any, Any]:
    """Return the socket options, which may be None. Raises ``ConfigurationError`` unless they are a mapping."""
    options = given or {}
    if not isinstance(options, Mapping):
        raise ConfigurationError("options must be a dictionary, for example {zmq.SNDHWM: 1000}")
    return options


def with_host(endpoint: str, host: object) -> str:
    """Replace the host of a TCP endpoint. Raises ``UsageError`` for another transport, or for an invalid host."""
    if not endpoint.startswith("tcp://"):
        raise UsageError(f"{endpoint} has no host: omit host=")
    port = endpoint.rpartition(":")[2]
    if isinstance(host, str):
        if re.fullmatch(r"[\w.-]+", host):
            return f"tcp://{host}:{port}"
        is_ipv6 = host.count(":") > 1 and "/" not in host
        if is_ipv6:
            return f"tcp://[{host.strip('[]')}]:{port}"
    raise UsageError(f"host={host!r} must be a host name or an IP address without a port, such as '127.0.0.1'")


def topics_of(given: object) -> list[bytes]:
    """Convert one or several topics to a list. Raises ``UsageError`` unless they are bytes."""
    topics: list[Any] = list(given) if isinstance(given, Iterable) and not isinstance(given, bytes | str) else [given]
    for topic in topics:
        if not isinstance(topic, bytes):
            raise UsageError(f"a topic must be bytes, not {type(topic).__name__}: encode it first")
    return topics


def text_of(name: str, given: object) -> str:
    """Convert ``str`` or ``bytes`` to a string. Raises ``UsageError`` if it is empty or not printable.

    ``name`` says what the value is, for the error message.
    """
    try:
        text = given.decode() if isinstance(given, bytes) else given
    except UnicodeDecodeError:
        text = ""
    if not isinstance(text, str) or not text.isprintable() or not text:
        raise UsageError(
            f"{given!r} is not a valid {name}: it must have at least one character, and only printable ones"
        )
    return text


def path_of(given: str | Path) -> Path:
    """Convert an argument to a ``Path``, or raise ``UsageError``."""
    try:
        return Path(given)
    except TypeError:
        raise UsageError(f"invalid path {given!r}: it must be a string or a Path") from None
