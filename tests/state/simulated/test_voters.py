"""Whole nodes: where the votes of the Raft store are, and what every node says when the store is absent."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

import zmesh
from tests.state.test_strong_full_disk import three_voters
from tests.support.directed import DirectedMesh, directed
from tests.support.meshes import SimulatedMesh, simulated
from tests.support.real_meshes import PATIENCE_S, until
from zmesh import IncidentKind
from zmesh.state.api.timeouts import TIMEOUT_S
from zmesh.testing.conditions import between
from zmesh.tools.commands import doctor


async def voters_become(network: zmesh.AgentNetwork, names: str) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while True:
            status = await network.state.strong_status()
            if status.leader and sorted(voter.node_id for voter in status.voters) == list(names):
                return
            await asyncio.sleep(0.5)


def absence_on(network: zmesh.AgentNetwork) -> str:
    return "".join(each.reason for each in network.problems() if each.kind == IncidentKind.STRONG_STORE_ABSENT)


def was_reported(network: zmesh.AgentNetwork) -> bool:
    return any(each.kind == IncidentKind.STRONG_STORE_ABSENT for each in network.past_incidents())


@simulated
async def test_the_vote_returns_to_a_server_that_was_restarted(mesh: SimulatedMesh) -> None:
    server, laptop = await mesh.pair()
    await server.state.strong("plan").put(b"go")
    await server.leave_network()
    await voters_become(laptop, "b")
    await server.join_network(laptop.info().addresses)
    await voters_become(laptop, "a")
    mesh.simulation.cut("b")
    assert await server.state.strong("plan").get() == b"go"


@pytest.mark.sweep
@pytest.mark.parametrize("later_s", [0.0, 0.2])
@directed
async def test_a_voter_keeps_its_vote_from_a_node_that_is_stopped_with_it(mesh: DirectedMesh, later_s: float) -> None:
    voter = await mesh.node("a")
    learner = await mesh.node("b")
    await voter.call(voter.network.state.strong("plan").put, b"go")

    async def end_slowly(_message: zmesh.AgentMessage) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(1.0)  # so long the node is still listed

    agent = await learner.agent(7, handler=end_slowly)
    await learner.call(agent.send, 7, b"")
    await asyncio.sleep(3.0)
    assert [each.node_id for each in (await voter.call(voter.network.state.strong_status)).learners] == ["b"]
    leaving = voter.leave()
    await asyncio.sleep(later_s)
    await asyncio.gather(leaving, learner.leave())
    await voter.start()
    assert await voter.call(voter.network.state.strong("plan").get) == b"go"


@pytest.mark.parametrize("is_at_once", [False, True])
@directed
async def test_a_voter_that_has_just_restarted_gets_the_votes_of_those_that_leave(
    mesh: DirectedMesh, is_at_once: bool
) -> None:
    await three_voters(mesh)
    staying, *leaving = mesh.nodes
    await asyncio.sleep(6.0)
    await staying.leave()
    await staying.start()
    await staying.call(staying.network.state.strong("plan").put, b"go")
    await asyncio.sleep(1.0)
    if not is_at_once:
        await leaving.pop().leave()
    await asyncio.gather(*(node.leave() for node in leaving))
    assert await staying.call(staying.network.state.strong("plan").get) == b"go"


@directed
async def test_a_node_whose_work_is_still_ending_gets_the_vote_for_its_last_writes(mesh: DirectedMesh) -> None:
    voter = await mesh.node("a")
    learner = await mesh.node("b")
    written = []
    await voter.call(voter.network.state.strong("plan").put, b"go")

    async def save_at_the_end() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(1.5)
            written.append(await learner.network.state.strong("plan").put(b"stop"))

    await learner.call(learner.coordinator.singleton, "work", save_at_the_end)
    await asyncio.sleep(3.0)
    await asyncio.gather(voter.leave(), learner.leave())
    assert written


@pytest.mark.sweep
@pytest.mark.parametrize("asker", ["a", "b"])
@directed
async def test_a_call_with_a_minimum_wait_outlasts_the_creation_of_the_store(mesh: DirectedMesh, asker: str) -> None:
    nodes = {name: await mesh.node(name, preset="patient") for name in "ab"}
    await asyncio.sleep(1.0)
    nodes["a"].host.disk.conditions.sync_s = 0.7
    began = mesh.now
    await nodes[asker].call(nodes[asker].network.state.strong("plan").put, b"go")
    assert mesh.now - began > TIMEOUT_S


@directed
async def test_a_chosen_limit_holds_while_the_store_is_created(mesh: DirectedMesh) -> None:
    node = await mesh.node("a", preset="patient")
    node.host.disk.conditions.sync_s = 0.7
    with pytest.raises(zmesh.MinorityPartition):
        await node.call(node.network.state.strong("plan", timeout_s=1.0).put, b"go")


@simulated
async def test_a_node_that_starts_while_the_voters_are_off_names_them(mesh: SimulatedMesh) -> None:
    server = await mesh.node("a")
    laptop = await mesh.node("b", voter=False)
    await server.state.strong("plan").put(b"go")
    await until(lambda: laptop.coordinator.status().has_majority, "the laptop knows the voter")
    await server.leave_network()
    await laptop.leave_network()
    await laptop.join_network()
    await until(lambda: "restart a" in absence_on(laptop), "the laptop misses the server")
    assert not was_reported(laptop), "nothing on it needs the store"

    began = mesh.now
    quorum = partial(laptop.state.get, "plan", consistency=zmesh.ConsistencyLevel.QUORUM)
    for call in (laptop.state.strong("plan").get, laptop.coordinator.lock("door").acquire, quorum):
        with pytest.raises(zmesh.MinorityPartition, match="restart a"):
            await call()
    assert mesh.now - began < 0.1
    await until(lambda: was_reported(laptop), "it is reported, now that it hinders a program")

    command = mesh.network("c", client=True)
    await command.join_network(laptop.info().addresses)
    finding = await doctor.check_store(command)
    assert (finding.is_well, "restart a" in finding.text) == (False, True)

    await server.join_network(laptop.info().addresses)
    await until(lambda: not absence_on(laptop), "the problem is over")
    assert await laptop.state.strong("plan").get() == b"go"


@simulated
async def test_a_store_is_not_absent_for_a_node_that_reaches_only_its_leader(mesh: SimulatedMesh) -> None:
    a, _ = await mesh.pair()
    await mesh.node("c")
    await a.state.strong("plan").put(b"go")
    await voters_become(a, "abc")
    d = await mesh.node("d")
    await d.state.strong("plan").get()
    with mesh.simulation.rules(*between(("d",), ("b", "c"))):
        await asyncio.sleep(6.0)
        assert await d.state.strong("plan").get() == b"go"
    assert not was_reported(d)


@pytest.mark.slow
@simulated
async def test_a_call_with_a_minimum_wait_ends_when_it_is_known_that_nobody_leads(mesh: SimulatedMesh) -> None:
    a, _ = await mesh.pair()
    await mesh.node("c")
    await a.state.strong("plan").put(b"go")
    await voters_become(a, "abc")
    d = await mesh.node("d")
    with mesh.simulation.rules(*between(("a",), ("b", "c")), *between(("b",), ("c",))):
        began = mesh.now
        with pytest.raises(zmesh.MinorityPartition, match=r"voters \(a, b, c\) have no leader"):
            await d.state.strong("plan", timeout_s=60.0).put(b"stop")
        assert mesh.now - began < 10.0


@pytest.mark.slow
@simulated
async def test_five_machines_vote_and_outlast_the_loss_of_two(mesh: SimulatedMesh) -> None:
    *_, last = [await mesh.node(name) for name in "abcde"]
    await last.state.strong("plan").put(b"go")
    await voters_become(last, "abcde")
    mesh.simulation.cut("a", "b")
    assert await last.state.strong("plan", timeout_s=10.0).get() == b"go"


@pytest.mark.slow
@simulated
async def test_three_voters_remain_while_the_replacement_of_a_lost_one_restarts(mesh: SimulatedMesh) -> None:
    _, survivor, _, spare = [await mesh.node(name) for name in "abcd"]
    await survivor.state.strong("plan").put(b"go")
    await voters_become(survivor, "abc")
    await spare.leave_network()
    mesh.simulation.cut("a")
    await asyncio.sleep(40.0)  # the spare's probation now ends after the lost voter's minute
    await spare.join_network(survivor.info().addresses)
    voters: set[str] = set()
    while voters != set("bcd"):
        await asyncio.sleep(1.0)
        voters = {voter.node_id for voter in (await survivor.state.strong_status()).voters}
        assert len(voters) >= 3


@pytest.mark.slow
@simulated
async def test_the_choice_of_an_operator_outlasts_its_leader(mesh: SimulatedMesh) -> None:
    a, _, _, d = [await mesh.node(name, voter_count=3 if name == "a" else 1) for name in "abcd"]
    await a.state.strong("plan").put(b"go")
    await voters_become(a, "abc")
    assert [each.kind for each in d.problems()] == [IncidentKind.STRONG_VOTERS_DIFFER]
    with pytest.raises(zmesh.UsageError, match="no node 'x'"):
        await d.state.strong_set_voter("x", False)
    status = await d.state.strong_set_voter("a", False)
    assert (sorted(voter.node_id for voter in status.voters), status.removed) == (["b", "c", "d"], ("a",))
    await asyncio.sleep(5.0)
    await voters_become(a, "bcd")
    await d.state.strong_set_voter("a", None)
    await voters_become(d, "abc")
