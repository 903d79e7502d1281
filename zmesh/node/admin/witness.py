"""Nodes countersign each other's audit logs, and remember their signatures (docs/spec/03-data-plane.md).

An audit log is a hash chain, so its last hash vouches for all entries. From time to time, a node's ``WitnessClient``
sends that hash (a ``LogEnd``) to the ``Witness`` of two other nodes, which sign it. A log that is later truncated or
rewritten contradicts these *checkpoints*, until an administrator signs a *reset* that starts a new log. A *proof* is a
checkpoint or a reset as signed bytes.

The nodes of a machine share one log. One has the machine's name, such as "web", and the names of the others begin with
"web/".
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import chain
from typing import Final, NamedTuple

from zmesh.base.bounded import BoundedTable
from zmesh.base.incidents import IncidentKind
from zmesh.base.process.tasks import query_each
from zmesh.base.process.threads import in_thread
from zmesh.errors import KeystoreError, NetworkError, ProtocolViolation, Refused
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import (
    MAX_CHECKPOINTS,
    MAX_DETAIL_CHARS,
    AskCheckpoints,
    AskCountersignature,
    CheckpointReport,
    ControlMessage,
)
from zmesh.node.environment import NodeHome
from zmesh.registry.registry import Registry
from zmesh.security.auditing.log import AuditEvent, AuditFiles, LogEnd
from zmesh.security.auditing.reset import LogReset, SignedLogReset, log_reset_of, read_log_reset
from zmesh.security.auditing.verify import Checkpoint, countersign, read_checkpoint
from zmesh.security.crypto.certificates import Verifier, is_ephemeral
from zmesh.security.policy.enforcer import machine_of, name_in_policy
from zmesh.security.policy.rules import Act, Actor
from zmesh.security.propagation import Unreached

logger = logging.getLogger("zmesh.audit")

# Two nodes countersign each checkpoint, so that one of them may be lost.
WITNESSES: Final = 2
ANSWER_S: Final = 5.0
# An answer is one record, so it must be smaller than ``INLINE_BYTES``.
ANSWER_BYTES: Final = 15 * 1024
# The minimum interval between two signatures for one node, so that it cannot fill the logs of others.
MIN_INTERVAL_S: Final = 10.0
# How many signatures are remembered for one log.
MAX_SIGNED: Final = 6
# For how many logs signatures are remembered. Each log takes about 5 KB.
MAX_LOGS: Final = 10_000
# The logs of ephemeral machines have a lower limit, so that they displace no others.
MAX_EPHEMERAL_LOGS: Final = 128
# This is the ``detail`` of an audit entry that records a signature for an ephemeral machine's log.
EPHEMERAL: Final = "an ephemeral machine"


# The type of ``Auditor.record``.
WriteEntry = Callable[..., None]


class WitnessClient:
    """Sends requests to the witnesses on other nodes. Used on the event loop's thread."""

    def __init__(
        self, plane: DataPlane, registry: Registry, home: NodeHome, rpc: NodeRpc, write_entry: WriteEntry
    ) -> None:
        self._runtime = plane.runtime
        self._registry = registry
        self._home = home
        self._rpc = rpc
        self._write_entry = write_entry

    async def have_countersigned(self, end: LogEnd) -> int:
        """Ask some nodes to countersign the present end of this node's log. Returns how many have done so."""
        signed_reset = await self._own_reset()
        asked = [self._have_signed_by(name, end, signed_reset) for name in self.choose_witnesses()]
        return sum(await asyncio.gather(*asked))

    def choose_witnesses(self) -> list[str]:
        """Choose the witnesses of this node's log.

        Nodes on other machines are preferred. Among those, ephemeral machines come last, because their signatures
        vanish with them. A hash breaks ties, so the choice stays the same while the chosen nodes are up.
        """
        records = [record for record in self._registry.records_up() if not record.client]
        machine = next((record.machine for record in records if record.node_id == self._runtime.node_id), "")

        def rank(name: str) -> bytes:
            return hashlib.blake2b(f"{self._runtime.node_id}\n{name}".encode(), digest_size=8).digest()

        chosen = sorted(
            (record.machine == machine, is_ephemeral(record.certificate), rank(record.node_id), record.node_id)
            for record in records
            if record.node_id != self._runtime.node_id
        )
        return [name for *_, name in chosen[:WITNESSES]]

    async def _have_signed_by(self, node_id: str, end: LogEnd, signed_reset: SignedLogReset | None) -> bool:
        """Ask one witness to sign, and return whether it has. A contradicting checkpoint raises the alarm."""
        # The witness may have been offline when the log was reset.
        if signed_reset is not None:
            await self.send_reset(node_id, signed_reset)
        report = await self._ask(
            node_id, lambda request_id: AskCountersignature(request_id, end.log, end.number, end.hash)
        )
        if report is None:
            return False
        # The witness answers with the new checkpoint, or else with an earlier one that contradicts this log.
        for checkpoint, proof in self._valid_checkpoints(report.proofs, self._runtime.node_id):
            if LogEnd(checkpoint.log, checkpoint.number, checkpoint.hash) == end and checkpoint.witness == node_id:
                self._write_entry(AuditEvent.COUNTERSIGNED, node_id, f"entry {end.number}", proof=proof)
                return True
            reason = (
                f"{node_id} has countersigned entry {checkpoint.number} of this node's audit log, but the log has "
                "since been modified or replaced: run `zmesh audit verify`"
            )
            self._runtime.incidents.begin(
                IncidentKind.AUDIT_CHANGED, source=machine_of(self._runtime.node_id), reason=reason
            )
        return False

    def possible_witnesses(self) -> list[str]:
        """The other nodes that are up and can be witnesses."""
        records = [record for record in self._registry.records_up() if not record.client]
        return [record.node_id for record in records if record.node_id != self._runtime.node_id]

    async def fetch_checkpoints(
        self, node_id: str, among: Sequence[str] | None = None, log: str | None = None
    ) -> tuple[list[Checkpoint], list[str]]:
        """Return the checkpoints that other nodes have signed for ``node_id``, and the nodes that have answered.

        The nodes in ``among`` are asked, by default all others. The nodes of a machine share one log. So if ``node_id``
        names a machine, checkpoints for its other nodes are included, provided that they belong to ``log``, the id of
        the machine's current log.
        """
        names = [name for name in (self.possible_witnesses() if among is None else among) if name != node_id]
        # Send this machine's reset along, so that a witness that has missed it forgets the logs that it ended.
        own_reset = await self._own_reset()
        proof = b"" if own_reset is None else own_reset.proof
        reports = await query_each(
            lambda name: self._ask(name, lambda request_id: AskCheckpoints(request_id, node_id, proof)),
            names,
            self._runtime.with_min_wait(ANSWER_S),
            lambda _name: None,
        )
        found = []
        for report in filter(None, reports):
            found += [checkpoint for checkpoint, _ in self._valid_checkpoints(report.proofs, node_id, log)]
        return found, [name for name, report in zip(names, reports, strict=True) if report is not None]

    async def send_reset(self, node_id: str, signed: SignedLogReset, timeout_s: float = ANSWER_S) -> Unreached | None:
        """Notify a node of the reset of a log. Returns None if it has accepted that.

        A reset has no message of its own: it travels in the field ``beginning`` of an ``AskCheckpoints``. The answer's
        ``refusal`` is "" for success, or else the reason.
        """
        machine = signed.reset.machine
        report = await self._ask(
            node_id, lambda request_id: AskCheckpoints(request_id, machine, signed.proof), timeout_s
        )
        if report is None:
            return Unreached(node_id, "silent", "it did not answer")
        return Unreached(node_id, "refused", report.refusal) if report.refusal else None

    async def _own_reset(self) -> SignedLogReset | None:
        """Return the reset with which this machine's current log began, if any."""
        identity = self._home.identity
        # A client may lack the key. A node reports such an error when it writes to the log.
        with suppress(KeystoreError):
            files = self._home.audit
            if files is not None:
                return await in_thread(log_reset_of, files, identity.mesh_id, identity.authority_public)
        return None

    def _valid_checkpoints(
        self, proofs: Sequence[bytes], node_id: str, log: str | None = None
    ) -> list[tuple[Checkpoint, bytes]]:
        """Verify proofs, and return those about ``node_id``, each with its decoded checkpoint.

        If ``node_id`` names a machine, the checkpoints of its other nodes count too, if they belong to ``log``.
        """
        identity = self._home.identity
        found = []
        for proof in proofs:
            try:
                checkpoint = read_checkpoint(proof, identity.mesh_id, identity.authority_public)
            except ProtocolViolation as violation:
                logger.warning("ignored an invalid audit log countersignature: %s", violation)
                continue
            if checkpoint.node == node_id or (machine_of(checkpoint.node), checkpoint.log) == (node_id, log):
                found.append((checkpoint, proof))
        return found

    async def _ask(
        self, node_id: str, question: Callable[[int], ControlMessage], timeout_s: float = ANSWER_S
    ) -> CheckpointReport | None:
        """Send a request to a witness. Return None if it does not answer.

        ``question`` builds the request from its id.
        """
        try:
            async with asyncio.timeout(self._runtime.with_min_wait(timeout_s)):
                return await self._rpc.call(node_id, question, CheckpointReport)
        except TimeoutError, NetworkError:
            return None


class Witness:
    """Countersigns the logs of other nodes. Used on the event loop's thread.

    Each signature and each accepted reset is recorded in this node's own log, from which ``SignedLogs`` is rebuilt
    after a restart. So a node without a log (``files`` is None) signs nothing.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        home: NodeHome,
        files: AuditFiles | None,
        write_entry: WriteEntry,
        reset_log: Callable[[SignedLogReset], Awaitable[None]],
    ) -> None:
        """Register the request handlers.

        ``reset_log`` ends this machine's log if it is damaged, and raises ``NetworkError`` otherwise.
        """
        self._reset_log = reset_log
        self._runtime = plane.runtime
        self._registry = registry
        self._home = home
        self._files = files
        self._write_entry = write_entry
        # The signatures that this node has made are read from its own log on first use.
        self._signed_logs: SignedLogs | None = None
        # This holds the time of the last signature for each node, for the rate limit.
        self._signed_at: dict[str, float] = {}
        self._signing = asyncio.Lock()
        self._loading = asyncio.Lock()
        plane.dispatcher.register_control(AskCountersignature, self._handle_sign_request)
        plane.dispatcher.register_control(AskCheckpoints, self._handle_checkpoints_request)

    def _handle_sign_request(self, reply_to: Outbox, request: AskCountersignature) -> None:
        self._runtime.tasks.spawn(self._send_signature(reply_to, request))

    def _handle_checkpoints_request(self, reply_to: Outbox, request: AskCheckpoints) -> None:
        self._runtime.tasks.spawn(self._send_checkpoints(reply_to, request))

    async def _send_signature(self, reply_to: Outbox, request: AskCountersignature) -> None:
        """Answer with a signature for the end of the sender's log."""
        node_id = reply_to.origin.node_id
        end = LogEnd(request.log, request.number, request.hash)
        proofs: list[bytes] = []
        if self._files is not None:
            # Signatures are made one at a time, because each is checked against the earlier ones.
            async with self._signing:
                logs = await self._load_signed_logs(self._files)
                proofs = self._countersign(logs, node_id, self._registry.table.fingerprint_of(node_id), end)
        if reply_to.closed is None:
            reply_to.append_control(CheckpointReport(request.request_id, proofs))

    def _countersign(self, logs: SignedLogs, node_id: str, fingerprint: str, end: LogEnd) -> list[bytes]:
        """Sign the end of another node's log, and return the proofs with which to answer.

        The list has the new signature, or an earlier one that contradicts ``end``. It is empty if the node asks too
        often.
        """
        contradiction = logs.contradiction(node_id, fingerprint, end)
        if contradiction is not None:
            checkpoint, proof = contradiction
            self._report_contradiction(logs, node_id, fingerprint, end, checkpoint)
            # A log that was truncated or rewritten is not signed. One that replaces another log is signed below.
            if checkpoint.log == end.log:
                return [proof]

        if not self._count_signature(node_id):
            return []

        identity = self._home.identity
        proof = countersign(identity, node_id, end, self._runtime.wall_ms())
        is_ephemeral_machine = is_ephemeral(self._registry.certificate_of(node_id))
        checkpoint = read_checkpoint(proof, identity.mesh_id, identity.authority_public)
        logs.add(fingerprint, checkpoint, proof, is_ephemeral=is_ephemeral_machine)
        detail = EPHEMERAL if is_ephemeral_machine else ""
        self._write_entry(
            AuditEvent.WITNESSED, node_id, f"entry {end.number}", key=fingerprint, proof=proof, detail=detail
        )
        return [proof]

    def _count_signature(self, node_id: str) -> bool:
        """Count a signature against the node's rate limit. Returns False if the last one is too recent."""
        now = self._runtime.clock()
        if now < self._signed_at.get(node_id, -MIN_INTERVAL_S) + MIN_INTERVAL_S:
            return False
        self._signed_at = {name: at for name, at in self._signed_at.items() if now < at + MIN_INTERVAL_S}
        self._signed_at[node_id] = now
        return True

    def _report_contradiction(
        self, logs: SignedLogs, node_id: str, fingerprint: str, end: LogEnd, checkpoint: Checkpoint
    ) -> None:
        """Report, once for each log, that its ``end`` does not continue from an earlier ``checkpoint``."""
        reason = (
            f"the audit log of {node_id} was truncated, modified or replaced: it ends with entry {end.number} of "
            f"log {end.log[:8]}, and does not continue from entry {checkpoint.number} of log "
            f"{checkpoint.log[:8]}, which this node has countersigned. Investigate the cause, then run 'zmesh "
            "audit accept'"
        )
        is_new = logs.record_contradiction(node_id, fingerprint, end.log)
        if is_new:
            self._write_entry(AuditEvent.REWOUND, node_id, f"entry {end.number}", outcome="failed", detail=reason)
            self._runtime.incidents.begin(IncidentKind.AUDIT_REWOUND, source=node_id, reason=reason)

    async def _send_checkpoints(self, reply_to: Outbox, request: AskCheckpoints) -> None:
        """Apply the request's reset, if it has one. Then answer with the signatures made for ``request.node_id``."""
        reset_proof = request.beginning
        refusal = await self._receive_reset(reset_proof, reply_to.origin.node_id) if reset_proof else ""
        proofs: list[bytes] = []
        if self._files is not None:
            async with self._signing:
                logs = await self._load_signed_logs(self._files)
                proofs = logs.proofs(request.node_id, self._registry.table.fingerprint_of(request.node_id))
        if reply_to.closed is None:
            reply_to.append_control(CheckpointReport(request.request_id, proofs, refusal))

    async def _receive_reset(self, proof: bytes, sender: str) -> str:
        """Apply the reset of a log, if an administrator has signed it. Returns the reason for a refusal, or ""."""
        identity = self._home.identity
        files = self._files
        try:
            signed = read_log_reset(proof, identity.mesh_id, identity.authority_public)
            reset = signed.reset
            if files is None:
                return ""
            logs = await self._load_signed_logs(files)
            if reset.log in logs.started_by_reset:
                return ""
            await self._check_right(signed)
            # If the signer itself sends a reset of this machine's log, it asks this node to carry the reset out.
            must_reset_own_log = reset.machine == machine_of(identity.node_id) and sender == reset.by
            if must_reset_own_log and await in_thread(files.log_id) != reset.log:
                await self._reset_log(signed)
            await self.apply_reset(signed)
        except NetworkError as error:
            return str(error)[:MAX_DETAIL_CHARS]
        return ""

    async def _check_right(self, signed: SignedLogReset) -> None:
        """Raise ``Refused`` unless an administrator has signed. The signer may be gone, so its certificate decides."""
        identity = self._home.identity
        access = self._runtime.access
        by = signed.reset.by
        rulings = await in_thread(self._home.open_rulings)
        refusal = Verifier(identity.mesh_id, identity.authority_public, rulings).revocation_of(signed.certificate)
        policy = access.enforced
        signer = Actor(name_in_policy(by, signed.certificate), signed.roles(rulings))
        if policy is not None and policy.find(signer, Act.ADMINISTER) is None:
            refusal = access.explain(by, Act.ADMINISTER, "")
        if refusal:
            access.count_refusal(by, str(Act.ADMINISTER), 1)
            raise Refused(refusal)

    async def apply_reset(self, signed: SignedLogReset) -> None:
        """Forget the signatures of the logs that have ended, and write that into this node's log."""
        if self._files is None:
            return
        async with self._signing:
            logs = await self._load_signed_logs(self._files)
            if signed.reset.log in logs.started_by_reset:
                return
            for node_id in logs.forget_ended(signed.reset):
                self._runtime.incidents.end(IncidentKind.AUDIT_REWOUND, source=node_id)
                self._signed_at.pop(node_id, None)
        # The time is a placeholder, because ``_write_entry`` sets it.
        entry = signed.entry(at_ms=0, detail="as a witness")
        self._write_entry(
            entry.event,
            entry.who,
            entry.target,
            outcome=entry.outcome,
            rule=entry.rule,
            detail=entry.detail,
            proof=entry.proof,
        )

    async def witnessed_logs_of(self, machine: str) -> list[str]:
        """Return the ids of that machine's logs for which this node itself is a witness."""
        if self._files is None:
            return []
        logs = await self._load_signed_logs(self._files)
        return logs.logs_of(machine)

    async def _load_signed_logs(self, files: AuditFiles) -> SignedLogs:
        identity = self._home.identity
        async with self._loading:
            if self._signed_logs is None:
                self._signed_logs = await in_thread(
                    _read_signed_logs, files, identity.mesh_id, identity.authority_public
                )
        return self._signed_logs


class _LogName(NamedTuple):
    node_id: str
    fingerprint: str  # This identifies the node's key.
    log: str  # This is the log's id.


class _Countersignature(NamedTuple):
    checkpoint: Checkpoint
    proof: bytes


class SignedLogs:
    """This node's signatures of other nodes' logs: the newest one for each log, and some older ones.

    The older ones are needed because a truncated log may since have grown beyond the newest signed entry. Logs are also
    distinguished by their node's key: a node with a new key was reinstalled, so its old log no longer matters.
    """

    def __init__(self) -> None:
        self._logs: BoundedTable[_LogName, list[_Countersignature]] = BoundedTable(MAX_LOGS)
        # The logs for which a contradiction has been reported.
        self._contradicted: dict[_LogName, None] = {}
        # The logs of ephemeral machines, the least recently signed first.
        self._ephemeral: BoundedTable[_LogName, None] = BoundedTable(MAX_EPHEMERAL_LOGS)
        # The ids of the logs that were started by an accepted reset.
        self.started_by_reset: BoundedTable[str, None] = BoundedTable(MAX_LOGS)

    def forget_ended(self, reset: LogReset) -> list[str]:
        """Forget the logs that have ended. Returns the nodes that they were signed for."""
        self.started_by_reset.put(reset.log, None)
        ended = [name for name in self._logs if name.log in reset.ended]
        for name in ended:
            del self._logs[name]
        nodes = list(dict.fromkeys(name.node_id for name in ended))
        self._contradicted = {name: None for name in self._contradicted if name.node_id not in nodes}
        return nodes

    def add(self, fingerprint: str, checkpoint: Checkpoint, proof: bytes, *, is_ephemeral: bool = False) -> None:
        """Remember a signature. The older the signatures are, the larger are the gaps between those that are kept."""
        name = _LogName(checkpoint.node, fingerprint, checkpoint.log)
        if is_ephemeral:
            self._track_ephemeral(name)
        signatures = self._logs.get(name, [])
        self._logs.put(name, signatures)
        signatures.append(_Countersignature(checkpoint, proof))
        if len(signatures) > MAX_SIGNED:
            del signatures[_least_useful(signatures)]

    def _track_ephemeral(self, name: _LogName) -> None:
        """Make this the most recently signed ephemeral log, and forget the oldest one beyond the limit."""
        evicted = self._ephemeral.put(name, None, as_newest=True)
        if evicted is not None:
            oldest, _ = evicted
            self._logs.pop(oldest, None)

    def logs_of(self, machine: str) -> list[str]:
        return [log for node_id, _, log in self._logs if machine_of(node_id) == machine]

    def proofs(self, node_id: str, fingerprint: str) -> list[bytes]:
        """The signatures for logs of that node. If they do not fit into an answer, only the last ones.

        The nodes of a machine write to one log, and the node that obtained a signature may never run again. So the
        answer for a machine's name, such as "web", also has the latest signatures for its other nodes, whose names
        begin with "web/".
        """
        own: list[_Countersignature] = []
        of_other_nodes: list[_Countersignature] = []
        for name, signatures in self._logs.items():
            if name.node_id == node_id and name.fingerprint == fingerprint:
                own += signatures
            elif name.node_id.startswith(f"{node_id}/"):
                of_other_nodes += signatures
        of_other_nodes.sort(key=lambda signature: signature.checkpoint.at_ms)
        chosen = own + of_other_nodes[-MAX_SIGNED:]
        found = [signature.proof for signature in chosen[-MAX_CHECKPOINTS:]]
        while sum(map(len, found)) > ANSWER_BYTES:
            del found[0]
        return found

    def contradiction(self, node_id: str, fingerprint: str, end: LogEnd) -> tuple[Checkpoint, bytes] | None:
        """Return an earlier signature that shows that the log was truncated, rewritten or replaced, or None."""
        if same_log := self._logs.get(_LogName(node_id, fingerprint, end.log)):
            checkpoint, proof = same_log[-1]
            is_rewritten = checkpoint.number == end.number and checkpoint.hash != end.hash
            if checkpoint.number > end.number or is_rewritten:
                return checkpoint, proof
            return None
        # The log is new to this node. If the same node has had another log, that one was replaced.
        others = (
            signatures[-1]
            for name, signatures in self._logs.items()
            if name.node_id == node_id and name.fingerprint == fingerprint
        )
        return next(others, None)

    def record_contradiction(self, node_id: str, fingerprint: str, log: str) -> bool:
        """Remember a contradiction. Returns whether it is new."""
        name = _LogName(node_id, fingerprint, log)
        is_new = name not in self._contradicted and len(self._contradicted) < MAX_LOGS
        if is_new:
            self._contradicted[name] = None
        return is_new


def _least_useful(signatures: list[_Countersignature]) -> int:
    """Return the index of the signature to drop, which is never the first or the last.

    Dropping a signature leaves a gap of entries between its neighbours. A gap matters less the older it is.
    """

    def cost(index: int) -> float:
        gap = signatures[index + 1].checkpoint.number - signatures[index - 1].checkpoint.number
        age = len(signatures) - index
        return gap / age

    return min(range(1, len(signatures) - 1), key=cost)


def _read_signed_logs(files: AuditFiles, mesh_id: str, authority_public: bytes) -> SignedLogs:
    """Rebuild the signatures that this node has made from the entries of its own audit log. Blocks."""
    logs = SignedLogs()
    try:
        # Signatures stay valid after a reset of this machine's own log, so its earlier logs are read too.
        for entry in chain(files.earlier_entries(), files.entries()):
            try:
                if entry.event is AuditEvent.WITNESSED:
                    checkpoint = read_checkpoint(entry.proof, mesh_id, authority_public)
                    logs.add(entry.key, checkpoint, entry.proof, is_ephemeral=entry.detail == EPHEMERAL)
                elif entry.event is AuditEvent.ACCEPTED and entry.node:
                    # A node wrote this entry as the witness of a reset. The entry that begins a new log has the same
                    # event, but names no node.
                    logs.forget_ended(read_log_reset(entry.proof, mesh_id, authority_public).reset)
            except ProtocolViolation as violation:
                logger.warning(
                    "a countersignature (another node's signature) in the audit log is corrupt: %s", violation
                )
    except KeystoreError as error:
        logger.warning("cannot read the stored audit log countersignatures: %s", error)
    return logs
