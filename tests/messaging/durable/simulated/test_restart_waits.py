"""The waits that keep the order, or avoid repeats, across a restart use at most a tenth of a message's TTL."""

import asyncio

import pytest

import zmesh
from tests.messaging.durable.simulated.test_moves import PACKER, Packer, machine, stuck_packer, unhurried

PACK = zmesh.Capability("pack")
TTLS_MS = [100, 1000, 14_000, 60_000]
# A message needs this long for its commits and its way, without any wait.
DELIVERY_S = 0.15


async def beside_frozen_former_node(mesh, work_s=0.001):
    """The packer has moved to the desk's first program, and a frozen one has its orders 3 and 4."""
    shop, desk, first, second, packer = await stuck_packer(mesh, 5)
    await second.stop()
    frozen = await desk()
    await asyncio.sleep(1)
    frozen.host.pause()
    agent = await packer.register(first, work_s=work_s)
    # Beside a frozen member, the news takes about a second.
    await mesh.until(lambda: shop.network.registry.home_of(agent.agent_id) == first.network.node_id, 2)
    return shop, first, frozen, packer, agent


@pytest.mark.parametrize("ttl_ms", TTLS_MS)
@pytest.mark.parametrize("is_behind_another", [False, True])
@unhurried
async def test_message_overtakes_those_of_a_frozen_former_node_in_time(mesh, is_behind_another, ttl_ms):
    shop, first, frozen, packer, _ = await beside_frozen_former_node(mesh)
    new = [6]
    if is_behind_another:
        new = [5, 6]
        await shop.send([5])
        await asyncio.sleep(0.51)
    await shop.send([6], ttl_ms=ttl_ms)
    await mesh.until(lambda: 6 in packer.done, ttl_ms / 10_000 + DELIVERY_S)
    assert any("TTL allows no longer wait" in reason for reason in first.incidents("messages_elsewhere"))
    frozen.host.resume()
    await packer.expect(mesh, [0, 1, 2, *new, 3, 4], 30.0)


@pytest.mark.parametrize("ttl_ms", TTLS_MS)
@unhurried
async def test_message_to_another_agent_ends_the_wait_of_its_senders_earlier_one(mesh, ttl_ms):
    shop, first, frozen, packer, _ = await beside_frozen_former_node(mesh)
    other = Packer()
    await other.register(first, agent_id=7)
    await shop.call(shop.network.registry.wait_for_agent, 7)
    await shop.send([5])
    await asyncio.sleep(0.51)
    await shop.send([0], to=7, ttl_ms=ttl_ms)
    await other.expect(mesh, [0])
    assert packer.done == [0, 1, 2, 5]
    frozen.host.kill()


@pytest.mark.parametrize("ttl_ms", [2000, 14_000])
@unhurried
async def test_stored_message_does_not_expire_while_its_node_asks_a_frozen_sibling(mesh, ttl_ms):
    shop, first, frozen, packer, agent = await beside_frozen_former_node(mesh, work_s=0.7)
    await shop.send([5], ttl_ms=1000)
    await shop.send([6], ttl_ms=ttl_ms)
    await asyncio.sleep(0.5)
    await first.call(agent.close)
    await packer.register(first)
    await packer.expect(mesh, [0, 1, 2, 5, 6])
    frozen.host.kill()


@pytest.mark.parametrize("ttl_ms", [30_000, 600_000])
@unhurried
async def test_message_with_a_long_ttl_stays_behind_those_of_a_stopped_node(mesh, ttl_ms):
    shop, _, first, second, packer = await stuck_packer(mesh, 5)
    await second.stop()
    await packer.register(first)
    await shop.send([5], ttl_ms=ttl_ms)
    await packer.expect(mesh, range(6))
    assert first.incidents("messages_elsewhere") == []


@pytest.mark.parametrize("ttl_ms", [50, 1000])
@pytest.mark.parametrize("former_node", ["stopped", "running"])
@unhurried
async def test_large_inbox_moves_once_under_a_stream_of_messages_with_a_short_ttl(mesh, former_node, ttl_ms):
    shop, desk, first, second, packer = await stuck_packer(mesh, 40, 60_000)
    await second.stop()
    if former_node == "running":
        await desk()
    await shop.send([100], ttl_ms=ttl_ms)
    await packer.register(first)
    for number in range(101, 450):
        await shop.send([number], ttl_ms=ttl_ms)
        await asyncio.sleep(0.02)
    assert [number for number in packer.done if number < 100] == list(range(40))


@pytest.mark.parametrize("ttl_ms", TTLS_MS)
@pytest.mark.parametrize("is_behind_another", [False, True])
@unhurried
async def test_renamed_sender_overtakes_its_stored_messages_in_time(mesh, is_behind_another, ttl_ms):
    lamp = machine(mesh, "lamp")
    done = []

    async def pack(message):
        number = int(message.payload)
        await asyncio.sleep(40 if number < 2 else 0)
        done.append(number)

    await (await machine(mesh, "desk")()).agent(PACKER, handler=pack)
    first = await lamp()
    second = await lamp()
    sender = await second.agent(1)
    for payload in (b"0", b"1"):
        await second.call(sender.send, PACKER, payload, durable=True)
    await asyncio.sleep(1)
    await second.stop()
    sender = await first.agent(1)
    new = [3]
    if is_behind_another:
        new = [2, 3]
        await first.call(sender.send, PACKER, b"2", durable=True)
    await asyncio.sleep(1)
    await first.call(sender.send, PACKER, b"3", durable=True, ttl_ms=ttl_ms)
    await mesh.until(lambda: 3 in done, ttl_ms / 10_000 + DELIVERY_S)
    # A later message without a TTL waits again.
    await first.call(sender.send, PACKER, b"4", durable=True)
    await asyncio.sleep(90)
    assert done == [*new, 0, 1, 4]


async def work_with_a_ttl(mesh, shop, worker, left_s):
    """Store two work items, and let both nodes leave. Returns when the second item has ``left_s`` of its TTL left.

    The processes keep their names, as stuck ones do, so that neither node can be revived.
    """
    packer = Packer()
    await packer.register(worker, limit=0, agent_id=None)
    await asyncio.sleep(1)
    await shop.send([0], to=PACK)
    await shop.send([1], to=PACK, ttl_ms=round(1000 * (5 + left_s)))
    returns_at = mesh.now + 5
    await asyncio.sleep(0.5)
    await shop.leave()
    await worker.leave()
    await asyncio.sleep(returns_at - mesh.now)
    return packer


@pytest.mark.parametrize("left_s", [3, 6, 9, 40])
@unhurried
async def test_restarted_sender_reassigns_in_time_if_the_holder_does_not_answer(mesh, left_s):
    lamp = machine(mesh, "lamp")
    desk = machine(mesh, "desk")
    await desk()
    shop = await lamp()
    packer = await work_with_a_ttl(mesh, shop, await desk(), left_s)
    shop.host.kill()
    await packer.register(await lamp(), agent_id=None)
    await packer.expect(mesh, [0, 1], max(2.0, left_s / 10) + 0.6)


@pytest.mark.parametrize("left_s", [6, 9, 40])
@unhurried
async def test_restarted_receiver_takes_work_over_in_time_if_the_sender_does_not_answer(mesh, left_s):
    lamp = machine(mesh, "lamp")
    desk = machine(mesh, "desk")
    await lamp()
    worker = await desk()
    packer = await work_with_a_ttl(mesh, await lamp(), worker, left_s)
    worker.host.kill()
    await packer.register(await desk(), agent_id=77)
    await packer.expect(mesh, [0, 1], 5.6)
