"""Functions as agents of A2A: cards, messages, and tasks that are jobs."""

import asyncio
import base64
import itertools
import json
import signal
from dataclasses import dataclass

import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

import zmesh
from tests.gateway.support.gateways import new_token, shown
from tests.gateway.support.press import deliver, report
from tests.gateway.support.shop import FUNCTIONS, Line, Size
from tests.gateway.support.simulated import Exchange, at_desk
from tests.tools.programs import PATIENCE_S, config_of, start_node
from zmesh.gateway.a2a.messages import A2AErrorCode
from zmesh.gateway.limits import Limits

CARD = "/.well-known/agent-card.json"
NUMBERS = itertools.count()


def request_of(method, **params):
    return json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": params}).encode()


def message_of(*parts, **more):
    parts = [{"text": part} if isinstance(part, str) else part for part in parts]
    return {"messageId": f"m{next(NUMBERS)}", "role": "ROLE_USER", "parts": parts, **more}


class Partner:
    """The agent of another firm, with its token."""

    def __init__(self, desk, name="partner", **terms):
        self._desk, self.token = desk, desk.token(name, **terms)

    async def ask(self, function, method, **params):
        """The result, or else the reason and the text of the error."""
        return await self.post(function, request_of(method, **params))

    async def post(self, function, body, **headers):
        status, content = await self._desk.call("POST", f"/a2a/{function}/", self.token, body, **headers)
        assert status == 200, content
        return outcome_of(json.loads(content))

    async def send(self, function, *parts, **more):
        """The parts of the message that comes back, the task, or the error."""
        outcome = await self.ask(function, "SendMessage", message=message_of(*parts, **more))
        if isinstance(outcome, tuple):
            return outcome
        return outcome["message"]["parts"] if "message" in outcome else outcome["task"]

    async def stream(self, function, method, **params):
        exchange = self._desk.begin("POST", f"/a2a/{function}", self.token, request_of(method, **params))
        assert await exchange.status() == 200
        events = []
        while part := await exchange.part():
            events += [outcome_of(json.loads(part.partition(b"data: ")[2]))] if b"data: " in part else []
        await exchange.task
        return events

    async def card(self, function, prefix="", **headers):
        status, content = await self._desk.call("GET", f"{prefix}/a2a/{function}{CARD}", self.token, **headers)
        return json.loads(content) if status == 200 else status


def outcome_of(response):
    return (
        response["result"]
        if "result" in response
        else (A2AErrorCode(response["error"]["code"]), response["error"]["message"])
    )


def brief(event):
    """A task or an event as its state and its text, or as the parts of its artifact."""
    if isinstance(event, tuple):
        return event[0]
    (content,) = [event] if "id" in event else event.values()
    if "artifact" in content:
        return content["artifact"]["parts"]
    texts = [part["text"] for part in content["status"].get("message", {}).get("parts", ())]
    return " ".join([content["status"]["state"].removeprefix("TASK_STATE_"), *texts])


async def serve(desk, *functions):
    for each in functions:
        await desk.network.serve(each)
    return Partner(desk)


# -- cards -------------------------------------------------------------------------------------------------------------


@at_desk
async def test_a_card_describes_its_function_only_to_a_token_that_may_ask_it(desk):
    partner = await serve(desk, *FUNCTIONS)
    card = await partner.card("label", Host="desk")
    assert (card["description"], "Plain text is its argument 'name'" in card["skills"][0]["description"]) == (
        "Write a label.",
        True,
    )
    assert await partner.post("label", request_of("GetExtendedAgentCard"), Host="desk") == card
    assert await partner.card("lable", Host="desk") == 404
    narrow = Partner(desk, "narrow", may=["ask spell"])
    assert [await narrow.card(name, Host="desk") for name in ("label", "lable")] == [403, 403]
    desk.revoke("partner")
    assert await partner.card("label", Host="desk") == 401
    public = []
    for name in ("label", "lable"):
        exchange = Exchange(desk.application, "http", f"/a2a/{name}{CARD}", {"Host": "desk"}, method="GET")
        assert (await exchange.status()) == 200
        public.append((await exchange.part()).replace(name.encode(), b""))
    assert public[0] == public[1]


@at_desk
async def test_a_card_names_the_address_that_the_client_has_called(desk):
    partner = await serve(desk)
    await desk.network.serve(FUNCTIONS[0], name="größe")
    desk.application = Starlette(routes=[Mount("/mesh", desk.application)])
    for headers, expected in (
        ({}, "http://[::1]:8080/mesh"),
        ({"X-Forwarded-Proto": "https", "X-Forwarded-Host": "a.example, inner"}, "https://a.example/mesh"),
        ({"X-Forwarded-Host": "a.example", "X-Forwarded-Port": "81"}, "http://a.example:81/mesh"),
        ({"Forwarded": 'for=x;Proto=https;host="a.example:444", host=inner'}, "https://a.example:444/mesh"),
        ({"X-Forwarded-Prefix": "/team/"}, "http://[::1]:8080/team/mesh"),
    ):
        card = await partner.card("größe", "/mesh", Host="[::1]:8080", **headers)
        assert card["supportedInterfaces"][0]["url"] == f"{expected}/a2a/gr%C3%B6%C3%9Fe/"
    assert await partner.card("größe", "/mesh", Host="a.example/x?") == 400
    exchange = desk.begin("GET", f"/mesh/a2a/größe{CARD}", partner.token, Host="desk")
    headers = dict((await exchange.heard.get())["headers"])
    assert headers[b"cache-control"].startswith(b"private")
    await exchange.part()
    assert await partner.card("größe", "/mesh", Host="desk", **{"If-None-Match": headers[b"etag"].decode()}) == 304


# -- messages ----------------------------------------------------------------------------------------------------------


@dataclass
class File:
    media_type: str
    filename: str = ""
    raw: bytes | None = None
    url: str | None = None


@at_desk
async def test_texts_data_and_files_become_arguments_and_results_become_parts(desk):
    async def echo(text: str, times: int = 1) -> str:
        return text * times

    async def add(a: int, b: int) -> int:
        return a + b

    async def pick(size: Size) -> str:
        return size.value

    async def count(line: Line) -> int:
        return line.count

    async def ping() -> None: ...

    async def turn(image: bytes, note: str = "") -> bytes:
        return image[::-1] + note.encode()

    async def keep(file: File) -> File:
        return file

    partner = await serve(desk, echo, add, pick, count, ping, turn, keep, *FUNCTIONS)
    link = {"url": "https://files.example/a", "filename": "a", "mediaType": "text/plain"}
    for function, parts, expected in (
        ("echo", ["a", "b"], "a\nb"),
        ("echo", ['{"text": "a", "times": 2}'], '{"text": "a", "times": 2}'),  # a text sets no other argument
        ("echo", ["a", {"data": {"times": 2.0}}], "aa"),
        ("echo", ["please do this", {"data": {"text": "b"}}], "b"),
        ("echo", [{"data": "c"}], "c"),
        ("add", ['```json\n{"a": 1, "b": 2}\n```'], 3),
        ("add", ["2", {"data": {"a": 0}}], 2),
        ("pick", ["Large."], "large"),
        ("count", [{"data": {"item": "tea", "count": 2}}], 2),
        ("count", ['{"line": {"item": "tea"}}'], 1),
        ("ping", ["hello"], "null"),
        ("turn", [{"raw": "-_8"}, "!"], base64.b64encode(b"\xff\xfb!").decode()),
        ("keep", [link], link["url"]),
        ("spell", [{"data": ["a", "b"]}], "ab"),
    ):
        (part,) = await partner.send(function, *parts)
        assert next(iter(part.values())) == expected or part == link, (function, parts)
    assert "raw" in (await partner.send("turn", {"raw": "AA=="}))[0]
    (event,) = await partner.stream("echo", "SendStreamingMessage", message=message_of("a", context_id="talk"))
    assert (event["message"]["parts"], event["message"]["contextId"]) == ([{"text": "a"}], "talk")
    for function, parts, reason, words in (
        ("add", ["one and two"], A2AErrorCode.INVALID_PARAMS, '"required":["a","b"]'),
        ("echo", [{"data": {"txet": "a"}}], A2AErrorCode.INVALID_PARAMS, "txet"),
        ("echo", [{"raw": "AA=="}], A2AErrorCode.CONTENT_TYPE_NOT_SUPPORTED, "no file"),
        ("turn", [link], A2AErrorCode.CONTENT_TYPE_NOT_SUPPORTED, "does not fetch URLs"),
        ("turn", [{"raw": "ä"}], A2AErrorCode.INVALID_PARAMS, "base64"),
        ("echo", [{}], A2AErrorCode.INVALID_PARAMS, "one of text"),
        ("ecco", ["a"], A2AErrorCode.INTERNAL_ERROR, "did you mean 'echo'"),
        ("shop.reserve", ['[{"item": "tea"}]'], A2AErrorCode.INTERNAL_ERROR, "OutOfStock: no tea"),
    ):
        found = await partner.send(function, *parts)
        assert (found[0], words in found[1]) == (reason, True), found


@at_desk
async def test_a_wrong_request_gets_its_error(desk):
    partner, hello = await serve(desk, *FUNCTIONS), message_of("a")
    push = {"taskPushNotificationConfig": {"url": "https://hooks.example"}}
    deep = request_of("SendMessage", message=message_of({"data": "X"})).replace(b'"X"', b"[" * 400_000 + b"]" * 400_000)
    for body, headers, reason in (
        (b"{", {}, A2AErrorCode.JSON_PARSE),
        (deep, {}, A2AErrorCode.JSON_PARSE),
        (b"[]", {}, A2AErrorCode.INVALID_REQUEST),
        (b'{"jsonrpc": "2.0", "method": "ListTasks"}', {}, A2AErrorCode.INVALID_REQUEST),
        (request_of("Dance"), {}, A2AErrorCode.METHOD_NOT_FOUND),
        (request_of("message/send"), {}, A2AErrorCode.VERSION_NOT_SUPPORTED),
        (request_of("ListTasks"), {"A2A-Version": "2.0"}, A2AErrorCode.VERSION_NOT_SUPPORTED),
        (request_of("ListTasks"), {"Content-Type": "text/xml"}, A2AErrorCode.CONTENT_TYPE_NOT_SUPPORTED),
        (request_of("ListTasks", pageToken="x"), {}, A2AErrorCode.INVALID_PARAMS),
        (request_of("ListTasks", status="done"), {}, A2AErrorCode.INVALID_PARAMS),
        (request_of("SendMessage", message=message_of()), {}, A2AErrorCode.INVALID_PARAMS),
        (
            request_of("SendMessage", message=hello, configuration=push),
            {},
            A2AErrorCode.PUSH_NOTIFICATION_NOT_SUPPORTED,
        ),
        (request_of("GetTaskPushNotificationConfig"), {}, A2AErrorCode.PUSH_NOTIFICATION_NOT_SUPPORTED),
        (request_of("GetTask"), {}, A2AErrorCode.INVALID_PARAMS),
        (request_of("GetTask", id="a/b"), {}, A2AErrorCode.TASK_NOT_FOUND),
    ):
        assert (await partner.post("label", body, **headers))[0] is reason, body[:100]


# -- tasks -------------------------------------------------------------------------------------------------------------


@at_desk
async def test_a_task_streams_until_its_question_and_another_gateway_continues_it(desk):
    partner = await serve(desk, report)
    events = await partner.stream(
        "report", "SendStreamingMessage", message=message_of("tides", {"data": {"pause_s": 30}}, contextId="talk")
    )
    assert [brief(event) for event in events][-2:] == ["WORKING half", "INPUT_REQUIRED Publish?"]
    task_id = events[0]["task"]["id"]
    desk.limit(Limits())  # a new application, which has seen nothing
    task = await partner.ask("report", "GetTask", id=task_id)
    assert (task["contextId"], task["status"]["message"]["metadata"]) == ("talk", {"schema": {"type": "boolean"}})
    subscription = asyncio.ensure_future(partner.stream("report", "SubscribeToTask", id=task_id))
    assert (await partner.send("report", "perhaps", taskId=task_id))[0] is A2AErrorCode.INVALID_PARAMS
    assert (await partner.send("report", "yes", taskId=task_id, contextId="other"))[0] is A2AErrorCode.INVALID_PARAMS
    task = await partner.send("report", "Yes!", taskId=task_id)
    assert (brief(task), task["artifacts"][0]["parts"]) == ("COMPLETED", [{"text": "all about tides"}])
    heard = [brief(event) for event in await subscription]
    assert (heard[0], *heard[-2:]) == ("INPUT_REQUIRED Publish?", [{"text": "all about tides"}], "COMPLETED")
    assert (await partner.send("report", "no", taskId=task_id))[0] is A2AErrorCode.UNSUPPORTED_OPERATION
    assert (await partner.ask("report", "SubscribeToTask", id=task_id))[0] is A2AErrorCode.UNSUPPORTED_OPERATION
    assert (await partner.ask("report", "CancelTask", id=task_id))[0] is A2AErrorCode.TASK_NOT_CANCELABLE


@at_desk
async def test_a_message_that_is_sent_again_gets_its_task_until_that_was_answered_or_cancelled(desk):
    partner, other = await serve(desk, report), Partner(desk, "other")

    async def send(topic="tides", who=partner):
        return await who.send("report", topic, messageId="once")

    first, twin = await asyncio.gather(send(), send())
    desk.limit(Limits())
    assert first == twin == await send()
    events = await partner.stream("report", "SendStreamingMessage", message=message_of("tides", messageId="once"))
    assert events == [{"task": first}]
    assert await send("ink") == await send("ink")  # has ended
    ids = [first["id"], (await send("moons"))["id"], (await send(who=other))["id"]]
    await partner.send("report", "yes", taskId=first["id"])
    ids.append((await send())["id"])
    await partner.ask("report", "CancelTask", id=ids[-1])
    ids.append((await send())["id"])
    assert (len(set(ids)), (await send())["id"]) == (5, ids[-1])


@at_desk
async def test_a_task_asks_again_fails_and_is_cancelled(desk):
    partner = await serve(desk, report, deliver)
    task_id = (await partner.send("deliver", "go"))["id"]
    events = await partner.stream(
        "deliver", "SendStreamingMessage", message=message_of({"data": {"city": "Oslo", "floor": 2.0}}, taskId=task_id)
    )
    assert (brief(events[0]), brief(events[-1])) == ("WORKING", "INPUT_REQUIRED On which days?")
    (part,) = (await partner.send("deliver", "[1, 2]", taskId=task_id))["artifacts"][0]["parts"]
    assert base64.b64decode(part["raw"]) == b"Oslo 2 [1, 2]"
    assert brief(await partner.send("report", "ink")) == "FAILED ValueError: no ink"
    assert (await partner.send("report", {"data": {"topic": 1}}))[0] is A2AErrorCode.INVALID_PARAMS
    slow = message_of("tides", {"data": {"pause_s": 900}})
    task = (await partner.ask("report", "SendMessage", message=slow, configuration={"return_immediately": True}))[
        "task"
    ]
    assert (await partner.send("report", "yes", taskId=task["id"]))[0] is A2AErrorCode.UNSUPPORTED_OPERATION
    assert brief(await partner.ask("report", "CancelTask", id=task["id"])) == "CANCELED"


@at_desk
async def test_a_task_needs_no_worker_to_be_seen_and_asks_again_if_the_next_one_rejects_the_answer(desk):
    partner, worker = Partner(desk), await desk.network.serve(report)
    task_id = (await partner.send("report", "tides"))["id"]
    await worker.close()
    await asyncio.sleep(5.0)
    assert (await partner.ask("report", "GetTask", id=task_id))["id"] == task_id
    answering = asyncio.ensure_future(partner.send("report", "perhaps", taskId=task_id))
    await asyncio.sleep(20.0)
    await desk.network.serve(report)
    assert brief(await answering).startswith("INPUT_REQUIRED Publish?\n\nThe last answer was invalid")


@at_desk
async def test_a_stream_says_that_its_gateway_stops_and_the_job_continues(desk):
    partner, slow = await serve(desk, report), message_of("tides", {"data": {"pause_s": 30}})
    asyncio.get_running_loop().call_later(15.0, desk.application.state.gateway.close)
    events = await partner.stream("report", "SendStreamingMessage", message=slow)
    assert "subscribe to it again" in events[-1][1]
    desk.limit(Limits())
    events = await partner.stream("report", "SubscribeToTask", id=events[0]["task"]["id"])
    assert [brief(event) for event in events] == ["WORKING half", "INPUT_REQUIRED Publish?"]


@at_desk
async def test_a_token_has_only_its_own_tasks_even_if_it_may_administer(desk):
    partner, other = await serve(desk, report, deliver), Partner(desk, "other")
    task_id = (await partner.send("report", "tides"))["id"]
    for who, function in ((other, "report"), (partner, "deliver")):
        for method in ("GetTask", "CancelTask", "SubscribeToTask"):
            assert (await who.ask(function, method, id=task_id))[0] is A2AErrorCode.TASK_NOT_FOUND
        assert (await who.send(function, "yes", taskId=task_id))[0] is A2AErrorCode.TASK_NOT_FOUND
        assert (await who.ask(function, "ListTasks"))["totalSize"] == 0
    assert brief(await partner.ask("report", "GetTask", id=task_id)) == "INPUT_REQUIRED Publish?"


@at_desk
async def test_tasks_are_listed_by_their_last_change_in_pages(desk):
    partner, ids = await serve(desk, report), []
    for number in range(3):
        ids.append((await partner.send("report", "tides", contextId=f"talk {number % 2}"))["id"])
        await asyncio.sleep(1.0)
    done = await partner.send("report", "no", taskId=ids[0])

    async def listed(**params):
        page = await partner.ask("report", "ListTasks", **params)
        return [ids.index(task["id"]) for task in page["tasks"]], page

    order, page = await listed(pageSize=2)
    assert (order, page["totalSize"], "artifacts" in page["tasks"][0]) == ([0, 2], 3, False)
    order, page = await listed(pageSize=2, pageToken=page["nextPageToken"])
    assert (order, page["nextPageToken"]) == ([1], "")
    assert (await listed(contextId="talk 0", status="TASK_STATE_INPUT_REQUIRED"))[0] == [2]
    assert (await listed(statusTimestampAfter=done["status"]["timestamp"], includeArtifacts=True))[1]["tasks"] == [done]


@pytest.mark.slow
def test_the_official_client_continues_a_task_after_its_gateway_was_killed(tmp_path, monkeypatch):
    monkeypatch.setenv("OTEL_INSTRUMENTATION_A2A_SDK_ENABLED", "false")  # or the client warns as it is imported
    import httpx  # with the client, it takes most of a second to import
    from a2a import types
    from a2a.client import ClientConfig, create_client

    def said(text, **more):
        parts = [types.Part(text=text)]
        return types.SendMessageRequest(message=types.Message(message_id="m", role="ROLE_USER", parts=parts, **more))

    async def at_gateway(token, act):
        with await asyncio.to_thread(start_node, tmp_path, "--http", "127.0.0.1:0", "--no-voter") as node:
            url = (await asyncio.to_thread(node.event, "http"))["url"]
            async with httpx.AsyncClient(headers=shown(token), timeout=PATIENCE_S, trust_env=False) as http:
                clients = [
                    await create_client(f"{url}/a2a/{name}", ClientConfig(httpx_client=http))
                    for name in ("label", "report")
                ]
                outcome = await act(*clients)
            node.signal(signal.SIGKILL)
            return outcome

    async def begin(label, writer):
        (event,) = [event async for event in label.send_message(said("tea"))]
        assert event.message.parts[0].data.struct_value["name"] == "tea"
        first, *_ = [event async for event in writer.send_message(said("tides"))]
        return first.task.id

    async def main():
        async with asyncio.timeout(2 * PATIENCE_S), zmesh.AgentNetwork(config_of(tmp_path, node_id="desk")) as network:
            for each in (FUNCTIONS[0], report):
                await network.serve(each)
            token = new_token(network, "partner")
            task_id = await at_gateway(token, begin)

            async def finish(_, writer):
                (task,) = (await writer.list_tasks(types.ListTasksRequest())).tasks
                assert (task.id, task.status.state) == (task_id, types.TaskState.TASK_STATE_INPUT_REQUIRED)
                return [event async for event in writer.send_message(said("yes", task_id=task_id))]

            *_, result, end = await at_gateway(token, finish)
            assert result.artifact_update.artifact.parts[0].text == "all about tides"
            assert end.status_update.status.state == types.TaskState.TASK_STATE_COMPLETED

    asyncio.run(main())


@at_desk
async def test_the_requests_of_the_official_javascript_client_are_understood(desk):
    partner = await serve(desk, report)
    task = await partner.send("report", "tides")
    for status, count in (("UNRECOGNIZED", 1), (0, 1), (6, 1), (3, 0)):
        tasks = (await partner.ask("report", "ListTasks", status=status, includeArtifacts=True))["tasks"]
        assert [(each["id"], each["artifacts"]) for each in tasks] == [(task["id"], [])] * count
    assert (await partner.ask("report", "ListTasks", status=9))[0] == A2AErrorCode.INVALID_PARAMS
    exchange = Exchange(desk.application, "http", f"/a2a{CARD}", {"Host": "desk"}, method="GET")
    assert await exchange.status() == 404
    assert b"end the agent's URL with a slash" in await exchange.part()


@at_desk
async def test_a_whole_double_arrives_as_an_integer_and_a_string_as_it_is(desk):
    def echo(values: list) -> str:
        return repr(values)

    partner = await serve(desk, echo)
    (part,) = await partner.send("echo", {"data": [3.0, -20.0, 1.05, 1.5e300, '3.0 "4.0" \\', 5.0]})
    assert part["text"] == repr([3, -20, 1.05, 1.5e300, '3.0 "4.0" \\', 5])
