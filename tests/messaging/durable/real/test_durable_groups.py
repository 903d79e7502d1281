"""Durable messages to groups and their queues, between real nodes. Simulations are in ``tests/testing``."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.support.real_meshes import PATIENCE_S, USUAL_WAITS, Mesh, agents, in_loop, node_of, until
from zmesh.messaging.durable.service import MemberCopy
from zmesh.messaging.durable.tables import InboxTable
from zmesh.messaging.protocol.durable.codec import DurableBatchAck, SequencePosition
from zmesh.messaging.validation import SendOptions

GROUP = "jobs"


class Heard(list[tuple[int | None, bytes]]):
    """A handler that records what its agents get."""

    def __call__(self, message: zmesh.AgentMessage) -> None:
        assert message.group == GROUP
        assert message.message_type is zmesh.MessageType.BROADCAST
        self.append((message.to_agent, message.payload))


@in_loop
async def test_who_has_joined_gets_what_is_published_from_then_on_and_who_has_left_gets_nothing(home: Path) -> None:
    heard = Heard()
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        publisher, own = await a.register_agent(7), await a.register_agent(8, handler=heard)
        nine, ten = await b.register_agent(9, handler=heard), await b.register_agent(10, handler=heard)
        await publisher.join_group(GROUP)
        await nine.join_group(GROUP)
        await nine.join_group("*")
        for number, (agent, joins) in enumerate([(own, True), (ten, True), (nine, False), (own, False)]):
            await (agent.join_group(GROUP) if joins else agent.leave_group(GROUP))
            receipt = await publisher.publish(GROUP, b"%d" % number, durable=True)
            await receipt.handled(PATIENCE_S)
        await asyncio.gather(nine.leave_group("*"), ten.close())
        with pytest.raises(zmesh.UnknownAgent, match="group 'jobs': it has no other"):
            await publisher.publish(GROUP, b"to nobody", durable=True)
    assert sorted(heard) == [
        *((8, b"%d" % number) for number in range(3)),
        *((9, b"%d" % number) for number in range(4)),
        *((10, b"%d" % number) for number in range(1, 4)),
    ]


@in_loop
async def test_a_queue_takes_what_is_published_while_none_of_its_members_is_present(home: Path) -> None:
    heard = Heard()
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        publisher = await a.register_agent(7)
        await (await b.register_agent(9, handler=heard)).join_group(GROUP, queue="workers")
        await until(lambda: a.registry.queues_of(GROUP), "the queue is known")
        await (await publisher.publish(GROUP, b"0", durable=True)).handled(PATIENCE_S)
        await b.leave_network()
        await until(lambda: not a.registry.queues_of(GROUP), "nobody is in the queue")
        receipt = await publisher.publish(GROUP, b"1", durable=True)
        c = await mesh.node("c")
        await (await c.register_agent(10, handler=heard)).join_group(GROUP, queue="workers")
        await receipt.handled(PATIENCE_S)
    assert heard == [(9, b"0"), (10, b"1")]


@in_loop
async def test_a_program_that_publishes_and_ends_need_not_wait(home: Path) -> None:
    heard = Heard()
    began = asyncio.Event()

    async def handle(message: zmesh.AgentMessage) -> None:
        await began.wait()
        heard(message)

    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        await (await b.register_agent(9, handler=handle)).join_group(GROUP, queue="workers")
        await until(lambda: a.registry.queues_of(GROUP), "the queue is known")
        publisher = await a.register_agent(7)
        await asyncio.gather(*(publisher.publish(GROUP, b"%d" % number, durable=True) for number in range(100)))
        await a.leave_network()
        began.set()
        await until(lambda: len(heard) == 100, "all are done without their publisher")


@pytest.fixture
def buried_late(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Any]]:
    """Deletions from inboxes wait here until they are called."""
    waiting: list[Any] = []
    delete = InboxTable.delete

    def later(self: InboxTable, spans: Any, **options: Any) -> None:
        waiting.append(lambda: delete(self, spans, **options))

    monkeypatch.setattr(InboxTable, "delete", later)
    yield waiting
    monkeypatch.undo()


@in_loop
async def test_the_sender_keeps_work_until_it_is_a_dead_letter_on_a_disk(home: Path, buried_late: list[Any]) -> None:
    def fail(message: zmesh.AgentMessage) -> None:
        raise ValueError("not today")

    async with Mesh(home) as mesh:
        a, b = await mesh.pair(durable_attempts=1)
        await b.register_agent(9, ["sum"], handler=fail)
        await a.registry.wait_for_agent(9, PATIENCE_S)
        seven, durable = await a.register_agent(7), node_of(a).durable
        receipt = await seven.send(zmesh.Capability("sum"), b"x", durable=True)
        with pytest.raises(zmesh.MessageFailed, match="not today"):
            await receipt.handled(PATIENCE_S)
        await b.register_agent(10)
        await a.registry.wait_for_agent(10, PATIENCE_S)
        await (await seven.send(10, b"notes come in order")).delivered(PATIENCE_S)
        assert durable.work_of(9) == 1
        await until(lambda: buried_late, "it is to be buried")
        buried_late.pop()()
        await until(lambda: durable.work_of(9) == 0, "the sender has let go")


@pytest.mark.slow
@in_loop
async def test_what_a_node_has_lost_with_its_disk_is_sent_again(home: Path) -> None:
    done: list[bytes] = []
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        await b.register_agent(9, ["sum"])  # it does not read
        await a.registry.wait_for_agent(9, PATIENCE_S)
        seven = await a.register_agent(7)
        for number in range(3):
            receipt = await seven.send(zmesh.Capability("sum"), b"%d" % number, durable=True)
            await receipt.delivered(PATIENCE_S)
        explanation = str(await a.why(receipt.message_id))
        assert "in this journal, for agent 9, no delivery attempt yet" in explanation
        assert "this journal keeps a copy until it is handled" in explanation
        await b.leave_network()
        (home / "default" / "nodes" / "b" / "messages.sqlite").unlink()
        b = await mesh.node("b")
        await b.register_agent(9, ["sum"], handler=lambda message: done.append(message.payload))
        await until(lambda: len(done) == 3, "all are done after all")
        assert done == [b"0", b"1", b"2"]


POLICY = b"""
[publishers]
nodes = ["a"]
may.publish-to = ["jobs", "secrets"]

[members]
nodes = ["b"]
may.subscribe-to = ["jobs"]
"""


@in_loop
async def test_a_policy_lets_members_hear_what_nobody_may_send_them(home: Path) -> None:
    heard = Heard()
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(durable_attempts=1)
        publisher = await a.register_agent(7)
        member = await b.register_agent(9, handler=heard)
        await member.join_group(GROUP)
        await b.register_agent(10, handler=heard)
        await a.apply_policy(POLICY)
        await (await publisher.publish(GROUP, b"0", durable=True)).handled(PATIENCE_S)
        with pytest.raises(zmesh.MessageFailed, match="does not allow a to send"):
            await (await publisher.send(9, b"1", durable=True)).handled(PATIENCE_S)
        with pytest.raises(zmesh.Refused, match="publish"):
            await publisher.publish("news", b"2", durable=True)
        options = SendOptions(zmesh.MessageType.BROADCAST, is_durable=True)
        to_another = node_of(a).durable.publish(7, GROUP, options, MemberCopy(10), b"3")  # as to a member
        with pytest.raises(zmesh.MessageFailed):
            await (await to_another).handled(PATIENCE_S)
    assert heard == [(9, b"0")]


@pytest.mark.slow
@in_loop
async def test_a_member_whose_node_ignores_the_policy_counts_as_nobody(home):
    async with Mesh(home) as mesh:
        a, b = await mesh.node("a"), await mesh.node("b", timings=USUAL_WAITS)  # nobody confirms its subscription
        publisher, member = await agents(a, b)
        await a.apply_policy(POLICY)
        node_of(b).access.install(None)
        await member.join_group("secrets")
        with pytest.raises(zmesh.UnknownAgent, match="no other subscriber that the policy allows"):
            await publisher.publish("secrets", b"", durable=True)


@in_loop
async def test_only_the_node_of_an_agent_says_what_that_has_done(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        is_over = asyncio.Event()

        async def work(_: zmesh.AgentMessage) -> None:
            await is_over.wait()

        await (await b.register_agent(9, handler=work)).join_group(GROUP, queue="workers")
        await until(lambda: a.registry.queues_of(GROUP), "the queue is known")
        sent = await (await a.register_agent(7)).publish(GROUP, b"0", durable=True)
        await sent.delivered(PATIENCE_S)
        outbox = node_of(a).durable.outbox
        assert outbox is not None
        number = int(sent.message_id.rpartition(":")[2], 16)
        ended = DurableBatchAck(b"", ended=[SequencePosition(9, int(zmesh.MessagePriority.NORMAL), number)])
        for node_id, state in (("c", zmesh.MessageState.DELIVERED), ("b", None)):
            outbox.receive_ack(node_id, ended)
            assert outbox.state_of(sent.message_id) is state
        is_over.set()


@pytest.mark.slow
@pytest.mark.parametrize("is_sealed", [False, True])
@in_loop
async def test_a_member_gets_its_copy_before_its_node_has_announced_the_agent(home: Path, is_sealed: bool) -> None:
    """That it has joined is reported over the link, which is quicker than the gossip about new agents."""
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        sender, heard = await a.register_agent(7), []
        await (await b.register_agent(9, handler=heard.append)).join_group(GROUP)
        await a.registry.wait_for_agent(9, PATIENCE_S)
        await (await sender.publish(GROUP, b"first", durable=True)).handled(PATIENCE_S)
        for _ in range(5):
            member = await b.register_agent(handler=heard.append)
            await member.join_group(GROUP)
            await (await sender.publish(GROUP, b"next", durable=True, sealed=is_sealed)).handled(PATIENCE_S)
            assert member.agent_id in [message.to_agent for message in heard]
