"""Whoever gets a message reads what its sender had written, although the write is replicated only later."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import count, islice

import pytest

from tests.state.simulated.test_lost_writes import postpone_commits
from tests.support.directed import DirectedMesh, DirectedNode, directed, ephemeral, holding_back, serve
from tests.support.meshes import SimulatedMesh, simulated
from tests.support.real_meshes import near_size, node_of
from zmesh import AgentMessage, ConsistencyLevel, MessagePriority, MinorityPartition
from zmesh.state.notices import STORED_BYTES
from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.crdt import DOTS_SKIPPED_AFTER_ROLLBACK, shard_of
from zmesh.state.protocol.notice_table import MAX_KEYS, MAX_WRITERS, NOTICE_S
from zmesh.testing import Rule
from zmesh.testing.environment.data_plane import DataFrame
from zmesh.testing.environment.machine import SimulatedMachine

READER = 2
directed_for_minutes = partial(directed, longest_s=300)


def keys_beside(key: str, number: int) -> list[str]:
    """Other keys of the same shard."""
    candidates = (f"other/{suffix}" for suffix in count())
    return list(islice((each for each in candidates if shard_of(each) == shard_of(key)), number))


def put(node: DirectedNode, value: str, key: str = "route") -> asyncio.Future:
    return node.call(lambda: node.network.state.key(key, str).put(value))


def get(node: DirectedNode, key: str = "route", **options) -> asyncio.Future:
    return node.call(lambda: node.network.state.key(key, str, **options).get())


def slow_down(node: DirectedNode) -> asyncio.Future:
    """Keep the node's next writes from being committed, and so replicated, for a while."""
    return node.call(postpone_commits, node_of(node.network).state_host.weak.committer)


def ask(node: DirectedNode, agent_id: int = READER) -> asyncio.Future:
    return node.call(node.network.request, agent_id, b"")


class Reader:
    """An agent that reads the route for each message."""

    def __init__(self, node: DirectedNode) -> None:
        self.node = node
        self.routes: list[str | None] = []

    async def start(self, agent_id: int = READER) -> Reader:
        self.agent = await self.node.agent(agent_id, handler=self.read)
        return self

    async def read(self, _message: object = None) -> None:
        self.routes.append(await self.node.network.state.key("route", str).get())


async def with_old_route(writer: DirectedNode, *readers: DirectedNode) -> None:
    """Give all nodes a copy, so that none fetches a newer one at its next read."""
    await put(writer, "old")
    await asyncio.sleep(2)
    for reader in readers:
        assert await get(reader) == "old"
    await asyncio.sleep(1)


async def told_of_new_route(mesh: DirectedMesh) -> tuple[DirectedNode, DirectedNode]:
    """Return a writer, and a reader that has got a message from it, but not yet the write before that message."""
    reader = await mesh.node("reader")
    writer = await mesh.node("writer")
    await reader.agent(READER, handler=lambda _: b"")
    await with_old_route(writer, reader)
    await slow_down(writer)
    await put(writer, "new")
    await ask(writer)
    return writer, reader


# -- the ways of a message ---------------------------------------------------------------------------------------------

WAYS = {
    "message": lambda agent: agent.send(READER, b""),
    "urgent message": lambda agent: agent.send(READER, b"", priority=MessagePriority.CRITICAL),
    "large message": lambda agent: agent.send(READER, bytes(2_000_000)),
    "durable message": lambda agent: agent.send(READER, b"", durable=True),
    "broadcast": lambda agent: agent.broadcast(b""),
    "event": lambda agent: agent.publish("news", b""),
    "urgent event": lambda agent: agent.publish("news", b"", priority=MessagePriority.HIGH),
    "large event": lambda agent: agent.publish("news", bytes(2_000_000)),
    "queue group": lambda agent: agent.publish("orders", b""),
    "newest event": lambda agent: agent.publish("position", b""),
}


@pytest.mark.parametrize("has_disk", [True, False])
@directed
async def test_receiver_reads_what_the_sender_had_written(mesh: DirectedMesh, has_disk: bool) -> None:
    await mesh.node("replica")
    writer = await mesh.node("writer", client=not has_disk)
    reader = await Reader(await mesh.node("reader", client=not has_disk)).start()
    await reader.node.call(reader.agent.join_group, "news")
    await reader.node.call(reader.agent.join_group, "orders", queue="packers")
    await reader.node.call(reader.agent.join_group, "position", newest=True)
    sender = await writer.agent()
    await with_old_route(writer, reader.node)

    async def write_and_tell(way: str) -> None:
        await writer.network.state.key("route", str).put(way)
        await WAYS[way](sender)

    ways = [way for way in WAYS if has_disk or way != "durable message"] * 2
    for way in ways:
        await slow_down(writer)
        await writer.call(write_and_tell, way)
        await asyncio.sleep(0.5)
    assert reader.routes == ways


@pytest.mark.parametrize("way", ["message", "urgent message", "event", "urgent event", "queue group"])
@directed
async def test_burst_of_writes_and_messages_shares_its_notices(mesh: DirectedMesh, way: str) -> None:
    writer = await mesh.node("writer")
    reader = await mesh.node("reader")
    store = node_of(reader.network).state_host.weak
    keys = [f"step/{number}" for number in range(20)]
    unhandled = list(keys)

    def handle(_message: object) -> None:
        key = unhandled[0]
        assert store.noticed_writes.is_any_required(store.use_of(key), key)
        unhandled.remove(key)

    receiver = await reader.agent(READER, handler=handle)
    await reader.call(receiver.join_group, "news")
    await reader.call(receiver.join_group, "orders", queue="packers")
    sender = await writer.agent()

    async def write_and_tell(tell) -> None:
        for key in keys:
            await writer.network.state.put(key, b"")
            await tell(sender)

    await writer.call(writer.network.state.keys)
    await asyncio.sleep(1)
    await slow_down(writer)
    records_before = writer.statistics.messages_sent
    await writer.call(write_and_tell, WAYS[way])
    await mesh.until(lambda: not unhandled, 0.1)
    if way == "message":
        assert writer.statistics.messages_sent - records_before < 1.5 * len(keys)


@directed
async def test_receipt_of_a_queued_event_is_not_that_of_its_notices(mesh: DirectedMesh) -> None:
    writer = await mesh.node("writer")
    reader = await mesh.node("reader")
    handled = []

    async def handle_slowly(message: AgentMessage) -> None:
        await asyncio.sleep(1)
        handled.append(message.payload)

    member = await reader.agent(handler=handle_slowly)
    await reader.call(member.join_group, "orders", queue="packers")
    sender = await writer.agent()

    async def publish_orders() -> None:
        for number in range(20):
            if number == 19:  # By now, the burst takes the fast path.
                await writer.network.state.put("route", b"")
            receipt = await sender.publish("orders", b"")
        await receipt.handled()
        assert len(handled) == 20

    await with_old_route(writer)
    await writer.call(sender.publish, "orders", b"")
    await asyncio.sleep(2)
    handled.clear()
    await writer.call(publish_orders)


@directed
async def test_caller_reads_what_was_written_before_a_reply_or_an_item(mesh: DirectedMesh) -> None:
    caller = await mesh.node("caller")
    server = await mesh.node("server")
    await with_old_route(server, caller)

    async def plan(route: str) -> str:
        postpone_commits(node_of(server.network).state_host.weak.committer)
        await server.network.state.key("route", str).put(route)
        return route

    async def plan_each(routes: list[str]):
        for route in routes:
            yield await plan(route)
            await asyncio.sleep(1)

    async def call_and_read() -> list[str]:
        route = caller.network.state.key("route", str)
        await caller.network.remote(plan)("north")
        found = [await route.get()]
        await asyncio.sleep(1)
        return found + [await route.get() async for _ in caller.network.remote(plan_each)(["east", "west"])]

    await serve(server, plan)
    await serve(server, plan_each)
    await asyncio.sleep(1)
    assert await caller.call(call_and_read) == ["north", "east", "west"]


@pytest.mark.parametrize("priority", [MessagePriority.NORMAL, MessagePriority.CRITICAL])
@directed
async def test_no_event_overtakes_the_notices_on_a_slow_link(mesh: DirectedMesh, priority: MessagePriority) -> None:
    writer = await mesh.node("writer")
    reader = await Reader(await mesh.node("reader")).start()
    await reader.node.call(reader.agent.join_group, "news")
    sender = await writer.agent()
    await with_old_route(writer, reader.node)
    await writer.call(sender.publish, "news", b"")
    await asyncio.sleep(1)
    with holding_back(reader.node, lambda _sender, message: isinstance(message, DataFrame)):
        await put(writer, "new")
        for each in (MessagePriority.NORMAL, priority, priority):
            await writer.call(sender.publish, "news", b"", priority=each)
            await asyncio.sleep(0.01)
    await asyncio.sleep(1)
    assert reader.routes == ["old", "new", "new", "new"]


@directed
async def test_event_does_not_overtake_notices_that_were_lost_with_a_connection(mesh: DirectedMesh) -> None:
    writer = await mesh.node("writer")
    reader = await Reader(await mesh.node("reader")).start()
    await reader.node.call(reader.agent.join_group, "news")
    sender = await writer.agent()
    await with_old_route(writer, reader.node)
    await writer.call(sender.publish, "news", b"")
    await asyncio.sleep(1)
    await slow_down(writer)
    await put(writer, "new")
    with holding_back(reader.node, lambda _sender, message: b"writer~" in b"".join(getattr(message, "parts", ()))):
        await writer.call(sender.publish, "news", b"")
        await asyncio.sleep(0.1)
    await asyncio.sleep(2)
    assert reader.routes == ["old", "new"]


@directed
async def test_later_notices_do_not_delay_an_event(mesh: DirectedMesh) -> None:
    writer = await mesh.node("writer")
    reader = await mesh.node("reader")
    events = []
    await reader.agent(READER, handler=lambda _: None)
    subscriber = await reader.agent(handler=events.append)
    await reader.call(subscriber.join_group, "news")
    sender = await writer.agent()
    await with_old_route(writer, reader)

    async def publish_and_send() -> None:
        await writer.network.state.put("route", b"north")
        await sender.publish("news", b"")
        node_of(writer.network).agent_manager.groups.publisher.flush()
        await writer.network.state.put("route", b"south")
        await sender.send(READER, b"")

    await writer.call(publish_and_send)
    await mesh.until(lambda: events, 0.005)


@pytest.mark.usefixtures("single_ring")
@simulated
async def test_broadcast_takes_its_notices_along_the_trees(mesh: SimulatedMesh, monkeypatch) -> None:
    near_size(monkeypatch, 1)
    writer, *others = [await mesh.node(f"n{number}") for number in range(6)]
    agents = [await node.register_agent() for node in others]
    sender = await writer.register_agent()
    for route in (b"north", b"south"):
        await asyncio.sleep(2)
        postpone_commits(node_of(writer).state_host.weak.committer)
        await writer.state.put("route", route)
        await sender.broadcast(b"")
        await asyncio.gather(*map(anext, agents))
        found = await asyncio.gather(*(node.state.get("route") for node in others))
        assert [state.data for state in found] == [route] * len(others)


@directed
async def test_retained_event_has_its_notices_on_every_replica(mesh: DirectedMesh) -> None:
    replicas = [await mesh.node(name) for name in ("a", "b", "c")]
    writer = await mesh.node("writer", client=True)
    await with_old_route(writer, *replicas)
    await writer.call(lambda: writer.network.topic("plans", str).publish("old", retain=True))
    await asyncio.sleep(1)
    await slow_down(writer)
    await put(writer, "new")
    await writer.call(lambda: writer.network.topic("plans", str).publish("new", retain=True))
    await asyncio.sleep(0.05)
    assert await asyncio.gather(*map(get, replicas)) == ["new"] * 3


@pytest.mark.parametrize("has_rights", [True, False])
@directed
async def test_notices_pass_through_a_node_that_uses_no_state(mesh: DirectedMesh, has_rights: bool) -> None:
    writer = await mesh.node("writer")
    reader = await Reader(await mesh.node("reader")).start()
    middle = await mesh.node("middle", client=True)

    async def pass_on(_message: object) -> bytes:
        await middle.network.send(READER, b"")
        return b""

    await middle.agent(3, handler=pass_on)
    if not has_rights:
        policy = b"""
            [servers]
            nodes = ["writer", "reader"]
            may.do = "everything"
            [couriers]
            nodes = ["middle"]
            may.send-to = ["everyone"]
        """
        await writer.call(writer.network.apply_policy, policy)
    await with_old_route(writer, reader.node)
    await slow_down(writer)
    await put(writer, "new")
    await ask(writer, 3)
    await mesh.until(lambda: reader.routes, 1)
    assert reader.routes == ["new"]
    middle_host = node_of(middle.network).state_host
    assert not middle_host.weak.is_in_use
    assert middle_host.weak.noticed_writes.is_any_required(middle_host.weak.use_of("route"), "route") is has_rights


# -- the ways of reading -----------------------------------------------------------------------------------------------


async def first(values):
    async for value in values:
        return value
    raise AssertionError


READS = {
    "causal": (lambda state: state.key("route", str, consistency=ConsistencyLevel.CAUSAL).get(), "new"),
    "quorum": (lambda state: state.key("route", str, consistency=ConsistencyLevel.QUORUM).get(), "new"),
    "watch": (lambda state: first(state.key("route", str).watch()), "new"),
    "keys": (lambda state: state.keys("visit"), ["visitors", "visits"]),
    "prefix watch": (lambda state: first(state.watch("visit")), "visitors"),
    "counter": (lambda state: state.counter("visits").value(), 2),
    "set": (lambda state: state.set("visitors").value(), ["ada"]),
    "deleted": (lambda state: state.get("abandoned"), None),
}


@pytest.mark.parametrize("read", READS)
@directed
async def test_every_kind_of_read_waits(mesh: DirectedMesh, read: str) -> None:
    reader = await mesh.node("reader")
    writer = await mesh.node("writer")
    await reader.agent(READER, handler=lambda _: b"")
    await put(writer, "plan", "abandoned")
    await with_old_route(writer, reader)
    for node in (reader, writer):
        await node.call(node.network.state.keys)

    async def write() -> None:
        state = writer.network.state
        await state.key("route", str).put("new")
        await state.counter("visits").add()
        await state.counter("visits").add()
        await state.set("visitors").add("ada")
        await state.delete("abandoned")

    await slow_down(writer)
    await writer.call(write)
    await ask(writer)
    perform, expected = READS[read]
    assert await reader.call(lambda: perform(reader.network.state)) == expected


@directed
async def test_document_opens_with_the_changes_of_the_sender(mesh: DirectedMesh) -> None:
    pycrdt = pytest.importorskip("pycrdt")
    reader = await mesh.node("reader")
    writer = await mesh.node("writer")
    await reader.agent(READER, handler=lambda _: b"")

    async def append(node: DirectedNode, addition: str) -> str:
        async with node.network.state.document("notes") as doc:
            text = doc.get("text", type=pycrdt.Text)
            text += addition
            return str(text)

    await writer.call(append, writer, "a")
    await asyncio.sleep(1)
    await reader.call(append, reader, "b")
    await asyncio.sleep(1)
    await slow_down(writer)
    await writer.call(append, writer, "c")
    await ask(writer)
    assert await reader.call(append, reader, "d") == "abcd"


@directed
async def test_write_is_awaited_although_many_keys_were_written_after_it(mesh: DirectedMesh) -> None:
    writer, reader = await told_of_new_route(mesh)
    for key in keys_beside("route", 2 * MAX_KEYS):
        await put(writer, "", key)
    await ask(writer)
    assert await get(reader) == "new"


# -- lost writers, and clocks ------------------------------------------------------------------------------------------


@directed_for_minutes
async def test_lost_writer_affects_only_its_own_keys_and_only_for_30_s(mesh: DirectedMesh) -> None:
    _, reader = await told_of_new_route(mesh)
    mesh.kill("writer")
    written_at = mesh.now
    for key in keys_beside("route", 3):
        assert await get(reader, key) is None
        await put(reader, "", key)
    assert mesh.now - written_at < 0.1
    for access in (get(reader), reader.call(reader.network.state.delete, "route")):
        with pytest.raises(MinorityPartition, match=r"'route' was written by writer.*start or reconnect"):
            await access
    assert "route" in await reader.call(reader.network.state.keys)
    await asyncio.sleep(written_at + NOTICE_S - 6 - mesh.now)
    with pytest.raises(MinorityPartition):
        await get(reader)
    await asyncio.sleep(1.5)
    assert await get(reader) == "old"


@pytest.mark.parametrize(("keeps_disk", "expected"), [(True, "new"), (False, "old")])
@directed
async def test_read_succeeds_as_soon_as_the_writer_is_back_with_or_without_its_write(mesh, keeps_disk, expected):
    writer, reader = await told_of_new_route(mesh)
    writer.host.kill()
    if not keeps_disk:
        writer.host.restore_disk({})
    await writer.start()
    assert await get(reader) == expected


@pytest.mark.parametrize(
    ("delay_s", "options", "fails_after_s"),
    [(8, {}, None), (25, {}, None), (8, {"timeout_s": 5.0}, 5), (40, {}, NOTICE_S)],
)
@directed_for_minutes
async def test_default_read_waits_up_to_30_s_for_a_writer_that_is_only_slow(mesh, delay_s, options, fails_after_s):
    _, reader = await told_of_new_route(mesh)
    began_at = mesh.now
    with holding_back(reader, lambda _, message: isinstance(message, DataFrame)):
        read = get(reader, **options)
        await asyncio.wait([read], timeout=delay_s)
        waited_s = mesh.now - began_at
    if fails_after_s is None:
        assert await read == "new"
    else:
        with pytest.raises(MinorityPartition, match=f"within {fails_after_s:g} s: that node is up"):
            await read
    assert waited_s == pytest.approx(fails_after_s or delay_s, abs=0.1)


@directed
async def test_write_that_waits_for_a_slow_disk_is_not_taken_for_lost(mesh):
    writer, reader = await told_of_new_route(mesh)
    writer.host.disk.conditions.sync_s = 8.0
    with pytest.raises(MinorityPartition):
        await get(reader)


@directed_for_minutes
async def test_watch_outlasts_a_lost_write(mesh: DirectedMesh) -> None:
    writer, reader = await told_of_new_route(mesh)
    values = []

    async def watch() -> None:
        async for value in reader.network.state.key("route", str).watch():
            values.append(value)

    watching = reader.call(watch)
    await asyncio.sleep(1)
    await slow_down(writer)
    await put(writer, "lost")
    await ask(writer)
    mesh.kill("writer")
    await put(reader, "detour")
    await mesh.until(lambda: values == ["new", "detour"], NOTICE_S + 5)
    assert not watching.done()


@pytest.mark.parametrize("is_cut_off", [False, True])
@pytest.mark.parametrize("ahead_s", [0, 30, 86_400])
@directed
async def test_later_write_wins_whatever_the_clocks_say(mesh: DirectedMesh, ahead_s: int, is_cut_off: bool) -> None:
    later = await mesh.node("later")
    earlier = await mesh.node("earlier")
    await later.agent(READER, handler=lambda _: b"")
    earlier.host.clock.step_wall(ahead_s)

    async def write(node: DirectedNode) -> None:
        await node.network.state.key("route", str).put(node.name)
        await node.network.state.map("routes").set("truck", node.name)

    async def read(node: DirectedNode) -> list[str]:
        return [await node.network.state.key("route", str).get(), await node.network.state.map("routes").get("truck")]

    await with_old_route(later, earlier)
    await asyncio.gather(later.call(read, later), earlier.call(read, earlier))
    await slow_down(earlier)
    await earlier.call(write, earlier)
    await ask(earlier)
    with mesh.rules(Rule(sources=("earlier",), clog=is_cut_off)):
        began_at = mesh.now
        await later.call(write, later)
        assert mesh.now - began_at < 2.1
    await asyncio.sleep(3)
    for node in (earlier, later):
        assert await node.call(read, node) == ["later", "later"]


# -- messages that arrive much later -----------------------------------------------------------------------------------


@pytest.mark.parametrize("is_killed", [False, True])
@directed_for_minutes
async def test_durable_message_follows_a_write_from_an_outage(mesh: DirectedMesh, is_killed: bool) -> None:
    reader = await Reader(await mesh.node("reader")).start()
    writer = await mesh.node("writer")
    await with_old_route(writer, reader.node)
    with mesh.partition("writer"):
        await put(writer, "new")
        await writer.call(writer.network.send, READER, b"", durable=True)
        await asyncio.sleep(2 * NOTICE_S)
        if is_killed:
            mesh.kill("writer")
    if is_killed:
        await writer.start()
    await mesh.until(lambda: reader.routes, 60)
    assert reader.routes == ["new"]


@directed_for_minutes
async def test_durable_message_follows_the_writes_of_a_stopped_program(mesh: DirectedMesh) -> None:
    reader = await Reader(await mesh.node("reader")).start()
    desk = SimulatedMachine(mesh, "desk")
    first_program = await DirectedNode(mesh, "").start_on(desk)
    writer = await DirectedNode(mesh, "").start_on(desk)
    await with_old_route(writer, reader.node)
    await first_program.leave()
    first_program.host.kill()
    with mesh.partition(writer.name):
        await put(writer, "new")
        await writer.call(writer.network.send, READER, b"", durable=True)
        await asyncio.sleep(1)
        writer.host.kill()
    sibling = await DirectedNode(mesh, "").start_on(desk)
    assert sibling.name != writer.name
    await mesh.until(lambda: reader.routes, 60)
    assert reader.routes == ["new"]


@directed
async def test_durable_message_of_an_ephemeral_node_follows_its_writes(mesh: DirectedMesh) -> None:
    await mesh.node("server")
    reader = await Reader(await ephemeral(mesh, "reader")).start()
    writer = await ephemeral(mesh)
    await with_old_route(writer, reader.node)
    with mesh.rules(Rule(sources=("web",), targets=("reader",), clog=True)):
        await slow_down(writer)
        await put(writer, "new")
        await writer.call(writer.network.send, READER, b"", durable=True)
        await mesh.until(lambda: reader.routes, 2)
    assert reader.routes == ["new"]


@pytest.mark.parametrize("age_s", [-86_400, 0, 20, 86_400])
@directed
async def test_stored_notices_count_whatever_the_clocks_say(mesh: DirectedMesh, age_s: int) -> None:
    reader = await mesh.node("reader")
    writer = await mesh.node("writer")
    export = node_of(writer.network).state_host.notices.export
    adopt = node_of(reader.network).state_host.notices.adopt
    assert await writer.call(export) == b""
    await with_old_route(writer, reader)
    await slow_down(writer)
    for number in range(500):
        await put(writer, "", f"other/{number}")
    await put(writer, "new")
    stored = await writer.call(export)
    assert len(stored) <= STORED_BYTES
    reader.host.clock.step_wall(age_s)
    await reader.call(adopt, stored[:-1])
    await reader.call(adopt, stored)
    assert await get(reader) == "new"


@pytest.mark.parametrize("skipped", [1, 57, DOTS_SKIPPED_AFTER_ROLLBACK])
@pytest.mark.parametrize("earlier_writes", [0, 3])
@directed
async def test_counters_that_a_writer_has_skipped_are_not_awaited(mesh, earlier_writes, skipped):
    """A disk skips counters after a rollback. One that 0.11 has restored began its new id with the old counters."""
    reader = await mesh.node("reader")
    writer = await mesh.node("writer")
    await reader.agent(READER, handler=lambda _: b"")
    weak = node_of(writer.network).state_host.weak
    for _ in range(earlier_writes):
        await writer.call(writer.network.state.counter("visits").add)
    for node in (writer, reader):
        await node.call(node.network.state.counter("visits").value)
    await asyncio.sleep(2)
    shard = weak.use_of("visits").shard
    shard.continue_as(Dot(shard.replica_id, shard.last_counter + skipped))
    for total in range(earlier_writes + 1, earlier_writes + 4):
        await slow_down(writer)
        await writer.call(writer.network.state.counter("visits").add)
        await ask(writer)
        assert await reader.call(reader.network.state.counter("visits").value) == total


# -- many writers ------------------------------------------------------------------------------------------------------


@directed
async def test_reader_gets_the_writes_of_more_writers_than_a_message_names(mesh: DirectedMesh) -> None:
    collector = await mesh.node("collector")
    reader = await mesh.node("reader")
    await collector.agent(3, handler=lambda _: b"")
    await reader.agent(READER, handler=lambda _: b"")
    workers = [await mesh.node(f"worker{number}", client=True) for number in range(MAX_WRITERS + 2)]

    async def report(worker: DirectedNode, result: str) -> None:
        await slow_down(worker)
        await put(worker, result, worker.name)
        await ask(worker, 3)

    for result in ("old", "new"):
        await asyncio.sleep(1)
        await asyncio.gather(*(report(worker, result) for worker in workers))
        await ask(collector)
        assert await asyncio.gather(*(get(reader, worker.name) for worker in workers)) == [result] * len(workers)


@directed
async def test_renewed_leases_bring_no_notices(mesh):
    """A leader would otherwise sort the notices of all writers for each of hundreds of idle clients."""
    leader = await mesh.node("leader")
    await leader.call(lambda: leader.network.state.strong("founded").put(b""))
    holder = await mesh.node("holder", client=True)
    await holder.call(lambda: holder.network.coordinator.lock("door", ttl_s=3).acquire())
    await asyncio.sleep(2)
    notices = node_of(holder.network).write_notices.table
    await put(leader, "new")
    await asyncio.sleep(10)
    assert notices.version == 0
