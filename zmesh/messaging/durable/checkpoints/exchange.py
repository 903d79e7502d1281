"""``CheckpointExchange``: stores checkpoints on witnesses, fetches them, and answers the requests of other nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from itertools import count
from operator import attrgetter
from typing import Final

from zmesh.base.records import NodeRecord, VoterPreference
from zmesh.errors import JournalError
from zmesh.messaging.durable.acks import DurableBatchAcks
from zmesh.messaging.durable.checkpoints.table import CheckpointTable
from zmesh.messaging.durable.locator import AgentLocator
from zmesh.messaging.durable.receiver import DurableInbox
from zmesh.messaging.protocol.durable import SequenceKey
from zmesh.messaging.protocol.frames import MAX_DURABLE_BATCH, Checkpoint, CheckpointAction, CheckpointMessage
from zmesh.messaging.runtime import NodeRuntime
from zmesh.registry.registry import Registry

WITNESSES: Final = 3  # With this many, a rolling restart of the servers leaves one that can answer.
REPEAT_S: Final = 1.0  # A request can be lost with its connection, so it is repeated at this interval.
REQUESTS: Final = 5  # A node that has answered none of this many requests is given up.


class CheckpointExchange:
    """Both sides of the requests about checkpoints.

    A witness answers from its table. An ephemeral node answers from its inbox, because its agent's id may move to
    another node while it still runs.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        registry: Registry,
        locator: AgentLocator,
        acks: DurableBatchAcks,
        inbox: DurableInbox,
    ) -> None:
        self._runtime = runtime
        self._registry = registry
        self._locator = locator
        self._acks = acks
        self._inbox = inbox
        self._journal_id = inbox.table.journal.journal_id
        self._table = CheckpointTable(inbox.table.journal)
        self._request_ids = count()
        self._answers: dict[tuple[str, int], asyncio.Future[list[Checkpoint]]] = {}  # by node and request id

    def _witnesses(self) -> list[str]:
        """All nodes make the same choice. A machine's own node is more likely to stay up than its other nodes."""

        def rank(record: NodeRecord) -> tuple[bool, bool, str]:
            return record.voter_preference != VoterPreference.STAYS, "/" in record.node_id, record.node_id

        capable = (record for record in self._registry.records_up() if record.is_revision_9 and not record.client)
        ranked = (record.node_id for record in sorted(capable, key=rank))
        return list(filter(self._locator.may_serve, ranked))[:WITNESSES]

    async def store_own(self) -> None:
        """Store this ephemeral node's checkpoints on the witnesses. Call this after its handlers have stopped."""
        checkpoints = list(self._inbox.checkpoints())
        witnesses = self._witnesses()
        await asyncio.gather(
            *(
                self._request(node_id, CheckpointAction.STORE, checkpoints[start : start + MAX_DURABLE_BATCH])
                for start in range(0, len(checkpoints), MAX_DURABLE_BATCH)
                for node_id in witnesses
            )
        )

    async def fetch(self, holder: str, to_agent: int, priority: int, first: int) -> Checkpoint | None:
        """The furthest checkpoint that ``holder`` has made after it had stored this node's message ``first``.

        Raises ``JournalError``.
        """
        wanted = Checkpoint(self._journal_id, to_agent, priority, holder)
        others = [node_id for node_id in (holder, *self._witnesses()) if node_id != self._runtime.node_id]
        answers = await asyncio.gather(*(self._request(each, CheckpointAction.FETCH, [wanted]) for each in others))
        answers.append(await self._find(wanted))
        # An earlier machine may have had the holder's name, and has then not stored that message.
        found = (each for answer in answers for each in answer if each.node_id == holder and each.stored >= first)
        return max(found, key=attrgetter("ended"), default=None)

    async def _request(self, node_id: str, action: CheckpointAction, checkpoints: list[Checkpoint]) -> list[Checkpoint]:
        """Returns the checkpoints of the answer, or none if the node is down or does not answer."""
        request = CheckpointMessage(action, next(self._request_ids), checkpoints)
        answer: asyncio.Future[list[Checkpoint]] = self._runtime.loop.create_future()
        self._answers[node_id, request.request_id] = answer
        try:
            for _ in range(REQUESTS):
                if not self._locator.is_up(node_id):
                    break
                self._acks.send_checkpoints(node_id, self._journal_id, request)
                await asyncio.wait([answer], timeout=self._runtime.with_min_wait(REPEAT_S))
                if answer.done():
                    return answer.result()
            return []
        finally:
            del self._answers[node_id, request.request_id]

    async def receive(self, node_id: str, message: CheckpointMessage) -> None:
        """Process another node's request or answer."""
        if message.action is CheckpointAction.ANSWER:
            waiting = self._answers.get((node_id, message.request_id))
            if waiting is not None and not waiting.done():
                waiting.set_result(message.checkpoints)
            return
        found = []
        with suppress(JournalError):  # The request is repeated.
            if message.action is CheckpointAction.STORE:
                await self._store(node_id, message.checkpoints)
            elif message.checkpoints:
                found = await self._find(message.checkpoints[0])
            answer = CheckpointMessage(CheckpointAction.ANSWER, message.request_id, found)
            self._acks.send_checkpoints(node_id, self._journal_id, answer)

    async def _store(self, node_id: str, checkpoints: Iterable[Checkpoint]) -> None:
        """A node may speak only for itself, because a false checkpoint would delete messages."""
        if self._locator.keeps_copies(self._runtime.node_id, node_id):
            await self._table.store([each for each in checkpoints if each.node_id == node_id])

    async def _find(self, wanted: Checkpoint) -> list[Checkpoint]:
        if wanted.node_id == self._runtime.node_id:
            return [self._inbox.checkpoint_of(SequenceKey(wanted.journal_id, wanted.to_agent, wanted.priority))]
        stored = await self._table.find(wanted)
        return [] if stored is None else [stored]
