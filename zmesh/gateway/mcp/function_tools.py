"""Offers the mesh's functions as tools to AI assistants, through the Model Context Protocol (MCP).

A client selects functions by names or patterns, such as ``summarize,shop.*``. This module gives each selected function
a tool name and schemas, calls it, and words its errors so that a model can act on them.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import re
import zlib
from collections.abc import Callable, Collection, Iterable, Sequence
from fnmatch import fnmatchcase
from math import inf
from typing import TYPE_CHECKING, Final

import msgspec

from zmesh.errors import InvalidArguments, NetworkError, Refused, UsageError
from zmesh.frontend.authorization import ClientRights
from zmesh.frontend.schemas import split_definitions
from zmesh.gateway.mcp.toolbox import ToolRequest
from zmesh.gateway.raw_json import compact
from zmesh.gateway.services.functions import call_function, capability_destination, problem_of, suggesting_names

if TYPE_CHECKING:
    from zmesh import Agent, FunctionInfo, Progress

MAX_PATTERNS: Final = 200
# MCP allows tool names of 128 characters, but the vendors of models do not.
MAX_NAME_CHARS: Final = 64
# An assistant gets all items of a stream at once, so their total size is limited.
MAX_COLLECTED_BYTES: Final = 1024 * 1024
# An error message shows this much of a schema, or of the items that came before the failure.
MAX_SHOWN_CHARS: Final = 4000
MAX_SUMMARY_CHARS: Final = 300
# A stream's items cause at most one progress notification per interval.
ITEM_REPORT_INTERVAL_S: Final = 0.25
STARTS_JOB: Final = (
    "Each call starts a job. If the result is a job id, poll it with the tool 'job' instead of calling this tool again."
)


def parse_patterns(text: str) -> list[str]:
    """Parse names and patterns of functions, with commas between them. Raises ``UsageError``."""
    patterns = [each.strip() for each in text.split(",") if each.strip()]
    if not 0 < len(patterns) <= MAX_PATTERNS:
        raise UsageError(
            f"give 1 to {MAX_PATTERNS} function names or patterns, as in 'summarize,shop.*', or '*' for all functions"
        )
    return patterns


def as_tools(
    functions: Iterable[FunctionInfo], patterns: Sequence[str], taken: Collection[str]
) -> dict[str, FunctionInfo]:
    """The functions that match a pattern, by their names as tools. ``taken`` has the names of the built-in tools."""
    found = [info for info in functions if any(matches(info.name, pattern) for pattern in patterns)]
    return {_tool_name(info.name, taken): info for info in found}


def matches(name: str, pattern: str) -> bool:
    """Whether a pattern selects a function. As in a policy, it may end with ``>`` in place of ``*``."""
    if name == pattern:
        return True
    glob = f"{pattern[:-1]}*" if pattern.endswith(">") else pattern
    return fnmatchcase(name, glob)


def _tool_name(name: str, taken: Collection[str]) -> str:
    """A valid tool name for a function.

    The name does not depend on which other functions exist, so it keeps its meaning throughout a conversation. A name
    that is invalid, too long or ``taken`` gets a checksum as a suffix.
    """
    allowed = re.sub(r"[^A-Za-z0-9_.-]", "_", name)
    if allowed == name and len(name) <= MAX_NAME_CHARS and name not in taken:
        return name
    suffix = f"_{zlib.crc32(name.encode()):08x}"
    return allowed[: MAX_NAME_CHARS - len(suffix)] + suffix


def _is_wrapped(info: FunctionInfo) -> bool:
    """Whether a result must be wrapped in an object. Before 2026, MCP allowed no other structured content."""
    return info.stream or info.result.get("type") != "object"


def described_tool(name: str, info: FunctionInfo) -> dict[str, object]:
    """A function in the format of ``tools/list``."""
    result, definitions = split_definitions(info.result)
    if info.stream:
        result = {"type": "array", "items": result}
    text = info.description or f"Call the function {info.name}."
    # A client that supports MCP tasks gets ``result`` when the job ends. Any other client gets the job's id in ``job``.
    if info.durable:
        result = {"type": "object", "properties": {"result": result, "job": {"type": "string"}}}
        text = f"{text}\n\n{STARTS_JOB}"
    elif _is_wrapped(info):
        result = {"type": "object", "properties": {"result": result}, "required": ["result"]}
    return {
        "name": name,
        "title": info.name,
        "description": text,
        "inputSchema": {**info.arguments, "type": "object"},
        "outputSchema": result | definitions,
    }


def summary_of(info: FunctionInfo) -> dict[str, object]:
    """Describe a function briefly, so that a list of them leaves room in a model's context."""
    text = " ".join(info.description.partition("\n\n")[0].split())
    summary: dict[str, object] = {
        "name": info.name,
        "takes": list(info.arguments.get("properties", ())),
        "description": text[:MAX_SUMMARY_CHARS],
    }
    if info.durable:
        summary["starts_job"] = True
    return summary


def structured(info: FunctionInfo, result: object) -> object:
    """A result as the ``outputSchema`` of its tool describes it."""
    return {"result": result} if _is_wrapped(info) else result


async def result_of(
    rights: ClientRights, agent: Agent, info: FunctionInfo, arguments: msgspec.Raw, call: ToolRequest, timeout_s: float
) -> object:
    """Call a function for an assistant. Returns its result, or the list of its items. Raises ``NetworkError``."""
    # The function's progress reports and those about a stream's items are numbered in one sequence.
    steps = itertools.count(1)
    to = capability_destination(rights.network, info.name)
    loop = asyncio.get_running_loop()
    reported_at = -inf
    size = 0
    found: list[msgspec.Raw] = []
    on_progress = progress_to(call, steps)
    values = call_function(agent, to, info, compact(arguments), on_progress, timeout_s=timeout_s)
    try:
        with suggesting_names(rights, to, timeout_s):
            async with contextlib.aclosing(values):
                async for value in values:
                    size += len(value) + 1  # A comma separates the items.
                    if info.stream and size > MAX_COLLECTED_BYTES:
                        raise UsageError(
                            f"the stream was truncated at {MAX_COLLECTED_BYTES:,} bytes: request less data"
                        )
                    found.append(value)
                    if info.stream and loop.time() >= reported_at + ITEM_REPORT_INTERVAL_S:
                        reported_at = loop.time()
                        call.progress(next(steps), f"item {len(found)}: {bytes(value).decode():.200}")
    except Refused:
        raise
    except NetworkError as error:
        raise NetworkError(explain_failure(info, error, found)) from None
    return found if info.stream else found[0]


def progress_to(call: ToolRequest, steps: Iterable[int]) -> Callable[[Progress], None]:
    """Forward progress to the assistant. MCP requires an increasing number, which a fraction need not be."""
    numbers = iter(steps)
    return lambda progress: call.progress(next(numbers), progress.text or f"{progress.fraction or 0:.0%}")


def explain_failure(info: FunctionInfo, error: NetworkError, items: Sequence[msgspec.Raw] = ()) -> str:
    """The text of an error, with what a model needs to decide whether to call again, and how."""
    text = problem_of(error).text
    if isinstance(error, InvalidArguments):
        schema = msgspec.json.encode(info.arguments).decode()
        return f"{text}\nThe function was not run. Call it again with arguments that match {schema:.{MAX_SHOWN_CHARS}}"
    if items:
        # Each item takes at least one character, so further items could not be shown anyway.
        shown = msgspec.json.encode(items[:MAX_SHOWN_CHARS]).decode()
        return f"{text}\nItems received before the error: {len(items)}. They begin with {shown:.{MAX_SHOWN_CHARS}}"
    return text
