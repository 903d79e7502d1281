"""The messages about notices of recent writes, and their stored form (docs/spec/12-shared-state.md)."""

from __future__ import annotations

from functools import lru_cache
from hashlib import blake2b
from typing import Annotated, Final

from msgspec import Meta, MsgspecError, Struct, msgpack

from zmesh.base.limits import MAX_NUMBER
from zmesh.errors import ProtocolViolation
from zmesh.state.protocol.causal_context import MAX_REPLICA_ID_CHARS, Dot, ReplicaId, WriteCounter

# A notice counts for this long after its write, which has then either been replicated, or is cut off with its writer.
NOTICE_MS: Final = 30_000

# These two values of ``Notice.key_hash`` name no key.
ANY_KEY: Final = 0  # The notice stands for all writes of its writer to the shard, up to its counter.
REFERRAL: Final = 1  # The notice's node knows further notices for the shard, and sends them on request.

# Hashing would add a tenth to the CPU time of a read, so this many hashes are cached.
CACHED_HASHES: Final = 1024

type _Shard = Annotated[int, Meta(ge=0, le=255)]
type _Number = Annotated[int, Meta(ge=0, le=MAX_NUMBER)]


@lru_cache(maxsize=CACHED_HASHES)
def hash_key(key: str) -> int:
    """The hash by which a notice names a key. A collision only makes a read wait for the write of another key."""
    digest = blake2b(key.encode(), digest_size=4).digest()
    return max(int.from_bytes(digest, "big"), REFERRAL + 1)


class Notice(Struct, array_like=True, frozen=True, gc=False):
    """A writer's latest write to a key."""

    shard: _Shard
    key_hash: Annotated[int, Meta(ge=0, le=0xFFFF_FFFF)]
    counter: WriteCounter
    # The time for which the notice still counts. It is relative, so that clocks need not agree.
    life_ms: Annotated[int, Meta(ge=0, le=NOTICE_MS)]
    # A reader needs the writer's dots from this counter on. A writer whose disk was restored has skipped earlier ones.
    first: WriteCounter = 1


class WriterNotices(Struct, array_like=True, gc=False):
    """The notices of one writer."""

    # The node that has made the writes. A replica id may be named after another one, because clients reuse ids.
    node: Annotated[str, Meta(min_length=1, max_length=MAX_REPLICA_ID_CHARS)]
    replica_id: ReplicaId
    stamp: _Number  # None of the writes has a later hybrid timestamp.
    notices: list[Notice]


class AnnounceWrites(Struct, array_like=True, tag=0, gc=False):
    """The writes that precede the sender's following records."""

    writers: list[WriterNotices]


class FollowReferral(Struct, array_like=True, frozen=True, tag=1, gc=False):
    """Asks for all notices of a shard. ``counter`` is that of the referral."""

    shard: _Shard
    counter: WriteCounter


class ReferralAnswered(Struct, array_like=True, frozen=True, tag=2, gc=False):
    """Follows the notices that a ``FollowReferral`` with the same fields has asked for."""

    shard: _Shard
    counter: WriteCounter


type NoticeMessage = AnnounceWrites | FollowReferral | ReferralAnswered


class AskForWrite(Struct, array_like=True, frozen=True, tag=0, gc=False):
    """Asks a writer about a write that is late. It answers only if the write is lost."""

    shard: _Shard
    dot: Dot


class WriteIsLost(Struct, array_like=True, frozen=True, tag=1, gc=False):
    """The writer no longer has this write."""

    shard: _Shard
    dot: Dot


class StoredNotices(Struct, array_like=True, gc=False):
    """The notices in the record of a lock or a job."""

    stored_ms: _Number  # The lives of the notices count from this time, by the wall clock of the storing node.
    writers: list[WriterNotices]


encode_notices: Final = msgpack.Encoder().encode
_message_decoder: Final[msgpack.Decoder[NoticeMessage]] = msgpack.Decoder(NoticeMessage)
_inquiry_decoder: Final[msgpack.Decoder[AskForWrite | WriteIsLost]] = msgpack.Decoder(AskForWrite | WriteIsLost)
_stored_decoder: Final = msgpack.Decoder(StoredNotices)


def decode_notice_message(data: bytes) -> NoticeMessage:
    """Raises ``ProtocolViolation``."""
    return _decode(_message_decoder, data)


def decode_inquiry(data: bytes) -> AskForWrite | WriteIsLost:
    """Raises ``ProtocolViolation``."""
    return _decode(_inquiry_decoder, data)


def decode_stored_notices(data: bytes) -> StoredNotices:
    """Raises ``ProtocolViolation``."""
    return _decode(_stored_decoder, data)


def _decode[T](decoder: msgpack.Decoder[T], data: bytes) -> T:
    try:
        return decoder.decode(data)
    except (MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolViolation("malformed_state", f"received malformed notices of writes: {error}") from None
