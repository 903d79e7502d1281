"""``zmesh dead-letters``: lists, shows, replays and purges the durable messages that handlers could not process.

Dead letters are stored in the *journal*, an SQLite file, of the receiving node. A running node locks that file, so the
way to the letters depends on the situation. Each way has a section below:

- In a shell, ``*_on_disk`` runs first. It opens the journal of a stopped node. If a program has the journal open, it
  asks that program instead, through ``FileClient``.
- ``*_in_node`` acts on the node that executes the command. It is called if ``*_on_disk`` has raised ``NodeIsRunning``
  for that node.
- At the prompt of ``zmesh-node``, ``dead_letters``, ``replay`` and ``purge`` act on the prompt's own node.
- With ``--everywhere``, ``_act_everywhere`` asks the nodes over the mesh. So does ``show``, unless no node
  runs here and no policy restricts who may read a payload.

A node numbers its dead letters. A *selection* is a list of those numbers, or None for all letters. A command's
argument ``letters`` has such numbers too, and ``DeadLetter.letter`` is one. ``stored`` is the opened journal of a
stopped node, or None if that node has never stored a message.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal

import zmesh
from zmesh.base.model import Capability, is_store_node, show_count
from zmesh.base.sqlite.files import may_have_rows
from zmesh.errors import UsageError
from zmesh.tools.commands.messages import parse_agent_id, parse_destination
from zmesh.tools.framework.command_socket import command_socket_path
from zmesh.tools.framework.console import Report
from zmesh.tools.framework.context import CommandContext, table_reports
from zmesh.tools.framework.options import (
    SWITCH,
    Argument,
    ClientSettings,
    NodeIsRunning,
    OnDiskT,
    Reports,
    disk_command,
    keystore_of,
    network_command,
    whole_number,
)
from zmesh.tools.framework.output import clock_time, damage_reports, payload_text, unreached_reports, value_fields

if TYPE_CHECKING:
    from zmesh import DeadLetter
    from zmesh.messaging.durable.stopped_node import StoredDeadLetters
    from zmesh.node.files.file_service import FileClient
    from zmesh.security.keystore import Keystore

# An error message lists at most this many numbers of dead letters.
MAX_NAMED: Final = 20
# These tables of a journal are empty until the node stores its first message.
USED_TABLES: Final = ("outbox_streams", "inbox_streams", "dead_letters")
EVERYWHERE_ADVICE: Final = "'zmesh dead-letters list --everywhere' covers all nodes of the mesh"
EVERYWHERE_HINT: Final = Report("", [EVERYWHERE_ADVICE], is_for_logs=True)
NO_LETTERS: Final = [Report("", ["no dead letters"]), EVERYWHERE_HINT]

Action = Literal["list", "replay", "purge"]


# -- in the node that executes the command -----------------------------------------------------------------------------


async def list_in_node(context: CommandContext, node: str | None, waiting: bool = False) -> Reports:
    """List the dead letters of this running node.

    The ``*_in_node`` functions receive all arguments of their command, but need neither ``node``, which can only mean
    this node, nor ``waiting``, which ``*_on_disk`` has refused for a running node.
    """
    for report in _letter_reports(await context.network.dead_letters()):
        yield report


async def replay_in_node(
    context: CommandContext,
    node: str | None,
    letters: Sequence[int],
    to: int | Capability | None = None,
    every: bool = False,
) -> Reports:
    numbers = _selected_numbers(_parse_selection("replay", letters, every), await context.network.dead_letters())
    replayed = await context.network.replay_dead_letters(numbers, to=to)
    receiver_exists = not isinstance(to, int) or context.has_agent(to)
    for report in _replay_reports(numbers, to, replayed, receiver_exists):
        yield report


async def purge_in_node(
    context: CommandContext,
    node: str | None,
    letters: Sequence[int],
    every: bool,
    waiting: bool = False,
    to: int | None = None,
) -> Reports:
    selection = _parse_selection("purge", letters, every)
    _check_exist(selection or [], await context.network.dead_letters())
    for report in _purge_reports(selection, await context.network.purge_dead_letters(selection)):
        yield report


# -- over the mesh -----------------------------------------------------------------------------------------------------


async def _act_everywhere(
    context: CommandContext,
    action: Action,
    node: str | None,
    letters: Sequence[int] = (),
    every: bool = False,
    **local_options: Any,
) -> Reports:
    """List, replay or purge over the mesh. ``local_options`` are those that work only on a node's machine."""
    # The imports are deferred, because they are slow.
    from zmesh.frontend.authorization import ClientRights, Frontend
    from zmesh.frontend.dead_letters import change_letters, find_letters

    if local_options.get("waiting") or local_options.get("to") is not None:
        raise UsageError("--waiting and --to do not work with --everywhere: run the command on the node's machine")
    selection = None if action == "list" else _parse_selection(action, letters, every)
    if selection and not node:
        raise UsageError("each node numbers its own dead letters: add --node NAME, or use --all")
    await context.wait_for_sync()
    rights = ClientRights(context.network, Frontend.COMMAND)
    if action == "list":
        found, unreached = await find_letters(rights, node or "", context.timeout_s)
        reports = [report for counted, listed in found for report in _node_reports(counted.node_id, listed)]
    else:
        changes = await change_letters(rights, action, node or "", selection or [], context.timeout_s)
        unreached = changes.unreached
        reports = [_change_report(action, name, count, selection) for name, count in changes.counts.items()]
    for report in reports:
        yield report
    if not reports and not unreached:
        yield Report("", ["no dead letters"])
    for report in unreached_reports(zmesh.security.Reach(unreached=tuple(unreached)), "the result is incomplete"):
        yield report


def _node_reports(node_id: str, letters: Sequence[DeadLetter]) -> Iterator[Report]:
    """List the dead letters of one node, below a heading."""
    yield Report("", [f"{node_id}: {show_count(len(letters), 'dead letter')}"])
    for report in table_reports("dead_letter", letters, _letter_row, _letter_fields):
        yield Report(report.event, [f"  {report.lines[0]}"], {"node_id": node_id, **report.fields})


def _change_report(action: str, node_id: str, count: int, selection: list[int] | None) -> Report:
    """Report how many dead letters one node has replayed or purged. The event and its count have the same name."""
    event = {"replay": "replayed", "purge": "purged"}[action]
    line = f"{node_id}: {show_count(count, 'dead letter')} {event}"
    return Report(event, [line], {"node_id": node_id, "letters": selection, event: count})


# -- in a shell --------------------------------------------------------------------------------------------------------

NODE = Argument("--node", "the node (default: the only one on this machine with stored messages)", "NAME")
EVERYWHERE = Argument(
    "--everywhere", "include all machines; with --node, find that node on any machine", options=SWITCH
)
LETTERS = Argument(
    "letters", "the number of a dead letter, from 'zmesh dead-letters list'", "LETTER", whole_number, {"nargs": "*"}
)


def _subcommand(
    action: Action, text: str, *extra_arguments: Argument, in_node: Callable[..., Reports]
) -> Callable[[OnDiskT], OnDiskT]:
    """Register ``dead-letters ACTION``, with the options ``--node`` and ``--everywhere`` before ``extra_arguments``.

    The decorated function is the variant for the disk, and ``in_node`` is the one for a running node. Neither is called
    with ``--everywhere``, which ``_act_everywhere`` handles.
    """

    def run_with_mesh(context: CommandContext, everywhere: bool, **arguments: Any) -> Reports:
        if everywhere:
            return _act_everywhere(context, action, **arguments)
        return in_node(context, **arguments)

    def register(on_disk: OnDiskT) -> OnDiskT:
        @disk_command(f"dead-letters {action}", text, NODE, EVERYWHERE, *extra_arguments, in_node=run_with_mesh)
        def run_on_disk(settings: ClientSettings, everywhere: bool, **arguments: Any) -> Iterable[Report] | None:
            # Returning None passes the command on to ``run_with_mesh``.
            return None if everywhere else on_disk(settings, **arguments)

        return on_disk

    return register


@_subcommand(
    "list",
    "list the messages that failed on all delivery attempts",
    Argument("--waiting", "count the undelivered messages of a stopped node instead", options=SWITCH),
    in_node=list_in_node,
)
def list_on_disk(settings: ClientSettings, node: str | None, waiting: bool = False) -> list[Report]:
    if waiting:
        return _with_undelivered_messages(settings, node, _waiting_reports)
    return _with_journal_or_client(
        settings,
        node,
        on_stopped=lambda stored: _letter_reports(stored.all() if stored else []),
        on_running=lambda running: _letter_reports(running.dead_letters()),
    )


async def show_in_node(context: CommandContext, node: str | None, everywhere: bool, letter: int) -> Reports:
    # The import is deferred, because it is slow.
    from zmesh.node.network import node_of

    await context.wait_for_sync()
    node = node or await _only_node_with_letters(context, everywhere=everywhere)
    found, payload = await node_of(context.network).letters.read(node, letter, context.timeout_s)
    for report in _payload_reports(node, found, payload):
        yield report


@disk_command(
    "dead-letters show",
    "print the payload of a dead letter: as text in a terminal, and unchanged into a pipe or a file",
    NODE,
    EVERYWHERE,
    Argument("letter", "the number of a dead letter, from 'zmesh dead-letters list'", "LETTER", whole_number),
    in_node=show_in_node,
)
def show_on_disk(settings: ClientSettings, node: str | None, everywhere: bool, letter: int) -> list[Report] | None:
    """Read the journal if no node runs here. Only a node can apply a policy, so with one, this returns None."""
    from zmesh.messaging.durable.stopped_node import sealed_error

    keystore = keystore_of(settings.network_config())
    is_elsewhere = everywhere or (node is not None and node not in keystore.names())
    if is_elsewhere or not keystore.exists() or keystore.running() or keystore.policy():
        return None
    journals = keystore.journals()
    name = node or _only_name([name for name, path in journals.items() if may_have_rows(path, "dead_letters")])

    def show_stopped(stored: StoredDeadLetters | None) -> list[Report]:
        _check_exist([letter], stored.all() if stored else [])
        found, payload = (stored and stored.read(letter)) or (None, b"")
        if found is None:
            raise UsageError(f"the payload of dead letter {letter} is corrupt: purge it")
        if found.message.is_sealed:
            raise sealed_error(found)
        return _payload_reports(name, found, payload)

    return _with_journal(settings, name, show_stopped)


async def _only_node_with_letters(context: CommandContext, *, everywhere: bool) -> str:
    """The one node of this machine, or of the mesh, that has dead letters."""
    from zmesh.node.network import node_of

    results, _ = await node_of(context.network).letters.ask("count", "", [], context.timeout_s)
    machine, _, _ = context.network.node_id.partition("/")
    names = [each.node_id for each in results if each.count]
    return _only_name([name for name in names if everywhere or name == machine or name.startswith(f"{machine}/")])


def _only_name(names: list[str]) -> str:
    """The single one of the nodes with dead letters. Raises ``UsageError`` if there are several, or none."""
    if len(names) > 1:
        choices = " or ".join(sorted(names)[:MAX_NAMED])
        raise UsageError(f"each node numbers its own dead letters: choose one with --node, {choices}")
    if not names:
        raise UsageError(f"no dead letter was found: {EVERYWHERE_ADVICE}")
    return names[0]


@_subcommand(
    "replay",
    "redeliver dead letters to their handlers or to another agent; a stopped node does so when it starts",
    LETTERS,
    Argument("--all", "all dead letters, oldest first", options=SWITCH | {"dest": "every"}),
    Argument("--to", "send the dead letters to this agent id or capability instead", "TO", parse_destination),
    in_node=replay_in_node,
)
def replay_on_disk(
    settings: ClientSettings, node: str | None, letters: Sequence[int], to: int | Capability | None, every: bool = False
) -> list[Report]:
    selection = _parse_selection("replay", letters, every)

    def replay_stopped(stored: StoredDeadLetters | None) -> list[Report]:
        numbers = _selected_numbers(selection, stored.all() if stored else [])
        if isinstance(to, Capability):
            raise UsageError(
                f"the node is stopped, so it cannot choose an agent with the capability {to.name}: start it first, or "
                "give an agent id"
            )
        replayed = stored.replay(numbers, to) if stored else 0
        line = f"{replayed} of {len(numbers)} requeued: they will be redelivered when the node starts"
        if to is not None:
            line = f"{replayed} of {len(numbers)} will be sent to agent {to} when the node starts"
        report = Report("replayed", [line], {"letters": numbers, "replayed": replayed})
        return [report] if numbers else [report, EVERYWHERE_HINT]

    def replay_running(running: FileClient) -> list[Report]:
        numbers = _selected_numbers(selection, running.dead_letters())
        replayed, receiver_exists = running.replay(numbers, to)
        return list(_replay_reports(numbers, to, replayed, receiver_exists))

    return _with_journal_or_client(settings, node, replay_stopped, replay_running)


@_subcommand(
    "purge",
    "delete dead letters",
    LETTERS,
    Argument("--all", "all dead letters", options=SWITCH | {"dest": "every"}),
    Argument("--waiting", "delete the undelivered messages of a stopped node instead", options=SWITCH),
    Argument(
        "--to", "with --waiting: delete only the messages for this id, from 'list --waiting'", "AGENT", parse_agent_id
    ),
    in_node=purge_in_node,
)
def purge_on_disk(
    settings: ClientSettings,
    node: str | None,
    letters: Sequence[int],
    every: bool,
    waiting: bool = False,
    to: int | None = None,
) -> list[Report]:
    if waiting:
        if letters or (every and to is not None):
            raise UsageError(
                "--waiting deletes all undelivered messages, or with --to AGENT those for one agent: omit the other "
                "arguments"
            )
        return _with_undelivered_messages(settings, node, lambda stored: _purge_waiting(stored, to))
    if to is not None:
        raise UsageError("--to only applies to undelivered messages: add --waiting")
    selection = _parse_selection("purge", letters, every)

    def purge_stopped(stored: StoredDeadLetters | None) -> list[Report]:
        _check_exist(selection or [], stored.all() if stored else [])
        return _purge_reports(selection, stored.purge(selection) if stored else 0)

    def purge_running(running: FileClient) -> list[Report]:
        _check_exist(selection or [], running.dead_letters())
        return _purge_reports(selection, running.purge(selection))

    return _with_journal_or_client(settings, node, purge_stopped, purge_running)


def _purge_waiting(stored: StoredDeadLetters | None, to: int | None) -> list[Report]:
    """Delete undelivered messages. They are no dead letters, so the report's selection is empty."""
    purged = stored.purge_waiting(to) if stored else 0
    return _purge_reports(selection=[], purged=purged)


# -- finding the node and its journal ----------------------------------------------------------------------------------


def _with_journal(
    settings: ClientSettings, node: str | None, act: Callable[[StoredDeadLetters | None], list[Report]]
) -> list[Report]:
    """Act on the dead letters of a stopped node, or on None if it has never stored a message.

    Damage found in the file is reported first. Raises ``UsageError``, ``JournalError``.
    """
    from zmesh.messaging.durable.stopped_node import StoredDeadLetters

    keystore = keystore_of(settings.network_config())
    name = _stopped_node(keystore, node)
    path = keystore.journals().get(name)
    if path is None:
        return act(None)
    with keystore.node_store.borrowed(name, recalls=True), StoredDeadLetters(path) as stored:
        reports = act(stored)
    # The list of losses is complete only after the journal is closed.
    return [*damage_reports(stored.losses, path), *reports]


def _with_journal_or_client(
    settings: ClientSettings,
    node: str | None,
    on_stopped: Callable[[StoredDeadLetters | None], list[Report]],
    on_running: Callable[[FileClient], list[Report]],
) -> list[Report]:
    """Call ``on_stopped`` with a stopped node's journal, or ``on_running`` with a connection to a running node.

    Raises ``NodeIsRunning`` if the node is running, but cannot be reached.
    """
    # The import is deferred, because it is slow.
    from zmesh.node.files.file_service import FileClient, NoFileService

    if node is None:
        node = _node_with_letters(settings)
    try:
        return _with_journal(settings, node, on_stopped)
    except NodeIsRunning as error:
        name = error.node_id
    config = settings.network_config()
    pid = _running_pid(keystore_of(config), name)
    if pid is None:
        # The node has stopped in the meantime, so its journal is free now.
        return _with_journal(settings, node, on_stopped)
    try:
        client = FileClient(
            command_socket_path(config, name).parent, pid, settings.timeout, greeting_s=settings.timeout
        )
    except NoFileService as error:
        text = f"the node {name!r} is running (process {pid}), but cannot be reached: {error}. Stop it first"
        raise NodeIsRunning(name, text) from None
    with closing(client):
        return on_running(client)


def _running_pid(keystore: Keystore, name: str) -> int | None:
    return next((process.pid for process in keystore.running() if process.node_id == name), None)


def _node_with_letters(settings: ClientSettings) -> str | None:
    """The name of this machine's only node that may have dead letters, or None if there is not exactly one.

    A running node may have a journal only to store the list of durable groups, so it is asked for its dead letters.
    """
    keystore = keystore_of(settings.network_config())
    names = list(_used_journals(keystore))
    running = {process.node_id for process in keystore.running()}
    for name in sorted(running.intersection(names)):
        if len(names) > 1 and _has_no_letters(settings, name):
            names.remove(name)
    return names[0] if len(names) == 1 else None


def _has_no_letters(settings: ClientSettings, node: str) -> bool:
    """Whether listing this node's dead letters shows none. A node that cannot be asked may have some."""
    try:
        return list_on_disk(settings, node) == NO_LETTERS
    except NodeIsRunning:
        return False


def _with_undelivered_messages(
    settings: ClientSettings, node: str | None, act: Callable[[StoredDeadLetters | None], list[Report]]
) -> list[Report]:
    """Like ``_with_journal``, for ``--waiting``, which works only while the node is stopped."""
    try:
        return _with_journal(settings, node, act)
    except NodeIsRunning as error:
        raise UsageError(
            f"the node {error.node_id!r} is running, and --waiting needs a stopped one: stop it first"
        ) from None


def _used_journals(keystore: Keystore) -> dict[str, Path]:
    """Return this machine's journals that may contain messages, by the names of their nodes."""
    running = {node.node_id for node in keystore.running()}
    # The node MACHINE/store only hosts the Raft replica, and runs no handlers of the user.
    journals = {name: path for name, path in keystore.journals().items() if not is_store_node(name)}
    return {name: path for name, path in journals.items() if name in running or may_have_rows(path, *USED_TABLES)}


def _stopped_node(keystore: Keystore, node: str | None) -> str:
    """The named node, or the only one with stored messages, or else "". Raises ``NodeIsRunning`` if it runs."""
    running = {process.node_id: process.pid for process in keystore.running()}
    journals = keystore.journals()
    if node is None:
        journals = _used_journals(keystore)
        if not journals:
            return ""
        name = _only_node(journals)
    elif node in journals or node in keystore.names():
        name = node
    else:
        raise UsageError(
            f"there is no node {node!r} on this machine (--node; known: {', '.join(keystore.names()) or 'none'})"
        )
    if name in running:
        raise NodeIsRunning(name, f"the node {name!r} is running (process {running[name]}): stop it first")
    return name


def _only_node(journals: Mapping[str, Path]) -> str:
    if len(journals) > 1:
        raise UsageError(
            f"several nodes on this machine have stored messages: choose one with --node, {' or '.join(journals)}"
            f" ({EVERYWHERE_ADVICE})"
        )
    return next(iter(journals))


# -- at the prompt -----------------------------------------------------------------------------------------------------


@network_command(
    "dead-letters",
    "list this node's dead letters: durable messages that its handlers could not process",
    listed_as="letters",
    in_shell=False,
)
async def dead_letters(context: CommandContext) -> Reports:
    for report in _letter_reports(await context.network.dead_letters()):
        yield report


def _parse_letter_and_receiver(words: str) -> tuple[int | None, int | Capability | None]:
    """The number of a dead letter or None for all, and the new receiver if one is given."""
    if not 1 <= len(words.split()) <= 2:
        raise UsageError(
            f"expected the number of a dead letter, optionally followed by the agent to send it to, not {words!r}"
        )
    letter, *receivers = words.split()
    number = None if letter == "all" else whole_number(letter)
    receiver = parse_destination(receivers[0]) if receivers else None
    return number, receiver


@network_command(
    "replay",
    "redeliver a dead letter to its handler or to another agent, as in 'replay 3', 'replay 3 12' or 'replay all'",
    Argument(
        "which",
        "a number from 'dead-letters', and optionally the id or capability of the agent to send it to",
        "N|all [TO]",
        _parse_letter_and_receiver,
    ),
    in_shell=False,
)
async def replay(context: CommandContext, which: tuple[int | None, int | Capability | None]) -> Reports:
    letter, to = which
    letters = [] if letter is None else [letter]
    async for report in replay_in_node(context, node=None, letters=letters, to=to, every=letter is None):
        yield report


@network_command(
    "purge",
    "delete one dead letter or all of them, as in 'purge 3' or 'purge all'",
    Argument(
        "letter",
        "a number from 'dead-letters', or all",
        "N|all",
        lambda word: None if word == "all" else whole_number(word),
    ),
    in_shell=False,
)
async def purge(context: CommandContext, letter: int | None) -> Reports:
    """Delete a dead letter. ``letter`` is None for all of them."""
    letters = [] if letter is None else [letter]
    async for report in purge_in_node(context, node=None, letters=letters, every=letter is None):
        yield report


# -- selections --------------------------------------------------------------------------------------------------------


def _parse_selection(verb: str, letters: Sequence[int], every: bool) -> list[int] | None:
    """The dead letters to replay or purge, or None for all. Raises ``UsageError`` unless the choice is clear."""
    # Exactly one of the two must be given.
    if bool(letters) == every:
        raise UsageError(
            f"specify which dead letters to {verb}: their numbers from 'zmesh dead-letters list', or --all"
        )
    return None if every else list(dict.fromkeys(letters))


def _selected_numbers(selection: list[int] | None, letters: Sequence[DeadLetter]) -> list[int]:
    """The numbers of the chosen dead letters, or of all. Raises ``UsageError`` if one does not exist."""
    _check_exist(selection or [], letters)
    return sorted(letter.letter for letter in letters) if selection is None else selection


def _check_exist(numbers: Sequence[int], letters: Sequence[DeadLetter]) -> None:
    existing = dict.fromkeys(letter.letter for letter in letters)
    missing = [number for number in numbers if number not in existing]
    if missing:
        problem = f"there is no dead letter {_abbreviated(missing)} on this node"
        if existing:
            raise UsageError(f"{problem} (existing: {_abbreviated(list(existing))})")
        raise UsageError(f"{problem} (existing: none): {EVERYWHERE_ADVICE}")


def _abbreviated(numbers: list[int]) -> str:
    more = f" and {len(numbers) - MAX_NAMED:,} more" if len(numbers) > MAX_NAMED else ""
    return ", ".join(map(str, numbers[:MAX_NAMED])) + more


# -- reports -----------------------------------------------------------------------------------------------------------


def _letter_reports(letters: Sequence[DeadLetter]) -> list[Report]:
    return list(table_reports("dead_letter", letters, _letter_row, _letter_fields)) or NO_LETTERS


def _sender_of(letter: DeadLetter) -> str:
    """An event's sender is given by its node alone, because the agent that publishes for a program has no known id."""
    node = letter.from_node or "this node"
    return node if letter.message.group else f"agent {letter.from_agent} on {node}"


def _letter_row(letter: DeadLetter) -> list[str]:
    from zmesh.frontend.dead_letters import receiver_of

    return [
        str(letter.letter),
        clock_time(letter.failed_ms),
        f"message {payload_text(letter.message_id.encode())}",
        f"to {payload_text(receiver_of(letter).encode())}",
        f"from {_sender_of(letter)}",
        f"{letter.payload_bytes:,} bytes",
        show_count(letter.attempts, "attempt"),
        payload_text(letter.error.encode()),
    ]


def _letter_fields(letter: DeadLetter) -> dict[str, object]:
    return {
        "letter": letter.letter,
        "message_id": letter.message_id,
        "durable_id": letter.durable_id,
        "to_agent": letter.to_agent,
        "from_agent": letter.from_agent,
        "from_node": letter.from_node,
        "message_type": letter.message_type.name.lower(),
        "priority": letter.priority.name.lower(),
        "payload_bytes": letter.payload_bytes,
        "attempts": letter.attempts,
        "failed_ms": letter.failed_ms,
        "error": letter.error,
    }


def _payload_reports(node: str, letter: DeadLetter, payload: bytes) -> list[Report]:
    from zmesh.frontend.summaries import summarize

    message = zmesh.AgentMessage(letter.from_agent, letter.to_agent, payload, encoding=letter.encoding)
    fields = {"node_id": node, **_letter_fields(letter), **value_fields(message)}
    report = Report("dead_letter", fields=fields, data=payload)
    if not letter.encoding:
        return [report]
    return [Report("", [f"its value: {summarize(payload, letter.encoding)}"], beside_output=True), report]


def _replay_reports(
    numbers: list[int], to: int | Capability | None, replayed: int, receiver_exists: bool
) -> Iterator[Report]:
    if not receiver_exists:
        waiting = f"no agent with the id {to} is running: its messages are kept on this node's disk until it starts"
        yield Report("", [waiting], beside_output=True, is_for_logs=True)
    if to is None and replayed < len(numbers):
        kept = (
            f"{len(numbers) - replayed} not replayed: the policy still does not allow their receivers to subscribe "
            "to the group"
        )
        yield Report("", [kept], beside_output=True, is_for_logs=True)
    line = f"{replayed} redelivered" if to is None else f"{replayed} sent to {_describe_receiver(to)}"
    yield Report("replayed", [line], {"letters": numbers, "replayed": replayed})
    if not numbers:
        yield EVERYWHERE_HINT


def _describe_receiver(to: int | Capability) -> str:
    return f"an agent with the capability {to.name}" if isinstance(to, Capability) else f"agent {to}"


def _purge_reports(selection: list[int] | None, purged: int) -> list[Report]:
    report = Report("purged", [f"{purged} purged"], {"letters": selection, "purged": purged})
    return [report, EVERYWHERE_HINT] if selection is None and not purged else [report]


def _waiting_reports(stored: StoredDeadLetters | None) -> list[Report]:
    counts = stored.waiting() if stored else {}
    if stored is None or not counts:
        return [Report("", ["no undelivered messages"])]
    backlogs = stored.backlog_names()
    reports = []
    for to, count in counts.items():
        receiver = backlogs.get(to, f"agent {to}")
        line = f"{count:,} for {payload_text(receiver.encode())}"
        if to in backlogs:
            line += f" (purge with --to {to})"
        reports.append(Report("waiting", [line], {"to_agent": to, "receiver": receiver, "messages": count}))
    return reports
