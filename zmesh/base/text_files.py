"""Decodes the text files that users write: settings, policies, keys, arguments, recordings and scenarios.

Such a file is UTF-8, unless a byte order mark says UTF-16 or UTF-32. Windows PowerShell writes UTF-16 for ``>``, and
some editors put a mark before UTF-8 too. A legacy code page cannot be recognized, so it raises ``UnicodeDecodeError``.
"""

from __future__ import annotations

import codecs
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path


def read_text(path: Path) -> str:
    """Read a file, and normalize its line endings. Raises ``OSError`` and ``UnicodeDecodeError``."""
    return normalize_newlines(decode_text(path.read_bytes()))


def decode_text(data: bytes, *, is_json: bool = False) -> str:
    """Return a file's text, without a byte order mark. Raises ``UnicodeDecodeError``."""
    return data.decode(_encoding_of(data, is_json=is_json))


def normalize_newlines(text: str) -> str:
    """Replace the line endings of Windows and of classic Mac OS."""
    return text.replace("\r\n", "\n").replace("\r", "\n")


def to_utf8(data: bytes, *, keyword: bytes | None = None) -> bytes:
    """Convert a file for a parser that takes bytes. UTF-8 stays as it is, so its hash does not change.

    Invalid data stays too, for the parser to report. So does a file that has the format's ``keyword`` in ASCII, because
    its contents were appended to a heading in another encoding.
    """
    encoding = _encoding_of(data)
    if encoding.startswith("utf-8") or (keyword is not None and keyword in data):
        return data
    try:
        return data.decode(encoding).encode()
    except UnicodeDecodeError:
        return data


def _encoding_of(data: bytes, *, is_json: bool = False) -> str:
    # Without a byte order mark, only JSON is recognized as UTF-16: other text can have NUL as a separator.
    if is_json or data.lstrip(b"\0").startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, b"{", b"[")):
        # The import is deferred, because few programs need it.
        import json

        return json.detect_encoding(data)
    return "utf-8-sig"
