"""Jobs for assistants: by the tool ``job``, and as tasks for clients that declare the extension."""

import asyncio
import json
from contextlib import AsyncExitStack
from typing import Literal

import httpx2
import mcp
import pydantic
import pytest
from mcp.client.extension import ClientExtension, ResultClaim
from mcp.client.streamable_http import streamable_http_client
from mcp_types import CallToolResult, RequestParams, Result

import zmesh
from tests.gateway.mcp.test_mcp import use_tool
from tests.gateway.support.gateways import new_token, shown
from tests.gateway.support.press import deliver, report
from tests.gateway.support.simulated import at_desk
from tests.tools.programs import PATIENCE_S, command, config_of, environment
from zmesh.functions.jobs.retention import RETENTION_MS
from zmesh.gateway.limits import Limits
from zmesh.gateway.mcp.jsonrpc import (
    CAPABILITIES_KEY,
    CURRENT_VERSION,
    INVALID_PARAMS,
    MISSING_CAPABILITY,
    TASKS_EXTENSION,
    VERSION_KEY,
)
from zmesh.gateway.server import ServerSettings, serving


def with_tasks(method, **params):
    meta = {VERSION_KEY: CURRENT_VERSION, CAPABILITIES_KEY: {"extensions": {TASKS_EXTENSION: {}}}}
    return json.dumps({"id": 1, "method": method, "params": {"_meta": meta, **params}}).encode()


async def asked(desk, token, method, **params):
    """The result, or the code of the error."""
    response = json.loads((await desk.call("POST", "/mcp", token, with_tasks(method, **params)))[1])
    return response["result"] if "result" in response else response["error"]["code"]


async def started(desk, token, name, **arguments):
    task = await asked(desk, token, "tools/call", name="call", arguments={"name": name, "arguments": arguments})
    assert (task["resultType"], task["status"]) == ("task", "working")
    return task["taskId"]


async def polled(desk, token, task_id):
    await asyncio.sleep(1.0)
    return await asked(desk, token, "tasks/get", taskId=task_id)


@at_desk
async def test_an_assistant_without_tasks_gets_the_id_and_follows_it_with_a_tool(desk):
    await desk.network.serve(report)
    token = desk.token("ada")
    job = (await use_tool(desk, token, "call", name="report", arguments={"topic": "tides", "pause_s": 30}))["job"]
    assert await use_tool(desk, token, "job", job=job, wait_s=5) == {
        "job": job,
        "function": "report",
        "state": "running",
        "progress": "half",
    }
    question = await use_tool(desk, token, "job", job=job, wait_s=60)
    assert (question["question"], question["schema"]) == ("Publish?", {"type": "boolean"})
    assert [each["job"] for each in (await use_tool(desk, token, "job"))["result"]] == [job]
    assert "remains open" in await use_tool(desk, token, "job", job=job, answer="perhaps")
    assert isinstance(await use_tool(desk, token, "job", job=job, answer="yes", question_id="earlier"), str)
    ended = await use_tool(desk, token, "job", job=job, answer=True, question_id=question["question_id"], wait_s=60)
    assert (ended["state"], ended["result"]) == ("done", "all about tides")
    assert "was not run" in await use_tool(desk, token, "call", name="report")
    for topic, more, expected in (("ink", {"wait_s": 5}, "failed"), ("sea", {"cancel": True}, "cancelled")):
        job = (await use_tool(desk, token, "call", name="report", arguments={"topic": topic}))["job"]
        assert (await use_tool(desk, token, "job", job=job, **more))["state"] == expected


@at_desk
async def test_the_questions_of_a_task_are_forms_and_any_gateway_takes_their_answers(desk):
    await desk.network.serve(deliver)
    token = desk.token("ada")
    task_id = await started(desk, token, "deliver")

    async def update(key, action, **content):
        responses = {key: {"action": action, "content": content}}
        return await asked(desk, token, "tasks/update", taskId=task_id, inputResponses=responses)

    ((first, request),) = (await polled(desk, token, task_id))["inputRequests"].items()
    assert request["params"]["requestedSchema"] == {
        "type": "object",
        "properties": {"city": {"type": "string"}, "floor": {"type": "integer", "default": 0}},
        "required": ["city"],
    }
    await desk.application.state.gateway.leave()
    desk.limit(Limits())  # a new application, which has seen nothing
    assert await update(first, "accept", floor=2) == INVALID_PARAMS
    await update(first, "cancel")  # the user has only closed the form
    await update(first, "accept", city="Oslo")
    ((second, request),) = (await polled(desk, token, task_id))["inputRequests"].items()
    assert request["params"]["requestedSchema"]["properties"]["answer"]["type"] == "string"
    await update(first, "accept", answer="[7]")  # too late, and not for the second question
    await update(second, "accept", answer="[1]")
    task = await polled(desk, token, task_id)
    assert (task["status"], task["result"]["structuredContent"]) == ("completed", {"result": "T3NsbyAwIFsxXQ=="})


@at_desk
async def test_a_task_ends_with_an_error_a_crash_a_refusal_or_a_cancellation(desk):
    await desk.network.serve(report)
    token = desk.token("ada")
    expected, crashed, declined, cancelled = [
        await started(desk, token, "report", topic=topic) for topic in ("paper", "ink", "tides", "tides")
    ]
    task = await polled(desk, token, expected)
    assert (task["status"], task["result"]["isError"]) == ("completed", True)
    task = await polled(desk, token, crashed)
    assert (task["status"], task["result"]["isError"], "error" in task) == ("completed", True, False)
    assert task["result"]["content"][0]["text"] == "ValueError: no ink"
    responses = {key: {"action": "decline"} for key in (await polled(desk, token, declined))["inputRequests"]}
    await asked(desk, token, "tasks/update", taskId=declined, inputResponses=responses)
    await asked(desk, token, "tasks/cancel", taskId=cancelled)
    assert [(await polled(desk, token, each))["status"] for each in (declined, cancelled)] == ["cancelled"] * 2


@at_desk
async def test_tasks_are_only_for_their_token_and_for_clients_that_declare_them(desk):
    await desk.network.serve(report)
    token, other = desk.token("ada"), desk.token("bob")
    task_id = await started(desk, token, "report", topic="tides")
    for method in ("tasks/get", "tasks/update", "tasks/cancel"):
        assert await asked(desk, other, method, taskId=task_id, inputResponses={}) == INVALID_PARAMS
        plain = {VERSION_KEY: CURRENT_VERSION, CAPABILITIES_KEY: {}}
        assert await asked(desk, token, method, taskId=task_id, _meta=plain) == MISSING_CAPABILITY
    assert "has no job" in await use_tool(desk, other, "job", job=task_id, cancel=True)
    assert (await use_tool(desk, other, "job"))["result"] == []
    assert (await polled(desk, token, task_id))["status"] == "input_required"


class Task(Result):
    model_config = pydantic.ConfigDict(extra="allow")
    result_type: Literal["task"] = "task"
    task_id: str


class Outcome(Result):
    model_config = pydantic.ConfigDict(extra="allow")


class TaskParams(RequestParams):
    task_id: str
    input_responses: dict | None = None


class Tasks(ClientExtension):
    """The official client leaves this extension to its users. This one says yes to each question."""

    identifier = TASKS_EXTENSION

    def claims(self):
        return [ResultClaim(result_type="task", model=Task, resolve=self._resolve)]

    async def _resolve(self, task, context):
        async def ask(name, **more):
            method = mcp.Method(name, TaskParams, Outcome, name_param="taskId")
            return (await context.session.request(method, TaskParams(task_id=task.task_id, **more))).model_extra

        while (found := await ask("tasks/get"))["status"] != "completed":
            yes = {key: {"action": "accept", "content": {"answer": True}} for key in found.get("inputRequests", ())}
            await ask("tasks/update", input_responses=yes)
        return CallToolResult.model_validate(found["result"])


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["http", "pipe"])
def test_the_official_client_follows_a_job_as_a_task_and_by_its_id(tmp_path, transport):
    async def connected(stack, network, **options):
        if transport == "pipe":
            program, *arguments = command("zmesh", "mcp", "--as", "with" if options else "without", "--functions", "*")
            server = mcp.StdioServerParameters(command=program, args=arguments, env=environment(tmp_path))
        else:
            url = await stack.enter_async_context(serving(network, ServerSettings()))
            http = await stack.enter_async_context(httpx2.AsyncClient(headers=shown(new_token(network))))
            server = streamable_http_client(f"{url}/mcp?functions=*", http_client=http)
        return await stack.enter_async_context(mcp.Client(server, **options))

    async def main():
        async with asyncio.timeout(2 * PATIENCE_S), AsyncExitStack() as stack:
            network = await stack.enter_async_context(zmesh.AgentNetwork(config_of(tmp_path, node_id="desk")))
            await network.serve(report)
            client = await connected(stack, network, extensions=[Tasks()])
            result = await client.call_tool("report", {"topic": "tides"})
            assert result.structured_content == {"result": "all about tides"}
            client = await connected(stack, network)
            job = (await client.call_tool("report", {"topic": "tides"})).structured_content["job"]
            await client.call_tool("job", {"job": job, "wait_s": PATIENCE_S})
            result = await client.call_tool("job", {"job": job, "answer": "no", "wait_s": PATIENCE_S})
            assert json.loads(result.content[0].text)["result"] == "withheld"

    asyncio.run(main())


@at_desk
async def test_a_task_has_a_time_to_live_once_it_has_ended(desk):
    await desk.network.serve(report)
    token = desk.token("ada")
    task_id = await started(desk, token, "report", topic="tides")
    assert (await polled(desk, token, task_id))["ttlMs"] is None
    await asked(desk, token, "tasks/cancel", taskId=task_id)
    status = await desk.network.jobs.get("report", task_id).status()
    assert (await polled(desk, token, task_id))["ttlMs"] == status.changed_ms - status.created_ms + RETENTION_MS
