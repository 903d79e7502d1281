"""The dashboard in a real browser, of a real node."""

from __future__ import annotations

import json
import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urljoin

import msgspec
import pytest
from msgspec.structs import replace
from playwright.sync_api import Browser, Page, Route, expect

from tests.gateway.support.browsers import PATIENCE_MS, chromium, open_view, opened
from tests.gateway.support.strange_agent import SCRIPT
from tests.tools.programs import run, start_node
from zmesh.base.model import MeshStatus, NodeInfo, NodeStatus, now_ms
from zmesh.frontend.health import Concern, HealthState, MeshHealth, offline_concerns
from zmesh.gateway.services.mesh_view import LiveMesh, LiveNode, NodeRates
from zmesh.security import AuditEntry, AuditEvent
from zmesh.security.keystore import Keystore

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
    window.goto(urljoin(url, "/icon.svg"))
    window.evaluate("sessionStorage.clear()")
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
    expect(second).to_have_count(0)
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
    open_view(page, "Request")
    page.get_by_label("To", exact=True).fill("echo")
    page.get_by_label("Message", exact=True).fill("grüß dich")
    page.get_by_role("button", name="Send request", exact=True).click()
    expect(page.locator("#answer pre")).to_have_text("grüß dich")
    page.get_by_label("To", exact=True).fill("nobody")
    page.get_by_role("button", name="Send request", exact=True).click()
    expect(page.locator("#answer")).to_contain_text("no active agent has the capability 'nobody'")


def test_the_agent_of_a_token_is_shown_without_a_capability(page: Page) -> None:
    open_view(page, "Request")
    page.get_by_label("To", exact=True).fill("echo")
    page.get_by_role("button", name="Send request", exact=True).click()
    open_view(page, "Agents")
    sender = page.locator("#agents tr", has_text="kind: gateway").first
    expect(sender.locator("td").first).to_have_text("built-in: sender")


def test_built_in_agents_are_listed_last_and_counted_apart(page: Page) -> None:
    open_view(page, "Agents")
    names = page.locator("#agent-list td:first-child")
    expect(names.filter(has_text="built-in: echo")).to_have_count(1)
    expect(names.first).not_to_contain_text("built-in")
    expect(page.locator("#summary")).to_contain_text(re.compile(r", 1 agent and \d+ built-in:"))


def test_shared_state_is_shown_and_changed(served: Served, page: Page) -> None:
    run("zmesh", "state", "put", "rooms/hall/light", "off", home=served.home)
    open_view(page, "State")
    page.get_by_role("button", name="Change rooms/hall/light").click()
    page.keyboard.press("Control+A")
    page.keyboard.type("on")
    page.keyboard.press("Enter")
    expect(page.get_by_role("row", name="rooms/hall/light versioned on")).to_be_visible()
    assert run("zmesh", "state", "get", "rooms/hall/light", home=served.home).stdout == b"on"


def test_what_several_nodes_of_the_machine_have_seen_is_one_line_of_its_log(served: Served, page: Page) -> None:
    seen = AuditEntry(at_ms=now_ms(), who="phone", event=AuditEvent.MEMBER_JOINED, node="desk")
    Keystore(served.home, "default").audit().append([seen, replace(seen, node="desk/2")])
    open_view(page, "Audit log")
    expect(page.locator("#audit td", has_text="phone")).to_have_count(1)


def test_texts_of_the_mesh_stay_text(page: Page) -> None:
    open_view(page, "Agents")
    expect(page.get_by_role("cell", name=SCRIPT, exact=True)).to_be_visible()
    page.locator("#agents tr", has_text=SCRIPT).get_by_role("link", name="Request").click()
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
    expect(page.locator("#problems")).not_to_contain_text("agent 13")
    open_view(page, "Incidents")
    expect(page.locator("#failures")).to_contain_text(f"ValueError: {SCRIPT}")
    assert page.locator("main img").count() == 0
    visit(page, f"{served.url}/#{new_token(served.home, 'onlooker', '--may', 'ask echo')}")
    expect(page.locator("#problems")).to_contain_text(
        "agent failing; details are only shown to tokens with the 'administer'"
    )
    expect(page.locator("#problems")).not_to_contain_text("ValueError")
    for _ in range(100):  # the other tests share this node
        ask("work")
    # A node that another test has killed may still be listed.
    expect(page.locator("#problems")).not_to_contain_text("agent failing")


def test_a_keyboard_is_enough(served: Served, window: Page) -> None:
    page = visit(window, served.url)
    page.keyboard.type(served.token)
    page.keyboard.press("Enter")
    node = page.get_by_role("link", name="desk: active")
    expect(node).to_be_visible()
    while not node.evaluate("node => node === document.activeElement"):
        page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", name="desk", exact=True)).to_be_focused()
    while page.evaluate("document.activeElement.textContent") != "Audit log":
        page.keyboard.press("Shift+Tab")
    page.keyboard.press("Enter")
    expect(page.locator("#audit")).to_contain_text("node.started")


def test_a_link_works_in_a_window_that_asks_who_you_are(served: Served, window: Page) -> None:
    page = visit(window, served.url)
    expect(page.get_by_role("heading", name="Sign in")).to_be_visible()
    page.goto(f"{served.url}/#{served.token}")  # which does not reload the page
    expect(page.get_by_role("link", name="desk: active")).to_be_visible()
    assert served.token not in page.url


def test_a_shared_address_has_its_filter_but_no_token(served: Served, page: Page) -> None:
    open_view(page, "Agents")
    page.get_by_role("searchbox").fill(f"echo{served.token}")
    expect(page).to_have_url(f"{served.url}/#/agents?q=echo")
    visit(page, page.url)
    page.get_by_label("Token", exact=True).fill(served.token)
    page.keyboard.press("Enter")
    expect(page.locator("#agent-list td:first-child")).to_contain_text(["echo"])
    open_view(page, "Nodes")
    page.go_back()
    expect(page.get_by_role("searchbox")).to_have_value("echo")
    page.get_by_role("button", name="Sign out").click()
    expect(page.locator("#agent-list td")).to_have_count(0)


def test_former_and_damaged_addresses_lead_to_a_view(served: Served, page: Page) -> None:
    views = {"constructor": "Overview", "ask": "Request", "trouble": "Incidents", "jobs/a/%E0%A": "Jobs"}
    for path, title in views.items():
        page.goto(f"{served.url}/#/{path}")
        expect(page.get_by_role("heading", level=1)).to_have_text(title)


def test_all_requests_stay_below_the_prefix_of_a_reverse_proxy(served: Served) -> None:
    requested = []

    def proxy(route: Route) -> None:
        requested.append(route.request.url)
        route.continue_(url=route.request.url.replace("/prefix/", "/"))

    with opened(served.browser) as page:
        page.route("**", proxy)
        page.goto(f"{served.url}/prefix/#{served.token}")
        open_view(page, "Audit log")
        expect(page.locator("#audit")).to_contain_text("node.started")
        expect(page).to_have_url(f"{served.url}/prefix/#/audit")
    assert all("/prefix/" in url for url in requested)


def snapshot_of_200_nodes() -> LiveMesh:
    """25 machines with 8 workers each, of which one is silent, and three processes that have ended as expected."""
    now = now_ms()
    rates = NodeRates(**dict.fromkeys(NodeRates.__struct_fields__, 12))

    def node(name: str, status: NodeStatus = NodeStatus.ACTIVE, **fields: object) -> LiveNode:
        info = NodeInfo(node_id=name, status=status, address="", port=0, incarnation=now, last_heartbeat=now)
        if status is not NodeStatus.ACTIVE:
            return LiveNode(replace(info, **fields), None)
        return LiveNode(replace(info, **fields), rates, [], recent_losses=0)

    names = [f"host-{machine}/{worker}" for machine in range(1, 26) for worker in range(1, 9)]
    ended = [
        node("host-1/left", NodeStatus.DISCONNECTED, has_left=True),
        node("host-2/left", NodeStatus.DISCONNECTED, has_left=True),
        node("container", NodeStatus.DISCONNECTED, last_heartbeat=now - 61_000, is_ephemeral=True),
    ]
    return LiveMesh(
        at_ms=now,
        node_id=names[0],
        mesh="default",
        version="",
        status=MeshStatus(),
        health=MeshHealth(HealthState.UNHEALTHY, [Concern(kind="node_missing", node_id=names[-1], text="silent")], []),
        nodes=[*map(node, names[:-1]), node(names[-1], NodeStatus.INACTIVE), *ended],
        agents=[],
        agent_count=0,
        traffic=[],
        jobs_without_worker=[],
        functions={"embed": names, "search": names[:80]},
    )


def test_200_nodes_fit_one_screen_by_machine_without_those_that_have_departed(served: Served) -> None:
    event = b"event: mesh\ndata: " + msgspec.json.encode(snapshot_of_200_nodes()) + b"\n\n"
    with opened(served.browser, viewport={"width": 1280, "height": 800}) as page:
        page.route("**/v1/live", lambda route: route.fulfill(body=event))
        page.goto(f"{served.url}/#{served.token}")
        expect(page.locator("#map .node")).to_have_count(200)
        expect(page.locator("#map .node").last).to_be_in_viewport()
        expect(page.locator(".machine h3 a")).to_have_text([f"host-{number}" for number in (25, *range(1, 25))])
        expect(page.locator(".machine").first).to_contain_text("embed")
        open_view(page, "Nodes")
        expect(page.locator("#node-list tr.member td:first-child")).to_have_text(["host-25/8"])
        expect(page.locator("#departed")).to_contain_text("3 departed nodes")
        page.get_by_role("link", name="host-2", exact=True).click()
        expect(page.locator("#node-list tr.member")).to_have_count(8)


def test_an_offline_machine_and_a_store_node_are_explained(served: Served) -> None:
    large = snapshot_of_200_nodes()
    first = large.nodes[0]
    store = replace(first, info=replace(first.info, node_id="host-1/store"))
    health = MeshHealth(HealthState.UNKNOWN, [], list(offline_concerns(["lamp"])))
    snapshot = replace(large, health=health, nodes=[first, store], offline_machines=["lamp"])
    event = b"event: mesh\ndata: " + msgspec.json.encode(snapshot) + b"\n\n"
    with opened(served.browser) as page:
        page.route("**/v1/live", lambda route: route.fulfill(body=event))
        page.goto(f"{served.url}/#{served.token}")
        expect(page.locator("#summary")).to_have_text("2 nodes, 0 agents: 1 machine offline")
        explanations = re.compile(r"Offline: lamp\..* MACHINE/store runs that machine's replica of the Raft store")
        expect(page.locator("#map-note")).to_contain_text(explanations)
        open_view(page, "Nodes")
        expect(page.locator("#node-note")).to_contain_text(explanations)


def test_all_that_the_command_prints_can_be_pasted(served: Served, window: Page) -> None:
    page = visit(window, served.url)
    made = run("zmesh", "token", home=served.home)
    page.get_by_label("Token", exact=True).fill((made.stdout + made.stderr).decode())
    page.get_by_role("button", name="Open the dashboard").click()
    expect(page.get_by_role("link", name="desk: active")).to_be_visible()


# The cells with text that are hidden, or lie beyond the window without a card that scrolls to them.
UNREACHABLE_CELLS = """() => [...document.querySelectorAll("td")].filter((cell) => {
    if (!cell.textContent || !cell.parentElement.checkVisibility()) return false;
    const card = cell.closest(".card");
    const reach = innerWidth + card.scrollWidth - card.clientWidth;
    return !cell.checkVisibility() || cell.getBoundingClientRect().right > reach;
}).map((cell) => cell.dataset.label)"""


def test_a_phone_reaches_every_column(page: Page) -> None:
    page.set_viewport_size({"width": 360, "height": 740})
    for name in "Nodes", "Agents", "Audit log":
        open_view(page, name)
        page.locator(".view:visible td.wide").first.wait_for()
        assert page.evaluate(UNREACHABLE_CELLS) == [], name
    page.set_viewport_size({"width": 1280, "height": 720})


def test_each_view_has_the_page_to_itself_and_fits_a_phone(page: Page) -> None:
    page.set_viewport_size({"width": 360, "height": 740})
    for name in page.locator("#menu a").all_text_contents():
        open_view(page, name)
        expect(page.locator(".view:visible")).to_have_count(1)
        expect(page.locator("#map")).to_be_visible(visible=name == "Overview")
        assert page.evaluate("document.documentElement.scrollWidth <= window.innerWidth"), name
        assert page.evaluate(UNREACHABLE_CELLS) == [], name
    page.set_viewport_size({"width": 1280, "height": 720})


def test_who_may_not_see_something_gets_a_refusal(served: Served, window: Page) -> None:
    page = visit(window, f"{served.url}/#{new_token(served.home, 'guest', '--may', 'ask echo')}")
    expect(page.locator("#map")).to_contain_text("desk")
    open_view(page, "Audit log")
    expect(page.locator("#view-error")).to_contain_text("does not allow you to administer")
    run("zmesh", "revoke-token", "guest", home=served.home)
    expect(page.locator("#refusal")).to_contain_text("invalid, expired or revoked")
