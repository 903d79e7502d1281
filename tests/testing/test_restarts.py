"""``restart_after_every_step``, and what a job that cannot be replayed says about itself."""

import asyncio
import itertools
from dataclasses import dataclass, field, make_dataclass

import httpx
import httpx2
import pytest

import zmesh
from tests.support.meshes import simulated
from tests.tools.programs import PATIENCE_S, config_of
from zmesh.testing import LocalMesh, restart_after_every_step

clock = itertools.count(7_000_000)
Wide = make_dataclass("Wide", [(f"field_{number}", int, 0) for number in range(100)])


@dataclass
class Part:
    text: str = "secret"
    written_at: int = field(default_factory=lambda: next(clock))


@dataclass
class Message:
    parts: list[Part]


@zmesh.function(durable=True)
async def ask(model: str, messages: object) -> None:
    pass


async def spawn(mesh, function, *children):
    node = await mesh.node("worker")
    for each in (function, *children):
        await node.serve(each, middleware=[restart_after_every_step])
    return await node.remote(function).spawn()


@simulated
async def test_a_job_and_its_child_restart_after_each_operation_and_repeat_no_step(mesh):
    starts = []
    effects = []

    async def work(seconds: int) -> int:
        effects.append(seconds)
        await asyncio.sleep(seconds)
        return seconds

    async def nested(context: zmesh.Context) -> int:
        starts.append("nested")
        return await context.step(work, 4) + await context.step(work, 5)

    @zmesh.function(durable=True)
    async def child(context: zmesh.Context) -> int:
        starts.append("child")
        return sum([await context.step(work, 0) for _ in range(15)]) + await context.step(nested, context)

    @zmesh.function(durable=True)
    async def parent(context: zmesh.Context) -> int:
        starts.append("parent")
        numbers = await asyncio.gather(*(context.step(work, seconds) for seconds in (1, 2, 3)))
        await context.sleep(60)
        return sum(numbers) + await (await context.network.remote(child).spawn()).result()

    assert await (await spawn(mesh, parent, child)).result() == 15
    assert effects == [1, 2, 3, *[0] * 15, 4, 5]
    assert [starts.count(name) for name in ("parent", "child", "nested")] == [5, 19, 3]


@pytest.mark.parametrize(
    ("messages", "path"),
    [
        (lambda: next(clock), "messages"),
        (lambda: [Message([Part(), Part()])], "messages.parts.written_at"),
        (lambda: {"secret": Part()}, "messages.written_at"),
        (lambda: [{"secret": next(clock)}], "messages"),
        (lambda: Wide(field_99=next(clock)), "messages"),
    ],
)
@pytest.mark.parametrize("remedy", ["step_with", "spawn_as"])
@simulated
async def test_the_failure_of_a_child_names_the_field_and_the_remedy_but_no_value(mesh, messages, path, remedy):
    @zmesh.function(durable=True, retries=5, backoff_s=100)
    async def child(context: zmesh.Context) -> None:
        if remedy == "step_with":
            await context.step(ask, "secret", messages())
        else:
            await context.network.remote(ask).spawn("secret", messages())

    @zmesh.function(durable=True)
    async def parent(context: zmesh.Context) -> None:
        await (await context.network.remote(child).spawn()).result()

    job = await spawn(mesh, parent, child, ask)
    with pytest.raises(zmesh.HandlerFailed, match=rf"NotReplayable.* differ in {path}\. .*{remedy}") as raised:
        await job.result(30)
    assert "secret" not in str(raised.value)
    assert " 70000" not in str(raised.value)


@simulated
async def test_a_job_that_skips_a_recorded_step_fails(mesh):
    pending = ["once"]

    @zmesh.function(durable=True)
    async def forgetful(context: zmesh.Context) -> None:
        while pending:
            await context.step(ask, pending.pop(), None)

    with pytest.raises(zmesh.HandlerFailed, match="without replaying 1 recorded step"):
        await (await spawn(mesh, forgetful)).result()


def test_steps_may_use_real_sockets(tmp_path):
    numbers = itertools.count()

    async def answer(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.0 200 OK\r\n\r\n%d" % next(numbers))
        writer.close()

    @zmesh.function(durable=True)
    async def count(port: int) -> list[str]:
        async with httpx.AsyncClient(transport=zmesh.step_transport(httpx.AsyncHTTPTransport())) as client:
            return [(await client.get(f"http://127.0.0.1:{port}")).text for _ in range(3)]

    with LocalMesh(config_of(tmp_path)) as mesh:
        server = mesh.run(lambda _: asyncio.start_server(answer, "127.0.0.1", 0))
        mesh.serve(count, middleware=[restart_after_every_step])
        job = mesh.remote(count).spawn(server.sockets[0].getsockname()[1])
        assert (job.result(PATIENCE_S), job.status().starts) == (["0", "1", "2"], 4)
        mesh.run(lambda _: server.close())


@pytest.mark.parametrize("package", [httpx, httpx2])
def test_a_recorded_client_follows_the_proxy_variables(tmp_path, monkeypatch, package):
    targets = []

    async def answer(reader, writer):
        targets.append((await reader.readuntil(b"\r\n\r\n")).split()[1].decode())
        writer.write(b"HTTP/1.0 200 OK\r\n\r\n")
        writer.close()

    @zmesh.function(durable=True)
    async def fetch(urls: list[str]) -> None:
        for url in urls:
            await client.get(url)

    with LocalMesh(config_of(tmp_path)) as mesh:
        server = mesh.run(lambda _: asyncio.start_server(answer, "127.0.0.1", 0))
        port = server.sockets[0].getsockname()[1]
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{port}")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        client = zmesh.step_transport(zmesh.step_transport(package.AsyncClient(verify=False)))
        mesh.serve(fetch, middleware=[restart_after_every_step])
        job = mesh.remote(fetch).spawn([f"http://127.0.0.2:{port}/proxied", f"http://127.0.0.1:{port}/direct"])
        job.result(PATIENCE_S)
        assert (targets, job.status().starts) == ([f"http://127.0.0.2:{port}/proxied", "/direct"], 3)
        mesh.run(lambda _: client.aclose())
        mesh.run(lambda _: server.close())


def test_a_step_on_another_event_loop_is_refused_unless_an_outer_step_covers_it(tmp_path):
    @zmesh.function(durable=True)
    def run_sync() -> int:
        return asyncio.run(zmesh.as_step(abs)(-1))

    @zmesh.function(durable=True)
    async def outer(context: zmesh.Context) -> int:
        return await context.step(run_sync)

    with LocalMesh(config_of(tmp_path)) as mesh:
        mesh.serve(run_sync, outer, middleware=[restart_after_every_step])
        assert mesh.remote(outer).spawn().result(PATIENCE_S) == mesh.remote(outer)() == 1
        with pytest.raises(zmesh.HandlerFailed, match="must run on its job's event loop"):
            mesh.remote(run_sync).spawn().result(PATIENCE_S)
