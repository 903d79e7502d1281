"""Lets AI assistants start and follow jobs through the Model Context Protocol (MCP).

Every client can use the tool ``job``. A client that supports MCP's task extension also sees each job as a *task*, which
it polls. When the job asks a question, that client gets a *form* to show to its user.

``zmesh mcp`` imports this module before the library is loaded, so states are compared as strings.

``Raw`` is undecoded JSON, and ``linked`` resolves the ``$ref`` entries of a JSON schema.
"""

from __future__ import annotations

import asyncio
import contextlib
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec import Raw

import zmesh
from zmesh.errors import HandlerFailed, InvalidArguments, UnknownJob, UsageError, WrongJobState
from zmesh.frontend.authorization import ClientRights
from zmesh.frontend.schemas import alternatives, linked
from zmesh.gateway.coercion import accepts_only_strings, coerce_text
from zmesh.gateway.mcp.function_tools import MAX_SHOWN_CHARS, explain_failure
from zmesh.gateway.mcp.jsonrpc import INVALID_PARAMS, RpcError
from zmesh.gateway.mcp.toolbox import ToolRequest, ToolResult, as_text, result_fields
from zmesh.gateway.raw_json import (
    EMPTY_OBJECT,
    compact,
    decoded,
    is_object,
    is_string,
    pick_fields,
    raw_of,
    split_object,
)
from zmesh.gateway.services.functions import compact_json
from zmesh.gateway.services.jobs import ClientJob, ClientJobs

if TYPE_CHECKING:
    from zmesh import FunctionInfo, JobStatus

# A client is asked to poll a task at this interval.
POLL_MS: Final = 1000
# A job is kept for at most this long after its end. The value equals ``RETENTION_MS`` of jobs.
KEPT_MS: Final = 7 * 24 * 3600 * 1000
# Lists, tracebacks and logs are cut to these sizes, to leave room in a model's context.
MAX_LISTED_JOBS: Final = 20
MAX_DIAGNOSIS_CHARS: Final = 2000
# These two notes tell the assistant what to do next.
FOLLOW_NOTE: Final = (
    "the job continues in the background: call the tool 'job' with this id and wait_s to get its result or its question"
)
ANSWER_NOTE: Final = (
    "to answer, call the tool 'job' with 'answer' and 'question_id'. If the decision is your user's, ask them first"
)
# A form has only this field, unless the question asks for a class whose fields are all simple.
ANSWER_FIELD: Final = "answer"

# A failed job is a "completed" task with an error as its result. MCP keeps "failed" for errors of the protocol.
_TASK_STATES: Final = {"asking": "input_required", "done": "completed", "failed": "completed", "cancelled": "cancelled"}
_FORM_TYPES: Final = ("string", "number", "integer", "boolean")
_FORM_KEYS: Final = ("type", "title", "description", "default", "enum", "minimum", "maximum", "minLength", "maxLength")

Json = dict[str, Any]


def timestamp(at_ms: int) -> str:
    """A time in ISO 8601, as MCP and A2A write it."""
    moment = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=at_ms)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def status_text(status: JobStatus) -> str:
    """The text that accompanies a job's state: its question, its error, why it is blocked, or its progress."""
    if status.state == "asking":
        if status.complaint:
            return f"{status.question}\n\nThe last answer was invalid: {status.complaint}"
        return status.question
    if status.state == "failed":
        return f"{status.error_type}: {status.error_text}"
    if status.has_ended:
        return ""
    percentage = "" if status.fraction is None else f"{status.fraction:.0%}"
    return status.obstacle or status.text or percentage


def is_answered(status: JobStatus, question_id: str) -> bool:
    """Whether a job still shows the question that was just answered, because no worker has read the answer yet."""
    return status.state == "asking" and status.question_id == question_id and not status.complaint


class AssistantJobs:
    """The jobs of one assistant.

    A call of a durable function returns at once, and the assistant then polls: with ``tasks/get`` if its client has the
    task extension of MCP, and otherwise with the tool ``job``. All methods raise ``NetworkError``.
    """

    def __init__(self, rights: ClientRights) -> None:
        self._jobs = ClientJobs(rights, own_only=True)

    async def start(self, info: FunctionInfo, arguments: Raw, call: ToolRequest) -> ToolResult:
        """Spawn a job, and give the assistant a task or its id."""
        try:
            job = await self._jobs.spawn(info.name, compact(arguments))
        except InvalidArguments as error:
            raise UsageError(explain_failure(info, error)) from None
        if call.accepts_mcp_task:
            # A new task always starts as "working". The client gets any question or result from ``tasks/get``.
            return ToolResult([], task=_task_fields(job.status_at_lookup) | {"status": "working"})
        fields = _summary(job.status_at_lookup) | {"note": FOLLOW_NOTE}
        return ToolResult([as_text(fields)], fields)

    # -- the tool ------------------------------------------------------------------------------------------------------

    async def list_newest(self) -> list[Json]:
        return [_summary(status) for status in await self._jobs.list(limit=MAX_LISTED_JOBS)]

    async def run_job_tool(
        self, job_id: str, wait_s: float, answer: str | Raw | None, question_id: str, *, cancel: bool
    ) -> Json:
        """Answer or cancel a job, wait for it, and describe it."""
        if cancel and answer is not None:
            raise UsageError("'answer' and 'cancel' cannot be combined: either answer a job or cancel it")
        job = await self._jobs.job(job_id)
        answered_question_id = ""
        if cancel:
            await job.cancel()
        elif answer is not None:
            answered_question_id = question_id or job.status_at_lookup.question_id
            await _submit_answer(job, _value_of(answer, job.status_at_lookup.schema), answered_question_id)
        status = await job.status() if cancel or answer is not None else job.status_at_lookup

        # Wait until the job ends, asks a new question, or becomes blocked.
        was_blocked = status.state == "blocked"
        if not _has_ended_or_asks(status, answered_question_id) and wait_s:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s), contextlib.aclosing(job.watch()) as statuses:
                    async for status in statuses:
                        is_newly_blocked = status.state == "blocked" and not was_blocked
                        if _has_ended_or_asks(status, answered_question_id) or is_newly_blocked:
                            break
        return await _tool_fields(job, status, answered_question_id)

    # -- tasks ---------------------------------------------------------------------------------------------------------

    async def serve_mcp_task(self, method: str, params: Json) -> Json:
        """The result of ``tasks/get``, ``tasks/update`` or ``tasks/cancel``. Raises ``RpcError`` too."""
        task_id = params.get("taskId")
        if not isinstance(task_id, str):
            raise RpcError(INVALID_PARAMS, f"{method} needs a taskId, which must be a string")
        try:
            job = await self._jobs.job(task_id)
            if method == "tasks/get":
                return await _task_with_details(job)
            if method == "tasks/cancel":
                await job.cancel()
            else:
                await _apply_form_response(job, params.get("inputResponses", Raw()))
        except (UnknownJob, UsageError, msgspec.DecodeError) as error:
            raise RpcError(INVALID_PARAMS, str(error)) from None
        return {}


async def _tool_fields(job: ClientJob, status: JobStatus, answered_question_id: str) -> Json:
    """Describe a job for the tool ``job``, with its result, the cause of its failure, or its open question."""
    if status.state == "done":
        return _summary(status) | {"result": compact_json(await job.result_json())}
    if status.state == "failed":
        return _summary(status) | await _diagnosis(job)
    if status.state != "asking":
        return _summary(status)
    if is_answered(status, answered_question_id):
        return _summary(msgspec.structs.replace(status, state=zmesh.JobState.RUNNING))
    return _summary(status) | {"question_id": status.question_id, "schema": status.schema, "note": ANSWER_NOTE}


def _has_ended_or_asks(status: JobStatus, answered_question_id: str) -> bool:
    """Whether the job has ended, or has an open question."""
    return status.has_ended or (status.state == "asking" and not is_answered(status, answered_question_id))


def _summary(status: JobStatus) -> Json:
    fields = {"job": status.id, "function": status.function, "state": str(status.state)}
    if status.state == "asking":
        name = "question"
    elif status.state == "failed":
        name = "error"
    elif status.obstacle:
        name = "obstacle"
    else:
        name = "progress"
    if text := status_text(status):
        fields[name] = text
    return fields


async def _diagnosis(job: ClientJob) -> Json:
    """The ends of the last attempt's traceback and log, if the assistant may read them."""
    attempts = await job.attempts()
    if not attempts:
        return {}
    log = "\n".join(f"{record.level} {record.message}" for record in attempts[-1].log)
    texts = {"traceback": attempts[-1].traceback, "log": log}
    return {name: text[-MAX_DIAGNOSIS_CHARS:] for name, text in texts.items() if text}


def _value_of(answer: str | Raw, schema: Json | None) -> Raw:
    """The value that an answer means. Assistants also write a number or a boolean where a string is wanted."""
    wanted = linked(schema or {})
    if isinstance(answer, str):
        return coerce_text(answer, wanted)
    # If a string is wanted, 42 becomes "42".
    return raw_of(compact(answer).decode()) if accepts_only_strings(wanted) else answer


async def _submit_answer(job: ClientJob, value: Raw, question_id: str) -> None:
    try:
        await job.answer_json(compact(value), question_id=question_id or None)
    except InvalidArguments as error:
        schema = msgspec.json.encode(job.status_at_lookup.schema).decode()
        raise UsageError(
            f"{error}\nThe question remains open. The answer must match {schema:.{MAX_SHOWN_CHARS}}"
        ) from None


def _task_fields(status: JobStatus) -> Json:
    """Describe a job as an MCP task."""
    fields = {
        "taskId": status.id,
        "status": _TASK_STATES.get(status.state, "working"),
        "createdAt": timestamp(status.created_ms),
        "lastUpdatedAt": timestamp(status.changed_ms),
        # MCP counts the ttl from the task's creation, so it is unknown until the job has ended.
        "ttlMs": max(status.changed_ms - status.created_ms, 0) + KEPT_MS if status.has_ended else None,
        "pollIntervalMs": POLL_MS,
    }
    if text := status_text(status):
        fields["statusMessage"] = text
    return fields


async def _task_with_details(job: ClientJob) -> Json:
    """Describe a job as a task, with its open question or its result.

    An error of the function is a tool's result, as in a call. MCP keeps "failed" for errors of the protocol.
    """
    status = job.status_at_lookup
    task = _task_fields(status)
    if status.state == "asking":
        asked = {"mode": "form", "message": status_text(status), "requestedSchema": _form(status.schema)}
        return task | {"inputRequests": {_question_key(status): {"method": "elicitation/create", "params": asked}}}
    if status.state not in ("done", "failed"):
        return task
    result = await _result_of(job) if status.state == "done" else ToolResult([status_text(status)], is_error=True)
    return task | {"result": {"resultType": "complete", **result_fields(result)}}


async def _result_of(job: ClientJob) -> ToolResult:
    try:
        fields = {"result": compact_json(await job.result_json())}
    # The result cannot be represented as JSON.
    except HandlerFailed as error:
        return ToolResult([str(error)], is_error=True)
    return ToolResult([as_text(fields)], fields)


def _question_key(status: JobStatus) -> str:
    """The key of the open question. Clients answer each key once, so a question that is asked again gets a new one."""
    # A stored job may have an open question without a number. The length of ``complaint``, the error about the last
    # answer, then serves as a number that changes when an answer is rejected.
    number = status.question_number or len(status.complaint)
    return f"{status.question_id}.{number}"


def _response_to(status: JobStatus, responses: Raw) -> Raw | None:
    """The response to the open question. After an invalid answer, a correction may still have the earlier key."""
    found = split_object(responses, [_question_key(status)], forbid_unknown=False)
    keys = [_question_key(status), status.question_id]
    if status.complaint:
        keys += [key for key in found if key.rpartition(".")[0] == status.question_id]
    return next((found[key] for key in keys if key in found), None)


async def _apply_form_response(job: ClientJob, responses: Raw) -> None:
    """Apply the response to the job's open question.

    Responses to other questions are ignored, and so is a form that the user has only closed.
    """
    if not is_object(responses):
        raise UsageError("tasks/update needs inputResponses, an object with the keys of inputRequests")
    status = job.status_at_lookup
    response = _response_to(status, responses) if status.state == "asking" else None
    if response is None:
        return
    fields = pick_fields(response, ("action", "content"))
    action = decoded(fields["action"]) if "action" in fields else None
    content = fields.get("content", EMPTY_OBJECT)
    # In MCP, "decline" is the user's refusal, whereas "cancel" only means that the form was closed.
    if action == "decline":
        await job.cancel()
    elif action == "accept":
        value = _answer_from_form(content if is_object(content) else EMPTY_OBJECT, linked(status.schema or {}))
        # Another client may have answered the question first.
        with contextlib.suppress(WrongJobState):
            await _submit_answer(job, value, status.question_id)
    elif action != "cancel":
        raise UsageError("a response to an input request must have an action: accept, decline or cancel")


# -- forms, which in MCP have only strings, numbers and booleans -------------------------------------------------------


def _form(schema: Json | None) -> Json:
    """Build the form that asks the user for a value of this schema."""
    wanted = linked(schema or {})
    fields = _simple_fields(wanted)
    if fields is not None:
        return {"type": "object", "properties": fields, "required": wanted.get("required", [])}
    as_json = {"type": "string", "description": f"JSON that matches {msgspec.json.encode(schema).decode()}"}
    return {"type": "object", "properties": {ANSWER_FIELD: _form_field(wanted) or as_json}, "required": [ANSWER_FIELD]}


def _answer_from_form(content: Raw, schema: Json) -> Raw:
    """Convert the content of a submitted ``_form`` to the answer's value."""
    if _simple_fields(schema) is not None:
        return content
    value = pick_fields(content, [ANSWER_FIELD]).get(ANSWER_FIELD)
    if value is None:
        raise UsageError(f"the content needs the field {ANSWER_FIELD!r}, as the requestedSchema says")
    return coerce_text(decoded(value), schema) if is_string(value) else value


def _simple_fields(schema: Json) -> Json | None:
    """The fields of a class, if a form can have them all."""
    properties = schema.get("properties")
    fields = {name: _form_field(each) for name, each in properties.items()} if isinstance(properties, dict) else {}
    return fields if fields and all(fields.values()) else None


def _form_field(schema: object) -> Json | None:
    """Convert a schema to one field of a form. Returns None if a form cannot express it."""
    choices = [each for each in alternatives(schema) if each.get("type") != "null"]
    if len(choices) != 1:
        return None
    (choice,) = choices

    # For an optional value, the title, description and default are on the union, and not on its member.
    outer = {key: value for key, value in schema.items() if key != "type"} if isinstance(schema, dict) else {}
    field = {key: value for key, value in (choice | outer).items() if key in _FORM_KEYS}
    if "const" in choice:
        field["enum"] = [choice["const"]]

    # A form can only offer a choice among strings.
    names = field.get("enum", [])
    if not (isinstance(names, list) and all(isinstance(name, str) for name in names)):
        return None
    field = {"type": "string"} | {key: value for key, value in field.items() if value is not None}
    return field if field["type"] in _FORM_TYPES else None
