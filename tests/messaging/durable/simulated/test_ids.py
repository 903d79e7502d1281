"""A durable message keeps the id that its sender gave it, and its unique durable id, on every path."""

import asyncio
import pickle
import sqlite3
from contextlib import closing

import pytest

import zmesh
from tests.messaging.durable.simulated.test_moves import machine
from tests.support.directed import directed, ephemeral
from tests.support.real_meshes import node_of
from zmesh.base.limits import MESSAGE_ID_BYTES
from zmesh.messaging.durable.storage.rows import StoredSpan, pack_row, unpack_row

WORKER = 7
WORK = zmesh.Capability("work")
DESTINATIONS = pytest.mark.parametrize("to", [WORKER, WORK], ids=["id", "capability"])


def ids_for(count):
    """Ids of all lengths, also such as look like zmesh's own."""
    odd = ["x", "é" * (MESSAGE_ID_BYTES // 2), "0123456789ab:7:1:1", "100%d\0:"]
    return [*odd, *(f"doc-{number}" for number in range(count))][:count]


def send(node, to, ids, **fields):
    """Send messages in one tick, so that they share rows. Each payload repeats its id."""
    messages = [zmesh.AgentMessage(1, to, each.encode(), message_id=each, **fields) for each in ids]
    return node.call(lambda: asyncio.gather(*(node.network.send_message(each, durable=True) for each in messages)))


def both_ids(items):
    return [(each.message_id, each.durable_id) for each in items]


class Worker:
    """Gets stuck once it has handled ``limit`` messages, and rejects those whose ids are in ``rejected``."""

    def __init__(self):
        self.done = []

    async def hire(self, node, agent_id=WORKER, limit=None, rejected=()):
        async def handle(message):
            assert message.payload == message.message_id.encode()
            await asyncio.sleep(10_000 if len(self.done) == limit else 0.001)
            if message.message_id in rejected:
                raise zmesh.InvalidArguments("unreadable")
            self.done.append(message)

        agent = await node.agent(agent_id, ["work"], handler=handle)
        await asyncio.sleep(1)
        return agent

    async def expect(self, mesh, receipts, within_s=30):
        await mesh.until(lambda: set(both_ids(self.done)) >= set(both_ids(receipts)), within_s)
        assert set(both_ids(self.done)) == set(both_ids(receipts))


async def pair(mesh, **settings):
    shop = await mesh.node("shop", **settings)
    desk = await mesh.node("desk", **settings)
    await shop.agent(1)
    return shop, desk


@DESTINATIONS
@pytest.mark.parametrize("count", [1, 5, 700])
@pytest.mark.parametrize("is_local", [False, True])
@directed
async def test_handler_and_receipt_have_the_given_id_and_a_unique_durable_id(mesh, to, count, is_local):
    shop, desk = await pair(mesh)
    await (worker := Worker()).hire(shop if is_local else desk)
    ids = ids_for(count)
    receipts = [*await send(shop, to, ids), *await send(shop, to, ids)]
    await worker.expect(mesh, receipts)
    assert [receipt.message_id for receipt in receipts] == 2 * ids
    assert both_ids(worker.done) == both_ids(receipts)
    assert len({receipt.durable_id for receipt in receipts}) == 2 * count


@directed
async def test_messages_with_and_without_given_ids_keep_their_order(mesh):
    shop, desk = await pair(mesh)
    sender = await shop.agent(2)
    await desk.agent(WORKER, handler=(got := []).append)

    def send_one(number):
        if number % 5 < 2:
            return shop.network.send_message(zmesh.AgentMessage(2, WORKER, message_id=f"m{number}"), durable=True)
        return sender.send(WORKER, b"", durable=True)

    for _ in range(2):  # The second round finds the journal open, and takes the fast path.
        got.clear()
        receipts = await shop.call(lambda: asyncio.gather(*map(send_one, range(20))))
        await mesh.until(lambda: len(got) == 20, 5)
        assert both_ids(got) == both_ids(receipts)
        assert [each.message_id for each in got] == [
            f"m{number}" if number % 5 < 2 else each.durable_id for number, each in enumerate(got)
        ]


@directed
async def test_only_durable_messages_have_a_durable_id(mesh):
    shop, desk = await pair(mesh)
    sender = await shop.agent(2)
    agent = await desk.agent(WORKER, handler=(got := []).append)
    await desk.call(agent.join_group, "news")
    await asyncio.sleep(1)
    plain = await shop.call(sender.send, WORKER, b"")
    published = await shop.call(sender.publish, "news", b"", durable=True)
    await mesh.until(lambda: len(got) == 2, 5)
    assert both_ids(got) == both_ids([plain, published]) == [(plain.message_id, ""), (published.message_id,) * 2]


@directed
async def test_messages_with_given_ids_share_rows(mesh):
    shop, _ = await pair(mesh)
    await send(shop, WORKER, ids_for(200))
    assert len(node_of(shop.network).durable.outbox.all_stored()) == 1


def test_row_without_given_ids_has_no_byte_for_them():
    span = StoredSpan(7, 1, 1, 2, [1, 1], 0, "a:1", 0, 0, [b"", b""], 0, producer_id=5)
    _, head, _ = pack_row(1, span)
    span.given_ids = ["x", "y"]
    row = pack_row(1, span)
    assert len(row[1]) - len(head) == len(b"\x00\x92\xa1x\xa1y")
    assert unpack_row(*row).given_ids == ["x", "y"]


@DESTINATIONS
@pytest.mark.parametrize("is_killed", [False, True])
@directed
async def test_ids_survive_restarts_of_both_nodes(mesh, to, is_killed):
    shop, desk = await pair(mesh, grace_period_s=0.1)
    await (worker := Worker()).hire(desk, limit=3)
    receipts = await send(shop, to, ids_for(10))
    for limit in (6, None):
        await asyncio.sleep(2)
        if not is_killed:
            await desk.leave()
        desk.host.kill()
        receipts += await send(shop, WORKER, [f"late-{limit}", f"later-{limit}"])
        await shop.start()
        await desk.start()
        await worker.hire(desk, limit=limit)
    await worker.expect(mesh, receipts)


@directed
async def test_ids_survive_reassignment_to_another_worker(mesh):
    shop, desk = await pair(mesh)
    await (worker := Worker()).hire(desk, limit=3)
    receipts = await send(shop, WORK, ids_for(300))
    await asyncio.sleep(1)
    mesh.power_off("desk")
    await worker.hire(await mesh.node("spare"), agent_id=8)
    await worker.expect(mesh, receipts, 100)
    await shop.call(receipts[-1].handled, 5)
    assert (await shop.call(shop.network.why, receipts[-1].message_id)).state == "handled"


@directed
async def test_ids_survive_a_backlog_and_are_found_there(mesh):
    shop, desk = await pair(mesh)
    receipts = await send(shop, WORK, ids_for(700))
    await shop.start()
    for each in (receipts[500].message_id, receipts[500].durable_id):
        assert (await shop.call(shop.network.why, each)).state == "queued"
    await (worker := Worker()).hire(desk)
    await worker.hire(shop, agent_id=8)
    await worker.expect(mesh, receipts)


@pytest.mark.parametrize("is_forwarded", [False, True])
@directed
async def test_longest_ids_pass_nodes_with_a_small_message_limit(mesh, is_forwarded):
    shop, desk = await pair(mesh, max_message_bytes=1024)
    sender = await ephemeral(mesh, max_message_bytes=1024) if is_forwarded else shop
    await desk.agent(WORKER, handler=(got := []).append)
    messages = [zmesh.AgentMessage(2, WORKER, message_id=f"{number:0{MESSAGE_ID_BYTES}}") for number in range(5000)]
    store = sender.network.send_message
    receipts = await sender.call(lambda: asyncio.gather(*(store(each, durable=True) for each in messages)))
    await mesh.until(lambda: len(got) == len(messages), 30)
    assert both_ids(got) == both_ids(receipts)


@directed
async def test_ids_survive_a_takeover_without_the_sender(mesh):
    desk = await mesh.node("desk")
    shop = await mesh.node("shop")
    await (worker := Worker()).hire(desk, limit=2)
    receipts = await send(shop, WORK, ids_for(6))
    await asyncio.sleep(1)
    await shop.leave()
    await desk.start()
    await worker.hire(desk, agent_id=8)
    await worker.expect(mesh, receipts, 60)


@DESTINATIONS
@directed
async def test_ids_survive_forwarding_by_an_ephemeral_sender(mesh, to):
    await mesh.node("server")
    desk = await mesh.node("desk")
    web = await ephemeral(mesh)
    await (worker := Worker()).hire(desk)
    mesh.power_off("desk")
    receipts = await send(web, to, ids_for(300))
    mesh.power_off("web")
    await desk.start()
    await worker.hire(desk)
    await worker.expect(mesh, receipts)
    assert {message.sender_node for message in worker.done} == {"web"}


@directed
async def test_ids_survive_a_move_to_another_node_of_the_machine(mesh):
    shop = await machine(mesh, "lamp")()
    desk = machine(mesh, "desk")
    first = await desk()
    second = await desk(grace_period_s=0.1)
    await (worker := Worker()).hire(second, limit=3)
    receipts = await send(shop, WORKER, [f"{number:0{MESSAGE_ID_BYTES}}" for number in range(1500)])
    await mesh.until(lambda: second.statistics.durable_kept == len(receipts), 10)
    await second.stop()
    await worker.hire(first)
    await worker.expect(mesh, receipts)


@pytest.mark.parametrize("replay_to", [None, 8, WORK])
@directed
async def test_dead_letter_and_its_replay_have_both_ids(mesh, replay_to):
    shop, desk = await pair(mesh)
    ids = ids_for(6)
    agent = await (worker := Worker()).hire(desk, rejected=ids[1::2])
    receipts = await send(shop, WORKER, ids)
    with pytest.raises(zmesh.MessageFailed) as failed:
        await shop.call(receipts[-1].handled, 5)
    assert failed.value.message_id == ids[-1]
    await desk.call(agent.close)
    await desk.leave()
    await desk.start()
    letters = await desk.call(desk.network.dead_letters)
    assert both_ids(letters) == both_ids(receipts[1::2])
    await worker.hire(desk, agent_id=WORKER if replay_to is None else 8)
    await desk.call(desk.network.replay_dead_letters, [letter.letter for letter in letters], to=replay_to)
    await worker.expect(mesh, receipts)
    assert (await shop.call(shop.network.why, ids[-1])).state == "handled"


@directed
async def test_copy_of_an_ephemeral_machines_dead_letter_has_both_ids(mesh):
    shop = await mesh.node("shop")
    web = await ephemeral(mesh)
    await Worker().hire(web, rejected=["b"])
    receipts = await send(shop, WORKER, ["a", "b", "c"])
    await shop.call(receipts[-1].handled, 5)
    await web.leave()
    await mesh.until(lambda: shop.incidents("dead_letter"), 5)
    assert both_ids(await shop.call(shop.network.dead_letters)) == both_ids(receipts[1:2])


@directed
async def test_why_follows_a_message_by_either_id(mesh):
    shop, desk = await pair(mesh)

    async def states(receipt):
        found = [await shop.call(shop.network.why, each) for each in (receipt.message_id, receipt.durable_id)]
        return {(each.state, each.cause) for each in found}

    (expired,) = await send(shop, WORKER, ["doc"], ttl=500)
    handled, rejected, stuck, waiting = await send(shop, WORKER, ["doc-1", "doc-2", "doc-3", "doc-4"])
    assert await states(handled) == {("queued", "")}
    await asyncio.sleep(2)
    await Worker().hire(desk, limit=2, rejected=["doc-2"])
    await shop.call(stuck.handled, 5)
    assert await states(expired) == {("failed", "expired")}
    assert await states(handled) == {("handled", "")}
    assert await states(rejected) == {("failed", "dead_letter")}
    assert await states(waiting) == {("delivered", "")}
    assert (await shop.call(shop.network.why, "doc-5")).state == "unknown"
    assert [loss.message_id for loss in shop.network.losses() + desk.network.losses()] == ["doc", "doc-2"]


@directed
async def test_once_tells_two_sends_with_one_id_apart_and_recognizes_a_retry(mesh):
    shop, desk = await pair(mesh)
    seen = []
    with closing(sqlite3.connect(":memory:")) as database:

        def deposit(message):
            copy = pickle.loads(pickle.dumps(message))  # noqa: S301  # its own data
            with database:
                seen.append(zmesh.once(database, message if message.attempt == 1 else copy))
            if message.attempt == 1:
                raise OSError("failed after the commit")

        await desk.agent(WORKER, handler=deposit)
        await send(shop, WORKER, ["same", "same"])
        await mesh.until(lambda: len(seen) == 4, 10)
    assert seen == [True, False, True, False]
