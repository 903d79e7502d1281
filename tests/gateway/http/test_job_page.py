"""The tab "Jobs" of the live page, in a real browser."""

import dataclasses
import os

import pytest
from playwright.sync_api import expect

import zmesh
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


@dataclasses.dataclass
class Tree:
    size: int
    branches: list["Tree"]


def version_with(step):
    async def plant(context: zmesh.Context) -> int:
        await context.step(step)
        return (await context.input("Which trees?", list[Tree]))[0].size

    return zmesh.function(plant, durable=True)


async def block_a_job(network):
    agent = await network.serve(version_with(os.getpid))
    job = await network.remote("plant").spawn_as("oak")
    async for status in job.watch():
        if status.question:
            await job.cancel()
    await agent.close()
    await network.serve(version_with(os.getcwd))
    await job.retry()


def test_a_blocked_job_is_unblocked_and_its_question_for_a_tree_has_a_form(tmp_path):
    with page_of_node(tmp_path, block_a_job) as page:
        page.get_by_role("tab", name="Jobs").click()
        page.get_by_label("List the 1 blocked jobs of plant").click()
        page.get_by_label("Show the job oak").click()
        expect(page.locator("#job-badge")).to_have_text("blocked")
        expect(page.locator("#job-obstacle")).to_contain_text("getcwd")
        page.get_by_role("button", name="Continue with the present code").click()
        expect(page.locator("#job-fields")).to_contain_text("list of Tree")
        page.get_by_role("button", name="Send the answer").click()  # the example
        expect(page.locator("#job-value")).to_have_text("0")
