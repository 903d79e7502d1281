"""What remains of a pair of a sender and a receiver when its messages have ended."""

import asyncio
import gc
import random
import tracemalloc
from functools import partial

import pytest
from msgspec.structs import replace

import zmesh
from tests.base.sqlite.makers import PRIORITY, SENDER, incoming, opened, outgoing, settle
from tests.messaging.durable.test_sender import WORK, Sender, Worker, fill_disk, free_disk
from tests.support.directed import directed
from tests.support.real_meshes import node_of
from zmesh.base.sqlite.journal import wait_for
from zmesh.errors import JournalError
from zmesh.messaging.durable.receiver import FORGET_IDLE_S
from zmesh.messaging.durable.storage.dead_letters import FailedAttempts, NewDeadLetter
from zmesh.messaging.durable.tables import InboxTable, OutboxTable
from zmesh.messaging.protocol.durable.effects import Gap, ReceivedSpan, SequenceKey
from zmesh.messaging.protocol.durable.receiver import DurableReceiver

pytestmark = pytest.mark.computes

PAIRS = 700  # A dictionary has just doubled at this size, which is the worst case.
NUMBER = 1_800_000_000_000  # Numbers begin at the Unix time in milliseconds.
PRODUCER = (1 << 48) - 1


def use_inbox(journal, agents):
    inbox = InboxTable(journal)
    machine = DurableReceiver(random.Random(1))
    machine.restore(0.0, inbox.last_numbers, [])
    spans = [replace(incoming(NUMBER, to_agent=agent, follows=0), producer_id=PRODUCER) for agent in agents]
    inbox.store(spans)
    for stored in spans:
        span = ReceivedSpan(
            SequenceKey(stored.journal_id, stored.to_agent, stored.priority), stored.first, stored.last, stored.row
        )
        machine.serve(0.0, stored.to_agent, 1)
        machine.accept_new(span.sequence, NUMBER, NUMBER, 0)
        machine.stored(0.0, [span])
        machine.handled(0.0, span, NUMBER)
        machine.serve(0.0, stored.to_agent, 0)
    inbox.delete(spans)
    machine.forget_idle()
    return inbox, machine


def use_outbox(journal, agents):
    outbox = OutboxTable(journal, NUMBER - 1)
    spans = [replace(outgoing(NUMBER, to_agent=agent), producer_id=PRODUCER) for agent in agents]
    for span in spans:
        outbox.last_numbers[span.to_agent, span.priority] += 1
    outbox.append(spans)
    outbox.delete(spans)
    return outbox


def memory_of(journal, use, agents):
    """The bytes that are freed together with the result of ``use``."""
    tracemalloc.start()
    try:
        kept = [use(journal, agents)]
        settle(journal)
        settle(journal)
        gc.collect()
        before, _ = tracemalloc.get_traced_memory()
        kept.clear()
        gc.collect()
        return before - tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()


def used_bytes(connection):
    pages, free, size = (
        connection.execute(f"PRAGMA {name}").fetchone()[0] for name in ("page_count", "freelist_count", "page_size")
    )
    return (pages - free) * size


@pytest.mark.parametrize("use", [use_inbox, use_outbox])
def test_an_ended_pair_costs_at_most_300_bytes(tmp_path, use):
    rng = random.Random(1)
    with opened(tmp_path / "j") as journal:
        empty = journal.run(used_bytes)
        assert 50 < memory_of(journal, use, [rng.getrandbits(63) for _ in range(PAIRS)]) / PAIRS <= 300
        assert 50 < (journal.run(used_bytes) - empty) / PAIRS <= 300
        assert 50 < memory_of(journal, use, []) / PAIRS <= 300, "after a restart"


def test_a_forgotten_sequence_still_has_its_duplicates_and_gaps(tmp_path):
    key = SequenceKey(SENDER, 9, PRIORITY)
    with opened(tmp_path / "j") as journal:
        _, machine = use_inbox(journal, [9])
    assert (machine.sequences, machine.last_ended(key), machine.accepted(key)) == ({}, NUMBER, NUMBER)
    assert machine.accept_new(key, NUMBER, NUMBER, 0) == NUMBER + 1
    machine.forget_idle()
    assert machine.accept_new(key, NUMBER + 2, NUMBER + 2, NUMBER + 1) is None
    assert machine.answers([(key, None)]) == (Gap(key, NUMBER),)


@directed
async def test_a_receiver_releases_the_state_of_a_sender_that_is_gone_and_knows_it_when_it_returns(mesh):
    b = await mesh.node("b", timings=zmesh.Timings(forget_after_s=5.0, resume_window_s=3.0))
    a, worker = await mesh.node("a"), Worker()
    await b.agent(9, ["work"], handler=worker)
    sender = await Sender.on(a)
    await sender.knows(9)
    receipt = await sender.send(WORK, b"once")
    fill_disk(a)  # The sender cannot delete its copy, and sends it again after its restart.
    await mesh.until(lambda: worker.done, 5.0)
    a.host.kill()
    await asyncio.sleep(2 * FORGET_IDLE_S)
    await b.agent(10)
    await asyncio.sleep(1.0)
    inbox = node_of(b.network).durable.inbox
    assert (inbox.machine.sequences, node_of(b.network).durable.outbox.acks.senders) == ({}, {})
    assert (await b.call(b.network.why, receipt.message_id)).state is zmesh.MessageState.HANDLED
    free_disk(a)
    await a.start()
    sender = await Sender.on(a)
    await sender.knows(9)
    await sender.handled(await sender.send(9, b"next"))
    assert (worker.done, b.statistics.durable_duplicates) == ([b"once", b"next"], 1)


# -- more sequences than rows have ids for -----------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(3))
def test_an_inbox_reuses_the_ids_of_ended_sequences_and_keeps_their_numbers(tmp_path, seed):
    rng = random.Random(seed)
    lasts = {}
    with opened(tmp_path / "j") as journal:
        inbox = InboxTable(journal, max_sequences=5)
        waiting, dead = incoming(1, to_agent=100), incoming(1, to_agent=101, journal_id=bytes(16))
        inbox.store([waiting, dead])
        inbox.delete([], new_dead_letters=[NewDeadLetter(dead.row, 1, FailedAttempts("failed", 0, 1))])
        for step in range(30):
            if step % 10 == 9:
                inbox = InboxTable(journal, max_sequences=5)
            keys = [(SENDER, agent, PRIORITY) for agent in rng.sample(range(12), rng.randint(1, 3))]
            spans = [incoming(step + 1, to_agent=key[1], follows=lasts.get(key, 0)) for key in keys]
            wait_for(partial(inbox.store, spans))
            lasts |= dict.fromkeys(keys, step + 1)
            inbox.delete(spans)
        inbox = InboxTable(journal, max_sequences=5)
        assert inbox.last_numbers == lasts | {(SENDER, 100, PRIORITY): 1, (bytes(16), 101, PRIORITY): 1}
        wait_for(partial(inbox.replay, [1]))
        assert [(span.journal_id, span.to_agent) for span in inbox.load_now()] == [(SENDER, 100), (bytes(16), 101)]


def test_an_outbox_refuses_a_sequence_only_while_all_ids_have_messages(tmp_path):
    with opened(tmp_path / "j") as journal:
        outbox = OutboxTable(journal, max_sequences=2)
        first, second, third = (replace(outgoing(5, to_agent=agent), producer_id=PRODUCER) for agent in (1, 2, 3))
        outbox.append([first, second])
        with pytest.raises(JournalError, match="messages of 2 streams"):
            outbox.append([third])
        outbox.delete([first])
        wait_for(partial(outbox.append, [third]))
        outbox = OutboxTable(journal, max_sequences=2)
        assert sorted(span.to_agent for span in outbox.load_now()) == [2, 3]
        assert (outbox.last_numbers[1, PRIORITY], outbox.known_producers(1, PRIORITY)) == (5, [(PRODUCER, 5)])
