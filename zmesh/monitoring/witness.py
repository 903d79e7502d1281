"""Nodes countersign each other's audit logs, and remember their signatures (docs/spec/03-data-plane.md).

So nobody can cut off the end of a log, or rewrite it, without other machines noticing.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Callable, Sequence
from typing import Final

from zmesh.errors import KeystoreError, NetworkError, ProtocolViolation
from zmesh.incidents import IncidentKind
from zmesh.messaging.data_plane import DataPlane
from zmesh.messaging.dispatcher import Questions
from zmesh.messaging.link import Link
from zmesh.messaging.outbox import Outbox
from zmesh.planes import NodeCredentials
from zmesh.process.threads import in_thread
from zmesh.registry.registry import Registry
from zmesh.security.audit import AuditEvent, AuditFiles, LogEnd
from zmesh.security.audit_check import Checkpoint, countersign, read_checkpoint
from zmesh.wire.data import MAX_CHECKPOINTS, AskCheckpoints, AskCountersignature, CheckpointReport, NodeNote

logger = logging.getLogger("zmesh.audit")

WITNESSES: Final = 2  # nodes that countersign a log each time, so that one may be lost
ANSWER_S: Final = 5.0
ANSWER_BYTES: Final = 15 * 1024  # less than ``INLINE_BYTES``, since it is one record
LEAST_INTERVAL_S: Final = 10.0  # between two signatures for one node, so that it cannot fill the logs of others
MAX_SIGNED: Final = 6  # signatures that are remembered for one log
MAX_LOGS: Final = 10_000  # logs with remembered signatures, some 5 KB each

Note = Callable[..., None]  # ``Auditor.note``


class Witness:
    """Has this node's log countersigned, and countersigns those of others. Used on the event loop's thread.

    A node without a log signs nothing.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        credentials: NodeCredentials,
        files: AuditFiles | None,
        link_to: Callable[[str], Link],
        note: Note,
    ) -> None:
        self._runtime = plane.runtime
        self._registry = registry
        self._credentials = credentials
        self._files = files
        self._link_to = link_to
        self._note = note
        self._questions = Questions(self._runtime, plane.dispatcher, CheckpointReport)
        self._signed: SignedLogs | None = None
        self._signed_at: dict[str, float] = {}
        self._signing = asyncio.Lock()
        plane.dispatcher.register_note(AskCountersignature, self._asked_to_sign)
        plane.dispatcher.register_note(AskCheckpoints, self._asked)

    # -- this node's log -----------------------------------------------------------------------------------------------

    async def have_countersigned(self, end: LogEnd) -> int:
        """Ask some nodes to countersign the present end of this node's log. Returns how many have done so."""
        asked = [self._have_signed_by(name, end) for name in self._choose()]
        return sum(await asyncio.gather(*asked))

    def _choose(self) -> list[str]:
        """The nodes to ask: the same each time while they are up, and on other machines if there are any."""
        records = [record for record in self._registry.records_up() if record.has_policies and not record.client]
        machine = next((record.machine for record in records if record.node_id == self._runtime.node_id), "")

        def rank(name: str) -> bytes:
            return hashlib.blake2b(f"{self._runtime.node_id}\n{name}".encode(), digest_size=8).digest()

        chosen = sorted(
            (record.machine == machine, rank(record.node_id), record.node_id)
            for record in records
            if record.node_id != self._runtime.node_id
        )
        return [name for _, _, name in chosen[:WITNESSES]]

    async def _have_signed_by(self, node_id: str, end: LogEnd) -> bool:
        proofs = await self._ask(node_id, lambda ticket: AskCountersignature(ticket, end.log, end.number, end.hash))
        for checkpoint, proof in self._read(proofs, self._runtime.node_id):
            if LogEnd(checkpoint.log, checkpoint.number, checkpoint.hash) == end and checkpoint.witness == node_id:
                self._note(AuditEvent.COUNTERSIGNED, node_id, f"entry {end.number}", proof=proof)
                return True
            reason = (
                f"{node_id} has countersigned entry {checkpoint.number} of another audit log of this node, or of this "
                "log before it was changed: run `zmesh audit verify`"
            )
            self._runtime.incidents.report(IncidentKind.AUDIT_CHANGED, source=node_id, reason=reason, always=True)
        return False

    async def remembered(self, node_id: str) -> tuple[list[Checkpoint], list[str]]:
        """The countersignatures of that node's log, and the nodes that have answered."""
        records = [each for each in self._registry.records_up() if each.has_policies and not each.client]
        names = [each.node_id for each in records if each.node_id not in (node_id, self._runtime.node_id)]
        answers = await asyncio.gather(*(self._ask(name, lambda t: AskCheckpoints(t, node_id)) for name in names))
        found = [checkpoint for proofs in answers for checkpoint, _ in self._read(proofs or [], node_id)]
        return found, [name for name, proofs in zip(names, answers, strict=True) if proofs is not None]

    def _read(self, proofs: Sequence[bytes] | None, node_id: str) -> list[tuple[Checkpoint, bytes]]:
        identity, found = self._credentials.identity, []
        for proof in proofs or ():
            try:
                checkpoint = read_checkpoint(proof, identity.mesh_id, identity.authority_public)
            except ProtocolViolation as violation:
                logger.warning("a countersignature was dropped: %s", violation)
                continue
            if checkpoint.node == node_id:
                found.append((checkpoint, proof))
        return found

    async def _ask(self, node_id: str, question: Callable[[int], NodeNote]) -> list[bytes] | None:
        """The signed checkpoints that a node answers with, or None if it does not answer."""
        try:
            async with asyncio.timeout(self._runtime.patient(ANSWER_S)):
                return (await self._questions.ask(self._link_to(node_id), question)).proofs
        except (TimeoutError, NetworkError):
            return None

    # -- other nodes' logs ---------------------------------------------------------------------------------------------

    def _asked_to_sign(self, outbox: Outbox, note: AskCountersignature) -> None:
        end = LogEnd(note.log, note.number, note.hash)
        self._runtime.tasks.spawn(self._answer(outbox, note.ticket, outbox.origin.node_id, end))

    def _asked(self, outbox: Outbox, note: AskCheckpoints) -> None:
        self._runtime.tasks.spawn(self._answer(outbox, note.ticket, note.node_id, None))

    async def _answer(self, outbox: Outbox, ticket: int, node_id: str, end: LogEnd | None) -> None:
        files = self._files
        proofs: list[bytes] = []
        if files is not None:
            async with self._signing:  # one at a time, since each depends on the earlier ones
                signed = await self._load(files)
                key = self._registry._fingerprint_of(node_id)
                proofs = signed.proofs(node_id, key) if end is None else self._countersign(signed, node_id, key, end)
        if outbox.closed is None:
            outbox.append_note(CheckpointReport(ticket, proofs))

    def _countersign(self, signed: SignedLogs, node_id: str, key: str, end: LogEnd) -> list[bytes]:
        """Sign the end of a log. Returns the signature, or an earlier one that contradicts this end."""
        known = signed.contradiction(node_id, key, end)
        if known is not None:
            checkpoint, proof = known
            reason = (
                f"the audit log of {node_id} ends with entry {end.number} of log {end.log[:8]}, and does not continue "
                f"entry {checkpoint.number} of log {checkpoint.log[:8]}, which this node has countersigned: it "
                "was cut off, changed or replaced"
            )
            if signed.note_contradiction(node_id, key, end.log):
                self._note(AuditEvent.REWOUND, node_id, f"entry {end.number}", outcome="failed", detail=reason)
                self._runtime.incidents.report(IncidentKind.AUDIT_REWOUND, source=node_id, reason=reason, always=True)
            if checkpoint.log == end.log:
                return [proof]
        now = self._runtime.clock()
        if now < self._signed_at.get(node_id, -LEAST_INTERVAL_S) + LEAST_INTERVAL_S:
            return []
        self._signed_at[node_id] = now
        identity = self._credentials.identity
        proof = countersign(identity, node_id, end, self._runtime.wall_ms())
        signed.add(key, read_checkpoint(proof, identity.mesh_id, identity.authority_public), proof)
        self._note(AuditEvent.WITNESSED, node_id, f"entry {end.number}", key=key, proof=proof)
        return [proof]

    async def _load(self, files: AuditFiles) -> SignedLogs:
        if self._signed is None:
            identity = self._credentials.identity
            self._signed = await in_thread(_read_signed, files, identity.mesh_id, identity.authority_public)
        return self._signed


class SignedLogs:
    """This node's signatures of other nodes' logs: the newest one for each log, and some older ones.

    The older ones are needed because a log that was cut off may have grown beyond the newest signature since. A node
    with another key was set up anew, and its old log does not matter any more.
    """

    def __init__(self) -> None:
        self._logs: dict[tuple[str, str, str], list[tuple[Checkpoint, bytes]]] = {}  # by node, its key, and the log
        self._contradicted: dict[tuple[str, str, str], None] = {}

    def add(self, key: str, checkpoint: Checkpoint, proof: bytes) -> None:
        """Remember a signature. The older the signatures are, the larger are the gaps between those that are kept."""
        name = checkpoint.node, key, checkpoint.log
        if name not in self._logs and len(self._logs) >= MAX_LOGS:
            self._logs.pop(next(iter(self._logs)))
        signed = self._logs.setdefault(name, [])
        signed.append((checkpoint, proof))
        if len(signed) > MAX_SIGNED:
            inner = range(1, len(signed) - 1)
            gaps = {at: (signed[at + 1][0].number - signed[at - 1][0].number) / (len(signed) - at) for at in inner}
            del signed[min(inner, key=gaps.__getitem__)]

    def proofs(self, node_id: str, key: str) -> list[bytes]:
        """The signatures for logs of that node. If they do not fit into an answer, only the last ones."""
        found = [proof for name, signed in self._logs.items() if name[:2] == (node_id, key) for _, proof in signed]
        found = found[-MAX_CHECKPOINTS:]
        while sum(map(len, found)) > ANSWER_BYTES:
            del found[0]
        return found

    def contradiction(self, node_id: str, key: str, end: LogEnd) -> tuple[Checkpoint, bytes] | None:
        """A signature that contradicts this end of a log, because it cannot be for an earlier end of the same log."""
        for checkpoint, proof in reversed(self._logs.get((node_id, key, end.log), ())):
            is_other = checkpoint.number == end.number and checkpoint.hash != end.hash
            if checkpoint.number > end.number or is_other:
                return checkpoint, proof
            return None
        others = (signed[-1] for name, signed in self._logs.items() if name[:2] == (node_id, key))
        return next(others, None)

    def note_contradiction(self, node_id: str, key: str, log: str) -> bool:
        """Remember a contradiction. Returns whether it is new."""
        is_new = (node_id, key, log) not in self._contradicted and len(self._contradicted) < MAX_LOGS
        if is_new:
            self._contradicted[node_id, key, log] = None
        return is_new


def _read_signed(files: AuditFiles, mesh_id: str, authority_public: bytes) -> SignedLogs:
    signed = SignedLogs()
    try:
        for entry in files.entries():
            if entry.event is AuditEvent.WITNESSED:
                try:
                    signed.add(entry.key, read_checkpoint(entry.proof, mesh_id, authority_public), entry.proof)
                except ProtocolViolation as violation:
                    logger.warning("a countersignature in the audit log is damaged: %s", violation)
    except KeystoreError as error:
        logger.warning("earlier countersignatures cannot be read: %s", error)
    return signed
