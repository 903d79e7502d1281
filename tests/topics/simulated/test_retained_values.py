"""The retained values of typed topics, between simulated nodes."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import permutations

import pytest

import zmesh
from tests.support.directed import directed
from tests.support.meshes import simulated
from tests.support.real_meshes import node_of, until
from zmesh.frontend.topics import join_topic, observing
from zmesh.state.channel import Service
from zmesh.testing import inspect_node
from zmesh.topics.backend import SubscribeOptions
from zmesh.topics.retained.messages import ReadValues, RetainedValue, ServerReply, WriteValues, shard_of_topic

HUB = b'[hubs]\nnodes = ["a"]\nmay.do = "everything"\n'
TOPICS_ONLY = b'[everyone]\nmay.administer = true\nmay.publish = ["open"]\nmay.subscribe = ["open"]\n'
# In this time, a subscriber polls the store at least twice.
QUIET_S = 7.0


async def received(events, quiet_s=QUIET_S):
    found = []
    while True:
        try:
            found.append(await events.receive(quiet_s))
        except zmesh.RequestTimeout:
            return found


async def retained(network, pattern, quiet_s=QUIET_S, **options):
    async with network.topic(pattern).subscribe(last_values=True, **options) as events:
        return [event.value for event in await received(events, quiet_s)]


def topics_of_losses(network):
    return sorted(loss.message_id.split(":")[2].removeprefix("g") for loss in network.losses())


def limits(network):
    return [problem.reason for problem in node_of(network).problems() if problem.kind == "retained_limit"]


@directed
async def test_subscriber_gets_the_value_from_a_server_that_answers_after_the_first_timeout(mesh):
    server = await mesh.node("server")
    script = await mesh.node("script", client=True)
    await script.call(lambda: script.network.topic("setpoint").publish(18, retain=True))
    await script.leave()
    robot = await mesh.node("robot", client=True)
    await asyncio.sleep(3.0)
    channel = await server.call(lambda: node_of(server.network).state_host.channel)
    send = channel.send
    channel.send = lambda *message, **options: server.host.after(4.0, partial(send, *message, **options))
    assert await robot.call(retained, robot.network, "setpoint", 20.0) == [18]


async def first_value(network, topic):
    async with network.topic(topic).subscribe(last_values=True) as events:
        return (await events.receive(QUIET_S)).value


async def server_and_reader(mesh):
    """The value 18 is stored, and only the first of the two nodes serves it."""
    server = await mesh.node("desk")
    reader = await mesh.node("desk/2")
    await reader.call(lambda: reader.network.state.counter("visits").add())
    script = await mesh.node("script", client=True)
    await script.call(lambda: script.network.topic("setpoint").publish(18, retain=True))
    await script.leave()
    await asyncio.sleep(3.0)
    assert await reader.call(first_value, reader.network, "setpoint") == 18
    return server, reader


@pytest.mark.parametrize("lead_s", [0, 0.002, 0.02, 0.2])
@pytest.mark.parametrize("ending", ["kill", "restart", "leave"])
@directed
async def test_first_read_does_not_wait_for_a_server_that_has_ended(mesh, ending, lead_s):
    server, reader = await server_and_reader(mesh)

    async def read():
        await asyncio.sleep(lead_s)
        began_at = mesh.now
        assert await reader.call(first_value, reader.network, "setpoint") == 18
        assert mesh.now - began_at < 1.5

    async def kill():
        server.host.kill()

    endings = {"kill": kill, "restart": server.start, "leave": server.leave}
    await asyncio.gather(endings[ending](), read())


@pytest.mark.parametrize("exit_s", [0.03, 0.3, 1.0])
@directed
async def test_first_value_arrives_soon_after_the_slow_exit_of_the_only_server(mesh, exit_s):
    server, reader = await server_and_reader(mesh)
    await server.call(node_of(server.network).retained.leave, 1.0)
    reading = reader.call(first_value, reader.network, "setpoint")
    await asyncio.sleep(exit_s)
    await server.leave()
    assert await asyncio.wait_for(reading, exit_s + 0.1) == 18


@partial(directed, longest_s=300.0)
async def test_node_that_leaves_stores_its_values_itself_if_their_server_does_not_answer(mesh):
    desk = await mesh.node("desk", preset="patient")
    lamp = await mesh.node("lamp", preset="patient")
    channel = await lamp.call(lambda: node_of(lamp.network).state_host.channel)
    channel.listen(Service.RETAINED, lambda *_: None)
    for number in range(8):
        await desk.call(lambda number=number: desk.network.topic(f"door.{number}").publish(number, retain=True))
    await desk.leave()
    await lamp.leave()
    await desk.start()
    assert sorted(await desk.call(retained, desk.network, "door.*")) == list(range(8))


@pytest.mark.parametrize("newest", [False, True])
@pytest.mark.parametrize("skew_s", [0, 30, -30])
@simulated
async def test_late_subscriber_gets_only_the_newest_value_whatever_the_clocks_say(mesh, newest, skew_s):
    a, b = await mesh.pair()
    c = await mesh.node("c")
    mesh.simulation.host("b").clock.step_wall(skew_s)
    for room, first, second in (("hall", a, b), ("lab", b, a), ("attic", b, c), ("cellar", c, b)):
        await first.topic(f"setpoints.{room}").publish(18, retain=True)
        await asyncio.sleep(1)
        await second.topic(f"setpoints.{room}").publish(22, retain=True)
    await asyncio.sleep(1)
    for node in (a, b, c):
        assert await retained(node, "setpoints.*", newest=newest) == [22] * 4


@simulated
async def test_newest_of_several_values_within_one_millisecond_is_retained(mesh):
    nodes = [await mesh.node(name) for name in "abc"]
    for node in nodes:
        await node.topic("warm.up").publish(0, retain=True)
    for number, order in enumerate(permutations(nodes)):
        await asyncio.sleep(1)
        for value, node in enumerate(order):
            await node.topic(f"levels.{number}").publish(value, retain=True, ttl_s=60 if number % 2 else None)
            await asyncio.sleep(0.0001)
    await asyncio.sleep(1)
    assert await retained(nodes[0], "levels.*") == [2] * 6


@pytest.mark.parametrize("ttl_s", [0.01, 2])
@simulated
async def test_delayed_event_is_followed_by_the_newer_value_even_if_that_has_expired(mesh, ttl_s):
    a, b = await mesh.pair()
    await a.topic("level").publish(0, retain=True)
    async with b.topic("level").subscribe(last_values=True) as events:
        await asyncio.sleep(1)
        with mesh.simulation.partition("a"):
            await a.topic("level").publish(18, retain=True)
            await asyncio.sleep(0.1)
            await b.topic("level").publish(22, retain=True, ttl_s=ttl_s)
            await asyncio.sleep(0.5)
        assert [event.value for event in await received(events, 20)] == [0, 22, 18, 22]
    assert await retained(a, "level") == []


@pytest.mark.parametrize(("outage_s", "expected"), [(40, [22]), (65, [])])
@simulated
async def test_missed_value_corrects_a_subscriber_until_a_minute_after_its_expiry(mesh, outage_s, expected):
    _, valve = await mesh.pair()
    script = await mesh.node("script", client=True)
    async with valve.topic("level").subscribe(last_values=True) as events:
        await script.topic("level").publish(18, retain=True)
        assert (await events.receive(5)).value == 18
        with mesh.simulation.partition("b"):
            await script.topic("level").publish(22, retain=True, ttl_s=1)
            await asyncio.gather(script.leave_network(), asyncio.sleep(outage_s))
        assert [event.value for event in await received(events, 20)] == expected


@simulated
async def test_value_stored_under_a_wrong_clock_does_not_block_later_ones(mesh):
    a, b = await mesh.pair()
    for name in "ab":
        mesh.simulation.host(name).clock.step_wall(50)
    await a.topic("level").publish(1, retain=True)
    await asyncio.sleep(2)
    for name in "ab":
        mesh.simulation.host(name).clock.step_wall(-50)
    await b.topic("level").publish(2, retain=True)
    await asyncio.sleep(1)
    assert await retained(a, "level") == [2]


ROOMS = [f"setpoints.{room}" for room in range(12)]


async def set_all(node, value, **options):
    for room in ROOMS:
        await node.call(node.network.topic(room).publish, value, retain=True, **options)
    await asyncio.sleep(2)


async def set_points(node):
    return await node.call(retained, node.network, "setpoints.*", 1.5)


@pytest.mark.sweep
@pytest.mark.parametrize("skew_s", [180, -180])
@pytest.mark.parametrize(("names", "first"), [("abc", 0), ("abc", -1), ("ac", 0), ("ac", -1)])
@partial(directed, longest_s=300.0)
async def test_values_end_on_the_last_write_when_the_machine_with_the_wrong_clock_fails(mesh, names, first, skew_s):
    nodes = [await mesh.node(name) for name in names]
    mesh.host("c").clock.step_wall(skew_s)
    script = await mesh.node("script", client=True)
    a = nodes[0]
    events = await a.call(a.network.topic("setpoints.*").subscribe, last_values=True)
    await set_all(script, 0)
    await set_all(nodes[first], 18)
    mesh.power_off("c")
    await set_all(script, 22)
    await asyncio.sleep(15)
    assert {event.topic: event.value for event in await a.call(received, events)} == dict.fromkeys(ROOMS, 22)
    assert await set_points(a) == [22] * 12


@pytest.mark.sweep
@pytest.mark.parametrize("skew_s", [180, -180])
@pytest.mark.parametrize("event", ["clock is set", "machine fails", "machine restarts"])
@partial(directed, longest_s=300.0)
async def test_one_wrong_clock_neither_extends_nor_shortens_a_ttl(mesh, event, skew_s):
    a, _, c = [await mesh.node(name) for name in "abc"]
    script = await mesh.node("script", client=True)
    c.host.clock.step_wall(0 if event == "clock is set" else skew_s)
    await set_all(script, 18, ttl_s=30)
    expires_at = mesh.now + 30
    await script.leave()
    if event == "clock is set":
        c.host.clock.step_wall(skew_s)
    elif event == "machine fails":
        mesh.power_off("c")
    else:
        await c.start()
    await asyncio.sleep(15)
    readers = [a] if event == "machine fails" else [a, c]
    assert [await set_points(node) for node in readers] == [[18] * 12] * len(readers)
    await asyncio.sleep(expires_at - mesh.now)
    assert [await set_points(node) for node in readers] == [[]] * len(readers)


@pytest.mark.sweep
@pytest.mark.parametrize("skew_s", [180, -180])
@pytest.mark.parametrize("is_last", [False, True])
@partial(directed, longest_s=300.0)
async def test_writes_on_both_sides_of_a_partition_keep_their_order_despite_a_wrong_clock(mesh, is_last, skew_s):
    a, b, c = [await mesh.node(name) for name in "abc"]
    c.host.clock.step_wall(skew_s)
    events = await b.call(b.network.topic("setpoints.*").subscribe, last_values=True)
    await set_all(c, 0)
    await asyncio.sleep(5)
    with mesh.partition("c"):
        await asyncio.sleep(0.1)
        await set_all(a if is_last else c, 18)
        await set_all(c if is_last else a, 22)
        await asyncio.sleep(15)
    await asyncio.sleep(40)
    assert {event.topic: event.value for event in await b.call(received, events)} == dict.fromkeys(ROOMS, 22)
    assert await set_points(b) == [22] * 12


@pytest.mark.parametrize(("names", "restarts"), [("a", False), ("a", True), ("abc", False), ("abc", True)])
@directed
async def test_ttl_keeps_its_length_when_all_clocks_are_set(mesh, names, restarts):
    nodes = [await mesh.node(name) for name in names]
    script = await mesh.node("script", client=True)
    await set_all(script, 18, ttl_s=30)
    expires_at = mesh.now + 28
    await script.leave()
    for node in nodes:
        node.host.clock.step_wall(3 * 86_400)
        await asyncio.sleep(3)
    if restarts:
        for node in nodes:
            await node.start()
    await asyncio.sleep(expires_at - 3 - mesh.now)
    assert await set_points(nodes[0]) == [18] * 12
    await asyncio.sleep(2)
    assert await set_points(nodes[0]) == []


@simulated
async def test_servers_adopt_the_new_time_within_seconds_when_all_clocks_are_set(mesh):
    a, b = await mesh.pair()
    await a.topic("level").publish(18, retain=True)
    assert await retained(b, "level") == [18]
    channel = node_of(b).retained.channel
    for step_s in (0, 3600, -180):
        for name in "ab":
            mesh.simulation.host(name).clock.step_wall(step_s)
        await asyncio.sleep(3)
        reply = await channel.request(
            "a", lambda request_id: ReadValues(request_id, "level", {shard_of_topic("level"): 0})
        )
        assert abs(reply.now_ms - mesh.simulation.host("a").wall_ms) < 1000


@directed
async def test_value_keeps_its_ttl_when_the_clock_is_set_before_it_is_stored(mesh):
    board = await mesh.node("board")
    for value in (18, 22):
        await board.call(board.network.topic("setpoints.hall").publish, value, retain=True, ttl_s=30)
        await asyncio.sleep(0.1)
    board.host.clock.step_wall(3600)
    await board.leave()
    await board.start()
    assert await set_points(board) == [22]


@pytest.mark.parametrize("skew_s", [180, -180])
@simulated
async def test_delayed_event_of_a_machine_with_a_wrong_clock_is_ordered_by_its_true_time(mesh, skew_s):
    a, b = await mesh.pair()
    await mesh.node("c")
    mesh.simulation.host("a").clock.step_wall(skew_s)
    await a.topic("level").publish(0, retain=True)
    await asyncio.sleep(1)
    async with b.topic("level").subscribe(last_values=True) as events:
        with mesh.simulation.partition("a"):
            await a.topic("level").publish(18, retain=True)
            await asyncio.sleep(0.3)
            await b.topic("level").publish(22, retain=True)
            await asyncio.sleep(0.3)
        assert [event.value for event in await received(events)] == [0, 22, 18, 22]


@simulated
async def test_write_right_after_the_publishers_clock_was_set_back_is_not_lost(mesh):
    a, b = await mesh.pair()
    script = await mesh.node("script", client=True)
    await script.topic("level").publish(0, retain=True)
    await asyncio.sleep(0.3)
    await a.topic("level").publish(18, retain=True)
    await asyncio.sleep(0.3)
    mesh.simulation.host("script").clock.step_wall(-180)
    await script.topic("level").publish(22, retain=True)
    await asyncio.sleep(1)
    assert await retained(b, "level") == [22]


@partial(directed, longest_s=300.0)
async def test_publisher_drops_a_value_that_was_cleared_through_another_server(mesh):
    a, b, c = [await mesh.node(name) for name in "abc"]
    running = await a.call(a.network.topic("level").subscribe, last_values=True)
    await a.call(a.network.topic("level").publish, 0, retain=True)
    await asyncio.sleep(1)
    with mesh.partition("a"):
        await asyncio.sleep(10)
        await a.call(a.network.topic("level").publish, 18, retain=True)
        await asyncio.sleep(5)
        await b.call(b.network.topic("level").clear_retained)
        await asyncio.sleep(5)
    await asyncio.sleep(15)
    await a.call(running.close)
    # Like a subscriber whose first read of the store is late, this agent gets only the values in memory.
    got = []
    agent = await c.agent(handler=got.append)
    await c.call(agent.join_group, "level", last_values=True)
    await asyncio.sleep(3)
    assert got == []


@pytest.mark.parametrize("newest", [False, True])
@simulated
async def test_value_that_is_not_stored_yet_wins_over_the_stored_one(mesh, newest):
    a, b = await mesh.pair()
    await a.topic("level").publish(1, retain=True)
    await asyncio.sleep(1)
    await a.topic("other").publish(0, retain=True)
    await asyncio.sleep(0.05)
    await a.topic("level").publish(2, retain=True)
    assert await retained(b, "level", newest=newest) == [2]


@simulated
async def test_fast_changes_arrive_once_each_and_their_writes_are_conflated(mesh):
    a, b = await mesh.pair()
    async with b.topic("level").subscribe(last_values=True) as events:
        for level in range(500):
            await a.topic("level").publish(level, retain=True)
            await asyncio.sleep(0.01)
        came = await received(events)
    assert [(event.value, event.retained, event.publisher) for event in came] == [(n, False, "a") for n in range(500)]
    assert came[-1].published_at_ms - came[0].published_at_ms == pytest.approx(4990, abs=50)
    copies = node_of(a).state_host.weak.copies.values()
    assert 10 <= sum(sum(copy.shard.context.vector.values()) for copy in copies) <= 22


@simulated
async def test_plain_event_is_not_followed_by_the_older_retained_value(mesh):
    a, b = await mesh.pair()
    await a.topic("level").publish(1, retain=True)
    async with a.topic("level").subscribe(last_values=True) as events:
        await asyncio.sleep(0.1)
        await b.topic("level").publish(2)
        assert [event.value for event in await received(events)] == [1, 2]


@simulated
async def test_delayed_event_is_followed_by_the_newer_value(mesh):
    a, b = await mesh.pair()
    c = await mesh.node("c")
    await b.topic("level").publish(0, retain=True)
    async with c.topic("level").subscribe(last_values=True) as events:
        with mesh.simulation.partition("a"):
            publishing = asyncio.create_task(a.topic("level").publish(1, retain=True))
            await asyncio.sleep(0.1)
            await b.topic("level").publish(2, retain=True)
            await asyncio.sleep(1)
        await publishing
        assert (await received(events, 20))[-1].value == 2


@simulated
async def test_value_of_a_script_that_has_exited_arrives_after_an_outage(mesh):
    _, valve = await mesh.pair()
    script = await mesh.node("script", client=True)
    async with valve.topic("level").subscribe(last_values=True) as events:
        # The subscriber is idle after this time, and its next poll is not due until long after the outage.
        await asyncio.sleep(34)
        with mesh.simulation.partition("b"):
            await asyncio.sleep(8)
            # The last value must wait for its turn, because its predecessor has just been written.
            for level, pause_s in enumerate([0, 1, 0.02]):
                await asyncio.sleep(pause_s)
                await script.topic("level").publish(level, retain=True)
            await script.leave_network()
        (event,) = await received(events, 12)
    assert (event.value, event.retained, event.publisher) == (2, True, "script")


@simulated
async def test_idle_subscriber_polls_every_30_s_and_still_gets_a_value_whose_event_was_lost(mesh):
    a, b = await mesh.pair()
    channel = node_of(b).retained.channel
    receive_reply = channel.receivers[ServerReply]
    replies = []
    channel.receivers[ServerReply] = lambda *reply: (replies.append(reply), receive_reply(*reply))
    async with b.topic("level").subscribe(last_values=True) as events:
        await asyncio.sleep(20)
        replies.clear()
        await asyncio.sleep(90)
        assert len(replies) == 3
        # A value that is only written to the store is like one whose event was lost unnoticed.
        value = RetainedValue("level", "", b"\x01", zmesh.Encoding.PACKED, "a", 1, 1, 1, 1, 1, 0)
        await node_of(a).retained.channel.request("a", partial(WriteValues, values=[value]))
        assert (await events.receive(33)).value == 1


@simulated
async def test_new_subscriber_asks_the_next_server_if_the_first_does_not_answer(mesh):
    nodes = [await mesh.node(name) for name in "abc"]
    server = node_of(nodes[0]).retained.channel.server_of(shard_of_topic("level"))
    publisher, subscriber = (node for node in nodes if node.node_id != server)
    await publisher.topic("level").publish(1, retain=True)
    await publisher.leave_network()
    await asyncio.sleep(1)
    with mesh.simulation.partition(server):
        assert await retained(subscriber, "level", 2.0) == [1]


@simulated
async def test_byte_level_value_arrives_after_a_short_outage_and_starts_no_store(mesh):
    a, b = await mesh.pair()
    a.retain("level")
    publisher = await a.register_agent()
    came = []
    await (await b.register_agent(handler=lambda each: came.append(each.payload))).join_group("level", last_values=True)
    await publisher.publish("level", b"1")
    await until(lambda: came == [b"1"], "the first value arrives")
    await a.topic("plain").publish(1)
    await asyncio.sleep(1)
    with mesh.simulation.partition("b"):
        await asyncio.sleep(1)
        await publisher.publish("level", b"2")
        await asyncio.sleep(12)
    await asyncio.sleep(25)
    assert came == [b"1", b"2"]
    assert [node_of(node).state_host.weak.replicator.machine for node in (a, b)] == [None, None]


@simulated
async def test_byte_level_value_arrives_after_an_outage_that_overflows_the_history(mesh):
    a, b = await mesh.pair()
    a.retain("level")
    publisher = await a.register_agent()
    came = []
    await (await b.register_agent(handler=lambda each: came.append(each.payload))).join_group("level", last_values=True)
    await publisher.publish("level", b"1")
    await until(lambda: came == [b"1"], "the first value arrives")
    with mesh.simulation.partition("b"):
        await asyncio.sleep(8)
        await publisher.publish("level", b"2")
        for _ in range(100):
            await publisher.publish("camera", bytes(500_000))
        await asyncio.sleep(2)
    await asyncio.sleep(25)
    assert came == [b"1", b"2"]


@simulated
async def test_raw_values_stay_per_publisher_and_histories_stay_whole(mesh):
    a, b = await mesh.pair()
    a.retain("log", zmesh.Retention(last=3))
    for node in (b, a):
        node.retain("raw")
        await (await node.register_agent()).publish("raw", node.node_id.encode())
        await asyncio.sleep(0.1)
    for line in range(5):
        await a.topic("log").publish(line, retain=True)
    await asyncio.sleep(1)
    assert sorted(await retained(a, "raw")) == [b"a", b"b"]
    assert await retained(b, "log") == [2, 3, 4]


@simulated
async def test_cleared_and_expired_values_are_gone_for_every_kind_of_subscriber(mesh):
    a, b = await mesh.pair()
    for key in ("cleared", "expiring", "renewed", "kept"):
        await a.topic("doors").publish(key, key=key, retain=True)
    await asyncio.sleep(1)
    await b.topic("doors").publish("for 5 s", key="expiring", retain=True, ttl_s=5)
    await a.topic("doors").publish("for 5 s", key="renewed", retain=True, ttl_s=5)
    await a.topic("doors").publish("for good", key="renewed", retain=True)
    await b.topic("doors").clear_retained(key="cleared")
    await asyncio.sleep(4)
    assert sorted(await retained(a, "doors", 0.5)) == ["for 5 s", "for good", "kept"]
    await asyncio.sleep(0.6)
    assert sorted(await retained(a, "doors")) == ["for good", "kept"]
    agent = await b.register_agent()
    await agent.join_group("doors", last_values=True)
    assert [(await anext(agent)).key for _ in range(2)] == ["kept", "renewed"]
    assert b.statistics().messages_queued == 0


@pytest.mark.parametrize("is_observer", [False, True])
@simulated
async def test_gateway_and_commands_get_the_stored_values_once(mesh, is_observer):
    a, b = await mesh.pair()
    await a.topic("doors.back").publish("open", retain=True)
    await b.topic("doors.front").publish("open", retain=True)
    await b.leave_network()
    agent = await a.register_agent()
    came = []

    async def listen():
        if is_observer:
            async with observing(a, agent, ["doors.*"], last_values=True) as items:
                async for item in items:
                    came.append(item.group)
        await join_topic(a, agent, SubscribeOptions("doors.*", last_values=True))
        async for message in agent:
            came.append(message.group)

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(listen(), QUIET_S)
    assert came == ["doors.back", "doors.front"]


@simulated
async def test_value_too_large_for_the_store_stays_in_memory_and_replaces_the_stored_one(mesh):
    a, b = await mesh.pair()
    await a.topic("map").publish(b"small", retain=True)
    await asyncio.sleep(1)
    await b.topic("map").publish(bytes(1024 * 1024), retain=True)
    await b.topic("plan").publish(bytes(1024 * 1024 - 5), retain=True)
    await asyncio.sleep(1)
    assert await retained(a, "map") == [bytes(1024 * 1024)]
    (incident,) = inspect_node(b).incidents_of("retained_limit")
    assert "'map'" in incident.reason
    await b.leave_network()
    assert [len(value) for value in await retained(a, "*")] == [1024 * 1024 - 5]


@simulated
async def test_registers_are_no_keys_of_the_shared_state(mesh):
    a = await mesh.node("a")
    watches = [asyncio.ensure_future(anext(a.state.watch(prefix))) for prefix in ("", "~")]
    await a.topic("level").publish(1, retain=True)
    await asyncio.sleep(1)
    assert inspect_node(a).state.keys == ("~retained/level",)
    assert await a.state.keys() == await a.state.keys("~") == []
    assert [watch.cancel() for watch in watches] == [True, True]
    with pytest.raises(zmesh.UsageError):
        await a.state.register("~retained/level").get()


@simulated
async def test_permission_for_a_topic_is_enough_and_is_checked_by_the_server(mesh):
    a, b = await mesh.pair()
    c = await mesh.node("c")
    await a.apply_policy(HUB + TOPICS_ONLY)
    await a.topic("secret").publish("code", retain=True)
    await b.topic("open").publish(1, retain=True)
    await b.leave_network()
    assert await retained(c, "open") == [1]
    assert inspect_node(c).state.shards == ()
    with pytest.raises(zmesh.Refused):
        await retained(c, "secret")
    with pytest.raises(zmesh.Refused):
        await c.topic("secret").clear_retained()
    # A node that does not apply the policy to itself gets no further.
    channel = node_of(c).retained.channel
    assert (
        await channel.request("a", lambda request_id: ReadValues(request_id, "secret", {shard_of_topic("secret"): 0}))
        is None
    )
    forged = RetainedValue("secret", "", b"\x01", zmesh.Encoding.PACKED, "c", 1, 1, 1, 1 << 50, 1 << 59, 0)
    await channel.request("a", lambda request_id: WriteValues(request_id, [forged]))
    assert await retained(a, "secret") == ["code"]


@simulated
async def test_values_stay_in_memory_if_no_node_may_store_state(mesh):
    a, b = await mesh.pair()
    await a.apply_policy(TOPICS_ONLY)
    await b.topic("open").publish(1, retain=True)
    await asyncio.sleep(1)
    await a.topic("open").publish(2, retain=True)
    assert await retained(a, "open") == [2]
    assert (await retained(b, "open"))[-1] == 2
    assert node_of(a).problems() == node_of(b).problems() == []


@pytest.mark.slow
@simulated
async def test_topics_beyond_the_limit_of_the_memory_are_evicted_only_if_the_store_has_them(mesh):
    a = await mesh.node("a")
    # The store declines the last map and all orders in its shard, which is full, and the plan, which is too large.
    for key in range(35):
        await a.topic("maps").publish(bytes(1_000_000), key=str(key), retain=True)
        await asyncio.sleep(0.5)
    await a.topic("plan").publish(bytes(1024 * 1024), retain=True)
    for number in range(10_500):
        await a.topic(f"orders.{number}").publish(number, retain=True)
    await a.topic("alarm").publish(True)
    assert sorted(await retained(a, "orders.*")) == list(range(10_500))
    assert len(await retained(a, "maps")) == 35
    assert await retained(a, "plan") == [bytes(1024 * 1024)]
    assert ["shard" in reason for reason in limits(a)] == [True]


@pytest.mark.slow
@pytest.mark.parametrize("is_typed", [False, True])
@simulated
async def test_topics_that_are_only_in_memory_are_reported_and_leave_room_for_others(mesh, is_typed):
    a, b = await mesh.pair()
    await a.apply_policy(b'[everyone]\nmay.administer = true\nmay.publish = [">"]\nmay.subscribe = [">"]\n')
    agent = await a.register_agent()
    if not is_typed:
        a.retain("orders.*")

    async def publish(numbers):
        for name in (f"orders.{number}" for number in numbers):
            await (a.topic(name).publish(1, retain=True) if is_typed else agent.publish(name, b"1"))
        await asyncio.sleep(3)

    await publish(range(7999))
    assert limits(a) == []
    await publish([7999])
    assert "8,000 topics" in limits(a)[0]
    await publish(range(8000, 10_000))
    with pytest.raises(zmesh.UsageError, match="at most 10000"):
        await publish([10_000])
    async with b.topic("alarm").subscribe() as events:
        await a.topic("alarm").publish(True)
        assert (await events.receive(5)).value is True


@pytest.mark.slow
@simulated
async def test_full_shard_is_reported_and_still_takes_changes(mesh):
    a, b = await mesh.pair()
    for key in range(34):
        await b.topic("maps").publish(bytes(1_000_000), key=str(key), retain=True)
        await asyncio.sleep(0.5)
        assert bool(limits(a) + limits(b)) == (key >= 26)
    await b.topic("maps").publish(b"new", key="new", retain=True)
    await asyncio.sleep(1)
    await b.topic("maps").publish(b"changed", key="0", retain=True)
    await b.leave_network()
    assert [len(value) for value in await retained(a, "maps")] == [1_000_000] * 33 + [7]


@pytest.mark.slow
@partial(directed, longest_s=900.0)
async def test_cleared_value_does_not_return_when_its_tombstone_is_deleted_after_a_day(mesh):
    a = await mesh.node("a")
    b = await mesh.node("b")
    await b.call(b.network.topic("level").publish, 1, retain=True)
    await asyncio.sleep(1)
    with mesh.partition("b"):
        await asyncio.sleep(40)
        await a.call(a.network.topic("level").clear_retained)
        await asyncio.sleep(40)
    await asyncio.sleep(20)
    assert await b.call(retained, b.network, "level") == []
    await asyncio.sleep(520)
    for hours, keys in ((23, ("~retained/level",)), (1, ())):
        for node in (a, b):
            node.skip_time(hours * 3600)
        await asyncio.sleep(10)
        assert inspect_node(a.network).state.keys == keys
    assert await a.call(retained, a.network, "level") == []


@pytest.mark.parametrize("allowed", ["rooms.hall", "rooms.lab"])
@simulated
async def test_new_policy_refuses_only_the_forbidden_ones_among_unread_values(mesh, allowed):
    a, b = await mesh.pair()
    for room in ("hall", "attic", "lab"):
        await b.topic(f"rooms.{room}").publish(room, retain=True)
        await asyncio.sleep(1)
        # Values that only the store has arrive in one batch.
        node_of(b).agent_manager.groups.forget_last_values(f"rooms.{room}")
    reader = await a.register_agent(7)
    async with node_of(a).retained.following(7, ["rooms.*"]):
        await reader.join_group("rooms.*", last_values=True)
    await asyncio.sleep(1)
    rights = f'may.administer = true\nmay.publish = ["{allowed}"]\nmay.subscribe = ["rooms.*"]'
    await a.apply_policy(f"[everyone]\n{rights}".encode())
    await asyncio.sleep(1)
    await b.topic(allowed).publish("new")
    messages = [await anext(aiter(reader)) for _ in range(2)]
    assert [(message.group, message.retained) for message in messages] == [(allowed, True), (allowed, False)]
    assert topics_of_losses(a) == sorted({"rooms.attic", "rooms.hall", "rooms.lab"} - {allowed})


@simulated
async def test_late_subscriber_gets_values_in_batches_of_bounded_size_and_each_unread_one_is_a_loss(mesh):
    a = await mesh.node("a")
    topics = [f"rooms.{number}" for number in range(7)]
    for topic in topics:
        await a.topic(topic).publish(bytes(100_000), retain=True)
    await asyncio.sleep(1)
    reader = await a.register_agent(7)
    await reader.join_group("rooms.*", last_values=True)
    assert [batch.left for batch in node_of(a).plane.mailboxes[7].backlog] == [3, 3, 1]
    await reader.close()
    assert topics_of_losses(a) == topics


@simulated
async def test_values_outlast_a_policy_that_moves_the_store_away_from_their_server(mesh):
    a, b = await mesh.pair()
    await b.topic("open").publish(1, retain=True)
    await asyncio.sleep(1)
    await a.apply_policy(HUB + TOPICS_ONLY)
    await asyncio.sleep(40)
    assert node_of(a).problems() == node_of(b).problems() == []
    await b.leave_network()
    assert await retained(a, "open") == [1]


@pytest.mark.slow
@simulated
async def test_robot_exchanges_only_its_own_values_with_two_servers(mesh):
    robots = [await mesh.node(f"robot{number}") for number in range(12)]
    asked = set()
    channel = node_of(robots[5]).retained.channel
    receive_reply = channel.receivers[ServerReply]

    def record(server, reply):
        asked.add(server)
        assert all(value.topic == "setpoints.robot5" for value in reply.values)
        receive_reply(server, reply)

    channel.receivers[ServerReply] = record
    for robot in robots:
        await robots[0].topic(f"setpoints.{robot.node_id}").publish(1, retain=True)
        await robot.topic(f"status.{robot.node_id}").publish(1, retain=True)
    assert await retained(robots[5], "setpoints.robot5") == [1]
    assert 1 <= len(asked) <= 2
