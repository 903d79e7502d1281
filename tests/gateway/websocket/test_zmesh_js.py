"""zmesh.js in Node.js and in Chromium, over connections that break."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Self
from urllib.parse import urlsplit

import playwright
import pytest
from aiohttp import web
from playwright.async_api import Page, async_playwright
from starlette.routing import Mount, Router

from perf.harness.servers import free_port
from tests.gateway.support.gateways import new_token, served
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop
from zmesh import AgentMessage, AgentNetwork, Capability
from zmesh.gateway import app
from zmesh.gateway.server import ServerSettings, serving
from zmesh.gateway.websocket import endpoint as websocket

pytestmark = pytest.mark.system

NODE = Path(playwright.__file__).parent / "driver" / "node"
SCENARIO = Path(__file__).with_name("scenario.mjs")
CHROMIUM_FLAGS = [
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
]
LIBRARY = websocket.STATIC / "zmesh.js"
GUIDE = Path(__file__).parents[3] / "docs/guides/javascript.md"
REFERENCE = Path(__file__).parents[3] / "docs/reference/websocket.md"
CAPABILITIES = ("count", "cut", "items", "ask me", "publish no more", "restart", "publish")  # that the scenario uses
ASKED = 24 * 5  # in the scenario
TOKEN_S = 2.5  # so that several expire while a scenario runs


class Cutter:
    """A TCP proxy on one port, in front of a gateway that may move."""

    def __init__(self) -> None:
        self.url = ""
        self.target = 0
        self._writers: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    async def _pass(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await reader.read(65_536):
                writer.write(data)
                await writer.drain()
        writer.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        try:
            their_reader, their_writer = await asyncio.open_connection("127.0.0.1", self.target)
        except OSError:  # the gateway restarts
            writer.transport.abort()
            return
        self._writers.add(their_writer)
        await asyncio.gather(self._pass(reader, their_writer), self._pass(their_reader, writer))
        self._writers -= {writer, their_writer}

    def cut(self) -> None:
        """Break all connections."""
        for writer in self._writers:
            writer.transport.abort()

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.url = f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        self.cut()
        await self._server.wait_closed()


class Stage:
    """Two nodes: ``desk`` has the gateway, and restarts; ``office`` has the agents that the scenario talks to."""

    def __init__(self, mesh: Mesh, cutter: Cutter, origin: str) -> None:
        self._mesh, self._cutter, self._origin = mesh, cutter, origin
        self._serving = AsyncExitStack()
        self.counted: Counter[int] = Counter()
        self.published = 0
        self._is_publishing = True
        self._in_order = asyncio.Lock()

    async def serve(self) -> None:
        """Start ``desk``."""
        self.desk = await self._mesh.node("desk")
        entrance = ServerSettings(origins=(self._origin,))
        url = await self._serving.enter_async_context(serving(self.desk, entrance))
        self._cutter.target = urlsplit(url).port or 0

    async def stop(self) -> None:
        await self._serving.aclose()
        await self.desk.leave_network()

    async def begin(self, office: AgentNetwork) -> None:
        self.agent = await office.register_agent()
        for name in CAPABILITIES:
            handler = getattr(self, name.replace(" ", "_"))
            await office.register_agent(capabilities=[name], handler=handler)

    async def _publish_next(self) -> None:
        async with self._in_order:
            if self._is_publishing:
                await self.agent.publish("numbers", str(self.published).encode())
                self.published += 1

    # -- what the scenario asks for ------------------------------------------------------------------------------------

    async def count(self, message: AgentMessage) -> bytes:
        await self._publish_next()
        self.counted[json.loads(message.payload)["number"]] += 1
        return message.payload

    def cut(self, _: AgentMessage) -> None:
        self._cutter.cut()

    async def items(self, message: AgentMessage) -> AsyncIterator[bytes]:
        for number in range(int(message.payload)):
            await self._publish_next()
            yield str(number).encode()

    async def ask_me(self, message: AgentMessage) -> bytes:
        number = int(message.payload)
        self._cutter.cut()
        answer = await self.agent.request(number, b"hello")
        items = 0
        async for item in self.agent.stream(Capability("program"), b"1000"):
            assert int(item) == items
            items += 1
            if items == 300:
                self._cutter.cut()
        receipt = await self.agent.send(number, b"a message")
        await receipt.handled(PATIENCE_S)
        return answer.payload + b" %d" % items

    async def publish_no_more(self, _: AgentMessage) -> None:
        async with self._in_order:
            self._is_publishing = False
            await self.agent.publish("numbers", b"-1")

    async def publish(self, _: AgentMessage) -> None:
        await self.agent.publish("numbers", b"7")

    async def restart(self, _: AgentMessage) -> None:
        self.restarting = asyncio.create_task(self._restart())
        await asyncio.Event().wait()  # until nobody waits for the answer

    async def _restart(self) -> None:
        await self.stop()
        await self.serve()


Perform = Callable[[str, str], Awaitable[dict[str, Any]]]  # the addresses of the page and of the gateway


@asynccontextmanager
async def pages(new: Callable[[], str], content: str = "<!doctype html>") -> AsyncIterator[str]:
    """A web server that is not the gateway, by its address: it has a page, the scenario, and tokens."""

    async def token(_: web.Request) -> web.Response:
        return web.Response(text=new())

    async def page(_: web.Request) -> web.Response:
        return web.Response(text=content, content_type="text/html")

    async def scenario(_: web.Request) -> web.Response:
        return web.Response(text=SCENARIO.read_text("utf-8"), content_type="text/javascript")

    application = web.Application()
    application.add_routes([web.get("/", page), web.get("/scenario.mjs", scenario), web.get("/token", token)])
    runner = web.AppRunner(application)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    try:
        yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


async def node(program: str) -> Any:
    """What a program prints, as JSON."""
    process = await asyncio.create_subprocess_exec(
        NODE, "--input-type=module", "--eval", program, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    try:
        async with asyncio.timeout(PATIENCE_S * 2):
            output, errors = await process.communicate()
    except TimeoutError:
        process.kill()
        output, errors = await process.communicate()
    assert output, errors.decode()
    return json.loads(output)


async def in_node(origin: str, url: str) -> dict[str, Any]:
    program = f"""
        import {{ connect }} from {json.dumps(str(LIBRARY))};
        import {{ run }} from {json.dumps(str(SCENARIO))};
        const newToken = async () => (await fetch("{origin}/token")).text();
        console.log(JSON.stringify(await run(connect, "{url}", newToken)));
    """
    report: dict[str, Any] = await node(program)
    return report


@asynccontextmanager
async def chromium() -> AsyncIterator[Page]:
    """A page in a browser of its own."""
    program = shutil.which("chromium")
    if program is None:
        pytest.skip("Chromium is not installed: apt install chromium")
    flags = CHROMIUM_FLAGS + (["--no-sandbox"] if os.geteuid() == 0 else [])
    async with async_playwright() as player:
        browser = await player.chromium.launch(executable_path=program, args=flags)
        page = await browser.new_page()
        page.set_default_timeout(PATIENCE_S * 2000)
        yield page
        await browser.close()


async def in_chromium(origin: str, url: str) -> dict[str, Any]:
    async with chromium() as page:
        await page.goto(origin)
        script = """async (gateway) => {
            const { connect } = await import(gateway + "/zmesh.js");
            const { run } = await import("/scenario.mjs");
            return run(connect, undefined, async () => (await fetch("/token")).text());
        }"""
        async with asyncio.timeout(PATIENCE_S * 2):
            report: dict[str, Any] = await page.evaluate(script, url)
        return report


@pytest.mark.parametrize("perform", [in_node, in_chromium])
@in_loop
async def test_a_program_resumes_where_it_was(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, perform: Perform
) -> None:
    monkeypatch.setattr(websocket, "CHECK_S", 0.1)  # an expired token ends a connection at once
    async with Mesh(tmp_path) as mesh, Cutter() as cutter:
        office = await mesh.node("office")
        async with pages(lambda: new_token(office, valid_s=TOKEN_S)) as origin:
            stage = Stage(mesh, cutter, origin)
            await stage.begin(office)
            await stage.serve()
            report = await perform(origin, cutter.url)
            await stage.restarting
            await stage.stop()
    assert report["errors"] == []
    del stage.counted[-1]  # asked after the token was renewed
    assert stage.counted == Counter(range(ASKED))  # each request was handled once
    assert [answer["number"] for answer in report["answers"]] == list(range(ASKED))
    assert report["numbers"] == [*range(report["numbers"][0], stage.published), -1]  # none lost, none twice
    assert report["items"] == 3000
    assert report["asked"] == "HELLO 1000"
    assert report["visits"] == 3
    assert report["listed"] == sorted([*CAPABILITIES, "program"])
    assert report["lost"] == "SessionLost"
    assert report["missed"] == {"count": None, "group": "numbers"}
    assert (report["resumed"], report["isAnotherAgent"]) == (False, True)
    assert Counter(report["hasty"]) == {"done": 9, "BufferFull": 21}
    assert report["closed"] == "Closed"


@in_loop
async def test_the_first_page_of_the_manual_works(tmp_path: Path) -> None:
    (shown,) = re.findall(r"^```html\n(.*?)^```$", GUIDE.read_text("utf-8"), re.MULTILINE | re.DOTALL)
    async with Mesh(tmp_path) as mesh:
        network = await mesh.node("desk")
        summary = await network.register_agent(capabilities=["summarize"], handler=lambda _: b'"in short"')
        token, port = new_token(network, may=["ask summarize", "subscribe to news"]), free_port()
        content = shown.replace("zmt_...", token).replace("127.0.0.1:8080", f"127.0.0.1:{port}")
        async with (
            pages(str, content) as origin,
            serving(network, ServerSettings(port=port, origins=(origin,))),
            chromium() as page,
        ):
            await page.goto(origin)
            await page.get_by_text("in short").wait_for()
            while "and news" not in await page.inner_text("body"):  # it joins the group after the answer
                await summary.publish("news", b" and news")


@in_loop
async def test_an_unknown_option_is_refused_with_those_that_the_manual_lists(tmp_path: Path) -> None:
    program = """
        import { connect } from PATH;
        const mesh = await connect(WHERE);
        const wrong = { strong: true };
        const calls = {
            connect: () => connect({ ...WHERE, ...wrong }).then((other) => other.close()),
            stream: () => mesh.stream("7", "", wrong).next(),
            presence: () => mesh.presence(() => {}, wrong),
            add: () => mesh.add("k", 1, wrong),
            broadcast: () => mesh.broadcast("", wrong),
            number: () => mesh.request("7", "", 5000),
        };
        for (const name of ["request", "send", "publish", "put"]) calls[name] = () => mesh[name]("7", "", wrong);
        for (const name of ["join", "watch", "serve"]) calls[name] = () => mesh[name]("k", () => {}, wrong);
        for (const name of ["get", "delete", "keys", "clearRetained"]) calls[name] = () => mesh[name]("k", wrong);
        const told = {};
        for (const [name, call] of Object.entries(calls)) {
            told[name] = await (async () => call())().then(() => "done", (error) => `${error.name}: ${error.message}`);
        }
        console.log(JSON.stringify(told));
        mesh.close();
    """
    async with Mesh(tmp_path) as mesh:
        network = await mesh.node("desk")
        await network.register_agent(7, handler=lambda _: b"")
        async with serving(network, ServerSettings()) as url:
            where = json.dumps({"url": url, "token": new_token(network)})
            told = await node(program.replace("PATH", json.dumps(str(LIBRARY))).replace("WHERE", where))
        assert await network.state.keys() == []
    assert told.pop("number").startswith("UsageError: the options of request must be an object, not a number")
    table = REFERENCE.read_text("utf-8").replace("`", "").partition("| Method | Options |")[2].partition("\n\n")[0]
    listed = {
        call: known
        for calls, known in re.findall(r"^\| (.*) \| (.*) \|$", table, re.MULTILINE)
        for call in calls.split(", ")
    }
    assert told == {
        call: f"UsageError: {call} has no option 'strong'; it takes {listed.get(call, 'none')}" for call in told
    }


@in_loop
async def test_a_gateway_is_found_below_a_path_and_at_a_path_of_a_proxy(tmp_path: Path) -> None:
    program = """
        import { connect } from PATH;
        const { url, token } = WHERE, answers = [];
        for (const path of ["/mesh", "/mesh/", "/mesh/v1/socket", "/renamed"]) {
            const mesh = await connect({ url: url + path, token });
            answers.push((await mesh.request("7", path)).text);
            mesh.close();
        }
        console.log(JSON.stringify(answers));
    """
    async with Mesh(tmp_path) as mesh:
        network = await mesh.node("desk")
        await network.register_agent(7, handler=lambda message: message.payload)
        gateway = app(network)

        async def website(scope: Any, *others: Any) -> None:
            path = "/mesh/v1/socket" if scope["path"] == "/renamed" else scope["path"]
            await Router([Mount("/mesh", gateway)])(scope | {"path": path}, *others)

        async with served(website) as url:
            where = json.dumps({"url": url, "token": new_token(network)})
            told = await node(program.replace("PATH", json.dumps(str(LIBRARY))).replace("WHERE", where))
        await gateway.state.sessions.close()
    assert told == ["/mesh", "/mesh/", "/mesh/v1/socket", "/renamed"]


@in_loop
async def test_a_durable_event_is_handled_when_all_listeners_outside_a_queue_have_finished(tmp_path: Path) -> None:
    program = """
        import { connect } from PATH;
        const mesh = await connect(WHERE);
        const heard = [];
        await mesh.join("orders", (message) => { heard.push(message.text); });
        await mesh.join("orders", async () => { heard.push((await mesh.request("7", "second")).text); });
        await mesh.request("7", "publish");
        console.log(JSON.stringify(heard));
        mesh.close();
    """.replace("PATH", json.dumps(str(LIBRARY)))

    async def publish(message: AgentMessage) -> bytes:
        if message.payload == b"publish":
            await (await agent.publish("orders", b"first", durable=True)).handled(PATIENCE_S)
        return message.payload

    async with Mesh(tmp_path) as mesh:
        network = await mesh.node("desk")
        agent = await network.register_agent(7, handler=publish)
        async with serving(network, ServerSettings()) as url:
            printed = await node(program.replace("WHERE", json.dumps({"url": url, "token": new_token(network)})))
    assert printed == ["first", "second"]


@in_loop
async def test_javascript_retains_values_and_gets_the_durable_events_of_its_absence(tmp_path: Path) -> None:
    program = """
        import { connect } from PATH;
        const mesh = await connect(WHERE);
        await mesh.topic("valve").publish(22, { retain: true, ttlMs: 3_600_000 });
        await mesh.topic("valve").publish(18, { retain: true, key: "night" });
        await mesh.topic("valve").clearRetained({ key: "night" });
        const queues = { billing: "orders.*", archive: "orders.>" };
        const join = (queue, listener) => mesh.topic(queues[queue]).subscribe(listener, { queue, durable: true });
        for (const queue in queues) await (await join(queue, () => {}))();
        await mesh.topic("orders.new").publish(1, { durable: true });
        const next = (queue) => new Promise((resolve) => join(queue, (message) => resolve(message.value)));
        const events = await Promise.all(Object.keys(queues).map(next));
        const refused = await mesh.join("orders.*", () => {}).catch((error) => error.name);
        console.log(JSON.stringify([...events, refused]));
        mesh.close();
    """.replace("PATH", json.dumps(str(LIBRARY)))
    async with Mesh(tmp_path) as mesh:
        network = await mesh.node("desk")
        async with serving(network, ServerSettings()) as url:
            printed = await node(program.replace("WHERE", json.dumps({"url": url, "token": new_token(network)})))
        async with network.topic("valve", int).subscribe(last_values=True) as events:
            assert (await events.receive(PATIENCE_S)).value == 22
            await network.topic("valve", int).publish(0)
            assert (await events.receive(PATIENCE_S)).value == 0
    assert printed == [1, 1, "UsageError"]


@in_loop
async def test_functions_that_javascript_serves_are_called_from_python(tmp_path: Path) -> None:
    program = """
        import { connect } from PATH;
        const mesh = await connect(WHERE);
        const stop = await mesh.serve("text", () => "before");
        await stop();
        await mesh.serve("text", ({ number }) => String(number), { arguments: { properties: { number: {} } } });
        const result = { contentEncoding: "base64" };
        await mesh.serve("parts", function* () { yield Buffer.from("a"); yield; }, { result });
        const refused = await mesh.serve("bad", () => 1, { result: { type: "int" } }).catch((error) => error.name);
        console.log(JSON.stringify([refused, (await mesh.request("7")).text]));
        mesh.close();
    """.replace("PATH", json.dumps(str(LIBRARY)))

    async def call(_: AgentMessage) -> bytes:
        return repr([await network.remote("text")(7), await network.remote("parts")()]).encode()

    async with Mesh(tmp_path) as mesh:
        network = await mesh.node("desk")
        await network.register_agent(7, handler=call)
        async with serving(network, ServerSettings()) as url:
            printed = await node(program.replace("WHERE", json.dumps({"url": url, "token": new_token(network)})))
    assert printed == ["UsageError", "['7', [b'a', None]]"]


@in_loop
async def test_javascript_chooses_its_id_broadcasts_and_sees_details(tmp_path: Path) -> None:
    program = """
        import { connect } from PATH;
        const { promise, resolve } = Promise.withResolvers();
        const listener = await connect({ ...WHERE, details: true, handler: resolve });
        const mesh = await connect({ ...WHERE, agentId: "3" });
        await mesh.broadcast("hello", { messageId: "mine", priority: "high" });
        await listener.put("k", "earlier");
        await mesh.put("k", "later", { seen: {} });
        const { from, details } = await promise, { agent, conflicts } = (await listener.get("k")).details;
        console.log(JSON.stringify([from, details.message_id, details.priority, agent, conflicts[0].text]));
        for (const client of [listener, mesh]) client.close();
    """.replace("PATH", json.dumps(str(LIBRARY)))
    async with Mesh(tmp_path) as mesh:
        network = await mesh.node("desk")
        async with serving(network, ServerSettings()) as url:
            printed = await node(program.replace("WHERE", json.dumps({"url": url, "token": new_token(network)})))
    assert printed == ["3", "mine", 2, "3", "earlier"]


@in_loop
async def test_the_types_name_what_there_is() -> None:
    types = LIBRARY.with_name("zmesh.d.ts").read_text("utf-8")
    typed = {
        name: sorted(set(re.findall(r"^  (\w+)[(<]", body, re.MULTILINE)) - {"constructor", "addEventListener"})
        for name, body in re.findall(r"^export class (\w+).*?{$(.*?)^}", types, re.MULTILINE | re.DOTALL)
    }
    program = """
        import * as library from PATH;
        const isMethod = ([name, { value }]) => typeof value === "function" && !/^(_.*|constructor)$/.test(name);
        const methods = (made) => Object.entries(Object.getOwnPropertyDescriptors(made.prototype)).filter(isMethod);
        const classes = Object.entries(library).filter(([, made]) => made.prototype);
        const found = classes.map(([name, made]) => [name, methods(made).map(([method]) => method).sort()]);
        console.log(JSON.stringify(Object.fromEntries(found)));
    """
    there = await node(program.replace("PATH", json.dumps(str(LIBRARY))))
    assert typed == there


@in_loop
async def test_javascript_sees_both_ids_and_the_attempt_and_rejects_a_durable_message(tmp_path: Path) -> None:
    program = """
        import { connect } from PATH;
        const { promise, resolve } = Promise.withResolvers();
        const seen = [];
        function handler({ text, details, durableId, attempt }) {
          if (text === "last") return resolve();
          seen.push([details.message_id, durableId, attempt]);
          throw Object.assign(new Error("no text"), { name: attempt === 1 ? "Error" : "InvalidArguments" });
        }
        const mesh = await connect({ ...WHERE, agentId: "3", details: true, handler });
        const receipt = await mesh.send("3", "first", { durable: true, messageId: "mine" });
        await mesh.send("3", "last", { durable: true });
        await promise;
        console.log(JSON.stringify([receipt, seen]));
        mesh.close();
    """.replace("PATH", json.dumps(str(LIBRARY)))
    async with Mesh(tmp_path) as mesh:
        network = await mesh.node("desk")
        async with serving(network, ServerSettings()) as url:
            receipt, seen = await node(program.replace("WHERE", json.dumps({"url": url, "token": new_token(network)})))
        letter, *_ = await network.dead_letters()
    assert receipt == {"messageId": "mine", "durableId": letter.durable_id}
    assert seen == [["mine", letter.durable_id, attempt] for attempt in (1, 2)]
    assert letter.error == "zmesh.InvalidArguments: no text"
