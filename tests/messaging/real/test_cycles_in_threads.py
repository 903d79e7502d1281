"""A subscriber may publish to itself without a deadlock, also from its thread or through a client."""

from __future__ import annotations

import pytest

import zmesh
from tests.messaging.simulated.test_cycles import KIB, Crawler
from tests.support.real_meshes import PATIENCE_S, Mesh, config, in_loop, until
from zmesh.node.clients.server import accepting_clients


@pytest.mark.parametrize("queue", ["crawlers", None])
@in_loop
async def test_plain_crawler_visits_every_page_once(tmp_path, queue):
    crawler = Crawler(pages=200)

    @zmesh.subscriber("pages", queue=queue)
    def crawl(page: bytes) -> None:
        for link in crawler.links_of(page):
            zmesh.connect().topic("pages", bytes).publish(link)

    async with Mesh(tmp_path) as mesh:
        network = await mesh.node("a", window_bytes=64 * KIB)
        await network.serve(crawl)
        await network.topic("pages", bytes).publish(crawler.page(0))
        await crawler.check()


@in_loop
async def test_endless_cycle_of_a_plain_subscriber_raises(tmp_path):
    errors = []

    @zmesh.subscriber("pages", queue="crawlers")
    def crawl(page: bytes) -> None:
        try:
            while not errors:
                zmesh.connect().topic("pages", bytes).publish(page)
        except zmesh.MailboxFull as error:
            errors.append(str(error))

    async with Mesh(tmp_path) as mesh:
        network = await mesh.node("a")
        await network.serve(crawl)
        await network.topic("pages", bytes).publish(bytes(900 * KIB))
        await until(lambda: errors, "a call has failed")


@in_loop
async def test_crawler_that_publishes_through_an_async_client_visits_every_page_once(tmp_path):
    crawler = Crawler(pages=400)

    @zmesh.subscriber("pages.*", queue="crawlers")
    async def crawl(page: bytes) -> None:
        await crawler.visit(client.topic("pages.new", bytes).publish, page)

    async with Mesh(tmp_path) as mesh:
        network = await mesh.node("a", window_bytes=64 * KIB, unix_sockets=True)
        async with accepting_clients(network), zmesh.AsyncClient(config(tmp_path, None, unix_sockets=True)) as client:
            await network.serve(crawl)
            await network.topic("pages.first", bytes).publish(crawler.page(0))
            await crawler.check()


@pytest.mark.parametrize("stages", [1, 2])
@in_loop
async def test_stages_that_publish_through_a_client_of_another_node_finish(tmp_path, stages):
    crawler = Crawler(pages=400)

    @zmesh.subscriber("pages", queue="crawlers")
    async def crawl(page: bytes) -> None:
        await crawler.visit(client.topic("pages" if stages == 1 else "links", bytes).publish, page)

    @zmesh.subscriber("links", queue="fetchers")
    async def fetch(link: bytes) -> None:
        await client.topic("pages", bytes).publish(link)

    async with Mesh(tmp_path) as mesh:
        supervisor = await mesh.node("a", window_bytes=64 * KIB, unix_sockets=True)
        worker = await mesh.node("b", window_bytes=64 * KIB)
        settings = config(tmp_path, None, unix_sockets=True)
        async with accepting_clients(supervisor), zmesh.AsyncClient(settings) as client:
            await worker.serve(crawl)
            await worker.serve(fetch)
            await worker.topic("pages", bytes).publish(crawler.page(0))
            await crawler.check()


@in_loop
async def test_subscriber_can_pass_its_events_to_the_same_topic_of_another_mesh(tmp_path):
    @zmesh.subscriber("pages")
    async def bridge(page: bytes) -> None:
        await client.topic("pages", bytes).publish(page)

    async with Mesh(tmp_path / "a") as mesh, Mesh(tmp_path / "b") as other_mesh:
        network = await mesh.node("a")
        other = await other_mesh.node("b")
        client = zmesh.AsyncClient(config(tmp_path / "b", None, bootstrap=other.info().addresses))
        async with client, other.topic("pages", bytes).subscribe() as events:
            await network.serve(bridge)
            await network.topic("pages", bytes).publish(b"page")
            assert (await events.receive(PATIENCE_S)).value == b"page"
