"""The proof of who has sent a message that another node delivers (docs/spec/07-durable.md, section 7).

An ephemeral node forwards its durable messages to a permanent node, the *server*, which delivers them. The proof shows
the receiver which node, the *origin*, has really sent them.

The origin signs a list with one digest for each message of a span (a run of consecutive messages). The proof therefore
stays valid if the span is split. It is sent and stored as a header. Headers are strings, so the proof's bytes are
decoded as Latin-1. All headers of a span are in ``span.trace``, including those that are not for tracing.
"""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import blake2b
from typing import Final

from msgspec import DecodeError, Struct, msgpack

from zmesh.messaging.durable.headers import PROOF_HEADER, with_header
from zmesh.messaging.durable.locator import receiver_of
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.tracing import CLASSES_HEADER
from zmesh.transport.interfaces import BroadcastSigning

DIGEST_BYTES: Final = 12  # With this size, the proof of the longest span and certificate still fits into a header.
# This prefix is signed with the digests, so that the signature is not valid for anything else.
_CONTEXT: Final = b"\xc1forwarded messages"
_decoder: Final = msgpack.Decoder(tuple[str, bytes, bytes, bytes])


class _Proof(Struct, frozen=True):
    """The content of ``PROOF_HEADER``, which is a MessagePack array of these fields."""

    recall_id: str = ""
    certificate: bytes = b""
    digests: bytes = b""  # The digests of all messages are concatenated.
    signature: bytes = b""


def _digests(span: StoredSpan) -> Iterator[bytes]:
    """Yield a digest of each message.

    It leaves out which member of a queue gets the message, because the sender does not decide that.
    """
    classes = (span.trace or {}).get(CLASSES_HEADER, "")
    # Sign only the destination that the sender chose: a group, else a capability or queue (``target``), else an agent.
    target = "" if span.group else span.target
    to_agent = 0 if span.target else receiver_of(span)
    destination = span.group, target, to_agent
    common = destination, span.priority, span.message_type, span.encoding, span.timestamp_ms, classes
    messages = zip(span.ids(), span.senders, span.payloads or (), strict=True)
    for index, (message_id, sender, payload) in enumerate(messages):
        # The middle of an id names the receiver, so only its first and last part are signed.
        producer, _, _ = message_id.partition(":")
        _, _, number = message_id.rpartition(":")
        message: tuple[object, ...] = common, producer, number, sender, payload
        if span.given_ids is not None:
            message += (span.given_ids[index],)
        yield blake2b(msgpack.encode(message), digest_size=DIGEST_BYTES).digest()


def signed_headers(span: StoredSpan, recall_id: str, certificate: bytes, signer: BroadcastSigning) -> dict[str, str]:
    """Return the span's headers with a proof by this node. If there are too many, tracing headers are dropped."""
    digests = b"".join(_digests(span))
    proof = msgpack.encode((recall_id, certificate, digests, signer.sign(_CONTEXT + digests)))
    return with_header(span.trace, PROOF_HEADER, proof.decode("latin-1"))


def has_proof(span: StoredSpan) -> bool:
    """Whether the span has a proof header, which may be invalid."""
    return bool(span.origin) and span.trace is not None and PROOF_HEADER in span.trace


def _proof_of(span: StoredSpan) -> _Proof:
    """Decode a span's proof. All its fields are empty if it is missing or malformed."""
    headers = span.trace or {}
    try:
        return _Proof(*_decoder.decode(headers[PROOF_HEADER].encode("latin-1")))
    except KeyError, DecodeError, UnicodeError:
        return _Proof()


def recall_id_of(span: StoredSpan) -> str:
    """The name under which the sender can recall a span; "" if it has no valid proof."""
    return _proof_of(span).recall_id


def certificate_of(span: StoredSpan) -> bytes:
    return _proof_of(span).certificate if has_proof(span) else b""


def check_origin(span: StoredSpan, signer: BroadcastSigning, *, is_from_server: bool = False) -> bool:
    """Return whether ``span.origin`` has signed the span. If not, attribute the span to the node that delivered it.

    A certificate that is no longer valid is accepted only if the span comes from a server. Any other member could have
    forged the proof with a copy of that certificate's keys.
    """
    verify = signer.has_signed if is_from_server else signer.is_genuine
    proof = _proof_of(span)
    is_covered = all(digest in proof.digests for digest in _digests(span))
    if is_covered and verify(span.origin, proof.certificate, _CONTEXT + proof.digests, proof.signature):
        return True
    span.origin = span.from_node
    span.trace = (span.trace or {}) | {PROOF_HEADER: ""}
    return False
