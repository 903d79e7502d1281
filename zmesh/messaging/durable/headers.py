"""The headers that nodes add to a stored span for their own use. They are in ``span.trace``. No handler gets them."""

from __future__ import annotations

from typing import Final

from zmesh.base.limits import MAX_TRACE_HEADERS
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.tracing import CLASSES_HEADER

# The signature of an ephemeral sender whose messages another node delivers (``forwarding/proofs.py``).
PROOF_HEADER: Final = "zmesh-sender"
# The node whose work a peer says that it has taken over. Without a proof, the claim grants nothing. It only lets a
# revocation of that node reach the work.
ORIGIN_HEADER: Final = "zmesh-origin"
# The time of the revocation that has made the message a dead letter. If the message is in an inbox again, an
# administrator has replayed it in spite of that revocation.
REVOKED_HEADER: Final = "zmesh-revoked"
# Where a work item was in its first sender's journal, if another node has passed it on (``stale_letters/``).
POSITION_HEADER: Final = "zmesh-position"
_INTERNAL: Final = frozenset({PROOF_HEADER, ORIGIN_HEADER, REVOKED_HEADER, POSITION_HEADER})


def with_header(headers: dict[str, str] | None, name: str, value: str) -> dict[str, str]:
    """Return the headers with one more. If there are too many, tracing headers are dropped."""
    others = {key: text for key, text in (headers or {}).items() if key != name}
    tracing_last = sorted(others, key=lambda key: key != CLASSES_HEADER and key not in _INTERNAL)
    kept = {key: others[key] for key in tracing_last[: MAX_TRACE_HEADERS - 1]}
    return kept | {name: value}


def headers_from_peer(headers: dict[str, str] | None, claimed_origin: str) -> dict[str, str] | None:
    """Return the headers to store for a peer's span. ``claimed_origin`` is its ``origin``, if it has no proof.

    A peer cannot exempt itself from a revocation. It can only withdraw its claim about another node, which it does by
    passing on work that was replayed there.
    """
    if headers is None and not claimed_origin:
        return None
    if headers is not None and REVOKED_HEADER in headers:
        return {name: text for name, text in headers.items() if name not in (REVOKED_HEADER, ORIGIN_HEADER)} or None
    # If the work has been taken over several times, the first claim names its real sender.
    if claimed_origin and ORIGIN_HEADER not in (headers or ()):
        return with_header(headers, ORIGIN_HEADER, claimed_origin)
    return headers


def headers_for_handler(span: StoredSpan) -> dict[str, str] | None:
    """Return the span's headers without the internal ones, or None if no others remain."""
    if span.trace is None or _INTERNAL.isdisjoint(span.trace):
        return span.trace
    return {name: value for name, value in span.trace.items() if name not in _INTERNAL} or None
