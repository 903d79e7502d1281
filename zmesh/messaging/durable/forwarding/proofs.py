"""The proof of who has sent a message that another node delivers (docs/spec/07-durable.md, section 7).

The sender signs a digest of each message of a span, so the proof also holds for any part of that span. It travels
and is stored as a header, which is a string with one character per byte.
"""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import blake2b
from typing import Final

from msgspec import DecodeError, msgpack

from zmesh.base.limits import MAX_TRACE_HEADERS
from zmesh.messaging.durable.tables import StoredSpan
from zmesh.messaging.tracing import CLASSES_HEADER
from zmesh.transport.interfaces import BroadcastSigning

PROOF_HEADER: Final = "zmesh-sender"
DIGEST_BYTES: Final = 12  # With this size, the proof of the longest span and certificate still fits into a header.
_CONTEXT: Final = b"\xc1forwarded messages"
_decoder: Final = msgpack.Decoder(tuple[str, bytes, bytes, bytes])  # ticket, certificate, digests, signature


def _digests(span: StoredSpan) -> Iterator[bytes]:
    """The digests leave out which member of a queue gets the messages, because the sender does not decide that."""
    classes = (span.trace or {}).get(CLASSES_HEADER, "")
    destination = span.group, "" if span.group else span.target, 0 if span.target else span.to_agent
    common = destination, span.priority, span.message_type, span.encoding, span.timestamp_ms, classes
    for message_id, sender, payload in zip(span.ids(), span.senders, span.payloads or (), strict=True):
        message = common, message_id.partition(":")[0], message_id.rpartition(":")[2], sender, payload
        yield blake2b(msgpack.encode(message), digest_size=DIGEST_BYTES).digest()


def signed_headers(span: StoredSpan, ticket: str, certificate: bytes, signer: BroadcastSigning) -> dict[str, str]:
    """The span's headers with a proof by this node. If there is no room for all, those of tracing give way."""
    digests = b"".join(_digests(span))
    proof = msgpack.encode((ticket, certificate, digests, signer.sign(_CONTEXT + digests)))
    headers = sorted((span.trace or {}).items(), key=lambda header: header[0] != CLASSES_HEADER)
    return dict(headers[: MAX_TRACE_HEADERS - 1]) | {PROOF_HEADER: proof.decode("latin-1")}


def has_proof(span: StoredSpan) -> bool:
    """Whether ``span.origin`` has signed the span, or was claimed to."""
    return bool(span.origin) and span.trace is not None and PROOF_HEADER in span.trace


def _fields(span: StoredSpan) -> tuple[str, bytes, bytes, bytes]:
    try:
        return _decoder.decode((span.trace or {})[PROOF_HEADER].encode("latin-1"))
    except (KeyError, DecodeError, UnicodeError):
        return "", b"", b"", b""


def ticket_of(span: StoredSpan) -> str:
    """The name under which the sender can recall a span; "" if it has no valid proof."""
    return _fields(span)[0]


def certificate_of(span: StoredSpan) -> bytes:
    return _fields(span)[1] if has_proof(span) else b""


def check_origin(span: StoredSpan, signer: BroadcastSigning, *, is_from_server: bool = False) -> bool:
    """Verify a span that has arrived. If its origin has not signed it, it counts as one of the node that sent it.

    Only a server may present a certificate that is no longer valid. Any other member could have copied its keys.
    """
    verify = signer.has_signed if is_from_server else signer.is_genuine
    _, certificate, digests, signature = _fields(span)
    is_covered = all(digest in digests for digest in _digests(span))
    if is_covered and verify(span.origin, certificate, _CONTEXT + digests, signature):
        return True
    span.origin = span.from_node
    span.trace = (span.trace or {}) | {PROOF_HEADER: ""}
    return False


def headers_for_handler(span: StoredSpan) -> dict[str, str] | None:
    if span.trace is None or PROOF_HEADER not in span.trace:
        return span.trace
    return {name: value for name, value in span.trace.items() if name != PROOF_HEADER} or None
