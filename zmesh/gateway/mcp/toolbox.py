"""``Toolbox``: the interface between the MCP server (``methods.py``) and an assistant's tools (``assistant.py``).

An *MCP task* is the protocol's handle to a long job, which the client polls.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from typing import Final, Protocol

import msgspec
from msgspec import Raw

from zmesh.base.process.tasks import Tasks
from zmesh.gateway.mcp.jsonrpc import Message

# The inbox repeats its messages after a slow answer, because the client may have timed out. With this start time, an
# answer always counts as slow. A call in a batch gets it, because the batch's other requests may delay the answer.
LONG_AGO: Final = -inf

# This callback reports progress, as a growing number and a description.
Progress = Callable[[float, str], None]


class ToolRequest(msgspec.Struct, frozen=True, eq=False):
    """One call of a tool."""

    name: str
    # The arguments are a JSON object that is still encoded.
    arguments: Raw
    # The call came in this JSON-RPC request.
    message: Message
    progress: Progress
    trace_headers: dict[str, str]
    # The client has waited for the answer since this time on the loop's clock, or since ``LONG_AGO``.
    waiting_since: float
    # The client gets the functions that match these names and patterns as tools.
    functions: Sequence[str] = ()
    accepts_mcp_task: bool = False


class ToolResult(msgspec.Struct, frozen=True):
    """What a tool gives to the assistant."""

    texts: list[str]
    # A tool with an ``outputSchema`` also returns its result as a JSON value.
    structured: object = None
    # If a task is set, the client gets it instead of a result, and polls it.
    task: dict[str, object] | None = None
    is_error: bool = False


class Toolbox(Protocol):
    """The tools of an assistant."""

    # This runs the asyncio tasks that serve requests, and logs their failures.
    task_runner: Tasks
    has_builtin_tools: bool

    async def list_tools(self, functions: Sequence[str]) -> Sequence[dict[str, object]]:
        """The tools, with the functions that match, in the format of ``tools/list``. Raises ``NetworkError``."""

    async def run(self, call: ToolRequest) -> ToolResult:
        """Run a tool. Raises ``NetworkError``, ``RpcError``."""

    async def serve_mcp_task(self, call: ToolRequest) -> dict[str, object]:
        """Serve one of ``TASK_METHODS``, which is the name of the call. Raises ``NetworkError``, ``RpcError``."""


def as_text(fields: object) -> str:
    """A value as JSON for a model to read."""
    return msgspec.json.format(msgspec.json.encode(fields), indent=0).decode()


def result_fields(result: ToolResult) -> dict[str, object]:
    """A result in the format of ``tools/call``."""
    fields = {"content": [{"type": "text", "text": text} for text in result.texts], "isError": result.is_error}
    return fields if result.structured is None else fields | {"structuredContent": result.structured}
