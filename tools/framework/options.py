"""How the programs get their settings, and how commands are declared and parsed.

The settings classes hold the values from flags, environment variables and the configuration file. ``zmesh.base.config``
defines the flags.

A command can be run in a shell, as ``zmesh COMMAND``, or at the interactive prompt of ``zmesh-node``. The decorators
``network_command`` and ``disk_command`` add a ``Command`` to the table ``COMMANDS``. The parsers, the help and the
completion scripts are all built from that table.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn, Protocol, TypeVar, cast

import msgspec

from zmesh.base.config import (
    ALL_SETTINGS,
    PLAIN_SETTINGS,
    NetworkConfig,
    PresetName,
    Setting,
    ValueKind,
    chosen_elsewhere,
    count,
    endpoint_of,
    nearest,
    parse_address,
    positive,
)
from zmesh.base.version import __version__
from zmesh.errors import ConfigurationError, NetworkError, RequestTimeout, UsageError
from zmesh.tools.framework.console import Report

if TYPE_CHECKING:
    from zmesh import AgentNetwork
    from zmesh.security.keystore import Keystore


# A program waits this long for the other nodes of its machine, as ``join_network`` does for a seed.
LOCAL_NODES_S = 3.0


# -- settings ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class CommonSettings:
    """The settings that ``zmesh`` and ``zmesh-node`` share. None means the default of ``NetworkConfig``."""

    mesh: str | None = None
    home: Path | None = None
    bootstrap: tuple[str, ...] = ()
    discover: tuple[str, ...] = field(default=(), repr=False)  # The URLs may contain credentials.
    mdns: bool = True
    unix_sockets: bool = True
    tls: bool = False
    strong: str | None = field(default=None, repr=False)  # The URL may contain a password.
    preset: PresetName = "lan"
    json: bool = False
    log_level: str = "error"

    def network_config(self) -> NetworkConfig:
        """Build the ``NetworkConfig`` for these settings. Raises ``ConfigurationError``."""
        # ``PLAIN_SETTINGS`` stops ``NetworkConfig`` from reading environment variables. ``load_settings`` has already
        # read those that apply to this program. A client must not pick up variables that are meant for a node.
        names = ("mesh", "home", "bootstrap", "discover", "mdns", "unix_sockets", "tls", "strong", "preset")
        own = {name: getattr(self, name) for name in names}
        return NetworkConfig(**PLAIN_SETTINGS | own)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSettings(CommonSettings):
    """The settings of ``zmesh-node``."""

    name: str | None = None
    listen: str | None = None
    advertise: tuple[str, ...] = ()
    zone: str = ""
    voter: bool = True
    voter_count: int | None = None
    relay: bool = True
    join: str | None = field(default=None, repr=False)  # The join string is a secret.
    agent: tuple[str, ...] = ()
    workers: int | None = None
    reload: bool = False
    grace_period_s: float | None = None
    hang_timeout_s: float | None = None
    worker_memory_limit: int | None = None
    # By default (""), the node's own events are logged from INFO up, and other messages from WARNING up.
    log_level: str = ""
    http: str | None = None
    http_certificate: str | None = None
    http_key: str | None = None
    http_origin: tuple[str, ...] = ()
    zmq: str | None = None
    store_limit_bytes: int | None = None
    durable_limit_bytes: int | None = None
    durable_inbox_limit_bytes: int | None = None
    durable_dead_letter_limit_bytes: int | None = None
    durable_attempts: int | None = None
    durable_silence_s: float | None = None
    durable_takeover_s: float | None = None
    durable_absence_s: float | None = None

    @property
    def has_workers(self) -> bool:
        """Whether the node runs the user's code in supervised worker processes."""
        return self.workers is not None or self.reload

    def network_config(self) -> NetworkConfig:
        """Build the node's ``NetworkConfig``. Raises ``ConfigurationError``."""
        own = {field.name: getattr(self, field.name) for field in fields(self) if field.name.startswith("durable_")}
        own["grace_period_s"] = self.grace_period_s
        own["store_limit_bytes"] = self.store_limit_bytes
        own["hang_timeout_s"] = self.hang_timeout_s
        common = super().network_config()
        return common.with_changes(
            node_id=self.name,
            listen=self.listen,
            advertise=self.advertise,
            zone=self.zone,
            voter=self.voter,
            voter_count=self.voter_count,
            relay=self.relay,
            join=self.join,
            **{key: value for key, value in own.items() if value is not None},
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientSettings(CommonSettings):
    """The settings of ``zmesh``."""

    timeout: float = 10.0
    # This is the address on which this machine's nodes listen. ``zmesh`` uses only its host, and picks free ports.
    listen: str | None = None

    def network_config(self) -> NetworkConfig:
        """Build the client's ``NetworkConfig``. Raises ``ConfigurationError``."""
        config = CommonSettings.network_config(self).with_changes(client=True)
        if self.listen is None:
            return config
        host, _ = parse_address(self.listen)
        return config.with_changes(listen=endpoint_of(host, 0))


def load_settings[SettingsT: CommonSettings](
    kind: type[SettingsT],
    settings: Sequence[Setting],
    arguments: argparse.Namespace,
    environment: Mapping[str, str] = os.environ,
) -> SettingsT:
    """Collect the settings of a program from its flags, environment variables and the configuration file.

    Raises ``ConfigurationError``.
    """
    # ``chosen_elsewhere`` merges the three sources: a flag overrides a variable, which overrides the file.
    return kind(**cast("dict[str, Any]", chosen_elsewhere(settings, vars(arguments), environment)))


def keystore_of(config: NetworkConfig) -> Keystore:
    """Return this machine's keystore for the configured mesh."""
    from zmesh.security.keystore import Keystore

    return Keystore(config.home, config.mesh_name)


async def join_beside_local_nodes(network: AgentNetwork) -> None:
    """Join the mesh, even if another one answers, and give the running nodes of this machine a moment to answer.

    Every node dials those by itself. They must not be passed as seeds, or one that has just stopped would be reported.
    """
    config = network.config
    has_local_nodes = _has_local_nodes(config)
    await network.join_network(allow_other_mesh=True)
    if has_local_nodes:
        with suppress(RequestTimeout):
            await network.registry.table.wait_for_peer(max(LOCAL_NODES_S, config.effective_timings.least_wait_s))


def _has_local_nodes(config: NetworkConfig) -> bool:
    if config.mesh is None and config.join is not None:
        # The join string names the mesh, and has the addresses to wait for.
        return False
    keystore = keystore_of(config)
    return keystore.exists() and bool(keystore.running())


# -- the parser --------------------------------------------------------------------------------------------------------

NODE_PROGRAM = "zmesh-node"
# This maps commands that users know from other tools to their equivalents in zmesh.
_FOREIGN_COMMANDS = {
    "help": "zmesh --help",
    "version": "zmesh --version",
    **dict.fromkeys(("list", "ls", "nodes", "peers", "status"), "zmesh members"),
    **dict.fromkeys(("node", "run", "start", "up"), NODE_PROGRAM),
    "join": f"{NODE_PROGRAM} --join STRING",
    **dict.fromkeys(("sub", "subscribe"), "zmesh listen --group NAME"),
    **dict.fromkeys(("broadcast", "pub"), "zmesh publish GROUP TEXT"),
}
# These are the default subcommands, by command group: ``zmesh jobs`` runs ``zmesh jobs list``.
DEFAULTS = {"jobs": "list"}


class Parser(argparse.ArgumentParser):
    """An argparse parser that raises ``ConfigurationError`` for invalid arguments, instead of exiting.

    For an unknown command or argument, the error also says what the user has probably meant. All other errors are
    argparse's own. Each command has a parser of its own, whose ``prog`` is the command line up to there, such as
    "zmesh jobs".
    """

    def __init__(self, **keywords: Any) -> None:
        # Forbid abbreviated flags: a script that uses one could break when a later release adds a similar flag.
        super().__init__(allow_abbrev=False, formatter_class=argparse.RawDescriptionHelpFormatter, **keywords)
        # argparse does not list a parser's arguments, so ``add_flags`` and ``Argument.add_to`` record them here.
        self.declared: list[argparse.Action] = []
        self._commands: argparse.Action | None = None
        if self.add_help:
            self.add_argument("--version", action="version", version=f"zmesh-agents {__version__}")

    def add_subparsers(self, **keywords: Any) -> Any:
        """Add the argument that selects a command."""
        self._commands = super().add_subparsers(**keywords)
        return self._commands

    def error(self, message: str) -> NoReturn:
        """Raise the message as a ``ConfigurationError``."""
        advice = f" ('{self.prog} --help' lists all)" if self.add_help else ""
        raise ConfigurationError(f"{message}{advice}")

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Parse the arguments. Unlike argparse, reject an unknown argument, and suggest a correction."""
        words = self._with_default_command(sys.argv[1:] if args is None else list(args))
        if self._commands is not None:
            self._check_command(words, list(self._commands.choices or ()))
        arguments, unknown = super().parse_known_args(words, namespace)
        # argparse stops filling a positional list at the first option, and treats the words after that as unknown.
        list_action = self._positional_list()
        if list_action is not None:
            while unknown and not unknown[0].startswith("-"):
                value = self._convert(list_action, unknown.pop(0))
                setattr(arguments, list_action.dest, [*getattr(arguments, list_action.dest), value])
        if unknown:
            self._refuse_unknown_option(unknown[0])
            self.error(f"unknown argument {unknown[0]!r}{self._positional_hint(unknown[0])}")
        return arguments, unknown

    def _with_default_command(self, words: list[str]) -> list[str]:
        """Insert the group's default command if none is named: ``jobs --count 5`` means ``jobs list --count 5``."""
        default_command = DEFAULTS.get(self.prog.removeprefix("zmesh "))
        if default_command is None:
            return words
        names_command = bool(words) and not words[0].startswith("-")
        asks_for_help = bool(words) and words[0] in ("-h", "--help")
        return words if names_command or asks_for_help else [default_command, *words]

    def _check_command(self, words: list[str], commands: list[str]) -> None:
        """Raise ``ConfigurationError``, with a hint, if the command or an option before it is unknown."""
        with_value = [name for action in self.declared if action.nargs != 0 for name in action.option_strings]
        remaining = iter(words)
        for word in remaining:
            if word in commands or word in ("-h", "--help", "--version"):
                return
            if not word.startswith("-"):
                self.error(f"unknown command {word!r}{self._command_hint(word, commands)}")
            self._refuse_unknown_option(word)
            if word in with_value:
                next(remaining, None)

    def _command_hint(self, word: str, commands: list[str]) -> str:
        if word in _FOREIGN_COMMANDS and self.prog == "zmesh":
            return f"; use '{_FOREIGN_COMMANDS[word]}' instead"
        # ``admit`` is named explicitly, because it is missing from ``COMMANDS`` until ``node_prompt.py`` is imported.
        if word in (*COMMANDS, "admit") and self.prog == "zmesh":
            return f"; that command is only available at the prompt of '{NODE_PROGRAM}'"
        # This case is a shell-only command that was typed at the node's prompt.
        if f"{self.prog} {word}" in COMMANDS:
            return f": run 'zmesh {self.prog} {word}' in a shell"
        return nearest(word, commands)

    def _positional_list(self) -> argparse.Action | None:
        """The command's positional argument that takes any number of words, if it has one."""
        return next((action for action in self.declared if action.nargs == "*" and not action.option_strings), None)

    def _convert(self, action: argparse.Action, word: str) -> Any:
        try:
            return action.type(word) if callable(action.type) else word
        except argparse.ArgumentTypeError as error:
            self.error(f"argument {action.metavar}: {error}")

    def _refuse_unknown_option(self, argument: str) -> None:
        """Raise ``ConfigurationError``, with a hint, if the argument is an option that this parser does not have."""
        flag = argument.partition("=")[0]
        known = [name for action in self.declared for name in action.option_strings]
        if self.add_help:
            known += ["-h", "--help", "--version"]
        if not flag.startswith("-") or flag == "-" or flag in known:
            return
        if flag in [setting.flag for setting in ALL_SETTINGS]:
            other_program = "zmesh" if self.prog == NODE_PROGRAM else NODE_PROGRAM
            advice = f"; it is an option of '{other_program}'"
        else:
            # ``nearest`` returns "; did you mean ...?", or lists all known words if none is close.
            advice = nearest(flag, known)
            if "did you mean" not in advice and self._takes_free_text():
                advice = ": put -- before an argument that starts with -"
        self.error(f"unknown argument {flag!r}{advice}")

    def _takes_free_text(self) -> bool:
        """Whether the command has an argument for arbitrary text, which may contain spaces or begin with a dash."""
        return any(action.metavar in ("TEXT", "VALUE") for action in self.declared)

    def _positional_hint(self, word: str) -> str:
        """Return the hint for an unexpected positional argument."""
        if self.prog == NODE_PROGRAM:
            is_join_string = word.startswith("zmesh1.")
            if word == "join" or is_join_string:
                return f": to join a mesh, write '{NODE_PROGRAM} --join STRING'"
            return f": run commands with 'zmesh', or at the prompt of '{NODE_PROGRAM}'"
        general = {setting.key for setting in ALL_SETTINGS}
        options = [action for action in self.declared if action.option_strings and action.dest not in general]
        own = [option.option_strings[0] for option in options]
        advice = [f"options are {', '.join(own)}"] if own else []
        if self._takes_free_text():
            advice.insert(0, "quote arguments that contain spaces")
        return f"; {', and '.join(advice)}" if advice else f": '{self.prog}' takes only options"


def add_flags(parser: Parser, settings: Sequence[Setting], *, title: str = "") -> None:
    """Add a flag for each setting. The help text also shows the setting's environment variable and config file key.

    With a ``title``, the help lists these flags in a section of their own.
    """
    section = parser.add_argument_group(title) if title else parser
    for setting in settings:
        sources = f"{setting.variable}, {setting.key}" if setting.in_file else setting.variable
        options: dict[str, Any]
        if setting.kind is ValueKind.SWITCH:
            options = {"action": argparse.BooleanOptionalAction}
        else:
            options = {
                "action": "append" if setting.kind is ValueKind.LIST else "store",
                "metavar": setting.metavar or "|".join(setting.choices) or setting.key.upper(),
            }
        action = section.add_argument(
            setting.flag, dest=setting.key, default=argparse.SUPPRESS, help=f"{setting.help} [{sources}]", **options
        )
        parser.declared.append(action)


# -- declaring arguments and commands ----------------------------------------------------------------------------------


def check_utf_8(text: str) -> str:
    """Return a command-line argument unchanged. Raises ``UsageError`` if it is not valid UTF-8."""
    try:
        text.encode()
    except UnicodeEncodeError as error:
        shown = text.encode(errors="surrogateescape").decode(errors="backslashreplace")
        raise UsageError(
            f"character {error.start + 1} of {shown!r:.200} is not valid UTF-8: set your terminal or program to UTF-8"
        ) from None
    return text


class _ArgumentGroup(Protocol):
    """A group of a parser's arguments. argparse has no public name for its class."""

    def add_argument(self, name: str, /, **options: Any) -> argparse.Action: ...


class Argument(msgspec.Struct, frozen=True):
    """A positional argument or an option of a command. An option's name starts with a dash.

    The interactive prompt of ``zmesh-node`` normally treats options as plain text. It parses them only for subcommands,
    and for commands that set ``has_prompt_options``.
    """

    name: str
    help: str
    metavar: str = ""
    # This function converts the argument's text, and raises ``NetworkError`` if the text is invalid.
    parse: Callable[[str], Any] = check_utf_8
    # These are keyword arguments for ``ArgumentParser.add_argument``, such as ``nargs``, not command-line options.
    options: Mapping[str, Any] = {}

    @property
    def parameter(self) -> str:
        """The name of the parameter through which the command's function receives this argument."""
        return str(self.options.get("dest", self.name.lstrip("-").replace("-", "_")))

    @property
    def is_optional(self) -> bool:
        """Whether this positional argument may be omitted."""
        return self.options.get("nargs") in ("?", "*")

    @property
    def is_list(self) -> bool:
        """Whether the argument accepts multiple values."""
        return self.options.get("nargs") in ("*", "+")

    @property
    def usage(self) -> str:
        """The argument as the usage line shows it, such as ``[NAME...]``."""
        text = f"{self.metavar}..." if self.is_list else self.metavar
        return f"[{text}]" if self.is_optional else text

    def add_to(self, parser: Parser, group: _ArgumentGroup | None = None) -> None:
        """Add the argument to a parser, or to one of its groups."""
        given = dict(self.options)
        # An argument without a metavar, such as a switch, is not converted by ``parse``.
        if self.metavar:
            given |= {"metavar": self.metavar, "type": self._parse_for_argparse}
        # Commands mark an optional positional argument with ``required=False``, because argparse mishandles nargs="?"
        # after an option. ``add_argument`` rejects ``required`` for a positional argument, so set it on the action.
        is_required = given.pop("required", None)
        action = (group or parser).add_argument(self.name, help=self.help, **given)
        parser.declared.append(action)
        if is_required is not None:
            action.required = is_required

    def _parse_for_argparse(self, text: str) -> Any:
        try:
            return self.parse(text)
        except NetworkError as error:
            raise argparse.ArgumentTypeError(str(error)) from None


Reports = AsyncGenerator[Report]


class NodeIsRunning(UsageError):
    """A command needs files that a running node has locked."""

    def __init__(self, node_id: str, text: str) -> None:
        super().__init__(text)
        self.node_id = node_id


class Command(msgspec.Struct, frozen=True):
    """A command of the CLI. The name of a subcommand includes its group, as in ``state get``.

    Up to four functions implement a command. ``zmesh`` tries those that exist in this order:

    1. ``on_disk(settings, **arguments)`` uses only this machine's files. It returns None if it needs the mesh.
    2. ``run(context, **arguments)`` uses the mesh. It is the only function that the prompt of ``zmesh-node`` calls.
    3. ``in_node(context, **arguments)`` takes the place of ``run`` in a command that the prompt does not offer. A node
       also calls it if ``on_disk`` has failed because that very node has locked the files.
    4. ``alone(settings, **arguments)`` is the fallback if no node answers.
    """

    name: str
    help: str
    # The arguments in an inner tuple are mutually exclusive.
    arguments: tuple[Argument | tuple[Argument, ...], ...] = ()
    run: Callable[..., Reports] | None = None
    on_disk: Callable[..., Iterable[Report] | None] | None = None
    in_node: Callable[..., Reports] | None = None
    alone: Callable[..., Iterable[Report]] | None = None
    # This is the JSON key for the command's list of results, at the prompt of ``zmesh-node``. Leave it empty if the
    # command has only one result.
    listed_as: str = ""
    # If this is false, the command exists only at the prompt of ``zmesh-node``.
    in_shell: bool = True
    # If set, the command also accepts its options at the prompt of ``zmesh-node``, and not only in a shell.
    has_prompt_options: bool = False
    # If set, only a running node of this machine can execute the command. ``zmesh`` does not join the mesh to run it.
    needs_node: bool = False
    # This function takes the parsed arguments, and returns the names of the command's input files. The CLI reads those
    # files itself, because the command may run in another process. ``run`` receives the contents in its ``files``
    # parameter, keyed by file name.
    files: Callable[[Mapping[str, Any]], Iterable[str]] | None = None
    # If set, the command runs until it is interrupted. It would block the prompt of ``zmesh-node``, so it is not
    # allowed there.
    is_endless: bool = False
    # This function takes the parsed arguments, and whether the output is JSON. It returns further arguments to set. For
    # example, ``listen`` turns on ``--lossless`` if a script seems to read its output.
    implied: Callable[[Mapping[str, Any], bool], Mapping[str, Any]] | None = None

    def all_arguments(self) -> Iterator[Argument]:
        """Yield all arguments, including those in mutually exclusive groups."""
        for entry in self.arguments:
            if isinstance(entry, tuple):
                yield from entry
            else:
                yield entry

    def parameters(self) -> set[str]:
        """Return the parameter names of the command's function."""
        return {argument.parameter for argument in self.all_arguments()}

    def add_arguments(self, parser: Parser) -> None:
        """Add the arguments to an argparse parser."""
        for each in self.arguments:
            if isinstance(each, tuple):
                exclusive = parser.add_mutually_exclusive_group()
                for one in each:
                    one.add_to(parser, exclusive)
            else:
                each.add_to(parser)

    def values(self, parsed: argparse.Namespace, *, as_json: bool = False) -> dict[str, Any]:
        """Convert argparse's result to keyword arguments for the command's function."""
        given = {argument.parameter: getattr(parsed, argument.parameter) for argument in self.all_arguments()}
        return given if self.implied is None else {**given, **self.implied(given, as_json)}


# -- common types of arguments -----------------------------------------------------------------------------------------


def parse_as[T](parse: Callable[[str], T], expected: str) -> Callable[[str], T]:
    """Wrap ``parse`` so that a ``ValueError`` becomes a ``UsageError``. ``expected`` describes valid input."""

    def parsed(text: str) -> T:
        try:
            return parse(text)
        except ValueError:
            raise UsageError(f"{text!r} is not {expected}") from None

    return parsed


_UNITS = {
    "weeks": "w|weeks?",
    "days": "d|days?",
    "hours": "h|hours?",
    "minutes": "m|min|minutes?",
    "seconds": "s|sec|seconds?",
    "milliseconds": "ms",
}
_DURATION = "".join(rf"(?:(?P<{name}>[\d.]+) ?(?:{spellings}) ?)?" for name, spellings in _UNITS.items())


def duration(text: str) -> timedelta:
    """Parse a duration with units, such as ``90m``, ``1h30m`` or ``2 days``. Raises ``ValueError``."""
    found = re.fullmatch(_DURATION, text.strip())
    # Every unit is optional, so the pattern also matches "". ``lastgroup`` is None in that case.
    if found is None or found.lastgroup is None:
        raise ValueError(text)
    try:
        return timedelta(**{name: float(number) for name, number in found.groupdict("0").items()})
    except OverflowError:
        raise ValueError(text) from None


def _seconds(text: str) -> float:
    has_unit = text.rstrip()[-1:].isalpha()
    return positive(duration(text).total_seconds() if has_unit else text)


seconds = parse_as(_seconds, f"{ValueKind.SECONDS.value}, or a time such as 90m, 2h or 7d")
whole_number = parse_as(count, ValueKind.COUNT.value)
SWITCH = {"action": "store_true"}
LIST_ALL = Argument("--all", "list everything, instead of summarizing a large mesh", options=SWITCH | {"dest": "every"})

# -- the table of commands ---------------------------------------------------------------------------------------------

# Modules add their commands to this table when they are imported.
COMMANDS: dict[str, Command] = {}
# This groups the top-level commands by topic. The help and the manual list them in this order.
TOPICS = {
    "everyday": ("functions", "call", "jobs", "members", "agents", "invite", "doctor"),
    "messages": (
        "send",
        "request",
        "publish",
        "listen",
        "topics",
        "say",
        "join",
        "leave",
        "why",
        "dead-letters",
        "replay",
        "purge",
    ),
    "shared state": ("state", "raft"),
    "machines": (
        "machines",
        "role",
        "admit",
        "revoke",
        "reinstate",
        "revoked",
        "forget",
        "drain",
        "maintenance",
        "authority",
        "init",
    ),
    "access control": ("policy", "token", "tokens", "renew-token", "revoke-token", "certificate", "audit"),
    "stored data": ("backup", "restore", "encrypt"),
    "monitoring": ("top", "events", "losses", "ping", "bench", "ready", "report"),
    "other": ("mcp", "completion", "help", "quit"),
}
# This has the help text of each group of subcommands.
GROUPS = {
    "jobs": "list, inspect, answer, cancel, retry and unblock jobs",
    "dead-letters": "list, show, replay or purge dead letters: durable messages that handlers could not process",
    "state": "read, write and watch shared state",
    "audit": "search, export and verify the audit log",
    "policy": "manage the access policy",
    "authority": "manage the mesh's certificate authority (CA): list, delegate, back up and restore it",
    "raft": "manage the Raft store and its voters",
}

RunT = TypeVar("RunT", bound=Callable[..., Reports])
OnDiskT = TypeVar("OnDiskT", bound=Callable[..., Iterable[Report] | None])


def listed_commands() -> dict[str, Command]:
    """Return ``COMMANDS`` in the order of ``TOPICS``, regardless of the order in which modules were imported."""
    first_words = [word for words in TOPICS.values() for word in words]
    positions = {word: position for position, word in enumerate(first_words)}
    listed = sorted(COMMANDS.values(), key=lambda command: positions[command.name.partition(" ")[0]])
    return {command.name: command for command in listed}


def by_topic[T](items: Mapping[str, T]) -> dict[str, list[T]]:
    """Group items by help topic. Each key of ``items`` is the name of a top-level command."""
    arranged = {topic: [items[word] for word in words if word in items] for topic, words in TOPICS.items()}
    return {topic: found for topic, found in arranged.items() if found}


def network_command(
    name: str, text: str, *arguments: Argument | tuple[Argument, ...], **more: Any
) -> Callable[[RunT], RunT]:
    """Register the decorated function as a command that uses the mesh. Keyword arguments are passed to ``Command``."""

    def add(run: RunT) -> RunT:
        COMMANDS[name] = Command(name, text, arguments, run, **more)
        return run

    return add


def disk_command(
    name: str, text: str, *arguments: Argument | tuple[Argument, ...], **more: Any
) -> Callable[[OnDiskT], OnDiskT]:
    """Register the decorated function as a command that works on this machine's files."""

    def add(on_disk: OnDiskT) -> OnDiskT:
        COMMANDS[name] = Command(name, text, arguments, on_disk=on_disk, **more)
        return on_disk

    return add
