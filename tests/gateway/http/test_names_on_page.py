"""What the dashboard says of a function that raises, of a subscriber, and of a node's program, in a real browser."""

import pytest
from playwright.sync_api import expect

import zmesh
from tests.gateway.support.browsers import PATIENCE_MS, chromium, open_view, page_of_node
from tests.gateway.support.gateways import new_token
from zmesh.base.process.program import program_name

pytestmark = pytest.mark.system

expect.set_options(timeout=PATIENCE_MS)


async def price() -> int:
    raise KeyError("<b>coffee</b>")  # a line of source


@zmesh.subscriber("doors")
async def alarm(door: str) -> None:
    pass


def call_price(page):
    open_view(page, "Functions", "price")
    page.locator("#start").click()
    expect(page.locator("#outcome").get_by_role("alert")).to_have_text(
        "function price raised KeyError: '<b>coffee</b>'"
    )


def test_page_has_users_names_and_shows_a_traceback_only_to_an_administrator(tmp_path):
    tokens = []

    async def prepare(network):
        await network.serve(price)
        await network.serve(alarm)
        tokens.append(new_token(network, "customer", may=["ask price"]))

    with chromium() as browser, page_of_node(browser, tmp_path, prepare) as page:
        call_price(page)
        traceback = page.locator("#outcome").get_by_label("Traceback")
        expect(traceback).to_contain_text('raise KeyError("<b>coffee</b>")  # a line of source')
        open_view(page, "Agents")
        expect(page.locator("#agent-list")).to_contain_text("subscriber alarm")
        open_view(page, "Nodes", "desk")
        expect(page.locator("#node-facts")).to_contain_text(program_name())

        address, _, _ = page.url.partition("#")
        page.goto("about:blank")
        page.goto(f"{address}#{tokens[0]}")
        call_price(page)
        expect(traceback).to_have_count(0)
