"""The control plane of a simulated node: the real membership protocol, with simulated handshakes and signatures.

The control plane finds out which nodes are members of the mesh, and which have failed. ``ControlProcess`` feeds the
``Membership`` state machine with messages and timeouts, and carries out its effects on the simulated network.
``SimulatedControl`` is the interface through which the rest of the node uses that process.

Two nodes first exchange a ``SimulatedHandshake`` with their addresses and their *rulings*, the signed decisions of the
certificate authority. After that, they send each other a ``ControlFrame`` for each membership message.

A node's *record* is its description of itself, and its *contact* is the part that is needed to dial it. Its *view* is
the set of members that it knows. ``base/records.py`` explains the signed statements, such as ``Alive``.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Any, Final, Unpack

from msgspec import Struct
from msgspec.structs import replace

from zmesh.base.config import MembershipSettings
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.records import Alive, Contact, NodeRecord, RecordChanges, Statement, contact_of
from zmesh.base.statistics import ControlStatistics
from zmesh.node.control.copies import CopyGuard
from zmesh.node.control.member_events import MemberNotices
from zmesh.registry.control_events import (
    ControlNotice,
    ExpelledNotice,
    IncarnationNotice,
    PeerNotice,
    PolicyNotice,
    StandingNotice,
)
from zmesh.registry.protocol.codec import decode_membership, encode_membership, encode_record
from zmesh.registry.protocol.copies import Copies, Home, HomeAnswer, HomeClaim
from zmesh.registry.protocol.membership import Membership
from zmesh.registry.protocol.messages import (
    REPLACEABLE,
    BumpIncarnation,
    CheckName,
    Heartbeat,
    MembershipEffect,
    MembershipMessage,
    NotifyMember,
    NotifyRecord,
    ProbeOutcome,
    ProbePort,
    ReportIncident,
    RulingsChanged,
    SendToAll,
    SendToNode,
)
from zmesh.security.crypto.keys import fingerprint_of, z85_encode
from zmesh.security.policy.enforcer import machine_of
from zmesh.testing.authority import SimulatedRulings
from zmesh.testing.connections import Stream
from zmesh.testing.world import Host, MachineProcess
from zmesh.transport.interfaces import ControlAddress, Loads

INTRODUCTION_PORT: Final = 7650
CONTROL_PORT: Final = 7651
DATA_PORT: Final = 7652
PUBLISH_PORT: Final = 7653
# A probe of a port is answered after this time.
ROUND_TRIP_S: Final = 0.003
# This many messages may wait for one connection.
MAX_WAITING: Final = 64
# This many verified signatures are remembered.
MAX_VERIFIED: Final = 1 << 20


def key_of(name: str) -> bytes:
    """A key that looks like a real one and encrypts nothing."""
    return z85_encode(hashlib.blake2b(name.encode(), digest_size=32).digest())


def make_record(node_id: str, incarnation: int, address: str, version: int = 1) -> NodeRecord:
    """The record of a node at an address of the simulated network."""
    return NodeRecord(
        node_id=node_id,
        incarnation=incarnation,
        version=version,
        certificate=b"",
        machine=address,
        hosts=(address,),
        introduction_port=INTRODUCTION_PORT,
        control_port=CONTROL_PORT,
        data_port=DATA_PORT,
        publish_port=PUBLISH_PORT,
    )


def home_of(host: Host) -> Home:
    """The home of a simulated node. A host whose identity is another machine's name is a copy of that machine."""
    machine = machine_of(host.identity)
    place = hashlib.blake2b(machine_of(host.name).encode(), digest_size=12).digest()
    return Home(place, (machine,), (key_of(machine),))


def _initial_record(host: Host, incarnation: int, client: bool, zone: str) -> NodeRecord:
    """Return the record with which a simulated node starts. The node may change it before it joins."""
    record = make_record(host.identity, incarnation, host.address)
    # All hosts of one machine use the address of its first host as their machine id.
    first_on_machine = host.world.machine(host.name)[0]
    if first_on_machine is not host:
        record = replace(record, machine=first_on_machine.address)
    return replace(record, client=client, zone=zone, place=home_of(host).place)


class ControlFrame(Struct, frozen=True):
    """An encoded membership message for ``node_id``. As with CURVE, no other node at its address can read it."""

    node_id: str
    data: bytes


class SimulatedHandshake(Struct, frozen=True):
    """A handshake message: a node says who it is. The node that has dialled wants an answer."""

    contact: Contact
    wants_answer: bool
    # The sender passes on all rulings that it knows.
    rulings: tuple[bytes, ...]
    # Only a request has this field and the next.
    claim: HomeClaim | None = None
    # Only a copy or its original is told in which incarnation its name has ended. Others learn it from a view.
    is_copied: bool = False
    # An answer has the remaining fields, as a real ``Welcome`` or ``Rejection`` does.
    home: HomeAnswer | None = None
    namesake: Contact | None = None
    is_rejection: bool = False
    ended_incarnation: int = 0


def is_control(message: Any) -> bool:
    """Whether a message is for a node's control plane and not for its program."""
    return isinstance(message, ControlFrame | SimulatedHandshake)


class StatedAddresses:
    """The address that each node has announced. Unlike real nodes, simulated ones need not prove their keys."""

    def __init__(self) -> None:
        self.address_of: dict[str, str] = {}

    def route_of(self, node_id: str) -> ControlAddress | None:
        address = self.address_of.get(node_id)
        if address is None:
            return None
        return ControlAddress(address, CONTROL_PORT, key_of(node_id))

    def fingerprint_of(self, node_id: str) -> str:
        return fingerprint_of(key_of(node_id))


class SimulatedSignatures:
    """Makes and checks signatures at little cost. They are as good as real ones as long as no node forges another's."""

    def __init__(self) -> None:
        # These statements were found to be genuine, and need no second check.
        self._verified: dict[bytes, Statement] = {}

    def sign(self, node_id: str, payload: bytes) -> bytes:
        return hashlib.blake2b(payload, key=node_id.encode()[:64], digest_size=64).digest()

    def is_genuine(self, author: Alive, statement: Statement) -> bool:
        if self._verified.get(statement.signature) is statement:
            return True
        is_genuine = statement.signature == self.sign(author.node_id, statement.payload())
        if is_genuine and len(self._verified) < MAX_VERIFIED:
            self._verified[statement.signature] = statement
        return is_genuine


class SimulatedSigner:
    """The ``Signer`` of a simulated node."""

    def __init__(self, signatures: SimulatedSignatures, node_id: str) -> None:
        self._signatures = signatures
        self._node_id = node_id

    def sign(self, payload: bytes) -> bytes:
        return self._signatures.sign(self._node_id, payload)

    def verify(self, author: Alive, statement: Statement) -> bool:
        return self._signatures.is_genuine(author, statement)


class ControlProcess(MachineProcess):
    """Runs the membership machine of one node, and sends its messages as bytes over streams."""

    # ``self.machine`` is the protocol's state machine. The simulated computer is ``self.host``.
    machine: Membership

    def __init__(
        self,
        host: Host,
        settings: MembershipSettings,
        incarnation: int,
        client: bool,
        zone: str,
        notify: Callable[[ControlNotice], None],
        rulings: SimulatedRulings,
    ) -> None:
        self.node_id = host.identity
        self.rulings = rulings
        certificate = rulings.certificate_of(self.node_id)
        self.record = replace(_initial_record(host, incarnation, client, zone), certificate=certificate)
        version = self.record.version
        own = Alive(contact_of(self.record), life=0, version=version, record_hash=b"", certificate=certificate)
        signer = SimulatedSigner(SimulatedSignatures(), self.node_id)
        rng = host.random("membership")
        data = encode_record(self.record)
        super().__init__(host, Membership(own, settings, signer, rng, record=data, rulings=rulings))
        self.incidents = IncidentLog(notify)
        self._notify = notify
        # For each node, these have the time of its last message, and the loads in its last heartbeat.
        self.heard_ms: dict[str, int] = {}
        self.loads: dict[str, Loads] = {}
        self.sent = self.received = 0
        self.addresses = StatedAddresses()
        self._probe_wait_s = settings.probe_wait_s
        # This helper reports members to the rest of the node, as it does in a real control plane.
        self._notices = MemberNotices(
            self.addresses.route_of,
            self.addresses.fingerprint_of,
            self.notify,
            lambda: not self.machine.view.is_small_mesh,
            lambda: len(self.machine.view),
        )
        # There is one stream per address.
        self._streams: dict[str, Stream] = {}
        self._waiting: dict[str, dict[str, ControlFrame]] = {}
        self._expelled: set[str] = set()
        self._reported_policy = rulings.policy()
        process = host.random("process").getrandbits(63)
        copies = Copies(host.now, home_of(host), self.node_id, process, settings.near.accuse_after_s)
        self._copies = CopyGuard(copies, self, self.incidents, lambda: host.now)
        self._is_round_scheduled = False
        # While this node has withdrawn from the mesh, it exchanges messages only with these nodes.
        self._only_peers: Container[str] | None = None

    def view(self) -> Iterable[str]:
        """Return the ids of the members that this node knows."""
        return self.machine.view.members

    def awaited(self) -> set[str]:
        """Return the nodes that should appear in the registry soon: new members, and those asked to admit this node."""
        return self._notices.awaited().union(self.machine.seed_names())

    def revocation_of(self, node_id: str) -> str:
        """Return why a node was revoked, as far as this one knows, or else "". Its connections are refused then."""
        return self.rulings.revocation_of(self.rulings.certificate_of(node_id))

    # -- inputs --------------------------------------------------------------------------------------------------------

    def receive(self, now: float, sender: str, message: Any) -> None:
        """Handle a handshake or a membership message. A message for another node is ignored."""
        if self.revocation_of(sender):
            return
        if isinstance(message, SimulatedHandshake):
            self._receive_handshake(now, message)
        elif message.node_id == self.node_id and (self._only_peers is None or sender in self._only_peers):
            self.received += 1
            self.heard_ms[sender] = self.host.wall_ms
            decoded = decode_membership(message.data)
            if isinstance(decoded, Heartbeat) and not decoded.wants_answer:
                self.loads[sender] = decoded.loads
            super().receive(now, sender, decoded)

    def disconnected(self, now: float, peer: str) -> None:
        self.perform_all(self.machine.disconnected(now, peer))

    def dial(self, addresses: Iterable[str]) -> None:
        """Start a handshake with the nodes at these addresses."""
        is_copied = self.host.name != self.node_id or IncidentKind.COPIED_MACHINE in self.incidents.counts()
        request = replace(self._handshake(wants_answer=True), claim=self._copies.claim(), is_copied=is_copied)
        for address in addresses:
            self.host.send(address, request)

    def find(self, node_id: str) -> None:
        """Look up a member's address, and report it to the rest of the node."""
        member = self.machine.view.members.get(node_id)
        if member is not None:
            self.addresses.address_of[node_id] = member.contact.hosts[0]
            self._notices.notify_if_ready(node_id)

    def update_record(self, record: NodeRecord) -> None:
        self.record = record
        now = self.host.now
        contact = contact_of(record)
        data = encode_record(record)
        self.perform_all(self.machine.restate(now, contact=contact, record=data, certificate=record.certificate))

    def leave(self, now: float) -> None:
        self.perform_all(self.machine.leave(now))

    def close(self) -> None:
        """Close the streams. Messages in flight still arrive."""
        for stream in self._streams.values():
            stream.close()
        self._streams.clear()

    def refresh_rulings(self) -> None:
        """Announce the rulings that were signed here."""
        self._announce_rulings(self.rulings.refresh())

    def _announce_rulings(self, new_rulings: tuple[bytes, ...]) -> None:
        if new_rulings:
            self.perform_all(self.machine.ruled(self.host.now, new_rulings))

    def _handshake(self, *, wants_answer: bool) -> SimulatedHandshake:
        return SimulatedHandshake(self.machine.own.contact, wants_answer, self.rulings.data())

    def _receive_handshake(self, now: float, handshake: SimulatedHandshake) -> None:
        handle = self._answer_request if handshake.wants_answer else self._accept_answer
        is_accepted = handle(handshake)
        self._schedule_round()
        if not is_accepted:
            return
        # Rulings are applied before anything else from that node, which they may revoke.
        self._announce_rulings(self.rulings.merge(handshake.rulings))
        if not self.revocation_of(handshake.contact.node_id):
            self.perform_all(self.machine.meet(now, handshake.contact))

    def _answer_request(self, request: SimulatedHandshake) -> bool:
        """Answer a node that has dialled this one, and return whether it is accepted."""
        contact = request.contact
        verdict = self._copies.handle_request(contact, request.claim)
        is_accepted = not verdict.refusal and self._accepts_name(contact)
        answer = replace(
            self._handshake(wants_answer=False),
            home=verdict.answer,
            namesake=None if verdict.refusal else self.machine.state.namesake_of(contact),
            is_rejection=not is_accepted,
        )
        if request.is_copied and not (is_accepted or verdict.refusal):
            answer = replace(answer, ended_incarnation=self.machine.ended_in(contact))
        if is_accepted or answer.home or answer.namesake or answer.ended_incarnation:
            self.host.send(contact.hosts[0], answer)
        return is_accepted

    def _accept_answer(self, answer: SimulatedHandshake) -> bool:
        if not self._copies.handle_answer(answer.home, answer.namesake):
            return False
        if answer.ended_incarnation:
            self.perform_all(self.machine.refused(self.host.now, answer.ended_incarnation))
        return not answer.is_rejection and self._accepts_name(answer.contact)

    def _accepts_name(self, contact: Contact) -> bool:
        refusal = self.machine.refuses(contact)
        # "" accepts the contact. "self" means that this node has dialled itself, which is no incident.
        if refusal not in ("", "self"):
            reason = f"a second node named {contact.node_id}"
            self.incidents.report(IncidentKind(refusal), source=contact.node_id, reason=reason)
        return not refusal

    # -- copies of this machine: ``GuardedPlane`` ----------------------------------------------------------------------

    def notify(self, notice: ControlNotice) -> None:
        if isinstance(notice, PeerNotice):
            self._copies.handle_member(notice.event)
            self._schedule_round()
        self._notify(notice)

    def probe(self, contact: Contact) -> None:
        self.dial(contact.hosts)

    def renumber(self, above: int) -> None:
        self.perform_all(self.machine.renumber(self.host.now, above))

    def withdraw(self, siblings: Container[str]) -> None:
        self._only_peers = None
        self.perform_all(self.machine.withdraw(self.host.now, siblings))
        self._only_peers = siblings

    def rejoin(self) -> None:
        """Talk to all nodes again. ``SimulatedDiscovery`` dials them."""
        self._only_peers = None

    def _schedule_round(self) -> None:
        due = self._copies.next_deadline()
        if due is not None and not self._is_round_scheduled:
            self._is_round_scheduled = True
            self.host.after(max(ROUND_TRIP_S, due - self.host.now), self._run_round)

    def _run_round(self) -> None:
        self._is_round_scheduled = False
        if not self.machine.has_left:
            self._copies.handle_timeout()
            self._schedule_round()

    # -- effects -------------------------------------------------------------------------------------------------------

    def perform(self, effect: MembershipEffect) -> None:
        """Carry out an effect of the membership machine."""
        match effect:
            case SendToNode(to, message):
                self.send_to_member(to, message)
            case SendToAll(contacts, message):
                for contact in contacts:
                    self.send_to_member(contact, message)
            case ProbePort(to):
                self._probe_port(to)
            case NotifyMember(kind, alive, reason, has_ended):
                # In a large mesh, the node learns a member's address only once it has asked for it with ``find``.
                if self.machine.view.is_small_mesh or alive.node_id in self.addresses.address_of:
                    self.addresses.address_of[alive.node_id] = alive.contact.hosts[0]
                self.rulings.note_member(alive.node_id)
                self._notices.handle_event(kind, alive, reason, has_ended=has_ended)
            case NotifyRecord(alive, record):
                self._notices.handle_record(alive, record)
            case _:
                self._perform_rare_effect(effect)

    def _perform_rare_effect(self, effect: MembershipEffect) -> None:
        match effect:
            case ReportIncident():
                self.incidents.report(effect.kind, source=effect.source, reason=effect.reason)
            case BumpIncarnation(above):
                self._notify(IncarnationNotice(above))
            case CheckName(at):
                self._copies.suspect(at)
                self._schedule_round()
            case RulingsChanged():
                self._expel_revoked()
                self._notify(StandingNotice())
                order = self.rulings.policy()
                if order is not None and order != self._reported_policy:
                    self._reported_policy = order
                    self._notify(PolicyNotice(order))

    def _expel_revoked(self) -> None:
        for node_id, address in self.addresses.address_of.items():
            reason = self.revocation_of(node_id)
            if reason and node_id not in self._expelled:
                self._expelled.add(node_id)
                self.machine.expel(node_id, self.rulings.certificate_of(node_id))
                network = self.host.world.network
                network.close(self.host, network.at_address[address])
                self._notify(ExpelledNotice(node_id, reason))

    def send_to_member(self, to: Contact, message: MembershipMessage) -> None:
        """Send over a connection. Until it is open, messages wait."""
        if self._only_peers is not None and to.node_id not in self._only_peers:
            return
        address = to.hosts[0]
        frame = ControlFrame(to.node_id, encode_membership(message))
        stream = self._streams.get(address)
        if stream is None:
            stream = self._streams[address] = Stream(self.host, address, lambda now: self._send_waiting(address))
        if stream.send(frame, len(frame.data)):
            self.sent += 1
            return
        waiting = self._waiting.setdefault(address, {})
        kind = type(message).__name__
        if not isinstance(message, REPLACEABLE):
            kind += f" {len(waiting)}"
        if kind in waiting or len(waiting) < MAX_WAITING:
            waiting[kind] = frame

    def _send_waiting(self, address: str) -> None:
        for frame in self._waiting.pop(address, {}).values():
            if self._streams[address].send(frame, len(frame.data)):
                self.sent += 1

    def _probe_port(self, to: Contact) -> None:
        """Simulate a TCP probe. It times out if the host is unreachable, and is refused if only the process is down."""
        network = self.host.world.network
        address = to.hosts[0]
        target = network.at_address.get(address)
        name = self.host.name
        is_cut = target is None or network.is_cut(name, target.name) or network.is_cut(target.name, name)
        if is_cut or target is None or not target.has_power:
            self.host.after(self._probe_wait_s, self._port_probed, to.node_id, ProbeOutcome.SILENT)
        else:
            outcome = ProbeOutcome.OPEN if target.is_up else ProbeOutcome.REFUSED
            self.host.after(ROUND_TRIP_S, self._port_probed, to.node_id, outcome)

    def _port_probed(self, node_id: str, outcome: ProbeOutcome) -> None:
        self.perform_all(self.machine.port_probed(self.host.now, node_id, outcome))


class SimulatedControl:
    """The ``ControlPlaneApi`` of a simulated node. That protocol, in ``node/environment.py``, documents the methods.

    Most methods forward to the ``ControlProcess``. Those for features that are not simulated return a constant.
    """

    def __init__(self, process: ControlProcess) -> None:
        self._process = process

    def update_record(self, **changes: Unpack[RecordChanges]) -> None:
        self._process.update_record(self._process.record.changed(**changes))

    def dial(self, addresses: Sequence[tuple[str, int]], persistent: bool) -> None:
        """Start a handshake at these addresses. ``SimulatedDiscovery`` repeats it."""
        self._process.dial(address for address, _ in addresses)

    def expect_joins(self, node_ids: Sequence[str]) -> None:
        """Do nothing, because simulated nodes do not delay requests while they wait for other nodes to join."""

    def find(self, node_id: str) -> None:
        """Report a member's address, which a node in a large mesh asks for when it has something to send."""
        self._process.find(node_id)

    def refresh_rulings(self) -> None:
        """Announce the rulings that were signed here."""
        self._process.refresh_rulings()

    def admitted_certificate_of(self, node_id: str) -> bytes:
        return b"" if self._process.revocation_of(node_id) else self._process.rulings.certificate_of(node_id)

    def rulings_digest(self) -> int:
        return self._process.rulings.digest

    def check(self, node_id: str, *, is_connected: bool = False) -> None:
        """Ask the membership protocol to check whether a member is still alive."""
        process = self._process
        process.host.call(lambda now: process.perform_all(process.machine.check(now, node_id)))

    def disconnected(self, node_id: str) -> None:
        self._process.disconnected(self._process.host.now, node_id)

    def report_loads(self, loads: Loads) -> None:
        process = self._process
        process.machine.report(loads)
        # An idle node sends heartbeats rarely, so bring forward the next one, which carries the loads.
        process.host.call(lambda now: process.perform_all(process.machine.hurry(now)))

    def loads_of(self, node_id: str) -> Loads:
        """The loads in that node's last heartbeat."""
        return self._process.loads.get(node_id, ())

    def shortage_flags(self) -> int:
        return self._process.record.shortage

    def cpu_wait_s(self) -> float:
        return 0.0

    def longest_stall_s(self) -> float:
        """Return infinity as the upper bound, because a simulated node does not measure its stalls."""
        return float("inf")

    def may_be_busy(self, node_id: str) -> bool:
        return self._process.machine.may_be_busy(node_id)

    def last_heard_ms(self, node_id: str) -> int | None:
        """Return the wall-clock time of a node's last sign of life, or None if there has been none."""
        process = self._process
        last_message_ms = process.heard_ms.get(node_id)
        if node_id not in process.machine.view.members:
            return last_message_ms

        silent_since = process.machine.silent_since(node_id)
        if silent_since is None:
            # Other nodes monitor this member, and would report its failure. So a message from any node vouches for it.
            return max(process.heard_ms.values(), default=None)
        if not last_message_ms:
            return last_message_ms

        # The failure detector may count the silence from a later time than the last message. Use the later of the two.
        silent_ms = round(1000 * (process.host.now - silent_since))
        return max(last_message_ms, process.host.wall_ms - silent_ms)

    def awaited(self) -> set[str]:
        return self._process.awaited()

    def stalled_seeds(self) -> set[str]:
        """Return no seeds, because a frozen node and an unreachable one look alike in the simulation."""
        return set()

    async def ask_to_dial(self, node_id: str) -> str | None:
        """Return None, because a simulated node cannot ask another node to dial it back."""
        return None

    async def port_forwards(self, record: NodeRecord) -> Sequence[str]:
        return ()

    def statistics(self) -> ControlStatistics:
        process = self._process
        # Handshakes are not counted here, so the number of known peers stands in for them.
        known_peers = len(process.addresses.address_of) or len(process.machine.seed_names())
        view = process.machine.view
        return ControlStatistics(
            frames_sent=process.sent,
            frames_received=process.received,
            frames_unsent=0,
            keys_accepted=0,
            keys_refused=0,
            dials_opened=0,
            introductions=known_peers,
            enrolments=0,
            incidents=process.incidents.counts(),
            members=len(view),
            view_digest=view.digest,
        )
