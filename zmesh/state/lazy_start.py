"""The lazy start of shared state.

Importing its modules takes a sixth of a program's start time, and most short programs never use them. So a client node,
which serves nothing, starts without them. It loads them when its program uses shared state, when a peer sends it a
record for the stores, or at the latest after ``DELAY_S``. This module must not import the stores.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from zmesh.base.lazy import load
from zmesh.base.process.threads import in_thread
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.frames import Kind, RecordGroup
from zmesh.state.channel import Channel, Service
from zmesh.state.notices import Notices

# Shared state starts after this delay even if it is unused. A node that keeps running must track the Raft voters, so
# that it can tell later whether it is in a minority partition.
DELAY_S: Final = 1.0


def load_state() -> None:
    """Import the modules of shared state and coordination."""
    load("zmesh.state.host")
    load("zmesh.coordinator.coordination")


class LazyStart:
    """Calls ``begin`` when a peer sends a record for the stores, or after ``DELAY_S``."""

    def __init__(self, plane: DataPlane, notices: Notices, begin: Callable[[], Channel]) -> None:
        """``begin`` starts the stores if necessary, and returns their channel, which handles all further records."""
        self._notices = notices
        self._begin = begin
        plane.dispatcher.register(self._receive, Kind.STATE)
        self._dispatcher = plane.dispatcher
        self._waiting = plane.runtime.tasks.spawn(self._begin_after_delay(), "shared state startup")

    async def _begin_after_delay(self) -> None:
        await asyncio.sleep(DELAY_S)
        # On a busy machine, the imports would block the event loop for seconds.
        await in_thread(load_state)
        self._begin()

    def _receive(self, outbox: Outbox, group: RecordGroup, credit_bytes: int, credit_window: object) -> int:
        if not all(payload and payload[0] == Service.NOTICES for payload in group.payloads):
            return self._begin().receive(outbox, group, credit_bytes, credit_window)
        for payload in group.payloads:
            self._notices.receive(outbox.origin.node_id, payload[1:])
        return 0

    def close(self) -> None:
        """Cancel the start, because the node leaves."""
        self._waiting.cancel()
        self._dispatcher.unregister(Kind.STATE)
