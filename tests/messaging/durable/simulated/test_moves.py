"""Durable messages when programs restart in another order, and so get other node names."""

import asyncio
import functools
import random

import pytest
from msgspec.structs import replace

import zmesh
from tests.support.directed import DirectedNode, directed
from tests.support.real_meshes import node_of
from zmesh.messaging.durable.siblings.moves import MOVE_TIMEOUT_S
from zmesh.messaging.durable.storage.message_table import SequenceEnd
from zmesh.messaging.protocol.durable.codec import BookmarkAction, BookmarkMessage
from zmesh.messaging.protocol.durable.effects import SequenceKey
from zmesh.testing import between
from zmesh.testing.environment.machine import SimulatedMachine

PACKER = 2
unhurried = functools.partial(directed, longest_s=600.0)


class Program(DirectedNode):
    """A program that gets its node's name from its machine."""

    async def stop(self):
        assert self.incidents("internal_error") == []
        await self.leave()
        self.host.kill()

    def send(self, numbers, to=PACKER, size=0, **options):
        sends = (self.network.send(to, (b"%d" % each).ljust(size), durable=True, **options) for each in numbers)
        return self.call(lambda: asyncio.gather(*sends))

    def publish(self, number):
        return self.call(lambda: self.network.topic("orders", int).publish(number, durable=True))


def machine(mesh, machine_name):
    """Return a function that starts a program on a new machine."""
    simulated = SimulatedMachine(mesh, machine_name)
    return lambda name=None, **settings: Program(mesh, "").start_on(simulated, name, **settings)


class Packer:
    """Handles orders, and gets stuck once it has handled ``limit`` of them."""

    def __init__(self):
        self.done = []
        self.senders = set()

    async def _work(self, number, limit, work_s):
        await asyncio.sleep(1000 if len(self.done) == limit else work_s)
        self.done.append(number)

    def register(self, program, limit=None, work_s=0.001, agent_id=PACKER):
        async def pack(message):
            self.senders.add(message.sender_node)
            await self._work(int(message.payload), limit, work_s)

        return program.agent(agent_id, ["pack"], handler=pack)

    def subscribe(self, program, limit=None, work_s=0.001):
        async def bill(order: int) -> None:
            await self._work(order, limit, work_s)

        return program.call(program.network.serve, zmesh.subscriber("orders", queue="billing", durable=True)(bill))

    async def expect(self, mesh, numbers, within_s=8.0):
        await mesh.until(lambda: len(self.done) >= len(numbers), within_s)
        await asyncio.sleep(20)
        assert self.done == list(numbers)


async def stuck_packer(mesh, count=10, size=0, name=None, **options):
    """The second program of the desk has handled three orders from the lamp, and has stored the others."""
    shop = await machine(mesh, "lamp")()
    desk = machine(mesh, "desk")
    first = await desk()
    second = await desk(name)
    packer = Packer()
    await packer.register(second, limit=3)
    await asyncio.sleep(1)
    await shop.send(range(count), size=size, **options)
    await mesh.until(lambda: second.statistics.durable_kept == count and len(packer.done) == 3, 10.0)
    return shop, desk, first, second, packer


@pytest.mark.parametrize(("count", "size"), [(10, 0), (300, 1000), (5, 1 << 20)])
@pytest.mark.parametrize("former_node", ["stopped", "stopping", "running"])
@unhurried
async def test_messages_follow_their_agent_ahead_of_new_ones(mesh, former_node, count, size):
    shop, desk, first, second, packer = await stuck_packer(mesh, count, size)
    await second.leave()
    if former_node != "stopping":
        second.host.kill()
    if former_node == "running":
        await desk()
    await shop.send([count])
    await packer.register(first)
    if former_node == "stopping":
        await asyncio.sleep(2)
        second.host.kill()
    await packer.expect(mesh, range(count + 1))
    assert packer.senders == {"lamp"}


@pytest.mark.parametrize("to", [PACKER, zmesh.Capability("pack")])
@unhurried
async def test_messages_move_there_and_back_without_a_new_message(mesh, to):
    _, desk, first, second, packer = await stuck_packer(mesh, to=to)
    await second.stop()
    await packer.register(first, limit=6)
    await mesh.until(lambda: len(packer.done) == 6, 8.0)
    second = await desk()
    await first.stop()
    await asyncio.sleep(3)  # The sender asks about the absent agent's work meanwhile.
    await packer.register(second)
    await packer.expect(mesh, range(10))


@unhurried
async def test_former_node_does_not_report_moved_work_as_done(mesh):
    shop, desk, first, second, packer = await stuck_packer(mesh, to=zmesh.Capability("pack"))
    await second.stop()
    await desk()
    await packer.register(first, limit=3)
    await asyncio.sleep(3)
    await first.stop()
    await asyncio.sleep(3)
    await packer.register(await desk())
    await shop.send([10])
    await packer.expect(mesh, range(11))


@unhurried
async def test_order_holds_when_sender_and_receiver_swap_names_twice(mesh):
    desk = machine(mesh, "desk")
    packer = Packer()
    for round_number, limit in enumerate([3, 6, None]):
        programs = [await desk(), await desk()]
        shop, receiver = reversed(programs) if round_number % 2 else programs
        await packer.register(receiver, limit, work_s=0.05)
        await shop.send(range(10 * round_number, 10 * round_number + 10))
        await asyncio.sleep(4)
        await asyncio.gather(shop.stop(), receiver.stop())
    assert packer.done == list(range(30))


@pytest.mark.parametrize("end", ["stop", "kill"])
@unhurried
async def test_stored_messages_stay_ahead_of_their_restarted_senders_new_ones_and_delay_no_other_machine(mesh, end):
    lamp = machine(mesh, "lamp")
    packer = Packer()
    await packer.register(await machine(mesh, "desk")(), work_s=5)
    programs = [await lamp(), await lamp()]
    for run in range(3):
        shop = programs[run % 2]
        sender = await shop.agent(1)
        for number in range(3 * run, 3 * run + 3):
            await shop.call(sender.send, PACKER, b"%d" % number, durable=True)
        await asyncio.sleep(1)
        if end == "stop":
            await shop.stop()
        shop.host.kill()
        programs[run % 2] = await lamp()
        await asyncio.sleep(1)
    other = await machine(mesh, "shed")()
    await other.call((await other.agent(3)).send, PACKER, b"99", durable=True)
    await mesh.until(lambda: 99 in packer.done, 7.0)
    packer.done.remove(99)
    await packer.expect(mesh, range(9), 60.0)


@pytest.mark.parametrize("former_node", ["stopped", "running", "suspended"])
@unhurried
async def test_unacknowledged_messages_are_not_repeated_under_another_name(mesh, former_node):
    desk = machine(mesh, "desk")
    lamp = machine(mesh, "lamp")
    first = await desk()
    second = await desk()
    shop = await lamp()
    packer = Packer()
    await packer.register(second)
    await asyncio.sleep(1)
    with mesh.rules(*between((second.name,), (shop.name,), both_ways=False)):
        await shop.send(range(5))
        await shop.stop()
    await mesh.until(lambda: len(packer.done) == 5, 5.0)
    await second.stop()
    if former_node != "stopped":
        second = await desk()
    if former_node == "suspended":
        second.host.pause()
    await packer.register(first)
    await (await lamp()).send([5])
    await packer.expect(mesh, range(6))
    assert first.statistics.durable_duplicates == 5
    second.host.kill()


@pytest.mark.parametrize("after_s", [0, 0.03, 0.06, 0.1])
@pytest.mark.parametrize("returns_to", ["desk", "desk/2"])
@unhurried
async def test_power_failure_during_a_move_loses_and_repeats_nothing(mesh, returns_to, after_s):
    shop, desk, first, second, packer = await stuck_packer(mesh, 20, 20_000)
    await second.stop()
    second = await desk()
    await asyncio.sleep(1)
    await packer.register(first, limit=3)
    while not first.statistics.durable_inbox_bytes:  # noqa: ASYNC110  # no event marks the first page
        await asyncio.sleep(0.001)
    await asyncio.sleep(after_s)
    first.host.power_off()
    second.host.power_off()
    programs = {each.name: each for each in (await desk(), await desk())}
    await packer.register(programs[returns_to])
    await shop.send([20])
    await packer.expect(mesh, range(21))
    assert programs[returns_to].incidents("journal_failed") == []


@pytest.mark.parametrize("former_name", [None, "desk/packer"])
@pytest.mark.parametrize("is_former_running", [False, True])
@unhurried
async def test_messages_follow_their_agent_between_fixed_names_too(mesh, former_name, is_former_running):
    shop, desk, _, second, packer = await stuck_packer(mesh, name=former_name)
    await second.stop()
    if is_former_running:
        await desk(former_name)
    await shop.send([10])
    await packer.register(await desk("desk/successor"))
    await packer.expect(mesh, range(11))


@pytest.mark.parametrize("is_stored_at_receiver", [False, True])
@unhurried
async def test_messages_of_a_sending_agent_that_has_another_node_now_are_handled(mesh, is_stored_at_receiver):
    lamp = machine(mesh, "lamp")
    desk = machine(mesh, "desk")
    first = await lamp()
    second = await lamp()
    receiver = await desk()
    packer = Packer()
    if is_stored_at_receiver:
        await packer.register(receiver, limit=0)
    await second.call((await second.agent(1)).send, PACKER, b"0", durable=True)
    await asyncio.sleep(1)
    await asyncio.gather(second.stop(), receiver.stop())
    await first.agent(1)
    receiver = await desk()
    await receiver.call(receiver.network.registry.wait_for_agent, 1)
    await packer.register(receiver)
    await packer.expect(mesh, [0])


@unhurried
async def test_last_attempt_does_not_wait_for_a_message_that_waits_for_it(mesh):
    lamp = machine(mesh, "lamp")
    desk = machine(mesh, "desk")
    receiver = await desk(durable_attempts=2)
    packer = Packer()
    await packer.register(receiver, limit=0)
    await (await lamp()).send([0])
    await asyncio.sleep(1)
    await (await lamp()).send([1])
    await asyncio.sleep(1)
    receiver.host.kill()
    await packer.register(await desk(durable_attempts=2))
    await packer.expect(mesh, [0, 1])


@unhurried
async def test_moved_messages_keep_their_ttl(mesh):
    shop, _, first, second, packer = await stuck_packer(mesh, 4)
    await shop.send([99], ttl_ms=8000)
    await shop.send([4], ttl_ms=60_000)
    await asyncio.sleep(1)
    await second.stop()
    await packer.register(first, work_s=10)
    await packer.expect(mesh, range(5), 30.0)


@unhurried
async def test_former_node_that_does_not_answer_is_reported_and_hands_over_later(mesh):
    shop, _, first, second, packer = await stuck_packer(mesh, 5)
    await second.leave()  # Its process keeps the name.
    await packer.register(first)
    await shop.send([5])
    await packer.expect(mesh, [0, 1, 2, 5], MOVE_TIMEOUT_S + 1)
    assert any("has not handed them over" in reason for reason in first.incidents("messages_elsewhere"))
    second.host.kill()
    await packer.expect(mesh, [0, 1, 2, 5, 3, 4], 30.0)


@unhurried
async def test_suspended_sibling_without_a_journal_delays_nothing(mesh):
    desk = machine(mesh, "desk")
    program = await desk()
    other = await desk()
    await asyncio.sleep(1)
    other.host.pause_for(30.0)
    packer = Packer()
    await packer.register(program)
    await program.send([0])
    await packer.expect(mesh, [0], 1.0)


@pytest.mark.parametrize("history", ["has sent", "has another agent", "has handed the agent over"])
@unhurried
async def test_suspended_sibling_without_messages_for_the_agent_delays_nothing(mesh, history):
    desk = machine(mesh, "desk")
    first = await desk()
    other = await desk()
    if history == "has sent":
        await other.send([0], to=7)
    else:
        agent_id = 7 if history == "has another agent" else PACKER
        earlier = Packer()
        await earlier.register(other, limit=1, agent_id=agent_id)
        await first.send(range(3), to=agent_id)
        await earlier.expect(mesh, [0])
    if history == "has handed the agent over":
        await other.stop()
        other = await desk()
        agent = await earlier.register(first)
        await earlier.expect(mesh, range(3))
        await first.call(agent.close)
    other.host.pause()
    packer = Packer()
    await packer.register(first)
    await first.send([3])
    await packer.expect(mesh, [3], 0.5)
    other.host.kill()


@pytest.mark.parametrize(("sequences", "is_indexed"), [(4096, True), (4097, False)])
@unhurried
async def test_inbox_with_too_many_sequences_has_no_index(mesh, sequences, is_indexed):
    desk = SimulatedMachine(mesh, "desk")
    program = await Program(mesh, "").start_on(desk)
    await program.send([0])
    ends = {SequenceKey(number.to_bytes(16), 7, 1): SequenceEnd(1, [(1, 0)]) for number in range(sequences)}
    await program.call(node_of(program.network).durable.inbox.adopt, 7, [], ends)
    await program.stop()
    desk.inbox_indexes.clear()
    await Program(mesh, "").start_on(desk)
    assert ("desk" in desk.inbox_indexes) == is_indexed


@unhurried
async def test_index_names_an_agent_before_its_first_page_is_stored(mesh):
    _, desk, first, second, packer = await stuck_packer(mesh, 20, 200_000)
    await second.stop()
    home = node_of((await desk()).network).home.machine
    await packer.register(first)
    while not first.statistics.durable_inbox_bytes:  # noqa: ASYNC110  # no event marks the first page
        await asyncio.sleep(0.001)
    assert home.inbox_index_of("desk") == {PACKER: None}


@unhurried
async def test_ttl_runs_while_a_message_waits_for_a_move(mesh):
    shop, _, first, second, packer = await stuck_packer(mesh, 4)
    await second.leave()  # Its process keeps the name.
    await packer.register(first, work_s=9.5)
    await shop.send([4])
    await shop.send([99], ttl_ms=10_000)  # It waits a second for the move, and then for the handler.
    await packer.expect(mesh, [0, 1, 2, 4], 12.0)


@unhurried
async def test_message_that_reaches_the_former_node_after_the_move_is_not_overtaken(mesh):
    shop = await machine(mesh, "lamp")()
    desk = machine(mesh, "desk")
    first = await desk()
    second = await desk()
    packer = Packer()
    agent = await packer.register(second)
    await shop.send([0])
    await mesh.until(lambda: packer.done, 5.0)
    with mesh.partition(shop.name):
        await shop.send([2])
        await second.call(agent.close)
        await packer.register(first)
        await first.send([1])
        await mesh.until(lambda: len(packer.done) == 2, 5.0)
    await mesh.until(lambda: shop.network.registry.home_of(PACKER) == first.name, 10.0)
    await shop.send([3])
    await packer.expect(mesh, range(4))
    assert second.statistics.durable_kept == 1


@unhurried
async def test_agent_moves_between_running_nodes_under_a_stream_of_messages(mesh):
    shop = await machine(mesh, "lamp")()
    desk = machine(mesh, "desk")
    programs = [await desk(), await desk(), await desk()]
    packer = Packer()
    rng = random.Random(1)

    async def stream():
        for number in range(400):
            await shop.send([number])

    streaming = asyncio.ensure_future(stream())
    while not streaming.done():
        program = rng.choice(programs)
        agent = await packer.register(program, work_s=0.02)
        await asyncio.sleep(rng.choice([0.001, 0.02, 0.3]))
        await program.call(agent.close)
    await packer.register(programs[0])
    await packer.expect(mesh, range(400), 30.0)


@pytest.mark.parametrize("desk_returns_late", [False, True])
@unhurried
async def test_events_handled_while_their_publisher_was_stopped_are_not_repeated(mesh, desk_returns_late):
    await machine(mesh, "shed")()
    desk = machine(mesh, "desk")
    lamp = machine(mesh, "lamp")
    first = await desk()
    second = await desk()
    shop = await lamp()
    packer = Packer()
    await packer.subscribe(second, work_s=3)
    await shop.publish(0)
    await shop.stop()
    await mesh.until(lambda: packer.done, 5.0)
    await second.stop()
    if desk_returns_late:
        await first.stop()
    shop = await lamp()
    await packer.subscribe(shop)
    if desk_returns_late:
        await asyncio.sleep(5)
        await desk()
    await shop.publish(1)
    await packer.expect(mesh, [0, 1])


async def give_work(shop, worker, packer, kind, limit):
    """Store four work items in one row. The worker takes a second for each, and gets stuck at ``limit``."""
    await take_work(worker, packer, kind, limit, work_s=1)
    await asyncio.sleep(1)
    if kind == "capability":
        await shop.send(range(4), to=zmesh.Capability("pack"))
    else:
        orders = shop.network.topic("orders", int)
        await shop.call(lambda: asyncio.gather(*(orders.publish(each, durable=True) for each in range(4))))


def take_work(program, packer, kind, limit=None, work_s=0.001):
    if kind == "capability":
        return packer.register(program, limit, work_s, agent_id=None)
    return packer.subscribe(program, limit, work_s)


@pytest.mark.parametrize("handled", [2, 4])
@pytest.mark.parametrize("kind", ["queue", "capability"])
@pytest.mark.parametrize(("name", "witness"), [("desk/packer", "desk"), ("desk/packer", "shed"), (None, "shed")])
@unhurried
async def test_running_node_tells_a_restarted_sender_what_a_stopped_one_has_handled(mesh, name, witness, kind, handled):
    machines = {each: machine(mesh, each) for each in ("shed", "desk", "lamp")}
    await machines[witness]()
    worker = await machines["desk"](name)
    shop = await machines["lamp"]()
    packer = Packer()
    await give_work(shop, worker, packer, kind, limit=handled)
    await shop.stop()
    await mesh.until(lambda: len(packer.done) == handled, 8.0)
    await asyncio.sleep(1)
    await worker.stop()
    await take_work(await machines["lamp"](), packer, kind)
    waits_for_desk = kind == "queue" and witness != "desk"
    await packer.expect(mesh, range(4), 12.0 if waits_for_desk else 4.0)


@pytest.mark.parametrize("kind", ["queue", "capability"])
@unhurried
async def test_short_runs_of_a_sender_reassign_only_the_unhandled_work_of_a_retired_machine(mesh, kind):
    lamp = machine(mesh, "lamp")
    shop = await lamp()
    worker = await machine(mesh, "desk")()
    packer = Packer()
    await give_work(shop, worker, packer, kind, limit=2)
    await asyncio.sleep(4)
    await worker.stop()
    await shop.stop()
    await take_work(await machine(mesh, "shed")(), packer, kind)
    shop = await lamp()
    await asyncio.sleep(5)
    await shop.stop()
    await packer.expect(mesh, range(4))


@pytest.mark.parametrize("flaw", ["another producer", "no producer", "dead letter"])
@unhurried
async def test_bookmark_ends_only_work_that_is_certainly_safe(mesh, flaw):
    shed = await machine(mesh, "shed")()
    lamp = machine(mesh, "lamp")
    shop = await lamp()
    worker = await machine(mesh, "desk")()
    packer = Packer()
    await give_work(shop, worker, packer, "capability", limit=0)
    await shop.stop()
    await asyncio.sleep(1)
    durable = node_of(worker.network).durable
    (real,) = map(durable.inbox.bookmark_of, durable.inbox.machine.sequences)
    (stored,) = durable.inbox.spans.by_row.values()
    changes = {
        "another producer": {"producer_id": stored.producer_id + 1},
        "no producer": {"producer_id": 0},
        "dead letter": {"producer_id": stored.producer_id, "failed": [stored.first]},
    }
    message = BookmarkMessage(BookmarkAction.STORE, 0, [replace(real, ended=real.stored, **changes[flaw])])
    await worker.call(durable.outbox.acks.send_bookmarks, shed.name, real.journal_id, message)
    await worker.stop()
    await take_work(await lamp(), packer, "capability")
    await packer.expect(mesh, range(4))


@pytest.mark.parametrize("has_same_name", [False, True])
@unhurried
async def test_events_reassigned_while_their_member_was_stopped_are_not_repeated(mesh, has_same_name):
    lamp = machine(mesh, "lamp")
    desk = machine(mesh, "desk")
    other = await lamp()
    shop = await lamp()
    member = await desk()
    packer = Packer()
    await packer.subscribe(member, limit=0)
    await shop.publish(0)
    await asyncio.sleep(1)
    await member.stop()
    await packer.subscribe(other)
    await packer.expect(mesh, [0])
    await shop.stop()
    member = await desk()
    await packer.subscribe(member if has_same_name else await desk())
    await packer.expect(mesh, [0])


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(6))
@unhurried
async def test_normal_stops_in_any_order_repeat_and_lose_nothing(mesh, seed):
    rng = random.Random(seed)
    desk = machine(mesh, "desk")
    messages = Packer()
    events = Packer()
    running = {}
    sent = 0

    async def start(role):
        running[role] = await desk()
        if role == "packer":
            await messages.register(running[role], work_s=0.2)
            await events.subscribe(running[role], work_s=0.2)

    await start("packer")
    for _ in range(12):
        for role in rng.sample(["packer", "shop", "till"], 2):
            if role not in running:
                await start(role)
        await asyncio.sleep(rng.choice([0, 0.3, 3, 12]))
        sender = rng.choice(list(running.values()))
        for _ in range(3):
            await asyncio.gather(sender.send([sent]), sender.publish(sent))
            sent += 1
        await asyncio.sleep(rng.choice([0, 0, 0.2, 0.5]))
        stopping = rng.sample(list(running), rng.randint(1, len(running)))
        await asyncio.gather(*(running.pop(role).stop() for role in stopping))
    if "packer" not in running:
        await start("packer")
    await asyncio.sleep(40)
    assert sorted(messages.done) == list(range(sent))
    assert sorted(events.done) == list(range(sent))
