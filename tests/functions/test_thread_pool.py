"""Plain functions in real threads."""

import asyncio
import contextlib
import contextvars
import functools
import signal
import subprocess
import sys
import threading
import weakref
from collections.abc import AsyncIterator, Iterator
from unittest import mock

import pytest

import zmesh
from tests.support.real_meshes import until
from zmesh.base.incidents import IncidentLog
from zmesh.base.process.threads import check_cancelled
from zmesh.functions import thread_pool
from zmesh.functions.thread_pool import IDLE_S, PinnedThread, ThreadPool, raise_as_failure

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


def in_pool(limit, **settings):
    """Make a test of a coroutine function that takes a pool. All its threads must end once it is closed."""

    def decorate(test):
        async def main():
            pool = ThreadPool(asyncio.get_running_loop(), "pooled", limit, **settings)
            try:
                async with asyncio.timeout(PATIENCE_S):
                    await test(pool)
            finally:
                pool.close()

        def run():
            asyncio.run(main())
            for thread in threads_of_pool():
                thread.join(IDLE_S / 2)
            assert threads_of_pool() == []

        return run

    return decorate


def threads_of_pool(name="pooled"):
    return [thread for thread in threading.enumerate() if thread.name == f"zmesh {name}"]


async def occupy(pool, count):
    """Start calls that block, and wait until they run. Returns them, and the event that ends them."""
    may_end = threading.Event()
    began = asyncio.Semaphore(0)

    def work():
        pool.post(began.release)
        may_end.wait(PATIENCE_S)

    calls = [pool.run(work) for _ in range(count)]
    for _ in calls:
        await began.acquire()
    return calls, may_end


async def ticks():
    """Let the loop start the threads that it would."""
    for _ in range(3):
        await asyncio.sleep(0)


@in_pool(2)
async def test_a_call_waits_at_the_limit_unless_a_thread_is_spared(pool):
    for _ in range(2):  # the second time, the threads were idle
        calls, may_end = await occupy(pool, 2)
        cancelled = pool.run(pytest.fail)
        cancelled.future.cancel()
        waiting = pool.run(lambda: "ran")
        await ticks()
        assert (len(threads_of_pool()), waiting.future.done()) == (2, False)
        assert all(thread.daemon for thread in threads_of_pool())
        may_end.set()
        assert await waiting.future == ("ran", None)
        await asyncio.gather(*(call.future for call in calls))
        assert cancelled.outcome == (None, None)
    _, may_end = await occupy(pool, 2)
    waiting = pool.run(lambda: "ran")
    await ticks()
    with pool.spare_thread():
        await waiting.future
        _, also = await occupy(pool, 1)
        pool.run(int)
        await ticks()
        assert len(threads_of_pool()) == 3
    may_end.set()
    also.set()


@in_pool(1)
async def test_a_spared_thread_counts_only_within_its_context(pool):
    with pool.spare_thread():
        pass
    _, may_end = await occupy(pool, 1)
    waiting = pool.run(int)
    await ticks()
    assert (len(threads_of_pool()), waiting.future.done()) == (1, False)
    may_end.set()
    await waiting.future


@in_pool(1)
async def test_results_that_are_ready_together_wake_the_loop_once(pool):
    _, may_end = await occupy(pool, 1)
    has_run = threading.Event()
    may_return = threading.Event()
    calls = [pool.run(work) for work in [*[int] * 500, has_run.set, may_return.wait]]
    with mock.patch.object(pool.loop, "call_soon_threadsafe", wraps=pool.loop.call_soon_threadsafe) as wake:
        may_end.set()
        has_run.wait(PATIENCE_S)
    await calls[-2].future  # the call that still blocks holds back no earlier result
    may_return.set()
    assert wake.call_count == 1


@in_pool(8)
async def test_an_idle_thread_takes_the_next_call(pool):
    threads = []
    async with asyncio.timeout(IDLE_S / 2):  # so no call has waited for an idle thread to end
        for _ in range(20):
            threads.append(await pool.call(threading.current_thread))
    assert set(threads) <= set(threads_of_pool())
    assert len(set(threads)) <= 8


@in_pool(1)
async def test_a_closed_pool_still_runs_a_call(pool):
    await pool.call(int)
    pool.close()
    for _ in range(2):
        await until(lambda: not threads_of_pool(), "the thread has ended")
        assert await pool.call(int) == 0


def test_an_idle_thread_ends_and_is_replaced(monkeypatch):
    monkeypatch.setattr(thread_pool, "IDLE_S", 0.0)  # threads need real time

    @in_pool(1)
    async def test(pool):
        for _ in range(2):
            assert await pool.call(int) == 0
            await until(lambda: not threads_of_pool(), "the thread has ended")

    test()


@in_pool(2)
async def test_without_a_new_thread_a_call_waits_for_an_existing_one_or_fails(pool):
    refusal = mock.patch.object(threading.Thread, "start", side_effect=RuntimeError("can't start new thread"))
    with refusal:
        outcomes = await asyncio.gather(pool.run(int).future, pool.run(int).future)
    assert [type(error) for _, error in outcomes] == [RuntimeError] * 2
    _, may_end = await occupy(pool, 1)
    with refusal:
        waiting = pool.run(int)
        await ticks()
    may_end.set()
    assert (await waiting.future, len(threads_of_pool())) == ((0, None), 1)
    _, may_end = await occupy(pool, 2)  # the thread that did not start does not count
    may_end.set()


@in_pool(1)
async def test_what_is_no_ordinary_exception_fails_its_call_alone(pool):
    def throw(error):
        raise error

    for kind in (SystemExit, StopIteration, StopAsyncIteration, KeyboardInterrupt):
        with pytest.raises(RuntimeError, match=f"the function raised {kind.__name__}"):
            await pool.call(functools.partial(throw, kind()))
    with pytest.raises(KeyError):
        await pool.call(functools.partial(throw, KeyError()))
    assert await pool.call(lambda: asyncio.sleep(0, "awaited")) == "awaited"


@in_pool(1)
async def test_a_plain_function_hears_of_its_cancellation_once(pool):
    may_go_on = threading.Event()
    began, ended = asyncio.Event(), asyncio.Event()
    heard = []

    def work():
        check_cancelled()
        pool.post(began.set)
        may_go_on.wait(PATIENCE_S)
        for _ in range(2):
            try:
                check_cancelled()
                heard.append(False)
            except asyncio.CancelledError:
                heard.append(True)

    check_cancelled()  # outside of a function
    call = pool.run(work, ended.set)
    await began.wait()
    call.future.cancel()
    may_go_on.set()
    await ended.wait()
    assert heard == [True, False]


def test_only_calls_that_are_overdue_and_still_run_are_a_problem():
    incidents = IncidentLog(lambda _: None)

    @in_pool(3, incidents=incidents, overdue_s=0.0)
    async def test(pool):
        finished = pool.run(int)
        await finished.future
        pool.track_abandoned(finished)
        (first,), first_may_end = await occupy(pool, 1)
        (second,), second_may_end = await occupy(pool, 1)
        for call, count in ((first, 1), (second, 2)):
            pool.track_abandoned(call)
            await until(lambda count=count: f"({count}/3 concurrency" in repr(incidents.problems()), "it is reported")
        first_may_end.set()
        await first.future
        assert "(1/3 concurrency" in repr(incidents.problems())
        second_may_end.set()
        await second.future
        assert incidents.problems() == []

    test()


@in_pool(2)
async def test_a_pinned_thread_runs_all_its_steps_and_then_frees_its_slot(pool):
    freed = asyncio.Event()
    thread = PinnedThread(pool, freed.set)
    outcomes = [await thread.run(threading.get_ident) for _ in range(3)]
    assert (len(set(outcomes)), freed.is_set()) == (1, False)
    thread.close()
    await freed.wait()


def test_a_callback_for_a_loop_that_has_ended_is_dropped():
    loop = asyncio.new_event_loop()
    pool = ThreadPool(loop, "pooled", 1)
    loop.close()
    callback = functools.partial(pytest.fail)
    reference = weakref.ref(callback)
    pool.post(callback)
    del callback
    assert reference() is None


@pytest.mark.parametrize("kind", [KeyError, asyncio.CancelledError, GeneratorExit, SystemExit, KeyboardInterrupt])
@pytest.mark.parametrize("handler", [signal.default_int_handler, signal.SIG_IGN])
def test_async_code_ends_the_program_only_by_ctrl_c(kind, handler):
    is_failure = kind is SystemExit or (kind is KeyboardInterrupt and handler is signal.SIG_IGN)
    before = signal.signal(signal.SIGINT, handler)
    try:
        with pytest.raises(RuntimeError) if is_failure else contextlib.nullcontext():
            raise_as_failure(kind())
    finally:
        signal.signal(signal.SIGINT, before)


@pytest.mark.parametrize(
    ("concurrency", "is_step", "limit"), [(None, False, 32), (3, False, 3), (None, True, 32), (3, True, 35)]
)
def test_a_function_has_32_threads_unless_it_sets_its_concurrency_and_its_steps_have_32_more(
    tmp_path, concurrency, is_step, limit
):
    may_end = threading.Event()
    began = []

    def block() -> None:
        began.append(threading.current_thread())
        may_end.wait(PATIENCE_S)

    async def take_steps(context: zmesh.Context) -> None:
        await asyncio.gather(*(context.step(block) for _ in range(limit + 1)))

    async def main():
        async with alone(tmp_path) as network:
            await network.serve(take_steps if is_step else block, name="crowded", concurrency=concurrency)
            calls = asyncio.gather(*(network.remote("crowded")() for _ in range(1 if is_step else limit + 1)))
            await until(lambda: len(began) >= limit, "all threads are busy")
            await ticks()
            may_end.set()
            await calls
            assert (len(began), len(set(began))) == (limit + 1, limit)

    zmesh.run(main())


def test_the_threads_of_a_function_end_when_it_is_replaced_or_its_node_leaves(tmp_path):
    def plain() -> None:
        pass

    async def with_step(context: zmesh.Context) -> None:
        await context.step(plain)

    def has_threads(name):
        return bool(threads_of_pool(name) or threads_of_pool(f"a step of {name}"))

    async def main():
        async with alone(tmp_path) as network, asyncio.timeout(IDLE_S / 2):
            first = await network.serve(plain, name="replaced")
            await network.remote("replaced")()
            await first.close()
            await network.serve(with_step, name="kept")
            await network.remote("kept")()
            await until(lambda: not has_threads("replaced"), "the first function has no thread")
            assert has_threads("kept")
            await network.leave_network()
            await until(lambda: not has_threads("kept"), "the second function has no thread")

    zmesh.run(main())


def test_an_async_generator_needs_no_thread(tmp_path):
    async def ticker() -> AsyncIterator[int]:
        yield len(threads_of_pool("ticker"))

    class Ticker:
        async def __call__(self) -> AsyncIterator[int]:
            yield len(threads_of_pool("object"))

    async def main():
        async with alone(tmp_path) as network:
            for name, function in (("ticker", ticker), ("object", Ticker())):
                await network.serve(function, name=name)
                assert await network.remote(name)() == [0]

    zmesh.run(main())
