"""``WriteInquiries``: finds out whether a writer still has a write that it has announced."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

from zmesh.base.process.tasks import Tasks
from zmesh.errors import NotJoined
from zmesh.state.channel import Channel, Service
from zmesh.state.protocol.anti_entropy.machine import AntiEntropy
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.notice_codec import AskForWrite, WriteIsLost, decode_inquiry, encode_notices
from zmesh.state.protocol.notice_table import KnownNotice, NoticeTable


class WriteInquiries:
    """Asks the writers of late writes about them, and answers such questions.

    A power cut or a lost disk can destroy a write after a message has announced it. Reads of its key would then fail
    until the notice ends, although the writer is back. So a writer that lacks the write says so, which ends the notice.
    """

    def __init__(
        self, channel: Channel, table: NoticeTable, tasks: Tasks, open_store: Callable[[], Awaitable[AntiEntropy]]
    ) -> None:
        self._channel = channel
        self._table = table
        self._tasks = tasks
        self._open_store = open_store
        channel.listen(Service.INQUIRIES, self._receive)

    def ask(self, node_id: str, notice: KnownNotice) -> None:
        self._send(node_id, AskForWrite(notice.shard, Dot(notice.replica_id, notice.counter)))

    def _send(self, node_id: str, message: AskForWrite | WriteIsLost) -> None:
        self._channel.send(node_id, Service.INQUIRIES, encode_notices(message), is_urgent=True)

    def _receive(self, node_id: str, payload: bytes) -> None:
        message = decode_inquiry(payload)
        if isinstance(message, AskForWrite):
            self._tasks.spawn(self._answer(node_id, message), "answer about a late write")
        else:
            self._table.end_lost(node_id, message.shard, message.dot)

    async def _answer(self, node_id: str, question: AskForWrite) -> None:
        with suppress(NotJoined):
            if not _has_made(await self._open_store(), question.shard, question.dot):
                self._send(node_id, WriteIsLost(question.shard, question.dot))


def _has_made(copies: AntiEntropy, number: int, dot: Dot) -> bool:
    shard = copies.shard(number)
    if shard is not None:
        return shard.context.covers(dot)
    # A node drops its copy only when the replicas have its writes, and then keeps just the last dot.
    last = copies.last_dot(number)
    return last is not None and last.replica_id == dot.replica_id and last.counter >= dot.counter
