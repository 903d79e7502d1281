"""The last hour of each function, collected from simulated nodes."""

import asyncio
from collections.abc import AsyncIterator

import pytest

import zmesh
from tests.support.meshes import simulated
from tests.support.real_meshes import node_of
from zmesh.messaging.protocol.control_codec import AskHistory

pytestmark = pytest.mark.computes

REPORTED_S = 5.5  # the documented interval, and a round trip


@zmesh.function(raises=(KeyError,))
async def work(seconds: float = 0.0, error: str = "") -> None:
    await asyncio.sleep(seconds)
    if error:
        raise {"declared": KeyError, "bug": ValueError}[error]


async def call(network, *arguments, **options):
    await asyncio.gather(network.remote(work, **options)(*arguments), return_exceptions=True)


async def history_of(network, name="work", kind="calls"):
    await asyncio.sleep(REPORTED_S)
    return next(each for each in await network.function_history(name) if each.kind == kind)


@simulated
async def test_the_first_read_has_the_earlier_calls_of_all_workers_and_later_ones_count_once(mesh):
    a, b = await mesh.pair()
    for network in (a, b):
        await network.serve(work)
    await asyncio.sleep(1)
    await asyncio.gather(*(call(a, 0.1) for _ in range(18)), call(b, 2.0), call(b, 2.0))
    history = await history_of(a)
    assert (sum(history.finished), sum(history.errors), history.missing_nodes) == (20, 0, [])
    assert (history.hour_p50_ms, history.hour_p95_ms) == pytest.approx((100, 2000), rel=0.1)
    for total in (24, 28):
        for _ in range(4):
            await call(b, 0.01)
        assert sum((await history_of(a)).finished) == total


@simulated
async def test_exceptions_and_timeouts_are_errors_and_declared_exceptions_are_not(mesh):
    a, b = await mesh.pair()
    await b.serve(work)
    await call(a, 0.0, "declared")
    await call(a, 0.0, "bug")
    await call(a, 9.0, timeout_s=1.0)
    await asyncio.gather(a.remote("work")(seconds="many"), return_exceptions=True)
    history = await history_of(a)
    assert (sum(history.finished), sum(history.errors)) == (4, 3)


@simulated
async def test_a_stream_counts_as_one_call(mesh):
    async def divide(numbers: list[int]) -> AsyncIterator[float]:
        for number in numbers:
            yield 1 / number

    a = await mesh.node("a")
    await a.serve(divide)
    assert [item async for item in a.remote(divide)([1, 2])] == [1, 0.5]
    with pytest.raises(zmesh.HandlerFailed):
        [item async for item in a.remote(divide)([1, 0])]
    history = await history_of(a, "divide")
    assert (sum(history.finished), sum(history.errors)) == (2, 1)


@simulated
async def test_calls_that_wait_at_their_caller_are_queued_and_their_timeouts_are_errors(mesh):
    a, b = await mesh.pair()
    await a.serve(work, concurrency=1)
    await asyncio.sleep(1)
    running = asyncio.ensure_future(call(a, 4.0))
    await asyncio.sleep(1)
    await asyncio.gather(running, *(call(b, timeout_s=1.0) for _ in range(10)))
    history = await history_of(a)
    assert 9 <= max(history.queued) <= 11
    assert sum(history.errors) == 10


@simulated
async def test_calls_that_wait_in_a_mailbox_are_queued(mesh):
    a = await mesh.node("a", handler_concurrency=1)
    await a.serve(work)
    await asyncio.gather(*(call(a, 0.1) for _ in range(10)))
    assert max((await history_of(a)).queued) == 9


@pytest.mark.parametrize("cut_s", [0, 80])
@simulated
async def test_calls_during_a_partition_count_once_after_it(mesh, cut_s):
    a, b = await mesh.pair()
    await b.serve(work)
    await call(b)
    await history_of(a)
    with mesh.simulation.partition("b"):
        await call(b)
        await asyncio.sleep(cut_s)
        assert sum((await history_of(a)).finished) == 1
    await a.registry.wait_for_nodes(2, 60)
    await asyncio.sleep(REPORTED_S)
    assert sum((await history_of(a)).finished) == 2


@simulated
async def test_the_queue_of_jobs_counts_once_for_all_workers(mesh):
    gate = asyncio.Event()

    @zmesh.function(durable=True, concurrency=1)
    async def invert(number: int) -> float:
        await gate.wait()
        return 1 / number

    a, b = await mesh.pair()
    for network in (a, b):
        await network.serve(invert)
    jobs = [await a.remote(invert).spawn(number) for number in range(7)]
    await asyncio.sleep(65)
    assert (await history_of(a, "invert", "jobs")).queued[-1] == 5
    gate.set()
    await asyncio.gather(*(job.result() for job in jobs), return_exceptions=True)
    history = await history_of(a, "invert", "jobs")
    assert (sum(history.finished), sum(history.errors)) == (7, 1)


@simulated
async def test_the_numbers_of_a_crashed_worker_remain_and_its_successor_adds_to_them(mesh):
    a = await mesh.node("a")
    await a.function_history()
    host = mesh.program("b", lambda network: network.serve(work))
    await a.registry.wait_for_capability("work")
    for _ in range(3):
        await call(a, 0.1, "bug")
    await asyncio.sleep(REPORTED_S)
    host.kill()
    assert sum((await history_of(a)).errors) == 3
    host.start()
    await asyncio.sleep(10)
    await call(a, 0.1, "bug")
    assert sum((await history_of(a)).errors) == 4


@simulated
async def test_an_idle_mesh_sends_nothing(mesh):
    a, b = await mesh.pair()
    await b.serve(work)
    await call(a)
    await history_of(a)
    await asyncio.sleep(REPORTED_S)
    before = [network.statistics().frames_sent for network in (a, b)]
    await asyncio.sleep(20)
    await history_of(a)
    assert [network.statistics().frames_sent for network in (a, b)] == before


@simulated
async def test_records_that_exceed_one_message_arrive_in_pages(mesh):
    a, b = await mesh.pair()
    await b.serve(work)
    for number in range(200):
        series = node_of(b).plane.runtime.history.series(f"{number:0200}", "calls")
        series.record(series.clock())
    await a.registry.wait_for_capability("work")
    assert sum(sum(each.finished) for each in await a.function_history()) == 200


@simulated
async def test_a_worker_that_has_not_reported_is_named(mesh):
    a, b = await mesh.pair()
    node_of(b).plane.dispatcher.register_control(AskHistory, lambda _outbox, _request: None)
    await b.serve(work)
    await call(a)
    history = await history_of(a)
    assert (history.missing_nodes, sum(history.finished)) == (["b"], 0)
