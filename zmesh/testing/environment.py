"""The environment of an ``AgentNetwork`` in a simulation, instead of sockets, keys and discovery.

Membership, sessions, topics, mailboxes and the codec are zmesh's own, and frames travel as bytes. The control plane
runs on the node's own event loop, so a paused node is silent on both planes. ZeroMQ, keys, certificates and enrolment
are not simulated; instead of mDNS, every node that has joined finds every other.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Unpack
from weakref import WeakKeyDictionary, ref

from msgspec import Struct
from msgspec.structs import replace

from zmesh.base.config import MembershipSettings, NetworkConfig, membership_settings, parse_peer_address
from zmesh.base.incidents import Incident, IncidentKind, IncidentLog
from zmesh.base.process.timers import Timers
from zmesh.base.records import Alive, AuthorityPart, Contact, NodeRecord, RecordChanges, Statement, contact_of
from zmesh.base.statistics import ControlStatistics
from zmesh.errors import KeystoreError, ProtocolViolation, UsageError
from zmesh.node.control.member_events import MemberNotices
from zmesh.node.environment import CertificateIssuer, NodeHome
from zmesh.registry.control_events import ControlNotice, IncarnationNotice, PolicyNotice
from zmesh.registry.protocol.codec import decode_membership, encode_membership, encode_record
from zmesh.registry.protocol.membership import Membership
from zmesh.registry.protocol.messages import (
    BumpIncarnation,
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
from zmesh.security import Authority, Identity, RunningNode, fingerprint_of
from zmesh.security.auditing.log import AuditFiles
from zmesh.security.ca.administration import Administration
from zmesh.security.crypto.keys import z85_encode
from zmesh.security.policy.signed import PolicyOrder
from zmesh.security.rulings_file import Rulings
from zmesh.state.storage import StateStorage, VoterMemory
from zmesh.testing.authority import SimulatedRulings, administration_of, mesh_id_of, rulings_of
from zmesh.testing.loop import VirtualLoop
from zmesh.testing.storage import SimulatedMessages, SimulatedReplicaStorage, SimulatedShards
from zmesh.testing.world import Host, MachineProcess, Stream
from zmesh.transport.interfaces import ControlAddress, FrameReceiver, Loads, PeerAddress, SubscriberReceiver

# -- the data plane ----------------------------------------------------------------------------------------------------

# As with ZeroMQ, a subscription is repeated on each new connection, and a subscriber without a connection misses what
# is published meanwhile.


class DataFrame(Struct, frozen=True):
    """A frame of a link, perhaps with an attachment."""

    parts: tuple[bytes, ...]


class PublishedFrame(Struct, frozen=True):
    """A frame of a topic."""

    data: bytes


class Subscribe(Struct, frozen=True):
    """The sender subscribes to a topic."""

    topic: bytes


class Unsubscribe(Struct, frozen=True):
    """The sender unsubscribes."""

    topic: bytes


CARRIED: Final = (DataFrame, PublishedFrame, Subscribe, Unsubscribe)


def _size_of(message: object) -> int:
    if isinstance(message, DataFrame):
        return sum(map(len, message.parts))
    return len(message.data) if isinstance(message, PublishedFrame) else 0


def address_of(endpoint: str) -> str:
    """The host in ``tcp://HOST:PORT``. Ports do not matter, since a simulated address has one node."""
    host, _, _ = endpoint.removeprefix("tcp://").rpartition(":")
    return host


class SimulatedTransport:
    """Sends frames to a peer over a stream."""

    is_local = False

    def __init__(
        self, host: Host, loop: VirtualLoop, connected: Callable[[], None], disconnected: Callable[[], None]
    ) -> None:
        self.host = host
        self._loop = loop
        self._connected = connected
        self._disconnected = disconnected
        # This is true once ``connected`` was called for the current connection.
        self._is_reported = False
        self._stream: Stream | None = None

    @property
    def is_open(self) -> bool:
        return self._stream is not None

    @property
    def is_connected(self) -> bool:
        return self._stream is not None and self._stream.is_open

    @property
    def is_accepted(self) -> bool:
        return self.is_connected

    def open(self, address: PeerAddress) -> None:
        self._stream = Stream(self.host, address_of(address.endpoint), self._opened)
        self._stream.on_timeout = self._timed_out

    def close(self, linger_ms: int = 0) -> None:
        """Close. Messages in flight still arrive."""
        if self._stream is not None:
            self._stream.close()
        self._stream = None
        self._is_reported = False

    def send(self, parts: tuple[bytes | memoryview, ...]) -> bool:
        """Send a frame. Returns False if there is no connection."""
        frame = DataFrame(tuple(bytes(part) for part in parts))
        size = _size_of(frame)
        self.host.spend_on_message(size)
        return self._stream is not None and self._stream.send(frame, size)

    def _opened(self, now: float) -> None:
        self._loop.call_soon(self._report_connected, self._stream)

    def _timed_out(self, now: float) -> None:
        self._loop.call_soon(self.notice_break)

    def _report_connected(self, stream: Stream | None) -> None:
        if stream is self._stream and self.is_connected:
            self._is_reported = True
            self._connected()

    def notice_break(self) -> None:
        """Report the end of this connection, if it was the one that has closed."""
        if self._is_reported and not self.is_connected:
            self._is_reported = False
            self._disconnected()


class SimulatedInbound:
    """Receives the frames that peers send to this node."""

    def __init__(self, host: Host, receiver: FrameReceiver) -> None:
        self._host = host
        self._receiver = receiver
        self.is_reading = False

    def start(self) -> None:
        self.is_reading = True

    def close(self) -> None:
        self.is_reading = False

    def take(self, sender: str, frame: DataFrame) -> None:
        """Hand a frame to the data plane. If it violates the protocol, close the connection that it came over.

        Also close it if this node has left the mesh: then nobody listens here.
        """
        if not self.is_reading:
            self._cut(sender)
            return
        data, *attachments = frame.parts
        try:
            self._receiver.receive_frame(sender, data, b"".join(attachments) if attachments else None)
        except ProtocolViolation as violation:
            self._receiver.refuse(sender, violation)
            self._receiver.statistics.connections_cut += 1
            self._cut(sender)

    def _cut(self, sender: str) -> None:
        peer = self._host.world.network.at_address.get(sender)
        if peer is not None:
            self._host.world.network.close(peer, self._host)


class SimulatedPublishSocket:
    """Publishes to subscribers, over a stream to each."""

    def __init__(self, host: Host, receiver: SubscriberReceiver) -> None:
        self._host = host
        self._receiver = receiver
        # These dictionaries have one entry per subscriber.
        self._topics: dict[str, dict[bytes, None]] = {}
        self._streams: dict[str, Stream] = {}
        # These frames were published before the subscriber's stream was open for the first time.
        self._early: dict[str, list[PublishedFrame]] = {}
        # The connections of these subscribers have timed out. They notice that only when they send something.
        self._half_open: dict[str, None] = {}
        self._is_reading = False

    def start(self) -> None:
        self._is_reading = True

    def close(self) -> None:
        self._is_reading = False
        for stream in self._streams.values():
            stream.close()
        self._streams.clear()
        self._topics.clear()

    def publish(self, data: bytes) -> None:
        topic = data[: data.find(b"\0") + 1]
        frame = PublishedFrame(data)
        self._host.spend_on_message(len(data))
        for node_id, topics in self._topics.items():
            if topic not in topics or node_id in self._half_open:
                continue
            if node_id in self._early:
                self._early[node_id].append(frame)
            else:
                self._streams[node_id].send(frame, len(data))

    def take(self, sender: str, message: Subscribe | Unsubscribe) -> None:
        """Record that a peer subscribes or unsubscribes."""
        if not self._is_reading:
            return
        self._half_open.pop(sender, None)
        if isinstance(message, Unsubscribe):
            self._topics.get(sender, {}).pop(message.topic, None)
            return
        if sender not in self._streams:
            self._early[sender] = []
            self._streams[sender] = Stream(self._host, sender, lambda now: self._send_early(sender))
            self._streams[sender].on_timeout = lambda now: self._half_open.setdefault(sender)
        if self._receiver.subscribed(sender, message.topic):
            self._topics.setdefault(sender, {})[message.topic] = None

    def cut(self, node_id: str) -> None:
        """Close the peer's connection: it opens another, and subscribes again."""
        self.forget(node_id)
        peer = self._host.world.network.at_address.get(node_id)
        if peer is not None:
            self._host.world.network.close(peer, self._host)

    def _send_early(self, node_id: str) -> None:
        for frame in self._early.pop(node_id, ()):
            self._streams[node_id].send(frame, len(frame.data))

    def forget(self, node_id: str) -> None:
        """Forget a peer's subscriptions: its connection has closed, and it repeats them on the next one."""
        self._topics.pop(node_id, None)


class SimulatedSubscription:
    """Receives what one peer publishes."""

    def __init__(self, host: Host, address: str, received: Callable[[bytes], None]) -> None:
        self.address = address
        self.received = received
        self._topics: dict[bytes, None] = {}
        self._stream = Stream(host, address, self._opened)

    def subscribe(self, topic: bytes) -> None:
        """Subscribe to a topic, now or as soon as there is a connection."""
        self._topics[topic] = None
        self._stream.send(Subscribe(topic))

    def unsubscribe(self, topic: bytes) -> None:
        self._topics.pop(topic, None)
        self._stream.send(Unsubscribe(topic))

    def close(self) -> None:
        for topic in self._topics:
            self._stream.send(Unsubscribe(topic))
        self._stream.close()
        self._topics.clear()
        self.received = _ignore

    def _opened(self, now: float) -> None:
        for topic in self._topics:
            self._stream.send(Subscribe(topic))


def _ignore(data: bytes) -> None:
    """Takes messages of a closed subscription."""


class SimulatedTransports:
    """The ``Transports`` of a simulated node. ``receive`` is called with each message for it."""

    def __init__(self, host: Host, loop: VirtualLoop) -> None:
        self.pid = 1
        self._host = host
        self._loop = loop
        # The references are weak, so that each transport ends with its link.
        self._transports: list[ref[SimulatedTransport]] = []
        self._subscriptions: list[SimulatedSubscription] = []
        self._inbound: SimulatedInbound | None = None
        self._publish_socket: SimulatedPublishSocket | None = None
        # These messages wait for a limited CPU. Each key is a connection, as (sender, whether it is a link and not a
        # subscription). The first connection is read next.
        self._unread: dict[tuple[str, bool], deque[object]] = {}

    def clock(self) -> float:
        return self._host.now

    lease_clock = clock

    def wall_ns(self) -> int:
        return self._host.clock.wall_ns(self._host.world.now)

    def connection_to(self, fingerprint: str) -> str:
        return ""

    def new_transport(self, connected: Callable[[], None], disconnected: Callable[[], None]) -> SimulatedTransport:
        transport = SimulatedTransport(self._host, self._loop, connected, disconnected)
        self._transports.append(ref(transport))
        return transport

    def new_inbound(self, receiver: FrameReceiver) -> SimulatedInbound:
        self._inbound = SimulatedInbound(self._host, receiver)
        return self._inbound

    def new_publish_socket(self, receiver: SubscriberReceiver) -> SimulatedPublishSocket:
        self._publish_socket = SimulatedPublishSocket(self._host, receiver)
        return self._publish_socket

    def new_subscription(self, address: PeerAddress, received: Callable[[bytes], None]) -> SimulatedSubscription:
        subscription = SimulatedSubscription(self._host, address_of(address.endpoint), received)
        self._subscriptions.append(subscription)
        return subscription

    def receive(self, sender: str, message: object) -> None:
        """Accept a message of one of the kinds in ``CARRIED``. It waits for its turn if the host's CPU is limited."""
        if not self._unread:
            if not self._host.message_cost_s:
                self._loop.call_soon(self._take, sender, message)
                return
            self._host.after(0.0, self._read_next)
        self._unread.setdefault((sender, isinstance(message, DataFrame)), deque()).append(message)

    def _read_next(self) -> None:
        """Read one message. Connections take turns as in ZeroMQ, and timers and the control plane run in between."""
        connection = next(iter(self._unread))
        waiting = self._unread.pop(connection)
        message = waiting.popleft()
        if waiting:
            self._unread[connection] = waiting
        self._host.spend_on_message(_size_of(message))
        sender, _ = connection
        self._loop.call_soon(self._take, sender, message)
        if self._unread:
            self._host.after(self._host.busy_s, self._read_next)

    def _take(self, sender: str, message: object) -> None:
        if isinstance(message, DataFrame) and self._inbound is not None:
            self._inbound.take(sender, message)
        elif isinstance(message, PublishedFrame):
            for subscription in self._subscriptions:
                if subscription.address == sender:
                    subscription.received(message.data)
        elif isinstance(message, Subscribe | Unsubscribe) and self._publish_socket is not None:
            self._publish_socket.take(sender, message)

    def disconnected(self, peer: str) -> None:
        if self._publish_socket is not None:
            self._publish_socket.forget(peer)
        for transport in [reference() for reference in self._transports]:
            if transport is not None:
                transport.notice_break()


# -- the control plane -------------------------------------------------------------------------------------------------

# As under CURVE, a message for one node is not read by another that happens to be at its address.

INTRODUCTION_PORT: Final = 7650
CONTROL_PORT: Final = 7651
DATA_PORT: Final = 7652
PUBLISH_PORT: Final = 7653
PORTS: Final = (INTRODUCTION_PORT, CONTROL_PORT, DATA_PORT, PUBLISH_PORT)
# A probe of a port is answered after this time.
ROUND_TRIP_S: Final = 0.003
# This many kinds of messages may wait for one connection.
MAX_WAITING: Final = 64
# This many verified signatures are remembered.
MAX_CHECKED: Final = 1 << 20


def key_of(name: str) -> bytes:
    """A key that looks like a real one and encrypts nothing."""
    return z85_encode(hashlib.blake2b(name.encode(), digest_size=32).digest())


def make_record(node_id: str, incarnation: int, address: str, version: int = 1) -> NodeRecord:
    """The record of a node at an address of the simulated network."""
    return NodeRecord(
        node_id, incarnation, version, b"", address, (address,), *PORTS, has_policies=True, supports_activity=True
    )


class ControlFrame(Struct, frozen=True):
    """A control message for the node of that name, which may have moved."""

    node_id: str
    data: bytes


class SimulatedHandshake(Struct, frozen=True):
    """A handshake message: a node says who it is. The node that has dialled wants an answer."""

    contact: Contact
    wants_answer: bool
    # The sender passes on all rulings that it knows.
    rulings: tuple[bytes, ...]


def is_control(message: Any) -> bool:
    """Whether a message is for a node's control plane and not for its program."""
    return isinstance(message, ControlFrame | SimulatedHandshake)


class StatedAddresses:
    """The address that each node has stated. Every key counts as proved."""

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
        self._checked: dict[bytes, Statement] = {}

    def sign(self, node_id: str, payload: bytes) -> bytes:
        return hashlib.blake2b(payload, key=node_id.encode()[:64], digest_size=64).digest()

    def is_sound(self, author: Alive, statement: Statement) -> bool:
        if self._checked.get(statement.signature) is statement:
            return True
        is_sound = statement.signature == self.sign(author.node_id, statement.payload())
        if is_sound and len(self._checked) < MAX_CHECKED:
            self._checked[statement.signature] = statement
        return is_sound


class SimulatedSigner:
    """The ``Signer`` of a simulated node."""

    def __init__(self, signatures: SimulatedSignatures, node_id: str) -> None:
        self._signatures = signatures
        self._node_id = node_id

    def sign(self, payload: bytes) -> bytes:
        return self._signatures.sign(self._node_id, payload)

    def verify(self, author: Alive, statement: Statement) -> bool:
        return self._signatures.is_sound(author, statement)


class ControlProcess(MachineProcess):
    """Runs the membership machine of one node, and sends its messages as bytes over streams."""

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
        record = make_record(self.node_id, incarnation, host.address)
        first = host.world.machine(host.name)[0]
        if first is not host:
            record = replace(record, machine=first.address)
        self.record = replace(record, client=client, zone=zone, sparse_heartbeats=True, protocol_revision=7)
        own = Alive(contact_of(self.record), 0, self.record.version, b"", b"")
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
        self._notices = MemberNotices(
            self.addresses.route_of,
            self.addresses.fingerprint_of,
            notify,
            lambda: not self.machine.view.is_small_mesh,
            lambda: len(self.machine.view),
        )
        # There is one stream per address. Until it is open, the newest message of each kind waits.
        self._streams: dict[str, Stream] = {}
        self._waiting: dict[str, dict[str, ControlFrame]] = {}

    def view(self) -> Iterable[str]:
        return self.machine.view.members

    def awaited(self) -> set[str]:
        return self._notices.awaited().union(self.machine.hosts())

    # -- inputs --------------------------------------------------------------------------------------------------------

    def receive(self, now: float, sender: str, message: Any) -> None:
        """A control message, or a part of a handshake."""
        if isinstance(message, SimulatedHandshake):
            self._meet(now, message)
        elif message.node_id == self.node_id:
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
        for address in addresses:
            self.host.send(address, self._handshake(wants_answer=True))

    def find(self, node_id: str) -> None:
        """Report the address of a member."""
        member = self.machine.view.members.get(node_id)
        if member is not None:
            self.addresses.address_of[node_id] = member.contact.hosts[0]
            self._notices.settle(node_id)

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
        self._ruled(self.rulings.refresh())

    def _ruled(self, new_rulings: tuple[bytes, ...]) -> None:
        if new_rulings:
            self.perform_all(self.machine.ruled(self.host.now, new_rulings))

    def _handshake(self, *, wants_answer: bool) -> SimulatedHandshake:
        return SimulatedHandshake(self.machine.own.contact, wants_answer, self.rulings.data())

    def _meet(self, now: float, handshake: SimulatedHandshake) -> None:
        contact = handshake.contact
        refusal = self.machine.refuses(contact)
        if refusal not in ("", "self"):
            reason = f"a second node named {contact.node_id}"
            self.incidents.report(IncidentKind(refusal), source=contact.node_id, reason=reason)
        if refusal:
            return
        if handshake.wants_answer:
            self.host.send(contact.hosts[0], self._handshake(wants_answer=False))
        # Rulings are applied before anything else from that node, which they may revoke.
        self._ruled(self.rulings.merge(handshake.rulings))
        self.perform_all(self.machine.meet(now, contact))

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
                if self.machine.view.is_small_mesh or alive.node_id in self.addresses.address_of:
                    self.addresses.address_of[alive.node_id] = alive.contact.hosts[0]
                self._notices.member(kind, alive, reason, has_ended=has_ended)
            case NotifyRecord(alive, record):
                self._notices.record(alive, record)
            case _:
                self._perform_seldom(effect)

    def _perform_seldom(self, effect: MembershipEffect) -> None:
        match effect:
            case ReportIncident():
                self.incidents.report(effect.kind, source=effect.source, reason=effect.reason)
            case BumpIncarnation(above):
                self._notify(IncarnationNotice(above))
            case RulingsChanged():
                order = self.rulings.policy()
                if order is not None:
                    self._notify(PolicyNotice(order))

    def send_to_member(self, to: Contact, message: MembershipMessage) -> None:
        """Send over a connection. Until it is open, the newest message of each kind waits."""
        address = to.hosts[0]
        frame = ControlFrame(to.node_id, encode_membership(message))
        stream = self._streams.get(address)
        if stream is None:
            stream = self._streams[address] = Stream(self.host, address, lambda now: self._opened(address))
        if stream.send(frame, len(frame.data)):
            self.sent += 1
            return
        waiting = self._waiting.setdefault(address, {})
        if type(message).__name__ in waiting or len(waiting) < MAX_WAITING:
            waiting[type(message).__name__] = frame

    def _opened(self, address: str) -> None:
        for frame in self._waiting.pop(address, {}).values():
            if self._streams[address].send(frame, len(frame.data)):
                self.sent += 1

    def _probe_port(self, to: Contact) -> None:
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
    """The ``ControlPlaneApi`` of a simulated node."""

    def __init__(self, process: ControlProcess) -> None:
        self._process = process

    def update_record(self, **changes: Unpack[RecordChanges]) -> None:
        self._process.update_record(self._process.record.changed(**changes))

    def dial(self, addresses: Sequence[tuple[str, int]], persistent: bool) -> None:
        """Start a handshake at these addresses. ``SimulatedDiscovery`` repeats it."""
        self._process.dial(address for address, _ in addresses)

    def expect_joins(self, node_ids: Sequence[str]) -> None:
        """Simulated nodes hold no requests back."""

    def find(self, node_id: str) -> None:
        """Report a member's address, which a node in a large mesh asks for when it has something to send."""
        self._process.find(node_id)

    def refresh_rulings(self) -> None:
        """Announce a policy that was signed here."""
        self._process.refresh_rulings()

    def rulings_digest(self, node_id: str) -> int:
        process = self._process
        return process.rulings.known_digest if node_id == process.host.identity else process.machine.rulings_of(node_id)

    def check(self, node_id: str, *, is_connected: bool = False) -> None:
        process = self._process
        process.host.call(lambda now: process.perform_all(process.machine.check(now, node_id)))

    def disconnected(self, node_id: str) -> None:
        self._process.disconnected(self._process.host.now, node_id)

    def report_loads(self, loads: Loads) -> None:
        process = self._process
        process.machine.report(loads)
        process.host.call(lambda now: process.perform_all(process.machine.hurry(now)))

    def loads_of(self, node_id: str) -> Loads:
        """The loads in that node's last heartbeat."""
        return self._process.loads.get(node_id, ())

    def shortage(self) -> int:
        return self._process.record.shortage

    def cpu_wait_s(self) -> float:
        return 0.0

    def longest_stall_s(self) -> float:
        return float("inf")

    def may_be_busy(self, node_id: str) -> bool:
        return self._process.machine.may_be_busy(node_id)

    def last_heard_ms(self, node_id: str) -> int | None:
        process = self._process
        heard_ms = process.heard_ms.get(node_id)
        if node_id not in process.machine.view.members:
            return heard_ms
        since = process.machine.silent_since(node_id)
        # If this node does not monitor the member, the neighbours that it hears vouch for it.
        if since is None:
            return max(process.heard_ms.values(), default=None)
        if not heard_ms:
            return heard_ms
        silent_ms = round(1000 * (process.host.now - since))
        return max(heard_ms, process.host.wall_ms - silent_ms)

    def awaited(self) -> set[str]:
        return self._process.awaited()

    def stalled_seeds(self) -> set[str]:
        """Return no seeds, because a frozen node and an unreachable one look alike in the simulation."""
        return set()

    async def ask_to_dial(self, node_id: str) -> str | None:
        """Simulated nodes know no such question."""
        return None

    async def port_forwards(self, record: NodeRecord) -> Sequence[str]:
        return ()

    def statistics(self) -> ControlStatistics:
        process = self._process
        met = len(process.addresses.address_of) or len(process.machine.hosts())
        view = process.machine.view
        seen = len(view), view.digest
        return ControlStatistics(process.sent, process.received, 0, 0, 0, 0, met, 0, process.incidents.counts(), *seen)


# -- a node ------------------------------------------------------------------------------------------------------------

SEARCH_INTERVAL_S: Final = 1.0
# These stand in for two small files of a home directory. Their keys are simulated disks, so they survive restarts.
_VOTERS: Final[WeakKeyDictionary[object, Sequence[str]]] = WeakKeyDictionary()
_QUORUMS: Final[WeakKeyDictionary[object, dict[str, bytes]]] = WeakKeyDictionary()


class SimulatedHome:
    """The ``NodeHome`` of a simulated node: its name, its keys and its storage."""

    addresses: tuple[str, ...] = ()
    # A simulated node has no audit log, because a thread would write it.
    audit: AuditFiles | None = None

    def __init__(self, host: Host, mesh: str, *, is_client: bool) -> None:
        node_id = host.identity
        self._host = host
        self.incarnation = host.new_incarnation()
        self.journal = None if is_client else SimulatedMessages(host)
        self.state = None if is_client else StateStorage(SimulatedShards(host), SimulatedReplicaStorage(host))
        self.voters = VoterMemory(lambda: _VOTERS.get(host.disk, ()), self._remember_voters)
        self._founder = next(iter(host.world.hosts.values())).identity
        self.identity = Identity(
            node_id=node_id,
            mesh=mesh,
            mesh_id=mesh_id_of(mesh),
            curve_public=key_of(node_id),
            curve_secret=b"",
            signing_seed=b"",
            certificate=b"",
            authority_public=b"",
            gate_public=b"",
            gate_secret=b"",
        )

    def bump_incarnation(self, above: int) -> int:
        self.incarnation = self._host.new_incarnation(above)
        return self.incarnation

    def has_authority(self) -> bool:
        """Whether this is the first host, on which the mesh was founded."""
        return self.identity.node_id == self._founder

    def is_alone(self) -> bool:
        return len(self._host.world.hosts) == 1

    def authority(self) -> Authority:
        raise KeystoreError("a simulated mesh does not use invitations: start another host instead")

    def open_rulings(self) -> Rulings:
        return rulings_of(self._host, self.identity.mesh)

    def inventory(self) -> None:
        return None

    def administration(self) -> Administration:
        """Return the authority's interface, for policies. There are no certificates to revoke: stop a host instead."""
        if not self.has_authority():
            raise KeystoreError(f"the CA of a simulated mesh is on its first host, {self._founder}")
        return administration_of(self._host, self.identity.mesh)

    async def _remember_voters(self, voters: Sequence[str]) -> None:
        _VOTERS[self._host.disk] = voters

    def strong_founder(self) -> tuple[bytes, str]:
        return bytes.fromhex(self.identity.mesh_id), self._founder

    def idle_journals(self) -> Mapping[str, Path]:
        return {}

    def local_nodes(self) -> Sequence[RunningNode]:
        """Return no nodes, since simulated nodes find each other only over the network."""
        return ()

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

    def announce(self, addresses: Sequence[str], relays: Sequence[str] = (), no_way: str = "") -> None:
        pass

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
        await asyncio.get_running_loop().create_future()

    @property
    def directory(self) -> None:
        return None

    async def is_disk_full(self) -> bool:
        capacity = self._host.disk.conditions.capacity_bytes
        return capacity is not None and self._host.disk.used_bytes >= capacity

    def release(self) -> None:
        pass


class SimulatedDiscovery:
    """Dials the addresses in the configuration, and all joined nodes instead of mDNS and of ``discover``."""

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
                address = name.replace("/", ".")
                if address != self._host.address and name not in known:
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
    """The ``OpenEnvironment`` of a simulated node."""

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
        rulings = SimulatedRulings(host, config.mesh_name)
        self.process = ControlProcess(host, settings, incarnation, config.client, config.zone, notify, rulings)
        self.control = SimulatedControl(self.process)
        self.listen_host = "*"
        self.local_address = (host.identity, self.process.record.introduction_port)
        # This is true while the control plane runs.
        self.is_serving = False
        self.is_open = True

    def problems(self) -> list[Incident]:
        return self.process.incidents.problems()

    def incident_counts(self) -> dict[str, int]:
        return self.process.incidents.counts()

    def policy(self) -> PolicyOrder | None:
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
    """The ``Environment`` in ``AgentNetwork(config, place.planes)``, for the program on one host.

    It connects a real node to a simulated host: the host's process passes its messages and timeouts in here, and they
    reach the node's data plane or its membership protocol. Only one network can be joined at a time.
    """

    def __init__(self, host: Host, loop: VirtualLoop) -> None:
        self._host = host
        self._loop = loop
        self._open: OpenSimulatedEnvironment | None = None

    async def claim_home(self, config: NetworkConfig) -> SimulatedHome:
        """Return the node's home. Raises ``UsageError`` if the configuration does not use the host's name."""
        if config.node_id not in (None, self._host.identity):
            raise UsageError(
                f"a node on the simulated host {self._host.identity} must have the host's name, not {config.node_id}"
            )
        return SimulatedHome(self._host, config.mesh_name, is_client=config.client)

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
        """Take in a message of a network. Returns False for a message that is for the program."""
        opened = self._open
        if isinstance(message, CARRIED):
            if opened is not None and opened.is_open:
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
