"""Failed work frees its local variables without the cycle collector, although pytest keeps every log record."""

import asyncio
import logging
import sys
import threading
import traceback
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import pytest

import zmesh
from tests.support.jobs import serving
from tests.support.memory import Image, freed, images, plain, without_cycle_collector  # noqa: F401  # a fixture
from tests.support.meshes import simulated
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, statistics, until
from zmesh.base.process.tracebacks import release_locals


def exits() -> None:
    _image = Image()
    sys.exit(1)


def chained() -> None:
    try:
        plain()
    except ConnectionError as error:
        logging.getLogger("app").exception("the upload has failed")
        raise KeyError("upload") from error


async def keeps_its_error() -> None:
    _image = Image()
    error = ConnectionError(len(locals()))
    raise error


async def later() -> None:
    _image = Image()
    await asyncio.sleep(0.01)
    plain()


async def hangs() -> None:
    _image = Image()
    await asyncio.Event().wait()


async def group() -> None:
    async with asyncio.TaskGroup() as tasks:
        for work in (later, later, hangs):
            tasks.create_task(work())


async def gathers() -> None:
    await asyncio.gather(later(), later())


async def times_out() -> None:
    await asyncio.wait_for(hangs(), 0.01)


def attaches() -> None:
    raise ConnectionError(Image())


async def hangs_in_closure() -> None:
    image = Image()

    async def upload():
        await asyncio.sleep(1000)
        return image

    await upload()


def plain_stream() -> Iterator[int]:
    _image = Image()
    yield 1
    plain()


async def async_stream() -> AsyncIterator[int]:
    _image = Image()
    yield 1
    await later()


async def hanging_stream() -> AsyncIterator[int]:
    _image = Image()
    yield 1
    await hangs()


async def around(_call: zmesh.CallInfo):
    yield


FAILING = [plain, exits, chained, keeps_its_error, later, group, gathers, times_out]
HANGING = [hangs, hangs_in_closure]


def declared(work, **options):
    return zmesh.function(name=work.__name__, **options)(partial(work))


@pytest.fixture(params=["logged", "silent"])
def failing(request):
    """A kept log record keeps its exception, so what is attached to an exception is freed only without one."""
    if request.param == "silent":
        logging.disable()
    yield FAILING if request.param == "logged" else [*FAILING, attaches]
    logging.disable(logging.NOTSET)


@pytest.mark.parametrize("options", [{}, {"concurrency": 1}, {"raises": Exception}], ids=str)
@simulated
async def test_calls(mesh, failing, options):
    node = await mesh.node("worker")
    for work in failing + HANGING:
        await node.serve(declared(work, **options), middleware=[around] if "concurrency" in options else [])
        with suppress(zmesh.HandlerFailed, zmesh.RequestTimeout):
            await node.remote(work.__name__, timeout_s=1)()
        await freed(work)


@simulated
async def test_streams(mesh):
    node = await mesh.node("worker")
    for work in (plain_stream, async_stream, hanging_stream):
        await node.serve(work)
        with pytest.raises(zmesh.NetworkError):
            _ = [item async for item in node.remote(work, timeout_s=1)()]
        await freed(work)


@simulated
async def test_jobs_that_wait_for_a_retry(mesh, failing):
    node = await mesh.node("worker")
    for work in failing + HANGING:
        await node.serve(declared(work, durable=True, time_limit_s=1, retries=1, backoff_s=1000))
        await node.remote(work).spawn()
        await freed(work)


@simulated
async def test_cancelled_jobs(mesh):
    node = await serving(mesh, declared(hangs_in_closure, durable=True))
    job = await node.remote(hangs_in_closure).spawn()
    await until(lambda: images, "the job runs")
    await job.cancel()
    await freed("the job")


@pytest.mark.parametrize("retries", [0, 1])
@pytest.mark.parametrize("is_job", [True, False], ids=["job", "call"])
@simulated
async def test_steps_of_a_function_that_continues(mesh, failing, is_job, retries):
    works = failing + HANGING

    @zmesh.function(durable=True)
    async def continues(context: zmesh.Context, number: int) -> None:
        with suppress(Exception):
            async with asyncio.timeout(1.5):
                await context.step_with(retries=retries)(works[number])
        await context.sleep(1000)

    node = await serving(mesh, continues)
    for number, work in enumerate(works):
        remote = node.remote(continues)
        running = asyncio.ensure_future(remote.spawn(number) if is_job else remote(number))
        await freed(work)
        if retries and work in failing:
            await freed(f"the retry of {work}")
        running.cancel()


@simulated
async def test_subscribers_actors_and_handlers(mesh):
    @zmesh.subscriber("uploads")
    def subscriber(_value: int) -> None:
        chained()

    @zmesh.actor
    @dataclass
    class Album:
        @zmesh.function
        def add(self) -> None:
            chained()

    node = await serving(mesh, subscriber, Album)
    await node.topic("uploads", int).publish(1)
    await freed("the subscriber")
    with pytest.raises(zmesh.HandlerFailed):
        await node.remote(Album.add, key="holidays")()
    await freed("the actor")
    agent = await node.register_agent(7, handler=lambda _: keeps_its_error())
    await agent.send(7, b"")
    await freed("the handler")


@simulated
async def test_singletons_and_periodic_work(mesh):
    node = await mesh.node("worker")
    await node.coordinator.singleton("once", later)
    await freed("the singleton", 0.9)
    await node.coordinator.every(1, later)
    await asyncio.sleep(1.5)
    await freed("the periodic work")


@simulated
async def test_callers_of_streams_and_agents(mesh):
    async def read():
        _image = Image()
        with suppress(zmesh.HandlerFailed):
            _ = [item async for item in node.remote(plain_stream)()]

    async def request():
        _image = Image()
        with suppress(zmesh.HandlerFailed):
            await agent.request(7, b"")

    node = await serving(mesh, plain_stream)
    agent = await node.register_agent(7, handler=lambda _: plain())
    for caller in (read, request):
        await caller()
        await freed(caller)


@in_loop
async def test_real_threads_also_after_their_caller_has_given_up(tmp_path):
    given_up = threading.Event()

    def late() -> None:
        _image = Image()
        given_up.wait(PATIENCE_S)
        attaches()

    async with Mesh(tmp_path) as mesh:
        node = await mesh.node("worker")
        for count, concurrency in enumerate((None, 1), 1):
            agents = [await node.serve(declared(w, concurrency=concurrency, raises=OSError)) for w in (attaches, late)]
            with pytest.raises(zmesh.HandlerFailed):
                await node.remote("attaches")()
            await freed("the thread", PATIENCE_S)
            call = asyncio.ensure_future(node.remote("late")())
            await until(lambda: images, "the thread runs")
            call.cancel()
            await until(lambda count=count: statistics(node)["handlers_cancelled"] == count, "it ends")
            given_up.set()
            await freed("the abandoned thread", PATIENCE_S)
            given_up.clear()
            for agent in agents:
                await agent.close()


def test_suspended_code_that_has_shared_its_error_continues():
    def batcher():
        try:
            plain()
        except ConnectionError as error:
            yield error
        yield "next batch"

    batches = batcher()
    error = next(batches)
    release_locals(error)
    assert images[0]() is None
    assert "in plain" in "".join(traceback.format_exception(error))
    assert next(batches) == "next batch"
