"""Lists, reads, replays and purges the dead letters of the whole mesh, for ``zmesh dead-letters`` and the dashboard.

Errors and payloads can contain anybody's data, so everything here needs the right ``administer``.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final, Literal

from msgspec import Struct

import zmesh.security
from zmesh import AgentNetwork, DeadLetter, UsageError
from zmesh.base.process.tasks import NOT_ASKED, query_each
from zmesh.frontend.auditing import audited
from zmesh.frontend.authorization import ClientRights
from zmesh.messaging.durable.locator import describe_address
from zmesh.node.network import node_of
from zmesh.security import Unreached

ADMINISTER_MESH: Final = ("administer", "the mesh")

Change = Literal["replay", "purge"]


class LetterRow(Struct, frozen=True):
    """A dead letter without its payload. ``letter`` is its number on the node ``node_id``."""

    node_id: str
    letter: int
    message_id: str
    failed_ms: int
    attempts: int
    error: str
    sender: str
    from_node: str
    receiver: str
    # The message was published to this topic, if any.
    topic: str
    payload_bytes: int
    is_sealed: bool


class NodeLetters(Struct, frozen=True):
    """How many dead letters a node has, and when the last of them failed, by that node's clock."""

    node_id: str
    count: int
    latest_ms: int


class LetterListing(Struct, frozen=True):
    """The newest dead letters, and the nodes that have any. Those of the ``unreached`` nodes may be missing."""

    letters: list[LetterRow]
    nodes: list[NodeLetters]
    unreached: list[Unreached]


class LetterSelection(Struct, frozen=True, forbid_unknown_fields=True):
    """Dead letters of one node: those with these numbers, or all, unless they failed after ``until_ms``.

    Pass a time from the listing. Then nothing is changed that the listing did not cover, although a node that has
    restarted can reuse numbers, and a replayed message can fail again.
    """

    node_id: str
    until_ms: int
    letters: list[int] | None = None


class LetterChanges(Struct, frozen=True):
    """How many dead letters each node has replayed or purged, and which nodes did not do all of that."""

    counts: dict[str, int]
    unreached: list[Unreached]


def receiver_of(letter: DeadLetter) -> str:
    return describe_address(letter.to_agent, letter.message.target, letter.message.group)


def letter_row(network: AgentNetwork, node_id: str, letter: DeadLetter) -> LetterRow:
    return LetterRow(
        node_id=node_id,
        letter=letter.letter,
        message_id=letter.message_id,
        failed_ms=letter.failed_ms,
        attempts=letter.attempts,
        error=letter.error,
        sender=network.registry.agent_names.of(letter.from_agent),
        from_node=letter.from_node or node_id,
        receiver=receiver_of(letter),
        topic=letter.message.group,
        payload_bytes=letter.payload_bytes,
        is_sealed=letter.message.is_sealed,
    )


async def find_letters(
    rights: ClientRights, node_id: str, timeout_s: float, *, limit: int = 0, before: int = 0
) -> tuple[list[tuple[NodeLetters, list[DeadLetter]]], list[Unreached]]:
    """Return each node that has dead letters with its letters, oldest first, and the nodes that have not answered.

    An empty ``node_id`` means all nodes. ``limit`` and ``before`` are as in ``AskDeadLetters``.
    """
    rights.check(*ADMINISTER_MESH)
    letters = node_of(rights.network).letters
    results, unreached = await letters.ask("list", node_id, [], timeout_s, limit=limit, before=before)
    if not results and not unreached:
        raise _unknown_node(node_id)
    found = sorted((result for result in results if result.count), key=lambda result: result.node_id)
    return [(NodeLetters(each.node_id, each.count, each.latest_ms), each.letters) for each in found], unreached


async def newest_letters(
    rights: ClientRights, node_id: str, timeout_s: float, *, limit: int, before: int = 0
) -> LetterListing:
    """List the newest ``limit`` dead letters of one node, or of all for "". ``before`` continues one node's list."""
    if before and not node_id:
        raise UsageError("each node numbers its own dead letters, so 'before' needs 'node'")
    found, unreached = await find_letters(rights, node_id, timeout_s, limit=limit, before=before)
    listed = [(node.node_id, letter) for node, letters in found for letter in reversed(letters)]
    rows = [letter_row(rights.network, name, letter) for name, letter in listed]
    # One node's list stays in the order of its numbers, so that no letter falls between two pages.
    if not node_id:
        rows.sort(key=lambda row: row.failed_ms, reverse=True)
    return LetterListing(rows[:limit], [node for node, _ in found], unreached)


async def read_letter(rights: ClientRights, node_id: str, letter: int, timeout_s: float) -> tuple[DeadLetter, bytes]:
    """Return a dead letter and its payload. Raises ``UsageError`` if it does not exist, or is sealed."""
    rights.check(*ADMINISTER_MESH)
    with audited(rights, "dead-letters show", node_id, str(letter)):
        return await node_of(rights.network).letters.read(node_id, letter, timeout_s)


async def change_letters(
    rights: ClientRights, action: Change, node_id: str, letters: Sequence[int], timeout_s: float, *, until_ms: int = 0
) -> LetterChanges:
    """Replay or purge dead letters. An empty ``node_id`` means all nodes, and no ``letters`` mean all letters."""
    rights.check(*ADMINISTER_MESH)
    ask = node_of(rights.network).letters.ask
    results, unreached = await ask(action, node_id, list(letters), timeout_s, until_ms=until_ms)
    if not results and not unreached:
        raise _unknown_node(node_id)
    counts = {result.node_id: result.count for result in results if result.count}
    return LetterChanges(dict(sorted(counts.items())), unreached)


async def change_selected(
    rights: ClientRights, action: Change, selections: Sequence[LetterSelection], timeout_s: float
) -> LetterChanges:
    """Replay or purge dead letters on several nodes, with one entry in this machine's audit log."""
    rights.check(*ADMINISTER_MESH)
    # A node trusts its own requests, so its own right is checked here.
    rights.network.check_roles(None, zmesh.security.Act.ADMINISTER, "the mesh")
    # Below, an empty value would mean "all".
    if not selections or any(not each.node_id or each.until_ms <= 0 or each.letters == [] for each in selections):
        raise UsageError("select at least one node, each with its node_id, its until_ms, and some letters or null")

    def failure(selection: LetterSelection, cause: Literal["refused", "not_asked"], detail: str) -> LetterChanges:
        return LetterChanges({}, [Unreached(selection.node_id, cause, detail)])

    async def change(selection: LetterSelection) -> LetterChanges:
        letters = selection.letters or []
        try:
            return await change_letters(
                rights, action, selection.node_id, letters, timeout_s, until_ms=selection.until_ms
            )
        except UsageError as error:  # The other nodes may already have acted, so their results must not be lost.
            return failure(selection, "refused", str(error))

    with audited(rights, f"dead-letters {action}", *map(_selection_words, selections)) as entry:
        skip = partial(failure, cause="not_asked", detail=NOT_ASKED)
        results = await query_each(change, selections, timeout_s, skip)
        counts = {name: count for result in results for name, count in result.counts.items()}
        unreached = list(dict.fromkeys(each for result in results for each in result.unreached))
        if unreached:
            entry.outcome = "unfinished"
    return LetterChanges(counts, unreached)


def _selection_words(selection: LetterSelection) -> str:
    letters = "--all" if selection.letters is None else " ".join(map(str, selection.letters))
    return f"{selection.node_id} {letters}"


def _unknown_node(node_id: str) -> UsageError:
    return UsageError(f"the mesh has no node {node_id!r} with stored messages ('zmesh members' lists the running ones)")
