"""Working differs from dead: who is at work says so, who is stopped does not, and silence ends a request."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.integration.meshes import PATIENCE_S, Mesh, agents, in_loop, node_of, read, until
from tests.integration.streams_child import producing_child
from zmesh.messaging.mailbox import RunningHandlers

IDLE_S = 2.0  # of which a quarter is what lies between two signs of work: a busy machine may be late with them


@in_loop
async def test_a_handler_that_is_at_work_is_waited_for(home: Path) -> None:
    """Another process, whose handler says nothing itself, for longer than silence is borne."""
    async with Mesh(home) as mesh:
        a = await mesh.node("a", preset="local")
        seven = await a.register_agent(7)
        async with producing_child(home, "b", a, "busy"):
            answer = await seven.request(9, b"%d" % (IDLE_S * 2000), idle_timeout_s=IDLE_S)
        assert answer.payload == b"done"


@pytest.mark.parametrize("how", ["stopped", "its loop does not turn"])
@in_loop
async def test_one_that_is_stopped_is_not(home: Path, how: str) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a", preset="local")
        seven = await a.register_agent(7)
        async with producing_child(home, "b", a, "busy" if how == "stopped" else "hogs its loop") as child:
            asked = asyncio.create_task(seven.request(9, b"60000", idle_timeout_s=0.5))
            if how == "stopped":
                child.signal(signal.SIGSTOP)
            with pytest.raises(
                zmesh.RequestTimeout, match=r"agent 9 was silent for 0\.5 s: no answer, and no sign of work"
            ):
                await asked
            assert a.statistics().requests_timed_out == 1


async def _works(message: zmesh.AgentMessage) -> bytes:
    await asyncio.sleep(int(message.payload) / 1000)
    return b"done"


@in_loop
async def test_without_the_word_that_there_is_work_it_is_not_waited_for(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, _ = await agents(a, b, b_handler=_works)
        monkeypatch.setattr(RunningHandlers, "watch", lambda *_: None)
        with pytest.raises(zmesh.RequestTimeout, match="silent"):
            await seven.request(9, b"20000", idle_timeout_s=0.5)
        await until(lambda: b.statistics().handlers_cancelled == 1, "its handler is cancelled")


@in_loop
async def test_silence_and_deadline_are_both_kept(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, _ = await agents(a, b, b_handler=_works)
        await seven.request(9, b"0")  # a request that expires while it waits for a connection gets no handler
        with pytest.raises(zmesh.RequestTimeout, match=r"agent 9 did not answer within 0\.6 s"):
            await seven.request(9, b"20000", timeout_s=0.6, idle_timeout_s=IDLE_S)
        assert (await seven.request(9, b"1", timeout_s=PATIENCE_S, idle_timeout_s=PATIENCE_S)).payload == b"done"
        await until(lambda: b.statistics().handlers_cancelled == 1, "the first is cancelled")
        assert node_of(b).plane.mailboxes.handlers.watched == {}


@in_loop
async def test_what_waits_for_its_handler_is_not_at_work(home: Path) -> None:
    async with Mesh(home) as mesh:
        go_on = asyncio.Event()

        async def handler(message: zmesh.AgentMessage) -> bytes:
            await go_on.wait()
            return b"done"

        a, b = await mesh.pair(handler_concurrency=1)
        seven, _ = await agents(a, b, b_handler=handler)
        first = asyncio.create_task(seven.request(9, timeout_s=PATIENCE_S, idle_timeout_s=PATIENCE_S))
        await until(lambda: b.statistics().messages_delivered == 1, "the first is at work")
        with pytest.raises(zmesh.RequestTimeout, match="silent"):
            await seven.request(9, idle_timeout_s=0.2)
        behind = asyncio.create_task(seven.request(9, timeout_s=PATIENCE_S, idle_timeout_s=PATIENCE_S))
        await until(lambda: b.statistics().messages_delivered == 3, "the last one waits for the handler")
        go_on.set()
        assert [answer.payload for answer in await asyncio.gather(first, behind)] == [b"done", b"done"]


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
async def test_a_reader_says_that_it_is_at_work(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, nine = await agents(a, b)
        told: list[zmesh.Progress] = []
        asked = asyncio.create_task(seven.request(9, idle_timeout_s=IDLE_S, on_progress=told.append))
        (question,) = await read(nine, 1)
        for step in range(6):
            await question.progress(step / 6)
            await until(lambda step=step: len(told) == step + 1, "it is told")
            await asyncio.sleep(IDLE_S / 5)
        await nine.reply(question, b"done")
        assert (await asked).payload == b"done"


@in_loop
async def test_a_stream_is_waited_for_while_its_generator_works(home: Path) -> None:
    async with Mesh(home) as mesh:
        told: list[zmesh.Progress] = []

        async def slow(message: zmesh.AgentMessage) -> AsyncIterator[bytes]:
            await message.progress(0.5, "half")
            for _ in range(3):
                await asyncio.sleep(IDLE_S)
                yield b"x"

        seven, _ = await agents(*await mesh.pair(), b_handler=slow)
        stream = seven.stream(9, idle_timeout_s=IDLE_S, on_progress=told.append)
        assert [item async for item in stream] == [b"x"] * 3
        assert told == [zmesh.Progress(0.5, "half")]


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
