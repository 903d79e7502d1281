"""Presents zmesh jobs as *tasks*, the long-running operations of the Agent2Agent protocol (A2A).

All state of a task is stored in its job, so a client can continue the task at any gateway. A2A calls a conversation a
*context*, and a task's result an *artifact*.
"""

from __future__ import annotations

import contextlib
import hashlib
import uuid
from collections.abc import AsyncGenerator
from datetime import UTC, datetime
from typing import Annotated, Final

import msgspec

from zmesh import FunctionInfo, InvalidArguments, JobState, JobStatus
from zmesh.frontend.authorization import ClientRights
from zmesh.gateway.a2a.messages import (
    A2AError,
    A2AErrorCode,
    A2AParams,
    ClientMessage,
    Json,
    Name,
    agent_message,
    answer_in,
    arguments_in,
    part_of,
    returns_bytes,
    with_schema,
)
from zmesh.gateway.http.sse import Events
from zmesh.gateway.limits import MIB
from zmesh.gateway.mcp.job_tools import is_answered, status_text, timestamp
from zmesh.gateway.services.functions import compact_json
from zmesh.gateway.services.jobs import ClientJob, ClientJobs

# This tag of a job has the id of its conversation.
CONTEXT_TAG: Final = "a2a.context"
# This tag marks a job whose result is bytes. When the result is read, no worker may be running to say so.
BYTES_TAG: Final = "a2a.bytes"
# ListTasks filters and sorts only this many of a token's newest jobs of a function.
MAX_SEARCHED: Final = 1000
# Sending the same message again starts a new task once the client has answered or cancelled the previous one. After
# this many such tasks, retries of the message are no longer recognized as duplicates.
MAX_REUSES: Final = 20
# A page of ListTasks ends once its results have this size.
PAGE_BYTES: Final = 4 * MIB

STATES: Final = {
    JobState.QUEUED: "TASK_STATE_SUBMITTED",
    JobState.RUNNING: "TASK_STATE_WORKING",
    JobState.ASKING: "TASK_STATE_INPUT_REQUIRED",
    # A blocked job continues when an operator or a deploy has resolved the cause.
    JobState.BLOCKED: "TASK_STATE_WORKING",
    JobState.DONE: "TASK_STATE_COMPLETED",
    JobState.FAILED: "TASK_STATE_FAILED",
    JobState.CANCELLED: "TASK_STATE_CANCELED",
}
ANY_STATE: Final = "TASK_STATE_UNSPECIFIED"
# A state's index is its number in Protocol Buffers, which JSON may use too. No job has the last two states.
NUMBERED_STATES: Final = (
    ANY_STATE,
    "TASK_STATE_SUBMITTED",
    "TASK_STATE_WORKING",
    "TASK_STATE_COMPLETED",
    "TASK_STATE_FAILED",
    "TASK_STATE_CANCELED",
    "TASK_STATE_INPUT_REQUIRED",
    "TASK_STATE_REJECTED",
    "TASK_STATE_AUTH_REQUIRED",
)
_FILTERS: Final[dict[str | int, str]] = {
    **dict(enumerate(NUMBERED_STATES)),
    **{name: name for name in NUMBERED_STATES},
    # The official JavaScript client sends this value for a status that was left out.
    "UNRECOGNIZED": ANY_STATE,
}


class TaskParams(A2AParams, frozen=True):
    id: Annotated[str, msgspec.Meta(min_length=1)]
    # This is accepted but ignored, because a job stores no messages.
    history_length: Annotated[int, msgspec.Meta(ge=0)] = 0


class TaskFilter(A2AParams, frozen=True):
    """The parameters of ``ListTasks``."""

    context_id: Name = ""
    status: str | int = ANY_STATE
    status_timestamp_after: Annotated[datetime, msgspec.Meta(tz=True)] = datetime.fromtimestamp(0, UTC)
    page_size: Annotated[int, msgspec.Meta(ge=1, le=100)] = 50
    # The token is the ``_sort_key`` of the last task on the previous page.
    page_token: Annotated[str, msgspec.Meta(pattern=r"^([0-9]{16}:.+)?$")] = ""
    history_length: Annotated[int, msgspec.Meta(ge=0)] = 0
    include_artifacts: bool = False

    def __post_init__(self) -> None:
        if self.status not in _FILTERS:
            raise ValueError(f"the status must be one of {', '.join(dict.fromkeys(STATES.values()))}")

    def matches(self, status: JobStatus) -> bool:
        return (
            self.context_id in ("", _context_of(status))
            and _FILTERS[self.status] in (ANY_STATE, _state_of(status))
            and status.changed_ms >= round(self.status_timestamp_after.timestamp() * 1000)
        )


class FunctionTasks:
    """The A2A methods on tasks, for one token and one function.

    A task is a job, and has the job's id. A question of the job is the state ``INPUT_REQUIRED``, and the client's next
    message with that task id answers it. All methods raise ``A2AError`` and ``NetworkError``.
    """

    def __init__(self, rights: ClientRights, function: str) -> None:
        self.function = function
        self._jobs = ClientJobs(rights, own_only=True)

    async def start(self, message: ClientMessage, info: FunctionInfo) -> JobTask:
        """Spawn the job for a message.

        The job's id is a hash of the message. So a client that has lost the response, and sends its message again, gets
        the same task.
        """
        tags = {CONTEXT_TAG: message.context_id or uuid.uuid4().hex}
        if returns_bytes(info):
            tags[BYTES_TAG] = ""
        try:
            arguments = arguments_in(message.parts, info)
            identity = msgspec.json.encode([self.function, message.message_id, message.context_id])
            # Each deliberate reuse of the message gets the next of these ids. After the last, zmesh picks a random one.
            ids = (hashlib.sha256(b"%d%b%b" % (use, identity, arguments)).hexdigest()[:32] for use in range(MAX_REUSES))
            while True:
                job = await self._jobs.spawn(self.function, arguments, job_id=next(ids, None), tags=tags)
                if job.is_new:
                    break
                # The id is taken, so this message was sent before. A retry gets the existing task. But a client that
                # has answered or cancelled that task wants a new one, so the loop tries the next id.
                if not await _has_client_acted_on(job):
                    return JobTask(job, job.status_at_lookup, is_repeated=True)
        except InvalidArguments as error:
            raise with_schema(error, info.arguments) from None
        # Begin with the initial status, even if the job has already advanced, so that its stream always has the same
        # events.
        return JobTask(job, JobStatus(id=job.id, tags=tags, changed_ms=job.status_at_lookup.created_ms))

    async def answer(self, message: ClientMessage) -> JobTask:
        job = await self._jobs.job(message.task_id, self.function)
        status = job.status_at_lookup
        if message.context_id not in ("", _context_of(status)):
            raise A2AError(
                A2AErrorCode.INVALID_PARAMS,
                "the task belongs to another context: send the task's own contextId, or none",
            )
        if status.state is not JobState.ASKING:
            advice = "send a message without a taskId" if status.has_ended else "wait until the task requires input"
            raise A2AError(
                A2AErrorCode.UNSUPPORTED_OPERATION,
                f"the task is {status.state}, and is not waiting for input: {advice}",
            )
        try:
            await job.answer_json(answer_in(message.parts, status.schema), question_id=status.question_id)
        except InvalidArguments as error:
            raise with_schema(error, status.schema) from None
        return JobTask(job, _as_working(status), status.question_id)

    async def get(self, task_id: str) -> Json:
        job = await self._jobs.job(task_id, self.function)
        return await JobTask(job, job.status_at_lookup).described()

    async def cancel(self, task_id: str) -> Json:
        job = await self._jobs.job(task_id, self.function)
        was_cancelled = await job.cancel()
        if not was_cancelled:
            raise A2AError(A2AErrorCode.TASK_NOT_CANCELABLE, "the task has already finished: GetTask shows its outcome")
        return _task(await job.status())

    async def subscribe(self, task_id: str) -> Events:
        job = await self._jobs.job(task_id, self.function)
        if job.status_at_lookup.has_ended:
            raise A2AError(
                A2AErrorCode.UNSUPPORTED_OPERATION, "the task has already finished: GetTask shows its outcome"
            )
        return JobTask(job, job.status_at_lookup).events()

    async def page(self, task_filter: TaskFilter) -> Json:
        """One page of ``ListTasks``. The tasks that have changed last come first."""
        newest_jobs = await self._jobs.list(self.function, limit=MAX_SEARCHED)
        found = sorted(filter(task_filter.matches, newest_jobs), key=_sort_key)
        token = task_filter.page_token
        remaining = [status for status in found if not token or _sort_key(status) < token]

        tasks: list[Json] = []
        size = 0
        last = ""
        while remaining and len(tasks) < task_filter.page_size and size < PAGE_BYTES:
            # The list is sorted oldest first, so the page is taken from its end.
            status = remaining.pop()
            last = _sort_key(status)
            task = _task(status)
            if task_filter.include_artifacts and status.state is JobState.DONE:
                task = await self.get(status.id)
                size += len(msgspec.json.encode(task))
            elif task_filter.include_artifacts:
                task["artifacts"] = []
            tasks.append(task)
        next_token = last if remaining else ""
        return {"tasks": tasks, "nextPageToken": next_token, "pageSize": task_filter.page_size, "totalSize": len(found)}


class JobTask:
    """One task, while a request follows it."""

    def __init__(self, job: ClientJob, status: JobStatus, answered: str = "", *, is_repeated: bool = False) -> None:
        """Follow a job, beginning with ``status``.

        ``answered`` is the id of a question that the client has just answered. ``is_repeated`` means that the client
        has retried the message that started the job.
        """
        self._job = job
        self._status = status
        self._answered = answered
        # A retried message may find its task already finished or asking. There is then nothing to wait for.
        self._has_nothing_to_wait_for = is_repeated and (status.has_ended or status.state is JobState.ASKING)

    async def described(self) -> Json:
        task = _task(self._status)
        if self._status.state is JobState.DONE:
            task["artifacts"] = [await self._artifact()]
        return task

    async def _artifact(self) -> Json:
        result = bytes(compact_json(await self._job.result_json()))
        return {"artifactId": "result", "parts": [part_of(result, is_bytes=BYTES_TAG in self._status.tags)]}

    async def wait(self) -> None:
        """Wait until the task has ended, or asks a question."""
        async with contextlib.aclosing(self._changes()) as changes:
            async for _ in changes:
                pass

    async def events(self) -> Events:
        """The task, and then its changes until it has ended or asks a new question."""
        # Each item is the name of an event, and its data.
        yield "result", {"task": await self.described()}
        ids = {"taskId": self._status.id, "contextId": _context_of(self._status)}
        async with contextlib.aclosing(self._changes()) as changes:
            async for status in changes:
                if status.state is JobState.DONE:
                    yield "result", {"artifactUpdate": ids | {"artifact": await self._artifact(), "lastChunk": True}}
                yield "result", {"statusUpdate": ids | {"status": _task_status(status)}}

    async def _changes(self) -> AsyncGenerator[JobStatus]:
        """Yield the changes that a client can see. A step, or a move to another node, is not one of them."""
        if self._has_nothing_to_wait_for:
            return
        async with contextlib.aclosing(self._job.watch()) as statuses:
            async for found in statuses:
                before = self._status
                self._status = _as_working(found) if is_answered(found, self._answered) else found
                if _visible_fields(before) == _visible_fields(self._status):
                    continue
                yield self._status
                if self._status.state is JobState.ASKING and self._status.question_id != before.question_id:
                    return


async def _has_client_acted_on(job: ClientJob) -> bool:
    """Whether the client has answered or cancelled this task, and therefore must have received its id.

    The same message is then no retry, and starts a new task.
    """
    return job.status_at_lookup.state is JobState.CANCELLED or any(step.kind == "input" for step in await job.steps())


def _as_working(status: JobStatus) -> JobStatus:
    return msgspec.structs.replace(status, state=JobState.RUNNING, question_id="")


def _visible_fields(status: JobStatus) -> object:
    return _state_of(status), status_text(status), status.question_id, status.fraction


def _sort_key(status: JobStatus) -> str:
    return f"{status.changed_ms:016}:{status.id}"


def _context_of(status: JobStatus) -> str:
    """The id of a job's conversation. A job that another frontend has started is a conversation of its own."""
    return status.tags.get(CONTEXT_TAG, status.id)


def _state_of(status: JobStatus) -> str:
    """The task's state. A job that waits for its next worker, or for a retry, stays ``WORKING``."""
    if status.state is JobState.QUEUED and status.starts:
        return STATES[JobState.RUNNING]
    return STATES[status.state]


def _task(status: JobStatus) -> Json:
    return {"id": status.id, "contextId": _context_of(status), "status": _task_status(status)}


def _task_status(status: JobStatus) -> Json:
    fields: Json = {"state": _state_of(status), "timestamp": timestamp(status.changed_ms)}
    if text := status_text(status):
        is_asking = status.state is JobState.ASKING
        about = {"schema": status.schema} if is_asking else {"fraction": status.fraction}
        # The message's id is derived from the status, so that every gateway uses the same one.
        message_id = uuid.uuid5(uuid.NAMESPACE_URL, f"{status.id} {_visible_fields(status)}").hex
        metadata = {key: value for key, value in about.items() if value is not None}
        fields["message"] = agent_message(
            message_id, _context_of(status), [{"text": text}], taskId=status.id, metadata=metadata
        )
    return fields
