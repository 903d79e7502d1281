"""A burst to a queue group is tracked as runs, and each message still has its own member, outcome and receipt.

The first message of a burst is tracked alone, so the messages that matter here come after it.
"""

from __future__ import annotations

import asyncio

import pytest

import zmesh
from tests.messaging.groups.real.test_queues import GROUP, QUEUE, Members, jobs, members_known
from tests.messaging.groups.simulated.test_queue_outcomes import Worker, outcomes, publisher_for
from tests.support.meshes import SimulatedMesh, simulated
from tests.support.real_meshes import node_of, until
from zmesh.messaging.groups.queues.sender import MAX_UNHANDLED
from zmesh.messaging.protocol.control_codec import AskOutcome
from zmesh.testing import inspect_node

pytestmark = pytest.mark.computes


async def burst(publisher: zmesh.Agent, payloads: list[bytes]) -> list[zmesh.Receipt]:
    return [await publisher.publish(GROUP, payload) for payload in payloads]


async def idle_member(network: zmesh.AgentNetwork, agent_id: int, group: str = GROUP, **options: int) -> zmesh.Agent:
    """Add a member that leaves its messages in its mailbox."""
    agent = await network.register_agent(agent_id, **options)
    await agent.join_group(group, queue=QUEUE)
    return agent


@pytest.mark.parametrize(("odd", "outcome"), [(b"bad", "handler_error"), (b"slow", "open")])
@simulated
async def test_receipts_that_are_used_later_have_their_own_outcomes(mesh: SimulatedMesh, odd: bytes, outcome: str):
    a, b = await mesh.pair()
    publisher = await publisher_for(a, b, Worker(), concurrency=2)
    receipts = await burst(publisher, [b"good", b"good", odd, b"good"])
    await asyncio.sleep(0.1)
    assert await outcomes(receipts) == ["handled", "handled", outcome, "handled"]
    assert len({receipt.message_id for receipt in receipts}) == 4


@simulated
async def test_a_run_that_begins_with_a_failure_is_not_counted_as_handled(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    receipts = await burst(await publisher_for(a, b, Worker()), [b"good", b"bad", b"good"])
    await asyncio.sleep(0.1)
    assert await outcomes(receipts) == ["handled", "handler_error", "handled"]


@simulated
async def test_a_receipt_that_is_used_during_a_burst_follows_its_message(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    publisher = await publisher_for(a, b, Worker())
    await asyncio.sleep(0.3)  # The first check for stalls would split the run.
    _, used = await burst(publisher, [b"good", b"good"])
    assert used.state is zmesh.MessageState.QUEUED
    later = await burst(publisher, [b"good", b"slow"])
    await used.handled(0.1)
    assert await outcomes(later) == ["handled", "open"]


@simulated
async def test_only_the_unhandled_messages_of_a_closed_member_go_to_another(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    members = Members()
    reader = await idle_member(b, 1)
    await members_known(a, 1)
    await burst(await a.register_agent(7), jobs(10))
    assert [(await anext(reader)).payload for _ in range(4)] == jobs(4)
    await members.add(a, 2, QUEUE)
    await reader.close()
    await until(lambda: len(members.got[2]) == 6, "the rest is handled")
    assert members.got[2] == jobs(6, 4)


@simulated
async def test_a_stalled_member_returns_messages_whose_receipts_were_never_used(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    members = Members()
    await idle_member(b, 1)
    await members_known(a, 1)
    await burst(await a.register_agent(7), jobs(8))
    await members.add(a, 2, QUEUE)
    await until(lambda: members.of(2) == jobs(8), "all are returned")
    assert members.got[2][:4] == jobs(4, 4)


@pytest.mark.parametrize("count", [2, 8, 50])
@simulated
async def test_a_stalled_member_gets_messages_back_if_its_substitute_closes(mesh: SimulatedMesh, count: int) -> None:
    a, b = await mesh.pair()
    stalled = await idle_member(b, 1)
    await members_known(a, 1)
    await burst(await a.register_agent(7), jobs(count))
    substitute = await idle_member(a, 2)
    await until(lambda: a.statistics().queued_moved >= count // 2, "the substitute has its share")
    await substitute.close()
    async with asyncio.timeout(30):
        received = [(await anext(stalled)).payload for _ in range(count)]
    assert sorted(received) == sorted(jobs(count))


@simulated
async def test_every_message_to_a_node_that_dies_during_the_bursts_is_counted_as_lost(mesh: SimulatedMesh) -> None:
    a = await mesh.node("a")
    host = mesh.program("b", lambda network: idle_member(network, 1))
    await members_known(a, 1)
    publisher = await a.register_agent(7)
    host.kill()
    published = 0
    while not a.statistics().lost_unknown_agent:
        published += len(await burst(publisher, jobs(3)))
        await asyncio.sleep(0.07)
    assert a.statistics().lost_unknown_agent == published


@simulated
async def test_a_node_that_forgot_the_question_about_a_run_is_asked_again(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    publisher = await publisher_for(a, b, Worker())
    await asyncio.sleep(0.3)  # The first check for stalls would split the run.
    dispatcher = node_of(b).plane.dispatcher
    dispatcher.register_control(AskOutcome, lambda *_: None)
    receipts = await burst(publisher, jobs(3))
    await asyncio.sleep(0.05)
    dispatcher.register_control(AskOutcome, dispatcher.outcome_reporter.asked)
    plane = node_of(a).plane
    plane.dispatcher.peer_forgot(plane.links.link_to_node("b"), 0)
    assert await outcomes(receipts) == 3 * ["handled"]


@simulated
async def test_a_publisher_that_has_left_is_not_told_that_a_waiting_burst_was_handled(mesh: SimulatedMesh) -> None:
    a = await mesh.node("a")
    mesh.program("b", lambda network: idle_member(network, 1))
    await members_known(a, 1)
    publisher = await a.register_agent(7)
    await burst(publisher, jobs(1))
    await asyncio.sleep(0.3)  # The first check for stalls would split the run.
    receipts = await burst(publisher, jobs(3))
    await a.leave_network()
    for receipt in receipts:
        with pytest.raises(zmesh.PeerLost, match="before the message was confirmed"):
            await receipt.handled(1)


@simulated
async def test_each_message_of_a_burst_goes_to_the_least_busy_member(mesh: SimulatedMesh) -> None:
    a = await mesh.node("a")
    publisher = await a.register_agent(7)
    await idle_member(a, 1)
    await burst(publisher, jobs(100))
    await idle_member(a, 2)
    await idle_member(a, 3)
    await (await burst(publisher, jobs(203)))[-1].delivered()
    assert [inspect_node(a).mailboxes[agent_id].queued for agent_id in (1, 2, 3)] == [101, 101, 101]


@simulated
async def test_the_rest_of_a_burst_avoids_a_member_that_has_closed(mesh: SimulatedMesh) -> None:
    a = await mesh.node("a")
    member = await idle_member(a, 1)
    publisher = await a.register_agent(7)
    await burst(publisher, jobs(3))
    await member.close()
    await burst(publisher, jobs(3))
    await asyncio.sleep(0.1)
    assert a.statistics().messages_sent == 3


@simulated
async def test_a_burst_waits_at_the_limit_of_unhandled_messages(mesh: SimulatedMesh) -> None:
    a = await mesh.node("a")
    reader = await idle_member(a, 1, mailbox_limit=2 * MAX_UNHANDLED)
    publishing = asyncio.create_task(burst(await a.register_agent(7), jobs(MAX_UNHANDLED + 2)))
    await asyncio.sleep(0.1)
    assert inspect_node(a).mailboxes[1].queued == MAX_UNHANDLED
    for _ in range(2):
        assert not publishing.done()
        await anext(reader)
        await asyncio.sleep(0.1)
    assert publishing.done()


@simulated
async def test_a_mixed_burst_keeps_its_order_and_the_fields_of_each_message(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    member = await idle_member(b, 1, "jobs.*")
    listener = await b.register_agent(2)
    await listener.join_group("jobs.a")
    await members_known(a, 1, "jobs.a")
    publishers = {agent_id: await a.register_agent(agent_id) for agent_id in (7, 8)}
    raw, packed = zmesh.Encoding.BYTES, zmesh.Encoding.PACKED
    usual = (7, "jobs.a", "", raw)
    others = [(8, "jobs.a", "", raw), (7, "jobs.b", "", raw), (7, "jobs.a", "key", raw), (7, "jobs.a", "", packed)]
    sent = 2 * [fields for other in others for fields in (usual, usual, other)]
    for agent_id, group, key, encoding in sent:
        await publishers[agent_id].publish(group, b"", key=key, encoding=encoding)
    for reader, expected in ((member, sent), (listener, [fields for fields in sent if fields[1] == "jobs.a"])):
        got = [await anext(reader) for _ in expected]
        assert [(each.from_agent, each.group, each.key, each.encoding) for each in got] == expected
