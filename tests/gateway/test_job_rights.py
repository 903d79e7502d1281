"""Rights, ownership and quotas of jobs: every operation, by every path, in both stores. The nodes are real."""

import asyncio
import contextlib

import aiohttp
import pytest

import zmesh
from tests.gateway.support.gateways import new_token, shown
from tests.support.etcds import Etcd, need_etcd
from tests.support.real_meshes import PATIENCE_S, config, run, until
from zmesh.gateway.server import ServerSettings, serving
from zmesh.node.clients.server import accepting_clients
from zmesh.security import Act
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.node_prompt import run_line

POLICY = b"""
[servers]
nodes = ["desk"]
may.do = "everything"

[guests]
nodes = ["phone"]
may.ask = ["weather", "crowded"]
"""
SETTINGS = {"durable_limit_bytes": 4 * 16 * 1024}  # 16 small jobs fill a backlog
DONE = "done"
DONE_OR_WRONG_STATE = (DONE, "WrongJobState", "JobCancelled")  # all come after the check of the rights

# For each operation: the call in Python, the command, and the request. JOB is the job's function and id.
OPERATIONS = {
    "spawn": (lambda jobs, job: jobs.spawn(job.function, b"{}"), "call --spawn FUNCTION", "POST /FUNCTION"),
    "list": (lambda jobs, job: jobs.list(job.function), "jobs list FUNCTION", "GET ?function=FUNCTION"),
    "status": (lambda _, job: job.status(), "jobs show JOB", "GET /JOB"),
    "steps": (lambda _, job: job.steps(), "jobs show JOB", "GET /JOB/steps"),
    "arguments": (lambda _, job: job.arguments_json(), "jobs show JOB", "GET /JOB/arguments"),
    "attempts": (lambda _, job: job.attempts(), "jobs show JOB", "GET /JOB/attempts"),
    "children": (lambda _, job: job.children(), "jobs show JOB", "GET /JOB/children"),
    "unblock": (lambda _, job: job.unblock(), "jobs unblock JOB", "POST /JOB/unblock"),
    "cancel": (lambda _, job: job.cancel(), "jobs cancel JOB", "POST /JOB/cancel"),
    "cancel children": (
        lambda _, job: job.cancel(children=True),
        "jobs cancel JOB --children",
        "POST /JOB/cancel?children=true",
    ),
    "result": (lambda _, job: job.result_json(), "jobs result JOB", "GET /JOB/result"),
    "answer": (lambda _, job: job.answer({}), "jobs answer JOB {}", "POST /JOB/answer"),
    "answer early": (
        lambda _, job: job.answer({}, question_id="later", early=True),
        "jobs answer JOB {} --question later --early",
        "POST /JOB/answer?question_id=later&early=true",
    ),
    "retry": (lambda _, job: job.retry(), "jobs retry JOB", "POST /JOB/retry"),
}


@zmesh.function(durable=True)
async def wait(context: zmesh.Context) -> dict:
    return await context.input("Well?", dict)


# Each path returns DONE, or the name of the error.


def by_python(jobs):
    async def perform(operation, function, job_id):
        try:
            await OPERATIONS[operation][0](jobs, jobs.get(function, job_id))
        except zmesh.NetworkError as error:
            return type(error).__name__
        return DONE

    return perform


def by_command(network, agent):
    async def perform(operation, function, job_id):
        line = OPERATIONS[operation][1].replace("FUNCTION", function).replace("JOB", f"{job_id} --function {function}")
        report = await run_line(CommandContext(network, PATIENCE_S, lambda _: None, agent=agent), line)
        return report.fields["error"] if report.event == "error" else DONE

    return perform


def by_token(session, token):
    async def perform(operation, function, job_id):
        request = OPERATIONS[operation][2].replace("FUNCTION", function).replace("JOB", f"{function}/{job_id}")
        method, path = request.split()
        body = b"{}" if method == "POST" else None
        async with session.request(method, f"/v1/jobs{path}", data=body, headers=shown(token)) as response:
            return DONE if response.ok else (await response.json())["error"]

    return perform


@pytest.fixture(params=["raft", pytest.param("etcd", marks=pytest.mark.system)])
def settings(request, tmp_path):
    if request.param == "raft":
        yield SETTINGS
        return
    need_etcd()
    with Etcd(tmp_path / "etcd") as etcd:
        yield SETTINGS | {"strong": etcd.address}


async def check_rights(desk, paths):
    forbidden = await desk.jobs.spawn("payroll", b"{}")
    for path, perform in paths.items():
        allowed = await desk.jobs.spawn("weather", b"{}", owner="anna")
        for operation in OPERATIONS:
            assert await perform(operation, "payroll", forbidden.id) == "Refused", (path, operation)
            outcome = await perform(operation, "weather", allowed.id)
            assert outcome in DONE_OR_WRONG_STATE or (operation, outcome) == ("result", "PeerError"), (path, operation)
        for status in await desk.jobs.list("weather"):
            await desk.jobs.get("weather", status.id).cancel()
    assert [(status.id, status.has_ended) for status in await desk.jobs.list("payroll")] == [(forbidden.id, False)]


async def check_ownership(desk, as_bert):
    for owner in ("", "anna"):
        job = await desk.jobs.spawn("weather", b"{}", owner=owner)
        for operation in [each for each in OPERATIONS if each not in ("spawn", "list")]:
            assert await as_bert(operation, "weather", job.id) == "UnknownJob", (owner, operation)
        assert await job.cancel()


async def check_quota(phone, paths):
    cancelled = await phone.jobs.spawn("crowded", b"{}", owner="anna")
    await cancelled.cancel()
    spawns = (phone.jobs.spawn("crowded", b"{}", owner="anna") for _ in range(20))
    outcomes = await asyncio.gather(*spawns, return_exceptions=True)
    assert sum(isinstance(each, zmesh.Job) for each in outcomes) == 9, "simultaneous spawns get no more of the 16"
    for path, perform in paths.items():
        assert await perform("retry", "crowded", cancelled.id) == "BacklogFull", path
    assert await paths["token"]("spawn", "crowded", "any") == "BacklogFull"
    assert (await phone.jobs.spawn("crowded", b"{}", owner="bert")).is_new


def test_every_operation_on_jobs_is_checked_on_every_path_in_both_stores(tmp_path, settings):
    async def main():
        async with asyncio.timeout(2 * PATIENCE_S), contextlib.AsyncExitStack() as stack:
            enter = stack.enter_async_context
            desk = await enter(zmesh.AgentNetwork(config(tmp_path / "desk", "desk", **settings)))
            for name in ("weather", "payroll", "crowded"):
                await desk.serve(wait, name=name)
            await (await desk.jobs.spawn("weather", b"{}")).cancel()  # creates the store
            phone = await enter(zmesh.AgentNetwork(config(tmp_path / "phone", "phone", join=desk.invite(), **settings)))
            await desk.apply_policy(POLICY)
            await until(lambda: not phone.allows_roles(None, Act.ASK, "payroll"), "the phone has the policy")
            await phone.registry.wait_for_capability("crowded", PATIENCE_S)
            await enter(accepting_clients(phone))
            client = await enter(zmesh.AsyncClient(config(tmp_path / "phone", None, **settings)))
            session = await enter(aiohttp.ClientSession(await enter(serving(phone, ServerSettings()))))
            paths = {
                "python": by_python(phone.jobs),
                "attached client": by_python(client.jobs),
                "command": by_command(phone, await phone.register_agent()),
                "token": by_token(session, new_token(phone, "anna", owner="anna")),
            }
            await check_rights(desk, paths)
            assert "attached" in repr(client)
            await check_ownership(desk, by_token(session, new_token(phone, "bert", may=["ask weather"])))
            await check_quota(phone, paths)

    run(main())
