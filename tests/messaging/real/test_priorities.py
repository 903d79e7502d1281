"""Higher priorities overtake lower ones wherever messages wait, without starving them; each keeps its own order."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import zmesh
from tests.support.real_meshes import PATIENCE_S, Mesh, agents, always_batch, in_loop, link_of, until
from zmesh.messaging.mailboxes.backlog import BufferedBytes
from zmesh.messaging.protocol.backpressure import MailboxBackpressure
from zmesh.testing import inspect_node

KIB, MIB = 1024, 1024 * 1024
LOW, NORMAL, HIGH = zmesh.MessagePriority.LOW, zmesh.MessagePriority.NORMAL, zmesh.MessagePriority.HIGH


class Full:
    """Agent 7 on ``a``, whose messages to agent 9 on ``b``, which reads nothing, have used up all credit."""

    def __init__(self, a: zmesh.AgentNetwork, seven: zmesh.Agent, nine: zmesh.Agent) -> None:
        self.seven, self.nine = seven, nine
        self.link = link_of(a, "b")
        self.tasks: list[asyncio.Task[zmesh.Receipt]] = []

    def send(self, payload: bytes, priority: zmesh.MessagePriority) -> asyncio.Task[zmesh.Receipt]:
        self.tasks.append(asyncio.create_task(self.seven.send(9, payload, priority=priority)))
        return self.tasks[-1]

    async def fill(self, waiting: int) -> None:
        """Until so many messages wait for credit."""
        while self.link.waiting_senders < waiting:
            for _ in range(50):
                self.send(bytes(2000), NORMAL)
            await asyncio.sleep(0)
        await until(lambda: self.link.budget <= 0 and self.link.waiting_senders >= waiting, "the link is full")

    async def read_until(self, payload: bytes) -> list[bytes]:
        got = []
        async with asyncio.timeout(PATIENCE_S):
            async for message in self.nine:
                got.append(message.payload)
                if message.payload == payload:
                    break
        return got


@asynccontextmanager
async def full(mesh: Mesh, waiting: int = 2000) -> AsyncIterator[Full]:
    a, b = await mesh.pair(window_bytes=64 * KIB)
    with pytest.MonkeyPatch.context() as patch:
        # The mailbox has no limit, and its messages use credit: it is the link's window that is full.
        patch.setattr(
            "zmesh.messaging.mailboxes.backlog.MailboxBackpressure", lambda *_: MailboxBackpressure(1 << 40, 1 << 40)
        )
        patch.setattr(BufferedBytes, "reserve", lambda *_: False)
        seven, nine = await agents(a, b)
        await (await seven.send(9, b"first")).delivered(PATIENCE_S)
        link = Full(a, seven, nine)
        await link.fill(waiting)
        yield link
        for task in link.tasks:
            task.cancel()
        await asyncio.gather(*link.tasks, return_exceptions=True)


async def urgent_arrives_first(home: Path, patience_s: float = 1.0) -> bool:
    """Whether a message of high priority is in the other node's hands while all that was sent before still waits."""
    async with Mesh(home) as mesh, full(mesh) as link:
        waiting = link.link.waiting_senders
        sending = link.send(b"urgent", HIGH)
        try:
            async with asyncio.timeout(patience_s):
                await (await sending).delivered()
        except TimeoutError:
            return False
        return link.link.waiting_senders >= waiting


@in_loop
async def test_with_a_full_link_an_urgent_message_overtakes_thousands_that_wait_for_credit(home: Path) -> None:
    assert await urgent_arrives_first(home, PATIENCE_S)


@pytest.mark.ablation
@pytest.mark.slow
@in_loop
async def test_without_the_reserve_it_waits_for_credit_as_well(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmesh.messaging.links.reserve.RESERVE_BYTES", 0)
    assert not await urgent_arrives_first(home)


@in_loop
async def test_who_waits_for_credit_continues_by_priority_and_in_order(home: Path) -> None:
    async with Mesh(home) as mesh, full(mesh, 200) as link:
        for number in range(20):
            link.send(b"low %d" % number, LOW)
        for number in range(200):
            link.send(b"%d" % number + bytes(8000), HIGH)  # more than the reserve has room for
        link.send(b"end of the urgent", HIGH)
        got = await link.read_until(b"end of the urgent")
        assert [payload for payload in got if len(payload) > 8000] == [b"%d" % n + bytes(8000) for n in range(200)]
        low = [payload for payload in got if payload.startswith(b"low")]
        assert low == [b"low %d" % number for number in range(len(low))]


@in_loop
async def test_an_urgent_message_passes_between_the_chunks_of_a_large_one(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(window_bytes=64 * KIB)
        seven, nine = await agents(a, b)
        large = asyncio.create_task(seven.send(9, bytes(16 * MIB)))
        await until(lambda: inspect_node(a).links["b"].waiting_senders, "its chunks wait for credit")
        await seven.send(9, b"urgent", priority=HIGH)
        async with asyncio.timeout(PATIENCE_S):
            assert (await anext(nine)).payload == b"urgent"
            assert len((await anext(nine)).payload) == 16 * MIB
        await large


@in_loop
async def test_large_messages_are_sent_by_priority(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(window_bytes=64 * KIB)
        seven, nine = await agents(a, b)
        sizes = {5: NORMAL, 4: LOW, 3: NORMAL, 2: HIGH}
        tasks = []
        for size, priority in sizes.items():
            tasks.append(asyncio.create_task(seven.send(9, bytes(size * MIB), priority=priority)))
            await asyncio.sleep(0)
        async with asyncio.timeout(PATIENCE_S):
            got = [len((await anext(nine)).payload) // MIB for _ in sizes]
        assert got == [5, 2, 3, 4]
        await asyncio.gather(*tasks)


@pytest.mark.parametrize("is_local", [False, True], ids=["remote", "local"])
@in_loop
async def test_of_what_leaves_in_one_tick_the_urgent_is_handled_first(home: Path, is_local: bool) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        always_batch(a)
        got: list[bytes] = []
        seven, _ = await agents(a, b)
        await (a if is_local else b).register_agent(10, handler=lambda message: got.append(message.payload))
        await a.registry.wait_for_agent(10, PATIENCE_S)
        for number, priority in enumerate((NORMAL, NORMAL, HIGH, LOW, HIGH)):
            await seven.send(10, b"%d" % number, priority=priority)
        await until(lambda: len(got) == 5, "all have come")
        assert got[:2] == [b"2", b"4"]
        assert got.index(b"0") < got.index(b"1")
