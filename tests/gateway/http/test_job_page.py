"""Jobs and schedules on the dashboard, in a real browser."""

import asyncio
import dataclasses
import logging
import os
import re

import pytest
from playwright.sync_api import expect

import zmesh
from tests.gateway.support.browsers import PATIENCE_MS, chromium, open_view, page_of_node
from tests.gateway.support.office import FUNCTIONS, double
from tests.gateway.support.strange_agent import SCRIPT

pytestmark = pytest.mark.system

expect.set_options(timeout=PATIENCE_MS)


ODD_ID = "<b>a?b#c %41"


@zmesh.function(durable=True, retries=1)
async def ingest(context: zmesh.Context, text: str) -> None:
    await (await context.network.remote(double).spawn(21)).result()
    logging.getLogger("ingest").warning("cannot parse %s", text)
    context.emit(text)
    raise ValueError(text)


@zmesh.function(durable=True, schedule="0 3 1 1 *", timezone="Europe/Berlin")
async def yearly() -> None:
    pass


async def open_office(network):
    for function in (*FUNCTIONS, ingest, yearly):
        await network.serve(function)


async def fail_a_job(network):
    await open_office(network)
    job = await network.remote(ingest).spawn_as(ODD_ID, SCRIPT)
    await asyncio.gather(job.result(), return_exceptions=True)


async def narrate(context: zmesh.Context) -> str:
    context.emit("Once ")
    context.emit(SCRIPT)
    if not await context.input("Keep it?", bool):
        raise ValueError("rejected")
    return SCRIPT


@zmesh.function(durable=True)
async def story(context: zmesh.Context) -> None:
    await (await context.network.remote(double).spawn_as("child", 21)).result()
    try:
        await context.step(narrate, context)
    except ValueError:
        context.emit({"draft": 2})
        await context.step(narrate, context)


async def tell_a_story(network):
    await open_office(network)
    await network.serve(story)
    await network.remote(story).spawn_as("tale")


async def delay_jobs(network):
    await open_office(network)
    for _ in range(2):
        await network.remote(yearly, delay_s=3600).spawn()
    await network.remote(double, delay_s=3600).spawn(1)


@pytest.fixture(scope="module")
def browser():
    with chromium() as running:
        yield running


@pytest.fixture
def page(browser, tmp_path, request):
    with page_of_node(browser, tmp_path, getattr(request, "param", open_office)) as window:
        yield window


def test_a_job_is_started_found_by_its_link_answered_and_shows_its_steps_and_its_error_as_text(page):
    open_view(page, "Functions", "report")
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
    expect(page.locator("#job-steps .what")).to_contain_text(["Queued", "Attempt 1: failed", "draft", "input"])
    assert page.evaluate("document.documentElement.scrollWidth <= window.innerWidth")
    page.get_by_role("link", name="All jobs").click()
    expect(page.locator("#job-list")).to_contain_text(SCRIPT)
    expect(page.get_by_label("List the 1 failed jobs of report")).to_be_visible()
    assert page.locator("main img").count() == 0
    open_view(page, "Leaders")
    expect(page.locator("#strong-store")).to_contain_text(re.compile(r"It uses 0% of 2,048(\.0)? MiB\."))


@pytest.mark.parametrize("page", [fail_a_job], indirect=True)
def test_a_failure_leads_from_its_function_to_its_traceback_attempts_log_and_children(page):
    open_view(page, "Functions", "ingest")
    expect(page.locator(".chart h2")).to_have_text(["Rate", "Errors", "Latency", "Queue"])
    expect(page.locator(".chart strong").nth(1)).to_have_text("2")
    expect(page.get_by_text(re.compile(r"^0% of 512(\.0)? MiB$"))).to_be_visible()
    page.get_by_role("link", name=ODD_ID).click()
    expect(page.locator("#job-traceback")).to_contain_text("raise ValueError(text)")
    expect(page.locator("#job-attempts .error")).to_have_text([f"ValueError: {SCRIPT}"] * 2)
    expect(page.locator("#job-log")).to_contain_text(f"cannot parse {SCRIPT}")
    expect(page.locator("#job-steps")).to_contain_text("1 child job: double")
    expect(page.locator("#job-arguments")).to_contain_text("<img")
    assert page.locator("main :is(img, b)").count() == 0
    assert page.evaluate("document.documentElement.scrollWidth <= window.innerWidth")
    page.locator("#job-children a").first.click()
    expect(page.locator("#job-result")).to_have_text("42")
    expect(page.locator("#job-failure")).to_be_hidden()
    page.get_by_role("link", name=f"ingest/{ODD_ID}").click()
    expect(page.locator("#job-badge")).to_have_text("failed")


@pytest.mark.parametrize("page", [tell_a_story], indirect=True)
def test_a_job_is_listed_above_its_children_and_shows_its_output_and_results_as_text(page):
    open_view(page, "Jobs")
    names = page.locator("#job-list td:first-child")
    expect(names).to_have_text(["tale", "child"])
    expect(names.last).to_have_attribute("data-depth", "1")
    expect(page.locator("#job-list [data-label=Duration]").last).to_contain_text("s")
    expect(page.locator("#job-list [data-label=Worker]").last).not_to_be_empty()
    page.locator("#job-state").select_option("done")
    expect(page.locator("#job-list [data-label=State]")).to_have_text(["", "done"])
    page.get_by_role("link", name="tale").click()
    output = page.locator("#job-output span")
    expect(output).to_have_text([f"Once {SCRIPT}"])
    page.get_by_role("button", name="No", exact=True).click()
    expect(output).to_have_text(['{"draft":2}', f"Once {SCRIPT}"])
    page.reload()
    expect(output).to_have_text(['{"draft":2}', f"Once {SCRIPT}"])
    page.get_by_role("button", name="Yes").click()
    expect(page.locator("#job-steps")).to_contain_text(repr(SCRIPT))
    assert page.locator("main img").count() == 0
    assert page.evaluate("document.documentElement.scrollWidth <= window.innerWidth")


@pytest.mark.parametrize("page", [fail_a_job], indirect=True)
def test_an_event_source_stops_reconnecting_after_the_end_of_the_output(page):
    open_view(page, "Jobs")
    token = page.evaluate("import(new URL('gateway.js', document.scripts[0].src)).then((own) => own.currentToken())")
    page.set_extra_http_headers({"Authorization": f"Bearer {token}"})
    read = """(id) => new Promise((resolve) => {
      const source = new EventSource(`v1/jobs/ingest/${encodeURIComponent(id)}/output`);
      const ids = [];
      for (const name of ["output", "end"]) source.addEventListener(name, (event) => ids.push(event.lastEventId));
      source.onerror = () => (source.readyState === EventSource.CLOSED || ids.length > 2) && resolve(ids);
    })"""
    assert page.evaluate(read, ODD_ID) == ["1", "end"]


def test_the_timeline_is_linear_and_zooms_in_on_a_step(page):
    start = 1_700_000_000_000
    status = zmesh.JobStatus(state=zmesh.JobState.FAILED, starts=1, created_ms=start, changed_ms=start + 660_000)
    steps = [
        zmesh.JobStep("early", "step", "desk", start + 2000, start + 3000).to_dict(),
        zmesh.JobStep("late", "step", "desk", start + 495_000, start + 660_000).to_dict(),
    ]
    responses = {"long": status.to_dict(), "steps": steps}
    page.route(
        lambda url: "/v1/jobs/slow/" in url,
        lambda route: route.fulfill(json=responses.get(route.request.url.rpartition("/")[2], [])),
    )

    def position_of(name):
        row = page.locator("#job-steps li", has_text=name)
        track, bar = (row.locator(part).bounding_box() for part in (".track", ".bar"))
        return pytest.approx((bar["x"] - track["x"]) / track["width"], abs=0.01)

    page.evaluate("location.hash = '#/jobs/slow/long'")
    expect(page.locator("#job-axis")).to_contain_text("+11 min")
    assert (position_of("early"), position_of("late")) == (2 / 660, 0.75)
    page.get_by_role("link", name="early").click()
    expect(page.locator("#job-axis")).to_contain_text("+3 s")
    assert position_of("early") == 1 / 3


def test_a_schedule_shows_its_next_run_and_links_to_its_last(page):
    open_view(page, "Schedules")
    cells = page.locator("#schedule-list td")
    expect(cells).to_contain_text(["yearly", "0 3 1 1 *", "Europe/Berlin", "never", "(in "])
    last = {"function": "ingest", "last_ms": 1, "last_job_id": ODD_ID, "last_state": "failed"}
    page.route("**/v1/job-schedules", lambda route: route.fulfill(json=[route.fetch().json()[0] | last]))
    cells.nth(3).get_by_role("link").click()
    expect(page.locator("#job-title")).to_have_text(ODD_ID)
    page.unroute_all(behavior="wait")


@pytest.mark.parametrize("page", [delay_jobs], indirect=True)
def test_the_jobs_that_match_the_filters_are_cancelled_after_a_confirmation(page):
    open_view(page, "Jobs", "List the 2 queued jobs of yearly")
    page.get_by_label("Spawned").select_option("Last hour")
    for answer in ("No", "Yes"):
        page.get_by_role("button", name="Cancel all").click()
        expect(page.get_by_role("dialog")).to_contain_text("Cancel 2 queued jobs of yearly?")
        page.get_by_role("button", name=answer, exact=True).click()
    expect(page.locator("#bulk-result")).to_have_text("Cancelled 2 queued jobs.")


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


@pytest.mark.parametrize("page", [block_a_job], indirect=True)
def test_a_blocked_job_is_unblocked_and_its_question_for_a_tree_has_a_form(page):
    open_view(page, "Jobs")
    page.get_by_label("List the 1 blocked jobs of plant").click()
    page.get_by_role("link", name="oak").click()
    expect(page.locator("#job-badge")).to_have_text("blocked")
    expect(page.locator("#job-obstacle")).to_contain_text("getcwd")
    page.get_by_role("button", name="Continue with the present code").click()
    expect(page.locator("#job-fields")).to_contain_text("list of Tree")
    page.get_by_role("button", name="Send the answer").click()  # the example
    expect(page.locator("#job-result")).to_have_text("0")
