"""What a restricted token can ask for when it starts a job, and what it can read when the job fails."""

import asyncio
import json
import logging
import traceback

import pytest

import zmesh
from tests.gateway.http.test_job_filters import typed
from tests.gateway.http.test_jobs import client, ids, open_office
from tests.gateway.support.simulated import at_desk
from tests.gateway.test_authorization import Attempt, policy, with_store
from zmesh.node.network import node_of
from zmesh.security.policy.parser import read_policy

POLICY = b"""
[servers]
nodes = ["desk"]
may.do = "everything"

[customers]
roles = ["customer"]
may.ask = ["render"]
"""


async def serve_render(desk, time_limit_s):
    @zmesh.function(durable=True, time_limit_s=time_limit_s)
    async def render() -> None:
        await asyncio.Event().wait()

    return await desk.network.serve(render)


async def applied_limit_s(call, job_id):
    _, problem = await call("GET", f"jobs/render/{job_id}/result?timeout_s=500")
    return float(problem["text"].partition("its time limit of ")[2].removesuffix(" s"))


@pytest.mark.parametrize("restriction", ["may", "role"])
@at_desk
async def test_only_an_operator_extends_a_time_limit_or_raises_a_priority(desk, restriction):
    await serve_render(desk, 10)
    await open_office(desk)
    node_of(desk.network).access.install(read_policy(POLICY))
    anna = client(desk, "anna", "ask render") if restriction == "may" else client(desk, "anna", roles=["customer"])
    for query, reason in [
        ("time_limit_s=10.5", "time_limit_s=10.5 is above the 10 s that render allows"),
        ("priority=high", "the priority high is above normal"),
        ("priority=critical&time_limit_s=1", "the priority critical is above normal"),
    ]:
        status, problem = await anna("POST", f"jobs/render?{query}")
        assert status == 403
        assert problem["text"].startswith(f"{reason}, and the ")
        assert problem["text"].endswith("Lower or omit the option, or use a token that may 'administer'")
    assert await ids(anna) == []

    operator = client(desk, "olga", "ask render", "administer")
    for call, priority, limit_s in [(anna, "low", 2), (anna, "normal", 10), (operator, "critical", 30)]:
        _, job = await call("POST", f"jobs/render?priority={priority}&time_limit_s={limit_s}")
        assert await applied_limit_s(call, job["id"]) == limit_s


@at_desk
async def test_the_worker_caps_a_time_limit_that_the_gateway_could_not_refuse(desk):
    served = await serve_render(desk, None)
    await open_office(desk)
    anna = client(desk, "anna", "ask render")
    await anna("POST", "jobs/render?id=early&time_limit_s=50")
    assert await applied_limit_s(anna, "early") == 50
    await served.close()
    assert (await anna("POST", "jobs/render?id=unserved&time_limit_s=400"))[0] == 202

    await serve_render(desk, 10)
    assert await applied_limit_s(anna, "unserved") == 10
    for retry in ("jobs/render/early/retry", "bulk-jobs/retry?function=render"):
        assert (await anna("POST", retry))[0] == 200
        assert await applied_limit_s(anna, "early") == 10


def margin():
    return {}["rate"]  # CONFIDENTIAL


@zmesh.function(name="internal.price", durable=True)
async def price(hangs: bool = False) -> int:
    if hangs:
        await asyncio.Event().wait()  # CONFIDENTIAL
    try:
        return margin()  # CONFIDENTIAL
    except KeyError as error:
        raise ValueError("no price") from error  # CONFIDENTIAL


async def open_shop(desk):
    async def wait_for_child():
        await (await desk.network.remote(price).spawn()).result()

    async def wait_in_group():
        async with asyncio.TaskGroup() as group:
            group.create_task(wait_for_child())

    async def wait_for_grandchild():
        await (await desk.network.remote(order).spawn("child")).result()

    @zmesh.function(durable=True, time_limit_s=20, retries=1)
    async def order(context: zmesh.Context, way: str) -> None:
        ways = {
            "child": wait_for_child,
            "group": wait_in_group,
            "grandchild": wait_for_grandchild,
            "step": lambda: context.step(price),
            "stuck step": lambda: context.step(price, hangs=True),
        }
        try:
            await ways[way]()  # PUBLIC
        except Exception:
            logger = logging.getLogger("shop")
            logger.exception("the order failed")
            logger.warning("formatted: %s", traceback.format_exc())
            logger.warning(json.dumps({"exception": traceback.format_exc()}))
            raise

    await desk.network.serve(price)
    await desk.network.serve(order)
    await open_office(desk)


@pytest.mark.parametrize("way", ["child", "group", "grandchild", "step", "stuck step"])
@at_desk
async def test_tracebacks_and_logs_need_administer(desk, way):
    await open_shop(desk)
    for name, may in (("anna", "ask order"), ("bert", "ask >")):
        caller = client(desk, name, may)
        await caller("POST", "jobs/order?id=one", {"way": way})
        shown = []
        for path in ("/result?timeout_s=500", "", "/steps", "/children", "/attempts"):
            _, answer = await caller("GET", f"jobs/order/one{path}")
            shown.append(str(answer))
        assert [(each["outcome"], each["traceback"], each["log"]) for each in answer] == [("failed", "", [])] * 2
        for path in ("events", "output"):
            async with Attempt(desk, "http", caller.token, "GET /v1/jobs/", f"order/one/{path}") as stream:
                shown.append(stream.text)
        async with Attempt(desk, "a2a", caller.token, "GetTask", "order one") as task:
            assert "TASK_STATE_FAILED" in task.text
            shown.append(task.text)
        async with Attempt(desk, "mcp", caller.token, "tasks/get", '{"taskId": "one"}') as task:
            assert answer[-1]["error_type"] in task.text
            shown.append(task.text)
        async with Attempt(desk, "mcp", caller.token, "job", '{"job": "one"}') as call:
            assert answer[-1]["error_type"] in call.text
            shown.append(call.text)
        for secret in ("CONFIDENTIAL", "PUBLIC", "the order failed", "test_restricted_jobs.py"):
            assert [text for text in shown if secret in text] == []

    one = f"{desk.owner('anna')}:one"
    whole = [each.to_dict() for each in await desk.network.jobs.get("order", one).attempts()]
    assert "CONFIDENTIAL" in whole[0]["traceback"]
    assert way == "stuck step" or whole[0]["log"][0]["message"].startswith("the order failed")
    for may in ((), ("administer", "ask order")):
        assert await client(desk, None, *may)("GET", f"jobs/order/{one}/attempts") == (200, whole)


@with_store
async def test_a_machine_without_administer_shows_no_traceback_to_its_tokens_and_commands(desk):
    await asyncio.sleep(5.0)
    await open_shop(desk)
    anna = client(desk, "anna")
    _, job = await anna("POST", "jobs/order?id=one", {"way": "step"})
    await anna("GET", "jobs/order/one/result")
    for more, is_shown in (([], False), (["administer"], True)):
        await desk.network.apply_policy(policy("desk", ["ask >", "offer >", *more]))
        await asyncio.sleep(5.0)
        _, attempts = await anna("GET", "jobs/order/one/attempts")
        for text in (str(attempts), await typed(desk, f"jobs show {job['id']} --function order")):
            assert ("no price" in text, "CONFIDENTIAL" in text, "the order failed" in text) == (
                True,
                is_shown,
                is_shown,
            )


@at_desk
async def test_the_error_of_a_call_has_no_traceback(desk):
    await open_shop(desk)
    status, problem = await client(desk, "anna", "ask order")("POST", "request/order", {"way": "child"})
    assert (status, "no price" in problem["text"], "File " in str(problem)) == (502, True, False)
