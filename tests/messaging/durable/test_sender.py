"""Durable messages at their sender, one rule at a time, on the virtual clock."""

import asyncio

import pytest

import zmesh
from tests.support.directed import directed
from tests.support.real_meshes import node_of
from zmesh import MessagePriority, MessageState, MessageType
from zmesh.messaging.durable.receipts import SPARE
from zmesh.messaging.durable.spans import CACHED_BYTES
from zmesh.messaging.durable.tables import OutboxTable
from zmesh.messaging.protocol.durable.work_queue import ABSENT_S

pytestmark = pytest.mark.computes

WORK = zmesh.Capability("work")


class Worker:
    """A handler that takes ``pause_s``, never returns from ``stuck_at``, and fails at payloads that begin "bad"."""

    def __init__(self, pause_s=0.0, stuck_at=None):
        self.pause_s, self.stuck_at = pause_s, stuck_at
        self.begun = []  # payloads
        self.messages = []  # that it has done

    def __call__(self, message):
        self.begun.append(message.payload)
        if message.payload == self.stuck_at:
            return asyncio.Event().wait()
        return self._later(message) if self.pause_s else self._finish(message)

    async def _later(self, message):
        await asyncio.sleep(self.pause_s)
        self._finish(message)

    def _finish(self, message):
        if message.payload.startswith(b"bad"):
            raise ValueError(message.payload.decode())
        self.messages.append(message)

    @property
    def done(self):
        return [message.payload for message in self.messages]


class Sender:
    """Agent 7 on a node."""

    @classmethod
    async def on(cls, node):
        sender = cls()
        sender.node, sender.agent = node, await node.agent(7)
        await node.call(node.network.dead_letters)  # opens the journal, so that the next messages are stored together
        return sender

    def send(self, to, payload=b"", **options):
        return self.node.call(self.agent.send, to, payload, durable=True, **options)

    def together(self, to, payloads, **options):
        """Send in one tick of the event loop."""
        return self.node.call(
            lambda: asyncio.gather(*(self.agent.send(to, each, durable=True, **options) for each in payloads))
        )

    def publish(self, group, payload=b""):
        return self.node.call(self.agent.publish, group, payload, durable=True)

    async def handled(self, *receipts, within_s=5.0):
        for receipt in receipts:
            await self.node.call(receipt.handled, within_s)

    async def knows(self, agent_id):
        await self.node.call(self.node.network.registry.wait_for_agent, agent_id)

    async def why(self, receipt):
        return await self.node.call(self.node.network.why, receipt.message_id)

    def work_of(self, *agent_ids):
        """How many unfinished messages of each agent count when one is chosen."""
        return [node_of(self.node.network).durable.work_of(agent_id) for agent_id in agent_ids]

    @property
    def held_bytes(self):
        return self.node.statistics.durable_outbox_bytes


def numbers(count, first=0):
    return [b"%d" % number for number in range(first, first + count)]


def fill_disk(node):
    node.host.disk.conditions.capacity_bytes = node.host.disk.used_bytes


def free_disk(node):
    node.host.disk.conditions.capacity_bytes = None


# -- storing -----------------------------------------------------------------------------------------------------------


@directed
async def test_messages_that_are_sent_together_keep_their_own_options(mesh):
    a, worker = await mesh.node("a"), Worker()
    sender, other = await Sender.on(a), await a.agent(8)
    cases = [
        (sender.agent, {"ttl_ms": 500}),
        (sender.agent, {}),
        (other, {}),
        (sender.agent, {"message_type": MessageType.QUERY}),
        (sender.agent, {"message_type": MessageType.QUERY, "ttl_ms": 500}),
        (sender.agent, {"priority": MessagePriority.LOW}),
    ]
    receipts = await a.call(
        lambda: asyncio.gather(*(agent.send(9, b"", durable=True, **options) for agent, options in cases))
    )
    await asyncio.sleep(1.0)
    await a.agent(9, handler=worker)
    await asyncio.sleep(0.5)
    assert {(each.message_id, each.from_agent, each.message_type, each.priority) for each in worker.messages} == {
        (receipts[1].message_id, 7, MessageType.COMMAND, MessagePriority.NORMAL),
        (receipts[2].message_id, 8, MessageType.COMMAND, MessagePriority.NORMAL),
        (receipts[3].message_id, 7, MessageType.QUERY, MessagePriority.NORMAL),
        (receipts[5].message_id, 7, MessageType.COMMAND, MessagePriority.LOW),
    }
    assert [receipt.cause for receipt in receipts] == ["expired", "", "", "", "expired", ""]
    assert (a.statistics.durable_stored, a.statistics.lost_expired, sender.held_bytes) == (6, 2, 0)


@directed
async def test_the_limit_counts_what_waits_also_after_a_restart_and_nothing_else(mesh):
    a = await mesh.node("a", durable_limit_bytes=1000)
    await (await Sender.on(a)).send(9, bytes(600))
    await a.start()
    sender = await Sender.on(a)
    receipt = await sender.send(9, bytes(400))
    with pytest.raises(zmesh.JournalError, match="1000 bytes undelivered"):
        await sender.send(9, b"x")
    await a.agent(9, handler=Worker())
    await sender.handled(receipt)
    await sender.handled(await sender.send(9, bytes(1000)))


@directed
async def test_a_message_that_cannot_be_stored_is_refused_and_leaves_no_trace(mesh):
    a, worker = await mesh.node("a"), Worker()
    sender = await Sender.on(a)
    await a.agent(9, handler=worker)
    await sender.handled(await sender.send(9, b"before"))
    await asyncio.sleep(0.5)
    fill_disk(a)
    with pytest.raises(zmesh.JournalError, match="disk"):
        await sender.send(9, b"refused")
    assert sender.held_bytes == 0
    free_disk(a)
    await sender.handled(await sender.send(9, b"after"))
    assert worker.done == [b"before", b"after"]


@directed
async def test_a_send_that_is_cancelled_does_not_disturb_those_beside_it(mesh):
    a = await mesh.node("a")
    sender = await Sender.on(a)
    await a.agent(9, handler=Worker())

    async def send_two_and_cancel_one():
        first, second = (asyncio.ensure_future(sender.agent.send(9, b"", durable=True)) for _ in range(2))
        await asyncio.sleep(0)
        first.cancel()
        return await second

    await sender.handled(await a.call(send_two_and_cancel_one))


@directed
async def test_a_ttl_counts_from_the_send_over_restarts_and_both_journals(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    await (await Sender.on(a)).send(9, ttl_ms=4000)
    sent_at = mesh.now
    await asyncio.sleep(1.5)
    await a.start()
    await b.agent(9, handler=Worker(stuck_at=b""))
    await mesh.until(lambda: b.statistics.durable_kept, 2.0)
    await b.start()
    await mesh.until(lambda: b.statistics.lost_expired, 4.0)
    assert mesh.now - sent_at == pytest.approx(4.0, abs=0.2)
    assert b.statistics.durable_inbox_bytes == 0


@directed
async def test_a_message_expires_in_the_journal_of_a_sender_that_has_restarted(mesh):
    a = await mesh.node("a")
    await (await Sender.on(a)).send(9, ttl_ms=2000)
    await asyncio.sleep(1.0)
    await a.start()
    assert await mesh.until(lambda: a.statistics.lost_expired, 2.0) == pytest.approx(1.0, abs=0.2)
    await asyncio.sleep(0.5)
    await a.start()
    await asyncio.sleep(0.5)
    assert a.statistics.lost_expired == 0, "it was deleted"


# -- sending -----------------------------------------------------------------------------------------------------------


@directed
async def test_what_the_receiver_has_stored_is_deleted_at_the_sender(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    sender = await Sender.on(a)
    await b.agent(9)
    await a.call((await sender.send(9, b"payload")).delivered, 5.0)
    assert sender.held_bytes == 0
    await asyncio.sleep(0.5)
    await a.start()
    await asyncio.sleep(2.0)
    assert b.statistics.durable_duplicates == 0


@directed
async def test_what_was_on_its_way_to_a_process_that_ends_is_sent_to_the_next(mesh):
    a, b, worker = await mesh.node("a"), await mesh.node("b"), Worker()
    sender = await Sender.on(a)
    await b.agent(9, handler=worker)
    await sender.handled(await sender.send(9, b"first"))
    await asyncio.sleep(0.5)
    mesh.pause("b")
    receipt = await sender.send(9, b"second")
    await a.call(receipt.sent, 1.0)
    await b.start()
    await b.agent(9, handler=worker)
    await sender.handled(receipt)
    assert worker.done == [b"first", b"second"]


@directed
async def test_messages_follow_their_agent_to_another_node(mesh):
    a, b, worker = await mesh.node("a"), await mesh.node("b"), Worker()
    sender, nine = await Sender.on(a), await b.agent(9, handler=worker)
    await sender.handled(await sender.send(9, b"there"))
    await b.call(nine.close)
    await mesh.until(lambda: a.network.registry.agent(9) is None, 2.0)
    receipt = await sender.send(9, b"here")
    await a.agent(9, handler=worker)
    await sender.handled(receipt)
    assert (b.statistics.durable_handled, a.statistics.durable_handled) == (1, 1)


@directed
async def test_more_than_fits_into_memory_is_read_from_the_journals(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    sender, worker = await Sender.on(a), Worker(pause_s=0.5)
    payloads = [bytes([number]) * 2**20 for number in range(2 + CACHED_BYTES // 2**20)]
    receipts = await sender.together(9, payloads)
    await b.agent(9, handler=worker)
    await a.call(receipts[-1].delivered, 5.0)
    worker.pause_s = 0.0
    await sender.handled(*receipts)
    assert [payload == expected for payload, expected in zip(worker.done, payloads, strict=True)] == [True] * 18
    assert sender.held_bytes == b.statistics.durable_inbox_bytes == 0


# -- receipts ----------------------------------------------------------------------------------------------------------


@directed
async def test_a_receipt_reports_each_stage_when_it_is_reached_and_not_before(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    sender = await Sender.on(a)
    receipt = await sender.send(9)
    waits = [a.call(wait) for wait in (receipt.sent, receipt.delivered, receipt.handled)]

    async def after(seconds):
        await asyncio.sleep(seconds)
        return receipt.state, (await sender.why(receipt)).state, [wait.done() for wait in waits]

    assert await after(0.5) == (MessageState.QUEUED, "queued", [False, False, False])
    await b.call(b.network.dead_letters)
    fill_disk(b)
    await b.agent(9, handler=Worker(pause_s=2.0))
    assert await after(0.5) == (MessageState.SENT, "sent", [True, False, False])
    free_disk(b)
    assert await after(1.5) == (MessageState.DELIVERED, "delivered", [True, True, False])
    assert (await after(2.0))[1:] == ("handled", [True, True, True])


@directed
async def test_each_of_messages_sent_together_has_its_own_outcome(mesh):
    a, b = await mesh.node("a"), await mesh.node("b", durable_attempts=1)
    sender = await Sender.on(a)
    await b.agent(9, handler=Worker())
    payloads = [b"good", b"bad one", b"bad two", b"good", b"good", b"bad three"]
    for payload, receipt in zip(payloads, await sender.together(9, payloads), strict=True):
        if payload == b"good":
            await sender.handled(receipt)
        else:
            with pytest.raises(zmesh.MessageFailed, match=payload.decode()):
                await sender.handled(receipt)


@directed
async def test_a_message_is_not_called_handled_because_its_neighbours_are(mesh):
    a = await mesh.node("a")
    sender = await Sender.on(a)
    await a.agent(9, handler=Worker(stuck_at=b"1"))
    await a.agent(10, handler=Worker())
    first, second = await sender.together(9, numbers(2))
    await sender.handled(first, *await sender.together(10, numbers(3)))
    with pytest.raises(zmesh.RequestTimeout):
        await sender.handled(second, within_s=0.5)


@directed
async def test_receipts_end_when_their_node_leaves(mesh):
    a = await mesh.node("a")
    sender = await Sender.on(a)
    waits = [a.call(receipt.handled) for receipt in await sender.together(9, numbers(2))]
    await a.leave()
    for wait in waits:
        with pytest.raises(zmesh.NetworkError, match="left"):
            await asyncio.wait_for(wait, 1.0)


@directed
async def test_a_receipt_in_use_outlasts_thousands_that_are_not(mesh):
    a = await mesh.node("a")
    sender = await Sender.on(a)
    receipt = await sender.send(9)
    await a.call(
        lambda: asyncio.gather(*(sender.agent.send(10, b"", durable=True, ttl_ms=1 + n % 2) for n in range(SPARE + 1)))
    )
    await a.agent(9, handler=Worker())
    await sender.handled(receipt)


# -- work that any of several agents may do ----------------------------------------------------------------------------


async def work_at_b(mesh, worker, count=4, **settings):
    """Node b has stored messages to a capability for its agent 9. Agent 8 on node a could do them as well."""
    a, b, other = await mesh.node("a", **settings), await mesh.node("b"), Worker()
    sender, nine = await Sender.on(a), await b.agent(9, ["work"], handler=worker)
    await sender.knows(9)
    receipts = await sender.together(WORK, numbers(count))
    await a.call(receipts[-1].delivered, 1.0)
    await a.agent(8, ["work"], handler=other)
    await asyncio.sleep(0.2)
    return sender, receipts, b, nine, other


@directed
async def test_work_stays_with_an_agent_that_is_present_and_starts_it_within_a_second(mesh):
    sender, receipts, _, _, other = await work_at_b(mesh, Worker(pause_s=0.3), durable_takeover_s=0.5)
    assert (sender.held_bytes, sender.work_of(8, 9)) == (4, [0, 4]), "the sender keeps it too"
    await sender.handled(*receipts)
    await asyncio.sleep(0.1)
    assert (other.begun, sender.held_bytes) == ([], 0)


@directed
async def test_what_a_silent_node_has_not_done_moves_after_the_time_of_takeover(mesh):
    sender, receipts, _, _, other = await work_at_b(mesh, Worker(stuck_at=b"2"), durable_takeover_s=4.0)
    mesh.power_off("b")
    assert await mesh.until(lambda: other.begun, 8.0) > 5.5  # two seconds pass before it counts as silent
    await sender.handled(*receipts)
    await asyncio.sleep(0.1)
    assert [(each.payload, each.message_id) for each in other.messages] == [
        (b"%d" % at, receipts[at].message_id) for at in (2, 3)
    ]
    assert (sender.held_bytes, sender.work_of(8, 9)) == (0, [0, 0])
    await asyncio.sleep(0.5)
    await sender.node.start()
    assert sender.held_bytes == 0, "neither row is left in the journal"


@pytest.mark.parametrize(("is_killed", "sends_more"), [(False, False), (True, False), (True, True)])
@pytest.mark.parametrize("new_home", ["a", "c"])
@directed
async def test_work_follows_its_agent_to_another_node(mesh, new_home, is_killed, sends_more):
    nodes = {name: await mesh.node(name) for name in "abc"}
    sender, moved = await Sender.on(nodes["a"]), Worker()
    nine = await nodes["b"].agent(9, ["work"], handler=Worker(stuck_at=b"2"))
    await sender.knows(9)
    await sender.together(WORK, numbers(4))
    await asyncio.sleep(1.0)
    if is_killed:
        mesh.power_off("b")
    else:
        await nodes["b"].call(nine.close)
    await asyncio.sleep(4.0)
    await nodes[new_home].agent(9, ["work"], handler=moved)
    if sends_more:
        await asyncio.sleep(1.0)
        await sender.together(WORK, [b"later"])
    await asyncio.sleep(20.0)
    assert sorted(each.payload for each in moved.messages) == [b"2", b"3"] + [b"later"] * sends_more
    assert sender.held_bytes == 0


@directed
async def test_a_message_for_one_agent_stays_when_work_that_was_sent_with_it_moves(mesh):
    a, b, other = await mesh.node("a"), await mesh.node("b"), Worker()
    sender, nine = await Sender.on(a), await b.agent(9, ["work"], handler=Worker(stuck_at=b"any"))
    await sender.knows(9)
    sent = ((WORK, b"any"), (9, b"nine"), (WORK, b"any other"))
    await a.call(lambda: asyncio.gather(*(sender.agent.send(to, each, durable=True) for to, each in sent)))
    await a.agent(8, ["work"], handler=other)
    await b.call(nine.close)
    await asyncio.sleep(ABSENT_S + 1.5)
    await b.agent(9, handler=(again := Worker()))
    await asyncio.sleep(1.0)
    assert (other.done, again.done) == ([b"any", b"any other"], [b"nine"])


@directed
async def test_a_node_that_restarts_at_once_keeps_its_work(mesh):
    sender, receipts, b, _, other = await work_at_b(mesh, Worker(stuck_at=b"0"))
    await b.start()
    await asyncio.sleep(ABSENT_S / 2)
    await b.agent(9, ["work"], handler=(again := Worker()))
    await sender.handled(*receipts)
    assert (again.done, other.begun) == (numbers(4), [])


@directed
async def test_a_node_that_returns_does_nothing_that_was_moved_meanwhile(mesh):
    sender, receipts, b, _, _ = await work_at_b(mesh, Worker(stuck_at=b"0"), durable_takeover_s=1.0)
    mesh.kill("b")
    await sender.handled(*receipts)
    await asyncio.sleep(0.5)
    await sender.node.start()  # it no longer knows whom to notify
    with mesh.partition("b"):
        await b.start()
        await b.agent(9, ["work"], handler=(again := Worker()))
        await asyncio.sleep(1.0)
    await mesh.until(lambda: not b.statistics.durable_inbox_bytes, 5.0)
    assert again.begun == []
    assert "reassigned to another agent" in str(await b.call(b.network.why, receipts[1].message_id))


@directed
async def test_a_node_that_was_cut_off_stops_at_what_was_moved_meanwhile(mesh):
    worker = Worker(pause_s=8.0)
    sender, receipts, b, _, _ = await work_at_b(mesh, worker, durable_takeover_s=1.0)
    with mesh.partition("b"):
        await sender.handled(*receipts)
        await asyncio.sleep(0.5)
        await sender.node.start()
    await mesh.until(lambda: not b.statistics.durable_inbox_bytes, 8.0)
    assert worker.begun == [b"0"]


@directed
async def test_a_sender_that_has_restarted_learns_what_is_done_and_lets_go(mesh):
    worker = Worker(pause_s=0.3)
    sender, _, _, _, other = await work_at_b(mesh, worker)
    mesh.kill("a")
    await mesh.until(lambda: len(worker.done) == 4, 2.0)
    await sender.node.start()
    await mesh.until(lambda: not sender.held_bytes, 2.0)
    assert (worker.begun, other.begun) == (numbers(4), [])


@directed
async def test_work_that_a_node_has_lost_with_its_disk_is_sent_again(mesh):
    sender, receipts, b, _, other = await work_at_b(mesh, Worker(stuck_at=b"0"))
    mesh.kill("b")
    for name in b.host.disk.names():
        b.host.disk.remove(name)
    await b.start()
    await b.agent(9, ["work"], handler=(again := Worker()))
    await sender.handled(*receipts, within_s=8.0)
    await asyncio.sleep(0.1)
    assert (again.done, other.begun, sender.work_of(9)) == (numbers(4), [], [0])


@directed
async def test_new_work_does_not_overtake_what_a_lost_agent_has(mesh):
    a, b, other = await mesh.node("a"), await mesh.node("b"), Worker()
    sender = await Sender.on(a)
    await b.agent(9, ["work"], handler=Worker(stuck_at=b"0"))
    await sender.knows(9)
    receipts = [await sender.send(WORK, payload) for payload in numbers(20)]
    await a.agent(8, ["work"], handler=other)
    await b.leave()
    await sender.handled(*receipts)
    assert other.done == numbers(20)


@directed
async def test_the_next_process_of_the_sender_knows_what_its_work_was_for(mesh):
    sender, _, _, _, _ = await work_at_b(mesh, Worker(stuck_at=b"0"))
    mesh.kill("a", "b")
    await sender.node.start()
    await sender.node.agent(8, ["work"], handler=(other := Worker()))
    await mesh.until(lambda: other.done == numbers(4), ABSENT_S + 1.0)


@directed
async def test_a_node_lets_go_of_work_that_others_have_done_for_an_agent_that_was_closed(mesh):
    """Programs may open and close an agent for each task: their node's disk must not fill."""
    sender, receipts, b, nine, other = await work_at_b(mesh, None)
    assert b.statistics.durable_inbox_bytes
    await b.call(nine.close)
    await sender.handled(*receipts)
    await mesh.until(lambda: not b.statistics.durable_inbox_bytes, 1.0)
    assert other.done == numbers(4)


@directed
async def test_work_that_is_being_given_to_another_agent_is_not_lost_if_the_first_is_back_meanwhile(mesh, monkeypatch):
    """The first one's node may let go of it only when the sender has stored it for the other agent."""
    sender, receipts, b, nine, other = await work_at_b(mesh, None)
    append, stores = OutboxTable.append, []
    monkeypatch.setattr(OutboxTable, "append", lambda *arguments: stores.append(arguments))  # a slow disk
    await b.call(nine.close)
    await mesh.until(lambda: stores, ABSENT_S + 1.5, "it is to be stored for the other agent")
    await b.agent(9, ["work"], handler=(again := Worker()))
    await asyncio.sleep(1.5)
    assert b.statistics.durable_inbox_bytes
    await sender.node.call(append, *stores.pop())
    await sender.handled(*receipts)
    await mesh.until(lambda: not b.statistics.durable_inbox_bytes, 1.0)
    assert (other.done, again.begun, stores) == (numbers(4), [], [])


@directed
async def test_work_that_ends_while_it_is_being_moved_is_not_done_again(mesh, monkeypatch):
    sender, receipts, _, _, other = await work_at_b(mesh, worker := Worker(pause_s=1.0), durable_takeover_s=0.5)
    append, stores = OutboxTable.append, []
    monkeypatch.setattr(OutboxTable, "append", lambda *arguments: stores.append(arguments))  # a slow disk
    with mesh.partition("b"):
        await mesh.until(lambda: stores and len(worker.done) == 4, 5.0)
    await sender.handled(*receipts)
    await asyncio.sleep(0.1)
    await sender.node.call(append, *stores.pop())
    await asyncio.sleep(1.0)
    assert (other.begun, sender.held_bytes, sender.work_of(8, 9)) == ([], 0, [0, 0])
    await sender.node.start()
    assert sender.held_bytes == 0


@directed
async def test_work_that_a_silent_node_may_have_stored_waits_for_the_takeover_too(mesh):
    a, b, other = await mesh.node("a", durable_takeover_s=3.0), await mesh.node("b"), Worker()
    sender = await Sender.on(a)
    await b.agent(9, ["work"], handler=Worker())
    await sender.knows(9)
    await sender.handled(await sender.send(WORK))
    mesh.power_off("b")
    receipt = await sender.send(WORK)
    await a.agent(8, ["work"], handler=other)
    assert await mesh.until(lambda: other.begun, 7.0) > 4.5  # two seconds pass before it counts as silent
    await sender.handled(receipt)


@directed
async def test_work_that_could_not_be_moved_is_moved_when_the_disk_has_room(mesh):
    sender, receipts, b, nine, other = await work_at_b(mesh, None)
    fill_disk(sender.node)
    await b.call(nine.close)
    await asyncio.sleep(ABSENT_S + 1.5)
    assert (other.begun, sender.held_bytes) == ([], 4)
    free_disk(sender.node)
    await sender.handled(*receipts)
    assert other.done == numbers(4)
