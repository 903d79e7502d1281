"""Deadlock detection for the calls that an actor makes to actors (see ``zmesh/coordinator/keyed/turns.py``).

An actor runs one call at a time, so actors that call each other in a cycle would wait forever. When a reply is late,
the caller sends a *probe*, which follows the chain of waiting actors to see whether it leads back to the caller. The
probe is an ordinary request to the method being called, so it needs no routing table and no extra permission.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

import msgspec

from zmesh.base.model import Capability
from zmesh.coordinator.keyed.turns import TURN, Cycle, DeadlockProbe, unless_deadlocked
from zmesh.errors import NetworkError
from zmesh.functions.catalog import DESCRIBE
from zmesh.messaging.agent import Agent
from zmesh.messaging.runtime import NodeRuntime
from zmesh.serialization.encoding import is_json

PROBE: Final = DESCRIBE + b"!"
T = TypeVar("T")


class _Arguments(msgspec.Struct, gc=False):
    key: str


_from_json: Final = msgspec.json.Decoder(_Arguments).decode
_from_msgpack: Final = msgspec.msgpack.Decoder(_Arguments).decode


def key_of(payload: bytes) -> str | None:
    """The argument ``key`` of a call, or None if the call has no such string."""
    decode = _from_json if is_json(payload) else _from_msgpack
    try:
        return decode(payload).key
    except (msgspec.DecodeError, ValueError, RecursionError):
        return None


async def wait_for_actor(
    runtime: NodeRuntime, agent: Agent, method: str, payload: bytes, wait: Callable[[], Awaitable[T]]
) -> T:
    """Await the reply or the next item of a method. Raises ``RequestTimeout`` at once to break a deadlock."""

    async def send(probe: DeadlockProbe) -> Cycle:
        try:
            reply = await agent.request(Capability(method), PROBE + msgspec.msgpack.encode(probe))
            return msgspec.msgpack.decode(reply.payload, type=Cycle)
        except (NetworkError, msgspec.DecodeError):
            return []

    # Only a caller that holds its own actor's turn, and so blocks that actor, can be part of a deadlock.
    turn = TURN.get()
    key = key_of(payload)
    if turn is None or turn.is_over or not key:
        return await wait()
    return await unless_deadlocked(turn, key, wait, send, runtime.tasks, runtime.incidents, is_awaited=True)
