"""Which node is believed to run a replica, and which one should run it."""

from __future__ import annotations

import asyncio

from tests.support.directed import DirectedMesh, directed
from zmesh.tools.commands.doctor import check_store


@directed
async def test_doctor_counts_a_voter_that_another_node_has_taken_over_as_reachable(mesh: DirectedMesh) -> None:
    first = await mesh.node("desk")
    second = await mesh.node("desk/2")
    await first.call(first.network.state.strong("plan").put, b"go")
    first.host.kill()
    await asyncio.sleep(15.0)
    finding = await second.call(check_store, second.network)
    assert finding.is_well, finding.text
