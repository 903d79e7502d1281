"""A program fills in ``vector_clock`` by itself, as textbooks do."""

from __future__ import annotations

import asyncio

import pytest

import zmesh
from tests.support.meshes import SimulatedMesh, simulated
from tests.support.real_meshes import node_of
from zmesh import ConsistencyLevel, DistributedState
from zmesh.state.api.basis import Basis
from zmesh.state.causal_history import encode_causes
from zmesh.state.protocol.crdt import shard_of
from zmesh.state.versioned import MAX_SIBLINGS

CAUSAL = ConsistencyLevel.CAUSAL
SETTLE_S = 5.0


def plan(clock: dict[str, int], data: bytes = b"go", agent_id: int = 1) -> DistributedState:
    return DistributedState(state_id="plan", agent_id=agent_id, vector_clock=clock, data=data, consistency_level=CAUSAL)


async def check_usable(*nodes: zmesh.AgentNetwork) -> None:
    for node in nodes:
        await asyncio.sleep(SETTLE_S)
        assert await node.state.get("plan", consistency=CAUSAL) is not None
        await node.state.put("plan", b"stay", consistency=CAUSAL)
        assert (await node.state.get("plan", consistency=CAUSAL)).data == b"stay"


@pytest.mark.parametrize("name", ["a", "strong", "a~0"])
@simulated
async def test_own_entry_is_kept_and_blocks_nothing(mesh: SimulatedMesh, name: str) -> None:
    a, b = await mesh.pair()
    await a.sync_state(plan({name: 7}))
    assert (await a.state.get("plan", consistency=CAUSAL)).vector_clock[name] == 7
    await check_usable(b, a)


@simulated
async def test_raised_entry_of_another_node_blocks_nothing(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    first = await a.sync_state(plan({}))
    await b.sync_state(plan({name: counter + 100 for name, counter in first.vector_clock.items()}))
    await check_usable(b, a)


@simulated
async def test_raised_entry_of_the_writer_does_not_hide_its_write(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    first = await a.sync_state(plan({}))
    await b.sync_state(plan(dict(first.vector_clock), b"of b"))
    await a.sync_state(plan({name: counter + 1 for name, counter in first.vector_clock.items()}, b"of a"))
    await asyncio.sleep(SETTLE_S)
    assert {each.data for each in await a.state.siblings("plan")} == {b"of a", b"of b"}


@simulated
async def test_value_with_own_entries_in_its_stored_history_blocks_nothing(mesh: SimulatedMesh) -> None:
    """A stored history may list the entries that a program has added to a value's vector clock."""
    a, b = await mesh.pair()
    store = node_of(a).state_host.weak
    shard = await store.readable(store.use_of("plan"))
    causes = encode_causes({shard_of("plan"): {"a": 1}})
    node_of(a).state_host.backend.versioned.put(shard, plan({"a": 2}), Basis(seen={"a": 2}), causes=causes)
    await check_usable(b, a)


@pytest.mark.parametrize("agent_id", [0, 1])
@simulated
async def test_writer_that_counts_up_does_not_conflict_with_itself(mesh: SimulatedMesh, agent_id: int) -> None:
    a = await mesh.node("a")
    for count in range(1, MAX_SIBLINGS + 2):
        await a.sync_state(plan({"a": count}, b"%d" % count, agent_id))
    assert [each.data for each in await a.state.siblings("plan")] == [b"%d" % count]


@pytest.mark.parametrize("clock", [{"a": 2}, {"a": 1}, {"other": 3}], ids=str)
@simulated
async def test_anonymous_write_with_no_later_clock_conflicts(mesh: SimulatedMesh, clock: dict[str, int]) -> None:
    a = await mesh.node("a")
    await a.sync_state(plan({"a": 2}, b"first", 0))
    await a.sync_state(plan(clock, b"second", 0))
    assert len(await a.state.siblings("plan")) == 2
