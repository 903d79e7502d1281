"""A node has no locks: what another thread calls is refused at once, with the line that works."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.node.control.mesh import wait_for
from tests.support.real_meshes import PATIENCE_S, Mesh, agents, config, in_loop, node_of, read, until
from zmesh.node.control import health
from zmesh.testing import inspect_node


class Bench:
    """What a program has of a network, made in the event loop."""

    def __init__(self, network: zmesh.AgentNetwork, agent: zmesh.Agent, receipt: zmesh.Receipt) -> None:
        self.network, self.agent, self.receipt = network, agent, receipt
        self.state, self.registry, self.coordinator = network.state, network.registry, network.coordinator
        self.stream = agent.stream(9)
        self.counter, self.strong = self.state.counter("jobs"), self.state.strong("config")


async def first(items: AsyncIterator[Any]) -> Any:
    return await anext(items)


WAITS = "asyncio.run_coroutine_threadsafe({}(...), loop).result()"
RETURNS = "loop.call_soon_threadsafe({}, ...)"
CALLS: dict[str, tuple[str, Callable[[Bench], Awaitable[object]]]] = {
    "agent.send": (WAITS, lambda b: b.agent.send(9, b"")),
    "agent.request": (WAITS, lambda b: b.agent.request(9, timeout_s=1.0)),
    "agent.publish": (WAITS, lambda b: b.agent.publish("lab", b"")),
    "agent.broadcast": (WAITS, lambda b: b.agent.broadcast(b"")),
    "agent.join_group": (WAITS, lambda b: b.agent.join_group("lab")),
    "agent.leave_group": (WAITS, lambda b: b.agent.leave_group("lab")),
    "agent.reply": (WAITS, lambda b: b.agent.reply(zmesh.AgentMessage(7))),
    "agent.__anext__": (WAITS, lambda b: anext(b.agent)),
    "agent.close": (WAITS, lambda b: b.agent.close()),
    "stream.__anext__": (WAITS, lambda b: anext(b.stream)),
    "receipt.handled": (WAITS, lambda b: b.receipt.handled()),
    "network.register_agent": (WAITS, lambda b: b.network.register_agent(11)),
    "network.unregister_agent": (WAITS, lambda b: b.network.unregister_agent(7)),
    "network.send_message": (WAITS, lambda b: b.network.send_message(zmesh.AgentMessage(7, 9))),
    "network.broadcast_message": (WAITS, lambda b: b.network.broadcast_message(b"")),
    "network.dead_letters": (WAITS, lambda b: b.network.dead_letters()),
    "network.drain": (WAITS, lambda b: b.network.drain()),
    "network.why": (WAITS, lambda b: b.network.why(b.receipt.message_id)),
    "network.leave_network": (WAITS, lambda b: b.network.leave_network()),
    "registry.wait_for_agent": (WAITS, lambda b: b.registry.wait_for_agent(99)),
    "state.put": (WAITS, lambda b: b.state.put("key", b"")),
    "state.flushed": (WAITS, lambda b: b.state.flushed()),
    "counter.add": (WAITS, lambda b: b.counter.add()),
    "counter.value": (WAITS, lambda b: b.counter.value()),
    "strongvalue.get": (WAITS, lambda b: b.strong.get()),
    "lock.acquire": (WAITS, lambda b: b.coordinator.lock("door").acquire()),
    "network.incidents": (RETURNS, lambda b: first(b.network.incidents())),
    "registry.watch": (RETURNS, lambda b: first(b.registry.watch())),
    "agent.on_missed": (RETURNS, lambda b: asyncio.to_thread(b.agent.on_missed, None)),
    "agent.stream": (RETURNS, lambda b: first(b.agent.stream(9))),
    "network.retain": (RETURNS, lambda b: asyncio.to_thread(b.network.retain, "lab")),
    "network.set_maintenance": (RETURNS, lambda b: asyncio.to_thread(b.network.set_maintenance, True)),
}


def complaint_of(call: Callable[[Bench], Awaitable[object]], bench: Bench) -> str:
    """What the call raises in a thread that has an event loop of its own."""

    async def calls() -> None:
        await call(bench)

    with pytest.raises(zmesh.UsageError) as told:
        asyncio.run(calls())
    return str(told.value)


@in_loop
async def test_a_call_from_another_thread_is_refused_with_what_to_write(home: Path) -> None:
    async with Mesh(home) as mesh:
        seven, nine = await agents(*await mesh.pair())
        network = mesh.nodes[0]
        receipt = await seven.send(9, b"before")
        bench = Bench(network, seven, receipt)
        await bench.counter.add()
        for name, (line, call) in CALLS.items():
            complaint = await asyncio.to_thread(complaint_of, call, bench)
            assert f"{name} was called in thread " in complaint
            assert line.format(name) in complaint
        assert await bench.counter.value() == 1
        await seven.send(9, b"after")
        assert [message.payload for message in await read(nine, 2)] == [b"before", b"after"]
        await bench.stream.aclose()


@in_loop
async def test_another_thread_is_refused_after_the_event_loop_has_made_the_same_call(home: Path) -> None:
    async with zmesh.AgentNetwork(config(home, "a")) as network:
        await network.register_agent(9, handler=lambda _: None)
        topic = network.topic("level", int)
        for call in (lambda: topic.publish(1), lambda: network.send_message(zmesh.AgentMessage(7, 9))):
            await call()
            with pytest.raises(zmesh.UsageError, match="was called in thread "):
                await asyncio.to_thread(asyncio.run, call())


@in_loop
async def test_a_thread_sends_through_the_event_loop_and_reads_what_there_is(home: Path) -> None:
    async with Mesh(home) as mesh:
        seven, nine = await agents(*await mesh.pair())
        network, loop = mesh.nodes[0], asyncio.get_running_loop()

        def work() -> str:
            asyncio.run_coroutine_threadsafe(seven.send(9, b"from a thread"), loop).result(PATIENCE_S)
            return f"{network.node_id} {len(network.registry.nodes())} {network.statistics().handlers_failed}"

        assert await asyncio.to_thread(work) == "a 2 0"
        assert [message.payload for message in await read(nine, 1)] == [b"from a thread"]


@in_loop
async def test_a_handler_that_blocks_its_node_is_named(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "BLOCKED_CHECKS", 1)
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        await a.state.strong("plan", timeout_s=PATIENCE_S).put(b"")
        await until(lambda: node_of(a).registry.table.nodes["a"].record.replicas, "it runs the Raft replica")
        counts = node_of(a).control.statistics

        def ask_a_slow_service(message: zmesh.AgentMessage) -> None:
            wait_for(lambda: counts().incidents.get("blocked"), "it is noticed")

        await a.register_agent(9, handler=ask_a_slow_service)
        await (await a.register_agent(7)).request(9)
        await until(lambda: inspect_node(a).incidents_of("blocked"), "it is told")
        (incident,) = inspect_node(a).incidents_of("blocked")
        assert re.search(r"test_threads\.py:\d+ \(ask_a_slow_service\)", incident.source)
        assert "asyncio.to_thread" in incident.reason
        assert "runs the machine's Raft replica" in incident.reason


def test_a_network_belongs_to_the_event_loop_in_which_it_has_joined(home: Path) -> None:
    with asyncio.Runner() as first_loop, asyncio.Runner() as second_loop:
        network = zmesh.AgentNetwork(config(home, "a"))
        first_loop.run(network.join_network())
        agent = first_loop.run(network.register_agent(7))
        network.retain("lab")  # between two runs of its loop: nobody else is at work

        async def send() -> None:
            await agent.send(7, b"")

        with pytest.raises(zmesh.UsageError, match=r"within a single zmesh\.run\(main\(\)\)"):
            second_loop.run(send())
        first_loop.run(network.leave_network())
