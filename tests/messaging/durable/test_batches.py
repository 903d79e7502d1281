"""Spans as the unit of work: in ``send``, on the wire, and in the rows of the inbox."""

import asyncio

import pytest
from msgspec.structs import replace

import zmesh
from tests.messaging.durable.test_sender import Sender, Worker, numbers
from tests.support.directed import directed
from zmesh.messaging.durable.batches import MESSAGE_BYTES, size_of, spans_of
from zmesh.messaging.durable.outbox.sender import DurableOutbox
from zmesh.messaging.durable.receipts import UNAWAITED_SPANS, DurableReceipt
from zmesh.messaging.durable.receiver import DurableInbox
from zmesh.messaging.protocol.durable.codec import DurableBatch, DurableBatchOptions, DurableSpan
from zmesh.messaging.protocol.durable.sender import RECORD_BYTES, SPAN_BYTES
from zmesh.messaging.protocol.frames import SEALED

pytestmark = pytest.mark.computes

FORBIDDEN = 99  # a sender that the policy refuses


def rows_of(batch):
    return list(spans_of(batch, "a", 5000, lambda node, sender, *_: sender != FORBIDDEN, lambda _: 1))


@pytest.mark.parametrize(
    ("changes", "options", "rows"),
    [
        ({}, {}, 1),
        ({"senders": [7, FORBIDDEN]}, {}, 2),
        ({"message_type": SEALED}, {}, 2),
        ({"message_type": SEALED, "senders": [7, 7]}, {}, 1),
        ({"trace": {"traceparent": "x"}}, {}, 2),
        ({"payloads": [b"", bytes(SPAN_BYTES - RECORD_BYTES)]}, {}, 1),
        ({"payloads": [b"x", bytes(SPAN_BYTES - RECORD_BYTES)]}, {}, 2),
        ({}, {"origin": "c"}, 2),
        ({}, {"attempts": 1}, 2),
    ],
)
def test_a_span_is_split_if_its_messages_cannot_share_a_row(changes, options, rows):
    usual = DurableSpan(9, 1, 15, 3, [7, 8], 1, 1000, 50, "a:f", [b"one", b"two"], "jobs", True)
    span = replace(usual, **changes)
    batch = DurableBatch(bytes(16), 77, [DurableBatchOptions(0, 77, 3, **options)], [span])
    stored = rows_of(batch)
    assert [(row.first, row.last, after) for row, after in stored] == (
        [(15, 16, 3)] if rows == 1 else [(15, 15, 3), (16, 16, 15)]
    )
    messages = [each for row, _ in stored for each in zip(row.ids(), row.senders, row.payloads, strict=True)]
    assert messages == list(zip(["a:f", "a:10"], span.senders, span.payloads, strict=True))
    assert {row.earlier_attempts for row, _ in stored} == {options.get("attempts", 0)}
    assert size_of(batch) == sum(row.payload_bytes for row, _ in stored) + 2 * MESSAGE_BYTES


@pytest.mark.parametrize(
    ("senders", "sizes", "message_type", "lengths"),
    [
        ([7, 8, FORBIDDEN, FORBIDDEN, 7, 8], [0] * 6, 1, [2, 2, 2]),
        ([7, 7, 8, 8, 8, 7], [0] * 6, SEALED, [2, 3, 1]),
        ([7] * 5, [SPAN_BYTES // 2 - RECORD_BYTES] * 5, 1, [2, 2, 1]),
        ([7] * 4, [2 * SPAN_BYTES, 0, 0, 2 * SPAN_BYTES], 1, [1, 2, 1]),
    ],
)
def test_a_span_is_split_into_as_few_rows_as_possible(senders, sizes, message_type, lengths):
    span = DurableSpan(9, 1, 15, 3, senders, message_type, 1000, 0, "a:f", list(map(bytes, sizes)))
    batch = DurableBatch(bytes(16), 77, [DurableBatchOptions(0, 77, 3)], [span])
    assert [len(row.senders) for row, _ in rows_of(batch)] == lengths


def test_options_apply_until_the_next_entry():
    spans = [DurableSpan(9, 1, number, number - 1, [7], 1, 1000, 0, f"job {number}", [b""]) for number in (1, 2, 3)]
    batch = DurableBatch(bytes(16), 77, [DurableBatchOptions(0, 76, 1), DurableBatchOptions(2, 77, 1)], spans)
    assert [(row.message_id, row.producer_id) for row, _ in rows_of(batch)] == [
        ("job 1", 76),
        ("job 2", 76),
        ("job 3", 77),
    ]


@pytest.mark.parametrize(
    ("headers", "origin", "stored_headers"),
    [
        ({"zmesh-revoked": "5"}, "", None),
        ({"zmesh-revoked": "5", "zmesh-sender": "proof"}, "c", {"zmesh-sender": "proof"}),
        ({"zmesh-revoked": "5", "zmesh-origin": "d"}, "c", None),
        (None, "c", {"zmesh-origin": "c"}),
        ({"zmesh-origin": "d"}, "c", {"zmesh-origin": "d"}),
        (dict.fromkeys("wxyz", ""), "c", dict.fromkeys("wxy", "") | {"zmesh-origin": "c"}),
    ],
)
def test_a_peer_can_name_an_origin_but_cannot_mark_a_message_as_replayed(headers, origin, stored_headers):
    span = DurableSpan(9, 1, 15, 3, [7], 1, 1000, 50, "a:f", [b"one"], trace=headers)
    batch = DurableBatch(bytes(16), 77, [DurableBatchOptions(0, 77, 3, origin=origin)], [span])
    ((stored, _),) = spans_of(batch, "a", 5000, lambda *_: True, lambda _: 1)
    assert stored.trace == stored_headers


def received_by(monkeypatch, cls, method):
    """Collects the batches or acks that a method gets."""
    received = []
    original = getattr(cls, method)

    def collect(self, node_id, message, *others):
        received.append(message)
        original(self, node_id, message, *others)

    monkeypatch.setattr(cls, method, collect)
    return received


async def sender_to(mesh, worker, **options):
    sender = await Sender.on(await mesh.node("a", **options))
    await (await mesh.node("b")).agent(9, handler=worker)
    await sender.knows(9)
    return sender


@directed
async def test_messages_that_are_sent_together_need_one_span_and_one_outcome(mesh, monkeypatch):
    batches = received_by(monkeypatch, DurableInbox, "receive")
    acks = received_by(monkeypatch, DurableOutbox, "receive_ack")
    worker = Worker()
    sender = await sender_to(mesh, worker)
    receipts = await sender.together(9, numbers(20))
    await sender.handled(*receipts)
    assert worker.done == numbers(20)
    assert [each.message_id for each in worker.messages] == [each.message_id for each in receipts]
    assert [len(each.spans) for each in batches] == [1]
    assert [each.count for ack in acks for each in ack.handled] == [20]


@directed
async def test_outcomes_are_deferred_only_while_the_sender_waits_for_none(mesh):
    handled_at = []
    sender = await sender_to(mesh, lambda _: None)
    await sender.node.agent(8, handler=lambda _: handled_at.append(asyncio.get_running_loop().time()))

    async def delay_of_outcome():
        await (await sender.agent.send(8, b"", durable=True)).handled()
        return asyncio.get_running_loop().time() - handled_at[-1]

    for _ in range(UNAWAITED_SPANS):
        await sender.send(9)
    assert await sender.node.call(delay_of_outcome) == pytest.approx(0.002, abs=0.0005)
    assert await sender.node.call(delay_of_outcome) == pytest.approx(0, abs=0.0005)


@directed
async def test_a_message_behind_others_of_its_tick_is_checked_like_the_first(mesh):
    worker = Worker()
    sender = await sender_to(mesh, worker, durable_limit_bytes=1 << 20)
    closed = await sender.node.agent(8)
    await sender.node.call(closed.close)
    send = sender.agent.send
    first, *errors = await sender.node.call(
        lambda: asyncio.gather(
            send(9, b"first", durable=True),
            send(9.0, b"", durable=True),
            send(9, "text", durable=True),
            send(9, b"", durable=True, ttl_ms=0.0),
            send(9, b"", durable=True, priority=17),
            send(9, b"", durable=True, message_type=17),
            closed.send(9, b"", durable=True),
            send(10, bytes((1 << 20) - 10), durable=True),
            send(9, b"beyond the limit", durable=True),
            return_exceptions=True,
        )
    )
    assert list(map(type, errors)) == [
        zmesh.UnknownAgent,
        *[zmesh.UsageError] * 4,
        zmesh.UnknownAgent,
        DurableReceipt,
        zmesh.JournalError,
    ]
    await sender.handled(first)
    assert worker.done == [b"first"]


@directed
async def test_a_direct_message_does_not_overtake_a_work_item_of_its_tick(mesh):
    a = await mesh.node("a")
    worker = Worker()
    await a.agent(9, handler=worker, capabilities=["work"])
    sender = await Sender.on(a)
    sends = zip((9, zmesh.Capability("work"), 9), numbers(3), strict=True)
    receipts = await a.call(lambda: asyncio.gather(*(sender.agent.send(*each, durable=True) for each in sends)))
    await sender.handled(*receipts)
    assert worker.done == numbers(3)
