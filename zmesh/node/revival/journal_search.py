"""``JournalSearch``: looks for a durable message in the journals of this home's stopped nodes, for any member."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

from zmesh.base.process.threads import in_thread
from zmesh.errors import NetworkError
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.links.status_reports import UNKNOWN, report_with
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import (
    MAX_JOURNAL_REPORTS,
    AskMessageReport,
    AskStoppedNodes,
    JournalReport,
    MessageReport,
    StoppedNodesReport,
)
from zmesh.node.revival.machine_home import MachineHome
from zmesh.registry.registry import Registry
from zmesh.security.node_identities import NameUse

# A journal is locked while another process reads it, and while its revived node joins or leaves. The search waits for
# this long, which is less than its asker waits.
LOCKED_S: Final = 3.0
POLL_S: Final = 0.05


class JournalSearch:
    """Answers for the stopped nodes of this node's home directory, which cannot answer for themselves.

    A stopped node's journal is read from its file. While that node is revived, it has locked the file, and is asked
    over the mesh instead. It can change between the two states at any moment, so the search alternates.
    """

    def __init__(self, machine: MachineHome | None, plane: DataPlane, registry: Registry, rpc: NodeRpc) -> None:
        self._machine = machine
        self._runtime = plane.runtime
        self._table = registry.table
        self._rpc = rpc
        plane.dispatcher.register_control(AskStoppedNodes, self._asked)

    def _asked(self, reply_to: Outbox, question: AskStoppedNodes) -> None:
        self._runtime.tasks.spawn(self._answer(reply_to, question))

    async def _answer(self, reply_to: Outbox, question: AskStoppedNodes) -> None:
        found = await self.find(question.message_id)
        found.sort(key=lambda each: each.state == UNKNOWN)
        if reply_to.closed is None:
            reply_to.append_control(StoppedNodesReport(question.request_id, found[:MAX_JOURNAL_REPORTS]))

    async def find(self, message_id: str) -> list[JournalReport]:
        """Report on the stopped nodes that have a message, and on those whose journals cannot be searched."""
        machine = self._machine
        if machine is None:
            return []
        try:
            directories = await in_thread(machine.scan, (), whole_home=True)
        except NetworkError as error:
            return [
                JournalReport.of(self._runtime.node_id, report_with(UNKNOWN, f"cannot list the stopped nodes: {error}"))
            ]
        give_up_at = self._runtime.clock() + LOCKED_S
        found = []
        for directory in directories:
            if directory.journal_version is not None and directory.use is not NameUse.RUNNING:
                reports = await self._search(machine, directory.name, message_id, give_up_at)
                found += [JournalReport.of(directory.name, report) for report in reports]
        return found

    async def _search(self, machine: MachineHome, name: str, message_id: str, give_up_at: float) -> list[MessageReport]:
        while True:
            try:
                reports = await in_thread(machine.search_journal, name, message_id)
            except NetworkError as error:
                return [report_with(UNKNOWN, str(error))]
            if reports is None:
                reports = await self._ask_revived(name, message_id, give_up_at)
            if reports is not None:
                return reports
            if self._runtime.clock() >= give_up_at:
                return [report_with(UNKNOWN, "its journal is in use by another process: ask again")]
            await asyncio.sleep(POLL_S)

    async def _ask_revived(self, name: str, message_id: str, give_up_at: float) -> list[MessageReport] | None:
        """Ask a node whose journal is locked. Returns None if it is not in the mesh, or does not answer."""
        if name in self._table.nodes and self._table.is_present(name):
            with suppress(NetworkError, TimeoutError):
                async with asyncio.timeout(give_up_at - self._runtime.clock()):
                    report = await self._rpc.call(name, partial(AskMessageReport, message_id=message_id), MessageReport)
                return [] if report.state == UNKNOWN else [report]
        return None
