"""Signing out of the dashboard, and how its actions run and are audited, in a real browser."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager
from typing import NamedTuple
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect

import zmesh
from tests.gateway.support.browsers import PATIENCE_MS, chromium, open_view, opened
from tests.gateway.support.gateways import gateway, new_token
from tests.gateway.support.threads import in_background

pytestmark = pytest.mark.system

expect.set_options(timeout=PATIENCE_MS)

runs = Counter()


@zmesh.function(durable=True, retries=0)
async def fragile(name: str) -> None:
    raise ValueError(name)


@zmesh.function(durable=True)
async def order(context: zmesh.Context) -> bool:
    return await context.input("Sure?", bool) and await context.input("Really?", bool)


@zmesh.function
async def ring(bell: str) -> int:
    runs[bell] += 1
    return runs[bell]


class Desk(NamedTuple):
    network: zmesh.AgentNetwork
    url: str
    token: str


@asynccontextmanager
async def running_desk(home):
    async with gateway(home) as (network, client), client.get("/health") as health:
        for function in (fragile, order, ring):
            await network.serve(function)
        await network.register_agent(capabilities=["count"], handler=count)
        yield Desk(network, str(health.url.with_path("/")), new_token(network, "anna"))


async def count(message):
    runs[message.payload] += 1
    return b"%d" % runs[message.payload]


async def fail_three_jobs(network):
    jobs = [await network.remote(fragile).spawn(name) for name in "abc"]
    await asyncio.gather(*(job.result() for job in jobs), return_exceptions=True)


@pytest.fixture
def background(tmp_path):
    with in_background(running_desk(tmp_path)) as running:
        yield running


@pytest.fixture
def desk(background):
    return background.value


@pytest.fixture(scope="module")
def browser():
    with chromium() as running:
        yield running


@pytest.fixture
def page(browser, desk):
    with opened(browser) as window:
        window.goto(f"{desk.url}#{desk.token}")
        yield window


def sign_in(page, token, *, remember=False):
    page.get_by_label("Token", exact=True).fill(token)
    page.get_by_label("Remember it").set_checked(remember)
    page.get_by_role("button", name="Open the dashboard").click()
    expect(page.locator("#menu")).to_be_visible()


def leave_traces(page, secret):
    """Type into forms, and get a reply."""
    open_view(page, "State")
    page.locator("#key").fill(secret)
    page.locator("#value").fill(secret)
    open_view(page, "Request")
    page.get_by_label("To", exact=True).fill("count")
    page.get_by_label("Message", exact=True).fill(secret)
    page.get_by_role("button", name="Send request").click()
    expect(page.locator("#answer")).to_contain_text("replied")


def expect_no_traces(page):
    open_view(page, "Request")
    expect(page.locator("#answer")).to_be_empty()
    fields = page.locator("#main :is(textarea, input:not([type=checkbox]))")
    assert set(fields.evaluate_all("fields => fields.map((field) => field.value)")) == {""}


def expect_signed_out(page):
    expect(page.get_by_role("heading", name="Sign in")).to_be_visible()
    assert "zmt_" not in page.evaluate("JSON.stringify([{ ...localStorage }, { ...sessionStorage }])")
    assert "desk" not in page.content()


def test_signing_out_forgets_everything_in_all_tabs(desk, page):
    leave_traces(page, "first secret")
    second = page.context.new_page()
    second.goto(desk.url)
    sign_in(second, new_token(desk.network, "ben"), remember=True)
    leave_traces(second, "second secret")
    # This tab shows another page while the others sign out, so it gets no event.
    absent = page.context.new_page()
    absent.goto(desk.url)
    expect(absent.locator("#menu")).to_be_visible()
    absent.goto(f"{desk.url}health")

    page.get_by_role("button", name="Sign out").click()
    expect_signed_out(page)
    expect_signed_out(second)
    absent.go_back(wait_until="commit")
    expect_signed_out(absent)

    weaker = new_token(desk.network, "guest", may=["ask ring"])
    for tab in (page, second):
        sign_in(tab, weaker)
        expect_no_traces(tab)


def test_keys_and_topics_that_a_token_may_not_see_are_not_said_to_be_absent(desk, page):
    page.get_by_role("button", name="Sign out").click()
    expect_signed_out(page)
    sign_in(page, new_token(desk.network, "visitor", may=["ask ring"]))
    open_view(page, "State")
    expect(page.locator("#state-list")).to_contain_text("no such keys that this token may read")
    page.goto(f"{desk.url}#/topics/door")
    for table in ("#topic-publishers", "#topic-subscribers"):
        expect(page.locator(table)).to_contain_text("None that this token may see")


def test_page_sends_no_request_while_it_signs_out(page):
    open_view(page, "Audit log")
    # The gateway would record a request without a token as refused. The timer stands for a poll that is due.
    requests = page.evaluate("""() => {
        const requests = [];
        window.fetch = (path) => new Promise(() => requests.push(path));
        window.setTimeout = (poll) => poll();
        document.getElementById("leave").click();
        window.dispatchEvent(new Event("refreshview"));
        return requests;
    }""")
    assert requests == []
    expect_signed_out(page)


def test_link_with_another_token_forgets_what_was_typed(desk, page):
    leave_traces(page, "third secret")
    open_view(page, "Overview")
    with page.expect_event("load"):
        page.evaluate("token => location.hash = token", new_token(desk.network, "visitor", may=["ask ring"]))
    expect_no_traces(page)
    open_view(page, "Audit log")
    expect(page.locator("#view-error")).to_contain_text("'visitor' does not allow")


def test_wrong_token_signs_out_no_other_tab(desk, page):
    other = page.context.new_page()
    other.goto(f"{desk.url}#zmt_{'x' * 32}")
    expect(other.locator("#refusal")).to_contain_text("invalid, expired or revoked")
    page.reload()
    expect(page.locator("#menu")).to_be_visible()


def press_twice(page, name):
    """Double-click so slowly that a quick action has ended before the second click."""
    page.get_by_role("button", name=name, exact=True).dblclick(delay=200)


def expect_audited(page, command, times=1):
    """The rows of the page merge equal entries, so this reads the log itself."""
    open_view(page, "Audit log")
    expect(page.locator("#audit tr", has_text=command).first).to_contain_text("token anna")
    log = page.evaluate("import('./gateway.js').then((gateway) => gateway.read('v1/audit'))")
    outcomes = [entry["outcome"] for entry in log if entry.get("target", "").startswith(command)]
    assert outcomes == ["done"] * times


def test_double_click_on_retry_all_retries_once_with_one_audit_entry(background, desk, page):
    background.run(fail_three_jobs(desk.network))
    open_view(page, "Jobs", "List the 3 failed jobs of fragile")
    page.get_by_role("button", name="Retry all").dblclick()
    expect(page.get_by_role("dialog")).to_contain_text("Retry 3 failed jobs of fragile?")
    press_twice(page, "Yes")
    expect(page.locator("#bulk-result")).to_have_text("Retried 3 failed jobs.")
    expect_audited(page, "jobs retry --all --function fragile --state failed")


def test_double_click_calls_sends_and_writes_once(page):
    posts = []
    page.on("request", lambda request: request.method != "GET" and posts.append(urlsplit(request.url).path))
    open_view(page, "Functions", "ring")
    page.get_by_label("bell", exact=True).fill("front door")
    press_twice(page, "Call")
    expect(page.locator("#outcome")).to_contain_text("Done")
    open_view(page, "Request")
    page.get_by_label("To", exact=True).fill("count")
    press_twice(page, "Send request")
    expect(page.locator("#answer")).to_contain_text("replied")
    press_twice(page, "Send one-way message")
    expect(page.locator("#answer")).to_contain_text("Sent as message")
    open_view(page, "State")
    page.locator("#key").fill("light")
    press_twice(page, "Write")
    expect(page.locator("#state tbody")).to_contain_text("light")
    expect_audited(page, "call ring")
    assert posts == ["/v1/request/ring", "/v1/request/count", "/v1/send/count", "/v1/state-text"]
    assert runs["front door"] == 1


def test_double_click_starts_answers_cancels_and_retries_a_job_once(page):
    open_view(page, "Functions", "order")
    page.get_by_role("button", name="Start as a job").dblclick()
    expect(page.locator("#job-asks")).to_have_text("Sure?")
    press_twice(page, "Yes")
    expect(page.locator("#job-asks")).to_have_text("Really?")
    press_twice(page, "Cancel this job")
    expect(page.locator("#job-badge")).to_have_text("cancelled")
    job_id = page.locator("#job-title").inner_text()
    press_twice(page, "Retry from recorded steps")
    expect(page.locator("#job-badge")).to_have_text("asking")
    for action in ("retry", "cancel", "answer"):
        expect_audited(page, f"jobs {action} {job_id} --function order")
    expect_audited(page, "call order --spawn")


def test_keyboard_repeats_no_action(page):
    held = []
    page.route("**/v1/request/count", lambda route: held.append(route))
    open_view(page, "Request")
    page.get_by_label("To", exact=True).fill("count")
    page.get_by_label("Message", exact=True).fill("by keyboard")
    with page.expect_request("**/v1/request/count"):
        page.keyboard.press("Control+Enter")
    page.keyboard.press("Control+Enter")
    page.keyboard.down("Control")
    page.keyboard.down("Enter")
    page.unroute_all()
    expect(page.locator("#answer pre")).to_have_text("1")
    page.keyboard.down("Enter")  # The key is still held, so it repeats.
    assert page.locator("#answer pre").all_inner_texts() == ["1"]
    assert len(held) == 1
