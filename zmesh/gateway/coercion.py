"""Typed values from the texts of other firms' agents and of assistants, which write as people do in a chat."""

from __future__ import annotations

import contextlib
from typing import Any, Final

import msgspec

from zmesh.gateway.json_input import decode_json

_TRUTH: Final = {"yes": True, "true": True, "no": False, "false": False}


def choices_of(schema: object) -> list[dict[str, Any]]:
    """The members of a union, or the schema itself. Any agent can describe itself as it likes, so nothing is taken
    for granted.
    """
    if not isinstance(schema, dict):
        return [{}]
    members = schema.get("anyOf")
    return [each for each in members if isinstance(each, dict)] if isinstance(members, list) else [schema]


def takes_text(schema: object) -> bool:
    """Whether a schema takes texts other than the names of an enumeration, and bytes in base64."""
    return any(
        each.get("type", "string") == "string" and not each.keys() & {"enum", "const", "contentEncoding"}
        for each in choices_of(schema)
    )


def value_in(text: str, schema: object) -> object:
    """What a text means where a value of this schema is wanted. Whoever gets the value still checks it."""
    if takes_text(schema):
        return text
    word = text.strip().rstrip(".!")
    for each in choices_of(schema):
        names = each["enum"] if isinstance(each.get("enum"), list) else [each.get("const")]
        for name in [text] if text in names else names:
            if isinstance(name, str) and name.casefold() in (word.casefold(), text.casefold()):
                return name
        if each.get("type") == "boolean" and word.casefold() in _TRUTH:
            return _TRUTH[word.casefold()]
    with contextlib.suppress(msgspec.DecodeError):
        return json_in(text)
    return text


def json_in(text: str) -> object:
    """Decode JSON, also from the fence of Markdown that models put around it. Raises ``msgspec.DecodeError``."""
    text = text.strip()
    if text.startswith("```") and text.endswith("```"):
        text = text[3:-3].removeprefix("json")
    return decode_json(msgspec.json.decode, text)
