"""Certificates and the rules for chains of them (docs/spec/04-trust.md), without any cryptography.

For example, the chain of the node ``desk/2`` starts with its own certificate (the *leaf*), which the machine ``desk``
has signed. The certificate of ``desk`` follows, signed by the root CA.

A chain is either one certificate signed by the root CA, or a certificate signed by a node, followed by that
node's own chain. A node may sign for names below its own. A node with the role ``authority`` has a delegation from the
root CA, and may sign for any name. ``check_period`` checks the dates, and ``check_claims`` all other rules. The
latter takes a function that checks signatures, so that the rules can be tested and simulated without keys. Revocation
is in ``zmesh/security/protocol/rulings.py``.

In the checks of a single link, ``leaf`` is the certificate under test, and ``issuer`` the next one in the chain.
``root`` is the chain's last certificate, which the root CA has signed. ``authority_public`` is the root CA's key.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Callable, Sequence
from itertools import pairwise

from msgspec import Struct

from zmesh.errors import Refused

# A certificate that the root CA has signed has this ``issuer``. No node can have this name.
AUTHORITY = ""
# A node with this role may certify others. Only the root CA can give it.
AUTHORITY_ROLE = "authority"
# An ephemeral machine has this mark among its roles. Users cannot give a role with this name.
EPHEMERAL_MARK = "~ephemeral"
KEY_BYTES = 32
SIGNATURE_BYTES = 64
NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}(/[A-Za-z0-9][A-Za-z0-9._-]{0,30})?")


class RefusalReason(enum.StrEnum):
    """Why a certificate is refused. The values are used in counters and incidents."""

    OTHER_MESH = "other_mesh"
    """The certificate belongs to another mesh."""
    EXPIRED = "expired"
    """The certificate has expired."""
    NOT_YET_VALID = "not_yet_valid"
    """The certificate is not valid yet, which means that one of the clocks is wrong."""
    FORGED = "forged"
    """The certificate has no valid signature of an authorized signer."""
    WRONG_KEY = "wrong_key"
    """The certificate is not for the key that the connection uses."""
    MALFORMED = "malformed"
    """The data is not a certificate."""
    REVOKED = "revoked"
    """The certificate has been revoked."""


class CertificateRefused(Refused):
    """A certificate chain is invalid. Programs should check ``reason_code`` instead of the message."""

    def __init__(self, reason_code: RefusalReason, text: str) -> None:
        super().__init__(text)
        self.reason_code = reason_code
        """Why the certificate was refused, as a ``RefusalReason``."""

    def __reduce__(self) -> tuple[type[CertificateRefused], tuple[RefusalReason, str]]:
        return type(self), (self.reason_code, str(self))


class Certificate(Struct, frozen=True):
    """A node's name, keys and roles, and who certified them. Times are ms since the epoch, keys 32 raw bytes."""

    mesh_id: str
    name: str
    serial: int  # identifies the certificate, together with the issuer
    curve_key: bytes
    signing_key: bytes
    issuer: str  # AUTHORITY, or the name of the node that signed
    not_before_ms: int
    not_after_ms: int
    roles: tuple[str, ...] = ()


class SignedCertificate(Struct, frozen=True):
    """One link of a chain: the certificate, the exact bytes that were signed, and the signature over them."""

    certificate: Certificate
    signed_bytes: bytes
    signature: bytes


HOUR_MS = 3_600_000
# A certificate is accepted this long before it begins, so that a clock that is set to the wrong day, in any time zone,
# does not lock a machine out.
CLOCK_GRACE_MS = 36 * HOUR_MS
# The longest chain has a node such as ``desk/2``, its machine, and the delegated CA that has admitted the machine.
MAX_CHAIN_LINKS = 3
# A certificate from a delegated CA is valid for at most this long.
MAX_ISSUED_LIFE_MS = 365 * 24 * HOUR_MS
# A certificate that a machine signs for one of its own nodes expires sooner, because no CA records it.
MAX_DELEGATED_LIFE_MS = 30 * 24 * HOUR_MS
MAX_ROLES = 16
MAX_ROLE_LENGTH = 64
_MAX_I64 = (1 << 63) - 1  # the largest number that every language's signed integer can hold

# This callback gets a public key, the signed bytes and a signature, and returns whether the signature is genuine.
SignatureCheck = Callable[[bytes, bytes, bytes], bool]


def check_claims(
    links: Sequence[SignedCertificate], *, mesh_id: str, authority_public: bytes, is_genuine: SignatureCheck
) -> Certificate:
    """Check everything but the dates, and return the leaf. The result never changes, so it can be cached.

    ``links`` begins with the leaf. Call ``check_period`` afterwards, so that a forged certificate is reported as
    forged, whatever its dates. Raises ``CertificateRefused``.
    """
    _check_length(links)
    for link in links:
        _check_shape(link)
        check_mesh(link.certificate, mesh_id)
    check_signatures(links, authority_public, is_genuine)
    check_root(links[-1].certificate)
    for link, above in pairwise(links):
        certificate = link.certificate
        issuer = above.certificate
        if "/" in certificate.name:
            # A machine has signed for one of its own nodes. Any machine may do that, without being a CA.
            check_delegated_name(certificate, issuer)
            check_period_within(certificate, issuer, MAX_DELEGATED_LIFE_MS)
            check_delegated_roles(certificate, issuer)
        else:
            # A machine has signed for another machine, which only a delegated CA may do.
            check_delegated_ca(certificate, issuer, links[-1].certificate)
            check_period_within(certificate, issuer, MAX_ISSUED_LIFE_MS)
    return links[0].certificate


def check_period(leaf: Certificate, now_ms: int) -> None:
    """Check the dates of the leaf, whose period lies inside its issuer's. Raises ``CertificateRefused``."""
    check_started(leaf, now_ms)
    check_not_expired(leaf, now_ms)


def machine_index(node_id: str) -> int:
    """Return where a node's chain has its machine's certificate: first for ``desk``, and second for ``desk/2``."""
    return 1 if "/" in node_id else 0


def show_span(span_ms: int) -> str:
    """Format a duration in the largest unit of which there are at least two: ``47 hours``, ``12 days``."""
    for unit, unit_ms in (("days", 24 * HOUR_MS), ("hours", HOUR_MS), ("minutes", 60_000)):
        if span_ms >= 2 * unit_ms:
            return f"{span_ms // unit_ms} {unit}"
    return f"{span_ms // 1000} seconds"


def _refuse(reason: RefusalReason, text: str) -> CertificateRefused:
    return CertificateRefused(reason, text)


def _check_length(links: Sequence[SignedCertificate]) -> None:
    if not 1 <= len(links) <= MAX_CHAIN_LINKS:
        raise _refuse(RefusalReason.MALFORMED, f"a certificate chain must have 1 to 3 certificates, not {len(links)}")


def _check_shape(link: SignedCertificate) -> None:
    certificate = link.certificate
    if not NAME_PATTERN.fullmatch(certificate.name):
        raise _refuse(RefusalReason.MALFORMED, "the name in the certificate is not a valid node name")
    if len(certificate.curve_key) != KEY_BYTES or len(certificate.signing_key) != KEY_BYTES:
        raise _refuse(RefusalReason.MALFORMED, f"the certificate of {certificate.name!r} has a key of the wrong size")
    if len(link.signature) != SIGNATURE_BYTES:
        raise _refuse(RefusalReason.MALFORMED, f"the signature on {certificate.name!r} has the wrong size")
    if not 0 <= certificate.not_before_ms < certificate.not_after_ms <= _MAX_I64:
        raise _refuse(
            RefusalReason.MALFORMED, f"the certificate of {certificate.name!r} has an invalid validity period"
        )
    if not 0 <= certificate.serial <= _MAX_I64:
        raise _refuse(RefusalReason.MALFORMED, f"the certificate of {certificate.name!r} has an invalid serial number")
    if len(certificate.roles) > MAX_ROLES or any(len(role) > MAX_ROLE_LENGTH for role in certificate.roles):
        raise _refuse(RefusalReason.MALFORMED, f"the certificate of {certificate.name!r} has invalid roles")


def check_mesh(certificate: Certificate, mesh_id: str) -> None:
    if certificate.mesh_id != mesh_id:
        raise _refuse(
            RefusalReason.OTHER_MESH,
            f"the certificate of {certificate.name!r} belongs to a different mesh (this mesh is {mesh_id[:8]}...)",
        )


def check_signatures(links: Sequence[SignedCertificate], authority_public: bytes, is_genuine: SignatureCheck) -> None:
    signer = authority_public
    for link in reversed(links):
        if not is_genuine(signer, link.signed_bytes, link.signature):
            raise _refuse(
                RefusalReason.FORGED, f"the certificate of {link.certificate.name!r} has an invalid signature"
            )
        signer = link.certificate.signing_key


def check_root(root: Certificate) -> None:
    # A name with a slash belongs to the node named before the slash, so the root CA itself never signs one.
    if root.issuer != AUTHORITY or "/" in root.name:
        raise _refuse(
            RefusalReason.FORGED, f"the certificate of {root.name!r} was presented without its issuer's certificate"
        )


def check_delegated_name(leaf: Certificate, issuer: Certificate) -> None:
    if leaf.issuer != issuer.name or not leaf.name.startswith(f"{issuer.name}/"):
        raise _refuse(
            RefusalReason.FORGED,
            f"{issuer.name!r} cannot issue a certificate for {leaf.name!r}, only for {issuer.name}/...",
        )


def check_delegated_ca(leaf: Certificate, issuer: Certificate, root: Certificate) -> None:
    """Check that the root CA has allowed ``issuer`` to sign for a name that is not below its own."""
    if leaf.issuer != issuer.name or issuer is not root or AUTHORITY_ROLE not in issuer.roles:
        raise _refuse(
            RefusalReason.FORGED,
            f"{issuer.name!r} cannot issue a certificate for {leaf.name!r}, only for {issuer.name}/...",
        )
    if AUTHORITY_ROLE in leaf.roles:
        raise _refuse(RefusalReason.FORGED, f"{issuer.name!r} is a delegated CA, and cannot delegate further")


def check_period_within(leaf: Certificate, issuer: Certificate, longest_ms: int) -> None:
    if leaf.not_before_ms < issuer.not_before_ms or leaf.not_after_ms > issuer.not_after_ms:
        raise _refuse(
            RefusalReason.FORGED, f"the certificate of {leaf.name!r} is valid outside its issuer's validity period"
        )
    if leaf.not_after_ms - leaf.not_before_ms > longest_ms:
        days = longest_ms // (24 * HOUR_MS)
        raise _refuse(RefusalReason.FORGED, f"the certificate of {leaf.name!r} is valid for more than {days} days")


def check_delegated_roles(leaf: Certificate, issuer: Certificate) -> None:
    if not set(leaf.roles) <= set(issuer.roles):
        raise _refuse(
            RefusalReason.FORGED,
            f"the issuer {issuer.name!r} gave {leaf.name!r} a role that the issuer itself does not have",
        )


def check_started(certificate: Certificate, now_ms: int) -> None:
    if now_ms < certificate.not_before_ms - CLOCK_GRACE_MS:
        raise _refuse(
            RefusalReason.NOT_YET_VALID,
            f"according to this machine's clock, the certificate of {certificate.name!r} is not valid for another "
            f"{show_span(certificate.not_before_ms - now_ms)}: correct the clock of whichever machine is wrong",
        )


def check_not_expired(certificate: Certificate, now_ms: int) -> None:
    if now_ms > certificate.not_after_ms:
        raise _refuse(
            RefusalReason.EXPIRED,
            f"according to this machine's clock, the certificate of {certificate.name!r} expired "
            f"{show_span(now_ms - certificate.not_after_ms)} ago: renew it, or correct the clock if it is wrong",
        )
