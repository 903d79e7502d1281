"""Real nodes that start and stop normally log no warning."""

import asyncio
import logging

import pytest

import zmesh
from tests.support.real_meshes import PATIENCE_S, Mesh, config, in_loop, until
from zmesh.base.backoff import Backoff
from zmesh.security.keystore import Keystore
from zmesh.tools.framework.options import join_beside_local_nodes


@pytest.fixture
def short_searches(monkeypatch):
    monkeypatch.setattr("zmesh.node.peer_cache.DIAL_WAIT", Backoff(0.01, 0.01))
    monkeypatch.setattr("zmesh.node.peer_cache.DIALLED_AT_ONCE", 0)
    monkeypatch.setattr("zmesh.node.peer_cache.REPORT_AFTER_S", 0.0)


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.usefixtures("short_searches")
@pytest.mark.parametrize(("is_other_machine", "expected"), [(False, []), (True, ["nobody_found"])])
@in_loop
async def test_a_program_runs_alone_after_it_had_a_peer(home, tmp_path, caplog, is_other_machine, expected):
    async with zmesh.AgentNetwork(config(home, "planner")) as planner:
        peer = config(tmp_path / "lamp", "lamp", join=planner.invite()) if is_other_machine else config(home, "lamp")
        async with zmesh.AgentNetwork(peer):
            await planner.registry.wait_for_others(PATIENCE_S)
            await planner.leave_network()

    caplog.set_level(logging.DEBUG, logger="zmesh")
    async with zmesh.AgentNetwork(config(home, "planner")) as planner:
        await until(lambda: caplog.text.count("trying cached peer addresses") >= 3, "it has searched for long enough")
        assert [each.kind for each in planner.past_incidents()] == expected
    assert ("no peers found" in caplog.text) == is_other_machine
    assert warnings_in(caplog) == []


@in_loop
async def test_a_revived_node_remembers_no_peer(home):
    for name in ("planner", "reporter"):
        async with zmesh.AgentNetwork(config(home, name)) as program:
            earlier = await program.state.get("owner", consistency=zmesh.ConsistencyLevel.QUORUM)
            await program.state.put("owner", name.encode(), consistency=zmesh.ConsistencyLevel.QUORUM)
    assert earlier.data == b"planner"
    assert Keystore(home, "default").remembered() == ()


@in_loop
async def test_a_local_node_is_awaited_but_is_no_seed(home):
    """A seed would be reported if it stopped before it has answered."""
    async with Mesh(home) as mesh, asyncio.timeout(PATIENCE_S):
        await mesh.node("first")
        second = zmesh.AgentNetwork(config(home, "second"))
        try:
            await join_beside_local_nodes(second)
            assert not second.is_alone
            assert second.info().discovery["bootstrap"] == "no addresses given"
        finally:
            await second.leave_network()
