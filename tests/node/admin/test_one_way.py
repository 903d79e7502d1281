"""A program gets the reason for a missing peer from the node beside it."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

import zmesh
from perf.harness.servers import node_port
from tests.support.real_meshes import in_loop, node_of, until
from zmesh.base.model import now_ms
from zmesh.base.records import contact_of
from zmesh.security.keystore import Keystore

REASON = "laptop can connect to this node, but does not respond"
HOUR_MS = 3_600_000


@in_loop
async def test_a_program_gives_the_reason_of_the_node_beside_it_while_that_lasts(tmp_path: Path) -> None:
    def network(**settings: object) -> zmesh.AgentNetwork:
        settings |= {"listen": f"tcp://127.0.0.1:{node_port()}", "mdns": False, "preset": "patient"}
        return zmesh.AgentNetwork(zmesh.NetworkConfig(home=tmp_path, **settings))

    def reasons() -> list[str]:
        return [node.no_way for node in Keystore(tmp_path, "default").running()]

    async with network(node_id="server") as server:
        node = node_of(server)
        laptop = replace(contact_of(node.record), node_id="laptop")
        node.control.call(lambda loop: loop.membership.heard_ms.update(laptop=now_ms() + HOUR_MS))
        node.control.call(lambda loop: loop.membership.cannot_dial(laptop))
        await until(lambda: REASON in reasons()[0], "the server has stored the reason")
        async with network(client=True) as program:
            with pytest.raises(zmesh.UnknownFunction, match=f"node server on this machine reports that {REASON}"):
                await program.remote("greet")(name="Ada")
        node.control.call(lambda loop: loop.membership.heard_ms.pop("laptop"))
        await until(lambda: reasons() == [""], "the reason is gone")
