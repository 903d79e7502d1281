"""The keyed hashes with which a copy of a machine proves that it has the machine's keys."""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

PROOF_BYTES: Final = 16


def make_proofs(statement: object, secrets: Iterable[bytes]) -> tuple[bytes, ...]:
    """Return one proof of the encoded statement for each secret."""
    data = msgspec.msgpack.encode(statement)
    return tuple(hashlib.blake2b(data, key=secret, digest_size=PROOF_BYTES).digest() for secret in secrets)


def has_valid_proof(given: Sequence[bytes], expected: Iterable[bytes]) -> bool:
    return any(hmac.compare_digest(own, proof) for own in expected for proof in given)
