"""The backlogs of capabilities in the gateway's route, the metrics and the dashboard."""

import pytest
from playwright.sync_api import expect

from tests.gateway.support.browsers import PATIENCE_MS, chromium, open_view, page_of_node
from tests.gateway.support.gateways import gateway, new_token, shown
from tests.gateway.support.strange_agent import SCRIPT
from tests.gateway.test_metrics import samples
from tests.support.real_meshes import in_loop
from zmesh import Capability

expect.set_options(timeout=PATIENCE_MS)


@in_loop
async def test_backlogs_are_shown_by_the_route_and_the_metrics(tmp_path):
    async with gateway(tmp_path) as (network, client):
        for name in ("embed", "embed", "payroll"):
            await network.send(Capability(name), b"task", durable=True)
        async with client.get("/v1/backlogs", headers=shown(new_token(network, may=["ask embed"]))) as answer:
            (backlog,) = await answer.json()
        assert (backlog["capability"], backlog["messages"], backlog["workers"]) == ("embed", 2, 0)
        async with client.get("/metrics") as answer:
            found = samples(await answer.read())
        assert (found["zmesh_backlog_messages embed"], found["zmesh_backlog_messages payroll"]) == (2, 1)
        assert found["zmesh_backlog_oldest_seconds embed"] >= backlog["oldest_s"]
        assert found["zmesh_backlog_workers embed"] == 0


@pytest.mark.system
def test_page_of_agents_lists_a_backlog_without_a_worker(tmp_path):
    async def prepare(network):
        await network.send(Capability(SCRIPT), b"task", durable=True)

    with chromium() as browser, page_of_node(browser, tmp_path, prepare) as page:
        open_view(page, "Agents")
        cells = page.locator("#backlogs td")
        expect(cells.nth(0)).to_have_text(SCRIPT)
        expect(cells.nth(1)).to_have_text("1")
        expect(cells.nth(3)).to_have_text("none")
        assert page.evaluate("document.documentElement.scrollWidth") <= 360
