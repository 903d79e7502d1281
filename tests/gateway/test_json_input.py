"""Programs in JavaScript cut texts in the middle of an emoji: their requests are answered all the same."""

from __future__ import annotations

import json

import msgspec
import pytest

from zmesh.gateway.json_input import decode_json
from zmesh.gateway.mcp import jsonrpc as mcp
from zmesh.gateway.websocket.messages import JsonCodec, RequestOp


@pytest.mark.parametrize(
    ("given", "read"),
    [
        ("cut \ud83d", "cut \ufffd"),
        ("\udc4b cut", "\ufffd cut"),
        ("\ud83d\ud83d\udc4b", "\ufffd\U0001f44b"),
        ("\\ud83d \n \ud83d", "\\ud83d \n \ufffd"),  # a backslash, and letters
        ("gr\xfcn \ud83d", "gr\xfcn \ufffd"),
    ],
)
def test_half_a_character_is_replaced(given: str, read: str) -> None:
    text = json.dumps({"id": 1, "method": "x", "params": {"text": given}})
    (message,) = mcp.read(text.encode()).requests
    assert message["params"]["text"] == read
    op = JsonCodec().decode(json.dumps({"op": "request", "id": 1, "to": "echo", "text": given}))
    assert isinstance(op, RequestOp)
    assert op.text == read


@pytest.mark.parametrize("text", ["{", '{"a": "\\ud83d}', b'"\xff \\ud83d"', '"\\ud8"'])
def test_what_is_no_json_is_still_refused(text: str | bytes) -> None:
    with pytest.raises(msgspec.DecodeError):
        decode_json(msgspec.json.decode, text)
