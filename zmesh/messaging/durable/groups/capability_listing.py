"""``CapabilityListing``: how much durable work waits for each capability, for ``Registry.backlogs``.

Each sender stores its own part of a capability's backlog, as the publishers of a queue group do (``listing.py``). A
running sender reports its counts. For a stopped one, the other nodes of its machine report what its journal holds.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import groupby
from typing import Final

from zmesh.base.model import CapabilityBacklog, NodeStatus
from zmesh.base.process.tasks import NOT_ASKED, query_each
from zmesh.errors import NetworkError
from zmesh.messaging.durable.service import DurableMessages
from zmesh.messaging.durable.siblings.summary import JournalSummary, capability_of
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import (
    MAX_CAPABILITY_CHARS,
    WORK_PER_PART,
    AskStoredWork,
    StoredWork,
    StoredWorkReport,
)
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.registry import Registry
from zmesh.security.policy.rules import ANYTHING, Act
from zmesh.security.propagation import Unreached

# A node's answer is not read beyond this many entries, so that a faulty node cannot send without end.
MAX_ENTRIES: Final = 20_000


class CapabilityListing:
    """Asks the nodes that store durable work for their counts, and answers the same question.

    A node announces ``stores_work`` in its record once it has had any, so a mesh without durable work asks nobody.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        rpc: NodeRpc,
        durable: DurableMessages,
        initial_sync: InitialSync,
        announce: Callable[[], None],
    ) -> None:
        """``announce`` sets ``stores_work`` in this node's record."""
        self._runtime = plane.runtime
        self._registry = registry
        self._rpc = rpc
        self._durable = durable
        self._initial_sync = initial_sync
        self._announce = announce
        self._has_announced = False
        # The journals of this machine's stopped nodes, by name. The list is replaced whenever they are checked.
        self._stopped: Mapping[str, JournalSummary] = {}
        plane.dispatcher.register_control(AskStoredWork, self._handle_request)
        plane.runtime.timers.on_fire.append(self._check_outbox)

    # -- this machine's work -------------------------------------------------------------------------------------------

    def set_stopped(self, journals: Mapping[str, JournalSummary]) -> None:
        self._stopped = journals
        if any(summary.work for summary in journals.values()):
            self._announce_once()

    def _check_outbox(self, _now: float, _late_s: float) -> None:
        outbox = self._durable.outbox
        if not self._has_announced and outbox is not None and any(outbox.unfinished()):
            self._announce_once()

    def _announce_once(self) -> None:
        if not self._has_announced:
            self._has_announced = True
            self._announce()

    def _stored_work(self) -> Iterator[StoredWork]:
        if self._durable.outbox is not None:
            yield from _by_capability(self._runtime.node_id, self._durable.outbox.unfinished())
        for name, summary in self._stopped.items():
            yield from _by_capability(name, summary.work)

    def _handle_request(self, reply_to: Outbox, request: AskStoredWork) -> None:
        found = [work for work in self._stored_work() if self._may_see(reply_to.origin.node_id, work.capability)]
        # Even an empty answer has one part.
        for start in range(0, max(1, len(found)), WORK_PER_PART):
            end = start + WORK_PER_PART
            if reply_to.closed is None:
                reply_to.append_control(StoredWorkReport(request.request_id, found[start:end], end >= len(found)))

    def _may_see(self, node_id: str, capability: str) -> bool:
        """Whether a node may use the capability, or administer. A filtered list is no denial, so none is recorded."""
        access = self._runtime.access
        if access.is_suspended or access.must_wait(node_id):
            return False
        policy = access.enforced
        if policy is None:
            return True
        rights = (Act.ASK, capability), (Act.OFFER, capability), (Act.ADMINISTER, ANYTHING)
        return any(policy.find(access.actor_of(node_id), act, target) is not None for act, target in rights)

    # -- the whole mesh's work -----------------------------------------------------------------------------------------

    async def collect(self, timeout_s: float) -> tuple[list[CapabilityBacklog], list[Unreached]]:
        """Return the backlogs in the order of their names, and the nodes that have not answered."""
        # A node that has just started does not know the senders yet.
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._initial_sync.wait_until_complete()
        table = self._registry.table
        others = [
            record.node_id
            for record in table.present_records()
            if record.stores_work and record.node_id != self._runtime.node_id
        ]
        answers = {self._runtime.node_id: list(self._stored_work())}
        failures = await query_each(
            partial(self._ask, timeout_s, answers),
            others,
            timeout_s,
            lambda node_id: Unreached(node_id, "not_asked", NOT_ASKED),
        )
        unreached = [failure for failure in failures if failure and not table.is_gone(failure.node_id)]
        parts = sorted(_once_per_sender(answers), key=lambda work: work.capability)
        by_name = groupby(parts, key=lambda work: work.capability)
        return [self._total(name, list(found)) for name, found in by_name], unreached

    async def _ask(self, timeout_s: float, answers: dict[str, list[StoredWork]], node_id: str) -> Unreached | None:
        found: list[StoredWork] = []

        def add_part(report: StoredWorkReport) -> bool:
            """Collect one message of the answer. Returns whether to stop reading."""
            found.extend(report.work)
            return report.is_last or len(found) > MAX_ENTRIES

        try:
            async with asyncio.timeout(timeout_s):
                await self._rpc.call(node_id, AskStoredWork, StoredWorkReport, add_part)
        except TimeoutError, NetworkError:
            return Unreached(node_id, "silent", f"no answer within {timeout_s:g} s")
        answers[node_id] = found
        return None

    def _total(self, capability: str, parts: list[StoredWork]) -> CapabilityBacklog:
        oldest_ms = min(part.oldest_ms for part in parts)
        return CapabilityBacklog(
            capability=capability,
            messages=sum(part.messages for part in parts),
            oldest_s=max(0, self._runtime.wall_ms() - oldest_ms) / 1000,
            workers=len(self._registry.agents(capability, NodeStatus.ACTIVE)),
        )


def _once_per_sender(answers: Mapping[str, list[StoredWork]]) -> Iterable[StoredWork]:
    """Choose one count for each sender and capability, because all nodes of a machine report its stopped senders.

    A sender's own answer is the latest. Among the others it is the lowest, because a stopped node only loses work.
    """
    chosen: dict[tuple[str, str], StoredWork] = {}
    for node_id, found in answers.items():
        for work in found:
            if work.sender in answers and work.sender != node_id:
                continue
            key = work.sender, work.capability
            if key not in chosen or work.messages < chosen[key].messages:
                chosen[key] = work
    return chosen.values()


def _by_capability(sender: str, counts: Iterable[tuple[str, int, int]]) -> Iterable[StoredWork]:
    """Add up (encoded target, messages, time of the oldest in ms) for each capability, and leave queue groups out."""
    totals: dict[str, StoredWork] = {}
    for encoded, messages, oldest_ms in counts:
        # No agent can have a longer name, but a sender can use one by mistake.
        name = (capability_of(encoded) or "")[:MAX_CAPABILITY_CHARS]
        if not (name and messages):
            continue
        total = totals.setdefault(name, StoredWork(sender, name, 0, oldest_ms))
        total.messages += messages
        total.oldest_ms = min(total.oldest_ms, oldest_ms)
    return totals.values()
