"""``GroupListing``: the durable queue groups with their backlogs, which are spread over their publishers' journals.

A group's *backlog* is the events that it has not handled yet. Each publisher stores its own part, so the totals for
``zmesh topics`` and ``zmesh doctor`` are collected from all nodes that have the directory of groups.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from zmesh.base.process.tasks import query_each
from zmesh.errors import NetworkError
from zmesh.messaging.durable.groups.directory import GroupDirectory
from zmesh.messaging.durable.groups.table import Key
from zmesh.messaging.durable.locator import decode_target
from zmesh.messaging.durable.service import DurableMessages
from zmesh.messaging.groups.observer_feeds import may_observe
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import (
    GROUPS_PER_PART,
    AskBacklogs,
    DurableGroup,
    GroupBacklog,
    GroupsReport,
)
from zmesh.messaging.routes.addresses import GroupQueue
from zmesh.registry.registry import Registry

# A node's answer is not read beyond this many backlogs, so that a faulty node cannot send without end.
MAX_BACKLOGS: Final = 20_000


class ListedGroup(NamedTuple):
    """A durable group. ``oldest_ms`` is when the oldest of its ``backlog`` events was published, or 0."""

    record: DurableGroup
    is_served: bool
    backlog: int
    oldest_ms: int


class GroupListing:
    """Asks the nodes that have a copy of the directory for their backlogs, and answers the same question."""

    def __init__(
        self, plane: DataPlane, registry: Registry, rpc: NodeRpc, durable: DurableMessages, directory: GroupDirectory
    ) -> None:
        self._runtime = plane.runtime
        self._registry = registry
        self._rpc = rpc
        self._durable = durable
        self._directory = directory
        plane.dispatcher.register_control(AskBacklogs, self._handle_request)

    async def collect(self, timeout_s: float) -> list[ListedGroup]:
        """The groups that get events, or have a backlog. Publishers that do not answer in time are not counted."""
        nodes = [record.node_id for record in self._registry.records_up() if record.has_durable_groups]
        if not nodes:
            return []
        # Bring this node's copy of the directory up to date.
        await self._directory.keepers.learn()
        backlogs: dict[Key, list[GroupBacklog]] = {}
        answers: Iterable[list[GroupBacklog]]
        # If many nodes time out, ``query_each`` skips some others. The lambda gives their empty answers.
        answers = await query_each(partial(self._ask, timeout_s), nodes, timeout_s, lambda _node_id: [])
        for answer in answers:
            for part in answer:
                backlogs.setdefault((part.pattern, part.queue), []).append(part)

        table = self._directory.table
        listed = []
        for key, record in sorted(table.records.items()):
            found = backlogs.get(key, [])
            if table.is_live(record, self._runtime.wall_ms()) or found:
                oldest_ms = min((part.oldest_ms for part in found), default=0)
                backlog = sum(part.events for part in found)
                listed.append(ListedGroup(record, self._directory.is_served(key), backlog, oldest_ms))
        return listed

    async def _ask(self, timeout_s: float, node_id: str) -> list[GroupBacklog]:
        if node_id == self._runtime.node_id:
            return self._backlogs()
        found: list[GroupBacklog] = []

        def add_part(report: GroupsReport) -> bool:
            """Collect one message of the answer. Returns whether to stop reading."""
            found.extend(report.backlogs)
            return report.is_last or len(found) > MAX_BACKLOGS

        with suppress(TimeoutError, NetworkError):
            async with asyncio.timeout(timeout_s):
                await self._rpc.call(node_id, AskBacklogs, GroupsReport, add_part)
        return found

    def _handle_request(self, reply_to: Outbox, request: AskBacklogs) -> None:
        found = [part for part in self._backlogs() if may_observe(self._runtime, reply_to.origin.node_id, part.pattern)]
        # Even an empty answer has one part.
        for start in range(0, max(1, len(found)), GROUPS_PER_PART):
            end = start + GROUPS_PER_PART
            if reply_to.closed is None:
                reply_to.append_control(GroupsReport(request.request_id, found[start:end], is_last=end >= len(found)))

    def _backlogs(self) -> list[GroupBacklog]:
        """The events in this node's outbox. Those of a group that was replaced count for its successor."""
        outbox = self._durable.outbox
        if outbox is None:
            return []
        table = self._directory.table
        found = []
        for encoded, events, oldest_ms in outbox.unfinished():
            target = decode_target(encoded)
            if not isinstance(target, GroupQueue):
                continue
            for key in table.with_successors(target):
                if key in table.records and not table.records[key].has_ended:
                    found.append(GroupBacklog(*key, events, oldest_ms))
                    break
        return found
