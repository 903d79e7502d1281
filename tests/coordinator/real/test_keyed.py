"""Agents that are addressed by a key, through the public API."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path
from typing import ClassVar

import pytest

import zmesh
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, until
from zmesh.coordinator.keyed.client import KeyedAgents
from zmesh.state.api.strong_keys import StrongValue

# A free slot is first used after 30 % of ``dead_after_s``, which is 9 s with the patient preset.
QUICK = zmesh.Timings(least_wait_s=30.0)


class Account:
    """Keeps a balance in its strong value, and in memory."""

    stopped: ClassVar[Counter[str]] = Counter()

    def __init__(self, key: str, state: StrongValue) -> None:
        self.key, self.state = key, state
        self.balance: int | None = None

    async def handle(self, message: zmesh.AgentMessage) -> bytes:
        if self.balance is None:
            self.balance = int(await self.state.get() or b"0")
        self.balance += int(message.payload)
        await self.state.put(b"%d" % self.balance)
        return b"%d" % self.balance

    async def stop(self) -> None:
        Account.stopped[self.key] += 1


async def accounts_on(*nodes: zmesh.AgentNetwork) -> list[KeyedAgents]:
    return [await node.coordinator.keyed("account", Account) for node in nodes]


@in_loop
async def test_agents_start_on_demand_and_move_with_their_state_when_nodes_join_and_leave(home: Path) -> None:
    keys = [f"k{number}" for number in range(8)]
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(timings=QUICK)
        (accounts,) = await accounts_on(a)
        answers = await asyncio.gather(*(accounts.request(key, b"1", timeout_s=PATIENCE_S) for key in keys))
        assert {answer.payload for answer in answers} == {b"1"}
        assert accounts.running == len(keys)
        (others,) = await accounts_on(b)
        await until(lambda: len({accounts.node_of(key) for key in keys}) == 2, "they are on both nodes")
        answers = await asyncio.gather(*(others.request(key, b"1", timeout_s=PATIENCE_S) for key in keys))
        assert {answer.payload for answer in answers} == {b"2"}
        assert accounts.running + others.running == len(keys)
        c = await mesh.node("c", timings=QUICK)
        client = await c.coordinator.keyed("account")
        assert not await a.drain(PATIENCE_S)
        answers = await asyncio.gather(*(client.request(key, b"1", timeout_s=PATIENCE_S) for key in keys))
        assert {answer.payload for answer in answers} == {b"3"}
        assert others.running == len(keys)
        assert await c.state.strong("account/k0").get() == b"3"


@pytest.mark.slow
@in_loop
async def test_an_agent_that_has_moved_can_write_no_other_keys_with_its_fence(home: Path) -> None:
    states: list[StrongValue] = []
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(timings=QUICK)

        class Order:
            def __init__(self, key: str, state: StrongValue) -> None:
                self.state = state
                states.append(state)

            async def handle(self, message: zmesh.AgentMessage) -> None:
                await a.state.strong("stock", timeout_s=PATIENCE_S).put(message.payload, fence=self.state.fence)

        orders = await a.coordinator.keyed("order", Order)
        await orders.request("x", b"9", timeout_s=PATIENCE_S)
        others = await b.coordinator.keyed("order", Order)
        assert not await a.drain(PATIENCE_S)
        await others.request("x", b"8", timeout_s=PATIENCE_S)
        earlier, _ = states
        with pytest.raises(zmesh.LockLost):
            await a.state.strong("stock").put(b"7", fence=earlier.fence)
        assert await b.state.strong("stock").get() == b"8"


@pytest.mark.slow
@in_loop
async def test_an_idle_agent_is_stopped(home: Path) -> None:
    Account.stopped.clear()
    async with Mesh(home) as mesh:
        a = await mesh.node("a", timings=QUICK)
        accounts = await a.coordinator.keyed("account", Account, idle_s=0.2)
        assert (await accounts.request("alice", b"5")).payload == b"5"
        await until(lambda: not accounts.running, "it rests")
        assert Account.stopped == {"alice": 1}
        assert (await accounts.request("alice", b"2")).payload == b"7"


class Text:
    """An agent that answers what nobody can send."""

    def handle(self, message: zmesh.AgentMessage) -> str:
        return "text"


@in_loop
async def test_misuse_raises_an_error(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a", timings=QUICK)
        accounts = await a.coordinator.keyed("nobody")
        with pytest.raises(zmesh.RequestTimeout, match="no node that hosts the keyed agents 'nobody'"):
            await accounts.request("x", timeout_s=0.1)
        for key in ("", "\ud800"):
            with pytest.raises(zmesh.UsageError, match="1 to 255 bytes"):
                await accounts.request(key)
        for seconds in ("5", -1):
            with pytest.raises(zmesh.UsageError, match="timeout_s="):
                await accounts.request("x", timeout_s=seconds)
        with pytest.raises(zmesh.UsageError, match="payload must be bytes, not str"):
            await accounts.request("x", "hello")
        with pytest.raises(zmesh.UsageError, match="already"):
            await a.coordinator.keyed("nobody")
        with pytest.raises(zmesh.UsageError, match="ttl_s must be between"):
            await a.coordinator.keyed("short", Account, ttl_s=0)

        async def make(key: str, state: object) -> None:
            """No plain function."""

        with pytest.raises(zmesh.UsageError, match="plain function"):
            await a.coordinator.keyed("later", make)
        wrong = await a.coordinator.keyed("wrong", lambda key, state: None)
        texts = await a.coordinator.keyed("texts", lambda key, state: Text())
        with pytest.raises(zmesh.HandlerFailed, match="must return bytes or None, not str"):
            await texts.request("x")
        with pytest.raises(zmesh.HandlerFailed, match=r"an object with a handle\(message\) method, not None"):
            await wrong.request("x")
