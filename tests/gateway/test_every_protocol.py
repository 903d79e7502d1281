"""What holds for functions and jobs on HTTP, WebSocket, MCP, A2A and the command line alike."""

import asyncio
import dataclasses
import datetime
import json
import sys
import tracemalloc
from decimal import Decimal
from typing import Annotated, Literal

import msgspec
import numpy as np
import pydantic
import pytest

import zmesh
from tests.gateway.mcp.test_mcp import META, call_of, use_tool
from tests.gateway.mcp.test_mcp_jobs import asked
from tests.gateway.support.clients import Client
from tests.gateway.support.simulated import at_desk
from tests.gateway.test_a2a import Partner, message_of, request_of
from tests.support.real_meshes import Mesh, in_loop
from zmesh.gateway.websocket.messages import MSGPACK_PROTOCOL
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.node_prompt import run_line

MIB = 1024 * 1024


class Account(pydantic.BaseModel):
    page_count: int = pydantic.Field(alias="pageCount")
    api_key: pydantic.SecretStr
    opened: datetime.date

    @pydantic.field_serializer("opened", when_used="json")
    def _as_year(self, opened: datetime.date) -> int:
        return opened.year


@dataclasses.dataclass
class Reading:
    at: datetime.datetime
    price: Decimal
    raw: bytes
    by_hour: dict[int, float]


def account() -> list[Account]:
    return [Account(pageCount=3, api_key="sk-hunter2", opened=datetime.date(2030, 1, 2))]


def reading() -> Reading:
    at = datetime.datetime(2030, 1, 2, tzinfo=datetime.timezone(datetime.timedelta(hours=2)))
    return Reading(at, Decimal("12345678901234567.89"), b"tea", {7: 0.5})


def table() -> np.ndarray:
    return np.arange(4).reshape(2, 2)


def chain() -> dict:
    value = {}
    for _ in range(400):
        value = {"next": value}
    return value


def nothing() -> None:
    return None


RESULTS = {
    account: [{"pageCount": 3, "api_key": "**********", "opened": 2030}],
    reading: {"at": "2030-01-02T00:00:00+02:00", "price": "12345678901234567.89", "raw": "dGVh", "by_hour": {"7": 0.5}},
    table: [[0, 1], [2, 3]],
    chain: chain(),
    nothing: None,
}


def value_of(part):
    return part["data"] if "data" in part else json.loads(part["text"])


class Protocols:
    """One user, who has each protocol at hand."""

    def __init__(self, desk):
        self.desk = desk
        self.partner = Partner(desk, "anna")
        self.token = self.partner.token

    async def http(self, method, path, body=b"{}"):
        return json.loads((await self.desk.call(method, path, self.token, body))[1])

    async def command(self, line):
        context = CommandContext(self.desk.network, 5.0, lambda _: None, agent=await self.desk.network.register_agent())
        return (await run_line(context, line)).fields

    async def results_of_call(self, name):
        async with await Client(self.desk).begin(token=self.token) as socket:
            answer = await socket.ask("request", to=name, text="{}")
        return {
            "http": await self.http("POST", f"/v1/request/{name}"),
            "websocket": json.loads(answer["text"]),
            "mcp": (await use_tool(self.desk, self.token, "call", name=name))["result"],
            "a2a": value_of((await self.partner.send(name, "go"))[0]),
            "command": (await self.command(f"call {name}"))["results"][0]["result"],
        }

    async def results_of_job(self, name, job_id):
        task = await asked(self.desk, self.token, "tasks/get", taskId=job_id)
        (artifact,) = (await self.partner.ask(name, "GetTask", id=job_id))["artifacts"]
        return {
            "python": json.loads(await self.desk.network.jobs.get(name, job_id).result_json()),
            "http": await self.http("GET", f"/v1/jobs/{name}/{job_id}/result"),
            "mcp tool": (await use_tool(self.desk, self.token, "job", job=job_id))["result"],
            "mcp task": task["result"]["structuredContent"]["result"],
            "a2a": value_of(artifact["parts"][0]),
            "command": (await self.command(f"jobs result {job_id}"))["found"][0]["result"],
        }


def durable(function):
    def job():
        return function()

    job.__annotations__ = function.__annotations__
    return zmesh.function(job, name=f"{function.__name__}_as_job", durable=True)


@at_desk
async def test_a_result_has_the_same_json_on_every_protocol_whether_called_or_spawned(desk):
    user = Protocols(desk)
    for function, expected in RESULTS.items():
        name = function.__name__
        await desk.network.serve(function)
        worker = await desk.network.serve(durable(function))
        job_id = (await user.http("POST", f"/v1/jobs/{name}_as_job"))["id"]
        await desk.network.jobs.get(f"{name}_as_job", job_id).result()
        await worker.close()  # no node has the function any more
        for results in (await user.results_of_call(name), await user.results_of_job(f"{name}_as_job", job_id)):
            assert results == dict.fromkeys(results, expected), name


def price(amount: Decimal) -> str:
    return str(amount)


@at_desk
async def test_a_number_reaches_a_function_with_all_its_digits(desk):
    await desk.network.serve(price)
    user = Protocols(desk)
    digits = b"12345678901234567.89"
    for path, body in (
        ("/v1/request/price", b'{"amount": "N"}'),
        ("/mcp", call_of("call", name="price", arguments={"amount": "N"})),
        ("/a2a/price/", request_of("SendMessage", message=message_of({"data": {"amount": "N"}}))),
        ("/a2a/price/", request_of("SendMessage", message=message_of('{"amount": 12345678901234567.89}'))),
    ):
        _, answer = await desk.call("POST", path, user.token, body.replace(b'"N"', digits))
        assert digits in answer, path


class Approve(pydantic.BaseModel):
    kind: Literal["approve"]
    euros: int


class Reject(pydantic.BaseModel):
    kind: Literal["reject"]


@zmesh.function(durable=True)
async def refund(context: zmesh.Context, rows: list[dict] = ()) -> str:
    verdict = await context.input("Refund?", Annotated[Approve | Reject | None, pydantic.Field()])
    return verdict.kind


@zmesh.function(durable=True)
async def tagged(context: zmesh.Context) -> str:
    return (await context.input("Refund?", Annotated[Approve | Reject, pydantic.Field(discriminator="kind")])).kind


@at_desk
async def test_a_question_for_a_union_is_answered_on_every_protocol(desk):
    user = Protocols(desk)
    answer = {"kind": "approve", "euros": 3}
    text = json.dumps(answer)

    async def by_form(job_id):
        (key,) = (await asked(desk, user.token, "tasks/get", taskId=job_id))["inputRequests"]
        response = {"action": "accept", "content": {"answer": text}}
        await asked(desk, user.token, "tasks/update", taskId=job_id, inputResponses={key: response})

    ways = {
        "http": lambda job_id: user.http("POST", f"/v1/jobs/{name}/{job_id}/answer", text.encode()),
        "mcp text": lambda job_id: use_tool(desk, user.token, "job", job=job_id, answer=text),
        "mcp object": lambda job_id: use_tool(desk, user.token, "job", job=job_id, answer=answer),
        "mcp form": by_form,
        "a2a text": lambda job_id: user.partner.send(name, text, taskId=job_id),
        "a2a data": lambda job_id: user.partner.send(name, {"data": answer}, taskId=job_id),
        "command": lambda job_id: user.command(f"jobs answer {job_id} kind=approve euros=3"),
    }
    for function in (refund, tagged):
        name = function.__name__
        await desk.network.serve(function)
        for way, send in ways.items():
            job_id = (await user.http("POST", f"/v1/jobs/{name}"))["id"]
            await asyncio.sleep(0.5)
            await send(job_id)
            assert await user.http("GET", f"/v1/jobs/{name}/{job_id}/result?timeout_s=1") == "approve", way


@at_desk
async def test_what_is_too_large_for_a_job_is_refused_before_it_is_decoded(desk):
    await desk.network.serve(refund)
    user = Protocols(desk)
    job_id = (await user.http("POST", "/v1/jobs/refund"))["id"]
    await asyncio.sleep(0.5)
    rows = b"[%b{}]" % (b'{"a":[1.0]},' * (22 * MIB // 12))
    as_text = json.dumps(f'{{"rows": {rows.decode()}}}').encode()
    for path, body in (
        ("/v1/jobs/refund", b'{"rows": "ROWS"}'),
        (f"/v1/jobs/refund/{job_id}/answer", b'"ROWS"'),
        ("/mcp", call_of("call", name="refund", arguments={"rows": "ROWS"})),
        ("/mcp", call_of("call", name="refund", arguments="TEXT")),
        ("/mcp?functions=*", call_of("refund", rows="ROWS")),
        ("/mcp", call_of("job", job=job_id, answer="ROWS")),
        ("/mcp", call_of("job", job=job_id, answer="TEXT")),
        ("/mcp", call_of("job", job="ROWS")),
        ("/mcp", json.dumps({"id": 1, "method": "tools/list", "params": {"_meta": META | {"a": "ROWS"}}}).encode()),
        ("/a2a/refund/", request_of("SendMessage", message=message_of({"data": {"rows": "ROWS"}}))),
        ("/a2a/refund/", request_of("SendMessage", message=message_of("TEXT"))),
        ("/a2a/refund/", request_of("SendMessage", message=message_of({"data": "ROWS"}, taskId=job_id))),
        ("/a2a/refund/", request_of("GetTask", id="ROWS")),
    ):
        large = body.replace(b'"ROWS"', rows).replace(b'"TEXT"', as_text)
        tracemalloc.start()
        try:
            _, answer = await desk.call("POST", path, user.token, large)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert b" bytes, " in answer, (body, answer)
        assert peak < 12 * len(large), body  # decoding it would take 25 times its size


async def python_calls(work):
    """How many functions Python calls for some work once its caches are warm. No load of the machine changes that."""
    count = 0

    def profile(_frame, _event, _argument):
        nonlocal count
        count += 1

    await work()
    await work()
    counts = []
    for _ in range(3):
        count = 0
        sys.setprofile(profile)
        try:
            await work()
        finally:
            sys.setprofile(None)
        counts.append(count)
    return min(counts)


async def double(number: int) -> int:
    return 2 * number


@at_desk
async def test_calling_a_function_and_finding_a_job_take_no_more_work_beside_many_functions(desk):
    user = Protocols(desk)
    await desk.network.serve(double)
    await desk.network.serve(refund)
    job_id = (await user.http("POST", "/v1/jobs/refund"))["id"]
    requests = {
        "http": lambda: user.http("POST", "/v1/request/double", b'{"number": 1}'),
        "mcp": lambda: use_tool(desk, user.token, "call", name="double", arguments={"number": 1}),
        "mcp tool": lambda: user.http("POST", "/mcp?functions=*", call_of("double", number=1)),
        "a2a": lambda: user.partner.send("double", "1"),
        "find": lambda: user.http("GET", f"/v1/jobs?id={job_id}"),
        "list": lambda: user.http("GET", "/v1/jobs?function=refund"),
    }
    await asyncio.sleep(1.0)
    alone = {name: await python_calls(request) for name, request in requests.items()}
    for number in range(100):
        await desk.network.serve(refund, name=f"other{number}")
    await asyncio.sleep(1.0)
    for name, request in requests.items():
        assert await python_calls(request) < alone[name] + 100, name


@zmesh.function(durable=True)
async def order(context: zmesh.Context) -> int:
    return await context.input("How many?", Annotated[int, msgspec.Meta(multiple_of=5)])


@pytest.mark.parametrize("has_worker", [True, False])
@at_desk
async def test_a_task_asks_again_under_a_new_key_and_only_then(desk, has_worker):
    user = Protocols(desk)
    worker = await desk.network.serve(order)
    job_id = (await user.http("POST", "/v1/jobs/order"))["id"]

    async def key():
        await asyncio.sleep(5.0)
        (found,) = (await asked(desk, user.token, "tasks/get", taskId=job_id))["inputRequests"]
        return found

    keys = [await key()]
    for number in (7, 7, 10):
        await worker.close()
        if has_worker:
            worker = await desk.network.serve(order)
        assert await key() == keys[-1]
        response = {"action": "accept", "content": {"answer": number}}
        await asked(desk, user.token, "tasks/update", taskId=job_id, inputResponses={keys[-1]: response})
        if not has_worker:
            worker = await desk.network.serve(order)
        if number == 7:
            keys.append(await key())
    assert len(set(keys)) == 3
    assert await desk.network.jobs.get("order", job_id).result() == 10


def version_with(step):
    async def ship(context: zmesh.Context) -> str:
        done = await context.step(step)
        await context.input("Ship?", bool)
        return done

    return zmesh.function(ship, durable=True)


def charge() -> str:
    return "charged"


def reserve() -> str:
    return "reserved"


@at_desk
async def test_a_blocked_job_shows_why_on_every_protocol_until_it_is_unblocked(desk):
    user = Protocols(desk)
    worker = await desk.network.serve(version_with(charge))
    job_id = (await user.http("POST", "/v1/jobs/ship"))["id"]
    await asyncio.sleep(1.0)
    await user.http("POST", f"/v1/jobs/ship/{job_id}/cancel")
    await worker.close()
    await asyncio.sleep(1.0)
    await user.http("POST", f"/v1/jobs/ship/{job_id}/retry")
    waiting = asyncio.ensure_future(use_tool(desk, user.token, "job", job=job_id, wait_s=600))
    await asyncio.sleep(1.0)
    await desk.network.serve(version_with(reserve))
    by_tool = await asyncio.wait_for(waiting, 60.0)
    by_http = await user.http("GET", f"/v1/jobs/ship/{job_id}")
    task = await asked(desk, user.token, "tasks/get", taskId=job_id)
    (by_a2a,) = [each["status"] for each in (await user.partner.ask("ship", "ListTasks"))["tasks"]]
    shown = {
        "http": (by_http["state"], by_http["obstacle"]),
        "mcp tool": (by_tool["state"], by_tool["obstacle"]),
        "mcp task": (task["status"], task["statusMessage"]),
        "a2a": (by_a2a["state"], by_a2a["message"]["parts"][0]["text"]),
    }
    assert [state for state, _ in shown.values()] == ["blocked", "blocked", "working", "TASK_STATE_WORKING"]
    assert all("charge" in text and "reserve" in text for _, text in shown.values()), shown
    metrics = (await desk.call("GET", "/metrics", user.token))[1].decode()
    assert 'zmesh_jobs_stuck{function="ship",node_id="desk"} 1.0' in metrics
    assert 'zmesh_jobs_without_worker{function="ship",node_id="desk"} 0.0' in metrics
    await user.http("POST", f"/v1/jobs/ship/{job_id}/unblock")
    assert (await use_tool(desk, user.token, "job", job=job_id, wait_s=60))["question"] == "Ship?"


@at_desk
async def test_a_websocket_message_of_millions_of_invalid_ops_is_not_read_to_its_end(desk):
    socket = await Client(desk, MSGPACK_PROTOCOL).begin(token=desk.token())
    await socket.socket.send(b"\x07" * (4 * MIB))
    errors = 0
    while (op := await socket.next())["op"] != "bye":
        errors += 1
    assert (op["error"], errors < 200_000) == ("BufferFull", True)


@pytest.mark.parametrize("line", ["call --spawn refund rows:=@{}", "jobs answer any @{}", "jobs answer any :=@{}"])
@in_loop
async def test_a_command_does_not_parse_a_file_that_is_far_too_large_for_a_job(tmp_path, line):
    path = tmp_path / "rows.json"
    path.write_bytes(b"[" * (32 * MIB + 1))
    async with Mesh(tmp_path) as mesh:
        report = await run_line(CommandContext(await mesh.node("desk"), 5.0, lambda _: None), line.format(path))
    assert report.fields["error"] == "MessageTooLarge"
