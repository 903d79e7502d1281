"""JSON with half an emoji, which programs in JavaScript send when they have cut a text in the wrong place."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, TypeVar

import msgspec

from zmesh.gateway.nesting import TOO_DEEP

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
