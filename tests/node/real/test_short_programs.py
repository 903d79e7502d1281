"""Programs that join, use shared state at once and leave: the nodes that stay have all of it."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

import pytest

import zmesh
from tests.support.real_meshes import PATIENCE_S, USUAL_WAITS, Mesh, config, in_loop, node_of, until
from zmesh import ConsistencyLevel
from zmesh.state.api.strong_keys import Transaction
from zmesh.state.protocol.placement import EpochPlannerSettings
from zmesh.state.strong import members
from zmesh.state.weak import shard_map

KEYS = [f"key-{number}" for number in range(16)]  # of as many shards, nearly


async def count_and_leave(home: Path, name: str, **settings: object) -> None:
    """As a program does that did not wait for the others."""
    async with zmesh.AgentNetwork(config(home, name, **settings)) as network:
        for key in KEYS:
            await network.state.counter(key).add()


@in_loop
async def test_what_a_short_program_wrote_stays(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, _ = await mesh.pair()
        for number in range(3):
            await count_and_leave(home, f"short-{number}")
        async with zmesh.AgentNetwork(config(home, "reader")) as reader:
            assert [await reader.state.counter(key).value() for key in KEYS] == [3] * len(KEYS)
        assert [await a.state.counter(key).value() for key in KEYS] == [3] * len(KEYS)


@in_loop
async def test_a_counter_of_a_network_that_was_left_says_so(home: Path) -> None:
    async with zmesh.AgentNetwork(config(home, "a")) as network:
        counter = network.state.counter("key")
        await counter.add()
    with pytest.raises(zmesh.NotJoined):
        await counter.add()


@pytest.mark.parametrize(("voter", "founder"), [(None, "a"), (False, "b")])
@in_loop
async def test_who_has_been_there_longest_begins_the_strong_store(
    home: Path, monkeypatch: pytest.MonkeyPatch, voter: bool | None, founder: str
) -> None:
    """Unless it wants no vote. The youngest may be a program of a second."""
    # Otherwise the other node is asked when the first one is slow.
    monkeypatch.setattr(members, "BOOTSTRAP_RETRY_S", PATIENCE_S)
    async with Mesh(home) as mesh:
        await mesh.node("a", voter=voter)
        b = await mesh.node("b")
        await b.state.strong("key", timeout_s=PATIENCE_S).put(b"1")
        assert (await b.state.strong_status()).leader == founder


@in_loop
async def test_who_has_the_only_vote_gives_the_store_to_others_when_it_leaves(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        await a.state.strong("key", timeout_s=PATIENCE_S).put(b"1")
        b = await mesh.node("b")
        await a.leave_network()
        assert await b.state.strong("key", timeout_s=PATIENCE_S).get() == b"1"


@in_loop
async def test_what_a_transaction_raises_over_a_torn_view_is_not_propagated(home: Path) -> None:
    async def add(other: zmesh.AgentNetwork, seen: list[bool], transaction: Transaction) -> None:
        left = await transaction.get("left")
        if not seen:
            await other.state.transact(partial(add, other, [True]))  # between the two reads
        right = await transaction.get("right")
        seen.append(left == right)
        if left != right:
            raise ValueError("torn")
        for key in ("left", "right"):
            transaction.put(key, b"%d" % (int(left or b"0") + 1))

    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seen: list[bool] = []
        await a.state.transact(partial(add, b, seen), timeout_s=PATIENCE_S)
        assert seen == [False, True]
        assert await a.state.strong("left").get() == b"2"


@in_loop
async def test_what_a_transaction_raises_by_itself_is(home: Path) -> None:
    async def fail(transaction: Transaction) -> None:
        await transaction.get("key")
        raise ValueError("its own")

    async def reserved(transaction: Transaction) -> None:
        transaction.put("~lock/door/1", b"")

    async def write_beside(transaction: Transaction) -> None:
        count = int(await transaction.get("count") or b"0")
        await network.state.strong("count", timeout_s=PATIENCE_S).put(b"%d" % (count + 1))

    async with zmesh.AgentNetwork(config(home, "a")) as network:
        with pytest.raises(zmesh.UsageError, match=r"'count'.*transaction\.put"):
            await asyncio.wait_for(network.state.transact(write_beside, timeout_s=PATIENCE_S), PATIENCE_S)
        with pytest.raises(ValueError, match="its own"):
            await network.state.transact(fail, timeout_s=PATIENCE_S)
        with pytest.raises(zmesh.UsageError, match="does not start with"):
            await network.state.transact(reserved, timeout_s=PATIENCE_S)
        with pytest.raises(zmesh.UsageError, match="bytes"):
            network.coordinator.leader("group").lead("ann")
        with pytest.raises(zmesh.UsageError, match="ttl_s"):
            await network.state.strong("key").put(b"", ttl_s=float("nan"))


@in_loop
async def test_a_mesh_that_is_gone_is_not_waited_for_again(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        await until(lambda: node_of(a).initial_sync.are_met(), "both have met")
        await b.leave_network()
        assert node_of(a).initial_sync.are_met()
        await asyncio.wait_for(a.state.counter("key").add(), PATIENCE_S)


@pytest.mark.slow
@in_loop
async def test_who_decides_before_it_has_met_the_others_takes_its_writes_away(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zmesh.registry.initial_sync.SLOW_PEER_TIMEOUT_S", 0.0)
    async with Mesh(home) as mesh:
        a, _ = await mesh.pair()
        monkeypatch.setattr("zmesh.registry.protocol.view_change.NEWCOMER_WAIT_S", 1.0)
        for count in range(1, 20):  # a slow one may have met them all the same
            await count_and_leave(home, f"short-{count}", timings=USUAL_WAITS)
            if [await a.state.counter(key).value() for key in KEYS] != [count] * len(KEYS):
                return
    pytest.fail("every write has stayed")


async def write_and_leave(home: Path, number: int) -> dict[str, int]:
    """As a program does that is no node; the clock of what it wrote."""
    async with zmesh.AgentNetwork(config(home, f"client-{number}", client=True)) as network:
        state = await network.state.put("plan", b"%d" % number)
        return state.vector_clock


@pytest.mark.slow
@in_loop
async def test_who_comes_and_goes_leaves_no_name_of_its_own(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, _ = await mesh.pair()
        clocks = [await write_and_leave(home, number) for number in range(5)]
        assert [sum(clock.values()) for clock in clocks] == [1, 2, 3, 4, 5]
        assert len(clocks[-1]) <= 2, "a name is left with either node, and the next client may ask the other"
        assert (await a.state.get("plan")).data == b"4"


@pytest.mark.parametrize("is_ablated", [False, True])
@in_loop
async def test_a_node_that_leaves_hands_over_to_new_nodes_what_it_alone_holds(
    home: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch, is_ablated: bool
) -> None:
    """The epoch names ``a`` alone, and there is no time for another one. Ablation: no other node takes over."""
    monkeypatch.setattr(
        "zmesh.state.weak.placement_epochs.EpochPlannerSettings", partial(EpochPlannerSettings, settle_s=PATIENCE_S)
    )
    monkeypatch.setattr("zmesh.state.weak.placement_epochs.EpochTracker.hand_over_to_last", lambda *_: asyncio.sleep(0))
    if is_ablated:
        monkeypatch.setattr(shard_map.ShardMap, "choose_fallback_replicas", lambda *_: {})
    # In the same home, ``b`` would merge the file of ``a``.
    async with Mesh(tmp_path_factory.mktemp("b")) as mesh:
        async with zmesh.AgentNetwork(config(home, "a")) as a:
            await a.state.put("plan", b"", consistency=ConsistencyLevel.QUORUM, timeout_s=PATIENCE_S)
            b = await mesh.node("b", join=a.invite())
            await a.registry.wait_for_nodes(2, PATIENCE_S)
            for key in KEYS:
                await a.state.counter(key).add()
        if is_ablated:
            with pytest.raises(zmesh.MinorityPartition, match="was written by a, and that write did not arrive"):
                await b.state.counter(KEYS[0]).value()
        else:
            assert [await b.state.counter(key).value() for key in KEYS] == [1] * len(KEYS)


@in_loop
async def test_a_flag_that_is_switched_off_takes_nothing_with_it(home: Path) -> None:
    async with zmesh.AgentNetwork(config(home, "a")) as network:
        await network.state.flag("key").enable()
        await network.state.counter("key").add(2)
        await network.state.flag("key").disable()
        assert (await network.state.flag("key").value(), await network.state.counter("key").value()) == (False, 2)
        with pytest.raises(zmesh.UsageError, match="between"):
            await network.state.counter("key").add(1 << 63)
