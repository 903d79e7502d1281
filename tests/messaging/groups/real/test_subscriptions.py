"""Subscriptions come about although nodes leave, restart and move, and although answers get lost."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from pathlib import Path

import pytest

import zmesh
from tests.support.real_meshes import (
    PATIENCE_S,
    Ear,
    Mesh,
    agents,
    always_batch,
    in_loop,
    link_of,
    node_of,
    read,
    until,
)
from zmesh.base.records import NodeRecord
from zmesh.messaging.groups.groups import Groups
from zmesh.messaging.groups.local_members import topic_of
from zmesh.messaging.groups.topics import PublishedTopic
from zmesh.messaging.protocol.topic_effects import NotifySubscriber, PublisherEffect
from zmesh.transport.connections import NodeTransports
from zmesh.transport.interfaces import PeerAddress
from zmesh.transport.zeromq import NoMoreFiles, SubSocket


def groups_at(network: zmesh.AgentNetwork) -> Groups:
    return node_of(network).agent_manager.groups


async def counts_as_subscriber(publisher: zmesh.AgentNetwork, subscriber: str, group: str | None) -> None:
    topic = groups_at(publisher).publisher.topic(group)
    await until(lambda: topic.machine.is_subscribed(subscriber), f"{subscriber} hears {group!r}")


@in_loop
async def test_groups_are_heard_although_a_file_was_missing_for_the_connection(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    failures, connect = [NoMoreFiles(), NoMoreFiles()], NodeTransports.new_subscription

    def scarce(self: NodeTransports, address: PeerAddress, received: Callable[[bytes], None]) -> SubSocket:
        if failures:
            raise failures.pop()
        return connect(self, address, received)

    monkeypatch.setattr(NodeTransports, "new_subscription", scarce)
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, nine = await agents(a, b)
        await counts_as_subscriber(a, "b", None)
        await counts_as_subscriber(b, "a", None)
        await seven.broadcast(b"to nine")
        await nine.broadcast(b"to seven")
        assert [(await read(agent, 1))[0].payload for agent in (nine, seven)] == [b"to nine", b"to seven"]


@in_loop
async def test_joining_stops_waiting_for_a_node_that_leaves(
    home: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    tell = PublishedTopic.notify_subscribers

    def silent_at_b(self: PublishedTopic, effects: Iterable[PublisherEffect]) -> None:
        tell(self, () if self.origin.node_id == "b" else effects)

    monkeypatch.setattr(PublishedTopic, "notify_subscribers", silent_at_b)
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, _ = await agents(a, b)
        joining = asyncio.create_task(seven.join_group("lab"))
        await counts_as_subscriber(b, "a", "lab")
        assert not joining.done()
        await b.leave_network()
        await joining
        assert "did not confirm" not in caplog.text


@in_loop
async def test_a_lost_answer_is_asked_for_again(
    home: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        ear = Ear()
        seven, nine = await agents(a, b, b_handler=ear)
        tell, lost = PublishedTopic.notify_subscribers, []

        def losing_the_first(topic: PublishedTopic, effects: Iterable[PublisherEffect]) -> None:
            effects, is_lab = list(effects), (topic.origin.node_id, topic.topic) == ("a", topic_of("lab"))
            if not lost and is_lab and any(isinstance(e, NotifySubscriber) for e in effects):
                lost.append(effects)
                topic.machine.remove("b")  # as when the restart of b becomes known only now
            else:
                tell(topic, effects)

        monkeypatch.setattr(PublishedTopic, "notify_subscribers", losing_the_first)
        await nine.join_group("lab")
        assert len(lost) == 1
        assert "did not confirm" not in caplog.text
        await counts_as_subscriber(a, "b", "lab")
        await (await seven.publish("lab", b"x")).delivered(PATIENCE_S)
        await until(lambda: ear.heard == [b"x"], "it is heard")
        await nine.leave_group("lab")  # the subscription was made twice, and must be gone all the same
        await until(
            lambda: not groups_at(a).publisher.topic("lab").machine.is_subscribed("b"), "a knows that b has left it"
        )
        await nine.join_group("lab")
        await (await seven.publish("lab", b"y")).delivered(PATIENCE_S)
        await until(lambda: ear.heard == [b"x", b"y"], "and it can be joined again")


@in_loop
async def test_a_restarted_subscriber_is_not_told_of_where_the_one_before_had_come_to(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        agent = await a.register_agent(7)
        publisher = groups_at(a).publisher
        always_batch(a)
        link = link_of(a, "late")  # which nobody answers yet
        for payload in (b"1", b"2"):
            await (await agent.publish("rooms.hall", payload)).sent()
            publisher.subscribed("late", topic_of("rooms.*"))
        assert {control.position for control in link.controls if control.topic == topic_of("rooms.hall")} == {2}
        publisher.forget_peer("late", incarnation=0)
        publisher.subscribed("late", topic_of("rooms.*"))
        assert {control.position for control in link.controls if control.topic == topic_of("rooms.hall")} == {3}


@in_loop
async def test_a_pattern_is_no_subscription_to_broadcasts(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        agent = await a.register_agent(7)
        publisher = groups_at(a).publisher
        publisher.subscribed("early", topic_of(">"))
        await (await agent.broadcast(b"1")).sent()
        await (await agent.publish("lab", b"2")).sent()
        publisher.subscribed("late", topic_of("*"))
        for name in ("early", "late"):
            assert publisher.topic("lab").machine.is_subscribed(name)
            assert not publisher.topic(None).machine.is_subscribed(name)


@in_loop
async def test_publishers_do_not_wait_for_a_node_that_has_left_a_group(home: Path) -> None:
    async with Mesh(home) as mesh:
        nodes = [await mesh.node(name) for name in "abc"]
        members = [await node.register_agent(number) for number, node in enumerate(nodes, 1)]
        for name, group in (("lab", "lab"), ("rooms.hall", "rooms.*")):
            await members[0].join_group(group)
            for publisher in members[1:]:
                await (await publisher.publish(name, b"x")).delivered(PATIENCE_S)
            topics = [groups_at(node).publisher.topic(name).machine for node in nodes[1:]]
            assert all(topic.is_subscribed("a") for topic in topics)
            await members[0].leave_group(group)
            assert not any(topic.is_subscribed("a") for topic in topics), f"{name}: they know when it returns"


@in_loop
async def test_nothing_is_lost_when_a_publisher_moves(home: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a", listen="tcp://0.0.0.0:0", advertise="127.0.0.1")
        b = await mesh.node("b")
        ear = Ear()
        seven, nine = await agents(a, b, b_handler=ear)
        await nine.join_group("lab")
        places = [f"tcp://127.0.0.{number}:{node_of(a).record.publish_port}" for number in (2, 3, 4)]
        curve_public = node_of(a).home.identity.curve_public

        def known() -> NodeRecord:
            return next(record for record in b.registry.records_up() if record.node_id == "a")

        sent = [b"first"]
        await seven.publish("lab", sent[0])
        await until(lambda: known().publishes, "a has said so, with its old address")
        for number in range(300):
            sent.append(b"%d" % number)
            await seven.publish("lab", sent[-1])
            if number % 100 == 50:
                place = PeerAddress(places[number // 100], curve_public)
                groups_at(b).connect(known(), place, is_wide=False)
                joining = asyncio.create_task(nine.join_group(f"room {number}"))
            await asyncio.sleep(0)
        await joining
        await until(lambda: len(ear.heard) == len(sent), "all are heard")
        assert ear.heard == sent
        assert b.statistics().lost_topic_gap == 0
        assert groups_at(b).subscriptions.peers["a"].address == PeerAddress(places[-1], curve_public)
        assert "did not confirm" not in caplog.text
