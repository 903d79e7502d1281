"""Groups and broadcasts with peers that are slow, silent or gone: who waits for them, and for how long."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial

import pytest

import zmesh
from tests.messaging.groups.real.test_broadcast_trees import broadcast, trees_of
from tests.messaging.groups.real.test_last_values import publish, publishers_ignore_replays
from tests.messaging.groups.real.test_subscriptions import groups_at
from tests.messaging.groups.real.test_wildcards import groups_of, member
from tests.messaging.groups.real.test_wildcards import publish as publish_names
from tests.support.directed import DirectedMesh, directed, knows
from tests.support.meshes import SimulatedMesh, simulated
from tests.support.processes import number_payload
from tests.support.real_meshes import PATIENCE_S, Ear, agents, link_of, near_size, until
from zmesh.messaging.groups.conflating_publisher import MAX_SUBSCRIPTIONS
from zmesh.messaging.groups.local_members import MAX_PATTERNS_PER_NODE, LocalMembers, conflated_topic_of, topic_of
from zmesh.messaging.groups.publisher import MAX_TOPICS_FOR_PEERS
from zmesh.testing import inspect_node

KIB = 1024


# -- joining and leaving -----------------------------------------------------------------------------------------------


@simulated
async def test_joining_a_group_does_not_wait_for_a_node_that_has_left(
    mesh: SimulatedMesh, caplog: pytest.LogCaptureFixture
) -> None:
    a, b = await mesh.pair()
    seven, _ = await agents(a, b)
    await b.leave_network()
    await until(lambda: len(a.registry.nodes(zmesh.NodeStatus.ACTIVE)) == 1, "a knows")
    await seven.join_group("lab")
    assert groups_at(a).subscriptions.feed("b", topic_of("lab")), "its last messages may still come"
    assert "did not confirm" not in caplog.text


@pytest.mark.parametrize("size", [1, 512 * KIB], ids=["small", "large"])
@pytest.mark.parametrize("way", ["group", "pattern", "newest", "broadcast"])
@directed
async def test_a_killed_subscriber_is_no_lost_message(mesh: DirectedMesh, way: str, size: int) -> None:
    a, b = await mesh.node("a"), await mesh.node("b")
    heard: list[zmesh.AgentMessage] = []
    seven, nine = await a.agent(7), await b.agent(9, handler=heard.append)
    await b.call(nine.join_group, "lab.*" if way == "pattern" else "lab.door", newest=way == "newest")
    send = seven.broadcast if way == "broadcast" else partial(seven.publish, "lab.door")
    await a.call(send, b"")
    await mesh.until(lambda: heard, 5.0)
    b.host.kill()
    mesh.nodes.remove(b)
    for _ in range(10):
        await a.call(send, bytes(size))
        await asyncio.sleep(0.1)
    await asyncio.sleep(45.0)
    assert [loss for loss in a.network.losses() if loss.cause != "superseded"] == []
    assert not a.incidents("lagging_subscriber")


@pytest.mark.parametrize(("has_restarted", "delivered"), [(False, 1), (True, 0)])
@directed
async def test_newest_message_is_not_lost_when_its_subscriber_returns_without_it(
    mesh: DirectedMesh, has_restarted: bool, delivered: int
) -> None:
    a, b = await mesh.node("a"), await mesh.node("b")
    got = []
    seven, nine = await a.agent(7), await b.agent(9, handler=got.append)
    await b.call(nine.join_group, "lab.door", newest=True)
    with mesh.partition("b"):
        for _ in range(3):
            await a.call(seven.publish, "lab.door", b"")
            await asyncio.sleep(0.1)
        await asyncio.sleep(40.0)
        if has_restarted:
            await b.start()
    await mesh.until(lambda: knows(a, b), 10.0)
    await asyncio.sleep(5.0)
    assert len(got) == delivered
    assert a.statistics.lost_peer_lost == 0


@simulated
async def test_an_answer_that_comes_with_the_timeout_causes_no_warning(
    mesh: SimulatedMesh, caplog: pytest.LogCaptureFixture
) -> None:
    a, b = await mesh.pair()
    seven, _ = await agents(a, b)
    await (await b.register_agent(1)).publish("lab", b"")
    await asyncio.sleep(1.0)
    joining = asyncio.create_task(seven.join_group("lab"))
    for _ in range(2):  # the feed is made in a callback, and the task waits for it an iteration later
        await asyncio.sleep(0)
    feed = groups_at(a).subscriptions.feed("b", topic_of("lab"))
    answered = feed.answered.wait

    async def answer_with_the_timeout() -> None:
        await answered()
        await asyncio.Event().wait()

    feed.answered.wait = answer_with_the_timeout
    await joining
    assert "did not confirm" not in caplog.text


@simulated
async def test_leaving_waits_only_so_long_for_one_that_is_silent(
    mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = await mesh.pair()
    member = await a.register_agent(1)
    await member.join_group("lab")
    link = link_of(a, "b")
    monkeypatch.setattr(type(link), "acknowledged", lambda self, number: asyncio.Event().wait())
    await member.leave_group("lab")
    await until(lambda: not groups_at(b).publisher.topic("lab").machine.is_subscribed("a"), "b knows all the same")


@simulated
async def test_a_publisher_that_does_not_answer_is_waited_for_no_longer_than_so(
    mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    publishers_ignore_replays(monkeypatch)
    a, b = await mesh.pair()
    a.retain("log")
    publisher = await a.register_agent(1)
    await publish(publisher, "log", ("", b"retained"))
    ear = Ear()
    joining = asyncio.create_task((await b.register_agent(10, handler=ear)).join_group("log", last=1))
    topic = groups_at(a).publisher.topic("log")
    await until(lambda: topic.machine.is_subscribed("b"), "it is in the group")
    await publish(publisher, "log", ("", b"live"))
    await joining
    await until(lambda: ear.heard == [b"live"], "what is live comes all the same")
    assert "did not report its retained messages" in caplog.text


# -- many names --------------------------------------------------------------------------------------------------------


@simulated
async def test_there_are_limits_to_names_and_to_patterns(mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmesh.messaging.groups.groups.MAX_GROUPS", 3)
    a, b = await mesh.pair()
    agent = await a.register_agent(1)
    await member(b, 2, "1", "2", "3")
    await publish_names(agent, "1", "2", "3", "1")
    with pytest.raises(zmesh.UsageError, match="publish to at most 3 groups"):
        await agent.publish("4", b"")
    publisher = groups_at(a).publisher
    for number in range(MAX_PATTERNS_PER_NODE + 5):
        publisher.subscribed("b", topic_of(f"{number}.*"))
    assert a.statistics().dropped_malformed == 5, "a peer chooses how many, so they are bounded and counted"
    assert b.statistics().dropped_malformed == 0


def limits_reached(node: zmesh.AgentNetwork) -> list[str]:
    return [problem.reason for problem in node.problems() if problem.kind == "too_many_groups"]


@simulated
async def test_a_node_with_too_many_patterns_names_the_limit_until_it_has_fewer(
    mesh: SimulatedMesh, caplog: pytest.LogCaptureFixture
) -> None:
    a, b = await mesh.pair()
    publisher = await a.register_agent(1)
    await publisher.publish("other", b"")
    heard: list[bytes] = []
    agent = await b.register_agent(2, handler=lambda message: heard.append(message.payload))
    await asyncio.gather(*(agent.join_group(f"room{number}.*") for number in range(MAX_PATTERNS_PER_NODE)))
    assert limits_reached(b) == []
    await agent.join_group("last.*")
    (reason,) = limits_reached(b)
    assert "more than 1,000 patterns" in reason
    assert f"'last.*': {reason}" in caplog.text
    assert "did not confirm" not in caplog.text
    await agent.leave_group("room0.*")
    assert limits_reached(b) == []
    await agent.join_group("last.*")
    await publisher.publish("last.one", b"heard")
    await until(lambda: heard == [b"heard"], "the pattern receives")


@pytest.mark.parametrize(
    ("name_of", "limit", "text"),
    [
        (topic_of, MAX_TOPICS_FOR_PEERS, "10,000 topics"),
        (conflated_topic_of, MAX_SUBSCRIPTIONS, "10,000 subscriptions with newest=True"),
    ],
    ids=["topics", "newest"],
)
@simulated
async def test_a_publisher_names_the_limit_at_which_it_refuses_subscriptions(
    mesh: SimulatedMesh, name_of: Callable[[str], bytes], limit: int, text: str
) -> None:
    a, b = await mesh.pair()
    for number in range(limit + 1):
        groups_at(a).publisher.subscribed("b", name_of(f"room{number}"))
    (reason,) = limits_reached(a)
    assert text in reason
    await b.leave_network()
    await until(lambda: not limits_reached(a), "the problem ends")


@pytest.mark.sweep
@pytest.mark.parametrize("crowded", ["the publisher", "the subscriber", "both"])
@simulated
async def test_names_that_are_used_once_are_forgotten(
    mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, crowded: str
) -> None:
    """A program may name a group after each job. Whoever hears them by a pattern misses nothing, old names included."""
    if crowded != "the subscriber":
        monkeypatch.setattr("zmesh.messaging.groups.groups.MAX_GROUPS", 30)
        monkeypatch.setattr("zmesh.messaging.groups.publisher.SPARE_TOPICS", 10)
    if crowded != "the publisher":
        monkeypatch.setattr("zmesh.messaging.groups.subscriber.CROWDED_FEEDS", 10)
    a, b = await mesh.pair()
    agent = await a.register_agent(1)
    ear, by_name = await member(b, 10, "jobs.>"), await member(b, 11, "jobs.7")
    names = [f"jobs.{number}" for number in range(100)]
    receipts = []
    for round_number in range(2):
        for name in names:
            receipts.append(await agent.publish(name, b"%d" % round_number))
            await asyncio.sleep(0.07)
        for receipt in receipts:
            await receipt.delivered(PATIENCE_S)
    await until(lambda: len(ear.heard) >= 200, "all are heard")
    assert sorted(ear.heard) == [b"0"] * 100 + [b"1"] * 100
    assert groups_of(ear) == Counter(names * 2)
    assert by_name.heard == [b"0", b"1"]
    assert len({receipt.message_id for receipt in receipts}) == 200
    assert {message.message_id for message in ear.messages} == {receipt.message_id for receipt in receipts}
    assert b.statistics().lost_topic_gap == 0
    if crowded != "the publisher":
        subscriptions = groups_at(b).subscriptions
        assert sum(subscriptions.feed("a", topic_of(name)) is not None for name in names) < 100
    if crowded != "the subscriber":
        assert sum(groups_at(a).publisher.has_topic(name) for name in names) < 100


# -- who is slow -------------------------------------------------------------------------------------------------------


async def miss_some(
    mesh: SimulatedMesh, group: str | None
) -> tuple[list[int], list[zmesh.MissedMessages], int, list[zmesh.Incident]]:
    """What agent 9 heard of 400 messages while its handler was stalled, what it was told, and what its node counted."""
    proceed = asyncio.Event()
    heard: list[int] = []
    missed: list[zmesh.MissedMessages] = []

    async def slow(message: zmesh.AgentMessage) -> None:
        await proceed.wait()
        heard.append(int.from_bytes(message.payload[:8], "big"))

    a, b = await mesh.pair(window_bytes=64 * KIB, handler_concurrency=1)
    seven, nine = await agents(a, b, b_handler=slow)
    nine.on_missed(missed.append)
    if group is not None:
        await nine.join_group(group)
    for number in range(400):
        payload = number_payload(number, 16 * KIB)  # Together they exceed the history.
        await (seven.broadcast(payload) if group is None else seven.publish(group, payload))
    feed = groups_at(b).subscriptions.feed("a", topic_of(group))
    await until(lambda: feed.subscriber.known_end > 400, "all has been published, and b knows")
    proceed.set()
    await until(lambda: len(heard) + b.statistics().lost_topic_gap >= 400, "all are accounted for")
    return heard, missed, b.statistics().lost_topic_gap, list(inspect_node(a).incidents)


@pytest.mark.parametrize("group", ["log"])  # of broadcasts, publishers hold the last 4 MiB for whoever comes back
@simulated
async def test_a_slow_agent_is_told_exactly_what_it_missed(mesh: SimulatedMesh, group: str | None, caplog) -> None:
    heard, missed, counted, incidents = await miss_some(mesh, group)
    assert "node b is falling behind on 'log'" in caplog.text
    assert sum(m.count for m in missed) == counted > 0
    assert len(heard) + sum(m.count for m in missed) == 400
    assert heard == sorted(set(heard))
    absent = sorted(set(range(400)) - set(heard))
    first = int(missed[0].first_message_id.rpartition(":")[2], 16)
    assert absent[0] == first - 1, "records are numbered from 1"
    assert {(m.node_id, m.group) for m in missed} == {("a", group)}
    assert [i.source for i in incidents if i.kind == "lagging_subscriber"] == ["b"]


@pytest.mark.ablation
@simulated
async def test_without_the_callback_only_the_counter_knows(
    mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LocalMembers, "report_missed", lambda *arguments: None)
    _, missed, counted, _ = await miss_some(mesh, "log")
    assert counted > 0
    assert missed == []


# -- along trees -------------------------------------------------------------------------------------------------------


async def grow(mesh: SimulatedMesh, count: int, **settings: object) -> tuple[list[zmesh.Agent], list[Ear]]:
    """Start so many more nodes, each with an agent of its number."""
    numbers = range(len(mesh.nodes), len(mesh.nodes) + count)
    nodes, ears = [await mesh.node(f"n{number}", **settings) for number in numbers], [Ear() for _ in numbers]
    return [await node.register_agent(n, handler=ear) for n, node, ear in zip(numbers, nodes, ears, strict=True)], ears


@simulated
async def test_a_node_that_joins_later_gets_the_broadcasts_from_then_on(
    mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    near_size(monkeypatch, 1)
    (origin, *_), (_, *ears) = await grow(mesh, 5)
    await broadcast(origin, [b"before"])
    await until(lambda: all(ear.heard == [b"before"] for ear in ears), "all hear it")
    _, (late,) = await grow(mesh, 1)
    incarnation = mesh.nodes[0].info().incarnation
    await until(lambda: trees_of(mesh.nodes[5]).position_of("n0", incarnation) == 2, "it was told")
    await broadcast(origin, [b"after"])
    await until(lambda: late.heard == [b"after"], "it hears what follows")
    assert mesh.nodes[5].statistics().lost_topic_gap == 0


@simulated
async def test_an_agent_that_does_not_read_stops_no_tree_and_counts_what_it_misses(
    mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    near_size(monkeypatch, 1)
    speakers, ears = await grow(mesh, 4, window_bytes=64 * KIB)
    slow = await mesh.nodes[0].register_agent(100)  # nobody reads what it is sent
    count, size = 400, 10_000  # in all, more than the first credit of three links
    await broadcast(speakers[1], [b"%06d" % number + bytes(size) for number in range(count)])
    await until(lambda: len(ears[0].heard) == len(ears[2].heard) == count, "the others hear all, on its node too")
    heard: list[int] = []

    async def catch_up() -> None:
        async for message in slow:
            heard.append(int(message.payload[:6]))

    reading = asyncio.create_task(catch_up())
    await until(lambda: len(heard) + mesh.nodes[0].statistics().lost_topic_gap == count, "each is heard or counted")
    reading.cancel()
    assert heard == sorted(dict.fromkeys(heard))
