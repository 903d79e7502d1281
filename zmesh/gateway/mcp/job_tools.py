"""Jobs for AI assistants: as tasks of MCP for clients that have this extension, and by the tool ``job`` for all.

``zmesh mcp`` imports this module before the library is loaded, so states are compared as strings.
"""

from __future__ import annotations

import asyncio
import contextlib
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Final

import msgspec

import zmesh
from zmesh.errors import HandlerFailed, InvalidArguments, UnknownJob, UsageError, WrongJobState
from zmesh.gateway.coercion import choices_of, coerce_text
from zmesh.gateway.mcp.function_tools import MAX_SHOWN_CHARS, encoded_arguments, explain_failure
from zmesh.gateway.mcp.jsonrpc import (
    INTERNAL_ERROR,
    INVALID_PARAMS,
    RpcError,
    ToolRequest,
    ToolResult,
    as_text,
    tool_outcome,
)
from zmesh.gateway.services.authorization import ClientRights
from zmesh.gateway.services.functions import compact_json
from zmesh.gateway.services.jobs import ClientJob, ClientJobs

if TYPE_CHECKING:
    from zmesh import FunctionInfo, JobStatus

POLL_MS: Final = 1000  # between two requests of a client for the state of a task
MAX_LISTED_JOBS: Final = 20  # in a list, which must leave room in a model's context
FOLLOW: Final = (
    "the job continues in the background: call the tool 'job' with this id and wait_s to get its result or its question"
)
ANSWER: Final = (
    "to answer, call the tool 'job' with 'answer' and 'question_id'. If the decision is your user's, ask them first"
)
FIELD: Final = "answer"  # the only one of a form, if a question wants no class of simple fields

_TASK_STATES: Final = {"asking": "input_required", "done": "completed", "failed": "failed", "cancelled": "cancelled"}
_SIMPLE: Final = ("string", "number", "integer", "boolean")
_FORM_KEYS: Final = ("type", "title", "description", "default", "enum", "minimum", "maximum", "minLength", "maxLength")

Json = dict[str, Any]


def timestamp(at_ms: int) -> str:
    """A time in ISO 8601, as MCP and A2A write it."""
    moment = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=at_ms)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def status_text(status: JobStatus) -> str:
    """The text that accompanies a job's state: its question, its error, why it is blocked, or its progress."""
    if status.state == "asking":
        return status.question + (f"\n\nThe last answer was invalid: {status.complaint}" if status.complaint else "")
    if status.state == "failed":
        return f"{status.error_type}: {status.error_text}"
    if status.has_ended:
        return ""
    return status.obstacle or status.text or ("" if status.fraction is None else f"{status.fraction:.0%}")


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

    async def start(self, info: FunctionInfo, arguments: object, call: ToolRequest) -> ToolResult:
        """Spawn a job, and give the assistant a task or its id."""
        try:
            job = await self._jobs.spawn(info.name, encoded_arguments(info, arguments))
        except InvalidArguments as error:
            raise UsageError(explain_failure(info, error)) from None
        if call.takes_tasks:
            return ToolResult([], task=_task(job.found) | {"status": "working"})  # the rest is for tasks/get
        fields = _summary(job.found) | {"note": FOLLOW}
        return ToolResult([as_text(fields)], fields)

    # -- the tool ------------------------------------------------------------------------------------------------------

    async def newest(self) -> list[Json]:
        return [_summary(status) for status in await self._jobs.list(limit=MAX_LISTED_JOBS)]

    async def use(self, job_id: str, wait_s: float, answer: str | None, question_id: str, *, cancel: bool) -> Json:
        """Answer or cancel a job, wait for it, and describe it."""
        if cancel and answer is not None:
            raise UsageError("'answer' and 'cancel' cannot be combined: either answer a job or cancel it")
        job = await self._jobs.job(job_id)
        answered = ""
        if cancel:
            await job.cancel()
        elif answer is not None:
            answered = question_id or job.found.question_id
            await _answer(job, coerce_text(answer, job.found.schema), answered)
        status = await job.status() if cancel or answer is not None else job.found
        if not _needs_client(status, answered) and wait_s:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s), contextlib.aclosing(job.watch()) as statuses:
                    async for status in statuses:
                        if _needs_client(status, answered):
                            break
        if status.state == "done":
            return _summary(status) | {"result": compact_json(await job.result_json())}
        if status.state != "asking":
            return _summary(status)
        if is_answered(status, answered):
            return _summary(msgspec.structs.replace(status, state=zmesh.JobState.RUNNING))
        return _summary(status) | {"question_id": status.question_id, "schema": status.schema, "note": ANSWER}

    # -- tasks ---------------------------------------------------------------------------------------------------------

    async def serve_task(self, method: str, params: Json) -> Json:
        """The result of ``tasks/get``, ``tasks/update`` or ``tasks/cancel``. Raises ``RpcError`` too."""
        task_id = params.get("taskId")
        if not isinstance(task_id, str):
            raise RpcError(INVALID_PARAMS, f"{method} needs a taskId, which must be a string")
        try:
            job = await self._jobs.job(task_id)
            if method == "tasks/get":
                return await _detailed(job)
            if method == "tasks/cancel":
                await job.cancel()
            else:
                await _update(job, params.get("inputResponses"))
        except (UnknownJob, UsageError) as error:
            raise RpcError(INVALID_PARAMS, str(error)) from None
        return {}


def _needs_client(status: JobStatus, answered: str) -> bool:
    return status.has_ended or (status.state == "asking" and not is_answered(status, answered))


def _summary(status: JobStatus) -> Json:
    fields = {"job": status.id, "function": status.function, "state": str(status.state)}
    name = {"asking": "question", "failed": "error"}.get(status.state, "obstacle" if status.obstacle else "progress")
    if text := status_text(status):
        fields[name] = text
    return fields


async def _answer(job: ClientJob, value: object, question_id: str) -> None:
    try:
        await job.answer_json(msgspec.json.encode(value), question_id=question_id or None)
    except InvalidArguments as error:
        schema = msgspec.json.encode(job.found.schema).decode()
        raise UsageError(
            f"{error}\nThe question remains open. The answer must match {schema:.{MAX_SHOWN_CHARS}}"
        ) from None


def _task(status: JobStatus) -> Json:
    fields = {
        "taskId": status.id,
        "status": _TASK_STATES.get(status.state, "working"),
        "createdAt": timestamp(status.created_ms),
        "lastUpdatedAt": timestamp(status.changed_ms),
        "ttlMs": None,  # it counts from the start, and a job may wait for any time
        "pollIntervalMs": POLL_MS,
    }
    if text := status_text(status):
        fields["statusMessage"] = text
    return fields


async def _detailed(job: ClientJob) -> Json:
    """An error that the function lists in ``raises`` is a tool's result. Only other errors make a task fail."""
    status = job.found
    task = _task(job.found)
    if status.state == "asking":
        asked = {"mode": "form", "message": status_text(status), "requestedSchema": _form(status.schema)}
        return task | {"inputRequests": {status.question_id: {"method": "elicitation/create", "params": asked}}}
    if status.state not in ("done", "failed"):
        return task
    try:
        fields = {"result": compact_json(await job.result_json(POLL_MS / 1000))}  # somebody may just have retried it
    except HandlerFailed as error:
        if not error.is_expected:
            return task | {"status": "failed", "error": {"code": INTERNAL_ERROR, "message": str(error)}}
        result = ToolResult([status_text(status)], is_error=True)
    else:
        result = ToolResult([as_text(fields)], fields)
    return task | {"status": "completed", "result": {"resultType": "complete", **tool_outcome(result)}}


async def _update(job: ClientJob, responses: object) -> None:
    """Responses to other questions than the open one are ignored. So is a form that the user has only closed."""
    if not isinstance(responses, dict):
        raise UsageError("tasks/update needs inputResponses, an object with the keys of inputRequests")
    status = job.found
    response = responses.get(status.question_id)
    if status.state != "asking" or response is None:
        return
    if not isinstance(response, dict):
        response = {}
    action = response.get("action")
    content = response.get("content")
    if action == "decline":
        await job.cancel()
    elif action == "accept":
        with contextlib.suppress(WrongJobState):  # somebody else was quicker
            await _answer(job, _filled_in(content if isinstance(content, dict) else {}, status), status.question_id)
    elif action != "cancel":
        raise UsageError("a response to an input request must have an action: accept, decline or cancel")


# -- forms, which in MCP have only strings, numbers and booleans -------------------------------------------------------


def _form(schema: Json | None) -> Json:
    fields = _simple_fields(schema)
    if fields is not None and schema is not None:
        return {"type": "object", "properties": fields, "required": schema.get("required", [])}
    as_json = {"type": "string", "description": f"JSON that matches {msgspec.json.encode(schema).decode()}"}
    return {"type": "object", "properties": {FIELD: _field(schema) or as_json}, "required": [FIELD]}


def _filled_in(content: Json, status: JobStatus) -> object:
    if _simple_fields(status.schema) is not None:
        return content
    if FIELD not in content:
        raise UsageError(f"the content needs the field {FIELD!r}, as the requestedSchema says")
    return coerce_text(content[FIELD], status.schema) if isinstance(content[FIELD], str) else content[FIELD]


def _simple_fields(schema: Json | None) -> Json | None:
    """The fields of a class, if a form can have them all."""
    properties = (schema or {}).get("properties")
    fields = {name: _field(each) for name, each in properties.items()} if isinstance(properties, dict) else {}
    return fields if fields and all(fields.values()) else None


def _field(schema: Json | None) -> Json | None:
    choices = [each for each in choices_of(schema) if each.get("type") != "null"]
    if len(choices) != 1:
        return None
    field = {key: value for key, value in (choices[0] | (schema or {})).items() if key in _FORM_KEYS}
    if "enum" in field and not all(isinstance(name, str) for name in field["enum"]):
        return None
    field = {"type": "string"} | {key: value for key, value in field.items() if value is not None}
    return field if field["type"] in _SIMPLE else None
