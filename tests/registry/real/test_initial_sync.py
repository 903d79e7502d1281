"""What a program asks for right after joining is not refused before the initial sync has ended."""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

import zmesh
from tests.support.real_meshes import PATIENCE_S, Ear, Mesh, config, in_loop, node_of, until

WORK = zmesh.Capability("work")
AGENT = 9


async def first_item(stream: zmesh.Stream) -> bytes:
    async with stream:
        return await anext(stream)


async def send_message(network: zmesh.AgentNetwork, _: zmesh.Agent) -> None:
    await (await network.send_message(zmesh.AgentMessage(7, AGENT, b"hello"))).handled(PATIENCE_S)


async def led(network: zmesh.AgentNetwork, _: zmesh.Agent) -> None:
    assert (await network.state.strong_status()).leader == "worker"


def sending(to: int | zmesh.Capability, **options: bool) -> Callable[..., Awaitable[None]]:
    async def send(_: zmesh.AgentNetwork, agent: zmesh.Agent) -> None:
        await (await agent.send(to, b"hello", **options)).handled(PATIENCE_S)

    return send


CALLS: dict[str, Callable[[zmesh.AgentNetwork, zmesh.Agent], Awaitable[object]]] = {
    "request to an agent": lambda _, agent: agent.request(AGENT, timeout_s=PATIENCE_S),
    "request by capability": lambda _, agent: agent.request(WORK, timeout_s=PATIENCE_S),
    "idempotent request": lambda _, agent: agent.request(WORK, idempotent=True),
    "request that is followed": lambda _, agent: agent.request(AGENT, idle_timeout_s=PATIENCE_S),
    "stream of an agent": lambda _, agent: first_item(agent.stream(AGENT)),
    "stream by capability": lambda _, agent: first_item(agent.stream(WORK)),
    "send to an agent": sending(AGENT),
    "send by capability": sending(WORK),
    "durable send by capability": sending(WORK, durable=True),
    "message of one's own": send_message,
}
ABOUT_NODES: dict[str, Callable[[zmesh.AgentNetwork, zmesh.Agent], Awaitable[object]]] = {
    "ping": lambda network, _: network.ping("worker"),
    "activity": lambda network, _: network.activity("worker"),
    "drain": lambda network, _: network.drain(node_id="worker"),
    "end of maintenance": lambda network, _: network.end_maintenance("worker"),
    "Raft store": led,
}


@pytest.mark.slow
@in_loop
async def test_the_first_call_waits_for_the_initial_sync(home: Path) -> None:
    async with Mesh(home) as mesh:
        worker = await mesh.node("worker")
        await worker.register_agent(AGENT, ["work"], handler=lambda message: b"done")
        await worker.state.strong("key").put(b"")
        for name, call in (CALLS | ABOUT_NODES).items():
            # The worker answers no handshake until the call begins.
            may_answer = threading.Event()
            node_of(worker).control.call(lambda _loop, event=may_answer: event.wait(PATIENCE_S))
            async with zmesh.AgentNetwork(config(home, name.replace(" ", "-").replace("'", ""))) as newcomer:
                agent = await newcomer.register_agent(7)
                assert [node.node_id for node in newcomer.registry.nodes()] == [newcomer.node_id], "it knows nobody yet"
                may_answer.set()
                await call(newcomer, agent)


@pytest.mark.parametrize("is_broadcast", [False, True], ids=["to a group", "to all"])
@in_loop
async def test_what_is_published_first_is_heard(home: Path, is_broadcast: bool) -> None:
    async with Mesh(home) as mesh:
        old = await mesh.node("old")
        ear = Ear()
        await (await old.register_agent(AGENT, handler=ear)).join_group("chat")
        for number in range(3):
            async with zmesh.AgentNetwork(config(home, f"new-{number}")) as newcomer:
                agent = await newcomer.register_agent(7)
                said = b"%d" % number
                receipt = await (agent.broadcast(said) if is_broadcast else agent.publish("chat", said))
                await receipt.delivered(PATIENCE_S)
                await until(lambda count=number + 1: len(ear.heard) == count, "it is heard")
        assert ear.heard == [b"0", b"1", b"2"]


@in_loop
async def test_a_busy_node_of_the_same_machine_is_given_more_time(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmesh.registry.initial_sync.MEETING_S", 0.01)
    async with Mesh(home) as mesh:
        worker = await mesh.node("worker")
        await worker.register_agent(AGENT, handler=lambda message: b"done")
        async with zmesh.AgentNetwork(config(home, "newcomer")) as newcomer:
            assert (await (await newcomer.register_agent(7)).request(AGENT)).payload == b"done"


@pytest.mark.parametrize("way", ["request", "group"])
@in_loop
async def test_the_receiver_of_an_agents_first_message_may_answer_at_once(home: Path, way: str) -> None:
    """Heartbeats announce the agent later: here, long after the test."""
    seldom = zmesh.Timings(heartbeat_interval_s=30.0, suspect_after_s=60.0, dead_after_s=90.0)
    async with Mesh(home) as mesh:
        a = await mesh.node("a", timings=seldom)
        seven = await a.register_agent(7)

        async def ask_back(message: zmesh.AgentMessage) -> bytes:
            await (await seven.send(message.from_agent, b"hello")).handled(PATIENCE_S)
            return (await seven.request(message.from_agent)).payload

        eight = await a.register_agent(8, handler=ask_back)
        await eight.join_group("lab")
        b = await mesh.node("b", timings=seldom)
        await b.registry.wait_for_agent(8, PATIENCE_S)
        heard: list[bytes] = []

        def handler(message: zmesh.AgentMessage) -> bytes:
            heard.append(message.payload)
            return b"it is me"

        await (await b.register_agent(9)).publish("yard", b"with the first one, a node tells of itself")
        new = await b.register_agent(None, handler=handler)
        if way == "request":
            assert (await new.request(8)).payload == b"it is me"
        else:
            await new.publish("lab", b"who is there?")
        await until(lambda: heard == [b"hello", b""], "it was asked back")
