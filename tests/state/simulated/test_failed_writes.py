"""A strong write whose caller has got an error is not delivered when an outage ends."""

import asyncio

import pytest

from tests.support.directed import directed, hub_of, three_voters
from tests.support.real_meshes import node_of
from zmesh import MinorityPartition

# A write of these sizes is part of a frame, an attachment, and several chunks.
SIZES = [10, 30_000, 500_000]


@pytest.mark.sweep
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("ending", ["default", "short timeout", "long timeout", "cancellation"])
@directed
async def test_failed_write_does_not_overwrite_a_later_one(mesh, ending, size):
    hub, _, laptop = await three_voters(mesh)
    options = {"short timeout": {"timeout_s": 0.3}, "long timeout": {"timeout_s": 60}}.get(ending, {})
    plan = laptop.network.state.strong("plan", **options)

    async def write():
        async with asyncio.timeout(0.3 if ending == "cancellation" else None):
            await plan.put(bytes(size))

    for _ in range(2):
        await laptop.call(laptop.network.state.strong("plan").put, b"first")
        mesh.cut("c")
        errors = await asyncio.gather(*(laptop.call(write) for _ in range(5)), return_exceptions=True)
        assert all(isinstance(error, MinorityPartition | TimeoutError) for error in errors)
        await hub.call(hub.network.state.strong("plan").put, b"confirmed")
        # The outage outlasts the connection, whose packets TCP would retransmit.
        await asyncio.sleep(6)
        mesh.heal()
        await asyncio.sleep(10)
        assert (await laptop.call(plan.get))[:20] == b"confirmed"
    assert hub.statistics.lost_expired == 0


@directed
async def test_withdrawal_spares_the_other_writes_of_its_batch_and_its_frame(mesh):
    hub = await hub_of(mesh)
    laptop = await mesh.node("laptop", voter=False)
    state = laptop.network.state
    await laptop.call(state.strong("plan").put, b"first")
    link = node_of(laptop.network).plane.links.get("hub")

    async def write():
        # The writes wait for a new connection. The two large ones share a batch, and all three share a frame.
        link.connection.close_idle()
        return await asyncio.gather(
            state.strong("small").put(b""),
            state.strong("hasty", timeout_s=0.1).put(bytes(5000)),
            state.strong("patient", timeout_s=20).put(bytes(5000)),
            return_exceptions=True,
        )

    with mesh.partition("laptop"):
        writes = laptop.call(write)
        await asyncio.sleep(0.5)
    await writes
    items = [await hub.call(hub.network.state.strong(key).item) for key in ("small", "hasty", "patient")]
    assert [item and item.version for item in items] == [1, None, 1]
