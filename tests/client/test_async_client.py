"""``zmesh.AsyncClient``, attached and with its own node."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import itertools
import threading
from collections.abc import AsyncIterator

import pytest

import zmesh
from tests.client.test_attached import RESTART_PATIENCE, stalled
from tests.client.test_client import Hanging, approve, count, share
from tests.support.real_meshes import PATIENCE_S, config, run, until
from zmesh.base.process.forks import direct_descriptors


@pytest.mark.parametrize("loop", ["uvloop", "asyncio"])
def test_calls_streams_maps_and_errors(worker, loop):
    async def report(context: zmesh.Context) -> None:
        context.progress(0.5, "half")

    async def main() -> None:
        async with mesh:
            assert await halve(8) == await mesh.remote("share")(12, 3) == 4
            assert await asyncio.gather(*map(halve, range(0, 400, 2))) == list(range(200))
            assert [each async for each in mesh.remote(count)(1000)] == list(range(1000))
            assert [each async for each in mesh.remote("count", ahead=1)(3)] == [0, 1, 2]
            assert [each async for each in halve.map([6, 9], parts=3)] == [2, 3]
            assert [each async for each in mesh.remote(count).map([1, 2])] == [[0], [0, 1]]
            assert await mesh.remote(count).all(2) == {"worker": [0, 1]}
            assert [info.name for info in await mesh.functions()] == ["count", "report", "share"]
            reports: list[zmesh.Progress] = []
            await mesh.remote(report, on_progress=reports.append)()
            await mesh.remote(report)()
            assert reports == [zmesh.Progress(0.5, "half")]
            with pytest.raises(ZeroDivisionError):
                await halve(1, 0)
            with pytest.raises(zmesh.InvalidArguments) as caught:
                await halve("one")
            assert caught.value.path == "whole"
            assert len(worker.members()) == (1 if worker.accepts_clients else 2)
        with pytest.raises(zmesh.NotJoined, match="closed"):
            await halve(2)

    worker.serve(share, count, report)
    mesh = zmesh.AsyncClient(config(worker.home, None))
    halve = mesh.remote(share)
    assert isinstance(halve, zmesh.Remote)
    run(main(), loop)
    worker.check_clients_have_left(1)


def test_jobs(worker):
    async def main() -> None:
        async with zmesh.AsyncClient(config(worker.home, None)) as mesh:
            job = await mesh.remote(approve).spawn(5)
            async with contextlib.aclosing(job.watch()) as statuses:
                while not (await anext(statuses)).question:
                    pass
            assert await job.arguments_json() == b'{"amount":5}'
            await (await mesh.jobs.find(job.id)).answer(True)
            assert await job.result() == await mesh.jobs.get("approve", job.id).result() == 5
            assert not await job.cancel()
            failing = await mesh.jobs.spawn("approve", b'{"amount": -1}', owner="ada")
            with pytest.raises(ValueError, match=r"(?s)negative.*line \d+, in approve"):
                await mesh.remote(approve).job(failing.id).result()
            assert [status.id for status in await mesh.jobs.list(owner="ada")] == [failing.id]
            assert [counts.function for counts in await mesh.jobs.counts()] == ["approve"]

    worker.serve(approve)
    run(main())


def test_cancelling_a_task_or_closing_the_client_cancels_the_call_at_the_worker(worker):
    async def main() -> None:
        async with zmesh.AsyncClient(config(worker.home, None)) as mesh:
            cancelled = asyncio.create_task(mesh.remote(hanging.hang)())
            closed = asyncio.create_task(mesh.remote(hanging.hang)())
            await asyncio.to_thread(hanging.expect, "began", 2)
            cancelled.cancel()
            await asyncio.to_thread(hanging.expect, "cancelled")
        with pytest.raises(zmesh.NotJoined):
            await closed

    hanging = Hanging()
    worker.serve(hanging.hang)
    run(main())
    hanging.expect("cancelled")


def test_a_stream_that_is_not_read_holds_up_no_other_call(make_worker):
    made = []

    async def endless() -> AsyncIterator[int]:
        for number in itertools.count():
            made.append(number)
            yield number

    async def main() -> None:
        async with zmesh.AsyncClient(config(worker.home, None)) as mesh:
            stream = mesh.remote(endless, ahead=4)()
            assert await anext(stream) == 0
            for _ in range(50):
                assert await mesh.remote(share)(2) == 1
            assert len(made) <= 10
            await stream.aclose()

    worker = make_worker()
    worker.serve(endless, share)
    run(main())


def test_it_has_its_own_node_until_it_can_attach_and_survives_a_restart(make_worker):
    async def main() -> None:
        async with zmesh.AsyncClient(config(worker.home, None)) as mesh:
            assert await mesh.remote(share)(2) == 1
            assert repr(mesh) == "<AsyncClient, joined>"
            worker.accept()
            while repr(mesh) != "<AsyncClient, attached>":
                assert await mesh.remote(share)(2) == 1
            assert await asyncio.to_thread(worker.departures, 1) == [True]
            await asyncio.to_thread(worker.stop_accepting)
            await until(lambda: repr(mesh) != "<AsyncClient, attached>", "the client notices the end")
            call = asyncio.create_task(mesh.remote(share)(4))
            await asyncio.to_thread(worker.accept)
            assert await call == 2
            assert repr(mesh) == "<AsyncClient, attached>"

    worker = make_worker(accepts_clients=False)
    worker.serve(share)
    run(main())


def test_calls_still_wait_for_a_restart_after_an_impatient_one_has_started_a_node(make_worker):
    async def main() -> None:
        async with zmesh.AsyncClient(config(worker.home, None, timings=RESTART_PATIENCE)) as mesh:
            assert await mesh.remote(share)(2) == 1
            await asyncio.to_thread(worker.leave)
            with pytest.raises((zmesh.RequestTimeout, zmesh.UnknownFunction)):
                await mesh.remote(share, timeout_s=0.2)(2)
            assert repr(mesh) == "<AsyncClient, joined>"
            stream = mesh.remote(count, timeout_s=2 * PATIENCE_S)(1)
            calls = [asyncio.create_task(mesh.remote(share, timeout_s=2 * PATIENCE_S)(4))]
            calls.append(asyncio.ensure_future(anext(stream)))
            done, _ = await asyncio.wait(calls, timeout=0.5)
            assert not done
            worker.accepts_clients = False
            await asyncio.to_thread(worker.serve)
            worker.accept(is_ready=False)
            worker.serve(share, count)
            assert await asyncio.gather(*calls) == [2, 0]
            await stream.aclose()

    worker = make_worker()
    worker.serve(share)
    run(main())


def test_after_a_timeout_a_stalled_node_is_passed_over_for_another_one(make_worker):
    async def main() -> None:
        async with zmesh.AsyncClient(config(first.home, None)) as mesh:
            await mesh.functions()
            worker = make_worker()
            worker.serve(share)
            with stalled(first):
                with pytest.raises(zmesh.RequestTimeout, match="no answer from a-first"):
                    await mesh.remote(share, timeout_s=0.01)(2)
                assert await mesh.remote(share)(2) == 1

    first = make_worker("a-first")
    first.serve()
    run(main())


@pytest.mark.parametrize("loop", ["uvloop", "asyncio"])
def test_a_client_that_is_never_closed_ends_with_its_last_reference(worker, loop):
    async def main() -> None:
        before = set(direct_descriptors)  # they include the node's connections to its clients
        cycle: list[object] = [zmesh.AsyncClient(config(worker.home, None))]
        cycle.append(cycle)
        assert await cycle[0].remote(share)(2) == 1
        del cycle
        gc.collect()
        if worker.accepts_clients:
            await until(lambda: direct_descriptors <= before, "the connection is closed")
        await asyncio.to_thread(worker.check_clients_have_left, 1)
        await until(lambda: len(asyncio.all_tasks()) == 1, "the client's tasks have ended")

    worker.serve(share)
    run(main(), loop)


def test_a_call_within_a_handler_inherits_its_deadline(worker):
    async def remaining(context: zmesh.Context) -> float | None:
        return context.remaining_s

    async def relay() -> float | None:
        async with zmesh.AsyncClient(config(worker.home, None)) as inner:
            return await inner.remote(remaining, timeout_s=1000)()

    worker.serve(remaining, relay)
    assert 0 < worker.do(worker.network.remote(relay, timeout_s=100)()) < 120


def test_a_client_serves_one_event_loop_at_a_time(make_worker):
    async def intrude() -> None:
        async with mesh:
            pass

    async def main() -> None:
        async with mesh:
            await mesh.functions()
            for use in (mesh.functions, intrude):
                with pytest.raises(zmesh.UsageError, match="another event loop"):
                    await asyncio.to_thread(asyncio.run, use())
            assert await mesh.functions() == []

    worker = make_worker()
    worker.serve()
    mesh = zmesh.AsyncClient(config(worker.home, None))
    run(main())
    run(main())


@pytest.mark.parametrize("loop", ["uvloop", "asyncio"])
def test_a_write_to_a_node_that_has_shut_down_does_not_lose_its_last_results(make_worker, loop):
    has_run = threading.Event()

    async def finish() -> int:
        has_run.set()
        return 7

    async def main() -> None:
        async with zmesh.AsyncClient(config(worker.home, None)) as mesh:
            await mesh.functions()
            finished = asyncio.create_task(mesh.remote(finish)())
            await asyncio.sleep(0)
            restart_without_reading()
            assert await mesh.remote(share)(2) == 1
            assert await finished == 7

    def restart_without_reading() -> None:
        assert has_run.wait(PATIENCE_S)
        worker.do(worker.clients.drain())
        worker.stop_accepting()
        worker.accept()

    worker = make_worker()
    worker.serve(share, finish)
    run(main(), loop)
