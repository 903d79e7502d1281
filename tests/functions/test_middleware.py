"""Middleware around calls, jobs and steps: on a real node where threads matter, and in the simulator otherwise."""

import asyncio
import functools
import queue
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import pytest

import zmesh
from tests.support.directed import directed
from tests.tools.programs import PATIENCE_S

ENTERED_IN = ContextVar("entered_in", default=None)


def check_surrounded(fails):
    assert ENTERED_IN.get() == threading.get_ident()
    if fails:
        raise KeyError("lost")
    return 1


def plain(fails: bool) -> int:
    return check_surrounded(fails)


async def coroutine(fails: bool) -> int:
    await asyncio.sleep(0)
    return check_surrounded(fails)


def generator(fails: bool) -> Iterator[int]:
    yield 0
    yield check_surrounded(fails)


async def async_generator(fails: bool) -> AsyncIterator[int]:
    yield 0
    yield check_surrounded(fails)


async def with_step(context: zmesh.Context, fails: bool) -> int:
    return await context.step(plain, fails)


def decorated(function):
    @functools.wraps(function)
    def wrapper(**arguments):
        check_surrounded(False)
        return function(**arguments)

    return wrapper


class Recorder:
    def __init__(self):
        self.outcomes = queue.SimpleQueue()

    def surround(self, call):
        token = ENTERED_IN.set(threading.get_ident())
        outcome = None
        try:
            yield
        except BaseException as error:
            outcome = type(error)
            raise
        finally:
            assert ENTERED_IN.get() == threading.get_ident()
            ENTERED_IN.reset(token)
            self.outcomes.put(outcome)

    def take(self):
        return [self.outcomes.get() for _ in range(self.outcomes.qsize())]


async def passes(call):
    await asyncio.sleep(0)
    yield


def test_middleware_runs_in_the_thread_of_every_kind_of_function_and_sees_its_exception(local_mesh):
    recorder = Recorder()
    cases = [
        (plain, int, [KeyError]),
        (coroutine, int, [KeyError]),
        (generator, sum, [KeyError]),
        (async_generator, sum, [KeyError]),
        (with_step, int, [KeyError, KeyError]),
        (decorated(coroutine), int, [None, KeyError]),
        (decorated(async_generator), sum, [None, KeyError]),
        (plain, "job", [KeyError]),
        (with_step, "job", [KeyError, KeyError]),
    ]

    def run(remote, read, fails):
        return remote.spawn(fails).result() if read == "job" else read(remote(fails))

    for number, (function, read, outcomes) in enumerate(cases):
        served = zmesh.function(name=f"f{number}", concurrency=1, durable=read == "job")(functools.partial(function))
        local_mesh.serve(served, middleware=[recorder.surround, passes])
        assert run(local_mesh.remote(served), read, False) == 1
        assert recorder.take() == [None] * len(outcomes)
        with pytest.raises(zmesh.HandlerFailed, match="lost"):
            run(local_mesh.remote(served), read, True)
        assert recorder.take() == outcomes


def test_middleware_ends_when_a_caller_abandons_a_stream(local_mesh):
    def endless() -> Iterator[bytes]:
        while True:
            yield bytes(100_000)

    async def endless_async() -> AsyncIterator[bytes]:
        while True:
            yield bytes(100_000)

    recorder = Recorder()
    for function in (endless, endless_async):
        local_mesh.serve(function, middleware=[passes, recorder.surround])
        for _ in local_mesh.remote(function)():
            break
        assert recorder.outcomes.get(timeout=PATIENCE_S) is GeneratorExit


@directed
async def test_the_first_middleware_is_outermost_and_async_middleware_is_outside_sync(mesh):
    events = []

    def named(name, call):
        events.append(name)
        yield
        events.append(f"/{name}")

    async def on_loop(call):
        events.append("async")
        yield
        events.append("/async")

    def work() -> None:
        events.append("work")

    def items() -> Iterator[int]:
        yield from work() or ()

    async def call_both():
        middleware = [functools.partial(named, "a"), on_loop, functools.partial(named, "b")]
        await node.network.serve(work, middleware=middleware)
        await node.network.serve(items, middleware=middleware)
        await node.network.remote(work)()
        return [item async for item in node.network.remote(items)()]

    node = await mesh.node("one")
    await node.call(call_both)
    assert events == ["async", "a", "b", "work", "/b", "/a", "/async"] * 2


@directed
async def test_middleware_surrounds_each_attempt_and_no_replayed_step(mesh):
    seen = []
    failures = [OSError(), OSError()]

    def record(call):
        seen.append(call)
        yield

    async def slow(call):
        await asyncio.sleep(0.1)
        yield
        await asyncio.sleep(0.1)

    def reserve() -> None: ...

    async def charge() -> None:
        if failures:
            raise failures.pop()

    @zmesh.function(durable=True, retries=1)
    async def order(context: zmesh.Context) -> None:
        await context.step(reserve)
        await context.step_with(id="pay", retries=1)(charge)

    shop = await mesh.node("shop")
    worker = await mesh.node("worker", voter=False)
    await worker.call(worker.network.serve, order, middleware=[record, slow])
    job = await shop.call(shop.network.remote(order).spawn)
    await shop.call(job.result)
    await shop.call(shop.network.remote(order))
    assert {(call.function, call.caller) for call in seen} == {("order", "shop")}
    assert [(call.kind, call.step, call.job_id, call.attempt) for call in seen] == [
        ("job", None, job.id, 1),
        ("step", "reserve", job.id, 1),
        ("step", "pay", job.id, 1),
        ("step", "pay", job.id, 1),
        ("job", None, job.id, 2),
        ("step", "pay", job.id, 2),
        ("call", None, None, 1),
        ("step", "reserve", None, 1),
        ("step", "pay", None, 1),
    ]


def faulty(fault, call):
    if fault == "refuses":
        raise PermissionError("refused")
    for _ in range({"no yield": 0, "two yields": 2}.get(fault, 1)):
        try:
            yield
        except KeyError:
            if fault == "replaces":
                raise PermissionError("replaced") from None
    if fault == "fails at exit":
        raise PermissionError("at exit")


async def faulty_async(fault, call):
    if fault == "refuses":
        raise PermissionError("refused")
    for _ in range({"no yield": 0, "two yields": 2}.get(fault, 1)):
        try:
            yield
        except KeyError:
            if fault == "replaces":
                raise PermissionError("replaced") from None
    if fault == "fails at exit":
        raise PermissionError("at exit")


@pytest.mark.parametrize("middleware", [faulty, faulty_async])
@pytest.mark.parametrize(
    ("fault", "fails", "error", "text", "runs"),
    [
        ("refuses", False, PermissionError, "refused", 0),
        ("swallows", True, KeyError, "lost", 1),
        ("replaces", True, PermissionError, "replaced", 1),
        ("fails at exit", False, PermissionError, "at exit", 1),
        ("no yield", False, zmesh.HandlerFailed, "faulty.* exactly once", 0),
        ("two yields", False, zmesh.HandlerFailed, "faulty.* exactly once", 1),
        ("two yields", True, zmesh.HandlerFailed, "faulty.* exactly once", 1),
    ],
)
@directed
async def test_an_exception_of_middleware_counts_as_the_functions(mesh, middleware, fault, fails, error, text, runs):
    calls = []

    @zmesh.function(raises=(PermissionError, KeyError), concurrency=1)
    def work() -> None:
        calls.append(1)
        if fails:
            raise KeyError("lost")

    node = await mesh.node("one")
    await node.call(node.network.serve, work, middleware=[functools.partial(middleware, fault)])
    for _ in range(2):  # the second call needs the slot of the first
        with pytest.raises(error, match=text):
            await node.call(node.network.remote(work))
    assert len(calls) == 2 * runs


@directed
async def test_invalid_middleware_is_refused(mesh):
    node = await mesh.node("one")
    for wrong, text in [(plain, "one 'yield'"), (contextmanager(generator), "without @"), (faulty, "one argument")]:
        with pytest.raises(zmesh.UsageError, match=text):
            zmesh.middleware(wrong)
        with pytest.raises(zmesh.UsageError, match=text):
            await node.call(node.network.serve, plain, middleware=[wrong])
    with pytest.raises(zmesh.UsageError, match="must be a list"):
        await node.call(node.network.serve, plain, middleware=passes)


@directed
async def test_middleware_cannot_suppress_the_cancellation_of_a_call_or_a_job(mesh):
    cancelled = []

    async def swallow(call):
        try:
            yield
        except asyncio.CancelledError:
            await asyncio.sleep(0.1)
            cancelled.append(call.kind)

    @zmesh.function(durable=True)
    async def hang(context: zmesh.Context) -> None:
        await context.step(asyncio.sleep, 3600)

    node = await mesh.node("one")
    await node.call(node.network.serve, hang, middleware=[swallow])
    job = await node.call(node.network.remote(hang).spawn)
    with pytest.raises(zmesh.RequestTimeout):
        await node.call(node.network.remote(hang, timeout_s=5))
    await node.call(job.cancel)
    await asyncio.sleep(30)
    assert sorted(cancelled) == ["call", "job", "step", "step"]


@directed
async def test_the_traceback_of_a_job_begins_at_its_function(mesh):
    node = await mesh.node("one")
    durable = zmesh.function(durable=True)(functools.partial(plain))
    await node.call(node.network.serve, durable, middleware=[passes, Recorder().surround])
    job = await node.call(node.network.remote(durable).spawn, True)
    with pytest.raises(zmesh.HandlerFailed):
        await node.call(job.result)
    (attempt,) = await node.call(job.attempts)
    assert attempt.traceback.splitlines()[1].endswith("in plain"), attempt.traceback
