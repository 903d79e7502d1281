"""Who gets a durable message to a group, one rule at a time, on the virtual clock."""

import asyncio

import pytest

import zmesh
from tests.messaging.durable.test_sender import Sender, Worker, numbers
from tests.support.directed import directed
from tests.support.real_meshes import in_loop, node_of
from zmesh import MessageState
from zmesh.messaging.durable.groups.table import SEEN_MS
from zmesh.messaging.durable.recipients import GroupDelivery
from zmesh.messaging.protocol.durable.work_queue import MIN_PREFETCH

pytestmark = pytest.mark.computes

GROUP, QUEUE = "jobs", "workers"
HOUR_S = SEEN_MS / 1000


async def member(node, agent_id, worker=None, group=GROUP, queue=None):
    agent = await node.agent(agent_id, handler=worker or Worker())
    await node.call(agent.join_group, group, queue=queue)
    await asyncio.sleep(0.6)  # heartbeats announce the agent and its queue
    return agent


async def copies(sender, group=GROUP):
    """How many copies of a message to the group are stored."""
    before = sender.node.statistics.durable_stored
    try:
        await sender.publish(group)
    except zmesh.UnknownAgent:
        return 0
    assert sender.node.statistics.durable_stored > before, "a message to nobody is refused"
    return sender.node.statistics.durable_stored - before


async def pair(mesh, **settings):
    a, b = await mesh.node("a", **settings), await mesh.node("b", durable_attempts=1)
    return await Sender.on(a), a, b


async def go_away(mesh, node, agent, sender):
    await node.leave()
    await mesh.until(lambda: sender.node.network.registry.agent(agent.agent_id) is None, 2.0)


# -- copies ------------------------------------------------------------------------------------------------------------


@directed
async def test_a_message_is_stored_for_all_members_or_for_none(mesh):
    sender, a, b = await pair(mesh, durable_limit_bytes=1000)
    for agent_id in (9, 10):
        await member(b, agent_id)
    with pytest.raises(zmesh.JournalError, match="durable_limit_bytes"):
        await sender.publish(GROUP, bytes(501))
    await sender.handled(await sender.publish(GROUP, bytes(500)))
    assert a.statistics.durable_stored == 2


@directed
async def test_a_receipt_is_as_far_as_the_last_copy_and_fails_with_any(mesh):
    sender, a, b = await pair(mesh)
    await a.call((await a.agent(8, handler=lambda message: None)).join_group, GROUP)
    nine = await member(b, 9)
    await sender.handled(await sender.publish(GROUP))
    await go_away(mesh, b, nine, sender)
    receipt = await sender.publish(GROUP, b"bad")
    for wait in (receipt.sent, receipt.delivered, receipt.handled):
        with pytest.raises(zmesh.RequestTimeout):
            await a.call(wait, 0.2)
    assert (receipt.is_delivered, receipt.state, receipt.cause) == (False, MessageState.QUEUED, "")
    await b.start()
    await member(b, 9)
    with pytest.raises(zmesh.MessageFailed, match="ValueError: bad"):
        await sender.handled(receipt)
    assert (receipt.is_delivered, receipt.cause) == (True, "handler_error")


@directed
async def test_messages_that_are_published_together_keep_their_groups(mesh):
    (sender, a, b), worker = await pair(mesh), Worker()
    await member(b, 9, worker, "jobs.*")
    groups = ["jobs.a", "jobs.b", "jobs.a"]
    for _ in range(2):  # the second time nobody is asked for members, and all are stored in one tick
        receipts = await a.call(lambda: asyncio.gather(*(sender.agent.publish(g, b"", durable=True) for g in groups)))
        await sender.handled(*receipts)
    assert [message.group for message in worker.messages[3:]] == groups


@pytest.mark.parametrize("queue", [None, QUEUE])
@directed
async def test_a_publisher_gets_no_copy_of_its_own_message(mesh, queue):
    a = await mesh.node("a")
    sender = await Sender.on(a)
    await a.call(sender.agent.join_group, GROUP, queue=queue)
    assert await copies(sender) == 0


@directed
async def test_changes_of_members_count_at_once_and_after_a_restart(mesh):
    sender, a, b = await pair(mesh)
    nine = await member(b, 9)
    assert (await copies(sender), await copies(sender, "other")) == (1, 0)
    await member(b, 10, group="*")
    assert (await copies(sender), await copies(sender, "other")) == (2, 1)
    eleven = await member(b, 11, queue=QUEUE)
    await b.call(nine.join_group, GROUP, queue=QUEUE)  # in place of its plain membership
    assert await copies(sender) == 2
    await b.call(nine.leave_group, GROUP)
    await b.call(eleven.close)
    await go_away(mesh, b, nine, sender)
    await a.start()
    assert await copies(await Sender.on(a)) == 1


@directed
async def test_members_here_count_as_they_join_and_leave_and_those_of_a_restarted_node_are_asked_for(mesh):
    sender, a, b = await pair(mesh)
    await member(b, 9)
    assert await copies(sender) == 1
    eight = await member(a, 8)
    assert await copies(sender) == 2
    await a.call(eight.leave_group, GROUP)
    assert await copies(sender) == 1
    await b.start()
    await member(b, 10)
    await mesh.until(lambda: a.network.registry.agent(10), 3.0)  # first its predecessor is asked whether it lives
    assert await copies(sender) == 2


@directed
async def test_a_node_that_does_not_name_its_members_is_waited_for_once(mesh):
    sender, a, b = await pair(mesh)
    await member(a, 8)
    await member(b, 9)
    with mesh.paused("b"):
        await copies(sender)
        began = mesh.now
        await copies(sender)
        assert mesh.now - began < 0.1


@directed
async def test_under_a_policy_plain_members_and_those_of_queues_get_their_copies(mesh):
    sender, a, b = await pair(mesh)
    await a.call(
        a.network.apply_policy, b'[everyone]\nmay.publish-to = ["jobs"]\nmay.subscribe-to = ["jobs", "news"]\n'
    )
    await member(b, 9)
    await b.call((await member(b, 10, queue=QUEUE)).join_group, "news", queue=QUEUE)
    await sender.handled(await sender.publish(GROUP))
    assert b.statistics.durable_handled == 2


@directed
async def test_a_member_that_a_new_policy_forbids_gets_no_copies(mesh):
    sender, a, b = await pair(mesh)
    await member(a, 8)
    await member(b, 9)
    assert await copies(sender) == 2
    await a.call(a.network.apply_policy, b'[hub]\nnodes = ["a"]\nmay.do = "everything"\n')
    assert await copies(sender) == 1


@directed
async def test_a_node_that_ignores_the_policy_gets_no_copies_of_a_forbidden_group(mesh):
    sender, a, b = await pair(mesh)
    await a.call(a.network.apply_policy, b'[publishers]\nnodes = ["a"]\nmay.publish-to = ["jobs"]\n')
    await b.call(node_of(b.network).access.install, None)
    await member(b, 9)
    assert await copies(sender) == 0


# -- members that are away ---------------------------------------------------------------------------------------------


@directed
async def test_a_copy_waits_for_an_absent_member_as_long_as_the_setting_says(mesh):
    sender, _, b = await pair(mesh, durable_absence_s=3.0)
    nine = await member(b, 9)
    await sender.handled(await sender.publish(GROUP))
    await go_away(mesh, b, nine, sender)
    receipt = await sender.publish(GROUP)
    assert await mesh.until(lambda: receipt.cause == "expired", 4.0) == pytest.approx(3.0, abs=0.2)


@directed
async def test_a_member_is_forgotten_when_it_has_been_away_for_too_long(mesh):
    sender, a, b = await pair(mesh, durable_absence_s=5 * HOUR_S)
    nine = await member(b, 9)
    assert await copies(sender) == 1
    a.skip_time(10 * HOUR_S)
    assert await copies(sender) == 1  # it is here, and its absence counts from now
    await go_away(mesh, b, nine, sender)
    a.skip_time(5.5 * HOUR_S)
    assert await copies(sender) == 1, "it may have been here an hour longer than was recorded"
    a.skip_time(HOUR_S)
    assert await copies(sender) == 0


@directed
async def test_a_member_with_a_random_id_gets_copies_while_it_is_cut_off_and_none_when_it_is_gone(mesh):
    sender, _, b = await pair(mesh)
    agent = await member(b, None)
    assert await copies(sender) == 1
    with mesh.partition("b"):
        await asyncio.sleep(3.0)
        receipt = await sender.publish(GROUP)
    await sender.handled(receipt, within_s=10.0)
    await go_away(mesh, b, agent, sender)
    assert await copies(sender) == 0


@directed
async def test_a_copy_for_a_member_with_a_random_id_expires_within_hours(mesh):
    sender, a, b = await pair(mesh)
    for agent_id in (9, None):
        await member(b, agent_id)
    await sender.handled(await sender.publish(GROUP))
    await asyncio.sleep(0.1)  # until the copies are deleted
    mesh.power_off("b")
    assert await copies(sender) == 2
    a.skip_time(2 * HOUR_S)
    await a.start()
    assert a.statistics.lost_expired == 1


# -- queues ------------------------------------------------------------------------------------------------------------


@directed
async def test_a_member_that_is_stuck_has_little_in_advance_and_others_do_the_rest(mesh):
    (sender, a, b), quick = await pair(mesh), Worker()
    await member(b, 9, Worker(stuck_at=b"0"), queue=QUEUE)
    for payload in numbers(20):
        await sender.publish(GROUP, payload)
    await asyncio.sleep(1.0)
    assert b.statistics.durable_kept == MIN_PREFETCH
    await member(a, 8, quick, queue=QUEUE)
    await asyncio.sleep(3.0)
    assert sorted(quick.done, key=int) == numbers(19, 1)
    assert sender.work_of(8, 9) == [0, 1]


@directed
async def test_a_quick_member_gets_more_in_advance(mesh):
    sender, _, b = await pair(mesh)
    await member(b, 9, worker := Worker(pause_s=0.05), queue=QUEUE)
    for payload in numbers(60):
        await sender.publish(GROUP, payload)
    await asyncio.sleep(1.5)
    assert 4 * MIN_PREFETCH < b.statistics.durable_kept - len(worker.done) <= 22


@directed
async def test_messages_to_a_queue_go_to_who_has_the_least_to_do_and_not_into_maintenance(mesh):
    sender, a, b = await pair(mesh)
    here, there = Worker(pause_s=0.1), Worker(pause_s=0.1)
    await member(a, 8, here, queue=QUEUE)
    await member(b, 9, there, queue=QUEUE)
    await sender.handled(*await asyncio.gather(*(sender.publish(GROUP) for _ in range(4))))
    assert (len(here.done), len(there.done)) == (2, 2)
    await b.call(b.network.drain, 2.0)
    await sender.handled(*await asyncio.gather(*(sender.publish(GROUP) for _ in range(4))))
    assert (len(here.done), len(there.done)) == (6, 2)


@directed
async def test_what_has_not_left_for_a_silent_member_moves_long_before_what_it_has(mesh):
    (sender, a, b), other = await pair(mesh, durable_takeover_s=6.0), Worker()
    await member(b, 9, Worker(stuck_at=b"0"), queue=QUEUE)
    receipts = [await sender.publish(GROUP, payload) for payload in numbers(MIN_PREFETCH + 1)]
    await asyncio.sleep(0.2)
    mesh.power_off("b")
    await asyncio.sleep(3.0)
    await member(a, 8, other, queue=QUEUE)
    assert other.done == numbers(1, MIN_PREFETCH)
    await sender.handled(*receipts, within_s=6.0)
    assert sorted(other.done) == numbers(MIN_PREFETCH + 1)


@directed
async def test_a_publisher_that_leaves_gives_members_all_that_waits(mesh):
    sender, a, b = await pair(mesh)
    await member(b, 9, Worker(stuck_at=b"0"), queue=QUEUE)
    for payload in numbers(20):
        await sender.publish(GROUP, payload)
    began = mesh.now
    await a.leave()
    assert (b.statistics.durable_kept, mesh.now - began < 1.0) == (20, True)


@directed
async def test_messages_to_a_queue_without_members_wait_for_the_first_that_comes(mesh):
    sender, a, b = await pair(mesh)
    nine = await member(b, 9, queue=QUEUE)
    await sender.handled(await sender.publish(GROUP))
    await go_away(mesh, b, nine, sender)
    sending = a.call((await sender.publish(GROUP, b"waits")).sent)
    await member(a, 8, other := Worker(), queue=QUEUE)
    assert (sending.done(), other.done) == (True, [b"waits"])
    await b.start()
    await member(b, 9, back := Worker(), queue=QUEUE)
    await sender.handled(*await sender.together(9, [b"new"]))
    assert back.done == [b"new"]


@directed
async def test_a_publisher_that_leaves_does_not_wait_for_members_that_are_away(mesh):
    sender, a, b = await pair(mesh)
    nine = await member(b, 9, queue=QUEUE)
    await sender.handled(await sender.publish(GROUP))
    await go_away(mesh, b, nine, sender)
    await sender.publish(GROUP)
    began = mesh.now
    await a.leave()
    assert mesh.now - began < 1.0


# -- changes while the publisher is down -------------------------------------------------------------------------------


async def member_of_stopped_publisher(mesh, queue=None):
    sender, a, b = await pair(mesh)
    nine = await member(b, 9, queue=queue)
    await sender.handled(await sender.publish(GROUP))
    await a.leave()
    return a, b, nine


async def copies_after_restart(node):
    await node.start()
    await asyncio.sleep(5)
    return await copies(await Sender.on(node))


@pytest.mark.parametrize("queue", [None, QUEUE])
@pytest.mark.parametrize("rejoins", [False, True])
@directed
async def test_a_restarted_publisher_learns_that_a_member_has_left(mesh, queue, rejoins):
    a, b, nine = await member_of_stopped_publisher(mesh, queue)
    await b.call(nine.leave_group, GROUP)
    if rejoins:
        await b.call(nine.join_group, GROUP, queue=queue)
    assert await copies_after_restart(a) == (1 if rejoins else 0)


@directed
async def test_a_restarted_member_that_has_not_rejoined_yet_still_gets_copies(mesh):
    a, b, _ = await member_of_stopped_publisher(mesh)
    await b.start()
    await b.agent(9, handler=Worker())
    assert await copies_after_restart(a) == 1


@pytest.mark.parametrize(("later", "rejoins", "expected"), [(99, False, 0), (100, False, 1), (100, True, 0)])
@directed
async def test_the_last_hundred_groups_that_an_agent_has_left_are_remembered(mesh, later, rejoins, expected):
    a, b, nine = await member_of_stopped_publisher(mesh)
    await b.call(nine.leave_group, GROUP)
    for number in range(later):
        await b.call(nine.leave_group, f"other.{number}")
        if rejoins and not number:
            await b.call(nine.join_group, f"other.{number}")
    assert await copies_after_restart(a) == expected


@pytest.mark.parametrize("leaves", [False, True])
@directed
async def test_the_former_node_of_an_absent_member_does_not_end_its_membership(mesh, leaves):
    sender, a, b = await pair(mesh)
    await member(b, 10)
    nine = await member(b, 9)
    if leaves:
        await b.call(nine.leave_group, GROUP)
    await b.call(nine.close)
    c = await mesh.node("c")
    nine = await member(c, 9)
    await sender.handled(await sender.publish(GROUP))
    await go_away(mesh, c, nine, sender)
    assert await copies_after_restart(a) == 2


@in_loop
async def test_unexpected_error_of_a_copy_is_not_reported_as_success():
    class BrokenDelivery:
        async def handled(self, _number):
            raise RuntimeError("broken")

    copy = zmesh.Receipt(BrokenDelivery(), 0)
    receipt = zmesh.Receipt(GroupDelivery([copy]), 0)
    with pytest.raises(RuntimeError, match="broken"):
        await receipt.handled()
