"""Dead letters stay within a limit without being deleted, and none remains of work that went to another worker."""

import asyncio
import functools

import pytest

import zmesh
from tests.support.directed import DirectedNode, directed, ephemeral
from tests.support.real_meshes import node_of
from zmesh.messaging.durable.letter_limit import LETTER_BYTES
from zmesh.messaging.protocol.durable.codec import MAX_FAILED
from zmesh.testing.environment.machine import SimulatedMachine

unhurried = functools.partial(directed, longest_s=900.0)
TASKS = zmesh.Capability("work")
SERVERS = '[servers]\nnodes = ["hub", "desk"]\nmay.do = "everything"\n'
EVERY_QUEUE = pytest.mark.parametrize("to", [TASKS, "events"], ids=["capability", "queue"])


class Worker:
    """Records the numbers that it has handled, and fails while ``is_broken``."""

    def __init__(self, *, is_broken=False, pause_s=0.0):
        self.handled = []
        self.is_broken = is_broken
        self.pause_s = pause_s

    async def handle(self, number):
        if self.pause_s:
            await asyncio.sleep(self.pause_s)
        if self.is_broken:
            raise OSError("no route")
        self.handled.append(number)

    def install(self, node, to):
        async def on_event(number: int) -> None:
            await self.handle(number)

        async def on_message(message):
            await self.handle(int(message.payload))

        if isinstance(to, str):
            return node.call(node.network.serve, zmesh.subscriber(to, queue="workers", durable=True)(on_event))
        if isinstance(to, int):
            return node.agent(to, handler=on_message)
        return node.agent(capabilities=[to.name], handler=on_message)


async def send(node, to, numbers, size=1):
    network = node.network
    if isinstance(to, str):
        sends = (network.topic(to, int).publish(number, durable=True) for number in numbers)
    else:
        sends = (network.send(to, (b"%d" % number).ljust(size), durable=True) for number in numbers)
    await node.call(lambda: asyncio.gather(*sends))


def letters_of(node):
    return node.call(node.network.dead_letters)


def full_accounts(node):
    return [problem.source for problem in node.network.problems() if problem.kind == "dead_letters_full"]


async def replay_all(node):
    return await node.call(node.network.replay_dead_letters, [each.letter for each in await letters_of(node)])


# -- the limit ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("is_ephemeral", [False, True])
@unhurried
async def test_more_than_ten_thousand_dead_letters_stay(mesh, is_ephemeral):
    count = 10_100
    sender = await mesh.node("sender")
    node = await (ephemeral(mesh, durable_attempts=1) if is_ephemeral else mesh.node("desk", durable_attempts=1))
    await Worker(is_broken=True).install(node, 7)
    await send(sender, 7, range(count))
    await mesh.until(lambda: node.statistics.lost_dead_letter == count, 300, "all messages have failed")
    assert len(await letters_of(node)) == count
    if is_ephemeral:
        await mesh.until(lambda: not node_of(sender.network).durable.outbox.all_stored(), 300, "all are copied")
        node.host.kill()
        await asyncio.sleep(20)
        assert len(await letters_of(sender)) == count


@pytest.mark.slow
@unhurried
async def test_container_that_leaves_with_more_dead_letters_than_a_bookmark_names_loses_none(mesh):
    count = MAX_FAILED + 50
    await mesh.node("trustee")
    sender = await mesh.node("sender")
    container = await ephemeral(mesh, durable_attempts=1)
    unread = await container.agent(7)
    await send(sender, 7, range(count))
    await mesh.until(lambda: container.statistics.durable_kept == count, 30, "the container has all messages")
    await sender.leave()
    await container.call(unread.close)
    await Worker(is_broken=True).install(container, 7)
    await mesh.until(lambda: container.statistics.lost_dead_letter == count, 300, "all messages have failed")
    await container.leave()

    worker = Worker()
    await worker.install(await ephemeral(mesh, "next"), 7)
    await sender.start()
    await mesh.until(lambda: worker.handled == list(range(MAX_FAILED, count)), 300, "the unnamed ones are sent again")
    assert len(await letters_of(sender)) == MAX_FAILED


@pytest.mark.parametrize(("size", "room"), [(1, 1), (1, 7), (5000, 3), (100_000, 2)])
@pytest.mark.parametrize("is_local", [False, True])
@unhurried
async def test_messages_wait_at_the_limit_until_there_is_room(mesh, size, room, is_local):
    node = await mesh.node("desk", durable_attempts=1, durable_dead_letter_limit_bytes=room * (size + LETTER_BYTES))
    sender = node if is_local else await mesh.node("sender")
    worker = Worker(is_broken=True)
    await worker.install(node, 7)
    await send(sender, 7, range(20), size)
    await asyncio.sleep(2)
    await send(sender, 7, range(20, 30), size)
    await asyncio.sleep(12)
    assert (len(await letters_of(node)), full_accounts(node)) == (room, ["agent 7"])

    await node.leave()
    await node.start()
    await worker.install(node, 7)
    await asyncio.sleep(12)
    assert (len(await letters_of(node)), full_accounts(node)) == (room, ["agent 7"])

    assert await node.call(node.network.purge_dead_letters, [1]) == 1
    await asyncio.sleep(12)
    assert (len(await letters_of(node)), full_accounts(node)) == (room, ["agent 7"])

    worker.is_broken = False
    assert await replay_all(node) == room
    await mesh.until(lambda: len(worker.handled) == 29, 30, "the other messages are handled")
    assert sorted(worker.handled) == list(range(1, 30))
    assert (await letters_of(node), full_accounts(node)) == ([], [])


@unhurried
async def test_agent_at_its_limit_holds_up_no_other_agent(mesh):
    """Its backlog exceeds both the shared inbox and the window of the link."""
    sender = await mesh.node("sender")
    node = await mesh.node(
        "desk", durable_attempts=1, durable_dead_letter_limit_bytes=50_000, durable_inbox_limit_bytes=2_000_000
    )
    broken = Worker(is_broken=True)
    other = Worker(is_broken=True)
    await broken.install(node, 7)
    await other.install(node, 8)
    await send(sender, 7, range(5), 10_000)
    await mesh.until(lambda: full_accounts(node), 5, "the limit is reached")
    await send(sender, 7, range(5, 400), 10_000)
    await send(sender, 8, [0])
    await asyncio.sleep(1)
    other.is_broken = False
    await send(sender, 8, range(1, 400), 10_000)
    await mesh.until(lambda: len(other.handled) == 399, 3, "the other agent continues")
    assert [each.to_agent for each in await letters_of(node)] == [7] * 5 + [8]

    broken.is_broken = False
    await node.call(node.network.purge_dead_letters)
    await mesh.until(lambda: len(broken.handled) == 395, 30, "the backlog is handled")
    assert broken.handled == list(range(5, 400))


@EVERY_QUEUE
@unhurried
async def test_worker_at_its_limit_leaves_its_work_to_others(mesh, to):
    sender = await mesh.node("sender")
    full = await mesh.node("full", durable_attempts=1, durable_dead_letter_limit_bytes=1)
    worker = Worker()
    await Worker(is_broken=True).install(full, to)
    await worker.install(await mesh.node("other"), to)
    await asyncio.sleep(1)
    for first in range(0, 60, 10):
        await send(sender, to, range(first, first + 10))
        await asyncio.sleep(0.3)
    await mesh.until(lambda: len(set(worker.handled)) == 59, 60, "the other worker has done the rest")
    assert len(await letters_of(full)) == 1


@unhurried
async def test_denied_messages_have_their_own_limit_and_then_wait_at_their_sender(mesh):
    hub = await mesh.node("hub")
    desk = await mesh.node("desk", durable_dead_letter_limit_bytes=3 * LETTER_BYTES)
    phone = await mesh.node("phone")
    worker = Worker()
    await worker.install(desk, 7)
    await send(phone, 7, [0])
    await asyncio.sleep(1)
    with mesh.partition("phone"):
        await hub.call(hub.network.apply_policy, SERVERS)
        await send(phone, 7, range(1, 301), 10_000)
        await asyncio.sleep(1)
    await asyncio.sleep(30)
    stored = len(await letters_of(desk))
    assert 0 < stored < 110  # The limit is exceeded by at most the window of the link.
    assert full_accounts(desk) == ["denied messages"]

    await send(hub, 7, [301])
    await mesh.until(lambda: worker.handled == [0, 301], 2, "an allowed sender is not held up")
    await hub.call(hub.network.apply_policy, SERVERS.replace('"hub"', '"hub", "phone"'))
    await asyncio.sleep(10)
    assert await replay_all(desk) == stored
    await mesh.until(lambda: sorted(worker.handled) == list(range(302)), 30, "nothing is lost")
    assert full_accounts(desk) == []


@unhurried
async def test_publisher_stops_copying_for_a_denied_subscriber_at_the_limit(mesh):
    hub = await mesh.node("hub", durable_dead_letter_limit_bytes=2 * LETTER_BYTES)
    publisher = await hub.agent(1)
    received = []
    for node, agent_id in (await mesh.node("desk"), 7), (await mesh.node("phone"), 8):
        agent = await node.agent(agent_id, handler=lambda message: received.append(message.to_agent))
        await node.call(agent.join_group, "news")
    await asyncio.sleep(1)
    await hub.call(publisher.publish, "news", b"first", durable=True)
    await asyncio.sleep(1)
    await hub.call(hub.network.apply_policy, SERVERS)
    await asyncio.sleep(1)
    for _ in range(5):
        await hub.call(publisher.publish, "news", b"later", durable=True)
    await mesh.until(lambda: len(received) == 2 + 5, 5, "the allowed subscriber has everything")
    assert (len(await letters_of(hub)), full_accounts(hub)) == (2, ["denied messages"])
    assert hub.statistics.lost_refused == 5


# -- stale dead letters ------------------------------------------------------------------------------------------------

SETTINGS = {"durable_attempts": 2, "durable_takeover_s": 4.0}


async def fail_while_cut_off(mesh, to, sender, healthy, cut_off, count=6):
    """The cut-off nodes make dead letters of their work, all of which the healthy node finishes."""
    good = Worker(pause_s=0.5)
    bad = Worker(pause_s=0.5, is_broken=True)
    await good.install(healthy, to)
    for node in cut_off:
        await bad.install(node, to)
    await asyncio.sleep(2)
    for number in range(count):
        await send(sender, to, [number])
    await asyncio.sleep(0.2)
    mesh.cut(*(node.name for node in cut_off))
    await mesh.until(lambda: len(set(good.handled)) == count, 120, "the other worker has finished everything")
    await asyncio.sleep(5)


async def until_no_letters(node):
    async with asyncio.timeout(30):
        while await letters_of(node):  # noqa: ASYNC110  # The clock is simulated.
            await asyncio.sleep(0.5)


@EVERY_QUEUE
@pytest.mark.parametrize("restarted", ["nobody", "sender", "worker", "both"])
@pytest.mark.parametrize("is_ephemeral", [False, True])
@unhurried
async def test_cut_off_worker_keeps_no_dead_letter_of_reassigned_work(mesh, to, restarted, is_ephemeral):
    sender = await mesh.node("sender", **SETTINGS)
    healthy = await mesh.node("healthy", **SETTINGS)
    worker = await (ephemeral(mesh, **SETTINGS) if is_ephemeral else mesh.node("worker", **SETTINGS))
    worker.restarts_ephemeral = is_ephemeral
    await fail_while_cut_off(mesh, to, sender, healthy, [worker])
    assert await letters_of(worker)
    if restarted in ("sender", "both"):
        await sender.start()
    if restarted in ("worker", "both"):
        await worker.start()
    mesh.heal()
    await until_no_letters(worker)
    worker.host.kill()
    await asyncio.sleep(20)
    assert await letters_of(sender) == []


@EVERY_QUEUE
@unhurried
async def test_handler_that_fails_after_its_node_is_back_leaves_no_dead_letter(mesh, to):
    sender = await mesh.node("sender", **SETTINGS)
    worker = await mesh.node("worker", durable_attempts=1)
    await Worker(pause_s=40, is_broken=True).install(worker, to)
    await asyncio.sleep(1)
    await send(sender, to, [0])
    await asyncio.sleep(1)
    good = Worker()
    healthy = await mesh.node("healthy")
    with mesh.partition("worker"):
        await good.install(healthy, to)
        await mesh.until(lambda: good.handled, 30, "the other worker has finished it")
    await mesh.until(lambda: worker.statistics.lost_dead_letter, 60, "the first handler has failed")
    await until_no_letters(worker)


@EVERY_QUEUE
@unhurried
async def test_work_that_cut_off_workers_pass_to_each_other_leaves_no_dead_letter(mesh, to):
    settings = SETTINGS | {"durable_attempts": 8}
    sender, healthy, first, second = [await mesh.node(name, **settings) for name in ("sender", "healthy", "a", "b")]
    await fail_while_cut_off(mesh, to, sender, healthy, [first, second], count=12)
    await asyncio.sleep(200)
    journal_ids = {each.message.journal_id for node in (first, second) for each in await letters_of(node)}
    assert len(journal_ids) > 1, "some work was passed on"
    mesh.heal()
    await until_no_letters(first)
    await until_no_letters(second)


@pytest.mark.parametrize("stopped", ["sender", "worker"])
@unhurried
async def test_stopped_program_is_revived_to_remove_stale_dead_letters(mesh, stopped):
    machines = {name: SimulatedMachine(mesh, name) for name in ("sender", "worker")}
    nodes = {}
    for name, machine in machines.items():
        await DirectedNode(mesh, "").start_on(machine, **SETTINGS)
        nodes[name] = await DirectedNode(mesh, "").start_on(machine, **SETTINGS)
    healthy = await mesh.node("healthy", **SETTINGS)
    await fail_while_cut_off(mesh, TASKS, nodes["sender"], healthy, [nodes["worker"]])
    assert await letters_of(nodes["worker"])
    await nodes[stopped].leave()
    nodes[stopped].host.kill()
    mesh.world.network.lift_all()
    await asyncio.sleep(30)
    if stopped == "worker":
        mesh.cut("sender", "sender/2")
        nodes["worker"] = await DirectedNode(mesh, "").start_on(machines["worker"], **SETTINGS)
    assert await letters_of(nodes["worker"]) == []


@EVERY_QUEUE
@unhurried
async def test_dead_letter_of_work_that_was_not_reassigned_stays(mesh, to):
    sender = await mesh.node("sender", **SETTINGS)
    worker = await mesh.node("worker", **SETTINGS)
    await Worker(pause_s=0.5, is_broken=True).install(worker, to)
    await asyncio.sleep(1)
    await send(sender, to, [0, 1])
    await asyncio.sleep(5)
    genuine = await letters_of(worker)
    assert len(genuine) == 2

    await send(sender, to, [2])
    await asyncio.sleep(0.2)
    good = Worker()
    healthy = await mesh.node("healthy")
    with mesh.partition("worker"):
        await good.install(healthy, to)
        await mesh.until(lambda: good.handled == [2], 30, "the other worker has finished the third")
        assert len(await letters_of(worker)) == 3
    await asyncio.sleep(20)
    assert await letters_of(worker) == genuine
    await sender.start()
    await worker.start()
    await asyncio.sleep(20)
    assert await letters_of(worker) == genuine
