"""Neither the dashboard nor ``zmesh state`` changes a value's bytes or kind by accident."""

import json
from urllib.parse import urlencode

import numpy as np

import zmesh
from tests.gateway.support.gateways import gateway
from tests.gateway.support.simulated import at_desk
from tests.gateway.test_shared_state import STRONG, frontends_of
from tests.support.real_meshes import Mesh, in_loop


async def rows_of(user, **query):
    return json.loads((await user.http("GET", f"state-rows?{urlencode(query)}"))[1])["rows"]


async def write(user, text, **query):
    """The error message of a write by the page, or None."""
    return json.loads((await user.http("PUT", f"state-text?{urlencode(query)}", text.encode()))[1]).get("text")


@at_desk
async def test_an_edited_text_keeps_its_line_breaks_its_bom_and_its_store(desk):
    state = desk.network.state
    async with frontends_of(desk) as user:
        for level in zmesh.ConsistencyLevel.EVENTUAL, STRONG:
            for start in b"", b"\xef\xbb\xbf":
                for line_break in b"\n", b"\r\n", b"\r":
                    await state.put("note", start + b"one" + line_break, consistency=level)
                    (row,) = await rows_of(user, prefix="note")
                    assert row["text"] == "one\n"
                    assert await write(user, "one\ntwo\n", key="note", digest=row["digest"]) is None
                    stored = await state.get("note")
                    assert stored.data == start + b"one" + line_break + b"two" + line_break
                    assert stored.consistency_level is level


@at_desk
async def test_the_page_refuses_a_write_that_would_damage_a_value(desk):
    state = desk.network.state
    await state.put("dict", zmesh.pack({"a": 1}))
    await state.put("zero", zmesh.pack(0))
    await state.put("mixed", b"a\r\nb\n")
    await state.put("weak", b"text")
    await state.key("array", np.ndarray).put(np.array([1.5]))
    await state.key("typed", int).put(5)
    await state.counter("counter").add(3)
    reasons = {"dict": "binary", "zero": "binary", "array": "packed", "mixed": "line breaks", "typed": "not valid JSON"}
    async with frontends_of(desk) as user:
        before = await rows_of(user)
        for key, reason in reasons.items():
            assert reason in await write(user, "new", key=key)
        assert "has the kind counter" in await write(user, "4", key="counter")
        assert "not in the Raft store" in await write(user, "new", key="weak", strong="true")
        assert "has changed" in await write(user, "new", key="deleted", digest="0")
        assert await rows_of(user) == before
        assert await write(user, "6", key="typed") is None
        assert await state.key("typed", int).get() == 6


@at_desk
async def test_the_commands_keep_the_kind_of_a_key(desk):
    state = desk.network.state
    await state.counter("counter").add(2**53 + 1)
    await state.put("text", b"5")
    await state.put("strong", b"5", consistency=STRONG)
    await state.key("array", np.ndarray).put(np.array([1, 2], "u1"))
    await state.strong("raft-array", np.ndarray).put(np.array([1, 2], "u1"))
    async with frontends_of(desk) as user:
        for flag in "", "--strong":
            assert "has the kind counter" in (await user.command(f"state put counter 5 {flag}"))["text"]
        for key in "text", "strong":
            assert "has the kind versioned" in (await user.command(f"state counter {key} --add 1"))["text"]
        for target in "array", "raft-array --strong":
            assert "holds a packed value" in (await user.command(f"state put {target} [3]"))["text"]
            printed = (await user.command(f"state get {target}"))["found"][0]["payload"]
            assert "error" not in await user.command(f"state put {target} '{printed}'")
    assert await state.contents("counter") == {"counter": 2**53 + 1}
    assert (await state.key("array", np.ndarray).get()).dtype == "u1"
    assert (await state.strong("raft-array", np.ndarray).get()).dtype == "u1"


@at_desk
async def test_a_write_reveals_nothing_to_a_token_that_may_not_read(desk):
    await desk.network.state.put("door", b"\xff")
    token = desk.token(may=["write door"])
    assert (await desk.call("PUT", "/v1/state-text?key=door&digest=0", token, b"open"))[0] == 403
    status, answer = await desk.call("PUT", "/v1/state-text?key=door", token, b"open")
    assert (status, json.loads(answer)["version"]) == (200, 0)


@in_loop
async def test_a_sealed_value_is_edited_only_by_its_readers(tmp_path):
    async with gateway(tmp_path) as (network, client), Mesh(tmp_path) as mesh:
        await mesh.node("vault", by=network)
        await network.state.put("ours", b"1234", readers=["desk"])
        await network.state.put("theirs", b"1234", readers=["vault"])
        async with client.get("/v1/state-rows") as answer:
            ours, theirs = (await answer.json())["rows"]
        assert (theirs["summary"][:8], theirs["digest"], theirs["version"]) == ("<sealed,", None, 1)
        async with client.put("/v1/state-text?key=theirs", data=b"5678") as answer:
            assert answer.status == 403
        async with client.put(f"/v1/state-text?key=ours&digest={ours['digest']}", data=b"5678") as answer:
            assert answer.status == 200
        assert (await network.state.get("ours")).data == b"5678"
