"""Take the manual's screenshots of the dashboard, in ``docs/images``: ``python docs/pictures.py``.

It starts four nodes on loopback that call functions and run jobs, and opens the dashboard in Debian's Chromium.
"""

from __future__ import annotations

import asyncio
import random
import shutil
import tempfile
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

from playwright.async_api import Browser, FloatRect, async_playwright

import zmesh
from zmesh.base.model import now_ms
from zmesh.gateway.server import ServerSettings, serving
from zmesh.security import Tokens

IMAGES: Final = Path(__file__).parent / "images"
CHROMIUM_FLAGS: Final = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-sandbox",  # Chromium refuses to run as root without it
)
WARM_UP_S: Final = 10.0  # the dashboard needs some seconds of traffic to show rates


@zmesh.function
async def summarize(text: str, max_words: int = 10) -> str:
    """Shorten a text."""
    await asyncio.sleep(random.expovariate(1 / 0.01))
    return " ".join(text.split()[:max_words])


@zmesh.function
async def translate(text: str, language: str = "fr") -> str:
    """Translate a text."""
    await asyncio.sleep(random.expovariate(1 / 0.03))
    return f"[{language}] {text}"


@zmesh.function(durable=True)
async def report(context: zmesh.Context, topic: str) -> str:
    """Write a report, and wait for approval before publishing it."""
    approved = await context.input(f"Publish the report on {topic}?", bool)
    return f"All about {topic}" if approved else "withheld"


@zmesh.function(durable=True)
async def reindex(context: zmesh.Context, documents: int) -> int:
    """Rebuild the search index."""
    for done in range(documents):
        await context.progress(done / documents, f"{done} of {documents} documents")
        await asyncio.sleep(0.5)
    return documents


SERVED_BY: Final[dict[str, list[Callable[..., object]]]] = {
    "web": [],
    "gpu-1": [summarize, translate],
    "gpu-2": [summarize, translate],
    "batch": [report, reindex],
}


async def main() -> None:
    """Start the mesh, give it work, and take the screenshots."""
    async with AsyncExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        nodes = {name: await stack.enter_async_context(_node(home, name)) for name in SERVED_BY}
        for name, functions in SERVED_BY.items():
            for function in functions:
                await nodes[name].serve(function)
        web = nodes["web"]
        await web.registry.wait_for_nodes(len(nodes))
        await _start_jobs(web)
        callers = [asyncio.create_task(_call_repeatedly(network)) for network in (web, web, nodes["batch"])]

        url = await stack.enter_async_context(serving(web, ServerSettings()))
        token, _ = Tokens(home / web.info().mesh).make(None, now_ms(), 600.0)
        async with async_playwright() as playwright:
            browser = await playwright.chromium.launch(executable_path=shutil.which("chromium"), args=CHROMIUM_FLAGS)
            await _capture_desktop(browser, f"{url}/#{token}")
            await _capture_phone(browser, f"{url}/#{token}")
            await browser.close()

        for task in callers:
            task.cancel()
        await asyncio.gather(*callers, return_exceptions=True)


def _node(home: Path, name: str) -> zmesh.AgentNetwork:
    config = zmesh.NetworkConfig(home=home, node_id=name, listen="tcp://127.0.0.1:0", mdns=False, preset="patient")
    return zmesh.AgentNetwork(config)


async def _start_jobs(network: zmesh.AgentNetwork) -> None:
    """Leave one job done, one running and one waiting for input."""
    finished = await network.remote(reindex).spawn_as("catalog", 2)
    await finished.result()
    await network.remote(reindex).spawn_as("archive", 120)
    await network.remote(report).spawn_as("weekly-42", "tides")


async def _call_repeatedly(network: zmesh.AgentNetwork) -> None:
    while True:
        summary = await network.remote(summarize)("the sea is wide")
        await network.remote(translate)(summary)


async def _capture_desktop(browser: Browser, url: str) -> None:
    page = await browser.new_page(viewport={"width": 1120, "height": 800}, color_scheme="light")
    await page.goto(url)
    await page.locator("#map .node", has_text="gpu-1").click()
    await page.locator("#tab-jobs").click()
    await asyncio.sleep(WARM_UP_S)
    bottom = await page.evaluate("document.querySelector('#job-list').getBoundingClientRect().bottom + scrollY")
    area: FloatRect = {"x": 0, "y": 0, "width": 1120, "height": bottom + 12}
    await page.screenshot(path=IMAGES / "dashboard.png", full_page=True, clip=area)
    await page.close()


async def _capture_phone(browser: Browser, url: str) -> None:
    page = await browser.new_page(viewport={"width": 360, "height": 720}, color_scheme="dark")
    await page.goto(url)
    await page.locator("#map .node").last.wait_for()
    await asyncio.sleep(WARM_UP_S)
    await page.screenshot(path=IMAGES / "dashboard-phone.png")
    await page.close()


if __name__ == "__main__":
    zmesh.run(main())
