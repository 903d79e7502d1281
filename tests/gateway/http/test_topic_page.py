"""The dashboard's list of topics and its live tail: their routes, and the page in a real browser."""

import json

import pytest
from playwright.sync_api import expect

import zmesh
from tests.gateway.support.browsers import PATIENCE_MS, chromium, open_view, page_of_node
from tests.gateway.support.gateways import gateway, new_token, shown
from tests.gateway.support.strange_agent import SCRIPT
from tests.support.real_meshes import in_loop
from zmesh import Encoding

expect.set_options(timeout=PATIENCE_MS)


async def next_batch(response):
    while not (line := await response.content.readline()).startswith(b"data:"):
        assert line
    return json.loads(line.removeprefix(b"data:"))


@in_loop
async def test_a_token_lists_its_topics_and_tails_their_latest_messages(tmp_path):
    async with gateway(tmp_path) as (network, client):
        headers = shown(new_token(network, may=["subscribe to news"]))
        agent = await network.register_agent()
        await agent.publish("secret", b"")
        async with client.get("/v1/tail?pattern=news", headers=headers) as tail:
            assert await next_batch(tail) == {"messages": [], "skipped": 0}
            await agent.broadcast(b"not of this topic")
            for number in range(500):
                await agent.publish("news", zmesh.pack(number), encoding=Encoding.PACKED)
            summaries, skipped = [], 0
            while "499" not in summaries:
                batch = await next_batch(tail)
                assert len(batch["messages"]) <= 50
                summaries += [each["summary"] for each in batch["messages"]]
                skipped += batch["skipped"]
            assert len(summaries) + skipped == 500
            async with client.get("/v1/topics", headers=headers) as listed:
                (topic,) = (await listed.json())["topics"]
        assert (topic["topic"], topic["subscribers"][0]["name"]) == ("news", "dashboard")


@pytest.mark.system
def test_the_page_of_a_topic_shows_text_as_text_and_charts_numbers(tmp_path):
    async def prepare(network):
        network.retain("lab/hall")
        agent = await network.register_agent(metadata={"name": SCRIPT})
        await agent.publish("lab/hall", zmesh.pack({"celsius": 21.5, SCRIPT: 1}), encoding=Encoding.PACKED)

    publish = (
        """body => import("./gateway.js").then(({ call }) => call("v1/publish/lab/hall", { method: "POST", body }))"""
    )
    with chromium() as browser, page_of_node(browser, tmp_path, prepare) as page:
        open_view(page, "Topics", "lab/hall")
        expect(page.locator("#topic-charts h2")).to_have_text(["celsius", SCRIPT])
        expect(page.locator("#topic-publishers")).to_contain_text(SCRIPT)
        page.get_by_label("Pause").check()
        for body in ('{"celsius": -3}', SCRIPT):
            page.evaluate(publish, body)
        expect(page.locator("#tail-status")).to_have_text("3 messages received, 0 skipped")
        expect(page.locator("#tail tbody tr")).to_have_count(1)
        page.get_by_label("Pause").uncheck()
        expect(page.locator("#tail td:last-child").first).to_have_text(SCRIPT)
        expect(page.locator("#topic-charts figure").first).to_contain_text("from -3 to 21.5")
        assert page.evaluate("document.documentElement.scrollWidth") <= 360
        open_view(page, "Topics")
        expect(page.locator('#topic-list [data-label="Subscribers"]')).to_have_text("0")
