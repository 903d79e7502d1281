"""``zmesh audit``, which searches and verifies the audit log, and the recording of other commands in that log.

Each machine keeps its own log. Other nodes *countersign* checkpoints of it, so that the removal of entries can be
detected. In a shell, a command's ``*_on_disk`` function runs first, and returns None if the command needs the mesh.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import json
import logging
import re
import time
from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

import zmesh.security
from zmesh.base.model import now_ms
from zmesh.errors import KeystoreError, NetworkError, mask_secrets
from zmesh.security.propagation import some_of
from zmesh.tools.framework.console import Incomplete, Report
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.framework.options import (
    COMMANDS,
    SWITCH,
    Argument,
    ClientSettings,
    Reports,
    disk_command,
    keystore_of,
    network_command,
)
from zmesh.tools.framework.output import clock_time, decision_reports, unreached_reports
from zmesh.tools.framework.times import past_time

if TYPE_CHECKING:
    from zmesh.security.auditing.log import AuditEntry, AuditFindings, AuditQuery
    from zmesh.security.auditing.verify import AuditVerdict
    from zmesh.security.keystore import Keystore
    from zmesh.security.propagation import Reach

logger = logging.getLogger("zmesh.audit")

# -- recording commands ------------------------------------------------------------------------------------------------

# These commands are not recorded. They only read, or do what any agent may do, and a refusal by the policy is logged
# anyway. All other commands are recorded, including future ones.
NOT_AUDITED: Final = {
    *("agents", "audit export", "audit follow", "audit search", "audit verify", "authority list", "bench"),
    *("completion", "dead-letters list", "doctor", "events", "listen", "losses", "mcp", "members", "ping"),
    *("jobs list", "jobs output", "jobs result", "jobs schedules", "jobs show", "policy diff", "policy history"),
    *("policy check", "policy explain", "policy show", "publish", "raft status", "ready", "report", "request"),
    *("revoked", "send", "state counter", "state delete", "state get", "state list", "state put", "state siblings"),
    *("state watch", "machines", "tokens", "top", "why"),
}
# These arguments are payloads, secrets, or parts of a join string. All others are recorded, including future ones.
NOT_LOGGED: Final = ("assignments", "words", "code", "public_key", "address")
# Only the values of these options are recorded: ``--node desk`` appears in the log as ``desk``.
LOGGED_WITHOUT_FLAG: Final = ("node", "to", "name", "machine", "job_id")


@contextlib.contextmanager
def audited(name: str, settings: ClientSettings, arguments: Mapping[str, object]) -> Iterator[None]:
    """Record a command and its outcome in this machine's audit log.

    If the log is encrypted and its key is missing, this raises before the command begins.
    """
    # The commands ``encrypt`` and ``restore`` check the key themselves. A command with ``--list`` only reads.
    if name not in (*NOT_AUDITED, "encrypt", "restore") and not arguments.get("is_list"):
        _keystore(settings).check_key()
    try:
        yield
    except NetworkError as error:
        record_command(name, settings, arguments, error)
        raise
    record_command(name, settings, arguments)


@contextlib.asynccontextmanager
async def audited_async(name: str, settings: ClientSettings, arguments: Mapping[str, object]) -> AsyncIterator[None]:
    """Like ``audited``, for a command that a running node executes. The log is written in a thread."""
    try:
        yield
    except NetworkError as error:
        await asyncio.to_thread(record_command, name, settings, arguments, error)
        raise
    await asyncio.to_thread(record_command, name, settings, arguments)


def record_command(
    name: str, settings: ClientSettings, arguments: Mapping[str, object], error: NetworkError | None = None
) -> None:
    """Record an administrative command in the audit log. This function blocks on file I/O.

    ``error`` is the command's error, if it had one. If the log cannot be written and the command has taken effect, even
    in part, ``Incomplete`` is raised. If the command has failed anyway, only a warning is logged.
    """
    try:
        _write_entry(name, settings, arguments, error)
    except KeystoreError as log_error:
        missing = f"not recorded in the audit log: {log_error}"
        if error is None:
            raise Incomplete(f"'{name}' succeeded, but was {missing}") from None
        if isinstance(error, Incomplete):
            raise Incomplete(f"{error}. The attempt was also {missing}") from None
        logger.warning("'%s' failed, and the attempt was %s", name, missing)  # the command's own error matters more


def _write_entry(
    name: str, settings: ClientSettings, arguments: Mapping[str, object], error: NetworkError | None
) -> None:
    from zmesh.security.auditing.log import acting_user

    if name in NOT_AUDITED or arguments.get("is_list"):
        return
    keystore = _keystore(settings)
    if not keystore.exists():
        return
    has_taken_effect = error is None or isinstance(error, Incomplete)
    entry = zmesh.security.AuditEntry(
        at_ms=now_ms(),
        event=zmesh.security.AuditEvent.COMMAND,
        who=acting_user(),
        target=mask_secrets(" ".join([name, *_logged_words(name, arguments)])),
        outcome="done" if has_taken_effect else "failed",
        # The detail does not repeat the outcome.
        detail=str(error or "").removeprefix("done, "),
    )
    # If the disk is full, the entry may use the space that zmesh has reserved.
    keystore.audit().append([entry], may_use_reserve=True)


def _logged_words(name: str, arguments: Mapping[str, object]) -> Iterator[str]:
    """Rebuild a command's arguments for the log, without secrets and without options that have their default value."""
    for argument in COMMANDS[name].all_arguments():
        given = arguments.get(argument.parameter)
        if given is None or argument.parameter in NOT_LOGGED:
            continue
        values = given if isinstance(given, list | tuple) else [given]
        is_positional = not argument.name.startswith("-")
        is_default = given is False or given == argument.options.get("default")
        if is_positional:
            yield from (str(value) for value in values if value is not None)
        elif not is_default:
            for value in values:
                yield from _option_words(argument, value)


def _option_words(option: Argument, value: object) -> Iterator[str]:
    """Yield the words for one use of an option, such as ``--role`` and ``guest``."""
    if option.parameter not in LOGGED_WITHOUT_FLAG:
        yield option.name
    # A switch has no value to show.
    if value is None or value is True:
        return
    # ``--withdraw`` takes either an invitation's id, which has 12 hex digits, or its join string, which is a secret.
    is_secret = option.parameter == "withdraw" and not re.fullmatch("[0-9a-f]{12}", str(value))
    if not is_secret:
        yield str(value)


def _keystore(settings: ClientSettings) -> Keystore:
    config = settings.network_config()
    return keystore_of(config)


def _existing_keystore(settings: ClientSettings) -> Keystore:
    """The keystore of the mesh.

    Raises ``KeystoreError`` if this machine has no such mesh, because an empty log would suggest that nothing happened.
    """
    keystore = _keystore(settings)
    keystore.mesh_id()  # This call raises the error.
    return keystore


# -- checking ----------------------------------------------------------------------------------------------------------


DAMAGE_ADVICE: Final = "Investigate the cause; then start a new log with 'zmesh audit accept'"


class AuditLogDamaged(NetworkError):
    """An audit log was changed or damaged."""


def verify_on_disk(settings: ClientSettings, offline: bool) -> Iterator[Report] | None:
    """Verify the log from this machine's files, or return None if the command must join the mesh.

    Other nodes countersign the log, so they can tell whether entries were removed from its end. They are not asked if
    the files already show damage, with ``--offline``, or if this machine is alone in its mesh and runs no node.
    """
    keystore = _keystore(settings)
    verdict = keystore.check_audit()
    if verdict.problem is not None or offline or _is_standalone(keystore):
        return _verdict_reports(verdict)
    return None


def _is_standalone(keystore: Keystore) -> bool:
    """Whether there is no node to ask, because this machine runs none and is alone in its mesh."""
    return not keystore.running() and keystore.is_alone()


@network_command(
    "audit verify",
    "verify this machine's audit log, and report the first entry that was modified, removed or truncated",
    Argument(
        "--offline",
        "verify locally only, without comparing the log with the checkpoints that other nodes have signed",
        options=SWITCH,
    ),
    on_disk=verify_on_disk,
)
async def verify(context: CommandContext, offline: bool) -> Reports:
    await context.wait_for_sync()
    verdict = await context.network.check_audit_log()
    machines = {_machine_of(node.node_id) for node in context.network.registry.nodes() if not node.is_client}
    answered = {_machine_of(name) for name in (context.network.node_id, *verdict.asked)}
    for report in _verdict_reports(verdict, sorted(machines - answered)):
        yield report


def _machine_of(node_id: str) -> str:
    """Return the machine of a node, whose name is either MACHINE or MACHINE/PROCESS."""
    machine, _, _ = node_id.partition("/")
    return machine


def _verdict_reports(verdict: AuditVerdict, silent_machines: Sequence[str] = ()) -> Iterator[Report]:
    """Report the result of a verification. ``silent_machines`` lists the machines that did not answer."""
    problem = verdict.problem
    fields = {**msgspec.to_builtins(verdict), "unheard": list(silent_machines)}
    if problem is not None:
        yield Report("audit", [], fields)
        where = f" ({problem.file})" if problem.file else ""
        raise AuditLogDamaged(
            f"{problem.text}{where}. Everything before entry {problem.number} is intact. {DAMAGE_ADVICE}"
        )
    yield Report("audit", _intact_log_lines(verdict, silent_machines), fields)


def _intact_log_lines(verdict: AuditVerdict, silent_machines: Sequence[str]) -> list[str]:
    """Say which entries are intact, who has confirmed them, and what the verification could have missed."""
    lines = [f"entries {verdict.first} to {verdict.last} are intact" if verdict.last else "the log is empty"]
    if verdict.signers:
        *others, last = verdict.signers
        signers = f"{', '.join(others)} and {last}" if others else last
        lines.append(f"{signers} countersigned the log up to entry {verdict.signed}")
    # If this log has replaced a damaged one, ``beginning`` says who accepted the damage, when and why.
    if verdict.beginning:
        lines.append(f"the previous log was corrupt, and is archived in the directory ended-audit; {verdict.beginning}")
    if not verdict.asked:
        lines.append(
            f"no other node was queried, so entries removed from the end of the log after entry {verdict.signed} "
            "would not be detected"
        )
    elif silent_machines:
        lines.append(f"no answer from {some_of(list(silent_machines))}, which may have countersigned later entries")
    return lines


def accept_on_disk(settings: ClientSettings, reason: str, machine: str | None) -> Iterator[Report] | None:
    """Reset the log without joining, if this machine is alone in its mesh and runs no node. Otherwise return None."""
    keystore = _existing_keystore(settings)
    is_this_machine = machine in (None, *keystore.names())
    if not (is_this_machine and _is_standalone(keystore)):
        return None
    keystore.accept_audit(reason, now_ms())
    # A ``Reach`` lists the nodes that have confirmed a change, and those that have not. Here none was asked.
    return _acceptance_reports(machine, zmesh.security.Reach())


@network_command(
    "audit accept",
    "archive a corrupt audit log after you have investigated it, and start a new one",
    Argument(
        "reason",
        "the result of your investigation, which is recorded in the new log and on the nodes that countersign it",
        "TEXT",
    ),
    Argument("--machine", "the machine whose log to reset (default: this one)", "NAME"),
    on_disk=accept_on_disk,
)
async def accept(context: CommandContext, reason: str, machine: str | None) -> Reports:
    await context.wait_for_sync()
    for report in _acceptance_reports(machine, await context.network.accept_audit_log(reason, machine)):
        yield report


def _acceptance_reports(machine: str | None, reach: Reach) -> Iterator[Report]:
    line = f"started a new audit log on {machine or 'this machine'}; the old files are in HOME/MESH/ended-audit"
    return decision_reports(Report("audit_accepted", [line], {"machine": machine}), reach)


# -- searching ---------------------------------------------------------------------------------------------------------


def parse_moment(text: str) -> int:
    """``past_time`` in ms since the epoch."""
    return int(past_time(text).timestamp() * 1000)


WORDS: Final = Argument(
    "words",
    "whole words to search for (nodes, keys, events or reasons); an entry must contain all of them",
    "WORD",
    str,
    {"nargs": "*"},
)
SINCE: Final = Argument("--since", "start time: 2h, 3d, yesterday, 2026-05-31", "TIME", parse_moment)
UNTIL: Final = Argument("--until", "end time", "TIME", parse_moment)
REFUSED: Final = Argument("--refused", "only refused or failed actions", options=SWITCH)
POLL_S: Final = 0.25
# Duplicates are searched for in this many lines. The nodes of a machine record an event at about the same time.
RECENT_LINES: Final = 100


def parse_query(
    words: Sequence[str] = (), since: int | None = None, until: int | None = None, refused: bool = False
) -> AuditQuery:
    """Create the query for these arguments."""
    query = zmesh.security.AuditQuery(tuple(words), refused=refused)
    return replace(query, since_ms=since or query.since_ms, until_ms=until or query.until_ms)


def search_on_disk(
    settings: ClientSettings, words: Sequence[str], since: int | None, until: int | None, refused: bool, every: bool
) -> Iterator[Report] | None:
    """Search this machine's log. Returns None if ``every`` (the option ``--all``) is set, which requires the mesh."""
    if every:
        return None
    found = parse_query(words, since, until, refused).find(_existing_keystore(settings).audit().entries())
    return deduplicated(map(entry_report, found))


@network_command(
    "audit search",
    "search the audit log for actions and refusals, as in 'search --refused laptop'",
    WORDS,
    SINCE,
    UNTIL,
    REFUSED,
    Argument(
        "--all",
        "also search the audit logs of other machines, where the policy allows it",
        options=SWITCH | {"dest": "every"},
    ),
    on_disk=search_on_disk,
)
async def search(
    context: CommandContext, words: Sequence[str], since: int | None, until: int | None, refused: bool, every: bool
) -> Reports:
    query = parse_query(words, since, until, refused)
    # This case occurs only at a node's prompt. In a shell, ``search_on_disk`` has already answered.
    if not every:
        files = keystore_of(context.config).audit()
        local_entries = await asyncio.to_thread(lambda: list(query.find(files.entries())))
        for report in deduplicated(map(entry_report, local_entries)):
            yield report
        return
    await context.wait_for_sync()
    found = await context.network.search_audit_logs(query, context.timeout_s)
    for report in _merged_reports(found):
        yield report


def _merged_reports(answers: Sequence[AuditFindings]) -> Iterator[Report]:
    """Report the entries of all machines by time, and then the machines whose logs could not be searched in full."""
    entries: list[tuple[AuditEntry, str]] = []
    problems = []
    unreached = []
    for answer in answers:
        machine = _machine_of(answer.node_id)
        entries += [(entry, machine) for entry in answer.entries]
        if answer.unreached is not None:
            unreached.append(answer.unreached)
        elif answer.trouble:
            problems.append(Report("", [f"! {machine}: {answer.trouble}"], beside_output=True, is_for_logs=True))
    entries.sort(key=lambda entry_and_machine: entry_and_machine[0].at_ms)
    yield from deduplicated(entry_report(entry, machine) for entry, machine in entries)
    yield from problems
    yield from unreached_reports(zmesh.security.Reach((), tuple(unreached)))


@disk_command("audit follow", "print entries as they are written, until interrupted", WORDS, REFUSED, is_endless=True)
def follow(settings: ClientSettings, words: Sequence[str], refused: bool) -> Iterator[Report]:
    query = parse_query(words, refused=refused)
    log = _existing_keystore(settings).audit()

    def written() -> Iterator[Report]:
        for entry in log.follow():
            if entry is None:
                time.sleep(POLL_S)
            elif query.has(entry):
                yield entry_report(entry)

    return deduplicated(written())


@disk_command(
    "audit export",
    "export entries as JSON lines or in syslog format",
    SINCE,
    UNTIL,
    Argument("--syslog", "use the syslog format (RFC 5424)", options=SWITCH),
)
def export(settings: ClientSettings, since: int | None, until: int | None, syslog: bool) -> Iterator[Report]:
    # A complete query also finds the countersignatures, which a search leaves out.
    query = replace(parse_query(since=since, until=until), is_complete=True)
    for entry in _existing_keystore(settings).audit().entries():
        if query.has(entry):
            line = syslog_line(entry) if syslog else json.dumps(msgspec.to_builtins(entry))
            yield Report("entry", [line], msgspec.to_builtins(entry))


# -- formatting entries ------------------------------------------------------------------------------------------------


def deduplicated(reports: Iterable[Report]) -> Iterator[Report]:
    """Show a line only once if several nodes of a machine have recorded the same event. JSON has all entries."""
    recent: deque[str] = deque(maxlen=RECENT_LINES)
    for report in reports:
        is_new = report.lines[0] not in recent
        recent.append(report.lines[0])
        yield report if is_new else replace(report, lines=())


def entry_report(entry: AuditEntry, machine: str = "") -> Report:
    """An entry as one line: time, machine if given, event, actor, target and outcome."""
    who = entry.who
    if entry.key and entry.event is not zmesh.security.AuditEvent.NODE_STARTED:
        who += f" ({entry.key})"
    where = f"on {machine}" if machine else ""
    parts = [clock_time(entry.at_ms), where, entry.event, who, entry.target]
    line = "  ".join(part for part in parts if part)
    why = ", ".join(part for part in (entry.outcome, entry.rule) if part)
    explanation = ": ".join(part for part in (why, entry.detail) if part)
    if explanation:
        line += f"  -- {explanation}"
    if entry.count > 1:
        line += f" ({entry.count:,} times)"

    fields = msgspec.to_builtins(entry)
    if machine:
        fields["machine"] = machine
    return Report("entry", [line], fields)


# RFC 5424 defines these numbers: two severities, and the facility for audit logs.
_WARNING = 4
_NOTICE = 5
_AUDIT_FACILITY = 13
# The id of structured data has the form NAME@ENTERPRISE_NUMBER. The number is that of the examples in RFC 5424.
_DATA_ID: Final = "audit@32473"
_ESCAPED: Final = re.compile(r'(["\\\]])')


def syslog_line(entry: AuditEntry) -> str:
    """An entry in the format of RFC 5424, with its fields as structured data."""
    severity = _WARNING if entry.outcome in ("refused", "failed") else _NOTICE
    at = datetime.datetime.fromtimestamp(entry.at_ms / 1000, datetime.UTC).isoformat(timespec="milliseconds")
    fields: dict[str, Any] = msgspec.to_builtins(entry)
    data = " ".join(
        f'{key}="{_ESCAPED.sub(_escape, str(value))}"' for key, value in fields.items() if key not in ("proof", "at_ms")
    )
    # A host name may have only printable ASCII characters, and "-" stands for a missing field.
    host = re.sub(r"[^!-~]", "-", entry.node) or "-"
    text = " ".join(part for part in (entry.who, entry.target, entry.outcome, entry.detail) if part)
    priority = _AUDIT_FACILITY * 8 + severity
    head = f"<{priority}>1 {at.replace('+00:00', 'Z')} {host} zmesh - {entry.event}"
    return f"{head} [{_DATA_ID} {data}] {text}"


def _escape(match: re.Match[str]) -> str:
    return "\\" + match[0]
