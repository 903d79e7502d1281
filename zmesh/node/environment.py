"""The interfaces between a node and its environment: keys and files, the control plane, transports, and discovery.

``Node`` and its components access sockets, threads, files and clocks only through these interfaces. That is why a whole
node can run in the simulator.

The *control plane* runs handshakes and heartbeats, and the *data plane* carries messages. An ``Environment`` provides
both, so ``AgentNetwork`` takes it as the argument ``planes``. Its ``claim_home`` returns a ``NodeHome``, and then its
``open`` returns an ``OpenEnvironment``, which leads to the other interfaces. The default implementation is in
``zmesh/node/real_environment.py``. The simulated implementation is in ``zmesh/testing/environment/``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol, Unpack

from zmesh.base.config import NetworkConfig
from zmesh.base.incidents import Incident, IncidentLog
from zmesh.base.process.timers import Timers
from zmesh.base.records import AuthorityPart, NodeRecord, RecordChanges
from zmesh.base.statistics import ControlStatistics
from zmesh.coordinator.machine_drain import DrainHome
from zmesh.messaging.durable.groups.quorum import QuorumHome
from zmesh.messaging.durable.tables import MessageStorage
from zmesh.node.revival.machine_home import MachineHome
from zmesh.registry.control_events import ControlNotice
from zmesh.registry.discovery.addresses import Announcement
from zmesh.registry.protocol.copies import Home
from zmesh.security.auditing.log import AuditFiles, AuditWriter
from zmesh.security.ca.administration import Administration
from zmesh.security.ca.authority import Authority
from zmesh.security.ca.inventory import Inventory
from zmesh.security.crypto.certificates import Identity
from zmesh.security.policy.signed import PolicyOrder
from zmesh.security.rulings_file import Rulings
from zmesh.state.storage import StateStorage, VoterMemory
from zmesh.transport.interfaces import BroadcastSigning, Loads, Transports


class CertificateIssuer(NamedTuple):
    """A node that can issue certificates to others."""

    # The address has the form "tcp://HOST:PORT".
    address: str
    # This is True if the node has the root CA key, and False if the root CA has delegated authority to it.
    is_founding: bool
    # If the node cannot be reached directly, this returns local addresses that forward to it through relays.
    port_forwards: Callable[[], Awaitable[Sequence[str]]] | None = None
    # A renewal that is not urgent waits this long, so that the members of a large mesh do not all ask at once.
    wait_s: float = 0.0


class NodeHome(QuorumHome, DrainHome, Protocol):
    """A node's keys and files. No other process can use the node's name until ``release`` is called."""

    @property
    def identity(self) -> Identity:
        """The node's name, keys and certificate. It changes when the certificate is renewed."""

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses of other nodes, as listed in the invitation to join the mesh."""

    @property
    def directory(self) -> Path | None:
        """The directory of the node's files, or None if the node does not use a real disk."""

    @property
    def journal(self) -> MessageStorage | None:
        """The storage of durable messages; None if there is none."""

    @property
    def state(self) -> StateStorage | None:
        """The storage of the shared state; None if it is not stored."""

    @property
    def machine(self) -> MachineHome | None:
        """The directories of the machine's other nodes; None if it keeps none."""

    @property
    def is_revived(self) -> bool:
        """Whether another node runs this stopped node, to hand its data over."""

    @property
    def audit(self) -> AuditFiles | None:
        """This machine's audit log; None if there is none."""

    @property
    def voters(self) -> VoterMemory:
        """The stored list of the last known Raft voters. All nodes of this machine share the list."""

    def raft_group_and_founder(self) -> tuple[bytes, str]:
        """Return the Raft group's id and the name of the group's first node.

        Call this only on the machine that created the mesh. This does blocking I/O, and may raise ``KeystoreError``.
        """

    def identify(self) -> Home:
        """Return what tells this home directory from its copies, and those from other homes. This does blocking I/O."""

    def idle_journals(self) -> Mapping[str, Path]:
        """Return the durable-message files of this machine's stopped nodes, by node name. This does blocking I/O."""

    @property
    def incarnation(self) -> int:
        """The time at which this node started, in ms since the epoch. The value increases with every restart."""

    def bump_incarnation(self, above: int) -> int:
        """Increase ``incarnation`` past both its current value and ``above``, and return the new value.

        Raises ``KeystoreError`` on failure.
        """

    def has_authority(self) -> bool:
        """Whether this machine has the root CA key. ``authority_part`` also reports a delegated CA."""

    def authority(self) -> Authority:
        """Return the certificate authority, which issues invitations. Raises ``KeystoreError`` on a non-CA machine."""

    def open_audit_log(self, on_error: Callable[[str], None]) -> AuditWriter | None:
        """Return a writer for this machine's audit log, if there is one. ``AuditLog`` explains ``on_error``."""

    def open_rulings(self) -> Rulings:
        """Open the stored rulings, such as revocations. This does blocking I/O, and may raise ``KeystoreError``."""

    def administration(self) -> Administration:
        """Return the part of the certificate authority that decides who is a member.

        This does blocking I/O. Raises ``KeystoreError`` if this machine is not a CA.
        """

    def inventory(self) -> Inventory | None:
        """Return the locally stored list of the mesh's machines, or None if there is no such list.

        This does blocking I/O. Raises ``KeystoreError``.
        """

    def remembered(self) -> tuple[str, ...]:
        """The addresses of members from the last run, as "tcp://HOST:PORT". Raises ``KeystoreError``."""

    async def remember(self, addresses: Sequence[str]) -> None:
        """Store addresses of members for the next start. Raises ``KeystoreError``."""

    def announce(self, addresses: Sequence[str], relays: Sequence[str] = (), one_way_advice: str = "") -> None:
        """Tell the other nodes of this machine how to reach this node: at ``addresses``, or through ``relays``.

        ``one_way_advice`` tells the user what to do if this node and a peer can connect in only one direction.
        """

    def authority_part(self) -> AuthorityPart:
        """Return this machine's CA role: root CA, delegated CA, or none. This does blocking I/O."""

    async def keep_renewed(
        self,
        *,
        client: bool,
        renewed: Callable[[], None],
        incidents: IncidentLog,
        issuers: Callable[[], Sequence[CertificateIssuer]],
        timers: Timers,
    ) -> None:
        """Renew the node's certificate whenever renewal is due. Runs until it is cancelled.

        ``issuers`` returns the nodes to ask for a new certificate. ``renewed`` is called whenever ``self.identity`` or
        ``self.authority_part()`` changes. ``client`` is true for a short-lived node (``NetworkConfig.client``).
        """

    async def is_disk_full(self) -> bool:
        """Whether the disk of the node's files has no room for new data."""

    def release(self) -> None:
        """Unlock the node's name, so that another process can use the name. A second call does nothing."""


class ControlPlaneApi(Protocol):
    """The interface from ``Node`` to the control plane. All methods are safe to call from the event loop's thread."""

    def update_record(self, **changes: Unpack[RecordChanges]) -> None:
        """Change this node's membership record, and announce it to the mesh."""

    def dial(self, addresses: Sequence[tuple[str, int]], persistent: bool) -> None:
        """Connect to the nodes at these addresses. With ``persistent``, retry until one answers."""

    def expect_joins(self, node_ids: Sequence[str]) -> None:
        """Tell the control plane that these nodes are about to join, so that it can admit them all at once."""

    def find(self, node_id: str) -> None:
        """Start searching for a network route to a member. A ``ControlNotice`` reports the result."""

    def refresh_rulings(self) -> None:
        """Check this machine's files for new rulings, such as revocations, and announce those rulings to the mesh."""

    def rulings_digest(self) -> int:
        """Return a digest of the rulings, such as revocations, that this node enforces."""

    def admitted_certificate_of(self, node_id: str) -> bytes:
        """Return the certificate with which a node may connect now, or b"". The registry can lag behind it."""

    def check(self, node_id: str, *, is_connected: bool = False) -> None:
        """Check whether a member that acknowledges no messages is reachable.

        ``is_connected`` says whether the data connection to the member is up.
        """

    def disconnected(self, node_id: str) -> None:
        """Check whether a node is alive after a data connection to it broke."""

    async def ask_to_dial(self, node_id: str) -> str | None:
        """Ask a member to dial this node directly.

        Returns "" on success, an error message on failure, or None if the member does not answer.
        """

    async def port_forwards(self, record: NodeRecord) -> Sequence[str]:
        """Return local addresses that forward connections to a member through relays. Forwarding lasts 30 seconds."""

    def report_loads(self, loads: Loads) -> None:
        """Set the agent loads that this node's heartbeats report. Only the 8 busiest agents are included."""

    def loads_of(self, node_id: str) -> Loads:
        """Return the agent loads from a node's last heartbeat. The result is empty if there is no such heartbeat."""

    def last_heard_ms(self, node_id: str) -> int | None:
        """The time of a node's last sign of life, in ms since the epoch."""

    def may_be_busy(self, node_id: str) -> bool:
        """Whether a member that has stopped sending heartbeats could be busy rather than dead.

        This applies to members that serve functions, because a function can stall its process. The result is False if
        there is other evidence of a failure, such as a port that no longer accepts connections.
        """

    def longest_stall_s(self) -> float:
        """Return an upper bound on this node's longest stall: a period in which it was unable to send heartbeats."""

    def shortage_flags(self) -> int:
        """Return the resources that this node lacks now, file descriptors or CPU time, as ``Shortage`` flags."""

    def cpu_wait_s(self) -> float:
        """Return the total time for which the calling thread has waited for a CPU, or 0 if that is unknown."""

    def awaited(self) -> set[str]:
        """Return the names or addresses of the nodes that are expected to appear in the registry soon.

        The control plane has found these nodes, but has not reported them yet. Unreachable nodes are excluded.
        """

    def stalled_seeds(self) -> set[str]:
        """Return the addresses of seed nodes that seem frozen: they accepted a connection, but did not answer."""

    def statistics(self) -> ControlStatistics:
        """Return the control plane's counters."""


class DiscoveryService(Protocol):
    """Finds other nodes, and connects to them."""

    async def start(self) -> None:
        """Start discovering nodes. This does not raise on system or network errors."""

    async def stop(self) -> None:
        """Stop searching."""

    async def wait_for_listing(self) -> bool:
        """Wait until a discovery server reports other nodes, and return True.

        Returns False once every server has either failed or reported no other nodes.
        """

    def has_possible_copy(self) -> bool:
        """Whether a node that is no member is announced under a name of this machine, but runs elsewhere."""

    async def update_pairing_port(self, port: int) -> None:
        """Announce the port on which this node accepts requests to join the mesh. Pass 0 if it accepts none."""

    def states(self) -> dict[str, str]:
        """The status of each discovery method, as text for users."""


class OpenEnvironment(Protocol):
    """The sockets and threads of one running node."""

    @property
    def transports(self) -> Transports:
        """Creates the connections of the data plane, and provides the clocks."""

    @property
    def control(self) -> ControlPlaneApi:
        """The control plane."""

    @property
    def listen_host(self) -> str:
        """The IP address on which the node listens, or a wildcard."""

    @property
    def local_address(self) -> tuple[str, int]:
        """The address at which local programs reach the node. The advertised host and port may differ."""

    def problems(self) -> list[Incident]:
        """The current problems of the control plane and of the transports."""

    def incident_counts(self) -> Mapping[str, int]:
        """How often the control plane and the transports have reported each kind of incident."""

    @property
    def rulings(self) -> Rulings:
        """The rulings that the control plane enforces, even if it could not store them. Only it may refresh them."""

    def stored_policy(self) -> PolicyOrder | None:
        """Return the access policy at startup, with its number and author. A ``PolicyNotice`` reports each change."""

    @property
    def signer(self) -> BroadcastSigning:
        """Signs this node's broadcasts, and checks those of others."""

    def make_record(self) -> NodeRecord:
        """Create the initial membership record, with which this node describes itself to the mesh."""

    def new_discovery(
        self,
        record: NodeRecord,
        addresses: Sequence[str],
        hosts_changed: Callable[[tuple[str, ...], tuple[tuple[str, int], ...]], None],
        incidents: IncidentLog,
        nearby: Callable[[Announcement], None],
    ) -> DiscoveryService:
        """Create the discovery service. ``addresses`` lists the seed nodes.

        The service calls ``hosts_changed`` when this machine's IP addresses change. It calls ``nearby`` when it
        discovers a node that belongs to another mesh.
        """

    def start_control(self, record: NodeRecord, timers: Timers) -> None:
        """Start the control plane, and announce ``record`` to the mesh.

        The control plane watches ``timers`` to detect a blocked event loop.
        """

    async def stop_control(self) -> None:
        """Announce that this node leaves, and stop the control plane."""

    async def close(self) -> None:
        """Free the remaining resources. Call this last, after the node has closed its sockets."""

    def abort(self) -> None:
        """Close all sockets and free all resources immediately. This is safe at any stage of startup or shutdown."""


class Environment(Protocol):
    """Provides a node's keys and files, and opens its sockets."""

    async def claim_home(self, config: NetworkConfig) -> NodeHome:
        """Obtain the node's identity in the mesh, and return the node's keys and files.

        A cancelled call leaves nothing running. Raises ``InvitationError``, ``KeystoreError`` or ``ConfigurationError``
        on failure.
        """

    def open(self, config: NetworkConfig, home: NodeHome, notify: Callable[[ControlNotice], None]) -> OpenEnvironment:
        """Start listening. ``notify`` gets the control plane's notices, possibly on another thread.

        Raises ``ConfigurationError`` or ``AddressInUse``, without leaving anything open.
        """
