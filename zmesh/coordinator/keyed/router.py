"""``KeyRouter``: lets typed actors use the routing of keyed agents, while they send their requests themselves.

A *host* is a node that runs keyed agents, in its ``KeyedRunner``. Keys are hashed into *slots*, and each slot has one
host as its *owner*. A table in the Raft store lists the owners. The base class ``KeyedAgents`` follows that table, and
defines all private attributes that are used here.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from zmesh.coordinator.keyed.client import ABSENT_S, WAIT_S, KeyedAgents
from zmesh.coordinator.keyed.runner import KeyedRunner
from zmesh.coordinator.keyed.table import slot_of
from zmesh.coordinator.keyed.turns import Cycle, DeadlockProbe
from zmesh.errors import InternalError, MinorityPartition, Refused, UnknownAgent
from zmesh.messaging.agent import Agent
from zmesh.state.api.timeouts import TIMEOUT_S
from zmesh.state.strong.store import StrongStore


class KeyRouter(KeyedAgents):
    """Lets a higher layer look up the owner of a key, and run its own requests on this node's ``KeyedRunner``.

    This is a subclass so that its methods are no part of the public class.
    """

    @property
    def runner(self) -> KeyedRunner:
        if self._runner is None:
            raise InternalError(f"this node does not host the keyed agents {self.name!r}")
        return self._runner

    @property
    def store(self) -> StrongStore:
        return self._store

    async def begin(self, agent: Agent, *, is_resting: bool) -> None:
        """Start like ``KeyedAgents.begin``, but ignore ``Refused``: background tasks retry when the policy changes."""
        # ``is_resting`` means that this node is draining, and takes no slots.
        with suppress(Refused):
            await super().begin(agent, is_resting=is_resting)

    def owner_of(self, key: bytes) -> int:
        """The agent that receives the requests for a key, or 0 if no live node owns the key."""
        return self._slots[slot_of(key)].target

    async def find_cycle(self, probe: DeadlockProbe) -> Cycle:
        """Ask a key's owner whether agents wait for each other in a cycle. The result is empty if none is found."""
        return await self._send_probe(probe)

    async def wait_for_owner(self, key: bytes, waited_s: float) -> None:
        """Pause before another attempt to deliver a request, which no owner has accepted for ``waited_s``.

        Raises ``MinorityPartition``, ``Refused`` or ``UnknownAgent`` if further attempts are useless.
        """
        # During an outage of the Raft store, ``absence`` holds the reason. An outage shorter than ``ABSENT_S`` is
        # tolerated, because the store's node may be restarting.
        if self._store.absence and self._outage.duration_s() >= ABSENT_S:
            raise MinorityPartition(self._store.absence)
        # The key's slot may have no owner. A host takes such slots even during its grace period, if a request needs
        # one.
        if not self._is_closing:
            self._claim_free_slots()
        # Give up if this node is closing, or if it is giving up all its slots and no other host can take them.
        if self._is_closing or (self._refuses_slots and not self._has_available_host):
            raise UnknownAgent("its node is draining or shutting down, and no other node has taken over the key")
        if waited_s >= ABSENT_S and not self.owner_of(key):
            # ``absence`` does not cover a Raft store that could never be created. In that case, this read raises an
            # error that explains the cause.
            await self._store.value(self._table.key_of(slot_of(key)), TIMEOUT_S)
        # Let the caller retry when the table changes, or after ``WAIT_S`` at the latest.
        with suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S):
                await self._table.changed.wait()
