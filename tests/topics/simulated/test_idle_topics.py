"""Topics that are no longer used leave no memory behind, and forgetting them loses and invents nothing."""

import asyncio
from contextlib import aclosing
from functools import partial

import zmesh
from tests.messaging.groups.simulated.test_shared_paths import Source, Subscriber
from tests.support import directed as support
from tests.support.census import census_of
from tests.support.real_meshes import node_of

HOUR_S = 3600
# A name is forgotten after an hour, at the next of the checks that run every five minutes.
FORGOTTEN_S = HOUR_S + 310
# Rare heartbeats make the simulated hours cheap.
SLOW = {"timings": zmesh.Timings(heartbeat_interval_s=20.0, suspect_after_s=40.0, dead_after_s=60.0)}
directed = partial(support.directed, longest_s=4 * HOUR_S)


def entries_of(node):
    return census_of(node_of(node.network).agent_manager)


async def two_nodes(mesh):
    nodes = [await mesh.node(name, **SLOW) for name in "ab"]
    return *nodes, Source(nodes[0], await nodes[0].agent())


@directed
async def test_ever_new_topics_level_off_within_two_hours(mesh):
    a, b, source = await two_nodes(mesh)
    subscribers = [await Subscriber().join(node) for node in (a, b)]
    await b.call((await b.agent(handler=lambda _message: None)).join_group, "rows.*", queue="savers")

    async def use_new_topics(count):
        for _ in range(count):
            async with a.network.topic(f"replies.{source.sent}").subscribe():
                await source.agent.publish(f"rows.{source.sent}", b"0")
            source.sent += 1
            await asyncio.sleep(30)

    await a.call(use_new_topics, 150)
    before = entries_of(a) + entries_of(b)
    await a.call(use_new_topics, 80)
    growth = entries_of(a) + entries_of(b) - before
    # The names of the last thousand closed agents are kept for error messages, whatever their topics.
    del growth["AgentNames._former"]
    assert {name: count for name, count in growth.items() if count > 20} == {}
    assert [(each.count, each.missed) for each in subscribers] == [(230, 0)] * 2


@directed
async def test_forgotten_topic_continues_without_a_gap_and_retained_values_stay(mesh):
    a, b, source = await two_nodes(mesh)
    by_pattern = await Subscriber().join(b)
    by_name = await Subscriber().join(b, "rows.1")
    memberships = node_of(b.network).agent_manager.groups.memberships
    observer = await b.call(memberships.observe, (await b.agent()).agent_id, ["rows.2"], 0)
    await a.call(a.network.retain, "kept")
    await a.call(source.agent.publish, "kept", b"7")
    await source.publish(3, 8, topics=3)
    # This topic ends at a higher number than the others, from which all new topics then start.
    for _ in range(50):
        await a.call(source.agent.publish, "busy", b"")
    await asyncio.sleep(FORGOTTEN_S)
    assert entries_of(a)["IdleTopics._evicted"] == 2

    await source.publish(3, 8, topics=3)
    await mesh.until(lambda: by_pattern.count == 6, 0.1)
    by_pattern.assert_has(6, topics=3)
    assert (by_name.got, by_name.missed) == ({"rows.1": [1, 4]}, 0)
    async with aclosing(observer.read()) as observed:
        assert [int((await b.call(anext, observed)).payload) for _ in range(2)] == [2, 5]
    late = await Subscriber().join(b, "kept", last_values=True)
    assert late.got == {"kept": [7]}


@directed
async def test_outage_after_topics_were_forgotten_repeats_and_misses_nothing(mesh):
    _, b, source = await two_nodes(mesh)
    subscriber = await Subscriber().join(b)
    await source.publish(4, 8, topics=2)
    await asyncio.sleep(FORGOTTEN_S)
    with mesh.partition("b"):
        await source.publish(4, 8, topics=2)
        await asyncio.sleep(HOUR_S / 2)
    await mesh.until(lambda: subscriber.count == 8, 300)
    subscriber.assert_has(8, topics=2)


@directed
async def test_subscriber_that_was_cut_off_for_hours_counts_what_it_has_missed(mesh):
    _, b, source = await two_nodes(mesh)
    subscriber = await Subscriber().join(b)
    await source.publish(1, 8)
    await asyncio.sleep(1)
    with mesh.partition("b"):
        await asyncio.sleep(1.2 * HOUR_S)
        await source.publish(3, 8, topics=2)
        await asyncio.sleep(FORGOTTEN_S)
    await mesh.until(lambda: subscriber.missed == 3, 300)
