"""Programs with different machine names in the home that created the mesh."""

import asyncio
from functools import partial

import pytest

import zmesh
from tests.state.real.test_hosting import replicas_on
from tests.state.real.test_state_faults import child, three_vote
from tests.support.real_meshes import PATIENCE_S, Mesh, config, in_loop, node_of, until
from zmesh import ConsistencyLevel
from zmesh.base.model import now_ms
from zmesh.security.ca.administration import Administration
from zmesh.security.keystore import Keystore
from zmesh.state.strong.disk import ReplicaFileStorage
from zmesh.state.strong.voters import VoterSettings

LEVELS = (ConsistencyLevel.STRONG, ConsistencyLevel.QUORUM)
EQUAL_RIGHTS = b"""
[planning]
nodes = ["planner"]
may.do = "everything"
[reporting]
nodes = ["reporter"]
may.do = "everything"
"""
# Both names may store all state, so only the difference keeps them apart.
DIFFERENT_RIGHTS = b"""
[planning]
nodes = ["planner"]
may.do = "everything"
[reporting]
nodes = ["reporter"]
may.read = [">"]
may.write = [">"]
may.lock = [">"]
"""


@pytest.fixture(autouse=True)
def _settled_soon(monkeypatch):
    monkeypatch.setattr("zmesh.state.host.VoterSettings", partial(VoterSettings, settle_s=0.1))


def plan(node, level, timeout_s=PATIENCE_S):
    return node.state.key(level.name, int, consistency=level, timeout_s=timeout_s)


async def advance(node, expected):
    """Check the number at both levels, and raise it by one under a lock. Returns the lock's fencing token."""
    found = await asyncio.gather(*(plan(node, level).get() for level in LEVELS))
    assert [number or 0 for number in found] == [expected, expected]
    async with node.coordinator.lock("plan", timeout_s=PATIENCE_S) as lock:
        for level in LEVELS:
            await plan(node, level).put(expected + 1)
        return lock.fencing_token


async def run_alone(home, name, expected, **settings):
    async with Mesh(home) as mesh:
        return await advance(await mesh.node(name, **settings), expected)


async def apply_policy(node, policy):
    """Certify both names first, because a policy must not mention unknown machines."""
    keystore = Keystore(node.config.home, "default")
    for name in {"planner", "reporter"}.difference(keystore.names()):
        keystore.claim(name, client=False, now_ms=now_ms()).release()
    await node.apply_policy(policy)


def knows_three_hosts(node):
    hosts = sum(bool(record.replicas) for record in node.registry.records_up())
    # The node's list of voters follows its replica's only at the next check.
    return hosts == len(node_of(node).state_host.strong.quorum_monitor.voters) == 3


async def all_store_shards(*nodes):
    def is_settled(node):
        epoch = node_of(node).state_host.weak.shard_map.epoch
        return epoch is not None and len(epoch.nodes) == len(nodes) and not epoch.before

    await until(lambda: all(map(is_settled, nodes)), "all nodes store shards")


@pytest.mark.parametrize(
    "names",
    [
        ("planner", "reporter", "planner"),
        ("planner", None, "planner"),
        (None, "reporter", None),
        ("planner", "reporter", "auditor", "reporter", None, "planner", "auditor"),
    ],
    ids=lambda names: "-".join(name or "unnamed" for name in names),
)
@in_loop
async def test_each_program_continues_where_the_last_one_has_ended(home, names):
    tokens = [await run_alone(home, name, number) for number, name in enumerate(names)]
    assert tokens == sorted(set(tokens))


@in_loop
async def test_a_permanent_node_continues_after_named_programs(home):
    await run_alone(home, "planner", 0)
    await run_alone(home, "server", 1, voter=True)
    await run_alone(home, "reporter", 2)


@in_loop
async def test_a_program_creates_the_store_for_a_founder_that_has_ended(home):
    async with Mesh(home) as mesh:
        node_of(await mesh.node("planner")).home.raft_group_and_founder()
    await run_alone(home, "reporter", 0)


@pytest.mark.parametrize("reporter_starts", ["before", "afterwards"])
@in_loop
async def test_a_program_continues_after_three_voters_have_ended_together(home, reporter_starts):
    async with Mesh(home) as mesh:
        voters = [await mesh.node(name) for name in "abc"]
        await advance(voters[0], 0)
        await three_vote(voters[0])
        await all_store_shards(*voters)
        await advance(voters[1], 1)
        reporter = await mesh.node("reporter") if reporter_starts == "before" else None
        await asyncio.gather(*(node.leave_network() for node in voters))
        await advance(reporter or await mesh.node("reporter"), 2)
    await run_alone(home, "c", 3)


@in_loop
async def test_a_running_program_continues_when_the_only_voter_ends(home):
    async with Mesh(home) as mesh:
        planner = await mesh.node("planner")
        await advance(planner, 0)
        reporter = await mesh.node("reporter")
        await advance(reporter, 1)
        await planner.leave_network()
        await advance(reporter, 2)


@in_loop
async def test_a_replica_is_revived_as_soon_as_its_process_has_closed_its_files(home):
    await run_alone(home, "planner", 0)
    # A command that has opened the files stands for a process that is slow to end.
    with Keystore(home, "default").node_store.borrowed("planner"):
        reporter = zmesh.AgentNetwork(config(home, "reporter"))
        await reporter.join_network()
        reading = asyncio.create_task(plan(reporter, ConsistencyLevel.QUORUM).get())
        shard_map = node_of(reporter).state_host.weak.shard_map
        await until(shard_map.needed_other_names, "the reporter needs the planner")
    try:
        assert await reading == 1
    finally:
        await reporter.leave_network()


@in_loop
async def test_a_node_that_has_stopped_its_replicas_does_not_count_on_itself(home):
    await run_alone(home, "planner", 0)
    storage = ReplicaFileStorage(Keystore(home, "default").state_files()["planner"].strong)
    # The lock keeps the reporter from starting the replica before it leaves.
    assert storage.try_lock()
    async with Mesh(home) as mesh:
        reporter = await mesh.node("reporter")
        await node_of(reporter).state_host.strong.leave()
        storage.unlock()
        with pytest.raises(zmesh.MinorityPartition, match="restart planner"):
            await plan(reporter, ConsistencyLevel.STRONG).get()


@pytest.mark.parametrize("moment", ["before the takeover", "during the election"])
@in_loop
async def test_an_outage_during_a_slow_exit_ends_with_that_exit(home, moment):
    async with Mesh(home) as mesh:
        planner = await mesh.node("planner")
        await plan(planner, ConsistencyLevel.STRONG).put(1)
        await node_of(planner).state_host.strong.leave()
        reporter = await mesh.node("reporter")
        with pytest.raises(zmesh.MinorityPartition, match="have no leader"):
            await plan(reporter, ConsistencyLevel.STRONG, timeout_s=5.0).get()
        leaving = asyncio.create_task(planner.leave_network())
        await until(lambda: node_of(reporter).registry.table.is_gone("planner"), "the planner has left")
        if moment == "during the election":
            await until(lambda: replicas_on(reporter), "the reporter has taken over")
        assert await plan(reporter, ConsistencyLevel.STRONG).get() == 1
        await leaving


@in_loop
async def test_the_replica_returns_to_its_owner(home):
    await run_alone(home, "planner", 0)
    async with Mesh(home) as mesh:
        reporter = await mesh.node("reporter")
        for number in (1, 3):
            await advance(reporter, number)
            planner = await mesh.node("planner")
            await until(lambda owner=planner: replicas_on(owner) == ("planner",), "the owner runs its replica")
            await advance(planner, number + 1)
            await planner.leave_network()
        await advance(reporter, 5)


@in_loop
async def test_a_voter_that_is_not_needed_for_the_majority_stays_stopped(home, monkeypatch):
    # On a busy machine, an election can take so long that all replicas are started.
    monkeypatch.setattr("zmesh.state.strong.hosting.LEADERLESS_S", PATIENCE_S)
    async with Mesh(home) as mesh:
        a, b, c = [await mesh.node(name) for name in "abc"]
        await advance(a, 0)
        for node in a, b, c:
            await three_vote(node)
            await until(partial(knows_three_hosts, node), "the node knows where the voters run")
        await a.leave_network()
        await advance(b, 1)
        await advance(c, 2)
        assert (replicas_on(b), replicas_on(c)) == (("b",), ("c",))


@in_loop
async def test_a_name_that_is_killed_counts_as_a_failed_machine(home):
    async with Mesh(home) as mesh:
        async with child("serve", home, "planner", None):
            node_of_planner = Keystore(home, "default").running()[0]
            client = await mesh.node("planner", client=True, bootstrap=node_of_planner.addresses)
            await plan(client, ConsistencyLevel.STRONG).put(1)
            await client.leave_network()
            reporter = await mesh.node("reporter", preset="lan")
            assert await plan(reporter, ConsistencyLevel.STRONG).get() == 1
        await until(lambda: node_of(reporter).registry.table.is_gone("planner"), "the planner is declared dead")
        with pytest.raises(zmesh.MinorityPartition, match="restart planner"):
            await plan(reporter, ConsistencyLevel.STRONG).get()

        # A node that had announced its departure to other machines only would also have removed this file.
        (Keystore(home, "default").node_store.path("planner") / "running.json").unlink()
        assert await plan(reporter, ConsistencyLevel.STRONG).get() == 1


@pytest.mark.parametrize("policy", [None, EQUAL_RIGHTS], ids=["no policy", "equal rights"])
@in_loop
async def test_a_machine_that_has_joined_finds_the_state_at_the_next_program(home, tmp_path_factory, policy):
    async with Mesh(home) as first, Mesh(tmp_path_factory.mktemp("lamp")) as second:
        planner = await first.node("planner")
        lamp = await second.node("lamp", join=planner.invite(), voter=False)
        if policy is not None:
            await apply_policy(planner, policy + b'[lamps]\nnodes = ["lamp"]\nmay.do = "everything"\n')
        await advance(planner, 0)
        await advance(lamp, 1)
        await planner.leave_network()
        reporter = await first.node("reporter", by=lamp)
        await advance(reporter, 2)
        await until(lambda: node_of(lamp).state_host.has_majority(), "the other machine has found the replica")
        await advance(lamp, 3)


@pytest.mark.parametrize("reporter_is_voter", [None, True])
@in_loop
async def test_names_with_equal_rights_continue_each_other(home, reporter_is_voter):
    async with Mesh(home) as mesh:
        planner = await mesh.node("planner")
        await apply_policy(planner, EQUAL_RIGHTS)
        await advance(planner, 0)
    await run_alone(home, "reporter", 1, voter=reporter_is_voter)
    await run_alone(home, "planner", 2)


@pytest.mark.parametrize(("first", "second"), [("planner", "reporter"), ("reporter", "planner")])
@in_loop
async def test_names_with_different_rights_stay_separate_machines(home, first, second):
    async with Mesh(home) as mesh:
        owner = await mesh.node(first)
        await apply_policy(owner, DIFFERENT_RIGHTS)
        await advance(owner, 0)
    async with Mesh(home) as mesh:
        node = await mesh.node(second)
        for level in LEVELS:
            with pytest.raises(zmesh.MinorityPartition):
                await plan(node, level, timeout_s=5.0).get()
        assert replicas_on(node) == ()
    await run_alone(home, first, 1)


@in_loop
async def test_a_fallback_host_passes_the_replica_to_a_permanent_node(home):
    await run_alone(home, "auditor", 0)
    async with Mesh(home) as mesh:
        reporter = await mesh.node("reporter")
        await apply_policy(reporter, b'[everyone]\nmay.do = "everything"\n')
        await advance(reporter, 1)
        server = await mesh.node("planner", voter=True)
        await until(lambda: "auditor" in replicas_on(server), "the permanent node runs the replica")
        await advance(reporter, 2)


@in_loop
async def test_no_program_runs_the_replica_of_a_revoked_name(home):
    await run_alone(home, "planner", 0)
    keystore = Keystore(home, "default")
    # A machine cannot revoke its own names, so the ruling is made as on another machine with the root CA key.
    administration = Administration(keystore.authority(), keystore.rulings(), ["vault"])
    administration.revoke("planner", {}, now_ms())
    async with Mesh(home) as mesh:
        reporter = await mesh.node("reporter")
        with pytest.raises(zmesh.MinorityPartition):
            await plan(reporter, ConsistencyLevel.STRONG).get()
        assert replicas_on(reporter) == ()
    administration.reinstate("planner", now_ms())
    await run_alone(home, "reporter", 1)


@in_loop
async def test_a_policy_that_separates_the_names_takes_the_replica_from_a_fallback_host(home):
    async with Mesh(home) as mesh:
        planner = await mesh.node("planner")
        await apply_policy(planner, EQUAL_RIGHTS)
        await advance(planner, 0)
    async with Mesh(home) as mesh:
        reporter = await mesh.node("reporter")
        await advance(reporter, 1)
        assert replicas_on(reporter) == ("planner",)
        await apply_policy(reporter, DIFFERENT_RIGHTS)
        await until(lambda: replicas_on(reporter) == (), "the replica is released")


@in_loop
async def test_durable_messages_of_a_stopped_name_are_delivered_while_another_name_runs(home):
    async with Mesh(home) as mesh:
        planner = await mesh.node("planner")
        await advance(planner, 0)
        await planner.send(9, b"order", durable=True)
    async with Mesh(home) as mesh:
        reporter = await mesh.node("reporter")
        orders = []
        await reporter.register_agent(9, handler=lambda message: orders.append(message.payload))
        await until(lambda: orders, "the planner's message is delivered")
        await advance(reporter, 1)
        assert orders == [b"order"]
