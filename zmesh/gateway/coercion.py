"""Converts free text to typed values, for AI assistants and A2A agents, which write as people do in a chat.

With a boolean schema, "Yes!" becomes True; with an enumeration, "large." becomes its member "Large". Text that cannot
be converted stays a string, and the function that receives it reports the error.
"""

from __future__ import annotations

import contextlib
from typing import Any, Final

import msgspec

from zmesh.gateway.json_input import decode_json

_BOOLEANS: Final = {"yes": True, "true": True, "no": False, "false": False}


def choices_of(schema: object) -> list[dict[str, Any]]:
    """The members of a union, or the schema itself. A schema comes from another agent, and may be malformed."""
    if not isinstance(schema, dict):
        return [{}]
    members = schema.get("anyOf")
    return [each for each in members if isinstance(each, dict)] if isinstance(members, list) else [schema]


def accepts_string(schema: object) -> bool:
    """Whether a schema accepts any string. Enumerations and bytes in base64 do not count."""
    return any(
        each.get("type", "string") == "string" and not each.keys() & {"enum", "const", "contentEncoding"}
        for each in choices_of(schema)
    )


def coerce_text(text: str, schema: object) -> object:
    """The value that a text means under this schema. The receiver of the value still validates it."""
    if accepts_string(schema):
        return text
    word = text.strip().rstrip(".!")
    for each in choices_of(schema):
        names = each["enum"] if isinstance(each.get("enum"), list) else [each.get("const")]
        for name in [text] if text in names else names:
            if isinstance(name, str) and name.casefold() in (word.casefold(), text.casefold()):
                return name
        if each.get("type") == "boolean" and word.casefold() in _BOOLEANS:
            return _BOOLEANS[word.casefold()]
    with contextlib.suppress(msgspec.DecodeError):
        return parse_json_text(text)
    return text


def parse_json_text(text: str) -> object:
    """Decode JSON, also from the Markdown fence that models put around it. Raises ``msgspec.DecodeError``."""
    text = text.strip()
    if text.startswith("```") and text.endswith("```"):
        text = text[3:-3].removeprefix("json")
    return decode_json(msgspec.json.decode, text)
