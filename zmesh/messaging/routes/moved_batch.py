"""``MovedBatch``: messages on their way to another agent than the one that was first chosen for them."""

from __future__ import annotations

import asyncio
from collections import deque
from math import inf

from zmesh.base.model import Capability, MessageState
from zmesh.errors import MessageFailed, PeerLost
from zmesh.messaging.kept_work import KeptRun
from zmesh.messaging.links.receipts import Receipt
from zmesh.messaging.outbox import Label, Outbox, Route
from zmesh.messaging.protocol.loss_log import LossCause


class MovedBatch:
    """Consecutive messages with one route, which go to another agent. It answers their original receipts.

    The messages keep their numbers, from ``first`` on. Each that is forwarded gets a new receipt in ``forwarded``, to
    which its original receipt then refers. If the batch fails, the others have its ``cause``.
    """

    def __init__(self, run: KeptRun[Route], to: Capability, timestamp: int, *, is_recalled: bool) -> None:
        """``timestamp`` is when the run was sent. If it ``is_recalled``, its first agent could still handle it."""
        route = self.route = run.route
        self.to = to
        self.payloads = deque(run.payloads)
        self.receipt_prefix = route.outbox.receipt_prefix
        self.first = run.first
        self.sent_at = run.sent_at
        self.expires_at = run.sent_at + route.ttl_ms / 1000 if route.ttl_ms else inf
        self.is_recalled = is_recalled
        # The list is empty unless the user has chosen ids and timestamps.
        self.labels: list[Label] = list(zip(run.ids or (), run.timestamps or (), strict=True))
        self.forwarded: list[Receipt] = []
        self.cause = ""
        self._detail = ""
        self._timestamp = timestamp
        self._is_finished = asyncio.Event()

    @property
    def next_number(self) -> int:
        return self.first + len(self.forwarded)

    def label_of(self, number: int) -> Label:
        """The original id and timestamp of a message."""
        if self.labels:
            return self.labels[number - self.first]
        return f"{self.receipt_prefix}{number:x}", self._timestamp

    def has_waiting(self, message_id: str) -> bool:
        """Whether the message with this id has yet to be forwarded."""
        labels = map(self.label_of, range(self.next_number, self.next_number + len(self.payloads)))
        return any(its_id == message_id for its_id, _ in labels)

    def mark_forwarded(self, outbox: Outbox, number: int) -> None:
        self.payloads.popleft()
        self.forwarded.append(Receipt(outbox, number))
        if not self.payloads:
            self._is_finished.set()

    def fail(self, cause: LossCause, detail: str) -> None:
        self.cause = cause
        self._detail = detail
        self.payloads.clear()
        self._is_finished.set()

    # -- ``DeliveryProgress`` ------------------------------------------------------------------------------------------

    def _receipt_of(self, number: int) -> Receipt | None:
        index = number - self.first
        return self.forwarded[index] if index < len(self.forwarded) else None

    async def _wait_for_receipt(self, number: int) -> Receipt:
        if self._receipt_of(number) is None:
            await self._is_finished.wait()
        receipt = self._receipt_of(number)
        if receipt is not None:
            return receipt
        if self.cause == LossCause.PEER_LOST:
            raise PeerLost(self._detail)
        message_id, _ = self.label_of(number)
        raise MessageFailed(message_id, self.cause, self._detail)

    def is_sent(self, number: int) -> bool:
        receipt = self._receipt_of(number)
        return receipt is not None and receipt.state is not MessageState.QUEUED

    def is_acknowledged(self, number: int) -> bool:
        receipt = self._receipt_of(number)
        return receipt is not None and receipt.is_delivered

    def cause_of(self, number: int) -> str:
        receipt = self._receipt_of(number)
        return self.cause if receipt is None else receipt.cause

    async def sent(self, number: int) -> None:
        await (await self._wait_for_receipt(number)).sent()

    async def acknowledged(self, number: int) -> None:
        await (await self._wait_for_receipt(number)).delivered()

    async def handled(self, number: int) -> None:
        await (await self._wait_for_receipt(number)).handled()
