"""The join string, and the two messages by which a new machine *enrols* in a mesh (docs/spec/04-trust.md).

1. The certificate authority (CA) creates an ``Invitation``. A user copies it to the new machine as a *join string*.
2. That machine sends an ``EnrolRequest`` with its name and public keys. An HMAC over these proves that it knows the
   invitation's secret, so a listener can neither learn the secret nor redeem the invitation with other keys.
3. The CA returns an ``EnrolAnswer``, which is encrypted for the machine's CURVE key. The machine accepts it only if it
   has a certificate of the CA that the join string names.

The answer also has the secret *gate key*. All nodes use that CURVE key on the port where they accept handshakes, their
*introduction port*. This module only encodes and verifies. ``authority.py`` decides whom to admit.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import re

import msgspec
from msgspec import Struct
from nacl.exceptions import CryptoError
from nacl.public import PrivateKey, PublicKey, SealedBox

from zmesh.base.public import exported_from
from zmesh.errors import InvitationError
from zmesh.security.crypto.certificates import (
    check_key,
    prove,
)
from zmesh.security.crypto.keys import (
    HoldsSecrets,
    NodeKeys,
    curve_public_of,
    mesh_id_of,
    z85_decode,
    z85_encode,
)
from zmesh.security.inventory_file import (
    label_of,
)
from zmesh.security.protocol.chains import (
    KEY_BYTES,
    NAME_PATTERN,
    CertificateRefused,
    check_period,
)

JOIN_STRING_PREFIX = "zmesh1."
# This many characters are enough for sixteen long addresses.
MAX_JOIN_STRING = 4096
MAX_ADDRESSES = 16
INVITATION_ID_BYTES = 16
SECRET_BYTES = 32
# The checksum detects mistyped or truncated join strings. It does not protect against attackers.
CHECKSUM_BYTES = 4
MAX_ANSWER_BYTES = 8192
_PROOF_CONTEXT = "zmesh enrol 1"
# The errors of a joining machine end with this advice.
_GET_INVITATION = "get a new one with `zmesh invite` on the machine that created the mesh"


@exported_from("zmesh.security")
class Invitation(HoldsSecrets, Struct, frozen=True, kw_only=True):
    """The content of a join string."""

    addresses: tuple[str, ...]
    """The "tcp://HOST:PORT" addresses of the nodes that can enrol a machine, best first."""
    gate_public: bytes
    """The public CURVE key of every node's introduction port, in Z85."""
    authority_public: bytes
    """The root CA's public Ed25519 key (32 bytes)."""
    mesh: str
    """The mesh's name."""
    mesh_id: str
    """The id of the mesh: a hash of the root CA's public key, as 32 hexadecimal digits."""
    invitation_id: bytes
    """The invitation's id (16 bytes)."""
    secret: bytes
    """The secret that a joining machine must know (32 bytes)."""
    expires_ms: int
    """When the invitation expires, in milliseconds since the epoch on the CA's clock."""

    @property
    def label(self) -> str:
        """Its id in lists and in the audit log, which is no secret."""
        return label_of(self.invitation_id)


class EnrolRequest(Struct, frozen=True):
    """The request of a joining machine: its name and keys, and the proof that it has the invitation.

    It has no secret.
    """

    invitation_id: bytes
    """The invitation's id (16 bytes)."""
    name: str
    """The name that the machine asks for."""
    curve_public: bytes
    """The node's public CURVE key, encoded as 40 bytes of Z85."""
    signing_public: bytes
    """The node's public Ed25519 signing key (32 bytes)."""
    proof: bytes
    """The proof that the machine knows the invitation's secret (32 bytes)."""


class EnrolAnswer(Struct, frozen=True):
    """The authority's answer. Only the joiner's CURVE secret key decrypts ``sealed``."""

    sealed: bytes
    """The new certificate and the secret key of the introduction port, encrypted."""


class Enrolment(HoldsSecrets, Struct, frozen=True, kw_only=True):
    """A verified answer and the joiner's keys, for ``Keystore.save_enrolled``."""

    name: str
    """The machine's name. The CA adds a number to the requested name if another machine has that name."""
    mesh: str
    """The mesh's name."""
    authority_public: bytes
    """The root CA's public Ed25519 key (32 bytes)."""
    gate_secret: bytes
    """The secret CURVE key of every node's introduction port, in Z85."""
    keys: NodeKeys
    """The joining machine's own keys."""
    certificate: bytes
    """The encoded certificate chain, leaf first."""

    rulings: tuple[bytes, ...] = ()
    """All rulings of the authority so far."""


class _JoinBody(HoldsSecrets, msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    addresses: tuple[str, ...]
    # The key is in raw bytes, not in Z85.
    gate_public: bytes
    authority_public: bytes
    mesh: str
    invitation_id: bytes
    secret: bytes
    expires_ms: int


class _AnswerBody(HoldsSecrets, msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    certificate: bytes
    # The key is in raw bytes, not in Z85.
    gate_secret: bytes


def make_join_string(invitation: Invitation) -> str:
    """Encode an invitation as one word, to be copied to the other machine."""
    body = msgspec.msgpack.encode(
        _JoinBody(
            invitation.addresses,
            z85_decode(invitation.gate_public),
            invitation.authority_public,
            invitation.mesh,
            invitation.invitation_id,
            invitation.secret,
            invitation.expires_ms,
        )
    )
    return JOIN_STRING_PREFIX + base64.urlsafe_b64encode(body + _checksum(body)).rstrip(b"=").decode()


@exported_from("zmesh.security")
def parse_join_string(text: str) -> Invitation:
    """Decode a join string. Raises ``InvitationError``, whose text never quotes the string.

    The string may be in quotes, broken into lines as in mails, or preceded by the command that it was printed with. The
    expiry of the invitation is not checked here: the authority checks it by its own clock.
    """
    _, prefix, rest = text.partition(JOIN_STRING_PREFIX)
    if not prefix:
        raise InvitationError(
            f"invalid join string: it must start with {JOIN_STRING_PREFIX!r}. Copy the whole line again"
        )
    # Word processors turn two hyphens into a dash, so undo that first.
    text = prefix + re.sub("[^A-Za-z0-9_-]", "", re.sub("[\u2013\u2014]", "--", rest))
    if len(text) > MAX_JOIN_STRING:
        raise InvitationError(f"the join string is longer than {MAX_JOIN_STRING} characters: copy only that one line")
    try:
        body = _decode_join_body(text.removeprefix(JOIN_STRING_PREFIX))
        return _invitation(body)
    except ValueError, msgspec.DecodeError:
        # Hide the cause, because its message or local variables could reveal the secret.
        raise InvitationError("the join string is corrupt or incomplete: copy the whole line again") from None


def make_request(invitation: Invitation, name: str, keys: NodeKeys) -> EnrolRequest:
    """The request of a machine that wants to join as ``name``."""
    proof = proof_for(invitation.secret, invitation.invitation_id, name, keys.curve_public, keys.signing_public)
    return EnrolRequest(invitation.invitation_id, name, keys.curve_public, keys.signing_public, proof)


def proof_for(secret: bytes, invitation_id: bytes, name: str, curve_public: bytes, signing_public: bytes) -> bytes:
    """The HMAC-SHA256 over the rest of the request, with the invitation's secret as the key."""
    fields = (_PROOF_CONTEXT, invitation_id, name, z85_decode(curve_public), signing_public)
    return hmac.digest(secret, msgspec.msgpack.encode(fields), "sha256")


def seal_answer(certificate: bytes, gate_secret: bytes, curve_public: bytes) -> EnrolAnswer:
    """Encrypt the authority's answer for the owner of ``curve_public``. Keys are Z85.

    Raises ``InvitationError`` for the few numbers that are not X25519 public keys.
    """
    body = msgspec.msgpack.encode(_AnswerBody(certificate, z85_decode(gate_secret)))
    try:
        return EnrolAnswer(SealedBox(PublicKey(z85_decode(curve_public))).encrypt(body))
    except CryptoError:
        raise InvitationError("the join request has no valid CURVE key") from None


def open_answer(invitation: Invitation, keys: NodeKeys, answer: EnrolAnswer, now_ms: int | None) -> Enrolment:
    """Decrypt an answer and verify it against the keys in the join string. Raises ``InvitationError``.

    With ``now_ms`` None the certificate's dates are not checked.
    """
    body = _unseal(answer, keys)
    try:
        gate_secret = z85_encode(body.gate_secret)
        gate_public = curve_public_of(gate_secret)
    except ValueError:
        raise InvitationError(f"cannot read the CA's reply to the join request: {_GET_INVITATION}") from None
    if gate_public != invitation.gate_public:
        raise InvitationError(
            f"the reply came from a different mesh than the one in the join string: {_GET_INVITATION}"
        )
    try:
        leaf, verified, _ = prove(body.certificate, invitation.mesh_id, invitation.authority_public)
        if now_ms is not None:
            check_period(leaf, now_ms)
        check_key(verified, keys.curve_public)
    except CertificateRefused as refusal:
        raise InvitationError(f"the CA replied with an invalid certificate: {refusal}") from None
    if verified.signing_public != keys.signing_public:
        raise InvitationError(f"the CA replied with a certificate for a different signing key: {_GET_INVITATION}")
    return Enrolment(
        name=verified.name,
        mesh=invitation.mesh,
        authority_public=invitation.authority_public,
        gate_secret=gate_secret,
        keys=keys,
        certificate=body.certificate,
    )


def _unseal(answer: EnrolAnswer, keys: NodeKeys) -> _AnswerBody:
    if len(answer.sealed) > MAX_ANSWER_BYTES:
        raise InvitationError(f"the CA's reply is larger than {MAX_ANSWER_BYTES} bytes: {_GET_INVITATION}")
    try:
        opened = SealedBox(PrivateKey(z85_decode(keys.curve_secret))).decrypt(answer.sealed)
        return msgspec.msgpack.decode(opened, type=_AnswerBody)
    except CryptoError, msgspec.DecodeError, UnicodeDecodeError:
        raise InvitationError(f"cannot read the CA's reply to the join request: {_GET_INVITATION}") from None


def _decode_join_body(encoded: str) -> _JoinBody:
    try:
        data = base64.b64decode(encoded + "=" * (-len(encoded) % 4), altchars=b"-_", validate=True)
    except binascii.Error as error:
        raise ValueError("not base64") from error
    body = data[:-CHECKSUM_BYTES]
    checksum = data[-CHECKSUM_BYTES:]
    if not hmac.compare_digest(checksum, _checksum(body)):
        raise ValueError("checksum")
    return msgspec.msgpack.decode(body, type=_JoinBody)


def _invitation(body: _JoinBody) -> Invitation:
    if (
        len(body.addresses) > MAX_ADDRESSES
        or len(body.authority_public) != KEY_BYTES
        or len(body.gate_public) != KEY_BYTES
    ):
        raise ValueError("sizes")
    # The mesh's name may become the name of a directory.
    if not NAME_PATTERN.fullmatch(body.mesh) or "/" in body.mesh:
        raise ValueError("mesh name")
    if len(body.invitation_id) != INVITATION_ID_BYTES or len(body.secret) != SECRET_BYTES:
        raise ValueError("sizes")
    return Invitation(
        addresses=body.addresses,
        gate_public=z85_encode(body.gate_public),
        authority_public=body.authority_public,
        mesh=body.mesh,
        mesh_id=mesh_id_of(body.authority_public),
        invitation_id=body.invitation_id,
        secret=body.secret,
        expires_ms=body.expires_ms,
    )


def _checksum(body: bytes) -> bytes:
    return hashlib.blake2b(body).digest()[:CHECKSUM_BYTES]
