"""Messages within a node: what handlers hold slows down who sends, and never the handlers that are to let go of it."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import zmesh
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, until
from zmesh.messaging.links.loopback import LOCAL_WINDOW_BYTES, LocalOutbox
from zmesh.messaging.waiters import SendQueue
from zmesh.testing import inspect_node


class Relay:
    """Agent 1 passes on to agent 2 what it is sent, once ``gate`` is open."""

    def __init__(self, network: zmesh.AgentNetwork, how: str) -> None:
        self.network = network
        self.how = how
        self.gate = asyncio.Event()
        self.came: list[bytes] = []

    def waiting_senders(self) -> int:
        local = inspect_node(self.network).local
        return local.waiting_senders if local is not None else 0

    async def begin(self) -> zmesh.Agent:
        """The agent that is to send to it."""
        self.agent = await self.network.register_agent(1, handler=self.pass_on)
        await self.network.register_agent(2, handler=lambda message: self.came.append(message.payload))
        return await self.network.register_agent(3)

    async def pass_on(self, message: zmesh.AgentMessage) -> None:
        await self.gate.wait()
        if self.how == "send":
            await self.agent.send(2, message.payload[:8])
        else:
            await self.agent.request(2, message.payload[:8], timeout_s=PATIENCE_S)


@pytest.mark.parametrize("how", ["send", "request"])
@pytest.mark.parametrize(("size", "count"), [(2 * LOCAL_WINDOW_BYTES, 3), (300_000, 10), (10_000, 300)])
@in_loop
async def test_handlers_that_hold_all_the_room_can_send(home: Path, size: int, count: int, how: str) -> None:
    async with Mesh(home) as mesh:
        relay = Relay(await mesh.node("a"), how)
        sender = await relay.begin()

        async def produce() -> None:
            for number in range(count):
                await sender.send(1, number.to_bytes(8, "big") + bytes(size))

        producing = asyncio.create_task(produce())
        await until(lambda: relay.waiting_senders(), "there is no room left")
        relay.gate.set()
        await until(lambda: len(relay.came) == count, "all was passed on")
        await producing
        assert sorted(relay.came) == [number.to_bytes(8, "big") for number in range(count)]


@in_loop
async def test_if_they_waited_as_others_do_they_would_wait_for_themselves(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LocalOutbox, "wait_for_room", SendQueue.wait_for_room)
    async with Mesh(home) as mesh:
        relay = Relay(await mesh.node("a"), "send")
        await (await relay.begin()).send(1, bytes(2 * LOCAL_WINDOW_BYTES))
        relay.gate.set()
        await until(lambda: relay.waiting_senders(), "the one handler waits for room, which it has itself")
        assert relay.came == []


@in_loop
async def test_a_handler_that_sends_much_is_slowed_down_all_the_same(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        at_work, most, done = 0, 0, 0

        async def slow(message: zmesh.AgentMessage) -> None:
            nonlocal at_work, most, done
            at_work += 1
            most = max(most, at_work)
            for _ in range(20):
                await asyncio.sleep(0)
            at_work -= 1
            done += 1

        async def sends(message: zmesh.AgentMessage) -> None:
            for _ in range(100):
                await one.send(2, bytes(LOCAL_WINDOW_BYTES // 4))

        one = await a.register_agent(1, handler=sends)
        await a.register_agent(2, handler=slow)
        await one.send(1)
        await until(lambda: done == 100, "all has been handled")
        assert most <= 6, "a window, and one message beyond it"
