"""Shared state over the simulated network, under faults; and each rule taken away, which must be noticed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

import pytest
from msgspec.structs import replace

import zmesh
from tests.subjects.strong import SmallStrongSubject, StrongSubject
from zmesh.base.records import NodeRecord
from zmesh.errors import NetworkError
from zmesh.state.api.locks import Lock
from zmesh.state.channel import Channel
from zmesh.state.consistency import Quorum
from zmesh.state.protocol.kv_codec import CommandResults
from zmesh.state.protocol.kv_store import Lease
from zmesh.state.protocol.lease_clocks import HeldLease, LeaseTimers
from zmesh.state.strong import locks
from zmesh.state.strong import server as member
from zmesh.state.strong.client.requests import GroupRequests
from zmesh.state.strong.client.store import StrongClient
from zmesh.state.strong.replica import PendingRequests
from zmesh.testing import Fault, Place, Simulation, direct, draw_scenario
from zmesh.testing.conditions import LAN, Conditions, Delay, between
from zmesh.testing.environment.control_plane import make_record
from zmesh.testing.scenario import Outcome, run_trial
from zmesh.testing.simulation import Main
from zmesh.testing.world import World
from zmesh.tools.commands import doctor

NAMES = ("n0", "n1", "n2")  # the voters; n0 leads at first
PAIRS = (("n0", "n1"), ("n1", "n2"), ("n0", "n2"))
TTL_S = 1.0
LOST = 1  # answers
RULES = ("the voters are asked", "the holder looks at the clock", "a new leader waits", "each waits for its turn")
FOR_EVER_S = 1e6

# The leader is cut off; connections break, so that questions are asked again; at last the power fails everywhere.
FAULTS = (
    Fault("partition", 3.0, 4.0, ("n0",)),
    *(Fault("disconnect", 8.0 + number / 4, 0.0, PAIRS[number % 3]) for number in range(9)),
    *(Fault("power_off", 11.0, 1.0, (name,)) for name in NAMES),
)


def outcome_of(seed: int) -> Outcome:
    """Of three nodes with clients on each."""
    scenario = draw_scenario(SmallStrongSubject.settings, seed)
    return run_trial(replace(scenario, fault_s=13.0, faults=FAULTS, loss=0.0), SmallStrongSubject)


def test_nothing_is_lost_and_nobody_sees_otherwise_than_promised() -> None:
    outcome = outcome_of(0)
    assert not outcome.is_failure, outcome.failure


@pytest.mark.slow
def test_nor_do_five_nodes_under_whatever_a_seed_draws() -> None:
    outcome = run_trial(draw_scenario(StrongSubject.settings, 0), StrongSubject)
    assert not outcome.is_failure, outcome.failure


@pytest.mark.slow
def test_a_write_that_waits_for_no_replica_is_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    async def write(self: Quorum, *_arguments: object) -> None:
        """Ask nobody."""

    monkeypatch.setattr(Quorum, "write_to_majority", write)
    assert any("QUORUM values: violated" in outcome_of(seed).failure for seed in (3, 6, 1, 2, 5))


# -- one node is cut off from those that elect another leader ----------------------------------------------------------


def run(
    scenario: Callable[[Simulation], Coroutine[Any, Any, object]], *mains: Main, conditions: Conditions = LAN
) -> None:
    """On n0, n1 and so on."""
    simulation = Simulation(0, conditions)
    try:
        for number, main in enumerate(mains):
            simulation.start(f"n{number}", main)
        direct(simulation.world, scenario(simulation))
    finally:
        simulation.close()


async def stay(place: Place) -> None:
    async with place.network:
        await asyncio.sleep(FOR_EVER_S)


def depose(simulation: Simulation, *names: str) -> None:
    """Cut these off, and break their connections: all others think that they have ended, and elect somebody at once."""
    network = simulation.world.network
    hosts = simulation.world.hosts
    others = tuple(name for name in hosts if name not in names)
    for name in names:
        for other in others:
            network.close(hosts[name], hosts[other])
    network.apply(*between(names, others))


def holders() -> list[tuple[bool, int, int]]:
    """n3 holds a lock, and reaches a leader that has been replaced; n1 gets the lock then.

    Whether n3 relies on it still, and both tokens.
    """
    found: list[tuple[bool, int, int]] = []
    first: list[Lock] = []
    is_wanted = asyncio.Event()

    async def hold(place: Place) -> None:
        async with place.network as network:
            first.append(await network.coordinator.lock("door", ttl_s=TTL_S).acquire())
            await asyncio.sleep(FOR_EVER_S)

    async def follow(place: Place) -> None:
        async with place.network as network:
            await is_wanted.wait()
            async with network.coordinator.lock("door", ttl_s=TTL_S) as second:
                found.append((first[0].is_held, first[0].fencing_token, second.fencing_token))
                await asyncio.sleep(FOR_EVER_S)

    async def scenario(simulation: Simulation) -> None:
        await asyncio.sleep(1.0)
        simulation.start("n3", hold)
        await simulation.until(lambda: first, 20.0, "the first holder")
        await asyncio.sleep(5.0)  # in which three get a vote, and the lease is renewed
        assert first[0].is_held
        simulation.host("n1").call(lambda now: is_wanted.set())
        await asyncio.sleep(0.5)
        depose(simulation, "n0", "n3")
        await simulation.until(lambda: found, 20.0, "the second holder")

    run(scenario, stay, follow, stay)
    return found


def test_a_lock_has_one_holder_at_a_time() -> None:
    ((is_held, first, second),) = holders()
    assert not is_held
    assert first < second


def answer_alone(self: PendingRequests, readable: Callable[[bool], None], *, is_urgent: bool = True) -> None:
    """Without asking the voters whether this node still leads."""
    asyncio.get_running_loop().call_soon(readable, True)


@pytest.mark.ablation
@pytest.mark.slow
@pytest.mark.parametrize("rule", RULES)
def test_without_any_of_its_rules_a_lock_has_two(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if rule == "the voters are asked":
        monkeypatch.setattr(PendingRequests, "read", answer_alone)
    elif rule == "the holder looks at the clock":
        monkeypatch.setattr(Lock, "is_held", True)
    elif rule == "a new leader waits":
        monkeypatch.setattr(member, "LeaseTimers", lambda now, ttls_ms: LeaseTimers(now - TTL_S, ttls_ms))
    else:
        monkeypatch.setattr(locks, "ahead_of", lambda waiting, token: None)
    ((is_held, _, _),) = holders()
    assert is_held


def reads() -> list[tuple[bytes | None, bytes | None]]:
    """What n0 reads, which does not lead any more, and what was acknowledged elsewhere before it asked."""
    written: list[bytes] = []
    found: list[tuple[bytes | None, bytes | None]] = []

    async def main(place: Place) -> None:
        async with place.network as network:
            value = network.state.strong("colour", timeout_s=0.5)
            for number in range(1_000_000):
                try:
                    if place.name == "n1":
                        await value.put(b"%d" % number)
                        written.append(b"%d" % number)
                    elif place.name == "n0":
                        before = written[-1] if written else None
                        found.append((await value.get(), before))
                except NetworkError:
                    pass  # nobody can say
                await asyncio.sleep(0.02)

    async def scenario(simulation: Simulation) -> None:
        await asyncio.sleep(6.0)
        assert written
        assert found
        depose(simulation, "n0")
        await asyncio.sleep(2.0)

    run(scenario, main, main, main)
    return found


def test_a_read_sees_what_was_acknowledged_before() -> None:
    assert all(int(value or 0) >= int(before or 0) for value, before in reads())


@pytest.mark.ablation
def test_without_asking_the_voters_a_leader_that_was_replaced_reads_old_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PendingRequests, "read", answer_alone)
    assert any(int(value or 0) < int(before or 0) for value, before in reads())


def is_created(monkeypatch: pytest.MonkeyPatch) -> bool:
    """What the maker of a key gets as its answer, where the first answer is lost and it has to ask again."""
    found: list[bool] = []
    lost: list[Any] = []
    take = GroupRequests.receive

    def lose_one(self: GroupRequests, node_id: str, message: Any) -> None:
        if isinstance(message, CommandResults) and len(lost) < LOST:
            lost.append(message)
        else:
            take(self, node_id, message)

    async def main(place: Place) -> None:
        async with place.network as network:
            await network.state.strong("warm").put(b"")
            lost.clear()
            found.append(await network.state.strong("key").compare_and_set(None, b"mine"))
            await asyncio.sleep(FOR_EVER_S)

    lost += [None] * LOST
    monkeypatch.setattr(GroupRequests, "receive", lose_one)
    run(lambda simulation: simulation.until(lambda: found, 20.0, "an answer"), main)
    assert len(lost) == LOST
    return found[0]


def test_a_command_that_is_sent_again_has_its_effect_once(monkeypatch: pytest.MonkeyPatch) -> None:
    assert is_created(monkeypatch)


def test_if_its_session_forgets_the_answer_it_has_it_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Lease, "answer_to", lambda lease, call: None)
    assert not is_created(monkeypatch)


# -- bugs that were found ----------------------------------------------------------------------------------------------


def test_a_candidate_that_stalled_before_it_queued_queues_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """The lease was over when it was used first: that was an internal error."""
    tokens: list[int] = []
    grant = StrongClient.grant
    leases = []

    async def grant_late(self: StrongClient, ttl_s: float, timeout_s: float, lost: Callable[[], None]) -> HeldLease:
        lease = await grant(self, ttl_s, timeout_s, lost)
        leases.append(lease)
        if len(leases) == 1:
            self.held_leases.stop_renewing(lease.lease_id)
            await asyncio.sleep(3 * ttl_s)
        return lease

    async def main(place: Place) -> None:
        async with place.network as network, network.coordinator.lock("door", ttl_s=TTL_S) as lock:
            assert lock.is_held
            tokens.append(lock.fencing_token)
            await asyncio.sleep(FOR_EVER_S)

    monkeypatch.setattr(StrongClient, "grant", grant_late)
    run(lambda simulation: simulation.until(lambda: tokens, 20.0, "the lock"), main)
    assert tokens
    assert len(leases) == 2


def watchers_told() -> int:
    """Of four watchers on n3, those that hear of a change, though one of the members is cut off from the others."""
    told: list[bytes | None] = []
    is_changed = asyncio.Event()

    async def watch(place: Place) -> None:
        async with place.network as network, asyncio.TaskGroup() as group:
            value = network.state.strong("colour")

            async def hear() -> None:
                async for colour in value.watch():
                    told.append(colour)

            for _ in range(4):
                group.create_task(hear())

    async def change(place: Place) -> None:
        async with place.network as network:
            await network.state.strong("colour").put(b"blue")
            await is_changed.wait()
            await network.state.strong("colour").put(b"red")
            await asyncio.sleep(FOR_EVER_S)

    async def scenario(simulation: Simulation) -> None:
        await asyncio.sleep(5.0)  # in which three get a vote
        simulation.start("n3", watch)
        await simulation.until(lambda: len(told) == 4, 20.0, "four watchers")
        await asyncio.sleep(1.0)
        simulation.world.network.apply(*between(("n2",), ("n0", "n1")))
        simulation.host("n0").call(lambda now: is_changed.set())
        await asyncio.sleep(10.0)

    run(scenario, change, stay, stay)
    return told.count(b"red")


def test_watchers_leave_a_member_that_is_cut_off() -> None:
    """Found by ``strong`` with small logs, seed 111: nobody was notified that the lock was free."""
    assert watchers_told() == 4


def test_a_member_that_keeps_serving_alone_reports_no_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(member, "MAX_LEADERLESS_S", FOR_EVER_S)
    assert watchers_told() < 4


def writer(voters: list[str], written: list[float]) -> Main:
    """Write a strong key again and again, and record who votes."""

    async def look(place: Place) -> None:
        async with place.network as network:
            while True:
                with suppress(NetworkError):
                    await network.state.strong("colour", timeout_s=1.0).put(b"blue")
                    written.append(asyncio.get_running_loop().time())
                    voters[:] = sorted(each.node_id for each in (await network.state.strong_status()).voters)
                await asyncio.sleep(0.5)

    return look


def test_strong_keys_outlast_voters_that_leave_one_soon_after_the_other() -> None:
    """Of three voters two leave, the first of which leads."""
    voters: list[str] = []
    written: list[float] = []
    left: list[str] = []

    async def leave(place: Place) -> None:
        async with place.network:
            await asyncio.sleep(10.0 if place.name == "n0" else 11.0)
        left.append(place.name)

    async def scenario(simulation: Simulation) -> None:
        await simulation.until(lambda: len(voters) == 3, 9.0, "three votes")
        await simulation.until(
            lambda: left == ["n0", "n1"], 13.0 - simulation.world.now, "nobody waits for who has left"
        )
        written.clear()
        await simulation.until(lambda: written, 20.0, "strong keys on the node that stays")

    run(scenario, leave, leave, writer(voters, written))


def test_the_status_names_the_successor_after_an_interrupted_handover_of_a_vote() -> None:
    """The only voter leaves just as the other node fails. Both are needed to elect a leader then."""
    starts: list[str] = []
    voters: list[str] = []

    async def first(place: Place) -> None:
        starts.append(place.name)
        async with place.network as network:
            if len(starts) == 1:
                await network.state.strong("key").put(b"")
                assert (await doctor.check_store(network)).is_well
                await asyncio.sleep(5.0)
            else:
                await asyncio.sleep(3.0)
                assert not (await doctor.check_store(network)).is_well
                voters.extend(voter.node_id for voter in (await network.state.strong_status()).voters)

    async def scenario(simulation: Simulation) -> None:
        # By then, n1 has stored the voter's announcement of its shutdown, and the voters have yet to change.
        await asyncio.sleep(5.3)
        simulation.host("n1").disk.conditions.sync_s = 30.0  # it answers until it must store the change of the voters
        await asyncio.sleep(15.0)
        simulation.restart("n0")
        await simulation.until(lambda: voters, 20.0, "the status is known")

    run(scenario, first, stay)
    assert sorted(voters) == ["n0", "n1"]


def test_a_node_without_a_vote_learns_that_nobody_leads_and_when_somebody_does() -> None:
    """The voters hear n3 and not each other, so all seem to be up."""
    networks: list[zmesh.AgentNetwork] = []
    refused_s: list[float] = []
    is_written: list[bool] = []

    async def watch(place: Place) -> None:
        async with place.network as network:
            value = network.state.strong("colour")
            clock = asyncio.get_running_loop().time
            networks.append(network)
            while True:
                asked_at = clock()
                try:
                    await value.put(b"blue")
                    is_written.append(True)
                except zmesh.MinorityPartition:
                    refused_s.append(clock() - asked_at)
                await asyncio.sleep(0.5)

    async def scenario(simulation: Simulation) -> None:
        await asyncio.sleep(5.0)  # so that the others are older, and get the votes
        simulation.start("n3", watch)
        await simulation.until(lambda: len(is_written) > 20, 20.0, "a value, and three votes")
        assert networks[0].coordinator.status().has_majority
        with simulation.rules(*between(("n0",), ("n1", "n2")), *between(("n1",), ("n2",))):
            await simulation.until(lambda: len(refused_s) > 2, 20.0, "refusals")
            assert networks[0].coordinator.status().has_majority is False
            assert max(refused_s[1:]) < 0.1
        is_written.clear()
        await simulation.until(lambda: is_written, 10.0, "a value after the cut")
        await simulation.until(lambda: networks[0].coordinator.status().has_majority, 1.0, "a majority")

    run(scenario, stay, stay, stay)


def test_a_program_that_tries_again_without_a_pause_lets_its_node_run() -> None:
    has_yielded: list[bool] = []
    written: list[int] = []

    async def insist(place: Place) -> None:
        async with place.network as network:
            while len(has_yielded) < 3:
                later = asyncio.get_running_loop().create_future()
                asyncio.get_running_loop().call_soon(later.set_result, None)
                try:
                    written.append(await network.state.strong("colour").put(b"blue"))
                except zmesh.MinorityPartition:
                    has_yielded.append(later.done())
                await asyncio.sleep(0.5)

    async def scenario(simulation: Simulation) -> None:
        await asyncio.sleep(5.0)  # so that the others are older, and get the votes
        simulation.start("n3", insist)
        await simulation.until(lambda: len(written) > 20, 20.0, "a value, and three votes")
        with simulation.rules(*between(("n0",), ("n1", "n2")), *between(("n1",), ("n2",))):
            await simulation.until(lambda: len(has_yielded) == 3, 20.0, "refusals")

    run(scenario, stay, stay, stay)
    assert all(has_yielded)


def test_a_key_whose_time_is_over_before_it_is_written_gets_its_time_again(monkeypatch: pytest.MonkeyPatch) -> None:
    grant = StrongClient.grant
    delays_s = [3 * TTL_S]
    found: list[bytes | None] = []

    async def slow_once(client: StrongClient, *arguments: Any) -> HeldLease:
        lease = await grant(client, *arguments)
        if delays_s:
            client.held_leases.stop_renewing(lease.lease_id)
            await asyncio.sleep(delays_s.pop())
        return lease

    async def write(place: Place) -> None:
        async with place.network as network:
            key = network.state.strong("guest")
            await key.put(b"ann", ttl_s=TTL_S)
            found.append(await key.get())

    async def scenario(simulation: Simulation) -> None:
        await simulation.until(lambda: found, 20.0, "the key is written")

    monkeypatch.setattr(StrongClient, "grant", slow_once)
    run(scenario, write)
    assert found == [b"ann"]


def test_a_node_that_is_cut_off_with_a_learner_gets_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of n1 and n2, on one machine, one has a vote. n4 is there too, and in no group."""
    networks: list[zmesh.AgentNetwork] = []
    voters: list[str] = []

    def place_record(node_id: str, incarnation: int, address: str) -> NodeRecord:
        record = make_record(node_id, incarnation, address)
        return replace(record, machine="shared") if node_id in ("n1", "n2", "n4") else record

    async def look(place: Place) -> None:
        async with place.network as network:
            await network.state.strong("colour").put(b"blue")
            while "n3" not in voters:
                await asyncio.sleep(0.5)
                voters[:] = [each.node_id for each in (await network.state.strong_status()).voters]
            await asyncio.sleep(FOR_EVER_S)

    async def ask(place: Place) -> None:
        async with place.network as network:
            networks.append(network)
            await asyncio.sleep(FOR_EVER_S)

    async def scenario(simulation: Simulation) -> None:
        await asyncio.sleep(5.0)
        simulation.start("n3", stay)
        await simulation.until(lambda: "n3" in voters, 20.0, "a vote on each machine")
        simulation.start("n4", ask)
        await asyncio.sleep(3.0)
        status = networks[0].coordinator.status
        assert status().has_majority
        with simulation.partition("n1", "n2", "n4"):
            await simulation.until(lambda: status().has_majority is False, 10.0, "a minority")
        await simulation.until(lambda: status().has_majority, 10.0, "a majority")

    monkeypatch.setattr("zmesh.testing.environment.control_plane.make_record", place_record)
    run(scenario, look, stay, stay)


def sizes_watched() -> list[int]:
    """What n3 hears of a large value and the small one after it, over a link that is busy."""
    found: list[int] = []
    is_written: list[bool] = []

    async def watch(place: Place) -> None:
        config = place.network.config.with_changes(window_bytes=65_536)
        async with zmesh.AgentNetwork(config, place.planes) as network:
            async for value in network.state.strong("plan").watch():
                found.append(len(value or b""))

    async def write(place: Place) -> None:
        async with place.network as network:
            plan = network.state.strong("plan")
            if place.name == "n0":
                await plan.put(b"12")
            await asyncio.sleep(12.0 - asyncio.get_running_loop().time())
            if place.name == "n0":
                for _ in range(8):  # they use up the credit of n3, which is stalled
                    await plan.put(bytes(300_000))
                await plan.put(bytes(400_000))
                await plan.put(b"1")
                is_written.append(True)
            await asyncio.sleep(FOR_EVER_S)

    async def scenario(simulation: Simulation) -> None:
        await asyncio.sleep(5.0)  # in which three get a vote
        simulation.start("n3", watch)
        await asyncio.sleep(11.95 - asyncio.get_running_loop().time())
        with simulation.paused("n3"):
            await simulation.until(lambda: is_written, 1.0, "the writes")
        await simulation.until(lambda: found and found[-1] == 1, 60.0, "the last value")
        await asyncio.sleep(5.0)

    run(scenario, write, write, write, conditions=Conditions(Delay.uniform(0.01, 0.012)))
    return [size for size in found if size != 300_000]


@pytest.mark.slow
def test_a_watcher_hears_of_a_large_value_before_the_next_one() -> None:
    assert sizes_watched() == [2, 400_000, 1]


@pytest.mark.ablation
@pytest.mark.slow
def test_without_an_order_it_never_hears_of_the_large_one(monkeypatch: pytest.MonkeyPatch) -> None:
    send = Channel.send

    def send_without_order(self: Channel, *arguments: Any, stream: int = 0, **options: bool) -> None:
        send(self, *arguments, **options)

    monkeypatch.setattr(Channel, "send", send_without_order)
    assert sizes_watched() == [2, 1]


def test_a_waiter_for_a_lock_continues_after_missed_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Found by ``strong`` with small logs, seed 124: a member made of a snapshot has no history."""
    tokens: list[int] = []
    asked: list[int] = []
    watch = StrongClient.watch

    def forget(self: StrongClient, watched: Any, since: int) -> Any:
        if watched.key.startswith("~lock/"):
            asked.append(since)
        return watch(self, watched, 0 if len(asked) == 1 else since)  # of revision 0 nothing is held anywhere

    async def take(network: zmesh.AgentNetwork) -> None:
        async with network.coordinator.lock("door", ttl_s=TTL_S) as lock:
            tokens.append(lock.fencing_token)
            await asyncio.sleep(1.0)

    async def main(place: Place) -> None:
        async with place.network as network:
            await asyncio.gather(take(network), take(network))
            await asyncio.sleep(FOR_EVER_S)

    monkeypatch.setattr(StrongClient, "watch", forget)
    run(lambda simulation: simulation.until(lambda: len(tokens) == 2, 20.0, "both"), main)
    assert len(asked) > 1


@pytest.mark.slow
def test_a_quorum_is_asked_again_when_shards_move_meanwhile() -> None:
    """Found by ``strong``, seed 5: the refusal of the old epoch came after the announcement of the next, and was not
    heard.
    """
    scenario = replace(draw_scenario(StrongSubject.settings, 5), faults=(), loss=0.0)
    world = World(scenario.seed, conditions=scenario.conditions)
    subject = StrongSubject(world, scenario)
    subject.build()
    world.run_until(9.0)
    world.close()
    assert subject.book.latest.operations
    assert not subject.book.refused["MinorityPartition"]
