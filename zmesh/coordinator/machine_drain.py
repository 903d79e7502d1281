"""``MachineDrain``: drains all programs of a machine, for ``zmesh drain``.

The state of the drain is a *marker* in the machine's home directory, so it also covers the programs that start later.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, Protocol

from msgspec import Struct
from msgspec.structs import asdict

from zmesh.base.config import nearest
from zmesh.base.model import NodeStatus
from zmesh.coordinator.drain import ANSWER_S, Drainer, Unfinished, unfinished_of
from zmesh.errors import KeystoreError, PeerLost, Refused, UsageError
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import MAX_DETAIL_CHARS, AskMachineDrain, MachineDrainReport
from zmesh.registry.registry import Registry
from zmesh.security.node_identities import RunningNode
from zmesh.security.policy.enforcer import explain_refusal, machine_of
from zmesh.security.policy.rules import ANYTHING, Act

logger = logging.getLogger("zmesh.coordinator.coordinator")

# A node that is starting, stopping or reconnecting is asked again at this interval.
RETRY_S: Final = 0.1
# The value of ``Registry.distance_to`` for another node of this host.
SAME_HOST: Final = 1


class DrainHome(Protocol):
    """The part of a node's home that a drain of its machine uses. All methods may raise ``KeystoreError``."""

    def machine_name(self) -> str:
        """The name of the machine. On the one that created the mesh, a node's name need not begin with it."""

    def is_drained(self) -> bool:
        """Whether the marker exists."""

    async def mark_drained(self, *, is_on: bool) -> None:
        """Create or remove the marker."""

    def local_nodes(self) -> Sequence[RunningNode]:
        """The nodes that are running on this machine, including this node. A crashed node may still be listed."""


class MachineOutcome(Struct):
    """What the nodes of a machine have answered."""

    # The unfinished work of each node that has followed the request.
    left: dict[str, Unfinished] = {}
    # The nodes that may still be running, and have not answered in time.
    silent: list[str] = []
    # The name of the machine, as its nodes report it. If another name was asked for, only that node has followed.
    machine: str = ""


class MachineDrain:
    """Keeps this node in maintenance while its machine is drained, and asks the nodes of a machine to drain.

    A drain must not miss a program that is just starting. So a starting node first writes its address file and then
    reads the marker, whereas a node that gets a request first writes the marker and then lists the address files.
    Either the new node sees the marker, or the answer names it and it is asked too. The asking node may still list that
    name as having left, so a node also reads the marker when it sees another node of its host in maintenance.

    Only a drained node polls the marker, to notice that a starting ``zmesh-node`` has removed it.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        rpc: NodeRpc,
        drainer: Drainer,
        home: DrainHome,
        audit: Callable[[Unfinished], None],
    ) -> None:
        """``audit`` records that this node has drained itself."""
        self._audit = audit
        self._runtime = plane.runtime
        self._registry = registry
        self._rpc = rpc
        self._drainer = drainer
        self._home = home
        self._is_polling = False
        plane.dispatcher.register_control(AskMachineDrain, self._on_request)

    # -- this node -----------------------------------------------------------------------------------------------------

    def start(self, *, is_client: bool) -> None:
        """Join a drain that is in progress. Call this after writing the address file, and before any agent exists."""
        self._follow_marker()
        self._registry.table.on_change.append(self._on_node_changed)
        if self._drainer.is_machine_drained and not is_client:
            logger.warning("this machine is drained, so this node takes no work until 'zmesh drain --end'")

    def _on_node_changed(self, node_id: str) -> None:
        node = self._registry.table.nodes.get(node_id)
        if node is None or not node.record.maintenance or self._drainer.is_machine_drained:
            return
        if self._registry.distance_to(node_id) == SAME_HOST and self._home.is_drained():
            # The registry is in the middle of a change, so this node's own record must not change yet.
            self._runtime.tasks.spawn(self._follow_marker_soon())

    async def _follow_marker_soon(self) -> None:
        self._follow_marker()

    def _follow_marker(self) -> None:
        self._drainer.set_machine_drained(self._home.is_drained())
        if self._drainer.is_machine_drained and not self._is_polling:
            self._is_polling = True
            self._runtime.tasks.spawn(self._poll_marker())

    async def _poll_marker(self) -> None:
        try:
            while self._home.is_drained():
                await self._runtime.timers.sleep_intervals(1)
        finally:
            self._is_polling = False
        self._drainer.set_machine_drained(False)

    def _on_request(self, outbox: Outbox, request: AskMachineDrain) -> None:
        self._runtime.tasks.spawn(self._reply(outbox, request))

    async def _reply(self, outbox: Outbox, request: AskMachineDrain) -> None:
        report = await self._follow(outbox.origin.node_id, request)
        if outbox.closed is None:
            outbox.append_control(report)

    async def _follow(self, requester: str, request: AskMachineDrain) -> MachineDrainReport:
        """Carry out a request, and report the work that is left."""
        try:
            machine = self._home.machine_name()
            if not self._may_drain(requester, machine):
                refusal = explain_refusal(requester, Act.ADMINISTER, ANYTHING)
                return MachineDrainReport(request.request_id, refusal=refusal[:MAX_DETAIL_CHARS])
            nodes = []
            if request.name == machine:
                if request.is_on is not self._home.is_drained():
                    logger.info("%s has %s the drain of this machine", requester, "begun" if request.is_on else "ended")
                    await self._home.mark_drained(is_on=request.is_on)
                self._follow_marker()
                nodes = [node.node_id for node in self._home.local_nodes()]
        except KeystoreError as error:
            return MachineDrainReport(request.request_id, refusal=str(error)[:MAX_DETAIL_CHARS])

        left = Unfinished(handlers=0, queued=0, unacknowledged=0)
        is_named = request.name == self._runtime.node_id
        if not request.is_on:
            if request.name != machine and self._drainer.is_machine_drained:
                return MachineDrainReport(request.request_id, refusal=self._drainer.why_still_drained())
            # The other nodes keep a maintenance of their own, such as that of a worker that is being replaced.
            if is_named:
                self._drainer.set(False)
        elif request.name == machine:
            left = await self._drainer.wait_until_drained(request.timeout_ms / 1000)
        elif is_named:
            left = await self._drainer.drain(request.timeout_ms / 1000)
        return MachineDrainReport(request.request_id, machine, nodes, asdict(left))

    def _may_drain(self, requester: str, machine: str) -> bool:
        """A machine's own nodes need no right, because they could write the marker themselves."""
        return (
            machine_of(requester) in (machine, machine_of(self._runtime.node_id))
            or self._runtime.access.may(requester, Act.ADMINISTER)
            or any(node.node_id == requester for node in self._home.local_nodes())
        )

    # -- asking a machine ----------------------------------------------------------------------------------------------

    async def ask(self, name: str | None, timeout_s: float, *, is_on: bool) -> MachineOutcome:
        """Drain a machine, by default this one, or end its drain. Raises ``Refused``, ``PeerLost``, ``UsageError``."""
        machine = self._home.machine_name()
        if name is None:
            name = machine
        node_ids = [node_id for node_id in self._registry.table.nodes_named(name) if self._may_have_work(node_id)]
        if name == machine:
            node_ids += [node.node_id for node in self._home.local_nodes()]
        if not node_ids:
            raise self._explain_absence(name, is_own=name == machine)

        outcome = MachineOutcome(machine=name)
        request = _Request(name, is_on, ends_at=self._runtime.clock() + timeout_s)
        try:
            async with asyncio.TaskGroup() as tasks:
                self._ask_new_nodes(node_ids, request, outcome, tasks)
        except* Refused as errors:
            raise errors.exceptions[0] from None
        if is_on and self._runtime.node_id in outcome.left:
            self._audit(outcome.left[self._runtime.node_id])
        return outcome

    def _may_have_work(self, node_id: str) -> bool:
        node = self._registry.table.nodes[node_id]
        if node.liveness is NodeStatus.DISCONNECTED or node.is_hidden:
            return False
        # Most clients are commands, which nobody gives work.
        return not node.record.client or any(agent.capabilities or agent.queues for agent in node.agents.values())

    def _explain_absence(self, name: str, *, is_own: bool) -> PeerLost | UsageError:
        if is_own:
            return UsageError("no node of the mesh is running on this machine: name the machine or node to drain")
        if self._registry.table.nodes_named(name):
            return PeerLost(f"no node of {name} is up: it has stopped, or cannot be reached")
        names = self._registry.names()
        return UsageError(f"there is no machine or node {name!r:.200} in the mesh{nearest(name, names)}")

    def _ask_new_nodes(
        self, node_ids: Sequence[str], request: _Request, outcome: MachineOutcome, tasks: asyncio.TaskGroup
    ) -> None:
        for node_id in node_ids:
            if node_id not in request.asked:
                request.asked.add(node_id)
                # Unsupervised: ``ask`` awaits the group.
                tasks.create_task(self._ask_node(node_id, request, outcome, tasks))

    async def _ask_node(
        self, node_id: str, request: _Request, outcome: MachineOutcome, tasks: asyncio.TaskGroup
    ) -> None:
        """Ask one node until it has answered or ended, and also the nodes that it names."""
        ends_at = request.ends_at if request.is_on else self._runtime.clock()
        try:
            async with asyncio.timeout(ends_at - self._runtime.clock() + self._runtime.with_min_wait(ANSWER_S)):
                # The first request does not wait for the work, so that the nodes which it names stop taking more.
                for waits_until in (0.0, ends_at):
                    outcome.left.pop(node_id, None)
                    report = await self._call_until_answered(node_id, request, waits_until)
                    if report is None:
                        return
                    if report.refusal:
                        raise Refused(report.refusal)
                    self._ask_new_nodes(report.nodes, request, outcome, tasks)
                    outcome.machine = report.machine
                    if request.name in (report.machine, node_id):
                        outcome.left[node_id] = unfinished_of(report.left)
        except TimeoutError:
            outcome.silent.append(node_id)

    async def _call_until_answered(
        self, node_id: str, request: _Request, waits_until: float
    ) -> MachineDrainReport | None:
        """Return a node's report, or None once its process has ended."""

        def make_request(request_id: int) -> AskMachineDrain:
            timeout_s = max(0.0, waits_until - self._runtime.clock())
            return AskMachineDrain(request_id, request.name, request.is_on, int(timeout_s * 1000))

        if node_id == self._runtime.node_id:
            return await self._follow(node_id, make_request(0))
        while True:
            node = self._registry.table.nodes.get(node_id)
            if node is not None and (node.has_left or node.has_ended or node.is_hidden):
                return None
            if node is not None and node.liveness is not NodeStatus.DISCONNECTED:
                with suppress(PeerLost):
                    return await self._rpc.call(node_id, make_request, MachineDrainReport)
            await asyncio.sleep(RETRY_S)


class _Request(Struct):
    """One call of ``MachineDrain.ask``."""

    name: str
    is_on: bool
    ends_at: float
    asked: set[str] = set()
