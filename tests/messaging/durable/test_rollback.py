"""Durable messages when a disk is rolled back or empty, or a clock is set back: nothing stored is lost."""

import asyncio

import pytest
from msgspec.structs import replace

from tests.messaging.durable.test_sender import WORK, Sender, Worker, fill_disk, free_disk, numbers
from tests.support.directed import directed
from zmesh.messaging.durable import receiver as inbox
from zmesh.messaging.durable.storage.sender_epochs import FORGOTTEN, SPARE_PRODUCERS, UNKNOWN, ProducerHistory

pytestmark = pytest.mark.computes


async def snapshot(node):
    await asyncio.sleep(0.1)  # deletions are written
    return node.host.disk.snapshot(), node.host.wall_ms


async def set_back(node, files, wall_ms=None):
    node.host.restore_disk(files)
    if wall_ms is not None:
        node.host.clock.step_wall((wall_ms - node.host.wall_ms) / 1000)
    await node.start()


async def forget_a_batch(mesh, worker, to=9, *, is_own=False):
    """Node a sends one message, then 40 that it forgets with its disk and its clock. Returns both nodes."""
    a = await mesh.node("a")
    b = a if is_own else await mesh.node("b")
    await b.agent(9, ["work"], handler=worker)
    began_ms, sender = a.host.wall_ms, await Sender.on(a)
    await sender.knows(9)
    await a.call((await sender.send(to, b"first")).delivered, 5.0)
    files, _ = await snapshot(a)
    await a.call((await sender.together(to, [b"forgotten"] * 40))[-1].delivered, 5.0)
    await asyncio.sleep(0.1)
    await set_back(a, files, began_ms - 60_000)
    return a, b


@pytest.mark.parametrize(("to", "count", "is_own"), [(9, 3, False), (WORK, 60, False), (9, 3, True)])
@pytest.mark.slow
@directed
async def test_what_a_restored_sender_accepts_arrives_in_order_under_new_ids(mesh, to, count, is_own):
    a, b = await forget_a_batch(mesh, worker := Worker(), to, is_own=is_own)
    if is_own:
        await b.agent(9, handler=worker)
    sender = await Sender.on(a)
    await sender.knows(9)
    receipts = [*await sender.together(to, numbers(count)), await sender.send(to, b"last")]
    await sender.handled(*receipts)
    assert worker.done[41:] == [*numbers(count), b"last"]
    assert [each.message_id for each in worker.messages[41:]] == [each.message_id for each in receipts]
    assert len({each.message_id for each in worker.messages}) == len(worker.messages), "once() tells them apart"
    assert (await sender.why(receipts[0])).state == "handled"
    assert is_own or "rolled back" in a.incidents("disk_set_back")[-1]


@directed
async def test_a_restored_sender_may_accept_more_than_it_has_forgotten_and_restart_before_it_learns_that(mesh):
    a, _ = await forget_a_batch(mesh, worker := Worker())
    with mesh.partition("b"):
        for first in (0, 30):
            await (await Sender.on(a)).together(9, numbers(30, first))
            await a.start()
    await mesh.until(lambda: len(worker.done) == 101, 10.0)
    assert worker.done[41:] == numbers(60)


@directed
async def test_renumbered_messages_do_not_count_against_the_limit_once_they_are_delivered(mesh):
    a, _ = await forget_a_batch(mesh, Worker())
    sender = await Sender.on(a)
    await sender.knows(9)
    await sender.handled(*await sender.together(9, numbers(3)))
    assert "rolled back" in a.incidents("disk_set_back")[-1]
    await mesh.until(lambda: a.statistics.durable_outbox_bytes == 0, 10.0)


@pytest.mark.slow
@directed
async def test_new_numbers_wait_for_room_on_the_disk(mesh):
    a, _ = await forget_a_batch(mesh, worker := Worker())
    with mesh.partition("b"):
        sender = await Sender.on(a)
        receipt = await sender.send(9, b"new")
        fill_disk(a)
    await mesh.until(lambda: a.incidents("journal_failed"), 10.0)
    free_disk(a)
    await sender.handled(receipt)
    assert worker.done[41:] == [b"new"]


@pytest.mark.slow
@directed
async def test_a_receiver_whose_rows_have_no_producer_ids_shows_the_rollback_by_its_last_number(mesh, monkeypatch):
    receive = inbox.DurableInbox.receive

    def receive_without_producers(self, node, batch, *others):
        options = [replace(each, producer_id=UNKNOWN) for each in batch.options]
        receive(self, node, replace(batch, options=options), *others)

    with monkeypatch.context() as patch:
        patch.setattr(inbox.DurableInbox, "receive", receive_without_producers)
        a, _ = await forget_a_batch(mesh, worker := Worker())
    sender = await Sender.on(a)
    await sender.knows(9)
    await sender.handled(*await sender.together(9, numbers(3)))
    assert worker.done[41:] == numbers(3)


@directed
async def test_messages_on_the_older_disk_that_have_arrived_since_are_not_handled_again(mesh):
    a, b, worker = await mesh.node("a"), await mesh.node("b"), Worker()
    began_ms, sender = a.host.wall_ms, await Sender.on(a)
    await sender.send(9, b"old")
    files, _ = await snapshot(a)
    await b.agent(9, handler=worker)
    await sender.handled(*await sender.together(9, [b"forgotten"] * 5))
    with mesh.partition("b"):
        await set_back(a, files, began_ms - 60_000)
        sender = await Sender.on(a)
        receipt = await sender.send(9, b"new")
    await sender.handled(receipt, within_s=10.0)
    assert worker.done == [b"old", *[b"forgotten"] * 5, b"new"]


@directed
async def test_work_items_that_their_sender_has_forgotten_are_not_taken_for_moved_nor_for_its_new_ones(mesh):
    a, b = await forget_a_batch(mesh, Worker(stuck_at=b"first"), WORK)
    await b.start()
    sender = await Sender.on(a)
    with mesh.partition("b"):
        waiting = await sender.send(9, b"new")
    await b.agent(9, ["work"], handler=(worker := Worker(pause_s=0.01)))
    await sender.handled(waiting, within_s=15.0)
    assert worker.done == [b"first", *[b"forgotten"] * 40, b"new"]


@pytest.mark.parametrize("is_empty", [True, False])
@directed
async def test_a_receiver_that_is_rolled_back_gets_the_work_items_again_before_newer_ones(mesh, is_empty):
    a, b = await mesh.node("a"), await mesh.node("b")
    sender = await Sender.on(a)
    await b.agent(9, ["work"], handler=Worker(stuck_at=b"1"))
    await sender.knows(9)
    await sender.handled(await sender.send(WORK, b"before"))
    files, _ = await snapshot(b)
    receipts = await sender.together(WORK, numbers(3))
    await sender.handled(receipts[0])
    await set_back(b, {} if is_empty else files)
    await b.agent(9, ["work"], handler=(worker := Worker()))
    await sender.handled(await sender.send(9, b"after"), *receipts)
    assert worker.done == [b"1", b"2", b"after"]


def test_producer_ids_are_remembered_while_the_sender_has_messages_of_them_and_a_little_longer():
    history = ProducerHistory()
    for producer_id in range(1, 101):
        assert history.record(producer_id, 10 * producer_id, oldest=11)
        assert not history.record(producer_id, 10 * producer_id + 5, oldest=11)
    assert [history.at(number) for number in (10, 11, 20, 21)] == [UNKNOWN, 1, 1, 2]
    assert history.record(101, 1010, oldest=1011)
    assert (len(history.starts), history.at(11)) == (SPARE_PRODUCERS + 1, FORGOTTEN)
    assert history.record(100, 1005, oldest=1001), "the messages of the last producer could not be stored"
    assert list(history.ranges(1007))[-1] == (100, 1001, 1007)
