"""A machine's Raft replica runs in whichever of its nodes is up. Hosts "desk" and "desk/2" share a home directory."""

from __future__ import annotations

import asyncio
import contextlib
import random
from functools import partial
from typing import Any

import pytest

import zmesh
from tests.support.directed import DirectedMesh, DirectedNode, directed
from tests.support.stops import by_ctrl_c
from zmesh.node.own_record import OwnRecord
from zmesh.state.channel import Channel, Service
from zmesh.state.protocol.recovery import recovered_id
from zmesh.testing.storage.raft_replica import SimulatedReplicaStorage

TAKEOVER_S = 2.0  # docs/reference/machines.md


def put(node: DirectedNode, value: bytes) -> asyncio.Future[object]:
    return node.call(node.network.state.strong("plan").put, value)


def get(node: DirectedNode) -> asyncio.Future[bytes]:
    return node.call(node.network.state.strong("plan").get)


def replicas_on(node: DirectedNode) -> tuple[str, ...]:
    return next(each.replicas for each in node.network.registry.records_up() if each.node_id == node.name)


async def members(node: DirectedNode) -> tuple[list[str], list[str]]:
    status = await node.call(node.network.state.strong_status)
    return sorted(each.node_id for each in status.voters), sorted(each.node_id for each in status.learners)


async def voters_become(node: DirectedNode, *names: str) -> None:
    while (await members(node))[0] != list(names):  # noqa: ASYNC110 - the clock is virtual
        await asyncio.sleep(0.5)


async def stop(node: DirectedNode, how: str) -> None:
    if how == "leaves":
        await node.leave()
    node.host.kill()


def refuse_replicas(patch: pytest.MonkeyPatch, name: str) -> None:
    """Keep a node from taking the lock of any replica."""
    try_lock = SimulatedReplicaStorage.try_lock
    patch.setattr(
        SimulatedReplicaStorage, "try_lock", lambda storage, node_id: node_id != name and try_lock(storage, node_id)
    )


async def three_machines(mesh: DirectedMesh) -> list[DirectedNode]:
    nodes = [await mesh.node(name, voter=True) for name in ("a", "b", "c", "a/2")]
    await put(nodes[0], b"go")
    await voters_become(nodes[1], "a", "b", "c")
    return nodes


async def three_replicas_on_one_machine(mesh: DirectedMesh) -> list[DirectedNode]:
    """A home with three voters, none of which the operator has chosen."""
    nodes = [await mesh.node(name) for name in ("desk", "desk/2", "desk/3")]
    await put(nodes[0], b"go")
    for node in nodes[1:]:
        with contextlib.suppress(zmesh.NetworkError):
            await nodes[0].call(nodes[0].network.state.strong_set_voter, node.name, True)
    await nodes[0].call(nodes[0].network.state.strong_set_voter, "desk", True)
    await voters_become(nodes[0], "desk", "desk/2", "desk/3")
    for node in nodes:
        await nodes[0].call(nodes[0].network.state.strong_set_voter, node.name, None)
    return nodes


@directed
async def test_a_machine_has_one_replica_however_many_nodes_it_runs(mesh: DirectedMesh) -> None:
    nodes = [await mesh.node(name, voter=True) for name in ("desk", "desk/2", "desk/3")]
    await put(nodes[2], b"go")
    await asyncio.sleep(10.0)
    assert await members(nodes[1]) == (["desk"], [])
    assert [replicas_on(node) for node in nodes] == [("desk",), (), ()]


@pytest.mark.parametrize("how", ["is killed", "leaves"])
@directed
async def test_another_node_of_the_machine_takes_over_the_replica(mesh: DirectedMesh, how: str) -> None:
    first = await mesh.node("desk")
    second = await mesh.node("desk/2")
    laptop = await mesh.node("laptop", voter=False)
    await put(first, b"go")
    await asyncio.sleep(5.0)
    changed = laptop.call(lambda: anext(aiter(laptop.network.state.strong("later").watch())))
    began = mesh.now
    await stop(first, how)
    assert await asyncio.gather(get(second), get(laptop)) == [b"go", b"go"]
    assert mesh.now - began < TAKEOVER_S
    await second.call(second.network.state.strong("later").put, b"seen")
    await changed
    assert await members(laptop) == (["desk"], ["laptop"])
    assert laptop.coordinator.status().has_majority


@directed
async def test_the_store_is_found_after_an_overlapping_deploy_and_a_reboot(mesh: DirectedMesh) -> None:
    old = await mesh.node("desk", voter=True)
    await put(old, b"go")
    new = await mesh.node("desk/2", voter=True)
    await stop(old, "leaves")
    await put(new, b"deployed")
    old.host.power_off()
    new.host.power_off()
    await old.start()
    assert await get(old) == b"deployed"


@directed
async def test_a_job_is_found_while_the_replica_is_still_being_taken_over(mesh: DirectedMesh) -> None:
    @zmesh.function(durable=True)
    async def report() -> str:
        return "tides"

    first = await mesh.node("desk")
    second = await mesh.node("desk/2")
    laptop = await mesh.node("laptop", voter=False)
    await first.call(first.network.serve, report)
    await laptop.call(lambda: laptop.network.remote(report).spawn_as("monday"))
    await asyncio.sleep(1.0)  # not long enough for the laptop to get a replica
    second.host.pause()
    first.host.kill()
    await asyncio.sleep(0.3)
    finding = laptop.call(lambda: laptop.network.jobs.find("monday"))
    await asyncio.sleep(0.2)
    second.host.resume()
    assert await laptop.call((await finding).result) == "tides"


@directed
async def test_a_replica_stays_where_it_is_when_its_owner_returns(mesh: DirectedMesh) -> None:
    first = await mesh.node("desk")
    second = await mesh.node("desk/2")
    await put(first, b"go")
    await stop(first, "is killed")
    await put(second, b"again")
    await first.start()
    await asyncio.sleep(5.0)
    assert await get(first) == b"again"
    assert (replicas_on(first), replicas_on(second)) == ((), ("desk",))
    assert not first.network.problems()


@directed
async def test_a_node_without_a_vote_never_takes_over(mesh: DirectedMesh) -> None:
    supervisor = await mesh.node("desk", voter=True)
    worker = await mesh.node("desk/worker-1", voter=False)
    await put(worker, b"go")
    await asyncio.sleep(1.0)
    await stop(supervisor, "is killed")
    await asyncio.sleep(10.0)
    assert replicas_on(worker) == ()
    with pytest.raises(zmesh.MinorityPartition, match="desk"):
        await get(worker)


@pytest.mark.parametrize(("name", "voter"), [("desk/store", None), ("desk/2", True)])
@directed
async def test_a_better_host_gets_the_replica_and_a_blocked_program_cannot_stall_it(
    mesh: DirectedMesh, name: str, voter: bool | None
) -> None:
    program = await mesh.node("desk")
    await put(program, b"go")
    better = await mesh.node(name, voter=voter)
    await mesh.until(lambda: replicas_on(better) == ("desk",), 3.0, "the replica has moved")
    program.host.pause()
    assert await get(better) == b"go"


async def count_releases(node: DirectedNode, for_s: float) -> int:
    releases = 0
    had_replica = True
    for _ in range(int(for_s * 2)):
        await asyncio.sleep(0.5)
        releases += had_replica and not replicas_on(node)
        had_replica = bool(replicas_on(node))
    return releases


@partial(directed, longest_s=400.0)
async def test_a_replica_is_not_released_for_a_better_host_until_that_responds(
    mesh: DirectedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = await mesh.node("desk")
    await put(program, b"go")
    send = Channel.send

    def send_to_others(channel: Channel, node_id: str, service: Service, payload: bytes, **options: Any) -> None:
        if node_id != "desk/store":
            send(channel, node_id, service, payload, **options)

    with monkeypatch.context() as patch:  # its event loop is blocked, while its control thread sends heartbeats
        refuse_replicas(patch, "desk/store")
        patch.setattr(Channel, "send", send_to_others)
        better = await mesh.node("desk/store")
        assert await count_releases(program, 200.0) == 0
    await mesh.until(lambda: replicas_on(better) == ("desk",), 70.0, "the replica has moved")


@partial(directed, longest_s=400.0)
async def test_a_replica_returns_from_a_better_host_that_does_not_take_it_and_is_offered_ever_less_often(
    mesh: DirectedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = await mesh.node("desk")
    await put(program, b"go")
    refuse_replicas(monkeypatch, "desk/store")
    await mesh.node("desk/store")
    await mesh.until(lambda: not replicas_on(program), 1.0, "the replica is released")
    reading = get(program)
    await asyncio.sleep(0.7)
    assert not replicas_on(program), "the better host has a second to take it"
    assert await reading == b"go"
    assert await count_releases(program, 240.0) == 5, "after about 4, 12, 28, 60 and 124 s"


@pytest.mark.parametrize("heir_starts", ["before", "afterwards"])
@directed
async def test_a_suspended_process_that_keeps_the_replica_is_named(mesh: DirectedMesh, heir_starts: str) -> None:
    first = await mesh.node("desk")
    worker = await mesh.node("desk/worker-1", voter=False)
    await put(first, b"go")
    host = await mesh.node("desk/2")
    await stop(first, "is killed")
    await put(worker, b"go")
    if heir_starts == "before":
        await first.start()
    await asyncio.sleep(1.0)
    host.host.pause()
    if heir_starts == "afterwards":
        await first.start()
    await asyncio.sleep(20.0)
    with pytest.raises(zmesh.MinorityPartition, match=r"desk is locked by desk/2, .* resume it or kill it"):
        await get(first)
    with pytest.raises(zmesh.MinorityPartition, match="last ran in desk/2: if that process is suspended"):
        await get(worker)
    (problem,) = [each for each in first.network.problems() if each.kind == "strong_failed"]
    assert "locked by desk/2" in problem.reason
    host.host.resume()
    await asyncio.sleep(5.0)
    assert await get(first) == b"go"
    assert not first.network.problems()


@pytest.mark.parametrize("how", ["is killed", "leaves"])
@directed
async def test_one_of_three_machines_keeps_its_vote_when_its_first_node_ends(mesh: DirectedMesh, how: str) -> None:
    a, b, c, second = await three_machines(mesh)
    await stop(a, how)
    await asyncio.sleep(TAKEOVER_S)
    c.host.power_off()  # so that the vote of a is needed
    await put(b, b"again")
    assert await get(second) == b"again"
    assert await members(b) == (["a", "b", "c"], [])
    status = await b.call(b.network.state.strong_transfer, "a")
    assert (status.leader, status.node_id) == ("a", "a")
    assert await get(b) == b"again"


@directed
async def test_a_damaged_replica_is_readmitted_through_its_host(mesh: DirectedMesh) -> None:
    a, b, c, second = await three_machines(mesh)
    older = a.host.disk.snapshot()
    await put(b, b"later")
    await asyncio.sleep(3.0)
    a.host.restore_disk(older)
    await mesh.until(lambda: second.incidents("strong_damaged"), 10.0, "the rollback is noticed")
    await mesh.until(lambda: not second.network.problems(), 20.0, "the replica is readmitted")
    await voters_become(b, "a", "b", "c")
    c.host.power_off()
    assert await get(second) == b"later"


@partial(directed, longest_s=120.0)
async def test_one_node_runs_all_voters_of_a_home_until_one_is_left(mesh: DirectedMesh) -> None:
    nodes = await three_replicas_on_one_machine(mesh)
    assert await members(nodes[0]) == (["desk", "desk/2", "desk/3"], [])
    for node in nodes:
        node.host.power_off()
    survivor = nodes[2]
    await survivor.start()
    assert await get(survivor) == b"go"
    while replicas_on(survivor) != ("desk/3",):
        await put(survivor, b"on")
        await asyncio.sleep(2.0)
    assert (await members(survivor))[0] == ["desk/3"]
    survivor.host.kill()
    await nodes[0].start()  # its own files are outdated now
    assert await get(nodes[0]) == b"on"


@directed
async def test_a_voter_that_is_asked_for_its_vote_while_it_shuts_down_is_not_damaged(mesh: DirectedMesh) -> None:
    a, b, c = [await mesh.node(name, voter=True) for name in "abc"]
    await put(a, b"go")
    await voters_become(a, "a", "b", "c")
    await a.call(a.network.state.strong_transfer, "a")

    async def end_slowly(_message: zmesh.AgentMessage) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(4.0)

    agent = await c.agent(7, handler=end_slowly)
    await c.call(agent.send, 7, b"")
    reported = []

    async def collect() -> None:
        async for incident in c.network.incidents():
            reported.append(incident)

    await c.call(lambda: [asyncio.create_task(collect())])
    leaving = c.leave()
    await asyncio.sleep(1.0)
    a.host.kill()
    await leaving
    assert b.host.is_up
    assert [each.reason for each in reported if each.kind == "strong_damaged"] == []


@pytest.mark.parametrize(
    "claim",
    [{"replicas": ("a", "b", "c")}, {"strong_group": recovered_id(bytes(16), 1)}],
    ids=["replicas of others", "a recovered group"],
)
@directed
async def test_the_record_of_a_node_without_rights_does_not_affect_the_store(
    mesh: DirectedMesh, claim: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b, _, _ = await three_machines(mesh)
    guest = await mesh.node("guest", voter=False)
    reader = await mesh.node("reader", voter=False)
    policy = b'[servers]\nnodes = ["a", "b", "c"]\nmay.do = "everything"\n'
    await a.call(a.network.apply_policy, policy + b'[readers]\nnodes = ["reader"]\nmay.read = ["*"]\n')
    await asyncio.sleep(1.0)
    change = OwnRecord.change
    send = Channel.send
    receivers = set()

    def change_falsely(own: OwnRecord, **changes: Any) -> None:
        change(own, **(changes | claim if own.current.node_id == "guest" else changes))

    def note_and_send(channel: Channel, node_id: str, service: Service, payload: bytes, **options: Any) -> None:
        if service in (Service.RAFT, Service.MEMBERS):
            receivers.add(node_id)
        send(channel, node_id, service, payload, **options)

    monkeypatch.setattr(OwnRecord, "change", change_falsely)
    monkeypatch.setattr(Channel, "send", note_and_send)
    await guest.agent(7)  # this changes its record
    await asyncio.sleep(3.0)
    await put(b, b"secret")
    (record,) = [each for each in a.network.registry.records_up() if each.node_id == "guest"]
    assert {name: getattr(record, name) for name in claim} == claim
    assert "b" in receivers
    assert "guest" not in receivers
    assert await get(reader) == b"secret"
    assert await members(b) == (["a", "b", "c"], [])


async def disturb(mesh: DirectedMesh, victim: DirectedNode, machine: list[DirectedNode], rng: random.Random) -> None:
    """Apply one fault to a node or to its whole machine, and end it."""
    fault = rng.choice(["is killed", "is killed", "leaves", "is paused", "loses power", "is cut off"])
    duration_s = rng.uniform(0.0, 2.5)
    if fault == "is paused":
        victim.host.pause()
        await asyncio.sleep(duration_s)
        victim.host.resume()
    elif fault == "is cut off":
        mesh.cut(*(node.name for node in machine))
        await asyncio.sleep(duration_s)
        mesh.heal()
    elif fault == "loses power":
        for node in machine:
            node.host.power_off()
        await asyncio.sleep(duration_s)
        for node in rng.sample(machine, len(machine)):
            await node.start()
    else:
        await stop(victim, fault)
        await asyncio.sleep(duration_s)
        await victim.start()


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(4))
@partial(directed, longest_s=120.0)
async def test_no_acknowledged_write_is_lost_while_replicas_change_their_hosts(mesh: DirectedMesh, seed: int) -> None:
    rng = random.Random(seed)
    nodes = [await mesh.node(name, voter=True) for name in ("a", "b", "c", "a/2", "b/2", "c/store")]
    writer = await mesh.node("writer", voter=False)
    await put(writer, b"go")
    await voters_become(writer, "a", "b", "c")
    acknowledged = []

    async def write() -> None:
        for number in range(10_000):
            with contextlib.suppress(zmesh.MinorityPartition):
                await writer.network.state.strong(f"key/{number}").put(b"")
                acknowledged.append(f"key/{number}")
            await asyncio.sleep(0.1)

    writing = await writer.call(lambda: [asyncio.create_task(write())])
    for _ in range(10):
        victim = rng.choice(nodes)
        await disturb(mesh, victim, [node for node in nodes if node.name[0] == victim.name[0]], rng)
        await asyncio.sleep(rng.uniform(0.0, 1.0))
    await writer.call(writing[0].cancel)
    await asyncio.sleep(5.0)
    assert len(acknowledged) > 50
    assert set(acknowledged) <= set(await writer.call(writer.network.state.strong_items, "key/"))
    assert await members(writer) == (["a", "b", "c"], [])
    assert [reason for node in nodes for reason in node.incidents("strong_damaged")] == []


@pytest.mark.parametrize(("names", "leaver"), [("ab", 0), ("abc", 0), ("abc", 2)])
@directed
async def test_watches_continue_while_their_member_is_slow_to_shut_down(mesh, names, leaver):
    nodes = [await mesh.node(name) for name in names]
    await put(nodes[0], b"old")
    await asyncio.sleep(15)
    client = await mesh.node("b/cli-00000001", client=True)
    seen = []
    is_cleaning_up = asyncio.Event()

    async def watch():
        async for value in client.network.state.strong("plan").watch():
            if value == b"new":
                seen.append(value)
                return

    async def clean_up_slowly(_message):
        try:
            await asyncio.Event().wait()
        finally:
            is_cleaning_up.set()
            await asyncio.sleep(4)

    # The client spreads its watches over all members.
    for _ in names:
        client.call(watch)
    await nodes[leaver].agent(7, handler=clean_up_slowly)
    await client.call(client.network.send, 7, b"", wait_for_ready=True)
    await asyncio.sleep(1)
    leaving = nodes[leaver].leave()
    await mesh.until(is_cleaning_up.is_set, 30)
    await put(nodes[1], b"new")
    await mesh.until(lambda: len(seen) == len(names), 1)
    assert not leaving.done()
    await leaving


async def frozen_watcher(mesh, watches):
    """Start three voters, and a node with agent 7 that freezes while each voter serves this many of its watches."""
    nodes = [await mesh.node(name) for name in "abc"]
    await put(nodes[0], b"old")
    await asyncio.sleep(15)
    watcher = await mesh.node("b/cli-00000001", client=True)
    await watcher.agent(7)

    async def watch():
        async for value in watcher.network.state.strong("plan").watch():
            if value == b"new":
                return

    watching = [watcher.call(watch) for _ in range(watches * len(nodes))]
    await asyncio.sleep(2)
    watcher.host.pause()
    return nodes, watcher, watching


@pytest.mark.parametrize("watches", [1, 5])
@pytest.mark.parametrize("leaver", [0, 2])
@directed
async def test_a_frozen_watcher_does_not_delay_the_shutdown_of_its_member(mesh, leaver, watches):
    nodes, watcher, watching = await frozen_watcher(mesh, watches)
    # The watcher has yet to hear of this agent and this write, and does not need to.
    await nodes[leaver].agent(8)
    state = zmesh.DistributedState(state_id="note", agent_id=8, consistency_level=zmesh.ConsistencyLevel.CAUSAL)
    await nodes[leaver].call(nodes[leaver].network.sync_state, state)
    await mesh.until(nodes[leaver].leave().done, 1)
    await put(nodes[1], b"new")
    watcher.host.resume()
    await asyncio.wait_for(asyncio.gather(*watching), 2)


@pytest.mark.parametrize("moment", ["before", "after"])
@directed
async def test_a_shutdown_waits_for_a_message_to_a_frozen_watcher(mesh, moment):
    """The message is sent before or after the notice that the watches have ended."""
    (leaver, *_), watcher, _ = await frozen_watcher(mesh, 2)

    async def send_at(now):
        if now == moment:
            await sender.send(7, b"last")

    async def send_and_wait(_message):
        await send_at("before")
        try:
            await asyncio.Event().wait()
        finally:
            await send_at("after")

    sender = await leaver.agent(8, handler=send_and_wait)
    await leaver.call(leaver.network.send, 8, b"")
    await asyncio.sleep(0.1)
    # Ctrl-C cancels the handler after 1 s.
    leaving = leaver.call(by_ctrl_c, leaver.network)
    await asyncio.sleep(2)
    assert not leaving.done()
    watcher.host.resume()
    await mesh.until(leaving.done, 1)
    watcher.host.kill()
