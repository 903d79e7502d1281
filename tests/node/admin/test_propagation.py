"""A node that shuts down while it is asked for a confirmation counts as if it had shut down earlier."""

import asyncio

import pytest

import zmesh
from tests.security.real.test_revoked import machines
from tests.support.real_meshes import PATIENCE_S, config, in_loop, node_of
from zmesh.messaging.protocol.control_codec import AskRulings


@pytest.mark.parametrize(("leaving", "unreached"), [("desk/worker", []), ("lamp", [("lamp", "off")])])
@in_loop
async def test_a_node_that_leaves_is_missed_only_if_its_machine_has_no_other(tmp_path, leaving, unreached):
    async with machines(tmp_path, "desk", "lamp") as mesh:
        desk = mesh["desk"]
        mesh.nodes["desk/worker"] = zmesh.AgentNetwork(config(tmp_path / "desk", "desk/worker"))
        await mesh["desk/worker"].join_network(desk.info().addresses)
        await desk.registry.wait_for_nodes(3, PATIENCE_S)
        was_asked = asyncio.Event()
        node_of(mesh[leaving]).plane.dispatcher.register_control(AskRulings, lambda *_: was_asked.set())

        checking = asyncio.ensure_future(desk.reach(PATIENCE_S))
        await asyncio.wait_for(was_asked.wait(), PATIENCE_S)
        await mesh.stop(leaving)

        reach = await checking
        assert [(each.node_id, each.cause) for each in reach.unreached] == unreached
        assert leaving not in reach.reached
