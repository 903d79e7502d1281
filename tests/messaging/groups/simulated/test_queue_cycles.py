"""Queue groups that feed each other finish or raise an error, and a pipeline keeps its backpressure."""

import asyncio
from contextlib import suppress

import pytest

import zmesh
from tests.messaging.simulated.test_cycles import KIB, Crawler
from tests.support.meshes import simulated
from tests.support.real_meshes import node_of, until


async def as_subscriber(network, topic, handle, concurrency=1):
    @zmesh.subscriber(topic, queue="stage", concurrency=concurrency)
    async def stage(page: bytes) -> None:
        await handle(page)

    await network.serve(stage)


async def as_loop(network, topic, handle):
    events = await network.topic(topic, bytes).subscribe(queue="stage")

    async def read():
        with suppress(zmesh.NotJoined):
            async for event in events:
                await handle(event.value)

    node_of(network).plane.runtime.tasks.spawn(read())


async def start_nodes(mesh, nodes):
    """Return a node for each letter."""
    networks = {name: await mesh.node(name, window_bytes=64 * KIB) for name in dict.fromkeys(nodes)}
    return [networks[name] for name in nodes]


@pytest.mark.parametrize("start", [as_subscriber, as_loop])
@pytest.mark.parametrize("nodes", ["aa", "ab", "aaa", "abc"])
@simulated
async def test_stages_that_feed_each_other_finish(mesh, nodes, start):
    first, *others = await start_nodes(mesh, nodes)
    crawler = Crawler(pages=300, size=16 * KIB)
    await start(first, "stage.0", lambda page: crawler.visit(first.topic("stage.1", bytes).publish, page))
    for number, network in enumerate(others, 1):
        await start(network, f"stage.{number}", network.topic(f"stage.{(number + 1) % len(nodes)}", bytes).publish)
    await asyncio.sleep(2)
    await first.topic("stage.0", bytes).publish(crawler.page(0))
    await crawler.check()


@pytest.mark.parametrize("nodes", ["aa", pytest.param("ab", marks=pytest.mark.slow)])
@simulated
async def test_an_endless_cycle_of_two_stages_raises(mesh, nodes):
    errors = []

    def multiply(topic):
        async def handle(page):
            try:
                while not errors:
                    await topic.publish(page)
            except zmesh.MailboxFull as error:
                errors.append(str(error))

        return handle

    a, b = await start_nodes(mesh, nodes)
    await as_subscriber(a, "urls", multiply(a.topic("pages", bytes)))
    await as_subscriber(b, "pages", multiply(b.topic("urls", bytes)))
    await asyncio.sleep(2)
    await a.topic("urls", bytes).publish(bytes(900 * KIB))
    await asyncio.sleep(50)
    assert "sends to the queue group 'stage' of" in errors[0]
    assert "whose messages lead back to it, and 64 MiB are already waiting" in errors[0]


@pytest.mark.parametrize("start", [as_subscriber, as_loop])
@pytest.mark.parametrize("nodes", ["aaa", "abc"])
@simulated
async def test_a_pipeline_keeps_its_backpressure(mesh, nodes, start):
    a, b, c = await start_nodes(mesh, nodes)
    is_open = asyncio.Event()
    sent = []
    stored = []

    async def produce(_):
        for number in range(100):
            await a.topic("pages", bytes).publish(bytes(100 * KIB))
            sent.append(number)

    async def store(page):
        await is_open.wait()
        stored.append(page)

    await start(a, "urls", produce)
    await start(b, "pages", b.topic("rows", bytes).publish)
    await start(c, "rows", store)
    await asyncio.sleep(2)
    await a.topic("urls", bytes).publish(b"")
    await asyncio.sleep(60)
    assert 0 < len(sent) < 20
    is_open.set()
    await until(lambda: len(stored) == 100, "all rows are stored")


@pytest.mark.slow
@simulated
async def test_a_cycle_finishes_although_one_stage_holds_all_slots(mesh):
    network = await mesh.node("a")
    fetched = []

    async def fetch(url):
        fetched.append(url)
        if len(fetched) <= 120:
            await network.topic("pages", bytes).publish(bytes(900 * KIB))

    async def parse(page):
        for number in range(0 if page else 6000):
            await network.topic("urls", bytes).publish(b"")
            # A mailbox is reported as full only when the event loop runs.
            if number % 100 == 0:
                await asyncio.sleep(0.001)

    for _ in range(5):
        await as_subscriber(network, "urls", fetch)
    await as_subscriber(network, "pages", parse)
    await network.topic("pages", bytes).publish(b"")
    await until(lambda: len(fetched) == 6000, "all URLs are fetched")
