"""Every act at every frontend needs its right, and what is open ends or pauses when that right is lost.

The tables below are compared with the real routes, ops, tools and commands. Whoever adds one adds its row here.
"""

import asyncio
import json
import re
import typing
from contextlib import aclosing
from pathlib import Path

import pytest

from tests.gateway.mcp.test_mcp import call_of, use_tool
from tests.gateway.mcp.test_mcp_jobs import with_tasks
from tests.gateway.support.clients import Client
from tests.gateway.support.office import report as durable
from tests.gateway.support.press import report as pausing
from tests.gateway.support.simulated import at_desk
from zmesh import Capability, ConsistencyLevel, NetworkError
from zmesh.frontend.authorization import TOKEN_POLL_S, AuthorizedRequest
from zmesh.gateway.a2a.endpoint import METHODS
from zmesh.gateway.mcp.assistant import TOOLS
from zmesh.gateway.mcp.jsonrpc import TASK_METHODS
from zmesh.gateway.websocket import messages as protocol
from zmesh.tools.cli import shell_parser
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.framework.options import COMMANDS
from zmesh.tools.node_prompt import run_line

MOMENT_S = 0.1
RIGHTS = ("ask shout", "ask slow", "publish to news", "subscribe to news", "read door", "write door", "read metrics")
RIGHTS += ("offer page", "administer", "ask slower", "ask report", "ask pause", "offer 3", "watch news")
OF_DESK = ("offer shout", "read other")
ANY_TOKEN = ""  # it shows who is in the mesh, or concerns only the caller itself
FILTERED = "filtered"  # it leaves out the key "door" without the right to read it

# For each entry of a frontend: the right that it needs, and its usages. One that ends in "..." stays open.
HTTP = {
    "GET /v1/nodes": (ANY_TOKEN, ""),
    "GET /v1/agents": (ANY_TOKEN, ""),
    "GET /v1/events": (ANY_TOKEN, "..."),
    "GET /v1/live": (ANY_TOKEN, "..."),
    "GET /v1/functions": (ANY_TOKEN, ""),  # test_functions.py shows what each list leaves out
    "GET /v1/function-history": (ANY_TOKEN, ""),  # test_mesh_view.py shows what it leaves out
    "POST /mcp": (ANY_TOKEN, ""),
    "POST /a2a/{name:path}": (ANY_TOKEN,),  # a frontend of its own, below
    "GET /mcp": (ANY_TOKEN, "?functions=*..."),
    "POST /v1/request/{to:path}?": ("ask slower", "slower..."),
    "POST /v1/request/{to:path}": ("ask slow", "slow...", "8..."),
    "POST /v1/stream/{to:path}": ("ask slow", "slow...", "8..."),
    "POST /v1/send/{to:path}": ("ask slow", "slow", "8?until=handled..."),
    "POST /v1/publish/{group:path}": ("publish to news", "news", "news?durable=true", "news?retain=true"),
    "POST /v1/clear_retained/{group:path}": ("publish to news", "news"),
    "GET /v1/listen/{group:path}": ("watch news", "news..."),
    "GET /v1/backlogs": (ANY_TOKEN, ""),  # test_backlogs.py shows what it leaves out
    "GET /v1/topics": (ANY_TOKEN, ""),  # test_topic_page.py shows what it leaves out
    "GET /v1/tail": ("watch news", "?pattern=news..."),
    "GET /v1/state": (FILTERED, "", "?strong=true"),
    "GET /v1/state-rows": (FILTERED, "", "?strong=true"),
    "PUT /v1/state-text": ("write door", "?key=door"),
    "GET /v1/watch": (FILTERED, "..."),
    "GET /v1/watch?": ("read door", "strong=true&prefix=door..."),
    "GET /v1/state/{key:path}": ("read door", "door", "door?strong=true"),
    "PUT /v1/state/{key:path}": ("write door", "door", "door?strong=true"),
    "DELETE /v1/state/{key:path}": ("write door", "door", "door?strong=true"),
    "POST /v1/counter/{key:path}": ("write door", "door"),
    "GET /v1/jobs": (ANY_TOKEN, ""),  # test_jobs.py shows whose jobs a token has
    "GET /v1/jobs?": ("ask report", "function=report"),
    "GET /v1/job-counts": ("administer", ""),
    "GET /v1/job-schedules": ("administer", ""),
    "POST /v1/bulk-jobs/retry": ("ask report", "?function=report"),
    "POST /v1/bulk-jobs/cancel": ("ask report", "?function=report"),
    "GET /v1/jobs/{function}/{id}/output": ("ask report", "report/one/output"),
    "GET /v1/jobs/{function}/{id}/attempts": ("ask report", "report/one/attempts"),
    "POST /v1/jobs/{function}": ("ask report", "report"),
    "GET /v1/jobs/{function}/{id}": ("ask report", "report/one"),
    "GET /v1/jobs/{function}/{id}/events": ("ask report", "report/one/events..."),
    "GET /v1/jobs/{function}/{id}/result": ("ask report", "report/one/result..."),
    "GET /v1/jobs/{function}/{id}/steps": ("ask report", "report/one/steps"),
    "GET /v1/jobs/{function}/{id}/children": ("ask report", "report/one/children"),
    "GET /v1/jobs/{function}/{id}/arguments": ("ask report", "report/one/arguments"),
    "POST /v1/jobs/{function}/{id}/answer": ("ask report", "report/one/answer"),
    "POST /v1/jobs/{function}/{id}/cancel": ("ask report", "report/one/cancel"),
    "POST /v1/jobs/{function}/{id}/retry": ("ask report", "report/one/retry"),
    "POST /v1/jobs/{function}/{id}/unblock": ("administer",),  # and the right to ask: see test_jobs.py
    "GET /v1/dead-letters": ("administer", ""),
    "GET /v1/dead-letters/show/{letter}/{node:path}": ("administer",),  # see test_dead_letter_page.py
    "GET /v1/dead-letters/payload/{letter}/{node:path}": ("administer",),
    "POST /v1/dead-letters/replay": ("administer",),
    "POST /v1/dead-letters/purge": ("administer",),
    "GET /v1/losses": ("administer", ""),
    "GET /v1/incidents": ("administer", ""),
    "GET /v1/audit": ("administer", ""),
    "GET /v1/leaders": ("administer", ""),
    "GET /v1/why/{message_id:path}": ("administer", "desk:1:desk:1"),
    "GET /metrics": ("read metrics", ""),
}
WITHOUT_TOKEN = {"/", "/health", "/openapi.json", "/.well-known/{rest:path}", "/v1/socket", "/zmesh.js", "/zmesh.d.ts"}
WITHOUT_TOKEN |= {"/a2a/{name:path}/.well-known/agent-card.json"}  # a token makes it reveal more: see A2A
WITHOUT_TOKEN |= {"/a2a/.well-known/agent-card.json"}
WITHOUT_TOKEN |= {"/page.js", "/page.css", "/icon.svg", "/grafana.json", "/alerts.yml"}
WITHOUT_TOKEN |= {"/elements.js", "/tables.js", "/functions.js", "/fields.js", "/jobs.js"}
WITHOUT_TOKEN |= {"/job.js", "/job-output.js", "/timeline.js", "/call.js", "/charts.js", "/overview.js", "/topics.js"}
WITHOUT_TOKEN |= {"/nodes.js", "/operations.js", "/mesh.js", "/routes.js", "/gateway.js", "/session.js", "/actions.js"}
WITHOUT_TOKEN |= {"/dead-letters.js", "/state.js", "/status.js"}

WEBSOCKET = {
    "hello": ("offer page", '{"capabilities": ["page"]}...'),
    "request": ("ask slow", '{"to": "slow"}...', '{"to": "8"}...'),
    "stream": ("ask slow", '{"to": "slow"}...'),
    "send": ("ask shout", '{"to": "shout"}', '{"to": "7", "durable": true}'),
    "hello?": ("offer 3", '{"agent_id": 3}'),
    "broadcast": ("send to everyone", "{}"),
    "publish": ("publish to news", '{"group": "news"}'),
    "clear_retained": ("publish to news", '{"group": "news"}'),
    "join": ("watch news", '{"group": "news"}...'),
    "join?": (
        "subscribe to news",
        '{"group": "news", "queue": "q"}...',
        '{"group": "news", "queue": "d", "durable": true}...',
    ),
    "leave": (ANY_TOKEN, '{"group": "news"}'),
    "serve": ("offer page", '{"name": "page"}...'),
    "presence": (ANY_TOKEN, "{}..."),
    "keys": (FILTERED, "{}"),
    "watch": (FILTERED, "{}..."),
    "watch?": ("read door", '{"prefix": "door", "consistency": "strong"}...'),
    "get": ("read door", '{"key": "door"}', '{"key": "door", "consistency": "strong"}'),
    "put": ("write door", '{"key": "door"}', '{"key": "door", "consistency": "strong"}'),
    "delete": ("write door", '{"key": "door"}', '{"key": "door", "consistency": "strong"}'),
    "add": ("write door", '{"key": "door"}'),
}
WITHIN_SESSION = {"token", "ack", "ping", "cancel", "taken", "answer", "item", "end", "progress", "done", "error"}

MCP = {
    "who": (ANY_TOKEN, "{}"),
    "describe": ("ask slower", '{"name": "slower"}'),
    "describe?": (ANY_TOKEN, "{}"),
    "call": ("ask slower", '{"name": "slower"}...'),
    "call?": ("ask report", '{"name": "report", "arguments": {"topic": "tides"}}'),
    "job": ("ask pause", '{"job": "idle", "wait_s": 60}...', '{"job": "idle", "answer": "7"}'),
    "job?": (ANY_TOKEN, "{}"),
    "tasks/get": ("ask report", '{"taskId": "one"}'),
    "tasks/update": ("ask report", '{"taskId": "one", "inputResponses": {}}'),
    "tasks/cancel": ("ask report", '{"taskId": "one"}'),
    "ask": ("ask slow", '{"to": "slow", "text": ""}...', '{"to": "8", "text": ""}...'),
    "send": ("ask shout", '{"to": "shout", "text": ""}'),
    "read": (ANY_TOKEN, '{"wait_s": 60}...'),
    "answer": (ANY_TOKEN, '{"message": 1, "text": ""}'),
    "publish": ("publish to news", '{"group": "news", "text": ""}'),
    "keys": (FILTERED, "{}"),
    "get": ("read door", '{"key": "door"}'),
    "put": ("write door", '{"key": "door", "text": ""}'),
}

A2A = {  # a usage is the function, and the id of a task
    "card": ("ask slower", "slower"),
    "GetExtendedAgentCard": ("ask slower", "slower"),
    "SendMessage": ("ask slower", "slower..."),
    "SendMessage?": ("ask report", "report", "report one"),
    "SendStreamingMessage": ("ask slower", "slower..."),
    "SendStreamingMessage?": ("ask report", "report"),
    "ListTasks": ("ask report", "report"),
    "GetTask": ("ask report", "report one"),
    "SubscribeToTask": ("ask report", "report one..."),
    "CancelTask": ("ask report", "report one"),
}

COMMAND = {
    "send": ("ask shout", "shout hi"),
    "request": ("ask shout", "shout hi", "shout hi --stream"),
    "call": ("ask shout", "shout"),
    "call?": ("ask report", "--spawn report tides"),
    "jobs list": ("ask report", "report"),
    "jobs show": ("ask report", "anna:one --function report"),
    "jobs answer": ("ask report", "anna:one --function report 7"),
    "jobs cancel": ("ask report", "anna:one --function report", "--all --function report --dry-run"),
    "jobs output": ("ask report", "anna:one --function report"),
    "jobs result": ("ask report", "anna:one --function report"),
    "jobs retry": ("ask report", "anna:one --function report", "--all --function report --dry-run"),
    "jobs unblock": ("ask report", "anna:one --function report"),
    "publish": ("publish to news", "news hi"),
    "say": ("publish to news", "#news hi"),
    "listen": ("watch news", "--group news"),
    "join": ("watch news", "news"),
    "state list": (FILTERED, ""),
    "state watch": (FILTERED, ""),
    "state watch?": ("read door", "door --strong"),
    "state get": ("read door", "door", "door --strong"),
    "state siblings": ("read door", "door"),
    "state put": ("write door", "door 1", "door 1 --strong"),
    "state delete": ("write door", "door", "door --strong"),
    "state counter": ("write door", "door --add 1"),
}
# Their rights are not those of a policy's sentence about one target. The tests of each subject cover them.
OTHER_COMMANDS = {
    "need only this machine's files": "init, completion, certificate, encrypt, token, tokens, revoke-token, revoked, "
    "state backup, state restore, dead-letters list, dead-letters replay, dead-letters purge, policy check, "
    "renew-token, backup, restore, audit follow, audit export, authority recovery, authority restore",
    "concern only this node": "leave, dead-letters, replay, purge, maintenance, ready, help, quit",
    "show the mesh": "functions, members, machines, agents, topics, jobs schedules, "
    "events, ping, authority list, raft status, policy show, policy explain, "
    "policy history, policy diff",
    "need a delegation": "invite, admit, role, revoke, reinstate, authority give, authority take, "
    "forget, policy apply, policy observe, policy undo, policy remove",
    "are decided by the nodes that they ask": "why, doctor, drain, bench, losses, top, report, audit verify, "
    "audit search, audit accept, raft snapshot, raft transfer, raft add, raft remove, raft auto, raft recover, "
    "dead-letters show",
    "is a frontend itself": "mcp",
}


def listed(table):
    return {name.removesuffix("?") for name in table}


@at_desk
async def test_every_route_op_tool_and_command_has_its_row(desk):
    public, mount = desk.application.routes
    (protected,) = mount.routes
    inside = {
        f"{method} {route.path}" for route in desk.application.state.routes for method in route.methods - {"HEAD"}
    }
    assert len(protected.routes) == len(desk.application.state.routes), "only plain routes are listed"
    assert (inside, {route.path for route in public.routes}) == (listed(HTTP), WITHOUT_TOKEN)
    ops = {kind.__struct_config__.tag for kind in typing.get_args(protocol.FromClient.__value__)}
    assert ops == listed(WEBSOCKET) | WITHIN_SESSION
    assert {*TOOLS, *TASK_METHODS} == listed(MCP)
    assert {"card", *METHODS} == listed(A2A)
    assert set(COMMANDS) == listed(COMMAND) | {name for names in OTHER_COMMANDS.values() for name in names.split(", ")}


# -- how each frontend does something, and collects all its answers ----------------------------------------------------


async def over_http(desk, token, name, usage, heard, body=b"1234"):
    method, path = name.split(" ")
    exchange = desk.begin(
        method, path.partition("{")[0] + usage, token, b"{}" if usage == "slower" else body, Host="desk"
    )
    try:
        while True:
            heard.append((await exchange.heard.get()).get("body", b"").decode())
    finally:
        exchange.task.cancel()


async def over_websocket(desk, token, name, usage, heard):
    name, fields = name.removesuffix("?"), json.loads(usage)
    client = await Client(desk).begin(token=token, **(fields if name == "hello" else {}))
    heard.append(json.dumps(client.welcome))
    if name != "hello":
        await client.send(op=name, id=1, **fields)
    async with client:
        while client.welcome["op"] == "welcome" and '"bye"' not in heard[-1]:
            heard.append(await client.socket.recv())


async def over_mcp(desk, token, name, usage, heard):
    request_of = with_tasks if name in TASK_METHODS else call_of
    await over_http(desk, token, "POST /mcp", "", heard, request_of(name.removesuffix("?"), **json.loads(usage)))


async def over_a2a(desk, token, name, usage, heard):
    function, _, task = usage.partition(" ")
    if name == "card":
        await over_http(desk, token, "GET /a2a/", f"{function}/.well-known/agent-card.json", heard)
        return
    params = {"id": task, "message": {"messageId": "m", "role": 1, "taskId": task, "parts": [{"text": "tides"}]}}
    body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": name.removesuffix("?"), "params": params})
    await over_http(desk, token, "POST /a2a/", f"{function}/", heard, body.encode())


async def by_command(desk, _token, name, usage, heard):
    name = name.removesuffix("?")
    context = CommandContext(desk.network, 5.0, heard.append, agent=await desk.network.register_agent())
    if not COMMANDS[name].is_endless:
        heard.extend((await run_line(context, f"{name} {usage}")).lines)
        return
    arguments = COMMANDS[name].values(desk.parser.parse_args(f"{name} {usage}".split()))
    try:
        with AuthorizedRequest(context.rights):
            async with aclosing(COMMANDS[name].run(context, **arguments)) as reports:
                async for report in reports:
                    heard.extend(report.lines)
    except NetworkError as error:
        heard.append(str(error))


FRONTENDS = {"http": (HTTP, over_http), "websocket": (WEBSOCKET, over_websocket), "mcp": (MCP, over_mcp)}
FRONTENDS |= {"a2a": (A2A, over_a2a)}
ALL_FRONTENDS = FRONTENDS | {"command": (COMMAND, by_command)}


class Attempt:
    """Uses an entry of a frontend while the block runs."""

    def __init__(self, desk, frontend, token, name, usage):
        self._heard = []
        self._begin = lambda: ALL_FRONTENDS[frontend][1](desk, token, name, usage.removesuffix("..."), self._heard)

    async def __aenter__(self):
        self._task = asyncio.ensure_future(self._begin())
        await asyncio.sleep(MOMENT_S)
        return self

    async def __aexit__(self, *_):
        self._task.cancel()
        (outcome,) = await asyncio.gather(self._task, return_exceptions=True)
        assert not isinstance(outcome, Exception), outcome
        await asyncio.sleep(MOMENT_S)

    @property
    def text(self):
        return "".join(self._heard)

    @property
    def is_refused(self):
        return any(words in self.text for words in ("does not let", "does not allow", "not valid"))


def policy(party, rights):
    """A policy that gives these rights to the role guest, or to the machine desk."""
    lines = {}
    for right in rights:
        act, _, target = right.rpartition(" ")
        lines.setdefault(act.replace(" ", "-") or target, []).append(target)
    grants = "".join(f"may.{act} = {'true' if act == 'administer' else json.dumps(to)}\n" for act, to in lines.items())
    if party == "desk":
        return f'[stores]\nnodes = ["store"]\nmay.do = "everything"\n[desks]\nnodes = ["desk"]\n{grants}'.encode()
    return f'[desks]\nnodes = ["desk"]\nmay.do = "everything"\n[guests]\nroles = ["guest"]\n{grants}'.encode()


def with_store(test):
    """Beside a node that keeps the shared state when desk may not."""
    return at_desk(test, nodes=["store"])


def without(right):
    """An operator sees all jobs, and a subscriber may also watch."""
    wider = {"ask report": [right, "administer"], "watch news": [right, "subscribe to news"]}
    lost = {FILTERED: ["read door"], **wider}.get(right, [right])
    return [each for each in RIGHTS if each not in lost]


async def prepare(desk, owner="anna"):
    """Agent 8 and a function never answer, and anna has two jobs. Returns a function that counts running handlers."""
    running = []

    async def slow(_):
        running.append(True)
        try:
            await asyncio.Event().wait()
        finally:
            running.pop()

    async def slower():
        await slow(None)
        yield

    await desk.network.register_agent(8, ["slow"], handler=slow)
    await desk.network.serve(slower)
    await desk.network.serve(durable)
    await desk.network.serve(pausing, name="pause")
    await spawn_jobs(desk, owner)
    await desk.network.state.put("door", b"1234")
    await desk.network.state.strong("door").put(b"1234")
    return running.__len__


async def spawn_jobs(desk, owner):
    await desk.network.jobs.spawn("report", b'{"topic": "tides"}', job_id=f"{owner}:one", owner=owner)
    await desk.network.jobs.spawn("pause", b'{"topic": "", "pause_s": 9000}', job_id=f"{owner}:idle", owner=owner)


def rows(frontend, *, only_open=False):
    table = ALL_FRONTENDS[frontend][0]
    found = [(name, right, usage) for name, (right, *usages) in table.items() for usage in usages]
    return [row for row in found if row[2].endswith("...") or not only_open]


@pytest.mark.parametrize("frontend", FRONTENDS)
@at_desk
async def test_each_act_needs_its_right(desk, frontend):
    token = desk.token("anna", roles=["guest"])
    await prepare(desk, desk.owner("anna"))
    refusals = await walk(desk, frontend, "guest", token)
    assert desk.network.refusals_by_door() == {(frontend, "policy"): refusals}


@pytest.mark.parametrize("state", ["none", "observed", "removed"])
@pytest.mark.parametrize("frontend", FRONTENDS)
@at_desk
async def test_a_role_allows_nothing_without_an_enforced_policy(desk, frontend, state):
    token = desk.token("anna", roles=["guest"])
    await prepare(desk, desk.owner("anna"))
    if state != "none":
        await desk.network.apply_policy(policy("guest", RIGHTS), observe=state == "observed")
    if state == "removed":
        await desk.network.apply_policy(b"")
    for name, right, usage in rows(frontend):
        async with Attempt(desk, frontend, token, name, usage) as attempt:
            assert attempt.is_refused == (right not in (ANY_TOKEN, FILTERED)), (name, usage, attempt.text)
            assert right != FILTERED or "door" not in attempt.text, (name, usage)


@pytest.mark.parametrize("frontend", FRONTENDS)
@at_desk
async def test_what_a_role_has_open_is_refused_when_the_policy_is_removed(desk, frontend):
    token = desk.token("anna", roles=["guest"])
    await prepare(desk, desk.owner("anna"))
    for name, right, usage in rows(frontend, only_open=True):
        if right in (ANY_TOKEN, FILTERED):
            continue
        await desk.network.apply_policy(policy("guest", RIGHTS))
        async with Attempt(desk, frontend, token, name, usage) as attempt:
            assert not attempt.is_refused, (name, usage)
            await desk.network.apply_policy(b"")
            await asyncio.sleep(MOMENT_S)
            assert attempt.is_refused, (name, usage, attempt.text)


@at_desk
async def test_the_guides_token_for_an_assistant_allows_every_tool_but_not_administer(desk):
    guide = (Path(__file__).parents[2] / "docs/guides/mcp.md").read_text(encoding="utf-8")
    token = desk.token("planner", may=re.findall(r"--may '(.*?)'", guide))
    await prepare(desk, desk.owner("planner"))
    for name, _, usage in rows("mcp"):
        async with Attempt(desk, "mcp", token, name, usage) as attempt:
            assert not attempt.is_refused, (name, usage, attempt.text)
    assert desk.network.registry.agents(capability="planner")
    assert (await desk.call("POST", "/mcp?group=team", token, call_of("read")))[0] == 200
    assert (await desk.call("GET", "/v1/incidents", token))[0] == 403


@at_desk
async def test_an_assistant_with_a_former_tokens_name_gets_another_agent_id(desk):
    agent_ids = set()
    for _ in range(2):
        await use_tool(desk, desk.token("anna"), "who")
        (agent,) = desk.network.registry.agents(capability="anna")
        agent_ids.add(agent.agent_id)
        desk.revoke("anna")
    assert len(agent_ids) == 2


@with_store
async def test_each_command_needs_its_right(desk):
    desk.parser = shell_parser()
    await asyncio.sleep(5.0)
    await prepare(desk)
    await desk.network.apply_policy(policy("desk", [*OF_DESK, *RIGHTS]))
    await asyncio.sleep(5.0)
    refusals = await walk(desk, "command", "desk", "", *OF_DESK)
    assert desk.network.refusals_by_door() == {("command", "node"): refusals}


async def walk(desk, frontend, party, token, *always):
    """Try each usage with all rights but its own, and with that one alone. Returns the number of refusals."""
    refusals = 0
    for name, right, usage in rows(frontend):
        await desk.network.apply_policy(policy(party, [*always, *(without(right) if right else ["read other"])]))
        async with Attempt(desk, frontend, token, name, usage) as attempt:
            assert attempt.is_refused == (right not in (ANY_TOKEN, FILTERED)), (name, usage, attempt.text)
            assert right != FILTERED or "door" not in attempt.text, (name, usage)
            refusals += attempt.is_refused
        if right:
            await desk.network.apply_policy(policy(party, [*always, "read door" if right == FILTERED else right]))
            async with Attempt(desk, frontend, token, name, usage) as attempt:
                assert not attempt.is_refused, (name, usage, attempt.text)
                assert right != FILTERED or "door" in attempt.text, (name, usage, attempt.text)
    return refusals


@pytest.mark.parametrize("frontend", FRONTENDS)
@at_desk
async def test_what_is_open_is_refused_at_once_when_a_policy_forbids_it_and_not_when_one_is_observed(desk, frontend):
    token = desk.token("anna", roles=["guest"])
    running = await prepare(desk, desk.owner("anna"))
    for name, right, usage in rows(frontend, only_open=True):
        if right in (ANY_TOKEN, FILTERED):
            continue
        await desk.network.apply_policy(policy("guest", RIGHTS))
        async with Attempt(desk, frontend, token, name, usage) as attempt:
            await desk.network.apply_policy(policy("guest", without(right)), observe=True)
            await asyncio.sleep(MOMENT_S)
            assert not attempt.is_refused, (name, usage)
            assert "token anna" in repr(await desk.network.policy_status()), (name, usage)
            handlers = running()
            await desk.network.apply_policy(policy("guest", without(right)))
            await asyncio.sleep(MOMENT_S)
            assert attempt.is_refused, (name, usage, attempt.text)
            assert running() == handlers - (right.startswith("ask slow") and "/send/" not in name), (name, usage)


@pytest.mark.parametrize("frontend", FRONTENDS)
@at_desk
async def test_what_is_open_ends_with_its_token(desk, frontend):
    await prepare(desk)
    for name, _, usage in rows(frontend, only_open=True):
        token = desk.token("anna")
        await spawn_jobs(desk, desk.owner("anna"))
        await asyncio.sleep(MOMENT_S)
        async with Attempt(desk, frontend, token, name, usage) as attempt:
            desk.revoke("anna")
            await asyncio.sleep(TOKEN_POLL_S + MOMENT_S)
            assert attempt.is_refused, (name, usage, attempt.text)
            assert not any(desk.network.registry.agents(capability=each) for each in ("page", "anna"))


@pytest.mark.parametrize("frontend", FRONTENDS)
@at_desk
async def test_no_act_is_done_with_a_token_that_was_just_revoked(desk, frontend):
    token = desk.token("anna")
    client = await Client(desk).begin(token=token)
    desk.revoke("anna")
    await client.send(op="put", id=1, key="door", text="open")
    assert (await client.next())["error"] == "NotLetIn"
    for name, _, usage in rows(frontend):
        async with Attempt(desk, frontend, token, name, usage) as attempt:
            assert attempt.is_refused, (name, usage)
    assert await desk.network.state.contents("door") == {}


@at_desk
async def test_nothing_reaches_a_token_between_its_revocation_and_the_next_poll(desk):
    chair, token = await desk.network.register_agent(), desk.token("anna")
    await use_tool(desk, token, "who")
    async with (
        Attempt(desk, "http", token, "GET /v1/listen/", "news") as events,
        Attempt(desk, "websocket", token, "join", '{"group": "news"}') as socket,
        Attempt(desk, "mcp", token, "read", '{"wait_s": 60}') as assistant,
    ):
        upload = desk.begin("PUT", "/v1/state/door", token, None)
        await asyncio.sleep(MOMENT_S)
        desk.revoke("anna")
        upload.write(b"open", is_last=True)
        await chair.send(Capability("anna"), b"secret")
        await chair.publish("news", b"secret")
        await asyncio.sleep(MOMENT_S)
        assert [("secret" in each.text, each.is_refused) for each in (events, socket, assistant)] == [(False, True)] * 3
        assert (await upload.status(), await desk.network.state.contents("door")) == (401, {})


# -- what comes back ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("party", ["guest", "desk"])
@with_store
async def test_groups_and_watches_pause_and_come_back(desk, party):
    state, chair = desk.network.state, await desk.network.register_agent()
    token = desk.token(roles=["guest"] if party == "guest" else [])
    await asyncio.sleep(5.0)
    allowed, slip = policy(party, [*RIGHTS, "write >", "read >"]), policy(party, ["publish to news", "write >"])

    async def assistant_reads():
        return (await desk.call("POST", "/mcp?group=news", token, call_of("read")))[1].decode()

    await desk.network.apply_policy(allowed)
    await state.put("door", b"first")
    await assistant_reads()
    await chair.publish("news", b"unread")
    async with (
        Attempt(desk, "websocket", token, "join", '{"group": "news"}') as group,
        Attempt(desk, "websocket", token, "watch", "{}") as watch,
        Attempt(desk, "http", token, "GET /v1/watch", "") as events,
    ):
        await desk.network.apply_policy(slip)
        await chair.publish("news", b"secret")
        for key in ("door", "gate"):
            await state.put(key, f"{key} meanwhile".encode())
        await asyncio.sleep(MOMENT_S)
        read = await assistant_reads()
        assert ("paused" in read, "paused" in group.text, "unread" in read) == (True, True, False)
        assert not any("meanwhile" in each.text for each in (watch, events))
        await desk.network.apply_policy(allowed)
        await asyncio.sleep(5.0)
        await chair.publish("news", b"again")
        await asyncio.sleep(MOMENT_S)
        for heard in (group.text, read + await assistant_reads()):
            assert ("secret" in heard, "again" in heard) == (False, True)
        assert all(f"{key} meanwhile" in each.text for each in (watch, events) for key in ("door", "gate"))


@at_desk
async def test_capabilities_are_offered_whenever_they_are_allowed(desk):
    def offered():
        return [bool(desk.network.registry.agents(capability=name)) for name in ("page", "anna")]

    token = desk.token("anna", roles=["guest"])
    await desk.network.apply_policy(policy("guest", ["offer page"]))
    await use_tool(desk, token, "who")
    client = await Client(desk).begin(token=token, capabilities=["page"])
    assert offered() == [True, False]
    await desk.network.apply_policy(policy("guest", ["offer anna"]))
    assert offered() == [False, True]
    assert (await client.resume(token=token)).welcome["resumed"]
    assert offered() == [False, True]
    await desk.network.apply_policy(b"")
    assert offered() == [False, False]
    await desk.network.apply_policy(policy("guest", ["offer page", "offer anna"]))
    assert offered() == [True, True]


@at_desk
async def test_who_watches_the_registry_learns_of_functions_that_a_policy_shows_or_hides(desk):
    await prepare(desk)
    await desk.network.apply_policy(policy("guest", ["ask shout"]))
    client = await Client(desk).begin(token=desk.token(roles=["guest"]))
    await client.send(op="presence", id=1)
    for rights, expected in (
        (["ask shout"], []),
        (["ask slower"], ["agent_added"]),
        (["ask shout"], ["agent_removed"]),
    ):
        await desk.network.apply_policy(policy("guest", rights))
        await asyncio.sleep(MOMENT_S)
        assert [op["kind"] for op in await client.so_far() if "slower" in repr(op)] == expected


@at_desk
async def test_a_session_that_is_resumed_gets_nothing_that_was_forbidden_meanwhile(desk):
    await desk.network.apply_policy(policy("guest", ["subscribe to >", "read >"]))
    chair, token = await desk.network.register_agent(), desk.token(roles=["guest"])
    client = await Client(desk).begin(token=token)
    for group in ("news", "weather"):
        await client.ask("join", group=group)
    await client.send(op="watch", id=100)
    for moment in ("sent, and lost", "waiting"):
        await chair.publish("news", b"secret")
        await chair.publish("weather", moment.encode())
        await desk.network.state.put("door", b"secret")
        await asyncio.sleep(MOMENT_S)
        client.break_off()
        await asyncio.sleep(MOMENT_S)
    await desk.network.apply_policy(policy("guest", ["subscribe to weather"]))
    came = await (await client.come_back(token=token)).so_far()
    assert [op["text"] for op in came if op["op"] != "error"] == ["sent, and lost", "waiting"]


@at_desk
async def test_a_narrower_token_ends_the_ops_that_it_does_not_allow(desk):
    await prepare(desk)
    client = await Client(desk).begin(token=desk.token())
    await client.send(op="request", id=100, to="slow")
    await client.ask("token", token=desk.token(may=["ask shout"]))
    assert [(op["id"], op["error"]) for op in [await client.next()]] == [(100, "Refused")]


@at_desk
async def test_a_join_that_is_cancelled_is_still_checked_again(desk):
    await desk.network.apply_policy(policy("guest", RIGHTS))
    client = await Client(desk).begin(token=desk.token(roles=["guest"]))
    await client.send(op="join", id=1, group="news")
    await client.send(op="cancel", id=1)
    await asyncio.sleep(MOMENT_S)
    await desk.network.apply_policy(policy("guest", ["read door"]))
    await (await desk.network.register_agent()).publish("news", b"secret")
    await asyncio.sleep(MOMENT_S)
    assert "secret" not in repr(await client.so_far())


@at_desk
async def test_a_durable_message_that_an_assistant_may_no_longer_read_is_not_taken_for_handled(desk):
    await desk.network.apply_policy(policy("guest", RIGHTS))
    token = desk.token(roles=["guest"])
    await desk.call("POST", "/mcp?group=news", token, call_of("read"))
    await (await desk.network.register_agent()).publish("news", b"secret", durable=True)
    await asyncio.sleep(1.0)
    await desk.network.apply_policy(policy("guest", ["read door"]))
    await asyncio.sleep(1.0)
    assert (await use_tool(desk, token, "read"))["result"] == []
    await desk.network.apply_policy(policy("guest", RIGHTS))
    assert [letter["text"] for letter in (await use_tool(desk, token, "read", wait_s=60))["result"]] == ["secret"]


# -- what a write reveals ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("level", [ConsistencyLevel.EVENTUAL, ConsistencyLevel.STRONG])
@at_desk
async def test_the_answer_to_a_write_is_the_same_whatever_a_key_holds_that_may_not_be_read(desk, level):
    state, token = desk.network.state, desk.token(may=["write >"])
    client = await Client(desk).begin(token=token)

    async def fill(key):
        for _ in range(2):
            await state.put(key, b"1234")
            await state.strong(key).put(b"1234")
        await state.put(key, b"1234", consistency=level)
        await state.counter(key).add(4711)

    def http(method, target, **headers):
        return lambda key: desk.call(method, target.format(key), token, **headers)

    def socket(name, **fields):
        async def ask(key):
            return await client.ask(name, key=key, **fields) | {"id": 0}

        return ask

    writes = [
        http("POST", "/v1/counter/{}?add=0"),
        socket("add"),
        lambda key: use_tool(desk, token, "put", key=key, text=""),
    ]
    for method in ("PUT", "DELETE"):
        writes += [http(method, "/v1/state/{}"), http(method, "/v1/state/{}?strong=true")]
    writes += [http("PUT", "/v1/state/{}?strong=true", **{"If-None-Match": "*"})]
    for consistency in ("eventual", "quorum", "strong"):
        writes += [socket(name, consistency=consistency) for name in ("put", "delete")]
        writes += [socket("put", consistency=consistency, seen={})]
    for number, write in enumerate(writes):
        await fill(f"full{number}")
        answers = [repr(await write(f"{key}{number}")).replace(key, "") for key in ("full", "empty")]
        assert answers[0] == answers[1]
