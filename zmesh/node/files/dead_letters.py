"""The dead letters of the whole mesh, for ``zmesh dead-letters --everywhere``."""

from __future__ import annotations

import asyncio
from contextlib import suppress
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
from zmesh.messaging.protocol.frames import MAX_DETAIL_CHARS, MAX_LETTERS, AskDeadLetters, AuditReport
from zmesh.node.admin.auditor import Auditor
from zmesh.node.admin.propagation import PropagationCheck
from zmesh.node.environment import NodeHome
from zmesh.registry.registry import Registry
from zmesh.security.auditing.log import AuditEvent
from zmesh.security.policy.enforcer import explain_refusal
from zmesh.security.policy.rules import Act
from zmesh.security.propagation import Cause, Unreached

MAX_LISTED: Final = 10_000  # Each node gets an equal share of a list, so its size does not grow with the mesh.
PART_BYTES: Final = INLINE_BYTES - 64  # Each part of an answer is one record.
EARLIER: Final = "runs an older version: run the command on that machine, without --everywhere"
MORE: Final = f"only its oldest dead letters are listed: up to {MAX_LETTERS:,} with --node, and all on its machine"
LEFT: Final = "some of these dead letters do not exist, or the policy still withholds them from their receivers"
EVENTS: Final = {"replay": AuditEvent.DEAD_LETTERS_REPLAYED, "purge": AuditEvent.DEAD_LETTERS_PURGED}


class JournalResult(Struct, array_like=True, frozen=True):
    """How many dead letters the journal of a node has, or has replayed or purged. A list also has the oldest ones."""

    node_id: str
    count: int = 0
    letters: list[DeadLetter] = []
    cause: Cause = "refused"
    detail: str = ""  # If the result is incomplete, this explains the cause.


class MeshDeadLetters:
    """Lists, replays and purges dead letters on all nodes, and serves such requests. Used on the event loop's thread.

    Each node acts on its own journal. The first running node of a home directory, by name, also acts on the journals of
    the stopped ones, such as former workers. If none is running, the command's own client does.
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

    async def ask(
        self, action: str, node_id: str, letters: list[int], timeout_s: float
    ) -> tuple[list[JournalResult], list[Unreached]]:
        """Send an ``AskDeadLetters``. Returns the results, and the nodes whose results are missing or incomplete."""
        own = self._runtime.node_id
        records = [each for each in self._registry.table.present_records() if not each.client or each.node_id == own]
        records = [each for each in records if each.node_id == node_id] or records
        share = MAX_LETTERS if node_id else min(MAX_LETTERS, MAX_LISTED // len(records))
        try:
            request = convert(
                [AskDeadLetters.__struct_config__.tag, 0, action, node_id, letters, share], AskDeadLetters
            )
        except MsgspecError as error:
            raise UsageError(f"give one node's name, and up to {MAX_LETTERS:,} of its dead letters ({error})") from None
        answers = await query_each(
            partial(self._ask, request, timeout_s),
            sorted(records, key=lambda record: (record.node_id != own, record.node_id)),
            timeout_s,
            lambda record: [JournalResult(record.node_id, cause="not_asked", detail=NOT_ASKED)],
        )
        results = [each for answer in answers for each in answer]
        named = [each for each in results if each.node_id == node_id]
        failed = [Unreached(each.node_id, each.cause, each.detail) for each in named or results if each.detail]
        asked = [each.node_id for each in records] + [each.node_id for each in results]
        return results, failed if named else await self._propagation.unreached(asked, failed)

    async def _ask(self, request: AskDeadLetters, timeout_s: float, record: NodeRecord) -> list[JournalResult]:
        name = record.node_id
        if name == self._runtime.node_id:
            return await self._act(name, request)
        if not record.is_revision_8:
            return [JournalResult(name, cause="earlier_version", detail=EARLIER)]
        parts: list[bytes] = []

        def add_part(report: AuditReport) -> bool:
            parts.extend(report.entries)
            return report.is_last

        with suppress(TimeoutError, NetworkError, MsgspecError):
            async with asyncio.timeout(timeout_s):
                await self._rpc.call_multipart(name, lambda n: replace(request, ticket=n), AuditReport, add_part)
            return msgpack.decode(b"".join(parts), type=list[JournalResult])
        return [JournalResult(name, cause="silent", detail=f"no answer within {timeout_s:g} s, but it may still act")]

    def _handle_request(self, reply_to: Outbox, request: AskDeadLetters) -> None:
        self._runtime.tasks.spawn(self._answer(reply_to, request))

    async def _answer(self, reply_to: Outbox, request: AskDeadLetters) -> None:
        data = msgpack.encode(await self._act(reply_to.origin.node_id, request))
        for at in range(0, len(data), PART_BYTES):
            end = at + PART_BYTES
            if reply_to.closed is None:
                reply_to.append_control(AuditReport(request.ticket, [data[at:end]], is_last=end >= len(data)))

    async def _act(self, asker: str, request: AskDeadLetters) -> list[JournalResult]:
        if not self._runtime.access.may(asker, Act.ADMINISTER):
            return [JournalResult(self._runtime.node_id, detail=explain_refusal(asker, Act.ADMINISTER, ""))]
        results = []
        room = request.limit
        async with self._acting:
            for name, path in (await in_thread(self._journals, request.node_id)).items():
                try:
                    letters, count = await (in_thread(_act_on_file, path, request) if path else self._act_here(request))
                except NetworkError as error:
                    results.append(JournalResult(name, detail=str(error)))
                    continue
                if request.action == "list":
                    listed = [each._replace(error=each.error[:MAX_DETAIL_CHARS]) for each in letters[:room]]
                    room -= len(listed)
                    results.append(JournalResult(name, count, listed, "not_asked", MORE if len(listed) < count else ""))
                    continue
                if count:
                    self._auditor.record(EVENTS[request.action], asker, name, count=count, outcome="done")
                results.append(
                    JournalResult(name, count, detail=LEFT if count < len(request.letters or letters) else "")
                )
        return results

    def _journals(self, wanted: str) -> dict[str, Path | None]:
        """The nodes for which this one answers, each with its file if it is stopped. Blocks."""
        own = self._runtime.node_id
        is_first = min((each.node_id for each in self._home.local_nodes()), default=own) == own
        journals = {own: None, **(self._home.idle_journals() if is_first else {})}
        return {name: path for name, path in journals.items() if wanted in ("", name)}

    async def _act_here(self, request: AskDeadLetters) -> tuple[list[DeadLetter], int]:
        """Returns the dead letters that were there before, and how many of them the action has covered."""
        letters = await self._durable.dead_letters() if self._home.journal and self._home.journal.exists() else []
        if request.action == "list" or not letters:
            return letters, len(letters)
        act = self._durable.purge if request.action == "purge" else partial(self._durable.replay, to=None)
        return letters, await act(request.letters or [each.letter for each in letters])


def _act_on_file(path: Path, request: AskDeadLetters) -> tuple[list[DeadLetter], int]:
    # Opening a journal locks it and upgrades its format, so one without dead letters is left alone.
    if not may_have_rows(path, "dead_letters"):
        return [], 0
    with StoredDeadLetters(path) as stored:
        letters = stored.all()
        if request.action == "list":
            return letters, len(letters)
        act = stored.purge if request.action == "purge" else stored.replay
        return letters, act(request.letters or [each.letter for each in letters])
