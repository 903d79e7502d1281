"""Conflicting transactions of one process take turns."""

import asyncio
from functools import partial

import pytest

import zmesh
from tests.support.directed import directed, hub_of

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
