"""Jobs on a full disk, on the virtual clock."""

import asyncio

import pytest

from tests.state.test_strong_full_disk import fill, put
from tests.support.directed import directed
from tests.support.jobs import keep
from zmesh import StoreFull

pytestmark = pytest.mark.computes


@directed
async def test_spawns_that_do_not_fit_raise_store_full(mesh):
    node = await mesh.node("a")
    await node.call(node.network.serve, keep)
    await put(node, 1)
    fill(node)

    async def spawn_burst():
        return await asyncio.gather(
            *(node.network.remote(keep).spawn(bytes(400_000)) for _ in "12345"), return_exceptions=True
        )

    assert {type(error) for error in await node.call(spawn_burst)} == {StoreFull}
