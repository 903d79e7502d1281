"""The topics of the mesh, for ``zmesh topics``: each node reports its publishers and subscribers on request."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import Final

from zmesh.base.process.tasks import NOT_ASKED, query_each
from zmesh.base.records import NodeRecord
from zmesh.base.wildcards import matches, overlaps
from zmesh.errors import NetworkError
from zmesh.messaging.groups.groups import Groups
from zmesh.messaging.groups.observer_feeds import may_observe
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import AskTopics, ReportedPublisher, ReportedSubscriber, TopicsReport
from zmesh.messaging.validation import checked_group
from zmesh.registry.registry import Registry
from zmesh.security.propagation import Unreached

# A node reports at most this many publishers and subscribers. Building a longer list could block the event loop.
MAX_ENTRIES: Final = 2000
# A report is split into parts of this many entries, so that each part always fits into one control message.
ENTRIES_PER_PART: Final = 12
# A publisher's entry names at most this many nodes with slow subscribers.
MAX_SLOW_NODES: Final = 8
# A member of a queue group is reported as slow when its mailbox holds at least this many messages. Other slow
# subscribers are detected by the topic's flow control, which does not cover queue groups.
SLOW_QUEUE_LENGTH: Final = 100

Entry = ReportedPublisher | ReportedSubscriber


class TopicList:
    """Asks all nodes for their publishers and subscribers, and answers the same request from other nodes.

    An answer includes only the topics to which the requesting node is allowed to subscribe.
    """

    def __init__(self, plane: DataPlane, registry: Registry, rpc: NodeRpc, groups: Groups) -> None:
        self._runtime = plane.runtime
        self._mailboxes = plane.mailboxes
        self._registry = registry
        self._rpc = rpc
        self._groups = groups
        plane.dispatcher.register_control(AskTopics, self._handle_request)

    async def collect(self, pattern: str, timeout_s: float) -> tuple[dict[str, list[Entry]], list[Unreached]]:
        """Ask all nodes for the publishers and subscribers of the topics that match ``pattern``.

        Returns a pair: the entries by node id, and the nodes that gave no complete answer. Raises ``UsageError`` for an
        invalid pattern.
        """
        checked_group(pattern)
        records = sorted(self._registry.table.present_records(), key=lambda record: record.node_id)
        entries: dict[str, list[Entry]] = {record.node_id: [] for record in records}
        # ``query_each`` skips nodes once many have timed out, so put this node first.
        own_node_first = sorted(records, key=lambda record: record.node_id != self._runtime.node_id)
        failures = await query_each(
            lambda record: self._ask(record, pattern, timeout_s, entries[record.node_id]),
            own_node_first,
            timeout_s,
            lambda record: Unreached(record.node_id, "not_asked", NOT_ASKED),
        )
        # A node that has left or died during the query does not count as unreached.
        return entries, [
            failure for failure in failures if failure and self._registry.table.is_present(failure.node_id)
        ]

    async def _ask(self, record: NodeRecord, pattern: str, timeout_s: float, entries: list[Entry]) -> Unreached | None:
        """Add a node's entries to ``entries``. Returns None if they are complete, and otherwise the reason why not."""

        def add_part(report: TopicsReport) -> bool:
            """Collect one part of the answer, and return whether to stop reading."""
            entries.extend(report.entries)
            return report.is_last or len(entries) > MAX_ENTRIES

        name = record.node_id
        if name == self._runtime.node_id:
            entries.extend(self._entries_for(name, pattern))
        else:
            try:
                async with asyncio.timeout(timeout_s):
                    await self._rpc.call(name, partial(AskTopics, pattern=pattern), TopicsReport, add_part)
            except TimeoutError, NetworkError:
                return Unreached(name, "silent", f"no answer within {timeout_s:g} s")
        if len(entries) > MAX_ENTRIES:
            return Unreached(
                name, "not_asked", f"has over {MAX_ENTRIES:,} topics and subscribers: filter by a wildcard"
            )
        return None

    def _handle_request(self, reply_to: Outbox, request: AskTopics) -> None:
        entries = self._entries_for(reply_to.origin.node_id, request.pattern)
        # An empty list is sent as one empty part.
        for start in range(0, max(1, len(entries)), ENTRIES_PER_PART):
            end = start + ENTRIES_PER_PART
            if reply_to.closed is None:
                reply_to.append_control(
                    TopicsReport(request.request_id, entries[start:end], is_last=end >= len(entries))
                )

    def _entries_for(self, asker: str, pattern: str) -> list[Entry]:
        """Return the entries that ``asker`` may see. One entry beyond the limit shows that the list is incomplete."""
        allowed = (entry for entry in self._entries(pattern) if may_observe(self._runtime, asker, entry.group))
        return list(islice(allowed, MAX_ENTRIES + 1))

    def _entries(self, pattern: str) -> Iterator[Entry]:
        """Yield this node's subscribers, and then its publishers, for the topics that match the pattern."""
        now = self._runtime.clock()
        for group, agent_id, mode, queue in self._groups.memberships.subscribers():
            if overlaps(pattern, group) and agent_id in self._mailboxes:
                waiting = self._mailboxes[agent_id].queued
                is_behind = waiting >= SLOW_QUEUE_LENGTH if queue else self._groups.slow_consumers.is_behind(agent_id)
                yield ReportedSubscriber(group, agent_id, mode, queue, waiting, is_behind and waiting > 0)
        for name, topic in self._groups.publisher.published.items():
            meter = topic.meter
            if name is not None and meter.messages and matches(pattern, name):
                # *Guests* are the agents that act for clients. They are reported together, as ``has_clients``.
                guests = self._runtime.access.guests
                agents = [sender for sender in meter.agents if sender in self._mailboxes and sender not in guests]
                has_clients = any(sender in guests for sender in meter.agents)
                slow_nodes = topic.machine.slow_subscribers()[:MAX_SLOW_NODES]
                yield ReportedPublisher(
                    name, agents, meter.messages, *meter.rates(now), now - meter.last_at, slow_nodes, has_clients
                )
