"""What holds for a key on HTTP, WebSocket, MCP and the command line alike."""

import asyncio
import json
from contextlib import asynccontextmanager
from functools import partial

import pytest

import zmesh
from tests.gateway.mcp.test_mcp import use_tool
from tests.gateway.support.clients import Client
from tests.gateway.support.gateways import gateway
from tests.gateway.support.simulated import at_desk
from tests.support.real_meshes import Mesh, in_loop
from zmesh.frontend.state import ClientState
from zmesh.testing import between
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.node_prompt import run_line

STRONG = zmesh.ConsistencyLevel.STRONG


class Frontends:
    """One user of all frontends."""

    def __init__(self, desk, token, socket):
        self.http = lambda method, path, *body, **headers: desk.call(method, f"/v1/{path}", token, *body, **headers)
        self.stream = lambda path: desk.begin("GET", f"/v1/{path}", token)
        self.socket = socket
        self.tool = partial(use_tool, desk, token)
        self._network = desk.network

    async def command(self, line):
        return (await run_line(CommandContext(self._network, 5.0, lambda _: None), line)).fields

    def plain_writes(self, key):
        """For each frontend, a function that writes a string without any option."""
        return {
            "http": lambda text: self.http("PUT", f"state/{key}", text.encode()),
            "websocket": lambda text: self.socket.ask("put", key=key, text=text),
            "mcp": lambda text: self.tool("put", key=key, text=text),
            "command": lambda text: self.command(f"state put {key} {text}"),
        }

    def strong_writes(self, key):
        ask = partial(self.socket.ask, "put", key=key, consistency="strong")
        return {
            "strong-http": lambda text: self.http("PUT", f"state/{key}?strong=true", text.encode()),
            "strong-websocket": lambda text: ask(text=text),
            "strong-command": lambda text: self.command(f"state put {key} {text} --strong"),
            "strong-with-ttl": lambda text: ask(text=text, ttl_s=60),
        }

    async def values_of(self, key):
        """The set of strings that the frontends read without any option."""
        _, listed = await self.http("GET", f"state?prefix={key}")
        return {
            (await self.http("GET", f"state/{key}"))[1].decode(),
            json.loads(listed)[0]["payload"],
            (await self.socket.ask("get", key=key))["text"],
            *(await self.tool("get", key=key))["result"].values(),
            (await self.command(f"state get {key}"))["found"][0]["payload"],
        }


@asynccontextmanager
async def frontends_of(desk):
    token = desk.token()
    async with await Client(desk).begin(token=token) as socket:
        yield Frontends(desk, token, socket)


@at_desk
async def test_one_name_is_one_key_whatever_level_wrote_it(desk):
    async with frontends_of(desk) as user:
        for name in user.strong_writes(""):
            await desk.network.state.put(name, b"weak")
            await user.strong_writes(name)[name]("strong")
            assert await user.values_of(name) == {"strong"}
        for name, write in user.plain_writes("strong-http").items():
            await write(name)
            assert (await desk.network.state.get("strong-http", consistency=STRONG)).data == name.encode()


@at_desk
async def test_a_prefix_watch_reports_how_strong_keys_are_written_and_end(desk):
    async with frontends_of(desk) as user:
        watch = user.stream("watch?prefix=board/")
        assert await watch.status() == 200

        async def next_value():
            async with asyncio.timeout(30):
                return (await watch.event())[1].get("payload")

        url = "state/board/task?strong=true"
        for has_condition in False, True:
            _, written = await user.http("PUT", url, b"open")
            assert await next_value() == "open"
            condition = {"If-Match": str(json.loads(written)["version"])} if has_condition else {}
            assert json.loads((await user.http("DELETE", url, **condition))[1])["was_there"]
            assert await next_value() is None
        await user.http("PUT", f"{url}&ttl_s=5", b"brief")
        assert [await next_value(), await next_value()] == ["brief", None]
        assert await user.tool("keys") == {"result": []}
        watch.task.cancel()


@at_desk
async def test_the_revision_of_a_strong_key_is_a_condition_at_every_level(desk):
    async with frontends_of(desk) as user:
        await desk.network.state.put("leader", b"ann", consistency=STRONG)
        seen = (await user.socket.ask("get", key="leader"))["seen"]
        assert "error" not in await user.socket.ask("put", key="leader", text="bob", seen=seen)
        assert (await user.socket.ask("put", key="leader", text="cy", seen=seen))["error"] == "ValueChanged"


@at_desk
async def test_a_full_disk_fails_a_write(desk):
    async with frontends_of(desk) as user:
        await user.http("PUT", "state/door", b"open")
        disk = desk.host.disk
        disk.conditions.capacity_bytes = 0
        status, answer = await user.http("PUT", "state/door", bytes(100_000))
        assert (status, json.loads(answer)["error"]) == (507, "JournalError")
        assert (await user.socket.ask("put", key="door", text="x" * 100_000))["error"] == "JournalError"
        disk.conditions.capacity_bytes = None


async def write_and_die(desk):
    """Announce a write that never leaves this node."""
    agent = await desk.network.register_agent()
    await desk.network.state.put("route", b"old")
    await desk.network.registry.wait_for_agent(8, 60)
    await asyncio.sleep(5)
    await desk.network.state.put("route", b"lost")
    await agent.send(8, b"")
    await asyncio.Event().wait()


@partial(at_desk, nodes=["writer"], elsewhere=write_and_die)
async def test_a_write_that_is_cut_off_fails_a_read_but_no_overwrite(desk):
    async with frontends_of(desk) as user:
        await anext(await desk.network.register_agent(8))
        desk.host.world.host("writer").kill()
        status, answer = await user.http("GET", "state/route")
        assert (status, json.loads(answer)["error"]) == (503, "MinorityPartition")
        assert (await user.http("PUT", "state/route", b"new"))[0] == 200
        # The ZeroMQ frontend makes these two calls for Rust and Zig.
        state = ClientState(CommandContext(desk.network, 5.0, lambda _: None).rights)
        written = await state.replace("route", b"newer")
        assert (await state.read_after("route", zmesh.ConsistencyLevel.EVENTUAL, written)).value.data == b"newer"


@partial(at_desk, nodes=["writer"], elsewhere=write_and_die)
async def test_a_key_that_is_cut_off_hides_no_other_from_a_list_or_a_watch(desk):
    async with frontends_of(desk) as user:
        await desk.network.state.put("speed", b"slow")
        assert await anext(desk.network.state.watch("route")) == "route"
        writer = desk.host.world.host("writer")
        writer.disk.conditions.sync_s = 1.0  # A write is replicated only after its commit.
        await anext(await desk.network.register_agent(8))
        writer.kill()
        listed = json.loads((await user.http("GET", "state"))[1])
        assert [(each["key"], each["kind"]) for each in listed] == [("route", "unavailable"), ("speed", "versioned")]
        watch = user.stream("watch")
        assert await watch.status() == 200
        assert (await watch.event())[1]["key"] == "speed"
        watch.task.cancel()


async def write_in_the_partition(desk):
    await asyncio.sleep(10)
    await desk.network.state.put("mode", b"earlier")
    await asyncio.Event().wait()


@partial(at_desk, nodes=["writer"], elsewhere=write_in_the_partition)
async def test_an_overwrite_in_a_partition_is_not_taken_for_a_default(desk):
    async with frontends_of(desk) as user:
        await desk.network.registry.wait_for_nodes(2, 60)
        desk.host.world.network.apply(*between(("desk",), ("writer",)))
        await asyncio.sleep(60)
        await user.http("PUT", "state/mode", b"later")
        desk.host.world.network.lift_all()
        await asyncio.sleep(60)
        assert await user.http("GET", "state/mode") == (200, b"later")


@in_loop
async def test_a_sealed_key_stays_sealed(tmp_path):
    async with gateway(tmp_path) as (network, client), Mesh(tmp_path) as mesh:
        outsider = await mesh.node("outsider", by=network)
        await network.register_agent(7, handler=lambda _: b"")
        await outsider.registry.wait_for_agent(7, 60)
        asker = await outsider.register_agent()
        for key, query in ("plain", ""), ("strong", "strong=true"), ("brief", "strong=true&ttl_s=600"):
            await network.state.put(key, b"1234", readers=["desk"])
            async with client.put(f"/v1/state/{key}?{query}", data=b"5678") as answer:
                assert answer.status == 200
            async with client.get(f"/v1/state/{key}?strong=true") as answer:
                assert await answer.read() == b"5678"
            # The reply makes the outsider wait for the write.
            await asker.request(7, b"")
            with pytest.raises(zmesh.Refused):
                await outsider.state.get(key)
