"""A Raft store with a long log, on the virtual clock."""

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
    iterations = [0]

    def counted(store, index, command):
        if not iterations[-1]:
            asyncio.get_running_loop().call_soon(iterations.append, 0)
        iterations[-1] += 1
        if index == APPLIED_AT_ONCE:
            reads.append(asyncio.ensure_future(node.network.state.strong("key").get()))
        return apply(store, index, command)

    reads = []
    monkeypatch.setattr(KeyValueStore, "apply", counted)
    await node.start(voter=True)
    assert await node.call(lambda: node.network.state.strong("key").get()) == b"last"
    assert [read.result() for read in reads] == [b"last"]
    assert max(iterations) <= 2 * APPLIED_AT_ONCE


async def snapshot_after_light_load(mesh, *, writes, stored_bytes=0):
    """The store's status after so many small writes, and one more when the log is checked."""
    node = await mesh.node("a", voter=True)
    state = node.network.state

    async def write():
        for number in range(stored_bytes // 100_000):
            await state.strong(f"large {number}").put(bytes(100_000))
        await state.strong("key").put(b"")
        await asyncio.gather(*(state.strong("key").put(b"") for _ in range(writes)))
        assert (await state.strong_status()).snapshot_index == 0
        await asyncio.sleep(30.0)
        await state.strong("key").put(b"")
        await asyncio.sleep(1.0)
        return await state.strong_status()

    return await node.call(write)


@directed
async def test_the_log_of_a_small_store_is_cut_to_2000_entries_after_30_seconds(mesh):
    status = await snapshot_after_light_load(mesh, writes=2500)
    assert status.first_index == status.snapshot_index - 1999


@pytest.mark.slow
@pytest.mark.parametrize(("writes", "stored_bytes"), [(2450, 0), (2500, 1_000_000)])
@directed
async def test_no_early_snapshot_is_written_if_it_would_free_too_little(mesh, writes, stored_bytes):
    status = await snapshot_after_light_load(mesh, writes=writes, stored_bytes=stored_bytes)
    assert status.snapshot_index == 0
