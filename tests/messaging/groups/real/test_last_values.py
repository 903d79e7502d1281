"""Late joiners get what is retained first, in order and marked, and then everything live, with no gap between."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.messaging.groups.real.test_subscriptions import groups_at
from tests.support.real_meshes import PATIENCE_S, Ear, Mesh, in_loop, node_of, read, until
from zmesh.messaging.groups.local_members import topic_of
from zmesh.messaging.groups.publisher import PublishedTopic, Publisher


async def publish(agent: zmesh.Agent, group: str, *values: tuple[str, bytes]) -> None:
    for key, value in values:
        receipt = await agent.publish(group, value, key=key)
    await receipt.delivered(PATIENCE_S)


def publishers_ignore_replays(monkeypatch: pytest.MonkeyPatch) -> None:
    """From now on, no publisher answers who asks for retained messages."""
    receive = Publisher.receive_control

    def deaf(self: Publisher, node_id: str, control: Any) -> None:
        if not control.kind.name.startswith("REPLAY"):
            receive(self, node_id, control)

    monkeypatch.setattr(Publisher, "receive_control", deaf)


def values_of(ear: Ear) -> list[tuple[str, bytes, bool]]:
    return [(message.key, message.payload, message.retained) for message in ear.messages]


@in_loop
async def test_a_late_joiner_gets_the_last_value_of_each_key_and_then_live_messages(home: Path, loop: str) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        a.retain("prices")
        publisher = await a.register_agent(1)
        await publish(publisher, "prices", ("x", b"1"), ("y", b"2"), ("x", b"3"), ("", b"4"))
        ears = [Ear(), Ear(), Ear()]
        agents = [
            await n.register_agent(k, handler=ear) for k, (n, ear) in enumerate(zip((a, b, b), ears, strict=True), 10)
        ]
        for agent in agents[:2]:
            await agent.join_group("prices", last_values=True)
        await agents[2].join_group("prices")
        wanted = [("y", b"2", True), ("x", b"3", True), ("", b"4", True)]
        assert [values_of(ear) for ear in ears] == [wanted, wanted, []], "there when join_group returns"
        await publish(publisher, "prices", ("y", b"5"))
        await until(lambda: all(("y", b"5", False) in values_of(ear) for ear in ears), "what is live is heard by all")
        assert [len(ear.messages) for ear in ears] == [4, 4, 1]
        (first, *_) = ears[1].messages
        assert (first.from_agent, first.sender_node, first.group, first.to_agent) == (1, "a", "prices", None)
        assert first.message_type is zmesh.MessageType.BROADCAST


@in_loop
async def test_the_last_hundred_of_each_publisher(home: Path) -> None:
    async with Mesh(home) as mesh:
        nodes = [await mesh.node(name) for name in "abc"]
        for node in nodes[:2]:
            node.retain("log", zmesh.Retention(last=150))
            agent = await node.register_agent(ord(node.info().node_id))
            await publish(agent, "log", *(("", b"%d" % number) for number in range(400)))
        late = await nodes[2].register_agent(10)
        await late.join_group("log", last=100)
        messages = await read(late, 200)
        for name in "ab":
            heard = [int(m.payload) for m in messages if m.sender_node == name]
            assert heard == list(range(300, 400))
        assert all(message.retained for message in messages)


@in_loop
async def test_joining_again_brings_retained_messages_again_and_live_ones_once(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        a.retain("log.>")
        publisher = await a.register_agent(1)
        await publish(publisher, "log.one", ("x", b"1"), ("y", b"2"))
        ear = Ear()
        late = await b.register_agent(10, handler=ear)
        retained = [("x", b"1", True), ("y", b"2", True)]
        await late.join_group("log.*")
        for times, name in enumerate(("log.one", "log.*", "log.*"), 1):
            await late.join_group(name, last_values=True)
            assert values_of(ear) == retained * times
        await publish(publisher, "log.one", ("x", b"3"), ("y", b"4"))
        await until(lambda: ("y", b"4", False) in values_of(ear), "what is live is heard")
        assert values_of(ear) == [*retained * 3, ("x", b"3", False), ("y", b"4", False)]


@pytest.mark.parametrize("pattern", ["log", "log.>"])
@in_loop
async def test_no_gap_and_nothing_twice_while_it_is_published(home: Path, pattern: str) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        a.retain(pattern, zmesh.Retention(last=100_000, limit_bytes=1 << 28))
        publisher = await a.register_agent(1)
        names = [pattern] if pattern == "log" else [f"log.{room}" for room in "xyz"]
        is_over = False

        async def proceed() -> int:
            number = 0
            while not is_over:
                for name in names:
                    await publisher.publish(name, b"%d" % number + bytes(1000))
                number += 1
                if number % 10 == 0:
                    await asyncio.sleep(0 if number < 20_000 else 0.01)  # never more than is retained
            return number

        publishing = asyncio.create_task(proceed())
        ears = []
        for number in range(6):
            await asyncio.sleep(0.02)
            ears.append(Ear())
            await (await (a, b)[number % 2].register_agent(10 + number, handler=ears[-1])).join_group(
                pattern, last_values=True
            )
        is_over = True
        count = await publishing
        await until(lambda: all(len(ear.heard) >= count * len(names) for ear in ears), "all is heard")
        for ear in ears:
            for name in names:
                heard = [(int(m.payload.partition(b"\0")[0]), m.retained) for m in ear.messages if m.group == name]
                assert [number for number, _ in heard] == list(range(count)), "from the first on, each once, in order"
                kinds = [is_retained for _, is_retained in heard]
                assert kinds == sorted(kinds, reverse=True), "what is retained comes first"
        assert any(any(m.retained for m in ear.messages) for ear in ears)


@in_loop
async def test_with_a_pattern_the_last_value_of_each_name(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        a.retain("rooms.*")
        a.retain("rooms.three", None)
        publisher = await a.register_agent(1)
        for value in (b"1", b"2"):
            for room in ("one", "two", "three"):
                await publish(publisher, f"rooms.{room}", ("", value))
        late = Ear()
        agent = await b.register_agent(10, handler=late)
        await agent.join_group("rooms.>", last_values=True)
        assert [(m.group, m.payload) for m in late.messages] == [("rooms.one", b"2"), ("rooms.two", b"2")]
        await publish(publisher, "rooms.four", ("", b"1"))
        await until(lambda: len(late.messages) == 3, "a new name is live")
        assert not late.messages[-1].retained


@in_loop
async def test_retained_messages_are_limited_and_evictions_counted(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        a.retain("prices", zmesh.Retention(max_keys=2))
        a.retain("log", zmesh.Retention(last=1000, limit_bytes=5000))
        publisher = await a.register_agent(1)
        await publish(publisher, "prices", *((key, b"1") for key in "abcd"))
        await publish(publisher, "log", *(("", bytes(800)) for _ in range(10)))
        assert a.statistics().retained_evicted == 2 + 5
        ear = Ear()
        agent = await b.register_agent(10, handler=ear)
        await agent.join_group("prices", last_values=True)
        await agent.join_group("log", last_values=True)
        assert [message.key for message in ear.messages] == ["c", "d", "", "", "", "", ""]


@in_loop
async def test_a_slow_joiner_is_not_flooded(home: Path) -> None:
    """A page at a time: the next is asked for when the handler has done half of the one before."""
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        a.retain("log", zmesh.Retention(last=1000, limit_bytes=1 << 28))
        publisher = await a.register_agent(1)
        await publish(publisher, "log", *(("", bytes(10_000)) for _ in range(500)))
        reader = await b.register_agent(10)
        joining = asyncio.create_task(reader.join_group("log", last_values=True))
        mailbox = node_of(b).plane.mailboxes[10]
        await until(lambda: mailbox.queued, "the first page is there")
        await publish(publisher, "log", ("", b"live"))
        assert mailbox.queued < 60
        messages = await read(reader, 501)
        assert [m.retained for m in messages] == [True] * 500 + [False]
        await joining


@in_loop
async def test_an_agent_that_leaves_while_others_stay_gets_nothing_more(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(PublishedTopic, "send_retained", lambda *_: None)
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        a.retain("log", zmesh.Retention(last=2))
        publisher = await a.register_agent(1)
        await publish(publisher, "log", ("", b"retained"))
        leaving, staying = Ear(), Ear()
        agents = [await b.register_agent(number, handler=ear) for number, ear in ((10, leaving), (11, staying))]
        joining = [asyncio.create_task(agent.join_group("log", last=2)) for agent in agents]
        await until(lambda: groups_at(a).publisher.topic("log").machine.is_subscribed("b"), "it hears the group")
        await publisher.publish("log", b"live")
        feed = groups_at(b).subscriptions.feed("a", topic_of("log"))
        await until(lambda: feed.subscriber.held_bytes > 0, "it has come, and waits for what is retained")
        await agents[0].leave_group("log")
        monkeypatch.undo()
        await until(lambda: staying.heard == [b"retained", b"live"], "who stays has both")
        await asyncio.gather(*joining)
        assert leaving.heard == []


@in_loop
async def test_wrong_wishes_are_told(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        agent = await a.register_agent(1)
        for wrong in (-1, 1.5, True, "5"):
            with pytest.raises(zmesh.UsageError, match="the number of retained messages"):
                await agent.join_group("log", last=wrong)
        with pytest.raises(zmesh.UsageError, match="cannot be combined"):
            await agent.join_group("log", last=5, last_values=True)
        with pytest.raises(zmesh.UsageError, match="a key must be a string of 1 to 200 bytes"):
            await agent.publish("log", b"", key="k" * 201)
        with pytest.raises(zmesh.ConfigurationError, match="Retention: last=0 must be an integer from 1"):
            zmesh.Retention(last=0)
        with pytest.raises(zmesh.UsageError, match="invalid group name"):
            a.retain("log..x")
        with pytest.raises(zmesh.UsageError, match="retention must be a"):
            a.retain("log", 5)
        await agent.publish("log", b"")


@in_loop
async def test_an_agent_that_is_closed_or_leaves_meanwhile_blocks_nothing(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    publishers_ignore_replays(monkeypatch)
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        a.retain("log")
        publisher = await a.register_agent(1)
        await publish(publisher, "log", ("", b"retained"))
        leaving, closing = Ear(), Ear()
        agents = [await b.register_agent(10, handler=leaving), await b.register_agent(11, handler=closing)]
        joining = [asyncio.create_task(agent.join_group("log", last=1)) for agent in agents]
        subscriptions = groups_at(b).subscriptions
        await until(lambda: len(subscriptions.replays.of(10) + subscriptions.replays.of(11)) == 2, "both have asked")
        feed = subscriptions.feed("a", topic_of("log"))
        await until(lambda: groups_at(a).publisher.topic("log").machine.is_subscribed("b"), "it hears the group")
        await publish(publisher, "log", ("", b"live"))
        await until(lambda: feed.subscriber.held_bytes > 0, "it has come")
        await agents[1].close()
        assert b.statistics().lost_agent_closed == 1
        await agents[0].leave_group("log")
        await asyncio.gather(*joining)
        assert (leaving.heard, closing.heard, feed.subscriber.held_bytes) == ([], [], 0)
