"""A plain subscriber runs in a thread, from which it may publish to itself without a deadlock."""

from __future__ import annotations

import pytest

import zmesh
from tests.messaging.simulated.test_cycles import KIB, Crawler
from tests.support.real_meshes import Mesh, in_loop, until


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
