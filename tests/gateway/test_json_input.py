"""Malformed JSON, including a string that was cut in the middle of an emoji, is refused with its position."""

from __future__ import annotations

import json

import msgspec
import pytest

from tests.gateway.http.test_job_filters import typed
from tests.gateway.http.test_jobs import open_office
from tests.gateway.support.simulated import at_desk
from tests.gateway.test_a2a import Partner
from tests.gateway.test_authorization import Attempt
from zmesh.frontend.json_input import decode_json
from zmesh.gateway.mcp import jsonrpc as mcp


@pytest.mark.parametrize(
    ("given", "offset"),
    [
        ("cut \ud83d", 4),
        ("\udc4b cut", 0),
        ("\ud83d\ud83d\udc4b", 0),
        ("\\ud83d \n \ud83d", 11),  # a backslash, and letters
        ("\U0001f44b \ud83d", 13),
    ],
)
def test_half_a_character_is_refused_with_its_position(given: str, offset: int) -> None:
    text = json.dumps({"text": given})
    problem = f"line 1, column {11 + offset}: this escape is half of a character"
    with pytest.raises(mcp.RpcError, match=problem):
        mcp.parse_messages(text.encode())
    with pytest.raises(msgspec.DecodeError, match=problem):
        decode_json(msgspec.json.decode, text)


@pytest.mark.parametrize("text", ["{", '{"a": "\\ud83d}', b'"\xff \\ud83d"', '"\\ud8"'])
def test_what_is_no_json_is_still_refused(text: str | bytes) -> None:
    with pytest.raises(msgspec.DecodeError):
        decode_json(msgspec.json.decode, text)


@at_desk
async def test_every_frontend_gives_the_position_of_a_syntax_error(desk):
    await open_office(desk)
    token = desk.token("anna")
    assert "warning" not in await typed(desk, """call --spawn report topic='{"topic": "a"}'""")
    assert "passed as the text of `topic`" in await typed(desk, """call --spawn report '{"topic": "a"}'""")
    await desk.call("POST", "/v1/jobs/report?id=one", token, b'{"topic": "a"}')
    one = f"{desk.owner('anna')}:one"
    async for status in desk.network.jobs.get("report", one).watch():
        if status.question:
            break
    text = '{\n"number": true,}'
    position = "line 2, column 15: remove the trailing comma"
    for path in ("request/double", "jobs/double", "jobs/report/anna:one/answer"):
        for encoding in ("utf-8", "utf-16"):
            code, problem = await desk.call("POST", f"/v1/{path}", token, text.encode(encoding))
            assert (code, position in problem.decode()) == (422, True), problem
    for command in ("call double ", "call --spawn double ", "call double number:=", f"jobs answer {one} "):
        assert position in await typed(desk, f"{command}'{text}'")
    assert "needs single quotes" in await typed(desk, 'call report {"topic": "a"}')
    assert position in (await Partner(desk).send("double", text))[1]
    async with Attempt(desk, "mcp", token, "job", json.dumps({"job": "one", "answer": text})) as call:
        assert position in call.text
    async with Attempt(desk, "mcp", token, "call", json.dumps({"name": "double", "arguments": text})) as call:
        assert position in call.text
