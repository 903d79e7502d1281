"""A backlog belongs to its group: what each step costs behind it, and who gets which of its events."""

from __future__ import annotations

import asyncio
import gc
from collections import Counter

import pytest

import zmesh
from tests.support.directed import directed
from tests.support.real_meshes import node_of
from tests.topics.simulated.test_durable_groups import groups, holds_events, nodes, publish, serve
from zmesh.frontend.authorization import ClientRights, Frontend
from zmesh.frontend.durable_groups import delete_durable_group
from zmesh.messaging.durable import tables
from zmesh.messaging.durable.groups.backlogs import PAGE_ROWS, QueueBacklogs
from zmesh.messaging.durable.groups.directory import PRESUMED_S
from zmesh.messaging.durable.outbox.assignment import Assigner
from zmesh.messaging.durable.storage import dead_letters, message_table
from zmesh.messaging.durable.storage import rows as row_format
from zmesh.messaging.durable.work_queue import WorkQueue

BACKLOG = 4 * PAGE_ROWS


@pytest.fixture
def rows(monkeypatch):
    """Counts the rows that all journals have read and written, and the spans that checks have looked at."""
    counts = Counter()

    def count(owner, name, kind):
        function = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *arguments: counts.update([kind]) or function(*arguments))

    for module in (dead_letters, message_table, row_format):
        count(module, "unpack_head", "read")
    for module in (dead_letters, message_table, tables):
        count(module, "pack_row", "written")
    count(WorkQueue, "is_unsent", "checked")
    return counts


async def pile_up(node, count=BACKLOG, first=0):
    """Alternating topics give each event a row of its own."""
    topics = [node.network.topic(f"orders.{name}", int) for name in ("new", "cancelled")]
    values = range(first, first + count)
    await node.call(lambda: asyncio.gather(*(topics[each % 2].publish(each, durable=True) for each in values)))


async def serve_slowly(node, got, pattern="orders.*", name="bill", pause_s=0.5, **options):
    @zmesh.subscriber(pattern, queue="billing", durable=True)
    async def handle(value: int) -> None:
        await asyncio.sleep(pause_s)
        got.append(value)

    return await node.call(node.network.serve, handle, name=name, **options)


async def with_backlog(mesh, names="ab"):
    a, b, *others = await nodes(mesh, names)
    await b.call((await serve(b, [])).close)
    await asyncio.sleep(1)
    await pile_up(a)
    return a, b, *others


def spans_in_memory():
    gc.collect()
    return sum(isinstance(each, row_format.StoredSpan) for each in gc.get_objects())


@directed
async def test_waiting_events_cost_neither_memory_nor_work_also_after_a_restart(mesh, rows):
    before = spans_in_memory()
    a, _ = await with_backlog(mesh)
    held_bytes = a.statistics.durable_outbox_bytes
    for reads in (0, BACKLOG):
        rows.clear()
        if reads:
            await a.start()
        await asyncio.sleep(20)
        assert await groups(a) == [("orders.*", False, BACKLOG)]
        (problem,) = [each.reason for each in a.network.problems() if each.kind == "messages_waiting"]
        assert f"({BACKLOG:,}: " in problem
        assert (rows["read"], rows["written"], rows["checked"]) == (reads, 0, 0)
        assert a.statistics.durable_outbox_bytes == held_bytes
        assert spans_in_memory() - before < 10


@directed
async def test_held_events_of_a_publisher_that_is_cut_off_cost_no_memory(mesh):
    a, b = await nodes(mesh, "ab")
    await serve(b, [])
    mesh.power_off("b")
    await asyncio.sleep(5)
    before = spans_in_memory()
    await pile_up(a, 100)
    assert holds_events(a)
    assert spans_in_memory() - before < 10


@pytest.mark.parametrize("end", ["leaves", "is killed"])
@directed
async def test_members_that_come_and_go_cost_only_their_prefetch(mesh, rows, end):
    a, b, c = await with_backlog(mesh, "abc")
    rows.clear()
    got = []
    for node in b, c:
        await serve_slowly(node, got, name=node.name)
        began = mesh.now
        await publish(a, BACKLOG)
        assert mesh.now - began < 0.2
        await asyncio.sleep(3)
        await node.leave() if end == "leaves" else mesh.kill(node.name)
        await asyncio.sleep(3)
    assert len(got) >= 8
    assert max(got) < 20
    assert rows["written"] < 100
    assert rows["read"] < 3 * PAGE_ROWS  # one page for each member, and the assigned rows


@directed
async def test_backlog_is_handled_in_order_and_once_although_its_publisher_is_killed(mesh):
    a, b = await with_backlog(mesh)
    await serve_slowly(b, got := [], pause_s=0.002)
    for count in (50, 150, 300):
        await mesh.until(lambda count=count: len(got) >= count, 10)
        await a.start()
    await mesh.until(lambda: not a.statistics.durable_outbox_bytes, 10)
    assert got == list(range(BACKLOG))


@directed
async def test_busy_publisher_catches_up_and_then_writes_each_event_once(mesh, monkeypatch):
    a, b = await nodes(mesh, "ab")
    await serve(b, got := [])
    await asyncio.sleep(1)
    added, add = [], QueueBacklogs.add
    monkeypatch.setattr(QueueBacklogs, "add", lambda self, stored: added.extend(stored.senders) or add(self, stored))
    topic = a.network.topic("orders.new", int)
    values = iter(range(1500))

    async def keep_publishing():
        for value in values:
            await topic.publish(value, durable=True)

    await a.call(lambda: asyncio.gather(*(keep_publishing() for _ in range(20))))
    await mesh.until(lambda: len(got) == 1500, 5)
    assert got == list(range(1500))
    assert len(added) < 400


@directed
async def test_publisher_that_leaves_hands_its_backlog_over_in_few_commits(mesh, monkeypatch):
    a, b = await with_backlog(mesh)
    await serve_slowly(b, [], pause_s=100)
    await asyncio.sleep(1)
    moves, move = [], tables.OutboxTable.move
    monkeypatch.setattr(tables.OutboxTable, "move", lambda *arguments: moves.append(move(*arguments)))
    await a.leave()
    assert (b.statistics.durable_kept, len(moves)) == (BACKLOG, 2)


@directed
async def test_why_finds_a_waiting_event_without_a_search(mesh, rows):
    a, _ = await with_backlog(mesh)
    receipt = await a.call((await a.agent()).publish, "orders.new", b"", durable=True)
    rows.clear()
    assert (await a.call(a.network.why, receipt.message_id)).state is zmesh.MessageState.QUEUED
    assert rows["read"] == 1


@directed
async def test_damaged_rows_of_a_backlog_are_skipped_and_no_longer_counted(mesh):
    a, b = await with_backlog(mesh)
    journal = node_of(a.network).durable.outbox.table.journal
    for column, offset in ("head", 5), ("payload", 9):
        damage = f"UPDATE outbox SET {column} = x'00ff' WHERE row = (SELECT min(row) + {offset} FROM outbox)"  # noqa: S608  # constants
        await a.call(journal.run, lambda connection, damage=damage: connection.execute(damage))
    await serve(b, got := [])
    await mesh.until(lambda: not a.statistics.durable_outbox_bytes, 10)
    assert got == [value for value in range(BACKLOG) if value not in (5, 9)]
    assert await groups(a) == [("orders.*", True, 0)]


@pytest.mark.parametrize("agent_id", [7, 8], ids=["same id", "new id"])
@directed
async def test_backlog_that_an_earlier_version_has_stored_for_a_member_comes_first(mesh, monkeypatch, rows, agent_id):
    a, b = await nodes(mesh, "ab")
    await serve(b, [], agent_id=7)
    await asyncio.sleep(1)
    await publish(a, -1)
    await asyncio.sleep(1)
    mesh.kill("b")
    with monkeypatch.context() as earlier:
        earlier.setattr(QueueBacklogs, "must_wait", lambda *_: False)
        earlier.setattr(Assigner, "assign_soon", lambda _: None)
        await pile_up(a)
        assert node_of(a.network).durable.work_of(7) == BACKLOG
    await a.start()
    await b.start()
    await asyncio.sleep(3)
    await pile_up(a, 10, first=BACKLOG)
    rows.clear()
    await asyncio.sleep(5)
    assert rows.total() < 100
    await serve(b, got := [], agent_id=agent_id)
    await mesh.until(lambda: not a.statistics.durable_outbox_bytes, 30)
    assert got == list(range(BACKLOG + 10))


@directed
async def test_work_for_a_capability_whose_agent_is_gone_costs_nothing_until_another_comes(mesh, rows):
    a, b = await nodes(mesh, "ab")
    sender, nine = await a.agent(7), await b.agent(9, ["work"])
    await a.call(a.network.registry.wait_for_agent, 9)
    payloads = [b"%d" % number for number in range(100)]
    for payload in payloads:
        await a.call(sender.send, zmesh.Capability("work"), payload, durable=True)
    await b.call(nine.close)
    await asyncio.sleep(3)
    rows.clear()
    await asyncio.sleep(5)
    assert rows.total() < 100
    got = []
    await a.agent(8, ["work"], handler=lambda message: got.append(message.payload))
    await mesh.until(lambda: got == payloads, 5)


# -- topics ------------------------------------------------------------------------------------------------------------


@directed
async def test_split_subscriber_gets_its_own_topic_even_if_the_other_part_is_slow(mesh):
    a, b = await with_backlog(mesh)
    await serve(b, charged := [], "orders.new", "charge")
    await serve_slowly(b, refunded := [], "orders.cancelled", "refund", pause_s=1)
    await publish(a, BACKLOG)
    await asyncio.sleep(PRESUMED_S + 5)
    assert sorted(charged) == list(range(0, BACKLOG + 1, 2))
    assert refunded[:3] == [1, 3, 5]


@pytest.mark.parametrize("remedy", ["subscribe", "delete"])
@directed
async def test_events_that_no_member_matches_wait_and_are_passed_only_once(mesh, rows, remedy):
    a, b = await with_backlog(mesh)
    await serve(b, charged := [], "orders.new")
    await mesh.until(lambda: len(charged) == BACKLOG // 2, 10)
    await asyncio.sleep(1)
    rows.clear()
    await serve(a, charged, "orders.new", "second")
    await asyncio.sleep(20)
    assert (charged, rows.total()) == (list(range(0, BACKLOG, 2)), 0)
    (problem,) = [each.reason for each in a.network.problems() if each.kind == "messages_waiting"]
    assert "the queue group 'billing' of group 'orders.*'" in problem
    refunded = []
    if remedy == "subscribe":
        await serve(b, refunded, "orders.cancelled", "refund", module="refunds")
    else:
        await a.call(delete_durable_group, ClientRights(a.network, Frontend.COMMAND), "orders.*", "billing")
    await mesh.until(lambda: not a.statistics.durable_outbox_bytes, 10)
    assert len(refunded) + a.statistics.lost_expired == BACKLOG // 2


@directed
async def test_service_with_its_own_copies_gets_nothing_from_a_replaced_group(mesh):
    a, b = await nodes(mesh, "ab")
    bill = await serve(b, [])
    await serve(b, audited := [], "*.cancelled", "audit")
    await b.call(bill.close)
    await asyncio.sleep(2)
    await pile_up(a, 4)
    await serve(b, charged := [], "orders.new")
    await asyncio.sleep(3)
    assert (charged, audited) == ([0, 2], [1, 3])


@pytest.mark.parametrize("publisher", [0, 1], ids=["other node", "same node"])
@pytest.mark.parametrize("agent_id", [7, 8], ids=["same id", "new id"])
@directed
async def test_prefetched_events_go_to_the_function_for_their_topic(mesh, publisher, agent_id):
    started = await nodes(mesh, "ab")
    b = started[1]
    await serve_slowly(b, [], pause_s=1000, agent_id=7)
    await asyncio.sleep(1)
    await pile_up(started[publisher], 4)
    await asyncio.sleep(1)
    await b.start()
    await serve_slowly(b, charged := [], "orders.new", agent_id=agent_id)
    await asyncio.sleep(6)
    await serve(b, refunded := [], "orders.cancelled", "refund")
    await asyncio.sleep(6)
    assert (sorted(charged), sorted(refunded)) == ([0, 2], [1, 3])
