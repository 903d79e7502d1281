"""What the sockets and the control thread, which the simulator replaces, keep of members that have left."""

from contextlib import suppress

import pytest
from msgspec.structs import replace

from tests.support.census import tables_with
from tests.support.real_meshes import Mesh, in_loop, node_of, until
from zmesh.base.config import PRESETS

TIMINGS = replace(PRESETS["patient"].timings, forget_after_s=1.0)
BOUNDED = {
    *("RulingExchange.digests", "SelfState.seeds"),  # by a fixed limit
    *("View.members", "View._neighbours", "View._ring_neighbours"),  # of the last few views
    "GroupRequests._lost",  # pruned when the next node is lost
    "MeshInventory._to_ask",  # a late notice stays until the next exchange
    "ReplicaHost._home",  # mirrors the home directory
}


@pytest.mark.slow
@in_loop
async def test_a_forgotten_subscriber_is_left_only_in_bounded_tables(tmp_path):
    async with Mesh(tmp_path) as mesh:
        server = await mesh.node("server", timings=TIMINGS, unix_sockets=False)
        publisher = await server.register_agent(1, handler=lambda message: b"reply")
        visitor = await mesh.node("visitor", unix_sockets=False)
        received = []
        subscriber = await visitor.register_agent(handler=received.append)
        await subscriber.join_group("news")
        await visitor.registry.wait_for_agent(1)
        await subscriber.request(1, b"request")
        await publisher.publish("news", b"item")
        await until(lambda: received, "the item has arrived")

        def tables():
            return tables_with({"visitor"}, node_of(server)) - BOUNDED

        assert {"XpubSocket._connections", "AllowList._by_name"} <= tables()
        await visitor.leave_network()
        with suppress(AssertionError):  # the assertion below names the tables
            await until(lambda: not tables(), "the visitor is forgotten")
        assert tables() == set()
