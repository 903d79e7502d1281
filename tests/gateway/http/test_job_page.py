"""The tab "Jobs" of the live page, in a real browser."""

import pytest
from playwright.sync_api import expect

from tests.gateway.support.browsers import PATIENCE_MS, page_of_node
from tests.gateway.support.office import FUNCTIONS
from tests.gateway.support.strange_agent import SCRIPT

pytestmark = pytest.mark.system

expect.set_options(timeout=PATIENCE_MS)


async def open_office(network):
    for function in FUNCTIONS:
        await network.serve(function)


@pytest.fixture
def page(tmp_path):
    with page_of_node(tmp_path, open_office) as window:
        yield window


def test_a_job_is_started_found_by_its_link_answered_and_shows_its_steps_and_its_error_as_text(page):
    page.get_by_role("tab", name="Functions").click()
    page.locator('#function-list [data-name="report"]').click()
    page.get_by_label("topic", exact=True).fill(SCRIPT + "\u202e001" + "x" * 200)
    page.get_by_role("button", name="Start as a job").click()
    expect(page.locator("#job-asks")).to_contain_text(SCRIPT + r"\u202e001")
    page.reload()
    page.get_by_label("copies", exact=True).fill("0")
    page.keyboard.press("Enter")
    expect(page.get_by_label("copies", exact=True)).to_have_attribute("aria-invalid", "true")
    page.get_by_label("copies", exact=True).fill("2")
    page.keyboard.press("Enter")
    expect(page.locator("#job-error")).to_contain_text(f"PermissionError: nobody wants a report on {SCRIPT}")
    expect(page.locator("#job-steps .bar")).to_have_count(3)
    assert page.evaluate("document.documentElement.scrollWidth <= window.innerWidth")
    page.get_by_role("button", name="All jobs").click()
    expect(page.locator("#job-list")).to_contain_text(SCRIPT)
    expect(page.get_by_label("List the 1 failed jobs of report")).to_be_visible()
    assert page.locator("main img").count() == 0
