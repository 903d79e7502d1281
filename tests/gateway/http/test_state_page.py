"""The dashboard's view of the shared state, in a real browser."""

import numpy as np
import pytest
from playwright.sync_api import expect

import zmesh
from tests.gateway.support.browsers import PATIENCE_MS, PageNode, chromium, open_view, page_of_node

pytestmark = pytest.mark.system

expect.set_options(timeout=PATIENCE_MS)

LARGE = 2**53 + 1
LARGE_AGENT_ID = 2**64 - 3
TEXTS = {
    "two-lines": b"one\ntwo",
    "crlf": b"one\r\ntwo\r\n",
    "mixed": b"one\r\ntwo\nthree\r",
    "bom": "\ufeffgrüß\n".encode(),
    "blank": b"\n \t\n",
    "long": b"line\r\n" * 2000,
    "..": b"a browser drops this key from a path",
}


async def prepare(network):
    state = network.state
    await network.register_agent(LARGE_AGENT_ID, ["large"], handler=lambda _: b"found")
    for key, data in TEXTS.items():
        await state.put(key, data)
    await state.put("shown/65", zmesh.pack(65), agent_id=LARGE_AGENT_ID)
    await state.put("shown/dict", zmesh.pack({"id": LARGE}))
    await state.key("shown/array", np.ndarray).put(np.array([1, 2]))
    await state.counter("shown/counter").add(LARGE)
    await state.map("shown/map").set("id", LARGE)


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
        node.run(prepare(node.network))
        open_view(window, "State")
        yield window


def open_value(page, key):
    page.get_by_role("button", name=f"Change {key}", exact=True).click()
    expect(page.get_by_label("Key", exact=True)).to_have_value(key)


def press_write(page):
    page.get_by_role("button", name="Write").click()
    expect(page.get_by_label("Key", exact=True)).to_have_value("")


def test_writing_an_opened_value_keeps_its_bytes(node, page):
    for key, data in TEXTS.items():
        open_value(page, key)
        press_write(page)
        stored = node.run(node.network.state.get(key))
        assert (stored.data, stored.version) == (data, 2)


def test_an_edit_keeps_the_line_breaks_and_replaces_no_newer_value(node, page):
    open_value(page, "crlf")
    page.keyboard.type("three")
    page.keyboard.press("Enter")
    press_write(page)
    assert node.run(node.network.state.get("crlf")).data == b"one\r\ntwo\r\nthree\r\n"

    open_value(page, "two-lines")
    node.run(node.network.state.put("two-lines", b"newer"))
    page.get_by_role("button", name="Write").click()
    expect(page.locator("#writing-error")).to_contain_text("has changed since you opened it")
    assert node.run(node.network.state.get("two-lines")).data == b"newer"


def test_rows_show_both_readings_exact_integers_versions_and_writers(page):
    page.get_by_role("searchbox").fill("shown/")
    rows = page.locator("#state-list tbody tr")
    expect(rows).to_have_count(5)
    letter, array, counter, packed, mapping = (row.locator("td").all_text_contents() for row in rows.all())
    assert letter == ["shown/65", "versioned", "A (as packed: 65)", "1", f"agent {LARGE_AGENT_ID} on desk"]
    assert array[2] == "[1,2]"
    assert counter == ["shown/counter", "counter", str(LARGE), "\N{EN DASH}", "desk"]
    assert packed[2].endswith(f'(as packed: {{"id":{LARGE}}})')
    assert mapping[2] == f'{{"id": {LARGE}}}'
    expect(rows.get_by_role("button")).to_have_text(["shown/65"])
    open_value(page, "shown/65")
    expect(page.locator("#value-warning")).to_contain_text("two readings")


def test_an_agent_with_a_large_id_can_be_asked(page):
    open_view(page, "Agents")
    page.locator("#agent-list tr", has_text=f"id {LARGE_AGENT_ID}").get_by_role("link", name="Request").click()
    page.get_by_role("button", name="Send request", exact=True).click()
    expect(page.locator("#answer pre")).to_have_text("found")


def test_20000_keys_are_counted_and_only_the_first_are_sent(node, page):
    async def fill():
        for number in range(20_000):
            await node.network.state.put(f"many/{number:05}", b"value")

    node.run(fill())
    with page.expect_response("**/v1/state-rows?prefix=many*") as response:
        page.get_by_role("searchbox").fill("many/")
    assert len(response.value.json()["rows"]) == 200
    expect(page.locator("#state-note")).to_contain_text("Showing the first 200 of 20,000 keys")
    page.get_by_role("searchbox").fill("many/19999")
    expect(page.locator("#state-list tbody tr")).to_have_count(1)
    expect(page.locator("#state-note")).to_be_hidden()
