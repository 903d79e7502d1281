"""The dead letters of a mesh on the dashboard, in a real browser."""

import asyncio
import logging
import signal
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import pytest
from playwright.sync_api import expect

import zmesh
from tests.gateway.support.browsers import PATIENCE_MS, chromium, open_view, opened
from tests.gateway.support.gateways import new_token
from tests.gateway.support.strange_agent import SCRIPT
from tests.gateway.support.threads import in_background
from tests.support.real_meshes import Mesh, node_of, until
from tests.tools.programs import soon, start_node
from zmesh.gateway.server import ServerSettings, serving
from zmesh.security.keystore import Keystore

pytestmark = pytest.mark.system

expect.set_options(timeout=PATIENCE_MS)


class Shop(NamedTuple):
    """The node ``desk`` serves the page, and ``desk/2`` has the agent 9 and the subscriber ``bill``."""

    desk: zmesh.AgentNetwork
    worker: zmesh.AgentNetwork
    url: str
    handled: list[object]
    is_working: asyncio.Event

    async def send(self, payloads, **options):
        sender = await self.desk.register_agent()
        await asyncio.gather(*(sender.send(9, payload, durable=True, **options) for payload in payloads))

    async def publish(self, order):
        await self.desk.topic("orders", dict[str, int]).publish(order, durable=True)


@asynccontextmanager
async def running_shop(home):
    handled, is_working = [], asyncio.Event()

    def handle(value):
        if not is_working.is_set():
            raise ValueError(f"cannot handle {SCRIPT}")
        handled.append(value)

    @zmesh.subscriber("orders", queue="billing", durable=True)
    async def bill(order: dict[str, int]) -> None:
        handle(order)

    async with Mesh(home) as mesh:
        desk = await mesh.node("desk")
        worker = await mesh.node("desk/2", durable_attempts=1)
        await worker.register_agent(9, handler=lambda message: handle(message.payload))
        await worker.serve(bill, name="bill")
        await until(lambda: len(desk.registry.agents()) == len(worker.registry.agents()), "desk knows the agents")
        async with serving(desk, ServerSettings()) as url:
            yield Shop(desk, worker, url, handled, is_working)


@pytest.fixture(scope="module")
def browser():
    with chromium() as running:
        yield running


@pytest.fixture
def background(tmp_path):
    with in_background(running_shop(tmp_path)) as running:
        yield running


@pytest.fixture
def shop(background):
    return background.value


@pytest.fixture
def page(browser, shop):
    with opened(browser) as window:
        window.goto(f"{shop.url}/#{new_token(shop.desk, 'anna')}")
        yield window


def fail(background, sending, total):
    """Send messages, and wait until the worker has stored this total of dead letters."""
    background.run(sending)
    durable = node_of(background.value.worker).durable
    soon(lambda: background.run(durable.count_dead_letters()) == total, "the messages do not become dead letters")


def press(page, name):
    page.get_by_role("button", name=name, exact=True).dblclick()


def confirm(page, question):
    expect(page.locator("#confirmation")).to_contain_text(question)
    press(page, "Yes")


def commands_of(shop, name):
    entries = Keystore(shop.desk.config.home, "default").audit().last(100)
    return [(entry.who, entry.outcome) for entry in entries if entry.target.startswith(f"dead-letters {name}")]


def test_letter_of_another_node_is_shown_downloaded_and_replayed(background, shop, page):
    order = {"total": 2**60 + 1}
    fail(background, shop.publish(order), total=1)
    open_view(page, "Dead letters")
    expect(page.locator("#letters-coverage")).to_contain_text("1 dead letter in the mesh")
    expect(page.locator("#letter-list tbody")).to_contain_text(f"ValueError: cannot handle {SCRIPT}")
    expect(page.locator("#letter-list tbody")).to_contain_text("bill")
    page.get_by_role("button", name="Open dead letter").click()
    expect(page.locator("#letter-payload")).to_have_text('{"total":1152921504606846977}')
    assert page.locator("main img").count() == 0
    with page.expect_download() as download:
        press(page, "Download")
    assert Path(download.value.path()).read_bytes() == zmesh.pack(order)

    background.loop.call_soon_threadsafe(shop.is_working.set)
    press(page, "Replay")
    expect(page.locator("#letters-result")).to_have_text("Replayed 1 dead letter.")
    expect(page.locator("#letters-coverage")).to_contain_text("0 dead letters in the mesh")
    assert soon(lambda: shop.handled, "the order is not handled") == [order]
    assert soon(lambda: commands_of(shop, "replay"), "the replay is not audited") == [("token anna", "done")]
    assert commands_of(shop, "show") == [("token anna", "done")] * 2


def test_sealed_letter_stays_sealed_and_is_deleted(background, shop, page):
    fail(background, shop.send([b"secret"], sealed=True), total=1)
    open_view(page, "Dead letters")
    page.get_by_role("button", name="Open dead letter").click()
    expect(page.locator("#letter-payload")).to_contain_text("sealed")
    (letter,) = background.run(shop.worker.dead_letters())
    headers = {"Authorization": f"Bearer {new_token(shop.desk)}"}
    for part in ("show", "payload"):
        response = page.request.get(f"{shop.url}/v1/dead-letters/{part}/{letter.letter}/desk/2", headers=headers)
        assert (response.status, "is sealed" in response.text()) == (400, True)
    press(page, "Delete")
    confirm(page, f"Delete dead letter {letter.letter} of desk/2?")
    expect(page.locator("#letters-result")).to_have_text("Deleted 1 dead letter.")
    assert background.run(shop.worker.dead_letters()) == []


def test_ten_thousand_letters_are_paged_and_deleted_but_not_a_later_one(background, shop, page, caplog):
    caplog.set_level(logging.CRITICAL, "zmesh")
    fail(background, shop.send([b"%d" % number for number in range(10_000)]), total=10_000)
    newest = background.run(shop.worker.dead_letters())[-1].letter
    open_view(page, "Dead letters")
    expect(page.locator("#letters-coverage")).to_contain_text("10,000 dead letters in the mesh")
    expect(page.locator("#letters-coverage")).to_contain_text("Showing the newest 50")
    page.locator("#letter-nodes").get_by_role("link", name="desk/2").click()
    page.get_by_role("link", name="Older").click()
    expect(page.locator("#letter-list button")).to_have_text([f"Open {newest - back}" for back in range(50, 100)])

    press(page, "Delete all")
    fail(background, shop.send([b"later"]), total=10_001)
    confirm(page, "Delete 10,000 dead letters of desk/2?")
    expect(page.locator("#letters-result")).to_have_text("Deleted 10,000 dead letters.")
    assert [letter.letter for letter in background.run(shop.worker.dead_letters())] == [newest + 1]


def test_node_that_does_not_answer_is_named(shop, page):
    address = shop.desk.info().addresses[0]
    with start_node(shop.desk.config.home, "--name", "desk/3", "--bootstrap", address) as silent:
        expect(page.locator("#map .node", has_text="desk/3")).to_be_visible()
        silent.signal(signal.SIGSTOP)
        open_view(page, "Dead letters")
        expect(page.locator("#letters-unreached")).to_contain_text("desk/3: no answer")
        expect(page.locator("#letters-coverage")).to_contain_text("0 dead letters on the nodes that answered")
        silent.signal(signal.SIGCONT)
        page.get_by_role("button", name="Refresh").click()
        expect(page.locator("#letters-unreached")).to_be_hidden()
        silent.signal(signal.SIGINT)
        silent.wait()


def test_missing_permission_is_not_shown_as_no_letters(background, shop, browser):
    fail(background, shop.send([b"private"]), total=1)
    (letter,) = background.run(shop.worker.dead_letters())
    token = new_token(shop.desk, "guest", may=["ask >", "read >"])
    with opened(browser) as page:
        page.goto(f"{shop.url}/#{token}")
        open_view(page, "Dead letters")
        expect(page.locator("#view-error")).to_contain_text("does not allow you to administer")
        expect(page.locator("#letters-body")).to_be_hidden()
        headers = {"Authorization": f"Bearer {token}"}
        for part in ("show", "payload"):
            path = f"{shop.url}/v1/dead-letters/{part}/{letter.letter}/desk/2"
            assert page.request.get(path, headers=headers).status == 403
        for action in ("replay", "purge"):
            selections = [{"node_id": "desk/2", "until_ms": letter.failed_ms}]
            path = f"{shop.url}/v1/dead-letters/{action}"
            assert page.request.post(path, headers=headers, data=selections).status == 403
    assert background.run(shop.worker.dead_letters()) == [letter]
