"""Take the manual's screenshots of the dashboard, in ``docs/images``: ``python docs/pictures.py``.

It starts five nodes on loopback that call functions and run jobs, and opens the dashboard in Debian's Chromium. The
earlier minutes of the charts are generated, so that it need not run for an hour.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Final

from playwright.async_api import Browser, Page, Route, async_playwright

import zmesh
from zmesh.base.model import now_ms
from zmesh.gateway.server import ServerSettings, serving
from zmesh.security.tokens import Tokens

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

logger = logging.getLogger("library")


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


@zmesh.function(durable=True, schedule="0 3 * * *", timezone="Europe/Berlin")
async def reindex() -> None:
    """Rebuild the search index."""


@zmesh.function(durable=True, concurrency=2)
async def embed(page: str) -> int:
    """Compute the embeddings of a page."""
    await asyncio.sleep(0.3)
    return len(page)


async def list_pages(source: str) -> list[str]:
    """The first step of ``ingest``."""
    await asyncio.sleep(0.6)
    return [f"{source}/{name}" for name in ("intro", "setup", "faq")]


async def commit(source: str) -> None:
    """The last step of ``ingest``, which fails."""
    await asyncio.sleep(0.4)
    logger.warning("the index of %s is locked", source)
    raise TimeoutError("the index did not accept the batch")


@zmesh.function(durable=True, retries=1)
async def ingest(context: zmesh.Context, source: str) -> None:
    """Add the pages of a source to the search index."""
    pages = await context.step(list_pages, source)
    for job in [await context.network.remote(embed).spawn(page) for page in pages]:
        await job.result()
    await context.step(commit, source)


SERVED_BY: Final[dict[str, list[Callable[..., object]]]] = {
    "web": [],
    "gpu": [summarize, translate],
    "gpu/2": [summarize, translate],
    "batch": [ingest, embed],
    "batch/2": [report, reindex],
}


async def main() -> None:
    """Take the screenshots."""
    async with _busy_mesh() as link, async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=shutil.which("chromium"), args=CHROMIUM_FLAGS)
        page = await _open(browser, link)
        await _capture(page, "overview", "#busiest a", "dashboard.png", 745)
        await _capture(page, "functions/translate", ".chart", "dashboard-function.png", 720)
        await _capture(page, "jobs/ingest/handbook", "#job-steps li", "dashboard-job.png", 1370)
        await page.emulate_media(color_scheme="dark")
        await _capture(page, "functions/translate", ".chart", "dashboard-phone.png", 770, width=360)
        await page.unroute_all(behavior="ignoreErrors")
        await browser.close()


@asynccontextmanager
async def _busy_mesh() -> AsyncIterator[str]:
    """Yields the link to its dashboard."""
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
        yield f"{url}/#{token}"

        for task in callers:
            task.cancel()
        await asyncio.gather(*callers, return_exceptions=True)


def _node(home: Path, name: str) -> zmesh.AgentNetwork:
    config = zmesh.NetworkConfig(home=home, node_id=name, listen="tcp://127.0.0.1:0", mdns=False, preset="patient")
    return zmesh.AgentNetwork(config)


async def _start_jobs(network: zmesh.AgentNetwork) -> None:
    """Leave one job failed, and one waiting for input."""
    failing = await network.remote(ingest).spawn_as("handbook", "wiki/handbook")
    await asyncio.gather(failing.result(), return_exceptions=True)
    await network.remote(report).spawn_as("weekly-42", "tides")


async def _call_repeatedly(network: zmesh.AgentNetwork) -> None:
    while True:
        summary = await network.remote(summarize)("the sea is wide")
        await network.remote(translate)(summary)


async def _with_earlier_minutes(route: Route) -> None:
    """Extend each history to an hour, in which ``translate`` was overloaded once."""
    histories = await (await route.fetch()).json()
    for history in (each for each in histories if any(each["finished"])):
        noise = random.Random(history["function"])
        usual = 4000 if history["kind"] == "calls" else 4 * sum(history["finished"])
        for minute in range(59):
            overload = math.exp(-(((minute - 41) / 3) ** 2)) if history["function"] == "translate" else 0
            load = noise.uniform(0.9, 1.1) + 0.2 * math.sin(minute / 7) + 0.6 * overload
            history["finished"][minute] = round(usual * load)
            history["errors"][minute] += int(70 * overload * load)
            history["queued"][minute] = int(30 * overload * load)
            for name in ("p50_ms", "p95_ms"):
                history[name][minute] = history[f"hour_{name}"] * (noise.uniform(0.9, 1.1) + 2.5 * overload)
    await route.fulfill(json=histories)


async def _without_local_paths(route: Route) -> None:
    text = await (await route.fetch()).text()
    await route.fulfill(body=text.replace(__file__, "/srv/app/library.py"))


async def _open(browser: Browser, link: str) -> Page:
    page = await browser.new_page(color_scheme="light")
    await page.route("**/v1/function-history*", _with_earlier_minutes)
    await page.route("**/attempts", _without_local_paths)
    await page.goto(link)
    await asyncio.sleep(WARM_UP_S)
    return page


async def _capture(page: Page, view: str, loaded: str, name: str, height: int, width: int = 1200) -> None:
    await page.set_viewport_size({"width": width, "height": height})
    await page.goto(f"{page.url.partition('#')[0]}#/{view}")
    await page.locator(loaded).first.wait_for()
    await page.screenshot(path=IMAGES / name)


if __name__ == "__main__":
    zmesh.run(main())
