"""Builds and sends the batches between an ephemeral sender and its server."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final

from zmesh.base.limits import INLINE_BYTES
from zmesh.messaging.durable.expiry import ttl_ms_of
from zmesh.messaging.durable.spans import read_payloads
from zmesh.messaging.durable.tables import OutboxTable, StoredSpan
from zmesh.messaging.durable.work_queue import MOVED_AT_ONCE
from zmesh.messaging.outbox import Outbox, Route
from zmesh.messaging.protocol.durable import RECORD_BYTES
from zmesh.messaging.protocol.frames import DurableBatchOptions, DurableSpan, ForwardedBatch, Kind, encode_durable
from zmesh.messaging.runtime import NodeRuntime

ANSWER_S: Final = 10.0  # A server that confirms nothing for this long is given up, although it is not presumed dead.
SPAN_COST_BYTES: Final = 1024  # about the size of a proof, and of a span's objects
WINDOW_BYTES: Final = 32 * 1024 * 1024  # the most that a sender keeps in memory of what the server has stored
COPIES: Final = "*"  # A recalled ticket that begins with this asks for copies of the sender's spans.
PAUSE: Final = "!"  # One that begins with this asks the server to assign no messages until the sender's next recall.


def cost_of(stored: StoredSpan) -> int:
    """About the bytes that a span needs in a batch, or in memory."""
    return stored.payload_bytes + RECORD_BYTES * len(stored.senders) + SPAN_COST_BYTES


async def with_payloads(table: OutboxTable, rows: list[StoredSpan]) -> AsyncIterator[list[StoredSpan]]:
    """Read the rows a few at a time. Raises ``JournalError``."""
    for start in range(0, len(rows), MOVED_AT_ONCE):
        some = rows[start : start + MOVED_AT_ONCE]
        payloads = await read_payloads(table, [each.row for each in some])
        yield [each.part(each.first, each.last, payloads[each.row]) for each in some if each.row in payloads]


def add_span(
    batch: ForwardedBatch, stored: StoredSpan, origin: str, headers: dict[str, str] | None, runtime: NodeRuntime
) -> None:
    work = stored.target, stored.earlier_attempts, stored.is_poison_candidate, origin
    batch.options.append(DurableBatchOptions(len(batch.spans), batch.producer_id, 0, *work, stored.encoding))
    ttl_ms = ttl_ms_of(stored, runtime) if stored.expires_ms else 0
    place = stored.to_agent, stored.priority, stored.first, 0, stored.senders
    message = stored.message_type, stored.timestamp_ms, ttl_ms, stored.message_id, stored.payloads or []
    batch.spans.append(DurableSpan(*place, *message, stored.group, trace=headers))


async def transmit(runtime: NodeRuntime, link: Outbox, batch: ForwardedBatch) -> bool:
    """Returns False if the link has had no room for too long. Raises ``PeerLost``."""
    route = Route(link, Kind.DURABLE_BATCH, 0, 0, 0, 0, 0)
    payload = encode_durable(batch)
    with suppress(TimeoutError):
        async with asyncio.timeout(runtime.with_min_wait(ANSWER_S)):
            if len(payload) > INLINE_BYTES:
                await link.send_large(route, payload)
            else:
                await link.wait_for_room(len(payload))
                link.append(route, payload)
            link.flush_soonest()
            return True
    return False
