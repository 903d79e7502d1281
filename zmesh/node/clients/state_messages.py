"""The payload of a client's requests for shared state and locks (docs/spec/17-clients.md)."""

from __future__ import annotations

from typing import Any, Final

from msgspec import Struct

from zmesh.base.limits import DefaultTimeout
from zmesh.base.model import ConsistencyLevel, DistributedState
from zmesh.errors import UsageError
from zmesh.node.clients.messages import Op, Options, Request
from zmesh.serialization.encoding import Mismatch, write
from zmesh.state.api.basis import BLIND, Basis
from zmesh.state.api.strong_keys import Fence
from zmesh.state.protocol.crdt import ItemKind

# However short the timeout of an operation is, a busy node gets this long to accept the client.
MIN_NODE_WAIT_S: Final = 2.0


class LeaseReport(Struct, array_like=True):
    """What a node tells its client when it has acquired a lock for it, and after each renewal."""

    fence: Fence
    ends_at: float
    mesh_id: str


class ClientLock(Struct, array_like=True):
    """A lock under which a client writes."""

    name: str
    mesh_id: str
    fence: Fence


class StateArguments(Struct, omit_defaults=True):
    """The arguments of any operation on shared state or a lock. Each operation uses only some of the fields.

    Most fields are passed on to a method of the node's ``LocalState`` (see ``state.py``). Fields of type ``Any`` are
    not validated when they are decoded, because that method validates them.
    """

    kind: ItemKind = ItemKind.COUNTER
    name: bytes | None = None
    """The element of a set, or the field of a map."""
    data: bytes = b""
    amount: int = 0
    state: DistributedState | None = None
    basis: Basis = BLIND
    readers: Any = None
    consistency: ConsistencyLevel = ConsistencyLevel.EVENTUAL
    fence: Fence | None = None
    locks: list[ClientLock] = []
    """The locks of the task or thread that writes, with the innermost last."""
    since: int | None = None
    """Where the watch of a strong key begins."""
    ttl_s: Any = None
    timeout_s: float | None = None
    """None selects the operation's default."""
    pid: int = 0
    """The process id of the client that asks for a lock."""
    is_lost: bool = False
    """When a lock is released, whether the client had already lost it."""


def state_request(op: Op, key: str, timeout_s: float | None = None, **arguments: Any) -> Request:
    """Build the request for an operation on a key. Raises ``UsageError`` for an argument that cannot be sent.

    The timeout also limits the wait for a node that is stalled or restarts.
    """
    if timeout_s is None or isinstance(timeout_s, DefaultTimeout):
        timeout_s = None
        options = Options()
    else:
        timeout_s = float(timeout_s)
        options = Options(timeout_s=max(timeout_s, MIN_NODE_WAIT_S))
    try:
        payload = write(StateArguments(timeout_s=timeout_s, **arguments))
    except Mismatch as error:
        raise UsageError(f"an operation on {key!r} got an invalid argument: {error}") from None
    return Request(op, key, payload, options)
