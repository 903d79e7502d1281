"""The dashboard during a real partition between the gateway's machine and a worker's."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from tests.gateway.http.test_health_page import CLOCK, expect_health, link, total
from tests.gateway.support.browsers import chromium, launcher_inside, open_view, opened
from tests.tools.test_between_machines import invite, start

pytestmark = pytest.mark.system


def test_page_names_the_worker_that_is_cut_off_and_what_its_figures_lack(namespaces, tmp_path) -> None:
    here, there = namespaces(2)
    home = tmp_path / "desk"
    with (
        start(here, home, "--name", "desk", "--http", "127.0.0.1:0") as desk,
        chromium(launcher_inside(here, tmp_path)) as browser,
        opened(browser) as page,
    ):
        page.goto(link(desk, home))
        with start(there, tmp_path / "vault", "--name", "vault", "--join", invite(home), *CLOCK):
            expect_health(page, "healthy", "2 nodes")

            there.isolate()
            expect_health(page, "unhealthy", "1 disconnected")
            expect(page.locator("#alarm")).to_contain_text("desk cannot reach vault")
            expect(page.locator("#problems")).to_contain_text("vault is disconnected")
            expect(page.locator("#totals-note")).to_contain_text("Not included, for lack of an answer: vault.")
            expect(total(page, "Lost in the last minute")).to_have_text("0")
            open_view(page, "Agents")
            clock = page.locator("#agent-list tr", has_text="clock")
            expect(clock).to_contain_text("disconnected")
            expect(clock.locator("[data-label='Received/s']")).to_have_text("\N{EN DASH}")
            open_view(page, "Incidents")
            expect(page.locator("#losses-note")).to_contain_text("Not included, for lack of an answer: vault.")

            there.reconnect()
            expect_health(page, "healthy", "2 nodes")
            expect(page.locator("#alarm")).to_be_hidden()
