"""A sync generator runs ahead of the event loop in a real thread, and its caller cannot tell."""

import asyncio
import contextlib
import itertools
import sys
import threading
import time
from collections.abc import Iterator

import pytest

import zmesh
from tests.support.calls import counting_calls
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, until
from zmesh.base.process.threads import check_cancelled
from zmesh.functions.read_ahead import MAX_ROUND, MAX_ROUND_S

LOOPS = pytest.mark.parametrize("loop", ["uvloop", "asyncio"])


@contextlib.asynccontextmanager
async def serving(home, function):
    async with Mesh(home) as mesh, asyncio.timeout(PATIENCE_S):
        node = await mesh.node("alpha")
        await node.serve(function)
        yield node


@LOOPS
@in_loop
async def test_many_items_share_a_round_trip_to_the_thread_although_one_object_is_reused(tmp_path, loop):
    def rows(count: int) -> Iterator[dict[str, list[int]]]:
        row = {"cells": [0]}
        for number in range(count):
            row["cells"][0] = number
            yield row

    async with serving(tmp_path, rows) as node:
        with counting_calls() as calls:
            received = [row async for row in node.remote(rows)(2000)]
    assert received == [{"cells": [number]} for number in range(2000)]
    assert calls["PinnedThread.run"] < 2000 / 10


@LOOPS
@in_loop
async def test_an_item_does_not_wait_for_the_next(tmp_path, loop):
    taken = threading.Semaphore(0)

    def bursts() -> Iterator[int]:
        for size in (1, 5, 1, 100, 2):
            yield from range(size, 0, -1)
            assert taken.acquire(timeout=2 * PATIENCE_S)

    async with serving(tmp_path, bursts) as node:
        async for left in node.remote(bursts)():
            if left == 1:
                taken.release()


@pytest.mark.parametrize(("ahead", "size", "allowed"), [(1, 10, 1), (7, 10, 7), (500, 10, 500), (500, 300_000, 4)])
@in_loop
async def test_the_generator_is_one_item_ahead_of_its_credit(tmp_path, ahead, size, allowed):
    produced = []
    closed = []

    def endless() -> Iterator[bytes]:
        try:
            while True:
                produced.append(threading.get_ident())
                yield bytes(size)
        finally:
            closed.append(threading.get_ident())

    async with serving(tmp_path, endless) as node:
        agent = await node.register_agent()
        async with agent.stream(zmesh.Capability("endless"), b"\x80", ahead=ahead) as items:
            await anext(items)
            await until(lambda: len(produced) > allowed, "the credit is used")
        await until(lambda: closed, "the generator is closed")
    # The item that was read may have been granted again.
    assert len(produced) <= allowed + 2
    assert set(produced) == set(closed)


@in_loop
async def test_a_cancelled_generator_sees_it_and_is_not_resumed(tmp_path):
    may_continue = threading.Event()
    notes = []

    def rows() -> Iterator[int]:
        try:
            yield from range(3)
            notes.append("waiting")
            try:
                while not may_continue.wait(0.01):
                    check_cancelled()
            except asyncio.CancelledError:
                notes.append("cancelled")
            yield 3
            notes.append("resumed")
        finally:
            notes.append("closed")

    async with serving(tmp_path, rows) as node:
        async for _ in node.remote(rows)():
            await until(lambda: notes, "the generator waits")
            break
        try:
            await until(lambda: "closed" in notes, "the generator is closed")
        finally:
            may_continue.set()
    assert notes[1:] == ["cancelled", "closed"]


@pytest.mark.parametrize("count", [0, 3, MAX_ROUND.items + 1])
@pytest.mark.parametrize("is_unserializable", [False, True])
@in_loop
async def test_all_items_arrive_before_an_error(tmp_path, count, is_unserializable):
    closed = []

    def failing() -> Iterator[object]:
        try:
            yield from range(count)
            if is_unserializable:
                yield threading.Lock()
                closed.append("resumed")
            raise ValueError("broken")
        finally:
            closed.append("closed")

    async with serving(tmp_path, failing) as node:
        items = aiter(node.remote(failing)())
        assert [await anext(items) for _ in range(count)] == list(range(count))
        with pytest.raises(zmesh.HandlerFailed, match="cannot be serialized" if is_unserializable else "broken"):
            await anext(items)
        await until(lambda: closed, "the generator is closed")
    assert closed == ["closed"]


@in_loop
async def test_a_slow_generator_waits_for_the_loop_after_each_item(tmp_path):
    def slow() -> Iterator[int]:
        for number in range(10):
            done_at = time.monotonic() + 2 * MAX_ROUND_S
            while time.monotonic() < done_at:
                pass
            yield number

    async with serving(tmp_path, slow) as node:
        with counting_calls() as calls:
            assert [item async for item in node.remote(slow)()] == list(range(10))
    assert calls["PinnedThread.run"] > 10


@contextlib.contextmanager
def noting_sends(sent):
    kinds = {"StreamSource.sent": "item", "PlainCall.report": "report"}

    def note(frame, event, _argument):
        if event == "call" and frame.f_code.co_qualname in kinds:
            sent.append(kinds[frame.f_code.co_qualname])

    sys.setprofile(note)
    try:
        yield
    finally:
        sys.setprofile(None)


@LOOPS
@in_loop
async def test_progress_reports_keep_their_places_between_the_items(tmp_path, loop):
    def rows(context: zmesh.Context) -> Iterator[int]:
        for number in range(300):
            for _ in range(number % 4):
                context.progress(text=f"before {number}")
            yield number
        context.progress(text="done")

    # The caller queues items but reports progress at once, so only the worker's node shows their order.
    sent = []
    with noting_sends(sent):
        async with serving(tmp_path, rows) as node:
            reports = []
            items = [item async for item in node.remote(rows, on_progress=reports.append)()]
    assert items == list(range(300))
    assert [report.text for report in reports] == [f"before {n}" for n in range(300) for _ in range(n % 4)] + ["done"]
    assert sent == [*itertools.chain.from_iterable(["report"] * (n % 4) + ["item"] for n in range(300)), "report"]
