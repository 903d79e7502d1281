"""``PendingReplies``: matches the replies of other nodes to the requests that wait for them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import Any, Generic, TypeVar, overload

from msgspec import Struct

R = TypeVar("R")
C = TypeVar("C")


class PendingReply(Struct, Generic[R, C], frozen=True):
    """A reply that one node owes."""

    node_id: str
    request_id: int
    future: asyncio.Future[R]
    # Whatever else the table's owner must remember about the request.
    context: C


class PendingReplies(Generic[R, C]):
    """A table of the requests that wait for one reply of type ``R`` each. Used on its event loop's thread.

    Each request gets a new id, which its reply repeats. Only the first reply of the node that was asked counts. An
    entry lasts as long as its ``with`` block, so a timeout or a cancellation leaves nothing behind. Sending, retries
    and timeouts are up to the caller::

        with replies.expect(node_id) as pending:
            send(node_id, Request(pending.request_id))
            return await pending.future
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, *, first_id: int = 1) -> None:
        self._loop = loop
        self._request_ids = count(first_id)
        self._pending: dict[int, PendingReply[R, C]] = {}

    def __len__(self) -> int:
        return len(self._pending)

    def __iter__(self) -> Iterator[PendingReply[R, C]]:
        """Iterate from the oldest entry. Its future may be done already, if its task has not resumed yet."""
        return iter(self._pending.values())

    @overload
    @contextmanager
    def expect(self: PendingReplies[R, None], node_id: str) -> Iterator[PendingReply[R, None]]: ...

    @overload
    @contextmanager
    def expect(self, node_id: str, context: C) -> Iterator[PendingReply[R, C]]: ...

    @contextmanager
    def expect(self, node_id: str, context: Any = None) -> Iterator[PendingReply[R, Any]]:
        """Allocate a request id, and accept the node's reply to it until the block ends."""
        pending = PendingReply(node_id, next(self._request_ids), self._loop.create_future(), context)
        self._pending[pending.request_id] = pending
        try:
            yield pending
        finally:
            del self._pending[pending.request_id]

    def find(self, node_id: str, request_id: int) -> PendingReply[R, C] | None:
        """Return the entry that still waits for this node's reply, if there is one."""
        pending = self._pending.get(request_id)
        if pending is None or pending.node_id != node_id or pending.future.done():
            return None
        return pending

    def resolve(self, node_id: str, request_id: int, reply: R) -> None:
        """Pass a reply to its request. A late, repeated or unsolicited reply is ignored."""
        if (pending := self.find(node_id, request_id)) is not None:
            pending.future.set_result(reply)
