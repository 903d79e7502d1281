"""Certificates for TLS.

There are two kinds. A ``TlsCertificate`` is self-signed, and only serves to encrypt a connection between nodes: the
nodes prove their identities separately, with ``handshake.py``. ``WebAuthority`` issues the HTTPS certificates of
gateways, which browsers, ``curl`` and other programs outside the mesh can verify.
"""

from __future__ import annotations

import hashlib
import hmac
import ipaddress
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from zmesh.base.lazy import load
from zmesh.errors import UsageError
from zmesh.security.crypto.keys import HoldsSecrets

if TYPE_CHECKING:
    from cryptography import x509

# No peer checks the dates of a self-signed certificate, which is discarded when its process ends.
LIFE: Final = timedelta(days=3650)


def fingerprint_of_certificate(der: bytes) -> bytes:
    """The binding "tls-server-end-point" of RFC 5929, for a certificate that is signed with SHA-256."""
    return hashlib.sha256(der).digest()


class TlsCertificate(HoldsSecrets, Struct, frozen=True):
    """A new key, and its self-signed certificate."""

    pem: bytes  # the secret key, then the certificate
    fingerprint: bytes

    @classmethod
    def generate(cls, password: bytes = b"") -> TlsCertificate:
        """Create a key and its certificate.

        With a password, the key is encrypted. The first call takes 50 ms, because it imports ``cryptography``, and may
        raise ``ImportError``.
        """
        # ``load`` imports the package faster, with the garbage collector off. The statements below bind its names.
        load("cryptography.x509")
        from cryptography import x509
        from cryptography.hazmat.primitives import hashes, serialization
        from cryptography.hazmat.primitives.asymmetric import ec

        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "zmesh")])
        now = datetime.now(UTC)
        certificate = (
            x509.CertificateBuilder()
            .subject_name(name)
            .issuer_name(name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - LIFE)
            .not_valid_after(now + LIFE)
            .sign(key, hashes.SHA256())
        )
        encryption = serialization.BestAvailableEncryption(password) if password else serialization.NoEncryption()
        secret = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption)
        return cls(
            secret + certificate.public_bytes(serialization.Encoding.PEM),
            fingerprint_of_certificate(certificate.public_bytes(serialization.Encoding.DER)),
        )


# -- for browsers ------------------------------------------------------------------------------------------------------

# Browsers refuse longer lifetimes from public CAs.
WEB_LIFE: Final = timedelta(days=397)
MAX_CLOCK_SKEW: Final = timedelta(days=2)
AUTHORITY_PERIOD: Final = datetime(2025, 1, 1), datetime(2049, 12, 31)
# These are the only names and addresses for which the authority is trusted. So a stolen root CA key cannot be used to
# fake a bank's site.
LOCAL_NAMES: Final = ("localhost", "local", "lan", "home", "internal", "home.arpa")
LOCAL_NETWORKS: Final = tuple(
    ipaddress.ip_network(network)
    for network in (
        *("127.0.0.0/8", "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "169.254.0.0/16", "100.64.0.0/10"),
        *("::1/128", "fc00::/7", "fe80::/10"),
    )
)


def is_local(host: str) -> bool:
    """Whether ``WebAuthority`` may issue a certificate for a name or an address."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return any(host == name or host.endswith(f".{name}") for name in LOCAL_NAMES)
    return any(address in network for network in LOCAL_NETWORKS)


class WebAuthority(HoldsSecrets):
    """The mesh's authority for browsers. Its key is derived from the root CA key, so there is nothing to store."""

    def __init__(self, founding_seed: bytes, mesh_name: str, mesh_id: str) -> None:
        from cryptography import x509
        from cryptography.hazmat.primitives.asymmetric import ec

        order = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551  # the order of the curve P-256
        # ``founding_seed`` is the root CA's secret key. Its hash is mapped to a valid key, from 1 to ``order - 1``.
        derived = hmac.digest(founding_seed, b"zmesh/web-authority/1", "sha512")
        self._key = ec.derive_private_key(int.from_bytes(derived) % (order - 1) + 1, ec.SECP256R1())
        self._name = x509.Name(
            [
                x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, "zmesh"),
                x509.NameAttribute(x509.NameOID.COMMON_NAME, f"{mesh_name[:40]} {mesh_id[:8]}"),
            ]
        )

    def certificate(self) -> bytes:
        """The authority's own certificate in PEM, for browsers to trust."""
        from cryptography import x509
        from cryptography.hazmat.primitives import hashes, serialization

        networks = [x509.IPAddress(network) for network in LOCAL_NETWORKS]
        names = [x509.DNSName(name) for name in LOCAL_NAMES]
        public = self._key.public_key()
        serial = x509.random_serial_number()
        certificate = (
            x509.CertificateBuilder(self._name, self._name, public, serial, *AUTHORITY_PERIOD)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(x509.NameConstraints([*names, *networks], None), critical=True)
            .add_extension(_usage(signs_certificates=True), critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        return certificate.public_bytes(serialization.Encoding.PEM)

    def issue(self, hosts: Iterable[str]) -> bytes:
        """Issue a certificate for local names and addresses, in PEM with its new key. Raises ``UsageError``."""
        from cryptography import x509
        from cryptography.hazmat.primitives import hashes, serialization
        from cryptography.hazmat.primitives.asymmetric import ec

        hosts = list(dict.fromkeys(hosts))
        now = datetime.now(UTC)
        if foreign := next((host for host in hosts if not is_local(host)), None):
            raise UsageError(
                "the mesh CA issues certificates only for local names and addresses, such as desk.local, not for "
                f"{foreign!r:.80}: use another CA for that"
            )
        key = ec.generate_private_key(ec.SECP256R1())
        # The subject has no common name, because OpenSSL would treat that as a further host name.
        subject = x509.Name([x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, "zmesh gateway")])
        certificate = (
            x509.CertificateBuilder(self._name, subject, key.public_key(), x509.random_serial_number())
            .not_valid_before(now - MAX_CLOCK_SKEW)
            .not_valid_after(now + WEB_LIFE)
            .add_extension(x509.SubjectAlternativeName(list(map(_subject_alternative_name, hosts))), critical=False)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_usage(signs_certificates=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage([x509.oid.ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        secret = key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        return secret + certificate.public_bytes(serialization.Encoding.PEM)


def _subject_alternative_name(host: str) -> x509.GeneralName:
    from cryptography import x509

    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    from cryptography import x509

    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )
