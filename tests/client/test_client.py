"""``zmesh.connect()`` within one process: calls, maps and streams, and whatever ends them."""

from __future__ import annotations

import asyncio
import itertools
import signal
import sys
import threading
import traceback
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue
from types import SimpleNamespace

import pytest

import zmesh
from tests.support.real_meshes import LOOPBACK, PATIENCE_S, config
from zmesh.messaging.rpc.slot_requests import RESTARTS_TIMEOUT


@zmesh.function(raises=ArithmeticError)
async def share(whole: int, parts: int = 2) -> int:
    return whole // parts


async def count(n: int) -> AsyncIterator[int]:
    for number in range(n):
        yield number


@zmesh.function(durable=True, raises=ValueError)
async def approve(context: zmesh.Context, amount: int) -> int:
    if amount < 0:
        raise ValueError("negative")
    return amount if await context.input(f"Pay {amount}?", bool) else 0


class Hanging:
    """Functions that wait until they are cancelled."""

    def __init__(self) -> None:
        self.events: SimpleQueue[str] = SimpleQueue()

    async def hang(self, x: int = 0) -> None:
        self.events.put("began")
        try:
            await asyncio.Event().wait()
        finally:
            self.events.put("cancelled")

    async def drip(self) -> AsyncIterator[int]:
        yield 1
        await self.hang()

    def expect(self, event: str, times: int = 1) -> None:
        assert [self.events.get(timeout=PATIENCE_S) for _ in range(times)] == [event] * times


def test_functions_are_called_without_asyncio(worker, mesh):
    worker.serve(share, count)
    halve = mesh.remote(share)
    assert halve(8) == mesh.remote("share")(12, 3) == 4
    assert list(mesh.remote(count)(100)) == list(mesh.remote("count", ahead=1)(100)) == list(range(100))
    assert list(halve.map([6, 9], parts=3)) == [2, 3]
    assert list(itertools.islice(halve.map(itertools.count(0, 2)), 100)) == list(range(100))
    assert mesh.remote(count).all(2) == {"worker": [0, 1]}
    assert [info.name for info in mesh.functions()] == ["count", "share"]
    with ThreadPoolExecutor(8) as threads:
        assert list(threads.map(halve, range(0, 400, 2))) == list(range(200))

    async def cell_of_a_notebook() -> int:
        return halve(2)

    assert asyncio.run(cell_of_a_notebook()) == 1
    assert len(worker.members()) == (1 if worker.accepts_clients else 2)
    assert mesh.run(lambda network, name: network.ping(name), "worker") > 0
    assert mesh.run(lambda network: network.info().is_client)
    assert halve(2) == 1
    assert repr(mesh) == "<BlockingClient, joined>"


def test_errors_point_to_the_line_of_the_call(worker, mesh):
    worker.serve(share, count)
    for kind, call in (
        (ZeroDivisionError, lambda: mesh.remote(share)(1, 0)),
        (zmesh.InvalidArguments, lambda: mesh.remote(share)("one")),
        (zmesh.InvalidArguments, lambda: next(mesh.remote(count)("one"))),
        (zmesh.InvalidArguments, lambda: next(mesh.remote("share").map([1], [2], [3]))),
        (zmesh.UsageError, lambda: mesh.remote(share, timeout=1)),
        (zmesh.UsageError, lambda: mesh.run(share(1))),
        (KeyError, lambda: mesh.run(lambda _: {}["key"])),
    ):
        with pytest.raises(kind) as caught:
            call()
        assert {frame.filename for frame in traceback.extract_tb(caught.tb)} == {__file__}
    with pytest.raises(SystemExit):
        mesh.run(lambda _: sys.exit())
    assert mesh.remote(share)(2) == 1


def test_iterables_and_progress_stay_in_the_thread_of_the_caller(worker, mesh):
    async def total(context: zmesh.Context, numbers: list[int]) -> int:
        context.progress(1.0)
        return sum(numbers)

    def rows() -> Iterator[list[int]]:
        buffer = [0]  # used again, as readers of files do
        for buffer[0] in range(20):
            threads.append(threading.get_ident())
            yield buffer
        raise OSError("the file ends here")

    worker.serve(total)
    threads, results = [], []
    remote = mesh.remote(total, on_progress=lambda _: threads.append(threading.get_ident()))
    with pytest.raises(OSError, match="ends here"):
        results.extend(remote.map(rows()))
    assert results == list(range(20))
    assert threads == [threading.get_ident()] * 40


def test_the_calls_of_a_map_wait_patiently_for_a_free_worker(worker, mesh, monkeypatch):
    request = zmesh.Agent.request
    is_patient = []

    def note_patience(*args, **options):
        is_patient.append(RESTARTS_TIMEOUT.get())
        return request(*args, **options)

    worker.serve(share)
    assert mesh.remote(share)(2) == 1
    monkeypatch.setattr(zmesh.Agent, "request", note_patience)
    assert next(mesh.remote(share).map([2])) == mesh.remote(share)(2) == 1
    assert is_patient == [True, False]


def test_a_timeout_cancels_the_call_at_the_worker(worker):
    hanging = Hanging()
    worker.serve(hanging.hang, share)
    with zmesh.connect(config(worker.home, None, request_timeout_s=0.3)) as mesh:
        assert mesh.remote(share, timeout_s=PATIENCE_S)(2) == 1
        for remote, limit in (
            (mesh.remote(hanging.hang), "0.3 s"),
            (mesh.remote(hanging.hang, timeout_s=0.2), "0.2 s"),
        ):
            with pytest.raises(zmesh.RequestTimeout, match=f"hang.* timed out after {limit}"):
                remote()
    began = [hanging.events.get() for _ in range(hanging.events.qsize())]
    hanging.expect("cancelled", began.count("began") - began.count("cancelled"))


def test_all_returns_the_error_of_each_worker_and_large_values_arrive_whole(worker, mesh):
    async def echo(data: bytes) -> bytes:
        return data

    worker.serve(share, echo)
    assert type(mesh.remote(share).all(1, 0)["worker"]) is ZeroDivisionError
    assert mesh.remote("share").all(1, 0)["worker"].error_type == "ArithmeticError"
    blocks = [bytes([number]) * 3_000_000 for number in range(6)]
    assert list(mesh.remote(echo).map(blocks)) == blocks
    with pytest.raises(zmesh.MessageTooLarge):
        mesh.remote(echo)(bytes(65 * 1024 * 1024))
    with pytest.raises(zmesh.UnknownFunction, match="did you mean 'share'"):
        mesh.remote("shares")(1)


def test_jobs_are_spawned_answered_cancelled_and_retried(worker, mesh):
    worker.serve(approve)
    remote = mesh.remote(approve)
    with pytest.raises(zmesh.InvalidArguments):
        remote.spawn("much")
    job = remote.spawn_as("first", 5)
    assert (job.is_new, remote.spawn_as("first", 6).is_new) == (True, False)
    assert next(status for status in job.watch() if status.question).question == "Pay 5?"
    with pytest.raises(zmesh.RequestTimeout, match="Pay 5"):
        job.result(0.01)
    assert job.children() == []
    job.answer(True, question_id="later", early=True)
    with pytest.raises(zmesh.WrongJobState, match="only a blocked job"):
        job.unblock()
    assert job.cancel(children=True)
    with pytest.raises(zmesh.JobCancelled):
        job.result()
    job.retry()
    asking = next(status for status in job.watch() if status.question)
    job.answer(True, question_id=asking.question_id)
    assert mesh.remote("approve").job("first").result() == job.result() == 5
    assert [step.kind for step in job.steps()] == ["input"]
    assert job.status().state is zmesh.JobState.DONE
    with pytest.raises(ValueError, match=r"(?s)negative.*line \d+, in approve"):
        remote.job(mesh.remote("approve").spawn(-1).id).result()
    with pytest.raises(zmesh.UnknownJob):
        remote.job("other").status()


def test_ctrl_c_cancels_a_call_a_map_and_a_stream_at_the_worker(worker, mesh):
    hanging = Hanging()
    worker.serve(hanging.hang, hanging.drip)

    def interrupt(calls: int) -> None:
        hanging.expect("began", calls)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    for calls, work in (
        (1, mesh.remote(hanging.hang)),
        (3, lambda: list(mesh.remote(hanging.hang).map(range(3)))),
        (1, lambda: list(mesh.remote(hanging.drip)())),
    ):
        threading.Thread(target=interrupt, args=(calls,)).start()
        with pytest.raises(KeyboardInterrupt):
            work()
        hanging.expect("cancelled", calls)


def test_a_dropped_stream_is_cancelled_and_a_dropped_client_leaves(worker):
    hanging = Hanging()
    worker.serve(hanging.drip)
    mesh = zmesh.connect(config(worker.home, None))
    stream = mesh.remote(hanging.drip)()
    assert next(stream) == 1
    hanging.expect("began")
    del stream
    hanging.expect("cancelled")
    del mesh
    worker.check_clients_have_left(1)


def test_closing_ends_open_calls_and_refuses_later_ones(worker, mesh):
    hanging = Hanging()
    worker.serve(hanging.hang)
    with ThreadPoolExecutor(1) as threads:
        call = threads.submit(mesh.remote(hanging.hang))
        hanging.expect("began")
        mesh.close()
        assert isinstance(call.exception(), zmesh.NotJoined)
    hanging.expect("cancelled")
    worker.check_clients_have_left(1)
    with pytest.raises(zmesh.NotJoined, match="closed"):
        mesh.functions()


def test_a_served_plain_function_passes_on_its_node_its_deadline_and_its_cancellation(worker, mesh):
    own, hanging = zmesh.connect(), Hanging()

    async def ask(context: zmesh.Context) -> tuple[str, float | None]:
        return context.caller, context.remaining_s

    def relay() -> tuple[str, float | None]:
        return own.remote(ask, timeout_s=1000)()

    def relay_stream() -> Iterator[int]:
        try:
            yield 0
            own.remote(hanging.hang)()
        finally:
            cleaned.put(own.remote(share)(4))

    cleaned: SimpleQueue[int] = SimpleQueue()
    worker.serve(ask, relay, relay_stream, hanging.hang, share)
    caller, remaining_s = mesh.remote(relay, timeout_s=100)()
    assert caller == "worker"
    assert remaining_s < 120
    stream = mesh.remote(relay_stream)()
    next(stream)
    hanging.expect("began")
    stream.close()
    hanging.expect("cancelled")
    assert cleaned.get(timeout=PATIENCE_S) == 2


def test_a_blocking_call_in_the_thread_of_a_node_is_refused(worker, mesh):
    async def blocks() -> int:
        return mesh.remote(share, timeout_s=1)(2)

    worker.serve(share, blocks)
    with pytest.raises(zmesh.HandlerFailed, match="would deadlock the node"):
        mesh.remote(blocks)()
    with pytest.raises(zmesh.UsageError, match="would deadlock the node"):
        mesh.run(lambda _: mesh.functions())


def test_each_call_says_what_is_missing_until_a_worker_runs(worker, mesh):
    halve = mesh.remote(share)
    with pytest.raises(zmesh.KeystoreError, match="zmesh-node --join"):
        halve(2)
    worker.serve()
    worker.leave()
    for call in (mesh.functions, lambda: halve(2), lambda: next(mesh.remote(count)(1))):
        with pytest.raises(zmesh.UnknownFunction, match=r"no other node of the mesh .* Start 'zmesh-node") as failure:
            call()
        assert str(failure.value).count("zmesh-node --agent") == 1
    worker.serve(share)
    assert halve(2) == 1


def test_all_workers_of_a_server_can_have_the_same_variables(worker, monkeypatch):
    worker.serve(share)
    variables = {"HOME": worker.home, "LISTEN": LOOPBACK, "NAME": "worker", "MDNS": "no", "PRESET": "patient"}
    for name, value in variables.items():
        monkeypatch.setenv(f"ZMESH_{name}", str(value))
    with zmesh.connect() as mesh:
        assert mesh.remote(share)(2) == 1
        assert "listen" in mesh.run(lambda network: network.config.found_elsewhere)  # a taken port is then no error


def test_all_workers_of_a_new_machine_can_have_the_same_join_string(worker, tmp_path):
    def call(_: int) -> int:
        with zmesh.connect(settings) as mesh:
            return mesh.remote(share)(2)

    worker.serve(share)
    settings = config(tmp_path / "new", None, join=worker.network.invite())
    with ThreadPoolExecutor(3) as threads:
        assert list(threads.map(call, range(3))) == [1, 1, 1]


def test_green_threads_without_a_node_are_refused_with_the_remedy(mesh, monkeypatch):
    monkeypatch.setitem(sys.modules, "gevent.monkey", SimpleNamespace(is_module_patched=lambda _: True))
    with pytest.raises(zmesh.UsageError, match=r"Start 'zmesh-node' .*gthread"):
        mesh.functions()
