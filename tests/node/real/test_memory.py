"""What the sockets and the control thread, which the simulator replaces, keep of members that have left."""

from contextlib import suppress

import pytest
from msgspec.structs import replace

from tests.support.census import tables_with
from tests.support.real_meshes import Mesh, in_loop, node_of, until
from zmesh.base.config import PRESETS

TIMINGS = replace(PRESETS["patient"].timings, forget_after_s=1.0)
VISITORS = {"first", "second", "third"}
BOUNDED = {
    *("RulingExchange.digests", "_KnownMachines._recorded", "SelfState.seeds"),  # by a fixed limit
    "GroupRequests._disconnected_at",  # pruned when the next node is lost
    "MeshInventory._issuers_to_fetch",  # a late notice stays until the next exchange
    "_StorageByNode._storages",  # mirrors the home directory
}


@pytest.mark.slow
@in_loop
async def test_forgotten_subscribers_are_left_only_in_bounded_tables(tmp_path):
    """The visitors come one after the other, so a table that holds only the latest ones never has them all."""
    async with Mesh(tmp_path) as mesh:
        server = await mesh.node("server", timings=TIMINGS, unix_sockets=False)
        publisher = await server.register_agent(1, handler=lambda message: b"reply")

        async def visit(name):
            visitor = await mesh.node(name, unix_sockets=False)
            received = []
            subscriber = await visitor.register_agent(handler=received.append)
            await subscriber.join_group("news")
            await visitor.registry.wait_for_agent(1)
            await subscriber.request(1, b"request")
            await publisher.publish("news", b"item")
            await until(lambda: received, "the item has arrived")
            assert {"XpubSocket._connections", "AllowList._by_name"} <= tables_with({name}, node_of(server))
            await visitor.leave_network()
            await until(lambda: len(server.registry.nodes()) == 1, "the visitor is no longer listed")

        def tables():
            return tables_with(VISITORS, node_of(server)) - BOUNDED

        for name in sorted(VISITORS):
            await visit(name)
        with suppress(AssertionError):  # the assertion below names the tables
            await until(lambda: not tables(), "the control thread has forgotten the first visitor")
        assert tables() == set()
