"""The file in which a node lists the unsent messages of its earlier runs, because nobody can read an open journal."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from zmesh.base.process.loop import wait_for_callback
from zmesh.errors import JournalError
from zmesh.messaging.durable.outbox.sender import DurableOutbox
from zmesh.messaging.durable.siblings.unsent import MachineOutboxes, OutboxIndex, Unsent, read_unsent, receiver_id
from zmesh.messaging.runtime import NodeRuntime

# An update follows a change after this pause, which is long enough for the deletions to be written.
PAUSE_S: Final = 0.05
# Each sequence extends the pause, because reading them delays the commits.
PAUSE_PER_SEQUENCE_S: Final = 0.001
HEARTBEAT_S: Final = 3.0


class OutboxIndexWriter:
    """Keeps a node's ``OutboxIndex`` current, until the messages of its earlier runs have left."""

    def __init__(self, runtime: NodeRuntime, outbox: DurableOutbox, machine: MachineOutboxes) -> None:
        self._runtime = runtime
        self._outbox = outbox
        self._machine = machine
        self._opened_ms = runtime.wall_ms()
        self._saved: list[Unsent] | None = None
        self._sequences = 0
        self._task: asyncio.Task[None] | None = None
        self.has_saved = asyncio.Event()
        # The owner sets this whenever messages may have left the outbox.
        self.changed = asyncio.Event()

    def start(self) -> None:
        """Call this again after a change of the node's incarnation, which voids the file."""
        if self._task is not None:
            self._task.cancel()
        self._saved = None
        self._task = self._runtime.tasks.spawn(self._keep_current())

    async def close(self) -> None:
        """List what this run leaves behind. The journal alone does not show which work items a receiver has stored."""
        if self._task is not None:
            self._task.cancel()
        if self._has_messages:
            with suppress(JournalError):  # The siblings then read the journal.
                await self._machine.save_index(OutboxIndex(await self._read(), is_complete=True))

    @property
    def _has_messages(self) -> bool:
        return bool(self._outbox.all_stored() or self._outbox.backlogs.all)

    async def _keep_current(self) -> None:
        while True:
            try:
                with suppress(JournalError):  # The siblings wait for a while, and then report this node.
                    await self._update()
            finally:
                self.has_saved.set()
            if self._saved == []:
                return
            is_busy = self._saved is None or any(each.heartbeat for each in self._saved)
            with suppress(TimeoutError):
                async with asyncio.timeout(HEARTBEAT_S if is_busy else None):
                    await self.changed.wait()
            self.changed.clear()
            await asyncio.sleep(PAUSE_S + self._sequences * PAUSE_PER_SEQUENCE_S)

    async def _update(self) -> None:
        is_revived = self._machine.is_revived
        found = await self._read() if self._has_messages else []
        self._sequences = len(found)
        unsent = [each for each in found if is_revived or each.first_ms < self._opened_ms]
        if unsent:
            busy = {(receiver_id(span), span.priority) for span in self._outbox.spans_at_receivers()}
            heartbeat = 1 + int(self._runtime.clock() / HEARTBEAT_S)
            for position, each in enumerate(unsent):
                if any((receiver, each.priority) in busy for receiver in each.receivers):
                    unsent[position] = replace(each, heartbeat=heartbeat)
        if unsent != self._saved:
            await self._machine.save_index(OutboxIndex(unsent, is_complete=is_revived))
            self._saved = unsent

    async def _read(self) -> list[Unsent]:
        read = partial(read_unsent, acknowledged=self._outbox.last_assigned())
        return await wait_for_callback(partial(self._outbox.table.journal.submit, read))
