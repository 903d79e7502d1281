"""Copies of shared state on simulated nodes: what is left of a question, and what continues after it failed once."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import pycrdt
import pytest

import zmesh
from zmesh.state.consistency import Quorum
from zmesh.state.protocol.anti_entropy.copies import ShardCopy
from zmesh.state.protocol.anti_entropy.quorums import QuorumExchange
from zmesh.state.protocol.crdt import SHARDS, shard_of
from zmesh.state.protocol.kv_store import Get, Put
from zmesh.state.protocol.placement import Epoch, Placement, PlacementCandidate
from zmesh.state.strong.client.store import StrongClient
from zmesh.state.weak.placement_epochs import EPOCH_KEY, READY_PREFIX, EpochTracker
from zmesh.state.weak.shard_map import ShardMap
from zmesh.state.weak.store import WeakStore
from zmesh.testing import Place, Simulation, StateSnapshot, direct, inspect_node
from zmesh.testing.conditions import Conditions, Delay
from zmesh.testing.simulation import Main, program
from zmesh.testing.storage.shards import SimulatedShards, SimulatedShardsDisk

QUORUM = zmesh.ConsistencyLevel.QUORUM


def run(scenario: Callable[[Simulation], Coroutine[Any, Any, object]]) -> None:
    simulation = Simulation(0)
    try:
        direct(simulation.world, scenario(simulation))
    finally:
        simulation.close()


def on_one_node(program: Callable[[zmesh.AgentNetwork], Awaitable[object]]) -> None:
    """Run a program that ends by itself."""
    done: list[object] = []

    async def main(place: Place) -> None:
        async with place.network as network:
            await program(network)
            done.append(None)

    async def scenario(simulation: Simulation) -> None:
        simulation.start("n0", main)
        await simulation.until(lambda: done, 300.0, "the end of the program")

    run(scenario)


def state_of(network: zmesh.AgentNetwork) -> StateSnapshot:
    state = inspect_node(network).state
    assert state is not None
    return state


def test_a_question_that_was_given_up_leaves_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    async def program(network: zmesh.AgentNetwork) -> None:
        await network.state.put("plan", b"1", consistency=QUORUM)
        monkeypatch.setattr(ShardMap, "quorum_groups", lambda *_: [("n0", "gone", "gone too")])
        state = network.state
        for question in (state.put("plan", b"2", consistency=QUORUM), state.get("plan", consistency=QUORUM)):
            task = asyncio.create_task(question)
            await asyncio.sleep(0.1)
            assert state_of(network).open_quorums
            task.cancel()
            await asyncio.wait([task])
            assert not state_of(network).open_quorums

    on_one_node(program)


def test_an_ended_watch_is_not_notified() -> None:
    async def program(network: zmesh.AgentNetwork) -> None:
        async with network.state.document("notes") as notes:
            notes["text"] = pycrdt.Text("hello")
            await asyncio.sleep(0.1)
            assert state_of(network).is_watched
        for values in (network.state.set("crew").watch(), network.state.counter("jobs").watch(), network.state.watch()):
            await anext(values)
            assert state_of(network).is_watched
            await values.aclose()
        assert not state_of(network).is_watched

    on_one_node(program)


def test_each_value_that_has_expired_is_removed_when_it_is_time() -> None:
    async def program(network: zmesh.AgentNetwork) -> None:
        await network.state.register("first").set(1, ttl_s=1.0)
        await network.state.register("second").set(2, ttl_s=20.0)
        assert state_of(network).keys == ("first", "second")
        await asyncio.sleep(70.0)  # clocks may differ by a minute
        assert state_of(network).keys == ("second",)
        await asyncio.sleep(20.0)
        assert state_of(network).keys == ()

    on_one_node(program)


def test_a_node_follows_the_epochs_though_the_strong_store_fails_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """It reads the first epoch, and announces to the others that it is ready: else none would ever follow."""
    failed: list[object] = []
    succeeded: list[object] = []

    def fails_once(name: str, is_meant: Callable[[Any], bool]) -> None:
        call = getattr(StrongClient, name)

        async def once(self: StrongClient, what: Any, timeout_s: float) -> Any:
            if name not in failed and is_meant(what):
                failed.append(name)
                raise zmesh.MinorityPartition("for a moment")
            result = await call(self, what, timeout_s)
            succeeded.extend([name] if is_meant(what) else [])
            return result

        monkeypatch.setattr(StrongClient, name, once)

    fails_once("read", lambda reads: Get(EPOCH_KEY) in reads)
    fails_once("transact", lambda txn: any(isinstance(op, Put) and op.key.startswith(READY_PREFIX) for op in txn.then))

    async def program(network: zmesh.AgentNetwork) -> None:
        await network.state.put("plan", b"1", consistency=QUORUM)
        await asyncio.sleep(5.0)

    on_one_node(program)
    assert sorted(failed) == ["read", "transact"]
    assert {"read", "transact"} <= set(succeeded)


# -- holders that leave ------------------------------------------------------------------------------------------------


def refused_while_three_leave() -> list[str]:
    """Keys of many shards that could not be written at QUORUM while three of six nodes left within a second."""
    refused: list[str] = []
    written: list[str] = []

    async def write(place: Place) -> None:
        async with place.network as network:
            for number in range(1_000_000):
                key = f"key{number % 20}"
                try:
                    await network.state.put(key, b"%d" % number, consistency=QUORUM)
                    written.append(key)
                except zmesh.MinorityPartition:
                    refused.append(key)
                await asyncio.sleep(0.05)

    def stay(for_s: float) -> Main:
        async def main(place: Place) -> None:
            async with place.network:
                await asyncio.sleep(for_s)

        return main

    async def scenario(simulation: Simulation) -> None:
        for number, main in enumerate((write, stay(1e6), stay(1e6), stay(10.0), stay(10.3), stay(10.6))):
            simulation.start(f"n{number}", main)
        await asyncio.sleep(9.0)  # in which three get a vote, and all hold shards
        refused.clear()
        await asyncio.sleep(3.0)
        before = len(written)
        await asyncio.sleep(3.0)
        assert len(written) > before

    run(scenario)
    return refused


@pytest.mark.slow
def test_a_shard_moves_before_its_replicas_leave() -> None:
    assert refused_while_three_leave() == []


@pytest.mark.slow
def test_unless_they_wait_for_that_quorums_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    async def leave_at_once(self, least_wait_s):
        """Wait for nobody."""

    monkeypatch.setattr(EpochTracker, "step_down", leave_at_once)
    monkeypatch.setattr(EpochTracker, "hand_over_to_last", leave_at_once)
    assert refused_while_three_leave()


def last_leaves_after_s() -> float:
    """How long the last of three nodes needs that leave one after the other."""
    took: dict[str, float] = {}

    async def visit(place: Place) -> None:
        async with place.network as network:
            await network.state.put(place.name, b"", consistency=QUORUM)
            await asyncio.sleep(8.0 + 0.3 * int(place.name[1:]))
            began = asyncio.get_running_loop().time()
        took[place.name] = asyncio.get_running_loop().time() - began

    async def scenario(simulation: Simulation) -> None:
        for name in ("n0", "n1", "n2"):
            simulation.start(name, visit)
        await simulation.until(lambda: len(took) == 3, 30.0, "all have left")

    run(scenario)
    return took["n2"]


def test_the_last_nodes_wait_for_nobody() -> None:
    assert last_leaves_after_s() < 2.0


@pytest.mark.slow
def test_unless_they_hope_for_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(EpochTracker, "staying_nodes", lambda *_: ["n8", "n9"])
    assert last_leaves_after_s() > 2.0


# -- holders that are killed, and those that do not know what they knew ------------------------------------------------

REFUSED = b"refused"
LEAVE = b"leave"


class Users:
    """Write and read one key at QUORUM, each on its node, when they are asked to."""

    def __init__(self, simulation: Simulation, count: int, key: str, **settings: Any) -> None:
        self._simulation = simulation
        self._key = key
        self._settings = settings
        self._orders: dict[str, asyncio.Queue[bytes | None]] = {}
        self._results: list[bytes | None] = []
        for number in range(count):
            simulation.start(f"n{number}", self._main)

    async def _main(self, place: Place) -> None:
        async with zmesh.AgentNetwork(place.network.config.with_changes(**self._settings), place.planes) as network:
            orders = self._orders[place.name] = asyncio.Queue()
            while (order := await orders.get()) != LEAVE:
                self._results.append(await self._carry_out(network.state, order))
        self._results.append(LEAVE)

    async def _carry_out(self, state: zmesh.State, value: bytes | None) -> bytes | None:
        try:
            if value is not None:
                return (await state.put(self._key, value, consistency=QUORUM)).data
            found = await state.get(self._key, consistency=QUORUM)
            return found.data if found is not None else None
        except zmesh.MinorityPartition:
            return REFUSED

    async def ask(self, name: str, value: bytes | None = None) -> bytes | None:
        """Have a value written there, or read. Returns what the key has then."""
        await self._simulation.until(lambda: name in self._orders, 20.0, f"{name} has joined")
        before = len(self._results)
        self._simulation.host(name).call(lambda now: self._orders[name].put_nowait(value))
        await self._simulation.until(lambda: len(self._results) > before, 20.0, f"an answer to {name}")
        return self._results[-1]

    def restart(self, name: str) -> None:
        """End it, if it runs, and start it again."""
        del self._orders[name]
        self._simulation.restart(name)


def key_on(*holders: str) -> str:
    """A key that these of the nodes n0 to n5 hold."""
    placement = Placement(PlacementCandidate(f"n{number}") for number in range(6))
    keys = (f"key{number}" for number in range(10_000))
    return next(key for key in keys if set(placement.replicas(shard_of(key))) == set(holders))


@pytest.mark.slow
@pytest.mark.parametrize("leaves", [False, True])
def test_quorum_continues_without_one_of_three_replicas_and_without_two_when_one_is_back(leaves: bool) -> None:
    async def scenario(simulation: Simulation) -> None:
        users = Users(simulation, 6, key_on("n3", "n4", "n5"))
        await asyncio.sleep(8.0)
        assert await users.ask("n0", b"1") == b"1"
        if leaves:
            await users.ask("n4", LEAVE)
        else:
            simulation.kill("n4")
        assert await users.ask("n0", b"2") == b"2"
        simulation.kill("n5")
        assert await users.ask("n0", b"3") == REFUSED
        await asyncio.sleep(20.0)
        assert await users.ask("n0") == REFUSED
        users.restart("n5")
        await asyncio.sleep(3.0)
        assert await users.ask("n0", b"4") == b"4"

    run(scenario)


@pytest.mark.slow
def test_quorum_continues_without_two_of_which_the_first_has_been_replaced() -> None:
    async def scenario(simulation: Simulation) -> None:
        users = Users(simulation, 6, key_on("n3", "n4", "n5"))
        await asyncio.sleep(8.0)
        assert await users.ask("n0", b"1") == b"1"
        simulation.kill("n4")
        await asyncio.sleep(13.0)
        simulation.kill("n5")
        assert await users.ask("n0") == b"1"

    run(scenario)


def written_and_read_after_a_restart() -> list[bytes | None]:
    """What n4 writes that knows only the first epoch, with a replica that has restarted; and what others read then."""
    found: list[bytes | None] = []

    async def scenario(simulation: Simulation) -> None:
        users = Users(simulation, 6, key_on("n3", "n4", "n5"))
        await asyncio.sleep(8.0)
        assert await users.ask("n0", b"1") == b"1"
        with simulation.partition("n4"):
            await asyncio.sleep(15.0)  # in which others replace it
            assert await users.ask("n0", b"2") == b"2"
        with simulation.partition("n4", "n5"):
            users.restart("n5")
            found.append(await users.ask("n4", b"late"))
            found.append(await users.ask("n1"))

    run(scenario)
    return found


def answer_without_an_epoch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Plant a mistake: replicas answer before they know the epoch."""

    def quorum_copy(self: QuorumExchange, number: int, epoch: int) -> ShardCopy | None:
        copy = self.copies.get(number)
        return copy if copy is not None and copy.is_replica and epoch >= self.placement.epoch else None

    monkeypatch.setattr(QuorumExchange, "defer_if_early", lambda *_: False)
    monkeypatch.setattr(QuorumExchange, "quorum_copy", quorum_copy)


@pytest.mark.slow
def test_a_replica_counts_for_no_quorum_until_it_knows_the_epoch() -> None:
    assert written_and_read_after_a_restart() == [REFUSED, b"2"]


@pytest.mark.slow
def test_else_a_write_is_acknowledged_and_not_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    answer_without_an_epoch(monkeypatch)
    assert written_and_read_after_a_restart() == [b"late", b"2"]


def times_confirmed(monkeypatch: pytest.MonkeyPatch) -> int:
    """How often the only replica is asked for a write, where the next epoch begins while that comes to its disk."""
    asked: list[int] = []
    request_acks = WeakStore.request_acks

    async def slowly(self: WeakStore, *arguments: Any) -> None:
        await request_acks(self, *arguments)
        asked.append(self.epochs.number)
        if len(asked) == 1:
            present = Epoch(self.epochs.number, tuple(self.shard_map.nodes.find_candidates()))
            await self.epochs.write(present, present._replace(number=present.number + 1), 5.0)
            await self.epochs.wait_for(present.number + 1)

    async def program(network: zmesh.AgentNetwork) -> None:
        await network.state.get("plan", consistency=QUORUM)
        monkeypatch.setattr(WeakStore, "request_acks", slowly)
        await network.state.put("plan", b"1", consistency=QUORUM)

    on_one_node(program)
    return len(asked)


def test_a_write_counts_on_its_own_node_in_the_epoch_in_which_it_was_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    """The new replicas may have synchronised with this node before."""
    assert times_confirmed(monkeypatch) == 2


def test_a_large_value_is_on_other_disks_when_its_write_returns(monkeypatch: pytest.MonkeyPatch) -> None:
    """The link is busy, and a small write is sent after the large one: it must not arrive, and be confirmed, first."""
    small = next(key for key in map(str, range(10_000)) if shard_of(key) == shard_of("plan"))
    write_to_majority = Quorum.write_to_majority

    async def scenario(simulation: Simulation) -> None:
        async def write(place: Place) -> None:
            async with place.network as network:

                async def and_another(self: Quorum, *arguments: Any) -> None:
                    await network.state.put(small, b"")
                    await write_to_majority(self, *arguments)

                await asyncio.sleep(8.0)
                await network.state.put("plan", b"old", consistency=QUORUM)
                for number in range(10):
                    await network.state.put(f"bulk{number}", bytes(900_000))
                with monkeypatch.context() as patch:
                    patch.setattr(Quorum, "write_to_majority", and_another)
                    await network.state.put("plan", bytes(900_000), consistency=QUORUM)
                simulation.world.after(0.0, simulation.host("n0").kill)
                await asyncio.sleep(1e6)

        users = Users(simulation, 3, "plan", window_bytes=65_536)
        simulation.kill("n0")
        simulation.host("n0").program = program(write)
        simulation.start("n0")
        await simulation.until(lambda: simulation.host("n0").process is None, 20.0, "it has written, and is killed")
        assert await users.ask("n1") == bytes(900_000)

    simulation = Simulation(0, Conditions(Delay.uniform(0.01, 0.012)))
    try:
        direct(simulation.world, scenario(simulation))
    finally:
        simulation.close()


def read_after_damage(monkeypatch: pytest.MonkeyPatch) -> list[bytes | None]:
    """What n2 reads that has lost its file, while n1 is away, which has the last write too; and when n1 is back."""
    found: list[bytes | None] = []
    damaged: list[str] = []
    open_disk = SimulatedShards.open

    def open_damaged(self: SimulatedShards, node_id: str, *arguments: Any) -> SimulatedShardsDisk:
        disk = open_disk(self, node_id, *arguments)
        if node_id in damaged:
            disk.replica_id += "2"
            disk.shards = {}
            disk.incomplete = dict.fromkeys(range(SHARDS), "damaged")
        return disk

    monkeypatch.setattr(SimulatedShards, "open", open_damaged)

    async def scenario(simulation: Simulation) -> None:
        users = Users(simulation, 3, "plan")
        await asyncio.sleep(8.0)
        assert await users.ask("n0", b"1") == b"1"
        with simulation.partition("n0"):
            assert await users.ask("n1", b"2") == b"2"
        with simulation.partition("n1"):
            damaged.append("n2")
            users.restart("n2")
            found.append(await users.ask("n2"))
        await asyncio.sleep(5.0)
        found.append(await users.ask("n2"))

    run(scenario)
    return found


def test_a_node_that_has_lost_its_file_counts_for_no_quorum_of_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    assert read_after_damage(monkeypatch) == [REFUSED, b"2"]


@pytest.mark.slow
def test_else_it_reads_what_is_not_true_any_more(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WeakStore, "counts_own_copy", lambda *_: True)
    assert read_after_damage(monkeypatch) == [b"1", b"2"]
