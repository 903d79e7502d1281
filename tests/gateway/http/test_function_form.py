"""The forms of functions on the dashboard, in a real browser."""

import json
from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect

from tests.gateway.support.browsers import PATIENCE_MS, chromium, open_view, page_of_node
from tests.gateway.support.shop import FUNCTIONS
from tests.gateway.support.strange_agent import SCRIPT

pytestmark = pytest.mark.system

expect.set_options(timeout=PATIENCE_MS)


async def mirror(value):
    return [value]


async def open_shop(network):
    for function in (*FUNCTIONS, mirror):
        await network.serve(function)
    await network.register_agent(metadata={"kind": "poser", "note": "ends\u2028a line in JavaScript"})


@pytest.fixture(scope="module")
def browser():
    with chromium() as running:
        yield running


@pytest.fixture
def page(browser, tmp_path) -> Iterator[Page]:
    with page_of_node(browser, tmp_path, open_shop) as window:
        yield window


def call(page, function, **typed):
    open_view(page, "Functions", function)
    for name, text in typed.items():
        page.get_by_label(name, exact=True).fill(text)
    page.keyboard.press("Control+Enter")


def test_each_value_arrives_as_it_was_typed(page):
    open_view(page, "Functions", "label")
    page.get_by_label("name", exact=True).focus()
    for keys in ("007", "9007199254740993", "l", " ", "yes"):
        page.keyboard.type(keys)
        page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    expect(page.locator("#outcome")).to_contain_text("Done")
    made = json.loads(page.locator("#outcome pre").inner_text())
    assert made == {"name": "007", "number": 2**53 + 1, "size": "large", "is_gift": True, "note": "yes"}


def test_an_untyped_field_takes_text_with_brackets_but_no_malformed_json(page):
    call(page, "mirror", value='{"a": 1,}')
    expect(page.locator(".field .bad")).to_contain_text("(line 1 column 9). To pass it as text")
    for text in ("[INFO] started", "{name} is here"):
        call(page, "mirror", value=text)
        expect(page.locator("#outcome pre")).to_contain_text(text)


def test_a_wrong_argument_is_marked_at_its_field(page):
    lines = page.get_by_label("lines", exact=True)
    for typed, complaint in (("[", "Invalid JSON"), ('[{"item": "jam", "count": 0}]', "lines[0].count: expected")):
        call(page, "shop.reserve", lines=typed)
        expect(page.locator(".field .bad")).to_contain_text(complaint)
        expect(lines).to_be_focused()
        expect(lines).to_have_attribute("aria-invalid", "true")
    call(page, "shop.reserve", lines='[{"item": "tea"}]')
    expect(page.locator("#outcome").get_by_role("alert")).to_have_text("OutOfStock: no tea")


def test_items_and_progress_are_shown_as_text_until_the_call_is_cancelled(page):
    call(page, "spell", words=json.dumps([SCRIPT, "x" * 200, "wait"]))
    expect(page.locator("#outcome pre")).to_have_text(SCRIPT + "x" * 200)
    expect(page.locator("#outcome").get_by_role("status")).to_have_text("50 %: half")
    expect(page.locator("#function-text")).to_have_text(SCRIPT)
    assert page.locator("main img").count() == 0
    assert page.evaluate("document.documentElement.scrollWidth <= window.innerWidth")
    page.get_by_role("button", name="Cancel").click()
    expect(page.locator("#outcome")).to_contain_text("Cancelled")
    expect(page.get_by_role("button", name="Call", exact=True)).to_be_focused()


def test_metadata_does_not_pass_for_the_name_of_an_agent(page):
    open_view(page, "Agents")
    expect(page.locator("#agent-list")).to_contain_text("shop.reserve")
    expect(page.locator("#agent-list td:first-child", has_text="poser")).to_have_count(0)
