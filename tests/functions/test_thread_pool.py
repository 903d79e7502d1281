"""Plain functions in real threads."""

import asyncio
import contextvars
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest

import zmesh
from zmesh.base.incidents import IncidentLog
from zmesh.functions.thread_pool import ThreadPool

PATIENCE_S = 20.0


def alone(home):
    return zmesh.AgentNetwork(zmesh.NetworkConfig(home=home, listen="127.0.0.1", mdns=False))


def test_calls_that_block_get_a_thread_each_and_have_their_context():
    variable, together = contextvars.ContextVar("number"), threading.Barrier(8, timeout=PATIENCE_S)

    def work():
        together.wait()
        return variable.get()

    async def main():
        threads, jobs = ThreadPool(asyncio.get_running_loop(), "test", 8), []
        for number in range(24):
            variable.set(number)
            jobs.append(threads.run(work).future)
        assert await asyncio.gather(*jobs) == [(number, None) for number in range(24)]
        threads.close()

    asyncio.run(main())


def test_a_thread_that_outlasts_its_call_is_a_problem_until_it_ends():
    began, may_end = threading.Event(), threading.Event()

    async def main():
        told, ended = asyncio.Queue(), asyncio.Event()
        incidents = IncidentLog(told.put_nowait)
        threads = ThreadPool(asyncio.get_running_loop(), "render", 2, incidents=incidents, overdue_s=0.0)
        call = asyncio.create_task(threads.call(lambda: (began.set(), may_end.wait(PATIENCE_S)), ended.set))
        await asyncio.to_thread(began.wait, PATIENCE_S)
        call.cancel()
        assert "render is still running" in (await asyncio.wait_for(told.get(), PATIENCE_S)).reason
        may_end.set()
        await ended.wait()
        assert incidents.problems() == []
        threads.close()

    asyncio.run(main())


def test_a_cancelled_call_keeps_its_slot_until_its_thread_ends(tmp_path):
    may_end, notes = threading.Event(), []

    @zmesh.function(concurrency=1)
    def work(context: zmesh.Context, name: str) -> None:
        context.progress(0.0)
        may_end.wait(PATIENCE_S)
        notes.append((name, context.is_cancelled))

    def numbers() -> Iterator[int]:
        try:
            while True:
                yield threading.get_ident()
        finally:
            loop.call_soon_threadsafe(closed_in.set_result, threading.get_ident())

    async def main():
        nonlocal loop, closed_in
        loop, begun = asyncio.get_running_loop(), asyncio.Event()
        closed_in = loop.create_future()
        async with alone(tmp_path) as network:
            await network.serve(work)
            first = asyncio.create_task(network.remote(work, on_progress=lambda _: begun.set())("first"))
            await begun.wait()
            first.cancel()
            with pytest.raises(zmesh.RequestTimeout, match="no worker had a free concurrency slot"):
                await network.remote(work, timeout_s=0.05)("second")
            may_end.set()
            await network.remote(work)("third")
            assert notes == [("first", True), ("third", False)]

            await network.serve(numbers)
            items = network.remote(numbers, ahead=2)()
            seen = {await anext(items) for _ in range(10)}
            await items.aclose()
            assert seen == {await closed_in} != {threading.get_ident()}

    loop = closed_in = None
    zmesh.run(main())


STUCK = """
import asyncio, sys, threading, zmesh

def stuck(context: zmesh.Context) -> None:
    context.progress()
    threading.Event().wait()

async def main():
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(home=sys.argv[1], listen="127.0.0.1", mdns=False)) as network:
        await network.serve(stuck)
        call = asyncio.create_task(network.remote(stuck, on_progress=lambda _: call.cancel())())
        await asyncio.wait([call])

zmesh.run(main())
"""


@pytest.mark.slow
def test_a_stuck_call_keeps_no_process_from_ending(tmp_path):
    done = subprocess.run([sys.executable, "-c", STUCK, tmp_path], capture_output=True, timeout=PATIENCE_S, check=True)
    assert done.stderr == b""
