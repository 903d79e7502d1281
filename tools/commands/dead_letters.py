"""``zmesh dead-letters``: lists, replays and purges the durable messages that handlers could not process.

Dead letters are in the journal of the receiving node, and a running node locks that file. So each command has three
variants. ``*_on_disk`` opens the journal of a stopped node, or asks the file service of the program that has it open.
``*_in_node`` runs inside ``zmesh-node``, for a shell. ``dead_letters``, ``replay`` and ``purge`` are typed at its
prompt.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import zmesh
from zmesh.base.model import Capability, is_store_node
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
    Reports,
    disk_command,
    keystore_of,
    network_command,
    whole_number,
)
from zmesh.tools.framework.output import clock_time, damage_reports, payload_text
from zmesh.tools.workers.names import DELIVERY_PID_FILE

if TYPE_CHECKING:
    from zmesh import (
        DeadLetter,
        StoredDeadLetters,
    )
    from zmesh.node.files.file_service import FileClient
    from zmesh.security import Keystore

MAX_NAMED: Final = 20  # an error message lists at most this many dead-letter ids
EXIT_POLL_S: Final = 0.05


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
    """The id of a dead letter or None for all, and the new receiver if one is given."""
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
    async for report in replay_in_node(context, None, [] if letter is None else [letter], to, letter is None):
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
    async for report in purge_in_node(context, None, [] if letter is None else [letter], letter is None):
        yield report


async def list_in_node(context: CommandContext, node: str | None, waiting: bool = False) -> Reports:
    """List the dead letters of this running node.

    Here and in the next functions, ``node`` is this node, since ``NodeIsRunning`` has passed the command on to it. That
    never happens with ``waiting``, which needs a stopped node.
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
    selected = _found(_chosen("replay", letters, every), await context.network.dead_letters())
    replayed = await context.network.replay_dead_letters(selected, to=to)
    for report in _replay_reports(selected, to, replayed, not isinstance(to, int) or context.has_agent(to)):
        yield report


def _replay_reports(
    selected: list[int], to: int | Capability | None, replayed: int, receiver_exists: bool
) -> Iterator[Report]:
    if not receiver_exists:
        waiting = f"no agent with the id {to} is running: its messages are kept on this node's disk until it starts"
        yield Report("", [waiting], beside_output=True, is_for_logs=True)
    if to is None and replayed < len(selected):
        kept = (
            f"{len(selected) - replayed} not replayed: the policy still does not allow their receivers to subscribe "
            "to the group"
        )
        yield Report("", [kept], beside_output=True, is_for_logs=True)
    line = f"{replayed} redelivered" if to is None else f"{replayed} sent to {_describe_receiver(to)}"
    yield Report("replayed", [line], {"letters": selected, "replayed": replayed})


def _describe_receiver(to: int | Capability) -> str:
    return f"an agent with the capability {to.name}" if isinstance(to, Capability) else f"agent {to}"


async def purge_in_node(
    context: CommandContext,
    node: str | None,
    letters: Sequence[int],
    every: bool,
    waiting: bool = False,
    to: int | None = None,
) -> Reports:
    selected = _chosen("purge", letters, every)
    _check_exist(selected or [], await context.network.dead_letters())
    yield _purge_report(selected, await context.network.purge_dead_letters(selected))


def _chosen(verb: str, letters: Sequence[int], every: bool) -> list[int] | None:
    """The dead letters to replay or purge, or None for all. Raises ``UsageError`` unless the choice is clear."""
    if bool(letters) == every:  # exactly one of the two must be given
        raise UsageError(
            f"specify which dead letters to {verb}: their numbers from 'zmesh dead-letters list', or --all"
        )
    return None if every else list(dict.fromkeys(letters))


NODE = Argument("--node", "the node (default: the only one on this machine with stored messages)", "NAME")


@disk_command(
    "dead-letters list",
    "list the messages that failed on all delivery attempts",
    NODE,
    Argument("--waiting", "count the undelivered messages of a stopped node instead", options=SWITCH),
    in_node=list_in_node,
)
def list_on_disk(settings: ClientSettings, node: str | None, waiting: bool = False) -> list[Report]:
    if waiting:
        return _with_stopped(settings, node, lambda stored: _waiting_reports(stored.waiting() if stored else {}))
    return _with_letters(
        settings,
        node,
        lambda stored: _letter_reports(stored.all() if stored else []),
        lambda running: _letter_reports(running.dead_letters()),
    )


@disk_command(
    "dead-letters replay",
    "redeliver dead letters to their handlers or to another agent; a stopped node does so when it starts",
    NODE,
    Argument(
        "letters", "the number of a dead letter, from 'zmesh dead-letters list'", "LETTER", whole_number, {"nargs": "*"}
    ),
    Argument("--all", "all dead letters, oldest first", options=SWITCH | {"dest": "every"}),
    Argument("--to", "send the dead letters to this agent id or capability instead", "TO", parse_destination),
    in_node=replay_in_node,
)
def replay_on_disk(
    settings: ClientSettings, node: str | None, letters: Sequence[int], to: int | Capability | None, every: bool = False
) -> list[Report]:
    chosen = _chosen("replay", letters, every)

    def replay(stored: StoredDeadLetters | None) -> list[Report]:
        selected = _found(chosen, stored.all() if stored else [])
        if isinstance(to, Capability):
            raise UsageError(
                f"the node is stopped, so it cannot choose an agent with the capability {to.name}: start it first, or "
                "give an agent id"
            )
        replayed = stored.replay(selected, to) if stored else 0
        line = f"{replayed} of {len(selected)} requeued: they will be redelivered when the node starts"
        if to is not None:
            line = f"{replayed} of {len(selected)} will be sent to agent {to} when the node starts"
        return [Report("replayed", [line], {"letters": selected, "replayed": replayed})]

    def replay_running(running: FileClient) -> list[Report]:
        selected = _found(chosen, running.dead_letters())
        return list(_replay_reports(selected, to, *running.replay(selected, to)))

    return _with_letters(settings, node, replay, replay_running)


@disk_command(
    "dead-letters purge",
    "delete dead letters",
    NODE,
    Argument(
        "letters", "the number of a dead letter, from 'zmesh dead-letters list'", "LETTER", whole_number, {"nargs": "*"}
    ),
    Argument("--all", "all dead letters", options=SWITCH | {"dest": "every"}),
    Argument("--waiting", "delete the undelivered messages of a stopped node instead", options=SWITCH),
    Argument("--to", "with --waiting: delete only the messages for the agent with this id", "AGENT", parse_agent_id),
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
        return _with_stopped(settings, node, lambda stored: _purge_waiting(stored, to))
    if to is not None:
        raise UsageError("--to only applies to undelivered messages: add --waiting")
    selected = _chosen("purge", letters, every)

    def purge(stored: StoredDeadLetters | None) -> list[Report]:
        _check_exist(selected or [], stored.all() if stored else [])
        return [_purge_report(selected, stored.purge(selected) if stored else 0)]

    def purge_running(running: FileClient) -> list[Report]:
        _check_exist(selected or [], running.dead_letters())
        return [_purge_report(selected, running.purge(selected))]

    return _with_letters(settings, node, purge, purge_running)


def _purge_report(selected: list[int] | None, purged: int) -> Report:
    return Report("purged", [f"{purged} purged"], {"letters": selected, "purged": purged})


def _waiting_reports(counts: Mapping[int, int]) -> list[Report]:
    return [
        Report("waiting", [f"{count:,} for agent {to}"], {"to_agent": to, "messages": count})
        for to, count in counts.items()
    ] or [Report("", ["no undelivered messages"])]


def _purge_waiting(stored: StoredDeadLetters | None, to: int | None) -> list[Report]:
    return [_purge_report([], stored.purge_waiting(to) if stored else 0)]


def _with_letters(
    settings: ClientSettings,
    node: str | None,
    on_stopped: Callable[[StoredDeadLetters | None], list[Report]],
    on_running: Callable[[FileClient], list[Report]],
) -> list[Report]:
    """Act on a node's file, or ask the program that has it open. Raises ``NodeIsRunning`` if that cannot be asked."""
    from zmesh.node.files.file_service import FileClient, NoFileService  # slow to import

    node = _node_with_letters(settings) if node is None else node
    try:
        return _with_stored(settings, node, on_stopped)
    except NodeIsRunning as error:
        name = error.node_id
    config = settings.network_config()
    pid = next((each.pid for each in keystore_of(config).running() if each.node_id == name), None)
    if pid is None:
        return _with_stored(settings, node, on_stopped)
    try:
        client = FileClient(
            command_socket_path(config, name).parent, pid, settings.timeout, greeting_s=settings.timeout
        )
    except NoFileService as error:
        text = f"the node {name!r} is running (process {pid}), but cannot be reached: {error}. Stop it first"
        raise NodeIsRunning(name, text) from None
    with closing(client):
        return on_running(client)


def _node_with_letters(settings: ClientSettings) -> str | None:
    """The only node that may have dead letters. A running node may have its journal just for the list of groups."""
    keystore = keystore_of(settings.network_config())
    names = [name for name in keystore.journals() if not is_store_node(name)]
    for name in sorted({each.node_id for each in keystore.running()}.intersection(names)):
        with suppress(NodeIsRunning):
            if len(names) > 1 and list_on_disk(settings, name) == _letter_reports([]):
                names.remove(name)
    return names[0] if len(names) == 1 else None


def _with_stopped(
    settings: ClientSettings, node: str | None, act: Callable[[StoredDeadLetters | None], list[Report]]
) -> list[Report]:
    """Like ``_with_stored``, for work that a running node does not take over."""
    try:
        return _with_stored(settings, node, act)
    except NodeIsRunning as error:
        name = error.node_id
    if not _stop_delivery_process(keystore_of(settings.network_config()), name, settings.timeout):
        raise UsageError(f"the node {name!r} is running, and --waiting needs a stopped one: stop it first")
    return _with_stored(settings, name, act)


def _stop_delivery_process(keystore: Keystore, name: str, timeout_s: float) -> bool:
    """Stop a process that only delivers a former worker's messages. Its node starts it again after a few seconds."""
    pid = 0
    with suppress(KeyError, OSError, ValueError):
        pid = int(keystore.journals()[name].with_name(DELIVERY_PID_FILE).read_text())
    deadline = time.monotonic() + timeout_s
    is_signalled = False
    while running := next((each for each in keystore.running() if each.node_id == name), None):
        if running.pid != pid or time.monotonic() > deadline:
            return False
        if not is_signalled:
            is_signalled = True
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
        time.sleep(EXIT_POLL_S)
    return True


def _with_stored(
    settings: ClientSettings, node: str | None, act: Callable[[StoredDeadLetters | None], list[Report]]
) -> list[Report]:
    """Act on the dead letters of a stopped node, or on None if it has never stored a message.

    Damage found in the file is reported first. Raises ``UsageError``, ``JournalError``.
    """
    config = settings.network_config()
    path = _journal_of(keystore_of(config), node)
    if path is None:
        return act(None)
    with zmesh.StoredDeadLetters(path) as stored:
        reports = act(stored)
    return [*damage_reports(stored.losses, path), *reports]  # complete only after closing


def _journal_of(keystore: Keystore, name: str | None) -> Path | None:
    running = {node.node_id: node.pid for node in keystore.running()}
    journals = keystore.journals()
    if name is None:
        journals = {each: path for each, path in journals.items() if not is_store_node(each)}  # It has no agents.
        if len(journals) > 1:
            raise UsageError(
                f"several nodes on this machine have stored messages: choose one with --node, {' or '.join(journals)}"
            )
        name = next(iter(journals), None)
    elif name not in journals and name not in keystore.names():
        raise UsageError(
            f"there is no node {name!r} on this machine (--node; known: {', '.join(keystore.names()) or 'none'})"
        )
    if name in running:
        raise NodeIsRunning(name, f"the node {name!r} is running (process {running[name]}): stop it first")
    return None if name is None else journals.get(name)


def _letter_reports(letters: Sequence[DeadLetter]) -> list[Report]:
    return list(table_reports("dead_letter", letters, _letter_row, _letter_fields)) or [Report("", ["no dead letters"])]


def _letter_row(letter: DeadLetter) -> list[str]:
    return [
        str(letter.letter),
        clock_time(letter.failed_ms),
        f"to agent {letter.to_agent}",
        f"from agent {letter.from_agent} on {letter.from_node or 'this node'}",
        f"{letter.payload_bytes:,} bytes",
        f"{letter.attempts} attempts",
        payload_text(letter.error.encode()),
    ]


def _letter_fields(letter: DeadLetter) -> dict[str, object]:
    return {
        "letter": letter.letter,
        "message_id": letter.message_id,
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


def _found(chosen: list[int] | None, letters: Sequence[DeadLetter]) -> list[int]:
    """The ids of the chosen dead letters, or of all. Raises ``UsageError`` if one does not exist."""
    _check_exist(chosen or [], letters)
    return sorted(letter.letter for letter in letters) if chosen is None else chosen


def _check_exist(selected: Sequence[int], letters: Sequence[DeadLetter]) -> None:
    existing = dict.fromkeys(letter.letter for letter in letters)
    missing = [number for number in selected if number not in existing]
    if missing:
        raise UsageError(
            f"there is no dead letter {_some(missing)} on this node (existing: {_some(list(existing)) or 'none'})"
        )


def _some(numbers: list[int]) -> str:
    more = f" and {len(numbers) - MAX_NAMED:,} more" if len(numbers) > MAX_NAMED else ""
    return ", ".join(map(str, numbers[:MAX_NAMED])) + more
