"""Take the pictures of the live page that the docs show: ``python docs/pictures.py``."""

from __future__ import annotations

import asyncio
import random
import shutil
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

from playwright.async_api import Browser, async_playwright

import zmesh
from zmesh.base.model import now_ms
from zmesh.gateway.server import ServerSettings, serving
from zmesh.security import Tokens

DOCS: Final = Path(__file__).parent
FLAGS: Final = ("--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking")
FLAGS_OF_ROOT: Final = ("--disable-component-update", "--disable-sync", "--no-sandbox")
LOOK_S: Final = 15.0  # so that the lines of the last minute have something to show
# By node: its zone, and its agents with the seconds that an answer takes.
MESH: Final = {
    "desk": ("office", {"planner": 0.001}),
    "lab": ("office", {"summarize": 0.02, "translate": 0.03}),
    "cellar": ("home", {"draw": 0.08}),
    "attic": ("home", {"temperature": 0.002}),
    "phone": ("", {"notify": 0.001}),
}
PICTURES: Final = {"live-page": (1120, 690, "light"), "live-page-telephone": (360, 720, "dark")}


async def main() -> None:
    """A mesh of five nodes, and a browser that looks at it."""
    async with AsyncExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        nodes = {name: await stack.enter_async_context(_node(home, name)) for name in MESH}
        agents = {
            capability: await nodes[name].register_agent(None, [capability], _handler(takes_s))
            for name, (_, offers) in MESH.items()
            for capability, takes_s in offers.items()
        }
        desk = nodes["desk"]
        await desk.registry.wait_for_nodes(len(MESH))
        talking = [
            asyncio.create_task(_ask(agents[who], whom, pause_s))
            for who, whom, pause_s in (
                ("planner", "summarize", 0.02),
                ("planner", "draw", 0.1),
                ("summarize", "translate", 0.05),
                ("planner", "notify", 0.3),
                ("notify", "temperature", 0.2),
            )
        ]
        url = await stack.enter_async_context(serving(desk, ServerSettings()))
        token, _ = Tokens(home / desk.info().mesh).make(None, now_ms(), 600.0)
        async with async_playwright() as playwright:
            path = shutil.which("chromium")
            browser = await playwright.chromium.launch(executable_path=path, args=[*FLAGS, *FLAGS_OF_ROOT])
            await asyncio.gather(*(_take(browser, f"{url}/#{token}", name) for name in PICTURES))
            await browser.close()
        for task in talking:
            task.cancel()
        await asyncio.gather(*talking, return_exceptions=True)


def _node(home: Path, name: str) -> zmesh.AgentNetwork:
    zone, _ = MESH[name]
    return zmesh.AgentNetwork(
        zmesh.NetworkConfig(home=home, node_id=name, listen="tcp://127.0.0.1:0", mdns=False, zone=zone)
    )


def _handler(takes_s: float) -> Callable[[zmesh.AgentMessage], Awaitable[bytes]]:
    async def handler(_: zmesh.AgentMessage) -> bytes:
        await asyncio.sleep(random.expovariate(1 / takes_s))
        return b"done"

    return handler


async def _ask(agent: zmesh.Agent, capability: str, pause_s: float) -> None:
    while True:
        await agent.request(zmesh.Capability(capability), b"please")
        await asyncio.sleep(random.expovariate(1 / pause_s))


async def _take(browser: Browser, url: str, name: str) -> None:
    width, height, scheme = PICTURES[name]
    page = await browser.new_page(
        viewport={"width": width, "height": height}, color_scheme="dark" if scheme == "dark" else "light"
    )
    await page.goto(url)
    await page.locator("#map .node").last.wait_for()
    await asyncio.sleep(LOOK_S)
    await page.screenshot(path=DOCS / f"{name}.png")


if __name__ == "__main__":
    zmesh.run(main())
