"""A permanent machine keeps what an ephemeral receiver has not handled, and its dead letters."""

from __future__ import annotations

import asyncio
import random

import pytest
from msgspec.structs import replace

import zmesh
from tests.support.directed import directed, ephemeral
from tests.support.real_meshes import node_of
from zmesh.messaging.protocol.durable.codec import BookmarkAction, BookmarkMessage


def collect(got, handling_s=0):
    async def handle(message):
        await asyncio.sleep(handling_s)
        got.append((message.payload[0], message.sender_node))

    return handle


def fail(_message):
    raise ValueError("cannot bill")


def in_outbox(node):
    return sum(len(span.senders) for span in node_of(node.network).durable.outbox.all_stored())


async def send(node, numbers, to=7, **options):
    agent = await node.agent()
    return await node.call(
        lambda: asyncio.gather(*(agent.send(to, bytes([n]), durable=True, **options) for n in numbers))
    )


async def letters(node):
    return await node.call(node.network.dead_letters)


async def replay(node):
    return await node.call(node.network.replay_dead_letters, [each.letter for each in await letters(node)])


async def with_dead_letters(mesh, handler=fail, count=2):
    server = await mesh.node("server")
    old = await ephemeral(mesh, "old", durable_attempts=1)
    old.restarts_ephemeral = True
    await old.agent(7, handler=handler)
    await send(server, range(count))
    await mesh.until(lambda: not in_outbox(server), 2)
    return server, old


@pytest.mark.parametrize(("sender", "end"), [("server", "stop"), ("server", "kill"), ("web", "stop")])
@directed
async def test_unhandled_messages_survive_two_deploys_in_order(mesh, caplog, sender, end):
    server = await mesh.node("server")
    node = server if sender == "server" else await ephemeral(mesh)
    await send(node, range(15))
    got = []
    for name in ("first", "second"):
        container = await ephemeral(mesh, name)
        await container.agent(7, handler=collect(got, 1))
        goal = len(got) + 2
        await mesh.until(lambda goal=goal: len(got) == goal, 25)
        await asyncio.sleep(0.5)
        if end == "stop":
            await container.leave()
        else:
            mesh.power_off(name)
    await (await ephemeral(mesh, "third")).agent(7, handler=collect(got))
    await send(node, range(15, 20))
    await mesh.until(lambda: not in_outbox(server), 25)
    assert got == [(number, sender) for number in range(20)]
    assert server.statistics.durable_outbox_bytes == 0
    assert "exist only in" not in caplog.text


async def send_and_exit(mesh, handler, count=6, *, voter=False, **options):
    """Let a script send to the container "old", and exit before that has handled everything."""
    script = await mesh.node("script", voter=voter)
    old = await ephemeral(mesh, "old", durable_attempts=1)
    await old.agent(7, handler=handler)
    await mesh.until(lambda: script.network.registry.home_of(7), 5)
    await send(script, range(count // 2), **options)
    await send(script, range(count // 2, count), **options)
    await script.leave()
    return script, old


def numbers_in(got):
    return [number for number, _ in got]


@pytest.mark.parametrize(("handled", "is_server"), [(4, False), (6, False), (4, True)])
@directed
async def test_sender_that_misses_two_deploys_neither_loses_nor_repeats(mesh, caplog, handled, is_server):
    hub = await mesh.node("hub", voter=True)
    script, old = await send_and_exit(mesh, collect(got := [], 3), voter=is_server)
    await mesh.until(lambda: len(got) == handled, 25)
    await old.leave()
    assert ("2 unhandled durable messages from node script" in caplog.text) is (handled == 4)
    await hub.leave()
    await hub.start()
    new = await ephemeral(mesh, "new")
    await new.agent(7, handler=collect(got, 3))
    await script.start()
    await mesh.until(lambda: script.network.registry.home_of(7), 5)
    await send(script, [6, 7])
    await script.leave()
    await mesh.until(lambda: len(got) == 7, 25)
    await new.leave()
    await (await ephemeral(mesh, "third")).agent(7, handler=collect(got))
    await script.start()
    await mesh.until(lambda: not in_outbox(script), 5)
    assert got == [(number, "script") for number in range(8)]
    assert await letters(script) == []
    assert script.statistics.durable_outbox_bytes == 0
    assert "exist only in" not in caplog.text


@directed
async def test_sender_that_is_cut_off_throughout_a_deploy_repeats_nothing(mesh):
    await mesh.node("hub", voter=True)
    laptop = await mesh.node("laptop")
    old = await ephemeral(mesh, "old")
    await old.agent(7, handler=collect(got := [], 10))
    receipts = await send(laptop, range(3))
    await laptop.call(receipts[-1].delivered)
    with mesh.partition("laptop"):
        await mesh.until(lambda: len(got) == 2, 25)
        await old.leave()
        await (await ephemeral(mesh, "new")).agent(7, handler=collect(got))
    await mesh.until(lambda: not in_outbox(laptop), 40)
    assert numbers_in(got) == [0, 1, 2]


@directed
async def test_container_that_still_runs_tells_its_own_progress(mesh):
    await mesh.node("hub", voter=True)
    script, old = await send_and_exit(mesh, collect(got := [], 3), 2)
    await mesh.until(lambda: len(got) == 2, 25)
    await old.call(old.network.unregister_agent, 7)
    await (await ephemeral(mesh, "new")).agent(7, handler=collect(got))
    await script.start()
    await mesh.until(lambda: not in_outbox(script), 5)
    assert (numbers_in(got), await letters(script)) == ([0, 1], [])


@directed
async def test_messages_that_were_handled_in_time_do_not_expire_at_their_returning_sender(mesh):
    await mesh.node("hub", voter=True)
    script, old = await send_and_exit(mesh, collect([], 3), 2, ttl_ms=10_000)
    await asyncio.sleep(15)
    await old.leave()
    await script.start()
    ids = [span.message_id for span in node_of(script.network).durable.outbox.all_stored()]
    await mesh.until(lambda: not in_outbox(script), 15)
    assert [node_of(script.network).plane.runtime.losses.log.find("", 0, each) for each in ids] == [None, None]


@pytest.mark.parametrize("is_replayed", [False, True])
@directed
async def test_dead_letter_outlasts_a_deploy_that_its_sender_misses(mesh, caplog, is_replayed):
    got = []

    async def handle(message):
        await asyncio.sleep(3)
        await (fail if message.payload[0] == 1 else collect(got))(message)

    await mesh.node("hub", voter=True)
    script, old = await send_and_exit(mesh, handle)
    await mesh.until(lambda: len(got) == 5, 25)
    if is_replayed:
        await replay(old)
    await old.leave()
    await (await ephemeral(mesh, "new")).agent(7, handler=collect(got))
    await script.start()
    await mesh.until(lambda: script.incidents("dead_letter"), 5)
    assert await replay(script) == 1
    await mesh.until(lambda: not in_outbox(script), 5)
    assert numbers_in(got) == [0, 2, 3, 4, 5, 1]
    assert "exist only in" not in caplog.text


@pytest.mark.parametrize("cause", ["crash", "no trustee"])
@directed
async def test_messages_whose_outcome_no_node_knows_become_dead_letters(mesh, cause):
    hub = await mesh.node("hub", voter=True)
    script, old = await send_and_exit(mesh, collect(got := [], 3), 2)
    await mesh.until(lambda: got, 5)
    if cause == "crash":
        mesh.power_off("old")
    else:
        await hub.leave()
        await old.leave()
        await hub.start()
    await script.start()
    await asyncio.sleep(20)
    assert await letters(script) == []  # The container could still return.
    await (await ephemeral(mesh, "new")).agent(7, handler=collect(got))
    await send(script, [2])
    await mesh.until(lambda: not in_outbox(script), 15)
    assert numbers_in(got) == [0, 2]
    assert ["no other node knows" in each.error for each in await letters(script)] == [True, True]


@pytest.mark.parametrize("outdated", ["hub", "spare"])
@directed
async def test_most_advanced_bookmark_wins_when_trustees_disagree(mesh, outdated):
    trustees = {name: await mesh.node(name, voter=True) for name in ("hub", "spare")}
    script, old = await send_and_exit(mesh, collect(got := [], 10), 4)
    durable = node_of(old.network).durable
    outbox = await old.call(durable.open_outbox)
    early = BookmarkMessage(BookmarkAction.STORE, 0, list(durable.inbox.bookmarks()))
    await old.call(outbox.acks.send_bookmarks, outdated, outbox.table.journal.journal_id, early)
    await mesh.until(lambda: len(got) == 2, 25)
    await trustees[outdated].leave()
    await old.leave()
    await trustees[outdated].start()
    await (await ephemeral(mesh, "new")).agent(7, handler=collect(got))
    await script.start()
    await mesh.until(lambda: not in_outbox(script), 15)
    assert (numbers_in(got), await letters(script)) == ([0, 1, 2, 3], [])


@pytest.mark.parametrize("claimed_node", ["old", "new"])
@directed
async def test_only_the_holders_own_bookmark_ends_messages(mesh, claimed_node):
    await mesh.node("hub", voter=True)
    script, old = await send_and_exit(mesh, collect([], 100), 2)
    (real,) = node_of(old.network).durable.inbox.bookmarks()
    mesh.power_off("old")
    new = await ephemeral(mesh, "new")
    outbox = await new.call(node_of(new.network).durable.open_outbox)
    message = BookmarkMessage(BookmarkAction.STORE, 0, [replace(real, node_id=claimed_node, ended=real.stored)])
    await new.call(outbox.acks.send_bookmarks, "hub", outbox.table.journal.journal_id, message)
    await asyncio.sleep(15)
    await new.agent(7)
    await script.start()
    await mesh.until(lambda: not in_outbox(script), 25)
    assert len(await letters(script)) == 2


@directed
async def test_restarted_sender_that_has_heard_from_the_container_resends_after_a_crash(mesh):
    await mesh.node("hub", voter=True)
    script, _ = await send_and_exit(mesh, collect(got := [], 10), 2)
    await script.start()
    await mesh.until(lambda: in_outbox(script) == 1, 15)
    mesh.power_off("old")
    await asyncio.sleep(15)
    await (await ephemeral(mesh, "new")).agent(7, handler=collect(got))
    await mesh.until(lambda: not in_outbox(script), 15)
    assert numbers_in(got) == [0, 1]


@directed
async def test_sender_needs_no_trustee_for_what_it_has_already_settled(mesh):
    hub = await mesh.node("hub", voter=True)
    script, old = await send_and_exit(mesh, collect([], 100), 2)
    await old.leave()
    await script.start()
    await mesh.until(lambda: script.statistics.durable_outbox_bytes, 15)
    new = await ephemeral(mesh, "new")
    await script.leave()
    await script.start()
    assert script.statistics.durable_outbox_bytes == 2
    await hub.leave()
    await new.agent(7, handler=collect(got := []))
    await mesh.until(lambda: numbers_in(got) == [0, 1], 15)


@pytest.mark.parametrize("is_server", [True, False])
@directed
async def test_program_that_sends_and_exits_repeats_nothing_after_a_deploy(mesh, is_server):
    await mesh.node("hub", voter=True)
    sender = await mesh.node("sender", voter=is_server)
    old = await ephemeral(mesh, "old")
    await old.agent(7, handler=collect(got := [], 0.2))
    await mesh.until(lambda: sender.network.registry.home_of(7), 5)
    (receipt,) = await send(sender, [0])
    await sender.call(receipt.handled)
    await send(sender, [1, 2])
    await sender.leave()
    await mesh.until(lambda: len(got) == 3, 5)
    await old.leave()
    await (await ephemeral(mesh, "new")).agent(7, handler=collect(got))
    await sender.start()
    await mesh.until(lambda: not in_outbox(sender), 10)
    assert got == [(number, "sender") for number in range(3)]


@directed
async def test_sender_that_restarts_during_two_deploys_remembers_what_was_handled(mesh):
    await mesh.node("hub")
    sender = await mesh.node("sender")
    receipts = await send(sender, range(6))
    ids = []

    async def handle(message):
        await asyncio.sleep(1)
        ids.append((message.payload[0], message.message_id))

    for goal, pause_s in ((2, 0), (4, 10), (6, 0)):
        container = await ephemeral(mesh, f"web{goal}")
        await container.agent(7, handler=handle)
        await mesh.until(lambda goal=goal: len(ids) == goal, 25)
        await container.leave()
        await asyncio.sleep(pause_s)
        await sender.leave()
        await sender.start()
    assert ids == list(enumerate(each.message_id for each in receipts))


@pytest.mark.parametrize("delay_s", [0, 0.003, 0.01])
@directed
async def test_sender_and_container_that_stop_together_lose_nothing(mesh, delay_s):
    await mesh.node("hub")
    sender = await mesh.node("sender")
    old = await ephemeral(mesh)
    await old.agent(7, handler=collect([], 100))
    (receipt,) = await send(sender, [1])
    await sender.call(receipt.delivered)
    leaving = old.leave()
    await asyncio.sleep(delay_s)
    await asyncio.gather(leaving, sender.leave())
    await sender.start()
    await (await ephemeral(mesh, "new")).agent(7, handler=collect(got := []))
    await mesh.until(lambda: got == [(1, "sender")], 10)


@directed
async def test_handled_message_does_not_expire_with_the_rest_of_its_span(mesh):
    server = await mesh.node("server")
    old = await ephemeral(mesh)
    await old.agent(7, handler=collect([], 1))
    first, second = await send(server, [1, 2], ttl_ms=8000)
    await server.call(first.handled)
    await old.leave()
    with pytest.raises(zmesh.MessageFailed, match="expired"):
        await server.call(second.handled, 10)
    await server.call(first.handled)
    assert node_of(server.network).plane.runtime.losses.log.find("", 0, first.message_id) is None


@pytest.mark.parametrize("receiver", ["permanent", "ephemeral"])
@directed
async def test_only_messages_for_ephemeral_machines_are_kept_and_they_take_no_room(mesh, receiver):
    server = await mesh.node("server")
    node = await (mesh.node("worker") if receiver == "permanent" else ephemeral(mesh))
    await node.agent(7, handler=collect([], 100))
    (receipt,) = await send(server, [1])
    await server.call(receipt.delivered)
    assert in_outbox(server) == (1 if receiver == "ephemeral" else 0)
    assert server.statistics.durable_outbox_bytes == 0


@directed
async def test_messages_of_a_container_without_a_successor_expire_or_are_reported(mesh):
    server = await mesh.node("server")
    old = await ephemeral(mesh)
    await old.agent(7, handler=collect([], 100))
    await send(server, [1])
    (receipt,) = await send(server, [2], ttl_ms=8000)
    await server.call(receipt.delivered)
    await old.leave()
    with pytest.raises(zmesh.MessageFailed, match="expired"):
        await server.call(receipt.handled, 10)
    await mesh.until(lambda: server.incidents("messages_waiting"), 20)


@directed
async def test_message_that_kills_its_containers_becomes_a_dead_letter(mesh):
    server = await mesh.node("server")
    await send(server, range(3))
    started = []

    async def handle(message):
        started.append(message.payload[0])
        await asyncio.sleep(100 if message.payload[0] == 1 else 0)

    for count, name in enumerate(("first", "second"), 1):
        await (await ephemeral(mesh, name, durable_attempts=2)).agent(7, handler=handle)
        await mesh.until(lambda count=count: started.count(1) == count, 25)
        await asyncio.sleep(0.1)
        mesh.power_off(name)
    last = await ephemeral(mesh, "third", durable_attempts=2)
    await last.agent(7, handler=handle)
    await mesh.until(lambda: 2 in started, 25)
    assert started == [0, 1, 1, 2]
    assert len(await letters(last)) == 1


@directed
async def test_dead_letters_are_listed_once_and_outlast_their_container(mesh, caplog):
    server, old = await with_dead_letters(mesh, count=3)
    originals = await letters(old)
    assert await letters(server) == []
    assert await server.call(server.network.purge_dead_letters) == 0
    await old.leave()
    await mesh.until(lambda: server.incidents("dead_letter"), 5)
    copies = await letters(server)
    assert [(each.message_id, each.error, each.attempts) for each in copies] == [
        (each.message_id, each.error, each.attempts) for each in originals
    ]
    await (await ephemeral(mesh, "new")).agent(7, handler=collect(got := []))
    assert await replay(server) == 3
    await mesh.until(lambda: not in_outbox(server), 5)
    assert got == [(number, "server") for number in range(3)]
    assert await letters(server) == []
    assert "exist only in" not in caplog.text


@directed
async def test_event_that_old_code_cannot_decode_is_replayed_to_the_new_code(mesh):
    server = await mesh.node("server")
    old = await ephemeral(mesh, "old")
    new = await ephemeral(mesh, "new")
    got = []

    @zmesh.subscriber("orders", queue="billing", durable=True)
    async def bill_old(order: int) -> None: ...

    @zmesh.subscriber("orders", queue="billing", durable=True)
    async def bill_new(event: zmesh.Event[str]) -> None:
        got.append((event.value, event.publisher))

    await old.call(old.network.serve, bill_old)
    await new.call(new.network.topic("orders", str).publish, "voucher", durable=True)
    await mesh.until(lambda: old.incidents("dead_letter"), 5)
    await old.leave()
    await new.call(new.network.serve, bill_new)
    await mesh.until(lambda: server.incidents("dead_letter"), 5)
    assert await replay(server) == 1
    await mesh.until(lambda: got and not in_outbox(server), 5)
    assert got == [("voucher", "new")]


@pytest.mark.parametrize(("action", "left"), [("purge", 0), ("handle", 0), ("fail", 2), ("hang", 2)])
@directed
async def test_copy_stays_until_its_original_is_handled_or_purged(mesh, action, left):
    handlers = [fail]

    async def handle(message):
        await handlers[-1](message)

    server, old = await with_dead_letters(mesh, handle)
    mesh.power_off("server")
    handlers.append(fail if action == "fail" else collect([], 100 if action == "hang" else 0))
    await (old.call(old.network.purge_dead_letters) if action == "purge" else replay(old))
    await server.start()
    await asyncio.sleep(5)
    assert await letters(server) == []
    mesh.power_off("old")
    await mesh.until(lambda: not server.network.registry.is_alive("old"), 20)
    assert len(await letters(server)) == left


@pytest.mark.parametrize("restarts", [False, True])
@directed
async def test_failure_while_the_server_is_down_is_copied_later(mesh, restarts):
    async def fail_later(message):
        await asyncio.sleep(0 if message.payload[0] else 2)
        fail(message)

    server = await mesh.node("server")
    old = await ephemeral(mesh, "old", durable_attempts=1)
    old.restarts_ephemeral = True
    await old.agent(7, handler=fail_later)
    receipts = await send(server, range(120))  # Their reports need several acks.
    await server.call(receipts[-1].delivered)
    mesh.power_off("server")
    await asyncio.sleep(5)
    if restarts:
        await old.start()
        await old.agent(7, handler=fail)
    await server.start()
    await mesh.until(lambda: not in_outbox(server), 10)
    await old.leave()
    await mesh.until(lambda: server.incidents("dead_letter"), 5)
    assert [each.message_id for each in await letters(server)] == [each.message_id for each in receipts]


@pytest.mark.parametrize("absence", ["restart", "partition"])
@directed
async def test_container_that_returns_drops_the_dead_letters_that_were_purged_meanwhile(mesh, absence):
    server, old = await with_dead_letters(mesh)
    if absence == "restart":
        await old.leave()
    with mesh.partition("old"):
        await mesh.until(lambda: server.incidents("dead_letter"), 20)
        first, second = await letters(server)
        await server.call(server.network.purge_dead_letters, [first.letter])
    if absence == "restart":
        await old.start()
    await asyncio.sleep(10)
    assert [each.message_id for each in await letters(old)] == [second.message_id]
    assert await letters(server) == []


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(10))
@directed
async def test_runs_of_a_script_and_graceful_deploys_in_any_order_deliver_each_message_once(mesh, seed):
    rng = random.Random(seed)
    await mesh.node("hub", voter=True)
    script = await mesh.node("script", voter=False)
    got = []

    async def run_script():
        for first in range(0, 12, 4):
            await asyncio.sleep(rng.choice([0, 0.5, 3]))
            await send(script, range(first, first + 4))
            await script.leave()
            await asyncio.sleep(rng.uniform(0, 8))
            await script.start()

    async def deploy():
        container = None
        for version in range(4):
            successor = await ephemeral(mesh, f"web{version}")
            if container is not None:
                await container.leave()
            container = successor
            await asyncio.sleep(rng.choice([0, 0, 3]))
            await container.agent(7, handler=collect(got, rng.choice([0.1, 0.7, 2])))
            await asyncio.sleep(rng.uniform(0, 8))

    await asyncio.gather(run_script(), deploy())
    await mesh.until(lambda: not in_outbox(script), 60)
    assert (numbers_in(got), await letters(script)) == (list(range(12)), [])


@pytest.mark.parametrize("name", ["old", "new"])
@pytest.mark.parametrize("sends_more", [False, True])
@directed
async def test_script_that_ends_before_it_has_discovered_the_new_container_still_delivers(mesh, sends_more, name):
    await mesh.node("hub", voter=True)
    script = await mesh.node("script", voter=False)
    got = []
    old = await ephemeral(mesh, "old")
    await old.agent(7, handler=collect(got, 2))
    await send(script, range(4))
    await mesh.until(lambda: got, 5)
    await script.leave()
    await old.leave()
    if name == "old":
        mesh.kill("old")
        old.host.restore_disk({})
        old.restarts_ephemeral = True
        await old.start()
        successor = old
    else:
        successor = await ephemeral(mesh, name)
    await successor.agent(7, handler=collect(got))
    await asyncio.sleep(3)

    expected = [0, 1, 2, 3]
    with mesh.partition("script"):
        await script.start()
        if sends_more:
            await send(script, [4])
            expected.append(4)
        leaving = asyncio.ensure_future(script.leave())
        await asyncio.sleep(0.05)
    await leaving
    await asyncio.sleep(1)
    assert numbers_in(got) == expected
