"""The live page in a real browser, of a real node."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from msgspec.structs import replace
from playwright.sync_api import Browser, Page, expect

from tests.gateway.support.browsers import PATIENCE_MS, chromium, opened
from tests.gateway.support.strange_agent import SCRIPT
from tests.tools.programs import run, start_node
from zmesh.base.model import now_ms
from zmesh.security import AuditEntry, AuditEvent, Keystore

pytestmark = pytest.mark.system

expect.set_options(timeout=PATIENCE_MS)


class Served(NamedTuple):
    """A node with a page, and who may see it."""

    home: Path
    url: str
    token: str
    browser: Browser


def new_token(home: Path, *terms: str) -> str:
    """Made as people do."""
    return str(json.loads(run("zmesh", "token", *terms, "--json", home=home).stdout)["token"])


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    home = tmp_path_factory.mktemp("served")
    agent = ("--agent", "tests.gateway.support.strange_agent:Strange")
    prompt = {"ZMESH_PRESET": "lan"}  # the page must show a stopped node within seconds
    with (
        chromium() as browser,
        start_node(home, "--name", "desk", "--http", "127.0.0.1:0", *agent, more=prompt) as node,
    ):
        url = node.event("http")["url"]
        yield Served(home, str(url), new_token(home), browser)


@pytest.fixture(scope="module")
def window(served: Served) -> Iterator[Page]:
    """One for all tests: a new one takes seconds on a busy machine."""
    with opened(served.browser) as page:
        yield page


@pytest.fixture
def page(served: Served, window: Page) -> Page:
    """The page of somebody who has followed a link with a token."""
    return visit(window, f"{served.url}/#{served.token}")


def visit(window: Page, url: str) -> Page:
    """Open a page afresh, as somebody whom it does not know."""
    window.goto(url)
    window.evaluate("sessionStorage.clear()")
    window.goto("about:blank")
    window.goto(url)
    return window


def test_a_node_that_comes_and_goes_is_shown(served: Served, page: Page) -> None:
    second = page.locator("#map .node", has_text="desk/2")
    with start_node(served.home, "--name", "desk/2") as node:
        expect(second).to_have_attribute("data-state", "active")
        expect(page.locator("#summary")).to_contain_text("2 nodes")
        node.type("maintenance on")
        expect(second).to_have_attribute("data-state", "maintenance")
        node.signal(signal.SIGINT)  # a second one would end it before its graceful shutdown on a busy machine
        node.wait()
    expect(second).to_have_attribute("data-state", "left")
    expect(page.locator("#summary")).to_contain_text("1 node,")
    with start_node(served.home, "--name", "desk/2") as node:
        expect(second).to_have_attribute("data-state", "active")
        node.signal(signal.SIGKILL)
        expect(second).to_have_attribute("data-state", "disconnected")
    expect(page.locator("#summary")).to_contain_text("1 disconnected")


def test_a_node_that_is_cut_off_is_named_until_it_is_back(served: Served, page: Page) -> None:
    alarm = page.get_by_role("alert").filter(has_text="desk cannot reach desk/2")
    with start_node(served.home, "--name", "desk/2") as node:
        expect(page.locator("#map .node", has_text="desk/2")).to_have_attribute("data-state", "active")
        node.signal(signal.SIGSTOP)
        expect(alarm).to_be_visible()
        node.signal(signal.SIGCONT)
        expect(alarm).to_be_hidden()


def test_an_agent_is_asked_by_the_form(page: Page) -> None:
    page.get_by_role("tab", name="Request").click()
    page.get_by_label("To", exact=True).fill("echo")
    page.get_by_label("Message", exact=True).fill("grüß dich")
    page.get_by_role("button", name="Send request", exact=True).click()
    expect(page.locator("#answer pre")).to_have_text("grüß dich")
    page.get_by_label("To", exact=True).fill("nobody")
    page.get_by_role("button", name="Send request", exact=True).click()
    expect(page.locator("#answer")).to_contain_text("no active agent has the capability 'nobody'")


def test_the_agent_of_a_token_is_shown_without_a_capability(page: Page) -> None:
    page.get_by_role("tab", name="Request").click()
    page.get_by_label("To", exact=True).fill("echo")
    page.get_by_role("button", name="Send request", exact=True).click()
    page.get_by_role("tab", name="Agents").click()
    expect(page.locator("#agents tr", has_text="kind: gateway").first.locator("td").first).to_have_text("\N{EN DASH}")


def test_shared_state_is_shown_and_changed(served: Served, page: Page) -> None:
    run("zmesh", "state", "put", "rooms/hall/light", "off", home=served.home)
    page.get_by_role("tab", name="State").click()
    page.get_by_role("button", name="Change rooms/hall/light").click()
    page.keyboard.press("Control+A")
    page.keyboard.type("on")
    page.keyboard.press("Enter")
    expect(page.get_by_role("row", name="rooms/hall/light versioned on")).to_be_visible()
    assert run("zmesh", "state", "get", "rooms/hall/light", home=served.home).stdout == b"on"


def test_what_several_nodes_of_the_machine_have_seen_is_one_line_of_its_log(served: Served, page: Page) -> None:
    seen = AuditEntry(at_ms=now_ms(), who="phone", event=AuditEvent.MEMBER_JOINED, node="desk")
    Keystore(served.home, "default").audit().append([seen, replace(seen, node="desk/2")])
    page.get_by_role("tab", name="Audit log").click()
    expect(page.locator("#audit td", has_text="phone")).to_have_count(1)


def test_texts_of_the_mesh_stay_text(page: Page) -> None:
    page.get_by_role("tab", name="Agents").click()
    expect(page.get_by_role("cell", name=SCRIPT, exact=True)).to_be_visible()
    page.get_by_role("button", name="Request to agent 13", exact=True).click()
    page.get_by_role("button", name="Send request", exact=True).click()
    expect(page.locator("#answer pre")).to_have_text(SCRIPT)
    assert page.locator("main img").count() == 0
    assert page.title() != "taken"


def test_an_agent_that_fails_is_a_problem_with_its_last_error_as_text(served: Served, page: Page) -> None:
    def ask(payload: str) -> None:
        page.request.post(
            f"{served.url}/v1/request/13", data=payload, headers={"Authorization": f"Bearer {served.token}"}
        )

    for _ in range(5):
        ask("fail")
    expect(page.locator("#problems")).to_contain_text(f"ValueError: {SCRIPT}")
    expect(page.locator("#summary")).to_contain_text("1 problem")
    page.get_by_role("tab", name="Incidents").click()
    expect(page.locator("#failures")).to_contain_text(f"ValueError: {SCRIPT}")
    assert page.locator("main img").count() == 0
    visit(page, f"{served.url}/#{new_token(served.home, 'onlooker', '--may', 'ask echo')}")
    expect(page.locator("#problems")).to_contain_text(
        "agent failing; details are only shown to tokens with the 'administer'"
    )
    expect(page.locator("#problems")).not_to_contain_text("ValueError")
    for _ in range(100):  # the other tests share this node
        ask("work")
    expect(page.locator("#problems")).to_be_hidden()


def test_a_keyboard_is_enough(served: Served, window: Page) -> None:
    page = visit(window, served.url)
    page.keyboard.type(served.token)
    page.keyboard.press("Enter")
    node = page.get_by_role("button", name="desk: active")
    expect(node).to_be_visible()
    while not node.evaluate("node => node === document.activeElement"):
        page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    expect(node).to_have_attribute("aria-pressed", "true")
    while page.evaluate("document.activeElement.role") != "tab":
        page.keyboard.press("Tab")
    page.keyboard.press("End")
    expect(page.get_by_role("tabpanel", name="Audit log")).to_contain_text("node.started")


def test_a_link_works_in_a_window_that_asks_who_you_are(served: Served, window: Page) -> None:
    page = visit(window, served.url)
    expect(page.get_by_role("heading", name="Sign in")).to_be_visible()
    page.goto(f"{served.url}/#{served.token}")  # which does not reload the page
    expect(page.get_by_role("button", name="desk: active")).to_be_visible()
    assert served.token not in page.url


def test_all_that_the_command_prints_can_be_pasted(served: Served, window: Page) -> None:
    page = visit(window, served.url)
    made = run("zmesh", "token", home=served.home)
    page.get_by_label("Token", exact=True).fill((made.stdout + made.stderr).decode())
    page.get_by_role("button", name="Open the dashboard").click()
    expect(page.get_by_role("button", name="desk: active")).to_be_visible()


def test_a_telephone_shows_it_without_scrolling_sideways(page: Page) -> None:
    page.set_viewport_size({"width": 360, "height": 740})
    for tab in page.get_by_role("tab").all():
        tab.click()
        assert page.evaluate("document.documentElement.scrollWidth <= window.innerWidth"), tab.inner_text()


def test_who_may_not_see_something_gets_a_refusal(served: Served, window: Page) -> None:
    page = visit(window, f"{served.url}/#{new_token(served.home, 'guest', '--may', 'ask echo')}")
    expect(page.get_by_role("tabpanel", name="Nodes")).to_contain_text("desk")
    page.get_by_role("tab", name="Audit log").click()
    expect(page.get_by_role("tabpanel")).to_contain_text("does not allow you to administer")
    run("zmesh", "revoke-token", "guest", home=served.home)
    expect(page.locator("#refusal")).to_contain_text("invalid, expired or revoked")
