"""A machine keeps its data, in whatever order its programs start and stop."""

import asyncio
from itertools import permutations

import pytest

import zmesh
from tests.support.directed import DirectedNode, directed
from tests.support.real_meshes import node_of
from zmesh import ConsistencyLevel, NodeStatus, RegistryEventKind
from zmesh.node.revival.reviver import MAX_RUNS
from zmesh.registry.initial_sync import SLOW_PEER_TIMEOUT_S
from zmesh.state.weak.placement_epochs import EpochTracker
from zmesh.state.weak.replicator import Replicator
from zmesh.testing.environment.machine import SimulatedMachine

QUORUM = ConsistencyLevel.QUORUM


class Program(DirectedNode):
    """A program on a ``SimulatedMachine``, which has the name that the machine has given it."""

    async def stop(self):
        await self.leave()
        await asyncio.sleep(0.01)
        self.host.kill()

    def put(self, key, data, level=ConsistencyLevel.EVENTUAL):
        return self.call(self.network.state.put, key, data, consistency=level)

    async def get(self, key, level=ConsistencyLevel.EVENTUAL):
        state = await self.call(self.network.state.get, key, consistency=level)
        return state and state.data

    async def count(self):
        counter = await self.call(lambda: self.network.state.counter("visits"))
        await self.call(counter.add)
        return await self.call(counter.value)

    def problems(self):
        return [(problem.kind, problem.source) for problem in self.network.problems()]


async def start(mesh, machine, name=None):
    program = await Program(mesh, "").start_on(machine, name)
    mesh.nodes.append(program)
    return program


async def strand(mesh, machine, level=ConsistencyLevel.EVENTUAL):
    """Leave the latest value of "plan" only with the machine's second node."""
    first = await start(mesh, machine)
    await first.put("plan", b"open", level)
    second = await start(mesh, machine)
    await asyncio.sleep(4)
    await first.stop()
    await second.put("plan", b"done", level)
    await second.stop()


def revived(machine):
    return [revival.name for revival in machine.revivals]


@pytest.mark.parametrize("level", list(ConsistencyLevel))
@directed
async def test_first_read_has_the_write_of_the_program_that_ended_last(mesh, level):
    desk = SimulatedMachine(mesh, "desk")
    await strand(mesh, desk, level)
    reader = await start(mesh, desk)
    assert (reader.name, await reader.get("plan", level)) == ("desk", b"done")


@pytest.mark.parametrize("slowness_s", [0, 0.002])
@directed
async def test_first_reads_have_all_state_of_a_killed_program(mesh, slowness_s):
    desk = SimulatedMachine(mesh, "desk")
    writer = await start(mesh, desk, "desk/writer")
    keys = [f"page-{number}" for number in range(20)]
    for key in keys:
        await writer.put(key, bytes(50_000))
    await asyncio.sleep(1)
    writer.host.kill()
    reader = await start(mesh, desk)
    reader.host.slow_down(slowness_s)
    assert [key for key in keys if await reader.get(key)] == keys


@directed
async def test_stopped_node_without_state_opens_no_store(mesh):
    desk = SimulatedMachine(mesh, "desk")
    sender = await start(mesh, desk, "desk/sender")
    await sender.call(sender.network.send, 9, b"order", durable=True)
    await sender.stop()
    successor = await start(mesh, desk)
    await asyncio.sleep(3)
    assert not node_of(successor.network).state_host.weak.is_stored


@directed
async def test_programs_that_end_beside_a_running_one_are_not_revived(mesh):
    desk = SimulatedMachine(mesh, "desk")
    await (await start(mesh, desk)).count()
    for uses_state in (True, False, True, False):
        visitor = await start(mesh, desk)
        if uses_state:
            await visitor.count()
        await visitor.stop()
        await asyncio.sleep(1)
    assert (list(desk.hosts), desk.revivals) == (["desk", "desk/2"], [])


@pytest.mark.sweep
@pytest.mark.parametrize("order", list(permutations(range(4))), ids=lambda order: "".join(map(str, order)))
@directed
async def test_machine_that_restarts_alone_never_counts_backwards(mesh, order):
    machines = [SimulatedMachine(mesh, name) for name in ("desk", "lamp")]
    programs = [await start(mesh, machines[number // 2]) for number in range(4)]
    await asyncio.sleep(2)
    last_counts = {}
    for number in order:
        last_counts[machines[number // 2]] = await programs[number].count()
        await programs[number].stop()
    for machine, last_count in last_counts.items():
        alone = await start(mesh, machine)
        assert await alone.count() > last_count
        await alone.stop()


@directed
async def test_programs_that_start_together_all_wait_for_the_stranded_state(mesh):
    desk = SimulatedMachine(mesh, "desk")
    planner = await start(mesh, desk, "desk/planner")
    await planner.put("plan", b"done")
    await planner.stop()

    async def read():
        return await (await start(mesh, desk)).get("plan")

    assert await asyncio.gather(*(read() for _ in range(5))) == [b"done"] * 5


@pytest.mark.parametrize("slowness_s", [0, 0.005, 0.02])
@pytest.mark.parametrize("writer", range(3))
@directed
async def test_programs_that_start_together_wait_for_the_one_that_has_the_state(mesh, writer, slowness_s):
    desk = SimulatedMachine(mesh, "desk")
    programs = [await start(mesh, desk) for _ in range(3)]
    for program in programs:
        await program.put("plan", b"open")
    last = programs.pop(writer)
    for program in programs:
        await program.stop()
    await last.put("plan", b"done")
    await last.stop()
    last.host.slow_down(slowness_s)

    async def read():
        return await (await start(mesh, desk)).get("plan")

    began_at = asyncio.get_running_loop().time()
    assert await asyncio.gather(*(read() for _ in range(3))) == [b"done"] * 3
    assert slowness_s or asyncio.get_running_loop().time() < began_at + 2


@directed
async def test_first_read_waits_three_seconds_for_a_sibling_that_never_joins(mesh):
    desk = SimulatedMachine(mesh, "desk")
    await strand(mesh, desk)
    await desk.start(lambda _place: asyncio.Event().wait(), "desk/2")
    reader = await start(mesh, desk)
    began_at = asyncio.get_running_loop().time()
    await reader.get("plan")
    assert 2.9 < asyncio.get_running_loop().time() - began_at < 6


@directed
async def test_program_that_has_not_met_the_mesh_stops_within_seconds_and_keeps_its_state(mesh):
    desk = SimulatedMachine(mesh, "desk")
    await strand(mesh, desk)
    suspended = await start(mesh, SimulatedMachine(mesh, "lamp"))
    suspended.host.pause()
    program = await start(mesh, desk, "desk/2")
    assert node_of(program.network).state_host.weak.is_opening
    began = mesh.now
    await program.stop()
    assert mesh.now - began < 4
    suspended.host.kill()
    assert await (await start(mesh, desk)).get("plan") == b"done"


@pytest.mark.parametrize("delay_s", [0, 0.002, 0.01, 0.05, 0.2])
@directed
async def test_program_that_starts_while_the_other_stops_reads_its_writes(mesh, delay_s):
    desk = SimulatedMachine(mesh, "desk")
    old = await start(mesh, desk)
    await old.put("plan", b"done")

    async def stop():
        await asyncio.sleep(delay_s)
        await old.stop()

    stopping = asyncio.ensure_future(stop())
    assert await (await start(mesh, desk)).get("plan") == b"done"
    await stopping


@directed
async def test_client_that_waits_for_a_node_gets_no_old_value(mesh):
    desk = SimulatedMachine(mesh, "desk")
    await strand(mesh, desk)
    client = Program(mesh, "lamp/cli-00000001")
    await client.start(client=True)
    reading = asyncio.ensure_future(client.get("plan"))
    await asyncio.sleep(3)
    desk.hosts["desk"].slow_down(0.02)
    await start(mesh, desk)
    assert await reading == b"done"


@pytest.mark.parametrize("names", [["desk"], ["desk", "lamp"], ["desk", "lamp", "shed"]], ids=len)
@directed
async def test_normal_stops_fail_no_quorum_operation(mesh, names):
    machines = [SimulatedMachine(mesh, name) for name in names]
    programs = [await start(mesh, machine) for machine in machines]
    await asyncio.sleep(3)
    await programs[0].put("plan", b"", QUORUM)
    await asyncio.sleep(3)
    for number in range(3):
        successors = [await start(mesh, machine) for machine in machines]
        stopping = asyncio.gather(*(program.stop() for program in programs))
        for _ in range(8):
            await successors[0].put("plan", b"%d" % number, QUORUM)
            await asyncio.sleep(0.3)
        await stopping
        programs = successors
    await asyncio.gather(*(program.stop() for program in programs))
    programs = [await start(mesh, machine) for machine in machines]
    assert await programs[-1].get("plan", QUORUM) == b"2"


@directed
async def test_quorum_continues_after_the_only_replica_is_killed(mesh):
    desk = SimulatedMachine(mesh, "desk")
    first = await start(mesh, desk)
    await first.agent(7)
    await first.put("plan", b"done", QUORUM)
    second = await start(mesh, desk)
    await asyncio.sleep(0.5)
    first.host.kill()
    await asyncio.sleep(1)
    assert await second.get("plan", QUORUM) == b"done"
    await mesh.until(lambda: not desk.revived_by, 10)
    assert await second.get("plan", QUORUM) == b"done"


@pytest.mark.parametrize("first_send_s", [0.5, 10])
@pytest.mark.parametrize("level", [ConsistencyLevel.EVENTUAL, QUORUM])
@directed
async def test_revival_after_a_kill_does_not_end_the_wait_for_the_restarting_agent(mesh, level, first_send_s):
    desk = SimulatedMachine(mesh, "desk")
    worker = await start(mesh, desk)
    await worker.agent(7)
    await worker.put("plan", b"done", level)
    planner = await start(mesh, desk)
    sender = await planner.agent(1)
    await asyncio.sleep(0.5)
    worker.host.kill()
    await asyncio.sleep(first_send_s)
    sending = planner.call(sender.send, 7, b"1", wait_for_ready=True)
    await asyncio.sleep(5)
    assert revived(desk) == ["desk"] * (level is QUORUM)
    received = []
    await (await start(mesh, desk)).agent(7, handler=lambda message: received.append(int(message.payload)))
    await planner.call((await sending).handled)
    assert received == [1]


@pytest.mark.parametrize("has_sibling", [False, True])
@directed
async def test_causal_write_that_a_killed_program_has_lost_blocks_no_key(mesh, has_sibling):
    causal = ConsistencyLevel.CAUSAL
    desk = SimulatedMachine(mesh, "desk")
    reader = await start(mesh, desk if has_sibling else SimulatedMachine(mesh, "lamp"))
    writer = await start(mesh, desk, "desk/writer")
    await writer.put("plan", b"open", causal)
    sender = await writer.agent(1)
    await reader.agent(2, handler=lambda _message: writer.host.pause())
    await asyncio.sleep(2)
    await writer.call(writer.network.ping, reader.name)
    before = writer.host.disk.snapshot()

    async def write_and_tell():
        node_of(writer.network).state_host.weak.committer.is_scheduled = True  # The commit never begins.
        await writer.network.state.put("plan", b"lost", consistency=causal)
        await sender.send(2, b"")

    await writer.call(write_and_tell)
    await mesh.until(lambda: writer.host.is_paused, 1)
    writer.host.kill()
    writer.host.disk.restore(before)  # A power cut takes the unsynced redo log.
    host = reader if has_sibling else await start(mesh, desk)
    await asyncio.sleep(8)
    assert await reader.get("plan", causal) == b"open"
    assert len(host.incidents("causal_write_lost")) == 1


@pytest.mark.parametrize("was_listed", [False, True])
@directed
async def test_revived_node_shows_in_no_list_or_watch(mesh, was_listed):
    desk = SimulatedMachine(mesh, "desk")
    lamp = SimulatedMachine(mesh, "lamp")
    watcher = await start(mesh, lamp) if was_listed else None
    sender = await start(mesh, desk, "desk/worker-2")
    await sender.call(sender.network.send, 9, b"order", durable=True)
    await asyncio.sleep(2)
    sender.host.kill()
    await asyncio.sleep(40)  # Its agent is listed until the resume window ends.
    watcher = watcher or await start(mesh, lamp)
    registry = watcher.network.registry
    events = []

    async def watch():
        async for event in registry.watch():
            if event.node.node_id == "desk/worker-2":
                events.append(event.kind)

    def listed():
        return [node for node in registry.nodes() if node.node_id == "desk/worker-2"]

    watcher.call(watch)
    await asyncio.sleep(0.1)
    events.clear()
    before = listed()
    assert [node.status for node in before] == [NodeStatus.DISCONNECTED] * was_listed
    # The receiver's disk is full, so the revived sender stays.
    watcher.host.disk.conditions.capacity_bytes = 0
    await watcher.agent(9)
    await start(mesh, desk)
    await asyncio.sleep(2)
    assert registry.is_alive("desk/worker-2")
    assert (listed(), events) == (before, [])
    with pytest.raises(zmesh.RequestTimeout):
        await watcher.call(registry.wait_for_nodes, 3, 0.1)

    # The program gets its name at once, and is shown again.
    began = mesh.now
    await start(mesh, desk, "desk/worker-2")
    assert mesh.now - began < 1
    await asyncio.sleep(2)
    assert [node.status for node in listed()] == [NodeStatus.ACTIVE]
    assert events[0] is RegistryEventKind.NODE_JOINED or was_listed


@pytest.mark.parametrize("name", [None, "desk/worker-2", "desk/planner"])
@directed
async def test_messages_of_a_stopped_sender_are_delivered_whatever_its_name(mesh, name):
    desk = SimulatedMachine(mesh, "desk")
    receiver = await start(mesh, desk)
    sender = await start(mesh, desk, name)
    for number in range(3):
        await sender.call(sender.network.send, 9, b"%d" % number, durable=True)
    await sender.stop()
    await asyncio.sleep(13)
    assert receiver.problems() == []
    await asyncio.sleep(6)
    assert (desk.revivals, receiver.problems()) == ([], [("messages_elsewhere", sender.name)])

    received = []
    await receiver.agent(9, handler=lambda message: received.append(message.payload))
    await asyncio.sleep(2)
    assert received == [b"0", b"1", b"2"]
    assert (desk.revived_by, receiver.problems()) == ({}, [])


@directed
async def test_stopped_node_without_a_journal_delays_no_durable_message(mesh):
    desk = SimulatedMachine(mesh, "desk")
    await strand(mesh, desk)
    program = await start(mesh, desk)
    received = []
    await program.agent(9, handler=received.append)
    await program.call(program.network.send, 9, b"order", durable=True)
    await mesh.until(lambda: received, 1)


@directed
async def test_backlog_is_loaded_only_when_its_receiver_is_present(mesh):
    desk = SimulatedMachine(mesh, "desk")
    first = await start(mesh, desk)
    sender = await start(mesh, desk)
    await first.stop()
    await sender.put("plan", b"done")
    await sender.call(sender.network.send, 9, b"order", durable=True)
    await asyncio.sleep(1)
    sender.host.kill()
    receiver = await start(mesh, desk)
    await receiver.get("plan")
    assert desk.revivals == []
    received = []
    await receiver.agent(9, handler=lambda message: received.append(message.payload))
    await asyncio.sleep(2)
    assert received == [b"order"]


@directed
async def test_durable_group_of_a_stopped_program_gets_the_first_event(mesh):
    def subscribe(program):
        return program.call(lambda: program.network.topic("orders", str).subscribe(queue="billing", durable=True))

    desk = SimulatedMachine(mesh, "desk")
    billing = await start(mesh, desk, "desk/billing")
    await subscribe(billing)
    await billing.stop()
    shop = await start(mesh, desk)
    await shop.call(lambda: shop.network.topic("orders", str).publish("tea", durable=True))
    await shop.stop()
    billing = await start(mesh, desk, "desk/billing")
    orders = await subscribe(billing)
    assert (await billing.call(orders.receive, 10)).value == "tea"


@pytest.mark.parametrize("recall_ms", range(0, 300, 40))
@pytest.mark.parametrize("programs", [2, 3])
@directed
async def test_first_reads_wait_for_a_program_that_takes_its_name_during_the_merges(mesh, programs, recall_ms):
    desk = SimulatedMachine(mesh, "desk")
    *others, last = [await start(mesh, desk) for _ in range(programs)]
    await last.put("plan", b"open")
    await asyncio.sleep(2)
    for program in others:
        await program.stop()
    await last.put("plan", b"done")
    await last.stop()

    async def start_and_read():
        return await (await start(mesh, desk)).get("plan")

    async def take_name_slowly():
        await asyncio.sleep(recall_ms / 1000)
        desk.recalled.add(last.name)
        await asyncio.sleep(0.5)
        desk.recalled.remove(last.name)
        return await start_and_read()

    reads = [start_and_read() for _ in others]
    assert await asyncio.gather(*reads, take_name_slowly()) == [b"done"] * programs


@directed
async def test_suspended_peer_delays_a_start_by_three_seconds_and_the_first_read_only_once(mesh):
    desk = SimulatedMachine(mesh, "desk")
    writer = await start(mesh, desk, "desk/writer")
    suspended = await start(mesh, desk, "desk/busy")
    await asyncio.sleep(1)
    suspended.host.pause()
    await writer.put("plan", b"done")
    await writer.stop()
    began = mesh.now
    program = await start(mesh, desk)
    assert 3 <= mesh.now - began < 3.5
    assert await program.get("plan") == b"done"
    assert mesh.now - began < SLOW_PEER_TIMEOUT_S + 2
    suspended.host.kill()


@directed
async def test_state_of_a_killed_program_does_not_wait_for_its_resume_window(mesh):
    desk = SimulatedMachine(mesh, "desk")
    reader = await start(mesh, desk)
    writer = await start(mesh, desk)
    await writer.agent(7)
    await writer.put("plan", b"open")
    await asyncio.sleep(1)
    with mesh.partition(writer.name):
        await writer.put("plan", b"done")
        await asyncio.sleep(8)
        writer.host.kill()
        await asyncio.sleep(5)
    assert (await reader.get("plan"), revived(desk)) == (b"done", [])


class SlowEpochTracker(EpochTracker):
    """Delays the opening of the store of desk/2."""

    def __init__(self, strong, channel, own, *others):
        super().__init__(strong, channel, own, *others)
        self.delays_s = iter([0.9] if own == "desk/2" else [])

    async def wait_for_lookup(self):
        await asyncio.sleep(next(self.delays_s, 0))
        await super().wait_for_lookup()


class LateEpochTracker(EpochTracker):
    """Lets desk/2 read the epoch only after its store has stopped waiting for that, and has guessed a placement."""

    def __init__(self, strong, channel, own, *others):
        super().__init__(strong, channel, own, *others)
        self.delay_s = 1.3 if own == "desk/2" else 0

    async def follow_epochs(self):
        await asyncio.sleep(self.delay_s)
        await super().follow_epochs()


class InformedSiblingEpochTracker(LateEpochTracker):
    """Also keeps desk/3 from guessing, so that it passes its state only to the real replicas."""

    def __init__(self, strong, channel, own, *others):
        super().__init__(strong, channel, own, *others)
        self.is_informed = own == "desk/3"
        self.delay_s = 1.8 if own == "desk/2" else 0

    async def wait_for_lookup(self):
        await (self.wait_for(1) if self.is_informed else super().wait_for_lookup())


async def first_reads_of_two_programs(mesh, monkeypatch, tracker, pause_s):
    """Both start with an old copy, and only a sibling that starts with them has the latest value."""
    desk, lamp = SimulatedMachine(mesh, "desk"), SimulatedMachine(mesh, "lamp")
    *readers, last, peer = [await start(mesh, machine) for machine in (desk, desk, desk, lamp)]
    await last.put("owner", b"desk", QUORUM)
    # A guessed placement misses the replica of only some shards.
    keys = [f"plan-{number}" for number in range(12)]
    for key in keys:
        await last.put(key, b"open")
        for program in readers:
            await program.get(key)
    await asyncio.sleep(4)
    for program in *readers, peer:
        await program.stop()
    for key in keys:
        await last.put(key, b"done")
    await last.stop()
    await start(mesh, lamp)

    async def read(after_s):
        await asyncio.sleep(after_s)
        reader = await start(mesh, desk)
        return set(await asyncio.gather(*map(reader.get, keys)))

    monkeypatch.setattr("zmesh.state.weak.store.EpochTracker", tracker)
    *values, _ = await asyncio.gather(read(0), read(pause_s), start(mesh, desk, last.name))
    return values


@pytest.mark.parametrize("pause_s", [0, 0.02, 0.1])
@pytest.mark.usefixtures("without_notices")
@directed
async def test_first_read_is_right_if_the_hand_over_ends_before_the_store_is_open(mesh, monkeypatch, pause_s):
    assert await first_reads_of_two_programs(mesh, monkeypatch, SlowEpochTracker, pause_s) == [{b"done"}] * 2


@pytest.mark.usefixtures("without_notices")
@directed
async def test_first_read_is_right_if_a_sibling_knows_the_epoch_first(mesh, monkeypatch):
    assert await first_reads_of_two_programs(mesh, monkeypatch, InformedSiblingEpochTracker, 0) == [{b"done"}] * 2


class HoldingReplicator(Replicator):
    """Holds the messages of the node desk until ``release``."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.held = []

    def receive(self, node_id, payload):
        if node_id == "desk" and self.held is not None:
            self.held.append(payload)
        else:
            super().receive(node_id, payload)

    def release(self):
        held = self.held
        self.held = None
        for payload in held:
            self.receive("desk", payload)


@pytest.mark.usefixtures("without_notices")
@directed
async def test_first_read_waits_for_a_replica_after_its_merge_of_an_old_copy_is_forgotten(mesh, monkeypatch):
    desk = SimulatedMachine(mesh, "desk")
    replica, *others = [await start(mesh, desk) for _ in range(3)]
    await replica.put("owner", b"desk", QUORUM)
    await replica.put("plan", b"open")
    await asyncio.sleep(3)
    for program in others:
        await program.stop()
    await replica.put("plan", b"done")

    async def lose_write(*_arguments):
        return False

    # No new epoch begins, so desk stays the only replica.
    monkeypatch.setattr(EpochTracker, "write", lose_write)
    monkeypatch.setattr("zmesh.state.weak.store.EpochTracker", LateEpochTracker)
    monkeypatch.setattr("zmesh.state.weak.store.Replicator", HoldingReplicator)
    reader, sibling = await asyncio.gather(start(mesh, desk), start(mesh, desk))
    weak = node_of(reader.network).state_host.weak
    use = weak.use_of("plan")
    reading = asyncio.ensure_future(reader.get("plan"))
    await reader.call(weak.wait_until_machine_has_shared)
    assert list(weak.copies[use.number].synchronised) == [sibling.name]
    sibling.host.kill()
    await mesh.until(lambda: not weak.copies[use.number].synchronised, 5)
    await asyncio.sleep(0.5)
    await reader.call(weak.replicator.release)
    assert await reading == b"done"


ROOMS = range(8)


async def set_all_rooms(network, value):
    for room in ROOMS:
        await network.topic(f"setpoint.{room}", int).publish(value, retain=True)


async def first_values(network):
    """Each topic has its own server, so some of the values come from other machines."""

    async def first_value(room):
        async with network.topic(f"setpoint.{room}", int).subscribe(last_values=True) as events:
            return (await events.receive(5)).value

    return set(await asyncio.gather(*map(first_value, ROOMS)))


@pytest.mark.usefixtures("without_notices")
@directed
async def test_first_retained_value_includes_the_reader_s_own_disk(mesh):
    machines = [SimulatedMachine(mesh, name) for name in ("desk", "lamp", "shed")]
    for value, machine in enumerate(machines):
        alone = await start(mesh, machine)
        await alone.call(set_all_rooms, alone.network, value)
        await asyncio.sleep(3)
        await alone.stop()
        others = [await start(mesh, other) for other in machines if other is not machine]
        await asyncio.sleep(3)
        reader = await start(mesh, machine)
        assert await reader.call(first_values, reader.network) == {value}
        await asyncio.gather(*(program.stop() for program in (reader, *others)))


@pytest.mark.parametrize(("pause_s", "slowness_s"), [(1, 0), (1, 0.005), (0.3, 0.005)])
@pytest.mark.usefixtures("without_notices")
@directed
async def test_first_retained_value_includes_the_disk_of_a_sibling_that_starts_too(mesh, pause_s, slowness_s):
    desk, *others = [SimulatedMachine(mesh, name) for name in ("desk", "lamp", "shed")]
    first, *peers, last = [await start(mesh, machine) for machine in (desk, *others, desk)]
    await first.put("plan", b"open", QUORUM)
    await first.call(set_all_rooms, first.network, 18)
    await asyncio.sleep(8)
    for program in *peers, first:
        await program.stop()
    await last.call(set_all_rooms, last.network, 21)
    await asyncio.sleep(1)
    await last.stop()
    last.host.slow_down(slowness_s)
    for machine in others:
        await start(mesh, machine)
        await asyncio.sleep(pause_s)

    async def read():
        reader = await start(mesh, desk)
        return await reader.call(first_values, reader.network)

    assert await asyncio.gather(*(read() for _ in range(3))) == [{21}] * 3


class OnlyDeskEpochTracker(EpochTracker):
    """Lets only desk read the epoch, and begins no new one. All other nodes keep guessing the placement."""

    def __init__(self, strong, channel, own, *others):
        super().__init__(strong, channel, own, *others)
        self.is_desk = own == "desk"

    async def follow_epochs(self):
        await (super().follow_epochs() if self.is_desk else asyncio.Event().wait())

    async def write(self, *_arguments):
        return False


@pytest.mark.parametrize("delay_s", [0.5, 0.8])
@pytest.mark.usefixtures("without_notices")
@directed
async def test_first_retained_value_is_right_while_its_server_guesses_the_placement(mesh, monkeypatch, delay_s):
    """The reader is the only replica, so it reads at once. The servers have its digests, but not yet its writes."""

    class LateReplicator(Replicator):
        def receive(self, node_id, payload):
            asyncio.get_running_loop().call_later(delay_s, super().receive, node_id, payload)

    desk, lamp, shed = [SimulatedMachine(mesh, name) for name in ("desk", "lamp", "shed")]
    writer, *peers = [await start(mesh, machine) for machine in (desk, lamp, shed)]
    await writer.put("plan", b"open", QUORUM)
    await writer.call(set_all_rooms, writer.network, 18)
    await asyncio.sleep(1)
    for program in peers:
        await program.stop()
        await asyncio.sleep(1)
    await writer.call(set_all_rooms, writer.network, 21)
    await asyncio.sleep(0.1)
    await writer.stop()
    monkeypatch.setattr("zmesh.state.weak.store.EpochTracker", OnlyDeskEpochTracker)
    for machine in lamp, shed:
        await start(mesh, machine)
        await asyncio.sleep(3)
    monkeypatch.setattr("zmesh.state.weak.store.Replicator", LateReplicator)
    reader = await start(mesh, desk)
    assert await reader.call(first_values, reader.network) == {21}


POLICY = """
[servers]
nodes = ["desk"]
may.do = "everything"

[lamps]
nodes = ["lamp"]
may.read = ["lamps/>"]
may.write = ["lamps/%s"]
"""


@pytest.mark.parametrize("keeps_right", [True, False])
@directed
async def test_merged_writes_have_only_the_rights_of_their_machine(mesh, keeps_right):
    server = await start(mesh, SimulatedMachine(mesh, "desk"))
    lamp = SimulatedMachine(mesh, "lamp")
    first = await start(mesh, lamp)
    writer = await start(mesh, lamp, "lamp/writer")
    await asyncio.sleep(1)
    await server.call(server.network.apply_policy, POLICY % ">")
    await first.stop()
    with mesh.partition("lamp/writer"):
        await asyncio.sleep(8)
        await writer.put("lamps/colour", b"red")
        await writer.stop()
    if not keeps_right:
        await server.call(server.network.apply_policy, POLICY % "brightness")
        await asyncio.sleep(25)  # A former replica may hand over any write for 30 s.
    for _ in range(2):
        began = mesh.now
        reader = await start(mesh, lamp)
        assert mesh.now - began < 2
        assert await server.get("lamps/colour") == (b"red" if keeps_right else None)
        await reader.stop()


class RunCounter(dict):
    """Replaces ``SimulatedMachine.revived_by``, and notes how many nodes have been revived at the same time."""

    peak = 0

    def __setitem__(self, name, host):
        super().__setitem__(name, host)
        self.peak = max(self.peak, len(self))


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


@directed
async def test_stopped_node_frees_its_copies_without_the_garbage_collector(mesh):
    desk = SimulatedMachine(mesh, "desk")
    program = await start(mesh, desk)
    await program.put("plan", b"done")
    copies = node_of(program.network).state_host.weak.copies
    assert copies
    await program.stop()
    assert not copies
