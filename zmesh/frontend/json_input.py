"""Decodes JSON with errors that a client can act on, and handles very deep nesting.

Python's parsers and encoders raise ``RecursionError`` for such nesting, which must become an ordinary error.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import msgspec

from zmesh.serialization.json_syntax import describe_json_error

# A value is shown down to this depth. Each level takes one of the 1,000 nested calls that Python allows.
MAX_LEVELS: Final = 500
TOO_DEEP: Final = "nested too deeply"
# ``salvage_fields`` ignores longer input. It needs about 50 ms for this many characters.
MAX_OUTLINE_CHARS: Final = 256 * 1024

# A token is a string, an opening bracket, a closing bracket, or the text between those.
_TOKENS: Final = re.compile(r'"(?:[^"\\]|\\.)*+"?|[\[{]|[\]}]|[^"\[\]{}]+', re.DOTALL)


def for_json(value: object) -> Any:
    """Convert a value of the shared state for JSON. A note replaces each part nested deeper than ``MAX_LEVELS``."""
    # A stack replaces recursion. Each entry names a part by its container and key, so that the part can be replaced by
    # its copy. The list ``top`` gives the value itself such a container.
    top: list[Any] = [value]
    pending: list[tuple[Any, Any, int]] = [(top, 0, 0)]
    while pending:
        parent, key, level = pending.pop()
        part = parent[key]
        if not isinstance(part, dict | list | tuple):
            continue
        if level == MAX_LEVELS:
            parent[key] = f"({TOO_DEEP} to be shown)"
            continue
        copy = parent[key] = dict(part) if isinstance(part, dict) else list(part)
        keys = copy.keys() if isinstance(copy, dict) else range(len(copy))
        pending += [(copy, inner_key, level + 1) for inner_key in keys]
    return msgspec.to_builtins(top[0])


def salvage_fields(text: str | bytes) -> dict[str, Any]:
    """The top-level fields of a JSON object that cannot be decoded, with None for nested lists and objects.

    This recovers the ``id`` of a request, so that the error reaches the call that waits for it. The result is empty if
    even the top level is invalid.
    """
    if len(text) > MAX_OUTLINE_CHARS:
        return {}
    if not isinstance(text, str):
        text = text.decode(errors="replace")
    level = 0
    kept = []
    # Keep the tokens of the outer object (level 1), and write "null" where a value of level 2 ends.
    for token in _TOKENS.findall(text):
        if token in "[{":
            level += 1
        if level < 2:
            kept.append(token)
        elif level == 2 and token in "]}":
            kept.append("null")
        if token in "]}":
            level -= 1
    with suppress(msgspec.DecodeError):
        return msgspec.json.decode("".join(kept), type=dict[str, Any])
    return {}


def decode_json[T](decode: Callable[[str | bytes], T], text: str | bytes) -> T:
    """Decode JSON. Raises ``msgspec.DecodeError``, with the line and column of a syntax error."""
    try:
        return decode(text)
    except msgspec.DecodeError as error:
        raise type(error)(describe_json_error(error, text)) from None
    except RecursionError:
        raise msgspec.DecodeError(f"the JSON is {TOO_DEEP}") from None
    except UnicodeError as error:
        raise msgspec.DecodeError(f"the JSON is not valid UTF-8: {error}") from None
