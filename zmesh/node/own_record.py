"""``OwnRecord``: what a node announces about itself, to the mesh and to the other programs of its machine."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from math import ceil, inf
from typing import Final, Unpack

from msgspec.structs import replace

from zmesh.base.config import NetworkConfig, endpoint_of
from zmesh.base.incidents import IncidentKind
from zmesh.base.model import DESCRIPTION_HASH_KEY
from zmesh.base.records import AgentRecord, NodeRecord, RecordChanges, StrongPart, VoterPreference
from zmesh.errors import KeystoreError
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.node.admin.auditor import Auditor
from zmesh.node.admin.one_way import OneWayDiagnosis
from zmesh.node.environment import NodeHome, OpenEnvironment
from zmesh.registry.control_events import RelaysNotice
from zmesh.registry.discovery.addresses import is_loopback
from zmesh.registry.registry import Registry
from zmesh.security.crypto.certificates import is_ephemeral

# A node's *busy limit* tells other nodes how long it may go without heartbeats before they give up on it. The limit is
# the hang timeout plus this time, which a supervisor needs to requeue a hung worker's jobs and to kill it.
REPLACEMENT_S: Final = 10
# This maximum applies even without a hang timeout, so that a stopped process cannot keep its jobs forever.
MAX_BUSY_LIMIT_S: Final = 3600


class OwnRecord:
    """Holds this node's ``NodeRecord``, and publishes every change of it. Used on the event loop's thread.

    A node describes itself in one immutable record: its addresses, its agents, its certificate, whether it is in
    maintenance. Each change creates a new version, which goes to the control plane for the other nodes, to this node's
    own registry, and to the audit log. The addresses are also written to a file in the node's home, where the other
    programs of the machine find them without discovery.
    """

    def __init__(
        self,
        record: NodeRecord,
        *,
        config: NetworkConfig,
        home: NodeHome,
        environment: OpenEnvironment,
        plane: DataPlane,
        registry: Registry,
        auditor: Auditor,
        one_way_diagnosis: OneWayDiagnosis,
        agent_records: Callable[[], tuple[AgentRecord, ...]],
        is_hidden: Callable[[int], bool],
    ) -> None:
        """Start with ``record``. ``agent_records`` returns the agents that are registered on this node now.

        Other nodes are not told of an agent while ``is_hidden`` is true for its id.
        """
        self.current = record
        self._config = config
        self._home = home
        self._environment = environment
        self._plane = plane
        self._registry = registry
        self._auditor = auditor
        self._one_way_diagnosis = one_way_diagnosis
        self._agent_records = agent_records
        self._is_hidden = is_hidden

    def register(self, strong: StrongPart, *, revives_siblings: bool, has_unshared_writes: bool) -> None:
        """Complete the first version of the record, and add this node to its own registry.

        ``strong`` is the node's role in the Raft store.
        """
        record = self.current.changed(
            strong=strong,
            voter_preference=_voter_preference_of(self._config, self.current),
            voter_count=self._config.voter_count or 0,
            has_unshared_writes=has_unshared_writes,
            busy_limit_s=_busy_limit_s(self._config.hang_timeout_s or inf),
        )
        # These fields never change afterwards.
        self.current = replace(
            record,
            max_unicast_bytes=self._config.max_message_bytes,
            revives_siblings=revives_siblings,
            is_revived=self._home.is_revived,
        )
        host = self.current.hosts[0] if self.current.hosts else ""
        self._registry.table.add_self(self.current, host, self._home.identity.fingerprint)

    # -- changes -------------------------------------------------------------------------------------------------------

    def change(self, **changes: Unpack[RecordChanges]) -> None:
        """Change fields of the record, and announce the new version."""
        # Every version has the current agents, because a change of them may be waiting to be announced.
        changes.setdefault("agents", self._agent_records())
        changes["agents_version"] = self._plane.runtime.registrations.version
        serves_functions = any(DESCRIPTION_HASH_KEY in agent.metadata for agent in changes["agents"])
        if serves_functions and not self.current.serves_functions:
            changes["serves_functions"] = True
            self._plane.runtime.timers.on_fire.append(self._extend_busy_limit)
        announced = changes.copy()
        announced["agents"] = tuple(agent for agent in changes["agents"] if not self._is_hidden(agent.agent_id))
        self._environment.control.update_record(**announced)
        # The change may affect the deadline of any timer check, so let all of them run.
        self._plane.runtime.timers.wake()
        before = self.current
        self.current = before.changed(**changes)
        self._auditor.own_record_changed(before, self.current)
        self._registry.table.update_self(self.current)

    def _extend_busy_limit(self, _now: float, late_s: float) -> None:
        """Raise the busy limit after the whole process has been unresponsive for longer than that limit.

        The node's timer calls this at each firing. ``late_s`` is how late it has fired, and so measures the stall.

        Without an increase, a job that always blocks for that long would be run again and again, and never have a
        result. A blocked event loop alone does not count, because the control thread still sends heartbeats.
        """
        limit_s = self.current.busy_limit_s
        if late_s <= limit_s or self._environment.control.longest_stall_s() <= limit_s:
            return
        self.change(busy_limit_s=_busy_limit_s(2 * late_s))
        reason = (
            f"this node was unresponsive for {late_s:.0f} s, so its calls may have failed and its jobs may run again "
            f"elsewhere. Other nodes now wait {self.current.busy_limit_s} s for it. If its code needs that long, "
            "raise hang_timeout_s. To have hung code stopped, run it with 'zmesh-node --workers'"
        )
        source = self.current.node_id
        self._plane.runtime.incidents.report(IncidentKind.BUSY_TOO_LONG, source=source, reason=reason, always=True)

    def set_agents(self, agents: tuple[AgentRecord, ...]) -> None:
        self.change(agents=agents)

    def set_publishing(self) -> None:
        self.change(publishes=True)

    def set_subscriptions(self, groups: tuple[str, ...]) -> None:
        self.change(subscriptions=groups)

    def set_publications(self, groups: tuple[str, ...]) -> None:
        self.change(publications=groups)

    def set_maintenance(self, is_on: bool) -> None:
        self.change(maintenance=is_on)

    def set_leaving(self) -> None:
        """Announce that this node's handlers have stopped for good. Maintenance keeps new work away."""
        # The node's own last sends must not fail for want of an active agent.
        self._registry.table.index.use_as_last_resort(self.current.node_id)
        self.change(is_leaving=True, maintenance=True)

    def set_hosts(self, hosts: tuple[str, ...], more: tuple[tuple[str, int], ...]) -> None:
        """Announce new addresses. ``hosts`` use the node's usual port, whereas each of ``more`` has its own port."""
        self.change(hosts=hosts, more_addresses=more)
        # A full disk is reported elsewhere.
        with suppress(KeystoreError):
            self.write_address_file()

    def apply_relays(self, notice: RelaysNotice) -> None:
        """Adopt the relays that the control plane has chosen. It has announced them to the mesh already."""
        self.current = self.current.changed(via=notice.via, agents=self._agent_records())
        self._registry.table.update_self(self.current)
        # A failure is harmless. Only ``zmesh invite`` reads the relays from that file, for a warning.
        with suppress(KeystoreError):
            self.write_address_file()

    def bump_incarnation(self, above: int) -> bool:
        """Take an incarnation above the one that the mesh remembers. Returns whether the incarnation has changed."""
        if above < self.current.incarnation:
            return False
        self._store_incarnation(above)
        if self._home.incarnation == self.current.incarnation:
            return False
        self._plane.set_incarnation(self._home.incarnation)
        self.change(incarnation=self._home.incarnation)
        return True

    def _store_incarnation(self, above: int) -> None:
        """Choose and store a higher incarnation. If that fails, ``NodeHome.incarnation`` stays as it was."""
        incidents = self._plane.runtime.incidents
        before = self._home.incarnation
        name = self._home.identity.node_id
        try:
            incarnation = self._home.bump_incarnation(above)
        except KeystoreError as error:
            reason = (
                f"the mesh remembers a more recent run of the node {name}, and this run could not store a higher "
                f"incarnation number (restart counter): {error}"
            )
            incidents.report(IncidentKind.RENUMBERING_FAILED, source=name, reason=reason, always=True)
            return
        reason = (
            f"the mesh remembers a more recent run of the node {name}, so the clock may have been set back, or the "
            f"key directory restored or copied. The node continues with incarnation number (restart counter) "
            f"{incarnation} instead of {before}: check the clock"
        )
        incidents.report(IncidentKind.RENUMBERED, source=name, reason=reason, always=True)

    # -- addresses -----------------------------------------------------------------------------------------------------

    def addresses(self) -> tuple[str, ...]:
        """The addresses that other machines can connect to, as "tcp://HOST:PORT", best first."""
        record = self.current
        hosts = [host for host in record.hosts if not is_loopback(host)] or record.hosts
        direct = [endpoint_of(host, record.introduction_port) for host in hosts]
        mapped = [endpoint_of(host, port) for host, port in record.more_addresses if not is_loopback(host)]
        return (*direct, *mapped)

    def relays(self) -> tuple[str, ...]:
        """The members that forward connections to this node."""
        return tuple(via.relay for via in self.current.via)

    def write_address_file(self) -> None:
        """Store this node's addresses for the other programs of the machine. Raises ``KeystoreError``."""
        addresses = list(self.addresses())
        host, port = self._environment.local_address
        # An advertised address, such as a forwarded port, may not work from this machine, so add the local address. The
        # exception is a node that listens at one specific address and advertises another: its operator may want all
        # connections to pass through a proxy.
        if self.current.more_addresses or (self._config.advertise and host == "127.0.0.1"):
            addresses.append(endpoint_of(host, port))
        self._home.announce(tuple(dict.fromkeys(addresses)), self.relays(), self._one_way_diagnosis.own_reason())


def _busy_limit_s(unresponsive_s: float) -> int:
    """Return the busy limit for a node that may be unresponsive for this long (see ``_extend_busy_limit``)."""
    return ceil(min(unresponsive_s + REPLACEMENT_S, MAX_BUSY_LIMIT_S))


def _voter_preference_of(config: NetworkConfig, record: NodeRecord) -> VoterPreference:
    """How likely the node is to stay in the mesh, and so how suitable it is as a voter of the Raft store."""
    if config.client or config.voter is False or is_ephemeral(record.certificate):
        return VoterPreference.NO_VOTE
    if config.voter:
        return VoterPreference.STAYS
    if record.voter_preference == VoterPreference.WORKER:
        return VoterPreference.WORKER
    return VoterPreference.UNNAMED if config.node_id is None else VoterPreference.NAMED
