"""Converts free text to typed values, for AI assistants and A2A agents, which write as people do in a chat.

With a boolean schema, "Yes!" becomes True. With an enumeration, "large." becomes its member "Large". Text that cannot
be converted stays a string, and the function that receives it reports the error. Only malformed JSON raises
``InvalidArguments`` here.

The schemas are JSON schemas. Callers must first resolve their ``$ref`` references with ``frontend.schemas.linked``.
"""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec import Raw

from zmesh.errors import InvalidArguments
from zmesh.frontend.schemas import alternatives
from zmesh.gateway.raw_json import raw_of, validated
from zmesh.serialization.json_syntax import looks_like_json

_BOOLEANS: Final = {"yes": True, "true": True, "no": False, "false": False}


def accepts_string(schema: object) -> bool:
    """Whether a schema accepts any string. Enumerations and bytes in base64 do not count."""
    return any(
        choice.get("type", "string") == "string" and not choice.keys() & {"enum", "const", "contentEncoding"}
        for choice in alternatives(schema)
    )


def accepts_only_strings(schema: object) -> bool:
    """Whether every alternative of a schema is a string or null, as for ``str | None``."""
    return all(choice.get("type") in ("string", "null") for choice in alternatives(schema))


def coerce_text(text: str, schema: object) -> Raw:
    """The value that a text means under this schema, in JSON. The receiver of the value still validates it."""
    if accepts_string(schema):
        return raw_of(text)
    word = text.strip().rstrip(".!").casefold()
    choices = alternatives(schema)
    enum_names = [name for choice in choices for name in _values_of(choice) if isinstance(name, str)]
    if text in enum_names:
        return raw_of(text)
    for name in enum_names:
        if name.casefold() in (word, text.casefold()):
            return raw_of(name)
    if word in _BOOLEANS and any(choice.get("type") == "boolean" for choice in choices):
        return raw_of(_BOOLEANS[word])
    return json_or_string(text)


def _values_of(choice: dict[str, object]) -> list[object]:
    values = choice.get("enum")
    return values if isinstance(values, list) else [choice.get("const")]


def json_or_string(text: str) -> Raw:
    """The JSON in a text, also within the Markdown fence that models put around it. Other text becomes a string."""
    source = text.strip()
    if source.startswith("```") and source.endswith("```"):
        source = source[3:-3].removeprefix("json")
    try:
        return validated(source.encode())
    except msgspec.DecodeError as error:
        if looks_like_json(source):
            raise InvalidArguments(str(error)) from None
        return raw_of(text)
