"""Durable queue groups, one rule at a time. ``test_topics_model.py`` combines them."""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from unittest import mock

import pytest
from msgspec.structs import replace

import zmesh
from tests.support.directed import directed
from tests.support.real_meshes import node_of
from zmesh.frontend.authorization import ClientRights, Frontend
from zmesh.frontend.durable_groups import delete_durable_group, list_durable_groups
from zmesh.messaging.durable.groups import directory, held, table
from zmesh.messaging.durable.locator import HELD
from zmesh.messaging.protocol.control_codec import DurableGroup, GroupState

TOPICS_ONLY = b'[everyone]\nmay.publish-to = ["orders.>"]\nmay.subscribe-to = ["orders.>"]\n'


async def serve(node, got, pattern="orders.*", name="bill", agent_id=None, queue="billing", module=__name__):
    """Start a durable subscriber that appends its values to ``got``, and fails for those that are negative."""

    @zmesh.subscriber(pattern, queue=queue, durable=True)
    async def handle(value: int) -> None:
        if value < 0 and name == "buggy":
            raise ValueError(value)
        got.append(value)

    handle.__module__ = module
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


def holds_events(node):
    return node_of(node.network).durable.work_of(HELD) > 0


def problems(node):
    return [each.reason for each in node.network.problems() if each.kind == "groups_cut_off"]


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
    await mesh.until(lambda: all(each.has_durable_groups for each in a.network.registry.records_up()), 1)
    assert await groups(a) == [("orders.*", False, 2)]
    await b.start()
    await serve(b, got, name="renamed")
    await mesh.until(lambda: got == [1, 2], 5)


@directed
async def test_group_whose_first_write_fails_is_stored_later(mesh):
    (a,) = await nodes(mesh, "a")
    await serve(a, [], pattern="refunds.*", name="refund")  # This opens the journal.
    a.host.disk.conditions.capacity_bytes = a.host.disk.used_bytes
    await serve(a, got := [])
    assert "cannot store the list of durable queue groups" in str(a.network.problems())
    a.host.disk.conditions.capacity_bytes = None
    await mesh.until(lambda: not a.network.problems(), 2 * directory.RETRY_S)
    stored = await a.call(node_of(a.network).durable.stored_groups)
    assert sorted(group.pattern for group in stored) == ["orders.*", "refunds.*"]
    mesh.power_off("a")
    await a.start()
    await publish(a, 1)
    await serve(a, got)
    await mesh.until(lambda: got == [1], 5)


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
            await c.leave()
            await c.start()
            await asyncio.sleep(15)
    await asyncio.sleep(15)
    assert (known, unknown) == ([1, 2], [2])
    assert not holds_events(c)


@pytest.mark.parametrize("first_run_s", [1.0, 0.0], ids=["has counted the machines", "has not counted them"])
@directed
async def test_publisher_that_starts_alone_keeps_events_for_a_group_that_began_without_it(mesh, first_run_s):
    a, b = await mesh.node("a"), await mesh.node("b")
    await asyncio.sleep(first_run_s)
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


@pytest.mark.parametrize("limit", ["bytes", pytest.param("events", marks=pytest.mark.slow)])
@directed
async def test_event_beyond_the_limits_for_held_events_is_no_loss_if_no_group_has_missed_it(mesh, limit):
    a, b = await nodes(mesh, "ab", **({"durable_limit_bytes": 3 * held.HELD_SHARE} if limit == "bytes" else {}))
    await open_page(a)
    mesh.power_off("b")
    await asyncio.sleep(5)
    if limit == "events":
        topic = a.network.topic("orders.new", int)
        for _ in range(10):
            await a.call(lambda: asyncio.gather(*(topic.publish(1, durable=True) for _ in range(1000))))
    for value in range(10):
        await publish(a, value)
        await asyncio.sleep(0.2)
    kept = node_of(a.network).durable.work_of(HELD)
    assert (kept, a.statistics.lost_overflow) == (2 if limit == "bytes" else 10_000, 0)
    assert "can keep no more" in problems(a)[0]
    if limit == "bytes":
        await b.start()
        await mesh.until(lambda: not problems(a), 15)
        assert a.statistics.lost_overflow == 0


@directed
async def test_event_beyond_the_limits_for_held_events_is_a_loss_for_the_group_that_has_missed_it(mesh):
    _, b, c = await nodes(mesh, "abc", durable_limit_bytes=3 * held.HELD_SHARE)
    await serve(c, known := [], queue="known")
    with mesh.partition("c"):
        await asyncio.sleep(5)
        await serve(b, unknown := [])
        for value in range(10):
            await publish(c, value)
            await asyncio.sleep(0.2)
    await mesh.until(lambda: unknown and not holds_events(c), 20)
    (loss,) = c.network.losses()
    assert (known, unknown, loss.cause, loss.count) == (list(range(10)), [0, 1], "overflow", 8)
    assert "group 'billing' of 'orders.*'" in loss.detail


@pytest.mark.parametrize(
    ("names", "outdated", "case"),
    [
        ("abcde", 0, "minority"),
        ("abcde", 0, "new publisher"),
        ("abcde", 0, "new subscriber"),
        ("abcdefg", 1, "majority"),
        ("abcde", 2, "minority"),
        ("abcde", 2, "shutdown"),
    ],
)
@directed
async def test_machines_that_restart_without_the_keepers_keep_events_for_their_groups(mesh, names, outdated, case):
    """``outdated`` keepers stop before the group begins. They restart together with the machines that have no copy."""
    started = await nodes(mesh, names)
    await serve(started[-1], [], "logs")
    await asyncio.sleep(1)
    *others, subscriber = filter(has_copy, started)
    first = others[:outdated]
    for node in first:
        await node.leave() if case == "shutdown" else mesh.power_off(node.name)
    await asyncio.sleep(4)
    await serve(subscriber, got := [])
    await asyncio.sleep(1)
    first += [node for node in started if node not in first and not has_copy(node)]
    keepers = [node for node in started if node not in first]
    assert (len(first) > len(keepers)) == (case == "majority")
    mesh.power_off(*names)
    for node in first:
        await node.start()
    mesh.nodes[:] = first + keepers
    publisher = await mesh.node("new") if case.startswith("new") else first[-1]
    if case == "new subscriber":
        await serve(publisher, [], "logs")
        await asyncio.sleep(3)
        await publisher.start()
    await open_page(publisher)
    await publish(publisher, 1)
    await asyncio.sleep(10)
    await publish(publisher, 2)
    for node in keepers:
        await node.start()
    await serve(subscriber, got)
    await mesh.until(lambda: got == [1, 2] and not holds_events(publisher), 15)


@pytest.mark.parametrize("restarts", [1, 2])
@directed
async def test_machines_that_stopped_before_the_first_group_keep_events_for_it(mesh, restarts):
    *others, d, e = await nodes(mesh, "abcde")
    mesh.power_off("d", "e")
    await serve(others[0], got := [])
    mesh.power_off(*"abc")
    for node in [d, e] * restarts:
        await node.start()
        await asyncio.sleep(3)
    await open_page(e)
    await publish(e, 1)
    for node in others:
        await node.start()
    await serve(others[0], got)
    await mesh.until(lambda: got == [1] and not holds_events(e), 15)


@directed
async def test_machine_that_joined_a_minority_does_not_take_it_for_the_mesh_after_a_restart(mesh):
    started = await nodes(mesh, "abcdefg")
    mesh.power_off("f", "g")
    await serve(started[0], [])
    mesh.power_off(*"abcde")
    mesh.nodes[:] = started[5:]
    for node in mesh.nodes:
        await node.start()
    (new,) = await nodes(mesh, "n")
    await new.start()
    await open_page(new)
    await publish(new, 1)
    assert holds_events(new)


@directed
async def test_directory_follows_a_mesh_whose_machines_are_replaced_one_after_another(mesh):
    old = await nodes(mesh, "abcde")
    await serve(old[0], got := [])
    await asyncio.sleep(1)
    await old[1].leave()
    new = []
    for node, name in zip([old[0], *old[2:]], ["v", "w", "", ""], strict=True):
        if name:
            mesh.nodes.insert(0, mesh.nodes.pop(mesh.nodes.index(old[-1])))
            new += await nodes(mesh, name)
        await node.leave()
        await asyncio.sleep(1)
    # This machine remembers five others, which are all gone. The new keepers tell it that nothing is missing.
    await old[1].start()
    for value, node in enumerate([*new, old[1]]):
        await publish(node, value)
        assert not holds_events(node)
    await serve(new[0], got)
    await mesh.until(lambda: sorted(got) == [0, 1, 2], 5)


@pytest.mark.parametrize("survivors", [1, 2])
@directed
async def test_mesh_whose_keepers_are_gone_for_good_recovers(mesh, survivors):
    day_s = 86_400
    started = await nodes(mesh, "abcde")
    await serve(started[-1], [])
    await asyncio.sleep(1)
    left = [node for node in started if not has_copy(node)][:survivors]
    publisher = left[0]
    mesh.power_off(*"abcde")
    for days, is_holding in [(6, True), (2, False), (0, False)]:
        for node in left:
            await node.start()
        await open_page(publisher)
        await publish(publisher, 1)
        assert holds_events(publisher) == (days > 0)
        for node in left:
            node.skip_time(days * day_s)
        await asyncio.sleep(10)
        assert holds_events(publisher) == is_holding
        assert bool(publisher.incidents("groups_cut_off")) == (days == 2)


@pytest.mark.parametrize("after_s", [0, 5])
@directed
async def test_group_that_begins_in_a_minority_is_a_problem_until_the_majority_knows_it(mesh, after_s):
    a, _, c = await nodes(mesh, "abc")
    await serve(c, [], queue="known")
    await asyncio.sleep(1)
    with mesh.partition("c"):
        await asyncio.sleep(after_s)
        await serve(c, got := [])
        await serve(c, [], name="renamed", queue="known")
        await asyncio.sleep(5)
        (problem,) = problems(c)
        assert "group 'billing' of 'orders.*' has begun while this node is cut off" in problem
    await mesh.until(lambda: not problems(c), 15)
    await publish(a, 1)
    await mesh.until(lambda: got == [1], 5)


@directed
async def test_group_expires_only_after_its_last_member_has_been_absent_for_long(mesh):
    hour_s = table.SEEN_MS / 1000
    (a,) = await nodes(mesh, "a", durable_absence_s=5 * hour_s)
    agent = await serve(a, got := [])
    a.skip_time(10 * hour_s)
    await publish(a, 1)
    await asyncio.sleep(1)
    await a.call(agent.close)
    a.skip_time(5.5 * hour_s)
    await publish(a, 2)
    a.skip_time(hour_s)
    with pytest.raises(zmesh.UnknownAgent):
        await publish(a, 3)
    await serve(a, got)
    await mesh.until(lambda: got == [1, 2], 5)


@directed
async def test_problem_of_a_group_without_members_names_the_group_until_one_returns(mesh):
    a, b = await nodes(mesh, "ab")

    def sources():
        return [each.source for each in a.network.problems() if each.kind == "messages_waiting"]

    await serve(b, got := [])
    mesh.power_off("b")
    await mesh.until(lambda: not a.network.registry.is_alive("b"), 20)
    await publish(a, 1)
    await mesh.until(sources, 30)
    assert sources() == ["a subscriber in the queue group 'billing' of group 'orders.*'"]
    await b.start()
    await serve(b, got)
    await mesh.until(lambda: got == [1] and not sources(), 10)


@directed
async def test_later_events_do_not_overtake_the_backlog(mesh):
    a, b = await nodes(mesh, "ab")
    await b.call((await serve(b, got := [])).close)
    await asyncio.sleep(1)
    await publish(a, *range(100))
    await asyncio.gather(serve(a, got), publish(a, *range(100, 200)))
    await mesh.until(lambda: len(got) == 200, 20)
    assert got == list(range(200))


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


async def run_program(node, kind, name, pattern):
    """Run a durable subscriber for longer than a replacement takes, and return its values."""
    got = []
    if kind == "function":
        agent = await serve(node, got, pattern, module=name)
        await asyncio.sleep(directory.PRESUMED_S + 2)
        await node.call(agent.close)
        return got

    async def loop():
        with mock.patch.object(sys, "argv", ["script.py", name]):
            subscription = node.network.topic(pattern, int).subscribe(queue="billing", durable=True)
        async with subscription as events:
            with suppress(zmesh.RequestTimeout):
                while True:
                    got.append((await events.receive(directory.PRESUMED_S + 2)).value)

    await node.call(loop)
    return got


@pytest.mark.parametrize("kinds", ["loop loop", "function function", "function loop", "loop function"])
@directed
async def test_programs_that_take_turns_on_one_machine_keep_their_own_events(mesh, kinds):
    (a,) = await nodes(mesh, "a")
    programs = list(zip(kinds.split(), ("invoices", "archive"), ("orders.new", "orders.>"), strict=True))
    for values in [], [1, 2], [3]:
        await publish(a, *values)
        assert [await run_program(a, *program) for program in programs] == [values, values]


@directed
async def test_loop_takes_over_the_backlog_of_its_own_former_pattern(mesh):
    (a,) = await nodes(mesh, "a")
    await run_program(a, "loop", "invoices", "orders.new")
    await publish(a, 1)
    assert await run_program(a, "loop", "invoices", "orders.>") == [1]
    assert await groups(a) == [("orders.>", False, 0)]


@directed
async def test_loop_that_joins_the_group_of_a_function_does_not_take_its_place(mesh):
    (a,) = await nodes(mesh, "a")
    for kind in "function", "loop":
        await run_program(a, kind, "invoices", "orders.new")
    await publish(a, 1)
    assert await run_program(a, "function", "invoices", "orders.>") == [1]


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
    await serve(b, [], queue="spy")  # It is paused.
    await asyncio.sleep(1)
    with pytest.raises(zmesh.Refused):
        await b.call(delete_durable_group, ClientRights(b.network, Frontend.COMMAND), "orders.*", "billing")
    await b.call(node_of(b.network).group_directory.delete, ("orders.*", "billing"))  # This skips b's own check.
    await b.call(node_of(b.network).group_directory.begin, 9, ("orders.>", "spy"), "", None)  # So does this.
    assert await groups(a) == [("orders.*", False, 0)]


@directed
async def test_keeper_without_the_right_passes_on_only_what_a_subscriber_has_signed(mesh):
    a, b = await nodes(mesh, "ab")
    policy = (
        b'[everyone]\nmay.publish-to = ["orders.>"]\n[hub]\nnodes = ["a"]\nmay.offer = ["bill"]\n'
        b'[billing]\ncapabilities = ["bill"]\nmay.subscribe-to = ["orders.*"]\n'
    )
    await a.call(a.network.apply_policy, policy)
    await a.agent(7, capabilities=["bill"])
    await a.call(node_of(a.network).group_directory.begin, 7, ("orders.*", "billing"), "", None)
    await a.leave()
    kept = node_of(b.network).group_directory.table
    kept.merge(replace(kept.records["orders.*", "billing"], queue="altered"))
    mesh.nodes.reverse()
    c = await mesh.node("c")
    await publish(c, 1)
    assert list(node_of(c.network).group_directory.table.records) == [("orders.*", "billing")]
