"""The blocking client works after Ctrl-C at any point of a call. See ``tests/patterns/interruptions.py``."""

from __future__ import annotations

import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest

import zmesh.client.areas.locks
import zmesh.client.topics.burst
import zmesh.state.api.locks
from tests.client.apis import double
from tests.patterns.interruptions import at_each_point
from tests.support.real_meshes import PATIENCE_S
from zmesh.client.sender import BlockingSender
from zmesh.client.topics.blocking import BlockingClientTopics
from zmesh.client.topics.bursts import Bursts

# An interruption can drop the last reference to a connection or a coroutine that was about to be used.
pytestmark = [
    pytest.mark.filterwarnings("ignore:unclosed <socket:ResourceWarning"),
    pytest.mark.filterwarnings("ignore:coroutine .* was never awaited:RuntimeWarning"),
]


@pytest.fixture
def sweep():
    """Interrupts ``call`` at each point. Afterwards, ``check`` must work on another thread."""

    def sweep(call, check):
        check()
        count = 0
        for point in at_each_point(call, package=zmesh.client):
            count += 1
            error = other_thread.submit(check).exception(PATIENCE_S)
            assert error is None, f"after an interruption at {point}"
        assert count > 100

    other_thread = ThreadPoolExecutor(1)
    yield sweep
    other_thread.shutdown(wait=False)


def test_each_call_gets_its_own_result_after_an_interruption(worker, mesh, sweep):
    worker.serve(double)
    remote = mesh.remote(double)
    numbers = itertools.count()

    def call():
        number = next(numbers)
        assert remote(number) == 2 * number

    sweep(call, call)


@pytest.mark.parametrize("worker", ["attached"], indirect=True)
def test_events_stay_in_order_after_an_interrupted_burst(worker, mesh, sweep):
    worker.serve()
    # The tracing would keep events from following each other closely enough to start a burst.
    sender = BlockingSender(mesh)
    bursts = Bursts()
    topic = BlockingClientTopics(sender, bursts, lambda: 0, batch=False).topic("numbers", int)
    numbers = itertools.count()
    received = []

    def publish():
        bursts.start(sender, max_message_bytes=2**20)
        topic.publish(next(numbers))
        topic.flush()

    def check():
        last = next(numbers)
        topic.publish(last)
        topic.flush()
        while last not in received[-1:]:
            received.append(events.receive(PATIENCE_S).value)

    with topic.subscribe() as events:
        sweep(publish, check)
    assert received == sorted(set(received))


@pytest.mark.slow
@pytest.mark.parametrize("worker", ["attached"], indirect=True)
@pytest.mark.parametrize("module", [zmesh.client.areas.locks, zmesh.state.api.locks], ids=["backend", "lock"])
def test_lock_can_be_released_and_acquired_after_an_interruption(worker, mesh, module):
    worker.serve()
    lock = mesh.coordinator.lock("door", timeout_s=PATIENCE_S)
    key = mesh.state.key("point", str)

    def use():
        lock.acquire()
        lock.release()

    for point in at_each_point(use, package=module):
        lock.release()
        key.put(point)  # This fails if the thread still counts as the holder.
        use()
    assert key.get()
