"""``zmesh`` when no running node executes the command: it parses the command line, and runs the command itself.

``main.py`` calls this module if it could not pass the command to a running node. A command first tries this machine's
files (``Command.on_disk``). If those are not enough, the program joins the mesh as a client, runs the command, and
leaves.

The commands are in ``commands/`` and ``admin/``. docs/reference/command-line.md describes their usage.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import shutil
import sys
import textwrap
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import zmesh
import zmesh.tools.admin.authority
import zmesh.tools.admin.backup
import zmesh.tools.admin.invitations
import zmesh.tools.admin.machines
import zmesh.tools.admin.policy
import zmesh.tools.admin.raft
import zmesh.tools.admin.token  # these modules are imported for their commands
import zmesh.tools.commands.completion
import zmesh.tools.commands.dead_letters
import zmesh.tools.commands.doctor
import zmesh.tools.commands.functions
import zmesh.tools.commands.jobs
import zmesh.tools.commands.mcp
import zmesh.tools.commands.members
import zmesh.tools.commands.messages
import zmesh.tools.commands.monitoring
import zmesh.tools.commands.state
import zmesh.tools.commands.state_files
from zmesh.base.config import CLIENT_SETTINGS, LISTEN, NetworkConfig
from zmesh.base.model import now_ms
from zmesh.errors import ConfigurationError, Refused, UnknownAgent
from zmesh.tools.admin.audit import audited
from zmesh.tools.framework.command_socket import describe_unresponsive_node
from zmesh.tools.framework.console import (
    Console,
    ExitCode,
    NoSuchMessage,
    Report,
    logging_to,
    output_lost,
    read_input,
    run_program,
)
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.framework.options import (
    GROUPS,
    ClientSettings,
    Command,
    Parser,
    Reports,
    add_flags,
    by_topic,
    keystore_of,
    listed_commands,
    load_settings,
)
from zmesh.tools.framework.terminal import StopRequest, cancel_and_wait, stop_on_signals

if TYPE_CHECKING:
    from zmesh import AgentNetwork, Incident

_PURPOSE = "Create a mesh of agents, inspect it, and talk to its agents.\n'zmesh COMMAND --help' describes a command."
_HELP_COLUMN = 16
# These commands work while a node of another version runs on this machine, because an upgrade may need them.
_WORK_BESIDE_OTHER_VERSIONS = ("backup", "completion", "doctor", "restore")
_EPILOG = (
    "Each setting can be given by its flag, by an environment variable, or by a key in the TOML file of --config. The "
    "last\ntwo are shown in brackets. A flag overrides the variable, and the variable overrides the file.\n\nexit "
    "codes: 0 success; 1 failure, such as a timeout; 2 invalid usage, configuration or key directory; 3 refused "
    "by\nthe mesh; 4 no node responded, or no such agent, key or job; 5 partial success (not on all nodes, "
    "or\nincomplete); 130 interrupted."
)


def main(argv: Sequence[str] | None = None, *, mismatch: str = "") -> int:
    """Run ``zmesh``. ``argv`` does not include the program's name. Returns the exit code.

    ``mismatch`` describes this machine's running node if that runs another version of zmesh.
    """
    return run_program("zmesh", lambda: _main(argv, mismatch))


def _main(argv: Sequence[str] | None, mismatch: str) -> int:
    parsed = shell_parser().parse_args(argv)
    command: Command = parsed.chosen
    if mismatch and command.name not in _WORK_BESIDE_OTHER_VERSIONS:
        raise ConfigurationError(mismatch)
    settings = load_settings(ClientSettings, (*CLIENT_SETTINGS, LISTEN), parsed)
    arguments = command.values(parsed, as_json=settings.json)
    console = Console(sys.stdout, as_json=settings.json, lost=output_lost)
    with audited(command.name, settings, arguments):
        return _run(command, settings, console, arguments)


def _run(command: Command, settings: ClientSettings, console: Console, arguments: dict[str, Any]) -> int:
    """Run a command from this machine's files if possible, or else as a client. Returns the exit code.

    ``Command`` has up to four implementations. ``on_disk`` returns None if it needs the mesh. ``run`` uses the mesh,
    and ``in_node`` replaces it in commands that a node's prompt does not offer. ``alone`` is the fallback if no node
    answers.
    """
    reports = command.on_disk(settings, **arguments) if command.on_disk is not None else None
    run = command.run or command.in_node
    if reports is not None or run is None:
        return _show_all(command, console, reports or ())
    if command.needs_node:
        config = settings.network_config()
        early_clock = keystore_of(config).describe_early_clock(now_ms())
        if early_clock:
            raise NoNodeAnswered(f"no node of this machine can join until the clock is set: {early_clock}")
        silence = describe_unresponsive_node(config)
        raise NoNodeAnswered(
            silence or "no node of this mesh is running on this machine, or it has not joined yet: start 'zmesh-node'"
        )
    _read_inputs(command, arguments)
    # With --lossless, the user wants publishers to wait for this command.
    only_watches = command.is_endless and not arguments.get("lossless")
    try:
        with logging_to(console, settings.log_level), stop_on_signals() as stop:
            is_done = zmesh.run(_run_as_client(settings, console, partial(run, **arguments), stop, only_watches))
    except NoNodeAnswered:
        if command.alone is None:
            raise
        return _show_all(command, console, command.alone(settings, **arguments))
    # An interruption is the normal end of an endless command, such as ``listen``. It leaves any other one unfinished.
    return ExitCode.OK if is_done or command.is_endless else ExitCode.INTERRUPTED


def _read_inputs(command: Command, arguments: dict[str, Any]) -> None:
    """Add the command's payload and the contents of its files to ``arguments``.

    This happens before joining, so that the mesh does not wait for a user who is still typing.
    """
    text = arguments.pop("text", None)
    if text == "-":
        arguments["payload"] = sys.stdin.buffer.read()
    elif text is not None:
        # ``surrogateescape`` restores the original bytes of an argument that was not UTF-8.
        arguments["payload"] = text.encode(errors="surrogateescape")
    if command.files is not None:
        arguments["files"] = {name: read_input(name) for name in dict.fromkeys(command.files(arguments))}


def _show_all(command: Command, console: Console, reports: Iterable[Report]) -> int:
    try:
        for report in reports:
            _show(console, report)
    except KeyboardInterrupt:
        if not command.is_endless:
            raise
    return ExitCode.OK


def _show(console: Console, report: Report) -> None:
    """Print a report. If it says that the command has found nothing, fail with its first line as the error."""
    if console.as_json or not report.is_failure:
        console.report(report)
    if report.is_failure:
        raise NoSuchMessage(report.lines[0])


def shell_parser() -> Parser:
    """Create the parser for the command line of ``zmesh``."""
    parser = Parser(prog="zmesh", usage="zmesh [OPTION...] COMMAND ...", description=_overview(), epilog=_EPILOG)
    add_flags(parser, CLIENT_SETTINGS)  # these flags may also stand before the command
    first = parser.add_subparsers(
        prog="zmesh", dest="command", required=True, metavar="COMMAND", help=argparse.SUPPRESS
    )
    # A command such as "jobs list" is in the group "jobs". Commands of one word are in the group "".
    groups = {"": first}
    for command in listed_commands().values():
        if not command.in_shell:
            continue
        group, _, name = command.name.rpartition(" ")
        if group not in groups:
            added = groups[""].add_parser(group, help=GROUPS[group], description=GROUPS[group], epilog=_EPILOG)
            groups[group] = added.add_subparsers(dest="action", required=True, metavar="COMMAND")
        added = groups[group].add_parser(name, help=command.help, description=command.help, epilog=_EPILOG)
        command.add_arguments(added)
        # The "state" commands have a switch --strong of their own, so leave out the setting with that name.
        settings = [each for each in CLIENT_SETTINGS if (group, each.key) != ("state", "strong")]
        add_flags(added, settings, title="options for all commands")
        added.set_defaults(chosen=command)
    return parser


def _overview() -> str:
    """The commands by topic. argparse can only print them as one list."""
    texts = {name: each.help for name, each in listed_commands().items() if each.in_shell} | GROUPS
    width = max(shutil.get_terminal_size().columns - 2, 2 * _HELP_COLUMN)
    entries = {
        name: textwrap.fill(
            text, width, initial_indent=f"  {name}".ljust(_HELP_COLUMN), subsequent_indent=" " * _HELP_COLUMN
        )
        for name, text in texts.items()
    }
    topics = ["\n".join([f"{topic}:", *found]) for topic, found in by_topic(entries).items()]
    return "\n\n".join([_PURPOSE, *topics])


async def _run_as_client(
    settings: ClientSettings,
    console: Console,
    run: Callable[[CommandContext], Reports],
    stop: StopRequest,
    only_watches: bool,
) -> bool:
    """Join as a client, run one command, and leave.

    ``only_watches`` is true for an endless command whose slow output must not hold up other nodes.
    Returns whether the command finished before the program was stopped.
    """

    async def act() -> bool:
        async with joined(settings.network_config(), settings.timeout) as network:
            context = CommandContext(network, settings.timeout, console.report)
            async with contextlib.aclosing(run(context)) as reports:
                async for report in reports:
                    if only_watches:
                        # A blocked pipe must not block the event loop, because other nodes would wait for this one.
                        await asyncio.to_thread(_show, console, report)
                    else:
                        _show(console, report)
        return True

    stop.attach()
    # If a signal arrives first, ``unless_set`` cancels the command and returns None.
    return await stop.unless_set(act()) or False


# These kinds of incidents explain why a command has met no node.
REFUSAL_KINDS: Final = (
    "refused_by_peer",
    "refused_certificate",
    "foreign_mesh",
    "not_dialled",
    "wrong_version",
    "copied_machine",
)
# After a node of another version has answered, one of this version gets at most this long to answer too.
MISMATCH_CHECK_S: Final = 2.0


class NoNodeAnswered(UnknownAgent):
    """No node of the mesh answered."""


@contextlib.asynccontextmanager
async def joined(config: NetworkConfig, timeout_s: float) -> AsyncIterator[AgentNetwork]:
    """Join the mesh, and yield the network once it has met a node.

    Raises ``NoNodeAnswered``, or ``Refused`` if the nodes refused this one.
    """
    network = zmesh.AgentNetwork(config)
    refusals: list[Incident] = []
    watching = asyncio.create_task(_watch_refusals(network, refusals))
    try:
        has_peer = await _join_and_wait_for_peer(network, timeout_s, refusals)
        if not has_peer:
            raise _join_error(config, timeout_s, refusals)
        yield network
    finally:
        await network.leave_network()
        await cancel_and_wait(watching)


def _join_error(config: NetworkConfig, timeout_s: float, refusals: Sequence[Incident]) -> NoNodeAnswered | Refused:
    """Return the error that best explains why no node was found."""
    for refusal in refusals:
        if refusal.kind in (zmesh.IncidentKind.NOT_DIALLED, zmesh.IncidentKind.COPIED_MACHINE):
            return NoNodeAnswered(refusal.reason)
        # ``REFUSED_CERTIFICATE`` means that this client has refused a peer, so it is only added as a hint below.
        if refusal.kind != zmesh.IncidentKind.REFUSED_CERTIFICATE:
            return Refused(refusal.reason)

    unresponsive = describe_unresponsive_node(config)
    if unresponsive:
        return NoNodeAnswered(unresponsive)
    text = (
        f"no node of the mesh {config.mesh_name!r} responded within {timeout_s:g} s: start 'zmesh-node' "
        "on this machine, or pass a node's address with --bootstrap tcp://HOST:PORT"
    )
    if refusals:
        text += f" ({refusals[-1].reason})"
    return NoNodeAnswered(text)


async def _watch_refusals(network: AgentNetwork, refusals: list[Incident]) -> None:
    """Collect the incidents that explain why no node was found, such as a wrong clock."""
    async for incident in network.incidents():
        if incident.kind in REFUSAL_KINDS:
            refusals.append(incident)


async def _join_and_wait_for_peer(network: AgentNetwork, timeout_s: float, refusals: Sequence[Incident]) -> bool:
    """Return whether a node was met. The wait ends early if a node of another version has answered, and no other."""
    try:
        async with asyncio.timeout(timeout_s):
            await network.join_network()
            table = network.registry.table
            while not await table.wait_at_most(lambda: len(table.records_up()) > 1, MISMATCH_CHECK_S, "no peer is up"):
                if any(refusal.kind == zmesh.IncidentKind.WRONG_VERSION for refusal in refusals):
                    return False
    except TimeoutError:
        return False
    return True


if __name__ == "__main__":
    sys.exit(main())
