"""``zmesh-node``, which runs a node of the mesh. It is useful without any arguments.

It joins or creates a mesh, registers the agents of ``--agent`` (``node_agents.py``), opens the command socket and the
gateway, and then prints events until it is stopped. The last two sections pair new machines by a code, and execute the
lines typed at the prompt.

docs/reference/command-line.md describes its settings, prompt and exit codes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shlex
import socket
import stat
import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any

import zmesh
import zmesh.gateway
import zmesh.security
import zmesh.tools.admin.policy  # imported for its commands
from zmesh.base.config import NODE_SETTINGS, NetworkConfig, nearest, parse_http_address, user_path
from zmesh.base.model import AgentMessage, MeshStatus, now_ms
from zmesh.base.process.portability import abstract_address, is_output_of_container
from zmesh.base.process.startup_watchdog import starting
from zmesh.errors import InvitationError, NetworkError, UsageError
from zmesh.gateway.services.authorization import AuthorizedRequest
from zmesh.tools.command_server import serving_commands
from zmesh.tools.framework.console import (
    Console,
    ExitCode,
    Incomplete,
    Report,
    logging_to,
    output_lost,
    read_input,
    run_program,
)
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.framework.options import (
    COMMANDS,
    DEFAULTS,
    GROUPS,
    Argument,
    Command,
    NodeSettings,
    Parser,
    Reports,
    add_flags,
    by_topic,
    check_utf_8,
    listed_commands,
    load_settings,
    local_addresses,
    network_command,
)
from zmesh.tools.framework.output import (
    INVITATION_S,
    RELAYS,
    UNREACHED,
    RegistryReports,
    banner,
    incident_report,
    mesh_report,
    message_report,
    relayed_authority_warning,
)
from zmesh.tools.framework.terminal import Lines, StopRequest, is_interactive, piped_lines, stop_on_signals, typed_lines
from zmesh.tools.node_agents import AgentDefinition, echo_definition, load_definitions, registered, start_agent

if TYPE_CHECKING:
    from zmesh import AgentNetwork, NearbyMesh
    from zmesh.gateway.server import ServerSettings

_log = logging.getLogger("zmesh.node")

PROMPT = "zmesh> "
MAX_SHOWN = 10  # messages per second
PROMPT_TIMEOUT_S = 5.0  # for a delivery or an answer, because the user is waiting

_DESCRIPTION = """\
Run a node of a mesh of agents. Without an argument it names itself, joins the mesh it finds, or founds one, and
offers an agent with the capability 'echo'. On a terminal it takes commands: type 'help'."""

_EPILOG = """\
Each setting can be given by its flag, by an environment variable, or by a key in the TOML file of --config. Both names
stand in brackets. A flag overrides the variable, and the variable overrides the file. In a variable, the parts of a
list are separated by commas; a switch is 1 or 0.

With --json, commands are read from standard input, one a line.
SIGINT (Ctrl-C) and SIGTERM leave the mesh and stop; a second SIGINT stops at once. A start that is still blocked
5 s after a signal ends with 128 and the signal's number.

exit codes: 0 stopped when asked to; 1 failed while running; 2 wrong usage, configuration or key directory;
3 the join string or this node's certificate was refused; 130 stopped by a second SIGINT."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run ``zmesh-node``. ``argv`` does not include the program's name. Returns the exit code."""
    return run_program("zmesh-node", lambda: _main(argv))


def _main(argv: Sequence[str] | None) -> int:
    parser = Parser(prog="zmesh-node", description=_DESCRIPTION, epilog=_EPILOG)
    add_flags(parser, NODE_SETTINGS)
    settings = load_settings(NodeSettings, NODE_SETTINGS, parser.parse_args(argv))
    config = settings.network_config()
    with stop_on_signals() as stop:
        with starting():
            definitions = [definition for spec in settings.agent for definition in load_definitions(spec)]
        console = Console(sys.stdout, as_json=settings.json, lost=lambda _: stop.set(), is_log=True)
        with logging_to(console, settings.log_level):
            zmesh.run(_run(config, definitions, _server_settings(settings), console, stop))
    if console.loss is not None:
        output_lost(console.loss)
    console.end()
    return ExitCode.OK


async def _run(
    config: NetworkConfig,
    definitions: Sequence[AgentDefinition],
    http: ServerSettings | None,
    console: Console,
    stop: StopRequest,
) -> None:
    """Run in one mesh after another, until the program should stop."""
    stop.attach()
    while join := await _run_in_mesh(config, definitions, http, console, stop):
        config = config.with_changes(join=join)


async def _run_in_mesh(
    config: NetworkConfig,
    definitions: Sequence[AgentDefinition],
    http: ServerSettings | None,
    console: Console,
    stop: StopRequest,
) -> str | None:
    """Join, serve until the program should stop, and leave.

    Returns the join string of another mesh if one has admitted this machine.
    """
    network = zmesh.AgentNetwork(config)
    join = None
    try:
        with starting():
            if report := await stop.unless_set(asyncio.to_thread(enrolling_report, config)):
                console.report(report)
            await stop.unless_set(network.join_network(local_addresses(config), allow_other_mesh=True))
        if not stop.is_set:
            join = await _serve(network, definitions, http, console, stop)
    finally:
        await network.leave_network()
    console.report(Report("left", ["left the mesh"]))
    return join


async def _serve(
    network: AgentNetwork,
    definitions: Sequence[AgentDefinition],
    http: ServerSettings | None,
    console: Console,
    stop: StopRequest,
) -> str | None:
    """Run the agents, print events, and execute typed commands. The first ``NetworkError`` ends this, and is raised.

    Returns a join string if another mesh has admitted this machine.
    """
    echo = echo_definition(MessagePrinter(console).show)
    async with contextlib.AsyncExitStack() as stack:
        agents = []
        for definition in (echo, *definitions):
            agents.append(await stack.enter_async_context(registered(network, definition)))
            with starting():
                await stop.unless_set(start_agent(definition, agents[-1]))
            if stop.is_set:
                return None
        await stack.enter_async_context(serving_commands(network, agents[0]))
        takes_codes = network.info().has_authority and _accepts_input(console)
        url = await stack.enter_async_context(_gateway(network, http)) if http is not None else None
        join = None if (takes_codes or _is_service()) and not console.as_json else _invitation(network, console)
        console.report(banner(network.info(), agents, join, takes_codes=takes_codes))
        if http is not None and url is not None:
            console.report(_http_report(http, url))
        notify_systemd("READY=1")
        lines = stack.enter_context(_input(console))
        context = CommandContext(network, PROMPT_TIMEOUT_S, console.report, agent=agents[0], stop=stop.set)
        coroutines = [
            _report_changes(network, console),
            _report_partitions(network, console),
            _report_incidents(context, console),
            _execute_lines(lines, context),
        ]
        if takes_codes:
            coroutines.append(_announce_join_requests(context))
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(coroutine) for coroutine in coroutines]
                joining = group.create_task(_join_nearby(network, console))
                stopping = group.create_task(stop.wait())
                await asyncio.wait((joining, stopping), return_when=asyncio.FIRST_COMPLETED)
                for task in (*tasks, joining, stopping):
                    task.cancel()
        except* NetworkError as failures:
            raise failures.exceptions[0] from None
        return joining.result() if not joining.cancelled() else None


class MessagePrinter:
    """Prints the messages to the node's own agent.

    For people, it prints a few messages per second, and then only their number, because 'zmesh bench' sends thousands.
    """

    def __init__(self, console: Console) -> None:
        self._console = console
        self._count = 0  # in this second

    def show(self, message: AgentMessage) -> None:
        """Print a message, or only count it."""
        if self._console.as_json or self._count < MAX_SHOWN:
            self._console.report(message_report(message))
        if not self._count:
            asyncio.get_running_loop().call_later(1.0, self._reset)
        self._count += 1

    def _reset(self) -> None:
        left_out = self._count - MAX_SHOWN
        self._count = 0
        if left_out > 0:
            self._console.report(Report("", [f"and {left_out:,} more messages"], timed=True))


def notify_systemd(state: str) -> None:
    """Notify systemd for services with ``Type=notify``: sd_notify(3).

    Does nothing unless systemd started the program.
    """
    address = os.environ.get("NOTIFY_SOCKET", "")
    if address:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notice, contextlib.suppress(OSError):
            notice.sendto(state.encode(), abstract_address(address[1:]) if address[0] == "@" else address)


def _is_service() -> bool:
    """Whether the output goes to the log of systemd or of a container, which others may read."""
    output = os.fstat(1)
    if os.environ.get("JOURNAL_STREAM") == f"{output.st_dev}:{output.st_ino}":
        return True
    return is_output_of_container(output)


def _server_settings(settings: NodeSettings) -> ServerSettings | None:
    """The settings of the HTTP server. Raises ``ConfigurationError``, also if the gateway's libraries are missing."""
    if settings.http is None:
        return None
    with zmesh.gateway.needed():
        from zmesh.gateway.server import ServerSettings  # imports Starlette and uvicorn
    host, port, has_tls = parse_http_address(settings.http)
    return ServerSettings(
        host=host,
        port=port,
        has_tls=has_tls or settings.http_certificate is not None,
        certificate=user_path(settings.http_certificate) if settings.http_certificate else None,
        key=user_path(settings.http_key) if settings.http_key else None,
        origins=settings.http_origin,
    )


def _http_report(http: ServerSettings, url: str) -> Report:
    lines = [f"a live page, and HTTP, at {url}: 'zmesh token' prints a link with a token, as does 'token' here"]
    if http.has_tls and http.certificate is None:
        lines.append("browsers and curl trust its certificate once they have the one that 'zmesh certificate' prints")
    if http.key is not None and http.certificate is None:
        lines.append("! --http-key has no effect without --http-certificate")
    if http.is_exposed:
        lines.append(
            f"! others can read tokens and messages on their way: write '--http https://{http.host}:{http.port}'"
        )
    return Report("http", lines, {"url": url})


def _gateway(network: AgentNetwork, http: ServerSettings) -> AbstractAsyncContextManager[str]:
    from zmesh.gateway.server import serving

    return serving(network, http)


def _invitation(network: AgentNetwork, console: Console) -> str | None:
    """A join string for the banner; None if this machine cannot create one."""
    if not network.info().has_authority:
        return None
    try:
        return network.invite(INVITATION_S)
    except NetworkError as error:  # for example because too many are open; the node can still run
        console.report(Report("error", [f"! no join string: {error}"], {"text": str(error)}))
        return None


def _accepts_input(console: Console) -> bool:
    """Whether a person, or with ``--json`` a program, can type the code of another machine here."""
    if not console.as_json:
        return is_interactive(sys.stdin, sys.stdout)
    mode = os.fstat(sys.stdin.fileno()).st_mode
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


@contextlib.contextmanager
def _input(console: Console) -> Iterator[Lines]:
    """The lines typed at the prompt, or with ``--json`` those of standard input."""
    if console.as_json:
        with piped_lines(sys.stdin.fileno()) as lines:
            yield lines
    elif is_interactive(sys.stdin, sys.stdout):
        with typed_lines(sys.stdin.fileno(), console, PROMPT) as lines:
            yield lines
    else:
        yield asyncio.Queue()  # standard input may belong to the script that started this program


async def _execute_lines(lines: Lines, context: CommandContext) -> None:
    while True:
        if report := await run_line(context, await lines.get()):
            context.show(report)


async def _report_changes(network: AgentNetwork, console: Console) -> None:
    reports = RegistryReports()
    async for event in network.registry.watch():
        report = reports.report(event)
        if report is None:
            continue
        if event.node.is_client and not console.as_json:
            for line in report.lines:  # every command in a shell joins as a client for a moment
                _log.debug("%s", line)
        else:
            console.report(report)
        if report.event == RELAYS and any(each.node_id == network.node_id for each in network.authority()):
            console.report(
                Report("", [f"! {line}" for line in relayed_authority_warning(event.node.relays)], timed=True)
            )


async def _report_partitions(network: AgentNetwork, console: Console) -> None:
    before = MeshStatus()
    async for status in network.coordinator.watch():
        if (status.missing, status.has_majority is False) != (before.missing, before.has_majority is False):
            console.report(mesh_report(before, status))
        before = status


async def _report_incidents(context: CommandContext, console: Console) -> None:
    async for incident in context.network.incidents():
        joining = (*context.network.config.bootstrap, *(request.host for request in context.join_requests))
        is_from_joining_peer = any(address in incident.source for address in joining)
        is_refusal = incident.kind in (zmesh.IncidentKind.FOREIGN_MESH, zmesh.IncidentKind.REFUSED_KEY)
        if is_from_joining_peer and is_refusal and not console.as_json:
            continue  # the two meshes are about to be joined by a code
        console.report(incident_report(incident))


# -- two machines, one code --------------------------------------------------------------------------------------------


async def _announce_join_requests(context: CommandContext) -> None:
    """Announce the machines that ask to join; ``admit`` admits them."""
    async for request in context.network.join_requests():
        context.join_requests.append(request)
        line = f"{request.name} ({request.host}) asks to join this mesh. Type the code that it shows:"
        context.show(Report("join_request", [line], {"name": request.name, "host": request.host}, timed=True))


@network_command(
    "admit", "let in the machine that shows this code", Argument("code", "the code", "CODE"), in_shell=False
)
async def admit(context: CommandContext, code: str) -> Reports:
    waiting = [request for request in context.join_requests if request.is_open]
    named = [request for request in waiting if code.startswith(f"{request.name} ")]
    if len(named) == 1:
        waiting = named
        code = code.removeprefix(named[0].name)
    if not waiting:
        raise UsageError(
            "no machine asks to join here: type the code at the node that the other machine names beside it"
        )
    if len(waiting) != 1:
        names = ", ".join(request.name for request in waiting)
        raise UsageError(f"{names} ask to join: type 'admit {waiting[0].name} CODE'")
    await waiting[0].admit(code)
    yield Report("admit", [f"{waiting[0].name} is let in"], {"name": waiting[0].name})


async def _join_nearby(network: AgentNetwork, console: Console) -> str | None:
    """Ask the first mesh on this network that is ready to admit this machine. Returns its join string."""
    asked = set()
    async for mesh in network.nearby_meshes():
        if mesh.mesh_id in asked or not mesh.door:
            continue
        asked.add(mesh.mesh_id)

        def show(code: str, mesh: NearbyMesh = mesh) -> None:
            line = f"to join the mesh of {mesh.node_id} ({mesh.hosts[0]}), type this code there: {code}"
            fields = {"code": code, "node_id": mesh.node_id, "mesh": mesh.name, "mesh_id": mesh.mesh_id}
            console.report(Report("join_code", [line], fields, timed=True))

        try:
            return await network.ask_to_join(mesh, show)
        except InvitationError as error:
            console.report(Report("error", [f"! not joined: {error}"], {"text": str(error)}, timed=True))
    return None


def enrolling_report(config: NetworkConfig) -> Report | None:
    """Report which addresses will be asked for admission; None if this machine needs none.

    Raises ``InvitationError``, ``KeystoreError``.
    """
    if config.join is None:
        return None
    from zmesh.node.real_environment import ENROL_TIMEOUT_S  # imports the network modules

    invitation = zmesh.security.parse_join_string(config.join)
    keystore = zmesh.security.Keystore(config.home, config.mesh or invitation.mesh)
    if keystore.is_member_by(invitation, now_ms()) and not keystore.may_enrol_again(now_ms()):
        return None
    addresses = list(invitation.addresses)
    line = (
        f"asking to be let into the mesh {invitation.mesh!r} (id {invitation.mesh_id}), for {ENROL_TIMEOUT_S:g} s at "
        f"most, at {', '.join(addresses)}"
    )
    fields = {"mesh": invitation.mesh, "mesh_id": invitation.mesh_id, "addresses": addresses}
    return Report("enrolling", [line], fields | {"timeout_s": ENROL_TIMEOUT_S})


# -- the prompt --------------------------------------------------------------------------------------------------------


@network_command("help", "print this list", in_shell=False)
async def show_help(context: CommandContext) -> Reports:
    yield Report("help", help_lines(), {"commands": help_lines()})


@network_command("quit", "leave the mesh and stop", in_shell=False)
async def leave_mesh(context: CommandContext) -> Reports:
    context.stop()
    yield Report("quit", ["leaving the mesh"])


_PROMPT_COMMANDS = {name: each for name, each in listed_commands().items() if each.run is not None}
_PROMPT_GROUPS = {
    name: text for name, text in GROUPS.items() if any(key.startswith(f"{name} ") for key in _PROMPT_COMMANDS)
}


async def run_line(context: CommandContext, line: str) -> Report | None:
    """Execute a line typed at the prompt. Returns one report, also for an error, or None for an empty line."""
    try:
        is_code = zmesh.security.parse_code(line) or (
            line[:1].isdigit() and any(each.is_open for each in context.join_requests)
        )
        parsed = parse_line(f"admit {line}" if is_code else line)
        if parsed is None:
            return None
        command, arguments = parsed
        if command.run is None or command.is_endless:
            advice = f"run 'zmesh {command.name}' in a shell"
            raise UsageError(f"{command.name!r} would block this prompt: {advice}")
        if command.files is not None:
            arguments["files"] = {name: await _read_at_the_prompt(name) for name in command.files(arguments)}
        with AuthorizedRequest(context.rights):
            found, shortfall = await _all_of(command.run(context, **arguments))
    except NetworkError as error:
        typed = line.encode(errors="surrogateescape").decode(errors="backslashreplace")
        return Report("error", [f"! {error}"], {"command": typed, "error": type(error).__name__, "text": str(error)})
    name = command.name.partition(" ")[0]
    lines = [line for report in found for line in report.lines] or ["nothing"]
    fields = [dict(report.fields) for report in found if report.event not in ("", UNREACHED)]
    listed_as = "found" if name in _PROMPT_GROUPS else command.listed_as
    result: dict[str, object] = {"command": name, **({listed_as: fields} if listed_as else fields[0])}
    if shortfall:
        lines.append(f"! {shortfall}")
        unreached = [dict(report.fields) for report in found if report.event == UNREACHED]
        result = {UNREACHED: unreached, **result, "incomplete": shortfall}
    return Report("result", lines, result)


async def _all_of(reports: Reports) -> tuple[list[Report], str]:
    """The reports of a command, and what it has left undone. Raises its other errors."""
    found: list[Report] = []
    try:
        async with contextlib.aclosing(reports):
            async for report in reports:
                found.append(report)
    except Incomplete as shortfall:
        return found, str(shortfall)
    return found, ""


async def _read_at_the_prompt(name: str) -> bytes:
    if name == "-":
        raise UsageError("standard input is this prompt: name a file, or run the command in a shell")
    return await asyncio.to_thread(read_input, name)


def parse_line(line: str) -> tuple[Command, dict[str, Any]] | None:
    """Parse a typed line into a command and its arguments; None for an empty line. Raises ``UsageError``."""
    check_utf_8(line)
    name, _, rest = line.strip().removeprefix("zmesh ").lstrip().partition(" ")  # pages show commands for a shell
    if not name:
        return None
    if name in _PROMPT_COMMANDS:
        command = _PROMPT_COMMANDS[name]
        is_quoted = command.files is not None or command.has_prompt_options
        arguments = _parse_quoted(command, rest) if is_quoted else _parse_words(command, rest.strip())
    elif name in _PROMPT_GROUPS:
        command, arguments = _parse_as_in_a_shell(name, rest.strip())
    elif name in COMMANDS:
        raise UsageError(f"{name!r} is not a command of this prompt: run 'zmesh {name}' in a shell")
    else:
        raise UsageError(f"unknown command {name!r}{nearest(name, _usages())}")
    if "text" in arguments:
        arguments["payload"] = arguments.pop("text").encode()
    return command, arguments


def _parse_words(command: Command, rest: str) -> dict[str, Any]:
    """Parse arguments without options. The last one takes the rest of the line, so that a sentence needs no quotes.

    Omitted optional arguments get the function's defaults.
    """
    positionals = [argument for argument in command.all_arguments() if not argument.name.startswith("-")]
    words = rest.split(maxsplit=max(0, len(positionals) - 1))
    usage = f"usage: {_usage(command)} ({command.help})"
    first = rest.partition(" ")[0]
    if first in [argument.name for argument in command.all_arguments() if argument.name.startswith("-")]:
        raise UsageError(f"{first} is for 'zmesh {command.name}' in a shell; {usage}")
    needed = [argument for argument in positionals if not argument.is_optional]
    if not len(needed) <= len(words) <= len(positionals):
        raise UsageError(usage)
    try:
        return {
            argument.parameter: [*map(argument.parse, word.split())] if argument.is_list else argument.parse(word)
            for argument, word in zip(positionals, words, strict=False)
        }
    except UsageError as error:
        raise UsageError(f"{error}; {usage}") from None


def _quoted_words(rest: str) -> list[str]:
    try:
        return shlex.split(rest)
    except ValueError:
        raise UsageError(
            "a quotation mark is not closed: put text with blanks or quotes between quotes of the other kind"
        ) from None


def _parse_quoted(command: Command, rest: str) -> dict[str, Any]:
    parser = Parser(prog=command.name, add_help=False)
    command.add_arguments(parser)
    return command.values(parser.parse_args(_quoted_words(rest)))


def _parse_as_in_a_shell(group: str, rest: str) -> tuple[Command, dict[str, Any]]:
    """Parse the words after a group's name as a shell command would, with options and quotes."""
    if not rest and group not in DEFAULTS:
        raise UsageError(f"usage: {group} COMMAND ({GROUPS[group]})")
    words = _quoted_words(rest)
    parser = Parser(prog=group, add_help=False)
    actions = parser.add_subparsers(dest="action", required=True)
    for name, command in _PROMPT_COMMANDS.items():
        if name.startswith(f"{group} "):
            command.add_arguments(actions.add_parser(name.removeprefix(f"{group} "), add_help=False))
    actions.metavar = "|".join(actions.choices)
    parsed = parser.parse_args(words)
    command = _PROMPT_COMMANDS[f"{group} {parsed.action}"]
    return command, command.values(parsed)


def _usage(command: Command) -> str:
    return " ".join([command.name, *(each.usage for each in command.all_arguments() if each.name[0] != "-")])


def _usages() -> dict[str, str]:
    """The usage of everything that can be typed, by its first word."""
    plain = {name: each for name, each in _PROMPT_COMMANDS.items() if " " not in name and not each.is_endless}
    return {name: _usage(each) for name, each in plain.items()} | {name: f"{name} COMMAND" for name in _PROMPT_GROUPS}


def help_lines() -> list[str]:
    """One line for each command of the prompt, below a line for its topic."""
    texts = {name: each.help for name, each in _PROMPT_COMMANDS.items()}
    texts |= {name: f"{text}, as 'zmesh {name}' does" for name, text in _PROMPT_GROUPS.items()}
    usages = _usages()
    width = max(map(len, usages.values())) + 2
    entries = {name: f"  {usage:<{width}}{texts[name]}" for name, usage in usages.items()}
    return [line for topic, lines in by_topic(entries).items() for line in (f"{topic}:", *lines)]


if __name__ == "__main__":
    sys.exit(main())
