"""What a node does while it is revived: it joins, moves its shards if it must, and stays until it is told to stop.

Its durable messages and its part in quorums need no code here, because it is an ordinary node in those respects.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final, get_args

from zmesh.base.incidents import Incident, IncidentKind
from zmesh.base.process.loop import finished
from zmesh.base.process.tasks import race
from zmesh.base.process.threads import in_thread
from zmesh.base.sqlite.files import Cause
from zmesh.errors import JournalError
from zmesh.messaging.protocol.control_codec import MessageReport
from zmesh.node.assembly import Node
from zmesh.node.environment import Environment, NodeHome
from zmesh.node.revival.machine_home import MachineHome, Revival
from zmesh.node.revival.outboxes import SiblingOutboxes

POLL_S: Final = 0.05
# The journal is summarized at this interval. A large summary extends the pause, because it delays the commits.
SUMMARY_S: Final = 0.2
SUMMARY_PER_ENTRY_S: Final = 0.001
# The shutdown gets this long, because a program may be waiting to start or to end. What remains stays in the files.
LEAVE_S: Final = 2.0
# These incidents concern the node's data. The reviving node sees all other kinds for itself.
FORWARDED: Final = frozenset(
    {
        *get_args(Cause),
        IncidentKind.CAUSAL_WRITE_LOST,
        IncidentKind.DEAD_LETTER,
        IncidentKind.DEAD_LETTERS_FULL,
        IncidentKind.DISK_SET_BACK,
        IncidentKind.INTERNAL_ERROR,
    }
)


async def run_revived(revival: Revival, environment: Environment, home: NodeHome, machine: MachineHome) -> None:
    """Run the node of ``home`` until it must stop, or another process needs its name. Raises ``NetworkError``."""

    def report(incident: Incident) -> None:
        if incident.kind in FORWARDED:
            revival.incidents.append(incident)

    if revival.outbox_index is not None:
        await SiblingOutboxes(machine, is_revived=True).save_index(revival.outbox_index)
    node = Node(revival.config, environment, home, report)
    if not revival.has_journal:
        node.plane.message_reports.journal_lookups.append(partial(_search_own_file, machine, revival.name))
    try:
        await node.start(())
    except BaseException:
        await finished(node.abandon())
        raise
    try:
        await race(_move_shards(node, revival), _watch_journal(node, revival), _wait_for_end(revival, machine))
    finally:
        node.initial_sync.give_up()
        try:
            await race(node.finish(None), asyncio.sleep(LEAVE_S))
        finally:
            await finished(node.close(None))


async def _search_own_file(machine: MachineHome, name: str, message_id: str) -> MessageReport | None:
    """Report from a journal that this node has not opened. Nobody else can read it while this node has the name."""
    reports = await finished(in_thread(machine.search_journal, name, message_id))
    return reports[0] if reports else None


async def _move_shards(node: Node, revival: Revival) -> None:
    weak = node.state_host.weak
    await _meet_peers(node, revival.responsive_peers)
    revival.has_met_peers = True
    while not revival.must_move_shards:  # noqa: ASYNC110 - another thread sets the field
        await asyncio.sleep(POLL_S)
    await weak.open()
    _check_files(node)
    await weak.epochs.replace_stopped_nodes()


async def _meet_peers(node: Node, responsive_peers: tuple[str, ...]) -> None:
    while responsive_peers and not node.initial_sync.is_complete():
        if {record.node_id for record in node.registry.records_up()}.issuperset(responsive_peers):
            node.initial_sync.give_up()
        await asyncio.sleep(POLL_S)
    await node.initial_sync.wait_until_complete()


async def _watch_journal(node: Node, revival: Revival) -> None:
    while True:
        _check_files(node)
        entries = 0
        if revival.has_journal:
            revival.summary = await node.durable.summary()
            entries = len(revival.summary.outbox) + len(revival.summary.received)
        await asyncio.sleep(max(SUMMARY_S, entries * SUMMARY_PER_ENTRY_S))


def _check_files(node: Node) -> None:
    """Raise ``JournalError`` if a file cannot be used. An ordinary node would continue without that file."""
    for problem in node.problems():
        if problem.kind in (IncidentKind.JOURNAL_FAILED, IncidentKind.STATE_NOT_STORED):
            raise JournalError(problem.reason)


async def _wait_for_end(revival: Revival, machine: MachineHome) -> None:
    while not revival.must_stop and not machine.is_recalled():  # noqa: ASYNC110 - no event crosses processes
        await asyncio.sleep(POLL_S)
