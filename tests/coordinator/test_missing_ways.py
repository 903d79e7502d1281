"""A program gets the reason for a missing peer from the node beside it."""

from __future__ import annotations

from pathlib import Path

import pytest

import zmesh
from perf._servers import node_port
from tests.integration.meshes import in_loop, node_of, until
from zmesh.incidents import IncidentLog
from zmesh.security import Keystore

REASON = "laptop reaches this node, but cannot be dialled back"


@in_loop
async def test_a_program_gives_the_reason_of_the_node_beside_it_while_that_lasts(tmp_path: Path, monkeypatch) -> None:
    def network(**settings: object) -> zmesh.AgentNetwork:
        settings |= {"listen": f"tcp://127.0.0.1:{node_port()}", "mdns": False, "preset": "patient"}
        return zmesh.AgentNetwork(zmesh.NetworkConfig(home=tmp_path, **settings))

    def noted() -> list[str]:
        return [node.no_way for node in Keystore(tmp_path, "default").running()]

    async with network(node_id="server") as server:
        incidents = IncidentLog(node_of(server)._take_incident)
        monkeypatch.setattr(node_of(server).control, "problems", incidents.problems)
        incidents.begin(zmesh.IncidentKind.ONE_SIDED, source="laptop", reason=REASON)
        await until(lambda: noted() == [REASON], "the server has noted it")
        async with network(client=True) as program:
            with pytest.raises(zmesh.UnknownFunction, match=f"node server of this machine reports that {REASON}"):
                await program.remote("greet")(name="Ada")
        incidents.end(zmesh.IncidentKind.ONE_SIDED, source="laptop")
        await until(lambda: noted() == [""], "the note is gone")
