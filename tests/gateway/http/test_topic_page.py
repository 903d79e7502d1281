"""The dashboard's list of topics and its live tail: their routes, and the page in a real browser."""

import json
import re
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from playwright.sync_api import expect

import zmesh
from tests.gateway.support.browsers import PATIENCE_MS, PageNode, chromium, open_view, page_of_node
from tests.gateway.support.gateways import gateway, new_token, shown
from tests.gateway.support.strange_agent import SCRIPT
from tests.support.real_meshes import Mesh, in_loop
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


@pytest.fixture(scope="module")
def browser():
    with chromium() as started:
        yield started


@pytest.fixture
def node():
    return PageNode()


@pytest.fixture
def page(browser, node, tmp_path):
    with page_of_node(browser, tmp_path, node.attach) as window:
        yield window


def open_topic(page, name):
    page.evaluate("hash => { location.hash = hash }", f"#/topics/{name}")
    expect(page.locator("#topic-title")).to_have_text(name)
    expect(page.locator("#tail-status")).to_contain_text("received")


def publish(node, agent, topic, value, key=""):
    node.run(agent.publish(topic, zmesh.pack(value), key=key, encoding=Encoding.PACKED))


def set_hidden(page, is_hidden):
    """A browser without a window never hides a tab, so the page is told what a browser would tell it."""
    page.evaluate(
        """value => {
            Object.defineProperty(document, "hidden", { value, configurable: true });
            document.dispatchEvent(new Event("visibilitychange"));
        }""",
        is_hidden,
    )


@pytest.mark.system
def test_the_page_of_a_topic_shows_text_as_text_and_charts_numbers(node, page):
    async def prepare(network):
        network.retain("lab/hall")
        agent = await network.register_agent(metadata={"name": SCRIPT})
        await agent.publish("lab/hall", zmesh.pack({"celsius": 21.5, SCRIPT: 1}), encoding=Encoding.PACKED)

    post = (
        """body => import("./gateway.js").then(({ call }) => call("v1/publish/lab/hall", { method: "POST", body }))"""
    )
    node.run(prepare(node.network))
    open_view(page, "Topics", "lab/hall")
    expect(page.locator("#topic-charts h2")).to_have_text(["celsius", SCRIPT])
    expect(page.locator("#topic-publishers")).to_contain_text(SCRIPT)
    page.get_by_label("Pause").check()
    for body in ('{"celsius": -3}', SCRIPT):
        page.evaluate(post, body)
    expect(page.locator("#tail-status")).to_have_text("3 messages received, 0 skipped")
    expect(page.locator("#tail tbody tr")).to_have_count(1)
    page.get_by_label("Pause").uncheck()
    expect(page.locator("#tail td:last-child").first).to_have_text(SCRIPT)
    expect(page.locator("#topic-charts figure").first).to_contain_text("from -3 to 21.5")
    assert page.evaluate("document.documentElement.scrollWidth") <= 360
    open_view(page, "Topics")
    expect(page.locator('#topic-list [data-label="Subscribers"]')).to_have_text("0")


@pytest.mark.system
def test_each_publisher_has_its_own_line_and_no_axis_repeats_a_label(node, page):
    north, south = (node.run(node.network.register_agent(metadata={"name": name})) for name in ("north", "south"))
    open_topic(page, "levels")
    for step in range(3):
        publish(node, north, "levels", {"close": (1_000_001 + step) / 1000, "flat": 5, "large": 2**53 + 1 + 2 * step})
        publish(node, south, "levels", {"close": 1000.0})
    expect(page.locator("#tail-status")).to_contain_text("6 messages received")
    close, flat, large = page.locator("#topic-charts figure").all()
    expect(close.locator("path")).to_have_count(2)
    expect(close.locator(".legend span")).to_contain_text(["north on desk: 1,000.003", "south on desk: 1,000"])
    assert flat.locator(".y-axis span").all_text_contents() == ["", "5", ""]
    assert large.locator(".y-axis span").all_text_contents() == [f"{2**53 + offset:,}" for offset in (5, 3, 1)]
    for axis in page.locator("#topic-charts :is(.x-axis, .y-axis)").all():
        labels = list(filter(None, axis.locator("span").all_text_contents()))
        assert 0 < len(labels) == len(set(labels))

    for key in "abcdefg":
        publish(node, north, "levels", 1, key)
    expect(page.locator("#chart-note")).to_contain_text("Not charted: 4 more lines")


@pytest.mark.system
def test_a_tab_that_was_hidden_shows_the_gap(node, page):
    agent = node.run(node.network.register_agent())
    open_topic(page, "ticks")
    publish(node, agent, "ticks", 0)
    expect(page.locator("#tail-status")).to_have_text("1 message received, 0 skipped")
    for gaps in 1, 2:
        set_hidden(page, True)
        for number in range(70):
            publish(node, agent, "ticks", number)
        page.clock.set_system_time(page.evaluate("Date.now()") / 1000 + 7)
        set_hidden(page, False)
        expect(page.locator("#tail td:last-child").first).to_have_text(
            re.compile(r"Not watched for ([7-9]|\d\d)[.\d]* s: at least 70 messages skipped")
        )
        publish(node, agent, "ticks", gaps)
        expect(page.locator("#tail-status")).to_contain_text(
            f"{gaps + 1} messages received, at least {70 * gaps} skipped"
        )
        assert page.locator("#topic-charts path").get_attribute("d").count("M") == gaps + 1


@pytest.mark.system
def test_retained_values_are_shown_after_their_publisher_has_restarted(node, page, tmp_path):
    async def publish_values(mesh):
        sensor = await mesh.node("sensor", by=node.network)
        for key, value in ("day", 22), ("night", 18):
            await sensor.topic("valve").publish(value, key=key, retain=True)

    @asynccontextmanager
    async def restarted_publisher():
        async with Mesh(tmp_path) as first_run:
            await publish_values(first_run)
        async with Mesh(tmp_path) as second_run:
            yield await second_run.node("sensor", by=node.network)

    stack = AsyncExitStack()
    try:
        node.run(stack.enter_async_context(restarted_publisher()))
        open_view(page, "Topics")
        expect(page.locator('#topic-list tr:has-text("valve") [data-label="Retained"]')).to_have_text("2")
        page.get_by_role("link", name="valve").click()
        expect(page.locator("#topic-publishers")).to_contain_text("No running node has published here")
        expect(page.locator("#topic-retained td.value")).to_have_text(["22", "18"])
        expect(page.locator("#tail td:last-child")).to_have_text(["18", "22"])
    finally:
        node.run(stack.aclose())
