"""JSON and values of users that are nested more deeply than Python's parsers and printers can follow."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, TypeVar

import msgspec

MOST_LEVELS: Final = 500  # of a value that is shown: each takes one of the 1,000 calls that Python allows
TOO_DEEP: Final = "nested too deeply"
OUTLINED_CHARS: Final = 256 * 1024  # an outline of so much takes some 50 ms

_TOKENS: Final = re.compile(r'"(?:[^"\\]|\\.)*+"?|[\[{]|[\]}]|[^"\[\]{}]+', re.DOTALL)


def for_json(value: object) -> Any:
    """A shared value in a form for JSON. A text stands in for each part below ``MOST_LEVELS``."""
    top: list[Any] = [value]
    places: list[tuple[Any, Any, int]] = [(top, 0, 0)]
    while places:
        holder, key, level = places.pop()
        part = holder[key]
        if not isinstance(part, dict | list | tuple):
            continue
        if level == MOST_LEVELS:
            holder[key] = f"({TOO_DEEP} to be shown)"
            continue
        copy = holder[key] = dict(part) if isinstance(part, dict) else list(part)
        places += [(copy, each, level + 1) for each in (copy if isinstance(copy, dict) else range(len(copy)))]
    return msgspec.to_builtins(top[0])


def outline(text: str | bytes) -> dict[str, Any]:
    """The outermost fields of a JSON object that cannot be decoded, with None for lists and objects; else nothing.

    With its ``id``, an error reaches the call that waits for it.
    """
    if len(text) > OUTLINED_CHARS:
        return {}
    level = 0
    kept = []
    for token in _TOKENS.findall(text if isinstance(text, str) else text.decode(errors="replace")):
        level += token in "[{"
        if level < 2:
            kept.append(token)
        elif level == 2 and token in "]}":
            kept.append("null")
        level -= token in "]}"
    with suppress(msgspec.DecodeError):
        return msgspec.json.decode("".join(kept), type=dict[str, Any])
    return {}


T = TypeVar("T")

# A whole pair of surrogates, a single one, or any other escape, so that an escaped backslash is skipped with its pair.
_ESCAPES: Final = re.compile(r"\\(?:u[dD][89abAB]..\\u[dD][c-fC-F]..|(u[dD][89a-fA-F]..)|.)")


def decode_json(decode: Callable[[str | bytes], T], text: str | bytes) -> T:
    """Decode JSON, with U+FFFD for each half of a character. Raises ``msgspec.DecodeError``."""
    try:
        return _with_whole_characters(decode, text)
    except RecursionError:
        raise msgspec.DecodeError(f"the JSON is {TOO_DEEP}") from None
    except UnicodeError as error:
        raise msgspec.DecodeError(f"the JSON is not in UTF-8: {error}") from None


def _with_whole_characters(decode: Callable[[str | bytes], T], text: str | bytes) -> T:
    try:
        return decode(text)
    except msgspec.DecodeError:
        given = text if isinstance(text, str) else text.decode(errors="surrogateescape")
        whole = _ESCAPES.sub(lambda match: r"\ufffd" if match[1] else match[0], given)
        if whole == given:
            raise
        return decode(whole.encode(errors="surrogateescape"))
