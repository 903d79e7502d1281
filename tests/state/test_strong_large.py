"""A strong store with a long log, on the virtual clock."""

import asyncio

import pytest

from tests.support.directed import directed
from zmesh.state.protocol.kv_store import KeyValueStore
from zmesh.state.strong.replica import APPLIED_AT_ONCE

pytestmark = pytest.mark.computes


@directed
async def test_a_long_log_is_applied_in_parts_and_reads_wait_for_all_of_it(mesh, monkeypatch):
    node = await mesh.node("a", voter=True)

    async def write():
        for _ in range(5):
            await asyncio.gather(*(node.network.state.strong("key").put(b"early") for _ in range(APPLIED_AT_ONCE)))
        await node.network.state.strong("key").put(b"last")

    await node.call(write)
    await node.leave()
    apply = KeyValueStore.apply
    turns = [0]

    def counted(store, index, command):
        if not turns[-1]:
            asyncio.get_running_loop().call_soon(turns.append, 0)
        turns[-1] += 1
        if index == APPLIED_AT_ONCE:
            reads.append(asyncio.ensure_future(node.network.state.strong("key").get()))
        return apply(store, index, command)

    reads = []
    monkeypatch.setattr(KeyValueStore, "apply", counted)
    await node.start(voter=True)
    assert await node.call(lambda: node.network.state.strong("key").get()) == b"last"
    assert [read.result() for read in reads] == [b"last"]
    assert max(turns) <= 2 * APPLIED_AT_ONCE
