"""``RecoveryService``: recovers the Raft store from a surviving replica, after most of its voters are lost."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from zmesh.base.incidents import Incident, IncidentKind
from zmesh.base.public import exported_from
from zmesh.base.records import NodeRecord, StrongPart
from zmesh.errors import MinorityPartition, NetworkError, PeerLost, RequestTimeout, UsageError
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import MAX_DETAIL_CHARS, AskReplicas, ReplicaReport, ReplicaState
from zmesh.messaging.validation import check_seconds
from zmesh.node.admin.auditor import Auditor
from zmesh.registry.registry import Registry
from zmesh.security.auditing.log import AuditEvent
from zmesh.security.policy.enforcer import machine_of
from zmesh.security.policy.rules import ANYTHING, Act

# These modules are loaded on first use: see ``zmesh/state/lazy_start.py``.
if TYPE_CHECKING:
    from zmesh.state.host import StateHost
    from zmesh.state.strong.replica_lifecycle import ReplicaLifecycle

POLL_S: Final = 0.25
# A missing voter whose machine seems to be up gets this long to either open its replica or be declared dead.
MISSING_VOTER_WAIT_S: Final = 5.0
# How long a node may take to describe its replicas. Then the survey starts again, with the nodes that are still up.
SURVEY_TIMEOUT_S: Final = 2.0
# The timeout of the read that tests whether the store works.
READ_TIMEOUT_S: Final = 1.0
NOTHING_TO_RECOVER: Final = (
    "no running node has a replica of the Raft store: start a machine that had one. If all replicas are lost, "
    "restore a backup with 'zmesh state restore FILE --strong'"
)


@exported_from("zmesh")
class StoreRecovery(Struct, frozen=True, kw_only=True):
    """The result of ``AgentNetwork.recover_store``."""

    source: str
    """The replica with the most recent log, which becomes the only voter."""
    survivors: tuple[str, ...]
    """All replicas that were compared."""
    lost_voters: tuple[str, ...]
    """The voters that are gone. Writes that only they had are lost."""
    revision: int
    """The source has every write up to this revision of the old store."""
    keys: int
    """The number of keys at ``revision``."""
    unconfirmed: int
    """How many log entries are not known to be committed. They are kept, and count in ``revision`` and ``keys``."""
    is_done: bool
    """Whether the store was recovered. It is False for a dry run."""


class RecoveryService:
    """Carries out ``zmesh raft recover``, and serves its requests. Used on the event loop's thread.

    The calling node asks every node with a replica for the end of its log, and tells the one with the most recent log
    to continue alone. That node checks again that the caller may administer the mesh, and that most voters are gone.
    The other replicas need no message: they give up their files when they learn of the new group.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        rpc: NodeRpc,
        auditor: Auditor,
        state_host: Callable[[], StateHost],
        problems: Callable[[], list[Incident]],
    ) -> None:
        self._runtime = plane.runtime
        self._registry = registry
        self._rpc = rpc
        self._auditor = auditor
        self._state_host = state_host
        self._problems = problems
        plane.dispatcher.register_control(AskReplicas, self._handle_request)

    # -- the calling node ----------------------------------------------------------------------------------------------

    async def recover(self, *, dry_run: bool, timeout_s: float) -> StoreRecovery:
        """Make the best surviving replica the only voter. With ``dry_run``, only report what would happen."""
        check_seconds(timeout_s=timeout_s)
        self._runtime.access.check(Act.ADMINISTER)
        try:
            async with asyncio.timeout(MISSING_VOTER_WAIT_S + timeout_s):
                return await self._recover(dry_run=dry_run)
        except TimeoutError:
            raise RequestTimeout(
                f"the recovery timed out, because a node with a replica did not respond within {timeout_s:g} s: "
                "check 'zmesh raft status', and try again with a longer timeout"
            ) from None

    async def _recover(self, *, dry_run: bool) -> StoreRecovery:
        self._check_one_version()
        host, source, survivors = await self._choose_source()
        if not dry_run:
            # A request that names a source makes the host perform the recovery.
            await self._ask(host, source)
            while not await self._is_store_usable():  # noqa: ASYNC110 - it asks another node
                await asyncio.sleep(POLL_S)
        return StoreRecovery(
            source=source.name,
            survivors=tuple(sorted(survivors)),
            lost_voters=_lost_voters(source, survivors),
            revision=source.revision,
            keys=source.keys,
            unconfirmed=source.last_index - source.commit,
            is_done=not dry_run,
        )

    async def _choose_source(self) -> tuple[str, ReplicaState, list[str]]:
        """Choose the replica with the most recent log. Raises ``UsageError`` if a recovery is impossible or needless.

        Returns the id of the node that runs the replica, the replica's state, and the names of all surviving
        replicas.
        """
        from zmesh.state.protocol.recovery import check_one_store, recovered_at_ms  # See ``lazy_start.py``.

        def recency(replica: tuple[str, ReplicaState]) -> tuple[int, int, int]:
            _, state = replica
            return recovered_at_ms(state.group_id), state.last_term, state.last_index

        wait_until = self._runtime.clock() + MISSING_VOTER_WAIT_S
        while True:
            hosts = self._trusted_hosts()
            if not hosts:
                raise UsageError(NOTHING_TO_RECOVER)
            if await self._is_store_usable():
                raise UsageError(
                    "the Raft store works, because a majority of its voters is reachable: there is nothing to recover"
                )

            answers = await asyncio.gather(*(self._survey(record, names) for record, names in hosts))
            # A node that has not answered may have the best log, or may have died a moment ago.
            if None in answers:
                await asyncio.sleep(POLL_S)
                continue
            found = [replica for answer in answers for replica in answer or ()]
            if not found:
                raise UsageError(NOTHING_TO_RECOVER)
            check_one_store((node_id, state.group_id) for node_id, state in found)
            host, source = max(found, key=recency)
            survivors = [state.name for _, state in found if state.group_id == source.group_id]

            # If a voter's machine is up, one of its nodes may be about to open the file, or may have died a moment ago.
            up = {machine_of(record.node_id) for record in self._registry.table.present_records()}
            may_return = any(machine_of(name) in up for name in _lost_voters(source, survivors))
            has_leader = any(state.has_leader for _, state in found)
            has_quorum = has_leader or _has_majority(source, survivors)
            if not has_quorum and not may_return:
                return host, source, survivors
            # Otherwise, survey again until the time is up. After that, only a quorum prevents the recovery.
            if self._runtime.clock() >= wait_until:
                if has_quorum:
                    raise UsageError(_explain_needless_recovery(source, survivors))
                return host, source, survivors
            await asyncio.sleep(POLL_S)

    def _trusted_hosts(self) -> list[tuple[NodeRecord, list[str]]]:
        """Return the nodes that run replicas and may hold the store, each with the replica names that it may report."""
        from zmesh.state.strong.placement import ReplicaPlacement, may_hold_store  # See ``lazy_start.py``.

        access = self._runtime.access
        placement = ReplicaPlacement(self._registry.records_up(), access)
        return [
            (record, [name for name, hosts in placement.hosts.items() if record.node_id in hosts])
            for record in placement.nodes.values()
            if record.strong is StrongPart.MEMBER and may_hold_store(record, access)
        ]

    def _check_one_version(self) -> None:
        """Raise ``UsageError`` while a machine runs another version, because the store may still work there."""
        for problem in self._problems():
            if problem.kind == IncidentKind.WRONG_VERSION:
                raise UsageError(f"a recovery could create a second store, because {problem.reason}")

    async def _is_store_usable(self) -> bool:
        with suppress(MinorityPartition):
            await self._state_host().strong.client.read((), READ_TIMEOUT_S)
            return True
        return False

    async def _survey(self, record: NodeRecord, members: Sequence[str]) -> list[tuple[str, ReplicaState]] | None:
        """The replicas of a node, each with the node's name; None if it does not answer."""
        with suppress(TimeoutError, PeerLost):
            async with asyncio.timeout(SURVEY_TIMEOUT_S):
                states = await self._ask(record.node_id, None)
                return [(record.node_id, state) for state in states if state.name in members]
        return None

    async def _ask(self, node_id: str, source: ReplicaState | None) -> Sequence[ReplicaState]:
        """Return the states of a node's replicas. With ``source``, the node first recovers the store from that one."""
        if node_id == self._runtime.node_id:
            return await self._serve(node_id, source)
        report = await self._rpc.call(node_id, partial(AskReplicas, recover=source), ReplicaReport)
        if report.refusal:
            raise NetworkError(f"{node_id} has refused the recovery: {report.refusal}")
        return report.replicas

    # -- a node with a replica -----------------------------------------------------------------------------------------

    def _handle_request(self, reply_to: Outbox, request: AskReplicas) -> None:
        self._runtime.tasks.spawn(self._answer(reply_to, request))

    async def _answer(self, reply_to: Outbox, request: AskReplicas) -> None:
        caller = reply_to.origin.node_id
        if self._runtime.access.may(caller, Act.ADMINISTER):
            try:
                report = ReplicaReport(request.request_id, await self._serve(caller, request.recover))
            except NetworkError as error:
                report = ReplicaReport(request.request_id, refusal=str(error)[:MAX_DETAIL_CHARS])
        else:
            refusal = self._runtime.access.explain(caller, Act.ADMINISTER, ANYTHING)
            report = ReplicaReport(request.request_id, refusal=refusal[:MAX_DETAIL_CHARS])
        if reply_to.closed is None:
            reply_to.append_control(report)

    async def _serve(self, caller: str, source: ReplicaState | None) -> list[ReplicaState]:
        """Describe the replicas of this node, or recover from ``source``."""
        self._check_one_version()
        lifecycles = self._state_host().lifecycles
        if source is not None:
            await self._recover_from(caller, source, lifecycles)
        states = [await lifecycle.describe() for lifecycle in lifecycles.values()]
        return [state for state in states if state is not None]

    async def _recover_from(
        self, caller: str, source: ReplicaState, lifecycles: Mapping[str, ReplicaLifecycle]
    ) -> None:
        lifecycle = lifecycles.get(source.name)
        state = await lifecycle.describe() if lifecycle is not None else None
        if lifecycle is None or state is None or state.group_id != source.group_id:
            raise UsageError(
                f"the replica {source.name} has moved to another process, or was recovered in the meantime: run the "
                "command again"
            )
        running = [name for _, names in self._trusted_hosts() for name in names]
        if state.has_leader or _has_majority(state, running):
            raise UsageError(_explain_needless_recovery(state, running))
        await lifecycle.recover(self._runtime.wall_ms())
        lost = ", ".join(_lost_voters(state, running))
        detail = f"at revision {state.revision}, without the voters {lost}"
        self._auditor.record(AuditEvent.STORE_RECOVERED, caller, source.name, outcome="done", detail=detail)


def _has_majority(state: ReplicaState, up: Sequence[str]) -> bool:
    """Return whether the members in ``up`` can elect a leader.

    While the voters are being changed, an election needs a majority of both the old and the new voters.
    """
    electorates = filter(None, (state.voters, state.outgoing))
    return all(2 * sum(name in up for name in voters) > len(voters) for voters in electorates)


def _lost_voters(state: ReplicaState, up: Sequence[str]) -> tuple[str, ...]:
    return tuple(sorted({*state.voters, *state.outgoing}.difference(up)))


def _explain_needless_recovery(state: ReplicaState, up: Sequence[str]) -> str:
    voters = ", ".join(name for name in state.voters if name in up) or "through another node"
    return (
        f"a majority of the voters is reachable ({voters}), so a recovery would lose writes needlessly. If the store "
        "stays unavailable, run 'zmesh doctor' on their machines"
    )
