"""A handler that creates more work for itself, like a crawler, neither deadlocks nor loses any of that work."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

import pytest

import zmesh
from tests.support.meshes import simulated
from tests.support.real_meshes import node_of, until
from zmesh.messaging.mailboxes.cycles import CycleLimiter
from zmesh.messaging.protocol.topic_codec import AgentLocation

KIB = 1024
MIB = 1024 * KIB
LINKS = 8


class Crawler:
    """Visits a tree of numbered pages. Each page links to ``LINKS`` others."""

    def __init__(self, pages=400, size=4 * KIB, *, gathers=False):
        self.pages = pages
        self.size = size
        self.gathers = gathers
        self.visited = []

    def page(self, number):
        return number.to_bytes(4) + bytes(self.size)

    def links_of(self, page):
        number = int.from_bytes(page[:4])
        self.visited.append(number)
        return map(self.page, range(number * LINKS + 1, min(self.pages, (number + 1) * LINKS + 1)))

    async def visit(self, send, page):
        if self.gathers:
            await asyncio.gather(*map(send, self.links_of(page)))
        else:
            for link in self.links_of(page):
                await send(link)
        await asyncio.sleep(0.001)

    async def check(self):
        await until(lambda: len(self.visited) >= self.pages, "all pages are visited")
        assert sorted(self.visited) == list(range(self.pages))


def agent_with(send):
    async def start(network, visit, concurrency=1):
        async def crawl(message):
            await visit(partial(send, network, agent), message.payload)

        agent = await network.register_agent(capabilities=["crawl"], handler=crawl, concurrency=concurrency)
        await agent.join_group("links", queue="crawlers")
        await agent.join_group("news")
        return partial(send, network, agent)

    return start


def subscriber_with(**options):
    async def start(network, visit, concurrency=1):
        publish = network.topic("pages", bytes).publish

        @zmesh.subscriber("pages", concurrency=concurrency, **options)
        async def crawl(page: bytes) -> None:
            await visit(publish, page)

        await network.serve(crawl)
        return publish

    return start


def loop_with(**options):
    async def start(network, visit, _concurrency=1):
        topic = network.topic("pages", bytes)
        events = await topic.subscribe(**options)

        async def crawl():
            with suppress(zmesh.NotJoined):
                async for event in events:
                    await visit(topic.publish, event.value)

        node_of(network).plane.runtime.tasks.spawn(crawl())
        return topic.publish

    return start


def by_key(page):
    return zmesh.Capability("crawl", choice=zmesh.Choice.RENDEZVOUS, key=page[:4].hex())


def ready_made_for_capability(node, _, page):
    return node.send_message(zmesh.AgentMessage(1, zmesh.Capability("crawl"), page))


WAYS = {
    "id": agent_with(lambda _, agent, page: agent.send(agent.agent_id, page)),
    "ttl": agent_with(lambda _, agent, page: agent.send(agent.agent_id, page, ttl_ms=20_000)),
    "ready-made": agent_with(lambda node, agent, page: node.send_message(zmesh.AgentMessage(1, agent.agent_id, page))),
    "capability": agent_with(lambda _, agent, page: agent.send(zmesh.Capability("crawl"), page)),
    "ready-made for a capability": agent_with(ready_made_for_capability),
    "key": agent_with(lambda _, agent, page: agent.send(by_key(page), page)),
    "queue of agents": agent_with(lambda _, agent, page: agent.publish("links", page)),
    "queue": subscriber_with(queue="crawlers"),
    "topic": subscriber_with(),
    "loop": loop_with(),
    "loop in a queue": loop_with(queue="crawlers"),
    "group": agent_with(lambda _, agent, page: agent.publish("news", page)),
    "broadcast": agent_with(lambda node, _, page: node.send_message(zmesh.AgentMessage(0, None, page))),
}


async def start_members(mesh, way, nodes, visit, concurrency=1):
    """Start a member on the node of each letter. Returns the function with which the last one sends."""
    networks = {name: await mesh.node(name, window_bytes=64 * KIB) for name in dict.fromkeys(nodes)}
    for name in nodes:
        send = await WAYS[way](networks[name], visit, concurrency)
    await asyncio.sleep(2)
    return send


@pytest.mark.parametrize("gathers", [False, True], ids=["loop", "gather"])
@pytest.mark.parametrize(
    ("way", "nodes"),
    [
        ("id", "a"),
        ("ttl", "a"),
        ("ready-made", "a"),
        ("capability", "a"),
        ("capability", "ab"),
        ("ready-made for a capability", "aab"),
        ("key", "aab"),
        ("queue of agents", "ab"),
        ("queue", "a"),
        ("queue", "aab"),
        ("topic", "a"),
        ("loop", "a"),
        ("loop in a queue", "a"),
        ("loop in a queue", "aab"),
        ("group", "aa"),
        ("group", "ab"),
        ("broadcast", "a"),
    ],
)
@simulated
async def test_crawler_visits_every_page_once(mesh, way, nodes, gathers):
    crawler = Crawler(gathers=gathers)
    send = await start_members(mesh, way, nodes, crawler.visit)
    await send(crawler.page(0))
    await crawler.check()
    if len(nodes) == 1:
        assert crawler.visited == sorted(crawler.visited)


@pytest.mark.parametrize("way", ["id", "queue", "topic"])
@simulated
async def test_cycle_beyond_64_mib_raises_and_keeps_what_was_accepted(mesh, way):
    accepted = []
    handled = []
    errors = []

    async def visit(send, page):
        if page:
            handled.append(None)
            return
        try:
            for _ in range(100):
                accepted.append(await send(bytes(MIB)))
        except zmesh.MailboxFull as error:
            errors.append(str(error))

    send = await start_members(mesh, way, "a", visit)
    for rounds in (1, 2):
        await send(b"")
        await asyncio.sleep(2)
        assert len(errors) == rounds
        assert 64 * rounds <= len(handled) == len(accepted) <= 68 * rounds
    assert errors[0].startswith("crawl() sends to")
    assert "64 MiB are already waiting. This cycle would deadlock" in errors[0]


@pytest.mark.parametrize(
    ("way", "nodes"), [("id", "a"), ("key", "ab"), pytest.param("queue", "ab", marks=pytest.mark.slow), ("topic", "a")]
)
@simulated
async def test_endless_cycle_through_child_tasks_raises(mesh, way, nodes):
    crawler = Crawler(10**9, MIB // 2, gathers=True)
    failed_at = []

    async def visit(send, page):
        try:
            if not failed_at:
                await crawler.visit(send, page)
        except zmesh.MailboxFull:
            failed_at.append(mesh.now)

    send = await start_members(mesh, way, nodes, visit)
    began = mesh.now
    await send(crawler.page(0))
    await until(lambda: failed_at, "a call has failed")
    assert failed_at[0] - began < (5 if nodes == "a" else 40)


@simulated
async def test_endless_cycle_through_a_task_group_raises(mesh):
    errors = []

    async def visit(send, page):
        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(0 if page else 70):
                    group.create_task(send(bytes(MIB)))
        except* zmesh.MailboxFull as error:
            errors.append(error)

    send = await start_members(mesh, "id", "a", visit)
    await send(b"")
    await until(lambda: errors, "a call has failed")


async def send_many(send, count=70, size=MIB):
    for _ in range(count):
        await send(bytes(size))


@pytest.mark.parametrize(("way", "nodes"), [("id", "a"), ("capability", "a"), ("queue", "a"), ("topic", "a")])
@simulated
async def test_background_task_waits_at_the_limit_for_a_slow_handler(mesh, way, nodes):
    tasks = []
    handled = []

    async def visit(send, page):
        if page:
            handled.append(None)
        else:
            tasks.append(asyncio.create_task(send_many(send)))
            await asyncio.sleep(40)

    send = await start_members(mesh, way, nodes, visit)
    await send(b"")
    await asyncio.sleep(39)
    assert not tasks[0].done()
    await tasks[0]
    await until(lambda: len(handled) == 70, "all messages are handled")


@pytest.mark.parametrize("way", ["id", "queue", "topic"])
@simulated
async def test_cycle_that_has_drained_after_a_deadlock_waits_at_the_limit_again(mesh, way):
    errors = []
    tasks = []

    async def visit(send, page):
        if page == b"deadlock":
            try:
                await send_many(send)
            except zmesh.MailboxFull as error:
                errors.append(error)
        elif page == b"background":
            tasks.append(asyncio.create_task(send_many(send)))
            await asyncio.sleep(3)

    send = await start_members(mesh, way, "a", visit)
    await send(b"deadlock")
    await asyncio.sleep(2)
    assert errors
    await send(b"background")
    await asyncio.sleep(2)
    assert not tasks[0].done()
    await tasks[0]


@simulated
async def test_background_task_is_not_held_up_by_its_hung_handler_beside_another_subscriber(mesh):
    tasks = []

    async def visit(send, _):
        tasks.append(asyncio.create_task(send_many(send)))
        await asyncio.Event().wait()

    send = await start_members(mesh, "topic", "a", visit)
    await WAYS["topic"](mesh.nodes[0], lambda *_: asyncio.sleep(0))
    await send(b"")
    await asyncio.sleep(1)
    await asyncio.wait_for(tasks[0], 10)


@simulated
async def test_background_task_does_not_send_so_far_ahead_that_its_messages_expire(mesh):
    tasks = []
    handled = []

    async def visit(send, page):
        if not page:
            tasks.append(asyncio.create_task(send_many(send, 40, 32 * KIB)))
        handled.append(await asyncio.sleep(1))

    send = await start_members(mesh, "ttl", "a", visit)
    await send(b"")
    await until(lambda: len(handled) == 41, "all messages are handled")


@pytest.mark.parametrize("nodes", ["aa", "ab"])
@simulated
async def test_handler_waits_at_the_limit_for_a_slow_member_of_its_queue_group(mesh, nodes):
    handled = []

    async def visit(send, page):
        if page:
            handled.append(await asyncio.sleep(0 if handled else 40))
        else:
            await send_many(send, 80)

    send = await start_members(mesh, "queue of agents", nodes, visit)
    await send(b"")
    await asyncio.sleep(40)
    await until(lambda: len(handled) == 80, "all messages are handled")


@pytest.mark.parametrize("way", ["id", "queue", "topic"])
@simulated
async def test_handler_waits_at_the_limit_while_another_makes_progress(mesh, way):
    sent = []

    async def visit(send, page):
        if page:
            await asyncio.sleep(8)
        else:
            # The small messages take more than 30 s, and free too little room for a large one.
            for _ in range(5):
                await send(b"small")
            await asyncio.sleep(0.1)
            sent.extend([await send(bytes(MIB)) for _ in range(68)])

    send = await start_members(mesh, way, "a", visit, concurrency=2)
    await send(b"")
    await asyncio.sleep(35)
    assert not sent
    await until(lambda: sent, "all messages are sent")


@pytest.mark.parametrize("way", ["id", "queue", "topic"])
@simulated
async def test_handler_of_another_agent_still_waits_for_a_full_mailbox(mesh, way):
    sent = 0

    async def produce(_):
        nonlocal sent
        while sent < 100:
            await send(bytes(100 * KIB))
            sent += 1

    send = await start_members(mesh, way, "a", lambda *_: asyncio.Event().wait())
    await (await mesh.nodes[0].register_agent(5, handler=produce)).send(5)
    await asyncio.sleep(2)
    assert 0 < sent < 10


@pytest.mark.parametrize("way", ["topic", "broadcast"])
@simulated
async def test_subscribers_on_two_nodes_do_not_wait_for_each_other(mesh, way):
    handled = []

    async def visit(send, page):
        handled.append(page)
        for _ in range(0 if page else 200):
            await send(bytes(4 * KIB))

    send = await start_members(mesh, way, "ab", visit)
    await send(b"")
    await asyncio.sleep(1.5)
    assert len(handled) == 2 * (1 + 2 * 200)


@simulated
async def test_loop_that_stops_reading_can_publish_beyond_the_limit(mesh):
    topic = (await mesh.node("a")).topic("pages", bytes)
    async with topic.subscribe() as events, asyncio.timeout(45):
        await topic.publish(b"")
        await events.receive()
        await send_many(topic.publish, 100)


@simulated
async def test_task_that_has_subscribed_but_does_not_read_keeps_its_backpressure(mesh):
    topic = (await mesh.node("a")).topic("pages", bytes)
    async with topic.subscribe(queue="crawlers"):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(send_many(topic.publish, 40), 2)


@simulated
async def test_leaving_member_passes_its_deferred_events_on(mesh):
    a, b = await mesh.pair(window_bytes=64 * KIB)
    has_left = asyncio.Event()
    handled = []

    async def produce(send, _):
        for _ in range(100):
            await send(bytes(4 * KIB))

    async def consume(_, page):
        await has_left.wait()
        handled.append(page)

    await WAYS["queue of agents"](a, produce)
    send = await WAYS["queue of agents"](b, consume)
    await (await send(b"")).handled()
    await a.leave_network()
    has_left.set()
    await until(lambda: len(handled) == 100, "the other member has all events")


@simulated
async def test_members_whose_events_hold_all_slots_can_publish_to_another_queue_group(mesh):
    network = await mesh.node("a")
    is_full = asyncio.Event()
    results = []

    async def visit(_, page):
        await is_full.wait()
        if page:
            await network.topic("results", bytes).publish(page)

    @zmesh.subscriber("results", queue="archive")
    async def archive(page: bytes) -> None:
        results.append(page)

    await network.serve(archive)
    for _ in range(5):
        publish = await WAYS["queue"](network, visit)
    for number in range(4096):
        await publish(b"result" if number < 50 else b"")
    is_full.set()
    await until(lambda: len(results) == 50, "all results are archived")


@pytest.mark.parametrize(("seconds", "count", "size"), [(0.01, 300, 4 * KIB), (7, 8, 600 * KIB)])
@pytest.mark.parametrize("is_local", [True, False], ids=["local", "remote"])
@simulated
async def test_slow_member_of_a_queue_group_gets_every_event(mesh, is_local, seconds, count, size):
    a, b = await mesh.pair(window_bytes=64 * KIB)
    handled = []

    async def visit(_, page):
        await asyncio.sleep(seconds)
        handled.append(int.from_bytes(page[:4]))

    await WAYS["queue"](a if is_local else b, visit)
    await subscriber_with()(b, lambda *_: asyncio.sleep(0))
    for number in range(count):
        await a.topic("pages", bytes).publish(number.to_bytes(4) + bytes(size))
    await until(lambda: len(handled) >= count, "all events are handled")
    assert handled == list(range(count))


@pytest.mark.parametrize(("change_bytes", "fails_after_s"), [(1, 30), (-1, 40)], ids=["grows", "shrinks"])
@simulated
async def test_agents_that_wait_for_each_other_fail_after_30_s_without_progress(mesh, change_bytes, fails_after_s):
    network = await mesh.node("a")
    plane = node_of(network).plane
    limiter = CycleLimiter(plane.runtime, plane.mailboxes)
    backlog_bytes = 2 * limiter.limit_bytes
    failed_at = []

    async def wait_for_sender(message):
        sender = AgentLocation("a", message.from_agent)
        try:
            await limiter.admit(plane.mailboxes[message.to_agent], "pages", lambda: backlog_bytes, lambda: [sender])
        except zmesh.MailboxFull:
            failed_at.append(mesh.now)

    first = await network.register_agent(1, handler=wait_for_sender, concurrency=1)
    second = await network.register_agent(2, handler=wait_for_sender, concurrency=1)
    began = mesh.now
    await first.send(2)
    await second.send(1)
    await asyncio.sleep(10)
    backlog_bytes += change_bytes
    await until(lambda: failed_at, "a call has failed")
    assert failed_at[0] - began == pytest.approx(fails_after_s, abs=0.1)


@simulated
async def test_deadlocked_task_raises_although_another_agent_awaits_it_too(mesh):
    tasks = []

    async def await_task(_):
        with suppress(zmesh.MailboxFull):
            await tasks[0]

    async def visit(send, page):
        if not page:
            tasks.append(asyncio.create_task(send_many(send)))
            await observer.send(observer.agent_id)
            await await_task(page)

    send = await start_members(mesh, "id", "a", visit)
    observer = await mesh.nodes[0].register_agent(handler=await_task)
    await send(b"")
    await asyncio.sleep(2)
    assert tasks[0].done()
    assert isinstance(tasks[0].exception(), zmesh.MailboxFull)


@simulated
async def test_background_task_of_a_slow_handler_waits_although_another_agent_awaits_it(mesh):
    tasks = []

    async def await_task(_):
        with suppress(zmesh.MailboxFull):
            await tasks[0]

    async def visit(send, page):
        if not page:
            tasks.append(asyncio.create_task(send_many(send)))
            await observer.send(observer.agent_id)
            await asyncio.sleep(5)

    send = await start_members(mesh, "id", "a", visit)
    observer = await mesh.nodes[0].register_agent(handler=await_task)
    await send(b"")
    await until(lambda: tasks and tasks[0].done(), "the task has ended")
    assert tasks[0].exception() is None
