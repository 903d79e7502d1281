"""Sealed data, which only certain nodes can read, although others may store it or pass it on.

A random key encrypts the data, and is itself encrypted for each reader's CURVE key (PyNaCl's ``SealedBox``, with a key
pair that is thrown away). The sender signs all of it, together with its purpose. So nobody can present a message to one
agent as one to another, or the value of one key as that of another.

    sealed    = MAGIC signature body          the signature is over SIGNED_CONTEXT and the body
    body      = [sender, at_ms, purpose, [[reader, wrapped key], ...], ciphertext, certificate]
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Collection
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct
from nacl.exceptions import CryptoError
from nacl.public import PrivateKey, PublicKey, SealedBox
from nacl.secret import SecretBox
from nacl.signing import SigningKey

from zmesh.base.public import exported_from
from zmesh.errors import Refused, UsageError
from zmesh.security.crypto.certificates import Identity, VerifiedCertificate, Verifier, is_genuine, prove
from zmesh.security.crypto.keys import z85_decode
from zmesh.security.protocol.chains import CLOCK_GRACE_MS, CertificateRefused

MAGIC: Final = b"\0zmesh sealed 1\0"
# This prefix is signed too, so that a signature for another purpose is not valid here.
SIGNED_CONTEXT: Final = b"zmesh seal 1\0"
SIGNATURE_BYTES: Final = 64
# Each reader adds about 90 bytes to the sealed data, and 75 us to the time for sealing.
MAX_READERS: Final = 1000


@exported_from("zmesh.security")
class Unsealed(Struct, frozen=True):
    """Data that was decrypted, and the node that sealed it, as its signature proves."""

    data: bytes
    """The decrypted data."""
    node_id: str
    """The node that sealed the data."""
    sealed_ms: int
    """When the data was sealed, in ms since the epoch by that node's clock."""


class _Envelope(Struct, array_like=True, forbid_unknown_fields=True):
    sender: str
    at_ms: int
    purpose: str
    readers: Annotated[list[tuple[str, bytes]], Meta(min_length=1, max_length=MAX_READERS)]
    ciphertext: bytes
    certificate: bytes


_decode = msgspec.msgpack.Decoder(_Envelope).decode


def is_sealed(data: bytes) -> bool:
    """Whether data begins as ``Sealer.seal`` makes it."""
    return data.startswith(MAGIC)


def sealed_purpose(data: bytes) -> str:
    """The purpose that sealed data claims to have; only ``Sealer.open`` verifies it.

    Returns "" if the data is not sealed, and "unknown" if it is malformed.
    """
    if not is_sealed(data):
        return ""
    try:
        return _decode(data[len(MAGIC) + SIGNATURE_BYTES :]).purpose
    except msgspec.MsgspecError, ValueError, RecursionError:
        return "unknown"


def sealed_readers(data: bytes) -> list[str]:
    """The nodes for which data claims to be sealed. Malformed data has none."""
    try:
        return [name for name, _ in _decode(data[len(MAGIC) + SIGNATURE_BYTES :]).readers]
    except msgspec.MsgspecError, ValueError, RecursionError:
        return []


class Sealer:
    """Seals data in the name of a node, and decrypts data that was sealed for this node.

    Connections are only encrypted between two nodes, so a node that stores or passes on data can read it. Sealing is
    end-to-end: only the named readers can decrypt the data, and the signature proves who has sealed it.
    """

    def __init__(
        self,
        identity: Callable[[], Identity],
        verifier: Verifier,
        certificate_of: Callable[[str], bytes | None],
        now_ms: Callable[[], int],
        revocation_of: Callable[[str], str] = lambda node_id: "",
    ) -> None:
        """``certificate_of`` returns the certificate of a node, and ``revocation_of`` why it was revoked, if it was."""
        self.revocation_of = revocation_of
        self._identity = identity
        self._verifier = verifier
        self.certificate_of = certificate_of
        self.now_ms = now_ms

    def with_identity(self, identity: Identity) -> Sealer:
        """Return a sealer with the keys of another node of this machine."""
        return Sealer(lambda: identity, self._verifier, self.certificate_of, self.now_ms, self.revocation_of)

    def seal(self, data: bytes, readers: object, purpose: str) -> bytes:
        """Encrypt data for the nodes named in ``readers``. The local node can decrypt it only if it is listed too.

        Raises ``UsageError`` for a node whose key is not known, or was revoked.
        """
        identity = self._identity()
        if not identity.signing_seed:
            raise UsageError("a simulated node has no keys, so it cannot seal (end-to-end encrypt) data")
        # Accept only a collection whose items are all strings. A bare string would be read as a list of letters.
        if isinstance(readers, str) or not isinstance(readers, Collection) or set(map(type, readers)) - {str}:
            raise UsageError(f"readers must be a list of node names, such as readers=['desk'], not {readers!r:.80}")
        if not 1 <= len(readers) <= MAX_READERS:
            raise UsageError(
                f"data can be sealed (end-to-end encrypted) for 1 to {MAX_READERS} nodes, not {len(readers)}"
            )
        key = os.urandom(SecretBox.KEY_SIZE)
        wrapped = [(name, SealedBox(self._public_key(name)).encrypt(key)) for name in dict.fromkeys(readers)]
        envelope = _Envelope(
            identity.node_id,
            self.now_ms(),
            purpose,
            wrapped,
            bytes(SecretBox(key).encrypt(data)),
            identity.certificate,
        )
        body = msgspec.msgpack.encode(envelope)
        return MAGIC + SigningKey(identity.signing_seed).sign(SIGNED_CONTEXT + body).signature + body

    def certified_until_ms(self, reader: str) -> int:
        """When this node's certificate or the reader's expires, whichever is first. Raises as ``seal`` does."""
        identity = self._identity()
        # ``prove`` checks and decodes a certificate chain, but ignores its dates and revocations.
        _, own, _ = prove(identity.certificate, identity.mesh_id, identity.authority_public)
        return min(own.not_after_ms, self._verify_reader(reader).not_after_ms)

    def _public_key(self, node_id: str) -> PublicKey:
        return PublicKey(z85_decode(self._verify_reader(node_id).curve_public))

    def _verify_reader(self, node_id: str) -> VerifiedCertificate:
        certificate = self.certificate_of(node_id)
        if certificate is None:
            raise UsageError(
                f"cannot seal data for {node_id!r}: no such node is known, so there is no key to encrypt it with. If "
                "this node has just joined, await network.wait_for_news() first"
            )
        if reason := self.revocation_of(node_id):
            raise UsageError(f"cannot seal data for {node_id!r}: {reason}")
        try:
            verified = self._verifier.verify(certificate, self.now_ms())
        except CertificateRefused as refusal:
            raise UsageError(f"cannot seal data for {node_id!r}: {refusal}") from None
        if verified.name != node_id:
            raise UsageError(f"cannot seal data for {node_id!r}: that node's certificate belongs to {verified.name!r}")
        return verified

    def open(self, sealed: bytes, purpose: str) -> Unsealed:
        """Decrypt data that was sealed for this node and purpose. Raises ``Refused`` with the reason if it cannot."""
        envelope = self._verify_envelope(sealed)
        if envelope.purpose != purpose:
            raise Refused(
                f"the data was sealed (encrypted) by {envelope.sender} for the purpose {envelope.purpose!r}, not for "
                f"{purpose!r}"
            )
        identity = self._identity()
        wrapped = next((key for name, key in envelope.readers if name == identity.node_id), None)
        if wrapped is None:
            names = ", ".join(name for name, _ in envelope.readers[:10])
            raise Refused(
                f"the data was sealed by {envelope.sender} for {names}, not for {identity.node_id}, so this node "
                "cannot decrypt it"
            )
        try:
            key = SealedBox(PrivateKey(z85_decode(identity.curve_secret))).decrypt(wrapped)
            return Unsealed(SecretBox(key).decrypt(envelope.ciphertext), envelope.sender, envelope.at_ms)
        except CryptoError, ValueError:
            raise Refused(
                f"the data was sealed (encrypted) by {envelope.sender} for a different key of {identity.node_id}"
            ) from None

    def open_from(self, sender: str, sealed: bytes, purpose: str) -> bytes:
        """Decrypt a message that came from the node ``sender``. Raises ``Refused``.

        Only the node that has sealed a message may send it, so nobody can resend one that they found on a disk.
        """
        opened = self.open(sealed, purpose)
        if opened.node_id != sender:
            raise Refused(f"the message was sealed (end-to-end encrypted) by {opened.node_id}, but sent by {sender}")
        return opened.data

    def encrypt_for_members(self, data: bytes) -> bytes:
        """Encrypt data for every present and future member of the mesh, with a key that no store has."""
        key = self._members_key()
        # A nonce that is derived from the data needs no randomness, and reveals only whether two messages are equal.
        nonce = hashlib.blake2b(data, digest_size=SecretBox.NONCE_SIZE, key=key[SecretBox.KEY_SIZE :]).digest()
        return bytes(SecretBox(key[: SecretBox.KEY_SIZE]).encrypt(data, nonce))

    def decrypt_as_member(self, encrypted: bytes) -> bytes:
        """Reverse ``encrypt_for_members``. Raises ``Refused``."""
        try:
            return SecretBox(self._members_key()[: SecretBox.KEY_SIZE]).decrypt(encrypted)
        except CryptoError:
            raise Refused("the data was encrypted in another mesh, or was modified") from None

    def _members_key(self) -> bytes:
        """Derive the 64 bytes that all members share. Stored data depends on this formula, so it must not change.

        The first half is the encryption key, and the second half is the key for deriving nonces.
        """
        # ``gate_secret`` is the CURVE key of the ports at which nodes introduce themselves. Every member has it.
        return hashlib.blake2b(self._identity().gate_secret, person=b"zmesh members 1").digest()

    def _verify_envelope(self, sealed: bytes) -> _Envelope:
        """Decode sealed data, and check that a member has signed it. Raises ``Refused``."""
        signature = sealed[len(MAGIC) : len(MAGIC) + SIGNATURE_BYTES]
        body = sealed[len(MAGIC) + SIGNATURE_BYTES :]
        try:
            if not is_sealed(sealed):
                raise ValueError
            envelope = _decode(body)
        except msgspec.MsgspecError, ValueError, RecursionError:
            raise Refused("the data is not sealed (end-to-end encrypted), or was modified") from None
        identity = self._identity()
        try:
            _, verified, _ = prove(envelope.certificate, identity.mesh_id, identity.authority_public)
        except CertificateRefused as refusal:
            raise Refused(f"the sender's certificate is invalid: {refusal}") from None
        # Stored data can outlive its sender's certificate, which need only have been valid at the time of sealing.
        if not verified.not_before_ms - CLOCK_GRACE_MS <= envelope.at_ms <= verified.not_after_ms:
            raise Refused(
                f"the data was sealed (encrypted) at a time when the certificate of {verified.name} was not valid: "
                "check that machine's clock"
            )
        if verified.name != envelope.sender:
            raise Refused(
                f"the data claims to be signed and encrypted by {envelope.sender}, but the sender's certificate has "
                "another name"
            )
        if not is_genuine(verified.signing_public, SIGNED_CONTEXT + body, signature):
            raise Refused(f"the data was modified after {envelope.sender} sealed (encrypted) it")
        return envelope


FOR_DATA: Final = "data for "  # the purpose of data that programs seal and open themselves


def purpose_of_data(purpose: str) -> str:
    """The purpose of data from ``AgentNetwork.seal``."""
    return f"{FOR_DATA}{purpose!r}"


def purpose_of_message(from_agent: int, to_agent: int) -> str:
    """The purpose of a message to an agent."""
    return f"message from agent {from_agent} to agent {to_agent}"


def purpose_of_publication(from_agent: int, group: str | None) -> str:
    """The purpose of a message to a group."""
    return f"message from agent {from_agent} to the group {group!r}"


def purpose_of_value(key: str) -> str:
    """The purpose of a shared value."""
    return f"value of {key}"
