"""Serves the methods of the Model Context Protocol (MCP), such as ``tools/list`` and ``tools/call``.

Both transports pass each parsed request to ``respond``, which answers it with the tools of a ``Toolbox``.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Sequence
from typing import Final

from zmesh.base.process.tasks import is_cancelled
from zmesh.base.version import __version__
from zmesh.errors import NetworkError
from zmesh.gateway.mcp.jsonrpc import (
    CURRENT_VERSION,
    INTERNAL_ERROR,
    INVALID_PARAMS,
    LEGACY_VERSIONS,
    LISTEN,
    SERVER_INFO_KEY,
    SUBSCRIPTION_KEY,
    SUPPORTED_VERSIONS,
    TASK_METHODS,
    TASKS_EXTENSION,
    TRACE_FIELDS,
    UNKNOWN_METHOD,
    Message,
    Notify,
    RpcError,
    id_field,
    meta_of,
    object_field,
    supports_mcp_tasks,
    validate_request,
)
from zmesh.gateway.mcp.toolbox import LONG_AGO, Toolbox, ToolRequest, ToolResult, result_fields
from zmesh.gateway.raw_json import (
    EMPTY_OBJECT,
    is_array,
    is_null,
    is_object,
    items_of,
)

LIST_CHANGED: Final[dict[str, object]] = {"jsonrpc": "2.0", "method": "notifications/tools/list_changed"}
# The tools of a listening client are polled at this interval, because they also change with its rights.
TOOL_POLL_S: Final = 1.0
SERVER_INFO: Final = {"name": "zmesh", "version": __version__}
INSTRUCTIONS: Final = (
    "You are an agent in a mesh of programs, services and assistants on several machines. List the other agents with "
    "'who', and call 'read' regularly: other agents may be waiting for your answer."
)


async def respond(
    toolbox: Toolbox, message: Message, notify: Notify, header_version: str = "", functions: Sequence[str] = ()
) -> dict[str, object]:
    """Serve a request, and return its response. ``notify`` gets the notifications before it.

    ``functions`` has the names and patterns of the functions that this client has as tools.
    """
    try:
        is_current_version = validate_request(message, header_version) == CURRENT_VERSION
        result = await _dispatch(toolbox, message, notify, functions, is_current_version=is_current_version)
    except NetworkError as error:
        return RpcError(INTERNAL_ERROR, str(error)).response(message["id"])
    except RpcError as error:
        return error.response(message["id"])
    except (Exception, asyncio.CancelledError) as error:
        if is_cancelled():
            raise
        toolbox.task_runner.failed("a request of an assistant", error)
        text = f"{type(error).__name__}: see the server's log for details"
        return RpcError(INTERNAL_ERROR, text).response(message["id"])
    if is_current_version:
        result = {
            "resultType": "complete",
            **result,
            "_meta": {**object_field(result, "_meta"), SERVER_INFO_KEY: SERVER_INFO},
        }
    return {"jsonrpc": "2.0", "id": message["id"], "result": result}


async def _dispatch(
    toolbox: Toolbox, message: Message, notify: Notify, functions: Sequence[str], *, is_current_version: bool
) -> dict[str, object]:
    """Execute the request's method, and return the ``result`` of its response."""
    method = message["method"]
    caching = {"ttlMs": 0, "cacheScope": "private"}
    if method == "server/discover":
        return {
            "resultType": "complete",
            "supportedVersions": SUPPORTED_VERSIONS,
            **_features(toolbox, functions, is_current_version=is_current_version),
            **caching,
            "_meta": {SERVER_INFO_KEY: SERVER_INFO},
        }
    if method == "initialize":
        asked = message["params"].get("protocolVersion")
        version = asked if asked in LEGACY_VERSIONS else LEGACY_VERSIONS[0]
        features = _features(toolbox, functions, is_current_version=is_current_version)
        return {"protocolVersion": version, "serverInfo": SERVER_INFO, **features}
    if method == "ping":
        return {}
    if method == "tools/list":
        listing: dict[str, object] = {"tools": list(await toolbox.list_tools(functions))}
        if is_current_version:
            listing.update(caching)
        return listing
    if method == "tools/call":
        return await _call_tool(
            toolbox, message, notify, functions, accepts_mcp_task=is_current_version and supports_mcp_tasks(message)
        )
    if method in TASK_METHODS and is_current_version:
        call = ToolRequest(
            method,
            EMPTY_OBJECT,
            message,
            progress=lambda *_: None,
            trace_headers=_trace_headers(message),
            waiting_since=LONG_AGO,
        )
        return await toolbox.serve_mcp_task(call)
    if method == LISTEN and is_current_version and functions:
        return await _listen(toolbox, message, notify, functions)
    raise RpcError(UNKNOWN_METHOD, f"unknown method {method!r:.80}")


def _features(toolbox: Toolbox, functions: Sequence[str], *, is_current_version: bool) -> dict[str, object]:
    """Return the capabilities and instructions with which this server introduces itself."""
    capabilities: dict[str, object] = {"tools": {}}
    if functions:
        capabilities["tools"] = {"listChanged": True}
    if is_current_version:
        capabilities["extensions"] = {TASKS_EXTENSION: {}}
    features: dict[str, object] = {"capabilities": capabilities}
    if toolbox.has_builtin_tools:
        features["instructions"] = INSTRUCTIONS
    return features


async def watch_tool_list(toolbox: Toolbox, functions: Sequence[str]) -> AsyncGenerator[dict[str, object]]:
    """Yield a notification whenever the tools have changed. It ends when the mesh or the token is gone."""
    with contextlib.suppress(NetworkError):
        before = await toolbox.list_tools(functions)
        while True:
            await asyncio.sleep(TOOL_POLL_S)
            tools = await toolbox.list_tools(functions)
            if tools != before:
                before = tools
                yield LIST_CHANGED


async def _listen(toolbox: Toolbox, message: Message, notify: Notify, functions: Sequence[str]) -> dict[str, object]:
    """Serve ``subscriptions/listen``: in the current version, changes are sent for as long as this request is open."""
    subscription_meta: dict[str, object] = {"_meta": {SUBSCRIPTION_KEY: message["id"]}}
    is_wanted = object_field(message["params"], "notifications").get("toolsListChanged") is True
    granted = {"notifications": {"toolsListChanged": True} if is_wanted else {}}
    notify(
        {"jsonrpc": "2.0", "method": "notifications/subscriptions/acknowledged", "params": subscription_meta | granted}
    )
    async for change in watch_tool_list(toolbox, functions):
        if is_wanted:
            notify(change | {"params": subscription_meta})
    return subscription_meta


async def _call_tool(
    toolbox: Toolbox, message: Message, notify: Notify, functions: Sequence[str], *, accepts_mcp_task: bool
) -> dict[str, object]:
    """Run a tool, and return its text. Its error is returned as text too, so that the assistant can react to it."""
    params = message["params"]
    meta = meta_of(message)
    token = id_field(meta, "progressToken")

    def report(progress: float, text: str) -> None:
        if token is not None:
            fields = {"progressToken": token, "progress": progress, "message": text}
            notify({"jsonrpc": "2.0", "method": "notifications/progress", "params": fields})

    name = params.get("name")
    arguments = params.get("arguments", EMPTY_OBJECT)
    # Accept null or an empty array for no arguments. PHP encodes an empty object as [].
    if is_null(arguments) or (is_array(arguments) and not items_of(arguments, 1)):
        arguments = EMPTY_OBJECT
    if not isinstance(name, str) or not is_object(arguments):
        raise RpcError(INVALID_PARAMS, "a call must have a tool name and an object of arguments")
    waiting_since = LONG_AGO if message.get("is_batched") else asyncio.get_running_loop().time()
    call = ToolRequest(
        name, arguments, message, report, _trace_headers(message), waiting_since, functions, accepts_mcp_task
    )
    try:
        result = await toolbox.run(call)
    except NetworkError as error:
        result = ToolResult([str(error)], is_error=True)
    if result.task is not None:
        return {"resultType": "task", **result.task}
    return result_fields(result)


def _trace_headers(message: Message) -> dict[str, str]:
    meta = meta_of(message)
    return {field: meta[field] for field in TRACE_FIELDS if isinstance(meta.get(field), str)}
