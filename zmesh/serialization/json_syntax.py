"""Tells malformed JSON from ordinary text, and describes its syntax errors by line and column.

Input that may be either JSON or plain text is ambiguous if it does not parse. ``{name: 'Ann'}`` was meant as JSON and
deserves a syntax error, whereas ``{price:.2f}`` is just text. The heuristics here make that distinction.
"""

from __future__ import annotations

import re
from typing import Final

# Only this many characters at the start of a text are searched for the beginning of JSON.
INSPECTED_CHARS: Final = 10_000
LEADING_COMMENTS: Final = re.compile(r"\s*+(?:(?://|#)[^\r\n]*+\s*+|/\*.*?\*/\s*+)*+", re.DOTALL)

# A gap is any run of whitespace and comments.
_GAP: Final = LEADING_COMMENTS.pattern
# JSON's own quote comes first. The others are mistakes: the single quote, and typographic quotes.
_QUOTES: Final = "\"'\u2018\u2019\u201c\u201d\u201e\u00ab\u00bb"
# This matches "{" and the first key. Group 1 is a key in any kind of quotes, and group 2 is an unquoted key.
# For example, it matches the starts of {"name": 1}, {\"name\": 1}, {name: 1} and {name=1}.
_KEY: Final = rf"\{{{_GAP}(?:\\?[{_QUOTES}]++([^{_QUOTES}\\:]*)|([^\W\d][\w-]*+)[{_QUOTES}]?\s*[:=])"
# A Markdown fence, or the quotes that cmd.exe does not remove, can precede an object.
_OBJECT: Final = re.compile(rf"{_GAP}(?:```\w*+\s*|['\"])?{_KEY}", re.DOTALL)
# An array looks like JSON if its first item is quoted, or is a number or keyword that is followed by a comma.
_FIRST_ITEM: Final = rf"[{_QUOTES}]|(?:-?[\d.]++|true|false|null)\s*,"
# This matches the start of an object, or of an array at any depth of nesting.
_STRUCTURE: Final = re.compile(rf"{_GAP}(?:{_KEY}|(?:\[{_GAP})++(?:{_KEY}|{_FIRST_ITEM}))", re.DOTALL)
# These texts begin like JSON, but are not meant as one JSON value.
_OTHER_TEXT: Final = re.compile(
    r"""\s*+(?:
        \{\w++[:=](?: .?[<>^.%] | \} | [^\s{}]*+\}\s*\S )  # a template: {price:.2f} or {count:3} items
        | \[[^][\r\n]*+\][ \t]*[\w(]                       # a label: [1, 2] are the sources
        | [\[{][^\r\n]*[]}][ \t]*[\r\n]+[\[{]              # JSON Lines
    )""",
    re.VERBOSE,
)
# msgspec reports syntax errors with these two messages.
_MALFORMED: Final = re.compile(r"JSON is malformed: (.*) \(byte (\d+)\)")
_TRUNCATED: Final = "Input data was truncated"
# This matches a surrogate pair, a lone surrogate, or any other escape. Other escapes must be matched too, so that the
# second character of an escaped backslash is not mistaken for the start of an escape.
_ESCAPES: Final = re.compile(rb"\\(?:u[dD][89abAB]..\\u[dD][c-fC-F]..|(?P<lone>u[dD][89a-fA-F]\w\w)|.)")


def looks_like_json(text: str) -> bool:
    """Whether a text is meant as one JSON object or array, whether or not it is valid."""
    return bool(_STRUCTURE.match(text, endpos=INSPECTED_CHARS)) and not _OTHER_TEXT.match(text)


def first_key(text: str) -> str:
    """The first key of a text that is meant as one JSON object, whether or not it is valid; otherwise ""."""
    found = _OBJECT.match(text, endpos=INSPECTED_CHARS)
    if found is None or _OTHER_TEXT.match(text):
        return ""
    quoted_key, unquoted_key = found.groups()
    return quoted_key or unquoted_key or ""


def describe_json_error(error: Exception, source: str | bytes) -> str:
    """The message of an error that msgspec has raised for this JSON. A syntax error gets its line and column."""
    if isinstance(error, RecursionError):
        return "the JSON is nested too deeply"
    malformed = _MALFORMED.fullmatch(str(error))
    if malformed is None and str(error) != _TRUNCATED:
        return str(error)
    data = source.encode(errors="replace") if isinstance(source, str) else source
    end = len(data) if malformed is None else int(malformed[2])
    lone_surrogate = _first_lone_surrogate(data, end)
    if lone_surrogate is not None:
        offset = lone_surrogate
        problem = "this escape is half of a character (a lone surrogate): do not cut a string within an emoji"
    elif malformed is None:
        offset = len(data.rstrip())
        problem = "the input is truncated, or a closing quote or bracket is missing"
    else:
        reported_problem, reported_offset = malformed.groups()
        offset, problem = _cause(data, int(reported_offset), reported_problem)

    before = data[:offset].replace(b"\r\n", b"\n").replace(b"\r", b"\n")
    line = before.count(b"\n") + 1
    column = len(before.rpartition(b"\n")[2].decode(errors="replace")) + 1
    return f"JSON is malformed at line {line}, column {column}: {problem}"


def _first_lone_surrogate(data: bytes, end: int) -> int | None:
    """The offset of a lone surrogate that begins before ``end``. msgspec may report one as truncated input."""
    for escape in _ESCAPES.finditer(data):
        if escape.start() >= end:
            break
        if escape["lone"]:
            return escape.start()
    return None


def _cause(data: bytes, offset: int, problem: str) -> tuple[int, str]:
    """Refine msgspec's report of a common mistake. Returns the offset of the character to correct, and advice."""
    if problem.startswith("trailing comma"):
        return data.rfind(b",", 0, offset), "remove the trailing comma"
    if problem.startswith("invalid") and "escape" in problem:
        return data.rfind(b"\\", 0, offset), r"invalid escape; write a backslash as \\"
    if problem == "trailing characters":
        # msgspec reports the position after the first extra character.
        offset -= 1
    rest = data[offset : offset + 4].decode(errors="ignore")
    if rest.startswith(("//", "/*", "#")):
        return offset, "JSON allows no comments: remove them"
    if rest.startswith("'{"):
        return offset, "remove the single quotes around the object"
    if rest.startswith('\\"'):
        return offset, "remove the backslashes before the quotes"
    if rest.startswith(tuple(_QUOTES[1:])):
        return offset, 'strings need straight double quotes (")'
    return offset, problem
