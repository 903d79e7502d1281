"""Finds out which machines have the CA's decisions: revocations, delegations, roles, invitations and the policy.

These signed decisions are called *rulings*. Nodes with the same rulings have the same digest of them, so one request
serves for every kind of ruling. The result is a ``Reach``: the names of the nodes that have confirmed, and an
``Unreached`` with the reason for each of the others.

Other commands that query all nodes also use this module, to learn whose answers are missing (``unreached``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import Final

from zmesh.base.incidents import Incident, IncidentKind
from zmesh.base.process.tasks import NOT_ASKED, query_each
from zmesh.base.process.threads import in_thread
from zmesh.base.records import NodeRecord
from zmesh.errors import KeystoreError, NetworkError
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import AskRulings, RulingsReport
from zmesh.node.environment import ControlPlaneApi, NodeHome
from zmesh.registry.registry import Registry
from zmesh.security.ca.inventory import Machine
from zmesh.security.crypto.certificates import is_ephemeral
from zmesh.security.policy.enforcer import machine_of
from zmesh.security.propagation import Reach, Unreached
from zmesh.security.rulings_file import Rulings

# How long to wait for this node to apply a change. That normally takes milliseconds.
LOCAL_APPLY_TIMEOUT_S: Final = 5.0
# The pause between two polls of a node doubles from the first value to the second.
FIRST_POLL_S: Final = 0.02
LONGEST_POLL_S: Final = 0.5
# The nodes of a large mesh are asked in turn. Each gets this long, even if the timeout is nearly over by then.
MIN_WAIT_PER_NODE_S: Final = 2.0

# These texts tell the user why a node was not reached.
OFFLINE_DETAIL: Final = "offline or unreachable: will be updated when it reconnects"
NOT_STORED_DETAIL: Final = "cannot store the change, and will lose it on restart: run 'zmesh doctor' on that machine"


class PropagationCheck:
    """Waits until other nodes have this machine's rulings, and names the rest. Used on the event loop's thread.

    Rulings spread by gossip, which gives no confirmation. So this class polls each node, with exponential backoff, for
    two digests: that of the rulings in force, and that of the rulings on its disk. A node counts as reached when both
    equal this node's.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        home: NodeHome,
        control: ControlPlaneApi,
        rpc: NodeRpc,
        problems: Callable[[], list[Incident]],
        revocation_of: Callable[[str], str],
    ) -> None:
        """Register the request handler.

        ``problems`` returns the problems of this node. ``revocation_of`` returns why a listed node was revoked, or "".
        """
        self._runtime = plane.runtime
        self._registry = registry
        self._home = home
        self._control = control
        self._rpc = rpc
        self._problems = problems
        self._revocation_of = revocation_of
        # This copy of the rulings is updated only from the disk, and so shows what would survive a restart.
        self._stored: Rulings | None = None
        # Each asking node's outbox maps to the ids of its unanswered requests.
        self._answering: dict[Outbox, list[int]] = {}
        plane.dispatcher.register_control(AskRulings, self._handle_request)

    async def wait(self, timeout_s: float, *, concerns: Callable[[str], bool] = lambda machine: True) -> Reach:
        """Wait until all nodes have this machine's decisions in force and on their disks, for ``timeout_s`` at most.

        ``concerns`` takes a machine's name, and returns whether to wait for that machine.
        """
        own = self._runtime.node_id
        records = self._nodes_to_ask(concerns)
        until = self._runtime.clock() + timeout_s
        try:
            async with asyncio.timeout(self._runtime.with_min_wait(LOCAL_APPLY_TIMEOUT_S)):
                await self._until_own_applied()
        except TimeoutError:
            return Reach(
                (), (Unreached(own, "silent", "it has not loaded the change yet, so no other node has been notified"),)
            )

        # Ask this node first.
        records.sort(key=lambda record: record.node_id != own)
        min_wait_s = max(FIRST_POLL_S, min(until - self._runtime.clock(), MIN_WAIT_PER_NODE_S))

        async def confirm(record: NodeRecord) -> Unreached | None:
            wait_s = max(until - self._runtime.clock(), min_wait_s)
            return await self._confirm(record, wait_s, timeout_s)

        # If many nodes in a row time out, ``query_each`` skips some of the others. The lambda gives their results.
        failures = await query_each(
            confirm, records, min_wait_s, lambda record: Unreached(record.node_id, "not_asked", NOT_ASKED)
        )
        return await self._reach_of(records, failures, concerns)

    async def _reach_of(
        self, records: list[NodeRecord], failures: Iterable[Unreached | None], concerns: Callable[[str], bool]
    ) -> Reach:
        """Sum up the answers of the nodes in ``records``. ``failures`` has None for each node that has confirmed."""
        reached = []
        answers: dict[str, Unreached | None] = {}
        for record, failure in zip(records, failures, strict=True):
            if failure is None:
                # The only client that is asked is this node. It is listed under the name of its machine.
                reached.append(machine_of(record.node_id) if record.client else record.node_id)
            elif self._has_left(record.node_id):
                # The node has shut down meanwhile, so treat it as not asked. Another node may speak for its machine.
                continue
            answers[record.node_id] = failure
        unreached = await self.unreached(
            nodes=answers, answers=answers.values(), concerns=concerns, why_off=OFFLINE_DETAIL
        )
        return Reach(tuple(sorted(set(reached))), tuple(unreached))

    def _nodes_to_ask(self, concerns: Callable[[str], bool]) -> list[NodeRecord]:
        """Return the present nodes of the machines concerned, except for revoked nodes and other clients."""
        records = []
        for record in self._registry.table.present_records():
            if record.client and record.node_id != self._runtime.node_id:
                continue
            if concerns(machine_of(record.node_id)) and not self._revocation_of(record.node_id):
                records.append(record)
        return records

    def _has_left(self, node_id: str) -> bool:
        node = self._registry.table.nodes.get(node_id)
        return node is not None and node.has_left

    # -- polling one node ----------------------------------------------------------------------------------------------

    async def _until_own_applied(self) -> None:
        """Wait until this node has loaded the new decision from the disk.

        Until then, this node's old digest matches those of the other nodes, which would look like a confirmation.
        """
        self._control.refresh_rulings()
        while True:
            own = await self._own_report()
            if own.digest == own.stored or own.cannot_store:
                return
            await asyncio.sleep(FIRST_POLL_S)

    async def _confirm(self, record: NodeRecord, wait_s: float, timeout_s: float) -> Unreached | None:
        """Poll a node for up to ``wait_s``. Return None once it has stored the rulings, or else the reason why not.

        ``timeout_s`` is the user's timeout, and appears only in the message.
        """
        name = record.node_id
        pause_s = FIRST_POLL_S
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                while not self._registry.table.is_gone(name):
                    report = await self._report_of(record)
                    if report is not None and report.digest == self._control.rulings_digest():
                        # The node has the rulings in force. They must be on its disk too.
                        if report.stored == report.digest:
                            return None
                        if report.cannot_store:
                            return Unreached(name, "not_stored", NOT_STORED_DETAIL)
                    await asyncio.sleep(pause_s)
                    pause_s = min(2 * pause_s, LONGEST_POLL_S)
                return Unreached(name, "off", OFFLINE_DETAIL)
        return Unreached(name, "silent", f"no confirmation within {timeout_s:g} s: will be updated as soon as possible")

    async def _report_of(self, record: NodeRecord) -> RulingsReport | None:
        if record.node_id == self._runtime.node_id:
            return await self._own_report()
        try:
            return await self._rpc.call(record.node_id, AskRulings, RulingsReport)
        except NetworkError:  # The node has restarted, or is gone.
            return None

    # -- whose answers are missing -------------------------------------------------------------------------------------

    def is_awaited(self, node_id: str) -> bool:
        """Whether the user should be told if this node does not answer.

        An absent node is excused if its machine is not expected to return: it is ephemeral, forgotten or revoked.
        """
        table = self._registry.table
        is_absent = node_id in table.nodes and (table.is_gone(node_id) or table.is_suspected(node_id))
        if not is_absent:
            return True
        if is_ephemeral(self._registry.certificate_of(node_id)):
            return False
        with suppress(KeystoreError):
            return not self._revocation_of(node_id)
        return True

    async def unreached(
        self,
        nodes: Collection[str],
        answers: Iterable[object],
        concerns: Callable[[str], bool] = lambda machine: True,
        why_off: str = "offline or unreachable",
    ) -> list[Unreached]:
        """Return the nodes and machines that a query has not reached, sorted by name.

        ``nodes`` were asked, and gave ``answers``. The result has:

        - the failures among those answers
        - each expected machine of which no node was asked, with the explanation ``why_off``
        - each unresponsive node of the other machines, with the same explanation
        """
        asked_machines = {machine_of(node_id) for node_id in (self._runtime.node_id, *nodes)}
        expected = await self.expected()
        # If an entry is only an additional name of a machine, ``home`` is that machine's main name.
        offline_machines = {
            machine.name
            for machine in expected
            if concerns(machine.name) and asked_machines.isdisjoint((machine.name, machine.home))
        }
        offline_nodes = {
            name
            for name in await self._unresponsive_nodes(expected)
            if concerns(machine_of(name)) and machine_of(name) not in offline_machines
        }
        offline = offline_machines | offline_nodes

        failed = [answer for answer in answers if isinstance(answer, Unreached) and self.is_awaited(answer.node_id)]
        failed += [Unreached(name, "off", why_off) for name in offline.difference(nodes)]
        return sorted(failed, key=lambda failure: failure.node_id)

    async def expected(self) -> list[Machine]:
        """Return the other machines that should be reached, according to the inventory or else the registry."""
        now_ms = self._runtime.wall_ms()
        # An unreadable inventory does not prevent a decision. The code that writes the inventory reports the error.
        with suppress(KeystoreError):
            inventory = await in_thread(self._home.inventory)
            if inventory is not None:
                listing = await in_thread(inventory.listing, now_ms, warns=False)
                # ``inventory.own`` has the names of this machine.
                return [machine for machine in listing.expected(now_ms) if machine.name not in inventory.own]
        names = [node.node_id for node in self._registry.nodes() if not (node.is_client or node.is_ephemeral)]
        return [Machine(name=machine_of(name)) for name in names if not self._revocation_of(name)]

    async def _unresponsive_nodes(self, expected: list[Machine]) -> set[str]:
        """Return the nodes that have vanished without leaving. They may be frozen or cut off, and still run."""
        machines = {machine.name for machine in expected}
        gone = [node for node in self._registry.nodes() if self._registry.table.is_gone(node.node_id)]
        silent = {node.node_id for node in gone if not (node.has_left or node.is_client)}
        # A silent node of this machine counts only if its process still runs.
        running: set[str] = set()
        if silent:
            with suppress(KeystoreError):
                running = {node.node_id for node in await in_thread(self._home.local_nodes)}
        return {name for name in silent if name in running or machine_of(name) in machines}

    # -- this node -----------------------------------------------------------------------------------------------------

    async def _own_report(self) -> RulingsReport:
        # Read the digest before the await. During the await, the event loop handles the pending notices, so these
        # rulings are in force by the time they are reported.
        digest = self._control.rulings_digest()
        stored = await in_thread(self._stored_digest)
        cannot_store = any(problem.kind == IncidentKind.RULINGS_NOT_STORED for problem in self._problems())
        return RulingsReport(request_id=0, digest=digest, stored=stored, cannot_store=cannot_store or not stored)

    def _stored_digest(self) -> int:
        """Return the digest of the rulings on the disk, or 0 if they cannot be read."""
        try:
            self._stored = self._stored or self._home.open_rulings()
            self._stored.refresh()
        except KeystoreError:
            return 0
        return self._stored.digest

    def _handle_request(self, reply_to: Outbox, request: AskRulings) -> None:
        if reply_to not in self._answering:
            self._runtime.tasks.spawn(self._answer(reply_to))
        self._answering.setdefault(reply_to, []).append(request.request_id)

    async def _answer(self, reply_to: Outbox) -> None:
        """Answer all open requests of one node together, so that repeated requests need no further threads."""
        try:
            own = await self._own_report()
        finally:
            request_ids = self._answering.pop(reply_to)
        if reply_to.closed is None:
            for request_id in request_ids:
                reply_to.append_control(RulingsReport(request_id, own.digest, own.stored, own.cannot_store))
