"""Write the API reference, ``docs/reference/``, and the lists in ``docs/commands.md`` from the source: ``make docs``.

griffe finds the names, their docstrings and their lines. A field of zmesh is explained by the comment beside or above
it, which ready-made renderers leave out. Defaults come from the imported objects, since the source names constants.
"""

from __future__ import annotations

import argparse
import dataclasses
import enum
import importlib
import inspect
import re
import sys
import tokenize
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, Final

import griffe
import msgspec

import zmesh.tools.cli  # noqa: F401 - it imports all modules that have commands
from zmesh.base import config
from zmesh.tools import node
from zmesh.tools.framework import options
from zmesh.tools.framework.options import Argument, Command

ROOT: Final = Path(__file__).parents[1]
PAGES: Final = ROOT / "docs" / "reference"
LINE: Final = 100  # a longer signature has a line for each parameter
KIB: Final = 1024
MIB: Final = 1024 * KIB

LAZY: Final = ("zmesh", "zmesh.security")  # their names are in a module ``api``

# What each page has, in the order in which one learns it. A name with a dot is that of a base class, which users do not
# import. Public names that are in no list stand at the end of their page.
TOPICS: Final[Mapping[str, Mapping[str, str]]] = {
    "zmesh": {
        "A node of the mesh": "AgentNetwork NetworkConfig Timings run event_loop_name NetworkInfo Statistics "
        "Durations NodeActivity Unfinished AuthorityMember DialCheck NearbyMesh JoinRequest Incident IncidentKind",
        "Functions": "FunctionInfo pack unpack",
        "Jobs": "Job JobStatus JobState JobStep Jobs JobCounts",
        "Functions without asyncio": "connect BlockingClient BlockingRemote BlockingRemoteStream BlockingNamedRemote "
        "BlockingJob",
        "Agents and messages": "Agent AgentMessage Capability Choice MessagePriority MessageType Overflow HealthCheck "
        "Receipt MessageState Retention MissedMessages",
        "Requests and streams": "RequestOptions Stream Progress resumable without_deadline",
        "Durable messages": "once DeadLetter StoredDeadLetters",
        "Who is there": "Registry RegistryView RegistryEvent RegistryEventKind NodeInfo NodeStatus AgentNode RouteInfo",
        "What became of a message": "Explanation NodeAccount why_in_journal Loss LossCause",
        "Shared state": "State ConsistencyLevel zmesh.state.values.Shared Counter Flag Register MultiRegister "
        "SharedSet SharedMap Document Resolution DistributedState",
        "Strong keys": "StrongValue KeyValue Transaction Fence StrongStatus StrongMember",
        "Locks, elections and work done once": "Coordination MeshStatus MissingNode Holder Lock Election ElectedLeader "
        "Singleton KeyedAgents KeyedAgent",
        "Copies of a stopped node's files": "back_up_state restore_state back_up_strong_state restore_strong_state "
        "JournalLoss",
    },
    "zmesh.errors": {
        "Errors": "NetworkError UsageError ConfigurationError AddressInUse KeystoreError InvitationError NotJoined "
        "UnknownAgent UnknownFunction InvalidArguments "
        "AgentExists MessageTooLarge JournalError PeerError PeerLost RequestTimeout MinorityPartition "
        "LockLost ConcurrentWrites MailboxFull HandlerFailed MessageFailed MessageRefused Refused ProtocolViolation "
        "InternalError check",
    },
    "zmesh.patterns": {},  # by module, in the order of docs/patterns/README.md
    "zmesh.testing": {
        "Programs in a simulation": "Simulation Place direct program CoroutineProcess",
        "A subject of your own, and its scenarios": "Subject Settings Draw Fault Scenario Outcome assert_holds "
        "run_trial shrink Shrunk draw_scenario names_of Begin",
        "Hosts and processes": "World Host Process Machine MachineProcess Stream Checker Clock Disk DiskFile "
        "DiskConditions WorldStatistics",
        "The network": "Rule between EVERYONE Conditions Delay LAN",
        "Failures": "SimulationFailure SafetyViolation LivenessFailure",
        "Looking into a running node": "inspect_node NodeSnapshot MailboxSnapshot QueueSnapshot GroupsSnapshot "
        "StateSnapshot",
        "Randomness": "stream derive_seed",
    },
    "zmesh.gateway": {"The mesh by HTTP": "app Limits"},
    "zmesh.security": {
        "The keys of a machine": "Keystore StateFiles RunningNode IdentityLock Identity NodeKeys default_node_name "
        "fingerprint_of RENEW_AHEAD_MS StoredNode EncryptedFiles",
        "Letting machines in": "Authority parse_join_string Invitation parse_code make_request EnrolRequest "
        "EnrolAnswer open_answer Enrolment IssuedCertificate",
        "Certificates and signatures": "Verifier VerifiedCertificate CertificateRefused RefusalReason StatementSigner "
        "BroadcastSigner Unsealed WebAuthority",
        "Taking machines out, and sharing the authority": "Administration Outcome UnknownNode Ruling Standing "
        "revocations key_label Rulings AuthorityPart",
        "Who may do what": "read_policy compare_policies "
        "Policy Party Grant Act ask_policy parse_sentence is_named PolicySentence "
        "PolicyAnswer PolicyError PolicyProblem PolicyStatus NodePolicy Refusal PolicyOrder Actor",
        "The audit log": "AuditFiles AuditEntry AuditEvent AuditVerdict AuditProblem acting_user note_at_once "
        "AuditQuery AuditFindings LogEnd LineBox",
        "Callers of the gateway": "Tokens Token",
        "Names of the first release": "BroadcastSeal Claim Enrolled NodeNotary",
    },
}
PATTERNS_FIRST: Final = ("lazy_pirate", "shared_client", "paranoid_pirate", "pipeline", "majordomo", "titanic")

# Classes that users do not make: how they are made is no part of the API.
GIVEN: Final = (
    "BlockingClient BlockingJob BlockingNamedRemote BlockingRemote BlockingRemoteStream Job Jobs "
    "Agent Authority BlockingHandle BlockingService BroadcastSigner Clock Coordination CoroutineProcess Disk DiskFile "
    "Document Election Host Identity IdentityLock JoinRequest KeyedAgents LineBox Listener Lock NamedListener Place "
    "Registry Rulings Shared Singleton State StatementSigner StoppableHandle Stream StrongValue Transaction "
    "WebAuthority"
)
# Members without an underscore that other modules of zmesh use, and users do not.
INTERNAL: Final[Mapping[str, str]] = {
    "Agent": "queues plain_route forget_routes forget_route",
    "Authority": "inventory_records",
    "Coordination": "rest leave renumbered resume unfinished",
    "CoroutineProcess": "loop bury next_deadline",
    "DeadLetter": "message",
    "Disk": "fail_sometimes make_room sync",
    "DiskFile": "inode",
    "Host": "armed arm hold finish_input count_spin inbox run links number chance sent sent_bytes received streams "
    "is_open has_power busy_s cost_s program newer changed_at start_again identity address name incarnation",
    "NetworkConfig": "found_elsewhere",
    "Process": "bury",
    "Singleton": "begin pause known is_offered nodes_changed",
    "StoredDeadLetters": "inbox",
    "KeyedAgents": "answer begin close leave_within nodes_changed owned rename rest",
    "MachineProcess": "bury next_deadline",
    "Registry": "table names records_up address_of home_of incarnation_of is_alive check_alive capable "
    "is_offered queues_of members is_there distance_to forget_agents forget close "
    "has_met_nobody certificate_of agents_of",
    "Retention": "new_records",
    "Rulings": "policy digest data objection evidence_against signed ruling_on next_number merge store note_members "
    "history read_policy role_changes",
    "Simulation": "injector",
    "Statistics": "frozen",
    "StoredNode": "identity",
    "Stream": "is_lasting drop",
    "Transaction": "commit is_current",
    "World": "queue next_order trace graveyard",
}
HANDLES: Final = tuple(
    f"zmesh.patterns.machine.{name}"
    for name in ("BlockingHandle", "StoppableHandle", "BlockingService", "Listener", "NamedListener")
)
# Explained once on their page, and named by the classes that extend them.
SHARED_BASES: Final = frozenset(("zmesh.state.values.Shared", *HANDLES))


@cache
def _package() -> griffe.Module:
    loader = griffe.GriffeLoader(search_paths=[str(ROOT)])
    package = loader.load("zmesh")
    loader.resolve_aliases(implicit=False, external=False)
    if not isinstance(package, griffe.Module):
        raise TypeError(package)
    return package


def _found(path: str) -> griffe.Object:
    found = _package()[path.removeprefix("zmesh.")]
    return found.final_target if isinstance(found, griffe.Alias) else found


def _runtime(path: str) -> Any:
    """The object that the source makes."""
    module, _, name = path.rpartition(".")
    try:
        return getattr(importlib.import_module(module), name)
    except ModuleNotFoundError:
        return inspect.getattr_static(_runtime(module), name)


# -- words -------------------------------------------------------------------------------------------------------------


def _markdown(text: str) -> str:
    """A docstring as Markdown, with one line for each paragraph."""
    paragraphs = re.split(r"\n[ \t]*\n(?:::\s*\n\s*\n)?", inspect.cleandoc(text).strip())  # :: is for Sphinx
    return "\n\n".join(
        paragraph if paragraph.startswith("    ") else re.sub(r"\s*\n\s*", " ", paragraph).replace("``", "`")
        for paragraph in paragraphs
    )


@cache
def _comments(file: Path) -> dict[int, tuple[str, bool]]:
    """The comments of a file by line, and whether each has its line for itself."""
    with file.open("rb") as source:
        return {
            token.start[0]: (token.string.lstrip("# "), not token.line[: token.start[1]].strip())
            for token in tokenize.tokenize(source.readline)
            if token.type == tokenize.COMMENT
        }


def _explained(attribute: griffe.Object) -> str:
    """What the docstring of a field says, or else the comments above and beside it."""
    if attribute.docstring:
        return " ".join(_markdown(attribute.docstring.value).split())
    if not isinstance(attribute.filepath, Path) or attribute.lineno is None or attribute.endlineno is None:
        raise TypeError(attribute)
    comments, above = _comments(attribute.filepath), list[str]()
    line = attribute.lineno - 1
    while line in comments and comments[line][1]:
        above.insert(0, comments[line][0])
        line -= 1
    beside = [comments[at][0] for at in range(attribute.lineno, attribute.endlineno + 1) if at in comments]
    text = " ".join([*above, *beside] if not above or not above[-1].endswith(":") else beside)
    return re.sub(r"(type: ignore|noqa)\S*( -- .*|$)", "", text).strip().replace("``", "`")


def _value(value: object, name: str = "") -> str:
    """A default, as a user would write it, and in a larger unit if it is one of bytes."""
    value = getattr(value, "value", value) if type(value).__name__ == "_Default" else value  # of ``NetworkConfig``
    if isinstance(value, enum.Enum):
        return f"{type(value).__name__}.{value.name}"
    if isinstance(value, int) and not isinstance(value, bool) and "bytes" in name and value >= KIB:
        return " * ".join([str(value // MIB), "1024", "1024"] if value >= MIB else [str(value // KIB), "1024"])
    if inspect.isfunction(value) or isinstance(value, type):
        return value.__name__
    if isinstance(value, Path):
        return repr(str(value))
    return repr(value).replace("'", '"')


def _table(head: str, rows: Sequence[tuple[str, ...]]) -> list[str]:
    if not rows:
        return []
    lines = [" | ".join(cell.replace("|", "\\|") for cell in row) for row in rows]
    return [f"| {head} |", "|" + "---|" * (head.count("|") + 1), *(f"| {line} |" for line in lines), ""]


# -- functions ---------------------------------------------------------------------------------------------------------


def _parameters(function: griffe.Function, *, is_method: bool) -> Iterator[str]:
    given, has_star = inspect.signature(_callable(function)).parameters, False
    for each in list(function.parameters)[1 if is_method else 0 :]:
        kind = each.kind
        if kind is griffe.ParameterKind.keyword_only and not has_star:
            yield "*"
        has_star = has_star or kind in (griffe.ParameterKind.keyword_only, griffe.ParameterKind.var_positional)
        stars = {griffe.ParameterKind.var_positional: "*", griffe.ParameterKind.var_keyword: "**"}.get(kind, "")
        annotation = f": {each.annotation}" if each.annotation is not None else ""
        default = f" = {_value(given[each.name].default, each.name)}" if each.default is not None and not stars else ""
        yield f"{stars}{each.name}{annotation}{default}"


def _callable(function: griffe.Function) -> Any:
    found = _runtime(function.path)
    return found.__func__ if isinstance(found, staticmethod | classmethod) else found


def _function(function: griffe.Function, name: str, *, level: int, is_method: bool) -> Iterator[str]:
    """Its signature is the heading if it is short."""
    parameters = list(_parameters(function, is_method=is_method))
    kind = "async " if "async" in function.labels else "with " if "contextmanager" in str(function.decorators) else ""
    result = f" -> {function.returns}" if function.returns not in (None, "None") and name != "__init__" else ""
    if str(function.returns) == "None":
        result = ""
    short = f"{kind}{name}({', '.join(parameters)}){result}"
    if len(short) <= LINE:
        yield from [f"{'#' * level} `{short}`", ""]
    else:
        lines = [f"{kind}{name}(", *(f"    {each}," for each in parameters), f"){result}"]
        yield from [f"{'#' * level} `{kind}{name}`", "", "```py", *lines, "```", ""]
    if function.docstring:
        yield from [_markdown(function.docstring.value), ""]


# -- classes -----------------------------------------------------------------------------------------------------------


def _defaults(made: Any) -> dict[str, Any]:
    """The defaults of a class's fields; ``...`` for those that have none, or a new one each time."""
    if dataclasses.is_dataclass(made):
        fields = {each.name: (each.default, each.default_factory) for each in dataclasses.fields(made) if each.init}
    elif issubclass(made, msgspec.Struct):
        fields = {each.name: (each.default, each.default_factory) for each in msgspec.structs.fields(made)}
    else:
        named = getattr(made, "_fields", ())
        return {name: getattr(made, "_field_defaults", {}).get(name, ...) for name in named}
    empty = (dict, list, tuple, set)
    return {
        name: factory() if factory in empty else ... if default in (dataclasses.MISSING, msgspec.NODEFAULT) else default
        for name, (default, factory) in fields.items()
    }


def _bases(found: griffe.Class) -> list[griffe.Class]:
    """The class and those of zmesh that it extends, the nearest first."""
    return [found, *(base for base in found.mro() if base.path.startswith("zmesh."))]


def _members(found: griffe.Class) -> dict[str, griffe.Object]:
    """The public members, in the order of the source."""
    members: dict[str, griffe.Object] = {}
    for base in reversed(_bases(found)):
        if base is found or base.path not in SHARED_BASES:
            members |= {
                name: each.final_target if isinstance(each, griffe.Alias) else each
                for name, each in base.members.items()
                if not name.startswith("_")
            }
    hidden = INTERNAL.get(found.name, "").split()
    return {name: each for name, each in members.items() if name not in hidden}


def _constructor(found: griffe.Class, name: str) -> Iterator[str]:
    constructor = next((base.members["__init__"] for base in _bases(found) if "__init__" in base.members), None)
    if found.name in GIVEN.split() or not isinstance(constructor, griffe.Function) or _defaults(_runtime(found.path)):
        return
    if name.startswith("Async") and constructor.parent is not found:
        return  # it takes what its blocking twin takes
    parameters = list(_parameters(constructor, is_method=True))
    short = f"{name}({', '.join(parameters)})"
    lines = [short] if len(short) <= LINE else [f"{name}(", *(f"    {each}," for each in parameters), ")"]
    yield from ["```py", *lines, "```", ""]
    if constructor.docstring:
        yield from [_markdown(constructor.docstring.value), ""]


def _text_of(member: enum.Enum) -> str:
    """Of a member that says by its text what it means."""
    return f'`"{member.value}"`' if isinstance(member.value, str) else ""


def _class(found: griffe.Class, name: str) -> Iterator[str]:
    made, members = _runtime(found.path), _members(found)
    yield from [f"### `{name}`", ""]
    if found.docstring:
        yield from [_markdown(found.docstring.value), ""]
    yield from _constructor(found, name)
    attributes = {key: each for key, each in members.items() if isinstance(each, griffe.Attribute)}
    if issubclass(made, enum.Enum):
        meanings = [(f"`{key}`", _explained(each) or _text_of(made[key])) for key, each in attributes.items()]
        yield from _table("member | meaning", meanings)
        return
    defaults, rows = _defaults(made), []
    for key, each in attributes.items():
        kind = re.sub(r"Annotated\[(.*?), Meta\(.*\)\]", r"\1", str(each.annotation or ""))
        default = defaults.get(key, ...)
        shown = "" if default is ... else f"`{_value(default, key)}`"
        rows.append((f"`{key}`", f"`{kind}`" if kind else "", shown, _explained(each)))
    if any(row[2] for row in rows):
        yield from _table("field | type | default | meaning", rows)
    else:
        yield from _table("field | type | meaning", [(*row[:2], row[3]) for row in rows])
    inherited = [
        f"[`{each}`](#{base.name.lower()})"
        for base in _bases(found)[1:]
        if base.path in SHARED_BASES
        for each, member in base.members.items()
        if isinstance(member, griffe.Function) and not each.startswith("_") and each not in members
    ]
    if inherited:
        yield from [f"It also has {', '.join(inherited)}.", ""]
    for key, member in members.items():
        if isinstance(member, griffe.Function):
            yield from _function(member, key, level=4, is_method="staticmethod" not in member.labels)


# -- pages -------------------------------------------------------------------------------------------------------------


def _topics(module: str, names: list[str]) -> dict[str, list[str]]:
    if module != "zmesh.patterns":
        topics = {topic: listed.split() for topic, listed in TOPICS[module].items()}
        listed = {each for topic in topics.values() for each in topic}
        rest = [name for name in names if name not in listed and not name.startswith("__")]
        return topics | ({"Further names": rest} if rest else {})
    by_module: dict[str, list[str]] = {}
    for name in (name for name in names if _runtime(f"{module}.{name}").__module__.startswith(module)):
        by_module.setdefault(_found(f"{module}.{name}").module.name, []).append(name)
    order = [*PATTERNS_FIRST, *sorted(by_module.keys() - set(PATTERNS_FIRST))]
    return {
        "What they share": [*HANDLES, *by_module.pop("machine")],
        **{
            _found(f"{module}.{each}").docstring.value.partition(":")[0]: sorted(  # type: ignore[union-attr] # all have one
                by_module[each], key=lambda name: name.startswith("Async")
            )
            for each in order
            if each in by_module
        },
    }


def page(module: str) -> str:
    """The page of a public module."""
    public = importlib.import_module(module)
    names = list(public.__all__)
    if module == "zmesh":
        names = [name for name in names if name not in importlib.import_module("zmesh.errors").__all__]
    lines = [f"# `{module}`", "", "Written by `make docs` from the source: change the docstrings there.", ""]
    for topic, listed in _topics(module, names).items():
        lines += [f"## {topic}", ""]
        for each in listed:
            path = each if "." in each else f"{module if module not in LAZY else f'{module}.api'}.{each}"
            found, name = _found(path), path.rpartition(".")[2]
            if isinstance(found, griffe.Class):
                lines += _class(found, name)
            elif isinstance(found, griffe.Function):
                lines += _function(found, name, level=3, is_method=False)
            elif isinstance(value := _runtime(path), type):
                lines += [
                    f"### `{name}`",
                    "",
                    f"The name that [`{value.__name__}`](#{value.__name__.lower()}) had.",
                    "",
                ]
            else:
                lines += [f"### `{name}`", "", _explained(found), ""]
    return "\n".join(lines).rstrip() + "\n"


# -- commands and settings ---------------------------------------------------------------------------------------------

COMMANDS_PAGE: Final = ROOT / "docs" / "commands.md"
COLUMN: Final = 42  # where explanations begin


def _usage(name: str, arguments: Iterable[Argument]) -> str:
    return " ".join([name, *(each.usage for each in arguments if not each.name.startswith("-"))])


def _command_lines(command: Command, prefix: str) -> Iterator[str]:
    arguments = list(command.all_arguments())
    yield f"{_usage(prefix + command.name, arguments):<{COLUMN}}{command.help}"
    for each in arguments:
        if each.name.startswith("-"):
            yield f"{'    ' + f'{each.name} {each.metavar}'.strip():<{COLUMN}}{each.help}"


def _shell_commands() -> list[str]:
    commands = [each for each in options.listed_commands().values() if each.in_shell]
    return ["```", *(line for each in commands for line in _command_lines(each, "zmesh ")), "```"]


def _prompt_commands() -> list[str]:
    return ["```", *node.help_lines(), "```"]


def _settings() -> list[str]:
    rows = []
    for setting in config.ALL_SETTINGS:
        programs = [
            f"`{name}`"
            for name, settings in (("zmesh-node", config.NODE_SETTINGS), ("zmesh", config.CLIENT_SETTINGS))
            if setting in settings
        ]
        value = setting.metavar or "|".join(setting.choices) or setting.key.upper()
        is_switch = setting.kind is config.ValueKind.SWITCH
        shown = f"{setting.flag}`, `--no-{setting.flag[2:]}" if is_switch else f"{setting.flag} {value}"
        rows.append((f"`{shown}`", f"`{setting.variable}`", ", ".join(programs), setting.help))
    return _table("flag | variable | of | meaning", rows)[:-1]


LISTS: Final[Mapping[str, Callable[[], list[str]]]] = {
    "commands": _shell_commands,
    "prompt": _prompt_commands,
    "settings": _settings,
}


def commands_page() -> str:
    """The page of the commands, with its lists as the programs have them now."""
    text = COMMANDS_PAGE.read_text(encoding="utf-8")
    for name, lines in LISTS.items():
        begin, end = f"<!-- {name}: written by make docs -->\n", "\n<!-- end -->"
        before, rest = text.split(begin, 1)
        text = before + begin + "\n".join(lines()) + end + rest.split(end, 1)[1]
    return text


def pages() -> dict[Path, str]:
    """The text of each page that is written here."""
    return {COMMANDS_PAGE: commands_page()} | {
        PAGES / f"{module.rpartition('.')[2]}.md": page(module) for module in TOPICS
    }


def main() -> int:
    """Write the pages, or with ``--check`` say which are stale."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing; fail if a page is stale")
    is_check = parser.parse_args().check
    stale = {path: text for path, text in pages().items() if not path.exists() or path.read_text("utf-8") != text}
    for path, text in stale.items():
        if not is_check:
            path.parent.mkdir(exist_ok=True)
            path.write_text(text, encoding="utf-8")
        print(f"{path.relative_to(ROOT)} {'is stale: run make docs' if is_check else 'is written'}")
    return is_check and bool(stale)


if __name__ == "__main__":
    sys.exit(main())
