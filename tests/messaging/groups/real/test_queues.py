"""Queues of groups: of the members of one queue exactly one gets each message, whoever comes, goes or dies."""

from __future__ import annotations

import asyncio
import signal
from collections import Counter
from pathlib import Path

import pytest

import zmesh
from tests.messaging.rpc.real.test_failover import asked, worker_process
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, until
from zmesh.messaging.routes.router import Destination, Router
from zmesh.testing import inspect_node

GROUP, QUEUE = "jobs", "workers"


class Members:
    """Agents that write down what they get, each under its id."""

    def __init__(self) -> None:
        self.got: dict[int, list[bytes]] = {}
        self.groups: Counter[str | None] = Counter()

    async def add(
        self, network: zmesh.AgentNetwork, agent_id: int, queue: str | None, group: str = GROUP
    ) -> zmesh.Agent:
        got = self.got[agent_id] = []

        def handle(message: zmesh.AgentMessage) -> None:
            got.append(message.payload)
            self.groups[message.group] += 1
            assert message.to_agent == agent_id
            assert message.message_type is zmesh.MessageType.BROADCAST

        agent = await network.register_agent(agent_id, handler=handle)
        await agent.join_group(group, queue=queue)
        return agent

    def of(self, *agent_ids: int) -> list[bytes]:
        """What those have got together."""
        return sorted(payload for agent_id in agent_ids for payload in self.got[agent_id])


def jobs(count: int, first: int = 0) -> list[bytes]:
    return [f"{number:04}".encode() for number in range(first, first + count)]


async def members_known(network: zmesh.AgentNetwork, count: int, group: str = GROUP) -> None:
    """Wait until a node knows so many members of all queues of a group."""
    registry = network.registry

    def known() -> int:
        return sum(len(registry.members(queue)) for queue in registry.queues_of(group))

    await until(lambda: known() == count, f"{count} members are known")


async def publish(publisher: zmesh.Agent, payloads: list[bytes]) -> None:
    """And wait until each is handled by the members of queues."""
    receipts = [await publisher.publish(GROUP, payload) for payload in payloads]
    async with asyncio.timeout(PATIENCE_S):
        for receipt in receipts:
            await receipt.delivered()
            await receipt.handled()
            assert receipt.is_delivered


@in_loop
async def test_one_of_a_queue_gets_each_message_and_everybody_else_all(home: Path, loop: str) -> None:
    async with Mesh(home) as mesh:
        members = Members()
        a, b = await mesh.pair()
        c = await mesh.node("c")
        for agent_id, network, queue in ((1, a, QUEUE), (2, a, QUEUE), (3, c, QUEUE), (4, c, "audit"), (5, a, None)):
            await members.add(network, agent_id, queue)
        publisher = await members.add(b, 6, QUEUE)  # it does not hear itself
        await members_known(b, 5)
        await publish(publisher, jobs(300))
        assert members.of(1, 2, 3) == jobs(300)
        assert members.of(4) == jobs(300)
        await until(lambda: members.of(5) == jobs(300), "the plain member has got all")
        assert members.of(6) == []
        assert min(len(members.got[agent_id]) for agent_id in (1, 2, 3)) > 50
        assert set(members.groups) == {GROUP}


@in_loop
async def test_handled_waits_for_the_handler(home: Path, loop: str) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        proceed, begun, done = asyncio.Event(), 0, 0

        async def handle(message: zmesh.AgentMessage) -> None:
            nonlocal begun, done
            begun += 1
            await proceed.wait()
            done += 1

        await (await a.register_agent(1, handler=handle)).join_group(GROUP, queue=QUEUE)
        publisher = await b.register_agent(9)
        await members_known(b, 1)
        receipts = [await publisher.publish(GROUP, payload) for payload in jobs(3)]
        handled = asyncio.gather(*(receipt.handled() for receipt in receipts))
        await until(lambda: begun == 3, "they are at work")
        for receipt in receipts:
            await receipt.delivered(PATIENCE_S)
        assert await asyncio.wait([handled], timeout=0.1) == (set(), {handled})
        proceed.set()
        await handled
        assert done == 3


@in_loop
async def test_keys_go_with_the_messages(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        reader, publisher = await a.register_agent(1), await b.register_agent(9)
        await reader.join_group(GROUP, queue=QUEUE)
        await members_known(b, 1)
        for key in ("room-1", "", "\N{GREEK SMALL LETTER PI}"):
            await publisher.publish(GROUP, b"job", key=key)
            message = await anext(reader)
            assert (message.key, message.payload, message.group) == (key, b"job", GROUP)


@in_loop
async def test_order_holds_for_each_publisher_and_member(home: Path) -> None:
    async with Mesh(home) as mesh:
        members = Members()
        a, b = await mesh.pair()
        for agent_id in (1, 2):
            await members.add(a, agent_id, QUEUE)
        publisher = await b.register_agent(9)
        await members_known(b, 2)
        await publish(publisher, jobs(200))
        for agent_id in (1, 2):
            assert members.got[agent_id] == sorted(members.got[agent_id])


@in_loop
async def test_members_of_this_node_and_large_messages(home: Path) -> None:
    async with Mesh(home) as mesh:
        members, a = Members(), await mesh.node("a")
        for agent_id in (1, 2):
            await members.add(a, agent_id, QUEUE)
        publisher = await a.register_agent(9)
        payloads = [bytes([number]) * 100_000 for number in range(10)]
        await publish(publisher, payloads)
        assert members.of(1, 2) == sorted(payloads)
        b = await mesh.node("b")
        remote = await b.register_agent(10)
        await members_known(b, 2)
        await publish(remote, payloads)
        assert members.of(1, 2) == sorted(2 * payloads)


@in_loop
async def test_patterns_have_queues_too(home: Path) -> None:
    async with Mesh(home) as mesh:
        members = Members()
        a, b = await mesh.pair()
        await members.add(a, 1, QUEUE, "jobs.*")
        await members.add(a, 2, QUEUE, "jobs.*")
        publisher = await b.register_agent(9)
        await members_known(b, 2, "jobs.resize")
        receipts = [await publisher.publish("jobs.resize", payload) for payload in jobs(20)]
        for receipt in receipts:
            await receipt.handled(PATIENCE_S)
        assert members.of(1, 2) == jobs(20)
        assert set(members.groups) == {"jobs.resize"}


@in_loop
async def test_members_of_a_queue_may_join_and_leave(home: Path) -> None:
    async with Mesh(home) as mesh:
        members = Members()
        a, b = await mesh.pair()
        one = await members.add(a, 1, QUEUE)
        publisher = await b.register_agent(9)
        await members_known(b, 1)
        await publish(publisher, jobs(20))
        await members.add(a, 2, QUEUE)
        await members_known(b, 2)
        await publish(publisher, jobs(20, 20))
        assert len(members.got[2]) == 10
        await one.leave_group(GROUP)
        await members_known(b, 1)
        before = len(members.got[1])
        await publish(publisher, jobs(20, 40))
        assert len(members.got[1]) == before
        assert members.of(1, 2) == jobs(60)
        await one.join_group(GROUP)  # plainly, and not in a queue any more
        await publish(publisher, jobs(5, 60))
        await until(lambda: members.got[1][before:] == jobs(5, 60), "a plain member gets all")


@in_loop
async def test_messages_of_a_closed_member_go_to_another(home: Path) -> None:
    async with Mesh(home) as mesh:
        members = Members()
        a, b = await mesh.pair()
        reader = await a.register_agent(1)  # it reads by iteration, and does not
        await reader.join_group(GROUP, queue=QUEUE)
        publisher = await b.register_agent(9)
        await members_known(b, 1)
        receipts = [await publisher.publish(GROUP, payload) for payload in jobs(20)]
        await until(lambda: inspect_node(a).mailboxes[1].queued == 20, "all wait there")
        await members.add(a, 2, QUEUE)
        await members_known(b, 2)
        await reader.close()
        for receipt in receipts:
            await receipt.handled(PATIENCE_S)
        assert members.of(2) == jobs(20)
        assert b.statistics().queued_moved == 20


@in_loop
async def test_where_nobody_is_left_the_receipt_says_so(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        reader = await a.register_agent(1)
        await reader.join_group(GROUP, queue=QUEUE)
        publisher = await b.register_agent(9)
        await members_known(b, 1)
        receipt = await publisher.publish(GROUP, b"job")
        await until(lambda: inspect_node(a).mailboxes[1].queued, "it waits there")
        await reader.close()
        with pytest.raises(zmesh.MessageFailed, match="agent_closed"):
            await receipt.handled(PATIENCE_S)
        assert receipt.cause == "agent_closed"
        assert b.statistics().lost_unknown_agent == 1


@in_loop
async def test_messages_of_a_killed_member_go_to_another(home: Path) -> None:
    async with Mesh(home) as mesh:
        members, a = Members(), await mesh.node("a")
        async with worker_process(home, a, "hold") as process:
            await members_known(a, 1)
            publisher = await a.register_agent(9)
            receipts = [await publisher.publish(GROUP, payload) for payload in jobs(10)]
            await asked(process)
            await members.add(a, 2, QUEUE)
            process.send_signal(signal.SIGKILL)
            for receipt in receipts:
                await receipt.handled(PATIENCE_S)
            assert members.of(2) == jobs(10)
            assert a.statistics().queued_moved == 10


@pytest.mark.ablation
@in_loop
async def test_without_the_rule_it_is_lost(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Who does not give it to another is noticed."""

    def refuse(*_: object) -> Destination:
        raise zmesh.UnknownAgent

    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        reader, spare = await a.register_agent(1), await a.register_agent(2)
        await reader.join_group(GROUP, queue=QUEUE)
        publisher = await b.register_agent(9)
        await members_known(b, 1)
        receipt = await publisher.publish(GROUP, b"job")
        await until(lambda: inspect_node(a).mailboxes[1].queued, "it waits there")
        await spare.join_group(GROUP, queue=QUEUE)
        await members_known(b, 2)
        monkeypatch.setattr(Router, "choose_member", refuse)
        await reader.close()
        with pytest.raises(zmesh.MessageFailed):
            await receipt.handled(PATIENCE_S)
        assert inspect_node(a).mailboxes[2].queued == 0


@in_loop
async def test_invalid_queues_are_refused(home: Path) -> None:
    async with Mesh(home) as mesh:
        agent = await (await mesh.node("a")).register_agent(1)
        for queue in ("", "x" * 201, 7):
            with pytest.raises(zmesh.UsageError):
                await agent.join_group(GROUP, queue=queue)
        with pytest.raises(zmesh.UsageError):
            await agent.join_group("a..b", queue=QUEUE)
        with pytest.raises(zmesh.UsageError, match="does not receive retained messages"):
            await agent.join_group(GROUP, queue=QUEUE, last=1)


@in_loop
async def test_a_publisher_that_has_left_is_not_told_that_its_message_was_handled(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.node("a"), await mesh.node("b")
        member = await b.register_agent(9, handler=lambda _message: asyncio.Event().wait())
        await member.join_group(GROUP, queue=QUEUE)
        await until(lambda: a.registry.queues_of(GROUP), "the queue is known")
        receipt = await (await a.register_agent(7)).publish(GROUP, b"work")
        await receipt.delivered(PATIENCE_S)
        await a.leave_network()
        with pytest.raises(zmesh.PeerLost, match="before the message was confirmed"):
            await receipt.handled(PATIENCE_S)
