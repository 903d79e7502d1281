"""The frontends' own errors, and the names and statuses under which clients see errors.

A *frontend* serves clients that are not nodes, over HTTP, WebSocket or MCP, for example. The subclasses of
``HandledElsewhere`` report that a handler has failed in such a client, so this process has no traceback to show.

``zmesh mcp`` imports this module before the rest of zmesh is loaded, so keep its imports light.
"""

from __future__ import annotations

from typing import Final

from zmesh.base.model import AgentMessage
from zmesh.errors import (
    ConcurrentWrites,
    HandledElsewhere,
    InvalidArguments,
    NetworkError,
    Refused,
    StoreFull,
    http_status,
)

# An overloaded gateway tells clients to retry after this many seconds, unless it has a better estimate.
BUSY_S: Final = 1
# The error message for work that a disconnected client has left unfinished.
GONE: Final = "the gateway's client has disconnected"


class Unauthenticated(Refused):
    """The caller sent no token, or an invalid one."""


class Overloaded(NetworkError):
    """The gateway cannot accept this request now. ``retry_s`` says when to try again."""

    def __init__(self, text: str, status: int, retry_s: int = BUSY_S) -> None:
        super().__init__(text)
        # The HTTP status is 429 if this caller has exceeded its own limit, and 503 if the whole gateway is full.
        self.status = status
        self.retry_s = retry_s


class KeyNotFound(NetworkError):
    """A key of the shared state has no value."""


class ValueChanged(NetworkError):
    """A key of the shared state has changed since the caller read it."""


class UnmergedConflicts(ConcurrentWrites):
    """An update has met concurrent values. The message has the remedy for a client that is not written in Python."""

    def __str__(self) -> str:
        return (
            f"{self.key!r} has {len(self.states)} concurrent values, so repeating the update will not help: read it "
            "with its 'conflicts', merge them, and write with 'merged' (in Rust and Zig, clear 'conflicts'), or "
            "overwrite the key"
        )


class ClientGone(HandledElsewhere):
    """The client closed its connection and did not return."""


class ExternalWorkerLost(HandledElsewhere):
    """The client that serves a function has disconnected. Callers recognize this class name, and raise ``PeerLost``."""

    def __init__(self) -> None:
        super().__init__("the program that serves the function has disconnected, so the call may or may not have run")


class ClientError(HandledElsewhere):
    """An error that a handler of the client has raised. Its text has the form ``NAME: MESSAGE``."""


def error_of_handler(message: AgentMessage, reported: str) -> Exception:
    """The exception for a client's report that it has failed to handle a message. A durable one can be rejected."""
    name, _, text = reported.partition(": ")
    if message.is_durable and name == InvalidArguments.__name__:
        return InvalidArguments(text)
    return ClientError(reported)


# Clients compare the field ``error`` of a response with these names, so they are part of the API.
_API_NAMES: Final[dict[type[NetworkError], str]] = {
    Unauthenticated: "NotLetIn",
    Overloaded: "TooMuch",
    KeyNotFound: "NoSuchKey",
    # Clients see the names of these errors' base classes.
    StoreFull: "MinorityPartition",
    UnmergedConflicts: "ConcurrentWrites",
}
_STATUSES: Final[dict[type[NetworkError], int]] = {Unauthenticated: 401, KeyNotFound: 404, ValueChanged: 412}


def status_of(error: NetworkError) -> int:
    """``http_status``, extended to the gateway's own errors."""
    if isinstance(error, Overloaded):
        return error.status
    return _STATUSES.get(type(error)) or http_status(error)


def api_name_of(error: NetworkError) -> str:
    """The name of an error in responses. For most errors it is the name of their class."""
    kind = type(error)
    return _API_NAMES.get(kind, kind.__name__)
