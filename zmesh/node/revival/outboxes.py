"""``SiblingOutboxes``: reads what the other nodes of this machine have yet to send, for ``SendOrder``."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Mapping
from contextlib import suppress

from zmesh.base.process.loop import finished
from zmesh.base.process.threads import in_thread
from zmesh.errors import KeystoreError, NetworkError
from zmesh.messaging.durable.siblings.unsent import OutboxIndex, Unsent
from zmesh.node.revival.machine_home import MachineHome, NodeDirectory
from zmesh.security.node_identities import NameUse


class SiblingOutboxes:
    """Implements ``MachineOutboxes``. Unlike ``Siblings``, workers and revived nodes have it too.

    A stopped node's messages are read from its journal, and a running one's from its index. A sibling's program is
    never asked, because it may block its event loop.
    """

    def __init__(self, machine: MachineHome, *, is_revived: bool) -> None:
        self._machine = machine
        self.is_revived = is_revived
        self._last: dict[str, list[Unsent] | None] | None = None
        # What was read from each stopped node's journal, with the version of that journal.
        self._journals: dict[str, tuple[Hashable, list[Unsent]]] = {}
        self._saving = asyncio.Lock()

    async def read(self) -> Mapping[str, list[Unsent] | None]:
        try:
            self._last = await in_thread(self._read_all)
        except KeystoreError:  # Other parts of the node report a home directory that cannot be read.
            return {}
        return self._last

    async def save_index(self, index: OutboxIndex) -> None:
        # The write must not outlast this node's claim of its directory. The journal reports a disk that fails.
        async with self._saving:
            with suppress(KeystoreError):
                await finished(in_thread(self._machine.save_outbox_index, index))

    def _read_all(self) -> dict[str, list[Unsent] | None]:
        directories = self._machine.scan((), whole_home=False)
        return {each.name: self._read_one(each) for each in directories if each.journal_version is not None}

    def _read_one(self, directory: NodeDirectory) -> list[Unsent] | None:
        if directory.use is NameUse.FREE:
            return self._read_stopped(directory)
        index = self._machine.outbox_index_of(directory.name)
        if index is not None and (index.is_complete or directory.use is NameUse.RUNNING):
            return index.unsent
        if directory.use is NameUse.RUNNING and self._last is not None:
            # A program that starts later, and loads a large journal, must not interrupt a running sender.
            return self._last.get(directory.name, [])
        version, unsent = self._journals.get(directory.name, (None, None))
        return unsent if version == directory.journal_version else None

    def _read_stopped(self, directory: NodeDirectory) -> list[Unsent] | None:
        name = directory.name
        version, unsent = self._journals.get(name, (None, []))
        if version != directory.journal_version:
            unsent = []
            # The reviver reports a damaged journal, whose messages nobody can send.
            with suppress(NetworkError):
                if self._machine.may_have_unsent(name):
                    summary = self._machine.summarize_journal(name)
                    if summary is None:
                        return None
                    unsent = self._without_acknowledged(name, list(summary.unsent))
            self._journals[name] = directory.journal_version, unsent
        return unsent

    def _without_acknowledged(self, name: str, in_journal: list[Unsent]) -> list[Unsent]:
        """Prefer the last index of a node, except for the messages that a command has deleted since."""
        index = self._machine.outbox_index_of(name)
        if index is None or not index.is_complete:
            return in_journal
        sequences = {(each.to_agent, each.priority) for each in in_journal}
        return [each for each in index.unsent if (each.to_agent, each.priority) in sequences]
