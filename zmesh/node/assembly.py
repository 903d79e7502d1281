"""A running node. It creates the planes, the components and discovery, and closes them in the right order."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final, Unpack

import msgspec
from msgspec.structs import replace

from zmesh.base.config import PORTS_PER_NODE, NetworkConfig, nearest, parse_address, parse_peer_address
from zmesh.base.incidents import Incident, IncidentKind, IncidentLog
from zmesh.base.model import NodeStatus
from zmesh.base.process.logs import escape_logs
from zmesh.base.process.loop import LoopThread, do_all
from zmesh.base.process.tasks import Tasks
from zmesh.base.process.threads import in_thread
from zmesh.base.process.timers import idle_interval_s
from zmesh.base.public import exported_from
from zmesh.base.records import AgentRecord, AuthorityPart, RecordChanges, StrongPart, VoterPreference
from zmesh.base.statistics import Statistics
from zmesh.coordinator.drain import Drainer, flush_links
from zmesh.coordinator.member_events import MemberEventHandler
from zmesh.coordinator.partitions import Partitions
from zmesh.errors import InvitationError, KeystoreError, PeerLost, RequestTimeout, UsageError
from zmesh.messaging.agent import AgentManager
from zmesh.messaging.durable.service import DurableMessages, report_messages_elsewhere
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.validation import check_seconds
from zmesh.node.admin.activity import MeshActivity
from zmesh.node.admin.audit_search import AuditSearch
from zmesh.node.admin.auditor import Auditor
from zmesh.node.admin.connectivity import HALF_CONNECTED, MissingWays
from zmesh.node.admin.inventory import MeshInventory
from zmesh.node.admin.pairing import Greeting, NearbyMesh, Pairing, how_to_join
from zmesh.node.admin.policy import MeshPolicy
from zmesh.node.admin.propagation import ReachCheck
from zmesh.node.admin.stall_detection import ProgressWatch
from zmesh.node.environment import CertificateIssuer, DiscoveryService, Environment, NodeHome
from zmesh.node.files.file_service import FileService
from zmesh.node.peer_cache import PeerCache, take_later_number
from zmesh.registry.control_events import ControlNotice, PeerNotice, RelaysNotice, RolesNotice
from zmesh.registry.discovery.addresses import is_loopback
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.registry import Registry
from zmesh.security import Identity, PolicyStatus, Verifier
from zmesh.security.ca.administration import Administration, Outcome, UnknownNode, holders
from zmesh.security.ca.inventory import named_roles, role_warnings
from zmesh.security.crypto.sealing import Sealer
from zmesh.security.policy.enforcer import AccessControl, certified_roles
from zmesh.security.policy.signed import PolicyOrder
from zmesh.security.rulings_file import Rulings
from zmesh.state.lazy_start import LazyStart, load_state
from zmesh.transport.interfaces import endpoint_of

if TYPE_CHECKING:  # see ``zmesh/state/lazy_start.py``
    from zmesh.coordinator.coordination import Coordination
    from zmesh.state.state import StateHost

logger = logging.getLogger("zmesh")


@exported_from("zmesh")
class NetworkInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The result of ``AgentNetwork.info``. ``addresses`` are those that other machines can connect to, best first."""

    node_id: str  # this node's name
    mesh: str  # the mesh's name on this machine
    mesh_id: str  # 32 hexadecimal digits: equal on all nodes of a mesh, and different in every other mesh
    fingerprint: str  # of this node's key, for people to compare
    incarnation: int  # when the node started, in ms since the epoch; grows with each start
    addresses: tuple[str, ...]  # "tcp://HOST:PORT"
    discovery: dict[str, str]  # the status of each way of discovery
    has_authority: bool  # whether this machine has the mesh's founding key
    is_client: bool  # whether it joined with ``NetworkConfig(client=True)``
    has_policy: bool = False  # without a policy in force, every node may do everything
    certificate_end_ms: int = 0  # when the certificate of this machine expires, unless it is renewed; 0 if simulated
    relays: tuple[str, ...] = ()  # the members that forward to this node, because some nodes cannot dial it


@exported_from("zmesh")
class AuthorityMember(msgspec.Struct, frozen=True, kw_only=True):
    """A node that can admit machines, renew their certificates, and remove them from the mesh."""

    node_id: str  # its name
    is_founding: bool  # it has the founding key, which grants and withdraws the shares of the others
    is_there: bool  # it is running, and this node receives its heartbeats


DISK_CHECK_PULSES: Final = 5
DRAIN_TIMEOUT_S: Final = 5.0
SETTLING_HEARTBEATS: Final = 2  # the first heartbeat after a change may be lost with its connection
MAX_INVITATION_ADDRESSES: Final = 16
MAX_NEIGHBOURS: Final = 8  # on this machine, dialled at the start. One is enough, but some may be shutting down
NEIGHBOUR_S: Final = 1.0  # for a node of this machine to answer
ABANDON_STEP_S: Final = 2.0  # for each part to close after a failed start
JOIN_PATIENCE_S: Final = 3.0  # how long join_network waits for a given address; discovery continues after it
ANSWERS: Final = (  # incidents that prove that a node answered
    IncidentKind.NOT_DIALLED,
    IncidentKind.REFUSED_BY_PEER,
    IncidentKind.REFUSED_CERTIFICATE,
    IncidentKind.FOREIGN_MESH,
    IncidentKind.MALFORMED_FRAME,
    IncidentKind.DUPLICATE_NAME,
    IncidentKind.SUPERSEDED,
)


def _tenure_of(config: NetworkConfig, *, is_worker: bool) -> VoterPreference:
    """What a node says of itself."""
    if config.client or config.voter is False:
        return VoterPreference.NO_VOTE
    if config.voter:
        return VoterPreference.STAYS
    if is_worker:
        return VoterPreference.WORKER
    return VoterPreference.UNNAMED if config.node_id is None else VoterPreference.NAMED


class Node:
    """All components of a node, from joining to leaving."""

    def __init__(
        self,
        config: NetworkConfig,
        planes: Environment,
        credentials: NodeHome,
        report: Callable[[Incident], None],
        *,
        delays_state: bool = False,
    ) -> None:
        """Open the planes. Raises ``ConfigurationError``, ``AddressInUse``, and then leaves nothing open.

        With ``delays_state``, a client creates shared state and coordination when they are first needed.
        """
        is_late = delays_state and config.client and config.strong is None
        if not is_late:
            load_state()
        escape_logs()
        self.config = config
        self.is_leaving = False
        self.credentials = credentials
        self._tell_user = report
        self._incidents = IncidentLog(self._report)
        self._settling_s = SETTLING_HEARTBEATS * config.effective_timings.heartbeat_interval_s
        self._loop = asyncio.get_running_loop()
        self.thread = LoopThread(self._loop)
        self._planes = planes.open(config, credentials, lambda notice: self._coordinator.notify(notice))
        try:
            self._make_parts(config, credentials, is_late=is_late)
        except BaseException:
            self._planes.abort()
            raise

    def _make_parts(self, config: NetworkConfig, credentials: NodeHome, *, is_late: bool) -> None:
        self.control = self._planes.control
        self.record = self._planes.make_record()
        self.missing_ways = MissingWays(
            self.record.node_id, self._planes.problems, credentials.local_nodes, self._loop.time
        )
        self.registry = Registry(
            self.control.last_heard_ms,
            self._wall_ms,
            self._note_shared_id,
            self._planes.transports.connection_to,
            self.missing_ways.reason,
        )
        identity = self._identity
        verifier = Verifier(identity.mesh_id, identity.authority_public)
        self._role_changes = self._rulings.role_changes()
        self._roles_of = certified_roles(verifier, self._wall_ms, lambda: self._role_changes)
        self.access = AccessControl(identity.node_id, self.registry, self._roles_of)
        self.sealer = Sealer(
            lambda: self._identity, verifier, self.registry.certificate_of, self._wall_ms, self._revocation_of
        )
        self.plane = self._make_data_plane()
        self.rpc = NodeRpc(self.plane, self.registry)
        self._join_wait_s = self.plane.runtime.with_min_wait(JOIN_PATIENCE_S)
        self.auditor = Auditor(
            self.plane,
            self.registry,
            credentials,
            self.rpc,
            self._planes.incident_counts,
            is_client=config.client,
        )
        self.audit_search = AuditSearch(
            self.plane, self.registry, credentials.audit, self.rpc, lambda: self.reach.expected()
        )
        self._addresses: Sequence[str] = ()  # given to ``start``
        self.initial_sync = InitialSync(
            self.registry,
            self._count_expected,
            self.control.awaited,
            self.plane.runtime.clock,
            self.plane.runtime.least_wait_s,
        )
        self.durable = self._make_durable()
        self._files = FileService(credentials.directory, self.durable, self.registry, self.auditor, self._incidents)
        self._late_start: LazyStart | None = None
        self._shared = None if is_late else self._make_shared()
        self.agent_manager = self._make_messenger()
        self._partitions = Partitions(self.plane.runtime, self.registry, self._has_majority)
        self._coordination = None if is_late else self._make_coordination()
        self.maintenance = self._make_maintenance()
        self.activity = MeshActivity(
            self.plane, self.registry, self.rpc, self.statistics, self.problems, lambda up: self.reach.absent(up)
        )
        self.inventory = MeshInventory(self.plane, self.registry, credentials, self.rpc)
        self.reach = ReachCheck(
            self.plane, self.registry, credentials, self.control, self.rpc, self.problems, self._revocation_of
        )
        self._progress = ProgressWatch(self.plane, self.registry, self.agent_manager.groups.subscriptions, self._ways)
        self._coordinator = MemberEventHandler(
            self._loop,
            self.plane,
            self.registry,
            self.agent_manager,
            config.effective_timings,
            self._take_incident,
            self.bump_incarnation,
            lambda order: self.policy.take(order),
            self._control_notice,
            self._partitions,
        )
        self.policy = MeshPolicy(self.plane, self.registry, self.agent_manager, self.rpc, lambda: self._rulings)
        self.pairing = self._make_pairing()
        self._search: DiscoveryService | None = None
        self._peer_cache: PeerCache | None = None
        self._tasks = Tasks(self._incidents)  # they end as soon as the node begins to leave

    @property
    def _identity(self) -> Identity:
        return self.credentials.identity

    @property
    def state_host(self) -> StateHost:
        return self._shared or self.begin_state()[0]

    @property
    def coordination(self) -> Coordination:
        return self._coordination or self.begin_state()[1]

    def begin_state(self) -> tuple[StateHost, Coordination]:
        """Create and start what ``delays_state`` has left out, if anything. Call this on the event loop."""
        if self._shared is None or self._coordination is None:
            load_state()
            self._shared = self._make_shared()
            self._coordination = self._make_coordination()
            self._shared.start()
        return self._shared, self._coordination

    def _has_majority(self) -> bool | None:
        return None if self._shared is None else self._shared.has_majority()

    def _report(self, incident: Incident) -> None:
        """Record an incident in the audit log, and report it to the user. All incidents of this node pass here."""
        self.auditor.incident(incident)
        self._tell_user(incident)

    def _make_data_plane(self) -> DataPlane:
        return DataPlane(
            loop=self._loop,
            transports=self._planes.transports,
            node_id=self._identity.node_id,
            incarnation=self.record.incarnation,
            window_bytes=self.config.window_bytes,
            max_message_bytes=self.config.max_message_bytes,
            idle_link_s=self.config.idle_link_s,
            incidents=self._incidents,
            peer_disconnected=self.control.disconnected,
            find=self.control.find,
            access=self.access,
            sealer=self.sealer,
            least_wait_s=self.config.effective_timings.least_wait_s,
            idle_interval_s=idle_interval_s(self.config.effective_timings.heartbeat_interval_s),
        )

    def _wall_ms(self) -> int:
        return self._planes.transports.wall_ns() // 1_000_000

    @cached_property
    def _rulings(self) -> Rulings:
        return self.credentials.open_rulings()

    def _revocation_of(self, node_id: str) -> str:
        """Why a node that is still listed was revoked; "" if it was not. Raises ``KeystoreError``."""
        identity = self._identity
        certificate = self.registry.certificate_of(node_id)
        self._rulings.refresh()
        verifier = Verifier(identity.mesh_id, identity.authority_public, self._rulings)
        return verifier.revocation_of(certificate) if certificate else ""

    def _control_notice(self, notice: ControlNotice) -> None:
        """Handle a notice before the registry gets it."""
        self.auditor.control_notice(notice)
        self.inventory.control_notice(notice)
        if isinstance(notice, RolesNotice):
            self._role_changes = notice.changes
            self.access.rights_changed()
        elif isinstance(notice, RelaysNotice):
            self.record = self.record.changed(via=notice.via)
            self.registry.table.update_self(self.record)
            with suppress(KeystoreError):  # only ``zmesh invite`` reads it, for a warning
                self._tell_neighbours()
        elif isinstance(notice, PeerNotice):
            self._check_roles(notice.event.record.node_id, notice.event.record.certificate)

    def _check_roles(self, node_id: str, certificate: bytes) -> None:
        """Decide again about what is open if a node is about to be listed with a certificate that has other roles."""
        before = self.registry.certificate_of(node_id)
        if before and before != certificate and self._roles_of(node_id, before) != self._roles_of(node_id, certificate):
            self._loop.call_soon(self.access.rights_changed)

    def _make_durable(self) -> DurableMessages:
        config = self.config
        return DurableMessages(
            self.plane,
            self.credentials.journal,
            link_to=self.rpc.link_to,
            limit_bytes=config.durable_limit_bytes,
            inbox_limit_bytes=config.durable_inbox_limit_bytes,
            attempts=config.durable_attempts,
            silence_s=config.durable_silence_s,
            takeover_s=config.durable_takeover_s,
        )

    def _make_messenger(self) -> AgentManager:
        return AgentManager(
            self.plane,
            self._planes.seal,
            self.registry,
            self.durable,
            request_timeout_s=self.config.request_timeout_s,
            handler_concurrency=self.config.handler_concurrency,
            member_absence_s=self.config.durable_absence_s,
            agents_changed=self._agents_changed,
            announce_publisher=lambda: self._change_record(publishes=True),
            control=self.control,
            peers=self.initial_sync,
        )

    def _make_shared(self) -> StateHost:
        from zmesh.state.state import StateHost

        return StateHost(
            self.plane,
            self.registry,
            self.credentials,
            self.config,
            self.rpc.link_to,
            announce=self._change_record,
            peers=self.initial_sync,
        )

    def _count_expected(self) -> tuple[int, bool]:
        """How many nodes should answer soon, and whether they run on this machine.

        These are the other nodes of this machine. If there are none, it is one if an address elsewhere is known, or
        if the mesh has other machines and this node searches for them.
        """
        own = self._identity.node_id
        neighbours = sum(node.node_id != own for node in self.credentials.local_nodes())
        if neighbours:
            return min(neighbours, MAX_NEIGHBOURS), True
        try:
            searches = self.config.mdns or self.config.discover
            others = self._given() or (not self.credentials.is_alone() and (searches or self.credentials.remembered()))
        except KeystoreError:
            others = False  # no addresses are remembered; this was reported at the start
        return int(bool(others)), False

    def _make_pairing(self) -> Pairing:
        return Pairing(
            greeting=Greeting(self._identity.node_id, self._identity.mesh, self._identity.mesh_id),
            incarnation=self.record.incarnation,
            given=[parse_peer_address(address) for address in self.config.bootstrap],
            listen_on=(
                parse_address(self.config.listen or "*")[0],
                self._planes.local_address[1] + PORTS_PER_NODE,
            ),
            is_alone=self.credentials.is_alone,
            invite=self.invite,
            update_pairing_port=self._update_pairing_port,
            incidents=self._incidents,
            least_wait_s=self.plane.runtime.least_wait_s,
        )

    async def _update_pairing_port(self, port: int) -> None:
        if self._search is not None:
            await self._search.update_pairing_port(port)

    def invite(
        self, valid_s: float = 3600.0, free_name: str | None = None, roles: Sequence[str] = (), machines: int = 1
    ) -> str:
        """See ``AgentNetwork.invite``."""
        check_seconds(valid_s=valid_s or 0.0)
        addresses = self.info().addresses[:MAX_INVITATION_ADDRESSES]
        join = self.credentials.authority().create_invitation(
            self.plane.runtime.wall_ms(),
            int(valid_s * 1000),
            addresses,
            free_name=free_name,
            roles=roles,
            machines=machines,
        )
        if roles:
            self._tasks.spawn(self._warn_of_roles(tuple(roles)))
        return join

    async def _warn_of_roles(self, roles: Sequence[str]) -> None:
        with suppress(KeystoreError):
            for warning in await in_thread(lambda: role_warnings(roles, named_roles(self.credentials.open_rulings()))):
                logger.warning("%s", warning)

    async def administer(
        self, decide: Callable[[Administration, Mapping[str, bytes], int], Outcome], timeout_s: float
    ) -> Outcome:
        """Have this machine's share in the authority decide something, tell the mesh, and find out who has it."""
        check_seconds(timeout_s=timeout_s)
        certificates = {record.node_id: record.certificate for record in self.registry.records_up()}

        def act() -> Outcome:
            return decide(self.credentials.administration(), certificates, self.plane.runtime.wall_ms())

        try:
            outcome = await in_thread(act)
        except UnknownNode:  # another holder of the authority may know it
            await self.initial_sync.wait_until_complete()
            await self.inventory.listing(timeout_s)
            certificates = {record.node_id: record.certificate for record in self.registry.records_up()}
            outcome = await in_thread(act)
        self.control.refresh_rulings()
        await self.initial_sync.wait_until_complete()
        reach = await self.reach.wait(timeout_s, concerns=outcome.concerns, ignored=outcome.ignored())
        return replace(outcome, reach=reach)

    async def apply_policy(self, text: bytes, *, is_observed: bool, timeout_s: float) -> PolicyStatus:
        """See ``AgentNetwork.apply_policy``."""
        present = self.registry.names()

        def act() -> PolicyOrder:
            now_ms = self.plane.runtime.wall_ms()
            return self.credentials.administration().put_policy(text, present, now_ms, is_observed=is_observed)

        order = await in_thread(act)
        self.control.refresh_rulings()
        status, reach = await asyncio.gather(
            self.policy.wait_until_everywhere(order.number, timeout_s), self.reach.wait(timeout_s)
        )
        # A node can have a policy, and fail to read it.
        reach = reach.without(status.missing, "refused", "has not put it in force: 'zmesh doctor' says why")
        return replace(status, reach=reach, warnings=await self.inventory.warnings() if text else ())

    def problems(self) -> list[Incident]:
        """See ``AgentNetwork.problems``."""
        return sorted((*self._incidents.problems(), *self._planes.problems()), key=lambda problem: problem.at_ms)

    def statistics(self) -> Statistics:
        """See ``AgentNetwork.statistics``."""
        plane = self.plane
        unfinished = self.maintenance.unfinished()
        is_voter, leader = (False, "") if self._shared is None else self._shared.strong_membership()
        status = self._partitions.status
        return replace(
            plane.runtime.statistics.frozen(),
            handlers_running=unfinished.handlers,
            messages_queued=unfinished.queued,
            unacknowledged=unfinished.unacknowledged,
            peers_connected=sum(link.is_reachable for link in plane.links.all()),
            durable_outbox_bytes=self.durable.outbox.held_bytes if self.durable.outbox is not None else 0,
            durable_inbox_bytes=self.durable.inbox.held_bytes if self.durable.inbox is not None else 0,
            is_strong_leader=is_voter and leader == self.record.node_id,
            is_strong_follower=is_voter and leader not in ("", self.record.node_id),
            is_strong_leaderless=is_voter and not leader,
            request_times=plane.requests.times.frozen(),
            loop_delays=plane.runtime.loop_delays.frozen(),
            refused_by_policy=self.access.refused_total,
            refused_if_enforced=self.access.observed_total,
            refused_connections=self.auditor.refused_connections(),
            audit_unsigned_s=self.auditor.unsigned_s,
            nodes_missing=len(status.missing),
            is_in_minority=status.has_majority is False,
            lost_superseded=plane.runtime.losses.log.counts[LossCause.SUPERSEDED],
            lost_too_large=plane.runtime.losses.log.counts[LossCause.TOO_LARGE],
            jobs_done=plane.runtime.ended_jobs["done"],
            jobs_failed=plane.runtime.ended_jobs["failed"],
        )

    async def ping(self, node_id: str, timeout_s: float) -> float:
        """See ``AgentNetwork.ping``."""
        if node_id not in self.registry.names() and node_id != self.record.node_id:
            raise UsageError(f"no node {node_id!r} is in the mesh{nearest(node_id, self.registry.names())}")
        began = self.plane.runtime.clock()
        if node_id != self.record.node_id:
            try:
                async with asyncio.timeout(timeout_s):
                    await self.rpc.link_to(node_id).flush_control_messages()
            except TimeoutError:
                raise RequestTimeout(f"node {node_id} did not answer within {timeout_s:g} s") from None
        return self.plane.runtime.clock() - began

    def _make_coordination(self) -> Coordination:
        from zmesh.coordinator.coordination import Coordination

        return Coordination(
            self.state_host.strong.client,
            self.plane,
            self.registry,
            self.agent_manager,
            self.config.request_timeout_s,
            self.config.effective_timings.dead_after_s,
            self._partitions,
        )

    def _make_maintenance(self) -> Drainer:
        return Drainer(
            self.plane,
            self.registry,
            self.agent_manager.local,
            lambda: self.coordination,
            lambda: 0 if self._coordination is None else self._coordination.unfinished,
            self.rpc,
            announce=lambda is_on: self._change_record(maintenance=is_on),
            settling_s=self._settling_s,
        )

    # -- start and stop ------------------------------------------------------------------------------------------------

    async def start(self, addresses: Sequence[str]) -> None:
        """Start serving, and looking for other nodes."""
        await self.policy.start(self._planes.policy())
        identity = self._identity
        self._addresses = addresses
        self.record = self.record.changed(
            strong=StrongPart.NONE if self._shared is None else self._shared.part,
            voter_preference=_tenure_of(self.config, is_worker=self.record.voter_preference == VoterPreference.WORKER),
            voter_count=self.config.voter_count or 0,
        )
        self.record = replace(self.record, supports_rulings=True, max_unicast_bytes=self.config.max_message_bytes)
        self.registry.table.add_self(
            self.record, self.record.hosts[0] if self.record.hosts else "", identity.fingerprint
        )
        self._planes.start_control(self.record, self.plane.runtime.timers)
        self.plane.start()
        self.auditor.start()
        self.agent_manager.groups.start()
        if self.config.client:
            self.agent_manager.groups.trees.act_as_client()
        await self.durable.start()
        if self._shared is None:
            self._late_start = LazyStart(self.plane, lambda: self.state_host.channel)
        else:
            self._shared.start()
        self._files.start()
        if self.config.node_id is None and not self.config.client:
            self.plane.runtime.tasks.spawn(report_messages_elsewhere(self.credentials.idle_journals, self._incidents))
        self._search = self._planes.new_search(
            self.record,
            self._given(),
            self._hosts_changed,
            self._incidents,
            self.pairing.heard,
        )
        await self._search.start()
        self._dial_neighbours()
        self._peer_cache = self._make_peer_cache(has_bootstrap=bool(self._given()))
        self._peer_cache.start()
        self._tell_neighbours()
        renew = partial(
            self.credentials.keep_renewed,
            client=self.config.client,
            renewed=self._certificate_renewed,
            incidents=self._incidents,
            issuers=self._authority_holders,
            timers=self.plane.runtime.timers,
        )
        self._tasks.supervise("renewal of the certificate", renew)
        if not self.config.client:
            self._tasks.supervise("check of the disk", self._watch_disk)
        if not self.config.client and identity.certificate:  # a simulated node has none
            self._tasks.supervise("inventory", self.inventory.keep)
        if (directory := self.credentials.directory) is not None:
            from zmesh.node.files.redaction import StoppedNodeCleaner  # see ``zmesh/state/lazy_start.py``

            cleaner = StoppedNodeCleaner(
                identity.node_id, directory, self.state_host, self.access, self._roles_of, self._incidents
            )
            self._tasks.supervise("cleaning of stopped nodes' files", cleaner.keep)

    async def _watch_disk(self) -> None:
        home = str(self.config.home)
        reason = (
            f"the disk of {home} is full, so new durable messages and values cannot be stored: free space there. "
            "'zmesh dead-letters list --waiting' shows the messages that wait on it"
        )
        while True:
            if await self.credentials.is_disk_full():
                self._incidents.begin(IncidentKind.DISK_FULL, source=home, reason=reason)
            else:
                self._incidents.end(IncidentKind.DISK_FULL, source=home)
            await self.plane.runtime.timers.sleep_intervals(DISK_CHECK_PULSES)

    def _given(self) -> tuple[str, ...]:
        """The addresses of other nodes that the user or a join string has given."""
        return tuple(dict.fromkeys((*self._addresses, *self.config.bootstrap, *self.credentials.addresses)))

    def _make_peer_cache(self, *, has_bootstrap: bool) -> PeerCache:
        return PeerCache(
            self.credentials,
            self.registry,
            node_id=self.record.node_id,
            dial=self.control.dial,
            look=self._dial_neighbours,
            incidents=self._incidents,
            awaited=lambda: self.control.awaited() | self.missing_ways.peers(),
            has_bootstrap=has_bootstrap,
            news=self.plane.runtime.timers.wake_event(),
        )

    def _dial_neighbours(self) -> None:
        """Connect to the other nodes of this key directory. They run on this machine, and need no discovery."""
        neighbours = [node for node in self.credentials.local_nodes() if node.node_id != self.record.node_id]
        for neighbour in neighbours[:MAX_NEIGHBOURS]:
            self.control.dial([parse_peer_address(address) for address in neighbour.addresses], persistent=False)

    async def meet_neighbours(self) -> None:
        """For a node that is alone: meet a node that has started on this machine since ``PeerCache`` has looked."""
        if self.initial_sync.are_met() and self.credentials.local_nodes():
            self._dial_neighbours()
            with suppress(RequestTimeout):
                await self.registry.wait_for_others(self.plane.runtime.with_min_wait(NEIGHBOUR_S))

    def _take_incident(self, incident: Incident) -> None:
        if incident.kind == IncidentKind.FOREIGN_MESH:
            self.pairing.refused_at(incident.source)
        elif incident.kind in HALF_CONNECTED and not self.is_leaving:
            rest = partial(self.plane.runtime.timers.sleep_intervals, 1)
            self._tasks.spawn(self.missing_ways.keep_telling(self._tell_neighbours, rest), "note of a missing way")
        self._report(incident)

    async def wait_until_found(self, addresses: Sequence[str], *, allow_other_mesh: bool) -> None:
        """Wait up to ``JOIN_PATIENCE_S`` until a node answers at the given addresses, and then until it is met.

        Raises ``InvitationError`` if another mesh answers there and no node of this mesh has been found. With
        ``allow_other_mesh``, that is only reported.
        """
        given = tuple(dict.fromkeys((*addresses, *self._given())))
        if not given:
            await self._meet_listed()
            return
        found = asyncio.create_task(self._meet_given())
        refused = asyncio.create_task(self.pairing.refused_everywhere(given))
        try:
            await asyncio.wait((found, refused), return_when=asyncio.FIRST_COMPLETED)
            # A member of a mesh of several machines may have an outdated address in its settings: it waits for the
            # others.
            if (refused.done() or self.credentials.is_alone()) and self.registry.is_alone:
                await self._check_other_mesh(given, allow_other_mesh=allow_other_mesh)
            if not (refused.done() and allow_other_mesh):
                await found
        except RequestTimeout:
            self._report_silence(given)
        finally:
            refused.cancel()
            found.cancel()
            await asyncio.gather(found, refused, return_exceptions=True)

    async def _meet_given(self) -> None:
        """Raises ``RequestTimeout``."""
        try:
            await self.registry.wait_for_nodes(2, self._join_wait_s)
        except RequestTimeout:
            if not self.control.awaited():
                raise
            await self.initial_sync.wait()  # over a slow line, an introduction takes several seconds
            await self.registry.wait_for_nodes(2, 0.0)

    async def _meet_listed(self) -> None:
        """Give the nodes listed by a catalog or the DNS a moment to answer."""
        if not self.config.discover or self._search is None:
            return
        with suppress(TimeoutError, RequestTimeout):
            async with asyncio.timeout(self._join_wait_s):
                if await self._search.wait_for_listing():
                    await self.registry.wait_for_nodes(2, self._join_wait_s)

    async def _check_other_mesh(self, given: Sequence[str], *, allow_other_mesh: bool) -> None:
        found = await self.pairing.other_mesh_at(given)
        if found is None:
            return
        address, mesh = found
        if not allow_other_mesh:
            raise InvitationError(how_to_join(address, mesh, by_program=True))
        if not mesh.door:  # if it has a door, this node asks there to be admitted, and shows a code
            reason = how_to_join(address, mesh, by_program=False)
            self._incidents.report(IncidentKind.OTHER_MESH, source=address, reason=reason, always=True)

    async def other_mesh_at(self, address: str) -> NearbyMesh | None:
        """See ``AgentNetwork.other_mesh_at``."""
        place = parse_peer_address(address)
        if any(place == (node.address, node.port) for node in self.registry.nodes(NodeStatus.ACTIVE)):
            return None
        self.control.dial([place], persistent=False)
        with suppress(TimeoutError):
            async with asyncio.timeout(self._join_wait_s):
                await self.pairing.refused_everywhere([address])
        found = await self.pairing.other_mesh_at([address])
        return None if found is None else found[1]

    def _report_silence(self, given: Sequence[str]) -> None:
        if self.control.statistics().incidents.keys() & ANSWERS:
            return  # a node answered, and refused or has no way back, and the user was told why
        places = ", ".join(given)
        reason = f"no node has answered at {places} within {self._join_wait_s:g} s; this node keeps trying"
        self._incidents.report(IncidentKind.NOBODY_ANSWERED, source=places, reason=reason, always=True)

    async def finish(self, leaving: asyncio.Task[Any] | None) -> None:
        """End the work of this node, and deliver pending messages.

        ``leaving`` is the task that waits for this. It may be the task of a handler.
        """
        self.is_leaving = True
        await self._tasks.close()
        drain_s = self.plane.runtime.with_min_wait(DRAIN_TIMEOUT_S)
        if self._coordination is not None:
            await self._coordination.leave(drain_s)
        if self._shared is not None:
            await self._shared.step_down()
        await self.durable.drain_and_transfer(drain_s)
        self.durable.stop_delivering()
        await self.plane.mailboxes.stop_handlers(leaving)  # their last writes still reach other nodes
        await self.agent_manager.groups.leave_mesh(drain_s)
        if self._shared is not None:
            await self._shared.leave()
        self.policy.leave()
        if not self.config.client:
            await self.inventory.leave()
        left = await flush_links(self.plane, self.registry, drain_s)
        if left:
            # Some records belong to no agent. Lost messages of agents are reported separately, each with its cause.
            logger.info("left the mesh with %d records that were not acknowledged", left)

    async def close(self, leaving: asyncio.Task[Any] | None) -> None:
        """Say goodbye to the mesh, and close everything, also if a part fails. ``leaving`` is that of ``finish``."""
        try:
            if failures := await do_all(self._closing_steps(leaving)):
                self._planes.abort()
                raise failures[0]
            await self._planes.close()
        finally:
            self.credentials.release()

    async def abandon(self) -> None:
        """Close a node whose start has failed at any step. Parts that never started may fail to close."""
        self.is_leaving = True
        limit_s = self.plane.runtime.with_min_wait(ABANDON_STEP_S)
        steps = [self._tasks.close, *self._closing_steps(None), self._planes.abort, self.credentials.release]
        for failure in await do_all(steps, limit_s):
            logger.debug("a part of a node that could not start has failed to close", exc_info=failure)

    def _closing_steps(self, leaving: asyncio.Task[Any] | None) -> list[Callable[[], object] | None]:
        farewell = PeerLost("this node has left the mesh")
        return [
            self._files.close,
            None if self._peer_cache is None else self._peer_cache.stop,
            None if self._search is None else self._search.stop,
            self.pairing.close,
            self._coordinator.close,
            self._partitions.close,
            self.maintenance.close,
            self.agent_manager.health.close,
            partial(self.agent_manager.groups.close, farewell),
            partial(self.durable.leave, farewell),
            partial(self.agent_manager.close, farewell),
            lambda: None if self._shared is None else self._shared.close(farewell),  # a client may create it until then
            None if self._late_start is None else self._late_start.close,
            partial(self.plane.close, leaving),
            self.durable.close,
            self._planes.stop_control,
            self.auditor.close,
            self.registry.close,
        ]

    # -- this node's record --------------------------------------------------------------------------------------------

    def info(self) -> NetworkInfo:
        """See ``AgentNetwork.info``."""
        identity = self._identity
        port = self.record.introduction_port
        hosts = [host for host in self.record.hosts if not is_loopback(host)] or self.record.hosts
        more = [(host, port) for host, port in self.record.more_addresses if not is_loopback(host)]
        addresses = [*((host, port) for host in hosts), *more]
        return NetworkInfo(
            node_id=identity.node_id,
            mesh=identity.mesh,
            mesh_id=identity.mesh_id,
            fingerprint=identity.fingerprint,
            incarnation=self.record.incarnation,
            addresses=tuple(endpoint_of(*address) for address in addresses),
            discovery=self._ways(),
            has_authority=self.credentials.has_authority(),
            is_client=self.config.client,
            has_policy=self.policy.is_in_force,
            certificate_end_ms=identity.vouched_until_ms if identity.certificate else 0,
            relays=tuple(via.relay for via in self.record.via),
        )

    def _ways(self) -> dict[str, str]:
        return self._search.states() if self._search is not None else {}

    def _note_shared_id(self, agent_id: int, other: str) -> None:
        self.plane.runtime.tasks.spawn(self._report_shared_id(agent_id, other))

    async def _report_shared_id(self, agent_id: int, other: str) -> None:
        await asyncio.sleep(self._settling_s)  # the old node of an agent that moves closes it, perhaps unknown here yet
        if any(agent_id not in self.registry.agents_of(node) for node in (self.record.node_id, other)):
            return
        is_ours = self.registry.home_of(agent_id) == self.record.node_id
        owner, second = ("this node", f"node {other}") if is_ours else (f"node {other}", "this node")
        reason = (
            f"agent {agent_id} is registered on {owner}, and later also on {second}: other nodes send its messages "
            f"only to {owner}. Give each agent an id of its own, or register them without one: they can share a "
            "capability"
        )
        self._incidents.report(IncidentKind.SHARED_AGENT_ID, source=other, reason=reason, always=True)

    def _agents_changed(self, agents: tuple[AgentRecord, ...]) -> None:
        self._change_record(agents=agents)

    def _hosts_changed(self, hosts: tuple[str, ...], more: tuple[tuple[str, int], ...]) -> None:
        self._change_record(hosts=hosts, more_addresses=more)
        with suppress(KeystoreError):  # the disk is full, which is reported
            self._tell_neighbours()

    def _tell_neighbours(self) -> None:
        """Note in the key directory where this node is. Programs here may not reach an advertised address."""
        info = self.info()
        host, port = self._planes.local_address
        # A node that listens at one address and announces another may be meant to be reached through a proxy.
        is_needed = self.record.more_addresses or (self.config.advertise and host == "127.0.0.1")
        inside = [endpoint_of(host, port)] if is_needed else []
        addresses = tuple(dict.fromkeys((*info.addresses, *inside)))
        self.credentials.announce(addresses, info.relays, self.missing_ways.own_reason())

    def bump_incarnation(self, above: int) -> None:
        """Take a greater incarnation, because the mesh remembers a later start of this node."""
        if above < self.record.incarnation:
            return
        take_later_number(self.credentials, above, self._incidents)
        if self.credentials.incarnation != self.record.incarnation:
            self.plane.set_incarnation(self.credentials.incarnation)
            self._change_record(incarnation=self.credentials.incarnation)
            self.coordination.renumbered()

    def _certificate_renewed(self) -> None:
        self._check_roles(self._identity.node_id, self._identity.certificate)
        self._change_record(certificate=self._identity.certificate, authority=self.credentials.authority_part())

    def authority_members(self) -> list[AuthorityMember]:
        """See ``AgentNetwork.authority``."""
        up = {record.node_id: record.authority for record in self.registry.records_up()}
        there = {name: part for name, part in up.items() if part}
        others = [ruling for ruling in holders(self.credentials.open_rulings()) if ruling.name not in there]
        return [
            *(
                AuthorityMember(node_id=name, is_founding=part is AuthorityPart.FOUNDING, is_there=True)
                for name, part in sorted(there.items())
            ),
            *(
                AuthorityMember(node_id=ruling.name, is_founding=not ruling.certificate, is_there=ruling.name in up)
                for ruling in others  # a running node takes some seconds to announce its new share
            ),
        ]

    def _authority_holders(self) -> list[CertificateIssuer]:
        """The other nodes that can certify this machine and whose addresses are known."""
        return [
            CertificateIssuer(
                address,
                record.authority is AuthorityPart.FOUNDING,
                None
                if self.registry.table.direct_address_of(record.node_id)
                else partial(self.control.port_forwards, record),
            )
            for record in self.registry.records_up()
            if record.authority and (address := self.registry.address_of(record.node_id))
        ]

    def _change_record(self, **changes: Unpack[RecordChanges]) -> None:
        changes.setdefault(
            "agents", self.agent_manager.records()
        )  # a change of the agents may be waiting to be announced
        self.control.update_record(**changes)
        self.plane.runtime.timers.wake()
        before = self.record
        self.record = self.record.changed(**changes)
        self.auditor.own_record_changed(before, self.record)
        self.registry.table.update_self(self.record)
