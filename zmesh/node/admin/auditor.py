"""Writes what happens on a node into its machine's audit log, and has other nodes countersign that log.

``Auditor`` receives the node's events, and drives the other classes: ``_EntryWriter`` appends to the log,
``RefusalSummary`` and ``_RulingRecorder`` poll for further entries, and ``LogIntegrity`` deals with a damaged log.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from msgspec.structs import replace

from zmesh.base.incidents import Incident, IncidentKind
from zmesh.base.model import NodeStatus
from zmesh.base.process.tasks import NOT_ASKED, query_each
from zmesh.base.process.threads import in_thread
from zmesh.base.records import MemberEventKind, NodeRecord
from zmesh.errors import KeystoreError, Refused, UsageError
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.runtime import NodeRuntime
from zmesh.node.admin.client_commands import ClientCommand, CommandLimiter
from zmesh.node.admin.refusals import RefusalCounter
from zmesh.node.admin.witness import ANSWER_S, Witness, WitnessClient
from zmesh.node.environment import NodeHome
from zmesh.registry.control_events import ControlNotice, ExpelledNotice, PeerNotice, PolicyNotice
from zmesh.registry.registry import Registry
from zmesh.security.auditing.log import AuditEntry, AuditEvent, AuditFiles, AuditWriter, LogEnd
from zmesh.security.auditing.reset import SignedLogReset, check_reason, log_reset_of, logs_so_far, sign_log_reset
from zmesh.security.auditing.verify import AuditProblem, AuditVerdict, Checkpoint, check_log, end_log
from zmesh.security.ca.administration import key_label
from zmesh.security.policy.dry_run import texts_of
from zmesh.security.policy.enforcer import machine_of
from zmesh.security.policy.rules import Act
from zmesh.security.propagation import Reach, Unreached
from zmesh.security.protocol.amendments import (
    AmendmentKind,
    amendment_in,
    is_amendment,
    release_in,
    without_ephemeral_mark,
)
from zmesh.security.protocol.rulings import Ruling, Standing
from zmesh.security.rulings_file import Rulings

logger = logging.getLogger("zmesh.audit")

# How often the counters and the authority's new rulings are turned into entries.
SUMMARY_INTERVAL_S: Final = 5.0
# A node without traffic runs its periodic checks at a shared *idle interval*, and writes a summary once in this many of
# them. Even an idle node has to poll, because other threads and processes change the counters and the rulings.
SUMMARY_IDLE_INTERVALS: Final = 5
# A checkpoint is the end of the log, countersigned by other nodes. It follows this long after the first new entry.
# The retry of a failed checkpoint, and the first verification after the start, use the same delay.
FIRST_CHECKPOINT_S: Final = 60.0
# The minimum interval between checkpoints. Entries after the last one could be cut off unnoticed.
CHECKPOINT_S: Final = 600.0
# How often the whole log is verified. That takes seconds if the log is full.
VERIFY_INTERVAL_S: Final = 3600.0

# Incidents that are refused connections, besides those whose kind begins with "refused_".
_REFUSED_CONNECTIONS: Final = {
    IncidentKind.ABANDONED_HANDSHAKE,
    IncidentKind.DUPLICATE_NAME,
    IncidentKind.ENROLMENT_FAILED,
    IncidentKind.EXPIRED_CERTIFICATE,
    IncidentKind.FOREIGN_MESH,
    IncidentKind.MALFORMED_HANDSHAKE,
    IncidentKind.RENEWAL_REFUSED,
    IncidentKind.SILENT_CONNECTION,
    IncidentKind.SUPERSEDED,
    IncidentKind.UNKNOWN_SENDER,
}


def _is_refused_connection(kind: str) -> bool:
    return kind.startswith("refused_") or kind in _REFUSED_CONNECTIONS


_MEMBER_EVENTS: Final = {
    MemberEventKind.JOINED: AuditEvent.MEMBER_JOINED,
    MemberEventKind.RESTARTED: AuditEvent.MEMBER_RESTARTED,
    MemberEventKind.DIED: AuditEvent.MEMBER_LOST,
    MemberEventKind.LEFT: AuditEvent.MEMBER_LEFT,
}


class Auditor:
    """Writes the audit log of a node. Used on the event loop's thread.

    Rare events, such as a member that joins, become an entry at once. Everything else happens on a timer (``_tick``).
    Nothing happens on a node that has no log, such as the temporary node of a ``zmesh`` command.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        home: NodeHome,
        rpc: NodeRpc,
        control_plane_counts: Callable[[], Mapping[str, int]],
        *,
        is_client: bool,
    ) -> None:
        """Create the auditor, which writes nothing on a client, since ``zmesh`` itself logs its commands.

        ``control_plane_counts`` returns how often each kind of incident has happened on the control plane.
        """
        self._runtime = plane.runtime
        self._registry = registry
        self._control_plane_counts = control_plane_counts
        files = home.audit if not is_client else None
        self._log = home.open_audit_log(self._on_write_error) if not is_client else None
        self._writer = _EntryWriter(self._runtime, registry, self._log)
        self.record = self._writer.record
        self._rulings = _RulingRecorder(home.open_rulings() if files is not None else None, self._writer)
        # Frontends, such as the gateway, count here what they refuse their clients. The policy has its own counters.
        self.refusals = RefusalCounter()
        self.summary = RefusalSummary(self._runtime, self._writer, control_plane_counts, self.refusals)
        self._commands = CommandLimiter()
        self._next_summary_at = 0.0
        self.integrity = LogIntegrity(plane, registry, home, files, rpc, self._writer)

    def start(self) -> None:
        """Start to write the log."""
        if self._log is None:
            return
        self._rulings.skip_existing()
        self._log.start()
        self.record(AuditEvent.NODE_STARTED, self._runtime.node_id)
        self._runtime.timers.add(self._tick)

    async def close(self) -> None:
        """Write the last entries, and close the log."""
        if self._log is not None:
            # The next start would take the rulings of the last few seconds for old ones, and would not log them.
            await self._rulings.record_new()
            self.summary.write(is_last=True)
            self.summary.write_frontend_refusals(is_last=True)
            self._write_commands(self._commands.take(self._runtime.clock(), is_last=True))
            self.record(AuditEvent.NODE_STOPPED, self._runtime.node_id)
            await in_thread(self._log.close)

    def _tick(self, now: float) -> float:
        """Write the summary, and start a verification or a checkpoint if one is due. Returns when to run again.

        The timers also call this whenever the node is active, so a busy node writes a summary every
        ``SUMMARY_INTERVAL_S``. An idle node is not woken until ``idle_at``.
        """
        if now < self._next_summary_at:
            return self._next_summary_at
        idle_at = self._runtime.timers.next_idle_check(now, SUMMARY_IDLE_INTERVALS)
        self._next_summary_at = min(now + SUMMARY_INTERVAL_S, idle_at)
        self.summary.write()
        self.summary.write_frontend_refusals()
        self._write_commands(self._commands.take(now))
        # On a busy machine, reading the rulings can take longer than the interval.
        if not self._rulings.is_reading:
            self._rulings.is_reading = True
            self._runtime.tasks.spawn(self._rulings.record_new())
            if self.integrity.has_alarm:
                self._runtime.tasks.spawn(self.integrity.end_alarm_if_reset())
        if now >= self.integrity.next_verification_at:
            self.integrity.next_verification_at = now + VERIFY_INTERVAL_S
            self._runtime.tasks.spawn(self.integrity.check_for_damage())
        schedule = self._writer.checkpoints
        if schedule.due_at is not None and now >= schedule.due_at:
            schedule.due_at = None
            schedule.last_started_at = now
            self._runtime.tasks.spawn(self.integrity.checkpoint_or_retry())
        return idle_at

    def record_own_action(self, event: AuditEvent, count: int = 1, outcome: str = "done") -> None:
        """Write an entry for an action that this node's own program has performed on the node."""
        if count:
            self.record(event, self._runtime.node_id, count=count, outcome=outcome, rule="the node's own program")

    def record_client_command(self, command: ClientCommand) -> None:
        """Write an entry for an action of a gateway's client."""
        self._write_commands(self._commands.add(command, self._runtime.clock()))

    def _write_commands(self, counted: list[tuple[ClientCommand, int]]) -> None:
        for (who, command, outcome, detail), count in counted:
            self.record(AuditEvent.COMMAND, who, command, count=count, outcome=outcome, detail=detail)

    # -- events --------------------------------------------------------------------------------------------------------

    def control_notice(self, notice: ControlNotice) -> None:
        """Handle a notice of the control plane, before the registry gets it."""
        if self._log is None:
            return
        if isinstance(notice, PeerNotice):
            self._record_member_event(notice)
        elif isinstance(notice, ExpelledNotice):
            reason = notice.reason
            self.record(AuditEvent.CONNECTION_REFUSED, notice.node_id, outcome="refused", rule="revoked", detail=reason)
        elif isinstance(notice, PolicyNotice):
            self._record_policy(notice)

    def _record_policy(self, notice: PolicyNotice) -> None:
        """Write the entry for a new policy. Its signed *order* may also hold an *observed* policy, for a dry run."""
        order = notice.order
        enforced, observed = texts_of(order)
        if enforced and observed:
            detail = f"is in force; {_digest_of(enforced)}; in addition, another is observed; {_digest_of(observed)}"
        elif enforced:
            detail = f"is in force; {_digest_of(enforced)}"
        elif observed:
            detail = f"is observed; {_digest_of(observed)}"
        else:
            detail = f"allows everything; {_digest_of(b'')}"

        who = notice.delegate or order.by
        key = f"the delegated CA key of {who}" if notice.delegate else "the root CA key"
        target = f"policy {order.number}"
        self.record(AuditEvent.POLICY_APPLIED, who, target, outcome="allowed", rule=key, detail=detail)

    def _record_member_event(self, notice: PeerNotice) -> None:
        kind = notice.event.kind
        record = notice.event.record
        name = record.node_id
        if kind in _MEMBER_EVENTS:
            detail = notice.event.reason or ("a command" if record.client else record.software)
            is_new = kind in (MemberEventKind.JOINED, MemberEventKind.RESTARTED)
            self.record(
                _MEMBER_EVENTS[kind],
                name,
                notice.host,
                key=notice.fingerprint or self._registry.table.fingerprint_of(name),
                outcome="allowed" if is_new else "",
                rule="certificate" if is_new else "",
                detail=detail,
            )
        elif kind is MemberEventKind.RECOVERED and self._is_listed_as_dead(name):
            self.record(AuditEvent.MEMBER_RETURNED, name, notice.host)
        elif kind is MemberEventKind.CHANGED and self._registry.certificate_of(name) not in (None, record.certificate):
            self.record(AuditEvent.CERTIFICATE_RENEWED, name)

    def _is_listed_as_dead(self, node_id: str) -> bool:
        return node_id in self._registry.table.nodes and not self._registry.is_alive(node_id)

    def own_record_changed(self, before: NodeRecord, after: NodeRecord) -> None:
        """Handle a change of this node's own record."""
        if before.maintenance is not after.maintenance:
            self.record(
                AuditEvent.MAINTENANCE_BEGUN if after.maintenance else AuditEvent.MAINTENANCE_ENDED, after.node_id
            )
        if before.certificate != after.certificate:
            self.record(AuditEvent.CERTIFICATE_RENEWED, after.node_id)

    def incident(self, incident: Incident) -> None:
        """Handle an incident that this node reports to its operator."""
        kind = incident.kind
        source = incident.source
        self.summary.logged_incidents[kind] += 1
        if kind == IncidentKind.REVOKED:
            # The ``ExpelledNotice`` has already caused an entry.
            return
        event = AuditEvent.INCIDENT
        outcome = ""
        if _is_refused_connection(kind):
            event = AuditEvent.CONNECTION_REFUSED
            outcome = "refused"
        elif kind == IncidentKind.POLICY_NOT_UNDERSTOOD:
            event = AuditEvent.POLICY_REFUSED
            outcome = "refused"
        self.record(event, source, outcome=outcome, rule=kind, detail=incident.reason)

    def refused_connections(self) -> int:
        """Count the connections that this node has refused, on both planes."""
        counts = (*self._control_plane_counts().items(), *self._runtime.incidents.counts().items())
        return sum(count for kind, count in counts if _is_refused_connection(kind))

    # -- when the log cannot be written --------------------------------------------------------------------------------

    def _on_write_error(self, reason: str) -> None:
        """Pass a write error from the log's thread to the event loop. An empty reason means that writes work again."""
        try:
            self._runtime.loop.call_soon_threadsafe(self._handle_write_error, reason)
        except RuntimeError:
            # The event loop is closed.
            logger.warning("audit log: %s", reason or "writable again")

    def _handle_write_error(self, reason: str) -> None:
        access = self._runtime.access
        incidents = self._runtime.incidents
        own = self._runtime.node_id
        access.set_audit_state(is_written=not reason)
        if reason:
            if access.is_suspended:
                what = "until then the policy denies all incoming messages"
            else:
                what = "the node keeps running"
            reason = f"cannot write the audit log, retrying every second; {what}: {reason}"
            incidents.begin(IncidentKind.AUDIT_FAILED, source=own, reason=reason)
        else:
            incidents.end(IncidentKind.AUDIT_FAILED, source=own)
            reason = "the audit log is writable again"
            incidents.report(IncidentKind.AUDIT_RESTORED, source=own, reason=reason, always=True)


class _CheckpointSchedule:
    """When to have the log countersigned next. All times are those of the node's clock."""

    def __init__(self) -> None:
        self.due_at: float | None = None  # None means that no checkpoint is planned.
        self.last_started_at = -CHECKPOINT_S
        # The oldest entry that no witness has countersigned was written at this time.
        self.unsigned_since: float | None = None
        self._last_entry_at = 0.0

    def entry_written(self, now: float) -> None:
        if self.due_at is None:
            self.due_at = max(now + FIRST_CHECKPOINT_S, self.last_started_at + CHECKPOINT_S)
        self._last_entry_at = now
        if self.unsigned_since is None:
            self.unsigned_since = now

    def countersigned(self, asked_at: float) -> None:
        # Entries that were written while the witnesses were being asked are not covered by their signatures.
        self.unsigned_since = asked_at if self._last_entry_at > asked_at else None


class _EntryWriter:
    """Passes entries to the thread of the ``AuditLog``, and plans a checkpoint that will cover them."""

    def __init__(self, runtime: NodeRuntime, registry: Registry, log: AuditWriter | None) -> None:
        self._runtime = runtime
        self._registry = registry
        self.log = log
        self.checkpoints = _CheckpointSchedule()

    def record(self, event: AuditEvent, who: str = "", target: str = "", **more: Any) -> None:
        """Write an entry. ``more`` are further fields of ``AuditEntry``."""
        if self.log is None:
            return
        # Entries about the log itself need no checkpoint. Otherwise each checkpoint would cause the next one.
        if not event.startswith("log."):
            self.checkpoints.entry_written(self._runtime.clock())
        more.setdefault("key", self._registry.table.fingerprint_of(who))
        now_ms = self._runtime.wall_ms()
        self.log.record(
            AuditEntry(at_ms=now_ms, event=event, node=self._runtime.node_id, who=who, target=target, **more)
        )


class RefusalSummary:
    """Turns the node's counters of refusals into entries, so that the log adds no cost per message.

    Equal refusals since the last summary share one entry, which has their count.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        writer: _EntryWriter,
        control_plane_counts: Callable[[], Mapping[str, int]],
        frontend_refusals: RefusalCounter,
    ) -> None:
        self._runtime = runtime
        self._writer = writer
        self._control_plane_counts = control_plane_counts
        self._frontend_refusals = frontend_refusals
        self.logged_incidents: Counter[str] = Counter()  # by kind, including those that got an entry of their own
        self._logged_impostors: Counter[tuple[str, int]] = Counter()  # by (node, the agent id that it has used)
        self._counts_at_last_summary: Mapping[str, int] = {}

    def write(self, *, is_last: bool = False) -> None:
        """Write one entry per kind of refusal since the last call, except for the refusals of frontends."""
        # The control thread counts an incident before its notice arrives here and gets an entry. Work with the counts
        # of the previous summary, whose notices have arrived by now, so that nothing is logged twice.
        counts = self._counts_at_last_summary
        self._counts_at_last_summary = self._control_plane_counts()
        if is_last:  # No further notice will arrive.
            counts = self._counts_at_last_summary
        for kind, total in counts.items():
            unlogged = total - self.logged_incidents[kind]
            if unlogged > 0 and _is_refused_connection(kind):
                self.logged_incidents[kind] = total
                detail = "further refusals, from sources listed in earlier entries or too numerous to list"
                self._writer.record(
                    AuditEvent.CONNECTION_REFUSED, count=unlogged, outcome="refused", rule=kind, detail=detail
                )
        self._write_policy_refusals()
        self._write_impostors()

    def _write_policy_refusals(self) -> None:
        """Write entries for what access control has refused since the last summary."""
        for refusal, count in self._runtime.access.take_unaudited().items():
            outcome = "refused"
            rule = refusal.cause.value
            if refusal.is_only_observed:
                outcome = "allowed"
                rule += ", which is only observed"
            self._writer.record(
                AuditEvent.REQUEST_REFUSED, refusal.machine, refusal.what, count=count, outcome=outcome, rule=rule
            )

    def _write_impostors(self) -> None:
        """Write entries for nodes that have tried to send as another node's agent since the last summary."""
        for (name, agent_id), total in self._runtime.access.impostors.items():
            unlogged = total - self._logged_impostors[name, agent_id]
            if unlogged:
                self._logged_impostors[name, agent_id] = total
                rule = "an agent belongs to one node, and no other node may send as that agent"
                target = f"speak for agent {agent_id}"
                self._writer.record(
                    AuditEvent.REQUEST_REFUSED, name, target, count=unlogged, outcome="refused", rule=rule
                )

    def write_frontend_refusals(self, *, is_last: bool = False) -> None:
        for (who, what, rule, frontend), count in self._frontend_refusals.take(self._runtime.clock(), is_last=is_last):
            detail = f"over {frontend}" if frontend else ""
            self._writer.record(
                AuditEvent.REQUEST_REFUSED, who, what, count=count, outcome="refused", rule=rule, detail=detail
            )


class _RulingRecorder:
    """Writes an entry for each ruling that is newer than the known ruling about the same subject."""

    def __init__(self, rulings: Rulings | None, writer: _EntryWriter) -> None:
        self._rulings = rulings
        self._writer = writer
        self._known_rulings: dict[bytes, Ruling] = {}
        # The timer sets this when it spawns ``record_new``, which clears it once the file has been read.
        self.is_reading = False

    def skip_existing(self) -> None:
        """Treat the rulings that are in force now as logged."""
        if self._rulings is not None:
            self._known_rulings = {ruling.subject: ruling for ruling in self._rulings.in_force()}

    async def record_new(self) -> None:
        """Write an entry for each new ruling of the authority, on whichever machine it was made."""
        if self._rulings is None:
            return
        try:
            await in_thread(self._rulings.refresh)
        except KeystoreError as error:
            # The control plane reports this error to the operator.
            logger.debug("cannot read the CA's records: %s", error)
            return
        finally:
            self.is_reading = False
        signers = {signed.ruling: signed.signer for signed in self._rulings.signed()}
        for ruling in self._rulings.in_force():
            before = self._known_rulings.get(ruling.subject)
            if before is None or before.number < ruling.number:
                self._known_rulings[ruling.subject] = ruling
                signer = signers.get(ruling)
                by = ruling.by if signer is None else self._rulings.name_of(signer)
                self._record_ruling(replace(ruling, by=by), before)

    def _record_ruling(self, ruling: Ruling, before: Ruling | None) -> None:
        """Write the entry for a ruling. ``before`` is the previous ruling about the same subject, if any."""
        if is_amendment(ruling):
            self._record_amendment(ruling)
            return
        if ruling.standing is Standing.REVOKED:
            event = AuditEvent.MEMBER_REVOKED
        elif ruling.standing is Standing.AUTHORITY:
            event = AuditEvent.AUTHORITY_GIVEN
        elif before is not None and before.standing is Standing.AUTHORITY:
            event = AuditEvent.AUTHORITY_TAKEN
        else:
            event = AuditEvent.MEMBER_REINSTATED
        self._writer.record(
            event, ruling.by, ruling.name or key_label(ruling), outcome="allowed", rule=f"ruling {ruling.number}"
        )

    def _record_amendment(self, ruling: Ruling) -> None:
        """Write the entry for a ruling that forgets a machine, changes its roles, or withdraws an invitation."""
        amendment = amendment_in(ruling)
        rule = f"ruling {ruling.number}"
        release = release_in(ruling)
        if release is not None:
            detail = "another machine has its name now" if release.successor else ""
            event = AuditEvent.MEMBER_FORGOTTEN
            self._writer.record(event, ruling.by, release.name, outcome="allowed", rule=rule, detail=detail)
        elif amendment is not None and amendment.kind is AmendmentKind.ROLES:
            # The ruling is named "MACHINE/roles". Its roles may include a mark for an ephemeral machine, which is no
            # role.
            name = ruling.name.partition("/")[0]
            roles = " and ".join(without_ephemeral_mark(amendment.roles)) or "no role"
            self._writer.record(AuditEvent.ROLES_CHANGED, ruling.by, name, outcome="allowed", rule=rule, detail=roles)
        elif amendment is not None and amendment.kind is AmendmentKind.WITHDRAWAL:
            # The ruling is named "invitation/ID".
            label = ruling.name.replace("/", " ")
            self._writer.record(AuditEvent.INVITATION_WITHDRAWN, ruling.by, label, outcome="allowed", rule=rule)


class LogIntegrity:
    """Detects that this machine's log was truncated or rewritten, and lets an administrator start a new one.

    1. ``checkpoint`` has other nodes, the *witnesses*, sign the end of the log: say, entry 90.
    2. Somebody cuts the log off after entry 80.
    3. The next ``check`` or ``checkpoint`` gets the signature of entry 90 back from a witness. That raises the *alarm*,
       which is the problem ``AUDIT_CHANGED``.
    4. An administrator calls ``accept``, which signs a *reset*. A new log begins, the alarm ends, and the witnesses
       forget the old log.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        home: NodeHome,
        files: AuditFiles | None,
        rpc: NodeRpc,
        writer: _EntryWriter,
    ) -> None:
        self._runtime = plane.runtime
        self._registry = registry
        self._home = home
        self._log = writer.log
        self._schedule = writer.checkpoints
        self.witness_client = WitnessClient(plane, registry, home, rpc, writer.record)
        self.own_witness = Witness(plane, registry, home, files, writer.record, self._reset_log)
        self.next_verification_at = self._runtime.clock() + FIRST_CHECKPOINT_S
        # During an alarm, this holds the id of the damaged log.
        self._damaged_log: str | None = None

    @property
    def unsigned_s(self) -> int:
        """The age of the oldest entry that no other node has countersigned, or 0 if there is none."""
        since = self._schedule.unsigned_since
        return 0 if since is None else int(self._runtime.clock() - since)

    @property
    def _files(self) -> AuditFiles:
        files = self._home.audit
        if files is None:
            raise KeystoreError("this node has no key directory, so it has no audit log")
        return files

    async def _witnessed_checkpoints(
        self, among: Sequence[str] | None = None, log: str | None = None
    ) -> tuple[list[Checkpoint], list[str]]:
        """Return the checkpoints that other nodes keep of this machine's log, and the nodes that have answered."""
        names = {machine_of(self._runtime.node_id), *(node.node_id for node in self._home.local_nodes())}
        found = [await self.witness_client.fetch_checkpoints(name, among, log) for name in sorted(names)]
        responders = sorted({name for _, answered in found for name in answered})
        return [checkpoint for checkpoints, _ in found for checkpoint in checkpoints], responders

    async def check(self, among: Sequence[str] | None = None) -> AuditVerdict:
        """Verify this machine's log, and raise the alarm if it is damaged.

        The nodes in ``among`` are asked for their checkpoints, by default all nodes.
        """
        files = self._files
        identity = self._home.identity
        log = await in_thread(files.log_id)
        remembered, responders = await self._witnessed_checkpoints(among, log)
        verdict = await in_thread(check_log, files, identity.mesh_id, identity.authority_public, remembered)
        if verdict.problem is not None and self._log is not None:
            reason = (
                f"the audit log is corrupt: {verdict.problem.text}. Investigate the cause, then run 'zmesh audit "
                "accept'"
            )
            self._damaged_log = log
            self._runtime.incidents.begin(
                IncidentKind.AUDIT_CHANGED, source=machine_of(identity.node_id), reason=reason
            )
        return replace(verdict, asked=tuple(responders))

    async def check_for_damage(self) -> None:
        # If the log cannot be read, writing it fails too, and that is reported.
        with suppress(KeystoreError):
            await self.check(self.witness_client.choose_witnesses())

    async def checkpoint_or_retry(self) -> None:
        # If no other node has countersigned, try again soon.
        if not await self.checkpoint():
            self._schedule.due_at = self._runtime.clock() + FIRST_CHECKPOINT_S

    async def checkpoint(self) -> int:
        """Have other nodes countersign the end of the log. Returns how many have done so."""
        if self._log is None:
            return 0
        end = await self._end_of(self._log)
        asked_at = self._runtime.clock()
        count = await self.witness_client.have_countersigned(end)
        if count:
            self._schedule.countersigned(asked_at)
        # A witness's answer may have raised the alarm. Note which log it concerns, so that a reset can end it.
        if self._damaged_log is None and self.has_alarm:
            self._damaged_log = end.log
        return count

    async def _end_of(self, log: AuditWriter) -> LogEnd:
        """Ask the log's thread for the number and the hash of the last entry."""
        ended: asyncio.Future[LogEnd] = self._runtime.loop.create_future()

        def take(end: LogEnd) -> None:
            if not ended.done():
                ended.set_result(end)

        def pass_to_loop(end: LogEnd) -> None:
            # The log's thread must continue even if the event loop is closed.
            with suppress(RuntimeError):
                self._runtime.loop.call_soon_threadsafe(take, end)

        log.call_with_end(pass_to_loop)
        return await ended

    # -- resets --------------------------------------------------------------------------------------------------------

    @property
    def has_alarm(self) -> bool:
        return any(problem.kind == IncidentKind.AUDIT_CHANGED for problem in self._runtime.incidents.problems())

    async def end_alarm_if_reset(self) -> None:
        """End the alarm if the log was reset. Any process of the machine may have done that."""
        identity = self._home.identity
        with suppress(KeystoreError):
            signed = await in_thread(log_reset_of, self._files, identity.mesh_id, identity.authority_public)
            # ``reset.log`` is the log that the latest reset began. If that is the damaged log, the reset is older than
            # the damage, and the alarm stays.
            if signed is not None and self._damaged_log not in (None, signed.reset.log):
                self._end_alarm()

    def _end_alarm(self) -> None:
        self._damaged_log = None
        self._runtime.incidents.end(IncidentKind.AUDIT_CHANGED, source=machine_of(self._runtime.node_id))
        self.next_verification_at = self._schedule.due_at = self._runtime.clock()

    async def _reset_log(self, signed: SignedLogReset) -> None:
        """End this machine's damaged log, and with it the alarm."""
        problem = (await self.check()).problem
        # The witness that revealed the damage may be offline now, so fall back on the alarm that it raised.
        for alarm in self._runtime.incidents.problems():
            if problem is None and alarm.kind == IncidentKind.AUDIT_CHANGED:
                problem = AuditProblem(0, "", f"a node that countersigns this log reported: {alarm.reason}")
        await in_thread(end_log, self._files, signed, problem, self._runtime.wall_ms())
        self._end_alarm()

    async def accept(self, reason: str, machine: str | None, timeout_s: float) -> Reach:
        """Reset the damaged log of ``machine``, or of this machine for None. Returns which nodes have accepted that."""
        identity = self._home.identity
        reason = check_reason(reason)
        others = self.witness_client.possible_witnesses()
        machine = machine_of(identity.node_id if machine is None else machine)
        self._runtime.access.check(Act.ADMINISTER)
        if machine == machine_of(identity.node_id):
            ended_logs = await self._own_log_ids(machine)
            signed = sign_log_reset(identity, machine, ended_logs, reason, self._runtime.wall_ms())
            await self._reset_log(signed)
        else:
            signed = await self._order_reset(machine, reason, timeout_s)
        return await self._announce_reset(signed, others)

    async def _own_log_ids(self, machine: str) -> list[str]:
        """Return the ids of all logs that this machine has had, according to its files and to the witnesses."""
        identity = self._home.identity
        log_ids = await in_thread(logs_so_far, self._files, identity.mesh_id, identity.authority_public)
        log_ids += await self.own_witness.witnessed_logs_of(machine)
        checkpoints, _ = await self._witnessed_checkpoints()
        return log_ids + [checkpoint.log for checkpoint in checkpoints]

    async def _announce_reset(self, signed: SignedLogReset, others: list[str]) -> Reach:
        """Have this node and the ``others`` forget their checkpoints of the logs that a reset has ended."""
        await self.own_witness.apply_reset(signed)
        answers = await query_each(
            lambda name: self.witness_client.send_reset(name, signed),
            others,
            ANSWER_S,
            lambda name: Unreached(name, "not_asked", NOT_ASKED),
        )
        away = [node for node in self._registry.nodes(NodeStatus.DISCONNECTED) if not (node.is_client or node.has_left)]
        offline = [
            Unreached(
                node.node_id,
                "off",
                "offline: it will learn of the new audit log the next time it is asked to countersign it",
            )
            for node in away
        ]
        accepted = tuple(name for name, answer in zip(others, answers, strict=True) if answer is None)
        return Reach(accepted, (*filter(None, answers), *offline))

    async def _order_reset(self, machine: str, reason: str, timeout_s: float) -> SignedLogReset:
        """Sign a reset of another machine's log, and have a node of that machine carry it out."""
        nodes = [name for name in self.witness_client.possible_witnesses() if machine_of(name) == machine]
        if not nodes:
            raise UsageError(f"no node is running on a machine named {machine!r:.80}: start one (see 'zmesh members')")
        ended_logs = await self.own_witness.witnessed_logs_of(machine)
        for name in dict.fromkeys((machine, *nodes)):
            checkpoints, _ = await self.witness_client.fetch_checkpoints(name)
            ended_logs += [checkpoint.log for checkpoint in checkpoints]
        signed = sign_log_reset(self._home.identity, machine, ended_logs, reason, self._runtime.wall_ms())
        refusal = await self.witness_client.send_reset(nodes[0], signed, timeout_s)
        if refusal:
            raise Refused(f"{nodes[0]} did not confirm the new audit log: {refusal.detail}")
        return signed


def _digest_of(text: bytes) -> str:
    return f"{len(text)} bytes, BLAKE2b {hashlib.blake2b(text, digest_size=16).hexdigest()}"
