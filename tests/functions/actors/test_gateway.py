"""The gateway reaches the methods of an actor as it reaches functions."""

import json

import pytest

from tests.functions.actors.test_calls import Log
from tests.gateway.support.simulated import at_desk
from tests.serialization.test_every_protocol import by_http, by_mcp, by_websocket

pytestmark = pytest.mark.computes


@at_desk
async def test_actor_is_reached_over_http_and_mcp(desk):
    await desk.network.serve(Log)
    token = desk.token()
    for count, protocol in enumerate([by_http, by_websocket, by_mcp], 1):
        assert await protocol(desk, token, "Log.add", b'{"key": "k", "line": "x"}') == count
    assert await by_mcp(desk, token, "Log.spell", b'{"key": "k", "word": "ab"}') == ["a", "b"]
    assert await by_http(desk, token, "Log.read", b'{"key": "k"}') == list("xxxab")

    status, content = await desk.call("POST", "/v1/request/Log.add", token, b'{"line": "x"}')
    assert status == 422
    assert b"the key selects its instance" in content
    _, content = await desk.call("GET", "/openapi.json", token)
    assert "/v1/request/Log.add" in json.loads(content)["paths"]
    assert b"The key that selects the actor" in content
