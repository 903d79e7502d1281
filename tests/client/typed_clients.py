"""For type checkers, not to be run: all three APIs infer the same types. A line with a waiver must have an error."""

from dataclasses import dataclass
from typing import assert_type

import zmesh


@dataclass
class Reading:
    celsius: float


def measure(room: str) -> Reading:
    return Reading(len(room))


async def with_asyncio(mesh: zmesh.AsyncClient | zmesh.AgentNetwork, client: zmesh.AsyncClient) -> None:
    assert_type(await mesh.remote(measure)("hall"), Reading)
    assert_type(await (await mesh.remote(measure).spawn("hall")).result(), Reading)
    assert_type(await mesh.jobs.list(), list[zmesh.JobStatus])
    assert_type(await mesh.request(7), zmesh.AgentMessage)
    assert_type(await mesh.registry.wait_for_agent(7), zmesh.AgentNode)
    assert_type(await client.registry.nodes(), list[zmesh.NodeInfo])
    async with mesh.topic("sensors.*", Reading).subscribe() as events:
        async for event in events:
            assert_type(event.value, Reading)
    await mesh.topic("sensors.hall", Reading).publish(21.5)  # type: ignore[arg-type]  # a number
    await mesh.send(7, "text")  # type: ignore[arg-type]  # a string


def without_asyncio(mesh: zmesh.BlockingClient) -> None:
    assert_type(mesh.remote(measure)("hall"), Reading)
    assert_type(mesh.remote(measure).spawn("hall").result(), Reading)
    assert_type(mesh.jobs.list(), list[zmesh.JobStatus])
    assert_type(mesh.request(7), zmesh.AgentMessage)
    assert_type(mesh.registry.nodes(), list[zmesh.NodeInfo])
    with mesh.topic("sensors.*", Reading).subscribe() as events:
        for event in events:
            assert_type(event.value, Reading)
    mesh.topic("sensors.hall", Reading).publish(21.5)  # type: ignore[arg-type]  # a number
    mesh.send(7, "text")  # type: ignore[arg-type]  # a string


async def state_with_asyncio(mesh: zmesh.AsyncClient | zmesh.AgentNetwork) -> None:
    assert_type(await mesh.state.strong("k", Reading).get(), Reading | None)
    assert_type(await mesh.state.strong("k").get(), bytes | None)
    assert_type(await mesh.state.key("k", list[int]).get(), list[int] | None)
    assert_type(await mesh.state.register("k", Reading).value(), Reading | None)
    assert_type(await mesh.state.map("k", Reading).value(), dict[str, Reading])
    await mesh.state.key("k", Reading | int).put(5)
    await mesh.state.set("k").add(5)
    async for readings in mesh.state.set("k", Reading).watch():
        assert_type(readings, list[Reading])
    async with mesh.coordinator.lock("door") as lock:
        await mesh.state.strong("k", Reading).put(5, fence=lock.fence)  # type: ignore[arg-type]  # a number


def state_without_asyncio(mesh: zmesh.BlockingClient) -> None:
    assert_type(mesh.state.strong("k", Reading).get(), Reading | None)
    assert_type(mesh.state.strong("k").get(), bytes | None)
    assert_type(mesh.state.key("k", list[int]).get(), list[int] | None)
    assert_type(mesh.state.register("k", Reading).value(), Reading | None)
    assert_type(mesh.state.map("k", Reading).value(), dict[str, Reading])
    mesh.state.key("k", Reading | int).put(5)
    mesh.state.set("k").add(5)
    for readings in mesh.state.set("k", Reading).watch():
        assert_type(readings, list[Reading])
    with mesh.coordinator.lock("door") as lock:
        mesh.state.strong("k", Reading).put(5, fence=lock.fence)  # type: ignore[arg-type]  # a number
