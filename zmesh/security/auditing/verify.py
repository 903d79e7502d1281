"""Checks an audit log: finds changed entries, missing entries, and an end that was cut off.

The hash of each entry covers the entry before it. That is not enough, because somebody who can write the files can
recompute all hashes. So other nodes sign the end of the log now and then. Their signatures are entries of the log, and
the signers remember them too. A recomputed chain does not match the signatures, and a truncated one is shorter than
what the signers remember.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct
from nacl.signing import SigningKey

from zmesh.base.public import exported_from
from zmesh.errors import ProtocolViolation, UsageError
from zmesh.security.auditing.log import (
    FORMAT,
    AuditEntry,
    AuditEvent,
    AuditFiles,
    AuditHeader,
    LineBox,
    LogEnd,
    chain_hash,
    decode_entry,
    decode_header,
    decode_line,
    first_hash,
)
from zmesh.security.auditing.reset import SignedLogReset, log_reset_of
from zmesh.security.crypto.certificates import Identity, is_genuine, prove
from zmesh.security.crypto.keys import explained
from zmesh.security.protocol.chains import CLOCK_GRACE_MS, CertificateRefused

# This prefix is signed too, so that a signature for another purpose is not valid here.
CONTEXT: Final = b"zmesh audit checkpoint 1\0"
MAX_PROOF_BYTES: Final = 4096


class Checkpoint(Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    """The statement of a *witness*, a countersigning node, that another node's log ended with a certain entry."""

    mesh_id: str
    # The node whose log is countersigned.
    node: str
    # The log's id, as in ``AuditHeader``.
    log: str
    # The number and the hash of the log's last entry.
    number: int
    hash: str
    # The signing node, and the time on its clock.
    witness: str
    at_ms: int


class _SignedCheckpoint(Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    body: bytes
    signature: bytes
    # The witness's certificate chain.
    certificate: bytes


_decode_signed = msgspec.msgpack.Decoder(_SignedCheckpoint).decode
_decode_checkpoint = msgspec.msgpack.Decoder(Checkpoint).decode


def countersign(identity: Identity, node: str, end: LogEnd, now_ms: int) -> bytes:
    """Sign the statement that the log of ``node`` has this end."""
    checkpoint = Checkpoint(identity.mesh_id, node, end.log, end.number, end.hash, identity.node_id, now_ms)
    body = msgspec.msgpack.encode(checkpoint)
    signature = SigningKey(identity.signing_seed).sign(CONTEXT + body).signature
    return msgspec.msgpack.encode(_SignedCheckpoint(body, signature, identity.certificate))


def read_checkpoint(proof: bytes, mesh_id: str, authority_public: bytes) -> Checkpoint:
    """Decode a checkpoint, and check that a member of this mesh has signed it. Raises ``ProtocolViolation``.

    Its certificate may have expired since, because old signatures must stay valid.
    """
    if len(proof) > MAX_PROOF_BYTES:
        raise ProtocolViolation(
            "malformed_checkpoint", f"a countersignature of {len(proof)} bytes exceeds the limit of {MAX_PROOF_BYTES}"
        )
    try:
        signed = _decode_signed(proof)
        checkpoint = _decode_checkpoint(signed.body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolViolation("malformed_checkpoint", str(error)) from None
    try:
        # ``prove`` checks the signatures of the chain, but neither its dates nor revocations.
        _, verified, _ = prove(signed.certificate, mesh_id, authority_public)
    except CertificateRefused as refusal:
        raise ProtocolViolation("forged_checkpoint", f"the signer's certificate is invalid: {refusal}") from None
    if (checkpoint.mesh_id, checkpoint.witness) != (mesh_id, verified.name):
        raise ProtocolViolation(
            "forged_checkpoint",
            f"the audit checkpoint names the wrong signer or mesh: it is signed by {verified.name}, but names "
            f"{checkpoint.witness}",
        )
    if not verified.not_before_ms - CLOCK_GRACE_MS <= checkpoint.at_ms <= verified.not_after_ms:
        raise ProtocolViolation("forged_checkpoint", f"{verified.name} had no valid certificate at the time of signing")
    if not is_genuine(verified.signing_public, CONTEXT + signed.body, signed.signature):
        raise ProtocolViolation("forged_checkpoint", f"the audit log signature of {verified.name} is invalid")
    return checkpoint


@exported_from("zmesh.security")
class AuditProblem(Struct, frozen=True):
    """The first problem in a log."""

    number: int
    """The number of the entry at which the problem was found."""
    file: str
    """The file that contains the entry."""
    text: str
    """What is wrong."""


@exported_from("zmesh.security")
class AuditVerdict(Struct, frozen=True):
    """The result of a check. All entries before the problem are sound."""

    first: int
    """The first entry that is present; 0 in an empty log."""
    last: int
    """The last entry that is present."""
    signed: int
    """The last entry that a signature of another node covers; 0 for none."""
    signers: tuple[str, ...]
    """The nodes that have signed the log up to the entry ``signed``."""
    problem: AuditProblem | None = None
    """What is wrong with the log, or None if it is intact."""
    asked: tuple[str, ...] = ()
    """The nodes that sent the signatures that they remember. Without any, a truncated log goes unnoticed."""
    beginning: str = ""
    """If this log replaced a damaged log, who accepted the damage, when and why."""


def check_log(
    files: AuditFiles, mesh_id: str, authority_public: bytes, remembered: Iterable[Checkpoint] = ()
) -> AuditVerdict:
    """Read and check a whole log. ``remembered`` has the signatures that other nodes remember.

    Blocks. Raises ``KeystoreError`` if files cannot be read.
    """
    check = _Check(mesh_id, authority_public)
    checkpoints = sorted(remembered, key=lambda checkpoint: checkpoint.number)
    problem = None
    try:
        if files.segments():
            # Without the lock, the last entry could be half written.
            with files.locked(), explained("read", files.directory):
                contents = {path: path.read_bytes() for path in files.segments()}
            for path, data in contents.items():
                check.read(path, data, files.box())
        check.finish(checkpoints)
    except _ProblemFound as found:
        problem = found.problem
    last = check.end.number if check.end else 0
    signed_reset = log_reset_of(files, mesh_id, authority_public)
    beginning = str(signed_reset.reset) if signed_reset is not None else ""
    return AuditVerdict(check.first, last, check.signed_up_to, tuple(check.signers), problem, beginning=beginning)


def end_log(files: AuditFiles, signed: SignedLogReset, problem: AuditProblem | None, now_ms: int) -> None:
    """Archive a damaged log, and begin the new one that the signed decision to reset it names. Blocks.

    Raises ``UsageError`` if ``problem`` is None, because an intact log must not be reset, and ``KeystoreError``.
    """
    if problem is None:
        raise UsageError(f"the audit log of {signed.reset.machine} is intact: only a corrupt log can be reset")
    files.begin_anew(signed.reset.log, signed.entry(now_ms, f"in the previous log, {problem.text}"))


class _ProblemFound(Exception):
    def __init__(self, number: int, path: Path | None, text: str) -> None:
        self.problem = AuditProblem(number, path.name if path is not None else "", text)
        super().__init__(text)


def _missing(first: int, last: int) -> str:
    return f"entry {first} is missing" if first == last else f"entries {first} to {last} are missing"


class _Check:
    """The state of one pass over a log. Its methods raise ``_ProblemFound`` at the first problem."""

    def __init__(self, mesh_id: str, authority_public: bytes) -> None:
        self._mesh_id = mesh_id
        self._authority_public = authority_public
        self._hashes: dict[int, str] = {}
        # According to the log's TRIMMED entries, all entries up to this number were removed on purpose.
        self._trimmed_up_to = 0
        # The last entry that was read. The fields after it become those of the ``AuditVerdict``.
        self.end: LogEnd | None = None
        self.first = 0
        self.signed_up_to = 0
        self.signers: dict[str, None] = {}

    def read(self, path: Path, data: bytes, box: LineBox) -> None:
        """Check one file of the log. Files must be passed in order, the oldest first. ``box`` decrypts the lines."""
        lines = data.split(b"\n")
        # Whatever follows the last line break is an incomplete line.
        torn = lines.pop()
        if not lines:
            raise _ProblemFound(self._next_number, path, "the audit log file contains no complete line")
        lines = box.open(lines)
        self._read_header(path, lines[0])
        for line in lines[1:]:
            self._read_line(path, line)
        if torn:
            raise _ProblemFound(self._next_number, path, f"entry {self._next_number} is incomplete or truncated")

    @property
    def _next_number(self) -> int:
        return self.end.number + 1 if self.end is not None else 1

    def _read_header(self, path: Path, line: bytes) -> None:
        try:
            header = decode_header(line)
        except msgspec.MsgspecError, UnicodeDecodeError:
            raise _ProblemFound(
                self._next_number, path, "the first line of the file was modified or is corrupt"
            ) from None
        if header.format != FORMAT:
            raise _ProblemFound(
                header.first, path, f"the file has format {header.format}, from a newer version of zmesh: upgrade zmesh"
            )
        if self.end is None:
            self._begin(path, header)
        elif header.first > self._next_number:
            missing = _missing(self._next_number, header.first - 1)
            raise _ProblemFound(self._next_number, path, f"{missing}: a file was removed or truncated")
        elif (header.log, header.first, header.previous) != (self.end.log, self._next_number, self.end.hash):
            raise _ProblemFound(header.first, path, f"the file does not continue from entry {self.end.number}")

    def _begin(self, path: Path, header: AuditHeader) -> None:
        if header.first == 1 and header.previous != first_hash(header.log):
            raise _ProblemFound(1, path, "the first line of the file was modified")
        self.first = header.first
        self.end = LogEnd(header.log, header.first - 1, header.previous)

    def _read_line(self, path: Path, line: bytes) -> None:
        end = self.end
        number = self._next_number
        if end is None:  # This cannot happen, because the file's header has set it.
            return
        try:
            stored = decode_line(line)
            hashed = chain_hash(end.hash, stored.entry)
            entry = decode_entry(stored.entry)
        except msgspec.MsgspecError, UnicodeDecodeError:
            raise _ProblemFound(number, path, f"entry {number} cannot be read: it was modified or is corrupt") from None
        if hashed != stored.hash:
            if entry.number > number:
                raise _ProblemFound(number, path, _missing(number, entry.number - 1))
            raise _ProblemFound(number, path, f"entry {number}, or the one before it, was modified")
        if entry.number != number:
            raise _ProblemFound(number, path, f"entry {number} has the wrong number ({entry.number})")
        self.end = LogEnd(end.log, number, stored.hash)
        self._hashes[number] = stored.hash
        if entry.event is AuditEvent.COUNTERSIGNED:
            self._read_signature(path, entry)
        elif entry.event is AuditEvent.TRIMMED and entry.target.isdecimal():
            self._trimmed_up_to = max(self._trimmed_up_to, int(entry.target))

    def _read_signature(self, path: Path, entry: AuditEntry) -> None:
        try:
            checkpoint = read_checkpoint(entry.proof, self._mesh_id, self._authority_public)
        except ProtocolViolation as violation:
            text = f"the countersignature in entry {entry.number} is invalid: {violation}"
            raise _ProblemFound(entry.number, path, text) from None
        self._accept_checkpoint(checkpoint, path)

    def _accept_checkpoint(self, checkpoint: Checkpoint, path: Path | None) -> None:
        """Count the entries up to a checkpoint as signed. Raises ``_ProblemFound`` if the log contradicts it."""
        end = self.end
        number = checkpoint.number
        who = f"{checkpoint.witness} has countersigned"
        if end is None or checkpoint.log != end.log:
            raise _ProblemFound(1, path, f"the log was replaced: {who} a different log, up to entry {number}")
        if number > end.number:
            raise _ProblemFound(
                end.number + 1, path, f"the log is truncated after entry {end.number}: {who} entry {number}"
            )
        # A trimmed entry has no hash to compare.
        known = self._hashes.get(number)
        if known is not None and known != checkpoint.hash:
            # The entries up to the last matching checkpoint are intact, so the change lies after it.
            first = min(self.signed_up_to + 1, number)
            which = f"entry {number}" if first == number else f"one of the entries {first} to {number}"
            raise _ProblemFound(first, path, f"{which} was modified: {who} its earlier content")
        self.signed_up_to = max(self.signed_up_to, checkpoint.number)
        self.signers[checkpoint.witness] = None

    def finish(self, remembered: Iterable[Checkpoint]) -> None:
        """Compare the whole log with the signatures that other nodes remember, and check its beginning."""
        if self.first > self._trimmed_up_to + 1:
            text = f"entries 1 to {self.first - 1} are missing, and the log has no record of removing them"
            raise _ProblemFound(1, None, text)
        for checkpoint in remembered:
            self._accept_checkpoint(checkpoint, None)
