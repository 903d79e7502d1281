"""Carries the name of an authenticated client from a ROUTER socket to the handler of its request."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final

import zmq

# This is the routing id of the request whose handler is running.
current_caller: Final[ContextVar[bytes]] = ContextVar("current_caller")


class NamedRoutingId(bytes):
    """The routing id of one message, with the authenticated name of the client that sent it.

    A table from routing ids to names would be unsafe, because a client can reuse the id of one that has disconnected.
    """

    name: str


def named_routing_id(frame: zmq.Frame) -> bytes:
    """Return the routing id in a ROUTER's first frame: a ``NamedRoutingId`` if it has a name, or else plain bytes."""
    routing_id = NamedRoutingId(frame.bytes)
    try:
        routing_id.name = str(frame.get("User-Id"))
    except zmq.ZMQError, UnicodeDecodeError:
        # The context has no authenticator, or one whose names are not strings.
        return frame.bytes
    return routing_id


def name_of_caller(routing_id: bytes) -> str | None:
    """Return the authenticated name of a message's sender, if it has one."""
    return routing_id.name if type(routing_id) is NamedRoutingId else None
