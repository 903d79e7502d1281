"""Stopped nodes cost nothing until their data is needed, and little at a time after that."""

import asyncio

import pytest

from tests.node.simulated.test_revival import QUORUM, Program, first_values, revived, set_all_rooms, start, strand
from tests.support.directed import directed
from tests.support.real_meshes import node_of
from zmesh import ConsistencyLevel
from zmesh.node.revival.first_reads import RECOVERY_S
from zmesh.node.revival.revived_node import run_revived
from zmesh.node.revival.reviver import MAX_RUNS
from zmesh.registry.initial_sync import DEFERRED_STATE_S, InitialSync
from zmesh.testing.environment.machine import SimulatedMachine, SimulatedMachineHome
from zmesh.tools.node_lifecycle import recover_machine_state


def has_store(program):
    return node_of(program.network).state_host.weak.is_stored


def delay_revivals(monkeypatch, delay_s):
    """Let revived nodes take as long as if they had much state to load."""

    async def run_later(*arguments):
        await asyncio.sleep(delay_s)
        await run_revived(*arguments)

    monkeypatch.setattr("zmesh.testing.environment.machine.run_revived", run_later)


async def idle_program_beside_state(mesh, level=ConsistencyLevel.EVENTUAL):
    """Return a program that uses no state, and its machine. Only a stopped node has the value of "plan"."""
    desk = SimulatedMachine(mesh, "desk")
    await strand(mesh, desk, level)
    return await start(mesh, desk, "desk/ping"), desk


@directed
async def test_programs_without_state_and_peers_revive_nothing_and_store_no_copy(mesh):
    desk = SimulatedMachine(mesh, "desk")
    await strand(mesh, desk)
    for number, runs_s in enumerate([0, 1, 35]):
        program = await start(mesh, desk, f"desk/ping-{number}")
        await program.agent(1)
        await asyncio.sleep(runs_s)
        weak = node_of(program.network).state_host.weak
        await program.stop()
        assert (revived(desk), weak.is_stored) == ([], False)


@directed
async def test_node_with_stored_state_revives_while_it_joins(mesh):
    desk = SimulatedMachine(mesh, "desk")
    await strand(mesh, desk)
    await start(mesh, desk)
    assert [revival.has_handed_over for revival in desk.revivals] == [True]


@pytest.mark.parametrize(("idle_s", "delay_s"), [(0, 0), (35, 0), (1, 12)])
@pytest.mark.parametrize("level", list(ConsistencyLevel))
@directed
async def test_first_read_has_the_deferred_state_whatever_its_timeout(mesh, monkeypatch, level, idle_s, delay_s):
    program, _ = await idle_program_beside_state(mesh, level)
    delay_revivals(monkeypatch, delay_s)
    await asyncio.sleep(idle_s)
    state = await program.call(program.network.state.get, "plan", consistency=level, timeout_s=3)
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


@pytest.mark.parametrize("delay_s", [0, 3, 25])
@pytest.mark.parametrize("kind", PEERS)
@directed
async def test_first_read_of_a_later_peer_has_the_deferred_state(mesh, monkeypatch, kind, delay_s):
    _, desk = await idle_program_beside_state(mesh)
    delay_revivals(monkeypatch, delay_s)
    await asyncio.sleep(2)
    peer = await PEERS[kind](mesh, desk)
    assert await peer.get("plan") == b"done"


@pytest.mark.parametrize("kind", ["machine", "client"])
@directed
async def test_peer_that_lacks_the_record_gets_no_copy_before_the_hand_over(mesh, monkeypatch, kind):
    async def do_not_wait(_self):
        """Behave like a peer that has not received the record yet."""

    _, desk = await idle_program_beside_state(mesh)
    delay_revivals(monkeypatch, 3)
    monkeypatch.setattr(InitialSync, "wait_for_deferred_state", do_not_wait)
    peer = await PEERS[kind](mesh, desk)
    assert await peer.get("plan") == b"done"


@directed
async def test_two_machines_with_deferred_state_do_not_wait_for_each_other(mesh):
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
        assert [revived(machine) for machine in machines] == [[], []]
    await reader.call(reader.network.registry.wait_for_nodes, 2, 30)
    began = mesh.now
    assert [await reader.get(machine.name) for machine in machines] == [b"done"] * 2
    assert mesh.now - began < 3


@pytest.mark.parametrize("kind", ["own", *PEERS])
@directed
async def test_first_retained_values_include_the_deferred_ones(mesh, monkeypatch, kind):
    desk = SimulatedMachine(mesh, "desk")
    writer = await start(mesh, desk, "desk/writer")
    await writer.call(set_all_rooms, writer.network, 21)
    await asyncio.sleep(1)
    await writer.stop()
    reader = await start(mesh, desk)
    delay_revivals(monkeypatch, 8)
    if kind in PEERS:
        reader = await PEERS[kind](mesh, desk)
    assert await reader.call(first_values, reader.network) == {21}


@pytest.mark.parametrize("delay_s", [0, 3])
@directed
async def test_first_write_replaces_the_deferred_value(mesh, monkeypatch, delay_s):
    def tags(program):
        return program.call(lambda: program.network.state.set("tags"))

    desk = SimulatedMachine(mesh, "desk")
    writer = await start(mesh, desk, "desk/writer")
    await writer.call((await tags(writer)).add, "old")
    await writer.stop()
    program = await start(mesh, desk)
    delay_revivals(monkeypatch, delay_s)
    await program.call((await tags(program)).add, "new")
    assert [revival.has_handed_over for revival in desk.revivals] == [True]


@directed
async def test_handler_that_runs_during_the_stop_reads_the_deferred_state(mesh):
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
    delay_revivals(monkeypatch, 2)
    peer = await PEERS["machine"](mesh, desk)
    reading = asyncio.ensure_future(peer.get("plan"))
    await asyncio.sleep(0.5)
    await program.stop()
    assert await reading == b"done"


@directed
async def test_first_reads_share_one_timeout_for_a_peer_that_keeps_deferring(mesh):
    desk, lamp = [await start(mesh, SimulatedMachine(mesh, name)) for name in ("desk", "lamp")]
    await desk.call(node_of(desk.network).own_record.change, has_deferred_state=True)
    await asyncio.sleep(1)
    began = mesh.now
    for number in range(5):
        await lamp.get(f"plan-{number}")
    assert DEFERRED_STATE_S <= mesh.now - began < DEFERRED_STATE_S + 3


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


class RunCounter(dict):
    """Replaces ``SimulatedMachine.revived_by``, and notes how many nodes have been revived at the same time."""

    peak = 0

    def __setitem__(self, name, host):
        super().__setitem__(name, host)
        self.peak = max(self.peak, len(self))


async def leave_killed_jobs(mesh, desk, count):
    """Each job has its own key. Its disk stays out of sight until the last one has run, so that none revives it."""
    hosts = {}
    for number in range(count):
        job = await start(mesh, desk, f"desk/job-{number}")
        await job.put(f"result-{number}", b"done")
        await job.call(job.network.state.flushed)
        job.host.kill()
        hosts[job.name] = desk.hosts.pop(job.name)
    desk.hosts |= hosts


@pytest.mark.parametrize("jobs", [2, 5, 16, 60])
@directed
async def test_killed_nodes_are_revived_once_and_few_at_a_time(mesh, jobs):
    desk = SimulatedMachine(mesh, "desk")
    await leave_killed_jobs(mesh, desk, jobs)
    desk.revived_by = RunCounter()
    for _ in range(2):
        began = mesh.now
        reader = await start(mesh, desk)
        assert [await reader.get(f"result-{number}") for number in range(jobs)] == [b"done"] * jobs
        assert mesh.now - began < 3 + jobs / 4
        await reader.stop()
    assert (len(desk.revivals), desk.revived_by.peak) == (jobs, min(jobs, MAX_RUNS))


@pytest.mark.parametrize(("jobs", "delay_s"), [(7, 17), (13, 10.5)])
@pytest.mark.parametrize("kind", ["own", *PEERS])
@directed
async def test_first_read_waits_for_as_long_as_the_revivals_make_progress(mesh, monkeypatch, kind, jobs, delay_s):
    desk = SimulatedMachine(mesh, "desk")
    await leave_killed_jobs(mesh, desk, jobs)
    delay_revivals(monkeypatch, delay_s)
    reader = await start(mesh, desk)
    began = mesh.now
    if kind in PEERS:
        reader = await PEERS[kind](mesh, desk)
    assert await asyncio.gather(*(reader.get(f"result-{number}") for number in range(jobs))) == [b"done"] * jobs
    assert mesh.now - began > RECOVERY_S


async def start_with_stored_state(mesh, monkeypatch, jobs, delay_s):
    """Return a program that begins to revive the killed jobs while it joins, and when it began to join."""
    desk = SimulatedMachine(mesh, "desk")
    first = await start(mesh, desk)
    await first.put("plan", b"done")
    await first.stop()
    host = desk.hosts.pop("desk")
    await leave_killed_jobs(mesh, desk, jobs)
    desk.hosts["desk"] = host
    delay_revivals(monkeypatch, delay_s)
    began = mesh.now
    return await start(mesh, desk), began


@directed
async def test_start_leaves_the_rest_of_a_long_recovery_to_the_first_read(mesh, monkeypatch):
    reader, began = await start_with_stored_state(mesh, monkeypatch, jobs=4, delay_s=25)
    assert RECOVERY_S <= mesh.now - began < RECOVERY_S + 3
    assert await asyncio.gather(*(reader.get(f"result-{number}") for number in range(4))) == [b"done"] * 4


@directed
async def test_node_command_waits_for_deferred_state_no_longer_than_a_start(mesh, monkeypatch):
    desk = SimulatedMachine(mesh, "desk")
    await leave_killed_jobs(mesh, desk, 4)
    delay_revivals(monkeypatch, 25)
    program = await start(mesh, desk)
    began = mesh.now
    await program.call(recover_machine_state, program.network)
    assert RECOVERY_S <= mesh.now - began < RECOVERY_S + 3


@directed
async def test_first_read_gives_up_when_the_revivals_stop_making_progress(mesh, monkeypatch, caplog):
    async def run_unless_stuck(revival, *arguments):
        await asyncio.sleep(100 if revival.name == "desk/job-0" else 20)
        await run_revived(revival, *arguments)

    desk = SimulatedMachine(mesh, "desk")
    await leave_killed_jobs(mesh, desk, 2)
    monkeypatch.setattr("zmesh.testing.environment.machine.run_revived", run_unless_stuck)
    reader = await start(mesh, desk)
    began = mesh.now
    assert await reader.get("result-1") == b"done"
    assert 20 + RECOVERY_S <= mesh.now - began < 23 + RECOVERY_S
    assert "desk/job-0 has not handed over its state" in caplog.text


@directed
async def test_busy_program_repeats_no_hand_over_that_another_one_has_done_meanwhile(mesh, monkeypatch):
    async def run_first_ones_later(*arguments):
        if len(desk.revivals) <= MAX_RUNS:
            await asyncio.sleep(10)
        await run_revived(*arguments)

    desk = SimulatedMachine(mesh, "desk")
    await leave_killed_jobs(mesh, desk, 12)
    monkeypatch.setattr("zmesh.testing.environment.machine.run_revived", run_first_ones_later)
    busy = await start(mesh, desk)
    reading = asyncio.ensure_future(busy.get("result-11"))
    await asyncio.sleep(1)
    await start(mesh, desk)
    assert (await reading, len(desk.revivals)) == (b"done", 12)


@pytest.mark.parametrize("jobs", [20, 60])
@directed
async def test_recovery_reads_each_directory_a_bounded_number_of_times(mesh, monkeypatch, jobs):
    desk = SimulatedMachine(mesh, "desk")
    await leave_killed_jobs(mesh, desk, jobs)
    scan = SimulatedMachineHome.scan
    reads = []

    def count_reads(*arguments, **options):
        directories = scan(*arguments, **options)
        if len(desk.revivals) < jobs:
            reads.extend(directories)
        return directories

    monkeypatch.setattr(SimulatedMachineHome, "scan", count_reads)
    reader = await start(mesh, desk)
    assert await asyncio.gather(*(reader.get(f"result-{number}") for number in range(jobs))) == [b"done"] * jobs
    assert len(reads) < 16 * jobs


@directed
async def test_stopped_node_frees_its_copies_without_the_garbage_collector(mesh):
    desk = SimulatedMachine(mesh, "desk")
    program = await start(mesh, desk)
    await program.put("plan", b"done")
    copies = node_of(program.network).state_host.weak.copies
    assert copies
    await program.stop()
    assert not copies


@pytest.mark.parametrize("done", [1, 4, 9])
@directed
async def test_start_repeats_no_hand_over_of_a_start_that_was_killed(mesh, done):
    desk = SimulatedMachine(mesh, "desk")
    await leave_killed_jobs(mesh, desk, 12)
    first = await start(mesh, desk)
    reading = asyncio.ensure_future(first.get("result-0"))
    await mesh.until(lambda: sum(revival.has_handed_over for revival in desk.revivals) >= done, 10)
    handed_over = {revival.name for revival in desk.revivals if revival.has_handed_over}
    first.host.kill()
    reading.cancel()
    desk.revivals.clear()
    second = await start(mesh, desk)
    assert [await second.get(f"result-{number}") for number in range(12)] == [b"done"] * 12
    assert handed_over.isdisjoint(revived(desk))


@pytest.mark.parametrize("stalled", [0, MAX_RUNS, MAX_RUNS + 2])
@directed
async def test_stopped_senders_take_turns_although_some_receivers_are_stalled(mesh, stalled):
    desk = SimulatedMachine(mesh, "desk")
    receiver = await start(mesh, desk)
    senders = [await start(mesh, desk) for _ in range(8)]
    for number, sender in enumerate(senders):
        await sender.call(sender.network.send, 8 if number < stalled else 9, b"%d" % number, durable=True)
    await asyncio.gather(*(sender.stop() for sender in senders))
    desk.revived_by = RunCounter()

    # The agent 8 is present, but its disk is full.
    unreachable = await start(mesh, SimulatedMachine(mesh, "lamp"))
    unreachable.host.disk.conditions.capacity_bytes = 0
    await unreachable.agent(8)
    await mesh.until(lambda: receiver.network.registry.agent(8) is not None, 10)
    await asyncio.sleep(1)
    assert len(desk.revived_by) == min(stalled, MAX_RUNS)
    received = []
    await receiver.agent(9, handler=lambda message: received.append(int(message.payload)))
    await asyncio.sleep(12)
    assert (sorted(received), desk.revived_by.peak) == (list(range(stalled, 8)), MAX_RUNS)
