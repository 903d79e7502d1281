"""``remote(function, node=...)`` calls the workers of one node or machine, and no others."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest

import zmesh
from tests.support.directed import directed, knows, serve, spawn
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.node_prompt import run_line


@zmesh.function(concurrency=1)
async def drive(context: zmesh.Context, seconds: float = 0.1) -> str:
    await asyncio.sleep(seconds)
    return context.network.node_id


@zmesh.function(concurrency=1)
async def scan(context: zmesh.Context, seconds: float) -> AsyncIterator[str]:
    await asyncio.sleep(seconds)
    yield context.network.node_id


@zmesh.function(durable=True)
async def patrol(context: zmesh.Context) -> list[str]:
    return [name async for name in context.network.remote(scan, node="three")(0)]


@zmesh.actor
@dataclass
class Odometer:
    @zmesh.function
    async def read(self) -> int:
        return 0


async def fleet(mesh):
    nodes = [await mesh.node(name) for name in ("base", "one", "two")]
    for node in nodes[1:]:
        await serve(node, drive)
        await serve(node, scan)
    await asyncio.sleep(3)
    return nodes


def call(base, name, seconds=0.1, **options):
    return base.call(lambda: base.network.remote(drive, node=name, **options)(seconds))


@directed
async def test_calls_maps_and_streams_run_on_the_named_node(mesh):
    base, _, _ = await fleet(mesh)

    async def mapped(function):
        return [name async for name in base.network.remote(function, node="two").map([0.1] * 4)]

    assert await base.call(mapped, drive) == await base.call(mapped, "drive") == ["two"] * 4
    assert await base.call(mapped, scan) == [["two"]] * 4
    assert await base.call(base.network.remote(drive, node="one").all) == {"one": "one"}
    with pytest.raises(zmesh.UnknownFunction, match="known: base, one, two"):
        await call(base, "six")
    with pytest.raises(zmesh.UnknownFunction, match="known: base, one, two"):
        await base.call(base.network.remote(drive, node="six").all)


@directed
async def test_idempotent_call_does_not_move_when_its_machine_is_lost(mesh):
    base, one, _ = await fleet(mesh)
    running = call(base, "one", 5, idempotent=True, hedge_after_s=0.5)
    await asyncio.sleep(1)
    one.host.kill()
    with pytest.raises(zmesh.PeerLost):
        await running
    with pytest.raises(zmesh.UnknownFunction, match="node one is gone"):
        await call(base, "one")
    await one.start()
    await mesh.until(lambda: knows(base, one), 5, "one is back")
    running = call(base, "one")
    await asyncio.sleep(0.1)
    await serve(one, drive)
    assert await running == "one"


@directed
async def test_call_waits_for_its_machine_while_that_is_only_suspected(mesh):
    base, one, _ = await fleet(mesh)
    one.host.pause()
    await mesh.until(lambda: base.network.registry.nodes(zmesh.NodeStatus.INACTIVE), 5, "one is suspected")
    running = call(base, "one")
    await asyncio.sleep(0.2)
    one.host.resume()
    assert await running == "one"


@directed
async def test_job_waits_for_the_machine_that_it_calls(mesh):
    base, _, _ = await fleet(mesh)
    await serve(base, patrol)
    job = await spawn(base, patrol)
    await asyncio.sleep(5)
    await serve(await mesh.node("three"), scan)
    assert await base.call(job.result) == ["three"]


@directed
async def test_node_is_refused_where_it_would_have_no_effect(mesh):
    base = await mesh.node("base")
    await serve(base, Odometer)
    remote = base.network.remote
    with pytest.raises(zmesh.UsageError, match="node= cannot be used with jobs"):
        await base.call(remote(patrol, node="base").spawn)
    with pytest.raises(zmesh.UsageError, match="belongs to an actor"):
        await base.call(remote(Odometer.read, key="a", node="base"))
    with pytest.raises(zmesh.UsageError, match="pass only one"):
        remote(drive, node="base", to=7)
    with pytest.raises(zmesh.UsageError, match="must be the name of a node"):
        remote(drive, node="")


@directed
async def test_prompt_calls_a_function_on_the_named_node(mesh):
    base, _, _ = await fleet(mesh)
    context = CommandContext(base.network, 2.0, print, agent=await base.agent())
    for name in ("two", "two", "one"):
        assert (await base.call(run_line, context, f"call drive@{name} 0")).lines == [name]
    assert "omit '@one'" in (await base.call(run_line, context, "call drive@one --spawn")).lines[0]
