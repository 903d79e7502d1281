"""Deadlock detection for the calls that an actor makes to actors (see ``zmesh/coordinator/keyed/turns.py``).

An actor runs one call at a time, so actors that call each other in a cycle would wait forever. When a reply is late,
the caller sends a *probe*, which follows the chain of waiting actors to see whether it leads back to the caller. The
probe is an ordinary request to the method being called, so it needs no routing table and no extra permission.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from zmesh.base.model import Capability
from zmesh.coordinator.keyed.turns import TURN, Cycle, DeadlockProbe, unless_deadlocked
from zmesh.errors import NetworkError
from zmesh.functions.catalog import DESCRIBE
from zmesh.messaging.agent import Agent
from zmesh.messaging.runtime import NodeRuntime
from zmesh.serialization.encoding import is_json

# A probe's payload has this prefix. It extends ``DESCRIBE``, which marks a request that does not run the method.
PROBE: Final = DESCRIBE + b"!"


class _Arguments(msgspec.Struct, gc=False):
    key: str


_from_json: Final = msgspec.json.Decoder(_Arguments).decode
_from_msgpack: Final = msgspec.msgpack.Decoder(_Arguments).decode


def key_of(payload: bytes) -> str | None:
    """The argument ``key`` of a call, or None if the call has no such string."""
    decode = _from_json if is_json(payload) else _from_msgpack
    try:
        return decode(payload).key
    except msgspec.DecodeError, ValueError, RecursionError:
        return None


async def wait_for_actor[T](
    runtime: NodeRuntime, agent: Agent, method: str, payload: bytes, wait: Callable[[], Awaitable[T]]
) -> T:
    """Await ``wait()``, which returns a method's reply or next item. Raises ``RequestTimeout`` to break a deadlock."""

    async def send(probe: DeadlockProbe) -> Cycle:
        try:
            reply = await agent.request(Capability(method), PROBE + msgspec.msgpack.encode(probe))
            return msgspec.msgpack.decode(reply.payload, type=Cycle)
        except NetworkError, msgspec.DecodeError:
            return []  # No cycle was found.

    # A *turn* is the one call that an actor is running. Outside a turn, the caller blocks no actor, and so cannot be
    # part of a deadlock.
    turn = TURN.get()
    key = key_of(payload)
    if turn is None or turn.is_over or not key:
        return await wait()
    # ``is_awaited`` assumes that the turn waits for this call, whichever of its tasks or threads has made it.
    return await unless_deadlocked(turn, key, wait, send, runtime.tasks, runtime.incidents, is_awaited=True)
