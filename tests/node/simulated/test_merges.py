"""The shared state of stopped nodes is merged from their files: once, and only when somebody may read it."""

import asyncio
from itertools import count, islice

import pytest

from tests.node.simulated.test_revival import QUORUM, Program, first_values, revived, set_all_rooms, start, strand
from tests.support.directed import directed
from tests.support.real_meshes import node_of
from zmesh import ConsistencyLevel
from zmesh.node.revival.siblings import Siblings
from zmesh.state.protocol.crdt import shard_of
from zmesh.testing.environment.machine import SimulatedMachine


def has_store(program):
    return node_of(program.network).state_host.weak.is_stored


def delay_merges(monkeypatch, delay_s):
    """Let each file take as long to read as if it had much state."""
    read_state = Siblings.read_state

    async def read_slowly(*arguments):
        await asyncio.sleep(delay_s)
        return await read_state(*arguments)

    monkeypatch.setattr(Siblings, "read_state", read_slowly)


async def idle_program_beside_state(mesh, level=ConsistencyLevel.EVENTUAL):
    """Return a program that uses no state, and its machine. Only a stopped node has the value of "plan"."""
    desk = SimulatedMachine(mesh, "desk")
    await strand(mesh, desk, level)
    return await start(mesh, desk, "desk/ping"), desk


@directed
async def test_programs_without_state_and_peers_merge_nothing_and_store_no_copy(mesh):
    desk = SimulatedMachine(mesh, "desk")
    await strand(mesh, desk)
    desk.merges.clear()
    for number, runs_s in enumerate([0, 1, 35]):
        program = await start(mesh, desk, f"desk/ping-{number}")
        await program.agent(1)
        await asyncio.sleep(runs_s)
        weak = node_of(program.network).state_host.weak
        await program.stop()
        assert (desk.merges, weak.is_stored) == ([], False)


@pytest.mark.parametrize(("idle_s", "delay_s"), [(0, 0), (5, 2)])
@pytest.mark.parametrize("level", list(ConsistencyLevel))
@directed
async def test_first_read_of_an_idle_program_has_the_state(mesh, monkeypatch, level, idle_s, delay_s):
    program, _ = await idle_program_beside_state(mesh, level)
    delay_merges(monkeypatch, delay_s)
    await asyncio.sleep(idle_s)
    state = await program.call(program.network.state.get, "plan", consistency=level)
    assert state.data == b"done"


async def start_client(mesh, _desk):
    client = Program(mesh, "lamp/cli-00000001")
    await client.start(client=True)
    return client


PEERS = {
    "sibling": lambda mesh, desk: start(mesh, desk, "desk/reader"),
    "machine": lambda mesh, _desk: start(mesh, SimulatedMachine(mesh, "lamp")),
    "client": start_client,
}


@pytest.mark.parametrize("delay_s", [0, 4])
@pytest.mark.parametrize("kind", PEERS)
@directed
async def test_first_read_of_a_later_peer_has_the_state(mesh, monkeypatch, kind, delay_s):
    _, desk = await idle_program_beside_state(mesh)
    delay_merges(monkeypatch, delay_s)
    await asyncio.sleep(2)
    peer = await PEERS[kind](mesh, desk)
    assert await peer.get("plan") == b"done"


@directed
async def test_two_machines_with_unmerged_state_do_not_wait_for_each_other(mesh):
    machines = [SimulatedMachine(mesh, name) for name in ("desk", "lamp")]
    for machine in machines:
        await (await start(mesh, machine)).stop()
        writer = await start(mesh, machine, f"{machine.name}/writer")
        await writer.put(machine.name, b"done")
        await writer.stop()
    with mesh.partition("lamp"):
        await start(mesh, machines[0])
        reader = await start(mesh, machines[1])
        await asyncio.sleep(3)
        assert [machine.merges for machine in machines] == [[], []]
    await reader.call(reader.network.registry.wait_for_nodes, 2, 30)
    began = mesh.now
    assert [await reader.get(machine.name) for machine in machines] == [b"done"] * 2
    assert mesh.now - began < 3


@pytest.mark.parametrize("kind", ["own", *PEERS])
@directed
async def test_first_retained_values_include_the_merged_ones(mesh, monkeypatch, kind):
    desk = SimulatedMachine(mesh, "desk")
    writer = await start(mesh, desk, "desk/writer")
    await writer.call(set_all_rooms, writer.network, 21)
    await asyncio.sleep(1)
    await writer.stop()
    reader = await start(mesh, desk)
    delay_merges(monkeypatch, 1)
    if kind in PEERS:
        reader = await PEERS[kind](mesh, desk)
    assert await reader.call(first_values, reader.network) == {21}


@pytest.mark.parametrize("delay_s", [0, 3])
@directed
async def test_first_write_replaces_the_merged_value(mesh, monkeypatch, delay_s):
    def tags(program):
        return program.call(lambda: program.network.state.set("tags"))

    desk = SimulatedMachine(mesh, "desk")
    writer = await start(mesh, desk, "desk/writer")
    await writer.call((await tags(writer)).add, "old")
    await writer.stop()
    program = await start(mesh, desk)
    delay_merges(monkeypatch, delay_s)
    await program.call((await tags(program)).discard, "old")
    assert not await program.call((await tags(program)).contains, "old")


@directed
async def test_handler_that_runs_during_the_stop_reads_the_state(mesh):
    program, _ = await idle_program_beside_state(mesh)
    values = []

    async def handle(_message):
        await asyncio.sleep(0.1)
        values.append((await program.network.state.get("plan")).data)

    agent = await program.agent(1, handler=handle)
    await program.call(agent.send, 1, b"")
    await program.stop()
    assert values == [b"done"]


@directed
async def test_program_that_stops_first_hands_over_the_state_for_which_a_peer_waits(mesh, monkeypatch):
    program, desk = await idle_program_beside_state(mesh)
    delay_merges(monkeypatch, 1)
    peer = await PEERS["machine"](mesh, desk)
    reading = asyncio.ensure_future(peer.get("plan"))
    await asyncio.sleep(0.5)
    await program.stop()
    assert await reading == b"done"


@directed
async def test_program_without_state_gets_the_messages_and_locks_of_stopped_nodes(mesh):
    desk = SimulatedMachine(mesh, "desk")
    first, sender = [await start(mesh, desk) for _ in range(2)]
    await first.stop()
    await sender.put("owner", b"sender", ConsistencyLevel.STRONG)
    await sender.put("plan", b"done", QUORUM)
    await sender.call(sender.network.send, 9, b"order", durable=True)
    await sender.stop()
    program = await start(mesh, desk, "desk/ping")
    assert await program.get("owner", ConsistencyLevel.STRONG) == b"sender"
    assert (revived(desk), has_store(program)) == ([], False)
    received = []
    await program.agent(9, handler=lambda message: received.append(message.payload))
    await mesh.until(lambda: received == [b"order"], 2)


async def leave_killed_jobs(mesh, desk, jobs, *, is_flushed=False):
    """Each job has its own key. Its disk stays out of sight until the last one has run, so that none merges it."""
    hosts = {}
    for number in range(jobs):
        job = await start(mesh, desk, f"desk/job-{number}")
        await job.put(f"result-{number}", b"done")
        if is_flushed:
            await job.call(job.network.state.flushed)
        job.host.kill()
        hosts[job.name] = desk.hosts.pop(job.name)
    desk.hosts |= hosts


async def results(reader, jobs):
    return [await reader.get(f"result-{number}") for number in range(jobs)]


@pytest.mark.parametrize("jobs", [1, 12])
@directed
async def test_killed_nodes_are_merged_once_and_never_revived(mesh, jobs):
    desk = SimulatedMachine(mesh, "desk")
    await leave_killed_jobs(mesh, desk, jobs)
    for _ in range(3):
        reader = await start(mesh, desk)
        assert await results(reader, jobs) == [b"done"] * jobs
        await reader.stop()
    assert (len(desk.merges), desk.revivals) == (jobs, [])


@pytest.mark.parametrize("after_s", [0.03, 0.1, 0.17, 0.2, 0.3])
@directed
async def test_power_cut_during_the_merges_loses_nothing(mesh, monkeypatch, after_s):
    desk = SimulatedMachine(mesh, "desk")
    await leave_killed_jobs(mesh, desk, 3, is_flushed=True)
    delay_merges(monkeypatch, 0.05)
    first = await start(mesh, desk)
    reading = asyncio.ensure_future(first.get("result-0"))
    await asyncio.sleep(after_s)
    first.host.power_off()
    reading.cancel()
    assert await results(await start(mesh, desk, "desk/reader"), 3) == [b"done"] * 3


@directed
async def test_writer_keeps_a_merged_write_through_a_power_cut(mesh):
    """Other nodes have the write's dot, so the writer must never use that dot again."""
    desk = SimulatedMachine(mesh, "desk")
    await leave_killed_jobs(mesh, desk, 1)
    reader = await start(mesh, desk)
    assert await results(reader, 1) == [b"done"]
    reader.host.power_off()
    del desk.hosts[reader.name]
    assert await results(await start(mesh, desk, "desk/job-0"), 1) == [b"done"]


@pytest.mark.parametrize("is_killed", [False, True])
@directed
async def test_programs_that_merge_each_other_in_turn_count_every_visit_once(mesh, is_killed):
    desk = SimulatedMachine(mesh, "desk")
    for visits, name in enumerate("abacbbca", start=1):
        program = await start(mesh, desk, f"desk/{name}")
        assert await program.count() == visits
        if is_killed:
            program.host.kill()
        else:
            await program.stop()


@directed
async def test_merge_keeps_deletions_and_ttls(mesh):
    desk = SimulatedMachine(mesh, "desk")
    first = await start(mesh, desk)
    await first.put("plan", b"open")
    await first.stop()
    writer = await start(mesh, desk, "desk/writer")
    await writer.call(writer.network.state.delete, "plan")
    for key, ttl_s in (("short", 2), ("long", 8)):
        await writer.call(writer.network.state.put, key, b"here", ttl_s=ttl_s)
    await writer.stop()
    await asyncio.sleep(3)
    reader = await start(mesh, desk)
    assert [await reader.get(key) for key in ("plan", "short", "long")] == [None, None, b"here"]
    await asyncio.sleep(6)
    assert await reader.get("long") is None


@directed
async def test_mark_is_void_if_the_merging_node_has_lost_its_file(mesh):
    desk = SimulatedMachine(mesh, "desk")
    empty_disk = await start(mesh, desk)
    snapshot = empty_disk.host.disk.snapshot()
    await empty_disk.stop()
    await leave_killed_jobs(mesh, desk, 1)
    for _ in range(2):
        reader = await start(mesh, desk)
        assert await results(reader, 1) == [b"done"]
        await reader.stop()
        reader.host.disk.restore(snapshot)


@directed
async def test_file_is_marked_only_when_the_replicas_have_its_state(mesh):
    desk = SimulatedMachine(mesh, "desk")
    await leave_killed_jobs(mesh, desk, 1)
    replica = await start(mesh, SimulatedMachine(mesh, "lamp"))
    await replica.get("result-0")
    replica.host.disk.conditions.capacity_bytes = 0
    assert await results(await start(mesh, desk), 1) == [b"done"]
    await asyncio.sleep(3)
    assert desk.marks == {}
    replica.host.disk.conditions.capacity_bytes = None
    await mesh.until(lambda: desk.marks, 15)
    assert (await results(replica, 1), desk.merges) == ([b"done"], ["desk/job-0"])


@pytest.mark.parametrize("delay_s", [0, 2])
@directed
async def test_starting_peer_waits_for_a_merging_node_that_is_no_replica(mesh, monkeypatch, delay_s):
    desk = SimulatedMachine(mesh, "desk")
    lamp = SimulatedMachine(mesh, "lamp")
    replica = await start(mesh, lamp)
    await replica.put("result-0", b"open", QUORUM)
    await replica.stop()
    await leave_killed_jobs(mesh, desk, 1)
    await start(mesh, desk)
    delay_merges(monkeypatch, delay_s)
    assert await results(await start(mesh, lamp), 1) == [b"done"]


@pytest.mark.usefixtures("without_notices")  # The notice of the deletion would make the reader fetch the whole shard.
@directed
async def test_partial_copies_neither_delete_other_keys_nor_bring_deleted_ones_back(mesh):
    """A shard with many writers is followed only in part, by the stopped node and by the one that merges it."""
    keys = list(islice((key for key in map(str, count()) if shard_of(key) == shard_of("plan")), 10))
    desk = SimulatedMachine(mesh, "desk")
    replica = await start(mesh, desk)
    await start(mesh, SimulatedMachine(mesh, "lamp"))
    await replica.put("owner", b"desk", QUORUM)
    for key in keys:
        other = await start(mesh, desk, f"desk/other-{key}")
        await other.put(key, b"kept")
        await other.stop()
    reader = await start(mesh, desk, "desk/reader")
    assert await reader.get(keys[0]) == b"kept"
    await asyncio.sleep(3)
    copy = node_of(reader.network).state_host.weak.copies[shard_of("plan")]
    assert copy.home_filter is not None

    # The writer's file is out of sight until its key is deleted.
    writer = await start(mesh, desk)
    await writer.put("plan", b"deleted")
    del desk.hosts[writer.name]
    await writer.stop()
    await asyncio.sleep(1)
    await replica.call(replica.network.state.delete, "plan")
    await asyncio.sleep(1)
    desk.hosts[writer.name] = writer.host
    await reader.call(node_of(reader.network).reviver.first_reads.hold, must_scan=True)
    await mesh.until(lambda: writer.name in desk.merges, 5)
    for _ in range(100):
        await asyncio.sleep(0.001)
        assert not copy.shard.items("plan")
    for program in replica, reader:
        assert [await program.get(key) for key in keys] == [b"kept"] * len(keys)
