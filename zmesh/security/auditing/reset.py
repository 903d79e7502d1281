"""Signs and verifies a *reset*: an administrator's statement that a damaged audit log ends, and a new one begins.

Other nodes, the *witnesses*, countersign a machine's log, and would report a new log as tampering. The reset tells them
to accept it. A reset names the ids of the logs that end, so it cannot excuse later damage to the new log
(docs/spec/03-data-plane.md).
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct
from nacl.signing import SigningKey

from zmesh.errors import ProtocolViolation, UsageError
from zmesh.security.auditing.log import AuditEntry, AuditEvent, AuditFiles, acting_user
from zmesh.security.crypto.certificates import Identity, is_genuine, prove, show_time
from zmesh.security.protocol.chains import CLOCK_GRACE_MS, CertificateRefused
from zmesh.security.rulings_file import Rulings, machine_certificate

# This prefix is signed with each reset, so that the signature is not valid for any other kind of statement.
CONTEXT: Final = b"zmesh audit beginning 1\0"
MAX_BYTES: Final = 8192
MAX_ENDED: Final = 32
MAX_REASON_CHARS: Final = 300

_LogId = Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]
_Text = Annotated[str, Meta(max_length=MAX_REASON_CHARS)]


class LogReset(Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    """The statement: which logs of a machine end, which one begins, and who has accepted that."""

    mesh_id: str
    # The machine whose log is reset.
    machine: _Text
    # The id of the new log.
    log: _LogId
    ended: Annotated[tuple[_LogId, ...], Meta(max_length=MAX_ENDED)]
    # The node that has signed the reset.
    by: str
    user: _Text
    reason: _Text
    at_ms: int

    def __str__(self) -> str:
        return f"accepted at {show_time(self.at_ms)} by {self.user} on {self.by.partition('/')[0]}: {self.reason}"


class SignedLogReset(Struct, frozen=True):
    """A ``LogReset`` whose signature has been made here or verified."""

    reset: LogReset
    # The signer's certificate chain.
    certificate: bytes
    # The encoded statement, signature and certificate chain, as they are stored and sent.
    proof: bytes

    def roles(self, rulings: Rulings) -> tuple[str, ...]:
        """Return the roles that the signer's machine has now."""
        _, chain = machine_certificate((self.reset.by, self.certificate))
        # ``prove`` verifies the chain. A ruling may have changed the roles in the machine's certificate since it was
        # issued. Rulings identify the machine by ``holder``, a hash of its public keys.
        _, machine, keys = prove(chain, *rulings.mesh)
        return tuple(rulings.role_changes().roles_of(keys.public_keys[0].holder, machine.roles))

    def entry(self, at_ms: int, detail: str) -> AuditEntry:
        """Create the entry that records this reset, in the new log and in the logs of witnesses."""
        reset = self.reset
        return AuditEntry(
            at_ms=at_ms,
            event=AuditEvent.ACCEPTED,
            who=f"{reset.user} on {reset.by}",
            target=f"the audit log of {reset.machine}",
            outcome="done",
            rule=reset.reason,
            detail=detail,
            proof=self.proof,
        )


def check_reason(reason: object) -> str:
    """Validate the reason for a reset, and return it without surrounding spaces. Raises ``UsageError``."""
    if not isinstance(reason, str) or not reason.strip() or len(reason) > MAX_REASON_CHARS or not reason.isprintable():
        raise UsageError(
            f"give the reason for starting a new audit log, in one line of up to {MAX_REASON_CHARS} characters"
        )
    return reason.strip()


def sign_log_reset(identity: Identity, machine: str, ended: Iterable[str], reason: str, now_ms: int) -> SignedLogReset:
    """Sign a statement that ends these logs. If there are more than ``MAX_ENDED``, it names the last ones."""
    logs = tuple(dict.fromkeys(ended))[-MAX_ENDED:]
    log = os.urandom(16).hex()
    reset = LogReset(identity.mesh_id, machine, log, logs, identity.node_id, acting_user(), reason, now_ms)
    body = msgspec.msgpack.encode(reset)
    signature = SigningKey(identity.signing_seed).sign(CONTEXT + body).signature
    proof = msgspec.msgpack.encode((body, signature, identity.certificate))
    return SignedLogReset(reset, identity.certificate, proof)


def read_log_reset(proof: bytes, mesh_id: str, authority_public: bytes) -> SignedLogReset:
    """Decode a reset, and check that a member of this mesh has signed it. Raises ``ProtocolViolation``."""
    try:
        body, signature, certificate = msgspec.msgpack.decode(proof[:MAX_BYTES], type=tuple[bytes, bytes, bytes])
        reset = msgspec.msgpack.decode(body, type=LogReset)
        _, signer, _ = prove(certificate, mesh_id, authority_public)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, CertificateRefused) as error:
        raise ProtocolViolation("malformed_checkpoint", str(error)) from None
    is_in_time = signer.not_before_ms - CLOCK_GRACE_MS <= reset.at_ms <= signer.not_after_ms
    matches_certificate = (reset.mesh_id, reset.by) == (mesh_id, signer.name) and is_in_time
    if not matches_certificate or not is_genuine(signer.signing_public, CONTEXT + body, signature):
        raise ProtocolViolation("forged_checkpoint", f"this audit log reset was not signed by {signer.name}")
    if not (reset.machine + reset.user + reset.reason).isprintable():
        raise ProtocolViolation("malformed_checkpoint", "the reset record contains control characters")
    return SignedLogReset(reset, certificate, proof)


def log_reset_of(files: AuditFiles, mesh_id: str, authority_public: bytes) -> SignedLogReset | None:
    """The statement by which the present log has begun, if any. Blocks. Raises ``KeystoreError``."""
    proof = files.beginning()
    try:
        signed = read_log_reset(proof, mesh_id, authority_public) if proof else None
    except ProtocolViolation:
        return None  # An invalid statement counts as none.
    return signed if signed is not None and signed.reset.log == files.log_id() else None


def logs_so_far(files: AuditFiles, mesh_id: str, authority_public: bytes) -> list[str]:
    """Return the ids of the current log and of the logs that it replaced. Blocks.

    A new reset must name them all, because a witness that was offline may still remember one of the earlier logs.
    """
    signed = log_reset_of(files, mesh_id, authority_public)
    present = files.log_id()
    logs = list(signed.reset.ended) if signed is not None else []
    if present:
        logs.append(present)
    return logs
