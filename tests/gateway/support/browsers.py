"""Chromium, as people open the gateway's pages in it."""

from __future__ import annotations

import asyncio
import shlex
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, Final

import pytest
from playwright.sync_api import Browser, ConsoleMessage, Page, sync_playwright

from tests.gateway.support.gateways import gateway, new_token
from tests.gateway.support.threads import in_background
from tests.support.namespaces import Machine
from zmesh import AgentNetwork

FLAGS: Final = (
    *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking"),
    *("--disable-component-update", "--disable-sync", "--no-sandbox"),  # the last one since tests may run as root
)
PATIENCE_MS: Final = 60_000


@contextmanager
def chromium(launcher: Path | None = None) -> Iterator[Browser]:
    """A browser without a window. Skips the test where there is none."""
    path = shutil.which("chromium")
    if path is None:
        pytest.skip("there is no chromium here: apt-get install chromium")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=launcher or path, args=list(FLAGS))
        try:
            yield browser
        finally:
            browser.close()


def launcher_inside(machine: Machine, directory: Path) -> Path:
    """A script that starts Chromium on a machine, whose loopback interface only its own programs reach."""
    script = directory / "chromium"
    script.write_text(f'#!/bin/sh\nexec {shlex.join(machine.inside(["chromium"]))} "$@"\n', encoding="utf-8")
    script.chmod(0o755)
    return script


@contextmanager
def opened(browser: Browser, **settings: Any) -> Iterator[Page]:
    """A page in a window of its own, which fails the test for any error that a developer would see."""
    errors: list[str] = []

    def note(message: ConsoleMessage) -> None:
        is_answer = message.text.startswith("Failed to load resource")  # a status from 400 on, which the page explains
        if message.type in ("error", "warning") and not is_answer:
            errors.append(message.text)

    context = browser.new_context(**{"reduced_motion": "reduce"} | settings)  # without a GPU, motion is slow
    context.set_default_timeout(PATIENCE_MS)
    page = context.new_page()
    page.on("console", note)
    page.on("pageerror", lambda error: errors.append(str(error)))
    try:
        yield page
    finally:
        context.close()
    assert errors == [], f"the page has errors: {errors}"


def open_view(page: Page, name: str, *links: str) -> None:
    """Choose a view from the menu, and then follow links in it."""
    page.locator("#menu").get_by_role("link", name=name).click()
    page.get_by_role("heading", name=name, exact=True).wait_for()
    for link in links:
        page.get_by_role("link", name=link, exact=True).first.click()


@contextmanager
def page_of_node(browser: Browser, home: Path, prepare: Callable[[AgentNetwork], Awaitable[None]]) -> Iterator[Page]:
    """The dashboard of a node that runs in a thread, at the width of a phone."""

    @asynccontextmanager
    async def serve() -> AsyncIterator[str]:
        async with gateway(home) as (network, client), client.get("/health") as health:
            await prepare(network)
            yield f"{health.url.with_path('/')}#{new_token(network)}"

    with in_background(serve()) as link, opened(browser, viewport={"width": 360, "height": 740}) as window:
        window.goto(link.value)
        yield window


class PageNode:
    """Lets a test act on the node of ``page_of_node``, which gets ``attach`` as its ``prepare``."""

    async def attach(self, network: AgentNetwork) -> None:
        self.network = network
        self._loop = asyncio.get_running_loop()

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(PATIENCE_MS / 1000)
