"""The messages and effects of the membership protocol.

A *view* is the list of members, and its *digest* is a hash that identifies it. A member's *observers* are the nodes
that watch it, and may *accuse* it of having failed. The *view leaders* turn joins, leaves and accusations into the next
view. A node's ``incarnation`` grows with each restart. Its ``life`` grows when it returns after a removal, which voids
the earlier accusations. An *effect* is an action that the protocol asks its driver to carry out.

A *statement* is a signed ``Alive``, ``Left`` or ``Accusation``. Here, a *record* is a node's full description. An
``Alive`` has only the record's hash, so records are fetched separately.

Messages are sent in the form defined here: as MessagePack arrays of their tag and fields, in this order
(docs/spec/06-membership.md). The limits in the annotations are checked when a message is decoded
(``zmesh/registry/protocol/codec.py``), not when it is created.
"""

from __future__ import annotations

import enum
from typing import Annotated, Final

from msgspec import Meta, Struct
from msgspec.structs import replace

from zmesh.base.incidents import IncidentKind
from zmesh.base.records import (
    MAX_FETCHED,
    MAX_LOAD,
    MAX_LOADS,
    MAX_RULINGS,
    MAX_STATEMENTS,
    Accusation,
    AccusationReason,
    Alive,
    Contact,
    Count,
    Departure,
    EncodedRecord,
    Left,
    MemberEventKind,
    Name,
    ReasonCode,
    RecordHash,
    RulingData,
    Signer,
    Statement,
    Unsigned,
)

# A node's observers may take turns to receive its heartbeats, and each skips at most this many in a row. With eight
# observers, each heartbeat then still reaches two of them.
MAX_PAUSE: Final = 3
# With this value of ``Hello.size``, the sender asks to have its statement put into the view.
WANTS_TO_JOIN: Final = 0


def signed[S: (Alive, Left, Accusation)](statement: S, signer: Signer) -> S:
    """Return the statement with this node's signature."""
    return replace(statement, signature=signer.sign(statement.payload()))


def outlives(alive: Alive, gone: Departure | None) -> bool:
    """Whether ``alive`` is newer than the node's departure, so that the node counts as a member again."""
    if gone is None:
        return True
    if isinstance(gone, Left):
        return alive.incarnation > gone.incarnation
    return (alive.incarnation, alive.life) > (gone.incarnation, gone.life)


# -- messages ----------------------------------------------------------------------------------------------------------


class Heartbeat(Struct, array_like=True, frozen=True, tag=32):
    """A sign of life, with the digest of the sender's view. Numbered, so that the receiver can count lost ones."""

    incarnation: Count
    # A heartbeat with the number -1 is not counted.
    number: Annotated[int, Meta(ge=-1, le=(1 << 63) - 1)]
    digest: Unsigned
    wants_answer: bool = False
    # The id and the load of each of the sender's busiest agents (docs/design/05-routing.md).
    loads: Annotated[
        tuple[tuple[Unsigned, Annotated[int, Meta(ge=0, le=MAX_LOAD)]], ...], Meta(max_length=MAX_LOADS)
    ] = ()
    # The digest of the rulings that the sender knows. A poll has 0.
    rulings: Unsigned = 0
    # How many of the next heartbeats skip this receiver.
    pause: Annotated[int, Meta(ge=0, le=MAX_PAUSE)] = 0
    # Overload stretches the sender's timeouts at least by this factor, so it needs fewer heartbeats.
    slowdown: Count = 1


class HeartbeatAnswer(Struct, array_like=True, frozen=True, tag=33):
    """A sign of life, in answer to a heartbeat that asks for one."""

    incarnation: Count
    digest: Unsigned


class Hello(Struct, array_like=True, frozen=True, tag=34):
    """Introduces the sender and its view to a node that may not have it in its own view."""

    alive: Alive
    digest: Unsigned
    # The number of members in the view. 0 means that the sender is alone, and wants to join.
    size: Count


class Proposal(Struct, array_like=True, frozen=True, tag=35):
    """Asks a view leader to put these statements into the next view."""

    # How many other leaders should get the chance to act first.
    rank: Annotated[int, Meta(ge=0, le=8)]
    statements: Annotated[tuple[Statement, ...], Meta(max_length=MAX_STATEMENTS)]


class SuspectQuery(Struct, array_like=True, frozen=True, tag=36):
    """A leader asks the observers of an accused node, and the node itself, whether that node is alive."""

    node_id: Name
    incarnation: Count
    life: Count
    reason: AccusationReason


class Refutation(Struct, array_like=True, frozen=True, tag=37):
    """Refutes an accusation, because the sender still hears the accused node, or is that node.

    An observer that does not hear the node sends an accusation of its own instead.
    """

    node_id: Name
    incarnation: Count
    life: Count
    reason: AccusationReason


class ViewNotice(Struct, array_like=True, frozen=True, tag=38):
    """Announces a new view. A receiver that does not have it requests it."""

    digest: Unsigned
    size: Count


class ViewRequest(Struct, array_like=True, frozen=True, tag=39):
    """Asks for the difference between the sender's view and the receiver's."""

    # The digest of the sender's view.
    digest: Unsigned
    # The sender introduces itself if the receiver may not know it.
    alive: Alive | None = None
    # In a wide view, these are the tokens of the sender's statements, for a receiver that does not know the digest.
    tokens: Annotated[tuple[Unsigned, ...], Meta(max_length=MAX_STATEMENTS)] = ()


class ViewUpdate(Struct, array_like=True, frozen=True, tag=40):
    """The difference between the view ``base`` (0: an unknown one) and the view ``digest``.

    If both are 0, the update describes no view, and only tells its receiver of the departures in ``gone``.
    """

    base: Unsigned
    digest: Unsigned
    alive: Annotated[tuple[Alive, ...], Meta(max_length=MAX_STATEMENTS)] = ()
    gone: Annotated[tuple[Departure, ...], Meta(max_length=MAX_STATEMENTS)] = ()


def departure_notice(*gone: Departure) -> ViewUpdate:
    """Build an update that describes no view, and only tells its receiver that these nodes left or were removed."""
    return ViewUpdate(base=0, digest=0, gone=gone)


class JoinRefusal(Struct, array_like=True, frozen=True, tag=41):
    """Tells a node that it may not join."""

    # The code is "duplicate_name" or "superseded".
    code: ReasonCode
    # The incarnation of the node that holds the name.
    incarnation: Count


class RecordRequest(Struct, array_like=True, frozen=True, tag=42):
    """Asks for these records. The answer is empty for those that the receiver does not have."""

    # Each node's name, with the hash that it has announced for its record.
    requested: Annotated[tuple[tuple[Name, RecordHash], ...], Meta(max_length=MAX_FETCHED)]


class Records(Struct, array_like=True, frozen=True, tag=43):
    """Encoded records by node name; empty for those that the sender does not have."""

    records: Annotated[tuple[tuple[Name, EncodedRecord], ...], Meta(max_length=MAX_FETCHED)]


class RulingUpdate(Struct, array_like=True, frozen=True, tag=44):
    """New rulings of the authority. Only for nodes whose heartbeats have a digest of rulings."""

    # The digest of all rulings that the sender knows.
    digest: Unsigned
    rulings: Annotated[tuple[RulingData, ...], Meta(max_length=MAX_RULINGS)]
    # The sender has included all its rulings, and asks for those that it lacks.
    wants_answer: bool = False


class SuspicionNotice(Struct, array_like=True, frozen=True, tag=45):
    """Reports a silent node to the observers that get no regular heartbeats from it, so that they poll it."""

    node_id: Name


# While a connection opens, a message of one of these kinds replaces a waiting message of the same kind.
REPLACEABLE: Final = (Heartbeat, Hello, ViewNotice, ViewRequest)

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
    | RulingUpdate
    | SuspicionNotice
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

    OPEN = "open"  # The connection was accepted, so the node's process still exists.
    REFUSED = "refused"  # The machine runs, but nothing listens, so the node's process has ended.
    SILENT = "silent"


class ProbePort(Struct, frozen=True):
    """Open a bare TCP connection to the node's control port, close it, and call ``port_probed`` with the outcome."""

    to: Contact


class NotifyMember(Struct, frozen=True):
    """Report a member's change to the process."""

    kind: MemberEventKind
    alive: Alive
    reason: str = ""
    # Whether the member's process is known to have ended. See ``MemberEvent``.
    has_ended: bool = False


class NotifyRecord(Struct, frozen=True):
    """Report the record that belongs to this statement. It follows the member's own notice."""

    alive: Alive
    record: bytes


class ReportIncident(Struct, frozen=True, kw_only=True):
    """Report a problem that needs the operator's attention."""

    kind: IncidentKind
    source: str
    reason: str


class CheckName(Struct, frozen=True):
    """Another process uses this node's name. A handshake with the node ``at`` shows whether that process is a copy."""

    at: Contact


class BumpIncarnation(Struct, frozen=True):
    """Request a higher incarnation, because the mesh has a departure of this node with the incarnation ``above``.

    ``above`` is not below the node's own incarnation. The driver chooses a higher one, stores it, and then calls
    ``restate`` with it.
    """

    above: int


class RulingsChanged(Struct, frozen=True):
    """New rulings have arrived: end the connections with all admitted nodes that are now revoked."""


MembershipEffect = (
    SendToNode
    | SendToAll
    | ProbePort
    | NotifyMember
    | NotifyRecord
    | ReportIncident
    | CheckName
    | BumpIncarnation
    | RulingsChanged
)
