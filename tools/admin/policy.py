"""``zmesh policy``, which checks, explains, compares, applies and undoes the access policy of a mesh.

The policy is a TOML file that says who may do what. The policy that the nodes enforce is *in force*. A policy can also
be *observed*, which is a dry run: the nodes only count what it would refuse. A mesh can have one of each at a time. An
empty text stands for no policy, which allows everything.

A ``PolicyStatus`` describes these cases as follows:

    the mesh has              text            observed_text   is_observed
    only a policy in force    that policy     ""              False
    only a dry run            the observed    the observed    True
    both                      that in force   the observed    False

Each change of the policy is an *order*, which the certificate authority signs. The history is the list of those orders.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

import zmesh.security
from zmesh.base.config import user_path
from zmesh.base.model import show_count
from zmesh.base.text_files import decode_text, describe_decode_error, to_utf8
from zmesh.errors import ConfigurationError, NetworkError, UsageError
from zmesh.security.propagation import some_of
from zmesh.tools.framework.console import Report
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.framework.options import (
    SWITCH,
    Argument,
    ClientSettings,
    Reports,
    disk_command,
    keystore_of,
    network_command,
)
from zmesh.tools.framework.output import clock_time, decision_reports, table, unreached_reports

if TYPE_CHECKING:
    from zmesh.security import Outcome, PolicyAnswer, PolicyOrder, PolicySentence, PolicyStatus, Reach, Refusal

DEFAULT_FILE = Path("policy.toml")
FILE = Argument(
    "file", f"the policy file (default: {DEFAULT_FILE})", "FILE", user_path, {"nargs": "?", "default": DEFAULT_FILE}
)
NO_POLICY = b""
ALL_ALLOWED = "there is no access policy, so every node is allowed to do everything"
NONE_OBSERVED = "no policy dry run is in progress: start one with 'zmesh policy observe FILE'"
# The check can be short, because the machines that are offline are known without waiting.
OFFLINE_CHECK_S = 0.1
VERSION_CHARS = 7
# A command that puts a policy in force prints at most this many changes.
SHOWN_CHANGES = 10
# A line of the history names at most this many changes.
CHANGES_PER_HISTORY_LINE = 2


def read_file(file: Path) -> bytes:
    """Read a valid policy. Raises ``ConfigurationError``, with a line for each mistake."""
    from zmesh.security.policy.parser import read_policy

    try:
        # Nodes accept only UTF-8, so the text is converted before it is signed.
        text = to_utf8(file.read_bytes())
    except OSError as error:
        raise ConfigurationError(f"cannot read {file}: {error.strerror}") from None
    except UnicodeDecodeError as error:
        raise ConfigurationError(f"{file}: {describe_decode_error(error)}") from None
    read_policy(text, str(file))
    return text


def validate_file(settings: ClientSettings, file: Path | None, observed: bool = False, stop: bool = False) -> None:
    """Check the file before the mesh is joined."""
    if file is not None and not (observed or stop):
        read_file(file)


@disk_command("policy check", "validate a policy file, and check the examples in it", FILE)
def check(settings: ClientSettings, file: Path) -> list[Report]:
    """Validate a policy file. This works without a mesh."""
    from zmesh.security.policy.parser import read_policy

    policy = read_policy(read_file(file), str(file))
    grants = len(policy.grants)
    parties = len({grant.party for grant in policy.grants})
    line = f"{file} is valid, and its examples pass (parties: {parties}, grants: {grants}, examples: {policy.examples})"
    fields = {"file": str(file), "grants": grants, "parties": parties, "examples": policy.examples}
    return [Report("policy", [line], fields)]


# -- changing the policy -----------------------------------------------------------------------------------------------


@network_command(
    "policy apply",
    "enforce a policy on all nodes, replacing the current one",
    FILE,
    Argument(
        "--observed",
        "enforce the policy of the current dry run ('zmesh policy observe'), instead of a file",
        options=SWITCH,
    ),
    on_disk=validate_file,
)
async def apply(context: CommandContext, file: Path, observed: bool = False) -> Reports:
    if observed:
        # ``file`` has a default, so only another name shows that the user has given a file too.
        if file.name != DEFAULT_FILE.name:
            raise UsageError("give a policy file or --observed, not both")
        text = await _observed_policy(context)
        source = "the observed policy"
    else:
        text = await asyncio.to_thread(read_file, file)
        source = str(file)
    for report in await _distribute(context, text, source=source, outcome="in force"):
        yield report


@network_command(
    "policy observe",
    "dry-run a policy without enforcing it: 'observe policy.toml' starts the dry run, and 'observe' then lists what "
    "it would refuse",
    Argument(
        "file",
        "the policy file; omit it to list what would have been refused so far",
        "FILE",
        user_path,
        {"nargs": "?"},
    ),
    Argument("--stop", "stop the dry run; the enforced policy is unchanged", options=SWITCH),
    on_disk=validate_file,
)
async def observe(context: CommandContext, file: Path | None, stop: bool = False) -> Reports:
    if file is not None and stop:
        raise UsageError("give a policy file or --stop, not both")
    if file is not None:
        text = await asyncio.to_thread(read_file, file)
        for report in await _distribute(context, text, source=str(file), outcome="observed", observe=True):
            yield report
        return
    await context.wait_for_sync()
    status = await context.network.policy_status()
    if stop and not status.observed_text:
        yield Report("policy_status", [NONE_OBSERVED], _fields(status))
    elif stop:
        for report in await _distribute(context, NO_POLICY, outcome="no longer observed", observe=True):
            yield report
    else:
        for report in chain(_refusal_reports(status), unreached_reports(await _unreported_nodes(context, status))):
            yield report


@network_command("policy remove", "remove the access policy; every node is then allowed to do everything")
async def remove(context: CommandContext) -> Reports:
    for report in await _distribute(context, NO_POLICY, outcome="gone"):
        yield report


async def _distribute(
    context: CommandContext, text: bytes, *, outcome: str, source: str = "", observe: bool = False
) -> Iterator[Report]:
    """Send the policy ``text`` to all nodes, to be enforced or, with ``observe``, only observed.

    ``outcome`` begins the output, as "in force" does in "in force on desk, laptop". ``source`` names the policy in
    error messages. The returned iterator ends by raising ``Incomplete`` if some nodes did not get the policy in time.
    """
    await context.wait_for_sync()
    before = await context.network.policy_status()
    try:
        status = await context.network.apply_policy(text, observe=observe, timeout_s=context.timeout_s)
    except zmesh.security.PolicyError as error:
        raise zmesh.security.PolicyError(source, error.problems) from None
    _check_not_superseded(text, before, status, observe=observe)

    previous = _enforced_text(before)
    changes = await _changes(previous.encode(), text) if text and previous else []
    enforcing = [node.node_id for node in status.nodes if node.node_id not in status.missing]
    lines = [
        f"{outcome} on {', '.join(enforcing) or 'no node yet'}",
        *_change_lines(changes),
        *_dry_run_lines(text, before, status, observe=observe),
    ]
    report = Report("policy_applied", lines, {**_fields(status), "changes": changes})
    return decision_reports(report, status.reach, status.warnings, says_where=True)


def _check_not_superseded(sent: bytes, before: PolicyStatus, after: PolicyStatus, *, observe: bool) -> None:
    """Raise ``NetworkError`` if the policy has changed, but not to the text that this command has sent."""
    current = after.observed_text if observe else _enforced_text(after)
    if after.number != before.number and not _is_same_policy(current, sent):
        raise NetworkError(
            "another machine changed the policy in the meantime: check 'zmesh policy history', and try again"
        )


def _change_lines(changes: list[str]) -> list[str]:
    lines = [f"  {change}" for change in changes[:SHOWN_CHANGES]]
    if len(changes) > SHOWN_CHANGES:
        lines.append(f"  and {show_count(len(changes) - SHOWN_CHANGES, 'more change')}")
    return lines


def _dry_run_lines(sent: bytes, before: PolicyStatus, after: PolicyStatus, *, observe: bool) -> list[str]:
    """Say that a dry run leaves the enforced policy alone, or that enforcing another policy has ended a dry run."""
    if observe:
        if not _enforced_text(after):
            return []
        advice = "; 'zmesh policy apply --observed' replaces it" if sent else ""
        return [f"the enforced policy is unchanged{advice}"]
    if before.observed_text and before.observed_text != after.text:
        return ["the dry run of the observed policy has ended"]
    return []


def _is_same_policy(reported: str, sent: bytes) -> bool:
    """Whether the text in a status is the policy that was sent.

    An observed policy is stored as a comment at the end of the enforced one, and a status omits such a comment. So the
    reported text may be only the beginning of the sent one.
    """
    if not reported or not sent:
        return not reported and not sent
    return decode_text(sent).startswith(reported)


def _enforced_text(status: PolicyStatus) -> str:
    """The text of the enforced policy, or "" if there is none."""
    return "" if status.is_observed else status.text


def _fields(status: PolicyStatus) -> dict[str, object]:
    fields = {name: value for name, value in msgspec.to_builtins(status).items() if name not in ("reach", "warnings")}
    return {**fields, "missing": status.missing}


# -- the refusals of a dry run -----------------------------------------------------------------------------------------


def _refusal_reports(status: PolicyStatus) -> list[Report]:
    """Report each kind of refusal, beginning with those on which the two policies disagree.

    If the policies disagree, ``Refusal.observed`` has the decision of the observed one: "refuses" or "allows".
    Otherwise it is "". The reports have that order, which is reverse alphabetical.
    """
    refusals = sorted(status.refusals, key=lambda refusal: refusal.observed, reverse=True)
    rows = table([[f"{_verb(refusal, status)} {refusal.count:,} x", _who_did_what(refusal)] for refusal in refusals])
    reports = [
        Report("refusal", [row], {**msgspec.to_builtins(refusal), "is_observed": _is_dry_run_only(refusal, status)})
        for refusal, row in zip(refusals, rows, strict=True)
    ]
    note = _no_refusals_note(status)
    return [*reports, Report("", [note])] if note else reports


def _no_refusals_note(status: PolicyStatus) -> str:
    """Say that the observed policy, or else the enforced one, has refused nothing. Returns "" if it has."""
    if not status.text:
        return ALL_ALLOWED
    if not status.observed_text:
        return "" if status.refusals else "nothing refused so far"
    if any(_is_dry_run_only(refusal, status) for refusal in status.refusals):
        return ""
    return "nothing would be refused so far" if status.is_observed else "nothing more would be refused so far"


def _is_dry_run_only(refusal: Refusal, status: PolicyStatus) -> bool:
    """Whether the action went ahead, because only the observed policy would have refused it."""
    return status.is_observed or refusal.observed == "refuses"


def _verb(refusal: Refusal, status: PolicyStatus) -> str:
    if _is_dry_run_only(refusal, status):
        return "would be refused"
    return "would be allowed" if refusal.observed else "refused"


def _who_did_what(refusal: Refusal) -> str:
    return f"{refusal.node} {refusal.what}" if refusal.what else "(other refusals, too many to list)"


async def _unreported_nodes(context: CommandContext, status: PolicyStatus) -> Reach:
    """The nodes whose refusals are missing in a status."""
    silent = [
        zmesh.security.Unreached(name, "silent", "did not report its refusals for this policy")
        for name in status.missing
    ]
    absent = (await context.network.reach(OFFLINE_CHECK_S)).unreached if status.text else ()
    off = [replace(node, detail="offline or unreachable") for node in absent if node.cause == "off"]
    return zmesh.security.Reach((), (*silent, *(node for node in off if node.node_id not in status.missing)))


# -- showing the policy ------------------------------------------------------------------------------------------------


@network_command(
    "policy show",
    "print the enforced policy, and the nodes that have another policy or none",
    Argument(
        "version",
        "a version from 'zmesh policy history', or 'observed' for the policy of the dry run",
        "VERSION",
        str,
        {"nargs": "?"},
    ),
)
async def show(context: CommandContext, version: str | None = None) -> Reports:
    """Print the policy. A pipe or file gets only the policy itself. Nodes that differ are named on standard error."""
    if version is not None:
        yield _version_report(await _text_of(context, version))
        return
    await context.wait_for_sync()
    status = await context.network.policy_status()
    differing = [node.node_id for node in status.nodes if node.differs]
    difference_note = f"the policy differs on {some_of(differing)}: run 'zmesh doctor' for advice"
    if not status.number or not status.text:
        lines = [f"this node has no access policy, but {difference_note}" if differing else ALL_ALLOWED]
        yield Report("policy_status", lines, _fields(status))
        return
    yield Report("", _heading_lines(status, differing), beside_output=True)
    if differing:
        yield Report("", [f"# {difference_note}"], beside_output=True, is_for_logs=True)
    yield Report("policy_status", status.text.expandtabs().splitlines(), _fields(status), data=status.text.encode())


def _version_report(text: bytes) -> Report:
    shown = decode_text(text, errors="replace")
    fields = {"version": version_of(text), "text": shown}
    return Report("policy_version", shown.expandtabs().splitlines() or [ALL_ALLOWED], fields, data=text or None)


def _heading_lines(status: PolicyStatus, differing: list[str]) -> list[str]:
    """The comments above a shown policy. The nodes in ``differing`` have another one, and are named separately."""
    what = "observed, and not enforced," if status.is_observed else "in force"
    about = [f"# {what}, as signed on {status.by} at {clock_time(status.at_ms)}"]
    if status.observed_text and not status.is_observed:
        about.append("# a dry run of another policy is in progress: 'zmesh policy diff observed' compares the two")
    if waiting := [name for name in status.missing if name not in differing]:
        about.append(f"# not enforced yet on {some_of(waiting)}")
    return about


# -- earlier policies --------------------------------------------------------------------------------------------------


def version_of(text: bytes) -> str:
    """A short name for a policy, which is the same on all machines."""
    return hashlib.blake2b(text).hexdigest()[:VERSION_CHARS]


def signed_again(outcome: Outcome, machine: str) -> list[str]:
    """The line of output, if any, that says that the root CA has signed a policy again.

    The commands that revoke ``machine``, or change whether it is a delegated CA, print this line.
    The new signature makes that policy replace any later one that ``machine`` has signed.
    """
    if (order := outcome.policy) is None:
        return []
    line = (
        f"signed the policy {version_of(order.text)} again, which was signed on {order.by} at "
        f"{clock_time(order.at_ms)}. It replaces any later policy of {machine}: check 'zmesh policy show'"
    )
    return [line]


async def _changes(old: bytes, new: bytes) -> list[str]:
    """Describe how the permissions of two policies differ, with a line for each change."""
    from zmesh.security.policy.diff import compare_policies
    from zmesh.security.policy.parser import read_policy

    def compare() -> list[str]:
        old_policy = read_policy(old, is_signed=True) if old else None
        new_policy = read_policy(new, is_signed=True) if new else None
        return compare_policies(old_policy, new_policy)

    return await asyncio.to_thread(compare)


async def _history(context: CommandContext) -> list[PolicyOrder]:
    await context.wait_for_sync()
    return await context.network.policy_history()


async def _observed_policy(context: CommandContext) -> bytes:
    """Return the policy of the current dry run. Raises ``UsageError`` if there is none."""
    await context.wait_for_sync()
    status = await context.network.policy_status()
    if not status.observed_text:
        raise UsageError(NONE_OBSERVED)
    return status.observed_text.encode()


async def _text_of(context: CommandContext, version: str) -> bytes:
    """A policy of the history, or the observed one. Raises ``UsageError``."""
    if version == "observed":
        return await _observed_policy(context)
    for order in await _history(context):
        if version_of(order.text) == version.lower():
            return order.text
    raise UsageError(f"no policy has the version {version!r:.40}: 'zmesh policy history' lists them")


@network_command("policy history", "list earlier policies, with the changes that each made")
async def history(context: CommandContext) -> Reports:
    # The newest order comes first, so each is compared with the next one in the list.
    orders = await _history(context)
    for index, order in enumerate(orders):
        try:
            changes = await _changes(orders[index + 1].text, order.text) if index + 1 < len(orders) else None
        except zmesh.security.PolicyError:
            # A policy that cannot be parsed is still listed.
            changes = []
        version = version_of(order.text)
        mark = " (in force)" if index == 0 else ""
        line = f"{version}  {clock_time(order.at_ms)}  by {order.by}{mark}: {_summary(order, changes)}"
        fields = {"version": version, "number": order.number, "by": order.by, "at_ms": order.at_ms, "changes": changes}
        yield Report("policy_version", [line], fields)
    if not orders:
        yield Report("", ["this machine has no record of any policy"])


def _summary(order: PolicyOrder, changes: list[str] | None) -> str:
    """Describe one entry of the history. ``changes`` is None if there is no earlier policy to compare with."""
    if not order.text:
        return "no policy, everything is allowed"
    if changes is None:
        return "the earliest known version"
    if not changes:
        return "no change in permissions"
    summary = "; ".join(changes[:CHANGES_PER_HISTORY_LINE])
    omitted = len(changes) - CHANGES_PER_HISTORY_LINE
    return f"{summary}; and {omitted:,} more" if omitted > 0 else summary


@network_command(
    "policy diff",
    "show which permissions a policy would add or remove, as in 'diff new.toml' or 'diff VERSION VERSION'",
    Argument(
        "one",
        "a policy file, a version from 'zmesh policy history', or 'observed' for the policy of the dry run (default: "
        f"{DEFAULT_FILE})",
        "NEW",
        user_path,
        {"nargs": "?", "default": DEFAULT_FILE},
    ),
    Argument(
        "other",
        "with two arguments, compare the first with the second, instead of with the enforced policy",
        "NEWER",
        user_path,
        {"nargs": "?"},
    ),
)
async def diff(context: CommandContext, one: Path, other: Path | None) -> Reports:
    async def text_of(named: Path) -> bytes:
        is_version = re.fullmatch(f"observed|[0-9a-fA-F]{{{VERSION_CHARS}}}", named.name)
        if is_version and not await asyncio.to_thread(named.exists):
            return await _text_of(context, named.name)
        return await asyncio.to_thread(read_file, named)

    if other is not None:
        old = await text_of(one)
        new = await text_of(other)
        about = f"from {one.name} to {other.name}"
    else:
        await context.wait_for_sync()
        status = await context.network.policy_status()
        old = _enforced_text(status).encode()
        new = await text_of(one)
        about = f"from {'the policy in force' if old else 'no policy'} to {one.name}"
    changes = await _changes(old, new)
    yield Report("", [f"# {about}"], beside_output=True)
    yield Report("policy_changes", changes or ["both policies grant the same permissions"], {"changes": changes})


@network_command(
    "policy undo",
    "roll back to the previous policy, or to an earlier version",
    Argument(
        "version", "a version from 'zmesh policy history' (default: the previous one)", "VERSION", str, {"nargs": "?"}
    ),
)
async def undo(context: CommandContext, version: str | None) -> Reports:
    if version is not None:
        text = await _text_of(context, version)
    else:
        orders = await _history(context)
        text = orders[1].text if len(orders) > 1 else NO_POLICY
    if not text:
        raise UsageError(
            "there is no such earlier policy to roll back to: to allow everything, run 'zmesh policy remove'"
        )
    name = version_of(text)
    for report in await _distribute(context, text, source=f"version {name}", outcome=f"version {name} is in force"):
        yield report


# -- questions ---------------------------------------------------------------------------------------------------------


def explain_on_disk(settings: ClientSettings, words: Sequence[str], file: Path | None) -> list[Report] | None:
    """Answer from a file, or from the policy stored on this machine. None if only the mesh knows the named node."""
    from zmesh.security.policy.parser import read_policy
    from zmesh.security.policy.sentences import ask_policy, is_named, parse_sentence

    if file is not None:
        text = read_file(file)
    else:
        config = settings.network_config()
        text = keystore_of(config).policy()
        if not text:
            return [Report("", [ALL_ALLOWED])]
    policy = read_policy(text, str(file or DEFAULT_FILE), is_signed=file is None)
    sentence = parse_sentence(" ".join(words), policy)
    if file is None and not is_named(sentence.who, policy):
        return None
    return [answer_report(sentence, ask_policy(policy, sentence))]


@network_command(
    "policy explain",
    "show which policy rule allows an action, or which rule is missing, as in 'explain planners ask summarize'",
    Argument(
        "words",
        "who does what, as in 'planners ask summarize' (ask means call); quote patterns that contain >",
        "WORD",
        str,
        {"nargs": "+"},
    ),
    Argument("--file", "use this policy file instead of the enforced policy", "FILE", user_path),
    on_disk=explain_on_disk,
)
async def explain(context: CommandContext, words: Sequence[str], file: Path | None = None) -> Reports:
    """Explain a decision. ``file`` is only given at the prompt: in a shell, ``explain_on_disk`` handles it."""
    from zmesh.security.policy.parser import read_policy
    from zmesh.security.policy.sentences import ask_policy, parse_sentence

    if file is not None:
        policy = await asyncio.to_thread(lambda: read_policy(read_file(file), str(file)))
        sentence = parse_sentence(" ".join(words), policy)
        yield answer_report(sentence, ask_policy(policy, sentence))
        return
    await context.wait_for_sync()
    yield answer_report(*context.network.explain_policy(" ".join(words)))


def answer_report(sentence: PolicySentence, answer: PolicyAnswer) -> Report:
    """The policy's answer, and the rules that it is based on."""
    lines = [str(replace(sentence, is_allowed=answer.is_allowed))]
    extent = "" if answer.is_allowed else " allows some of it"
    for grant in answer.grants:
        lines.append(f"  {grant.key}{extent}: {grant}")
    if answer.missing:
        lines.append(f"  this line would allow it: {answer.missing}")
    fields = {"who": sentence.who, "act": str(sentence.act), "target": sentence.target, **msgspec.to_builtins(answer)}
    return Report("policy_answer", lines, fields)
