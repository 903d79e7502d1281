"""Signed policies. They are sent and stored among the authority's rulings.

A CA puts a policy in force by signing an *order*, which has the policy's text and a number. Nodes pass the signed order
on together with the CA's other decisions (*rulings*), and enforce the order with the greatest number.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from zmesh.base.public import exported_from
from zmesh.errors import ProtocolViolation
from zmesh.security.crypto.certificates import is_genuine
from zmesh.security.policy.parser import MAX_POLICY_BYTES
from zmesh.security.protocol.rulings import KeyNames

# This prefix is signed too, so that a signature for another purpose is not valid here.
CONTEXT: Final = b"zmesh policy 1\0"
# The extra bytes are for the order's other fields, the signature and the certificate.
MAX_BYTES: Final = MAX_POLICY_BYTES + 8192
MAX_NUMBER: Final = (1 << 63) - 1


@exported_from("zmesh.security")
class PolicyOrder(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """An order of the authority to put a policy in force. The one with the greatest ``number`` counts."""

    mesh_id: str
    """The id of the mesh: a hash of the root CA's public key, as 32 hexadecimal digits."""
    number: Annotated[int, Meta(ge=1, le=MAX_NUMBER)]
    """The policy's number, which grows with each new policy."""
    text: bytes
    """The contents of the policy's file. An empty text allows everything again."""
    is_observed: bool
    """Whether nodes only count what this policy would refuse, instead of enforcing it."""
    by: Annotated[str, Meta(max_length=95)]
    """The node on which the policy was signed, for display."""
    at_ms: Annotated[int, Meta(ge=0, le=MAX_NUMBER)]
    """When the policy was signed, in milliseconds since the epoch."""


class SignedPolicy(Struct, frozen=True):
    """An order with a genuine signature."""

    order: PolicyOrder
    signer: KeyNames | None  # the node that signed it; None for the root CA key
    data: bytes  # the encoded order with its signature, as it is sent and stored
    # The certificate proves the signer's delegation. It is empty for the root CA.
    certificate: bytes

    def rank(self) -> tuple[int, bytes]:
        """Return the policy's sort key. If two sides of a partition have used one number, the bytes break the tie."""
        return self.order.number, self.data

    def digest_term(self) -> int:
        """Return the hash that this policy adds to ``Rulings.digest``, by which nodes compare what they know."""
        return int.from_bytes(hashlib.blake2b(self.data, digest_size=8).digest(), "big")


class _SignedBody(Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    body: bytes
    signature: bytes
    certificate: bytes  # the signer's certificate; empty for the root CA key
    # This fourth field distinguishes a policy from a ruling, which has three. Its value is always 1.
    kind: int = 1


# MessagePack starts an array with 0x90 plus its length, so the first byte identifies a signed policy.
POLICY_HEADER: Final = bytes([0x90 + len(_SignedBody.__struct_fields__)])
_decode_signed = msgspec.msgpack.Decoder(_SignedBody).decode
_decode_order = msgspec.msgpack.Decoder(PolicyOrder).decode


def sign_policy(order: PolicyOrder, sign: Callable[[bytes], tuple[bytes, bytes]]) -> bytes:
    """Sign and encode an order. ``sign`` returns the authority's signature and certificate."""
    body = msgspec.msgpack.encode(order)
    return msgspec.msgpack.encode(_SignedBody(body, *sign(CONTEXT + body)))


def read_signed_policy(
    data: bytes, mesh_id: str, signer_of: Callable[[bytes], tuple[bytes, KeyNames | None]]
) -> SignedPolicy:
    """Decode an order, and check that an authority of this mesh has signed it. Raises ``ProtocolViolation``.

    ``signer_of`` checks the signer's certificate. It returns the key that must have signed, and the ``signer``.
    """
    if len(data) > MAX_BYTES:
        raise ProtocolViolation(
            "malformed_policy", f"a signed policy of {len(data)} bytes exceeds the limit of {MAX_BYTES}"
        )
    try:
        outer = _decode_signed(data)
        order = _decode_order(outer.body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolViolation("malformed_policy", str(error)) from None
    if msgspec.msgpack.encode(outer) != data or msgspec.msgpack.encode(order) != outer.body or outer.kind != 1:
        raise ProtocolViolation("malformed_policy", "the signed policy is not canonically encoded")
    if order.mesh_id != mesh_id:
        raise ProtocolViolation("other_mesh", "the policy belongs to another mesh")
    signing_public, signer = signer_of(outer.certificate)
    if not is_genuine(signing_public, CONTEXT + outer.body, outer.signature):
        raise ProtocolViolation("forged_policy", "the policy has an invalid signature")
    return SignedPolicy(order, signer, data, outer.certificate)
