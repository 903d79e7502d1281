"""Counts, lists, reads, replays and purges the dead letters of the whole mesh, for ``zmesh dead-letters``.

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
from zmesh.messaging.durable.stopped_node import StoredDeadLetters, sealed_error
from zmesh.messaging.durable.tables import DeadLetter
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import MAX_DETAIL_CHARS, MAX_LETTERS, AskDeadLetters, AuditReport
from zmesh.messaging.validation import checked_letters
from zmesh.node.admin.auditor import Auditor
from zmesh.node.admin.propagation import PropagationCheck
from zmesh.node.environment import NodeHome
from zmesh.node.files.letter_counts import StoppedLetterCounts
from zmesh.registry.registry import Registry
from zmesh.security.auditing.log import AuditEvent
from zmesh.security.policy.enforcer import explain_refusal
from zmesh.security.policy.rules import Act
from zmesh.security.propagation import Cause, Unreached

PART_BYTES: Final = INLINE_BYTES - 64  # Each part of an answer is one record.
PARTS_IN_FLIGHT: Final = 64  # Control messages need no credit, so an answer waits for an ack after this many parts.
# A node that is still working on a request sends an empty part at this interval, so that the asker keeps waiting.
KEEPALIVE_S: Final = 0.5
INCOMPLETE_DETAIL: Final = (
    "some of these dead letters do not exist, or the policy still withholds them from their receivers"
)
AUDIT_EVENTS: Final = {
    "show": AuditEvent.DEAD_LETTER_READ,
    "replay": AuditEvent.DEAD_LETTERS_REPLAYED,
    "purge": AuditEvent.DEAD_LETTERS_PURGED,
}

# One part of the answer to ``AskDeadLetters``. It has the same wire message as a part of the audit log. The ``entries``
# of all parts, when joined, are a list of ``JournalResult`` in MessagePack.
DeadLettersPart = AuditReport


class JournalResult(Struct, array_like=True, frozen=True):
    """The result of an action on one node's journal.

    ``count`` is the number of dead letters that were found, replayed or purged. The actions "list" and "show" return
    the ``letters`` too, and "show" the ``payload`` of its one letter, unless that is sealed.
    """

    node_id: str
    count: int = 0
    letters: list[DeadLetter] = []
    # The cause has a meaning only if there is a ``detail``.
    cause: Cause = "refused"
    detail: str = ""  # If the result is incomplete, this explains the cause.
    payload: bytes | None = None
    latest_ms: int = 0  # For "list": when the last of all the journal's dead letters failed.


class MeshDeadLetters:
    """Acts on the dead letters of all nodes, and serves such requests. Used on the event loop's thread.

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
        self._stopped_counts = StoppedLetterCounts(plane.runtime.clock)
        plane.dispatcher.register_control(AskDeadLetters, self._handle_request)

    # -- the asking node -----------------------------------------------------------------------------------------------

    async def ask(
        self, action: str, node_id: str, letters: list[int], timeout_s: float, **bounds: int
    ) -> tuple[list[JournalResult], list[Unreached]]:
        """Ask the mesh to "count", "list", "show", "replay" or "purge" dead letters.

        ``node_id`` selects one node's journal, and ``letters`` selects dead letters by number. Empty values select all.
        ``bounds`` are the other fields of ``AskDeadLetters``. Returns the results, and the nodes whose results are
        missing or incomplete. A node is given up when it has been silent for ``timeout_s``.
        """
        own = self._runtime.node_id
        records = self._nodes_to_ask(node_id)
        request = _checked_request(action, node_id, letters, **bounds)

        answers = await query_each(
            partial(self._ask_node, request, timeout_s),
            sorted((record.node_id for record in records), key=lambda name: (name != own, name)),
            timeout_s,
            lambda name: [JournalResult(name, cause="not_asked", detail=NOT_ASKED)],
        )
        results = [result for answer in answers for result in answer]

        # If there is a result for the requested node, the failures of other nodes do not matter.
        of_requested_node = [result for result in results if result.node_id == node_id]
        if of_requested_node:
            return results, _failures_among(of_requested_node)
        asked = [record.node_id for record in records] + [result.node_id for result in results]
        return results, await self._propagation.unreached(asked, _failures_among(results))

    async def count_on(self, node_id: str, timeout_s: float) -> list[JournalResult]:
        """Ask one node to count the dead letters of the journals that it handles, including those of stopped nodes."""
        return await self._ask_node(_checked_request("count", "", []), timeout_s, node_id)

    async def read(self, node_id: str, letter: int, timeout_s: float) -> tuple[DeadLetter, bytes]:
        """Return a dead letter of a node, and its payload. Raises ``Refused``, ``UsageError``, ``NetworkError``."""
        # A node trusts its own requests, but its dead letters include messages that the policy has withheld from it.
        self._runtime.access.check(Act.ADMINISTER)
        results, unreached = await self.ask("show", node_id, checked_letters([letter]), timeout_s)
        result = next((result for result in results if result.letters), None)
        if result is None:
            if not unreached:
                raise UsageError(f"the node {node_id!r} has no dead letter {letter}: list its dead letters first")
            raise NetworkError(
                f"cannot read dead letter {letter} of {node_id!r}: {unreached[0].node_id}: {unreached[0].detail}"
            )
        found = result.letters[0]
        if result.payload is None:
            raise sealed_error(found)
        return found, result.payload

    def _nodes_to_ask(self, node_id: str) -> list[NodeRecord]:
        """Return only the node with this name if it is running. Otherwise any node may have its journal."""
        own = self._runtime.node_id
        present = self._registry.table.present_records()
        records = [record for record in present if not record.client or record.node_id == own]
        named = [record for record in records if record.node_id == node_id]
        return named or records

    async def _ask_node(self, request: AskDeadLetters, timeout_s: float, name: str) -> list[JournalResult]:
        if name == self._runtime.node_id:
            return await self._act_on_journals(name, request)
        parts: list[bytes] = []

        def make_request(request_id: int) -> AskDeadLetters:
            return replace(request, request_id=request_id)

        silence = asyncio.timeout(timeout_s)

        def add_part(part: DeadLettersPart) -> bool:
            if not silence.expired():
                silence.reschedule(self._runtime.loop.time() + timeout_s)
            parts.extend(part.entries)
            return part.is_last

        with suppress(TimeoutError, NetworkError, MsgspecError):
            async with silence:
                await self._rpc.call(name, make_request, DeadLettersPart, add_part)
            return msgpack.decode(b"".join(parts), type=list[JournalResult])
        return [JournalResult(name, cause="silent", detail=f"no answer within {timeout_s:g} s, but it may still act")]

    # -- the answering node --------------------------------------------------------------------------------------------

    def _handle_request(self, reply_to: Outbox, request: AskDeadLetters) -> None:
        self._runtime.tasks.spawn(self._answer(reply_to, request))

    async def _answer(self, reply_to: Outbox, request: AskDeadLetters) -> None:
        keepalives = self._runtime.tasks.spawn(_send_keepalives(reply_to, request.request_id))
        try:
            data = msgpack.encode(await self._act_on_journals(reply_to.origin.node_id, request))
        finally:
            keepalives.cancel()
        with suppress(NetworkError):  # The asker is gone.
            for number, start in enumerate(range(0, len(data), PART_BYTES), start=1):
                if reply_to.closed is not None:
                    return
                end = start + PART_BYTES
                reply_to.append_control(
                    DeadLettersPart(request.request_id, [data[start:end]], is_last=end >= len(data))
                )
                if number % PARTS_IN_FLIGHT == 0:
                    await reply_to.acknowledged(reply_to.next_record - 1)

    async def _act_on_journals(self, asker: str, request: AskDeadLetters) -> list[JournalResult]:
        """Carry out a request on each journal for which this node answers."""
        # Any node may count, so that ``zmesh doctor`` works on every machine.
        if request.action != "count" and not self._runtime.access.may(asker, Act.ADMINISTER):
            return [JournalResult(self._runtime.node_id, detail=explain_refusal(asker, Act.ADMINISTER, ""))]
        if request.action == "show" and len(request.letters) != 1:
            return [JournalResult(self._runtime.node_id, detail="a payload is read for exactly one dead letter")]
        results = []
        async with self._acting:
            journals = await in_thread(self._journals, request.node_id)
            for name, path in journals.items():
                try:
                    if path is None:
                        result = await self._act_on_own_journal(request)
                    else:
                        result = await in_thread(self._act_without_revival, name, path, request)
                except NetworkError as error:
                    result = JournalResult(name, detail=str(error))
                if result.count and request.action in AUDIT_EVENTS:
                    self._auditor.record(AUDIT_EVENTS[request.action], asker, name, count=result.count, outcome="done")
                results.append(result)
        return results

    def _act_without_revival(self, name: str, path: Path, request: AskDeadLetters) -> JournalResult:
        if request.action == "count":
            count = self._stopped_counts.get(name, path)
            if count is not None:
                return JournalResult(name, count)
        machine = self._home.machine
        with nullcontext() if machine is None else machine.without_revival(name):
            result = _act_on_stopped_journal(name, path, request)
            self._stopped_counts.forget(name)
            if request.action == "count":
                self._stopped_counts.put(name, path, result.count)
            return result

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

    async def _act_on_own_journal(self, request: AskDeadLetters) -> JournalResult:
        own = self._runtime.node_id
        if not self._home.journal or not self._home.journal.exists():
            return _result_without_letters(own, request)
        if request.action == "show":
            return _payload_result(own, await self._durable.read_dead_letter(request.letters[0]))
        if request.action == "count":
            return JournalResult(own, await self._durable.count_dead_letters())
        letters = await self._durable.dead_letters()
        if request.action == "list":
            return _listing_result(own, letters, request)
        numbers = _selected_numbers(letters, request)
        act = self._durable.purge if request.action == "purge" else partial(self._durable.replay, to=None)
        return _change_result(own, await act(numbers), selected_count=len(request.letters or numbers))


async def _send_keepalives(reply_to: Outbox, request_id: int) -> None:
    while True:
        await asyncio.sleep(KEEPALIVE_S)
        if reply_to.closed is None:
            reply_to.append_control(DeadLettersPart(request_id, [], is_last=False))


def _checked_request(
    action: str, node_id: str, letters: list[int], limit: int = 0, before: int = 0, until_ms: int = 0
) -> AskDeadLetters:
    """Build the request, and raise ``UsageError`` if other nodes would refuse to decode it.

    msgspec checks the limits of fields only when it converts data. So the request is built from its wire form: a list
    of the tag and the fields.
    """
    tag = AskDeadLetters.__struct_config__.tag
    request_id = 0  # The id is set when the request is sent.
    try:
        return convert([tag, request_id, action, node_id, letters, limit, before, until_ms], AskDeadLetters)
    except MsgspecError as error:
        raise UsageError(f"give one node's name, and up to {MAX_LETTERS:,} of its dead letters ({error})") from None


def _selected_numbers(letters: list[DeadLetter], request: AskDeadLetters) -> list[int]:
    """The numbers of the dead letters that a request selects. An empty selection means all."""
    numbers = request.letters or [dead_letter.letter for dead_letter in letters]
    if not request.until_ms:
        return numbers
    old_enough = {dead_letter.letter for dead_letter in letters if dead_letter.failed_ms <= request.until_ms}
    return [number for number in numbers if number in old_enough]


def _result_without_letters(node_id: str, request: AskDeadLetters) -> JournalResult:
    is_change = request.action in ("replay", "purge")
    return _change_result(node_id, 0, selected_count=len(request.letters) if is_change else 0)


def _listing_result(node_id: str, letters: list[DeadLetter], request: AskDeadLetters) -> JournalResult:
    """Build the result of "count" or "list"."""
    if request.action == "count":
        return JournalResult(node_id, len(letters))
    selected = [letter for letter in letters if not request.before or letter.letter < request.before]
    if request.limit:
        selected = selected[-request.limit :]
    listed = [letter._replace(error=letter.error[:MAX_DETAIL_CHARS]) for letter in selected]
    latest_ms = max((letter.failed_ms for letter in letters), default=0)
    return JournalResult(node_id, len(letters), listed, latest_ms=latest_ms)


def _payload_result(node_id: str, found: tuple[DeadLetter, bytes] | None) -> JournalResult:
    """Build the result of "show". Not even the ciphertext of a sealed message leaves its node."""
    if found is None:
        return JournalResult(node_id)
    letter, payload = found
    if letter.message.is_sealed:
        return JournalResult(node_id, 0, [letter])
    return JournalResult(node_id, 1, [letter], payload=payload)


def _change_result(node_id: str, count: int, *, selected_count: int) -> JournalResult:
    """Build the result of "replay" or "purge", which is incomplete if it has not covered all selected dead letters."""
    return JournalResult(node_id, count, detail=INCOMPLETE_DETAIL if count < selected_count else "")


def _failures_among(results: list[JournalResult]) -> list[Unreached]:
    return [Unreached(result.node_id, result.cause, result.detail) for result in results if result.detail]


def _act_on_stopped_journal(node_id: str, path: Path, request: AskDeadLetters) -> JournalResult:
    """Like ``_act_on_own_journal``, for a stopped node. Blocks."""
    # Opening a journal locks it and upgrades its format, so one without dead letters is left alone.
    if not may_have_rows(path, "dead_letters"):
        return _result_without_letters(node_id, request)
    with StoredDeadLetters(path) as stored:
        if request.action == "show":
            return _payload_result(node_id, stored.read(request.letters[0]))
        letters = stored.all()
        if request.action in ("count", "list"):
            return _listing_result(node_id, letters, request)
        numbers = _selected_numbers(letters, request)
        act = stored.purge if request.action == "purge" else stored.replay
        return _change_result(node_id, act(numbers), selected_count=len(request.letters or numbers))
