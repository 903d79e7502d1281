"""A handler starts outside its task, and cannot tell: asyncio's tools work in it as in any task."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from zmesh.messaging.mailboxes.handlers import EagerStarter

pytestmark = pytest.mark.computes
USER = contextvars.ContextVar("user", default="")
Start = Callable[[Coroutine[Any, Any, None]], "asyncio.Task[None]"]


def with_starter(test: Callable[[Start], Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """On both loops; with a new spare task, and with one that has waited for a handler."""

    @pytest.mark.parametrize("is_suspended", [False, True])
    @pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
    def runs(loop: str, is_suspended: bool) -> None:
        async def main() -> None:
            running = asyncio.get_running_loop()
            starter = EagerStarter(running)

            def start(handler: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
                """As a mailbox does it, outside any task."""
                task = asyncio.current_task()
                asyncio.tasks._leave_task(running, task)
                try:
                    return starter.step(handler)
                finally:
                    asyncio.tasks._enter_task(running, task)

            if is_suspended:
                assert start(nothing()) is None
                await asyncio.sleep(0)
            await test(start)
            await starter.close(None)

        with asyncio.Runner(loop_factory=pytest.importorskip(loop).new_event_loop) as runner:
            runner.run(main())

    return runs


async def nothing() -> None:
    return None


@with_starter
async def test_each_handler_has_its_own_task_and_variables(start: Start) -> None:
    seen = []

    async def handler(name: str, waits: bool) -> None:
        before, task = USER.get(), asyncio.current_task()
        USER.set(name)
        if waits:
            await asyncio.sleep(0)
        seen.append((before, USER.get(), asyncio.current_task() is task))

    tasks = [start(handler(name, name != "bob")) for name in ("ann", "bob", "cid")]
    await asyncio.gather(tasks[0], tasks[2])
    assert sorted(seen) == [("", "ann", True), ("", "bob", True), ("", "cid", True)]


@with_starter
async def test_what_a_handler_has_scheduled_runs_while_it_yields(start: Start) -> None:
    async def handler() -> None:
        child = asyncio.ensure_future(nothing())
        await asyncio.sleep(0)
        assert child.done()

    await start(handler())


@with_starter
async def test_a_timeout_ends_the_first_wait(start: Start) -> None:
    async def handler() -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await asyncio.Event().wait()
        await asyncio.sleep(0)

    await start(handler())


@with_starter
async def test_a_task_group_stops_its_handler_when_a_child_fails(start: Start) -> None:
    async def fail() -> None:
        raise ValueError

    async def parent() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())
            await asyncio.Event().wait()

    async def handler() -> None:
        with pytest.raises(ExceptionGroup):
            await parent()

    await start(handler())


@with_starter
async def test_a_handler_that_is_cancelled_at_once_cancels_what_it_waits_for(start: Start) -> None:
    awaited, ended = asyncio.get_running_loop().create_future(), []

    async def handler(what: Any) -> None:
        try:
            await what
        finally:
            ended.append(what)

    tasks = [start(handler(what)) for what in (awaited, asyncio.sleep(0))]
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert (awaited.cancelled(), len(ended), all(task.cancelled() for task in tasks)) == (True, 2, True)
