"""``zmesh jobs``: the jobs of the mesh, with their steps, questions and results.

A job is a stored call that survives crashes. Each run of its function is an *attempt*, and each recorded part of it is
a *step*. A job is *asking* while it waits for a user's answer to its *question*. Its *obstacle* is the reason why it
cannot continue. The commands use ``ClientJobs``, as the gateway does, and only parse arguments and format the results.

A ``ClientJob`` is a handle to one job. In a status, ``starts`` is the number of attempts so far.
"""

from __future__ import annotations

import asyncio
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import aclosing
from datetime import timedelta
from typing import TYPE_CHECKING, Final, Unpack

import msgspec

import zmesh
from zmesh.base.config import nearest
from zmesh.base.model import MessagePriority, clean
from zmesh.errors import (
    HandlerFailed,
    MinorityPartition,
    PeerError,
    RequestTimeout,
    UnknownJob,
    UsageError,
    WrongJobState,
)
from zmesh.frontend.schemas import alternatives, linked
from zmesh.tools.commands.functions import check_job_files, members_of, result_report, type_name
from zmesh.tools.framework.console import Report
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.framework.json_arguments import arguments_json
from zmesh.tools.framework.options import SWITCH, Argument, Reports, check_utf_8, network_command, whole_number
from zmesh.tools.framework.output import clock_time, payload_text, table
from zmesh.tools.framework.times import past_time
from zmesh.tools.framework.value_parser import Schema, arguments_of, ignored_fields, parse_assignment

if TYPE_CHECKING:
    from zmesh import JobAttempt, JobCounts, JobSchedule, JobState, JobStatus, JobStep
    from zmesh.gateway.services.jobs import BulkAction, ClientFilters, ClientJob, ClientJobs

# These repeat the values of ``JobState``, so that the command's help need not import it.
STATES: Final = ("queued", "running", "asking", "done", "failed", "cancelled", "blocked")
DEFAULT_COUNT: Final = 20
# This many jobs are read at once.
PAGE_SIZE: Final = 1000
# A step that takes longer than this is shown in hours, minutes and seconds.
LONG_DURATION_S: Final = 100.0
# In a list, a question or an error is cut to this length.
MAX_REMARK_CHARS: Final = 60
# ``jobs show`` prints this many records from the end of a job's log.
LOG_RECORDS: Final = 20
# The error about an ambiguous id names at most this many jobs.
MAX_CANDIDATES: Final = 10
# An abbreviated id needs this many characters, except in ``jobs show``.
MIN_PREFIX_CHARS: Final = 4
_RANDOM_ID: Final = re.compile("[0-9a-f-]{32,}")
# An answer is parsed like the argument of a function whose only parameter has this name.
ANSWER: Final = "answer"
# How often the search for a job is retried while the Raft store is unavailable.
RETRY_INTERVAL_S: Final = 0.5


def _state(word: str) -> JobState:
    state = word.strip().lower()
    if state == "canceled":
        state = "cancelled"
    if state not in STATES:
        raise UsageError(f"{word!r:.60} is not a job state{nearest(state, STATES)}")
    return zmesh.JobState(state)


def _position(word: str) -> int:
    return 0 if word == "0" else whole_number(word)


JOB: Final = Argument("job_id", "the job id, or its beginning", "ID", lambda word: check_utf_8(word).strip())
FUNCTION: Final = Argument("--function", "the job's function, if several have a job with this id", "NAME")
FILTERS: Final = (
    Argument("--state", "only the jobs in this state", "|".join(STATES), _state),
    Argument("--since", "only jobs spawned since this time: 2h, yesterday, 14:30, 2026-05-31", "TIME", past_time),
    Argument("--until", "only jobs spawned before this time", "TIME", past_time),
)
JOB_OR_FILTERS: Final = (
    msgspec.structs.replace(JOB, options={"nargs": "?"}),
    Argument(
        "--all",
        "all jobs that match the filters, of which at least one is required",
        options=SWITCH | {"dest": "every"},
    ),
    Argument("--function", "only the jobs of this function", "NAME"),
    *FILTERS,
    Argument("--dry-run", "with --all: only count the jobs", options=SWITCH),
)


# -- finding a job -----------------------------------------------------------------------------------------------------


async def _jobs(context: CommandContext) -> ClientJobs:
    await context.wait_for_sync()
    from zmesh.gateway.services.jobs import ClientJobs

    return ClientJobs(context.rights)


async def _find_job(
    context: CommandContext, reference: str, named_function: str | None, *, any_prefix: bool = False
) -> ClientJob:
    """Find a job by its id, or by the beginning of its id.

    Without ``any_prefix``, only random ids can be abbreviated. Abbreviating an id that a user has chosen is unsafe:
    once the job ``order-1`` has expired, a command for it would act on ``order-12``.
    """
    function, job_id = _split_reference(reference, named_function)
    jobs = await _jobs(context)
    try:
        return await jobs.job(job_id, function)
    except UnknownJob:
        found = await jobs.list(function, id_prefix=job_id, limit=MAX_CANDIDATES + 1)
        if not found:
            raise
    except UsageError as error:
        if error.case == "ambiguous_job":
            raise UsageError(f"{error}, with --function NAME") from None
        raise

    # No job has exactly this id, but the ids in ``found`` begin with it.
    if len(found) == 1:
        only = found[0]
        is_safe_abbreviation = len(job_id) >= MIN_PREFIX_CHARS and _RANDOM_ID.fullmatch(only.id)
        if any_prefix or is_safe_abbreviation:
            return await jobs.job(only.id, only.function)
    raise _incomplete_id_error(job_id, found)


def _split_reference(reference: str, named_function: str | None) -> tuple[str | None, str]:
    """Return a job's function and id. Without --function, accept FUNCTION/ID, as a job's parent is printed."""
    function, _, job_id = reference.partition("/")
    if named_function is None and function and job_id and "/" not in job_id:
        return function, job_id
    return named_function, reference


def _incomplete_id_error(job_id: str, found: Sequence[JobStatus]) -> UnknownJob:
    candidates = ", ".join(
        f"{status.id} ({status.function}, {status.state.value})" for status in found[:MAX_CANDIDATES]
    )
    if len(found) == 1:
        return UnknownJob(f"job {job_id!r} was not found: if you mean {candidates}, give its whole id")
    more = " and others" if len(found) > MAX_CANDIDATES else ""
    return UnknownJob(f"several job ids begin with {job_id!r}, so give more of the id: {candidates}{more}")


# -- listing jobs ------------------------------------------------------------------------------------------------------


@network_command(
    "jobs list",
    "count the jobs of each function, and list the newest; 'zmesh jobs' does the same",
    Argument("function", "only the jobs of this function", "FUNCTION", options={"nargs": "?"}),
    Argument("--function", "the same as FUNCTION", "NAME", options={"dest": "named"}),
    *FILTERS,
    Argument("--count", f"list N jobs (default: {DEFAULT_COUNT})", "N", whole_number, {"default": DEFAULT_COUNT}),
)
async def list_jobs(
    context: CommandContext, function: str | None, named: str | None, count: int, **filters: Unpack[ClientFilters]
) -> Reports:
    # The function can be given by position, or with --function, whose value is in ``named``.
    function = _one_function(function, named)
    jobs = await _jobs(context)
    all_counts = await jobs.counts()
    counts = [counted for counted in all_counts if function in (None, counted.function)]
    for report in _count_reports(counts):
        yield report

    listed = 0
    # An empty cursor starts at the newest job.
    before = ""
    while listed < count:
        page = await jobs.list(function, limit=min(PAGE_SIZE, count - listed), before=before, **filters)
        if page and not listed:
            # An empty line separates the jobs from the counts.
            yield Report("", [""], beside_output=True)
        for line, status in zip(table([_row(status) for status in page]), page, strict=True):
            yield Report("job", [line], msgspec.to_builtins(status))
        listed += len(page)
        if len(page) < PAGE_SIZE:
            break
        before = page[-1].cursor

    total = _total_in_state(counts, filters.get("state"))
    is_cut_off = listed == count and count < total
    is_unknown_function = bool(all_counts) and not counts
    if is_cut_off:
        # The total includes the jobs outside the period.
        more = "there may be" if _has_period(filters) else f"{total - listed:,}"
        yield Report("", [f"{more} more: use --count N to list them"], beside_output=True)
    elif function is not None and is_unknown_function:
        yield Report("", [f"{function!r} has no jobs{nearest(function, [counted.function for counted in all_counts])}"])
    elif not listed:
        yield Report("", [_no_jobs_line(filters)], beside_output=True)


def _total_in_state(counts: Sequence[JobCounts], state: JobState | str | None) -> int:
    """Count the jobs in one state, or in all. ``JobCounts`` has a field for each state."""
    states = [state] if state else STATES
    return sum(getattr(counted, name) for counted in counts for name in states)


def _has_period(filters: ClientFilters) -> bool:
    return bool(filters.get("since") or filters.get("until"))


def _no_jobs_line(filters: ClientFilters) -> str:
    state = filters.get("state")
    line = f"no {state} jobs" if state else "no jobs"
    if _has_period(filters):
        line += " were spawned in that period"
    elif not state:
        line += ": start one with 'zmesh call --spawn FUNCTION'"
    return line


def _one_function(positional: str | None, named: str | None) -> str | None:
    if named is not None and positional not in (None, named):
        raise UsageError(f"two functions were given, {positional!r:.100} and {named!r:.100}: name only one")
    return positional if named is None else named


def _count_reports(counts: Sequence[JobCounts]) -> Iterator[Report]:
    for counted in counts:
        by_state = {state: getattr(counted, state) for state in STATES}
        parts = {state: f"{number:,} {state}" for state, number in by_state.items() if number}
        if counted.delayed:
            parts["queued"] += f" ({counted.delayed:,} delayed)"
        numbers = ", ".join(parts.values())
        noun = "worker" if counted.workers == 1 else "workers"
        lines = [f"{counted.function}: {numbers or 'no jobs'}; {counted.workers:,} {noun}"]
        if counted.obstacle:
            lines.append(f"  ! {counted.obstacle}")
        yield Report("job_counts", lines, msgspec.to_builtins(counted))


def _row(status: JobStatus) -> list[str]:
    return [status.id, status.function, status.state.value, clock_time(status.created_ms), _brief(_remark(status))]


def _brief(text: str) -> str:
    line = clean(" ".join(text.split()))
    return line if len(line) <= MAX_REMARK_CHARS else f"{line[: MAX_REMARK_CHARS - 3]}..."


def _remark(status: JobStatus) -> str:
    """The most important fact about a job besides its state."""
    if status.obstacle:
        return status.obstacle.partition(":")[0]
    if status.question:
        return status.question
    if status.error_type and status.state != "running":
        return _error(status)
    if status.wakes_ms:
        label = "sleeps until" if status.starts else "due at"
        return f"{label} {clock_time(status.wakes_ms)}"
    return "" if status.has_ended else _progress(status)


def _error(status: JobStatus | JobAttempt) -> str:
    return f"{status.error_type}: {status.error_text}".removesuffix(": ")


def _progress(status: JobStatus) -> str:
    if status.fraction is None:
        return status.text
    return f"{status.fraction:.0%} {status.text}"


# -- showing one job ---------------------------------------------------------------------------------------------------


@network_command(
    "jobs show",
    "show a job's status, steps, children, attempts and log, and its result, traceback or request for input",
    JOB,
    FUNCTION,
)
async def show(context: CommandContext, job_id: str, function: str | None) -> Reports:
    job = await _find_job(context, job_id, function, any_prefix=True)
    status = job.status_at_lookup
    steps = await job.steps()
    data: bytes | None
    if status.state == "done":
        data_label = "result"
        data = await job.result_json()
    else:
        data_label = "arguments"
        data = await job.arguments_json()

    facts = {**_facts(status), data_label: payload_text(data or b"")}
    lines = table([row for label, text in facts.items() for row in _wrapped(label, text)])
    if steps:
        lines += ["", *table([_step_row(step) for step in steps])]
    children = await job.children()
    if children:
        lines += ["", "children:", *table([_row(child) for child in children[-DEFAULT_COUNT:]])]
        if len(children) > DEFAULT_COUNT:
            lines.append(f"{len(children) - DEFAULT_COUNT:,} more: use --json to list them")
    attempts = await job.attempts()
    lines += _attempt_lines(attempts)
    if advice := list(_advice(status, function)):
        lines += ["", *advice]

    fields = {**msgspec.to_builtins(status), "steps": msgspec.to_builtins(steps)}
    fields["attempts"] = msgspec.to_builtins(attempts)
    fields["children"] = msgspec.to_builtins(children)
    fields[data_label] = result_report(data_label, {}, data).fields[data_label] if data else data
    yield Report("job", lines, fields)


def _wrapped(label: str, text: str) -> Iterator[list[str]]:
    """The table rows for one fact. Only the first has the label, so that a further line cannot pose as another fact."""
    for number, line in enumerate(text.splitlines()):
        yield ["" if number else label, line]


def _facts(status: JobStatus) -> dict[str, str]:
    """The facts that ``jobs show`` prints, by label. An empty one is not printed."""
    where = f" on {status.node}" if status.node and status.state not in ("queued", "blocked") else ""
    runs = f", run {status.starts}" if status.starts > 1 else ""
    spawner = f"token {status.owner} at {status.caller}" if status.owner else status.caller
    change_label = "ended" if status.has_ended else "changed"
    return {
        "job": status.id,
        "function": status.function,
        "parent": status.parent,
        "state": f"{status.state.value}{where}{runs}",
        "stuck": status.obstacle,
        "progress": "" if status.state == "done" else _progress(status),
        "question": status.question,
        "last answer": status.complaint,
        "priority": "" if status.priority is MessagePriority.NORMAL else status.priority.name.lower(),
        "start time": clock_time(status.start_ms) if status.start_ms else "",
        "time limit": f"{status.time_limit_s:g} s" if status.time_limit_s else "",
        "resumes": clock_time(status.wakes_ms) if status.wakes_ms and status.starts else "",
        "error": _error(status),
        "spawned": f"{clock_time(status.created_ms)} by {spawner}",
        change_label: clock_time(status.changed_ms),
        "tags": ", ".join(f"{name}={value}" for name, value in status.tags.items()),
        "trace": status.trace_id,
    }


def _step_row(step: JobStep) -> list[str]:
    name = clean(step.name)[:MAX_REMARK_CHARS]
    return [clock_time(step.began_ms), step.kind, name, step.node, _duration(step), _brief(step.result)]


def _duration(work: JobStep | JobAttempt) -> str:
    took_s = max(0, work.ended_ms - work.began_ms) / 1000
    return f"{took_s:.3f} s" if took_s < LONG_DURATION_S else str(timedelta(seconds=round(took_s)))


def _attempt_lines(attempts: Sequence[JobAttempt]) -> Iterator[str]:
    """The attempts, and the latest log and traceback. The job's own text is indented, so it cannot pose as a fact."""
    if attempts:
        yield from ["", "attempts:", *table([_attempt_row(attempt) for attempt in attempts])]
    logged = next((attempt for attempt in reversed(attempts) if attempt.log), None)
    if logged is not None:
        cut = f" (the last {LOG_RECORDS} records; --json has more)" if len(logged.log) > LOG_RECORDS else ""
        yield from ["", f"log of attempt {logged.number}{cut}:"]
        for record in logged.log[-LOG_RECORDS:]:
            first, *others = record.message.splitlines() or [""]
            yield f"  {clock_time(record.time_ms)} {record.level} {record.logger}: {first}"
            yield from (f"    {line}" for line in others)
    failed = next((attempt for attempt in reversed(attempts) if attempt.traceback), None)
    if failed is not None:
        yield from ["", f"traceback of attempt {failed.number}:"]
        yield from (f"  {line}" for line in failed.traceback.splitlines())


def _attempt_row(attempt: JobAttempt) -> list[str]:
    return [
        str(attempt.number),
        clock_time(attempt.began_ms) if attempt.began_ms else "",
        attempt.outcome,
        attempt.node,
        _duration(attempt) if attempt.began_ms and attempt.ended_ms else "",
        _brief(_error(attempt).removeprefix(": ")),
    ]


def _advice(status: JobStatus, function: str | None) -> Iterator[str]:
    """Tell the user which command lets this job continue."""
    # These arguments identify the job in the suggested command.
    id_args = ["--function", function] if function else []
    if status.id.startswith("-"):
        id_args.append("--")
    id_args.append(status.id)
    if status.state == "asking":
        schema = status.schema or {}
        words = [f"{name}=..." for name in schema.get("required", ())]
        if not words:
            words = ["yes|no" if _is_bool(schema) else "VALUE"]
        yield f"expected answer: {type_name(schema)}"
        yield from members_of(schema, 1)
        yield f"answer it with: zmesh jobs answer {shlex.join(id_args)} {' '.join(words)}"
    elif status.state == "blocked":
        yield "to resume it as it was, start a worker with the earlier code: the job then continues by itself"
        yield f"to continue with the present code, which may repeat an effect: zmesh jobs unblock {shlex.join(id_args)}"
    elif status.state in ("failed", "cancelled"):
        yield f"retry it from its recorded steps with: zmesh jobs retry {shlex.join(id_args)}"


def _is_bool(schema: Schema) -> bool:
    return schema.get("type") == "boolean"


# -- results and output ------------------------------------------------------------------------------------------------


async def _find_job_with_retries(context: CommandContext, job_id: str, function: str | None) -> tuple[ClientJob, float]:
    """Find a job, and retry while the store is unavailable, as ``Job.result`` does. Also returns the time left."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + context.timeout_s
    left_s = context.timeout_s
    while True:
        try:
            return await _find_job(context, job_id, function), left_s
        except MinorityPartition:
            left_s = round(deadline - clock() - RETRY_INTERVAL_S, 1)
            if left_s <= 0:
                raise
        await asyncio.sleep(RETRY_INTERVAL_S)


@network_command("jobs result", "wait for a job to finish, and print its result as 'zmesh call' does", JOB, FUNCTION)
async def result(context: CommandContext, job_id: str, function: str | None) -> Reports:
    job, left_s = await _find_job_with_retries(context, job_id, function)
    try:
        data = await job.result_json(left_s)
    except RequestTimeout as error:
        raise RequestTimeout(f"{error} (to wait longer, use 'zmesh jobs result --timeout SECONDS')") from None
    except HandlerFailed as error:
        yield Report("", [f"for the traceback, run: zmesh jobs show {shlex.quote(job.id)}"], beside_output=True)
        raise PeerError(f"{job.function} raised {error.error_type}: {error.error_text}".removesuffix(": ")) from None
    described = await context.network.functions(job.function)
    yield result_report("result", described[0].result if described else {}, data)


@network_command(
    "jobs output",
    "print what a job has emitted, and follow it until the job has finished",
    JOB,
    FUNCTION,
    Argument("--after", "start after the item at this position", "N", _position, {"default": 0}),
    is_endless=True,
)
async def output(context: CommandContext, job_id: str, function: str | None, after: int) -> Reports:
    job, _ = await _find_job_with_retries(context, job_id, function)
    async with aclosing(job.stream(after)) as items:
        async for item in items:
            json = msgspec.json.encode(item.value)
            text = f"! superseded: {', '.join(map(str, item.supersedes))}" if item.supersedes else json.decode()
            fields = msgspec.structs.asdict(item) | dict(result_report("value", {}, json).fields)
            yield Report("job_output", [f"{item.position}  {item.step or '-'}  {text}"], fields)


# -- answering a question ----------------------------------------------------------------------------------------------


@network_command(
    "jobs answer",
    "send input to a job that is waiting for it",
    JOB,
    Argument(
        "words",
        "the answer, or NAME=VALUE for each of its fields; @FILE reads a value from a file, @- from standard input",
        "VALUE",
        options={"nargs": "+"},
    ),
    FUNCTION,
    Argument(
        "--question",
        "the question_id from 'jobs show --json'; the command fails if the job has moved on to another question",
        "ID",
    ),
    Argument("--early", "store the answer even if the job has not asked yet; needs --question", options=SWITCH),
    files=lambda arguments: _files_of_answer(arguments["words"]),
)
async def answer(
    context: CommandContext,
    job_id: str,
    words: Sequence[str],
    files: Mapping[str, bytes],
    function: str | None,
    question: str | None,
    early: bool,
) -> Reports:
    if early and not question:
        raise UsageError("--early needs --question ID, with the id that the job passes to input()")
    check_job_files(files)
    job = await _find_job(context, job_id, function)
    status = job.status_at_lookup
    if early and question != status.question_id:
        yield await _answer_early(job, question, words, files)
        return

    if status.state != "asking":
        advice = "" if status.has_ended else ". Answer when 'zmesh jobs show' has its question, or use --early"
        raise WrongJobState(f"job {job.id!r} is not waiting for input: it is {status.state.value}{advice}")
    value = answer_of(job.function, status.schema or {}, words, files)
    if warnings := ignored_fields(status.schema or {}, value):
        yield Report("", warnings, beside_output=True, is_for_logs=True)
    data = arguments_json(value)
    await job.answer_json(data, question or status.question_id)
    line = f"answered {status.question!r:.200} with {payload_text(data)}"
    yield Report("job_answered", [line], {"function": job.function, "id": job.id, "question_id": status.question_id})


async def _answer_early(
    job: ClientJob, question: str | None, words: Sequence[str], files: Mapping[str, bytes]
) -> Report:
    # The job has not asked yet, so the answer's type is unknown. Words of the form NAME=VALUE suggest an object.
    schema: Schema = {"type": "object"} if parse_assignment(words[0]).name else {}
    data = arguments_json(answer_of(job.function, schema, words, files))
    await job.answer_json(data, question, early=True)
    line = f"stored the answer {payload_text(data)} to the question {question!r}"
    return Report("job_answered", [line], {"function": job.function, "id": job.id, "question_id": question})


def _files_of_answer(words: Sequence[str]) -> list[str]:
    """The paths of each ``@FILE``. They are read before the answer's type is known."""
    assignments = [parse_assignment(ANSWER + word if word.startswith(":=") else word) for word in words]
    return [assignment.text for assignment in assignments if assignment.is_file]


def answer_of(function: str, schema: Schema, words: Sequence[str], files: Mapping[str, bytes]) -> object:
    """Parse the words of an answer into a value of the type that ``schema`` describes.

    NAME=VALUE sets a field only if the type is an object. For a string, several words are joined with spaces.
    """
    # Resolve each ``$ref``, and collect the JSON types that the answer may have.
    answer_schema = linked(schema)
    kinds = {member.get("type") for member in alternatives(answer_schema)} - {"null"}
    if kinds == {"string"} and len(words) > 1:
        # A leading @ normally names a file, so users write @@ for a literal one.
        return " ".join(word.removeprefix("@") if word.startswith("@@") else word for word in words)
    assignments = [parse_assignment(_as_argument(word, has_fields="object" in kinds)) for word in words]
    parameters = {"type": "object", "properties": {ANSWER: answer_schema}}
    return arguments_of(function, parameters, assignments, files)[ANSWER]


def _as_argument(word: str, *, has_fields: bool) -> str:
    """Rewrite a word for the parser of ``zmesh call``, as if for a function whose only parameter is ``answer``.

    So ``size=3`` becomes ``answer.size=3``, ``:=[1]`` becomes ``answer:=[1]``, and ``yes`` becomes ``answer=yes``.
    """
    if has_fields and parse_assignment(word).name:
        return f"{ANSWER}.{word}"
    if word.startswith(":="):
        return ANSWER + word
    return f"{ANSWER}={word}"


# -- cancelling, retrying and unblocking -------------------------------------------------------------------------------


def _check_selection(job_id: str | None, every: bool, dry_run: bool, filters: ClientFilters) -> None:
    """Require either an id or --all. A missing id may be a script's empty variable, so it never means all jobs."""
    if job_id is None and not every:
        raise UsageError("give a job's ID, or --all with --function, --state, --since or --until")
    if job_id is not None and (every or dry_run or any(filters.values())):
        raise UsageError("an ID cannot be combined with --all, --state, --since, --until or --dry-run")


async def _change_all(
    context: CommandContext,
    action: BulkAction,
    function: str | None,
    dry_run: bool,
    filters: ClientFilters,
    *,
    children: bool = True,
) -> list[Report]:
    from zmesh.functions.jobs.queries.filters import unknown_function_warning  # 'zmesh --help' does not need it.

    jobs = await _jobs(context)
    counts = await jobs.change_all(action, function, dry_run=dry_run, children=children, **filters)
    outcome = "retried" if action == "retry" else "cancelled"
    verb = f"would {action}" if dry_run else outcome
    lines = [f"{verb} {count:,} {'job' if count == 1 else 'jobs'} of {name}" for name, count in counts.items()]
    if not lines:
        state = filters.get("state") or ("failed" if action == "retry" else "unfinished")
        lines = [f"no {state} jobs match"]
    fields: dict[str, object] = {"count": sum(counts.values()), "functions": counts, "dry_run": dry_run}
    reports = []
    if function is not None and not counts:
        warning = unknown_function_warning(function, [counted.function for counted in await jobs.counts()])
        if warning:
            fields["warning"] = warning
            reports.append(Report("", [f"warning: {warning}"], beside_output=True, is_for_logs=True))
    return [*reports, Report(f"jobs_{outcome}", lines, fields)]


@network_command(
    "jobs cancel",
    "cancel a job, or all unfinished jobs that match, with the jobs that they have spawned",
    *JOB_OR_FILTERS,
    Argument("--children", "also cancel the jobs that it has spawned, and theirs; this is the default", options=SWITCH),
    Argument("--no-children", "leave the jobs that it has spawned running", options=SWITCH),
)
async def cancel(
    context: CommandContext,
    job_id: str | None,
    every: bool,
    function: str | None,
    dry_run: bool,
    children: bool,
    no_children: bool,
    **filters: Unpack[ClientFilters],
) -> Reports:
    _check_selection(job_id, every, dry_run, filters)
    if children and no_children:
        raise UsageError("--children and --no-children contradict each other: give only one")
    if job_id is None:
        for report in await _change_all(context, "cancel", function, dry_run, filters, children=not no_children):
            yield report
        return
    job = await _find_job(context, job_id, function)
    was_open = await job.cancel(children=not no_children)
    state = (await job.status()).state.value
    line = f"cancelled job {job.id!r}" if was_open else f"job {job.id!r} had already finished: it is {state}"
    if not (was_open or no_children or state == "done"):
        line += ", and none of its descendants is left running"
    yield Report(
        "job_cancelled", [line], {"function": job.function, "id": job.id, "was_open": was_open, "state": state}
    )


@network_command(
    "jobs retry",
    "retry a failed, cancelled or blocked job, or all failed jobs that match; recorded steps are not repeated",
    *JOB_OR_FILTERS,
)
async def retry(
    context: CommandContext,
    job_id: str | None,
    every: bool,
    function: str | None,
    dry_run: bool,
    **filters: Unpack[ClientFilters],
) -> Reports:
    _check_selection(job_id, every, dry_run, filters)
    if job_id is None:
        for report in await _change_all(context, "retry", function, dry_run, filters):
            yield report
        return
    job = await _find_job(context, job_id, function)
    await job.retry()
    obstacle = (await job.status()).obstacle
    lines = [f"retrying job {job.id!r} from its recorded steps"]
    if obstacle:
        lines.append(f"! {obstacle}")
    yield Report("job_retried", lines, {"function": job.function, "id": job.id, "obstacle": obstacle})


@network_command(
    "jobs unblock", "let a blocked job continue with the present code, which may repeat an effect", JOB, FUNCTION
)
async def unblock(context: CommandContext, job_id: str, function: str | None) -> Reports:
    job = await _find_job(context, job_id, function)
    await job.unblock()
    line = f"job {job.id!r} continues with the present code"
    yield Report("job_unblocked", [line], {"function": job.function, "id": job.id})


# -- schedules ---------------------------------------------------------------------------------------------------------


@network_command("jobs schedules", "list the cron schedules, with their next and last runs")
async def schedules(context: CommandContext) -> Reports:
    jobs = await _jobs(context)
    found = await jobs.schedules()
    for line, schedule in zip(table([_schedule_row(schedule) for schedule in found]), found, strict=True):
        lines = [line, f"  ! {schedule.obstacle}"] if schedule.obstacle else [line]
        yield Report("job_schedule", lines, msgspec.to_builtins(schedule))
    if not found:
        line = "no schedules: declare one with @zmesh.function(durable=True, schedule='0 3 * * *')"
        yield Report("", [line], beside_output=True)


def _schedule_row(schedule: JobSchedule) -> list[str]:
    return [
        schedule.function,
        f"{schedule.cron} ({schedule.timezone})",
        f"next {clock_time(schedule.next_ms) if schedule.next_ms else 'unknown'}",
        f"last {clock_time(schedule.last_ms)}" if schedule.last_ms else "no run yet",
        schedule.last_state or "",
        schedule.last_job_id,
        f"{schedule.skipped:,} skipped" if schedule.skipped else "",
    ]
