"""Encoding for the Raft store: Raft's messages, the log's commands, and requests to the group that holds the store.

The specifications are docs/spec/09-raft.md, 11-strong-store.md and 12-shared-state.md.

The *group* is the set of Raft members that replicate the store. A member's *history* says how far its disk has come
(``raft/rollback_detection.py``).

In names, "strong" stands for the Raft store. A ``LateDecoder`` is a MessagePack decoder that is built on first use.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from zmesh.base.decoders import LateDecoder
from zmesh.errors import MessageTooLarge, ProtocolViolation, UsageError
from zmesh.state.protocol.kv_store import (
    KEY_CHARACTERS,
    MAX_OPERATIONS,
    MAX_TTL_MS,
    VALUE_BYTES,
    AgeRange,
    Command,
    Compare,
    CompareTarget,
    ExpireLeases,
    Get,
    GrantLease,
    KeyValue,
    Number,
    Operation,
    Piece,
    Put,
    Range,
    Read,
    Result,
    SessionCommand,
    Txn,
)
from zmesh.state.protocol.raft.messages import Append, Configuration, EntryKind, NodeName, RaftMessage
from zmesh.state.protocol.raft.rollback_detection import History, HistoryTable

_encode: Final = msgspec.msgpack.Encoder().encode
encode_raft: Final[Callable[[RaftMessage], bytes]] = _encode
_raft_decoder: Final = LateDecoder(RaftMessage)


def decode_raft(data: bytes) -> RaftMessage:
    """Decode a message between the members of the group. Raises ``ProtocolViolation``."""
    try:
        message: RaftMessage = _raft_decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolViolation("malformed_raft", str(error)) from None
    if isinstance(message, Append):
        _check_entries(message)
    return message


# MessagePack begins an array of up to 15 elements with this byte, plus the number of elements.
_SHORT_ARRAY: Final = 0x90
_elements_decoder: Final = LateDecoder(list[msgspec.Raw])
_histories_decoder: Final = LateDecoder(HistoryTable)


def with_histories(data: bytes, table: Mapping[str, History]) -> bytes:
    """Append the histories of members to an encoded message, as one more element of its array."""
    longer_array_head = bytes((data[0] + 1,))
    return b"".join((longer_array_head, memoryview(data)[1:], _encode(table)))


def histories_in(data: bytes, message: RaftMessage) -> dict[str, History] | None:
    """The histories that were appended to a message, which ``data`` decodes to. Raises ``ProtocolViolation``."""
    # A message's array has its tag and its fields.
    known = 1 + len(message.__struct_fields__)
    if data[0] == _SHORT_ARRAY + known:
        return None
    try:
        elements = _elements_decoder.decode(data)
        return _histories_decoder.decode(elements[known]) if len(elements) > known else None
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolViolation("malformed_raft", str(error)) from None


def _check_entries(message: Append) -> None:
    """Check that terms never decrease in the log, and do not exceed the leader's."""
    term = message.previous_term
    for batch in message.batches:
        if not term <= batch.term <= message.term:
            reason = (
                f"a Raft message of term {message.term} has an entry of term {batch.term} after an entry of term {term}"
            )
            raise ProtocolViolation("malformed_raft", reason)
        term = batch.term
        if batch.kind is EntryKind.CONFIGURATION:
            for payload in batch.payloads:
                Configuration.from_bytes(payload)


# -- commands: the entries of the Raft store's log -------------------------------------------------------------------
#
# Encoding a command also checks it, so that its caller learns of errors. The leader decodes every request before it
# appends it to the log, since every replica must be able to read the log.

# One entry of the log has at most this size.
COMMAND_BYTES: Final = 1024 * 1024

_command_decoder: Final[LateDecoder[Command]] = LateDecoder(Command)


def encode_command(command: Command) -> bytes:
    """Encode a command. Raises ``MessageTooLarge`` or ``UsageError`` if it exceeds a limit."""
    try:
        data = _encode(command)
        # msgspec checks limits only when it decodes. If that fails, ``_check_limits`` gives a clearer error.
        decode_command(data)
    except (ProtocolViolation, UnicodeEncodeError) as error:
        _check_limits(command)
        raise UsageError(f"invalid Raft store command: {error}") from None
    return data


def decode_command(data: bytes) -> Command:
    """Decode an entry of the log. Raises only ``ProtocolViolation``."""
    if len(data) > COMMAND_BYTES:
        raise ProtocolViolation(
            "malformed_strong", f"a Raft store command of {len(data)} bytes exceeds the limit of {COMMAND_BYTES}"
        )
    try:
        command = _command_decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolViolation("malformed_strong", str(error)) from None
    inner = command.command if isinstance(command, SessionCommand) else command
    if isinstance(inner, Txn) and inner.compares:
        _check_operands(inner.compares)
    return command


def decode_request(data: bytes) -> Command:
    """Decode a client's command. Clients may not expire leases. Raises like ``decode_command``."""
    command = decode_command(data)
    if isinstance(command, ExpireLeases):
        raise ProtocolViolation("malformed_strong", "only the Raft leader can expire a lease")
    return command


class _ReadTxn(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=0):
    """A ``Txn`` that only reads."""

    compares: tuple[()]
    then: Annotated[tuple[Get | AgeRange, ...], Meta(max_length=MAX_OPERATIONS)]
    else_: tuple[()] = ()


_reads_decoder: Final = LateDecoder(_ReadTxn)


def decode_reads(data: bytes) -> tuple[Read, ...]:
    """Decode a transaction of ``SubmitReads``. Raises ``ProtocolViolation``, also if it compares or writes."""
    return _decoded(_reads_decoder.decode, data).then


def _check_operands(compares: tuple[Compare, ...]) -> None:
    for compare in compares:
        needs_bytes = compare.target is CompareTarget.VALUE
        if isinstance(compare.operand, bytes) != needs_bytes:
            wrong = (
                f"a transaction cannot compare a key's {compare.target.name} with a {type(compare.operand).__name__}"
            )
            raise ProtocolViolation("malformed_strong", wrong)


def _check_limits(command: Command) -> None:
    """Raise ``MessageTooLarge`` or ``UsageError`` if the command exceeds a limit, and name that limit."""
    inner = command.command if isinstance(command, SessionCommand) else command
    if isinstance(inner, GrantLease) and not 1 <= inner.ttl_ms <= MAX_TTL_MS:
        raise UsageError(f"a lease TTL must be 1 to {MAX_TTL_MS} ms, not {inner.ttl_ms}")
    if isinstance(inner, Txn):
        for operations in (inner.compares, inner.then, inner.else_):
            if len(operations) > MAX_OPERATIONS:
                raise UsageError(f"the transaction has {len(operations)} operations, but the limit is {MAX_OPERATIONS}")
        for operation in (*inner.compares, *inner.then, *inner.else_):
            _check_operation_limits(operation)
    if (size := len(_encode(command))) > COMMAND_BYTES:
        raise MessageTooLarge(f"a transaction of {size} bytes exceeds the limit of {COMMAND_BYTES} bytes: split it")


def _check_operation_limits(operation: Compare | Operation) -> None:
    key = operation.prefix if isinstance(operation, Range) else operation.key
    if not key and not isinstance(operation, Range):
        raise UsageError("a key must not be empty")
    if len(key) > KEY_CHARACTERS:
        raise UsageError(f"a key of {len(key)} characters exceeds the limit of {KEY_CHARACTERS}: {key[:40]!r}...")
    try:
        key.encode()
    except UnicodeEncodeError as error:
        raise UsageError(f"a key must be a string that can be encoded as UTF-8: {error}") from None
    if isinstance(operation, Put) and len(operation.value) > VALUE_BYTES:
        raise MessageTooLarge(f"a value of {len(operation.value)} bytes exceeds the limit of {VALUE_BYTES} bytes")


# -- messages between a node and the group -----------------------------------------------------------------------------
#
# They contain commands and results as bytes, as in the log, so that the leader need not encode them again.

# One message has at most this many commands, reads or leases.
MAX_COMMANDS: Final = 4096
_Parts = Annotated[list[bytes], Meta(min_length=1, max_length=MAX_COMMANDS)]
_Leases = Annotated[list[Number], Meta(max_length=MAX_COMMANDS)]


# A request's ``flow`` lets the leader answer with a placeholder instead of the result. It has one of the next two
# values, or 0.
MAY_DEFER: Final = 1  # A large result may be replaced by ``DEFERRED`` and its size in decimal digits.
ASKS_PROGRESS: Final = 2  # The result may be replaced by ``TRANSFERRING``.
DEFERRED: Final = b"\xc1"  # No MessagePack value begins with this byte.
TRANSFERRING: Final = b""  # This result means that the leader is sending or receiving a large message.


class SubmitCommands(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=0):
    """Append these commands to the log, in order. The answer is ``CommandResults`` with the same request id."""

    request_id: Number
    commands: _Parts
    flow: int = 0


class SubmitReads(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=1):
    """Carry out transactions that only read. They see everything that was acknowledged before this request."""

    request_id: Number
    reads: _Parts
    flow: int = 0


class CommandResults(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=2):
    """The results, one for each command or read transaction."""

    request_id: Number
    results: _Parts
    # The leader reports the store's size and its limit, in bytes.
    usage: tuple[Number, Number] = (0, 0)


class NotLeader(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=3):
    """The sender is not the leader, or no longer: ask ``leader``, or another voter if that is "".

    The commands may or may not have taken effect. If most of the ``voters`` are gone, there is no leader. A sender
    outside the group does not know the voters. A node that asks to create the store gets the name of the node that
    should create it, if that node is gone.
    """

    request_id: Number
    leader: str
    voters: list[str]


class RenewLeases(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=4):
    request_id: Number
    leases: _Leases


class LeasesRenewed(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=5):
    """These leases were renewed, counted from before the request. The others have ended."""

    request_id: Number
    leases: _Leases
    usage: tuple[Number, Number] = (0, 0)  # See ``CommandResults``.


class WatchKeys(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=6):
    """Send ``KeyEvents`` for each change of a key, or of all keys with a prefix, from revision ``since`` on."""

    watch: Number
    key: str
    is_prefix: bool
    since: Number


class CancelWatch(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=7):
    watch: Number


class KeyEvents(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=8):
    """All changes up to ``revision``, in order."""

    watch: Number
    revision: Number
    events: list[KeyValue]


class WatchBroken(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=9):
    """The watch has ended: changes before ``oldest`` are no longer available, or the sender knows of none (0)."""

    watch: Number
    oldest: Number


class DescribeGroup(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=10):
    request_id: Number


class MemberDescription(msgspec.Struct, frozen=True, kw_only=True):
    """One member from the leader's view. The leader last heard from it ``heard_s`` ago."""

    name: str
    is_voter: bool
    match: int = 0
    heard_s: float = 0.0


class GroupDescription(msgspec.Struct, array_like=True, frozen=True, tag=11):
    """A member's knowledge of the group and of itself."""

    request_id: Number
    role: str
    term: Number
    leader: str
    first_index: Number
    last_index: Number
    commit: Number
    snapshot_index: Number
    revision: Number
    keys: Number
    members: list[MemberDescription]


class GroupAction(enum.IntEnum):
    """The requested action of ``ManageGroup``."""

    SNAPSHOT = 0
    TRANSFER = 1
    FOUND = 2  # Create the Raft store, unless there is one.


class ManageGroup(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=12):
    """Carry out the action. The answer is a ``GroupDescription`` or ``NotLeader``."""

    request_id: Number
    action: GroupAction
    argument: str = ""


class MemberDamaged(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=13):
    """Asks the leader to remove the sender from the group, and then to readmit it.

    A member sends this if its file is damaged, so that it cannot vote. A voter that shuts down also uses it to give up
    its vote.
    """

    group_id: bytes


class Readmit(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=14):
    """The receiver has been out of the group since ``term``, and must start with an empty file."""

    group_id: bytes
    term: Number


# A ``StrongRefused`` with this request id reports that the member cannot write to its disk. No request that can be
# refused has this id.
WRITE_FAILED: Final = 0


class StrongRefused(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=15):
    """The mesh's policy forbids a request. Only nodes that support policies get this; others get no answer.

    With the request id ``WRITE_FAILED`` it refuses nothing, and explains the ``NotLeader`` that follows.
    """

    request_id: Number
    reason: str


StrongMessage = (
    SubmitCommands
    | SubmitReads
    | CommandResults
    | NotLeader
    | RenewLeases
    | LeasesRenewed
    | WatchKeys
    | CancelWatch
    | KeyEvents
    | WatchBroken
    | DescribeGroup
    | GroupDescription
    | ManageGroup
    | MemberDamaged
    | Readmit
    | StrongRefused
)

encode_strong: Final[Callable[[StrongMessage], bytes]] = _encode
encode_result: Final[Callable[[Result], bytes]] = _encode
encode_piece: Final[Callable[[Piece], bytes]] = _encode
_strong_decoder: Final[LateDecoder[StrongMessage]] = LateDecoder(StrongMessage)
_result_decoder: Final[LateDecoder[Result]] = LateDecoder(Result)
_piece_decoder: Final = LateDecoder(Piece)


def decode_strong(data: bytes) -> StrongMessage:
    """Decode a message between a node and the group. Raises only ``ProtocolViolation``."""
    return _decoded(_strong_decoder.decode, data)


class MemberMessage(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A message between two members, with their names, for when one is hosted by a node of another name."""

    sender: NodeName
    receiver: NodeName
    # The payload belongs to one of two services of the channel: Raft, or the Raft store.
    service: Annotated[int, Meta(ge=2, le=3)]
    payload: bytes


encode_member_message: Final[Callable[[MemberMessage], bytes]] = _encode
_member_decoder: Final = LateDecoder(MemberMessage)


def decode_member_message(data: bytes) -> MemberMessage:
    """Decode a message between two members. Raises only ``ProtocolViolation``."""
    return _decoded(_member_decoder.decode, data)


def decode_result(data: bytes) -> Result:
    """Decode the result of a command. Raises only ``ProtocolViolation``."""
    return _decoded(_result_decoder.decode, data)


def decode_piece(data: bytes) -> Piece:
    """Decode a piece of a snapshot. Raises only ``ProtocolViolation``."""
    return _decoded(_piece_decoder.decode, data)


def _decoded[T](decode: Callable[[bytes], T], data: bytes) -> T:
    try:
        return decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolViolation("malformed_strong", str(error)) from None


def encode_lease_ages(ages: list[tuple[int, int]]) -> bytes:
    """Encode (lease, age in seconds) pairs. The leader stores them, so that its successor expires leases on time."""
    return msgspec.msgpack.encode(ages)


def decode_lease_ages(data: bytes) -> list[tuple[int, int]]:
    """Undo ``encode_lease_ages``. An invalid value counts as no pairs, which only makes leases last longer."""
    try:
        return msgspec.msgpack.decode(data, type=list[tuple[int, int]])
    except msgspec.DecodeError, TypeError:  # For a large value, the store passes a disk reference instead of bytes.
        return []
