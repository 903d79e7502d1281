"""Durable messages at their receiver, one rule at a time, on the virtual clock."""

import asyncio
import gc
from contextlib import suppress

import pytest

import zmesh
from tests.messaging.durable.test_sender import WORK, Sender, Worker, fill_disk, free_disk, numbers, work_at_b
from tests.support.directed import directed
from tests.support.real_meshes import node_of
from zmesh.messaging.durable.batches import MESSAGE_BYTES
from zmesh.messaging.durable.dispatch import DispatchedSpan
from zmesh.messaging.durable.spans import MAX_UNCOMMITTED
from zmesh.messaging.durable.tables import InboxTable
from zmesh.messaging.mailboxes.handlers import CANCEL_GRACE_S
from zmesh.messaging.protocol.durable.codec import MAX_DURABLE_BATCH, AssignmentUpdate, DurableBatchAck
from zmesh.messaging.protocol.durable.receiver import SUSPECTED_AT_START

pytestmark = pytest.mark.computes


async def pair(mesh, **settings):
    """Agent 7 on node a, and node b with these settings."""
    a, b = await mesh.node("a"), await mesh.node("b", **settings)
    return await Sender.on(a), b


def held_bytes(node):
    return node.statistics.durable_inbox_bytes


async def letters_of(node):
    return await node.call(node.network.dead_letters)


# -- storing -----------------------------------------------------------------------------------------------------------


@directed
async def test_what_cannot_be_stored_is_not_acknowledged_takes_no_room_and_comes_again(mesh):
    (sender, b), worker = await pair(mesh, durable_inbox_limit_bytes=1), Worker()  # one batch at a time
    await b.agent(9, handler=worker)
    await sender.handled(await sender.send(9, b"first"))
    await asyncio.sleep(0.5)
    fill_disk(b)
    receipts = [await sender.send(9, payload) for payload in numbers(3)]
    await asyncio.sleep(0.5)
    assert ([receipt.is_delivered for receipt in receipts], held_bytes(b)) == ([False] * 3, 0)
    assert b.incidents("journal_failed")
    assert "cannot be stored on this node right now" in str(await sender.why(receipts[0]))
    free_disk(b)
    await sender.handled(*receipts)
    assert worker.done == [b"first", *numbers(3)]
    mesh.cut("a")
    assert "cannot be stored" not in str(await b.call(b.network.why, receipts[0].message_id[:-8] + "f" * 8))


@directed
async def test_a_node_whose_journal_cannot_be_made_stores_the_messages_when_it_can(mesh):
    (sender, b), worker = await pair(mesh), Worker()
    fill_disk(b)
    await b.agent(9, handler=worker)
    receipt = await sender.send(9, b"first")
    await mesh.until(lambda: b.incidents("journal_failed"), 2.0)
    assert "cannot be stored on this node right now" in str(await sender.why(receipt))
    free_disk(b)
    await sender.handled(receipt, within_s=8.0)
    assert worker.done == [b"first"]


@directed
async def test_a_journal_that_cannot_be_read_at_the_start_is_opened_later(mesh):
    a = await mesh.node("a")
    await (await Sender.on(a)).send(9, b"waits")
    a.host.disk.conditions.read_error = 1.0
    await a.start()
    assert "messages are on hold until the journal can be opened" in a.incidents("journal_failed")[0]
    await a.agent(9, handler=(worker := Worker()))
    a.host.disk.conditions.read_error = 0.0
    await mesh.until(lambda: worker.done == [b"waits"], 6.0)


@directed
async def test_an_inbox_fills_up_to_its_limit_and_counts_what_it_holds_after_a_restart(mesh):
    size = 1000 + MESSAGE_BYTES
    sender, b = await pair(mesh, durable_inbox_limit_bytes=2 * size)
    await b.agent(9)
    await sender.knows(9)
    receipts = [await sender.send(9, bytes(1000)) for _ in range(3)]
    await asyncio.sleep(0.5)
    assert ([receipt.is_delivered for receipt in receipts], held_bytes(b)) == ([True, True, False], 2 * size)
    assert b.incidents("inbox_full")
    await b.start()
    assert held_bytes(b) == 2 * size
    await b.agent(9, handler=Worker())
    await sender.handled(receipts[-1])
    assert held_bytes(b) == 0


@directed
async def test_a_large_message_waits_for_an_empty_inbox_and_small_ones_do_not_overtake_it(mesh):
    (sender, b), worker = await pair(mesh, durable_inbox_limit_bytes=1000), Worker(pause_s=1.0)
    for agent_id in (9, 10):
        await b.agent(agent_id, handler=worker)
        await sender.knows(agent_id)
    sent = [(9, b"first"), (9, bytes(2000)), (10, b"small")]
    await sender.handled(*[await sender.send(to, payload) for to, payload in sent])
    assert worker.begun == [payload for _, payload in sent]


@directed
async def test_a_message_that_comes_twice_is_handled_once(mesh):
    (sender, b), worker = await pair(mesh), Worker()
    await b.agent(9, handler=worker)
    await sender.knows(9)
    await sender.handled(await sender.send(9, b"first"))
    await asyncio.sleep(0.5)
    with mesh.paused("b"):
        await sender.together(9, numbers(3))
        await asyncio.sleep(0.1)
        mesh.kill("a")  # before it hears that they are stored
    await sender.node.start()
    await mesh.until(lambda: not sender.held_bytes, 5.0)
    assert (worker.begun, b.statistics.durable_duplicates, held_bytes(b)) == ([b"first", *numbers(3)], 3, 0)


@directed
async def test_every_receipt_hears_of_its_outcome_if_one_ack_cannot_hold_them_all(mesh):
    sender, b = await pair(mesh)
    nine = await b.agent(9)
    receipts = await sender.together(9, numbers(2 * MAX_DURABLE_BATCH + 1))
    await sender.node.call(receipts[-1].delivered, 5.0)
    await b.call(nine.close)
    await asyncio.sleep(0.5)
    await b.agent(9, handler=Worker())
    await sender.node.call(lambda: asyncio.gather(*(receipt.handled(5.0) for receipt in receipts)))


# -- handlers ----------------------------------------------------------------------------------------------------------


@directed
async def test_a_plain_handler_that_fails_within_messages_sent_together_has_each_attempt_once(mesh):
    (sender, b), worker = await pair(mesh, durable_attempts=2), Worker()
    await b.agent(9, handler=worker)
    receipts = await sender.together(9, [b"first", b"bad", b"last"])
    await sender.handled(receipts[0], receipts[2])
    assert worker.begun == [b"first", b"bad", b"bad", b"last"]


@directed
async def test_leaving_uses_up_no_attempt_of_a_message_that_was_read_from_the_disk(mesh):
    sender, b = await pair(mesh, durable_attempts=1)
    await b.agent(9, handler=(first := Worker(pause_s=1000.0)))
    await sender.send(9, b"long")
    await mesh.until(lambda: first.begun, 5.0)
    for _ in range(2):
        await b.leave()
        await b.start()
        await b.agent(9, handler=(again := Worker(pause_s=1000.0)))
        await mesh.until(lambda: again.begun, 5.0)
    assert await letters_of(b) == []


@directed
async def test_a_node_keeps_nothing_in_memory_of_a_failed_attempt(mesh):
    def fail(_):
        raise ValueError("to be forgotten")

    sender, b = await pair(mesh, durable_attempts=2)
    await b.agent(9, handler=fail)
    with pytest.raises(zmesh.NetworkError, match="to be forgotten"):
        await sender.handled(await sender.send(9, b"x"))
    gc.collect()
    assert not [each for each in gc.get_objects() if type(each) is DispatchedSpan and "forgotten" in str(each.error)]


@directed
async def test_a_message_that_expires_while_a_plain_handler_has_the_one_before_is_dropped(mesh):
    a, begun = await mesh.node("a"), []
    sender = await Sender.on(a)

    def compute_for_a_second(message):
        begun.append(message.payload)
        a.host.clock.reached(a.host.now + 1.0)

    await a.agent(9, handler=compute_for_a_second)
    first, second = await sender.together(9, numbers(2), ttl_ms=500)
    await sender.handled(first)
    with pytest.raises(zmesh.MessageFailed, match="expired"):
        await sender.handled(second)
    assert begun == [b"0"]


@directed
async def test_messages_wait_while_their_agent_is_closed_and_use_up_no_attempts(mesh):
    sender, b = await pair(mesh, durable_attempts=2)
    nine = await b.agent(9)
    receipts = await sender.together(9, numbers(3))
    await sender.node.call(receipts[0].delivered, 2.0)
    await b.call(nine.close)
    await asyncio.sleep(3.0)
    await b.agent(9, handler=(again := Worker()))
    await sender.handled(*receipts)
    assert again.done == numbers(3)


@pytest.mark.parametrize("leaves", [False, True])
@directed
async def test_an_attempt_counts_if_its_process_is_killed_and_not_if_it_leaves(mesh, leaves):
    (sender, b), worker = await pair(mesh, durable_attempts=2), Worker(stuck_at=b"1")
    await sender.together(9, numbers(3))
    for _ in range(3):
        await b.agent(9, handler=worker)
        await asyncio.sleep(1.0)
        if leaves:
            await b.leave()
        await b.start()
    letters = [(letter.attempts, letter.error) for letter in await letters_of(b)]
    if leaves:
        assert (worker.begun, letters) == ([b"0", b"1", b"1", b"1"], [])
    else:
        assert (worker.begun, letters) == ([b"0", b"1", b"1", b"2"], [(2, "the process exited during attempt 2")])


@directed
async def test_a_message_that_was_tried_before_is_not_delivered_until_its_attempt_is_on_the_disk(mesh):
    sender, b = await pair(mesh)
    await b.agent(9)
    await sender.node.call((await sender.send(9, b"0")).delivered, 2.0)
    await b.start()
    fill_disk(b)
    await b.agent(9, handler=(worker := Worker()))
    await asyncio.sleep(1.5)
    assert worker.begun == []
    assert "cannot deliver a durable message" in b.incidents("journal_failed")[0]
    free_disk(b)
    await mesh.until(lambda: worker.done, 1.5)


@directed
async def test_ends_that_cannot_be_written_are_written_later(mesh):
    (sender, b), worker = await pair(mesh, durable_attempts=1), Worker(pause_s=0.2)
    await b.agent(9, handler=worker)
    receipts = await sender.together(9, [b"bad", b"good"])
    await sender.node.call(receipts[0].delivered, 2.0)
    fill_disk(b)
    await sender.handled(receipts[1])
    assert "cannot delete handled messages" in "".join(b.incidents("journal_failed"))
    free_disk(b)
    await asyncio.sleep(1.5)
    await b.start()
    assert ([letter.message_id for letter in await letters_of(b)], held_bytes(b)) == ([receipts[0].message_id], 0)


@pytest.mark.parametrize("is_at_work", [False, True])
@directed
async def test_a_handler_that_shows_no_sign_of_work_is_given_up(mesh, is_at_work):
    a, begun = await mesh.node("a", durable_silence_s=0.4), []

    async def handle(message):
        begun.append(mesh.now)
        for _ in range(10 if len(begun) == 1 else 3):
            await asyncio.sleep(0.1)
            if is_at_work:
                await message.progress()

    sender = await Sender.on(a)
    await a.agent(9, handler=handle)
    await sender.handled(await sender.send(9))
    assert len(begun) == (1 if is_at_work else 2)


async def backlog(mesh, count):
    """Node b has stored so many messages for agent 9, which is closed. Returns the node."""
    sender, b = await pair(mesh)
    nine = await b.agent(9)
    await sender.node.call((await sender.together(9, numbers(count)))[-1].delivered, 5.0)
    await b.call(nine.close)
    await asyncio.sleep(0.5)
    return b


async def done_with_a_disk_that_fills(node, at):
    """How many messages agent 9 gets, if nothing can be written from the one with this number on."""
    done = []

    def handle(message):
        done.append(message.payload)
        if message.payload == b"%d" % at:
            fill_disk(node)

    await node.agent(9, handler=handle)
    await asyncio.sleep(0.5)
    return len(done)


@directed
async def test_only_the_first_of_a_backlog_wait_until_their_attempts_are_counted(mesh):
    b = await backlog(mesh, SUSPECTED_AT_START + 1000)
    await b.start()
    assert await done_with_a_disk_that_fills(b, SUSPECTED_AT_START) == SUSPECTED_AT_START + 1000


@directed
async def test_where_deletions_are_late_each_is_counted_first(mesh):
    """Else a message that kills its process could be beyond those that are counted at the next start."""
    b = await backlog(mesh, SUSPECTED_AT_START)
    assert MAX_UNCOMMITTED <= await done_with_a_disk_that_fills(b, 1) < SUSPECTED_AT_START


@directed
async def test_a_handler_that_ignores_its_cancellation_is_given_up(mesh):
    async def deaf(message):
        while True:
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()

    sender, b = await pair(mesh, durable_attempts=1, durable_silence_s=1.0)
    await b.agent(9, handler=deaf)
    stuck, began = await sender.send(9), mesh.now
    with pytest.raises(zmesh.MessageFailed, match="no progress for 1 s"):
        await sender.handled(stuck, within_s=CANCEL_GRACE_S + 2.0)
    assert mesh.now - began > 1.0 + CANCEL_GRACE_S


@directed
async def test_what_a_new_policy_forbids_is_not_delivered_although_it_is_stored(mesh):
    (sender, b), worker = await pair(mesh), Worker(pause_s=2.0)
    await b.agent(9, handler=worker)
    first, second = await sender.together(9, numbers(2))
    await mesh.until(lambda: worker.begun, 2.0)
    await sender.node.call(sender.node.network.apply_policy, b'[everyone]\nmay.subscribe-to = ["news"]\n')
    await sender.handled(first)
    with pytest.raises(zmesh.MessageFailed, match="does not allow a to send"):
        await sender.handled(second)
    assert (worker.begun, b.statistics.lost_refused, held_bytes(b)) == ([b"0"], 1, 0)


@pytest.mark.parametrize(("speaker", "is_believed"), [("a", True), ("c", False)])
@directed
async def test_only_the_sender_says_that_its_messages_were_moved(mesh, speaker, is_believed):
    # No message waits for a second, so none moves to the idle agent.
    sender, receipts, b, _, _ = await work_at_b(mesh, worker := Worker(pause_s=0.3))
    journal_id = node_of(sender.node.network).durable.outbox.table.journal.journal_id
    last = int(receipts[-1].message_id.rpartition(":")[2], 16)
    known = [(int(receipts[-1].message_id[:12], 16), last)]
    nothing_is_left = DurableBatchAck(
        journal_id, assignments=[AssignmentUpdate(9, int(zmesh.MessagePriority.NORMAL), last, [], known)]
    )
    await b.call(node_of(b.network).durable.inbox.receive_ack, speaker, nothing_is_left)
    await mesh.until(lambda: not held_bytes(b), 3.0)
    assert worker.done == numbers(1 if is_believed else 4)


# -- dead letters ------------------------------------------------------------------------------------------------------


async def with_dead_letters(mesh, to=9):
    """Agent 9 on node b has failed at three messages. Returns it with the sender and the letters."""
    sender, b = await pair(mesh, durable_attempts=2)
    nine = await b.agent(9, ["work"], handler=Worker())
    await sender.knows(9)
    await sender.together(to, [b"bad 0", b"good", b"bad 1", b"bad 2"])
    await mesh.until(lambda: b.statistics.lost_dead_letter == 3, 3.0)
    return sender, b, nine, await letters_of(b)


@directed
async def test_dead_letters_are_reported_take_no_room_and_are_purged_by_number(mesh):
    _, b, _, (first, second, third) = await with_dead_letters(mesh)
    assert (held_bytes(b), first.attempts, first.error) == (0, 2, "ValueError: bad 0")
    assert first.message_id in b.incidents("dead_letter")[0]
    assert await b.call(b.network.purge_dead_letters, []) == 0
    assert await b.call(b.network.purge_dead_letters, [second.letter]) == 1
    await b.start()
    assert (await letters_of(b), held_bytes(b)) == ([first, third], 0)


@directed
async def test_a_replayed_letter_has_all_its_attempts_again(mesh):
    _, b, _, (first, _, third) = await with_dead_letters(mesh)
    await b.call(b.network.replay_dead_letters, [first.letter, third.letter])
    await b.start()
    await b.agent(9, handler=(worker := Worker()))
    await mesh.until(lambda: b.statistics.lost_dead_letter == 2, 3.0)
    assert worker.begun[-2:] == [b"bad 2"] * 2
    assert [letter.attempts for letter in await letters_of(b)] == [2, 2, 2]


@directed
async def test_a_replayed_letter_is_handled_although_its_sender_has_let_go_of_it(mesh):
    sender, b, nine, (first, _, _) = await with_dead_letters(mesh, WORK)
    await mesh.until(lambda: not sender.held_bytes, 1.0)
    await b.call(nine.close)
    await b.call(b.network.replay_dead_letters, [first.letter])
    done = []
    await b.agent(9, [WORK.name], handler=lambda message: done.append(message.payload))
    await mesh.until(lambda: done == [b"bad 0"], 2.0)
    explanation = await b.call(b.network.why, first.message_id)
    assert (explanation.state, held_bytes(b)) == ("handled", 0)


@directed
async def test_a_letter_that_cannot_be_stored_for_another_agent_is_kept(mesh):
    _, b, _, letters = await with_dead_letters(mesh)
    await asyncio.sleep(0.5)
    fill_disk(b)
    with pytest.raises(zmesh.JournalError):
        await b.call(b.network.replay_dead_letters, [letters[0].letter], to=10)
    free_disk(b)
    assert (await letters_of(b), b.statistics.durable_outbox_bytes) == (letters, 0)
    await b.call(b.network.replay_dead_letters, [letters[0].letter], to=10)
    assert (await letters_of(b), b.statistics.durable_outbox_bytes) == (letters[1:], len(b"bad 0"))


# -- what became of a message ------------------------------------------------------------------------------------------


@directed
async def test_a_node_calls_a_message_handled_only_if_it_knows_that(mesh):
    sender, b = await pair(mesh, durable_attempts=1)
    await b.agent(9, handler=Worker(pause_s=0.5))
    await sender.knows(9)
    done, expired, failed = await sender.send(9), await sender.send(9, ttl_ms=200), await sender.send(9, b"bad")
    await mesh.until(lambda: b.statistics.lost_dead_letter, 2.0)
    mesh.kill("a")

    async def state_of(message_id):
        report = await b.call(node_of(b.network).durable.report_of, message_id)
        return report and report.state.value

    of_another_journal = f"{'0' * 12}:{done.message_id.partition(':')[2]}"
    ids = [done.message_id, expired.message_id, failed.message_id, of_another_journal, "no id"]
    assert [await state_of(message_id) for message_id in ids] == ["handled", None, "failed", None, None]
    await asyncio.sleep(0.5)
    await b.start()  # and forgets its losses
    assert [await state_of(message_id) for message_id in ids] == ["delivered", "delivered", "failed", None, None]


# -- writes and acks that are gathered ---------------------------------------------------------------------------------


@directed
async def test_quick_handlers_that_await_share_their_writes_and_a_slow_one_is_counted(mesh, monkeypatch):
    sender, b = await pair(mesh)
    record_attempts, counted = InboxTable.record_attempts, []

    def noting(table, attempts, done=None):
        counted.extend(attempts)
        record_attempts(table, attempts, done)

    async def handler(message):
        await asyncio.sleep(60.0 if message.payload == b"slow" else 0.0001)

    monkeypatch.setattr(InboxTable, "record_attempts", noting)
    receipts = [await sender.send(9, payload) for payload in (*numbers(20), b"slow")]
    await asyncio.sleep(0.5)
    await b.agent(9, handler=handler)
    await sender.handled(*receipts[:-1], within_s=5.0)  # their outcomes do not wait for the slow one
    await asyncio.sleep(0.05)
    assert len(counted) < 5
    assert counted[-1] == counted[0] + 20


@directed
async def test_arguments_that_only_equal_those_of_the_last_message_are_checked(mesh):
    a = await mesh.node("a")
    agent = await a.agent(7)
    await a.call(agent.send, 1, b"", durable=True)
    with pytest.raises(zmesh.UnknownAgent):
        await a.call(agent.send, 1.0, b"", durable=True)
