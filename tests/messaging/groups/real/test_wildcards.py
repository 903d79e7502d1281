"""Patterns of groups: whoever joins one hears every name it stands for, once, in order, from the first message on."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.messaging.groups.real.test_subscriptions import groups_at
from tests.support.real_meshes import PATIENCE_S, Ear, Mesh, in_loop, link_of, until
from zmesh.messaging.groups.local_members import LocalMembers, topic_of
from zmesh.messaging.groups.publisher import NodePatterns, Publisher
from zmesh.messaging.groups.subscriber import Subscriptions
from zmesh.messaging.protocol.frames import TopicControl, TopicControlKind
from zmesh.messaging.protocol.topics import TopicPublisher


async def member(node: zmesh.AgentNetwork, agent_id: int, *groups: str) -> Ear:
    ear = Ear()
    agent = await node.register_agent(agent_id, handler=ear)
    for group in groups:
        await agent.join_group(group)
    return ear


async def publish(agent: zmesh.Agent, *groups: str) -> None:
    """The name itself to each group; returns when everybody who has a say has it."""
    for receipt in [await agent.publish(group, group.encode()) for group in groups]:
        await receipt.delivered(PATIENCE_S)


def groups_of(ear: Ear) -> Counter[str | None]:
    return Counter(message.group for message in ear.messages)


NAMES = ("sensors.hall.temp", "sensors.hall.humidity", "sensors.roof.temp", "sensors", "motors.left.temp")


@in_loop
async def test_a_pattern_is_every_name_it_stands_for_on_every_node(home: Path, loop: str) -> None:
    async with Mesh(home) as mesh:
        nodes = [await mesh.node(name) for name in "abc"]
        wanted = {
            "sensors.*.temp": ["sensors.hall.temp", "sensors.roof.temp"],
            "sensors.>": ["sensors.hall.temp", "sensors.hall.humidity", "sensors.roof.temp"],
            "*": ["sensors"],
            ">": [*NAMES],
            "*.left.*": ["motors.left.temp"],
            "sensors.hall.temp": ["sensors.hall.temp"],
        }
        ears = [
            {pattern: await member(node, 100 * n + k, pattern) for k, pattern in enumerate(wanted)}
            for n, node in enumerate(nodes)
        ]
        publisher = await nodes[0].register_agent(1000)
        for _ in range(3):
            await publish(publisher, *NAMES)
        everybody = [(ear, wanted[pattern]) for of_node in ears for pattern, ear in of_node.items()]
        await until(lambda: all(len(ear.heard) == 3 * len(names) for ear, names in everybody), "all are heard")
        assert all(groups_of(ear) == Counter(names * 3) for ear, names in everybody)
        assert all(message.payload.decode() == message.group for ear, _ in everybody for message in ear.messages)


@in_loop
async def test_once_for_an_agent_however_many_of_its_patterns_match(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        publisher = await a.register_agent(1)
        ears = [await member(n, 10 + k, ">", "a.*", "a.b", "*.b", "a.>") for k, n in enumerate((a, b))]
        for _ in range(100):
            await publish(publisher, "a.b")
        await until(lambda: all(len(ear.heard) >= 100 for ear in ears), "all are heard")
        await publish(publisher, "last")
        await until(lambda: all(ear.heard[-1] == b"last" for ear in ears), "and what comes after")
        assert [len(ear.heard) for ear in ears] == [101, 101]


@pytest.mark.slow
@in_loop
async def test_nothing_is_missed_from_the_first_message_of_a_name_on(home: Path) -> None:
    async with Mesh(home) as mesh:
        nodes = [await mesh.node(name) for name in "abc"]
        ears = [await member(node, 10 + n, "rooms.>") for n, node in enumerate(nodes)]
        publishers = [await node.register_agent(n) for n, node in enumerate(nodes)]

        async def speak(agent: zmesh.Agent) -> None:
            for number in range(1000):
                await agent.publish(f"rooms.{number % 50}.{agent.agent_id}", b"%d" % number)
                if number % 7 == 0:
                    await asyncio.sleep(0)

        await asyncio.gather(*map(speak, publishers))
        await until(lambda: all(len(ear.heard) == 3000 for ear in ears), "everybody hears everything")
        for ear in ears:
            for agent in publishers:
                own = [m for m in ear.messages if m.from_agent == agent.agent_id]
                for room in range(50):
                    heard = [int(m.payload) for m in own if m.group == f"rooms.{room}.{agent.agent_id}"]
                    assert heard == list(range(room, 1000, 50)), "in order, once"
        assert sum(node.statistics().lost_topic_gap for node in nodes) == 0


@pytest.mark.ablation
@in_loop
async def test_without_the_direct_way_the_first_message_takes_a_reminder(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The rule taken away: what is published before a node's subscription has come is then repaired, later."""
    monkeypatch.setattr(TopicPublisher, "send_directly", lambda self, data: ())
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        ear = await member(b, 10, "rooms.>")
        publisher = await a.register_agent(1)
        await publish(publisher, "rooms.one")
        await until(lambda: ear.heard == [b"rooms.one"], "it is repaired")
        assert a.statistics().frames_sent > 0
        assert groups_at(b).subscriptions.feed("a", topic_of("rooms.one")).subscriber.expected == 2


@in_loop
async def test_a_pattern_joined_later_has_the_names_there_are(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        publisher = await a.register_agent(1)
        await publish(publisher, "rooms.one", "rooms.two")
        ear = await member(b, 10, "rooms.*")
        await publish(publisher, "rooms.two", "rooms.three", "rooms.one")
        await until(lambda: len(ear.heard) == 3, "all of it is heard")
        assert groups_of(ear) == Counter(["rooms.one", "rooms.two", "rooms.three"])


@in_loop
async def test_an_agent_that_leaves_a_pattern_still_gets_its_other_groups(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        publisher = await a.register_agent(1)
        ear = Ear()
        agent = await b.register_agent(10, handler=ear)
        for group in ("rooms.*", "rooms.one", "*.two"):
            await agent.join_group(group)
        await publish(publisher, "rooms.one", "rooms.two", "rooms.three")
        await until(lambda: len(ear.heard) == 3, "all of it is heard")
        await agent.leave_group("rooms.*")
        assert groups_at(b).subscriptions.feed("a", topic_of("rooms.three")) is None
        left = groups_at(a).publisher.topic("rooms.three").machine
        await until(lambda: not left.is_subscribed("b"), "a knows")
        await publish(publisher, "rooms.three", "rooms.one", "rooms.two")
        await until(lambda: len(ear.heard) == 5, "the other two are heard")
        assert ear.heard[3:] == [b"rooms.one", b"rooms.two"]
        await agent.close()
        await until(lambda: not groups_at(a).publisher.topic("rooms.one").machine.is_subscribed("b"), "nobody is there")
        await publish(publisher, "rooms.four")
        assert not groups_at(a).publisher.topic("rooms.four").machine.has_subscribers


@in_loop
async def test_an_agent_that_leaves_and_joins_again_at_once_gets_messages(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        publisher = await a.register_agent(1)
        ear = Ear()
        agent = await b.register_agent(10, handler=ear)
        await agent.join_group("rooms.*")
        await publish(publisher, "rooms.one")
        for number in range(20):
            await agent.leave_group("rooms.*")
            if number % 2:
                await asyncio.sleep(0.001 * number)
            await agent.join_group("rooms.*")
        topic = groups_at(a).publisher.topic("rooms.one")
        await until(lambda: topic.machine.is_subscribed("b"), "a knows that b hears it")
        before = len(ear.heard)
        await publish(publisher, "rooms.one", "rooms.new")
        await until(lambda: set(ear.heard[before:]) >= {b"rooms.one", b"rooms.new"}, "both are heard")


@in_loop
async def test_a_pattern_matches_a_publisher_that_restarts(home: Path) -> None:
    async with Mesh(home) as mesh:
        b = await mesh.node("b")
        ear = await member(b, 10, "rooms.*")
        for number in range(2):
            a = await mesh.node("a", by=b)
            await publish(await a.register_agent(1), "rooms.one", "rooms.two")
            await until(lambda seen=2 * number + 2: len(ear.heard) == seen, "both are heard")
            await a.leave_network()


@in_loop
async def test_one_publishes_to_names_alone(home: Path) -> None:
    async with Mesh(home) as mesh:
        agent = await (await mesh.node("a")).register_agent(1)
        for pattern in ("*", "rooms.*", ">", "rooms.>"):
            with pytest.raises(zmesh.UsageError, match="cannot publish to the wildcard"):
                await agent.publish(pattern, b"")
        for name in ("rooms..one", ".", "rooms.>.one", "room*", ">one", "rooms.a>b"):
            for attempt in (agent.publish(name, b""), agent.join_group(name)):
                with pytest.raises(zmesh.UsageError, match="invalid group name"):
                    await attempt


@pytest.mark.parametrize("missing", [None, "", b"lab", 7, ["lab"]])
@in_loop
async def test_what_has_no_name_reaches_nobody(home: Path, missing: object) -> None:
    """Above all None, as of an environment variable that is not set, is not taken for everybody."""
    async with Mesh(home) as mesh:
        node = await mesh.node("a")
        agent, ear = await node.register_agent(1), Ear()
        await node.register_agent(2, handler=ear)
        with pytest.raises(zmesh.UsageError, match="a group name must have 1 to 200 bytes"):
            await agent.publish(missing, b"secret")
        await agent.broadcast(b"for all")
        await until(lambda: ear.heard == [b"for all"], "only the broadcast is heard")


async def refused_of_ten_groups(home: Path, monkeypatch: pytest.MonkeyPatch) -> int:
    """How many a publisher with room for five refuses that are joined and left one after the other."""
    monkeypatch.setattr("zmesh.messaging.groups.publisher.MAX_TOPICS_FOR_PEERS", 5)
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        agent, publisher = await b.register_agent(1), await a.register_agent(2)
        await publish(publisher, "stays")

        async def is_refused(group: str) -> bool:
            before = a.statistics().dropped_malformed
            joining = asyncio.create_task(agent.join_group(group))
            await until(lambda: joining.done() or a.statistics().dropped_malformed > before, "it is taken or refused")
            if not joining.cancel():  # a refusal has no answer
                await joining
            await agent.leave_group(group)
            return a.statistics().dropped_malformed > before

        return sum([await is_refused(f"room {number}") for number in range(10)])


@in_loop
async def test_names_that_others_have_left_make_room_for_new_ones(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert await refused_of_ten_groups(home, monkeypatch) == 0


@in_loop
async def test_a_name_that_was_forgotten_too_early_is_remembered(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        await member(b, 10, "lab")
        publisher, incarnation = groups_at(a).publisher, a.info().incarnation
        publisher.receive_control("b", TopicControl(TopicControlKind.UNSUBSCRIBED, topic_of("lab"), incarnation, 0))
        publisher.forget_idle()
        assert not publisher.has_topic("lab")
        publisher.receive_control("b", TopicControl(TopicControlKind.POSITION, topic_of("lab"), incarnation, 1))
        assert publisher.topic("lab").machine.is_subscribed("b")


@in_loop
async def test_if_names_stayed_there_would_soon_be_no_new_ones(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Publisher, "forget_idle", lambda self: None)
    assert await refused_of_ten_groups(home, monkeypatch) == 7


@pytest.mark.ablation
@pytest.mark.parametrize(
    ("owner", "name", "ablated"),
    [
        pytest.param(NodePatterns, "matching", lambda self, group: [], id="new names are told"),
        pytest.param(
            LocalMembers,
            "is_received",
            lambda self, topic: topic in self.topics,
            id="a name is heard that was not asked for",
        ),
    ],
)
@in_loop
async def test_without_a_rule_a_new_group_is_missed(
    home: Path, monkeypatch: pytest.MonkeyPatch, owner: type, name: str, ablated: Any
) -> None:
    monkeypatch.setattr(owner, name, ablated)
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        ear = await member(b, 10, "rooms.*", "end")
        publisher = await a.register_agent(1)
        await publish(publisher, "rooms.one", "end")
        await until(lambda: b"end" in ear.heard, "what was asked for by name is heard")
        assert b"rooms.one" not in ear.heard


async def hears_after_a_late_unsubscribe(home: Path) -> bool:
    """Whether a name is heard although a control message of having left came after the new subscription; "end" is heard
    anyhow.
    """
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        ear = await member(b, 10, "rooms.*", "end")
        await until(lambda: not groups_at(b).subscriptions.unreported, "b has said that it is still there")
        publisher = await a.register_agent(1)
        await publish(publisher, "rooms.zero")
        await until(lambda: b"rooms.zero" in ear.heard, "a has heard it")
        late = TopicControl(TopicControlKind.UNSUBSCRIBED, topic_of("rooms.*"), a.info().incarnation, 0)
        groups_at(a).publisher.receive_control("b", late)
        link_of(b, "a").connected()  # as on a new connection, after which all is said
        await publish(publisher, "end")
        await until(lambda: b"end" in ear.heard, "what was asked for by name is heard")
        await publish(publisher, "rooms.one", "end")
        await until(lambda: ear.heard.count(b"end") == 2, "and again")
        return b"rooms.one" in ear.heard


@in_loop
async def test_a_late_control_message_of_having_left_is_set_right(home: Path) -> None:
    assert await hears_after_a_late_unsubscribe(home)


@pytest.mark.ablation
@in_loop
async def test_without_the_control_message_on_a_new_connection_it_is_not(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Subscriptions, "reconnected", lambda self, node_id: None)
    assert not await hears_after_a_late_unsubscribe(home)
