"""Assembles the ``Environment`` through which a real node runs on a simulated host.

The environment replaces everything that would touch the operating system: the node's home directory, its discovery of
other nodes, its control plane (membership) and its data plane (messages). Methods for features that the simulator
lacks, such as certificate renewal, do nothing. Start reading at ``SimulatedPlanes``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

from zmesh.base.config import NetworkConfig, membership_settings, parse_peer_address
from zmesh.base.incidents import Incident, IncidentLog
from zmesh.base.process.timers import Timers
from zmesh.base.records import AuthorityPart, NodeRecord
from zmesh.errors import KeystoreError, UsageError
from zmesh.node.environment import CertificateIssuer, NodeHome
from zmesh.node.revival.machine_home import MachineHome, Revival
from zmesh.registry.control_events import ControlNotice
from zmesh.registry.protocol.copies import Home
from zmesh.security.auditing.log import AuditFiles, AuditWriter
from zmesh.security.ca.administration import Administration
from zmesh.security.ca.authority import Authority
from zmesh.security.crypto.certificates import Identity
from zmesh.security.crypto.keys import signing_public_of
from zmesh.security.node_identities import RunningNode
from zmesh.security.policy.enforcer import machine_of
from zmesh.security.policy.signed import PolicyOrder
from zmesh.security.rulings_file import Rulings
from zmesh.state.storage import StateStorage, VoterMemory
from zmesh.testing.authority import (
    SimulatedRulings,
    administration_of,
    audit_log_of,
    certificate_of,
    mesh_id_of,
    rulings_of,
    signing_seed_of,
)
from zmesh.testing.environment.control_plane import (
    ControlProcess,
    SimulatedControl,
    SimulatedSignatures,
    home_of,
    is_control,
    key_of,
)
from zmesh.testing.environment.data_plane import (
    CARRIED,
    SimulatedTransports,
)
from zmesh.testing.loop import VirtualLoop
from zmesh.testing.storage.message_journal import SimulatedMessages
from zmesh.testing.storage.raft_replica import SimulatedReplicaStorage
from zmesh.testing.storage.shards import SimulatedShards
from zmesh.testing.world import Host

SEARCH_INTERVAL_S: Final = 1.0
# These stand in for two small files of a home directory. Their keys are simulated disks, so they survive restarts.
_VOTERS: Final[WeakKeyDictionary[object, Sequence[str]]] = WeakKeyDictionary()
_QUORUMS: Final[WeakKeyDictionary[object, dict[str, bytes]]] = WeakKeyDictionary()
# The disks of the home directories that are marked as drained.
_DRAINED: Final[WeakSet[object]] = WeakSet()
# The address files of running nodes, by process.
_ANNOUNCEMENTS: Final[WeakKeyDictionary[object, RunningNode]] = WeakKeyDictionary()


class SimulatedHome:
    """The ``NodeHome`` of a simulated node: its name, its keys and its storage."""

    addresses: tuple[str, ...] = ()
    # A simulated node has no files of an audit log.
    audit: AuditFiles | None = None

    def __init__(
        self,
        host: Host,
        mesh: str,
        *,
        is_client: bool,
        machine: MachineHome | None = None,
        revival: Revival | None = None,
    ) -> None:
        node_id = host.identity
        self._host = host
        self.incarnation = host.new_incarnation()
        self.machine = None if is_client else machine
        self.is_revived = revival is not None
        has_journal = not is_client and (revival is None or revival.has_journal)
        self.journal = SimulatedMessages(host) if has_journal else None
        self.state = None if is_client else StateStorage(SimulatedShards(host), SimulatedReplicaStorage(host))
        # The files that the nodes of a machine share are on the disk of its first host.
        self._home_disk = host.disk if machine is None else host.world.machine(host.name)[0].disk
        self.voters = VoterMemory(lambda: _VOTERS.get(self._home_disk, ()), self._remember_voters)
        self._founder = next(iter(host.world.hosts.values())).identity
        self.identity = Identity(
            node_id=node_id,
            mesh=mesh,
            mesh_id=mesh_id_of(mesh),
            curve_public=key_of(node_id),
            curve_secret=b"",
            signing_seed=b"",
            certificate=certificate_of(host.world, mesh, node_id),
            authority_public=signing_public_of(signing_seed_of(mesh)),
            gate_public=b"",
            gate_secret=b"",
        )

    def bump_incarnation(self, above: int) -> int:
        self.incarnation = self._host.new_incarnation(above)
        return self.incarnation

    def has_authority(self) -> bool:
        """Whether this is the first host, on which the mesh was founded, or shares a home directory with it."""
        if self.machine is not None:
            return machine_of(self.identity.node_id) == machine_of(self._founder)
        return self.identity.node_id == self._founder

    def is_alone(self) -> bool:
        world = self._host.world
        return len(world.hosts) == (1 if self.machine is None else len(world.machine(self._host.name)))

    def authority(self) -> Authority:
        raise KeystoreError("a simulated mesh does not use invitations: start another host instead")

    def open_rulings(self) -> Rulings:
        return rulings_of(self._host, self.identity.mesh)

    def open_audit_log(self, on_error: Callable[[str], None]) -> AuditWriter | None:
        return audit_log_of(self._host.world)

    def inventory(self) -> None:
        return None

    def administration(self) -> Administration:
        """Return the authority's interface. Unless the world is certified, it can only sign policies."""
        if not self.has_authority():
            raise KeystoreError(f"the CA of a simulated mesh is on its first host, {self._founder}")
        return administration_of(self._host, self.identity.mesh)

    async def _remember_voters(self, voters: Sequence[str]) -> None:
        _VOTERS[self._home_disk] = voters

    def raft_group_and_founder(self) -> tuple[bytes, str]:
        """Return the id of the Raft group, and the name of the node that creates the group."""
        return bytes.fromhex(self.identity.mesh_id), self._founder

    def identify(self) -> Home:
        return home_of(self._host)

    def idle_journals(self) -> Mapping[str, Path]:
        return {}

    def local_nodes(self) -> Sequence[RunningNode]:
        """Return the programs of a ``SimulatedMachine``. Other simulated nodes meet only over the network."""
        if self.machine is None:
            return ()
        processes = [host.process for host in self._host.world.machine(self._host.name)]
        return [_ANNOUNCEMENTS[process] for process in processes if process is not None and process in _ANNOUNCEMENTS]

    def machine_name(self) -> str:
        return machine_of(self.identity.node_id)

    def is_drained(self) -> bool:
        return self._home_disk in _DRAINED

    async def mark_drained(self, *, is_on: bool) -> None:
        if is_on:
            _DRAINED.add(self._home_disk)
        else:
            _DRAINED.discard(self._home_disk)

    def remembered(self) -> tuple[str, ...]:
        """Return no addresses, since discovery finds every node that has joined."""
        return ()

    async def remember(self, addresses: Sequence[str]) -> None:
        pass

    def load_quorum(self) -> bytes:
        return _QUORUMS.get(self._host.disk, {}).get(self.identity.node_id, b"")

    async def save_quorum(self, data: bytes) -> None:
        if self.state is not None:
            _QUORUMS.setdefault(self._host.disk, {})[self.identity.node_id] = data

    def announce(self, addresses: Sequence[str], relays: Sequence[str] = (), one_way_advice: str = "") -> None:
        if self.machine is not None and not self.is_revived:
            _ANNOUNCEMENTS[self._host.process] = RunningNode(self.identity.node_id, 0, tuple(addresses))

    def authority_part(self) -> AuthorityPart:
        return AuthorityPart.NONE

    async def keep_renewed(
        self,
        *,
        client: bool,
        renewed: Callable[[], None],
        incidents: IncidentLog,
        issuers: Callable[[], Sequence[CertificateIssuer]],
        timers: Timers,
    ) -> None:
        """Wait until cancelled, because a simulated node has no certificate to renew."""
        await asyncio.get_running_loop().create_future()

    @property
    def directory(self) -> None:
        return None

    async def is_disk_full(self) -> bool:
        capacity = self._host.disk.conditions.capacity_bytes
        return capacity is not None and self._host.disk.used_bytes >= capacity

    def release(self) -> None:
        if self.machine is not None and self._host.process is not None:
            _ANNOUNCEMENTS.pop(self._host.process, None)


class SimulatedDiscovery:
    """Dials the configured addresses. If ``everybody`` is true, it also dials all hosts, in place of mDNS."""

    def __init__(self, host: Host, control: ControlProcess, addresses: Sequence[str], everybody: bool) -> None:
        self._host = host
        self._control = control
        self._seeds = [seed for seed, _port in map(parse_peer_address, addresses)]
        self._everybody = everybody
        self._searching: asyncio.Task[None] | None = None

    async def start(self) -> None:
        self._searching = asyncio.create_task(self._search(), name="zmesh search")

    async def stop(self) -> None:
        if self._searching is not None:
            self._searching.cancel()
            await asyncio.gather(self._searching, return_exceptions=True)

    def has_possible_copy(self) -> bool:
        return False

    async def wait_for_listing(self) -> bool:
        return False

    async def update_pairing_port(self, port: int) -> None:
        raise UsageError("a simulated mesh does not support pairing: start another host instead")

    def states(self) -> dict[str, str]:
        return {"simulated": "running"}

    async def _search(self) -> None:
        while True:
            known = self._control.view()
            discovered = self._host.world.hosts if self._everybody else ()
            for name in dict.fromkeys((*self._seeds, *discovered)):
                # ``Simulation.start`` gives a host named "desk/2" the address "desk.2".
                address = name.replace("/", ".")
                is_unknown = name not in known or name == self._host.identity  # The host may be this one's original.
                if address != self._host.address and is_unknown:
                    self._control.dial((address,))
            await asyncio.sleep(SEARCH_INTERVAL_S)


class SimulatedBroadcastSigner:
    """The ``BroadcastSigning`` of a simulated node: signatures of what it publishes."""

    def __init__(self, node_id: str) -> None:
        self._signatures = SimulatedSignatures()
        self._node_id = node_id

    def sign(self, published: bytes) -> bytes:
        return self._signatures.sign(self._node_id, published)

    def is_genuine(self, node_id: str, certificate: bytes, published: bytes, signature: bytes) -> bool:
        return signature == self._signatures.sign(node_id, published)

    has_signed = is_genuine


class OpenSimulatedEnvironment:
    """The ``OpenEnvironment`` of a simulated node: its control plane and its sockets, from joining to leaving."""

    def __init__(
        self,
        host: Host,
        loop: VirtualLoop,
        config: NetworkConfig,
        incarnation: int,
        notify: Callable[[ControlNotice], None],
    ) -> None:
        self._host = host
        self._config = config
        self.transports = SimulatedTransports(host, loop)
        self.signer = SimulatedBroadcastSigner(host.identity)
        settings = membership_settings(config.effective_timings)
        self.rulings = rulings_of(host, config.mesh_name)
        rulings = SimulatedRulings(host, config.mesh_name)
        # ``process`` is the membership protocol, and not the host's process. The node uses it through ``control``.
        self.process = ControlProcess(host, settings, incarnation, config.client, config.zone, notify, rulings)
        self.control = SimulatedControl(self.process)
        self.listen_host = "*"
        self.local_address = (host.address, self.process.record.introduction_port)
        # This is true while the control plane runs.
        self.is_serving = False
        self.is_open = True

    def problems(self) -> list[Incident]:
        return self.process.incidents.problems()

    def incident_counts(self) -> dict[str, int]:
        return self.process.incidents.counts()

    def stored_policy(self) -> PolicyOrder | None:
        return self.process.rulings.policy()

    def make_record(self) -> NodeRecord:
        return self.process.record

    def new_discovery(
        self,
        record: NodeRecord,
        addresses: Sequence[str],
        hosts_changed: Callable[[tuple[str, ...], tuple[tuple[str, int], ...]], None],
        incidents: IncidentLog,
        nearby: Callable[[Any], None],
    ) -> SimulatedDiscovery:
        """The discovery of other nodes."""
        everybody = self._config.mdns or bool(self._config.discover)
        return SimulatedDiscovery(self._host, self.process, addresses, everybody)

    def start_control(self, record: NodeRecord, timers: Timers) -> None:
        self.is_serving = True
        self.process.start(self._host.now)
        # The node may have added to its record since the process was created.
        if record != self.process.record:
            self.process.update_record(record)

    async def stop_control(self) -> None:
        if self.is_serving:
            self.process.leave(self._host.now)
            self.process.close()
            self.is_serving = False

    async def close(self) -> None:
        self.is_open = False

    def abort(self) -> None:
        self.is_open = False


class SimulatedPlanes:
    """The ``Environment`` in which the ``AgentNetwork`` of one simulated host runs.

    It connects a real node to a simulated host: the host's process passes its messages and timeouts in here, and they
    reach the node's data plane or its membership protocol. Only one network can be joined at a time.
    """

    def __init__(self, host: Host, loop: VirtualLoop) -> None:
        self._host = host
        self._loop = loop
        self._open: OpenSimulatedEnvironment | None = None
        # A ``SimulatedMachine`` sets this for its hosts.
        self.machine: MachineHome | None = None

    async def claim_home(self, config: NetworkConfig) -> SimulatedHome:
        """Return the node's home. Raises ``UsageError`` if the configuration does not use the host's name."""
        if config.node_id not in (None, self._host.identity):
            raise UsageError(
                f"a node on the simulated host {self._host.identity} must have the host's name, not {config.node_id}"
            )
        return SimulatedHome(self._host, config.mesh_name, is_client=config.client, machine=self.machine)

    def open(
        self, config: NetworkConfig, home: NodeHome, notify: Callable[[ControlNotice], None]
    ) -> OpenSimulatedEnvironment:
        """Create the node's planes. Raises ``UsageError`` if this host has joined a network already."""
        if self._open is not None and self._open.is_open:
            raise UsageError(f"the simulated host {self._host.identity} has already joined a network")
        self._open = OpenSimulatedEnvironment(self._host, self._loop, config, home.incarnation, notify)
        return self._open

    # -- for the process -----------------------------------------------------------------------------------------------

    def receive(self, now: float, sender: str, message: Any) -> bool:
        """Pass a message to the data plane or the control plane. Returns False if it belongs to neither."""
        opened = self._open
        if isinstance(message, CARRIED):  # These are the message types of the data plane.
            if opened is not None and opened.is_open and not opened.process.revocation_of(sender):
                opened.transports.receive(sender, message)
            return True
        if is_control(message):
            if opened is not None and opened.is_serving:
                opened.process.receive(now, sender, message)
            return True
        return False

    def disconnected(self, now: float, peer: str) -> None:
        if self._open is not None and self._open.is_open:
            self._loop.call_soon(self._open.transports.disconnected, peer)
            if self._open.is_serving:
                self._open.process.disconnected(now, peer)

    def handle_timeout(self, now: float) -> None:
        due = self.next_deadline()
        if due is not None and due <= now and self._open is not None:
            self._open.process.handle_timeout(now)

    def next_deadline(self) -> float | None:
        if self._open is None or not self._open.is_serving:
            return None
        return self._open.process.next_deadline()
