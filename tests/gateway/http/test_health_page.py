"""What the dashboard says about the health of real nodes, in a real browser."""

from __future__ import annotations

import json
import re
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Locator, Page, expect

from perf.harness.servers import free_port
from tests.gateway.support.browsers import PATIENCE_MS, chromium, open_view, opened
from tests.tools.programs import Program, run_via_node, start_node

pytestmark = pytest.mark.system

expect.set_options(timeout=PATIENCE_MS)

BILLING = ("--agent", "tests.gateway.support.billing:bill", "--durable-attempts", "1")
CLOCK = ("--agent", "tests.gateway.support.billing:Clock")
STRANGE = ("--agent", "tests.gateway.support.strange_agent:Strange")


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as launched:
        yield launched


def link(node: Program, home: Path, *terms: str) -> str:
    url = node.event("http")["url"]
    return f"{url}/#{json.loads(run_via_node('token', *terms, '--json', home=home).stdout)['token']}"


@contextmanager
def dashboard(browser: Browser, home: Path, *arguments: str) -> Iterator[tuple[Page, Program]]:
    """The page of a healthy node named desk."""
    with start_node(home, "--name", "desk", "--http", "127.0.0.1:0", *arguments) as desk, opened(browser) as page:
        page.goto(link(desk, home))
        expect_health(page, "healthy", "all healthy")
        yield page, desk


def expect_health(page: Page, state: str, words: str) -> None:
    expect(page.locator(f"#summary[data-health={state}]")).to_contain_text(words)


def total(page: Page, name: str) -> Locator:
    return page.locator("#totals > div", has_text=name).locator("dd")


def test_dead_letters_are_unhealthy_while_their_node_is_stopped_and_after_its_restart(browser, tmp_path) -> None:
    with dashboard(browser, tmp_path) as (page, desk):
        with start_node(tmp_path, "--name", "desk/billing", *BILLING) as worker:
            worker.event("banner")
            for order in "123":
                assert run_via_node("publish", "orders", order, "--durable", home=tmp_path).returncode == 0
            expect_health(page, "unhealthy", "3 dead letters")
            worker.signal(signal.SIGINT)
            worker.wait()
        expect(page.locator("#summary")).to_contain_text(re.compile(r"^1 node, .*: 3 dead letters$"))

        with start_node(tmp_path, "--name", "desk/billing", *BILLING):
            expect(page.locator("#summary")).to_contain_text(re.compile(r"^2 nodes, .*: 3 dead letters$"))
            expect(total(page, "Dead letters")).to_have_text("3")
            page.get_by_role("link", name="desk/billing has 3 dead letters").click()
            expect(page.get_by_role("heading", level=1)).to_have_text("Dead letters")
            open_view(page, "Incidents")
            expect(page.locator("#losses")).to_contain_text("From earlier, there are dead letters: 3.")

            page.goto(link(desk, tmp_path, "guest", "--may", "ask echo"))
            expect(page.locator("#view-error")).to_contain_text("does not allow you to administer")
            expect_health(page, "unhealthy", "3 dead letters")
            run_via_node("dead-letters", "purge", "--everywhere", "--all", home=tmp_path)
            expect_health(page, "healthy", "all healthy")


def test_figures_survive_a_reload_and_a_sender_has_its_rate(browser, tmp_path) -> None:
    with dashboard(browser, tmp_path, *STRANGE, *CLOCK) as (page, desk):
        for _ in range(2):
            desk.type("send 13 fail")
        expect(total(page, "Lost in the last minute")).to_have_text("2")
        page.reload()
        expect(total(page, "Lost in the last minute")).to_have_text("2")

        desk.type("send 30 13")
        about_ten = re.compile(r"^(9(\.\d)?|10|11)$")
        expect(total(page, "Sent per second")).to_have_text(about_ten)
        open_view(page, "Agents")
        sent = page.locator("#agent-list tr", has_text="clock").locator("[data-label='Sent/s']")
        expect(sent).to_have_text(about_ten)


def test_missing_permission_is_not_shown_as_missing_data(browser, tmp_path) -> None:
    with dashboard(browser, tmp_path, *STRANGE, "--agent", "tests.gateway.support.office:double") as (page, desk):
        desk.type("send 13 fail")
        page.goto(link(desk, tmp_path, "guest", "--may", "ask echo"))
        expect(page.locator("#summary")).to_contain_text("visible agent")
        open_view(page, "Agents")
        expect(page.locator("#agent-note")).to_have_text("Functions that this token may not call are not shown.")
        open_view(page, "Incidents")
        expect(page.locator("#failures")).to_contain_text("Errors need a token with the permission administer.")
        expect(page.locator("#losses td")).to_have_count(0)
        open_view(page, "Jobs")
        expect(page.locator("#job-counts-note")).to_contain_text("permission administer")


def test_header_says_when_the_serving_node_is_killed_or_hangs(browser, tmp_path) -> None:
    arguments = ("--name", "desk", "--http", f"127.0.0.1:{free_port()}")
    with opened(browser) as page:
        with start_node(tmp_path, *arguments) as desk:
            page.goto(link(desk, tmp_path))
            expect_health(page, "healthy", "all healthy")
            desk.signal(signal.SIGKILL)
            expect_health(page, "unhealthy", "No connection to desk")
        open_view(page, "Incidents")
        expect(page).to_have_title("Incidents · zmesh · No connection to desk")
        expect(page.get_by_role("alert")).to_contain_text(["has stopped, hangs or cannot be reached"])
        expect(page.locator("#view-error")).to_be_hidden()

        with start_node(tmp_path, *arguments) as desk:
            expect_health(page, "healthy", "all healthy")
            desk.signal(signal.SIGSTOP)
            expect_health(page, "unhealthy", "No connection to desk")
            desk.signal(signal.SIGCONT)
            expect(page.locator("#summary")).to_contain_text("1 node")
            expect(page.locator("#alarm")).to_be_hidden()
