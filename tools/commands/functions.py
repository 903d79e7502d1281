"""``zmesh functions``, which describes the functions of the mesh, and ``zmesh call``, which calls one.

Both work from a function's JSON schemas, so they need none of its code. ``framework/value_parser.py`` turns the typed
words into arguments. ``linked`` resolves the ``$ref`` entries of a schema, and ``alternatives`` splits a union.

Commands yield ``Report(event, lines, fields)``: lines for people, and an event name with fields for ``--json``. Hints
have no event name. ``beside_output`` sends them to standard error if that is a terminal, and ``is_for_logs`` always.
"""

from __future__ import annotations

import base64
import contextlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

import msgspec

import zmesh.security
from zmesh.base.model import Capability, Choice, MessagePriority
from zmesh.errors import (
    HandlerFailed,
    InvalidArguments,
    MessageTooLarge,
    PeerError,
    RequestTimeout,
    UnknownAgent,
    UnknownFunction,
    UsageError,
)
from zmesh.frontend.schemas import alternatives, linked
from zmesh.tools.framework.console import Report
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.framework.json_arguments import arguments_json
from zmesh.tools.framework.options import SWITCH, Argument, Reports, network_command, seconds
from zmesh.tools.framework.output import clock_time, warning_reports
from zmesh.tools.framework.times import future_time
from zmesh.tools.framework.value_parser import (
    Assignment,
    Schema,
    arguments_of,
    ignored_fields,
    is_bytes,
    json_as_text_warnings,
    parse_assignment,
)

if TYPE_CHECKING:
    from zmesh import FunctionInfo
    from zmesh.gateway.services.jobs import ClientJob, SpawnOptions

# A description lists at most this many nodes, and this many values of an enumeration.
SHOWN_NODES: Final = 5
SHOWN_CHOICES: Final = 8
# This limit is twice what a job stores, because the whitespace of a JSON file is not stored.
MAX_JOB_FILE_BYTES: Final = 32 * 1024 * 1024
# The name of a type shows lists and dicts down to this depth.
NAMED_LEVELS: Final = 6
# The description of a function shows nested classes down to this depth.
SHOWN_LEVELS: Final = 4
# The prompt of a node prints only the size of a result that is this large.
PROMPT_BYTES: Final = 64 * 1024
# A call gets at least this long, even if the wait for its worker has used up the timeout.
MIN_TIMEOUT_S: Final = 0.001
_WAIT_OPTION: Final = "--wait-for-ready to 'zmesh call'"
_WAIT_LONGER: Final = "to wait longer, use 'zmesh call --timeout SECONDS'"
_LIMITS: Final = ("minimum", "exclusiveMinimum", "maximum", "exclusiveMaximum", "minLength", "maxLength", "pattern")
_TYPE_NAMES: Final = {"string": "str", "integer": "int", "number": "float", "boolean": "bool", "null": "None"}


@network_command(
    "functions",
    "list the functions of the mesh, or describe one",
    Argument("name", "the function to describe", "NAME", options={"nargs": "?"}),
    listed_as="functions",
)
async def functions(context: CommandContext, name: str | None = None) -> Reports:
    if name is not None:
        info = await _fetch_description(context, name)
        yield Report("function", list(_description_lines(info)), _fields(info))
        return
    await context.wait_for_sync()
    found = await context.network.functions()
    for info in found:
        durable = "durable, " if info.durable else ""
        about = [f"{durable}on {_nodes(info)}", *info.description.splitlines()[:1]]
        yield Report("function", [signature_of(info), f"    {': '.join(about)}"], _fields(info))
    if not found:
        yield Report(
            "", ["no node serves any function: start a worker with 'zmesh-node --agent MODULE'"], beside_output=True
        )


def _delay(text: str) -> float:
    """Parse a delay. Unlike a timeout, it can be zero."""
    return 0.0 if re.fullmatch(r"0+(\.0*)? ?[smhd]?", text.strip()) else seconds(text)


@network_command(
    "call",
    "call a function, and print its result",
    Argument("name", "the name of the function, or FUNCTION@NODE to call it on one node or machine", "NAME"),
    Argument(
        "assignments",
        "NAME=VALUE, or positional values; @FILE reads a value from a file, @- from standard input",
        "ARGUMENT",
        parse_assignment,
        {"nargs": "*"},
    ),
    Argument(
        "--idle-timeout",
        "idle timeout: keep waiting while the function reports progress, and give up after this long without any",
        "SECONDS",
        seconds,
    ),
    Argument(
        "--wait-for-ready",
        "wait within the timeout until a worker is reachable, such as one that restarts or loads a model",
        options=SWITCH,
    ),
    Argument(
        "--spawn",
        "enqueue the call as a job instead of waiting for it, and print the job id; the function must be durable",
        options=SWITCH,
    ),
    Argument(
        "--id",
        "enqueue the job with this id, unless a job with the id already exists",
        "ID",
        options={"dest": "job_id"},
    ),
    Argument(
        "--priority",
        "with --spawn: low, normal, high or critical; queued jobs with a higher priority start first",
        "LEVEL",
        str.lower,
        {"choices": [level.name.lower() for level in MessagePriority]},
    ),
    # The arguments in a tuple are mutually exclusive.
    (
        Argument("--delay", "with --spawn: start the job after this delay, such as 90s, 15m or 2d", "DURATION", _delay),
        Argument(
            "--start-at",
            "with --spawn: start the job at this time, such as 14:30 or 'tomorrow 9am'",
            "TIME",
            future_time,
        ),
    ),
    Argument("--time-limit", "with --spawn: fail an attempt of the job that takes longer", "DURATION", seconds),
    files=lambda arguments: [word.text for word in arguments["assignments"] if word.is_file],
    listed_as="results",
)
async def call(
    context: CommandContext,
    name: str,
    assignments: Sequence[Assignment],
    files: Mapping[str, bytes],
    idle_timeout: float | None = None,
    *,
    wait_for_ready: bool = False,
    spawn: bool = False,
    job_id: str | None = None,
    priority: str | None = None,
    delay: float | None = None,
    start_at: datetime | None = None,
    time_limit: float | None = None,
) -> Reports:
    if spawn or job_id is not None:
        if wait_for_ready:
            raise UsageError("--wait-for-ready does not apply to jobs, which always wait for a worker: omit it")
        # This option causes only a warning, because released versions accept it.
        if idle_timeout is not None:
            line = "--idle-timeout does not apply to jobs: use --time-limit"
            yield Report("", [line], beside_output=True, is_for_logs=True)
        level = None if priority is None else MessagePriority[priority.upper()]
        options: SpawnOptions = {"priority": level, "delay_s": delay, "start_at": start_at, "time_limit_s": time_limit}
        reports = _spawn(context, name, assignments, files, job_id, options)
    else:
        job_flags = {"--priority": priority, "--delay": delay, "--start-at": start_at, "--time-limit": time_limit}
        for flag, value in job_flags.items():
            if value is not None:
                raise UsageError(f"{flag} applies only to jobs: add --spawn, or omit it")
        reports = _call(context, name, assignments, files, idle_timeout, wait_for_ready=wait_for_ready)
    async with contextlib.aclosing(reports):
        async for report in reports:
            yield report


async def _call(
    context: CommandContext,
    target: str,
    assignments: Sequence[Assignment],
    files: Mapping[str, bytes],
    idle_timeout: float | None,
    *,
    wait_for_ready: bool,
) -> Reports:
    """Call a function, and yield its result or its streamed items. ``target`` is FUNCTION or FUNCTION@NODE."""
    # The @ could also be part of the function's name. Only a complete registry can tell.
    if not context.has_agent(Capability(target)) and "@" in target:
        await context.wait_for_sync()
    to = msgspec.structs.replace(context.capability_of(target), choice=Choice.LEAST_OUTSTANDING)
    name = to.name
    info, timeout_s = await _describe_for_call(context, to, wait_for_ready=wait_for_ready)
    if info.stream and not context.is_shell:
        raise UsageError(
            f"{name} returns a stream, which could block this prompt: run 'zmesh call {target}' in a shell"
        )
    arguments = arguments_of(name, info.arguments, assignments, files)
    for warning in _argument_warnings(info.arguments, assignments, arguments):
        yield warning

    payload = arguments_json(arguments)
    timeouts: dict[str, Any]
    if info.stream or idle_timeout is not None:
        # The call may take any time, as long as items or progress reports keep arriving.
        timeouts = {"idle_timeout_s": idle_timeout or context.timeout_s}
    else:
        timeouts = {"timeout_s": timeout_s}
    options: dict[str, Any] = {**timeouts, "on_progress": context.show_progress, "wait_for_ready": wait_for_ready}
    try:
        async with context.agent() as agent:
            if not info.stream:
                answer = await agent.request(to, payload, **options)
                yield result_report("result", info.result, answer.payload)
                return
            async with agent.stream(to, payload, **options) as items:
                async for item in items:
                    yield result_report("item", info.result, item)
    except RequestTimeout as error:
        from zmesh.gateway.services.functions import describe_timeout

        worker = None if error.agent_id is None else context.network.registry.home_of(error.agent_id)
        limit_s = context.timeout_s if "timeout_s" in timeouts else None
        text = describe_timeout(name if worker is None else f"{name} on {worker}", error, limit_s)
        raise RequestTimeout(f"{text} ({_WAIT_LONGER})") from None
    except HandlerFailed as error:
        if error.error_type == "InvalidArguments":
            raise InvalidArguments(error.error_text) from None
        raise PeerError(f"{name} raised {error.error_type}: {error.error_text}".removesuffix(": ")) from None


async def _spawn(
    context: CommandContext,
    name: str,
    assignments: Sequence[Assignment],
    files: Mapping[str, bytes],
    job_id: str | None,
    options: SpawnOptions,
) -> Reports:
    """Start a job. Only its id goes to standard output, for scripts."""
    from zmesh.gateway.services.jobs import ClientJobs

    check_job_files(files)
    jobs = ClientJobs(context.rights)
    try:
        schema: Schema = (await _fetch_description(context, name)).arguments
    except UnknownFunction:
        # A job can be queued without a running worker, if the store already knows its function.
        stored_functions = [counts.function for counts in await jobs.counts()]
        if name not in stored_functions:
            _refuse_job_for_one_node(context, name)
            raise
        schema = _untyped_schema(name, assignments)
        line = (
            f"no worker of {name!r} is running: the job is queued, and its arguments will be validated when a worker "
            "starts"
        )
        yield Report("", [line], beside_output=True, is_for_logs=True)
    arguments = arguments_of(name, schema, assignments, files)
    for warning in _argument_warnings(schema, assignments, arguments):
        yield warning

    job = await jobs.spawn(name, arguments_json(arguments), job_id=job_id, **options)
    for report in _spawn_reports(name, job, has_start_time=options["start_at"] is not None):
        yield report


def _spawn_reports(name: str, job: ClientJob, *, has_start_time: bool) -> Iterator[Report]:
    """Report the job's id, with a hint if the job existed already or has a start time."""
    status = job.status_at_lookup
    state = status.state.value
    yield Report("job_spawned", [job.id], {"function": name, "id": job.id, "is_new": job.is_new, "state": state})
    if not job.is_new:
        yield Report("", [f"a job with this id already exists, and is {state}"], beside_output=True)
    elif status.start_ms > status.created_ms:
        yield Report("", [f"the job starts at {clock_time(status.start_ms)}"], beside_output=True)
    elif has_start_time:
        line = f"the start time {clock_time(status.start_ms)} has passed, so the job starts now"
        yield Report("", [line], beside_output=True, is_for_logs=True)


def _refuse_job_for_one_node(context: CommandContext, target: str) -> None:
    """Raise ``UsageError`` if ``target`` is FUNCTION@NODE, and that function is served."""
    to = context.capability_of(target)
    if to.node is not None and context.has_agent(Capability(to.name)):
        raise UsageError(f"a job runs on any free worker: omit '@{to.node}', or omit --spawn") from None


def _argument_warnings(schema: Schema, assignments: Sequence[Assignment], arguments: Mapping[str, Any]) -> list[Report]:
    return warning_reports(ignored_fields(schema, arguments) + json_as_text_warnings(schema, assignments, arguments))


def check_job_files(files: Mapping[str, bytes]) -> None:
    """Refuse files that are far too large for a job, before they are parsed on the node's event loop."""
    size = sum(map(len, files.values()))
    if size > MAX_JOB_FILE_BYTES:
        raise MessageTooLarge(
            f"the files have {size:,} bytes, but the limit for a job is 16 MiB: pass a reference to them"
        )


def _untyped_schema(name: str, assignments: Sequence[Assignment]) -> Schema:
    """A schema for a function without a worker: each word must name its parameter, which counts as untyped."""
    if not all(word.name for word in assignments):
        raise UsageError(
            f"no worker of {name!r} is running, so its parameter names are unknown: start one, or write each argument "
            "as NAME=VALUE"
        )
    names = (word.name.partition(".")[0].replace("-", "_") for word in assignments)
    return {"type": "object", "properties": {parameter: {} for parameter in names}}


async def _describe_for_call(
    context: CommandContext, to: Capability, *, wait_for_ready: bool
) -> tuple[FunctionInfo, float]:
    """Return the function's description, and the timeout that is left after any wait for a worker."""
    if not wait_for_ready:
        return await _fetch_description(context, to.name), context.timeout_s
    from zmesh.node.network import node_of

    async def describe() -> FunctionInfo:
        try:
            return await _fetch_description(context, to.name)
        except PeerError as error:
            if error.case != "no_description":
                raise
            raise UnknownFunction(str(error)) from None

    node = node_of(context.network)
    clock = node.plane.runtime.clock
    deadline = clock() + context.timeout_s
    try:
        async with context.agent() as agent:
            info = await node.agent_manager.sender.readiness_of(agent).run(to, describe, deadline)
    except RequestTimeout as error:
        raise RequestTimeout(f"{to.name}: {error} ({_WAIT_LONGER})") from None
    return info, max(deadline - clock(), MIN_TIMEOUT_S)


async def _fetch_description(context: CommandContext, name: str) -> FunctionInfo:
    """The description of a function. Raises ``Refused``, and ``UnknownFunction`` with the nearest names."""
    from zmesh.functions.catalog import unknown_function
    from zmesh.gateway.services.functions import denial_of
    from zmesh.node.network import functions_of

    # Check that the policy allows calling the function. None stands for this node's own roles.
    context.network.check_roles(None, zmesh.security.Act.ASK, name)
    if not context.has_agent(Capability(name)):
        await context.wait_for_sync()
    if found := await context.network.functions(name):
        return found[0]

    # There is no description. Find the most specific explanation.
    if denial := denial_of(context.network, name):
        raise denial
    if any("function" in agent.metadata for agent in context.network.registry.agents(capability=name)):
        text = f"the nodes that serve {name!r} are not responding: run 'zmesh doctor' to find out why"
        if starting := context.network.registry.table.who_is_starting():
            text = f"the nodes that serve {name!r} are not responding, but {starting}"
        raise PeerError(f"{text}. To wait for a worker, pass {_WAIT_OPTION}").with_case("no_description")
    if context.has_agent(Capability(name)):
        raise UnknownAgent(
            f"{name!r} is not a function, but a capability of agents that take bytes: use 'zmesh request {name} TEXT'"
        )
    if absent := functions_of(context.network).catalog.absent(name, _WAIT_OPTION):
        raise absent
    error = unknown_function(name, [info.name for info in await context.network.functions()])
    raise UnknownFunction(f"{error}{context.why_missing()}")


def result_report(event: str, schema: Schema, payload: bytes) -> Report:
    """The report of a result. A string or bytes are printed as they are, and everything else as JSON."""
    value = _decode_result(payload)
    if value is None and schema.get("type") == "null":
        return Report(event, fields={event: None})
    data = _output_bytes(value, payload, schema)
    if len(data) < PROMPT_BYTES:
        lines = data.decode(errors="backslashreplace").splitlines()
    else:
        lines = [f"{len(data):,} bytes"]
    return Report(event, lines, {event: value}, data=data)


def _decode_result(payload: bytes) -> object:
    """Decode a result's JSON. Returns its text instead if it is invalid, or cannot cross the command socket."""
    try:
        value = msgspec.json.decode(payload)
        # The command socket carries MessagePack, which has no room for very large integers, for example.
        msgspec.msgpack.encode(value)
    except msgspec.DecodeError, RecursionError, OverflowError:
        return payload.decode(errors="backslashreplace").rstrip("\n")
    return value


def _output_bytes(value: object, payload: bytes, schema: Schema) -> bytes:
    """Return what a pipe or file receives for a result. ``value`` is the decoded JSON ``payload``."""
    if not isinstance(value, str):
        return payload.rstrip(b"\n") + b"\n"
    # JSON represents bytes as a string in base64.
    if any(map(is_bytes, alternatives(linked(schema)))):
        with contextlib.suppress(ValueError):
            return base64.b64decode(value, validate=True)
    return value.removesuffix("\n").encode() + b"\n"


# -- descriptions ------------------------------------------------------------------------------------------------------


def _fields(info: FunctionInfo) -> dict[str, object]:
    return msgspec.structs.asdict(info)


def _nodes(info: FunctionInfo) -> str:
    more = f" and {len(info.nodes) - SHOWN_NODES} more" if len(info.nodes) > SHOWN_NODES else ""
    return ", ".join(info.nodes[:SHOWN_NODES]) + more


def signature_of(info: FunctionInfo) -> str:
    """The signature as Python would write it."""
    arguments = linked(info.arguments)
    parameters = ", ".join(_parameter(name, arguments) for name in arguments.get("properties", ()))
    result = type_name(info.result)
    if info.stream:
        result = f"Iterator[{result}]"
    return f"{info.name}({parameters}) -> {result}"


def _parameter(name: str, parent: Schema) -> str:
    schema = parent["properties"][name]
    declaration = f"{name}: {type_name(schema)}"
    if name in parent.get("required", ()):
        return declaration
    if "default" in schema:
        return f"{declaration} = {schema['default']!r:.60}"
    return f"{declaration} = ..."


def type_name(schema: object, outer: tuple[int, ...] = ()) -> str:
    """Write the type of a schema as a Python annotation.

    ``outer`` has the ids of the schemas around this one, so that a type that contains itself is not spelled out again.
    """
    if not isinstance(schema, dict):
        return "Any"
    if id(schema) in outer or len(outer) > NAMED_LEVELS:
        return "..."
    names = (_alternative_name(member, (*outer, id(schema))) for member in alternatives(linked(schema)))
    return " | ".join(dict.fromkeys(names))


def _alternative_name(schema: Schema, outer: tuple[int, ...]) -> str:
    """Write one alternative of a union as a Python annotation."""
    choices = [schema["const"]] if "const" in schema else schema.get("enum")
    if choices:
        shown = [repr(choice) for choice in choices[:SHOWN_CHOICES]]
        if len(choices) > SHOWN_CHOICES:
            shown.append("...")
        return " | ".join(shown)
    kind = schema.get("type")
    if "properties" in schema:
        return str(schema.get("title", "dict"))
    if kind == "array" and "prefixItems" in schema:
        return f"tuple[{', '.join(type_name(member, outer) for member in schema['prefixItems'])}]"
    if kind == "array":
        items = schema.get("items")
        return f"list[{type_name(items, outer)}]" if items else str(schema.get("format", "list"))
    if kind == "object":
        values = schema.get("additionalProperties")
        return f"dict[str, {type_name(values, outer)}]" if values else str(schema.get("title", "dict"))
    if is_bytes(schema):
        return "bytes"
    return str(schema.get("format", _TYPE_NAMES.get(str(kind), "Any")))


def _description_lines(info: FunctionInfo) -> Iterator[str]:
    yield signature_of(info)
    if info.description:
        yield from ["", *info.description.splitlines()]
    for title, lines in (("arguments", members_of(info.arguments, 1)), ("result", members_of(info.result, 1))):
        if found := list(lines):
            yield from ["", f"{title}:", *found]
    yield ""
    if info.raises:
        yield f"raises {', '.join(info.raises)}"
    yield from _job_options(info.job_options)
    yield f"served on {_nodes(info)}"
    words = [f"{name}=..." for name in info.arguments.get("required", ())]
    yield f"call it with: {' '.join(['zmesh call', info.name, *words])}"
    if info.durable:
        yield f"it is durable; start a job with: {' '.join(['zmesh call --spawn', info.name, *words])}"


def _job_options(options: Mapping[str, Any]) -> Iterator[str]:
    if "schedule" in options:
        yield f"schedule: {options['schedule']} ({options.get('timezone', 'UTC')})"
    if "rate_limit" in options:
        yield f"rate limit: {options['rate_limit']}"
    if "concurrency_key" in options:
        key = options["concurrency_key"]
        names = " and ".join(map(str, key)) if isinstance(key, list) else key
        scope = f"per {names}" if names else "in the mesh"
        yield f"concurrent jobs: {options.get('concurrency_per_key', 1)} {scope}"
    if "time_limit_s" in options:
        yield f"time limit: {options['time_limit_s']} s"


def members_of(schema: Schema, level: int) -> Iterator[str]:
    """A line for each field of the classes in a schema. A class from its ``$defs`` is described once."""
    return _field_lines(linked(schema), level, set())


def _field_lines(schema: object, level: int, seen: set[int]) -> Iterator[str]:
    """Describe fields recursively. ``level`` is the indentation, and ``seen`` has the ids of described schemas."""
    if not isinstance(schema, dict) or level > SHOWN_LEVELS:
        return
    for member in alternatives(schema):
        # An object has "properties", and a list has "items". Their identity shows whether a type has occurred before.
        contents = member.get("properties") or member.get("items")
        if not contents or id(contents) in seen:
            continue
        seen.add(id(contents))
        # A list has no line of its own: ``list[Point]`` is described by the fields of ``Point``.
        yield from _field_lines(member.get("items"), level, seen)
        for name, field in member.get("properties", {}).items():
            remarks = _remarks(field)
            line = "  " * level + _parameter(name, member)
            if remarks:
                line += f"  # {remarks}"
            yield line
            yield from _field_lines(field, level + 1, seen)


def _remarks(field: Schema) -> str:
    """Summarize a field by the first line of its description, its limits, and its first example."""
    limits = [f"{key} {json.dumps(field[key])}" for key in _LIMITS if key in field]
    examples = [f"such as {example!s:.60}" for part in alternatives(field) for example in part.get("examples", ())]
    description = str(field.get("description", "")).splitlines()
    return "; ".join([*description[:1], *limits, *examples[:1]])
