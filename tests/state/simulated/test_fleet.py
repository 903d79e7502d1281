"""What the weak store costs in a mesh of many machines, in frames, scans of members, and Raft writes."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Callable
from functools import partial

import pytest

import zmesh
from tests.support.directed import DirectedMesh, DirectedNode, directed
from tests.support.real_meshes import node_of
from zmesh.registry.member_table import MeshMemberTable
from zmesh.registry.protocol.messages import Records
from zmesh.state.channel import Channel, Service
from zmesh.state.protocol.anti_entropy_codec import decode_anti_entropy
from zmesh.state.protocol.anti_entropy_messages import Observe, ReadBatch
from zmesh.state.protocol.crdt import shard_of
from zmesh.state.protocol.kv_codec import SubmitCommands, SubmitReads, decode_strong
from zmesh.state.protocol.kv_store import Get
from zmesh.state.protocol.placement import Placement
from zmesh.state.strong.client.requests import GroupRequests
from zmesh.state.strong.client.store import StrongClient
from zmesh.state.weak.store import WeakStore
from zmesh.testing.environment.control_plane import ControlProcess

QUORUM = zmesh.ConsistencyLevel.QUORUM
KEYS = [f"key/{number}" for number in range(8)]


def weak(node: DirectedNode) -> WeakStore:
    return node_of(node.network).state_host.weak


def replicas(node: DirectedNode) -> list[str]:
    """The nodes of the epoch, or none while shards are moving."""
    epoch = weak(node).shard_map.epoch
    return [] if epoch is None or epoch.before else [name for name, _ in epoch.nodes]


async def add(node: DirectedNode) -> None:
    await node.call(lambda: node.network.state.counter("parcels").add())


async def revision(node: DirectedNode) -> int:
    return (await node.call(node_of(node.network).state_host.strong.client.read, (Get("none"),), 5.0)).revision


def record_sent(monkeypatch: pytest.MonkeyPatch, *nodes: DirectedNode) -> list[tuple[str, object]]:
    """Collect what these nodes send from now on for the weak and the strong store, each with its receiver."""
    sent = []
    send = Channel.send
    channels = [node_of(node.network).state_host.channel for node in nodes]
    decoders = {Service.SHARDS: decode_anti_entropy, Service.STRONG: decode_strong}

    def recorded(channel: Channel, node_id: str, service: Service, payload: bytes, **options: object) -> None:
        if channel in channels and service in decoders:
            sent.append((node_id, decoders[service](payload)))
        send(channel, node_id, service, payload, **options)

    monkeypatch.setattr(Channel, "send", recorded)
    return sent


def count(sent: list[tuple[str, object]], kind: type) -> int:
    return sum(isinstance(message, kind) for _, message in sent)


@directed
async def test_an_observer_talks_only_to_its_home_while_its_shard_moves(mesh: DirectedMesh, monkeypatch) -> None:
    depots = [await mesh.node(f"depot-{number}") for number in range(3)]
    robot = await mesh.node("robot", client=True)
    await depots[0].call(depots[0].network.state.put, "plan", b"north", consistency=QUORUM)
    await add(robot)
    await asyncio.sleep(1.0)
    copy = weak(robot).copies[shard_of("parcels")]
    homes = {copy.home}
    before = set(copy.replicas)
    sent = record_sent(monkeypatch, robot)
    await asyncio.gather(*(mesh.node(f"depot-{number}", voter=False) for number in range(3, 7)))
    await mesh.until(lambda: len(replicas(robot)) == 7, 20.0)
    await add(robot)
    await asyncio.sleep(2.5)
    homes.update(node for node, message in sent if isinstance(message, Observe))
    assert set(copy.replicas) - before - homes
    assert {node for node, message in sent if "anti_entropy" in type(message).__module__} <= homes
    assert await depots[0].call(depots[0].network.state.counter("parcels").value) == 2


@directed
async def test_the_planner_reads_the_raft_store_only_after_a_change(mesh: DirectedMesh, monkeypatch) -> None:
    nodes = [await mesh.node(name) for name in "abc"]
    await nodes[0].call(nodes[0].network.state.put, "plan", b"north", consistency=QUORUM)
    await asyncio.sleep(8.0)
    reads = []
    items = StrongClient.items
    monkeypatch.setattr(StrongClient, "items", lambda *arguments: reads.append(arguments[1]) or items(*arguments))
    await asyncio.sleep(5.0)
    assert reads == []
    await mesh.node("d")
    await mesh.until(lambda: replicas(nodes[0]) == [*"abcd"], 5.0)
    assert reads


@directed
async def test_a_first_quorum_read_writes_no_epoch_if_there_is_one(mesh: DirectedMesh, monkeypatch) -> None:
    depot = await mesh.node("depot")
    await depot.call(depot.network.state.strong("speed", int).put, 1)
    robot = await mesh.node("robot", client=True)
    await add(robot)
    await asyncio.sleep(1.0)
    sent = record_sent(monkeypatch, robot)
    watches = node_of(robot.network).state_host.strong.watches
    monkeypatch.setattr(watches, "receive", partial(delay, watches.receive))
    await depot.call(depot.network.state.put, "plan", b"north", consistency=QUORUM)
    assert await robot.call(robot.network.state.get, "plan", consistency=QUORUM, timeout_s=10.0)
    assert count(sent, SubmitReads)
    assert count(sent, SubmitCommands) == 0


@directed
async def test_late_answers_count_for_a_quorum(mesh: DirectedMesh, monkeypatch) -> None:
    """One replica answers at once, and one after the first retry. No replica that has answered is asked again."""
    a, b, c = [await mesh.node(name) for name in "abc"]
    await a.call(a.network.state.put, "plan", b"north", consistency=QUORUM)
    robot = await mesh.node("robot", client=True)
    await robot.call(robot.network.state.get, "plan", consistency=QUORUM)
    sent = record_sent(monkeypatch, robot)
    for node in b, c:
        monkeypatch.setattr(weak(node).replicator, "receive", partial(delay, weak(node).replicator.receive))
    began = mesh.now
    assert await robot.call(robot.network.state.get, "plan", consistency=QUORUM, timeout_s=10.0)
    assert mesh.now - began < 1.6
    assert [node for node, message in sent if isinstance(message, ReadBatch)].count("a") == 1


def delay(receive: Callable[..., None], *arguments: object) -> None:
    asyncio.get_running_loop().call_later(1.5, receive, *arguments)


@directed
async def test_an_addition_costs_at_most_twelve_frames_with_many_writers(mesh: DirectedMesh) -> None:
    depots = [await mesh.node(f"depot-{number}") for number in range(3)]
    robots = [await mesh.node(f"robot-{number}", client=True) for number in range(12)]

    async def add_for(seconds: int) -> None:
        for robot in robots * seconds:
            await add(robot)
            await asyncio.sleep(1 / len(robots))

    def frames() -> int:
        return sum(node.statistics.frames_sent for node in mesh.nodes)

    await add_for(2)
    before = frames()
    await add_for(4)
    assert (frames() - before) / (4 * len(robots)) <= 12
    assert await depots[0].call(depots[0].network.state.counter("parcels").value) == 6 * len(robots)
    assert all(2 <= len(weak(depot).copies[shard_of("parcels")].observers) <= 6 for depot in depots)


@directed
async def test_periodic_checks_scan_no_members(mesh: DirectedMesh, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = [await mesh.node(name) for name in "abcd"]
    await nodes[0].call(nodes[0].network.state.put, "plan", b"north", consistency=QUORUM)
    await asyncio.gather(*map(add, nodes))
    await asyncio.sleep(8.0)
    callers = Counter[str]()
    records_up = MeshMemberTable.records_up

    def counted(table: MeshMemberTable) -> object:
        caller = sys._getframe(2)
        callers[f"{caller.f_globals['__name__']}.{caller.f_code.co_name}"] += 1
        return records_up(table)

    monkeypatch.setattr(MeshMemberTable, "records_up", counted)
    await nodes[1].agent(7, ["echo"], lambda message: None)  # This changes a record, but no placement.
    for node in nodes * 5:
        await add(node)
        await asyncio.sleep(0.1)
    assert [caller for caller in callers if ".weak." in caller] == []
    await mesh.node("e")
    await mesh.until(lambda: replicas(nodes[0]) == [*"abcde"], 10.0)
    assert any(".weak." in caller for caller in callers)


@pytest.mark.slow
@partial(directed, longest_s=300.0)
async def test_a_fleet_grows_and_shrinks_around_32_replicas(mesh: DirectedMesh, monkeypatch) -> None:
    depots = [await mesh.node(f"depot-{number}", voter=True) for number in range(3)]
    depot = depots[0]
    for key in KEYS:
        await depot.call(depot.network.state.put, key, b"kept", consistency=QUORUM)

    async def read(node: DirectedNode, **options: object) -> list[bytes | None]:
        values = await asyncio.gather(*(node.call(node.network.state.get, key, **options) for key in KEYS))
        return [value and value.data for value in values]

    robots = list(await asyncio.gather(*(mesh.node(f"robot-{number}", voter=False) for number in range(32))))
    await mesh.until(lambda: len(replicas(depot)) == 32, 40.0)
    spare = [robot for robot in robots if robot.name not in replicas(depot)]
    await add(spare[0])
    await asyncio.sleep(6.0)

    # Nodes that store nothing come, write and go. No other node places shards, and none writes to the Raft store.
    placed = []
    move_to = Placement.move_to
    before = await revision(depot)
    with monkeypatch.context() as patch:
        patch.setattr(Placement, "move_to", lambda self, nodes: placed.append(self) or move_to(self, nodes))
        late = await mesh.node("a-late-robot", voter=False)
        await spare[0].leave()
        mesh.power_off(spare[1].name)
        await asyncio.sleep(13.0)
    assert len(placed) <= 3  # of the new node
    assert await revision(depot) == before

    # A replica is replaced.
    lost = next(robot for robot in robots if robot.name in replicas(depot))
    mesh.power_off(lost.name)
    await mesh.until(lambda: late.name in replicas(depot) and lost.name not in replicas(depot), 40.0)
    assert await read(late, consistency=QUORUM) == [b"kept"] * len(KEYS)

    # Without the Raft store, a node cannot read the epoch, and finds the replicas by their records.
    for node in depots[1:]:
        mesh.power_off(node.name)
    await asyncio.sleep(5.0)
    newcomers = await asyncio.gather(*(mesh.node(f"new-{number}", voter=False) for number in range(2)))
    await asyncio.sleep(2.0)
    assert await read(newcomers[0]) == [b"kept"] * len(KEYS)
    shard_map = weak(newcomers[0]).shard_map
    assert shard_map.epoch is None
    for found, stored in zip(shard_map.extra_replicas, weak(depot).shard_map.replicas, strict=True):
        assert {*filter(shard_map.nodes.is_up, stored)} <= {*found}


@directed
async def test_nodes_that_do_not_use_the_raft_store_send_it_nothing(mesh: DirectedMesh, monkeypatch) -> None:
    """A new node lists its seed, a follower, before the leader. Later, a member of the store fails."""
    depots = [await mesh.node(f"depot-{number}", voter=True) for number in range(3)]
    await depots[0].call(depots[0].network.state.strong("speed", int).put, 1)
    await mesh.until(lambda: any(len(each.voters) == 3 for each in depots[0].network.registry.records_up()), 30.0)
    _, leader = node_of(depots[0].network).state_host.strong_membership()
    follower = next(each for each in depots if each.name != leader)
    probes = []
    ask = GroupRequests.ask_who_leads
    monkeypatch.setattr(GroupRequests, "ask_who_leads", lambda *each: probes.append(each) or ask(*each))
    send = ControlProcess.send_to_member
    held = []

    def send_leader_late(process: ControlProcess, to: object, message: object) -> None:
        if isinstance(message, Records) and leader in dict(message.records):
            held.append((process, to, message))
            message = Records(tuple(each for each in message.records if each[0] != leader))
        send(process, to, message)

    with monkeypatch.context() as patch:
        patch.setattr(ControlProcess, "send_to_member", send_leader_late)
        joining = asyncio.create_task(mesh.node("robot", voter=False, bootstrap=follower.network.info().addresses))
        await asyncio.sleep(1.5)
    process, to, records = held[0]
    process.host.call(lambda _now: send(process, to, records))
    await joining
    await asyncio.sleep(2.0)
    assert probes == []
    mesh.kill(follower.name)
    await asyncio.sleep(5.0)
    assert probes == []


@directed
async def test_in_a_large_mesh_only_replicas_react_to_an_election(mesh: DirectedMesh, monkeypatch) -> None:
    depots = [await mesh.node(f"depot-{number}", voter=True) for number in range(3)]
    await depots[0].call(depots[0].network.state.strong("speed", int).put, 1)
    robots = await asyncio.gather(*(mesh.node(f"robot-{number}", client=True) for number in range(31)))
    await mesh.until(lambda: all(any(len(each.voters) == 3 for each in records_up(one)) for one in robots), 30.0)
    await asyncio.sleep(10.0)
    _, leader = node_of(depots[0].network).state_host.strong_membership()
    sent = record_sent(monkeypatch, *robots)
    mesh.kill(leader)
    await asyncio.sleep(15.0)
    assert sent == []
    assert await robots[0].call(robots[0].network.state.strong("speed", int).get) == 1


def records_up(node: DirectedNode) -> list[object]:
    return node.network.registry.records_up()
