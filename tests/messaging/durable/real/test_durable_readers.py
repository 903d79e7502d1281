"""Durable messages of an agent that is iterated: which of its readers' tasks has done what."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import zmesh
from tests.support.real_meshes import PATIENCE_S, Mesh, agents, in_loop


async def _next(agent: zmesh.Agent) -> bytes:
    """Read the next message in a task of its own."""

    async def one() -> bytes:
        return (await anext(agent)).payload

    return await asyncio.wait_for(asyncio.create_task(one()), PATIENCE_S)


@pytest.mark.parametrize("is_local", [False, True], ids=["remote", "local"])
@in_loop
async def test_each_message_may_be_asked_for_in_a_task_of_its_own(home: Path, is_local: bool) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven = await a.register_agent(7)
        nine = await (a if is_local else b).register_agent(9)
        await a.registry.wait_for_agent(9, PATIENCE_S)
        receipts = [await seven.send(9, b"%d" % number, durable=True) for number in range(3)]
        assert [await _next(nine) for _ in range(3)] == [b"0", b"1", b"2"]
        for receipt in receipts[:2]:
            await receipt.handled(PATIENCE_S)


@in_loop
async def test_a_task_that_is_at_work_holds_what_it_has_though_another_asks(home: Path) -> None:
    async with Mesh(home) as mesh:
        seven, nine = await agents(*await mesh.pair())
        gate, has_one = asyncio.Event(), asyncio.Event()

        async def work() -> None:
            await anext(nine)
            has_one.set()
            await gate.wait()

        receipts = [await seven.send(9, b"%d" % number, durable=True) for number in range(2)]
        at_work = asyncio.create_task(work())
        await has_one.wait()
        asking = asyncio.create_task(_next(nine))
        with pytest.raises(zmesh.RequestTimeout):
            await receipts[0].handled(0.1)
        assert not asking.done()
        gate.set()
        assert await asking == b"1"  # which has asked before the other was done
        await at_work
        await receipts[0].handled(PATIENCE_S)


@in_loop
async def test_what_a_task_that_failed_had_read_is_tried_again(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(durable_attempts=2)
        seven, nine = await agents(a, b)

        async def fail() -> None:
            await anext(nine)
            raise ValueError("as a reader may")

        receipts = [await seven.send(9, payload, durable=True) for payload in (b"bad", b"good")]
        for _ in range(2):
            with pytest.raises(ValueError, match="as a reader may"):
                await asyncio.create_task(fail())
        assert await _next(nine) == b"good"
        with pytest.raises(zmesh.MessageFailed, match="ValueError: as a reader may"):
            await receipts[0].handled(PATIENCE_S)
        assert len(await b.dead_letters()) == 1
