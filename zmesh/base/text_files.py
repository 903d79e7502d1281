"""Decodes the text that users write: settings, policies, keys, arguments, JSON, recordings and scenarios.

Such text is UTF-8, UTF-16 or UTF-32. Windows PowerShell writes UTF-16 for ``>``, and some editors put a byte order mark
before UTF-8 too. A legacy code page cannot be recognized, so it raises ``UnicodeDecodeError``.
"""

from __future__ import annotations

import io
import re
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from pathlib import Path


def decode_text(data: bytes, errors: str = "strict") -> str:
    """Return the text without its byte order mark. Raises ``UnicodeDecodeError`` unless ``errors`` says otherwise.

    Without a mark, a NUL among the first two bytes means UTF-16 or UTF-32, as in RFC 4627.
    """
    # The import is deferred, because few programs need it.
    import json

    return data.decode(json.detect_encoding(data), errors)


def to_utf8(data: bytes | bytearray | memoryview) -> bytes:
    """Convert text for a parser that takes only plain UTF-8. Raises ``UnicodeDecodeError``."""
    return decode_text(bytes(data)).encode()


def normalize_newlines(text: str) -> str:
    """Replace the line endings of Windows and of classic Mac OS."""
    return io.StringIO(text, newline=None).read()


def read_text(path: Path) -> str:
    """Read a file, and normalize its line endings. Raises ``OSError`` and ``UnicodeDecodeError``."""
    return normalize_newlines(decode_text(path.read_bytes()))


def describe_decode_error(error: UnicodeDecodeError) -> str:
    """Say where a file cannot be decoded, and what to do."""
    line = error.object[: error.start].decode(error.encoding).count("\n") + 1
    return f"invalid {error.encoding.upper()} in line {line}: save the file as UTF-8"


# -- TOML --------------------------------------------------------------------------------------------------------------


class InvalidToml(ValueError):
    """A syntax error, with advice. ``line`` starts at 1, and is 0 if the error concerns the whole file."""

    def __init__(self, reason: str, line: int) -> None:
        super().__init__(reason)
        self.line = line


# The first pattern that matches the faulty line selects the advice.
_TOML_ADVICE: Final = (
    ("[\u2018-\u201f]", 'replace the curly quotes with straight ones (")'),
    (
        "[\u00a0\u2007\u202f\u3000\u200b\ufeff]",
        "the line contains a non-ASCII space, such as a non-breaking space (U+00A0): replace it with a normal space",
    ),
    ("^```", "remove the lines with ```"),
    ("^[^\"']*=[^\"']*$", 'a string must be quoted, as in "desk"'),
)


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML whose line endings are normalized. Raises ``InvalidToml``."""
    # The import is deferred, because it is slow, and few programs have a settings file or a policy.
    import tomllib

    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise _with_advice(error.msg, error.lineno, text) from None
    except RecursionError:
        raise InvalidToml("its values are nested too deeply", line=0) from None


def _with_advice(reason: str, line: int, text: str) -> InvalidToml:
    lines = text.removesuffix("\n").split("\n")
    line = min(line, len(lines))
    section = re.match(r"Cannot declare \('([^']*)',\) twice", reason)
    if section:
        return InvalidToml(f"duplicate section [{section[1]}]: merge the two under one header", line)
    if reason == "Cannot overwrite a value":
        return InvalidToml("duplicate key: remove one, or put all values in one list", line)
    reason = reason[:1].lower() + reason[1:]
    for pattern, advice in _TOML_ADVICE:
        if re.search(pattern, lines[line - 1]):
            return InvalidToml(f"{reason}; {advice}", line)
    return InvalidToml(reason, line)
