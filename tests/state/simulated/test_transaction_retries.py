"""Conflicting transactions of one process take turns, and those of different processes back off."""

import asyncio
import random
from functools import partial

import pytest

import zmesh
from tests.support.directed import directed, hub_of
from tests.support.jobs import store_of
from zmesh.node.state_codec import codec_for
from zmesh.state.api.codec import ValueCodec
from zmesh.state.api.retries import RetryQueue, TaskSignal
from zmesh.state.api.strong_keys import StrongValue, transact

COUNT = 30


async def increment(transaction, key):
    transaction.put(key, (await transaction.get(key, int) or 0) + 1, int)


async def transact_all(node, function):
    transactions = (node.network.state.transact(partial(function, number)) for number in range(COUNT))
    return await asyncio.gather(*transactions, return_exceptions=True)


@pytest.mark.parametrize("duration_s", [0.0, 1.5])
@directed
async def test_transactions_that_share_a_key_run_at_most_twice(mesh, duration_s):
    hub = await hub_of(mesh)
    runs = []

    async def sell(number, transaction):
        runs.append(number)
        await increment(transaction, f"item/{number}")
        await increment(transaction, "sold")
        await asyncio.sleep(duration_s)

    assert await hub.call(transact_all, hub, sell) == [None] * COUNT
    assert await hub.call(hub.network.state.strong("sold", int).get) == COUNT
    assert len(runs) == 2 * COUNT - 1


@directed
async def test_a_retry_may_wait_for_the_transactions_behind_it(mesh):
    hub = await hub_of(mesh)
    sold = hub.network.state.strong("sold", int)
    runs = []

    async def sell(number, transaction):
        runs.append(number)
        if len(runs) == COUNT + 1:
            while await sold.get() < COUNT - 1:  # noqa: ASYNC110  # This is how a program might wait.
                await asyncio.sleep(0.1)
        await increment(transaction, "sold")

    assert await hub.call(transact_all, hub, sell) == [None] * COUNT
    assert await hub.call(sold.get) == COUNT


@directed
async def test_queued_transactions_fail_together_without_the_store(mesh):
    hub = await hub_of(mesh)
    shop = await mesh.node("shop", voter=False)
    runs = []

    async def sell(transaction):
        runs.append(None)
        await asyncio.sleep(0.3)
        await increment(transaction, "sold")

    calls = [shop.call(shop.network.state.transact, sell, timeout_s=0.5) for _ in range(COUNT)]
    await mesh.until(lambda: len(runs) > COUNT, 5.0)
    began = mesh.now
    with mesh.paused(hub.name):
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert sum(isinstance(each, zmesh.MinorityPartition) for each in outcomes) == COUNT - 1
    assert mesh.now - began < 2.5


def queues_of_processes(count):
    return [RetryQueue(TaskSignal, random.Random(number).random) for number in range(count)]


@pytest.mark.parametrize(("processes", "duration_s"), [(20, 0.0), (200, 0.0), (40, 0.2)])
@directed
async def test_transactions_of_many_processes_need_few_attempts_each(mesh, processes, duration_s):
    hub = await hub_of(mesh)
    store = store_of(hub.network)
    runs = []

    async def sell(transaction):
        runs.append(None)
        await increment(transaction, "sold")
        await asyncio.sleep(duration_s)

    async def sell_all():
        queues = queues_of_processes(processes)
        await asyncio.gather(*(transact(store, queue, sell, 5.0, None, codec_for) for queue in queues))

    await hub.call(sell_all)
    assert await hub.call(hub.network.state.strong("sold", int).get) == processes
    assert len(runs) <= 7.5 * processes


@directed
async def test_compare_and_set_that_keeps_conflicting_backs_off(mesh):
    hub = await hub_of(mesh)
    reads = []

    class CountedValue(StrongValue):
        async def item(self):
            reads.append(None)
            return await super().item()

    async def rewrite_all():
        # Each writer stores other bytes for the same number.
        await hub.network.state.strong("level").put(b" 1")
        values = []
        for number, queue in enumerate(queues_of_processes(60)):
            codec = PaddedCodec(number + 2)
            values.append(CountedValue(store_of(hub.network), "level", 30.0, None, codec, queue))
        return await asyncio.gather(*(value.compare_and_set(1, 1) for value in values))

    assert await hub.call(rewrite_all) == [True] * 60
    assert len(reads) <= 7.5 * 60


class PaddedCodec(ValueCodec):
    def __init__(self, width):
        self.width = width

    def to_bytes(self, value):
        return b"%d" % value

    def rewrite_bytes(self, value, replaced):
        return b" " * self.width + self.to_bytes(value)

    def from_bytes(self, data):
        return int(data)


@directed
async def test_transaction_is_not_starved_by_a_loop_on_another_node(mesh):
    hub = await hub_of(mesh)
    shop = await mesh.node("shop", voter=False)
    sell = partial(increment, key="sold")
    waits_s = []

    async def keep_selling():
        while len(waits_s) < 5:
            await shop.network.state.transact(sell)

    selling = shop.call(keep_selling)
    await asyncio.sleep(0.1)
    for _ in range(5):
        began = mesh.now
        await hub.call(hub.network.state.transact, sell)
        waits_s.append(mesh.now - began)
        await asyncio.sleep(0.02)
    await selling
    assert max(waits_s) < 2.0
