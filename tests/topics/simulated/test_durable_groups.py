"""Durable queue groups, one rule at a time. ``test_durable_model.py`` combines them."""

from __future__ import annotations

import asyncio

import pytest

import zmesh
from tests.support.directed import directed
from tests.support.real_meshes import node_of
from zmesh.gateway.services.authorization import ClientRights, Frontend
from zmesh.gateway.services.durable_groups import delete_durable_group, list_durable_groups
from zmesh.messaging.durable.groups import directory, held, table
from zmesh.messaging.durable.locator import HELD
from zmesh.messaging.protocol.frames import DurableGroup, GroupState

TOPICS_ONLY = b'[everyone]\nmay.publish-to = ["orders.>"]\nmay.subscribe-to = ["orders.>"]\n'


async def serve(node, got, pattern="orders.*", name="bill", agent_id=None, queue="billing"):
    """Start a durable subscriber that appends its values to ``got``, and fails for those that are negative."""

    @zmesh.subscriber(pattern, queue=queue, durable=True)
    async def handle(value: int) -> None:
        if value < 0 and name == "buggy":
            raise ValueError(value)
        got.append(value)

    return await node.call(node.network.serve, handle, name=name, agent_id=agent_id)


async def publish(node, *values, topic="orders.new"):
    for value in values:
        await node.call(node.network.topic(topic, int).publish, value, durable=True)


async def open_page(node):
    agent = await node.agent(handler=lambda message: None)
    await node.call(agent.join_group, "orders.>")


async def groups(node):
    listed = await node.call(list_durable_groups, node.network, 2)
    return [(each.pattern, each.is_served, each.backlog) for each in listed]


async def nodes(mesh, names, **settings):
    started = [await mesh.node(name, **settings) for name in names]
    await asyncio.sleep(1)
    return started


def has_copy(node):
    return node_of(node.network).record.has_durable_groups


def test_full_directory_forgets_only_groups_that_get_no_events():
    full = table.GroupTable(absence_ms=0, is_served=lambda key: False)

    def add(name, state=GroupState.ACTIVE):
        return full.merge(DurableGroup(name, "q", 1, state, "", 1, "", "a", 1))

    assert all(add(f"t{number}") for number in range(10_000))
    assert (full.make_room(now_ms=1), add("new")) == ([], False)
    assert add("t7", GroupState.DELETED)
    assert (full.make_room(now_ms=1), add("new")) == ([("t7", "q")], True)


# -- who knows a group -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("policy", [None, TOPICS_ONLY])
@directed
async def test_new_publisher_keeps_events_for_a_stopped_subscriber_after_a_power_cut(mesh, policy):
    a, b = await nodes(mesh, "ab")
    if policy:
        await a.call(a.network.apply_policy, policy)
    await serve(b, got := [])
    mesh.power_off("a", "b")
    await a.start()
    c = await mesh.node("c")
    await open_page(c)
    await publish(c, 1, 2)
    assert await groups(a) == [("orders.*", False, 2)]
    await b.start()
    await serve(b, got, name="renamed")
    await mesh.until(lambda: got == [1, 2], 5)


@directed
async def test_publisher_knows_a_group_as_soon_as_its_subscription_has_begun(mesh):
    started = await nodes(mesh, "abcdef")
    for node in started:
        with pytest.raises(zmesh.UnknownAgent):
            await publish(node, 0)
    last = started[-1]
    await last.call(last.network.topic("orders.*", int).subscribe, queue="billing", durable=True)
    mesh.power_off("f")
    await asyncio.gather(*(publish(node, 1) for node in started[:-1]))
    await asyncio.sleep(2)
    assert await groups(started[0]) == [("orders.*", False, 5)]


@directed
async def test_only_three_machines_keep_the_directory_and_lost_ones_are_replaced(mesh):
    started = await nodes(mesh, "abcdefg")
    assert not any(map(has_copy, started))
    await serve(started[1], [])
    await asyncio.sleep(2)
    keepers = [node for node in started if has_copy(node)]
    assert len(keepers) == directory.KEEPER_MACHINES
    assert all(node_of(node.network).durable.outbox is None for node in started if node not in keepers)
    for node in keepers:
        mesh.power_off(node.name)
        await asyncio.sleep(6)
    others = [node for node in started if node not in keepers]
    assert sum(map(has_copy, others)) == directory.KEEPER_MACHINES
    await publish(next(node for node in others if not has_copy(node)), 1)


@pytest.mark.parametrize("restarts", [False, True])
@directed
async def test_publisher_in_a_minority_keeps_events_for_groups_that_it_cannot_know(mesh, restarts):
    a, b, c = await nodes(mesh, "abc")
    await serve(a, known := [], queue="known")
    await open_page(c)
    with mesh.partition("c"):
        await asyncio.sleep(5)
        await publish(c, 1)
        await asyncio.sleep(2)
        await serve(b, unknown := [])
        await publish(c, 2)
        if restarts:
            await c.start()
            await asyncio.sleep(15)
    await asyncio.sleep(15)
    assert (known, unknown) == ([1, 2], [2])
    assert node_of(c.network).durable.work_of(HELD) == 0


@directed
async def test_publisher_that_starts_alone_keeps_events_for_a_group_that_began_without_it(mesh):
    a, b = await nodes(mesh, "ab")
    await b.leave()
    await serve(a, got := [])
    await a.leave()
    await b.start()
    with pytest.raises(zmesh.UnknownAgent):
        await publish(b, 0)
    await open_page(b)
    await publish(b, 1)
    await a.start()
    await serve(a, got)
    await mesh.until(lambda: got == [1], 15)


@directed
async def test_held_events_leave_most_of_the_outbox_to_others(mesh):
    a, _ = await nodes(mesh, "ab", durable_limit_bytes=3 * held.HELD_SHARE)
    await open_page(a)
    mesh.power_off("b")
    await asyncio.sleep(5)
    for value in range(10):
        await publish(a, value)
        await asyncio.sleep(0.2)
    assert 0 < a.statistics.durable_outbox_bytes <= 3
    assert "can keep no more" in a.incidents("messages_waiting")[0]


@directed
async def test_group_expires_only_after_its_last_member_has_been_absent_for_long(mesh):
    hour_s = table.SEEN_MS / 1000
    (a,) = await nodes(mesh, "a", durable_absence_s=5 * hour_s)
    agent = await serve(a, got := [])
    a.host.clock.step_wall(10 * hour_s)
    await publish(a, 1)
    await asyncio.sleep(1)
    await a.call(agent.close)
    a.host.clock.step_wall(5.5 * hour_s)
    await publish(a, 2)
    a.host.clock.step_wall(hour_s)
    with pytest.raises(zmesh.UnknownAgent):
        await publish(a, 3)
    await serve(a, got)
    await mesh.until(lambda: got == [1, 2], 5)


@directed
async def test_later_events_do_not_overtake_the_backlog(mesh):
    a, b = await nodes(mesh, "ab")
    await b.call((await serve(b, got := [])).close)
    await asyncio.sleep(1)
    await publish(a, *range(100))
    await serve(a, got)
    await publish(a, *range(100, 120))
    await mesh.until(lambda: len(got) == 120, 20)
    assert got == list(range(120))


# -- changed patterns --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["bill", "renamed"])
@pytest.mark.parametrize(("before", "after"), [("orders.*", "orders.>"), ("orders.>", "orders.*")])
@directed
async def test_changed_pattern_takes_over_the_backlog_and_repeats_nothing(mesh, before, after, name):
    a, b = await nodes(mesh, "ab")
    await serve(b, got := [], before, agent_id=7)
    await publish(a, 1)
    await asyncio.sleep(1)
    await b.leave()
    await publish(a, 2)
    await b.start()
    await serve(b, got, after, name, agent_id=7 if name == "bill" else 8)
    await publish(a, 3)
    await asyncio.sleep(directory.PRESUMED_S + 3)
    if after == "orders.>":
        await publish(a, 4, topic="orders.new.eu")
    else:
        with pytest.raises(zmesh.UnknownAgent):
            await publish(a, 4, topic="orders.new.eu")
    await asyncio.sleep(2)
    assert sorted(got) == [1, 2, 3, 4][: 4 if after == "orders.>" else 3]
    assert await groups(a) == [(after, True, 0)]
    assert (a.statistics.durable_outbox_bytes, a.statistics.lost_expired) == (0, 0)


@pytest.mark.parametrize("is_rolled_back", [False, True])
@directed
async def test_rolling_deploy_of_a_pattern_handles_each_event_once(mesh, is_rolled_back):
    a, b, c = await nodes(mesh, "abc")
    await serve(b, old := [], "orders.*")
    await asyncio.sleep(1)
    await serve(c, new := [], "orders.>")
    await publish(a, 1)
    await publish(a, 2, topic="orders.new.eu")
    await asyncio.sleep(2)
    assert (old, new) == ([1], [2])
    pattern = "orders.*" if is_rolled_back else "orders.>"
    node = c if is_rolled_back else b
    await node.leave()
    await node.start()
    await serve(node, new, pattern)
    await publish(a, 3)
    await asyncio.sleep(2)
    assert sorted(old + new) == [1, 2, 3]
    assert await groups(a) == [(pattern, True, 0)]


@pytest.mark.parametrize(
    ("pattern", "name", "machine"),
    [("*.new", "audit", 0), ("*.new", "audit", 1), ("*.new", "bill", 0), ("refunds.new", "bill", 1)],
)
@directed
async def test_services_that_share_a_queue_name_keep_their_own_events(mesh, pattern, name, machine):
    started = await nodes(mesh, "ab")
    a = started[0]
    first = await serve(a, bills := [])
    await serve(started[machine], others := [], pattern, name)
    await a.call(first.close)
    await asyncio.sleep(directory.PRESUMED_S + 2)
    await publish(a, 1)
    await serve(a, bills)
    await asyncio.sleep(2)
    assert (bills, others) == ([1], [1] if pattern == "*.new" else [])


@pytest.mark.parametrize(("machine", "absent_s"), [(0, directory.PRESUMED_S - 2), (1, directory.PRESUMED_S + 2)])
@directed
async def test_new_service_does_not_replace_one_that_starts_late_or_runs_elsewhere(mesh, machine, absent_s):
    started = await nodes(mesh, "ab")
    a = started[0]
    await a.call((await serve(a, bills := [])).close)
    await asyncio.sleep(1)
    await publish(a, 1)
    await serve(started[machine], audits := [], "*.new", "audit")
    await publish(a, 2)
    await asyncio.sleep(absent_s)
    await serve(a, bills)
    await asyncio.sleep(directory.PRESUMED_S + 2)
    assert (sorted(bills), audits) == ([1, 2], [2])


@pytest.mark.parametrize(("pattern", "agent_id"), [("orders.*", 8), ("orders.>", 7)])
@directed
async def test_group_that_a_journal_knows_only_by_its_member_carries_over(mesh, pattern, agent_id):
    """Earlier versions have stored a typed subscriber in the same way as this byte-level agent."""
    a, b = await nodes(mesh, "ab")
    await b.call((await b.agent(7, handler=lambda message: None)).join_group, "orders.*", queue="billing")
    await asyncio.sleep(1)
    await publish(a, 0)
    await asyncio.sleep(1)
    await b.leave()
    await a.start()
    await publish(a, 1)
    await asyncio.sleep(2)
    await b.start()
    await serve(b, got := [], pattern, agent_id=agent_id)
    await asyncio.sleep(4)
    await publish(a, 2)
    await asyncio.sleep(2)
    assert got == [1, 2]


@directed
async def test_subscriber_without_durable_loses_its_former_pattern_too(mesh):
    a, b = await nodes(mesh, "ab")
    got = []
    for value, pattern in enumerate(["orders.*", "orders.>"]):
        await b.start()
        handle = zmesh.subscriber(pattern, queue="billing")(lambda value: got.append(value))
        await b.call(b.network.serve, handle, name="bill", agent_id=7)
        await asyncio.sleep(3)
        await publish(a, value)
        await asyncio.sleep(1)
    assert got == [0, 1]


# -- dead letters and deletion -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(("pattern", "name", "agent_id"), [("orders.*", "fixed", 8), ("orders.>", "buggy", 7)])
@pytest.mark.parametrize("machine", [1, 2])
@directed
async def test_replayed_dead_letter_returns_to_its_group(mesh, machine, pattern, name, agent_id):
    started = await nodes(mesh, "abc", durable_attempts=1)
    a, b, _ = started
    await serve(b, [], name="buggy", agent_id=7)
    await publish(a, -1)
    await asyncio.sleep(2)
    await b.start()
    await asyncio.sleep(3)
    got = []

    @zmesh.subscriber(pattern, queue="billing", durable=True)
    async def fixed(event: zmesh.Event[int]) -> None:
        got.append(event.durable_id)

    await started[machine].call(started[machine].network.serve, fixed, name=name, agent_id=agent_id)
    (letter,) = await b.call(b.network.dead_letters)
    assert await b.call(b.network.replay_dead_letters, [letter.letter]) == 1
    await asyncio.sleep(20)
    assert got == [letter.message_id]


@directed
async def test_deleted_group_loses_its_backlog_also_at_a_publisher_that_was_down(mesh):
    a, b, c = await nodes(mesh, "abc")
    agent = await serve(b, got := [])

    def delete():
        return c.call(delete_durable_group, ClientRights(c.network, Frontend.COMMAND), "orders.*", "billing")

    await asyncio.sleep(1)
    with pytest.raises(zmesh.UsageError, match="has a running member"):
        await delete()
    await b.call(agent.close)
    await asyncio.sleep(1)
    await publish(a, 1, 2)
    await a.leave()
    await delete()
    with pytest.raises(zmesh.UsageError, match="there is no durable queue group"):
        await delete()
    await a.start()
    await mesh.until(lambda: a.statistics.lost_expired == 2, 5)
    with pytest.raises(zmesh.UnknownAgent):
        await publish(a, 3)
    assert await groups(c) == []
    await serve(b, got)
    await publish(a, 4)
    await mesh.until(lambda: got == [4], 5)


@directed
async def test_node_that_may_not_subscribe_can_neither_begin_nor_delete_a_group(mesh):
    a, b = await nodes(mesh, "ab")
    policy = b'[hub]\nnodes = ["a"]\nmay.do = "everything"\n[others]\nnodes = ["b"]\nmay.publish-to = ["orders.>"]\n'
    await a.call(a.network.apply_policy, policy)
    await a.call((await serve(a, [])).close)
    with pytest.raises(zmesh.Refused):
        await serve(b, [], queue="spy")
    await asyncio.sleep(1)
    with pytest.raises(zmesh.Refused):
        await b.call(delete_durable_group, ClientRights(b.network, Frontend.COMMAND), "orders.*", "billing")
    await b.call(node_of(b.network).group_directory.delete, ("orders.*", "billing"))  # This skips b's own check.
    assert await groups(a) == [("orders.*", False, 0)]
