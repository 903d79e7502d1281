"""Who is admitted at the gateway, what they may do, and how much."""

from __future__ import annotations

import asyncio
import hashlib
import json
import sys
from pathlib import Path

import aiohttp
import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

import zmesh
from tests.gateway.support.gateways import gateway, new_token, served, shown
from tests.gateway.support.simulated import at_desk
from tests.security.makers import OPEN_POLICY
from tests.support.real_meshes import PATIENCE_S, Mesh, config, in_loop, until
from zmesh.base.model import now_ms
from zmesh.frontend.errors import Overloaded
from zmesh.gateway import app
from zmesh.gateway.http.dashboard import FILES
from zmesh.gateway.http.rest import BODY_IDLE_TIMEOUT_S
from zmesh.gateway.limits import Limits, LoadLimiter
from zmesh.gateway.server import MAX_IDLE_ANONYMOUS, IdleConnections, ServerSettings, serving
from zmesh.gateway.services.gateway import MAX_SENDER_AGENTS, TOKEN_CHECK_S
from zmesh.security.crypto.keys import save
from zmesh.security.tokens import Token, TokenFile

POLICY = b"""
[visitors]
roles = ["guest"]
may.ask = ["map"]
may.read = ["rooms/>"]
may.subscribe-to = ["news.>"]

[robots]
capabilities = ["clean"]

[drivers]
roles = ["driver"]
may.send-to = ["robots"]

[everyone]
may.offer = [">"]

[homes]
nodes = ["desk"]
may.do = "everything"
"""


async def status(client: aiohttp.ClientSession, method: str, path: str, **more: object) -> tuple[int, str]:
    """How a request ends, and the error that the caller gets if it is refused."""
    async with client.request(method, path, **more) as answer:
        text = "" if answer.status < 400 else (await answer.json())["text"]
        return answer.status, text


@pytest.mark.parametrize(
    "headers", [{"Authorization": ""}, {"Authorization": "Bearer zmt_wrong"}, {"Authorization": "Basic Zzpn"}]
)
@in_loop
async def test_nobody_gets_in_without_a_token(tmp_path: Path, headers: dict[str, str]) -> None:
    async with gateway(tmp_path) as (_, client):
        for path in ("/v1/nodes", "/v1/state", "/nothing"):
            async with client.get(path, headers=headers) as answer:
                assert (answer.status, answer.headers["WWW-Authenticate"]) == (401, "Bearer")
                assert "zmesh token" in (await answer.json())["text"]


@in_loop
async def test_a_token_counts_as_a_bearers_until_it_expires(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):
        for scheme, expected in (("bearer", 200), ("Basic", 401)):
            headers = {"Authorization": f"{scheme} {new_token(network)}"}
            assert (await status(client, "GET", "/v1/nodes", headers=headers))[0] == expected
        assert (await status(client, "GET", "/v1/nodes", headers=shown(new_token(network, valid_s=0.0))))[0] == 401


@in_loop
async def test_a_token_may_do_no_more_than_it_was_made_for(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):
        await network.register_agent(7, ["map"], handler=lambda message: message.payload)
        await network.register_agent(8, ["lock"], handler=lambda message: message.payload)
        for key in ("rooms/hall", "door"):
            await network.state.put(key, b"1234")
        limited = {"headers": shown(new_token(network, "web", may=["ask map", "read rooms/>"]))}
        for path in ("/v1/request/map", "/v1/request/7", "/v1/send/7", "/v1/stream/map"):
            assert (await status(client, "POST", path, data=b"", **limited))[0] < 300
        for path in ("/v1/request/lock", "/v1/request/8", "/v1/send/8", "/v1/stream/8", "/v1/publish/a"):
            code, text = await status(client, "POST", path, data=b"", **limited)
            assert (code, "'web' does not allow" in text) == (403, True), path
        assert (await status(client, "GET", "/v1/state/rooms/hall", **limited))[0] == 200
        for method, path in (
            ("GET", "/v1/state/door"),
            ("PUT", "/v1/state/rooms/hall"),
            ("DELETE", "/v1/state/rooms/hall"),
            ("POST", "/v1/counter/rooms/visits"),
            ("GET", "/v1/listen/news"),
            ("GET", "/v1/watch?strong=true&prefix=door"),
            *(("GET", f"/v1/{name}") for name in ("losses", "incidents", "audit", "leaders", "why/desk:1:desk:1")),
        ):
            assert (await status(client, method, path, **limited))[0] == 403, path
        async with client.get("/v1/state", **limited) as answer:
            assert [value["key"] for value in await answer.json()] == ["rooms/hall"]


@in_loop
async def test_the_policy_of_the_mesh_says_what_a_role_may(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):
        await network.register_agent(7, ["map"], handler=lambda message: message.payload)
        await network.register_agent(8, ["clean"], handler=lambda message: message.payload)
        guest = {"headers": shown(new_token(network, "anna", roles=["guest"]))}
        driver = {"headers": shown(new_token(network, "bert", roles=["driver"]))}
        code, text = await status(client, "POST", "/v1/request/clean", data=b"", **guest)
        assert (code, "a role grants nothing while no access policy is enforced" in text) == (403, True)
        await network.apply_policy(OPEN_POLICY)
        listening = await client.get("/v1/listen/news", **guest)
        await network.apply_policy(POLICY)
        await (await network.register_agent()).publish("news", b"for others")
        assert "does not allow the role guest to subscribe to news" in await listening.text()
        assert (await status(client, "POST", "/v1/request/map", data=b"", **guest))[0] == 200
        assert (await status(client, "POST", "/v1/request/clean", data=b"", **driver))[0] == 200  # for who it is
        assert (await status(client, "POST", "/v1/request/8", data=b"", **driver))[0] == 200
        for path, who in (("/v1/request/clean", guest), ("/v1/request/8", guest), ("/v1/request/map", driver)):
            code, text = await status(client, "POST", path, data=b"", **who)
            assert (code, "the mesh policy does not allow the role" in text) == (403, True), path
        assert (await status(client, "GET", "/v1/state/rooms/hall", **guest))[0] == 404
        assert (await status(client, "GET", "/v1/state/door", **guest))[0] == 403
        assert (await status(client, "POST", "/v1/request/clean", data=b""))[0] == 200  # a token without a role
        refused = {refusal.what: refusal.count for refusal in (await network.policy_status()).refusals}
        assert refused == {"subscribe to news": 1, "ask clean": 1, "send to agent 8": 1, "ask map": 1, "read door": 1}


@pytest.mark.parametrize("terms", [{"roles": ["guest"]}, {"may": ["read rooms/>"]}])
@at_desk
async def test_lists_and_watches_leave_out_keys_that_the_role_or_the_token_may_not_read(desk, terms):
    state, token = desk.network.state, desk.token(**terms)
    await desk.network.apply_policy(POLICY)
    for key in ("door", "rooms/hall"):
        await state.put(key, b"1234")
        await state.strong(key).put(b"1234")
    for target in ("/v1/state", "/v1/state?strong=true"):
        _, listed = await desk.call("GET", target, token)
        assert [value["key"] for value in json.loads(listed)] == ["rooms/hall"]
    watch = desk.begin("GET", "/v1/watch", token)
    assert (await watch.status(), (await watch.event())[1]["key"]) == (200, "rooms/hall")


@at_desk
async def test_a_token_with_a_role_and_limits_may_do_only_what_both_allow(desk):
    await desk.network.apply_policy(POLICY)
    token = desk.token(roles=["guest"], may=["read rooms/hall", "read door"])
    keys = ("door", "rooms/attic", "rooms/hall")
    for key in keys:
        await desk.network.state.put(key, b"")
    assert [(await desk.call("GET", f"/v1/state/{key}", token))[0] for key in keys] == [403, 403, 200]
    assert [value["key"] for value in json.loads((await desk.call("GET", "/v1/state", token))[1])] == ["rooms/hall"]


@at_desk
async def test_a_watch_of_a_strong_key_ends_when_a_new_policy_forbids_it(desk):
    await desk.network.apply_policy(OPEN_POLICY)
    door = desk.network.state.strong("door")
    await door.put(b"1234")
    watch = desk.begin("GET", "/v1/watch?strong=true&prefix=door", desk.token(roles=["guest"]))
    assert (await watch.status(), (await watch.event())[1]["payload"]) == (200, "1234")
    await desk.network.apply_policy(POLICY)
    await door.put(b"5678")
    assert (await watch.event())[1].get("error") == "Refused"


@at_desk
async def test_an_agent_may_be_named_by_its_id_if_one_of_its_capabilities_may_be_asked(desk):
    await desk.network.register_agent(8, ["lock", "map"], handler=lambda message: b"")
    await desk.network.register_agent(9, handler=lambda message: b"")
    token = desk.token(may=["ask map"])
    assert [(await desk.call("POST", f"/v1/request/{to}", token))[0] for to in (7, 8, 9, 99)] == [403, 200, 403, 403]


@at_desk
async def test_a_token_may_be_made_for_what_operators_see(desk):
    status, refusal = await desk.call("GET", "/v1/incidents", desk.token(may=["read >"]))
    assert (status, b"--may administer" in refusal) == (403, True)
    assert (await desk.call("GET", "/v1/incidents", desk.token(may=["administer"])))[0] == 200


@in_loop
async def test_a_handler_can_see_whose_token_has_asked(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):

        def name(message: zmesh.AgentMessage) -> bytes:
            caller = network.registry.agent(message.from_agent)
            return caller.metadata["token"].encode()

        await network.register_agent(7, handler=name)
        for who in ("anna", "bert"):
            async with client.post("/v1/request/7", headers=shown(new_token(network, who))) as answer:
                assert await answer.read() == who.encode()


@at_desk
async def test_a_token_has_one_agent_until_it_is_revoked(desk):
    for _ in range(2):  # the second time with a new token of the same name
        anna = desk.token("anna")
        assert await asyncio.gather(*(desk.call("POST", "/v1/request/7", anna) for _ in range(5))) == [(200, b"")] * 5
        await asyncio.sleep(2 * TOKEN_CHECK_S + 1)
        assert desk.sender_names() == ["anna"]
        desk.revoke("anna")
        await asyncio.sleep(TOKEN_CHECK_S)
        assert desk.sender_names() == []


@at_desk
async def test_a_new_token_does_not_inherit_the_agent_of_an_old_one_with_its_name(desk):
    await desk.network.register_agent(8, handler=lambda message: b"%d" % message.from_agent)
    old = await desk.call("POST", "/v1/request/8", desk.token("anna"))
    desk.revoke("anna")
    anna = desk.token("anna")
    new = await desk.call("POST", "/v1/request/8", anna)
    await asyncio.sleep(TOKEN_CHECK_S + 1)
    assert await desk.call("POST", "/v1/request/8", anna) == new != old
    assert desk.sender_names() == ["anna"]


@at_desk
async def test_callers_beyond_the_limit_share_one_agent(desk):
    texts = [f"zmt_{number}" for number in range(MAX_SENDER_AGENTS + 2)]
    tokens = tuple(Token(text, hashlib.sha256(text.encode()).digest(), 0, 2 * now_ms()) for text in texts)
    save(desk.network.config.home / "simulated" / "tokens.msgpack", TokenFile(tokens))
    gateway = desk.application.state.gateway
    first, *_, last, one, other, again = [await gateway.agent_of(gateway.caller(text)) for text in (*texts, texts[0])]
    assert (one is other, one is last, first is again, len(desk.sender_names())) == (
        True,
        False,
        True,
        MAX_SENDER_AGENTS,
    )


@in_loop
async def test_pages_of_others_may_not_call(tmp_path: Path) -> None:
    async with Mesh(tmp_path) as mesh:
        network = await mesh.node("desk")
        token = shown(new_token(network))
        friend, stranger = "https://app.example", "https://evil.example"
        async with (
            serving(network, ServerSettings(origins=(f"{friend}/",))) as url,
            aiohttp.ClientSession(url, headers=token) as client,
        ):
            for origin, expected in ((friend, 200), (url, 200), (stranger, 403), (f"{url}0", 403), ("null", 403)):
                async with client.get("/v1/nodes", headers={"Origin": origin}) as answer:
                    allowed = answer.headers.get("Access-Control-Allow-Origin")
                    assert (answer.status, allowed == friend) == (expected, origin == friend)
            for site, expected in (("same-origin", 200), ("same-site", 403), ("cross-site", 403)):
                behind_proxy = {"Origin": "https://desk.example", "Sec-Fetch-Site": site}
                assert (await status(client, "GET", "/v1/nodes", headers=behind_proxy))[0] == expected
            asked = {"Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": "authorization"}
            async with client.options("/v1/request/7", headers={"Origin": friend, **asked}) as answer:
                assert (answer.status, answer.headers["Access-Control-Allow-Origin"]) == (200, friend)
            with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
                await client.ws_connect("/v1/socket", headers={"Origin": stranger})
            assert refused.value.status == 403


@in_loop
async def test_a_payload_that_is_too_large_is_refused_before_it_is_read(tmp_path: Path) -> None:
    async with gateway(tmp_path, max_message_bytes=1000) as (network, client):
        await network.register_agent(7, handler=lambda message: b"%d" % len(message.payload))
        assert await status(client, "POST", "/v1/request/7", data=bytes(1000)) == (200, "")

        async def parts(number: int):  # without a length
            for _ in range(number):
                yield bytes(100)

        assert await status(client, "POST", "/v1/request/7", data=parts(10)) == (200, "")
        for body in (bytes(1001), parts(11)):
            code, text = await status(client, "POST", "/v1/request/7", data=body)
            assert (code, "limit of 1,000 bytes" in text) == (413, True)


@in_loop
async def test_a_token_that_asks_too_often_learns_when_to_retry(tmp_path: Path) -> None:
    async with gateway(tmp_path, limits=Limits(requests_per_s=0.001, burst=2)) as (network, client):
        answers = [await client.get("/v1/nodes") for _ in range(3)]
        assert [answer.status for answer in answers] == [200, 200, 429]
        assert 0 < int(answers[2].headers["Retry-After"]) <= 1000
        assert (await status(client, "GET", "/v1/nodes", headers=shown(new_token(network))))[0] == 200  # another one


@in_loop
async def test_only_so_many_requests_are_open_at_a_time(tmp_path: Path) -> None:
    async with gateway(tmp_path, limits=Limits(open=2)) as (_, client):
        async with client.get("/v1/events"), client.get("/v1/events"):
            async with client.get("/v1/nodes") as answer:
                assert (answer.status, answer.headers["Retry-After"]) == (503, "1")
            with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
                await client.ws_connect("/v1/socket")
            assert refused.value.status == 503
        async with asyncio.timeout(PATIENCE_S):
            while (await status(client, "GET", "/v1/nodes"))[0] == 503:
                pass  # the server is about to notice that the streams are closed


@in_loop
async def test_the_files_of_the_page_need_no_token_and_load_nothing_from_elsewhere(tmp_path):
    async with gateway(tmp_path) as (_, client):
        for path in (*FILES, "/zmesh.js", "/zmesh.d.ts"):
            async with client.get(path, headers={"Authorization": ""}) as answer:
                assert (answer.status, bool(await answer.read())) == (200, True), path
                assert answer.headers["Content-Security-Policy"].startswith("default-src 'none'; ")


def test_only_plain_http_beyond_loopback_is_exposed():
    settings = ServerSettings(), ServerSettings(host="0.0.0.0", has_tls=True), ServerSettings(host="0.0.0.0")
    assert [each.is_exposed for each in settings] == [False, False, True]


@in_loop
async def test_a_probe_needs_no_token_and_learns_whether_the_node_is_in_the_mesh(tmp_path: Path) -> None:
    network = zmesh.AgentNetwork(config(tmp_path, "desk"))
    async with served(app(network)) as url, aiohttp.ClientSession(url) as probe:

        async def seen() -> tuple[int, object]:
            async with probe.get("/health") as answer:
                return answer.status, await answer.json()

        assert await seen() == (503, {"ready": False})
        async with network:
            assert await seen() == (200, {"ready": True})
        assert await seen() == (503, {"ready": False})


async def port_of(client: aiohttp.ClientSession) -> int:
    async with client.get("/openapi.json") as answer:
        return answer.url.port


async def heard(port: int, said: bytes) -> bytes:
    """All that the gateway says on a connection on which no more is said."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(said)
    try:
        return await asyncio.wait_for(reader.read(), PATIENCE_S)
    finally:
        writer.close()


@in_loop
async def test_who_says_nothing_is_not_waited_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else anybody could use up the files that the node may open, without a token."""
    async with gateway(tmp_path) as (network, client):
        port, token = await port_of(client), new_token(network).encode()
        head = b"POST /v1/request/7 HTTP/1.1\r\nHost: desk\r\nAuthorization: Bearer " + token + b"\r\n"
        monkeypatch.setattr("zmesh.gateway.server.HEADER_TIMEOUT_S", 0.05)
        assert [await heard(port, said) for said in (b"", head)] == [b"", b""]


@at_desk
async def test_a_payload_may_come_slowly_but_must_not_stall(desk):
    slow, stuck = (desk.begin("POST", "/v1/request/7", desk.token(), None) for _ in range(2))
    stuck.write(b"half")
    for part in (b"a", b"b", b"c"):
        await asyncio.sleep(BODY_IDLE_TIMEOUT_S - 1)
        slow.write(part, is_last=part == b"c")
    assert (await slow.status(), await slow.part(), await stuck.status()) == (200, b"ABC", 400)


@at_desk
async def test_a_payload_that_is_announced_as_too_large_is_not_waited_for(desk):
    length = {"Content-Length": str(desk.network.config.max_message_bytes + 1)}
    assert await desk.begin("POST", "/v1/request/7", desk.token(), None, **length).status() == 413


@at_desk
async def test_a_length_that_is_no_number_is_ignored(desk):
    length = {"Content-Length": "two"}
    assert await desk.call("POST", "/v1/request/7", desk.token(), b"hi", **length) == (200, b"HI")


@at_desk
async def test_a_payload_takes_room_until_its_request_has_ended(desk):
    desk.limit(Limits(body_bytes=1000))
    token = desk.token()
    first = desk.begin("PUT", "/v1/state/a", token, None)
    first.write(bytes(600))
    assert (await desk.call("PUT", "/v1/state/b", token, bytes(401)))[0] == 503
    first.said.put_nowait({"type": "http.disconnect"})
    await first.status(), await first.part(), await first.task
    assert (await desk.call("PUT", "/v1/state/b", token, bytes(1000)))[0] == 200


@in_loop
async def test_a_stream_that_nobody_reads_is_ended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmesh.gateway.server.STALL_TIMEOUT_S", 0.3)
    async with gateway(tmp_path) as (network, client):
        port, token = await port_of(client), new_token(network).encode()
        speaker = await network.register_agent(7)
        _reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=1)
        writer.write(b"GET /v1/listen/news HTTP/1.1\r\nHost: desk\r\nAuthorization: Bearer " + token + b"\r\n\r\n")
        await until(lambda: len(network.registry.agents()) == 2, "it listens")
        async with asyncio.timeout(PATIENCE_S):
            while len(network.registry.agents()) == 2:
                await speaker.publish("news", bytes(1_000_000))
                await asyncio.sleep(0)
        writer.close()


@in_loop
async def test_who_still_waits_when_the_node_leaves_gets_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("zmesh.gateway.server.SHUTDOWN_GRACE_S", 0.05)
    begun = asyncio.Event()

    async def work(_: zmesh.AgentMessage) -> None:
        begun.set()
        await asyncio.Event().wait()

    async with Mesh(tmp_path) as mesh, aiohttp.ClientSession() as client:
        network = await mesh.node("desk")
        await network.register_agent(7, handler=work)
        async with serving(network, ServerSettings()) as url:
            asking = asyncio.ensure_future(client.post(f"{url}/v1/request/7", headers=shown(new_token(network))))
            await begun.wait()
        async with await asking as answer:
            assert (answer.status, (await answer.json())["error"]) == (503, "NotJoined")
    assert "Traceback" not in caplog.text


@in_loop
async def test_connections_leave_half_of_the_open_files_to_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with gateway(tmp_path) as (_, client):
        port = await port_of(client)  # leaves an idle connection
        token = client.headers["Authorization"].encode()
        known, stranger = [await asyncio.open_connection("127.0.0.1", port) for _ in range(2)]
        for (reader, writer), shown_token in ((known, token), (stranger, b"none")):
            writer.write(b"HEAD /v1/nodes HTTP/1.1\r\nHost: desk\r\nAuthorization: %b\r\n\r\n" % shown_token)
            await reader.readuntil(b"\r\n\r\n")
        monkeypatch.setattr("resource.getrlimit", lambda _: (0, 0))
        closing = b"GET /health HTTP/1.1\r\nHost: desk\r\nConnection: close\r\n\r\n"
        for has_ended in ([False, False], [False, True], [True, True]):  # idle ones are closed, anonymous ones first
            assert (await heard(port, closing)).startswith(b"HTTP/1.1 200")
            assert [reader.at_eof() for reader, _ in (known, stranger)] == has_ended
        for _, writer in (known, stranger):
            writer.close()
        refused = await heard(port, b"")
        assert (refused[:12], b"Retry-After: 1" in refused) == (b"HTTP/1.1 503", True)


@in_loop
async def test_answers_that_wait_for_slow_callers_fit_into_memory_too(tmp_path: Path) -> None:
    async with gateway(tmp_path, limits=Limits(body_bytes=1000)) as (network, client):
        await network.register_agent(7, handler=lambda message: bytes(int(message.payload)))
        for size, status_code in ((900, 200), (1001, 503), (900, 200)):
            assert (await status(client, "POST", "/v1/request/7", data=b"%d" % size))[0] == status_code


def test_a_token_gains_requests_with_time_and_saves_no_more_than_a_burst(monkeypatch):
    def granted_at(now):
        monkeypatch.setattr("zmesh.gateway.limits.monotonic", lambda: now)
        for count in range(10):
            try:
                load.count("anna")
            except Overloaded as refusal:
                return count, refusal.retry_s
        return None

    load = LoadLimiter(Limits(requests_per_s=0.25, burst=3))
    assert [granted_at(now) for now in (0, 2.5, 4, 13, 1000)] == [(3, 4), (0, 2), (1, 4), (2, 3), (3, 4)]


def test_a_request_that_has_failed_frees_its_slot_for_the_next():
    load = LoadLimiter(Limits(open=1))
    for _ in range(2):
        with pytest.raises(ValueError, match="its own"), load.request():
            raise ValueError("its own")


def test_the_bodies_of_all_requests_fit_into_memory() -> None:
    load = LoadLimiter(Limits(body_bytes=1000))
    with load.request() as first:
        first.grow(600)
        with load.request() as second:
            second.grow(400)
            with pytest.raises(Overloaded) as refused:
                first.grow(1)
            assert refused.value.status == 503
        first.grow(400)
    assert load.body_bytes == 0


@in_loop
async def test_a_gateway_of_a_network_that_was_left_says_so(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):
        await network.leave_network()
        code, text = await status(client, "GET", "/v1/nodes")
        assert (code, "not joined" in text) == (503, True)


@in_loop
async def test_it_can_be_mounted_into_another_application(tmp_path: Path) -> None:
    """Which is made before the network has joined, as at the import of a program."""
    async with Mesh(tmp_path) as mesh:
        network = zmesh.AgentNetwork(config(tmp_path, "desk"))
        outer = Starlette(routes=[Mount("/mesh", zmesh.gateway.app(network))])
        mesh.nodes.append(network)
        await network.join_network()
        await network.register_agent(7, handler=lambda message: message.payload)
        async with served(outer) as url, aiohttp.ClientSession(url, headers=shown(new_token(network))) as client:
            async with client.post("/mesh/v1/request/7", data=b"hi") as answer:
                assert await answer.read() == b"hi"
            assert (await status(client, "GET", "/mesh/v1/nodes", headers=shown("wrong")))[0] == 401
            assert "/mesh/openapi.json lists" in (await status(client, "GET", "/mesh/v1/nothing"))[1]


def test_a_missing_library_is_named_with_what_installs_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "starlette.applications", None)
    monkeypatch.delitem(sys.modules, "zmesh.gateway.application")
    with pytest.raises(zmesh.ConfigurationError, match=r"needs starlette; install the 'gateway' extra .*uvicorn"):
        zmesh.gateway.app(zmesh.AgentNetwork())


def test_only_so_many_idle_anonymous_connections_are_kept():
    idle, closed = IdleConnections(), []

    class Transport(int):
        def close(self):
            closed.append(self)

    for number in range(MAX_IDLE_ANONYMOUS + 2):
        idle.add(Transport(number), is_authenticated=number == 0)
    assert closed == [1]
