"""Errors, incidents and log lines call functions, subscribers, actors and keyed agents by their users' names."""

import asyncio
import copy
import re
from dataclasses import dataclass

import pytest

import zmesh
from tests.support.meshes import simulated

GENERATED_ID = re.compile(r"agent \d{6,}")


async def resize(width: int) -> int:
    if width < 0:
        raise ValueError("too narrow")
    await asyncio.sleep(width)
    return width


@zmesh.subscriber("doors", queue="guards", durable=True)
async def alarm(door: str) -> None:
    raise OSError("no siren")


@zmesh.actor
@dataclass
class Cart:
    @zmesh.function
    def add(self, item: str) -> None:
        raise KeyError(item)


async def served(mesh, *targets):
    worker = await mesh.node("worker", durable_attempts=1)
    desk = await mesh.node("desk")
    for target in targets:
        await worker.serve(target)
    await asyncio.sleep(3)
    return worker, desk


@simulated
async def test_every_node_lists_agents_with_their_names(mesh):
    worker, desk = await served(mesh, resize, alarm, Cart)
    await worker.register_agent(7)
    await worker.coordinator.keyed("rooms", lambda _key: lambda message: b"")
    await asyncio.sleep(3)
    assert sorted(agent.name for agent in desk.registry.agents(node_id="worker")) == [
        *("", "actor Cart", "actor Cart.add", "function resize", "keyed agent rooms", "subscriber alarm"),
    ]


@simulated
async def test_errors_of_requests_name_the_function_also_after_it_has_gone(mesh):
    worker, desk = await served(mesh, resize)
    agent = await desk.register_agent(1)
    (function,) = desk.registry.agents("resize")
    json = zmesh.Encoding.JSON
    with pytest.raises(zmesh.HandlerFailed, match=r"^function resize raised ValueError: too narrow$") as failed:
        await agent.request(function.agent_id, b'{"width": -1}', encoding=json)
    assert str(copy.copy(failed.value)) == str(failed.value)
    with pytest.raises(zmesh.RequestTimeout, match=r"^function resize did not answer within 1 s$"):
        await agent.request(function.agent_id, b'{"width": 9}', encoding=json, timeout_s=1)
    await worker.unregister_agent(function.agent_id)
    await asyncio.sleep(3)
    with pytest.raises(zmesh.UnknownAgent, match=r"^function resize was not found"):
        await agent.request(function.agent_id, b"{}")


@simulated
async def test_incidents_and_log_lines_have_no_generated_ids(mesh, caplog):
    worker, desk = await served(mesh, resize, alarm, Cart)
    for _ in range(5):
        receipt = await desk.topic("doors", str).publish("front", durable=True)
        with pytest.raises(zmesh.HandlerFailed):
            await desk.remote(resize)(-1)
        with pytest.raises(zmesh.HandlerFailed):
            await desk.remote(Cart.add)(key="ann", item="tea")
    await asyncio.sleep(15)
    failing = {problem.source for problem in worker.problems() if problem.kind == "agent_failing"}
    assert failing == {"function resize", "subscriber alarm", "actor Cart.add"}
    assert "to subscriber alarm was dead-lettered" in caplog.text
    assert not GENERATED_ID.search(f"{caplog.text} {worker.problems()} {receipt}")


@simulated
async def test_namesakes_on_one_node_are_told_apart_until_one_is_closed(mesh):
    worker, _ = await served(mesh)
    first, _ = await worker.serve(resize), await worker.serve(resize)
    assert {agent.name for agent in worker.registry.agents("resize")} == {"function resize", "function resize #2"}
    await first.close()
    await worker.serve(resize)
    assert {agent.name for agent in worker.registry.agents("resize")} == {"function resize", "function resize #2"}
