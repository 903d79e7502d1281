"""``LetterCopies``: a sender's copies of the dead letters that its messages have become on ephemeral machines.

A *dead letter* is a message that has failed for good, and is stored until an operator replays or purges it, which
*resolves* it. An ephemeral machine may vanish with its disk. So it reports each of its dead letters, the *original*, to
the sender (``reporter.py``), which makes a copy from the message that it has *kept* in its outbox.

The receiver reports FAILED for a new dead letter, and this node answers COPIED, or UNKNOWN if it cannot make a copy.
Either side says RESOLVED when the other can delete its dead letter. A ``LetterKey`` identifies the message on both
sides, whereas a dead letter's number (the field ``letter``) is local to one node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from zmesh.base.incidents import IncidentKind
from zmesh.base.process.loop import wait_for_callback
from zmesh.errors import JournalError
from zmesh.messaging.durable.acks import LETTERS_PER_ACK
from zmesh.messaging.durable.letter_copies.keys import key_in_span, key_of_entry
from zmesh.messaging.durable.outbox.sender import DurableOutbox
from zmesh.messaging.durable.receiver import DurableInbox
from zmesh.messaging.durable.storage.dead_letters import FailedAttempts
from zmesh.messaging.durable.tables import DeadLetter
from zmesh.messaging.protocol.durable.codec import LetterKey, LetterReport, LetterState
from zmesh.messaging.runtime import NodeRuntime
from zmesh.registry.registry import Registry
from zmesh.security.policy.enforcer import machine_of

# The names and incarnations of a machine's nodes. While one of them runs, the machine still has its disk.
Processes = tuple[tuple[str, int], ...]


class LetterCopy(NamedTuple):
    letter: int  # The copy has this number among this node's dead letters.
    node_id: str  # The ephemeral node that has the original.


class LetterCopies:
    """Stores, hides and deletes the copies, as the receivers report.

    Copies share the inbox's table with this node's own dead letters. They are marked as *unsent*, so a replay puts them
    into the outbox. A copy is hidden while the machine with the original is up.

    The mesh thus lists each dead letter once, and replaying all of them delivers it once.
    """

    def __init__(self, runtime: NodeRuntime, registry: Registry, outbox: DurableOutbox, inbox: DurableInbox) -> None:
        self._runtime = runtime
        self._outbox = outbox
        self._inbox = inbox
        self._table = inbox.table
        self._copies: dict[LetterKey, LetterCopy] = {}
        self._is_loaded = False
        self._holders = _OriginalHolders(registry)
        self._resolved = _ResolvedCopies(registry)
        self._lock = asyncio.Lock()

    def is_hidden(self, letter: DeadLetter) -> bool:
        """Whether a dead letter is a copy whose original is on a running machine."""
        return self._holders.is_original_up(key_of_entry(letter.message))

    async def receive(self, node_id: str, journal_id: bytes, reports: list[LetterReport]) -> None:
        """Commit what a receiver reports, and answer. After a failure, the receiver repeats its reports."""
        if journal_id != self._table.journal.journal_id:  # This node's disk was replaced.
            self._outbox.acks.send_letters(node_id, journal_id, list(map(_without_copy, reports)))
            return
        machine = machine_of(node_id)
        processes = self._holders.processes_of(machine)
        distinct = {report.key: report for report in reports}
        source = "copies of dead letters"
        try:
            async with self._lock:
                await self._load()
                self._holders.watch(machine, processes)
                applying = (self._apply(node_id, processes, report) for report in distinct.values())
                states = await asyncio.gather(*applying)
        except JournalError as error:
            reason = f"cannot store the dead letters of the ephemeral node {node_id} yet: {error}"
            self._runtime.incidents.begin(IncidentKind.JOURNAL_FAILED, source=source, reason=reason)
            return
        self._runtime.incidents.end(IncidentKind.JOURNAL_FAILED, source=source)
        self._send(node_id, [LetterReport(key, state) for key, state in zip(distinct, states, strict=True)])

    async def make_dead_letters(self, node_id: str, keys: list[LetterKey], error: str, *, attempts: int) -> None:
        """Make dead letters of kept messages whose node cannot report on them. Raises ``JournalError``.

        ``attempts`` is the number of failed tries to record.
        """
        count = 0
        for start in range(0, len(keys), LETTERS_PER_ACK):
            reports = [
                LetterReport(key, LetterState.FAILED, error, attempts) for key in keys[start : start + LETTERS_PER_ACK]
            ]
            async with self._lock:
                await self._load()
                copying = (self._apply(node_id, self._holders.of(report.key), report) for report in reports)
                states = await asyncio.gather(*copying)
            count += states.count(LetterState.COPIED)
        if count:
            self._report_machine_gone(machine_of(node_id), count)

    async def _load(self) -> None:
        """Find the copies in the journal, once. A copy is a dead letter that names the node of its original."""
        if not self._is_loaded:
            for letter, span, _ in await wait_for_callback(partial(self._table.letter_heads, None)):
                if span.node:
                    self._copies[key_in_span(span, span.first)] = LetterCopy(letter, span.node)
            self._is_loaded = True

    async def _apply(self, node_id: str, processes: Processes, report: LetterReport) -> LetterState:
        """Store or delete a copy as a report says, and return the answer for the receiver."""
        key = report.key
        copy = self._copies.get(key)
        if report.state is LetterState.RESOLVED or self._resolved.has(node_id, key):
            if copy is not None and copy.node_id == node_id:
                await self._inbox.purge([copy.letter])
                self._forget(key)
            return LetterState.RESOLVED
        copy = copy or await self._store(node_id, report)
        if copy is None or copy.node_id != node_id:
            return LetterState.UNKNOWN
        self._holders.add(key, processes)
        # The copy is stored, so the outbox can delete the message.
        self._outbox.kept.end(key)
        return LetterState.COPIED

    async def _store(self, node_id: str, report: LetterReport) -> LetterCopy | None:
        """Copy a message from the outbox to the dead letters. Returns None if it is gone."""
        message = await self._outbox.kept.read(node_id, report.key)
        if message is None:
            return None
        message.from_node = self._runtime.node_id
        # Naming the receiver's node marks the dead letter as unsent.
        message.node = node_id
        # A replay starts afresh: without earlier attempts, and without the suspicion of having crashed a node.
        message.earlier_attempts = 0
        message.is_poison_candidate = False
        failure = FailedAttempts(report.error, self._runtime.wall_ms(), report.attempts)
        letter = await self._inbox.store_unsent(message, failure)
        copy = self._copies[report.key] = LetterCopy(letter, node_id)
        return copy

    def _forget(self, key: LetterKey) -> None:
        self._copies.pop(key, None)
        self._holders.remove(key)

    async def purge(self, letters: list[int] | None) -> int:
        """Delete these dead letters, or with None, all except the hidden copies. Raises ``JournalError``."""
        async with self._lock:
            await self._load()
            if letters is None and self._copies:
                letters = [letter.letter for letter in await self._inbox.dead_letters() if not self.is_hidden(letter)]
            count = await self._inbox.purge(letters)
            self._resolve(set(letters or ()))
        return count

    def _resolve(self, letters: set[int]) -> None:
        """Forget the copies among these deleted dead letters, and tell their receivers to delete the originals."""
        for key, copy in list(self._copies.items()):
            if copy.letter in letters:
                self._forget(key)
                self._resolved.add(key, copy.node_id)
        self.mesh_changed()

    def mesh_changed(self) -> None:
        """Report the copies whose originals are gone, and tell nodes that are back which copies were resolved."""
        for machine, count in self._holders.pop_stopped():
            self._report_machine_gone(machine, count)
        for node_id, reports in self._resolved.pop_due_reports():
            self._send(node_id, reports)

    def _report_machine_gone(self, machine: str, count: int) -> None:
        reason = (
            f"the ephemeral machine {machine} is gone, and this node has kept its dead letters ({count:,}): "
            "inspect them with 'zmesh dead-letters list' or network.dead_letters(), then replay or purge them"
        )
        self._runtime.incidents.report(IncidentKind.DEAD_LETTER, source=machine, reason=reason)

    def _send(self, node_id: str, answers: list[LetterReport]) -> None:
        if answers:
            self._outbox.acks.send_letters(node_id, self._table.journal.journal_id, answers)


class _OriginalHolders:
    """Knows which machine holds the original of each copy, and notices when that machine stops.

    A machine is identified by its processes, because a new one with an empty disk may take its name.
    """

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._by_key: dict[LetterKey, Processes] = {}
        self._watched: dict[Processes, str] = {}  # The values are the machines' names.

    def processes_of(self, machine: str) -> Processes:
        records = (record for record in self._registry.records_up() if machine_of(record.node_id) == machine)
        return tuple((record.node_id, record.incarnation) for record in records)

    def add(self, key: LetterKey, processes: Processes) -> None:
        self._by_key[key] = processes

    def remove(self, key: LetterKey) -> None:
        self._by_key.pop(key, None)

    def of(self, key: LetterKey) -> Processes:
        """The holder of a copy's original. An unknown holder has no processes, and so is never up."""
        return self._by_key.get(key, ())

    def is_original_up(self, key: LetterKey) -> bool:
        return self._is_up(self.of(key))

    def watch(self, machine: str, processes: Processes) -> None:
        self._watched[processes] = machine

    def pop_stopped(self) -> Iterator[tuple[str, int]]:
        """Stop watching the machines that are down. Yields (machine, number of originals) for those that held any."""
        stopped = [processes for processes in self._watched if not self._is_up(processes)]
        for processes in stopped:
            machine = self._watched.pop(processes)
            count = list(self._by_key.values()).count(processes)
            if count:
                yield machine, count

    def _is_up(self, processes: Processes) -> bool:
        registry = self._registry
        return any(registry.incarnation_of(name) == number and registry.is_alive(name) for name, number in processes)


class _ResolvedCopies:
    """The copies that were replayed or purged. Their originals must be deleted, and never copied again."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        # Each node's keys stay until the registry has forgotten that node.
        self._keys_by_node: dict[str, dict[LetterKey, None]] = {}
        self._unreported: dict[str, list[LetterKey]] = {}

    def has(self, node_id: str, key: LetterKey) -> bool:
        return key in self._keys_by_node.get(node_id, ())

    def add(self, key: LetterKey, node_id: str) -> None:
        self._keys_by_node.setdefault(node_id, {})[key] = None
        self._unreported.setdefault(node_id, []).append(key)

    def pop_due_reports(self) -> Iterator[tuple[str, list[LetterReport]]]:
        """Yield (node, reports) for each node that can be notified now. The others wait, unless they are forgotten."""
        for node_id in list(self._keys_by_node):
            if node_id not in self._registry.table.nodes:
                del self._keys_by_node[node_id]
                self._unreported.pop(node_id, None)
            # The incarnation is 0 while the registry knows no process of the node.
            elif self._registry.incarnation_of(node_id) and self._registry.is_alive(node_id):
                yield node_id, [LetterReport(key, LetterState.RESOLVED) for key in self._unreported.pop(node_id, ())]


def _without_copy(report: LetterReport) -> LetterReport:
    """Return the answer to a report about a message of which this node can have no copy."""
    return report if report.state is LetterState.RESOLVED else LetterReport(report.key, LetterState.UNKNOWN)
