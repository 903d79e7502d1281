"""Hands over the writes of a node without a disk whose program ends without ``leave_network``."""

from __future__ import annotations

import asyncio
import atexit

from zmesh.base.incidents import IncidentLog
from zmesh.base.process.forks import OwningProcess
from zmesh.base.process.tasks import Tasks
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.weak.replicator import Replicator


class ExitGuard:
    """Makes sure that each write of a node without a disk is either confirmed by a permanent node, or reported as lost.

    When a program's main coroutine has ended, ``asyncio.run`` and ``zmesh.run`` cancel all remaining tasks, and wait
    for them. The guard is such a task, which uses that wait to replicate. A program that only stops its event loop
    cancels nothing, so its writes are reported when the interpreter exits.
    """

    def __init__(self, own: str, replicator: Replicator, incidents: IncidentLog, hand_over_s: float) -> None:
        self._own = own
        self._replicator = replicator
        self._unconfirmed = replicator.unconfirmed
        self._incidents = incidents
        self._hand_over_s = hand_over_s
        self._tasks = Tasks(incidents)
        self._is_guarding = False
        self._is_closed = False
        self._owner = OwningProcess()

    def wrote(self, number: int, dot: Dot) -> None:
        """Record a write to a shard."""
        self._unconfirmed.add(number, dot)
        if not self._is_guarding:
            self._is_guarding = True
            self._tasks.spawn(self._guard(), "hand-over of shared state at exit")

    async def close(self) -> None:
        """Report the writes that are still unconfirmed after the node has left."""
        self._is_closed = True
        await self._tasks.close()
        self._report()

    async def _guard(self) -> None:
        atexit.register(self._report)
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            machine = self._replicator.machine
            if machine is not None and self._unconfirmed and not self._is_closed and self._owner.is_current:
                await self._replicator.wait_until_replicated(machine, self._hand_over_s, waits_for_silent_nodes=True)
                self._report()
            raise
        finally:
            self._is_guarding = False
            atexit.unregister(self._report)

    def _report(self) -> None:
        if self._owner.is_current:
            self._unconfirmed.report_as_lost(self._incidents, self._own)
