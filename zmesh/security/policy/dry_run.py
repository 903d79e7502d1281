"""Dry runs: an observed policy is encoded as the last comment in the text of the policy in force.

In a dry run, nodes *observe* a new policy: they count where it would decide differently, but keep enforcing the old
one. The CA signs both in one ``PolicyOrder``, which has only one text. docs/spec/04-trust.md specifies the comment.

The comment holds a compressed diff, which is a list of *pieces*. For example, ``[(0, 5), line, (6, 9)]`` stands for the
nine lines of the enforced policy, with the sixth replaced by ``line``.
"""

from __future__ import annotations

import base64
import zlib
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from zmesh.security.policy.parser import MAX_POLICY_BYTES, PolicyError, PolicyProblem, strip_rule_prefixes
from zmesh.security.policy.signed import PolicyOrder

MARK: Final = b"\n# zmesh observes another policy beside this one: "
# This limits the size of the pieces after decompression.
MAX_PIECES_BYTES: Final = 4 * MAX_POLICY_BYTES

_Line = Annotated[int, Meta(ge=0)]
# A piece of the observed policy is a new line, or a range (start, end) of lines of the enforced policy.
Piece = bytes | tuple[_Line, _Line]
_decode_pieces = msgspec.msgpack.Decoder(list[Piece]).decode


def texts_of(order: PolicyOrder) -> tuple[bytes, bytes]:
    """The text of the policy that an order puts in force, and of the one that it observes; b"" for none."""
    if order.is_observed:
        # No policy is enforced during this dry run, so the order's whole text is the observed policy.
        return b"", strip_rule_prefixes(order.text)
    in_force, observed = split_text(order.text)
    return strip_rule_prefixes(in_force), strip_rule_prefixes(observed)


def split_text(text: bytes) -> tuple[bytes, bytes]:
    """Reverse ``join_texts``: return ``(in_force, observed)``. Without a valid comment, ``observed`` is empty."""
    in_force, mark, encoded = text.rpartition(MARK)
    if not mark:
        return text, b""
    try:
        packed = base64.b64decode(encoded.strip(), validate=True)
        pieces = _decode_pieces(zlib.decompressobj().decompress(packed, MAX_PIECES_BYTES))
    except ValueError, zlib.error, msgspec.DecodeError:
        return text, b""
    lines = in_force.splitlines(keepends=True)
    observed = bytearray()
    for piece in pieces:
        if isinstance(piece, bytes):
            observed += piece
        else:
            start, end = piece
            observed += b"".join(lines[start:end])
        if len(observed) > MAX_POLICY_BYTES:
            return text, b""
    return in_force, bytes(observed)


def join_texts(in_force: bytes, observed: bytes) -> bytes:
    """The text of an order that enforces one policy, and observes another. Raises ``PolicyError``."""
    packed = zlib.compress(msgspec.msgpack.encode(_pieces(in_force, observed)))
    text = in_force + MARK + base64.b64encode(packed) + b"\n"
    if len(text) > MAX_POLICY_BYTES:
        reason = (
            f"the enforced policy plus the changes to observe take {len(text):,} bytes, but the limit is "
            f"{MAX_POLICY_BYTES:,}: observe fewer changes at a time, or shorten the enforced policy"
        )
        raise PolicyError("policy.toml", [PolicyProblem(0, reason)])
    return text


def _pieces(in_force: bytes, observed: bytes) -> list[Piece]:
    """Express the observed policy as ranges of the enforced policy's lines, and the new lines between them."""
    lines = in_force.splitlines(keepends=True)
    first_index_of = {line: at for at, line in reversed(list(enumerate(lines)))}
    pieces: list[Piece] = []
    for line in observed.splitlines(keepends=True):
        last = pieces[-1] if pieces else b""
        # Extend the previous range if the enforced policy continues with the same line.
        if isinstance(last, tuple):
            start, end = last
            if end < len(lines) and lines[end] == line:
                pieces[-1] = start, end + 1
                continue
        if line in first_index_of:
            pieces.append((first_index_of[line], first_index_of[line] + 1))
        else:
            pieces.append(line)
    return pieces
