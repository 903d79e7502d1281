"""Hides the parts of a job's traceback that show functions which the reader is not allowed to call.

A job's traceback can include the code of other functions in two ways, and a *heading* line announces each:

- The error of a child job carries the child's traceback, under "Job 'ID' of NAME failed on NODE, in attempt 1:".
- A function that runs in the job's own process, for example as a step, just adds frames. The worker therefore inserts
  the heading "This traceback includes the function 'NAME':".

The gateway cuts the text at the first heading of a forbidden function. Both the worker and the gateway operate on plain
text, which also covers tracebacks that a job formats and logs itself.

``zmesh mcp`` imports this module before the rest of zmesh is loaded, so keep its imports light.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Container
from functools import partial
from typing import Any, Final, NamedTuple

from zmesh.base.process.tracebacks import OMISSION

WITHHELD: Final = "[the rest is withheld, because it may show a function that this token is not allowed to call]"
# A heading has at most this many names. A factory can serve the same code under any number of them.
MAX_ALIASES: Final = 10

# A logger that writes JSON escapes the quotes, and puts the whole traceback on one line.
_FRAME: Final = re.compile(r'File \\?"(?P<file>[^"\n]*?)\\?", line (?P<line>\d{1,9}), in (?P<function>[\w<>]+)')
# A traceback starts at its header line, or at its first frame if it has no header.
_START: Final = re.compile(rf"Traceback \(most recent call last\)|{_FRAME.pattern}")
# ``Job.result`` writes the first form. The quoted job id before it is arbitrary, and must not become part of the name.
_HEADING: Final = re.compile(
    r"""['"] of (?P<child>(?:(?!['"] of ).){1,255}?) failed on \S{0,255}, in attempt \d+:"""
    r"|This traceback includes the function '(?P<aliases>.*?)':"
)
_OR: Final = "' or '"


class _Definition(NamedTuple):
    """A ``def`` statement in a source file."""

    python_name: str
    lines: range


# The names of the functions that this process has declared or served, by source file and definition.
_functions: Final[dict[str, dict[_Definition, frozenset[str]]]] = {}


def register_source(function: Any, name: str | None) -> None:
    """Remember where a function is defined. Without ``name``, it has its Python name in the mesh too."""
    function = inspect.unwrap(function)
    while isinstance(function, partial):
        function = inspect.unwrap(function.func)
    code = getattr(function, "__code__", None) or getattr(type(function).__call__, "__code__", None)
    if not inspect.iscode(code):
        return
    last_line = max((line for _, _, line in code.co_lines() if line), default=0)
    definition = _Definition(code.co_name, range(code.co_firstlineno, last_line + 1))
    in_file = _functions.setdefault(code.co_filename, {})
    in_file[definition] = in_file.get(definition, frozenset()) | {name or code.co_name}


def with_headings(text: str, own_function: str) -> str:
    """Insert a heading for each other mesh function that has frames in ``text``, and no earlier heading.

    The headings go before the whole traceback, because a cause that is printed first may come from the same function.
    """
    headings: dict[str, None] = {}
    for frame in _FRAME.finditer(text):
        for aliases in _functions_at(frame["file"], int(frame["line"]), frame["function"]):
            earlier = (name for heading in _HEADING.finditer(text, 0, frame.start()) for name in _names_in(heading))
            if own_function not in aliases and aliases.isdisjoint(earlier):
                names = _OR.join(sorted(aliases)[:MAX_ALIASES])
                headings[f"This traceback includes the function '{names}':\n"] = None
    if not headings:
        return text
    before = _lines_before(text, _START.search(text))
    return before + "".join(headings) + text[len(before) :]


def without_hidden(text: str, may_call: Callable[[str], bool], hidden: Container[str]) -> str:
    """Cut the text where a function begins that the reader may not call.

    Headings can be missing, because a text was truncated, or was stored without them. So a traceback is withheld
    entirely if it was truncated, or if one of its frames has the name of a ``hidden`` function.

    ``may_call`` judges the names in headings. It cannot judge frames, most of which belong to ordinary Python code. So
    ``hidden`` lists the mesh functions that the reader may not call.
    """
    forbidden = (heading for heading in _HEADING.finditer(text) if not any(map(may_call, _names_in(heading))))
    shown = _lines_before(text, next(forbidden, None))
    # ``OMISSION`` marks the place where a long text was truncated.
    if OMISSION in shown or any(frame["function"] in hidden for frame in _FRAME.finditer(shown)):
        start = _START.search(shown)
        if start is not None:
            shown = _lines_before(shown, start).partition(OMISSION)[0]
    return text if shown == text else shown + WITHHELD


def _functions_at(file: str, line: int, python_name: str) -> list[frozenset[str]]:
    """Return the mesh names of each function whose source contains this frame.

    A deploy may have shifted the lines since the frame was recorded, so fall back to matching the Python name.
    """
    definitions = list(_functions.get(file, {}).items())
    enclosing = [aliases for definition, aliases in definitions if line in definition.lines]
    return enclosing or [aliases for definition, aliases in definitions if definition.python_name == python_name]


def _names_in(heading: re.Match[str]) -> list[str]:
    return [heading["child"]] if heading["child"] else heading["aliases"].split(_OR)


def _lines_before(text: str, match: re.Match[str] | None) -> str:
    """Return the lines before the one in which ``match`` begins, or the whole text if there is no match."""
    if match is None:
        return text
    line_start = text.rfind("\n", 0, match.start()) + 1
    return text[:line_start]
