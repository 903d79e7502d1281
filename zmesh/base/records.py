"""What nodes say about themselves and about each other: records, contacts and signed statements.

A *record* (``NodeRecord``) is a node's whole description of itself, with its agents. A *contact* is the small part of
it that is needed to dial the node. A *statement* is a signed claim that a node is alive, has left, or is silent. The
membership protocol (``zmesh.registry.protocol``) spreads statements, and fetches each record by its hash. The types are
defined in this layer because security and transport need them too.

The structures with ``array_like`` are sent as MessagePack arrays of their fields, in this order. A new field goes last
and has a default. The limits in the annotations are checked when a message is decoded.
"""

from __future__ import annotations

import enum
import hashlib
import re
from typing import Annotated, Final, Protocol, TypedDict, Unpack

from msgspec import Meta, Struct, field
from msgspec.structs import replace

from zmesh.base.lazy import cached_property
from zmesh.base.model import is_store_node
from zmesh.base.public import exported_from

MAX_HOSTS: Final = 16
MAX_RELAYS: Final = 4  # of one node
MAX_AGENTS: Final = 10_000
MAX_WEIGHT: Final = 65_535
MAX_QUEUES: Final = 1024  # for one agent
MAX_LISTED_GROUPS: Final = 64  # in each of a record's two lists. A node shortens longer lists with wildcards.
MAX_STATEMENTS: Final = 16_384
MAX_ACCUSATIONS: Final = 64  # a node has at most ``near_size`` observers
MAX_VOTERS: Final = 64  # as ``MAX_MEMBERS`` of Raft
MAX_FETCHED: Final = 64
MAX_LOADS: Final = 8  # agents that one heartbeat reports
MAX_LOAD: Final = 65_535
MAX_RULINGS: Final = 8192  # the capacity of a ``RulingBook``
MAX_RECORD_BYTES: Final = 8 * 1024 * 1024  # as in docs/spec/02: 10,000 agents with 800 bytes each

Name = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,62}(/[A-Za-z0-9][A-Za-z0-9._-]{0,30})?\Z")]
ReasonCode = Annotated[str, Meta(pattern=r"^[a-z_]{1,40}\Z")]
Count = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
Unsigned = Annotated[int, Meta(ge=0)]  # MessagePack itself limits it to 64 bits
Port = Annotated[int, Meta(ge=1, le=65535)]
Host = Annotated[str, Meta(pattern=r"^[A-Za-z0-9.:%_-]{1,255}\Z")]  # part of an endpoint: no ';', '/' or '*'
Hosts = Annotated[tuple[Host, ...], Meta(max_length=MAX_HOSTS)]
MachineId = Annotated[str, Meta(max_length=64)]
CertificateChain = Annotated[bytes, Meta(max_length=4096)]  # encoded, leaf first (docs/spec/04-trust.md)
# Signed by the authority (docs/spec/04-trust.md, section 8): rulings of about 800 bytes, and one policy.
RulingData = Annotated[bytes, Meta(max_length=270_336)]
Label = Annotated[str, Meta(max_length=256)]
_QueueName = Annotated[str, Meta(min_length=1, max_length=256)]
_GroupName = Annotated[str, Meta(min_length=1, max_length=200)]  # as ``GROUP_NAME_BYTES`` in ``zmesh/base/limits.py``
_GroupList = Annotated[tuple[_GroupName, ...], Meta(max_length=MAX_LISTED_GROUPS)]
_MetadataValue = Annotated[str, Meta(max_length=65_536)]
_Signature = Annotated[bytes, Meta(max_length=64)]
RecordHash = Annotated[bytes, Meta(max_length=32)]
EncodedRecord = Annotated[bytes, Meta(max_length=MAX_RECORD_BYTES)]


# -- records: a node's description of itself ---------------------------------------------------------------------------


class StrongPart(enum.IntEnum):
    """A node's role in the Raft store."""

    NONE = 0
    FOUNDER = 1  # can found the group that holds the store if there is none yet
    MEMBER = 2  # belongs to that group


class VoterPreference(enum.IntEnum):
    """How likely a node is to stay, which decides whether it votes in the Raft store."""

    UNKNOWN = 0  # it runs an earlier version
    STAYS = 1  # it is configured as a voter, as ``zmesh-node`` is
    NAMED = 2  # a program that has chosen its node's name
    UNNAMED = 3  # a program that has taken any free name of its machine
    WORKER = 4  # a child process of a server or a pool
    NO_VOTE = 5  # it is configured not to vote


@exported_from("zmesh.security")
class AuthorityPart(enum.IntEnum):
    """Whether a node announces that it can issue certificates.

    Other nodes need not verify this claim, because they verify each certificate that the node signs.
    """

    NONE = 0
    """The node cannot issue certificates."""
    SHARE = 1
    """The node has a delegation from the root CA."""
    FOUNDING = 2
    """The node has the root CA key."""


class RelayPart(enum.IntEnum):
    """Whether a node forwards for members that cannot be dialled."""

    UNKNOWN = 0  # it runs an earlier version, which cannot call through a relay either
    DECLINES = 1
    OFFERS = 2


class RelayAddress(Struct, array_like=True, frozen=True):
    """A member that relays for a node."""

    relay: Name
    offset: Annotated[int, Meta(ge=0, le=9)]  # the relay's port, counted from its first one
    serial: Count  # grows with each new tunnel to a relay


class AgentRecord(Struct, array_like=True, frozen=True):
    """An agent, as described by its node."""

    agent_id: Unsigned
    capabilities: Annotated[tuple[Label, ...], Meta(max_length=1024)] = ()
    metadata: Annotated[dict[Label, _MetadataValue], Meta(max_length=1024)] = field(default_factory=dict)
    healthy: bool = True  # its health check passes, or it has none
    weight: Annotated[int, Meta(ge=1, le=MAX_WEIGHT)] = 1  # its share of the work for senders that choose by weight
    queues: Annotated[tuple[tuple[_GroupName, _QueueName], ...], Meta(max_length=MAX_QUEUES)] = ()  # (group, queue)
    since_ms: Count = 0  # when its node registered it, by the wall clock there; 0 from earlier versions


class NodeRecord(Struct, array_like=True, frozen=True):
    """A node's description of itself. Only the node itself changes it, and increases ``version`` each time."""

    node_id: Name
    incarnation: Count  # ms since the epoch at its start, and higher than at all its earlier starts
    version: Count
    certificate: CertificateChain
    machine: MachineId  # equal for processes that can reach each other on the loopback interface
    hosts: Hosts  # addresses where others can dial it, best first, without brackets
    introduction_port: Port
    control_port: Port
    data_port: Port
    publish_port: Port
    agents: Annotated[tuple[AgentRecord, ...], Meta(max_length=MAX_AGENTS)] = ()
    maintenance: bool = False
    client: bool = False
    software: Label = ""
    publishes: bool = False  # it publishes to a group or broadcasts, or is about to: others must subscribe to it
    zone: Label = ""  # its location, in the operator's words: equal for nodes that are near each other
    strong: StrongPart = StrongPart.NONE
    authority: AuthorityPart = AuthorityPart.NONE  # tells other nodes where to ask for a new certificate
    has_policies: bool = False  # it enforces the mesh's policy, and answers AskPolicy
    tls_port: Annotated[int, Meta(ge=0, le=65535)] = 0  # for frames over TLS; 0 if it has none
    supports_activity: bool = False  # it answers AskActivity
    supports_audit: bool = False  # it answers AskAudit
    voter_preference: Count = 0  # a ``VoterPreference``; a number, so that later versions can add values
    voter_count: Annotated[int, Meta(ge=0, le=MAX_VOTERS)] = 0  # the voters that it asks for; 0 for the default
    voters: Annotated[tuple[Name, ...], Meta(max_length=MAX_VOTERS)] = ()  # of the Raft store, while it leads that
    supports_rulings: bool = False  # it follows amendments, and answers AskRulings and AskInventory
    # it accepts published messages up to this size over links, and supports conflating subscribers
    max_unicast_bytes: Count = 0
    relay_part: Count = 0  # a ``RelayPart``
    via: Annotated[
        tuple[RelayAddress, ...], Meta(max_length=MAX_RELAYS)
    ] = ()  # its relays, if some member cannot dial it
    # Further hosts, each with its own first port. The other ports keep their distances from the first.
    more_addresses: Annotated[tuple[tuple[Host, Port], ...], Meta(max_length=MAX_HOSTS)] = ()
    # As a member of the Raft store: the other members that it reaches only through a relay.
    relayed_members: Annotated[tuple[Name, ...], Meta(max_length=MAX_VOTERS)] = ()
    strong_group: Annotated[bytes, Meta(max_length=64)] = b""  # the id of its Raft group, while it runs a replica
    sparse_heartbeats: bool = False  # it exchanges heartbeats with few of its neighbours, and polls the others
    # The members of the Raft store whose replicas it runs. None if it can only run its own, as earlier versions do.
    replicas: Annotated[tuple[Name, ...], Meta(max_length=MAX_VOTERS)] | None = None
    supports_unicast_repairs: bool = False  # it accepts a whole published frame as the body of a unicast message
    supports_session_keys: bool = False  # it decrypts sealed messages that share a session key
    supports_durable_spans: bool = False  # it accepts durable messages in spans, and their outcomes in ranges
    places_by_machine: bool = False  # without a placement epoch, it places shards on one node of each machine
    supports_observers: bool = False  # it serves observers of groups, and answers AskTopics
    busy_limit_s: Count = 0  # how long it may be silent while its port accepts, if it ``serves_functions``
    serves_functions: bool = False  # or has done so: calls and jobs may outlast their function's agent
    protocol_revision: Count = 0  # the newest protocols that it speaks: N in version 0.N, and 0 before 0.7
    # These names and patterns cover every group that its agents have joined or observe, except as queue members. They
    # may cover more, because the node shortens long lists with wildcards, and removes entries late.
    subscriptions: _GroupList = ()
    # A node that subscribes to one of these groups connects to this publisher without waiting for an invitation.
    publications: _GroupList = ()
    shortage: Count = 0  # an ``incidents.Shortage``: why the node may answer late, or not at all
    has_durable_groups: bool = False  # its journal has a copy of the directory of durable queue groups
    is_in_full_epoch: bool = False  # it is one of the few nodes that store the weak store's shards for a large mesh

    @property
    def is_revision_7(self) -> bool:
        """Whether the node speaks the protocols of version 0.7. Earlier nodes are served in the old ways."""
        return self.protocol_revision >= 7

    @property
    def is_revision_8(self) -> bool:
        """Whether the node speaks the protocols of version 0.8."""
        return self.protocol_revision >= 8

    @property
    def is_revision_9(self) -> bool:
        """Whether the node speaks the protocols of version 0.9."""
        return self.protocol_revision >= 9

    @property
    def is_truncated(self) -> bool:
        """Whether a node older than 0.4 has forwarded this record, and dropped the fields that it does not know."""
        version = self.software.rpartition(" ")[2]
        return bool(version) and not version.startswith(("0.1.", "0.2.", "0.3.")) and not self.supports_rulings

    def changed(self, **changes: Unpack[RecordChanges]) -> NodeRecord:
        """The next version, with these changes."""
        return replace(self, version=self.version + 1, **changes)


class RecordChanges(TypedDict, total=False):
    """The fields of its record that a node may change while it runs."""

    agents: tuple[AgentRecord, ...]
    hosts: tuple[str, ...]
    certificate: bytes
    maintenance: bool
    publishes: bool
    subscriptions: tuple[str, ...]
    publications: tuple[str, ...]
    incarnation: int
    strong: StrongPart
    voter_preference: int
    voter_count: int
    voters: tuple[str, ...]
    authority: AuthorityPart
    via: tuple[RelayAddress, ...]
    more_addresses: tuple[tuple[str, int], ...]
    relayed_members: tuple[str, ...]
    strong_group: bytes
    replicas: tuple[str, ...]
    busy_limit_s: int
    serves_functions: bool
    shortage: int
    has_durable_groups: bool
    is_in_full_epoch: bool


class Contact(Struct, array_like=True, frozen=True):
    """The data needed to dial a node, as peers pass it on about third nodes."""

    node_id: Name
    incarnation: Count
    hosts: Hosts
    introduction_port: Port
    machine: MachineId


# Relays and further addresses stand among a contact's hosts, so that earlier versions check their signature and pass
# them on. These take them for names, and since a name has no empty label, they fail without asking a name server.
_VIA: Final = re.compile(r"via\.\.([0-9]{1,19})\.([0-9])\.(.+)")
_AT: Final = re.compile(r"at\.\.([0-9]{1,5})\.(.+)")


def replica_warning(record: NodeRecord) -> str:
    """What to append to a report on this node's stalled event loop: "" unless the node runs a Raft replica."""
    if not record.replicas or is_store_node(record.node_id):
        return ""
    remedy = "run a plain 'zmesh-node' on this machine, which takes over the replica"
    if record.voter_preference == VoterPreference.STAYS:
        remedy = f"use 'zmesh-node --workers 1' or, for your own program, omit voter=True and {remedy}"
    return (
        ". This process also runs the machine's Raft replica, so it can stall all jobs and locks of the mesh. To "
        f"prevent that, {remedy}"
    )


def contact_of(record: NodeRecord) -> Contact:
    """The part of a record that peers pass on to third nodes."""
    relays = [f"via..{via.serial}.{via.offset}.{via.relay.replace('/', ':')}" for via in record.via]
    more = [f"at..{port}.{host}"[:255] for host, port in record.more_addresses]
    direct = (*record.hosts, *more)[: MAX_HOSTS - len(relays)]
    hosts = (*direct, *relays)
    return Contact(record.node_id, record.incarnation, hosts, record.introduction_port, record.machine)


def addresses_of(contact: Contact) -> list[tuple[str, int]]:
    """The hosts at which a node may be dialled directly, each with its first port."""
    addresses = []
    for host in contact.hosts:
        if ".." not in host:
            addresses.append((host, contact.introduction_port))
            continue
        match = _AT.fullmatch(host)
        if match and 0 < int(match[1]) < 65_536:
            addresses.append((match[2], int(match[1])))
    return addresses


def relays_of(contact: Contact) -> list[RelayAddress]:
    """The members through which a node can be called."""
    matches = [_VIA.fullmatch(host) for host in contact.hosts if ".." in host]
    found = [match for match in matches if match]
    return [RelayAddress(match[3].replace(":", "/"), int(match[2]), int(match[1])) for match in found[:MAX_RELAYS]]


class MemberEventKind(enum.Enum):
    """A change of a member's state."""

    JOINED = "joined"  # new, or back after it had died or left
    CHANGED = "changed"  # same incarnation, newer record
    RESTARTED = "restarted"  # same node_id, higher incarnation: all sessions with the old one are void
    SUSPECTED = "suspected"
    RECOVERED = "recovered"  # suspected or dead before, and heard of again in the same incarnation
    DIED = "died"
    LEFT = "left"


class MemberEvent(Struct, frozen=True):
    """A change of the membership, as reported to the rest of the process."""

    kind: MemberEventKind
    record: NodeRecord
    reason: str = ""
    has_ended: bool = False  # its machine confirms that the process has ended: it is not merely silent


# -- statements --------------------------------------------------------------------------------------------------------
#
# Other nodes forward statements, so each carries its author's signature: nobody can make another node join, leave or
# move, or accuse in its name. The protocol holds no key: a ``Signer`` signs for this node and checks other signatures.

TOKEN_BYTES: Final = 8


class Alive(Struct, array_like=True, frozen=True, tag=1, dict=True):
    """A node's statement that it is alive, with its contact, certificate and record hash.

    Of two statements about one node, the one with the higher ``order`` counts. The *incarnation* grows with each start
    of the node, the *life* with each removal that it refutes, and the *version* with each change of its record.

    ``dict`` makes room for the cached properties, which follow from the fields and are not sent.
    """

    contact: Contact
    life: Count  # a node increases it to refute accusations: those against an earlier life are void
    version: Count  # of the record, the contact and the certificate
    record_hash: RecordHash
    certificate: CertificateChain
    signature: _Signature = b""

    @cached_property
    def node_id(self) -> str:
        return self.contact.node_id

    @cached_property
    def incarnation(self) -> int:
        return self.contact.incarnation

    @cached_property
    def token(self) -> int:
        """This statement's part of a view's digest."""
        text = f"{self.node_id}\0{self.incarnation}\0{self.life}\0{self.version}".encode()
        return int.from_bytes(hashlib.blake2b(text, digest_size=TOKEN_BYTES).digest(), "big")

    @property
    def order(self) -> tuple[int, int, int]:
        """Sort key: of two statements about one node, the higher one counts."""
        return (self.incarnation, self.life, self.version)

    def payload(self) -> bytes:
        """The signed bytes."""
        contact = self.contact
        hosts = ",".join(contact.hosts)
        text = (
            f"alive\0{self.node_id}\0{self.incarnation}\0{self.life}\0{self.version}\0{hosts}\0"
            f"{contact.introduction_port}\0{contact.machine}\0"
        )
        return text.encode() + self.record_hash + hashlib.blake2b(self.certificate, digest_size=16).digest()


class Left(Struct, array_like=True, frozen=True, tag=2):
    """A node's statement that it leaves. Final for this incarnation."""

    node_id: Name
    incarnation: Count
    signature: _Signature = b""

    def payload(self) -> bytes:
        """The signed bytes."""
        return f"left\0{self.node_id}\0{self.incarnation}".encode()


class AccusationReason(enum.IntEnum):
    """The reason for an accusation."""

    SILENT = 0  # refuted by any sign of life
    LOSSY = 1  # most of its heartbeats are lost: a single sign of life does not refute that
    ENDED = 2  # silent, and its machine refuses connections to its port: waiting is useless


class Accusation(Struct, array_like=True, frozen=True, tag=3):
    """An observer's statement that it does not hear a node."""

    accuser: Name
    node_id: Name
    incarnation: Count
    life: Count
    reason: AccusationReason
    signature: _Signature = b""

    def payload(self) -> bytes:
        """The signed bytes."""
        text = f"accusation\0{self.accuser}\0{self.node_id}\0{self.incarnation}\0{self.life}\0{int(self.reason)}"
        return text.encode()


class Removal(Struct, array_like=True, frozen=True, tag=4):
    """The observers' proof that a life has ended. The node that collected the accusations need not be trusted."""

    node_id: Name
    incarnation: Count
    life: Count
    accusations: Annotated[tuple[Accusation, ...], Meta(max_length=MAX_ACCUSATIONS)]


Departure = Removal | Left
Statement = Alive | Left | Accusation


class Signer(Protocol):
    """Signs statements for this node, and verifies the signatures of others."""

    def sign(self, payload: bytes) -> bytes:
        """Sign with this node's key."""

    def verify(self, author: Alive, statement: Statement) -> bool:
        """Whether ``author`` signed the statement. Its certificate is checked too."""
