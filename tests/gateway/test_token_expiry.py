"""Tokens that are about to expire are reported, and a renewal disturbs none of their clients."""

import asyncio
import json

import pytest

from tests.gateway.http.test_jobs import TIDES, open_office
from tests.gateway.mcp.test_mcp import call_of, use_tool
from tests.gateway.support.simulated import at_desk
from tests.gateway.test_metrics import samples
from zmesh.base.model import now_ms
from zmesh.frontend.token_expiry import CHECK_S
from zmesh.gateway.metrics import exposition
from zmesh.gateway.services.gateway import TOKEN_CHECK_S
from zmesh.security.tokens import Tokens
from zmesh.tools.commands.doctor import check_tokens

DAY_S = 86_400


def tokens_of(desk):
    return Tokens(desk.network.config.home / "simulated")


def aged_token(desk, name, lifetime_days, left_days):
    made_ms = now_ms() - int((lifetime_days - left_days) * DAY_S * 1000)
    return tokens_of(desk).make(name, made_ms, lifetime_days * DAY_S)[0]


async def shout(desk, token):
    return (await desk.call("POST", "/v1/request/shout", token, b"a"))[0]


async def warnings(desk):
    await asyncio.sleep(CHECK_S + 1)
    return {each.source: each.reason for each in desk.network.problems() if each.kind == "token_expires"}


def gauges(desk):
    found = samples(exposition(desk.network, "")[0])
    return {name.partition(" ")[2]: value for name, value in found.items() if name.startswith("zmesh_token_left")}


@at_desk
async def test_only_a_token_that_is_in_use_and_near_its_end_is_reported(desk):
    aged_token(desk, "unused", 30, 1)
    for terms in ("due", 30, 7.4), ("early", 30, 7.6), ("year", 365, 29), ("early-year", 365, 31), ("page", 0.9, 0.1):
        assert await shout(desk, aged_token(desk, *terms)) == 200
    found = await warnings(desk)
    assert set(found) == {"due", "year"}
    assert "expires in 7 days" in found["due"]
    assert "zmesh renew-token due" in found["due"]
    days = {labels: round(value / DAY_S, 1) for labels, value in gauges(desk).items()}
    assert days == {"long due": 7.4, "long year": 29, "short page": 0.1}
    assert [(each.is_well, "'page'" in each.text) for each in check_tokens(desk.network)] == [(None, True)]
    desk.revoke("due")
    await asyncio.sleep(300)
    assert (set(await warnings(desk)), set(gauges(desk))) == ({"year"}, {"long year"})


@at_desk
async def test_the_warning_lasts_until_the_clients_have_switched_to_the_new_secret(desk):
    old = aged_token(desk, "billing", 30, 2)
    await shout(desk, old)
    new, _ = tokens_of(desk).renew("billing", now_ms())
    await asyncio.sleep(70)
    warning = (await warnings(desk))["billing"]
    assert warning.startswith("the previous secret of the token 'billing' expires in")
    assert "give the new one to all of its clients" in warning
    for token in old, new:
        await shout(desk, token)
    assert "billing" in await warnings(desk)
    await asyncio.sleep(50)
    assert (await warnings(desk), gauges(desk)) == ({}, {})


@at_desk
async def test_an_open_stream_keeps_its_token_in_use(desk):
    stream = desk.begin("GET", "/v1/listen/news", aged_token(desk, "screen", 0.5, 0.1))
    assert await stream.status() == 200
    reading = asyncio.ensure_future(stream.event())
    await asyncio.sleep(320)
    assert set(gauges(desk)) == {"short screen"}
    reading.cancel()
    stream.task.cancel()


@at_desk
async def test_the_use_of_an_expired_token_is_refused_with_that_cause_and_logged_every_five_minutes(desk, caplog):
    token = aged_token(desk, "billing", 30, -1)
    desk.token("another")
    for pause_s, lines in (0, 1), (290, 1), (20, 2):
        await asyncio.sleep(pause_s)
        status, body = await desk.call("GET", "/v1/nodes", token)
        assert (status, "'billing' has expired" in json.loads(body)["text"]) == (401, True)
        assert caplog.text.count("because the token 'billing' has expired") == lines
    assert "has expired" in (await warnings(desk))["billing"]
    assert gauges(desk)["long billing"] < 0
    assert await shout(desk, tokens_of(desk).renew("billing", now_ms())[0]) == 200


@pytest.mark.parametrize("given", ["anna", None])
@at_desk
async def test_a_token_keeps_its_jobs_through_two_renewals(desk, given):
    await open_office(desk)
    token = desk.token(given, may=["ask report"])
    await desk.call("POST", "/v1/jobs/report", token, json.dumps(TIDES).encode())
    for _ in range(2):
        token, _ = tokens_of(desk).renew(given or "token-1", now_ms())
        assert b"report" in (await desk.call("GET", "/v1/jobs", token))[1]


@at_desk
async def test_both_secrets_share_their_agents_which_outlast_the_previous_secret(desk):
    def agents():
        return {each.agent_id for each in desk.network.registry.agents() if "token" in each.metadata}

    async def work(token):
        assert await shout(desk, token) == 200
        assert await use_tool(desk, token, "ask", to="shout", text="a") == {"result": "A"}

    old = desk.token("bob")
    await work(old)
    before = agents()
    new, _ = tokens_of(desk).renew("bob", now_ms())
    for token in new, old, new:
        await work(token)
    assert agents() == before
    sender = await desk.network.register_agent()
    await sender.send(desk.network.registry.agents(capability="bob")[0].agent_id, b"kept")
    latest, _ = tokens_of(desk).renew("bob", now_ms(), overlap_s=0.0)
    await asyncio.sleep(2 * TOKEN_CHECK_S)
    assert (await shout(desk, old), await shout(desk, new), agents()) == (401, 401, before)
    assert "kept" in str(await use_tool(desk, latest, "read"))
    desk.revoke("bob")
    await asyncio.sleep(2 * TOKEN_CHECK_S)
    assert not agents()


@at_desk
async def test_a_stream_ends_with_the_secret_that_opened_it(desk):
    old = desk.token("bob")
    await shout(desk, old)
    stream = desk.begin("GET", "/v1/listen/news", old)
    assert await stream.status() == 200
    tokens_of(desk).renew("bob", now_ms(), overlap_s=0.0)
    while (event := await stream.event())[0] != "error":
        pass
    assert event[1]["error"] == "NotLetIn"
    await stream.part()


@at_desk
async def test_a_waiting_assistant_gets_nothing_once_its_secret_has_ended_and_loses_nothing(desk):
    old, sender = desk.token("bob"), await desk.network.register_agent()
    reading = desk.begin("POST", "/mcp", old, call_of("read", wait_s=20))
    await asyncio.sleep(0.1)
    new, _ = tokens_of(desk).renew("bob", now_ms(), overlap_s=0.0)
    await sender.send(desk.network.registry.agents(capability="bob")[0].agent_id, b"kept")
    assert (await reading.status(), b"kept" in await reading.part()) == (401, False)
    assert "kept" in str(await use_tool(desk, new, "read"))
