"""Encodes, signs and verifies certificates (docs/spec/04-trust.md).

A certificate binds a node's name to its public keys. Nodes present a *chain*: their own certificate (the *leaf*),
followed by the certificates of its issuers. The last one is signed by the mesh's root CA. In this file, a *link* is
one certificate of a chain. The chain of the node "desk/2" has that of its machine, "desk", at ``machine_index``.

An ``Identity`` is a node's own keys and certificate. ``Verifier`` checks the certificates of others.
``StatementSigner`` and ``BroadcastSigner`` sign what other nodes pass on, and check what members have signed.
Certificates are issued in ``security/ca/authority.py``.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Final, Protocol

import msgspec
from msgspec import Struct
from nacl.exceptions import BadSignatureError, CryptoError
from nacl.signing import SigningKey, VerifyKey

from zmesh.base.records import Alive, Statement
from zmesh.security.crypto.keys import (
    HoldsSecrets,
    fingerprint_of,
    names_of_keys,
    show_fingerprint,
    z85_encode,
)
from zmesh.security.protocol.amendments import release_in
from zmesh.security.protocol.chains import (
    EPHEMERAL_MARK,
    Certificate,
    CertificateRefused,
    RefusalReason,
    SignedCertificate,
    check_claims,
    check_period,
    machine_index,
)
from zmesh.security.protocol.rulings import CertifiedKeys, Ruling, Standing

# -- certificates as bytes ---------------------------------------------------------------------------------------------
#
# Decoding accepts a single encoding, the one that ``encode_chain`` makes. So every changed bit of a chain is noticed,
# even one that no signature covers.

# This limits what an unauthenticated peer can make a node parse. Two certificates take about 500 bytes.
MAX_CHAIN_BYTES = 4096
# This prefix is signed too, so that a signature for another purpose is not valid here.
SIGNED_CONTEXT = b"zmesh certificate 1\0"


class _CertificateBody(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    mesh_id: str
    name: str
    serial: int
    curve_key: bytes
    signing_key: bytes
    issuer: str
    not_before_ms: int
    not_after_ms: int
    roles: tuple[str, ...]


class _SignedBody(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    body: bytes
    signature: bytes


_decode_links = msgspec.msgpack.Decoder(tuple[_SignedBody, ...]).decode
_decode_body = msgspec.msgpack.Decoder(_CertificateBody).decode


def sign(certificate: Certificate, signing_seed: bytes) -> SignedCertificate:
    """Sign a certificate with the issuer's key, an Ed25519 seed of 32 bytes."""
    signed_bytes = SIGNED_CONTEXT + _encode_body(certificate)
    return SignedCertificate(certificate, signed_bytes, SigningKey(signing_seed).sign(signed_bytes).signature)


def is_genuine(public_key: bytes, signed_bytes: bytes, signature: bytes) -> bool:
    """Whether this Ed25519 key made this signature over these bytes."""
    try:
        VerifyKey(public_key).verify(signed_bytes, signature)
    except CryptoError:
        return False
    return True


def encode_chain(links: Sequence[SignedCertificate]) -> bytes:
    """A certificate and those of its issuers as bytes, the certificate itself (the leaf) first."""
    return msgspec.msgpack.encode(
        [_SignedBody(link.signed_bytes.removeprefix(SIGNED_CONTEXT), link.signature) for link in links]
    )


def decode_chain(data: bytes) -> list[SignedCertificate]:
    """The certificates of a chain. None of them has been verified. Raises ``CertificateRefused`` (malformed)."""
    if len(data) > MAX_CHAIN_BYTES:
        raise _malformed(f"the certificate chain has {len(data)} bytes, but the limit is {MAX_CHAIN_BYTES}")
    try:
        links = [_decode_link(link) for link in _decode_links(data)]
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise _malformed(str(error)) from None
    if encode_chain(links) != data:
        raise _malformed("the certificate chain is not canonically encoded")
    return links


def _decode_link(link: _SignedBody) -> SignedCertificate:
    certificate = Certificate(*msgspec.structs.astuple(_decode_body(link.body)))
    if _encode_body(certificate) != link.body:
        raise _malformed("the certificate chain is not canonically encoded")
    return SignedCertificate(certificate, SIGNED_CONTEXT + link.body, link.signature)


def _encode_body(certificate: Certificate) -> bytes:
    return msgspec.msgpack.encode(
        _CertificateBody(
            certificate.mesh_id,
            certificate.name,
            certificate.serial,
            certificate.curve_key,
            certificate.signing_key,
            certificate.issuer,
            certificate.not_before_ms,
            certificate.not_after_ms,
            certificate.roles,
        )
    )


def _malformed(detail: str) -> CertificateRefused:
    return CertificateRefused(RefusalReason.MALFORMED, f"cannot read the certificate: {detail}")


class Identity(HoldsSecrets, Struct, frozen=True, kw_only=True):
    """A node's name, keys and certificate, and the keys of its mesh, with which it proves its identity.

    Its text form shows no secret, and it cannot be pickled.
    """

    node_id: str
    """The node's name."""
    mesh: str
    """The mesh's name."""
    mesh_id: str
    """The id of the mesh: a hash of the root CA's public key, as 32 hexadecimal digits."""
    curve_public: bytes
    """The node's public CURVE key, encoded as 40 bytes of Z85."""
    curve_secret: bytes
    """The node's secret CURVE key, encoded as 40 bytes of Z85."""
    signing_seed: bytes
    """The secret seed of the node's Ed25519 signing key (32 bytes)."""
    certificate: bytes
    """The encoded certificate chain, leaf first."""
    authority_public: bytes
    """The root CA's public Ed25519 key (32 bytes)."""
    # The *gate* is the port at which nodes introduce themselves. All members share its key pair.
    gate_public: bytes
    """The public CURVE key of every node's introduction port, in Z85."""
    gate_secret: bytes
    """The secret CURVE key of every node's introduction port, in Z85."""

    @property
    def fingerprint(self) -> str:
        """The fingerprint of the node's CURVE key, for people to compare: ``3F2A-91BC-...``."""
        return fingerprint_of(self.curve_public)

    @property
    def period_ms(self) -> tuple[int, int]:
        """The start and end of the certificate's validity, in milliseconds since the epoch."""
        leaf = decode_chain(self.certificate)[0].certificate
        return leaf.not_before_ms, leaf.not_after_ms

    @property
    def vouched_until_ms(self) -> int:
        """When the authority's certificate for this machine expires.

        Certificates that the machine signs expire with it.
        """
        return decode_chain(self.certificate)[machine_index(self.node_id)].certificate.not_after_ms

    def __repr__(self) -> str:
        return f"Identity(node_id={self.node_id!r}, mesh={self.mesh!r}, fingerprint={self.fingerprint!r})"


# -- checking certificates and signatures ------------------------------------------------------------------------------

# All nodes of a process share a cache of this many chains, at about 500 bytes each.
MAX_REMEMBERED: Final = 8192


class VerifiedCertificate(Struct, frozen=True):
    """A certificate whose signatures are genuine. ``Verifier.verify`` also checks its dates and the revocations."""

    name: str
    """The node's name."""
    curve_public: bytes
    """The node's public CURVE key, encoded as 40 bytes of Z85."""
    signing_public: bytes
    """The node's public Ed25519 signing key (32 bytes)."""
    issuer: str
    """The node that signed the certificate, or "" for the root CA."""
    serial: int
    """The certificate's serial number, which is unique for each issuer."""
    roles: tuple[str, ...]
    """The node's roles. A delegated CA has ``AUTHORITY_ROLE``."""
    not_before_ms: int
    """When the certificate becomes valid, in milliseconds since the epoch."""
    not_after_ms: int
    """When the certificate expires, in milliseconds since the epoch."""
    fingerprint: str
    """The fingerprint of the node's key, for people to compare."""


class RevocationList(Protocol):
    """The rulings that make certificates invalid. Thread-safe."""

    def objection(self, chain: CertifiedKeys) -> tuple[str, Ruling] | None:
        """If a ruling excludes a node of this chain, return that node's name and the ruling."""


def show_time(at_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(at_ms / 1000))


def why_revoked(name: str, revoked: str, ruling: Ruling) -> str:
    """Explain to the user why a ruling makes the certificate of ``name`` invalid.

    ``revoked`` is the node that the ruling excludes: ``name`` itself, or one of its issuers.
    """
    when = show_time(ruling.at_ms)
    by = f" on {ruling.by}" if ruling.by else ""
    # A *release* is a ruling that frees a machine's name for reuse.
    if (release := release_in(ruling)) is not None:
        what = "another machine has its name now" if release.successor else "its certificate is no longer valid"
        return (
            f"the machine {revoked} was forgotten, and {what} ({when}{by}): to join again, restart it with "
            "`zmesh-node --join STRING`"
        )
    if ruling.standing is not Standing.REVOKED:
        return (
            f"{name} was admitted by {revoked}, which is no longer a delegated CA ({when}{by}): it must join again "
            "with a new join string"
        )
    what = f"{name} was revoked" if name == revoked else f"{name} belongs to {revoked}, which was revoked"
    return f"{what} by `zmesh revoke` ({when}{by})"


def revoked_machine(excluded: str, ruling: Ruling) -> str:
    """Return ``excluded`` if the ruling revokes it, and "" if it only forgets it or ends its delegation."""
    return excluded if ruling.standing is Standing.REVOKED and release_in(ruling) is None else ""


class Verifier:
    """Checks whether certificate chains belong to this mesh. Has no secret, and is thread-safe.

    The signatures of a chain are checked once in a process, because nodes get the same chains again in introductions,
    statements and records. The dates are checked each time.
    """

    def __init__(self, mesh_id: str, authority_public: bytes, rulings: RevocationList | None = None) -> None:
        """``rulings`` has the revocations to check."""
        self._mesh_id = mesh_id
        self._authority_public = authority_public
        self._rulings = rulings

    def verify(self, chain: bytes, now_ms: int, curve_public: bytes | None = None) -> VerifiedCertificate:
        """Verify an encoded chain at ``now_ms`` (milliseconds since the epoch). Returns its certificate.

        ``curve_public`` (Z85) is the key with which the peer's connection was authenticated; the certificate must be
        for this key. Leave it out only if the chain did not come over the peer's own connection. Raises
        ``CertificateRefused``, a ``Refused`` whose ``reason_code`` is one of other_mesh, expired, not_yet_valid,
        forged, wrong_key, malformed, revoked.
        """
        leaf, verified, keys = prove(chain, self._mesh_id, self._authority_public)
        check_period(leaf, now_ms)
        if curve_public is not None:
            check_key(verified, curve_public)
        self._check_rulings(keys)
        return verified

    def _check_rulings(self, keys: CertifiedKeys) -> None:
        found = self._rulings.objection(keys) if self._rulings is not None else None
        if found is not None:
            raise CertificateRefused(RefusalReason.REVOKED, why_revoked(keys.names[0], *found))

    def revocation_of(self, chain: bytes) -> str:
        """Why the owner of this chain was revoked; "" if it was not, or the chain is not valid."""
        try:
            _, _, keys = prove(chain, self._mesh_id, self._authority_public)
            self._check_rulings(keys)
        except CertificateRefused as refusal:
            return str(refusal) if refusal.reason_code is RefusalReason.REVOKED else ""
        return ""

    def revoked_machine_of(self, chain: bytes) -> str:
        """The revoked machine that owns or has issued this chain, or "" if there is none."""
        try:
            _, _, keys = prove(chain, self._mesh_id, self._authority_public)
        except CertificateRefused:
            return ""
        found = None if self._rulings is None else self._rulings.objection(keys)
        return "" if found is None else revoked_machine(*found)

    def signing_key_of(self, name: str, chain: bytes, now_ms: int) -> bytes | None:
        """The key with which the member ``name`` signs; None if the chain is not valid, or another member's."""
        try:
            verified = self.verify(chain, now_ms)
        except CertificateRefused:
            return None
        return verified.signing_public if verified.name == name else None

    # The signed durable messages of a short-lived machine may be delivered after its certificate has become invalid.
    def former_key_of(self, name: str, chain: bytes) -> bytes | None:
        """Like ``signing_key_of`` for an ephemeral machine, whatever the dates and the rulings."""
        try:
            _, verified, _ = prove(chain, self._mesh_id, self._authority_public)
        except CertificateRefused:
            return None
        return verified.signing_public if verified.name == name and is_ephemeral(chain) else None


@lru_cache(maxsize=MAX_REMEMBERED)
def prove(
    chain: bytes, mesh_id: str, authority_public: bytes
) -> tuple[Certificate, VerifiedCertificate, CertifiedKeys]:
    """Check everything about a chain but its dates and the rulings. Raises ``CertificateRefused``.

    Returns the leaf, the same certificate in its public form, and the keys of the whole chain. The cache only keeps
    valid chains, because it does not store exceptions.
    """
    links = decode_chain(chain)
    leaf = check_claims(links, mesh_id=mesh_id, authority_public=authority_public, is_genuine=is_genuine)
    certificates = [link.certificate for link in links]
    public_keys = tuple(names_of_keys(each.curve_key, each.signing_key) for each in certificates)
    verified = VerifiedCertificate(
        name=leaf.name,
        curve_public=z85_encode(leaf.curve_key),
        signing_public=leaf.signing_key,
        issuer=leaf.issuer,
        serial=leaf.serial,
        roles=leaf.roles,
        not_before_ms=leaf.not_before_ms,
        not_after_ms=leaf.not_after_ms,
        fingerprint=show_fingerprint(public_keys[0].fingerprint),
    )
    keys = CertifiedKeys(
        names=tuple(certificate.name for certificate in certificates),
        public_keys=public_keys,
        # The last node acts as a delegated CA if it has certified a machine, whose name has no slash.
        is_by_delegation=len(certificates) > 1 and "/" not in certificates[-2].name,
        issued_ms=certificates[machine_index(leaf.name)].not_before_ms,
    )
    return leaf, verified, keys


@lru_cache(maxsize=MAX_REMEMBERED)
def is_ephemeral(chain: bytes | None) -> bool:
    """Whether a verified chain belongs to an ephemeral machine, or to one of its nodes.

    The authority signs the mark into the machine's certificate, which is part of every chain of that machine. So the
    machine cannot remove it.
    """
    try:
        return any(EPHEMERAL_MARK in link.certificate.roles for link in decode_chain(chain or b""))
    except CertificateRefused:  # an unknown node has no certificate, and neither has a simulated one
        return False


def check_key(verified: VerifiedCertificate, curve_public: bytes) -> None:
    if verified.curve_public != curve_public:
        raise CertificateRefused(
            RefusalReason.WRONG_KEY,
            f"the certificate of {verified.name!r} does not match the key that the peer connected with",
        )


# Signed bytes begin with one of these, so that a signature for one purpose is not valid for another.
STATEMENT_CONTEXT: Final = b"zmesh statement 2\0"
BROADCAST_CONTEXT: Final = b"zmesh broadcast 1\0"

# All nodes of a process share a cache of this many verified statements, at about 200 bytes each.
MAX_STATEMENTS: Final = 16_384


class StatementSigner:
    """Signs and checks membership statements. ``now_ms`` is the clock by which certificates expire.

    Nodes get the same statement from several others, so genuine signatures are cached.
    """

    def __init__(self, identity: Identity, verifier: Verifier, now_ms: Callable[[], int]) -> None:
        self._key = SigningKey(identity.signing_seed)
        self._verifier = verifier
        self._now_ms = now_ms

    def sign(self, payload: bytes) -> bytes:
        """This node's signature."""
        return self._key.sign(STATEMENT_CONTEXT + payload).signature

    def verify(self, author: Alive, statement: Statement) -> bool:
        """Whether ``author`` has signed the statement, and has a valid certificate in its own name."""
        signing_public = self._verifier.signing_key_of(author.node_id, author.certificate, self._now_ms())
        if signing_public is None:
            return False
        try:
            check_signature(signing_public, statement.payload(), statement.signature)
        except BadSignatureError, ValueError:  # ValueError: a signature of another length
            return False
        return True


@lru_cache(maxsize=MAX_STATEMENTS)
def check_signature(signing_public: bytes, payload: bytes, signature: bytes) -> None:
    """Raises an error for a false signature, so that the cache only keeps genuine ones."""
    VerifyKey(signing_public).verify(STATEMENT_CONTEXT + payload, signature)


class BroadcastSigner:
    """Signs and checks broadcasts. ``now_ms`` is the clock by which certificates expire."""

    def __init__(self, identity: Identity, verifier: Verifier, now_ms: Callable[[], int]) -> None:
        self._key = SigningKey(identity.signing_seed)
        self._name = identity.node_id
        self._verifier = verifier
        self._now_ms = now_ms

    def sign(self, published: bytes) -> bytes:
        """This node's signature, 64 bytes, over its name and the published bytes."""
        return self._key.sign(_broadcast_payload(self._name, published)).signature

    def is_genuine(self, node_id: str, certificate: bytes, published: bytes, signature: bytes) -> bool:
        """Whether the node ``node_id`` has published this, and has a valid certificate in its own name."""
        signing_public = self._verifier.signing_key_of(node_id, certificate, self._now_ms())
        return signing_public is not None and is_genuine(
            signing_public, _broadcast_payload(node_id, published), signature
        )

    def has_signed(self, node_id: str, certificate: bytes, published: bytes, signature: bytes) -> bool:
        """Like ``is_genuine`` for an ephemeral machine, whose certificate need not be valid any more."""
        key = self._verifier.former_key_of(node_id, certificate)
        return key is not None and is_genuine(key, _broadcast_payload(node_id, published), signature)


def _broadcast_payload(node_id: str, published: bytes) -> bytes:
    name = node_id.encode()
    return b"".join((BROADCAST_CONTEXT, bytes((len(name),)), name, published))
