"""Lists, replays and purges the dead letters of the whole mesh, for ``zmesh dead-letters --everywhere``.

A *dead letter* is a durable message whose delivery has been given up. It stays in a node's journal until an operator
replays or purges it.
"""

from __future__ import annotations

import asyncio
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Final

from msgspec import MsgspecError, Struct, convert, msgpack
from msgspec.structs import replace

from zmesh.base.limits import INLINE_BYTES
from zmesh.base.process.tasks import NOT_ASKED, query_each
from zmesh.base.process.threads import in_thread
from zmesh.base.records import NodeRecord
from zmesh.base.sqlite.files import may_have_rows
from zmesh.errors import NetworkError, UsageError
from zmesh.messaging.durable.service import DurableMessages
from zmesh.messaging.durable.stopped_node import StoredDeadLetters
from zmesh.messaging.durable.tables import DeadLetter
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import MAX_DETAIL_CHARS, MAX_LETTERS, AskDeadLetters, AuditReport
from zmesh.node.admin.auditor import Auditor
from zmesh.node.admin.propagation import PropagationCheck
from zmesh.node.environment import NodeHome
from zmesh.registry.registry import Registry
from zmesh.security.auditing.log import AuditEvent
from zmesh.security.policy.enforcer import explain_refusal
from zmesh.security.policy.rules import Act
from zmesh.security.propagation import Cause, Unreached

# One listing has at most this many dead letters, however large the mesh is. Each node gets an equal share.
MAX_LISTED: Final = 10_000
PART_BYTES: Final = INLINE_BYTES - 64  # Each part of an answer is one record.
TRUNCATED_DETAIL: Final = (
    f"only its oldest dead letters are listed: up to {MAX_LETTERS:,} with --node, and all on its machine"
)
INCOMPLETE_DETAIL: Final = (
    "some of these dead letters do not exist, or the policy still withholds them from their receivers"
)
AUDIT_EVENTS: Final = {"replay": AuditEvent.DEAD_LETTERS_REPLAYED, "purge": AuditEvent.DEAD_LETTERS_PURGED}

# One part of the answer to ``AskDeadLetters``. It has the same wire message as a part of the audit log. The ``entries``
# of all parts, when joined, are a list of ``JournalResult`` in MessagePack.
DeadLettersPart = AuditReport


class JournalResult(Struct, array_like=True, frozen=True):
    """The result of an action on one node's journal.

    ``count`` is the number of dead letters that were found, replayed or purged. For the action "list", ``letters`` has
    the oldest of them.
    """

    node_id: str
    count: int = 0
    letters: list[DeadLetter] = []
    # The cause has a meaning only if there is a ``detail``.
    cause: Cause = "refused"
    detail: str = ""  # If the result is incomplete, this explains the cause.


class MeshDeadLetters:
    """Lists, replays and purges dead letters on all nodes, and serves such requests. Used on the event loop's thread.

    Each node acts on its own journal. Stopped nodes, such as former workers, have journals too. Those are handled by
    the running node whose name sorts first in the same home directory or, if no node runs there, by the command's own
    client.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        rpc: NodeRpc,
        home: NodeHome,
        durable: DurableMessages,
        auditor: Auditor,
        propagation: PropagationCheck,
    ) -> None:
        self._runtime = plane.runtime
        self._registry = registry
        self._rpc = rpc
        self._home = home
        self._durable = durable
        self._auditor = auditor
        self._propagation = propagation
        self._acting = asyncio.Lock()  # The journal of a stopped node can be opened only once at a time.
        plane.dispatcher.register_control(AskDeadLetters, self._handle_request)

    # -- the asking node -----------------------------------------------------------------------------------------------

    async def ask(
        self, action: str, node_id: str, letters: list[int], timeout_s: float
    ) -> tuple[list[JournalResult], list[Unreached]]:
        """Ask the mesh to "list", "replay" or "purge" dead letters.

        ``node_id`` selects one node's journal, and ``letters`` selects dead letters by number. Empty values select all.
        Returns the results, and the nodes whose results are missing or incomplete.
        """
        own = self._runtime.node_id
        records = self._nodes_to_ask(node_id)
        limit = MAX_LETTERS if node_id else min(MAX_LETTERS, MAX_LISTED // len(records))
        request = _checked_request(action, node_id, letters, limit)

        answers = await query_each(
            partial(self._ask_node, request, timeout_s),
            sorted(records, key=lambda record: (record.node_id != own, record.node_id)),
            timeout_s,
            lambda record: [JournalResult(record.node_id, cause="not_asked", detail=NOT_ASKED)],
        )
        results = [result for answer in answers for result in answer]

        # If there is a result for the requested node, the failures of other nodes do not matter.
        of_requested_node = [result for result in results if result.node_id == node_id]
        if of_requested_node:
            return results, _failures_among(of_requested_node)
        asked = [record.node_id for record in records] + [result.node_id for result in results]
        return results, await self._propagation.unreached(asked, _failures_among(results))

    def _nodes_to_ask(self, node_id: str) -> list[NodeRecord]:
        """Return only the node with this name if it is running. Otherwise any node may have its journal."""
        own = self._runtime.node_id
        present = self._registry.table.present_records()
        records = [record for record in present if not record.client or record.node_id == own]
        named = [record for record in records if record.node_id == node_id]
        return named or records

    async def _ask_node(self, request: AskDeadLetters, timeout_s: float, record: NodeRecord) -> list[JournalResult]:
        name = record.node_id
        if name == self._runtime.node_id:
            return await self._act_on_journals(name, request)
        parts: list[bytes] = []

        def make_request(request_id: int) -> AskDeadLetters:
            return replace(request, request_id=request_id)

        def add_part(part: DeadLettersPart) -> bool:
            parts.extend(part.entries)
            return part.is_last

        with suppress(TimeoutError, NetworkError, MsgspecError):
            async with asyncio.timeout(timeout_s):
                await self._rpc.call(name, make_request, DeadLettersPart, add_part)
            return msgpack.decode(b"".join(parts), type=list[JournalResult])
        return [JournalResult(name, cause="silent", detail=f"no answer within {timeout_s:g} s, but it may still act")]

    # -- the answering node --------------------------------------------------------------------------------------------

    def _handle_request(self, reply_to: Outbox, request: AskDeadLetters) -> None:
        self._runtime.tasks.spawn(self._answer(reply_to, request))

    async def _answer(self, reply_to: Outbox, request: AskDeadLetters) -> None:
        data = msgpack.encode(await self._act_on_journals(reply_to.origin.node_id, request))
        for start in range(0, len(data), PART_BYTES):
            end = start + PART_BYTES
            if reply_to.closed is None:
                reply_to.append_control(
                    DeadLettersPart(request.request_id, [data[start:end]], is_last=end >= len(data))
                )

    async def _act_on_journals(self, asker: str, request: AskDeadLetters) -> list[JournalResult]:
        """Carry out a request on each journal for which this node answers."""
        if not self._runtime.access.may(asker, Act.ADMINISTER):
            return [JournalResult(self._runtime.node_id, detail=explain_refusal(asker, Act.ADMINISTER, ""))]
        results = []
        room = request.limit  # This many more dead letters may be listed, from all journals together.
        async with self._acting:
            journals = await in_thread(self._journals, request.node_id)
            for name, path in journals.items():
                try:
                    if path is None:
                        letters, count = await self._act_on_own_journal(request)
                    else:
                        letters, count = await in_thread(self._act_without_revival, name, path, request)
                except NetworkError as error:
                    results.append(JournalResult(name, detail=str(error)))
                    continue
                if request.action == "list":
                    result = _listing_result(name, letters[:room], count)
                    room -= len(result.letters)
                else:
                    if count:
                        self._auditor.record(AUDIT_EVENTS[request.action], asker, name, count=count, outcome="done")
                    result = _change_result(name, count, selected_count=len(request.letters or letters))
                results.append(result)
        return results

    def _act_without_revival(self, name: str, path: Path, request: AskDeadLetters) -> tuple[list[DeadLetter], int]:
        machine = self._home.machine
        with nullcontext() if machine is None else machine.without_revival(name):
            return _act_on_stopped_journal(path, request)

    def _journals(self, wanted: str) -> dict[str, Path | None]:
        """Return the journals that this node handles, by node name, limited to ``wanted`` unless that is "". Blocks.

        The value is the file's path for a stopped node, and None for this node's own open journal.
        """
        own = self._runtime.node_id
        is_first = min((node.node_id for node in self._home.local_nodes()), default=own) == own
        journals: dict[str, Path | None] = {own: None}
        if is_first:
            journals.update(self._home.idle_journals())
        return {name: path for name, path in journals.items() if wanted in ("", name)}

    async def _act_on_own_journal(self, request: AskDeadLetters) -> tuple[list[DeadLetter], int]:
        """Act on this node's journal. Return the dead letters that it had, and how many the action has covered."""
        if not self._home.journal or not self._home.journal.exists():
            return [], 0
        letters = await self._durable.dead_letters()
        if request.action == "list" or not letters:
            return letters, len(letters)
        act = self._durable.purge if request.action == "purge" else partial(self._durable.replay, to=None)
        # ``request.letters`` and ``dead_letter.letter`` are numbers of dead letters. An empty selection means all.
        return letters, await act(request.letters or [dead_letter.letter for dead_letter in letters])


def _checked_request(action: str, node_id: str, letters: list[int], limit: int) -> AskDeadLetters:
    """Build the request, and raise ``UsageError`` if other nodes would refuse to decode it.

    msgspec checks the limits of fields only when it converts data. So the request is built from its wire form: a list
    of the tag and the fields.
    """
    tag = AskDeadLetters.__struct_config__.tag
    request_id = 0  # The id is set when the request is sent.
    try:
        return convert([tag, request_id, action, node_id, letters, limit], AskDeadLetters)
    except MsgspecError as error:
        raise UsageError(f"give one node's name, and up to {MAX_LETTERS:,} of its dead letters ({error})") from None


def _listing_result(node_id: str, letters: list[DeadLetter], total: int) -> JournalResult:
    """Build the result of "list", which is incomplete if the journal has more than these ``letters``."""
    listed = [letter._replace(error=letter.error[:MAX_DETAIL_CHARS]) for letter in letters]
    detail = TRUNCATED_DETAIL if len(listed) < total else ""
    return JournalResult(node_id, total, listed, cause="not_asked", detail=detail)


def _change_result(node_id: str, count: int, *, selected_count: int) -> JournalResult:
    """Build the result of "replay" or "purge", which is incomplete if it has not covered all selected dead letters."""
    return JournalResult(node_id, count, detail=INCOMPLETE_DETAIL if count < selected_count else "")


def _failures_among(results: list[JournalResult]) -> list[Unreached]:
    return [Unreached(result.node_id, result.cause, result.detail) for result in results if result.detail]


def _act_on_stopped_journal(path: Path, request: AskDeadLetters) -> tuple[list[DeadLetter], int]:
    """Act on the journal of a stopped node, with a result like that of ``_act_on_own_journal``. Blocks."""
    # Opening a journal locks it and upgrades its format, so one without dead letters is left alone.
    if not may_have_rows(path, "dead_letters"):
        return [], 0
    with StoredDeadLetters(path) as stored:
        letters = stored.all()
        if request.action == "list":
            return letters, len(letters)
        act = stored.purge if request.action == "purge" else stored.replay
        return letters, act(request.letters or [dead_letter.letter for dead_letter in letters])
