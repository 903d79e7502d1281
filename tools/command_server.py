"""The node's side of the local door (``zmesh.tools.main``)."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import sys
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from zmesh.base.config import CLIENT_SETTINGS, LISTEN, user_path
from zmesh.base.process.portability import socket_path
from zmesh.errors import NetworkError
from zmesh.gateway.services.authorization import AuthorizedRequest
from zmesh.tools.admin.audit import noted_beside_loop
from zmesh.tools.cli import shell_parser
from zmesh.tools.framework.command_socket import door_of, is_of_this_user
from zmesh.tools.framework.console import ExitCode, NoSuchMessage, Report, error_lines, exit_code_of
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.framework.options import ClientChoice, Command, NodeRuns, choose
from zmesh.tools.main import READ_BYTES, VERSION, new_unpacker

if TYPE_CHECKING:
    from zmesh import Agent, AgentNetwork

logger = logging.getLogger("zmesh.door")

MAX_CALLERS: Final = 100  # at the same time; each may send a payload of 64 MiB
AT_ONCE: Final = 100  # reports that one thread call reads
# From Python 3.13 on, asyncio removes the socket by the short name that it was bound to, which no longer exists then.
OWN_CLEANUP: Final[dict[str, Any]] = {"cleanup_socket": False} if sys.version_info >= (3, 13) else {}
OWN_WAY: Final = ("bootstrap", "discover", "mdns", "strong")  # flags about how to join, useless to a joined node


@contextlib.asynccontextmanager
async def open_door(network: AgentNetwork, agent: Agent) -> AsyncIterator[None]:
    """Execute the commands of ``zmesh`` on this machine, and send their messages with ``agent``.

    If the socket cannot be opened, each ``zmesh`` joins the mesh itself.
    """
    path = door_of(network.config, network.node_id)
    try:
        listener = _listen(path)
    except OSError as error:
        logger.warning("commands in a shell join the mesh by themselves, because %s cannot be made: %s", path, error)
        yield
        return
    door = _Door(network, agent)
    server = await asyncio.start_unix_server(door.serve, sock=listener, **OWN_CLEANUP)
    try:
        yield
    finally:
        server.close()
        await door.close()
        path.unlink(missing_ok=True)


def _listen(path: Path) -> socket.socket:
    """Open the socket. Raises ``OSError``."""
    path.unlink(missing_ok=True)  # left by a killed process
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        with socket_path(path) as name:
            listener.bind(name)
            os.chmod(name, 0o600)
    except BaseException:
        listener.close()
        raise
    return listener


class _Door:
    """Serves the callers, each in a task of its own."""

    def __init__(self, network: AgentNetwork, agent: Agent) -> None:
        self._network = network
        self._agent = agent
        self._parser = shell_parser()
        self._callers: dict[asyncio.Task[Any], None] = {}

    async def close(self) -> None:
        for task in self._callers:
            task.cancel()
        await asyncio.gather(*self._callers, return_exceptions=True)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one connection."""
        task = asyncio.current_task()
        if task is None or len(self._callers) >= MAX_CALLERS or not is_of_this_user(writer.get_extra_info("socket")):
            writer.close()
            return
        self._callers[task] = None
        try:
            await self._serve(_Caller(reader, writer))
        except (OSError, asyncio.CancelledError):
            logger.debug("a command was abandoned", exc_info=True)
        finally:
            del self._callers[task]
            writer.close()

    async def _serve(self, caller: _Caller) -> None:
        await caller.tell("zmesh", VERSION)
        line = await caller.receive()
        if line is None:
            return
        try:
            _, words, variables, directory = line
            code, error = await self._carry_out(caller, [os.fsdecode(word) for word in words], variables, directory)
        except NetworkError as failure:
            code, error = exit_code_of(failure), "\n".join(error_lines(failure))
        except ConnectionError:
            raise  # the caller has disconnected, for example by Ctrl-C, which is not a failure
        except Exception:
            logger.exception("a command that was given in a shell has failed")
            code = ExitCode.FAILED
            error = "this is a bug in zmesh: the log of the node has the traceback"
        await caller.tell("end", code, error)

    async def _carry_out(
        self, caller: _Caller, words: Sequence[str], variables: Mapping[str, str], directory: str
    ) -> tuple[int, str]:
        """Execute a command. Returns the exit code and the error. Raises ``NetworkError``."""
        parsed = self._parser.parse_args(words)
        command: Command = parsed.chosen
        if "config" in parsed:
            parsed.config = str(Path(directory, user_path(parsed.config)))
        if variables.get("ZMESH_CONFIG"):
            variables = {**variables, "ZMESH_CONFIG": str(Path(directory, user_path(variables["ZMESH_CONFIG"])))}
        choice = choose(ClientChoice, (*CLIENT_SETTINGS, LISTEN), parsed, variables)
        choice = replace(choice, home=self._network.config.home)  # in which the caller found this node
        has_own_way = any(name in parsed for name in OWN_WAY if name not in command.parameters())
        has_own_way |= "log_level" in parsed and choice.log_level != "error"  # the variable is meant for the node
        run = command.run or command.in_node
        if run is None or (has_own_way and not command.needs_node):
            await caller.tell("elsewhere")
            return ExitCode.OK, ""
        arguments = command.values(parsed)
        files = {name: value for name, value in arguments.items() if isinstance(value, Path)}
        arguments |= {name: Path(directory, file) for name, file in files.items()}  # relative to the caller's directory
        if "text" in arguments:
            text = arguments.pop("text")
            arguments["payload"] = await caller.input("input") if text == "-" else text.encode(errors="surrogateescape")
        if command.files is not None:
            names = dict.fromkeys(command.files(arguments))
            arguments["files"] = {name: await caller.input("file", os.fsencode(name)) for name in names}
        await caller.tell("begin", choice.json, command.is_endless)
        async with noted_beside_loop(command.name, choice, arguments):
            found = await self._find_on_disk(command, choice, arguments)
            if found is not None:
                return await _print(caller, choice, _listed(found))
            context = CommandContext(self._network, choice.timeout, caller.show, agent=self._agent, is_shell=True)
            with AuthorizedRequest(context.rights):
                async with contextlib.aclosing(run(context, **arguments)) as reports:
                    return await caller.unless_gone(_print(caller, choice, reports))

    async def _find_on_disk(
        self, command: Command, choice: ClientChoice, arguments: Mapping[str, Any]
    ) -> Iterable[Report] | None:
        """Run the part of a command that reads this machine's files. Returns None if this node must answer."""
        if command.on_disk is None:
            return None
        try:
            return await asyncio.to_thread(command.on_disk, choice, **arguments)
        except NodeRuns as error:
            if command.in_node is None or error.node_id != self._network.node_id:
                raise
            return None


async def _listed(reports: Iterable[Report]) -> AsyncIterator[Report]:
    """Yield the same reports, but read them on a thread, because this may involve long files."""
    left = iter(reports)
    while True:
        some: list[Report] = []
        try:
            await asyncio.to_thread(some.extend, islice(left, AT_ONCE))
        except NetworkError:  # the reports before the error say what was done
            for report in some:
                yield report
            raise
        if not some:
            return
        for report in some:
            yield report


async def _print(caller: _Caller, choice: ClientChoice, reports: AsyncIterator[Report]) -> tuple[int, str]:
    async for report in reports:
        if choice.json or not report.is_failure:
            await caller.tell("report", report)
        if report.is_failure:
            raise NoSuchMessage(report.lines[0])
    return ExitCode.OK, ""


class _Caller:
    """One ``zmesh`` that has connected."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._unpacker = new_unpacker()

    def show(self, report: Report) -> None:
        """Send a report without waiting for its transmission."""
        self._writer.write(msgspec.msgpack.encode(("report", report)))

    async def tell(self, *message: object) -> None:
        self._writer.write(msgspec.msgpack.encode(message))
        await self._writer.drain()

    async def receive(self) -> list[Any] | None:
        """Read the next message; None if the caller has disconnected."""
        while True:
            for message in self._unpacker:
                return list(message)
            data = await self._reader.read(READ_BYTES)
            if not data:
                return None
            self._unpacker.feed(data)

    async def input(self, *request: object) -> bytes:
        """Request the contents of the caller's standard input, or of one of its files."""
        await self.tell(*request)
        answer = await self.receive()
        if answer is None:
            raise ConnectionResetError("the caller is gone")
        return bytes(answer[1])

    async def unless_gone(self, work: Any) -> tuple[int, str]:
        """Return the result of the work, or cancel it if the caller disconnects first."""
        working = asyncio.ensure_future(work)
        going = asyncio.ensure_future(self.receive())  # the caller sends nothing more, so this waits for its end
        try:
            await asyncio.wait((working, going), return_when=asyncio.FIRST_COMPLETED)
            if working.done():
                result: tuple[int, str] = working.result()
                return result
            raise ConnectionResetError("the caller is gone")
        finally:
            for task in (working, going):
                task.cancel()
            await asyncio.gather(working, going, return_exceptions=True)
