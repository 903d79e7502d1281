"""Each option survives the hop through the gateway, on each protocol that accepts it."""

import asyncio
import base64
import json
from datetime import datetime
from enum import Enum
from urllib.parse import urlencode

import pytest

from tests.gateway.support.clients import Client
from tests.gateway.support.simulated import at_desk
from tests.gateway.zeromq.test_frontend import with_frontend
from tests.support.options import (
    CALL_OPTIONS,
    JOB_OPTIONS,
    MESSAGE_OPTIONS,
    assert_arrived,
    cases,
    job_options,
    job_probe,
    message_options,
    noting_requests,  # noqa: F401  # a fixture
    probe,
)

pytestmark = pytest.mark.usefixtures("noting_requests")
SEND = "priority ttl_ms message_type durable"
BROADCAST = "priority ttl_ms message_type"


async def receiver(network):
    received = asyncio.Queue()
    agent = await network.register_agent(9, handler=lambda message: received.put_nowait(message) or b"")
    await agent.join_group("news")
    await network.serve(probe)
    await network.serve(job_probe)
    return received


def as_json(given):
    return {name: value.isoformat() if isinstance(value, datetime) else value for name, value in given.items()}


def as_words(given):
    return {name: value.name.lower() if isinstance(value, Enum) else value for name, value in as_json(given).items()}


@pytest.mark.computes
@at_desk
async def test_options_survive_http(desk):
    received = await receiver(desk.network)
    token = desk.token()

    async def post(path, given):
        query = urlencode(as_words(given)).replace("True", "true")
        status, content = await desk.call("POST", f"/v1/{path}?{query}", token, b"{}")
        assert status < 300, content
        return json.loads(content)

    for path, names in ("send/9", "priority ttl_ms durable"), ("publish/news", "priority key durable"):
        for given in cases(MESSAGE_OPTIONS, names):
            await post(path, given)
            assert_arrived(given | {"encoding": MESSAGE_OPTIONS["encoding"]}, message_options(await received.get()))
    for given in cases(CALL_OPTIONS, "timeout_s"):
        assert_arrived(given, await post("request/probe", given))
    for given in cases(JOB_OPTIONS):
        job = desk.network.jobs.get("job_probe", (await post("jobs/job_probe", given))["id"])
        assert_arrived(given, job_options(await job.status()))


@pytest.mark.computes
@at_desk
async def test_options_survive_a_websocket(desk):
    received = await receiver(desk.network)
    async with await Client(desk).begin(token=desk.token()) as client:
        for op, fields, names in (
            ("send", {"to": "9"}, SEND),
            ("send", {"to": "9", "message_id": "own"}, BROADCAST),
            ("broadcast", {}, BROADCAST),
            ("request", {"to": "9"}, "priority"),
            ("stream", {"to": "9"}, "priority"),
            ("publish", {"group": "news"}, "priority key durable"),
        ):
            for given in cases(MESSAGE_OPTIONS, names):
                answer = await client.ask(op, text="1", **fields, **given)
                assert answer["op"] != "error", answer
                assert_arrived(given | {"encoding": MESSAGE_OPTIONS["encoding"]}, message_options(await received.get()))
        for op in "request", "stream":
            for given in cases(CALL_OPTIONS):
                assert_arrived(given, json.loads((await client.ask(op, to="probe", text="{}", **given))["text"]))


@with_frontend
async def test_options_survive_zeromq(front):
    received = await receiver(front.network)
    program = front.program()
    for service, fields, names in (
        ("send", {"to": 9}, SEND),
        ("broadcast", {}, BROADCAST),
        ("request", {"to": 9}, "priority"),
        ("publish", {"topic": "news"}, "key durable"),
    ):
        for given in cases(MESSAGE_OPTIONS, names):
            answer = await program.ask(f"zmesh.{service}", {"value": 1, **fields, **given})
            assert not isinstance(answer, str), answer
            assert_arrived(given | {"encoding": MESSAGE_OPTIONS["encoding"]}, message_options(await received.get()))
    for given in cases(CALL_OPTIONS):
        answer = await program.ask("zmesh.request", {"to": "probe", "value": {}, **given})
        assert_arrived(given, json.loads(base64.b64decode(answer["data"])))
    job_id = (await program.ask("zmesh.spawn", {"function": "job_probe", "delay_s": 3600}))["id"]
    assert_arrived({"delay_s": 3600}, job_options(await front.network.jobs.get("job_probe", job_id).status()))
