"""The work for an agent's first durable message does not depend on how many agents its node has."""

import asyncio
import sys
from collections import Counter
from contextlib import contextmanager

import pytest

from tests.messaging.durable.simulated.test_moves import machine, unhurried
from zmesh.messaging.durable.siblings.moves import MOVE_TIMEOUT_S


@contextmanager
def counting():
    """Count the executed lines of durable messaging under "lines", and the calls of each function by its name."""
    counts = Counter()

    def count_line(_frame, _event, _argument):
        counts["lines"] += 1
        return count_line

    def count_call(frame, _event, _argument):
        code = frame.f_code
        counts[code.co_qualname] += 1
        return count_line if "/zmesh/messaging/durable/" in code.co_filename else None

    previous = sys.gettrace()
    sys.settrace(count_call)
    try:
        yield counts
    finally:
        sys.settrace(previous)


def scans_and_writes(counts):
    return counts["SimulatedMachineHome.scan"], counts["SimulatedMachineHome.save_inbox_index"]


async def get_stuck(_message):
    await asyncio.Event().wait()


def register(program, agent_ids, handler):
    async def register_all():
        return [await program.network.register_agent(each, handler=handler) for each in agent_ids]

    return program.call(register_all)


def send(program, agent_ids, is_burst=True, **options):
    async def send_one(sender, agent_id):
        await (await sender.send(agent_id, b"", durable=True, **options)).delivered()

    async def send_all():
        sender = await program.network.register_agent()
        if is_burst:
            await asyncio.gather(*(send_one(sender, each) for each in agent_ids))
        else:
            for agent_id in agent_ids:
                await send_one(sender, agent_id)

    return program.call(send_all)


async def first_messages(mesh, count, history, is_burst):
    """Return the work for a message to each of ``count`` agents, on a new machine."""
    desk = machine(mesh, f"desk{count}")
    agent_ids = range(10 * count, 11 * count)
    receiver = sender = await desk()
    await receiver.call(receiver.network.dead_letters)  # This creates the journal.
    if history != "alone":
        sender = await desk()
    handled = []
    if history in ("handled elsewhere", "waiting elsewhere"):
        former = await desk()
        await register(former, agent_ids, handled.append if history == "handled elsewhere" else get_stuck)
        await send(sender, agent_ids)
        await asyncio.sleep(1)
        await former.stop()
    expected = count if history in ("alone", "with a sibling") else 2 * count
    with counting() as counts:
        await register(receiver, agent_ids, handled.append)
        await send(sender, agent_ids, is_burst)
        await mesh.until(lambda: len(handled) == expected, 30.0)
    assert receiver.incidents("messages_elsewhere") == []
    return counts


@pytest.mark.sweep
@pytest.mark.parametrize("is_burst", [True, False])
@pytest.mark.parametrize("history", ["alone", "with a sibling", "handled elsewhere", "waiting elsewhere"])
@unhurried
async def test_work_per_agent_does_not_grow_with_the_agents(mesh, history, is_burst):
    few = await first_messages(mesh, 25, history, is_burst)
    many = await first_messages(mesh, 250, history, is_burst)
    assert many["lines"] / 250 < 1.2 * few["lines"] / 25
    if is_burst:
        assert sum(scans_and_writes(many)) < 250 / 2


@pytest.mark.sweep
@pytest.mark.parametrize("count", [10, 1, 100])
@pytest.mark.parametrize("is_burst", [True, False])
@pytest.mark.parametrize("history", ["alone", "with a sibling"])
@unhurried
async def test_agents_that_no_sibling_knows_share_one_lookup_and_need_no_fetch(mesh, history, is_burst, count):
    counts = await first_messages(mesh, count, history, is_burst)
    assert counts["Fetch.__init__"] == 0
    assert counts["SimulatedMachineHome.inbox_index_of"] <= 1
    assert counts["SimulatedMachineHome.save_inbox_index"] <= 2  # A sibling also writes one, as it opens its journal.


async def stuck_agents(mesh, agent_ids):
    """The agents have a message at a former node, whose program still runs."""
    shop = await machine(mesh, "lamp")()
    desk = machine(mesh, "desk")
    receiver = await desk()
    former = await desk()
    await register(former, agent_ids, get_stuck)
    await send(shop, agent_ids)
    await former.stop()
    former = await desk()
    await asyncio.sleep(1)
    return shop, receiver, former


@pytest.mark.sweep
@pytest.mark.parametrize(("ttl_ms", "wait_s"), [(20_000, 2.0), (0, MOVE_TIMEOUT_S)])
@unhurried
async def test_many_agents_wait_for_a_suspended_sibling_only_as_long_as_one(mesh, ttl_ms, wait_s):
    agent_ids = range(100, 400)
    shop, receiver, former = await stuck_agents(mesh, agent_ids)
    former.host.pause()
    handled = []
    await register(receiver, agent_ids, handled.append)
    await asyncio.sleep(1)
    began = mesh.now
    sending = [send(shop, agent_ids[:200])]
    await asyncio.sleep(0.1)
    sending.append(send(shop, agent_ids[200:], ttl_ms=ttl_ms))
    await asyncio.gather(*sending)
    assert wait_s <= mesh.now - began < wait_s + 1
    former.host.kill()


@unhurried
async def test_node_asks_about_at_most_128_agents_at_a_time(mesh):
    agent_ids = range(100, 250)
    shop, receiver, former = await stuck_agents(mesh, agent_ids)
    former.host.pause()
    await register(receiver, agent_ids, get_stuck)
    await shop.call(shop.network.registry.wait_for_agent, agent_ids[-1])
    with counting() as counts:
        sending = send(shop, agent_ids)
        await asyncio.sleep(1)
    assert counts["DurableBatchAcks.send_move"] == 128
    former.host.kill()
    await sending


@pytest.mark.slow
@unhurried
async def test_moves_that_together_outlast_the_timeout_keep_the_order_and_warn_of_nothing(mesh):
    agent_ids = range(100, 900)
    shop, receiver, former = await stuck_agents(mesh, agent_ids)
    former.host.slow_down(0.01)
    numbers = {each: [] for each in agent_ids}
    await register(receiver, agent_ids, lambda message: numbers[message.to_agent].append(message.message_id))
    began = mesh.now
    await send(shop, agent_ids)
    await mesh.until(lambda: all(len(each) == 2 for each in numbers.values()), 10.0)
    assert mesh.now - began > MOVE_TIMEOUT_S
    assert all(each == sorted(each) for each in numbers.values())
    assert receiver.incidents("messages_elsewhere") + former.incidents("messages_waiting") == []


@unhurried
async def test_suspended_sibling_does_not_delay_an_agent_that_had_no_message_there(mesh):
    desk = machine(mesh, "desk")
    receiver = await desk()
    former = await desk()
    unused, _ = await register(former, [7, 8], lambda _message: None)
    await send(receiver, [8])
    await former.call(unused.close)
    await asyncio.sleep(1)
    former.host.pause()
    await register(receiver, [7], lambda _message: None)
    await asyncio.wait_for(send(receiver, [7]), 0.5)
    former.host.kill()
