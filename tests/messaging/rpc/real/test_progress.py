"""Working differs from dead: who is at work says so, who is stopped does not, and silence ends a request."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.support.programs.streams_child import producing_child
from tests.support.real_meshes import PATIENCE_S, Mesh, agents, in_loop, until


@pytest.mark.slow
@pytest.mark.parametrize("how", ["stopped", pytest.param("its loop does not turn", marks=pytest.mark.slow)])
@in_loop
async def test_a_handler_that_is_stopped_is_not_waited_for(home: Path, how: str) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        seven = await a.register_agent(7)
        async with producing_child(home, "b", a, "busy" if how == "stopped" else "hogs its loop") as child:
            asked = asyncio.create_task(seven.request(9, b"60000", idle_timeout_s=0.5))
            if how == "stopped":
                child.signal(signal.SIGSTOP)
            with pytest.raises(zmesh.RequestTimeout, match=r"agent 9 sent no reply and no progress for 0\.5 s"):
                await asked
            assert a.statistics().requests_timed_out == 1


# -- what a handler says itself ---------------------------------------------------------------------------------------


@in_loop
async def test_progress_is_told_in_order_and_ends_a_silence(home: Path, loop: str) -> None:
    async with Mesh(home) as mesh:
        told: list[zmesh.Progress] = []

        async def handler(message: zmesh.AgentMessage) -> bytes:
            await message.progress(0, "begun")
            for step in range(1, 5):
                await asyncio.sleep(0)
                await message.progress(step / 4, f"step {step}")
            await message.progress(text="no idea how far")
            return b"done"

        a, b = await mesh.pair()
        seven, _ = await agents(a, b, b_handler=handler)
        local = await b.register_agent(8)
        for asker in (seven, local):
            told.clear()
            assert (await asker.request(9, on_progress=told.append)).payload == b"done"
            assert [progress.fraction for progress in told] == [0, 0.25, 0.5, 0.75, 1, None]
            assert [progress.text for progress in told][:2] == ["begun", "step 1"]
        assert (await seven.request(9)).payload == b"done"


@in_loop
async def test_a_user_s_mistakes_are_told(home: Path) -> None:
    async with Mesh(home) as mesh:
        said: list[str] = []

        async def handler(message: zmesh.AgentMessage) -> bytes:
            for wrong in ((2, ""), (float("nan"), ""), ("half", ""), (0.5, b"text")):
                try:
                    await message.progress(*wrong)
                except zmesh.UsageError as error:
                    said.append(str(error))
            await message.progress(0.5)
            return b"done"

        def raises(progress: zmesh.Progress) -> None:
            raise ValueError("a user's mistake")

        a, b = await mesh.pair()
        seven, _ = await agents(a, b, b_handler=handler)
        assert (await seven.request(9, on_progress=raises)).payload == b"done"
        assert len(said) == 4
        with pytest.raises(zmesh.UsageError, match="is not a request"):
            await zmesh.AgentMessage(7).progress(0.5)
        wrong: list[dict[str, Any]] = [{"idle_timeout_s": 0}, {"idle_timeout_s": True}, {"on_progress": 7}]
        wrong.append({"on_progress": handler})  # a coroutine function
        for options in wrong:
            with pytest.raises(zmesh.UsageError, match=next(iter(options))):
                await seven.request(9, **options)
        with pytest.raises(TypeError, match="unexpected keyword argument 'timeout'"):
            await seven.request(9, timeout=3)


@pytest.mark.parametrize("way", ["a durable message", "a group", "a queue", "everybody"])
@in_loop
async def test_where_nobody_waits_progress_does_nothing(home: Path, way: str) -> None:
    async with Mesh(home) as mesh:
        done = asyncio.Event()

        async def handler(message: zmesh.AgentMessage) -> None:
            await message.progress(0.5, "half")
            done.set()

        a, b = await mesh.pair(durable_attempts=1)
        seven, nine = await agents(a, b, b_handler=handler)
        if way == "a durable message":
            await (await seven.send(9, durable=True)).handled(PATIENCE_S)
        elif way == "everybody":
            await seven.broadcast(b"")
        else:
            await nine.join_group("lab", queue="workers" if way == "a queue" else None)
            if way == "a queue":
                await until(lambda: a.registry.queues_of("lab"), "a knows of the queue")
            await seven.publish("lab", b"")
        await asyncio.wait_for(done.wait(), PATIENCE_S)
