"""``zmesh mcp``, by which an AI assistant takes part in the mesh over standard input and output.

The assistant starts this program, and gets the list of tools at once. Meanwhile, the program imports the library and
joins the mesh in the background. That is why this module defers most imports. The node has the same name and keys at
each start.
"""

from __future__ import annotations

import asyncio
import logging
import re
import sys
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from importlib import import_module
from itertools import chain
from math import inf
from typing import TYPE_CHECKING, Final

import msgspec

import zmesh
from zmesh.base.config import CLIENT_SETTINGS, LISTEN, NAME_FORM, NetworkConfig
from zmesh.errors import UsageError
from zmesh.tools.framework.console import ExitCode, Report, discard_output, run_program
from zmesh.tools.framework.options import (
    SWITCH,
    Argument,
    ClientSettings,
    Parser,
    add_flags,
    disk_command,
    load_settings,
)
from zmesh.tools.framework.terminal import StopRequest, reading, stop_on_signals

if TYPE_CHECKING:  # zmesh-node lists this command without loading the gateway.
    from zmesh.gateway.mcp.assistant import Assistant
    from zmesh.gateway.mcp.jsonrpc import Message, Notify


def _parse_name(text: str) -> str:
    if text.isascii() and text.isdigit():
        raise UsageError(f"invalid assistant name {text!r:.80}: it would be mistaken for an agent id, so add a letter")
    if re.fullmatch(r"[A-Za-z0-9][\w.-]{0,62}", text, re.ASCII):
        return text
    raise UsageError(f"invalid assistant name {text!r:.80}: it must be {NAME_FORM}")


def _parse_group(text: str) -> str:
    from zmesh.messaging.validation import checked_group

    return checked_group(text)


def _parse_functions(text: str) -> list[str]:
    from zmesh.gateway.mcp.function_tools import parse_patterns

    return parse_patterns(text)


ARGUMENTS: Final = (
    Argument(
        "--as",
        "the name under which other agents find the AI assistant",
        "NAME",
        _parse_name,
        options={"dest": "own_name", "default": "assistant"},
    ),
    Argument(
        "--group",
        "also subscribe to this group (topic); may be repeated",
        "GROUP",
        _parse_group,
        options={"dest": "groups", "action": "append", "default": []},
    ),
    Argument(
        "--functions",
        "expose these functions as tools; * matches any text",
        "NAME,...",
        _parse_functions,
        options={"action": "append", "default": []},
    ),
    Argument("--no-builtin-tools", "offer only the tools of --functions", options=SWITCH),
)


HELP: Final = "run a Model Context Protocol (MCP) server on stdio, through which an AI assistant joins the mesh"
# How long to wait for the exit of the process that served this assistant before.
NAME_RELEASE_TIMEOUT_S: Final = 15.0
# When standard input ends, open requests get this long to finish. The time starts once the node has joined.
SHUTDOWN_GRACE_S: Final = 5.0


@disk_command("mcp", HELP, *ARGUMENTS)
def mcp(
    settings: ClientSettings,
    own_name: str,
    groups: Sequence[str],
    functions: Sequence[list[str]],
    no_builtin_tools: bool,
) -> list[Report]:
    """Serve the assistant until it ends."""
    if no_builtin_tools and not functions:
        raise UsageError("--no-builtin-tools would leave no tools: choose some with --functions NAME,...")
    if no_builtin_tools and groups:
        raise UsageError("--group needs the built-in tool 'read': remove either --group or --no-builtin-tools")
    level = settings.log_level.upper()
    # The log goes to standard error, because standard output carries the protocol.
    handler = logging.StreamHandler()
    # The root logger's level does not limit libraries that set their own, such as zeroconf.
    handler.setLevel(level)
    logging.basicConfig(level=level, handlers=[handler])
    with stop_on_signals() as stop:
        patterns = list(chain.from_iterable(functions))
        serve = partial(_serve, settings, own_name, groups, patterns, has_builtin_tools=not no_builtin_tools)
        asyncio.run(_until_stopped(serve, stop))
    if stop.is_set:
        raise KeyboardInterrupt
    return []


def main(argv: Sequence[str]) -> int:
    """Run ``zmesh mcp`` with the arguments that follow these words, and return the exit code.

    The program ``zmesh`` calls this directly, without going through its table of commands, in which ``mcp`` is listed.
    """
    return run_program("zmesh mcp", lambda: _main(argv))


def _main(argv: Sequence[str]) -> int:
    parser = Parser(prog="zmesh mcp", description=HELP)
    add_flags(parser, CLIENT_SETTINGS)
    for argument in ARGUMENTS:
        argument.add_to(parser)
    parsed = parser.parse_args(argv)
    mcp(
        load_settings(ClientSettings, (*CLIENT_SETTINGS, LISTEN), parsed),
        parsed.own_name,
        parsed.groups,
        parsed.functions,
        parsed.no_builtin_tools,
    )
    return ExitCode.OK


async def _until_stopped(serve: Callable[[], Coroutine[object, object, None]], stop: StopRequest) -> None:
    stop.attach()
    await stop.unless_set(serve())


async def _serve(
    settings: ClientSettings, name: str, groups: Sequence[str], functions: Sequence[str], has_builtin_tools: bool
) -> None:
    from zmesh.gateway.mcp.assistant import Assistant

    assistant = Assistant(name, has_builtin_tools=has_builtin_tools)
    serving = assistant.task_runner.spawn(
        _serve_standard_streams(assistant, functions), "the assistant's standard streams"
    )
    try:
        config = await asyncio.to_thread(_config, settings, name)
        assistant.task_runner.spawn(_join(assistant, config, groups), "joining the mesh")
        await serving
    finally:
        await assistant.task_runner.close()


async def _join(assistant: Assistant, config: NetworkConfig, groups: Sequence[str]) -> None:
    """Import the library, join the mesh and stay in it. If that fails, each tool returns the error."""
    try:
        await asyncio.to_thread(import_module, "zmesh.api")
        await _until_name_is_free(assistant, config)
        async with zmesh.AgentNetwork(config) as network:
            # Wait until the other nodes are known, or the first call of the tool 'who' would show none.
            await network.wait_for_news()
            await assistant.register(network)
            await assistant.join_groups(groups, may_wait=True)
            await asyncio.Event().wait()  # Stay in the mesh until this task is cancelled.
    except Exception as error:  # noqa: BLE001  # any error is reported to the assistant
        assistant.set_join_error(error)
        logging.getLogger("zmesh.mcp").error("could not join the mesh: %s", error)


async def _until_name_is_free(assistant: Assistant, config: NetworkConfig) -> None:
    """Wait until no other process has this node's name. After a restart, the old process leaves a moment later."""
    from zmesh.security.keystore import Keystore

    keystore = Keystore(config.home, config.mesh_name)
    loop = asyncio.get_running_loop()
    ends_at = loop.time() + NAME_RELEASE_TIMEOUT_S
    while keystore.exists() and any(node.node_id == config.node_id for node in keystore.running()):
        if loop.time() > ends_at:
            # Report the conflict once, and keep waiting.
            ends_at = inf
            assistant.set_join_error(
                UsageError(
                    f"another process on this machine is already named {config.node_id}: stop it, or give this "
                    "assistant another name with --as NAME"
                )
            )
        await asyncio.sleep(0.2)


def _config(settings: ClientSettings, name: str) -> NetworkConfig:
    """Configure a node named MACHINE/ASSISTANT. Unlike a client, it keeps its keys and messages across restarts."""
    from zmesh.security.keystore import Keystore
    from zmesh.security.node_identities import default_node_name

    config = settings.network_config()
    keystore = Keystore(config.home, config.mesh_name)
    machine = ""
    if keystore.exists():
        # The machine's own name has no slash, unlike the names of the form MACHINE/NAME below it.
        machine = next((node_id for node_id in keystore.names() if "/" not in node_id), "")
    return config.with_changes(client=False, node_id=f"{machine or default_node_name()}/{name}")


# -- the streams -------------------------------------------------------------------------------------------------------


class StdioServer:
    """The MCP transport on standard input and output, for one assistant.

    Each line of input is a JSON-RPC message or a batch. Each request is served by a task of its own, so that a slow
    tool does not block the others, and can be cancelled.
    """

    def __init__(self, assistant: Assistant, write: Callable[[object], None], functions: Sequence[str] = ()) -> None:
        # The names and patterns of the functions that are offered as tools.
        self._functions = functions
        self._assistant = assistant
        self._write = write
        # The task that serves each open request, by the request's id.
        self._open: dict[object, asyncio.Task[None]] = {}
        self._unfinished: dict[asyncio.Task[None], None] = {}
        # The last call of the tool 'read' that was answered.
        self._last_read: Message | None = None
        # These tasks report changes and never finish, so ``finish`` does not wait for them.
        self._endless: set[asyncio.Task[None]] = set()
        self._is_initialized = False

    def receive(self, line: bytes) -> None:
        """Receive a message or a batch, and start to answer it."""
        from zmesh.gateway.mcp import jsonrpc

        if not line.strip():
            return
        try:
            received = jsonrpc.parse_messages(line)
        except jsonrpc.RpcError as error:
            self._write(error.response())
            return
        for cancelled_id in received.cancelled:
            self._cancel(cancelled_id)

        # The responses of a batch are collected, and written together when all are ready.
        responses = list(received.errors)
        tasks = []
        for message in received.requests:
            task = self._start(self._answer(message, responses.append if received.is_batch else self._write))
            self._open[message["id"]] = task
            task.add_done_callback(partial(self._forget, message["id"]))
            tasks.append(task)
            # The list of tools can change only if functions are offered as tools.
            if not self._functions:
                continue
            if message["method"] == jsonrpc.LISTEN:
                self._mark_endless(task)
            elif message["method"] == "initialize" and not self._is_initialized:
                self._is_initialized = True
                self._mark_endless(self._start(self._notify_changes()))
        if received.is_batch:
            self._start(self._answer_batch(tasks, responses))

    def _cancel(self, request_id: object) -> None:
        if self._last_read is not None and request_id == self._last_read["id"]:
            # The answer came too late, so the assistant has not seen its messages.
            self._assistant.inbox.redeliver(self._last_read)
        if request_id in self._open:
            self._open[request_id].cancel()

    def _start(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        task = self._assistant.task_runner.spawn(work)
        self._unfinished[task] = None
        task.add_done_callback(self._unfinished.pop)
        return task

    def _mark_endless(self, task: asyncio.Task[None]) -> None:
        self._endless.add(task)
        task.add_done_callback(self._endless.discard)

    async def _notify_changes(self) -> None:
        """Send changes of the tool list. Clients that begin with ``initialize`` get them without subscribing."""
        from zmesh.gateway.mcp import methods

        async for change in methods.watch_tool_list(self._assistant, self._functions):
            self._write(change)

    def _forget(self, request_id: object, task: asyncio.Task[None]) -> None:
        # A later request may have reused the id.
        if self._open.get(request_id) is task:
            del self._open[request_id]

    async def _answer(self, message: Message, emit: Notify) -> None:
        from zmesh.gateway.mcp import methods

        response = await methods.respond(self._assistant, message, self._write, functions=self._functions)
        if message["params"].get("name") == "read":
            self._last_read = message
        emit(response)

    async def _answer_batch(self, tasks: list[asyncio.Task[None]], responses: list[dict[str, object]]) -> None:
        await asyncio.gather(*tasks, return_exceptions=True)
        if responses:
            self._write(responses)

    async def finish(self) -> None:
        """Wait for the open answers after the end of input: with ``echo ... | zmesh mcp``, the output is still read."""
        if tasks := [task for task in self._unfinished if task not in self._endless]:
            await self._assistant.wait_until_registered()
            await asyncio.wait(tasks, timeout=SHUTDOWN_GRACE_S)

    async def close(self) -> None:
        """Cancel the open answers, because the assistant has gone."""
        tasks = list(self._unfinished)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _write(message: object) -> None:
    try:
        sys.stdout.buffer.write(msgspec.json.encode(message) + b"\n")
        sys.stdout.buffer.flush()
    except BrokenPipeError:
        # The assistant has gone, and standard input will end too.
        discard_output()


async def _serve_standard_streams(assistant: Assistant, functions: Sequence[str]) -> None:
    """Serve the assistant that started this program, one message a line, until it closes standard input."""
    server = StdioServer(assistant, _write, functions)
    ended = asyncio.Event()
    parts: list[bytes] = []

    def receive(data: bytes) -> None:
        *line_ends, rest = data.split(b"\n")
        for line_end in line_ends:
            parts.append(line_end)
            server.receive(b"".join(parts))
            parts.clear()
        parts.append(rest)
        # Empty data means the end of the input, whose last line may lack a line break.
        if not data:
            server.receive(b"".join(parts))
            ended.set()

    try:
        with reading(sys.stdin.fileno(), receive):
            await ended.wait()
        await server.finish()
    finally:
        await server.close()
