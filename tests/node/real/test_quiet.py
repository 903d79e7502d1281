"""Real nodes that start and stop normally log no warning."""

import asyncio
import logging
import threading

import pytest

import zmesh
from tests.node.real.test_stopped_nodes import strand
from tests.support.real_meshes import PATIENCE_S, Mesh, config, in_loop, until
from zmesh.base.backoff import Backoff
from zmesh.base.process.tasks import cancel_and_wait
from zmesh.security.keystore import Keystore
from zmesh.state.weak.store import WeakStore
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
            visits = program.state.counter("visits")
            await visits.add()
            count = await visits.value()
    assert count == 2
    assert Keystore(home, "default").remembered() == ()


@in_loop
async def test_the_last_node_stops_while_a_client_revives_another(home, tmp_path, monkeypatch, caplog):
    hand_over = WeakStore.hand_over_to_all
    has_begun = threading.Event()
    outcomes = []

    async def hand_over_when_alone(store):
        has_begun.set()
        await until(lambda: not store.shard_map.nodes.is_up("lamp"), "the lamp has left")
        outcomes.append(await hand_over(store))
        return outcomes[-1]

    async with Mesh(tmp_path / "lamp") as mesh:
        lamp = await mesh.node("lamp")
        async with zmesh.AgentNetwork(config(home, "desk", join=lamp.invite())):
            await lamp.leave_network()
        await strand(home)
        await lamp.join_network()
        monkeypatch.setattr(WeakStore, "hand_over_to_all", hand_over_when_alone)
        async with zmesh.AgentNetwork(config(home, None, client=True, bootstrap=lamp.info().addresses)) as client:
            reading = asyncio.create_task(client.state.get("plan"))
            await until(has_begun.is_set, "the client has revived a node")
            await lamp.leave_network()
            await until(lambda: outcomes, "the hand-over has ended")
            await cancel_and_wait([reading])
    assert not all(outcomes[0])
    assert warnings_in(caplog) == []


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
