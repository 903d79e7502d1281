"""The messages, statements and effects of the membership protocol.

Statements and messages are sent in the form defined here: as MessagePack arrays of their tag and fields, in this order
(docs/spec/06-membership.md). A new field goes last and has a default, so that messages of older nodes remain valid. The
limits in the annotations are checked when a message is decoded (``zmesh/wire/control.py``), not when it is created.
"""

from __future__ import annotations

import enum
import hashlib
import re
from functools import cached_property
from typing import Annotated, Final, Protocol, TypedDict, TypeVar, Unpack

from msgspec import Meta, Struct, field
from msgspec.structs import replace

from zmesh.incidents import IncidentKind

MAX_HOSTS: Final = 16
MAX_RELAYS: Final = 4  # of one node
MAX_AGENTS: Final = 10_000
MAX_WEIGHT: Final = 65_535
MAX_QUEUES: Final = 1024  # for one agent
MAX_STATEMENTS: Final = 16_384
MAX_ACCUSATIONS: Final = 64  # a node has at most ``near_size`` observers
MAX_VOTERS: Final = 64  # as ``MAX_MEMBERS`` of Raft
MAX_FETCHED: Final = 64
MAX_LOADS: Final = 8  # agents that one heartbeat reports
MAX_LOAD: Final = 65_535
MAX_RULINGS: Final = 8192  # the capacity of a ``RulingBook``
MAX_RECORD_BYTES: Final = 8 * 1024 * 1024  # as in docs/spec/02: 10,000 agents with 800 bytes each

Name = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,62}(/[A-Za-z0-9][A-Za-z0-9._-]{0,30})?\Z")]
Word = Annotated[str, Meta(pattern=r"^[a-z_]{1,40}\Z")]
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
_GroupName = Annotated[str, Meta(min_length=1, max_length=200)]  # as ``GROUP_NAME_BYTES`` in ``zmesh/wire/limits.py``
_MetadataValue = Annotated[str, Meta(max_length=65_536)]
_Signature = Annotated[bytes, Meta(max_length=64)]
_RecordHash = Annotated[bytes, Meta(max_length=32)]
_Record = Annotated[bytes, Meta(max_length=MAX_RECORD_BYTES)]


# -- records: a node's description of itself ---------------------------------------------------------------------------


class StrongPart(enum.IntEnum):
    """A node's role in the strong store."""

    NONE = 0
    FOUNDER = 1  # can found the group that holds the store if there is none yet
    MEMBER = 2  # belongs to that group


class Tenure(enum.IntEnum):
    """How likely a node is to stay, which decides whether it votes in the strong store."""

    UNKNOWN = 0  # it is of an earlier version
    STAYS = 1  # it says so, as ``zmesh-node`` does
    NAMED = 2  # a program that has chosen its node's name
    UNNAMED = 3  # a program that has taken any free name of its machine
    WORKER = 4  # a child process of a server or a pool
    NO_VOTE = 5  # it says so


class AuthorityPart(enum.IntEnum):
    """Whether a node can certify others. This needs no proof: what the node signs proves itself."""

    NONE = 0  # cannot certify
    SHARE = 1  # was given a share of the authority
    FOUNDING = 2  # has the founding key


class RelayPart(enum.IntEnum):
    """Whether a node forwards for members that cannot be dialled."""

    UNKNOWN = 0  # it is of an earlier version, which cannot call through a relay either
    DECLINES = 1
    OFFERS = 2


class Via(Struct, array_like=True, frozen=True):
    """A member that relays for a node."""

    relay: Name
    offset: Annotated[int, Meta(ge=0, le=9)]  # the relay's port, counted from its first one
    turn: Count  # grows with each new line to a relay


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
    tells_activity: bool = False  # it answers AskActivity
    tells_audit: bool = False  # it answers AskAudit
    tenure: Count = 0  # a ``Tenure``; a number, so that later versions can add values
    voter_count: Annotated[int, Meta(ge=0, le=MAX_VOTERS)] = 0  # the voters that it asks for; 0 for the default
    voters: Annotated[tuple[Name, ...], Meta(max_length=MAX_VOTERS)] = ()  # of the strong store, while it leads that
    tells_rulings: bool = False  # it follows amendments, and answers AskRulings and AskInventory
    parcel_bytes: Count = 0  # it takes published messages up to this size over links, and keeps the newest for viewers
    relay_part: Count = 0  # a ``RelayPart``
    via: Annotated[tuple[Via, ...], Meta(max_length=MAX_RELAYS)] = ()  # its relays, if some member cannot dial it
    # Further hosts, each with its own first port. The other ports keep their distances from the first.
    more_addresses: Annotated[tuple[tuple[Host, Port], ...], Meta(max_length=MAX_HOSTS)] = ()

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
    incarnation: int
    strong: StrongPart
    tenure: int
    voter_count: int
    voters: tuple[str, ...]
    authority: AuthorityPart
    via: tuple[Via, ...]
    more_addresses: tuple[tuple[str, int], ...]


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


def contact_of(record: NodeRecord) -> Contact:
    """The part of a record that peers pass on to third nodes."""
    relays = [f"via..{via.turn}.{via.offset}.{via.relay.replace('/', ':')}" for via in record.via]
    more = [f"at..{port}.{host}"[:255] for host, port in record.more_addresses]
    hosts = (*(*record.hosts, *more)[: MAX_HOSTS - len(relays)], *relays)
    return Contact(record.node_id, record.incarnation, hosts, record.introduction_port, record.machine)


def addresses_of(contact: Contact) -> list[tuple[str, int]]:
    """The hosts at which a node may be dialled directly, each with its first port."""
    addresses = []
    for host in contact.hosts:
        if ".." not in host:
            addresses.append((host, contact.introduction_port))
        elif (match := _AT.fullmatch(host)) and 0 < int(match[1]) < 65_536:
            addresses.append((match[2], int(match[1])))
    return addresses


def relays_of(contact: Contact) -> list[Via]:
    """The members through which a node can be called."""
    found = [match for host in contact.hosts if ".." in host and (match := _VIA.fullmatch(host))]
    return [Via(match[3].replace(":", "/"), int(match[2]), int(match[1])) for match in found[:MAX_RELAYS]]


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
# move, or accuse in its name. The core holds no key: a ``Notary`` signs for this node and checks other signatures.

TOKEN_BYTES: Final = 8


class Alive(Struct, array_like=True, frozen=True, tag=1, dict=True):
    """A node's statement that it lives, with its contact, certificate and record hash. The highest ``order`` counts.

    ``dict`` makes room for the cached properties, which follow from the fields and are not sent.
    """

    contact: Contact
    life: Count  # a node increases it to refute accusations: those against an earlier life are void
    version: Count  # of the record, the contact and the certificate
    record_hash: _RecordHash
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


class Charge(enum.IntEnum):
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
    charge: Charge
    signature: _Signature = b""

    def payload(self) -> bytes:
        """The signed bytes."""
        text = f"accusation\0{self.accuser}\0{self.node_id}\0{self.incarnation}\0{self.life}\0{int(self.charge)}"
        return text.encode()


class Removal(Struct, array_like=True, frozen=True, tag=4):
    """These observers' proof that a life has ended. The node that collected the accusations need not be trusted."""

    node_id: Name
    incarnation: Count
    life: Count
    accusations: Annotated[tuple[Accusation, ...], Meta(max_length=MAX_ACCUSATIONS)]


Departure = Removal | Left
Statement = Alive | Left | Accusation
_S = TypeVar("_S", Alive, Left, Accusation)


class Notary(Protocol):
    """Signs for this node, and checks signatures."""

    def sign(self, payload: bytes) -> bytes:
        """Sign with this node's key."""

    def verify(self, author: Alive, statement: Statement) -> bool:
        """Whether ``author`` signed the statement. Its certificate is checked too."""


def signed(statement: _S, notary: Notary) -> _S:
    """Return the statement with this node's signature."""
    return replace(statement, signature=notary.sign(statement.payload()))


def outlives(alive: Alive, gone: Departure | None) -> bool:
    """Whether the statement of life is newer than the departure."""
    if gone is None:
        return True
    if isinstance(gone, Left):
        return alive.incarnation > gone.incarnation
    return (alive.incarnation, alive.life) > (gone.incarnation, gone.life)


# -- messages ----------------------------------------------------------------------------------------------------------


class Heartbeat(Struct, array_like=True, frozen=True, tag=32):
    """A sign of life, with the digest of the sender's view. Numbered, so that the receiver can count lost ones."""

    incarnation: Count
    number: Annotated[int, Meta(ge=-1, le=(1 << 63) - 1)]  # -1: not counted
    digest: Unsigned
    wants_answer: bool = False
    # (agent id, load) of its busiest agents: docs/design/05-routing.md
    loads: Annotated[
        tuple[tuple[Unsigned, Annotated[int, Meta(ge=0, le=MAX_LOAD)]], ...], Meta(max_length=MAX_LOADS)
    ] = ()
    rulings: Unsigned = 0  # digest of the rulings that the sender knows; 0 if it knows none


class HeartbeatAnswer(Struct, array_like=True, frozen=True, tag=33):
    """A sign of life, in answer to a heartbeat that asks for one."""

    incarnation: Count
    digest: Unsigned


class Hello(Struct, array_like=True, frozen=True, tag=34):
    """Introduces the sender and its view to a node that may not have it in its own view."""

    alive: Alive
    digest: Unsigned
    size: Count  # members of the view; 0: the sender is alone and wants to join


class Proposal(Struct, array_like=True, frozen=True, tag=35):
    """Asks a steward to put these statements into the next view."""

    turn: Annotated[int, Meta(ge=0, le=8)]  # how many other stewards should act first
    statements: Annotated[tuple[Statement, ...], Meta(max_length=MAX_STATEMENTS)]


class SuspectQuery(Struct, array_like=True, frozen=True, tag=36):
    """A steward's question to the observers of an accused node, and to the node itself: do you hear it?"""

    node_id: Name
    incarnation: Count
    life: Count
    charge: Charge


class Refutation(Struct, array_like=True, frozen=True, tag=37):
    """Refutes a charge to a steward: the sender hears that node, or is it. An observer that does not, accuses it."""

    node_id: Name
    incarnation: Count
    life: Count
    charge: Charge


class ViewNotice(Struct, array_like=True, frozen=True, tag=38):
    """Announces a new view. A receiver that does not have it requests it."""

    digest: Unsigned
    size: Count


class ViewRequest(Struct, array_like=True, frozen=True, tag=39):
    """Asks for the difference between the sender's view and the receiver's."""

    digest: Unsigned  # of the sender's view
    alive: Alive | None = None  # the sender, if the receiver may not know it


class ViewUpdate(Struct, array_like=True, frozen=True, tag=40):
    """The difference between the view ``base`` (0: an empty one) and the view ``digest``."""

    base: Unsigned
    digest: Unsigned
    alive: Annotated[tuple[Alive, ...], Meta(max_length=MAX_STATEMENTS)] = ()
    gone: Annotated[tuple[Departure, ...], Meta(max_length=MAX_STATEMENTS)] = ()


class JoinRefusal(Struct, array_like=True, frozen=True, tag=41):
    """Tells a node that it may not join."""

    code: Word  # "duplicate_name" or "superseded"
    incarnation: Count  # of the node that has the name


class RecordRequest(Struct, array_like=True, frozen=True, tag=42):
    """Asks for these records. The answer is empty for those that the receiver does not have."""

    # node names, and the hashes that the nodes state
    wanted: Annotated[tuple[tuple[Name, _RecordHash], ...], Meta(max_length=MAX_FETCHED)]


class Records(Struct, array_like=True, frozen=True, tag=43):
    """Encoded records by node name; empty for those that the sender does not have."""

    records: Annotated[tuple[tuple[Name, _Record], ...], Meta(max_length=MAX_FETCHED)]


class RulingNews(Struct, array_like=True, frozen=True, tag=44):
    """New rulings of the authority. Only for nodes whose heartbeats have a digest of rulings."""

    digest: Unsigned  # of all rulings known to the sender
    rulings: Annotated[tuple[RulingData, ...], Meta(max_length=MAX_RULINGS)]
    wants_answer: bool = False  # the sender has sent all its rulings, and asks for those that it lacks


MembershipMessage = (
    Heartbeat
    | HeartbeatAnswer
    | Hello
    | Proposal
    | SuspectQuery
    | Refutation
    | ViewNotice
    | ViewRequest
    | ViewUpdate
    | JoinRefusal
    | RecordRequest
    | Records
    | RulingNews
)


# -- effects, which the driver must carry out in this order ------------------------------------------------------------


class SendToNode(Struct, frozen=True):
    """Send a message to this node, over the existing connection or a new one."""

    to: Contact
    message: MembershipMessage


class SendToAll(Struct, frozen=True):
    """Send one message to each of these nodes. This is for heartbeats, the most frequent messages."""

    to: tuple[Contact, ...]
    message: MembershipMessage


class ProbeOutcome(enum.Enum):
    """The result of a bare TCP connection to a node's control port."""

    OPEN = "open"  # accepted: the machine runs, and the process has not ended
    REFUSED = "refused"  # the machine runs, and no process listens: the node's process has ended
    SILENT = "silent"


class ProbePort(Struct, frozen=True):
    """Open a bare TCP connection to the node's control port, close it, and call ``port_probed`` with the outcome."""

    to: Contact


class NotifyMember(Struct, frozen=True):
    """Report a member's change to the process."""

    kind: MemberEventKind
    alive: Alive
    reason: str = ""
    has_ended: bool = False  # see ``MemberEvent``


class NotifyRecord(Struct, frozen=True):
    """Report the record that belongs to this statement. It follows the member's own notice."""

    alive: Alive
    record: bytes


class ReportIncident(Struct, frozen=True, kw_only=True):
    """Report a problem that needs the operator's attention."""

    kind: IncidentKind
    source: str
    reason: str


class Renumber(Struct, frozen=True):
    """Request a higher incarnation, because the mesh remembers that this node's name ended in ``above``.

    That is not below the node's own. The driver chooses a higher one, stores it, and then calls ``restate`` with it.
    """

    above: int


class RulingsChanged(Struct, frozen=True):
    """New rulings have arrived: end the connections with all admitted nodes that are now revoked."""


MembershipEffect = (
    SendToNode | SendToAll | ProbePort | NotifyMember | NotifyRecord | ReportIncident | Renumber | RulingsChanged
)
